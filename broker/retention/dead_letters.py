"""Hides the dead letters at the start of a queue that have been resent, because nobody needs them any more."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from broker.state.topics import retry_topic
from broker.storage.key_index import index_key
from broker.storage.records import Record, decode_record, find_property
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
            is_unread = False
            retries = sum(
                state.queues.max_offset(retry_topic(group), each) for each in state.queues.queues_of(retry_topic(group))
            )
            while checked.get(queue) != (first, retries) and offset < first + LETTERS_PER_SCAN:
                await trio.lowlevel.checkpoint()
                data = await state.reader.read_queued(state.queues, hold.topic, hold.queue_id, offset)
                if not data or not await self._is_resent(decode_record(data)):
                    break
                if is_unread := self._is_unread(queue, offset):
                    break
                offset += 1
            if offset > first:
                floors[queue] = offset
            elif not is_unread:
                self._checked[queue] = first, retries
        return floors

    def _is_unread(self, queue: QueueState, offset: int) -> bool:
        """Return whether the dead letter at `offset` may be in flight, or is held for a subscriber."""
        holds, pops, topic = self._state.holds, self._state.tables.pop, queue.topic
        return any(
            (topic in holds and (holds.offset_of(group, topic, queue.queue_id) or 0) <= offset)
            or pops.first_in_flight(group, topic)
            for group in holds.subscribers(topic)
        )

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
                named = find_property(decode_record(data).properties, PROPERTY_RESENT.encode() + b"\x01") or b""
                if not ids.isdisjoint(named.split()):
                    return True
        return False
