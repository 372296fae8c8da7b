"""`quorate consume`: print the messages of a topic as a member of a consumer group."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import click
import trio

from quorate.cli.connect import Target, check_reachable, connected
from quorate.cli.exits import GAVE_UP_WAITING, Failure, print_json
from quorate.cli.run import run
from quorate.cli.target import given, remote_options
from quorate.runtime.env import Clock
from quorate.runtime.real import real_env

SILENCE_S: Final = 3.0


@click.command(
    epilog="""\b
Examples:
  quorate consume orders --group demo                     until Ctrl-C
  quorate consume orders --group demo --count 10 --json   ten lines of JSON
  quorate consume orders --group audit --from-start --filter "new || paid"
"""
)
@click.argument("topic")
@click.option(
    "--group", required=True, metavar="GROUP", callback=given, help="Consumer group, which stores the read position."
)
@click.option("--count", type=click.IntRange(1), metavar="N", help="Exit after N messages.")
@click.option("--from-start", is_flag=True, help="Start a new group at the oldest message, not at the end.")
@click.option("--filter", "expression", default="*", show_default=True, help='Tag filter, such as "new || paid".')
@click.option("--pop", is_flag=True, help="Consume in POP mode, which delivers higher priorities first.")
@click.option("--timeout", type=click.FloatRange(0.01), help="Exit after this many seconds without a message.")
@remote_options
@click.option("--json", "as_json", is_flag=True, help="Print each message as one line of JSON.")
def consume(
    topic: str,
    group: str,
    count: int | None,
    from_start: bool,
    expression: str,
    pop: bool,
    timeout: float | None,
    namesrv: str | None,
    data_path: str | None,
    config_path: str | None,
    as_json: bool,
) -> None:
    """Receive messages from TOPIC as a member of a consumer group.

    A new group starts at the end of the topic, or at the oldest message with --from-start. An existing group resumes
    from its committed offsets. Each message is acknowledged after it is printed. Exit code 4 means that --timeout
    expired before --count messages arrived.
    """
    run(
        _consume,
        topic,
        group,
        {"filter": expression, "start": "first" if from_start else "last", "pop": pop},
        (count, timeout),
        (namesrv, data_path, config_path),
        as_json,
    )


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
                _print(message, as_json)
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


def _print(message: Any, as_json: bool) -> None:
    body = bytes(message.body)
    try:
        text: str | None = body.decode("utf-8")
    except UnicodeDecodeError:
        text = None
    if as_json:
        document = {
            "topic": message.topic,
            "broker_name": message.queue.broker_name,
            "queue_id": message.queue.queue_id,
            "queue_offset": message.raw.queue_offset,
            "message_id": message.message_id,
            "tag": message.tag,
            "keys": message.keys,
            "reconsume_times": message.reconsume_times,
            "store_timestamp_ms": message.raw.store_timestamp,
            "properties": dict(message.properties),
        }
        content = {"body": text} if text is not None else {"body_hex": body.hex()}
        print_json({**document, **content})
    else:
        where = f"{message.queue.broker_name} queue {message.queue.queue_id} offset {message.raw.queue_offset}"
        click.echo(f"{where}  {text if text is not None else body.hex()}")
