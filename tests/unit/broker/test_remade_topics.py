"""A topic deleted and made again, or made smaller and larger, under running consumers: they get what it holds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from broker.state.former_offsets import BROADCASTS, FormerOffsets
from quorate.remoting.codes import PULL_COMMIT_OFFSET, PULL_SUBSCRIPTION, PULL_SUSPEND, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.message_codec import decode_stored_many
from tests.support.broker.passes import lines_per_pass
from tests.support.broker.processor_rig import ProcessorRig, RigConnection

PULL = RequestCode.PULL_MESSAGE
GROUP = "TOOLS_CONSUMER"


@pytest.fixture
async def rig(tmp_path: Path) -> ProcessorRig:
    return ProcessorRig(tmp_path)


def fill(rig: ProcessorRig, topic: str, count: int, *, queue: int = 0, name: str = "new") -> None:
    for number in range(count):
        rig.send(topic, f"{name} {number}".encode(), queue=queue)


def remake(rig: ProcessorRig, topic: str = "T") -> None:
    assert rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic}).code == ResponseCode.SUCCESS
    rig.create_topic(topic)


def commit(rig: ProcessorRig, offset: int, topic: str = "T", **changes: Any) -> None:
    ext = {"consumerGroup": GROUP, "topic": topic, "queueId": 0, "commitOffset": offset}
    assert rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, {**ext, **changes}).code == ResponseCode.SUCCESS


def stored(rig: ProcessorRig, **changes: Any) -> str | None:
    conn = changes.pop("conn", rig.conn)
    ext = {"consumerGroup": GROUP, "topic": "T", "queueId": 0, "setZeroIfNotFound": "false"}
    return rig.ask(RequestCode.QUERY_CONSUMER_OFFSET, {**ext, **changes}, conn=conn).ext.get("offset")


def next_leads(rig: ProcessorRig) -> None:
    """All that is in the log is committed, and what the leader only remembered is gone."""
    rig.state.proposer.log_offsets()
    rig.group.commit()
    rig.broker.offsets.recreated._positioned.clear()
    rig.broker.offsets.recreated._pulled.clear()


def pull(rig: ProcessorRig, offset: int, topic: str = "T", **changes: Any) -> Command:
    conn = changes.pop("conn", rig.conn)
    return rig.ask(PULL, rig.pull_ext(topic, offset, consumerGroup=GROUP, **changes), conn=conn)


def bodies(answer: Command) -> list[bytes]:
    return [bytes(message.body) for message in decode_stored_many(bytes(answer.body))]


def consume_all(rig: ProcessorRig, offset: int, topic: str = "T") -> list[bytes]:
    """What a running consumer gets that goes on at this offset."""
    got: list[bytes] = []
    for _ in range(10):
        answer = pull(rig, offset, topic)
        offset = int(answer.ext["nextBeginOffset"])
        got += bodies(answer)
        if answer.code == ResponseCode.PULL_NOT_FOUND:
            return got
    raise AssertionError(f"no end at {offset}: {got}")


@pytest.mark.parametrize("topic", ["T", f"%RETRY%{GROUP}"])
@pytest.mark.parametrize(("old", "new"), [(10, 5), (3, 5), (5, 5), (1, 8)])
async def test_a_running_consumer_gets_all_that_the_new_queue_holds(
    rig: ProcessorRig, topic: str, old: int, new: int
) -> None:
    rig.create_topic(topic)
    fill(rig, topic, old, name="old")
    commit(rig, old, topic)
    remake(rig, topic)
    fill(rig, topic, new)
    assert consume_all(rig, old, topic) == [b"new %d" % number for number in range(new)]


async def test_a_stale_offset_is_moved_once(rig: ProcessorRig) -> None:
    rig.create_topic("T")
    fill(rig, "T", 4)
    commit(rig, 4)
    remake(rig)
    fill(rig, "T", 5)
    assert pull(rig, 4).code == ResponseCode.PULL_OFFSET_MOVED
    assert bodies(pull(rig, 3)) == [b"new 3", b"new 4"]


async def test_offsets_of_the_old_topic_that_come_late_are_not_kept(rig: ProcessorRig) -> None:
    rig.create_topic("T")
    fill(rig, "T", 4)
    commit(rig, 4)
    remake(rig)
    commit(rig, 4)
    both = PULL_SUBSCRIPTION | PULL_COMMIT_OFFSET
    assert pull(rig, 4, sysFlag=both, commitOffset=4).code == ResponseCode.PULL_OFFSET_MOVED
    fill(rig, "T", 3)
    assert stored(rig) == "0", "it was sent there"
    commit(rig, 2)
    assert stored(rig) == "2"


async def test_a_consumer_that_asked_for_its_offset_knows_where_it_is(rig: ProcessorRig) -> None:
    """A new member starts at the end, as its settings say, and is left there."""
    rig.create_topic("T")
    fill(rig, "T", 4)
    commit(rig, 4)
    remake(rig)
    fill(rig, "T", 5)
    assert stored(rig) is None
    assert bodies(pull(rig, 3)) == [b"new 3", b"new 4"]


async def test_a_member_that_only_compares_its_position_with_the_offset_is_moved(rig: ProcessorRig) -> None:
    """It goes on where it is if there is no offset, as after a lost connection."""
    rig.create_topic("T")
    fill(rig, "T", 1, name="old")
    commit(rig, 1)
    remake(rig)
    fill(rig, "T", 2)
    assert stored(rig, isHeld="true") is None
    assert consume_all(rig, 1) == [b"new 0", b"new 1"]


async def test_another_leader_and_a_restart_know_it(rig: ProcessorRig, tmp_path: Path) -> None:
    rig.create_topic("T")
    fill(rig, "T", 3)
    commit(rig, 3)
    remake(rig)
    fill(rig, "T", 5)
    saved = list(rig.state.offsets.former.snapshot())
    rig.state.offsets.restore(rig.state.offsets.snapshot())
    rig.state.offsets.former.restore(saved)
    assert list(rig.state.offsets.former.snapshot()) == saved
    assert rig.state.offsets.query(GROUP, "T", 0) is None and rig.state.offsets.topics_of(GROUP) == []
    assert pull(rig, 3).ext["nextBeginOffset"] == "0"
    # The next leader has not told anybody, but knows by the log that it was done.
    next_leads(rig)
    assert bodies(pull(rig, 3)) == [b"new 3", b"new 4"]


def beat(rig: ProcessorRig, conn: RigConnection, client: str, model: str, subscriptions: str = "") -> None:
    body = (
        f'{{"clientID":"{client}","consumerDataSet":[{{"groupName":"{GROUP}","consumeType":"CONSUME_PASSIVELY",'
        f'"messageModel":"{model}","consumeFromWhere":"CONSUME_FROM_LAST_OFFSET",'
        f'"subscriptionDataSet":[{subscriptions}]}}],"producerDataSet":[]}}'
    )
    assert rig.ask(RequestCode.HEART_BEAT, {}, body.encode(), conn=conn).code == ResponseCode.SUCCESS


async def test_a_tool_that_asks_for_the_offset_is_no_consumer(rig: ProcessorRig) -> None:
    rig.create_topic("T")
    fill(rig, "T", 4)
    commit(rig, 4)
    consumer = RigConnection()
    beat(rig, consumer, "c", "CLUSTERING")
    remake(rig)
    fill(rig, "T", 5)
    assert stored(rig) is None
    assert pull(rig, 4, conn=consumer).ext["nextBeginOffset"] == "0"


async def test_a_consumer_that_had_no_offset_yet_is_moved_by_another_leader(rig: ProcessorRig) -> None:
    """It had consumed one message when its leader was lost; then the topic was made again."""
    rig.create_topic("T")
    fill(rig, "T", 1, name="old")
    consumer = RigConnection()
    beat(rig, consumer, "c", "CLUSTERING")
    remake(rig)
    fill(rig, "T", 3)
    both = PULL_SUBSCRIPTION | PULL_COMMIT_OFFSET
    assert pull(rig, 1, conn=consumer, sysFlag=both, commitOffset=1).ext["nextBeginOffset"] == "0"
    next_leads(rig)
    assert stored(rig) == "0"
    assert bodies(pull(rig, 1, conn=consumer)) == [b"new 1", b"new 2"]


async def test_an_old_offset_does_not_count_before_the_consumer_is_known(rig: ProcessorRig) -> None:
    """Its connection was lost, and its next heartbeat comes after its offset."""
    rig.create_topic("T")
    fill(rig, "T", 5, name="old")
    remake(rig)
    fill(rig, "T", 1)
    commit(rig, 5)
    consumer = RigConnection()
    beat(rig, consumer, "c", "CLUSTERING")
    fill(rig, "T", 8)
    assert pull(rig, 5, conn=consumer).ext["nextBeginOffset"] == "0"


async def test_the_next_leader_knows_which_groups_have_queried_their_start_offset(rig: ProcessorRig) -> None:
    rig.create_topic("T")
    remake(rig)
    fill(rig, "T", 5)
    consumer = RigConnection()
    beat(rig, consumer, "c", "CLUSTERING")
    assert stored(rig, conn=consumer) is None, "it begins at the end, by its settings"
    next_leads(rig)
    assert stored(rig) is None and rig.state.offsets.topics_of("G") == [] and not any(rig.state.offsets.groups_of("T"))
    assert bodies(pull(rig, 4, conn=consumer)) == [b"new 4"]


async def test_updates_to_a_topic_during_its_deletion_do_not_reach_its_successor(rig: ProcessorRig) -> None:
    rig.create_topic("T")
    fill(rig, "T", 3, name="old")
    assert rig.tell(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}) == []
    both = PULL_SUBSCRIPTION | PULL_COMMIT_OFFSET
    rig.tell(PULL, rig.pull_ext("T", 3, consumerGroup=GROUP, sysFlag=both, commitOffset=3))
    rig.state.proposer.log_offsets()
    rig.group.commit()
    rig.conn.received()
    rig.create_topic("T")
    assert stored(rig) is None


async def test_no_operator_moves_a_group_in_a_topic_while_it_is_deleted(rig: ProcessorRig) -> None:
    rig.create_topic("T")
    fill(rig, "T", 3, name="old")
    commit(rig, 2)
    assert rig.tell(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}) == []
    reset = {"topic": "T", "group": GROUP, "timestamp": -1, "isForce": "true"}
    (answer,) = rig.tell(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset)
    assert answer.code == ResponseCode.TOPIC_NOT_EXIST
    rig.tell(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": GROUP, "destGroup": "other", "topic": "T"})
    rig.group.commit()
    assert not any(map(rig.state.offsets.topics_of, rig.state.offsets.groups.at()))


async def test_where_every_member_reads_everything_each_is_moved(rig: ProcessorRig) -> None:
    rig.create_topic("T")
    fill(rig, "T", 4)
    members = [RigConnection(("127.0.0.1", 50_000 + number)) for number in range(2)]
    for number, conn in enumerate(members):
        beat(rig, conn, f"c{number}", "BROADCASTING")
        pull(rig, 3, conn=conn)
    remake(rig)
    fill(rig, "T", 5)
    for conn in members:
        assert pull(rig, 3, conn=conn).ext["nextBeginOffset"] == "0"
        assert bodies(pull(rig, 3, conn=conn)) == [b"new 3", b"new 4"]


async def test_a_later_leader_moves_each_broadcasting_member_once(rig: ProcessorRig) -> None:
    def join(conn: RigConnection) -> None:
        beat(rig, conn, f"c{members.index(conn)}", "BROADCASTING", '{"topic":"T","subString":"*"}')

    def is_moved(conn: RigConnection) -> bool:
        return pull(rig, 3, conn=conn).ext["nextBeginOffset"] == "0"

    rig.create_topic("T")
    stayed, returned = members = [RigConnection(("127.0.0.1", 50_000 + number)) for number in range(2)]
    join(stayed)
    join(returned)
    beat(rig, RigConnection(("127.0.0.1", 50_002)), "reads another topic", "BROADCASTING")
    fill(rig, "T", 4)
    pull(rig, 3, conn=stayed)
    remake(rig)
    fill(rig, "T", 5)
    next_leads(rig)
    rig.state.offsets.former.restore(rig.state.offsets.former.snapshot())
    rig.broker.clients.disconnected(returned)
    assert [is_moved(stayed) for _ in range(3)] == [True, False, False]
    next_leads(rig)
    join(returned)
    assert [is_moved(conn) for conn in members * 2] == [True, True, False, False]

    await rig.env.clock.sleep(rig.state.config.client_expiry_s)
    assert not is_moved(stayed)
    next_leads(rig)
    assert not any(map(is_moved, members)) and not rig.state.offsets.has_offsets(GROUP, "T")


@pytest.mark.parametrize(("has_pulled", "has_room"), [(True, False), (False, True), (False, False)])
async def test_a_deletion_records_a_broadcasting_group_that_has_pulled_or_finds_room(
    rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch, has_pulled: bool, has_room: bool
) -> None:
    monkeypatch.setattr("broker.consume.recreated_topics.CATALOG_BYTES", 1_000 * has_room)
    rig.create_topic("T")
    fill(rig, "T", 4)
    beat(rig, rig.conn, "c", "BROADCASTING", '{"topic":"T","subString":"*"}')
    if has_pulled:
        pull(rig, 0)
    remake(rig)
    assert rig.broker.offsets.recreated.is_lost(GROUP, "T", 0, rig.conn) == (has_pulled or has_room)


async def test_a_broadcasting_member_that_names_the_deletion_keeps_its_start(rig: ProcessorRig) -> None:
    rig.create_topic("T")
    fill(rig, "T", 4)
    beat(rig, rig.conn, "c", "BROADCASTING", '{"topic":"T","subString":"*"}')
    pull(rig, 3)
    remake(rig)
    fill(rig, "T", 5)
    assert bodies(pull(rig, 4, resetId=rig.state.tables.reset_ids.latest((GROUP, "T", 0)))) == [b"new 4"]


async def test_each_user_has_a_share_of_the_broadcasting_groups_that_a_deletion_records(
    rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.consume.recreated_topics.ROWS_PER_ENTRY", 10)
    monkeypatch.setattr(rig.broker.clients, "broadcasts", bool)
    monkeypatch.setattr(rig.broker.clients.shares, "user_of", lambda group: group.partition("-")[0])
    rig.create_topic("T")
    groups = [*(f"crowd-{number}" for number in range(30)), "other"]
    rig.broker.offsets.pulled |= {(group, "T", 0): 1 for group in groups}
    remake(rig)
    assert [each for each in groups if rig.state.offsets.is_former(each, "T", BROADCASTS)] == [*groups[:5], "other"]


async def test_a_deletion_visits_no_consumer_that_has_queried_its_offset(rig: ProcessorRig) -> None:
    rig.create_topic("T")
    recreated, count = rig.broker.offsets.recreated, 10_000
    for number in range(count):
        recreated.mark_positioned(f"g{number}", "T", 0, rig.conn)
    fill(rig, "T", 1)
    commit(rig, 1)
    recreated.mark_positioned(GROUP, "T", 0, rig.conn)
    with lines_per_pass() as lines:
        remake(rig)
    assert sum(lines) < count and recreated.is_lost(GROUP, "T", 0, rig.conn)


async def test_a_follower_lets_it_wait_for_a_leader(rig: ProcessorRig) -> None:
    """It may lag: perhaps the consumer was moved long ago, and is at that offset of the new queue."""
    rig.create_topic("T")
    fill(rig, "T", 4)
    commit(rig, 4)
    remake(rig)
    fill(rig, "T", 5)
    rig.group.follow()
    answer = pull(rig, 3)
    assert (answer.code, answer.ext["nextBeginOffset"]) == (ResponseCode.PULL_NOT_FOUND, "3")
    parking = {"sysFlag": PULL_SUBSCRIPTION | PULL_SUSPEND, "suspendTimeoutMillis": 15_000}
    assert rig.tell(PULL, rig.pull_ext("T", 3, consumerGroup=GROUP, **parking)) == []
    rig.group.lead()
    rig.broker.long_poll.wake_all()
    assert [answer.ext["nextBeginOffset"] for answer in rig.conn.received()] == ["0"]


async def test_a_lost_end_of_the_log_costs_no_message_and_no_replay(rig: ProcessorRig) -> None:
    """The consumer was at 9 when a power cut took the end away; the queue has gone on at 5 since."""
    rig.create_topic("T")
    fill(rig, "T", 7)
    commit(rig, 5)
    answer = pull(rig, 9)
    assert (answer.code, answer.ext["nextBeginOffset"]) == (ResponseCode.PULL_OFFSET_MOVED, "5")


async def test_queues_that_come_back_continue_where_they_were(rig: ProcessorRig) -> None:
    rig.create_topic("T", 4)
    fill(rig, "T", 3, queue=3, name="old")
    commit(rig, 2, queueId=3)
    rig.create_topic("T", 2)
    assert pull(rig, 2, queueId=3).code == ResponseCode.INVALID_PARAMETER
    rig.create_topic("T", 4)
    fill(rig, "T", 1, queue=3)
    assert stored(rig, queueId=3) == "2"
    assert bodies(pull(rig, 2, queueId=3)) == [b"old 2", b"new 0"]


def test_the_record_of_deletions_is_bounded_for_each_group_and_for_deleted_groups(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("broker.state.former_offsets.FORMER_MAX", 10)
    former = FormerOffsets({"quiet", "busy"})
    former.add("T", {"quiet": {BROADCASTS, 0, 65_534, 2**31 - 1}})
    for number in range(30):
        former.add(f"T{number}", {"busy": {0}, f"deleted-{number}": {0}})
    rows, nbytes = list(former.snapshot()), former.nbytes
    former.restore(rows)
    assert (list(former.snapshot()), former.nbytes) == (rows, nbytes)
    assert ["quiet", "T", [BROADCASTS, 0, 65_534]] in rows and len(rows) == 31
    for group in "busy", "new":
        assert [former.was_deleted(group, f"T{number}") for number in range(30)] == [False] * 20 + [True] * 10
    for group in {group for group, _topic, _queue_ids in rows}:
        former.remove_group(group)
    assert former.nbytes == 0


def test_other_deletions_leave_the_redirect_of_a_subscribed_group_due() -> None:
    former = FormerOffsets({GROUP})
    former.add("T", {GROUP: {0, 1}})
    former.settle(GROUP, "T", 0)
    assert not former.has(GROUP, "T", 0)
    former.operations()["offsets_former"].apply(1, [[GROUP, "T", 0]])
    former.restore(former.snapshot())
    for number in range(5):
        former.add(f"wide-{number}", {"other": set(range(65_535))})
    assert former.has(GROUP, "T", 0) and former.has(GROUP, "T", 1)


@pytest.mark.parametrize("is_recreated_first", [False, True])
async def test_the_deletions_of_other_topics_make_no_consumer_skip(
    rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch, is_recreated_first: bool
) -> None:
    monkeypatch.setattr("broker.state.former_offsets.FORMER_MAX", 10)
    rig.create_topic("T")
    fill(rig, "T", 2, name="old")
    commit(rig, 2)
    rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
    if is_recreated_first:
        rig.create_topic("T")
    for number in range(30):
        rig.create_topic(other := f"other-{number}")
        rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName": "g%d"}' % number)
        commit(rig, 1, other, consumerGroup=f"g{number}")
        rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": other})
    rig.create_topic("T")
    fill(rig, "T", 3)
    next_leads(rig)
    rig.state.offsets.former.restore(rig.state.offsets.former.snapshot())
    assert consume_all(rig, 2) == [b"new 0", b"new 1", b"new 2"]
    next_leads(rig)
    assert consume_all(rig, 3) == []
    await trio.lowlevel.checkpoint()
