"""Stores messages directly in a leader's log, and has the log trimmed."""

from __future__ import annotations

import trio

from broker.node import BrokerNode
from broker.service import ignore_result
from tests.support.env import wait_until

SEGMENT_BYTES = 64 * 1024
SMALL = {"segment_bytes": SEGMENT_BYTES}
SHORT = {**SMALL, "retention_bytes": 5 * SEGMENT_BYTES}


async def log(node: BrokerNode, *op: object) -> None:
    node.state.proposer.propose_op(op, ignore_result)
    await wait_until(lambda: not node.state.in_flight)


async def store(node: BrokerNode, topic: str, count: int, *, queue_id: int = 0, nbytes: int = 1) -> None:
    for _ in range(count):
        node.state.proposer.append(topic.encode(), queue_id, 0, 0, 0, bytes(8), 0, bytes(nbytes), b"")
    await wait_until(lambda: not node.state.in_flight)


async def fill_segments(node: BrokerNode) -> None:
    """Write so much that retention may delete everything that has been stored so far."""
    for _ in range(5):
        await store(node, "filler", 1, nbytes=SEGMENT_BYTES * 3 // 4)


async def delete_all(node: BrokerNode) -> None:
    """Have the Raft group trim everything that has been stored so far."""
    end = node.group.committed_position
    await fill_segments(node)
    node.group.trim_to(node.group.committed_position, is_forced=True)
    await wait_until(lambda: node.state.queues.trimmed_to >= end)


def stored_bytes(node: BrokerNode) -> int:
    """Return the size of the log's entries and of the retained files, without what awaits deletion after a trim."""
    now = node.group.statistics()
    return now.end_position - max(now.log_position, now.trimmed_position) + now.retained_bytes


async def pass_traffic(node: BrokerNode, segments: int = 15) -> int:
    """Write steadily for long enough that retention acts. Return the largest size of its files, in segments."""
    largest = 0
    for _ in range(segments):
        await store(node, "filler", 1, nbytes=SEGMENT_BYTES * 3 // 4)
        await trio.sleep(2)
        largest = max(largest, stored_bytes(node))
    return -(-largest // SEGMENT_BYTES)
