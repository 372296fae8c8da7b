"""An acknowledgement or a lease's confirmation joins the next round of replication, unless a client awaits it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import trio

from broker.pop import batcher
from quorate.access.config import AccessMode
from quorate.grpc import messages as pb
from quorate.grpc.clients import CLIENTS, JAVA
from quorate.remoting import signature
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.pop_info import PopInfo
from tests.support.broker.pop_client import ack_ext, pop_ext
from tests.support.broker.secured import G, T
from tests.support.env import wait_until
from tests.support.grpc.client import ClientStream, GrpcClient
from tests.support.grpc.consumers import bodies, consumer, push_receive, send_bodies
from tests.support.grpc.rig import GrpcRig, ack_request, grpc_rig, send_request, status_in

WAIT_S = 0.2
"""Much longer than a round on the simulated network, and shorter than a transfer waits."""


@pytest.fixture(autouse=True)
def long_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batcher, "WAIT_S", WAIT_S)


async def leased(rig: GrpcRig, language: str = JAVA, count: int = 1, size: int = 256) -> tuple[GrpcClient, list[Any]]:
    client = await consumer(rig, language, language=language)
    assert await push_receive(client) == []
    await send_bodies(rig, *[b"m"] * count)
    return client, await push_receive(client, batch_size=size)


async def waits(client: GrpcClient, message: Any) -> bool:
    began = trio.current_time()
    assert status_in(await client.call("AckMessage", ack_request(message))).code == pb.Code.OK
    assert trio.current_time() - began < 1.5 * WAIT_S
    return trio.current_time() - began >= WAIT_S


async def waiting_ack(rig: GrpcRig) -> ClientStream:
    client, (message,) = await leased(rig)
    stream = client.start("AckMessage", ack_request(message))
    await trio.sleep(WAIT_S / 10)
    assert rig.broker().state.tables.pop.in_flight == 1
    return stream


async def test_only_the_acknowledgements_of_java_wait(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        for language in (*CLIENTS, "UNKNOWN"):
            client, (message,) = await leased(rig, language)
            assert await waits(client, message) == (language == JAVA), language


@pytest.mark.parametrize("case", ["ordered", "small cache", "more to come", "simple"])
async def test_an_acknowledgement_that_may_be_awaited_does_not_wait(tmp_path: Path, case: str) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=case == "ordered")
        client, messages = await leased(rig, JAVA, 1 + (case == "more to come"), 255 if case == "small cache" else 256)
        if case == "simple":  # with the invisible time of a push consumer
            await send_bodies(rig, b"m")
            messages = await rig.receive(batch_size=256, invisible_duration=pb.Duration(seconds=3 * 3600))
        assert not await waits(client, messages[0])


@pytest.mark.parametrize("event", ["send", "read", "reset"])
async def test_another_request_takes_a_waiting_acknowledgement_along(tmp_path: Path, event: str) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        stream, began = await waiting_ack(rig), trio.current_time()
        if event == "send":
            await rig.ok("SendMessage", send_request())
        elif event == "read":
            await rig.admin(RequestCode.GET_CONSUME_STATS, {"consumerGroup": G, "topic": T})
        else:
            fields = {"topic": T, "group": G, "timestamp": 0, "isForce": "true"}
            await rig.admin(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, fields)
        assert status_in(await stream.responses()).code == pb.Code.OK
        assert trio.current_time() - began < WAIT_S / 2
        assert len(await rig.receive(wait_s=0)) == (event != "read")


async def test_waits_that_end_with_a_round_wake_no_task(tmp_path: Path) -> None:
    steps: list[str] = []

    class Steps(trio.abc.Instrument):
        def before_task_step(self, task: trio.lowlevel.Task) -> None:
            steps.append(task.name)

    async with grpc_rig(tmp_path) as rig:
        client, (message,) = await leased(rig)
        trio.lowlevel.add_instrument(Steps())
        for _ in range(20):
            client.start("AckMessage", ack_request(message))
            await trio.sleep(WAIT_S / 4)
            await send_bodies(rig, b"m")
            (message,) = await push_receive(client, batch_size=256)
        assert steps.count("broker.pop.batcher.PopBatcher.run") == 1
        assert await waits(client, message)


async def test_a_transfer_begins_after_the_waiting_acknowledgements_are_logged(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        stream, front = await waiting_ack(rig), await rig.front()
        assert await rig.broker().raft.transfer_and_wait() is None
        assert status_in(await stream.responses()).code == pb.Code.OK
        assert front.forwarder.forwarded_total == 0


async def test_a_stop_logs_the_waiting_acknowledgements_at_once(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        stream, began = await waiting_ack(rig), trio.current_time()
        rig.nursery.start_soon(rig.cluster.nodes[rig.leader].stop, 0)
        assert status_in(await stream.responses()).code == pb.Code.OK
        assert trio.current_time() - began < WAIT_S / 2


async def test_a_waiting_confirmation_counts_at_once(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        client, messages = await leased(rig)
        state, end = rig.broker().state, rig.broker().raft.end_position
        assert bodies(messages) == [b"m"] and await push_receive(client) == []
        assert await push_receive(await consumer(rig, JAVA)) == [], "another connection alone would prove nothing"
        assert rig.broker().raft.end_position == end
        await wait_until(lambda: all(map(state.tables.pop_leases.is_confirmed, state.tables.pop_leases)))


@pytest.mark.parametrize("mode", [AccessMode.OFF, AccessMode.ENFORCE])
async def test_over_remoting_only_a_registered_java_push_consumer_waits(tmp_path: Path, mode: AccessMode) -> None:
    async with grpc_rig(tmp_path, mode=mode) as rig:

        async def ask(code: int, ext: dict[str, Any], body: bytes = b"", language: str = "JAVA") -> Command:
            request = rig.remoting.request(code, ext, body)
            request.language = language
            signature.sign(request, "root", "root-secret")
            response = await rig.remoting.invoke(rig.cluster.address(rig.leader), request, 10)
            assert response.code == ResponseCode.SUCCESS, response.remark
            return response

        await rig.create_topic(queues=1)
        names = {"consumerGroup": G, "topic": T}
        for language, kind in ((None, ""), ("GO", "PASSIVELY"), ("JAVA", "ACTIVELY"), ("JAVA", "PASSIVELY")):
            if language is not None:
                member = {"groupName": G, "consumeType": f"CONSUME_{kind}", "messageModel": "CLUSTERING"}
                body = json.dumps({"clientID": language + kind, "consumerDataSet": [member]}).encode()
                await ask(RequestCode.HEART_BEAT, {}, body, language)
            await rig.ok("SendMessage", send_request(), who="root")
            ext = (await ask(RequestCode.POP_MESSAGE, pop_ext(**names))).ext
            _kind, queue, start = map(int, ext["startOffsetInfo"].split(" "))
            info, began = (
                PopInfo(start, int(ext["popTime"]), 60_000, 0, "0", "broker-a", queue, start),
                trio.current_time(),
            )
            await ask(RequestCode.ACK_MESSAGE, ack_ext(info, **names))
            assert (trio.current_time() - began >= WAIT_S) == ((language, kind) == ("JAVA", "PASSIVELY"))
