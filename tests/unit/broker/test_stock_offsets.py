"""Replays the offset queries, commits and pulls of stock clients and tools around a redirect or a new hold."""

import pytest

from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.broker.processor_rig import ProcessorRig, RigConnection, heartbeat

QUEUE = {"consumerGroup": "CG", "topic": "T", "queueId": 0}
HELD, WORK = "+hold.unread=true", "+work.queue=true"
PUSH = heartbeat()
LITE = PUSH.replace(b"PASSIVELY", b"ACTIVELY")
ASSIGN = LITE.replace(b'"T"', b'"other"')
MOVED = ResponseCode.PULL_OFFSET_MOVED


@pytest.fixture
async def rig(tmp_path):
    rig = ProcessorRig(tmp_path)
    rig.broker.consumers.ensure("CG")
    settle(rig)
    return rig


def settle(rig):
    rig.state.proposer.log_offsets()
    rig.group.commit()


def fill(rig, count, attributes=""):
    rig.create_topic("T", 1, attributes=attributes)
    for _ in range(count):
        rig.send("T", b"task")


def beat(rig, body):
    if body is not None:
        rig.ask(RequestCode.HEART_BEAT, {}, body)
    settle(rig)


def query(rig, conn=None):
    return rig.ask(RequestCode.QUERY_CONSUMER_OFFSET, QUEUE, conn=conn or rig.conn).ext.get("offset")


def pull(rig, offset):
    return rig.ask(RequestCode.PULL_MESSAGE, rig.pull_ext("T", offset)).code


def persist(rig, offset):
    """Commit as a consumer does, and return the stored offset."""
    rig.tell(RequestCode.UPDATE_CONSUMER_OFFSET, QUEUE | {"commitOffset": offset}, oneway=True)
    settle(rig)
    return rig.state.offsets.query("CG", "T", 0)


def tool():
    return RigConnection(("127.0.0.1", 50_002))


def clone(rig, offset):
    """Commit as `mqadmin cloneGroupOffset` does."""
    return rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, QUEUE | {"commitOffset": offset}, conn=tool(), language="JAVA")


def recreate_at_five(rig, member, attributes):
    fill(rig, 5, attributes)
    beat(rig, member)
    pull(rig, 0)
    assert persist(rig, 5) == 5
    rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
    fill(rig, 10, attributes)


def purged_topic(rig):
    """Create a topic with the offsets 1 to 5, in which a new group chooses its start."""
    fill(rig, 1)
    rig.ask(RequestCode.PURGE_TOPIC, {"topic": "T"})
    fill(rig, 5)


@pytest.mark.parametrize("has_election", [False, True])
@pytest.mark.parametrize("attributes", ["", HELD, WORK])
@pytest.mark.parametrize("cause", ["recreated", "beyond the end", "empty queue"])
async def test_a_redirected_push_member_cannot_commit_its_former_offset(rig, cause, attributes, has_election):
    if cause == "recreated":
        recreate_at_five(rig, PUSH, attributes)
    else:
        fill(rig, 0 if cause == "empty queue" else 2, attributes)
        beat(rig, PUSH)
        persist(rig, 0)
    assert pull(rig, 5) == MOVED
    fill(rig, 10)
    settle(rig)
    if has_election:
        rig.group.follow()
        rig.group.lead()
        settle(rig)
    assert persist(rig, 5) == 0
    persist(rig, 0)
    assert query(rig) == "0"
    if has_election:
        assert pull(rig, 0) == MOVED
    assert pull(rig, 0) == ResponseCode.SUCCESS
    assert persist(rig, 10) == 10


async def test_a_push_member_whose_stored_offset_is_beyond_the_end_restarts_where_it_was_sent(rig):
    fill(rig, 2)
    beat(rig, PUSH)
    persist(rig, 5)
    assert pull(rig, 5) == MOVED
    persist(rig, 2)
    assert query(rig) == "2"


async def test_a_clone_fails_while_a_redirect_is_pending(rig):
    recreate_at_five(rig, PUSH, HELD)
    assert pull(rig, 5) == MOVED
    assert "reset it again" in clone(rig, 3).remark


async def test_a_tool_that_pulls_beyond_the_end_moves_no_member(rig):
    fill(rig, 2)
    beat(rig, PUSH)
    assert rig.ask(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 5), conn=tool()).code == MOVED
    assert pull(rig, 0) == ResponseCode.SUCCESS


@pytest.mark.parametrize("member", [None, ASSIGN, LITE], ids=["no heartbeat", "assign", "subscribe"])
@pytest.mark.parametrize("asker", ["monitor", "program"])
async def test_a_hold_does_not_move_a_program_that_keeps_its_own_offsets(rig, member, asker):
    purged_topic(rig)
    beat(rig, member)
    for offset in (3, 4):
        assert pull(rig, offset) == ResponseCode.SUCCESS
        assert query(rig, tool() if asker == "monitor" else None) is None
    fill(rig, 1, HELD)
    assert pull(rig, 5) == ResponseCode.SUCCESS


@pytest.mark.parametrize("has_pulled", [False, True])
async def test_a_lite_member_is_moved_only_if_the_hold_precedes_its_first_pull(rig, has_pulled):
    purged_topic(rig)
    beat(rig, LITE)
    assert query(rig) is None
    if has_pulled:
        pull(rig, 6)
    fill(rig, 1, HELD)
    assert (pull(rig, 7) != MOVED) == has_pulled


@pytest.mark.parametrize("member", [None, PUSH], ids=["monitor", "member"])
async def test_a_clone_takes_effect_after_a_query_and_a_hold(rig, member):
    purged_topic(rig)
    beat(rig, member)
    assert query(rig) is None
    fill(rig, 1, HELD)
    assert clone(rig, 3).code == ResponseCode.SUCCESS
    assert query(rig) == "3"


@pytest.mark.parametrize("has_restarted", [False, True])
async def test_a_clone_into_a_recreated_topic_takes_effect_or_fails(rig, has_restarted):
    recreate_at_five(rig, None, HELD)
    assert clone(rig, 3).code != ResponseCode.SUCCESS
    rig.broker.consumers.subscribers.subscribe("CG", "T")
    settle(rig)
    assert clone(rig, 3).code == ResponseCode.SUCCESS
    assert query(rig) == "3"
    assert pull(rig, 3) == ResponseCode.SUCCESS if has_restarted else pull(rig, 5) == MOVED


@pytest.mark.parametrize("asker", ["lite member", "program", "forwarded monitor"])
async def test_a_lag_query_cancels_no_redirect(rig, asker):
    recreate_at_five(rig, {"lite member": LITE, "forwarded monitor": PUSH}.get(asker), HELD)
    if asker == "forwarded monitor":
        monitor = tool()
        monitor.is_forwarded = True
        rig.broker.offsets.query(monitor, "CG", "T", 0, lambda _offset: None)
        settle(rig)
    else:
        query(rig)
    assert persist(rig, 5) != 5
    assert pull(rig, 5) == MOVED


async def test_a_lite_member_that_starts_where_it_was_told_repeats_nothing(rig):
    recreate_at_five(rig, LITE, HELD)
    assert pull(rig, int(query(rig))) == ResponseCode.SUCCESS
    assert pull(rig, 10) == ResponseCode.PULL_NOT_FOUND
    assert persist(rig, 10) == 10
