"""POP on one node: what is handed out, acknowledged and given back."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from attrs import evolve

from broker.consume.filters import UNITS_SCANNED_MAX
from broker.service import ignore_result
from broker.state.holds import NOTHING_NEEDED
from broker.state.pop_batches import BatchKey
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.fastjson import loads
from quorate.remoting.message_codec import decode_stored
from tests.support.broker.pop_client import PopClient, ack_ext, pop_ext, popped
from tests.support.broker.processor_rig import ProcessorRig, RigConnection, position_of
from tests.support.broker.state_kit import copy_entries

HOUR_S = 3_600


async def test_messages_are_handed_out_once_and_not_again_after_their_acknowledgement(tmp_path: Path) -> None:
    client = PopClient(tmp_path, queues=4)
    for number in range(8):
        client.rig.send("T", b"%d" % number, queue=number % 4)
    answer = client.pop(maxMsgNums=5)
    assert (answer.ext["restNum"], answer.remark) == ("3", "FOUND")
    taken = popped(answer) + client.take()
    assert sorted(message.body for message, _ in taken) == [b"%d" % number for number in range(8)]
    assert client.take() == []
    for _message, info in taken:
        assert client.ack(info) == 0
    table = client.rig.state.tables.pop
    assert (table.in_flight, table.shares.by_key) == (0, {})
    await client.revive_due(HOUR_S)
    assert client.take() == []


async def test_an_unacknowledged_message_is_redelivered_after_its_invisible_time(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    for body in (b"a", b"b", b"c"):
        client.rig.send("T", body, tag="X")
    taken = client.take(exp="X")
    client.ack(taken[1][1])
    await client.revive_due(59)
    assert client.take() == [], "nothing comes back early"
    await client.revive_due(61)
    back = client.take(exp="X")
    assert [(message.body, message.reconsume_times) for message, _ in back] == [(b"a", 1), (b"c", 1)]
    assert back[0][0].properties["1ST_POP_TIME"] == str(taken[0][1].pop_ms) and back[0][1].kind == "2"
    for _message, info in back:
        assert client.ack(info) == 0
    await client.revive_due(HOUR_S)
    assert client.take() == []


async def test_after_its_last_return_a_message_is_a_dead_letter(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    group = b'{"groupName":"G","retryMaxTimes":2}'
    assert client.rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, group).code == ResponseCode.SUCCESS
    client.rig.send("T", b"bad")
    for times in range(3):
        assert [message.reconsume_times for message, _ in client.take()] == [times]
        await client.revive_due(61)
    assert client.take() == []
    letter = decode_stored(client.rig.ask(RequestCode.PULL_MESSAGE, client.rig.pull_ext("%DLQ%G", 0)).body)
    assert (letter.body, letter.properties["RETRY_TOPIC"]) == (b"bad", "T")


async def test_an_uncommitted_acknowledgement_prevents_a_redelivery(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    client.rig.send("T", b"a")
    ((_message, info),) = client.take()
    assert client.rig.tell(RequestCode.ACK_MESSAGE, ack_ext(info)) == []
    await client.revive_due(61)
    assert [answer.code for answer in client.rig.conn.received()] == [ResponseCode.SUCCESS]
    assert client.take() == []


async def test_a_message_gets_more_time_or_less(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    for body in (b"longer", b"shorter", b"acknowledged"):
        client.rig.send("T", body)
    (_, longer), (_, shorter), (_, done) = client.take()
    answer = client.change(longer, 600_000)
    assert (answer.code, answer.ext["invisibleTime"]) == (ResponseCode.SUCCESS, "600000")
    client.change(shorter, 0)
    await client.revive_due(1)
    assert client.bodies() == ["shorter"]
    client.ack(done)
    assert client.change(done, 1_000).code == ResponseCode.NO_MESSAGE
    await client.revive_due(599)
    assert client.bodies() == ["shorter"]
    await client.revive_due(601)
    assert "longer" in client.bodies()


async def test_a_repeated_extension_of_the_invisible_time_counts_once(tmp_path: Path) -> None:
    """The first answer is late, or lost with its leader."""
    client = PopClient(tmp_path)
    for body in (b"a", b"b"):
        client.rig.send("T", body)
    (_, first), (_, second) = client.take()
    more = ack_ext(second, invisibleTime=600_000)
    conns = [RigConnection(("127.0.0.1", port)) for port in (50_001, 50_002)]
    for conn in conns:
        assert client.rig.tell(RequestCode.CHANGE_MESSAGE_INVISIBLETIME, more, conn=conn) == []
    client.settle()
    answers = [*conns[0].received(), *conns[1].received(), client.change(second, 600_000)]
    assert [answer.code for answer in answers] == [ResponseCode.SUCCESS, ResponseCode.SUCCESS, ResponseCode.SUCCESS]
    assert len({answer.ext["popTime"] for answer in answers}) == 1
    assert client.rig.state.tables.pop.in_flight == 2
    pop_ms = int(answers[0].ext["popTime"])
    assert client.ack(evolve(second, start=second.offset, pop_ms=pop_ms)) == client.ack(first) == 0
    assert client.rig.state.tables.pop.in_flight == 0
    assert client.change(second, 600_000).code == ResponseCode.NO_MESSAGE


async def test_a_batch_is_acknowledged_at_once(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    for number in range(4):
        client.rig.send("T", b"%d" % number)
    info = client.take()[0][1]
    ack = {"consumerGroup": "G", "t": "T", "r": "0", "so": 0, "q": 0, "rq": info.revive_queue, "pt": info.pop_ms}
    body = {"brokerName": "broker-a", "acks": [{**ack, "it": 60_000, "b": base64.b64encode(b"\x0b").decode()}]}
    assert client.rig.ask(RequestCode.BATCH_ACK_MESSAGE, {}, json.dumps(body).encode()).code == ResponseCode.SUCCESS
    await client.revive_due(61)
    assert client.bodies() == ["2"]


@pytest.mark.parametrize("order", ["false", "true"])
async def test_a_batch_can_be_acknowledged_after_retention_has_deleted_its_first_message(
    tmp_path: Path, order: str
) -> None:
    client = PopClient(tmp_path)
    positions = [position_of(client.rig.send("T", b"x")) for _ in range(3)]
    info = client.take(order=order)[0][1]
    assert client.ack(info) == 0
    state = client.rig.state
    state.trim(positions[1])
    assert state.queues.min_offset("T", 0) == 1
    ack = {"c": "G", "t": "T", "so": 0, "q": 0, "rq": info.revive_queue, "pt": info.pop_ms}
    body = {"brokerName": "broker-a", "acks": [{**ack, "b": base64.b64encode(b"\x06").decode()}]}
    assert client.rig.ask(RequestCode.BATCH_ACK_MESSAGE, {}, json.dumps(body).encode()).code == ResponseCode.SUCCESS
    assert state.tables.pop.in_flight == 0
    assert state.tables.pop_order.get(("G", "T", 0)) is None


async def test_a_waiting_pop_gets_new_and_redelivered_messages(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    conn, gone = RigConnection(), RigConnection()
    assert client.rig.tell(RequestCode.POP_MESSAGE, pop_ext(pollTime=15_000), conn=gone) == []
    assert client.rig.tell(RequestCode.POP_MESSAGE, pop_ext(pollTime=15_000), conn=conn) == []
    gone.closed_reason = "the client has gone"
    client.rig.send("T", b"new")
    client.settle()
    (answer,) = conn.received()
    assert [message.body for message, _ in popped(answer)] == [b"new"] and gone.received() == []
    assert client.rig.tell(RequestCode.POP_MESSAGE, pop_ext(pollTime=15_000), conn=conn) == []
    await client.revive_due(61)
    client.settle()
    (answer,) = conn.received()
    assert [message.body for message, _ in popped(answer)] == [b"new"]
    assert client.rig.tell(RequestCode.POP_MESSAGE, pop_ext(pollTime=15_000), conn=conn) == []
    client.rig.broker.pop_waits.sweep(client.now + 16)
    (answer,) = conn.received()
    assert answer.code == ResponseCode.POLLING_TIMEOUT and len(client.rig.broker.pop_waits) == 0


async def test_the_next_leader_knows_what_is_out(tmp_path: Path) -> None:
    client, next_leader = PopClient(tmp_path / "a"), ProcessorRig(tmp_path / "b", leading=False, node=1)
    for body in (b"a", b"b"):
        client.rig.send("T", body)
    (_, first), _second = client.take()
    client.ack(first)
    copy_entries(client.rig.group, next_leader.group)
    next_leader.group.commit()
    next_leader.group.lead()
    client.rig, client.returns = next_leader, next_leader.broker.reviver
    assert client.take() == []
    await client.revive_due(59)
    assert client.take() == []
    await client.revive_due(61)
    assert client.bodies() == ["b"]


async def test_a_rare_tag_is_found_behind_many_others(tmp_path: Path) -> None:
    """A pop that has only passed other messages does not wait: the client asks again, and the scan goes on."""
    client = PopClient(tmp_path)
    for _ in range(UNITS_SCANNED_MAX + 50):
        client.rig.tell(RequestCode.SEND_MESSAGE_V2, client.rig.send_ext("T", tag="common"), b"x")
    client.settle()
    client.rig.conn.received()
    client.rig.send("T", b"rare", tag="rare")
    for kind in ({"exp": "rare"}, {"consumerGroup": "H", "expType": "SQL92", "exp": "TAGS = 'rare'"}):
        assert client.take(**kind, pollTime=15_000) == []
        assert client.bodies(**kind, pollTime=15_000) == ["rare"]


async def test_retention_keeps_messages_that_may_be_redelivered(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    positions = [position_of(client.rig.send("T", b"x")) for _ in range(3)]
    taken = client.take()
    assert client.rig.state.trim_floor() == positions[0]
    client.ack(taken[0][1])
    assert client.rig.state.trim_floor() == positions[1]
    for _message, info in taken[1:]:
        client.ack(info)
    assert client.rig.state.trim_floor() == NOTHING_NEEDED


async def test_a_topic_that_is_made_again_has_nothing_of_the_old_one(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    client.rig.send("T", b"old")
    ((_, info),) = client.take()
    client.rig.send("T", b"old too")
    assert client.rig.tell(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}) == []
    assert client.rig.tell(RequestCode.POP_MESSAGE, pop_ext())[0].code == ResponseCode.TOPIC_NOT_EXIST
    client.rig.state.proposer.propose_op(("topic_put", TopicConfig(topic_name="T")), ignore_result)
    assert client.rig.tell(RequestCode.POP_MESSAGE, pop_ext())[0].code == ResponseCode.POLLING_TIMEOUT
    assert client.rig.tell(RequestCode.ACK_MESSAGE, ack_ext(info))[0].code == ResponseCode.TOPIC_NOT_EXIST
    client.settle()
    client.rig.conn.received()
    await client.revive_due(HOUR_S)
    client.rig.send("T", b"new")
    assert client.bodies() == ["new"]


async def test_a_group_that_is_made_again_gets_nothing_that_came_back_to_the_old_one(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    client.rig.send("T", b"m")
    assert client.bodies(invisibleTime=1) == ["m"]
    await client.revive_due(1.0)
    ((_message, info),) = client.take()
    assert client.ack(info) == 0
    ext = {"groupName": "G", "cleanOffset": "true"}
    assert client.rig.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, ext).code == ResponseCode.SUCCESS
    assert client.bodies() == ["m"]


async def test_nothing_is_handed_out_twice_while_the_quorum_is_slow(tmp_path: Path) -> None:
    """Who waits too long is told that the outcome is unknown. What was logged for him counts all the same."""
    client = PopClient(tmp_path)
    for number in range(4):
        client.rig.send("T", b"%d" % number)
    ((_, info),) = client.take(maxMsgNums=1)
    assert client.rig.tell(RequestCode.POP_MESSAGE, pop_ext(maxMsgNums=1)) == []
    client.rig.group.turn()
    assert client.rig.tell(RequestCode.ACK_MESSAGE, ack_ext(info)) == []
    client.rig.group.turn()
    client.rig.group.orphan_all()
    assert [answer.code for answer in client.rig.conn.received()] == [ResponseCode.SYSTEM_ERROR] * 2
    await client.returns.revive_due(client.now + 61)
    assert client.bodies() == ["2", "3"]
    await client.revive_due(61)
    assert client.bodies() == ["1", "2", "3"]


async def test_a_refused_pop_leaves_its_messages_to_the_next_one(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    client.rig.send("T", b"a")
    client.rig.group.full = True
    assert client.pop().code == ResponseCode.SYSTEM_BUSY
    client.rig.group.full = False
    assert client.bodies() == ["a"]


async def test_tools_see_what_is_not_acknowledged(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    for number in range(6):
        client.rig.send("T", b"%d" % number)
    taken = client.take(maxMsgNums=4)
    client.ack(taken[0][1])
    client.ack(taken[2][1])
    answer = client.rig.ask(RequestCode.GET_CONSUME_STATS, {"consumerGroup": "G", "topic": "T"})
    (queue,) = loads(answer.body)["offsetTable"].values()
    assert (queue["brokerOffset"], queue["consumerOffset"], queue["pullOffset"]) == (6, 1, 4)


async def test_a_reset_group_takes_the_messages_again(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    for number in range(3):
        client.rig.send("T", b"%d" % number)
    taken = client.take()
    reset = {"topic": "T", "group": "G", "timestamp": -1, "isForce": "true", "offset": 1, "queueId": 0}
    assert client.rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset).code == ResponseCode.SUCCESS
    assert client.bodies() == ["1", "2"]
    for _message, info in taken:
        assert client.ack(info) == 0
    assert client.rig.state.tables.pop.in_flight == 2, "the new batch is another one"


@pytest.mark.parametrize("order", ["false", "true"])
async def test_a_pop_during_the_deletion_of_its_topic_does_not_affect_its_successor(tmp_path: Path, order: str) -> None:
    client = PopClient(tmp_path)
    rig = client.rig
    for _ in range(2):
        rig.send("T", b"old")
    deletion = rig.frame(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
    rig.router.on_frames(rig.conn, [rig.frame(RequestCode.POP_MESSAGE, pop_ext(order=order)), deletion])
    rig.group.turn()
    client.settle()
    assert sorted(answer.code for answer in rig.conn.received()) == [ResponseCode.SUCCESS, ResponseCode.TOPIC_NOT_EXIST]
    rig.create_topic("T", 1)
    for number in range(3):
        rig.send("T", b"%d" % number)
    assert client.bodies(order=order) == ["0", "1", "2"]


async def test_a_pop_during_the_deletion_of_its_group_leaves_nothing_behind(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    rig = client.rig
    rig.send("T", b"a")
    assert (
        client.rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}').code
        == ResponseCode.SUCCESS
    )
    deletion = rig.frame(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "G", "cleanOffset": "true"})
    rig.router.on_frames(rig.conn, [rig.frame(RequestCode.POP_MESSAGE, pop_ext()), deletion])
    rig.group.turn()
    client.settle()
    codes = sorted(answer.code for answer in rig.conn.received())
    assert codes == [ResponseCode.SUCCESS, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST]
    assert client.bodies() == ["a"]


@pytest.mark.parametrize("is_whole", [True, False])
async def test_a_backlog_is_read_from_the_disk_per_queue_or_else_per_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_whole: bool
) -> None:
    client = PopClient(tmp_path)
    bodies = [b"m" * size for size in (3, 1, 200)]
    for body in bodies:
        client.rig.send("T", body)
    group = client.rig.group
    group.cached = group.hot = False

    async def unreadable(*_where: object) -> None:
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(group, "read_cold" if is_whole else "read_cold_parts", unreadable)
    async with trio.open_nursery() as nursery:
        client.rig.broker.jobs.attach(nursery)
        client.rig.tell(RequestCode.POP_MESSAGE, pop_ext())
        client.settle()
    (response,) = client.rig.conn.received()
    assert [message.body for message, _info in popped(response)] == bodies


async def test_messages_are_read_from_the_disk(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    for number in range(4):
        client.rig.send("T", b"%d" % number, tag="ab"[number % 2])
    client.rig.group.cached = False
    async with trio.open_nursery() as nursery:
        client.rig.broker.jobs.attach(nursery)
        for expression in ({"exp": "a"}, {"consumerGroup": "H", "expType": "SQL92", "exp": "TAGS = 'a'"}):
            answers = client.rig.tell(RequestCode.POP_MESSAGE, pop_ext(**expression))
            while not answers:
                await trio.testing.wait_all_tasks_blocked()
                client.settle()
                answers = client.rig.conn.received()
            assert [message.body for message, _info in popped(answers[0])][:1] == [b"0"]


async def _answers_from_disk(client: PopClient, *conns: RigConnection, **wishes: Any) -> list[list[bytes]]:
    """What each of these connections gets for the same pop, which has to look at messages on the disk."""
    client.rig.group.cached = False
    found: dict[RigConnection, list[bytes]] = {}
    async with trio.open_nursery() as nursery:
        client.rig.broker.jobs.attach(nursery)
        for conn in conns:
            client.rig.tell(RequestCode.POP_MESSAGE, pop_ext(expType="SQL92", pollTime=15_000, **wishes), conn=conn)
        while len(found) < len(conns):
            await trio.testing.wait_all_tasks_blocked()
            client.settle()
            for conn in conns:
                for answer in conn.received():
                    found[conn] = [message.body for message, _info in popped(answer)]
    return [found[conn] for conn in conns]


async def test_pops_that_search_the_disk_at_the_same_time_get_different_messages(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    for number in range(4):
        client.rig.send("T", b"%d" % number, tag="ab"[number % 2])
    found = await _answers_from_disk(client, RigConnection(), RigConnection(), exp="TAGS = 'a'", maxMsgNums=1)
    assert found == [[b"0"], [b"2"]]


async def test_an_ordered_pop_searches_the_disk(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    for number in range(4):
        client.rig.send("T", b"%d" % number, tag="ab"[number % 2])
    assert await _answers_from_disk(client, RigConnection(), exp="TAGS = 'a'", order="true") == [[b"0", b"2"]]


@pytest.mark.parametrize("needs_disk", [False, True])
async def test_a_refused_pop_leaves_its_messages_to_others(tmp_path: Path, needs_disk: bool) -> None:
    """Also if another one has looked behind them, in the same read."""
    client = PopClient(tmp_path)
    rig = client.rig
    rig.send("T", b"start")
    assert client.bodies() == ["start"]
    for number in range(4):
        rig.send("T", b"%d" % number, tag="ab"[number // 2])
    second = {"expType": "SQL92", "exp": "TAGS = 'a'"} if needs_disk else {"exp": "a"}
    frames = [rig.frame(RequestCode.POP_MESSAGE, ext) for ext in (pop_ext(exp="a", maxMsgNums=2), pop_ext(**second))]
    async with trio.open_nursery() as nursery:
        rig.broker.jobs.attach(nursery)
        rig.group.cached, rig.group.full = not needs_disk, True
        rig.router.on_frames(rig.conn, frames)
        rig.group.turn()
        rig.group.full = False
        await trio.testing.wait_all_tasks_blocked()
        rig.state.proposer.log_offsets()
        client.settle()
        await trio.testing.wait_all_tasks_blocked()
        client.settle()
    answers = {answer.code: answer for answer in rig.conn.received()}
    assert ResponseCode.SYSTEM_BUSY in answers
    rig.group.cached = True
    found = popped(answers[ResponseCode.SUCCESS]) if needs_disk else client.take(exp="a")
    assert [message.body for message, _info in found] == [b"0", b"1"]


async def test_a_group_that_acknowledges_nothing_gets_no_more_at_its_limit(tmp_path: Path) -> None:
    client = PopClient(tmp_path, max_popped_per_group=3)
    for number in range(5):
        client.rig.send("T", b"%d" % number)
    taken = client.take()
    assert len(taken) == 3
    answer = client.pop()
    assert answer.code == ResponseCode.POLLING_FULL and "not acknowledged" in (answer.remark or "")
    client.ack(taken[0][1])
    assert client.bodies() == ["3"]


@pytest.mark.parametrize("is_proposed", [False, True])
async def test_uncommitted_pops_count_only_towards_their_own_groups_limit(tmp_path: Path, is_proposed: bool) -> None:
    batcher = PopClient(tmp_path, max_popped_per_group=3).rig.broker.pop_batcher
    opening = batcher._table._opening if is_proposed else batcher._opening
    opening[BatchKey("busy", "T", 0, 0, 1)] = 2
    assert [batcher.capacity(group, "") for group in ("busy", "other")] == [1, 3]


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"maxMsgNums": 33}, ResponseCode.INVALID_PARAMETER),
        ({"topic": "none"}, ResponseCode.TOPIC_NOT_EXIST),
        ({"queueId": 1}, ResponseCode.INVALID_PARAMETER),
        ({"consumerGroup": "not a group"}, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST),
        ({"consumerGroup": "g" * 250}, ResponseCode.INVALID_PARAMETER),
        ({"expType": "SQL92", "exp": "a >"}, ResponseCode.SUBSCRIPTION_PARSE_FAILED),
        ({"invisibleTime": -1}, ResponseCode.INVALID_PARAMETER),
        ({"queueId": "x"}, ResponseCode.SYSTEM_ERROR),
    ],
    ids=str,
)
async def test_a_wrong_pop_is_refused(tmp_path: Path, changes: dict[str, Any], code: int) -> None:
    assert PopClient(tmp_path).pop(**changes).code == code


async def test_only_what_a_filter_wants_is_handed_out(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    for number in range(6):
        client.rig.send("T", b"%d" % number, tag="ab"[number % 2], key=str(number))
    assert client.bodies(exp="a") == ["0", "2", "4"]
    assert client.bodies(consumerGroup="H", expType="SQL92", exp="TAGS = 'b' AND KEYS > 2") == ["3", "5"]
    assert client.take(exp="a") == []
