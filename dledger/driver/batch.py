"""Combines many small records that are proposed on the leader into one log entry.

The batch that is still collecting records is called the *open batch*. All operations are synchronous, so no other task
can run between reserving a record's offset and adding the record. For speed, only `reserve` and `add_record` run once
per record; all other work is done once per batch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from dledger.core.types import BODY_BYTES_MAX, HEADER_BYTES, Entry, EntryType, frame_entry, next_position
from dledger.errors import NotLeader, Overloaded, TooLarge
from dledger.transport.wire import LARGE_ENTRIES_VERSION, OLDER_BYTES_LESS

BATCH_BYTES_MAX = 1536 * 1024
"""The size limit of a batch. It is large enough for the sends of several connections to share one entry."""
_OLDER_ENTRY_BYTES_MAX = BODY_BYTES_MAX - OLDER_BYTES_LESS
BATCH_RECORDS_MAX = 2048
SMALL_BATCH_BYTES = 64 * 1024


class Capacity(NamedTuple):
    """The free space in the open batch, which begins at the byte offset `position` in the log."""

    position: int
    nbytes: int
    records: int


class Proposal:
    """A log entry that this leader proposes. `staged` holds the state machine's pending changes, which are applied when
    the entry commits."""

    __slots__ = ("entry", "staged")

    def __init__(self, entry: Entry, staged: Any) -> None:
        self.entry = entry
        self.staged = staged


class OpenBatch:
    """Collects the leader's proposed records into log entries. Rejects proposals while `leading` is False."""

    __slots__ = (
        "_check_capacity",
        "_check_disk_usage",
        "_count",
        "_end",
        "_entry_bytes_max",
        "_is_being_taken",
        "_is_from_reserve",
        "_limit",
        "_older_members",
        "_parts",
        "_position",
        "_reserved",
        "_schedule_iteration",
        "_segment_bytes",
        "before_append",
        "check_reserve",
        "check_space",
        "commit_index",
        "is_empty",
        "leader_id",
        "leading",
        "log_end",
        "next_index",
        "prev_crc",
        "sealed",
        "staged",
        "staged_bytes",
        "term",
        "uses_reserve",
    )

    def __init__(self) -> None:
        self._segment_bytes = 0
        self._entry_bytes_max = 0
        self._older_members: Callable[[int], object] | None = None
        self._check_capacity: Callable[[], Overloaded | None] = _no_reason
        self._check_disk_usage: Callable[[], Overloaded | None] = _no_reason
        self.check_space: Callable[[int], None] = lambda _position: None
        """Raises Overloaded if a nearly full disk has no room even for copies of records at a position."""
        self.check_reserve: Callable[[], Overloaded | None] | None = None
        """Replaces `check_capacity` for what may use the reserve. None if the log has no reserve."""
        self.uses_reserve = False
        """Whether added records may use the reserve, as `propose` always may."""
        self._is_from_reserve = False
        self._schedule_iteration: Callable[[], object] = _no_reason
        self.before_append: Callable[[], object] = _no_reason
        """See `RaftGroup.call_before_append`."""
        self.staged_bytes: Callable[[], int] = int
        """See `RaftGroup.count_staged`."""
        self.leading = False
        self.leader_id: str | None = None
        self.term = 0
        self.next_index = 0
        self.log_end = 0
        self.prev_crc = 0
        self.commit_index = 0
        self.sealed: list[Proposal] = []
        self.is_empty = True
        """Whether nothing is waiting to be appended to the log."""
        self.staged: Any = None
        self._parts: list[bytes] = []
        """The encoded records of the current batch. One list element may hold several concatenated records."""
        self._count = 0
        self._position = 0
        self._end = 0
        self._limit = 0
        self._reserved = -1
        self._is_being_taken = False

    def bind(
        self,
        segment_bytes: int,
        entry_bytes_max: int,
        check_capacity: Callable[[], Overloaded | None],
        schedule_iteration: Callable[[], object],
        check_disk_usage: Callable[[], Overloaded | None] | None = None,
        older_members: Callable[[int], object] | None = None,
    ) -> None:
        """Set the size limits and the callbacks into the Raft driver.

        `check_capacity` is called before a new log entry is started. It returns an error to raise as backpressure, or
        None. `check_disk_usage` does the same for new records only (see `reserve`). `older_members` returns the
        members below a protocol version.
        """
        self._older_members = older_members
        self._segment_bytes = segment_bytes
        self._entry_bytes_max = entry_bytes_max
        self._check_capacity = check_capacity
        self._check_disk_usage = check_disk_usage or _no_reason
        self._schedule_iteration = schedule_iteration

    def lead(self, term: int, next_index: int, log_end: int, prev_crc: int) -> None:
        """Start accepting proposals as the leader of `term`.

        The other arguments describe the end of the log. `next_index` is the index for the next entry, `log_end` is the
        byte position after the last entry, and `prev_crc` is the last entry's header checksum.
        """
        self.leading = True
        self.term = term
        self.next_index = next_index
        self.log_end = log_end
        self.prev_crc = prev_crc

    def stop(self, leader_id: str | None) -> list[Any]:
        """Stop accepting proposals, and drop those that have not been appended to the log yet.

        Returns the state machine's pending changes for the dropped proposals, newest first. The caller must discard
        those changes.
        """
        undo = [proposal.staged for proposal in reversed(self.sealed)]
        if self._parts:
            undo.insert(0, self.staged)
        self.leading = False
        self.leader_id = leader_id
        self.sealed = []
        self.is_empty = True
        self._clear()
        return undo

    def reserve(self, record_bytes: int, is_copy: bool = False) -> int:
        """Reserve space for a record, and return the byte offset that the record will have in the log. Call
        `add_record` before any await.

        Raises NotLeader, Overloaded or TooLarge, in which case the record is not stored. A nearly full disk rejects
        new records first: until `check_space` fails, it accepts one that `is_copy`, and those that `propose` appends.
        """
        if self._parts:
            if self._is_from_reserve:
                self._require_capacity(self.uses_reserve)
            end = self._end
            if end + record_bytes <= self._limit and self._count < BATCH_RECORDS_MAX:
                self._reserved = record_bytes
                return end
            self.seal()
        self._begin(record_bytes, is_copy)
        self._reserved = record_bytes
        self._schedule_iteration()
        return self._end

    def reserve_in_small_entry(self, record_bytes: int, is_copy: bool) -> int:
        """Like `reserve`, in a batch that ends at `SMALL_BATCH_BYTES`, unless the record alone is larger."""
        if self._end + record_bytes > self._position + SMALL_BATCH_BYTES:
            self.seal()
        position = self.reserve(record_bytes, is_copy)
        self._limit = min(self._limit, max(self._position + SMALL_BATCH_BYTES, position + record_bytes))
        return position

    def _begin(self, record_bytes: int, is_copy: bool = False) -> None:
        """Choose the log position of a new batch, so that a first record of `record_bytes` fits."""
        position = self._next_position(record_bytes, self.uses_reserve)
        self._is_from_reserve = self.uses_reserve
        nearly_full = self._check_disk_usage()
        if nearly_full is not None and not is_copy:
            raise nearly_full
        self.check_space(position)
        self._position = position
        self._end = position + HEADER_BYTES
        segment_end = position - position % self._segment_bytes + self._segment_bytes
        # The disk is checked once per batch, so a copy on a nearly full disk must leave no space for new records.
        batch_bytes = max(BATCH_BYTES_MAX, record_bytes) if nearly_full is None else record_bytes
        self._limit = min(self._end + batch_bytes, segment_end)
        self.staged = None

    def _next_position(self, body_bytes: int, may_use_reserve: bool = True) -> int:
        if not self.leading:
            raise NotLeader(self.leader_id)
        if body_bytes > self._entry_bytes_max:
            raise TooLarge(f"{body_bytes} bytes; an entry holds at most {self._entry_bytes_max}")
        if body_bytes > _OLDER_ENTRY_BYTES_MAX and self._older_members and self._older_members(LARGE_ENTRIES_VERSION):
            raise TooLarge(f"{body_bytes} bytes; a member that is not upgraded reads at most {_OLDER_ENTRY_BYTES_MAX}")
        self._require_capacity(may_use_reserve)
        return next_position(self.log_end, HEADER_BYTES + body_bytes, self._segment_bytes)

    def overload(self, may_use_reserve: bool) -> Overloaded | None:
        """Return the error with which a new entry would be rejected as backpressure, if any."""
        full = self._check_capacity()
        return self.check_reserve() if full and may_use_reserve and self.check_reserve else full

    def _require_capacity(self, may_use_reserve: bool) -> None:
        if (full := self.overload(may_use_reserve)) is not None:
            raise full

    def add_record(self, record: bytes) -> None:
        """Add a record. Its size must be exactly the size just passed to `reserve`."""
        nbytes = len(record)
        if nbytes != self._reserved:
            raise ValueError(f"a record of {nbytes} bytes where {self._reserved} were reserved")
        self._reserved = -1
        self.is_empty = False
        self._parts.append(record)
        self._count += 1
        self._end += nbytes

    def add_records(self, records: Sequence[bytes]) -> None:
        """Add several records to the same log entry. Their total size must be exactly the size just passed to
        `reserve`."""
        nbytes = sum(map(len, records))
        if nbytes != self._reserved:
            raise ValueError(f"records of {nbytes} bytes where {self._reserved} were reserved")
        self._reserved = -1
        self._parts.extend(records)
        self.is_empty = not self._parts and not self.sealed
        self._count += len(records)
        self._end += nbytes

    def packed_capacity(self, first_bytes: int) -> Capacity:
        """Return the free space in the current batch.

        `first_bytes` is the size of the first record to be added, or 0 if unknown. That many bytes are guaranteed to
        fit. Add the records with `add_packed` before any await. Raises the same errors as `reserve`.
        """
        if first_bytes:
            self.reserve(first_bytes)
        elif not self._parts:
            self._begin(0)
        elif self._is_from_reserve:
            self._require_capacity(self.uses_reserve)
        return Capacity(self._end, self._limit - self._end, BATCH_RECORDS_MAX - self._count)

    def add_packed(self, records: bytes, count: int) -> None:
        """Add `count` concatenated records, within the limits that `packed_capacity` returned."""
        if len(records) > self._limit - self._end:
            raise ValueError(f"{len(records)} bytes of records where the batch has space for {self._limit - self._end}")
        if not self._parts:
            self._schedule_iteration()
        self._reserved = -1
        self.is_empty = False
        self._parts.append(records)
        self._count += count
        self._end += len(records)

    @property
    def end_position(self) -> int:
        """The position at which the log will end, once everything proposed so far is appended."""
        return self._end if self._parts else self.log_end

    @property
    def has_several_parts(self) -> bool:
        """Whether records were added to the open batch more than once."""
        return len(self._parts) > 1

    def is_below(self, records: int, nbytes: int) -> bool:
        """Return whether nothing is proposed but an open batch with fewer than `records` and `nbytes`."""
        return not self.sealed and self._count < records and self.end_position - self.log_end < nbytes

    def seal(self) -> None:
        parts = self._parts
        if parts:
            self._frame(self._position, self._count, parts, self.staged)
            self._clear()

    def position_for(self, total_bytes: int) -> int:
        """Return the byte offset in the log at which the next `propose` will store an entry body of `total_bytes`.

        Any records collected so far are first packed into an entry of their own. Raises the same errors as `reserve`.
        """
        self.seal()
        return self._next_position(total_bytes) + HEADER_BYTES

    def propose(self, records: Sequence[bytes], ops: bytes, staged: Any) -> int:
        """Propose `records` and the encoded metadata updates `ops` as a log entry of their own. Return the entry's
        index.

        `staged` holds the changes that the state machine will apply when the entry commits. Raises the same errors as
        `reserve`.
        """
        self.seal()
        position = self._next_position(sum(map(len, records)) + len(ops))
        if records:
            self.check_space(position)
        self._frame(position, len(records), [*records, ops], staged)
        if not self._is_being_taken:
            self._schedule_iteration()
        return self.next_index - 1

    def _frame(self, position: int, count: int, parts: Sequence[bytes], staged: Any) -> None:
        entry = frame_entry(
            self.next_index, self.term, position, EntryType.DATA, count, parts, self.prev_crc, self.commit_index
        )
        self.next_index += 1
        self.log_end = entry.end
        self.prev_crc = entry.head_crc
        self.is_empty = False
        self.sealed.append(Proposal(entry, staged))

    def take_sealed(self) -> list[Proposal]:
        """Remove and return all proposed log entries, oldest first.

        Any records collected so far are first packed into a final entry.
        """
        self.seal()
        if self.overload(may_use_reserve=True) is None:  # otherwise the callback's proposals would only be rejected
            self._is_being_taken = True
            self.before_append()
            self._is_being_taken = False
            self.seal()
        sealed, self.sealed = self.sealed, []
        self.is_empty = True
        return sealed

    def _clear(self) -> None:
        self._parts = []
        self._count = 0
        self._reserved = -1
        self.staged = None


def _no_reason() -> None:
    return None
