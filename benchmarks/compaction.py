"""Measures what compaction costs sends, and what ten million retained messages cost a cluster.

    uv run python -m benchmarks.compaction [--only cost|retained] [--rounds 8] [--messages 10000000] [--json]

`cost` runs two clusters under the same load of 1 KiB sends to 20 topics, whose messages expire after a second. In one
cluster, a topic keeps its 5 % of the traffic, so the log must be compacted. The other only deletes whole segments.
They take turns, and each is suspended while the other is measured. The rate is that of 4 x 256 sends in flight. The
latency is that of one send at a time, beside 20,000 others a second.

`retained` stores small messages, and then more than as many bytes of others, which it purges. Once every node has
compacted the log, it restarts the cluster, and reads the oldest messages with 32 a pull.

The run needs 30 GiB of free disk space. The data is deleted at the end.
"""

from __future__ import annotations

import argparse
import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from statistics import median
from typing import Any

from benchmarks.harness import generator, kernel, wire
from benchmarks.harness.clusters import QuorateCluster, with_group_settings
from benchmarks.harness.pairs import Figures, alternate
from benchmarks.harness.report import common_parser, log_progress, print_and_exit
from benchmarks.paired import SUSPENDABLE
from quorate.blocking import connect

TOPICS = [f"topic{number:02d}" for number in range(20)]
ONE_SECOND_H, ONE_YEAR_H = 0.0003, 8760
LOG_BYTES = 6 << 30
"""A limit that is never reached. It keeps compaction from sparing a minute of this load for deduplication."""
WARM_S, RATE_S, LATENCY_S = 12.0, 5.0, 3.0
BESIDE_PER_S = 20_000
RATE_MIN, P99_MAX, GROWTH_MB_MAX, RESTART_S_MAX, PULLS_PER_S_MIN = 0.9, 2.0, 50, 5.0, 20_000


def _retained_bytes(cluster: QuorateCluster) -> list[int]:
    folders = (cluster.data / node.name / "raft" / "retained" for node in cluster.brokers)
    return [sum(path.stat().st_size for path in folder.glob("*-*")) for folder in folders]


def _suspended_load(cluster: QuorateCluster, kept_hours: float, pool: ProcessPoolExecutor) -> Callable[[], Figures]:
    """Start and warm up `cluster`, suspend it, and return the function that measures it once."""
    cluster.start()
    address, pids = cluster.wait_until_healthy().address, [node.pid for node in cluster.nodes]
    with connect(cluster.namesrv) as mq:
        for topic in TOPICS:
            hours = kept_hours if topic == TOPICS[0] else ONE_SECOND_H
            mq.admin.create_topic(topic, queues=1, attributes={"reserve.time": hours})
    send = partial(generator.run_sends, topics=TOPICS, queues=1, warm=0.2, pids=cluster.broker_pids)
    send(address, "", seconds=WARM_S)

    def suspend() -> None:
        kernel.signal_all(pids, signal.SIGSTOP)
        os.sync()

    def measure() -> Figures:
        kernel.signal_all(pids, signal.SIGCONT)
        # A leader that was suspended during a sync takes its disk for stalled, and hands over when it has work.
        send(cluster.wait_until_healthy().address, "", seconds=0.3)
        address = cluster.wait_until_healthy().address
        full = send(address, "", seconds=RATE_S)
        beside = pool.submit(send, address, "", seconds=LATENCY_S, window=8, rate=BESIDE_PER_S)
        lone = generator.run_latency(address, TOPICS[1], queues=1, warm=0.2, seconds=LATENCY_S)
        if errors := full.errors | lone.errors | beside.result().errors:
            raise RuntimeError(f"sends failed: {errors}")
        suspend()
        return {"per_second": full.per_second, "cpu_us": full.broker_us_per_message, "p99_ms": lone.p99_ms}

    suspend()
    return measure


def cost(options: argparse.Namespace) -> dict[str, Any]:
    with ExitStack() as stack:
        config = stack.enter_context(with_group_settings(f"{SUSPENDABLE}\nretention_bytes = {LOG_BYTES}"))
        pool = stack.enter_context(ProcessPoolExecutor(1))
        clusters, loads = [], []
        for hours in (ONE_YEAR_H, ONE_SECOND_H):
            clusters.append(stack.enter_context(QuorateCluster(data=options.folder, options=[config])))
            loads.append(_suspended_load(clusters[-1], hours, pool))
            stack.callback(kernel.signal_all, [node.pid for node in clusters[-1].nodes], signal.SIGCONT)
        pairs = alternate(loads[0], loads[1], options.rounds)
        found: dict[str, Any] = {"retained_bytes": [min(_retained_bytes(each)) for each in clusters]}
    for name in pairs[0][0]:
        ratios = sorted(compacting[name] / trimming[name] for compacting, trimming in pairs)
        sides = [median(pair[side][name] for pair in pairs) for side in (0, 1)]
        found[name] = {"compacting": sides[0], "trimming": sides[1], "ratio": median(ratios), "ratios": ratios}
    return found


def store_kept(address: str, messages: int, queues: int) -> int:
    """Send at least `messages` small messages to the topic "kept", and return their number."""
    send = partial(generator.run_sends, address, "kept", queues=queues, size=100, warm=0.0, seconds=messages / 4e6)
    count = 0
    while count < messages:
        count += send(batch=generator.BATCH_MESSAGES, window=generator.BATCH_FRAMES).messages
    log_progress(f"stored {count:,} messages")
    return count


def compact_kept(cluster: QuorateCluster) -> float:
    """Have the log compacted, by writing and purging more than it holds. Return the seconds from the purge on."""
    address = cluster.make_topic("other", 8)
    with connect(cluster.namesrv) as mq:

        def end() -> int:
            return int(mq.admin.broker_info(address)["raftCommittedPosition"])

        kept_end = end()
        while end() < 2 * kept_end + (640 << 20):
            generator.run_sends(address, "other", size=64 << 10, window=8, warm=0.0, seconds=1.0)
        mq.admin.purge_topic("other")
    segments = cluster.data.glob("*/raft/log/*")
    old = [path for path in segments if path.name.isdigit() and int(path.name) < kept_end]
    began = time.perf_counter()
    wire.wait_until(lambda: not any(path.exists() for path in old) or None, 1800.0, "compaction", pause=1.0)
    return time.perf_counter() - began


def retained(options: argparse.Namespace) -> dict[str, Any]:
    with QuorateCluster(data=options.folder) as cluster:
        cluster.start()
        address = cluster.make_topic("kept", 8)
        empty_mb = max(map(kernel.anonymous_megabytes, cluster.broker_pids))
        found = {"messages": store_kept(address, options.messages, 8), "compaction_s": compact_kept(cluster)}
        found["retained_bytes"], found["restart_s"] = min(_retained_bytes(cluster)), cluster.start_again()
        pulled = generator.run_pull(cluster.wait_until_healthy().address, "kept", seconds=8.0)
        growth_mb = max(map(kernel.anonymous_megabytes, cluster.broker_pids)) - empty_mb
        return {**found, "pulls_per_second": pulled.per_second, "growth_mb": growth_mb}


def report(found: dict[str, Any]) -> tuple[list[str], list[str]]:
    """Return the result as lines of text, and the goals that were missed."""
    rows: list[tuple[str, bool]] = []
    if each := found.get("cost"):
        goals = {"per_second": each["per_second"]["ratio"] >= RATE_MIN, "p99_ms": each["p99_ms"]["ratio"] <= P99_MAX}
        for name in ("per_second", "cpu_us", "p99_ms"):
            one = each[name]
            text = f"{one['compacting']:,.1f} against {one['trimming']:,.1f}, {one['ratio']:.2f} x"
            rows.append((f"{name}: {text} ({one['ratios'][0]:.2f} to {one['ratios'][-1]:.2f})", goals.get(name, True)))
        kept, other = each["retained_bytes"]
        rows.append((f"retained: {kept >> 20} MiB against {other >> 20} MiB", kept > 4 * other))
    if each := found.get("retained"):
        rows += [
            (f"{each['messages']:,} messages in {each['retained_bytes'] >> 20} MiB", True),
            (f"compacted {each['compaction_s']:.0f} s after the purge", True),
            (f"restart of the cluster: {each['restart_s']:.1f} s", each["restart_s"] < RESTART_S_MAX),
            (f"pulls: {each['pulls_per_second']:,.0f} messages/s", each["pulls_per_second"] >= PULLS_PER_S_MIN),
            (f"memory of a broker: {each['growth_mb']:.0f} MB more than empty", each["growth_mb"] < GROWTH_MB_MAX),
        ]
    return [text for text, _is_met in rows], [text for text, is_met in rows if not is_met]


def main() -> None:
    """Run the benchmark on new clusters. Exit with 1 if a goal is missed."""
    parts = {"cost": cost, "retained": retained}
    parser = common_parser(__doc__)
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--messages", type=int, default=10_000_000)
    options = parser.parse_args()
    found: dict[str, Any] = {name: run(options) for name, run in parts.items() if options.only in (None, name)}
    lines, found["missed"] = report(found)
    print_and_exit(found, lines, options.json)


if __name__ == "__main__":
    main()
