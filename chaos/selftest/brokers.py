"""Injected bugs in the broker. Most of them reproduce real bugs that have been fixed."""

from __future__ import annotations

from typing import Any

from broker.cluster.registration import Registration
from broker.consume.recreated_topics import RecreatedTopics
from broker.produce import retries as send_back
from broker.produce.duplicates import Duplicates
from broker.service import Done
from broker.state.locks import QueueLocks
from broker.state.machine import BrokerState
from broker.state.offsets import OffsetTable
from broker.state.proposer import Proposer
from broker.state.resets import ResetIds
from broker.state.topics import TopicTable
from broker.storage import consume_queue, queue_files
from broker.storage.dedup import DedupWindow
from broker.storage.key_index import KeyIndex
from broker.timers.delay_service import DelayService
from chaos.selftest.injection import InjectedBug, reword
from chaos.sim.full.plan import GROUP_LENGTH_MAX
from chaos.sim.machines.network import Network
from chaos.workloads import ordered
from dledger.core.types import Role
from quorate.remoting.codes import MASTER_ID


def names_not_judged(patch: Any) -> None:
    """Injected bug: A retry topic's name is not validated, and is used unchanged as a directory name."""
    patch.setattr(send_back, "validate_retry_topic", lambda _name: None)
    for module in (consume_queue, queue_files):
        patch.setattr(module, "folder_name", lambda topic: topic)


def known_keys_repeated(patch: Any) -> None:
    """Injected bug: A message that is deliberately sent again after its acknowledgement is dropped as a duplicate."""
    patch.setattr(Duplicates, "_was_acknowledged", lambda *_: False)


def retries_stored(patch: Any) -> None:
    """Injected bug: A client's retry is stored as a new message."""
    patch.setattr(Duplicates, "complete_retry", lambda *_, **__: False)


def age_by_date(patch: Any) -> None:
    """Injected bug: The deduplication window for sends is measured by wall clocks alone, which can jump."""
    patch.setattr(DedupWindow, "is_young", lambda self, _position, age_ms: age_ms <= self.window_ms)


def delays_by_date(patch: Any) -> None:
    """Injected bug: A delayed message's age is measured by the wall clock, so a clock jump can deliver it early."""
    scan = DelayService._scan

    def forgetful(self: DelayService) -> float:
        self._times.forget()
        return scan(self)

    patch.setattr(DelayService, "_scan", forgetful)


def queue_as_wished(patch: Any) -> None:
    """Injected bug: A message goes to the requested queue, even if its topic no longer has that queue."""

    def queue_to_write(self: TopicTable, name: str, wished: int) -> int | None:
        return None if self.get_pending(name) is None else wished % 4

    patch.setattr(TopicTable, "queue_to_write", queue_to_write)


def former_offsets_kept(patch: Any) -> None:
    """Injected bug: Consumers keep their old offsets after a topic is deleted and recreated."""
    patch.setattr(RecreatedTopics, "is_lost", lambda *_: False)
    # The Python client also learns of the deletion from its reset id, which stock clients lack.
    patch.setattr(ResetIds, "_advance_topics", lambda *_: None)


def offsets_not_replicated(patch: Any) -> None:
    """Injected bug: The leader acknowledges consumer offsets without replicating them."""

    def log_offsets(_proposer: Proposer, done: Done | None = None) -> None:
        if done is not None:
            done(None)

    patch.setattr(Proposer, "log_offsets", log_offsets)


def old_offsets_logged(patch: Any) -> None:
    """Injected bug: A new leader overwrites the consumer offsets with the older ones from its last checkpoint."""
    snapshot, role_changed = OffsetTable.snapshot, BrokerState.role_changed
    saved: dict[int, list[Any]] = {}

    def save(self: OffsetTable) -> list[Any]:
        saved[id(self)] = list(snapshot(self))
        return saved[id(self)]

    def begin(self: BrokerState, role: Role, term: int, leader_id: str | None, ready: bool) -> None:
        is_new = ready and not self.ready
        role_changed(self, role, term, leader_id, ready)
        for group, topic, queues in saved.get(id(self.offsets), ()) if is_new else ():
            self.offsets.put_back([[group, topic, queue_id, offset] for queue_id, offset in queues])

    patch.setattr(OffsetTable, "snapshot", save)
    patch.setattr(BrokerState, "role_changed", begin)


def contended_queues(patch: Any) -> None:
    """Keep the ordered consumers at work, and replace them often, so that they ask for queues that are in use.

    A lock that is granted twice shows only if its first holder is processing a message at that moment.
    """
    patch.setattr(ordered, "WORK_S", 2.0)
    patch.setattr(ordered, "LIFE_S", 4.0)


def locks_forgotten(patch: Any) -> None:
    """Injected bug: A new leader treats all queue locks of ordered consumers as expired."""

    def leading(self: QueueLocks) -> None:
        self._leases = {}

    patch.setattr(QueueLocks, "leading", leading)
    contended_queues(patch)


def leases_ignored(patch: Any) -> None:
    """Injected bug: A queue lock is granted even while another client holds it."""
    reword(patch, QueueLocks, "_is_free_for", ("self._leases.get(key, 0.0) <= now", "True"))
    reword(patch, QueueLocks, "lock", ("if is_foreign and", "if False and"))


def keys_not_made_again(patch: Any) -> None:
    """Injected bug: A checkpoint omits the key index entries that exist only in memory, so a restart loses them."""
    snapshot = KeyIndex.snapshot

    def without_rows(self: KeyIndex) -> dict[str, Any]:
        return {**snapshot(self), "hashes": b"", "positions": b"", "seconds": b""}

    patch.setattr(KeyIndex, "snapshot", without_rows)


def filter_bits_swapped(patch: Any) -> None:
    """Injected bug: A filter of the key index has its segments in the wrong order, so a search skips the right one."""
    reword(patch, KeyIndex, "_write_filter", ("enumerate(segments)", "enumerate(reversed(segments))"))


def leads_from_the_start(patch: Any) -> None:
    """Injected bug: A node that does not know the leader yet tells the name server that it is the leader."""
    broker_id = Registration._broker_id

    def too_early(self: Registration) -> int:
        return broker_id(self) if self._state.raft.leader_id else MASTER_ID

    patch.setattr(Registration, "_broker_id", too_early)


def partitions_not_healed(patch: Any) -> None:
    """Injected bug: The simulator itself never heals a network partition."""
    patch.setattr(Network, "heal", lambda *_: None)


LONG = {"fault_seconds": 12.0}
ORDERED = {"workloads": ("ordered",), **LONG}
# Transfers change the leader without an outage, and expose forgotten locks several times as often as kills do.
ORDERED_TRANSFERS = {**ORDERED, "kinds": ("transfer",), "fault_interval": 0.5, "fault_seconds": 30.0, "rate": 15.0}
INJECTED = (
    InjectedBug(names_not_judged, 0, "File name too long", {"kinds": ("kill",), "group_letters": GROUP_LENGTH_MAX}),
    InjectedBug(known_keys_repeated, 0, "was sent again on purpose", {"kinds": ("kill",), "fault_interval": 3.0}),
    InjectedBug(retries_stored, 0, "and was sent 1x", {"kinds": ("kill", "reset")}),
    InjectedBug(
        age_by_date,
        62,
        "and was sent",
        {"kinds": ("all clocks", "one-way", "kill"), "fault_interval": 0.2, "rate": 100.0},
    ),
    InjectedBug(delays_by_date, 1, "had delay level", {"kinds": ("all clocks",), "fault_interval": 0.3}),
    InjectedBug(queue_as_wished, 3, "puts a message into queue", {"kinds": ("retry queues", "resize")}),
    InjectedBug(offsets_not_replicated, 0, "acknowledged was", {"kinds": ("kill",)}),
    InjectedBug(old_offsets_logged, 4, "acknowledged was", {"kinds": ("kill", "transfer"), **LONG}),
    InjectedBug(locks_forgotten, 0, "hand-overs", ORDERED_TRANSFERS),
    InjectedBug(leases_ignored, 1, "hand-overs", {"kinds": ("kill",), **ORDERED}),
    InjectedBug(filter_bits_swapped, 0, "by its key", {"kinds": ("kill",), "rate": 150.0, **LONG}),
    InjectedBug(keys_not_made_again, 0, "by its key", {"kinds": ("kill",), **LONG}),
    InjectedBug(leads_from_the_start, 2, "is registered as the leader", {"kinds": ("kill",)}),
    InjectedBug(partitions_not_healed, 0, "not converged", {"kinds": ("partition",)}),
    InjectedBug(former_offsets_kept, 0, "are not delivered", {"kinds": ("remake",), "rate": 60.0}),
)
