"""Drains a backlog under asyncio with each of Quorate's ways of consuming, with aiokafka and with nats-py.

    uv run --group benchmarks python -m benchmarks.drain
    uv run --group benchmarks python -m benchmarks.drain --baseline ../before

Each system has three nodes and one backlog, which every measurement reads in a new process and as a new group. The exit
code is 1 if a goal is missed. ``benchmarks/README.md`` has the method. The data takes under 1 GB.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import os
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from attrs import evolve, frozen

from benchmarks.harness import drain_round, kernel
from benchmarks.harness.client_round import QUEUES, Round, create_kafka_topic
from benchmarks.harness.clusters import QuorateCluster, is_built, python_of
from benchmarks.harness.java import ToolMissing
from benchmarks.harness.kafka import KafkaCluster
from benchmarks.harness.nats import NatsCluster
from benchmarks.harness.report import commit_of, common_parser, log_progress, print_and_exit, run_metadata

KAFKA, NATS, SLOW = "aiokafka", "nats-py", "key-slow"
TITLES = {
    KAFKA: "aiokafka, which commits offsets",
    NATS: "nats-py, which acknowledges each message",
    "key": '`subscribe(order_by="key")`',
    "key-handler": '`subscribe(order_by="key")` with `run_handler`',
    "pull": "pull",
    "pull-handler": 'pull with `run_handler(order_by="key")`',
    "orderly": "orderly pull",
    "pop": "POP",
    "orderly-pop": "orderly POP",
    SLOW: '`subscribe(order_by="key")`: one queue, 64 keys, a handler of 50 ms',
}
BASELINE_MODES = ("key", "key-handler", "pull", "pull-handler", "orderly", "pop", "orderly-pop")
"""The modes that a baseline runs. Order by key needs one of 0.6.0 or later."""
BASELINE = "baseline "
KEYS = 1000
SLOW_KEYS = 64
SLOW_GOAL = 1000
BASELINE_GOAL = 0.9
_LIMIT_S = 120.0

Results = dict[str, list[dict[str, float]]]
"""The result of each round, by mode. The name of a baseline's mode starts with `BASELINE`."""


class RoundFailed(Exception):
    """A client failed, or did not finish in time."""


@frozen
class Topic:
    address: str
    messages: int
    name: str = "backlog"
    keys: int = KEYS
    queues: int = QUEUES

    def run(self, program: str, python: Path = Path(sys.executable)) -> dict[str, float]:
        """Run a program of `drain_round` on this topic. Raises RoundFailed."""
        command = [str(python), "-I", drain_round.__file__, program, f"--address={self.address}"]
        command += [f"--topic={self.name}", f"--messages={self.messages}", f"--keys={self.keys}"]
        command += [f"--queues={self.queues}"]
        try:
            done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=_LIMIT_S)
        except subprocess.TimeoutExpired:
            raise RoundFailed(f"{program} did not finish within {_LIMIT_S:.0f} s") from None
        if done.returncode != 0:
            raise RoundFailed(f"{program} failed: {done.stderr[-1500:]}")
        return dict(json.loads(done.stdout))


def start_and_fill(stack: ExitStack, modes: Sequence[str], messages: int, data: Path | None) -> dict[str, Topic]:
    """Start the clusters that `modes` need, and return the filled topic of each mode."""
    ours = stack.enter_context(QuorateCluster(data=data))
    ours.start()
    ours.wait_until_healthy()
    backlog = Topic(ours.namesrv, messages)
    backlog.run("fill-quorate")
    topics = dict.fromkeys(modes, backlog)
    if SLOW in modes:
        topics[SLOW] = evolve(backlog, name="slow", messages=messages // 10, keys=SLOW_KEYS, queues=1)
        topics[SLOW].run("fill-quorate")
    if NATS in modes:
        topics[NATS] = Topic(stack.enter_context(NatsCluster(data)).addresses, messages)
        topics[NATS].run("fill-nats")
    if KAFKA in modes:
        kafka = topics[KAFKA] = Topic(stack.enter_context(KafkaCluster(data)).addresses, messages)
        logging.getLogger("aiokafka").setLevel(logging.CRITICAL)  # it logs each attempt while the nodes start
        asyncio.run(create_kafka_topic(Round(kafka.address, kafka.name, messages, [], "")))
        for program in ("fill-kafka", KAFKA, KAFKA):  # the readers warm up the JVMs
            kafka.run(program)
    os.sync()
    return topics


def measure(topics: Mapping[str, Topic], rounds: int, baseline: Path | None) -> Results:
    """Measure every mode in each round. Every other round runs backwards, and a baseline is next to its mode."""
    names = []
    for mode in topics:
        names += [mode, BASELINE + mode] if baseline and mode in BASELINE_MODES else [mode]
    results: Results = {name: [] for name in names}
    for number in range(rounds):
        for name in reversed(names) if number % 2 else names:
            mode = name.removeprefix(BASELINE)
            python = python_of(baseline) if baseline and name != mode else Path(sys.executable)
            results[name].append(result := topics[mode].run(mode, python))
            log_progress(f"round {number + 1}, {name}: {result['per_second']:,.0f}/s")
    return results


def row_of(mode: str, results: Results) -> dict[str, Any]:
    """Return a mode's medians. A ratio is the median of the rounds' ratios, or None if there is nothing to compare."""

    def ratio_to(other: str) -> float | None:
        if other not in results or mode == SLOW:
            return None
        pairs = zip(results[mode], results[other], strict=True)
        return statistics.median(ours["per_second"] / theirs["per_second"] for ours, theirs in pairs)

    return {
        "mode": mode,
        **{name: statistics.median(each[name] for each in results[mode]) for name in ("per_second", "client_us")},
        "out_of_order": sum(each["out_of_order"] for each in results[mode]),
        "ratios": {"nats": ratio_to(NATS), "kafka": ratio_to(KAFKA), "baseline": ratio_to(BASELINE + mode)},
    }


def missed_goals(row: Mapping[str, Any]) -> list[str]:
    mode, ratios = row["mode"], row["ratios"]
    is_missed = {
        "is slower than nats-py": mode.startswith("key") and (ratios["nats"] or 1) < 1,
        f"has less than {BASELINE_GOAL} of the baseline's rate": (ratios["baseline"] or 1) < BASELINE_GOAL,
        f"handles fewer than {SLOW_GOAL:,} messages a second": mode == SLOW and row["per_second"] < SLOW_GOAL,
        "handled messages out of order": mode not in (KAFKA, NATS, "pull", "pop") and row["out_of_order"],
    }
    return [f"{mode} {text}" for text, missed in is_missed.items() if missed]


def table(rows: Sequence[Mapping[str, Any]]) -> list[str]:
    lines = ["| consumer | messages/s | client CPU, µs | x nats-py | x aiokafka | x baseline |", "|" + "---|" * 6]
    for row in rows:
        cells = [TITLES[row["mode"]], f"{row['per_second']:,.0f}", f"{row['client_us']:.0f}"]
        cells += ["" if ratio is None else f"{ratio:.2f}" for ratio in row["ratios"].values()]
        lines.append(f"| {' | '.join(cells)} |")
    return lines


def _parse_options() -> argparse.Namespace:
    parser = common_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--messages", type=int, default=50_000, help=f"the backlog; {SLOW} has a tenth of it")
    parser.add_argument("--only", type=lambda text: text.split(","), default=list(TITLES), help=", ".join(TITLES))
    parser.add_argument("--baseline", type=Path, help="a checkout whose client runs the older modes too")
    options = parser.parse_args()
    if unknown := set(options.only) - set(TITLES):
        parser.error(f"{', '.join(unknown)}: not one of {', '.join(TITLES)}")
    if options.rounds < 1 or options.messages < KEYS:
        parser.error(f"give at least one round and {KEYS} messages")
    if options.baseline and not is_built(options.baseline):
        parser.error(f"{options.baseline} is not built; run `uv sync` there")
    return options


def main() -> None:
    options = _parse_options()
    kernel.exit_on_sigterm()
    load_before = os.getloadavg()[0]
    try:
        with ExitStack() as stack:
            topics = start_and_fill(stack, options.only, options.messages, options.folder)
            results = measure(topics, options.rounds, options.baseline)
    except (ToolMissing, RoundFailed) as error:
        print(error, file=sys.stderr)
        sys.exit(2)
    rows = [row_of(mode, results) for mode in topics]
    found = {
        **run_metadata(load_before),
        "settings": {"messages": options.messages, "baseline": options.baseline and commit_of(options.baseline)},
        "rows": rows,
        "rounds": results,
        "missed": [goal for row in rows for goal in missed_goals(row)],
    }
    print_and_exit(found, table(rows), options.json)


if __name__ == "__main__":
    main()
