"""Auto-renewal and lost responses of gRPC consumers, also across elections."""

from __future__ import annotations

from pathlib import Path

import cbor2
import pytest
import trio

from broker.pop.lease_service import RESENDS_MAX
from broker.pop.service import UNLEASED_MS
from broker.state.pop_leases import PopLeases
from broker.state.table import materialized
from quorate.grpc import messages as pb
from tests.support.broker.secured import G, T
from tests.support.grpc.consumers import HEARTBEAT, bodies, consumer, push_receive, send_bodies
from tests.support.grpc.rig import GrpcRig, ack_request, grpc_rig

both_orders = pytest.mark.parametrize("is_ordered", [False, True], ids=["unordered", "ordered"])


def leases_of(rig: GrpcRig) -> PopLeases:
    return rig.broker().state.tables.pop_leases


@both_orders
async def test_a_message_stays_with_a_live_consumer_until_it_terminates(tmp_path: Path, is_ordered: bool) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        await send_bodies(rig, b"slow", b"left")
        busy, other = await consumer(rig, "busy"), await consumer(rig, "other")
        slow, _left = await push_receive(busy)
        assert await push_receive(busy) == []
        for _ in range(5):
            await busy.call("Heartbeat", HEARTBEAT)
            assert await push_receive(other, 20) == []
        assert (await busy.call("AckMessage", ack_request(slow)))[0].status.code == pb.Code.OK
        await busy.call("NotifyClientTermination", pb.NotifyClientTerminationRequest(group=pb.Resource(name=G)))
        (left,) = await push_receive(other, 1)
        assert (left.body, left.system_properties.delivery_attempt) == (b"left", 1)
        await rig.ok("AckMessage", ack_request(left))
        assert not list(leases_of(rig))


async def test_the_messages_of_a_crashed_consumer_become_visible(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1")
        crashing, other = await consumer(rig, "crashing"), await consumer(rig, "other")
        assert await push_receive(crashing)
        crashing.close()
        assert bodies(await push_receive(other, 20) or await push_receive(other, 7)) == [b"1"]


@both_orders
async def test_a_lost_response_is_repeated_but_one_that_arrived_is_not(tmp_path: Path, is_ordered: bool) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        await send_bodies(rig, b"1", b"2")
        client = await consumer(rig, "c")
        first = await push_receive(client, attempt_id="a")
        assert await push_receive(client, attempt_id="a") == first, "the same attempt"
        await trio.sleep(3)
        assert await push_receive(client, attempt_id="b") == first, "the previous call has just timed out"
        client = await consumer(rig, "c")
        assert await push_receive(client, attempt_id="c") == first, "another connection"
        assert await push_receive(client, attempt_id="d") == []
        assert await push_receive(await consumer(rig, "c")) == [], "the response is confirmed"


async def test_a_response_that_the_client_keeps_rejecting_counts_as_an_attempt(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1")
        client = await consumer(rig, "c")
        got = [message for _ in range(RESENDS_MAX + 2) for message in await push_receive(client, 5, attempt_id="a")]
        assert [message.system_properties.delivery_attempt for message in got] == [1] * (RESENDS_MAX + 1) + [2]


async def test_an_acknowledgement_proves_that_a_response_arrived(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1", b"2")
        first, _second = await push_receive(await consumer(rig, "c"))
        await rig.ok("AckMessage", ack_request(first))
        assert await push_receive(await consumer(rig, "c")) == []


async def test_a_new_leader_keeps_confirmed_messages_and_repeats_the_others(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        await rig.create_group("Fifo", consumeMessageOrderly=True)
        await send_bodies(rig, b"1")
        busy, unlucky = await consumer(rig, "busy"), await consumer(rig, "unlucky", rig.follower)
        (held,) = await push_receive(busy)
        assert await push_receive(busy) == []
        lost = await push_receive(unlucky, group="Fifo")
        await rig.settle()
        restored = PopLeases()
        restored.restore(cbor2.loads(cbor2.dumps(materialized(leases_of(rig).snapshot()))))
        assert (
            materialized(restored.snapshot())
            == materialized(rig.broker(rig.follower).state.tables.pop_leases.snapshot())
            != []
        )

        await rig.cluster.kill(rig.leader)
        with trio.fail_after(3):
            assert await push_receive(unlucky, 20, group="Fifo") == lost
        await rig.find_leader()
        busy = await consumer(rig, "busy", rig.follower)
        assert await push_receive(busy, 2) == []
        for message, group in ((held, G), (lost[0], "Fifo")):
            await rig.ok("AckMessage", ack_request(message, group), rig.follower)
        assert not list(leases_of(rig))


async def test_no_lease_is_logged_while_a_member_is_too_old(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1")
        monkeypatch.setattr(rig.broker().raft, "older_members", lambda version: ["n1"] if version > 3 else [])
        assert await push_receive(await consumer(rig, "c"))
        assert not list(leases_of(rig))
        assert [batch.invisible_ms for _key, batch in rig.broker().state.tables.pop.of_topic(G, T)] == [UNLEASED_MS]
