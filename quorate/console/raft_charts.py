"""Computes the shapes that the home page draws: the end of each member's log, and the timeline of a Raft group."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from typing import Final

from attrs import frozen

from quorate.console.raft_state import GroupState
from quorate.console.timeline import Event, Timeline

LOG_CELLS: Final = 32
COMMITTED_CELLS_MIN: Final = 8
"""The scale of the logs is chosen so that the shortest one still shows about this many committed cells."""
LABEL_WIDTH: Final = 7.0
"""The percentage of a chart's width that the label of an election needs."""


@frozen
class LogTails:
    """The newest part of a Raft group's log, as LOG_CELLS cells of `entries_per_cell` entries."""

    entries_per_cell: int
    cells: Mapping[str, tuple[int, int]]
    """For each member's name, the cells at which its committed part and its whole log end."""


def log_tails(group: GroupState) -> LogTails:
    """Draw all members' logs on one scale. A part that is not empty always gets a cell, however coarse the scale is."""
    logs = {
        member.name: (min(member.commit_index, member.last_index), member.last_index)
        for member in group.members
        if member.commit_index is not None and member.last_index is not None
    }
    newest = max((last for _, last in logs.values()), default=0)
    oldest = min((committed for committed, _ in logs.values()), default=0)
    scale = max(1, math.ceil((newest - oldest) / (LOG_CELLS - COMMITTED_CELLS_MIN)))
    origin = max(0, newest - LOG_CELLS * scale)
    cells = {}
    for name, (committed, last) in logs.items():
        end = (last - origin) // scale if last < newest else math.ceil((last - origin) / scale)
        cells[name] = (end if committed == last else max(0, min(end - 1, (committed - origin) // scale)), end)
    return LogTails(scale, cells)


@frozen
class Chart:
    """A timeline over a window that ends now. Coordinates are percentages, from the left and from the top."""

    top: int
    """The rate at the upper edge of the throughput chart."""
    lines: Sequence[Sequence[tuple[float, float]]]
    """The throughput, as one line for each period in which it is known."""
    lanes: Mapping[str, Sequence[tuple[float, float, str]]]
    """For each member's name, the position, width and state of each of its spans."""
    elections: Sequence[tuple[float, Event, bool]]
    """The position of each election, and whether there is room for its label."""


def chart_of(timeline: Timeline, now: float, window_s: int) -> Chart:
    """Lay out the last `window_s` seconds of a timeline."""
    start = now - window_s

    def x_of(at: float) -> float:
        return round(100 * max(0.0, at - start) / window_s, 2)

    samples = [sample for sample in timeline.samples if sample.at >= start]
    top = round_up(sample.stored or 0 for sample in samples)
    lines = [
        [(x_of(sample.at), round(100 - 100 * (sample.stored or 0) / top, 1)) for sample in run]
        for is_known, run in groupby(samples, lambda sample: sample.stored is not None)
        if is_known
    ]
    lanes = {
        name: [
            (x_of(span.start), round(x_of(span.end) - x_of(span.start), 2), span.state)
            for span in spans
            if span.end > start
        ]
        for name, spans in timeline.spans.items()
    }
    elections, free_until = [], math.inf
    for event in reversed(timeline.events):
        if event.kind == "election" and event.at >= start:
            x = x_of(event.at)
            has_label = LABEL_WIDTH <= x <= free_until
            elections.append((x, event, has_label))
            if has_label:
                free_until = x - LABEL_WIDTH
    return Chart(top, lines, lanes, elections)


def round_up(rates: Iterable[float]) -> int:
    """Return a round number, at least 10, that leaves some room above all `rates`."""
    wanted = max(10.0, 1.2 * max(rates, default=0))
    magnitude: int = 10 ** int(math.log10(wanted))
    return next(step * magnitude for step in (1, 2, 4, 6, 8, 10) if step * magnitude >= wanted)
