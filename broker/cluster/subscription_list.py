"""Lists this Raft group's subscriptions and attributes for the polls of the others (`broker.cluster.subscriptions`)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import repeat
from typing import TYPE_CHECKING, Final

import msgspec

from broker.state.claims import ANY_TOPIC
from broker.state.topics import is_subscribable
from quorate.remoting.attributes import HOLD_UNREAD, RESERVE_BYTES, RESERVE_TIME, WORK_QUEUE
from quorate.remoting.bodies import Body, SubscriptionGroupConfig, TopicConfig
from quorate.remoting.paging import Page

if TYPE_CHECKING:
    from broker.state.machine import BrokerState

RETENTION_ATTRIBUTES: Final = WORK_QUEUE.name, HOLD_UNREAD.name, RESERVE_TIME.name, RESERVE_BYTES.name
NAMES_PER_REQUEST: Final = 200
"""How many claimed topics, and how many new ones, a request may ask about."""
SAMPLE_SIZE: Final = 100
"""How many of the claimed topics, and of the unconfirmed ones, a poll asks about."""
AFTER_ALL: Final = "\x7f"
"""The page after this name has no groups."""
_TOPICS_PER_ROW, _BYTES_PER_ROW = 16, 64
"""Listing this many topics of a group, or bytes of its settings, costs as much as a row of any other listing."""


class Subscribed(Body):
    """A consumer group, and the topics to which it subscribes."""

    config: SubscriptionGroupConfig
    topics: list[str]
    held: Sequence[str] = ()
    """Those of the topics that are held."""


class SubscribedList(Body):
    """The response to LIST_SUBSCRIPTIONS."""

    version: str = ""
    """With this as `since`, the next listing has only the groups whose subscriptions have changed."""
    groups: Sequence[Subscribed] = ()
    closed_ms: int = 0
    """When this Raft group was closed to clients, or 0. It has gained no subscription since."""
    is_released: bool = False
    """Whether this Raft group's drain has finished. It may have missed changes since, so its listing does not count."""
    unheld: Sequence[str] = ()
    """Those of the request's `claimed` topics that are missing or not held."""
    attributes: dict[str, dict[str, str]] = msgspec.field(default_factory=dict)
    """The `RETENTION_ATTRIBUTES` of the request's `new` topics that exist, and of some unconfirmed ones."""


def retention_of(config: TopicConfig) -> dict[str, str]:
    return {name: config.attributes[name] for name in RETENTION_ATTRIBUTES if name in config.attributes}


class SubscriptionLister:
    """Tracks which groups have changed since a listing. It must be told of changed groups and topics."""

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._is_subscribable = partial(is_subscribable, state.config)
        self._rng = state.env.rng("broker.subscriptions")
        self._started_ms = state.env.clock.wall_ms()
        """Part of the `version`, because a Raft group repeats its terms after a restore."""
        self._serial = 0
        self._serials: dict[str, int] = {}
        """The value of `_serial` at each group's latest new subscription."""
        state.offsets.on_moving.append(self._offset_moving)
        state.offsets.on_begun_elsewhere.append(self._list_again)

    def _offset_moving(self, group: str, _topic: str, _queue_id: int, distance: int, _by_pop: bool) -> None:
        if not distance:
            self._list_again(group)

    def _list_again(self, group: str) -> None:
        self._serial = self._serials[group] = self._serial + 1

    def group_changed(self, name: str) -> bool:
        """Return whether the group has been deleted, or may be new."""
        is_new = name not in self._serials
        self._list_again(name)
        if is_deleted := self._state.groups.get(name) is None:
            del self._serials[name]
        return is_new or is_deleted

    def topics_changed(self, names: list[str]) -> None:
        self._serial += 1  # their hold may have changed
        self._serials |= {group: self._serial for name in names for group in self._state.holds.subscribers(name)}

    @property
    def version(self) -> str:
        return f"{self._state.raft.group_uuid} {self._state.term} {self._started_ms} {self._serial}"

    def unheld(self, topics: Iterable[str]) -> list[str]:
        holds = self._state.holds
        return [each for each in topics if not (holds.topics if each == ANY_TOPIC else holds.may_hold(each))]

    def sample(self, topics: Iterable[str]) -> list[str]:
        """Choose topics to ask about. Some are never settled, and must not displace the others."""
        return self._rng.sample(names := list(topics), min(len(names), SAMPLE_SIZE))

    def listing(self, claimed: str | None, new: str | None, *, is_first: bool) -> SubscribedList:
        """Return a page without its groups. `claimed` and `new` name the topics that the poller asks about."""
        limit, state = NAMES_PER_REQUEST, self._state
        claims, names = ((each or "").split(maxsplit=limit)[:limit] for each in (claimed, new))
        unconfirmed = self.sample(state.tables.unconfirmed.topics) if is_first else []
        configs = map(state.topics.get_pending, [*names, *unconfirmed])
        return SubscribedList(
            version=self.version,
            unheld=self.unheld(claims),
            closed_ms=state.topics.closed_ms,
            is_released=state.topics.is_released,
            attributes={each.topic_name: retention_of(each) for each in configs if each is not None},
        )

    def add_changed(self, page: Page, since: str, add: Callable[[Subscribed], None]) -> Iterator[None]:
        """Pass the groups of `page` that may have changed after the version `since` to `add`, in steps."""
        state, (leader, _, serial) = self._state, since[:200].rpartition(" ")
        known = int(serial) if leader == self.version.rpartition(" ")[0] and serial.isdecimal() else -1
        for group in page.take(state.groups.names.after(page.after)) if known != self._serial else ():
            rows = 0
            if self._serials.get(group, 0) > known and (config := state.groups.get(group)) is not None:
                if topics := list(filter(self._is_subscribable, state.offsets.subscriptions_of(group))):
                    add(Subscribed(config=config, topics=topics, held=list(filter(state.holds.__contains__, topics))))
                rows = state.offsets.count_topics(group) // _TOPICS_PER_ROW
                page.count(0, rows := rows + state.groups.extra_bytes(config) // _BYTES_PER_ROW)
            yield from repeat(None, 1 + rows)
