"""Delivery continues when segments are smaller than a batch of retries, and when retention deletes them."""

from __future__ import annotations

import trio

from quorate.remoting.codes import RequestCode
from tests.support.broker.node_rig import send_ext
from tests.support.broker.secured import G, T
from tests.support.env import wait_until
from tests.support.grpc.consumers import bodies, consumer, push_receive, send_bodies
from tests.support.grpc.rig import ack_request, grpc_rig

SMALL = {"segment_bytes": 65_536}
BODIES = [bytes([letter]) * 10_000 for letter in b"abcdefghij"]


async def receive_all(rig):
    received = []
    while len(received) < len(BODIES) and (messages := await rig.receive()):
        received += bodies(messages)
    return sorted(received)


async def test_a_batch_that_is_larger_than_a_segment_is_redelivered(tmp_path):
    async with grpc_rig(tmp_path, group=SMALL) as rig:
        await send_bodies(rig, *BODIES)
        assert await receive_all(rig) == BODIES
        await trio.sleep(61)
        assert await receive_all(rig) == BODIES


async def test_pull_retries_that_are_larger_than_a_segment_reach_pops(tmp_path):
    async with grpc_rig(tmp_path, group=SMALL) as rig:
        ext = {**send_ext(0, topic=f"%RETRY%{G}"), "i": f"RETRY_TOPIC\x01{T}\x02"}
        for body in BODIES:
            await rig.remoting.call(rig.cluster.address(rig.leader), RequestCode.SEND_MESSAGE_V2, ext, body)
        assert await receive_all(rig) == BODIES


async def test_an_ordered_queue_continues_after_retention_has_deleted_its_messages_in_flight(tmp_path):
    async with grpc_rig(tmp_path, group=SMALL) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        await send_bodies(rig, b"deleted")
        client, state = await consumer(rig, "c"), rig.broker().state
        (held,) = await push_receive(client)
        await send_bodies(rig, *BODIES * 3)
        state.raft.trim_to(state.raft.committed_position, is_forced=True)
        await wait_until(lambda: state.queues.min_offset(T, held.system_properties.queue_id) > 0)
        await rig.ok("AckMessage", ack_request(held))
        assert bodies(await push_receive(client))[-1] == BODIES[-1]


async def test_an_ordered_queue_continues_past_acknowledged_messages_behind_a_deleted_one(tmp_path):
    async with grpc_rig(tmp_path, group=SMALL) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        state = rig.broker().state
        await send_bodies(rig, *BODIES * 3)
        held = await rig.receive(batch_size=20)
        state.raft.trim_to(state.raft.committed_position, is_forced=True)
        await wait_until(lambda: state.queues.min_offset(T, held[0].system_properties.queue_id) > 0)
        for message in held[1:]:
            await rig.ok("AckMessage", ack_request(message))
        await trio.sleep(60)
        (following,) = await rig.receive(batch_size=1) or await rig.receive(batch_size=1)
        assert following.system_properties.queue_offset == len(held)
