"""Orders the check-backs of a round, so that one user's open transactions do not delay those of another.

A half message does not name its user, and a user can create any number of topics. So the topics that the access rules
grant to the same users share one turn, which they take in turn.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import partial
from heapq import heappop, heappush
from itertools import chain, islice
from typing import Final

from broker.steps import PART_CALLS
from quorate.access.control import AccessControl
from quorate.access.model import Action, Kind, RuleIndex

_TURN_S: Final = 0.0001
"""The least time that a turn counts for."""


class _Rotation:
    """A first-in, first-out queue of transactions that takes 8 bytes for each."""

    __slots__ = ("added", "next")

    def __init__(self) -> None:
        self.added, self.next = array("q"), array("q")

    def __len__(self) -> int:
        return len(self.added) + len(self.next)

    def take(self) -> int:
        if not self.next:
            self.added, self.next = array("q"), self.added
            self.next.reverse()
        return self.next.pop()


class Backlog:
    """The open transactions that are old enough for a check-back, by topic. Only the leader keeps them."""

    def __init__(self, is_open: Callable[[int], bool], users_of: Callable[[str], str]) -> None:
        self._is_open, self._users_of = is_open, users_of
        self.spent_s = 0.0
        """How long the last item of `round` has taken. The caller sets this before it takes the next one."""
        self.end = 0
        """The transactions from this id on have not been added yet."""
        self.round: Iterator[int | None] = iter(())
        """The transactions that remain of the current round. None stands for some that have ended."""
        self._by_topic: dict[str, _Rotation] = {}
        self._turns: defaultdict[str, OrderedDict[str, None]] = defaultdict(OrderedDict)
        """The topics by their users. Of both, those that have waited longest for their turn come first."""

    def add(self, transaction: int, topic: str) -> None:
        if topic not in self._by_topic:
            self._by_topic[topic] = _Rotation()
            self._turns[self._users_of(topic)][topic] = None
        self._by_topic[topic].added.append(transaction)
        self.end = transaction + 1

    def begin_round(self) -> None:
        """Replace the current round. Each topic continues where it has stopped, and is visited only in its turn."""
        self._turns = defaultdict(OrderedDict, {users: topics for users, topics in self._turns.items() if topics})
        turns = [map(partial(self._take, users), list(topics)) for users, topics in self._turns.items()]
        self.round = self._by_time(map(in_turn, turns))

    def _by_time(self, sources: Iterable[Iterator[int | None]]) -> Iterator[int | None]:
        """Yield the next item of the users whose items have taken the least time in this round."""
        heap = [(0.0, number, source) for number, source in enumerate(sources)]
        while heap:
            total_s, number, source = heappop(heap)
            for item in islice(source, 1):
                self.spent_s = 0.0
                yield item
                heappush(heap, (total_s + max(self.spent_s, _TURN_S), number, source))

    def _take(self, users: str, topic: str) -> Iterator[int | None]:
        """Yield each transaction that a topic has now, and keep the open ones for the next round."""
        rotation, left = self._by_topic[topic], len(self._by_topic[topic])
        while left:
            found = None
            for _ in range(min(left, PART_CALLS)):
                left -= 1
                if self._is_open(transaction := rotation.take()):
                    rotation.added.append(found := transaction)
                    break
            users = self._end_turn(users, topic)
            yield found

    def _end_turn(self, users: str, topic: str) -> str:
        """Move a topic and its users to the back. Return its present users, because the rules may have changed."""
        self._turns[users] = self._turns.pop(users)
        del self._turns[users][topic]
        if self._by_topic[topic]:
            self._turns[users := self._users_of(topic)][topic] = None
        else:
            del self._by_topic[topic]
        return users


def in_turn[T](sources: Iterable[Iterator[T]]) -> Iterator[T]:
    """Yield one item of each source at a time."""
    waiting: deque[Iterator[T]] = deque()

    def again() -> Iterator[Iterator[T]]:
        while waiting:
            yield waiting.popleft()

    for source in chain(sources, again()):
        for item in islice(source, 1):
            waiting.append(source)
            yield item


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
