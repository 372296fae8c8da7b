"""A follower that takes committed entries in batches ends with the same tables as one that takes them one by one."""

from __future__ import annotations

import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.errors import InvariantBroken
from broker.service import ignore_result
from dledger.core.types import Entry, EntryType, frame_entry
from dledger.driver.applier import Applier
from dledger.metrics import GroupMetrics
from quorate._native import hot
from tests.support.broker.state_kit import Node, copy_entries, known_keys, make_node, tables_of
from tests.support.env import needs_extension

pytestmark = needs_extension

PROPERTIES = ("", "TAGS\x01red\x02", "TAGS\x01größer\x02", "KEYS\x01one two\x02", "DELAY\x011\x02")


class Follower:
    """A node whose entries come through the real `Applier`."""

    def __init__(self, folder: Path, leader: Node) -> None:
        self.node = make_node(folder, leading=False, clock=leader.clock)
        self.node.group.read = leader.group.read
        self.metrics = GroupMetrics()
        store: Any = SimpleNamespace(end_of=lambda _index: 0)
        self.applier = Applier(
            self.node.state, store, self.metrics, lambda: 0.0, print, applied_index=0, staged=(), trims=()
        )

    def take(self, entries: list[Entry], commit_index: int) -> int:
        """Stage `entries`, apply the committed ones, and return as how many they were staged."""
        before = len(self.node.state.in_flight)
        self.applier.commit_index = commit_index
        self.applier.stage(entries)
        staged = len(self.node.state.in_flight) - before
        while self.applier.apply(0.0):
            pass
        return staged


def entries_of(leader: Node) -> list[Entry]:
    return [
        frame_entry(each.index, each.term, each.position, EntryType.DATA, each.count, [each.body], 0, 0)
        for each in leader.group.entries
    ]


def warm(folder: Path) -> tuple[Node, Follower]:
    leader = make_node(folder / "leader")
    leader.send_now("T", b"first", "UNIQ_KEY\x01first\x02")
    follower = Follower(folder / "follower", leader)
    follower.take(entries_of(leader), len(leader.group.entries))
    return leader, follower


@pytest.mark.parametrize("seed", range(6))
def test_the_tables_are_the_same(tmp_path: Path, seed: int) -> None:
    rng, leader = random.Random(seed), make_node(tmp_path / "leader")
    for number in range(150):
        for part in range(rng.choice((1, 1, 1, 3, 70 * (number % 50 == 7)))):
            properties = f"UNIQ_KEY\x01{number}.{part}\x02{rng.choice(PROPERTIES)}"
            leader.put(rng.choice(("T", "T", "T", "U")), rng.randbytes(9), properties, queue_id=rng.randrange(4))
        if rng.random() < 0.05:
            leader.state.proposer.propose_op(("topic_del", "U"), ignore_result)
        leader.settle()
        leader.clock.advance(rng.choice((0, 1, 1, 200)))
    single = make_node(tmp_path / "single", leading=False, clock=leader.clock)
    copy_entries(leader.group, single.group)
    single.group.commit()

    follower, entries, at, staged = Follower(tmp_path / "merged", leader), entries_of(leader), 0, 0
    while at < len(entries):
        some = entries[at : at + rng.randint(1, 40)]
        at += len(some)
        staged += follower.take(some, max(follower.applier.commit_index, at - rng.randrange(3)))
    follower.take([], at)
    merged = follower.node.state
    assert tables_of(merged) == tables_of(single.state)
    assert known_keys(merged) == known_keys(single.state)
    assert merged.dedup.current_start_index == single.state.dedup.current_start_index
    assert merged.statistics() == single.state.statistics()
    assert staged < 0.8 * len(entries) == 0.8 * follower.metrics.counters["entries_applied"]


def test_uncommitted_entries_are_staged_alone_so_that_they_can_be_truncated(tmp_path: Path) -> None:
    leader, follower = warm(tmp_path)
    known = len(leader.group.entries)
    for number in range(10):
        leader.send_now("T", b"next", f"UNIQ_KEY\x01{number}\x02")
    assert follower.take(entries_of(leader)[known:], known + 7) == 1 + 3
    assert follower.node.state.queues.max_offset("T", 0) == 1 + 7
    follower.applier.truncate(known + 9)
    assert follower.node.state.queues.pending_queue(b"T", 0).next_offset == 1 + 8


def test_an_entry_that_contradicts_the_state_is_rejected_in_a_batch_too(tmp_path: Path) -> None:
    leader, follower = warm(tmp_path)
    known = len(leader.group.entries)
    for number in range(4):
        leader.send_now("T", b"next", f"UNIQ_KEY\x01{number}\x02")
    first, _lost, *rest = entries_of(leader)[known:]
    with pytest.raises(InvariantBroken, match="says queue offset 3"):
        follower.take([first, *rest], known + 4)


@pytest.fixture(scope="module")
def frame(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    leader = make_node(tmp_path_factory.mktemp("leader"))
    leader.send_now("T")
    for _ in range(3):
        leader.put("T", b"next")
    leader.settle()
    return bytes(entries_of(leader)[-1].frame)


@settings(max_examples=300)
@given(rng=st.randoms(use_true_random=False))
def test_a_damaged_frame_is_never_read_beyond_its_end(frame: bytes, rng: Any) -> None:
    damaged = bytearray(frame)
    for _ in range(rng.randrange(4)):
        damaged[rng.randrange(len(damaged))] = rng.choice((0, 1, 0xFF))
    cut = bytes(damaged[: rng.randrange(len(damaged))] if rng.random() < 0.3 else damaged)
    (taken, count, left), at, *_ = hot.stage_entries([SimpleNamespace(frame=cut)], 0, {})
    assert (taken, count, left, at) in ((0, 0, 0, 0), (1, 3, 3, 64))
    assert taken or cut != frame
