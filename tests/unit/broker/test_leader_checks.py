"""A consumer that a group address keeps on a follower is moved to another offset just as on the leader."""

from __future__ import annotations

from pathlib import Path

import trio

from broker.consume.leader_checks import CHECK_EVERY_S, WAIT_MS_MAX
from quorate.remoting.codes import PULL_SUBSCRIPTION, PULL_SUSPEND, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.pool import Client
from tests.support.broker.node_rig import cluster_of, send_ext

FOUND, MOVED, NOTHING = ResponseCode.SUCCESS, ResponseCode.PULL_OFFSET_MOVED, ResponseCode.PULL_NOT_FOUND
QUEUE = {"consumerGroup": "CG", "topic": "T", "queueId": 0}


class Member:
    """Sends requests to one node."""

    def __init__(self, client: Client, address: str) -> None:
        self._client = client
        self._address = address

    async def ask(self, code: int, ext: dict[str, object], body: bytes = b"") -> Command:
        return await self._client.invoke(self._address, self._client.request(code, ext, body), 30)

    async def fill(self, count: int) -> None:
        for _ in range(count):
            assert (await self.ask(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")).code == ResponseCode.SUCCESS
        await trio.sleep(CHECK_EVERY_S)

    async def pull(self, offset: int, wait_ms: int = 0) -> tuple[int, int]:
        ext = {
            **QUEUE, "queueOffset": offset, "maxMsgNums": 32, "sysFlag": PULL_SUBSCRIPTION | PULL_SUSPEND,
            "commitOffset": 0, "suspendTimeoutMillis": wait_ms, "subscription": "*", "subVersion": 0,
        }  # fmt: skip
        response = await self.ask(RequestCode.PULL_MESSAGE, ext)
        return response.code, int(response.ext["nextBeginOffset"])


async def test_a_follower_passes_on_resets_and_serves_pulls_without_a_leader(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path, group_address="lb:1") as (cluster, client):
        leading = await cluster.leader()
        following, third = (name for name in cluster.nodes if name != leading)
        leader, follower = (Member(client, cluster.address(name)) for name in (leading, following))
        await leader.fill(3)
        assert await leader.pull(0) == await follower.pull(0) == (FOUND, 3)
        began = trio.current_time()
        assert await follower.pull(3, 20_000) == (NOTHING, 3)
        assert trio.current_time() - began < WAIT_MS_MAX / 1000 + 1.5

        reset = {"group": "CG", "topic": "T", "queueId": 0, "offset": 1}
        assert (await leader.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset)).code == ResponseCode.SUCCESS
        assert [await follower.pull(3), await follower.pull(1)] == [(MOVED, 1), (FOUND, 3)]
        await follower.ask(RequestCode.UPDATE_CONSUMER_OFFSET, {**QUEUE, "commitOffset": 3})
        assert (await leader.ask(RequestCode.QUERY_CONSUMER_OFFSET, QUEUE)).ext["offset"] == "3"

        assert (await leader.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == ResponseCode.SUCCESS
        await leader.fill(5)
        assert [await follower.pull(3), await follower.pull(0)] == [(MOVED, 0), (FOUND, 5)]
        await leader.fill(1)
        assert await follower.pull(5) == (FOUND, 6)

        await cluster.kill(leading)
        await cluster.kill(third)
        for _ in range(3):
            await trio.sleep(CHECK_EVERY_S)
            assert await follower.pull(5) == (FOUND, 6)
