"""Nodes and clients of earlier releases work together with the current ones, on real processes."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

import quorate
from chaos.history import History, Received
from chaos.sim.randomness import stream
from chaos.workloads.catalogue import WORKLOADS
from chaos.workloads.mixed import Mixed
from chaos.workloads.workload import AccessPoint, WorkloadContext
from dledger.recovery.lost_writes import STAMP_FILE
from quorate._consume.pop import pop
from quorate.cluster.config import default_text, parse, with_port_base
from quorate.pull import subscription_of
from quorate.remoting.errors import RemotingError
from quorate.runtime.real import real_env
from tests.support.client.jobs import HELD, WORK
from tests.support.cluster import harness, retrying_consumer
from tests.support.cluster.harness import BROKERS, cluster, config_with
from tests.support.cluster.installation import LAST_RELEASE, RELEASE_0_4, RELEASE_0_5, RELEASE_0_6, Installation
from tests.support.cluster.leadership import leads
from tests.support.cluster.workload import Receipts, check_stored, producing, queues_of, read_all, same_logs, word_of
from tests.support.env import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]

RELEASE = "797f6a5"
WITHIN_S = 120
KINDS = ("timer", "transaction", "expired", "nak")
"""The messages that POP workers get. An `expired` one is first popped by a worker that never answers."""
PER_LEADER = 3
"""How many more messages of each kind must be handled under each leader."""


async def restart_under_load(
    mq: quorate.Client, running: harness.Cluster, name: str, progress: Callable[[], Awaitable[None]]
) -> None:
    """Restart a broker. Then await `progress` under its leadership, and under that of the next one, which is older."""
    await real_env().run_in_thread(running.restart, name)
    for leader in BROKERS[BROKERS.index(name) :][:2]:
        await leads(mq, running, leader)
        await progress()


class Jobs:
    """Sends messages of every kind and handles them in POP mode."""

    def __init__(self, mq: quorate.Client) -> None:
        self.mq = mq
        self.acknowledged: set[str] = set()
        self.handled: dict[str, set[str]] = {kind: set() for kind in KINDS}
        self.is_sending = True
        self._shop = mq.transaction_producer("shop", self._is_committed)

    async def _is_committed(self, message: quorate.MessageExt) -> bool:
        return message.body.decode() in self.acknowledged

    async def send(self) -> None:
        for number in itertools.count():
            if not self.is_sending:
                return
            kind = KINDS[number % len(KINDS)]
            body = f"{kind} {number}"
            with suppress(quorate.SendFailed):  # nothing was acknowledged
                if kind == "transaction":
                    async with self._shop.transaction("jobs", body):
                        self.acknowledged.add(body)
                else:
                    topic = "abandoned" if kind == "expired" else "jobs"
                    await self.mq.send(topic, body, delay=2 if kind == "timer" else None)
                    self.acknowledged.add(body)
            await trio.sleep(0.03)

    async def handle(self, message: quorate.ReceivedMessage) -> None:
        body = message.body.decode()
        kind = body.split()[0]
        if kind == "nak" and not message.reconsume_times:
            message.nak(delay=1)
        else:
            self.handled[kind].add(body)

    async def abandon(self) -> None:
        """Pop without acknowledging, so that the leader writes retries to its version's retry topic."""
        client = self.mq._instance
        while self.is_sending:
            with suppress(quorate.QuorateError, RemotingError):  # the leader has changed or is restarting
                await client.routes.get("abandoned")
                for address in client.routes.leader_addresses():
                    popped = await pop(
                        client, address, "late", "abandoned", "broker-a", subscription_of("abandoned", "*", 0),
                        max_messages=32, invisible_ms=1_000, suspend_s=1, attempt_id=None,
                    )  # fmt: skip
                    self.handled["expired"] |= {
                        each.message.body.decode() for each in popped if each.message.reconsume_times
                    }
            await trio.sleep(0.2)

    async def wait_more(self) -> None:
        wanted = {kind: len(bodies) + PER_LEADER for kind, bodies in self.handled.items()}
        await wait_until(
            lambda: all(len(self.handled[kind]) >= wanted[kind] for kind in KINDS), limit=WITHIN_S, what="each kind"
        )

    def missing(self) -> set[str]:
        return self.acknowledged.difference(*self.handled.values())


async def test_a_rolling_upgrade_under_load_loses_nothing(tmp_path: Path) -> None:
    env, receipts = real_env(), Receipts()
    installed = Installation(tmp_path / "venv", RELEASE)
    with cluster(tmp_path / "data", python=installed.python) as running:

        def upgraded() -> list[str]:
            return [name for name in BROKERS if (running.data / name / "raft" / STAMP_FILE).exists()]

        async with quorate.connect(running.namesrv) as mq, trio.open_nursery() as workers:
            for topic in ("ledger", "jobs", "abandoned"):
                await mq.admin.create_topic(topic, queues=2)
                await queues_of(mq, topic)
            await mq.admin.create_group("late", max_reconsume_times=1_000)
            jobs = Jobs(mq)

            async def work(topic: str, group: str) -> None:
                async with mq.subscribe(topic, group=group, start="first", pop=True, invisible_time=6) as inbox:
                    await inbox.run_handler(jobs.handle)

            async def progress() -> None:
                await jobs.wait_more()
                await receipts.wait_more(20)

            workers.start_soon(work, "jobs", "workers")
            async with producing(mq, "ledger", receipts, producers=2, pause_s=0.02), trio.open_nursery() as load:
                load.start_soon(jobs.send)
                load.start_soon(jobs.abandon)
                await leads(mq, running, "n0")
                await progress()
                installed.upgrade()
                for count, name in enumerate(BROKERS):
                    assert upgraded() == list(BROKERS[:count])
                    await restart_under_load(mq, running, name, progress)
                assert upgraded() == list(BROKERS)
                await env.run_in_thread(running.restart, "ns0")
                await leads(mq, running, "n0")
                await progress()
                jobs.is_sending = False
            # Only what this worker gets counts, because the other one acknowledged nothing.
            jobs.handled["expired"].clear()
            workers.start_soon(work, "abandoned", "late")
            with suppress(TimeoutError):
                await wait_until(lambda: not jobs.missing(), limit=WITHIN_S)
            assert jobs.missing() == set()
            check_stored(await read_all(mq, "ledger"), receipts)
            workers.cancel_scope.cancel()
        await same_logs(env, running)
    print(f"{len(receipts.acknowledged)} plain messages and {len(jobs.acknowledged)} others were acknowledged")


@pytest.mark.parametrize("seed", [1, 2])
async def test_a_rolling_upgrade_under_changing_consumers_strands_nothing(tmp_path: Path, seed: int) -> None:
    """Each upgraded node opens the messages in flight and the pending retries that the last release has written."""
    env = real_env()
    history = History(env.clock.monotonic)
    checkers = [make() for make in WORKLOADS[Mixed.kind][1]]
    received: list[Received] = []
    history.listeners += [checker.feed for checker in checkers]
    history.listeners.append(lambda event: isinstance(event, Received) and received.append(event))
    installed = Installation(tmp_path / "venv", LAST_RELEASE)
    with cluster(tmp_path / "data", python=installed.python) as running:
        workload = Mixed(
            WorkloadContext(
                connect=lambda name: quorate.connect(running.namesrv, producer_group=name),
                clock=env.clock,
                rng=partial(stream, seed),
                history=history,
                rate=30,
                bytes_max=100,
                access_point=AccessPoint(env, [running.namesrv], quorate.Credentials()),
            )
        )
        workload.is_busy = True
        async with quorate.connect(running.namesrv) as mq, trio.open_nursery() as nursery:

            async def progress() -> None:
                wanted = len(received) + 300
                await wait_until(lambda: len(received) >= wanted, limit=WITHIN_S, what="deliveries")

            nursery.start_soon(workload.run)
            for name in BROKERS:
                await leads(mq, running, name)
                await progress()
            installed.upgrade()
            for name in BROKERS:
                await restart_under_load(mq, running, name, progress)
            await env.run_in_thread(running.restart, "ns0")
            workload.is_busy = False
            with suppress(TimeoutError):
                await wait_until(lambda: not any(checker.awaited() for checker in checkers), limit=WITHIN_S)
            assert [checker.awaited() for checker in checkers] == [None] * len(checkers)
            nursery.cancel_scope.cancel()
        await same_logs(env, running)


class Tasks:
    """Passes large tasks through a work queue, and counts their deliveries. The task "long" stays in flight."""

    def __init__(self, mq: quorate.Client) -> None:
        self.mq = mq
        self.sent: list[str] = []
        self.received: Counter[str] = Counter()
        self.long: quorate.ReceivedMessage | None = None
        self.is_sending = True

    async def send(self) -> None:
        padding = stream(0, "tasks").randbytes(200_000)  # the client would compress anything regular
        while self.is_sending:
            name = str(len(self.sent))
            await self.mq.send("tasks", f"{name} ".encode() + padding, timeout=WITHIN_S)
            self.sent.append(name)
            await trio.sleep(0.03)

    async def work(self) -> None:
        async with self.mq.subscribe("tasks", group="workers", pop=True) as inbox:
            while True:
                message = await inbox.receive()
                self.received[message.body.partition(b" ")[0].decode()] += 1
                if message.body == b"long":
                    self.long = message
                else:
                    await message.ack()

    async def wait_more(self, count: int) -> None:
        wanted = len(self.received) + count
        await wait_until(lambda: len(self.received) >= wanted, limit=WITHIN_S, what="more tasks")


async def test_a_rolling_upgrade_from_moves_to_compaction_loses_and_repeats_nothing(tmp_path: Path) -> None:
    env, receipts = real_env(), Receipts()
    installed, released = (Installation(tmp_path / name, RELEASE_0_5) for name in ("venv", "released"))
    config = config_with(segment_bytes=5 << 20, retention_bytes=30 << 20)
    with cluster(tmp_path / "data", "--no-console", config=config, python=installed.python) as running:

        def compacted() -> list[str]:
            return [name for name in BROKERS if any(running.data.glob(f"{name}/raft/retained/*-*"))]

        async def backup(*arguments: str, python: str | None = released.python) -> subprocess.CompletedProcess[str]:
            return await env.run_in_thread(partial(harness.quorate, "backup", *arguments, check=False, python=python))

        async with quorate.connect(running.namesrv) as mq, trio.open_nursery() as workers:
            for topic, attributes, group in (
                ("held", HELD, "absent"),
                ("ledger", HELD, "absent"),
                ("tasks", WORK, "workers"),
            ):
                await mq.admin.create_topic(topic, queues=1, attributes=attributes)
                await queues_of(mq, topic)
                await mq.admin.create_group(group, topics=[topic])
            await mq.send("held", "kept")
            (queue,), reader, tasks = await queues_of(mq, "held"), mq.pull_consumer("TOOLS_CONSUMER"), Tasks(mq)
            workers.start_soon(tasks.work)
            async with trio.open_nursery() as load:
                load.start_soon(tasks.send)
                with trio.fail_after(WITHIN_S):
                    while not await reader.min_offset(queue):  # until the release has moved the message
                        await tasks.wait_more(10)
                await mq.send("tasks", "long")
                await wait_until(lambda: tasks.long, limit=WITHIN_S, what="the long task")
                async with producing(mq, "ledger", receipts, producers=2, pause_s=0.02):
                    installed.upgrade()
                    for name in BROKERS:
                        assert compacted() == []
                        await restart_under_load(mq, running, name, partial(tasks.wait_more, 20))
                    await wait_until(lambda: compacted() == list(BROKERS), limit=WITHIN_S, what="compaction", every=0.1)
                    saved = str(tmp_path / "saved")
                    refused = await backup(saved, "-n", running.namesrv)
                    assert refused.returncode and "use Quorate 0.6.0" in refused.stderr, refused.stderr
                    assert (taken := await backup(saved, "-n", running.namesrv, python=None)).returncode == 0, taken
                tasks.is_sending = False
            assert "has format 3" in (await backup("verify", saved)).stderr
            assert (await backup("verify", saved, python=None)).returncode == 0
            await wait_until(lambda: tasks.received.keys() >= set(tasks.sent), limit=WITHIN_S, what="all tasks")
            assert tasks.long is not None
            await tasks.long.ack()
            assert tasks.received == Counter(["long", *tasks.sent])
            assert [each.body for each in (await read_all(mq, "held"))[queue]] == [b"kept"]
            (ledger,) = (await read_all(mq, "ledger")).values()  # the release may have moved them to other offsets
            assert (sorted(map(word_of, ledger)), receipts.failures) == (sorted(receipts.acknowledged), [])
            workers.cancel_scope.cancel()
        await same_logs(env, running)
    print(f"{len(tasks.sent)} tasks and {len(receipts.acknowledged)} plain messages were acknowledged")


@pytest.mark.parametrize("release", [RELEASE_0_6, LAST_RELEASE])
async def test_a_rolling_upgrade_from_a_recent_release_loses_and_repeats_nothing(tmp_path: Path, release: str) -> None:
    """From 0.6.0, the group also changes to peer protocol 8, and begins to log its operations."""
    env, receipts = real_env(), Receipts()
    installed = Installation(tmp_path / "venv", release)
    config = config_with(segment_bytes=5 << 20)
    with cluster(tmp_path / "data", "--no-console", config=config, python=installed.python) as running:
        async with quorate.connect(running.namesrv) as mq, trio.open_nursery() as workers:
            for topic, attributes, group in (("ledger", HELD, "billing"), ("tasks", WORK, "workers")):
                await mq.admin.create_topic(topic, queues=2, attributes=attributes)
                await queues_of(mq, topic)
                await mq.admin.create_group(group, topics=[topic])
            tasks, billed = Tasks(mq), []

            async def bill() -> None:
                async with mq.subscribe("ledger", group="billing", start="first", orderly=True) as inbox:
                    async for message in inbox:
                        billed.append(word_of(message))

            workers.start_soon(bill)
            workers.start_soon(tasks.work)
            await mq.send("tasks", "long")
            async with producing(mq, "ledger", receipts, producers=2, pause_s=0.02), trio.open_nursery() as load:
                load.start_soon(tasks.send)
                await tasks.wait_more(40)
                installed.upgrade()
                for name in BROKERS:
                    await restart_under_load(mq, running, name, partial(tasks.wait_more, 20))
                await env.run_in_thread(running.restart, "ns0")
                await tasks.wait_more(40)
                tasks.is_sending = False
            await wait_until(lambda: tasks.received.keys() >= set(tasks.sent), limit=WITHIN_S, what="all tasks")
            await wait_until(lambda: receipts.acknowledged.keys() <= set(billed), limit=WITHIN_S, what="all messages")
            assert tasks.long is not None
            await tasks.long.ack()
            assert tasks.received == Counter(["long", *tasks.sent])
            assert (sorted(billed), receipts.failures) == (sorted(receipts.acknowledged), [])
            check_stored(await read_all(mq, "ledger"), receipts)
            workers.cancel_scope.cancel()
        await same_logs(env, running)
    print(f"{len(tasks.sent)} tasks and {len(receipts.acknowledged)} plain messages were acknowledged")


@pytest.mark.parametrize("release", [RELEASE, "babc2473", RELEASE_0_4, RELEASE_0_5, RELEASE_0_6, LAST_RELEASE])
@pytest.mark.parametrize("old", ["client", "brokers"])
def test_clients_and_brokers_of_different_releases_work_together(tmp_path: Path, old: str, release: str) -> None:
    released = Installation(tmp_path / "venv", release).python
    client, brokers = (released, sys.executable) if old == "client" else (sys.executable, released)
    with cluster(tmp_path / "data", python=brokers) as running:
        program = [client, "-P", retrying_consumer.__file__, running.namesrv, "g"]
        printed = subprocess.run(program, stdout=subprocess.PIPE, check=True).stdout
        assert json.loads(printed) == [[["ack", 0], ["nak", 0], ["nak", 1], ["reject", 0]]] * 2

        def has_no_lag() -> bool:
            listed = harness.quorate("group", "list", "--namesrv", running.namesrv, "--json", python=client).stdout
            lags = {row["group"]: row["lag"] for row in json.loads(listed)}
            return (lags["g-pull"], lags["g-pop"]) == (0, 0)

        harness.wait_for(has_no_lag, 30, "no lag in `group list`", harness.STATUS_EVERY_S)
        if release in (RELEASE_0_5, RELEASE_0_6, LAST_RELEASE):
            harness.quorate("backup", str(tmp_path / "saved"), "--namesrv", running.namesrv, python=client)
            harness.quorate("backup", "verify", str(tmp_path / "saved"), python=brokers)


def test_a_node_with_two_secrets_connects_to_peers_of_both_releases(tmp_path: Path, other_ports: int) -> None:
    secret = 'secret = "a secret for this test only"'
    nodes = {
        "n0": (Installation(tmp_path / "first", "f042e10").python, "cli", secret),
        "n1": (Installation(tmp_path / "second", RELEASE).python, "quorate", secret),
        "n2": (sys.executable, "quorate", f'{secret}\nalternate_secret = "the next secret of this test"'),
    }
    processes = []
    try:
        for name, (python, module, secrets) in nodes.items():
            config = tmp_path / f"{name}.toml"
            config.write_text(default_text().replace("[cluster]", f"[cluster]\n{secrets}"))
            command = [python, "-P", "-m", module, "serve", name, "--format", "--config", str(config)]
            processes.append(subprocess.Popen([*command, "--port-base", str(other_ports)]))
        addresses = [str(node.listen) for node in with_port_base(parse(default_text(), ""), other_ports).nodes()[1:]]

        async def wait_connected() -> None:
            async with quorate.connect(addresses[0]) as mq:
                with trio.fail_after(WITHIN_S):
                    for address in addresses:
                        while True:
                            with suppress(quorate.Unavailable):
                                if list((await mq.admin.raft.describe(address))["connected"].values()) == [True] * 2:
                                    break
                            await trio.sleep(harness.STATUS_EVERY_S)

        trio.run(wait_connected)
    finally:
        for process in processes:
            process.kill()
            process.wait()
