"""A user who fills a table to its limit leaves a share of it to the others."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from broker.access.catalog import OFFSET_BYTES
from broker.consume.sessions import Report
from broker.pop.revive import PopReviver
from broker.produce.due_loads import DueLoads
from broker.remoting.query import FORWARDED_VIEW_BYTES
from broker.shares import KeyedShares, Reserve, Shares
from broker.state.proposer import Proposer
from broker.state.reader import MessageReader
from broker.state.topics import HALF_TOPIC
from broker.timers.delay_service import DelayService
from broker.transactions.checkback import CheckBackScheduler
from dledger.driver.applier import Applier
from dledger.driver.leader import Leadership
from dledger.errors import Overloaded
from quorate._limits import SQL92_SEARCHES
from quorate.access.config import AccessMode
from quorate.access.control import Principal
from quorate.grpc import messages as pb
from quorate.remoting.codes import SCHEDULE_TOPIC, RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_command
from quorate.remoting.message_codec import encode_batch_item
from tests.support.broker.processor_rig import position_of
from tests.support.broker.secured import (
    REPLY_TOPIC,
    G,
    H,
    Request,
    Secured,
    T,
    U,
    commit,
    create_group,
    create_topic,
    end_transaction,
    heartbeat,
    pop,
    pull,
    secured,
    send,
    user,
)
from tests.support.env import wait_until
from tests.support.grpc.rig import NAME_SERVER, grpc_rig, headers_of, receive_request, send_request, status_in

LIMIT = 16


def test_the_first_user_gets_the_limit_and_each_newcomer_half_of_the_remaining_reserve() -> None:
    shares = Shares()
    for name in ("first", "", "second", "third", "first"):
        while shares.room(name, 800):
            shares.add(name, 1)
    assert shares.by_user == {"first": 800, "second": 100, "third": 50}


@pytest.mark.parametrize("small", [0, 1, 399, 799, 800])
@pytest.mark.parametrize("large", [2, 201, 400, 10_000])
def test_large_requests_of_one_user_leave_the_reserve_to_a_newcomers_request_of_any_size(small, large) -> None:
    shares = Shares()
    shares.add("first", small)
    while charged := shares.charge_for("first", large, 800):
        shares.add("first", charged)
    assert 400 <= shares.total <= 800
    assert shares.charge_for("second", large, 800) == min(large, 400)


def test_rows_count_for_the_last_user_of_their_key_until_they_have_gone() -> None:
    shares: KeyedShares[str] = KeyedShares()
    shares.count(G, 5)
    shares.claim(G, "former")
    shares.claim(G, "present")
    shares.claim(H, "idle")
    assert (shares.total, shares.by_user) == (5, {"present": 5})
    shares.count(G, -5)
    assert not any(vars(shares).values())


async def accepted(rig: Secured, request: Callable[[int], Request], who: str = "root") -> int:
    """Return how many requests of one user succeed, of twice as many as the limit."""
    return [(await rig.ask(who, request(n))).code for n in range(2 * LIMIT)].count(ResponseCode.SUCCESS)


async def test_pops_in_flight_leave_a_share_also_under_a_new_leader(tmp_path: Path) -> None:
    async with secured(tmp_path, max_popped=LIMIT) as rig:
        await accepted(rig, lambda _n: send())
        assert await accepted(rig, lambda _n: pop()) == LIMIT
        await rig.cluster.kill(rig.leader)
        await rig.find_leader()
        assert not await accepted(rig, lambda n: pop(group=f"{G}{n or ''}"))
        await rig.ok("other", pop(U, H))


@pytest.mark.parametrize("table", ["long_poll", "pop_waits"])
async def test_waiting_polls_leave_a_share_and_end_with_their_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, table: str
) -> None:
    def poll(topic: str, group: str) -> Request:
        waiting_pull = pull(topic, group, queueOffset=1, sysFlag=6, suspendTimeoutMillis=20_000)
        return waiting_pull if table == "long_poll" else pop(topic, group, pollTime=20_000, exp="absent")

    monkeypatch.setattr(f"broker.consume.{table}.WAITING_POLLS", LIMIT)
    async with secured(tmp_path) as rig:
        waiting = getattr(rig.broker(), table)
        responses = [rig.in_background("consumer", poll(T, G)) for _ in range(2 * LIMIT)]
        await wait_until(lambda: sum(map(len, responses)) == len(waiting) == LIMIT)
        rig.in_background("other", poll(U, H))
        await wait_until(lambda: len(waiting) == LIMIT + 1)
        del rig.users["consumer"]
        rig.set_users()
        assert len(waiting) <= 1


async def test_request_modes_leave_a_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def mode(topic: str, group: str) -> Request:
        body = {"topic": topic, "consumerGroup": group, "mode": "POP"}
        return Request(RequestCode.SET_MESSAGE_REQUEST_MODE, body=body)

    monkeypatch.setattr("broker.pop.service.REQUEST_MODES", LIMIT)
    async with secured(tmp_path) as rig:
        assert await accepted(rig, lambda n: mode(T, f"{G}{n}")) == LIMIT
        await rig.ok("other", mode(U, H))


async def test_members_leave_a_share_and_end_with_their_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate._limits.CLIENT_TABLE_BYTES", 1_000 * LIMIT)
    async with secured(tmp_path) as rig:
        assert 0 < await accepted(rig, lambda n: heartbeat("busy", {f"{G}{n}": [T]}, f"P{n}")) < LIMIT
        await rig.ok("other", heartbeat("quiet", {H: [U]}), via="own")
        del rig.users["root"]
        rig.set_users()
        assert list(rig.broker().clients.shares.by_user) == ["other"]


async def test_grpc_sessions_leave_a_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def register(user: str, number: int) -> bool:
        report = Report(f"{user}{number}", "JAVA", ("127.0.0.1", 1), user)
        return rig.broker().sessions.heartbeat(report, Principal(user, "127.0.0.1"), None) is None

    monkeypatch.setattr("broker.consume.sessions.GRPC_SESSIONS_BYTES", 1_100 * LIMIT)
    async with secured(tmp_path) as rig:
        assert sum(register("root", number) for number in range(2 * LIMIT)) == LIMIT
        assert register("other", 0)


async def test_parked_sends_leave_a_share(tmp_path: Path) -> None:
    async with secured(tmp_path, max_parked_sends=LIMIT) as rig:
        for name in set(rig.cluster.nodes) - {rig.leader}:
            await rig.cluster.kill(name)
        responses = [rig.in_background("root", send("new")) for _ in range(LIMIT + 1)]
        await wait_until(lambda: any(responses))
        assert [each.code for one in responses for each in one] == [ResponseCode.SYSTEM_BUSY]
        assert (await rig.ask("topic-owner", send(f"{T}-new"))).code == ResponseCode.SERVICE_NOT_AVAILABLE


async def test_windows_leave_a_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def commit(user: str, topic: str, group: str, rows: int) -> str:
        queue = {"topic": topic, "brokerName": "broker-a", "queueId": 0}
        lock = {"consumerGroup": group, "clientId": user, "mqSet": [queue]}
        ext = {**queue, "consumerGroup": group, "clientID": user, "writer": "w", "startOffset": 0, "serial": rows}
        await rig.ok(user, Request(RequestCode.LOCK_BATCH_MQ, body=lock))
        await rig.ok(user, Request(RequestCode.OPEN_WINDOW, ext))
        window = {"end": 0, "retries": [[offset, 1, 0] for offset in range(rows)]}
        return (await rig.ok(user, Request(RequestCode.COMMIT_WINDOW, ext, window))).ext["outcome"]

    monkeypatch.setattr("broker.consume.windows.WINDOW_ROWS", LIMIT)
    async with secured(tmp_path) as rig:
        assert await commit("consumer", T, G, LIMIT) == await commit("other", U, H, 1) == "stored"
        assert await commit("consumer", T, G, LIMIT + 1) == "offset only"


async def test_empty_windows_leave_a_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def is_opened(user: str, topic: str, group: str) -> bool:
        await rig.ok(user, create_group(group))
        queue = {"topic": topic, "brokerName": "broker-a", "queueId": 0}
        lock = {"consumerGroup": group, "clientId": user, "mqSet": [queue]}
        await rig.ok(user, Request(RequestCode.LOCK_BATCH_MQ, body=lock))
        ext = {**queue, "consumerGroup": group, "clientID": user, "writer": "w", "startOffset": 0}
        return (await rig.ask(user, Request(RequestCode.OPEN_WINDOW, ext))).code == ResponseCode.SUCCESS

    monkeypatch.setattr("broker.consume.windows.WINDOWS", LIMIT)
    async with secured(tmp_path) as rig:
        assert sum([await is_opened("root", T, f"g{number}") for number in range(2 * LIMIT)]) == LIMIT
        assert await is_opened("root", T, "g0") and await is_opened("other", U, H)
        await rig.ok("root", Request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": T}))
        assert await is_opened("root", U, G)


def test_a_new_process_admits_only_half_of_what_is_left_of_a_reserve() -> None:
    reserve, total = Reserve(), 900
    while reserve.take("first", 800, total, lambda: True, total=total):
        total += 1
    assert total == 950
    assert not reserve.take("", 800, total, lambda: True, total=total)


async def test_open_transactions_leave_a_share_that_a_commit_returns(tmp_path: Path) -> None:
    async with secured(tmp_path, max_transactions=LIMIT) as rig:
        assert await accepted(rig, lambda _n: send(T, "TRAN_MSG\x01true\x02", f=4)) == LIMIT + 2
        for _ in range(LIMIT):
            await rig.ok("other", end_transaction(await rig.half(U, "other")))


async def test_deleting_a_topic_ends_its_open_transactions(tmp_path: Path) -> None:
    async with secured(tmp_path, transaction_check_interval_ms=1_000, transaction_timeout_ms=1_000) as rig:
        state = rig.broker().state
        for topic in (U, T):
            await rig.half(topic)
        await rig.ok("root", Request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": T}))
        await wait_until(lambda: list(state.transactions.open_before(state.queues.max_offset(HALF_TOPIC, 0))) == [0])


async def test_recalls_leave_a_share(tmp_path: Path) -> None:
    async def is_recalled(who: str, topic: str, properties: str = "") -> bool:
        sent = await rig.ok(who, send(topic, f"TIMER_DELAY_SEC\x013600\x02{properties}"))
        ext = {"topic": topic, "recallHandle": sent.ext["recallHandle"]}
        return (await rig.ask(who, Request(RequestCode.RECALL_MESSAGE, ext))).code == ResponseCode.SUCCESS

    async with secured(tmp_path, max_recalled=LIMIT) as rig:
        assert not await is_recalled("producer", T, f"UNIQ_KEY\x01{'k' * 30_000}\x02")
        assert not await is_recalled("producer", T, f"UNIQ_KEY\x01{'é' * 200}\x02")
        assert sum([await is_recalled("producer", T) for _ in range(2 * LIMIT)]) == LIMIT + 2
        assert await is_recalled("other", U)


async def test_delayed_messages_leave_a_share(tmp_path: Path) -> None:
    def delayed(topic: str) -> Request:
        return send(topic, "TIMER_DELAY_SEC\x013600\x02", bytes(1_000))

    async with secured(tmp_path) as rig:
        object.__setattr__(rig.broker().config.group, "retention_bytes", 100_000)
        rig.broker().due_times.is_full = True
        assert await accepted(rig, lambda _n: delayed(T), "producer") == 9
        await rig.ok("other", delayed(U))


@pytest.mark.parametrize(
    "adding",
    [lambda n: send(f"{T}{n}"), lambda n: create_topic(f"{T}{n}"), lambda n: pop(T, f"{G}{n}")],
    ids=["send", "create", "pop"],
)
async def test_new_topics_and_groups_leave_a_share(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, adding: Callable[[int], Request]
) -> None:
    monkeypatch.setattr("broker.access.catalog.CATALOG_BYTES", 300_000)
    monkeypatch.setattr("broker.access.catalog.MEASURE_S", 0)
    async with secured(tmp_path) as rig:
        rig.set_users(user("tenant", f"All Topic:{T}*", f"All Group:{G}*"))
        responses = [await rig.ask("tenant", adding(n)) for n in range(300)]
        assert responses[50].code == ResponseCode.SUCCESS
        assert "CATALOG_BYTES" in responses[-1].remark
        await rig.ok("tenant", send())
        await rig.ok("other", commit(U, H))
        await rig.ok("topic-owner", send(f"{T}-new"))
        await rig.ok("root", adding(299))


@pytest.mark.parametrize("kind", ["pop", "pull", "pull from a follower"])
async def test_stored_filters_leave_a_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    monkeypatch.setattr("broker.access.catalog.CATALOG_BYTES", 300_000)
    monkeypatch.setattr("broker.access.catalog.MEASURE_S", 0)
    jobs, groups = f"{T}-jobs", [f"{G}-{number}" for number in range(60)]
    async with secured(tmp_path) as rig:
        rig.set_users(*(user(name, f"All Topic:{T}*", f"All Group:{G}*") for name in ("tenant", "second")))
        work_queue = create_topic(jobs)
        await rig.ok("root", work_queue._replace(ext={**work_queue.ext, "attributes": "+work.queue=true"}))
        for group in groups:
            await rig.ok("root", create_group(group))
            await rig.ok("root", commit(jobs, group))
        await rig.settle()
        table, at = rig.broker().state.tables.task_readers, rig.follower if "follower" in kind else ""

        async def read(who: str, group: str) -> str:
            tag = "t" * 10_000
            request = pop(jobs, group, exp=tag) if kind == "pop" else pull(jobs, group, subscription=tag)
            return (await rig.ask(who, request, at)).remark or ""

        remarks = [await read("tenant", group) for group in groups[1:]]
        assert at or "CATALOG_BYTES" in remarks[-1]
        await rig.settle()
        assert 100_000 <= table.filter_bytes <= 300_000
        assert "CATALOG_BYTES" not in await read("tenant", groups[1])
        stored = table.filter_bytes
        await read("second", groups[0])
        await wait_until(lambda: table.filter_bytes >= stored + 10_000)

        table.restore(table.snapshot())
        table._group_deleted(0, groups[0], True, 0)
        assert table.filter_bytes == stored
        await rig.ok("root", Request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": jobs}))
        assert table.filter_bytes == 0


async def test_the_records_of_passed_tasks_leave_a_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def as_work_queue(topic: str) -> Request:
        return create_topic(topic)._replace(ext={**create_topic(topic).ext, "attributes": "+work.queue=true"})

    async def commit_in_turn(who: str, group: str) -> None:
        for via in "ab":
            await rig.ask(who, pull(jobs, group, subscription=via * 10_000, maxMsgNums=1), via=via)
        for offset in range(1, 31):
            await rig.ok(who, commit(jobs, group, offset), via="ab"[offset % 2])
        await rig.settle()

    monkeypatch.setattr("broker.access.catalog.CATALOG_BYTES", 200_000)
    monkeypatch.setattr("broker.access.catalog.MEASURE_S", 0)
    jobs, plain, groups = f"{T}-jobs", f"{T}-plain", [f"{G}-{number}" for number in range(3)]
    async with secured(tmp_path) as rig:
        rig.set_users(*(user(name, f"All Topic:{T}*", f"All Group:{G}*") for name in ("tenant", "second")))
        table = rig.broker().state.tables.task_readers
        for request in as_work_queue(jobs), create_topic(plain), *map(create_group, groups), *[send(jobs)] * 40:
            await rig.ok("root", request)
        for request in (commit(topic, group) for topic in (jobs, plain) for group in groups):
            await rig.ok("root", request)
        await commit_in_turn("tenant", groups[0])
        assert 50_000 < table.credit_bytes < 200_000
        for group in groups[1:]:
            await commit_in_turn("tenant", group)
        assert table.credit_bytes < 200_000 and len(table._credits[jobs][groups[-1]][0]) < 10
        fields = {"topic": jobs, "group": groups[0], "timestamp": -1, "isForce": True}
        reset = Request(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, fields)
        for request in reset, as_work_queue(plain):
            assert "CATALOG_BYTES" in (await rig.ask("tenant", request)).remark
        for _ in range(20):  # one that adds nothing takes nothing
            await rig.ok("second", reset)
        await rig.ok("second", as_work_queue(plain))


async def test_the_record_of_deleted_topics_counts_towards_the_catalog(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.access.catalog.CATALOG_BYTES", 1_000_000)
    monkeypatch.setattr("broker.access.catalog.MEASURE_S", 0)
    async with secured(tmp_path) as rig:
        former, catalog = rig.broker().state.offsets.former, rig.broker().access._catalog
        assert not catalog.is_full()
        former.add(T, {G: set(range(65_535))})
        assert catalog.is_full()
        former.remove_group(G)
        assert not catalog.is_full()


@pytest.mark.parametrize("how", ["one heartbeat", "one commit each", "widening"])
async def test_offsets_count_towards_the_catalog_before_they_are_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setattr("broker.access.catalog.CATALOG_BYTES", 1_000_000)
    topics, width = [f"{T}-{number}" for number in range(20)], 2_000

    def resize(topic: str, queues: int) -> Request:
        request = create_topic(topic)
        fields = {"readQueueNums": queues, "writeQueueNums": queues}
        return request._replace(ext=request.ext | fields | {"attributes": "+hold.unread=true"})

    async with secured(tmp_path) as rig:
        rig.set_users(user("tenant", f"All Topic:{T}*", f"All Group:{G}*"))
        for topic in topics:
            await rig.ok("tenant", resize(topic, 1 if how == "widening" else width))
        if how == "one heartbeat":
            requests = [heartbeat("c", {G: topics})]
        elif how == "one commit each":
            requests = [commit(topic, G) for topic in topics]
        else:
            await rig.ok("tenant", heartbeat("c", {G: topics}))
            await rig.settle()
            requests = [resize(topic, width) for topic in topics]
        remarks = [(await rig.ask("tenant", request)).remark or "" for request in requests]
        assert "CATALOG_BYTES" in remarks[-1]
        await rig.settle()
        offsets = rig.broker().state.offsets
        assert offsets.count() <= offsets.capacity <= 1.25 * 1_000_000 / OFFSET_BYTES
        await rig.ok("other", commit(U, H))

        capacity = offsets.capacity
        offsets.restore(list(offsets.snapshot()))
        assert offsets.capacity == capacity
        await rig.ok("root", Request(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": G, "cleanOffset": True}))
        await rig.ok("root", Request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": U}))
        assert offsets.capacity == 0


@pytest.mark.parametrize("how", ["create", "list", "widen", "send", "retry queues"])
async def test_empty_queues_leave_a_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.RAFT_GROUP_QUEUES", limit := 8_000)
    names, wide = [f"{T}-{number}" for number in range(30)], {"readQueueNums": 500, "writeQueueNums": 500}

    def changed(request: Request, **fields: object) -> Request:
        return request._replace(ext=request.ext | fields)

    async with secured(tmp_path) as rig:
        rig.set_users(*(user(name, f"All Topic:{T}*", f"All Group:{G}*") for name in ("tenant", "second")))
        requests = [changed(create_topic(name), **wide) for name in names]
        if how == "list":
            body = {"topicConfigList": [{"topicName": name, **wide} for name in names]}
            requests = [Request(RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, {}, json.dumps(body).encode())]
        elif how == "widen":
            requests = [*map(create_topic, names), *requests]
        elif how == "send":
            await rig.ok("tenant", changed(create_topic(T), **wide, perm=7))
            requests = [changed(send(name), c=T, d=500) for name in names]
        elif how == "retry queues":
            bodies = (json.dumps({"groupName": f"{G}{name}", "retryQueueNums": 500}).encode() for name in names)
            requests = [Request(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, body) for body in bodies]
        responses = [await rig.ask("tenant", request) for request in requests]
        assert "RAFT_GROUP_QUEUES" in responses[-1].remark
        assert how == "list" or responses[0].code == ResponseCode.SUCCESS
        await rig.ok("second", send(f"{T}-new"))
        await rig.ok("root", requests[-1])
        await rig.ok("root", Request(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": f"{T}-new"}))
        topics = rig.broker().state.topics
        assert topics.queue_count == sum(map(topics.width_of, topics.committed))
        assert how == "list" or topics.queue_count <= 1.25 * limit


async def test_closed_queues_count_while_they_have_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.access.topic_sizes.RAFT_GROUP_QUEUES", limit := 1_600)
    monkeypatch.setattr("broker.access.catalog.MEASURE_S", 0)
    async with secured(tmp_path) as rig:
        rig.set_users(user("tenant", f"All Topic:{T}*"))
        for name in (f"{T}-{number}" for number in range(8)):
            narrow = create_topic(name)
            wide = narrow._replace(ext=narrow.ext | {"readQueueNums": 400, "writeQueueNums": 400})
            if (response := await rig.ask("tenant", wide)).code != ResponseCode.SUCCESS:
                break
            sends = [
                rig.in_background("tenant", send(name)._replace(ext=send(name).ext | {"e": n})) for n in range(400)
            ]
            await wait_until(lambda sends=sends: all(sends))
            await rig.ok("tenant", narrow)
        assert "RAFT_GROUP_QUEUES" in response.remark
        assert 400 <= len(list(rig.broker().state.queues)) <= limit


def reply(client_id: str, number: int = 0) -> Request:
    properties = f"REPLY_TO_CLIENT\x01{client_id}\x02CORRELATION_ID\x01{number}\x02TTL\x0160000\x02"
    return send(REPLY_TOPIC, properties)._replace(code=RequestCode.SEND_REPLY_MESSAGE_V2)


async def test_replies_to_a_hung_requester_leave_a_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.produce.replies.PUSHES_MAX", LIMIT)
    async with secured(tmp_path) as rig:
        hung = await rig.cluster.env.net.dial(*rig.broker().config.listen)
        await hung.send_parts([encode_command(await rig.signed("consumer", heartbeat("hung", {}, "P")))])
        await hung.receive_some()
        await rig.ok("other", heartbeat("well", {}, "P"), via="own")
        responses = [rig.in_background("producer", reply("hung")) for _ in range(2 * LIMIT)]
        await wait_until(lambda: any(responses))
        await rig.ok("producer", reply("well"))


async def test_replies_to_an_absent_requester_leave_a_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.produce.replies.KEPT_MAX", LIMIT)
    async with secured(tmp_path) as rig:
        await accepted(rig, lambda n: reply("gone", n), "producer")
        await rig.ask("root", reply("late"))
        await rig.ok("other", heartbeat("late", {}, "P"), via="own")
        await wait_until(lambda: rig.pushed_to(RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT) == ["own"])


@pytest.mark.parametrize("kind", ["pull", "search", "pop"])
async def test_reads_from_a_slow_disk_leave_a_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    def read(topic: str, group: str) -> Request:
        search = Request(RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, {"topic": topic, "queueId": 0, "timestamp": 1})
        return {"pull": pull(topic, group), "search": search, "pop": pop(topic, group)}[kind]

    def slowly(real: Callable) -> Callable:
        async def call(*arguments: object) -> object:
            await trio.sleep(1)
            return await real(*arguments)

        return call

    monkeypatch.setattr("broker.consume.pull.COLD_JOBS_MAX", LIMIT)
    async with secured(tmp_path) as rig:
        raft, rig.broker().jobs._limit = rig.broker().raft, LIMIT
        for name in ("is_hot", "read", "read_cached", "view"):
            monkeypatch.setattr(raft, name, lambda *_, **__: None)
        for name in ("read_cold", "read_cold_parts"):
            monkeypatch.setattr(raft, name, slowly(getattr(raft, name)))
        responses = [rig.in_background("root", read(T, f"{G}{n}")) for n in range(2 * LIMIT)]
        await wait_until(lambda: any(responses))
        with trio.fail_after(4):
            await rig.ok("other", read(U, H))


@pytest.mark.parametrize("is_transferred", [False, True])
@pytest.mark.parametrize("is_registered", [False, True])
async def test_unseen_resets_displace_none_of_another_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_registered: bool, is_transferred: bool
) -> None:
    def reset(topic: str, group: str) -> Request:
        return Request(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {"topic": topic, "group": group, "timestamp": 0})

    async def reset_many(first: int) -> None:
        for group in (f"{G}{number}" for number in range(first, first + LIMIT)):
            await rig.ok("root", create_group(group))
            await rig.ok("root", reset(T, group))

    monkeypatch.setattr("broker.consume.pending_resets.RESETS_MAX", LIMIT)
    async with secured(tmp_path) as rig:
        await reset_many(0)
        if is_registered:
            await rig.ok("other", heartbeat("running", {H: [U]}))
        await rig.ok("other", reset(U, H))
        await reset_many(LIMIT)
        if is_transferred:
            rig.broker().raft.transfer_leadership(successor := rig.follower)
            await wait_until(lambda: rig.broker(successor).state.is_ready_leader)
            await rig.find_leader()
        stale = pull(U, H, queueOffset=1, commitOffset=1, sysFlag=5)
        assert (await rig.ask("other", stale)).ext["nextBeginOffset"] == "0"
        await rig.settle()
        assert rig.broker().state.offsets.query(H, U, 0) == 0
        assert (await rig.ask("other", pull(U, H))).code == ResponseCode.SUCCESS


async def test_pending_redirects_keep_no_member_from_going_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def change_filter(who: str, topic: str, group: str) -> Command:
        for version, tag in enumerate(["old", "new"], 1):
            subscription = {"topic": topic, "subString": tag, "subVersion": version}
            consumer = {"groupName": group, "subscriptionDataSet": [subscription]}
            await rig.ok(who, Request(RequestCode.HEART_BEAT, body={"clientID": who, "consumerDataSet": [consumer]}))
            response = await rig.ask(who, pull(topic, group, queueOffset=version - 1, subscription=tag))
        return response

    monkeypatch.setattr("broker.consume.pending_resets.RESETS_MAX", LIMIT)
    monkeypatch.setattr("broker.consume.pending_resets.MOVES_MAX", LIMIT)
    async with secured(tmp_path) as rig:
        rig.set_users(*(user(name, f"All Topic:{T}*", f"All Group:{G}*") for name in ("tenant", "second")))
        work_queue = create_topic(jobs := f"{T}-jobs")
        await rig.ok("root", work_queue._replace(ext={**work_queue.ext, "attributes": "+work.queue=true"}))
        await rig.ok("root", send(jobs, "TAGS\x01new\x02", e=0))
        for number, who in enumerate(["second", *["tenant"] * 2 * LIMIT, "second"]):
            assert (await change_filter(who, jobs, f"{G}-{number}")).remark == "OFFSET_RESET"
        resets = rig.broker().offsets.resets
        assert len(resets._offsets) == LIMIT and resets.get(f"{G}-0", jobs, 0) == 0


async def test_a_waiting_pop_keeps_no_filters_of_other_members(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        work_queue = create_topic(jobs := f"{T}-jobs")
        await rig.ok("root", work_queue._replace(ext={**work_queue.ext, "attributes": "+work.queue=true"}))
        for tag in "others", "own":
            await rig.ask("root", pop(jobs, exp=tag))
        pops = rig.broker().pops
        with patch.object(pops, "_park", wraps=pops._park) as park:
            responses = rig.in_background("root", pop(jobs, exp="own", pollTime=15_000))
            await wait_until(lambda: park.called)
        assert park.call_args.args[3].args[0].wanted.sql92._tags == [{b"own"}]
        await rig.ok("root", send(jobs, "TAGS\x01others\x02", b"first", e=0))
        await wait_until(lambda: responses)
        assert (await rig.ok("root", pop(jobs, exp="others"))).body  # the waiting pop has not skipped it


async def test_a_pop_compiles_few_long_filters_of_other_members(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        work_queue = create_topic(jobs := f"{T}-jobs")
        await rig.ok("root", work_queue._replace(ext={**work_queue.ext, "attributes": "+work.queue=true"}))
        expressions = [f"a = '{digit * 8_000}'" for digit in "01234"]
        await rig.ask("root", pop(jobs, exp=expressions[0], expType="SQL92", maxMsgNums=1))
        await rig.ok("root", send(jobs, f"a\x01{'0' * 8_000}\x02", b"later", e=0))
        for expression in expressions[1:]:
            assert not (await rig.ask("root", pop(jobs, exp=expression, expType="SQL92"))).body
        assert sum(len(text) for _kind, text in rig.broker().subscribers.filter_of(G, jobs)) <= 16_384
        assert b"later" in (await rig.ok("root", pop(jobs, exp=expressions[0], expType="SQL92"))).body


async def test_a_hung_requester_on_a_follower_leaves_a_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.produce.replies.PUSHES_MAX", LIMIT)
    async with secured(tmp_path) as rig:
        hung = await rig.cluster.env.net.dial(*rig.broker(rig.follower).config.listen)
        await hung.send_parts([encode_command(await rig.signed("consumer", heartbeat("hung", {}, "P")))])
        await hung.receive_some()
        await rig.ok("other", heartbeat("well", {}, "P"), rig.follower, via="own")
        await rig.ask("producer", reply("hung"))
        responses = [rig.in_background("producer", reply("hung")) for _ in range(2 * LIMIT)]
        await wait_until(lambda: any(responses))
        await rig.ok("producer", reply("well"))


@pytest.mark.parametrize(
    "limit",
    [
        "jobs",
        "unsigned jobs",
        "broker.grpc.routes.WAITING_MAX",
        "broker.grpc.relayed.OPEN_MAX",
        "broker.grpc.other_groups.GROUPS_MAX",
        "namesrv.access_point.GRPC_RELAYED_WAITS",
    ],
)
async def test_waiting_grpc_calls_leave_a_share(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    async def is_rejected(who: str, numbers: range) -> bool:
        client = await rig.connect(NAME_SERVER if "relayed" in limit.lower() else "", headers_of(who) if who else None)
        for number in numbers:
            if limit.endswith(("jobs", "WAITING_MAX")):
                call = client.start("QueryRoute", pb.QueryRouteRequest(topic={"name": f"t{number}"}), timeout=30)
            else:
                request = receive_request(broker=f"b{number}" if "GROUPS" in limit else "broker-a")
                call = client.start("ReceiveMessage", request, timeout=30)
            with trio.move_on_after(0.05):
                assert status_in(await call.responses()).code == pb.Code.TOO_MANY_REQUESTS
                return True
        return False

    if "jobs" not in limit:
        monkeypatch.setattr(limit, LIMIT)
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        await rig.receive(who="root")
        broker = rig.broker()
        broker.registration.route = broker.registration.members_of = lambda _name: trio.Event().wait()
        if "jobs" in limit:
            broker.jobs._limit = LIMIT
        assert await is_rejected("" if "unsigned" in limit else "root", range(1, 2 * LIMIT))
        assert not await is_rejected("consumer", range(1))


def send_back(group: str, sent: Command) -> Request:
    return Request(RequestCode.CONSUMER_SEND_MSG_BACK, {"group": group, "offset": position_of(sent), "delayLevel": 3})


@pytest.mark.parametrize("via", ["leader", "follower"])
@pytest.mark.parametrize(("messages", "stored"), [(1, 4 * LIMIT + 1 + LIMIT // 2), (4 * LIMIT, 4)])
async def test_an_overloaded_log_leaves_a_share(tmp_path: Path, monkeypatch, via, messages, stored) -> None:
    batch = send(body=encode_batch_item(0, b"x", b"") * messages, m=True)
    async with secured(tmp_path, group={"waiting_records_max": 4 * LIMIT}) as rig:
        at, apply = getattr(rig, via), Applier.apply
        first, second = [await rig.ok("other", send(U), at, "own") for _ in range(2)]
        requests = send(U), pop(U, H), send_back(H, first)
        await rig.ok("other", send_back(H, second))
        await rig.ok("other", commit(U, H))
        await rig.settle()
        monkeypatch.setattr(Applier, "apply", lambda *_, **__: False)
        flood = []
        while not any(flood):
            flood.append(rig.in_background("producer", batch, at))
            await trio.sleep(0.001)
        others = [rig.in_background("other", each, at, "own") for each in requests]
        await wait_until(lambda: rig.broker().state.log_reserve.shares.by_user.get("other") or all(others))
        monkeypatch.setattr(Applier, "apply", apply)
        await wait_until(lambda: all(others) and all(flood))
        assert [each[0].code for each in others] == [ResponseCode.SUCCESS] * len(requests)
        assert [each[0].code for each in flood].count(ResponseCode.SUCCESS) == stored
        assert not rig.broker().state.log_reserve.shares.total


async def test_each_user_has_a_quota_of_messages_that_are_due_in_one_second(tmp_path: Path) -> None:
    def due(topic: str, after_s: int, body: bytes = b"x") -> Request:
        return send(topic, f"TIMER_DELIVER_MS\x01{(now_s + after_s) * 1_000 + 500}\x02", body)

    async with secured(tmp_path, user_due_per_second=LIMIT) as rig:
        now_s = rig.cluster.env.clock.wall_ms() // 1_000
        assert await accepted(rig, lambda _n: due(T, 60)) == LIMIT
        assert "user_due_per_second" in (await rig.ask("root", due(T, 60))).remark
        assert await accepted(rig, lambda _n: due(T, 61, bytes(3 * 1_024))) == LIMIT // 4
        assert await accepted(rig, lambda _n: due(U, 60), "other") == LIMIT
        keys = f"KEYS\x01{'k ' * 16}\x02TIMER_DELIVER_MS\x01{(now_s + 62) * 1_000 + 500}\x02"
        assert await accepted(rig, lambda _n: send(T, keys)) == LIMIT // 2
        many = "".join(f"p{n}\x01v\x02" for n in range(24)) + f"TIMER_DELIVER_MS\x01{(now_s + 63) * 1_000 + 500}\x02"
        assert await accepted(rig, lambda _n: send(T, many)) == LIMIT // 4
        assert not await accepted(rig, lambda _n: send(T, f"TIMER_DELIVER_MS\x01{(now_s + 60) * 1_000 + 490}\x02"))
        spread = f"TIMER_DELIVER_MS\x01{(now_s + 64) * 1_000 + 500}\x02"
        assert await accepted(rig, lambda n: send(f"new{n}", spread, c="TBW102")) == 1 + LIMIT // 5
        wide = {**create_topic(T).ext, "readQueueNums": 1_024, "writeQueueNums": 1_024}
        await rig.ok("root", Request(RequestCode.UPDATE_AND_CREATE_TOPIC, wide))
        anywhere = f"TIMER_DELIVER_MS\x01{(now_s + 66) * 1_000 + 500}\x02"
        assert await accepted(rig, lambda _n: send(T, anywhere, e=-1)) == 1 + LIMIT // 5
        for delay in ("DELAY\x011\x02", "TIMER_DELAY_MS\x01500\x02"):
            assert "remove the delay" in (await rig.ask("root", send(T, f"TRAN_MSG\x01true\x02{delay}", f=4))).remark


@pytest.mark.parametrize(
    ("delay_s", "gap_s", "nbytes", "count"),
    [(600, 1.1, 70_000, 3), (600, 1.1, 1, LIMIT), (29, 1.1, 70_000, LIMIT), (600, 0, 70_000, LIMIT)],
    ids=["scattered", "adjacent", "still cached", "sent together"],
)
async def test_the_quota_counts_the_disk_reads_of_scattered_messages(tmp_path: Path, delay_s, gap_s, nbytes, count):
    async with secured(tmp_path, user_due_per_second=LIMIT) as rig:
        timer = send(T, f"TIMER_DELIVER_MS\x01{rig.cluster.env.clock.wall_ms() + delay_s * 1_000}\x02")
        for _ in range(count):
            await rig.ok("root", timer)
            await rig.ok("other", send(U, body=bytes(nbytes)))
            await trio.sleep(gap_s)
        assert "user_due_per_second" in (await rig.ask("root", timer)).remark


@pytest.mark.parametrize("delay", ["TIMER_DELAY_SEC\x019\x02", "DELAY\x013\x02"])
async def test_a_delayed_message_is_stored_in_a_small_entry(tmp_path: Path, delay: str) -> None:
    async with secured(tmp_path, user_due_per_second=LIMIT) as rig:
        state = rig.broker().state
        with patch.object(state.raft, "reserve_in_small_entry", wraps=state.raft.reserve_in_small_entry) as reserve:
            await rig.ok("root", send(T))
            await rig.ok("root", send(T, delay))
        assert reserve.call_count == 1


async def test_a_send_that_ends_the_open_batch_of_a_full_log_gets_the_reserve(tmp_path: Path, monkeypatch) -> None:
    async with secured(tmp_path, group={"uncommitted_bytes_max": 8 << 20, "segment_bytes": 64 << 20}) as rig:
        await rig.ok("other", send(U))
        raft = rig.broker().raft

        async def add(who: str, request: Request) -> list[Command]:
            end, response = raft._batch.end_position, rig.in_background(who, request)
            await wait_until(lambda: response or raft._batch.end_position > end)
            return response

        with monkeypatch.context() as held:
            held.setattr(Applier, "apply", lambda *_, **__: False)
            for _ in range(4):
                await add("producer", send(T, body=bytes((2 << 20) - 10_000)))
            held.setattr(Leadership, "is_collecting", lambda _: True)
            await add("producer", send(T, body=bytes(100_000)))
            delayed = await add("other", send(U, "DELAY\x013\x02"))
        raft.schedule_iteration()
        await wait_until(lambda: delayed)
        assert delayed[0].code == ResponseCode.SUCCESS


async def test_uncommitted_keys_count_as_load_of_the_log(tmp_path: Path, monkeypatch) -> None:
    async with secured(tmp_path, group={"uncommitted_bytes_max": 8 << 20, "segment_bytes": 64 << 20}) as rig:
        raft, responses = rig.broker().raft, []
        with monkeypatch.context() as held:
            held.setattr(Applier, "apply", lambda *_, **__: False)
            for is_overloaded in (False, False, True):
                end = raft._batch.end_position
                responses.append(rig.in_background("producer", send(T, f"KEYS\x01{'k ' * 15_000}\x02")))
                await wait_until(lambda end=end: raft._batch.end_position > end)
                assert raft.is_overloaded is is_overloaded
            more = [rig.in_background("producer", send(T, f"KEYS\x01{'k ' * 15_000}\x02")) for _ in range(3)]
            await wait_until(lambda: any(more))
            assert [each.code for each in max(more, key=len)] == [ResponseCode.SYSTEM_BUSY]
        raft.schedule_iteration()
        await wait_until(lambda: all(responses))
        assert not raft.is_overloaded


async def test_delay_levels_count_and_further_retries_take_the_next_level(tmp_path: Path) -> None:
    async with secured(tmp_path, user_due_per_second=LIMIT) as rig:
        clock, queues = rig.cluster.env.clock, rig.broker().state.queues
        await trio.sleep(1 - clock.wall_ms() % 1_000 / 1_000)
        assert await accepted(rig, lambda _n: send(T, "DELAY\x013\x02")) == LIMIT
        await rig.ok("root", send_back(G, await rig.ok("root", send())))
        assert [queues.max_offset(SCHEDULE_TOPIC, queue) for queue in (2, 3)] == [LIMIT, 1]


async def test_a_send_that_waits_for_its_topic_has_a_share_of_an_overloaded_log(tmp_path: Path, monkeypatch) -> None:
    async with secured(tmp_path) as rig:
        monkeypatch.setattr(Leadership, "check_capacity", lambda _: Overloaded("full"))
        await rig.ok("root", send("new", c="TBW102"))


@pytest.mark.parametrize("pages", [0, 4, 1_000])
def test_a_full_second_is_remembered_among_many_heavier_ones(monkeypatch, pages: int) -> None:
    def admit(delay_s: int, cost: int, now_s: int = 0, user: str = "careless") -> bool:
        return loads.admit(user, LIMIT, now_s * 1_000, delay_s * 1_000, cost, None, 0)

    monkeypatch.setattr("broker.produce.due_loads.PAGES_MAX", pages)
    loads = DueLoads()
    assert admit(6_000, LIMIT - 1)
    for number in range(500):
        admit(10_000 + 40 * number, 1_000)
    assert len(loads._pages) <= pages + 10
    assert all(admit(5, LIMIT, now_s=32 * number) for number in range(3))
    assert [admit(5_900, 1, now_s=100), admit(5_900, 1, now_s=100)] == [True, False]
    assert admit(5_900, 1, now_s=100, user="other")
    assert admit(1, 1, now_s=40_000) and len(loads._pages) == loads._shares.total == 1


@pytest.mark.parametrize(("topics", "who", "own_topic"), [(1, "root", f"{T}-own"), (1, "other", U), (64, "other", U)])
async def test_check_backs_keep_their_interval_beside_a_backlog(
    tmp_path: Path, monkeypatch, topics: int, who: str, own_topic: str
) -> None:
    monkeypatch.setattr("broker.transactions.checkback.STEP", 2)
    interval_s, backlog, send_check_backs = 2, 64, CheckBackScheduler._next_check

    async def send_slowly(*arguments):
        await trio.sleep(interval_s / 16)  # the backlog takes four intervals
        return await send_check_backs(*arguments)

    def asked() -> list[int]:
        return [int(request.ext["tranStateTableOffset"]) for _via, request in rig.pushed]

    monkeypatch.setattr(CheckBackScheduler, "_next_check", send_slowly)
    async with secured(tmp_path, transaction_check_interval_ms=interval_s * 1000, transaction_timeout_ms=100) as rig:
        names = [f"{T}-{number}" for number in range(topics)]
        for name in [*names, own_topic]:
            await rig.ok("root", create_topic(name))
        await rig.ok("root", heartbeat("client", {}, "PG"))
        for name in names * (backlog // topics):
            await rig.half(name, "topic-owner")
        await wait_until(asked)
        await rig.half(own_topic, who)
        times = []
        for count in range(1, 7):
            await wait_until(lambda count=count: asked().count(backlog) == count, limit=1.5 * interval_s)
            times.append(trio.current_time())
        assert times[-1] - times[0] == pytest.approx(5 * interval_s, rel=0.25)
        # Each round continues where the last one was cut short.
        await wait_until(lambda: len(set(asked())) > backlog, limit=2 * interval_s)


async def test_a_follower_sends_relayed_check_backs_in_turns_and_once(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        for _ in range(20):
            await rig.half(T, "topic-owner")
        await rig.half(U, "other")
        await rig.settle()
        follower = rig.cluster.nodes[rig.follower].broker.check_backs
        with patch.object(follower, "send", return_value=False) as sent:
            rig.broker().check_backs.relay([(transaction, 1) for transaction in [*range(20), *range(21)]])
            await wait_until(lambda: sent.call_count >= 21)
        assert [call.args[0] for call in sent.call_args_list] == [0, 20, *range(1, 20)]


async def test_the_backlog_of_check_backs_reads_no_body(tmp_path: Path) -> None:
    async with secured(tmp_path, transaction_timeout_ms=100) as rig:
        backlog = rig.broker().check_back_scheduler._backlog
        with patch.object(MessageReader, "read_message", autospec=True) as read:
            await rig.half()
            await wait_until(lambda: backlog.end, limit=1)
        assert list(backlog._by_topic) == [T] and not read.called


async def test_ended_transactions_leave_the_backlog_of_check_backs(tmp_path: Path) -> None:
    async with secured(tmp_path, transaction_check_interval_ms=1_000, transaction_timeout_ms=100) as rig:
        half, backlog = await rig.half(), rig.broker().check_back_scheduler._backlog
        await wait_until(lambda: backlog._by_topic, limit=1)
        await rig.ok("root", end_transaction(half))
        await wait_until(lambda: not backlog._by_topic and not any(backlog._turns.values()), limit=2)


async def test_a_grpc_send_has_a_limit_on_keys_and_properties(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.grpc.incoming.GRPC_SEND_VALUES", LIMIT)
    request = send_request(keys=["key"] * (LIMIT - 1))
    request.messages.extend(send_request().messages)
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        for name, code in (("last", pb.Code.OK), ("beyond", pb.Code.MESSAGE_PROPERTIES_TOO_LARGE)):
            request.messages[1].user_properties[name] = "value"
            assert status_in(await rig.call("SendMessage", request, who="root")).code == code


async def test_large_commits_that_are_being_replicated_leave_a_share(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.transactions.resolve._GATHERED_BYTES_MAX", 400_000)
    async with secured(tmp_path) as rig:
        halves = [await rig.ok("root", send(T, "TRAN_MSG\x01true\x02", bytes(80_000), f=4)) for _ in range(3)]
        halves.append(await rig.ok("other", send(U, "TRAN_MSG\x01true\x02", bytes(20_000), f=4)))
        with monkeypatch.context() as held:
            held.setattr(Applier, "apply", lambda *_, **__: False)
            ends = []
            for who, half in zip(["root"] * 3 + ["other"], halves, strict=True):
                ends.append(rig.in_background(who, end_transaction(half)))
                await rig.ok("root", Request(RequestCode.GET_BROKER_CONFIG))
        await wait_until(lambda: all(ends))
        assert [each[0].code == ResponseCode.SUCCESS for each in ends] == [True, True, False, True]
        await wait_until(lambda: rig.broker().state.queues.max_offset(T, 0) == 1 + 3)


async def test_the_redelivery_of_large_messages_waits_for_its_commits(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("broker.pop.revive.COPIED_AT_ONCE_BYTES", 100_000)
    async with secured(tmp_path) as rig:
        state, ahead, proposed = rig.broker().state, [], Applier.proposed
        for _ in range(LIMIT):
            await rig.ok("root", send(body=bytes(100_000)))
        for _ in range(LIMIT + 1):
            await rig.ok("root", pop(invisibleTime=5_000))

        def note(*arguments) -> None:
            ahead.append(state.raft.end_position - state.raft.committed_position)
            proposed(*arguments)

        monkeypatch.setattr(Applier, "proposed", note)
        await wait_until(lambda: not state.tables.pop.in_flight, limit=10)
        assert 100_000 < max(ahead) < 200_000


async def test_under_a_new_leader_the_groups_of_one_user_share_their_redelivery_turns(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("broker.pop.revive.POLL_INTERVAL_S", 10)  # all messages are due at the same poll
    copied, redelivery_of = [], PopReviver._redelivery_of
    monkeypatch.setattr(PopReviver, "_redelivery_of", lambda *row: copied.append(row[1].group) or redelivery_of(*row))
    async with secured(tmp_path) as rig:
        for number in range(LIMIT):
            await rig.ok("root", pop(group=f"{G}{number}", invisibleTime=5_000))
        await rig.ok("other", pop(U, H, invisibleTime=5_000))
        await rig.settle()
        await rig.cluster.kill(rig.leader)
        await rig.find_leader()
        await wait_until(lambda: H in copied, limit=30)
        assert copied.index(H) <= 1


@pytest.mark.parametrize("kind", ["DELAY\x011", "TIMER_DELAY_SEC\x011", "TRAN_MSG\x01true", "popped\x01true"])
async def test_messages_with_many_properties_are_copied_in_short_steps(tmp_path: Path, monkeypatch, kind) -> None:
    monkeypatch.setattr("broker.transactions.resolve._QUEUED_BYTES_MAX", 1 << 20)
    counts, propose = [], Proposer.propose_drafts
    monkeypatch.setattr(Proposer, "propose_drafts", lambda *row: counts.append(len(row[1])) or propose(*row))
    properties = "".join(f"{number:x}\x01v\x02" for number in range(4_000)) + f"{kind}\x02"
    async with secured(tmp_path) as rig, trio.open_nursery() as nursery:
        is_half, ask = "TRAN" in kind, partial(nursery.start_soon, rig.ok, "root")
        with monkeypatch.context() as paused:
            paused.setattr(DelayService, "_next_offset", lambda *_: None)
            pending = [rig.in_background("root", send(T, properties, f=4 * is_half)) for _ in range(LIMIT)]
            await wait_until(lambda: all(pending))
            await trio.sleep(2)  # all messages of the delay level become due
        sent = [each[0] for each in pending]
        for each in sent:
            if is_half or "popped" in kind:
                ask(end_transaction(each) if is_half else pop(invisibleTime=5_000))
        await wait_until(lambda: sum(counts) == LIMIT, limit=10)
        assert max(counts) <= 7


@pytest.mark.parametrize(("count", "nbytes", "admitted"), [(64, 1, 32), (8, 1_000, 2)])
async def test_one_replier_leaves_a_requester_room_for_others(tmp_path, monkeypatch, count, nbytes, admitted) -> None:
    monkeypatch.setattr("broker.produce.replies.PUSHES_MAX", 64)
    monkeypatch.setattr("broker.produce.replies.REPLIER_BYTES", 2_000 if nbytes > 1 else 1_000_000)
    async with secured(tmp_path) as rig:
        slow, jobs = await rig.cluster.env.net.dial(*rig.broker().config.listen), rig.broker().replies.relay.jobs
        await slow.send_parts([encode_command(await rig.signed("consumer", heartbeat("slow", {}, "P")))])
        await slow.receive_some()
        responses = [rig.in_background("producer", reply("slow")._replace(body=bytes(nbytes))) for _ in range(count)]
        await wait_until(lambda: sum(map(bool, responses)) == count - admitted)
        rig.in_background("root", reply("slow"))
        await wait_until(lambda: jobs.running == admitted + 1, limit=1)
        assert set(jobs._slices) == {"producer", "root"}


async def connect_slow_requesters(rig, *client_ids: str) -> None:
    for client_id in client_ids:
        slow = await rig.cluster.env.net.dial(*rig.broker().config.listen)
        await slow.send_parts([encode_command(await rig.signed("root", heartbeat(client_id, {}, "P")))])
        await slow.receive_some()


@pytest.mark.parametrize(("guaranteed", "admitted"), [(64, 8), (3, 3)])
async def test_a_user_can_answer_its_own_requests_while_another_uses_up_its_share(
    tmp_path, monkeypatch, guaranteed, admitted
) -> None:
    monkeypatch.setattr("broker.produce.replies.PUSHES_MAX", 64)
    monkeypatch.setattr("broker.produce.replies.GUARANTEED_MAX", guaranteed)
    async with secured(tmp_path) as rig:
        await connect_slow_requesters(rig, "slow")
        for replier, count, rejected in ("producer", 40, 8), ("root", 10, 10 - admitted):
            responses = [rig.in_background(replier, reply("slow")) for _ in range(count)]
            await wait_until(lambda: sum(map(bool, responses)) == rejected, limit=1)  # noqa: B023
        assert rig.broker().replies.relay.jobs.running == 32 + admitted


async def test_one_repliers_bytes_are_limited_for_all_clients_of_a_user_together(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("broker.produce.replies.REPLIER_BYTES", 2_000)
    async with secured(tmp_path) as rig:
        await connect_slow_requesters(rig, *(names := ["a", "b", "c", "d"]))
        responses = [rig.in_background("producer", reply(name)._replace(body=bytes(1_000))) for name in names]
        await wait_until(lambda: sum(map(bool, responses)) == 2, limit=1)
        assert rig.broker().replies.relay.jobs.running == 2


async def test_a_filter_with_too_many_searches_is_rejected(tmp_path) -> None:
    async with secured(tmp_path) as rig:
        for count in (SQL92_SEARCHES, SQL92_SEARCHES + 1):
            text, joining = " OR ".join(["a NOT CONTAINS 'b'"] * count), heartbeat("c", {G: [T]})
            joining.body["consumerDataSet"][0]["subscriptionDataSet"][0] |= {
                "expressionType": "SQL92",
                "subString": text,
            }
            for request in joining, pop(expType="SQL92", exp=text), pull(expressionType="SQL92", subscription=text):
                remark = (await rig.ask("consumer", request)).remark or ""
                assert ("SQL92_SEARCHES" in remark) == (count > SQL92_SEARCHES), request.code


async def test_forwarded_views_are_rejected_only_for_the_user_whose_responses_wait(tmp_path) -> None:
    async with secured(tmp_path) as rig:
        view = Request(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": 1 << 40})
        rig.broker().raft.unsent_app_bytes = lambda _since, user=None: FORWARDED_VIEW_BYTES * (user != "root")
        for who, at, is_rejected in (
            ("consumer", rig.follower, True),
            ("root", rig.follower, False),
            ("consumer", "", False),
        ):
            assert ("[OVERLOAD]" in (await rig.ask(who, view, at)).remark) == is_rejected
