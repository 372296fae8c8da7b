"""One user's requests neither hold up another user nor show that user's messages."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from itertools import count, product
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from broker.cluster import forwarding
from broker.cluster.forward_server import ForwardServer
from broker.cluster.forward_wire import LEADER_WAIT_S
from broker.cluster.oneway_window import SENDS_MAX, OnewayWindow
from broker.consume.clients import PRODUCERS_TRIED, ClientTable, ConsumerGroup, Session, bytes_of
from broker.consume.leader_checks import Position
from broker.consume.long_poll import LongPollTable, Parked
from broker.consume.pop_waits import Waiting
from broker.consume.sessions import Event, Report, SessionTable, _encode
from broker.consume.subscriptions import Subscription, waiting_slots
from broker.grpc.forward import LeaderForwarder
from broker.grpc.incoming import read_send
from broker.grpc.send import SendHandler
from broker.jobs import JOBS_MAX, Jobs
from broker.loop import NodeLoop
from broker.peer_messages import OWNERS_DETACHED
from broker.pop.owners import RECONNECT_S
from broker.produce.replies import CONNECTIONS_TRIED, Requesters
from broker.produce.validation import SendValidator
from broker.remoting.forward import OFFSET_QUERY_S
from broker.remoting.pull_native import NativePulls
from broker.remoting.responses import memory_of
from broker.service import ErrorCode, Failure, ignore_result
from broker.shares import RecentRows
from broker.state.locks import QueueLocks
from broker.state.log_reserve import LogReserve
from broker.state.proposer import Proposer
from broker.steps import PART_CALLS, SLICE_S
from broker.storage.records import UNIT, tag_key
from broker.turns import BUSY, WAITING_BYTES_MAX, FairQueue
from namesrv.relay import Place
from quorate._limits import FRAME_BYTES, USER_OWNERS
from quorate.access.config import AccessMode
from quorate.access.control import Principal
from quorate.access.windows import LARGE_BYTES
from quorate.grpc import messages as pb
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.message import MessageQueue
from quorate.remoting.pop_owners import Attachment
from quorate.remoting.time_slices import SOFT_LIMIT_S, TimeSlices
from quorate.runtime.env import Env
from tests.support.broker.node_rig import LOG
from tests.support.broker.passes import at_most_per_pass, lines_per_pass, set_step_clock, slow_clock
from tests.support.broker.processor_rig import position_of
from tests.support.broker.secured import (
    NO_KEY,
    G,
    H,
    Request,
    Secured,
    T,
    U,
    commit,
    create_topic,
    heartbeat,
    pop,
    pull,
    secured,
    send,
)
from tests.support.env import wait_until
from tests.support.grpc.client import GrpcError
from tests.support.grpc.rig import (
    NAME_SERVER,
    grpc_rig,
    headers_of,
    open_telemetry,
    receive_request,
    send_request,
    status_in,
)


def serving_only(user: str) -> Any:
    """Make the leader hold the forwarded requests of all other users."""
    execute = ForwardServer.execute
    return patch.object(ForwardServer, "execute", lambda *args: args[1].principal.user == user and execute(*args))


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


async def test_a_user_that_fills_the_lock_table_keeps_its_locks_and_leaves_a_share(tmp_path: Path, monkeypatch) -> None:
    async def granted(user: str, group: str, topic: str, count: int) -> int:
        queues = [{"topic": topic, "brokerName": "broker-a", "queueId": number} for number in range(count)]
        request = Request(RequestCode.LOCK_BATCH_MQ, body={"consumerGroup": group, "clientId": user, "mqSet": queues})
        return bytes((await rig.ok(user, request)).body).count(b"queueId")

    monkeypatch.setattr("broker.state.locks.QUEUE_LOCKS", 16)
    topic = {"topic": T, "readQueueNums": 32, "writeQueueNums": 32, "perm": 6}
    async with secured(tmp_path) as rig:
        await rig.ok("root", Request(RequestCode.UPDATE_AND_CREATE_TOPIC, topic))
        assert [await granted("consumer", G, T, 32) for _ in range(2)] == [16, 16]
        assert await granted("other", H, U, 1) == 1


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
        ("_remove", 1, {"other"}),
        ("_remove", 0, {"other"}),
    ],
    ids=lambda call: call[0],
)
def test_a_request_that_changes_no_lock_scans_none(call: tuple[Any, ...]) -> None:
    locks, _queues = _owned_locks(1_000, lambda: 0.0)
    events, before = [], sys.gettrace()

    def count(_frame: object, event: str, _argument: object) -> Any:
        events.append(event)
        return count

    gc.collect()  # or the finalizers of other tests' objects could be traced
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


async def test_the_jobs_of_one_user_share_a_time_slice() -> None:
    steps: list[str] = []

    async def job(user: str) -> None:
        for _ in range(3):
            steps.append(user)
            await trio.lowlevel.checkpoint()

    clock: Any = SimpleNamespace(monotonic=lambda: len(steps) * SLICE_S)
    jobs = Jobs(NodeLoop(clock, LOG))
    async with trio.open_nursery() as nursery:
        jobs.attach(nursery)
        for user in ["careless"] * 100 + ["other"]:
            jobs.start(partial(job, user), ignore_result, "peer", user=user)
    assert len(steps) == 303 and steps[:20].count("other") == 3


async def test_a_large_job_does_not_take_the_reserve(env: Env, nursery: trio.Nursery) -> None:
    jobs = Jobs(NodeLoop(env.clock, LOG))
    jobs.attach(nursery)
    start = partial(jobs.start, trio.sleep_forever, ignore_result, "peer")
    assert all(start(user="careless") for _ in range(JOBS_MAX // 2 - 1))
    assert not start(user="careless", nbytes=FRAME_BYTES)
    assert start(user="other", nbytes=FRAME_BYTES)


@pytest.mark.parametrize("ext", [{"pad": "x" * 100_000 + "\U0001f600"}, {f"k{n}": f"{n}." for n in range(10_000)}])
def test_a_kept_request_counts_with_the_memory_of_its_decoded_header(ext: dict[str, str]) -> None:
    taken = sys.getsizeof(ext) + sum(map(sys.getsizeof, [*ext, *ext.values()]))
    assert 0.99 * taken < memory_of(Command(RequestCode.GET_CONSUMER_RUNNING_INFO, 1, ext=ext)) < 2 * taken


async def test_a_job_that_waits_for_its_time_slice_gets_its_result_before_it_is_cancelled() -> None:
    lock, times = trio.Lock(), count(0, 2 * SLICE_S)

    async def job() -> None:
        async with lock:
            await trio.sleep_forever()

    clock: Any = SimpleNamespace(monotonic=times.__next__)
    jobs = Jobs(NodeLoop(clock, LOG))
    async with trio.open_nursery() as nursery:
        jobs.attach(nursery)
        async with lock:
            jobs.start(job, ignore_result, "peer", user="careless")
            await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert not lock.locked() and not jobs.running


@contextmanager
def costly_sends() -> Iterator[list[str]]:
    """Let a send take over a time slice, unless it is to `U`. Yield the topics of the sends as they are served."""
    served: list[str] = []
    validate = SendValidator.validate_message

    def slowly(validator: SendValidator, incoming: Any, policy: Any) -> Failure | None:
        served.append(incoming.request.topic)
        trio.lowlevel.current_clock().jump(0 if served[-1] == U else 1.1 * SOFT_LIMIT_S)
        return validate(validator, incoming, policy)

    with patch.object(SendValidator, "validate_message", slowly):
        yield served


async def burst(rig: Secured, at: str, *requests: tuple[str, Request]) -> list[Command]:
    """Send the users' requests in one write, and return the responses in the same order."""
    connection = await (await rig.client()).connect(rig.cluster.address(at))
    commands = [await rig.signed(*each) for each in requests]
    asked = [connection.ask(each, trio.Event()) for each in commands]
    await wait_until(lambda: all(each.response for each in asked))
    return [each.response for each in asked]


async def test_forwarded_sends_take_turns_by_user_and_keep_their_order(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.remoting.router.leading_sends", lambda *_: {})
    async with secured(tmp_path) as rig:
        with costly_sends() as served:
            *costly, _other = await burst(rig, rig.follower, *[("producer", send(j=1))] * 20, ("other", send(U, j=1)))
        assert served.index(U) < 4
        assert [each.ext["queueOffset"] for each in costly] == [str(number) for number in range(1, 21)]


async def test_forwarded_grpc_sends_take_turns_by_user_and_keep_their_order(tmp_path: Path, monkeypatch) -> None:
    served: list[str] = []

    def read_slowly(messages: Any, *rest: Any) -> Any:
        served.append(messages[0].topic.name)
        trio.lowlevel.current_clock().jump(1.1 * SOFT_LIMIT_S)
        return read_send(messages, *rest)

    monkeypatch.setattr("broker.grpc.send.read_send", read_slowly)
    async with grpc_rig(tmp_path, 3, mode=AccessMode.ENFORCE) as rig:
        await rig.create_topic(U)
        client = await rig.client(rig.follower)
        calls = [
            client.start("SendMessage", send_request(topic, message_group="one"), headers=headers_of(who))
            for who, topic in [*[("producer", T)] * 20, ("root", U)]
        ]
        offsets = [(await each.responses())[0].entries[0].offset for each in calls]
        assert served.index(U) < 4 and offsets[:20] == list(range(20))


async def test_one_users_forwarded_sends_do_not_pause_those_of_another(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(forwarding, "IN_FLIGHT_MAX", 40)
    async with secured(tmp_path) as rig:
        with patch.object(rig.broker().forwarder.server, "execute") as execute:  # the leader responds to none
            for _ in range(20):
                rig.in_background("producer", send(), rig.follower)
            await wait_until(lambda: rig.broker(rig.follower).forwarder.is_congested("producer", False))
            await wait_until(lambda: execute.called)
        with trio.fail_after(1):
            await rig.ok("other", send(U), rig.follower, via="other")


@pytest.mark.parametrize("kind", ["sends", "one-way sends", "lock requests", "sends between unsigned requests"])
async def test_a_follower_forwards_no_more_than_a_users_window(tmp_path: Path, monkeypatch, kind: str) -> None:
    monkeypatch.setattr("quorate.access.windows.FORWARDED_BYTES", 10_000)
    monkeypatch.setattr("broker.remoting.router._SHARED_BATCH_BYTES", 1)
    async with secured(tmp_path) as rig:
        server, address = rig.broker().forwarder.server, rig.cluster.address(rig.follower)
        connection = await (await rig.client()).connect(address)
        lock = Request(
            RequestCode.LOCK_BATCH_MQ, body={"consumerGroup": G, "clientId": "c", "mqSet": [], "": " " * 4_000}
        )
        request = ("consumer", lock) if kind == "lock requests" else ("producer", send(body=bytes(4_000)))
        before = server.served_total
        with serving_only("other"):
            for _ in range(20):
                command = await rig.signed(*request)
                if "unsigned" in kind:
                    connection.send_oneway(await rig.signed(NO_KEY, Request(RequestCode.GET_MIN_OFFSET)))
                if kind == "one-way sends":
                    connection.send_oneway(command)
                else:
                    connection.ask(command, trio.Event())
            await wait_until(lambda: server.served_total - before == 3)
            other = await (await rig.client("other")).connect(address)
            other.send_oneway(await rig.signed("other", send(U)))
            await wait_until(lambda: rig.broker().state.queues.max_offset(U, 0) == 2, limit=0.5)
            assert server.served_total - before == 4
        await wait_until(lambda: server.served_total - before == 21)


@pytest.mark.parametrize("is_transferred", [False, True])
async def test_one_way_sends_that_wait_long_for_their_turn_are_stored(tmp_path: Path, is_transferred: bool) -> None:
    async with secured(tmp_path) as rig:
        connection = await (await rig.client()).connect(rig.cluster.address(rig.follower))
        stored = partial(rig.broker().state.queues.max_offset, T, 0)
        before = stored()
        with patch.object(ForwardServer, "_has_time", return_value=False):
            connection.send_oneway(await rig.signed("producer", send()))
            await trio.sleep(2 * LEADER_WAIT_S)
            if is_transferred:
                assert await rig.broker().raft.transfer_and_wait(rig.follower) is None
        await wait_until(lambda: stored() == before + 1)


async def test_a_follower_awaits_a_former_leader_that_returns_sends_slowly(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        raft, delays = rig.broker().raft, count(0.6, 0.6)
        connection = await (await rig.client()).connect(rig.cluster.address(rig.follower))
        stored, send_app = partial(rig.broker().state.queues.max_offset, T, 0), raft.send_app
        before = stored()

        def send_late(*message: Any) -> None:
            trio.lowlevel.current_clock().call_after(next(delays), partial(send_app, *message))

        with patch.object(raft, "send_app", send_late):
            with patch.object(ForwardServer, "_has_time", return_value=False):
                for _ in range(3):
                    connection.send_oneway(await rig.signed("producer", send()))
                await wait_until(lambda: rig.broker().forwarder.server.held == 3)
                assert await raft.transfer_and_wait(rig.follower) is None
            await wait_until(lambda: stored() == before + 3)


async def test_grpc_sends_beyond_a_users_window_wait_at_the_follower(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("quorate.access.windows.FORWARDED_BYTES", 10_000)
    async with grpc_rig(tmp_path, 3, mode=AccessMode.ENFORCE) as rig:
        await rig.create_topic(U)
        client, other = [await rig.connect(rig.follower, headers_of(who)) for who in ("producer", "root")]
        held, handle = [], SendHandler._submit

        def hold(handler: SendHandler, rpc: Any, request: Any, *rest: Any) -> None:
            held.append(partial(handle, handler, rpc, request, *rest))
            if request.topic == U:
                held.pop()()

        with patch.object(SendHandler, "_submit", hold):
            request = partial(send_request, body=bytes(4_000), message_group="one")
            calls = [client.start("SendMessage", request(), timeout=3) for _ in range(20)]
            await wait_until(lambda: held)
            late = client.start("SendMessage", request(), timeout=0.5)
            assert status_in(await other.call("SendMessage", send_request(U), timeout=0.5)).code == pb.Code.OK
            with suppress(GrpcError):
                await late.responses()
            assert len(held) == 2  # each counts as 8 KiB
        for call in held:
            call()
        rig.broker().loop.flush_responses()
        offsets = [(await each.responses())[0].entries[0].offset for each in calls]
        assert offsets == list(range(20))


async def test_pulls_with_new_filters_are_rejected_while_their_users_window_is_full(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        jobs = create_topic(f"{T}-jobs")
        await rig.ok("root", jobs._replace(ext={**jobs.ext, "attributes": "+work.queue=true"}))
        await rig.ok("root", commit(f"{T}-jobs"))
        await rig.settle()
        forwarder, request = rig.broker(rig.follower).forwarder, pull(f"{T}-jobs", subscription="t" * 60_000)
        with patch.object(forwarder, "submit") as submit:
            responses = [rig.in_background("root", request, rig.follower) for _ in range(30)]
            await wait_until(lambda: sum(map(bool, responses)) == 12)
            await rig.ok("root", pull(U, H), rig.follower)
            assert submit.call_count == 18  # 1 MiB
        for call in submit.call_args_list:
            forwarder.submit(*call.args)
        await wait_until(lambda: all(responses))
        assert [each[0].code for each in responses].count(ResponseCode.SYSTEM_BUSY) == 12


async def test_the_checks_of_a_closed_connection_leave_its_users_window(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        follower, caller = rig.broker(rig.follower), Mock(principal=Principal("root", ""))
        checks, results = follower.pulls._leader_checks, []
        with patch.object(follower.forwarder, "_send", return_value=False):
            while BUSY not in results:
                checks.start_if_due(caller, Position(G, T, 0, 0, [["TAG", "a"]]), results.append)
            follower.forwarder.forget(caller)
        await wait_until(lambda: not checks._in_transit.total, limit=1)


async def test_a_follower_forwards_settings_within_their_users_window(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("quorate.access.windows.FORWARDED_BYTES", 2 * LARGE_BYTES)
    async with grpc_rig(tmp_path, 3, mode=AccessMode.ENFORCE) as rig:
        client = await rig.connect(rig.follower, headers_of("root"))
        sizes, send = [], LeaderForwarder._send

        def count(forwarder: LeaderForwarder, leader: str, bundle: list[Any]) -> bool:
            sizes.append(len(forwarder.backlog.in_flight) + len(bundle))
            return send(forwarder, leader, bundle)

        with patch.object(LeaderForwarder, "_send", count):
            for stream in [open_telemetry(client, T, G) for _ in range(4)]:
                assert (await stream.receive()).HasField("settings")
        assert max(sizes) == 2


async def test_a_name_server_keeps_the_order_of_a_message_groups_pipelined_sends(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        client = await rig.connect(NAME_SERVER)
        calls = [client.start("SendMessage", send_request(message_group="one"), timeout=3) for _ in range(30)]
        assert [(await each.responses())[0].entries[0].offset for each in calls] == list(range(30))


async def test_a_name_server_relays_a_message_groups_sends_without_awaiting_their_responses(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        client = await rig.connect(NAME_SERVER)
        with patch.object(SendHandler, "_submit") as submit:
            for _ in range(30):
                client.start("SendMessage", send_request(message_group="one"), timeout=3)
            await wait_until(lambda: submit.call_count == 30, limit=1)


async def test_a_send_to_another_broker_waits_for_the_end_of_all_earlier_ones() -> None:
    first = Place(None)
    second = Place(first)
    for place in first, second:
        await place.wait(["old"])
        place.writes_to("old")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Place(second).wait, ["new"])
        nursery.start_soon(second.leave)
        await wait_all_tasks_blocked()
        assert len(nursery.child_tasks) == 2
        await first.leave()


async def test_a_new_leader_executes_its_queue_in_turns(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        raft, requests = rig.broker().raft, [*[("producer", send(j=1))] * 70, ("other", send(U, j=1))]
        connection = await (await rig.client()).connect(rig.cluster.address(rig.leader))
        with patch.object(type(raft), "takes_requests", False):
            asked = [connection.ask(await rig.signed(*each), trio.Event()) for each in requests]
            await wait_until(lambda: rig.broker().forwarder.queued == len(requests))
        with costly_sends() as served, at_most_per_pass(2, SendValidator, "validate_message"):
            await wait_until(lambda: all(each.response for each in asked))
        assert served.index(U) == 1
        assert [each.response.ext["queueOffset"] for each in asked[:-1]] == [str(number) for number in range(1, 71)]


@pytest.mark.parametrize("mode", [AccessMode.ENFORCE, AccessMode.OFF])
async def test_forwarded_one_way_sends_wait_for_an_overloaded_log(tmp_path: Path, mode: AccessMode) -> None:
    async with secured(tmp_path, mode, group={"waiting_records_max": 8}) as rig:
        connection = await (await rig.client()).connect(rig.cluster.address(rig.follower))
        stored = partial(rig.broker().state.queues.max_offset, T, 0)
        before = stored()
        for _ in range(100):
            connection.send_oneway(await rig.signed("producer", send()))
        await wait_until(lambda: stored() == before + 100)
        assert rig.broker().send_counters.last_busy_at > 0


async def test_the_largest_sends_of_several_users_leave_a_part_of_the_logs_reserve() -> None:
    raft: Any = SimpleNamespace(is_overloaded=True, using_reserve=nullcontext)
    limits: Any = SimpleNamespace(waiting_records_max=10, uncommitted_bytes_max=10)
    reserve = LogReserve(raft, limits, ignore_result, int)
    for user in "aaabbbccc":
        with reserve.share(Principal(user, ""), 10):
            pass
    assert reserve.shares.total and reserve.has_room("light") and not reserve.has_room("a")


async def test_a_follower_limits_the_rate_of_a_users_large_pops(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("quorate.access.windows.FORWARDED_POLL_BYTES", 50_000)
    async with secured(tmp_path) as rig:
        large = pop(exp="t" * 10_000, expType="TAG")
        responses = await burst(rig, rig.follower, *[("consumer", large)] * 5, ("consumer", pop()))
        assert ["OVERLOAD" in (each.remark or "") for each in responses] == [False, False, True, True, True, False]


async def test_the_rate_of_a_users_large_receives_is_limited_too(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("quorate.access.windows.FORWARDED_POLL_BYTES", 50_000)
    async with grpc_rig(tmp_path, 3, mode=AccessMode.ENFORCE) as rig:
        client = await rig.connect(rig.follower, headers_of("consumer"))
        request = receive_request(wait_s=0, filter_expression=pb.FilterExpression(expression="t" * 10_000))
        calls = [client.start("ReceiveMessage", request, timeout=3) for _ in range(5)]
        codes = [status_in(await each.responses()).code for each in calls]
        assert codes == [pb.Code.MESSAGE_NOT_FOUND] * 2 + [pb.Code.TOO_MANY_REQUESTS] * 3


async def test_a_turn_at_forwarded_requests_lasts_for_a_time_and_not_for_one_request(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr("broker.remoting.router.leading_sends", lambda *_: {})
    async with secured(tmp_path) as rig:
        with costly_sends() as served:
            await burst(rig, rig.follower, *[("producer", send(j=1))] * 20, *[("other", send(U, j=1))] * 20)
        assert served[:24].count(U) == 20


async def test_a_turn_in_a_fair_queue_lasts_for_a_time_and_not_for_one_call() -> None:
    served: list[str] = []
    clock: Any = SimpleNamespace(monotonic=lambda: served.count("costly"))
    queue = FairQueue(clock, 1)
    for user in ["costly"] * 3 + ["cheap"] * 3:
        queue.add(user, partial(served.append, user))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(queue.run, lambda: None)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert served == ["costly", "cheap", "cheap", "cheap", "costly", "costly"]


async def test_many_cheap_connections_need_few_turns_beside_a_costly_one() -> None:
    slices, served = TimeSlices(), []

    async def serve(user: str, times: int) -> None:
        for _ in range(times):
            await slices.wait(user)
            slices.spent += SOFT_LIMIT_S * (user == "costly")
            served.append(user)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve, "costly", 100)
        for _ in range(400):
            nursery.start_soon(serve, "cheap", 1)
        nursery.start_soon(slices.run, trio.current_time)
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert served[:440].count("cheap") == 400


async def test_one_way_sends_are_confirmed_while_another_users_wait_for_their_turn(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.cluster.oneway_window.SENDS_MAX", 12)
    async with secured(tmp_path) as rig:
        connection = await (await rig.client()).connect(rig.cluster.address(rig.follower))
        stored = partial(rig.broker().state.queues.max_offset, U, 0)
        before = stored()
        with serving_only("other"):
            for request in [("producer", send()), *[("other", send(U))] * 100]:
                connection.send_oneway(await rig.signed(*request))
            await wait_until(lambda: stored() == before + 100, limit=0.4)


@pytest.mark.parametrize(("count", "nbytes"), [(2 * SENDS_MAX, 1), (1, FRAME_BYTES)])
def test_a_user_beyond_its_window_leaves_the_others_theirs(count: int, nbytes: int) -> None:
    window = OnewayWindow[None]()
    for number in range(count):
        window.add(number, None, "careless", nbytes)
    for number in range(count, count + SENDS_MAX):
        assert window.is_full("careless") and not window.is_full("other")
        window.add(number, None, "other", 1_000)
    assert window.is_full("other")


async def test_a_follower_keeps_a_limited_number_of_a_users_receives(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.grpc.backlog.FORWARDED_CALLS", 3)
    async with grpc_rig(tmp_path, 3, mode=AccessMode.ENFORCE) as rig:
        client = await rig.connect(rig.follower, headers_of("consumer"))
        calls = [client.start("ReceiveMessage", receive_request()) for _ in range(4)]
        assert status_in(await calls[-1].responses()).code == pb.Code.TOO_MANY_REQUESTS
        await rig.ok("SendMessage", send_request(), rig.follower, "producer")


async def test_closed_connections_leave_their_groups_in_turns(tmp_path: Path) -> None:
    name, disconnected = "disconnected_in_steps", ClientTable.disconnected_in_steps

    def slowly(*arguments: Any) -> Any:
        trio.lowlevel.current_clock().jump(1.1 * SOFT_LIMIT_S)
        return disconnected(*arguments)

    async with secured(tmp_path) as rig:
        for number in range(10):
            await rig.ok("consumer", heartbeat(f"c{number}", {G: [T]}), via=str(number))
        with patch.object(ClientTable, name, slowly), at_most_per_pass(2, ClientTable, name):
            for connection in rig.broker().clients.connections():
                connection.close("its process has ended")
            await wait_until(lambda: rig.broker().clients.consumer_group(G) is None)


async def test_a_cached_pull_waits_with_the_weight_of_its_filter(tmp_path: Path) -> None:
    tags = "||".join(map(str, range(200)))
    async with secured(tmp_path) as rig:
        cached = Mock(
            queue_key=(G, T, 0), wait_s=20.0, principal=None, request=Mock(expression=tags, expression_type=None)
        )
        assert NativePulls(rig.broker(), Mock())._park(Mock(), cached, 1, 1, trio.current_time())
        assert rig.broker().long_poll._slots.total == waiting_slots(tags) > 1


async def test_the_costly_commits_of_a_users_cached_pulls_end_with_its_time_slice(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        pulls, commits = NativePulls(rig.broker(), Mock()), []
        pulls._now = lambda: 0.006 * len(commits)
        users = [*["careless"] * 500, "other"]
        served = [((Mock(user=user), None, None), Mock(queue_key=(G, T, 0)), 1, 1, 1, 0, 0) for user in users]
        with patch.object(type(rig.broker().offsets), "update", lambda _, conn, *_rest: commits.append(conn.user)):
            pulls._record(served)
        assert commits == [*["careless"] * 4, "other"]


@pytest.mark.parametrize(("pulls", "tags", "entries"), [(5_000, 1, 1), (100, 1_000, 1), (100, 1, 100)])
def test_the_tags_of_a_users_waiting_pulls_get_a_limited_number_of_tests(pulls: int, tags: int, entries: int) -> None:
    table, codes = LongPollTable(Mock()), frozenset(map(tag_key, range(tags)))
    one = frozenset([tag_key(0)])
    for user in [*["careless"] * pulls, "other"]:
        table.park(Parked(Mock(), (T, 0), 0, 1.0, Mock(), codes if user == "careless" else one, user))
    for _ in range(entries):
        table.notify(T, 0, 1, b"".join(UNIT.pack(0, 0, tags + each) for each in range(tags)))
    assert [each.user for each in table._queues[T, 0]].count("careless") < pulls
    assert table._queues[T, 0][-1].user == "other"


def test_few_of_a_users_pulls_keep_waiting_beyond_the_end_of_a_queue() -> None:
    table = LongPollTable(Mock())
    for user in [*["careless"] * 5_000, "other"]:
        table.park(Parked(None, (T, 0), 10**9, 1.0, ignore_result, None, user))
    for offset in range(1, 3):
        table.notify(T, 0, offset, UNIT.pack(0, 0, 0))
    assert [each.user for each in table._queues[T, 0]] == ["other"] and len(table._notified) == 5_000


@pytest.mark.parametrize("kind", [pull, pop])
async def test_a_waiting_request_counts_with_its_compiled_filter(tmp_path: Path, kind: Any) -> None:
    text = " OR ".join(["a<>1"] * 200)
    ext = {
        "sysFlag": 6,
        "suspendTimeoutMillis": 9_000,
        "queueOffset": 1,
        "subscription": text,
        "expressionType": "SQL92",
    }
    async with secured(tmp_path) as rig:
        table = rig.broker().long_poll if kind is pull else rig.broker().pop_waits
        rig.in_background("consumer", kind(**ext, pollTime=9_000, exp=text, expType="SQL92"))
        await wait_until(lambda: len(table) == 1)
        first = table._slots.total
        rig.in_background("consumer", kind(**ext, pollTime=9_000, exp=text, expType="SQL92"))
        await wait_until(lambda: len(table) == 2)
        assert 1_600 * first > 250 * len(text) and table._slots.total < 1.1 * first
        await wait_until(lambda: not table._slots.total, limit=30)


@pytest.mark.parametrize("event", ["close", "expiry", "new id"])
async def test_a_connection_leaves_groups_with_many_subscriptions_in_steps(tmp_path, monkeypatch, event: str) -> None:
    monkeypatch.setattr("broker.consume.clients._LEFT_AT_ONCE", 1_000)
    groups, topics = [f"g{number}" for number in range(4)], [f"t{number}" for number in range(1_100)]
    async with secured(tmp_path) as rig:
        clients = rig.broker().clients
        for group in groups:
            await rig.ok("root", heartbeat("keeper", {group: []}))
            await rig.ok("root", heartbeat("c", {group: topics}), via="leaving")
        set_step_clock(rig.broker(), slow_clock().monotonic)
        with at_most_per_pass(2, ConsumerGroup, "count_member"):
            if event == "new id":
                await rig.ok("root", heartbeat("d", {group: [] for group in groups}), via="leaving")
            elif event == "close":
                clients.connections()[-1].close("its process has ended")
            else:
                for conn in clients.expire(trio.current_time() + 1e6)[::-1]:
                    conn.close("no heartbeat for too long")
            await wait_until(lambda: not clients.groups_of_topic("t0"))


def test_a_new_member_forgets_few_departed_ones() -> None:
    table, sessions = ClientTable(120.0, ignore_result), [Session(str(number)) for number in range(41)]
    for number, each in enumerate(sessions):
        if number == 40:
            for departed in sessions[1:40]:
                table.disconnected(departed)
        table.heartbeat_consumer(each, each.client_id, "JAVA", 0, G, ("", "", ""), [Subscription(T)], 0.0, 0)
    assert list(table.consumer_group(G).reported) == ["0", *map(str, range(3, 41))]


def test_a_check_back_tries_few_producers_of_each_user_and_all_in_turn() -> None:
    table, careless = ClientTable(120.0, ignore_result), Mock(user="careless")
    conns = [Mock(attributes={}, principal=careless) for _ in range(4 * PRODUCERS_TRIED)]
    for conn in (*conns, other := Mock(attributes={}, principal=Mock(user="other"))):
        table.heartbeat_producer(conn, "c", "JAVA", 0, "g", 0.0, 0)
    rounds = [[member.conn for member in table.producers_in_turn("g")] for _ in range(4)]
    assert all(len(each) == PRODUCERS_TRIED + 1 and other in each for each in rounds)
    assert {conn for each in rounds for conn in each} == {*conns, other}
    assert [next(table.producers_in_turn("g")).conn is other for _ in range(4)] == [False, True] * 2

    other.principal = careless
    table.heartbeat_producer(other, "c", "JAVA", 0, "g", 0.0, 0)
    assert len(table.producers("g")) == len(conns) + 1
    for member in table.producers_in_turn("g"):
        for conn in (*conns, other):
            table.disconnected(conn)
        assert not member.conn.attributes["memberships"].producers
    assert (table.producer_group_names(), table.shares.total) == ([], 0)


def test_a_filter_with_an_emoji_counts_with_its_memory() -> None:
    expression = "\N{ROCKET}" + "x" * 60_000
    assert bytes_of([Subscription.of(T, expression, 0, "TAG", False)]) >= sys.getsizeof(expression)
    assert waiting_slots(expression) > 3 * waiting_slots(expression[1:])


def test_a_requester_is_found_without_a_scan_of_the_producers() -> None:
    table, (old, new) = ClientTable(120.0, ignore_result), [Mock(attributes={}, is_closed=False) for _ in range(2)]
    requesters = Requesters(table, Mock())
    for conn, group in product((old, new), "ab"):
        table.heartbeat_producer(conn, "c", "JAVA", 0, group, 0.0, 0)
    with patch.object(table, "_producers", None):
        assert (requesters.find("c"), requesters.find("absent")) == (new, None)
    table.unregister(new, "c", "a", "")
    assert requesters.find("c") is new
    table.disconnected(new)
    assert requesters.find("c") is old
    table.heartbeat_producer(old, "renamed", "JAVA", 0, "a", 0.0, 0)
    table.disconnected(old)
    assert not table._producer_ids


def test_few_connections_of_a_client_are_tried_for_a_reply() -> None:
    table, access = ClientTable(120.0, ignore_result), Mock(may_receive_reply=Mock(return_value=False))
    for _ in range(3 * CONNECTIONS_TRIED):
        table.heartbeat_producer(Mock(attributes={}, is_closed=False), "c", "JAVA", 0, "a", 0.0, 0)
    assert Requesters(table, access).find("c") is None
    assert access.may_receive_reply.call_count == CONNECTIONS_TRIED


def test_a_full_map_evicts_the_oldest_row_of_the_user_with_the_most() -> None:
    rows = RecentRows[int, None](4)
    for key, user in enumerate(["other", *["careless"] * 9, "other"]):
        rows.put(user, key, None)
    assert list(dict(rows.items())) == [0, 8, 9, 10]


async def test_idle_owners_do_not_displace_the_end_of_an_owner_with_messages(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.pop.owners.POP_OWNERS", 10)
    async with secured(tmp_path) as rig:
        await rig.ok("consumer", pop(owner="crashed", clientID="c", popSerial=0))
        presence = rig.broker().owner_presence
        for tokens in [["crashed"], *([f"{batch}-{each}" for each in range(5)] for batch in range(20))]:
            presence._note(OWNERS_DETACHED, tokens)
        assert presence.is_present("crashed", rig.broker().env.clock.monotonic() + RECONNECT_S + 0.01) is False
        assert len(presence._detached) <= 11


async def test_a_user_attaches_new_owners_at_a_limited_rate(tmp_path: Path) -> None:
    def attach(user: str, prefix: str) -> Failure | None:
        owners = {f"{prefix}{each}": 60.0 for each in range(USER_OWNERS * 2 // 3)}
        return presence.attach(connections[user], Attachment(owners=owners, unreachable_s=10.0), Principal(user, "h"))

    async with secured(tmp_path) as rig:
        presence, connections = rig.broker().owner_presence, {"careless": Mock(), "other": Mock()}
        results = [attach(*each) for each in [("careless", "a"), ("careless", "a"), ("careless", "b"), ("other", "c")]]
        assert [each and each.code for each in results] == [None, None, ErrorCode.OVERLOADED, None]


async def test_the_waiting_pops_of_a_group_are_found_without_a_scan(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        waits, caller = rig.broker().pop_waits, Mock(is_closed=False)
        for number in range(500):
            waits.park((f"g{number}", T, 0), (T,), Waiting(caller, 1e9, Mock(), Mock(), "careless"))
        with lines_per_pass() as lines:
            waits.end_of("g7")
        assert len(waits) == 499 and sum(lines) < 100


async def test_many_wake_ups_of_a_retry_topic_scan_its_waiting_pops_once(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        waits, retry, name = rig.broker().pop_waits, Mock(return_value=True), f"%RETRY%{G}+{T}"
        for number in range(100):
            waits.park((G, T, number), (T, name), Waiting(Mock(is_closed=False), 1e9, retry, Mock(), "careless"))
        with lines_per_pass() as lines:
            for _ in range(100):
                waits.wake(G, name, 0)
        assert sum(lines) < 3_000
        await wait_until(lambda: retry.call_count == 100)


async def test_the_wake_ups_of_many_groups_scan_a_topics_waiting_pops_once(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        waits, retry, name = rig.broker().pop_waits, Mock(return_value=True), f"%RETRY%{G}+{T}"
        for number in range(500):
            waits.park((G, T, number), (T, name), Waiting(Mock(is_closed=False), 1e9, retry, Mock(), "careless"))
        with lines_per_pass() as lines:
            for number in range(100):
                waits.wake(f"idle-{number}", name, 0)
            waits._retry_woken()
        assert sum(lines) < 5_000 and not retry.called


async def test_many_timers_of_waiting_pops_fire_in_steps(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        waits = rig.broker().pop_waits
        set_step_clock(rig.broker(), slow_clock().monotonic)
        with at_most_per_pass(PART_CALLS, waits, "wake"):
            for number in range(4 * PART_CALLS):
                waits.wake_at(0.0, G, T, number)
            await wait_until(lambda: not waits.has_timers)


async def test_a_users_large_grpc_settings_are_passed_on_at_a_limited_rate(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("quorate.access.windows.FORWARDED_POLL_BYTES", 50_000)
    large = Report("c", "JAVA", ("h", 1), "consumer", G, ((T, "x" * 10_000, "TAG"),))
    async with secured(tmp_path) as rig:
        sessions = rig.broker().sessions
        with patch("broker.consume.sessions.broadcast") as broadcast:
            for report in [*[large] * 20, Report("d", "JAVA", ("h", 2), "other", H)]:
                assert sessions.heartbeat(report, Principal(report.user, "h"), None) is None
            sessions.leave("c", Event.TERMINATED)
        assert [len(call.args[1]) // 10_000 for call in broadcast.call_args_list] == [1, 1, 0, 0]


async def test_reports_about_grpc_clients_are_applied_in_their_users_turns(tmp_path: Path) -> None:
    register = SessionTable._register

    def slowly(*arguments: Any) -> Any:
        trio.lowlevel.current_clock().jump(1.1 * SOFT_LIMIT_S)
        return register(*arguments)

    async with secured(tmp_path) as rig:
        sessions = rig.broker().sessions
        with patch.object(SessionTable, "_register", slowly), at_most_per_pass(2, SessionTable, "_register"):
            for number in range(10):
                sessions._receive("peer", _encode(Event.ALIVE, Report(str(number), "JAVA", ("h", 1), "consumer", G)))
            await wait_until(lambda: sessions.is_alive("9"))


def test_a_member_leaves_without_a_look_at_the_other_members() -> None:
    table, members = ClientTable(120.0, ignore_result), [Session(str(number)) for number in range(50)]
    for each in members:
        topics = [Subscription.of(topic, "*", 0, "TAG") for topic in (T, f"own-{each.client_id}")]
        table.heartbeat_consumer(each, each.client_id, "JAVA", 0, G, ("", "", ""), topics, 0.0, 0)
    group = table.consumer_group(G)
    group.reported = Mock(wraps=group.reported)
    for each in members[1:]:
        table.disconnected(each)
    assert set(group.subscriptions) == {T, "own-0"} and group.reported.get.call_count == 49


async def test_few_barriers_wait_behind_a_held_request(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        server = rig.broker().forwarder.server
        connection = await (await rig.client()).connect(rig.cluster.address(rig.follower))
        with patch.object(ForwardServer, "_has_time", return_value=False):
            connection.send_oneway(await rig.signed("producer", send()))
            await wait_until(lambda: server.held)
            for number in range(10):
                server.pass_barrier(rig.follower, number, "")
            assert [each.request_id for each in server._held_barriers] == [0, 1, 9]


async def test_waiting_pops_with_long_filters_do_not_fill_their_users_window(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("quorate.access.windows.FORWARDED_BYTES", 10_000)
    async with secured(tmp_path) as rig:
        await rig.ok("consumer", pop())
        rig.in_background("consumer", pop(pollTime=20_000, exp="t" * 20_000, expType="TAG"), rig.follower)
        await wait_until(lambda: rig.broker().pop_waits)
        assert not rig.broker(rig.follower).forwarder.is_congested("consumer", False)


async def test_sends_that_have_waited_for_their_topics_take_turns(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        requests = [("topic-owner", send(f"{T}-{number // 10}", j=1)) for number in range(40)]
        with costly_sends(), at_most_per_pass(2, SendValidator, "validate_message"):
            responses = await burst(rig, rig.leader, *requests)
        assert [each.ext["queueOffset"] for each in responses] == [str(number % 10) for number in range(40)]


@pytest.mark.parametrize("kind", ["send-back", "send"])
async def test_dead_letters_that_have_waited_for_their_topic_take_turns(tmp_path: Path, kind: str) -> None:
    def slowly(*arguments: Any, **options: Any) -> Any:
        trio.lowlevel.current_clock().jump(1.1 * SOFT_LIMIT_S)
        return append(*arguments, **options)

    append = Proposer.append
    async with secured(tmp_path) as rig:
        positions = [position_of(await rig.ok("root", send())) for _ in range(20)]
        await rig.ok("root", create_topic(f"%RETRY%{G}"))
        requests = [
            send(f"%RETRY%{G}", j=99)
            if kind == "send"
            else Request(RequestCode.CONSUMER_SEND_MSG_BACK, {"group": G, "offset": position, "delayLevel": -1})
            for position in positions
        ]
        with patch.object(Proposer, "append", slowly), at_most_per_pass(2, Proposer, "append"):
            responses = await burst(rig, rig.leader, *[("root", each) for each in requests])
        assert {each.code for each in responses} == {ResponseCode.SUCCESS}
        assert rig.broker().state.queues.max_offset(f"%DLQ%{G}", 0) == len(requests)
        assert not rig.broker().sends.parked._bytes.total


async def test_requests_that_return_from_a_leader_leave_the_reserve_of_the_queue(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(forwarding, "QUEUED_REQUESTS_MAX", 16)
    async with secured(tmp_path) as rig:
        await rig.ok("consumer", pop())
        for _ in range(40):
            rig.in_background("consumer", pop(pollTime=20_000), rig.follower)
        await wait_until(lambda: len(rig.broker().pop_waits) == 40)
        forwarder = rig.broker(rig.follower).forwarder
        with patch.object(forwarding.Forwarder, "_send", return_value=False):
            for request_id in list(forwarder._in_flight):
                forwarder._bounced(request_id, is_deposed=False)
            responses = rig.in_background("other", commit(U, H), rig.follower, via="other")
            await wait_until(lambda: responses or len(forwarder._queued) == 41)
        await wait_until(lambda: responses)
        assert responses[0].code == ResponseCode.SUCCESS


@pytest.mark.parametrize("is_malformed", [False, True])
async def test_retried_queries_keep_to_their_users_share_of_the_queue(
    tmp_path: Path, monkeypatch, is_malformed
) -> None:
    monkeypatch.setattr(forwarding, "RETRIED_MAX", 8)
    queue = {"consumerGroup": G, "topic": T, "queueId": "null" if is_malformed else 0}
    async with secured(tmp_path) as rig:
        await rig.ok(
            "consumer", Request(RequestCode.UPDATE_CONSUMER_OFFSET, {**queue, "queueId": 0, "commitOffset": 0})
        )
        await rig.settle()
        server = rig.broker().forwarder.server
        before = server.served_total
        monkeypatch.setattr("broker.remoting.forward._OFFSET_RESPONSES", ())  # every response counts as an error
        await burst(rig, rig.follower, *[("consumer", Request(RequestCode.QUERY_CONSUMER_OFFSET, queue))] * 100)
        retries = server.served_total - before - 100
        assert retries == 0 if is_malformed else 0 < retries <= 8 * OFFSET_QUERY_S / forwarding.RETRY_INTERVAL_S


@pytest.mark.parametrize("kind", ["windows", "sends"])
async def test_few_rejected_requests_of_a_user_are_retried(tmp_path: Path, monkeypatch, kind: str) -> None:
    monkeypatch.setattr(forwarding, "RETRIED_MAX", 2)
    monkeypatch.setattr("broker.remoting.router.leading_sends", lambda *_: {})
    rejected = Failure(ErrorCode.UNAVAILABLE, "not now")
    request = Request(RequestCode.OPEN_WINDOW, {**commit().ext, "clientID": "c", "writer": "w", "startOffset": 0})
    async with secured(tmp_path) as rig:
        server = rig.broker().forwarder.server
        before = server.served_total
        monkeypatch.setattr(SendValidator, "validate_message", lambda *_: rejected)
        monkeypatch.setattr(rig.broker().windows, "open", lambda *arguments: arguments[5](rejected))
        responses = await burst(rig, rig.follower, *[("root", request if kind == "windows" else send(j=1))] * 100)
        assert {each.code for each in responses} == {ResponseCode.SERVICE_NOT_AVAILABLE}
        assert server.served_total - before <= 2 * 100 + 2 * LEADER_WAIT_S / forwarding.RETRY_INTERVAL_S


async def test_one_user_cannot_take_all_room_for_held_requests(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.cluster.forward_server.HELD_MAX", 80)
    monkeypatch.setattr("broker.cluster.oneway_window.SENDS_MAX", 6)
    monkeypatch.setattr("broker.remoting.router.leading_sends", lambda *_: {})
    async with secured(tmp_path) as rig:
        server, address = rig.broker().forwarder.server, rig.cluster.address(rig.follower)
        connection = await (await rig.client()).connect(address)
        with patch.object(ForwardServer, "_has_time", return_value=False):
            for _ in range(100):
                connection.ask(await rig.signed("root", send()), trio.Event())
            for _ in range(100):
                connection.send_oneway(await rig.signed("root", commit()))
            await wait_until(lambda: server.held == 80 + 6)
            responses = rig.in_background("other", send(U), rig.follower, via="other")
            await wait_until(lambda: server.held == 80 + 6 + 1, limit=LEADER_WAIT_S / 2)
        await wait_until(lambda: responses)
        assert responses[0].code == ResponseCode.SUCCESS


@pytest.mark.parametrize("small", [pop(pollTime=20_000), commit()], ids=["pops", "commits"])
async def test_a_follower_forwards_few_small_requests_that_the_leader_has_not_read(
    tmp_path: Path, monkeypatch, small: Request
) -> None:
    monkeypatch.setattr("broker.cluster.oneway_window.SENDS_MAX", 12)
    async with secured(tmp_path) as rig:
        connection = await (await rig.client()).connect(rig.cluster.address(rig.follower))
        server, follower = rig.broker().forwarder.server, rig.broker(rig.follower).forwarder
        before = server.served_total
        with patch.object(server, "pass_barrier"):
            for _ in range(100):
                connection.ask(await rig.signed("consumer", small), trio.Event())
            await wait_until(lambda: follower.holds_back_small("consumer"))
            for _ in range(12):
                await rig.ok("other", commit(U, H), rig.follower, via="other")
            assert server.served_total - before == 12 + 12
        await wait_until(lambda: server.served_total - before == 100 + 12)


async def test_a_follower_forwards_few_small_calls_of_a_user_at_once(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("quorate.access.windows.FORWARDED_BYTES", 3 * LARGE_BYTES)
    async with grpc_rig(tmp_path, 3, mode=AccessMode.ENFORCE) as rig:
        client, front = await rig.connect(rig.follower, headers_of("consumer")), await rig.front(rig.follower)
        request = pb.AckMessageRequest(group=pb.Resource(name=G), topic=pb.Resource(name=T))
        with patch.object(await rig.front(), "in_turn"):  # the leader responds to none
            for _ in range(20):
                client.start("AckMessage", request)
            await wait_until(lambda: front.forwarder.backlog.counts.total == 20)
            assert len(front.forwarder.backlog) == 3


async def test_a_one_way_send_that_waits_holds_up_only_its_own_connection(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        connection = await (await rig.client()).connect(rig.cluster.address(rig.follower))
        with patch.object(rig.broker().sends.parked, "is_full", return_value=True):
            connection.send_oneway(await rig.signed("root", send("new")))
            await wait_until(lambda: rig.broker().forwarder.server.held)
            await rig.ok("root", send("newer"), rig.follower, via="other")
        await wait_until(lambda: rig.broker().state.queues.max_offset("new", 0) == 1)


async def test_a_new_leader_serves_queued_grpc_sends_in_slices(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3, mode=AccessMode.ENFORCE) as rig:
        await rig.create_topic(U)
        for topic in T, U:  # the routes are then known
            await rig.ok("SendMessage", send_request(topic), who="root")
        client, front, served = await rig.client(), await rig.front(), []

        def read_slowly(messages: Any, *rest: Any) -> Any:
            served.append(messages[0].topic.name)
            trio.lowlevel.current_clock().jump(1.1 * SOFT_LIMIT_S)
            return read_send(messages, *rest)

        with patch.object(type(rig.broker().raft), "takes_requests", False):
            calls = [
                client.start("SendMessage", send_request(topic, message_group="one"), headers=headers_of(who))
                for who, topic in [*[("producer", T)] * 20, *[("root", U)] * 30]
            ]
            await wait_until(lambda: front.statistics().held_calls == len(calls))
        with patch("broker.grpc.send.read_send", read_slowly), at_most_per_pass(1, SendHandler, "_submit"):
            offsets = [(await each.responses())[0].entries[0].offset for each in calls[:20]]
        assert served[:6] == [T, U] * 3 and offsets == list(range(offsets[0], offsets[0] + 20))


async def test_calls_that_have_waited_for_a_route_take_turns_and_keep_their_order(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        client, submit, calls = await rig.connect(headers=headers_of("producer")), SendHandler._submit, []

        def slowly(*arguments: Any) -> None:
            trio.lowlevel.current_clock().jump(1.1 * SOFT_LIMIT_S)
            if len(calls) < 40:
                calls.append(client.start("SendMessage", send_request(message_group="one")))
            submit(*arguments)

        with patch.object(SendHandler, "_submit", slowly), at_most_per_pass(2, SendHandler, "_submit"):
            calls += [client.start("SendMessage", send_request(message_group="one")) for _ in range(20)]
            assert [(await each.responses())[0].entries[0].offset for each in calls] == list(range(40))


async def test_a_new_leaders_queued_commit_does_not_overwrite_a_later_one(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        raft, forwarder = rig.broker().raft, rig.broker().forwarder
        connection = await (await rig.client()).connect(rig.cluster.address(rig.leader))
        with patch.object(type(raft), "takes_requests", False):
            for request in [*[send(j=1)] * 20, commit(offset=1)]:
                connection.send_oneway(await rig.signed("root", request))
            await wait_until(lambda: forwarder.queued == 21)
        with costly_sends() as served:
            await wait_until(lambda: served)
            await rig.ok("root", commit(offset=2), via="other")
            await wait_until(lambda: len(served) == 20 and not forwarder.queued)
        await rig.settle()
        assert rig.broker().state.offsets.query(G, T, 0) == 2


async def test_requests_that_were_held_for_a_leader_do_not_expire_once_it_is_ready(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        raft, server = rig.broker().raft, rig.broker().forwarder.server
        connection = await (await rig.client()).connect(rig.cluster.address(rig.follower))
        with patch.object(ForwardServer, "_has_time", return_value=False):
            with patch.object(type(raft), "takes_requests", False):
                connection.send_oneway(await rig.signed("producer", send()))
                await wait_until(lambda: server.held)
            with patch.object(server, "send_bounce") as bounce:
                await trio.sleep(2 * LEADER_WAIT_S)
        assert server.held == 1 and not bounce.called


async def test_a_light_user_goes_before_those_who_have_used_up_a_time_slice(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.remoting.router.leading_sends", lambda *_: {})
    async with secured(tmp_path) as rig:
        connection = await (await rig.client()).connect(rig.cluster.address(rig.follower))
        with costly_sends() as served:
            for who in ["producer", "root", "topic-owner"] * 10:
                connection.send_oneway(await rig.signed(who, send(j=1)))
            await wait_until(lambda: len(served) >= 6)
            with patch.object(ForwardServer, "_has_time", return_value=False):
                connection.send_oneway(await rig.signed("other", send(U, j=1)))
                await wait_until(lambda: "other" in rig.broker().forwarder.server._held)
                served.clear()
            await wait_until(lambda: served)
        assert served[0] == U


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
