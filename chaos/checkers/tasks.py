"""Checks that each task of a work queue is accounted for, whichever consumer groups come and go."""

from __future__ import annotations

from typing import ClassVar

from chaos.checkers.verdict import Checker, Verdict
from chaos.history import (
    Acknowledging,
    DeadLettered,
    Deployed,
    Discarded,
    Ended,
    Event,
    Expired,
    Received,
    Sending,
    Sent,
)


class TasksAccounted(Checker):
    """Checks that a stored task is acknowledged, a dead letter, discarded by an operator, or reported as expired.

    A task that is still waiting passes by being delivered, so the run must end with a consumer for every tag.

    Once a member with a new filter has received a task, no report excuses a later task that this filter matches. So a
    run with a deployment must not let a full disk delete tasks.
    """

    name: ClassVar[str] = "tasks"

    def __init__(self, topic: str) -> None:
        super().__init__()
        self._topic = topic
        self._open: dict[int, Sending | Sent] = {}
        self._expired: dict[str, int] = {}
        self._deployed: dict[str, tuple[str, ...]] = {}
        self._wanted_tags: tuple[str, ...] = ()
        self._wanted: set[int] = set()
        self._finished = 0
        self._has_ended = False

    def feed(self, event: Event) -> None:
        match event:
            case Sending(topic=self._topic):
                self._open[event.message] = event
                if event.tag in self._wanted_tags:
                    self._wanted.add(event.message)
            case Deployed():
                self._deployed[event.by] = event.tags
            case Received() if event.by in self._deployed:
                self._wanted_tags = self._deployed.pop(event.by)
            case Sent(outcome="done") if event.message in self._open:
                self._open[event.message] = event
            case Sent():
                self._open.pop(event.message, None)
            case Acknowledging() | DeadLettered():
                self._finished += self._open.pop(event.message, None) is not None
            case Discarded():
                self._open.clear()
            case Expired():
                self._expired[event.by] = self._expired.get(event.by, 0) + event.count
            case Ended():
                self._has_ended = True
            case _:
                pass

    def _problem(self) -> str | None:
        if lost := self._wanted & self._open.keys():
            return f"{len(lost)} tasks that the new filter matches are unfinished; the first is message {min(lost)}"
        reported = max(self._expired.values(), default=0)  # each member counts for itself
        if len(self._open) <= reported:
            return None
        return (
            f"{len(self._open)} tasks are neither acknowledged nor dead letters, and {reported} were reported as "
            f"expired; the first is message {next(iter(self._open))}"
        )

    def awaited(self) -> str | None:
        return self._problem() or (None if self._has_ended else "the operator has not finished")

    def finish(self) -> Verdict:
        if (problem := self._problem()) is not None:
            self.fail(problem, next(iter(self._open.values())))
        sentence = f"{self._finished} tasks were finished, and none is unaccounted for"
        return self.verdict(sentence, {"finished": self._finished}, has_evidence=bool(self._finished))
