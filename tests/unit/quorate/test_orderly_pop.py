"""An orderly POP group overlaps, skips and loses nothing through reconnects, elections, resets and lost responses."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress
from copy import copy
from functools import partial
from random import Random
from unittest.mock import patch

import pytest
import trio
from attrs import evolve

import quorate
from quorate._consume import pop_member
from quorate.errors import RequestRefused, Unavailable
from quorate.remoting.errors import ConnectionLost
from tests.support.client.events import Link, Seen, send_events, worker
from tests.support.client.jobs import isolated
from tests.support.client.whole_cluster import second_raft_group, whole_cluster
from tests.support.env import test_env as make_env
from tests.support.env import wait_until

MODE = {"group": "g", "start": "first", "orderly": True, "pop": True}


def on_first_response(monkeypatch, act, when=lambda: True):
    """Await `act(client)` between the next pop that finds messages and its response."""
    pop, acts = pop_member.pop, [act]

    async def disturbed(client, *arguments, **options):
        found = await pop(client, *arguments, **options)
        if found and acts and when():
            await acts.pop()(client)
        return found

    monkeypatch.setattr(pop_member, "pop", disturbed)


def close_all(pool):
    for address in pool.connected_addresses():
        pool.close(address)


def detach(client):
    """End a client's idle connections for good."""

    async def refuse(_address):
        raise ConnectionLost("no new connections")

    pool = client._instance.attachments._pool
    pool.connect = refuse
    close_all(pool)


async def elect(cluster, name=None):
    leader = await cluster.leader()
    await cluster.nodes[leader].group.transfer_and_wait(name or min(cluster.nodes.keys() - {leader}))
    return leader


@asynccontextmanager
async def busy_worker(mq, namesrv, seen, seconds=0.3):
    """Run a worker that has popped 30 events at once."""
    await send_events(mq, "a", 30)
    async with worker(namesrv, partial(seen.handle, seconds=seconds), MODE, concurrency=1) as (client, inbox):
        inbox._membership.demand.per_receiver = 32  # as after a run of fast calls
        await wait_until(lambda: seen.calls and inbox._membership.demand.ready)
        yield client, inbox


@pytest.mark.parametrize("elections", [0, 1])
async def test_no_leader_releases_what_one_has_confirmed_before_its_first_scan(tmp_path, monkeypatch, elections):
    seen = Seen()
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), busy_worker(mq, namesrv, seen) as (client, _):
        with monkeypatch.context() as patch:
            patch.setattr("broker.pop.owners.OwnerService._check", lambda *_: None)  # as while there is no leader
            detach(client)
            await trio.sleep(3.2)
            for _ in range(elections):
                await elect(cluster)
        async with worker(namesrv, partial(seen.handle, seconds=0.3), MODE):
            await wait_until(lambda: seen.count == 30, limit=60, every=0.1)
    seen.check(30, may_repeat=True)


async def test_a_returning_leader_gives_away_nothing_that_another_has_confirmed(tmp_path):
    seen = Seen()
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), busy_worker(mq, namesrv, seen) as (client, inbox):
        inbox._membership.demand.per_receiver = 0
        (link := Link(client)).kill()
        await trio.sleep(6)
        first = await elect(cluster)
        link.resume()
        await trio.sleep(2)
        await elect(cluster, first)
        async with worker(namesrv, partial(seen.handle, seconds=0.3), MODE):
            await wait_until(lambda: seen.count == 30, limit=60, every=0.1)
    seen.check(30, may_repeat=True)


async def test_a_late_response_starts_nothing_that_another_worker_has(tmp_path, monkeypatch):
    seen, has_popped = Seen(), trio.Event()
    handle = partial(seen.handle, seconds=3)

    async def delay(_client):
        detach(client)
        has_popped.set()
        await trio.sleep(2.5)

    on_first_response(monkeypatch, delay)
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "a", 0)
        async with worker(namesrv, handle, MODE) as (client, _):
            await trio.sleep(1)
            await send_events(mq, "a", 2)
            await has_popped.wait()
            async with worker(namesrv, handle, MODE):
                await wait_until(lambda: seen.count == 2, limit=60, every=0.1)
    seen.check(2)


@pytest.mark.parametrize("event", ["lost response", "reconnect"])
async def test_a_call_from_before_a_reset_keeps_its_queue(tmp_path, monkeypatch, event):
    seen = Seen()

    async def handle(message):
        await seen.handle(message, 20 if len(seen.calls) == 2 else 0.2)

    async def lose(_client):
        inbox.stop()  # so that it does not pop again
        raise ConnectionLost("the response is lost")

    on_first_response(monkeypatch, lose, lambda: event == "lost response" and "a2" in seen.calls)
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "a", 4)
        async with worker(namesrv, handle, MODE | {"batch_size": 1}, concurrency=1 if event == "reconnect" else 2) as (
            client,
            inbox,
        ):
            await wait_until(lambda: "a2" in seen.calls)
            await mq.admin.reset_offsets("g", "events", "earliest")
            await trio.sleep(1)
            link = Link(client)
            if event == "reconnect":
                link.kill()
            async with worker(namesrv, handle, MODE):
                await trio.sleep(0.5)
                link.resume()
                await wait_until(lambda: seen.count == 4, limit=60, every=0.1)
    assert seen.overlaps == 0


async def test_a_repeated_pop_that_asks_for_fewer_messages_costs_no_attempt(tmp_path, monkeypatch):
    attempts = []

    async def lose(_client):
        inbox._membership.demand.count = lambda: 1
        raise ConnectionLost("the response is lost")

    on_first_response(monkeypatch, lose)
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "a", 4)
        async with worker(namesrv, lambda message: attempts.append(message.reconsume_times), MODE) as (_, inbox):
            await wait_until(lambda: len(attempts) == 4)
    assert attempts == [0] * 4


class RandomRun:
    """Workers that join and stop while their links and brokers are disturbed, but never for longer than they allow."""

    def __init__(self, seed, mq, namesrv, cluster):
        self.rng, self.mq, self.namesrv, self.cluster = Random(seed), mq, namesrv, cluster
        self.seen, self.clients = Seen(), []
        self.sent = self.purged = 0
        self.skips = []
        self.is_over = False

    def missing(self, key, end):
        return set(range(self.purged, end)) - set(self.seen.done[key])

    async def handle(self, message):
        if self.missing(message.order_key, int(message.body[1:])):
            self.skips.append(message.body)
        if self.rng.random() < 0.03:
            raise ValueError
        await self.seen.handle(message, 0.001 if self.is_over else self.rng.choice((0.001, 0.001, 0.1, 0.3, 5)))

    def unreliable(self, invoke, delay_s):
        async def delayed(*arguments, **options):
            await trio.sleep(self.rng.uniform(0, delay_s))
            response = await invoke(*arguments, **options)
            await trio.sleep(self.rng.uniform(0, delay_s))
            if not self.is_over and self.rng.random() < 0.1:
                raise ConnectionLost("the response is lost")
            return response

        return delayed

    async def work(self):
        while not self.is_over:
            async with worker(self.namesrv, self.handle, MODE, concurrency=self.rng.choice((1, 2, 8))) as (client, _):
                attempts = client._instance.attempts
                attempts.invoke = self.unreliable(attempts.invoke, self.rng.choice((0.005, 0.05, 0.4)))
                self.clients.append(client)
                await trio.sleep(self.rng.uniform(2, 25))
                self.clients.remove(client)

    async def send(self):
        await send_events(self.mq, "ab", 4, queues=2, first=self.sent)
        self.sent += 4

    async def reconnect(self):
        for client in self.clients:
            for pool in self.rng.sample([client.remoting, client._instance.attachments._pool], self.rng.randrange(3)):
                close_all(pool)

    async def transfer(self):
        await elect(self.cluster)

    async def restart(self):
        await self.cluster.kill(leader := await self.cluster.leader())
        await self.cluster.leader()
        await self.cluster.start(leader)
        await trio.sleep(1)

    async def purge(self):
        self.purged = self.sent
        await self.mq.admin.purge_topic("events")
        await self.send()

    async def reset(self):
        with suppress(RequestRefused, Unavailable):
            await self.mq.admin.reset_offsets("g", "events", "earliest")


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.chaos) for seed in range(2, 48))])
async def test_random_disturbances_cause_no_overlap_skip_or_loss(tmp_path, seed):
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), trio.open_nursery() as nursery:
        run = RandomRun(seed, mq, namesrv, cluster)
        await run.send()
        for _ in range(3):
            nursery.start_soon(run.work)
        for step in run.rng.choices([run.send, run.reconnect, run.transfer, run.restart, run.purge, run.reset], k=16):
            await trio.sleep(run.rng.uniform(0.1, 2))
            print(f"{trio.current_time():.2f} {step.__name__}, after {run.seen.overlaps} overlaps")
            await step()
        run.is_over = True
        async with worker(namesrv, run.handle, MODE):
            await wait_until(lambda: not any(run.missing(key, run.sent) for key in "ab"), limit=90, every=0.1)
        nursery.cancel_scope.cancel()
    assert (run.seen.overlaps, run.skips) == (0, [])


async def test_a_checkpoint_keeps_a_reset_queue_for_its_worker_until_that_has_gone(tmp_path):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), busy_worker(mq, namesrv, seen, 30) as (client, _):
        await mq.admin.reset_offsets("g", "events", "earliest")
        await cluster.nodes["n0"].broker.state.checkpoint()
        await cluster.kill("n0")
        await cluster.start("n0")
        async with worker(namesrv, seen.handle, MODE):
            await trio.sleep(10)
            assert seen.calls == ["a0"]
            (link := Link(client)).kill()
            await wait_until(lambda: seen.count == 30)
            link.resume()


async def test_a_reset_queue_waits_for_its_running_call_but_not_for_the_next_pop_of_that_worker(tmp_path):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_events(mq, "a", 1)
        async with worker(namesrv, partial(seen.handle, seconds=40), MODE, concurrency=1) as (_, inbox):
            await wait_until(lambda: seen.calls)
            await mq.admin.reset_offsets("g", "events", "earliest")
            inbox.stop()
            async with worker(namesrv, seen.handle, MODE):
                await wait_until(lambda: seen.done["a"] == [0, 0], limit=60, every=0.1)
    assert seen.overlaps == 0


@pytest.fixture
def keeps_waiting_messages(monkeypatch):
    monkeypatch.setattr("quorate._consume.pop_member.EXCESS_S", float("inf"))


async def finish_one_and_keep_the_rest(inbox):
    demand = inbox._membership.demand
    demand.per_receiver = 32  # as after a run of fast calls
    (await inbox.receive(timeout=30)).ack()
    await trio.sleep(17.5)  # no pop waits any more, and a confirmation has just passed
    assert demand.ready, "setup"


@pytest.mark.parametrize("uses_both", [False, True], ids=["one Raft group", "two Raft groups"])
@pytest.mark.usefixtures("keeps_waiting_messages")
async def test_an_orderly_pop_worker_notices_that_it_is_detached_from_one_raft_group(tmp_path, uses_both):
    seen = Seen()
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await send_events(mq, "a", 10)
        async with second_raft_group(tmp_path, namesrv), quorate.connect(namesrv) as client:
            if uses_both:
                await mq.admin.create_topic("other", queues=1)
                await trio.sleep(2)
                await client.send("other", "x")
            async with client.subscribe("events", **MODE, consume_retries=False) as inbox:
                await finish_one_and_keep_the_rest(inbox)
                pool, address = client._instance.attachments._pool, cluster.address("n0")
                assert len(pool.connected_addresses()) == 1 + uses_both, "setup"
                connect = pool.connect

                async def refuse(target, **options):
                    if target == address:
                        raise ConnectionLost("no new connections")
                    return await connect(target, **options)

                pool.connect = refuse
                pool.close(address)
                async with worker(namesrv, partial(seen.handle, seconds=5), MODE):
                    await wait_until(lambda: seen.calls, limit=40, every=0.05)
                    beside = await inbox.receive(timeout=0.1)
    assert beside is None, f"{beside.body} started while another worker handled {seen.calls}"


@pytest.mark.usefixtures("keeps_waiting_messages")
async def test_an_orderly_pop_worker_starts_nothing_after_more_than_its_max_pause(tmp_path):
    seen, mode = Seen(), MODE | {"invisible_time": 300, "max_pause": 5}
    async with whole_cluster(tmp_path) as (mq, namesrv, _), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 10)
        async with client.subscribe("events", **mode) as inbox:
            await finish_one_and_keep_the_rest(inbox)
            (link := Link(client)).pause()
            async with worker(namesrv, partial(seen.handle, seconds=2), mode):
                await wait_until(lambda: len(seen.calls) >= 3, limit=60, every=0.1)
                beside = await inbox.receive(timeout=0.1)  # before any response, as after SIGCONT
                link.resume()
    assert beside is None, f"{beside.body} started while another worker handled {seen.calls}"


@pytest.mark.usefixtures("keeps_waiting_messages")
async def test_an_orderly_pop_worker_starts_nothing_after_its_machine_was_suspended(tmp_path):
    seen, mode = Seen(), MODE | {"invisible_time": 300, "max_pause": 5}
    env, suspended_s = make_env(tmp_path), 0.0
    clock = copy(env.clock)
    clock.wall_ms, clock.monotonic = env.clock.wall_ms, lambda: env.clock.monotonic() - suspended_s
    async with (
        whole_cluster(tmp_path) as (mq, namesrv, _),
        quorate.connect(namesrv, env=evolve(env, clock=clock)) as client,
    ):
        await send_events(mq, "a", 10)
        async with client.subscribe("events", **mode) as inbox:
            await finish_one_and_keep_the_rest(inbox)
            (link := Link(client)).pause()
            since = clock.monotonic()
            async with worker(namesrv, partial(seen.handle, seconds=2), mode):
                await wait_until(lambda: len(seen.calls) >= 3, limit=60, every=0.1)
                suspended_s = clock.monotonic() - since  # only the wall clock has gone on
                beside = await inbox.receive(timeout=0.1)
                suspended_s = 0.0
                link.resume()
    assert beside is None, f"{beside.body} started while another worker handled {seen.calls}"


@pytest.mark.usefixtures("keeps_waiting_messages")
async def test_an_orderly_pop_worker_does_not_rely_on_a_node_that_is_cut_off_with_it(tmp_path):
    seen = Seen()
    async with whole_cluster(tmp_path, 3) as (mq, namesrv, cluster), quorate.connect(namesrv) as client:
        await send_events(mq, "a", 10)
        async with client.subscribe("events", **MODE) as inbox:
            await finish_one_and_keep_the_rest(inbox)
            follower = min(set(cluster.nodes) - {await cluster.leader()})
            with isolated(cluster, follower), patch.object(cluster.nodes[follower].group, "send_app"):

                async def refuse(_address, **_options):
                    raise ConnectionLost("no new connections")

                (link := Link(client)).pause()
                for pool in link.pools:
                    for name in set(cluster.nodes) - {follower}:
                        pool.close(cluster.address(name))
                link.pools[1].connect = refuse
                async with worker(namesrv, partial(seen.handle, seconds=5), MODE):
                    await wait_until(lambda: seen.calls, limit=40, every=0.05)
                    beside = await inbox.receive(timeout=0.1)
                    link.resume()
    assert beside is None, f"{beside.body} started while another worker handled {seen.calls}"
