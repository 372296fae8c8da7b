"""Long polling for pulls. Waiting pulls are kept in one table, so that they need no task or timer each.

A waiting pull resumes when a matching message arrives in its queue, or when it times out. If only non-matching messages
arrive, the pull resumes within 5 s, as in RocketMQ. The consumer's offset then moves past those messages, so a group
that waits for a rare tag does not appear to lag.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from operator import attrgetter
from typing import Final

from msgspec import Struct

from broker.consume.subscriptions import WaitingSlots
from broker.service import Caller
from broker.sql92.filters import Filter
from broker.steps import PART_ROWS, Stepper, Steps
from broker.storage.records import UNIT_TAG
from quorate._limits import WAITING_POLLS

SWEEP_INTERVAL_S: Final = 1.0
SKIPPED_INTERVAL_S: Final = 5.0
SHORT_POLLING_MS: Final = 1_000
"""How long a pull or pop waits for messages if long polling is disabled."""
SUSPEND_MAX_MS: Final = 30_000
"""The longest time that a pull waits for messages. Older Go clients ask for longer, but time out after 30 s."""
TAG_TESTS_MAX: Final = 16_384
"""Bounds the offsets and tags that are compared for one user's pulls while entries are applied. Its others resume."""
_TESTS_PER_PULL: Final = 8
_USER: Final = attrgetter("user")


class Parked(Struct):
    """A waiting pull."""

    caller: Caller
    queue: tuple[str, int]
    """Topic and queue id."""
    offset: int
    deadline: float
    resume: Callable[[], None]
    """Runs the pull again, this time without waiting."""
    codes: frozenset[bytes] | None = None
    """The tag hashes that the pull accepts, or None for all."""
    user: str = ""
    has_match: Callable[[Parked], bool] | None = None
    """Returns whether a new message matches the pull's SQL92 filter."""
    sql92: Filter | None = None
    has_skipped: bool = False
    """True if messages have arrived that do not match the filter."""
    slots: int = 1
    """How much of the limit on waiting pulls this one takes."""


class LongPollTable:
    """Holds the pulls that wait for new messages, by queue. Each pull is resumed at most once."""

    def __init__(self, steps: Stepper) -> None:
        self._steps = steps
        self._queues: dict[tuple[str, int], list[Parked]] = {}
        self._notified: list[Parked] = []
        self._tests: Counter[str] = Counter()
        self._wakes = 0
        """Counts the calls of `_wake`, which misses the pulls whose filter waits for its step."""
        self._count = 0
        self._slots = WaitingSlots()
        self._next_skipped = 0.0

    def __len__(self) -> int:
        return self._count

    def park(self, parked: Parked) -> bool:
        """Hold a pull until messages arrive.

        Return False if too many pulls are waiting. The caller must then respond at once.
        """
        if not self._slots.room(parked.user, WAITING_POLLS):
            return False
        key = parked.queue
        waiting = self._queues.get(key)
        if waiting is None:
            self._queues[key] = [parked]
        else:
            waiting.append(parked)
        self._count += 1
        self._slots.count(1, parked.user, parked.slots, parked.sql92)
        return True

    def notify(self, topic: str, queue_id: int, max_offset: int, units: bytes) -> None:
        """Mark the waiting pulls that match a queue's new messages. A later call of `wake_notified` resumes them.

        `units` holds the ConsumeQueue entries of the new messages, which end at queue offset `max_offset`. The pulls
        are not resumed here, because the messages are not readable until Raft has finished applying the current
        entries.
        """
        key = (topic, queue_id)
        waiting = self._queues.pop(key, None)
        if waiting is None:
            return
        keep = []
        codes: frozenset[bytes] | None = None
        for parked in waiting:
            may_wait = not parked.user or self._tests[parked.user] <= TAG_TESTS_MAX
            if may_wait and parked.offset >= max_offset:
                self._tests[parked.user] += _TESTS_PER_PULL
                keep.append(parked)
                continue
            if may_wait and parked.codes is not None:
                if codes is None:
                    codes = frozenset(code for (code,) in UNIT_TAG.iter_unpack(units))
                if parked.user:
                    self._tests[parked.user] += _TESTS_PER_PULL + min(len(parked.codes), len(codes))
                if parked.codes.isdisjoint(codes):
                    parked.has_skipped = True
                    keep.append(parked)
                    continue
            self._notified.append(parked)
        self._put_back(key, keep)

    def wake_notified(self) -> None:
        """Resume the waiting pulls for which `notify` has reported new messages.

        A pull keeps waiting if its SQL92 filter rejects all of the new messages.
        """
        self._tests.clear()
        if self._notified:
            notified, self._notified = self._notified, []
            self._steps.for_each(notified, partial(self._release_if_matched, self._wakes), _USER)

    def _release_if_matched(self, wakes: int, parked: Parked) -> None:
        if parked.has_match is None or wakes != self._wakes or parked.caller.is_closed or parked.has_match(parked):
            self._release(parked)
        else:
            parked.has_skipped = True
            self._queues.setdefault(parked.queue, []).append(parked)

    def wake_all(self) -> None:
        """Resume all waiting pulls, so that they are validated again after a change of leader or of access rights."""
        self._wake(list(self._queues))

    def wake_topics(self, topics: set[str]) -> None:
        """Resume all pulls that wait on `topics`. Call this after deleting them or resetting their offsets."""
        self._wake([key for key in self._queues if key[0] in topics])

    def wake_queue(self, key: tuple[str, int]) -> None:
        self._wake([key])

    def _wake(self, keys: list[tuple[str, int]]) -> None:
        self._wakes += 1
        self._steps.for_each([parked for key in keys for parked in self._queues.pop(key, ())], self._release, _USER)

    def sweep(self, now: float) -> None:
        """Resume the pulls whose wait has expired, and drop those whose caller has disconnected."""
        self._steps.once(self, self._sweep(now))

    def _sweep(self, now: float) -> Steps[None]:
        with_skipped = now >= self._next_skipped
        if with_skipped:
            self._next_skipped = now + SKIPPED_INTERVAL_S
        ended: list[Parked] = []
        rows = 0
        for key in list(self._queues):
            # Examined pulls move to the end, so that none is missed if others leave the list during a pause.
            for left in range(len(self._queues.get(key, ())), 0, -PART_ROWS):
                if rows >= PART_ROWS:
                    self._steps.for_each(ended, self._release, _USER)
                    ended, rows = [], 0
                    yield None
                waiting = self._queues.pop(key, [])
                part = waiting[: min(left, PART_ROWS)]
                del waiting[: len(part)]
                rows += len(part)
                for each in part:
                    is_over = each.deadline <= now or (with_skipped and each.has_skipped) or each.caller.is_closed
                    (ended if is_over else waiting).append(each)
                self._put_back(key, waiting)
        self._steps.for_each(ended, self._release, _USER)

    def _release(self, parked: Parked) -> None:
        self._count -= 1
        self._slots.count(-1, parked.user, parked.slots, parked.sql92)
        if not parked.caller.is_closed:
            parked.resume()

    def _put_back(self, key: tuple[str, int], keep: list[Parked]) -> None:
        if keep:
            self._queues[key] = keep
