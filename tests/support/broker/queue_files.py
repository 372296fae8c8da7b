"""Fills consume queues across several small files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from broker.service import ignore_result
from broker.storage.consume_queue import QueueTable
from broker.storage.queue_snapshot import QueuesSnapshot
from quorate._consume.iteration import run_blocking
from quorate.remoting.bodies import SubscriptionGroupConfig
from quorate.remoting.message import MessageQueue
from tests.support.broker.state_kit import (
    Node,
    log_offset,
)
from tests.support.broker.state_over_raft import Broker

FILE_UNITS = 400
MESSAGES = 1100
OPTIONS = {"segment_bytes": 65_536, "queue_flush_interval_ms": 5, "queue_file_units": FILE_UNITS}


def all_units(broker: Broker) -> bytes:
    return broker.state.queues.units("T", 0, 0, MESSAGES * 2)


def snapshot_of(table: QueueTable) -> QueuesSnapshot:
    """Take the snapshot of a small table, which needs no event loop."""
    return run_blocking(table.snapshot())


def flip_bit(path: Path, at: int) -> None:
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


async def fill(broker: Broker, first: int) -> None:
    """Send messages alternately to two queues."""
    for start in range(first, first + MESSAGES, 100):
        bodies = [str(number).encode() for number in range(start, start + 100)]
        await broker.put_all(bodies, properties=f"TAGS\x01t{start}\x02", queue_id=0)
        await broker.put_all([b"other" + body for body in bodies[:20]], queue_id=1)


SMALL: dict[str, Any] = {"queue_file_units": 7, "queue_flush_bytes": 60, "index_segment_keys": 16, "dedup_keys": 40}


def busy(node: Node, count: int, start: int = 0) -> None:
    """Commit a mix of sends and table operations."""
    for number in range(start, start + count):
        properties = f"UNIQ_KEY\x01N{number}\x02KEYS\x01k{number % 5}\x02TAGS\x01t\x02"
        node.put("T" if number % 3 else "U", b"%d" % number, properties, queue_id=number % 4)
        if number % 7 == 0:
            node.put("T", b"late", f"DELAY\x012\x02UNIQ_KEY\x01L{number}\x02")
        if number % 10 == 0:
            node.clock.advance(900)
            log_offset(node.state, "g", number)
            node.state.proposer.propose_op(("delay", 2, number // 7), ignore_result)
            queue = MessageQueue(topic="T", broker_name="b", queue_id=number % 3)
            node.state.locks.lock("g", f"c{number}", [queue], lambda granted: None)
            group = SubscriptionGroupConfig(group_name=f"g{number}")
            node.state.proposer.propose_op(("group_put", group), ignore_result)
            node.settle()
    node.settle()
