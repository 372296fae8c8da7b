"""Transactions of Python programs, against a whole broker."""

from __future__ import annotations

import asyncio
import threading
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import quorate
from quorate import aio, blocking
from quorate.remoting.codes import RequestCode
from quorate.remoting.command import Command
from tests.support.client.fake_cluster import fake_cluster
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import test_env as make_env
from tests.support.env import wait_until

WITHIN_S = 30


asking_cluster = partial(whole_cluster, transaction_check_interval_ms=100, transaction_timeout_ms=50)


async def receive(mq: quorate.Client, count: int) -> set[bytes]:
    """The first messages of the topic."""
    found = set()
    with trio.fail_after(WITHIN_S):
        async with mq.subscribe("orders", group="g", start="first") as inbox:
            while len(found) < count:
                message = await inbox.receive()
                assert message is not None
                message.ack()
                found.add(message.body)
    return found


def never(message: quorate.MessageExt) -> bool:
    raise AssertionError(f"asked about {message.body!r}")


async def test_the_block_decides(tmp_path: Path) -> None:
    async with asking_cluster(tmp_path) as (mq, namesrv, _):
        shop = mq.transaction_producer("shop", never)
        with pytest.raises(KeyError):
            async with shop.transaction("orders", "failed"):
                raise KeyError
        async with shop.transaction("orders", "given up") as transaction:
            transaction.roll_back()

        async def in_asyncio() -> None:
            async with aio.connect(namesrv) as other:
                their_shop = other.transaction_producer("shop", never)
                with pytest.raises(KeyError):
                    async with their_shop.transaction("orders", "failed in asyncio"):
                        raise KeyError
                async with their_shop.transaction("orders", "asyncio"):
                    pass

        def without_loop() -> None:
            with blocking.connect(namesrv) as other:
                their_shop = other.transaction_producer("shop", never)
                with pytest.raises(KeyError), their_shop.transaction("orders", "failed without a loop"):
                    raise KeyError
                with their_shop.transaction("orders", "without a loop"):
                    pass

        await trio.to_thread.run_sync(lambda: asyncio.run(in_asyncio()))
        await trio.to_thread.run_sync(without_loop)
        async with shop.transaction("orders", "trio", tag="new", key=42) as transaction:
            assert transaction.message_id
        assert await receive(mq, 3) == {b"trio", b"asyncio", b"without a loop"}


async def leave_open(namesrv: str, *bodies: str) -> None:
    """As a program does that is killed in its blocks."""
    async with quorate.connect(namesrv) as mq:
        shop = mq.transaction_producer("shop", never)
        for body in bodies:
            with trio.CancelScope() as scope:
                async with shop.transaction("orders", body, max_duration=0):
                    scope.cancel()
                    await trio.lowlevel.checkpoint()


class Shop:
    """What a program answers: at first that it does not know, and that it is broken."""

    def __init__(self) -> None:
        self.asked: list[bytes] = []
        self.has_ended = threading.Event()

    def was_stored(self, message: quorate.MessageExt) -> bool | None:
        self.asked.append(message.body)
        times = self.asked.count(message.body)
        if times == 2:
            raise ValueError("the database is away")
        return None if times == 1 else message.body == b"stored"

    async def was_stored_async(self, message: quorate.MessageExt) -> bool | None:
        return self.was_stored(message)


@pytest.mark.parametrize("way", ["trio", "asyncio", "blocking"])
async def test_the_next_program_is_asked(way: str, tmp_path: Path) -> None:
    async with asking_cluster(tmp_path) as (mq, namesrv, _):
        await leave_open(namesrv, "stored", "not stored")
        await mq.send("orders", "last")
        shop = Shop()

        async def in_asyncio() -> None:
            async with aio.connect(namesrv) as other:
                other.transaction_producer("shop", shop.was_stored_async)
                while not shop.has_ended.is_set():  # noqa: ASYNC110 - another thread sets it
                    await asyncio.sleep(0.01)

        def without_loop() -> None:
            with blocking.connect(namesrv) as other:
                other.transaction_producer("shop", shop.was_stored)
                shop.has_ended.wait(WITHIN_S)

        async with trio.open_nursery() as nursery:
            if way == "trio":
                mq.transaction_producer("shop", shop.was_stored)
            else:
                program: Any = without_loop if way == "blocking" else lambda: asyncio.run(in_asyncio())
                nursery.start_soon(trio.to_thread.run_sync, program)
            assert await receive(mq, 2) == {b"stored", b"last"}
            await wait_until(lambda: shop.asked.count(b"not stored") >= 3, limit=WITHIN_S)
            shop.has_ended.set()


async def test_nobody_is_asked_while_the_block_runs(tmp_path: Path) -> None:
    async with asking_cluster(tmp_path) as (mq, _, _):
        shop = mq.transaction_producer("shop", never)
        questions: list[Command] = []
        answer = mq._instance.handlers[RequestCode.CHECK_TRANSACTION_STATE]

        def count(request: Command) -> bytes | None:
            questions.append(request)
            return answer(request)

        mq._instance.handlers[RequestCode.CHECK_TRANSACTION_STATE] = count
        async with shop.transaction("orders", "slow", max_duration=0):
            await wait_until(lambda: len(questions) >= 2, limit=WITHIN_S)
        assert await receive(mq, 1) == {b"slow"}


async def test_a_decision_that_comes_too_late_is_an_error(tmp_path: Path) -> None:
    async with asking_cluster(tmp_path) as (mq, namesrv, cluster), quorate.connect(namesrv) as other:
        shop = other.transaction_producer("shop", never)
        answered = trio.Event()

        def is_unknown_here(_message: quorate.MessageExt) -> bool:
            answered.set()
            return False

        mq.transaction_producer("shop", is_unknown_here)
        broker = cluster.nodes["n0"].broker
        # It asks 15 times at most, and in vain if only the producer with the open block is known.
        await wait_until(lambda: len(broker.clients.producers("shop")) == 2, limit=WITHIN_S, what="both to be known")
        with pytest.raises(quorate.RequestRefused, match="rolled back or given up before"):
            async with shop.transaction("orders", "slow", max_duration=0):
                with trio.fail_after(WITHIN_S):
                    await answered.wait()
                    await wait_until(lambda: not broker.state.transactions.is_open(0))


async def test_a_broker_that_does_not_say_its_name_is_answered() -> None:
    """Before 5.0 they have neither `bname` nor `topic` in their questions."""
    env = make_env()
    async with fake_cluster(env, groups=2, nodes=1) as cluster, quorate.connect(cluster.namesrv, env=env) as mq:
        cluster.topics |= {"SELF_TEST_TOPIC": 1, "orders": 1}
        mq.transaction_producer("shop", lambda message: message.body == b"stored")
        state = cluster.groups["broker-b"]
        node = state.nodes[0]
        await wait_until(lambda: bool(node.heartbeats), what="the broker to know the producer")
        for at, body in enumerate((b"stored", b"not stored")):
            state.append("orders", 0, body, f"PGROUP\x01shop\x02UNIQ_KEY\x01{at}\x02TRAN_MSG\x01true\x02")
            half = state.queues["orders", 0][at]
            asked = {
                "tranStateTableOffset": str(at),
                "commitLogOffset": "7",
                "msgId": str(at),
                "transactionId": str(at),
            }
            node.connections[0].send_oneway(Command(RequestCode.CHECK_TRANSACTION_STATE, 0, ext=asked, body=half))

        def ends() -> list[tuple[str, str]]:
            told = [request.ext for _, request in state.requests if request.code == RequestCode.END_TRANSACTION]
            return sorted((ext["tranStateTableOffset"], ext["commitOrRollback"]) for ext in told)

        await wait_until(lambda: len(ends()) == 2, limit=WITHIN_S)
        assert ends() == [("0", "8"), ("1", "12")]


async def test_mistakes_are_refused() -> None:
    async with quorate.connect("127.0.0.1:1") as mq:
        with pytest.raises(quorate.InvalidArgument, match="a listener is a function"):
            mq.transaction_producer("shop", None)  # type: ignore[arg-type]
        with pytest.raises(quorate.InvalidArgument):
            mq.transaction_producer("a shop", never)
        assert not mq.producer.transaction_groups
        shop = mq.transaction_producer("shop", never)
        with pytest.raises(quorate.InvalidArgument, match="max_duration is seconds"):
            async with shop.transaction("orders", "x", max_duration=float("nan")):
                pass
