"""The interface through which the Raft core reads the log, and an in-memory implementation.

The core never reads a disk. It looks entries up in a `LogView`. When `Raft.step` returns an `Append` or `Truncate`
effect, the view must show that change before the next call of `step`, even if the change has not reached the disk.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from dledger.core.types import Entry


class LogView(Protocol):
    """A read-only view of the log's entries. Index 0 stands for "before the first entry"."""

    @property
    def first_index(self) -> int:
        """The index of the oldest entry still in the log, or `last_index + 1` if the log is empty. Indexes start at
        1."""

    @property
    def last_index(self) -> int: ...

    @property
    def last_term(self) -> int:
        """The term of the last entry in the log.

        Elections must compare logs by this value, not by the nodes' current terms. Otherwise a node with an outdated
        log could win (dledger#52).
        """

    @property
    def position_end(self) -> int:
        """The byte offset in the log just after the last entry."""

    def term_at(self, index: int) -> int | None:
        """Return the term of entry `index`, or None if `index` is outside `first_index - 1` to `last_index`. Index 0
        has term 0."""

    def head_crc_at(self, index: int) -> int | None:
        """Return the header checksum of entry `index`. Each header includes the previous header's checksum, so the
        result identifies the whole log up to this entry.

        Returns 0 for index 0, and None if `index` is outside `first_index - 1` to `last_index`.
        """

    def position_of(self, index: int) -> int | None:
        """Return the byte offset in the log at which entry `index` starts, or None if the entry is not in the log."""

    def entries(self, from_index: int, max_bytes: int) -> Sequence[Entry]:
        """Return the entries from `from_index` on, up to a total size of `max_bytes`. The first entry is returned even
        if it is larger.

        On a leader, the result may be empty while the entries are being read from disk in the background. The Raft core
        then asks again on the next `IterationEnd` event.
        """


class MemoryLog:
    """A writable, in-memory `LogView` for tests and the simulator."""

    def __init__(self, entries: Iterable[Entry] = ()) -> None:
        self._entries: list[Entry] = list(entries)
        self._trimmed_index = 0
        self._trimmed_term = 0
        self._trimmed_crc = 0
        self._trimmed_end = 0

    @property
    def first_index(self) -> int:
        return self._trimmed_index + 1

    @property
    def last_index(self) -> int:
        return self._trimmed_index + len(self._entries)

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self._trimmed_term

    @property
    def position_end(self) -> int:
        return self._entries[-1].end if self._entries else self._trimmed_end

    def term_at(self, index: int) -> int | None:
        offset = index - self._trimmed_index - 1
        if 0 <= offset < len(self._entries):
            return self._entries[offset].term
        return self._trimmed_term if offset == -1 else None

    def head_crc_at(self, index: int) -> int | None:
        offset = index - self._trimmed_index - 1
        if 0 <= offset < len(self._entries):
            return self._entries[offset].head_crc
        return self._trimmed_crc if offset == -1 else None

    def position_of(self, index: int) -> int | None:
        offset = index - self._trimmed_index - 1
        return self._entries[offset].position if 0 <= offset < len(self._entries) else None

    def entries(self, from_index: int, max_bytes: int) -> list[Entry]:
        offset = from_index - self._trimmed_index - 1
        if offset < 0:
            return []
        taken: list[Entry] = []
        size = 0
        for entry in self._entries[offset : offset + 256]:
            size += len(entry.frame)
            if taken and size > max_bytes:
                break
            taken.append(entry)
        return taken

    def append(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            assert entry.index == self.last_index + 1, (entry.index, self.last_index)
            self._entries.append(entry)

    def truncate(self, from_index: int) -> list[Entry]:
        """Remove entry `from_index` and all later ones, and return them, oldest first."""
        assert from_index >= self.first_index, (from_index, self.first_index)
        offset = from_index - self._trimmed_index - 1
        dropped = self._entries[offset:]
        del self._entries[offset:]
        return dropped

    def trim(self, through_index: int) -> None:
        count = through_index - self._trimmed_index
        last = self._entries[count - 1]
        self._trimmed_index, self._trimmed_term = last.index, last.term
        self._trimmed_crc, self._trimmed_end = last.head_crc, last.end
        del self._entries[:count]

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)
