"""Messages that wait in a client are not overtaken, and are not kept from other workers."""

import os

import pytest
import trio
from attrs import evolve

import quorate
from tests.support.client.jobs import finish_all
from tests.support.client.whole_cluster import whole_cluster

QUEUE = quorate.MessageQueue("jobs", "broker-a", 0)


@pytest.mark.parametrize("last", ["transaction", "send", "batch"])
async def test_buffered_messages_are_not_overtaken(tmp_path, last):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await mq.admin.create_topic("jobs", queues=1)
        for _ in range(3_000):
            await mq.send_soon("jobs", "early", **({"order_key": 7} if last == "transaction" else {"queue": QUEUE}))
        if last == "transaction":
            async with mq.transaction_producer("shop", bool).transaction("jobs", "last", order_key=7):
                pass
        else:
            await (
                mq.send("jobs", "last", queue=QUEUE) if last == "send" else mq.send_batch("jobs", ["last"], queue=QUEUE)
            )
        await mq.flush()
        assert (await mq.pull_consumer("g").pull(QUEUE, 3_000)).messages[0].body == b"last"


@pytest.mark.parametrize("topic", ["jobs", "other"])
async def test_a_busy_pop_worker_gives_back_what_it_cannot_start(tmp_path, topic):
    async with whole_cluster(tmp_path) as (mq, namesrv, _cluster), trio.open_nursery() as nursery:
        handled = []

        async def handle(message):
            handled.append((message.body, message.reconsume_times))
            await trio.sleep(600 if message.body == b"long" else 0.01)

        async def work():
            async with (
                quorate.connect(namesrv, env=mq.env) as own,
                own.subscribe(["jobs", "other"], group="g", start="earliest", pop=True) as inbox,
            ):
                await inbox.run_handler(handle)

        await mq.admin.create_topic("other", queues=1)
        for body in ["quick"] * 5 + ["long"] + ["short"] * (topic == "jobs"):
            await mq.send("jobs", body, order_key=1)
        nursery.start_soon(work)
        await trio.sleep(2)
        if topic == "other":
            await mq.send(topic, "short")
        nursery.start_soon(work)
        await trio.sleep(10)
        assert handled[-2:] == [(b"long", 0), (b"short", 0)]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("options", [{}, {"broadcast": True}, {"pop": True}], ids=str)
async def test_a_worker_whose_clock_is_ahead_gets_the_first_message_of_a_new_topic(tmp_path, options):
    async with whole_cluster(tmp_path) as (mq, namesrv, _cluster):

        class Ahead:
            def __getattr__(self, name):
                return getattr(mq.env.clock, name)

            def wall_ms(self):
                return mq.env.clock.wall_ms() + 60_000

        async with (
            quorate.connect(namesrv, env=evolve(mq.env, clock=Ahead())) as own,
            own.subscribe("jobs", group="g", **options) as inbox,
        ):
            await mq.send("jobs", "first")
            assert (await inbox.receive(25)).body == b"first"


async def test_a_listener_that_returns_its_work_decides_nothing(tmp_path):
    async def was_stored(_message):
        return True

    async def listener(message):
        return was_stored(message)

    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        with trio.CancelScope() as scope:
            async with mq.transaction_producer("shop", listener).transaction("jobs", "x", max_duration=1):
                scope.cancel()
                await trio.lowlevel.checkpoint()
        await trio.sleep(90)
        assert await finish_all(mq, "g", start="first") == []


async def test_commits_of_one_key_keep_their_order_and_wait_for_no_other_raft_group(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await mq.admin.create_topic("jobs", queues=1)
        shop, began = mq.transaction_producer("shop", bool), trio.current_time()
        unreachable = await mq.send_soon("jobs", "x", queue=quorate.MessageQueue("jobs", "broker-b", 0), timeout=20)

        async def commit(body, may_end):
            async with shop.transaction("jobs", body, order_key=7):
                await may_end.wait()

        ends = {b"%d" % number: trio.Event() for number in range(10)}
        async with trio.open_nursery() as nursery:
            for row in ends.items():
                nursery.start_soon(commit, *row)
            await trio.sleep(1)
            await mq.send_soon("jobs", "early", order_key=7)
            for may_end in ends.values():
                may_end.set()
                await trio.lowlevel.checkpoint()
                await trio.lowlevel.checkpoint()
        assert trio.current_time() < began + 3
        assert [each.body for each in (await mq.pull_consumer("g").pull(QUEUE, 0)).messages] == [b"early", *ends]
        with pytest.raises(quorate.QuorateError):
            await unreachable


@pytest.mark.parametrize("way", ["gathering", "acknowledging first", "orderly"])
async def test_any_busy_pop_worker_gives_a_waiting_message_back(tmp_path, way):
    async with whole_cluster(tmp_path) as (mq, namesrv, _cluster), quorate.connect(namesrv, env=mq.env) as other:
        for topic in ("jobs", "other"):
            await mq.admin.create_topic(topic, queues=1)
        options = {"group": "g", "start": "earliest", "pop": True, "orderly": way == "orderly"}
        async with mq.subscribe(["jobs", "other"], **options) as busy:
            await mq.send("jobs", "long")
            message = await busy.receive(10)
            if way == "acknowledging first":
                await message.ack()
            assert await busy.receive(0.5) is None
            await mq.send("other", "short")
            async with other.subscribe(["jobs", "other"], **options) as idle:
                assert (await idle.receive(10)).body == b"short"


async def test_a_busy_worker_keeps_the_order_of_priorities(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await mq.admin.create_topic("jobs", queues=3, message_type="priority")
        for body, priority in [("quick", 2)] * 8 + [("long", 2)] * 6 + [("long", 0)] * 20:
            await mq.send("jobs", body, priority=priority)
        got = []
        async with mq.subscribe("jobs", group="g", start="earliest", pop=True) as inbox:
            while len(got) < 14:
                message = await inbox.receive(30)
                got.append(message.priority)
                await trio.sleep(10 if message.body == b"long" else 0.01)
                await message.ack()
        assert got == [2] * 14


async def test_sends_that_wait_for_buffered_messages_keep_their_order(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _cluster), quorate.connect(namesrv, env=mq.env) as fresh:
        await mq.admin.create_topic("jobs", queues=2)
        for _ in range(100):
            await fresh.send_soon("jobs", os.urandom(20_000), selector=lambda queues, _message: queues[0])
        await fresh.send_soon("jobs", "elsewhere", selector=lambda queues, _message: queues[1])
        offsets = {}

        async def send(number):
            offsets[number] = (await fresh.send("jobs", "x", queue=QUEUE)).queue_offset

        async with trio.open_nursery() as nursery:
            for number in range(10):
                nursery.start_soon(send, number)
                await trio.lowlevel.checkpoint()
                await trio.lowlevel.checkpoint()
        assert offsets == {number: 100 + number for number in range(10)}


async def test_a_busy_worker_keeps_the_order_of_its_handler(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await mq.admin.create_topic("jobs", queues=1)
        for body in ["quick"] * 8 + ["long"]:
            await mq.send("jobs", body)
        for number in range(20):
            await mq.send("jobs", str(number), order_key=7)
        got = []

        async def handle(message):
            got.append(message.body)
            await trio.sleep(20 if message.body == b"long" else 0.01)

        async with mq.subscribe("jobs", group="g", start="earliest", pop=True) as inbox:
            with trio.move_on_after(40):
                await inbox.run_handler(handle, order_by="key")
        assert got[9:] == [b"%d" % number for number in range(20)]


async def test_idle_handlers_do_not_pop_the_whole_backlog_of_a_busy_key(tmp_path, monkeypatch):
    monkeypatch.setattr("quorate._consume.pop_member.WAITING_FOR_KEYS_MAX", 10)
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        for number in range(60):
            await mq.send("jobs", str(number), order_key=7)
        got, in_flight = [], []

        async def handle(message):
            await trio.sleep(1)
            got.append(int(message.body))
            batches = cluster.nodes["n0"].state.tables.pop.of_topic("g", "jobs")
            in_flight.append(sum(batch.bits.bit_count() for _key, batch in batches))

        async with mq.subscribe("jobs", group="g", start="earliest", pop=True) as inbox:
            with trio.move_on_after(70):
                await inbox.run_handler(handle, order_by="key", concurrency=4)
        assert got == list(range(60)) and 10 <= max(in_flight) <= 15


@pytest.mark.parametrize("way", ["send", "batch"])
@pytest.mark.parametrize("earlier_s", [2, 20])
async def test_the_wait_for_buffered_messages_counts_toward_the_timeout(tmp_path, way, earlier_s):
    unreachable = quorate.MessageQueue("jobs", "broker-b", 0)
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await mq.admin.create_topic("jobs", queues=1)
        earlier, began = await mq.send_soon("jobs", "x", queue=unreachable, timeout=earlier_s), trio.current_time()
        send, body = (mq.send, "y") if way == "send" else (mq.send_batch, ["y"])
        with pytest.raises(quorate.SendFailed) as raised:
            await send("jobs", body, queue=unreachable, timeout=3)
        assert trio.current_time() - began == pytest.approx(3, abs=0.01)
        assert not raised.value.maybe_stored
        with pytest.raises(quorate.SendFailed):
            await earlier


async def test_a_send_to_a_queue_looks_at_no_other_lane(tmp_path):
    class Unlisted(dict):
        __iter__ = keys = values = items = None

    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await mq.admin.create_topic("jobs", queues=2)
        await mq.send_soon("jobs", "first", queue=QUEUE)
        mq.buffer._lanes = Unlisted(mq.buffer._lanes)
        try:
            assert (await mq.send("jobs", "second", queue=QUEUE)).queue_offset == 1
        finally:
            mq.buffer._lanes = dict(dict.items(mq.buffer._lanes))


async def test_a_commit_waits_for_the_queue_of_its_key(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        await mq.admin.create_topic("jobs", queues=4)
        async with mq.transaction_producer("shop", bool).transaction("jobs", "last", order_key=7):
            earlier = [await mq.send_soon("jobs", "early", order_key=7) for _ in range(3_000)]
        queue = (await earlier[-1]).queue
        assert queue.queue_id, "half messages are in queue 0"
        assert (await mq.pull_consumer("g").pull(queue, 3_000, suspend=1)).messages[0].body == b"last"
