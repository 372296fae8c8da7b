"""An in-memory Raft group for broker tests and benchmarks. The test commits or truncates each proposal."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from attrs import define

from broker.config import BrokerConfig
from dledger.config import GroupConfig
from dledger.core.membership import Members
from dledger.core.types import HEADER_BYTES, Role
from dledger.driver.batch import Capacity
from dledger.errors import DiskFull, NotLeader, Overloaded, TooLarge
from quorate.remoting.outbox import Stored

BATCH_BYTES = 256 * 1024
BATCH_RECORDS = 1024
ENTRY_BYTES = 4 * 1024 * 1024 + 256 * 1024


def node_config(
    folder: str,
    listen: tuple[str, int],
    peers: Mapping[str, tuple[str, int]],
    *,
    number: int = 0,
    namesrv: tuple[str, ...] = (),
    **group: Any,
) -> BrokerConfig:
    """Return the configuration of node `n{number}` of `broker-a`. `group` holds further `GroupConfig` settings."""
    return BrokerConfig(
        cluster="DefaultCluster",
        broker_name="broker-a",
        node_id=f"n{number}",
        broker_id=number,
        listen=listen,
        advertised=listen,
        namesrv=namesrv,
        group=GroupConfig(
            cluster="DefaultCluster",
            group="broker-a",
            node_id=f"n{number}",
            peers=dict(peers),
            data_dir=f"{folder}/raft",
            format_if_empty=True,
            **group,
        ),
        data_dir=folder,
    )


@define
class MemoryEntry:
    """A fake DATA entry with the attributes that a state machine uses."""

    index: int
    term: int
    position: int
    count: int
    body: memoryview
    staged: Any = None

    @property
    def body_position(self) -> int:
        return self.position + HEADER_BYTES


class MemoryGroup:
    """A fake `dledger.group.RaftGroup` without replication, which drives `machine` as the test dictates."""

    def __init__(self, machine: Any, *, batch_records: int = BATCH_RECORDS, leading: bool = True) -> None:
        self.machine = machine
        self.node_id = "n0"
        self.leader_id: str | None = "n0" if leading else "n1"
        self.term = 1
        self.is_ready_leader = leading
        self.is_serving = True
        self.has_trimmed_alone = self.is_overloaded = False
        self.first_position = self.log_position = 0
        self.agreed_trim_position = self.proposed_trim_position = 0
        self.committed_position = 0
        self.full = False
        """If True, `reserve` raises Overloaded."""
        self.disk_full = False
        """If True, `reserve` raises DiskFull."""
        self.peers: dict[str, MemoryGroup] = {}
        """Other members, for `send_app`. See `connect`."""
        self.members: Any = Members(("n0",))
        self.protocols: dict[str, int] = {}
        """The protocol versions of other members, if they are not the newest."""
        self.reads: list[Callable[[str | None], None]] = []
        """Reads that wait for `settle_reads`, if `holds_reads` is set. Otherwise they are confirmed at once."""
        self.holds_reads = False
        self.entries: list[MemoryEntry] = []
        self.commit_index = 0
        self.turns = 0
        self.is_gathering = False
        """Whether requests are being read, so that a driver iteration will follow."""
        self.checkpoints: list[tuple[int, bytes]] = []
        self._before_append: Callable[[], object] = lambda: None
        self._log = bytearray()
        self.batch_records = batch_records
        self._parts: list[bytes] = []
        self._count = 0
        self._batch_position = 0
        self._batch_end = 0
        self._staged: Any = None

    # ------------------------------------------------------------------------------------------ the facade's proposals

    @property
    def role(self) -> Role:
        return Role.LEADER if self.is_ready_leader else Role.FOLLOWER

    @property
    def end_position(self) -> int:
        return len(self._log)

    def reserve(self, record_bytes: int, is_copy: bool = False) -> int:
        if self._parts:
            used = self._batch_end - self._batch_position
            if used + record_bytes <= BATCH_BYTES and self._count < self.batch_records:
                return self._batch_end
            self.seal()
        self._begin(record_bytes)
        return self._batch_end

    reserve_in_small_entry = reserve

    def _begin(self, record_bytes: int) -> None:
        self._check(record_bytes)
        self._batch_position = len(self._log)
        self._batch_end = self._batch_position + HEADER_BYTES
        self._staged = None

    def _check(self, nbytes: int) -> None:
        if not self.is_ready_leader:
            raise NotLeader(self.leader_id)
        if self.full:
            raise Overloaded("full")
        if self.disk_full:
            raise DiskFull("full")
        if nbytes > ENTRY_BYTES:
            raise TooLarge(f"{nbytes} bytes")

    def add_records(self, records: Sequence[bytes]) -> None:
        for record in records:
            self.add_record(record)

    def add_record(self, record: bytes) -> None:
        self.add_packed(record, 1)

    def packed_capacity(self, first_bytes: int) -> Capacity:
        if first_bytes:
            self.reserve(first_bytes)
        elif not self._parts:
            self._begin(0)
        used = self._batch_end - self._batch_position
        return Capacity(self._batch_end, max(first_bytes, BATCH_BYTES - used), self.batch_records - self._count)

    def add_packed(self, records: bytes, count: int) -> None:
        self._parts.append(records)
        self._count += count
        self._batch_end += len(records)

    def staged_of_open_batch(self) -> Any | None:
        return self._staged

    def set_open_staged(self, staged: Any) -> None:
        self._staged = staged

    def seal(self) -> None:
        if self._parts:
            count, self._count = self._count, 0
            parts, self._parts = self._parts, []
            staged, self._staged = self._staged, None
            self._append(count, b"".join(parts), staged)

    @property
    def takes_requests(self):
        return self.is_ready_leader

    def before_transfer(self, callback):
        return callback

    def position_for(self, total_bytes: int) -> int:
        self.seal()
        self._check(total_bytes)
        return len(self._log) + HEADER_BYTES

    def propose(self, *, records: Sequence[bytes] = (), ops: bytes = b"", staged: Any) -> int:
        self.seal()
        return self._append(len(records), b"".join((*records, ops)), staged)

    def _append(self, count: int, body: bytes, staged: Any) -> int:
        position = len(self._log)
        self._log += bytes(HEADER_BYTES)
        self._log += body
        index = len(self.entries) + 1
        self.entries.append(MemoryEntry(index, self.term, position, count, memoryview(body), staged))
        return index

    def call_before_append(self, callback: Callable[[], object]) -> None:
        self._before_append = callback

    def count_staged(self, nbytes: Callable[[], int]) -> None:
        pass

    def expect_request(self) -> None:
        pass

    def schedule_round(self) -> None:
        self.schedule_iteration()

    def schedule_iteration(self) -> None:
        pass

    def read_index(self, told: Callable[[str | None], None]) -> None:
        if self.holds_reads:
            self.reads.append(told)
        else:
            told(None if self.is_ready_leader else "not leader")

    # -------------------------------------------------------------------------------------------- what the test decides

    def settle_reads(self, reason: str | None = None) -> None:
        """Confirm the waiting reads, or fail them with `reason`, and end the driver iteration."""
        reads, self.reads = self.reads, []
        for told in reads:
            told(reason)
        self.turn()

    def commit(self, entries: int | None = None) -> None:
        """Commit the next `entries` entries (all if None), and end the driver iteration."""
        self.seal()
        last = len(self.entries) if entries is None else min(len(self.entries), self.commit_index + entries)
        while self.commit_index < last:
            entry = self.entries[self.commit_index]
            self.commit_index += 1
            self.machine.apply(entry.index, entry.term, entry.staged)
        # As in the driver, what is applied can be read once all of it is.
        if last:
            entry = self.entries[last - 1]
            self.committed_position = entry.body_position + len(entry.body)
        self.turn()

    def turn(self) -> None:
        """End a driver iteration."""
        self.turns += 1
        self.machine.iteration_done()

    def cut(self, entries: int | None = None) -> None:
        """Discard the newest `entries` uncommitted entries (all when None), newest first."""
        self.seal()
        count = len(self.entries) - self.commit_index
        for _ in range(count if entries is None else min(entries, count)):
            entry = self.entries.pop()
            del self._log[entry.position :]
            self.machine.discard(entry.staged)
        self.turn()

    def orphan_all(self) -> None:
        """Notify every waiter that its outcome is unknown."""
        self.seal()
        for entry in self.entries[self.commit_index :]:
            self.machine.orphan(entry.staged)
        self.turn()

    def receive(self, entry: MemoryEntry) -> None:
        """As a follower: take an entry of another group's log, byte for byte, and stage it."""
        if entry.position != len(self._log):
            raise ValueError(f"entry at {entry.position} does not follow {len(self._log)}")
        self._log += bytes(HEADER_BYTES)
        self._log += entry.body
        copy = MemoryEntry(entry.index, entry.term, entry.position, entry.count, entry.body)
        copy.staged = self.machine.stage(copy)
        self.entries.append(copy)

    def lead(self, *, term: int | None = None) -> None:
        """Become the ready leader."""
        self.term = self.term + 1 if term is None else term
        self.is_ready_leader = True
        self.leader_id = self.node_id
        self.machine.role_changed(Role.LEADER, self.term, self.node_id, True)

    def follow(self, leader_id: str | None = "n1") -> None:
        self.is_ready_leader = False
        self.leader_id = leader_id
        self.machine.role_changed(Role.FOLLOWER, self.term, leader_id, False)

    # ---------------------------------------------------------------------------------------------------------- reading

    def stored_from(self, position: int) -> int:
        return max(0, self.end_position - max(position, self.first_position))

    def is_unreadable(self, position: int) -> bool:
        return False

    def count_retained(self, start: int, end: int) -> int:
        return 0

    def read(self, physical_offset: int, nbytes: int) -> memoryview | None:
        if physical_offset < self.first_position or physical_offset + nbytes > self.committed_position:
            return None
        return memoryview(bytes(self._log[physical_offset : physical_offset + nbytes]))

    def view(self, physical_offset: int, nbytes: int, *, can_verify: bool) -> None:
        """Return no view, because this log is not memory-mapped."""

    def read_parts(self, parts: Sequence[tuple[int, int]], nbytes: int) -> bytes | None:
        found = [self.read(position, size) for position, size in parts]
        return None if None in found else b"".join(part for part in found if part is not None)

    def read_cached(self, physical_offset: int, nbytes: int) -> bytes | None:
        data = self.read(physical_offset, nbytes)
        return bytes(data) if data is not None else None

    def is_intact(self, _positions: Sequence[int]) -> bool:
        return True

    async def read_cold(self, physical_offset: int, nbytes: int) -> bytes | None:
        data = self.read(physical_offset, nbytes)
        return bytes(data) if data is not None else None

    async def read_cold_parts(self, parts: Sequence[tuple[int, int]]) -> bytes | None:
        return self.read_parts(parts, sum(size for _position, size in parts))

    def is_hot(self, physical_offset: int) -> bool:
        return True

    def defer_iteration(self) -> None:
        self.is_gathering = True

    def iterate_now_if_idle(self) -> None:
        """Complete the proposals of a round. The test decides when they are committed."""
        if self._parts:
            self._before_append()
        self.is_gathering = False

    def connect(self, name: str, peer: MemoryGroup) -> None:
        """Deliver this member's `send_app` messages for `name` to `peer`."""
        self.peers[name] = peer
        self.members = Members((self.node_id, *self.peers))

    def unsent_app_bytes(self, _heard_since: float, _account: str | None = None) -> int:
        return 0

    def send_app(self, peer_id: str, payload: bytes, _account: str = "") -> bool:
        peer = self.peers.get(peer_id)
        if peer is not None:
            peer.machine.app_message(self.node_id, payload)
        return peer is not None

    def stamp_ms(self) -> int:
        return self.machine.env.clock.wall_ms()

    def older_members(self, version: int) -> list[str]:
        return [name for name, spoken in self.protocols.items() if spoken < version]

    def awaits_sync(self, index: int) -> bool:
        return False

    def save_checkpoint(self, index: int, blob: list[bytes]) -> bool:
        if self.is_serving:
            self.checkpoints.append((index, b"".join(blob)))
        return self.is_serving


class MemoryConnection:
    """A connection that keeps what is written to it."""

    outbox_bytes = 0
    has_time_slice = True
    has_memory = True
    is_forwarded = False
    principal: Any = None
    closed_reason: str | None = None
    direct: tuple[int, Any] | None = None

    def __init__(self, peer: tuple[str, int] = ("10.0.0.5", 50001)) -> None:
        self.user = ""
        self.peer = peer
        self.attributes: dict[str, Any] = {}
        self.written: list[bytes] = []
        self.flushes = 0
        self.told: Any = None
        """The cache that was passed to `enable_fast_path`."""

    def enable_fast_path(self, pulls: Any = None) -> None:
        if pulls is not None:
            self.told = pulls

    @property
    def peer_text(self) -> str:
        return f"{self.peer[0]}:{self.peer[1]}"

    @property
    def is_closed(self) -> bool:
        return self.closed_reason is not None

    def write(self, data: Any) -> None:
        self.written.append(data)

    def write_stored(self, part: Stored) -> None:
        """Read the whole stored part immediately and write it."""
        while len(part):
            data = part.read_now(len(part))
            assert data is not None
            self.written.append(bytes(data))
            part.skip(len(data))

    def flush(self) -> None:
        self.flushes += 1

    def take(self) -> bytes:
        """Return and clear everything written so far."""
        data = b"".join(self.written)
        self.written.clear()
        return data
