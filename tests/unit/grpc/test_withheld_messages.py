"""A receive's response may omit popped messages. Neither they nor the others may then stay hidden under its lease."""

import zlib
from unittest.mock import patch

import pytest
import trio

from broker.pop.lease_service import RESENDS_MAX
from broker.pop.memory import ResponseMemory
from quorate.grpc import messages as pb
from quorate.remoting.codes import RequestCode
from quorate.remoting.message import SYSFLAG_COMPRESSED
from tests.support.broker.node_rig import send_ext
from tests.support.broker.secured import T
from tests.support.env import wait_until
from tests.support.grpc.consumers import HEARTBEAT, bodies, change_request, consumer, push_receive, send_bodies
from tests.support.grpc.rig import ack_request, grpc_rig, messages_in, receive_request, send_request

TOO_MANY = [b"%d" % number for number in range(6)]


async def send_too_many_for_one_response(rig):
    assert await push_receive(await consumer(rig, "c")) == []
    ext = {**send_ext(topic=T), "f": SYSFLAG_COMPRESSED}
    for body in TOO_MANY:
        await rig.admin(RequestCode.SEND_MESSAGE_V2, ext, zlib.compress(body + bytes(1_100_000)))


async def finish_all(client, **options):
    """Act as a push consumer for a minute, and return the beginning of each body."""
    got, end = [], trio.current_time() + 60
    while trio.current_time() < end:
        await client.call("Heartbeat", HEARTBEAT)
        for message in await push_receive(client, 10, attempt_id=str(trio.current_time()), **options):
            got.append(message.body[:4].rstrip(b"\0"))
            await client.call("AckMessage", ack_request(message))
    return got


@pytest.mark.parametrize("is_leader_lost", [False, True])
async def test_a_lost_response_that_was_cut_is_repeated(tmp_path, is_leader_lost):
    async with grpc_rig(tmp_path, 3) as rig:
        await send_too_many_for_one_response(rig)
        first = await consumer(rig, "c")
        assert 0 < len(await push_receive(first)) < len(TOO_MANY)
        first.close()
        if is_leader_lost:
            await rig.cluster.kill(rig.leader)
            await rig.find_leader()
        assert sorted(await finish_all(await consumer(rig, "c"))) == TOO_MANY


async def test_a_lost_response_with_a_colliding_tag_is_repeated(tmp_path):
    wanted = pb.FilterExpression(type=pb.FilterType.TAG, expression="Aa")
    async with grpc_rig(tmp_path) as rig:
        assert await push_receive(await consumer(rig, "c")) == []
        for tag in ("Aa", "BB", "Aa"):
            await rig.ok("SendMessage", send_request(body=tag.encode(), tag=tag, message_group="one"))
        first = await consumer(rig, "c")
        assert len(await push_receive(first, filter_expression=wanted)) == 2
        first.close()
        assert await finish_all(await consumer(rig, "c"), filter_expression=wanted) == [b"Aa", b"Aa"]


async def test_omitted_messages_arrive_although_a_transfer_has_rejected_their_release(tmp_path):
    async with grpc_rig(tmp_path, 3) as rig:
        await send_too_many_for_one_response(rig)
        client, broker = await consumer(rig, "c"), rig.broker()

        async def transfer():
            await wait_until(lambda: broker.state.tables.pop.opening, every=0.00002)
            await broker.raft.transfer_and_wait(rig.follower)

        rig.nursery.start_soon(transfer)
        assert sorted(await finish_all(client)) == TOO_MANY


async def test_an_ordered_queue_continues_after_a_dead_letter_could_not_be_stored(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=True, retryMaxTimes=0)
        await send_bodies(rig, b"bad")
        crashing = await consumer(rig, "crashing")
        assert [bodies(await push_receive(crashing)) for _ in range(2)] == [[b"bad"], []]
        await send_bodies(rig, b"next")
        crashing.close()
        await trio.sleep(40)
        await rig.admin(RequestCode.UPDATE_BROKER_CONFIG, {}, b"brokerPermission=4")
        client = await consumer(rig, "c")
        for _ in range(2 * RESENDS_MAX):
            (response,) = await client.call("ReceiveMessage", receive_request(auto_renew=True, wait_s=5))
            assert response.status.code not in (pb.Code.OK, pb.Code.MESSAGE_NOT_FOUND)
        await rig.admin(RequestCode.UPDATE_BROKER_CONFIG, {}, b"brokerPermission=6")
        await send_bodies(rig, b"last")
        assert await finish_all(client) == [b"next", b"last"]


async def receive_simply(client, wait_s=5, invisible_s=300):
    request = receive_request(wait_s=wait_s, batch_size=1, invisible_duration=pb.Duration(seconds=invisible_s))
    return messages_in(await client.call("ReceiveMessage", request, timeout=wait_s + 3))


@pytest.mark.parametrize("then", ["another connection", "the former deadline", "a postponement and a failover"])
async def test_a_simple_consumer_does_not_get_its_ordered_message_again(tmp_path, then):
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        await send_bodies(rig, b"1")
        client = await consumer(rig, "a")
        (message,) = await receive_simply(client)
        if then == "the former deadline":
            await trio.sleep(8)
        elif then == "another connection":
            client = await consumer(rig, "a")
        else:
            await client.call("ChangeInvisibleDuration", change_request(message, 600))
            await rig.cluster.kill(rig.leader)
            await rig.find_leader()
            client = await consumer(rig, "a")
        assert await receive_simply(client) == []


async def test_a_repeated_response_begins_the_invisible_time_again(tmp_path):
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        await send_bodies(rig, b"1")
        assert bodies(await receive_simply(await consumer(rig, "a"), invisible_s=20)) == [b"1"]
        await rig.cluster.kill(rig.leader)
        await rig.find_leader()
        await trio.sleep(10)
        assert bodies(await receive_simply(await consumer(rig, "a"), invisible_s=20)) == [b"1"]
        assert await receive_simply(await consumer(rig, "b"), 18) == []


async def test_an_ordered_message_that_a_response_has_omitted_is_not_part_of_its_repeat(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        await send_too_many_for_one_response(rig)
        client = await consumer(rig, "c")
        with patch.object(ResponseMemory, "_may_inflate", return_value=False):
            assert await push_receive(client, 10, attempt_id="kept") == []
        assert await push_receive(client, 10, attempt_id="kept") != []
        assert await push_receive(client, 10, attempt_id="next") == []


@pytest.mark.parametrize(("then", "repeated"), [("a smaller receive", [b"1"]), ("the first is given back", [])])
async def test_a_repeated_ordered_response_is_the_former_one_or_none(tmp_path, then, repeated):
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        await send_bodies(rig, b"1", b"2", b"3")
        client = await consumer(rig, "a")
        request = receive_request(invisible_duration=pb.Duration(seconds=20))
        first, _second, _third = messages_in(await client.call("ReceiveMessage", request))
        if then == "a smaller receive":
            await trio.sleep(21)
            assert bodies(await receive_simply(client)) == [b"1"]
        else:
            release = change_request(first, 0)
            release.suspend = True
            await client.call("ChangeInvisibleDuration", release)
        await rig.cluster.kill(rig.leader)
        await rig.find_leader()
        assert bodies(await receive_simply(await consumer(rig, "a"))) == repeated


async def test_only_one_of_several_concurrent_receives_gets_a_response_again(tmp_path):
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        await send_bodies(rig, b"1", b"2")
        assert bodies(await receive_simply(await consumer(rig, "a"))) == [b"1"]
        await rig.cluster.kill(rig.leader)
        await rig.find_leader()
        client, got = await consumer(rig, "a"), []

        async def receive():
            got.extend(bodies(await receive_simply(client)))

        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(receive)
        assert got == [b"1"]
