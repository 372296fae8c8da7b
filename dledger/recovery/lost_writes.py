"""Detects a data directory that was rolled back to an earlier state, so that its node starts as *recovering*.

A rolled-back log looks intact, although it may lack entries that the node acknowledged. Three checks detect this:

- The write marker (`quorate.runtime.env.WriteMarker`) is a record, kept outside the data volume, of the last entry that
  the node may have acknowledged. Until the machine restarts, it detects any rollback: lost unsynced writes, a restored
  snapshot, or a copy.
- The stamp is a file that contains its own inode number and generation, so it does not match in a copy of the
  directory, even after a reboot. It is replaced at every start and clean stop.
- The page cache is checked if the marker is missing, as after an upgrade or a container restart. If only the process
  died, the end of the log is still cached. If it is not cached, unsynced writes may have been lost.
"""

from __future__ import annotations

import errno
import struct

from dledger.errors import LogDamaged
from dledger.store.format import LOG_FOLDER, Format
from dledger.store.log_store import LogStore
from dledger.store.meta import identity_of
from dledger.store.rows import DISK_FULL
from dledger.store.segments import last_row_at, row_bases, segment_name
from quorate.runtime.env import Env, File, Files

STAMP_FILE = "stamp"
_RECORD = struct.Struct("<QIQI")
"""The layout of the record that identifies the last written entry: the entry's index plus 1, and its checksum. The pair
is stored twice, to detect a torn write."""
_STAMP = struct.Struct("<QQ")


class LostWriteDetector:
    """Checks at startup whether the log has lost acknowledged entries.

    While the node runs, the detector notes the last written entry in a marker, which is stored separately from the
    log's disk volume. The next start compares the log with that marker.
    """

    def __init__(self, env: Env, folder: str, identity: Format, *, is_doubtful: bool) -> None:
        """Gather the evidence of lost writes for the data directory `folder`. Blocks.

        Create the detector before reading the log, because it checks whether the log is still in the page cache. Set
        `is_doubtful` if the previous process did not stop cleanly and may have acknowledged unsynced entries.
        """
        self._files = env.files
        self._folder = folder
        self._memory = env.write_marker(folder, identity_of(identity).hex()) if env.write_marker is not None else None
        self._is_async = False
        self.is_copy = _is_copy(env.files, folder)
        self._claim: tuple[int, int] | None = None
        """The index and checksum of the last entry that the previous process may have acknowledged, or None if
        unknown."""
        self.is_cold = False
        if self._memory is not None:
            self._claim = _unpack(self._memory.read())
            self.is_cold = is_doubtful and self._claim is None and not _is_end_cached(env.files, folder)

    def is_whole(self, log: LogStore) -> bool:
        """Return whether the log has every entry that an earlier process may have acknowledged."""
        if self.is_copy or self.is_cold:
            return False
        if self._claim is None:
            return True
        index, head_crc = self._claim
        try:
            return index < log.first_index or log.head_crc_at(index) == head_crc
        except LogDamaged:  # a damaged entry was written, so it was not rolled back
            return True

    def begin(self, log: LogStore, *, is_async: bool) -> None:
        """Start recording the last entry that this process may have acknowledged. Blocks.

        This overwrites the previous process's record, so first call `is_whole` and save its result in the metadata
        file. `is_async` means that entries are acknowledged before they are synced.
        """
        self._claim, self.is_cold, self.is_copy = None, False, False
        self._is_async = is_async
        self.note(log, log.last_index)
        _renew_stamp(self._files, self._folder)

    def note(self, log: LogStore, index: int) -> None:
        """Record `index` as the last acknowledged entry, so that the node can detect lost entries after a restart.

        Call this before acknowledging entries. Also call it before a truncation, with the last index that will remain.
        """
        if self._memory is not None:
            if not self._is_async:
                index = min(index, log.durable_index)
            self._memory.write(_pack(index, log.head_crc_at(index) or 0))

    def end(self) -> None:
        """Write a new stamp file before a clean stop. Blocks.

        A stamp file stores its own inode number, so the next start can tell whether the data directory is a copy.
        """
        _renew_stamp(self._files, self._folder)

    def close(self) -> None:
        """Close the marker that records the last acknowledged entry. Its content is kept, so that the next process can
        check for lost entries."""
        if self._memory is not None:
            self._memory.close()


def _pack(index: int, head_crc: int) -> bytes:
    return _RECORD.pack(index + 1, head_crc, index + 1, head_crc)


def _unpack(record: bytes) -> tuple[int, int] | None:
    if len(record) < _RECORD.size:
        return None
    number, head_crc, *again = _RECORD.unpack_from(record)
    return (number - 1, head_crc) if number and again == [number, head_crc] else None


def _stamp_of(file: File) -> bytes:
    _, number, generation = file.identity()  # the device number may change at a reboot
    return _STAMP.pack(number, generation)


def _is_copy(files: Files, folder: str) -> bool:
    """Return whether the data directory is a copy of the original.

    The directory's stamp file stores its own inode number, which no longer matches after copying. Returns False if
    there is no stamp file.
    """
    path = f"{folder}/{STAMP_FILE}"
    if not files.exists(path):
        return False
    file = files.open(path)
    try:
        return file.pread(_STAMP.size, 0) != _stamp_of(file)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return True
    finally:
        file.close()


def _renew_stamp(files: Files, folder: str) -> None:
    """Replace the stamp, a file that stores its own inode number so that copies of the directory can be detected. On a
    full disk the old stamp stays, because the node must still start."""
    path = f"{folder}/{STAMP_FILE}"
    try:
        file = files.open(f"{path}.tmp", create=True)
        try:
            file.pwrite(_stamp_of(file), 0)
            file.sync_now()
        finally:
            file.close()
        files.rename(f"{path}.tmp", path)
        files.sync_dir(folder)
    except OSError as error:
        if error.errno not in DISK_FULL:
            raise


def _is_end_cached(files: Files, folder: str) -> bool:
    """Return whether the log's last synced entry (or its first entry, if none is synced) is in the page cache. True if
    the kernel cannot tell."""
    bases = row_bases(files, folder)
    for base in reversed(bases):
        row = last_row_at(files, folder, base)
        path = f"{folder}/{LOG_FOLDER}/{segment_name(base)}"
        if files.exists(path) and (row is not None or base == bases[0]):
            file = files.open(path)
            try:
                return file.pread_nowait(1, row.position - base if row is not None else 0) is not None
            finally:
                file.close()
    return True
