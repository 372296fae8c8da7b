"""`quorate topic`: list, create, purge and delete topics, and show their routes and offsets."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any

import click

import quorate
from quorate._admin.drain import takes_sends
from quorate._admin.tasks import queue_names
from quorate._admin.topic_reports import TopicReader
from quorate._admin.topics import cluster_topics, declared_attributes
from quorate._admin.units import size
from quorate.cli.connect import check_reachable, connected, fail_if_incomplete, incomplete_text, unregistered_groups
from quorate.cli.exits import NOBODY_REACHED, Failure, confirm, print_json, print_result
from quorate.cli.lazy import LazyGroup
from quorate.cli.output import number, printable, queue_field, table
from quorate.cli.target import Target, attribute_options, remote_command
from quorate.cli.times import TIME, local_time
from quorate.cluster.hints import command
from quorate.remoting.attributes import TOPIC_ATTRIBUTES
from quorate.remoting.bodies import QueueData
from quorate.remoting.codes import PERM_READ, PERM_READ_WRITE, PERM_WRITE
from quorate.remoting.message_types import TYPE_ATTRIBUTE, topic_type
from quorate.remoting.names import SYSTEM_NAMES as SYSTEM_NAMES  # a released name
from quorate.remoting.names import is_system

QUEUES = 4
PERMISSIONS = {"read-write": PERM_READ_WRITE, "read": PERM_READ, "write": PERM_WRITE, "none": 0}


@click.group(
    cls=LazyGroup,
    aliases={"ls": "list", "rm": "delete"},
    epilog="""\b
Examples:
  quorate topic list --sizes
  quorate topic create orders --queues 8
  quorate topic create jobs --type priority --queues 3
  quorate topic create audit --group broker-b --retention-hours 8760
  quorate topic create tasks --work-queue
  quorate topic route orders --json
  quorate topic purge orders --before 2h
  quorate topic delete orders --yes
""",
)
def topic() -> None:
    """List, create, purge, delete and inspect topics."""


@topic.command("list")
@click.option("--all", "with_system", is_flag=True, help="Include retry, dead-letter and system topics.")
@click.option("--sizes", "with_sizes", is_flag=True, help="Estimate the bytes that each keeps, and sort by them.")
@remote_command
async def list_topics(with_system: bool, with_sizes: bool, target: Target, as_json: bool) -> None:
    """List topics."""
    async with connected(target) as mq:
        names = await mq.admin.topics()
        if not names:
            await check_reachable(mq, target)
        unavailable = await unregistered_groups(mq, target)
        if not with_system:
            reserved = cluster_topics(await mq.admin.cluster())
            names = [name for name in names if name not in reserved and not is_system(name)]
        # A pipe gets one bare name on each line.
        queues = await queue_names(mq.admin, names if as_json or sys.stdout.isatty() else (), unavailable)
        sizes = await TopicReader(mq.admin, unavailable).sizes(names) if with_sizes else {}
    names = sorted(names, key=lambda name: -(sizes.get(name) or 0))
    lines = [f"{name}  (Celery queue {printable(queue)})" if (queue := queues.get(name)) else name for name in names]
    documents: list[dict[str, Any]] = [{"topic": name, **queue_field(queues.get(name))} for name in names]
    if with_sizes:
        documents = [each | {"bytes": sizes[each["topic"]]} for each in documents]
        lines = [f"{_size_text(sizes[name]):>11}  {line}" for name, line in zip(names, lines, strict=True)]
    print_result(documents, "\n".join(lines) or "no topics yet", as_json)
    if unavailable:
        click.echo(f"quorate: {incomplete_text(unavailable)}", err=True)


def _size_text(nbytes: int | None) -> str:
    return "unknown" if nbytes is None else size(nbytes)


@topic.command()
@click.argument("name")
@click.option(
    "--queues",
    type=click.IntRange(1, 1024),
    metavar="N",
    help="Queues per Raft group [default: 4, or the topic's current number].",
)
@click.option("--write-queues", type=click.IntRange(1, 1024), metavar="N", help="Queues that producers use.")
@click.option(
    "--read-queues",
    type=click.IntRange(1, 1024),
    metavar="N",
    help="Queues that consumers use. Lower --write-queues first, and let the consumers finish the other queues.",
)
@click.option(
    "--permission",
    type=click.Choice(list(PERMISSIONS)),
    help="What clients may do with the topic [default: read-write, or the topic's current permission].",
)
@click.option(
    "--type",
    "message_type",
    metavar="TYPE",
    help="mixed, normal, fifo, delay, transaction or priority [default: mixed, or the topic's current type].",
)
@click.option(
    "--group",
    "groups",
    metavar="GROUP",
    multiple=True,
    help="Create or change the topic only in this Raft group; may be repeated [default: all Raft groups].",
)
@attribute_options(TOPIC_ATTRIBUTES)
@remote_command
async def create(
    name: str,
    queues: int | None,
    write_queues: int | None,
    read_queues: int | None,
    permission: str | None,
    message_type: str | None,
    groups: Sequence[str],
    target: Target,
    as_json: bool,
    attributes: Mapping[str, str],
) -> None:
    """Create topic NAME in all or some Raft groups, or change its settings.

    gRPC producers may send only messages of the topic's type; a mixed topic accepts every type except priority. In a
    priority topic, each queue is one priority level.

    Settings that you do not name are kept. Removed queues stay readable while they hold messages.
    """
    groups = sorted(set(groups))
    async with connected(target) as mq:
        known = {group: each.write_queue_nums for group, each in (await mq.admin._routed_queues(name)).items()}
        wanted = groups or (await mq.admin.cluster()).broker_addr_table
        lacking = sorted(set(wanted) - set(known)) if known else []
        lacking = [group for group in lacking if groups or await takes_sends(mq.admin, group)]
        has_changes = bool(queues or write_queues or read_queues or permission or message_type or attributes)
        is_untouched = bool(known) and not has_changes and not (groups and lacking)
        current = [known[group] for group in groups if group in known] or known.values()
        count = write_queues or queues or max(current, default=read_queues or QUEUES)
        is_everywhere = known.keys() >= set(wanted)
        if not is_untouched:
            await mq.admin.create_topic(
                name,
                queues=queues,
                read_queues=read_queues,
                write_queues=write_queues,
                perm=PERMISSIONS.get(permission or ""),
                message_type=message_type,
                attributes=attributes,
                raft_groups=groups or (None if queues or is_everywhere else sorted(set(known) & set(wanted))) or None,
                require_all=not groups,
            )
        after = await mq.admin._routed_queues(name) if known or read_queues or write_queues else {}
    shrunk = [each for _, each in sorted(after.items()) if each.read_queue_nums > each.write_queue_nums]
    kept = {each.broker_name: each.read_queue_nums for each in shrunk}
    typed = {} if message_type is None else {"type": message_type.lower()}
    if as_json:
        further = {"groups": groups, "read_queues": kept, "permission": permission, "attributes": attributes}
        print_json({"topic": name, "queues": count, **typed, **{key: each for key, each in further.items() if each}})
    else:
        details = f"{count} queues per Raft group" + (f", type {typed['type']}" if typed else "")
        details += f", permission {permission}" if permission else ""
        details += "".join(f", {key}={value}" for key, value in attributes.items())
        details += f", in {', '.join(groups)}" if groups else ""
        if groups and (others := sorted(set(known) - set(groups))):
            details += f"; it stays in {', '.join(others)} too"
        click.echo(f"topic {name}{' already exists' if is_untouched else ''}, {details}")
        if lacking and is_untouched:
            again = command("topic", "create", name, "--queues", str(count))
            click.echo(f"not in {', '.join(lacking)} yet; `{again}` creates it there too")
        _print_removed_queues(name, shrunk)


def _print_removed_queues(name: str, shrunk: Sequence[QueueData]) -> None:
    for each in shrunk:
        group = each.broker_name
        again = command("topic", "create", name, "--read-queues", str(each.write_queue_nums), "--group", group)
        click.echo(
            f"{group} keeps {each.read_queue_nums} queues readable, so that consumers get the messages in the removed "
            f"ones; once they have finished these, `{again}` removes the queues"
        )


@topic.command()
@click.argument("name")
@remote_command
async def describe(name: str, target: Target, as_json: bool) -> None:
    """Show the number of queues, the size, the type and the other attributes of topic NAME."""
    async with connected(target) as mq:
        config = await mq.admin.topic_config(name)
        hosts = sorted((await mq.admin.route(name)).members)
        nbytes = await TopicReader(mq.admin, {}).size(name, hosts)
        configs = await mq.admin._ask_each_group(lambda group: mq.admin._config_in(group, name, None), {}, hosts[1:])
        celery_queue = (await queue_names(mq.admin, [name])).get(name)
    differing = {
        group: each.attributes
        for group, each in sorted(configs.items())
        if each and each.attributes != config.attributes
    }
    kind = topic_type(config.attributes).lower()
    text = f"topic {name}, size {_size_text(nbytes)}, {config.write_queue_nums} queues per Raft group, type {kind}"
    further: dict[str, object] = {}
    if config.read_queue_nums != config.write_queue_nums:
        further["read_queues"] = config.read_queue_nums
    if (perm := config.perm & PERM_READ_WRITE) != PERM_READ_WRITE:
        further["permission"] = next(word for word, bits in PERMISSIONS.items() if bits == perm)
    text += "".join(f", {key.replace('_', ' ')} {value}" for key, value in further.items())
    attributes = {key: value for key, value in config.attributes.items() if key != TYPE_ATTRIBUTE}
    text += "".join(f", {key}={value}" for key, value in declared_attributes(config).items() if key in attributes)
    text += f", Celery queue {printable(celery_queue)}" if celery_queue else ""
    further |= queue_field(celery_queue)
    further |= {"attributes": attributes} if attributes else {}
    further |= {"other_attributes": differing} if differing else {}
    for group, own in differing.items():
        text += f"; in {group}: {', '.join(f'{key}={value}' for key, value in own.items()) or 'no attributes'}"
    document = {"topic": name, "queues": config.write_queue_nums, "type": kind, "bytes": nbytes, **further}
    print_result(document, text, as_json)


@topic.command()
@click.argument("name")
@click.option("--before", type=TIME, help="Only messages stored before this time: 2026-03-01T14:30, or 2h (ago).")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@remote_command
async def purge(name: str, before: int | None, yes: bool, target: Target, as_json: bool) -> None:
    """Hide the messages of topic NAME from every consumer, for good.

    Without --before, this also drops the topic's delayed messages, waiting retries and unacknowledged POP messages.
    If a Raft group is down, its messages stay, and the exit code is 3.
    """
    what = f"all messages of topic {name}" + ("" if before is None else f" from before {local_time(before)}")
    confirm(f"Purge {what}?", f"this hides {what} for good; pass --yes", yes, as_json)
    async with connected(target) as mq:
        unavailable = await unregistered_groups(mq, target)
        count = await mq.admin.purge_topic(name, before=before)
    text = f"purged {number(count)} message{'s' * (count != 1)} of topic {name}"
    print_result({"topic": name, "purged": count}, text, as_json)
    fail_if_incomplete(unavailable)


@topic.command()
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@remote_command
async def delete(name: str, yes: bool, target: Target, as_json: bool) -> None:
    """Delete topic NAME and its messages."""
    unconfirmed = f"this deletes topic {name} and its messages; pass --yes"
    confirm(f"Delete topic {name} and its messages?", unconfirmed, yes, as_json)
    async with connected(target) as mq:
        await mq.admin.route(name)  # report a mistyped name instead of claiming to delete it
        await mq.admin.delete_topic(name)
    print_result({"deleted": name}, f"deleted topic {name}", as_json)


@topic.command()
@click.argument("name")
@remote_command
async def route(name: str, target: Target, as_json: bool) -> None:
    """Show which brokers hold topic NAME."""
    async with connected(target) as mq:
        found = await mq.admin.route(name)
    if found.provisional:
        raise Failure(f"topic {name} does not exist yet; the first send creates it")
    rows = [
        {
            "broker_name": group,
            "broker_id": broker_id,
            "address": address,
            "read_queues": sum(queue.broker_name == group for queue in found.readable),
            "write_queues": sum(queue.broker_name == group for queue in found.writable),
        }
        for group, members in sorted(found.members.items())
        for broker_id, address in sorted(members.items())
    ]
    headings = ("broker", "id", "address", "read queues", "write queues")
    print_result(rows, table(headings, [tuple(row.values()) for row in rows]), as_json)


@topic.command()
@click.argument("name")
@remote_command
async def status(name: str, target: Target, as_json: bool) -> None:
    """Show the first and next offset of each queue of topic NAME."""
    rows: list[dict[str, Any]] = []
    unreachable: dict[str, str] = {}
    async with connected(target) as mq:
        consumer = mq.pull_consumer(group="TOOLS_CONSUMER")
        for queue in await consumer.queues(name):
            if queue.broker_name in unreachable:
                continue
            try:
                low, high = await consumer.min_offset(queue), await consumer.max_offset(queue)
            except quorate.Unavailable as error:
                unreachable[queue.broker_name] = str(error)
                continue
            rows.append(
                {
                    "broker_name": queue.broker_name,
                    "queue_id": queue.queue_id,
                    "min_offset": low,
                    "max_offset": high,
                    "messages": high - low,
                }
            )
    if rows or not unreachable:
        text = table(("broker", "queue", "first", "next", "messages"), [tuple(row.values()) for row in rows])
        print_result(rows, f"{text}\n{sum(row['messages'] for row in rows):,} messages", as_json)
    if unreachable:
        raise Failure(f"some queues are unavailable: {'; '.join(unreachable.values())}", NOBODY_REACHED)
