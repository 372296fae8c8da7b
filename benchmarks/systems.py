"""The default run of ``benchmarks.compare``: Quorate beside NATS JetStream, Kafka and Apache RocketMQ.

One Java program drives every system through that system's published client, and one Go program applies the cheap loads.
All clusters stay up, and take turns at each load. ``benchmarks/README.md`` explains the rows.
"""

from __future__ import annotations

import os
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

from attrs import asdict, define, evolve, field, frozen

from benchmarks import losses
from benchmarks.harness import driver, generator, kafka, kernel, nats, wire
from benchmarks.harness.apache import ApacheCluster
from benchmarks.harness.clusters import Cluster, QuorateCluster, with_group_settings
from benchmarks.harness.driver import Driver, LoadFailed
from benchmarks.harness.pairs import CPU, IDLE, LATENCY, RATE, TAIL_LATENCY, Figure, Figures
from benchmarks.harness.report import log_progress, run_metadata
from benchmarks.harness.variants import OURS, PYTHON, SYNC

NATS = "nats"
NATS_SYNC = "nats-sync"
BASELINE = "baseline"
SYSTEMS = {
    OURS: "Quorate",
    NATS: "NATS",
    "kafka": "Kafka",
    "dledger": "RocketMQ DLedger",
    "plain": "RocketMQ, one copy",
    PYTHON: "Quorate without C",
    BASELINE: "baseline",
    SYNC: "Quorate, sync",
    NATS_SYNC: "NATS, sync",
}
DEFAULT = (OURS, NATS, "kafka", "dledger")
_QUORATES = (OURS, PYTHON, BASELINE, SYNC)
_NATS_MODES = (NATS, NATS_SYNC)
_JAVA, _CHEAP = "java", "cheap"
_BUILD = {_JAVA: driver.build_java, _CHEAP: driver.build_cheap}
_QUEUES = 8
_RAMP_SHARE = 1 / 6
_READY_WITHIN_S = 120.0
_RETENTION = "retention_bytes = 4294967296"
"""Quorate cannot delete the data of one topic after its load, as NATS and Kafka do."""
_PERCENTILES = LATENCY, TAIL_LATENCY, Figure("p999_ms", "ms at p99.9", 1)
_FINE_FIGURES = evolve(LATENCY, digits=4), evolve(TAIL_LATENCY, digits=4), CPU
_KILL_FIGURES = Figure("outage_s", "s to the next acknowledgement", 2), Figure("not_consumable", "messages lost", 0)


@frozen
class Load:
    """One row of the comparison.

    :ivar command: the driver's load with its two counts, or nothing for one that Python applies
    :ivar driver: the program that applies the load, or only creates its topic
    """

    title: str
    figures: Sequence[Figure]
    command: str = ""
    driver: str = _JAVA


LOADS = {
    "idle": Load("idle", (IDLE, Figure("megabytes", "MB per server", 0))),
    "4x256": Load("4 connections x 256 in flight", (RATE, CPU), "async 4 256"),
    "4x8": Load("4 connections x 8 in flight", (RATE, CPU), "async 4 8"),
    "64x1": Load("64 connections x 1 in flight", (RATE, CPU), "sync 64 1"),
    "threads": Load("32 threads on one connection", (RATE, CPU), "sync 1 32"),
    "one": Load("one in flight", (LATENCY, TAIL_LATENCY), "sync 1 1"),
    "1000": Load("end to end at 1,000/s", _PERCENTILES, "fixed 1000 0"),
    "10000": Load("end to end at 10,000/s", _PERCENTILES, "fixed 10000 0"),
    "reads": Load("8 readers", (RATE, CPU), "read 8 0"),
    "grpc": Load("gRPC, 4 x 64 in flight", (RATE, CPU), "async 4 64"),
    "cheap-4x256": Load("cheap client, 4 x 256", (RATE, CPU), "async 4 256", _CHEAP),
    "cheap-4x8": Load("cheap client, 4 x 8", (RATE, CPU), "async 4 8", _CHEAP),
    "cheap-64x1": Load("cheap client, 64 x 1", (RATE, CPU), "sync 64 1", _CHEAP),
    "cheap-one": Load("cheap client, one in flight", _FINE_FIGURES, "sync 1 1", _CHEAP),
    "cheap-consumed-4x8": Load("cheap client, 4 x 8 with a consumer", (RATE, CPU), "consumed 4 8", _CHEAP),
    "cheap-consumed-1000": Load("cheap client, end to end at 1,000/s", _FINE_FIGURES, "fixed 1000 0", _CHEAP),
    "kills": Load("3 leader kills", _KILL_FIGURES),
}
_WARM_UP = {_JAVA: ("4x256", "threads", "1000"), _CHEAP: ("cheap-4x8",)}
_LEVEL_WITHIN, _LEVEL_TRIES = 1.1, 12
"""A warm-up goes on until the rate has grown by less than this factor, in at most this many further measurements."""
STOLEN_PERCENT_MAX = 2.0


class UnequalScheduling(Exception):
    """The scheduler would not treat all systems alike."""


def can_take(system: str, load: str) -> bool:
    if LOADS[load].driver == _CHEAP:
        return system in (*_QUORATES, *_NATS_MODES)
    return system in {"grpc": _QUORATES, "kills": (*_QUORATES, "dledger")}.get(load, SYSTEMS)


def scheduler_groups(processes: Mapping[str, Sequence[int]]) -> dict[str, str]:
    """Return the scheduler group of each named set of processes.

    :raises UnequalScheduling: a set is not in exactly one group, or shares it with another set
    """
    groups = {name: sorted({kernel.scheduler_group(pid) for pid in pids}) for name, pids in processes.items()}
    if any(len(found) != 1 for found in groups.values()) or len({*map(tuple, groups.values())}) < len(groups):
        raise UnequalScheduling(f"each of these needs one scheduler group of its own, but they are in: {groups}")
    return {name: found[0] for name, found in groups.items()}


@frozen
class _System:
    """A running cluster, and the programs with its clients.

    :ivar cluster: None unless the servers speak RocketMQ's protocol
    """

    name: str
    drivers: Mapping[str, Driver]
    client: str
    address: str
    pids: Callable[[], list[int]]
    cluster: Cluster | None = None

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Let this system run. Apache's brokers are suspended otherwise, because they use most of a core when idle."""
        os.sync()  # or this load would pay for writing back the data of the previous one
        if not isinstance(self.cluster, ApacheCluster):
            yield
            return
        self.cluster.thaw()
        try:
            yield
        finally:
            self.cluster.freeze()

    @contextmanager
    def topic(self, name: str, program: Driver) -> Iterator[str]:
        """Create a topic, and yield the address of its leader or servers. Raises TimeoutError."""

        def created() -> str | None:
            try:
                program.run(self.client, self.address, name, "create")
            except LoadFailed as error:
                log_progress(f"  {self.name} is not ready: {error}")
                return None
            return self.address

        if self.cluster is not None:
            yield self.cluster.make_topic(name, _QUEUES)
            return
        yield wire.wait_until(created, _READY_WITHIN_S, f"{self.name} to create a topic", pause=0.5)
        program.run(self.client, self.address, name, "delete")


@define
class Comparison:
    """One run over the chosen loads and systems.

    :param seconds: length of each measurement
    :param warm_seconds: length of each system's warm-up
    :param data: directory for the clusters' data, which the caller deletes
    :param baseline: the checkout of the system `BASELINE`
    :param stolen_percent_max: a round does not count if the hypervisor has withheld more of the CPU time
    """

    loads: Sequence[str]
    systems: Sequence[str]
    rounds: int
    seconds: float
    warm_seconds: float
    data: Path
    ours_options: Sequence[str] = ()
    baseline: Path | None = None
    stolen_percent_max: float = STOLEN_PERCENT_MAX
    results: dict[tuple[str, str], list[Figures]] = field(factory=lambda: defaultdict(list))
    """The figures of each round, by load and system."""
    notes: list[str] = field(factory=list)
    groups: dict[str, str] = field(factory=dict)
    """The scheduler group of each system's servers, and of each client."""
    pythons: dict[str, str] = field(factory=dict)
    """The Python version of each Quorate's brokers."""
    load_before: float = field(factory=lambda: os.getloadavg()[0])
    _topics: Iterator[int] = field(factory=count, init=False)

    def run(self) -> None:
        """Measure everything. A load that fails leaves a note, and the others still run.

        :raises java.ToolMissing: a client or a server could not be built
        :raises UnequalScheduling: the servers of a system, or a client, have no scheduler group of their own
        """
        commands = {kind: _BUILD[kind]() for kind in {LOADS[load].driver for load in self.loads}}
        with ExitStack() as running:
            systems, processes = [], {"benchmark": [os.getpid()]}
            for name in self.systems:
                drivers = {
                    kind: running.enter_context(Driver(commands[kind], self.data / name / kind))
                    for kind in {LOADS[load].driver for load in self.loads if can_take(name, load)}
                }
                system = self._start(name, drivers, running)
                systems.append(system)
                processes[f"{name} servers"] = system.pids()
                processes |= {f"{name} {kind} client": [program.pid] for kind, program in drivers.items()}
                self.groups = scheduler_groups(processes)
                with system.turn():
                    if "idle" in self.loads:
                        self._record("idle", system)
                    self._warm_up(system)
            steady = [load for load in self.loads if load not in ("idle", "kills")]
            for turn, load in enumerate(steady * self.rounds + ["kills"] * ("kills" in self.loads)):
                # The systems take turns to go first, also from one round of a load to the next.
                first = (turn % max(1, len(steady)) + turn // max(1, len(steady))) % len(systems)
                for system in systems[first:] + systems[:first]:
                    if can_take(system.name, load):
                        with system.turn():
                            self._record(load, system)

    def _warm_up(self, system: _System) -> None:
        usual = _WARM_UP[_JAVA if _JAVA in system.drivers else _CHEAP]
        # gRPC has a client library of its own, which the other loads would leave uncompiled.
        has_grpc = "grpc" in self.loads and can_take(system.name, "grpc")
        for load in (*usual, "grpc") if has_grpc else usual:
            log_progress(f"{system.name} warms up with {load}")
            with suppress(LoadFailed):  # a cold JVM may finish nothing in a short warm-up
                self._measure(load, system, self.warm_seconds / len(usual))
        before = 0.0
        for _ in range(_LEVEL_TRIES):
            with suppress(LoadFailed):
                rate = self._measure(usual[0], system, self.warm_seconds / 6)[RATE.field]
                if 0 < rate < before * _LEVEL_WITHIN:
                    return
                before = rate
        self.notes.append(f"{SYSTEMS[system.name]} was still getting faster after its warm-up; raise --warm")

    def _start(self, name: str, drivers: Mapping[str, Driver], running: ExitStack) -> _System:
        if name in (*_NATS_MODES, "kafka"):
            client = NATS if name in _NATS_MODES else name
            servers = (
                nats.NatsCluster(self.data, syncs=name == NATS_SYNC)
                if client == NATS
                else kafka.KafkaCluster(self.data)
            )
            running.enter_context(servers)
            return _System(name, drivers, client, servers.addresses, lambda: servers.pids)
        cluster: ApacheCluster | QuorateCluster
        if name in ("dledger", "plain"):
            # A suspension causes an election, and only the leader of the warm-up has compiled a leader's code.
            cluster = ApacheCluster(name, data=self.data, leader="n0" if name == "dledger" else None)
        else:
            config = with_group_settings(_RETENTION, flush="sync" if name == SYNC else "async")
            cluster = QuorateCluster(
                data=self.data,
                options=[running.enter_context(config), *self.ours_options],
                environment={"QUORATE_NATIVE": "0"} if name == PYTHON else None,
                checkout=self.baseline if name == BASELINE else None,
            )
        running.enter_context(cluster).time_start()
        if isinstance(cluster, ApacheCluster):
            cluster.wait_until_stable()
        else:
            self.pythons[name] = cluster.python_version()
        return _System(name, drivers, "rocketmq", cluster.namesrv, lambda: cluster.broker_pids, cluster)

    def _record(self, load: str, system: _System) -> None:
        began, stolen = time.monotonic(), kernel.stolen_seconds()
        try:
            found = self._measure(load, system, self.seconds)
        except (LoadFailed, TimeoutError, wire.WireError) as error:
            self.notes.append(f"{SYSTEMS[system.name]}, {LOADS[load].title}: {error}")
            log_progress(self.notes[-1])
            return
        percent = 100 * (kernel.stolen_seconds() - stolen) / (time.monotonic() - began) / (os.cpu_count() or 1)
        if percent > self.stolen_percent_max:
            reason = f"the hypervisor withheld {percent:.1f} % of the CPU time"
            self.notes.append(f"{SYSTEMS[system.name]}, {LOADS[load].title}: a round is left out, because {reason}")
            log_progress(self.notes[-1])
            return
        self.results[load, system.name].append({**found, "stolen_percent": percent})
        if found.get("errors"):
            self.notes.append(f"{SYSTEMS[system.name]}, {LOADS[load].title}: errors {found['errors']}")
        figures = (f"{found[figure.field]:,.{figure.digits}f} {figure.unit}" for figure in LOADS[load].figures)
        client = f"client {found.get('generator_cpu', 0):.2f} cores"
        log_progress(f"{load:20}{system.name:9}{', '.join(figures)}, {client} {found.get('errors') or ''}")

    def _measure(self, load: str, system: _System, seconds: float) -> Figures:
        if load == "kills":
            assert system.cluster is not None
            lost = losses.measure(system.cluster)
            return asdict(lost) | {"outage_s": statistics.median(lost.seconds_without_acknowledgement)}
        topic, ramp_s = f"load{next(self._topics)}", seconds * _RAMP_SHARE
        program = system.drivers[LOADS[load].driver]
        with system.topic(topic, program) as address:
            pids = system.pids()
            if load == "idle":
                time.sleep(seconds / 2)  # the work of the start is no idle cost
                meter = generator.Meter(pids)
                time.sleep(seconds / 2)  # the measured interval
                memory = statistics.fmean(map(kernel.unique_megabytes, pids))
                return {IDLE.field: meter.read(0).broker_cpu * 100, "megabytes": memory}
            if load == "grpc":
                client = "grpc", address
            else:  # the cheap client asks no name server for the leader
                client = system.client, address if LOADS[load].driver == _CHEAP else system.address
            return program.measure([*client, topic, LOADS[load].command], ramp_s, seconds, pids)

    def rows(self) -> list[dict[str, Any]]:
        """Return each figure of each load, with the values of all systems and rounds."""
        return [
            {
                "load": load,
                "title": LOADS[load].title,
                "unit": figure.unit,
                "digits": figure.digits,
                "values": {
                    name: [each[figure.field] for each in found]
                    for name in self.systems
                    if (found := self.results.get((load, name)))
                },
            }
            for load in self.loads
            for figure in LOADS[load].figures
        ]

    def document(self) -> dict[str, Any]:
        """Return the complete result as a JSON-serializable dictionary."""
        return {
            **run_metadata(self.load_before),
            "settings": {"rounds": self.rounds, "seconds": self.seconds, "warm_seconds": self.warm_seconds},
            "systems": list(self.systems),
            "broker_python": self.pythons,
            "scheduler_groups": self.groups,
            "rows": self.rows(),
            "notes": self.notes,
            "details": [
                {"load": load, "system": name, "rounds": found} for (load, name), found in self.results.items()
            ],
        }


def _ratio(ours: Sequence[float], theirs: Sequence[float]) -> str:
    if not ours or not min(theirs, default=0):
        return ""
    median = statistics.median(ours) / statistics.median(theirs)
    return f"{median:.2f} ({min(ours) / max(theirs):.2f} to {max(ours) / min(theirs):.2f})"


def table(found: Mapping[str, Any]) -> str:
    """Format the medians as a Markdown table.

    The last column divides the first system's by the second's, and has the range of that ratio between any two rounds.
    """
    names = found["systems"]
    heads = ["load", "figure", *(SYSTEMS[name] for name in names)]
    heads += [" / ".join(heads[2:4])] if len(names) > 1 else []
    lines, previous = [heads, ["---"] * len(heads)], ""
    for row in found["rows"]:
        medians = [statistics.median(row["values"][name]) if name in row["values"] else None for name in names]
        cells = ["" if row["title"] == previous else row["title"], row["unit"]]
        cells += ["" if median is None else f"{median:,.{row['digits']}f}" for median in medians]
        if len(names) > 1:
            cells.append(_ratio(*(row["values"].get(name, ()) for name in names[:2])))
        lines.append(cells)
        previous = row["title"]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def chart(found: Mapping[str, Any]) -> str:
    """Return an SVG bar chart of the send rates that were measured for more than one system."""
    rows = [row for row in found["rows"] if row["unit"] == RATE.unit and row["load"] != "reads"]
    rows = [row for row in rows if len(row["values"]) > 1]
    highest = max((statistics.median(values) for row in rows for values in row["values"].values()), default=0)
    parts, y = ['<text x="12" y="24" font-weight="bold">Acknowledged sends of 1 KiB per second</text>'], 28
    for row in rows:
        parts.append(f'<text x="12" y="{y + 24}" font-weight="bold">{row["title"]}</text>')
        y += 32
        for name, values in row["values"].items():
            rate = statistics.median(values)
            width, color = round(420 * rate / highest), "#1f6feb" if name == OURS else "#9aa4b0"
            parts.append(f'<text x="150" y="{y + 12}" text-anchor="end">{SYSTEMS[name]}</text>')
            parts.append(f'<rect x="158" y="{y}" width="{width}" height="15" fill="{color}"/>')
            parts.append(f'<text x="{164 + width}" y="{y + 12}">{rate:,.0f}</text>')
            y += 19
    size = f'width="650" height="{y + 12}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">'
    return "\n".join([head, f'<rect {size} fill="white"/>', *parts, "</svg>", ""])
