"""Queue locks, which give one orderly consumer exclusive use of a queue.

A lock expires unless its owner renews it within the lease time. The owner is replicated through the log. The expiry
time exists only in the leader's memory, so a renewal needs no log entry.

A new leader does not know the expiry times, so it gives every lock a new lease. A failover therefore never lets two
clients hold one lock. These leases last at most 35 s (`CLIENT_LEASE_S`), so that the locks of dead clients expire soon.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from broker.service import Callback, Done, Failure, ignore_result
from broker.state.table import Operation, PendingTable
from quorate.remoting.message import MessageQueue

LockKey = tuple[str, str, int]
"""Identifies a lock: (group, topic, queue id)."""
LockRow = list[Any]
"""A change of owner as stored in the log: [group, topic, queue id, client id or None]."""
CLIENT_LEASE_S: Final = 35.0
"""How long a queue lock stays valid after a failover unless its owner renews it.

A client relies on its lock for 30 s after a renewal. The extra 5 s allow for a delayed response to that renewal.
"""
ProposeLocks = Callable[[list[LockRow], Done], None]


class QueueLocks:
    """Tracks which client owns each queue lock. Owners are replicated, but only the leader knows when locks expire.

    `propose` writes changes of owner to the log and calls back after the commit. A lock expires `lease_s` seconds after
    its last renewal, measured on the `monotonic` clock.
    """

    def __init__(self, propose: ProposeLocks, monotonic: Callable[[], float], lease_s: float) -> None:
        self._propose = propose
        self._monotonic = monotonic
        self._lease_s = lease_s
        self._owners: PendingTable[LockKey, str] = PendingTable()
        self._leases: dict[LockKey, float] = {}

    def lock(
        self,
        group: str,
        client_id: str,
        queues: Sequence[MessageQueue],
        done: Callback[list[MessageQueue]],
    ) -> None:
        """Acquire or renew locks, on the leader only. `done` gets the queues that the client now holds, or a Failure.

        `done` is called immediately if no owner changes, and otherwise after the commit.
        """
        now = self._monotonic()
        granted: list[MessageQueue] = []
        renewed: list[LockKey] = []
        changes: list[LockRow] = []
        for queue in queues:
            key = (group, queue.topic, queue.queue_id)
            owner = self._owners.get_pending(key)
            if owner == client_id:
                renewed.append(key)
                if self._owners.is_pending(key):
                    # The ownership is not committed yet. Log it again, so that the response waits for the commit.
                    changes.append([*key, client_id])
            elif owner is None or self._leases.get(key, 0.0) <= now:
                changes.append([*key, client_id])
            else:
                continue
            granted.append(queue)
        for key in renewed:
            self._leases[key] = now + self._lease_s
        if not changes:
            done(granted)
            return
        leases = self._leases
        before = {key: leases.get(key, 0.0) for key in [(row[0], row[1], row[2]) for row in changes]}
        for key in before:
            leases[key] = now + self._lease_s

        def logged(failure: Failure | None) -> None:
            if failure is not None:
                # The proposal failed, so it must not extend the previous owner's lease.
                for key, until in before.items():
                    if not self._owners.is_pending(key):
                        leases[key] = until
            done(granted if failure is None else failure)

        self._propose(changes, logged)

    def unlock(self, group: str, client_id: str, queues: Sequence[MessageQueue], done: Done) -> None:
        """Release those of `queues` that the client holds. `done` is called after the commit."""
        changes: list[LockRow] = []
        for queue in queues:
            key = (group, queue.topic, queue.queue_id)
            owner = self._owners.get_pending(key)
            # An uncommitted unlock is logged again, so that the response waits for the commit.
            if owner == client_id or (owner is None and self._owners.is_pending(key)):
                changes.append([*key, None])
        if not changes:
            done(None)
            return
        self._propose(changes, done)

    def unlock_all(self, group: str, client_id: str) -> None:
        """Release all locks of a client that leaves its consumer group. Has an effect only on the leader.

        The broker cannot rely on the client to unlock its queues. The unlock request may be lost, and RocketMQ's C++
        client can omit a queue from it.
        """
        locked = dict.fromkeys([*self._owners.committed, *self._owners.pending_keys()])
        held = [key for key in locked if key[0] == group and self._owners.get_pending(key) == client_id]
        changes: list[LockRow] = [[*key, None] for key in held]
        if changes:
            self._propose(changes, ignore_result)

    def is_locked_by(self, group: str, queue: MessageQueue, client_id: str) -> bool:
        """Return whether the client holds the lock with an unexpired lease. Valid only on the leader."""
        key = (group, queue.topic, queue.queue_id)
        return self._owners.get(key) == client_id and self._leases.get(key, 0.0) > self._monotonic()

    def is_ordered(self, group: str) -> bool:
        """Return whether any member of the consumer group holds an unexpired queue lock. Valid only on the leader."""
        now = self._monotonic()
        return any(key[0] == group and self._leases.get(key, 0.0) > now for key in self._owners.committed)

    def ordered_groups(self) -> set[str]:
        """Return all consumer groups for which `is_ordered` is true."""
        now = self._monotonic()
        return {key[0] for key in self._owners.committed if self._leases.get(key, 0.0) > now}

    def holder(self, group: str, queue: MessageQueue) -> str | None:
        """Return the id of the client that owns a queue's lock in the committed state, even if the lock has expired."""
        return self._owners.get((group, queue.topic, queue.queue_id))

    def leading(self) -> None:
        """Renew all locks when this node becomes the leader.

        The previous leader may have just renewed any of them, and renewals are not replicated.
        """
        until = self._monotonic() + min(self._lease_s, CLIENT_LEASE_S)
        self._leases = dict.fromkeys([*self._owners.committed, *self._owners.pending_keys()], until)

    # --------------------------------------------------------------------------------------------------- state machine

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of the log operations that change lock owners.

        ["locks", rows] sets owners. Each row is [group, topic, queue id, client id], and a client id of None releases
        the lock. Deleting a topic or consumer group removes its locks.
        """
        return {
            "locks": Operation(self.stage, lambda _term, rows: self.apply(rows), self.discard),
            "topic_del": Operation(apply=lambda _term, name, _wall_ms: self.remove_topic(name)),
            "group_del": Operation(apply=lambda _term, name, _clean, _wall_ms: self.remove_group(name)),
        }

    def stage(self, rows: list[LockRow]) -> None:
        for group, topic, queue_id, client_id in rows:
            self._owners.stage((group, topic, queue_id), client_id)

    def apply(self, rows: list[LockRow]) -> None:
        for group, topic, queue_id, client_id in rows:
            self._owners.apply((group, topic, queue_id))
            if client_id is None and not self._owners.is_pending((group, topic, queue_id)):
                self._leases.pop((group, topic, queue_id), None)

    def discard(self, rows: list[LockRow]) -> None:
        for group, topic, queue_id, _client_id in reversed(rows):
            self._owners.discard((group, topic, queue_id))

    def remove_topic(self, topic: str) -> None:
        self._remove([key for key in self._owners.committed if key[1] == topic])

    def remove_group(self, group: str) -> None:
        self._remove([key for key in self._owners.committed if key[0] == group])

    def _remove(self, keys: list[LockKey]) -> None:
        for key in keys:
            del self._owners.committed[key]
            if not self._owners.is_pending(key):
                self._leases.pop(key, None)

    def snapshot(self) -> list[LockRow]:
        return [[*key, client_id] for key, client_id in sorted(self._owners.committed.items())]

    def restore(self, snapshot: list[LockRow] | None) -> None:
        self._owners = PendingTable()
        self._leases = {}
        for group, topic, queue_id, client_id in snapshot or ():
            self._owners.committed[group, topic, queue_id] = client_id
