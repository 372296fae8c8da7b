"""Rebuilds the state machine at startup: restores the checkpoint, then replays the log after it."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import suppress

import trio

from dledger.core.types import Entry, EntryType
from dledger.driver.applier import APPLY_SECONDS_MAX, InFlight
from dledger.errors import LogDamaged
from dledger.machine import Compacting, EntryView, StateMachine
from dledger.retention import trim_base
from dledger.store.checkpoint import Checkpoint, scan_checkpoints
from dledger.store.log_store import LogStore
from dledger.store.retained import RetainedDamaged
from quorate.runtime.env import Clock, Env
from quorate.runtime.logs import Logger

REPLAY_BYTES = 1024 * 1024
RETAINED_BYTES = 256 * 1024
"""Retained data is shown in parts of about this size, which spreads the cost of a call and keeps each call short."""


class TablesLost(LogDamaged):
    """The state machine cannot be rebuilt locally, because retention has deleted the start of the log and no checkpoint
    covers the deleted part. A peer's checkpoint is needed."""


class Replay:
    """Feeds log entries to the state machine at startup. Entries known to be committed are applied. Later entries are
    only added to the machine's uncommitted state."""

    def __init__(
        self, machine: StateMachine, segment_bytes: int, applied_index: int, checkpoints: tuple[int, int]
    ) -> None:
        """Prepare to replay the log into `machine`.

        `applied_index` is the highest index known to be committed. A node keeps its last two checkpoints, and
        `checkpoints` holds their log indexes, the older one first.
        """
        self._machine = machine
        self._segment_bytes = segment_bytes
        self.applied_index = applied_index
        """The highest index that is known to be committed."""
        self.checkpoints = checkpoints
        self.staged: deque[InFlight] = deque()
        self.trims: deque[Entry] = deque()
        """The replayed TRIM entries (decisions to delete old segments) that cannot be applied yet, because they may be
        uncommitted."""
        self.trimmed_position = 0

    def show(self, entry: Entry) -> None:
        """Pass the next entry to the state machine, and apply it if it is known to be committed."""
        if entry.type == EntryType.DATA:
            staged = self._machine.stage(EntryView(entry))
            if entry.index <= self.applied_index:
                self._machine.apply(entry.index, entry.term, staged)
            else:
                self.staged.append(InFlight(entry, staged, False, 0.0))
        elif entry.type == EntryType.TRIM:
            if entry.index > self.applied_index:
                self.trims.append(entry)
                return
            try:
                base = trim_base(entry, self._segment_bytes)
            except ValueError:
                return  # a malformed TRIM is ignored, as in `Applier`
            self.trim(base)

    @property
    def announced_position(self) -> int:
        """The position up to which the log is trimmed if all of the replayed entries are committed."""
        position = self.trimmed_position
        for entry in self.trims:
            with suppress(ValueError):
                position = max(position, trim_base(entry, self._segment_bytes))
        return position

    def trim(self, position: int) -> None:
        """Tell the state machine that the log before `position` is being deleted, unless it has been told already."""
        if position > self.trimmed_position:
            self.trimmed_position = position
            self._machine.trim(position)


def _retained_data(store: LogStore) -> Iterator[bytes]:
    """Yield the ranges of the retained files, joined into parts. Blocks. Raises OSError."""
    for start, end, file in store.retained.spans(store.begin_position, store.first_position):
        if file.is_lost:
            raise RetainedDamaged(file.path)
        waiting: list[memoryview] = []
        nbytes = 0
        for block in filter(None, map(file.block, file.numbers_between(start, end))):
            waiting.append(block.joined(start, end))
            nbytes += len(waiting[-1])
            if nbytes >= RETAINED_BYTES:
                yield b"".join(waiting)
                waiting, nbytes = [], 0
        yield b"".join(waiting)


async def _restore_compacted(clock: Clock, machine: Compacting, store: LogStore, blob: bytes | None) -> int:
    """Restore the machine, and show it the retained files if it has to rebuild its indexes. Raises LogDamaged."""
    covered, is_rebuilding = machine.restore_compacted(
        blob, first_index=store.first_index, first_position=store.begin_position
    )
    if not is_rebuilding:
        return covered
    slice_end = 0.0
    try:
        for data in _retained_data(store):
            if clock.monotonic() > slice_end:
                await trio.lowlevel.checkpoint()
                slice_end = clock.monotonic() + APPLY_SECONDS_MAX / 2  # the last part may take as long again
            machine.show_retained(data)
    except RetainedDamaged as error:
        raise LogDamaged(f"the indexes must be rebuilt, and the retained file {error.filename} is damaged") from error
    machine.show_retained(None)
    await trio.lowlevel.checkpoint()  # the replay of the log begins a time slice of its own
    return covered


async def replay_log(
    env: Env,
    folder: str,
    machine: StateMachine,
    log: Logger,
    store: LogStore,
    segment_bytes: int,
    commit_hint: int,
) -> tuple[Replay, Checkpoint | None]:
    """Restore the state machine from a checkpoint, and replay the log entries that follow.

    Entries up to the checkpoint or up to the index `commit_hint` are known to be committed, and are applied. Later
    entries are only added to the machine's uncommitted state. Returns the finished `Replay` and the checkpoint that was
    used, if any. Raises TablesLost, or LogDamaged if an entry cannot be read.
    """
    stock = scan_checkpoints(env.files, folder, last_index=store.last_index)
    for covers in stock.dropped:
        # Such a checkpoint has been deleted: after a power loss with flush = "async", the log may grow past it with
        # different entries.
        log.warning("checkpoint is beyond the end of the log", covers=covers, last_index=store.last_index)
    checkpoint = stock.newest
    covers, blob = (checkpoint.index, checkpoint.blob) if checkpoint is not None else (0, None)
    if covers + 1 < store.first_index:
        raise TablesLost(f"the log begins at entry {store.first_index}, but tables are known only up to {covers}")
    if (needed := max((file.info.index for file in store.retained.files), default=0)) > covers:
        raise TablesLost(f"a retained file needs the tables of entry {needed}, but they are known only up to {covers}")
    # The machine may ask to replay from before the checkpoint, to rebuild its deduplication window.
    try:
        if store.retained.files and isinstance(machine, Compacting):
            covered = await _restore_compacted(env.clock, machine, store, blob)
        else:
            covered = machine.restore(blob, first_index=store.first_index, first_position=store.begin_position)
    except LogDamaged as error:
        raise TablesLost(str(error)) from error
    covered = max(covered, store.first_index - 1)
    # What a checkpoint covers was committed.
    replay = Replay(machine, segment_bytes, max(covered, covers, commit_hint), stock.covered)
    if checkpoint is not None:  # it may cover TRIM entries whose segments are still there
        replay.trim(checkpoint.trimmed_position)
    index = covered + 1
    slice_end = env.clock.monotonic() + APPLY_SECONDS_MAX
    while index <= store.last_index:
        entries = store.entries(index, REPLAY_BYTES)
        for entry in entries:
            replay.show(entry)
            if env.clock.monotonic() > slice_end:
                machine.iteration_done()
                await trio.lowlevel.checkpoint()
                slice_end = env.clock.monotonic() + APPLY_SECONDS_MAX
        index = entries[-1].index + 1
    machine.iteration_done()
    return replay, checkpoint
