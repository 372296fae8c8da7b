"""Deletes old messages. The leader decides how much to delete, and replicates the decision as a TRIM entry in the log.

A TRIM entry names a log position. When a node applies the entry, its state machine hides the messages before that
position. The node deletes the segment files later, once two conditions hold:

- Its last two checkpoints both cover the segments, because a restart may replay the log from either one.
- The TRIM entry is on stable storage. Otherwise a power loss could undo the entry after the files are gone.

Each checkpoint records the trimmed position, because replay skips the TRIM entries before the checkpoint.

`dledger.limits` makes the decision. Where needed messages keep a limit from trimming, the state machine hides the
others, and `dledger.compaction` frees their space.

A follower whose disk is nearly full tells the leader how many bytes it lacks, since the leader's disk may be larger. If
it has no space to store the outcome, it adopts a peer's smaller log. As a last resort, it trims its own log. It
records this on disk, and does not become leader until the group has trimmed as far.

Near the log's size limit, or on a nearly full disk, a node saves a checkpoint each time a segment fills up. Deletions
then do not have to wait for the next periodic checkpoint.
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from math import inf
from typing import Literal

from attrs import define, evolve

from dledger.ages import LogAges
from dledger.compaction import KEPT_FREE_SEGMENTS, LIVE_SHARE_TIGHT, Compactor, PeerNeeds
from dledger.config import GroupConfig
from dledger.core.types import Entry, EntryType
from dledger.disk_health import DiskMonitor, Usage
from dledger.driver.log_feed import read_entries
from dledger.errors import StoreFailed
from dledger.limits import AHEAD, DRAIN_SEGMENTS, HOUR_MS, KEPT_CLOSED, Closed, Plan, Shortage, Situation, decide
from dledger.machine import Compacting, EntryView, LiveData, StateMachine
from dledger.recovery.install import SegmentCatchUp
from dledger.store.log_store import RESERVES_PER_SEGMENT, LogStore
from dledger.store.lone_trim import drop_lone_trim, read_lone_trim, write_lone_trim
from dledger.store.manifest import SegmentSpan
from dledger.store.quarantine import drop_quarantine
from dledger.store.rows import DISK_FULL
from dledger.wake_up import WakeUp
from quorate.runtime.env import Env
from quorate.runtime.logs import Logger

DECIDE_SECONDS = 10.0
REMOVE_SECONDS = 0.25
"""How often to retry deleting old segments that must wait for a checkpoint, or for the deletion's log entry to be
synced."""
SCAN_BYTES = 256 * 1024
"""How many bytes at the start of a segment are searched for its first message. That message's timestamp is used to
compute segment ages."""
ALONE_AFTER_SECONDS = 10.0
"""How long a node must be without a leader before it deletes old segments on its own."""
STUCK_SECONDS = 30.0
"""The same for a full follower that has a leader, whose decisions normally arrive sooner."""
PRESSURE_DECIDE_SECONDS = 2.0
"""The shorter interval between retention checks that applies while the disk is nearly full."""
POSTPONE_SECONDS = 30.0
"""How long decisions wait for finished messages to be hidden, or for sizes that stay valid."""
REFUSAL_SECONDS = 3 * PRESSURE_DECIDE_SECONDS
"""How long after a follower's last request for space the leader rejects client messages, if it may not delete."""
ALONE_LEADS_AFTER_SECONDS = 30.0
"""How long the group must be without a leader before a node that deleted segments on its own may become leader. Without
this limit, a group in which every node deleted segments on its own would never elect a leader."""
FLAG_FORCED = 1
_BODY = struct.Struct("<QB")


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


@define
class _Copying:
    """The progress of a state machine without compaction, which copies needed messages so that a trim can proceed."""

    is_active: bool = False
    done_to: int = 0
    """The position before which it has had time to copy its messages."""
    requested: tuple[int, float] = (0, 0.0)
    """The next such position, and the monotonic time at which it was requested."""


class Retention:
    """Deletes old log segments on one node.

    On the leader, it also decides how much the group deletes. On a follower whose disk is nearly full, it reports that
    to the leader, or as a last resort deletes segments on its own.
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
        request_space: Callable[[Shortage, int], None],
        applied: Callable[[], int],
        leased: Callable[[], int | None],
        removed: Callable[[], None],
        peers: PeerNeeds,
        catch_up: SegmentCatchUp,
    ) -> None:
        """Store the settings and the callbacks.

        - `propose` appends a TRIM entry, which tells all members to delete the start of the log.
        - `request_space` sends a shortage to the leader, or the position to trim to if that leader is too old for it.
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
        self._request_space = request_space
        self._catch_up = catch_up
        self._applied = applied
        self._leased = leased
        self._removed = removed
        self._times: dict[int, int] = {}
        self._ages = ages
        self._wake_up = WakeUp()
        self._is_due = False
        self._is_manual = False
        self._copying = _Copying()
        self._released = 0
        self.read_from: int | None = None
        """The first position that the state machine still reads. Its file stays, even if it is trimmed."""
        self._wanted: dict[str, Shortage] = {}
        self._has_freed_own = False
        """Whether this decision began by deleting the files that only this node has."""
        self._postponed_at = inf
        self._wanted_position = 0
        self._peer_short_until = self._refusing_until = 0.0
        self._checkpoints = (0, 0)
        self._leaderless_since: float | None = env.clock.monotonic()
        self._role_since = env.clock.monotonic()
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
        self.is_leader = False
        self.trimmed_position = 0
        """The position up to which the log is trimmed, whether the leader or this node decided it."""
        self.is_unfit = False
        """Whether this node must not become leader, because it has deleted log segments that the rest of the group
        still keeps."""
        self.counters = {"trims": 0, "trimmed_bytes": 0, "lost_to_trim": 0, "trimmed_alone": 0}
        self._compactor = self._new_compactor(peers)

    def _new_compactor(self, peers: PeerNeeds) -> Compactor | None:
        machine, store = self._machine, self._store
        if not isinstance(machine, Compacting) or machine.live is None:
            return None
        return Compactor(
            self._env,
            self._config,
            machine,
            machine.live,
            self._log,
            store,
            self._disk,
            segment_bytes=self._segment_bytes,
            limit=lambda: self.limit(store.position_end),
            leased=self._first_in_use,
            peers=peers,
            covered=lambda: min(*self._checkpoints, store.durable_index),
            trimmed=lambda: self.begin_position,
            headroom=self._headroom,
            removed=self._removed,
            counters=self.counters,
        )

    def restored(self, trimmed_position: int, checkpoints: tuple[int, int], *, announced: int) -> None:
        """Initialize after log replay. The Raft group has agreed to delete the log before `trimmed_position`.

        If this node has deleted its own log beyond that, it is marked as ineligible for leadership. So it is if its log
        begins after `announced`, which counts uncommitted TRIM entries too, as in a copy of such a node's log.
        """
        self._applied_trims, self._checkpoints = ((0, trimmed_position),), checkpoints
        self.trimmed_position = trimmed_position
        if self._compactor is not None:
            self._ages.started(self._compactor.live.newest_ms, self._env.files, self._config.data_dir)
        owed = self._saved_local_trim = read_lone_trim(
            self._env.files, self._config.data_dir, self._store.begin_position
        )
        if self._store.begin_position > announced:
            owed = self._store.begin_position
        if owed is not None and owed > trimmed_position:
            self._local_trim = owed
            self.is_unfit = True
        if self._compactor is not None and (hidden_to := self._compactor.live.lone_trim) > self.begin_position:
            self._trim_alone(hidden_to)  # the files are still there, but the checkpoint no longer has their messages

    @property
    def lacks_messages(self) -> bool:
        """Whether this node has deleted on its own what the group still keeps."""
        return self._local_trim is not None

    @property
    def lone_trim(self) -> int:
        """The position up to which this node `lacks_messages`, or 0."""
        return self._local_trim or 0

    @property
    def begin_position(self) -> int:
        """The position where the retained log starts. Older segments may still be on disk, waiting to be deleted."""
        return max(self._store.begin_position, self.trimmed_position)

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
            self.counters["lost_to_trim"] += self._stored(max(self.begin_position, self._machine.trim_floor()), base)
        self._advance_trim(base)

    def follow_trim(self, position: int) -> bool:
        """Trim this node's log before `position`, where a peer's log begins. Return whether that frees space soon."""
        end = self._store.position_end
        base = min(position, end - end % self._segment_bytes)
        if base > self.begin_position:
            self._trim_alone(base)  # that peer may be a leader that has trimmed alone
        return self.limit(self._removable()[0]) > self._store.begin_position

    def _trim_alone(self, base: int) -> None:
        self._local_trim, self.is_unfit = base, True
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
        self._log.info("log trimmed", position=base, first=self._store.begin_position)
        self._machine.trim(base)
        self._machine.checkpoint_soon()
        self._wake_up.notify()

    def role_changed(self, *, is_leader: bool, leader_known: bool) -> None:
        self.is_leader, self._role_since = is_leader, self._env.clock.monotonic()
        self._wanted_position, self._postponed_at = 0, inf
        if leader_known:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = self._env.clock.monotonic()
        if leader_known and not is_leader and self._local_trim is not None:
            self.is_unfit = True  # as leader, it would delete what the others still have

    def checkpoint_saved(self, index: int) -> None:
        """Record that a checkpoint up to entry `index` is durable. Thread-safe."""
        self._checkpoints = (self._checkpoints[1], index)

    def segment_closed(self) -> None:
        """Handle a segment filling up. If the log is near its size limit or the disk is nearly full, request a
        checkpoint and check at once what can be deleted."""
        limit = self._config.retention_bytes
        is_large = (
            limit is not None and self._stored(self.begin_position, self._files_end()) + self._segment_bytes > limit
        )
        if self._compactor is not None:
            self._compactor.wake()
        if is_large or self._disk.is_under_pressure or self._is_near_end:
            self._machine.checkpoint_soon()
            if self.is_leader or self._disk.is_under_pressure:
                self._decide_soon()

    def wanted_by(self, peer: str, shortage: Shortage | int) -> None:
        """Handle the report of a follower whose disk is nearly full.

        Before peer protocol 8, that is a position to trim to, which depends on the follower's files. So it is never
        forced. The position 0 asks to reject client messages.
        """
        self._peer_short_until = self._env.clock.monotonic() + REFUSAL_SECONDS
        if self._compactor is not None:
            self._compactor.wake()
        if self.is_leader:
            if isinstance(shortage, int):
                self._wanted_position, shortage = shortage if self.deletes else 0, Shortage(0, 0, True)
            self._wanted[peer] = shortage
            self._decide_soon()

    @property
    def deletes(self) -> Literal[True, False, "unneeded"]:
        """The effective value of `delete_when_full`."""
        if (setting := self._config.delete_when_full) != "auto":
            return setting
        return "unneeded" if self._compactor is not None and self._compactor.live.keeps_needed else True

    def time_ms(self, newest_ms: int | None, hours: float | None) -> int | None:
        """Return the wall-clock time from which ages count, or None while it is doubtful. See `LogAges`."""
        now_ms = self._ages.now_ms() - (self._ages.lag_ms(hours * HOUR_MS) if hours else 0)
        hours = min(hours or inf, self._config.retention_hours)
        return now_ms if now_ms > 0 and self._ages.are_certain(newest_ms, hours * HOUR_MS) else None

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
        """Round `position` down to the nearest end of a file before which the log may be deleted, or return 0 if
        there is none. The two newest full segments are always kept."""
        ends = (each.base + self._segment_bytes for each in self._candidates(self._store.closed_segments()))
        return max((end for end in ends if end <= position), default=self._store.retained.end_before(position))

    # The background tasks.

    @property
    def services(self) -> list[Callable[[], Awaitable[None]]]:
        """The background tasks. They raise LogDamaged, StoreFailed or OSError."""
        return [self._keep_trimmed, *([] if self._compactor is None else [self._compactor.run])]

    async def _keep_trimmed(self) -> None:
        """Periodically decide which old segments to give up, and delete their files once that is safe."""
        clock = self._env.clock
        decide_at = clock.monotonic() + DECIDE_SECONDS
        while True:
            wake_at = min(decide_at, clock.monotonic() + REMOVE_SECONDS) if self._is_removal_due else decide_at
            with clock.move_on_at(wake_at):
                await self._wake_up.wait()
            if self._is_due or clock.monotonic() >= decide_at:
                self._is_due = False
                await self._catch_up.delete_outdated()
                await self._decide()
                if self._compactor is not None:
                    self._compactor.wake()
                is_soon = self._disk.is_under_pressure or self._copying.is_active or self._disk.rejection is not None
                decide_at = clock.monotonic() + (PRESSURE_DECIDE_SECONDS if is_soon else DECIDE_SECONDS)
            await self._persist_local_trim()
            if self._is_removal_due:
                await self._remove()

    @property
    def _is_removal_due(self) -> bool:
        return self.trimmed_position > self._store.begin_position or self._local_trim != self._saved_local_trim

    def _files_end(self) -> int:
        """Return the position where the segment files end, including the preallocated ones."""
        segment_bytes = self._segment_bytes
        return -(-self._store.position_end // segment_bytes) * segment_bytes + AHEAD * segment_bytes

    def _candidates(self, closed: Sequence[SegmentSpan]) -> Sequence[SegmentSpan]:
        applied = self._applied()
        return tuple(segment for segment in closed[:-KEPT_CLOSED] if segment.last_index <= applied)

    def _closed(self) -> list[Closed]:
        """Return the files that may be deleted, oldest first, without their ages."""
        retained = [Closed(start, end, None, file.info.nbytes) for start, end, file in self._store.retained.spans()]
        segments = self._candidates(self._store.closed_segments())
        return retained + [Closed(each.base, each.base + self._segment_bytes, None) for each in segments]

    def _stored(self, start: int, end: int) -> int:
        """Return the bytes that deleting the positions [start, end) frees, once those before them are deleted."""
        store = self._store
        files = store.retained.bytes_from(start) - store.retained.bytes_from(end)
        return max(0, files) + max(0, end - max(start, store.first_position))

    def _headroom(self) -> int:
        """Return how many bytes may be added before the disk reaches its first watermark, or the log its limit."""
        if self._env.clock.monotonic() < self._peer_short_until:
            return 0  # that follower may need a copy of this node's files
        limit, free = self._config.retention_bytes, -self._disk.usage.excess(self._config.disk_watermarks[0])
        used = self._stored(self.begin_position, self._files_end()) + self._segment_bytes
        return free if limit is None else min(free, limit - used)

    def _first_in_use(self) -> int | None:
        # A slow copy must not fill the disks of the members that keep the group running.
        leased = None if self._disk.is_under_pressure else self._leased()
        return min((at for at in (leased, self.read_from) if at is not None), default=None)

    async def _decide(self) -> None:
        is_manual, self._is_manual = self._is_manual, False
        wanted, self._wanted = self._wanted, {}
        await self._ages.save_jump(self._env, self._config.data_dir)
        await self._ages.save_slowest(self._env, self._config.data_dir)
        await self._disk.refresh_usage()
        self._has_freed_own = self._disk.is_under_pressure
        if self._has_freed_own:
            await self._env.run_in_thread(drop_quarantine, self._env.files, self._config.data_dir)
            if not await self._catch_up.delete_abandoned():
                return  # an install is replacing the files, so they say nothing of what this node lacks
            await self._make_room_to_delete()
        if not self.is_leader:
            self._ages.now_ms()  # a later leader relies on these readings of the clocks
            self._disk.full_peer, self._disk.is_reserved = None, False
            await self._help_itself()
            await self._report_shortage()
        elif self._local_trim is None:
            self._disk.is_reserved = await self._is_rest_reserved()
            await self._decide_for_group(wanted, is_manual=is_manual)
        elif self._env.clock.monotonic() >= self._role_since + ALONE_AFTER_SECONDS and await self._may_impose_trim():
            # This node's log begins later than the group has agreed, and no other member has taken over.
            self._propose(Plan(self._local_trim, True, "this node had to trim alone"))

    async def lacks_needed(self) -> bool:
        """Return whether this node may have trimmed alone what `delete_when_full` does not let the group delete."""
        if self.deletes is True or self._compactor is None:
            return False
        # A new leader has yet to apply the end of its log, which may hold a topic or rewind a group.
        applied = self._applied()
        rest = await read_entries(self._store, self._segment_bytes, applied + 1, SCAN_BYTES)
        if applied + sum(entry.type != EntryType.DATA for entry in rest) < self._store.last_index:
            return True
        return await self._compactor.live.needs_trimmed()

    async def _may_impose_trim(self) -> bool:
        """Return whether the group may delete what this leader has trimmed alone, which may have become needed."""
        if self.deletes is True or self._compactor is None:
            return True
        if self._applied() < self._store.last_index:
            return False
        if not await self._compactor.live.needs_trimmed():
            return self.lacks_messages
        found = await self._catch_up.peers_starts()
        starts = [found.get(name) for name in self._ages.voters() if name != self._config.node_id]
        if any(start is not None and start < self.lone_trim for start in found.values()):
            self.is_unfit = True  # so that the member with more messages can be elected
        elif None in starts:
            self._log.error(
                "this node lacks old messages that may be needed, and waits for a member that has them",
                way_out="start all members and free space on them, or set delete_when_full = true to give them up",
            )
        return self.lacks_messages and not self.is_unfit and None not in starts

    @property
    def _is_near_end(self) -> bool:
        return self._disk.space_end < self._store.position_end + DRAIN_SEGMENTS * self._segment_bytes

    async def _is_rest_reserved(self) -> bool:
        """Return whether more needed messages would leave no space to consume them, on a disk of few segments."""
        if self.deletes is True or self._compactor is None or not self._is_near_end:
            return False
        needed, end = await self._compactor.live.needed_bytes(), self._store.position_end
        freeable = max(0, self._stored(self._store.begin_position, end) - needed / LIVE_SHARE_TIGHT)
        reserve = min(DRAIN_SEGMENTS * self._segment_bytes, needed // 2 - self._segment_bytes)
        return max(0, self._disk.space_end - end) + freeable < reserve

    async def _make_room_to_delete(self) -> None:
        """Give up preallocated space if other files have left too little for the checkpoint or file that frees more."""
        free, is_stuck = self._disk.usage.free, self._compactor is not None and self._compactor.is_stuck
        is_waiting = self._removable()[1] and free < self._segment_bytes // RESERVES_PER_SEGMENT
        if is_waiting or (is_stuck and free < self._segment_bytes):
            await self._store.make_room()

    async def _decide_for_group(self, wanted: dict[str, Shortage], *, is_manual: bool) -> None:
        config, live = self._config, None if self._compactor is None else self._compactor.live
        role_since, purges, progress = self._role_since, live and live.purges, "done"
        changes, now = live and live.changes, await self._situation(wanted)
        if live is not None and (any(now.rooms(config)) or self._wanted_position or self._disk.is_reserved):
            progress = await live.hide_finished()
            purges, changes, now = live.purges, live.changes, await self._situation(wanted)
        now = await self._with_ages(now, is_manual=is_manual)
        self._update_rejection(now)
        is_outdated = live is not None and live.changes != changes and any(now.rooms(config))
        if progress == "working" or ((progress == "failed" or is_outdated) and self._may_postpone()):
            if progress == "done":
                self._wanted = wanted | self._wanted
                self._decide_soon()
            self._is_manual |= is_manual
            return
        has_garbage = now.holds - now.visible_bytes >= self._segment_bytes  # which that follower then frees too
        released, self._wanted_position = max(self._released, 0 if has_garbage else self._wanted_position), 0
        now = evolve(now, floor=self._machine.trim_floor(), released=released, has_unneeded=live is not None)
        plan = decide(config, now, is_manual=is_manual)
        if live is None:
            plan = self._request_reappend(now, plan, is_manual=is_manual)
        else:
            self._expire(live, now, is_manual=is_manual)
            if plan is not None and plan.room is not None:
                has_unneeded = await live.hide(plan.room) or live.changes != changes  # outdated sizes force nothing
                now = evolve(now, floor=min(now.floor, self._machine.trim_floor()), has_unneeded=has_unneeded)
                plan = decide(config, now, is_manual=is_manual)
        is_purged = live is not None and live.purges != purges and any(now.rooms(config))
        if self._role_since != role_since or (is_purged and self._may_postpone()):  # the sizes are outdated
            self._is_manual |= is_manual
            return
        is_between_reports = not wanted and self._env.clock.monotonic() < self._peer_short_until
        if progress == "done" and not (is_outdated or is_purged or is_between_reports):
            self._postponed_at = inf
        if plan is not None and plan.position > self.begin_position:
            self._propose(plan)

    def _may_postpone(self) -> bool:
        """Return whether a decision may still wait for a better one, which would delete fewer visible messages."""
        now = self._env.clock.monotonic()
        self._postponed_at = min(self._postponed_at, now)
        return now < self._postponed_at + POSTPONE_SECONDS

    def _update_rejection(self, now: Situation) -> None:
        if now.peers or self._disk.full_peer is None:
            self._disk.advice = now.advice(self._config)
        if (peer := now.full_peer()) is not None:
            if self._disk.full_peer is None:
                self._log.warning("the disk of a follower is nearly full: client messages are refused", peer=peer)
            self._disk.full_peer = peer
            self._refusing_until = self._env.clock.monotonic() + REFUSAL_SECONDS
        elif self._env.clock.monotonic() >= self._refusing_until:
            self._disk.full_peer = None

    def _expire(self, live: LiveData, now: Situation, *, is_manual: bool) -> None:
        """Have the state machine hide the expired messages that no trim can reach."""
        if (before_ms := now.expired_before_ms(self._config, is_manual=is_manual)) is not None:
            expired = now.position_at(before_ms)
            # A retained file can span any length of time, so the ages of its messages are always examined.
            if (position := max(expired, self._store.first_position)) > now.boundary(min(expired, now.floor)):
                live.expire(position, before_ms, is_manual=is_manual)

    async def _with_ages(self, now: Situation, *, is_manual: bool) -> Situation:
        """Add the time, and the times at which the old files were closed."""
        closed = self._store.closed_segments()
        has_old = bool(closed and now.segments)
        newest_ms = await self._time_of(closed[-1].last_index + 1) if has_old else None
        times = await self._times_after(closed, newest_ms) if has_old else {}
        now_ms, first = self._ages.now_ms(), self._store.first_position  # `closed_ms` refers to the last reading
        # Nothing tells the ages of the retained files apart.
        old = [each for each in now.segments if now.first_position < each.end <= first]
        files = [Closed(old[0].base, old[-1].end, None, sum(each.nbytes for each in old))] if old else []
        segments = [
            evolve(each, closed_ms=self._ages.closed_ms(max(each.end, first), times.get(max(each.end, first))))
            for each in (*files, *(each for each in now.segments if each.end > first))
        ]
        first_index = self._store.first_index
        self._times = {index: stored_ms for index, stored_ms in self._times.items() if index >= first_index}
        self._ages.forget_before(first)
        is_certain = self._ages.are_certain(newest_ms, self._config.retention_hours * HOUR_MS)
        now_ms -= self._ages.lag_ms(self._config.retention_hours * HOUR_MS, is_manual=is_manual)
        return evolve(now, now_ms=now_ms, segments=segments, are_ages_certain=is_certain)

    def _request_reappend(self, now: Situation, plan: Plan | None, *, is_manual: bool) -> Plan | None:
        """Have the state machine copy the needed messages out of the segments that a limit deletes, or soon will.

        Return `plan`, but delete such messages only after they have had the chance to be copied.
        """
        wanted = decide(self._config, evolve(now, floor=self._store.position_end), is_manual=is_manual)
        position = 0 if wanted is None else wanted.position
        if now.deletes:
            early, forced, _ = self._config.disk_watermarks
            margin = int((forced - early) / 2 * now.disk.total)
            soon = (
                plan.position if plan is not None and plan.is_forced else now.first_position + now.disk.excess(forced)
            )
            position = max(position, self.limit(soon + margin))
        self._copying.is_active = position > now.floor
        if self._copying.is_active:
            self._is_manual = is_manual
            self._machine.reappend_before(position)
            requested, at = self._copying.requested
            if (now_s := self._env.clock.monotonic()) >= at + PRESSURE_DECIDE_SECONDS:
                self._copying.done_to, self._copying.requested = requested, (position, now_s)
        if plan is None or not plan.is_forced or self._disk.is_full:
            return plan
        return evolve(plan, position=self.limit(min(plan.position, max(now.floor, self._copying.done_to))))

    def _stored_situation(self, peers: dict[str, Shortage]) -> Situation:
        """Return the figures of this node's files, in which garbage counts as visible, and without any times."""
        usage = self._disk.usage
        return Situation(
            now_ms=0,
            hour=datetime.fromtimestamp(self._env.clock.wall_ms() / 1000).hour,
            segments=self._closed(),
            first_position=self.begin_position,
            files_end=self._files_end(),
            floor=self._machine.trim_floor(),
            disk=Usage(usage.free + self._stored(self._store.begin_position, self.begin_position), usage.total),
            segment_bytes=self._segment_bytes,
            is_disk_certain=self._has_freed_own and self._disk.is_measured,
            deletes=self.deletes,
            peers=peers,
        )

    async def _situation(self, peers: dict[str, Shortage]) -> Situation:
        """Return the figures of this node's files. Above a limit, measure the visible messages too."""
        compactor = self._compactor
        await self._disk.refresh_usage()
        if compactor is None or not compactor.live.may_compact or (self._headroom() > 0 and not peers):
            return self._stored_situation(peers)
        async with compactor.replacing:  # files that are being deleted would count for neither figure
            holds = compactor.holds()  # a rewrite may be discarded during the reading
            await self._disk.refresh_usage()
            now, holds = self._stored_situation(peers), max(holds, compactor.holds())
        start, end, step = now.first_position, now.visible[-1][0], self._segment_bytes
        visible, known = {end: 0}, compactor.known_sizes(end)

        async def exceeds(position: int, room: int) -> bool:
            # What lies behind a position only shrinks, so concurrent hiding cannot make the result delete too much.
            if position < end and position not in known:
                (known[position],) = await compactor.live.live_bytes([position, end])
            return visible.setdefault(position, known.get(position, 0)) > room

        try:
            await exceeds(start, 0)
            for room in evolve(now, visible=[(start, visible[start])], holds=holds).rooms(self._config):
                low, high, stride = start, end, step
                while high - low > step:  # the boundary is usually near the start
                    middle, stride = low + min(stride, (high - low) // step // 2 * step), 2 * stride
                    low, high = (middle, high) if await exceeds(middle, room.nbytes) else (low, middle)
        except OSError as error:
            if not compactor.live.is_transient(error):
                raise
            visible = {start: 0, end: 0}  # nothing is hidden for space without exact figures
        return evolve(now, visible=sorted(visible.items()), holds=holds)

    async def _report_shortage(self) -> None:
        """Tell the leader if this follower's disk is nearly full."""
        if not self._disk.is_under_pressure or self._leaderless_since is not None:
            return
        now, is_refusing = await self._situation({}), self._disk.is_refusing or self._disk.is_full
        shortage = now.disk_shortage(self._config)._replace(is_refusing=is_refusing)
        position = now.position_for(shortage.room(now.visible_bytes))
        if position > now.first_position or is_refusing:
            self._request_space(shortage, position if position > now.first_position else 0)

    async def _times_after(self, closed: Sequence[SegmentSpan], newest_ms: int | None) -> dict[int, int | None]:
        """Estimate when the log reached the start of each segment in `closed`, in wall-clock milliseconds.

        The estimate is the timestamp of the first message there. `newest_ms` is that of the segment after the last.
        """
        times: dict[int, int | None] = {}
        for segment in reversed(closed):
            newest_ms = times[segment.base] = await self._time_of(segment.first_index, newest_ms)
        return times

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
        - The state machine is not reading it. Nor is a peer or a backup, unless the disk is nearly full.
        - The last two checkpoints both cover it, because a restart may replay the log from either one.
        """
        store, (target, is_waiting) = self._store, self._removable()
        if target > store.begin_position:
            nbytes = self._stored(store.begin_position, target)
            await store.trim(target)
            self.counters["trimmed_bytes"] += nbytes if store.begin_position >= target else 0
            self._removed()
        if is_waiting:
            self._machine.checkpoint_soon()

    def _removable(self) -> tuple[int, bool]:
        """Return the position before which `_remove` may delete, and whether later segments wait for a checkpoint."""
        store = self._store
        position = max(self.trimmed_at(store.durable_index), self.lone_trim)
        covered = min(self._checkpoints)
        position = min(at for at in (position, self._first_in_use()) if at is not None)
        target = min(position, store.first_position)
        for segment in store.closed_segments():
            end = segment.base + self._segment_bytes
            if end > position:
                break
            if segment.last_index > covered:
                return target, True
            target = end
        return target, False

    async def _help_itself(self) -> None:
        """Free space on a follower that has had no leader or no space for a while, or fetch again what it gave up."""
        now, compactor = self._env.clock.monotonic(), self._compactor
        is_stuck = compactor is not None and compactor.is_stuck
        if not self._disk.is_full and not (is_stuck and self._disk.is_refusing):
            self._full_since = None
        elif self._full_since is None:
            self._full_since = now
        if self._leaderless_since is None:
            since = self._role_since if self.lacks_messages else self._full_since
            if since is not None and now - since >= ALONE_AFTER_SECONDS:
                await self._catch_up.compare_with_peers()
            if self._full_since is not None and now - self._full_since >= STUCK_SECONDS and not self._store.can_write:
                await self._trim_locally(is_stuck=is_stuck)  # the leader may lack a quorum for its decision
            return
        if now - self._leaderless_since > ALONE_LEADS_AFTER_SECONDS:
            self.is_unfit = False
        if now - self._leaderless_since >= ALONE_AFTER_SECONDS and self._disk.is_under_pressure:
            if self._disk.is_full and not self._disk.uses_last_segment:
                self._disk.uses_last_segment = True  # that may be enough to elect a leader
            else:
                await self._trim_locally(is_stuck=is_stuck and self._disk.is_full)

    async def _trim_locally(self, *, is_stuck: bool) -> None:
        """Mark this node's oldest segments for deletion, without a decision from the leader.

        Segments that a restart might need to replay are kept. If compaction `is_stuck`, this makes room for it.
        """
        now = await self._situation({})
        position = now.position_for(now.disk_shortage(self._config).room(now.visible_bytes))
        if is_stuck and now.deletes:
            stored = self._stored_situation({})
            lacks = int((1 + KEPT_FREE_SEGMENTS) * self._segment_bytes) - stored.disk.free
            position = max(position, stored.position_for(Shortage(lacks, 0).room(stored.visible_bytes)))
        if position <= now.first_position or (now.deletes is not True and not self._disk.is_full):
            return
        covered = min(self._checkpoints)
        base = min([position, *(each.base for each in self._store.closed_segments() if each.last_index > covered)])
        if now.deletes is not True or not self._disk.is_full:  # a leader would first hide what is not needed
            base = min(base, now.boundary(self._machine.trim_floor()))
        if base <= self.begin_position:
            self._machine.checkpoint_soon()
            return
        self._log.warning("trimmed without the group: the disk is nearly full", position=base, usage=now.disk.share)
        self.counters["trimmed_alone"] += 1
        self._trim_alone(base)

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
