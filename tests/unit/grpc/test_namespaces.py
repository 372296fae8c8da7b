"""Clients in different namespaces share nothing, and use the stored names that remoting clients use."""

from __future__ import annotations

import pytest

from quorate.access.config import AccessMode
from quorate.grpc import messages as pb
from quorate.grpc.namespaces import qualified_name
from quorate.remoting.names import local_name
from tests.support.broker.secured import G, T, U
from tests.support.grpc.consumers import bodies, change_request, dead_letter_request
from tests.support.grpc.rig import (
    NAME_SERVER,
    ack_request,
    consumer_settings,
    grpc_rig,
    messages_in,
    producer_settings,
    receive_request,
    send_request,
    status_in,
    within,
)


async def receive(rig, namespace, at="", **request):
    return messages_in(await rig.call("ReceiveMessage", within(namespace, receive_request(**request)), at))


@pytest.mark.parametrize(
    ("namespace", "name", "stored"),
    [("", "t", "t"), ("live", "t", "live%t"), ("live", "%DLQ%g", "%DLQ%live%g"), ("live", "test%t", "live%test%t")],
)
def test_a_namespace_is_a_prefix_of_the_stored_name(namespace, name, stored):
    for given in (name, stored):
        assert qualified_name(pb.Resource(resource_namespace=namespace, name=given)) == stored
    assert local_name(stored, namespace) == name


async def test_clients_in_different_namespaces_get_only_their_own_messages(tmp_path):
    async with grpc_rig(tmp_path, 3) as rig:
        for namespace in ("live", "test"):
            await rig.ok("SendMessage", within(namespace, send_request(body=namespace.encode())), rig.follower)
        assert await receive(rig, "", wait_s=0) == []
        for namespace in ("test", "live"):
            topic = pb.Resource(resource_namespace=namespace, name=T)
            route = await rig.ok("QueryRoute", pb.QueryRouteRequest(topic=topic), NAME_SERVER)
            assert all(queue.topic == topic for queue in route.message_queues)
            [message] = await receive(rig, namespace, rig.follower)
            assert (message.topic, message.body) == (topic, namespace.encode())
            renewed = await rig.ok("ChangeInvisibleDuration", within(namespace, change_request(message, 60)))
            message.system_properties.receipt_handle = renewed.receipt_handle
            await rig.ok("AckMessage", within(namespace, ack_request(message)))
            assert f"{namespace}%{T}" in rig.broker().state.offsets.topics_of(f"{namespace}%{G}")


async def test_a_consumer_may_name_its_namespace_only_in_a_header(tmp_path):
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.ok("SendMessage", within("live", send_request()))
        client = await rig.connect(rig.follower)
        for namespace, expected in [("test", []), ("live", [b"payload"])]:
            headers = {"x-mq-namespace": namespace}
            responses = await client.call("ReceiveMessage", receive_request(wait_s=0), headers=headers)
            assert bodies(messages_in(responses)) == expected


async def test_dead_letters_stay_in_their_namespace(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        await rig.ok("SendMessage", within("live", send_request()))
        [message] = await receive(rig, "live")
        await rig.ok("ForwardMessageToDeadLetterQueue", within("live", dead_letter_request(message)))
        assert rig.broker().state.topics.get(f"%DLQ%live%{G}") is not None
        [letter] = await receive(rig, "live", topic=f"%DLQ%{G}", group="reader")
        assert (letter.topic.name, letter.system_properties.dead_letter_queue.topic) == (f"%DLQ%{G}", T)


async def test_a_transaction_is_checked_and_committed_in_its_namespace(tmp_path):
    async with grpc_rig(tmp_path, transaction_timeout_ms=100, transaction_check_interval_ms=100) as rig:
        stream = (await rig.client()).open("Telemetry")
        stream.send(within("live", producer_settings()))
        await stream.receive()
        await rig.ok("SendMessage", within("live", send_request(message_type=pb.MessageType.TRANSACTION)))
        check = (await stream.receive()).recover_orphaned_transaction_command
        assert check.message.topic == pb.Resource(resource_namespace="live", name=T)
        commit = pb.EndTransactionRequest(
            topic=check.message.topic, transaction_id=check.transaction_id, resolution=pb.TransactionResolution.COMMIT
        )
        await rig.ok("EndTransaction", commit)
        assert bodies(await receive(rig, "live")) == [b"payload"]


async def test_rights_on_a_topic_do_not_extend_to_a_namespace(tmp_path):
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        for method, request, who in [
            ("SendMessage", send_request(), "producer"),
            ("ReceiveMessage", receive_request(), "consumer"),
        ]:
            await rig.ok(method, request, who=who)
            status = status_in(await rig.call(method, within("live", request), who=who))
            assert (status.code, "live%" in status.message) == (pb.Code.FORBIDDEN, True)


async def test_namespaces_can_be_ignored_as_in_earlier_releases(tmp_path):
    async with grpc_rig(tmp_path, grpc_namespaces=False) as rig:
        await rig.ok("SendMessage", within("live", send_request()))
        [message] = await receive(rig, "test")
        await rig.ok("AckMessage", ack_request(message))
        assert rig.broker().state.topics.get(f"live%{T}") is None


async def test_a_namespace_that_hides_an_existing_topic_is_logged(tmp_path, monkeypatch):
    async with grpc_rig(tmp_path) as rig:
        warned = []
        monkeypatch.setattr(type(rig.broker().log), "warning", lambda _log, _event, **fields: warned.append(fields))
        for namespace, topic in [("", T), ("live", U), ("live", T)]:
            stream = (await rig.client()).open("Telemetry")
            stream.send(within(namespace, consumer_settings(topic)))
            await stream.receive()
        assert [fields["topic"] for fields in warned] == [f"live%{T}"]
