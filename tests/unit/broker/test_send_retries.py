"""What consumers could not handle: which queue it comes back by, when it is given up, who could read it."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from broker.remoting.send_back import SendBackProcessor
from broker.service import ignore_result
from quorate.remoting.bodies import SubscriptionGroupConfig, TopicConfig
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.frames import FrameReader, decode_frame
from quorate.remoting.message import MessageExt, MessageQueue
from quorate.remoting.message_codec import decode_stored, encode_batch_item
from tests.support.broker.processor_rig import ProcessorRig, RigConnection, position_of
from tests.support.broker.state_kit import Node, send_backs_of


def stored(node: Node, topic: str, queue_id: int, offset: int) -> MessageExt:
    unit = node.state.queues.units(topic, queue_id, offset, 1)
    data = node.state.reader.read_message(int.from_bytes(unit[:8]))
    assert data is not None
    return decode_stored(bytes(data))


def position(node: Node, topic: str, queue_id: int, offset: int) -> int:
    return int.from_bytes(node.state.queues.units(topic, queue_id, offset, 1)[:8])


def put(node: Node, *ops: tuple[object, ...]) -> None:
    node.state.proposer.propose_ops(ops, ignore_result)
    node.settle()


def send_back(
    node: Node, offset: int, group: str = "CG", *, version: int = 479, back: SendBackProcessor | None = None
) -> Command:
    request = Command(
        code=RequestCode.CONSUMER_SEND_MSG_BACK,
        opaque=900,
        version=version,
        ext={"offset": str(offset), "group": group, "delayLevel": "1"},
    )
    answer = (back or send_backs_of(node)).handle(request, node.conn)
    if answer is not None:
        return decode_frame(FrameReader().parse(answer)[0])
    node.settle()
    return node.answers()[900]


# --------------------------------------------------------------------------------------------------------------- queues


def test_a_retry_comes_back_by_a_queue_that_its_topic_has(node: Node) -> None:
    """The group wants 4 retry queues, and an administrator left its topic 2."""
    for _ in range(24):
        node.send_now("T", b"m")
    retries = TopicConfig(topic_name="%RETRY%CG", read_queue_nums=2, write_queue_nums=2)
    put(node, ("group_put", SubscriptionGroupConfig(group_name="CG", retry_queue_nums=4)))
    put(node, ("topic_put", retries))
    back = send_backs_of(node)
    for row in range(24):
        assert send_back(node, position(node, "T", 0, row), back=back).code == ResponseCode.SUCCESS
    chosen = {stored(node, "SCHEDULE_TOPIC_XXXX", 0, row).properties["REAL_QID"] for row in range(24)}
    assert chosen == {"0", "1"}


async def test_a_consumer_that_asks_again_gets_its_message_back_once(rig: ProcessorRig) -> None:
    """The first answer is late, so it asks another node, which passes the request on."""
    for _ in range(2):
        rig.send("T", b"m")
    first, second = (int.from_bytes(rig.state.queues.units("T", 0, row, 1)[:8]) for row in range(2))
    conns = [RigConnection(("127.0.0.1", port)) for port in (50_001, 50_002, 50_003)]
    ext = {"offset": first, "group": "CG", "delayLevel": 1}
    for conn in conns[:2]:
        assert rig.tell(RequestCode.CONSUMER_SEND_MSG_BACK, ext, conn=conn) == []
    for _ in range(3):
        rig.group.commit()
    assert [answer.code for conn in conns[:2] for answer in conn.received()] == [
        ResponseCode.SUCCESS,
        ResponseCode.SUCCESS,
    ]
    assert rig.ask(RequestCode.CONSUMER_SEND_MSG_BACK, ext, conn=conns[2]).code == ResponseCode.SUCCESS
    assert rig.state.queues.max_offset("SCHEDULE_TOPIC_XXXX", 0) == 1
    assert rig.ask(RequestCode.CONSUMER_SEND_MSG_BACK, {**ext, "offset": second}).code == ResponseCode.SUCCESS
    assert rig.state.queues.max_offset("SCHEDULE_TOPIC_XXXX", 0) == 2


@pytest.mark.parametrize("delay", [{"delayLevel": 1}, {"delayLevel": 0, "delayMs": 1_000}], ids=["level", "exact"])
async def test_a_message_that_fails_again_after_its_retry_is_due_gets_another(
    tmp_path: Path, delay: dict[str, int]
) -> None:
    """A reset delivers the same stored message again, so the second request equals the first."""
    rig = ProcessorRig(tmp_path)
    rig.create_topic("T")
    rig.send("T", b"m")
    ext = {"offset": int.from_bytes(rig.state.queues.units("T", 0, 0, 1)[:8]), "group": "CG", **delay}
    for retries in (1, 1, 2, 2):
        assert rig.ask(RequestCode.CONSUMER_SEND_MSG_BACK, ext).code == ResponseCode.SUCCESS
        assert rig.state.queues.max_offset("SCHEDULE_TOPIC_XXXX", 0) == retries
        await trio.sleep(0.6)


async def test_a_failed_send_back_can_be_retried(rig: ProcessorRig) -> None:
    rig.send("T", b"m")
    ext = {"offset": int.from_bytes(rig.state.queues.units("T", 0, 0, 1)[:8]), "group": "CG", "delayLevel": 1}
    rig.group.full = True
    assert rig.ask(RequestCode.CONSUMER_SEND_MSG_BACK, ext).code == ResponseCode.SYSTEM_BUSY
    rig.group.full = False
    assert rig.ask(RequestCode.CONSUMER_SEND_MSG_BACK, ext).code == ResponseCode.SUCCESS
    assert rig.state.queues.max_offset("SCHEDULE_TOPIC_XXXX", 0) == 1


async def test_a_message_that_awaits_repair_is_not_reported_as_gone(
    rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    ext = {"offset": position_of(rig.send("T", b"m")), "group": "CG", "delayLevel": 1}
    monkeypatch.setattr(rig.group, "read", lambda *_: None)
    monkeypatch.setattr(rig.group, "is_unreadable", lambda _: True)
    async with trio.open_nursery() as nursery:
        rig.broker.jobs.attach(nursery)
        assert rig.tell(RequestCode.CONSUMER_SEND_MSG_BACK, ext) == []
    assert [each.code for each in rig.conn.received()] == [ResponseCode.SERVICE_NOT_AVAILABLE]


def test_a_retry_whose_topic_is_deleted_meanwhile(node: Node) -> None:
    node.send_now("T", b"m")
    assert send_back(node, position(node, "T", 0, 0)).code == ResponseCode.SUCCESS
    node.state.proposer.propose_op(("topic_del", "%RETRY%CG"), ignore_result)
    assert send_back(node, position(node, "T", 0, 0)).code == ResponseCode.SUCCESS
    assert node.state.topics.get("%RETRY%CG") is not None


def test_a_random_queue_is_one_that_consumers_read(node: Node) -> None:
    put(node, ("topic_put", TopicConfig(topic_name="T", read_queue_nums=2, write_queue_nums=8)))
    for number in range(20):
        batch = encode_batch_item(0, b"m", f"UNIQ_KEY\x01B{number}\x02".encode())
        assert node.send_now("T", b"m", queue_id=-1).ext["queueId"] in ("0", "1")
        assert node.send_now("T", batch, queue_id=-1, code=RequestCode.SEND_BATCH_MESSAGE, batch=True).ext[
            "queueId"
        ] in ("0", "1")


# ---------------------------------------------------------------------------------------------------- orderly consumers


@pytest.mark.parametrize("orderly", [True, False])
def test_a_message_that_always_fails_in_order_is_given_up(node: Node, orderly: bool) -> None:
    """Java's orderly consumers send it to the retry topic at its limit; the others may have it once more."""
    if orderly:
        node.state.locks.lock("CG", "client", [MessageQueue("T", "broker-a", 0)], lambda granted: None)
        node.settle()
    for times in (2, 3):
        properties = f"RETRY_TOPIC\x01T\x02DELAY\x01{3 + times}\x02"
        answer = node.send_now("%RETRY%CG", b"m", properties, reconsume=times, max_reconsume=3, version=399)
        assert answer.code == ResponseCode.SUCCESS
    assert node.state.queues.max_offset("SCHEDULE_TOPIC_XXXX", 4) == 1, "below its limit"
    assert node.state.queues.max_offset("SCHEDULE_TOPIC_XXXX", 5) == (0 if orderly else 1)
    assert node.state.queues.max_offset("%DLQ%CG", 0) == (1 if orderly else 0)
    node.clock.advance(61_000)
    node.send_now("%RETRY%CG", b"m", "DELAY\x016\x02", reconsume=3, max_reconsume=3, version=399)
    assert node.state.queues.max_offset("%DLQ%CG", 0) == (1 if orderly else 0), "nobody holds a queue any more"


# ----------------------------------------------------------------------------------------------------------- long names


def test_a_send_back_to_a_topic_that_an_old_client_cannot_read_is_rejected(node: Node) -> None:
    """Up to RocketMQ 4.9 a record's topic has at most 127 letters, %RETRY% included."""
    node.send_now("T", b"m")
    offset = position(node, "T", 0, 0)
    fits, long = "g" * 120, "g" * 121
    assert send_back(node, offset, fits, version=399).code == ResponseCode.SUCCESS
    refused = send_back(node, offset, long, version=399)
    assert refused.code == ResponseCode.MESSAGE_ILLEGAL
    assert "up to 120 characters" in (refused.remark or "")
    assert send_back(node, offset, long, version=413).code == ResponseCode.SUCCESS
    first = position(node, "SCHEDULE_TOPIC_XXXX", 0, 1)
    assert send_back(node, first, long).code == ResponseCode.SUCCESS
    assert stored(node, "SCHEDULE_TOPIC_XXXX", 0, 2).reconsume_times == 2


@pytest.mark.parametrize(("other", "code"), [(399, ResponseCode.MESSAGE_ILLEGAL), (413, ResponseCode.SUCCESS)])
async def test_an_old_member_may_get_what_a_new_one_sends_back(tmp_path: Path, other: int, code: int) -> None:
    rig, group = ProcessorRig(tmp_path), "g" * 121
    rig.create_topic("T")
    rig.send("T", b"m")
    for version in (479, other):
        body = f'{{"clientID":"c{version}","consumerDataSet":[{{"groupName":"{group}"}}]}}'.encode()
        conn = RigConnection(("127.0.0.1", 50_000 + version))
        assert rig.ask(RequestCode.HEART_BEAT, {}, body, conn=conn, version=version).code == ResponseCode.SUCCESS
    offset = int.from_bytes(rig.state.queues.units("T", 0, 0, 1)[:8])
    ext = {"offset": offset, "group": group, "delayLevel": 1}
    assert rig.ask(RequestCode.CONSUMER_SEND_MSG_BACK, ext, version=479).code == code


def test_a_group_that_no_retry_topic_can_be_named_after(node: Node) -> None:
    node.send_now("T", b"m")
    before = len(node.group.entries)
    assert send_back(node, position(node, "T", 0, 0), "g" * 249).code == ResponseCode.MESSAGE_ILLEGAL
    assert len(node.group.entries) == before


# -------------------------------------------------------------------------------------------------------- request-reply


def test_a_request_is_stored_like_any_message(node: Node) -> None:
    properties = "CORRELATION_ID\x01c1\x02REPLY_TO_CLIENT\x01127.0.0.1@1\x02TTL\x013000\x02UNIQ_KEY\x01K1\x02"
    assert node.send_now("New", b"m", properties).code == ResponseCode.SUCCESS
    batch = encode_batch_item(0, b"m", properties.encode())
    assert node.send_now("T", batch, code=RequestCode.SEND_BATCH_MESSAGE, batch=True).code == ResponseCode.SUCCESS
    assert node.state.queues.max_offset("New", 0) == node.state.queues.max_offset("T", 0) == 1


def test_a_due_time_in_a_batch_is_refused(node: Node) -> None:
    batch = encode_batch_item(0, b"m", b"TIMER_DELAY_SEC\x015\x02")
    assert (
        node.send_now("T", batch, code=RequestCode.SEND_BATCH_MESSAGE, batch=True).code == ResponseCode.MESSAGE_ILLEGAL
    )
    assert node.send_now("rmq_sys_wheel_timer", b"m").code == ResponseCode.NO_PERMISSION
