"""Records the rates and the lag of the topics and consumer groups whose pages a viewer has opened.

Brokers report only current figures, and the console has no key of its own, so a history begins with the first visit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from attrs import define, evolve, field

from quorate import _limits as limits
from quorate.console.page import Rejected, Visit
from quorate.console.raft_charts import round_up
from quorate.errors import QuorateError
from quorate.remoting.errors import BodyError

KEPT_S: Final = 900
SAMPLE_EVERY_S: Final = 10
SAMPLE_WITHIN_S: Final = 5.0

Figures = tuple[float | None, float | None, float | None]
"""The messages a second that arrive, those that are consumed, and the lag. None is unknown."""
_UNKNOWN: Final[Figures] = None, None, None


class Sample(NamedTuple):
    at_ms: int
    figures: Figures


@define
class _Series:
    viewed_at: float = 0.0
    samples: deque[Sample] = field(factory=lambda: deque(maxlen=KEPT_S // SAMPLE_EVERY_S + 1))

    def add(self, visit: Visit, figures: Figures) -> None:
        """Record the figures, or a gap if they lack a Raft group."""
        self.samples.append(Sample(visit.env.clock.wall_ms(), _UNKNOWN if visit.unavailable else figures))


class Histories:
    """One viewer's histories. Get the instance with `Viewer.state`."""

    def __init__(self) -> None:
        self._series: dict[Hashable, _Series] = {}

    def of(
        self, visit: Visit, key: Hashable, now: Figures, load: Callable[[Visit], Awaitable[Figures]]
    ) -> list[Sample]:
        """Return the samples of `key`, oldest first. A new history begins with `now`, and continues with `load`."""
        series = self._series.pop(key, None)
        if series is None:
            series = _Series()
            series.add(visit, now)
            visit.console.run_once("history", self._record, visit, key, series, load)
        series.viewed_at, self._series[key] = visit.env.clock.monotonic(), series
        if len(self._series) > limits.CONSOLE_HISTORIES:
            del self._series[next(iter(self._series))]
        return list(series.samples)

    async def _record(
        self, first: Visit, key: Hashable, series: _Series, load: Callable[[Visit], Awaitable[Figures]]
    ) -> None:
        """Take samples until the series is evicted, its page is no longer viewed, or the viewer logs out."""
        clock, viewer = first.env.clock, first.viewer
        try:
            while True:
                await clock.sleep(SAMPLE_EVERY_S)
                is_viewed = clock.monotonic() < min(series.viewed_at, viewer.visited_at) + KEPT_S
                if not is_viewed or self._series.get(key) is not series:
                    return
                figures = _UNKNOWN
                async with viewer.connected() as client:
                    visit = evolve(first, client=client, unavailable={}, is_update=True, memory={})
                    with clock.move_on_after(SAMPLE_WITHIN_S), suppress(QuorateError, BodyError, Rejected):
                        figures = await load(visit)
                series.add(visit, figures)
        finally:
            if self._series.get(key) is series:
                del self._series[key]


def top_of(samples: list[Sample], indexes: Iterable[int]) -> int:
    """Return the value at the upper edge of a chart of some of the figures."""
    return round_up(sample.figures[index] or 0 for index in indexes for sample in samples)


def line_of(samples: list[Sample], index: int, top: float, now_ms: int) -> str:
    """Return the SVG path of one of the figures in a box of 100 by 100. Unknown values leave gaps."""
    steps, is_drawing = [], False
    for at_ms, figures in samples:
        value, x = figures[index], 100 - (now_ms - at_ms) / (KEPT_S * 10)
        if value is not None and x >= 0:
            steps.append(f"{'L' if is_drawing else 'M'}{x:.1f} {100 - 100 * value / top:.1f}h0")
        is_drawing = value is not None and x >= 0
    return "".join(steps)
