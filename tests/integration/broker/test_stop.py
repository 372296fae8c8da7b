"""How a stopping broker closes the connections of its clients."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from quorate.remoting.codes import RequestCode
from quorate.remoting.command import encode_request
from tests.support.broker.node_rig import cluster_of


@pytest.mark.parametrize("group_address", [None, "127.0.0.1:1"])
async def test_clients_of_a_group_address_get_a_reset(tmp_path: Path, group_address: str | None) -> None:
    async with cluster_of(1, tmp_path, group_address=group_address) as (cluster, _client):
        await cluster.leader()
        async with await trio.open_tcp_stream(*cluster.configs["n0"].listen) as stream:
            await stream.send_all(encode_request(RequestCode.NODE_HEALTH, 1, {}, b""))
            assert await stream.receive_some()
            await cluster.nodes["n0"].stop(0)
            if group_address is None:
                assert await stream.receive_some() == b""
            else:
                with pytest.raises(trio.BrokenResourceError):
                    await stream.receive_some()
