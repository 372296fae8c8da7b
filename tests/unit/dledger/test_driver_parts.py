"""Unit tests of the driver's helpers: pending reads, the disk monitor, background reads of old entries, and
histograms."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from dledger.core.messages import PreVoteReply
from dledger.core.raft import Raft
from dledger.core.types import Entry, EntryType
from dledger.disk_health import LOG_SYNC, LOG_WRITE, TRUNCATION, DiskMonitor
from dledger.driver.flusher import LogFlusher
from dledger.driver.hard_state import HardStateKeeper
from dledger.driver.leader import OLD_PEER, WAITING_MAX, ControlEntries
from dledger.driver.log_feed import RUNS_MAX, LogFeed
from dledger.driver.reads import READS_WAITING_MAX, Reads
from dledger.errors import LogDamaged
from dledger.metrics import BOUNDS, GroupMetrics, Histogram
from dledger.store.log_store import LogStore
from dledger.wake_up import WakeUp
from quorate.runtime.env import Env
from quorate.runtime.logs import get_logger
from tests.support.dledger.driver import SEGMENT, OldLog, watch
from tests.support.dledger.toy import lone_config
from tests.support.env import test_env


class Done:
    """Remembers what it was told, and that it was told once."""

    def __init__(self) -> None:
        self.answers: list[str | None] = []

    def __call__(self, reason: str | None) -> None:
        self.answers.append(reason)


# Wake-ups


async def test_a_wake_up_is_kept_for_the_next_wait_and_a_cancelled_wait_takes_none() -> None:
    wake_up = WakeUp()
    with trio.move_on_after(0) as scope:
        await wake_up.wait()
    assert scope.cancelled_caught
    wake_up.notify()
    wake_up.notify()
    with trio.fail_after(1):
        await wake_up.wait()
    for _ in range(2):  # two wake-ups that nobody waited for count as one, and one that is forgotten as none
        with trio.move_on_after(0) as scope:
            await wake_up.wait()
        assert scope.cancelled_caught
        wake_up.notify()
        wake_up.clear()
    woken: list[str] = []

    async def wait() -> None:
        await wake_up.wait()
        woken.append("woken")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await trio.testing.wait_all_tasks_blocked()
        assert not woken
        wake_up.notify()
    assert woken


# Reads


def test_reads_of_an_iteration_share_a_token_and_wait_for_their_index() -> None:
    reads = Reads(lambda: 0.0)
    one, two, three = Done(), Done(), Done()
    reads.ask(one)
    reads.ask(two)
    assert reads.asked
    first = reads.begin_round()
    assert not reads.asked and reads.rounds
    reads.ask(three)
    second = reads.begin_round()
    assert first != second
    reads.confirm(first, 7)
    assert reads.is_settled
    reads.complete(6)
    assert one.answers == [], "applied only up to 6"
    reads.complete(7)
    assert one.answers == two.answers == [None] and three.answers == []
    reads.refuse(second, "not the leader")
    reads.complete(7)
    assert three.answers == ["not the leader"]
    assert not reads.is_settled and not reads.rounds


def test_slow_callbacks_of_reads_are_spread_over_iterations_and_end_with_the_leadership() -> None:
    told = Done()
    reads = Reads(lambda: float(len(told.answers)))
    for _ in range(3):
        reads.ask(told)
    reads.confirm(reads.begin_round(), 1)
    assert reads.complete(1) and told.answers == [None]
    assert reads.is_settled and reads.complete(1)
    reads.refuse_confirmed("not the leader")
    assert not reads.complete(1) and told.answers == [None, None, "not the leader"]


def test_too_many_reads_are_refused_and_room_comes_back() -> None:
    reads = Reads(lambda: 0.0)
    told = Done()
    for _ in range(READS_WAITING_MAX):
        reads.ask(told)
    late = Done()
    reads.ask(late)
    assert reads.is_settled
    reads.complete(0)
    assert late.answers == ["too many reads wait for a confirmation"]
    reads.confirm(reads.begin_round(), 1)
    reads.complete(1)
    assert told.answers == [None] * READS_WAITING_MAX
    again = Done()
    reads.ask(again)
    reads.refuse(reads.begin_round(), "gone")
    reads.complete(1)
    assert again.answers == ["gone"]


def test_a_stop_refuses_reads_wherever_they_are() -> None:
    reads = Reads(lambda: 0.0)
    asked, in_flight, confirmed = Done(), Done(), Done()
    reads.ask(confirmed)
    reads.confirm(reads.begin_round(), 100)
    reads.ask(in_flight)
    reads.begin_round()
    reads.ask(asked)
    reads.stop("this node stops")
    assert asked.answers == in_flight.answers == confirmed.answers == ["this node stops"]
    reads.complete(100)
    assert confirmed.answers == ["this node stops"]


def test_outcomes_of_own_entries_are_reported_in_order_once() -> None:
    log = SimpleNamespace(last_index=2, position_end=0, last_head_crc=0)
    own = ControlEntries(cast(LogStore, log), cast(Raft, SimpleNamespace(term=1, commit_index=2)), 65_536)
    indexes: list[int] = []

    def propose(entry: Entry) -> str | None:
        if len(indexes) == 2:
            return "no more"
        log.last_index += 1
        indexes.append(entry.index)
        return None

    one, two, three, old = Done(), Done(), Done(), Done()
    for told in (one, two, three):
        own.ask(EntryType.TRIM, lambda: b"body", told)
    own.log(2, propose)
    assert indexes == [3, 4] and not own.asked and three.answers == ["no more"]
    own.applied(3)
    assert one.answers == [None] and two.answers == []
    own.lost("lost")
    own.applied(9)
    assert two.answers == ["lost"] and one.answers == [None]
    own.ask(EntryType.TRIM, lambda: b"body", old)
    own.log(1, propose)
    assert indexes == [3, 4] and old.answers == [OLD_PEER]


def test_own_entries_that_wait_are_bounded() -> None:
    own = ControlEntries(cast(LogStore, SimpleNamespace()), cast(Raft, SimpleNamespace()), 65_536)
    waiting, late = Done(), Done()
    for told in [waiting] * WAITING_MAX + [late]:
        own.ask(EntryType.TRIM, lambda: b"body", told)
    assert late.answers == ["too many changes wait to be logged"] and waiting.answers == []
    own.refuse("gone")
    assert waiting.answers == ["gone"] * WAITING_MAX


async def test_no_mark_is_saved_while_a_truncation_may_take_it_down() -> None:
    marks: list[int] = []
    is_truncation_due = True

    async def save_mark(durable_index: int) -> None:
        await trio.lowlevel.checkpoint()
        marks.append(durable_index)
        meta.saved.durable_index = durable_index

    meta: Any = SimpleNamespace(saved=SimpleNamespace(durable_index=3), save_mark=save_mark)
    store: Any = SimpleNamespace(durable_index=9)
    keeper = HardStateKeeper(
        test_env(),
        lone_config(),
        meta,
        store,
        cast(DiskMonitor, None),
        saved=lambda term, vote: None,
        is_truncation_due=lambda: is_truncation_due,
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keeper._keep_marked)
        await trio.sleep(10)
        assert marks == []
        is_truncation_due = False
        await trio.sleep(10)
        assert marks == [9], "and once"
        nursery.cancel_scope.cancel()


# The disk's watch


@pytest.mark.parametrize(
    ("flush", "what", "seconds"),
    [("sync", LOG_SYNC, 2.0), ("sync", LOG_WRITE, 2.0), ("async", LOG_WRITE, 2.0), ("async", TRUNCATION, 2.0)],
)
def test_scenario_18_an_awaited_disk_operation_is_a_stall_within_two_seconds(
    flush: str, what: str, seconds: float
) -> None:
    disk, world = watch(flush=flush)
    disk.begin(what)
    world.clock.now += 1.0
    assert disk.health_change(is_unfit=False) is None, "a short stall changes nothing"
    world.clock.now += seconds - 1.0 - 0.25  # the driver looks four times a second
    assert disk.health_change(is_unfit=False) is False and disk.stalled == what
    assert disk.health_change(is_unfit=False) is None, "told once"
    disk.end(what)
    assert disk.health_change(is_unfit=False) is True


def test_a_background_sync_may_take_ten_seconds() -> None:
    disk, world = watch(flush="async")
    disk.begin(LOG_SYNC)
    world.clock.now += 9.9
    assert disk.health_change(is_unfit=False) is None
    world.clock.now += 0.1
    assert disk.health_change(is_unfit=False) is False


def test_a_new_operation_resets_the_stall_timer() -> None:
    disk, world = watch()
    disk.begin(LOG_WRITE)
    world.clock.now += 2.0
    assert disk.stalled == LOG_WRITE
    disk.begin(LOG_WRITE)
    assert disk.stalled is None


def test_writes_that_all_succeed_are_no_stall() -> None:
    """Under load, every turn finds new entries to write. A write that had to wait once is over with the next one."""
    disk, world = watch()

    class Busy:
        """A log that gets an entry before each turn. Its first write lacks the next segment."""

        needs_spare = disk_full = is_slow = False
        written_index = position_end = 0
        unwritten = 1

        def write(self) -> None:
            self.needs_spare = self.unwritten == 1 and not self.written_index
            if not self.needs_spare:
                self.written_index, self.unwritten = self.written_index + self.unwritten, 0

    store = Busy()

    def nothing() -> None:
        return

    flusher = LogFlusher(
        cast(Env, world),
        lone_config(),
        get_logger("test"),
        cast(LogStore, store),
        disk,
        GroupMetrics(),
        iterate_now=nothing,
        schedule_iteration=nothing,
        synced=nothing,
        is_leader=lambda: True,
        is_truncation_due=lambda: False,
        segment_closed=nothing,
    )
    for _ in range(20):
        flusher.write(is_sampled=False)
        store.unwritten += 1
        world.clock.now += 0.2
    assert store.written_index == 20 and disk.stalled is None


def test_a_full_disk_and_a_node_that_trimmed_alone_are_not_fit_to_lead() -> None:
    disk, _ = watch()
    disk.is_full = True
    assert disk.health_change(is_unfit=False) is False
    disk.is_full = False
    assert disk.health_change(is_unfit=True) is None, "still not"
    assert disk.health_change(is_unfit=False) is True


async def test_above_the_third_watermark_client_proposals_are_refused() -> None:
    disk, world = watch()
    world.files.free = 11
    await disk.refresh_usage()
    assert not disk.is_refusing and disk.usage.share == pytest.approx(0.89)
    world.files.free = 9
    await disk.refresh_usage()
    assert disk.is_refusing and disk.rejection.startswith("the disk is 91% full")
    world.files.error = OSError("gone")
    await disk.refresh_usage()
    assert disk.is_refusing, "nothing known, nothing changed"
    world.files.error = None
    world.files.free = 30
    await disk.refresh_usage()
    assert not disk.is_refusing


# Old entries for a peer


async def feeding(log: OldLog, body: Callable[[LogFeed, list[str]], Awaitable[None]]) -> None:
    ready: list[str] = []
    feed = LogFeed(cast(LogStore, log), SEGMENT, lambda: ready.append("ready"))
    feed.is_leading = True
    async with trio.open_nursery() as nursery:
        nursery.start_soon(feed.run)
        await body(feed, ready)
        nursery.cancel_scope.cancel()


async def until(condition: Callable[[], object]) -> None:
    with trio.fail_after(2):
        while not condition():
            await trio.lowlevel.checkpoint()


async def test_old_entries_are_read_in_the_background_and_whole_logs_get_through() -> None:
    log = OldLog(count=300, body_bytes=700, recent_from=290)

    async def body(feed: LogFeed, ready: list[str]) -> None:
        index, asked = 1, 0
        got: list[Entry] = []
        while index <= log.last_index:
            entries = feed.entries(index, 10_000)
            if not entries:
                asked += 1
                count = len(ready)
                await until(lambda count=count: len(ready) > count)  # type: ignore[misc]
                continue
            assert sum(len(entry.frame) for entry in entries) <= 10_000
            got.extend(entries)
            index = entries[-1].index + 1
        assert got == log.all
        assert asked == feed.reads == 4, "once for each segment and not for each message"
        assert feed.entries(301, 100) == []

    await feeding(log, body)


async def test_an_entry_larger_than_the_query_comes_whole() -> None:
    log = OldLog(count=3, body_bytes=50_000, recent_from=3)

    async def body(feed: LogFeed, ready: list[str]) -> None:
        assert feed.entries(1, 10) == ()
        await until(lambda: ready)
        assert feed.entries(1, 10) == log.all[:1]

    await feeding(log, body)


async def test_cached_entries_are_dropped_by_a_truncation_or_trim() -> None:
    log = OldLog(count=50, body_bytes=700, recent_from=51)

    async def body(feed: LogFeed, ready: list[str]) -> None:
        log.gate = trio.Event()
        assert feed.entries(1, 10_000) == ()
        await until(lambda: log.read_from)
        feed.forget()
        log.gate.set()
        assert feed.entries(1, 10_000) == ()
        await until(lambda: ready)
        assert feed.entries(1, 10_000) and feed.reads == 2, "the reading that was under way does not count"
        feed.forget()
        assert feed.entries(1, 10_000) == ()

    await feeding(log, body)


async def test_waiting_reads_are_bounded() -> None:
    log = OldLog(count=100, body_bytes=60_000, recent_from=101)

    async def body(feed: LogFeed, ready: list[str]) -> None:
        for index in range(1, 100):
            assert feed.entries(index, 10) == ()
        await until(lambda: len(ready) == RUNS_MAX)
        for _ in range(20):
            await trio.lowlevel.checkpoint()
        assert len(ready) == RUNS_MAX

    await feeding(log, body)


async def test_damage_met_while_feeding_is_reported() -> None:
    log = OldLog(count=10, body_bytes=700, recent_from=11)
    log.data[log.all[4].position + 100] ^= 1
    feed = LogFeed(cast(LogStore, log), SEGMENT, lambda: None)
    feed.is_leading = True
    assert feed.entries(5, 10_000) == ()
    with pytest.raises(LogDamaged, match="entry 5"):
        await feed.run()


# Measures


def test_a_histogram_counts_into_buckets() -> None:
    histogram = Histogram()
    for seconds in (0.00001, 0.00005, 0.0003, 0.0003, 0.3, 99.0):
        histogram.record(seconds)
    seen = histogram.snapshot()
    assert seen.bounds == BOUNDS and len(seen.counts) == len(BOUNDS) + 1
    assert seen.counts[0] == 2, "a bound belongs to its bucket"
    assert seen.counts[3] == 2 and seen.counts[-1] == 1 and seen.count == 6
    assert seen.total == pytest.approx(99.30066) and seen.maximum == 99.0


def test_refused_pre_votes_and_lost_leaderships_are_counted_by_reason() -> None:
    metrics = GroupMetrics()
    metrics.refuse_pre_vote(PreVoteReply(1, 2, False, has_leader=True))
    metrics.refuse_pre_vote(PreVoteReply(1, 2, False))
    metrics.refuse_pre_vote(PreVoteReply(1, 2, False))
    metrics.step_down("a higher term was heard")
    assert metrics.pre_votes_refused == {"a leader is heard": 1, "the term or log is behind": 2}
    assert metrics.steps_down == {"a higher term was heard": 1}
