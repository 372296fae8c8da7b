"""Deletes old messages. The leader decides how much to delete, and replicates the decision as a TRIM entry in the log.

A TRIM entry names a log position. When a node applies the entry, its state machine hides the messages before that
position. The node deletes the segment files later, once two conditions hold:

- Its last two checkpoints both cover the segments, because a restart may replay the log from either one.
- The TRIM entry is on stable storage. Otherwise a power loss could undo the entry after the files are gone.

Each checkpoint records the trimmed position, because replay skips the TRIM entries before the checkpoint.

A follower whose disk is nearly full asks the leader for a trim, since the leader's disk may be larger. If there is no
leader, or no space to store a TRIM entry, the follower trims its own log. It records this on disk, and does not become
leader until the group has trimmed as far. Without `delete_when_full`, neither trim happens, and the leader rejects new
client messages for as long as a follower asks.

Near the log's size limit, or on a nearly full disk, a node saves a checkpoint each time a segment fills up. Deletions
then do not have to wait for the next periodic checkpoint.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from datetime import datetime
from zlib import crc32

from attrs import evolve, frozen

from dledger.ages import LogAges
from dledger.config import GroupConfig
from dledger.core.types import Entry, EntryType
from dledger.disk_health import DiskMonitor, Usage
from dledger.driver.log_feed import read_entries
from dledger.errors import StoreFailed
from dledger.machine import EntryView, StateMachine
from dledger.store.log_store import LogStore
from dledger.store.manifest import SegmentSpan
from dledger.store.rows import DISK_FULL
from dledger.wake_up import WakeUp
from quorate.runtime.env import Env, Files
from quorate.runtime.logs import Logger

DECIDE_SECONDS = 10.0
REMOVE_SECONDS = 0.25
"""How often to retry deleting old segments that must wait for a checkpoint, or for the deletion's log entry to be
synced."""
AHEAD = 2
"""The number of empty, preallocated segments that count toward the log's size limit. One is the next segment, and a
second may be created while old segments are being deleted."""
KEPT_CLOSED = 2
"""How many of the newest full segments are never deleted, so that a briefly absent peer can catch up by normal
replication."""
SCAN_BYTES = 256 * 1024
"""How many bytes at the start of a segment are searched for its first message. That message's timestamp is used to
compute segment ages."""
ALONE_AFTER_SECONDS = 10.0
"""How long a node must be without a leader, or without disk space, before it deletes old segments on its own."""
PRESSURE_DECIDE_SECONDS = 2.0
"""The shorter interval between retention checks that applies while the disk is nearly full. It also applies while
undelivered delayed messages are being copied out of expired segments."""
REFUSAL_SECONDS = 3 * PRESSURE_DECIDE_SECONDS
"""How long after a follower's last request for space the leader rejects client messages, if it may not delete."""
ALONE_LEADS_AFTER_SECONDS = 30.0
"""How long the group must be without a leader before a node that deleted segments on its own may become leader. Without
this limit, a group in which every node deleted segments on its own would never elect a leader."""
FLAG_FORCED = 1
_BODY = struct.Struct("<QB")
_HOUR_MS = 3_600_000

LONE_TRIM_FILE = "trimmed-alone"
_MAGIC = 0x51524C54
_VERSION = 1
_RECORD = struct.Struct("<IIQI")


def encode_trim(position: int, *, is_forced: bool) -> bytes:
    return _BODY.pack(position, FLAG_FORCED if is_forced else 0)


def decode_trim(body: bytes | memoryview) -> tuple[int, bool]:
    """Decode the body of a TRIM entry, which tells all members to delete the log before a position. Returns (position,
    is_forced). Raises ValueError if the body is malformed."""
    if len(body) != _BODY.size:
        raise ValueError(f"a TRIM of {len(body)} bytes")
    position, flags = _BODY.unpack(body)
    return position, bool(flags & FLAG_FORCED)


def trim_base(entry: Entry, segment_bytes: int) -> int:
    """Return the log position before which the TRIM entry `entry` deletes the log.

    This is the position that the entry requests, rounded down to the start of a segment. It is capped so that the entry
    never deletes its own segment.
    """
    position = min(decode_trim(entry.body)[0], entry.position)
    return position - position % segment_bytes


@frozen
class Plan:
    """A decision to delete the log before `position`. With `is_forced`, even data that the broker still needs, such as
    undelivered delayed messages, is deleted."""

    position: int
    is_forced: bool
    reason: str


@frozen
class Closed:
    """A full segment that retention may delete. `closed_ms` estimates when it filled up, from the timestamp of the
    first message after it."""

    base: int
    end: int
    closed_ms: int | None


@frozen(kw_only=True)
class Situation:
    """The inputs of a retention decision. Sizes are in bytes, times in wall-clock milliseconds."""

    now_ms: int
    hour: int
    segments: Sequence[Closed]
    """The segments that may be deleted, oldest first: those that are full and completely applied, except the newest
    `KEPT_CLOSED`."""
    first_position: int
    """The start of the log, not counting segments that are trimmed but not yet deleted."""
    files_end: int
    """The position where the segment files end, including preallocated ones."""
    floor: int
    released: int = 0
    """The position before which the state machine keeps nothing, so that the segments need not wait for a limit."""
    disk: Usage
    """The disk usage, not counting segments that are trimmed but not yet deleted."""
    are_ages_certain: bool = True
    """Whether the wall clock can be trusted to tell the segments' ages. If not, expired segments are deleted only when
    an operator asks."""


def decide(config: GroupConfig, now: Situation, *, is_manual: bool = False) -> Plan | None:
    """Decide how much of the log to delete because of disk usage, age or log size, or because it is released. Returns
    None if nothing should be deleted.

    Expired segments are normally deleted at `config.delete_hour`. `is_manual` means that an operator asked to delete
    them now.
    """
    segments = [segment for segment in now.segments if segment.end > now.first_position]
    if not segments:
        return None
    early, forced, _ = config.disk_watermarks
    usage, released = now.disk.share, min(now.released, now.floor)
    if usage > forced and config.delete_when_full:
        excess = now.disk.excess(forced)
        position = segments[0].end
        for segment in segments:
            position = segment.end
            if position - now.first_position >= excess and position + segment.end - segment.base > released:
                break
        return Plan(position, True, f"the disk is {usage:.0%} full")
    position = now.first_position
    reason = ""
    if is_manual or (now.are_ages_certain and (config.delete_hour in (-1, now.hour) or usage > early)):
        before = now.now_ms - config.retention_hours * _HOUR_MS
        for segment in segments:
            if segment.closed_ms is None or segment.closed_ms > before:
                break
            position = segment.end
            reason = f"older than {config.retention_hours:g} hours"
    if config.retention_bytes is not None:
        for segment in segments:
            if now.files_end - max(position, segment.base) <= config.retention_bytes:
                break
            if segment.end > position:
                position = segment.end
                reason = f"its files hold more than {config.retention_bytes} bytes"
    if released > position:
        position, reason = released, "no topic keeps any of its messages"
    allowed = [segment.end for segment in segments if segment.end <= min(position, now.floor)]
    return Plan(allowed[-1], False, reason) if allowed else None


def retention_used(config: GroupConfig, age_ms: int, written_bytes: int) -> float:
    """Return how near a message is to deletion by age or size, which is due at 1. `written_bytes` follow it."""
    by_age = age_ms / (config.retention_hours * _HOUR_MS)
    if config.retention_bytes is None:
        return by_age
    # The size limit includes the preallocated segments, and the active one however little it holds.
    kept = config.retention_bytes - (AHEAD + 1) * config.segment_bytes
    return max(by_age, written_bytes / max(kept, KEPT_CLOSED * config.segment_bytes))


class Retention:
    """Deletes old log segments on one node.

    On the leader, it also decides how much the group deletes. On a follower whose disk is nearly full, it asks the
    leader to delete more, or as a last resort deletes segments on its own.
    """

    def __init__(
        self,
        env: Env,
        config: GroupConfig,
        machine: StateMachine,
        log: Logger,
        store: LogStore,
        disk: DiskMonitor,
        *,
        ages: LogAges,
        segment_bytes: int,
        propose: Callable[[Plan], None],
        request_trim: Callable[[int], None],
        applied: Callable[[], int],
        leased: Callable[[], int | None],
        removed: Callable[[], None],
    ) -> None:
        """Store the settings and the callbacks.

        - `propose` appends a TRIM entry, which tells all members to delete the start of the log.
        - `request_trim` asks the leader to trim up to a position.
        - `applied` returns the applied index.
        - `leased` returns the first position that a peer or backup still needs.
        - `removed` is called after segments have been deleted.
        """
        self._env = env
        self._config = config
        self._machine = machine
        self._log = log
        self._store = store
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._propose = propose
        self._request_trim = request_trim
        self._applied = applied
        self._leased = leased
        self._removed = removed
        self._times: dict[int, int] = {}
        self._ages = ages
        self._wake_up = WakeUp()
        self._is_due = False
        self._is_manual = False
        self._is_reappending = False
        """Whether the state machine is copying still-needed messages to the end of the log, so that a trim can
        proceed."""
        self._reappended_to = 0
        """The position before which the state machine has had time to copy its messages."""
        self._reappending_to = (0, 0.0)
        """The next such position, and the monotonic time at which it was requested."""
        self._released = 0
        self.read_from: int | None = None
        """The first position that the state machine still reads. Its file stays, even if it is trimmed."""
        self._wanted: dict[str, int] = {}
        self._refusing_until = 0.0
        self._checkpoints = (0, 0)
        self._leaderless_since: float | None = env.clock.monotonic()
        self._full_since: float | None = None
        self._applied_trims: tuple[tuple[int, int], ...] = ((0, 0),)
        """The recently applied TRIM entries, oldest first, as (entry index, log position trimmed to).

        `trimmed_at` uses this history to look up how far the log was trimmed at a checkpoint or at the last synced
        entry.
        """
        self._local_trim: int | None = None
        """The position up to which this node trimmed its log on its own, without the leader. None again once the group
        has trimmed as far."""
        self._saved_local_trim: int | None = None
        self._asked_for = 0
        """The position that this node last asked the leader to trim to."""
        self.is_leader = False
        self.trimmed_position = 0
        """The position up to which the log is trimmed, whether the leader or this node decided it."""
        self.is_unfit = False
        """Whether this node must not become leader, because it has deleted log segments that the rest of the group
        still keeps."""
        self.counters = {"trims": 0, "trimmed_bytes": 0, "lost_to_trim": 0, "trimmed_alone": 0}

    def restored(self, trimmed_position: int) -> None:
        """Initialize after log replay. The Raft group has agreed to delete the log before `trimmed_position`.

        If this node has deleted its own log beyond that position, it is marked as ineligible for leadership.
        """
        self._applied_trims = ((0, trimmed_position),)
        self.trimmed_position = trimmed_position
        owed = self._saved_local_trim = read_lone_trim(
            self._env.files, self._config.data_dir, self._store.first_position
        )
        if owed is not None and owed > trimmed_position:
            self._local_trim = owed
            self.is_unfit = True

    @property
    def begin_position(self) -> int:
        """The position where the retained log starts. Older segments may still be on disk, waiting to be deleted."""
        return max(self._store.first_position, self.trimmed_position)

    # Called in driver iterations.

    def apply(self, entry: Entry) -> None:
        """Apply a committed TRIM entry, which tells all members to delete the log before a position. All earlier
        entries have been applied."""
        base = trim_base(entry, self._segment_bytes)
        self.counters["trims"] += 1
        if self._local_trim is not None and base >= self._local_trim:
            self._local_trim, self.is_unfit = None, False
            self._wake_up.notify()
        self._record_trim(entry.index, base)
        if base <= self.trimmed_position:
            return
        _, is_forced = decode_trim(entry.body)
        if is_forced:
            self.counters["lost_to_trim"] += max(0, base - max(self.begin_position, self._machine.trim_floor()))
        self._advance_trim(base)

    def free_space_for_segments(self, position: int) -> None:
        """Trim this node's log before `position`, to free disk space for segments that it is fetching from a peer. The
        peer's segments begin at `position`."""
        end = self._store.position_end
        base = min(position, end - end % self._segment_bytes)
        if base > self.trimmed_position:
            self._record_trim(self._applied(), base)
            self._advance_trim(base)

    def _record_trim(self, index: int, base: int) -> None:
        known = self._applied_trims
        asked_for = min(*self._checkpoints, self._store.durable_index)
        while len(known) > 1 and known[1][0] <= asked_for:
            known = known[1:]
        if base > known[-1][1]:
            known = (*known, (index, base))
        self._applied_trims = known

    def trimmed_at(self, index: int) -> int:
        """Return the position up to which the log was trimmed as of entry `index`. Thread-safe."""
        known = self._applied_trims
        return next((base for at, base in reversed(known) if at <= index), known[0][1])

    def _advance_trim(self, base: int) -> None:
        self.trimmed_position = base
        self._log.info("log trimmed", position=base, first=self._store.first_position)
        self._machine.trim(base)
        self._machine.checkpoint_soon()
        self._wake_up.notify()

    def role_changed(self, *, is_leader: bool, leader_known: bool) -> None:
        self.is_leader = is_leader
        if leader_known:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = self._env.clock.monotonic()
        if is_leader and self._local_trim is not None:
            self._decide_soon()

    def checkpoint_saved(self, index: int) -> None:
        """Record that a checkpoint up to entry `index` is durable. Thread-safe."""
        self._checkpoints = (self._checkpoints[1], index)

    def segment_closed(self) -> None:
        """Handle a segment filling up. If the log is near its size limit or the disk is nearly full, request a
        checkpoint and check at once what can be deleted."""
        limit = self._config.retention_bytes
        is_large = limit is not None and self._files_end() + self._segment_bytes - self.begin_position > limit
        if is_large or self._disk.is_under_pressure:
            self._machine.checkpoint_soon()
            if self.is_leader or self._disk.is_under_pressure:
                self._decide_soon()

    def wanted_by(self, peer: str, position: int) -> None:
        """Handle a follower's request to delete the log before `position`. The follower's disk is nearly full."""
        if not self.is_leader:
            return
        if self._config.delete_when_full:
            self._wanted[peer] = position
        else:
            if self._disk.full_peer is None:
                self._log.warning("the disk of a follower is nearly full: client messages are refused", peer=peer)
            self._disk.full_peer, self._is_manual = peer, True
            self._refusing_until = self._env.clock.monotonic() + REFUSAL_SECONDS
        self._decide_soon()

    def time_ms(self, newest_ms: int | None) -> int | None:
        """Return the wall-clock time from which ages count, or None while it is doubtful. See `LogAges`."""
        now_ms = self._ages.now_ms()
        return now_ms if now_ms and self._ages.are_certain(newest_ms, self._config.retention_hours * _HOUR_MS) else None

    def ask(self) -> None:
        """Start deleting all expired segments now, without waiting for the configured `delete_hour`."""
        self._is_manual = True
        self._decide_soon()

    def release(self, position: int) -> None:
        """Delete the log before `position` without waiting for a limit of age or size."""
        self._released = position
        if self.limit(position) > self.begin_position:
            self._decide_soon()

    def _decide_soon(self) -> None:
        self._is_due = True
        self._wake_up.notify()

    def limit(self, position: int) -> int:
        """Round `position` down to the nearest segment boundary before which the log may be deleted, or return 0 if
        there is none. The two newest full segments are always kept."""
        allowed = [segment.base + self._segment_bytes for segment in self._candidates(self._store.closed_segments())]
        return max((end for end in allowed if end <= position), default=0)

    # The background task.

    async def run(self) -> None:
        """Periodically decide which old segments to give up, and delete their files once that is safe. Runs until
        cancelled. Raises LogDamaged or StoreFailed."""
        clock = self._env.clock
        decide_at = clock.monotonic() + DECIDE_SECONDS
        while True:
            wake_at = min(decide_at, clock.monotonic() + REMOVE_SECONDS) if self._is_removal_due else decide_at
            with clock.move_on_at(wake_at):
                await self._wake_up.wait()
            if self._is_due or clock.monotonic() >= decide_at:
                self._is_due = False
                await self._decide()
                is_soon = self._disk.is_under_pressure or self._is_reappending or self._disk.full_peer is not None
                decide_at = clock.monotonic() + (PRESSURE_DECIDE_SECONDS if is_soon else DECIDE_SECONDS)
            await self._persist_local_trim()
            if self._is_removal_due:
                await self._remove()

    @property
    def _is_removal_due(self) -> bool:
        return self.trimmed_position > self._store.first_position or self._local_trim != self._saved_local_trim

    def _files_end(self) -> int:
        """Return the position where the segment files end, including the preallocated ones."""
        segment_bytes = self._segment_bytes
        return -(-self._store.position_end // segment_bytes) * segment_bytes + AHEAD * segment_bytes

    def _candidates(self, closed: Sequence[SegmentSpan]) -> Sequence[SegmentSpan]:
        applied = self._applied()
        return tuple(segment for segment in closed[:-KEPT_CLOSED] if segment.last_index <= applied)

    async def _decide(self) -> None:
        is_manual, self._is_manual = self._is_manual, False
        wanted, self._wanted = self._wanted, {}
        await self._disk.refresh_usage()
        if self._env.clock.monotonic() >= self._refusing_until:
            self._disk.full_peer = None
        now_ms = self._ages.now_ms()
        if not self.is_leader:
            await self._trim_locally()
            self._ask_for_trim(now_ms)
            return
        if self._local_trim is not None:
            # This node leads, but its log begins later than the group has agreed.
            self._propose(Plan(self._local_trim, True, "this node had to trim alone"))
            return
        closed = self._store.closed_segments()
        candidates = self._candidates(closed)
        newest_ms = await self._time_of(closed[-1].last_index + 1) if candidates else None
        times = await self._times_after(closed, newest_ms) if candidates else []
        now_ms = self._ages.now_ms()  # `closed_ms` refers to the last reading, which may have changed meanwhile
        segments = [
            Closed(segment.base, segment.base + self._segment_bytes, self._ages.closed_ms(segment.base, stored_ms))
            for segment, stored_ms in zip(candidates, times, strict=False)
        ]
        first_index = self._store.first_index
        self._times = {index: stored_ms for index, stored_ms in self._times.items() if index >= first_index}
        self._ages.forget_before(self._store.first_position)
        is_certain = self._ages.are_certain(newest_ms, self._config.retention_hours * _HOUR_MS)
        now = evolve(self._situation(segments, now_ms), are_ages_certain=is_certain)
        plan = decide(self._config, now, is_manual=is_manual)
        reached = max(self.begin_position, plan.position if plan is not None else 0)
        for peer, position in wanted.items():
            allowed = self.limit(position)
            if allowed > reached:
                reached = allowed
                plan = Plan(allowed, True, f"the disk of {peer} is nearly full")
        self._request_reappend(now, plan, is_manual=is_manual)
        if plan is not None and plan.is_forced and not self._disk.is_full:
            # Needed messages are deleted only after they have had the chance to be copied.
            plan = evolve(plan, position=self.limit(min(plan.position, max(now.floor, self._reappended_to))))
        if plan is not None and plan.position > self.begin_position:
            self._propose(plan)

    def _request_reappend(self, now: Situation, plan: Plan | None, *, is_manual: bool) -> None:
        """Have the state machine copy the needed messages out of the segments that a limit deletes, or soon will."""
        wanted = decide(self._config, evolve(now, floor=self._store.position_end), is_manual=is_manual)
        position = 0 if wanted is None else wanted.position
        if self._config.delete_when_full:
            early, forced, _ = self._config.disk_watermarks
            margin = int((forced - early) / 2 * now.disk.total)
            soon = (
                plan.position if plan is not None and plan.is_forced else now.first_position + now.disk.excess(forced)
            )
            position = max(position, self.limit(soon + margin))
        self._is_reappending = position > now.floor
        if self._is_reappending:
            self._is_manual = is_manual
            self._machine.reappend_before(position)
            requested, at = self._reappending_to
            if (now_s := self._env.clock.monotonic()) >= at + PRESSURE_DECIDE_SECONDS:
                self._reappended_to, self._reappending_to = requested, (position, now_s)

    def _situation(self, segments: Sequence[Closed], now_ms: int) -> Situation:
        store, usage = self._store, self._disk.usage
        return Situation(
            now_ms=now_ms,
            hour=datetime.fromtimestamp(self._env.clock.wall_ms() / 1000).hour,
            segments=segments,
            first_position=self.begin_position,
            files_end=self._files_end(),
            floor=self._machine.trim_floor(),
            released=self._released,
            disk=Usage(usage.free + self.begin_position - store.first_position, usage.total),
        )

    def _ask_for_trim(self, now_ms: int) -> None:
        """If this follower's disk is nearly full, ask the leader to delete old segments.

        The leader would not notice otherwise, because it monitors only its own disk.
        """
        if not self._disk.is_under_pressure or self._leaderless_since is not None:
            return
        if not self._config.delete_when_full:
            if self._disk.is_refusing or self._disk.is_full:
                self._request_trim(0)  # not even a leader with the other setting deletes anything for this
            return
        segments = [
            Closed(segment.base, segment.base + self._segment_bytes, None)
            for segment in self._candidates(self._store.closed_segments())
        ]
        plan = decide(self._config, self._situation(segments, now_ms))
        if plan is not None and plan.is_forced:
            if plan.position != self._asked_for:
                self._asked_for = plan.position
                self._log.info("asking the leader for a trim", position=plan.position, reason=plan.reason)
            self._request_trim(plan.position)

    async def _times_after(self, closed: Sequence[SegmentSpan], newest_ms: int | None) -> list[int | None]:
        """Estimate when each segment in `closed` filled up, in wall-clock milliseconds.

        The estimate is the timestamp of the first message in the following segment. For the last segment, the caller
        supplies that timestamp as `newest_ms`.
        """
        times = [newest_ms]
        for follower in reversed(closed[1:]):
            times.append(await self._time_of(follower.first_index, times[-1]))
        return times[::-1]

    async def _time_of(self, first_index: int, later_ms: int | None = None) -> int | None:
        """Return the timestamp of the first message at or after entry `first_index`. The result is cached.

        Only about 256 KiB of the log are searched. If they hold no message, the default value `later_ms` is returned.
        """
        if first_index not in self._times:
            found_ms = later_ms
            for entry in await read_entries(self._store, self._segment_bytes, first_index, SCAN_BYTES):
                if entry.type == EntryType.DATA and entry.index <= self._applied():
                    stored_ms = self._machine.store_time_ms(EntryView(entry))
                    if stored_ms is not None:
                        found_ms = stored_ms
                        break
            if found_ms is not None:
                self._times[first_index] = found_ms
        return self._times.get(first_index)

    async def _remove(self) -> None:
        """Delete the files of the segments that are marked for deletion.

        A file is deleted only when all of these hold:

        - The decision to delete it is on stable storage.
        - No peer, backup or state machine is reading it.
        - The last two checkpoints both cover it, because a restart may replay the log from either one.
        """
        store = self._store
        position = max(self.trimmed_at(store.durable_index), self._local_trim or 0)
        covered = min(self._checkpoints)
        position = min(at for at in (position, self._leased(), self.read_from) if at is not None)
        target = store.first_position
        if position <= target:
            return
        is_waiting = False
        for segment in self._store.closed_segments():
            end = segment.base + self._segment_bytes
            if end > position:
                break
            if segment.last_index > covered:
                is_waiting = True
                break
            target = end
        if target > store.first_position:
            before = store.first_position
            await store.trim(target)
            self.counters["trimmed_bytes"] += store.first_position - before
            self._removed()
        if is_waiting:
            self._machine.checkpoint_soon()

    async def _trim_locally(self) -> None:
        """Mark this node's oldest segments for deletion, without a decision from the leader.

        This happens only if the disk is nearly full, and either there is no leader or the disk has no space to store
        the leader's decision. Segments that a restart might need to replay are kept.
        """
        now = self._env.clock.monotonic()
        if not self._disk.is_full:
            self._full_since = None
        elif self._full_since is None:
            self._full_since = now
        leaderless = now - self._leaderless_since if self._leaderless_since is not None else 0.0
        # A follower with a full disk cannot store a TRIM entry, so it would never apply one.
        disk_full_for = now - self._full_since if self._full_since is not None else 0.0
        if self.is_unfit and leaderless > ALONE_LEADS_AFTER_SECONDS:
            self.is_unfit = False
        alone = max(leaderless, disk_full_for)
        if alone < ALONE_AFTER_SECONDS or not self._config.delete_when_full:
            return
        usage = self._disk.usage
        forced = self._config.disk_watermarks[1]
        if usage.share <= forced:
            return
        store = self._store
        excess = usage.excess(forced)
        covered = min(self._checkpoints)
        base = store.first_position
        for segment in self._candidates(self._store.closed_segments()):
            if segment.last_index > covered or base - store.first_position >= excess:
                break
            base = segment.base + self._segment_bytes
        if base <= self.begin_position:
            self._machine.checkpoint_soon()
            return
        self._log.warning("trimmed without the group: the disk is nearly full", position=base, usage=usage.share)
        self._local_trim, self.is_unfit = base, True
        self.counters["trimmed_alone"] += 1
        self._advance_trim(base)

    async def _persist_local_trim(self) -> None:
        """Save to a file how much of the log this node has deleted without a decision from the leader, so that a
        restart remembers it. The file is removed once the whole group has deleted as much. Raises StoreFailed."""
        owed = self._local_trim
        if owed == self._saved_local_trim:
            return
        files, folder = self._env.files, self._config.data_dir
        try:
            if owed is None:
                await self._env.run_in_thread(drop_lone_trim, files, folder)
            else:
                await self._env.run_in_thread(write_lone_trim, files, folder, owed)
        except OSError as error:
            if error.errno not in DISK_FULL:
                raise StoreFailed(f"recording a trim in {folder} failed: {error}") from error
            return  # retried after the deletion has freed space
        self._saved_local_trim = owed


def write_lone_trim(files: Files, folder: str, position: int) -> None:
    """Record on disk that this node is deleting its log before `position`, without the leader's approval.

    Blocks. Raises OSError. The file is replaced atomically, and is little endian: magic u32 | version u32 | position
    u64 | crc u32.
    """
    covered = _RECORD.pack(_MAGIC, _VERSION, position, 0)[:-4]
    files.write_atomic(f"{folder}/{LONE_TRIM_FILE}", covered + crc32(covered).to_bytes(4, "little"))


def read_lone_trim(files: Files, folder: str, first_position: int) -> int | None:
    """Return the position up to which this node trimmed its log without the leader's approval, or None if no such trim
    is recorded on disk.

    The result is at most `first_position`, the current start of the log. If the file is unreadable, the result is
    `first_position`.
    """
    path = f"{folder}/{LONE_TRIM_FILE}"
    if not files.exists(path):
        return None
    try:
        data = files.read_bytes(path)
    except OSError:
        return first_position
    if len(data) != _RECORD.size:
        return first_position
    magic, version, position, crc = _RECORD.unpack(data)
    if magic != _MAGIC or version != _VERSION or crc != crc32(data[:-4]):
        return first_position
    return min(int(position), first_position)


def drop_lone_trim(files: Files, folder: str) -> None:
    """Delete the file that records that this node trimmed its log on its own, without the leader. Blocks. Raises
    OSError."""
    path = f"{folder}/{LONE_TRIM_FILE}"
    if files.exists(path):
        files.unlink(path)
        files.sync_dir(folder)
