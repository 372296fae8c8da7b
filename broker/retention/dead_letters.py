"""Hides the dead letters at the start of a queue that have been resent, because nobody needs them any more."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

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

LETTERS_PER_SCAN: Final = 4_096


class ResentLetters:
    """Finds how far a held queue of dead letters has been resent."""

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._checked: dict[QueueState, tuple[int, int]] = {}
        """Maps each queue whose first letter was not resent to that offset, and to the end of its group's retry topic.

        The letter is not checked again until one of the two changes.
        """

    async def floors(self, position: int) -> dict[QueueState, int]:
        """Return the floors that hide resent letters, in the queues whose oldest letter lies before `position`."""
        state, floors = self._state, {}
        checked, self._checked = self._checked, {}
        for hold in [each for each in state.holds.found.values() if each.position < position]:
            group, queue = state.holds.owner_of_letters(hold.topic), state.queues.get(hold.topic, hold.queue_id)
            if group is None or queue is None:
                continue
            first = offset = queue.min_offset
            is_kept = False
            retries = sum(
                state.queues.max_offset(retry_topic(group), each) for each in state.queues.queues_of(retry_topic(group))
            )
            while checked.get(queue) != (first, retries) and offset < first + LETTERS_PER_SCAN:
                await trio.lowlevel.checkpoint()
                data = await state.reader.read_queued(state.queues, hold.topic, hold.queue_id, offset)
                if not data or not await self._is_resent(letter := decode_record(data)):
                    break
                if is_kept := self._is_kept(queue, letter):
                    break
                offset += 1
            if offset > first:
                floors[queue] = offset
            elif not is_kept:
                self._checked[queue] = first, retries
        return floors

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
        return False
