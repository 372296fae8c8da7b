"""A subscription can be declared before any member connects, and counts in every Raft group that has the topic."""

from contextlib import nullcontext

import pytest
import trio
from msgspec.structs import replace

import quorate
from broker.cluster.subscriptions import JUST_DELETED_S, POLL_S
from broker.retention.expired import SCAN_INTERVAL_S
from broker.state.holds import READERS_MAX
from quorate._admin.drain import DrainAdmin
from quorate.cluster.checkup import retention_findings
from quorate.cluster.doctor import check_group
from quorate.cluster.raft_groups import view_groups
from quorate.remoting.codes import SCHEDULE_TOPIC, RequestCode
from tests.support.broker.trims import SHORT, log, pass_traffic, store
from tests.support.client.drains import release
from tests.support.client.jobs import HELD, WORK, declare, expire, fill, finish_all, receive, reject
from tests.support.client.whole_cluster import second_raft_group, secured_cluster, unreachable, whole_cluster
from tests.support.env import wait_until
from tests.support.security import SECRETS, access_config


async def lags(mq):
    return {each.group: each.lag for each in await mq.admin.groups()}


async def send_to_both(mq, count):
    await mq.admin.route("jobs")
    for number in range(count):
        await mq.send("jobs", str(number), queue=quorate.MessageQueue("jobs", f"broker-{'ab'[number % 2]}", 0))


@pytest.mark.parametrize("attributes", [HELD, WORK], ids=["held", "work queue"])
async def test_an_offline_group_keeps_its_messages_in_a_raft_group_that_the_topic_gains(tmp_path, attributes):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, namesrv, first):
        await mq.admin.create_topic("jobs", queues=1, attributes=attributes)
        for group in ("audit", "workers"):
            await finish_all(mq, group)
        async with second_raft_group(tmp_path, namesrv, group=SHORT) as second:
            await mq.admin.create_topic("jobs", queues=1, attributes=attributes)
            await send_to_both(mq, 10)
            assert len(await finish_all(mq, "workers")) == 10
            for cluster in (first, second):
                await pass_traffic(cluster.nodes["n0"])
            assert await lags(mq) == {"audit": 10, "workers": 0}
            assert sorted(map(int, await finish_all(mq, "audit"))) == list(range(10))
            assert await finish_all(mq, "workers") == []


async def test_a_gained_topic_keeps_everything_until_the_other_raft_groups_have_responded(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.admin.create_topic("jobs", queues=1, attributes=WORK)
        await mq.admin.create_group("audit", topics=["jobs"])
        async with second_raft_group(tmp_path, namesrv) as second:
            node = second.nodes["n0"]
            with monkeypatch.context() as patch:
                patch.setattr(node.registration, "invoke", unreachable)
                await mq.admin.create_topic("jobs", queues=1, attributes=WORK)
                await send_to_both(mq, 2)
                assert len(await finish_all(mq, "workers", pop=True)) == 2
                await trio.sleep(3 * SCAN_INTERVAL_S)
                assert node.state.queues.offsets_of("jobs", 0) == (0, 1)
            await wait_until(lambda: node.state.holds.are_subscribers_known("jobs"))
            assert sorted(await finish_all(mq, "audit", pop=True)) == [b"0", b"1"]
            await trio.sleep(3 * SCAN_INTERVAL_S)
            assert node.state.queues.offsets_of("jobs", 0) == (1, 1)


async def test_a_learned_group_has_its_settings_and_stays_deleted(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, first):
        await mq.admin.create_topic("jobs", queues=1)
        await mq.admin.create_group("audit", max_reconsume_times=3, topics=["jobs"])
        async with second_raft_group(tmp_path, namesrv) as second:
            await mq.admin.create_topic("jobs", queues=1)
            state = second.nodes["n0"].state
            await wait_until(lambda: state.offsets.query("audit", "jobs", 0) == 0)
            assert state.groups.get("audit").retry_max_times == 3
            fields = {"groupName": "audit", "cleanOffset": True}
            for cluster in (second, first):
                await mq.admin.call(cluster.address("n0"), RequestCode.DELETE_SUBSCRIPTIONGROUP, fields)
                await mq.admin.create_topic(f"other{id(cluster)}")  # all subscriptions are listed again
                await trio.sleep(SCAN_INTERVAL_S)
            await trio.sleep(2 * JUST_DELETED_S)
            assert await lags(mq) == {}


async def test_a_group_that_is_deleted_in_one_raft_group_holds_up_only_its_topics(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _first), second_raft_group(tmp_path, namesrv) as second:
        node = second.nodes["n0"]
        for topic, group in ("jobs", "workers"), ("own", "careless"):
            await mq.admin.create_topic(topic, queues=1, attributes=WORK)
            await mq.admin.create_group(group, topics=[topic])
        await wait_until(lambda: all(map(node.state.holds.are_subscribers_known, ["jobs", "own"])), limit=3 * POLL_S)
        fields = {"groupName": "careless", "cleanOffset": True}
        await mq.admin.call(second.address("n0"), RequestCode.DELETE_SUBSCRIPTIONGROUP, fields)
        await mq.admin.create_topic("later", queues=1, attributes=WORK)
        for topic in "jobs", "own":
            await store(node, topic, 3)
        holds, learned_by = node.state.holds, trio.current_time() + 3 * POLL_S + JUST_DELETED_S
        await wait_until(lambda: holds.polled_to("jobs", 0) and holds.are_subscribers_known("later"), limit=3 * POLL_S)
        assert [node.state.holds.polled_to(topic, 0) for topic in ("jobs", "own")] == [3, 0]
        assert node.state.holds.are_subscribers_known("later")
        await wait_until(lambda: holds.polled_to("own", 0) == 3, limit=learned_by - trio.current_time())
        assert node.state.offsets.query("careless", "own", 0) == 0


@pytest.mark.parametrize(
    ("limit", "value"), [("topic_sizes.TOPIC_OFFSETS", 2_500), ("catalog.CATALOG_BYTES", 360_000)], ids=["topic", "all"]
)
async def test_subscriptions_from_another_raft_group_keep_to_the_limits_and_skip_nothing(
    tmp_path, monkeypatch, limit, value
):
    access, groups = access_config(tmp_path), [f"g{number}" for number in range(6)]
    async with (
        whole_cluster(tmp_path, access=access) as (mq, namesrv, first),
        second_raft_group(tmp_path, namesrv, access=access, secrets=SECRETS) as second,
    ):
        node = second.nodes["n0"]
        holds = node.state.holds
        await mq.admin.create_topic("other", queues=1, attributes=WORK)
        await mq.admin.create_group("others", topics=["other"])
        for name, queues in ("broker-a", 1), ("broker-b", 1_000):
            await mq.admin.create_topic("jobs", queues=queues, attributes=WORK, raft_groups=[name])
        await wait_until(lambda: holds.are_subscribers_known("jobs"), limit=3 * POLL_S)
        monkeypatch.setattr(f"broker.access.{limit}", value)
        for group in groups:
            await mq.admin.create_group(group)
            fields = {"consumerGroup": group, "topic": "jobs", "queueId": 0, "commitOffset": 0}
            await mq.admin.call(first.address("n0"), RequestCode.UPDATE_CONSUMER_OFFSET, fields)
        for topic in "jobs", "other":
            await store(node, topic, 3)
        await wait_until(lambda: holds.polled_to("other", 0) == 3, limit=3 * POLL_S)
        learned = sorted(holds.subscribers("jobs"))
        assert 0 < len(learned) <= 3 and node.state.offsets.count() < 3_100
        assert [holds.awaits_poll(topic) for topic in ("jobs", "other")] == [True, False]
        assert f"such as {groups[len(learned)]} to jobs" in node.broker.subscriptions.raft_groups.no_room

        for group in learned:
            assert len(await finish_all(mq, group, pop=True)) == 3
        await trio.sleep(3 * SCAN_INTERVAL_S)
        assert node.state.queues.offsets_of("jobs", 0) == (0, 3)
        for group in groups[:-1]:
            await mq.admin.delete_group(group)
        monkeypatch.setattr(f"broker.access.{limit}", 10 * value)
        await wait_until(lambda: not holds.awaits_poll("jobs"), limit=3 * POLL_S + JUST_DELETED_S)
        assert len(await finish_all(mq, groups[-1], pop=True)) == 3
        assert not node.broker.subscriptions.raft_groups.no_room


@pytest.mark.parametrize(("attributes", "lag"), [({}, 1), (HELD, 4)], ids=["plain", "held"])
async def test_lag_starts_with_a_declared_subscription(tmp_path, attributes, lag):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 3, queues=2)
        await mq.admin.create_topic("jobs", attributes=attributes)
        await mq.admin.create_group("g", topics=["jobs"])
        await mq.send("jobs", "new")
        await mq.admin.create_group("g", topics=["jobs"])
        assert await lags(mq) == {"g": lag}
        warnings = [each.text for each in await retention_findings(mq)]
        assert warnings == ["no member is connected, so nobody consumes its 4 held messages"] * bool(attributes)
        assert len(await finish_all(mq, "g", start="first")) == lag
        await mq.admin.create_group("g", topics=["jobs"])
        assert await lags(mq) == {"g": 0} and not await retention_findings(mq)


@pytest.mark.parametrize("topics", [["jobs", "missing"], ["%RETRY%g"], [SCHEDULE_TOPIC], "jobs"])
async def test_a_bad_subscription_is_named_and_changes_nothing(tmp_path, topics):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 1)
        with pytest.raises(
            (quorate.NoTopic, quorate.InvalidArgument), match="must be a list" if topics == "jobs" else topics[-1]
        ):
            await mq.admin.create_group("g", topics=topics)
        assert await lags(mq) == {}


@pytest.mark.parametrize("broadcast", [False, True])
async def test_a_heartbeat_subscribes_a_group_to_a_held_topic_unless_it_broadcasts(tmp_path, broadcast):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", attributes=HELD)
        model = "BROADCASTING" if broadcast else "CLUSTERING"
        consumer = {"groupName": "g", "messageModel": model, "subscriptionDataSet": [{"topic": "jobs"}]}
        body = quorate.remoting.bodies.encode_body({"clientID": "c", "consumerDataSet": [consumer]})
        await mq.admin.call(cluster.address("n0"), RequestCode.HEART_BEAT, None, body)
        await trio.sleep(1)
        assert list(cluster.nodes["n0"].state.holds.subscribers("jobs")) == ["g"] * (not broadcast)


@pytest.mark.parametrize("attributes", [{}, HELD], ids=["plain", "held"])
async def test_a_topic_counts_for_the_lag_although_no_connected_member_reads_it(tmp_path, attributes):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 0, attributes, "g")
        await fill(mq, 2)
        await mq.send("other", "x")
        async with mq.subscribe("other", group="g", start="first", pop=True) as inbox:
            await (await receive(inbox)).ack()
            assert await lags(mq) == {"g": 2}


@pytest.mark.parametrize("pop", [False, True], ids=["pull", "pop"])
async def test_a_new_group_neither_lags_in_a_closed_queue_nor_holds_it(tmp_path, pop):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await fill(mq, 2, queues=2)
        await mq.admin.create_topic("jobs", attributes=HELD)
        await finish_all(mq, "old", pop=pop)
        await mq.admin.create_topic("jobs", write_queues=1)
        await mq.admin.create_topic("jobs", read_queues=1)
        assert await finish_all(mq, "new", pop=pop) == [b"0"]
        assert await lags(mq) == {"old": 0, "new": 0}
        await pass_traffic(cluster.nodes["n0"])
        assert cluster.nodes["n0"].state.holds.oldest is None
        assert {each.expired for each in await mq.admin.groups()} == {0}


async def test_a_closed_queue_is_not_held_after_its_last_reader_is_deleted(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, HELD, "old", queues=2)
        await store(node, "jobs", 10, queue_id=1, nbytes=node.config.group.entry_bytes_max // 8)
        assert len(await finish_all(mq, "old")) == 10
        await mq.admin.create_topic("jobs", write_queues=1)
        await mq.admin.create_topic("jobs", read_queues=1)
        await mq.admin.create_group("new", topics=["jobs"])
        await mq.admin.delete_group("old")
        size = await pass_traffic(node, 40)
        assert size <= 12, (size, node.state.holds.oldest)


@pytest.mark.parametrize("pop", [False, True])
async def test_the_slowest_of_many_groups_misses_nothing_in_an_added_queue(tmp_path, pop):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, *[f"g{n}" for n in range(READERS_MAX)], "audit")
        await mq.admin.create_topic("jobs", queues=2, attributes={})
        await store(node, "jobs", 5, queue_id=1)
        for n in range(READERS_MAX):
            await mq.pull_consumer(f"g{n}").commit(quorate.MessageQueue("jobs", "broker-a", 1), 5)
        await trio.sleep(40)
        assert {e.group: e.lag for e in await mq.admin.groups()}["audit"] == 5
        assert len(await finish_all(mq, "audit", start="first", pop=pop)) == 5


async def test_a_deleted_groups_message_in_flight_does_not_bring_back_finished_ones(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 20, WORK, "g")
        async with mq.subscribe("jobs", group="g", pop=True) as inbox:
            messages = [await receive(inbox) for _ in range(20)]
            for each in messages[1:]:
                await each.ack()
            await trio.sleep(1)
            await mq.admin.delete_group("g", clean_offsets=False)
            assert len(await finish_all(mq, "other", pop=True)) <= 1


async def test_a_learned_new_group_gets_no_message_that_was_finished_before_the_last_poll(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, first), second_raft_group(tmp_path, namesrv):
        await mq.admin.create_topic("jobs", queues=1, attributes=WORK)
        await mq.admin.create_group("workers", topics=["jobs"])
        await mq.admin.create_group("new")
        await trio.sleep(30)
        b = quorate.MessageQueue("jobs", "broker-b", 0)
        for n in range(3):
            await mq.send("jobs", str(n), queue=b)
        await mq.pull_consumer("workers").commit(b, 3)
        await trio.sleep(2 * POLL_S)
        await mq.admin.call(first.address("n0"), RequestCode.SUBSCRIBE_GROUP, {"consumerGroup": "new", "topic": "jobs"})
        await mq.admin.create_topic("unrelated")
        await trio.sleep(30)
        assert await finish_all(mq, "new") == []


@pytest.mark.parametrize("alerts", [False, True])
async def test_a_drain_reports_held_dead_letters_whoever_reads_them(tmp_path, alerts):
    async with whole_cluster(tmp_path) as (mq, namesrv, first):
        await declare(mq, 1, WORK, "g")
        await reject(mq, "g")
        if alerts:
            assert len(await finish_all(mq, "alerts", "%DLQ%g", start="first")) == 1
        async with second_raft_group(tmp_path, namesrv):
            await mq.admin.create_topic("jobs", queues=1, attributes=WORK)
            drain = DrainAdmin(mq.admin._client)
            await drain.set_draining("broker-a", True)
            await trio.sleep(60)
            assert first.nodes["n0"].state.holds.oldest[0].topic == "%DLQ%g"
            report = await drain.report("broker-a")
            assert [each.kind for each in report.remaining] == ["dead-letters"], (report.remaining, report.is_finished)


@pytest.mark.parametrize("attributes", [HELD, WORK], ids=["held", "work queue"])
async def test_a_raft_group_that_gains_a_topic_takes_over_its_attributes(tmp_path, attributes):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.admin.create_topic("jobs", queues=1, attributes={**attributes, "max.message.bytes": 99})
        await mq.admin.create_group("g", topics=["jobs"])
        async with second_raft_group(tmp_path, namesrv, group=SHORT) as second:
            await mq.admin.create_topic("jobs", raft_groups=["broker-b"])
            assert (
                second.nodes["n0"].state.topics.get("jobs").attributes
                == (await mq.admin.topic_config("jobs")).attributes
            )
            await send_to_both(mq, 10)
            await pass_traffic(second.nodes["n0"])
            assert sorted(map(int, await finish_all(mq, "g"))) == list(range(10))


@pytest.mark.parametrize("attributes", [HELD, WORK], ids=["held", "work queue"])
async def test_an_offline_group_keeps_its_messages_in_a_queue_that_is_added_and_closed(
    tmp_path, monkeypatch, attributes
):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 2, attributes, "g")
        # 0.6.0 stored no offsets in an added queue.
        await log(node, "topic_put", replace(node.state.topics.get("jobs"), read_queue_nums=2, write_queue_nums=2))
        await store(node, "jobs", 2, queue_id=1)
        fields = {"topic": "jobs", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
        with monkeypatch.context() as patch, pytest.raises(quorate.RequestRefused, match="close fewer at a time"):
            patch.setattr("broker.consume.subscribers.DELTA_LIMIT", 1)
            await mq.admin.call(cluster.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
        await mq.admin.call(cluster.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
        await pass_traffic(node)
        assert await lags(mq) == {"g": 4}
        assert len(await finish_all(mq, "g")) == 2
        assert any("closed queues of jobs" in each.text for each in await retention_findings(mq))
        await mq.admin.create_topic("jobs", read_queues=2)
        assert len(await finish_all(mq, "g", pop=True)) == 2
        assert await lags(mq) == {"g": 0} and not await retention_findings(mq)


@pytest.mark.parametrize("action", ["Get", "Sub"])
@pytest.mark.parametrize("attributes", [HELD, WORK], ids=["held", "work queue"])
@pytest.mark.parametrize("how", ["reset", "clone", "clone all"])
async def test_get_on_a_held_topic_subscribes_no_group(tmp_path, how, attributes, action):
    async with secured_cluster(tmp_path) as (mq, namesrv, cluster):
        await declare(mq, 3, attributes, "source")
        await mq.admin.create_group("own")
        secret = await mq.admin.access.create_user("viewer")
        for resource, actions in (("Topic:jobs", action), ("Group:*", "All")):
            await mq.admin.access.grant("viewer", resource, [actions])
        code, fields = RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "source", "destGroup": "own"}
        if how == "reset":
            code, fields = RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {"group": "own", "timestamp": -1, "isForce": True}
        fields["topic"] = None if how == "clone all" else "jobs"
        async with quorate.connect(namesrv, env=cluster.env, credentials=quorate.Credentials("viewer", secret)) as user:
            with pytest.raises(quorate.AccessDenied) if action == "Get" else nullcontext():
                await user.admin.call(cluster.address("n0"), code, fields)
        assert ("own" in cluster.nodes["n0"].state.holds.subscribers("jobs")) == (action == "Sub")


@pytest.mark.parametrize("kind", [{}, {"pop": True}, {"order_by": "key"}], ids=["pull", "pop", "by key"])
@pytest.mark.parametrize("steps", [[{"queues": 2}], [{"write_queues": 2}, {"read_queues": 2}]], ids=["both", "in turn"])
async def test_a_stopped_group_reads_an_added_queue_from_its_first_message(tmp_path, monkeypatch, kind, steps):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await fill(mq, 1)
        assert await finish_all(mq, "g", start="first", **kind) == [b"0"]
        for step in steps:
            await mq.admin.create_topic("jobs", **step)
        for queue_id in (0, 1):
            await store(node, "jobs", 5, queue_id=queue_id)
        monkeypatch.setattr(node.group, "is_hot", lambda _position: False)
        fields = {"consumerGroup": "g", "topic": "jobs", "queueId": 1}  # as a stock client asks
        response = await mq.admin.call(cluster.address("n0"), RequestCode.QUERY_CONSUMER_OFFSET, fields)
        assert response.ext["offset"] == "0"
        assert len(await finish_all(mq, "g", **kind)) == 10


@pytest.mark.parametrize("then", ["returns", "is given up", "was draining", "was drained"])
async def test_a_group_is_not_deleted_while_a_raft_group_that_would_bring_it_back_is_missing(tmp_path, then):
    async def is_alone():
        return list((await mq.admin.cluster()).broker_addr_table) == ["broker-a"]

    async with whole_cluster(tmp_path) as (mq, namesrv, first):
        async with second_raft_group(tmp_path, namesrv):
            await mq.admin.create_topic("jobs", queues=1, attributes=WORK)
            for group in ("g", "other"):
                await mq.admin.create_group(group, topics=["jobs"])
            await wait_until(lambda: first.nodes["n0"].state.tables.raft_groups.names, limit=2 * POLL_S, every=1)
            drain = DrainAdmin(mq.admin._client)
            with pytest.raises(quorate.QuorateError, match="broker-b is running"):
                await drain.forget("broker-b")
            await drain.set_draining("broker-b", then.startswith("was drain"))
            if then == "was drained":
                await release(drain, "broker-b")
            await trio.sleep(2 * POLL_S)
        await first.kill("n0")
        await first.start("n0")
        await trio.sleep(3 * JUST_DELETED_S)
        assert await is_alone()
        [view] = await view_groups(first.env, mq, {"broker-a": [first.address("n0")]})
        assert ("raft forget broker-b" in str(list(check_group(view, None)))) == (then != "was drained")
        if then != "was drained":
            with pytest.raises(quorate.QuorateError, match="Raft group broker-b is down"):
                await mq.admin.delete_group("g")
            assert await lags(mq) == {"g": 0, "other": 0}
        if then in ("is given up", "was draining"):
            await drain.forget("broker-b")
        async with second_raft_group(tmp_path, namesrv) if then == "returns" else nullcontext():
            for group in ("g", "other"):
                await mq.admin.delete_group(group)
            await trio.sleep(2 * JUST_DELETED_S)
            assert await lags(mq) == {}


async def test_a_raft_group_without_the_held_topic_holds_its_dead_letters_too(tmp_path):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, namesrv, _):
        await declare(mq, 1, WORK, "g")
        async with second_raft_group(tmp_path, namesrv, group=SHORT) as second:
            node = second.nodes["n0"]
            await wait_until(lambda: node.state.tables.raft_groups.names, limit=30, every=1)
            # Java's orderly consumer gives up a message with a plain send, to any Raft group.
            send = {"a": "p", "b": "%RETRY%g", "c": "TBW102", "d": 4, "e": 0, "f": 0, "g": 0, "h": 0, "j": 4, "l": 3}
            await mq.admin.create_group("g")
            await mq.admin.call(second.address("n0"), RequestCode.SEND_MESSAGE_V2, send, b"0")
            await wait_until(lambda: node.state.holds.is_holder("g"), limit=30, every=1)
            await pass_traffic(node)
            assert len(await mq.admin.dead_letters("g")) == 1
            await mq.admin.delete_group("g")
            await mq.admin.delete_topic("jobs")
            await wait_until(lambda: not node.state.holds.is_holder("g"), limit=30, every=1)


async def heartbeat_of(mq, cluster, group):
    consumer = {"groupName": group, "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING"}
    consumer["subscriptionDataSet"] = [{"topic": "jobs", "subString": "*"}]
    body = quorate.remoting.bodies.encode_body({"clientID": "c", "consumerDataSet": [consumer]})
    await mq.admin.call(cluster.address("n0"), RequestCode.HEART_BEAT, None, body)


async def restart(cluster):
    await cluster.kill("n0")
    await cluster.start("n0")
    await cluster.nodes[await cluster.leader()].registration.routed.wait()


@pytest.mark.parametrize("how", ["heartbeat", "declared", "declared after a query"])
async def test_a_group_with_a_member_subscribes_to_a_recreated_topic(tmp_path, how):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await fill(mq, 0)
        await mq.admin.delete_topic("jobs")
        async with quorate.connect(namesrv, env=cluster.env) as member:
            await heartbeat_of(member, cluster, "audit")
            await declare(mq, 3, WORK, "workers")
            if how == "declared after a query":
                await member.pull_consumer("audit").query(quorate.MessageQueue("jobs", "broker-a", 0))
            if how == "heartbeat":
                await heartbeat_of(member, cluster, "audit")
            else:
                await mq.admin.create_group("audit", topics=["jobs"])
        assert len(await finish_all(mq, "workers")) == 3
        await trio.sleep(3 * SCAN_INTERVAL_S)
        assert len(await finish_all(mq, "audit")) == 3


@pytest.mark.parametrize("how", ["declared", "cloned", "added queue", "heartbeat", "heartbeat without a commit"])
async def test_a_subscription_lets_no_offset_of_a_deleted_topic_finish_new_tasks(tmp_path, how):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        consumer, queue = mq.pull_consumer("g"), quorate.MessageQueue("jobs", "broker-a", 1)
        await declare(mq, 6, WORK, "g", queues=2)
        if how != "heartbeat without a commit":
            await consumer.commit(queue, 3)
        await mq.admin.delete_topic("jobs")
        await declare(mq, 0, WORK, queues=1 if how == "added queue" else 2)
        if how.startswith("heartbeat"):
            await heartbeat_of(mq, cluster, "g")
        elif how == "cloned":
            await mq.admin.create_group("source", topics=["jobs"])
            fields = {"srcGroup": "source", "destGroup": "g", "topic": "jobs"}
            await mq.admin.call(cluster.address("n0"), RequestCode.CLONE_GROUP_OFFSET, fields)
        else:
            await mq.admin.create_group("g", topics=["jobs"])
        await fill(mq, 10, queues=2)
        await wait_until(lambda: cluster.nodes["n0"].state.offsets.are_logged)
        await restart(cluster)
        await consumer.commit(queue, 3)  # stock clients repeat their offsets every few seconds
        await trio.sleep(3 * SCAN_INTERVAL_S)
        assert cluster.nodes["n0"].state.queues.offsets_of("jobs", 1) == (0, 5)
        assert (await consumer.pull(queue, 3)).next_offset == 0
        await wait_until(lambda: cluster.nodes["n0"].state.offsets.are_logged)
        await restart(cluster)
        assert len((await consumer.pull(queue, 3)).messages) == 2, "it is redirected only once"


@pytest.mark.parametrize("was_held", [False, True])
async def test_a_topic_that_is_held_again_waits_for_the_other_raft_groups_again(tmp_path, monkeypatch, was_held):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, namesrv, first), second_raft_group(tmp_path, namesrv):
        await declare(mq, 0, {"hold.unread": was_held}, "workers")
        await mq.admin.create_topic("jobs", attributes={"hold.unread": False})
        with monkeypatch.context() as patch:
            patch.setattr(first.nodes["n0"].registration, "invoke", unreachable)
            await mq.admin.create_group("audit")
            await mq.pull_consumer("audit").commit(quorate.MessageQueue("jobs", "broker-b", 0), 0)
            await declare(mq, 3, HELD)
            assert len(await finish_all(mq, "workers")) == 3
            await pass_traffic(first.nodes["n0"])
        assert len(await finish_all(mq, "audit")) == 3


@pytest.mark.parametrize("earlier", [[], ["old"]], ids=["first", "renamed"])
@pytest.mark.parametrize("pop", [False, True], ids=["pull", "pop"])
async def test_a_new_group_holds_the_unread_messages_of_a_closed_queue(tmp_path, earlier, pop):
    async with whole_cluster(tmp_path, group=SHORT) as (mq, _, cluster):
        await declare(mq, 4, HELD, *earlier, queues=2)
        fields = {"topic": "jobs", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
        await mq.admin.call(cluster.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
        assert len(await finish_all(mq, "g", pop=pop)) == 2
        for group in earlier:
            await mq.admin.delete_group(group)
        await pass_traffic(cluster.nodes["n0"])
        await mq.admin.create_topic("jobs", read_queues=2)
        assert len(await finish_all(mq, "g", pop=pop)) == 2


async def test_a_group_that_is_deleted_from_a_former_work_queue_returns_its_retries(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await declare(mq, 3, WORK, "g")
        await expire(mq, cluster, "g", 3)
        await trio.sleep(3 * SCAN_INTERVAL_S)
        await mq.admin.create_topic("jobs", attributes={"work.queue": False, **HELD})
        await mq.admin.delete_group("g")
        assert len(await finish_all(mq, "h")) == 3
