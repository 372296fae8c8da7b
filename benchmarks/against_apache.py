"""The default comparison of ``benchmarks.compare``: Quorate against Apache RocketMQ 5.3.3 in one run.

Only one cluster runs at a time. Apache's two clusters are started once, warmed up under load, and suspended (SIGSTOP)
while another is measured, so they stay warm without using CPU. Quorate is started afresh for each measurement, so it is
measured cold. ``docs/reference/benchmarks.md`` explains each row.
"""

from __future__ import annotations

import itertools
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from attrs import asdict, define, field, frozen

from benchmarks import losses
from benchmarks.harness import kernel
from benchmarks.harness.apache import ApacheCluster
from benchmarks.harness.clusters import Cluster
from benchmarks.harness.grpc_generator import AckCheck
from benchmarks.harness.pairs import GENERATOR_LIMIT
from benchmarks.harness.report import log_progress, run_metadata
from benchmarks.harness.variants import OURS, VARIANTS, make_quorate
from chaos.live.apache import HEAP

DLEDGER = "dledger"
PLAIN = "plain"
SYSTEMS = (OURS, DLEDGER, PLAIN)
_QUEUES = 8
_QUIET_LOAD = 0.7
_FOLLOWER = "_follower"
"""The suffix of the gRPC rows in which Quorate's clients connect to a follower."""
_GRPC_WARM_CYCLE_S = 10.0


@frozen
class Row:
    """One row of the result table.

    :ivar more_is_better: whether a higher value is better
    :ivar goal: target ratio to Apache's DLedger group, or the target value itself if ``absolute`` is set
    :ivar goal_to_plain: minimum ratio to Apache's unreplicated master
    """

    key: str
    title: str
    unit: str
    more_is_better: bool
    goal: float
    absolute: bool = False
    digits: int = 0
    systems: tuple[str, ...] = SYSTEMS
    goal_to_plain: float | None = None


ROWS = (
    Row("sends", "acknowledged 1 KiB sends, 4 connections x 256 in flight", "/s", True, 8.0, goal_to_plain=1.6),
    Row("cpu", "CPU per replicated message, all brokers", "us", False, 1 / 12, digits=1),
    Row("batch", "batches of 32 x 1 KiB, messages", "/s", True, 12.0, goal_to_plain=0.8),
    Row("latency", "one send in flight, p50", "ms", False, 0.35, digits=3),
    Row("latency99", "one send in flight, p99", "ms", False, 1.0, digits=3),
    Row("pull", "pull, 32 per request, messages", "/s", True, 2.5),
    *(
        Row(f"grpc_{key}{suffix}", f"gRPC, {title}, {where}", "/s", True, goal, systems=(OURS, DLEDGER))
        for key, title, goal in (("sends", "acknowledged sends", 4.0), ("receive", "received and acknowledged", 3.0))
        for suffix, where in (("", "at the leader"), (_FOLLOWER, "through a follower"))
    ),
    Row("startup", "startup to first acknowledged send", "s", False, 4.0, absolute=True, digits=2),
    Row("memory", "memory per broker, idle, unique set", "MB", False, 60.0, absolute=True),
    Row("memory_loaded", "memory per broker right after load, without mapped files", "MB", False, 1.0),
    Row("idle", "idle CPU, all brokers together", "% of a core", False, 6.0, absolute=True, digits=1),
    Row(
        "failover",
        "kill -9 leader to next acknowledged send",
        "s",
        False,
        1.5,
        absolute=True,
        digits=2,
        systems=(OURS, DLEDGER),
    ),
    Row(
        "failover_client",
        "kill -9 leader to next acknowledged send, Python client",
        "s",
        False,
        1.5,
        absolute=True,
        digits=2,
        systems=(OURS,),
    ),
    Row(
        "losses",
        "acknowledged, not consumable after 3 leader kills",
        "messages",
        False,
        0.0,
        absolute=True,
        systems=(OURS, DLEDGER),
    ),
)
_LOAD_ROWS = frozenset({"sends", "cpu", "batch", "latency", "latency99", "pull", "memory_loaded"})
GRPC_ROWS = frozenset(row.key for row in ROWS if row.key.startswith("grpc_"))
_IDLE_ROWS = frozenset({"memory", "idle"})
_KILL_ROWS = frozenset({"failover", "failover_client", "losses"})


@define
class Results:
    """All measured values by row and system, with notes and raw details."""

    values: dict[str, dict[str, list[float]]] = field(factory=dict)
    generator_cpu: dict[str, dict[str, list[float]]] = field(factory=dict)
    notes: list[str] = field(factory=list)
    details: list[dict[str, Any]] = field(factory=list)

    def add(self, row: str, system: str, value: float, generator: float | None = None) -> None:
        self.values.setdefault(row, {}).setdefault(system, []).append(value)
        if generator is not None:
            self.generator_cpu.setdefault(row, {}).setdefault(system, []).append(generator)

    def note(self, text: str) -> None:
        self.notes.append(text)
        log_progress(f"  note: {text}")

    def median(self, row: str, system: str) -> float | None:
        found = self.values.get(row, {}).get(system)
        return statistics.median(found) if found else None


@define
class Comparison:
    """One benchmark run over the selected rows and systems.

    :param rows: keys of the rows to measure
    :param seconds: length of each measurement interval
    :param warm_seconds: warm-up load on each Apache cluster before its first measurement
    :param data: directory for the clusters' data, which the caller deletes
    :param client: if given, single sends use the recorded frames of this stock client
    """

    rows: frozenset[str]
    systems: Sequence[str]
    rounds: int
    seconds: float
    warm_seconds: float
    idle_seconds: float
    kill_messages: int
    data: Path
    ours_options: Sequence[str]
    fills_page_cache: bool = True
    client: str | None = None
    results: Results = field(factory=Results)
    load_before: float = field(factory=lambda: os.getloadavg()[0])

    def run(self) -> Results:
        """Run the startup, load, gRPC and failover stages that the selected rows need."""
        if self.load_before > _QUIET_LOAD:
            self.results.note(f"the machine was busy: load average {self.load_before:.1f} before the run")
        kept: dict[str, ApacheCluster] = {}
        try:
            self._cold_stage(kept)
            if self.rows & _LOAD_ROWS:
                self._load_stage(kept)
            if self.rows & GRPC_ROWS:
                self._grpc_stage()
            if self.rows & _KILL_ROWS:
                self._kill_stage(kept)
        finally:
            for cluster in kept.values():
                cluster.stop()
        return self.results

    def _make(self, system: str) -> Cluster:
        if system in (DLEDGER, PLAIN):
            return ApacheCluster(system, data=self.data)
        return make_quorate(system, self.data, self.ours_options)

    def _start(self, system: str, cluster: Cluster) -> None:
        """Start a cluster and measure the time to its first acknowledged send."""
        begin = time.monotonic()
        elapsed = cluster.time_start()
        if "startup" in self.rows:
            self.results.add("startup", system, elapsed)
        cluster.wait_until_healthy()
        healthy_after = time.monotonic() - begin
        log_progress(
            f"{cluster.title}: first acknowledged send after {elapsed:.2f} s, healthy after {healthy_after:.1f} s"
        )

    def _cold_stage(self, kept: dict[str, ApacheCluster]) -> None:
        """Start each cluster and measure it while idle. Apache's clusters are added to ``kept`` for later stages."""
        for system in self.systems:
            if system in VARIANTS:
                continue
            keep = system != OURS and bool(
                self.rows & (_LOAD_ROWS | (_KILL_ROWS if system == DLEDGER else frozenset()))
            )
            if not keep and not self.rows & (_IDLE_ROWS | {"startup"}):
                continue
            cluster = self._make(system)
            try:
                self._start(system, cluster)
                if self.rows & _IDLE_ROWS:
                    self._measure_idle(system, cluster)
                if keep and isinstance(cluster, ApacheCluster):
                    kept[system] = cluster
                    if self.rows & _LOAD_ROWS:
                        self._warm(cluster)
                    cluster.freeze()
            finally:
                if system not in kept:
                    cluster.stop()

    def _measure_idle(self, system: str, cluster: Cluster) -> None:
        time.sleep(self.idle_seconds)
        pids = cluster.broker_pids
        before = kernel.cpu_seconds(pids)
        begin = time.monotonic()
        time.sleep(self.idle_seconds)
        busy = (kernel.cpu_seconds(pids) - before) / (time.monotonic() - begin)
        memory = statistics.fmean(kernel.unique_megabytes(pid) for pid in pids)
        self.results.add("idle", system, busy * 100)
        self.results.add("memory", system, memory)
        log_progress(f"{cluster.title}: idle {busy * 100:.1f} % of a core, {memory:.0f} MB per broker")

    def _warm(self, cluster: Cluster) -> None:
        topic = "warm"
        address = cluster.make_topic(topic, _QUEUES)
        log_progress(f"{cluster.title}: {self.warm_seconds:.0f} s of load to warm up")
        for mode, share in (("sends", 0.6), ("batches", 0.15), ("latency", 0.1), ("pull", 0.15)):
            self._generate(mode, cluster, address, topic, seconds=self.warm_seconds * share)

    def _load_stage(self, kept: Mapping[str, ApacheCluster]) -> None:
        self._interleave(self.systems, kept, self._load)

    def _interleave(
        self, systems: Sequence[str], kept: Mapping[str, ApacheCluster], measure: Callable[[str, Cluster, int], None]
    ) -> None:
        """Call `measure` with each system, its running cluster and the round's number, one cluster at a time."""
        for number in range(1, self.rounds + 1):
            # Rotate the order each round, so that no system always runs after the same one.
            order = [systems[(number - 1 + k) % len(systems)] for k in range(len(systems))]
            for system in order:
                log_progress(f"round {number} of {self.rounds}: {system}")
                held = kept.get(system)
                if held is not None:
                    held.thaw()
                    measure(system, held, number)
                    held.freeze()
                    continue
                with self._make(system) as cluster:
                    self._start(system, cluster)
                    measure(system, cluster, number)
                os.sync()  # Otherwise deleting the logs would keep the disk busy in the next measurement.

    def _load(self, system: str, cluster: Cluster, number: int) -> None:
        topic = f"load{number}"
        address = cluster.make_topic(topic, _QUEUES)
        wanted = self.rows
        if wanted & {"sends", "cpu", "pull", "memory_loaded"}:
            found = self._generate("sends", cluster, address, topic, seconds=self.seconds)
            if found is not None and wanted & {"sends", "cpu"}:
                self._record("sends", system, found["per_second"], found)
                self._record("cpu", system, found["broker_us_per_message"], found)
        if wanted & {"latency", "latency99"}:
            found = self._generate("latency", cluster, address, topic, seconds=self.seconds / 2)
            if found is not None:
                self._record("latency", system, found["p50_ms"], found)
                self._record("latency99", system, found["p99_ms"], found)
        if "pull" in wanted:
            found = self._generate("pull", cluster, address, topic, seconds=self.seconds)
            if found is not None:
                self._record("pull", system, found["per_second"], found)
        if "batch" in wanted:
            found = self._generate("batches", cluster, address, topic, seconds=self.seconds)
            if found is not None:
                self._record("batch", system, found["per_second"], found)
        if "memory_loaded" in wanted:
            memory = statistics.fmean(kernel.anonymous_megabytes(pid) for pid in cluster.broker_pids)
            self.results.add("memory_loaded", system, memory)

    def _record(self, row: str, system: str, value: float, found: Mapping[str, Any]) -> None:
        self.results.add(row, system, value, found["generator_cpu"])
        self.results.details.append({"row": row, "system": system, **found})

    def _generate(
        self, mode: str, cluster: Cluster, address: str, topic: str, *, seconds: float
    ) -> dict[str, Any] | None:
        options = ["--address", address, "--topic", topic, "--seconds", str(seconds), *cluster.generator_options]
        options += [f"--client={self.client}"] if self.client and mode in ("sends", "latency") else []
        return self._run_generator("generator", mode, cluster, options)

    def _run_generator(self, module: str, mode: str, cluster: Cluster, options: Sequence[str]) -> dict[str, Any] | None:
        """Run a load generator and return its result. If it fails, add a note and return None."""
        pids = ",".join(str(node.pid) for node in cluster.nodes if node.kind != "namesrv")
        command = [sys.executable, "-m", f"benchmarks.harness.{module}", mode, *options]
        command += ["--broker-name", cluster.broker_name, "--queues", str(_QUEUES)]
        command += [f"--prefault={self.data}"] if self.fills_page_cache else []
        done = subprocess.run([*command, "--pids", pids], capture_output=True, text=True, check=False)
        if done.returncode != 0:
            self.results.note(f"{cluster.title}, {mode}: {done.stderr.strip()[-300:]}")
            return None
        found: dict[str, Any] = json.loads(done.stdout)
        if found["errors"]:
            self.results.note(f"{cluster.title}, {mode}: error responses: {found['errors']}")
        if late := found.get("late_signatures"):
            self.results.note(f"{cluster.title}, {mode}: the generator computed {late:,} signatures under load")
        figure = found.get("per_second", found.get("p50_ms"))
        log_progress(f"{cluster.title}: {mode} {figure:,.2f}, generator {found['generator_cpu'] * 100:.0f} % of a core")
        return found

    def _grpc_stage(self) -> None:
        """Measure the gRPC rows. They have their own DLedger group, so that the proxy affects no other row."""
        systems = [system for system in self.systems if system in (OURS, DLEDGER)]
        if DLEDGER not in systems:
            self._interleave(systems, {}, self._grpc_round)
            return
        # Every thaw causes an election, and only the member that led during the warm-up has compiled a leader's code.
        with ApacheCluster(DLEDGER, data=self.data, leader="n0") as apache:
            apache.start()
            apache.start_proxy()
            self._warm_proxy(apache)
            apache.freeze()
            self._interleave(systems, {DLEDGER: apache}, self._grpc_round)

    def _warm_proxy(self, cluster: ApacheCluster) -> None:
        """Alternate between sending and consuming for `warm_seconds`, then wait until the acks have been processed."""
        log_progress(f"{cluster.title}: {self.warm_seconds:.0f} s of gRPC load to warm up")
        cycles = max(1, round(self.warm_seconds / (2 * _GRPC_WARM_CYCLE_S)))
        for number in range(1, cycles + 1):
            seconds = self.warm_seconds / cycles / 2
            self._grpc_load(cluster, cluster.proxy, f"grpc_warm{number}", seconds, verify=number == cycles)

    def _grpc_round(self, system: str, cluster: Cluster, number: int) -> None:
        if isinstance(cluster, ApacheCluster):
            # Apache does much of the work for an ack later. Verifying keeps that work out of the next measurement.
            results = self._grpc_load(cluster, cluster.proxy, f"grpc{number}", self.seconds, verify=True)
            for suffix in ("", _FOLLOWER):
                self._record_grpc(system, suffix, results)
            return
        leader = cluster.wait_until_healthy()
        follower = next(node for node in cluster.brokers if node != leader)
        for suffix, node in (("", leader), (_FOLLOWER, follower)):
            if self.rows & {f"grpc_sends{suffix}", f"grpc_receive{suffix}"}:
                topic = f"grpc{number}{suffix}"
                results = self._grpc_load(cluster, node.address, topic, self.seconds, verify=number == 1)
                self._record_grpc(system, suffix, results)

    def _record_grpc(self, system: str, suffix: str, results: Mapping[str, Mapping[str, Any] | None]) -> None:
        for mode, found in results.items():
            if found is not None and (row := f"grpc_{mode}{suffix}") in self.rows:
                self._record(row, system, found["per_second"], found)

    def _grpc_load(
        self, cluster: Cluster, address: str, topic: str, seconds: float, *, verify: bool
    ) -> dict[str, dict[str, Any] | None]:
        """Send to a new topic and then consume it, and return the generator's result for each of the two modes.

        :param verify: check afterwards that the acks took effect, and add a note if they did not
        """
        options = ["--address", address, "--topic", topic, "--broker", cluster.make_topic(topic, _QUEUES)]
        results = {"sends": self._run_generator("grpc_generator", "sends", cluster, [*options, f"--seconds={seconds}"])}
        if self.rows & {"grpc_receive", f"grpc_receive{_FOLLOWER}"}:
            options += ["--verify"] if verify else []
            found = results["receive"] = self._run_generator("grpc_generator", "receive", cluster, options)
            if found is not None and verify:
                self._report_acks(cluster, AckCheck(**found["ack_check"]))
        return results

    def _report_acks(self, cluster: Cluster, check: AckCheck) -> None:
        text = (
            f"{cluster.title}: {check.withheld_redelivered} of {check.withheld} messages without an ack and "
            f"{check.others_redelivered} other messages were redelivered within {check.seconds:.0f} s"
        )
        if check.withheld_redelivered == check.withheld and not check.others_redelivered:
            log_progress(text)
        else:
            self.results.note(text)

    def _kill_stage(self, kept: Mapping[str, ApacheCluster]) -> None:
        for system in self.systems:
            if system not in (OURS, DLEDGER):
                continue
            held = kept.get(system)
            if held is not None:
                held.thaw()
                self._kill(system, held)
                held.freeze()
                continue
            with self._make(system) as cluster:
                self._start(system, cluster)
                self._kill(system, cluster)

    def _kill(self, system: str, cluster: Cluster) -> None:
        if "failover" in self.rows:
            self._attempt(cluster, "failover", lambda: self._measure_failover(system, cluster))
        if "failover_client" in self.rows and system == OURS:
            self._attempt(cluster, "failover_client", lambda: self._measure_own_client(system, cluster))
        if "losses" in self.rows:
            self._attempt(cluster, "losses", lambda: self._measure_losses(system, cluster))

    def _attempt(self, cluster: Cluster, what: str, measure: Callable[[], None]) -> None:
        try:
            measure()
        except TimeoutError as error:
            self.results.note(f"{cluster.title}, {what}: {error}")

    def _measure_failover(self, system: str, cluster: Cluster) -> None:
        topic = "failover"
        cluster.make_topic(topic, _QUEUES)
        for _ in range(self.rounds):
            probe = cluster.probe(topic)
            try:
                probe.until_acknowledged(60.0)
                victim = cluster.kill_leader()
                seconds = probe.until_acknowledged(120.0)
            finally:
                probe.close()
            self.results.add("failover", system, seconds)
            log_progress(f"{cluster.title}: next acknowledged send {seconds:.2f} s after kill -9")
            cluster.restart(victim.name)
            cluster.wait_until_healthy()

    def _measure_own_client(self, system: str, cluster: Cluster) -> None:
        topic = "failover"
        cluster.make_topic(topic, _QUEUES)
        for _ in range(self.rounds):
            cluster.wait_until_healthy()
            client = subprocess.Popen(
                [sys.executable, "-m", "benchmarks.harness.own_client", cluster.namesrv, topic],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                preexec_fn=kernel.die_with_parent,
            )
            assert client.stdout is not None
            client.stdout.readline()
            time.sleep(0.5)  # so that the kill interrupts a steady load
            victim = cluster.kill_leader()
            killed_at = time.monotonic()
            time.sleep(5.0)  # the client keeps sending until `communicate` closes its input
            response, _ = client.communicate(timeout=30)
            after = [moment for moment in json.loads(response) if moment > killed_at]
            # A response already in flight may arrive just after the kill, so use the longest gap.
            pauses = [later - earlier for earlier, later in itertools.pairwise([killed_at, *after])]
            if not pauses:
                raise TimeoutError("no send acknowledged within 5 s")
            self.results.add("failover_client", system, max(pauses))
            log_progress(f"{cluster.title}: the Python client resumed {max(pauses):.2f} s after kill -9")
            cluster.restart(victim.name)

    def _measure_losses(self, system: str, cluster: Cluster) -> None:
        found = losses.measure(cluster, messages=self.kill_messages)
        self.results.add("losses", system, found.not_consumable)
        self.results.details.append({"row": "losses", "system": system, **asdict(found)})
        log_progress(
            f"{cluster.title}: {found.not_consumable} of {found.acknowledged} acknowledged messages not consumable, "
            f"{found.consumed_twice} stored twice, pauses "
            + ", ".join(f"{gap:.2f} s" for gap in found.seconds_without_acknowledgement)
        )


def document(comparison: Comparison) -> dict[str, Any]:
    """Return the complete result as a JSON-serializable dictionary."""
    results = comparison.results
    rows = []
    for row in ROWS:
        if row.key not in results.values:
            continue
        medians = {system: results.median(row.key, system) for system in (*row.systems, *results.values[row.key])}
        rows.append(
            {
                "row": row.key,
                "title": row.title,
                "unit": row.unit,
                "values": results.values[row.key],
                "median": medians,
                "ratio_to_dledger": _ratio(medians.get(OURS), medians.get(DLEDGER)),
                "ratio_to_plain": _ratio(medians.get(OURS), medians.get(PLAIN)),
                "reached": _reached(row, medians),
                "generator_cpu": results.generator_cpu.get(row.key, {}),
                "generator_over_limit": _over_limit(results, row.key),
            }
        )
    return {
        **run_metadata(comparison.load_before),
        "settings": {
            "rounds": comparison.rounds,
            "seconds": comparison.seconds,
            "warm_seconds": comparison.warm_seconds,
            "client": comparison.client,
            "apache_heap": HEAP,
            "page_cache_filled": comparison.fills_page_cache,
        },
        "rows": rows,
        "notes": results.notes,
        "details": results.details,
    }


def _ratio(ours: float | None, other: float | None) -> float | None:
    return ours / other if ours is not None and other else None


def _reached(row: Row, medians: Mapping[str, float | None]) -> bool | None:
    ours = medians.get(OURS)
    if ours is None:
        return None
    if row.absolute:
        return ours <= row.goal
    ratio = _ratio(ours, medians.get(DLEDGER))
    if ratio is None:
        return None
    to_plain = _ratio(ours, medians.get(PLAIN))
    if row.goal_to_plain is not None and to_plain is not None and to_plain < row.goal_to_plain:
        return False
    return ratio >= row.goal if row.more_is_better else ratio <= row.goal


def _over_limit(results: Results, row: str) -> list[str]:
    measured = results.generator_cpu.get(row, {})
    return [system for system, values in measured.items() if statistics.median(values) > GENERATOR_LIMIT]


def table(found: Mapping[str, Any]) -> str:
    """Format the result as a Markdown table. ``*`` marks figures for which the generator used over half a core."""
    by_key = {row.key: row for row in ROWS}
    heads = ["what", "Quorate", "Apache DLedger", "Apache plain", "/ DLedger", "/ plain", "goal", "generator CPU"]
    variants = [name for name in VARIANTS if any(name in entry["median"] for entry in found["rows"])]
    heads += [VARIANTS[name] for name in variants]
    lines = ["| " + " | ".join(heads) + " |", "|" + "---|" * len(heads)]
    for entry in found["rows"]:
        row = by_key[entry["row"]]
        figures = []
        for system in SYSTEMS:
            value = entry["median"].get(system)
            mark = "*" if system in entry["generator_over_limit"] else ""
            figures.append("" if value is None else f"{value:,.{row.digits}f}{mark}")
        ratios = []
        for name in ("ratio_to_dledger", "ratio_to_plain"):
            ratio = entry[name]
            ratios.append(
                "" if ratio is None else f"{ratio:.2f} x" if ratio >= 0.1 else f"1/{1 / ratio:.0f}" if ratio else "0"
            )
        verdict = {None: "", True: "yes", False: "no"}[entry["reached"]]
        generators = [
            f"{statistics.median(entry['generator_cpu'][system]):.2f}" if system in entry["generator_cpu"] else "-"
            for system in SYSTEMS
        ]
        goal = _goal(row)
        if row.goal_to_plain is not None and entry["ratio_to_plain"] is not None:
            goal += f", {row.goal_to_plain:g} x plain"
        cells = [f"{row.title}, {row.unit}", *figures, *ratios, f"{goal}: {verdict}", " ".join(generators)]
        cells += [_variant_cell(row, entry["median"], name) for name in variants]
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines)


def _variant_cell(row: Row, medians: Mapping[str, float | None], variant: str) -> str:
    value = medians.get(variant)
    if value is None:
        return ""
    ratio = _ratio(value, medians.get(OURS))
    return f"{value:,.{row.digits}f}" + ("" if ratio is None else f" ({ratio:.2f} x)")


def _goal(row: Row) -> str:
    bound = ">=" if row.more_is_better else "<="
    if row.absolute:
        return f"{bound} {row.goal:g} {row.unit}"
    return f"{bound} {row.goal:g} x" if row.goal >= 0.1 else f"{bound} 1/{1 / row.goal:g}"
