"""Buffered sending: batches, order, room, and who hears of failures."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

import quorate
from quorate._produce import buffer as buffered
from quorate._produce import intake
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.message import MessageQueue, string_to_properties
from quorate.remoting.message_codec import decode_stored, iter_batch
from quorate.runtime.env import Env
from tests.support.client.fake_cluster import fake_client, fake_cluster
from tests.support.client.messages import in_queue, sizes
from tests.support.env import test_env as make_env
from tests.support.env import wait_until


async def test_messages_leave_in_batches_and_each_has_its_own_receipt() -> None:
    async with fake_client() as (cluster, mq):
        pending = [await mq.send_soon("t", f"{n}", tag="x", key=n) for n in range(100)]
        await mq.flush()
        assert sum(sizes(cluster)) == 100
        assert len(sizes(cluster)) <= 2
        receipts = [await each for each in pending]
        assert await pending[7] == receipts[7], "the same again"
        state = cluster.groups["broker-a"]
        for number, receipt in enumerate(receipts):
            record = decode_stored(state.queues["t", receipt.queue_id][receipt.queue_offset])
            assert record.body == b"%d" % number
            assert (record.tags, record.keys, record.unique_key) == ("x", f"{number}", receipt.message_id)
            assert record.offset_message_id == receipt.offset_message_id
            assert (receipt.count, receipt.status) == (1, "SEND_OK")


async def test_messages_buffered_during_a_request_go_in_the_next_one() -> None:
    async with fake_client() as (cluster, mq):
        node = cluster.groups["broker-a"].nodes[0]
        await mq.send("t", b"the route")
        node.is_frozen = True
        first = await mq.send_soon("t", b"first")
        await wait_until(lambda: node.unanswered, what="the first")
        later = [await mq.send_soon("t", b"later") for _ in range(20)]
        await wait_all_tasks_blocked()
        assert len(node.unanswered) == 1
        assert not first.is_done
        node.is_frozen = False
        node.respond_later()
        await later[-1]
        assert sizes(cluster) == [1, 1, 20]


async def test_a_bad_message_fails_alone() -> None:
    async with fake_client() as (cluster, mq):
        cluster.groups["broker-a"].refuse = lambda request: (
            (ResponseCode.MESSAGE_ILLEGAL, "the message is illegal")
            if request.code in (RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE) and b"bad" in request.body
            else None
        )
        pending = [await mq.send_soon("t", b"bad" if n in (3, 57) else b"good %d" % n) for n in range(100)]
        for number, each in enumerate(pending):
            if number in (3, 57):
                with pytest.raises(quorate.SendRefused, match="illegal"):
                    await each
                with pytest.raises(quorate.SendRefused, match="illegal"):
                    await each
            else:
                assert (await each).queue_offset >= 0
        assert len(cluster.groups["broker-a"].stored("t")) == 98
        await mq.flush()  # all failures are known


async def test_an_invalid_message_is_rejected_before_it_is_buffered(env: Env) -> None:
    async with quorate.connect("127.0.0.1:9", env=env) as mq:
        for arguments in (
            {"body": b""},
            {"topic": "a b"},
            {"queue": 3},
            {"queue": MessageQueue("t", "b", 0), "order_key": 1},
        ):
            with pytest.raises(quorate.InvalidArgument):
                await mq.send_soon(**{"topic": "t", "body": b"x", **arguments})  # type: ignore[arg-type]
        await mq.flush()


async def test_delayed_messages_and_large_ones_go_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buffered, "BATCH_BYTES", 10_000)
    async with fake_client() as (cluster, mq):
        await mq.send("t", b"the route")
        pending = [await mq.send_soon("t", b"later", delay_level=3) for _ in range(5)]
        pending += [await mq.send_soon("t", bytes(20_000)) for _ in range(2)]
        pending += [await mq.send_soon("t", bytes(4_000)) for _ in range(4)]
        await mq.flush()
        assert all([(await each).count == 1 for each in pending])
        assert sorted(sizes(cluster)) == [1] * 8 + [2, 2]


async def test_equal_keys_keep_their_order_when_the_leader_changes() -> None:
    async with fake_client() as (cluster, mq):
        cluster.topics["t"] = 4
        state = cluster.groups["broker-a"]
        count = 0

        def is_lost(request: Command) -> bool:
            """Each third send is lost with its connection, and half of them are stored all the same."""
            nonlocal count
            if request.code not in (RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE):
                return False
            count += 1
            if count % 3:
                return False
            unique = string_to_properties(request.ext["i"])["UNIQ_KEY"]
            if count % 2 and ("t", unique) not in state.seen:
                bodies = (
                    [(b, p.decode()) for _, b, p in iter_batch(request.body)]
                    if request.code == RequestCode.SEND_BATCH_MESSAGE
                    else []
                )
                made = [
                    state.append("t", int(request.ext["e"]), body, properties)
                    for body, properties in bodies or [(request.body, request.ext["i"])]
                ]
                state.seen["t", unique] = made[0][0], ",".join(each[1] for each in made)
            for node in state.nodes.values():
                for connection in list(node.connections):
                    connection.close("crash before the answer")
            return True

        state.swallow = is_lost
        for number in range(300):
            if number % 2:
                await mq.send_soon("t", b"%d %d" % (number % 7, number), order_key=number % 7)
            else:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(lambda n=number: mq.send("t", b"%d %d" % (n % 7, n), order_key=n % 7))
        await mq.flush()
        assert count > 9
        places: dict[bytes, list[tuple[int, int]]] = {}
        for queue_id in range(4):
            for body in in_queue(state, "t", queue_id):
                key, number_text = body.split()
                places.setdefault(key, []).append((queue_id, int(number_text)))
        assert sum(map(len, places.values())) == 300
        for found in places.values():
            assert found == sorted(found)
            assert len({queue_id for queue_id, _ in found}) == 1


async def test_a_full_buffer_waits_and_a_cancelled_caller_takes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intake, "MESSAGES", 10)
    async with fake_client() as (cluster, mq):
        await mq.send("t", b"the route")
        node = cluster.groups["broker-a"].nodes[0]
        node.is_frozen = True
        for number in range(10):
            await mq.send_soon("t", b"%d" % number)
        scope = trio.CancelScope()

        async def send(body: bytes, scope: trio.CancelScope) -> None:
            with scope:
                await mq.send_soon("t", body)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, b"cancelled", scope)
            nursery.start_soon(send, b"patient", trio.CancelScope())
            await wait_all_tasks_blocked()
            scope.cancel()
            await wait_all_tasks_blocked()
            assert len(nursery.child_tasks) == 1
            node.is_frozen = False
            node.respond_later()
        await mq.flush()
        stored = cluster.groups["broker-a"].stored("t")
        assert sorted(stored) == sorted([b"the route", b"patient", *(b"%d" % n for n in range(10))])


async def test_without_a_broker_everything_fails_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intake, "MESSAGES", 20)
    monkeypatch.setattr(buffered, "BATCH_MESSAGES", 2)
    env = make_env()
    with trio.fail_after(5):
        async with quorate.connect("127.0.0.1:9", env=env) as mq:
            pending = [await mq.send_soon("t", b"x", timeout=0.3, order_key=None if n % 2 else "k") for n in range(50)]
            with pytest.raises(quorate.SendFailed, match="not stored") as failed:
                await pending[0]
            assert not failed.value.maybe_stored
            with pytest.raises(quorate.FlushFailed, match="49 buffered messages") as all_failed:
                await mq.flush()
            assert len(all_failed.value.errors) == 49
            await mq.flush()  # told once


async def test_each_message_waits_for_a_route_as_long_as_it_may() -> None:
    async with fake_client(nodes=1) as (cluster, mq):
        cluster.template = False
        patient = await mq.send_soon("t", b"patient", timeout=20, order_key="k")
        impatient = await mq.send_soon("t", b"impatient", timeout=0.2, order_key="k")
        with pytest.raises(quorate.SendFailed, match="not stored"):
            await impatient
        assert not patient.is_stored
        cluster.topics["t"] = 1
        await patient
        assert cluster.groups["broker-a"].stored("t") == [b"patient"]


async def test_leaving_the_block_flushes_and_raises_once(env: Env) -> None:
    async with fake_cluster(env) as cluster:
        async with quorate.connect(cluster.namesrv, env=env) as mq:
            for _ in range(10):
                await mq.send_soon("t", b"x")
        state = cluster.groups["broker-a"]
        assert len(state.stored("t")) == 10
        state.refuse = lambda request: (
            (ResponseCode.MESSAGE_ILLEGAL, "illegal") if request.code == RequestCode.SEND_MESSAGE_V2 else None
        )
        with pytest.raises(quorate.FlushFailed, match="illegal"):
            async with quorate.connect(cluster.namesrv, env=env) as mq:
                await mq.send_soon("t", b"x")
        with pytest.raises(KeyError):
            async with quorate.connect(cluster.namesrv, env=env) as mq:
                await mq.send_soon("t", b"x")
                raise KeyError
        with pytest.raises(RuntimeError, match="closed"):
            await mq.send_soon("t", b"x")


async def test_a_cancelled_block_sends_what_it_has_buffered(env: Env) -> None:
    async with fake_cluster(env) as cluster:
        with trio.CancelScope() as scope:
            async with quorate.connect(cluster.namesrv, env=env) as mq:
                pending = await mq.send_soon("t", b"x")
                scope.cancel()
                await trio.lowlevel.checkpoint()
        assert (await pending).queue_offset == 0
        cluster.groups["broker-a"].nodes[0].is_frozen = True
        with trio.fail_after(4), trio.CancelScope() as scope:
            async with quorate.connect(cluster.namesrv, env=env, shutdown_timeout=0.2) as mq:
                pending = await mq.send_soon("t", b"x")
                scope.cancel()
        with pytest.raises(quorate.SendFailed, match="closed") as failed:
            await pending
        assert failed.value.maybe_stored


async def test_messages_leave_a_queue_that_the_topic_has_no_more() -> None:
    gone = "request queueId[%s] is illegal, TopicConfig [topicName=t, readQueueNums=1, writeQueueNums=1]"
    async with fake_client(nodes=1) as (cluster, mq):
        cluster.topics["t"] = 4
        await mq.send("t", b"fetches the route")
        cluster.groups["broker-a"].refuse = lambda request: (
            (ResponseCode.INVALID_PARAMETER, gone % request.ext["e"])
            if request.code in (RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE) and request.ext["e"] != "0"
            else None
        )
        wanted = await mq.send_soon("t", b"wanted", queue=MessageQueue("t", "broker-a", 3), timeout=5)
        cluster.topics["t"] = 1
        pending = [await mq.send_soon("t", b"%d %d" % (n % 7, n), order_key=n % 7) for n in range(100)]
        assert {(await each).queue_id for each in pending} == {0}
        with pytest.raises(quorate.SendRefused, match="queueId"):
            await wanted
        stored = [body.split() for body in cluster.groups["broker-a"].stored("t") if b" " in body][1:]
        for key in range(7):
            numbers = [int(number) for first, number in stored if first == b"%d" % key]
            assert numbers == sorted(numbers) == list(range(key, 100, 7))


async def test_order_keys_keep_their_queues_when_their_topic_has_been_created() -> None:
    """The first send creates it in all Raft groups."""
    async with fake_client(groups=2, nodes=1) as (_, mq):
        first = [await mq.send("new", b"first", order_key=key) for key in range(20)]
        await mq.routes.refresh("new")
        then = [await mq.send("new", b"then", order_key=key) for key in range(20)]
        assert [receipt.queue for receipt in then] == [receipt.queue for receipt in first]


async def test_an_error_in_a_selector_concerns_its_message_alone() -> None:
    async with fake_client() as (_, mq):

        def choose(queues: Sequence[MessageQueue], message: quorate.Message) -> MessageQueue:
            return queues[int(message.body)]

        pending = [await mq.send_soon("t", body, selector=choose) for body in ("2", "nonsense", "1", "9")]
        assert [(await pending[0]).queue_id, (await pending[2]).queue_id] == [2, 1]
        with pytest.raises(ValueError, match="nonsense"):
            await pending[1]
        with pytest.raises(IndexError):
            await pending[3]


async def test_flush_does_not_wait_for_later_messages() -> None:
    async with fake_client() as (cluster, mq):
        node = cluster.groups["broker-a"].nodes[0]
        await mq.send("t", b"the route")
        node.is_frozen = True
        await mq.send_soon("t", b"before")
        flushed = trio.Event()

        async def flush() -> None:
            await mq.flush()
            flushed.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(flush)
            await wait_until(lambda: node.unanswered, what="the first request")
            later = await mq.send_soon("t", b"later")
            node.respond_later()
            await flushed.wait()
            await wait_until(lambda: node.unanswered, what="the second request")
            assert not later.is_done
            node.is_frozen = False
            node.respond_later()
            await later


async def test_unobserved_failures_take_no_memory(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(buffered, "UNSEEN_MAX", 10)
    async with fake_client() as (cluster, mq):
        cluster.groups["broker-a"].refuse = lambda request: (
            (ResponseCode.MESSAGE_ILLEGAL, "illegal")
            if request.code in (RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE)
            else None
        )
        for _ in range(30):
            await mq.send_soon("t", b"x")
        with pytest.raises(quorate.FlushFailed) as failed:
            await mq.flush()
        assert len(failed.value.errors) == 10
        assert "illegal" in caplog.text
