"""Checks what the user's function sees of a consumer group, against the guarantees of the group's mode."""

from __future__ import annotations

import math
from collections import defaultdict
from typing import ClassVar, Final, NamedTuple

from attrs import Factory, define

from chaos.checkers.verdict import Checker, Verdict
from chaos.history import (
    Called,
    Consuming,
    DeadLettered,
    Event,
    Holding,
    MemberChanged,
    Returned,
    Sending,
    Sent,
    Warned,
)

RECOVERY_S: Final = 3.0
"""An outage counts as this much longer, because a client must reconnect and find the leader."""
MARGIN_S: Final = 1.0
LOCK_LEFT_S: Final = 4.8
"""A lock lasts for 6 s from its last renewal, which is up to a second and a round trip before an outage."""
HAND_OVER_S: Final = 6.0
"""How long after a join or a stop the queues may be unevenly divided. This includes the running calls."""
AFTER_KILL_S: Final = 8.0
"""A killed member's queues take this much longer, however often leadership is transferred."""


class Guarantees(NamedTuple):
    """What a way of subscribing guarantees, besides delivery and the retry limit."""

    is_ordered: bool = False
    is_overtaken: bool = False
    """Whether later messages of a key may overtake one that has failed."""
    commit_s: float = math.inf
    """How soon the outcome of a call is stored. Infinite if even a clean stop may repeat messages."""
    stores_attempts: bool = True
    is_popped: bool = False
    """Whether a message loses an attempt when its member dies or is cut off."""
    closed_s: float = 30.0
    """How long a member keeps its messages without connections."""
    silent_s: float = 30.0
    """How long it keeps them if its connections are silent, unless half of `invisible_time` applies."""
    starts_s: float = math.inf
    """How long it may go on starting calls in an outage."""


_POP: Final = Guarantees(commit_s=1.0, is_popped=True, closed_s=1.0)
MODES: Final = {
    "pull": Guarantees(),
    "pull by key": Guarantees(is_ordered=True, is_overtaken=True, closed_s=LOCK_LEFT_S, starts_s=4.0),
    "orderly": Guarantees(is_ordered=True, commit_s=6.0, stores_attempts=False, starts_s=30.0),
    "pop": _POP,
    "pop by key": _POP._replace(is_ordered=True, is_overtaken=True),  # unless the client warns that it is not
    "orderly pop": _POP._replace(is_ordered=True, stores_attempts=False),
    "broadcast": Guarantees(is_ordered=True, is_overtaken=True, commit_s=0.0, closed_s=math.inf, silent_s=math.inf),
    "by key": Guarantees(is_ordered=True, commit_s=1.0, closed_s=LOCK_LEFT_S, starts_s=4.0),
}


@define
class _Member:
    """When a member could not store its progress, and when it may have lost its messages."""

    outages: list[tuple[float, float, float]] = Factory(list)
    """The start, the end, and the time from which others may have its messages. Death is an endless outage."""
    away_since: float = math.inf
    """Since when it has certainly reached no broker."""
    refused_at: float = -math.inf
    gave_up_at: float = -math.inf
    """When it last gave up a queue without having stored its progress."""

    def begin_outage(self, at: float, keeps_s: float) -> None:
        since, lost_at = at, math.inf
        if self.outages and self.outages[-1][1] >= at:
            since, _, lost_at = self.outages.pop()
        self.outages.append((since, math.inf, min(lost_at, since + keeps_s)))

    def end_outage(self, at: float) -> None:
        if self.outages and self.outages[-1][1] == math.inf:
            since, _, lost_at = self.outages.pop()
            self.outages.append((since, at + RECOVERY_S, lost_at))

    def was_away(self, since: float, until: float) -> bool:
        return any(start <= until and since <= end for start, end, _ in self.outages)

    def losses(self, since: float, until: float) -> int:
        return sum(max(since, lost_at) <= min(until, end) for _, end, lost_at in self.outages)


@define
class _Progress:
    """The calls for one message in a group, or in one member of a broadcast."""

    failures: list[Returned] = Factory(list)
    attempt: int = 0
    last: Returned | None = None
    called_at: float = -math.inf
    """The latest start of a call that has returned. A member that is cut off may return late, but not start late."""
    was_lost: bool = False
    """Whether the member may have lost the message during the `last` call, so that its outcome no longer counts."""
    is_finished: bool = False


class Handled(Checker):
    """Checks order and overlap per key, attempts, repeats, buffered bytes and progress.

    A key's messages must be sent one after another. It keeps every message's calls, so it suits only short runs.
    """

    name: ClassVar[str] = "handled"

    def __init__(self) -> None:
        super().__init__()
        self._group = Consuming(0.0, "", "pull", 0)
        self._mode = Guarantees()
        self._members: defaultdict[str, _Member] = defaultdict(_Member)
        self._present: dict[str, None] = {}
        self._sending: dict[int, Sending] = {}
        self._stored: defaultdict[str, list[int]] = defaultdict(list)
        """The acknowledged messages of each key, in order."""
        self._doubtful: set[int] = set()
        """Messages whose sends have failed. They may be stored at any time, or never."""
        self._progress: defaultdict[tuple[str, int], _Progress] = defaultdict(_Progress)
        self._running: list[Called] = []
        self._calls = 0
        self._queues: dict[str, int] = {}
        self._is_balanced, self._balanced_by = True, 0.0

    def feed(self, event: Event) -> None:
        match event:
            case Consuming():
                self._group, self._mode = event, MODES[event.mode]
            case Sending():
                self._sending[event.message] = event
            case Sent(outcome="done"):
                self._stored[self._sending[event.message].key].append(event.message)
            case Sent():
                self._doubtful.add(event.message)
            case Warned() if self._group.mode == "pop by key" and "order_by" in event.text:
                self._mode = _POP
            case Warned(text="message kept for another try"):  # a broker has refused a retry or a dead letter
                self._members[event.by].refused_at = event.at
            case Warned(text="offsets not stored, messages will be redelivered"):
                self._members[event.by].gave_up_at = event.at
            case MemberChanged():
                self._changed(event)
            case Holding():
                self._holding(event)
            case Called():
                self._called(event)
            case Returned():
                self._returned(event)
            case DeadLettered():
                if not self._may_be_dead(event.message, event.at):
                    self.fail(f"message {event.message} is a dead letter before its last attempt", event)
                self._progress["", event.message].is_finished = True

    def _changed(self, event: MemberChanged) -> None:
        member, mode = self._members[event.by], self._mode
        member.away_since = min(member.away_since, event.at) if event.what in ("cut off", "disconnected") else math.inf
        if event.what in ("joined", "left", "killed"):
            due_at = event.at + HAND_OVER_S + AFTER_KILL_S * (event.what == "killed")
            self._balanced_by = max(self._balanced_by, due_at)
        match event.what:
            case "joined":
                self._present[event.by] = None
            case "left" if not member.was_away(event.at, event.at):
                del self._present[event.by]
            case "killed" | "left":  # without a leader, a clean stop is no better than a kill
                del self._present[event.by]
                member.end_outage(event.at)
                member.outages.append((event.at, math.inf, event.at))
                self._running = [call for call in self._running if call.by != event.by]
            case "disconnected":
                member.begin_outage(event.at, mode.closed_s)
            case "cut off" | "leaderless":
                member.begin_outage(event.at, self._group.invisible_s / 2 or mode.silent_s)
            case "back":
                member.end_outage(event.at)

    def _holding(self, event: Holding) -> None:
        self._queues[event.by] = event.queues
        shares = [self._queues.get(name, 0) for name in self._present]
        was_balanced, self._is_balanced = (
            self._is_balanced,
            sum(shares) == event.total and max(shares) <= min(shares) + 1,
        )
        if was_balanced:  # a new leader may rebalance the group too
            self._balanced_by = max(self._balanced_by, event.at + HAND_OVER_S)
        if not self._is_balanced and event.at > self._balanced_by:
            self.fail(f"a hand-over is late: the members have {shares} of {event.total} queues", event)

    def _reader(self, member: str) -> str:
        """Return the name under which a member's progress is kept. Only in a broadcast does each have its own."""
        return member if self._group.mode == "broadcast" else ""

    def _called(self, call: Called) -> None:
        self._calls += 1
        if call.buffered > self._group.buffer_bytes:
            self.fail(f"{call.by} buffers {call.buffered} bytes, and its limit is {self._group.buffer_bytes}", call)
        if self.shortest(call.at - self._members[call.by].away_since) > self._mode.starts_s + MARGIN_S:
            self.fail(f"{call.by} starts a call more than {self._mode.starts_s:g} s after it was cut off", call)
        for index, (message, attempt) in enumerate(zip(call.messages, call.attempts, strict=True)):
            self._check_attempt(call, message, attempt)
            if self._mode.is_ordered and not (attempt and self._mode.is_overtaken):
                self._check_overlap(call, message)
                self._check_order(call, message, call.messages[:index])
        self._running.append(call)

    def _check_attempt(self, call: Called, message: int, attempt: int) -> None:
        progress, mode = self._progress[self._reader(call.by), message], self._mode
        what = f"{call.by} gets message {message} with {attempt} earlier attempts"
        if attempt > self._group.retries and not self._may_exceed_limit(progress, call.at):
            self.fail(f"{what}, but the limit is {self._group.retries} retries", call)
        elif attempt > self._attempts_used(message, call.at):
            self.fail(f"{what}, but it has failed {len(progress.failures)} times", call)
        if (last := progress.last) is None or mode.commit_s == math.inf or message in self._doubtful:
            return
        if self._group.mode == "by key" and progress.was_lost:
            return
        is_repeat = not last.has_failed or (mode.stores_attempts and attempt <= progress.attempt)
        if mode == _POP and self._members[call.by].losses(self._sending[message].at, call.at):
            return  # it goes on with the messages that it has lost
        # An unordered pop retries a copy, so the original also returns if its acknowledgement is lost.
        outcomes = [last, *progress.failures] if mode == _POP else [last] if mode.commit_s else []
        former = self._members[last.by]
        if self._group.mode == "by key" and not former.losses(last.at, call.at) and former.gave_up_at < last.at:
            outcomes = []  # a member that keeps its queue commits later
        if is_repeat and not any(self._members[one.by].was_away(one.at, one.at + mode.commit_s) for one in outcomes):
            self.fail(f"{what}, although {last.by} had time to store the outcome of that attempt", last, call)

    def _may_exceed_limit(self, progress: _Progress, at: float) -> bool:
        """Return whether a message has a reason not to be a dead letter, although it has used up its attempts."""
        last = progress.last
        if last is None or not last.has_failed or progress.attempt < self._group.retries:
            return self._mode.is_popped and self._mode.is_ordered  # there, only a failure makes a dead letter
        member = self._members[last.by]
        return member.refused_at >= last.at or member.was_away(last.at, at)

    def _check_overlap(self, call: Called, message: int) -> None:
        key = self._sending[message].key
        for other in self._running:
            if self._reader(other.by) != self._reader(call.by) or self._members[other.by].losses(other.at, call.at):
                continue
            for each, attempt in zip(other.messages, other.attempts, strict=True):
                if self._sending[each].key == key and not (attempt and self._mode.is_overtaken):
                    self.fail(f"{key} overlaps: {call.by} gets {message} while {other.by} has {each}", other, call)

    def _check_order(self, call: Called, message: int, before: tuple[int, ...]) -> None:
        """Check that a key's earlier messages are finished, or come `before` the message in its batch."""
        key, latest = self._sending[message].key, -math.inf
        for earlier in self._stored[key]:
            if earlier >= message or earlier in before:
                continue
            progress = self._progress[self._reader(call.by), earlier]
            is_passed = progress.is_finished or (self._mode.is_overtaken and bool(progress.failures))
            if progress.last is not None and not self._mode.is_overtaken:
                is_passed = is_passed and progress.called_at >= latest  # a repeat must go on with the next message
                latest = max(latest, progress.called_at)
            if not (is_passed or self._may_be_dead(earlier, call.at)):
                self.fail(f"{key} skips: {call.by} gets {message} before {earlier} is finished", call)
                return

    def _returned(self, event: Returned) -> None:
        call = next((each for each in self._running if (each.by, each.messages) == (event.by, event.messages)), None)
        if call is None:
            return  # its member was killed
        self._running.remove(call)
        for message, attempt in zip(call.messages, call.attempts, strict=True):
            progress = self._progress[self._reader(event.by), message]
            progress.last, progress.attempt = event, attempt
            progress.called_at = max(progress.called_at, call.at)
            progress.was_lost = self._members[event.by].losses(call.at, event.at) > 0
            progress.failures += [event] * event.has_failed
            progress.is_finished |= not event.has_failed or self._group.mode == "broadcast"

    def _attempts_used(self, message: int, at: float) -> int:
        """Return how many attempts a message can have lost."""
        since = self._sending[message].at
        losses = sum(member.losses(since, at) for member in self._members.values()) if self._mode.is_popped else 0
        return len(self._progress["", message].failures) + losses

    def _may_be_dead(self, message: int, at: float) -> bool:
        return self._attempts_used(message, at) > self._group.retries

    def awaited(self) -> str | None:
        for reader in dict.fromkeys(map(self._reader, self._present or ("",))):
            stored = (message for messages in self._stored.values() for message in messages)
            if left := [message for message in stored if not self._progress[reader, message].is_finished]:
                return f"{reader or 'the group'} has not finished {len(left)} messages, first {min(left)}"
        return None if self._is_balanced else "a hand-over has not ended"

    def finish(self) -> Verdict:
        if (missing := self.awaited()) is not None:
            self.fail(missing)
        sentence = f"{self._calls:,} calls kept the guarantees of the mode {self._group.mode!r}"
        return self.verdict(sentence, {"calls": self._calls}, has_evidence=self._calls > 0)
