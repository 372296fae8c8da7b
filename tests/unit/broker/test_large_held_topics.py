"""One user's large held topics and work queues neither delay other users, nor evict their rows."""

import random
from contextlib import asynccontextmanager, contextmanager
from copy import deepcopy
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from broker.cluster.forward_server import ForwardServer
from broker.consume import subscribers, subscriptions, task_audit, task_reads
from broker.consume.leader_checks import Position
from broker.consume.task_audit import TaskAudit
from broker.pop import owners
from broker.pop.ack import AckService
from broker.state import holds, task_readers
from broker.state.floors import floor_operation
from broker.state.offsets import OffsetTable
from broker.state.pop_leases import Owner, PopLeases
from broker.state.pop_order import PopOrder
from broker.state.topics import retry_topic
from broker.steps import by_weight
from quorate.access.control import Principal
from quorate.remoting.codes import RequestCode
from quorate.remoting.pop_info import RETRY, RETRY_V2, pop_retry_topic
from tests.support.broker.passes import at_most_per_pass, set_step_clock, slow_clock
from tests.support.broker.secured import G, H, Request, T, U, heartbeat, pull, secured
from tests.support.broker.trims import log
from tests.support.client.jobs import HELD, WORK, declare
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until

MANY = 20
GROUPS = [f"g{number}" for number in range(MANY)]


def calls_of(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


@contextmanager
def at_most(limit, owner, name):
    with calls_of(owner, name) as counted:
        yield
    assert counted.call_count <= limit


def caller_of(user):
    return SimpleNamespace(peer=(user, 1), peer_text=user, principal=Principal(user, ""), is_closed=False)


@pytest.fixture
def jobs(tmp_path):
    """Return a function that runs a broker with the topic `jobs`, which has one message in each of many queues."""

    @asynccontextmanager
    async def run(attributes, *groups):
        async with whole_cluster(tmp_path) as (mq, _, cluster):
            await declare(mq, MANY, attributes, *groups, queues=MANY)
            yield cluster.nodes["n0"], cluster.nodes["n0"].state

    return run


async def test_a_new_subscriber_of_closed_queues_lists_the_others_once(jobs):
    async with jobs(HELD, "a", "b") as (node, state):
        await log(node, "offsets", [["a", "jobs", 1, 1], ["b", "jobs", 1, 1], ["a", "jobs", 2, 1]])
        narrow = replace(state.topics.get("jobs"), read_queue_nums=1, write_queue_nums=1)
        with patch.dict(state.topics.committed, jobs=narrow), at_most(1, holds.Holds, "subscribers"):
            node.broker.consumers.subscribers._start_closed("new", "jobs")
        assert [state.offsets.unlogged("new", "jobs", at) for at in range(4)] == [None, 1, 0, 0]


async def hold(rig, topic, attributes):
    ext = {"topic": topic, "readQueueNums": 1, "writeQueueNums": 1, "perm": 6, "attributes": attributes}
    await rig.ok("root", Request(RequestCode.UPDATE_AND_CREATE_TOPIC, ext))
    await rig.settle()


async def test_a_pull_does_not_parse_the_filter_of_each_member(tmp_path):
    async with secured(tmp_path) as rig:
        await hold(rig, T, "+work.queue=true")
        for number in range(MANY):
            request = heartbeat(f"c{number}", {G: [T]})
            request.body["consumerDataSet"][0]["subscriptionDataSet"][0]["subString"] = "||" * (number + 1)
            await rig.ok("consumer", request, via=str(number))
        with at_most(3, subscriptions, "as_filters"):
            await rig.ask("consumer", pull(sysFlag=0))


async def test_a_heartbeat_parses_long_filters_in_steps(tmp_path):
    async with secured(tmp_path) as rig:
        request = heartbeat("c", {group: [T] for group in GROUPS})
        for consumer in request.body["consumerDataSet"]:
            consumer["subscriptionDataSet"][0]["subString"] = "x" * 60_000
        set_step_clock(rig.broker(), slow_clock().monotonic)
        with at_most_per_pass(MANY // 2, subscriptions, "as_filters"):
            await rig.ok("root", request)


async def test_first_offsets_examine_the_groups_retries_once(jobs):
    async with jobs(HELD) as (_node, state):
        retries = retry_topic("g")
        with at_most(1, TaskAudit, "_correct_retries"), at_most(0, holds.Holds, "claimed"):
            rows = [["g", "jobs", at, 0] for at in range(MANY)]
            rows.insert(MANY // 2, ["g", retries, 0, 7])
            state.offsets.stage(rows)
            state.offsets.apply(rows)
        assert state.offsets.unlogged("g", retries, 0) == 0
        assert pop_retry_topic("g", "claimed", RETRY_V2) in state.holds.needed_again


async def test_an_update_of_a_held_topic_does_not_examine_its_offsets_again(jobs):
    async with jobs(HELD, "g") as (_node, state):
        with at_most(0, TaskAudit, "_correct_offsets"):
            state.topics.notify_changed("jobs")


async def test_a_change_of_a_group_outdates_its_topics_without_listing_them(jobs):
    async with jobs(HELD, "g") as (_node, state):
        state.holds.needed_again.clear()
        with at_most(0, holds, "retry_topics_of"):
            state.groups.notify_changed("g")
        own = ["jobs", retry_topic("g"), *(pop_retry_topic("g", "jobs", form) for form in (RETRY, RETRY_V2))]
        others = ["other", retry_topic("g_h"), pop_retry_topic("h", "jobs", RETRY_V2)]
        assert [each for each in own + others if each in state.holds.needed_again] == own
        state.holds.needed_again.clear()
        assert not any(each in state.holds.needed_again for each in own)


@pytest.mark.parametrize("clean", [False, True])
async def test_a_deletion_of_a_group_examines_only_its_own_held_topics(jobs, clean):
    async with jobs(HELD, "g") as (_node, state):
        state.holds.needed_again.clear()
        operations = state.tables._operations["group_del"]
        with patch.dict(state.holds.topics, dict.fromkeys(GROUPS, False)), at_most(3, holds.Holds, "subscribers"):
            state.groups.stage_change("g", None)
            for operation in operations:
                operation.apply(state.term, "g", clean, 0)
            state.groups.notify_changed("g")
        assert "jobs" in state.holds.needed_again


async def test_pending_offsets_examine_their_group_once(jobs):
    async with jobs(HELD, "g") as (_node, state):
        for at in range(MANY):
            state.offsets.update("g", retry_topic("g"), at, 0)
        with at_most(1, OffsetTable, "topics_of"):
            assert len(state.holds.pending_needs().offsets[retry_topic("g")]) == MANY


async def test_a_topics_needs_are_found_without_the_ordered_pops_of_other_topics(jobs):
    async with jobs({}, "g") as (node, state):
        await log(node, "pop_ordered", "g", "jobs", 3, 0, 1, "attempt", [[0, 0, 60_000, False]])
        with at_most(0, PopOrder, "windows"):
            assert await state.holds.run_steps(state.holds.first_needed("jobs")) == {3: (0, "g")}


async def test_ordered_pops_are_found_without_a_lookup_for_each_offset(jobs):
    async with jobs(HELD, "g") as (node, state):
        await log(node, "pop_ordered", "g", "jobs", 3, 0, 1, "", [[0, 0, 9_000, False]])
        with at_most(0, PopOrder, "get"):
            assert state.holds.ordered_pops("jobs", {3, 4}) == [(("g", "jobs", 3), 0)]
            assert not state.holds.ordered_pops("jobs", {4})


async def test_interrupted_pops_count_towards_the_limit_and_end_in_steps(jobs, monkeypatch):
    async with jobs({}, "g") as (node, state):
        table, order, owner = state.tables.interrupted_pops, state.tables.pop_order, Owner("token", 0, 60_000, "", "")
        for group in ("g", "deleted"):
            for at in range(MANY):
                table.add((group, "jobs", at), 1, owner)
        assert order.shares.total == 2 * MANY
        table._remove(0, {"deleted"})
        assert (order.shares.total, len(table.by_owner["token"])) == (MANY, MANY)
        monkeypatch.setattr(owners, "by_weight", lambda items, weight, *_size: by_weight(items, weight, 4))
        set_step_clock(node.broker, slow_clock().monotonic)
        with at_most_per_pass(8, AckService, "end_ordered"):
            state.changes.announce()
            await wait_until(lambda: not table.rows, limit=300)
        assert (order.shares.total, table.by_owner) == (0, {})


def test_an_overtaken_pop_is_found_without_a_scan_of_its_owners_leases():
    leases = PopLeases()
    for serial, attempt_id in enumerate("aba"):
        rows = [["g", "jobs", serial, 0, 1, 1]]
        leases._add(1, "g", "jobs", -1, "client", True, False, "", attempt_id, rows, "token", serial, 1_000)
    leases.restore(list(leases.snapshot()))
    leases._by_owner = None
    asked = [(1, "a"), (2, "a"), (1, "b"), (0, "c")]
    assert [leases.is_overtaken(Owner("token", serial, 0), each) for serial, each in asked] == [True] + [False] * 3


async def test_a_floor_examines_a_message_once_for_all_groups_that_have_popped_it(jobs):
    async with jobs({}, *GROUPS) as (node, _state):
        await log(node, "pop", [[group, "jobs", 0, 1, 0, 1, 60_000, 1] for group in GROUPS])
        floor = floor_operation("jobs", {0: 1}, is_purge=False)
        assert list(node.broker.topic_retention._hider._popped_meanwhile(floor)) == [(0, 0)]


async def test_the_audit_pauses_after_each_group_with_many_offsets(jobs, monkeypatch):
    async with jobs(HELD, "a", "b", "c") as (node, _state):
        monkeypatch.setattr(task_audit, "PART_CALLS", 1)
        monkeypatch.setattr(holds, "STEPS_AT_ONCE", MANY)
        with at_most_per_pass(1, task_audit, "_beyond"):
            await node.broker.task_audit.examine_all()


def test_a_commit_copies_only_its_own_row_and_leaves_a_snapshot_unchanged():
    def commit(*rows):
        table.stage(rows)
        table.apply(rows)

    table = OffsetTable(["g"], lambda _topic: 1)
    commit(*(["g", topic, 0, 1] for topic in "abc"))
    snapshot, untouched = table.snapshot(), table.row_of("g", "c")
    table.remove_topics(["a"])
    commit(["g", "b", 0, 2], ["g", "a", 1, 3])
    assert table.row_of("g", "c") is untouched
    assert [table.row_of("g", topic) for topic in "abc"] == [{1: 3}, {0: 2}, {0: 1}]
    assert list(snapshot) == [["g", topic, [(0, 1)]] for topic in "abc"]
    assert table.count_rows() == 3


async def test_the_filters_of_a_work_queue_are_examined_once_for_all_its_queues(jobs):
    async with jobs(WORK, "g") as (node, state):
        await log(node, "offsets", [["g", "jobs", at, 1] for at in range(MANY)])
        with at_most(2, task_readers.TaskReaders, "is_filtered"):
            list(state.holds.first_needed("jobs"))
            state.holds.lowest("new", "jobs", range(MANY))


async def test_one_user_evicts_neither_the_reads_nor_the_rollback_of_another(tmp_path, monkeypatch):
    monkeypatch.setattr(subscribers, "HEARTBEAT_SUBSCRIPTIONS", 4)
    monkeypatch.setattr(task_reads, "QUEUES_MAX", 4)
    async with secured(tmp_path) as rig:
        await rig.ok("other", heartbeat("one", {H: [U]}))
        service, tasks = rig.broker().consumers.subscribers, rig.broker().offsets.tasks
        for user, group in [("other", H), *(("consumer", group) for group in GROUPS)]:
            service.agreed_filter(group, U, [])
            tasks.note_pull(caller_of(user), (group, U, 0), 0, [])
        assert (H, U) in service._rollbacks and (H, U, 0) in tasks._reads


async def test_a_snapshot_shares_the_task_accounts_and_does_not_change(jobs):
    async with jobs(WORK, "g") as (_node, state):
        table, key, tags = state.tables.task_readers, ("g", "jobs", 0), [["TAG", "a"]]
        for change in (
            lambda: table._add_filter(1, "g", "jobs", tags, False),
            lambda: table._add_filter(1, "g", "jobs", tags, True, 5),
            lambda: table._credit(key, task_readers.Credit(0, 2, tags, [1])),
            lambda: table._credit(key, task_readers.Credit(2, 3, tags, [1])),
            lambda: table._acknowledged(1, *key, 0, 1),
            lambda: table._advance(1, "jobs", [[0, 3]], 0),
        ):
            before = deepcopy(snapshot := table.snapshot())
            change()
            assert snapshot == before != table.snapshot()
        assert table.snapshot()[0]["jobs"]["g"] is table._filters["jobs"]["g"]


async def test_a_followers_checks_take_their_users_turn(tmp_path):
    async with secured(tmp_path) as rig:
        checks, results = rig.broker(rig.follower).pulls._leader_checks, []
        with calls_of(ForwardServer, "_execute_in_slice") as executed:
            assert checks.start_if_due(caller_of("consumer"), Position(G, T, 0, 0), results.append)
            await wait_until(lambda: results)
        assert "consumer" in [each.args[-1] for each in executed.call_args_list]


async def test_the_audit_of_a_work_queue_pauses_between_its_queues(jobs, monkeypatch):
    monkeypatch.setattr(task_audit, "COMPARISONS_AT_ONCE", MANY // 2)
    async with jobs(WORK, "g") as (node, state):
        await log(node, "task_filter", "g", "jobs", [["TAG", "a"]], False)
        await log(node, "offsets", [["g", "jobs", at, 1] for at in range(MANY)])
        state.holds.started.clear()
        with at_most_per_pass(MANY // 2, TaskAudit, "_count_skipped"):
            await node.broker.task_audit.examine_all()
        assert [state.tables.task_readers.checked_to("jobs", at) for at in range(MANY)] == [1] * MANY


async def test_a_check_for_a_change_of_filter_copies_no_ends_of_other_queues(jobs):
    class Unsliced(list):
        def __getitem__(self, at):
            assert isinstance(at, int)
            return super().__getitem__(at)

    async with jobs(WORK, "g") as (node, state):
        table = state.tables.task_readers
        await log(node, "task_filter", "g", "jobs", [["TAG", "a"]], False, 1, 0, 1)
        await log(node, "offsets", [["g", "jobs", at, 1] for at in range(3)])
        rows = table._filters["jobs"]["g"]
        rows[-1] = Unsliced(rows[-1])
        assert [table.is_changing("g", "jobs", at) for at in range(4)] == [True, False, True, False]


async def test_a_count_of_expired_tasks_examines_the_filters_once(jobs):
    async with jobs(WORK, "g") as (node, _state):
        expired = node.broker.expired
        await log(node, *floor_operation("jobs", dict.fromkeys(range(MANY), 1), is_purge=False))
        with at_most(2, task_readers.TaskReaders, "is_filtered"):
            assert expired.of("g", "jobs") == MANY
            list(expired._scan(0))


@pytest.mark.parametrize(("limit", "kept"), [(1, 2), (3, 3), (1_000, task_readers.CREDITS_KEPT)])
async def test_the_credits_of_a_topic_are_bounded(jobs, monkeypatch, limit, kept):
    async with jobs(WORK, "g") as (_node, state):
        table, key = state.tables.task_readers, ("g", "jobs", 0)
        monkeypatch.setattr(task_readers, "TOPIC_CREDITS", limit * len(state.offsets.row_of(*key[:2])))
        table._begin(1, "jobs")
        for number in range(100):
            table._credit(key, task_readers.Credit(number, number + 1, [["TAG", str(number)]], []))
        rows = table._credits["jobs"]["g"][0]
        assert len(rows) == kept and rows[0] == [0, 101 - kept, None, []]


@pytest.mark.parametrize("seed", range(5))
async def test_the_memory_of_credits_is_counted_as_a_checkpoint_would(jobs, monkeypatch, seed):
    monkeypatch.setattr(task_readers, "TOPIC_ROOM", 0)
    async with jobs(WORK, "g") as (_node, state):
        table, rng = state.tables.task_readers, random.Random(seed)
        table._begin(1, "jobs")
        for number in range(300):
            key, filters = (rng.choice("gh"), "jobs", rng.randrange(2)), [["TAG", "t" * rng.randrange(150)]]
            excluded = list(range(number, number + rng.choice((0, 0, 0, 50, 200))))
            table._credit(key, task_readers.Credit(number, number + 3, rng.choice((None, filters)), excluded))
            table._acknowledged(1, *key, 0, number)
            if rng.random() < 0.05:
                table._advance(1, "jobs", [[key[2], rng.randrange(number + 1)]], 0)
            if rng.random() < 0.01:
                table._group_deleted(1, "h", True, 0)
            if number % 10 == 0:
                counted = table.credit_bytes
                table.restore(table.snapshot())
                assert table.credit_bytes == counted
        assert table.credit_bytes > 0
        table._topic_deleted(1, "jobs", 0)
        assert table.credit_bytes == 0


async def test_a_range_that_the_last_credit_covers_adds_none(jobs):
    async with jobs(WORK, "g") as (_node, state):
        table, key = state.tables.task_readers, ("g", "jobs", 0)
        table._begin(1, "jobs")
        for tag, excluded in ("a", [1]), ("b", [1]), ("c", [2]):
            table._credit(key, task_readers.Credit(0, 3, [["TAG", tag]], excluded))
        assert [row[2][0][1] for row in table._credits["jobs"]["g"][0]] == ["a", "c"]


async def test_the_unfinished_tasks_in_credits_are_bounded(jobs, monkeypatch):
    monkeypatch.setattr(task_readers, "TOPIC_ROOM", 0)
    async with jobs(WORK, "g") as (_node, state):
        table, key = state.tables.task_readers, ("g", "jobs", 0)
        table._begin(1, "jobs")
        for number in range(10):
            table._credit(key, task_readers.Credit(0, 999, [["TAG", str(number)]], list(range(number, number + 60))))
        table._acknowledged(1, *key, 0, 9)
        assert [len(row[3]) for row in table._credits["jobs"]["g"][0]] == [0, 59, 60]
        table._credit(("g", "jobs", 1), task_readers.Credit(0, 999, [], list(range(129))))
        assert table._credits["jobs"]["g"][1] == [[0, 999, None, []]]


async def test_the_queue_ends_of_a_change_of_filter_count_as_memory(jobs):
    async with jobs(WORK, "g") as (_node, state):
        state.tables.task_readers._add_filter(1, "g", "jobs", [], False, *[0] * 65_535)
        assert state.tables.task_readers.filter_bytes > 8 * 65_535


async def test_a_repeated_conversion_computes_the_limits_of_credits_once_for_a_group(jobs):
    async with jobs(WORK, "g") as (node, state):
        table = state.tables.task_readers
        await log(node, "offsets", [["g", "jobs", at, 1] for at in range(MANY)])
        with patch.object(task_readers, "_slowest", return_value={}):
            table._begin(1, "jobs", [])
            with at_most(2, OffsetTable, "readers_of"):
                table._begin(1, "jobs", [])
        assert table._credits["jobs"]["g"][MANY - 1] == [[0, 1, None, []]]


@pytest.mark.parametrize(("excess", "is_kept"), [(0, True), (1, False)])
async def test_credits_repeat_no_long_filter_in_many_queues(jobs, excess, is_kept):
    async with jobs(WORK, "g") as (_node, state):
        table, key = state.tables.task_readers, ("g", "jobs", 0)
        filters = [["TAG", "t" * (524_288 // len(state.offsets.row_of(*key[:2])) + excess)]]
        table._begin(1, "jobs")
        table._credit(key, task_readers.Credit(0, 1, filters, []))
        assert next(table.credits(*key)).filters == (filters if is_kept else None)
