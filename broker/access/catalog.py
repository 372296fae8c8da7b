"""Bounds the topics, consumer groups, offsets, locks and filters that users without administrator rights can add.

Many kinds of request add them as a side effect, but each needs rights on the names. So the limit applies to those.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from broker.shares import Reserve
from broker.state.claims import CLAIM_BYTES
from broker.state.task_readers import CREDIT_BYTES, END_BYTES, START_BYTES, Filters, size_of
from broker.state.topics import open_queues
from quorate._limits import CATALOG_BYTES
from quorate.access.model import Action, Kind
from quorate.remoting.attributes import WORK_QUEUE
from quorate.remoting.bodies import TopicConfig

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from broker.state.table import ConfigTable

Right = tuple[Action, Kind, str]
"""A right that a request needs: any one of the actions, on the resource with this type and name."""
Subscription = tuple[str, TopicConfig]
_Addition = tuple[Hashable, int, Callable[[], object]]
"""A key, a size in bytes, and a test of whether it exists."""

NAME_BYTES, QUEUE_BYTES, LOCK_BYTES, OFFSET_BYTES = 1_000, 2_000, 600, 100
ROW_BYTES: Final = 4 * OFFSET_BYTES
"""What a group's topic costs besides its offsets."""
JSON_FACTOR: Final = 10
"""The memory for each byte by which a configuration's JSON exceeds the default, as with many short attributes."""
MEASURE_S: Final = 2.0
CREATION_S: Final = 60.0
"""An admitted name counts for this long even if it does not exist, because its creation may be on its way."""
_ADDING: Final = (Action.PUB, Action.SUB, Action.CREATE, Action.UPDATE)


class OfRetries(NamedTuple):
    """A `Right` on the group or topic that a retry topic belongs to. That group reads none of the other topics."""

    any_of: Action
    kind: Kind
    name: str


def _subscriptions_in(state: BrokerState, rights: Iterable[Right]) -> Iterator[Subscription]:
    """Yield each consumer group that a request with these rights may give offsets, with each topic concerned."""
    groups = {False: "", True: ""}
    for right in rights:
        (action, kind, name), is_derived = right, isinstance(right, OfRetries)
        if kind is Kind.GROUP and action in _ADDING:
            groups[is_derived] = name
        elif (
            (group := groups[is_derived])
            and kind is Kind.TOPIC
            and action != Action.PUB
            and (topic := state.topics.get_pending(name)) is not None
        ):
            yield group, topic


def new_subscriptions(state: BrokerState, rights: Iterable[Right]) -> list[Subscription]:
    """Return the subscriptions that a request with these rights may add to the offset table."""
    row_of = state.offsets.row_of
    return [(group, topic) for group, topic in _subscriptions_in(state, rights) if not row_of(group, topic.topic_name)]


class Catalog:
    """Decides whether a user may add to these tables. What exists stays usable.

    A subscription counts with all queues of its topic from its admission on, because its later offsets pass no check.
    """

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._monotonic = state.env.clock.monotonic
        self._reserve = Reserve()
        self._measured_at, self._nbytes, self._queues = -math.inf, 0, 0
        self._admitted: dict[Hashable, int] = {}
        """The additions since the last measurement, with their bytes."""

    def is_full(self) -> bool:
        self._measure()
        return self._nbytes >= CATALOG_BYTES

    def used_queues(self) -> int:
        self._measure()
        return self._queues

    def _measure(self) -> None:
        state, now = self._state, self._monotonic()
        if now >= self._measured_at + MEASURE_S:
            self._measured_at, self._admitted = now, {}
            waiting = (len(each.groups) * state.topics.width_of(name) for name, each in state.holds.waiting.items())
            offsets = state.offsets.capacity + sum(waiting)
            self._queues = sum(map(len, state.queues.pending.values()))
            self._nbytes = (
                NAME_BYTES * (len(state.topics.committed) + len(state.groups.committed))
                + JSON_FACTOR * (state.topics.extra_total + state.groups.extra_total)
                + QUEUE_BYTES * self._queues
                + LOCK_BYTES * state.locks.count
                + OFFSET_BYTES * max(offsets, state.offsets.count())  # closed queues keep their offsets
                + ROW_BYTES * state.offsets.count_rows()
                + CLAIM_BYTES * state.tables.claims.count
                + state.offsets.former.nbytes
                + state.tables.task_readers.filter_bytes
                + state.tables.task_readers.credit_bytes
            )

    def _admit(self, offsets: Mapping[Any, int]) -> bool:
        """Count these numbers of offsets until the next measurement, unless they would exceed the limit."""
        if self.is_full():
            return False
        if new := {key: OFFSET_BYTES * count for key, count in offsets.items() if key not in self._admitted}:
            if (nbytes := self._nbytes + sum(new.values())) > CATALOG_BYTES:
                return False
            self._nbytes = nbytes
            self._admitted |= new
        return True

    def denial(self, user: str, rights: Sequence[Right], new: Iterable[Subscription]) -> str | None:
        """Charge the user for what a request with these rights may add. Return an error message if it has no room.

        `new` are the `new_subscriptions` of the rights.
        """
        if self._admit(
            {(group, topic.topic_name): open_queues(topic) + ROW_BYTES // OFFSET_BYTES for group, topic in new}
        ):
            return None
        return self._take(user, self._additions(rights))

    def widening_denial(self, user: str, name: str, queues: int) -> str | None:
        """Like `denial`, for the offsets of a topic's groups once it has this number of queues."""
        topic, key = self._state.topics.get_pending(name), (name, queues)
        added = 0 if topic is None else (queues - open_queues(topic)) * len(self._state.offsets.readers_of(name))
        if added <= 0 or self._admit({key: added}):
            return None
        return self._take(user, [(key, OFFSET_BYTES * added, partial(self._state.topics.get, name))])

    def growth_denial(self, user: str, table: ConfigTable[Any], name: str, config: object) -> str | None:
        """Like `denial`, for a new configuration of a topic or a group."""
        key = id(table), name, (size := table.extra_bytes(config))
        added = JSON_FACTOR * (size - table.extra_bytes(table.get_pending(name)))
        if isinstance(config, TopicConfig) and WORK_QUEUE.of(config.attributes or {}) == "true":
            readers = () if self._state.holds.is_work_queue(name) else self._state.offsets.readers_of(name)
            added += CREDIT_BYTES * sum(len(self._state.offsets.row_of(group, name)) for group in readers)
        if added <= 0 or self._admit({key: added // OFFSET_BYTES}):
            return None
        return self._take(user, [(key, added, partial(table.get, name))])

    def _take(self, user: str, additions: Iterable[_Addition]) -> str | None:
        until = self._monotonic() + CREATION_S
        for key, nbytes, exists in additions:
            if not self._reserve.take(user, CATALOG_BYTES, key, partial(self._counts, exists, until), nbytes):
                return (
                    f"User:{user} has used up its share of the topics, groups and offsets of this Raft group "
                    "(CATALOG_BYTES): delete unused ones, or ask an administrator to create these."
                )
        return None

    def filter_denial(self, user: str, group: str, topic: str, filters: Filters) -> str | None:
        """Like `denial`, for new filters of a group in a work queue."""
        queues = config.read_queue_nums if (config := self._state.topics.get_pending(topic)) else 0
        key, nbytes = (group, topic, hash(str(filters))), size_of(filters) + (START_BYTES + END_BYTES) * queues
        exists = partial(self._state.tables.task_readers.has_had_filter, group, topic)
        counts = partial(self._counts, exists, self._monotonic() + CREATION_S)
        if self._reserve.take(user, CATALOG_BYTES, key, counts, nbytes + NAME_BYTES):
            return None
        return (
            f"User:{user} has used up its share of the stored filters of this Raft group (CATALOG_BYTES): keep the "
            f"present filter of {group} in {topic}, or delete unused work queues."
        )

    def credit_denial(self, user: str, group: str, topic: str, nbytes: int, part: Hashable) -> str | None:
        """Like `denial`, for a record of the filters with which a group has read a part of a work queue."""
        held = partial(self._state.tables.task_readers.credit_bytes_of, group, topic)
        key = group, topic, part, (before := held()), nbytes  # so a repeated request that has added nothing is free
        if self._admit({key: nbytes // OFFSET_BYTES}):
            return None
        return self._take(user, [(key, nbytes + NAME_BYTES, lambda: held() > before)])

    def _counts(self, exists: Callable[[], object], until: float) -> bool:
        return self._monotonic() < until or bool(exists())

    def _additions(self, rights: Sequence[Right]) -> Iterator[_Addition]:
        """Yield each new name, and each new topic of a group."""
        state = self._state
        for action, kind, name in rights:
            table = state.groups if kind is Kind.GROUP else state.topics
            if kind is not Kind.CLUSTER and action in _ADDING and table.get(name) is None:
                queues = 1 if kind is Kind.GROUP else state.config.default_topic_queues
                yield (kind, name), NAME_BYTES + QUEUE_BYTES * queues, partial(table.get, name)
        for group, topic in _subscriptions_in(state, rights):
            if not state.offsets.has_offsets(group, name := topic.topic_name):
                nbytes = ROW_BYTES + (LOCK_BYTES + OFFSET_BYTES) * open_queues(topic)
                yield (group, name), nbytes, partial(self._may_have_offsets, group, name)

    def _may_have_offsets(self, group: str, topic: str) -> bool:
        return self._state.topics.get(topic) is not None or self._state.offsets.former.has_read(group, topic)
