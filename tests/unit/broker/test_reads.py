"""Reads that a leader answers only when a quorum has heard it lead since they came; a log that is not served."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio
import trio.lowlevel

from broker.cluster.forward_wire import LEADER_WAIT_S
from broker.remoting.routes import Effect, Lead
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.fastjson import loads
from quorate.remoting.message import MessageQueue
from tests.support.broker.processor_rig import ProcessorRig, RigConnection
from tests.support.env import wait_until

QUEUE = {"topic": "T", "queueId": 0}
READS: dict[RequestCode, dict[str, Any]] = {
    RequestCode.GET_MAX_OFFSET: QUEUE,
    RequestCode.SEARCH_OFFSET_BY_TIMESTAMP: {**QUEUE, "timestamp": 1},
    RequestCode.QUERY_CONSUMER_OFFSET: {**QUEUE, "consumerGroup": "CG"},
    RequestCode.GET_CONSUME_STATS: {"consumerGroup": "CG", "topic": "T"},
    RequestCode.GET_BROKER_CONSUME_STATS: {"isOrder": "false"},
    RequestCode.QUERY_CONSUME_TIME_SPAN: {"topic": "T", "group": "CG"},
    RequestCode.GET_TOPIC_STATS_INFO: {"topic": "T"},
    RequestCode.GET_ALL_CONSUMER_OFFSET: {},
    RequestCode.GET_ALL_DELAY_OFFSET: {},
    RequestCode.GET_ALL_TOPIC_CONFIG: {},
    RequestCode.GET_TOPIC_CONFIG: {"topic": "T"},
    RequestCode.QUERY_TOPIC_CONSUME_BY_WHO: {"topic": "T"},
    RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG: {},
    RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG: {"group": "CG"},
    RequestCode.QUERY_TOPICS_BY_CONSUMER: {"group": "CG"},
    RequestCode.RAFT_DRAIN_STATUS: {},
    RequestCode.GROUP_LAGS: {},
    RequestCode.LIST_SUBSCRIPTIONS: {},
    RequestCode.GROUP_DETAILS: {"consumerGroup": "CG", "topicList": "T"},
}
LEADER_READS = (
    RequestCode.GET_MAX_OFFSET,
    RequestCode.SEARCH_OFFSET_BY_TIMESTAMP,
    RequestCode.QUERY_CONSUMER_OFFSET,
)
"""Those of them that no follower answers."""


@pytest.fixture
async def rig(tmp_path: Path) -> ProcessorRig:
    rig = ProcessorRig(tmp_path)
    rig.create_topic("T", 1)
    rig.send("T", b"one")
    return rig


@pytest.mark.parametrize("code", sorted(READS), ids=lambda code: RequestCode(code).name)
async def test_a_leader_answers_when_it_is_confirmed_and_not_before(rig: ProcessorRig, code: RequestCode) -> None:
    rig.group.holds_reads = True
    assert rig.tell(code, READS[code]) == []
    assert len(rig.group.reads) == 1
    rig.group.settle_reads()
    (answer,) = rig.conn.received()
    assert answer.code == ResponseCode.SUCCESS


async def test_every_confirmed_read_is_among_the_tested_ones(rig: ProcessorRig) -> None:
    confirmed = {
        code
        for code, route in rig.routes.items()
        if route.lead is not Lead.ASSUMED and route.effect is Effect.IDEMPOTENT
    }
    assert {*READS, RequestCode.VIEW_MESSAGE_BY_ID, RequestCode.CONFIRM_OWNED} == confirmed


async def test_a_read_reflects_the_state_at_its_confirmation(rig: ProcessorRig) -> None:
    rig.group.holds_reads = True
    rig.tell(RequestCode.GET_MAX_OFFSET, QUEUE)
    rig.send("T", b"two")
    rig.group.settle_reads()
    assert [answer.ext["offset"] for answer in rig.conn.received()] == ["2"]


async def test_a_lock_is_not_renewed_by_a_leader_that_may_be_none(rig: ProcessorRig) -> None:
    queue = MessageQueue(topic="T", broker_name="broker-a", queue_id=0)
    body = b'{"consumerGroup":"CG","clientId":"c1","mqSet":[{"brokerName":"broker-a","queueId":0,"topic":"T"}]}'
    assert len(loads(rig.ask(RequestCode.LOCK_BATCH_MQ, body=body).body)["lockOKMQSet"]) == 1
    assert rig.state.locks.is_locked_by("CG", queue, "c1")
    rig.group.holds_reads = True
    assert rig.tell(RequestCode.LOCK_BATCH_MQ, body=body) == []


async def test_owned_messages_are_not_reported_lost_by_a_leader_that_may_be_none(rig: ProcessorRig) -> None:
    body = b'{"owner":"o","messages":[["T",0,[0]]],"next_pop":1,"pending_pops":[],"unreadable_pops":[]}'
    rig.group.holds_reads = True
    assert rig.tell(RequestCode.CONFIRM_OWNED, {"consumerGroup": "CG"}, body=body) == []
    rig.group.settle_reads()
    assert [loads(response.body) for response in rig.conn.received()] == [[["T", 0, [0]]]]


@pytest.mark.parametrize("code", LEADER_READS, ids=lambda code: RequestCode(code).name)
async def test_a_deposed_leader_passes_the_query_on(rig: ProcessorRig, code: RequestCode) -> None:
    """It was frozen and does not know yet: its tables are old, and stay its own."""
    rig.group.holds_reads = True
    assert rig.tell(code, READS[code]) == []
    rig.group.follow("n1")
    rig.group.settle_reads("deposed")
    assert rig.conn.received() == []
    assert [peer for peer, _payload in rig.group.sent] == ["n1"]
    assert rig.forwarder.in_flight == 1


@pytest.mark.parametrize(
    "code",
    [code for code in LEADER_READS if code != RequestCode.QUERY_CONSUMER_OFFSET],
    ids=lambda code: RequestCode(code).name,
)
async def test_without_another_leader_the_wait_counts_from_the_arrival(rig: ProcessorRig, code: RequestCode) -> None:
    rig.group.holds_reads = True
    assert rig.tell(code, READS[code]) == []
    await trio.sleep(1.5)
    rig.group.follow(None)
    rig.group.settle_reads("no quorum answered")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rig.forwarder.run)
        await trio.sleep(LEADER_WAIT_S - 1.5 - 0.1)
        assert rig.conn.received() == []
        await trio.sleep(0.2)
        nursery.cancel_scope.cancel()
    assert [answer.code for answer in rig.conn.received()] == [ResponseCode.SERVICE_NOT_AVAILABLE]


async def test_a_leader_does_not_deny_a_message_that_a_newer_one_may_have(rig: ProcessorRig) -> None:
    """It shows what it has at once, and passes a later offset on once it knows that it was replaced."""
    end = rig.group.committed_position
    first = int.from_bytes(rig.state.queues.units("T", 0, 0, 1)[:8])
    rig.group.holds_reads = True
    (answer,) = rig.tell(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": first})
    assert answer.code == ResponseCode.SUCCESS
    assert rig.tell(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": end}) == []
    rig.group.follow("n1")
    rig.group.settle_reads("deposed")
    assert rig.conn.received() == []
    assert [peer for peer, _payload in rig.group.sent] == ["n1"]


async def test_a_read_that_is_refused_by_a_leader_is_answered_as_overload(rig: ProcessorRig) -> None:
    rig.group.holds_reads = True
    rig.tell(RequestCode.GET_MAX_OFFSET, QUEUE)
    rig.group.settle_reads("too many reads wait")
    (answer,) = rig.conn.received()
    assert (answer.code, answer.remark) == (ResponseCode.SYSTEM_BUSY, "[OVERLOAD]not answered: too many reads wait")


# --------------------------------------------------------------------------------------------- a log that is not served


@pytest.fixture
async def broken(rig: ProcessorRig) -> ProcessorRig:
    """The log of this node is being repaired."""
    rig.group.is_serving = False
    rig.group.is_ready_leader = False
    rig.group.leader_id = None
    rig.state.stopped()
    return rig


async def test_pulls_are_rejected_and_no_consumer_skips_a_message(broken: ProcessorRig) -> None:
    for offset in (0, 1, 5):
        (answer,) = broken.tell(RequestCode.PULL_MESSAGE, broken.pull_ext("T", offset))
        assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE


async def test_a_held_pull_is_refused_when_its_time_is_up(rig: ProcessorRig) -> None:
    ext = rig.pull_ext("T", 1, sysFlag=6, suspendTimeoutMillis=1_000)
    assert rig.tell(RequestCode.PULL_MESSAGE, ext) == []
    rig.group.is_serving = False
    rig.broker.long_poll.sweep(rig.env.clock.monotonic() + 10)
    assert [answer.code for answer in rig.conn.received()] == [ResponseCode.SERVICE_NOT_AVAILABLE]


@pytest.mark.parametrize("code", [RequestCode.GET_MIN_OFFSET, RequestCode.GET_MAX_OFFSET, RequestCode.GET_TOPIC_CONFIG])
async def test_table_queries_wait_for_a_node_that_has_the_tables(broken: ProcessorRig, code: RequestCode) -> None:
    assert broken.tell(code, QUEUE) == []
    assert broken.forwarder.queued == 1
    broken.group.leader_id = "n1"
    broken.forwarder.pump()
    assert [peer for peer, _payload in broken.group.sent] == ["n1"]


@pytest.mark.parametrize(
    "code", [RequestCode.GET_BROKER_RUNTIME_INFO, RequestCode.GET_BROKER_CONFIG, RequestCode.RAFT_DESCRIBE]
)
async def test_queries_about_the_node_are_answered(broken: ProcessorRig, code: RequestCode) -> None:
    (answer,) = broken.tell(code)
    assert answer.code == ResponseCode.SUCCESS


async def test_requests_that_do_not_read_the_log_do_not_wait_for_it(broken: ProcessorRig) -> None:
    (answer,) = broken.tell(RequestCode.CLEAN_UNUSED_TOPIC)
    assert answer.code == ResponseCode.SUCCESS


async def test_a_cold_pull_that_meets_the_end_of_the_run_is_refused(rig: ProcessorRig) -> None:
    rig.group.hot = rig.group.cached = False
    conn = RigConnection()
    async with trio.open_nursery() as nursery:
        assert rig.tell(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 0), conn=conn) == []
        rig.group.is_serving = False
        rig.group.committed_position = 0
        nursery.start_soon(rig.broker.pulls.run_cold_reader)
        await wait_until(lambda: conn.written, what="the response")
        answers = conn.received()
        nursery.cancel_scope.cancel()
    assert [answer.code for answer in answers] == [ResponseCode.SERVICE_NOT_AVAILABLE]


@pytest.mark.parametrize("trimmed", [1, 2])
async def test_a_cold_pull_continues_behind_what_was_trimmed_meanwhile_and_not_further(
    rig: ProcessorRig, trimmed: int
) -> None:
    rig.send("T", b"two")
    rig.send("T", b"three")
    rig.group.hot = rig.group.cached = False
    conn = RigConnection()
    async with trio.open_nursery() as nursery:
        assert rig.tell(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 0), conn=conn) == []
        position = int.from_bytes(rig.state.queues.units("T", 0, trimmed, 1)[:8])
        rig.group.first_position = position
        rig.state.trim(position)
        nursery.start_soon(rig.broker.pulls.run_cold_reader)
        await wait_until(lambda: conn.written, what="the response")
        answers = conn.received()
        nursery.cancel_scope.cancel()
    assert [(answer.code, answer.ext["nextBeginOffset"]) for answer in answers] == [
        (ResponseCode.PULL_RETRY_IMMEDIATELY, str(trimmed))
    ]


@pytest.mark.parametrize("leading", [True, False])
async def test_a_pull_below_the_minimum_is_sent_to_it_on_every_role(rig: ProcessorRig, leading: bool) -> None:
    for body in (b"two", b"three"):
        rig.send("T", body)
    position = int.from_bytes(rig.state.queues.units("T", 0, 2, 1)[:8])
    rig.group.first_position = position
    rig.state.trim(position)
    if not leading:
        rig.group.follow("n1")
    (answer,) = rig.tell(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 0))
    assert answer.code == ResponseCode.PULL_OFFSET_MOVED
    assert (answer.ext["nextBeginOffset"], answer.ext["minOffset"], answer.ext["maxOffset"]) == ("2", "2", "3")
    (answer,) = rig.tell(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 2))
    assert answer.code == ResponseCode.SUCCESS and b"three" in answer.body
    assert rig.ask(RequestCode.GET_MIN_OFFSET, QUEUE).ext["offset"] == "2"
    assert rig.tell(RequestCode.QUERY_CONSUME_QUEUE, {**QUEUE, "index": 0, "count": 5})[0].code == ResponseCode.SUCCESS


async def search_cold_log(rig: ProcessorRig, *, is_readable: bool, oneway: bool = False) -> list[Command]:
    """Search by time in a log that has left the cache, and return the responses."""
    for _ in range(6):
        rig.send("T", b"more")
    read = rig.group.read

    async def from_disk(physical_offset: int, nbytes: int) -> bytes | None:
        await trio.lowlevel.checkpoint()
        return bytes(read(physical_offset, nbytes)) if is_readable else None

    rig.group.read, rig.group.read_cold, rig.group.is_serving = (lambda *_: None), from_disk, True
    async with trio.open_nursery() as nursery:
        rig.broker.jobs.attach(nursery)
        assert rig.tell(RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, {**QUEUE, "timestamp": 1}, oneway=oneway) == []
    return rig.conn.received()


async def test_a_search_by_time_waits_for_the_disk_instead_of_guessing(rig: ProcessorRig) -> None:
    """An offset that is too high would make the consumer skip messages."""
    assert [response.ext["offset"] for response in await search_cold_log(rig, is_readable=True)] == ["0"]


@pytest.mark.parametrize(("oneway", "codes"), [(False, [ResponseCode.SERVICE_NOT_AVAILABLE]), (True, [])])
async def test_a_search_by_time_fails_if_the_disk_is_unreadable(rig: ProcessorRig, oneway: bool, codes) -> None:
    assert [response.code for response in await search_cold_log(rig, is_readable=False, oneway=oneway)] == codes
