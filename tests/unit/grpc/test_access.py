"""Every RPC is served only for users with the right, on every kind of node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
import trio
from attrs import evolve

from broker.peer_messages import GRPC_CALLS
from quorate.access.config import AccessMode
from quorate.access.control import LocalUsers
from quorate.access.model import Action, Resource, Rule
from quorate.grpc import messages as pb
from quorate.grpc.http2 import GrpcCode
from quorate.grpc.signature import AUTHORIZATION, DATE, sign
from tests.support.broker.secured import NO_KEY, WRONG_KEY, G, H, T, U, user
from tests.support.env import wait_until
from tests.support.grpc.client import GrpcError
from tests.support.grpc.rig import (
    NAME_SERVER,
    GrpcRig,
    ack_request,
    consumer_settings,
    grpc_rig,
    headers_of,
    producer_settings,
    receive_request,
    send_request,
    status_in,
)
from tests.support.security import access_config

ENFORCE = AccessMode.ENFORCE
OK, UNAUTHORIZED, FORBIDDEN = pb.Code.OK, pb.Code.UNAUTHORIZED, pb.Code.FORBIDDEN
USERS = ("producer", "consumer", "other", "topic-owner", "group-owner")
TOPIC, GROUP = pb.Resource(name=T), pb.Resource(name=G)
STREAM_ERRORS = {GrpcCode.UNAUTHENTICATED: UNAUTHORIZED, GrpcCode.PERMISSION_DENIED: FORBIDDEN}


async def code_of(rig: GrpcRig, method: str, request: Any, at: str, who: str) -> int:
    """Make a call, and return its status code. A Telemetry stream is closed after the first response."""
    if method != "Telemetry":
        status = status_in(await rig.call(method, request, at, who))
        assert "-secret" not in status.message
        return int(status.code)
    stream = (await rig.client(at)).open(method, headers=headers_of(who))
    stream.send(request)
    try:
        return int((await stream.receive()).status.code)
    except GrpcError as error:
        return STREAM_ERRORS[GrpcCode(error.code)]
    finally:
        stream.cancel()


async def effects(rig: GrpcRig) -> object:
    """Return a value that changes when a call stores, registers or holds anything."""
    await wait_until(
        lambda: not any(each.state.offsets.delta_size for each in rig.brokers()), what="the logging of buffered offsets"
    )
    await wait_until(lambda: len({each.clients.changes for each in rig.brokers()}) == 1, what="reports of new clients")
    await rig.settle()
    return [(each.raft.end_position, each.clients.changes, len(each.pop_waits)) for each in rig.brokers()]


async def received(rig: GrpcRig) -> Any:
    await rig.ok("SendMessage", send_request(), who="root")
    return (await rig.receive(who="root"))[-1]


async def to_receive(rig: GrpcRig) -> Any:
    await rig.ok("SendMessage", send_request(), who="root")
    return receive_request()


async def to_ack(rig: GrpcRig) -> Any:
    return ack_request(await received(rig))


async def to_postpone(rig: GrpcRig) -> Any:
    handle, duration = (await received(rig)).system_properties.receipt_handle, pb.Duration(seconds=600)
    return pb.ChangeInvisibleDurationRequest(
        topic=TOPIC, group=GROUP, receipt_handle=handle, invisible_duration=duration
    )


async def to_give_up(rig: GrpcRig) -> Any:
    handle = (await received(rig)).system_properties.receipt_handle
    return pb.ForwardMessageToDeadLetterQueueRequest(topic=TOPIC, group=GROUP, receipt_handle=handle)


async def to_commit(rig: GrpcRig) -> Any:
    sent = await rig.ok("SendMessage", send_request(message_type=pb.MessageType.TRANSACTION), who="root")
    transaction_id, resolution = sent.entries[0].transaction_id, pb.TransactionResolution.COMMIT
    return pb.EndTransactionRequest(topic=TOPIC, transaction_id=transaction_id, resolution=resolution)


async def to_recall(rig: GrpcRig) -> Any:
    due = pb.Timestamp(seconds=rig.env.clock.wall_ms() // 1000 + 3600)
    request = send_request(message_type=pb.MessageType.DELAY, delivery_timestamp=due)
    sent = await rig.ok("SendMessage", request, who="root")
    return pb.RecallMessageRequest(topic=TOPIC, recall_handle=sent.entries[0].recall_handle)


def fixed(build: Callable[[], Any]) -> Callable[[GrpcRig], Awaitable[Any]]:
    async def request(_rig: GrpcRig) -> Any:
        return build()

    return request


class Example(NamedTuple):
    method: str
    allowed: str
    build: Callable[[GrpcRig], Awaitable[Any]]


PUBLISHERS = "producer topic-owner"
MEMBERS = "consumer group-owner"
BY_REFERENCE = (
    Example("EndTransaction", PUBLISHERS, to_commit),
    Example("RecallMessage", PUBLISHERS, to_recall),
    Example("AckMessage", "consumer", to_ack),
    Example("ChangeInvisibleDuration", "consumer", to_postpone),
    Example("ForwardMessageToDeadLetterQueue", "consumer", to_give_up),
)
"""The RPCs that refer to a stored message by a handle or an id."""
EXAMPLES = (
    Example("QueryRoute", " ".join(USERS), fixed(lambda: pb.QueryRouteRequest(topic=TOPIC))),
    Example("QueryAssignment", "consumer", fixed(lambda: pb.QueryAssignmentRequest(topic=TOPIC, group=GROUP))),
    Example("Telemetry", PUBLISHERS, fixed(producer_settings)),
    Example("Telemetry", "consumer", fixed(consumer_settings)),
    Example("Heartbeat", " ".join(USERS), fixed(pb.HeartbeatRequest)),
    Example("Heartbeat", MEMBERS, fixed(lambda: pb.HeartbeatRequest(group=GROUP))),
    Example("NotifyClientTermination", MEMBERS, fixed(lambda: pb.NotifyClientTerminationRequest(group=GROUP))),
    Example("SendMessage", PUBLISHERS, fixed(send_request)),
    Example("ReceiveMessage", "consumer", to_receive),
    Example("ConfirmReceive", "consumer", fixed(receive_request)),
    *BY_REFERENCE,
)


@pytest.mark.parametrize("place", ["leader", pytest.param("follower", marks=pytest.mark.chaos), "name server"])
async def test_only_users_with_the_right_are_served(tmp_path: Path, place: str) -> None:
    access = access_config(tmp_path, open_routes=False)
    async with grpc_rig(tmp_path, 3 if place == "follower" else 1, mode=ENFORCE, access=access) as rig:
        at = NAME_SERVER if place == "name server" else rig.follower
        assert {example.method for example in EXAMPLES} == set((await rig.front()).handlers.methods)
        for method, allowed, build in EXAMPLES:
            request = await build(rig)
            before = await effects(rig)
            for who in (NO_KEY, WRONG_KEY, "unknown"):
                assert await code_of(rig, method, request, at, who) == UNAUTHORIZED, (method, who)
            for who in USERS:
                if who not in allowed.split():
                    assert await code_of(rig, method, request, at, who) == FORBIDDEN, (method, who)
            assert await effects(rig) == before, method
            for number, who in enumerate(allowed.split()):
                request = await build(rig) if number else request
                assert await code_of(rig, method, request, at, who) == OK, (method, who)


async def test_a_handle_works_only_with_its_own_topic_and_group(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=ENFORCE) as rig:
        await rig.create_topic(U)
        await rig.create_group(H)
        rig.set_users(user("neighbour", f"All Topic:{T}", f"All Group:{H}"))
        for method, allowed, build in BY_REFERENCE:
            request = await build(rig)
            for who, topic in (("other", U), ("neighbour", T)):
                stolen = type(request).FromString(request.SerializeToString())
                stolen.topic.name = topic
                if hasattr(stolen, "group"):
                    stolen.group.name = H
                elif who == "neighbour":
                    continue
                state = rig.broker().state
                await effects(rig)
                before = state.tables.put_messages, list(state.tables.pop.snapshot())
                code = await code_of(rig, method, stolen, "", who)
                assert code != OK or hasattr(stolen, "group"), method
                assert (state.tables.put_messages, list(state.tables.pop.snapshot())) == before, (method, who)
            assert await code_of(rig, method, request, "", allowed.split()[0]) == OK, method


async def test_every_message_of_a_batch_and_every_topic_of_the_settings_needs_the_right(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=ENFORCE) as rig:
        batch, settings = send_request(), producer_settings()
        batch.MergeFrom(send_request(U))
        settings.MergeFrom(producer_settings(U))
        assert await code_of(rig, "SendMessage", batch, "", "producer") == FORBIDDEN
        assert await code_of(rig, "Telemetry", settings, "", "producer") == FORBIDDEN


async def test_open_routes_need_no_key_and_authenticate_no_user(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=ENFORCE) as rig:
        for at in (rig.leader, NAME_SERVER):
            for who in (NO_KEY, WRONG_KEY):
                assert await code_of(rig, "QueryRoute", pb.QueryRouteRequest(topic=TOPIC), at, who) == OK
                assert await code_of(rig, "Heartbeat", pb.HeartbeatRequest(), at, who) == UNAUTHORIZED
        assert not any(connection.is_authenticated for connection in (await rig.front()).connections)


async def test_signatures_are_read_as_the_stock_clients_write_them(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=ENFORCE) as rig:
        client, (signed, date) = await rig.client(), sign("root", "root-secret", b"20261226T024301Z")
        head, _, digest = signed.rpartition(b"=")
        for authorization, sent_date, expected in (
            (signed, date, OK),
            (signed, b"20261226T024302Z", UNAUTHORIZED),
            (head + b"=" + digest.lower(), date, OK),
            (head + b"=", date, UNAUTHORIZED),
            (signed.replace(b"=root", b"=root//Rocketmq"), date, OK),
            (signed.replace(b"=root", b"="), date, UNAUTHORIZED),
            (sign("root", "root-secret", b"").authorization, None, UNAUTHORIZED),
            (sign("nobody", "", date).authorization, date, UNAUTHORIZED),
            (b"\xff =,=", date, UNAUTHORIZED),
        ):
            headers = {AUTHORIZATION: authorization, DATE: sent_date}
            assert status_in(await client.call("Heartbeat", pb.HeartbeatRequest(), headers=headers)).code == expected


async def test_a_client_id_belongs_to_its_first_user(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=ENFORCE) as rig:
        await rig.ok("Heartbeat", pb.HeartbeatRequest(), who="consumer")
        headers = {**headers_of("other"), "x-mq-client-id": headers_of("consumer")["x-mq-client-id"]}
        request = pb.NotifyClientTerminationRequest()
        status = status_in(await (await rig.client()).call("NotifyClientTermination", request, headers=headers))
        assert status.code == FORBIDDEN and "client id" in status.message


async def test_the_leader_checks_again_with_the_address_of_the_client(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3, mode=ENFORCE) as rig:
        await rig.ok("SendMessage", send_request(), rig.follower, "producer")
        (connection,) = (await rig.front(rig.follower)).connections
        connection.peer = "10.1.2.3", 4000
        rule = Rule(Resource.parse(f"Topic:{T}"), Action.PUB, sources=("10.0.0.0/8",))
        rig.set_users(user("remote", rules=(rule,)))
        assert await code_of(rig, "SendMessage", send_request(), rig.leader, "remote") == FORBIDDEN
        assert await code_of(rig, "SendMessage", send_request(), rig.follower, "remote") == OK
        rig.set_users(user("remote"), at=rig.leader)
        assert await code_of(rig, "SendMessage", send_request(), rig.follower, "remote") == FORBIDDEN
        event = rig.broker().access_control.audit.recent[-1]
        assert (event.outcome, event.user, event.host) == ("rejected", "remote", "10.1.2.3")


async def test_a_cached_signature_ends_with_its_key(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=ENFORCE) as rig:
        await rig.ok("Heartbeat", pb.HeartbeatRequest(), who="producer")
        rig.set_users(evolve(user("producer"), secret="rotated-secret"))
        assert await code_of(rig, "Heartbeat", pb.HeartbeatRequest(), "", "producer") == UNAUTHORIZED


async def test_waiting_calls_end_when_their_right_is_withdrawn(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3, mode=ENFORCE) as rig:
        at, headers = rig.follower, headers_of("consumer")
        client, front = await rig.client(at), await rig.front(at)
        stream = client.open("Telemetry", headers=headers)
        stream.send(consumer_settings())
        await stream.receive()
        poll = client.start("ReceiveMessage", receive_request(wait_s=20), headers=headers)
        await wait_until(lambda: len(rig.broker().pop_waits) == 1)
        rig.set_users(user("consumer", f"Sub Group:{G}"), at=at)
        with trio.fail_after(1):
            assert status_in(await poll.responses()).code == FORBIDDEN
            with pytest.raises(GrpcError, match="no permission"):
                await stream.receive()

        for name in [name for name in rig.cluster.nodes if name != at]:
            await rig.cluster.kill(name)
        await wait_until(lambda: rig.broker(at).raft.leader_id is None)
        held = client.start("SendMessage", send_request(), headers=headers_of("producer"), timeout=3)
        await wait_until(lambda: front.forwarder.backlog.queued)
        control = rig.broker(at).access_control
        control.set_local(LocalUsers(control.local.users, blocked=frozenset({"producer"})))
        assert status_in(await held.responses()).code == FORBIDDEN


async def test_a_call_in_flight_is_not_retried_after_its_right_was_withdrawn(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3, mode=ENFORCE) as rig:
        at, front = rig.follower, await rig.front(rig.follower)
        rig.broker().loop.peer_messages.subscribe(lambda _peer, _payload: None, GRPC_CALLS)
        stream = (await rig.client(at)).start("SendMessage", send_request(), headers=headers_of("producer"))
        await wait_until(lambda: front.forwarder.backlog.in_flight)
        rig.set_users(evolve(user("producer", f"Pub Topic:{T}"), secret="rotated-secret"))
        await rig.cluster.kill(rig.leader)
        assert "outcome unknown" in status_in(await stream.responses()).message


async def test_audit_mode_serves_and_records(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.AUDIT) as rig:
        totals = rig.broker().access_control.audit.totals
        for who in (NO_KEY, NO_KEY, WRONG_KEY, "consumer"):
            before = totals["would_reject"]
            await rig.ok("SendMessage", send_request(), who=who)
            assert (totals["would_reject"], totals["rejected"]) == (before + 1, 0), who


async def test_a_broker_without_the_access_table_asks_for_a_retry(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=ENFORCE) as rig:
        rig.broker().access_control.table = None
        assert await code_of(rig, "SendMessage", send_request(), "", "from-the-table") == pb.Code.HA_NOT_AVAILABLE


async def test_one_users_waiting_receives_leave_room_for_the_forwarded_calls_of_another(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3, mode=ENFORCE) as rig:
        client, front = await rig.client(rig.follower), await rig.front(rig.follower)
        with patch("broker.grpc.backlog.CALLS_MAX", 16):
            for _ in range(20):
                client.start("ReceiveMessage", receive_request(wait_s=20), headers=headers_of("consumer"))
            await wait_until(lambda: len(front.forwarder.backlog.in_flight) == 16)
            assert await code_of(rig, "SendMessage", send_request(), rig.follower, "producer") == OK
