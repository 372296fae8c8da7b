"""Decides which segment files belong to the log when they contradict each other, working backwards from the newest.

Each entry stores the checksum of the entry before it. The first entry of a trusted segment therefore tells which entry
the previous segment must end with. If the previous segment, or its index file, ends with that entry, it belongs to the
log. If it is undamaged but ends with a different entry, it is an older copy or comes from another log.
"""

from __future__ import annotations

from collections.abc import Sequence

from attrs import frozen

from dledger.core.types import HEADER_BYTES, BadFrame, parse_entry
from dledger.store.rows import Row, last_row, read_row
from dledger.store.segments import Segment, read_around
from dledger.store.walk import UNPROVEN, FrameReader, SegmentRows, SegmentVerdict, frame_at_start


@frozen
class _Link:
    """The index and checksum that a segment's last entry must have, according to the first entry of the next
    segment."""

    index: int
    head_crc: int
    is_strong: bool
    """Whether the next segment's first entry, which supplied the index and checksum, is itself verified. Only then are
    these values trusted over an index file that disagrees with them."""


class Survey:
    """Checks during recovery whether consecutive segments belong to the same log, by following the checksum chain from
    one segment to the next. The results are computed lazily, since only a damaged log needs them."""

    def __init__(self, segments: Sequence[Segment], durable_mark: int) -> None:
        self._segments = segments
        self._durable_mark = durable_mark
        self._standings: dict[int, SegmentVerdict] = {}

    def standing(self, number: int) -> SegmentVerdict:
        """Check whether the segment `self._segments[number]` belongs to the same log as the segments after it, by
        comparing checksums. Blocks, and may read all of those segments."""
        if number == len(self._segments) - 1:
            return UNPROVEN  # the active segment has no successor to check against
        if number not in self._standings:
            self._survey_back_to(number)
        return self._standings[number]

    def _survey_back_to(self, first: int) -> None:
        link: _Link | None = None
        start = 0
        for number in range(len(self._segments) - 1, first - 1, -1):
            segment = self._segments[number]
            if segment.end != start:
                link = None
            standing = self._standings[number] = _standing(segment, link) if link is not None else UNPROVEN
            if number > first:
                is_strong = link is not None and link.is_strong
                last = last_row(segment.rows) if link is None else None
                link = _link_before(segment, standing, is_strong=is_strong)
                if link is not None and last is not None and last.index < self._durable_mark:
                    link = _Link(link.index, link.head_crc, is_strong=False)  # not the end of the log
            start = segment.base


def _standing(segment: Segment, link: _Link) -> SegmentVerdict:
    last = last_row(segment.rows)
    fits = last is not None and row_fits_frame(segment, last)
    rows = last is not None and (last.index, last.head_crc) == (link.index, link.head_crc)
    if rows and fits:
        return SegmentVerdict(frames=True, rows=True)
    if last is not None and not fits and not link.is_strong:
        return SegmentVerdict(rows=rows)  # an unconfirmed frame does not overrule the rows
    # Start after the last row, which saves most of the reading if the rows merely lag, as after a power loss.
    start = last.end - segment.base if last is not None and fits and last.index < link.index else 0
    frames, is_whole = _ends_with(segment, link, start)
    return SegmentVerdict(frames, rows, is_superseded=link.is_strong and is_whole and not frames and not rows)


def _ends_with(segment: Segment, link: _Link, offset: int) -> tuple[bool, bool]:
    """Scan `segment` from `offset` on for the entry that `link` identifies by index and checksum.

    Returns (whether that entry was found, whether only zeros follow the segment's last intact entry).
    """
    reader = FrameReader(segment)
    found = False
    while offset + HEADER_BYTES <= segment.nbytes:
        entry = reader.entry_at(offset) or next(reader.entries_behind(offset), None)
        if entry is None:
            break
        found = found or (entry.index, entry.head_crc) == (link.index, link.head_crc)
        offset = entry.end - segment.base
    was_readable, segment.is_readable = segment.is_readable, True
    is_whole = segment.nonzero_from(offset) is None and segment.is_readable and reader.is_readable
    segment.is_readable = segment.is_readable and was_readable
    return found, is_whole


def _link_before(segment: Segment, standing: SegmentVerdict, *, is_strong: bool) -> _Link | None:
    """Return the index and checksum of the entry just before `segment`, as recorded in the segment's first entry.
    Returns None if that first entry cannot be trusted.

    `standing` is the result of checking `segment` against the first entry of the next segment. `is_strong` means that
    the next segment's first entry is itself verified.
    """
    first = frame_at_start(segment)
    if first is None or standing.is_superseded:
        return None
    row = read_row(segment.rows, 0)
    agreed = row is not None and (row.index, row.position, row.head_crc) == (
        first.index,
        first.position,
        first.head_crc,
    )
    if not agreed and not standing.frames and (standing.rows or SegmentRows(segment).deny(first)):
        return None
    return _Link(first.index - 1, first.prev_crc, agreed or (standing.frames and is_strong))


def row_fits_frame(segment: Segment, row: Row) -> bool:
    """Return whether `segment` holds an intact entry that matches `row`, a record from the segment's index file."""
    offset = row.position - segment.base
    if not 0 <= offset <= segment.nbytes - row.length:
        return False
    try:
        entry = parse_entry(read_around(segment.file, row.length, offset)[0])
    except BadFrame:
        return False
    return entry.head_crc == row.head_crc and entry.index == row.index and entry.position == row.position
