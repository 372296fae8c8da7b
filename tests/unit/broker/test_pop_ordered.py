"""Ordered pops: a queue stays closed until its messages are acknowledged or their time is over."""

from __future__ import annotations

from pathlib import Path

import pytest

from broker.pop.ack import ORDERED_MAX
from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.broker.pop_client import PopClient, ack_ext, pop_ext, popped
from tests.support.broker.processor_rig import RigConnection


@pytest.fixture
async def client(tmp_path: Path) -> PopClient:
    client = PopClient(tmp_path)
    for number in range(5):
        client.rig.send("T", b"%d" % number)
    return client


async def test_a_queue_gives_the_next_messages_when_all_before_are_acknowledged(client: PopClient) -> None:
    first, second = client.take(order="true", maxMsgNums=2)
    assert first[1].is_ordered and client.bodies(order="true") == []
    client.ack(second[1])
    assert client.bodies(order="true") == []
    client.ack(first[1])
    assert client.bodies(order="true") == ["2", "3", "4"]


async def test_an_unacknowledged_message_is_redelivered_in_order(client: PopClient) -> None:
    taken = client.take(order="true", maxMsgNums=3, invisibleTime=0)
    client.ack(taken[1][1])
    answer = client.pop(order="true", maxMsgNums=4, invisibleTime=0)
    assert [message.body for message, _ in popped(answer)] == [b"0", b"2", b"3"]
    assert answer.ext["orderCountInfo"] == "0 qo0%0 1;0 qo0%2 1;0 0 0"
    for _message, info in popped(answer):
        client.ack(info)
    assert client.bodies(order="true") == ["4"], "what was acknowledged before does not come again"


async def test_messages_that_a_smaller_pop_leaves_come_with_the_next_one(client: PopClient) -> None:
    taken = client.take(order="true", maxMsgNums=4, invisibleTime=0)
    client.ack(taken[3][1])
    ((message, info),) = client.take(order="true", maxMsgNums=1)
    assert message.body == b"0" and client.bodies(order="true") == []
    client.ack(info)
    answer = client.pop(order="true")
    assert [message.body for message, _ in popped(answer)] == [b"1", b"2", b"4"]
    assert answer.ext["orderCountInfo"] == "0 qo0%1 1;0 qo0%2 1;0 0 0"


async def test_the_same_attempt_sees_its_messages_again(client: PopClient) -> None:
    assert client.bodies(order="true", attemptId="a1", maxMsgNums=1) == ["0"]
    assert client.bodies(order="true", attemptId="a2") == []
    answer = client.pop(order="true", attemptId="a1", maxMsgNums=1)
    assert [message.body for message, _ in popped(answer)] == [b"0"]
    assert answer.ext["orderCountInfo"] == "0 0 0"


async def test_a_waiting_pop_gets_the_queue_when_it_opens(client: PopClient) -> None:
    conn = RigConnection()
    ((_message, info),) = client.take(order="true", maxMsgNums=1)
    assert client.rig.tell(RequestCode.POP_MESSAGE, pop_ext(order="true", pollTime=15_000), conn=conn) == []
    client.ack(info)
    client.settle()
    (answer,) = conn.received()
    assert len(popped(answer)) == 4
    assert client.rig.tell(RequestCode.POP_MESSAGE, pop_ext(order="true", pollTime=15_000), conn=conn) == []
    client.change(popped(answer)[0][1], 90_000)
    client.settle()
    client.rig.broker.pop_waits.fire_timers(client.now + 61)
    client.settle()
    assert conn.received() == [], "the first message has more time now"


async def test_more_time_that_is_being_logged_keeps_the_queue_closed(client: PopClient) -> None:
    taken = client.take(order="true", maxMsgNums=2, invisibleTime=0)
    for _message, info in taken:
        more = ack_ext(info, invisibleTime=60_000)
        assert client.rig.tell(RequestCode.CHANGE_MESSAGE_INVISIBLETIME, more) == []
    assert client.bodies(order="true") == []
    client.settle()
    assert [answer.code for answer in client.rig.conn.received()] == [ResponseCode.SUCCESS, ResponseCode.SUCCESS]
    assert client.bodies(order="true") == []


async def test_there_is_no_more_time_for_what_the_next_pop_is_about_to_get(client: PopClient) -> None:
    ((_message, info),) = client.take(order="true", maxMsgNums=1, invisibleTime=0)
    assert client.rig.tell(RequestCode.POP_MESSAGE, pop_ext(order="true")) == []
    (refusal,) = client.rig.tell(RequestCode.CHANGE_MESSAGE_INVISIBLETIME, ack_ext(info, invisibleTime=60_000))
    assert refusal.code == ResponseCode.NO_MESSAGE


async def test_a_group_that_is_set_back_begins_again(client: PopClient) -> None:
    taken = client.take(order="true")
    client.ack(taken[0][1])
    reset = {"topic": "T", "group": "G", "timestamp": -2, "isForce": "true"}
    assert client.rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset).code == ResponseCode.SUCCESS
    client.ack(taken[1][1])
    assert client.bodies(order="true") == ["0", "1", "2", "3", "4"]


async def test_a_client_is_told_whether_there_is_something(client: PopClient) -> None:
    ext = {"consumerGroup": "G", "topic": "T", "queueId": 0, "pollTime": 0, "bornTime": 0, "order": "true"}
    assert client.rig.ask(RequestCode.NOTIFICATION, ext).ext["hasMsg"] == "true"
    taken = client.take(order="true", queueId=0)
    assert client.rig.ask(RequestCode.NOTIFICATION, ext).ext["hasMsg"] == "false"
    conn = RigConnection()
    assert client.rig.tell(RequestCode.NOTIFICATION, {**ext, "pollTime": 15_000}, conn=conn) == []
    where = {"consumerGroup": "G", "topic": "T", "queueId": 0}
    assert client.rig.ask(RequestCode.POLLING_INFO, where).ext["pollingNum"] == "1"
    client.rig.send("T", b"more")
    client.settle()
    assert conn.received() == []
    for _message, info in taken:
        client.ack(info)
    client.settle()
    (answer,) = conn.received()
    assert answer.ext["hasMsg"] == "true"


async def test_a_pop_that_overtakes_the_commit_of_a_reset_skips_no_acknowledged_message(client: PopClient) -> None:
    taken = client.take(order="true", maxMsgNums=3, invisibleTime=0)
    client.ack(taken[1][1])
    reset = {"topic": "T", "group": "G", "timestamp": -2, "isForce": "true"}
    assert client.rig.tell(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset, conn=RigConnection()) == []
    assert client.bodies(order="true", pollTime=1_000) == ["0", "1", "2", "3", "4"]


@pytest.mark.parametrize("acknowledges", [False, True])
async def test_new_filters_do_not_widen_an_ordered_pop_without_a_limit(client: PopClient, acknowledges: bool) -> None:
    for number in range(4 * ORDERED_MAX):
        client.rig.send("T", b"x", tag=f"t{number // 31}" if number else "first")
    for tag in reversed(range(32)):
        taken = client.take(order="true", attemptId="a", exp=f"first || t{tag}")
        assert taken
        for _message, info in taken[1:] * acknowledges:
            client.ack(info)
        assert len(client.rig.state.tables.pop_order.get(("G", "T", 0)).messages) <= 2 * ORDERED_MAX + 32


async def test_a_full_window_redelivers_no_acknowledged_message(tmp_path: Path) -> None:
    client, received = PopClient(tmp_path), []
    for number in range(640):
        client.rig.send("T", b"%d" % number, tag=f"t{number % 10}")
    for _message, info in client.take(order="true", exp="t0", invisibleTime=0)[1:]:
        client.ack(info)
    for tag in range(1, 10):
        assert client.take(order="true", exp=f"t{tag}", invisibleTime=0)
    while taken := client.take(order="true", exp="t0"):
        for message, info in taken:
            received.append(int(message.body))
            client.ack(info)
    assert received == list(range(320, 640, 10))


@pytest.mark.parametrize("filters", [7, 8, 9])
async def test_a_full_window_skips_no_message_of_the_next_filter(tmp_path: Path, filters: int) -> None:
    client, received = PopClient(tmp_path), []
    for number in range(640):
        client.rig.send("T", b"%d" % number, tag=f"t{number % 10}")
    for tag in range(filters):
        assert client.take(order="true", exp=f"t{tag}", invisibleTime=0)
    while taken := client.take(order="true", exp="t9"):
        for message, info in taken:
            received.append(int(message.body))
            client.ack(info)
    assert received == list(range(9, 640, 10))
