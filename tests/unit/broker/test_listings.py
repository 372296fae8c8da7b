"""Listings that grow with the number of topics, groups or clients come in pages, or stop at the frame limit."""

from __future__ import annotations

import json
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import cbor2
import pytest
import trio

import quorate
from broker.consume.heartbeats import ClientInfo, ConsumerInfo
from broker.consume.subscriptions import Subscription
from broker.state.checkpoints import ROWS_PER_PART, CheckpointUnusable, decode_checkpoint
from broker.state.offsets import OffsetTable
from broker.state.table import materialized
from quorate._admin.drain import DrainAdmin
from quorate._admin.group_progress import GroupReader
from quorate._admin.topic_reports import TopicReader
from quorate._limits import FRAME_BYTES, LONG_RESPONSES
from quorate.remoting.bodies import SubscriptionGroupConfig, TopicConfig, encode_body, to_plain
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.fastjson import dumps, loads
from quorate.remoting.paging import Page, SortedNames
from tests.support.broker.processor_rig import ProcessorRig, RigConnection
from tests.support.broker.state_kit import encode_checkpoint
from tests.support.client.jobs import fill
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until
from tests.support.grpc.rig import grpc_rig


@pytest.fixture
async def rig(tmp_path: Path, nursery: trio.Nursery) -> AsyncIterator[ProcessorRig]:
    made = ProcessorRig(tmp_path)
    made.broker.jobs.attach(nursery)
    yield made


def put(rig: ProcessorRig, *configs: SubscriptionGroupConfig | TopicConfig) -> None:
    ops = [("topic_put" if isinstance(config, TopicConfig) else "group_put", config) for config in configs]
    rig.state.proposer.propose_ops(ops, lambda _failure: None)
    rig.group.commit()


async def ask(rig: ProcessorRig, code: int, ext: dict[str, Any]) -> Command:
    responses = rig.tell(code, ext)
    rig.group.commit()
    await wait_until(lambda: responses.extend(rig.conn.received()) or bool(responses), what="the response")
    return responses[0]


def test_pages_hold_each_lasting_name_once_while_others_come_and_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.remoting.paging.PAGE_ROWS", 300)
    lasting = [f"n{number:04}" for number in range(1_000)]
    names, seen = SortedNames(reversed(lasting)), []
    page = Page("")
    while True:
        for name in page.take(names.after(page.after)):
            seen.append(name)
            names.add(f"a{name}")
            names.discard(name)
        if page.next is None:
            break
        page = Page(page.next)
    assert seen == lasting
    assert names.starting_with("an099") == [f"an099{digit}" for digit in range(10)]


async def test_a_whole_listing_stops_at_the_frame_limit_and_its_pages_work(rig: ProcessorRig) -> None:
    names = [f"g{number:04}" for number in range(FRAME_BYTES // 4_000)]
    for first in range(0, len(names), 200):
        put(rig, *(SubscriptionGroupConfig(group_name=n, attributes={"a": "x" * 4_000}) for n in names[first:][:200]))
    whole = await ask(rig, RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, {})
    assert whole.code == ResponseCode.SYSTEM_ERROR and f"frame limit of {FRAME_BYTES} bytes" in str(whole.remark)
    seen: list[str] = []
    after: str | None = "f"
    while after is not None:
        page = await ask(rig, RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, {"after": after})
        seen += loads(page.body)["subscriptionGroupTable"]
        after = page.ext.get("next")
    assert seen == names


@pytest.mark.parametrize("size", [1, 2, 7, 10, 2_000])
@pytest.mark.parametrize(
    ("code", "kind", "member"),
    [
        (RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, "Group", "subscriptionGroupTable"),
        (RequestCode.GET_ALL_TOPIC_CONFIG, "Topic", "topicConfigTable"),
    ],
)
async def test_the_numbered_pages_of_rocketmq_are_complete(
    rig: ProcessorRig, code: int, kind: str, member: str, size: int
) -> None:
    put(rig, *(SubscriptionGroupConfig(group_name=f"g{number}") for number in range(13)))
    put(rig, *(TopicConfig(topic_name=f"t{number}") for number in range(8)))
    seen: list[str] = []
    while True:
        page = await ask(rig, code, {f"{kind.lower()}Seq": len(seen), f"max{kind}Num": size, "dataVersion": ""})
        seen += loads(page.body)[member]
        if len(seen) >= int(page.ext[f"total{kind}Num"]) - 1:  # the Java client's condition
            break
    assert len(seen) == 21 and seen == list(loads((await ask(rig, code, {})).body)[member])


def test_the_fast_encoding_of_a_group_omits_only_fields_that_are_none() -> None:
    config = SubscriptionGroupConfig(group_name="g", attributes={"a": ',"b":null,"c":null'})
    assert encode_body(config) == dumps(to_plain(config), raw_keys=True)


async def test_only_a_few_long_responses_are_built_at_a_time(rig: ProcessorRig) -> None:
    rig.create_topic("Wide", queues=2_000)
    for _ in range(3 * LONG_RESPONSES):
        assert rig.tell(RequestCode.GET_TOPIC_STATS_INFO, {"topic": "Wide"}) == []
    arrivals: list[int] = []
    while sum(arrivals) < 3 * LONG_RESPONSES:
        await trio.lowlevel.checkpoint()
        arrivals.append(len(rig.conn.received()))
    assert max(arrivals) <= LONG_RESPONSES


def test_large_tables_are_restored_row_by_row(tmp_path: Path) -> None:
    rig = ProcessorRig(tmp_path)
    names = [f"n{number}" for number in range(ROWS_PER_PART + 1)]
    put(rig, *(SubscriptionGroupConfig(group_name=n) for n in names), *(TopicConfig(topic_name=n) for n in names))
    for number, name in enumerate(names):
        rig.state.offsets.move(name, names[-number], number % 3, number)
    tables = rig.state.tables
    before, blob = tables.snapshot(), encode_checkpoint(tables.lazy_snapshot())
    assert blob == encode_checkpoint(before)
    assert materialized(decode_checkpoint(blob)) == cbor2.loads(blob)
    tables.restore(decode_checkpoint(blob))
    assert tables.snapshot() == before and list(tables.offsets.groups_of("n1")) == [names[-1]]
    for length in range(0, len(blob), len(blob) // 20):
        with pytest.raises(CheckpointUnusable):
            decode_checkpoint(blob[:length])


def test_a_snapshot_of_the_offsets_is_not_affected_by_later_changes() -> None:
    offsets, rng = OffsetTable((), lambda _topic: 0), random.Random(1)
    taken = []
    for step in range(300):
        group, topic = rng.choice("abcd"), rng.choice("tuv")
        if step % 13 == 0:
            offsets.remove_group(group)
        elif step % 17 == 0:
            offsets.remove_topics([topic])
        else:
            offsets.move(group, topic, rng.randrange(2), step)
        if step % 7 == 0:
            rows = [[g, t, list(own.items())] for g in "abcd" for t in "tuv" if (own := offsets.of_topic(g, t))]
            assert sorted(offsets.groups_of("t")) == [row[0] for row in rows if row[1] == "t"]
            taken.append((offsets.snapshot(), rows))
    assert all((snapshot.length, list(snapshot)) == (len(rows), rows) for snapshot, rows in taken)


async def test_the_admin_api_returns_the_same_from_small_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with (
        grpc_rig(tmp_path, groups=2, nodes=1) as rig,
        quorate.connect("{}:{}".format(*rig.name_server.address or ()), env=rig.env) as mq,
    ):
        admin = mq.admin
        leaders = await admin._leaders()
        topics = [f"t{number}" for number in range(5)]
        for topic in topics:
            await admin.create_topic(topic, queues=1)
            for name in leaders:
                await mq.send(topic, b"x", queue=quorate.MessageQueue(topic, name, 0))
        for number in range(12):  # the Raft groups know different consumer groups, so their pages end elsewhere
            name, group = ("broker-a", "broker-b")[number % 3 == 0], f"g{number:02}"
            for topic in topics[: 1 + number % 5]:
                fields = {"consumerGroup": group, "topic": topic, "queueId": 0, "commitOffset": 0}
                body = json.dumps({"groupName": group}).encode()
                await admin.call(leaders[name], RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, body)
                await admin.call(leaders[name], RequestCode.UPDATE_CONSUMER_OFFSET, fields)

        async def read_all() -> list[object]:
            report, progress = await DrainAdmin(mq).report("broker-a"), await admin.group_progress("g04")
            return [
                await admin.groups(),
                await admin.topics(),
                await admin.groups_of_topic("t0"),
                await admin.consume_stats("g04"),
                await admin.describe_group("g04"),
                [(queue.topic, queue.broker_name, queue.lag) for queue in progress.queues],
                (report.status.topics, report.remaining, report.only_here),
            ]

        whole = await read_all()
        monkeypatch.setattr("quorate.remoting.paging.PAGE_ROWS", 2)
        monkeypatch.setattr("quorate._admin.group_progress.ASSUMED_AT_ONCE", 2)
        assert await read_all() == whole
        lags = {each.group: each.lag for each in await admin.groups()}
        assert [lags[f"g{number:02}"] for number in range(12)] == [2 * (1 + number % 5) for number in range(12)]


async def test_members_come_in_pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.remoting.paging.PAGE_ROWS", 2)
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 1, queues=1)
        ids = [f"c{number}" for number in range(5)]
        for client_id in ids:
            consumer = ConsumerInfo("g", ("CONSUME_PASSIVELY", "CLUSTERING", ""), [Subscription("jobs")])
            cluster.nodes["n0"].broker.consumers.heartbeat(
                RigConnection(), ClientInfo(client_id, "GO", 1), [consumer], []
            )
        await wait_until(lambda: cluster.nodes["n0"].state.groups.get("g") is not None, what="the group")
        connected, report = (
            await mq.admin.consumer_connections("g"),
            await GroupReader(mq.admin, None)._details("g", (), "broker-a"),
        )
        assert connected is not None and [each.client_id for each in connected.connection_set] == ids
        assert report is not None and [each.client_id for each in report.members] == ids
        assert "jobs" in [each.topic for each in report.topics]


async def test_a_topic_report_counts_the_groups_that_it_does_not_describe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.remoting.topic_reports.TOPIC_CONSUMERS", 2)
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 1, queues=1)
        for group in "abc":
            cluster.nodes["n0"].state.offsets.move(group, "jobs", 0, 0)
        state = await TopicReader(mq.admin, {}).describe("jobs")
        assert state is not None and len(state.consumers()) == 2
        assert (state.figures().consumer_groups, state.figures().max_lag) == (3, None)
