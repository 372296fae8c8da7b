"""A send whose outcome is unknown is stored before the later sends to its queue, or never."""

from contextlib import asynccontextmanager
from random import Random
from unittest.mock import patch

import pytest
import trio

import quorate
from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.broker.small_disks import fill_to, small_disks
from tests.support.broker.trims import SMALL
from tests.support.client.events import stall
from tests.support.client.fake_cluster import fake_client
from tests.support.client.whole_cluster import whole_cluster

QUEUE = quorate.MessageQueue("events", "broker-a", 0)
WAYS = {
    "order key": lambda mq, body, timeout: mq.send("events", body, order_key=7, timeout=timeout),
    "selector": lambda mq, body, timeout: mq.send("events", body, selector=quorate.by_key(7), timeout=timeout),
    "queue": lambda mq, body, timeout: mq.send("events", body, queue=QUEUE, timeout=timeout),
    "batch": lambda mq, body, timeout: mq.send_batch("events", [body], queue=QUEUE, timeout=timeout),
}


@asynccontextmanager
async def producing(folder, brokers=3, **settings):
    """Yield a reader, a producer that has stored the message 0, and the brokers."""
    async with (
        whole_cluster(folder, brokers, **settings) as (mq, namesrv, cluster),
        quorate.connect(namesrv) as producer,
    ):
        await mq.admin.create_topic("events", queues=1)
        await trio.sleep(5)  # until the route lists every member
        await producer.send("events", "0", order_key=7)
        yield mq, producer, cluster


async def stored(mq):
    result = await mq.pull_consumer("g").pull(QUEUE, 0, max_messages=1_000)
    return [int(message.body) for message in result.messages]


async def fail(sending):
    """Await a send that must fail, and return whether it may be stored."""
    with pytest.raises(quorate.SendFailed) as raised:
        await sending
    return raised.value.maybe_stored


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["timed out", "cancelled"])
@pytest.mark.parametrize("way", WAYS)
async def test_a_send_on_a_stalled_connection_is_not_overtaken(tmp_path, way, is_cancelled):
    async with producing(tmp_path) as (mq, producer, cluster):
        deliver = stall(producer, cluster.address(await cluster.leader()))
        if is_cancelled:
            with trio.move_on_after(0.1):
                await WAYS[way](producer, "1", 0.5)
        else:
            assert await fail(WAYS[way](producer, "1", 0.5))
        await WAYS[way](producer, "2", 10)
        deliver()
        await trio.sleep(1)
        assert await stored(mq) == [0, 1, 2]


async def test_a_buffered_batch_is_not_overtaken(tmp_path):
    async with producing(tmp_path) as (mq, producer, cluster):
        deliver = stall(producer, cluster.address(await cluster.leader()))
        for body in "123":
            await producer.send_soon("events", body, order_key=7, timeout=0.5)
        with pytest.raises(quorate.FlushFailed):
            await producer.flush()
        await producer.send("events", "4", order_key=7, timeout=10)
        deliver()
        await trio.sleep(1)
        assert await stored(mq) == [0, 1, 2, 3, 4]


async def test_a_delayed_message_is_not_overtaken(tmp_path):
    async with producing(tmp_path) as (mq, producer, cluster):
        deliver = stall(producer, cluster.address(await cluster.leader()))
        assert await fail(producer.send("events", "1", order_key=7, delay_level=1, timeout=0.5))
        await producer.send("events", "2", order_key=7, delay_level=1, timeout=10)
        deliver()
        await trio.sleep(3)
        assert await stored(mq) == [0, 1, 2]


async def test_a_commit_does_not_overtake_a_send(tmp_path):
    async with producing(tmp_path) as (mq, producer, cluster):
        async with producer.transaction_producer("shop", bool).transaction("events", "2", order_key=7):
            deliver = stall(producer, cluster.address(await cluster.leader()))
            assert await fail(producer.send("events", "1", order_key=7, timeout=0.5))
        deliver()
        await trio.sleep(1)
        assert await stored(mq) == [0, 1, 2]


async def test_a_stall_beyond_the_deduplication_window_brings_only_a_second_copy(tmp_path):
    async with producing(tmp_path) as (mq, producer, cluster):
        deliver = stall(producer, cluster.address(await cluster.leader()))
        assert await fail(producer.send("events", "1", order_key=7, timeout=0.5))
        await trio.sleep(90)
        await producer.send("events", "2", order_key=7)
        deliver()
        await trio.sleep(1)
        assert await stored(mq) == [0, 1, 2, 1]


@pytest.mark.parametrize("way", ["queue", "batch"])
async def test_a_cancelled_send_on_a_healthy_connection_is_stored_once(tmp_path, way):
    async with producing(tmp_path, 1) as (mq, producer, _cluster):
        with trio.move_on_after(1e-6):
            await WAYS[way](producer, "1", 3)
        await WAYS[way](producer, "2", 3)
        assert await stored(mq) == [0, 1, 2]


async def test_only_the_queue_in_doubt_rejects_sends_and_it_keeps_none_of_them(tmp_path):
    async with producing(tmp_path, 1) as (mq, producer, cluster):
        deliver = stall(producer, cluster.address("n0"))
        assert await fail(producer.send("events", "1", order_key=7))
        for way in WAYS.values():
            assert not await fail(way(producer, "2", 20))
        assert not await fail(producer.send_oneway("events", "2", queue=QUEUE))
        assert await fail(producer.send("others", "3", order_key=7))
        deliver()
        await producer.send("events", "4", order_key=7)
        assert await stored(mq) == [0, 1, 4]


async def test_closing_does_not_wait_for_a_send_in_doubt(tmp_path):
    async with whole_cluster(tmp_path) as (_mq, namesrv, cluster):
        async with quorate.connect(namesrv) as producer:
            await producer.send("events", "0", order_key=7)
            stall(producer, cluster.address("n0"))
            assert await fail(producer.send("events", "1", order_key=7))
            began = trio.current_time()
        assert trio.current_time() - began < 5


@pytest.mark.parametrize("code", [ResponseCode.MESSAGE_ILLEGAL, ResponseCode.SYSTEM_ERROR])
async def test_a_send_in_doubt_that_is_rejected_frees_its_queue(code):
    rejection = ResponseCode.SYSTEM_ERROR, "outcome unknown"

    def refuse(request):
        return rejection if request.code == RequestCode.SEND_MESSAGE_V2 and request.body == b"1" else None

    async with fake_client(nodes=1) as (cluster, mq):
        cluster.topics["events"] = 1
        cluster.groups["broker-a"].refuse = refuse
        assert await fail(mq.send("events", "1", order_key=7))
        assert not await fail(mq.send("events", "2", order_key=7, timeout=30))
        rejection = code, "not supported"
        await mq.send("events", "3", order_key=7, timeout=30)
        assert cluster.groups["broker-a"].stored("events") == [b"3"]


async def test_a_request_that_a_broker_never_answers_does_not_block_its_queue_for_ever():
    async with fake_client(nodes=1) as (cluster, mq):
        group, cluster.topics["events"] = cluster.groups["broker-a"], 1
        group.swallow = lambda request: request.body == b"1"
        assert await fail(mq.send("events", "1", order_key=7))
        group.swallow = lambda _request: False
        await mq.send("events", "2", order_key=7, timeout=100)
        assert group.stored("events") == [b"1", b"2"]


@pytest.mark.parametrize("seed", range(8))
async def test_random_stalls_timeouts_and_cancellations_reorder_and_repeat_nothing(tmp_path, seed):
    rng, acknowledged, rejected, stalled = Random(seed), {0}, set(), set()

    async def stall_for_a_while(address):
        deliver = stall(producer, address)
        stalled.add(address)
        await trio.sleep(rng.uniform(0.1, 15))
        deliver()
        stalled.remove(address)

    async with producing(tmp_path) as (mq, producer, cluster):
        async with trio.open_nursery() as nursery:
            for number in range(1, 60):
                address = cluster.address(rng.choice(sorted(cluster.nodes)))
                if rng.random() < 0.3 and address not in stalled and producer.remoting.connection(address):
                    nursery.start_soon(stall_for_a_while, address)
                if rng.random() < 0.05:
                    leader = await cluster.leader()
                    await cluster.nodes[leader].group.transfer_and_wait(min(cluster.nodes.keys() - {leader}))
                await trio.sleep(rng.random())
                with trio.move_on_after(rng.choice([0.001, 0.3, 10])):
                    try:
                        await rng.choice(list(WAYS.values()))(producer, str(number), rng.choice([0.2, 1.5, 3]))
                        acknowledged.add(number)
                    except quorate.SendFailed as error:
                        rejected |= set() if error.maybe_stored else {number}
        await trio.sleep(5)
        numbers = await stored(mq)
    assert numbers == sorted(set(numbers))
    assert acknowledged <= set(numbers) and rejected.isdisjoint(numbers)


@asynccontextmanager
async def with_lost_send(producer, cluster):
    """Fail a send whose request never arrives. The client can repeat it once the block has ended."""
    stall(producer, address := cluster.address("n0"))
    assert await fail(producer.send("events", "1", order_key=7, timeout=0.5))
    yield
    producer.remoting.connection(address).close("reset")


@pytest.mark.parametrize("creates_topics", [False, True])
async def test_a_send_in_doubt_neither_creates_its_deleted_topic_nor_enters_the_successor(tmp_path, creates_topics):
    async with producing(tmp_path, 1, auto_create_topic=creates_topics) as (mq, producer, cluster):
        async with with_lost_send(producer, cluster):
            await mq.admin.delete_topic("events")
        await trio.sleep(120)
        assert "events" not in await mq.admin.topics()
        await mq.admin.create_topic("events", queues=1)
        await producer.send("events", "2", order_key=7, timeout=40)
        assert await stored(mq) == [2]


async def test_a_send_in_doubt_does_not_withhold_a_commit(tmp_path, monkeypatch):
    others = small_disks(monkeypatch)
    async with producing(tmp_path, 1, group=SMALL) as (mq, producer, cluster):
        transaction = producer.transaction_producer("shop", bool).transaction("events", "2", order_key=7)
        async with transaction, with_lost_send(producer, cluster):
            fill_to(others, cluster.nodes["n0"], 0.93)
            await trio.sleep(20)
        assert await stored(mq) == [0, 2]


async def test_sends_in_doubt_pause_until_a_later_one_waits(tmp_path):
    async with producing(tmp_path, 1) as (mq, producer, cluster):
        async with with_lost_send(producer, cluster):
            pass
        await cluster.kill("n0")
        await trio.sleep(200)
        with patch.object(producer.routes, "refresh", wraps=producer.routes.refresh) as refresh:
            await trio.sleep(100)
        assert 0 < refresh.call_count < 300
        await cluster.start("n0")
        await trio.sleep(5)
        await producer.send("events", "2", order_key=7)
        assert await stored(mq) == [0, 1, 2]
