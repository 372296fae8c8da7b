"""Compares the throughput, failed sends and outages of two runs of a scenario."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from attrs import frozen

ROWS: Final = (
    ("acknowledged a second", ("per_second",), True),
    ("sends that failed", ("failed",), False),
    ("outage, half are shorter, s", ("outages", "p50"), False),
    ("longest outage, s", ("outages", "max"), False),
)
"""The figures to compare, as (name in the JSON output, key path in summary.json, whether higher is better)."""
LABELS: Final = {
    "acknowledged a second": "acknowledged per second",
    "outage, half are shorter, s": "outage p50, s",
    "longest outage, s": "outage max, s",
}
"""Maps a figure's name in the JSON output, which must stay stable, to the label that is printed for people."""


@frozen
class Row:
    what: str
    before: float | None
    after: float | None
    is_worse: bool


def compare(before: Mapping[str, Any], after: Mapping[str, Any], tolerance: float) -> list[Row]:
    """Compare the summary.json contents of two runs.

    `tolerance` is how much worse a figure may be in `after`, as a fraction of its value in `before`.
    """
    rows = []
    for what, path, more_is_better in ROWS:
        one, other = _at(before, path), _at(after, path)
        is_worse = False
        if one is not None and other is not None:
            loss = one - other if more_is_better else other - one
            is_worse = loss > abs(one) * tolerance
        rows.append(Row(what, one, other, is_worse))
    return rows


def _at(summary: Mapping[str, Any], path: tuple[str, ...]) -> float | None:
    value: Any = summary
    for name in path:
        value = value.get(name) if isinstance(value, Mapping) else None
    return float(value) if isinstance(value, int | float) else None
