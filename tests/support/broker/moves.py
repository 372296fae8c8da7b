"""Moves a queue's messages as release 0.5.0 did, for tests of what its logs leave behind."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from unittest.mock import patch

from broker.node import BrokerNode
from broker.produce.reappend import Reappend
from broker.state.proposer import is_committed


async def move(node: BrokerNode, topic: str, first: int = 0, dropped: Sequence[int] = ()) -> None:
    """Log the entry with which a leader of release 0.5.0 moved the messages of queue 0 from offset `first` on."""
    state, drafts = node.state, []
    low, end = state.queues.offsets_of(topic, 0)
    first = max(first, low)
    for offset in (each for each in range(first, end) if each not in dropped):
        record = state.reader.read_outline(state.queues.first_position(topic, 0, offset))
        origin = record.prepared_offset or (record.physical_offset if topic.startswith("%DLQ%") else 0)
        copy = Reappend(record, record.topic, 0, record.properties, record.sys_flag, origin)
        drafts.append(copy.draft(record.store_timestamp, record.store_host))
    unused = Reappend(record._replace(body=b""), record.topic, 0, b"", 0)
    drafts.insert(0, unused.draft(state.staging.last_store_ms, record.store_host))
    ops = [("queue_moved", topic, 0, first, end, list(dropped)), ("topic_floor", topic, [[0, end + 1]], True)]
    with patch.object(node.group._batch, "before_append", lambda: None):  # its pops took only committed messages
        assert await is_committed(partial(state.proposer.propose_drafts, drafts, ops))
