"""What tools and metrics say about the size of topics, their own limits, pinned messages and damaged retained files."""

import json
from random import Random

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

import quorate
from broker.monitoring.metrics import metrics_page
from broker.produce.policy import SendPolicy
from broker.retention.expired import SCAN_INTERVAL_S
from quorate._admin.search import MessageQuery, MessageSearch
from quorate._admin.topic_reports import TopicReader
from quorate.cli.status import _print_tables
from quorate.cluster.doctor import check_group
from quorate.cluster.layout import RunningNode
from quorate.cluster.raft_groups import view_groups
from quorate.cluster.status import StatusReader
from tests.support.broker.compaction import (
    KEPT,
    NO_WINDOW,
    after_scans,
    compact,
    flip_byte,
    retained_files,
    send_among_garbage,
    working,
)
from tests.support.broker.trims import SEGMENT_BYTES, SMALL, store
from tests.support.cli import invoke, invoke_async
from tests.support.client.jobs import HELD, WORK, declare
from tests.support.client.whole_cluster import whole_cluster
from tests.support.console.web import console_of

SIZES = {"small": 10_000, "large": 3_000_000, "middle": 200_000, "tiny": 1_000}


async def create_topics(mq):
    for topic, nbytes in SIZES.items():
        await mq.admin.create_topic(topic, queues=2)
        await mq.send(topic, Random(0).randbytes(nbytes))


def series(node, name):
    families = text_string_to_metric_families(metrics_page(node.broker).decode())
    return {each.labels.get("topic"): each.value for family in families for each in family.samples if each.name == name}


async def findings(mq, cluster):
    (view,) = await view_groups(cluster.env, mq, {"broker-a": list(map(cluster.address, cluster.nodes))})
    return list(check_group(view, None))


async def expiring(mq):
    return (await mq.admin.group_progress("g")).totals.expiring_topics


async def test_the_command_line_and_the_console_show_sizes(tmp_path, capsys, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:

        async def output(*words):
            capsys.readouterr()
            await invoke_async("topic", *words, "-n", namesrv)
            return capsys.readouterr().out

        await create_topics(mq)
        monkeypatch.setattr("quorate._admin.topic_reports.SUMMARIES_MAX", 3)
        listed = json.loads(await output("list", "--sizes", "--json"))
        assert [each["topic"] for each in listed] == ["large", "middle", "small", "tiny"]
        assert all(0 < each["bytes"] - SIZES[each["topic"]] < 500 for each in listed)
        assert (await output("list", "--sizes")).startswith("    2.9 MiB  large\n")
        assert (await output("describe", "large")).startswith("topic large, size 2.9 MiB, ")
        assert "2.9 MiB" in (await web.get("/topics")).text
        assert "2.9 MiB in 2 queues" in (await web.get("/topic?name=large")).text
        await mq.admin.purge_topic("large")
        assert json.loads(await output("describe", "large", "--json"))["bytes"] == 0


async def test_a_size_is_unknown_without_one_of_its_raft_groups(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await create_topics(mq)
        assert await TopicReader(mq.admin, {"broker-b": "down"}).sizes(["small"]) == {"small": None}
        assert await TopicReader(mq.admin, {}).size("small", ["broker-a", "broker-b"]) is None


async def test_the_metric_names_the_largest_topics_once_they_are_measured(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.monitoring.message_metrics.SERIES_MAX", 2)
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await create_topics(mq)
        await trio.sleep(SCAN_INTERVAL_S + 1)
        expected = {"large": 3_000_000, "middle": 200_000, "(overflow)": 11_000}
        assert series(node, "quorate_topic_size_bytes") == pytest.approx(expected, abs=1_000)
        node.broker.topic_retention.sizes = None
        assert series(node, "quorate_topic_size_bytes") == {}


async def test_the_largest_topics_are_named_when_the_disk_of_a_follower_fills(tmp_path, monkeypatch, capsys):
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), console_of(mq.env, namesrv) as web:
        await create_topics(mq)
        await trio.sleep(SCAN_INTERVAL_S + 1)
        assert not [each for each in await findings(mq, cluster) if "large" in each.text]
        full = min(cluster.nodes.keys() - {await cluster.leader()})

        def free_space(_files, path):
            return (20 if f"{cluster.folder}/{full}" in str(path) else 80) << 30, 100 << 30

        monkeypatch.setattr(type(cluster.env.files), "free_space", free_space)
        await after_scans(lambda: cluster.nodes[full].group.statistics().disk_usage > 0.75)
        (finding,) = (each for each in await findings(mq, cluster) if "large" in each.text)
        assert finding.level == "warning" and "tiny" not in finding.text
        assert "large (2.9 MiB), middle (195." in finding.text
        nodes = [
            RunningNode(name=name, group="broker-a", kind="broker", process=None, listen=address, state="up")
            for name, address in zip(cluster.nodes, map(cluster.address, cluster.nodes), strict=True)
        ]
        _print_tables(await StatusReader(cluster.env, mq).read(nodes))
        assert f"broker-a: {finding.text}\n" in capsys.readouterr().out
        assert "take the most are large (2.9 MiB), middle" in (await web.get("/")).text


async def test_a_topic_gets_a_size_limit_and_a_long_retention(tmp_path):
    assert "such as 10GiB" in invoke("topic", "create", "jobs", "--retention-bytes", "10GB").output
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), console_of(mq.env, namesrv) as web:
        await invoke_async(
            "topic", "create", "jobs", "-n", namesrv, "--retention-bytes=10GiB", "--retention-hours=8760"
        )
        assert (await mq.admin.topic_config("jobs")).attributes == {"reserve.bytes": "10GiB", "reserve.time": "8760"}
        fields = {"name": "jobs", "queues": 4, "type": "mixed", "permission": 6, "reserve.bytes": "50KiB"}
        await web.confirm(await web.post("/topic/change", fields, page="/topic?name=jobs&tab=settings"))
        node = cluster.nodes["n0"]
        await store(node, "jobs", 10, nbytes=10_000)
        await after_scans(lambda: node.state.queues.min_offset("jobs", 0) == 5)
        assert SendPolicy(node.state.topics.get("jobs"), node.config, 0).allows_fast_path


async def test_a_topic_with_a_longer_retention_expires_by_its_own_time(tmp_path):
    async with whole_cluster(tmp_path, group={"retention_hours": 0.005}) as (mq, _, _cluster):
        await declare(mq, 1, {"reserve.time": 0.02}, "g")
        await mq.pull_consumer("g").commit(quorate.MessageQueue("jobs", "broker-a", 0), 0)
        await trio.sleep(20)
        assert await expiring(mq) == ()
        await trio.sleep(36)
        assert await expiring(mq) == ("jobs",)


async def test_a_message_nears_the_size_limit_of_its_topic_as_any_queue_grows(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node, consumer = cluster.nodes["n0"], mq.pull_consumer("g")
        await declare(mq, 0, {"reserve.bytes": 100_000}, "g", queues=2)
        await store(node, "jobs", 1)
        for offset, expected in ((4, ()), (8, ("jobs",))):
            await store(node, "jobs", 4, queue_id=1, nbytes=10_000)
            await consumer.commit(quorate.MessageQueue("jobs", "broker-a", 1), offset)
            assert await expiring(mq) == expected


@pytest.mark.parametrize("attributes", [{}, HELD, KEPT])
async def test_compacted_garbage_counts_towards_no_size(tmp_path, attributes):
    group = {**SMALL, "retention_bytes": 16 * SEGMENT_BYTES}
    async with whole_cluster(tmp_path, group=group, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, attributes, "g")
        for _ in range(3):
            await send_among_garbage(mq, node, "jobs", 12)
            await compact(mq, node)
        await trio.sleep(SCAN_INTERVAL_S + 1)
        assert node.group.end_position > 14 * SEGMENT_BYTES and node.group.first_position == 0
        assert await expiring(mq) == ()
        (size,), (entries,), (retained,) = (
            series(node, name).values()
            for name in ("rocketmq_storage_size", "dledger_entry_store_size", "dledger_retained_bytes")
        )
        assert 0 < retained < entries and retained + entries == size < 5 * SEGMENT_BYTES
        assert series(node, "dledger_compactions_total")[None] > 0
        node.broker.pulls._memory_reach = 5 * SEGMENT_BYTES
        assert not node.broker.pulls._is_far_behind(0)
        if attributes is HELD:
            (finding,) = (each for each in await findings(mq, cluster) if " holds " in each.text)
            assert finding.level == "ok" and finding.text.endswith(" KiB")
            assert node.broker.topic_retention.sizes["jobs"] < 15_000


async def test_doctor_reports_a_retained_file_that_no_peer_can_repair(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("audit", queues=1)
        await send_among_garbage(mq, node, "audit", 6)
        await compact(mq, node)
        await cluster.kill("n0")
        flip_byte(retained_files(node)[0], 500)
        node = await cluster.start("n0")
        await after_scans(lambda: node.group.is_ready_leader and node.group.statistics().retained_damaged)
        (finding,) = (each for each in await findings(mq, cluster) if each.level == "bad")
        assert "retained file is damaged" in finding.text and "start all other nodes" in finding.next_step
        assert series(node, "dledger_retained_damaged") == {None: 1}


async def test_a_pinned_message_is_counted_listed_and_shown_in_flight(tmp_path, capsys):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        queues, times = cluster.nodes["n0"].state.queues, []
        await declare(mq, 0, WORK, "g")
        async with working(mq, "jobs", "g"):
            for body in ("long 1", "short", "long 2", "short"):
                times.append(mq.clock.wall_ms())
                await mq.send("jobs", body, keys=body.replace(" ", ""))
                await trio.sleep(1)
            await after_scans(lambda: queues.min_offset("jobs", 0) == 4)
            await mq.send("jobs", "long 3")

            async def listed(**period):
                bodies, cursors = [], None
                while cursors != {}:
                    page = await MessageSearch(mq.admin, None).page(MessageQuery("jobs", **period), 1, cursors)
                    bodies, cursors = bodies + [each.body for each in page.messages], dict(page.cursors or {})
                return bodies

            assert await listed() == [b"long 3", b"long 2", b"long 1"]
            assert await listed(begin_ms=times[1]) == [b"long 2", b"long 3"]
            assert await listed(end_ms=times[1]) == [b"long 1"]
            reader = TopicReader(mq.admin, None)
            assert [each.body for each in await reader.tail("jobs", 5)] == await listed()
            assert (await reader.describe("jobs")).figures().messages == 3
            capsys.readouterr()
            await invoke_async("message", "find", "long1", "--topic", "jobs", "-n", namesrv, "--json")
            (found,) = json.loads(capsys.readouterr().out)
            assert [each["state"] for each in found["groups"]] == ["in_flight"]
