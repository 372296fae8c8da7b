"""The fixture `quorate_memory_cluster`, with blocking, asyncio and Celery programs."""

from __future__ import annotations

import asyncio
import logging
import os
import queue
import subprocess
import sys
import threading
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
import trio
from celery import Celery
from celery.contrib.testing.worker import start_worker

import quorate
import quorate.aio
import quorate.blocking
import quorate.celery
from chaos.sim.full.memory_cluster import START_S, MemoryCluster
from chaos.sim.full.servers import ServerSystem
from tests.support.env import HANG_S

MODES = {"pull": {}, "pop": {"pop": True}, "keyed": {"order_by": "key"}, "orderly": {"orderly": True}}


def cluster_seconds(mq):
    """Return the cluster's time, as the store time of a new message."""
    return mq.admin.view(mq.send("clock", "now").offset_message_id).store_timestamp / 1000


def test_a_killed_leader_is_replaced_and_no_message_is_lost(quorate_memory_cluster):
    with quorate.blocking.connect(quorate_memory_cluster.namesrv) as mq:
        killed = []
        for number in range(3):
            mq.send("orders", str(number), timeout=HANG_S)
            killed.append(quorate_memory_cluster.kill("leader"))
            quorate_memory_cluster.skip(3)
        assert killed[0] != killed[1] != killed[2]
        with mq.subscribe("orders", group="billing", start="earliest") as inbox:
            assert {inbox.receive(HANG_S).body for _ in range(3)} == {b"0", b"1", b"2"}


def test_other_nodes_can_be_killed_and_the_largest_message_fits(quorate_memory_cluster):
    assert quorate_memory_cluster.kill("ns0") == "ns0"
    quorate_memory_cluster.skip(5)
    assert quorate_memory_cluster.kill("follower") != quorate_memory_cluster.kill("leader")
    quorate_memory_cluster.skip(5)
    with quorate.blocking.connect(quorate_memory_cluster.namesrv) as mq:
        assert mq.send("orders", os.urandom(4 << 20), timeout=HANG_S).queue_offset == 0


def test_the_skipped_start_is_over_when_a_test_begins(quorate_memory_cluster):
    assert quorate_memory_cluster._time.now >= START_S


def test_a_kill_waits_for_a_follower_if_both_are_down(quorate_memory_cluster):
    async def kill_three():  # in one call, because a node could restart between two
        return [await quorate_memory_cluster._kill("follower") for _ in range(3)]

    first, second, third = quorate_memory_cluster._host.call(kill_three)
    assert first != second and third in ("n0", "n1", "n2")
    assert quorate_memory_cluster._world.counts["crashes"] == 3


@pytest.mark.parametrize("seconds", [20, 7 * 86_400])
def test_a_skip_makes_a_delayed_message_due_and_no_later_one(quorate_memory_cluster, seconds):
    with quorate.blocking.connect(quorate_memory_cluster.namesrv) as mq:
        mq.send("reminders", "later", delay=seconds + 3600)
        mq.send("reminders", "due", at=datetime.now(UTC) + timedelta(seconds=seconds))
        before = cluster_seconds(mq)
        quorate_memory_cluster.skip(timedelta(seconds=seconds))
        assert cluster_seconds(mq) >= before + seconds
        with mq.subscribe("reminders", group="phone", start="earliest") as inbox:
            assert inbox.receive(HANG_S).body == b"due"
            assert inbox.receive(0.2) is None


@pytest.mark.parametrize("mode", MODES)
def test_each_retry_of_an_asyncio_handler_follows_its_back_off(quorate_memory_cluster, mode):
    async def main():
        attempts = asyncio.Queue()

        async def fail(message):
            await asyncio.sleep(0.05)  # a skip must wait for this
            attempts.put_nowait(message.reconsume_times)
            raise ConnectionError

        async with (
            quorate.aio.connect(quorate_memory_cluster.namesrv) as mq,
            asyncio.timeout(HANG_S),
        ):
            await mq.send("orders", "pears", order_key="1")
            async with mq.subscribe("orders", group="g", start="earliest", backoff=[600, 3600], **MODES[mode]) as inbox:
                handling = asyncio.create_task(inbox.run_handler(fail))
                assert await attempts.get() == 0
                await quorate_memory_cluster.skip_async(600)
                assert await attempts.get() == 1
                await quorate_memory_cluster.skip_async(3300)
                assert attempts.empty()
                await quorate_memory_cluster.skip_async(300)
                assert await attempts.get() == 2
                inbox.stop()
                await handling

    asyncio.run(main())


def test_a_skip_waits_for_a_handler_in_a_thread(quorate_memory_cluster):
    attempts = queue.Queue()

    def fail(message):
        attempts.put(message.reconsume_times)
        time.sleep(0.3)
        raise ConnectionError

    with quorate.blocking.connect(quorate_memory_cluster.namesrv) as mq:
        mq.send("orders", "pears")
        with mq.subscribe("orders", group="g", start="earliest", backoff=[10, 10, 3600]) as inbox:
            thread = threading.Thread(target=inbox.run_handler, args=[fail])
            thread.start()
            assert attempts.get(timeout=HANG_S) == 0
            quorate_memory_cluster.skip(25)
            assert attempts.qsize() == 2
            inbox.stop()
            thread.join()


def test_a_message_that_the_test_holds_does_not_stop_a_skip(quorate_memory_cluster):
    with quorate.blocking.connect(quorate_memory_cluster.namesrv) as mq:
        mq.send("orders", "pears")
        with mq.subscribe("orders", group="g", start="earliest") as inbox:
            message, before = inbox.receive(HANG_S), cluster_seconds(mq)
            quorate_memory_cluster.skip(10)
            assert cluster_seconds(mq) >= before + 10
            message.ack()


def test_one_celery_application_retries_in_two_clusters_and_its_clock_is_restored(caplog):
    caplog.set_level(logging.WARNING)  # restores the root logger's level, which the worker raises
    now, attempts = Celery.now, queue.Queue()
    app = Celery("retries", broker=f"quorate://{MemoryCluster.namesrv}", set_as_current=False)
    app.conf.worker_hijack_root_logger = False

    @app.task(bind=True)
    def fail(self):
        attempts.put(self.request.retries)
        time.sleep(0.2)  # it is acknowledged already, and a skip must still wait for it
        if self.request.retries < 3:
            raise self.retry(countdown=[3600, 4, 3600][self.request.retries])

    for _ in range(2):
        with closing(MemoryCluster()) as cluster, start_worker(app, perform_ping_check=False):
            fail.delay()
            assert attempts.get(timeout=HANG_S) == 0
            cluster.skip(3500)
            assert attempts.empty()
            cluster.skip(100)
            assert attempts.get(timeout=HANG_S) == 1
            cluster.skip(10)
            assert attempts.get_nowait() == 2
            cluster.skip(3600)
            assert attempts.get(timeout=HANG_S) == 3
    assert Celery.now is now
    with pytest.raises(quorate.InvalidArgument, match="request the fixture"):
        fail.delay()


def test_a_cluster_leaves_nothing_behind_and_later_use_names_the_remedy():
    threads = set(threading.enumerate())
    for _ in range(2):
        with closing(MemoryCluster()) as cluster:
            left_open = quorate.blocking.connect(cluster.namesrv)
            assert left_open.send("orders", "pears").queue_offset == 0
        assert set(threading.enumerate()) <= threads
        for use in (cluster.kill, partial(cluster.skip, 1), partial(left_open.send, "orders", "apples")):
            with pytest.raises(RuntimeError, match="request the fixture and connect again"):
                use()
        with pytest.raises(quorate.InvalidArgument, match="request the fixture and connect again"):
            quorate.blocking.connect(cluster.namesrv).send("orders", "apples")
        left_open.close()


def test_mistakes_name_their_remedy(quorate_memory_cluster):
    cluster = quorate_memory_cluster

    async def blocking_skip():
        cluster.skip(1)

    async def trio_client():
        async with quorate.connect(cluster.namesrv):
            pass

    async def kill():
        cluster.kill()

    with pytest.raises(RuntimeError, match="await skip_async"):
        asyncio.run(blocking_skip())
    for program in (trio_client, blocking_skip, kill, lambda: cluster.skip_async(1)):
        with pytest.raises((RuntimeError, quorate.InvalidArgument), match="use quorate_simulation"):
            trio.run(program)
    with pytest.raises(ValueError, match="leader, follower, n0"):
        cluster.kill("master")
    for seconds in (-1, float("nan"), float("inf"), "5s"):
        with pytest.raises(ValueError, match="number of seconds"):
            cluster.skip(seconds)
    program = f"import quorate.blocking; quorate.blocking.connect({cluster.namesrv!r}).send('orders', 'pears')"
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=HANG_S)
    assert "quorate_own_cluster for other processes" in ran.stderr


def test_a_client_of_a_real_cluster_keeps_its_own_loop(quorate_cluster, quorate_topic):
    with quorate.blocking.connect(quorate_cluster.namesrv) as outer:
        with closing(MemoryCluster()):
            inner = quorate.blocking.connect(quorate_cluster.namesrv)
            inner.send(quorate_topic, "pears")
        with closing(inner):
            assert all(each.send(quorate_topic, "apples") for each in (inner, outer))


def test_a_server_that_fails_by_itself_fails_the_test(monkeypatch):
    def fail(*_):
        raise KeyError("injected")

    cluster = MemoryCluster()
    monkeypatch.setattr(ServerSystem, "run_group", fail)
    cluster.kill("follower")
    cluster.skip(2)
    with pytest.raises(AssertionError, match=r"bug in Quorate.*injected"):
        cluster.close()
