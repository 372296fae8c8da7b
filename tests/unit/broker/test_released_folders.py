"""Data folders that broker nodes of a released version wrote open whole, and messages go on (tests/formats)."""

from __future__ import annotations

import json
import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

import quorate
from quorate._admin.search import MessageSearch
from quorate.cluster.doctor import check_group
from quorate.cluster.raft_groups import GroupView, NodeView
from quorate.remoting.codes import TIMER_TOPIC, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.message_codec import decode_stored
from quorate.remoting.pool import Client
from tests.support.broker.compaction import NO_WINDOW, compact, retained_files
from tests.support.broker.node_rig import Cluster, cluster_of
from tests.support.broker.state_kit import tables_of
from tests.support.broker.trims import SEGMENT_BYTES, SMALL, fill_segments
from tests.support.client.jobs import expired, out, receive
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until
from tests.support.formats import unpack
from tests.support.holdings import MESSAGES, holdings, lost
from tests.support.released import celery_sample, missing, promises_of, served_over_http
from tests.support.trees import TESTS

FORMATS = TESTS / "formats"
SENT = 5
TASKS = "celery-queue-celery"
HELD_TOTALS = {
    "billing": (0, 0, 0),
    "audit": (2, 0, 0),
    "leasing": (2, 0, 0),
    "bouncing": (1, 1, 0),
    "returning": (1, 1, 0),
    "dying": (0, 0, 2),
    TASKS: (2, 0, 1),
}
"""The lag, retries and dead letters that release 0.4.0 reported for the groups in its `held-*` directories."""
RESET_TABLES = {
    "purged_before": {"purged-0": 1767225306139, "purged-1": 1767225392223},
    "unseen_resets": [["rewinding-0", "rewound-0", 0], ["rewinding-1", "rewound-1", 0]],
}
"""Tables that release 0.7.0 had when it wrote its `reset-*` directories."""
each_folder = pytest.mark.parametrize("name", ["node-stopped", "node-killed"])
each_held_folder = pytest.mark.parametrize("name", ["held-stopped", "held-killed"])
each_form = pytest.mark.parametrize("is_compacted", [False, True], ids=["as recorded", "compacted"])
each_release_with_pending_work = pytest.mark.parametrize("release", ["v3", "v4", "v5", "v6", "v7", "v8"])


async def sent(client: Client, address: str, number: int) -> int:
    """Send a message; returns its offset."""
    ext = {"producerGroup": "P", "topic": "orders", "queueId": "1", "sysFlag": "0", "bornTimestamp": "1", "flag": "0"}
    ext |= {"defaultTopic": "TBW102", "defaultTopicQueueNums": "4", "properties": f"KEYS\x01new{number}\x02"}
    command = Command(code=RequestCode.SEND_MESSAGE, opaque=0, ext=ext, body=b"new %d" % number)
    answer = await client.invoke(address, command, 5.0)
    assert answer.code == ResponseCode.SUCCESS, answer.remark
    return int(answer.ext["queueOffset"])


async def keys_found(client: Client, address: str, key: str) -> int:
    ext = {"topic": "orders", "key": key, "maxNum": "64", "beginTimestamp": "0", "endTimestamp": str(1 << 62)}
    answer = await client.invoke(address, Command(code=RequestCode.QUERY_MESSAGE, opaque=0, ext=ext), 5.0)
    return answer.body.count(f"KEYS\x01{key}".encode()) if answer.code == ResponseCode.SUCCESS else 0


async def restart(cluster: Cluster) -> None:
    await cluster.kill("n0")
    await cluster.start("n0")
    await cluster.leader()


@each_folder
@pytest.mark.parametrize("release", ["v2", "v3", "v4", "v5", "v6", "v7", "v8"])
async def test_everything_is_there_and_continues(tmp_path: Path, release: str, name: str) -> None:
    unpack(FORMATS / release / f"{name}.tar.xz", tmp_path)
    recorded = json.loads((FORMATS / release / f"{name}.json").read_text())
    async with cluster_of(1, tmp_path) as (cluster, client):
        await cluster.leader()
        address = cluster.address("n0")
        for _ in range(2):  # the second time this version has written a part of it
            now = await holdings(client, address)
            assert lost(recorded, now) == []
            before = len(now[MESSAGES]["orders/1"]) - 1
            offsets = [await sent(client, address, number) for number in range(SENT)]
            assert offsets == sorted(set(offsets))
            # One delayed message of this queue may be delivered meanwhile.
            assert before <= offsets[0] and offsets[-1] <= before + SENT
            for key in ("k7", "l39", "new4"):
                assert await keys_found(client, address, key)
            await restart(cluster)


async def consume(
    mq: quorate.Client, topic: str, group: str, bodies: Sequence[str] | None = None, **options: bool | str
) -> list[quorate.ReceivedMessage]:
    """Receive and acknowledge `bodies`, by default a topic's two recorded messages, and check that no more follow."""
    bodies = [f"{topic} 0", f"{topic} 1"] if bodies is None else bodies
    messages = []
    async with mq.subscribe(topic, group=group, start="first", **options) as inbox:  # type: ignore[arg-type]
        for _ in bodies:
            messages.append(await receive(inbox, within_s=90))
            messages[-1].ack()
        assert await inbox.receive(timeout=1) is None
    assert sorted(message.body.decode() for message in messages) == sorted(bodies)
    return messages


@each_folder
@each_release_with_pending_work
@pytest.mark.parametrize("is_pop", [False, True], ids=["pull", "pop"])
async def test_retries_in_the_v1_retry_topic_are_drained(tmp_path: Path, release: str, name: str, is_pop: bool) -> None:
    unpack(FORMATS / release / f"{name}.tar.xz", tmp_path)
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        assert [message.reconsume_times for message in await consume(mq, "retried", "retrying", pop=is_pop)] == [1, 1]


@each_folder
@each_release_with_pending_work
@pytest.mark.chaos  # more than a minute of virtual time
async def test_pending_work_is_completed(tmp_path: Path, release: str, name: str) -> None:
    unpack(FORMATS / release / f"{name}.tar.xz", tmp_path)
    checked: set[bytes] = set()

    async def is_committed(message: quorate.MessageExt) -> bool:
        checked.add(bytes(message.body))
        return True

    async with whole_cluster(tmp_path) as (mq, _, cluster):
        queues = cluster.nodes["n0"].broker.state.queues
        assert (queues.max_offset("payments", 0), queues.max_offset("reminders", 0), out(cluster)) == (0, 0, 2)
        mq.transaction_producer("shop", is_committed)

        steps = await consume(mq, "steps", "stepping", pop=True, orderly=True)
        assert [(message.body, message.reconsume_times) for message in steps] == [(b"steps 0", 1), (b"steps 1", 0)]
        assert [message.reconsume_times for message in await consume(mq, "jobs", "working", pop=True)] == [1, 1]
        await wait_until(lambda: out(cluster) == 0, what="the acknowledgements")
        await consume(mq, "reminders", "reading")
        await consume(mq, "payments", "reading")
        assert checked == {b"payments 0", b"payments 1"}
        assert await mq.admin.resend_dead_letters("failing") == 2
        await consume(mq, "failed", "failing")


@each_held_folder
async def test_held_topics_open_with_their_messages_offsets_and_lags(tmp_path: Path, name: str) -> None:
    unpack(FORMATS / "v5" / f"{name}.tar.xz", tmp_path)
    recorded = json.loads((FORMATS / "v5" / f"{name}.json").read_text())
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        for _ in range(2):  # the second start reads a checkpoint of this version
            assert lost(recorded, await holdings(mq.remoting, cluster.address("n0"))) == []
            assert out(cluster) == 2
            totals = {group: (await mq.admin.group_progress(group)).totals for group in HELD_TOTALS}
            assert {group: (each.lag, each.retries, each.dead_letters) for group, each in totals.items()} == HELD_TOTALS
            await cluster.nodes["n0"].state.checkpoint()
            await restart(cluster)


@each_held_folder
@pytest.mark.chaos  # more than a minute of virtual time
async def test_unfinished_held_messages_outlast_retention(tmp_path: Path, name: str) -> None:
    unpack(FORMATS / "v5" / f"{name}.tar.xz", tmp_path)
    tasks = {key: each["body"] for key, each in celery_sample("v5")["messages"].items()}
    async with whole_cluster(tmp_path, group={**SMALL, "retention_bytes": 5 * SEGMENT_BYTES}) as (mq, _, cluster):
        await mq.admin.create_topic("filler", queues=1)
        for _ in range(4):
            await fill_segments(cluster.nodes["n0"])
            await mq.clock.sleep(15)  # retention runs, and the recorded delays and invisible times end
        await restart(cluster)

        await consume(mq, "unread", "new")
        await consume(mq, "shared", "billing", [])
        await consume(mq, "shared", "audit", ["shared 2", "shared 3"])
        await consume(mq, "later", "new")
        for topic, group, is_pop in [
            ("leased", "leasing", True),
            ("bounced", "bouncing", True),
            ("returned", "returning", False),
        ]:
            assert [message.reconsume_times for message in await consume(mq, topic, group, pop=is_pop)] == [1, 1]
        assert await mq.admin.resend_dead_letters("dying") == 2
        await consume(mq, "dead", "dying")

        for queue in (TASKS, "celery-queue-abandoned"):
            waiting = await consume(mq, queue, queue, [tasks["plain"], tasks["priority"]], pop=True)
            assert [(message.priority, message.reconsume_times) for message in waiting] == [(7, 0), (0, 0)]
        assert await mq.admin.resend_dead_letters(TASKS) == 1
        await consume(mq, TASKS, TASKS, [tasks["eta"]], pop=True)
        ((_, scheduled),) = (await MessageSearch(mq.admin, {}).pending(transactions=False, limit=10)).messages
        assert scheduled.topic == TASKS


async def compact_and_rebuild(mq: quorate.Client, cluster: Cluster) -> None:
    """Compact the whole recorded log, and let the node rebuild its indexes from the retained files."""
    node = cluster.nodes["n0"]
    await node.registration.routed.wait()
    await mq.admin.purge_topic("filler")
    await compact(mq, node)
    assert retained_files(node)
    await cluster.kill("n0")
    for derived in ("consumequeue", "index"):
        shutil.rmtree(Path(node.config.data_dir, derived), ignore_errors=derived == "index")
    await cluster.start("n0")
    await cluster.leader()


@each_form
async def test_moved_half_messages_open_and_are_committed_once(tmp_path: Path, is_compacted: bool) -> None:
    unpack(FORMATS / "v6" / "half-killed.tar.xz", tmp_path)
    recorded = json.loads((FORMATS / "v6" / "half-killed.json").read_text())

    async def is_committed(_message: quorate.MessageExt) -> bool:
        return True

    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        assert lost(recorded, await holdings(mq.remoting, cluster.address("n0"))) == []
        if is_compacted:
            await compact_and_rebuild(mq, cluster)
        await cluster.nodes["n0"].registration.routed.wait()
        assert [each.body for each in await mq.admin.query_by_key("moved", "m1")] == [b"moved 1"]
        mq.transaction_producer("shop", is_committed)
        await consume(mq, "payments", "absent")
        await consume(mq, "moved", "absent")
        await mq.clock.sleep(60)  # two more rounds of check-backs
        assert cluster.nodes["n0"].state.queues.max_offset("payments", 0) == 2


@each_form
@pytest.mark.parametrize("name", ["work-stopped", "work-killed"])
async def test_work_queues_and_moved_messages_open_and_are_finished(
    tmp_path: Path, name: str, is_compacted: bool
) -> None:
    unpack(FORMATS / "v6" / f"{name}.tar.xz", tmp_path)
    recorded = json.loads((FORMATS / "v6" / f"{name}.json").read_text())
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        for _ in range(2):  # the second start reads a checkpoint of this version
            assert lost(recorded, await holdings(mq.remoting, cluster.address("n0"))) == []
            assert out(cluster) == 2
            await cluster.nodes["n0"].state.checkpoint()
            await restart(cluster)
        if is_compacted:
            await compact_and_rebuild(mq, cluster)

        await cluster.nodes["n0"].registration.routed.wait()
        reader, queue = mq.pull_consumer("slow"), quorate.MessageQueue("moved", "broker-a", 0)
        redirected = await reader.pull(queue, 2)  # an offset from before the moves
        assert [each.body for each in (await reader.pull(queue, redirected.next_offset)).messages] == [b"moved 2"]
        await consume(mq, "moved", "slow", ["moved 1", "moved 2"])
        await consume(mq, "moved", "absent", ["moved 0", "moved 1", "moved 2"])
        await consume(mq, "jobs", "working", ["jobs 2", "jobs 3", "jobs 4"], pop=True)
        assert await mq.admin.resend_dead_letters("working") == 1
        await consume(mq, "jobs", "working", ["jobs 1"], pop=True)
        await consume(mq, "owned", "owning", pop=True)


@pytest.mark.parametrize("is_rebuilt", [False, True], ids=["as recorded", "without indexes"])
@pytest.mark.parametrize("name", ["compacted-stopped", "compacted-killed"])
async def test_retained_files_pins_departures_and_windows_open(tmp_path: Path, name: str, is_rebuilt: bool) -> None:
    unpack(FORMATS / "v7" / f"{name}.tar.xz", tmp_path)
    recorded = json.loads((FORMATS / "v7" / f"{name}.json").read_text())
    if is_rebuilt:
        shutil.rmtree(tmp_path / "n0" / "consumequeue")
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        for _ in range(2):  # the second start reads a checkpoint of this version
            assert lost(recorded, await holdings(mq.remoting, cluster.address("n0"))) == []
            assert retained_files(cluster.nodes["n0"]) and out(cluster) == 2
            await cluster.nodes["n0"].state.checkpoint()
            await restart(cluster)

        await cluster.nodes["n0"].registration.routed.wait()
        assert [each.body for each in await mq.admin.query_by_key("audit", "k7")] == [b"7" * 50]
        await consume(mq, "audit", "absent", [str(number) * 50 for number in range(13)])
        await consume(mq, "events", "keyed", ["events 0", "events 2"], order_by="key")
        await consume(mq, "jobs", "working", ["jobs 1", "jobs 4"], pop=True)
        await consume(mq, "left", "next", ["left 1", "left 4"], pop=True)


@pytest.mark.parametrize("is_rebuilt", [False, True], ids=["as recorded", "without indexes"])
@pytest.mark.parametrize("name", ["reset-stopped", "reset-killed"])
async def test_resets_epochs_purges_by_time_and_filters_open(tmp_path: Path, name: str, is_rebuilt: bool) -> None:
    unpack(FORMATS / "v8" / f"{name}.tar.xz", tmp_path)
    recorded = json.loads((FORMATS / "v8" / f"{name}.json").read_text())
    if is_rebuilt:
        shutil.rmtree(tmp_path / "n0" / "consumequeue")
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        for _ in range(2):  # the second start reads a checkpoint of this version
            node = cluster.nodes["n0"]
            assert lost(recorded, await holdings(mq.remoting, cluster.address("n0"))) == []
            assert retained_files(node)
            tables = tables_of(node.state)
            assert {name: tables[name] for name in RESET_TABLES} == RESET_TABLES
            await node.state.checkpoint()
            await restart(cluster)

        await cluster.nodes["n0"].registration.routed.wait()
        assert [each.body for each in await mq.admin.query_by_key("audit", "k7")] == [b"7" * 50]
        await consume(mq, "audit", "absent", [str(number) * 50 for number in range(13)])
        for part in (0, 1):
            await consume(mq, f"rewound-{part}", f"rewinding-{part}", ["rewound 1", "rewound 2"])
            await consume(mq, f"purged-{part}", "new", ["purged 1"])
            await consume(mq, f"bounced-{part}", f"bouncing-{part}", ["bounced"])
            await consume(mq, f"tagged-{part}", f"picking-{part}", ["waiting"], pop=True, filter="a")


@pytest.mark.parametrize("name", ["reset-stopped", "reset-killed"])
async def test_a_task_that_a_filter_skipped_in_release_0_7_is_counted_once(tmp_path: Path, name: str) -> None:
    unpack(FORMATS / "v8" / f"{name}.tar.xz", tmp_path)
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, _cluster):
        counts = await expired(mq)
        assert (counts["picking-0"], counts["picking-1"]) == (0, 1)  # the release has counted the first


@pytest.mark.parametrize(
    ("release", "setting", "effective"),
    [
        ("v7", "auto", True),
        ("v7", "unneeded", "unneeded"),
        ("v8", "auto", "unneeded"),
        (None, "auto", "unneeded"),
        (None, True, True),
    ],
)
async def test_only_a_raft_group_since_0_7_keeps_needed_messages_by_default(tmp_path, release, setting, effective):
    if release is not None:
        unpack(FORMATS / release / "node-stopped.tar.xz", tmp_path)
    async with whole_cluster(tmp_path, group={"delete_when_full": setting}) as (mq, _, cluster):
        await mq.send("orders", "new")
        await cluster.nodes["n0"].state.checkpoint()
        await restart(cluster)
        node = NodeView(cluster.address("n0"), "broker-a", await mq.admin.raft.describe(cluster.address("n0")))
        steps = [each.next_step for each in check_group(GroupView("broker-a", (node,)), None)]
        is_advised = any('delete_when_full = "unneeded"' in step for step in steps)
        assert (node.raft.delete_when_full, is_advised) == (effective, setting == "auto" and effective is True)


@pytest.mark.parametrize("release", ["v7", "v8"])
async def test_a_repeat_of_a_delayed_message_of_a_release_is_recognised(tmp_path: Path, release: str) -> None:
    """In 0.6.0, its deduplication key does not depend on the message's real topic."""
    unpack(FORMATS / release / "node-stopped.tar.xz", tmp_path)
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        state = cluster.nodes["n0"].state
        first = decode_stored(await state.reader.read_queued(state.queues, TIMER_TOPIC, 0, 0))
        await mq.send("reminders", first.body, message_id=first.unique_key, delay=40)
        assert state.queues.max_offset(TIMER_TOPIC, 0) == 2


async def test_http_routes_and_metrics_keep_their_names_types_and_labels(tmp_path: Path) -> None:
    unpack(FORMATS / "v5" / "node-stopped.tar.xz", tmp_path)
    now = await served_over_http(tmp_path)
    for release in ("v4", "v5", "v6", "v7", "v8"):
        assert missing(promises_of(release)["http"], now) == []
    families = map(str.split, promises_of("v3")["broker_metrics"])
    assert missing({f"broker {name.removesuffix('_total')}": [kind] for name, kind in families}, now) == []
