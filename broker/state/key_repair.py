"""Rebuilds unreadable segments of the key index from the log, and shrinks those whose messages were compacted."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from broker.errors import TRANSIENT_ERRNOS
from broker.state.staging import Staged, Staging
from broker.storage.key_index import LAST_SECOND, KeyIndex, KeySegment, Rows
from broker.storage.queue_repair import Log, read_records
from broker.storage.records import RecordError, decode_record

SHRUNK_AT_ONCE = 8
"""Checkpoints wait for this work."""


async def repair_keys(
    index: KeyIndex, staging: Staging, log: Log, run_in_thread: Callable[..., Awaitable[Any]]
) -> None:
    """Rebuild the key index's unreadable segments from the log. Raises OSError.

    A segment is skipped if its messages cannot be read from the log right now. If there is nothing to repair, this
    function returns without letting other tasks run.
    """
    for segment in list(index.lost):
        rows = await _rows_of(segment, staging, log)
        if rows is None or segment not in index.lost:
            continue
        try:
            await index.replace(segment, rows, run_in_thread)
        except OSError as error:
            if error.errno not in TRANSIENT_ERRNOS:
                raise


async def shrink_keys(index: KeyIndex, log: Log, run_in_thread: Callable[..., Awaitable[Any]]) -> bool:
    """Rewrite a few of the segments of whose messages compaction has dropped at least half. Raises OSError.

    Return whether no more are left.
    """
    left = SHRUNK_AT_ONCE
    for segment in index.segments_before(log.log_position):
        position, end = max(segment.first_position, log.first_position), segment.last_position + 1
        count = log.count_retained(position, end)
        if 2 * count > index.checked.get(segment.path, segment.count) or (rows := index.rows_of(segment)) is None:
            continue
        kept = Rows()
        while position < end:
            if (found := await log.read_retained(position, end)) is None:
                return False
            ranges, position = found
            for at, _record in ranges:
                kept.extend(rows, bisect_left(rows.positions, at), bisect_right(rows.positions, at))
        if len(kept.hashes) < segment.count:
            await index.replace(segment, kept, run_in_thread, may_merge=True)
        index.checked[segment.path] = count
        if not (left := left - 1):
            return False
    return True


async def _rows_of(segment: KeySegment, staging: Staging, log: Log) -> Rows | None:
    """Recompute the entries of a key index segment from the log. Return None if the log cannot be read right now."""
    size = b"\1" if segment.last_position < log.log_position else await log.read_cold(segment.last_position, 4)
    if size is None:
        return None
    rows = Rows()

    def visit(data: bytes, at: int, _queue_id: int, _queue_offset: int) -> None:
        with suppress(RecordError):
            record = decode_record(data, at)
            staged = Staged(record.physical_offset)
            staging.stage_keys(staged, record.topic, record.properties, record.physical_offset)
            rows.hashes.extend(staged.hashes)
            rows.positions.extend(staged.positions)
            # The times must ascend, but a moved message has kept its older one.
            least = rows.seconds[-1] if rows.seconds else segment.first_second
            second = max(least, min(record.store_timestamp // 1000, LAST_SECOND))
            rows.seconds.extend([second] * len(staged.hashes))

    start = max(segment.first_position, log.first_position)
    is_read = await read_records(log, start, segment.last_position + int.from_bytes(size, "big"), visit)
    return rows if is_read else None
