"""`quorate consume`: print the messages of a topic, with or without a consumer group."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

import click
import trio

from quorate._admin.stored_bodies import json_pieces, text_of_body
from quorate.cli.browse import Browser
from quorate.cli.connect import check_reachable, connected, fail_if_incomplete, incomplete_text, unregistered_groups
from quorate.cli.exits import GAVE_UP_WAITING, Failure
from quorate.cli.group import queue_of
from quorate.cli.output import print_pieces, printable
from quorate.cli.target import Target, given, remote_options, with_target
from quorate.cli.times import TIME
from quorate.pull import subscription_of
from quorate.remoting.message import MessageExt
from quorate.runtime.env import Clock
from quorate.runtime.escaping import unescaped
from quorate.runtime.real import real_env

SILENCE_S: Final = 3.0
OFFSET_DIGITS_MAX: Final = 18


@click.command(
    epilog="""\b
Examples:
  quorate consume orders                                  all stored messages; commits nothing
  quorate consume orders --since 10m --follow             the last ten minutes, then new ones
  quorate consume orders --offset 2=1200 --count 5        five messages of queue 2
  quorate consume orders --group demo                     until Ctrl-C
  quorate consume orders --group demo --count 10 --json   ten lines of JSON
  quorate consume orders --group audit --from-start --filter "new || paid"
"""
)
@click.argument("topic")
@click.option("--group", metavar="GROUP", callback=given, help="Consumer group, which stores the read position.")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Exit after N messages.")
@click.option("--from-start", is_flag=True, help="Start a new group, or --follow, at the oldest message.")
@click.option("--since", type=TIME, help="Without a group, start at this time: 2026-03-01T14:30, or 2h (ago).")
@click.option(
    "--offset",
    "offsets",
    multiple=True,
    metavar="[QUEUE=]N",
    help="Without a group, start every queue at offset N, or read only the named queues. May be repeated.",
)
@click.option("--follow", "-f", is_flag=True, help="Without a group, wait for new messages instead of exiting.")
@click.option("--filter", "expression", default="*", show_default=True, help='Tag filter, such as "new || paid".')
@click.option("--pop", is_flag=True, help="Consume in POP mode, which delivers higher priorities first.")
@click.option("--timeout", type=click.FloatRange(0.01), help="Exit after this many seconds without a message.")
@remote_options
@click.option("--json", "as_json", is_flag=True, help="Print each message as one line of JSON.")
@with_target
async def consume(
    topic: str,
    group: str | None,
    count: int | None,
    from_start: bool,
    expression: str,
    pop: bool,
    timeout: float | None,
    target: Target,
    as_json: bool,
    since: int | None = None,
    offsets: tuple[str, ...] = (),
    follow: bool = False,
) -> None:
    """Receive messages from TOPIC, with or without a consumer group.

    With --group, a new group starts at the end of the topic, or at the oldest message with --from-start or in
    a held topic. An existing group resumes from its committed offsets. Each message is acknowledged after it is
    printed, which removes it from a work queue that has no other subscriber.

    Without --group, nothing is created or committed. The command prints the stored messages, oldest first, and exits.
    --follow waits for new messages, and starts at the end unless --from-start, --since or --offset is given.

    Exit code 4 means that --timeout expired before --count messages arrived.
    """
    if group is not None:
        if since is not None or offsets:
            raise click.UsageError("a group starts at its own offsets: omit --group, or use `quorate group reset`")
        options = {"filter": expression, "start": "first" if from_start else "last", "pop": pop}
        await _consume(topic, group, options, (count, timeout), target, as_json)
        return
    if pop:
        raise click.UsageError("--pop needs --group")
    if from_start + (since is not None) + bool(offsets) > 1:
        raise click.UsageError("give only one of --from-start, --since and --offset")
    end = "last" if follow and not from_start else "first"
    start = _offsets_of(offsets) if offsets else end if since is None else since
    await _browse(topic, expression, start, follow, (count, timeout), target, as_json)


def _offsets_of(texts: Sequence[str]) -> dict[str, int]:
    """Parse the --offset values into {queue name: offset}, where "" stands for every queue. Raises UsageError."""
    offsets = {}
    for text in texts:
        queue, _, offset = text.rpartition("=")
        if not offset.isdecimal() or len(offset) > OFFSET_DIGITS_MAX or (not queue and len(texts) > 1):
            raise click.UsageError(
                f"--offset {text!r}: give one offset, or QUEUE=OFFSET such as 0=1200 or broker-a/0=1200"
            )
        offsets[queue] = int(offset)
    return offsets


async def _browse(
    topic: str,
    expression: str,
    start: str | int | dict[str, int],
    follow: bool,
    limits: tuple[int | None, float | None],
    target: Target,
    as_json: bool,
) -> None:
    """Print a topic's messages without a consumer group."""
    count, timeout = limits
    taken, waiting = 0, trio.CancelScope()
    subscription_of(topic, expression, 0)  # rejects a bad filter even if there is nothing to read

    def show(message: MessageExt) -> None:
        nonlocal taken
        if taken != count:
            _print(message, as_json)
            taken += 1
        if taken == count:
            waiting.cancel()
        elif timeout is not None:
            waiting.deadline = mq.clock.monotonic() + timeout

    async with connected(target) as mq:
        browser = Browser(mq, topic, expression, show)
        unavailable, queues = await unregistered_groups(mq, target), await browser.queues()
        is_every_queue = not isinstance(start, dict) or "" in start
        if not isinstance(start, dict):
            await browser.seek(queues, start)
        elif is_every_queue:
            await browser.seek(queues, dict.fromkeys(queues, start[""]))
        else:
            offsets = {queue_of(name, queues): offset for name, offset in start.items()}
            await browser.seek(list(offsets), offsets)
        if timeout is not None:
            waiting.deadline = mq.clock.monotonic() + timeout
        with waiting:
            await browser.read_stored()
            if follow:
                if unavailable:
                    click.echo(f"quorate: {incomplete_text(unavailable)}", err=True)
                await browser.follow(adds_queues=is_every_queue)
    if waiting.cancelled_caught and taken != count and (count is not None or not follow):
        wanted = "" if count is None else f" of {count}"
        raise Failure(f"received {taken}{wanted} messages before the timeout", GAVE_UP_WAITING, received=taken)
    if is_every_queue and taken != count:
        fail_if_incomplete(unavailable)


async def _consume(
    topic: str,
    group: str,
    options: dict[str, Any],
    limits: tuple[int | None, float | None],
    target: Target,
    as_json: bool,
) -> None:
    env = real_env()
    count, timeout = limits
    taken = 0
    async with (
        connected(target) as mq,
        mq.subscribe(topic, group=group, **options) as inbox,
        explained_silence(env.clock, options["start"], as_json) as nothing_came,
    ):
        with env.clock.move_on_after(timeout if timeout is not None else float("inf")) as waiting:
            async for message in inbox:
                nothing_came.cancel()
                _print(message.raw, as_json)
                taken += 1
                if taken == count:
                    return
                if timeout is not None:
                    waiting.deadline = env.clock.monotonic() + timeout
        if taken == 0:
            await check_reachable(mq, target)  # distinguish an unreachable cluster from an empty topic
    if count is not None:
        raise Failure(f"received {taken} of {count} messages before the timeout", GAVE_UP_WAITING, received=taken)


@asynccontextmanager
async def explained_silence(clock: Clock, start: str, as_json: bool) -> AsyncIterator[trio.CancelScope]:
    """Print "waiting for messages" if the `with` block is still running after 3 s.

    The caller can suppress the notice by cancelling the yielded cancel scope. Nothing is printed if `as_json` is set or
    stderr is not a terminal.
    """
    silence = trio.CancelScope()

    async def explain() -> None:
        with silence:
            await clock.sleep(SILENCE_S)
            which = (
                "messages"
                if start == "first"
                else "new messages; use --from-start with a new group to get old ones too"
            )
            click.echo(f"waiting for {which}", err=True)

    async with trio.open_nursery() as nursery:
        if sys.stderr.isatty() and not as_json:
            nursery.start_soon(explain)
        try:
            yield silence
        finally:
            nursery.cancel_scope.cancel()


def message_document(message: MessageExt) -> dict[str, Any]:
    """Return the JSON fields of a message, except for its body."""
    return {
        "topic": message.topic,
        "broker_name": message.broker_name,
        "queue_id": message.queue_id,
        "queue_offset": message.queue_offset,
        "message_id": message.message_id,
        "tag": message.tags,
        "keys": [key for key in message.keys.split(" ") if key],
        "reconsume_times": message.reconsume_times,
        "store_timestamp_ms": message.store_timestamp,
        "properties": dict(message.properties),
    }


def _print(message: MessageExt, as_json: bool) -> None:
    """Print a message. Control characters in its body are escaped on a terminal, and unchanged in a pipe or file."""
    if as_json:
        print_pieces(json_pieces(message_document(message), message))
        return
    _, pieces = text_of_body(message)
    sys.stdout.write(f"{message.broker_name} queue {message.queue_id} offset {message.queue_offset}  ")
    unescaped(sys.stdout).writelines(map(printable, pieces) if sys.stdout.isatty() else pieces)
    click.echo()
