"""Generated asyncio and blocking programs acknowledge only what they have handled."""

import asyncio
import threading
from contextlib import contextmanager

import pytest

from quorate import aio, blocking
from tests.support.client.fake_cluster import fake_cluster
from tests.support.client.loop_programs import MESSAGES, runs
from tests.support.client.messages import fill
from tests.support.client.programs import run_in_asyncio, run_in_thread
from tests.support.env import HANG_S
from tests.support.env import test_env as make_env


@contextmanager
def stopped_if_stuck(inbox):
    (timer := threading.Timer(HANG_S / 4, inbox.stop)).start()
    try:
        yield
    finally:
        timer.cancel()


async def in_asyncio(run, inbox, shared):
    tasks = []
    with stopped_if_stuck(inbox):
        await run.in_tasks(
            inbox, shared, lambda function, *arguments: tasks.append(asyncio.create_task(function(*arguments)))
        )
        await asyncio.gather(*tasks)


PARTS = {"asyncio": 5, "blocking": 6, "blocking in asyncio": 3}


@pytest.mark.parametrize(("client", "part"), [(name, each) for name, count in PARTS.items() for each in range(count)])
async def test_a_program_acknowledges_only_its_successes_and_makes_progress(request, monkeypatch, client, part):
    async def with_asyncio_client():
        async with aio.connect(cluster.namesrv) as mq:
            for run in chosen:
                with run.checked(faults):
                    async with mq.subscribe("t", **run.options) as inbox:
                        await in_asyncio(run, inbox, run.share(inbox))

    def with_blocking_client():
        with blocking.connect(cluster.namesrv) as mq:
            for run in chosen:
                with run.checked(faults), mq.subscribe("t", **run.options) as inbox:
                    if client == "blocking":
                        with stopped_if_stuck(inbox):
                            run.in_threads(inbox)
                    else:
                        asyncio.run(in_asyncio(run, inbox, run.share(inbox)))

    monkeypatch.setattr("quorate._consume.subscription.STUCK_S", 0.3)  # a sweep follows asyncio's late finalizers
    chosen, faults = runs(client, part, request.config.getoption("--virtual-seed")), []
    async with fake_cluster(make_env(), nodes=1) as cluster:
        fill(cluster, MESSAGES, queues=2)
        await (run_in_asyncio(with_asyncio_client) if client == "asyncio" else run_in_thread(with_blocking_client))
    assert not faults, "\n".join(faults)
