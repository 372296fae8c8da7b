"""Injected bugs in the storage of the Raft log: writing, recovery, repair and copying segments between nodes."""

from __future__ import annotations

from typing import Any

import trio

from chaos.selftest.injection import InjectedBug, Patch, reword
from chaos.sim.full.plan import CATCH_UP
from dledger import lifecycle
from dledger.core.raft import Raft
from dledger.core.replication import Replication
from dledger.disk_health import DiskMonitor
from dledger.driver.driver import Driver
from dledger.driver.steady import SteadyFollower
from dledger.recovery import install, replay
from dledger.recovery.catch_up_lease import CatchUpLease
from dledger.recovery.fetch import LogSource
from dledger.recovery.install import Installer
from dledger.recovery.lost_writes import LostWriteDetector
from dledger.recovery.repair import RepairPhase
from dledger.store import log_store, recovery, walk
from dledger.store.log_reader import LogReader
from dledger.store.log_store import LogStore
from dledger.store.meta import MetaFile
from dledger.store.walk import Walk
from dledger.transport.link import Link


def vote_not_synced(patch: Any) -> None:
    """Injected bug: The term and vote are written but not synced."""
    reword(patch, MetaFile, "_save", ("await self._file.sync()", "await trio.lowlevel.checkpoint()"))


def second_sync_trusted(patch: Any) -> None:
    """Injected bug: Log entries count as durable although their fsync failed (cockroach#37102, ATC'20)."""
    reword(patch, LogStore, "sync", ("raise self._sync_failed(error) from error", "self.durable_index = target"))
    reword(patch, LogStore, "end_sync", ("raise error", "pass"))


def failure_marker_needs_sync(patch: Any) -> None:
    """Injected bug: A failed fsync is recorded only if the disk completes another one."""
    reword(patch, log_store, "mark_failed", ('files.open(f"{folder}/{FAILED_FILE}", create=True).close()', "pass"))


def cancelled_sync_forgotten(patch: Any) -> None:
    """Injected bug: A clean stop skips the segments of a sync that it has cancelled."""
    reword(patch, LogStore, "sync", ("self._dirty[:0] = dirty", "pass"))


def page_cache_trusted(patch: Any) -> None:
    """Injected bug: A node that restarts after a failed fsync trusts cached pages that never reached the disk."""
    patch.setattr(log_store, "forget_cached_pages", lambda *_: None)


def damage_cut(patch: Any) -> None:
    """Injected bug: Recovery treats any unreadable entry as an incomplete last write, and truncates the log there
    (nats-server#7549, FAST'18)."""
    is_torn = "fault.first_index > evidence and not (walk.unreadable[number] or walk.is_cache_kept)"
    reword(patch, recovery, "_classify_holes", (is_torn, "True"), ("walk.last.index < evidence or unreadable", "False"))


def evidence_lost(patch: Any) -> None:
    """Injected bug: A restarting node ignores which log entries were synced or fully written, and so mistakes
    corruption for a torn write."""
    patch.setattr(walk, "_may_be_torn", lambda *_: True)
    patch.setattr(Walk, "evidence", property(lambda _walk: 0))


def recovering_forgotten(patch: Any) -> None:
    """Injected bug: A node does not persist its "recovering" flag, so after a restart it forgets a possible data
    loss."""
    reword(patch, MetaFile, "save_started", ("recovering=recovering, is_async", "recovering=False, is_async"))


def blank_votes(patch: Any) -> None:
    """Injected bug: A node with an empty directory votes like a member that has lost nothing (nats-server#2792)."""
    reword(patch, lifecycle, "identify", ("recovering=config.join", "recovering=False"))


def formatted_node_votes(patch: Any) -> None:
    """Injected bug: A node whose data was erased votes as if the Raft group were new, although a peer has log
    entries."""
    reword(patch, Raft, "_end_being_new", ("self.recovering = recovering", "recovering = False"))


def old_copy_trusted(patch: Any) -> None:
    """Injected bug: A node starts on an old copy of its directory as if it had lost nothing."""
    patch.setattr(LostWriteDetector, "is_whole", lambda *_: True)


def segments_offered_again(patch: Any) -> None:
    """Injected bug: A follower that still lags after copying the leader's segments is told to copy them again."""
    reword(patch, Replication, "_is_far_behind", ("index > progress.offered_at", "False"))


def entries_deleted_during_install(patch: Any) -> None:
    """Injected bug: While a follower copies old segments, the leader deletes the entries that the follower needs
    next."""
    patch.setattr(CatchUpLease, "position", lambda *_: None)


def trimmed_log_offered(patch: Any) -> None:
    """Injected bug: A node that has trimmed alone offers its log for an install."""
    reword(patch, LogSource, "_manifest", ("position := self._lone_trim()", "position := 0"))


def install_forgets_vote(patch: Any) -> None:
    """Injected bug: A node loses its term and vote when it replaces its log with segments copied from a peer."""
    end = "await env.run_in_thread(complete_install, env.files, folder)"
    forgetful = f"{end}\n    if new_end is not None:\n        await meta.save_hard_state(0, None)"
    patch.setattr(lifecycle, "end_switch", reword(patch, install, "end_switch", (end, forgetful)))


def damage_served(patch: Any) -> None:
    """Injected bug: Old segments are served to readers without verifying their checksums."""
    patch.setattr(LogReader, "_verify", lambda *_: None)


def silence_is_a_no(patch: Any) -> None:
    """Injected bug: Log repair assumes that a peer that does not respond never had the damaged entries
    (nats-server#7549, #7556)."""
    reword(patch, RepairPhase, "_query_peers", ("else:\n            found.others", "else:\n            found.absent"))
    reword(patch, RepairPhase, "_was_never_committed", ("never > 0 and len(self._voters) - never <", "never <"))
    reword(patch, RepairPhase, "_from_divergence", ("each.first_index)", "each.first_index, default=fault)"))


def directory_not_synced(patch: Any) -> None:
    """Injected bug: The directory is not synced after a segment is created, so a power loss can lose the whole
    segment."""
    reword(patch, LogStore, "sync_name", ("if self._unnamed is None:", "if True:"))


def queues_left_short(patch: Any) -> None:
    """Injected bug: A restart does not replay the entries that were committed after the last checkpoint."""
    covered = "covered = max(covered, store.first_index - 1)"
    short = reword(patch, replay, "replay_log", (covered, "covered = max(covered, commit_hint)"))
    patch.setattr(lifecycle, "replay_log", short)


def refuses_for_ever(patch: Any) -> None:
    """Injected bug: A node whose disk was nearly full rejects writes forever, even after space is freed."""
    now = "is_refusing = self.usage.share >= self._config.disk_watermarks[2]"
    reword(patch, DiskMonitor, "refresh_usage", (now, f"{now} or self.is_refusing"))


def wiped_never_filled(patch: Any) -> None:
    """Injected bug: A node without a log never copies a peer's segments. It waits instead for entries that retention
    has deleted."""

    async def pull(*_: object) -> None:
        await trio.sleep_forever()

    patch.setattr(Installer, "pull", pull)


def connections_kept(patch: Any) -> None:
    """Injected bug: An old connection to a peer stays open after a new connection has replaced it."""
    reword(patch, Link, "close", ("self.stream.abort()", "pass"))


def reply_before_write(patch: Any) -> None:
    """Injected bug: A follower's fast path acknowledges an entry first, and writes it afterwards."""
    write, send = "self._flusher.write(is_sampled=not self.kept)", "self._send_reply(peer, self._reply.durable)"
    changes = (write, "pass"), ("if store.unwritten:", "if False:"), (send, f"{send}; {write}")
    reword(patch, SteadyFollower, "acknowledge", *changes)


def reply_before_sync(patch: Any) -> None:
    """Injected bug: A follower's fast path reports all written entries as durable, also those of the next sync."""
    reword(
        patch, SteadyFollower, "acknowledge_sync", ("self.leader, store.durable_index", "self.leader, store.last_index")
    )


def sync_covers_later_writes(patch: Any) -> None:
    """Injected bug: Entries that were written during a sync count as durable when it ends."""
    reword(patch, LogStore, "end_sync", ("self.durable_index = target", "self.durable_index = self.written_index"))


def older_term_accepted(patch: Any) -> None:
    """Injected bug: A follower's fast path stays on after a new term has begun, and accepts the old leader's
    entries. The node's own check stops it when the Raft core catches up."""
    reword(patch, Driver, "run_iteration", ("self._steady.leader = None", "pass"))


def vote_before_catching_up(patch: Any) -> None:
    """Injected bug: The Raft core gets the entries of a follower's fast path only when the leader sends more, so it may
    vote without them."""
    is_due = "not self._inbox or type(getattr(self._inbox[0], 'message', None)) is Append"
    is_kept = "if self._steady.kept:"
    reword(patch, Driver, "run_iteration", (is_kept, f"if self._steady.kept and self.leader_id and ({is_due}):"))


SEGMENTS = {"record_bytes_max": 3000, "segment_bytes": 65_536}
BUSY = {"flush": "async", "rate": 400.0}
LATE_APPENDS = {"flush": "async", "rate": 150.0, "latency": 0.005, "fault_interval": 0.1, "fault_seconds": 12.0}
TRIMMED = {**SEGMENTS, "retention_bytes": 4 * 65_536, "retention_seconds": 1.0, "fault_seconds": 8.0}


def _bug(inject: Patch, first: int, expected: str, *kinds: str, **changes: Any) -> InjectedBug:
    """Define an injected bug. By default, it is tested on a Raft group without brokers.

    - `first` is the first seed that exposes the bug.
    - `expected` is text that the violation message must contain.
    - `kinds` are the kinds of fault to inject (random if empty).
    - `changes` overrides other simulation settings.
    """
    if kinds:
        changes["kinds"] = kinds
    return InjectedBug(inject, first, expected, {"kind": "groups", "rate": 60.0, **changes})


INJECTED = (
    _bug(vote_not_synced, 0, "on its disk"),
    _bug(reply_before_write, 0, "before it has written it", "kill", flush="async"),
    _bug(reply_before_sync, 1, "which only", "kill", flush="sync", rate=400.0),
    _bug(sync_covers_later_writes, 1, "which only", "kill", flush="sync", rate=400.0),
    _bug(older_term_accepted, 0, "driver/steady.py", "one-way", "transfer", **LATE_APPENDS),
    _bug(vote_before_catching_up, 0, "which it acknowledged", "kill", **BUSY),
    _bug(second_sync_trusted, 1, "which only", "failing sync", flush="sync"),
    _bug(page_cache_trusted, 9, "which only", "failing sync", "kill", "power", flush="sync", fault_interval=0.2),
    _bug(failure_marker_needs_sync, 2, "has not recorded", "failing sync", flush="sync"),
    _bug(
        cancelled_sync_forgotten, 5, "clean stop", "restart", flush="sync", rate=600.0, fault_interval=0.1, **SEGMENTS
    ),
    _bug(damage_cut, 0, "does not know that it had applied", "bit flip", flush="sync"),
    _bug(
        evidence_lost,
        0,
        "does not know that it had applied",
        "bit flip",
        flush="sync",
        fault_seconds=8.0,
        fault_interval=0.1,
    ),
    _bug(
        recovering_forgotten,
        4,
        "as if it had lost nothing",
        "members",
        "kill",
        "power",
        flush="async",
        spares=2,
        fault_seconds=8.0,
    ),
    _bug(formatted_node_votes, 0, "as if it had lost nothing", "format", fault_seconds=8.0),
    _bug(old_copy_trusted, 0, "as if it had lost nothing", "old copy", fault_seconds=8.0),
    _bug(segments_offered_again, 0, "does not catch up", **CATCH_UP),
    _bug(entries_deleted_during_install, 2, "does not catch up", retention_bytes=4 * 65_536, **CATCH_UP),
    _bug(trimmed_log_offered, 1, "the group keeps more", trims_alone=True, **CATCH_UP),
    _bug(blank_votes, 0, "as if it had lost nothing", "members", spares=2),
    _bug(
        install_forgets_vote, 0, "has forgotten term", "members", "retention", spares=2, fault_interval=0.25, **TRIMMED
    ),
    _bug(damage_served, 14, "with other bytes", "bit flip", fault_seconds=12.0, **SEGMENTS),
    _bug(silence_is_a_no, 0, "instead of repairing it", "bit flip"),
    _bug(directory_not_synced, 1, "no leader", "power", flush="sync", **SEGMENTS),
    _bug(queues_left_short, 0, "says queue offset", "kill", kind="cluster", rate=40.0),
    _bug(refuses_for_ever, 0, "still refused", "full disk", kind="cluster", rate=40.0, fault_seconds=12.0),
    _bug(wiped_never_filled, 1, "not converged", "members", "retention", spares=2, **TRIMMED),
    _bug(
        connections_kept, 0, "connections to the", "reset", "partition", kind="cluster", rate=40.0, fault_interval=0.2
    ),
)
