"""Compares Quorate with other brokers in one run.

    uv run python -m benchmarks.compare                                 against Apache RocketMQ
    uv run --group benchmarks python -m benchmarks.compare --paired     against NATS JetStream, Kafka and itself

``docs/reference/benchmarks.md`` explains both methods.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks import against_apache, losses, paired
from benchmarks.harness import kernel, pairs
from benchmarks.harness.clusters import is_built
from benchmarks.harness.java import ToolMissing
from benchmarks.harness.report import print_comparison
from benchmarks.harness.stock_sends import stock_sends
from benchmarks.harness.variants import VARIANTS

_ROWS = [row.key for row in against_apache.ROWS]
_SYSTEMS = [*against_apache.SYSTEMS, *VARIANTS]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--paired", action="store_true", help="alternate short measurements on clusters that stay up")
    parser.add_argument("--rounds", type=int, help="default: 3, or 9 with --paired")
    parser.add_argument("--seconds", type=float, help="length of each measurement; default: 8, or 0.5 with --paired")
    parser.add_argument("--warm", type=float, help="seconds of warm-up for Apache (180), or at most for Kafka (150)")
    parser.add_argument(
        "--only",
        default="",
        help=f"comma-separated rows, or grpc for all gRPC rows: {', '.join(_ROWS)}. "
        f"With --paired, comparisons: {', '.join(paired.COMPARISONS)}",
    )
    parser.add_argument("--systems", help="without --paired, any of " + ", ".join(_SYSTEMS))
    parser.add_argument("--baseline", type=Path, help="with --paired, compare with the Quorate of this checkout")
    parser.add_argument("--client", choices=list(stock_sends()), help="send this client's frames to Apache or NATS")
    parser.add_argument(
        "--quick", action="store_true", help="run one short round as a smoke test; the figures are unreliable"
    )
    parser.add_argument("--json", action="store_true", help="print the whole result as JSON instead of a table")
    parser.add_argument("--out", type=Path, help="also write the JSON to this file")
    parser.add_argument("--data", type=Path, help="parent of the temporary data directories")
    parser.add_argument("--up-option", action="append", default=[], help="extra argument for `quorate up`; repeatable")
    parser.add_argument(
        "--leave-page-cache", action="store_true", help="do not prefault the page cache before measuring"
    )
    return parser


def _chosen(text: str, known: Sequence[str], parser: argparse.ArgumentParser) -> list[str]:
    words = [word.strip() for word in text.split(",") if word.strip()]
    for word in words:
        if word not in known:
            parser.error(f"{word!r} is not one of {', '.join(known)}")
    return words


def _set_lengths(options: argparse.Namespace, quick: Sequence[float], default: Sequence[float]) -> None:
    """Set `rounds`, `seconds` and `warm`: always for a smoke test, and otherwise where they are not given."""
    for name, short, usual in zip(("rounds", "seconds", "warm"), quick, default, strict=True):
        setattr(options, name, short if options.quick else getattr(options, name) or usual)


def _run_against_apache(
    options: argparse.Namespace, data: Path, parser: argparse.ArgumentParser
) -> tuple[dict[str, Any], str]:
    if options.baseline is not None:
        parser.error("--baseline needs --paired")
    rows = _chosen(options.only, [*_ROWS, "grpc"], parser) or _ROWS
    _set_lengths(options, quick=(1, 2.0, 8.0), default=(3, 8.0, 180.0))
    comparison = against_apache.Comparison(
        rows=frozenset(rows) | (against_apache.GRPC_ROWS if "grpc" in rows else frozenset()),
        systems=_chosen(options.systems or "", _SYSTEMS, parser) or against_apache.SYSTEMS,
        rounds=options.rounds,
        seconds=options.seconds,
        warm_seconds=options.warm,
        idle_seconds=4.0 if options.quick else 15.0,
        kill_messages=800 if options.quick else losses.MESSAGES,
        data=data,
        ours_options=options.up_option,
        fills_page_cache=not (options.quick or options.leave_page_cache),
        client=options.client,
    )
    comparison.run()
    found = against_apache.document(comparison)
    return found, against_apache.table(found)


def _run_paired(options: argparse.Namespace, data: Path, parser: argparse.ArgumentParser) -> tuple[dict[str, Any], str]:
    if options.systems:
        parser.error("--paired does not take --systems; name the comparisons with --only, as in --only nats,signed")
    chosen: Sequence[str] = _chosen(options.only, paired.COMPARISONS, parser)
    if options.baseline is not None:
        if not is_built(options.baseline):
            parser.error(f"{options.baseline} has no up-to-date C extension; run `uv sync` there")
        chosen = [*chosen, paired.BASELINE]
    _set_lengths(options, quick=(1, 0.3, 8.0), default=(9, 0.5, 150.0))
    comparison = paired.PairedRun(
        rounds=options.rounds,
        seconds=options.seconds,
        warm_seconds=options.warm,
        idle_seconds=2.0 if options.quick else 10.0,
        data=data,
        ours_options=options.up_option,
        fills_page_cache=not (options.quick or options.leave_page_cache),
        client=options.client,
        baseline=options.baseline,
    )
    comparison.run(chosen or paired.DEFAULT)
    return comparison.document(), pairs.table(comparison.lines)


def main() -> None:
    """Run the comparison and print the result. With ``--out``, also save it as JSON."""
    parser = _parser()
    options = parser.parse_args()
    kernel.exit_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="quorate-compare-", dir=options.data) as data:
        try:
            found, table = (_run_paired if options.paired else _run_against_apache)(options, Path(data), parser)
        except ToolMissing as error:
            print(str(error), file=sys.stderr)
            sys.exit(2)
    print_comparison(found, table, options.json)
    if options.out is not None:
        options.out.write_text(json.dumps(found, indent=1) + "\n")


if __name__ == "__main__":
    main()
