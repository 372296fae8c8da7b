"""Finds stored messages one page at a time: by key in any topic, or all messages of one topic.

Pages are delimited by log positions, which are unique and the same on all members of a Raft group. Store times would
not do, because thousands of messages can share a millisecond.
"""

from __future__ import annotations

from bisect import bisect_left
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from broker.access.service import WAITING_TOPICS, destination_topic
from broker.errors import LogUnreadable
from broker.produce.reappend import is_findable
from broker.storage.key_index import index_key
from broker.storage.records import (
    STORE_TIMESTAMP_END,
    UNIT,
    Record,
    decode_record,
    find_property,
    keys_of,
    store_timestamp_of,
)
from quorate._limits import PROPERTIES_BYTES
from quorate.remoting.codes import RETRY_TOPIC_PREFIX, TRACE_TOPIC
from quorate.remoting.message import java_hash

if TYPE_CHECKING:
    from broker.access.service import AccessService
    from broker.state.machine import BrokerState
    from quorate.access.control import Principal

PAGE_MESSAGES_MAX: Final = 100
PAGE_BYTES_MAX: Final = 6 * 1024 * 1024
"""A page ends before the message that would make it larger than this, unless that is its first message."""
SCAN_S: Final = 0.5
"""A search by key ends its page after this time, so that a large index is searched in several requests."""
LOG_END: Final = (1 << 63) - 1
_TOPICS_PER_STEP: Final = 500
_UNITS_PER_STEP: Final = 4_096


class Query(NamedTuple):
    """The messages to find. At least one of `topic` and `key` is not empty."""

    topic: str
    key: str
    """A key or a producer's message id."""
    begin_ms: int
    end_ms: int
    limit: int
    cursor: int | None
    """The previous page's `cursor`, or None for the first page."""
    is_forward: bool
    """Whether to list the oldest messages first. A search by key always begins with the newest."""
    with_related: bool
    """Whether a search in all topics includes retries and trace records."""
    tag: str | None = None
    """The tag of the messages, if a topic is listed backwards."""


class Search:
    """Finds one page of messages, and lets other tasks run meanwhile."""

    def __init__(self, state: BrokerState, access: AccessService, principal: Principal | None, query: Query) -> None:
        self._state = state
        self._may_read = partial(access.may_read, principal)
        self._candidates = partial(access.candidates_to_read, principal)
        self._query = query
        self._limit = max(1, min(query.limit, PAGE_MESSAGES_MAX))
        self._bytes = 0
        self._pacer = state.steps.pacer(1)
        self.records: list[bytes] = []
        self.cursor: int | None = None
        """The log position at which the next page continues, exclusively, or None if this page is the last."""

    async def run(self) -> None:
        """Fill in `records` and `cursor`. Raises OSError if an index file is unreadable."""
        if len(self._query.key or self._query.tag or "") > PROPERTIES_BYTES:
            return
        if self._query.key:
            await self._find_key()
            return
        cursor = await self._list_topic(self._query.cursor)
        while cursor is not None and self._query.tag is not None:  # RocketMQ's clients stop at a page that is not full
            cursor = await self._list_topic(cursor)
        self.cursor = self.cursor if cursor is None else cursor

    def _add(self, data: bytes) -> bool:
        """Add a message to the page. If the page is full, set `cursor` and return False instead."""
        if len(self.records) == self._limit or (self.records and self._bytes + len(data) > PAGE_BYTES_MAX):
            self.cursor = decode_record(self.records[-1]).physical_offset
            return False
        self.records.append(data)
        self._bytes += len(data)
        return True

    def _is_in_period(self, record: Record) -> bool:
        return self._query.begin_ms <= record.store_timestamp <= self._query.end_ms

    # ---------------------------------------------------------------------------------------------------------- by key

    async def _find_key(self) -> None:
        state, query, hashes = self._state, self._query, await self._hashes()
        deadline = state.env.clock.monotonic() + SCAN_S
        before = examined = LOG_END if query.cursor is None else query.cursor
        end_ms = LOG_END if state.tables.moves.committed else query.end_ms  # the index has the time of a move
        for position, is_match in state.index.scan(hashes, before, query.begin_ms, end_ms):
            await self._pacer.add()
            if not is_match:
                # The keys of the message at `position` may continue in the next segment.
                if position + 1 < before and state.env.clock.monotonic() >= deadline:
                    self.cursor = min(position + 1, examined)
                    return
            elif position < examined:  # a message can have the same key twice
                data = await state.reader.read_for_request(position)
                if data is not None and self._matches(decode_record(data)) and is_findable(state, data):
                    if not self._add(data):
                        return
                    examined = position

    async def _hashes(self) -> list[int]:
        """Return the key's hash in each topic to search. The index has no entry for a key without its topic."""
        query, key = self._query, self._query.key.encode()
        hashes: list[int] = []
        for number, topic in enumerate(chain([query.topic] if query.topic else self._candidates(), WAITING_TOPICS)):
            hashes.append(index_key(topic.encode(), key))
            if number % _TOPICS_PER_STEP == 0:
                await self._pacer.add()
        return hashes

    def _matches(self, record: Record) -> bool:
        query, topic = self._query, destination_topic(record)
        if query.topic:
            is_wanted = query.topic in (topic, record.topic.decode(errors="replace"))
        else:
            is_wanted = query.with_related or not (topic == TRACE_TOPIC or topic.startswith(RETRY_TOPIC_PREFIX))
        keys = keys_of(find_property(record.properties, b"KEYS\x01") or b"")
        has_key = query.key.encode() in (find_property(record.properties, b"UNIQ_KEY\x01"), *keys)
        return is_wanted and has_key and self._is_in_period(record) and self._may_read(record)

    # -------------------------------------------------------------------------------------------------------- by topic

    async def _list_topic(self, cursor: int | None) -> int | None:
        """Examine enough messages for a page. Return where to continue if too many were gone or had another tag."""
        query, queues = self._query, self._state.queues
        has_moves = self._state.tables.moves.has_any(query.topic, queues.queues_of(query.topic))
        if cursor is not None:
            boundary = cursor + query.is_forward
        elif has_moves:
            boundary = 0 if query.is_forward else LOG_END
        else:
            time_ms = query.begin_ms if query.is_forward else query.end_ms + 1
            boundary = await self._first_position_since(time_ms, queues.queues_of(query.topic))
        wanted = self._limit + 1
        positions: list[int] = []
        for queue_id in queues.queues_of(query.topic):
            pinned = queues.pinned_positions(query.topic, queue_id)
            first, end = queues.min_offset(query.topic, queue_id), queues.max_offset(query.topic, queue_id)
            if has_moves:  # moved messages keep their times, which then ascend only within each queue
                span = [await self._first_position_since(ms, [queue_id]) for ms in (query.begin_ms, query.end_ms + 1)]
                first, end = [self._offset_at(queue_id, position) for position in span]
                pinned = [position for position in pinned if span[0] <= position < span[1]]
            positions += (position for position in pinned if (position >= boundary) == query.is_forward)
            at = bisect_left(range(end), boundary, first, key=partial(self._position_of, queue_id))
            if query.tag is not None:
                positions += await self._tagged_positions(query.tag, queue_id, first, at, wanted)
            else:
                start, stop = (at, min(at + wanted, end)) if query.is_forward else (max(first, at - wanted), at)
                units = queues.units(query.topic, queue_id, start, stop - start)
                positions += (unit[0] for unit in UNIT.iter_unpack(units))
            positions = sorted(positions, reverse=not query.is_forward)[:wanted]
            await self._pacer.add()
        for position in positions:
            await self._pacer.add()
            data = await self._state.reader.read_for_request(position)
            if data is None:
                continue
            record = decode_record(data)
            has_tag = query.tag is None or find_property(record.properties, b"TAGS\x01") == query.tag.encode()
            if not self._is_in_period(record) or (has_tag and is_findable(self._state, data) and not self._add(data)):
                return None
        return positions[-1] if len(positions) == wanted else None

    async def _tagged_positions(self, tag: str, queue_id: int, first: int, end: int, wanted: int) -> list[int]:
        """Return the positions of at least the last `wanted` messages before the offset `end` with the tag's hash."""
        queues, topic, code = self._state.queues, self._query.topic, java_hash(tag) & 0xFFFFFFFF
        positions: list[int] = []
        while len(positions) < wanted and end > (first := max(first, queues.min_offset(topic, queue_id))):
            start = max(first, end - _UNITS_PER_STEP)
            units = UNIT.iter_unpack(queues.units(topic, queue_id, start, end - start))
            positions += (position for position, _size, tags_code in units if tags_code & 0xFFFFFFFF == code)
            end = start
            await self._pacer.add()
        return positions

    def _offset_at(self, queue_id: int, position: int) -> int:
        """Return the offset of a queue's first unpinned message at or after `position`, or the queue's end."""
        first, end = self._state.queues.offsets_of(self._query.topic, queue_id)
        return bisect_left(range(end), position, first, key=partial(self._position_of, queue_id))

    def _position_of(self, queue_id: int, offset: int) -> int:
        """Return the log position of a message of the topic, or -1 if retention has just deleted it."""
        unit = self._state.queues.units(self._query.topic, queue_id, offset, 1)
        return int(UNIT.unpack(unit)[0]) if unit else -1

    async def _first_position_since(self, time_ms: int, queue_ids: list[int]) -> int:
        """Return the log position of the queues' first message stored at or after `time_ms`, or `LOG_END`.

        Their times must ascend along the log, so that what one queue's search has read also narrows the other searches.
        """
        topic, queues, log = self._query.topic, self._state.queues, self._state.raft
        older, newer = -1, LOG_END
        for queue_id in queue_ids:
            first, high = queues.min_offset(topic, queue_id), queues.max_offset(topic, queue_id)
            pinned = queues.pinned_positions(topic, queue_id)
            low = first - len(pinned)  # they are searched as if they directly preceded the first offset
            while low < high:
                middle = (low + high) // 2
                position = pinned[middle - first] if middle < first else self._position_of(queue_id, middle)
                if older < position < newer:
                    head = log.read(position, STORE_TIMESTAMP_END) or await log.read_cold(position, STORE_TIMESTAMP_END)
                    if head is None and self._state.reader.is_damaged(position):
                        raise LogUnreadable
                    if head is not None and store_timestamp_of(head) >= time_ms:
                        newer = position
                    else:
                        older = position
                low, high = (middle + 1, high) if position <= older else (low, middle)
            await self._pacer.add()
        if not log.is_intact(position for position in (older, newer) if 0 <= position < LOG_END):
            raise LogUnreadable  # only a corrupt time of one of these two can make the result wrong
        return newer
