"""Request-reply: whoever waits for a reply gets it, at whichever node of the group it is connected."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from broker.produce import replies
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import ConnectionLost, RequestTimeout
from quorate.remoting.message import string_to_properties
from quorate.remoting.message_codec import decode_stored
from tests.support.broker.processor_rig import ProcessorRig, RigConnection, position_of

CLIENT = "10.0.0.5@1#2"
TOPIC = "DefaultCluster_REPLY_TOPIC"
PUSH = RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT


def reply_ext(client: str = CLIENT, ttl_ms: int = 3_000, **changes: Any) -> dict[str, Any]:
    properties = f"MSG_TYPE\x01reply\x02CORRELATION_ID\x01c1\x02REPLY_TO_CLIENT\x01{client}\x02TTL\x01{ttl_ms}\x02"
    ext = {
        "a": "PG", "b": TOPIC, "c": "TBW102", "d": 4, "e": 0, "f": 0, "g": 1_700_000_000_000, "h": 7,
        "i": properties, "j": 0, "k": "false", "m": "false",
    }  # fmt: skip
    return {**ext, **changes}


class Group:
    """A leader n0 and a follower n1 with running services, their peer streams carried by hand."""

    def __init__(self, folder: Path) -> None:
        self.leader = ProcessorRig(folder, node=0, nodes=2)
        self.follower = ProcessorRig(folder, node=1, nodes=2, leading=False)
        self.follower.group.leader_id = "n0"
        self.responder = RigConnection(("10.1.2.3", 4567))

    def carry(self) -> None:
        for rig, name, other in ((self.follower, "n1", self.leader), (self.leader, "n0", self.follower)):
            sent, rig.group.sent = rig.group.sent, []
            for _peer, payload in sent:
                other.state.app_message(name, payload)

    async def reply(self, ext: dict[str, Any] | None = None, body: bytes = b"pong") -> Command:
        """What the responder is told."""
        refused = self.leader.tell(RequestCode.SEND_REPLY_MESSAGE_V2, ext or reply_ext(), body, conn=self.responder)
        return refused[0] if refused else await self.answer()

    async def answer(self) -> Command:
        for _ in range(20):
            await trio.testing.wait_all_tasks_blocked()
            self.carry()
            self.leader.group.commit()
            answers = self.responder.received()
            if answers:
                return answers[0]
        raise AssertionError("no answer")


@pytest.fixture
async def group(tmp_path: Path) -> AsyncIterator[Group]:
    made = Group(tmp_path)
    async with trio.open_nursery() as nursery:
        await nursery.start(made.leader.broker.replies.relay.run)
        await nursery.start(made.follower.broker.replies.relay.run)
        yield made
        nursery.cancel_scope.cancel()


def requester(rig: ProcessorRig, client: str = CLIENT) -> RigConnection:
    """A producer that has sent its heartbeat to this node."""
    conn = RigConnection()
    conn.answers_to_broker[PUSH] = Command(code=ResponseCode.SUCCESS, opaque=0)
    body = f'{{"clientID":"{client}","producerDataSet":[{{"groupName":"PG"}}]}}'.encode()
    assert rig.ask(RequestCode.HEART_BEAT, {}, body, conn=conn).code == ResponseCode.SUCCESS
    return conn


@pytest.mark.parametrize("where", ["leader", "follower"])
async def test_a_reply_is_pushed_to_its_requester_and_stored(group: Group, where: str) -> None:
    conn = requester(getattr(group, where))
    answer = await group.reply()
    assert answer.code == ResponseCode.SUCCESS and answer.ext["queueOffset"] == "0" and answer.ext["TRACE_ON"] == "true"
    (push,) = conn.pushed
    assert push.code == PUSH and push.body == b"pong"
    assert push.ext["topic"] == TOPIC and push.ext["flag"] == "7" and push.ext["bornHost"] == "10.1.2.3:4567"
    pairs = string_to_properties(push.ext["properties"])
    assert pairs["CORRELATION_ID"] == "c1" and int(pairs["PUSH_REPLY_TIME"]) > 0
    stored = group.leader.state.reader.read_message(position_of(answer))
    assert stored is not None and decode_stored(stored).body == b"pong"


async def test_replies_need_not_be_stored(group: Group) -> None:
    requester(group.leader)
    changed = group.leader.ask(RequestCode.UPDATE_BROKER_CONFIG, {}, b"storeReplyMessageEnable=false")
    assert changed.code == ResponseCode.SUCCESS
    answer = await group.reply()
    assert (answer.code, answer.ext["msgId"], answer.ext["queueOffset"]) == (ResponseCode.SUCCESS, "0", "0")
    assert group.leader.state.queues.max_offset(TOPIC, 0) == 0


async def test_an_unknown_requester_is_told_of_and_gets_the_reply_when_it_comes(group: Group) -> None:
    """Its connection ended with the last leader, and it comes to the new one while it still waits."""
    answer = await group.reply()
    assert answer.code == ResponseCode.SYSTEM_ERROR
    assert answer.remark == f"push reply message fail, channel of <{CLIENT}> not found."
    assert (await group.reply()).code == ResponseCode.SYSTEM_ERROR  # the responder tries again
    conn = requester(group.leader)
    await trio.sleep(1)
    assert [push.body for push in conn.pushed] == [b"pong"]


async def test_a_reply_waits_on_if_its_requester_is_lost_once_more(group: Group) -> None:
    await group.reply(reply_ext(ttl_ms=30_000))
    lost = requester(group.leader)
    lost.answers_to_broker[PUSH] = ConnectionLost("the requester was cut off")
    await trio.sleep(1)
    assert lost.pushed
    lost.close("cut off")
    conn = requester(group.leader)
    await trio.sleep(1)
    assert [push.body for push in conn.pushed] == [b"pong"]


async def test_a_reply_is_dropped_when_its_requester_has_stopped_waiting(group: Group) -> None:
    await group.reply(reply_ext(ttl_ms=500))
    await trio.sleep(1)
    conn = requester(group.leader)
    await trio.sleep(1)
    assert conn.pushed == []


async def test_replies_for_absent_requesters_are_limited(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replies, "KEPT_BYTES_MAX", 10_000)
    await group.reply(body=bytes(6_000))
    await group.reply(reply_ext("other"), body=bytes(6_000))
    first, other = requester(group.leader), requester(group.leader, "other")
    await trio.sleep(1)
    assert len(first.pushed) == 1 and other.pushed == []


@pytest.mark.parametrize("rig_of", [lambda group: group.leader, lambda group: group.follower])
async def test_a_request_tells_where_its_client_is(group: Group, rig_of: Callable[[Group], ProcessorRig]) -> None:
    """After a change of leader the next heartbeat may be 30 s away."""
    rig = rig_of(group)
    conn = RigConnection()
    conn.answers_to_broker[PUSH] = Command(code=ResponseCode.SUCCESS, opaque=0)
    properties = f"CORRELATION_ID\x01c1\x02REPLY_TO_CLIENT\x01{CLIENT}\x02TTL\x013000\x02UNIQ_KEY\x01K1\x02"
    group.leader.create_topic("T")
    rig.tell(RequestCode.SEND_MESSAGE_V2, reply_ext(b="T", i=properties), b"ping", conn=conn)
    # A consumer's retry of the same request tells nothing of the requester.
    retry = RigConnection()
    rig.tell(RequestCode.SEND_MESSAGE_V2, reply_ext(b="%RETRY%G", i=properties), b"ping", conn=retry)
    assert (await group.reply()).code == ResponseCode.SUCCESS
    assert len(conn.pushed) == 1 and retry.pushed == []


@pytest.mark.parametrize(
    ("failure", "remark"),
    [
        (RequestTimeout("late"), f"push reply message to {CLIENT} fail."),
        (Command(code=ResponseCode.SYSTEM_ERROR, opaque=0), f"push reply message to {CLIENT} fail."),
        (ConnectionLost("gone"), f"push reply message fail, channel of <{CLIENT}> not found."),
    ],
)
@pytest.mark.parametrize("where", ["leader", "follower"])
async def test_a_requester_that_does_not_take_it(
    group: Group, where: str, failure: Command | Exception, remark: str
) -> None:
    requester(getattr(group, where)).answers_to_broker[PUSH] = failure
    answer = await group.reply()
    assert answer.code == ResponseCode.SYSTEM_ERROR and answer.remark == remark
    assert answer.ext["queueOffset"] == "0"


async def test_a_silent_node_does_not_keep_the_responder(group: Group) -> None:
    group.leader.tell(RequestCode.SEND_REPLY_MESSAGE_V2, reply_ext(), b"pong", conn=group.responder)
    await trio.testing.wait_all_tasks_blocked()
    group.leader.group.commit()
    await trio.sleep(replies.PUSH_S + 0.1)
    assert [answer.code for answer in group.responder.received()] == [ResponseCode.SYSTEM_ERROR]


async def test_nodes_of_the_last_release_are_not_asked(group: Group) -> None:
    group.leader.group.protocols = {"n1": 2}
    requester(group.follower)
    assert (await group.reply()).code == ResponseCode.SYSTEM_ERROR
    assert group.leader.group.sent == []


@pytest.mark.parametrize(
    ("changes", "body", "code"),
    [
        ({"b": "Missing"}, b"x", ResponseCode.TOPIC_NOT_EXIST),
        ({"b": "SCHEDULE_TOPIC_XXXX"}, b"x", ResponseCode.NO_PERMISSION),
        ({"b": "a b"}, b"x", ResponseCode.INVALID_PARAMETER),
        ({"e": 1}, b"x", ResponseCode.INVALID_PARAMETER),
        ({}, b"", ResponseCode.MESSAGE_ILLEGAL),
        ({"i": "x" * 32_767}, b"x", ResponseCode.MESSAGE_ILLEGAL),
        ({"i": ""}, b"x", ResponseCode.SYSTEM_ERROR),
        ({"g": "soon"}, b"x", ResponseCode.SYSTEM_ERROR),
    ],
)
async def test_an_invalid_reply_is_rejected(group: Group, changes: dict[str, Any], body: bytes, code: int) -> None:
    answer = await group.reply(reply_ext(**changes), body)
    assert answer.code == code and answer.remark


async def test_the_long_names_of_the_fields(group: Group) -> None:
    conn = requester(group.leader)
    names = dict(
        zip(
            "abcdefghijkm",
            (
                "producerGroup", "topic", "defaultTopic", "defaultTopicQueueNums", "queueId", "sysFlag",
                "bornTimestamp", "flag", "properties", "reconsumeTimes", "unitMode", "batch",
            ),
            strict=True,
        )
    )  # fmt: skip
    ext = {names[name]: value for name, value in reply_ext(e=-1).items()}
    group.leader.tell(RequestCode.SEND_REPLY_MESSAGE, ext, b"pong", conn=group.responder)
    answer = await group.answer()
    assert (answer.code, answer.ext["queueId"]) == (ResponseCode.SUCCESS, "0") and len(conn.pushed) == 1


async def test_payloads_that_no_node_sends(group: Group) -> None:
    for payload in (
        b"\x11",
        b"\x11\x02" + bytes(8),
        b"\x11\x01" + bytes(8),
        b"\x11\x01" + bytes(8) + b"\x02\x00ab\x07",
    ):
        group.leader.state.app_message("n1", payload)
    assert group.leader.group.sent == []


WRONG: tuple[Any, ...] = (
    None,
    "",
    "x",
    "-1",
    "1e3",
    "9" * 40,
    "\x01\x02",
    "é" * 20_000,
    str(2**31 - 1),
    "null",
    "true",
)


async def test_any_reply_is_answered(group: Group) -> None:
    """Whatever is missing, wrongly typed or huge: a code and a remark, no traceback, and no table changes."""
    rng = random.Random(7)
    topics = dict(group.leader.state.topics.committed)
    requester(group.leader)
    for _ in range(300):
        ext = reply_ext()
        for name in rng.sample(sorted(ext), rng.randint(1, 3)):
            ext[name] = rng.choice(WRONG)
        ext = {name: value for name, value in ext.items() if value is not None}
        answer = await group.reply(ext, rng.choice((b"pong", b"", bytes(70_000))))
        assert answer.code == ResponseCode.SUCCESS or answer.remark, ext
    assert group.leader.loop.failures.count == 0
    assert group.leader.state.topics.committed == topics
