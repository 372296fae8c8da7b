"""The loads of ``benchmarks.compare --consuming``: producers and consumers at once, with each kind of consumer.

Quorate, a baseline checkout and NATS take turns at each load in short rounds. ``benchmarks/README.md`` has the method.
"""

from __future__ import annotations

import os
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from attrs import define, evolve, field, frozen

from benchmarks.harness import driver, wire
from benchmarks.harness.clusters import QuorateCluster
from benchmarks.harness.driver import Driver, LoadFailed
from benchmarks.harness.generator import Security
from benchmarks.harness.nats import NatsCluster
from benchmarks.harness.pairs import CPU, LATENCY, RATE, TAIL_LATENCY, Figure, Figures, Line, rotate
from benchmarks.harness.report import commit_of, log_progress, run_metadata
from benchmarks.harness.secured import SecuredCluster
from benchmarks.harness.variants import OURS
from benchmarks.systems import BASELINE, NATS, SYSTEMS, scheduler_groups

_RAMP_SHARE = 0.4
"""Each load first runs for this share of its length, so that the consumers join and the brokers cache their pulls."""
_READY_WITHIN_S = 60.0


@frozen
class Consumers:
    """The consumers of a load. With `is_secured`, all clients use TLS and access control."""

    title: str
    kind: str
    queues: int = 8
    groups: int = 1
    is_secured: bool = False


@frozen
class Load:
    """One load.

    :ivar command: the cheap client's load with its two counts
    :ivar goals: the figures to report, each with the bound for its ratio to release 0.6.0
    """

    title: str
    consumers: Consumers
    command: str
    goals: Mapping[Figure, float | None]


def _saturated(consumers: Consumers, cpu: float | None = None, rate: float | None = None) -> Load:
    return Load(f"{consumers.title}, saturated", consumers, "saturated 4 64", {RATE: rate, CPU: cpu})


def _lone(consumers: Consumers, cpu: float | None = None) -> Load:
    return Load(f"{consumers.title}, lone", consumers, "lone 0 0", {CPU: cpu, LATENCY: None})


def _fixed(consumers: Consumers) -> Load:
    return Load(f"{consumers.title}, 2,000/s", consumers, "fixed 2000 0", {LATENCY: None, TAIL_LATENCY: None})


_PULL = Consumers("pull, 8 queues", "pull")
_WIDE_PULL = Consumers("pull, 5 groups, 512 queues", "pull", queues=512, groups=5)
_POP = Consumers("POP, 8 queues", "pop")
_WIDE_POP = Consumers("POP, 256 queues", "pop", queues=256)
_GRPC = Consumers("gRPC, 8 queues", "grpc")
_SECURED_GRPC = evolve(_GRPC, title="gRPC with TLS and access control", is_secured=True)
LOADS = {
    "pull": _saturated(_PULL),
    "pull-lone": _lone(_PULL),
    "pull-fixed": _fixed(_PULL),
    "pull-512": _saturated(_WIDE_PULL, cpu=0.7),
    "pull-512-fixed": _fixed(_WIDE_PULL),
    "pop": _saturated(_POP, cpu=0.8),
    "pop-lone": _lone(_POP, cpu=0.8),
    "pop-fixed": _fixed(_POP),
    "pop-256": _saturated(_WIDE_POP),
    "pop-256-lone": _lone(_WIDE_POP, cpu=0.55),
    "pop-256-fixed": _fixed(_WIDE_POP),
    "grpc": _saturated(_GRPC, cpu=0.5, rate=2.0),
    "grpc-lone": _lone(_GRPC, cpu=0.8),
    "grpc-fixed": _fixed(_GRPC),
    "grpc-secured": _saturated(_SECURED_GRPC, cpu=0.45),
    "grpc-secured-fixed": _fixed(_SECURED_GRPC),
}


@frozen
class _System:
    """A running cluster.

    :ivar topic: creates a topic with that many queues, and yields the cheap client's words that name it
    """

    pids: list[int]
    topic: Callable[[str, int], AbstractContextManager[list[str]]]


def _security_options(security: Security) -> list[str]:
    keys = security.keys
    return [] if keys is None else [f"-user={keys.access_key}", f"-secret={keys.secret_key}", f"-ca={security.ca}"]


@contextmanager
def _quorate_topic(cluster: QuorateCluster, name: str, queues: int) -> Iterator[list[str]]:
    yield [*_security_options(cluster.security), "rocketmq", cluster.make_topic(name, queues), name]


@contextmanager
def _nats_topic(cluster: NatsCluster, client: Driver, name: str, _queues: int) -> Iterator[list[str]]:
    words = [*_security_options(cluster.security), NATS, cluster.addresses, name]

    def created() -> object:
        try:
            return client.run(*words, "create")
        except LoadFailed:  # the servers have not elected a leader yet
            return None

    wire.wait_until(created, _READY_WITHIN_S, "NATS to create a stream", pause=0.5)
    yield words
    client.run(*words, "delete")


@define
class ConsumingRun:
    """One run over the chosen loads and systems.

    :param seconds: length of each measurement
    :param data: directory for the clusters' data, which the caller deletes
    :param baseline: the checkout of the system `BASELINE`
    """

    loads: Sequence[str]
    systems: Sequence[str]
    rounds: int
    seconds: float
    data: Path
    ours_options: Sequence[str] = ()
    baseline: Path | None = None
    results: dict[str, dict[str, list[Figures]]] = field(factory=dict)
    """The figures of each round, by load and system."""
    notes: list[str] = field(factory=list)
    pythons: dict[str, str] = field(factory=dict)
    load_before: float = field(factory=lambda: os.getloadavg()[0])

    def run(self) -> None:
        """Measure everything. A load that fails leaves a note, and the others still run.

        :raises java.ToolMissing: the client or NATS could not be built
        :raises UnequalScheduling: the servers of a system, or the client, have no scheduler group of their own
        """
        with Driver(driver.build_cheap(), self.data / "client") as client:
            for is_secured in sorted({LOADS[load].consumers.is_secured for load in self.loads}):
                with ExitStack() as running:
                    systems = {name: self._start(name, is_secured, client, running) for name in self.systems}
                    scheduler_groups({"client": [client.pid]} | {name: each.pids for name, each in systems.items()})
                    for load in self.loads:
                        if LOADS[load].consumers.is_secured == is_secured:
                            self._record(load, systems, client)

    def _start(self, name: str, is_secured: bool, client: Driver, running: ExitStack) -> _System:
        if name == NATS:
            servers = running.enter_context(NatsCluster(self.data, is_secured=is_secured))
            return _System(servers.pids, partial(_nats_topic, servers, client))
        checkout = self.baseline if name == BASELINE else None
        cluster = (
            SecuredCluster(self.data, self.ours_options, has_tls=True, has_peer_tls=False, checkout=checkout)
            if is_secured
            else QuorateCluster(None, self.data, self.ours_options, checkout=checkout)
        )
        running.enter_context(cluster).start()
        self.pythons[name] = cluster.python_version()
        return _System(cluster.broker_pids, partial(_quorate_topic, cluster))

    def _record(self, name: str, systems: Mapping[str, _System], client: Driver) -> None:
        load = LOADS[name]
        consumers = load.consumers
        options = f"-consumer={consumers.kind} -queues={consumers.queues} -groups={consumers.groups}"
        ramp_s = self.seconds * _RAMP_SHARE

        def measure(system: str, topic: list[str]) -> Figures:
            os.sync()  # or this load would pay for writing back the data of the previous one
            try:
                found = client.measure([options, *topic, load.command], ramp_s, self.seconds, systems[system].pids)
            except LoadFailed as error:
                raise LoadFailed(f"{SYSTEMS[system]} {error}") from error
            if found["errors"]:
                self.notes.append(f"{SYSTEMS[system]}, {load.title}: {found['errors']}")
            return found

        try:
            with ExitStack() as topics:
                sides = [
                    partial(measure, system, topics.enter_context(each.topic(f"load-{name}", consumers.queues)))
                    for system, each in systems.items()
                ]
                self.results[name] = dict(zip(systems, rotate(sides, self.rounds), strict=True))
        except (LoadFailed, TimeoutError, wire.WireError) as error:
            self.notes.append(f"{load.title}: {error}")
            log_progress(self.notes[-1])
            return
        for cells in self._rows(name):
            log_progress(" | ".join(cells))

    def _rows(self, name: str) -> Iterator[list[str]]:
        load, results = LOADS[name], self.results[name]
        steal = max(found["stolen_percent"] for rounds in results.values() for found in rounds)
        for figure, goal in load.goals.items():
            cells = [load.title, figure.unit]
            for system, rounds in results.items():
                cells.append(f"{statistics.median(found[figure.field] for found in rounds):,.{figure.digits}f}")
                if system != OURS:
                    line = Line(load.title, figure, goal, results[OURS], rounds)
                    cells.append("{:.2f} ({:.2f} to {:.2f})".format(line.median, *line.quartiles))
                    if system == BASELINE:
                        cells.append("" if goal is None else f"{goal:g}: {line.verdict}")
            yield [*cells, f"{steal:.0f} %"]

    def table(self) -> str:
        """Format the medians, and Quorate's ratio to each other system with its quartiles, as a Markdown table."""
        after = {OURS: [], BASELINE: ["ratio", "goal"], NATS: ["ratio"]}
        heads = ["load", "figure", *(head for name in self.systems for head in (SYSTEMS[name], *after[name])), "steal"]
        rows = [heads, ["---"] * len(heads), *(row for name in self.results for row in self._rows(name))]
        return "\n".join(f"| {' | '.join(cells)} |" for cells in rows)

    def document(self) -> dict[str, Any]:
        """Return the complete result as a JSON-serializable dictionary."""
        return {
            **run_metadata(self.load_before),
            "baseline_commit": None if self.baseline is None else commit_of(self.baseline),
            "settings": {"rounds": self.rounds, "seconds": self.seconds},
            "broker_python": self.pythons,
            "loads": self.results,
            "notes": self.notes,
        }
