"""Fetches a Raft group's whole state over the wire, to compare it before and after an upgrade."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from zlib import crc32

from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.fastjson import loads
from quorate.remoting.message_codec import decode_stored_many
from quorate.remoting.pool import Client
from tests.support.env import HANG_S

MESSAGES = "messages"
DELAYS = "delays"


async def holdings(client: Client, leader: str) -> dict[str, Any]:
    """Return the topics, consumer groups, offsets, delay progress, and each queue's start and message CRCs."""

    async def table(code: RequestCode, name: str) -> dict[str, Any]:
        answer = await client.invoke(leader, Command(code=code, opaque=0), HANG_S)
        assert answer.code == ResponseCode.SUCCESS, answer.remark
        # Maps with numbers as keys have texts there once this has been a JSON file.
        return {str(key): _plain(value) for key, value in loads(answer.body)[name].items()}

    topics = await table(RequestCode.GET_ALL_TOPIC_CONFIG, "topicConfigTable")
    messages = {}
    for topic, config in topics.items():
        for queue_id in range(min(max(config["readQueueNums"], config["writeQueueNums"]), 32)):
            begin, found = await _stored(client, leader, topic, queue_id)
            if found:
                messages[f"{topic}/{queue_id}"] = [begin, *found]
    return {
        "topics": topics,
        "groups": await table(RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, "subscriptionGroupTable"),
        "offsets": await table(RequestCode.GET_ALL_CONSUMER_OFFSET, "offsetTable"),
        DELAYS: await table(RequestCode.GET_ALL_DELAY_OFFSET, "offsetTable"),
        MESSAGES: messages,
    }


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {str(key): _plain(member) for key, member in value.items() if member is not None}
    return value


async def _stored(client: Client, leader: str, topic: str, queue_id: int) -> tuple[int, list[int]]:
    where = {"topic": topic, "queueId": str(queue_id)}
    ends = [
        int((await client.invoke(leader, Command(code=code, opaque=0, ext=where), HANG_S)).ext["offset"])
        for code in (RequestCode.GET_MIN_OFFSET, RequestCode.GET_MAX_OFFSET)
    ]
    found: list[int] = []
    while ends[0] + len(found) < ends[1]:
        ext = {
            **where,
            "consumerGroup": "TOOLS_CONSUMER",
            "queueOffset": str(ends[0] + len(found)),
            "maxMsgNums": "32",
            "sysFlag": "4",
            "commitOffset": "0",
            "suspendTimeoutMillis": "0",
            "subscription": "*",
            "subVersion": "0",
        }
        answer = await client.invoke(leader, Command(code=RequestCode.PULL_MESSAGE, opaque=0, ext=ext), HANG_S)
        assert answer.code == ResponseCode.SUCCESS, f"{topic}/{queue_id} at {ext['queueOffset']}: {answer.remark}"
        at = 0
        for message in decode_stored_many(answer.body):
            found.append(crc32(answer.body[at : at + message.store_size]))
            at += message.store_size
    return ends[0], found


def lost(recorded: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """List what is missing or changed in `now`. Additions and deliveries of delayed messages are allowed."""
    wrong = []
    for name, table in recorded.items():
        for key, before in table.items():
            after = now[name].get(key)
            if name == MESSAGES:
                is_there = after is not None and after[: len(before)] == before
            elif name == DELAYS:
                is_there = after is not None and after >= before
            else:
                is_there = after == before
            if not is_there:
                wrong.append(f"{name} {key}: {str(before)[:200]} became {str(after)[:200]}")
    return wrong
