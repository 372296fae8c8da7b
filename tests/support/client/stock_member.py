"""Replays the requests of a stock remoting consumer in the group `g`, which reads the topic `jobs`."""

from __future__ import annotations

import json
from typing import Any

import quorate
from quorate.remoting.codes import PULL_SUSPEND, RequestCode, ResponseCode
from quorate.remoting.message_codec import decode_stored_many


class StockMember:
    """Sends its filter only in heartbeats, and drops the messages with other tags itself."""

    def __init__(self, mq: quorate.Client, address: str, name: str) -> None:
        self._mq, self.address, self._name = mq, address, name
        self.tags, self.version = "*", 0
        self.got: list[bytes] = []

    async def call(self, code: int, body: bytes = b"", **fields: Any) -> Any:
        remoting, fields = self._mq._instance.remoting, {"consumerGroup": "g", "topic": "jobs", "queueId": 0, **fields}
        return await remoting.invoke(self.address, remoting.request(code, fields, body), 30)

    async def subscribe(self, tags: str) -> StockMember:
        self.tags, self.version = tags, self.version + 1
        await self.beat()
        return self

    async def beat(self, **changes: str) -> None:
        data = {"topic": "jobs", "subString": self.tags, "subVersion": self.version, "expressionType": "TAG"}
        consumer = {
            "groupName": "g",
            "consumeType": "CONSUME_PASSIVELY",
            "messageModel": "CLUSTERING",
            "consumeFromWhere": "CONSUME_FROM_FIRST_OFFSET",
            "subscriptionDataSet": [data],
        }
        body = json.dumps({"clientID": self._name, "consumerDataSet": [consumer | changes], "producerDataSet": []})
        assert (await self.call(RequestCode.HEART_BEAT, body.encode())).code == ResponseCode.SUCCESS

    async def leave(self) -> None:
        await self.call(RequestCode.UNREGISTER_CLIENT, clientID=self._name)

    async def pull(self, offset: int, *, count: int = 32, queue_id: int = 0, wait_ms: int = 0) -> int:
        """Pull, and return the response code."""
        response = await self.call(
            RequestCode.PULL_MESSAGE, queueId=queue_id, queueOffset=offset, maxMsgNums=count, sysFlag=PULL_SUSPEND,
            commitOffset=0, suspendTimeoutMillis=wait_ms, subVersion=self.version, expressionType="TAG",
        )  # fmt: skip
        tags = self.tags.split("||")
        self.got += [each.body for each in decode_stored_many(response.body) if each.properties["TAGS"] in tags]
        return int(response.code)

    async def commit(self, offset: int) -> bool:
        response = await self.call(RequestCode.UPDATE_CONSUMER_OFFSET, commitOffset=offset)
        return bool(response.code == ResponseCode.SUCCESS and "previously reset" not in (response.remark or ""))

    async def pop_in_order(self, tags: str) -> Any:
        return await self.call(
            RequestCode.POP_MESSAGE, maxMsgNums=32, invisibleTime=60_000, pollTime=0, order="true", exp=tags
        )
