"""The manifest: a list of a log's segments. It tells a lagging node or a backup which segments to copy."""

from __future__ import annotations

from attrs import frozen

from dledger.store.base import BaseRecord

CHUNK_BYTES = 1 << 20


@frozen
class SegmentSpan:
    """The start position and index range of a closed segment, which is complete and no longer written."""

    base: int
    first_index: int
    last_index: int


@frozen
class SegmentInfo(SegmentSpan):
    end_position: int
    """The position where the last entry ends. The rest of the segment is zeros."""
    last_crc: int
    """The checksum (`head_crc`) of the segment's last entry."""

    @property
    def used_bytes(self) -> int:
        return self.end_position - self.base


@frozen
class Manifest:
    """A list of consecutive segments in log order. It also identifies the entry just before the first segment."""

    base: BaseRecord
    segment_bytes: int
    segments: tuple[SegmentInfo, ...]
