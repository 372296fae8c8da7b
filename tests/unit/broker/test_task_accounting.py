"""A task leaves its work queue acknowledged, as a dead letter, or counted and reported."""

import pytest
import trio

import quorate
from broker.cluster.subscriptions import POLL_S
from broker.consume.task_audit import INTERVAL_S, SUCCESSOR_WAIT_MS
from broker.pop.service import POPPING_S
from broker.retention.expired import SCAN_INTERVAL_S
from quorate._admin.drain import DrainAdmin
from quorate._consume.pop import pop as stock_pop
from quorate.cluster.checkup import retention_findings
from quorate.pull import pull_from, subscription_of
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_command
from quorate.remoting.message_codec import decode_stored_many
from tests.support.broker.trims import SHORT, log, pass_traffic
from tests.support.client.jobs import (
    HELD,
    WORK,
    declare,
    expire,
    expired,
    finish_all,
    receive,
    reject,
    request_at_once,
    send_tagged,
    work,
)
from tests.support.client.stock_member import StockMember
from tests.support.client.whole_cluster import second_raft_group, whole_cluster
from tests.support.env import wait_until

QUEUE = quorate.MessageQueue("jobs", "broker-a", 0)
KINDS = pytest.mark.parametrize("kind", [{}, {"pop": True}, {"order_by": "key"}], ids=["pull", "pop", "by key"])


async def commit_at(mq, address, offset):
    fields = {"consumerGroup": "g", "topic": "jobs", "queueId": 0, "commitOffset": offset}
    await mq.admin.call(address, RequestCode.UPDATE_CONSUMER_OFFSET, fields)


async def commit_on_new_connection(mq, namesrv, address, offset, language="JAVA"):
    """Commit as `mqadmin cloneGroupOffset` does, or in another language as a member does after a failover."""
    fields = {"consumerGroup": "g", "topic": "jobs", "queueId": "0", "commitOffset": str(offset)}
    command = Command(code=RequestCode.UPDATE_CONSUMER_OFFSET, opaque=0, language=language, ext=fields)
    async with quorate.connect(namesrv, env=mq._instance.env) as other:
        assert (await other._instance.remoting.invoke(address, command, 3)).code == ResponseCode.SUCCESS


async def pop_as_stock_client(mq, cluster, tags):
    taken = await stock_pop(
        mq._instance, cluster.address("n0"), "g", "jobs", "broker-a", subscription_of("jobs", tags, 0),
        max_messages=32, invisible_ms=60_000, suspend_s=1, attempt_id=None,
    )  # fmt: skip
    await trio.sleep(1)
    return [each.message.body for each in taken]


@pytest.mark.parametrize("pop", [False, True], ids=["pull", "pop"])
@pytest.mark.parametrize("clean", [False, True], ids=["offsets kept", "offsets deleted"])
@pytest.mark.parametrize("after_s", [0, 3 * SCAN_INTERVAL_S], ids=["at once", "after the floor has risen"])
async def test_a_renamed_group_gets_the_tasks_that_the_old_one_has_not_finished(tmp_path, pop, clean, after_s):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 5, WORK, "old")
        await expire(mq, cluster, "old", 1)
        await log(cluster.nodes["n0"], "pop", [["old", "jobs", 0, 4, 1, 1, 50_000, 0b1]])  # 2 and 3 are finished
        assert await finish_all(mq, "new", pop=pop) == [b"4"]
        await trio.sleep(after_s)
        await mq.admin.delete_group("old", clean_offsets=clean)
        assert [each.lag for each in await mq.admin.groups()] == [2]
        await trio.sleep(60)
        assert sorted(await finish_all(mq, "new", pop=pop)) == [b"0", b"1"]


async def test_a_renamed_group_gets_a_retry_that_was_not_due_yet(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 1, WORK, "old")
        async with mq.subscribe("jobs", group="old") as inbox:
            await (await receive(inbox)).nak(delay=30)
        await mq.admin.create_group("new", topics=["jobs"])
        await mq.admin.delete_group("old")
        await trio.sleep(40)
        assert await finish_all(mq, "new") == [b"0"]


@pytest.mark.parametrize("pop", [False, True], ids=["pull", "pop"])
async def test_deleting_a_later_group_repeats_only_its_unfinished_task(tmp_path, pop):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK)
        assert await finish_all(mq, "workers", pop=pop) == [b"0"]
        await trio.sleep(INTERVAL_S)
        await mq.send("jobs", "1")
        await expire(mq, cluster, "audit", 1)
        assert await finish_all(mq, "workers", pop=pop) == [b"1"]
        await mq.admin.delete_group("audit")
        assert await finish_all(mq, "workers", pop=pop) == [b"1"]


@KINDS
@pytest.mark.parametrize("by", ["tags", "sql"])
async def test_tasks_that_no_filter_matches_reach_a_later_group_or_are_counted(tmp_path, kind, by):
    def only(tag):
        return {"filter": tag if by == "tags" else quorate.Sql(f"kind = '{tag}'"), **kind}

    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK)
        await send_tagged(mq, *["mail", "video"] * 3)
        assert await finish_all(mq, "mail", **only("mail")) == [b"mail"] * 3
        videos = await finish_all(mq, "video", **only("video"))
        assert len(videos) + (await expired(mq))["mail"] == 3


@KINDS
async def test_only_the_tasks_that_every_group_has_skipped_are_counted_on_all_members(tmp_path, kind):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "mail", "video")
        await send_tagged(mq, "mail", "video", "audio", "video", "audio", "mail")
        assert await finish_all(mq, "mail", filter="mail", **kind) == [b"mail"] * 2
        assert await expired(mq) == {"mail": 0, "video": 0}
        await cluster.kill(leader := await cluster.leader())
        await cluster.leader()
        await cluster.start(leader)
        await trio.sleep(POPPING_S)  # until then, a member without a filter may have popped under the former leader
        assert await finish_all(mq, "video", filter="video", **kind) == [b"video"] * 2
        assert await expired(mq) == {"mail": 2, "video": 2}
        for node in cluster.nodes.values():
            assert (node.state.queues.min_offset("jobs", 0), node.broker.expired.of("mail", "jobs")) == (6, 2)
        assert await retention_findings(mq)


async def test_a_skipped_task_waits_for_a_deleted_groups_successor_and_is_then_counted(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g", "slow")
        await send_tagged(mq, "video", "mail")
        assert await finish_all(mq, "g", filter="mail", pop=True) == [b"mail"]
        await trio.sleep(POPPING_S)  # so that the group has one filter at a time
        await send_tagged(mq, "video")
        assert await finish_all(mq, "g", pop=True) == [b"video"]
        await mq.admin.delete_group("slow")
        await pass_traffic(cluster.nodes["n0"])
        assert await expired(mq) == {"g": 0}
        await trio.sleep(600)
        assert await expired(mq) == {"g": 1}
        await send_tagged(mq, "video", "mail")
        assert await finish_all(mq, "g", filter="mail", pop=True) == [b"mail"]
        await trio.sleep(30)
        await mq.admin.delete_group("g")
        assert await finish_all(mq, "next", filter="mail", pop=True) == [], "later tasks wait for nobody"


async def test_the_next_group_gets_what_a_deleted_group_has_just_skipped(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "mail")
        await send_tagged(mq, "video", "mail")
        async with mq.subscribe("jobs", group="mail", filter="mail", pop=True) as inbox:
            await (await receive(inbox)).ack()
        await mq.admin.delete_group("mail")
        assert await finish_all(mq, "video", filter="video") == [b"video"]


@pytest.mark.parametrize("kind", [{}, {"pop": True}], ids=["pull", "pop"])
@pytest.mark.parametrize("how", ["nak", "reject"])
async def test_a_task_that_fails_without_retry_queues_is_retried_or_becomes_a_dead_letter(tmp_path, kind, how):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 1, WORK)
        await mq.admin.create_group("g", retry_queues=0)
        async with mq.subscribe("jobs", group="g", **kind) as inbox:
            getattr(await receive(inbox), how)()
        await trio.sleep(60)
        await mq.admin.resend_dead_letters("g")
        assert await finish_all(mq, "g", **kind) == [b"0"]


@KINDS
@pytest.mark.parametrize("attributes", [HELD, WORK], ids=["held", "work queue"])
async def test_an_offset_that_was_stored_beyond_the_end_skips_no_task(tmp_path, kind, attributes):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 2, {}, "g")
        await commit_at(mq, cluster.address("n0"), 3)
        await mq.admin.create_topic("jobs", attributes=attributes)
        await mq.send("jobs", "2")
        await trio.sleep(2 * SCAN_INTERVAL_S)
        assert sorted(await finish_all(mq, "g", **kind)) == [b"0", b"1", b"2"]


async def test_a_pull_beyond_the_end_is_redirected_to_the_first_unfinished_task(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 3, WORK, "first")
        await mq.pull_consumer("first").commit(QUEUE, 1)
        assert (await mq.pull_consumer("g").pull(QUEUE, 100)).next_offset == 1


async def test_a_pull_beyond_the_end_skips_no_held_message(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 1, HELD)
        assert (await mq.pull_consumer("g").pull(QUEUE, 100)).next_offset == 0


@pytest.mark.parametrize("group", ["quick", "slow", "new"])
@pytest.mark.parametrize("to", ["earliest", {0: 2}, "latest"], ids=str)
async def test_the_preview_of_a_reset_reports_what_the_reset_does(tmp_path, group, to):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 4, WORK, "quick", "slow")
        await mq.admin.create_group("new")
        for name, offset in (("quick", 3), ("slow", 1)):
            await mq.pull_consumer(name).commit(QUEUE, offset)
        [preview] = await mq.admin.reset_offsets(group, "jobs", to, preview=True)
        [done] = await mq.admin.reset_offsets(group, "jobs", to)
        assert (preview, preview.repeated, preview.skipped) == (done, done.repeated, done.skipped)
        waiting = 1 if group == "quick" else 3
        assert len(await finish_all(mq, group)) == waiting + preview.repeated - preview.skipped


@pytest.mark.parametrize("pop", [False, True], ids=["pull", "pop"])
async def test_a_subscriber_gets_the_tasks_of_a_raft_group_that_hears_of_it_late(tmp_path, monkeypatch, pop):
    async def unreachable(*_):
        raise quorate.remoting.errors.ConnectFailed("partitioned")

    async with whole_cluster(tmp_path) as (mq, namesrv, first), second_raft_group(tmp_path, namesrv) as second:
        await mq.admin.create_topic("jobs", queues=1, attributes=WORK)
        await mq.admin.create_group("workers", topics=["jobs"])
        await mq.admin.create_group("audit")
        remote = quorate.MessageQueue("jobs", "broker-b", 0)
        await mq.send("jobs", "earlier", queue=remote)
        await trio.sleep(3 * POLL_S)
        with monkeypatch.context() as patch:
            patch.setattr(second.nodes["n0"].registration, "invoke", unreachable)
            fields = {"consumerGroup": "audit", "topic": "jobs"}
            await mq.admin.call(first.address("n0"), RequestCode.SUBSCRIBE_GROUP, fields)
            await mq.pull_consumer("workers").commit(remote, 1)
            await mq.send("jobs", "later", queue=remote)
            await mq.pull_consumer("workers").commit(remote, 2)
            await trio.sleep(3 * SCAN_INTERVAL_S)
        assert await finish_all(mq, "audit", pop=pop) == [b"later"]


async def test_nothing_about_filters_or_raft_groups_is_logged_while_a_member_is_older(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        node = cluster.nodes["n0"]
        monkeypatch.setattr(node.group, "older_members", lambda version: ["n1"] * (version >= 8))
        before = node.state.tables.snapshot()
        async with second_raft_group(tmp_path, namesrv):
            await declare(mq, 1, WORK, "g")
            assert await finish_all(mq, "g", filter="mail") == []
            await trio.sleep(3 * INTERVAL_S)
        after = node.state.tables.snapshot()
        assert [after[name] for name in ("task_readers", "raft_groups")] == [before["task_readers"], ([], 0, [])]


@pytest.mark.parametrize("later", ["video", quorate.Sql("kind = 'video'")], ids=["tags", "sql"])
@pytest.mark.parametrize("attributes", [WORK, HELD], ids=["work queue", "held"])
async def test_a_retry_is_delivered_although_the_filter_has_changed(tmp_path, later, attributes):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, attributes, "g")
        await send_tagged(mq, "mail")
        await expire(mq, cluster, "g", 1)
        assert await finish_all(mq, "g", filter=later, pop=True) == [b"mail"]


@pytest.mark.parametrize(("wait_s", "dead"), [(0, []), (65, [b"mail"])], ids=["another member wants it", "none does"])
async def test_a_retry_that_a_stock_pop_client_would_drop_for_its_tag_is_kept(tmp_path, wait_s, dead):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "mail", "video")
        await expire(mq, cluster, "g", 2)
        await trio.sleep(wait_s)
        assert await pop_as_stock_client(mq, cluster, "video") == [b"video"]
        assert [each.body for each in await mq.admin.dead_letters("g")] == dead


@pytest.mark.parametrize("kind", [{"pop": True}, {"pop": True, "orderly": True}], ids=["pop", "ordered pop"])
@pytest.mark.parametrize(
    "new", ["mail || video", "video", quorate.Sql("kind = 'video'")], ids=["wider", "other", "sql"]
)
async def test_members_with_different_filters_leave_each_other_their_tasks(tmp_path, kind, new):
    got = []
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, WORK, "g", queues=2)
        async with quorate.connect(namesrv, env=mq._instance.env) as other, trio.open_nursery() as nursery:
            for member in ((mq, "mail"), (other, new)):
                nursery.start_soon(work, *member, kind, got)
                await trio.sleep(3)
            for _ in range(5):
                await send_tagged(mq, "video", "audio", "mail", "video", "mail")
                await trio.sleep(1.3)
            assert sorted(got) == [b"mail"] * 10 + [b"video"] * 10
            assert await expired(mq) == {"g": 5}
            nursery.cancel_scope.cancel()


@KINDS
async def test_a_task_whose_tag_only_shares_the_hash_of_the_filter_is_counted(tmp_path, kind):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "BB")
        assert (await finish_all(mq, "g", filter="Aa", **kind), await expired(mq)) == ([], {"g": 1})


async def test_a_task_that_a_followers_pull_skips_is_counted(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "mail")
        await trio.sleep(1)
        follower = cluster.address(min(set(cluster.nodes) - {await cluster.leader()}))
        wanted = subscription_of("jobs", "mail", 0)
        result = await pull_from(mq._instance, follower, "g", QUEUE, 0, wanted, max_messages=32, suspend_s=0)
        await mq.pull_consumer("g").commit(QUEUE, result.next_offset)
        assert ([each.body for each in result.messages], await expired(mq)) == ([b"mail"], {"g": 1})


@pytest.mark.parametrize("pop", [False, True], ids=["pull", "pop"])
async def test_one_of_two_filtered_groups_is_deleted_before_its_successor_starts(tmp_path, pop):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "mail", "old")
        await send_tagged(mq, "video")
        assert await finish_all(mq, "old", filter="video", pop=pop) == [b"video"]
        await send_tagged(mq, "audio", "video", "mail")
        await mq.admin.delete_group("old")
        await send_tagged(mq, "video")
        assert await finish_all(mq, "mail", filter="mail", pop=pop) == [b"mail"]
        assert await expired(mq) == {"mail": 1}
        assert await finish_all(mq, "new", filter="video", pop=pop) == [b"video"] * 2
        assert await expired(mq) == {"mail": 1, "new": 0}


async def test_the_dead_letters_of_a_renamed_group_are_held_and_can_reach_its_successor(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 1, WORK, "old")
        await reject(mq, "old")
        await mq.admin.create_group("new", topics=["jobs"])
        await mq.admin.delete_group("old")
        await pass_traffic(cluster.nodes["n0"])
        await mq.admin.create_group("old")
        assert await mq.admin.resend_dead_letters("old") == 1
        await mq.admin.delete_group("old")
        assert await finish_all(mq, "new") == [b"0"]


@pytest.mark.parametrize("attributes", [WORK, HELD], ids=["work queue", "held"])
@pytest.mark.parametrize("is_gained", [False, True], ids=["new subscriber", "new topic"])
async def test_messages_wait_for_the_subscribers_of_a_raft_group_that_is_down(tmp_path, attributes, is_gained):
    async with whole_cluster(tmp_path) as (mq, namesrv, first):
        await declare(mq, 0, attributes, "workers")
        async with second_raft_group(tmp_path, namesrv, group=SHORT) as second:
            if not is_gained:
                await mq.admin.create_topic("jobs", queues=1, attributes=attributes)
            await mq.admin.create_group("audit")
            await trio.sleep(3 * POLL_S)
            fields = {"consumerGroup": "audit", "topic": "jobs"}
            await mq.admin.call(first.address("n0"), RequestCode.SUBSCRIBE_GROUP, fields)
            await first.kill("n0")
            await trio.sleep(200)
            await mq.admin.create_topic("jobs", queues=1, attributes=attributes, raft_groups=["broker-b"])
            await trio.sleep(40)
            await mq.send("jobs", "later", queue=quorate.MessageQueue("jobs", "broker-b", 0))
            assert await finish_all(mq, "workers") == [b"later"]
            await trio.sleep(60)
            if is_gained:
                await pass_traffic(second.nodes["n0"])
            with pytest.raises(quorate.QuorateError, match="Raft group broker-a is down"):  # as mqadmin asks
                await mq.admin.call(second.address("n0"), RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "audit"})
            await first.start("n0")
            await trio.sleep(40)
            assert await finish_all(mq, "audit") == [b"later"]


async def test_a_stopped_subscriber_reads_an_ordinary_topic_that_a_raft_group_gains_meanwhile(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, namesrv, first):
        await declare(mq, 0, {}, "g")
        async with second_raft_group(tmp_path, namesrv) as second:
            await trio.sleep(3 * POLL_S)
            await first.kill("n0")
            await trio.sleep(200)
            await mq.admin.create_topic("jobs", queues=1)
            await mq.send("jobs", "later", queue=quorate.MessageQueue("jobs", "broker-b", 0))
            monkeypatch.setattr(second.nodes["n0"].group, "is_hot", lambda _position: False)
            await first.start("n0")
            await trio.sleep(40)
            assert await finish_all(mq, "g") == [b"later"]


@pytest.mark.parametrize("kind", [{}, {"order_by": "key"}], ids=["pull", "by key"])
@pytest.mark.parametrize("stays", ["mail", "mail || video"], ids=["rolled back", "completed"])
async def test_a_member_with_a_former_filter_pulls_nothing_during_a_deploy(tmp_path, kind, stays):
    got, scopes = [], {"mail": trio.CancelScope(), "mail || video": trio.CancelScope()}

    async def member(expression):
        with scopes[expression]:
            async with quorate.connect(namesrv, env=mq._instance.env) as client:
                await work(client, expression, kind, got)

    async with whole_cluster(tmp_path) as (mq, namesrv, _), trio.open_nursery() as nursery:
        await declare(mq, 0, WORK, "g", queues=2)
        for expression in scopes:
            nursery.start_soon(member, expression)
            await trio.sleep(5)
        for number, tag in enumerate(["video", "video", "mail", "mail"] * 3):
            await mq.send("jobs", tag, tag=tag, queue=quorate.MessageQueue("jobs", "broker-a", number % 2))
        assert (await expired(mq), len(got)) == ({"g": 0}, 6)
        next(scope for expression, scope in scopes.items() if expression != stays).cancel()
        await trio.sleep(30)
        assert (await expired(mq), len(got)) == (({"g": 3}, 9) if stays == "mail" else ({"g": 0}, 12))
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("by", ["its connection", "another connection", "a follower", "a new leader"])
async def test_an_offset_that_was_reached_with_a_former_filter_is_not_committed(tmp_path, by):
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as new:
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "mail")
        assert (await mq.pull_consumer("g").pull(QUEUE, 0, filter="mail")).next_offset == 2
        member = await StockMember(new, cluster.address(await cluster.leader()), "new").subscribe("mail||video")
        await member.pull(0, count=1)
        await member.leave()
        if by == "a new leader":
            await mq.send("jobs", "commits the filter")
            await cluster.kill(await cluster.leader())
        leader = await cluster.leader()
        address = cluster.address(min(set(cluster.nodes) - {leader}) if by == "a follower" else leader)
        async with quorate.connect(namesrv) as other:
            with pytest.raises(quorate.QuorateError, match="another filter"):
                await commit_at(other if by == "another connection" else mq, address, 2)
        assert await finish_all(new, "g", filter="mail || video") == [b"video", b"mail"]
        await mq.pull_consumer("g").commit(QUEUE, 2)


@pytest.mark.parametrize("kind", [{}, {"order_by": "key"}], ids=["pull", "by key"])
async def test_a_consumer_continues_after_a_failover_during_a_change_of_its_filter(tmp_path, kind):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video")
        await mq.pull_consumer("g").pull(QUEUE, 0, filter="mail")
        async with mq.subscribe("jobs", group="g", filter="video", **kind) as inbox:
            message = await receive(inbox)
            await cluster.kill(await cluster.leader())
            await cluster.leader()
            await send_tagged(mq, "video")
            while message is not None:
                message.ack()
                message = await inbox.receive(timeout=30)
        assert await mq.pull_consumer("g").query(QUEUE) == 2


@pytest.mark.parametrize("at_leader", [True, False], ids=["leader", "follower"])
async def test_a_consumer_that_changes_its_filter_returns_to_the_committed_offset(tmp_path, at_leader):
    async def pull(offset, tags):
        wanted, limits = subscription_of("jobs", tags, 0), {"max_messages": 32, "suspend_s": 0}
        result = await pull_from(mq._instance, address, "g", QUEUE, offset, wanted, commit_offset=offset, **limits)
        return result.next_offset, [each.body for each in result.messages]

    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        await send_tagged(mq, "video", "mail")
        await wait_until(lambda: all(node.state.queues.max_offset("jobs", 0) == 2 for node in cluster.nodes.values()))
        leader = await cluster.leader()
        address = cluster.address(leader if at_leader else min(set(cluster.nodes) - {leader}))
        assert await pull(0, "mail") == (2, [b"mail"])
        await StockMember(mq, cluster.address(leader), "one").subscribe("video")
        assert await pull(2, "video") == (0, [])
        assert await pull(0, "video") == (2, [b"video"])
        assert await pull(2, "video") == (2, [])
        await commit_at(mq, address, 2)


@pytest.mark.parametrize(
    ("language", "attributes", "hours", "shown_hours"),
    [("JAVA", WORK, 5, 3), ("JAVA", HELD, 5, 3), ("JAVA", WORK, 2, 2), ("JAVA", {}, 5, 5), ("PYTHON", WORK, 5, 5)],
)
async def test_no_attempt_of_a_held_message_is_so_old_that_java_would_acknowledge_its_failure(
    tmp_path, monkeypatch, language, attributes, hours, shown_hours
):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, attributes, "g")
        born_ms, address, remoting = (
            mq.clock.wall_ms() - hours * 3_600_000,
            cluster.address("n0"),
            mq._instance.remoting,
        )
        send = {"a": "p", "b": "jobs", "c": "TBW102", "d": 1, "e": 0, "f": 0, "g": born_ms, "h": 0}
        await mq.admin.call(address, RequestCode.SEND_MESSAGE_V2, send, b"task")
        monkeypatch.setattr(remoting, "_language", language)
        fields = {"consumerGroup": "g", "topic": "jobs", "maxMsgNums": 1, "invisibleTime": 100, "pollTime": 2_000}
        for attempt in range(17):
            [message] = decode_stored_many((await mq.admin.call(address, RequestCode.POP_MESSAGE, fields)).body)
            assert (message.body, message.reconsume_times) == (b"task", attempt)
            assert (mq.clock.wall_ms() - message.born_timestamp) // 3_600_000 == shown_hours
            assert int(message.properties.get("ORIGIN_BORN_TIMESTAMP", message.born_timestamp)) == born_ms
        await trio.sleep(1)
        assert [each.sent_ms for each in await mq.admin.dead_letters("g")] == [born_ms]


async def test_a_group_that_has_never_run_is_not_known_to_receive_a_deleted_groups_tasks(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "mail", "old")
        await trio.sleep(INTERVAL_S)
        await send_tagged(mq, "video")
        async with mq.subscribe("jobs", group="old", filter="video", pop=True) as inbox:
            await (await receive(inbox)).nak(delay=30)
        await mq.admin.delete_group("old", clean_offsets=False)
        await trio.sleep(60)
        assert await finish_all(mq, "mail", filter="mail") == []
        assert await expired(mq) == {"mail": 0}
        assert await finish_all(mq, "video", filter="video") == [b"video"]


async def test_a_holder_starts_at_the_first_message_of_its_retry_topic(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK)
        await mq.admin.create_group("g", retry_queues=0)
        await reject(mq, "g")
        await mq.admin.resend_dead_letters("g")
        monkeypatch.setattr(cluster.nodes["n0"].group, "is_hot", lambda _position: False)
        assert await mq.pull_consumer("g").query(quorate.MessageQueue("%RETRY%g", "broker-a", 0)) == 0


async def test_a_repeated_task_is_stored_again_after_a_partial_purge_unless_it_was_finished(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, WORK, "g")
        await mq.send("jobs", "purged", message_id="purged")
        await trio.sleep(2)
        await mq.send("jobs", "finished", message_id="finished")
        assert await mq.admin.purge_topic("jobs", before=mq.clock.wall_ms() - 1_000) == 1
        assert await finish_all(mq, "g") == [b"finished"]
        await trio.sleep(2 * SCAN_INTERVAL_S)
        for name in ("purged", "finished") * 2:
            await mq.send("jobs", name, message_id=name)
        assert await finish_all(mq, "g") == [b"purged"]


async def test_an_abandoned_pop_reaches_pull_consumers_in_a_group_without_retry_queues(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK)
        await mq.admin.create_group("g", retry_queues=0, topics=["jobs"])
        await expire(mq, cluster, "g", 1)
        async with mq.subscribe("jobs", group="g") as inbox:
            assert (await receive(inbox, within_s=60)).body == b"0"


async def update_with_mqadmin(mq, cluster, *, read, write):
    fields = {"topic": "jobs", "defaultTopic": "TBW102", "perm": 6, "topicFilterType": "SINGLE_TAG", "order": "false"}
    fields |= {"readQueueNums": read, "writeQueueNums": write}
    await mq.admin.call(cluster.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
    assert "jobs" in cluster.nodes["n0"].state.holds
    await trio.sleep(35)  # clients refresh their routes


async def clone(mq, cluster, source, destination):
    fields = {"srcGroup": source, "destGroup": destination, "topic": "jobs"}
    await mq.admin.call(cluster.address("n0"), RequestCode.CLONE_GROUP_OFFSET, fields)


@pytest.mark.parametrize("how", ["nothing", "clone", "reset", "conversion"])
async def test_a_renamed_groups_backlog_is_not_credited_to_a_group_that_never_received_it(tmp_path, how):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, HELD if how == "conversion" else WORK, "mail", "old")
        await send_tagged(mq, "video")
        assert await finish_all(mq, "old", filter="video") == [b"video"]
        await send_tagged(mq, "video", "video", "mail")
        assert await finish_all(mq, "mail", filter="mail") == [b"mail"]
        if how == "conversion":
            await mq.admin.create_topic("jobs", attributes=WORK)
        elif how != "nothing":
            await mq.admin.create_group("mail2")
            await (
                clone(mq, cluster, "mail", "mail2")
                if how == "clone"
                else mq.admin.reset_offsets("mail2", "jobs", "latest")
            )
        assert await finish_all(mq, "mail2" if how in ("clone", "reset") else "mail", filter="mail") == []
        await mq.admin.delete_group("old")
        counted = (await expired(mq))["mail"]
        assert len(await finish_all(mq, "new", filter="video")) + counted >= 2


@pytest.mark.parametrize("is_cloned", [False, True])
async def test_a_group_with_cloned_offsets_gets_the_retries_of_the_group_that_it_replaces(tmp_path, is_cloned):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 1, WORK, "old", "new")
        await trio.sleep(INTERVAL_S)
        await expire(mq, cluster, "old", 1)
        if is_cloned:
            await clone(mq, cluster, "old", "new")
        await mq.admin.delete_group("old")
        assert (await expired(mq), await finish_all(mq, "new")) == ({"new": 0}, [b"0"] * (1 if is_cloned else 2))


@pytest.mark.parametrize("is_deleted_first", [False, True])
async def test_a_rename_with_mqadmin_clone_group_offset_keeps_or_counts_the_backlog(tmp_path, is_deleted_first):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 3, WORK, "old")
        await mq.admin.create_group("g")
        if is_deleted_first:
            await mq.admin.delete_group("old")
        for row in (await mq.admin.consume_stats("old", "jobs")).offset_table.values():
            await commit_at(mq, cluster.address("n0"), row.broker_offset)  # mqadmin commits the end of the queue
        await mq.admin.delete_group("old")
        await trio.sleep(SUCCESSOR_WAIT_MS / 1000)
        assert await expired(mq) == {"g": 3}


@pytest.mark.parametrize("attributes", [{}, HELD, WORK], ids=["ordinary", "held", "work queue"])
async def test_a_reset_that_only_rewinds_skips_nothing_in_an_added_queue(tmp_path, attributes):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, attributes, "g")
        await mq.admin.create_topic("jobs", queues=2, attributes=attributes)
        for number in range(2):
            await mq.send("jobs", str(number), queue=quorate.MessageQueue("jobs", "broker-a", number))
        await trio.sleep(5)
        fields = {"topic": "jobs", "group": "g", "timestamp": mq.clock.wall_ms() - 1_000, "isForce": "false"}
        await mq.admin.call(cluster.address("n0"), RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, fields)
        assert sorted(await finish_all(mq, "g")) == [b"0", b"1"], await expired(mq)


@pytest.mark.parametrize("attributes", [HELD, WORK], ids=["held", "work queue"])
async def test_a_queue_that_opens_for_writing_first_holds_its_messages(tmp_path, attributes):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 0, attributes, "g")
        await update_with_mqadmin(mq, cluster, read=1, write=2)
        await mq.send("jobs", "0", queue=quorate.MessageQueue("jobs", "broker-a", 1))
        await pass_traffic(cluster.nodes["n0"])
        await mq.admin.create_topic("jobs", queues=2, attributes=attributes)
        assert await finish_all(mq, "g") == [b"0"], await expired(mq)


@pytest.mark.parametrize("is_renamed", [False, True])
async def test_a_drain_reports_the_tasks_of_a_closed_queue(tmp_path, is_renamed):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 2, WORK, *["old"] * is_renamed, queues=2)
        await update_with_mqadmin(mq, cluster, read=1, write=1)
        assert await finish_all(mq, "g") == [b"0"]
        await mq.admin.delete_group("old")
        assert await expired(mq) == {"g": 0}
        assert (await DrainAdmin(mq._instance).report("broker-a")).remaining


@pytest.mark.parametrize("after_s", [0, 2 * INTERVAL_S])
async def test_an_offset_from_before_an_upgrade_finishes_no_task_of_a_deleted_group(tmp_path, monkeypatch, after_s):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        with monkeypatch.context() as patch:
            patch.setattr(cluster.nodes["n0"].group, "older_members", lambda version: ["n1"] * (version >= 8))
            await declare(mq, 0, WORK, "mail", "old")
            await send_tagged(mq, "video", "mail")
            assert await finish_all(mq, "mail", filter="mail") == [b"mail"]
        await trio.sleep(after_s)
        await mq.admin.delete_group("old")
        assert await finish_all(mq, "new", filter="video") == [b"video"]


async def test_mqadmin_clone_group_offset_counts_the_backlog_although_a_member_pops(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "old", "g")
        await StockMember(mq, cluster.address("n0"), "worker").beat()
        assert await pop_as_stock_client(mq, cluster, "*") == []
        await send_tagged(mq, "a", "b", "c")
        await commit_at(mq, cluster.address("n0"), 3)
        await mq.admin.delete_group("old")
        await trio.sleep(SUCCESSOR_WAIT_MS / 1000)
        assert await expired(mq) == {"g": 3}


async def test_mqadmin_clone_group_offset_counts_the_backlog_although_a_member_pulls(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 0, WORK, "old", "g")
        await (await StockMember(mq, cluster.address("n0"), "worker").subscribe("*")).pull(0)
        await send_tagged(mq, "a", "b", "c")
        await commit_on_new_connection(mq, namesrv, cluster.address("n0"), 3)
        await mq.admin.delete_group("old")
        await trio.sleep(SUCCESSOR_WAIT_MS / 1000)
        assert (await expired(mq), await finish_all(mq, "g")) == ({"g": 3}, [])


async def test_mqadmin_clone_group_offset_counts_what_the_source_has_skipped_by_its_filter(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 0, WORK, "old", "g")
        await send_tagged(mq, "other", "a")
        assert await finish_all(mq, "old", filter="a") == [b"a"]
        await commit_at(mq, cluster.address("n0"), 2)
        await trio.sleep(30)
        assert await expired(mq) == {"old": 1, "g": 1}


async def test_no_pop_moves_its_group_past_the_task_of_a_pop_that_a_deletion_rejects(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        leader, remoting = await cluster.leader(), mq._instance.remoting
        fields = {"consumerGroup": "g", "topic": "jobs", "invisibleTime": 1_000, "exp": "a", "maxMsgNums": 1}
        pop = remoting.request(RequestCode.POP_MESSAGE, fields)
        await remoting.invoke(cluster.address(leader), pop, 5)
        await send_tagged(mq, "a", "other")
        connection = await remoting.connect(cluster.address(leader))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mq.admin.delete_group, "g")
            await wait_until(lambda: cluster.nodes[leader].state.groups.is_being_deleted("g"), every=1e-5)
            connection.write(2 * encode_command(pop))  # the leader reads both in one driver iteration
            connection.flush()
        await trio.sleep(5)
        assert await finish_all(mq, "g", pop=True, filter="a") == [b"a"]


@pytest.mark.parametrize("how", ["clone", "concurrent deletions"])
async def test_a_backlog_is_kept_or_counted_if_only_moves_have_passed_it(tmp_path, how):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 3, WORK, "g", "ahead")
        await mq.admin.reset_offsets("ahead", "jobs", "latest")
        if how == "clone":
            await clone(mq, cluster, "ahead", "g")
            assert await expired(mq) == {"ahead": 3, "g": 3}
        else:
            deletions = [(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": each}) for each in ("g", "ahead")]
            await request_at_once(mq, cluster, *deletions)
            assert len(await finish_all(mq, "new")) == 3


async def test_a_deletion_behind_a_groups_first_filter_finishes_no_skipped_task(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        fields = {"consumerGroup": "g", "topic": "jobs", "invisibleTime": 1_000, "exp": "a", "maxMsgNums": 1}
        deletion = RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g"}
        await request_at_once(mq, cluster, (RequestCode.POP_MESSAGE, fields), deletion)
        assert await finish_all(mq, "new") == [b"0"]


@pytest.mark.parametrize("then", ["deleted again", "converted"])
async def test_the_offsets_of_a_group_that_left_earlier_skip_no_waiting_task(tmp_path, then):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 3, HELD if then == "converted" else WORK, "audit", "old")
        assert len(await finish_all(mq, "audit")) == 3
        for group in ("audit", "old", "audit"):
            await mq.admin.delete_group(group, clean_offsets=then == "deleted again")
        await mq.admin.create_topic("jobs", attributes=WORK)
        assert len(await finish_all(mq, "new")) == 3


async def test_a_group_that_returns_to_offsets_from_before_a_conversion_has_finished_no_task(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 3, HELD, "mail", "old")
        await send_tagged(mq, "mail")
        assert await finish_all(mq, "mail", filter="mail") == [b"mail"]
        await mq.admin.delete_group("mail", clean_offsets=False)
        await mq.admin.create_topic("jobs", attributes=WORK)
        await mq.admin.create_group("mail")
        await mq.admin.delete_group("old")
        assert len(await finish_all(mq, "new")) == 4


@pytest.mark.parametrize("wanted", ["mail", quorate.Sql("kind = 'mail'")], ids=["tags", "sql"])
async def test_a_task_is_counted_if_a_pull_from_before_the_conversion_skips_it(tmp_path, wanted):
    async def pull_and_commit():
        consumer, offset = mq.pull_consumer("g"), 0
        while offset < 2:
            offset = (await consumer.pull(QUEUE, offset, filter=wanted, suspend=15)).next_offset
            await consumer.commit(QUEUE, offset)

    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, HELD, "g")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pull_and_commit)
            await trio.sleep(1)
            await mq.admin.create_topic("jobs", attributes=WORK)
            await send_tagged(mq, "video", "mail")
        assert await expired(mq) == {"g": 1}


@pytest.mark.parametrize("change", ["upgrade", "conversion"])
async def test_the_filter_of_a_running_member_is_logged_once_that_is_due(tmp_path, monkeypatch, change):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        older = ["n1"] * (change == "upgrade")
        monkeypatch.setattr(cluster.nodes["n0"].group, "older_members", lambda version: older * (version >= 8))
        await declare(mq, 0, WORK if older else HELD, "g")
        async with mq.subscribe("jobs", group="g", filter="mail") as inbox:
            for _ in range(3):
                await send_tagged(mq, "mail")
                await (await receive(inbox)).ack()
                await trio.sleep(INTERVAL_S)
            older.clear() if older else await mq.admin.create_topic("jobs", attributes=WORK)
            await trio.sleep(60)
            await send_tagged(mq, "video", "mail")
            await (await receive(inbox)).ack()
        assert await expired(mq) == {"g": 1}


@pytest.mark.parametrize("how", ["pull", "by key", "stopped"])
async def test_a_conversion_credits_no_task_that_a_member_has_skipped_beyond_its_offset(tmp_path, how):
    kind = {"order_by": "key"} if how in ("by key", "stopped") else {}
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, HELD, "mail", "old")
        for key, tag in enumerate(("mail", "video", "mail")):
            await mq.send("jobs", tag, tag=tag, order_key=str(key))
        async with mq.subscribe("jobs", group="mail", filter="mail", **kind) as inbox:
            first = await receive(inbox)
            await (await receive(inbox)).ack()
            if how != "stopped":
                await mq.admin.create_topic("jobs", attributes=WORK)
                await first.ack()
        if how == "stopped":
            await mq.admin.create_topic("jobs", attributes=WORK)
            assert await finish_all(mq, "mail", filter="mail", **kind) == [b"mail"]
        await mq.admin.delete_group("old")
        await trio.sleep(2 * INTERVAL_S)
        assert b"video" in await finish_all(mq, "new")


@pytest.mark.parametrize("how", ["buffered commit", "commit", "earlier pop", "pop"])
async def test_a_conversion_credits_no_task_that_a_concurrent_request_passes(tmp_path, how):
    async with whole_cluster(tmp_path, 3) as (mq, _, cluster):
        await declare(mq, 1, HELD, "mail", "old")
        config = {"topic": "jobs", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6, "attributes": "+work.queue=true"}
        conversion = RequestCode.UPDATE_AND_CREATE_TOPIC, config
        fields = {"consumerGroup": "mail", "topic": "jobs", "queueId": 0}
        commit = RequestCode.UPDATE_CONSUMER_OFFSET, fields | {"commitOffset": 1}
        pop = RequestCode.POP_MESSAGE, fields | {"invisibleTime": 1_000, "exp": "mail", "maxMsgNums": 1}
        state = cluster.nodes[await cluster.leader()].state
        if how == "buffered commit":
            state.offsets.update("mail", "jobs", 0, 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request_at_once, mq, cluster, *[pop] * (how == "earlier pop"), conversion)
            if how in ("commit", "pop"):
                await wait_until(lambda: state.topics.is_pending("jobs"), every=1e-6)
                await request_at_once(mq, cluster, commit if how == "commit" else pop)
        assert state.holds.is_work_queue("jobs")
        await mq.admin.delete_group("old")
        assert await finish_all(mq, "new") == [b"0"]


@pytest.mark.parametrize("how", ["two filters", "by hand"])
async def test_a_conversion_credits_no_task_to_members_whose_filter_is_unknown(tmp_path, how):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv, env=cluster.env) as other:
        await declare(mq, 1, HELD, "g", "old")
        member = StockMember(mq, cluster.address("n0"), "first")
        if how == "by hand":
            await member.beat(consumeType="CONSUME_ACTIVELY")
            await mq.pull_consumer("g").pull(QUEUE, 0, filter="mail")
        else:
            await (await member.subscribe("mail")).pull(0)
            await StockMember(other, member.address, "second").subscribe("*")
        await mq.admin.create_topic("jobs", attributes=WORK)
        assert await member.commit(1) == (how == "by hand")
        await mq.admin.delete_group("old")
        assert await finish_all(mq, "new") == [b"0"]


@pytest.mark.parametrize(("language", "count"), [("PYTHON", 0), ("JAVA", 1)], ids=["a member", "mqadmin"])
async def test_a_commit_before_the_first_heartbeat_is_counted_only_if_it_may_be_a_clone(tmp_path, language, count):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 0, WORK, "g", "video")
        await finish_all(mq, "g", filter="mail")
        await send_tagged(mq, "mail")
        await finish_all(mq, "video", filter="video")
        await commit_on_new_connection(mq, namesrv, cluster.address("n0"), 1, language)
        assert await expired(mq) == {"g": count, "video": count}
