"""Every message reaches its group, whatever kind of consumer the group has and however that changes."""

from __future__ import annotations

import json

import pytest
import trio

import quorate
from broker.consume.lag import add_consumed_topics, queue_lags
from broker.pop.lease_service import EVIDENCE_WAIT_S
from quorate.grpc import messages as pb
from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.broker.node_rig import send_ext
from tests.support.broker.processor_rig import position_of
from tests.support.broker.secured import G, T, U, heartbeat
from tests.support.grpc.consumers import (
    HEARTBEAT,
    bodies,
    change_request,
    consumer,
    dead_letter_request,
    push_receive,
    send_bodies,
)
from tests.support.grpc.rig import ack_request, grpc_rig, open_telemetry, send_request, status_in

both_orders = pytest.mark.parametrize("is_ordered", [False, True], ids=["unordered", "ordered"])
TERMINATE = pb.NotifyClientTerminationRequest(group=pb.Resource(name=G))


async def drain(rig, **request):
    """Receive and acknowledge until a long poll finds nothing, and return the messages."""
    received = []
    while messages := await rig.receive(**request):
        for message in messages:
            await rig.ok("AckMessage", ack_request(message))
        received += messages
    return received


def lag_of(rig):
    broker = rig.broker()
    list(add_consumed_topics(broker.state, broker.clients, G, topics := set()))
    return sum(
        queue.lag for topic in topics for queue in queue_lags(broker.state, broker.clients, G, topic, {topic: 0})
    )


async def send_to(rig, queue, body=b"m", topic=T, properties=""):
    ext = {**send_ext(queue, topic=topic), "i": properties}
    return await rig.remoting.call(rig.cluster.address(rig.leader), RequestCode.SEND_MESSAGE_V2, ext, body)


@pytest.fixture
def old_queues(monkeypatch):
    """No queue counts as new, as if its first message had expired."""
    monkeypatch.setattr("broker.pop.select.is_new_queue", lambda *_: False)


@pytest.mark.usefixtures("old_queues")
@pytest.mark.parametrize("nodes", [1, 3], ids=["same leader", "next leader"])
async def test_a_group_starts_in_all_queues_at_its_first_receive(tmp_path, nodes):
    async with grpc_rig(tmp_path, nodes) as rig:
        for number in range(8):
            await send_to(rig, number % 4, b"old")
        await rig.ok("AckMessage", ack_request((await rig.receive(batch_size=1))[0]))
        if nodes > 1:
            await rig.cluster.kill(rig.leader)
            await rig.find_leader()
        await rig.create_topic(queues=6)
        for number in range(42):
            await send_to(rig, number % 6, b"new")
        assert lag_of(rig) == 42 + 3
        assert sorted(bodies(await drain(rig))) == [b"new"] * 42 + [b"old"] * 3


@both_orders
async def test_a_receive_that_a_frozen_node_has_delayed_confirms_no_response(tmp_path, is_ordered):
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        client = await consumer(rig, "c")
        client.ignore_pings()
        await send_bodies(rig, b"1")
        lost = await push_receive(client)
        await send_bodies(rig, b"2", b"3")
        await trio.sleep(3 + 3)  # the call's timeout, and then the time until its node resumes
        assert await push_receive(client) == lost
        await rig.ok("AckMessage", ack_request(lost[0]))
        assert bodies(await push_receive(client)) == [b"2", b"3"]


@both_orders
async def test_a_lost_response_is_made_up_for_after_the_group_has_changed_its_order(tmp_path, is_ordered):
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        client = await consumer(rig, "c")
        await send_bodies(rig, b"1")
        await push_receive(client, attempt_id="lost")
        await rig.create_group(consumeMessageOrderly=not is_ordered)
        (again,) = await push_receive(client, 3, attempt_id="lost")
        assert (again.body, again.system_properties.delivery_attempt) == (b"1", 1)
        await rig.ok("AckMessage", ack_request(again))
        assert lag_of(rig) == 0


@both_orders
async def test_a_lease_ends_without_evidence_that_its_response_arrived(tmp_path, is_ordered):
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        await send_bodies(rig, b"1")
        silent, other = await consumer(rig, "silent"), await consumer(rig, "other")
        silent.ignore_pings()
        (lost,) = await push_receive(silent)
        await silent.call("Heartbeat", HEARTBEAT)
        await trio.sleep(EVIDENCE_WAIT_S - 5)
        assert await push_receive(other, 3) == []
        (again,) = await push_receive(other, 5)
        assert again.system_properties.delivery_attempt == 1
        assert status_in(await rig.call("AckMessage", ack_request(lost))).code == pb.Code.INVALID_RECEIPT_HANDLE
        for _ in range(2):
            await rig.ok("AckMessage", ack_request(again))
        assert lag_of(rig) == 0


async def test_an_acknowledgement_with_a_replaced_handle_does_not_succeed(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1", b"2")
        changed, other = await rig.receive()
        await rig.ok("ChangeInvisibleDuration", change_request(changed, 60))
        assert status_in(await rig.call("AckMessage", ack_request(changed))).code == pb.Code.INVALID_RECEIPT_HANDLE
        await rig.ok("AckMessage", ack_request(other))
        assert lag_of(rig) == 1


@both_orders
async def test_a_clean_shutdown_costs_no_attempt(tmp_path, is_ordered):
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered, retryMaxTimes=2)
        await send_bodies(rig, *[b"m"] * 20)
        for number in range(5):
            client = await consumer(rig, f"c{number}", rig.follower)
            messages = await push_receive(client, 5)
            assert [message.system_properties.delivery_attempt for message in messages] == [1] * (20 - number)
            await rig.ok("AckMessage", ack_request(messages[0]))
            await client.call("NotifyClientTermination", TERMINATE)
        assert len(await drain(rig)) == 15


@both_orders
async def test_a_clean_shutdown_costs_no_attempt_if_the_leader_has_missed_the_heartbeats(
    tmp_path, monkeypatch, is_ordered
):
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        await send_bodies(rig, b"1")
        client = await consumer(rig, "c", rig.follower)
        with monkeypatch.context() as patch:
            patch.setattr("broker.consume.sessions.broadcast", lambda _raft, _payload: None)
            assert bodies(await push_receive(client)) == [b"1"]
        assert not rig.broker().sessions.is_alive("c")
        await client.call("NotifyClientTermination", TERMINATE)
        assert [message.system_properties.delivery_attempt for message in await drain(rig)] == [1]


async def test_a_clean_shutdown_costs_no_attempt_if_all_reports_of_the_follower_are_lost(tmp_path, monkeypatch):
    async with grpc_rig(tmp_path, 3) as rig:
        await send_bodies(rig, b"1")
        monkeypatch.setattr("broker.consume.sessions.broadcast", lambda _raft, _payload: None)
        client = await consumer(rig, "c", rig.follower)
        assert bodies(await push_receive(client)) == [b"1"]
        assert status_in(await client.call("NotifyClientTermination", TERMINATE)).code == pb.Code.OK
        assert [message.system_properties.delivery_attempt for message in await drain(rig)] == [1]


@both_orders
async def test_resent_dead_letters_reach_grpc_consumers(tmp_path, is_ordered):
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        await send_bodies(rig, b"1", b"2", b"3")
        for message in await rig.receive():
            await rig.ok("ForwardMessageToDeadLetterQueue", dead_letter_request(message))
        async with quorate.connect("{}:{}".format(*rig.name_server.address)) as mq:
            assert await mq.admin.resend_dead_letters(G) == 3
        received = await drain(rig)
        assert sorted((each.body, each.topic.name) for each in received) == [(b"1", T), (b"2", T), (b"3", T)]
        assert lag_of(rig) == 0


async def test_retries_of_a_pull_consumer_reach_the_grpc_consumer_that_takes_over(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        address, beat = rig.cluster.address(rig.leader), heartbeat("classic", {G: [T, f"%RETRY%{G}"]})
        await rig.remoting.call(address, beat.code, {}, json.dumps(beat.body).encode())
        for _ in range(5):
            position = position_of(await send_to(rig, 0))
            ext = {"group": G, "offset": position, "delayLevel": 1}
            await rig.remoting.call(address, RequestCode.CONSUMER_SEND_MSG_BACK, ext)
        ext = {"consumerGroup": G, "topic": T, "queueId": 0, "commitOffset": 5}
        await rig.remoting.call(address, RequestCode.UPDATE_CONSUMER_OFFSET, ext)
        assert await rig.receive() == [], "the pull consumer is still there to take them"
        rig.remoting.close(address)
        assert [message.system_properties.delivery_attempt for message in await drain(rig)] == [2] * 5
        assert lag_of(rig) == 0


async def test_a_retry_that_no_pop_could_read_becomes_a_dead_letter(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        response = await send_to(rig, 0, topic=f"%RETRY%{G}", properties="RETRY_TOPIC\x01elsewhere\x02")
        assert response.code == ResponseCode.SUCCESS
        assert await rig.receive() == []
        assert (lag_of(rig), rig.broker().state.queues.max_offset(f"%DLQ%{G}", 0)) == (0, 1)


async def test_retries_reach_a_group_that_has_become_ordered(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1", b"2")
        for message in await rig.receive():
            await rig.ok("ChangeInvisibleDuration", change_request(message, 1))
        await rig.create_group(consumeMessageOrderly=True)
        assert sorted(bodies(await drain(rig, batch_size=1))) == [b"1", b"2"]


async def test_the_lag_covers_the_topics_of_all_members(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        await rig.create_topic(U)
        for topic, count in ((T, 3), (U, 5)):
            for _ in range(count):
                await send_to(rig, 0, topic=topic)
        clients = {topic: await consumer(rig, topic) for topic in (T, U)}
        for topic, client in clients.items():
            await open_telemetry(client, topic, G).receive()
        for client in clients.values():
            await client.call("Heartbeat", HEARTBEAT)
            assert lag_of(rig) == 8
        await clients[U].call("NotifyClientTermination", TERMINATE)
        assert lag_of(rig) == 3


async def test_a_retry_keeps_its_priority(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        await rig.create_topic(attributes="+message.type=PRIORITY")
        for priority, count in ((0, 30), (3, 1)):
            for _ in range(count):
                await rig.ok("SendMessage", send_request(priority=priority, message_type=pb.MessageType.PRIORITY))
            for message in await rig.receive():
                await rig.ok("ChangeInvisibleDuration", change_request(message, 5))
        await rig.ok("SendMessage", send_request(priority=2, message_type=pb.MessageType.PRIORITY))
        await trio.sleep(6)
        assert [message.system_properties.priority for message in await drain(rig, batch_size=2)] == [3, 2] + [0] * 30


async def test_a_committed_message_can_be_sent_on_with_the_properties_that_it_has(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        request = send_request(message_type=pb.MessageType.TRANSACTION)
        request.messages[0].user_properties["order"] = "7"
        [entry] = (await rig.ok("SendMessage", request)).entries
        commit = pb.EndTransactionRequest(
            topic=pb.Resource(name=T), transaction_id=entry.transaction_id, resolution=pb.TransactionResolution.COMMIT
        )
        await rig.ok("EndTransaction", commit)
        [committed] = await rig.receive()
        request = send_request(U)
        request.messages[0].user_properties.update(committed.user_properties)
        await rig.ok("SendMessage", request)
        [plain] = await rig.receive(topic=U)
        assert plain.user_properties == {"order": "7"}
        assert plain.system_properties.message_type == pb.MessageType.NORMAL


async def test_a_simple_consumer_does_not_wait_in_one_raft_group_while_another_has_messages(tmp_path):
    async with grpc_rig(tmp_path, groups=2) as rig:
        route = await rig.ok("QueryRoute", pb.QueryRouteRequest(topic=pb.Resource(name=T)))
        assert [queue.broker.name for queue in route.message_queues] == ["broker-a", "broker-b"] * 4
        await send_to(rig, 0)
        started = trio.current_time()
        assert await rig.receive(broker="broker-b", wait_s=8) == []
        assert len(await rig.receive(broker="broker-a", wait_s=8)) == 1
        assert trio.current_time() - started < 2


async def test_an_ordered_queue_that_was_removed_with_a_message_in_flight_continues_when_it_returns(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        client = await consumer(rig, "c")
        assert await push_receive(client) == []
        await rig.admin(RequestCode.SEND_MESSAGE_V2, {**send_ext(topic=T), "e": 3}, b"1")
        (held,) = await push_receive(client)
        await rig.create_topic(queues=3)
        await rig.ok("AckMessage", ack_request(held))
        await rig.create_topic(queues=4)
        await rig.admin(RequestCode.SEND_MESSAGE_V2, {**send_ext(topic=T), "e": 3}, b"2")
        assert bodies(await push_receive(client)) == [b"2"]
