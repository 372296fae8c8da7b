"""Transactions: a half message is delivered once, or never, whoever decides and however often."""

from __future__ import annotations

import math
import random
from errno import EIO
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import trio
import trio.lowlevel

from broker.service import BUSY, ignore_result
from broker.state.holds import NOTHING_NEEDED
from broker.state.table import materialized
from broker.state.topics import HALF_TOPIC
from broker.transactions.postponed import PostponedDecisions
from quorate.remoting.codes import SCHEDULE_TOPIC, TIMER_TOPIC, RequestCode, ResponseCode
from quorate.remoting.command import Command
from tests.support.broker.native_rig import ADMIN, begun, secured_rig, signed
from tests.support.broker.node_rig import cluster_of, send_ext
from tests.support.broker.processor_rig import ProcessorRig, position_of
from tests.support.broker.transactions import COMMIT, ROLL_BACK, UNKNOWN, end, end_ext, half_ext, send_half, stored


async def test_a_committed_message_is_delivered_once(rig: ProcessorRig) -> None:
    half = send_half(rig, TAGS="a")
    assert half.ext["queueId"] == "1"
    assert stored(rig, "T") == []
    for _ in range(3):
        assert end(rig, half, COMMIT).code == ResponseCode.SUCCESS
    (message,) = stored(rig, "T")
    assert (message.body, message.queue_id, message.sys_flag & 12) == (b"half K", 1, 8)
    assert message.prepared_transaction_offset == position_of(half)
    assert message.properties["TAGS"] == "a"


async def test_a_message_rolled_back_is_never_delivered(rig: ProcessorRig) -> None:
    half = send_half(rig)
    assert end(rig, half, UNKNOWN).code == ResponseCode.SUCCESS
    assert rig.state.transactions.is_open(0)
    for _ in range(2):
        assert end(rig, half, ROLL_BACK).code == ResponseCode.SUCCESS
        answer = end(rig, half, COMMIT)
        assert (answer.code, answer.remark) == (
            ResponseCode.SYSTEM_ERROR,
            "the transaction was rolled back or given up before",
        )
    assert stored(rig, "T") == []


async def test_decisions_that_cross_wait_for_the_first(rig: ProcessorRig) -> None:
    half = send_half(rig)
    assert rig.tell(RequestCode.END_TRANSACTION, end_ext(half, COMMIT)) == []
    assert rig.tell(RequestCode.END_TRANSACTION, end_ext(half, ROLL_BACK)) == []
    rig.group.commit()
    assert [answer.remark for answer in rig.conn.received()] == [None, "the transaction was committed before"]
    assert len(stored(rig, "T")) == 1


async def test_the_next_leader_knows_what_is_settled(rig: ProcessorRig) -> None:
    """It was logged, the leader stopped hearing from its quorum, and the entry was committed after all."""
    half = send_half(rig)
    assert rig.tell(RequestCode.END_TRANSACTION, end_ext(half, COMMIT)) == []
    rig.group.orphan_all()
    assert [answer.code for answer in rig.conn.received()] == [ResponseCode.SYSTEM_ERROR]
    assert rig.tell(RequestCode.END_TRANSACTION, end_ext(half, COMMIT))[0].code == ResponseCode.SYSTEM_ERROR
    rig.group.commit()
    assert end(rig, half, COMMIT).code == ResponseCode.SUCCESS
    assert len(stored(rig, "T")) == 1


async def test_a_decision_that_was_cut_can_be_repeated(rig: ProcessorRig) -> None:
    half = send_half(rig)
    assert rig.tell(RequestCode.END_TRANSACTION, end_ext(half, COMMIT)) == []
    rig.group.cut()
    assert [answer.code for answer in rig.conn.received()] == [ResponseCode.SERVICE_NOT_AVAILABLE]
    assert end(rig, half, COMMIT).code == ResponseCode.SUCCESS
    assert len(stored(rig, "T")) == 1


async def test_decisions_gather_while_an_entry_is_in_flight(rig: ProcessorRig) -> None:
    halves = [send_half(rig, f"K{number}") for number in range(10)]
    before = len(rig.group.entries)
    for number, half in enumerate(halves):
        rig.tell(RequestCode.END_TRANSACTION, end_ext(half, ROLL_BACK if number % 5 == 4 else COMMIT))
    rig.group.commit()
    rig.group.commit()
    assert len(rig.group.entries) == before + 2
    assert [answer.code for answer in rig.conn.received()] == [ResponseCode.SUCCESS] * 10
    assert [message.properties["UNIQ_KEY"] for message in stored(rig, "T")] == [f"K{n}" for n in range(10) if n % 5 < 4]


async def test_all_decisions_that_gathered_are_answered_if_the_log_has_no_space(
    rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However many entries they would take."""
    monkeypatch.setattr("broker.transactions.resolve._BATCH_ENDS", 1)
    monkeypatch.setattr("broker.transactions.resolve._QUEUED_BYTES_MAX", 1 << 20)
    count = 1_000
    halves = [send_half(rig, f"K{number}") for number in range(count)]
    answers = [rig.tell(RequestCode.END_TRANSACTION, end_ext(half, COMMIT)) for half in halves]
    assert not any(answers)
    rig.group.full = True
    rig.group.commit()
    codes = [answer.code for answer in rig.conn.received()]
    assert codes == [ResponseCode.SUCCESS] + [ResponseCode.SYSTEM_BUSY] * (count - 1)
    rig.group.full = False
    assert end(rig, halves[-1], COMMIT).code == ResponseCode.SYSTEM_BUSY, "it would overtake the others"
    await rig.broker.transactions.resolver.settle_postponed(str, math.inf)
    for _ in halves:
        rig.group.commit()
    assert end(rig, halves[-1], COMMIT).code == ResponseCode.SUCCESS
    assert rig.broker.state.queues.max_offset("T", 1) == count


async def test_postponed_commits_take_turns_by_user_and_keep_their_order(rig: ProcessorRig) -> None:
    postponed = PostponedDecisions(rig.broker.state)
    for transaction, topic in enumerate(["a1", "a1", "a1", "a2", "a2", "b", "b", None]):
        postponed.add(transaction, topic, BUSY)
    assert list(await postponed.in_order(lambda topic: topic[0])) == [7, 0, 5, 3, 6, 1, 4, 2]
    postponed.discard(7)
    assert [next(await postponed.in_order(lambda topic: topic[0])) for _ in range(3)] == [5, 3, 0]
    for transaction in range(7):
        postponed.discard(transaction)
    assert not rig.broker.state.awaiting_commits and not list(await postponed.in_order(str))


async def test_postponed_commits_leave_time_for_check_backs(rig: ProcessorRig) -> None:
    half, resolver = send_half(rig, "K"), rig.broker.transactions.resolver
    rig.group.full = True
    assert end(rig, half, COMMIT).code == ResponseCode.SYSTEM_BUSY
    rig.group.full = False
    for seconds, count in (0.0, 0), (math.inf, 1):
        await resolver.settle_postponed(str, seconds)
        rig.group.commit()
        assert rig.broker.state.queues.max_offset("T", 1) == count


@pytest.mark.parametrize(
    ("changes", "remark"),
    [
        ({"producerGroup": "other"}, "The producer group wrong"),
        ({"commitLogOffset": 7}, "The commit log offset wrong"),
        ({"tranStateTableOffset": 99}, "Find prepared transaction message failed"),
        ({"tranStateTableOffset": -1}, "Find prepared transaction message failed"),
        ({"commitOrRollback": 4}, "commitOrRollback is 8, 12 or 0, not 4"),
    ],
)
async def test_a_decision_that_means_no_half_message(rig: ProcessorRig, changes: dict[str, Any], remark: str) -> None:
    half = send_half(rig)
    answer = end(rig, half, COMMIT, **changes)
    assert (answer.code, answer.remark) == (ResponseCode.SYSTEM_ERROR, remark)
    assert rig.state.transactions.is_open(0)


@pytest.mark.parametrize(
    ("properties", "waits_in"), [({"DELAY": 3}, (SCHEDULE_TOPIC, 2)), ({"TIMER_DELAY_SEC": 60}, (TIMER_TOPIC, 0))]
)
async def test_the_delay_of_a_half_message_begins_with_its_commit(
    rig: ProcessorRig, properties: dict[str, Any], waits_in: tuple[str, int]
) -> None:
    half = send_half(rig, **properties)
    assert rig.state.queues.max_offset(*waits_in) == 0
    assert end(rig, half, COMMIT).code == ResponseCode.SUCCESS
    assert rig.state.queues.max_offset(*waits_in) == 1
    assert stored(rig, "T") == []


async def test_a_message_whose_topic_is_gone_stays_open(rig: ProcessorRig) -> None:
    half = send_half(rig)
    assert rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}).code == ResponseCode.SUCCESS
    assert end(rig, half, COMMIT).code == ResponseCode.TOPIC_NOT_EXIST
    assert rig.state.transactions.is_open(int(half.ext["queueOffset"]))
    assert end(rig, half, ROLL_BACK).code == ResponseCode.SUCCESS


async def test_a_repeated_half_message_is_one_transaction(rig: ProcessorRig) -> None:
    ext = half_ext("T", "K")
    first = rig.tell(RequestCode.SEND_MESSAGE_V2, ext, b"half")
    second = rig.tell(RequestCode.SEND_MESSAGE_V2, ext, b"half")
    assert first == second == []
    rig.group.commit()
    rig.group.commit()
    answers = rig.conn.received()
    assert len(answers) == 2
    assert answers[0].ext == answers[1].ext
    assert rig.state.queues.max_offset(HALF_TOPIC, 0) == 1


async def test_older_members_and_switches_refuse_half_messages(tmp_path: Path) -> None:
    rig = ProcessorRig(tmp_path / "a", max_transactions=1)
    rig.create_topic("T")
    rig.group.protocols["n2"] = 2
    ask = lambda key: rig.ask(RequestCode.SEND_MESSAGE_V2, half_ext("T", key), b"half")  # noqa: E731
    answer = ask("K1")
    assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE
    assert "n2" in answer.remark and "upgrade all nodes" in answer.remark
    rig.group.protocols.clear()
    assert [ask(key).code for key in ("K1", "K2")] == [ResponseCode.SUCCESS, ResponseCode.SYSTEM_BUSY]
    refusing = ProcessorRig(tmp_path / "b", reject_transactions=True)
    refusing.create_topic("T")
    assert refusing.ask(RequestCode.SEND_MESSAGE_V2, half_ext("T", "K"), b"half").code == ResponseCode.NO_PERMISSION


async def test_the_log_is_kept_from_the_oldest_open_half_message_on(rig: ProcessorRig) -> None:
    halves = [send_half(rig, f"K{number}") for number in range(3)]
    positions = [position_of(half) for half in halves]
    assert rig.state.trim_floor() == positions[0]
    end(rig, halves[1], ROLL_BACK)
    assert rig.state.trim_floor() == positions[0]
    end(rig, halves[0], COMMIT)
    assert rig.state.trim_floor() == positions[2]
    end(rig, halves[2], COMMIT)
    assert rig.state.trim_floor() == NOTHING_NEEDED


@pytest.mark.parametrize("seed", range(20))
async def test_each_transaction_ends_once_whatever_is_cut(tmp_path: Path, seed: int) -> None:
    """Decisions, copies and questions in any order, while entries are committed, orphaned and cut; and a follower that
    reads the same log."""
    rng = random.Random(seed)
    leader = ProcessorRig(tmp_path / "n0")
    leader.create_topic("T")
    halves: list[Command] = []
    decided: dict[int, set[int]] = {}
    for step in range(150):
        kind = rng.random()
        if kind < 0.25 or not halves:
            halves.append(send_half(leader, f"K{step}"))
        elif kind < 0.65:
            number = rng.randrange(len(halves))
            decision = rng.choice([COMMIT, ROLL_BACK])
            decided.setdefault(number, set()).add(decision)
            leader.tell(RequestCode.END_TRANSACTION, end_ext(halves[number], decision))
        elif kind < 0.75:
            open_now = list(leader.state.transactions.open_before(leader.state.queues.max_offset(HALF_TOPIC, 0)))
            rows = [(transaction, 1) for transaction in open_now if rng.random() < 0.5]
            leader.state.proposer.propose_op(("half_checked", rows), ignore_result)
        elif kind < 0.85:
            leader.group.commit(rng.choice([1, None]))
        elif kind < 0.95:
            leader.group.orphan_all()
        else:
            leader.group.cut()
        leader.conn.received()
    leader.group.commit()
    leader.group.commit()
    leader.conn.received()
    found = [message.properties["UNIQ_KEY"] for message in stored(leader, "T")]
    keys = [half.ext["transactionId"] for half in halves]
    assert len(found) == len(set(found))
    assert {key for number, key in enumerate(keys) if COMMIT in decided.get(number, ())} >= set(found)
    settled = [
        number for number in range(len(halves)) if not leader.state.transactions.is_open(offset_of(halves[number]))
    ]
    assert {keys[number] for number in settled if decided[number] == {COMMIT}} <= set(found)
    assert len(settled) > 5

    follower = ProcessorRig(tmp_path / "n1", node=1, leading=False)
    for entry in leader.group.entries:
        follower.group.receive(entry)
    follower.group.commit()
    assert materialized(follower.state.transactions.snapshot()) == materialized(leader.state.transactions.snapshot())


def offset_of(half: Command) -> int:
    return int(half.ext["queueOffset"])


ODD_VALUES = ["", "x", "-1", "1.5", "null", "1" * 40, "9223372036854775807", "\u00e9\x01\x02", "A" * 70_000, "0", "8"]


@pytest.mark.parametrize("seed", range(8))
async def test_odd_requests_are_answered_and_change_nothing(rig: ProcessorRig, seed: int) -> None:
    """Missing, wrongly typed and huge header fields, and bodies that nobody expects."""
    rng = random.Random(seed)
    half = send_half(rig)
    requests = [
        (RequestCode.END_TRANSACTION, end_ext(half, COMMIT)),
        (RequestCode.RESUME_CHECK_HALF_MESSAGE, {"msgId": half.ext["msgId"], "topic": "T"}),
    ]
    async with trio.open_nursery() as nursery:
        rig.broker.jobs.attach(nursery)
        before = rig.state.tables.snapshot()
        for _ in range(60):
            code, ext = rng.choice(requests)
            needed = ["producerGroup", "tranStateTableOffset", "commitLogOffset", "commitOrRollback", "msgId"]
            name = rng.choice([name for name in needed if name in ext and (name != "msgId" or len(ext) == 2)])
            odd = {key: value for key, value in ext.items() if key != name}
            if rng.random() < 0.8:
                odd[name] = rng.choice([value for value in ODD_VALUES if value != str(ext[name])])
            answers = rig.tell(code, odd, rng.randbytes(rng.choice([0, 5, 5_000])))
            while not answers:
                await trio.lowlevel.checkpoint()
                answers = rig.conn.received()
            (answer,) = answers
            assert answer.remark if answer.code else odd["commitOrRollback"] == "0"
        assert rig.broker.failures.count == 0
        assert rig.state.tables.snapshot() == before
    assert end(rig, half, COMMIT).code == ResponseCode.SUCCESS
    assert len(stored(rig, "T")) == 1


@pytest.mark.parametrize("is_alone", [False, True], ids=["in a run", "on its own"])
async def test_a_send_does_not_overtake_a_one_way_commit(rig: ProcessorRig, monkeypatch, is_alone: bool) -> None:
    if is_alone:
        monkeypatch.setattr("broker.remoting.transactions._ENDS_AT_ONCE", 0)
    halves = [send_half(rig, key) for key in "AB"]
    for half in halves:
        rig.tell(RequestCode.END_TRANSACTION, end_ext(half, COMMIT), oneway=True)
    rig.send("T", b"plain", queue=1)
    assert [each.body == b"plain" for each in stored(rig, "T")] == [False, False, True]


async def test_a_send_does_not_overtake_the_one_way_commit_of_a_large_message_after_a_restart(tmp_path: Path) -> None:
    async with cluster_of(1, tmp_path, group={"segment_bytes": 8 << 20}) as (cluster, client):
        address, send = cluster.address(name := await cluster.leader()), RequestCode.SEND_MESSAGE_V2
        await client.call(address, send, send_ext(1), b"first")
        half = await client.call(address, send, half_ext("T", "K"), bytes(7 << 19))
        for _ in range(2):  # a restart verifies only the end of the log
            await client.call(address, send, send_ext(0), bytes(3 << 20))
        await cluster.nodes[name].broker.state.checkpoints.save()
        await cluster.kill(name)
        state = (await cluster.start(name)).broker.state
        await cluster.leader()
        ext = {key: str(value) for key, value in end_ext(half, COMMIT).items()}
        await client.invoke_oneway(address, Command(RequestCode.END_TRANSACTION, 0, ext=ext))
        assert (await client.call(address, send, send_ext(1), b"last")).ext["queueOffset"] == "2"
        assert state.queues.max_offset("T", 1) == 3


@pytest.mark.parametrize("is_oneway", [False, True])
async def test_a_burst_of_signed_commits_ends_with_the_time_slice(tmp_path: Path, monkeypatch, is_oneway) -> None:
    monkeypatch.setattr("broker.produce.reappend._BATCH_BYTES", 1)
    monkeypatch.setattr("broker.steps.SLICE_S", 0)
    monkeypatch.setattr("broker.remoting.router.SOFT_LIMIT_S", -1)
    rig = secured_rig(tmp_path)
    frames = [rig.frame(RequestCode.END_TRANSACTION, signed(each, ADMIN), oneway=is_oneway) for each in begun(rig, "T")]
    while frames:
        left = rig.router.on_frames(rig.conn, frames) or []
        assert 1 <= len(frames) - len(left) <= 2
        frames = left
        rig.group.commit()
    assert rig.state.transactions.count_open(rig.state.queues.max_offset(HALF_TOPIC, 0)) == 0


async def test_a_commit_is_told_to_retry_while_the_queue_of_half_messages_is_rebuilt(rig: ProcessorRig) -> None:
    half = send_half(rig)
    with patch.object(type(rig.state.queues), "units", side_effect=OSError(EIO, "being rebuilt")):
        assert end(rig, half, COMMIT).code == ResponseCode.SERVICE_NOT_AVAILABLE
    assert end(rig, half, COMMIT).code == ResponseCode.SUCCESS
