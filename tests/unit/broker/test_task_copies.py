"""Retries and dead letters of tasks are kept or counted, wherever they lie and whatever happens to their group."""

import pytest
import trio

from quorate import QuorateError
from quorate._consume.pop import pop
from quorate.pull import subscription_of
from quorate.remoting.codes import RequestCode
from tests.support.broker.compaction import (
    NO_WINDOW,
    after_scans,
)
from tests.support.broker.small_disks import DELETING, fill_to, interleave, small_disks
from tests.support.broker.trims import SHORT, pass_traffic
from tests.support.client.jobs import WORK, declare, expire, expired, finish_all, receive, reject, send_retry
from tests.support.client.stock_member import StockMember
from tests.support.client.whole_cluster import second_raft_group, secured_cluster, whole_cluster
from tests.support.env import wait_until


@pytest.mark.parametrize("then", ["purge", "delete", "rename", "pop", "resend"])
async def test_a_retry_of_a_task_in_a_dead_letter_work_queue_is_delivered(tmp_path, then):
    topic = "%DLQ%g"
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        await mq.admin.create_topic(topic, queues=1, attributes=WORK)
        await mq.admin.create_group("h", topics=[topic])
        await trio.sleep(2)
        async with mq.subscribe(topic, group="h", pop=then == "resend") as inbox:
            message = await receive(inbox)
            message.reject() if then == "resend" else message.retry()
        group = "h"
        if then == "purge":
            await mq.admin.purge_topic("jobs")
        elif then == "delete":
            await mq.admin.delete_topic("jobs")
        elif then == "rename":
            await mq.admin.delete_group("h")
            await mq.admin.create_group(group := "h2", topics=[topic])
        elif then == "resend":
            assert await mq.admin.resend_dead_letters("h") == 1
        await trio.sleep(70)
        got = await finish_all(mq, group, topic, pop=then in ("pop", "resend"))
        node = cluster.nodes["n0"]
        assert got == [b"0"], str((list(node.state.queues), node.broker.expired.counts))


@pytest.mark.parametrize("attempts", [4, 1], ids=["letter", "retry"])
async def test_a_deleted_group_keeps_its_tasks_in_a_raft_group_without_the_work_queue(tmp_path, attempts):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, namesrv, _):
        await declare(mq, 0, WORK, "g")
        async with second_raft_group(tmp_path, namesrv, group=SHORT) as second:
            node = second.nodes["n0"]
            await wait_until(lambda: node.state.tables.raft_groups.names, limit=30, every=1)
            await mq.admin.create_group("g")
            await send_retry(mq, second, attempts)
            await wait_until(lambda: node.state.holds.is_holder("g"), limit=30, every=1)
            await mq.admin.delete_group("g")
            await pass_traffic(node)
            await mq.admin.create_group("g", topics=["jobs"])
            found = [*await mq.admin.dead_letters("g"), *await finish_all(mq, "g")]
            assert len(found) == 1, node.broker.expired.counts


@pytest.mark.parametrize("is_deleted", [False, True], ids=["existing", "renamed"])
async def test_a_forced_trim_counts_a_deleted_groups_retry(tmp_path, monkeypatch, is_deleted):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 1, WORK, "g")
        async with mq.subscribe("jobs", group="g") as inbox:
            (await receive(inbox)).retry(5)
        if is_deleted:
            await mq.admin.delete_group("g")
            await mq.admin.create_group("new", topics=["jobs"])
        await trio.sleep(12)
        await interleave(node, 10, jobs=10)
        fill_to(foreign, node, 0.91)
        await after_scans(lambda: node.group.first_position)
        foreign.clear()
        await trio.sleep(60)
        got = await finish_all(mq, "new" if is_deleted else "g")
        counts = node.broker.expired.counts
        assert len(got) + sum(each.total() for each in counts.values()) == 101, (len(got), counts)


@pytest.mark.parametrize("order", ["alone", "both"])
async def test_a_deleted_groups_dead_letters_stay_held(tmp_path, order):
    """Deleting a group keeps its dead letters held, also beside another subscriber."""
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, "g", *["other"] * (order == "both"))
        await trio.sleep(22)
        await mq.send("jobs", b"0")
        await reject(mq, "g")
        if order == "both":
            await finish_all(mq, "other")
        await mq.admin.delete_group("g")
        await pass_traffic(node)
        assert len(await mq.admin.dead_letters("g")) == 1


@pytest.mark.parametrize("is_deleted", [False, True], ids=["existing", "renamed"])
async def test_a_forced_trim_counts_a_deleted_groups_pop(tmp_path, monkeypatch, is_deleted):

    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        node, client = cluster.nodes["n0"], mq._instance
        await declare(mq, 1, WORK, "g")
        assert await pop(
            client,
            cluster.address("n0"),
            "g",
            "jobs",
            "broker-a",
            subscription_of("jobs", "*", 0),
            max_messages=1,
            invisible_ms=60_000,
            suspend_s=1,
            attempt_id=None,
        )
        if is_deleted:
            await mq.admin.delete_group("g")
            await mq.admin.create_group("new", topics=["jobs"])
        await trio.sleep(12)
        await interleave(node, 10, jobs=10)
        fill_to(foreign, node, 0.91)
        await after_scans(lambda: node.group.first_position)
        foreign.clear()
        await trio.sleep(60)
        got = await finish_all(mq, "new" if is_deleted else "g", pop=True)
        counts = node.broker.expired.counts
        assert len(got) + sum(each.total() for each in counts.values()) == 101, (len(got), counts)


@pytest.mark.parametrize("is_elsewhere", [False, True])
async def test_a_finished_retry_does_not_run_again_after_its_group_is_created_again(tmp_path, is_elsewhere):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 0, WORK, "g")
        async with second_raft_group(tmp_path, namesrv) as second:
            tables = second.nodes["n0"].state.tables
            await wait_until(lambda: tables.raft_groups.names, limit=30, every=1)
            await mq.admin.create_group("g")
            await send_retry(mq, second if is_elsewhere else cluster)
            await wait_until(lambda: tables.claims.committed, limit=30, every=1)
            assert await finish_all(mq, "g") == [b"0"]
            await mq.admin.delete_group("g")
            await trio.sleep(35)
            await mq.admin.create_group("g", topics=["jobs"])
            assert await finish_all(mq, "g") == []


@pytest.mark.parametrize("has_other_queue", [False, True])
async def test_a_deleted_groups_retry_stays_in_a_raft_group_with_another_work_queue(tmp_path, has_other_queue):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, WORK, "g")
        async with second_raft_group(tmp_path, namesrv) as second:
            node = second.nodes["n0"]
            await wait_until(lambda: node.state.tables.raft_groups.names, limit=30, every=1)
            await mq.admin.create_topic("mails", queues=1, attributes=WORK)
            await mq.admin.create_group("g", topics=["mails"] * has_other_queue)
            await wait_until(lambda: node.state.tables.claims.committed, limit=30, every=1)
            await send_retry(mq, second)
            await mq.admin.delete_group("g")
            await trio.sleep(35)
            await mq.admin.create_group("g", topics=["jobs"])
            assert len([*await mq.admin.dead_letters("g"), *await finish_all(mq, "g")]) == 1, await expired(mq)


@pytest.mark.parametrize("case", ["watched", "other queue deleted"])
async def test_a_deleted_groups_dead_letters_depend_on_no_other_group_or_queue(tmp_path, case):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g", "other")
        await mq.admin.create_topic("mails", queues=1, attributes=WORK)
        if case == "other queue deleted":
            await mq.admin.create_group("g", topics=["mails"])
        await trio.sleep(22)
        await mq.send("jobs", b"0")
        await reject(mq, "g")
        await finish_all(mq, "other")
        if case == "watched":
            assert await finish_all(mq, "alerts", "%DLQ%g", start="first") == [b"0"]
        await mq.admin.delete_group("g")
        await mq.admin.delete_topic("mails")
        await pass_traffic(cluster.nodes["n0"])
        assert len(await mq.admin.dead_letters("g")) == 1, cluster.nodes["n0"].broker.expired.counts


async def delete_with_mqadmin(mq, cluster):
    """Send the requests of `mqadmin deleteSubGroup -c`, as far as they concern one Raft group."""
    await mq.admin.delete_group("g", clean_offsets=False)
    for topic in ("%RETRY%g", "%DLQ%g"):
        await mq.admin.call(cluster.address("n0"), RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic})


async def test_mqadmin_keeps_the_dead_letters_of_a_work_queues_deleted_group(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        await delete_with_mqadmin(mq, cluster)
        await mq.admin.create_group("g")
        assert (await expired(mq), len(await mq.admin.dead_letters("g"))) == ({"g": 0}, 1)


@pytest.mark.parametrize("level", [0, 4], ids=["due", "not due"])
async def test_mqadmin_keeps_a_retry_in_a_raft_group_without_the_work_queue(tmp_path, level):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, WORK, "g")
        async with second_raft_group(tmp_path, namesrv) as second:
            tables = second.nodes["n0"].state.tables
            await wait_until(lambda: tables.raft_groups.names, limit=30, every=1)
            await mq.admin.create_group("g")
            await wait_until(lambda: tables.claims.committed, limit=30, every=1)
            await send_retry(mq, second, level=level)
            await delete_with_mqadmin(mq, second)
            await trio.sleep(35)
            await mq.admin.create_group("g", topics=["jobs"])
            assert await finish_all(mq, "g") == [b"0"], await expired(mq)


@pytest.mark.parametrize("is_elsewhere", [False, True])
async def test_a_renamed_group_gets_a_retry_from_a_raft_group_that_has_had_no_task(tmp_path, is_elsewhere):
    async with whole_cluster(tmp_path) as (mq, namesrv, first):
        await declare(mq, 1, WORK, "g")
        async with second_raft_group(tmp_path, namesrv) as second:
            await wait_until(lambda: second.nodes["n0"].state.tables.raft_groups.names, limit=30, every=1)
            await mq.admin.create_topic("jobs", queues=1, attributes=WORK)
            assert await finish_all(mq, "g") == [b"0"]
            await send_retry(mq, second if is_elsewhere else first)
            await mq.admin.create_group("new", topics=["jobs"])
            await trio.sleep(22)
            await mq.admin.delete_group("g")
            assert await finish_all(mq, "new") == [b"0"], await expired(mq)


async def test_a_retry_whose_origin_no_poll_has_shown_stays_until_it_is_purged(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, WORK)
        async with second_raft_group(tmp_path, namesrv) as second:
            state = second.nodes["n0"].state
            await wait_until(lambda: state.tables.raft_groups.names, limit=30, every=1)
            await mq.admin.create_group("g", topics=["jobs"])
            await send_retry(mq, second)
            await delete_with_mqadmin(mq, second)
            assert state.queues.offsets_of("%RETRY%g", 0) == (0, 1)
            await mq.admin.purge_topic("%RETRY%g")
            with pytest.raises(QuorateError, match="work queue jobs"):  # it stays in the first Raft group
                await mq.admin.delete_topic("%RETRY%g")
            assert state.topics.get("%RETRY%g") is None


@pytest.mark.parametrize("other", [None, {}, WORK], ids=["alone", "beside a topic", "beside a work queue"])
async def test_a_retry_stays_in_a_raft_group_that_has_yet_to_learn_of_its_hold(tmp_path, other):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, WORK)
        async with second_raft_group(tmp_path, namesrv, group=SHORT) as second:
            node = second.nodes["n0"]
            await wait_until(lambda: node.state.tables.raft_groups.names, limit=30, every=1)
            await mq.admin.create_topic("mails", queues=1, attributes=other)
            await trio.sleep(3)
            await mq.admin.create_group("g", topics=["jobs"] if other is None else ["jobs", "mails"])
            await send_retry(mq, second, level=3)
            await mq.admin.delete_group("g")
            await trio.sleep(35)
            await mq.admin.delete_topic("mails")
            await pass_traffic(node)
            await mq.admin.create_group("g", topics=["jobs"])
            assert len([*await mq.admin.dead_letters("g"), *await finish_all(mq, "g")]) == 1


async def test_a_retry_from_an_ordinary_topic_elsewhere_is_held_only_until_polls_have_shown_that(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, {})
        async with second_raft_group(tmp_path, namesrv) as second:
            state = second.nodes["n0"].state
            await wait_until(lambda: state.tables.raft_groups.names, limit=30, every=1)
            await mq.admin.create_group("g", topics=["jobs"])
            await send_retry(mq, second)
            await wait_until(lambda: not state.holds.is_holder("g"), limit=100, every=1)
            await mq.admin.delete_group("g")
            assert state.topics.get("%RETRY%g") is None


async def test_a_retry_returns_to_a_work_queue_that_has_yet_to_learn_of_its_group(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK)
        await mq.admin.create_topic("mails", queues=1, attributes=WORK)
        await mq.admin.create_group("g", topics=["mails"])
        await send_retry(mq, cluster)
        await mq.admin.delete_group("g")
        assert await finish_all(mq, "new") == [b"0"]


async def test_deleting_a_deleted_groups_held_dead_letters_fails_until_they_are_purged(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        await mq.admin.delete_group("g")
        await trio.sleep(2)
        with pytest.raises(QuorateError, match="purge it first"):
            await mq.admin.delete_topic("%DLQ%g")
        assert await mq.admin.purge_topic("%DLQ%g") == 1
        await mq.admin.delete_topic("%DLQ%g")
        assert cluster.nodes["n0"].state.topics.get("%DLQ%g") is None


async def test_mqadmin_keeps_the_tasks_of_a_group_that_a_running_worker_creates_again(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        await send_retry(mq, cluster)
        await mq.admin.delete_group("g", clean_offsets=False)
        worker = await StockMember(mq, cluster.address("n0"), "worker").subscribe("*")
        for topic in ("%RETRY%g", "%DLQ%g"):
            await mq.admin.call(cluster.address("n0"), RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic})
        await worker.leave()
        assert (await finish_all(mq, "g"), len(await mq.admin.dead_letters("g"))) == ([b"0"], 1)


@pytest.mark.parametrize("was_purged", [False, True])
async def test_mqadmin_keeps_another_groups_retry_from_a_dead_letter_work_queue(tmp_path, was_purged):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        await mq.admin.create_topic("%DLQ%g", queues=1, attributes=WORK)
        if was_purged:
            await mq.admin.purge_topic("%DLQ%g")
        await reject(mq, "g")
        async with mq.subscribe("%DLQ%g", group="h") as inbox:
            await (await receive(inbox)).nak(delay=60)
        await wait_until(lambda: cluster.nodes["n0"].state.queues.min_offset("%DLQ%g", 0), limit=50, every=1)
        await delete_with_mqadmin(mq, cluster)
        await mq.admin.create_topic("%DLQ%g", queues=1)
        await trio.sleep(60)
        assert await finish_all(mq, "h", "%DLQ%g") == [b"0"]
        await mq.admin.purge_topic("%DLQ%g")
        await mq.admin.delete_topic("%DLQ%g")


@pytest.mark.parametrize("count", [0, 1])
async def test_held_retries_are_delivered_after_their_group_has_got_fewer_retry_queues(tmp_path, count):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 8, WORK)
        await mq.admin.create_group("g", retry_queues=4)
        async with mq.subscribe("jobs", group="g") as inbox:
            for _ in range(8):
                await (await receive(inbox)).nak(delay=10)
        await trio.sleep(20)
        await mq.admin.create_group("g", retry_queues=count)
        assert len(await finish_all(mq, "g")) == 8


async def test_a_deleted_groups_retry_returns_to_a_work_queue_that_has_become_a_held_topic(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 1, WORK, "g")
        async with mq.subscribe("jobs", group="g") as inbox:
            await (await receive(inbox)).nak(delay=30)
        await mq.admin.delete_group("g")
        await mq.admin.create_topic("jobs", attributes={"work.queue": False, "hold.unread": True})
        await trio.sleep(40)
        assert await finish_all(mq, "new") == [b"0"]


async def test_a_retry_from_a_raft_group_without_the_work_queue_reaches_a_group_that_pops(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, WORK, "g")
        async with second_raft_group(tmp_path, namesrv) as second:
            await wait_until(lambda: second.nodes["n0"].state.tables.raft_groups.names, limit=30, every=1)
            await mq.admin.create_group("g")
            await send_retry(mq, second)
            async with mq.subscribe("jobs", group="g", pop=True) as inbox:
                await receive(inbox, within_s=100)


async def test_a_purged_retry_does_not_return_to_its_queue_when_its_group_is_deleted(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_retry(mq, cluster, level=2)
        await mq.admin.purge_topic("%RETRY%g")
        await mq.admin.delete_group("g")
        await trio.sleep(10)
        assert await finish_all(mq, "new") == []


async def test_with_access_control_a_retry_enters_no_work_queue_that_its_group_never_read(tmp_path):
    async with secured_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "h")
        await mq.admin.create_topic("mails", queues=1, attributes=WORK)
        await mq.admin.create_group("g", topics=["mails"])
        await send_retry(mq, cluster)
        await mq.admin.delete_group("g")
        await trio.sleep(60)
        assert await finish_all(mq, "h") == []
        assert cluster.nodes["n0"].state.queues.max_offset("%DLQ%g", 0) == 1


@pytest.mark.parametrize("reader", ["g", "successor"])
@pytest.mark.parametrize("change", [None, "purged", "recreated"])
async def test_a_due_retry_stays_out_of_a_purged_or_recreated_queue(tmp_path, change, reader):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        async with mq.subscribe("jobs", group="g") as inbox:
            await (await receive(inbox)).nak(5)
        await wait_until(lambda: cluster.nodes["n0"].state.queues.max_offset("%RETRY%g", 0), limit=10)
        if change == "purged":
            await mq.admin.purge_topic("jobs")
        elif change == "recreated":
            await mq.admin.delete_topic("jobs")
            await declare(mq, 0, WORK, "g")
        if reader == "g":  # a stock POP consumer reads only the copies in its POP retry topic
            fields = {"consumerGroup": "g", "topic": "jobs", "queueId": -1, "invisibleTime": 1_000, "maxMsgNums": 0}
            await mq.admin.call(cluster.address("n0"), RequestCode.POP_MESSAGE, fields, accept=(0, 210))
        else:
            await mq.admin.delete_group("g")
        await trio.sleep(30)
        queues, target = cluster.nodes["n0"].state.queues, "%RETRY%g+jobs" if reader == "g" else "jobs"
        low, high = queues.offsets_of(target, 0)
        assert high - low == (change is None or (change, reader) == ("recreated", "g"))  # a deletion keeps due retries
        assert queues.max_offset("%DLQ%g", 0) == ((change, reader) == ("recreated", "successor"))


async def test_a_resent_dead_letter_outlasts_a_purge(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        assert await mq.admin.resend_dead_letters("g") == 1
        await mq.admin.purge_topic("jobs")
        await mq.admin.delete_group("g")
        await trio.sleep(30)
        assert await finish_all(mq, "new") == [b"0"]


@pytest.mark.parametrize("end", ["nak", "reject", "shutdown"])
@pytest.mark.parametrize("retry", ["of a pop", "of a pull"])
async def test_a_retry_that_a_worker_has_during_a_purge_never_returns(tmp_path, retry, end):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        if retry == "of a pop":
            await expire(mq, cluster, "g", 1)
        else:
            async with mq.subscribe("jobs", group="g") as inbox:
                await (await receive(inbox)).nak(1)
        async with mq.subscribe("jobs", group="g", pop=True) as inbox:
            message = await receive(inbox)
            await mq.admin.purge_topic("jobs")
            if end != "shutdown":
                await message.nak(5) if end == "nak" else message.reject()
        await trio.sleep(30)
        assert await mq.admin.dead_letters("g") == [] and not cluster.nodes["n0"].state.tables.pop.in_flight
        await mq.admin.delete_group("g")
        await trio.sleep(30)
        assert await finish_all(mq, "new") == []
