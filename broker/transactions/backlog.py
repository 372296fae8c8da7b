"""Orders the check-backs of a round, so that one user's open transactions do not delay those of another.

A half message does not name its user, and a user can create any number of topics. So the topics that the access rules
grant to the same users share one turn, which they take in turn.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import batched, chain, islice
from typing import Final

from broker.steps import PART_ROWS, Pacer
from quorate.access.control import AccessControl
from quorate.access.model import Action, Kind, RuleIndex

_TOPIC_ROWS: Final = 128
"""Preparing a topic for a round costs about as much as this many transactions."""


class Backlog:
    """The open transactions that are old enough for a check-back, by topic. Only the leader keeps them."""

    def __init__(self) -> None:
        self.end = 0
        """The transactions from this id on have not been added yet."""
        self.round: Iterator[int] = iter(())
        """The transactions that remain of the current round."""
        self._by_topic: OrderedDict[str, array[int]] = OrderedDict()
        """The topic that has waited longest for its turn comes first."""
        self._taken: dict[str, int] = {}
        """How many of a topic's transactions the round has taken, or 0 once it has taken all."""

    def add(self, transaction: int, topic: str) -> None:
        if topic not in self._by_topic:
            self._by_topic[topic] = array("q")
        self._by_topic[topic].append(transaction)
        self.end = transaction + 1

    async def begin_round(self, is_open: Callable[[int], bool], users_of: Callable[[str], str]) -> int:
        """Replace the current round, and return the size of the new one. Each topic continues where it has stopped."""
        by_users: defaultdict[str, list[Iterator[int]]] = defaultdict(list)
        pacer, count = Pacer(32 * PART_ROWS), 0
        for topic in list(self._by_topic):
            former, kept, taken = self._by_topic.pop(topic), array("q"), self._taken.pop(topic, 0)
            for part in batched(chain(former[taken:], former[:taken]), PART_ROWS, strict=False):
                kept.extend(filter(is_open, part))
                await pacer.add(len(part) + _TOPIC_ROWS)
            if kept:
                self._by_topic[topic] = kept
                by_users[users_of(topic)].append(self._take(topic, len(kept)))
                count += len(kept)
        self.round = in_turn(map(in_turn, by_users.values()))
        return count

    def _take(self, topic: str, count: int) -> Iterator[int]:
        for at in range(count):
            self._taken[topic] = (at + 1) % count
            self._by_topic.move_to_end(topic)
            yield self._by_topic[topic][at]


def in_turn(sources: Iterable[Iterator[int]]) -> Iterator[int]:
    """Yield one transaction of each source at a time."""
    waiting = deque(sources)
    while waiting:
        for transaction in islice(source := waiting.popleft(), 1):
            waiting.append(source)
            yield transaction


class Publishers:
    """Names the users who hold the most specific rule that allows sending to a topic."""

    def __init__(self, control: AccessControl) -> None:
        self._control = control
        self._version, self._of = control.version, _publishers(control)

    def of(self, topic: str) -> str:
        if self._version != self._control.version:
            self._version, self._of = self._control.version, _publishers(self._control)
        return self._of(topic)


def _publishers(control: AccessControl) -> Callable[[str], str]:
    users = {**(control.table.users if control.table else {}), **control.local.users}
    grants = [
        (user.name, rule)
        for user in users.values()
        for rule in user.rules
        if rule.is_allowed and Action.PUB in rule.actions and rule.resource.kind in (Kind.TOPIC, None)
    ]
    index, names = RuleIndex(rule for _name, rule in grants), defaultdict[Hashable, set[str]](set)
    for name, rule in grants:
        names[rule.resource.name, rule.resource.is_prefix].add(name)
    joined = {pattern: " ".join(sorted(holders)) for pattern, holders in names.items()}
    return lambda topic: joined.get(index.pattern_of(topic), "")
