"""Runs a cluster at full load for several minutes, then repeatedly kills the leader under that load.

    uv run python -m benchmarks.full_load [--minutes 10] [--kills 5] [--window 256] [--folder DIR] [--json]

The load is the same as in `benchmarks.compare`: 4 connections, each with 256 sends of 1 KiB in flight. Retention limits
each broker's log to 2 GiB. Every two seconds the program samples the replication lag and, until the first kill, each
broker's anonymous memory. Each new leader runs at full load for a few seconds before it is killed. Failover time runs
from the signal to the first acknowledgement by another node, as seen by Quorate's Python client.

The run needs 10 GiB of free disk space. The data directory is deleted at the end.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import time
from typing import Any

import trio
from attrs import Factory, define

import quorate
from benchmarks.harness.clusters import QuorateCluster, with_group_settings
from benchmarks.harness.kernel import anonymous_megabytes
from benchmarks.harness.report import common_parser, percentile, print_and_exit
from benchmarks.harness.workload import (
    MIB,
    SEND_WITHIN_S,
    Broker,
    ClusterDirectory,
    background_senders,
    full_load,
    time_to_first_acknowledgement,
    wait_until_healthy,
)

LOG_BYTES = 2048 * MIB
SAMPLE_INTERVAL_S = 2.0
LOADED_FOR_S = 10.0
"""Duration of the load before each kill except the first, which follows `--minutes` of load."""
BEHIND_MAX = 64 * MIB
KILL_P50_S = 0.2
GROWTH_MAX = 0.05


@define
class Samples:
    """Periodic samples of replication lag and broker memory."""

    behind: list[int] = Factory(list)
    """The lag of the slowest follower in bytes, for each sample."""
    own_mb: dict[str, list[float]] = Factory(dict)
    """The anonymous memory of each broker in MB, for each sample."""
    terms: set[tuple[int, str]] = Factory(set)
    """The Raft terms that were seen, each with the number of kills before it."""

    def sample_memory(self, brokers: list[Broker]) -> None:
        for broker in brokers:
            if broker.pid is not None:
                self.own_mb.setdefault(broker.name, []).append(anonymous_megabytes(broker.pid))

    async def sample_lag(self, client: quorate.Client, leader: Broker, kills: int) -> None:
        """Record the largest follower lag that the leader reports. Unacknowledged bytes count as lag."""
        info = await client.admin.broker_info(leader.address, timeout=SEND_WITHIN_S)
        self.behind.append(max((peer["lag"] for peer in json.loads(info["raftPeers"]).values()), default=0))
        self.terms.add((kills, info["raftTerm"]))


async def _measure(folder: ClusterDirectory, namesrv: str, options: argparse.Namespace) -> dict[str, Any]:
    sampled = Samples()
    seconds: list[float] = []
    async with background_senders(namesrv, SEND_WITHIN_S) as (client, load):
        for number in range(options.kills):
            leader = await wait_until_healthy(folder, client)
            until = time.monotonic() + (LOADED_FOR_S if number else options.minutes * 60)
            with full_load(leader, options.window, until - time.monotonic() + 60) as generator:
                while time.monotonic() < until:
                    await trio.sleep(SAMPLE_INTERVAL_S)
                    if generator.poll() is not None:
                        raise RuntimeError(
                            f"the load generator for {leader.name} exited early with {generator.returncode}"
                        )
                    await sampled.sample_lag(client, leader, number)
                    if not number:
                        sampled.sample_memory(folder.brokers())
                assert leader.pid is not None
                os.kill(leader.pid, signal.SIGKILL)
                seconds.append(await time_to_first_acknowledgement(load, time.monotonic(), leader.address))
        await wait_until_healthy(folder, client)
    elections = len(sampled.terms) - len({kills for kills, _term in sampled.terms})
    return {"kills_s": seconds, "behind": sampled.behind, "own_mb": sampled.own_mb, "elections": elections}


def _tenths(samples: list[float]) -> tuple[float, float]:
    """Return the medians of the second and the last tenth of the samples. The first tenth is warm-up."""
    each = max(1, len(samples) // 10)
    return percentile(samples[each : 2 * each] or samples, 50), percentile(samples[-each:], 50)


def report(found: dict[str, Any]) -> list[str]:
    """Format the result as lines of text."""
    kills, behind = found["kills_s"], found["behind"]
    lines = [
        f"leader killed under full load -> first acknowledgement: p50 {percentile(kills, 50):.3f} s, max"
        f" {max(kills):.3f} s, of {len(kills)} (goal: p50 <= {KILL_P50_S:g} s)",
        f"lag of the slowest follower: p50 {percentile(behind, 50) / MIB:.0f} MiB, max {max(behind) / MIB:.0f} MiB, in"
        f" {len(behind)} samples (goal: <= {BEHIND_MAX // MIB} MiB)",
        f"elections without a kill: {found['elections']} (goal: 0)",
    ]
    for name, samples in found["own_mb"].items():
        before, after = _tenths(samples)
        lines.append(f"{name}: anonymous memory {before:.0f} -> {after:.0f} MB before the first kill")
    return lines


def missed(found: dict[str, Any]) -> list[str]:
    """Return a description of each goal that was missed."""
    problems = []
    if percentile(found["kills_s"], 50) > KILL_P50_S:
        problems.append(f"kill: p50 {percentile(found['kills_s'], 50):.3f} s")
    if max(found["behind"]) > BEHIND_MAX:
        problems.append(f"a follower was {max(found['behind']) // MIB} MiB behind")
    if found["elections"]:
        problems.append(f"{found['elections']} elections without a kill")
    for name, samples in found["own_mb"].items():
        before, after = _tenths(samples)
        if after > before * (1 + GROWTH_MAX):
            problems.append(f"{name}: memory grew from {before:.0f} to {after:.0f} MB")
    return problems


def main() -> None:
    """Run the benchmark on a new cluster. Exit with 1 if a goal is missed."""
    parser = common_parser(__doc__)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--kills", type=int, default=5)
    parser.add_argument("--window", type=int, default=256, help="sends in flight on each of the 4 connections")
    options = parser.parse_args()
    with (
        with_group_settings(f"retention_bytes = {LOG_BYTES}") as config,
        QuorateCluster(data=options.folder, options=[config]) as cluster,
    ):
        cluster.start()
        found = trio.run(_measure, ClusterDirectory(cluster.data), cluster.namesrv, options)
    found["missed"] = missed(found)
    print_and_exit(found, report(found), options.json)


if __name__ == "__main__":
    main()
