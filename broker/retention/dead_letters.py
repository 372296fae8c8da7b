"""Finds the resent dead letters at the start of a queue, which nobody needs any more, and the copies of later ones."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from broker.state.holds import STEPS_AT_ONCE
from broker.state.topics import retry_topic
from broker.storage.key_index import KeysLost, index_key
from broker.storage.records import Record, decode_record, find_property
from quorate.remoting.attributes import RESERVE_TIME
from quorate.remoting.codes import DLQ_TOPIC_PREFIX
from quorate.remoting.message import PROPERTY_RESENT, offset_msg_id

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from broker.storage.queue_state import QueueState
    from dledger.machine import Progress

LETTERS_PER_SCAN: Final = 4_096
RETRIES_PER_SCAN: Final = 16_384
COPIES_MAX: Final = 4_096
_RESENT: Final = PROPERTY_RESENT.encode() + b"\x01"


class _Resent(NamedTuple):
    offset: int
    purged: dict[QueueState, int]
    """How far the group's retry queues were purged. If that changes, copies may have been deleted."""
    retries: int | None
    """The sum of their ends, if the letter at `offset` was not resent then. It is checked again once that changes."""
    searched_to: int = 0
    """The log position before which that letter has no copy."""


class ResentLetters:
    """Finds how far a held queue of dead letters has been resent."""

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._known: dict[QueueState, _Resent] = {}
        self.progress: Progress = "done"
        """Whether the last call of `floors` has found all resent letters, and `find_copies` has kept up since."""
        self.copies: dict[QueueState, tuple[int, list[int]]] = {}
        """By pull retry queue, how far it has been searched for the copies of resent letters, and their offsets."""

    async def find_copies(self, queue: QueueState, start: int, end: int) -> None:
        """Search the retries from `start` to `end`, or a part of them, for the copies that show letters as resent."""
        state, (offset, found) = self._state, self.copies.get(queue, (0, []))
        offset, found = max(offset, start), [each for each in found if each >= start]
        stop = offset + RETRIES_PER_SCAN
        while offset < min(end, stop) and len(found) < COPIES_MAX:
            await trio.lowlevel.checkpoint()
            if (data := await state.reader.read_queued(state.queues, queue.topic, queue.queue_id, offset)) is None:
                break
            found += [offset] if data and find_property(decode_record(data).properties, _RESENT) else []
            offset += 1
        self.progress = "working" if offset == stop else self.progress
        if offset >= self.copies.get(queue, (0,))[0]:  # a floor may rest on a concurrent search that came further
            self.copies[queue] = offset, found

    def resent_to(self, queue: QueueState) -> int:
        """Return the offset before which a queue's letters are known to be resent, and thus no longer needed."""
        known = self._known.get(queue)
        return known.offset if known is not None and known.purged == self._purged(queue) else 0

    def _purged(self, queue: QueueState) -> dict[QueueState, int]:
        state, topic = self._state, retry_topic(queue.topic.removeprefix(DLQ_TOPIC_PREFIX))
        queues = state.queues.pending.get(topic.encode(), {})
        return {each: state.tables.floors.purged_to(topic, queue_id) for queue_id, each in queues.items()}

    async def floors(self, position: int) -> dict[QueueState, int]:
        """Return the floors that hide resent letters, in the queues whose oldest letter lies before `position`."""
        state, known = self._state, {}
        self.progress, self.copies = "done", {queue: row for queue, row in self.copies.items() if not queue.gone}
        pacer = self._state.steps.pacer(STEPS_AT_ONCE)
        for hold in [each for each in state.holds.found.values() if each.position < position]:
            await pacer.add()
            group, queue = state.holds.owner_of_letters(hold.topic), state.queues.get(hold.topic, hold.queue_id)
            if group is None or queue is None:
                continue
            known[queue] = await self._scan(queue)
        self._known = known
        # No pause may follow, because a purge of its copy makes a letter needed again.
        resent = (queue for queue, row in known.items() if row.offset > queue.min_offset)
        return {queue: to for queue in resent if (to := self._first_kept(queue)) > queue.min_offset}

    async def _scan(self, queue: QueueState) -> _Resent:
        first, purged = max(queue.min_offset, self.resent_to(queue)), self._purged(queue)
        retries = sum(each.max_offset for each in purged)
        known, end = self._known.get(queue), self._state.committed_position
        since = known.searched_to if known is not None and known[:2] == (first, purged) else 0
        if known is not None and known[:3] == (first, purged, retries):
            return known
        for offset in range(first, first + LETTERS_PER_SCAN):
            await trio.lowlevel.checkpoint()
            data = await self._state.reader.read_queued(self._state.queues, queue.topic, queue.queue_id, offset)
            if data is None:
                self.progress = "failed"
            if not data or not await self._is_resent(decode_record(data), since if offset == first else 0):
                if self.progress == "failed":
                    return _Resent(offset, purged, None)
                return _Resent(offset, purged, retries, end)
        self.progress = "working"
        return _Resent(first + LETTERS_PER_SCAN, purged, None)

    def _first_kept(self, queue: QueueState) -> int:
        """Return the first letter that is not resent, or stays for a reader or a `reserve.time` until a limit."""
        state, topic = self._state, queue.topic
        readers = list(filter(state.groups.get, state.offsets.readers_of(topic)))  # also those that have yet to start
        is_popped = any(any(state.tables.pop.of_topic(each, topic)) for each in readers)
        is_unread = topic in state.holds and next(state.holds.holders(topic), None) is None
        if is_popped or is_unread or RESERVE_TIME.of(state.topics.attributes_of(topic)) > 0:
            return 0
        offsets = (state.holds.offset_of(each, topic, queue.queue_id) or 0 for each in readers)
        return min([self.resent_to(queue), state.holds.stored_since_poll(topic, queue.queue_id), *offsets])

    async def _is_resent(self, letter: Record, since: int) -> bool:
        """Return whether `quorate dlq resend` has copied a dead letter to its group's retry topic.

        There is no copy before the log position `since`.
        """
        state, topic = self._state, retry_topic(letter.topic.decode().removeprefix(DLQ_TOPIC_PREFIX))
        if not state.queues.queues_of(topic):
            return False
        key = index_key(topic.encode(), find_property(letter.properties, b"UNIQ_KEY\x01") or b"")
        ids = {offset_msg_id(letter.store_host, at).encode() for at in (letter.physical_offset, letter.prepared_offset)}
        for position, is_match in self._scan_index(key, letter.store_timestamp):
            await trio.lowlevel.checkpoint()
            if not is_match and position < since:
                break
            if is_match and (data := await state.reader.read_anywhere(position)) is not None:
                copy = decode_record(data)
                named = find_property(copy.properties, _RESENT) or b""
                where = topic, copy.queue_id, copy.queue_offset, position
                if not ids.isdisjoint(named.split()) and state.queues.points_to(*where):  # it may have been deleted
                    return True
            elif is_match and state.reader.is_damaged(position):
                self.progress = "failed"
        return False

    def _scan_index(self, key: int, begin_ms: int) -> Iterator[tuple[int, bool]]:
        try:
            yield from self._state.index.scan({key}, 1 << 62, begin_ms, 1 << 62)
        except KeysLost:
            self.progress = "failed"  # the file is being rebuilt
