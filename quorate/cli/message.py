"""`quorate message`: find stored messages, and show which consumer groups have consumed them."""

from __future__ import annotations

import codecs
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import attrs
import click

from quorate._admin.consumption import Consumption
from quorate._admin.search import (
    DEFERRED_TOPICS,
    MessageQuery,
    MessageSearch,
    destination_of,
    group_of_copies,
    origin_of,
)
from quorate._admin.stored_bodies import head_of, json_pieces, task_of
from quorate._admin.tasks import STATE_WORDS, TaskReader, TaskStatus, queue_names, tasks_by_id, why_missing
from quorate._admin.units import duration
from quorate._celery_format import Task
from quorate._limits import FRAME_BYTES
from quorate.cli.connect import check_reachable, connected, fail_if_incomplete, unregistered_groups
from quorate.cli.consume import message_document
from quorate.cli.exits import Failure
from quorate.cli.lazy import LazyGroup
from quorate.cli.output import print_array, printable, table
from quorate.cli.target import Target, given, remote_command
from quorate.cli.times import TIME, local_time
from quorate.errors import AccessDenied
from quorate.remoting.message import MessageExt
from quorate.remoting.names import is_system

KEY_LENGTH_MAX: Final = 32_767
"""No key is longer than the properties of a message can be."""
BODY_SHOWN: Final = 200
_DEFERRED: Final = {
    "delayed": "not in its topic: the message is not due yet, was recalled, or was finished in a work queue",
    "transaction": "not delivered: its transaction is open, or was rolled back",
}


@click.group(
    cls=LazyGroup,
    epilog="""\b
Examples:
  quorate message find order-42
  quorate message find order-42 --topic orders --since 2h --json
  quorate message find 7F00000168F26CEBD046696C7D1C0000
""",
)
def message() -> None:
    """Find messages by key or id, and see which consumer groups have consumed them."""


@message.command()
@click.argument("text", metavar="KEY_OR_ID", callback=given)
@click.option("--topic", callback=given, help="Search only this topic [default: all but the system topics].")
@click.option("--since", type=TIME, help="Only messages stored since this time: 2026-03-01T14:30, or 2h (ago).")
@click.option("--until", type=TIME, help="Only messages stored up to this time.")
@click.option(
    "--limit", type=click.IntRange(1, 1000), default=20, show_default=True, metavar="N", help="Show the newest N."
)
@remote_command
async def find(
    text: str, topic: str | None, since: int | None, until: int | None, limit: int, target: Target, as_json: bool
) -> None:
    """Find the messages with a key, a producer's message id or an offset id, in all Raft groups.

    For each consumer group of the topic, a message is waiting, in flight, consumed, in retry, a dead letter, or
    filtered out. "Consumed" means that the group has moved past it, which a reset or a start at the end also does.
    A Celery task is found by its id, and shown with its own state.
    The exit code is 1 if no message is found.
    """
    if len(text) > KEY_LENGTH_MAX:
        raise click.UsageError(f"give one key or id of at most {KEY_LENGTH_MAX} characters")
    if since is not None and until is not None and since > until:
        raise click.UsageError("--since is later than --until")

    async with connected(target) as mq:
        await check_reachable(mq, target)
        unavailable = await unregistered_groups(mq, target)
        if topic is not None:
            await mq.admin.route(topic)  # report a mistyped name instead of finding nothing
        topics = [topic] if topic is not None else [name for name in await mq.admin.topics() if not is_system(name)]
        search, query = MessageSearch(mq.admin, unavailable), MessageQuery(topic or "", text, since, until)
        is_utf8 = text.encode(errors="replace").decode() == text  # a task's id need not be, but a key is
        messages, has_more = await search.newest(query, topics, limit) if is_utf8 else ([], False)
        if tasks := [] if messages else await tasks_by_id(search, query, topics):
            messages, has_more = tasks[:limit][::-1], has_more or len(tasks) > limit
        reader, queues = TaskReader(search), await queue_names(mq.admin, map(origin_of, messages), unavailable)
        found = [await _examine(reader, each, queues.get(origin_of(each))) for each in messages]
        now_ms = mq.clock.wall_ms()
    if as_json:
        print_array(json_pieces(_document(each), each.raw) for each in found)
    elif found:
        click.echo("\n\n".join(_text(each, now_ms) for each in found))
    if has_more:
        click.echo("quorate: older messages may match too; raise --limit, or search with --until", err=True)
    fail_if_incomplete(unavailable)
    if not found:
        where = "" if topic is None else f" in topic {topic}"
        when = "" if since is None and until is None else " in that period"
        raise Failure(f'no message{where} has the key or id "{printable(text)}"{when}. {why_missing(tasks)}')


@attrs.frozen
class _Found:
    """A message with its state in each consumer group, and the Celery task in it if it has one."""

    raw: MessageExt
    states: list[Consumption]
    task: Task | None
    status: TaskStatus | None
    queue: str | None


async def _examine(reader: TaskReader, raw: MessageExt, queue: str | None) -> _Found:
    states, task = [], task_of(raw, FRAME_BYTES)
    with suppress(AccessDenied):  # the user may read the message, but not list its groups
        if (group := group_of_copies(destination_of(raw))) is not None:
            states = await reader.states(raw, [group])
        elif raw.topic not in DEFERRED_TOPICS:
            states = await reader.states(raw, await reader.groups_of(raw.topic))
    return _Found(raw, states, task, None if task is None else await reader.status(raw, task), queue)


def _document(found: _Found) -> dict[str, Any]:
    raw, reason = found.raw, DEFERRED_TOPICS.get(found.raw.topic)
    status = attrs.asdict(found.status or TaskStatus("unknown"))
    # The place of a deferred message is in a system topic, and says nothing about its own topic.
    place = {} if reason is None else {"topic": destination_of(raw), "queue_id": None, "queue_offset": None}
    return {
        **message_document(raw),
        **place,
        "offset_message_id": raw.offset_message_id,
        "held": reason,
        "groups": [attrs.asdict(each) for each in found.states],
        **({} if found.task is None else {"task": {**attrs.asdict(found.task), "queue": found.queue, **status}}),
    }


def _text(found: _Found, now_ms: int) -> str:
    raw, reason, head = found.raw, DEFERRED_TOPICS.get(found.raw.topic), head_of(found.raw)
    try:
        body = codecs.getincrementaldecoder("utf-8")().decode(head.data, final=head.is_whole)
    except UnicodeDecodeError:
        body = head.data[:BODY_SHOWN].hex()
    place = "" if reason else f" queue {raw.queue_id} offset {raw.queue_offset}"
    fields = {
        "message id": raw.message_id,
        "offset id": raw.offset_message_id,
        "topic": f"{destination_of(raw)}, {raw.broker_name}{place}",
        "stored": local_time(raw.store_timestamp),
    }
    if found.task is not None:
        return _lines({**_task_fields(found, found.task, now_ms), **fields})
    shown = body if len(body) <= BODY_SHOWN else f"{body[:BODY_SHOWN]}... ({head.size_text} bytes)"
    lines = _lines({**fields, "tag": raw.tags, "keys": raw.keys, "body": shown})
    if reason is not None and not found.states:
        return f"{lines}\n{_DEFERRED[reason]}"
    rows = [(one.group, one.state.replace("_", " ") + _holder(one), one.reconsume_times) for one in found.states]
    listed = table(("group", "state", "failures"), rows) if rows else "no consumer group reads this topic"
    errors = "".join(f"\n{one.group} gave up after {printable(one.error)}" for one in found.states if one.error)
    return f"{lines}\n\n{listed}{errors}"


def _task_fields(found: _Found, task: Task, now_ms: int) -> dict[str, str | None]:
    status, eta_ms = found.status, task.eta_ms
    remaining = f" (in {duration(eta_ms - now_ms, nearest=True)})" if eta_ms and eta_ms > now_ms else ""
    failures = f", failed deliveries: {status.reconsume_times}" if status and status.reconsume_times else ""
    return {
        "task": task.call,
        "task id": task.id,
        "queue": found.queue,
        "state": None if status is None else STATE_WORDS[status.state] + _holder(status),
        "eta": None if eta_ms is None else local_time(eta_ms) + remaining,
        "attempt": None if task.attempt is None else f"{task.attempt}{failures}",
    }


def _holder(state: Consumption | TaskStatus) -> str:
    return "" if state.since_ms is None else f", with {state.client_id} since {local_time(state.since_ms)}"


def _lines(fields: Mapping[str, str | None]) -> str:
    return "\n".join(f"{name:12}{printable(value)}" for name, value in fields.items() if value)
