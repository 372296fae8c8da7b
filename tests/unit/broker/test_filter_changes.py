"""No task of a work queue is skipped while the members of its group have different filters."""

from contextlib import suppress
from unittest.mock import Mock

import pytest
import trio

import quorate
from broker.consume.subscribers import ROLLBACK_S
from broker.service import BUSY
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.windows import Window
from tests.support.broker.pop_client import pop_ext
from tests.support.broker.small_disks import leader_and_follower
from tests.support.client.jobs import (
    HELD,
    WORK,
    declare,
    expired,
    finish_all,
    receive,
    request_at_once,
    send_tagged,
    work,
)
from tests.support.client.stock_member import StockMember
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


def queue(number):
    return quorate.MessageQueue("jobs", "broker-a", number)


async def test_a_deploy_widens_the_filter_while_the_old_member_works(tmp_path):
    got = []
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, WORK, "g", queues=2)
        for number in range(2):
            for tag in ["mail", "video", "video", "video", "mail"]:
                await mq.send("jobs", tag, tag=tag, queue=queue(number))
        async with quorate.connect(namesrv, env=mq._instance.env) as other, trio.open_nursery() as nursery:
            async with mq.subscribe("jobs", group="g", filter="mail") as inbox:
                running = []
                while (message := await inbox.receive(timeout=2)) is not None:
                    running.append(message)
                nursery.start_soon(work, other, "mail || video", {}, got)
                await trio.sleep(10)  # the old member's tasks take 10 s
                for message in running:
                    await message.ack()
                await trio.sleep(6)
            await trio.sleep(60)
            nursery.cancel_scope.cancel()
        assert got.count(b"video") == 6


async def test_a_new_leader_still_leaves_the_other_member_its_tasks(tmp_path):
    got = []
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster):
        await declare(mq, 0, WORK, "g")
        async with quorate.connect(namesrv, env=mq._instance.env) as other, trio.open_nursery() as nursery:
            assert await finish_all(other, "g", filter="video", pop=True) == []
            nursery.start_soon(work, mq, "mail", {"pop": True}, got)
            await send_tagged(mq, *["video"] * 5)
            await trio.sleep(2)
            await cluster.kill(await cluster.leader())
            await cluster.leader()
            await trio.sleep(15)
            videos = await finish_all(other, "g", filter="video", pop=True)
            nursery.cancel_scope.cancel()
        assert len(videos) == 5, await expired(mq)


async def test_a_stopped_pop_does_not_spin_on_cold_reads(tmp_path, monkeypatch):
    got, reads = [], []
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 0, WORK, "g")
        group = cluster.nodes["n0"].group
        read_cold = group.read_cold

        async def slow(*part):
            reads.append(part)
            await trio.sleep(0.02)
            return await read_cold(*part)

        assert await finish_all(mq, "g", filter="video", pop=True) == []
        await send_tagged(mq, "video")
        monkeypatch.setattr(group, "read_cached", lambda *_: None)  # a file system without RWF_NOWAIT
        monkeypatch.setattr(group, "read_cold", slow)
        async with quorate.connect(namesrv, env=mq._instance.env) as other, trio.open_nursery() as nursery:
            nursery.start_soon(work, other, "mail", {"pop": True}, [])
            await trio.sleep(2)
            nursery.start_soon(work, mq, "video", {"pop": True}, got)
            await trio.sleep(20)
            nursery.cancel_scope.cancel()
        assert (got, len(reads) < 50) == ([b"video"], True), len(reads)


async def test_a_waiting_stock_pull_ends_when_its_member_changes_its_filter(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g", queues=2)
        member = await StockMember(mq, cluster.address("n0"), "one").subscribe("mail")

        async def wait():
            assert await member.pull(0, wait_ms=15_000) == ResponseCode.SUBSCRIPTION_NOT_LATEST

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await trio.sleep(1)
            await member.subscribe("mail||video")
            await member.pull(0, queue_id=1)
            await mq.send("jobs", "video", tag="video", queue=queue(0))


async def test_an_old_member_that_reconnects_does_not_become_the_newest(tmp_path):
    got = []
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 0, WORK, "g", queues=2)
        env = mq._instance.env
        async with (
            quorate.connect(namesrv, env=env) as old,
            quorate.connect(namesrv, env=env) as new,
            trio.open_nursery() as nursery,
        ):
            for member in ((old, "mail"), (new, "mail || video")):
                nursery.start_soon(work, *member, {}, got)
                await trio.sleep(5)
            group = cluster.nodes["n0"].broker.clients.consumer_group("g")
            next(iter(group.members)).close("test")  # the old member's connection breaks
            await trio.sleep(35)
            for number in range(6):
                await mq.send("jobs", "video", tag="video", queue=quorate.MessageQueue("jobs", "broker-a", number % 2))
            outcome = await expired(mq), len(got)
            nursery.cancel_scope.cancel()
        assert outcome == ({"g": 0}, 3)


async def test_a_new_leader_serves_the_former_filter_only_once_the_present_one_has_had_time_to_return(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        for used in ("mail", "mail || video"):
            await finish_all(mq, "g", filter=used)
        await cluster.kill(await cluster.leader())
        await send_tagged(mq, "video", "mail")
        assert await finish_all(mq, "g", filter="mail") == []
        assert len(await finish_all(mq, "g", filter="mail || video")) == 2
        await send_tagged(mq, "mail")
        async with mq.subscribe("jobs", group="g", filter="mail") as inbox:  # the deploy is rolled back
            assert await inbox.receive(timeout=2 * ROLLBACK_S) is not None


async def test_what_a_lite_pull_consumer_may_only_have_prefetched_with_its_new_filter_is_counted(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "video", "mail")
        member = await StockMember(mq, cluster.address("n0"), "one").subscribe("mail")
        await member.pull(0)
        await member.subscribe("mail||video")
        await member.beat(consumeType="CONSUME_ACTIVELY")
        assert await member.pull(3) == ResponseCode.PULL_OFFSET_MOVED
        await member.pull(0)
        assert await member.commit(3)  # it has consumed only the mail, and then crashes
        assert await expired(mq) == {"g": 3}


async def test_a_member_commits_only_what_it_has_been_served_with_its_new_filter(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "video", "mail")
        member = await StockMember(mq, cluster.address("n0"), "one").subscribe("mail")
        await member.pull(0)
        await member.subscribe("mail||video")
        assert await member.pull(3) == ResponseCode.PULL_OFFSET_MOVED
        assert not await member.commit(3)  # Java 4.9 and Go move only after 10 s
        await member.pull(0, count=1)
        assert not await member.commit(3)  # Java's lite pull consumer keeps its consumed offset
        await member.pull(1)
        assert await member.commit(3)
        assert (member.got.count(b"video"), await expired(mq)) == (2, {"g": 0})


@pytest.mark.parametrize(
    ("tags", "code"), [("video", ResponseCode.SUBSCRIPTION_NOT_LATEST), ("*", ResponseCode.SUCCESS)]
)
async def test_only_a_group_with_a_filter_waits_for_a_heartbeat_on_each_connection(tmp_path, tags, code):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv) as other:
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video")
        await StockMember(other, cluster.address("n0"), "new").subscribe(tags)
        member = StockMember(mq, cluster.address("n0"), "old")
        member.version = 1  # as reported on the other connection
        assert await member.pull(0) == code


async def test_a_pull_with_a_newer_subscription_waits_for_its_heartbeat(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "mail")
        member = await StockMember(mq, cluster.address("n0"), "one").subscribe("mail")
        member.version += 1
        assert await member.pull(0) == ResponseCode.SUBSCRIPTION_NOT_LATEST
        await member.beat()
        assert await member.pull(0) == ResponseCode.SUCCESS


async def test_a_task_that_an_ordered_pop_in_flight_has_skipped_is_counted(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "mail", "video", "mail")
        member = StockMember(mq, cluster.address("n0"), "one")
        ext = (await member.pop_in_order("mail")).ext
        assert not (await member.pop_in_order("mail||video")).body
        for offset in (0, 2):
            receipt = f"0 {ext['popTime']} 60000 {ext['reviveQid']} 0 broker-a 0 {offset}"
            await member.call(RequestCode.ACK_MESSAGE, extraInfo=receipt, offset=offset)
        assert await expired(mq) == {"g": 1}


@pytest.mark.parametrize("attributes", [HELD, WORK], ids=["held", "work queue"])
@pytest.mark.parametrize("is_stock", [False, True])
async def test_a_new_filter_does_not_skip_a_failed_ordered_message(tmp_path, attributes, is_stock):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, attributes, "g")
        await send_tagged(mq, "video")
        async with mq.subscribe("jobs", group="g", filter="video", pop=True, orderly=True) as inbox:
            await (await receive(inbox)).nak(delay=30)
        await trio.sleep(100)
        if is_stock:
            assert not (await StockMember(mq, cluster.address("n0"), "one").pop_in_order("mail")).body
        else:
            assert await finish_all(mq, "g", filter="mail", pop=True, orderly=True) == [b"video"]
        assert (await expired(mq), len(await mq.admin.dead_letters("g"))) == ({"g": 0}, is_stock)


@pytest.mark.parametrize(("tags", "got", "count"), [("mail || video", [b"0"], 1), ("video", [], 2)])
async def test_what_was_finished_by_key_is_credited_to_the_former_filter(tmp_path, tags, got, count):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "g")
        for number, tag in enumerate(["mail", "video", "mail"]):
            await mq.send("jobs", str(number), tag=tag, order_key=str(number))
        async with mq.subscribe("jobs", group="g", filter="mail", order_by="key") as inbox:
            await receive(inbox)
            await (await receive(inbox)).ack()
        assert (await finish_all(mq, "g", filter=tags, order_by="key"), await expired(mq)) == (got, {"g": count})


@pytest.mark.parametrize("is_java", [False, True])
async def test_a_program_may_pull_each_queue_with_another_filter(tmp_path, is_java):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g", queues=2)
        if is_java:
            await StockMember(mq, cluster.address("n0"), "one").beat(consumeType="CONSUME_ACTIVELY")
        consumer, queues = mq.pull_consumer("g"), {"mail": queue(0), "video": queue(1)}
        for offset in range(40):
            for tag, each in queues.items():
                await mq.send("jobs", tag, tag=tag if offset else "video", queue=each)
                await consumer.pull(each, offset, filter=tag)
            for each in queues.values():
                await consumer.commit(each, offset + 1)
        assert await expired(mq) == {"g": 1}


@pytest.mark.parametrize("commits_elsewhere", [False, True])
async def test_what_a_program_commits_after_pulls_with_several_filters_is_counted(tmp_path, commits_elsewhere):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), quorate.connect(namesrv) as other:
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "mail", "video")
        for offset, tag in [(0, "mail"), (2, "video")]:
            assert (await mq.pull_consumer("g").pull(queue(0), offset, filter=tag)).status == "FOUND"
        await (other if commits_elsewhere else mq).pull_consumer("g").commit(queue(0), 3)
        assert await expired(mq) == {"g": 3}


@pytest.mark.parametrize(("reported", "count"), [(True, 0), (False, 1)])
async def test_a_member_may_commit_on_another_connection(tmp_path, reported, count):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv) as other:
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video")
        puller, committer = (StockMember(each, cluster.address("n0"), "one") for each in (mq, other))
        for tags in ("mail", "video"):
            await (await puller.subscribe(tags)).pull(0)
        if reported:
            await committer.subscribe("video")
        assert (await committer.commit(1), await expired(mq)) == (True, {"g": count})


async def test_an_asterisk_among_tags_does_not_count_as_receiving_everything(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "mail")
        assert (await finish_all(mq, "g", filter="mail || *"), await expired(mq)) == ([b"mail"], {"g": 1})


async def test_the_filters_of_broadcasting_members_are_not_logged(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await StockMember(mq, cluster.address("n0"), "one").beat(messageModel="BROADCASTING")
        await mq.pull_consumer("g").pull(queue(0), 0, filter="mail")
        await send_tagged(mq, "mail")
        assert not cluster.nodes["n0"].state.tables.task_readers.is_filtered("jobs")


@pytest.mark.parametrize("kind", [{"pop": True}, {"orderly": True}, {"order_by": "key"}], ids=str)
async def test_a_failed_ordered_task_is_delivered_or_counted_if_the_kind_of_consumer_changes(tmp_path, kind):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video")
        async with mq.subscribe("jobs", group="g", filter="video", pop=True, orderly=True) as inbox:
            await (await receive(inbox)).nak(delay=30)
        await trio.sleep(100)
        await send_tagged(mq, "mail")
        got = await finish_all(mq, "g", filter="mail", **kind)
        assert b"mail" in got
        assert got.count(b"video") + (await expired(mq))["g"] == 1


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_leader_serves_no_filter_that_it_cannot_commit(tmp_path, is_lost):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "video", "mail")
        leader, consumer, result = await cluster.leader(), mq.pull_consumer("g"), None
        await trio.sleep(1)
        followers = [name for name in cluster.nodes if name != leader and is_lost]
        for name in followers:
            await cluster.kill(name)
        with suppress(quorate.QuorateError), trio.move_on_after(1):
            result = await consumer.pull(queue(0), 0, filter="mail")
        await trio.sleep(0.2)
        await cluster.kill(leader)
        for name in followers:
            await cluster.start(name)
        await cluster.leader()
        await trio.sleep(5)
        result = result or await consumer.pull(queue(0), 0, filter="mail")
        await consumer.commit(queue(0), result.next_offset)
        assert await expired(mq) == {"g": 2}


@pytest.mark.parametrize("tags", ["mail", "mail || video"])
async def test_progress_by_key_is_stored_after_a_deploy_with_a_smaller_buffer(tmp_path, tags):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "g")
        for number in range(150):
            await mq.send("jobs", str(number).ljust(1000), tag="mail", order_key="a" if number < 149 else "b")
        async with mq.subscribe("jobs", group="g", filter="mail", order_by="key") as inbox:
            await receive(inbox)
            await (await receive(inbox)).ack()
        async with mq.subscribe("jobs", group="g", filter=tags, order_by="key", max_buffered_bytes=10_000) as inbox:
            for _ in range(20):
                await (await receive(inbox, within_s=60)).ack()
        assert len(await finish_all(mq, "g", filter=tags, order_by="key")) == 129


@pytest.mark.parametrize("former", ["mail", "video"])
async def test_a_program_pulls_by_hand_after_the_members_have_left(tmp_path, former):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "g")
        for tags in (former, "mail || video"):
            await finish_all(mq, "g", filter=tags)
        await send_tagged(mq, "mail")
        assert (await mq.pull_consumer("g").pull(queue(0), 0, filter="mail")).status == "FOUND"


@pytest.mark.parametrize("is_rejected", [False, True])
async def test_a_follower_serves_a_filter_only_once_it_is_committed(tmp_path, monkeypatch, is_rejected):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "mail")
        leader, name = await leader_and_follower(cluster)
        member = await StockMember(mq, cluster.address(name), "one").subscribe("mail")
        await wait_until(lambda: cluster.nodes[name].state.queues.max_offset("jobs", 0) == 2)
        if is_rejected:
            monkeypatch.setattr(leader.state.proposer, "propose_op", lambda _op, done: done(BUSY))
        await member.pull(0)
        is_logged = leader.state.tables.task_readers.is_filtered("jobs")
        assert (member.got, is_logged) == (([], False) if is_rejected else ([b"mail"], True))


async def test_an_asterisk_with_a_blank_is_a_tag_as_it_is_for_java(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "mail")
        member = await StockMember(mq, cluster.address("n0"), "one").subscribe("* ")
        await member.pull(0)
        await member.commit(2)
        assert (member.got, await expired(mq)) == ([], {"g": 2})


async def test_the_first_member_with_a_filter_drops_no_task_before_its_heartbeat(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv) as other:
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "mail")
        await StockMember(other, cluster.address("n0"), "old").subscribe("*")
        member = StockMember(mq, cluster.address("n0"), "new")
        member.tags, member.version = "mail", 2  # its heartbeat has reached only another Raft group
        if is_served := await member.pull(0) == ResponseCode.SUCCESS:
            await member.commit(2)
        await member.beat()
        await member.pull(2 if is_served else 0)
        await member.commit(2)
        assert (member.got, await expired(mq)) == ([b"mail"], {"g": 1})


@pytest.mark.parametrize("is_used", [False, True], ids=["unused queue", "used queue"])
async def test_what_a_waiting_pull_skips_after_a_change_is_counted_by_the_next_leader(tmp_path, is_used):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g", queues=2)
        consumer = mq.pull_consumer("g")
        if is_used:
            await mq.send("jobs", "video", tag="video", queue=queue(1))

        async def wait():
            offset = 0
            while offset < 2:
                offset = (await consumer.pull(queue(0), offset, filter="mail", suspend=10)).next_offset

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await trio.sleep(1)
            await consumer.pull(queue(1), 0, filter="mail || video")
            for tag in ("video", "mail"):
                await mq.send("jobs", tag, tag=tag, queue=queue(0))
        await cluster.kill(await cluster.leader())
        await cluster.leader()
        await consumer.commit(queue(0), 2)
        assert (await expired(mq))["g"] >= 1


async def test_a_broadcasting_member_does_not_hide_the_filter_of_the_others(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv) as other:
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "mail")
        member = await StockMember(mq, cluster.address("n0"), "one").subscribe("mail")
        listener = StockMember(other, cluster.address("n0"), "two")
        await listener.beat(messageModel="BROADCASTING")
        await member.pull(0)
        await member.commit(2)
        await listener.leave()
        await member.beat()
        await member.pull(2)
        assert (member.got, await expired(mq)) == ([b"mail"], {"g": 1})


@pytest.mark.parametrize("joins_after_s", [0.2, 2], ids=["during the read", "after it"])
async def test_a_pop_that_waits_for_the_disk_is_not_credited_to_a_later_filter(tmp_path, monkeypatch, joins_after_s):
    got = []
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "video", "mail")
        group, reading = cluster.nodes["n0"].group, trio.Event()
        read_cold = group.read_cold

        async def slow(*part):
            reading.set()
            await trio.sleep(0.5)
            return await read_cold(*part)

        monkeypatch.setattr(group, "read_cached", lambda *_: None)  # the backlog is not in the page cache
        monkeypatch.setattr(group, "read_cold", slow)
        async with quorate.connect(namesrv, env=mq._instance.env) as other, trio.open_nursery() as nursery:
            nursery.start_soon(work, mq, quorate.Sql("kind = 'mail'"), {"pop": True}, got)
            await reading.wait()
            await trio.sleep(joins_after_s)
            nursery.start_soon(work, other, quorate.Sql("kind IN ('mail', 'video')"), {"pop": True}, got)
            counted = (await expired(mq))["g"]
            nursery.cancel_scope.cancel()
        assert got.count(b"video") + counted == 2


async def test_a_pop_skips_nothing_while_the_log_rejects_its_filter(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video")
        with monkeypatch.context() as patch:
            patch.setattr(cluster.nodes["n0"].state.proposer, "propose_op", lambda _op, done: done(BUSY))
            await StockMember(mq, cluster.address("n0"), "one").pop_in_order("mail")
        assert await finish_all(mq, "g") == [b"video"]


async def test_a_task_that_is_dropped_within_a_window_is_not_credited_to_a_later_filter(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "mail")
        windows, key = cluster.nodes["n0"].broker.windows, ("g", "jobs", 0)
        windows._log(Mock(principal=None), key, "writer", 1, Window(2, [0]), Mock())
        for tags in ("mail", "mail || video"):
            await mq.pull_consumer("g").pull(queue(0), 0, filter=tags)
        windows.commit(Mock(principal=None), key, "writer", 2, Window(2), Mock())
        assert await expired(mq) == {"g": 1}


async def test_what_a_waiting_pull_skips_is_counted_after_the_change_has_ended(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "g")
        consumer, got = mq.pull_consumer("g"), []

        async def wait_for_mail():
            result = await consumer.pull(queue(0), 0, filter="mail", suspend=15)
            got.extend(each.body for each in result.messages)
            with suppress(quorate.QuorateError):
                await consumer.commit(queue(0), result.next_offset)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_for_mail)
            await trio.sleep(1)
            await consumer.pull(queue(0), 0, filter="video")
            await send_tagged(mq, "video")
            got.extend(each.body for each in (await consumer.pull(queue(0), 0, filter="video")).messages)
            await consumer.commit(queue(0), 1)  # this ends the change
            await send_tagged(mq, "video", "video", "video", "mail")
        counted = (await expired(mq))["g"]
        got += await finish_all(mq, "g")
        assert got.count(b"video") + counted >= 4


async def test_a_pop_is_not_credited_to_the_filter_of_a_pull_that_overtakes_it(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        pop = RequestCode.POP_MESSAGE, pop_ext(consumerGroup="g", topic="jobs", invisibleTime=600_000, exp="mail")
        await request_at_once(mq, cluster, pop)
        await send_tagged(mq, "video", "mail")
        pull = {
            "consumerGroup": "g", "topic": "jobs", "queueId": 0, "queueOffset": 2, "maxMsgNums": 1, "sysFlag": 4,
            "commitOffset": 0, "suspendTimeoutMillis": 0, "subscription": "*", "subVersion": 0, "expressionType": "TAG",
        }  # fmt: skip
        await request_at_once(mq, cluster, pop, (RequestCode.PULL_MESSAGE, pull))
        assert await expired(mq) == {"g": 1}
