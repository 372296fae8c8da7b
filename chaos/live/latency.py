"""Checks that the median send latency recovers while a fault is still active.

Producers that wait for a response send less, so a median over all sends would hide a stall. The checker therefore takes
the median of each second, and then the median of a few seconds, which tolerates a brief disturbance of the host.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left
from statistics import median_high
from typing import ClassVar, Final

from chaos.checkers.verdict import Checker, Verdict
from chaos.history import Event, FaultBegan, FaultEnded, Sending, Sent

WINDOW_S: Final = 5


class LatencyRecovers(Checker):
    """Compares the latency during each fault with the healthy latency, which is that before the first fault."""

    name: ClassVar[str] = "latency"

    def __init__(self, within_s: float, factor: float) -> None:
        super().__init__()
        self._within_s = within_s
        self._factor = factor
        self._begun = array("d")
        self._latencies = array("f")
        """The latency of each send in `_begun`. It is infinite unless the send was acknowledged."""
        self._in_flight: dict[int, int] = {}
        """The index in both arrays, by message number."""
        self._faults: dict[int, FaultBegan] = {}
        self._ended: dict[int, float] = {}

    def feed(self, event: Event) -> None:
        match event:
            case Sending():
                self._in_flight[event.message] = len(self._begun)
                self._begun.append(event.at)
                self._latencies.append(math.inf)
            case Sent():
                index = self._in_flight.pop(event.message, None)
                if index is not None and event.outcome == "done":
                    self._latencies[index] = event.at - self._begun[index]
            case FaultBegan():
                self._faults[event.number] = event
            case FaultEnded():
                self._ended[event.number] = event.at
            case _:
                pass

    def finish(self) -> Verdict:
        healthy = self._median(0.0, min((fault.at for fault in self._faults.values()), default=0.0))
        needed_s = math.ceil(self._within_s) + WINDOW_S
        faults = [fault for number, fault in self._faults.items() if self._ended[number] - fault.at >= needed_s]
        if not faults or healthy == math.inf:
            reason = f"this needs acknowledged sends before the first fault, and a fault that lasts {needed_s} s"
            return Verdict(self.name, "unknown", reason)
        slowest: dict[str, tuple[int, float]] = {}
        for fault in faults:
            seconds = range(int(self._ended[fault.number] - fault.at))
            medians = [self._median(fault.at + second, fault.at + second + 1) for second in seconds]
            after = _recovered_after(medians, healthy * self._factor)
            late = median_high(medians[needed_s - WINDOW_S :])
            if after is None or after > self._within_s:
                self.fail(
                    f"{fault.by} on {', '.join(fault.targets)}: the median send "
                    f"{'did not recover' if after is None else f'recovered only after {after} s'}. "
                    f"After {self._within_s:g} s it was {_ms(late)}, and the scenario allows "
                    f"{self._factor:g} times the healthy {_ms(healthy)}",
                    fault,
                )
            else:
                slowest[fault.by] = max((after, late), slowest.get(fault.by, (0, 0.0)))
        parts = [f"{kind}: {_ms(late)}, recovered after {after} s" for kind, (after, late) in slowest.items()]
        numbers = {f"{kind}_recovery_s": float(after) for kind, (after, _) in slowest.items()}
        numbers |= {f"{kind}_median_s": round(late, 6) for kind, (_, late) in slowest.items()}
        sentence = "; ".join([f"the healthy median send took {_ms(healthy)}", *parts])
        return self.verdict(sentence, {"healthy_median_s": round(healthy, 6), **numbers}, has_evidence=True)

    def _median(self, begin: float, end: float) -> float:
        """Return the median latency of the sends that began in a period, or infinity if none did."""
        return median_high(
            self._latencies[bisect_left(self._begun, begin) : bisect_left(self._begun, end)] or [math.inf]
        )


def _recovered_after(medians: list[float], limit: float) -> int | None:
    """Return the first second that is within `limit`, and after which every window is too, or None."""
    after = None
    for second in reversed(range(len(medians) - WINDOW_S + 1)):
        if median_high(medians[second : second + WINDOW_S]) > limit:
            break
        if medians[second] <= limit:
            after = second
    return after


def _ms(seconds: float) -> str:
    return "unacknowledged" if seconds == math.inf else f"{seconds * 1000:.1f} ms"
