"""While the CPU is short, the sends of many producers wait briefly for each other."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio
from attrs import evolve

from dledger.driver.pacing import GRACE_SECONDS, PACE_SECONDS, RECORDS_MAX, WINDOW_SECONDS, Pacer
from tests.support.dledger.toy import Node, driver_of, toy_cluster
from tests.support.env import test_env


@pytest.mark.parametrize(
    ("waiting_share", "records", "in_flight", "wanted"),
    [(0.5, 4, 64, RECORDS_MAX), (0.5, 4, 8, 4), (0.05, 4, 64, 0), (0.5, 1, 64, 0), (0.5, 40, 0, 0)],
    ids=["many producers", "few producers", "enough CPU", "sparse sends", "batches of a lone producer"],
)
async def test_only_overlapping_sends_are_paced_and_only_while_the_cpu_is_short(
    waiting_share: float, records: int, in_flight: int, wanted: int
) -> None:
    pacer = Pacer(evolve(test_env(), cpu_wait=lambda: waiting_share * trio.current_time()), lambda: None)
    for load, expected in (((records, in_flight), wanted), ((1, 0), 0)):
        for _ in range(30):
            await trio.sleep(WINDOW_SECONDS / 10)
            pacer.proposed(trio.current_time(), *load)
        assert pacer.wanted == expected


def put(leader: Node) -> None:
    """Propose one record, as the handler of a socket read does."""
    leader.running.defer_iteration()
    leader.machine.put(leader.running, b"record", lambda _outcome: None)
    leader.running.iterate_now_if_idle()


@pytest.mark.parametrize("is_filled", [False, True])
async def test_a_paced_batch_waits_for_more_records_or_the_timer_but_a_read_does_not(
    is_filled: bool, tmp_path: Path
) -> None:
    async with toy_cluster(tmp_path) as toy:
        await toy.put(b"first")
        await toy.level()
        leader, answers = await toy.leader(), list[str | None]()
        store, pacer = driver_of(leader).store, driver_of(leader).leadership.pacer
        pacer.wanted, pacer._until, last = 2, trio.current_time() + PACE_SECONDS, store.last_index
        put(leader)
        leader.running.read_index(answers.append)
        await trio.sleep(0.9 * PACE_SECONDS)
        assert (store.last_index, answers) == (last, [None])
        if is_filled:
            put(leader)
        else:
            await trio.sleep(0.11 * PACE_SECONDS + GRACE_SECONDS)
        assert store.last_index == last + 1


async def test_only_entries_of_overlapping_requests_count_as_concurrent(tmp_path: Path) -> None:
    async with toy_cluster(tmp_path) as toy:
        await toy.put(b"first")
        await toy.level()
        leader = await toy.leader()
        pacer = driver_of(leader).leadership.pacer
        pacer._window_start = trio.current_time()
        await toy.put(b"alone")
        assert pacer._peak == 0
        for _ in range(3):
            put(leader)
        await toy.put(b"last")
        assert pacer._peak >= 3


@pytest.mark.parametrize(("records", "is_postponed"), [(4, True), (200, False)])
async def test_reads_are_postponed_only_if_the_batch_would_wait_until_the_end_anyway(
    records: int, is_postponed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    postponed: list[float] = []
    monkeypatch.setattr("dledger.driver.pacing.postpone_reads", postponed.append)
    pacer = Pacer(evolve(test_env(), cpu_wait=trio.current_time), lambda: None)
    for _ in range(30):
        await trio.sleep(WINDOW_SECONDS / 10)
        pacer.proposed(trio.current_time(), records, 64)
    assert pacer.holds() and pacer.holds()
    assert postponed == [pytest.approx(PACE_SECONDS)] * is_postponed


async def test_reads_are_not_postponed_while_a_request_is_expected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []
    monkeypatch.setattr("dledger.driver.pacing.postpone_reads", lambda _seconds: calls.append("postpone"))
    monkeypatch.setattr("dledger.driver.pacing.resume_reads", lambda: calls.append("resume"))
    async with toy_cluster(tmp_path) as toy:
        leader = await toy.leader()
        pacer = driver_of(leader).leadership.pacer
        pacer.wanted, pacer._seconds_per_record, pacer._window_start = 2, PACE_SECONDS, trio.current_time()
        pacer.proposed(trio.current_time(), 1, 4)
        leader.running.expect_request()
        assert pacer.holds() and calls == ["resume"]
        pacer.proposed(trio.current_time(), 1, 4)
        assert pacer.holds() and calls == ["resume", "postpone"]
