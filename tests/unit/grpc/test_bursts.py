"""One user's burst of gRPC calls causes bounded work in each step, and bounded traffic between nodes."""

from __future__ import annotations

import math
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
import trio

from broker.grpc import relayed as relayed_calls
from broker.grpc.ack import AckHandlers
from broker.grpc.backlog import Backlog
from broker.grpc.calls import RelayedPoll
from broker.grpc.front import Front
from broker.grpc.other_groups import CONNECT_S, PING_AFTER_S, SILENT_S, STALLED_S, WATCH_INTERVAL_S, _SendHealth
from namesrv.access_point import AccessPoint
from namesrv.relay import Relay
from quorate._limits import GRPC_METADATA_BYTES
from quorate.access.config import AccessMode
from quorate.access.control import AccessControl, Principal
from quorate.access.nodes import NodeProofs
from quorate.access.windows import LARGE_BYTES
from quorate.grpc import arrivals
from quorate.grpc import messages as pb
from quorate.grpc.relay import CANCEL, RelayedCall
from quorate.grpc.server import Call
from quorate.grpc.signature import AUTHORIZATION, DATE, identify
from quorate.grpc.wire import field
from quorate.remoting.codes import RequestCode
from quorate.remoting.connection import Connection, Limits
from quorate.remoting.signature import sign
from quorate.remoting.time_slices import SOFT_LIMIT_S, USER_WAKEUPS_MAX
from quorate.runtime.env import Env
from tests.support.broker.passes import at_most_per_pass
from tests.support.broker.secured import NO_KEY, G, H, T, U, send, user
from tests.support.env import wait_until
from tests.support.grpc.client import ClientStream, GrpcClient, connect, framed
from tests.support.grpc.echo import echo_server
from tests.support.grpc.rig import (
    NAME_SERVER,
    ack_request,
    grpc_rig,
    headers_of,
    messages_in,
    open_telemetry,
    receive_request,
    send_request,
    status_in,
)
from tests.support.virtual import JumpingTime

PADDING = field(15, bytes(50_000))


class Steps(trio.abc.Instrument):
    """Counts operations by the task step in which they happen."""

    def __init__(self) -> None:
        self.counts: Counter[int] = Counter()
        self._step = 0
        trio.lowlevel.add_instrument(self)

    def before_task_step(self, task: Any) -> None:
        self._step += 1

    def add(self, amount: int = 1) -> None:
        self.counts[self._step] += amount


async def end_together(client: GrpcClient, method: str, requests: list[bytes]) -> list[ClientStream]:
    """Upload the requests, and then complete them all with one small write."""
    streams = [client.open(method) for _ in requests]
    for stream, request in zip(streams, requests, strict=True):
        stream.send_raw(framed(request))
    await wait_until(lambda: not any(stream.unsent for stream in streams))
    await trio.sleep(0.1)
    for stream in streams:
        stream.end()
    return streams


def wide_stream(client: GrpcClient, topics: int) -> ClientStream:
    return open_telemetry(client, publishing=pb.Publishing(topics=[{"name": f"t{n}"} for n in range(topics)]))


async def test_few_receives_of_a_read_are_noted_and_only_once(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    async with echo_server(env) as server, connect(env, server.address) as client:
        await client.call("Echo", b"")
        noted, on_calls = Mock(), server.on_calls
        monkeypatch.setattr(arrivals.Arrivals, "note_request", noted)
        monkeypatch.setattr(server, "on_calls", lambda source, calls: on_calls(source, calls[:1]) or calls[1:])
        server.opened[0]._arrivals.unread[0] = Mock()
        await end_together(client, "ReceiveMessage", [receive_request().SerializeToString() + PADDING] * 40)
        await wait_until(lambda: len(server.held) == 40)
        assert 0 < sum(len(call.args[1]) for call in noted.call_args_list) <= GRPC_METADATA_BYTES


async def test_expiry_pauses_between_connections(env: Env) -> None:
    async with echo_server(env) as server, connect(env, server.address) as one, connect(env, server.address) as two:
        steps, clock = Steps(), trio.lowlevel.current_clock()
        assert isinstance(clock, JumpingTime)

        def cancel_slowly() -> None:
            steps.add()
            clock.jump(0.1)

        for client in (one, two):
            client.start("Hold", b"", timeout=5)
        await wait_until(lambda: len(server.held) == 2)
        for call in server.held:
            call.on_cancel = cancel_slowly
        clock.jump(6)
        await wait_until(lambda: steps.counts.total() == 2)
        assert list(steps.counts.values()) == [1, 1]


async def test_connections_that_close_together_cancel_their_calls_in_turns(env: Env) -> None:
    async with echo_server(env) as server, AsyncExitStack() as stack:
        clock = trio.lowlevel.current_clock()
        for _ in range(40):
            (await stack.enter_async_context(connect(env, server.address))).start("Hold", b"")
        await wait_until(lambda: len(server.held) == 40)
        with at_most_per_pass(8, Call, "cancel"):
            for call in server.held:
                call.on_cancel = lambda: clock.jump(SOFT_LIMIT_S)
                call.connection.close("test")
            await wait_until(lambda: all(call.is_done for call in server.held))


async def test_large_acknowledgements_are_served_one_by_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.receive(wait_s=0)
        await rig.ok("SendMessage", send_request())
        [message] = await rig.receive()
        shared = Mock(side_effect=AckHandlers._respond_to_all)
        monkeypatch.setattr(AckHandlers, "_respond_to_all", lambda *arguments: shared(*arguments))
        request = ack_request(message).SerializeToString() + PADDING
        for stream in await end_together(await rig.client(), "AckMessage", [request] * 5):
            assert pb.AckMessageResponse.FromString(await stream.receive()).status.code == pb.Code.OK
        assert shared.call_count == 0


async def test_a_client_keeps_only_its_newest_streams(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        client, streams = await rig.connect(headers=headers_of("producer")), []
        for _ in range(35):
            streams.append(open_telemetry(client))
            assert (await streams[-1].receive()).HasField("settings")
        await trio.sleep(0.1)
        assert [stream.status is None for stream in streams] == [False] * 3 + [True] * 32


async def test_a_name_server_starts_large_sends_in_steps_and_in_order(tmp_path: Path, monkeypatch: Any) -> None:
    async with grpc_rig(tmp_path) as rig:
        steps, start = Steps(), AccessPoint._start_call

        def counted(self: AccessPoint, call: Any) -> None:
            steps.add(len(call.body))
            start(self, call)

        monkeypatch.setattr(AccessPoint, "_start_call", counted)
        requests = [send_request(body=bytes(50_000), message_group="a").SerializeToString() for _ in range(50)]
        streams = await end_together(await rig.client(NAME_SERVER), "SendMessage", requests)
        offsets = [pb.SendMessageResponse.FromString(await each.receive()).entries[0].offset for each in streams]
        assert offsets == list(range(50))
        assert max(steps.counts.values()) < GRPC_METADATA_BYTES + len(requests[0])


def stop_reading(monkeypatch: Any, link: Connection) -> None:
    """Make the other end of `link` stop reading, after its current read."""
    receive = Connection.receive

    async def stalled(connection: Connection, *arguments: Any) -> Any:
        await (trio.sleep_forever if connection.local == link.peer else trio.lowlevel.checkpoint)()
        return await receive(connection, *arguments)

    monkeypatch.setattr(Connection, "receive", stalled)


async def test_a_name_server_writes_no_further_call_for_a_broker_that_is_behind(
    tmp_path: Path, monkeypatch: Any
) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        client = await rig.connect(NAME_SERVER, headers_of("root"))
        with patch.object(Connection, "ask", autospec=True, side_effect=Connection.ask) as written:
            await client.call("SendMessage", send_request())
        (connection,) = (each.args[0] for each in written.call_args_list if each.args[1].code == RequestCode.GRPC_CALL)
        request, unsent = send_request(body=bytes(3_000_000)), []
        stop_reading(monkeypatch, connection)
        for _ in range(3):
            calls = [client.start("SendMessage", request, timeout=1) for _ in range(3)]
            await wait_until(lambda calls=calls: all(call.status for call in calls), what="the deadlines")
            unsent.append(connection.outbox_bytes)
        assert 0 < max(unsent) < Limits().outbox_bytes + 2 * request.ByteSize()


async def create_in_the_first_raft_group(rig: Any, topic: str) -> None:
    create = rig.remoting.request(
        RequestCode.UPDATE_AND_CREATE_TOPIC, {"topic": topic, "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
    )
    sign(create, "admin", "admin-secret")
    await rig.remoting.invoke(rig.cluster.address(rig.leader), create, 10)


class Relayed:
    """Records the calls that brokers read from other nodes, and the connection of each."""

    def __init__(self, monkeypatch: Any) -> None:
        self.read: list[RelayedCall] = []
        self.links: list[Connection] = []
        serve = Front.serve_relayed

        def reading(front: Front, call: RelayedCall, source: Any) -> None:
            self.read.append(call)
            self.links.append(source.connection)
            serve(front, call, source)

        monkeypatch.setattr(Front, "serve_relayed", reading)

    def count(self, method: str) -> int:
        return sum(call.method == method for call in self.read)


@pytest.mark.parametrize("place", [NAME_SERVER, "broker-b/n0"])
async def test_a_users_relayed_calls_have_a_connection_that_takes_its_turns(
    tmp_path: Path, monkeypatch: Any, place: str
) -> None:
    """Nodes are exempt from the limit per address, which these connections would exceed."""
    async with grpc_rig(tmp_path, groups=2, mode=AccessMode.ENFORCE, connections_per_address=4) as rig:
        relayed, users = Relayed(monkeypatch), [f"user{number}" for number in range(5)]
        rig.set_users(*(user(name, f"Sub Topic:{T}", f"Sub Group:{G}") for name in users))
        for name in users:
            client = await rig.connect(place, headers_of(name))
            assert messages_in(await client.call("ReceiveMessage", receive_request(wait_s=0))) == []
            client.close()
        assert [link.turn for link in relayed.links] == users and len(set(relayed.links)) == len(users)


@pytest.mark.parametrize("place", [NAME_SERVER, "broker-b/n0"])
async def test_a_user_whose_relayed_responses_are_stuck_holds_up_nobody_else(
    tmp_path: Path, monkeypatch: Any, place: str
) -> None:
    async with grpc_rig(tmp_path, groups=2, mode=AccessMode.ENFORCE) as rig:
        relayed, stuck = Relayed(monkeypatch), await rig.connect(place, headers_of("consumer"))
        await stuck.call("ReceiveMessage", receive_request(wait_s=0))
        (link,) = relayed.links
        stop_reading(monkeypatch, link)
        for _ in range(5):
            stuck.start("ReceiveMessage", receive_request(batch_size=1))
            await rig.admin(RequestCode.SEND_MESSAGE_V2, send().ext, bytes(3_000_000))
        await wait_until(lambda: link.is_behind)
        with trio.fail_after(1):
            other = await rig.connect(place, headers_of("root"))
            assert messages_in(await other.call("ReceiveMessage", receive_request(group=H, batch_size=1)))


async def test_a_users_receives_leave_a_silent_member_of_another_raft_group(tmp_path: Path, monkeypatch: Any) -> None:
    """Only another user's send notices the silence."""
    async with grpc_rig(tmp_path, 3, groups=2, mode=AccessMode.ENFORCE) as rig:
        place, silent = "broker-b/n0", await rig.front()
        client, relayed = await rig.connect(place, headers_of("consumer")), Relayed(monkeypatch)
        await client.call("ReceiveMessage", receive_request(wait_s=0))
        silent.serve_relayed = lambda _call, _source: None
        monkeypatch.setattr("broker.remoting.incremental.LongResponses.respond_with", lambda *_: None)  # the ping
        poll = client.start("ReceiveMessage", receive_request(wait_s=20))
        for _ in range(8):  # some of them belong to the silent member's Raft group
            await rig.ok("SendMessage", send_request(), place, "producer")
        with trio.fail_after(1):
            assert messages_in(await poll.responses())
        assert relayed.links[0].is_closed


@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_route_from_another_raft_group_takes_its_users_connection(
    tmp_path: Path, monkeypatch: Any, is_silent: bool
) -> None:
    """If that connection cannot be opened, the next member is tried."""

    async def prove_except_to_the_leader(proofs: NodeProofs, connection: Connection, kind: Any) -> bool:
        await trio.sleep(math.inf if connection.peer == rig.broker().config.listen else 0)
        return await prove(proofs, connection, kind)

    async with grpc_rig(tmp_path, 3, groups=2, mode=AccessMode.ENFORCE) as rig:
        place, prove = "broker-b/n0", NodeProofs.prove
        await rig.receive(place, "consumer", wait_s=0)
        await create_in_the_first_raft_group(rig, U)
        relayed = Relayed(monkeypatch)
        if is_silent:
            monkeypatch.setattr(NodeProofs, "prove", prove_except_to_the_leader)
        await rig.ok("QueryAssignment", pb.QueryAssignmentRequest(topic={"name": U}, group={"name": G}), place, "root")
        assert [link.turn for link in relayed.links] == ["root"]


async def test_a_slow_dial_for_a_users_receives_completes_and_delays_no_send(tmp_path: Path, monkeypatch: Any) -> None:
    async def slowly(proofs: NodeProofs, *arguments: Any) -> bool:
        await trio.sleep(4 * CONNECT_S)
        return await prove(proofs, *arguments)

    async with grpc_rig(tmp_path, groups=2, mode=AccessMode.ENFORCE) as rig:
        place, prove = "broker-b/n0", NodeProofs.prove
        await rig.receive(place, "root", wait_s=0)
        monkeypatch.setattr(NodeProofs, "prove", slowly)
        poll = (await rig.connect(place, headers_of("consumer"))).start("ReceiveMessage", receive_request())
        with trio.fail_after(CONNECT_S):
            for _ in range(8):
                await rig.ok("SendMessage", send_request(), place, "producer")
        assert messages_in(await poll.responses())


async def test_a_cancelled_send_does_not_make_another_raft_group_look_silent(tmp_path: Path, monkeypatch: Any) -> None:
    def cancelled_meanwhile(front: Front, call: RelayedCall, source: Any) -> None:
        async def later() -> None:
            sending.cancel()
            await trio.sleep(2 * WATCH_INTERVAL_S)
            serve(front, call, source)

        rig.nursery.start_soon(later)

    async with grpc_rig(tmp_path, 3, groups=2, mode=AccessMode.ENFORCE) as rig:
        place, relayed = "broker-b/n0", Relayed(monkeypatch)
        await rig.ok("SendMessage", send_request(message_group="a"), place, "producer")
        await rig.create_topic(U)
        client = await rig.connect(place, headers_of("root"))
        open_telemetry(client, U, G)
        poll = client.start("ReceiveMessage", receive_request(U, wait_s=20, auto_renew=True), timeout=30)
        await wait_until(lambda: relayed.count("ReceiveMessage"))
        serve = Front.serve_relayed
        monkeypatch.setattr(Front, "serve_relayed", cancelled_meanwhile)
        sending = client.start("SendMessage", send_request(message_group="a"))
        await trio.sleep(2 * SILENT_S)
        assert poll.status is None and relayed.count("SendMessage") == 2
        assert not any(link.is_closed for link in relayed.links)


@pytest.mark.parametrize("method", ["QueryRoute", "SendMessage"])
async def test_a_slow_call_does_not_make_another_raft_group_look_silent(
    tmp_path: Path, monkeypatch: Any, method: str
) -> None:
    def slowly(front: Front, call: RelayedCall, source: Any) -> None:
        async def later() -> None:
            await has_turn.wait()
            serve(front, call, source)
            rig.broker().loop.flush_responses()

        rig.nursery.start_soon(later)

    async with grpc_rig(tmp_path, 3, groups=2, mode=AccessMode.ENFORCE) as rig:
        await create_in_the_first_raft_group(rig, U)
        relayed, client = Relayed(monkeypatch), await rig.connect("broker-b/n0", headers_of("root"))
        serve, has_turn = Front.serve_relayed, trio.Event()
        monkeypatch.setattr(Front, "serve_relayed", slowly)
        route, send = pb.QueryRouteRequest(topic={"name": U}), send_request(message_group="a")
        with patch.object(_SendHealth, "excuse", autospec=True, side_effect=_SendHealth.excuse) as pinged:
            call = client.start(method, route if method == "QueryRoute" else send, timeout=30)
            await wait_until(lambda: pinged.call_count * PING_AFTER_S >= 2 * STALLED_S, limit=4 * STALLED_S)
        assert (await rig.front("broker-b/n0")).takes_sends("broker-a")
        has_turn.set()
        await call.responses()
        assert relayed.count(method) == 1 and not any(link.is_closed for link in relayed.links)


async def test_a_send_with_a_short_deadline_does_not_make_another_raft_group_look_down(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, groups=2, mode=AccessMode.ENFORCE) as rig:
        place, request = "broker-b/n0", send_request(message_group="a")
        await rig.ok("SendMessage", request, place, "producer")
        (await rig.connect(place, headers_of("producer"))).start("SendMessage", request, timeout=0.08)
        await trio.sleep(2 * STALLED_S)  # virtual time: only its passing could open the circuit breaker
        assert (await rig.front(place)).takes_sends("broker-a")


async def test_a_receive_from_another_raft_group_ends_with_its_connection(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(relayed_calls, "WATCH_INTERVAL_S", 10.0)
    async with grpc_rig(tmp_path, groups=2, mode=AccessMode.ENFORCE) as rig:
        relayed, client = Relayed(monkeypatch), await rig.connect("broker-b/n0", headers_of("consumer"))
        poll = client.start("ReceiveMessage", receive_request(wait_s=20))
        await wait_until(lambda: relayed.links)
        relayed.links[0].close("test")
        await wait_until(lambda: len(relayed.links) == 2)
        await rig.ok("SendMessage", send_request(message_group="a"), who="producer")
        assert [each.system_properties.delivery_attempt for each in messages_in(await poll.responses())] == [1]


@pytest.mark.parametrize("how", ["link closes", "client leaves"])
async def test_a_busy_broker_pops_nothing_for_a_relayed_receive_that_has_ended(
    tmp_path: Path, monkeypatch: Any, how: str
) -> None:
    monkeypatch.setattr(relayed_calls, "WATCH_INTERVAL_S", 60.0)
    monkeypatch.setattr(Front, "disconnected", lambda *_: None)  # the broker has yet to get to this
    async with grpc_rig(tmp_path, groups=2, mode=AccessMode.ENFORCE) as rig:
        relayed, client = Relayed(monkeypatch), await rig.connect("broker-b/n0", headers_of("consumer"))
        await rig.receive("broker-b/n0", "consumer", wait_s=0)
        monkeypatch.setattr("broker.grpc.receive.SHARED_WAIT_MS", 20_000)
        poll = client.start("ReceiveMessage", receive_request(wait_s=20))
        await wait_until(lambda: len(rig.broker().pop_waits))
        if how == "link closes":
            relayed.links[-1].close("test")
            await wait_until(lambda: relayed.count("ReceiveMessage") == 3)
        else:
            monkeypatch.setattr(RelayedPoll, "cancel", lambda _self: None)  # it waits for its user's turn
            poll.cancel()
            await wait_until(lambda: relayed.count(CANCEL))
            poll = client.start("ReceiveMessage", receive_request(wait_s=20))
        await rig.ok("SendMessage", send_request(message_group="a"), who="producer")
        assert [each.system_properties.delivery_attempt for each in messages_in(await poll.responses())] == [1]


async def test_a_name_server_cancels_a_receive_after_another_user_has_joined_its_connection(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        client, front = await rig.connect(NAME_SERVER), await rig.front()
        poll = client.start("ReceiveMessage", receive_request(wait_s=20), headers=headers_of("consumer"))
        await wait_until(lambda: front.relayed.open)
        client.open("Telemetry", headers=headers_of("producer"))
        await rig.ok("QueryRoute", pb.QueryRouteRequest(topic={"name": T}), NAME_SERVER, "producer")
        poll.cancel()
        await wait_until(lambda: not front.relayed.open, limit=1)


async def test_unsigned_calls_at_a_name_server_do_not_get_the_turns_of_a_node(tmp_path: Path, monkeypatch: Any) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        relayed = Relayed(monkeypatch)
        await rig.call("SendMessage", send_request(), NAME_SERVER, NO_KEY)
        assert [link.turn for link in relayed.links] == [" unsigned"]


async def test_a_name_server_checks_the_signatures_of_streams_in_slices(tmp_path: Path, monkeypatch: Any) -> None:
    def slowly(*arguments: Any) -> Any:
        trio.lowlevel.current_clock().jump(SOFT_LIMIT_S / 4)
        steps.add()
        return identify(*arguments)

    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        client, steps = await rig.connect(NAME_SERVER, headers_of("consumer")), Steps()
        monkeypatch.setattr("namesrv.access_point.identify", slowly)
        for _ in range(50):
            client.open("Telemetry")
        await wait_until(lambda: steps.counts.total() == 50)
        assert max(steps.counts.values()) <= 10


async def test_a_name_server_begins_a_users_burst_of_calls_in_turns(tmp_path: Path, monkeypatch: Any) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        client, relayed = await rig.connect(NAME_SERVER, headers_of("consumer")), Relayed(monkeypatch)
        limit = 2 * USER_WAKEUPS_MAX
        with at_most_per_pass(limit, Relay, "brokers_for"), at_most_per_pass(limit, Connection, "ask"):
            await end_together(client, "ReceiveMessage", [receive_request().SerializeToString()] * 500)
            await wait_until(lambda: relayed.count("ReceiveMessage") == 500, limit=1)


@pytest.mark.parametrize("header", ["x-mq-language", "x-mq-client-id", DATE, AUTHORIZATION])
async def test_a_name_server_passes_on_only_the_start_of_a_long_header(
    tmp_path: Path, monkeypatch: Any, header: str | bytes
) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        headers = headers_of("producer")
        client, relayed = await rig.connect(NAME_SERVER, headers | {header: "x" * 12_000}), Relayed(monkeypatch)
        status = status_in(await client.call("SendMessage", send_request()))
        assert (status.code == pb.Code.OK) == (header == "x-mq-language")
        assert [call.sender.nbytes < LARGE_BYTES for call in relayed.read] == [True]


async def test_users_share_the_room_for_the_rights_of_streams(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr("namesrv.access_point.GRPC_SESSIONS_BYTES", 30_000, raising=False)
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        client, streams = await rig.connect(NAME_SERVER, headers_of("root")), []
        for _ in range(3):
            streams.append(wide_stream(client, 100))
            await trio.sleep(0.5)
        assert [stream.status is None for stream in streams] == [True, True, False]
        other = await rig.connect(NAME_SERVER, headers_of("producer"))
        assert (await open_telemetry(other).receive()).HasField("settings")
        streams[0].cancel()
        assert (await wide_stream(client, 100).receive()).HasField("settings")


async def test_the_rights_of_streams_are_rechecked_in_steps(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr("namesrv.access_point.RIGHTS_PER_STEP", 50, raising=False)
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        rig.set_users(user("wide", "Pub Topic:t*", f"Pub Topic:{T}"))
        client = await rig.connect(NAME_SERVER, headers_of("wide"))
        streams = [wide_stream(client, 50) for _ in range(5)]
        for stream in streams:
            assert (await stream.receive()).HasField("settings")
        steps, denial = Steps(), AccessControl.denial

        def counted(*arguments: Any) -> str | None:
            steps.add()
            return denial(*arguments)

        monkeypatch.setattr(AccessControl, "denial", counted)
        rig.set_users(user("wide", *(f"Pub Topic:t{n}" for n in range(49)), f"Pub Topic:{T}"))
        await wait_until(lambda: all(stream.status for stream in streams))
        assert max(steps.counts.values()) < 100


@pytest.mark.parametrize(("who", "turn"), [(NO_KEY, "(unsigned)"), ("producer", "producer")])
async def test_no_wide_route_is_built_in_the_turn_of_the_brokers_own_work(tmp_path: Path, who: str, turn: str) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        await rig.create_topic(T, 1_024)
        paused = rig.broker().loop.steps._paused
        with patch.object(paused, "add", wraps=paused.add) as add:
            await rig.ok("QueryRoute", pb.QueryRouteRequest(topic={"name": T}), who=who)
        assert {call.args[0] for call in add.call_args_list} == {turn}


@pytest.mark.parametrize(
    ("padding", "slots"), [({}, 1), ({"x-mq-client-id": "\U0001f600" + "a" * 900}, 5), ({DATE: "0" * 1_000}, 3)]
)
async def test_a_waiting_receive_counts_with_its_headers(tmp_path: Path, padding: dict, slots: int) -> None:
    async with grpc_rig(tmp_path) as rig:
        waits, client = rig.broker().pop_waits, await rig.connect(rig.leader, padding)
        client.start("ReceiveMessage", receive_request())
        await wait_until(lambda: len(waits))
        assert waits._slots.total == slots


@pytest.mark.parametrize(("who", "passed_on"), [("producer", 128), ("", 200)])
def test_few_small_sends_of_one_user_are_passed_on_at_once(who: str, passed_on: int) -> None:
    backlog = Backlog({}, lambda _rpc: None)
    for _ in range(200):
        backlog.add(Mock(method="SendMessage", body=b"x", header_bytes=50, principal=Principal(who, "")), 0.0)
    assert len(backlog.queued) == passed_on
