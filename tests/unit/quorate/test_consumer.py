"""Consuming against an in-memory cluster: membership, offsets, filters, retries, order, failover."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
import trio

import quorate
from quorate import consumer
from quorate._consume import rebalancing as membership
from quorate._consume.process_queue import CACHE_MESSAGES
from quorate._session import hedging as attempts
from quorate.client import Client
from quorate.consumer import ReceivedMessage
from quorate.remoting.bodies import encode_body
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.connection import Connection
from quorate.remoting.fastjson import loads
from quorate.remoting.frames import decode_frame
from quorate.remoting.message import SYSFLAG_COMPRESSED, MessageQueue
from quorate.remoting.message_codec import decode_stored
from quorate.runtime.env import Env
from tests.support.client import jobs
from tests.support.client.fake_cluster import FakeCluster, Node, Parked, fake_client, fake_cluster
from tests.support.client.messages import fill, offsets, take, without_leader
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import test_env as make_env
from tests.support.env import wait_until


def parked_now(cluster: FakeCluster) -> list[Parked]:
    return [parked for node in cluster.groups["broker-a"].nodes.values() for parked in node.parked]


async def test_consumes_everything_once_and_stores_offsets_on_leaving() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 100)
        async with mq.subscribe("t", group="g", start="first") as inbox:
            bodies = await take(inbox, 100)
            assert sorted(bodies, key=int) == [f"{number}".encode() for number in range(100)]
            for queue in range(4):
                own = [body for body in bodies if int(body) % 4 == queue]
                assert own == sorted(own, key=int), "order is kept per queue"
        assert offsets(cluster) == {0: 25, 1: 25, 2: 25, 3: 25}
        assert not any(node.members["g"] for node in cluster.groups["broker-a"].nodes.values()), "left everywhere"
        async with mq.subscribe("t", group="g") as inbox:
            await inbox.assigned.wait()
            cluster.groups["broker-a"].append("t", 2, b"new", "")
            assert await take(inbox, 1) == [b"new"]


async def test_only_steps_that_were_left_are_acknowledged() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 10, queues=1)
        with pytest.raises(RuntimeError, match="mine"):
            async with mq.subscribe("t", group="g", start="first") as inbox:
                seen = 0
                async for _message in inbox:
                    seen += 1
                    if seen == 4:
                        raise RuntimeError("mine")
        assert offsets(cluster) == {0: 4}, "three acknowledged, the fourth handed back to the broker"
        (back,) = cluster.groups["broker-a"].sent_back
        assert (back["group"], back["originTopic"], back["delayLevel"]) == ("g", "t", "0")
        assert "maxReconsumeTimes" not in back, "the group's own setting counts"


async def test_cancelled_consumer_does_not_acknowledge_the_open_message() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 5, queues=1)
        with trio.CancelScope() as scope:
            async with mq.subscribe("t", group="g", start="first") as inbox:
                seen = 0
                async for _message in inbox:
                    seen += 1
                    if seen == 3:
                        scope.cancel()
                        await trio.sleep_forever()
        assert offsets(cluster) == {0: 2}
        assert cluster.groups["broker-a"].sent_back == []


async def test_unacknowledged_messages_are_redelivered() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 5, queues=1)
        async with mq.subscribe("t", group="g", start="first") as inbox:
            received = [await inbox.receive(timeout=5) for _ in range(3)]
            assert received[0] is not None
            inbox.acknowledge(received[0])
        assert offsets(cluster) == {0: 1}
        async with mq.subscribe("t", group="g") as inbox:
            assert await take(inbox, 4) == [b"1", b"2", b"3", b"4"]


@pytest.mark.parametrize("way", ["scope", "task", "handler"])
async def test_work_that_was_cancelled_is_not_acknowledged_by_leaving_the_block(way: str) -> None:
    """A worker that is told to stop cancels its loops, and then leaves the block without an error."""
    async with fake_client() as (cluster, mq):
        fill(cluster, 5, queues=1)
        async with mq.subscribe("t", group="g", start="first") as inbox:
            working = trio.Event()

            async def work(message: ReceivedMessage) -> None:
                if message.body == b"2":
                    working.set()
                    await trio.sleep_forever()

            async def loop() -> None:
                async for message in inbox:
                    await work(message)

            async def stop(scope: trio.CancelScope) -> None:
                await working.wait()
                scope.cancel()

            async with trio.open_nursery() as nursery:
                if way == "scope":
                    with trio.CancelScope() as scope:
                        nursery.start_soon(stop, scope)
                        await loop()
                else:
                    nursery.start_soon(loop if way == "task" else lambda: inbox.run_handler(work, concurrency=1))
                    await stop(nursery.cancel_scope)
        assert offsets(cluster) == {0: 2}


async def test_a_loop_left_by_break_is_done_with_its_last_message() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 5, queues=1)
        async with mq.subscribe("t", group="g", start="first") as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            assert await take(inbox, 3) == [b"0", b"1", b"2"]
            nursery.cancel_scope.cancel()
        assert offsets(cluster) == {0: 3}


async def test_acknowledgements_are_stored_when_the_whole_client_is_cancelled(env: Env) -> None:
    """What a SIGTERM handler does: it cancels the scope around everything."""
    async with fake_cluster(env) as cluster:
        fill(cluster, 20, queues=2)
        with trio.CancelScope() as scope:
            async with (
                quorate.connect(cluster.namesrv, env=env) as mq,
                mq.subscribe("t", group="g", start="first") as inbox,
            ):
                await take(inbox, 12)
                message = await inbox.receive(timeout=5)
                assert message is not None
                scope.cancel()
                await trio.sleep_forever()
        assert scope.cancelled_caught
        assert sum(offsets(cluster).values()) == 11, "the last one of the loop was open as well"
        assert not any(node.members["g"] for node in cluster.groups["broker-a"].nodes.values()), "left everywhere"


async def test_a_client_without_a_reachable_server_ends_in_time_when_cancelled(env: Env) -> None:
    async with fake_cluster(env) as cluster:
        fill(cluster, 20, queues=2)
        with trio.fail_after(consumer.LEAVE_S + 3), trio.CancelScope() as scope:
            async with (
                quorate.connect(cluster.namesrv, env=env) as mq,
                mq.subscribe("t", group="g", start="first") as inbox,
            ):
                await take(inbox, 12)
                cluster.groups["broker-a"].swallow = lambda request: True
                scope.cancel()
                await trio.sleep_forever()


@pytest.mark.parametrize(("limit", "expected"), [(16, 9), (0, 3)])
async def test_only_unfinished_messages_are_redelivered_after_handlers_were_cancelled(
    limit: int, expected: int
) -> None:
    """Messages behind an open one were acknowledged. So the open one goes back, and the offset passes it.

    In a group without retries it would become a dead letter, though nothing is wrong with it.
    """
    env = make_env()
    async with fake_cluster(env) as cluster:
        fill(cluster, 10, queues=1)
        cluster.group_configs["g"] = quorate.SubscriptionGroupConfig(group_name="g", retry_max_times=limit)
        handled: list[bytes] = []

        async def handle(message: ReceivedMessage) -> None:
            if message.body in (b"3", b"9"):
                await trio.sleep_forever()
            handled.append(message.body)

        with trio.CancelScope() as scope:
            async with (
                quorate.connect(cluster.namesrv, env=env) as mq,
                mq.subscribe("t", group="g", start="first") as inbox,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(lambda: inbox.run_handler(handle, concurrency=3))
                await wait_until(lambda: len(handled) == 8, what="all but the two")
                scope.cancel()
                await trio.sleep_forever()
        assert offsets(cluster) == {0: expected}
        state = cluster.groups["broker-a"]
        back = [decode_stored(state.by_physical[int(ext["offset"])]).body for ext in state.sent_back]
        assert back == ([b"3"] if expected == 9 else [])


async def test_where_a_new_group_starts(env: Env) -> None:
    async with fake_cluster(env) as cluster, quorate.connect(cluster.namesrv, env=env) as mq:
        fill(cluster, 3, queues=1)
        async with mq.subscribe("t", group="last") as inbox:
            await inbox.assigned.wait()
            assert offsets(cluster, "last") == {0: 3}, "it counts even if this member is killed now"
            cluster.groups["broker-a"].append("t", 0, b"later", "")
            assert await take(inbox, 1) == [b"later"]
        before = env.clock.wall_ms()
        await wait_until(lambda: env.clock.wall_ms() > before, what="the next millisecond")
        now = env.clock.wall_ms()
        cluster.groups["broker-a"].append("t", 0, b"latest", "")
        async with mq.subscribe("t", group="time", start=now) as inbox:
            assert await take(inbox, 1) == [b"latest"]


async def test_a_group_that_waits_for_a_topic_gets_its_first_message() -> None:
    """Everything in a topic that is made after the group has joined is new to it."""
    async with fake_client() as (cluster, mq), mq.subscribe("t", group="g", consume_retries=False) as inbox:
        await wait_until(lambda: cluster.route_requests, what="the first look")
        await mq.send("t", b"first")
        assert await take(inbox, 1) == [b"first"]


async def test_tag_filter_is_applied_on_both_sides() -> None:
    async with fake_client() as (cluster, mq):
        cluster.topics["t"] = 1
        state = cluster.groups["broker-a"]
        # Aa and BB have the same Java hash: the broker lets both pass.
        for tag in ("Aa", "BB", "other", "paid", ""):
            state.append("t", 0, tag.encode(), f"TAGS\x01{tag}\x02" if tag else "")
        async with mq.subscribe("t", group="g", filter="Aa || paid", start="first") as inbox:
            assert await take(inbox, 2) == [b"Aa", b"paid"]
        assert offsets(cluster) == {0: 5}, "what the filter leaves out counts as consumed"
        with pytest.raises(ValueError, match="no tag"):
            async with mq.subscribe("t", group="h", filter="||"):
                pass


async def test_marked_messages_are_sent_back_with_their_level() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 3, queues=1)
        async with mq.subscribe("t", group="g", start="first", max_reconsume_times=5) as inbox:
            seen = 0
            async for message in inbox:
                seen += 1
                if seen == 1:
                    message.retry(delay_level=2)
                elif seen == 2:
                    message.reject()
                else:
                    break
        back = cluster.groups["broker-a"].sent_back
        assert [ext["delayLevel"] for ext in back] == ["2", "-1"]
        assert {ext["maxReconsumeTimes"] for ext in back} == {"5"}
        assert offsets(cluster) == {0: 3}


async def test_handlers_run_side_by_side_and_failures_go_back() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 40)
        seen: Counter[bytes] = Counter()
        running = most = 0

        async def handle(message: ReceivedMessage) -> None:
            nonlocal running, most
            running += 1
            most = max(most, running)
            await trio.lowlevel.checkpoint()
            running -= 1
            seen[message.body] += 1
            if message.body == b"7":
                raise ValueError("bad luck")

        async with mq.subscribe("t", group="g", start="first") as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: inbox.run_handler(handle, concurrency=5))
            await wait_until(lambda: sum(seen.values()) == 40 and cluster.groups["broker-a"].sent_back)
            inbox.stop()  # the handlers at work end first
        assert set(seen.values()) == {1}
        assert 1 < most <= 5
        assert len(cluster.groups["broker-a"].sent_back) == 1
        assert sum(offsets(cluster).values()) == 40


async def test_retried_messages_arrive_under_their_first_topic() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 0)
        cluster.topics["%RETRY%g"] = 1
        cluster.groups["broker-a"].append("%RETRY%g", 0, b"again", "RETRY_TOPIC\x01t\x02", times=2)
        async with mq.subscribe("t", group="g") as inbox:
            message = await inbox.receive(timeout=5)
            assert (message.topic, message.reconsume_times, message.queue.topic) == ("t", 2, "%RETRY%g")
            inbox.acknowledge(message)
            with pytest.raises(ValueError, match="already acknowledged"):
                inbox.acknowledge(message)
            assert await inbox.receive(timeout=0.05) is None


async def test_failed_send_back_falls_back_to_a_send_and_then_to_another_try() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 1, queues=1)
        state = cluster.groups["broker-a"]
        state.refuse = lambda request: (
            (ResponseCode.SYSTEM_ERROR, "look message by offset failed")
            if request.code == RequestCode.CONSUMER_SEND_MSG_BACK
            else None
        )
        async with mq.subscribe("t", group="g", start="first") as inbox:
            message = await inbox.receive(timeout=5)
            assert message is not None
            await inbox.send_back(message)
            assert state.stored("%RETRY%g") == [b"0"]
        (sent,) = [request for _, request in state.requests if request.code == RequestCode.SEND_MESSAGE_V2]
        assert "DELAY\x013\x02" in sent.ext["i"]
        assert "RETRY_TOPIC\x01t\x02" in sent.ext["i"]
        assert sent.ext["j"] == "1"
        assert "l" not in sent.ext, "the group's own setting counts"


async def test_a_rejected_message_becomes_a_dead_letter_although_it_cannot_be_sent_back() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 1, queues=1)
        state = cluster.groups["broker-a"]
        state.refuse = lambda request: (
            (ResponseCode.SYSTEM_ERROR, "look message by offset failed")
            if request.code == RequestCode.CONSUMER_SEND_MSG_BACK
            else None
        )
        async with mq.subscribe("t", group="g", start="first", max_reconsume_times=5) as inbox:
            async for message in inbox:
                message.reject()
                inbox.stop()
        (sent,) = [request for _, request in state.requests if request.code == RequestCode.SEND_MESSAGE_V2]
        assert int(sent.ext["j"]) > int(sent.ext["l"]), "the broker moves it on, as it has come too often"


async def members_share(env: Env, cluster: FakeCluster, mq: Client, topic_queues: int) -> None:
    async with mq.subscribe("t", group="g") as first:
        await first.assigned.wait()
        assert len([queue for queue in first.queues if queue.topic == "t"]) == topic_queues
        async with quorate.connect(cluster.namesrv, env=env) as other, other.subscribe("t", group="g") as second:
            await wait_until(
                lambda: (
                    [len([q for q in inbox.queues if q.topic == "t"]) for inbox in (first, second)]
                    == [topic_queues // 2, topic_queues // 2]
                ),
                what="an even split",
            )
            assert not set(first.queues) & set(second.queues)
        await wait_until(
            lambda: len([q for q in first.queues if q.topic == "t"]) == topic_queues, what="all queues back"
        )


async def test_members_share_queues_and_take_over_when_one_leaves() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 0, queues=8)
        await members_share(cluster.env, cluster, mq, 8)


async def test_nothing_is_lost_or_doubled_when_members_come_and_go() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 400, queues=4)
        seen: Counter[bytes] = Counter()

        async def consume(client: Client, count: int) -> None:
            async with client.subscribe("t", group="g", start="first", batch_size=8) as inbox:
                async for message in inbox:
                    seen[message.body] += 1
                    count -= 1
                    if count == 0:
                        break

        async with quorate.connect(cluster.namesrv, env=cluster.env) as other, trio.open_nursery() as nursery:
            nursery.start_soon(consume, mq, 10_000)
            nursery.start_soon(consume, other, 50)
            with trio.fail_after(20):
                await wait_until(lambda: len(seen) == 400, limit=15, what="all 400 messages")
            nursery.cancel_scope.cancel()
        assert sum(seen.values()) < 400 + 4 * 32, "only what was under way at a handover may come twice"


@pytest.mark.parametrize(
    ("limit", "expected"), [(None, [10, 20, 40, 80, 80, 80, 10]), (70, [10, 20, 40, 80, 80, 80, 80, 10])]
)
async def test_pulls_grow_while_there_is_more(
    limit: int | None, expected: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Node, "messages_per_pull", limit)
    async with fake_client() as (cluster, mq):
        fill(cluster, 300, queues=1)
        async with mq.subscribe("t", group="g", start="first", batch_size=10) as inbox:
            assert len(await take(inbox, 300)) == 300
            await wait_until(lambda: len(parked_now(cluster)) == 1, what="the last pull to wait")
        requests = [request for _, request in cluster.groups["broker-a"].requests]
        pulls = [
            request.ext
            for request in requests
            if request.code == RequestCode.PULL_MESSAGE and request.ext["topic"] == "t"
        ]
        assert [int(ext["maxMsgNums"]) for ext in pulls] == expected


async def test_a_reset_reaches_a_member_that_pulls_nothing() -> None:
    """The broker keeps the operator's offset, and says so where the member stores its own."""
    async with fake_client() as (cluster, mq):
        fill(cluster, 8, queues=1)
        state = cluster.groups["broker-a"]
        async with mq.subscribe("t", group="g", start="first") as inbox:
            assert len(await take(inbox, 6)) == 6
            assert await inbox.persist_now()
            state.offsets["g", "t", 0] = 2
            state.refuse = lambda request: (
                (ResponseCode.SUCCESS, "Offset has been previously reset")
                if request.code == RequestCode.UPDATE_CONSUMER_OFFSET
                else None
            )
            assert await take(inbox, 1) == [b"6"]
            await inbox.persist_now()
            state.refuse = lambda request: None
            assert await take(inbox, 6) == [b"%d" % number for number in range(2, 8)]


async def test_failover_of_the_leader_does_not_disturb_consuming() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 20, queues=2)
        state = cluster.groups["broker-a"]
        async with mq.subscribe("t", group="g", start="first") as inbox:
            assert len(await take(inbox, 20)) == 20
            await cluster.kill(state.nodes[0])
            state.nodes[1].lead()
            state.append("t", 0, b"after", "")
            assert await take(inbox, 1) == [b"after"]
        assert offsets(cluster) == {0: 11, 1: 10}


async def test_a_restarted_broker_learns_the_member_again() -> None:
    async with fake_client(nodes=1) as (cluster, mq):
        fill(cluster, 0, queues=2)
        async with mq.subscribe("t", group="g") as inbox:
            await inbox.assigned.wait()
            node = cluster.groups["broker-a"].nodes[0]
            for connection in list(node.connections):
                connection.close("restart")
            await wait_until(lambda: mq.client_id in node.members["g"], what="the member on the new connection")


async def test_orderly_consumption_holds_locks_and_one_message_per_queue() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 40, queues=2)
        state = cluster.groups["broker-a"]
        active: set[MessageQueue] = set()
        order: dict[int, list[int]] = {0: [], 1: []}
        failed = False

        async def handle(message: ReceivedMessage) -> None:
            nonlocal failed
            assert message.queue not in active
            active.add(message.queue)
            await trio.lowlevel.checkpoint()
            active.discard(message.queue)
            if message.body == b"6" and not failed:
                failed = True
                raise ValueError("once")
            order[message.queue.queue_id].append(int(message.body))

        async with mq.subscribe("t", group="g", start="first", orderly=True) as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: inbox.run_handler(handle, concurrency=8))
            await wait_until(lambda: sum(map(len, order.values())) == 40, what="all messages")
            assert {key[2] for key in state.locks if key[1] == "t"} == {0, 1}
            nursery.cancel_scope.cancel()
        assert order == {0: list(range(0, 40, 2)), 1: list(range(1, 40, 2))}, "the failed one came again in its place"
        assert failed
        assert not state.locks, "released on leaving"
        assert state.sent_back == []


async def test_orderly_member_takes_only_what_it_can_lock() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 0, queues=2)
        cluster.groups["broker-a"].locks["g", "t", 0] = "somebody else"
        async with mq.subscribe("t", group="g", orderly=True) as inbox:
            await wait_until(lambda: [q.queue_id for q in inbox.queues if q.topic == "t"] == [1], what="the free queue")
            del cluster.groups["broker-a"].locks["g", "t", 0]
            await wait_until(lambda: [q.queue_id for q in inbox.queues if q.topic == "t"] == [0, 1], what="both")


async def test_an_orderly_queue_changes_hands_between_two_messages(env: Env) -> None:
    async with (
        fake_cluster(env) as cluster,
        quorate.connect(cluster.namesrv, env=env) as one,
        quorate.connect(cluster.namesrv, env=env) as other,
    ):
        fill(cluster, 8, queues=2)
        how: dict[str, Any] = {"group": "g", "start": "first", "orderly": True, "rebalance_interval": 0.1}
        async with one.subscribe("t", **how) as first:
            held = [await first.receive(timeout=5), await first.receive(timeout=5)]
            async with other.subscribe("t", **how) as second:
                assert await second.receive(timeout=1.5) is None, "both queues are being worked on"
                for message in held:
                    assert message is not None
                    first.acknowledge(message)
                following = await second.receive(timeout=5)
                assert following is not None and following.queue_offset == 1, "nothing twice, nothing left out"


async def test_a_revoked_queue_delivers_nothing_before_its_release_begins(monkeypatch: pytest.MonkeyPatch) -> None:
    """The release runs in a task of its own, and the program may receive before that task starts."""
    revoke, revoked, may_start = membership.PullMember._release, [], trio.Event()

    async def late(member: membership.PullMember, queues: Any) -> None:
        revoked.extend(queues)
        await may_start.wait()
        await revoke(member, queues)

    monkeypatch.setattr(membership.PullMember, "_release", late)
    env = make_env()
    async with (
        fake_cluster(env) as cluster,
        quorate.connect(cluster.namesrv, env=env) as one,
        quorate.connect(cluster.namesrv, env=env) as other,
    ):
        fill(cluster, 8, queues=2)
        how: dict[str, Any] = {"group": "g", "start": "first", "orderly": True, "rebalance_interval": 0.1}
        async with one.subscribe("t", **how) as first:
            await trio.sleep(1)  # both queues are prefetched
            async with other.subscribe("t", **how):
                await wait_until(lambda: any(queue.topic == "t" for queue in revoked))
                received = [await first.receive(timeout=0.1) for _ in range(2)]
                may_start.set()
    queues = [message.queue for message in received if message is not None]
    assert len(queues) == 1 and queues[0] not in revoked


async def test_exhausted_orderly_message_goes_to_the_dead_letter_queue() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 1, queues=1)
        async with mq.subscribe("t", group="g", start="first", orderly=True, max_reconsume_times=0) as inbox:
            message = await inbox.receive(timeout=5)
            assert message is not None
            await inbox.send_back(message)
        assert [ext["delayLevel"] for ext in cluster.groups["broker-a"].sent_back] == ["-1"]
        assert offsets(cluster) == {0: 1}


async def test_pulling_stops_when_the_cache_is_full() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, CACHE_MESSAGES + 500, queues=1)
        async with mq.subscribe("t", group="g", start="first") as inbox:
            first = await inbox.receive(timeout=5)
            assert first is not None
            state = cluster.groups["broker-a"]

            def pulled() -> int:
                return max(
                    int(r.ext["queueOffset"])
                    for _, r in state.requests
                    if r.code == RequestCode.PULL_MESSAGE and r.ext["topic"] == "t"
                )

            await wait_until(lambda: pulled() >= CACHE_MESSAGES - 32, what="a full cache")
            await trio.testing.wait_all_tasks_blocked(0.02)
            assert pulled() <= CACHE_MESSAGES
            inbox.acknowledge(first)
            assert len(await take(inbox, CACHE_MESSAGES + 499)) == CACHE_MESSAGES + 499


async def test_an_offset_the_broker_does_not_have_is_corrected() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 3, queues=1)
        cluster.groups["broker-a"].offsets["g", "t", 0] = 99
        async with mq.subscribe("t", group="g") as inbox:
            await wait_until(lambda: any(waiting.key == ("t", 0) for waiting in parked_now(cluster)), what="a pull")
            cluster.groups["broker-a"].append("t", 0, b"new", "")
            assert await take(inbox, 1) == [b"new"]
        assert offsets(cluster) == {0: 4}


async def test_refused_pulls_are_repeated() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 1, queues=1)
        refusals = iter(
            [
                (ResponseCode.FLOW_CONTROL, "flow control"),
                (ResponseCode.SERVICE_NOT_AVAILABLE, "no leader"),
                (ResponseCode.SUBSCRIPTION_NOT_EXIST, "no subscription"),
                (ResponseCode.SYSTEM_BUSY, "busy"),
            ]
        )
        cluster.groups["broker-a"].refuse = lambda r: (
            next(refusals, None) if r.code == RequestCode.PULL_MESSAGE else None
        )
        async with mq.subscribe("t", group="g", start="first", consume_retries=False) as inbox:
            assert await take(inbox, 1) == [b"0"]


async def broker_connection(cluster: FakeCluster, client_id: str) -> Connection:
    node = cluster.groups["broker-a"].nodes[0]
    await wait_until(lambda: client_id in node.members["g"], what="the member")
    return node.members["g"][client_id]


async def test_brokers_may_ask_and_command_the_consumer() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 10, queues=1)
        async with mq.subscribe("t", group="g", start="first") as inbox:
            assert len(await take(inbox, 10)) == 10
            connection = await broker_connection(cluster, mq.client_id)
            status = await connection.request(
                Command(RequestCode.GET_CONSUMER_STATUS_FROM_CLIENT, 0, ext={"topic": "t", "group": "g"}), 5
            )
            assert status.code == ResponseCode.SUCCESS
            info = await connection.request(
                Command(RequestCode.GET_CONSUMER_RUNNING_INFO, 0, ext={"consumerGroup": "g", "clientId": mq.client_id}),
                5,
            )
            assert loads(info.body)["properties"]["PROP_CONSUME_TYPE"] == "CONSUME_PASSIVELY"
            queue = MessageQueue("t", "broker-a", 0)
            body = encode_body({"offsetTable": {queue: 4}})
            connection.send_oneway(Command(RequestCode.RESET_CONSUMER_CLIENT_OFFSET, 0, ext={"group": "g"}, body=body))
            assert await take(inbox, 6) == [b"4", b"5", b"6", b"7", b"8", b"9"]
            unknown = await connection.request(
                Command(RequestCode.CONSUME_MESSAGE_DIRECTLY, 0, ext={"consumerGroup": "g"}), 5
            )
            assert unknown.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED
            other = await connection.request(
                Command(RequestCode.GET_CONSUMER_RUNNING_INFO, 0, ext={"consumerGroup": "nobody"}), 5
            )
            assert other.code == ResponseCode.SYSTEM_ERROR
            broken = await connection.request(
                Command(RequestCode.RESET_CONSUMER_CLIENT_OFFSET, 0, ext={"group": "g"}, body=b"{"), 5
            )
            assert broken.code == ResponseCode.SYSTEM_ERROR


async def test_heartbeat_says_what_is_consumed() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 0)
        async with mq.subscribe({"t": "a||b", "u": "*"}, group="g", start="first") as inbox:
            nodes = cluster.groups["broker-a"].nodes
            await wait_until(lambda: all(node.heartbeats for node in nodes.values()), what="heartbeats to all members")
            (consumer,) = nodes[1].heartbeats[-1].consumer_data_set
            assert (consumer.group_name, consumer.consume_type) == ("g", "CONSUME_PASSIVELY")
            assert (consumer.message_model, consumer.consume_from_where) == ("CLUSTERING", "CONSUME_FROM_FIRST_OFFSET")
            assert [data.topic for data in consumer.subscription_data_set] == ["%RETRY%g", "t", "u"]
            assert consumer.subscription_data_set[1].code_set == [97, 98]
            with pytest.raises(ValueError, match="joined group g"):
                async with mq.subscribe("t", group="g"):
                    pass
            assert inbox.wants("u")


async def test_a_pull_consumer_reads_and_commits_its_queues() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 10, queues=2, tag="x")
        puller = mq.pull_consumer("g")
        queues = await puller.queues("t")
        assert [queue.queue_id for queue in queues] == [0, 1]
        result = await puller.pull(queues[0], 2, max_messages=2)
        assert (result.status, [m.body for m in result.messages]) == ("FOUND", [b"4", b"6"])
        assert (result.next_offset, result.min_offset, result.max_offset) == (4, 0, 5)
        assert (await puller.pull(queues[0], 5)).status == "NO_NEW_MESSAGE"
        assert (await puller.pull(queues[0], 0, filter="y")).status == "NO_MATCHED_MESSAGE"
        moved = await puller.pull(queues[0], 77)
        assert (moved.status, moved.next_offset) == ("OFFSET_ILLEGAL", 5)
        assert await puller.query(queues[0]) is None
        await puller.commit(queues[0], 3)
        assert await puller.query(queues[0]) == 3
        assert await puller.max_offset(queues[1]) == 5
        assert await puller.min_offset(queues[1]) == 0
        assert await puller.search(queues[1], 5) == 0
        assert await puller.search(queues[1], 1 << 45) == 5

        async def append() -> None:
            cluster.groups["broker-a"].append("t", 0, b"late", "")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(append)
            waited = await puller.pull(queues[0], 5, suspend=5.0)
        assert [message.body for message in waited.messages] == [b"late"]


async def test_pulls_leave_a_frozen_leader_as_soon_as_another_one_leads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing else is late meanwhile: that a pull waits is no reason to ask often, but now and then."""
    monkeypatch.setattr(attempts, "PATIENT_ASK_EVERY_S", 0.1)
    async with fake_client() as (cluster, mq):
        fill(cluster, 2, queues=1)
        state = cluster.groups["broker-a"]
        puller = mq.pull_consumer("g")
        (queue,) = await puller.queues("t")
        async with mq.subscribe("t", group="h", start="first", consume_retries=False) as inbox:
            assert await take(inbox, 2) == [b"0", b"1"]
            frozen = state.nodes[0]
            frozen.is_frozen = True
            pulled: list[bytes] = []

            def is_asked() -> bool:
                groups = [decode_frame(frame).ext.get("consumerGroup") for _, frame in frozen.unanswered]
                return "g" in groups

            async def pull() -> None:
                found = await puller.pull(queue, 2, suspend=10.0)
                pulled.extend(message.body for message in found.messages)

            with trio.fail_after(2):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(pull)
                    await wait_until(is_asked, what="the pull")
                    frozen.parked.clear()
                    state.nodes[2].lead()
                    state.append("t", 0, b"2", "")
                    assert await take(inbox, 1) == [b"2"]
            assert pulled == [b"2"]
            frozen.is_frozen = False


async def test_pull_consumer_survives_a_failover_and_reports_refusals() -> None:
    async with fake_client() as (cluster, mq):
        fill(cluster, 2, queues=1)
        state = cluster.groups["broker-a"]
        puller = mq.pull_consumer("g")
        (queue,) = await puller.queues("t")
        await puller.pull(queue, 0)
        await cluster.kill(state.nodes[0])
        assert len((await puller.pull(queue, 0)).messages) == 2, "any member answers a pull"
        state.refuse = lambda request: (
            (ResponseCode.NO_PERMISSION, "no permission") if request.code == RequestCode.PULL_MESSAGE else None
        )
        with pytest.raises(quorate.RequestRefused, match="no permission"):
            await puller.pull(queue, 0)
        state.refuse = lambda request: (
            (ResponseCode.SERVICE_NOT_AVAILABLE, "none")
            if request.code in (RequestCode.PULL_MESSAGE, RequestCode.GET_MAX_OFFSET)
            else None
        )
        with pytest.raises(quorate.Unavailable):
            await puller.pull(queue, 0, timeout=0.2)
        with pytest.raises(quorate.Unavailable):
            await puller.max_offset(queue, timeout=0.2)


async def test_a_body_that_cannot_be_decompressed_hides_no_message() -> None:
    async with fake_client() as (cluster, mq):
        cluster.topics["t"] = 1
        state = cluster.groups["broker-a"]
        state.append("t", 0, b"one", "KEYS\x01k\x02")
        _, bad = state.append("t", 0, b"no zlib", "KEYS\x01k\x02", sys_flag=SYSFLAG_COMPRESSED)
        state.append("t", 0, b"three", "KEYS\x01k\x02")
        expected = [b"one", b"no zlib", b"three"]
        async with mq.subscribe("t", group="g", start="first") as inbox:
            assert await take(inbox, 3) == expected
        assert [message.body for message in await mq.admin.query_by_key("t", "k")] == expected
        found = await mq.admin.view(bad, topic="t")
        assert found is not None and (found.body, found.sys_flag) == (b"no zlib", SYSFLAG_COMPRESSED)


async def test_the_admin_client_creates_and_queries_topics() -> None:
    async with fake_client(groups=2) as (_, mq):
        await mq.admin.create_topic("t", queues=3)
        route = await mq.admin.route("t")
        assert len(route.readable) == 6
        info = await mq.admin.cluster()
        assert sorted(info.broker_addr_table) == ["broker-a", "broker-b"]
        leader = route.leader("broker-a")
        assert leader is not None
        assert await mq.admin.broker_info(leader) == {"raftRole": "LEADER"}
        sent = await mq.send("t", b"x", keys=["k1", "k2"])
        await mq.send("t", b"y", key="k2")
        assert [message.body for message in await mq.admin.query_by_key("t", "k2")] == [b"x", b"y"]
        assert await mq.admin.query_by_key("t", "k") == []
        found = await mq.admin.view(sent.message_id, topic="t")
        assert found.body == b"x"
        with pytest.raises(ValueError, match=r"."):
            await mq.admin.view("nonsense")
        with pytest.raises(quorate.Unavailable):
            await mq.admin.broker_info("127.0.0.1:1")
        await mq.admin.delete_topic("t")
        with pytest.raises(quorate.NoRoute):
            await mq.admin.route("t")


async def test_an_orderly_consumer_renews_its_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "LOCK_RENEW_S", 0.02)
    monkeypatch.setattr(membership, "LOCK_VALID_S", 0.2)
    async with fake_client() as (cluster, mq):
        fill(cluster, 1, queues=1)
        requests = cluster.groups["broker-a"].requests
        async with mq.subscribe("t", group="g", orderly=True, start="first", consume_retries=False) as inbox:
            first = await inbox.receive(timeout=5)
            assert first is not None
            granted_until = cluster.env.clock.monotonic() + 0.2
            await wait_until(lambda: cluster.env.clock.monotonic() > granted_until, what="the end of the first locks")
            inbox.acknowledge(first)
            fill(cluster, 1, queues=1)
            assert await inbox.receive(timeout=5) is not None
        assert [request.code for _, request in requests].count(RequestCode.LOCK_BATCH_MQ) > 1


@pytest.mark.parametrize(
    ("topic", "options"),
    [({}, {}), ("t", {"group": "no blanks"}), ("t", {"batch_size": 0}), ("t", {"batch_size": 1025})],
)
async def test_an_invalid_subscription_is_rejected_before_it_is_sent(topic: Any, options: dict[str, Any]) -> None:
    async with quorate.connect("127.0.0.1:9876") as mq:  # dials nothing before it is used
        with pytest.raises(quorate.InvalidArgument):
            async with mq.subscribe(topic, **{"group": "g", **options}):
                pass


async def test_a_consumer_that_starts_right_after_the_first_send_gets_its_queues_at_once() -> None:
    """Producers may use the template's queues for a topic that does not exist yet; they are nothing to consume from."""
    async with fake_client() as (cluster, mq):
        assert (await mq.routes.get("t", for_publish=True)).provisional
        fill(cluster, 4)
        assert len(await mq.pull_consumer("h").queues("t")) == 4
        assert (await mq.routes.get("new", for_publish=True)).provisional
        await mq.send("new", b"x")
        async with mq.subscribe("new", group="g", start="first") as inbox:
            message = await inbox.receive(timeout=5)
            assert message is not None


async def test_a_group_is_made_by_its_name() -> None:
    async with fake_client() as (cluster, mq):
        await mq.admin.create_group("plain")
        assert cluster.group_configs["plain"] == quorate.SubscriptionGroupConfig(group_name="plain")
        await mq.admin.create_group("g", max_reconsume_times=3, retry_queues=2, consume_enable=False)
        made = quorate.SubscriptionGroupConfig(
            group_name="g", retry_max_times=3, retry_queue_nums=2, consume_enable=False
        )
        assert cluster.group_configs["g"] == made
        await mq.admin.create_group(made, consume_enable=True)
        now = cluster.group_configs["g"]
        assert (now.retry_max_times, now.retry_queue_nums, now.consume_enable) == (3, 2, True)


@pytest.mark.parametrize("orderly", [False, True])
async def test_a_broker_group_without_leader_does_not_delay_the_queues_of_others(orderly: bool) -> None:
    async with fake_client(groups=2, nodes=1) as (cluster, mq):
        fill(cluster, 3, group="broker-b")
        with without_leader("broker-a"):
            async with mq.subscribe("t", group="g", start="first", orderly=orderly) as inbox:
                for _ in range(3):
                    message = await inbox.receive(timeout=10)
                    message.ack()


async def test_queues_of_a_broker_group_without_leader_do_not_delay_the_others_on_their_way() -> None:
    """The next member waits for how far this one is."""
    async with fake_client(groups=2, nodes=1) as (cluster, mq):
        fill(cluster, 4, group="broker-a")
        fill(cluster, 4, group="broker-b")
        async with mq.subscribe("t", group="g", start="first") as inbox:
            await take(inbox, 8)
            with without_leader("broker-a"):
                inbox._membership._strategy = lambda _client_id, _queues, _members: []
                inbox.rebalance_soon()
                there = cluster.groups["broker-b"].offsets
                await wait_until(lambda: len([key for key in there if key[1] == "t"]) >= 3)


async def test_a_member_that_leaves_during_a_rebalance_commits_its_offsets() -> None:
    async with fake_client(nodes=1) as (cluster, mq):
        fill(cluster, 8)
        state = cluster.groups["broker-a"]
        async with mq.subscribe("t", group="g", start="first") as inbox:
            for _ in range(8):
                message = await inbox.receive(timeout=10)
                message.ack()
            state.refuse = lambda request: (
                (ResponseCode.SERVICE_NOT_AVAILABLE, "no leader")
                if request.code == RequestCode.UPDATE_CONSUMER_OFFSET
                else None
            )
            inbox._membership._strategy = lambda _client_id, _queues, _members: []
            inbox.rebalance_soon()
            await wait_until(lambda: len(inbox.queues) < 4, what="the first queue on its way")
            state.refuse = lambda request: None
        assert offsets(cluster) == {0: 2, 1: 2, 2: 2, 3: 2}


async def test_a_consumer_that_leaves_after_its_first_message_commits_the_start_of_every_queue(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await jobs.fill(mq, 16, queues=16)
        async with mq.subscribe("jobs", group="g", start="first") as inbox:
            await inbox.receive(timeout=5)
        assert None not in [cluster.nodes["n0"].state.offsets.query("g", "jobs", number) for number in range(16)]
