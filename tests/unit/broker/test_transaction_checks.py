"""Transactions that nobody ends: their producers are asked, wherever these are connected, and not for ever."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import trio

from broker.produce.destinations import HALF
from broker.produce.reappend import Reappend, propose_reappends
from broker.service import ignore_result
from broker.state.holds import NOTHING_NEEDED
from broker.state.topics import HALF_TOPIC
from broker.transactions.checkback import ROWS_MAX, CheckBackScheduler, TransactionAges
from quorate.remoting.codes import CHECK_MAX_TIME_TOPIC, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.message_codec import decode_stored_many
from tests.support.broker.passes import at_most_per_pass
from tests.support.broker.processor_rig import ProcessorRig, RigConnection, position_of
from tests.support.broker.transactions import COMMIT, ROLL_BACK, end, half_ext, send_half, stored
from tests.support.env import wait_until

QUICK = {"transaction_check_interval_ms": 40, "transaction_timeout_ms": 4}


@asynccontextmanager
async def running(rig: ProcessorRig) -> AsyncIterator[trio.Nursery]:
    """The node's services run, and what they log is committed."""
    resolver, sender = rig.broker.transactions.resolver, rig.broker.check_backs
    scheduler = CheckBackScheduler(rig.state, resolver, sender)

    async def commit() -> None:
        while True:
            await trio.sleep(0.001)
            rig.group.commit()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(scheduler.run)
        nursery.start_soon(rig.broker.check_backs.run)
        nursery.start_soon(commit)
        yield nursery
        nursery.cancel_scope.cancel()


def make_rig(folder: Path, **changes: Any) -> ProcessorRig:
    rig = ProcessorRig(folder, **{**QUICK, **changes})
    if rig.group.is_ready_leader:
        rig.create_topic("T")
    return rig


def producer(rig: ProcessorRig, group: str = "PG") -> RigConnection:
    """A connected member of a producer group."""
    conn = RigConnection()
    body = {"clientID": f"c{id(conn)}", "consumerDataSet": [], "producerDataSet": [{"groupName": group}]}
    (answer,) = rig.tell(RequestCode.HEART_BEAT, {}, json.dumps(body).encode(), conn=conn)
    assert answer.code == ResponseCode.SUCCESS
    return conn


def answer_to(question: Command, decision: int) -> dict[str, Any]:
    """What a client makes of a question."""
    ext = question.ext
    return {
        "producerGroup": "PG",
        "tranStateTableOffset": ext["tranStateTableOffset"],
        "commitLogOffset": ext["commitLogOffset"],
        "commitOrRollback": decision,
        "fromTransactionCheck": "true",
        "msgId": ext["msgId"],
    }


async def test_another_producer_of_the_group_ends_the_transaction(tmp_path: Path) -> None:
    rig = make_rig(tmp_path)
    half = send_half(rig, TAGS="a")
    producer(rig, "another")
    member = producer(rig)
    async with running(rig):
        await wait_until(lambda: len(member.pushed) >= 2)
        first, second = member.pushed[:2]
        rig.tell(RequestCode.END_TRANSACTION, answer_to(first, COMMIT), oneway=True)
        rig.tell(RequestCode.END_TRANSACTION, answer_to(second, COMMIT), oneway=True)
        await wait_until(lambda: not rig.state.transactions.is_open(0))
    assert len(stored(rig, "T")) == 1
    assert first.code == RequestCode.CHECK_TRANSACTION_STATE
    assert first.ext == {
        "topic": HALF_TOPIC,
        "bname": "broker-a",
        "tranStateTableOffset": "0",
        "commitLogOffset": str(position_of(half)),
        "msgId": "K",
        "transactionId": "K",
        "offsetMsgId": half.ext["msgId"],
    }
    (message,) = decode_stored_many(bytes(first.body))
    assert (message.topic, message.queue_id, message.body) == ("T", 1, b"half K")
    assert message.properties["TRANSACTION_CHECK_TIMES"] == "1"
    (message,) = decode_stored_many(bytes(second.body))
    assert message.properties["TRANSACTION_CHECK_TIMES"] == "2"


async def test_half_messages_without_a_producer_are_read_in_steps(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.transactions.checkback.STEP_BYTES", 1)
    rig = make_rig(tmp_path)
    for number in range(10):
        send_half(rig, f"K{number}")
    resolver = rig.broker.transactions.resolver
    with at_most_per_pass(1, resolver, "read"):
        async with running(rig):
            await wait_until(lambda: len(rig.group.sent) >= 20)


async def test_a_follower_asks_the_producers_that_are_connected_to_it(tmp_path: Path) -> None:
    leader = make_rig(tmp_path / "n0")
    follower = make_rig(tmp_path / "n1", node=1, leading=False)
    half = send_half(leader)
    member = producer(follower)
    for entry in leader.group.entries:
        follower.group.receive(entry)
    follower.group.commit()
    async with running(leader), running(follower):
        await wait_until(lambda: leader.group.sent)
        peers = [peer for peer, _payload in leader.group.sent]
        assert peers[:2] == ["n1", "n2"]
        for rig in (follower, leader):
            rig.state.app_message("n0", leader.group.sent[0][1])
        await wait_until(lambda: member.pushed)
    question = member.pushed[0]
    assert question.ext["commitLogOffset"] == str(position_of(half))
    assert leader.ask(RequestCode.END_TRANSACTION, answer_to(question, COMMIT)).code == ResponseCode.SUCCESS
    assert len(stored(leader, "T")) == 1


async def test_a_transaction_is_discarded_after_the_last_check_back(tmp_path: Path) -> None:
    rig = make_rig(tmp_path, transaction_check_max=3)
    half = send_half(rig)
    member = producer(rig)
    async with running(rig):
        await wait_until(lambda: not rig.state.transactions.is_open(0))
    assert len(member.pushed) == 3
    (message,) = stored(rig, CHECK_MAX_TIME_TOPIC, 0)
    assert (message.body, message.properties["REAL_TOPIC"]) == (b"half K", "T")
    assert end(rig, half, COMMIT).remark == "the transaction was rolled back or given up before"
    assert stored(rig, "T") == []
    assert rig.state.trim_floor() == NOTHING_NEEDED


async def test_rounds_without_a_producer_do_not_count(tmp_path: Path) -> None:
    rig = make_rig(tmp_path, transaction_check_max=2)
    send_half(rig)
    end_position = rig.group.end_position
    async with running(rig):
        await trio.sleep(0.3)
        assert rig.state.transactions.is_open(0) and rig.group.end_position == end_position
        member = producer(rig)
        await wait_until(lambda: not rig.state.transactions.is_open(0))
    assert len(member.pushed) == 2


async def test_check_backs_that_followers_send_count(tmp_path: Path) -> None:
    leader = make_rig(tmp_path / "n0", transaction_check_max=2)
    follower = make_rig(tmp_path / "n1", node=1, leading=False)
    follower.group.leader_id = "n0"
    send_half(leader)
    for entry in leader.group.entries:
        follower.group.receive(entry)
    follower.group.commit()

    async def relay() -> None:
        while True:
            await trio.sleep(0.002)
            for sender, receiver in ((leader, follower), (follower, leader)):
                while sender.group.sent:
                    peer, payload = sender.group.sent.pop(0)
                    if peer == receiver.config.node_id:
                        receiver.state.app_message(sender.config.node_id, payload)

    async with running(leader) as nursery, running(follower):
        nursery.start_soon(relay)
        await trio.sleep(0.2)
        assert leader.state.transactions.is_open(0)
        member = producer(follower)
        await wait_until(lambda: not leader.state.transactions.is_open(0))
    assert len(member.pushed) == 2


async def test_half_messages_that_fill_several_segments_are_not_copied(tmp_path: Path) -> None:
    rig = make_rig(tmp_path, segment_bytes=65_536)
    for key in "ABCDEF":
        ext = half_ext("T", key, CHECK_IMMUNITY_TIME_IN_SECONDS=3_600)
        assert rig.ask(RequestCode.SEND_MESSAGE_V2, ext, bytes(60_000)).code == ResponseCode.SUCCESS
    async with running(rig):
        await trio.sleep(0.4)
    assert rig.state.queues.max_offset(HALF_TOPIC, 0) == 6


async def test_a_resent_message_is_transactional_only_if_its_producer_says_so_again(tmp_path: Path) -> None:
    rig = make_rig(tmp_path)
    end(rig, send_half(rig), COMMIT)
    (message,) = stored(rig, "T")
    assert message.properties["TRAN_MSG"].lower() == "true"
    properties = {**message.properties, "UNIQ_KEY": "plain"}
    assert rig.ask(RequestCode.SEND_MESSAGE_V2, half_ext("T", "", **properties), b"x").code == ResponseCode.SUCCESS
    assert len(stored(rig, "T")) == 2
    half = send_half(rig, **{**message.properties, "UNIQ_KEY": "again", "TRAN_MSG": "true"})
    assert len(stored(rig, "T")) == 2
    assert end(rig, half, COMMIT).code == ResponseCode.SUCCESS and len(stored(rig, "T")) == 3


async def test_an_administrator_has_it_asked_again(tmp_path: Path) -> None:
    rig = make_rig(tmp_path, transaction_check_max=1)
    half = send_half(rig)
    member = producer(rig)

    async def resume(message_id: str) -> Command:
        answers = rig.tell(RequestCode.RESUME_CHECK_HALF_MESSAGE, {"msgId": message_id})
        while not answers:
            await trio.sleep(0.001)
            answers = rig.conn.received()
        return answers[0]

    async with running(rig) as nursery:
        rig.broker.jobs.attach(nursery)
        await wait_until(lambda: not rig.state.transactions.is_open(0))
        assert (await resume(half.ext["msgId"])).remark == "the transaction of this message has ended"
        (given_up,) = stored(rig, CHECK_MAX_TIME_TOPIC, 0)
        asked = len(member.pushed)
        with patch.object(rig.state.topics, "closed_ms", 1):
            assert "is drained" in (await resume(given_up.offset_message_id)).remark
        for _ in range(2):
            assert (await resume(given_up.offset_message_id)).code == ResponseCode.SUCCESS
        await wait_until(lambda: len(member.pushed) > asked)
        rig.tell(RequestCode.END_TRANSACTION, answer_to(member.pushed[-1], COMMIT), oneway=True)
        await wait_until(lambda: stored(rig, "T"))
        assert (await resume("K")).code == ResponseCode.SYSTEM_ERROR
        assert (await resume(stored(rig, "T")[0].offset_message_id)).remark.startswith("there is no half message at")
    assert len(stored(rig, "T")) == 1
    assert rig.state.queues.max_offset(HALF_TOPIC, 0) == 2


async def test_a_producer_may_ask_for_more_time(tmp_path: Path) -> None:
    rig = make_rig(tmp_path)
    send_half(rig, "patient", CHECK_IMMUNITY_TIME_IN_SECONDS=3_600)
    send_half(rig, "other")
    member = producer(rig)
    async with running(rig):
        await wait_until(lambda: len(member.pushed) >= 2)
    assert {question.ext["msgId"] for question in member.pushed} == {"other"}


async def test_a_half_message_that_an_earlier_release_moved_is_ended_by_its_first_position(tmp_path: Path) -> None:
    rig = make_rig(tmp_path)
    halves = [send_half(rig, key) for key in ("A", "B", "C")]
    end(rig, halves[1], ROLL_BACK)
    begin_of_rest = rig.group.end_position
    positions = (position_of(half) for half in halves[::2])
    records = [rig.state.reader.read_outline(position) for position in positions]
    copies = [Reappend(half, HALF, 0, half.properties, half.sys_flag, half.physical_offset) for half in records]
    propose_reappends(rig.state, copies, [("half_moved", [(0, 3), (2, 4)])], ignore_result)
    rig.group.commit()
    assert rig.state.trim_floor() >= begin_of_rest
    assert [end(rig, halves[number], COMMIT).code for number in (0, 0, 1, 2)] == [
        ResponseCode.SUCCESS,
        ResponseCode.SUCCESS,
        ResponseCode.SYSTEM_ERROR,
        ResponseCode.SUCCESS,
    ]
    delivered = stored(rig, "T")
    assert [message.properties["UNIQ_KEY"] for message in delivered] == ["A", "C"]
    first = position_of(halves[0])
    assert delivered[0].prepared_transaction_offset == first
    assert rig.state.trim_floor() == NOTHING_NEEDED
    assert rig.state.transactions.count_open(rig.state.queues.max_offset(HALF_TOPIC, 0)) == 0


async def test_a_half_message_that_a_full_disk_took_is_closed(tmp_path: Path) -> None:
    rig = make_rig(tmp_path)
    half = send_half(rig)
    rig.send("T", b"newer")
    rig.group.first_position = position_of(half) + 1
    rig.state.trim(rig.group.first_position)
    async with running(rig):
        await wait_until(lambda: not rig.state.transactions.is_open(0))


async def test_a_new_leader_keeps_the_check_back_interval(tmp_path: Path) -> None:
    """A change of leaders asks nobody too early: the last questions are in the log."""
    rig = make_rig(tmp_path, transaction_check_interval_ms=60_000)
    send_half(rig)
    member = producer(rig)
    rig.group.follow()
    async with running(rig):
        rig.state.transactions.operations()["half_checked"].apply(1, [[0, 1]])
        await trio.sleep(0.02)
        rig.group.lead()
        await trio.sleep(0.02)
        assert member.pushed == []
    async with running(rig):
        await wait_until(lambda: member.pushed)


@pytest.mark.parametrize("looks", [10, 3 * ROWS_MAX])
def test_ages_never_seem_too_high(looks: int) -> None:
    ages = TransactionAges()
    ages.scan(1, 0, 0.0, 5_000)
    for second in range(1, looks):
        ages.scan(second + 1, 0, float(second), 5_000 + second)
    if looks < ROWS_MAX:
        assert ages.age_s(0, 2_000, float(looks)) == looks + 3.0
    found = [ages.age_s(offset, 0, float(looks)) for offset in range(1, looks)]
    assert all(0 <= age <= looks - offset for offset, age in enumerate(found, 1))
    assert found == sorted(found, reverse=True)
    assert ages.age_s(looks, 0, float(looks)) == 0.0
    assert ages.end_before(float(looks), 5.0) == looks - 4
