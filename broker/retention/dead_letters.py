"""Hides the dead letters at the start of a queue that have been resent, because nobody needs them any more."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from broker.state.topics import retry_topic
from broker.storage.key_index import index_key
from broker.storage.records import Record, decode_record, find_property
from quorate.remoting.attributes import RESERVE_TIME
from quorate.remoting.codes import DLQ_TOPIC_PREFIX
from quorate.remoting.message import PROPERTY_RESENT, offset_msg_id

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from broker.storage.queue_state import QueueState
    from dledger.machine import Progress

LETTERS_PER_SCAN: Final = 4_096


class _Resent(NamedTuple):
    offset: int
    starts: dict[QueueState, int]
    """The starts of the group's retry queues. If they change, copies may have been deleted."""
    retries: int | None
    """The sum of their ends, if the letter at `offset` was not resent then. It is checked again once that changes."""


class ResentLetters:
    """Finds how far a held queue of dead letters has been resent."""

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._known: dict[QueueState, _Resent] = {}
        self.progress: Progress = "done"
        """Whether the last call of `floors` has found all resent letters."""

    def resent_to(self, queue: QueueState) -> int:
        """Return the offset before which a queue's letters are known to be resent, and thus no longer needed."""
        known = self._known.get(queue)
        return known.offset if known is not None and known.starts == self._starts(queue) else 0

    def _retry_queues(self, queue: QueueState) -> list[QueueState]:
        topic = retry_topic(queue.topic.removeprefix(DLQ_TOPIC_PREFIX))
        return list(self._state.queues.pending.get(topic.encode(), {}).values())

    def _starts(self, queue: QueueState) -> dict[QueueState, int]:
        return {each: each.min_offset for each in self._retry_queues(queue)}

    async def floors(self, position: int) -> dict[QueueState, int]:
        """Return the floors that hide resent letters, in the queues whose oldest letter lies before `position`."""
        state, floors, known = self._state, {}, {}
        self.progress = "done"
        for hold in [each for each in state.holds.found.values() if each.position < position]:
            group, queue = state.holds.owner_of_letters(hold.topic), state.queues.get(hold.topic, hold.queue_id)
            if group is None or queue is None:
                continue
            known[queue] = await self._scan(queue)
            low, high = queue.min_offset, known[queue].offset
            while low < high:
                letter = await self._read(queue, middle := (low + high) // 2)
                low, high = (low, middle) if letter is None or self._is_kept(queue, letter) else (middle + 1, high)
            floors[queue] = low
        self._known = known
        return {queue: to for queue, to in floors.items() if queue.min_offset < to <= self.resent_to(queue)}

    async def _scan(self, queue: QueueState) -> _Resent:
        first, starts = max(queue.min_offset, self.resent_to(queue)), self._starts(queue)
        retries = sum(each.max_offset for each in starts)
        if self._known.get(queue) == (first, starts, retries):
            return self._known[queue]
        for offset in range(first, first + LETTERS_PER_SCAN):
            await trio.lowlevel.checkpoint()
            letter = await self._read(queue, offset)
            if letter is None or not await self._is_resent(letter):
                return _Resent(offset, starts, None if self.progress == "failed" else retries)
        self.progress = "working"
        return _Resent(first + LETTERS_PER_SCAN, starts, None)

    async def _read(self, queue: QueueState, offset: int) -> Record | None:
        data = await self._state.reader.read_queued(self._state.queues, queue.topic, queue.queue_id, offset)
        if data is None:
            self.progress = "failed"
        return decode_record(data) if data else None

    def _is_kept(self, queue: QueueState, letter: Record) -> bool:
        """Return whether a resent letter stays for a group that reads its topic, or for that topic's `reserve.time`."""
        state, holds, topic = self._state, self._state.holds, queue.topic
        readers = list(holds.subscribers(topic))
        is_unread = any((holds.offset_of(each, topic, queue.queue_id) or 0) <= letter.queue_offset for each in readers)
        if (is_unread and topic in holds) or any(state.tables.pop.first_in_flight(each, topic) for each in readers):
            return True
        if (hours := RESERVE_TIME.of(state.topics.attributes_of(topic))) <= 0 and not is_unread:
            return False
        kept_hours = hours if hours > 0 else state.config.group.retention_hours
        now_ms = state.raft.retention_time_ms(state.staging.last_store_ms, kept_hours)
        return now_ms is None or now_ms < letter.store_timestamp + kept_hours * 3_600_000

    async def _is_resent(self, letter: Record) -> bool:
        """Return whether `quorate dlq resend` has copied a dead letter to its group's retry topic."""
        state, topic = self._state, retry_topic(letter.topic.decode().removeprefix(DLQ_TOPIC_PREFIX))
        if not state.queues.queues_of(topic):
            return False
        key = index_key(topic.encode(), find_property(letter.properties, b"UNIQ_KEY\x01") or b"")
        ids = {offset_msg_id(letter.store_host, at).encode() for at in (letter.physical_offset, letter.prepared_offset)}
        for position, is_match in state.index.scan({key}, 1 << 62, letter.store_timestamp, 1 << 62):
            await trio.lowlevel.checkpoint()
            if is_match and (data := await state.reader.read_anywhere(position)) is not None:
                copy = decode_record(data)
                named = find_property(copy.properties, PROPERTY_RESENT.encode() + b"\x01") or b""
                where = topic, copy.queue_id, copy.queue_offset, position
                if not ids.isdisjoint(named.split()) and state.queues.points_to(*where):  # it may have been deleted
                    return True
            elif is_match and state.reader.is_damaged(position):
                self.progress = "failed"
        return False
