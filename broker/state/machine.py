"""The broker's replicated state machine, which the Raft group drives.

A log entry holds message records, optionally followed by a CBOR list of operations on tables such as topics and
offsets. The messages and the operations take effect together.

The leader must validate new proposals against changes that are not committed yet. So tables keep pending changes next
to their committed state. `stage` records an entry's changes as pending when the entry is appended to the log. `apply`
commits them. `discard` undoes them if the entry is truncated, newest entry first.

Related modules: `proposer` creates entries on the leader, `staging` handles their message records, `replicated` handles
their operations, and `checkpoints` saves and loads the state.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from typing import TYPE_CHECKING

from broker.errors import InvariantBroken
from broker.service import OUTCOME_UNKNOWN, TRUNCATED, Done, ErrorCode, Failure
from broker.state.changes import Changes
from broker.state.checkpoints import Checkpoints
from broker.state.holds import Holds
from broker.state.locks import LockRow
from broker.state.log_reserve import LogReserve
from broker.state.proposer import Proposer
from broker.state.reader import MessageReader
from broker.state.replicated import ReplicatedTables
from broker.state.staging import PendingEntries, Staged, Staging
from broker.steps import Steps, in_parts
from broker.storage.consume_queue import QueueTable
from broker.storage.dedup import DedupFiles, DedupWindow
from broker.storage.indexes import Indexes
from broker.storage.key_index import KeyIndex
from broker.storage.records import (
    STORE_TIMESTAMP_END,
    UNIT_BYTES,
    PropertyFacts,
    Record,
    store_timestamp_of,
)
from broker.storage.store_files import StoreFiles
from dledger.group import EntryView, RaftGroup, Role
from quorate.access.config import AccessMode
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.message import host_to_bytes
from quorate.runtime.env import Env
from quorate.runtime.logs import Logger

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.loop import NodeLoop
    from dledger.core.types import Entry
    from dledger.machine import LiveData

DispatchListener = Callable[[str, int, int, bytes], None]
RoleListener = Callable[[Role, int, str | None, bool], None]


def call_now(callback: Callable[[], None]) -> None:
    """Call `callback` at once. This is the default for the `when_registered` argument of `BrokerState`."""
    callback()


class BrokerState:
    """The broker's replicated state. Implements dledger.group.StateMachine. Use it only from the trio thread.

    `make_group` creates the Raft group that drives this state. `when_registered(callback)` must call `callback` once
    the name servers know all topics.
    """

    def __init__(
        self,
        env: Env,
        config: BrokerConfig,
        log: Logger,
        loop: NodeLoop,
        make_group: Callable[[BrokerState], RaftGroup],
        when_registered: Callable[[Callable[[], None]], None] = call_now,
    ) -> None:
        self.env = env
        self.config = config
        self.log = log
        self._loop = loop
        self.failures, self.turns, self.steps = loop.failures, loop.turns, loop.steps
        self._callback_boundary = loop.callback_boundary
        self.raft = raft = make_group(self)
        self.reader = MessageReader(raft, env.clock.monotonic, is_secured=config.access.mode is AccessMode.ENFORCE)
        self.store_host = host_to_bytes(*config.advertised)
        self.queues = QueueTable(
            env.files,
            config.data_dir,
            flush_bytes=config.queue_flush_bytes,
            file_units=config.queue_file_units,
            open_files=config.open_queue_files,
            log=raft,
        )
        self.index = KeyIndex(env.files, config.data_dir, segment_keys=config.index_segment_keys)
        self.dedup = DedupWindow(config.dedup_window_ms, config.dedup_keys, env.clock.monotonic)
        self.dedup_files = DedupFiles(env.files, config.data_dir)
        self.indexes = Indexes(self.queues, self.index, self.dedup, self.dedup_files)
        self.tables = ReplicatedTables(env, config, self.queues, self._propose_locks, log)
        self.topics = self.tables.topics
        self.groups = self.tables.groups
        self.offsets = self.tables.offsets
        self.locks = self.tables.locks
        self.delay = self.tables.delay
        self.transactions = self.tables.transactions
        self.timers = self.tables.timers
        self.facts = PropertyFacts()
        self.store_files = StoreFiles(env, config.data_dir)
        self.staging = Staging(self.queues, self.dedup, self.facts, self.store_host, raft.stamp_ms)
        self.checkpoints = Checkpoints(env, config, raft, self.tables, self.indexes, self.staging, log)
        self.broker_permission = config.broker_permission
        self.awaiting_commits: dict[str, Failure] = {}
        """For each topic with a postponed commit of a transaction, the response to a send, which would overtake it."""
        self.in_flight = PendingEntries()
        raft.count_staged(self.in_flight.index_bytes)
        self.proposer = Proposer(
            env.clock, raft, self.tables, self.staging, self.in_flight, self.discard, when_registered
        )
        self.log_reserve = LogReserve(raft, config.group, self.proposer.after_in_flight, self.in_flight.index_bytes)

        self.term = 0
        self.ready = False
        self.dedup_hits = 0

        self.changes = Changes()
        self.on_dispatch: list[DispatchListener] = []
        self.on_role: list[RoleListener] = []
        self.on_leading: list[Callable[[], None]] = []
        """Called once when this node has become a ready leader, before it stores a message."""
        self.on_loss: list[Callable[[int], Callable[[], None]]] = []
        """Called with the position of a trim that may delete needed messages. The result is called after the trim."""
        self.live: LiveData | None = None
        """What compaction asks. Without it, the log is only trimmed."""
        self.on_reset: list[Callable[[], None]] = []
        """Called when the tables have been emptied, before they are loaded again."""
        self.on_topics_changed = self.topics.on_changed
        self.on_groups_changed = self.groups.on_changed
        self.on_topic_outdated = self.topics.on_outdated
        """Callbacks that invalidate cached data about a topic.

        Each is called with the topic's name when the topic's configuration or the broker's permission changes.
        """
        self.on_topics_changed.append(self._warn_of_unread)
        self.on_topics_changed.append(self._forget_files)
        self.holds = Holds(self.tables, self.queues, raft, env.clock.monotonic)

    # ------------------------------------------------------------------------------------------------------ status

    @property
    def is_ready_leader(self) -> bool:
        return self.raft.is_ready_leader

    @property
    def applied_index(self) -> int:
        """The index of the last entry that was applied to the tables."""
        return self.tables.applied_index

    @property
    def runs(self) -> int:
        """How many times the tables have been loaded from a checkpoint or reset.

        Code that caches data from the tables must discard its cache when this number changes.
        """
        return self.checkpoints.runs

    @property
    def committed_position(self) -> int:
        return self.raft.committed_position

    def statistics(self) -> dict[str, int]:
        """Return counters since the node started, and the sizes of some tables."""
        return {
            "put_messages_total": self.tables.put_messages,
            "dedup_hits_total": self.dedup_hits,
            "dedup_keys": len(self.dedup),
            "topics": len(self.topics.committed),
            "groups": len(self.groups.committed),
            "applied_index": self.applied_index,
            "in_flight_entries": len(self.in_flight),
            "skipped_entries": self.tables.skipped_entries,
        }

    # ------------------------------------------------------------------------------------------ StateMachine: staging

    def stage(self, entry: EntryView) -> Staged:
        """Decode a log entry that is not committed yet, and record its changes as pending.

        Returns those changes, for a later `apply` or `discard`. Raises InvariantBroken if the entry contradicts the
        state.
        """
        data = entry.body
        staged = Staged(entry.body_position)
        staged.covered = entry.index <= self.checkpoints.covered_index
        self.in_flight.append(staged)
        end = self.staging.stage_records(staged, entry.count, data, staged.start)
        if end < len(data):
            self.tables.stage_logged(staged, entry, bytes(data[end:]))
        return staged

    def stage_committed(self, entries: list[Entry]) -> tuple[int, Staged]:
        """Stage the leading `entries` that hold only messages as if they were one. See `dledger.machine.Merging`."""
        first = EntryView(entries[0])
        staged = Staged(first.body_position)
        # The deduplication window must learn the exact index at which it starts.
        if first.index <= self.checkpoints.covered_index or (self.dedup.enabled and not self.dedup.current_start_index):
            return 0, staged
        taken = self.staging.stage_entries(staged, entries)
        if taken:
            self.in_flight.append(staged)
        return taken, staged

    # -------------------------------------------------------------------------------- StateMachine: apply and discard

    def apply(self, index: int, term: int, staged: Staged) -> None:
        """Apply a committed entry: update the consume queues, key index and tables, and call the entry's callbacks."""
        if self.in_flight.pop_oldest() is not staged:
            raise InvariantBroken(f"entry {index} is applied out of order")
        if staged.has_encoded_response and staged.count == len(staged.callbacks) == 1 and not self.in_flight:
            # A lone producer need not wait for the indexes: no request is served before this method has updated them.
            self._callback_boundary.call_each((staged.callbacks.pop(),), None)
            self._loop.flush_responses()
        tables = self.tables
        tables.applied_index = index
        self.changes.entry_applied(staged)
        if staged.count:
            self.dedup.entry_applied(index, staged.store_ms, staged.dedup_rows, staged.start, staged.begun_s)
        if staged.covered:
            self.checkpoints.apply_covered(index, term, staged)
            return
        listeners = self.on_dispatch
        queues = self.queues
        for queue, parts in staged.by_queue.items():
            units = b"".join(parts)
            queues.append(queue, units)
            assert queue.max_offset <= queue.next_offset, "a queue's committed end is beyond its pending end"
            for listener in listeners:
                listener(queue.topic, queue.queue_id, queue.max_offset, units)
        if staged.hashes:
            self.index.extend(staged.hashes, staged.positions, staged.store_ms)
        tables.put_messages += staged.count
        if staged.ops:
            tables.apply(staged, index, term)
        if staged.callbacks:
            callbacks, staged.callbacks = staged.callbacks, []
            self._callback_boundary.call_each(callbacks, None)

    def discard(self, staged: Staged) -> None:
        """Undo the pending effects of a truncated or rejected entry. Entries must be discarded newest first."""
        if self.in_flight.pop_newest() is not staged:
            raise InvariantBroken("an entry is discarded out of order")
        if staged.covered:
            raise InvariantBroken("an entry that the checkpoint of the tables covers is cut from the log")
        self.tables.discard(staged)
        for queue, parts in staged.by_queue.items():
            queue.next_offset -= sum(map(len, parts)) // UNIT_BYTES
        for key in staged.dedup_rows[::2]:
            self.dedup.forget(key, staged.start)
        self._fail(staged, TRUNCATED)

    def orphan(self, staged: Staged) -> None:
        """Report "outcome unknown" to the requests that are waiting for an uncommitted log entry.

        The entry's pending changes are kept, because the entry may still be committed.
        """
        staged.is_orphan = True
        self.dedup.late_before = staged.start + 1
        self._fail(staged, OUTCOME_UNKNOWN)

    def _fail(self, staged: Staged, failure: Failure) -> None:
        callbacks, staged.callbacks = staged.callbacks, []
        self._callback_boundary.call_each(callbacks, failure)

    def role_changed(self, role: Role, term: int, leader_id: str | None, ready: bool) -> None:
        self.term = term
        if ready and not self.ready:
            self.holds.note_needed(0)  # only the leader notes what pops take
            self.locks.leading()
            self._callback_boundary.call_each(self.on_leading)
        if not ready:
            self.offsets.drop_delta()
        self.ready = ready
        self.changes.announce()
        for listener in self.on_role:
            listener(role, term, leader_id, ready)

    def app_message(self, peer_id: str, payload: bytes) -> None:
        self._loop.peer_messages.received(peer_id, payload)

    def iteration_done(self) -> None:
        self._loop.end_iteration()
        self.tables.check_invariants()  # after the responses, and once for all entries
        if not self.raft.is_serving:
            self.queues.flush_due_now()

    def _warn_of_unread(self, topics: list[str]) -> None:
        """Log a warning for each topic that has messages in queues that consumers do not read.

        Consumers read only the first `read_queue_nums` queues. As in RocketMQ, messages in the other queues stay unread
        until that setting is raised.
        """
        if not self.raft.is_serving:
            return  # old entries are being replayed
        for config in filter(None, map(self.topics.get, topics)):
            used = self.queues.queues_of(config.topic_name)
            if closed := used[bisect_left(used, config.read_queue_nums) :]:
                self.steps.once(("unread", config.topic_name), self._count_unread(config, closed))

    def _count_unread(self, config: TopicConfig, closed: list[int]) -> Steps[None]:
        topic, unread = config.topic_name, 0
        for part, pause in in_parts(closed):
            yield from pause
            unread += sum(high - low for low, high in (self.queues.offsets_of(topic, at) for at in part))
        if unread:
            self.log.warning(
                "a topic has fewer read queues now, and messages beyond them: give it more until these are consumed",
                topic=topic,
                read_queues=config.read_queue_nums,
                messages=unread,
            )

    def _forget_files(self, topics: list[str]) -> None:
        """Request a checkpoint if one of `topics` was deleted.

        The last checkpoint still lists the deleted topic's queue files. A restart from that checkpoint would find the
        files missing, and would rebuild all queues from the log.
        """
        if any(self.topics.get(topic) is None for topic in topics):
            self.checkpoint_soon()

    def _propose_locks(self, rows: list[LockRow], done: Done) -> None:
        self.proposer.propose_op(("locks", rows), done)

    # ---------------------------------------------------------------------------------- start, stop and retention

    def restore(self, checkpoint: bytes | None, *, first_index: int = 1, first_position: int = 0) -> int:
        """Load the tables from a checkpoint, and return the entry index from which to replay the log.

        The ConsumeQueue and key index files are truncated to their state at the checkpoint. If they are incomplete,
        they are rebuilt from the log. This method may be called again while this node's Raft instance is stopped.

        Raises LogDamaged if entries are missing between the checkpoint and the log, and InvariantBroken if the
        checkpoint contradicts the log.
        """
        replay_from, is_rebuilding = self.restore_compacted(
            checkpoint, first_index=first_index, first_position=first_position
        )
        if is_rebuilding:
            self.show_retained(None)
        return replay_from

    def restore_compacted(self, checkpoint: bytes | None, *, first_index: int, first_position: int) -> tuple[int, bool]:
        """Like `restore`. Also return whether the indexes are being rebuilt, which begins with `show_retained`."""
        self._reset()
        self.store_files.opened()
        replay_from = self.checkpoints.restore(checkpoint, first_index)
        self.holds.reload()
        self.trim(first_position)
        return replay_from, self.checkpoints.is_rebuilding

    def show_retained(self, data: bytes | None) -> None:
        self.checkpoints.show_retained(data)

    def check_open(self) -> Failure | None:
        """Reject a new message or subscription if a finished drain has closed the Raft group. It would be lost."""
        if not self.topics.is_closed:
            return None
        name = self.config.broker_name
        text = f"Raft group {name} is drained: use another one, or run `quorate raft drain {name} --undo`"
        return Failure(ErrorCode.FORBIDDEN, text)

    def change_permission(self, permission: int) -> None:
        """Set whether the broker allows reads and writes, and invalidate every cached topic."""
        self.broker_permission = permission
        self.topics.invalidate_all()

    def _reset(self) -> None:
        self.topics.invalidate_all()
        self.in_flight.clear()
        self.checkpoints.reset()
        self.staging.last_store_ms = 0
        self.indexes.forget()
        self.tables.clear()
        self._callback_boundary.call_each(self.on_reset)
        self.changes.announce()

    def stopped(self) -> None:
        """Called when the Raft group stops running. The tables keep their contents until the next `restore`."""
        self.role_changed(Role.FOLLOWER, self.term, None, False)
        self.iteration_done()
        self.in_flight.clear()

    def trim(self, first_position: int) -> None:
        """Make the messages before log position `first_position` unreadable, because retention is deleting them."""
        is_further = self.raft.is_serving and first_position > self.queues.trimmed_to
        is_loss = is_further and first_position > self.trim_floor()
        counts = [listener(first_position) for listener in self.on_loss] if is_loss else []
        if is_further and self.raft.has_trimmed_alone:
            self.checkpoints.lone_trim = first_position
        self.indexes.trim(first_position)
        self._callback_boundary.call_each(counts)

    def is_hidden(self, record: Record) -> bool:
        """Return whether a stored message lies below its queue's floor, and is not pinned."""
        return self.queues.is_hidden(record.topic.decode(errors="replace"), record.queue_id, record.queue_offset)

    def trim_floor(self) -> int:
        """Return the log position of the oldest message that no trim may delete, unless it is forced."""
        return self.holds.floor()

    def reappend_before(self, position: int) -> None:
        """Copy nothing. A message keeps its position, and compaction frees the space around it."""

    def store_time_ms(self, entry: EntryView) -> int | None:
        """Return the store time of the entry's first record, or None if it has no records."""
        return store_timestamp_of(entry.body[:STORE_TIMESTAMP_END]) if entry.count else None

    def checkpoint_soon(self) -> None:
        self.checkpoints.soon()

    # --------------------------------------------------------------------------------------- checkpoints and close

    async def checkpoint(self) -> None:
        """Save the tables and indexes to disk, so that a restart replays only later log entries. Raises OSError."""
        await self.checkpoints.save()

    async def close(self) -> None:
        """Flush and close the files, and remove the `abort` file to record a clean shutdown.

        Call this after the Raft group has stopped. It takes no checkpoint: the final one must be taken while the group
        still runs.
        """
        self.queues.flush()
        self.queues.close()
        self.store_files.closed()
