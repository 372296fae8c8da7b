"""Writes messages as the Raft log of a backup, and reads them back.

The log looks as if retention had deleted its first segment. Only such a log may have queues that start above offset 0,
and tables that exist only in the checkpoint: a node that joins later then fetches the checkpoint along with the log.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import cbor2

from broker.storage.records import Record, decode_record
from dledger.core.types import HEADER_BYTES, EntryType, frame_entry, next_position
from dledger.driver.batch import BATCH_BYTES_MAX, BATCH_RECORDS_MAX
from dledger.store.base import BaseRecord
from dledger.store.format import LOG_FOLDER
from dledger.store.manifest import Manifest, SegmentInfo
from dledger.store.segments import Segment, segment_name
from quorate.remoting.message_codec import encode_record, record_size
from quorate.runtime.env import File, Files

_TERM: Final = 1


class LogWriter:
    """Packs messages into log entries, and writes those to the segment files of the backup in `folder`.

    `store_host` is the packed broker address that the messages get. All methods block, and raise OSError.
    """

    def __init__(self, files: Files, folder: str, segment_bytes: int, store_host: bytes) -> None:
        self._files = files
        self._folder = f"{folder}/{LOG_FOLDER}"
        self._segment_bytes = segment_bytes
        self._store_host = store_host
        self._base = BaseRecord(index=1, term=_TERM, position=segment_bytes)
        self._segments: list[SegmentInfo] = []
        self._file: File | None = None
        self._index, self._crc, self._end = self._base.index, self._base.head_crc, self._base.position
        self._batch: list[bytes] = []
        self._batch_start = self._batch_end = self._batch_limit = 0
        self.last_store_ms = 0
        files.make_dirs(self._folder)

    def append(self, record: Record, queue_offset: int) -> None:
        """Append a message at the given offset of its queue. Its store time is raised if it would go backwards."""
        size = record_size(
            len(record.body),
            len(record.topic),
            len(record.properties),
            born_v6=len(record.born_host) != 8,
            store_v6=len(self._store_host) != 8,
        )
        store_ms = max(record.store_timestamp, self.last_store_ms)
        if (
            self._batch_end + size > self._batch_limit
            or len(self._batch) == BATCH_RECORDS_MAX
            # The key index records one time, in seconds, for all messages of an entry.
            or store_ms // 1000 != self.last_store_ms // 1000
        ):
            self._begin_batch(size)
        self.last_store_ms = store_ms
        self._batch.append(
            encode_record(
                record.queue_id,
                record.flag,
                queue_offset,
                self._batch_end,
                record.sys_flag,
                record.born_timestamp,
                record.born_host,
                store_ms,
                self._store_host,
                record.reconsume_times,
                0,  # the position of a half message in Apache's log means nothing here
                record.body,
                record.topic,
                record.properties,
            )
        )
        self._batch_end += size

    def _begin_batch(self, first_bytes: int) -> None:
        self._write_batch()
        start = self._batch_start = next_position(self._end, HEADER_BYTES + first_bytes, self._segment_bytes)
        self._batch_end = start + HEADER_BYTES
        segment_end = start - start % self._segment_bytes + self._segment_bytes
        self._batch_limit = min(self._batch_end + BATCH_BYTES_MAX, segment_end)

    def _write_batch(self) -> None:
        if self._batch:
            self._write(self._batch_start, len(self._batch), self._batch)
            self._batch = []

    def _write(self, position: int, count: int, parts: list[bytes]) -> None:
        entry = frame_entry(self._index + 1, _TERM, position, EntryType.DATA, count, parts, self._crc, self._index)
        base = position - position % self._segment_bytes
        first_index = entry.index
        if self._file is None or position == base:
            self._close_segment()
            self._file = self._files.open(f"{self._folder}/{segment_name(base)}", create=True)
        else:
            first_index = self._segments.pop().first_index
        self._file.pwrite(entry.frame, position - base)
        self._index, self._crc, self._end = entry.index, entry.head_crc, entry.end
        self._segments.append(SegmentInfo(base, first_index, entry.index, entry.end, entry.head_crc))

    def _close_segment(self) -> None:
        if self._file is not None:
            self._file.sync_now()
            self._file.close()
            self._file = None

    def finish(self) -> Manifest:
        """Write and sync the rest of the log, and return the list of its segments."""
        self._write_batch()
        # The checkpoint must name an entry that the state machine applies, even if the store has no message.
        no_operations = cbor2.dumps([])
        self._write(
            next_position(self._end, HEADER_BYTES + len(no_operations), self._segment_bytes), 0, [no_operations]
        )
        self._close_segment()
        self._files.sync_dir(self._folder)
        return Manifest(self._base, self._segment_bytes, tuple(self._segments))

    def read_back(self) -> Iterator[Record]:
        """Yield every message from the finished files. Raises LogDamaged if an entry fails its checksum."""
        for info in self._segments:
            file = self._files.open(f"{self._folder}/{segment_name(info.base)}")
            try:
                segment, position = Segment(info.base, info.used_bytes, file, file), info.base
                while position < info.end_position:
                    for entry in segment.read_frames(position, info.end_position, BATCH_BYTES_MAX):
                        position, body, at = entry.end, bytes(entry.body), 0
                        for _ in range(entry.count):
                            record = decode_record(body, at)
                            at += record.size
                            yield record
            finally:
                file.close()
