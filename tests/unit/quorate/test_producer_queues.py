"""What a producer does with a refusal that need not be the end of its send."""

from __future__ import annotations

import pytest

import quorate
from quorate import producer
from quorate.producer import Selector, by_key
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.message import MessageQueue
from tests.support.client.fake_cluster import fake_client

GONE = "request queueId[%s] is illegal, TopicConfig [topicName=t, readQueueNums=1, writeQueueNums=1]"


@pytest.mark.parametrize("selector", [None, by_key("b")], ids=["in turn", "by key"])
async def test_a_queue_that_the_topic_has_no_more_is_left_for_another(selector: Selector | None) -> None:
    async with fake_client(nodes=1) as (cluster, mq):
        cluster.topics["t"] = 4
        await mq.send("t", b"fetches the route")
        cluster.topics["t"] = 1
        cluster.groups["broker-a"].refuse = lambda request: (
            (ResponseCode.INVALID_PARAMETER, GONE % request.ext["e"])
            if request.code == RequestCode.SEND_MESSAGE_V2 and request.ext["e"] != "0"
            else None
        )
        receipts = [await mq.send("t", b"x", selector=selector) for _ in range(4)]
        assert [receipt.queue_id for receipt in receipts] == [0] * 4
        assert selector or max(receipt.attempts for receipt in receipts) > 1  # the buffer selects and sends anew
        with pytest.raises(quorate.SendRefused, match="queueId"):
            await mq.send("t", b"x", queue=MessageQueue("t", "broker-a", 3))


async def test_a_refusal_says_nothing_about_an_earlier_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producer, "NEXT_AFTER_S", 0.05)
    async with fake_client(nodes=2) as (cluster, mq):
        cluster.topics["t"] = 1
        state = cluster.groups["broker-a"]
        asked: list[Command] = []

        def is_first(request: Command) -> bool:
            asked.extend([request] if request.code == RequestCode.SEND_MESSAGE_V2 else [])
            return request.code == RequestCode.SEND_MESSAGE_V2 and len(asked) == 1

        state.swallow = is_first
        state.refuse = lambda request: (
            (ResponseCode.MESSAGE_ILLEGAL, "the message is illegal")
            if request.code == RequestCode.SEND_MESSAGE_V2
            else None
        )
        with pytest.raises(quorate.SendFailed, match="the message is illegal") as failed:
            await mq.send("t", b"x", timeout=0.6)
        assert failed.value.maybe_stored
        assert len(asked) == 2
