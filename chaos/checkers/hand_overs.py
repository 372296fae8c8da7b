"""Checks that only one orderly consumer works on a queue at a time, and that no message is skipped."""

from __future__ import annotations

from typing import ClassVar, Final

from chaos.checkers.readers import Queue, SequentialReadChecker
from chaos.checkers.verdict import Verdict
from chaos.history import Acknowledging, Event, Received

TAKEN_AGAIN_S: Final = 1.0
"""A consumer may receive a message again if this long has passed since its previous message from that queue.

In that time it may have lost the queue to a rebalance and regained it.
"""


class OneWorkerPerQueue(SequentialReadChecker):
    """Checks that a consumer receives the messages of a queue in order, one at a time.

    A consumer that takes over the queue may receive the last few messages again, but only after the previous consumer
    has stopped.
    """

    name: ClassVar[str] = "hand-overs"

    def __init__(self, group: str) -> None:
        super().__init__(group)
        self._at_work: dict[Queue, Received] = {}
        self._queue_of: dict[int, Queue] = {}
        """The queue of each message that is being processed."""
        self._last: dict[Queue, Received] = {}
        self._hand_overs = 0
        self._received = 0

    def feed(self, event: Event) -> None:
        match event:
            case Received(group=self._group):
                self._begins(event)
            case Acknowledging(group=self._group):
                queue = self._queue_of.pop(event.message, None)
                if queue is not None and self._at_work[queue].by == event.by:
                    del self._at_work[queue]
            case _:
                super().feed(event)

    def _begins(self, event: Received) -> None:
        queue = event.topic, event.queue
        other, last = self._at_work.get(queue), self._last.get(queue)
        if other is not None:
            self.fail(f"{event.by} gets a message of queue {event.queue} while {other.by} works on one", other, event)
            self._queue_of.pop(other.message, None)
        self.reads_on(event)
        if last is not None and last.by != event.by:
            self._hand_overs += 1
        elif last is not None and event.offset <= last.offset and event.at < last.at + TAKEN_AGAIN_S:
            self.fail(f"{event.by} gets offset {event.offset} of queue {event.queue} after {last.offset}", last, event)
        self._at_work[queue] = self._last[queue] = event
        self._queue_of[event.message] = queue
        self._received += 1

    def finish(self) -> Verdict:
        sentence = f"{self._received:,} messages arrived in order; queues changed owner {self._hand_overs} times"
        numbers: dict[str, float] = {"received": self._received, "hand-overs": self._hand_overs}
        return self.verdict(sentence, numbers, has_evidence=self._received > 0)
