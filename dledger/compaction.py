"""Compacts old segments down to the byte ranges that the state machine still shows. Each replica does so on its own.

A round has four steps:

1. Choose old segments and retained files that are mostly garbage, and list their live ranges.
2. Wait until both checkpoints cover the index of that listing. A restart may use either checkpoint, and an older one
   would show messages that the new files lack.
3. Copy the live ranges into a new retained file (`dledger.store.retained`), and sync it. If they have become fewer,
   wait for the checkpoints again.
4. Rename the file, and delete what it replaces. Steps 3 and 4 take one file at a time, so they need little space.

A damaged retained file is repaired by the same steps, with the unreadable ranges fetched from a peer.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice, pairwise
from typing import NamedTuple

import trio
from attrs import define

from dledger.config import GroupConfig
from dledger.disk_health import DiskMonitor
from dledger.errors import LogDamaged
from dledger.limits import KEPT_CLOSED
from dledger.machine import LiveData, StateMachine
from dledger.store.log_store import LogStore
from dledger.store.retained import BLOCK_BYTES, Block, Range, RetainedWriter
from dledger.wake_up import WakeUp
from quorate.runtime.env import Env
from quorate.runtime.logs import Logger

LIVE_SHARE = 0.5
"""What is at most this live is compacted, so a rewrite frees at least as much as it writes."""
LIVE_SHARE_TIGHT = 0.9
"""The same while space is short, because garbage must go before anything that is visible."""
FILES_PER_SEGMENT = 4
"""Neighbours are merged up to this fraction of a segment."""
SEGMENTS_PER_ROUND = 32
"""A round ends once it has chosen this much live data from the log."""
PIECES_PER_ROUND = 256
"""A round chooses at most this many segments, and as many retained files."""
LOG_PARTS = 32
"""Garbage behind needed messages is searched for in this many parts of the log."""
LISTINGS_PER_ROUND = 3
"""How often a round may list its remaining pieces, which bounds its cost while messages keep being hidden."""
KEPT_FREE_SEGMENTS = 1.25
"""The size of the largest new file. The log leaves this much free, or a full disk could never be compacted."""
HEADROOM_PARTS = 4
"""Garbage may take this fraction of the free space while it is still useful, or to save checkpoints."""
CHECKPOINT_SECONDS = 5.0
"""How often a round asks for a checkpoint, unless it is in a hurry."""
POLL_SECONDS = 0.25
WAIT_SECONDS_MAX = 30.0
RETRY_SECONDS = 2.0
ALARM_SECONDS = 60.0
PAUSE_PER_SURVEY = 50
"""The pause after measuring all retained files is this many times as long as the measurement, unless space is short."""


class Piece(NamedTuple):
    """The positions that one new file will cover, and its live bytes."""

    start: int
    end: int
    nbytes: int
    listed_at: int = 0
    """The applied index at which the live ranges were listed."""


@define
class _Plan:
    """The pieces that a round has yet to rewrite."""

    _listed: Callable[[Piece], Awaitable[Piece]]
    pieces: list[Piece]
    _listings_left: int = LISTINGS_PER_ROUND

    async def list_again(self) -> None:
        """Update the sizes."""
        if self._listings_left:
            self._listings_left -= 1
            self.pieces = [await self._listed(piece) for piece in self.pieces]


class PeerNeeds(NamedTuple):
    """What compaction has to know of the other members."""

    wanted_from: Callable[[], int]
    """Returns the first position that a member has yet to receive."""
    fetch: Callable[[int, int], Awaitable[Block | None]]
    """Gets the bytes of a (position, size) range from a peer."""
    is_installing: Callable[[], bool]


class _Unreadable(Exception):
    """Neither this node nor a peer can supply a live range."""


def merged(pieces: Sequence[Piece], files: Sequence[Piece], bytes_max: int) -> list[Piece]:
    """Join adjacent `pieces`, and extend them over the small `files` before them, up to `bytes_max` each.

    A file is only taken into one that is at least as large, so a byte is copied a logarithmic number of times.
    """
    before = {file.end: file for file in files}
    joined: list[Piece] = []
    for piece in pieces:
        while True:
            is_new = bool(joined) and joined[-1].end == piece.start
            other = joined[-1] if is_new else before.get(piece.start)
            if other is None or other.nbytes + piece.nbytes > bytes_max:
                break
            if is_new:
                joined.pop()
            elif other.nbytes > max(piece.nbytes, BLOCK_BYTES):
                break
            piece = Piece(other.start, piece.end, other.nbytes + piece.nbytes)
        joined.append(piece)
    return joined


class Compactor:
    """Compacts and repairs one node's files.

    - `limit()` returns the position before which segments are old enough.
    - `leased()` returns the first position that must stay as it is, because it is being read, if any.
    - `covered()` returns the index that is durable, and that both checkpoints cover.
    - `trimmed()` returns the position up to which the log is trimmed.
    - `headroom()` returns how many bytes may be added until retention has to act.
    - `removed()` is called after files have been deleted.
    """

    def __init__(
        self,
        env: Env,
        config: GroupConfig,
        machine: StateMachine,
        live: LiveData,
        log: Logger,
        store: LogStore,
        disk: DiskMonitor,
        *,
        segment_bytes: int,
        limit: Callable[[], int],
        leased: Callable[[], int | None],
        peers: PeerNeeds,
        covered: Callable[[], int],
        trimmed: Callable[[], int],
        headroom: Callable[[], int],
        removed: Callable[[], None],
        counters: dict[str, int],
    ) -> None:
        self._env = env
        self._clock = env.clock
        self._folder = config.data_dir
        self._machine = machine
        self.live = live
        self._log = log
        self._store = store
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._limit = limit
        self._leased = leased
        self._peers = peers
        self._covered = covered
        self._trimmed = trimmed
        self._headroom = headroom
        self._removed = removed
        self._wake_up = WakeUp()
        self.wake = store.on_retained_damage = self._wake_up.notify
        self._refusal_share = config.disk_watermarks[2]
        store.kept_free = lambda: self._kept_free() + live.unsaved_bytes  # a round must wait for checkpoints
        self._log_checked: object = None
        self._files_checked: object = None
        """What the last fruitless measurements depended on."""
        self._sizes: tuple[object, dict[int, int]] = None, {}
        self._survey_at = self._alarm_at = 0.0
        self._has_peers = len(config.peers) > 1 or config.joined
        self._unlisted_since: float | None = None
        self.is_stuck = False
        """Whether the last round could not free anything, although it has seen garbage."""
        self.replacing = trio.Lock()
        """Held while files are replaced and deleted."""
        self._declined_in_files = self._declined_in_log = 0
        """The garbage that is too thinly spread to be freed, even while space is short."""
        self._writer: RetainedWriter | None = None
        self._counters = counters
        counters.update(compactions=0, compacted_bytes=0, retained_repairs=0)

    async def run(self) -> None:
        """Run a round whenever `wake` is called, until cancelled. Raises LogDamaged, StoreFailed or OSError."""
        while True:
            if self._store.retained.damaged:
                await self._clock.sleep(RETRY_SECONDS)
            else:
                await self._wake_up.wait()
            while self.live.may_compact and not self._peers.is_installing() and await self._round():
                pass

    def _kept_free(self) -> int:
        """Return the bytes that the log must leave free, but few enough that it can reach the last disk watermark."""
        if not self.live.may_compact:
            return 0
        wanted, total = KEPT_FREE_SEGMENTS * self._segment_bytes, self._disk.usage.total
        if not total:  # a starting node has not measured its disk yet
            return int(wanted)
        return max(0, int(min(wanted, (1 - self._refusal_share) * total - self._segment_bytes)))

    # Choosing.

    @property
    def _is_short(self) -> bool:
        """Whether a limit is near. A round takes seconds, so it must begin before the limit is reached."""
        store = self._store
        return HEADROOM_PARTS * self._headroom() <= store.retained.nbytes + store.position_end - store.first_position

    def _end(self) -> int:
        """Return the position before which the state machine has applied every segment that is old enough."""
        applied, limit = self.live.applied_index, self._limit()
        spans = (each for each in self._store.closed_segments() if each.base < limit and each.last_index <= applied)
        return max((each.base + self._segment_bytes for each in spans), default=self._store.first_position)

    def holds(self) -> int:
        """Return `Shortage.holds`. A file that is being written counts too, since it replaces at least as much."""
        store, start = self._store, self._trimmed()
        files = sum(file.data_bytes for _start, _end, file in store.retained.spans(start))
        segments = store.closed_segments()[:-KEPT_CLOSED]
        stored = files + self._segment_bytes * sum(each.base >= start for each in segments)
        declined = min(self._declined_in_files + self._declined_in_log, int((1 - LIVE_SHARE_TIGHT) * stored))
        return stored - declined + (0 if self._writer is None else self._writer.data_bytes)

    def known_sizes(self, end: int) -> dict[int, int]:
        """Return a cache of the live bytes from each position to `end`. It is replaced once they may have changed."""
        if (state := (self.live.changes, self._trimmed(), self._end(), end)) != self._sizes[0]:
            self._sizes = state, {}
        return self._sizes[1]

    async def _measured(self, bounds: Sequence[int]) -> list[Piece]:
        sizes = await self.live.live_bytes(bounds)
        return [Piece(start, end, nbytes) for (start, end), nbytes in zip(pairwise(bounds), sizes, strict=True)]

    async def _sparse_files(self, share: float) -> list[Piece]:
        """Return the retained files to rewrite, with their live bytes."""
        retained, began = self._store.retained, self._clock.monotonic()
        state = self.live.changes, share, retained.start
        is_due = state != self._files_checked and (began >= self._survey_at or self._is_short)
        if not (is_due or retained.damaged):
            return []
        spans, found, declined = list(retained.spans()), [], 0
        pieces = await self._measured([retained.start, *(end for _start, end, _file in spans)]) if spans else []
        for piece, (_start, _end, file) in zip(pieces, spans, strict=True):
            if file.is_lost and piece.nbytes > self._segment_bytes:  # adjacent missing files form one gap
                parts = await self._measured(range(piece.start, piece.end + 1, self._segment_bytes))
                found += merged(parts, [], self._segment_bytes // FILES_PER_SEGMENT)
            elif file.is_damaged or (file.data_bytes and piece.nbytes <= share * file.data_bytes):
                found.append(piece)
            else:
                declined += max(0, file.data_bytes - piece.nbytes)
        self._declined_in_files = declined if share == LIVE_SHARE_TIGHT else 0
        self._survey_at = began + PAUSE_PER_SURVEY * (self._clock.monotonic() - began) * (not found)
        self._files_checked = None if found else state
        return list(islice(filter(self._is_free, found), PIECES_PER_ROUND))

    async def _sparse_segments(self, share: float) -> list[Piece]:
        """Return the log's first segments to compact. A dense one is taken only to reach sparse ones behind it."""
        store, nbytes = self._store, self._segment_bytes
        # Retries of recent sends are recognized by their originals, and a lagging member would need an install.
        useful = min(self.live.recent_position, self._peers.wanted_from())
        useful = max(useful, store.position_end - max(0, self._headroom()) // HEADROOM_PARTS)
        start, end = store.first_position, min(self._end(), useful - useful % nbytes)
        # Behind needed messages, no trim can free what retention hides, however little that is.
        is_blocked = share == LIVE_SHARE_TIGHT and self._machine.trim_floor() < end
        state = start, end, self.live.changes, share, is_blocked
        if state == self._log_checked:
            return []
        step = nbytes * -((start - end) // (nbytes * LOG_PARTS)) if is_blocked else end - start
        parts = await self._measured(sorted({start + nbytes, *range(start, end, step), end})) if start < end else []
        sparse_to = max((each.end for each in parts if each.nbytes <= share * (each.end - each.start)), default=0)
        found: list[Piece] = []
        rest, budget = sum(each.nbytes for each in parts), SEGMENTS_PER_ROUND * nbytes
        bounds = range(start, min(end, start + PIECES_PER_ROUND * nbytes) + 1, nbytes)
        for piece in await self._measured(bounds) if sparse_to else ():
            is_sparse = piece.nbytes <= share * nbytes or rest <= share * (end - piece.start)
            if budget <= 0 or not (is_sparse or (is_blocked and piece.start < sparse_to)):
                break
            found.append(piece)
            rest, budget = rest - piece.nbytes, budget - piece.nbytes
        self._declined_in_log = max(0, end - start - rest) if share == LIVE_SHARE_TIGHT and not found else 0
        self._log_checked = None if found else state
        return list(filter(self._is_free, found))

    def _files_before(self, pieces: Sequence[Piece]) -> list[Piece]:
        """Return the intact retained files that `pieces` may be merged with."""
        spans = self._store.retained.spans(self._trimmed(), pieces[-1].start if pieces else 0)
        return [Piece(start, end, file.data_bytes) for start, end, file in spans if not file.is_damaged]

    def _is_repair(self, piece: Piece) -> bool:
        """Return whether the piece consists of damaged retained files."""
        retained = self._store.retained
        return piece.end <= retained.end and all(file.is_damaged for *_, file in retained.spans(piece.start, piece.end))

    def _is_free(self, piece: Piece) -> bool:
        """Return whether nobody copies the piece's files, and no trim is about to delete a part of it."""
        # A damaged file cannot be copied, so whoever holds a lease on it is waiting for its repair.
        leased = None if self._is_repair(piece) else self._leased()
        return self._trimmed() <= piece.start and (leased is None or piece.end <= leased)

    # Rewriting.

    async def _round(self) -> bool:
        """Rewrite some files, and return whether any were replaced."""
        share, done, pieces = LIVE_SHARE_TIGHT if self._is_short else LIVE_SHARE, 0, []
        try:
            chosen = [*await self._sparse_files(share), *await self._sparse_segments(share)]
            intact = list(filter(self._is_intact, chosen))
            pieces = merged(intact, self._files_before(intact), self._segment_bytes // FILES_PER_SEGMENT)
            repairs = [piece for piece in chosen if not self._is_intact(piece)]  # not merged: they may never succeed
            plan = _Plan(self._listed, [*repairs, *pieces])
            await plan.list_again()
            if plan.pieces and await self._is_covered(plan.pieces[-1].listed_at):
                while plan.pieces:
                    piece = plan.pieces.pop(0)
                    if piece.start <= self._store.first_position and self._is_free(piece):
                        done += await self._rewrite(piece, plan)
            self._unlisted_since = None
        except OSError as error:
            self._postpone(error)
            self._check_deadlock(error)
        self.is_stuck = not done and len(pieces) > 0
        return done > 0

    def _postpone(self, error: OSError) -> None:
        if not self.live.is_transient(error):
            raise error
        self._log.warning("compaction is postponed", error=str(error))

    def _check_deadlock(self, error: OSError) -> None:
        """Raise LogDamaged if an index and a retained file stay unreadable, because each repair needs the other."""
        if error.errno == errno.EIO and self._store.retained.damaged and self._has_peers:
            now = self._clock.monotonic()
            self._unlisted_since = now if self._unlisted_since is None else self._unlisted_since
            if now >= self._unlisted_since + WAIT_SECONDS_MAX:
                raise LogDamaged(f"a retained file and an index are both damaged: {error}")

    def _is_intact(self, piece: Piece) -> bool:
        return not any(file.is_damaged for _start, _end, file in self._store.retained.spans(piece.start, piece.end))

    async def _listed(self, piece: Piece) -> Piece:
        """Return the piece with its current size, and the index of that listing."""
        nbytes = 0

        async def add(parts: list[tuple[int, int]]) -> None:
            nonlocal nbytes
            nbytes += sum(size for _position, size in parts)
            await trio.lowlevel.checkpoint()

        index = await self.live.list_ranges(piece.start, piece.end, add)
        return piece._replace(nbytes=nbytes, listed_at=index)

    async def _is_covered(self, index: int) -> bool:
        """Wait until both checkpoints cover `index`. Return False if that takes too long."""
        clock, store = self._clock, self._store
        ask_at = began = clock.monotonic()
        while self._covered() < index:
            if clock.monotonic() >= began + WAIT_SECONDS_MAX:
                return False
            is_large = HEADROOM_PARTS * (store.position_end - store.first_position) > self._headroom()
            if is_large or self._is_urgent or clock.monotonic() >= ask_at:
                ask_at = clock.monotonic() + CHECKPOINT_SECONDS
                self._machine.checkpoint_soon()
            await clock.sleep(POLL_SECONDS)
        return True

    async def _rewrite(self, piece: Piece, rest: _Plan) -> bool:
        """Replace a listed piece, once both checkpoints cover its listing. Return whether that was done."""
        run_in_thread, index = self._env.run_in_thread, piece.listed_at
        writer = self._writer = await run_in_thread(
            RetainedWriter, self._env.files, self._folder, piece.start, piece.end
        )
        try:
            latest = await self.live.list_ranges(piece.start, piece.end, partial(self._copy, writer))
            # Live ranges only become fewer, so the same size means the same ranges.
            info = await run_in_thread(writer.finish, index if writer.data_bytes == piece.nbytes else latest)
            is_repair = not self._is_intact(piece)
            if info.index != index:  # the other pieces have probably shrunk too, and one wait can serve them all
                await rest.list_again()
            if not await self._is_covered(info.index) or not self._is_free(piece):
                return False
            async with self.replacing:
                if not await self._store.replace(piece.start, piece.end, (writer.path, info)):
                    return False
        except _Unreadable as error:
            self._report_unreadable(error.args[0])
            return False
        except OSError as error:
            self._postpone(error)  # a smaller file may still fit
            return False
        finally:
            with trio.CancelScope(shield=True):
                await run_in_thread(writer.discard)
            self._writer = None
        self._counters["compactions"] += 1
        self._counters["compacted_bytes"] += info.nbytes
        if is_repair:
            self._counters["retained_repairs"] += 1
            self._log.warning("a damaged retained file was replaced", start=piece.start, end=piece.end)
        self._removed()
        await self._disk.refresh_usage()
        return True

    def _report_unreadable(self, position: int) -> None:
        if self._clock.monotonic() >= self._alarm_at and position >= self._trimmed():
            self._alarm_at = self._clock.monotonic() + ALARM_SECONDS
            self._log.error(
                "a retained file is damaged, and no peer can supply its messages; they cannot be read",
                position=position,
                way_out="start the other nodes, restore a backup, or purge the topic",
            )

    async def _copy(self, writer: RetainedWriter, parts: list[tuple[int, int]]) -> None:
        """Add live (position, size) ranges to a new file, and then pause for as long unless that is urgent."""
        began = self._clock.monotonic()
        ranges: list[Range] = []
        block = None
        for (position, size), data in zip(parts, await self._store.read_for_copy(parts), strict=True):
            if data is not None:
                ranges.append((position, data))
                continue
            if block is None or len(block.read(position, size)) < size:
                block = await self._peers.fetch(position, size) if position >= self._trimmed() else None
            if block is None:
                raise _Unreadable(position)
            ranges.append((position, block.read(position, size)))
        await self.live.check_ranges(ranges)
        await self._env.run_in_thread(writer.add, ranges)
        if not self._is_urgent:
            await self._clock.sleep(self._clock.monotonic() - began)

    @property
    def _is_urgent(self) -> bool:
        return self._is_short or self._store.retained.damaged > 0
