"""Queues move between members quickly, and no message overtakes another meanwhile."""

from functools import partial
from unittest.mock import AsyncMock

import pytest
import trio

from quorate._consume.rebalancing import LOCK_RENEW_S
from quorate.errors import RequestRefused, Unavailable
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.errors import ConnectFailed
from quorate.remoting.message import MessageQueue
from tests.support import virtual
from tests.support.client.events import BY_KEY, Seen, send_events, worker
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until

PULL = {"group": "g", "start": "first"}
ORDERLY = PULL | {"orderly": True}


def queues_of(inbox):
    return [queue for queue in inbox.queues if queue.topic == "events"]


@pytest.mark.parametrize("mode", [BY_KEY, PULL | {"orderly": True}], ids=["by key", "orderly"])
async def test_a_retried_batch_keeps_its_order_while_a_member_joins_and_leaves(tmp_path, mode):
    seen, keys, failures = Seen(), "abcdefgh", [ValueError]

    async def handle(messages):
        if failures:
            await send_events(mq, keys, 5, first=10)
            raise failures.pop()
        for message in messages:
            await seen.handle(message, 0.3)

    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, keys, 10, queues=2)
        async with worker(namesrv, handle, mode, max_messages=200):
            await wait_until(lambda: seen.count)
            async with mq.subscribe("events", **mode):
                await trio.sleep(3)
            await wait_until(lambda: seen.count == 120, limit=60, every=0.1)
    seen.check(15)


async def test_traffic_does_not_delay_a_hand_over(tmp_path, monkeypatch):
    monkeypatch.setattr(virtual, "LATENCY_S", 0.005)
    seen = Seen()

    async def send():
        for number in range(1, 10_000):
            for key in "ab":
                await mq.send_soon("events", f"{key}{number}", order_key=key)
                await trio.sleep(0.005)

    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), trio.open_nursery() as nursery:
        await cluster.nodes[await cluster.leader()].registration.routed.wait()
        await send_events(mq, "ab", 1, queues=2)
        async with worker(namesrv, seen.handle):
            await wait_until(lambda: seen.count == 2)
            nursery.start_soon(send)
            async with worker(namesrv, seen.handle) as (_, second):
                await wait_until(lambda: queues_of(second), limit=2)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("mode", [BY_KEY, PULL], ids=["by key", "plain"])
async def test_a_member_opens_many_queues_at_once(tmp_path, monkeypatch, mode):
    monkeypatch.setattr(virtual, "LATENCY_S", 0.01)
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await cluster.nodes["n0"].registration.routed.wait()
        await mq.admin.create_topic("events", queues=256)
        async with mq.subscribe("events", **mode) as inbox:
            await wait_until(lambda: len(queues_of(inbox)) == 256, limit=1)


async def test_one_failed_renewal_after_an_election_gives_away_no_queue_whose_call_is_running(tmp_path, monkeypatch):
    seen, former = Seen(), []
    mode = PULL | {"orderly": True, "strategy": lambda own, queues, _members: [] if own in former else list(queues)}

    def refuse(*_):
        raise ConnectFailed("partitioned")

    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await send_events(mq, "a", 1)
        async with worker(namesrv, partial(seen.handle, seconds=45), mode) as (client, _):
            await wait_until(lambda: seen.calls)
            renewal_at = trio.current_time() + LOCK_RENEW_S
            former.append(client.client_id)
            async with worker(namesrv, seen.handle, mode):
                await trio.sleep(1)
                await cluster.kill("n0")
                await cluster.start("n0")
                await trio.sleep_until(renewal_at - 1)
                with monkeypatch.context() as patch:
                    patch.setattr(client.remoting, "invoke", refuse)
                    patch.setattr(client.remoting, "ask", refuse)
                    await trio.sleep(5)
                await wait_until(lambda: seen.count, limit=30, every=0.1)
    seen.check(1)


async def test_a_draining_orderly_queue_keeps_its_lock_through_an_election_and_a_failed_renewal(tmp_path):
    seen, failed = Seen(), []
    yielding = ORDERLY | {"strategy": lambda _id, queues, members: list(queues) if is_alone else []}
    taking, is_alone = ORDERLY | {"strategy": lambda _id, queues, _members: list(queues)}, True
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster):
        await send_events(mq, "a", 2)
        async with worker(namesrv, partial(seen.handle, seconds=50), yielding) as (_, inbox):
            await wait_until(lambda: seen.calls, limit=30)
            is_alone = False
            async with worker(namesrv, seen.handle, taking):
                await trio.sleep(0.5)
                await cluster.nodes[await cluster.leader()].group.transfer_and_wait()
                await trio.sleep(10)
                instance = inbox._subscription.client
                call_group = instance.call_group

                async def flaky(name, topic, code, *arguments, **options):
                    if code == RequestCode.LOCK_BATCH_MQ and not failed:
                        failed.append(code)
                        await trio.sleep(3)
                        raise Unavailable("an outage of 3 s", maybe_done=False)
                    return await call_group(name, topic, code, *arguments, **options)

                instance.call_group = flaky
                await trio.sleep(50)
    assert failed, "setup"
    assert (seen.overlaps, seen.calls) == (0, ["a0", "a1"])


async def test_a_lock_request_that_a_release_has_overtaken_keeps_no_lock(tmp_path):
    wanted, is_released = [0], trio.Event()
    mode = ORDERLY | {"strategy": lambda _id, queues, _members: [each for each in queues if each.queue_id in wanted]}
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await mq.admin.create_topic("events", queues=2)
        async with mq.subscribe("events", **mode) as inbox:
            await wait_until(lambda: queues_of(inbox))
            (first,), instance = queues_of(inbox), inbox._subscription.client
            call_group, member = instance.call_group, inbox._subscription.member

            async def overtaken(name, topic, code, *arguments, **options):
                if code == RequestCode.LOCK_BATCH_MQ:
                    await is_released.wait()
                response = await call_group(name, topic, code, *arguments, **options)
                if code == RequestCode.UNLOCK_BATCH_MQ:
                    is_released.set()
                return response

            instance.call_group = overtaken
            wanted.clear()
            member.rebalance_soon()
            assert first in await member._lock([MessageQueue("events", first.broker_name, 1)])
            assert cluster.nodes["n0"].state.locks.holder("g", first) is None


@pytest.mark.parametrize("outcome", ["stalls once", "stalls for ever", "is refused"])
async def test_an_orderly_queue_waits_for_its_last_commit_while_its_lock_lasts(tmp_path, outcome):
    seen, wanted, failed = Seen(), [True], []
    yielding = ORDERLY | {"strategy": lambda _id, queues, _members: list(queues) if wanted else []}
    taking = ORDERLY | {"strategy": lambda _id, queues, _members: list(queues)}

    async def handle(messages):
        for message in messages:
            await seen.handle(message)

    async def flaky(name, topic, code, *arguments, **options):
        is_last_commit = code == RequestCode.UPDATE_CONSUMER_OFFSET and topic == "events"
        if is_last_commit and outcome == "is refused":
            raise RequestRefused(ResponseCode.NO_PERMISSION, "no permission", name)
        if (outcome == "stalls for ever") if failed else is_last_commit:
            failed.append(code)
            await trio.sleep(options.get("timeout", 3.0))
            raise Unavailable("the request was never written", maybe_done=True)
        return await call_group(name, topic, code, *arguments, **options)

    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "a", 3)
        async with worker(namesrv, handle, yielding, max_messages=4, max_wait=0.001) as (client, inbox):
            await wait_until(lambda: seen.count == 3)
            call_group, client._instance.call_group = client._instance.call_group, flaky
            if outcome == "stalls for ever":  # only the list of members still arrives, as from another Raft group
                inbox._subscription.member._members = AsyncMock(return_value=[client.client_id])
            wanted.clear()
            async with worker(namesrv, handle, taking, max_messages=4, max_wait=0.001) as (_, successor):
                await wait_until(lambda: queues_of(successor), limit=70 if outcome == "stalls for ever" else 5)
                assert not inbox._subscription.member._assignments.keys() & queues_of(successor)
                await send_events(mq, "a", 1, first=3)
                await wait_until(lambda: seen.count == 4)
    seen.check(4, may_repeat=outcome != "stalls once")
