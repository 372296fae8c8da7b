"""Selects the messages of a queue that match a filter.

Tag filters read only the queue's index (ConsumeQueue). SQL92 filters read message properties from the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from broker.sql92.filters import Filter
from broker.storage.records import UNIT, UNIT_BYTES, UNIT_NUMBERS, UNIT_TAG, numbers_of, properties_start
from quorate._native import hot

UNITS_SCANNED_MAX: Final = 800
BYTES_SCANNED_MAX: Final = 1 << 21
"""A filter scan stops once it has read this many bytes of messages."""
TERMS_SCANNED_MAX: Final = 16_000
"""Limits a scan to about 3 ms: the number of messages times the number of terms in the filter expression."""
_TERMS_PER_S: Final = 100 * TERMS_SCANNED_MAX
"""A scan that is much slower than its terms suggest is charged for its time instead, and so ends after 10 ms."""
_TERM_BYTES: Final = 512
"""A term counts once more for each this many bytes of a message's properties, which it may have to search."""
_SEARCHED_BYTES: Final = 16
"""The same for a CONTAINS term, in the worst case."""
_GAP_MAX: Final = 16_384
"""Messages that are at most this many bytes apart in the log are fetched with one read.

Copying the bytes between them is cheaper than a second read.
"""
_READ_MAX: Final = 65_536
_SIZE: Final = 2
"""Where the message size is in a ConsumeQueue entry, counted in 32-bit words."""


def pick_each(
    units: bytes, codes: frozenset[bytes] | None, count: int, total: int, messages_max: int, bytes_max: int
) -> tuple[bytes, int, int]:
    """Filter the ConsumeQueue entries `units` by tag hash. `codes` holds the accepted hashes, or is None for all.

    `count` and `total` are the number of messages and bytes that earlier calls have selected. Selection stops at
    `messages_max` or `bytes_max`, but the first message may exceed `bytes_max`.

    Returns (selected entries, new total in bytes, number of entries scanned).
    """
    sizes = numbers_of(units)[_SIZE::UNIT_NUMBERS]
    found: list[bytes] = []
    at = 0
    for size, (code,) in zip(sizes, UNIT_TAG.iter_unpack(units), strict=True):
        if codes is None or code in codes:
            if count and (count == messages_max or total + size > bytes_max):
                break
            found.append(units[at : at + UNIT_BYTES])
            count += 1
            total += size
        at += UNIT_BYTES
    return b"".join(found), total, at // UNIT_BYTES


pick_units: Final = hot.pick_units if hot is not None else pick_each
"""The fastest available implementation of `pick_each`: the C extension's, or else the Python function."""


class PropertyScan:
    """Applies an SQL92 filter to consecutive messages of a queue, without doing I/O itself.

    Call `next_range` to learn which bytes of the log are needed, read them, and pass them to `feed`. Repeat until
    `next_range` returns None.
    """

    def __init__(
        self,
        wanted: Filter,
        units: bytes,
        offset: int,
        messages_max: int,
        bytes_max: int,
        segment_bytes: int,
        log_position: int,
        is_intact: Callable[[Iterable[int]], bool],
        monotonic: Callable[[], float],
        own: Filter | None = None,
    ) -> None:
        """Prepare a scan with the filter `wanted`. It stops in front of a match that `own`, if given, does not share.

        `units` holds the ConsumeQueue entries of the messages to scan. The first entry has queue offset `offset`.
        Before `log_position`, the bytes between two messages may be gone. `is_intact` verifies log positions.
        """
        self._filter, self._own = wanted, own
        self.is_stopped = False
        self._units = list(UNIT.iter_unpack(units))
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self._segment_bytes = segment_bytes
        self._log_position = log_position
        self._is_intact = is_intact
        self._monotonic = monotonic
        self._spent_s = 0.0
        self._done = 0
        """Number of messages evaluated so far."""
        self._range_end = 0
        """The index in `_units` just past the last message that the latest `next_range` covers."""
        self._bytes_left = BYTES_SCANNED_MAX
        self._is_full = False
        self._begin = offset
        self.found: list[memoryview] = []
        """The matching messages, as stored in the log."""
        self.nbytes = 0
        """Total size of the matching messages."""
        self.terms = 0
        """The work so far, in the unit of `TERMS_SCANNED_MAX`."""

    @property
    def next_offset(self) -> int:
        """The queue offset of the first message that has not been checked against the filter yet."""
        return self._begin + self._done

    def next_range(self) -> tuple[int, int] | None:
        """Return the position and size of the next log range to read, or None when the scan is complete."""
        units = self._units
        if self._is_full or self._done == len(units) or self._bytes_left <= 0:
            return None
        first, size, _code = units[self._done]
        end = first + size
        segment_end = first - first % self._segment_bytes + self._segment_bytes
        limit = min(first + _READ_MAX, segment_end)
        gap = _GAP_MAX if first >= self._log_position else 0
        self._range_end = self._done + 1
        while self._range_end < len(units):
            position, size, _code = units[self._range_end]
            if not end <= position <= end + gap or position + size > limit:
                break
            end = position + size
            self._range_end += 1
        return first, end - first

    def run(self, read: Callable[[int, int], bytes | None]) -> bool:
        """Filter the messages that have not been scanned yet, reading them from the log with `read(position, size)`.

        Return True when finished, or False as soon as a range is missing or damaged.
        """
        while (part := self.next_range()) is not None:
            if not self.feed(read(*part)):
                return False
        return True

    def feed(self, data: bytes | None) -> bool:
        """Filter the range that `next_range` returned. Return False instead if it is missing or damaged."""
        units = self._units[self._done : self._range_end]
        if data is None or not self._is_intact([unit[0] for unit in units]):
            return False
        self._bytes_left -= max(len(data), _GAP_MAX)
        base = self._units[self._done][0]
        view, began = memoryview(data), self._monotonic() - self._spent_s
        for position, size, _code in units:
            start = position - base
            end = start + size
            properties = properties_start(data, start)
            self.terms += terms_of(self._filter, end - properties)
            if self._filter.matches(data, properties, end):
                self.is_stopped = self._own is not None and not self._own.matches(data, properties, end)
                if self.is_stopped or (self.found and self.nbytes + size > self._bytes_max):
                    self._is_full = True
                    break
                self.found.append(view[start:end])
                self.nbytes += size
                self._is_full = len(self.found) == self._messages_max
            self._done += 1
            self._spent_s = self._monotonic() - began
            self._is_full |= self.terms >= TERMS_SCANNED_MAX or self._spent_s * _TERMS_PER_S >= TERMS_SCANNED_MAX
            if self._is_full:
                break
        self.terms = max(self.terms, int(self._spent_s * _TERMS_PER_S))
        return True


def terms_of(wanted: Filter, properties_bytes: int) -> int:
    """Return the work of applying a filter to one message, in the unit of `TERMS_SCANNED_MAX`."""
    return wanted.size * (1 + properties_bytes // _TERM_BYTES) + wanted.searches * (properties_bytes // _SEARCHED_BYTES)


def units_scanned(wanted: Filter) -> int:
    """Return how many messages one request may scan with the SQL92 filter `wanted`.

    The limit is lower for longer filter expressions.
    """
    return max(1, min(UNITS_SCANNED_MAX, TERMS_SCANNED_MAX // wanted.size))
