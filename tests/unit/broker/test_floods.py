"""Users flood every node with costly sends while leadership moves. No send is lost or reordered, and others are served.

The simulator's code takes no time, so it never uses up a time slice. Here each costly send advances the clock, which
all nodes share as they would share one core.
"""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio

from broker.cluster.forward_wire import LEADER_WAIT_S
from broker.produce.validation import SendValidator
from quorate.access.config import AccessMode
from quorate.grpc import messages as pb
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.pool import open_client
from quorate.remoting.signature import sign
from quorate.remoting.time_slices import SOFT_LIMIT_S
from tests.support.broker.node_rig import LOG
from tests.support.broker.secured import Request, T, pull, send, user
from tests.support.env import wait_until
from tests.support.grpc.client import GrpcError
from tests.support.grpc.rig import NAME_SERVER, GrpcRig, grpc_rig, headers_of, send_request

SENDS = 40
BODY_BYTES = 700
WINDOW_BYTES = 26_000
"""Scaled down with the sends, which stand for batches of 40 KB."""
ONE_WAY, REMOTING, GRPC = "one-way", "remoting", "gRPC"


def signed(rig: GrpcRig, who: str, request: Request) -> Command:
    command = rig.remoting.request(request.code, request.ext, request.body)
    sign(command, who, f"{who}-secret")
    return command


async def flood(rig: GrpcRig, who: str, topic: str, kind: str, at: str) -> None:
    """Pipeline numbered sends. Require that those that have not failed are stored, and that all are in order."""
    bodies = [(b"<<%d>>" % number).ljust(BODY_BYTES) for number in range(SENDS)]
    async with open_client(rig.env, log=LOG) as pool:
        if kind == GRPC:
            client = await rig.connect(at, headers_of(who))
            calls = [client.start("SendMessage", send_request(topic, each, message_group="g")) for each in bodies]
            succeeded = [await has_succeeded(each) for each in calls]
        else:
            connection = await pool.connect(rig.cluster.address(at))
            commands = [signed(rig, who, send(topic, body=each, j=1, e=0)) for each in bodies]
            if kind == ONE_WAY:
                succeeded = [connection.send_oneway(each) or True for each in commands]
            else:
                asked = [connection.ask(each, trio.Event()) for each in commands]
                await wait_until(lambda: all(each.response for each in asked), limit=60)
                succeeded = [each.response.code == ResponseCode.SUCCESS for each in asked]
        expected, stored = {number for number in range(SENDS) if succeeded[number]}, []
        with trio.move_on_after(60):
            while not expected.issubset(stored):
                await wait_until(partial(has_more_than, rig, topic, len(stored)), limit=61)
                request = signed(rig, "root", pull(topic, queueOffset=len(stored)))
                response = await rig.remoting.invoke(rig.cluster.address(rig.leader), request, 30)
                stored += map(int, re.findall(rb"<<(\d+)>>", response.body))
    assert stored == sorted(expected.union(stored)), f"{kind} sends of {who} to {at}: {stored}"


def has_more_than(rig: GrpcRig, topic: str, count: int) -> bool:
    return rig.broker().state.queues.max_offset(topic, 0) > count


async def has_succeeded(call: Any) -> bool:
    try:
        return (await call.responses())[0].status.code == pb.Code.OK
    except GrpcError:
        return False


async def send_lightly(rig: GrpcRig, kind: str, at: str, delays: list[float]) -> None:
    client = await rig.connect(at, headers_of("producer"))
    async with open_client(rig.env, log=LOG) as pool:
        while True:
            began = trio.current_time()
            if kind == GRPC:
                assert await has_succeeded(client.start("SendMessage", send_request())), at
            else:
                response = await pool.invoke(rig.cluster.address(at), signed(rig, "producer", send()), 30)
                assert response.code == ResponseCode.SUCCESS, (at, response.remark)
            delays.append(trio.current_time() - began)
            await trio.sleep(0.1)


@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(each, marks=pytest.mark.slow) for each in range(8, 200))])
async def test_floods_across_a_transfer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng, validate, delays, spent_s = Random(seed), SendValidator.validate_message, [], 0.0
    users, cost_s = [f"user{number}" for number in range((1, 1, 3, 6)[seed % 4])], rng.uniform(0.2, 1.2) * SOFT_LIMIT_S

    monkeypatch.setattr("broker.produce.pending_topics.USER_BYTES", WINDOW_BYTES // 16)
    monkeypatch.setattr("quorate.access.windows.FORWARDED_BYTES", WINDOW_BYTES)
    monkeypatch.setattr("broker.remoting.router._SHARED_BATCH_BYTES", WINDOW_BYTES // 16)

    def slowly(validator: SendValidator, incoming: Any, policy: Any) -> Any:
        nonlocal spent_s
        trio.lowlevel.current_clock().jump(seconds := 0 if incoming.request.topic == T else cost_s)
        spent_s += seconds
        return validate(validator, incoming, policy)

    async with grpc_rig(tmp_path, 3, mode=AccessMode.ENFORCE) as rig, trio.open_nursery() as light:
        rig.set_users(*(user(who, f"All Topic:{who}*") for who in users))
        nodes = list(rig.cluster.nodes)
        ways = [(kind, at) for kind in (ONE_WAY, REMOTING, GRPC) for at in nodes] + [(GRPC, NAME_SERVER)]
        floods = [(who, f"{who}-{n}", *way) for who in users for n, way in enumerate(rng.sample(ways, 3))]
        for _who, topic, kind, _at in floods:
            if kind == GRPC or rng.random() < 0.5:  # otherwise the sends create it
                await rig.create_topic(topic, queues=1, attributes="+message.type=MIXED")
        monkeypatch.setattr(SendValidator, "validate_message", slowly)
        # A node that is slow without using its CPU would rightly give up its leadership.
        monkeypatch.setattr(type(rig.env.clock), "cpu_seconds", lambda _clock: spent_s)
        for kind, at in ways[3:]:
            light.start_soon(send_lightly, rig, kind, at, delays)
        async with trio.open_nursery() as heavy:
            for each in floods:
                heavy.start_soon(flood, rig, *each)
            term, transfers = rig.broker().raft.term, rng.randint(1, 3)
            for _ in range(transfers):
                await trio.sleep(rng.random() ** 3)
                target = rng.choice([name for name in nodes if name != rig.leader])
                assert await rig.broker().raft.transfer_and_wait(target) is None
                await rig.find_leader()
        light.cancel_scope.cancel()
        assert rig.broker().raft.term == term + transfers
        # Each further user puts its window ahead of the light user's requests, on the connection to the leader.
        assert len(users) > 1 or max(delays) < LEADER_WAIT_S
