"""Pulls from the log of a real node: with and without the compiled part, and when the log's file is not whole."""

from __future__ import annotations

import os
import random
from pathlib import Path
from typing import Any

import pytest
import trio

from broker.remoting import log_ranges as messages_in_log
from quorate import _native as native
from quorate.remoting.codes import PULL_SUBSCRIPTION, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import ConnectionLost, ResponseError
from quorate.remoting.message_codec import decode_stored_many
from quorate.remoting.pool import Client
from tests.support.broker.node_rig import Cluster, cluster_of
from tests.support.env import HANG_S, wait_until

QUEUES = 3


async def send(cluster: Cluster, client: Client, queue: int, body: bytes, tag: str) -> None:
    ext = {
        "a": "PG", "b": "T", "c": "TBW102", "d": 4, "e": queue, "f": 0, "g": 1, "h": 0, "i": f"TAGS\x01{tag}\x02",
        "j": 0, "k": False, "m": False,
    }  # fmt: skip
    await client.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, ext, body, timeout=HANG_S)


async def ask_for(cluster: Cluster, client: Client, queue: int, offset: int, tags: str = "*") -> Command:
    ext = {
        "consumerGroup": "CG", "topic": "T", "queueId": queue, "queueOffset": offset, "maxMsgNums": 64,
        "sysFlag": PULL_SUBSCRIPTION, "commitOffset": 0, "suspendTimeoutMillis": 0, "subscription": tags,
        "subVersion": 0, "expressionType": "TAG",
    }  # fmt: skip
    return await client.call(cluster.address("n0"), RequestCode.PULL_MESSAGE, ext, timeout=HANG_S)


def truncate_log(folder: Path) -> None:
    """Its first segment. The next one may be under way, but has no entries yet."""
    os.truncate(min(folder.glob("n0/raft/log/*")), 0)


@pytest.mark.skipif(native.hot is None, reason="there is only one way without the compiled part")
async def test_both_ways_give_the_same_answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(4)
    sent: list[list[tuple[bytes, str]]] = [[] for _ in range(QUEUES)]
    answers: dict[tuple[Any, ...], tuple[Any, bytes]] = {}

    async def ask(cluster: Cluster, client: Client, *which: Any) -> None:
        answer = await ask_for(cluster, client, *which)
        answers[which] = (answer.code, answer.remark, answer.ext), bytes(answer.body)

    async with cluster_of(1, tmp_path) as (cluster, client):
        await cluster.leader()
        for _ in range(300):
            queue, tag = rng.choice([0, 0, 1, 2]), rng.choice("ab")
            body = rng.randbytes(rng.choice([10, 1_000, 6_000]))
            sent[queue].append((body, tag))
            await send(cluster, client, queue, body, tag)
        wanted = [(queue, offset, tags) for queue in range(QUEUES) for offset in range(0, 60, 7) for tags in "*ab"]
        both = []
        for hot in (native.hot, None):
            monkeypatch.setattr(messages_in_log, "hot", hot)
            async with trio.open_nursery() as nursery:  # together they are more than a socket takes at once
                for which in wanted:
                    nursery.start_soon(ask, cluster, client, *which)
            both.append(answers)
            answers = {}
    assert both[0] == both[1]
    for (queue, offset, tags), (_head, data) in both[0].items():
        bodies = [body for body, tag in sent[queue][offset:] if tags in ("*", tag)]
        found = [bytes(message.body) for message in decode_stored_many(data)]
        assert found and found == bodies[: len(found)]


async def test_a_log_that_was_truncated_is_noticed(tmp_path: Path) -> None:
    async with cluster_of(1, tmp_path) as (cluster, client):
        await cluster.leader()
        for number in range(8):
            await send(cluster, client, number % 2, bytes(5_000), "a")
        assert (await ask_for(cluster, client, 0, 0)).code == ResponseCode.SUCCESS
        truncate_log(tmp_path)
        group = cluster.nodes["n0"].group
        # The beginning of the answer may have been on its way.
        with pytest.raises((ConnectionLost, ResponseError), match=r"ended|cannot be read now"):
            await ask_for(cluster, client, 0, 0)
        await wait_until(lambda: group.state != "serving", what="the repair")
