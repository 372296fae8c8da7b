"""The checkers of deletions, tasks and damaged reads, on hand-written figures and histories."""

from __future__ import annotations

from collections import Counter

import pytest
from attrs import evolve

from broker.storage.records import UNIT
from chaos.checkers.tasks import TasksAccounted
from chaos.history import (
    Acknowledging,
    DeadLettered,
    Deployed,
    Discarded,
    Ended,
    Event,
    Expired,
    Received,
    Sending,
    Sent,
)
from chaos.sim.full.deletion_check import Disk, lacking
from chaos.sim.full.plan import DAMAGED_READS, INDEX_FLIP, RETENTION, SEGMENT_FLIP, draw_plan
from chaos.sim.full.read_check import gap_in
from chaos.sim.full.stored import Kind, Need, StoredQueue
from chaos.sim.scenario import Scenario
from chaos.sim.scenario_file import BadScenario, read_scenario, write_scenario
from chaos.workloads.retention import CHOICES, HUGE_BACKLOG
from chaos.workloads.task_groups import COMPETING_POPS
from tests.support.simulator import verdict_of

SPARED = 100
FULL_DISK = Disk(watermark=850, used=950, log_bytes=900, is_installing=False)
TASK = Sending(1, "p", 1, "T"), Sent(1, "p", 1, "done")


def queue_of(*sizes: int) -> StoredQueue:
    """Return a queue whose message at offset N has the position 100 N."""
    queue = StoredQueue()
    queue.extend(len(sizes), b"".join(UNIT.pack(100 * offset, size, 0) for offset, size in enumerate(sizes)))
    return queue


def test_garbage_justifies_no_deletion() -> None:
    assert lacking(Kind.ORDINARY, {Kind.ORDINARY: 450}, SPARED, [FULL_DISK], 0) == [-200]


def test_a_disk_lacks_no_more_than_it_really_does() -> None:
    assert lacking(Kind.ORDINARY, {Kind.ORDINARY: 792}, SPARED, [FULL_DISK], 0) == [100]


def test_each_kind_gives_way_only_after_the_earlier_ones() -> None:
    old = {Kind.FINISHED: 20, Kind.ORDINARY: 50, Kind.LONG_LIVED: 90, Kind.NEEDED: 630}
    kinds = Kind.ORDINARY, Kind.LONG_LIVED, Kind.NEEDED
    assert [lacking(kind, old, SPARED, [FULL_DISK], 0) for kind in kinds] == [[80], [30], [-60]]


@pytest.mark.parametrize(("used", "held", "lacks"), [(950, 270, -400), (300, 810, 200)])
def test_a_member_that_installs_lacks_only_what_the_visible_messages_need(used: int, held: int, lacks: int) -> None:
    disk = Disk(watermark=850, used=used, log_bytes=used - 50, is_installing=True)
    assert lacking(Kind.NEEDED, {Kind.NEEDED: held}, SPARED, [disk], 0) == [lacks]


def test_a_size_limit_never_justifies_deleting_a_needed_message() -> None:
    old = {Kind.ORDINARY: 90, Kind.NEEDED: 900}
    assert lacking(Kind.ORDINARY, old, SPARED, [], 500) == [700]
    assert lacking(Kind.NEEDED, old, SPARED, [], 500) == []


def test_entries_that_another_member_has_reported_count_once() -> None:
    queue = queue_of(1, 2)
    queue.extend(3, UNIT.pack(100, 2, 0) + UNIT.pack(200, 4, 0))
    queue.extend(3, UNIT.pack(200, 4, 0))
    assert (queue.positions, queue.visible_bytes) == ([0, 100, 200], 7)


def test_a_pinned_message_is_deleted_when_its_pin_ends_or_a_trim_passes_it() -> None:
    queue = queue_of(1, 2, 4, 8, 16)
    assert queue.hide(*queue.remaining(3, {0, 1}, 0)) == [2]
    assert queue.hide(*queue.remaining(3, {1}, 0)) == [0]
    assert queue.hide(*queue.remaining(3, {1}, 400)) == [1, 3]


def test_a_message_in_flight_is_needed_among_finished_ones() -> None:
    queue, sizes = queue_of(1, 2, 4, 8, 16, 32), Counter[Kind]()
    queue.hide(*queue.remaining(1, {0}, 0))
    for kind, _count, nbytes in queue.parts_before(500, Need(4, Kind.FINISHED, in_flight=frozenset({0, 2}))):
        sizes[kind] += nbytes
    assert sizes == {Kind.FINISHED: 2 + 8, Kind.NEEDED: 1 + 4 + 16}


@pytest.mark.parametrize(
    ("passed", "got", "says"),
    [
        (range(4), [1, 2, 3], None),
        (range(4), [1, 3], "a pull returns [1, 3], and skips the visible offsets [2]"),
        (range(1, 3), [], "a pull returns [], and skips the visible offsets [1, 2]"),
        (range(4, 5), [], "a pull at offset 4 continues at 5, and the queue ends at 4"),
        (range(2, 0), [], "a pull at offset 2 continues at 0, and the queue ends at 4"),
    ],
)
def test_a_read_passes_only_hidden_messages(passed: range, got: list[int], says: str | None) -> None:
    queue = queue_of(1, 1, 1, 1)
    queue.hide(1, [])
    assert gap_in("a pull", queue, range(4), passed, got) == says


def is_accounted_for(*events: Event) -> bool:
    return not verdict_of(TasksAccounted("T"), *events, Ended(9, "operator")).violations


@pytest.mark.parametrize(
    "way", [Acknowledging(2, "c", 1, "G"), DeadLettered(2, "all", 1, "G"), Expired(2, "n0", "G", 1), Discarded(2, "o")]
)
def test_a_task_must_leave_its_queue_in_a_known_way(way: Event) -> None:
    assert not is_accounted_for(*TASK)
    assert is_accounted_for(*TASK, way)


def test_a_purge_does_not_account_for_a_later_task() -> None:
    assert not is_accounted_for(Discarded(0, "operator"), *TASK)


def test_the_expiry_counts_of_several_members_do_not_add_up() -> None:
    tasks = *TASK, Sending(1, "p", 2, "T"), Sent(1, "p", 2, "done")
    assert not is_accounted_for(*tasks, Expired(2, "n0", "G", 1), Expired(2, "n1", "G", 1))
    assert is_accounted_for(*tasks, Expired(2, "n0", "G", 1), Expired(3, "n0", "G", 1))


def test_no_count_excuses_a_task_that_a_deployed_filter_matches() -> None:
    def skipped(tag: str) -> tuple[Event, ...]:
        return Sending(1, "p", 1, "T", tag=tag), Sent(1, "p", 1, "done"), Expired(2, "n0", "G", 1)

    deployed, reads = Deployed(0, "new", ("video",)), Received(0, "new", 0, "G", "T", -1, -1, 0)
    assert not is_accounted_for(deployed, reads, *skipped("video"))
    assert is_accounted_for(deployed, reads, *skipped("mail"))
    assert is_accounted_for(deployed, *skipped("video"), reads)


def test_the_seeds_draw_every_feature_mode_and_size() -> None:
    plans = [plan for seed in range(9, 2_000, 10) if RETENTION in (plan := draw_plan(seed)).workloads]
    assert {name for plan in plans for name in plan.features} == {*CHOICES} - {HUGE_BACKLOG, COMPETING_POPS}
    assert {kind for plan in plans for kind in plan.kinds} >= {DAMAGED_READS, INDEX_FLIP, SEGMENT_FLIP}
    assert {plan.delete_when_full for plan in plans} == {True, False, "unneeded"}
    assert max(plan.segment_bytes for plan in plans) > 1 << 20


def test_a_scenario_file_takes_each_mode_of_deleting() -> None:
    scenario = Scenario(evolve(draw_plan(9), delete_when_full="unneeded"), ())
    text = write_scenario(scenario)
    assert 'delete_when_full = "unneeded"' in text and read_scenario(text) == scenario
    with pytest.raises(BadScenario, match='must be one of true, false, "unneeded"'):
        read_scenario(text.replace('"unneeded"', "1"))
