"""Long polling for pops, keyed by consumer group, topic and queue.

When messages arrive, the waiting pops are retried, oldest first. Each message goes to only one client, so retrying
stops at the first pop that finds nothing. That happens twice: before the messages are appended to the log, so that a
pop can share their round of replication, and after their commit, for the requests that need committed messages.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from itertools import batched, filterfalse
from typing import TYPE_CHECKING, Final

from attrs import define

from broker.consume.subscriptions import WaitingSlots
from broker.service import Caller
from broker.sql92.filters import Filter
from broker.steps import PART_ROWS, Steps
from quorate._limits import WAITING_POLLS

if TYPE_CHECKING:
    from broker.loop import NodeLoop
    from broker.state.machine import BrokerState
from quorate.remoting.codes import RETRY_TOPIC_PREFIX

WAITING_PER_QUEUE: Final = 1_024
"""Maximum waiting requests per (group, topic, queue), as in RocketMQ."""
ANY_QUEUE: Final = -1

WaitKey = tuple[str, str, int]
"""(group, topic, queue id or ANY_QUEUE)."""


@define(eq=False)
class Waiting:
    """A pop or NOTIFICATION request that waits for messages."""

    caller: Caller
    deadline: float
    retry: Callable[[], bool]
    """Runs the request again. Returns False if the request must keep waiting."""
    expire: Callable[[], None]
    """Completes the request with an empty result."""
    user: str
    slots: int = 1
    """How much of the limit on waiting requests this one takes."""
    sql92: Filter | None = None


@define(eq=False)
class _WaitQueue:
    """The requests that wait for the same (group, topic, queue id), oldest first."""

    topics: tuple[str, ...]
    """The topics whose new messages wake these requests: the topic itself and its retry topics."""
    waiting: deque[Waiting]


class PopWaits:
    """Holds the pops that wait for messages on this node, and retries them when messages become available."""

    def __init__(self, state: BrokerState, loop: NodeLoop) -> None:
        self._state = state
        self._loop = loop
        self._by_key: dict[WaitKey, _WaitQueue] = {}
        self._by_topic: dict[str, dict[WaitKey, None]] = {}
        self._by_group: dict[str, dict[WaitKey, None]] = {}
        self._woken: dict[WaitKey, None] = {}
        self._woken_retries: dict[str, set[str]] = {}
        """The woken groups of each retry topic."""
        self._grown: dict[tuple[str, int], None] = {}
        """The queues that have got messages in this driver iteration."""
        self._retrying: set[WaitKey] = set()
        """The woken keys that wait for their step."""
        self._count, self._slots = 0, WaitingSlots()
        self._timers: dict[tuple[str, str, int], float] = {}
        """For each queue that is blocked by unacknowledged ordered messages, the time at which to retry its pops."""

    def __len__(self) -> int:
        return self._count

    def count(self, key: WaitKey) -> int:
        waiters = self._by_key.get(key)
        return len(waiters.waiting) if waiters is not None else 0

    def park(self, key: WaitKey, topics: tuple[str, ...], waiting: Waiting) -> bool:
        """Hold a request until one of `topics` has messages. Return False if too many requests are waiting."""
        waiters = self._by_key.get(key)
        if not self._slots.room(waiting.user, WAITING_POLLS) or self.count(key) >= WAITING_PER_QUEUE:
            return False
        if waiters is None:
            if not self._by_key:
                self._state.on_dispatch.append(self._dispatched)
            waiters = self._by_key[key] = _WaitQueue(topics, deque())
            self._by_group.setdefault(key[0], {})[key] = None
            for topic in topics:
                self._by_topic.setdefault(topic, {})[key] = None
        waiters.waiting.append(waiting)
        self._count += 1
        self._slots.count(1, waiting.user, waiting.slots, waiting.sql92)
        return True

    def _dispatched(self, topic: str, queue_id: int, _max_offset: int, _units: bytes) -> None:
        if topic in self._by_topic:
            self._defer_retry()
            self._grown[topic, queue_id] = None

    def _keys_of(self, queues: Collection[tuple[str, int]]) -> dict[WaitKey, None]:
        return {
            key: None
            for topic in {topic: None for topic, _queue_id in queues}
            for key in self._by_topic.get(topic, ())
            if topic != key[1] or key[2] == ANY_QUEUE or key[1:] in queues
        }

    def offer_proposed(self) -> None:
        """Retry the pops that wait for the messages that the leader is about to append to its log."""
        if self._by_topic:
            queues = self._state.in_flight.queues_after(self._state.raft.end_position)
            keys = self._keys_of({(queue.topic, queue.queue_id): None for queue in queues})
            for key in self._loop.steps.one_step(keys):  # the others are retried after the commit
                self.retry(key)

    def wake(self, group: str, topic: str, queue_id: int) -> None:
        """Schedule a retry of the group's pops that wait for this queue.

        The retry runs once Raft has finished its current batch of work, such as applying committed entries.
        """
        for key in ((group, topic, queue_id), (group, topic, ANY_QUEUE)):
            if key in self._by_key:
                self._schedule(key)
        if topic.startswith(RETRY_TOPIC_PREFIX) and topic in self._by_topic:
            self._defer_retry()
            self._woken_retries.setdefault(topic, set()).add(group)  # any number of keys wait for the original topic
        if self._woken or self._woken_retries:
            self._state.raft.schedule_iteration()

    def wake_topic(self, group: str, topic: str) -> None:
        """Like `wake`, for all queues of a topic."""
        keys = [key for key in self._by_topic.get(topic, ()) if key[0] == group]
        self._loop.steps.for_each(keys, lambda key: self.wake(*key), self._user_of)

    def wake_at(self, opens_at: float, group: str, topic: str, queue_id: int) -> None:
        """Schedule a retry, at the monotonic time `opens_at`, of the group's pops that wait for this queue."""
        key = group, topic, queue_id
        self._timers[key] = min(opens_at, self._timers.get(key, opens_at))
        self._state.changes.announce()

    @property
    def has_timers(self) -> bool:
        return bool(self._timers)

    def fire_timers(self, now: float) -> None:
        """Retry the waiting pops whose timers are due at `now`. The timers are set by `wake_at`."""
        for key in (due := [key for key, opens_at in self._timers.items() if opens_at <= now]):
            del self._timers[key]
        self._loop.steps.for_each(due, lambda key: self.wake(*key))

    def _schedule(self, key: WaitKey) -> None:
        self._defer_retry()
        self._woken[key] = None

    def _defer_retry(self) -> None:
        if not (self._woken or self._grown or self._woken_retries):
            # New messages are readable only at the end of the driver iteration.
            self._loop.defer(self._retry_woken)

    def _retry_woken(self) -> None:
        woken, self._woken, self._grown = self._woken | self._keys_of(self._grown), {}, {}
        while self._woken_retries:
            topic, groups = self._woken_retries.popitem()
            woken |= {key: None for key in self._by_topic.get(topic, ()) if key[0] in groups}
        keys, for_each = list(filterfalse(self._retrying.__contains__, woken)), self._loop.steps.for_each
        self._retrying.update(keys)
        parts = list(batched(keys, PART_ROWS, strict=False))
        for_each(parts, lambda part: for_each(part, self._retry_once, self._user_of))

    def _user_of(self, key: WaitKey) -> str:
        return self._by_key[key].waiting[0].user if self.count(key) else ""

    def _retry_once(self, key: WaitKey) -> None:
        self._retrying.remove(key)
        self.retry(key)

    def retry(self, key: WaitKey) -> None:
        """Run the requests that wait for `key` again, oldest first, until one must keep waiting."""
        if (waiters := self._by_key.get(key)) is None:
            return
        for _ in self._loop.steps.one_step(iter(lambda: len(waiters.waiting), 0)):
            first = waiters.waiting[0]
            if not first.caller.is_closed and not self._try(first):
                return
            waiters.waiting.popleft()
            self._count -= 1
            self._slots.count(-1, first.user, first.slots, first.sql92)
        if not waiters.waiting:
            self._remove(key)
        elif key not in self._retrying:
            self._retrying.add(key)
            self._loop.steps.later(self._user_of(key), [key], self._retry_once)

    def _try(self, waiting: Waiting) -> bool:
        with self._loop.failures.request("waiting pop", waiting.caller.peer_text):
            return waiting.retry()
        self._end(waiting)
        return True

    def _end(self, waiting: Waiting) -> None:
        if not waiting.caller.is_closed:
            with self._loop.failures.request("waiting pop", waiting.caller.peer_text):
                waiting.expire()

    def end_all(self) -> None:
        """End all waiting requests. Called when this node loses leadership, and when access rights change."""
        self._end_if(list(self._by_key), lambda _each: True)
        self._timers.clear()

    def sweep(self, now: float) -> None:
        """Complete the requests whose wait has expired, and drop those whose caller has disconnected."""
        self._loop.steps.once(self, self._sweep(now))

    def _sweep(self, now: float) -> Steps[None]:
        rest = iter(list(self._by_key))
        while True:
            part, rows = [], 0
            while rows < PART_ROWS and (key := next(rest, None)):
                part += [key] * (key in self._by_key)
                rows += self.count(key) or 1
            self._end_if(part, lambda each: each.deadline <= now or each.caller.is_closed)
            if rows < PART_ROWS:
                return
            yield None

    def end_of(self, group: str, caller: Caller | None = None) -> None:
        """Complete a group's waiting requests with an empty result.

        If `caller` is given, only the requests of that client are completed.
        """
        self._end_if(list(self._by_group.get(group, ())), lambda each: caller is None or each.caller is caller)

    def _end_if(self, keys: list[WaitKey], is_over: Callable[[Waiting], bool]) -> None:
        ended: list[Waiting] = []
        for key in keys:
            waiting = self._by_key[key].waiting
            for _ in range(len(waiting)):
                (ended if is_over(each := waiting.popleft()) else waiting).append(each)
        for key in keys[:PART_ROWS]:  # the sweep removes further empty ones
            if not self._by_key[key].waiting:
                self._remove(key)
        self._loop.steps.for_each(ended, self._release, lambda each: each.user)

    def _release(self, waiting: Waiting) -> None:
        self._count -= 1
        self._slots.count(-1, waiting.user, waiting.slots, waiting.sql92)
        self._end(waiting)

    def _remove(self, key: WaitKey) -> None:
        for topic in self._by_key.pop(key).topics:
            del self._by_topic[topic][key]
            if not self._by_topic[topic]:
                del self._by_topic[topic]
        del self._by_group[key[0]][key]
        if not self._by_group[key[0]]:
            del self._by_group[key[0]]
        if not self._by_key:
            self._state.on_dispatch.remove(self._dispatched)
