"""Raises floors on the leader, without hiding a message that is needed.

A floor stops at the first message that waits for a holder. It passes messages in flight and open transactions, and pins
them in the same operation, so that a long task does not keep the finished ones behind it. It does the same with the
finished copy of a resent dead letter, by which that letter is recognized as resent.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice, repeat
from typing import TYPE_CHECKING, Any, Final

import trio

from broker.peer_versions import PINNED_COPIES_SINCE
from broker.retention.dead_letters import ResentLetters
from broker.retention.visible import Floors, offset_at
from broker.state.floors import floor_operation
from broker.state.holds import NOTHING_NEEDED, QUEUES_PER_STEP
from broker.state.pop_batches import offsets_of
from broker.state.proposer import is_committed
from broker.state.topics import HALF_TOPIC, dlq_topic, owner_of, retry_topic
from broker.storage.records import UNIT_RANGE
from quorate.remoting.codes import SCHEDULE_TOPIC, TIMER_TOPIC

if TYPE_CHECKING:
    from broker.state.holds import Steps
    from broker.state.machine import BrokerState
    from broker.storage.queue_state import QueueState

PINS_PER_TOPIC_MAX: Final = 4_096
PINS_MAX: Final = 65_536
"""A floor waits at a message that cannot be pinned within these limits."""
SYSTEM_TOPICS: Final = (SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC)
"""These need only what has yet to be delivered."""

Operation = tuple[Any, ...]


class Hider:
    """Turns the floors that a limit wants into log operations."""

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self.letters = ResentLetters(state)
        self.waited_s = 0.0
        """How long `log` has waited for commits, in total."""
        self.started: dict[str, dict[int, int]] = {}
        """The value of `Holds.started` before the last scan."""

    def ends(self, topic: str) -> Floors:
        """Return the ends of a topic's queues, including the uncommitted messages."""
        return {queue: queue.next_offset for queue in self._state.queues.pending.get(topic.encode(), {}).values()}

    async def before(self, topic: str, position: int) -> Floors:
        """Return the floors that hide a topic's messages before a log position, if they hide any. Raises OSError."""
        queues, floors = self._state.queues, {}
        for queue_id in queues.queues_of(topic):
            if (queue := queues.get(topic, queue_id)) is not None and queue.min_offset < queue.max_offset:
                if (offset := offset_at(queues, queue, position)) > queue.min_offset:
                    floors[queue] = offset
                await trio.lowlevel.checkpoint()
        return floors

    async def unneeded(self, topic: str, floors: Floors, assumed: Floors | None = None) -> Floors:
        """Lower `floors` to the first message of each queue that waits for a holder. Raises OSError.

        The dead letters below the `assumed` floors keep no retries.
        """
        state, holds = self._state, self._state.holds
        letter = self._first_letter(topic, {})
        if letter is not None and state.tables.pins.is_enabled and not state.raft.older_members(PINNED_COPIES_SINCE):
            for queue, offset in floors.items():
                start = offset_at(state.queues, queue, letter)
                await self.letters.find_copies(queue, start, min(offset, self._finished_to(queue)))
        needed = (
            await holds.run_steps(holds.first_needed(topic, can_pin=state.tables.pins.is_enabled)) if floors else None
        )
        if needed is None:
            return {}

        def lower() -> Steps[Floors]:
            lowered = {}
            for queue, offset in floors.items():
                # A held queue that `needed` omits is newer than the search.
                if not queue.gone and (queue.queue_id in needed or topic not in holds):
                    first = needed.get(queue.queue_id, (offset,))[0]
                    lowered[queue] = min(offset, first, self._first_undelivered(queue, assumed or {}))
                readers = state.offsets.readers_of(topic) if owner_of(topic) else ()
                yield from repeat(None, 1 + len(readers) // QUEUES_PER_STEP)
            return lowered

        return await holds.run_steps(lower()) or {}

    def _first_undelivered(self, queue: QueueState, assumed: Floors) -> int:
        """Return the first offset that is needed as a delayed message, a half message, a retry or a dead letter."""
        state, topic, queue_id, holds = self._state, queue.topic, queue.queue_id, self._state.holds
        if topic == SCHEDULE_TOPIC:
            return state.delay.get(queue_id + 1) or 0
        if topic == TIMER_TOPIC:
            return state.timers.oldest_offset(state.queues)
        if topic == HALF_TOPIC:
            table = state.transactions
            unpinnable = islice(table.checks, 2 * PINS_PER_TOPIC_MAX, None)  # this bounds the search for pins
            return next(unpinnable, table.frontier) if state.tables.pins.is_enabled else table.oldest_copy()
        hold, owner = holds.found.get((topic, queue_id)), owner_of(topic)
        if owner is None:
            return self.letters.resent_to(queue) if holds.owner_of_letters(topic) is not None else NOTHING_NEEDED
        first = offset_at(state.queues, queue, holds.found_before)
        if (letter := self._first_letter(topic, assumed)) is not None:
            searched = min(self.letters.copies.get(queue, (0,))[0], self._finished_to(queue))
            first = min(first, max(offset_at(state.queues, queue, letter), searched))
        groups = () if hold is None else {owner if hold.group is None else hold.group, *holds.subscribers(topic)}
        offsets = (holds.offset_of(group, topic, queue_id) for group in groups)
        return min([first, *(each for each in offsets if each is not None)])

    def _first_letter(self, topic: str, assumed: Floors) -> int | None:
        """Return the position from which a pull retry topic may have copies of dead letters. Raises OSError."""
        queues, owner = self._state.queues, owner_of(topic)
        letters = queues.get(dlq_topic(owner), 0) if owner and topic == retry_topic(owner) else None
        return None if letters is None else queues.first_position(letters.topic, 0, assumed.get(letters, 0))

    def _finished_to(self, retries: QueueState) -> int:
        return self._state.offsets.query(owner_of(retries.topic) or "", retries.topic, retries.queue_id) or 0

    def _in_flight(self, topic: str, floors: Mapping[int, int]) -> Steps[dict[int, set[int]]]:
        """Find the offsets below `floors` that are in flight, or belong to open transactions or resent letters."""
        state, found = self._state, {queue_id: set[int]() for queue_id in floors}
        if topic == HALF_TOPIC and 0 in floors:
            copies = map(state.transactions.copy_of, state.transactions.open_before(floors[0]))
            found[0].update(copy for copy in copies if copy < floors[0])
        letter = self._first_letter(topic, {})
        for queue in () if letter is None else (each for each in self.ends(topic) if each.queue_id in floors):
            pins = state.queues.pinned(topic, at := queue.queue_id).items()
            found[at].update(offset for offset, unit in pins if UNIT_RANGE.unpack(unit)[0] > (letter or 0))
            found[at].update(each for each in self.letters.copies.get(queue, (0, []))[1] if each < floors[at])
        for parts in [state.tables.pop.batches_in_steps(group, topic) for group in state.offsets.groups_of(topic)]:
            for batches, _pause in parts:
                for key, batch in batches:
                    if key.start < (floor := floors.get(key.queue_id, 0)):
                        found[key.queue_id].update(each for each in offsets_of(key.start, batch.bits) if each < floor)
                yield
        return found

    async def operations(self, topic: str, floors: Floors, *, is_finished: bool) -> list[Operation]:
        """Return the operation that raises a topic's floors to the result of `unneeded`. Raises OSError.

        It also ends the pins that are no longer in flight. Without `is_finished`, unread messages count as expired.
        """
        state, queues = self._state, self._state.queues
        rows = {queue.queue_id: to for queue, to in floors.items() if to > queue.min_offset and not queue.gone}
        rows = {queue_id: queues.floor(topic, queue_id) for queue_id in queues.pins.get(topic, ())} | rows
        if not rows or not state.tables.pins.is_enabled:
            return [floor_operation(topic, rows, is_purge=is_finished)] if rows else []
        known = list(queues.pending.get(topic.encode(), {}).values())
        in_flight = await state.holds.run_steps(self._in_flight(topic, rows))
        if in_flight is None or any(queue.gone for queue in known) or state.topics.is_being_deleted(topic):
            return []
        pins = self._pin(topic, rows, in_flight)
        old = {(queue_id, offset) for queue_id, offsets in queues.pins.get(topic, {}).items() for offset in offsets}
        is_raised = any(to > queues.min_offset(topic, queue_id) for queue_id, to in rows.items())
        if not is_raised and old == {(queue_id, offset) for queue_id, offset, _unit in pins}:
            return []
        return [floor_operation(topic, rows, is_purge=is_finished and is_raised, pins=pins)]

    async def reachable(
        self, topic: str, position: int, assumed: Floors | None = None
    ) -> tuple[Floors, list[tuple[int, int]]]:
        """Return how far a topic's floors can rise before `position`, and the (position, size) of the new pins."""
        floors = await self.unneeded(topic, await self.before(topic, position), assumed)
        queues = {queue.queue_id: queue for queue in floors}
        for _name, _topic, rows, _is_finished, *pins in await self.operations(topic, floors, is_finished=False):
            new = (unit for at, offset, unit in chain(*pins) if at in queues and offset >= queues[at].min_offset)
            return {queues[at]: to for at, to in rows if at in queues}, list(map(UNIT_RANGE.unpack, new))
        return {}, []

    def _pin(self, topic: str, floors: dict[int, int], in_flight: Mapping[int, set[int]]) -> list[list[Any]]:
        """Return the pins for the messages `in_flight`, and lower `floors` where pins are useless or too many."""
        queues, pins = self._state.queues, []
        own = sum(map(len, queues.pins.get(topic, {}).values()))
        free = min(PINS_PER_TOPIC_MAX - own, PINS_MAX - self._state.tables.pins.count)
        for queue_id, offsets in (each for each in in_flight.items() if each[1]):
            low = queues.min_offset(topic, queue_id)
            new = sorted(offset for offset in offsets if offset >= low)
            if len(new) > max(0, free):
                floors[queue_id] = new[max(0, free)]
                del new[max(0, free) :]
            while new and new[-1] == floors[queue_id] - 1:
                floors[queue_id] = new.pop()
            free -= len(new)
            for offset in (*sorted(offsets.intersection(queues.pinned(topic, queue_id))), *new):
                pins.append([queue_id, offset, queues.units(topic, queue_id, offset, 1)])
        return pins

    def _popped_meanwhile(self, operation: Operation) -> Iterator[tuple[int, int]]:
        """Yield the (queue id, offset) of the visible messages in flight that a floor operation does not pin.

        They were popped after its pins were chosen, or their pop is not committed yet.
        """
        state, (_name, topic, rows, _is_finished, *pins) = self._state, operation
        floors, pinned = dict(rows), {(queue_id, offset) for queue_id, offset, _unit in chain(*pins)}
        popped = [(key.queue_id, key.start) for key in state.tables.pop.opening_keys if key.topic == topic]
        popped += [(pop.queue_id, pop.offset) for pop in chain(*state.holds.popping.values()) if pop.topic == topic]
        popped += [(key[2], offset) for key, offset in state.holds.ordered_pops(topic, floors.keys())]
        # Only the start of these pops is known, and that alone may be purged, or pinned for another group.
        pins_of, low_of = partial(state.queues.pinned, topic), partial(state.queues.min_offset, topic)
        yield from ((at, max(start, low_of(at))) for at, start in popped if start not in pins_of(at))
        merged: dict[tuple[int, int], int] = {}  # many groups may have the same messages in flight
        for group in state.offsets.groups_of(topic):
            for (_group, _topic, at, start, _pop_ms), batch in state.tables.pop.of_topic(group, topic):
                if start < floors.get(at, 0):
                    merged[at, start] = merged.get((at, start), 0) | batch.bits
        taken = {(at, offset) for (at, start), bits in merged.items() for offset in offsets_of(start, bits)}
        yield from (each for each in taken - pinned if each[1] >= low_of(each[0]))

    def _lowered(self, operation: Operation, limits: Iterable[tuple[int, int]]) -> Operation:
        """Return a floor operation that hides nothing from the (queue id, offset) pairs in `limits` on."""
        _name, topic, rows, is_finished, *pins = operation
        floors = dict(rows)
        for queue_id, offset in limits:
            if queue_id in floors:
                floors[queue_id] = min(floors[queue_id], max(offset, self._state.queues.floor(topic, queue_id)))
        kept = [pin for pin in chain(*pins) if pin[1] < floors[pin[0]]]
        return floor_operation(topic, floors, is_purge=is_finished, pins=kept)

    def _still_valid(self, floors: list[Operation], *, is_finished: bool) -> Iterator[Operation]:
        """Yield what remains of floor operations at the end of the log, where more may be needed than they assumed."""
        state, holds, needs = self._state, self._state.holds, self._state.holds.pending_needs()
        for operation in floors:
            topic = operation[1]
            if topic in holds.needed_again or topic in needs.topics or state.topics.is_pending(topic):
                continue
            # A finished task is popped only after a start or a rewind, which saves a search of all pops.
            starts = (row for each in (self.started, holds.started) for row in each.get(topic, {}).items())
            taken = starts if is_finished else self._popped_meanwhile(operation)
            yield self._lowered(operation, chain(taken, needs.offsets.get(topic, ())))

    async def hide(self, floors: list[Operation], *, is_finished: bool = False) -> bool:
        """Log floor operations that were chosen since `Holds.needed_again` was cleared, as far as they are still valid.

        Returns whether all of them were committed unchanged.
        """
        valid = list(self._still_valid(floors, is_finished=is_finished)) if floors else []
        self._state.holds.rising = {(op[1], queue_id): to for op in valid for queue_id, to in op[2]}
        try:
            return await self.log(valid) and valid == floors
        finally:
            self._state.holds.rising = {}

    async def log(self, operations: list[Operation]) -> bool:
        """Log `operations` in one entry, and return whether they were committed. Use `hide` to hide messages."""
        clock = self._state.env.clock
        begun_s = clock.monotonic()
        is_done = not operations or await is_committed(partial(self._state.proposer.propose_ops, operations))
        self.waited_s += clock.monotonic() - begun_s
        return is_done
