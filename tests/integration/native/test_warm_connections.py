"""A connection whose requests the C extension already serves is still subject to every access check."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve

from broker.remoting.gate import Gate
from quorate._native import hot
from quorate.access.config import AccessConfig, AccessMode
from quorate.access.model import User
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.message_codec import decode_stored_many
from quorate.remoting.pool import open_client
from quorate.remoting.signature import sign
from quorate.runtime.tls import client_net
from tests.support.broker.native_rig import ADMIN, ALICE, table_of
from tests.support.broker.node_rig import LOG, cluster_of, send_ext
from tests.support.certificates import Certificates
from tests.support.env import HANG_S

pytestmark = pytest.mark.skipif(hot is None, reason="the C extension is not built")
PULL = {"consumerGroup": "CG", "topic": "T", "queueId": 0, "maxMsgNums": 1, "sysFlag": 4, "commitOffset": 0}
SERVED, REJECTED = [ResponseCode.SUCCESS] * 2, [ResponseCode.NO_PERMISSION] * 2


def note_calls(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> list[Any]:
    calls: list[Any] = []
    method = getattr(owner, name)

    def noted(*arguments: Any) -> Any:
        calls.append(arguments)
        return method(*arguments)

    monkeypatch.setattr(owner, name, noted)
    return calls


@pytest.mark.parametrize("has_tls", [False, True])
async def test_a_wrong_key_a_withdrawn_right_and_an_old_secret_are_rejected(
    has_tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked_in_python = note_calls(monkeypatch, Gate, "admit")
    admin_file, certificates = tmp_path / "admin.toml", Certificates(tmp_path / "certs")
    admin_file.touch(0o600)
    admin_file.write_text(f'access_key = "{ADMIN.name}"\nsecret_key = "{ADMIN.secret}"\n')
    settings = {
        "access": AccessConfig(AccessMode.ENFORCE, str(admin_file)),
        "tls": certificates.node() if has_tls else None,
    }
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
                broker.access.set_table(table_of(user))
                for _ in range(5):
                    checked_in_python.clear()
                    assert await send_and_pull(user) == SERVED
                assert checked_in_python == []

            await warm_up(ALICE)
            connection = await client.connect(cluster.address("n0"))
            renewed = evolve(ALICE, secret="another-secret")
            assert await send_and_pull(renewed) == REJECTED
            for changed in (evolve(ALICE, rules=()), renewed):
                await warm_up(ALICE)
                broker.access.set_table(table_of(changed))
                assert await send_and_pull(ALICE) == REJECTED
            await warm_up(renewed)
            assert await send_and_pull(ALICE) == REJECTED
            assert broker.access.audit.totals["rejected"] == 8
            assert not connection.is_closed
