"""The broker's interface to a Raft group: append messages, read the committed log, and change the membership.

    group = RaftGroup(env, config, machine, log)
    await nursery.start(group.run)

`lifecycle.py` implements `run`. While the log is being served, most calls are delegated to a `Driver`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import trio
from attrs import evolve

from dledger.config import Address, GroupConfig
from dledger.core.membership import AddLearner, Change, Members, Promote, Remove, encode_members
from dledger.core.types import Role
from dledger.driver.batch import Capacity, OpenBatch
from dledger.driver.driver import Driver
from dledger.driver.reads import Done
from dledger.errors import LedgerError, LogDamaged, NotLeader, Overloaded, TooLarge
from dledger.lifecycle import LifeCycle
from dledger.machine import EntryView, GroupStatistics, StateMachine
from dledger.store.checkpoint import write_checkpoint
from dledger.store.manifest import Manifest
from dledger.store.retained import Range
from dledger.transport.peers import Refused
from quorate.runtime.boundaries import Boundaries
from quorate.runtime.env import Env, Listener
from quorate.runtime.logs import Logger

__all__ = [
    "AddLearner",
    "EntryView",
    "GroupStatistics",
    "Members",
    "NotLeader",
    "Overloaded",
    "Promote",
    "RaftGroup",
    "Remove",
    "Role",
    "StateMachine",
    "TooLarge",
]

HOT_BYTES_MIN = 64 * 1024 * 1024
HOT_MEMORY_SHARE = 16
"""The newest `memory size / HOT_MEMORY_SHARE` bytes of the log are assumed to be in the page cache."""
TRANSFER_SECONDS_MAX = 10.0
SUCCESSOR_SECONDS_MAX = 2.0
SUCCESSOR_POLL_SECONDS = 0.01
"""Polling interval while waiting for the new leader's first message after a leadership transfer."""
CHECKPOINT_POLL_SECONDS = 0.01
LATE = "late"


class RaftGroup:
    """This node as a member of a Raft group. The broker uses it to append to the log and to read from it.

    Call its methods on the trio thread. They do not wait for the disk, except that `read` and `read_parts` may if the
    data is not cached. `save_checkpoint` always blocks, and must be called in a worker thread.
    """

    def __init__(
        self,
        env: Env,
        config: GroupConfig,
        machine: StateMachine,
        log: Logger,
        *,
        listener: Listener | None = None,
        boundaries: Boundaries | None = None,
    ) -> None:
        """If `listener` is given, the node accepts peers on it instead of binding the configured address (for tests and
        socket activation)."""
        self.config = config
        self.machine = machine
        self.node_id = config.node_id
        self._env = env
        self._hot_bytes = max(HOT_BYTES_MIN, env.ids.memory_bytes // HOT_MEMORY_SHARE)
        self._batch = OpenBatch()
        self._driver: Driver | None = None
        """The driver that runs the Raft core, or None during recovery and repair."""
        self._checkpoints_in_progress = 0
        self._empty_waits_for = ""
        self._life = LifeCycle(
            env,
            config,
            machine,
            log.bind(group=config.group, node=config.node_id),
            self._batch,
            boundaries=boundaries,
            listener=listener,
            serving=self._serve_through,
            before_reopen=self._checkpoint_written,
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Recover and replay the log, listen for peers, and participate in the group until `stop_gracefully` is called.

        Reports `started()` once the log is recovered and the node listens. Raises LedgerError, Locked or OSError, with
        a one-sentence message, if the node cannot or must not serve.
        """
        await self._life.run(task_status)

    async def stop_gracefully(self) -> None:
        """Sync the log, record a clean shutdown, and make `run` return. Does not transfer leadership."""
        await self._life.stop()

    def _serve_through(self, driver: Driver | None) -> None:
        self._driver = driver

    def set_new_log_rule(self, *, may_begin: bool, waits_for: str) -> None:
        """Change the setting `may_begin_log`. `statistics` reports `waits_for` as long as `waits_for_log` is true."""
        self._life.may_begin_log = may_begin
        self._empty_waits_for = waits_for
        if self._driver is not None:
            self._driver.core.may_begin_log = may_begin

    @property
    def waits_for_log(self) -> bool:
        """Whether this node is recovering with an empty log, and knows no leader."""
        core = None if self._driver is None else self._driver.core
        return core is not None and core.recovering and not core.last_index and core.leader is None

    @property
    def group_uuid(self) -> str:
        """The group's UUID as 32 hex digits. The value is final once `run` has finished starting up."""
        return self._life.group_uuid

    @property
    def state(self) -> str:
        """The node's phase: "recovering" (reading the log from disk), "repairing" (fetching damaged entries),
        "installing" (fetching a peer's segments) or "serving"."""
        return self._life.state

    @property
    def counters(self) -> Mapping[str, int]:
        """Counts of events, such as log reopens and repairs, since the process started. `statistics` returns these
        counts plus those of the running Raft driver."""
        return self._life.counters

    @property
    def role(self) -> Role:
        return self._driver.role if self._driver is not None else Role.FOLLOWER

    @property
    def term(self) -> int:
        return self._driver.term if self._driver is not None else 0

    @property
    def leader_id(self) -> str | None:
        return self._driver.leader_id if self._driver is not None else None

    @property
    def is_ready_leader(self) -> bool:
        """Whether this node is the leader and has applied the no-op entry that begins its term, so that its state is up
        to date. False during a leadership transfer."""
        driver = self._driver
        return driver is not None and driver.is_ready and driver.batch.leading

    @property
    def takes_requests(self) -> bool:
        """Like `is_ready_leader`, but False as soon as a leadership transfer waits for a `before_transfer`."""
        driver = self._driver
        return driver is not None and driver.is_ready and driver.batch.leading and not driver.leadership.delayed_until

    @property
    def is_serving(self) -> bool:
        """Whether the log has been replayed and the node participates in the group. False while the log is being
        repaired or replaced by a peer's segments."""
        return self._driver is not None

    @property
    def first_position(self) -> int:
        """The position before which nothing can be read."""
        return self._driver.store.begin_position if self._driver is not None else 0

    @property
    def log_position(self) -> int:
        """The position of the first segment. Before it, only live ranges can be read, and no read may span a gap."""
        return self._driver.store.first_position if self._driver is not None else 0

    @property
    def proposed_trim_position(self) -> int:
        """The position of the furthest trim that this leader has proposed and not applied yet, or 0."""
        return max(self._driver.proposed_trims, default=0) if self._driver is not None else 0

    @property
    def agreed_trim_position(self) -> int:
        """The position up to which the applied TRIM entries have trimmed. This node's own log may begin later."""
        driver = self._driver
        return driver.trimmed_at(driver.store.last_index) if driver is not None else 0

    @property
    def committed_position(self) -> int:
        """The log position where the applied entries end. Reads cannot go beyond it."""
        return self._driver.applier.committed_position if self._driver is not None else 0

    @property
    def end_position(self) -> int:
        """The end of the log, including uncommitted entries."""
        return self._driver.store.position_end if self._driver is not None else 0

    def awaits_sync(self, index: int) -> bool:
        """Return whether entries up to `index` are written but not synced. Those that a full disk rejects are not."""
        store = None if self._driver is None else self._driver.store
        return store is not None and store.durable_index < min(index, store.written_index)

    def stored_from(self, position: int) -> int:
        """Return the bytes that this node stores from `position` on. A retained file counts as a whole."""
        retained = 0 if self._driver is None else self._driver.store.retained.bytes_from(position)
        return retained + max(0, self.end_position - max(position, self.log_position))

    def statistics(self) -> GroupStatistics:
        """Return a snapshot of the group's status. Costs a few microseconds per peer. All values are zero before
        `run`."""
        driver, life = self._driver, self._life
        now = GroupStatistics(node_id=self.node_id, flush=self.config.flush)
        if driver is not None:
            try:
                now = _statistics_of(driver, self.config, self._env.clock.monotonic())
            except LogDamaged as error:
                driver.damaged(error)  # the group repairs itself; the caller must not fail because of it
        counters = dict(life.counters)  # totals of earlier drivers
        for name, count in now.counters.items():
            counters[name] = counters.get(name, 0) + count
        return evolve(
            now,
            state=life.state,
            waits_for=self._empty_waits_for if self.waits_for_log else life.waits_for,
            damaged=life.phase.damaged if life.phase is not None else (),
            power_lost_index=life.power_lost_index,
            flush_interval_ms=self.config.flush_interval_ms,
            counters=counters,
        )

    # The open batch is used only on the leader, between two awaits.

    def reserve(self, record_bytes: int, is_copy: bool = False) -> int:
        """Reserve space for records in the next log entry, and return their position. Add them before any await.

        Raises NotLeader, Overloaded (nothing was logged) or TooLarge. A nearly full disk accepts only an `is_copy`.
        """
        return self._batch.reserve(record_bytes, is_copy)

    def reserve_in_small_entry(self, record_bytes: int, is_copy: bool = False) -> int:
        """Like `reserve`, for a record that will be read without its neighbours, since `is_intact` verifies those."""
        return self._batch.reserve_in_small_entry(record_bytes, is_copy)

    def count_staged(self, nbytes: Callable[[], int]) -> None:
        """Count what uncommitted entries cost the state machine towards `GroupConfig.uncommitted_bytes_max`."""
        self._batch.staged_bytes = nbytes

    @property
    def is_overloaded(self) -> bool:
        """Whether records are rejected as backpressure, unless they use the reserve."""
        return self._batch.overload(may_use_reserve=False) is not None

    @contextmanager
    def using_reserve(self) -> Iterator[None]:
        """Let the records that are added in this block, which must not await, use `GroupConfig.has_reserve`."""
        self._batch.uses_reserve = True
        try:
            yield
        finally:
            self._batch.uses_reserve = False

    def add_record(self, record: bytes) -> None:
        self._batch.add_record(record)

    def add_records(self, records: Sequence[bytes]) -> None:
        self._batch.add_records(records)

    def packed_capacity(self, first_bytes: int) -> Capacity:
        """Return the free space in the next log entry, which is at least `first_bytes`. Raises like `reserve`."""
        return self._batch.packed_capacity(first_bytes)

    def add_packed(self, records: bytes, count: int) -> None:
        """Add `count` concatenated records, which must fit what `packed_capacity` returned."""
        self._batch.add_packed(records, count)

    def staged_of_open_batch(self) -> Any | None:
        """Return the state machine's uncommitted changes for the log entry that is being built, or None if
        `set_open_staged` has attached none.

        Call this after `reserve`, because `reserve` may start a new entry.
        """
        return self._batch.staged

    def set_open_staged(self, staged: Any) -> None:
        """Attach the state machine's uncommitted changes, `staged`, to the log entry that is being built.

        The state machine gets them back in `apply` if the entry commits, in `discard` if it is dropped, and in `orphan`
        if its outcome is unknown.
        """
        self._batch.staged = staged

    def seal(self) -> None:
        """Turn the current batch of proposals into a log entry now, instead of waiting for the Raft driver to do so."""
        self._batch.seal()

    def propose(self, *, records: Sequence[bytes] = (), ops: bytes = b"", staged: Any) -> int:
        """Propose a log entry, and return its index. Raises the same errors as `reserve`.

        The entry holds encoded messages (`records`) and encoded metadata updates (`ops`). `staged` holds the changes
        that the state machine will apply when the entry commits.

        An encoded message includes its own log position, so get that from `position_for` first. Do not await between
        the two calls.
        """
        return self._batch.propose(records, ops, staged)

    def position_for(self, total_bytes: int) -> int:
        """Return the physical offset at which the next `propose` call will store its `total_bytes` of data.

        Any pending batch of proposals first becomes a separate log entry. Raises the same errors as `reserve`.
        """
        return self._batch.position_for(total_bytes)

    def call_before_append(self, callback: Callable[[], object]) -> None:
        """Call `callback` whenever the leader is about to append its proposals to the log.

        What it proposes shares their write, their sync and their round of replication.
        """
        self._batch.before_append = callback

    def schedule_iteration(self) -> None:
        if self._driver is not None:
            self._driver.schedule_iteration()

    def schedule_round(self) -> None:
        """Like `schedule_iteration`, for work that only makes proposals, and so need not run before the next commit."""
        if self._driver is not None and not self._driver.leadership.waits_for_commit():
            self._driver.schedule_iteration()

    def expect_request(self) -> None:
        """Note that a client is about to send a request whose operations must not wait for more records."""
        if self._driver is not None:
            self._driver.leadership.pacer.expect_request()

    def defer_iteration(self) -> None:
        """Let proposals accumulate without waking the Raft driver's task. This saves a task switch.

        Call this before handling a batch of requests. Call `iterate_now_if_idle` after the batch, with no await in
        between.
        """
        if self._driver is not None:
            self._driver.defer_iteration()

    def iterate_now_if_idle(self) -> None:
        """Replicate the pending proposals at once if all earlier entries are committed. Otherwise, the Raft driver's
        task replicates them later.

        Call this after handling a batch of requests. An idle group then adds no delay, while a busy one batches many
        proposals into one entry. The state machine's callbacks may run before this method returns.
        """
        if self._driver is not None:
            self._driver.iterate_now_if_idle()

    # Reading. Only applied entries can be read.

    def read(self, physical_offset: int, nbytes: int) -> memoryview | None:
        """Return `nbytes` of the log at `physical_offset`. Returns None if the range has been deleted, is not yet
        committed and applied, or spans two segment files."""
        driver = self._driver
        if driver is None or physical_offset < 0 or physical_offset + nbytes > driver.applier.committed_position:
            return None
        try:
            return driver.store.read(physical_offset, nbytes)
        except LogDamaged as error:
            driver.damaged(error)  # the group repairs itself; the caller must not fail because of it
            return None

    def is_intact(self, positions: Iterable[int]) -> bool:
        """Return whether the entries at `positions` still match their checksums. If not, the log is repaired."""
        if (driver := self._driver) is None:
            return False
        try:
            driver.store.recheck(positions, min(driver.applier.applied_index, driver.store.written_index))
        except LogDamaged as error:
            driver.damaged(error)
            return False
        return True

    def start_around(self, position: int) -> int | None:
        """Return where the entry's body or the retained range around a position begins, if `read` has found it."""
        if (driver := self._driver) is None:
            return None
        try:
            return driver.store.start_around(position, min(driver.applier.applied_index, driver.store.written_index))
        except LogDamaged as error:
            driver.damaged(error)
            return None

    def read_parts(self, parts: Sequence[tuple[int, int]], nbytes: int) -> bytes | None:
        """Like `read`, but concatenate several (position, size) ranges, given in ascending order. `nbytes` is their
        total size."""
        driver = self._driver
        if driver is None or parts[0][0] < 0 or sum(parts[-1]) > driver.applier.committed_position:
            return None
        try:
            return driver.store.read_parts(parts, nbytes)
        except LogDamaged as error:
            driver.damaged(error)
            return None

    def view(self, physical_offset: int, nbytes: int, *, can_verify: bool) -> tuple[memoryview, int] | None:
        """Return a memory map that contains the given range of the log, and the log position of the map's first byte.

        Pass the map only to system calls: if Python code read it, a disk error would kill the process with SIGBUS.

        Returns None if the range cannot be read (see `read`), if the file cannot be mapped, or if the range's checksums
        have not been verified yet. With `can_verify`, this call verifies the checksums itself if the range is short.
        """
        driver = self._driver
        if driver is None or physical_offset < 0 or physical_offset + nbytes > driver.applier.committed_position:
            return None
        try:
            return driver.store.view(physical_offset, nbytes, can_verify=can_verify)
        except LogDamaged as error:
            driver.damaged(error)
            return None

    def read_cached(self, physical_offset: int, nbytes: int) -> bytes | None:
        """Like `read`, but return None unless the bytes are in the page cache. Never waits for the disk."""
        driver = self._driver
        if driver is None or physical_offset < 0 or physical_offset + nbytes > driver.applier.committed_position:
            return None
        try:
            return driver.store.read_cached(physical_offset, nbytes)
        except LogDamaged as error:
            driver.damaged(error)  # the group repairs itself; the caller must not fail because of it
            return None

    async def read_cold(self, physical_offset: int, nbytes: int) -> bytes | None:
        """Like `read`, but in a thread, for bytes that may have to come from the disk."""
        driver = self._driver
        if driver is None or physical_offset < 0 or physical_offset + nbytes > driver.applier.committed_position:
            await trio.lowlevel.checkpoint()
            return None
        try:
            return await driver.store.read_in_thread(physical_offset, nbytes)
        except LogDamaged as error:
            driver.damaged(error)  # the group repairs itself; the caller must not fail because of it
            return None

    async def read_cold_parts(self, parts: Sequence[tuple[int, int]]) -> bytes | None:
        """Like `read_parts`, but in a thread. Also reads ahead in the log."""
        driver = self._driver
        if driver is None or parts[0][0] < 0 or sum(parts[-1]) > driver.applier.committed_position:
            await trio.lowlevel.checkpoint()
            return None
        try:
            return await driver.store.read_parts_in_thread(parts)
        except LogDamaged as error:
            driver.damaged(error)
            return None

    async def read_retained(self, position: int, end: int) -> tuple[list[Range], int] | None:
        """Return the next ranges that compaction has kept in [position, end), and the position at which to continue.

        `position` must lie before `log_position`. Returns None if they cannot be read now.
        """
        return None if self._driver is None else await self._driver.store.ranges_from(position, end)

    async def read_retained_file(self, file_id: int, offset: int, nbytes: int) -> bytes | None:
        """Return verified bytes of a retained file that `manifest` lists, or None if it is gone or damaged."""
        store = None if self._driver is None else self._driver.store
        return (
            None if store is None else await store.in_retained(lambda files: files.read_file(file_id, offset, nbytes))
        )

    def is_unreadable(self, position: int) -> bool:
        """Return whether a read at `position` may fail because of damage, or because the log is not being served."""
        driver = self._driver
        if driver is None or driver.is_reopening:
            return True
        return any(file.is_damaged for _start, _end, file in driver.store.retained.spans(position, position + 1))

    def count_retained(self, start: int, end: int) -> int:
        """Return an upper bound of the number of ranges that compaction has kept in [start, end)."""
        retained = None if self._driver is None else self._driver.store.retained
        return end - start if retained is None or retained.damaged else retained.count_between(start, end)

    def is_hot(self, physical_offset: int) -> bool:
        """Return whether the offset is recent enough that `read` can expect to find it in the page cache."""
        store = self._driver.store if self._driver is not None else None
        cached_from = 0 if store is None else max(store.cached_from, store.first_position)
        return physical_offset >= max(cached_from, self.end_position - self._hot_bytes)

    # Messaging and administration.

    def send_app(self, peer_id: str, payload: bytes, account: str = "") -> bool:
        """Send an application message to a peer, without a delivery guarantee. Returns False if the peer is not
        connected or the send queue is full. While the message is queued, it counts for `account`."""
        return self._driver is not None and self._driver.peers.send_app(peer_id, payload, account)

    def unsent_app_bytes(self, heard_since: float, account: str | None = None) -> int:
        """Return the size of the queued application messages for the peers that were heard since a monotonic time.

        Only those of `account` count, if it is given.
        """
        return self._driver.peers.unsent_app_bytes(heard_since, account) if self._driver is not None else 0

    def connections_to(self, peer_id: str) -> object | None:
        """Return a value that stands for the current connections to a peer, or None if the peer is not connected.

        If two results differ, application messages between the two calls may have been lost.
        """
        return self._driver.peers.connections_to(peer_id) if self._driver is not None else None

    def heard_at(self, peer_id: str) -> float:
        """Return the monotonic time of the last message from a peer, or -inf if it is not connected."""
        return self._driver.peers.heard_at(peer_id) if self._driver is not None else -math.inf

    def older_members(self, version: int) -> list[str]:
        """Return the members that last connected with a protocol version below `version`. Do not propose entries that
        require `version` until the result is empty."""
        return self._driver.peers.older_members(version) if self._driver is not None else []

    def transfer_leadership(self, target: str | None = None) -> None:
        """Transfer leadership to `target`, or to the most up-to-date peer if None. Does nothing on a follower."""
        if self._driver is not None and self._driver.role is Role.LEADER:
            self._driver.leadership.transfer(target)

    def before_transfer[T](self, callback: Callable[[T], None]) -> Callable[[T], None]:
        """Wrap the callback with which a request goes on, so that a leadership transfer waits briefly for its call."""
        return callback if self._driver is None else self._driver.leadership.before_transfer(callback)

    def is_slow(self, name: str) -> bool:
        """Return whether a member is much slower than another voter (`dledger.health`)."""
        return self._driver is not None and name in self._driver.core.slow

    def postpone_preferred_leader(self) -> None:
        """Restart the period of stability after which a leader transfers leadership to a voter of higher priority."""
        if self._driver is not None:
            self._driver.core.postpone_preferred_leader(self._env.clock.monotonic())

    async def transfer_and_wait(self, target: str | None = None) -> str | None:
        """Transfer leadership and wait for the outcome, for at most a few election timeouts.

        Returns None on success, else the reason for the failure. After a success `leader_id` names the new leader,
        unless none was heard from within 2 s.
        """
        if self._driver is None or self._driver.role is not Role.LEADER:
            await trio.lowlevel.checkpoint()
            return str(NotLeader(self.leader_id))
        driver = self._driver
        if target in driver.core.slow and driver.core.successors(self._env.clock.monotonic()):
            await trio.lowlevel.checkpoint()
            return f"{target} is much slower than another voter; `quorate doctor` shows why"
        outcome = await self._outcome(lambda done: driver.leadership.transfer(target, done), TRANSFER_SECONDS_MAX)
        if outcome is None:  # this node has seen the higher term, but the new leader sends nothing until it is elected
            with self._env.clock.move_on_after(SUCCESSOR_SECONDS_MAX):
                while self._driver is not None and self.leader_id is None:
                    await self._env.clock.sleep(SUCCESSOR_POLL_SECONDS)
        return "the transfer has not ended in time" if outcome is LATE else outcome

    def read_index(self, callback: Done) -> None:
        """Start a linearizable read (Raft's ReadIndex). `callback(None)` is called once this node has applied every
        write that was acknowledged before this call.

        If this node is not the leader or cannot confirm its leadership, `callback` receives an error message instead,
        possibly before this method returns. On success, the Raft driver calls `callback` later. Concurrent reads share
        one round of heartbeats.
        """
        if self._driver is None:
            callback(str(NotLeader(None)))
        else:
            self._driver.read_index(callback)

    @property
    def members(self) -> Members:
        """The group's current members. Until the log has been read, these are the initial members from the settings."""
        if self._driver is not None:
            return self._driver.roster.members
        return Members(self.config.first_voters, (), dict(self.config.peers))

    async def change_members(self, change: Change) -> None:
        """Add a learner, promote one, or remove a member, and return once the change is committed. If the call is
        cancelled, the outcome is unknown.

        A node's address is checked before the node is added or promoted, because the log stores the address
        permanently. The change is rejected if the address belongs to a different node. A promotion also requires the
        node to be reachable. Raises NotLeader, or LedgerError with the reason.
        """
        driver = self._leading()
        members = driver.roster.members
        match change:
            case AddLearner(node, address):
                await self._check_address(driver, node, address, is_needed=False)
            case Promote(node) if node in members.learners and node not in self.config.dial:
                await self._check_address(driver, node, members.addresses[node], is_needed=True)
        reason = await self._outcome(lambda done: driver.leadership.change_members(change, done), None)
        if reason is not None:
            raise LedgerError(reason)

    async def _check_address(self, driver: Driver, node: str, address: Address, *, is_needed: bool) -> None:
        """Raise LedgerError if a different node responds at `address`, or if none responds and `is_needed` is set."""
        place = f"{node} at {address[0]}:{address[1]}"
        try:
            await driver.peers.probe(node, address)
        except Refused as error:
            raise LedgerError(f"{place} is not found: {error}") from error
        except (OSError, trio.TooSlowError) as error:
            if is_needed:
                raise LedgerError(
                    f"{place}, its address in the log, does not respond ({error}); if it has another address,"
                    " add it again with that one"
                ) from error

    def accept_loss(self) -> None:
        """Let this node vote again although it lost log entries to a power failure or corruption. An operator requests
        this.

        If a repair is running, the log is truncated at the first entry that no peer can supply. Raises LedgerError if
        there is no loss that can be accepted.
        """
        if self._driver is not None:
            self._driver.accept_loss()
        else:
            self._life.accept_loss()

    def hold_segments(self, holder: str, position: int, seconds: float) -> None:
        """Keep the segment files that hold log position `position` and later, for example during a backup. The hold
        expires after `seconds`.

        `holder` names the caller, and a new call with the same name replaces the hold. Retention may still hide the
        messages in these segments from consumers.
        """
        if self._life.fetch_server is not None:
            self._life.fetch_server.lease(holder, position, seconds)

    async def wait_for_replacements(self) -> None:
        """Wait for a trim or compaction that began before `hold_segments` was called, and so does not honor it."""
        if self._driver is not None:
            await self._driver.store.wait_for_replacements()

    def trim_to(self, position: int, *, is_forced: bool = False) -> int:
        """Make all members delete their log before `position`, and return the position that is actually used.

        Only whole segments are deleted, and never the newest ones. Segments with undelivered delayed messages are kept
        unless `is_forced` is set. Raises NotLeader or LedgerError.
        """
        return self._leading().trim_to(position, is_forced=is_forced)

    def trim_limit(self) -> int:
        """Return the position before which the segments are old enough for any trim, or 0 if there are none."""
        return 0 if self._driver is None else self._driver.retention.limit(self.end_position)

    def release_before(self, position: int) -> None:
        """Let the leader delete the log before `position`, without waiting for a limit of age or size."""
        if self._driver is not None:
            self._driver.retention.release(position)

    def keep_files_from(self, position: int | None) -> None:
        """Keep this node's log readable from `position` on, even if it is trimmed. None ends that."""
        if self._driver is not None:
            self._driver.retention.read_from = position

    def delete_expired(self) -> None:
        """Delete the segments that are older than the retention time, without waiting for the configured `delete_hour`.
        Raises NotLeader."""
        self._leading().delete_expired()

    def retention_time_ms(self, newest_ms: int | None, hours: float | None = None) -> int | None:
        """Return the time that a majority's clocks have reached, or None while it is too doubtful to expire messages.

        `newest_ms` is the store time of the newest message, and `hours` a retention time other than the log's.
        """
        return None if self._driver is None else self._driver.retention.time_ms(newest_ms, hours)

    def stamp_ms(self) -> int:
        """Return the store time for a new message: the wall clock, unless that is behind the majority."""
        return self._env.clock.wall_ms() if self._driver is None else self._driver.peers.ages.stamp_ms()

    def _leading(self) -> Driver:
        driver = self._driver
        if driver is None or driver.role is not Role.LEADER:
            raise NotLeader(self.leader_id)
        return driver

    async def _outcome(self, ask: Callable[[Done], object], seconds: float | None) -> str | None:
        """Start an operation by calling `ask(callback)`, and wait for the operation to call `callback`.

        Returns None on success, an error message on failure, or the constant `LATE` if the wait times out after
        `seconds`.
        """
        done = trio.Event()
        outcome: list[str | None] = []

        def note(reason: str | None) -> None:
            outcome.append(reason)
            done.set()

        ask(note)
        if seconds is None:
            await done.wait()
        else:
            with self._env.clock.move_on_after(seconds):
                await done.wait()
        return outcome[0] if outcome else LATE

    @property
    def has_trimmed_alone(self) -> bool:
        """Whether a full disk has made this node delete old data that the group still keeps."""
        return self._driver is not None and self._driver.retention.lacks_messages

    def manifest(self) -> Manifest | None:
        """Return the list of full segments for a backup to copy, or None while the log is being recovered or
        repaired."""
        driver = self._driver
        if driver is None:
            return None
        try:
            return driver.store.manifest()
        except LogDamaged as error:
            driver.damaged(error)  # as in `read`
            return None

    def save_checkpoint(self, index: int, blob: bytes | list[bytes]) -> bool:
        """Atomically save `blob`, a snapshot of the state machine after entry `index`, or the list of its parts. At the
        next start, `StateMachine.restore` receives the snapshot.

        Blocks on the disk, so call it in a thread (`env.run_in_thread`), one call at a time. Returns False if nothing
        was saved, for example because the log is being reopened.
        """
        self._checkpoints_in_progress += 1  # must precede reading `_driver`: see `_checkpoint_written`
        try:
            driver = self._driver
            if driver is None:
                return False  # the log may have been replaced since the snapshot
            found = driver.core.configs.latest(index)
            if found is None:
                return False  # the configuration at `index` is no longer known; a later checkpoint will succeed
            at, members = found
            config = encode_members(members) if at else b""
            write_checkpoint(
                self._env.files,
                self.config.data_dir,
                index,
                blob,
                config=config,
                config_index=at,
                trimmed_position=driver.trimmed_at(index),
            )
            driver.checkpoint_saved(index)
            return True
        finally:
            self._checkpoints_in_progress -= 1

    async def _checkpoint_written(self) -> None:
        """Wait until no thread is saving a checkpoint. Called before the log is reopened."""
        while self._checkpoints_in_progress:
            await self._env.clock.sleep(CHECKPOINT_POLL_SECONDS)


def _statistics_of(driver: Driver, config: GroupConfig, now: float) -> GroupStatistics:
    core, store, applier, members = driver.core, driver.store, driver.applier, driver.roster.members
    progress = core.progress if core.is_leader else {}
    last_index = store.last_index
    return GroupStatistics(
        node_id=config.node_id,
        flush=config.flush,
        role=driver.role,
        term=driver.term,
        leader_id=driver.leader_id,
        ready=driver.is_ready and driver.batch.leading,
        recovering=core.recovering,
        first_index=store.first_index,
        last_index=last_index,
        written_index=store.written_index,
        durable_index=store.durable_index,
        commit_index=core.commit_index,
        applied_index=applier.applied_index,
        first_position=store.begin_position,
        log_position=store.first_position,
        retained_bytes=store.retained.nbytes,
        retained_damaged=store.retained.damaged,
        committed_position=applier.committed_position,
        end_position=store.position_end,
        acknowledged={peer: each.written for peer, each in progress.items()},
        lag_bytes={peer: store.position_end - store.end_of(each.written) for peer, each in progress.items()},
        connected={peer: driver.peers.is_connected(peer) for peer in members.all if peer != config.node_id},
        handshake_errors=dict(driver.peers.handshake_errors),
        waiting_records=applier.waiting_records,
        members=members.voters,
        learners=members.learners,
        addresses=driver.roster.addresses_of(members),
        members_index=driver.roster.members_index,
        priorities=dict(config.priorities),
        peer_state={peer: each.state.name.lower() for peer, each in progress.items()},
        inflight={peer: len(each.inflight) for peer, each in progress.items()},
        lag_seconds={peer: driver.lag.seconds(peer, now, each.written, last_index) for peer, each in progress.items()},
        trimmed_position=driver.retention.begin_position,
        disk_ok=core.is_disk_ok and driver.disk.stalled is None,
        disk_usage=driver.disk.usage.share,
        disk_watermarks=config.disk_watermarks,
        delete_when_full=driver.retention.deletes,
        disk_rejection=driver.disk.rejection if core.is_leader else None,
        is_disk_slow=store.is_slow,
        health=driver.peers.health,
        loop_saturation=driver.saturation.share,
        histograms=driver.metrics.distributions(),
        steps_down=dict(driver.metrics.steps_down),
        pre_votes_refused=dict(driver.metrics.pre_votes_refused),
        counters={**driver.counters, **driver.retention.counters, "turns": driver.iterations},
    )
