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
class RetainedInfo:
    """Describes a retained file (`dledger.store.retained`). Without `nbytes`, the file is missing or unreadable."""

    start: int
    end: int
    index: int = 0
    """The file is valid with any checkpoint at or after this index."""
    nbytes: int = 0
    id: int = 0

    @property
    def name(self) -> str:
        return f"{self.start:020d}-{self.end:020d}-{self.id:016x}"


@frozen
class Manifest:
    """A list of consecutive segments in log order. It also identifies the entry just before the first segment."""

    base: BaseRecord
    segment_bytes: int
    segments: tuple[SegmentInfo, ...]
    retained: tuple[RetainedInfo, ...] = ()
    """The retained files before the first segment, in order. A damaged replica's list can have gaps."""

    @property
    def nbytes(self) -> int:
        """The disk space that the files take."""
        return len(self.segments) * self.segment_bytes + sum(info.nbytes for info in self.retained)

    @property
    def retained_range(self) -> tuple[int, int]:
        return self.base.retained_range(self.segment_bytes)
