"""Bounds each topic's queues times its groups, with which the cost of a purge, a reset or a conversion grows.

Also bounds each group's topics, with which the cost of its deletion grows, and the queues of all topics. A queue takes
memory only once it has a message, but a send to an existing queue must not be rejected for that.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable
from functools import partial
from itertools import accumulate, islice, takewhile
from typing import TYPE_CHECKING, Final

from broker.access.catalog import CREATION_S, Subscription
from broker.shares import Reserve
from broker.state.groups import DEFAULT_GROUPS
from broker.state.topics import open_queues, owner_of, retry_topic
from quorate._limits import GROUP_TOPICS, RAFT_GROUP_QUEUES, TOPIC_OFFSETS
from quorate.remoting.codes import RETRY_TOPIC_PREFIX
from quorate.remoting.pop_info import normal_topic

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from quorate.remoting.bodies import TopicConfig

ADMITTED_MAX: Final = 65_536
EXPIRED_AT_ONCE: Final = 1_024
QUEUES_MIN: Final = 16
"""A narrower topic counts as this wide, because a group costs as much as several of its offsets."""
CHANGED_FACTOR: Final = 1.5
"""How far beyond `TOPIC_OFFSETS` an ordinary user may still change a topic. It exceeds the reserve."""
CLOSED_AT_ONCE: Final = 8_192
"""A new subscriber gets offsets in all closed queues in one step, so a user may be about to add only so many."""


class TopicSizes:
    """Decides whether a user may give a topic another group, or more queues."""

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._monotonic = state.env.clock.monotonic
        self._reserve = Reserve()
        self._built_in = {group: Reserve() for group in DEFAULT_GROUPS}
        """All users share these groups, so each has a reserve of topics."""
        self._admitted: OrderedDict[tuple[str, str], float] = OrderedDict()
        """Each (group, topic) that may be about to get its first offset, and until when it counts. Oldest first."""
        self._by_topic: dict[str, set[str]] = {}
        self._by_group: dict[str, set[str]] = {}
        self._with_closed: dict[str, dict[tuple[str, str], int]] = {}
        """By user, those of them whose topic is held and has closed queues, with the number of these."""
        state.topics.on_deleted.append(self._topics_deleted)
        state.offsets.on_new_row.append(self._forget)

    def _topics_deleted(self, names: set[str]) -> None:
        """End the admissions to these topics, because their successors may be wider."""
        for key in [(group, name) for name in names for group in self._by_topic.get(name, ())]:
            self._forget(key)

    def denial(self, user: str, new: Iterable[Subscription]) -> str | None:
        """Admit the groups that are new to a topic. Return an error message if one does not fit."""
        self._expire()
        for group, topic in new:
            key = group, topic.topic_name
            if not self._is_starting(key) and (excess := self._excess(user, key, topic)) is not None:
                return excess
            self._by_topic.setdefault(key[1], set()).add(group)
            self._by_group.setdefault(group, set()).add(key[1])
            self._admitted[key] = self._monotonic() + CREATION_S
            self._admitted.move_to_end(key)
            if len(self._admitted) > ADMITTED_MAX:
                self._forget(next(iter(self._admitted)))
        return None

    def _excess(self, user: str, key: tuple[str, str], topic: TopicConfig) -> str | None:
        (group, name), queues = key, self._width(topic)
        count = self._state.offsets.count_topics(group) + len(self._by_group.get(group, ()))
        exists = partial(self._counts, key)
        is_full = count >= GROUP_TOPICS and not self._has_retries_in(group, name)
        reserve = self._built_in.get(group)
        # Another Raft group has admitted a subscription that has no user here.
        if is_full and not (reserve and (not user or reserve.take(user, GROUP_TOPICS, key, exists))):
            return (
                f"User:{user} cannot give the consumer group {group} another topic, because it has {GROUP_TOPICS} "
                "(GROUP_TOPICS): use another group, or ask an administrator."
            )
        total = queues * self._groups(name)
        if total + queues > TOPIC_OFFSETS and not self._reserve.take(user, TOPIC_OFFSETS, key, exists, queues, total):
            return _too_large(user, name, "another group", "delete unused groups")
        used = self._state.queues.queues_of(name) if name in self._state.holds else ()
        if closed := len(used) - bisect_left(used, open_queues(topic)):
            own = {each: count for each, count in self._with_closed.get(user, {}).items() if self._is_starting(each)}
            self._with_closed[user] = own
            if own and sum(own.values()) + closed > CLOSED_AT_ONCE:
                return f"User:{user} is adding too many groups to closed queues, such as those of {name}: try again."
            own[key] = max(closed, QUEUES_MIN)
        return None

    def _has_retries_in(self, group: str, name: str) -> bool:
        """Return whether `name` is a retry topic of the group, for pulls or for a topic that it reads."""
        origin = normal_topic(group, name)
        return name == retry_topic(group) or (
            not origin.startswith(RETRY_TOPIC_PREFIX) and origin != name and self._counts((group, origin))
        )

    def widening_denial(self, user: str, name: str, queues: int) -> str | None:
        """Return an error message if a topic has too many groups to grow to this number of queues."""
        self._expire()
        topic = self._state.topics.get_pending(name)
        is_wider = topic is not None and queues > self._width(topic)
        if is_wider and queues * self._groups(name) > TOPIC_OFFSETS:
            return _too_large(user, name, f"{queues} queues", "choose fewer")
        return None

    def change_denial(self, user: str, name: str) -> str | None:
        """Return an error message if a topic has too many offsets to be changed in one step, however it got them."""
        offsets = self._state.offsets
        sizes = (max(len(offsets.row_of(group, name)), QUEUES_MIN) for group in offsets.readers_of(name))
        if all(total <= CHANGED_FACTOR * TOPIC_OFFSETS for total in accumulate(sizes)):
            return None
        return (
            f"User:{user} cannot change, purge or delete the topic {name}, because its consumer groups have far more "
            f"than {TOPIC_OFFSETS} offsets in it (TOPIC_OFFSETS): first delete groups with their offsets (-r), or ask "
            "an administrator."
        )

    def _width(self, topic: TopicConfig) -> int:
        """Return the number of a topic's queues, closed ones too."""
        used = self._state.queues.pending.get(topic.topic_name.encode(), ())
        # A group's change of filter keeps a number for each queue id up to the highest in use.
        spanned = max(used, default=0) // QUEUES_MIN
        return max(open_queues(topic), len(used), spanned, QUEUES_MIN)

    def _groups(self, topic: str) -> int:
        return len(self._state.offsets.readers_of(topic)) + len(self._by_topic.get(topic, ()))

    def _expire(self) -> None:
        now = self._monotonic()
        for key in list(takewhile(lambda key: self._admitted[key] <= now, islice(self._admitted, EXPIRED_AT_ONCE))):
            self._forget(key)

    def _is_starting(self, key: tuple[str, str]) -> bool:
        return self._monotonic() < self._admitted.get(key, -math.inf)

    def _counts(self, key: tuple[str, str]) -> bool:
        return self._is_starting(key) or bool(self._state.offsets.row_of(*key))

    def _forget(self, key: tuple[str, str]) -> None:
        if self._admitted.pop(key, None) is None:
            return
        for index, name, other in (self._by_group, key[0], key[1]), (self._by_topic, key[1], key[0]):
            index[name].remove(other)
            if not index[name]:
                del index[name]


class QueueCount:
    """Decides whether a user may add queues to the Raft group."""

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._monotonic = state.env.clock.monotonic
        self._reserve = Reserve()
        self._admitted: dict[str, int] = {}
        """By topic, the queues that it may be about to get. A list of topics is admitted before any is logged."""
        self._admitted_total, self._admitted_until = 0, 0.0
        state.on_topics_changed.append(self._topics_changed)

    def _topics_changed(self, names: list[str]) -> None:
        self._admitted_total -= sum(self._admitted.pop(name, 0) for name in names)

    def denial(self, user: str, name: str, queues: int, used: int, *, is_now: bool = False) -> str | None:
        """Admit this number of queues for a topic. Return an error message if the further ones do not fit.

        `used` is the number of queues that have had a message. They keep their memory even if they are closed.
        `is_now` is true if a retry topic is being created, and not only configured for its group.
        """
        topics, now = self._state.topics, self._monotonic()
        if now >= self._admitted_until:
            self._admitted, self._admitted_total, self._admitted_until = {}, 0, now + CREATION_S
        # A retry topic may be created at any later time, so only the reserve can count its further queues until then.
        group = None if is_now or topics.get(name) else owner_of(name)
        added = queues - (1 if group else topics.width_of(name)) - self._admitted.get(name, 0)
        if added <= 0:
            return None
        count = max(topics.queue_count, used)
        if not group and count + self._admitted_total + added <= RAFT_GROUP_QUEUES:
            self._admitted[name] = self._admitted.get(name, 0) + added
            self._admitted_total += added
            return None
        counts = partial(self._counts, name, group, now + CREATION_S)
        if self._reserve.take(user, RAFT_GROUP_QUEUES, (name, queues), counts, added):
            return None
        return (
            f"User:{user} cannot give the topic {name} {queues} queues in {self._state.config.broker_name}, which has "
            f"{count} of {RAFT_GROUP_QUEUES} (RAFT_GROUP_QUEUES), because it has used up its share: choose fewer or "
            "another Raft group, delete unused topics, or ask an administrator."
        )

    def _counts(self, name: str, group: str | None, until: float) -> bool:
        state = self._state
        return self._monotonic() < until or bool(state.topics.get(name) or state.groups.get(group or ""))


def _too_large(user: str, topic: str, addition: str, step: str) -> str:
    return (
        f"User:{user} cannot give the topic {topic} {addition}, because its queues times its consumer groups would "
        f"exceed {TOPIC_OFFSETS} (TOPIC_OFFSETS): {step}, or ask an administrator."
    )
