"""Data folders that broker nodes of a released version wrote open whole, and messages go on (tests/formats/v2)."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.pool import Client
from tests.support.broker.node_rig import Cluster, cluster_of
from tests.support.formats import unpack
from tests.support.holdings import MESSAGES, holdings, lost
from tests.support.trees import TESTS

FORMATS = TESTS / "formats" / "v2"
SENT = 5


async def sent(client: Client, address: str, number: int) -> int:
    """Send a message; returns its offset."""
    ext = {"producerGroup": "P", "topic": "orders", "queueId": "1", "sysFlag": "0", "bornTimestamp": "1", "flag": "0"}
    ext |= {"defaultTopic": "TBW102", "defaultTopicQueueNums": "4", "properties": f"KEYS\x01new{number}\x02"}
    command = Command(code=RequestCode.SEND_MESSAGE, opaque=0, ext=ext, body=b"new %d" % number)
    answer = await client.invoke(address, command, 5.0)
    assert answer.code == ResponseCode.SUCCESS, answer.remark
    return int(answer.ext["queueOffset"])


async def keys_found(client: Client, address: str, key: str) -> int:
    ext = {"topic": "orders", "key": key, "maxNum": "64", "beginTimestamp": "0", "endTimestamp": str(1 << 62)}
    answer = await client.invoke(address, Command(code=RequestCode.QUERY_MESSAGE, opaque=0, ext=ext), 5.0)
    return answer.body.count(f"KEYS\x01{key}".encode()) if answer.code == ResponseCode.SUCCESS else 0


async def restart(cluster: Cluster) -> None:
    await cluster.kill("n0")
    await cluster.start("n0")
    await cluster.leader()


@pytest.mark.parametrize("name", ["node-stopped", "node-killed"])
async def test_everything_is_there_and_goes_on(tmp_path: Path, name: str) -> None:
    unpack(FORMATS / f"{name}.tar.xz", tmp_path)
    recorded = json.loads((FORMATS / f"{name}.json").read_text())
    async with cluster_of(1, tmp_path) as (cluster, client):
        await cluster.leader()
        address = cluster.address("n0")
        for _ in range(2):  # the second time this version has written a part of it
            now = await holdings(client, address)
            assert lost(recorded, now) == []
            before = len(now[MESSAGES]["orders/1"]) - 1
            offsets = [await sent(client, address, number) for number in range(SENT)]
            assert offsets == sorted(set(offsets))
            # One delayed message of this queue may be delivered meanwhile.
            assert before <= offsets[0] and offsets[-1] <= before + SENT
            for key in ("k7", "l39", "new4"):
                assert await keys_found(client, address, key)
            await restart(cluster)
