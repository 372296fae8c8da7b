"""The driver, tested in whole groups: linearizable reads, membership, stalled or full disks, and damage found at
runtime."""

from __future__ import annotations

import errno
from functools import wraps
from pathlib import Path
from typing import Any

import pytest
import trio
from attrs import evolve

from dledger.core.membership import AddLearner, Change, Promote, Remove
from dledger.core.types import Role
from dledger.driver import flusher
from dledger.driver.driver import APP_MESSAGES_MAX, INBOX_MAX
from dledger.errors import LogDamaged, Overloaded, Reopen
from dledger.store.segments import sync_rows
from quorate.runtime.files import RealFile, RealFiles
from tests.support.dledger.driver import cluster, meta_of
from tests.support.dledger.threads import Threads
from tests.support.dledger.toy import Boot, Node, ToyCluster, driver_of
from tests.support.env import wait_until
from tests.support.virtual import JumpingTime


def others(toy: ToyCluster, node: Node) -> list[Node]:
    return [each for each in toy.alive() if each is not node]


class FetchResponse:
    """What a caller is told, once."""

    def __init__(self) -> None:
        self.answers: list[str | None] = []

    def __call__(self, reason: str | None) -> None:
        self.answers.append(reason)

    async def wait(self, limit: float = 5.0) -> str | None:
        await wait_until(lambda: self.answers, limit=limit, what="an answer")
        assert len(self.answers) == 1
        return self.answers[0]


async def change(toy: ToyCluster, wanted: Change) -> str | None:
    answer = FetchResponse()
    driver_of(await toy.leader()).leadership.change_members(wanted, answer)
    return await answer.wait()


# Reads by index


async def test_a_leader_confirms_reads_in_one_round_and_a_follower_refuses(tmp_path: Path) -> None:
    async with cluster(tmp_path) as toy:
        await toy.put(b"one")
        leader = await toy.leader()
        driver = driver_of(leader)
        token = driver._reads._next_token
        answers = [FetchResponse() for _ in range(50)]
        for answer in answers:
            driver.read_index(answer)
        assert [await answer.wait() for answer in answers] == [None] * 50
        assert driver._reads._next_token == token + 1, "one round for all"
        refused = FetchResponse()
        driver_of(others(toy, leader)[0]).read_index(refused)
        assert await refused.wait() == "this node is not the leader"


async def test_a_single_node_answers_reads_in_its_next_iteration(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1) as toy:
        await toy.put(b"one")
        answer = FetchResponse()
        driver_of(toy.nodes["n0"]).read_index(answer)
        assert await answer.wait(0.2) is None


async def test_a_leader_without_followers_confirms_no_read(tmp_path: Path) -> None:
    async with cluster(tmp_path) as toy:
        await toy.put(b"one")
        leader = await toy.leader()
        for node in others(toy, leader):
            await node.kill()
        answer = FetchResponse()
        driver_of(leader).read_index(answer)
        reason = await answer.wait()
        assert reason is not None and leader.running.role is not Role.LEADER


async def test_a_read_waits_until_its_index_is_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: JumpingTime
) -> None:
    def apply_without_end(now: float, *, is_sampled: bool = False) -> bool:
        autojump_clock.jump(0.001)  # The turns follow each other without a wait, so only they can advance the clock.
        return True

    async with cluster(tmp_path) as toy:
        await toy.put(b"one")
        leader = await toy.leader()
        driver = driver_of(leader)
        with monkeypatch.context() as patch:  # one turn applies this much; a longer catch-up takes several
            patch.setattr(driver.applier, "apply", apply_without_end)
            expected = driver.store.last_index + 1
            leader.machine.put(leader.running, b"two", lambda _: None)
            await wait_until(lambda: driver.core.commit_index == expected, what="the commit of the second record")
            seen: list[int] = []

            def told(reason: str | None) -> None:
                assert reason is None
                seen.append(driver.applier.applied_index)

            driver.read_index(told)
            await wait_until(lambda: seen or driver._reads.is_settled, what="the confirmation")
            turns = driver.iterations
            await wait_until(lambda: driver.iterations > turns + 1, what="more turns")
            assert seen == []
        await wait_until(lambda: seen, what="the answer")
        assert seen == [expected] and leader.machine.applied[-1].startswith(b"two")


# Members


async def test_a_learner_joins_is_promoted_and_a_voter_leaves(tmp_path: Path) -> None:
    async with cluster(tmp_path, 4, founders=("n0", "n1", "n2")) as toy:
        for number in range(20):
            await toy.put(b"%d" % number)
        leader = await toy.leader()
        newcomer = toy.nodes["n3"]
        assert leader.running.statistics().members == ("n0", "n1", "n2")
        assert newcomer.running.statistics().last_index == 0, "nobody sends it anything yet"
        assert await change(toy, AddLearner("n3", toy.peers["n3"])) is None
        statistics = leader.running.statistics()
        assert statistics.learners == ("n3",) and statistics.members_index == statistics.last_index
        assert set(statistics.addresses) == {"n0", "n1", "n2", "n3"}
        await toy.level()
        assert newcomer.running.statistics().learners == ("n3",)
        assert await change(toy, Promote("n3")) is None
        assert leader.running.statistics().members == ("n0", "n1", "n2", "n3")
        gone = next(name for name in ("n0", "n1", "n2") if name != leader.node_id)
        assert await change(toy, Remove(gone)) is None
        assert set(leader.running.statistics().connected) == {"n0", "n1", "n2", "n3"} - {gone, leader.node_id}
        await toy.nodes[gone].kill()
        await toy.put(b"after")
        await toy.level()
        assert newcomer.machine.applied[-1].startswith(b"after")


async def test_changes_that_make_no_sense_are_refused_with_a_reason(tmp_path: Path) -> None:
    async with cluster(tmp_path) as toy:
        await toy.put(b"one")
        await toy.level()
        leader = await toy.leader()
        assert await change(toy, Promote("n9")) == "n9 is not a learner; a node joins as one first"
        assert await change(toy, AddLearner("n1", ("127.0.0.1", 1))) == "n1 is already a member"
        answer = FetchResponse()
        driver_of(others(toy, leader)[0]).leadership.change_members(Remove("n0"), answer)
        assert await answer.wait() == f"not leader; leader={leader.node_id}"
        both = [FetchResponse(), FetchResponse()]
        for answer, node in zip(both, others(toy, leader), strict=True):
            driver_of(leader).leadership.change_members(Remove(node.node_id), answer)
        assert await both[0].wait() is None
        reason = await both[1].wait()
        assert reason is not None and "not committed" in reason
        await toy.put(b"two")


async def test_a_pending_membership_change_fails_when_leadership_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(tmp_path) as toy:
        leader = await toy.leader()
        await toy.level()
        driver = driver_of(leader)
        monkeypatch.setattr(driver.peers, "send", lambda peer, message: None)  # nobody hears of it
        answer = FetchResponse()
        driver.leadership.change_members(Remove(others(toy, leader)[0].node_id), answer)
        assert await answer.wait() == "leadership was lost; the outcome is unknown"


async def test_records_around_a_change_keep_their_positions(tmp_path: Path) -> None:
    async with cluster(tmp_path) as toy:
        await toy.put(b"one")
        await toy.level()
        leader = await toy.leader()
        outcomes: list[str] = []
        answer = FetchResponse()
        gone = others(toy, leader)[0].node_id
        leader.machine.put(leader.running, b"before", outcomes.append)
        driver_of(leader).leadership.change_members(Remove(gone), answer)
        leader.machine.put(leader.running, b"with", outcomes.append)
        assert await answer.wait() is None
        offset = leader.machine.put(leader.running, b"behind", outcomes.append)
        await wait_until(lambda: len(outcomes) == 3, what="all three")
        assert outcomes == ["applied"] * 3
        view = leader.running.read(offset, 6)
        assert view is not None and bytes(view) == b"behind"


# Transfer, recovering


async def test_a_transfer_tells_how_it_ended(tmp_path: Path) -> None:
    async with cluster(tmp_path) as toy:
        await toy.put(b"one")
        leader = await toy.leader()
        target = others(toy, leader)[0]
        unknown = FetchResponse()
        driver_of(leader).leadership.transfer("n9", unknown)
        assert (await unknown.wait() or "").startswith("n9 is not another")
        assert leader.running.is_ready_leader
        done, second = FetchResponse(), FetchResponse()
        driver_of(leader).leadership.transfer(target.node_id, done)
        driver_of(leader).run_iteration()
        driver_of(leader).leadership.transfer(others(toy, leader)[1].node_id, second)
        assert await second.wait() == "a transfer is already in progress"
        assert await done.wait() is None
        await wait_until(lambda: target.running.is_ready_leader, what="the target to lead")
        late = FetchResponse()
        driver_of(leader).leadership.transfer(None, late)
        reason = await late.wait()
        assert reason is not None and reason.startswith("not leader")


async def test_a_transfer_to_a_preferred_node_first_appends_the_open_batch(tmp_path: Path) -> None:
    async with cluster(tmp_path) as toy:
        await toy.put(b"one")
        await toy.level()
        leader = await toy.leader()
        driver, target = driver_of(leader), others(toy, leader)[0]
        config = evolve(driver.core.config, priorities={target.node_id: 1}, preferred_after=0.0)
        driver.core._transfers._config = config
        outcomes: list[str] = []
        leader.machine.put(leader.running, b"two", outcomes.append)
        driver.core._heartbeat_due = driver._monotonic()
        driver.run_iteration()
        assert driver.core.is_transferring and not leader.running.is_ready_leader
        await wait_until(lambda: target.running.is_ready_leader, what="the target to lead")
        assert outcomes == ["applied"]


async def test_an_operator_may_accept_what_a_power_loss_took(tmp_path: Path) -> None:
    async with cluster(tmp_path) as toy:
        await toy.put(b"one")
        await toy.level()
        for node in list(toy.alive()):
            await node.kill()
        toy.env = evolve(toy.env, ids=Boot(1))
        await toy.nodes["n0"].start()
        await toy.nodes["n1"].start()
        await trio.sleep(0.5)
        assert not toy.leaders(), "two that may have forgotten are no quorum"
        for name in ("n0", "n1"):
            driver_of(toy.nodes[name]).accept_loss()
        await toy.put(b"two")
        driver = driver_of(toy.nodes["n0"])
        await wait_until(lambda: not meta_of(driver).saved.recovering, what="the flag to be saved")


# Disks that stall


async def test_scenario_18_a_leader_whose_disk_stalls_gives_up_and_comes_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """hashicorp/raft#503: heartbeats go on while the disk hangs. With flush "sync" the node's own sync hangs."""
    sync = RealFile.sync
    stuck: list[str] = []
    released = trio.Event()

    async def hanging(file: RealFile) -> None:
        if any(file.path.startswith(folder) for folder in stuck):
            await released.wait()
        await sync(file)

    monkeypatch.setattr(RealFile, "sync", hanging)
    async with cluster(tmp_path, flush="sync", orphan_after_ms=10_000) as toy:
        await toy.put(b"one")
        old = await toy.leader()
        stuck.append(f"{old.folder}/log/")
        outcomes: list[str] = []
        started = trio.current_time()
        old.machine.put(old.running, b"two", outcomes.append)
        await wait_until(lambda: old.running.role is not Role.LEADER, limit=2.0, what="leadership to be given up")
        print(f"given up after {trio.current_time() - started:.2f} s")
        assert old.running.statistics().steps_down == {"the disk is failing or stalled": 1}
        await toy.put(b"three")
        assert (await toy.leader()) is not old
        stuck.clear()
        released.set()
        await wait_until(lambda: old.running.statistics().disk_ok, what="the disk to be well again")
        await toy.level()
        assert old.error is None and outcomes in (["applied"], ["unknown"])
        assert old.machine.applied == toy.nodes["n0"].machine.applied


class Disk:
    """Intercepts every write to the logs of some nodes: slow, stuck or full."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, clock: JumpingTime) -> None:
        self.folders: list[str] = []
        self.seconds = 0.0
        self.gate: trio.Event | None = None
        self.error: OSError | None = None
        self.in_threads = 0
        self._clock = clock
        self._threads = Threads(monkeypatch, self._delay_thread)
        pwrite, pwritev = RealFile.pwrite, RealFile.pwritev

        def write(file: RealFile, data: Any, offset: int) -> None:
            self._before(file)
            pwrite(file, data, offset)

        @wraps(pwritev)
        def write_many(file: RealFile, parts: Any, offset: int) -> None:
            self._before(file)
            pwritev(file, parts, offset)

        monkeypatch.setattr(RealFile, "pwrite", write)
        monkeypatch.setattr(RealFile, "pwritev", write_many)

    def _affects(self, file: Any) -> bool:
        return any(file.path.startswith(f"{folder}/log/") for folder in self.folders)

    def _before(self, file: RealFile) -> None:
        if not self._affects(file):
            return
        if self.error is not None:
            raise self.error
        if not self._threads.is_inside:
            self._clock.jump(self.seconds)

    async def _delay_thread(self, function: Any) -> None:
        if getattr(function, "__name__", "") == "pwritev" and self._affects(function.__self__):
            self.in_threads += 1
            if self.gate is not None:
                await self.gate.wait()
            await trio.sleep(self.seconds)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch, autojump_clock: JumpingTime) -> Disk:
    return Disk(monkeypatch, autojump_clock)


async def test_after_a_slow_write_the_loop_writes_no_more(tmp_path: Path, disk: Disk) -> None:
    async with cluster(tmp_path, segment_bytes=65_536) as toy:
        await toy.put(b"one")
        disk.folders = [str(node.folder) for node in toy.alive()]
        disk.seconds = 0.06
        await toy.put(b"two")
        disk.seconds = 0.0
        leader = await toy.leader()
        assert leader.running.statistics().is_disk_slow
        outcomes: list[str] = []
        for number in range(4000):
            leader.machine.put(leader.running, b"%d" % number, outcomes.append)
            if number % 50 == 0:
                await trio.lowlevel.checkpoint()
        await wait_until(lambda: len(outcomes) == 4000, what="all commits")
        assert set(outcomes) == {"applied"}
        # The others are a majority without it, so its own writes may finish later.
        await wait_until(
            lambda: leader.running.statistics().counters["writes_in_thread"] > 0, what="a write in a thread"
        )
        assert disk.in_threads > 0
        await toy.level()
        await wait_until(lambda: leader.running.statistics().durable_index == leader.running.statistics().last_index)
        logs = {toy.segment_bytes(node.node_id) for node in toy.alive()}
        assert len(logs) == 1


async def test_the_rows_of_closed_segments_are_synced_in_the_background(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate, sync_now, synced = trio.Event(), RealFile.sync_now, set()

    async def hold_up(function: Any) -> None:
        if function is sync_rows:
            await gate.wait()

    def noted(file: RealFile) -> None:
        if "/rows/" in file.path:
            assert gate.is_set(), "rows are synced only by the thread that is held up"
            synced.add(Path(file.path))
        sync_now(file)

    async with cluster(tmp_path, segment_bytes=65_536) as toy:
        leader = await toy.leader()
        Threads(monkeypatch, hold_up)
        monkeypatch.setattr(RealFile, "sync_now", noted)
        try:
            while leader.running.committed_position <= 4 * 65_536:
                leader = await toy.leader()
                for number in range(1000):
                    leader.machine.put(leader.running, b"%d" % number, lambda _: None)
                await toy.put(b"last")
        finally:
            gate.set()
        closed = {leader.folder / "rows" / f"{number * 65_536:020d}" for number in range(4)}
        await wait_until(lambda: closed <= synced, what="the rows of four segments to be synced")


async def test_cuts_and_writes_in_threads_keep_their_order(tmp_path: Path, disk: Disk) -> None:
    """A leader whose writes lag loses its term. Its tail is removed, and its successor's entries take the place."""
    async with cluster(tmp_path) as toy:
        await toy.put(b"one")
        await toy.level()
        old = await toy.leader()
        disk.folders, disk.seconds = [str(old.folder)], 0.06
        await toy.put(b"two")
        assert driver_of(old).store.is_slow and old.running.is_ready_leader
        # From here to the last record no other task runs, so its peers hear of none of them.
        disk.seconds, disk.gate = 0.0, trio.Event()
        try:
            peers = others(toy, old)
            for node in peers:
                node.scope.cancel()
            for number in range(20):
                old.machine.put(old.running, b"lost %d" % number, lambda _: None)
                old.running.seal()
            old.running.schedule_iteration()
            for node in peers:
                await node.ended.wait()
            # Silence alone would also take leadership from it. But then it may win an election with what it has not
            # written.
            await wait_until(
                lambda: old.running.role is not Role.LEADER and not driver_of(old).core.is_disk_ok,
                limit=20,
                what="its end as a leader",
            )
            store = driver_of(old).store
            assert store.unwritten and store.written_index < store.last_index
            for node in peers:
                await node.start()
            await wait_until(
                lambda: any(node.running.is_ready_leader for node in toy.alive() if node is not old),
                limit=20,
                what="a successor",
            )
        finally:
            disk.gate.set()
        await toy.put(b"three")
        await toy.level()
        assert [record.rstrip(b".") for record in old.machine.applied] == [b"one", b"two", b"three"]
        assert old.machine.pending == []
        assert len({toy.segment_bytes(node.node_id) for node in toy.alive()}) == 1


async def test_a_stuck_write_costs_leadership_also_with_async_flush(tmp_path: Path, disk: Disk) -> None:
    async with cluster(tmp_path, orphan_after_ms=10_000) as toy:
        await toy.put(b"one")
        old = await toy.leader()
        disk.folders, disk.seconds = [str(old.folder)], 0.06
        await toy.put(b"two")
        disk.seconds, disk.gate = 0.0, trio.Event()
        try:
            old.machine.put(old.running, b"three", lambda _: None)
            await wait_until(lambda: old.running.role is not Role.LEADER, limit=2.0, what="leadership to be given up")
            assert not old.running.statistics().disk_ok
            await toy.put(b"four")
        finally:
            disk.gate.set()
        await wait_until(lambda: old.running.statistics().disk_ok, what="the disk to be well again")
        await toy.level()
        assert old.error is None


async def test_a_write_that_finds_no_space_is_made_up_for_without_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, disk: Disk
) -> None:
    monkeypatch.setattr(flusher, "DISK_FULL_RETRY_SECONDS", 0.05)
    async with cluster(tmp_path) as toy:
        await toy.put(b"one")
        old = await toy.leader()
        disk.folders, disk.error = [str(old.folder)], OSError(errno.ENOSPC, "No space left on device")
        old.machine.put(old.running, b"two", lambda _: None)
        await wait_until(lambda: old.running.role is not Role.LEADER, limit=2.0, what="leadership to be given up")
        await toy.put(b"three")
        disk.error = None
        await toy.level()
        await wait_until(lambda: old.running.statistics().disk_ok, what="the disk to be well again")
        assert old.error is None and old.machine.stops == 0
        assert old.machine.applied[-1].startswith(b"three")


async def test_the_scrub_finds_a_flipped_bit_and_the_peers_repair_it(tmp_path: Path) -> None:
    async with cluster(tmp_path, segment_bytes=65_536, scrub_bytes_per_second=1 << 30) as toy:
        leader = await toy.leader()
        outcomes: list[str] = []
        for number in range(6000):
            leader.machine.put(leader.running, b"%d" % number, outcomes.append)
            if number % 100 == 0:
                await trio.lowlevel.checkpoint()
        await wait_until(lambda: len(outcomes) == 6000, what="all commits")
        await toy.level()
        follower = others(toy, leader)[0]
        await follower.kill()
        path = follower.folder / "log" / f"{65_536:020d}"
        data = bytearray(path.read_bytes())
        data[30_000] ^= 1
        path.write_bytes(data)
        await follower.start()
        await wait_until(lambda: path.read_bytes()[30_000] == data[30_000] ^ 1, what="the bit to be mended")
        await toy.put(b"after")
        await toy.level()
        assert len({toy.segment_bytes(node.node_id) for node in toy.alive()}) == 1
        assert follower.machine.applied == leader.machine.applied


async def test_a_disk_that_is_nearly_full_takes_no_client_messages_but_still_leads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = [50]
    monkeypatch.setattr(RealFiles, "free_space", lambda self, path: (free[0], 100))
    async with cluster(tmp_path) as toy:
        await toy.put(b"one")
        await toy.level()
        leader = await toy.leader()
        driver = driver_of(leader)
        free[0] = 9
        await driver.disk.refresh_usage()
        with pytest.raises(Overloaded, match="the disk is 91% full"):
            leader.machine.put(leader.running, b"two", lambda _: None)
        assert leader.running.statistics().disk_ok and leader.running.statistics().disk_usage == pytest.approx(0.91)
        gone = others(toy, leader)[0].node_id
        assert await change(toy, Remove(gone)) is None, "what the group itself has to log still goes"
        free[0] = 40
        await driver.disk.refresh_usage()
        await toy.put(b"three")


# Damage found while the log is in use


async def test_damage_transfers_leadership_before_the_log_is_reopened(tmp_path: Path) -> None:
    async with cluster(tmp_path, election_timeout_ms_min=3000, election_timeout_ms_max=5000) as toy:
        await toy.put(b"one", limit=20)
        old = await toy.leader()
        term = old.running.term
        ended = trio.Event()
        reopened: list[Reopen] = []
        driver = driver_of(old)
        run = driver._transfer_leadership

        async def noted() -> None:
            await run()
            assert driver.role is not Role.LEADER, "the successor leads before this node leaves"
            reopened.append(Reopen(driver._leaving or ""))
            ended.set()

        driver._transfer_leadership = noted  # type: ignore[method-assign]
        started = trio.current_time()
        driver.damaged(LogDamaged("entry 1 is damaged"))
        with trio.fail_after(1):
            await ended.wait()
        assert str(reopened[0]) == "entry 1 is damaged" and driver.counters["damage_found"] == 1
        await toy.put(b"two")
        assert trio.current_time() - started < 2.0, "by a transfer, not by a timeout"
        assert toy.leaders()[0].running.term == term + 1
        await wait_until(lambda: old.running._driver not in (None, driver), what="the log to be open again")
        assert old.machine.stops == 1 and len(old.machine.restored) == 2
        await toy.level()


async def test_damage_within_an_iteration_asks_the_best_peer_to_campaign(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(tmp_path, election_timeout_ms_min=3000, election_timeout_ms_max=5000) as toy:
        await toy.put(b"one", limit=20)
        await toy.level()
        old = await toy.leader()
        driver = driver_of(old)

        def damaged(index: int) -> int | None:
            raise LogDamaged(f"the row of entry {index} is damaged")

        monkeypatch.setattr(driver.store, "term_at", damaged)
        started = trio.current_time()
        old.machine.put(old.running, b"lost or not", lambda _: None)
        await wait_until(
            lambda: any(node.running.is_ready_leader for node in toy.alive() if node is not old), what="a successor"
        )
        assert trio.current_time() - started < 2.0
        assert driver._is_broken and driver.counters["damage_found"] == 1
        turns = driver.iterations
        driver.on_message("n1", None)  # type: ignore[arg-type]
        driver.run_iteration()
        assert driver.iterations == turns and old.error is None, "a broken driver takes no turn"


# Bounds


async def test_the_backlog_during_a_stalled_truncation_is_bounded(tmp_path: Path) -> None:
    async with cluster(tmp_path, 1) as toy:
        await toy.put(b"one")
        node = toy.nodes["n0"]
        driver = driver_of(node)
        driver._truncation = (99, ())
        try:
            for _ in range(INBOX_MAX + 10):
                driver.on_message("n1", None)  # type: ignore[arg-type]
            assert len(driver._inbox) == INBOX_MAX and driver.counters["messages_dropped"] == 10
            for number in range(APP_MESSAGES_MAX + 10):
                driver.on_app_message("n1", b"%d" % number)
            assert driver.counters["app_dropped"] == 10
        finally:
            driver._inbox.clear()
            driver._truncation = None
        driver.schedule_iteration()
        await wait_until(lambda: len(node.machine.messages) == APP_MESSAGES_MAX, what="the messages")
        big = bytes(8 * 1024 * 1024)
        for _ in range(9):
            driver.on_app_message("n1", big)
        assert driver.counters["app_dropped"] == 11, "their bytes are bounded, too"
        driver.run_iteration()
        driver.on_app_message("n1", big)
        assert driver.counters["app_dropped"] == 11


# Rows of tests/paper/regressions.md


async def test_scenario_28_a_proposal_that_timed_out_and_then_commits_is_there_once(tmp_path: Path) -> None:
    """quickwit#6605. The sender is told "unknown" once, and later the entry commits once. The broker handles a
    retry."""
    async with cluster(
        tmp_path, orphan_after_ms=100, election_timeout_ms_min=2000, election_timeout_ms_max=4000
    ) as toy:
        await toy.put(b"one", limit=20)
        leader = await toy.leader()
        peers = others(toy, leader)
        for node in peers:
            await node.kill()
        outcomes: list[str] = []
        leader.machine.put(leader.running, b"two", outcomes.append)
        await wait_until(lambda: outcomes, what="an answer")
        assert outcomes == ["unknown"] and leader.running.statistics().counters["orphaned"] == 1
        await peers[0].start()  # not both: without the leader they would be a quorum that lacks the entry
        await wait_until(lambda: len(leader.machine.applied) == 2, limit=10, what="the commit")
        await peers[1].start()
        await toy.level()
        for node in toy.alive():
            assert [record.rstrip(b".") for record in node.machine.applied] == [b"one", b"two"]
        assert outcomes == ["unknown"] and leader.running.statistics().waiting_records == 0


async def test_scenario_29_a_timeout_is_that_of_the_batch(tmp_path: Path) -> None:
    """arcadedb#5848: entries that wait for the same quorum are given up together, not one timeout after another."""
    async with cluster(
        tmp_path, orphan_after_ms=200, election_timeout_ms_min=4000, election_timeout_ms_max=6000
    ) as toy:
        await toy.put(b"one", limit=20)
        leader = await toy.leader()
        for node in others(toy, leader):
            await node.kill()
        outcomes: list[str] = []
        started = trio.current_time()
        for number in range(500):
            leader.machine.put(leader.running, b"%d" % number, outcomes.append)
            if number % 5 == 0:
                leader.running.seal()
        await wait_until(lambda: len(outcomes) == 500, limit=3, what="all answers")
        assert set(outcomes) == {"unknown"}
        assert trio.current_time() - started < 1.5, "100 entries, one timeout"


async def test_scenario_32_an_uncommitted_tail_is_not_applied_after_an_abnormal_restart(tmp_path: Path) -> None:
    """DLedgerCommitLog dispatched such entries to the queues; see rocketmq#6609."""
    async with cluster(tmp_path) as toy:
        for number in range(3):
            await toy.put(b"%d" % number)
        await toy.level()
        leader = await toy.leader()
        for node in others(toy, leader):
            await node.kill()
        leader.machine.put(leader.running, b"tail", lambda _: None)
        leader.running.seal()
        leader.running.schedule_iteration()
        store = driver_of(leader).store
        last_index = store.last_index
        await wait_until(lambda: store.written_index > last_index, what="the tail to be written")
        await leader.kill()
        await leader.start()
        assert leader.running.statistics().last_index == last_index + 1
        applied = [record.rstrip(b".") for record in leader.machine.applied]
        assert b"tail" not in applied and [record.rstrip(b".") for record in leader.machine.pending][-1:] == [b"tail"]
        assert leader.running.read(leader.running.committed_position, 1) is None, "nor may it be read"


async def test_a_peer_that_lags_far_behind_is_fed_without_reads_on_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(tmp_path) as toy:
        await toy.put(b"one")
        leader = await toy.leader()
        follower = others(toy, leader)[0]
        await follower.kill()
        outcomes: list[str] = []
        for number in range(6000):
            leader.machine.put(leader.running, b"%d" % number, outcomes.append)
            leader.running.seal()
            if number % 500 == 0:
                await wait_until(lambda count=number: len(outcomes) >= count, what="commits")  # type: ignore[misc]
        await wait_until(lambda: len(outcomes) == 6000, what="all commits")
        driver = driver_of(leader)
        threads = Threads(monkeypatch)
        pread = RealFile.pread

        def off_the_loop(file: RealFile, nbytes: int, offset: int) -> bytes:
            assert threads.is_inside or nbytes <= 64 or str(leader.folder) not in file.path, "on the loop"
            return pread(file, nbytes, offset)

        monkeypatch.setattr(RealFile, "pread", off_the_loop)
        await follower.start()
        await toy.level(limit=20)
        assert driver.feed.reads > 0 and leader.running.is_ready_leader
        assert follower.machine.applied == leader.machine.applied


async def test_figures_of_a_group_under_load(tmp_path: Path) -> None:
    async with cluster(tmp_path, flush="sync") as toy:
        leader = await toy.leader()
        outcomes: list[str] = []

        def is_measured() -> bool:
            leader.machine.put(leader.running, b"record", outcomes.append)
            leader.running.iterate_now_if_idle()
            histograms = leader.running.statistics().histograms
            assert list(histograms) == ["write", "fsync", "replicate", "commit", "apply"]
            return all(each.count > 0 for each in histograms.values())

        await wait_until(is_measured, what="a figure of each kind")
        await wait_until(lambda: set(outcomes) == {"applied"}, what="all commits")
        await toy.level()
        statistics = leader.running.statistics()
        assert statistics.histograms["commit"].maximum < 5
        assert set(statistics.peer_state.values()) == {"replicate"} and set(statistics.lag_seconds.values()) == {0.0}
        assert statistics.counters["elections"] >= 1 and statistics.state == "serving"
        follower = others(toy, leader)[0]
        await follower.kill()
        await toy.put(b"more")
        await wait_until(lambda: leader.running.statistics().lag_seconds[follower.node_id] > 0.0, what="a lag")
        await toy.put(b"and more")
        lag = leader.running.statistics().lag_seconds[follower.node_id]
        assert 0.0 < lag < 5.0


async def test_a_vote_for_which_there_is_no_space_is_given_when_there_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On file systems that copy on write, even a slot of term and vote needs free space. The node waits, and does not
    end."""
    monkeypatch.setattr("dledger.driver.hard_state.NO_SPACE_RETRY_SECONDS", 0.02)
    pwrite = RealFile.pwrite
    refused: list[str] = []
    is_full = True

    def writing(self: RealFile, data: Any, offset: int) -> None:
        if is_full and self.path.endswith("/meta"):
            refused.append(self.path)
            raise OSError(errno.ENOSPC, "full")
        pwrite(self, data, offset)

    # No durable mark is saved meanwhile, so what is refused is a term and a vote.
    async with cluster(tmp_path, 3, flush_interval_ms=60_000) as toy:
        leader = await toy.leader()
        await toy.put(b"before")
        monkeypatch.setattr(RealFile, "pwrite", writing)
        await leader.kill()
        rest = toy.alive()
        await wait_until(lambda: refused, what="one to stand for election; who holds back its request asks nobody")
        await trio.sleep(0.2)
        assert not toy.leaders(), "no vote leaves before it is on stable storage"
        is_full = False
        await toy.put(b"after")
        assert toy.alive() == rest


async def test_many_new_bytes_are_synced_before_the_interval_has_passed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flusher, "SYNCED_AT_ONCE", 1000)
    async with cluster(tmp_path, 1, flush_interval_ms=60_000) as toy:
        store = driver_of(await toy.leader()).store
        await toy.put(b"few")
        assert store.durable_index < store.written_index
        for _ in range(2):
            durable_index = store.durable_index
            for _ in range(20):
                await toy.put(b"many")
            await wait_until(lambda before=durable_index: store.durable_index > before, what="a sync")
