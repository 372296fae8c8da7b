"""Paired measurements: the order in which they are taken, their statistics, and their table.

The speed of a shared host drifts more within a minute than most of the compared loads differ. Two short measurements
that directly follow each other see nearly the same speed, so their ratio is far more stable than either of them.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from attrs import frozen

Figures = Mapping[str, Any]
"""The result of one measurement, as a load generator reports it."""
Pair = tuple[Figures, Figures]
"""The results of the subject and of its baseline in one round."""

GENERATOR_LIMIT = 0.5
"""CPU usage of the generator, in cores, above which a figure is marked: the brokers could have used that CPU."""


@frozen
class Figure:
    """One field of a measurement's result, and how to print it."""

    field: str
    unit: str
    digits: int
    more_is_better: bool = False


RATE = Figure("per_second", "messages/s", 0, more_is_better=True)
CPU = Figure("broker_us_per_message", "us of CPU per message", 1)
LATENCY = Figure("p50_ms", "ms at p50", 3)
TAIL_LATENCY = Figure("p99_ms", "ms at p99", 3)
IDLE = Figure("percent", "% of a core", 1)
SECONDS = Figure("seconds", "s", 2)


def rotate(loads: Sequence[Callable[[], Figures]], rounds: int) -> list[list[Figures]]:
    """Measure all loads in each round, and return the results of each load.

    The loads take turns to go first, which cancels a steady drift. An additional first round warms them up, and is
    discarded.
    """
    results: list[list[Figures]] = [[] for _ in loads]
    for number in range(rounds + 1):
        for turn in range(len(loads)):
            at = (number - 1 + turn) % len(loads)
            results[at].append(loads[at]())
    return [found[1:] for found in results]


def alternate(subject: Callable[[], Figures], baseline: Callable[[], Figures], rounds: int) -> list[Pair]:
    """Like `rotate` for two loads, but return the results of each round."""
    return list(zip(*rotate([subject, baseline], rounds), strict=True))


@frozen
class Line:
    """One line of the result: a figure of the subject, compared round by round with that of a baseline.

    :ivar goal: the bound for the ratio to the baseline or, without a baseline, for the figure itself
    :ivar baseline: one result for each result of the subject, or none
    :ivar rounds_per_start: the number of rounds after which the clusters were replaced, if they were
    """

    title: str
    figure: Figure
    goal: float | None
    subject: Sequence[Figures]
    baseline: Sequence[Figures] = ()
    rounds_per_start: int | None = None

    @property
    def scores(self) -> list[float]:
        """For each round, the value that the goal applies to."""
        field = self.figure.field
        if not self.baseline:
            return [found[field] for found in self.subject]
        return [ours[field] / other[field] for ours, other in zip(self.subject, self.baseline, strict=True)]

    @property
    def median(self) -> float:
        return statistics.median(self.scores)

    @property
    def quartiles(self) -> tuple[float, float]:
        """The bounds of the middle half of the scores."""
        if len(self.subject) == 1:
            return self.median, self.median
        low, _, high = statistics.quantiles(self.scores, method="inclusive")
        return low, high

    @property
    def range_of_starts(self) -> tuple[float, float] | None:
        """The lowest and the highest median of the rounds of one start, or None if the clusters were started once."""
        scores, size = self.scores, self.rounds_per_start
        if size is None or len(scores) <= size:
            return None
        medians = [statistics.median(scores[first : first + size]) for first in range(0, len(scores), size)]
        return min(medians), max(medians)

    @property
    def verdict(self) -> str:
        """Whether the median meets the goal. The verdict is marked as close if the quartiles disagree about it."""
        goal = self.goal
        if goal is None:
            return ""
        median, low, high = (
            score >= goal if self.figure.more_is_better else score <= goal for score in (self.median, *self.quartiles)
        )
        return ("met" if median else "MISSED") + ("" if low == high else " (close)")

    def document(self) -> dict[str, Any]:
        """Return the line and all of its measurements as a JSON-serializable dictionary."""
        return {
            "title": self.title,
            "unit": self.figure.unit,
            "median": self.median,
            "quartiles": self.quartiles,
            "range_of_starts": self.range_of_starts,
            "goal": self.goal,
            "verdict": self.verdict,
            "subject": self.subject,
            "baseline": self.baseline,
        }

    def cells(self) -> list[str]:
        """Return the line's cells in `table`."""
        unit = "x" if self.baseline else self.figure.unit
        bound = ">=" if self.figure.more_is_better else "<="
        return [
            f"{self.title}, {self.figure.unit}",
            self._cell(self.subject),
            self._cell(self.baseline),
            f"{self.median:.2f} {unit}",
            "{:.2f} to {:.2f}".format(*self.quartiles),
            "" if self.range_of_starts is None else "{:.2f} to {:.2f}".format(*self.range_of_starts),
            "" if self.goal is None else f"{bound} {self.goal:g} {unit}",
            self.verdict,
        ]

    def _cell(self, results: Sequence[Figures]) -> str:
        if not results:
            return ""
        value = statistics.median(found[self.figure.field] for found in results)
        generator = statistics.median(found.get("generator_cpu", 0.0) for found in results)
        return f"{value:,.{self.figure.digits}f}" + ("*" if self.figure is RATE and generator > GENERATOR_LIMIT else "")


def table(lines: Sequence[Line]) -> str:
    """Format the lines as a Markdown table. ``*`` marks rates for which the generator used over half a core."""
    heads = ["what", "measured", "baseline", "median of rounds", "quartiles", "medians of starts", "goal", "verdict"]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (heads, ["---"] * len(heads), *map(Line.cells, lines)))
