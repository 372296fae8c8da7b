"""One user's requests neither hold up another user nor show that user's messages."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from broker.cluster import forwarding
from broker.jobs import JOBS_MAX, Jobs
from broker.loop import NodeLoop
from broker.service import Failure, ignore_result
from broker.state.locks import QueueLocks
from broker.turns import BUSY, WAITING_BYTES_MAX
from quorate.access.control import Principal
from quorate.remoting.codes import RequestCode
from quorate.remoting.message import MessageQueue
from quorate.runtime.env import Env
from tests.support.broker.node_rig import LOG
from tests.support.broker.secured import G, H, Request, T, U, pop, secured, send
from tests.support.env import wait_until


async def test_a_report_on_a_group_shows_messages_only_to_readers_of_their_topic(tmp_path: Path) -> None:
    queue = {"consumerGroup": G, "topic": T, "queueId": 0, "clientID": "c", "writer": "w"}
    lock = {"consumerGroup": G, "clientId": "c", "mqSet": [{"topic": T, "brokerName": "broker-a", "queueId": 0}]}
    window = {"end": 1, "unfinished": [0], "delayed": [{"key": "alice", "offset": 0, "attempts": 1, "error": "IBAN"}]}
    async with secured(tmp_path) as rig:
        await rig.ok("consumer", Request(RequestCode.LOCK_BATCH_MQ, body=lock))
        await rig.ok("consumer", Request(RequestCode.OPEN_WINDOW, {**queue, "startOffset": 0}))
        await rig.ok("consumer", Request(RequestCode.COMMIT_WINDOW, {**queue, "serial": 1}, window))
        details = Request(RequestCode.GROUP_DETAILS, {"consumerGroup": G, "maxMessages": 5})
        for who, may_read in (("consumer", True), ("viewer", True), ("group-owner", False)):
            report = bytes((await rig.ok(who, details)).body)
            assert b'"lag":1' in report
            assert {part in report for part in (b"alice", b"IBAN", b"position")} == {may_read}, who


async def test_an_owners_rights_are_checked_once_for_all_queues_of_a_topic(tmp_path: Path) -> None:
    topic = {"topic": T, "readQueueNums": 8, "writeQueueNums": 8, "perm": 6}
    queues = [{"topic": T, "brokerName": "broker-a", "queueId": number} for number in range(8)]
    lock = {"consumerGroup": G, "clientId": "c", "mqSet": queues}
    async with secured(tmp_path) as rig:
        await rig.ok("root", Request(RequestCode.UPDATE_AND_CREATE_TOPIC, topic))
        await rig.ok("consumer", Request(RequestCode.LOCK_BATCH_MQ, {"owner": "o"}, lock))
        with patch.object(rig.broker().access, "allows", return_value=True) as allows:
            rig.broker().owners._release_denied("o")
        assert allows.call_count == 1


def _owned_locks(count: int, now: Callable[[], float]) -> tuple[QueueLocks, list[MessageQueue]]:
    def propose(rows: Any, done: Any) -> None:
        locks.stage(rows)
        locks.apply(rows)
        done(None)

    locks = QueueLocks(propose, now, 60.0)
    queues = [MessageQueue(topic=T, broker_name="b", queue_id=number) for number in range(count)]
    locks.lock(G, "c", queues, ignore_result, "owner")
    return locks, queues


@pytest.mark.parametrize(
    "call",
    [
        ("lock", G, "c", [], ignore_result, "owner"),
        ("queues_of", G, "other"),
        ("is_ordered", "other"),
        ("remove_topic", "other"),
        ("remove_group", "other"),
    ],
    ids=lambda call: call[0],
)
def test_a_request_that_changes_no_lock_scans_none(call: tuple[Any, ...]) -> None:
    locks, _queues = _owned_locks(1_000, lambda: 0.0)
    events, before = [], sys.gettrace()

    def count(_frame: object, event: str, _argument: object) -> Any:
        events.append(event)
        return count

    sys.settrace(count)
    try:
        getattr(locks, call[0])(*call[1:])
    finally:
        sys.settrace(before)
    assert len(events) < 100


def test_an_owner_loses_the_locks_behind_one_that_it_renews() -> None:
    now = 0.0
    locks, queues = _owned_locks(3, lambda: now)
    now = 10.0
    locks.lock(G, "c", queues[:1], ignore_result, "owner")
    assert [locks.holder(G, queue) for queue in queues] == ["c", None, None]


@pytest.mark.parametrize(("nbytes", "admitted"), [(0, 17), (WAITING_BYTES_MAX // 8, 8)], ids=["time", "memory"])
async def test_users_take_turns_and_only_a_burst_is_rejected(nbytes: int, admitted: int) -> None:
    served: list[str] = []
    rejected: list[tuple[str, Failure]] = []
    slices: list[int] = []

    def serve(user: str, failure: Failure | None) -> None:
        if failure is None:
            served.append(user)
        else:
            rejected.append((user, failure))

    clock: Any = SimpleNamespace(monotonic=lambda: len(served) * 0.12)
    turns = NodeLoop(clock, LOG).turns
    async with trio.open_nursery() as nursery:
        nursery.start_soon(turns.run, lambda: slices.append(len(served)))
        await wait_all_tasks_blocked()
        for user in ["careless"] * 100 + ["other"]:
            turns.take(Principal(user, ""), partial(serve, user), nbytes if user == "careless" else 0)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert served.index("other") == 2 and slices[:3] == [2, 3, 4]
    assert rejected == [("careless", BUSY)] * (100 - admitted)


async def test_one_user_cannot_take_all_background_jobs(env: Env) -> None:
    jobs = Jobs(NodeLoop(env.clock, LOG))
    start = partial(jobs.start, trio.sleep_forever, ignore_result, "peer")
    for _ in range(2):
        async with trio.open_nursery() as nursery:
            jobs.attach(nursery)
            assert sum(start(user="careless") for _ in range(JOBS_MAX)) == JOBS_MAX // 2
            assert start(user="other") and start(user="")
            nursery.cancel_scope.cancel()


async def test_one_user_cannot_take_all_room_for_forwarded_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "IN_FLIGHT_MAX", 40)
    async with secured(tmp_path) as rig:
        await rig.ok("consumer", pop())
        for _ in range(60):
            rig.in_background("consumer", pop(pollTime=20_000), rig.follower)
        await wait_until(lambda: len(rig.broker().pop_waits) == 40)
        await rig.ok("other", send(U), rig.follower, via="other")
        await rig.ok("other", pop(U, H), rig.follower, via="other")


async def test_one_users_forwarded_requests_do_not_pause_the_sends_of_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def poll() -> None:
        while True:
            await rig.ask("consumer", pop(pollTime=20_000, exp="t" * 60_000, expType="TAG"), rig.follower)

    monkeypatch.setattr(forwarding, "QUEUED_BYTES_MAX", 400_000)
    async with secured(tmp_path) as rig:
        await rig.ok("consumer", pop())
        for _ in range(8):
            rig.nursery.start_soon(poll)
        await wait_until(lambda: len(rig.broker().pop_waits) == 8)
        with trio.fail_after(3):
            await rig.ok("other", send(U), rig.follower, via="other")
