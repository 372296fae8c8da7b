"""Checkpoints of the broker's state: their format, when and how they are taken, and how a node restores one.

A checkpoint has two parts. The "blob" is a serialized snapshot of all replicated tables. The index files hold the
ConsumeQueues, the key index and the keys for deduplicating sends.

The index files are synced first, then the blob is saved, and only then are obsolete files deleted. So after any crash,
the files that the newest blob refers to exist. If the disk has lost one of these files anyway, all of them are rebuilt
from the retained log at startup.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from io import BytesIO
from itertools import chain, islice, repeat
from operator import length_hint
from typing import TYPE_CHECKING, Any, Final

import cbor2
import msgspec
import trio

from broker.errors import TRANSIENT_ERRNOS
from broker.state.staging import Staged
from broker.state.table import LazyRows
from broker.storage.dedup import SavedGeneration
from broker.storage.queue_files import QueueFilesShort
from broker.storage.records import Record, decode_record
from dledger.errors import LogDamaged
from quorate.runtime.collector import uncollected

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.state.replicated import ReplicatedTables
    from broker.state.staging import Staging
    from broker.storage.indexes import Indexes
    from broker.storage.queue_state import QueueState
    from dledger.group import RaftGroup
    from quorate.runtime.env import Env
    from quorate.runtime.logs import Logger

TABLES_VERSION: Final = 2
"""Format version of a checkpoint. Version 2 added each queue's last log position and the deduplication files.

Adding a table needs no new version, because unknown tables are ignored and missing tables start empty.

Before raising this number, make `decode_checkpoint` accept the older format. Otherwise an upgraded node cannot read its
checkpoint, and loses its tables if the start of its log has already been deleted.
"""
MAP: Final = 0xA0
ARRAY: Final = 0x80
ROWS_PER_PART: Final = 500
VALUES_PER_PART: Final = 8_192
_LAZY_PATHS: Final = (("topics", "configs"), ("groups", "configs"), ("offsets",), ("pop",), ("pop_leases",))
"""The lists that are restored row by row. Decoded at once, they would take several times the memory of their tables."""
BYTES_AT_ONCE: Final = 16 * 1024
"""Number of checkpoint bytes that are encoded before other tasks get to run."""
CHUNK_BYTES: Final = 4 * 1024 * 1024
INDEX_BYTES: Final = 68
"""What a message with one key takes in the ConsumeQueue, the key index and the deduplication window."""
SOON_INTERVAL_S: Final = 0.75
"""Minimum interval between two explicitly requested checkpoints. It is below the second between two rounds of
maintenance, or jitter would skip every other round."""
FREE_BYTES_MIN: Final = 64 * 1024 * 1024
"""Periodic checkpoints are skipped when the disk has less free space than this, because they might fail halfway.

On a small disk, the limit is 1/16 of the disk instead. Explicitly requested checkpoints still run, because they may
allow log segments to be deleted.
"""
FULL_PAUSE_S: Final = 5.0
"""Pause before the next attempt after a checkpoint failed with a transient error, such as a disk quota."""


class CheckpointUnusable(Exception):
    """The checkpoint is corrupt or in an unsupported format, so the state must be rebuilt from the log."""


async def encode_in_parts(tables: dict[str, Any]) -> list[bytes]:
    """Encode a checkpoint as CBOR in small parts, letting other tasks run between the parts.

    A background thread would not help, because cbor2 would block the event loop until it had finished.
    """
    chunks = [BytesIO()]  # a single buffer would be copied whole when it grows
    nbytes = 0
    for part in parts_of({"version": TABLES_VERSION, **tables}):
        nbytes += chunks[-1].write(part)
        if nbytes >= BYTES_AT_ONCE:
            nbytes = 0
            if chunks[-1].tell() >= CHUNK_BYTES:
                chunks.append(BytesIO())
            await trio.lowlevel.checkpoint()
    await trio.lowlevel.checkpoint()
    return [chunk.getvalue() for chunk in chunks]


def parts_of(value: Any) -> Iterator[bytes]:
    """Yield the CBOR encoding of `value` in small pieces."""
    if isinstance(value, dict):
        yield _head(MAP, len(value))
        items = iter(value.items())
        while some := dict(islice(items, ROWS_PER_PART)):
            if _fits_in_part([some]):
                yield cbor2.dumps(some)[len(_head(MAP, len(some))) :]
            else:
                yield from chain.from_iterable(map(parts_of, chain.from_iterable(some.items())))
    elif isinstance(value, LazyRows) and not value.are_small:
        yield _head(ARRAY, value.length)
        for row in value:  # `_fits_in_part` would take as long as encoding a usual row
            yield from parts_of(row) if sum(map(length_hint, row)) > VALUES_PER_PART else (cbor2.dumps(row),)
    elif isinstance(value, list | tuple | LazyRows):
        yield _head(ARRAY, len(value))
        remaining = iter(value)
        while rows := list(islice(remaining, ROWS_PER_PART)):
            if isinstance(value, LazyRows) or _fits_in_part(rows):
                yield cbor2.dumps(rows)[len(_head(ARRAY, len(rows))) :]
            else:
                yield from chain.from_iterable(map(parts_of, rows))
    else:
        yield cbor2.dumps(value)


def _fits_in_part(values: list[Any]) -> bool:
    """Return whether some values contain at most `VALUES_PER_PART` others, at any depth. 32 characters are one."""
    count = 0
    while values:
        if LazyRows in (types := set(map(type, values))):
            return False
        texts = (each for each in values if isinstance(each, str | bytes)) if types & {str, bytes} else ()
        nested = [each for each in values if isinstance(each, (dict, list, tuple))]
        if (count := count + sum(map(len, nested)) + sum(map(len, texts)) // 32) > VALUES_PER_PART:
            return False
        values = list(chain.from_iterable(each.values() if isinstance(each, dict) else each for each in nested))
    return True


def _head(kind: int, count: int) -> bytes:
    """Return the CBOR header of an array or map with `count` elements."""
    if count < 24:
        return bytes((kind | count,))
    size = next(size for size in range(4) if count < 1 << (8 << size))
    return bytes((kind | 24 + size,)) + count.to_bytes(1 << size)


def _decode(blob: bytes, stream: BytesIO, path: tuple[Any, ...]) -> Any:
    """Decode the value at the position of `stream`, which reads `blob`. `path` holds the keys that lead to it."""
    start = stream.tell()
    first = blob[start]
    kind, count = first & 0xE0, first & 0x1F
    is_on_path = any(path == lazy[: len(path)] for lazy in _LAZY_PATHS)
    if not is_on_path or kind != (ARRAY if path in _LAZY_PATHS else MAP) or count > 27:
        return cbor2.load(stream)
    stream.seek(start + 1)
    count = count if count < 24 else int.from_bytes(stream.read(1 << count - 24))
    if kind == MAP:
        return {(key := cbor2.load(stream)): _decode(blob, stream, (*path, key)) for _ in range(count)}
    if count <= ROWS_PER_PART:
        return list(_rows(stream, count))
    again = BytesIO(blob)
    again.seek(stream.tell())
    deque(_rows(stream, count), maxlen=0)  # checks the rows, and finds their end
    return LazyRows(count, _rows(again, count))


def _rows(stream: BytesIO, count: int) -> Iterator[Any]:
    decoder = cbor2.CBORDecoder(stream)
    return (decoder.decode() for _ in range(count))


def decode_checkpoint(blob: bytes) -> dict[str, Any]:
    """Decode a checkpoint blob and check its version. Large tables become `LazyRows`. Raises CheckpointUnusable."""
    try:
        tables = _decode(blob, BytesIO(blob), ())
    except (cbor2.CBORDecodeError, ValueError, EOFError, IndexError, TypeError) as error:
        raise CheckpointUnusable(f"checkpoint cannot be read: {error}") from error
    if not isinstance(tables, dict) or tables.get("version") != TABLES_VERSION:
        raise CheckpointUnusable("checkpoint has an unsupported version")
    return tables


def _without_empty(**fields: object) -> dict[str, object]:
    return {name: value for name, value in fields.items() if value}


class Checkpoints:
    """Takes a node's checkpoints, one at a time, and restores the newest one at startup."""

    def __init__(
        self,
        env: Env,
        config: BrokerConfig,
        raft: RaftGroup,
        tables: ReplicatedTables,
        indexes: Indexes,
        staging: Staging,
        log: Logger,
    ) -> None:
        self._env = env
        self._monotonic = env.clock.monotonic
        self._config = config
        self._tables = tables
        self._indexes = indexes
        self._staging = staging
        self._log = log
        self._raft = raft
        self.lone_trim = 0
        """See `dledger.machine.LiveData.lone_trim`."""
        self._saved_messages = 0
        self.runs = 0
        """Number of times the tables have been loaded. A checkpoint in progress is abandoned if this changes."""
        self.covered_index = 0
        """Index of the last log entry included in the checkpoint from which this node restored its tables."""
        self._rebuild_bounds: list[list[Any]] | None = None
        """Each queue's offset range according to the restored checkpoint, for checking queues rebuilt from the log.

        None unless such a rebuild is in progress.
        """
        self._rebuild_starts: list[int] = []
        self._rebuild_first_index = 0
        self._visible_from: dict[tuple[bytes, int], tuple[int, int]] = {}
        """While retained files are read, the minimum offset and start position of each queue in the checkpoint."""
        self._lock = trio.Lock()
        self._position = 0
        self._at = 0.0
        self._wanted = False
        self._paused_until = 0.0
        self.saved_index = 0
        """Index of the last entry that the newest saved checkpoint covers."""

    # ---------------------------------------------------------------------------------------------------------- format

    def _contents(self, position: int, generations: list[SavedGeneration]) -> dict[str, Any]:
        """Return the contents of a checkpoint that covers exactly the log entries applied so far, but for the queues.

        `position` is the checkpoint's log position. `generations` describes the files that hold the keys for
        deduplicating sends.
        """
        return {
            "index": self._tables.applied_index,
            "position": position,
            **self._tables.lazy_snapshot(),
            **_without_empty(queues_trimmed_to=self._indexes.queues.all_settled_to, lone_trim=self.lone_trim),
            "key_index": self._indexes.keys.snapshot(),
            "last_store_ms": self._staging.last_store_ms,
            "put_messages": self._tables.put_messages,
            "dedup": [one.plain() for one in generations],
        }

    def _load(self, contents: dict[str, Any]) -> None:
        """Restore the tables from a decoded checkpoint, or clear them if `contents` is empty.

        Raises CheckpointUnusable.
        """
        try:
            self._tables.restore(contents)
        except (LookupError, TypeError, ValueError, msgspec.MsgspecError) as error:
            raise CheckpointUnusable(f"checkpoint has a table in an unexpected format: {error}") from error
        self._staging.last_store_ms = contents.get("last_store_ms", 0)
        self._tables.put_messages = self._saved_messages = contents.get("put_messages", 0)
        self.lone_trim = contents.get("lone_trim", 0)

    def _load_files(self, contents: dict[str, Any]) -> None:
        """Restore the ConsumeQueues, the key index and the deduplication keys from the files that a checkpoint lists.

        Raises CheckpointUnusable or QueueFilesShort.
        """
        indexes = self._indexes
        generations = [SavedGeneration(*row) for row in contents["dedup"]]
        window = indexes.dedup_files.load(generations)
        if window is None:
            raise CheckpointUnusable("a file of the dedup window is missing or short")
        tails, checksums = contents.get("queue_tails"), contents.get("queue_checksums", ())
        indexes.queues.restore(contents["queues"], tails, contents.get("queues_trimmed_to", 0), checksums)
        indexes.queues.restore_start_positions(contents["queues"], contents.get("queue_starts", []))
        if not indexes.keys.restore(contents["key_index"]):
            raise CheckpointUnusable("a key index file is missing or damaged")
        indexes.dedup.take_up(window)

    # --------------------------------------------------------------------------------------------- taking a checkpoint

    @property
    def unsaved_bytes(self) -> int:
        """About how much the next checkpoint adds to the indexes' files, at most."""
        return INDEX_BYTES * (self._tables.put_messages - self._saved_messages)

    def soon(self) -> None:
        """Request a checkpoint at the next periodic maintenance, even if little has changed since the last one."""
        self._wanted = True

    @property
    def is_due(self) -> bool:
        config = self._config
        if not self._raft.is_serving:
            return False  # the log is being repaired or replayed, and the tables are still being loaded
        now = self._monotonic()
        since = now - self._at
        if now < self._paused_until:
            return False
        if self._raft.awaits_sync(self.saved_index):
            return False  # a power loss could leave both checkpoints beyond the end of the log
        if self._wanted:
            return since >= SOON_INTERVAL_S
        if since < config.checkpoint_interval_ms / 1000:
            return False
        grown = self._raft.committed_position - self._position
        return grown >= config.checkpoint_log_bytes or self._tables.operation_bytes >= config.checkpoint_meta_bytes

    async def save(self) -> None:
        """Take a checkpoint of the replicated tables and of all indexes over the log. Raises OSError.

        The checkpoint is abandoned without an error if the disk is full or the tables are reloaded meanwhile. No data
        is lost: the log still has it, and the next checkpoint saves it.
        """
        async with self._lock:
            free, total = self._env.files.free_space(self._config.data_dir)
            if self._wanted or free >= min(FREE_BYTES_MIN, total // 16):
                try:
                    await self._save()
                except OSError as error:
                    if error.errno not in TRANSIENT_ERRNOS:
                        raise
                    self._paused_until = self._monotonic() + FULL_PAUSE_S

    async def _save(self) -> None:
        tables, indexes, raft = self._tables, self._indexes, self._raft
        run_in_thread = self._env.run_in_thread
        run = self.runs
        await indexes.queues.settle(run_in_thread)
        await indexes.keys.persist(run_in_thread)
        await indexes.queues.flush_in_thread(self._env.wait_in_thread, all_long=True)
        while tables.pop_leases.finish_removed():  # the snapshot would do this all at once
            await trio.lowlevel.checkpoint()
        if self.runs != run or self._rebuild_bounds is not None:
            return
        if indexes.queues.is_full:
            return
        index = tables.applied_index
        position = raft.committed_position if raft.is_serving else self._position
        saved, unsaved = indexes.dedup.collect()
        with uncollected():
            contents = self._contents(position, saved)
        has_starts = tables.pins.is_enabled
        shrunk: list[tuple[QueueState, int]] = []
        dropped = indexes.keys.collect_dropped()
        before = tables.operation_bytes, self._position
        tables.operation_bytes = 0
        self._mark_taken(position)
        try:
            queues = await indexes.queues.snapshot()  # first, so that it is of the same moment
            shrunk, starts = queues.shrunk, queues.start_positions if has_starts else []
            contents["queues"] = queues.bounds
            contents |= _without_empty(queue_tails=queues.tails, queue_checksums=queues.checksums, queue_starts=starts)
            await indexes.dedup_files.append(unsaved, run_in_thread)
            await indexes.queues.files.sync(run_in_thread)
            await indexes.keys.sync(run_in_thread)
            if not index or self.runs != run:
                return
            blob = await encode_in_parts(contents)
            if self.runs != run:
                return
            is_saved = await run_in_thread(raft.save_checkpoint, index, blob)
        except OSError:
            if self.runs == run:  # keep the unsaved data for the next checkpoint
                indexes.dedup.requeue(unsaved)
                indexes.queues.requeue_shrunk(shrunk)
                indexes.keys.requeue_dropped(dropped)
                tables.operation_bytes += before[0]
                self._position = before[1]
            raise
        if not is_saved or self.runs != run:
            return  # the group has stopped meanwhile, so an older checkpoint and its files stay valid
        self.saved_index, self._saved_messages = index, contents["put_messages"]
        unused = [*indexes.dedup_files.unused(saved), *filter(self._env.files.exists, dropped)]
        indexes.queues.files.throw_away_files(unused)
        await indexes.queues.drop_files(shrunk)

    def _mark_taken(self, position: int) -> None:
        """Note that the latest checkpoint is at log `position`, and restart the timer for the next one."""
        self._at = self._monotonic()
        self._position = position
        self._wanted = False

    # ------------------------------------------------------------------------------------------------------- restoring

    def reset(self) -> None:
        """Invalidate any checkpoint in progress. Call this before reloading the tables."""
        self.runs += 1
        self.lone_trim = self._saved_messages = 0
        self.covered_index = self.saved_index = 0
        self._rebuild_bounds = None
        self._visible_from = {}

    @property
    def is_rebuilding(self) -> bool:
        return self._rebuild_bounds is not None

    def restore(self, checkpoint: bytes | None, first_index: int) -> int:
        """Restore the tables and files from a checkpoint. Return the index of the log entry after which replay starts.

        The tables must be empty. `first_index` is the index of the oldest entry in the log. Raises LogDamaged if
        entries are missing between the checkpoint and the log, and InvariantBroken if the two contradict each other.
        """
        contents = self._contents_of(checkpoint, first_index)
        self._mark_taken(0)
        if contents is None:
            self._indexes.remove_all()
            return 0
        self.covered_index = self._tables.applied_index = contents["index"]
        self._mark_taken(contents["position"])
        try:
            self._load_files(contents)
        except (CheckpointUnusable, QueueFilesShort) as error:
            self._log.warning("rebuilding queues and indexes from the log", reason=str(error), first=first_index)
            self._indexes.remove_all()
            self._rebuild_bounds = contents["queues"]
            self._rebuild_starts = contents.get("queue_starts", [])
            self._rebuild_first_index = first_index
            self.soon()
            return first_index - 1
        self._indexes.queues.floors_changed(self._indexes.queues.floors)
        return int(self.covered_index)

    def _contents_of(self, checkpoint: bytes | None, first_index: int) -> dict[str, Any] | None:
        """Decode a checkpoint, load its tables, and return its decoded contents.

        Returns None if there is no usable checkpoint, so that the whole log must be replayed.
        """
        reason = "there is no checkpoint of the tables"
        if checkpoint is not None:
            try:
                contents = decode_checkpoint(checkpoint)
                self._load(contents)
            except CheckpointUnusable as error:
                self._load({})
                reason = str(error)
                if first_index == 1:
                    self._log.warning("checkpoint of the tables is not used, reading the whole log", reason=reason)
            else:
                if contents["index"] + 1 >= first_index:
                    return contents
                reason = f"the tables are known only up to entry {contents['index']}"
        if first_index > 1:
            raise LogDamaged(f"the log begins with entry {first_index}, and {reason}")
        return None

    def show_retained(self, data: bytes | None) -> None:
        """Rebuild the index entries of the next messages in retained files. None ends that part of a rebuild.

        The files also have messages that were hidden or deleted later. Those may be followed by gaps, and are skipped.
        """
        assert self._rebuild_bounds is not None
        if data is None:
            self._visible_from = {}
            if self._rebuild_first_index - 1 == self.covered_index:
                self._finish()
            return
        self._visible_from = self._visible_from or {
            (topic.encode(), queue_id): (minimum, start)
            for (topic, queue_id, minimum, *_rest), start in zip(
                self._rebuild_bounds, chain(self._rebuild_starts, repeat(0)), strict=False
            )
        }
        keys, staged, at = self._indexes.keys, Staged(0), 0
        while at < len(data):
            # A queue exists only from its first visible message on, and all of its later messages are visible too.
            end = self._staging.stage_retained_run(staged, data, at)
            at = end if end > at else at + self._stage_if_visible(staged, decode_record(data, at))
            if staged.hashes:  # the key index has one time for each call
                keys.extend(staged.hashes, staged.positions, max(staged.store_ms, keys.last_store_timestamp))
                del staged.hashes[:], staged.positions[:]
        self._add_rebuilt(staged)
        self._indexes.queues.flush_due_now()

    def _stage_if_visible(self, staged: Staged, record: Record) -> int:
        """Add the index entries of a retained message to `staged`, unless it is hidden or deleted. Return its size."""
        position, staged.store_ms = record.physical_offset, record.store_timestamp
        minimum, start = self._visible_from.get((record.topic, record.queue_id), (0, position + 1))
        if position < start:
            return record.size
        if record.queue_offset >= minimum:
            self._staging.stage_retained(staged, record)
        elif not self._indexes.queues.is_hidden(record.topic.decode(), record.queue_id, record.queue_offset):
            self._staging.stage_keys(staged, record.topic, record.properties, position)
        return record.size

    def _add_rebuilt(self, staged: Staged) -> None:
        for queue, parts in staged.by_queue.items():
            self._indexes.queues.append(queue, b"".join(parts))
            queue.settled_to = -1  # the new messages may lie below the checkpoint's floor
        if staged.hashes:
            self._indexes.keys.extend(staged.hashes, staged.positions, staged.store_ms)

    def apply_covered(self, index: int, term: int, staged: Staged) -> None:
        """Replay a log entry that the restored checkpoint already includes, to rebuild lost index files.

        Only the ConsumeQueues and the key index are updated, not the replicated tables.
        """
        self._add_rebuilt(staged)
        self._tables.apply_covered(staged, term)
        if index == self.covered_index:
            self._finish()

    def _finish(self) -> None:
        assert self._rebuild_bounds is not None
        self._indexes.queues.finish_rebuild(self._rebuild_bounds)
        self._indexes.queues.restore_start_positions(self._rebuild_bounds, self._rebuild_starts)
        self._indexes.queues.floors_changed(self._indexes.queues.floors)
        self._rebuild_bounds = None
        self._log.info("queues, key index and dedup window rebuilt from the log", up_to=self.covered_index)
