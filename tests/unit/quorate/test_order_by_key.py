"""`subscribe(order_by="key")`: each key is handled in order in the whole group, and delays only itself."""

from __future__ import annotations

import json
from functools import partial

import pytest
import trio

import quorate
from broker.consume import windows as window_service
from quorate._consume.process_queue import CACHE_MESSAGES
from quorate.remoting.codes import RequestCode
from quorate.remoting.windows import DELAYED_ROWS
from tests.support.client.events import BY_KEY, Link, Seen, send_events, worker
from tests.support.client.fake_cluster import fake_client
from tests.support.client.keyed_work import fill_keys
from tests.support.client.whole_cluster import secured_cluster, whole_cluster
from tests.support.env import wait_until

KEYS = "abcdefgh"


def window_of(cluster, node="n0"):
    return cluster.nodes[node].broker.state.tables.windows.get(("g", "events", 0))


def failing(seen, bad, attempts=None):
    async def handle(message):
        if message.body == bad:
            if attempts is not None:
                attempts.append((trio.current_time(), message.reconsume_times))
            raise ValueError("no such customer")
        await seen.handle(message)

    return handle


async def dead_letters(mq):
    async with mq.subscribe("%DLQ%g", group="reader", start="first") as inbox:
        return await inbox.receive_batch(timeout=10)


async def test_keys_of_one_queue_are_handled_concurrently(tmp_path):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, KEYS, 20)
        async with worker(namesrv, partial(seen.handle, seconds=1)):
            await wait_until(lambda: seen.count == 160, limit=25)
    seen.check(20)


async def test_members_that_join_and_stop_repeat_nothing(tmp_path):
    seen = Seen()
    handle = partial(seen.handle, seconds=0.2)
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, KEYS, 60, queues=4)
        async with worker(namesrv, handle):
            await wait_until(lambda: seen.count > 40)
            async with worker(namesrv, handle) as (_, second):
                await wait_until(lambda: len([queue for queue in second.queues if queue.topic == "events"]) == 2)
                await trio.sleep(1)
            await wait_until(lambda: seen.count == 480, limit=30)
    seen.check(60)


async def test_a_clean_restart_beside_a_busy_key_repeats_nothing(tmp_path):
    seen = Seen()

    async def handle(message):
        await seen.handle(message, 1.0 if message.body.startswith(b"a") else 0.001)

    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, KEYS, 40)
        async with worker(namesrv, handle):
            await wait_until(lambda: seen.count >= 7 * 40 + 2)
        assert [group.lag for group in await mq.admin.groups() if group.group == "g"] == [320 - seen.count]
        async with worker(namesrv, seen.handle):
            await wait_until(lambda: seen.count == 320)
    seen.check(40)


async def test_a_failing_key_delays_only_itself_until_the_limit_of_the_group(tmp_path):
    seen, attempts = Seen(), []
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await send_events(mq, KEYS, 200)  # more than a queue caches
        await mq.admin.create_group("g", max_reconsume_times=3)
        async with worker(namesrv, failing(seen, b"a1", attempts)):
            await wait_until(lambda: seen.count == 7 * 200 + 1)
            assert seen.done["a"] == [0]
            await wait_until(lambda: window_of(cluster).size == 199 + 1 + DELAYED_ROWS)
            (delayed,) = window_of(cluster).delayed
            assert (delayed.key, delayed.offset, delayed.error) == ("a", 8, "ValueError: no such customer")
            await wait_until(lambda: seen.count == 8 * 200 - 1, limit=20)
        assert seen.done["a"] == [0, *range(2, 200)]
        assert [(round(at - attempts[0][0]), times) for at, times in attempts] == [(0, 0), (1, 1), (3, 2), (7, 3)]
        assert [message.body for message in await dead_letters(mq)] == [b"a1"]


async def test_other_keys_wait_once_the_window_is_full(tmp_path):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "ab", 1500)
        async with worker(namesrv, failing(seen, b"a0"), BY_KEY | {"backoff": 100}):
            await trio.sleep(30)
        assert CACHE_MESSAGES - 1 <= len(seen.done["b"]) < 1500


async def test_attempts_and_the_delay_move_to_the_next_member(tmp_path):
    seen, attempts = Seen(), []
    options = BY_KEY | {"backoff": 20, "max_reconsume_times": 1}
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "ab", 3)
        async with worker(namesrv, failing(seen, b"a0", attempts), options):
            await wait_until(lambda: seen.count == 3)
        async with worker(namesrv, failing(seen, b"a0", attempts), options):
            await wait_until(lambda: seen.count == 5, limit=30)
    assert [times for _, times in attempts] == [0, 1]
    assert 20 <= attempts[1][0] - attempts[0][0] < 22
    assert seen.done == {"a": [1, 2], "b": [0, 1, 2]}


@pytest.mark.parametrize("kills_leader", [False, True])
async def test_the_queue_of_a_killed_member_moves_within_seconds(tmp_path, kills_leader):
    seen = Seen()
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster):
        await send_events(mq, KEYS, 100)
        async with worker(namesrv, partial(seen.handle, seconds=0.2)) as (client, _):
            link = Link(client)
            await wait_until(lambda: seen.count > 40)
            link.kill()
            if kills_leader:
                await cluster.kill(await cluster.leader())
            async with worker(namesrv, seen.handle):
                await wait_until(lambda: seen.count == 800, limit=35 if kills_leader else 10)
            link.resume()
    seen.check(100, may_repeat=True)


async def test_a_paused_member_keeps_its_queue_and_starts_nothing(tmp_path):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "ab", 100)
        async with worker(namesrv, partial(seen.handle, seconds=0.5)) as (client, _):
            link = Link(client)
            await wait_until(lambda: seen.count > 2)
            link.pause()
            await trio.sleep(5)
            calls = len(seen.calls)
            async with worker(namesrv, seen.handle):
                await trio.sleep(150)  # the brokers drop it from the group
                assert len(seen.calls) == calls
                link.resume()
                await wait_until(lambda: seen.count == 200, limit=90, every=0.1)
    seen.check(100)


async def test_a_lock_that_its_member_does_not_know_is_released(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await send_events(mq, "a", 1, queues=2)
        locks, queue = cluster.nodes["n0"].broker.state.locks, quorate.MessageQueue("events", "broker-a", 1)
        only_first = BY_KEY | {"strategy": lambda _client_id, queues, _members: queues[:1]}
        async with worker(namesrv, Seen().handle, only_first) as (client, inbox):
            await inbox.assigned.wait()
            assert queue in await inbox._membership._lock([queue])  # as if the response had been lost
            assert locks.holder("g", queue) == client.client_id
            await wait_until(lambda: locks.holder("g", queue) is None, limit=8)


@pytest.mark.parametrize("is_blocked", [False, True])
async def test_a_reset_reaches_a_running_member(tmp_path, is_blocked):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "ab", 5)
        handle = failing(seen, b"a0" if is_blocked else b"")
        async with worker(namesrv, handle, BY_KEY | {"backoff": 1000}):
            await wait_until(lambda: len(seen.done["b"]) == 5)
            await mq.admin.reset_offsets("g", "events", "earliest")
            await trio.sleep(20)
    assert seen.done["b"] == [*range(5), *range(5)]


async def test_a_recreated_topic_is_read_from_its_start(tmp_path):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "a", 5)
        async with worker(namesrv, seen.handle):
            await wait_until(lambda: seen.count == 5)
            await mq.admin.delete_topic("events")
            await send_events(mq, "b", 9)
            await wait_until(lambda: seen.count == 14, limit=60)
    assert seen.done["b"] == list(range(9))


async def test_a_paused_group_stops_and_resumes_in_order(tmp_path):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "abc", 60)
        async with worker(namesrv, partial(seen.handle, seconds=0.5)):
            await wait_until(lambda: seen.count > 3)
            await mq.admin.pause_group("g")
            await trio.sleep(20)
            assert seen.count < 120 and not any(seen.running.values())
            await mq.admin.resume_group("g")
            await wait_until(lambda: seen.count == 180, limit=40)
    seen.check(60)


@pytest.mark.parametrize("mode", [{"order_by": "key"}, {"orderly": True}], ids=["by key", "orderly"])
@pytest.mark.parametrize("limit", [0, 2])
async def test_a_bad_message_takes_no_other_of_its_batch_to_the_dead_letters(tmp_path, mode, limit):
    seen, sizes = Seen(), []

    async def handle(messages):
        sizes.append(len(messages))
        if any(message.body == b"b7" for message in messages):
            raise ValueError
        for message in messages:
            await seen.handle(message, 0)

    options = {"group": "g", "start": "first", "max_reconsume_times": limit, **mode}
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "abc", 100)
        async with worker(namesrv, handle, options, max_messages=50):
            await wait_until(lambda: seen.count == 299, limit=20)
        assert [message.body for message in await dead_letters(mq)] == [b"b7"]
    assert seen.done == {"a": [*range(100)], "b": [*range(7), *range(8, 100)], "c": [*range(100)]}
    assert sizes[0] == 50 and sizes.count(1) <= 50 + 2, "only the messages of the failed batch come alone"


async def test_messages_after_a_nak_in_their_batch_come_again_at_no_cost(tmp_path):
    batches = []

    async def handle(messages):
        batches.append([(message.body, message.reconsume_times) for message in messages])
        if len(batches) == 1:
            next(message for message in messages if message.body == b"a1").nak()

    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "ab", 4)
        async with worker(namesrv, handle, max_messages=8):
            await trio.sleep(10)
    assert batches[1:] == [[(b"a1", 1)], [(b"a2", 0), (b"a3", 0)]]


async def test_a_loop_gets_each_key_in_order_under_access_control(tmp_path):
    bodies = []
    async with secured_cluster(tmp_path) as (mq, _, _):
        await send_events(mq, "ab", 2)
        async with mq.subscribe("events", **BY_KEY) as inbox:
            async for message in inbox:
                bodies.append(message.body)
                if len(bodies) == 1:
                    message.retry()
                if len(bodies) == 5:
                    break
    assert bodies == [b"a0", b"b0", b"b1", b"a0", b"a1"]


async def test_brokers_without_windows_keep_the_order_and_cause_a_warning(caplog):
    async with fake_client() as (cluster, mq):
        fill_keys(cluster, "abab")
        async with mq.subscribe("t", **BY_KEY) as inbox:
            first, second = await inbox.receive_batch(timeout=5)
            second.ack()
            (await inbox.receive(timeout=5)).ack()
            assert await inbox.receive(timeout=5) is None
            first.ack()
        assert cluster.groups["broker-a"].offsets["g", "t", 0] == 2
    assert caplog.text.count("the brokers store only offsets") == 1


@pytest.mark.parametrize("cause", ["older member", "full table"])
async def test_a_raft_group_that_cannot_store_a_window_stores_its_offset(tmp_path, monkeypatch, caplog, cause):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        state = cluster.nodes["n0"].broker.state
        await send_events(mq, "ab", 3)
        if cause == "full table":
            monkeypatch.setattr(window_service, "WINDOW_ROWS", 0)
        else:
            monkeypatch.setattr(type(state.raft), "older_members", lambda _raft, version: ["n9"] * (version > 6))
        async with worker(namesrv, failing(seen, b"a1")):
            await wait_until(lambda: seen.count == 4)
            assert bool(state.locks.owned) == (cause == "full table")
        assert state.offsets.query("g", "events", 0) == 2
        assert not state.tables.windows.shares.total
    assert "the brokers store only offsets" in caplog.text


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"order_by": "tag"}, 'order_by must be "key"'),
        ({"order_by": "key", "pop": True}, "leave out pop"),
        ({"order_by": "key", "orderly": True}, "leave out orderly"),
        ({"order_by": "key", "broadcast": True}, "leave out broadcast"),
        ({"backoff": []}, "not an empty list"),
        ({"backoff": [1, -1]}, "a delay must be"),
        ({"backoff": 1, "broadcast": True}, "leave out backoff"),
        ({"max_buffered_bytes": 0}, "above 0"),
        ({"max_buffered_bytes": 1, "pop": True}, "leave out max_buffered_bytes"),
    ],
)
async def test_options_without_an_effect_are_rejected(options, text):
    async with fake_client() as (_, mq):
        with pytest.raises(quorate.InvalidArgument, match=text):
            async with mq.subscribe("t", group="g", **options):
                pass


async def test_only_the_latest_opener_commits_and_never_an_older_state(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await send_events(mq, "a", 9)
        async with mq.subscribe("events", **BY_KEY) as inbox:
            await inbox.receive(timeout=5)
            inbox.stop()
            await inbox.persist_now()

            async def call(code, body=None, **fields):
                fields |= {"consumerGroup": "g", "topic": "events", "queueId": 0, "startOffset": 0}
                return await mq.call_group("broker-a", "events", code, fields, json.dumps(body).encode())

            async def commit(writer, serial, **window):
                return (await call(RequestCode.COMMIT_WINDOW, window, writer=writer, serial=serial)).ext["outcome"]

            with pytest.raises(quorate.RequestRefused, match="does not have the queue's lock"):
                await call(RequestCode.OPEN_WINDOW, writer="other", clientID="other")
            for writer in ("old", "new"):
                await call(RequestCode.OPEN_WINDOW, writer=writer, clientID=mq.client_id)
            assert await commit("new", 2, end=5, unfinished=[3]) == "stored"
            assert await commit("new", 1, end=1) == "stored"
            assert await commit("old", 3, end=9) == "ignored"
            assert await commit("new", 3, end=10) == "ignored", "the queue has no such message"
            with pytest.raises(quorate.RequestRefused, match="must ascend"):
                await commit("new", 3, end=5, unfinished=[3, 2])
            assert (window_of(cluster).end, window_of(cluster).unfinished) == (5, [3])


async def test_a_queue_pulls_again_when_another_one_frees_its_bytes(tmp_path):
    seen = Seen()

    async def handle(message):
        if len(message.body) > 1000:
            await trio.sleep(2)
        else:
            await failing(seen, b"a0")(message)

    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.admin.create_topic("events", queues=2)
        first, second = (quorate.MessageQueue("events", "broker-a", number) for number in (0, 1))
        async with worker(namesrv, handle, BY_KEY | {"max_buffered_bytes": 100_000, "backoff": 300}) as (_, inbox):
            await mq.send("events", b"x" * 100_000, queue=second)
            await wait_until(lambda: inbox.buffered_bytes)
            await mq.send("events", "a0", key="a", queue=first)
            await trio.sleep(5)
            await mq.send("events", "b0", key="b", queue=first)
            await wait_until(lambda: seen.count == 1)


async def test_a_withdrawn_right_stops_only_its_topic_and_ends_the_readiness(tmp_path):
    async with secured_cluster(tmp_path) as (mq, namesrv, _):
        for topic in ("one", "two"):
            await mq.admin.create_topic(topic, queues=1)
        secret = await mq.admin.access.create_user("u", consume=["one", "two"], groups=["g"])
        await trio.sleep(5)  # until the broker has the user
        async with (
            quorate.connect(namesrv, access_key="u", secret_key=secret) as client,
            client.subscribe(["one", "two"], **BY_KEY) as inbox,
        ):
            assert await client.is_ready()
            await mq.admin.access.revoke("u", "Topic:two")
            await trio.sleep(15)
            await mq.send("one", "x")
            assert await inbox.receive(timeout=5) is not None
            await mq.admin.access.grant("u", "Topic:two", ["Sub"])
            await trio.sleep(5)
            assert await client.is_ready()
            await mq.admin.access.revoke("u", "Group:g")
            await trio.sleep(5)
            assert not await client.is_ready()


async def test_an_exception_that_ends_the_block_costs_an_attempt(tmp_path):
    attempts = []
    async with whole_cluster(tmp_path) as (mq, _, _):
        await send_events(mq, "a", 2)
        for _ in range(4):
            with pytest.raises(ValueError, match="mine"):
                async with mq.subscribe("events", **BY_KEY, max_reconsume_times=2) as inbox:
                    async for message in inbox:
                        attempts.append((message.body, message.reconsume_times))
                        raise ValueError("mine")
    assert attempts == [(b"a0", 0), (b"a0", 1), (b"a0", 2), (b"a1", 0)]


async def test_a_commit_succeeds_although_a_later_one_has_begun(tmp_path):
    async with whole_cluster(tmp_path, 3) as (mq, _, _):
        await send_events(mq, "a", 300)
        async with mq.subscribe("events", **BY_KEY) as inbox:
            for _ in range(300):
                (await inbox.receive(timeout=5)).ack()
                assert await inbox.persist_now()


@pytest.mark.parametrize("content", [{"key": "a"}, {}, {"order_key": "a"}], ids=["key", "nothing", "order key"])
@pytest.mark.parametrize("how", [{}, {"order_by": "key"}], ids=["subscription", "handler"])
async def test_messages_without_an_order_key_cause_one_warning(tmp_path, caplog, content, how):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        for number in range(8):
            await mq.send("events", f"a{number}", **content)
        async with worker(namesrv, seen.handle, BY_KEY | {"order_by": None if how else "key"}, **how):
            await wait_until(lambda: seen.count == 8)
    assert caplog.text.count("send it with order_key=") == ("order_key" not in content)


async def test_a_key_that_fills_the_buffer_of_its_queue_is_named(tmp_path, caplog):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "z", 3000)
        async with worker(namesrv, partial(seen.handle, seconds=0.2)):
            await wait_until(lambda: seen.count >= 100, limit=30, every=0.1)
            assert [each.key for each in (await mq.admin.describe_group("g")).delayed_keys] == ["z"]
    (warning,) = [each for each in caplog.messages if "one key fills the buffer" in each]
    assert "key='z'" in warning
