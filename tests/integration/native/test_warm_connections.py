"""A connection whose requests the C extension already serves is still subject to every access check."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest
import trio
from attrs import evolve

from broker.remoting.gate import Gate
from broker.remoting.router import Router
from quorate.access.model import User
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_command
from quorate.remoting.frames import FrameReader, decode_frame
from quorate.remoting.message_codec import decode_stored_many
from quorate.remoting.pool import open_client
from quorate.remoting.signature import sign
from quorate.runtime.tls.net import client_net
from tests.support.broker.native_rig import ALICE, note_calls, secured, table_of
from tests.support.broker.node_rig import LOG, cluster_of, send_ext
from tests.support.certificates import Certificates
from tests.support.env import HANG_S, needs_extension

pytestmark = needs_extension
PULL = {"consumerGroup": "CG", "topic": "T", "queueId": 0, "maxMsgNums": 1, "sysFlag": 4, "commitOffset": 0}
SERVED, REJECTED = [ResponseCode.SUCCESS] * 2, [ResponseCode.NO_PERMISSION] * 2


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_each_send_of_a_large_read_is_checked_and_stored_in_order(
    role: str, has_tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    parsed = note_calls(monkeypatch, Router, "on_frames")
    certificates = Certificates(tmp_path / "certs")
    async with cluster_of(3, tmp_path, **secured(tmp_path, certificates if has_tls else None)) as (cluster, client):
        leader = await cluster.leader()
        name = next(name for name in cluster.nodes if (name == leader) == (role == "leader"))
        net = client_net(cluster.env.net, certificates.client()) if has_tls else cluster.env.net
        host, _, port = cluster.address(name).rpartition(":")
        stream, reader, keys = await net.dial(host, int(port), timeout=HANG_S), FrameReader(), itertools.count()

        async def send_together(secrets: list[str]) -> list[Command]:
            requests = []
            for opaque, secret in enumerate(secrets):
                requests.append(client.request(RequestCode.SEND_MESSAGE_V2, send_ext(key=f"K{next(keys)}"), bytes(500)))
                requests[-1].opaque = opaque
                sign(requests[-1], ALICE.name, secret)
            responses: list[Command] = []
            with trio.fail_after(HANG_S):
                await stream.send_parts([b"".join(map(encode_command, requests))])
                while len(responses) < len(requests):
                    responses += map(decode_frame, reader.parse(await stream.receive_some()))
            return sorted(responses, key=lambda response: response.opaque)

        def set_user(user: User) -> None:
            for node in cluster.nodes.values():
                node.broker.access_control.set_table(table_of(user))

        set_user(ALICE)
        for _ in range(2):  # the first send creates the topic, and the second caches the permission
            await send_together([ALICE.secret])
        parsed.clear()
        responses = await send_together([ALICE.secret] * 30 + ["wrong"] + [ALICE.secret] * 9)
        assert responses.pop(30).code == ResponseCode.NO_PERMISSION
        assert [int(response.ext["queueOffset"]) for response in responses] == [*range(2, 41)]
        sends = [frame for _, _, frames in parsed for frame in frames if b"alice-key" in frame[1]]
        assert len(sends) == (10 if role == "leader" else 40)
        set_user(evolve(ALICE, rules=()))
        assert {response.code for response in await send_together([ALICE.secret] * 40)} == {ResponseCode.NO_PERMISSION}
        assert cluster.nodes[leader].broker.state.queues.max_offset("T", 0) == 41
        stream.abort()


@pytest.mark.parametrize("has_tls", [False, True])
async def test_a_wrong_key_a_withdrawn_right_and_an_old_secret_are_rejected(
    has_tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked_in_python = note_calls(monkeypatch, Gate, "admit")
    certificates = Certificates(tmp_path / "certs")
    settings = secured(tmp_path, certificates if has_tls else None)
    async with cluster_of(1, tmp_path, **settings) as (cluster, _):
        broker, env = cluster.nodes[await cluster.leader()].broker, cluster.env
        env = evolve(env, net=client_net(env.net, certificates.client())) if has_tls else env
        keys = itertools.count()
        async with open_client(env, log=LOG) as client:

            async def send_and_pull(user: User) -> list[int]:
                """Send a message and pull it, which makes every pull one at a new offset."""
                offset, key = broker.state.queues.max_offset("T", 0), f"K{next(keys)}"
                send = client.request(RequestCode.SEND_MESSAGE_V2, send_ext(key=key), key.encode())
                pull = client.request(RequestCode.PULL_MESSAGE, PULL | {"queueOffset": offset})
                responses = []
                for request in (send, pull):
                    sign(request, user.name, user.secret)
                    responses.append(await client.invoke(cluster.address("n0"), request, HANG_S))
                is_served = responses[0].code == ResponseCode.SUCCESS
                assert broker.state.queues.max_offset("T", 0) == offset + is_served
                bodies = [message.body for message in decode_stored_many(bytes(responses[1].body))]
                assert bodies == [key.encode()] * is_served
                return [response.code for response in responses]

            async def warm_up(user: User) -> None:
                """Stop at the first round that the C extension serves alone. Python may take any single request."""
                broker.access_control.set_table(table_of(user))
                for _ in range(5):
                    checked_in_python.clear()
                    assert await send_and_pull(user) == SERVED
                    if not checked_in_python:
                        return
                pytest.fail(f"Python still checks {checked_in_python}")

            await warm_up(ALICE)
            connection = await client.connect(cluster.address("n0"))
            renewed = evolve(ALICE, secret="another-secret")
            assert await send_and_pull(renewed) == REJECTED
            for changed in (evolve(ALICE, rules=()), renewed):
                await warm_up(ALICE)
                broker.access_control.set_table(table_of(changed))
                assert await send_and_pull(ALICE) == REJECTED
            await warm_up(renewed)
            assert await send_and_pull(ALICE) == REJECTED
            assert broker.access_control.audit.totals["rejected"] == 8
            assert not connection.is_closed
