"""The checkers of committed offsets and of orderly consumers, on short histories."""

from __future__ import annotations

import pytest

from chaos.checkers.hand_overs import OneWorkerPerQueue
from chaos.checkers.offsets import OffsetsKept
from chaos.history import Acknowledged, Acknowledging, Event, Outcome, Received, Removed
from tests.support.simulator import verdict_of


def got(offset: int, by: str = "ann") -> Received:
    return Received(1.0, by, offset, "G", "T", 0, offset)


def done(offset: int, by: str = "ann", outcome: Outcome = "done") -> tuple[Event, ...]:
    return Acknowledging(1.1, by, offset, "G"), Acknowledged(1.2, by, offset, "G", outcome)


GONE = Removed(1.3, "all", 1)
RETRIED = Acknowledged(1.001, "ann", 0, "G", "done", is_retried=True)
LATE = got(0), *done(0, outcome="unknown"), got(1), got(2), got(3), *done(3)
"""A history in which the commit of offset 1 may still take effect after that of offset 4."""


@pytest.mark.parametrize(
    ("events", "says"),
    [
        ((got(0), got(1), *done(1), got(2), got(3), *done(3)), "none of 2 committed offsets went back; 0 messages"),
        ((got(0), *done(0), got(1), *done(1, outcome="unknown"), got(1)), "went back; 1 messages were redelivered"),
        ((got(0), got(1), *done(1), got(1)), "offset 1 of queue 0 is redelivered after commit 1"),
        ((got(0), *done(0), got(2)), "queue 0 gives offset 2 after offset 0"),
        ((got(0), *done(0), GONE, got(2)), "none of 1 committed offsets went back"),
        ((got(0), *done(0, outcome="unknown"), got(1), *done(1), got(1)), "went back; 1 messages were redelivered"),
        ((got(0), RETRIED, got(1), *done(1), got(1)), "went back; 1 messages were redelivered"),
        ((got(0), *done(0), got(1), *done(1), got(1)), "offset 1 of queue 0 is redelivered after commit 1"),
        ((*LATE, GONE, got(2), got(3)), "went back; 2 messages were redelivered"),
        ((*LATE, got(2)), "offset 2 of queue 0 is redelivered after commit 3"),
        ((*LATE, GONE, got(3)), "offset 3 of queue 0 is redelivered after commit 3"),
        ((got(0), got(1), got(2), *done(2), GONE, got(2)), "offset 2 of queue 0 is redelivered after commit 2"),
    ],
)
def test_a_committed_offset_stays(events: tuple[Event, ...], says: str) -> None:
    verdict = verdict_of(OffsetsKept("G"), *events)
    assert says in verdict.sentence
    assert (verdict.outcome == "valid") == says.startswith(("none", "went"))


@pytest.mark.parametrize(
    ("events", "says"),
    [
        ((got(0), *done(0), got(1), *done(1), got(1, "bob"), *done(1, "bob")), "queues changed owner 1 times"),
        ((got(0), got(1, "bob")), "bob gets a message of queue 0 while ann works on one"),
        ((got(0), *done(0), got(0)), "ann gets offset 0 of queue 0 after 0"),
        ((got(0), *done(0), got(2, "bob")), "queue 0 gives offset 2 after offset 0"),
        ((got(0), *done(0), GONE, got(2, "bob")), "queues changed owner 1 times"),
        ((got(0), *done(0), Received(9.0, "ann", 0, "G", "T", 0, 0)), "queues changed owner 0 times"),
    ],
)
def test_one_consumer_works_on_a_queue(events: tuple[Event, ...], says: str) -> None:
    verdict = verdict_of(OneWorkerPerQueue("G"), *events)
    assert says in verdict.sentence
    assert (verdict.outcome == "valid") == says.startswith("queues")


def test_a_run_without_commits_proves_nothing() -> None:
    assert verdict_of(OffsetsKept("G"), got(0)).outcome == verdict_of(OneWorkerPerQueue("G")).outcome == "unknown"
