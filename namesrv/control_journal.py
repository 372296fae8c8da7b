"""The journal file that stores a name server's Raft log, term and vote.

Name servers replicate their settings with the Raft library PySyncObj. This file replaces the library's own journal, a
memory map that is never synced. With that journal, a full disk kills the process at the next write, a power loss can
undo acknowledged changes, and a torn record breaks the next start.

This journal appends checksummed records with ordinary writes, and `sync` makes them durable. Outgoing Raft messages
wait for that sync (see `registry_pysyncobj`). A power loss therefore cannot undo an entry or a vote that another name
server has seen.

There are three kinds of record:
- ("entry", command, index, term) appends a Raft log entry.
- ("keep", first, end) drops all entries except the slice `[first:end]`.
- ("vote", term, name) stores the current term and this node's vote.

Once most of the file is obsolete, it is rewritten to hold only the current state.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from typing import Any, Final
from zlib import crc32

import cbor2

from namesrv.mirror import MirrorDamaged
from quorate.runtime.env import Files
from quorate.runtime.logs import Logger

Entry = tuple[bytes, int, int]
"""A Raft log entry: (command, index, term)."""
Vote = tuple[int, str | None]

_MAGIC: Final = b"QCJ1"
_HEAD: Final = struct.Struct(">II")
"""Record header: the record's length and CRC."""
_OBSOLETE_BYTES: Final = 256 * 1024
"""The journal file is compacted once it holds this many obsolete bytes. The same limit applies to the buffer of
unwritten records, which grows while the disk is full."""

_LIBRARY_MAGIC: Final = b"PYSYNCOBJ"
_LIBRARY_HEAD: Final = struct.Struct("<32xII")
_LIBRARY_ENTRY: Final = struct.Struct("<IQQ")


def _packed(step: tuple[Any, ...]) -> bytes:
    record = cbor2.dumps(step)
    return _HEAD.pack(len(record), crc32(record)) + record


def _records(data: bytes) -> Iterator[tuple[int, list[Any]]]:
    """Yield (end offset, decoded record) for each record in `data`, the content of a journal file.

    Stops at the first incomplete or corrupt record. Such a record comes from a torn write and was never acknowledged.
    """
    at = len(_MAGIC)
    while at + _HEAD.size < len(data):
        length, crc = _HEAD.unpack_from(data, at)
        record = data[at + _HEAD.size : at + _HEAD.size + length]
        if not length or len(record) != length or crc32(record) != crc:
            return
        at += _HEAD.size + length
        yield at, cbor2.loads(record)


class ControlJournal:
    """Implements `pysyncobj.journal.Journal`. Once PySyncObj has started, only its thread uses this object."""

    def __init__(self, files: Files, path: str, log: Logger) -> None:
        """Open or create the journal. Raises OSError, or MirrorDamaged if the file is not a valid journal."""
        self._files = files
        self._path = path
        self._log = log
        self._entries: list[Entry] = []
        self._vote: Vote = (0, None)
        self._unwritten = bytearray()
        self._failing = False
        self._sync_failed = False
        """Whether an fsync has failed. The file's content is then unknown, even if a later fsync succeeds."""
        if not files.exists(path):
            files.write_atomic(path, _MAGIC)
        elif files.permissions(path) & 0o007:
            # Releases before 0.3.0 let all users read the journal, which now receives secret keys.
            files.write_atomic(path, files.read_bytes(path))
        self._file = files.open(path)
        self._end = self._load()

    def _load(self) -> int:
        data = self._file.pread(self._file.size(), 0)
        if not data.startswith(_MAGIC):
            raise MirrorDamaged(
                f"{self._path} is not a control-plane journal: move it aside, and this name server will fetch "
                "the content from the others"
            )
        whole = len(_MAGIC)
        for end, (kind, *values) in _records(data):
            whole = end
            if kind == "entry":
                self._entries.append((values[0], values[1], values[2]))
            elif kind == "keep":
                self._entries = self._entries[values[0] : values[1]]
            else:
                self._vote = values[0], values[1]
        if whole < len(data):
            self._log.warning(
                "truncated a torn record at the end of the journal", path=self._path, bytes=len(data) - whole
            )
            self._file.truncate(whole)
            self._file.sync_now()
        return whole

    def drop_before(self, index: int) -> None:
        """Drop the entries before the one with this Raft index, if the journal has that entry."""
        place = index - self._entries[0][1] if self._entries else 0
        if 0 < place < len(self._entries):
            self.deleteEntriesTo(place)

    def sync(self) -> bool:
        """Write and fsync the buffered records, blocking on the disk. Return False if that fails."""
        if self._sync_failed:
            return False
        if not self._unwritten:
            return True
        try:
            if self._failing:
                # The failed write may have left a partial tail, which a restart would read if this write is shorter.
                self._file.truncate(self._end)
            self._file.pwrite(self._unwritten, self._end)
        except OSError as error:
            self._log_failure(error)
            if len(self._unwritten) > _OBSOLETE_BYTES + self._needed_bytes:
                # PySyncObj keeps retrying while the disk is full, so compact the buffer to keep it bounded.
                self._unwritten = bytearray(_packed(("keep", 0, 0)) + self._compacted())
            return False
        try:
            self._file.sync_now()
        except OSError as error:
            self._sync_failed = True
            self._log_failure(error)
            return False
        self._end += len(self._unwritten)
        self._unwritten.clear()
        self._failing = False
        return True

    def _log_failure(self, error: OSError) -> None:
        if not self._failing:
            self._failing = True
            what = "until it is restarted" if self._sync_failed else "until writes succeed"
            self._log.error(
                f"cannot write the journal: this name server is out of the control plane {what}",
                path=self._path,
                reason=error.strerror,
            )

    def _append_record(self, *step: Any) -> None:
        self._unwritten += _packed(step)

    def _compacted(self) -> bytes:
        return b"".join([_packed(("vote", *self._vote)), *(_packed(("entry", *entry)) for entry in self._entries)])

    @property
    def _needed_bytes(self) -> int:
        return sum(len(command) + 64 for command, _index, _term in self._entries)

    # ----------------------------------------------------------------------------------- PySyncObj's journal interface

    def add(self, command: bytes, index: int, term: int) -> None:
        self._entries.append((bytes(command), index, term))
        self._append_record("entry", bytes(command), index, term)

    def clear(self) -> None:
        self._keep(0, 0)

    def deleteEntriesFrom(self, place: int) -> None:
        self._keep(0, place)

    def deleteEntriesTo(self, place: int) -> None:
        self._keep(place, len(self._entries))

    def _keep(self, first: int, end: int) -> None:
        self._entries = self._entries[first:end]
        self._append_record("keep", first, end)

    def __getitem__(self, place: Any) -> Any:
        return self._entries[place]

    def __len__(self) -> int:
        return len(self._entries)

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        self._vote = term, voted_for
        self._append_record("vote", term, voted_for)

    def getCurrentTerm(self) -> int:
        return self._vote[0]

    def getVotedForNodeId(self) -> str | None:
        return self._vote[1]

    def setRaftCommitIndex(self, index: int) -> None:
        """Do nothing, because the commit index is not persisted.

        After a restart, the name server serves reads from its snapshot file until the leader sends the commit index.
        """

    def getRaftCommitIndex(self) -> int:
        return 1

    def onOneSecondTimer(self) -> None:
        """Rewrite the file if most of it is obsolete."""
        if self._end <= _OBSOLETE_BYTES + self._needed_bytes or not self.sync():
            return
        content = _MAGIC + self._compacted()
        try:
            self._files.write_atomic(self._path, content)
            file = self._files.open(self._path)
        except OSError as error:
            self._log_failure(error)
            return
        self._file.close()
        self._file, self._end = file, len(content)

    def _destroy(self) -> None:
        self.sync()
        self._file.close()


def adopt_library_journal(files: Files, old_path: str, path: str, log: Logger, loads: Callable[[bytes], Any]) -> None:
    """Convert PySyncObj's own journal at `old_path` into a journal at `path`, and then delete the old files.

    The conversion stops at the first torn record. `loads` decodes the old journal's metadata file, which holds term and
    vote.
    """
    meta_path = f"{old_path}.meta"
    if not files.exists(old_path):
        return
    if not files.exists(path):
        data = files.read_bytes(old_path)
        entries: list[Entry] = []
        if data.startswith(_LIBRARY_MAGIC) and len(data) >= _LIBRARY_HEAD.size:
            _version, end = _LIBRARY_HEAD.unpack_from(data)
            at = _LIBRARY_HEAD.size
            while at + _LIBRARY_ENTRY.size + 4 <= min(end, len(data)):
                length, index, term = _LIBRARY_ENTRY.unpack_from(data, at)
                behind = at + 4 + length
                if length < 16 or data[behind : behind + 4] != data[at : at + 4]:
                    log.warning("skipped a torn record at the end of the old journal", path=old_path)
                    break
                entries.append((data[at + _LIBRARY_ENTRY.size : behind], index, term))
                at = behind + 4
        meta = loads(files.read_bytes(meta_path)) if files.exists(meta_path) else {}
        steps: list[tuple[Any, ...]] = [("vote", meta.get("currentTerm", 0), meta.get("votedForNodeId"))]
        steps += [("entry", *entry) for entry in entries]
        files.write_atomic(path, _MAGIC + b"".join(map(_packed, steps)))
    for old in (old_path, meta_path):
        if files.exists(old):
            files.unlink(old)
