"""Rebuilds unreadable segments of the key index from the log while the node keeps serving."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from broker.errors import TRANSIENT_ERRNOS
from broker.state.staging import Staged, Staging
from broker.storage.key_index import LAST_SECOND, KeyIndex, KeySegment, Rows
from broker.storage.queue_repair import Log, read_records
from broker.storage.records import RecordError, decode_record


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


async def _rows_of(segment: KeySegment, staging: Staging, log: Log) -> Rows | None:
    """Recompute the entries of a key index segment from the log. Return None if the log cannot be read right now."""
    size = await log.read_cold(segment.last_position, 4)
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
            second = min(record.store_timestamp // 1000, LAST_SECOND)
            rows.seconds.extend([second] * len(staged.hashes))

    start = max(segment.first_position, log.first_position)
    is_read = await read_records(log, start, segment.last_position + int.from_bytes(size, "big"), visit)
    return rows if is_read and rows.hashes else None
