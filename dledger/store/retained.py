"""Retained files: what compaction has kept of the positions before the log's first segment.

A file covers a range of positions, and holds the byte ranges there that were live at some applied index. It is valid
with any checkpoint at or after that index. Replicas' files differ, and a file never changes.

Little endian. A file is a sequence of blocks of about 64 KiB, a block index and a trailer:

- Block: count u32 | position u64 of each range | offset u32 of each range in the data, and of its end | the data.
- Block index, by column: first position u64 | end offset in the file u64 | ranges up to its end u64 | crc u64.
- Trailer: magic u32 | version u32 | start u64 | end u64 | index u64 | data bytes u64 | blocks u64 | id u64. The id is a
  hash of the block index and the trailer, so it identifies the whole content.
"""

from __future__ import annotations

import errno
import hashlib
import re
import struct
from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate, pairwise

from dledger.store.format import RETAINED_FOLDER
from dledger.store.manifest import RetainedInfo
from quorate._native import crc32
from quorate.runtime.env import Buffer, File, Files
from quorate.runtime.fd_cache import UNREADABLE

BLOCK_BYTES = 64 * 1024
BLOCKS_CACHED = 16
SYNC_EVERY_BYTES = 4 << 20
"""A file is synced this often while it is written, so that no sync of the log has to wait for all of it."""
UNFINISHED = ".new"
_MAGIC = 0x51525254
_VERSION = 1
_TRAILER = struct.Struct("<IIQQQQQQ")
_COLUMNS = 4
_NAME = re.compile(r"(\d{20})-(\d{20})-[0-9a-f]{16}")

Range = tuple[int, Buffer]
"""Some bytes of the log, with their position."""


class RetainedDamaged(OSError):
    """Part of a retained file is unreadable or fails its checksum, or the file is missing."""

    def __init__(self, path: str) -> None:
        super().__init__(errno.EIO, "a retained file is damaged or missing", path)


def pack_block(ranges: Sequence[Range]) -> bytes:
    positions, parts = zip(*ranges, strict=True)
    offsets = array("I", accumulate(map(len, parts), initial=0))
    return b"".join((len(parts).to_bytes(4, "little"), array("Q", positions), offsets, *parts))


class Block:
    """A decoded block. Raises ValueError if `content` is malformed."""

    __slots__ = ("_data", "_offsets", "positions")

    def __init__(self, content: bytes) -> None:
        count = int.from_bytes(content[:4], "little")
        self.positions = array("Q", content[4 : 4 + 8 * count])
        self._offsets = array("I", content[4 + 8 * count : 8 + 12 * count])
        self._data = memoryview(content)[8 + 12 * count :]
        if not count or len(self._offsets) != count + 1 or self._offsets[-1] != len(self._data):
            raise ValueError("not a block of a retained file")

    def __iter__(self) -> Iterator[Range]:
        return zip(self.positions, (self._data[start:end] for start, end in pairwise(self._offsets)), strict=True)

    def joined(self, start: int, end: int) -> memoryview:
        """Return the bytes of the ranges that begin in [start, end), without their gaps."""
        positions, offsets = self.positions, self._offsets
        if start <= positions[0] and positions[-1] < end:
            return self._data
        return self._data[offsets[bisect_left(positions, start)] : offsets[bisect_left(positions, end)]]

    def read(self, position: int, nbytes: int) -> memoryview:
        """Return up to `nbytes` from `position` on. The result ends early at a gap, and at the end of the block."""
        positions, offsets = self.positions, self._offsets
        first, last = bisect_right(positions, position) - 1, bisect_left(positions, position + nbytes) - 1
        if first < 0 or position - positions[first] >= offsets[first + 1] - offsets[first]:
            return self._data[:0]
        if positions[last] - positions[first] != offsets[last] - offsets[first]:
            last = first
        start = offsets[first] + position - positions[first]
        return self._data[start : min(start + nbytes, offsets[last + 1])]


def _id_of(covered: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(covered, digest_size=8).digest()) >> 1


class RetainedFile:
    """One retained file. If `file` is None or its block index is unreadable, all of `info`'s range is damaged."""

    def __init__(self, info: RetainedInfo, path: str = "", file: File | None = None) -> None:
        self.info = info
        self.path = path
        self.file = file
        self.is_damaged = self.is_lost = True
        self.data_bytes = 0
        self._firsts = self._ends = self._counts = self._crcs = array("Q")

    @classmethod
    def open(cls, files: Files, path: str) -> RetainedFile:
        """Read the block index of the file at `path`, which must have the name of a retained file. Blocks."""
        name = path.rpartition("/")[2]
        found = cls(RetainedInfo(int(name[:20]), int(name[21:41])), path)
        try:
            found.file = files.open(path)
            found._load(found.file.size())
        except OSError as error:
            if error.errno not in UNREADABLE:
                raise
        return found

    def _load(self, nbytes: int) -> None:
        magic, version, start, end, index, data_bytes, blocks, file_id = _TRAILER.unpack(
            self.read_raw(_TRAILER.size, nbytes - _TRAILER.size)
        )
        index_bytes = 8 * _COLUMNS * blocks
        covered = self.read_raw(index_bytes + _TRAILER.size - 8, nbytes - _TRAILER.size - index_bytes)
        info = RetainedInfo(start, end, index, nbytes, file_id)
        if (magic, version, file_id) == (_MAGIC, _VERSION, _id_of(covered)) and self.path.endswith(info.name):
            table = array("Q", covered[:index_bytes])
            columns = (table[number * blocks : (number + 1) * blocks] for number in range(_COLUMNS))
            self._firsts, self._ends, self._counts, self._crcs = columns
            self.info, self.data_bytes, self.is_damaged, self.is_lost = info, data_bytes, False, False

    def read_raw(self, nbytes: int, offset: int) -> bytes:
        """Read bytes of the file without verifying them. Blocks. Raises RetainedDamaged, or another OSError."""
        try:
            data = self.file.pread(nbytes, offset) if self.file is not None and offset >= 0 else b""
        except OSError as error:
            if error.errno not in UNREADABLE:
                raise
            data = b""
        if len(data) < nbytes:
            self.is_damaged = True
            raise RetainedDamaged(self.path)
        return data

    def __len__(self) -> int:
        """Return the number of blocks."""
        return len(self._firsts)

    def number_at(self, position: int) -> int:
        """Return the number of the last block that begins at or before `position`, or -1."""
        return bisect_right(self._firsts, position) - 1

    def numbers_between(self, start: int, end: int) -> range:
        """Return the numbers of the blocks that may hold some of the positions [start, end)."""
        return range(max(0, self.number_at(start)), bisect_left(self._firsts, end))

    def count_between(self, start: int, end: int) -> int:
        """Return the number of ranges in the blocks that `numbers_between` names."""
        numbers = self.numbers_between(start, end)
        return self._counts[numbers[-1]] - (self._counts[numbers[0] - 1] if numbers[0] else 0) if numbers else 0

    def block(self, number: int, *, may_wait: bool = True) -> Block | None:
        """Read and verify a block. Without `may_wait`, return None unless it is in the page cache. Raises OSError."""
        file, offset = self.file, self._ends[number - 1] if number else 0
        nbytes = self._ends[number] - offset
        try:
            content = self.read_raw(nbytes, offset) if may_wait or file is None else file.pread_nowait(nbytes, offset)
        except OSError as error:
            if error.errno not in UNREADABLE:
                raise
            content = b""
        if content is not None and (len(content), crc32(content)) != (nbytes, self._crcs[number]):
            self.is_damaged = True
            raise RetainedDamaged(self.path)
        return None if content is None else Block(content)

    def read_verified(self, nbytes: int, offset: int) -> bytes:
        """Like `read_raw`, but verify the blocks that end in those bytes, so that the source of a copy sees damage."""
        for number in range(bisect_right(self._ends, offset), bisect_right(self._ends, offset + nbytes)):
            self.block(number)
        if offset + nbytes == self.info.nbytes:
            self.verify_index()
        return self.read_raw(nbytes, offset)

    def verify_index(self) -> None:
        """Read the block index and the trailer again, which reads take from memory. Blocks. Raises OSError."""
        offset = self._ends[-1] if self._ends else 0
        data = self.read_raw(self.info.nbytes - offset, offset)
        if not _id_of(data[:-8]) == int.from_bytes(data[-8:], "little") == self.info.id:
            self.is_damaged = True
            raise RetainedDamaged(self.path)

    def verify(self) -> None:
        """Read all blocks. Blocks. Raises RetainedDamaged, or another OSError."""
        if self.is_lost:
            raise RetainedDamaged(self.path)
        for number in range(len(self)):
            self.block(number)

    def close(self) -> None:
        if self.file is not None:
            self.file.close()


class _Copy(RetainedFile):
    """The content of a retained file in memory."""

    def __init__(self, info: RetainedInfo, content: Buffer) -> None:
        super().__init__(info, info.name)
        self._content = memoryview(content)
        self._load(len(self._content))

    def read_raw(self, nbytes: int, offset: int) -> bytes:
        if not 0 <= offset <= len(self._content) - nbytes:
            raise RetainedDamaged(self.path)
        return bytes(self._content[offset : offset + nbytes])


def is_copy_of(info: RetainedInfo, content: Buffer) -> bool:
    """Return whether `content` is the whole, intact file that `info` describes."""
    try:
        copy = _Copy(info, content)
        copy.verify()
    except RetainedDamaged:
        return False
    return copy.info == info


class RetainedWriter:
    """Writes a retained file under a temporary name. All methods block, and raise OSError."""

    def __init__(self, files: Files, folder: str, start: int, end: int) -> None:
        self._files = files
        self._start, self._end = start, end
        self.path = f"{folder}/{RETAINED_FOLDER}/{start:020d}{UNFINISHED}"
        if not files.exists(f"{folder}/{RETAINED_FOLDER}"):
            files.make_dirs(f"{folder}/{RETAINED_FOLDER}")
        self._file = files.open(self.path, create=True)
        self._file.truncate(0)
        self._columns = [array("Q") for _ in range(_COLUMNS)]
        self._waiting: list[Range] = []
        self._waiting_bytes = self._size = self._synced = self._count = 0
        self._written_bytes = 0

    @property
    def data_bytes(self) -> int:
        return self._written_bytes + self._waiting_bytes

    def add(self, ranges: Iterable[Range]) -> None:
        """Append ranges, which must ascend and lie within the file's positions."""
        for each in ranges:
            self._waiting.append(each)
            self._waiting_bytes += len(each[1])
            if self._waiting_bytes >= BLOCK_BYTES:
                self._write_block()

    def _write_block(self) -> None:
        content = pack_block(self._waiting)
        self._file.pwrite(content, self._size)
        self._size += len(content)
        self._count += len(self._waiting)
        self._written_bytes += self._waiting_bytes
        row = self._waiting[0][0], self._size, self._count, crc32(content)
        for column, value in zip(self._columns, row, strict=True):
            column.append(value)
        self._waiting, self._waiting_bytes = [], 0
        if self._size >= self._synced + SYNC_EVERY_BYTES:
            self._file.sync_now()
            self._synced = self._size

    def finish(self, index: int) -> RetainedInfo:
        """Complete and sync the file, whose ranges include all that were live at the applied index `index`."""
        if self._waiting:
            self._write_block()
        fields = _MAGIC, _VERSION, self._start, self._end, index, self.data_bytes, len(self._columns[0]), 0
        covered = b"".join((*self._columns, _TRAILER.pack(*fields)[:-8]))
        file_id = _id_of(covered)
        self._file.pwrite(covered + file_id.to_bytes(8, "little"), self._size)
        self._file.sync_now()
        return RetainedInfo(self._start, self._end, index, self._size + len(covered) + 8, file_id)

    def discard(self) -> None:
        """Close the file, and delete it unless it has been renamed."""
        self._file.close()
        with suppress(FileNotFoundError):
            self._files.unlink(self.path)


def cover(infos: Iterable[RetainedInfo], start: int, end: int) -> list[RetainedInfo]:
    """Choose files for the positions [start, end), in order. They may overlap. A gap gets an entry without a size."""
    left = sorted(infos, key=lambda info: info.start, reverse=True)
    chosen: list[RetainedInfo] = []
    begun: list[RetainedInfo] = []
    while start < end:
        while left and left[-1].start <= start:
            begun.append(left.pop())
        begun = [info for info in begun if info.end > start]
        gap = RetainedInfo(start, min(end, left[-1].start) if left else end)
        chosen.append(max(begun, key=lambda info: (info.nbytes > 0, info.end, info.index), default=gap))
        start = chosen[-1].end
    return chosen


class RetainedFiles:
    """The retained files of one log, which cover the positions [start, end). Reads may run in threads."""

    def __init__(self, files: Sequence[RetainedFile], start: int, end: int) -> None:
        self.start, self.end = start, end
        infos = {file.info: file for file in files}
        self.files = [infos[info] if info in infos else RetainedFile(info) for info in cover(infos, start, end)]
        self._ends = [file.info.end for file in self.files]
        self._cache: deque[tuple[RetainedFile, int, Block]] = deque(maxlen=BLOCKS_CACHED)
        self._bytes_before = [0, *accumulate(file.info.nbytes for file in self.files)]
        self.nbytes = self._bytes_before[-1]

    @classmethod
    def open(cls, files: Files, folder: str, start: int, end: int) -> RetainedFiles:
        """Open the files in the data directory `folder`. Changes nothing there. Blocks. Raises OSError."""
        names = filter(_NAME.fullmatch, files.listdir(f"{folder}/{RETAINED_FOLDER}"))
        found = [RetainedFile.open(files, f"{folder}/{RETAINED_FOLDER}/{name}") for name in names]
        retained = cls(found, start, end)
        for file in set(found).difference(retained.files):
            file.close()
        return retained

    @property
    def damaged(self) -> int:
        """The number of files that await repair."""
        return sum(file.is_damaged for file in self.files)

    def bytes_from(self, position: int) -> int:
        """Return the size of the files that end after `position`."""
        return self.nbytes - self._bytes_before[bisect_right(self._ends, position)]

    def end_before(self, position: int) -> int:
        """Return the end of the last file that ends at or before `position`, or 0 if there is none."""
        count = len(self.files) if position >= self.end else bisect_right(self._ends, position)
        return min(self._ends[count - 1], self.end) if count else 0

    def remove_others(self, files: Files, folder: str) -> None:
        """Delete the unfinished and superseded files that a crash has left. Blocks. Raises OSError."""
        remove_except(files, folder, (file.path.rpartition("/")[2] for file in self.files))

    def spans(self, start: int = 0, end: int | None = None) -> Iterator[tuple[int, int, RetainedFile]]:
        """Yield each file with the part of the positions [start, end) that is read from it."""
        start, end = max(start, self.start), self.end if end is None else min(end, self.end)
        for file in map(self.files.__getitem__, range(bisect_right(self._ends, start), len(self.files))):
            if start >= end:
                return
            yield start, min(end, file.info.end), file
            start = file.info.end

    def block_at(self, position: int, *, may_wait: bool = True) -> Block | None:
        """Return the block that may hold `position`, if any. Raises OSError, and marks a damaged file as such."""
        if not self.start <= position < self.end:
            return None
        file = self.files[bisect_right(self._ends, position)]
        if file.is_lost:
            raise RetainedDamaged(file.path)
        number = file.number_at(position)
        for cached, cached_number, found in tuple(self._cache):
            if cached_number == number and cached is file:
                return found
        block = file.block(number, may_wait=may_wait) if number >= 0 else None
        if block is not None and len(block.positions) > 1:  # one range can take megabytes
            self._cache.appendleft((file, number, block))
        return block

    def read(self, parts: Iterable[tuple[int, int]], *, may_wait: bool = True) -> bytes | None:
        """Concatenate (position, size) ranges. Return None unless all of their bytes were kept. Raises OSError."""
        found: list[memoryview] = []
        block = None
        for position, size in parts:
            while size:
                if block is None or not (data := block.read(position, size)):
                    block = self.block_at(position, may_wait=may_wait)
                    if block is None or not (data := block.read(position, size)):
                        return None
                found.append(data)
                position, size = position + len(data), size - len(data)
        return b"".join(found)

    def read_file(self, file_id: int, offset: int, nbytes: int) -> bytes | None:
        """Return verified bytes of a file for a copy of it, or None if it is gone or damaged. Raises OSError."""
        file = next((each for each in self.files if each.info.id == file_id and not each.is_damaged), None)
        return None if file is None or offset + nbytes > file.info.nbytes else file.read_verified(nbytes, offset)

    def read_each(self, parts: Iterable[tuple[int, int]]) -> list[bytes | None]:
        """Read each (position, size) range, or None for one that is damaged or was not kept. Raises OSError."""
        found: list[bytes | None] = []
        for part in parts:
            try:
                found.append(self.read([part]))
            except RetainedDamaged:
                found.append(None)
        return found

    def ranges_from(self, position: int, end: int, nbytes: int) -> tuple[list[Range], int]:
        """Return about `nbytes` of the ranges that begin in [position, end), and the position at which to continue.

        Blocks. Raises OSError.
        """
        start, stop, file = next(self.spans(position, end), (0, 0, None))
        if file is None:
            return [], max(position, min(end, self.start))
        if file.is_lost:
            raise RetainedDamaged(file.path)
        found: list[Range] = []
        for number in file.numbers_between(start, stop):
            ranges = [each for each in file.block(number) or () if start <= each[0] < stop]
            found += ranges
            nbytes -= sum(len(data) for _position, data in ranges)
            if nbytes <= 0:
                return found, found[-1][0] + 1
        return found, stop

    def count_between(self, start: int, end: int) -> int:
        """Return an upper bound of the number of ranges in the positions [start, end), without reading the disk."""
        return sum(file.count_between(low, high) for low, high, file in self.spans(start, end))

    def verify_index_at(self, position: int) -> None:
        """Verify the block index of the file that covers `position`, if any. Blocks. Raises OSError."""
        for _start, _end, file in self.spans(position, position + 1):
            file.verify_index()

    def find_damage(self) -> None:
        """Read all files, which marks the damaged ones. Blocks for a long time. Raises OSError."""
        for file in self.files:
            with suppress(RetainedDamaged):
                file.verify()

    def check_names(self) -> None:
        """Mark the files that were removed or replaced, and raise RetainedDamaged if there are any. Blocks."""
        gone = [each for each in self.files if each.file is not None and not each.file.is_at(each.path)]
        for each in gone:
            each.is_damaged = True
        if gone:
            raise RetainedDamaged(gone[0].path)

    def close(self) -> None:
        for file in self.files:
            file.close()


def remove_except(files: Files, folder: str, names: Iterable[str]) -> None:
    """Delete the retained files of the data directory `folder` that are not in `names`. Blocks. Raises OSError."""
    for name in sorted(set(files.listdir(f"{folder}/{RETAINED_FOLDER}")).difference(names)):
        files.unlink(f"{folder}/{RETAINED_FOLDER}/{name}")
