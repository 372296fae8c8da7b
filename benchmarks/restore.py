"""Measures how long a backup takes to restore, and the restored node to rebuild its indexes.

    uv run python -m benchmarks.restore [--messages 1000000,10000000] [--rounds 3] [--backups DIR] [--json]

For each number, a broker without replicas stores that many messages of 100 bytes with a key each, all in one queue. It
is backed up twice: with the messages in segments, and after compaction has moved them to retained files. This process
then restores each backup and runs a node on it, until that node leads. The rounds of the two backups take turns, and
the result has the medians, except that the longest step is the maximum.

A step is one run of a task between two yields to the event loop. Its time is the CPU time of the loop's thread.

The run needs 20 GiB of free disk space. The data is deleted at the end, except for `--backups`.
"""

from __future__ import annotations

import argparse
import math
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import trio

from benchmarks.compaction import compact_kept, store_kept
from benchmarks.harness.clusters import QuorateCluster, config_text
from benchmarks.harness.report import common_parser, log_progress, print_and_exit
from broker.node import BrokerNode
from dledger.store.format import Format
from dledger.tools.backup import restore_folder
from quorate.runtime.real import real_env
from tests.support.broker.memory import node_config
from tests.support.env import wait_until

FORMS = "segments", "retained"
SEGMENT_BYTES = 16 << 20
"""The last segments are never compacted. With the default size, their garbage would outweigh a million messages."""
PER_SECOND_MIN, GROWTH_MAX, STEP_MS_MAX = 500_000, 1.2, 50
"""`GROWTH_MAX` limits the time per message of the largest backup, relative to the smallest."""


class LongestStep(trio.abc.Instrument):
    """Records the most CPU time that a task has used without yielding."""

    seconds, _began = 0.0, math.inf

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._began = time.thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self.seconds = max(self.seconds, time.thread_time() - self._began)


class SingleBroker(QuorateCluster):
    replicas = 1

    def back_up(self, folder: Path) -> None:
        command = [sys.executable, "-m", "quorate", "backup", str(folder), "--data", str(self.data)]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def back_up_both_forms(folder: Path, messages: int) -> None:
    folder.mkdir(parents=True)
    config = folder / "cluster.toml"
    with_three_nodes = config_text(f"segment_bytes = {SEGMENT_BYTES}")
    config.write_text("[[group.node]]".join(with_three_nodes.split("[[group.node]]")[:2]))
    with SingleBroker(data=folder, options=[f"--config={config}"]) as cluster:
        cluster.start()
        store_kept(cluster.make_topic("kept", 1), messages, 1)
        cluster.back_up(folder / "segments")
        compact_kept(cluster)
        cluster.back_up(folder / "retained")


async def restore(backup: Path, folder: str, count: int) -> dict[str, float]:
    env, steps = real_env(), LongestStep()
    listener, peer_listener = [await env.net.listen("127.0.0.1", 0) for _ in range(2)]
    config = node_config(folder, listener.address, {"n0": peer_listener.address}, segment_bytes=SEGMENT_BYTES)
    group = config.group
    identity = Format(
        cluster=group.cluster,
        cluster_uuid=group.effective_cluster_uuid,
        group=group.group,
        group_uuid=group.group_uuid,
        node_id=group.node_id,
        segment_bytes=group.segment_bytes,
    )
    os.sync()
    began, cpu_began = time.perf_counter(), time.process_time()
    restore_folder(env, f"{backup}/groups/{group.group}", group.data_dir, identity)
    restored, cpu_restored = time.perf_counter(), time.process_time()
    node = BrokerNode(env, config, listener=listener, peer_listener=peer_listener)
    trio.lowlevel.add_instrument(steps)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.run)
        await wait_until(lambda: node.group.is_ready_leader, limit=3600, what="the rebuild")
        figures = {
            "restore_s": restored - began,
            "restore_cpu_s": cpu_restored - cpu_began,
            "rebuild_s": time.perf_counter() - restored,
            "rebuild_cpu_s": time.process_time() - cpu_restored,
            "step_ms": steps.seconds * 1000,
        }
        low, high = node.state.queues.offsets_of("kept", 0)
        if low or high < count:
            raise RuntimeError(f"{backup} gave the offsets {low} to {high}, for {count} messages")
        nursery.cancel_scope.cancel()
    return {**figures, "messages": high}


def measure(options: argparse.Namespace, messages: int) -> dict[str, dict[str, float]]:
    rounds: dict[str, list[dict[str, float]]] = {form: [] for form in FORMS}
    with tempfile.TemporaryDirectory(prefix="quorate-bench-", dir=options.folder) as folder:
        backups = Path(options.backups or folder, str(messages))
        if not backups.exists():
            back_up_both_forms(backups, messages)
        for form in FORMS * options.rounds:
            with tempfile.TemporaryDirectory(dir=folder) as node:
                rounds[form].append(trio.run(restore, backups / form, node, messages))
            log_progress(f"{form}: {rounds[form][-1]}")
    return {
        form: {name: (max if name == "step_ms" else median)([each[name] for each in rows]) for name in rows[0]}
        for form, rows in rounds.items()
    }


def _rate(figures: dict[str, float], clock: str) -> float:
    return figures["messages"] / (figures[f"restore_{clock}"] + figures[f"rebuild_{clock}"])


def report(sizes: list[dict[str, dict[str, float]]]) -> tuple[list[str], list[str]]:
    """Return the result as lines of text, and the goals that were missed."""
    rows: list[tuple[str, bool]] = []
    for clock, label in (("s", "wall time"), ("cpu_s", "CPU time")):
        for size in sizes:
            for form, each in size.items():
                text = f"restore {each[f'restore_{clock}']:.2f} s, rebuild {each[f'rebuild_{clock}']:.2f} s"
                rate, least = _rate(each, clock), max(PER_SECOND_MIN, _rate(size["segments"], clock))
                text = f"{label}, {each['messages']:,.0f} messages, {form}: {text}, {rate:,.0f} messages/s"
                rows.append((text, form == "segments" or rate >= least))
        growth = _rate(sizes[0]["retained"], clock) / _rate(sizes[-1]["retained"], clock)
        rows.append((f"{label} per retained message, largest to smallest: {growth:.2f} x", growth <= GROWTH_MAX))
    for form in FORMS:
        step_ms = max(size[form]["step_ms"] for size in sizes)
        rows.append((f"longest step, {form}: {step_ms:.0f} ms", step_ms <= STEP_MS_MAX))
    return [text for text, _is_met in rows], [text for text, is_met in rows if not is_met]


def main() -> None:
    """Run the benchmark on new brokers. Exit with 1 if a goal is missed."""
    parser = common_parser(__doc__)
    parser.add_argument("--messages", default="1000000,10000000", help="the sizes of the backups, in ascending order")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--backups", type=Path, help="keep the backups in this directory, and use those that it has")
    options = parser.parse_args()
    found: dict[str, Any] = {"sizes": [measure(options, int(each)) for each in options.messages.split(",")]}
    lines, found["missed"] = report(found["sizes"])
    print_and_exit(found, lines, options.json)


if __name__ == "__main__":
    main()
