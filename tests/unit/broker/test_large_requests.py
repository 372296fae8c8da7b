"""Large requests are served in steps, with the same results as small ones."""

from __future__ import annotations

import json
import math
import zlib
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import count, islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from weakref import WeakSet

import msgspec
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from broker.access import catalog
from broker.consume.clients import Session
from broker.consume.filters import PropertyScan
from broker.consume.long_poll import LongPollTable, Parked
from broker.consume.pop_waits import Waiting
from broker.grpc import outgoing
from broker.loop import NodeLoop
from broker.monitoring.search import Search
from broker.pop.owners import OwnerPresence
from broker.produce import plain
from broker.produce.duplicates import Duplicates
from broker.remoting import admin
from broker.remoting.incremental import Listing
from broker.service import NOT_LEADER, ignore_result
from broker.sql92 import numbers
from broker.sql92.filters import Filter
from broker.state import reader as message_reader
from broker.state.groups import DEFAULT_GROUPS
from broker.state.locks import LOCKS_PER_ENTRY, Fence
from broker.state.table import materialized
from broker.steps import PART_CALLS, PART_ROWS, PAUSED_ROWS_MAX, SLICE_S
from broker.storage.records import find_property
from broker.transactions import checkback
from broker.turns import BUSY
from quorate._limits import BATCH_VALUES, OBJECT_MEMBERS
from quorate.access.control import Principal
from quorate.remoting import bodies, lenient
from quorate.remoting.bodies import (
    SubscriptionGroupConfig,
    TopicQueueMappingDetail,
    decode_request,
    decode_reset_offset,
)
from quorate.remoting.codes import RequestCode as Code
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import encode_command
from quorate.remoting.errors import BodyError
from quorate.remoting.frames import FrameReader, decode_frame
from quorate.remoting.message import SYSFLAG_COMPRESSED, MessageQueue
from quorate.remoting.message_codec import encode_batch_item
from quorate.remoting.pop_owners import OWNED_LOCK_S
from tests.support.broker.node_rig import LOG
from tests.support.broker.passes import at_most_per_pass, set_step_clock, slow_clock
from tests.support.broker.secured import G, H, Request, Secured, T, U, commit, heartbeat, pop, pull, secured, send
from tests.support.env import needs_extension, wait_until
from tests.support.grpc.rig import grpc_rig, messages_in, receive_request

WIDE, QUEUES = "wide", 2 * PART_ROWS + 1
LONG_FILTER = " or ".join(["a=2"] * 1_100)


@asynccontextmanager
async def with_wide_topic(folder: Path) -> AsyncIterator[Secured]:
    async with secured(folder) as rig:
        ext = {"topic": WIDE, "readQueueNums": QUEUES, "writeQueueNums": QUEUES, "perm": 6}
        await rig.ok("root", Request(Code.UPDATE_AND_CREATE_TOPIC, ext))
        set_step_clock(rig.broker(), slow_clock().monotonic)
        yield rig


def locks(code: int) -> Request:
    queues = [{"topic": WIDE, "brokerName": "broker-a", "queueId": each} for each in range(QUEUES)]
    return Request(code, body={"consumerGroup": G, "clientId": "c", "mqSet": queues})


async def test_a_long_unlock_spares_a_lock_that_its_client_has_renewed_meanwhile(tmp_path: Path) -> None:
    async with with_wide_topic(tmp_path) as rig:
        table = rig.broker().state.locks

        def renew_and_unlock(*arguments: Any, **options: Any) -> None:
            table.lock(G, "c", [MessageQueue(WIDE, "broker-a", QUEUES - 1)], ignore_result)
            type(table).unlock(table, *arguments, **options)

        with at_most_per_pass(PART_ROWS, table, "_index"):
            granted = json.loads(bytes((await rig.ok("root", locks(Code.LOCK_BATCH_MQ))).body))
            assert granted["lockOKMQSet"] == locks(Code.LOCK_BATCH_MQ).body["mqSet"]
            await trio.sleep(1)
            with patch.object(table, "unlock", renew_and_unlock):
                await rig.ok("root", locks(Code.UNLOCK_BATCH_MQ))
        assert [row[2] for row in table.snapshot()] == [QUEUES - 1]


async def test_a_heartbeat_registers_many_groups_in_steps(tmp_path: Path) -> None:
    groups = {f"g{number}": [WIDE] for number in range(PART_CALLS + 1)}
    async with with_wide_topic(tmp_path) as rig:
        with at_most_per_pass(PART_CALLS, clients := rig.broker().clients, "heartbeat_consumer"):
            await rig.ok("root", heartbeat("c", groups, "senders"))
        assert clients.groups_of_topic(WIDE) == list(groups) and clients.producers("senders")


@pytest.mark.parametrize("user", ["root", "other"])
@pytest.mark.parametrize("kind", ["topics", "groups", "heartbeat"])
async def test_a_long_body_is_converted_once_and_in_steps(tmp_path: Path, kind: str, user: str) -> None:
    names = [f"listed-{number}" for number in range(3 * PART_ROWS)]
    request = {
        "topics": Request(
            Code.UPDATE_AND_CREATE_TOPIC_LIST, body={"topicConfigList": [{"TopicName": each} for each in names]}
        ),
        "groups": Request(
            Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST,
            body={"groupConfigList": [{"GroupName": each} for each in names]},
        ),
        "heartbeat": Request(
            Code.HEART_BEAT,
            body={
                "clientID": "c",
                "consumerDataSet": [{"groupName": G, "subscriptionDataSet": [{"Topic": each} for each in names]}],
            },
        ),
    }[kind]
    async with with_wide_topic(tmp_path) as rig:
        # The reader folds each name that is not spelled as in the struct.
        with (
            patch.object(lenient, "_folded", wraps=lenient._folded) as folded,
            at_most_per_pass(2 * PART_ROWS + 100, lenient, "_folded"),
        ):
            response = await rig.ask(user, request)
        assert response.code == (ResponseCode.SUCCESS if user == "root" else ResponseCode.NO_PERMISSION)
        assert len(names) <= folded.call_count < 2 * len(names)


async def test_the_rights_for_a_long_heartbeat_are_decided_in_steps(tmp_path: Path) -> None:
    topics = [f"{T}-{number}" for number in range(QUEUES)]
    async with with_wide_topic(tmp_path) as rig:
        with at_most_per_pass(PART_ROWS + 2, rig.broker().access_control, "_decide"):
            await rig.ok("root", heartbeat("c", {G: topics}))
        assert list(rig.broker().clients.consumer_group(G).subscriptions) == topics


LARGE = {f"{number:x}": "" for number in range(6_000)}


async def test_large_settings_count_towards_the_catalog(tmp_path: Path, monkeypatch) -> None:
    def group(name: str, attributes: dict[str, str]) -> Request:
        return Request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body={"groupName": name, "attributes": attributes})

    async with secured(tmp_path) as rig:
        await rig.ok("group-owner", group(G, {}))
        monkeypatch.setattr(catalog, "CATALOG_BYTES", 300_000)
        response = await rig.ask("group-owner", group(G, LARGE))
        assert response.code == ResponseCode.NO_PERMISSION and "CATALOG_BYTES" in response.remark
        await rig.ok("group-owner", group(G, {"small": "1"}))
        await rig.ok("root", group(G, LARGE))
        groups, size = rig.broker().state.groups, len(json.dumps(LARGE, separators=",:"))
        assert size - 10 <= groups.extra_total <= size
        groups.restore(materialized(groups.snapshot()))
        assert size - 10 <= groups.extra_total <= size
        await rig.ok("group-owner", group(G, {"small": "1"}))
        assert groups.extra_total < 20


async def test_small_changes_of_large_settings_are_logged_and_listed_in_steps(tmp_path: Path) -> None:
    def listed(**fields: Any) -> Request:
        groups = [{"groupName": f"g{number % 20}", **fields} for number in range(20 if "attributes" in fields else 400)]
        return Request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, body={"groupConfigList": groups})

    async with secured(tmp_path) as rig:
        await rig.ok("root", listed(attributes=LARGE))
        set_step_clock(rig.broker(), slow_clock().monotonic)
        state = rig.broker().state
        version = state.groups.data_version.counter
        with at_most_per_pass(4, admin, "validate_growth"):
            await rig.ok("root", listed(retryMaxTimes=3))
        assert state.groups.data_version.counter == version + 20
        with at_most_per_pass(2 * 3 + len(DEFAULT_GROUPS), Listing, "put"):  # the handler and its job
            await rig.ok("root", Request(Code.GET_ALL_SUBSCRIPTIONGROUP_CONFIG))


async def test_few_queries_of_a_user_run_at_once(tmp_path: Path) -> None:
    running, may_end = [], trio.Event()

    async def run(search: Search) -> None:
        running.append(search)
        await may_end.wait()

    find = Request(Code.FIND_MESSAGES, {"topic": T, "maxNum": 1})
    async with secured(tmp_path) as rig:
        with patch.object(Search, "run", run):
            async with trio.open_nursery() as asking:
                for user in ["viewer"] * 10 + ["root"]:
                    asking.start_soon(rig.ok, user, find)
                await wait_until(lambda: rig.broker().jobs.running == 11)
                await wait_all_tasks_blocked()
                assert len(running) == 3
                may_end.set()
    assert len(running) == 11


async def test_long_header_fields_are_not_examined(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        with patch.object(Search, "_find_key", None), patch.object(admin, "merge_attributes", None):
            assert not (await rig.ok("viewer", Request(Code.FIND_MESSAGES, {"key": "k" * 40_000, "maxNum": 1}))).body
            response = await rig.ask(
                "root", Request(Code.UPDATE_AND_CREATE_TOPIC, {"topic": T, "attributes": "-a," * 20_000})
            )
        assert response.code == ResponseCode.INVALID_PARAMETER and "limit of 8192" in response.remark


async def test_the_rights_and_the_handler_share_one_parse_of_a_body(tmp_path: Path) -> None:
    async with with_wide_topic(tmp_path) as rig:
        request = locks(Code.LOCK_BATCH_MQ)
        request.body["clientId"] = "parsed once"
        with patch.object(bodies, "parse_request", wraps=bodies.parse_request) as parse:
            await rig.ok("root", request)
        assert parse.call_count == 1


async def test_retention_searches_a_wide_work_queue_in_steps(tmp_path: Path) -> None:
    async with with_wide_topic(tmp_path) as rig:
        ext = {"topic": WIDE, "readQueueNums": QUEUES, "writeQueueNums": QUEUES, "attributes": "+work.queue=true"}
        await rig.ok("root", Request(Code.UPDATE_AND_CREATE_TOPIC, {**ext, "perm": 6}))
        state = rig.broker().state
        await rig.ok("root", commit(WIDE))
        await wait_until(lambda: state.offsets.query(G, WIDE, QUEUES - 1) is not None)
        for method in ("_received", "polled_to", "checked_to"):
            with (
                patch.object(state.queues, "queues_of", lambda topic: list(range(QUEUES * (topic == WIDE)))),
                at_most_per_pass(PART_ROWS, state.holds, method),
            ):
                state.holds.floor()
                await trio.lowlevel.checkpoint()
                await state.holds.refresh()


async def test_a_wide_topic_is_popped_cloned_and_reset_in_steps(tmp_path: Path) -> None:
    async with with_wide_topic(tmp_path) as rig:
        broker, zeros = rig.broker(), dict.fromkeys(range(QUEUES), 0)
        await rig.ok("root", send(WIDE, e=QUEUES - 1))
        with at_most_per_pass(PART_ROWS, broker.state.holds, "reserve_start"):
            await rig.ok("root", pop(WIDE, queueId=-1))
        assert (await rig.ask("root", pop(WIDE, queueId=-1))).code != ResponseCode.SUCCESS
        with at_most_per_pass(PART_ROWS, broker.offsets.tasks, "skipping"):
            await rig.ok("root", Request(Code.CLONE_GROUP_OFFSET, {"topic": WIDE, "srcGroup": G, "destGroup": H}))
            ext = {"topic": WIDE, "group": G, "timestamp": 0}
            reset = decode_reset_offset((await rig.ok("root", Request(Code.INVOKE_BROKER_TO_RESET_OFFSET, ext))).body)
        assert reset.offset_table == {MessageQueue(WIDE, "broker-a", each): 0 for each in zeros}
        assert broker.state.offsets.of_topic(H, WIDE) == zeros | {QUEUES - 1: 1}
        with at_most_per_pass(1, broker.pops._selector, "select"):
            await rig.ok("root", pop(WIDE, queueId=-1))


async def test_a_group_subscribes_to_a_wide_topic_in_steps(tmp_path: Path) -> None:
    async with with_wide_topic(tmp_path) as rig:
        await rig.ok("root", send(WIDE, e=QUEUES - 1))
        with at_most_per_pass(PART_ROWS, rig.broker().state.queues, "offsets_of"):
            await rig.ok("root", Request(Code.SUBSCRIBE_GROUP, {"consumerGroup": G, "topic": WIDE}))
        assert rig.broker().state.offsets.of_topic(G, WIDE) == dict.fromkeys(range(QUEUES), 0) | {QUEUES - 1: 1}


def put_topic(name: str, queues: int, attributes: str = "") -> Request:
    ext = {"topic": name, "readQueueNums": queues, "writeQueueNums": queues, "perm": 6, "attributes": attributes}
    return Request(Code.UPDATE_AND_CREATE_TOPIC, ext)


def listing(kind: str, rows: list[dict[str, Any]]) -> Request:
    code = Code.UPDATE_AND_CREATE_TOPIC_LIST if kind == "topic" else Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST
    return Request(code, body={f"{kind}ConfigList": rows})


@contextmanager
def logging_only(rig: Secured, kind: str, entries: int) -> Iterator[None]:
    """Let the leader log this many entries with a `kind` of operation, and then nothing, as if it were deposed."""
    proposer, logged = rig.broker().state.proposer, []

    def propose_ops(ops: Any, done: Any) -> None:
        if len(logged) == entries:
            done(NOT_LEADER)
        else:
            logged.extend([ops] * (ops[0][0] == kind))
            type(proposer).propose_ops(proposer, ops, done)

    with patch.object(proposer, "propose_ops", propose_ops):
        yield


async def replace_leader(rig: Secured) -> None:
    await rig.cluster.kill(rig.leader)
    await wait_until(lambda: any(node.group.is_ready_leader for node in rig.cluster.nodes.values()))
    await rig.find_leader()


async def test_a_client_that_leaves_releases_its_locks_in_steps(tmp_path: Path) -> None:
    async with with_wide_topic(tmp_path) as rig:
        await rig.ok("root", locks(Code.LOCK_BATCH_MQ))
        await trio.sleep(1)
        with at_most_per_pass(PART_ROWS, table := rig.broker().state.locks, "is_current"):
            await rig.ok("root", Request(Code.UNREGISTER_CLIENT, {"clientID": "c", "consumerGroup": G}))
            await wait_until(lambda: not table.count)


@pytest.mark.parametrize("session", ["", "s" * 100_000], ids=["small", "large"])
async def test_the_departures_that_wait_to_release_locks_have_a_share(tmp_path: Path, session: str) -> None:
    async with secured(tmp_path) as rig:
        broker, waiting = rig.broker(), []
        with patch.object(type(broker.raft), "read_index", lambda _raft, done: waiting.append(done)):
            for user in ["careless"] * 5_000 + ["other"]:
                before, caller = len(waiting), Session("c")
                caller.principal = Principal(user, "")
                broker.consumers.unregister(caller, "c", "", G, Fence(session))
        assert before + 1 == len(waiting) < (50 if session else 5_000)
        with patch.object(broker.state.locks, "queues_of") as queues_of:
            waiting.pop()("too many reads wait")
            with patch.object(broker.loop.turns, "take", lambda _principal, serve: serve(BUSY)):
                for done in waiting:
                    done(None)
        assert not queues_of.called and not broker.consumers._unlocking.total


@pytest.mark.parametrize(
    ("is_present", "fields"),
    [(None, (1_000,)), (False, (10**9,)), (None, (10**9, "", "", True)), (True, (10**9, "deleted", "10.0.0.9"))],
    ids=["missing", "detached", "logged as gone", "denied"],
)
async def test_the_locks_that_owners_have_abandoned_are_released_in_parts(tmp_path, monkeypatch, is_present, fields):
    monkeypatch.setattr(OwnerPresence, "is_present", lambda *_: is_present)
    async with secured(tmp_path) as rig:
        table, numbers = rig.broker().state.locks, count()
        set_step_clock(rig.broker(), slow_clock().monotonic)
        for owner, size in enumerate([LOCKS_PER_ENTRY + 2 * PART_ROWS, PART_ROWS, PART_ROWS]):
            queues = [MessageQueue(T, "broker-a", next(numbers)) for _ in range(size)]
            table.lock(G, "c", queues, ignore_result, f"owner-{owner}", *fields)
        await wait_until(lambda: len(table.owned) == 3)
        propose, rows = table._propose, SimpleNamespace(note=id)
        monkeypatch.setattr(table, "_propose", lambda changes, done: propose([*filter(rows.note, changes)], done))
        with at_most_per_pass(LOCKS_PER_ENTRY + PART_ROWS, rows, "note"):
            await wait_until(lambda: not table.count, limit=OWNED_LOCK_S + 3, every=0.5)


async def test_a_dead_owners_lock_does_not_wait_for_those_of_another_user(tmp_path: Path, monkeypatch) -> None:
    async with secured(tmp_path) as rig:
        table, numbers, marked = rig.broker().state.locks, count(), []
        for owner, (user, size) in enumerate([("consumer", PART_ROWS)] * 4 + [("root", 1)]):
            queues = [MessageQueue(T, "broker-a", next(numbers)) for _ in range(size)]
            table.lock(G, "c", queues, ignore_result, f"owner-{owner}", 10**9, user, "10.0.0.9")
        await wait_until(lambda: len(table.owned) == 5)
        set_gone = table.set_gone
        monkeypatch.setattr(table, "set_gone", lambda owner, *rest: marked.append(owner) or set_gone(owner, *rest))
        monkeypatch.setattr(OwnerPresence, "is_present", lambda *_: False)
        await wait_until(lambda: len(marked) >= 5)
        assert marked[:2] == ["owner-0", "owner-4"]


@pytest.mark.parametrize("kind", ["topic", "group"])
async def test_a_list_is_validated_whole_and_logged_in_parts_that_a_repeat_completes(tmp_path: Path, kind: str) -> None:
    names = [f"listed-{number}" for number in range(2 * PART_CALLS + 1)]
    rows = [{f"{kind}Name": name} for name in names]
    async with with_wide_topic(tmp_path) as rig:
        table = getattr(rig.broker().state, f"{kind}s")
        invalid = await rig.ask("root", listing(kind, [*rows, {f"{kind}Name": "a b"}]))
        assert invalid.code == ResponseCode.INVALID_PARAMETER and not any(map(table.get_pending, names))
        with at_most_per_pass(2 * PART_CALLS, admin, "validate_growth"), logging_only(rig, f"{kind}_put", 1):
            assert "outcome unknown" in (await rig.ask("root", listing(kind, rows))).remark
        assert list(filter(table.get, names)) == names[:PART_CALLS]
        await rig.ok("root", listing(kind, rows))
        assert all(map(table.get, names))


@pytest.mark.parametrize("how", ["commit", "heartbeat"])
async def test_a_member_subscribes_to_a_wide_work_queue_in_steps(tmp_path: Path, how: str) -> None:
    async with with_wide_topic(tmp_path) as rig:
        await rig.ok("root", put_topic(WIDE, QUEUES, "+work.queue=true"))
        state = rig.broker().state
        with at_most_per_pass(PART_ROWS + 2, state.queues, "offsets_of"):
            await rig.ok("root", commit(WIDE) if how == "commit" else heartbeat("c", {G: [WIDE]}))
            await wait_until(lambda: state.offsets.of_topic(G, WIDE) == dict.fromkeys(range(QUEUES), 0))


@pytest.mark.parametrize("how", ["reset", "reset of one queue", "clone"])
async def test_a_tool_subscribes_a_group_to_a_wide_work_queue_in_steps(tmp_path: Path, how: str) -> None:
    async with with_wide_topic(tmp_path) as rig:
        await rig.ok("root", put_topic(WIDE, QUEUES, "+work.queue=true"))
        await rig.ok("root", Request(Code.SUBSCRIBE_GROUP, {"consumerGroup": H, "topic": WIDE}))
        await rig.ok("root", send(WIDE, e=QUEUES - 1))
        state, queue_id = rig.broker().state, -1 if how == "reset" else 0
        reset = Request(
            Code.INVOKE_BROKER_TO_RESET_OFFSET, {"topic": WIDE, "group": G, "timestamp": 0, "queueId": queue_id}
        )
        clone = Request(Code.CLONE_GROUP_OFFSET, {"topic": WIDE, "srcGroup": H, "destGroup": G})
        with at_most_per_pass(PART_ROWS + 2, state.queues, "max_offset"):
            await rig.ok("root", clone if how == "clone" else reset)
        assert state.offsets.of_topic(G, WIDE) == dict.fromkeys(range(QUEUES), 0)


@pytest.mark.parametrize("entries", [1, 2])
@pytest.mark.parametrize("how", ["declared", "learned", "held"])
async def test_a_partly_logged_subscription_skips_nothing_under_the_next_leader(tmp_path, how, entries) -> None:
    last = {"consumerGroup": G, "topic": WIDE, "queueId": QUEUES - 1}
    async with with_wide_topic(tmp_path) as rig:
        await rig.ok("root", put_topic(WIDE, QUEUES, "+hold.unread=true" * (how == "held")))
        with logging_only(rig, "offsets", entries):
            if how == "declared":
                await rig.ask("root", Request(Code.SUBSCRIBE_GROUP, {"consumerGroup": G, "topic": WIDE}))
            else:
                rig.broker().subscribers.subscribe(G, WIDE)
            await trio.sleep(1)
            await replace_leader(rig)
        assert 0 < len(rig.broker().state.offsets.of_topic(G, WIDE)) < QUEUES
        await rig.ok("root", send(WIDE, e=QUEUES - 1))
        await rig.ok("root", Request(Code.UPDATE_CONSUMER_OFFSET, {**last, "commitOffset": 1, "isFirst": "true"}))
        start = await rig.ok("root", Request(Code.QUERY_CONSUMER_OFFSET, {**last, "setZeroIfNotFound": "false"}))
        assert start.ext["offset"] == "0"


@pytest.mark.parametrize("entries", [1, 2, 3])
async def test_a_topic_is_widened_only_after_all_offsets_are_logged(tmp_path: Path, entries: int) -> None:
    async with with_wide_topic(tmp_path) as rig:
        await rig.ok("root", commit(U))
        with logging_only(rig, "offsets", entries):
            assert (await rig.ask("root", put_topic(U, QUEUES + 1))).code != ResponseCode.SUCCESS
            await trio.sleep(1)
            await replace_leader(rig)
        assert rig.broker().state.topics.get(U).write_queue_nums == 1
        await rig.ok("root", put_topic(U, QUEUES + 1))
        assert rig.broker().state.offsets.of_topic(G, U) == dict.fromkeys(range(QUEUES + 1), 0)


async def test_a_topic_is_not_widened_if_the_log_rejects_the_offsets(tmp_path: Path) -> None:
    async with with_wide_topic(tmp_path) as rig:
        await rig.ok("root", commit(U))
        with patch.object(rig.broker().state.proposer, "log_offsets", lambda done=ignore_result: done(BUSY)):
            assert (await rig.ask("root", put_topic(U, 2))).code == ResponseCode.SYSTEM_BUSY
        assert rig.broker().state.topics.get_pending(U).write_queue_nums == 1


async def test_a_widening_in_steps_keeps_a_subscriber_and_an_attribute_that_came_meanwhile(tmp_path: Path) -> None:
    async with with_wide_topic(tmp_path) as rig:
        await rig.ok("root", commit(U))
        state = rig.broker().state
        with at_most_per_pass(PART_ROWS + 2, state.queues, "min_offset"):
            widening = rig.in_background("root", put_topic(U, 2 * QUEUES))
            rig.in_background("root", commit(U, H))
            rig.in_background("root", put_topic(U, 1, "+hold.unread=true"))
            await wait_until(lambda: widening)
        assert U in state.holds and state.topics.get(U).write_queue_nums == 2 * QUEUES
        assert [len(state.offsets.of_topic(group, U)) for group in (G, H)] == [2 * QUEUES] * 2


async def test_many_pops_are_confirmed_and_deleted_in_steps(tmp_path: Path) -> None:
    async with with_wide_topic(tmp_path) as rig:
        tables, pops = rig.broker().state.tables, PART_CALLS + 1
        for serial in range(pops):
            await rig.ok("root", send(WIDE, e=0))
            await rig.ok("root", pop(WIDE, owner="o", clientID="c", popSerial=serial))
        listed = [[WIDE, 0, list(range(pops + 1))]]
        body = {"owner": "o", "next_pop": pops, "pending_pops": [], "unreadable_pops": [], "messages": listed}
        with at_most_per_pass(PART_CALLS, rig.broker().owners._acks, "offsets_in_flight"):
            lost = await rig.ok("root", Request(Code.CONFIRM_OWNED, {"consumerGroup": G}, body))
        assert json.loads(bytes(lost.body)) == [[WIDE, 0, [pops]]]
        lagging = rig.broker(rig.follower).state.tables
        lagging.cleanup.for_each = lambda *_: None
        with at_most_per_pass(PART_CALLS, tables.pop_leases, "finish"):
            await rig.ok("root", Request(Code.DELETE_TOPIC_IN_BROKER, {"topic": WIDE}))
            await wait_until(lambda: not tables.pop_leases.owners())
        await rig.settle()
        with at_most_per_pass(PART_CALLS, lagging.pop_leases, "finish"):
            await rig.broker(rig.follower).state.checkpoint()
        assert lagging.snapshot()["pop_leases"] == []


@pytest.mark.parametrize("case", ["gone", "back", "denied"])
async def test_the_leases_of_an_owner_end_in_steps(tmp_path: Path, monkeypatch, case: str) -> None:
    async with with_wide_topic(tmp_path) as rig:
        owners, count = rig.broker().owners, 2 * PART_CALLS + 1
        keys = [[G, WIDE, 0, offset, 1] for offset in range(count)]
        fields = ("deleted", "10.0.0.9") if case == "denied" else ()
        ops = [("pop_lease", G, WIDE, 0, "c", False, True, "", "", [[*key, 1]], "o", 0, 9, *fields) for key in keys]
        method, ended = "release" if case == "denied" else "expire", set()
        monkeypatch.setattr(owners._acks, method, lambda each, *_, **__: ended.add(each))
        monkeypatch.setattr(
            OwnerPresence, "is_present", lambda *_: case == "denied" or (case == "back" and bool(ended))
        )
        with at_most_per_pass(PART_CALLS, owners._acks, method):
            rig.broker().state.proposer.propose_ops(ops, ignore_result)
            await trio.sleep(2)
        assert len(ended) == (1 if case == "back" else count)


async def test_waiting_polls_are_examined_in_steps_and_none_is_missed(tmp_path: Path) -> None:
    class Client:
        is_closed = property(lambda self: self.examine())
        examine = staticmethod(bool)

    async with with_wide_topic(tmp_path) as rig:
        pulls, pops, caller, expired = rig.broker().long_poll, rig.broker().pop_waits, Client(), []
        for number in range(4 * PART_ROWS):
            deadline, expire = math.inf if number % 64 else 0, partial(expired.append, number)
            pulls.park(Parked(caller, (WIDE, 0), number % 2 * 9, deadline, expire, frozenset()))
            pops.park((G, WIDE, number % 32), (WIDE,), Waiting(caller, deadline, bool, expire, ""))
        caller.peer_text = "client"
        with at_most_per_pass(5 * PART_ROWS // 2, caller, "examine"):
            pulls.sweep(0.5)
            pulls.notify(WIDE, 0, 0, b"")  # replaces the list that is being swept
            pops.sweep(0.5)
            await wait_all_tasks_blocked()
        assert sorted(expired) == sorted([*range(0, 4 * PART_ROWS, 64)] * 2)


@needs_extension
@pytest.mark.parametrize(
    ("change", "end"),
    [(None, b"\x02"), (None, b""), ("TAGS\x01other\x02", b"\x02"), ("UNIQ_KEY\x01other\x02", b"\x02")],
)
async def test_a_large_batch_and_its_retry_are_not_decoded_message_by_message(tmp_path: Path, change, end) -> None:
    items = [encode_batch_item(0, b"x", b"UNIQ_KEY\x01%032d%b" % (number, end)) for number in range(PART_ROWS)]
    async with secured(tmp_path) as rig:
        broker, responses = rig.broker(), []
        with (
            at_most_per_pass(32, message_reader, "decode_record"),
            patch.object(broker.sends.completer, "keyed", side_effect=AssertionError),
            patch.object(Duplicates, "_was_acknowledged", return_value=False),
        ):
            for extra in (None, change):
                items[-1] = encode_batch_item(0, b"x", b"UNIQ_KEY\x01last\x02" + (extra or "").encode())
                responses.append(await rig.ok("root", send("new", body=b"".join(items), e=0, m="true", c="TBW102")))
        is_new = change is not None and "UNIQ_KEY" in change
        assert broker.state.queues.max_offset("new", 0) == (1 + is_new) * PART_ROWS
        assert (responses[0].ext["msgId"] != responses[1].ext["msgId"]) == is_new


@needs_extension
async def test_a_large_batch_with_chosen_ids_takes_the_fast_path_and_repeats_none(tmp_path: Path) -> None:
    def batch(*numbers: int):
        items = (encode_batch_item(0, b"x", b"UNIQ_KEY\x01%032d\x02" % number) for number in numbers)
        return send(T, "__CHOSEN_ID\x01true\x02", b"".join(items), e=0, m="true")

    async with secured(tmp_path) as rig:
        broker, first, later = rig.broker(), range(PART_ROWS), range(PART_ROWS, 2 * PART_ROWS)
        before = broker.state.queues.max_offset(T, 0)
        with patch.object(broker.sends.completer, "keyed", side_effect=AssertionError):
            assert len({(await rig.ok("root", batch(*first))).ext["msgId"] for _ in range(2)}) == 1
            for repeated in (first[-1], later[0]):
                assert "repeats a message id" in (await rig.ask("root", batch(*later, repeated))).remark
        await rig.ok("root", batch(first[-1]))
        assert broker.state.queues.max_offset(T, 0) == before + PART_ROWS


async def test_the_ids_of_a_batch_are_compared_in_linear_time_even_if_their_hashes_collide(tmp_path: Path) -> None:
    comparisons, dedup_key = count(), plain.dedup_key

    class Colliding(int):
        def __hash__(self) -> int:
            return 0

        def __eq__(self, other: object) -> bool:
            next(comparisons)
            return int(self) == other

    items = (encode_batch_item(0, b"x", b"UNIQ_KEY\x01%032d\x02" % number) for number in range(PART_ROWS))
    async with secured(tmp_path) as rig:
        with patch.object(plain, "dedup_key", lambda *identity: Colliding(dedup_key(*identity))):
            await rig.ok("root", send(T, "__CHOSEN_ID\x01true\x02", b"".join(items), e=0, m="true"))
    assert 0 < next(comparisons) < 2 * PART_ROWS


@pytest.mark.parametrize(
    ("kind", "field", "value"),
    [(TopicQueueMappingDetail, "hostedQueues", []), (SubscriptionGroupConfig, "attributes", "")],
)
def test_a_map_with_too_many_names_is_rejected_before_it_is_converted(kind: Any, field: str, value: object) -> None:
    def body(names: int) -> bytes:
        return json.dumps({"groupName": "g", field: dict.fromkeys(range(names), value)}).encode()

    decoded = msgspec.to_builtins(decode_request(body(OBJECT_MEMBERS), kind))
    assert list(decoded[field]) == list(map(str, range(OBJECT_MEMBERS)))
    with pytest.raises(BodyError, match="more names than the limit"):
        decode_request(body(OBJECT_MEMBERS + 1), kind)


async def test_open_transactions_are_listed_in_steps(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(checkback, "UNLISTED_MAX", 3)
    async with secured(tmp_path) as rig:
        for _ in range(10):
            await rig.half()
        table = rig.broker(rig.follower).state.transactions
        await wait_until(lambda: table.frontier >= 7, limit=3)
        assert table.count_open(10) == 10 and not table.rounds and not any(table.checks.values())
        assert list(islice(table.open_between(0, 10**12), 12)) == list(range(12))
        assert list(table.open_between(0, 2)) == [0, 1]


async def test_many_pulls_expire_in_steps(nursery: trio.Nursery) -> None:
    steps = NodeLoop(slow_clock(), LOG).steps
    table, caller = LongPollTable(steps), SimpleNamespace(is_closed=False)
    nursery.start_soon(steps.run, lambda: None)
    await wait_all_tasks_blocked()
    for _ in range(3 * PART_CALLS):
        table.park(Parked(caller, (WIDE, 0), 0, 1.0, lambda: None))
    with at_most_per_pass(PART_CALLS, table, "_release"):
        table.sweep(2.0)
        await wait_all_tasks_blocked()
    assert not table


async def test_users_take_steps_in_turn_and_share_the_room_for_paused_requests(nursery: trio.Nursery) -> None:
    steps, caller, results = NodeLoop(slow_clock(), LOG).steps, SimpleNamespace(peer_text="-"), []
    nursery.start_soon(steps.run, lambda: None)
    await wait_all_tasks_blocked()

    def sender() -> Any:
        yield
        return caller.principal.user

    for _ in range(2):
        results.clear()
        for user in "aaab":
            caller.principal = Principal(user, "")
            steps.start(caller, sender(), results.append, PAUSED_ROWS_MAX * 2 // 5)
        await wait_all_tasks_blocked()
        assert results == [BUSY, "a", "b", "a"]


@pytest.mark.parametrize("kind", ["pull", "pop", "notification"])
async def test_a_message_wakes_costly_polls_in_steps(tmp_path: Path, kind: str) -> None:
    def poll(number: int) -> Request:
        if kind == "pull":
            return pull(WIDE, sysFlag=6, suspendTimeoutMillis=20_000, subscription="a=2", expressionType="SQL92")
        if kind == "pop":
            return pop(T, f"g{number}", pollTime=20_000, exp="a=2", expType="SQL92")
        return pop(WIDE, pollTime=20_000)._replace(code=Code.NOTIFICATION)

    async with with_wide_topic(tmp_path) as rig:
        broker, responses = rig.broker(), [rig.in_background("root", poll(number)) for number in range(20)]
        await wait_until(lambda: len(broker.long_poll) + len(broker.pop_waits) == len(responses))
        with at_most_per_pass(6, *((broker.pops, "_has_message") if kind == "notification" else (PropertyScan, "run"))):
            for value in "12":
                await rig.ok("root", send(T if kind == "pop" else WIDE, f"a\x01{value}\x02", e=0))
            await wait_until(lambda: all(responses))
        assert {each.code for (each,) in responses} == {ResponseCode.SUCCESS}


async def test_work_in_steps_frees_each_item_once_it_is_done(nursery: trio.Nursery) -> None:
    steps, alive, counts = NodeLoop(slow_clock(), LOG).steps, WeakSet(), []
    nursery.start_soon(steps.run, lambda: None)
    await wait_all_tasks_blocked()
    alive.update(items := [partial(int) for _ in range(20)])
    steps.for_each(items, lambda _item: counts.append(len(alive)))
    del items
    await wait_until(lambda: len(counts) == 20)
    assert counts[-1] <= 2


async def test_a_pull_does_not_wake_behind_all_those_of_another_user(nursery: trio.Nursery) -> None:
    steps, woken = NodeLoop(slow_clock(), LOG).steps, []
    table, caller = LongPollTable(steps), SimpleNamespace(is_closed=False)
    nursery.start_soon(steps.run, lambda: None)
    await wait_all_tasks_blocked()
    for user in "a" * 3 * PART_CALLS + "b":
        table.park(Parked(caller, (T, 0), 0, 1.0, lambda user=user: woken.append(user), None, user, lambda _: False))
    table.notify(T, 0, 1, b"")
    table.wake_notified()
    table.wake_all()  # must also reach the pulls whose filter has yet to run
    await wait_all_tasks_blocked()
    assert not table and woken.index("b") <= PART_CALLS


async def test_a_message_is_decompressed_for_many_groups_in_steps(tmp_path: Path) -> None:
    async def receive(group: str) -> None:
        client = await rig.connect(rig.leader)
        assert messages_in(await client.call("ReceiveMessage", receive_request(group=group, wait_s=20), timeout=30))

    async with grpc_rig(tmp_path, 3) as rig:
        broker, topic = rig.broker(), receive_request().message_queue.topic.name
        set_step_clock(broker, lambda: inflate.call_count * SLICE_S)
        with (
            patch.object(outgoing, "inflate_body", wraps=outgoing.inflate_body) as inflate,
            at_most_per_pass(4, outgoing, "_body_of"),
        ):
            async with trio.open_nursery() as nursery:
                for number in range(20):
                    nursery.start_soon(receive, f"g{number}")
                await wait_until(lambda: len(broker.pop_waits) == 20)
                await rig.admin(Code.SEND_MESSAGE_V2, send(topic, f=SYSFLAG_COMPRESSED).ext, zlib.compress(b"x"))


async def test_a_pop_filters_only_some_of_many_queues_at_once(tmp_path: Path) -> None:
    async with with_wide_topic(tmp_path) as rig:
        for queue_id in range(60):
            await rig.ok("root", send(WIDE, e=queue_id))
        await rig.ok("root", send(WIDE, "a\x012\x02", e=60))
        with at_most_per_pass(25, PropertyScan, "run"):
            codes = [
                (await rig.ask("root", pop(WIDE, queueId=-1, exp=LONG_FILTER, expType="SQL92"))).code for _ in range(4)
            ]
        assert codes.count(ResponseCode.SUCCESS) == 1


async def test_a_filter_that_is_slower_than_its_estimate_ends_a_pop_and_a_pull_early(tmp_path: Path) -> None:
    def slowly(*_properties: Any) -> bool:
        trio.lowlevel.current_clock().jump(0.6 * SLICE_S)
        return False

    async with with_wide_topic(tmp_path) as rig:
        for number in range(40):
            await rig.ok("root", send(WIDE, e=number % 8))
        await rig.ask("root", pop(WIDE, queueId=9))  # subscribes the group
        with patch.object(Filter, "matches", side_effect=slowly) as matches:
            response = await rig.ask("root", pull(WIDE, subscription="a > 1", expressionType="SQL92"))
            assert response.ext["nextBeginOffset"] == "2"
            await rig.ask("root", pop(WIDE, queueId=-1, exp="a > 1", expType="SQL92"))
        assert matches.call_count == 2 + 4 * 2


async def test_a_long_property_shortens_a_scan_and_is_parsed_once(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        for last in "345":
            await rig.ok("producer", send(T, f"a\x01{'0' * 3_000}.{last}\x02"))
        with at_most_per_pass(1, numbers, "_double"):
            response = await rig.ask("consumer", pull(subscription=LONG_FILTER, expressionType="SQL92"))
        assert response.ext["nextBeginOffset"] == "2"


async def test_a_long_report_does_not_wait_for_all_those_of_another_user(tmp_path: Path) -> None:
    report = Request(Code.GET_TOPIC_STATS_INFO, {"topic": WIDE})
    async with with_wide_topic(tmp_path) as rig:
        stream, reader, frames = await rig.cluster.env.net.dial(*rig.broker().config.listen), FrameReader(), []
        requests = [await rig.signed(who, report) for who in ["viewer"] * 10 + ["root"]]
        for number, request in enumerate(requests):
            request.opaque = number
        await stream.send_parts([b"".join(map(encode_command, requests))])
        while len(frames) < len(requests):
            frames += map(decode_frame, reader.parse(await stream.receive_some()))
        assert [each.opaque for each in frames].index(10) < 3


@pytest.mark.parametrize("one_step_bytes", [0, 1 << 20])
async def test_a_paused_heartbeat_does_not_undo_a_later_unregistration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, one_step_bytes: int
) -> None:
    monkeypatch.setattr("broker.remoting.responses._ONE_STEP_BYTES", one_step_bytes)
    groups = {f"g{number}": [T] for number in range(PART_CALLS + 1)}
    leave = Request(Code.UNREGISTER_CLIENT, {"clientID": "c", "consumerGroup": f"g{PART_CALLS}", "producerGroup": "P"})
    async with with_wide_topic(tmp_path) as rig:
        stream, reader, frames = await rig.cluster.env.net.dial(*rig.broker().config.listen), FrameReader(), []
        requests = [await rig.signed("root", each) for each in (heartbeat("c", groups, "P"), leave)]
        await stream.send_parts([b"".join(map(encode_command, requests))])
        while sum(each.code == ResponseCode.SUCCESS for each in frames) < len(requests):
            frames += map(decode_frame, reader.parse(await stream.receive_some()))
        assert rig.broker().clients.groups_of_topic(T) == list(groups)[:-1]
        assert not rig.broker().clients.producers("P")


@pytest.mark.parametrize("awaited", ["memory", "rate"])
async def test_throttled_pops_are_retried_in_steps(tmp_path: Path, awaited: str) -> None:
    async with with_wide_topic(tmp_path) as rig:
        pops, waits = rig.broker().pops, rig.broker().pop_waits
        pops._rates.of = lambda _group: 1_000
        with patch.object(waits, "retry") as retry, at_most_per_pass(2, waits, "retry"):
            with patch.object(pops.memory, "_has_room", return_value=False):
                for number in range(20):
                    if awaited == "memory":
                        pops.memory.admits("", (G, WIDE, number), 1)
                    else:
                        pops._rates.allowance(G)
                        pops._rates.wait(G, number, waits.retry)
            await wait_until(lambda: retry.call_count == 20)


async def test_messages_in_many_queues_search_the_waiting_pops_once(tmp_path: Path) -> None:
    async with with_wide_topic(tmp_path) as rig:
        rig.in_background("root", pop(WIDE, pollTime=20_000))
        await wait_until(lambda: len(rig.broker().pop_waits))
        stream = await rig.cluster.env.net.dial(*rig.broker().config.listen)
        sends = [encode_command(await rig.signed("root", send(WIDE, e=number))) for number in range(1, 20)]
        with at_most_per_pass(3, rig.broker().pop_waits, "_keys_of"):
            await stream.send_parts([b"".join(sends)])
            await stream.receive_some()


@needs_extension
@pytest.mark.parametrize(("limit", "count", "keys"), [("SLOW_BATCH_MESSAGES", 16, 1), ("SLOW_BATCH_VALUES", 2, 7)])
async def test_a_batch_that_misses_the_fast_path_has_a_limit(tmp_path: Path, monkeypatch, limit, count, keys) -> None:
    def batch(count: int, name: str = "POP_CK"):
        properties = f"{name}\x011\x02KEYS\x01{' '.join('k' * keys)}\x02".encode()
        return send(body=encode_batch_item(0, bytes(20_000), properties) * count, m=True)

    monkeypatch.setattr(f"broker.produce.plain.{limit}", 16)
    async with secured(tmp_path) as rig:
        await rig.ok("producer", batch(count))
        await rig.ok("producer", batch(count + 1, "usual"))
        assert "send it in parts" in (await rig.ask("producer", batch(count + 1))).remark
        assert rig.broker().state.queues.max_offset(T, 0) == 1 + 2 * count + 1


async def test_a_batch_has_a_limit_on_its_keys_on_either_path(tmp_path: Path) -> None:
    item = encode_batch_item(0, b" " * 4_096, b"KEYS\x01" + b"k " * 4_095 + b"k\x02")
    async with secured(tmp_path) as rig:
        await rig.ok("producer", send(body=item * (BATCH_VALUES // 4_096), m=True))
        assert "keys" in (await rig.ask("producer", send(body=item * (BATCH_VALUES // 4_096 + 1), m=True))).remark


def test_a_property_takes_one_search_however_many_names_end_like_it() -> None:
    class Counted(bytes):
        def rfind(self, *arguments):
            searches.append(arguments)
            return super().rfind(*arguments)

    searches, similar = [], b"ak\x01other\x02" * 1_000
    assert [find_property(Counted(each + similar), b"k\x01") for each in (b"k\x01v\x02", b"")] == [b"v", None]
    assert len(searches) == 2
