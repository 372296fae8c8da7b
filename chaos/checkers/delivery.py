"""Checks that every message reaches a consumer group, whatever kind of consumer the group has."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from typing import ClassVar, Final

from attrs import define

from chaos.checkers.column import EMPTY, Column
from chaos.checkers.verdict import Checker, Verdict
from chaos.history import (
    Acknowledged,
    Acknowledging,
    Configured,
    DeadLettered,
    Event,
    Expired,
    Failed,
    Hidden,
    Interrupted,
    Joined,
    LagSeen,
    Limited,
    Overfull,
    Purged,
    Purging,
    Received,
    Removed,
    Resent,
    Rewound,
    Sending,
    Sent,
    Settled,
    Subscribed,
    Unsubscribed,
)
from quorate.remoting.codes import RETRY_TOPIC_PREFIX

BURSTS_S: Final = 3.0
"""How many seconds' worth of its rate a group may be ahead. Every broker that starts allows a new burst."""


@define(eq=False)
class _Open:
    """A message that no consumer has acknowledged yet."""

    event: Event
    """The latest event about the message."""
    since: int
    """The number of the most recently sent message at the time of `event`. Messages are numbered in send order."""
    is_stored: bool = False
    ending: tuple[str, ...] = ()
    """The consumers whose acknowledgement is in flight."""


class Delivery(Checker):
    """Checks that a consumer group receives every stored message that matches its filter, until it is finished.

    A message is finished once a consumer has acknowledged it, or once it is a dead letter after enough real failures. A
    reset or a resend makes it due again. Purged messages are exempt. So are those that retention has deleted or hidden,
    if the topic does not hold them and a broker has counted those that never arrived. The check assumes that, at the
    end of a run, the consumers acknowledge every message that they receive. A blocked queue therefore violates it.
    """

    name: ClassVar[str] = "delivery"

    def __init__(
        self,
        group: str,
        topic: str,
        *,
        tag: str = "",
        is_ordered: bool = False,
        is_operated: bool = False,
        has_policies: bool = True,
    ) -> None:
        """Create a checker for the messages of `topic` that have `tag`, or for all if that is empty.

        Set `is_ordered` if the group may redeliver from the original queue instead of a retry topic. Set `is_operated`
        if the history reports the group's start and its lag, which must then agree with the deliveries and end at 0.
        Clear `has_policies` if the history's attributes and purges are those of another topic.
        """
        super().__init__()
        self._is_ordered = is_ordered
        self._group = group
        self._topic = topic
        self._tag = tag
        self._has_started = not is_operated
        self._lag = LagMatches(is_filtered=bool(tag)) if is_operated else None
        self._attempts = Attempts()
        self._policies = PoliciesKept(topic)
        self._has_policies = has_policies
        self._has_ended = Column()
        """Marks each message that the group has finished at least once. No hold covers it afterwards."""
        self._hidden = Column()
        self._held_back: list[Removed | Hidden] = []
        """The removals that exempt no message unless a full disk overrides the hold."""
        self._sending: set[int] = set()
        self._open: dict[int, _Open] = {}
        self._queues: defaultdict[int, Column] = defaultdict(Column)
        """For each queue, the matching message at each offset."""
        self._finished_ms = Column()
        self._removed = Column()
        self._unread: set[int] = set()
        """The messages that were due, and have neither arrived nor become dead letters."""
        self._newest = 0
        self._newest_removed = 0
        self._done = 0
        self._dead = 0

    def feed(self, event: Event) -> None:
        if getattr(event, "group", self._group) != self._group:
            return
        self._attempts.feed(event)
        if self._has_policies and (problem := self._policies.problem_with(event, self.clocks_differ)) is not None:
            self.fail(self._about(problem), event)
        if self._lag is not None:
            self._lag.feed(event, self)
        if isinstance(event, Received | DeadLettered):
            self._unread.discard(event.message)
        match event:
            case Subscribed():
                self._has_started = True
            case Unsubscribed():
                self._has_started = False
                self._open.clear()
            case Sending(topic=self._topic):
                self._send(event)
            case Sent() if event.message in self._sending:
                self._sent(event)
            case Received() if self.shortest(event.invisible_for) > 0:
                # Track it even if it was acknowledged before, since that acknowledgement may have been lost.
                self._open[event.message] = _Open(event, self._newest, is_stored=True)
            case Failed() if event.message in self._open:
                self._open[event.message].event = event
            case Acknowledging() | Acknowledged():
                self._acknowledge(event)
            case DeadLettered() | Resent() | Rewound():
                self._operate(event)
            case Removed() | Hidden():
                self._remove(event)
            case Overfull() if self._lag is None:
                self._open.clear()
            case Overfull():
                while self._held_back:
                    self._remove(self._held_back.pop())
            case Expired():
                deleted = sum(self._removed[number] != EMPTY for number in self._unread)
                if deleted > event.count:
                    self.fail(self._about(f"{deleted} messages expired unread, and {event.count} were counted"), event)
            case _:
                pass

    def _send(self, event: Sending) -> None:
        self._newest = max(self._newest, event.message)
        if self._tag in ("", event.tag):
            self._sending.add(event.message)
            if self._has_started:
                self._open[event.message] = _Open(event, self._newest)
                self._unread.add(event.message)

    def _sent(self, event: Sent) -> None:
        self._sending.remove(event.message)
        if event.outcome != "done":
            self._unread.discard(event.message)
        elif event.offset >= 0:
            self._queues[event.queue][event.offset] = event.message
        message = self._open.get(event.message)
        if message is None or message.is_stored:
            return  # it is older than the group, or was received before the send returned
        message.event, message.is_stored = event, event.outcome == "done"
        if event.outcome == "refused":
            del self._open[event.message]

    def _acknowledge(self, event: Acknowledging | Acknowledged) -> None:
        message = self._open.get(event.message)
        if isinstance(event, Acknowledging):
            self._has_ended[event.message] = 1
            self._finished_ms[event.message] = math.ceil(event.at * 1000)
            if message is not None:
                message.ending += (event.by,)
        elif message is not None and event.by in message.ending:
            if event.outcome == "refused":
                at = message.ending.index(event.by)
                message.ending = message.ending[:at] + message.ending[at + 1 :]
            else:
                del self._open[event.message]
                self._done += 1

    def _operate(self, event: DeadLettered | Resent | Rewound) -> None:
        if isinstance(event, DeadLettered):
            self._dead += 1
            self._has_ended[event.message] = 1
            self._open.pop(event.message, None)
            if (problem := self._attempts.why_not_dead(event.message)) is not None:
                self.fail(self._about(problem), event)
            return
        if isinstance(event, Resent):
            numbers = [event.message]
        else:
            numbers = [number for offset, number in self._queues[event.queue].rows() if offset >= event.offset]
        for number in numbers:
            # An acknowledgement during the operator's request may already belong to the new delivery.
            if self._finished_ms[number] < event.since * 1000 and self._removed[number] == EMPTY:
                self._open[number] = _Open(event, self._newest, is_stored=True)

    def _remove(self, event: Removed | Hidden) -> None:
        number, is_purged = event.message, isinstance(event, Hidden) and event.is_purged
        if self._policies.holds_unread and not is_purged and self._has_ended[number] == EMPTY and self.is_due(number):
            self._held_back.append(event)
            return  # it must still arrive, as the copy of a retry, or be found among the dead letters
        self._removed[number] = 1
        if is_purged:
            self._unread.discard(number)
        if isinstance(event, Hidden):
            self._hidden[number] = 1
            return
        message = self._open.get(number)
        if message is not None and (self._is_ordered or not isinstance(message.event, Received)):
            del self._open[number]
        self._newest_removed = max(self._newest_removed, number)

    def is_due(self, number: int) -> bool:
        """Return whether the group must still receive a message."""
        message = self._open.get(number)
        if message is None or self._hidden[number] != EMPTY:
            return False
        # A message is re-appended for redelivery after its last receipt. Retention may have deleted that copy too, if
        # it has deleted a message that was sent later.
        is_removed = isinstance(message.event, Received) and self._newest_removed > message.since
        return message.is_stored and not message.ending and not is_removed

    def awaited(self) -> str | None:
        for number, message in self._open.items():
            if isinstance(message.event, Sending):
                return f"the send of message {number} has no outcome yet"
            if self.is_due(number):
                return self._about(_lost(number, message))
        return None if self._lag is None or self._lag.is_zero else self._about(self._lag.unfinished())

    def finish(self) -> Verdict:
        for number, message in self._open.items():
            if self.is_due(number):
                self.fail(self._about(_lost(number, message)), message.event)
        for problem in (None if self._lag is None else self._lag.problem(), self._policies.unpurged()):
            if problem is not None:
                self.fail(self._about(problem))
        sentence = f"{self._done} messages were received and acknowledged, and none is missing"
        numbers: dict[str, float] = {"acknowledged": self._done, "dead_letters": self._dead}
        return self.verdict(sentence, numbers, has_evidence=bool(self._done))

    def _about(self, problem: str) -> str:
        return f"{problem} ({self._group})" if self._lag is not None else problem


def _lost(number: int, message: _Open) -> str:
    match message.event:
        case Received() | Failed():
            return f"message {number} was neither acknowledged nor redelivered"
        case Resent():
            return f"message {number} was resent but has not arrived"
        case Rewound():
            return f"message {number} has not arrived after a reset"
        case _:
            return f"message {number} has never reached the group"


class Attempts:
    """Keeps an upper bound on the real failures of each message in one consumer group."""

    def __init__(self) -> None:
        self._retries = math.inf
        """The lowest retry limit that the group has had."""
        self._failures: Counter[int] = Counter()
        self._interruptions = 0
        self._interruptions_before = Column()
        """For each message, the value of `_interruptions` when it was sent."""

    def feed(self, event: Event) -> None:
        match event:
            case Sending():
                self._interruptions_before[event.message] = self._interruptions
            case Limited():
                self._retries = min(self._retries, event.retries)
            case Failed():
                self._failures[event.message] += 1
            case Interrupted():
                self._interruptions += 1
            case _:
                pass

    def why_not_dead(self, number: int) -> str | None:
        """Describe why a message cannot have used up its attempts, or return None if it can."""
        failures = self._failures[number] + self._interruptions - self._interruptions_before[number]
        if failures > self._retries:
            return None
        return f"message {number} is a dead letter after at most {failures} failures, with {self._retries:g} retries"


class PoliciesKept:
    """Checks that only old or purged messages are hidden, that they stay hidden, and that a group keeps its rate."""

    def __init__(self, topic: str) -> None:
        self.holds_unread = False
        self._topic = topic
        self._is_own = Column()
        self._configured = Configured(0.0, "", False, 0.0, 0)
        self._sending_ms = Column()
        self._stored_ms = Column()
        self._hidden_ms = Column()
        self._purged = Column()
        self._attempts = Column()
        self._removed = Column()
        self._is_purge_asked = False
        self._purged_before = 0.0
        self._joined: dict[str, float] = {}
        self._received: set[int] = set()

    def problem_with(self, event: Event, clocks_differ: float) -> str | None:
        """Record an event, and describe how it violates a policy."""
        match event:
            case Configured():
                self._configured, self.holds_unread = event, event.holds_unread
            case Overfull():
                self.holds_unread = False
            case Sending():
                self._sending_ms[event.message] = int(event.at * 1000)
                self._is_own[event.message] = event.topic == self._topic
            case Sent(outcome="done"):
                self._stored_ms[event.message] = math.ceil(event.at * 1000)
                self._attempts[event.message] = event.attempts
            case Removed():
                self._removed[event.message] = 1
            case Joined():
                self._joined[event.by] = event.at
            case Purging():
                self._is_purge_asked = True
            case Purged():
                self._purged_before = event.since
            case Hidden():
                return self._hide(event, clocks_differ)
            case Received() if event.message not in self._received:
                self._received.add(event.message)
                return self._first_receipt(event, clocks_differ)
            case _:
                pass
        return None

    def _hide(self, event: Hidden, clocks_differ: float) -> str | None:
        number, reserve_s = event.message, self._configured.reserve_s
        if event.is_purged:
            self._purged[number] = 1
        if self._hidden_ms[number] != EMPTY:
            return None
        self._hidden_ms[number] = math.ceil(event.at * 1000)
        age_s = event.at - self._sending_ms[number] / 1000
        is_allowed = self._is_purge_asked if event.is_purged else 0 < reserve_s * (1 - clocks_differ) <= age_s
        return None if is_allowed else f"message {number} is hidden after {age_s:.2f} s, without a purge"

    def _first_receipt(self, event: Received, clocks_differ: float) -> str | None:
        hidden_ms, rate = self._hidden_ms[event.message], self._configured.rate
        # A retry that was already due outlives the original, also one that a stopping consumer returned unread.
        is_returned = event.topic.startswith(RETRY_TOPIC_PREFIX) and self._purged[event.message] == EMPTY
        # An attempt that arrives after the trim of the first copy is stored again.
        is_stored_again = self._removed[event.message] != EMPTY and self._attempts[event.message] != 1
        is_retry = event.times or is_returned or is_stored_again
        if hidden_ms != EMPTY and not is_retry and hidden_ms < self._joined.get(event.by, 0.0) * 1000:
            return f"message {event.message} was hidden before {event.by} started, which has received it"
        # Consumers buffer messages, so only the total since the start is certain.
        elapsed_s = event.at - self._configured.at
        if rate and len(self._received) > rate * (elapsed_s * (1 + clocks_differ) + BURSTS_S):
            return f"{len(self._received)} messages have arrived in {elapsed_s:.1f} s, at a rate of {rate}"
        return None

    def unpurged(self) -> str | None:
        """Describe a message that a successful purge has missed."""
        for number, stored_ms in self._stored_ms.rows():
            if self._is_own[number] and stored_ms < self._purged_before * 1000 and self._purged[number] == EMPTY:
                return f"message {number} has survived a purge"
        return None


class LagMatches:
    """Compares the lag of a group that had no consumer with what arrives afterwards, and waits for a lag of 0."""

    def __init__(self, *, is_filtered: bool) -> None:
        self._last: LagSeen | None = None
        self._idle_lag: int | None = None
        self._may_exceed = is_filtered
        """Whether the lag may include messages that never arrive, because they do not match or were deleted."""
        self._is_settled = False
        """Whether the group has caught up, so that later messages are not part of its idle lag."""
        self._arrived = 0
        self._due: set[int] = set()
        """The messages that have arrived since the idle lag was read, and that were not finished before."""

    @property
    def is_zero(self) -> bool:
        return self._last is not None and not self._last.lag

    def feed(self, event: Event, delivery: Delivery) -> None:
        match event:
            case LagSeen():
                self._last = event
                if event.is_idle:
                    self._idle_lag = event.lag
            case Settled():
                self._is_settled = True
            case Received() | DeadLettered() if self._idle_lag is not None and not self._is_settled:
                self._arrived += 1
                if isinstance(event, Received) and delivery.is_due(event.message):
                    self._due.add(event.message)
            case Removed() | Hidden() | Overfull():
                self._may_exceed = True
            case _:
                pass

    def unfinished(self) -> str:
        return "no lag was reported" if self._last is None else f"the lag stays at {self._last.lag}"

    def problem(self) -> str | None:
        lag = self._idle_lag
        if not self.is_zero:
            return self.unfinished()
        if lag is not None and len(self._due) > lag:
            return f"the lag was {lag}, and then {len(self._due)} unfinished messages arrived"
        if lag is not None and self._arrived < lag and not self._may_exceed:
            return f"the lag was {lag}, and then only {self._arrived} messages arrived"
        return None


class PopDelivery(Delivery):
    """The delivery checker under the name that reports use for groups that only pop."""

    name: ClassVar[str] = "pop-delivery"
