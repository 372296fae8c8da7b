"""A waiting gRPC consumer gets its message in the round of the send."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from quorate.grpc import messages as pb
from tests.support.env import wait_until
from tests.support.grpc.consumers import bodies, consumer, push_receive
from tests.support.grpc.rig import ack_request, grpc_rig, messages_in, receive_request, send_request


@pytest.mark.parametrize("is_forwarded", [False, True], ids=["leader", "follower"])
@pytest.mark.parametrize("is_ordered", [False, True], ids=["unordered", "ordered"])
@pytest.mark.parametrize("is_push", [False, True], ids=["simple", "push"])
async def test_a_receive_is_committed_with_the_send(
    tmp_path: Path, is_push: bool, is_ordered: bool, is_forwarded: bool
) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        at, broker = rig.follower if is_forwarded else rig.leader, rig.broker()
        client, received = await consumer(rig, "one", at), []

        async def receive() -> None:
            if is_push:
                received.extend(await push_receive(client, 5))
            else:
                received.extend(messages_in(await client.call("ReceiveMessage", receive_request(), timeout=30)))

        for body in (b"slow path", b"fast path", b"again"):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(receive)
                await wait_until(lambda: len(broker.pop_waits) > 0)
                await rig.ok("SendMessage", send_request(body=body, message_group="one"), at)
            await rig.ok("AckMessage", ack_request(received[-1]), at)
        assert bodies(received) == [b"slow path", b"fast path", b"again"]
        assert [each.system_properties.delivery_attempt for each in received] == [1, 1, 1]
        assert broker.pops.early_pops == 3


@pytest.mark.parametrize(("is_push", "is_ordered", "count"), [(True, False, 256), (True, True, 32), (False, False, 32)])
async def test_only_an_unordered_push_consumer_gets_a_large_batch(
    tmp_path: Path, is_push: bool, is_ordered: bool, count: int
) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        assert await rig.receive(wait_s=0) == []
        for _ in range(3):
            messages = [send_request(body=bytes(800), message_group="one").messages[0] for _ in range(100)]
            await rig.ok("SendMessage", pb.SendMessageRequest(messages=messages))
        client = await consumer(rig, "one", rig.follower)
        got = await (push_receive(client, batch_size=999) if is_push else rig.receive(rig.follower, batch_size=999))
        assert [each.system_properties.queue_offset for each in got] == list(range(count))
