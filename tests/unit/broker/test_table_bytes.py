"""What the tables write stays the same, byte for byte: operations in the log, and the checkpoint.

Nodes of several versions share a log, and a node opens the checkpoint of the version before. The recorded bytes are in
`tests/formats/current/tables.cbor`. After a wanted change of the format, record them again:

    uv run --frozen python -m tests.unit.broker.test_table_bytes
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import cbor2
import pytest
import trio

from broker.service import ignore_result
from quorate.remoting.bodies import SubscriptionGroupConfig, TopicConfig, decode_body
from quorate.remoting.message import MessageQueue
from tests.support.broker.memory import MemoryEntry
from tests.support.broker.state_kit import START_MS, Node, copy_entries, make_node, tables_of
from tests.support.trees import TESTS

FORMATS = TESTS / "formats"
RECORDED = FORMATS / "current" / "tables.cbor"
POLICY = b"""{"groupName": "G2", "retryMaxTimes": 3, "retryQueueNums": 3, "attributes": {"+a": "b"}, "groupRetryPolicy":
    {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [1000, 5000]}}}"""


def _queue(topic: str, queue_id: int) -> MessageQueue:
    return MessageQueue(topic=topic, broker_name="broker-a", queue_id=queue_id)


async def play(folder: Path) -> Node:
    """Operations of every kind between messages, on a clock that only moves here; then a checkpoint."""
    node = make_node(folder)
    state = node.state

    def log(*op: Any) -> None:
        state.proposer.propose_op(op, ignore_result)
        node.clock.advance(7)

    log("topic_put", TopicConfig(topic_name="Kept", read_queue_nums=4, write_queue_nums=4, perm=6))
    log("topic_put", TopicConfig(topic_name="Gone", order=True, attributes={"+message.type": "NORMAL"}))
    log("group_put", SubscriptionGroupConfig(group_name="G1"))
    log("topic_put", TopicConfig(topic_name="%RETRY%G2", read_queue_nums=1, write_queue_nums=1, perm=6))
    log("group_put", decode_body(POLICY, SubscriptionGroupConfig))
    node.settle()
    for number in range(12):
        topic = "Kept" if number % 3 else "Gone"
        node.put(topic, b"%d" % number, f"UNIQ_KEY\x01N{number}\x02KEYS\x01a b\x02TAGS\x01t\x02", queue_id=number % 4)
        node.clock.advance(11)
    node.put("Kept", b"later", "DELAY\x012\x02UNIQ_KEY\x01L\x02")
    node.settle()
    for group, topic, queue_id, offset in [("G1", "Kept", 0, 2), ("G1", "Gone", 1, 1), ("G2", "Kept", 3, 0)]:
        state.offsets.update(group, topic, queue_id, offset)
    state.offsets.begin("G2", "Kept", 1)
    state.proposer.log_offsets()
    state.locks.lock("G1", "client-1", [_queue("Kept", 0), _queue("Kept", 2), _queue("Gone", 0)], lambda _held: None)
    node.settle()
    state.locks.unlock("G1", "client-1", [_queue("Kept", 2)], lambda _ok: None)
    state.locks.lock("G2", "client-2", [_queue("Kept", 2)], lambda _held: None)
    log("delay", 2, 1)
    log("topic_del", "Gone")
    log("topic_fence", "Gone", 4_000)
    log("group_put", SubscriptionGroupConfig(group_name="G3"))
    log("group_del", "G3", True)
    log("group_left", "G3", ["Kept"], ["Kept", "%RETRY%G3"])
    log("half_checked", [[0, 1], [2, 1]])
    log("half_postponed", [[0, "Kept"], [2, None]])
    log("half_moved", [[0, 3]])
    log("half_settled", [1, 5], [5])
    log("half_resumed", 2)
    log("pop", [["G1", "Kept", 0, 4, 1, 7, 60_000, 0b101], ["G1", "Gone", 1, 1, 0, 7, 60_000, 1 << 70]])
    log("pop_done", [["G1", "Kept", 0, 1, 7, 0b1], ["G1", "Kept", 0, 9, 9, 0b1]])
    log("pop_ordered", "G2", "Kept", 1, 0, 7, "attempt", [[0, 0, 5_000, False], [1, 2, 5_000, False]])
    log("pop_ordered_ack", "G2", "Kept", 1, 7, 0)
    log("pop_ordered_later", "G2", "Kept", 1, 7, 1, 9_000)
    log("pop_lease", "G2", "Kept", 1, "client-2", True, True, "host:1", "attempt", [["G2", "Kept", 1, 0, 7, 0b11]])
    log("pop_lease_resent", "G2", "Kept", 1, 0, 7, "host:2", "")
    log("pop_lease_withheld", "G2", "Kept", 1, 0, 7, 0b10)
    log("pop_lease_confirmed", "G2", "Kept", 1, 0, 7)
    log("request_mode", "Kept", "G1", -1)
    log("pop_retry_limit", "G1", 20)
    log("pop_user", "G1", "shop")
    node.put("Kept", b"timed", "TIMER_DELAY_SEC\x015\x02UNIQ_KEY\x01D\x02")
    log("timer_recalled", START_MS + 9_000, "Kept D")
    log("timer_delivered", START_MS + 8_000, 7_000)
    log("timer_begin", 1, 7_001)
    log("topic_floor", "Kept", [[1, 1], [2, 1]], False)
    log("topic_floor", "Kept", [[1, 2]], True)
    log("compaction")
    log("keep_needed")
    log("claims_add", "G1", {"Elsewhere": 0, "Gone": 512})
    log("claims_end", "G1", ["Gone"])
    log("topic_floor", "Kept", [[3, 1]], True, [[3, 0, state.queues.units("Kept", 3, 0, 1)]])
    log("queue_moved", "Kept", 0, 2, 4, [3])
    log("locks", [["G2", "Kept", 3, "client-2", "owner", 30_000]])
    window = {"end": 3, "unfinished": [0], "retries": [[0, 2, 900]], "delayed": []}
    log("window", "G2", "Kept", 3, "writer", 4, window)
    log("subscribers_known", ["Kept"])
    log("topic_gained", "Kept")
    log("topic_inherits", "Kept")
    log("attributes_known", ["Gone"])
    log("retention_unconfirmed", "Kept")
    log("retention_confirmed", ["Gone"])
    log("raft_group_put", "broker-b")
    log("raft_group_del", "broker-c")
    log("drain", True)
    log("raft_group_closed")
    node.settle()
    log("raft_group_released", state.topics.closed_ms)
    log("task_filter", "G1", "Kept", [["TAG", "t"]], True, 1)
    log("tasks_read", "G1", "Kept", 0, 0, 9, None)
    log("tasks_checked", "Kept", [[0, 2]], 1)
    log("tasks_begin", "Kept", [[1, 2]])
    log("tasks_end", "Kept")
    log("start_open", ["G1", "Kept", 1], ["", "127.0.0.1:5000"])
    log("topic_purge_before", "Kept", START_MS)
    log("topic_purge", "Kept", 5_000)
    log("topic_put", TopicConfig(topic_name="Gone"))
    node.settle()
    state.proposer.propose_ops([("delay", 2, 2), ("offsets", [["G1", "Kept", 0, 3]])], ignore_result)
    log("resets_unseen", [["G1", "Kept", 0], ["G1", "Kept", 1]])
    log("topic_reset", "Gone")
    log("epoch", 4096)
    log("resets_seen", [["G1", "Kept", 1]])
    log("offsets_former", [["G1", "Kept", 0]])
    node.settle()
    await state.checkpoint()
    return node


def written_by(node: Node) -> dict[str, Any]:
    ((index, checkpoint),) = node.group.checkpoints
    entries = [[entry.count, bytes(entry.body)] for entry in node.group.entries]
    return {"entries": entries, "index": index, "checkpoint": checkpoint}


async def test_log_and_checkpoint_are_what_they_were(tmp_path: Path) -> None:
    recorded = cbor2.loads(RECORDED.read_bytes())
    written = written_by(await play(tmp_path))
    assert written["entries"] == recorded["entries"]
    assert cbor2.loads(written["checkpoint"]) == cbor2.loads(recorded["checkpoint"])
    assert written == recorded, "the same content, in other bytes"


async def test_followers_and_restarted_nodes_write_the_same(tmp_path: Path) -> None:
    node = await play(tmp_path / "leader")
    follower = make_node(tmp_path / "follower", leading=False, clock=node.clock)
    copy_entries(node.group, follower.group)
    follower.settle()
    await follower.state.checkpoint()
    of_leader, of_follower = (cbor2.loads(each.group.checkpoints[-1][1]) for each in (node, follower))
    assert list(of_follower) == list(of_leader)
    of_tables = [name for name in of_leader if name not in ("dedup", "key_index")]
    assert {name: of_follower[name] for name in of_tables} == {name: of_leader[name] for name in of_tables}


@pytest.mark.parametrize("release", ["v2", "v3", "v4", "v5", "v6", "v7", "v8"])
def test_log_and_checkpoint_of_a_released_version_are_read(tmp_path: Path, release: str) -> None:
    """Both lead to the same tables."""
    released = cbor2.loads((FORMATS / release / "tables.cbor").read_bytes())
    replayed = make_node(tmp_path / "log", leading=False)
    for number, (count, body) in enumerate(released["entries"]):
        position = replayed.group.end_position
        replayed.group.receive(MemoryEntry(number + 1, 1, position, count, memoryview(body)))
    replayed.settle()
    restored = make_node(tmp_path / "checkpoint", leading=False)
    restored.state.restore(released["checkpoint"])
    names = ("topics", "groups", "offsets", "locks", "delay", "applied")
    of_log, of_checkpoint = tables_of(replayed.state), tables_of(restored.state)
    assert {name: of_log[name] for name in names} == {name: of_checkpoint[name] for name in names}
    assert of_log["bounds"] == [row[:4] for row in cbor2.loads(released["checkpoint"])["queues"]]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        RECORDED.write_bytes(cbor2.dumps(written_by(trio.run(play, Path(scratch)))))
