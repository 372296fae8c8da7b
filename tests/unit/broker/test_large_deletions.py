"""What one user deletes, or adds to a shared table, neither stalls the broker nor evicts another user's rows."""

from __future__ import annotations

import json
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
import trio
from msgspec.structs import replace

from broker.access.catalog import CREATION_S
from broker.access.topic_sizes import QUEUES_MIN
from broker.consume import lag
from broker.consume.group_drain import GroupDrain
from broker.consume.subscriptions import AnyFilter
from broker.monitoring.group_reports import GroupReporter
from broker.monitoring.message_metrics import MessageMetrics
from broker.pop import migration
from broker.remoting.topic_reports import TopicReportProcessor
from broker.service import ignore_result
from broker.state.deletions import delete_group, delete_topic
from broker.state.floors import floor_operation
from broker.state.holds import STEPS_AT_ONCE, Hold
from broker.state.locks import QueueLocks
from broker.state.offsets import BEGUN, LATEST_START
from broker.state.pop_batches import QueueKey
from broker.state.pop_order import Window
from broker.state.table import Cleanup
from broker.state.timers import TimerTable
from broker.steps import PART_CALLS, PART_ROWS
from broker.storage.records import UNIT
from quorate.access.control import Principal
from quorate.remoting.bodies import SubscriptionGroupConfig
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.group_reports import LagQuery
from quorate.remoting.message import MessageQueue
from quorate.remoting.paging import Page
from tests.support.broker.passes import at_most_per_pass, lines_per_pass, set_step_clock, slow_clock
from tests.support.broker.processor_rig import ProcessorRig
from tests.support.broker.secured import (
    G,
    H,
    Request,
    Secured,
    T,
    U,
    commit,
    create_group,
    create_topic,
    heartbeat,
    pop,
    pull,
    secured,
    send,
    user,
)
from tests.support.env import wait_until

LIMIT = 8
WORK_QUEUE = "+work.queue=true"
TENANT = user("tenant", f"All Topic:{T}*", f"All Group:{G}*")


def query(topic: str, group: str, queue_id: int) -> Request:
    return Request(RequestCode.QUERY_CONSUMER_OFFSET, {"consumerGroup": group, "topic": topic, "queueId": queue_id})


async def recreate(rig: Secured, topic: str) -> None:
    await rig.ok("root", Request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic}))
    await rig.ok("root", create_topic(topic))
    for _ in range(3):
        await rig.ok("root", send(topic, e=0))


@pytest.mark.parametrize("flood", ["deleted", "pulled", "positioned", "told"])
async def test_a_flood_leaves_another_user_exactly_one_redirect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flood: str
) -> None:
    for name in ("recreated_topics.PULLED_MAX", "recreated_topics.POSITIONED_MAX", "offsets.PULLED_MAX"):
        monkeypatch.setattr(f"broker.consume.{name}", LIMIT)
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        joining = heartbeat("c", {H: [U]})
        joining.body["consumerDataSet"][0]["consumeType"] = "CONSUME_ACTIVELY"
        await rig.ok("other", joining)
        await rig.ask("other", pull(U, H, queueOffset=1))
        for number in range(2 * LIMIT if flood in ("deleted", "pulled") else 0):
            await rig.ask("tenant", pull(T, f"{G}{number}", queueOffset=1))
        if flood == "pulled":
            rig.broker().offsets.evict()
            assert len(rig.broker().offsets.pulled) <= LIMIT
        await recreate(rig, T)
        await recreate(rig, U)
        if flood == "told":
            await rig.ask("other", query(U, H, 0))
        else:
            assert (await rig.ask("other", pull(U, H, queueOffset=1))).code == ResponseCode.PULL_OFFSET_MOVED
        for queue_id in range(2 * LIMIT):
            request = query(T, G, queue_id)
            await rig.ask("tenant", request._replace(ext={**request.ext, "setZeroIfNotFound": flood == "told"}))
        if flood == "told":
            await rig.ok("other", pull(U, H))
        await rig.ok("other", pull(U, H, queueOffset=1))


async def test_a_run_of_deletions_scans_each_table_once(tmp_path: Path) -> None:
    rig, topics, rows = ProcessorRig(tmp_path), [f"T{number}" for number in range(32)], 2_000
    broker = rig.broker
    for topic in topics:
        rig.create_topic(topic)
    broker.offset_history.set_leading(True)
    keys = [(f"g{number}", "kept", 0) for number in range(rows)] + [("g0", topic, 0) for topic in topics]
    for key in keys:
        broker.offsets.pulled[key] = broker.expired._in_flight[key] = 1
        broker.offset_history.note(*key, 1, False)
        broker.stats.count_get(key[1], key[0], 1, 1)
    rig.state.proposer.propose_ops([("topic_del", topic) for topic in topics], ignore_result)
    with lines_per_pass() as lines:
        rig.group.commit()
    assert max(lines) < 20 * rows
    assert len(broker.offsets.pulled) == len(broker.expired._in_flight) == len(broker.stats._group_get_nums) == rows
    assert list(broker.offset_history._groups["g0"]) == ["kept"]


async def test_a_second_purge_does_not_visit_each_queue_for_each_group(tmp_path: Path) -> None:
    rig, count = ProcessorRig(tmp_path), 100
    rig.create_topic("T", count)
    for queue_id in range(count):
        rig.send("T", b"m", queue=queue_id)
    purge = floor_operation("T", dict.fromkeys(range(count), 1), is_purge=True)
    rig.state.proposer.propose_ops([("offsets", [[f"g{n}", "T", 0, 0] for n in range(count)]), purge], ignore_result)
    rig.group.commit()
    rig.state.proposer.propose_op(purge, ignore_result)
    with lines_per_pass() as lines:
        rig.group.commit()
    assert max(lines) < count * count
    assert not rig.broker.expired.counts


@pytest.mark.parametrize(("part", "name"), [(0, "g"), (1, "T")])
async def test_a_deletion_removes_many_locks_with_little_work_for_each(part: int, name: str) -> None:
    def propose(rows: list[Any], done: Any) -> None:
        locks.stage(rows)
        locks.apply(rows)
        done(None)

    cleanup, later = Cleanup(), []
    cleanup.for_each = lambda items, call: later.extend(call for _item in items)
    locks, kept = QueueLocks(propose, float, 60, cleanup), MessageQueue("U", "", 0)
    queues = [MessageQueue("T", "", number) for number in range(1_000)]
    locks.lock("g", "c", queues, ignore_result, "owner")
    locks.lock("h", "c", [kept], ignore_result, "other owner")
    assert locks.is_ordered("g")
    with lines_per_pass() as lines:
        locks._remove(part, {name})
    assert max(lines) < 100
    with lines_per_pass() as lines:
        assert locks.holder("g", queues[0]) is None
    assert max(lines) < 8 * len(queues)
    assert (locks.count, locks.shares.total, list(locks.owned)) == (1, 1, ["other owner"])
    assert (locks.queues_of("g", "c"), locks.queues_of("h", "c")) == ([], [kept])
    assert not locks.is_ordered("g")
    locks.lock("g", "d", queues[:1], ignore_result)
    for call in later:
        call(0)
    assert locks.is_locked_by("g", queues[0], "d") and len(locks._leases) == 2


async def test_retries_do_not_each_scan_the_expired_locks() -> None:
    def propose(rows: list[Any], done: Any) -> None:
        locks.stage(rows)
        locks.apply(rows)
        done(None)

    now, queues = 0.0, [MessageQueue("T", "b", number) for number in range(1_000)]
    locks = QueueLocks(propose, lambda: now, 60)
    locks.lock("g", "c", queues, ignore_result)
    for change, expected in [
        (lambda: None, False),
        (lambda: locks.lock("g", "c", queues[-1:], ignore_result), True),
        (lambda: None, False),
        (locks.leading, True),
        (lambda: locks.lock("g", "d", queues[-1:], ignore_result), True),
    ]:
        now += 61
        change()
        with lines_per_pass() as lines:
            assert {locks.is_ordered("g") for _ in range(50)} == {expected}
        assert max(lines) < 5 * len(queues)
    locks.unlock("g", "d", queues[-1:], ignore_result)
    assert not locks.is_ordered("g")


async def test_open_starts_are_evicted_from_the_user_with_the_most(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.state.open_starts.OPEN_STARTS_MAX", LIMIT)
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT, user("early", "All Topic:new", "All Group:new"))
        await rig.ask("early", query("new", "new", 0))
        for queue_id in range(3 * LIMIT):
            await rig.ask("tenant", query(f"{T}-new", G, queue_id))
        await rig.ask("early", query("new", "new", 1))
        await rig.settle()
        for node in rig.cluster.nodes.values():
            keys = [row[:3] for row in node.state.tables.open_starts.snapshot()]
            newest = [[G, f"{T}-new", queue_id] for queue_id in range(2 * LIMIT + 2, 3 * LIMIT)]
            assert keys == [["new", "new", 0], *newest, ["new", "new", 1]]


def with_messages(tmp_path: Path, topics: list[str], queues: int = 1) -> ProcessorRig:
    rig = ProcessorRig(tmp_path)
    for topic in topics:
        rig.create_topic(topic, queues)
        for queue_id in range(queues):
            rig.send(topic, b"m", queue=queue_id)
    return rig


def log(rig: ProcessorRig, *ops: tuple[Any, ...]) -> None:
    rig.state.proposer.propose_ops(list(ops), ignore_result)
    rig.group.commit()


async def test_floors_are_checked_without_a_scan_of_all_ordered_pops(tmp_path: Path) -> None:
    rig = with_messages(tmp_path, topics := ["A", "B", "C"])
    log(rig, ("pop_ordered", "g", "B", 0, 0, 1, "", [[0, 0, 9_000, False]]))
    rig.state.holds.needed_again.clear()
    floors = [floor_operation(topic, {0: 1}, is_purge=False) for topic in topics]
    with patch.object(rig.state.tables.pop_order, "windows", None):
        valid = list(rig.broker.topic_retention._hider._still_valid(floors, is_finished=False))
    assert [op[2] for op in valid] == [[[0, 1]], [[0, 0]], [[0, 1]]]


async def test_the_floors_of_a_wide_topic_are_found_in_steps(tmp_path: Path) -> None:
    rig = with_messages(tmp_path, ["T"], 3 * STEPS_AT_ONCE)
    hider = rig.broker.topic_retention._hider
    with at_most_per_pass(STEPS_AT_ONCE, hider, "_first_undelivered"):
        assert await hider.unneeded("T", hider.ends("T")) == hider.ends("T")


async def test_limits_pause_between_empty_topics(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rig, topics = ProcessorRig(tmp_path), [f"T{number}" for number in range(3 * STEPS_AT_ONCE)]
    monkeypatch.setattr(type(rig.state.queues), "topics", lambda _self: topics)
    retention = rig.broker.topic_retention
    for work in (retention.needed_bytes, lambda: retention._hide_within(topics, 0, 0)):
        with at_most_per_pass(STEPS_AT_ONCE, retention._hider, "reachable"):
            await work()


async def test_unchanged_dead_letters_are_checked_in_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rig = with_messages(tmp_path, ["T"], count := 3 * STEPS_AT_ONCE)
    rig.state.holds.found = {("T", at): Hold(0, "T", "g", at, 0) for at in range(count)}
    monkeypatch.setattr(rig.state.holds, "owner_of_letters", lambda _topic: "g")
    letters = rig.broker.topic_retention._letters
    await letters.floors(1)
    monkeypatch.setattr(letters, "_first_kept", None)
    with at_most_per_pass(STEPS_AT_ONCE, letters, "_scan"):
        assert not await letters.floors(1)


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_many_retry_topics_are_purged_in_several_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_deleted: bool
) -> None:
    rig, results = with_messages(tmp_path, topics := ["T", *(f"R{number}" for number in range(6))]), []
    for module in ("retention.limits", "state.deletions"):
        monkeypatch.setattr(f"broker.{module}.pop_retry_topics_of", lambda *_arguments: topics[1:])
    monkeypatch.setattr("broker.state.deletions.PURGED_ROWS_PER_ENTRY", 16)
    monkeypatch.setattr("broker.state.deletions.TOPICS_PER_ENTRY", 4)
    monkeypatch.setattr("broker.state.deletions.remaining_holds", claims := Mock(return_value=[]))
    entries = len(rig.group.entries)
    if is_deleted:
        delete_topic(rig.state, "T", results.append)
    else:
        rig.broker.topic_retention.purge(Mock(), "T", None, results.append)
    for _ in range(4):
        rig.group.commit()
    assert len(rig.group.entries) >= entries + 3
    assert (results, claims.call_count) == (([None], 1) if is_deleted else ([1], 0))
    assert all(low == high for low, high in (rig.state.queues.offsets_of(topic, 0) for topic in topics))


async def test_ordered_pops_leave_a_share_and_are_still_repeated(tmp_path: Path) -> None:
    def ordered(number: int) -> Request:
        return pop(group=f"{G}{number}", order="true", attemptId="a")

    async with secured(tmp_path, max_popped=LIMIT) as rig:
        rig.set_users(TENANT)
        await rig.ok("root", send())
        for _repeat in range(2):
            served = [bool((await rig.ask("tenant", ordered(number))).body) for number in range(2 * LIMIT)]
            assert served == [True] * LIMIT + [False] * LIMIT
        assert (await rig.ask("tenant", ordered(LIMIT))).code == ResponseCode.POLLING_FULL
        assert (await rig.ok("other", pop(U, H, order="true"))).body
        await rig.ok("root", Request(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": f"{G}0"}))
        await recreate(rig, U)
        assert (await rig.ok("tenant", ordered(LIMIT))).body


async def test_a_repeated_ordered_pop_grows_only_within_its_users_share(tmp_path: Path) -> None:
    async with secured(tmp_path, max_popped=LIMIT) as rig:
        rig.set_users(TENANT)
        for _ in range(2 * LIMIT):
            await rig.ok("root", send())
        for count in (1, 32):
            await rig.ok("tenant", pop(group=f"{G}0", order="true", attemptId="a", maxMsgNums=count))
        await rig.ok("tenant", pop(group=f"{G}1", maxMsgNums=32))
        assert rig.broker().state.tables.pop_order.shares.by_user == {"tenant": LIMIT}
        assert (await rig.ok("other", pop(U, H, order="true"))).body


async def test_abandoned_ordered_pops_are_examined_in_steps(tmp_path: Path) -> None:
    rig = with_messages(tmp_path, ["T"])
    log(
        rig,
        *[("pop_ordered", f"g{each}", "T", 0, 0, 1, "", [[0, 0, 9_000, False]]) for each in range(3 * STEPS_AT_ONCE)],
    )
    with at_most_per_pass(STEPS_AT_ONCE, Window, "first_awaited"):
        await rig.state.holds.refresh()


async def test_a_sample_has_only_some_queues_of_a_wide_topic(tmp_path: Path) -> None:
    rig = with_messages(tmp_path, ["A", "B"], 6)
    assert [queue.queue_id for queue in rig.state.queues.some(2, 4)] == [0, 3, 0, 3]


@pytest.mark.parametrize("deletion", [("topic_del", "T"), ("topic_del", "other"), ("group_del", "g", True)], ids=str)
async def test_a_deletion_does_not_visit_each_reset_or_ordered_pop(tmp_path: Path, deletion: tuple) -> None:
    rig, queues = with_messages(tmp_path, ["T", "other"]), range(4_000)
    tables, keys = rig.state.tables, [["g", "T", at] for at in queues]
    log(rig, ("resets_unseen", keys))
    log(rig, *[("pop_ordered", *key, 0, 1, "", [[0, 0, 9_000, False]]) for key in keys])
    log(rig, *[("pop_lease", "c", *key, True, True, "", "", [[*key, 0, 1, 1]]) for key in keys])
    log(rig, ("resets_unseen", keys))
    later = []
    tables.cleanup.for_each = lambda items, call: later.extend(call for _item in items)
    with lines_per_pass() as lines:
        log(rig, *[("topic_reset", deletion[1])] * (deletion[0] == "topic_del"), deletion)
    assert max(lines) < 3 * len(queues)  # the offsets take a line or two for each queue
    for call in later:
        call(0)
    left = len(queues) * (deletion[1] == "other")
    assert len(list(tables.pop_leases)) == tables.pop_order.shares.total == left
    assert len(tables.unseen_resets.rows) == len(tables.reset_ids.rows) == left


async def test_the_offsets_of_a_wide_held_topic_are_audited_in_steps(tmp_path: Path) -> None:
    rig, queues, groups = with_messages(tmp_path, ["T"], 2_000), range(2_000), range(50)
    for group in groups:
        log(rig, ("offsets", [[f"g{group}", "T", at, 1] for at in queues]))
    log(rig, ("offsets", [["g49", "T", 1_999, 5]]))
    with lines_per_pass() as lines:
        await rig.state.holds.run_steps(rig.broker.task_audit._correct_offsets("T"))
    assert max(lines) < len(groups) * len(queues)
    assert rig.state.offsets.unlogged("g49", "T", 1_999) is not None


async def test_a_groups_topics_are_limited(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.GROUP_TOPICS", LIMIT)
    topics = [f"{T}-{number}" for number in range(2 * LIMIT)]
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        for topic in (*topics, f"%RETRY%{G}"):
            await rig.ok("root", create_topic(topic))
        for topic in topics[: LIMIT - 1]:
            await rig.ok("tenant", commit(topic))
            await rig.settle()
        burst = [rig.in_background("tenant", commit(topic)) for topic in topics[LIMIT - 1 :]]
        await wait_until(lambda: all(burst))
        assert "GROUP_TOPICS" in await rig.rejected("tenant", commit(topics[-1]))
        assert rig.broker().state.offsets.count_topics(G) == LIMIT
        for request in (commit(topics[0]), commit(f"%RETRY%{G}"), commit(topics[-1], f"{G}-source")):
            await rig.ok("tenant", request)
        for name, is_admitted in (f"{G}_{topics[0]}", True), (f"{G}_{T}-unread", False), (f"{G}-other", False):
            await rig.ok("root", create_topic(f"%RETRY%{name}"))
            assert ((await rig.ask("tenant", commit(f"%RETRY%{name}"))).code == ResponseCode.SUCCESS) == is_admitted
        await rig.ok("root", commit(topics[-1]))


async def test_each_user_has_a_share_of_a_built_in_groups_topics(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.GROUP_TOPICS", limit := 40)
    topics = [f"{T}-{number}" for number in range(limit + 10)]
    async with secured(tmp_path) as rig:
        rules = f"Sub Topic:{T}*", "Sub Group:TOOLS_CONSUMER", f"Sub Group:{G}*"
        rig.set_users(user("first", *rules), user("second", *rules))
        for topic in topics:
            await rig.ok("root", create_topic(topic))
        responses = [await rig.ask("first", commit(topic, "TOOLS_CONSUMER")) for topic in topics]
        assert responses[limit].code == ResponseCode.SUCCESS and "GROUP_TOPICS" in responses[-1].remark
        for retries in (f"%RETRY%{G}{number}" for number in range(10)):
            await rig.ok("root", create_topic(retries))
            assert "GROUP_TOPICS" in await rig.rejected("first", commit(retries, "TOOLS_CONSUMER"))
        await rig.ok("second", commit(topics[-1], "TOOLS_CONSUMER"))
        assert rig.broker().access.may_learn("TOOLS_CONSUMER", topics[-2])


async def test_a_full_group_is_rejected_without_examining_its_admissions(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.GROUP_TOPICS", limit := 200)
    topics = [f"{T}-{number}" for number in range(limit + 1)]
    async with secured(tmp_path) as rig:
        access = rig.broker().access
        for topic in topics:
            await rig.ok("root", create_topic(topic))
        assert all(access.may_learn(G, topic) for topic in topics[:-1])
        with lines_per_pass() as lines:
            assert not access.may_learn(G, topics[-1])
        assert sum(lines) < limit
        await trio.sleep(CREATION_S)  # on virtual time, until the admissions expire
        assert access.may_learn(G, topics[-1])


async def test_a_change_of_a_wide_topic_examines_its_queues_in_steps(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        state, request, count = rig.broker().state, create_topic(T), 3 * PART_ROWS
        await rig.ok("root", request._replace(ext=request.ext | {"readQueueNums": count, "writeQueueNums": count}))
        sends = [rig.in_background("root", send()._replace(ext=send().ext | {"e": at})) for at in range(count)]
        await wait_until(lambda: all(sends))
        assert len(state.queues.queues_of(T)) == count
        set_step_clock(rig.broker(), slow_clock().monotonic)
        with at_most_per_pass(2 * PART_ROWS, state.queues, "get"):
            await rig.ok("root", request)
            await rig.settle()


async def test_a_list_that_converts_topics_with_many_groups_is_logged_in_parts(tmp_path: Path) -> None:
    rig, topics = ProcessorRig(tmp_path), [f"T{number}" for number in range(LIMIT)]
    for topic in topics:
        rig.create_topic(topic, 1)
    log(rig, ("offsets", [[f"g{each}", topic, 0, 0] for each in range(PART_CALLS - 1) for topic in topics]))
    row = {"readQueueNums": 1, "writeQueueNums": 1, "perm": 6, "attributes": {"+work.queue": "true"}}
    body = json.dumps({"topicConfigList": [{**row, "topicName": topic} for topic in topics]}).encode()
    with patch.object(rig.state.proposer, "propose_ops", wraps=rig.state.proposer.propose_ops) as proposed:
        rig.tell(RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, {}, body)
        for _ in range(2 * LIMIT):
            rig.group.commit()
    assert all(map(rig.state.holds.is_work_queue, topics))
    assert max(sum(op[0] == "topic_put" for op in call.args[0]) for call in proposed.call_args_list) == 1


async def test_a_list_that_restores_groups_with_many_topics_is_logged_in_parts(tmp_path: Path) -> None:
    rig, groups = ProcessorRig(tmp_path), ["a", "b"]
    log(rig, ("offsets", [[group, f"T{each}", 0, 0] for each in range(8 * PART_CALLS) for group in groups]))
    body = json.dumps({"groupConfigList": [{"groupName": group} for group in groups]}).encode()
    rig.tell(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, {}, body)
    assert list(rig.state.groups.pending_keys()) == ["a"]
    rig.group.commit()
    rig.group.commit()
    assert all(map(rig.state.groups.get, groups))


async def test_a_topics_queues_times_its_groups_are_limited_with_shares(tmp_path: Path, monkeypatch) -> None:
    def resized(queues: int) -> Request:
        return Request(RequestCode.UPDATE_AND_CREATE_TOPIC, {**create_topic(T).ext, "readQueueNums": queues})

    async with secured(tmp_path) as rig:
        queues = QUEUES_MIN
        monkeypatch.setattr("broker.access.topic_sizes.TOPIC_OFFSETS", 40 * queues)
        rig.set_users(TENANT)
        burst = [rig.in_background("tenant", pop(group=f"{G}{number}")) for number in range(60)]
        await wait_until(lambda: all(burst))
        assert 40 <= len(rig.broker().state.offsets.readers_of(T)) <= 45
        await trio.sleep(2 * CREATION_S)
        assert "TOPIC_OFFSETS" in await rig.rejected("tenant", pop(group=f"{G}new"))
        assert "TOPIC_OFFSETS" in await rig.rejected("tenant", resized(queues + 1))
        await rig.ok("tenant", commit(T, next(iter(rig.broker().state.offsets.readers_of(T)))))
        await rig.ok("tenant", create_group(f"{G}copy"))
        source = next(iter(rig.broker().state.offsets.readers_of(T)))
        clone = Request(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": source, "destGroup": f"{G}copy"})
        await rig.rejected("tenant", clone)
        await rig.ok("consumer", pop())
        await rig.ok("root", pop(group=f"{G}new"))
        await rig.ok("root", resized(queues + 1))


@pytest.mark.parametrize("way", ["another group's retry topic", "no subscriptions"])
async def test_every_heartbeat_counts_towards_a_topics_size(tmp_path: Path, monkeypatch, way: str) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.TOPIC_OFFSETS", 2 * QUEUES_MIN)
    name, groups = f"{T}-held", [f"{G}{number}" for number in range(5)]
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        for group in groups if way == "no subscriptions" else ():
            await rig.ok("tenant", heartbeat("c", {group: [name]}))
        await rig.ok(
            "root", Request(create_topic(name).code, {**create_topic(name).ext, "attributes": "+hold.unread=true"})
        )
        for group in groups:
            request = heartbeat("c", {group: [f"%RETRY%{groups[0]}", name]})
            request.body["withoutSub"] = way == "no subscriptions"
            await rig.ask("tenant", request)
        await rig.settle()
        assert len(rig.broker().state.offsets.readers_of(name)) == 2


async def test_a_report_examines_closed_queues_in_steps(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.remoting.topic_reports.STEPS_AT_ONCE", 10)
    async with secured(tmp_path) as rig:
        await rig.ok(
            "root", Request(create_topic(T).code, {**create_topic(T).ext, "readQueueNums": 50, "writeQueueNums": 50})
        )
        for request in (*(send(e=number) for number in range(50)), create_topic(T), heartbeat("c", {G: [T]})):
            await rig.ok("root", request)
        with at_most_per_pass(10, lag.Progress, "bounds"):
            await rig.ok("root", Request(RequestCode.TOPIC_DESCRIBE, {"topic": T}))


async def test_a_closed_queue_with_a_high_id_counts_towards_a_topics_size(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.TOPIC_OFFSETS", 2 * 256)
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        wide = {**create_topic(T).ext, "readQueueNums": 4_097, "writeQueueNums": 4_097}
        for request in Request(create_topic(T).code, wide), send(e=4_096), create_topic(T):
            await rig.ok("root", request)
        for number in range(2):
            await rig.ok("tenant", pop(group=f"{G}{number}"))
        assert "TOPIC_OFFSETS" in await rig.rejected("tenant", pop(group=f"{G}new"))


async def test_a_retry_topic_with_many_readers_cannot_be_widened(tmp_path: Path, monkeypatch) -> None:
    def group(queues: int) -> Request:
        return Request(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body={"groupName": G, "retryQueueNums": queues})

    monkeypatch.setattr("broker.access.topic_sizes.TOPIC_OFFSETS", 2 * QUEUES_MIN * LIMIT)
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        await rig.ok("tenant", heartbeat("c", {G: [T]}))
        await wait_until(lambda: rig.broker().state.topics.get(f"%RETRY%{G}"))
        for number in range(LIMIT):
            await rig.ok("tenant", create_group(f"{G}{number}"))
            await rig.ok("tenant", commit(f"%RETRY%{G}", f"{G}{number}"))
        await rig.ok("tenant", group(QUEUES_MIN + 1))
        assert "TOPIC_OFFSETS" in await rig.rejected("tenant", group(2 * QUEUES_MIN + 1))


async def test_a_row_of_markers_is_not_scanned_for_offsets(tmp_path: Path) -> None:
    rig = with_messages(tmp_path, ["T"])
    offsets = rig.state.offsets
    log(rig, ("offsets", [["g", "T", at, BEGUN] for at in range(2_000)]))
    with lines_per_pass() as lines:
        assert not offsets.has_offsets("g", "T") and not offsets.topics_of("g") and not list(offsets.groups_of("T"))
    assert max(lines) < 100
    offsets.restore(list(offsets.snapshot()))
    assert not offsets.has_offsets("g", "T")
    log(rig, ("offsets", [["g", "T", 1_999, 0]]))
    assert offsets.topics_of("g") == ["T"]
    offsets.restore(list(offsets.snapshot()))
    assert offsets.topics_of("g") == ["T"]


async def test_a_work_queue_begins_and_ends_in_one_pass_over_its_offsets(tmp_path: Path) -> None:
    rig, many = with_messages(tmp_path, ["T"]), range(300)
    log(rig, *[("group_put", SubscriptionGroupConfig(group_name=f"g{each}")) for each in many])
    log(rig, ("offsets", [[f"g{each}", "T", 0, 1] for each in many] + [["g0", "T", at, 1] for at in many[1:]]))
    with lines_per_pass() as lines:
        log(rig, ("tasks_begin", "T", []), ("task_filter", "g0", "T", [["TAG", "a"]], False), ("tasks_end", "T"))
    assert max(lines) < len(many) ** 2 // 2
    assert rig.state.tables.task_readers.unchecked == {"T": {0: 1}}


async def test_a_group_with_many_offsets_in_held_topics_is_deleted_in_parts(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.state.deletions.ROWS_PER_ENTRY", LIMIT)
    rig, results = with_messages(tmp_path, ["T"], queues := 3 * LIMIT + 1), []
    log(rig, ("topic_put", replace(rig.state.topics.get("T"), attributes={"hold.unread": "true"})))
    log(
        rig,
        ("group_put", SubscriptionGroupConfig(group_name="g")),
        ("offsets", [["g", "T", at, 1] for at in range(queues)]),
    )
    monkeypatch.setattr("broker.state.deletions._work_queues_left", lambda *_arguments: ["T"])
    entries = len(rig.group.entries)
    delete_group(rig.state, "g", results.append, clean=True)
    for _ in range(4):
        rig.group.commit()
    assert results == [None] and len(rig.group.entries) >= entries + 4
    assert rig.state.groups.get("g") is None and set(rig.state.offsets.of_topic("g", "T").values()) == {0}


async def test_closed_queues_are_examined_once_for_many_new_subscribers(tmp_path: Path) -> None:
    rig, many = with_messages(tmp_path, ["T"], 2), range(200)
    held = replace(rig.state.topics.get("T"), attributes={"hold.unread": "true"})
    log(rig, *[("group_put", SubscriptionGroupConfig(group_name=f"g{each}")) for each in many], ("topic_put", held))
    log(rig, ("offsets", [["g0", "T", 0, 1], ["g0", "T", 1, 1]]))
    log(rig, ("topic_put", replace(held, read_queue_nums=1, write_queue_nums=1)))
    with at_most_per_pass(1, rig.broker.subscribers, "_finished"):
        log(rig, ("offsets", [[f"g{each}", "T", 0, 0] for each in many[1:]]))
    assert {rig.state.offsets.uncommitted(f"g{each}", "T", 1) for each in many[1:]} == {1}


async def test_groups_that_start_at_once_are_counted_once(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.TOPIC_OFFSETS", 2 * LIMIT * QUEUES_MIN)
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        for number in range(2 * LIMIT):
            await rig.ok("tenant", pop(group=f"{G}{number}"))


async def test_a_user_adds_groups_to_only_some_closed_queues_at_once(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.CLOSED_AT_ONCE", 2 * QUEUES_MIN)
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        await rig.ok(
            "root",
            Request(
                RequestCode.UPDATE_AND_CREATE_TOPIC, {**create_topic(T).ext, "readQueueNums": 2, "writeQueueNums": 2}
            ),
        )
        await rig.ok("root", send(e=1))
        held = {**create_topic(T).ext, "readQueueNums": 1, "writeQueueNums": 1, "attributes": "+hold.unread=true"}
        await rig.ok("root", Request(RequestCode.UPDATE_AND_CREATE_TOPIC, held))
        burst = [rig.in_background("tenant", pop(group=f"{G}{number}")) for number in range(LIMIT)]
        await wait_until(lambda: all(burst))
        assert [each[0].code == ResponseCode.NO_PERMISSION for each in burst].count(False) == 2
        for number in range(LIMIT):
            assert (await rig.ask("tenant", pop(group=f"{G}{number}"))).code != ResponseCode.NO_PERMISSION


async def test_a_check_of_rights_does_not_list_a_groups_topics(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        access, offsets = rig.broker().access, rig.broker().state.offsets
        principal, topics = Principal("tenant", "127.0.0.1"), iter([f"%RETRY%{G}_{T}", U, T])
        with patch.object(type(offsets), "topics_of", None):
            assert access.check_consume(principal, G, topics) is not None
        assert list(topics) == [T]


async def test_the_filters_of_a_work_queue_are_compiled_in_steps(tmp_path: Path) -> None:
    rig, groups = with_messages(tmp_path, ["T"]), [f"g{each}" for each in range(LIMIT)]
    long = [["SQL92", " OR ".join(f"a = {each}" for each in range(200))]]
    log(rig, *[("group_put", SubscriptionGroupConfig(group_name=each)) for each in groups])
    log(rig, *[("task_filter", each, "T", long, False) for each in groups])
    log(rig, ("offsets", [[each, "T", 0, 1] for each in groups]))
    rig.group.retention_time_ms = lambda _store_ms: 0
    with at_most_per_pass(1, AnyFilter, "__init__"):
        assert await rig.broker.task_audit._count_skipped("T", 0, range(1)) == (1, 1)


async def test_a_groups_retries_are_found_without_a_copy_of_its_offsets(tmp_path: Path) -> None:
    rig = with_messages(tmp_path, ["T"])
    log(rig, ("offsets", [["g", "%RETRY%g", at, 0] for at in range(2_000)]))
    with lines_per_pass() as lines:
        assert not rig.state.holds._may_have_pull_retries("g")
    assert max(lines) < 500


async def test_the_floors_of_topics_with_many_offsets_go_into_separate_entries(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.retention.limits.OFFSETS_PER_ENTRY", 2 * LIMIT)
    rig = with_messages(tmp_path, topics := ["A", "B", "C"], 2)
    log(rig, ("offsets", [[f"g{each}", topic, 0, 0] for each in range(LIMIT) for topic in topics]))
    retention = rig.broker.topic_retention
    with patch.object(retention._hider, "hide", AsyncMock(return_value=True)) as hide:
        assert await retention._raise(topics, AsyncMock(side_effect=retention._hider.ends))
    assert [[op[1] for op in call.args[0]] for call in hide.call_args_list] == [["A"], ["B"], ["C"], []]


async def test_a_group_is_not_admitted_to_a_recreated_topic_by_its_predecessor(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.TOPIC_OFFSETS", LIMIT * QUEUES_MIN)
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        for number in range(2):
            await rig.ok("tenant", pop(group=f"{G}{number}"))
        await rig.ok("tenant", Request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": T}))
        wide = {**create_topic(T).ext, "readQueueNums": LIMIT * QUEUES_MIN}
        await rig.ok("tenant", Request(RequestCode.UPDATE_AND_CREATE_TOPIC, wide))
        assert (await rig.ask("tenant", pop(group=f"{G}0"))).code != ResponseCode.NO_PERMISSION
        assert "TOPIC_OFFSETS" in await rig.rejected("tenant", pop(group=f"{G}1"))


@pytest.mark.parametrize("is_purge", [False, True])
async def test_new_subscribers_do_not_each_visit_the_queues_that_lost_messages(tmp_path: Path, is_purge: bool) -> None:
    rig, many = with_messages(tmp_path, ["T"], 100), range(100)
    expired, groups = rig.broker.expired, [f"g{each}" for each in many]
    log(rig, *[("group_put", SubscriptionGroupConfig(group_name=each)) for each in ("early", "elsewhere", *groups)])
    log(rig, ("offsets", [["early", "T", 0, 0], ["elsewhere", "T", LATEST_START, ~0]]))
    list(expired._scan(0))
    log(rig, floor_operation("T", dict.fromkeys(many, 1), is_purge=is_purge))
    with at_most_per_pass(4 * len(many), type(rig.state.queues), "min_offset"):
        log(rig, ("offsets", [[each, "T", 0, 0] for each in ("elsewhere", *groups)]))
    rig.send("T", b"m", queue=1)
    log(rig, floor_operation("T", {1: 2}, is_purge=False))
    list(expired._scan(0))
    lost = 1 if is_purge else 1 + len(many)
    assert expired.counts == {"T": {"early": lost, "elsewhere": lost, **dict.fromkeys(groups, 1)}}


@pytest.mark.parametrize("topic", ["T", "%RETRY%g"])
async def test_a_deleted_groups_topics_are_not_listed_for_each_queue_that_lost_messages(
    tmp_path: Path, topic: str
) -> None:
    rig = with_messages(tmp_path, [topic], LIMIT)
    log(rig, ("offsets", [["g", topic, at, 0] for at in range(LIMIT)]))
    list(rig.broker.expired._scan(0))
    log(rig, floor_operation(topic, dict.fromkeys(range(LIMIT), 1), is_purge=False))
    with patch.object(type(rig.state.offsets), "topics_of", return_value=[]) as listed:
        rig.broker.expired.of("g", topic)
    assert listed.call_count == (topic != "T")


async def test_the_retries_of_many_deleted_groups_are_found_in_steps(tmp_path: Path) -> None:
    rig = ProcessorRig(tmp_path)
    rig.create_topic("T", attributes="+work.queue=true")
    log(rig, *[("group_left", f"g{each}", ["T"], None) for each in range(3 * PART_CALLS)])
    with (
        at_most_per_pass(PART_CALLS, rig.broker.retry_migration, "_backlogs"),
        rig.env.clock.move_on_after(2 * migration.SCAN_INTERVAL_S),
    ):
        await rig.broker.retry_migration.run()


async def test_users_take_turns_to_move_their_retries_and_wide_topics_are_scanned_in_steps(tmp_path: Path) -> None:
    rig = with_messages(tmp_path, ["%RETRY%wide"], 3 * PART_CALLS)
    rig.create_topic("%RETRY%narrow")
    rig.send("%RETRY%narrow", b"m")
    log(rig, *[("group_put", SubscriptionGroupConfig(group_name=each)) for each in ("wide", "narrow")])
    set_step_clock(rig.broker, slow_clock().monotonic)
    mover = rig.broker.retry_migration

    async def move(_queue: QueueKey) -> bool:
        await trio.lowlevel.checkpoint()
        return False

    with (
        patch.dict(rig.broker.pops.popped_at, dict.fromkeys(["wide", "narrow"], (rig.env.clock.monotonic(), ""))),
        patch.object(mover, "_move", side_effect=move) as moved,
        at_most_per_pass(PART_CALLS, mover, "_next_offset"),
        rig.env.clock.move_on_after(1.5 * migration.SCAN_INTERVAL_S),
    ):
        await mover.run()
    groups = [call.args[0][0] for call in moved.call_args_list]
    assert groups.count("wide") >= 3 * PART_CALLS and "narrow" in groups[:4]


async def test_groups_that_have_only_polled_take_the_turn_of_their_user(tmp_path: Path) -> None:
    polls = [*(("tenant", T, f"{G}-{number}") for number in range(LIMIT)), ("other", U, H)]

    async def move(_queue: QueueKey) -> bool:
        await trio.sleep(0.01)
        return False

    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        with patch.object(rig.broker().retry_migration, "_move", side_effect=move) as moved:
            for who, topic, group in polls:
                await rig.ok("root", create_group(group))
                await rig.ok("root", create_topic(f"%RETRY%{group}"))
                assert not (await rig.ask(who, pop(topic, group, expType="TAG", exp="no-such-tag"))).body
                await rig.ok("root", send(f"%RETRY%{group}", e=0))
            moved.reset_mock()
            await wait_until(lambda: moved.call_count >= len(polls))
        assert H in [call.args[0][0] for call in moved.call_args_list[:3]]


@pytest.mark.parametrize("deleter", ["tenant", "root"])
async def test_deleted_groups_take_the_turn_of_their_user_until_their_queues_are_deleted(
    tmp_path: Path, deleter: str
) -> None:
    groups, queues = [f"{G}-{number}" for number in range(LIMIT)], [f"{T}-a", f"{T}-b"]
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        for topic in queues:
            await rig.ok("root", Request(create_topic(T).code, {**create_topic(topic).ext, "attributes": WORK_QUEUE}))
        for group in groups:
            await rig.ok("root", create_group(group))
            for topic in queues:  # a group that only pulls has no known user, and counts for whoever deletes it
                await rig.ok("root", send(topic, e=0))
                await rig.ok("tenant", commit(topic, group) if deleter == "tenant" else pop(topic, group, initMode=0))
        for group in groups:
            await rig.ok(deleter, Request(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": group}))
        await rig.settle()
        tables = rig.broker(rig.follower).state.tables
        for topic in queues:
            await rig.ok(
                "root", Request(create_topic(T).code, {**create_topic(topic).ext, "attributes": "-work.queue"})
            )
        for topic in queues:
            await rig.cluster.env.clock.sleep(2 * migration.SCAN_INTERVAL_S)  # no scan may drop the rows yet
            assert {tables.turn_of(group) for group in groups} == {"tenant"}
            await rig.ok("root", Request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic}))
        await wait_until(lambda: not tables.pop_users.snapshot())


async def test_groups_that_only_pull_take_the_turn_of_their_members_user(tmp_path: Path) -> None:
    groups = [f"{G}-{number}" for number in range(LIMIT)]
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        mover = rig.broker().retry_migration
        await rig.ok("tenant", heartbeat("client", {group: [T, f"%RETRY%{group}"] for group in groups}))
        for group in groups:
            name = f"%RETRY%{group}_{T}"
            for request in create_topic(name), commit(name, group), send(name, e=0):
                await rig.ok("root", request)
        with patch.object(mover, "_move_all", AsyncMock()) as moved:
            await wait_until(lambda: moved.call_count)
        assert {call.args[0] for call in moved.call_args_list} == {"tenant"}


def with_deleted_groups(tmp_path: Path, topics: list[str], deleted: int, live: int, queues: int = 1) -> ProcessorRig:
    """Return a broker whose work queues have the deleted groups d0, d1, ... and the subscribers g0, g1, ..."""
    rig, groups = ProcessorRig(tmp_path), [f"g{each}" for each in range(live)]
    left = [f"d{each}" for each in range(deleted)]
    for topic in topics:
        rig.create_topic(topic, queues, attributes=WORK_QUEUE)
        for queue_id in range(queues):
            rig.send(topic, b"m", queue=queue_id)
    log(rig, *[("group_put", SubscriptionGroupConfig(group_name=each)) for each in groups])
    log(rig, ("offsets", [[each, topic, at, 0] for each in left + groups for topic in topics for at in range(queues)]))
    log(rig, *[("group_left", each, topics, None) for each in left])
    return rig


async def test_a_new_subscriber_does_not_examine_each_deleted_group_of_a_work_queue(tmp_path: Path) -> None:
    lines = []
    for deleted in (100, 1_000):
        rig = with_deleted_groups(tmp_path / str(deleted), ["T"], deleted, 0)
        with lines_per_pass() as counted:
            assert rig.state.holds.lowest("new", "T", [0]) == {0: 0}
            assert rig.state.holds.is_last_of_work_queue("d0", "T")
        lines.append(sum(counted))
    assert lines[0] == lines[1]


@pytest.mark.parametrize("is_clone", [False, True])
async def test_a_group_subscribes_to_many_work_queues_in_steps_and_before_the_response(
    tmp_path: Path, monkeypatch, is_clone: bool
) -> None:
    topics = [f"{T}-{number}" for number in range(LIMIT)]
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        for topic in topics:
            await rig.ok("root", Request(create_topic(T).code, {**create_topic(topic).ext, "attributes": WORK_QUEUE}))
            await rig.ok("root", commit(topic, f"{G}-source"))
        await rig.settle()
        state = rig.broker().state
        monkeypatch.setattr(type(state.offsets), "weight_of", lambda *_: PART_CALLS)
        set_step_clock(rig.broker(), slow_clock().monotonic)
        clone = Request(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": f"{G}-source", "destGroup": G})
        with at_most_per_pass(4, type(state.holds), "lowest"):
            await rig.ok("tenant", clone if is_clone else heartbeat("client", {G: topics}))
            assert not any(state.offsets.is_unset(G, topic, 0) for topic in topics) and not state.offsets.delta_size


async def test_a_groups_retry_queues_are_not_examined_for_each_of_its_held_topics(tmp_path: Path) -> None:
    rig, topics = with_messages(tmp_path, ["%RETRY%g"], LIMIT), [f"T{number}" for number in range(LIMIT)]
    for topic in topics:
        rig.create_topic(topic, 1)
    log(rig, ("group_put", SubscriptionGroupConfig(group_name="g")))
    log(rig, ("offsets", [["g", "%RETRY%g", at, 1] for at in range(LIMIT)] + [["g", each, 0, 0] for each in topics]))
    holds = rig.state.holds
    with patch.object(holds, "pending_end", wraps=holds.pending_end) as examined:
        for topic in topics:
            rig.create_topic(topic, 1, attributes="+hold.unread=true")
        assert sum(call.args[0] == "%RETRY%g" for call in examined.call_args_list) == 2 * LIMIT
    with patch.object(holds, "_has_retries", wraps=holds._has_retries) as examined:
        delete_group(rig.state, "g", ignore_result, clean=True)
        assert examined.call_count == 1


async def test_the_later_parts_of_subscriptions_and_deletions_take_their_users_turn(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr("broker.state.deletions.ROWS_PER_ENTRY", 1)
    async with secured(tmp_path) as rig:
        rig.set_users(TENANT)
        wide = {"readQueueNums": PART_ROWS + 1, "attributes": WORK_QUEUE}
        await rig.ok("root", Request(create_topic(T).code, {**create_topic(T).ext, **wide}))
        paused, offsets = rig.broker().loop.steps._paused, rig.broker().state.offsets
        with patch.object(paused, "add", wraps=paused.add) as queued:
            await rig.ok("tenant", commit())
            await wait_until(lambda: offsets.query(G, T, PART_ROWS) is not None)
            await rig.ok("tenant", Request(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": G}))
        assert {call.args[0] for call in queued.call_args_list} == {"tenant"}


async def test_a_clone_lists_only_its_first_part_before_it_pauses(tmp_path: Path) -> None:
    rig, lines = ProcessorRig(tmp_path), []
    for count in (2, 8):
        topics = [f"T{number}" for number in range(count)]
        log(rig, ("offsets", [[f"g{count}", topic, at, 0] for topic in topics for at in range(PART_ROWS)]))
        with lines_per_pass() as counted:
            assert next(rig.broker.offsets._clone_parts(f"g{count}", "copy", topics)) is None
        lines.append(sum(counted))
    assert lines[1] < lines[0] + 200


async def test_a_group_that_exists_may_claim_without_a_search_for_its_retry_topics(tmp_path: Path) -> None:
    rig = with_deleted_groups(tmp_path, ["T"], 0, 1)
    with patch.object(rig.state.holds, "claimed", side_effect=AssertionError):
        assert rig.state.holds.may_claim("g0")


async def test_the_floors_of_many_small_work_queues_share_log_entries(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.state.deletions.ROWS_PER_ENTRY", 4 * LIMIT)
    rig, results = with_deleted_groups(tmp_path, topics := [f"T{each}" for each in range(LIMIT)], 0, 1), []
    log(rig, ("offsets", [["g0", topic, 0, 1] for topic in topics]))
    delete_group(rig.state, "g0", results.append, clean=True)
    for _ in range(3):
        rig.group.commit()
    assert results == [None] and {rig.state.queues.min_offset(topic, 0) for topic in topics} == {1}


async def test_the_last_group_of_large_work_queues_is_deleted_in_parts(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.state.deletions.ROWS_PER_ENTRY", 4 * LIMIT)
    rig, results = with_deleted_groups(tmp_path, topics := ["A", "B"], LIMIT, 1, queues=LIMIT), []
    log(rig, ("offsets", [["g0", topic, at, 1] for topic in topics for at in range(LIMIT)]))
    with patch.object(rig.state.proposer, "propose_ops", wraps=rig.state.proposer.propose_ops) as proposed:
        delete_group(rig.state, "g0", results.append, clean=True)
        for _ in range(2 * LIMIT):
            rig.group.commit()
    rows = [sum(len(op[1]) for op in call.args[0] if op[0] == "offsets") for call in proposed.call_args_list]
    assert results == [None] and rig.state.groups.get("g0") is None
    assert max(rows) <= 4 * LIMIT and sum(rows) == 2 * LIMIT * LIMIT
    assert {rig.state.queues.min_offset(topic, at) for topic in topics for at in range(LIMIT)} == {1}


async def test_a_deletion_in_one_entry_examines_the_pending_changes_once(tmp_path: Path) -> None:
    rig = with_deleted_groups(tmp_path, topics := [f"T{each}" for each in range(LIMIT)], 0, 1)
    log(rig, ("offsets", [["g0", topic, 0, 1] for topic in topics]))
    with at_most_per_pass(1, type(rig.state.holds), "pending_needs"):
        delete_group(rig.state, "g0", ignore_result, clean=True)


async def test_the_search_for_retries_does_not_visit_a_deleted_group_for_each_of_its_queues(tmp_path: Path) -> None:
    rig = with_deleted_groups(tmp_path, [f"T{each}" for each in range(LIMIT)], LIMIT, 0)
    mover, retries = rig.broker.retry_migration, ["%RETRY%d0", "%RETRY%d1_T1"]
    for topic in (*retries, "%RETRY%d2_unread", "%RETRY%d10"):
        rig.create_topic(topic)
        rig.send(topic, b"m")
    with patch.object(mover, "_backlogs", wraps=mover._backlogs) as visited:
        assert [each.queue[1] for each in mover._left((await mover._groups_by_user())[""].deleted) if each] == retries
    assert visited.call_count <= LIMIT + len(retries)


async def test_a_deletion_in_parts_skips_no_task_of_a_work_queue_that_is_recreated_meanwhile(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr("broker.state.deletions.ROWS_PER_ENTRY", 1)
    rig, results = with_deleted_groups(tmp_path, ["T"], LIMIT, 1), []
    log(rig, ("offsets", [["g0", "T", 0, 1]]))
    config = rig.state.topics.get("T")
    delete_group(rig.state, "g0", results.append, clean=True)
    delete_topic(rig.state, "T", results.append)
    log(rig, ("topic_put", config))
    rig.send("T", b"new")
    for _ in range(2 * LIMIT):
        rig.group.commit()
    assert results == [None, None] and rig.state.queues.offsets_of("T", 0) == (0, 1)
    assert not any(rig.state.offsets.query(f"d{each}", "T", 0) for each in range(LIMIT))


@pytest.mark.parametrize("report", ["topic", "groups", "metrics", "drain"])
async def test_a_report_counts_the_tasks_of_deleted_groups_once_and_in_steps(tmp_path: Path, report: str) -> None:
    rig = with_deleted_groups(tmp_path, ["T"], deleted := 100, live := 20)
    steps = {
        "groups": GroupReporter(rig.broker, Page(None)).add_lags(LagQuery()),
        "metrics": MessageMetrics(rig.broker).measure(),
        "drain": GroupDrain(rig.state, rig.broker.clients)._count_topics(Page(None), Mock()),
    }
    visited, progress = Mock(wraps=lag.Progress), lag.Progress
    with patch.object(lag, "Progress", lambda *named: (visited if named[2] == "T" else progress)(*named)):
        if report == "topic":
            await TopicReportProcessor(rig.broker)._reports(["T"])
        else:
            assert max(after - before for before, after in pairwise(visited.call_count for _ in steps[report])) == 1
    assert deleted <= visited.call_count <= deleted + 2 * (deleted + live)  # each group has its own lag and age too


async def test_the_ages_of_a_wide_topics_queues_are_reported_in_steps(tmp_path: Path) -> None:
    rig = with_messages(tmp_path, ["T"], count := 100)
    log(rig, ("group_put", SubscriptionGroupConfig(group_name="g")), ("offsets", [["g", "T", 0, 0]]))
    reporter = GroupReporter(rig.broker, Page(None))
    list(reporter.add_details("g", (), 0, lambda _topic: True))
    with at_most_per_pass(1, reporter.ages, "age_ms"):
        (report,) = reporter.finish()
    assert sum(queue.age_ms is not None for queue in report.topics[0].queues) == count


async def test_delivered_timer_messages_are_passed_once_and_in_parts() -> None:
    def units(_topic: str, _queue_id: int, offset: int, count: int) -> bytes:
        return b"".join(UNIT.pack(at, 1, at) for at in range(offset, offset + count))

    table, queues, delivered = TimerTable(), Mock(min_offset=Mock(return_value=0), units=units), 100_000
    table.restore({"progress": {"delivered": [delivered, delivered]}, "recalled": []})
    with at_most_per_pass(1.1 * delivered / 256, queues, "units"):
        found = [table.oldest_offset(queues) for _ in range(4)]
    assert found[0] < found[1] == found[3] == delivered + 1
    table.restore({"progress": {"delivered": [7, 7]}, "recalled": []})
    assert table.oldest_offset(queues) == 8


async def test_a_forward_reset_does_not_look_up_each_offset_of_the_other_subscribers(tmp_path: Path) -> None:
    rig = with_deleted_groups(tmp_path, ["T"], 0, 2 * LIMIT, queues=LIMIT)
    log(rig, ("offsets", [[f"g{each}", "T", at, 0] for each in range(2 * LIMIT) for at in range(LIMIT)]))
    with at_most_per_pass(2 * LIMIT, rig.broker.offsets.tasks, "_reached"):
        rig.ask(
            RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {"group": "g0", "topic": "T", "timestamp": -1, "isForce": "true"}
        )
    assert rig.state.offsets.of_topic("g0", "T") == dict.fromkeys(range(LIMIT), 1)
