"""Drives a broker through compactions, and damages what they leave."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

import quorate
from broker.node import BrokerNode
from tests.support.broker.trims import SEGMENT_BYTES, store
from tests.support.env import wait_until

NO_WINDOW = {"dedup_window_ms": 0}
"""Without it, compaction spares the last minute's messages."""
KEPT = {"reserve.time": 1000}

after_scans = partial(wait_until, limit=60, every=0.25)
"""Wait for a condition that takes a few of the scans and checkpoints of retention."""


async def send_among_garbage(
    mq: quorate.Client, node: BrokerNode, topic: str, count: int, first: int = 0
) -> list[bytes]:
    """Send numbered messages, with half a segment of purged messages after each third. Return their bodies."""
    await mq.admin.create_topic("garbage", queues=1)
    bodies = [b"%d" % number * 50 for number in range(first, first + count)]
    for number, body in enumerate(bodies, first):
        await mq.send(topic, body, keys=f"k{number}", properties={"number": str(number)})
        if not number % 3:
            await store(node, "garbage", 1, nbytes=SEGMENT_BYTES // 2)
    return bodies


async def compact(mq: quorate.Client, leader: BrokerNode, *others: BrokerNode) -> None:
    """Write and purge garbage, and wait until the nodes have compacted everything before it."""
    end = leader.group.end_position
    await mq.admin.create_topic("garbage", queues=1)
    for _ in range(4):
        await store(leader, "garbage", 1, nbytes=SEGMENT_BYTES * 3 // 4)
    await mq.admin.purge_topic("garbage")
    for node in (leader, *others):
        await after_scans(lambda node=node: node.group.log_position >= end)


async def read_all(mq: quorate.Client, topic: str, queue_id: int = 0, **options: str) -> list[bytes]:
    """Return the bodies of a queue's visible messages, without subscribing to it."""
    consumer, queue = mq.pull_consumer("reader"), quorate.MessageQueue(topic, "broker-a", queue_id)
    bodies, offset = [], 0
    while (result := await consumer.pull(queue, offset, **options)).next_offset != offset:
        bodies += [each.body for each in result.messages]
        offset = result.next_offset
    return bodies


def retained_files(node: BrokerNode) -> list[Path]:
    return sorted(Path(node.config.group.data_dir, "retained").glob("*-*"))


def empty_files(folder: str, *patterns: str) -> None:
    for path in [path for pattern in patterns for path in Path(folder).glob(pattern)]:
        path.write_bytes(b"")


def flip_byte(path: Path, offset: int, mask: int = 0xFF) -> None:
    with path.open("r+b") as file:
        file.seek(offset, 0 if offset >= 0 else 2)
        byte = file.read(1)[0]
        file.seek(-1, 1)
        file.write(bytes([byte ^ mask]))


@asynccontextmanager
async def working(mq: quorate.Client, topic: str, group: str) -> AsyncIterator[list[quorate.ReceivedMessage]]:
    """Run a POP worker that finishes each task at once, except those that begin with "long". Yield all it receives."""
    received: list[quorate.ReceivedMessage] = []

    async def work() -> None:
        async with mq.subscribe(topic, group=group, pop=True) as inbox:
            while True:
                message = await inbox.receive()
                received.append(message)
                if not message.body.startswith(b"long"):
                    await message.ack()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(work)
        yield received
        nursery.cancel_scope.cancel()
