"""The checker of a scenario's `recovery_max`."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from chaos.checkers.verdict import Verdict
from chaos.history import Event, FaultBegan, FaultEnded, Sending, Sent
from chaos.live.latency import LatencyRecovers
from tests.support.simulator import verdict_of

HEALTHY_S = 0.002
FAULT_AT = 5


def verdict_for(latency_at: Callable[[int], float | None], *, lasts: int = 25, failed_from: int = 99) -> Verdict:
    """Check a run with one fault. `latency_at` gives the latency in each of its seconds, or None if nothing is sent."""
    events: list[Event] = [FaultBegan(FAULT_AT, "starve", 0, ("n0",)), FaultEnded(FAULT_AT + lasts, "starve", 0)]
    for message in range((FAULT_AT + lasts) * 4):
        at, second = message / 4 + 0.1, message // 4 - FAULT_AT
        latency = HEALTHY_S if second < 0 else latency_at(second)
        if latency is not None:
            events.append(Sending(at, "ann", message, "orders"))
            events.append(Sent(at + latency, "ann", message, "done" if second < failed_from else "refused"))
    return verdict_of(LatencyRecovers(15, 2), *sorted(events, key=lambda event: event.at))


@pytest.mark.parametrize(
    ("latency_at", "outcome", "says"),
    [
        (lambda second: 0.5 if second < 15 else 0.0039, "valid", "2.0 ms; starve: 3.9 ms, recovered after 15 s"),
        (lambda second: 0.5 if second < 6 or second == 20 else HEALTHY_S, "valid", "recovered after 6 s"),
        (lambda _: 0.0041, "broken", "did not recover. After 15 s it was 4.1 ms, and the scenario allows 2 times"),
        (lambda second: 0.5 if second < 16 else HEALTHY_S, "broken", "starve on n0: the median send recovered only"),
        (lambda second: None if second < 18 else HEALTHY_S, "broken", "recovered only after 18 s"),
        (lambda second: HEALTHY_S if second < 22 else 0.5, "broken", "did not recover"),
    ],
    ids=["in time", "brief disturbance", "too slow", "too late", "stalled producers", "relapse"],
)
def test_the_median_must_recover_in_time_and_stay_there(
    latency_at: Callable[[int], float | None], outcome: str, says: str
) -> None:
    verdict = verdict_for(latency_at)
    assert verdict.outcome == outcome and says in verdict.sentence


def test_sends_that_fail_quickly_are_no_recovery() -> None:
    verdict = verdict_for(lambda _: HEALTHY_S, failed_from=0)
    assert verdict.outcome == "broken" and "it was unacknowledged" in verdict.sentence


def test_a_fault_that_ends_too_soon_shows_nothing() -> None:
    verdict = verdict_for(lambda _: HEALTHY_S, lasts=19)
    assert verdict.outcome == "unknown" and "a fault that lasts 20 s" in verdict.sentence
