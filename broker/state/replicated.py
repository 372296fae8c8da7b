"""Holds all of a node's replicated tables, dispatches log operations to them, and snapshots them for checkpoints.

An operation is a list of its name and its arguments. Operations are stored as CBOR at the end of a log entry. Each
table declares which operations it handles. To add a table, register it in `ReplicatedTables`.

If applying a committed operation crashes one node, it crashes every member, on every start. The error message therefore
names the entry, so that an operator can skip it with `quorate raft skip-entry`. A skipped entry keeps its messages, but
its operations have no effect.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final

import cbor2
import msgspec

from broker.errors import InvariantBroken, StartupError
from broker.state.claims import Claims
from broker.state.departures import Departures
from broker.state.fences import TopicFences
from broker.state.floors import KeepNeeded, Pins, TopicFloors
from broker.state.groups import GroupTable
from broker.state.known_subscribers import KnownRaftGroups, KnownSubscribers, UnpolledTopics
from broker.state.locks import ProposeLocks, QueueLocks
from broker.state.offsets import OffsetTable
from broker.state.open_starts import OpenStarts
from broker.state.origins import first_position, is_resent, origin_of
from broker.state.pop_batches import PopTable
from broker.state.pop_leases import PopLeases
from broker.state.pop_order import PopOrder
from broker.state.request_modes import RequestModes
from broker.state.resets import ResetIds, UnseenResets
from broker.state.retry_limits import PopRetryLimits, PopUsers
from broker.state.table import Cleanup, Operation, ReplicatedTable, materialized, nothing
from broker.state.task_readers import TaskReaders
from broker.state.timers import DelayProgress, TimerTable
from broker.state.topics import TopicTable, owner_of, retry_topic
from broker.state.transactions import TransactionTable
from broker.state.windows import WindowTable
from broker.steps import PART_ROWS
from broker.storage.records import Record, find_property
from quorate.remoting.pop_info import normal_topic
from quorate.runtime.env import Files

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from broker.state.staging import Staged
    from broker.storage.consume_queue import QueueTable
    from dledger.machine import EntryView
    from quorate.runtime.env import Env
    from quorate.runtime.logs import Logger


RESERVED_NAMES: Final = frozenset(
    {"version", "index", "position", "queues", "key_index", "last_store_ms", "put_messages", "dedup"}
    | {"queue_tails", "queue_starts", "queue_checksums", "queues_trimmed_to", "lone_trim"}
)
"""Top-level keys that a checkpoint uses for other data. No table may have one of these names."""
SKIPPED_FILE: Final = "skipped-entries"
"""Name of the file that lists the log entries that an operator chose to skip, one "index term" per line.

The term is included because a new leader can write a different entry at the same index.
"""


class ReplicatedTables:
    """All replicated tables of a node, such as topics, consumer groups and offsets.

    They change only through log entries (`stage`, `apply` and `discard`), so they are the same on all nodes.
    """

    def __init__(
        self, env: Env, config: BrokerConfig, queues: QueueTable, propose_locks: ProposeLocks, log: Logger
    ) -> None:
        self._files = env.files
        self._wall_ms = env.clock.wall_ms
        self._log_dir = config.group.data_dir
        self._log = log
        self._tables: dict[str, ReplicatedTable] = {}
        """The tables by their names in a checkpoint, in checkpoint order."""
        self.cleanup = Cleanup()
        self._queue_operations = _queue_operations(queues, self.cleanup)
        """Handlers of the log operations that affect ConsumeQueues, such as deleting a topic.

        They are kept separately because they must also be replayed when lost queue files are rebuilt from the log.
        """
        self._operations = {name: [operation] for name, operation in self._queue_operations.items()}
        self._with_runs: set[str] = set()
        self._timestamped: set[str] = set()

        self.config = config
        self.topics = self.add("topics", TopicTable(config))
        self.groups = self.add("groups", GroupTable(config))
        self.offsets = OffsetTable(self.groups.committed, self.topics.width_of)
        self.topics.on_changed.append(self.offsets.update_capacity)
        self.moves = self.add("moves", self.offsets.moves)  # it must apply a move before the offsets do
        self.add("offsets", self.offsets)
        self.add("former_offsets", self.offsets.former)
        lease_s = config.lock_lease_ms / 1000
        self.locks = self.add("locks", QueueLocks(propose_locks, env.clock.monotonic, lease_s, self.cleanup))
        self.delay = self.add("delay", DelayProgress())
        self._is_checked = True
        leases = PopLeases(self.cleanup)
        self.pop_users = PopUsers()
        self.pop = self.add("pop", PopTable(self.offsets, env.clock.monotonic, leases, self.pop_users.get))
        self.pop_order = self.add("pop_order", PopOrder(self.offsets, env.clock.monotonic, leases))
        self.request_modes = self.add("request_modes", RequestModes())
        self.transactions = self.add("transactions", TransactionTable())
        self.timers = self.add("timers", TimerTable())
        self.pop_retry_limits = self.add("pop_retry_limits", PopRetryLimits())
        self.claims = self.add("claims", Claims())
        self.origin_of = partial(origin_of, self.offsets, self.claims)
        self.fences = self.add("fences", TopicFences("topic_fence", self.topics.committed))
        self.pop_leases = self.add("pop_leases", leases)
        self.pins = self.add("pins", Pins(queues))
        self.keep_needed = self.add("keep_needed", KeepNeeded())
        self.floors = self.add("floors", TopicFloors(queues))
        self.purges = self.add("purges", TopicFences("topic_purge", self.topics.committed))
        self.known = self.add("known_subscribers", KnownSubscribers(self.topics))
        self.departures = self.add("departures", Departures(self.offsets.remove_group, self.pop.remove_group))
        self.windows = self.add("windows", WindowTable(self.moves, env.clock.monotonic, self.cleanup))
        task_readers = TaskReaders(self.groups, self.offsets, self.pop_order, self.windows, self.cleanup)
        self.task_readers = self.add("task_readers", task_readers)
        self.raft_groups = self.add("raft_groups", KnownRaftGroups())
        self.gained = self.add("gained_topics", UnpolledTopics("topic_gained", "subscribers_known"))
        """The topics that have been empty since the last complete poll, and may be read elsewhere."""
        self.inheriting = self.add("inheriting_topics", UnpolledTopics("topic_inherits", "attributes_known"))
        """The topics that were created without a hold, and take the one that they have in another Raft group."""
        self.unconfirmed = self.add("unconfirmed", UnpolledTopics("retention_unconfirmed", "retention_confirmed"))
        """The topics whose hold or limits may be different in another Raft group."""
        self.purged_before = self.add("purged_before", TopicFences("topic_purge_before", self.topics.committed))
        self.unseen_resets = self.add("unseen_resets", UnseenResets())
        self.interrupted_pops = self.add("interrupted_pops", self.pop_order.interrupted)
        self.reset_ids = self.add("reset_ids", ResetIds())
        self.open_starts = self.add("open_starts", OpenStarts())
        self.add("pop_users", self.pop_users)

        self.applied_index = 0
        """Index of the last entry that was applied to the tables."""
        self.put_messages = 0
        """Total number of messages in all entries up to `applied_index`."""
        self.operation_bytes = 0
        """Total bytes of table operations added to the log since the last checkpoint."""
        self._skipped: dict[int, int] = {}
        """The log entries that an operator chose to skip, as {index: term}."""
        self.skipped_entries = 0

    def add[T: ReplicatedTable](self, name: str, table: T) -> T:
        """Register a table, so that it receives log operations and is saved in checkpoints under `name`.

        Raises ValueError if the name is already in use.
        """
        if name in self._tables or name in RESERVED_NAMES:
            raise ValueError(f"a checkpoint already has something called {name!r}")
        self._tables[name] = table
        for kind, operation in table.operations().items():
            self._operations.setdefault(kind, []).append(operation)
            if operation.apply_run is not nothing:
                self._with_runs.add(kind)
            if operation.has_timestamp:
                self._timestamped.add(kind)
        return table

    def turn_of(self, group: str) -> str:
        """Return whose turn the background work for a consumer group takes: its user's if known, or else its own."""
        return self.pop.shares.user_of(group) or self.pop_users.get(group) or group

    def is_dropped(self, topic: bytes, record: Record) -> bool:
        """Return whether a message in `topic`, or on its way there, precedes a deletion or a purge."""
        return self.is_deleted(topic, record.properties, record.physical_offset) or self.is_purged(topic, record)

    def is_purged(self, topic: bytes, record: Record) -> bool:
        """Return whether a message precedes a purge of `topic`, or is a retry of one from before its origin's purge."""
        _group, origin = self._retry_of(topic, record.properties)
        is_purged_retry = self.purges.is_fenced(origin.encode(), first_position(record)) and not is_resent(record)
        return is_purged_retry or self.purges.is_fenced(topic, record.physical_offset)

    def is_deleted(self, topic: bytes, properties: bytes, position: int) -> bool:
        """Return whether the message at a log position precedes a deletion of `topic`, or as a retry of its origin.

        This takes the copy's own position. A retry that has outlasted a deletion may belong to another Raft group.
        """
        is_own = self.fences.is_fenced(topic, position)
        return is_own or self.is_origin_deleted(*self._retry_of(topic, properties), position)

    def is_origin_deleted(self, group: str, origin: str, position: int) -> bool:
        """Return whether the origin of a group's retry was deleted after a position, and no claim spares the retry."""
        return self.fences.is_fenced(origin.encode(), position) and not self.claims.spares(group, origin, position)

    def _retry_of(self, topic: bytes, properties: bytes) -> tuple[str, str]:
        """Return the group and the original topic of a retry. Each is "" if the message has none."""
        name = topic.decode(errors="replace")
        if (group := owner_of(name)) is None:
            return "", ""
        if name != retry_topic(group):
            return group, normal_topic(group, name)
        named = (find_property(properties, b"RETRY_TOPIC\x01") or b"").decode(errors="replace")
        return group, self.origin_of(group, named)

    # ------------------------------------------------------------------------------------------------------ operations

    def to_log(self, op: tuple[Any, ...]) -> list[Any]:
        """Convert a table update, given as (operation name, *arguments), to the plain values that the log stores."""
        plain = [_to_plain(part) if isinstance(part, msgspec.Struct) else part for part in op]
        if op[0] in self._timestamped:
            plain.append(self._wall_ms())
        return plain

    def stage(self, staged: Staged, ops: list[list[Any]]) -> None:
        """Record table updates as pending (uncommitted). Each is a list of an operation name and its arguments.

        Raises InvariantBroken if a name is unknown.
        """
        for op in ops:
            operations = self._operations.get(op[0])
            if operations is None:
                raise InvariantBroken(f"operation {op[0]!r} is not known: the log is of a newer version")
            for operation in operations:
                operation.stage(*op[1:])
            staged.ops.append(op)

    def stage_logged(self, staged: Staged, entry: EntryView, tail: bytes) -> None:
        """Decode the table operations in `tail`, the CBOR part of a log entry, and record them as pending.

        Raises InvariantBroken, whose message tells the operator how to skip the entry.
        """
        if self._skipped.get(entry.index) == entry.term:
            self.skipped_entries += 1
            self._log.warning("operations of an entry are skipped", entry=entry.index, term=entry.term)
            return
        try:
            ops = cbor2.loads(tail)
            if staged.covered:
                self._stage_covered(staged, ops)
            else:
                self.operation_bytes += len(tail)
                self.stage(staged, ops)
        except Exception as error:
            raise apply_error(self._log_dir, entry.index, error) from error

    def _stage_covered(self, staged: Staged, ops: list[list[Any]]) -> None:
        for op in ops:
            if op[0] in self._queue_operations:
                self._queue_operations[op[0]].stage(*op[1:])
                staged.ops.append(op)

    def apply(self, staged: Staged, index: int, term: int) -> None:
        """Apply the table operations of a committed log entry.

        Raises OSError. Raises InvariantBroken if an operation fails, with a message that tells the operator how to skip
        the entry.
        """
        try:
            for at, op in enumerate(staged.ops):
                operations = self._operations[op[0]]
                if op[0] in self._with_runs and not (at and staged.ops[at - 1][0] == op[0]):
                    self._apply_run(staged.ops[at:], term)
                for operation in operations:
                    operation.apply(term, *op[1:])
                for operation in operations:
                    if operation.applied is not nothing:
                        operation.applied(*op[1:])
        except OSError:
            raise  # a local disk error, which other nodes need not have
        except Exception as error:
            raise apply_error(self._log_dir, index, error) from error
        self._is_checked = False

    def check_invariants(self) -> None:
        """Check the tables' own bookkeeping, never the log's contents, which every node must be able to apply."""
        if self._is_checked:
            return
        self._is_checked = True
        self.pop.check_invariants()
        self.pop_leases.check_invariants()
        self.transactions.check_invariants()

    def _apply_run(self, ops: list[Any], term: int) -> None:
        kind = ops[0][0]
        run = [op[1:] for op in takewhile(lambda op: op[0] == kind, ops)]
        for operation in self._operations[kind]:
            operation.apply_run(term, run)

    def apply_covered(self, staged: Staged, term: int) -> None:
        """Replay a log entry's operations on the ConsumeQueues only, while rebuilding lost queue files.

        The other tables are left alone, because they were restored from a checkpoint that already includes this entry.
        """
        for name, *arguments in staged.ops:
            self._queue_operations[name].apply(term, *arguments)

    def discard(self, staged: Staged) -> None:
        """Undo the pending changes of a truncated or rejected entry. Must be called for the newest entry first."""
        for name, *arguments in reversed(staged.ops):
            for operation in self._operations[name]:
                operation.discard(*arguments)

    # ----------------------------------------------------------------------------------------------------- checkpoints

    def snapshot(self) -> dict[str, Any]:
        """Return a snapshot of every table as plain values, keyed by its name in a checkpoint."""
        return dict(materialized(self.lazy_snapshot()))

    def lazy_snapshot(self) -> dict[str, Any]:
        """Like `snapshot`, but the large tables are `LazyRows`, which can be read only once."""
        return {name: table.snapshot() for name, table in self._tables.items()}

    def restore(self, snapshot: Mapping[str, Any]) -> None:
        """Restore the tables from a checkpoint. Tables that it lacks start empty.

        Raises LookupError, TypeError, ValueError or MsgspecError if a table has an unexpected format.
        """
        # The deadlines of the pops need their users.
        for name, table in ({"pop_users": self.pop_users} | self._tables).items():
            table.restore(snapshot.get(name))

    def clear(self) -> None:
        """Reset the tables to their state before the first entry, for replaying the log. Raises OSError."""
        self.restore({})
        self.applied_index = 0
        self.put_messages = 0
        self.operation_bytes = 0
        self._skipped = read_skipped(self._files, self._log_dir)
        self.skipped_entries = 0


def _queue_operations(queues: QueueTable, cleanup: Cleanup) -> dict[str, Operation]:
    return {
        "topic_del": Operation(
            stage=lambda name, _wall_ms: queues.stage_delete(name.encode()),
            apply=lambda _term, name, _wall_ms: cleanup.free(queues.apply_delete(name), PART_ROWS, queues.release),
            discard=lambda _name, _wall_ms: queues.discard_delete(),
        )
    }


def _to_plain(config: msgspec.Struct) -> Any:
    """Convert a struct, such as a topic's configuration, to a dict that can be stored in the log.

    The dict is also converted back as a check, so that a value that cannot be decoded never enters the log.
    """
    plain = msgspec.to_builtins(config)
    msgspec.convert(plain, type(config))
    return plain


def read_skipped(files: Files, log_dir: str) -> dict[int, int]:
    """Return the log entries that an operator marked with `quorate raft skip-entry`, as {index: term}.

    Raises StartupError if the file that lists them is malformed.
    """
    path = f"{log_dir}/{SKIPPED_FILE}"
    if not files.exists(path):
        return {}
    rows = [line.split() for line in files.read_bytes(path).decode("ascii", "replace").splitlines()]
    if any(len(row) != 2 or not (row[0] + row[1]).isdecimal() for row in rows):
        raise StartupError(f"{path} has lines that `quorate raft skip-entry` did not write; correct or remove it")
    return {int(index): int(term) for index, term in rows}


def skip_entry(files: Files, log_dir: str, index: int, term: int) -> None:
    """Add a log entry to the on-disk list of entries whose table operations the node skips.

    This takes effect when the node next starts. Raises OSError, or StartupError if the existing list is malformed.
    """
    skipped = {**read_skipped(files, log_dir), index: term}
    text = "".join(f"{at} {of_term}\n" for at, of_term in sorted(skipped.items()))
    files.write_atomic(f"{log_dir}/{SKIPPED_FILE}", text.encode())


def apply_error(log_dir: str, index: int, error: Exception) -> InvariantBroken:
    """Build the fatal error for a log entry that cannot be applied. Its text gives the command to skip the entry."""
    reason = str(error) if isinstance(error, InvariantBroken) else f"{type(error).__name__}: {error}"
    return InvariantBroken(
        f"the operations of entry {index} cannot be applied ({reason}); start the version that wrote them, or have all "
        f"nodes of the group go on without them: `quorate raft skip-entry {shlex.quote(log_dir)} {index}`"
    )
