"""Compares Quorate with other brokers, or with itself.

    uv run python -m benchmarks.compare                beside NATS JetStream, Kafka and RocketMQ
    uv run python -m benchmarks.compare --consuming    producers and consumers at once, beside NATS
    uv run python -m benchmarks.compare --paired       the cost of Quorate's features, settings and changes

``benchmarks/README.md`` explains the method.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import consuming, paired, systems
from benchmarks.harness import kernel, pairs, slow_sync
from benchmarks.harness.clusters import is_built
from benchmarks.harness.java import ToolMissing
from benchmarks.harness.report import chosen_names, print_comparison
from benchmarks.harness.variants import OURS

_chosen = partial(chosen_names, aliases={"ours": OURS, "ceiling": "cheap-4x256"})


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--paired", action="store_true", help="compare Quorate with itself, in short bursts")
    modes.add_argument("--consuming", action="store_true", help="run producers and consumers at once, for 1 s a round")
    parser.add_argument("--rounds", type=int, help="default: 3, or 9 with --paired")
    parser.add_argument("--seconds", type=float, help="length of each measurement; default: 30, or 0.5 with --paired")
    parser.add_argument("--warm", type=float, help="without --paired, seconds of warm-up for each system; default: 90")
    parser.add_argument(
        "--only",
        default="",
        help=f"comma-separated loads: {', '.join(systems.LOADS)}. With --paired: {', '.join(paired.COMPARISONS)}. "
        f"With --consuming: {', '.join(consuming.LOADS)}",
    )
    parser.add_argument("--systems", help=f"without --paired, any of {', '.join(systems.SYSTEMS)}")
    parser.add_argument(
        "--stolen-max",
        type=float,
        default=systems.STOLEN_PERCENT_MAX,
        help="in the default run, leave out a round in which the hypervisor withheld over this percentage of CPU time",
    )
    parser.add_argument("--baseline", type=Path, help="compare with the Quorate of this checkout")
    parser.add_argument(
        "--sync-delays",
        help="with --paired and --baseline, compare in sync mode with these milliseconds added to each sync, as in "
        f"0,1,5@leader. The nodes are {', '.join(slow_sync.ROLES)}, and --only takes {', '.join(paired.SYNC_LOADS)}",
    )
    parser.add_argument(
        "--quick", action="store_true", help="run one short round as a smoke test; the figures are unreliable"
    )
    parser.add_argument("--json", action="store_true", help="print the whole result as JSON instead of a table")
    parser.add_argument("--out", type=Path, help="also write the JSON to this file")
    parser.add_argument("--chart", type=Path, help="without --paired, write a chart of the send rates to this SVG file")
    parser.add_argument("--data", type=Path, help="parent of the temporary data directories")
    parser.add_argument("--up-option", action="append", default=[], help="extra argument for `quorate up`; repeatable")
    parser.add_argument("--leave-page-cache", action="store_true", help="with --paired, do not prefault the page cache")
    return parser


def _set_lengths(options: argparse.Namespace, quick: Sequence[float], default: Sequence[float]) -> None:
    """Set `rounds`, `seconds` and `warm`: always for a smoke test, and otherwise where they are not given."""
    for name, short, usual in zip(("rounds", "seconds", "warm"), quick, default, strict=True):
        setattr(options, name, short if options.quick else getattr(options, name) or usual)


def _run_systems(
    options: argparse.Namespace, data: Path, parser: argparse.ArgumentParser
) -> tuple[dict[str, Any], str]:
    usual = systems.DEFAULT if options.baseline is None else (OURS, systems.BASELINE)
    chosen = _chosen(options.systems or "", list(systems.SYSTEMS), parser) or usual
    if (systems.BASELINE in chosen) != (options.baseline is not None):
        parser.error("--baseline and the system baseline need each other")
    _set_lengths(options, quick=(1, 2.0, 6.0), default=(3, 30.0, 90.0))
    loads = _chosen(options.only, list(systems.LOADS), parser) or list(systems.LOADS)
    chosen = [name for name in chosen if any(systems.can_take(name, load) for load in loads)]
    if not chosen:
        parser.error("none of these systems can take any of these loads")
    comparison = systems.Comparison(
        loads=loads,
        systems=chosen,
        rounds=options.rounds,
        seconds=options.seconds,
        warm_seconds=options.warm,
        data=data,
        ours_options=options.up_option,
        baseline=options.baseline,
        stolen_percent_max=100 if options.quick else options.stolen_max,
    )
    comparison.run()
    found = comparison.document()
    if options.chart is not None:
        options.chart.write_text(systems.chart(found))
    return found, systems.table(found)


def _run_paired(options: argparse.Namespace, data: Path, parser: argparse.ArgumentParser) -> tuple[dict[str, Any], str]:
    if options.systems or options.chart:
        parser.error("--paired takes neither --systems nor --chart; name the comparisons as in --only sync,signed")
    _set_lengths(options, quick=(1, 0.3, 0.0), default=(9, 0.5, 0.0))
    comparison = paired.PairedRun(
        rounds=options.rounds,
        seconds=options.seconds,
        data=data,
        ours_options=options.up_option,
        fills_page_cache=not (options.quick or options.leave_page_cache),
        baseline=options.baseline,
    )
    if options.sync_delays is not None:
        try:
            comparison.sync_delays = slow_sync.parse_delays(options.sync_delays)
        except ValueError as error:
            parser.error(f"--sync-delays: {error}")
        comparison.sync_loads = _chosen(options.only, list(paired.SYNC_LOADS), parser) or comparison.sync_loads
        chosen = [paired.SLOW_SYNCS]
    else:
        chosen = _chosen(options.only, paired.COMPARISONS, parser)
        chosen += [] if options.baseline is None else [paired.BASELINE]
    comparison.run(chosen or paired.DEFAULT)
    return comparison.document(), pairs.table(comparison.lines)


def _run_consuming(
    options: argparse.Namespace, data: Path, parser: argparse.ArgumentParser
) -> tuple[dict[str, Any], str]:
    if options.chart:
        parser.error("--consuming takes no --chart")
    _set_lengths(options, quick=(1, 0.3, 0.0), default=(3, 1.0, 0.0))
    known = [OURS, systems.NATS] if options.baseline is None else [OURS, systems.BASELINE, systems.NATS]
    chosen = _chosen(options.systems or "", known, parser) or known
    comparison = consuming.ConsumingRun(
        loads=_chosen(options.only, list(consuming.LOADS), parser) or list(consuming.LOADS),
        systems=[name for name in known if name == OURS or name in chosen],
        rounds=options.rounds,
        seconds=options.seconds,
        data=data,
        ours_options=options.up_option,
        baseline=options.baseline,
    )
    comparison.run()
    return comparison.document(), comparison.table()


def main() -> None:
    """Run the comparison and print the result. With ``--out``, also save it as JSON."""
    parser = _parser()
    options = parser.parse_args()
    if options.sync_delays is not None and not (options.paired and options.baseline):
        parser.error("--sync-delays needs --paired and --baseline")
    if options.baseline is not None and not is_built(options.baseline):
        parser.error(f"{options.baseline} has no up-to-date C extension; run `uv sync` there")
    kernel.exit_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="quorate-compare-", dir=options.data) as data:
        try:
            run = _run_consuming if options.consuming else _run_paired if options.paired else _run_systems
            found, table = run(options, Path(data), parser)
        except (ToolMissing, systems.UnequalScheduling) as error:
            print(str(error), file=sys.stderr)
            sys.exit(2)
        except KeyboardInterrupt:
            sys.exit(130)
    print_comparison(found, table, options.json)
    if options.out is not None:
        options.out.write_text(json.dumps(found, indent=1) + "\n")


if __name__ == "__main__":
    main()
