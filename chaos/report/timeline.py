"""Collects the data for the report's charts from a run's events: node states, faults, and load per time slice."""

from __future__ import annotations

from typing import Final

from attrs import define, field, frozen

from chaos.history import (
    Event,
    Evidence,
    FaultBegan,
    FaultEnded,
    FaultsBegin,
    GroupSeen,
    Judging,
    NodeChanged,
    ProgramChanged,
    RoleSeen,
    Sending,
    Sent,
)
from chaos.report.recoveries import Recoveries, Recovery

SLICE_S: Final = 0.5
SLICES_MAX: Final = 600
"""The maximum number of time intervals in a chart. In a longer run, neighbouring intervals are merged."""


@frozen
class StateSpan:
    """A period during which a node's state and term did not change."""

    begin: float
    end: float
    state: str
    """One of leader, follower, candidate, starting, up and down."""
    term: int


@frozen
class ProgramLog:
    """The output of one copy of a program."""

    name: str
    exits: int
    """How often it has exited by itself."""
    path: str
    tail: str


@define
class ShownFault:
    kind: str
    targets: tuple[str, ...]
    begin: float
    end: float | None = None
    evidence: list[str] = field(factory=list)


@define
class Slice:
    """The counts and latencies of the sends in one short interval of a run. Each interval is a point in the charts."""

    at: float
    acknowledged: int = 0
    failed: int = 0
    latencies: list[float] = field(factory=list)
    """The latency of each acknowledged send. `close` reduces them to p50, p99 and max."""
    median: float | None = None
    p99: float | None = None
    longest: float | None = None

    def close(self) -> None:
        if self.latencies:
            ordered = sorted(self.latencies)
            self.median, self.longest = ordered[len(ordered) // 2], ordered[-1]
            self.p99 = ordered[int(len(ordered) * 0.99)]
            self.latencies = []


class Timeline:
    """Builds the chart data from the events of a run. The events must be passed in chronological order."""

    def __init__(self) -> None:
        self.nodes: dict[str, list[StateSpan]] = {}
        self.faults: dict[int, ShownFault] = {}
        self.slices: list[Slice] = []
        self.logs: list[ProgramLog] = []
        self.lags: dict[str, list[GroupSeen]] = {}
        """The samples of each of the application's groups."""
        self.steps: list[Judging] = []
        self.began = 0.0
        """The time of the first send. The charts omit the cluster's startup before it."""
        self.ended = 0.0
        self.origin = 0.0
        """The time at which the fault phase began. All times that users see count from it."""
        self._now: dict[str, tuple[float, str, int]] = {}
        self._sending: dict[int, float] = {}
        self._recoveries = Recoveries()

    @property
    def recoveries(self) -> list[Recovery]:
        return self._recoveries.found

    def feed(self, event: Event) -> None:
        self._recoveries.feed(event)
        match event:
            case Sending():
                self._sending[event.message] = event.at
                self.began = self.began or event.at
            case Sent():
                self._sent(event)
            case RoleSeen():
                self._enter(event.by, event.at, event.role.removeprefix("pre_"), event.term)
            case NodeChanged():
                self._changed(event)
            case ProgramChanged():
                self._enter(event.by, event.at, event.state, 0)
            case GroupSeen():
                samples = self.lags.setdefault(event.by, [])
                samples.append(event)
                if len(samples) > 2 * SLICES_MAX:
                    samples[:] = [
                        max(samples[at : at + 2], key=lambda each: each.lag) for at in range(0, len(samples), 2)
                    ]
            case Judging():
                self.steps.append(event)
            case FaultsBegin():
                self.origin = event.at
            case FaultBegan():
                self.faults[event.number] = ShownFault(event.by, event.targets, event.at)
            case FaultEnded():
                self.faults[event.number].end = event.at
            case Evidence():
                self.faults[event.number].evidence.append(event.what if event.is_there else f"NO EFFECT: {event.what}")
            case _:
                pass

    def spans_until(self, at: float) -> dict[str, list[StateSpan]]:
        """Return the states of each node during a run that is not finished. The current state lasts until `at`."""
        return {
            node: [*self.nodes[node], StateSpan(since, max(since, at), state, term)]
            for node, (since, state, term) in self._now.items()
        }

    def finish(self) -> None:
        """Complete the chart data. Call this after the last event of the run."""
        self.nodes = self.spans_until(self.ended)
        if self.slices:
            self.slices[-1].close()
        while len(self.slices) > SLICES_MAX:
            self.slices = [_joined(self.slices[at : at + 2]) for at in range(0, len(self.slices), 2)]

    def _sent(self, event: Sent) -> None:
        begun = self._sending.pop(event.message, None)
        self.ended = max(self.ended, event.at)
        while not self.slices or event.at >= self.slices[-1].at + SLICE_S:
            if self.slices:
                self.slices[-1].close()
            self.slices.append(Slice(self.slices[-1].at + SLICE_S if self.slices else event.at // SLICE_S * SLICE_S))
        now = self.slices[-1]
        if event.outcome != "done":
            now.failed += 1
        elif begun is not None:
            now.acknowledged += 1
            now.latencies.append(event.at - begun)

    def _changed(self, event: NodeChanged) -> None:
        if event.what in ("killed", "exited"):
            self._enter(event.by, event.at, "down", 0)
        elif event.what == "started":
            self._enter(event.by, event.at, "starting", 0)
        elif event.what == "ready" and self._now.get(event.by, (0.0, "", 0))[1] == "starting":
            self._enter(event.by, event.at, "follower" if event.by.rpartition("-")[2].startswith("n") else "up", 0)

    def _enter(self, node: str, at: float, state: str, term: int) -> None:
        spans = self.nodes.setdefault(node, [])
        if node in self._now:
            since, before, former_term = self._now[node]
            if (before, former_term) == (state, term):
                return
            spans.append(StateSpan(since, at, before, former_term))
        self._now[node] = at, state, term


def _joined(slices: list[Slice]) -> Slice:
    def highest(values: list[float | None]) -> float | None:
        return max((value for value in values if value is not None), default=None)

    return Slice(
        slices[0].at,
        sum(each.acknowledged for each in slices),
        sum(each.failed for each in slices),
        [],
        highest([each.median for each in slices]),
        highest([each.p99 for each in slices]),
        highest([each.longest for each in slices]),
    )
