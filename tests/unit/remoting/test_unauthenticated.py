"""The limit on incomplete frames of connections that have not authenticated."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from namesrv.config import NamesrvConfig
from namesrv.server import NameServer
from quorate.access.config import AccessConfig, AccessMode
from quorate.remoting import server
from quorate.remoting.codes import RequestCode
from quorate.remoting.command import Command, encode_command
from quorate.remoting.connection import Connection, Limits
from quorate.remoting.pool import parse_address
from quorate.remoting.signature import sign
from quorate.runtime.env import Env, Stream
from tests.support.broker.node_rig import cluster_of
from tests.support.echo_server import ECHO, Handler, running_server
from tests.support.env import test_env

FRAME = encode_command(Command(int(ECHO), 0, 0, 0, "JAVA", None, {}, bytes(1_000)))
SECRET = "the administrator's secret"


def admin_file(folder: Path) -> str:
    path = folder / "admin.toml"
    path.touch(0o600)
    path.write_text(f'access_key = "admin"\nsecret_key = "{SECRET}"\n')
    return str(path)


async def send(stream: Stream, data: bytes) -> None:
    await stream.send_parts([data])
    await trio.sleep(0.1)


async def connect(env: Env, address: tuple[str, int], data: bytes) -> Stream:
    stream = await env.net.dial(*address)
    await send(stream, data)
    return stream


async def test_the_oldest_incomplete_frame_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    def on_open(handler: Handler, connection: Connection) -> None:
        connection.is_authenticated = not handler.opened
        handler.opened.append(connection)

    monkeypatch.setattr(Handler, "on_open", on_open)
    env = test_env()
    async with running_server(env, Limits(unauthenticated_bytes=2_000)) as (handler, text, _log, _stop):
        address = parse_address(text)
        await connect(env, address, FRAME[:900])  # authenticated from the start
        finishing, leaving = [await connect(env, address, FRAME[:900]) for _ in range(2)]
        await send(finishing, FRAME[900:])
        await leaving.aclose()
        late = await connect(env, address, FRAME[:800])
        handler.opened[-1].is_authenticated = True
        await send(late, FRAME[800:900])
        for _ in range(3):
            await connect(env, address, FRAME[:900])
        reasons = [connection.closed_reason for connection in handler.opened]
    assert reasons == [None, None, "closed by peer", None, server.PARTIAL_FRAMES_REASON.format(2_700), None, None]


@pytest.mark.parametrize("mode", [AccessMode.ENFORCE, AccessMode.AUDIT])
@pytest.mark.parametrize("kind", ["broker", "namesrv"])
async def test_a_node_that_enforces_waits_for_a_valid_signature(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, mode: AccessMode
) -> None:
    opened: list[Connection] = []

    def record(*arguments: Any) -> Connection:
        opened.append(Connection(*arguments))
        return opened[-1]

    monkeypatch.setattr(server, "Connection", record)
    access = AccessConfig(mode, admin_file(tmp_path))
    async with cluster_of(1, tmp_path, access=access) as (cluster, client), trio.open_nursery() as nursery:
        address, code = cluster.address(await cluster.leader()), RequestCode.GET_BROKER_CONFIG
        if kind == "namesrv":
            config = NamesrvConfig(("127.0.0.1", 0), str(tmp_path / "ns"), access=access)
            host, port = await nursery.start(NameServer(cluster.env, config).run)
            address, code = f"{host}:{port}", RequestCode.GET_NAMESRV_CONFIG
        for secret, expected in (("a wrong secret", mode is AccessMode.AUDIT), (SECRET, True)):
            request = client.request(code)
            sign(request, "admin", secret)
            await client.invoke(address, request, 1)
            assert [connection.is_authenticated for connection in opened] == [expected]
        nursery.cancel_scope.cancel()
