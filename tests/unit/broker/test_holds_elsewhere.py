"""A Raft group keeps what a subscription in another Raft group holds."""

import pytest
import trio
from attrs import evolve

import quorate
from broker.cluster.subscriptions import JUST_DELETED_S, POLL_S, SubscriptionExchange
from broker.monitoring.runtime_info import held_by
from broker.state.claims import ANY_TOPIC, CLAIMS_PER_GROUP, CLAIMS_SPARED, Claims
from broker.state.offsets import OffsetTable
from broker.state.origins import origin_of
from quorate._admin.drain import DrainAdmin
from quorate.remoting.codes import RequestCode
from tests.support.broker.compaction import NO_WINDOW, after_scans
from tests.support.broker.node_rig import cluster_of
from tests.support.broker.small_disks import interleave, run_short, small_disks
from tests.support.broker.trims import SHORT, SMALL, log, pass_traffic, store
from tests.support.client.jobs import HELD, WORK, declare, finish_all, reject, send_retry
from tests.support.client.whole_cluster import second_raft_group, unreachable, whole_cluster
from tests.support.env import wait_until


async def give_up(mq, cluster):
    """Store a dead letter as Java's orderly consumer does: with a plain send, to any Raft group."""
    await send_retry(mq, cluster, attempts=4)


async def subscribe_only_in(mq, cluster, group):
    await mq.admin.call(cluster.address("n0"), RequestCode.SUBSCRIBE_GROUP, {"consumerGroup": group, "topic": "jobs"})


@pytest.mark.parametrize("change", ["deleted", "deleted in a partition", "created without the hold", "upgraded"])
async def test_a_dead_letter_stays_while_another_raft_group_holds_its_topic(tmp_path, monkeypatch, change):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, WORK, "g")
        async with second_raft_group(tmp_path, namesrv, group=SHORT) as second:
            node, older = second.nodes["n0"], ["n1"] * (change == "upgraded")
            monkeypatch.setattr(node.group, "older_members", lambda version: older * (version >= 8))
            if change.startswith("deleted"):
                await mq.admin.create_topic("jobs", raft_groups=["broker-b"])
            await mq.admin.create_group("g")
            await trio.sleep(3 * POLL_S)
            await give_up(mq, second)
            await trio.sleep(3 * POLL_S)
            older.clear()
            if change.endswith("partition"):
                monkeypatch.setattr(node.registration, "invoke", unreachable)
            if change.startswith("deleted"):
                await mq.admin.call(second.address("n0"), RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "jobs"})
            elif change.startswith("created"):  # as by `mqadmin updateTopic`
                fields = {"topic": "jobs", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
                await mq.admin.call(second.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
            await trio.sleep(2 * JUST_DELETED_S)
            assert len(await mq.admin.dead_letters("g")) == 1
            await pass_traffic(node)
            assert len(await mq.admin.dead_letters("g")) == 1


async def test_the_hold_ends_once_the_topic_is_deleted_everywhere(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as second:
        await declare(mq, 0, WORK, "g")
        await trio.sleep(3 * POLL_S)
        await give_up(mq, second)
        await mq.admin.delete_topic("jobs")
        await after_scans(lambda: not second.nodes["n0"].state.holds.is_holder("g"), limit=2 * JUST_DELETED_S)


async def test_an_earlier_offset_beyond_the_end_finishes_no_retry_that_is_held_elsewhere(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, {}, "g")
        async with second_raft_group(tmp_path, namesrv, group=SHORT) as second:
            node = second.nodes["n0"]
            await mq.admin.create_group("g")
            fields = {"topic": "%RETRY%g", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
            await mq.admin.call(second.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
            await log(node, "offsets", [["g", "%RETRY%g", 0, 1]])  # as by an earlier release
            await mq.admin.create_topic("jobs", attributes=WORK, raft_groups=["broker-a"])
            await after_scans(lambda: node.state.holds.is_holder("g"))
            await store(node, "%RETRY%g", 1)
            await pass_traffic(node)
            assert node.state.queues.offsets_of("%RETRY%g", 0) == (0, 1)


async def test_deleting_the_last_known_subscriber_keeps_the_tasks_since_the_last_poll(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, first), second_raft_group(tmp_path, namesrv):
        await declare(mq, 0, WORK, "workers")
        await mq.admin.create_group("audit")
        await trio.sleep(3 * POLL_S)
        await subscribe_only_in(mq, first, "audit")
        await mq.send("jobs", "task", queue=(remote := quorate.MessageQueue("jobs", "broker-b", 0)))
        await mq.pull_consumer("workers").commit(remote, 1)
        await mq.admin.delete_group("workers")
        await trio.sleep(3 * POLL_S)
        assert await finish_all(mq, "audit") == [b"task"]


async def test_a_poll_of_a_deleted_queue_does_not_count_for_its_successor(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, first), second_raft_group(tmp_path, namesrv) as second:
        name, queue = await first.leader(), quorate.MessageQueue("jobs", "broker-a", 0)
        other = next(each for each in first.nodes if each != name)
        await declare(mq, 1, WORK)
        await after_scans(lambda: first.nodes[name].state.holds.polled_to("jobs", 0) == 1)
        await first.nodes[name].group.transfer_and_wait(other)
        await mq.admin.delete_topic("jobs")
        await declare(mq, 0, WORK, "workers")
        await mq.admin.create_group("audit")
        await trio.sleep(3 * POLL_S)
        with monkeypatch.context() as patch:
            patch.setattr(first.nodes[name].registration, "invoke", unreachable)
            await first.nodes[other].group.transfer_and_wait(name)
            await subscribe_only_in(mq, second, "audit")
            await mq.send("jobs", "task", queue=queue)
            await mq.pull_consumer("workers").commit(queue, 1)
            await trio.sleep(3 * POLL_S)
        assert await finish_all(mq, "audit") == [b"task"]


@pytest.mark.parametrize("is_stored_first", [True, False])
async def test_a_dead_letter_stays_if_only_this_raft_group_ends_the_hold(tmp_path, monkeypatch, is_stored_first):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv, group=SHORT) as second:
        node = second.nodes["n0"]
        await declare(mq, 0, WORK, "g")
        await trio.sleep(3 * POLL_S)
        if is_stored_first:
            await give_up(mq, second)
        monkeypatch.setattr(node.registration, "invoke", unreachable)
        fields = {"topic": "jobs", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6, "attributes": "-work.queue"}
        await mq.admin.call(second.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
        assert "jobs" not in node.state.holds
        if not is_stored_first:
            await give_up(mq, second)
        await pass_traffic(node)
        assert len(await mq.admin.dead_letters("g")) == 1


async def test_the_hold_ends_once_another_raft_group_deletes_the_groups_only_topic(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, WORK, "g")
        async with second_raft_group(tmp_path, namesrv) as second:
            holds = second.nodes["n0"].state.holds
            await mq.admin.create_group("g")
            await after_scans(lambda: holds.is_holder("g"))
            await mq.admin.delete_topic("jobs")
            await after_scans(lambda: not holds.is_holder("g"), limit=2 * JUST_DELETED_S)


async def test_a_deleted_groups_dead_letter_stays_if_only_this_raft_group_deletes_the_queue(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv, group=SHORT) as second:
        await declare(mq, 0, WORK, "g")
        await trio.sleep(3 * POLL_S)
        await mq.send("jobs", "task", queue=quorate.MessageQueue("jobs", "broker-b", 0))
        await reject(mq, "g")
        await mq.admin.delete_group("g")
        await mq.admin.call(second.address("n0"), RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "jobs"})
        await trio.sleep(2 * JUST_DELETED_S)
        await pass_traffic(second.nodes["n0"])
        assert second.nodes["n0"].state.queues.offsets_of("%DLQ%g", 0) == (0, 1)


@pytest.mark.parametrize("is_everywhere", [False, True])
async def test_a_waiting_retry_is_cancelled_only_if_its_queue_is_deleted_everywhere(tmp_path, is_everywhere):
    async with whole_cluster(tmp_path) as (mq, namesrv, first), second_raft_group(tmp_path, namesrv) as second:
        await declare(mq, 0, WORK, "g")
        await send_retry(mq, second, level=4)
        for cluster in (second, first)[: 1 + is_everywhere]:
            await mq.admin.call(cluster.address("n0"), RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "jobs"})
        await trio.sleep(40)
        assert second.nodes["n0"].state.queues.max_offset("%RETRY%g", 0) == (0 if is_everywhere else 1)


async def test_a_dead_letter_stays_if_its_topic_has_just_become_held_elsewhere(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv, group=SHORT) as second:
        await declare(mq, 0, {}, "g")
        monkeypatch.setattr(second.nodes["n0"].registration, "invoke", unreachable)
        await mq.admin.create_topic("jobs", attributes=WORK, raft_groups=["broker-a"])
        await give_up(mq, second)
        await pass_traffic(second.nodes["n0"])
        assert len(await mq.admin.dead_letters("g")) == 1


async def test_a_claim_outlasts_an_outage_and_ends_when_that_raft_group_is_forgotten(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, first):
        await declare(mq, 0, WORK, "g")
        async with second_raft_group(tmp_path, namesrv) as second:
            node = second.nodes["n0"]
            await mq.admin.create_group("g")
            await after_scans(lambda: node.state.holds.is_holder("g"))
            await first.kill("n0")
            await trio.sleep(3 * POLL_S)
            assert node.state.holds.is_holder("g")
            node.broker.subscriptions.raft_groups.forget("broker-a", lambda _: None)
            await after_scans(lambda: not node.state.holds.is_holder("g"))


async def test_a_poll_ends_no_claim_that_was_renewed_after_it_began(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv, group=SHORT) as second:
        await declare(mq, 0, {}, "g")
        registration, renewed = second.nodes["n0"].registration, trio.Event()
        invoke = registration.invoke

        async def respond_late(address, command, *rest):
            response = await invoke(address, command, *rest)
            if command.ext.get("claimed"):
                monkeypatch.setattr(registration, "invoke", unreachable)
                await mq.admin.create_topic("jobs", attributes=WORK, raft_groups=["broker-a"])
                await give_up(mq, second)
                renewed.set()
            return response

        monkeypatch.setattr(registration, "invoke", respond_late)
        await send_retry(mq, second)
        await after_scans(renewed.is_set)
        await pass_traffic(second.nodes["n0"])
        assert len(await mq.admin.dead_letters("g")) == 1


async def test_too_many_claims_become_one_that_lasts_while_any_topic_is_held(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as second:
        await declare(mq, 0, WORK, "g")
        claims = second.nodes["n0"].state.tables.claims
        with monkeypatch.context() as patch:
            patch.setattr(second.nodes["n0"].registration, "invoke", unreachable)
            for number in range(CLAIMS_PER_GROUP + 2):
                await send_retry(mq, second, origin=f"topic{number}")
        await trio.sleep(3 * POLL_S)
        assert claims.committed == {"g": {ANY_TOPIC: 0}}
        await mq.admin.delete_topic("jobs")
        await after_scans(lambda: not claims.committed)
        assert claims.count == 0


def test_a_full_table_of_claims_takes_only_a_few_of_each_further_group(monkeypatch):
    monkeypatch.setattr("broker.state.claims.CLAIMS_MAX", 9)
    claims, restored = Claims(), Claims()
    for group in ("first", "second"):
        for number in range(10):
            for name, *arguments in claims.claim(group, {f"topic{number}": 7}):
                claims.operations()[name].stage(*arguments)
                claims.operations()[name].apply(1, *arguments)
            assert claims.covers(group, f"topic{number}")
    restored.restore(claims.snapshot())
    assert claims.count == restored.count == 10 + CLAIMS_SPARED + 1


@pytest.mark.parametrize(("claimed", "origin"), [("shop%jobs",) * 2, (ANY_TOPIC, "shop%jobs"), ("other", "jobs")])
def test_a_claim_decides_the_origin_of_a_retry_that_lacks_its_namespace(claimed, origin):
    claims = Claims()
    claims.restore({"shop%g": {claimed: 0}})
    assert origin_of(OffsetTable((), lambda _topic: 1), claims, "shop%g", "jobs") == origin


@pytest.mark.parametrize("phase", [0.3, 0.6, 0.9, 1.2])
async def test_a_subscriber_in_a_raft_group_that_was_just_added_gets_the_tasks_of_the_first(tmp_path, phase):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await declare(mq, 0, WORK, "workers")
        await trio.sleep(phase * POLL_S)
        async with second_raft_group(tmp_path, namesrv) as second:
            await mq.admin.create_topic("jobs", queues=1, attributes=WORK, raft_groups=["broker-b"])
            await mq.admin.create_group("audit")
            await subscribe_only_in(mq, second, "audit")
            await mq.send("jobs", "task", queue=(queue := quorate.MessageQueue("jobs", "broker-a", 0)))
            await mq.pull_consumer("workers").commit(queue, 1)
            await trio.sleep(3 * POLL_S)
            assert await finish_all(mq, "audit") == [b"task"]


@pytest.mark.parametrize("is_down", [False, True])
async def test_a_claim_lasts_while_a_raft_group_that_was_just_added_holds_the_topic(tmp_path, is_down):
    async with whole_cluster(tmp_path) as (mq, namesrv, first):
        await mq.admin.create_group("g")
        await trio.sleep(POLL_S / 4)
        async with second_raft_group(tmp_path, namesrv) as second:
            await mq.admin.create_topic("jobs", attributes=WORK, raft_groups=["broker-b"])
            if is_down:
                await second.kill("n0")
            await give_up(mq, first)
            await trio.sleep(3 * POLL_S)
            assert first.nodes["n0"].state.holds.is_holder("g")


@pytest.mark.parametrize("attributes", [WORK, HELD], ids=["work queue", "held"])
@pytest.mark.parametrize("leader", ["stays", "changes"])
async def test_no_limit_takes_a_message_before_its_subscribers_are_known(tmp_path, monkeypatch, attributes, leader):
    async with (
        whole_cluster(tmp_path, 3, group=SHORT) as (mq, namesrv, first),
        second_raft_group(tmp_path, namesrv) as second,
    ):
        queue = quorate.MessageQueue("jobs", "broker-a", 0)
        await declare(mq, 0, attributes, "workers")
        await mq.admin.create_group("audit")
        await mq.send("jobs", "earlier", queue=queue)
        await mq.pull_consumer("workers").commit(queue, 1)
        await trio.sleep(3 * POLL_S)
        with monkeypatch.context() as patch:
            patch.setattr(SubscriptionExchange, "_learn_from", unreachable)
            await subscribe_only_in(mq, second, "audit")
            for body in "ab":
                await mq.send("jobs", body, queue=queue)
            await mq.pull_consumer("workers").commit(queue, 3)
            if leader == "changes":
                await first.kill(await first.leader())
            node = first.nodes[await first.leader()]
            await pass_traffic(node)
            for each in first.nodes.values():  # a follower may have to trim alone
                assert each.state.queues.offsets_of("jobs", 0) == (1, 3)
                assert each.state.holds.floor() == each.state.queues.first_position("jobs", 0, 1)
            assert "all Raft groups have reported" in held_by(node.broker)["obstacle"]
        await trio.sleep(6 * POLL_S)
        assert await finish_all(mq, "audit") == [b"a", b"b"]


@pytest.mark.parametrize("phase_s", range(0, int(POLL_S), 2))
async def test_a_topics_limit_waits_for_the_next_poll(tmp_path, phase_s):
    async with whole_cluster(tmp_path) as (mq, namesrv, first), second_raft_group(tmp_path, namesrv) as second:
        queue = quorate.MessageQueue("jobs", "broker-a", 0)
        await declare(mq, 0, {**HELD, "reserve.bytes": 1}, "billing")
        await mq.admin.create_group("audit")
        await trio.sleep(3 * POLL_S + phase_s)
        await subscribe_only_in(mq, second, "audit")
        for body in "ab":
            await mq.send("jobs", body, queue=queue)
        await mq.pull_consumer("billing").commit(queue, 2)
        await trio.sleep(3 * POLL_S)
        assert await finish_all(mq, "audit") == [b"a", b"b"]
        await after_scans(lambda: first.nodes["n0"].state.queues.offsets_of("jobs", 0) == (2, 2))


@pytest.mark.parametrize("has_failed", [False, True], ids=["healthy", "after a failed poll"])
async def test_unread_messages_wait_for_the_poll_that_frees_finished_tasks(tmp_path, monkeypatch, has_failed):
    foreign = small_disks(monkeypatch)
    async with (
        whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, namesrv, first),
        second_raft_group(tmp_path, namesrv),
    ):
        node = first.nodes["n0"]
        await node.registration.routed.wait()
        await trio.sleep(POLL_S)
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("events", queues=1)
        await trio.sleep(3 * POLL_S)
        await store(node, "jobs", 1)
        await wait_until(lambda: node.state.holds.polled_to("jobs", 0) == 1, limit=2 * POLL_S)
        await interleave(node, 24, events=6, jobs=4)
        await log(node, "offsets", [["g", "jobs", 0, 97]])
        with monkeypatch.context() as patch:
            patch.setattr(SubscriptionExchange, "_learn_from", unreachable)
            await wait_until(lambda: node.state.holds.is_poll_failing == has_failed, limit=2 * POLL_S)
        await run_short(foreign, node)
        assert node.state.queues.offsets_of("events", 0) == (0, 144)
        assert node.group.statistics().disk_usage <= 0.85


@pytest.mark.parametrize("kind", [{}, {"pop": True}], ids=["pull", "pop"])
async def test_a_start_in_a_raft_group_that_has_yet_to_poll_skips_nothing_since_its_return(tmp_path, monkeypatch, kind):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv) as second:
        queue = quorate.MessageQueue("jobs", "broker-b", 0)
        await declare(mq, 0, {})
        await mq.send("jobs", "history", queue=queue)
        await trio.sleep(3 * POLL_S)
        await second.kill("n0")
        await trio.sleep(200)
        assert await finish_all(mq, "g", **kind) == []
        with monkeypatch.context() as patch:
            patch.setattr(SubscriptionExchange, "_learn_from", unreachable)
            node = await second.start("n0")
            monkeypatch.setattr(node.group, "is_hot", lambda _position: False)
            await trio.sleep(40)
            for body in "ab":
                await mq.send("jobs", body, queue=queue)
            assert await finish_all(mq, "g", **kind) == [b"a", b"b"]
        await trio.sleep(3 * POLL_S)
        assert await finish_all(mq, "new") == []


async def take_down(cluster):
    """Kill a Raft group of one node, wait until the name server has forgotten it, and return how to restart it."""
    await cluster.kill("n0")
    config = cluster.configs["n0"]
    ports = [await cluster.env.net.listen(*each) for each in (config.listen, config.group.peers["n0"])]  # reserved
    await trio.sleep(150)

    async def restart():
        for each in ports:
            await each.aclose()
        await cluster.start("n0")
        await cluster.leader()
        await trio.sleep(6 * POLL_S)

    return restart


async def finish_new_tasks(mq, raft_group):
    await trio.sleep(35)  # until the client has the new route
    for number in range(5):
        await mq.send("jobs", str(number), queue=quorate.MessageQueue("jobs", raft_group, 0))
    assert len(await finish_all(mq, "live")) == 5
    await trio.sleep(6 * POLL_S)


async def test_a_raft_group_that_is_added_during_an_outage_keeps_tasks_for_the_unknown_subscribers(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, first):
        await declare(mq, 0, WORK, "live", "stopped")
        restart = await take_down(first)
        async with second_raft_group(tmp_path, namesrv, other_groups=frozenset({"broker-a"})):
            await mq.admin.create_topic("jobs", queues=1, attributes=WORK, raft_groups=["broker-b"])
            await finish_new_tasks(mq, "broker-b")
            with pytest.raises(quorate.RequestRefused, match="broker-a is down"):
                await mq.admin.delete_group("live")
            await restart()
            assert len(await finish_all(mq, "stopped")) == 5


async def test_a_configured_raft_group_counts_until_it_is_forgotten_even_if_it_was_never_seen(tmp_path):
    async with whole_cluster(tmp_path, 3, other_groups=frozenset({"broker-b"})) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes=WORK, raft_groups=["broker-a"])
        await mq.admin.create_group("live", topics=["jobs"])
        await finish_new_tasks(mq, "broker-a")
        assert cluster.nodes["n0"].state.queues.offsets_of("jobs", 0) == (0, 5)

        await DrainAdmin(mq).forget("broker-b")
        await cluster.kill(await cluster.leader())  # the next one still has the name in its configuration
        await trio.sleep(6 * POLL_S)
        assert cluster.nodes[await cluster.leader()].state.queues.offsets_of("jobs", 0) == (5, 5)
        await mq.admin.delete_group("live")


async def test_a_forgotten_raft_group_counts_again_if_a_node_starts_with_it(tmp_path):
    async with whole_cluster(tmp_path, other_groups=frozenset({"broker-b"})) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes=WORK, raft_groups=["broker-a"])
        await mq.admin.create_group("live", topics=["jobs"])
        await trio.sleep(POLL_S)
        await DrainAdmin(mq).forget("broker-b")
        restart = await take_down(cluster)
        await restart()
        await finish_new_tasks(mq, "broker-a")
        assert cluster.nodes["n0"].state.queues.offsets_of("jobs", 0) == (0, 5)


async def test_a_configured_raft_group_counts_before_any_name_server_has_responded(tmp_path, monkeypatch):
    monkeypatch.setattr("broker.cluster.registration.Registration.cluster", unreachable)
    async with whole_cluster(tmp_path, other_groups=frozenset({"broker-b"})) as (mq, _, cluster):
        await declare(mq, 0, WORK, "live")
        await log(cluster.nodes["n0"], "subscribers_known", ["jobs"])  # as before the other one was added
        await finish_new_tasks(mq, "broker-a")
        assert cluster.nodes["n0"].state.queues.offsets_of("jobs", 0) == (0, 5)


async def test_a_group_that_is_deleted_in_only_one_raft_group_is_learned_again(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, first), second_raft_group(tmp_path, namesrv):
        await declare(mq, 0, WORK, "live", "audit")
        await trio.sleep(3 * POLL_S)
        fields = {"groupName": "audit", "cleanOffset": True}
        await mq.admin.call(first.address("n0"), RequestCode.DELETE_SUBSCRIPTIONGROUP, fields)
        await finish_new_tasks(mq, "broker-a")
        await trio.sleep(JUST_DELETED_S)
        assert len(await finish_all(mq, "audit")) == 5


async def test_a_poll_completes_a_start_in_a_closed_queue_that_a_crash_has_interrupted(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, namesrv, first), second_raft_group(tmp_path, namesrv) as second:
        queue = quorate.MessageQueue("jobs", "broker-a", 1)
        await declare(mq, 0, WORK, "workers", queues=2)
        await mq.admin.create_group("audit")
        await trio.sleep(3 * POLL_S)
        monkeypatch.setattr(first.nodes["n0"].registration, "invoke", unreachable)
        await subscribe_only_in(mq, second, "audit")
        await mq.send("jobs", "task", queue=queue)
        await mq.pull_consumer("workers").commit(queue, 1)
        await mq.admin.create_topic("jobs", write_queues=1)
        await trio.sleep(40)
        await mq.admin.create_topic("jobs", read_queues=1)
        await subscribe_only_in(mq, first, "audit")
        await first.kill("n0")
        await first.start("n0")
        await trio.sleep(6 * POLL_S)
        await mq.admin.create_topic("jobs", queues=2)
        await trio.sleep(40)
        assert await finish_all(mq, "audit") == [b"task"]


async def test_a_group_starts_where_a_raft_group_has_returned_even_if_that_restarts_before_its_poll(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, first), second_raft_group(tmp_path, namesrv) as second:
        queue = quorate.MessageQueue("jobs", "broker-a", 0)
        await declare(mq, 0, {})
        await mq.send("jobs", "history", queue=queue)
        await mq.admin.purge_topic("jobs")  # no longer a new queue
        await trio.sleep(4 * POLL_S)
        await first.kill("n0")
        await trio.sleep(40)
        assert await finish_all(mq, "g") == []
        await second.kill("n0")
        await first.start("n0")
        await trio.sleep(40)
        await mq.send("jobs", "later", queue=queue)
        await first.kill("n0")
        for each in (first, second):
            await each.start("n0")
        await trio.sleep(6 * POLL_S)
        assert await finish_all(mq, "g") == [b"later"]


async def test_a_raft_group_that_has_never_polled_limits_a_late_start_across_a_restart(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, first):
        await declare(mq, 1, {})
        await mq.admin.purge_topic("jobs")  # no longer a new queue
        restart = await take_down(first)
        first.configs["n0"] = evolve(first.configs["n0"], other_groups=frozenset({"broker-b"}))
        async with second_raft_group(tmp_path, namesrv) as second:
            await mq.admin.create_topic("jobs", queues=1)
            await mq.admin.create_group("g", topics=["jobs"])
            await second.kill("n0")
            await restart()
            await mq.send("jobs", "later", queue=quorate.MessageQueue("jobs", "broker-a", 0))
            await first.kill("n0")
            for each in (first, second):
                await each.start("n0")
            await trio.sleep(6 * POLL_S)
            assert await finish_all(mq, "g") == [b"later"]


@pytest.mark.parametrize("phase_s", [0, 3, 6, 9])
async def test_a_subscription_that_a_third_raft_group_relays_starts_no_later(tmp_path, phase_s):
    async with (
        whole_cluster(tmp_path) as (mq, namesrv, first),
        second_raft_group(tmp_path, namesrv) as second,
        cluster_of(1, tmp_path / "c", (namesrv,), broker_name="broker-c") as (third, _),
    ):
        queue = quorate.MessageQueue("jobs", "broker-a", 0)
        await third.nodes[await third.leader()].registration.routed.wait()
        await declare(mq, 0, {})
        await mq.send("jobs", "history", queue=queue)
        await mq.admin.purge_topic("jobs")  # no longer a new queue
        await trio.sleep(4 * POLL_S)
        for each in (first, second):
            await each.kill("n0")
        await trio.sleep(40)
        assert await finish_all(mq, "g") == []
        await third.kill("n0")
        for each in (first, second):
            await each.start("n0")
            await trio.sleep(25)
        await mq.send("jobs", "later", queue=queue)
        await trio.sleep(40 + phase_s)
        await third.start("n0")
        await trio.sleep(6 * POLL_S)
        assert await finish_all(mq, "g") == [b"later"]


@pytest.mark.parametrize("is_polled", [True, False], ids=["known from a poll", "unknown"])
async def test_a_resent_letter_stays_for_a_reader_in_another_raft_group(tmp_path, monkeypatch, is_polled):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, namesrv, first), second_raft_group(tmp_path, namesrv):
        await mq.admin.create_topic("jobs", queues=1, attributes=HELD, raft_groups=["broker-a"])
        await mq.admin.create_topic("%DLQ%g", queues=1)
        await mq.send("jobs", "old")
        await reject(mq, "g")
        await mq.admin.purge_topic("%DLQ%g")  # no longer a new queue
        await trio.sleep(4 * POLL_S)
        restart = await take_down(first)
        assert await finish_all(mq, "audit", "%DLQ%g") == []
        if not is_polled:
            monkeypatch.setattr(SubscriptionExchange, "_learn_from", unreachable)
        await restart()
        await mq.send("jobs", "new")
        await reject(mq, "g")
        assert await mq.admin.resend_dead_letters("g") == 1
        await pass_traffic(first.nodes["n0"])
        monkeypatch.undo()
        await trio.sleep(2 * POLL_S)
        assert await finish_all(mq, "audit", "%DLQ%g") == [b"new"]
