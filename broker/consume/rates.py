"""Limits how many messages a second a consumer group receives from this Raft group (the attribute `consume.rate`).

A pull or pop gets no more messages than its group's token bucket allows. With an empty bucket it waits, as it would for
a message, and the waiting queues take turns. Followers serve pulls too, so each member tells the others what it has
delivered, and every bucket is charged for all deliveries.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Final

import cbor2
import trio
from attrs import Factory, define

from broker.peer_messages import DELIVERED
from broker.steps import by_weight
from broker.token_buckets import UNLIMITED, Rate
from dledger.wake_up import WakeUp
from quorate.remoting.attributes import CONSUME_RATE

if TYPE_CHECKING:
    from broker.loop import NodeLoop
    from broker.state.machine import BrokerState

TURN_INTERVAL_S: Final = 0.05
BURST_S: Final = 0.25
"""After a pause, a group may receive this many seconds' worth of its rate at once, and one message more."""
_GROUPS_AT_ONCE: Final = 16


@define
class _Limited:
    """A group that has used some of its rate recently."""

    rate: Rate = Factory(Rate)
    turns: dict[Hashable, Callable[[], None]] = Factory(dict)
    """The callbacks that retry the requests waiting at each queue, in the order of their turns."""
    unreported: int = 0


class ConsumeRates:
    """The token buckets of the consumer groups that have a rate."""

    def __init__(self, state: BrokerState, loop: NodeLoop) -> None:
        self._state = state
        self._loop = loop
        self._clock = state.env.clock
        self._groups: dict[str, _Limited] = {}
        self._has_turn: str | None = None
        self._in_use = WakeUp()
        loop.peer_messages.subscribe(self._on_report, DELIVERED)

    def of(self, group: str) -> int:
        """Return a group's rate, or 0 if it has none."""
        config = self._state.groups.get(group)
        return CONSUME_RATE.of(config.attributes) if config is not None and config.attributes else 0

    def _limited(self, group: str) -> _Limited | None:
        if not (per_second := self.of(group)):
            return None
        if (limited := self._groups.get(group)) is None:
            limited = self._groups[group] = _Limited()
            self._in_use.notify()
        limited.rate.per_second, limited.rate.burst_s = per_second, BURST_S + 1 / per_second
        return limited

    def allowance(self, group: str) -> int:
        """Return how many messages the group may receive now. A new request does not overtake waiting ones."""
        if (limited := self._limited(group)) is None:
            return UNLIMITED
        return 0 if limited.turns and self._has_turn != group else limited.rate.allowance(None, self._clock.monotonic())

    def charge(self, group: str, messages: int) -> None:
        if (limited := self._limited(group)) is not None:
            limited.rate.take(None, messages, self._clock.monotonic())
            limited.unreported += messages

    def wait(self, group: str, queue: Hashable, retry: Callable[[], None]) -> None:
        """Call `retry` once, when it is the turn of `queue`. Call this after `allowance` has returned 0."""
        self._groups[group].turns.setdefault(queue, retry)

    def _on_report(self, _peer_id: str, payload: bytes) -> None:
        for group, messages in cbor2.loads(payload[1:]).items():
            if (limited := self._limited(group)) is not None:
                limited.rate.take(None, messages, self._clock.monotonic())

    async def run(self) -> None:
        """Give the waiting requests their turns, and report deliveries to the other members, until cancelled."""
        raft = self._state.raft
        while True:
            if not self._groups:
                await self._in_use.wait()
            await self._clock.sleep(TURN_INTERVAL_S)
            report: dict[str, int] = {}
            turns = chain(self._give_turns(), self._settle(report))
            while list(self._loop.steps.one_step(turns)):
                self._loop.flush_responses()
                await trio.lowlevel.checkpoint()
            if report:
                payload = bytes([DELIVERED]) + cbor2.dumps(report)
                for member in set(raft.members.all) - {raft.node_id}:
                    raft.send_app(member, payload)

    def _settle(self, report: dict[str, int]) -> Iterator[None]:
        """Move the unreported deliveries to `report`, and forget the idle groups. Yield after every few groups."""
        for group, pause in by_weight(list(self._groups), lambda _group: 1, _GROUPS_AT_ONCE):
            yield from pause
            limited = self._groups[group]
            if limited.unreported:
                report[group], limited.unreported = limited.unreported, 0
            limited.rate.evict(self._clock.monotonic())
            if not limited.turns and not len(limited.rate):
                del self._groups[group]

    def _give_turns(self) -> Iterator[None]:
        """Yield after each turn, and after every few groups."""
        for group, pause in by_weight(list(self._groups), lambda _group: 1, _GROUPS_AT_ONCE):
            yield from pause
            limited = self._groups[group]
            for queue in list(limited.turns):
                self._has_turn = group
                try:
                    if not self.allowance(group):
                        break
                    limited.turns.pop(queue)()
                finally:
                    self._has_turn = None
                yield
