"""Queue locks, which give one orderly consumer exclusive use of a queue.

A lock expires unless its holder renews it within the lease time. The holder is replicated through the log. The expiry
time exists only in the leader's memory, so a renewal needs no log entry.

A lock that names an owner (see `broker.pop.owners`) has a short lease, but does not expire by itself. It is released
once the lease is over and the owner has gone, or renews its other locks without this one. That renewal must have a
later `Fence` than the lock, because it could otherwise be a late one from before the owner took the lock.

A new leader does not know the expiry times, so it gives every lock a new lease. A failover therefore never lets two
clients hold one lock. These leases last at most 35 s (`CLIENT_LEASE_S`), so that the locks of dead clients expire soon.
A lock whose owner was logged as gone gets none. A renewal would be logged too, so its lease counts from the mark.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain, compress, count, islice, takewhile
from operator import attrgetter
from typing import Any, Final, NamedTuple

from broker.service import Callback, Done, Failure, ignore_result
from broker.shares import KeyedShares
from broker.state.table import Cleanup, LazyRows, Operation, PendingTable, deletions
from broker.steps import PART_ROWS
from quorate._limits import QUEUE_LOCKS
from quorate.remoting.message import MessageQueue
from quorate.remoting.pop_owners import OWNED_LOCK_S

LockKey = tuple[str, str, int]
"""Identifies a lock: (group, topic, queue id)."""
LockRow = list[Any]
"""A change of holder as stored in the log: [group, topic, queue id, *holder], or None in place of the holder."""
CLIENT_LEASE_S: Final = 35.0
"""How long a queue lock stays valid after a failover unless its holder renews it.

A client relies on its lock for 30 s after a renewal. The extra 5 s allow for a delayed response to that renewal.
"""
LOCKS_PER_ENTRY: Final = 4 * PART_ROWS
"""How many of an owner's locks one call releases or marks. The next call continues with the others."""
ProposeLocks = Callable[[list[LockRow], Done], None]


class Fence(NamedTuple):
    """Orders a client's requests, which may overtake each other on different connections. Stock clients send none."""

    session: str = ""
    """Tells apart the processes that have used one client id."""
    epoch: int = 0
    """The number of releases that the client has begun before this request."""
    is_renewal: bool = False
    """Whether the request takes no free lock. If it came late, that would validate the commits behind it."""
    since: int | None = None
    """In a commit, the highest `Holder.since` that the client had been told of."""


NO_FENCE: Final = Fence()


class Holder(NamedTuple):
    """The client that has a lock."""

    client_id: str
    owner: str = ""
    """The token of the consumer to which the lock is tied, if any."""
    invisible_ms: int = 0
    """How long the owner keeps the lock if nothing is known about it."""
    user: str = ""
    host: str = ""
    """The principal whose rights the owner needs. Empty without access control."""
    is_gone: bool = False
    """Whether the owner has lost its last connection, and has not renewed the lock since."""
    session: str = ""
    epoch: int = 0
    """The latest `Fence` under which the client has asked for the lock."""
    since: int = 0
    """The applied index at which the client took the lock. It reveals a late request that has taken the lock again."""

    @property
    def fields(self) -> list[Any]:
        """The holder's part of a row. It omits unused fields, which earlier releases cannot read."""
        if self.session:
            return list(self)
        return list(self[:6] if self.is_gone else self[:5]) if self.owner else [self.client_id]


def _all_of(by_client: dict[str, dict[LockKey, None]]) -> Iterator[LockKey]:
    return chain.from_iterable(by_client.values())


def _delete(tree: dict[Any, Any], name: object, *path: object) -> None:
    """Delete an item of nested dicts, and the dicts that this leaves empty."""
    if path:
        _delete(tree[name], *path)
    if not path or not tree[name]:
        del tree[name]


class QueueLocks:
    """Tracks which client holds each queue lock. Holders are replicated, but only the leader knows when locks expire.

    `propose` writes changes of holder to the log and calls back after the commit. A lock expires `lease_s` seconds
    after its last renewal, measured on the `monotonic` clock.
    """

    def __init__(
        self, propose: ProposeLocks, monotonic: Callable[[], float], lease_s: float, cleanup: Cleanup | None = None
    ) -> None:
        self._cleanup = cleanup or Cleanup()
        self._propose = propose
        self._monotonic = monotonic
        self._lease_s = lease_s
        self._table: PendingTable[LockKey, Holder] = PendingTable()
        self._removed: list[dict[str, dict[LockKey, None]]] = []
        """The locks of deleted topics and groups, by client, that are still in `_table`, `_owned` and `_gone_at`."""
        self._leases: dict[LockKey, float] = {}
        self._gone_at: dict[LockKey, float] = {}
        """When this node learnt of each committed `Holder.is_gone`, which was after the lock's last renewal."""
        self._owned: dict[str, OrderedDict[LockKey, Holder]] = {}
        self._keys: dict[str, dict[str, dict[str, dict[LockKey, None]]]] = {}
        """The committed locks by group, topic and client, so that no request scans the whole table."""
        self.shares: KeyedShares[str] = KeyedShares()
        """The committed locks by consumer group."""
        self._live: dict[str, LockKey | None] = {}
        """For a group, the unexpired lock that `is_ordered` last found, or None if it found none."""

    @property
    def _holders(self) -> PendingTable[LockKey, Holder]:
        if self._removed:
            self._finish_removal()
        return self._table

    @property
    def owned(self) -> dict[str, OrderedDict[LockKey, Holder]]:
        """The committed locks of each owner. The one that was renewed or changed last comes last."""
        if self._removed:
            self._finish_removal()
        return self._owned

    @property
    def count(self) -> int:
        return len(self._holders.committed)

    def admitted(self, group: str, user: str, queues: list[MessageQueue]) -> list[MessageQueue]:
        """Return the queues without the new ones that exceed the user's share. A deletion ends all locks at once."""
        self.shares.claim(group, user)
        room = self.shares.room(user, QUEUE_LOCKS)
        if not user or len(queues) <= room:
            return queues
        holder, added = self._holders.get_pending, count(1)
        return [each for each in queues if holder((group, each.topic, each.queue_id)) or next(added) <= room]

    def lock(
        self,
        group: str,
        client_id: str,
        queues: Sequence[MessageQueue],
        done: Callback[list[MessageQueue]],
        *owner_fields: Any,
        fence: Fence = NO_FENCE,
        applied_index: int = 0,
        is_last_part: bool = True,
    ) -> None:
        """Acquire or renew locks, on the leader only. `done` gets the queues that the client now holds, or a Failure.

        `done` is called immediately if no holder changes, and otherwise after the commit. `owner_fields` are the
        further fields of a `Holder`.
        """
        now = self._monotonic()
        asking = Holder(client_id, *owner_fields)._replace(
            session=fence.session, epoch=fence.epoch, since=applied_index
        )
        until = now + (OWNED_LOCK_S if asking.owner else self._lease_s)
        granted: list[MessageQueue] = []
        changes: list[LockRow] = []
        for queue in queues:
            key = (group, queue.topic, queue.queue_id)
            holder = self._holders.get_pending(key)
            is_foreign = holder is not None and fence.session and holder.session not in ("", fence.session)
            if is_foreign and self._leases.get(key, 0.0) > now:
                continue  # even under one client id, because this may be a late request of the former process
            if holder is not None and holder[:2] == asking[:2]:
                self._leases[key] = until
                if key in self.owned.get(asking.owner, ()):
                    self.owned[asking.owner].move_to_end(key)
                epoch = max(holder.epoch, fence.epoch) if holder.session == fence.session else fence.epoch
                is_newer = (fence.session, epoch) != (holder.session, holder.epoch)
                if holder.is_gone or self._holders.is_pending(key) or is_newer:
                    # The next leader might not honour this renewal. Log it, so that the response waits for the commit.
                    since = holder.since if holder.session in ("", fence.session) else applied_index
                    changes.append([*key, *asking._replace(epoch=epoch, since=since).fields])
            elif fence.is_renewal or (holder and holder.session == fence.session and fence.epoch < holder.epoch):
                continue  # a late request, for example of a subscription that the client has closed
            elif holder is None or (not holder.owner and self._is_free_for(client_id, key, holder, now)):
                changes.append([*key, *asking.fields])
            else:
                continue
            granted.append(queue)
        leases = self._leases
        before = {key: leases.get(key, 0.0) for key in [(row[0], row[1], row[2]) for row in changes]}
        for key in before:
            leases[key] = until
        if granted and self._live.get(group) is None:
            self._live.pop(group, None)

        def logged(failure: Failure | None) -> None:
            if failure is not None:
                # The proposal failed, so it must not extend the previous holder's lease.
                for key, earlier in before.items():
                    if not self._holders.is_pending(key):
                        leases[key] = earlier
                self._live.pop(group, None)
            done(granted if failure is None else failure)

        if is_last_part:  # an owner lists all of its queues in each request
            self.release_expired(asking.owner, fence.epoch if fence.session else math.inf)
        if changes:
            self._propose(changes, logged)
        else:
            done(granted)

    def _is_free_for(self, client_id: str, key: LockKey, holder: Holder, now: float) -> bool:
        return holder.client_id == client_id or self._leases.get(key, 0.0) <= now

    def has_expired(self, owner: str) -> bool:
        """Return whether an owner has a lock whose lease is over. Valid only on the leader."""
        oldest = next(iter(self.owned.get(owner, ())), None)
        return oldest is not None and self._leases.get(oldest, 0.0) <= self._monotonic()

    def release_expired(self, owner: str, before_epoch: float = math.inf) -> None:
        """Release up to `LOCKS_PER_ENTRY` locks of an owner whose lease is over. Has an effect only on the leader."""
        now, owned = self._monotonic(), self.owned.get(owner, OrderedDict())
        oldest = takewhile(lambda key: self._leases.get(key, 0.0) <= now and owned[key].epoch < before_epoch, owned)
        expired = list(islice((key for key in oldest if not self._holders.is_pending(key)), LOCKS_PER_ENTRY))
        if expired:
            self._propose([[*key, None] for key in expired], ignore_result)

    def set_gone(self, owner: str, is_gone: bool) -> None:
        """Log for later leaders that an owner has gone, or is back. Has an effect only on the leader."""
        rows = (
            [*key, *holder._replace(is_gone=is_gone).fields]
            for key, holder in self.owned.get(owner, OrderedDict()).items()
            if holder.is_gone != is_gone and not self._holders.is_pending(key)
        )
        if changes := list(islice(rows, LOCKS_PER_ENTRY)):
            self._propose(changes, ignore_result)

    def is_gone(self, owner: str) -> bool:
        """Return whether an owner has locks, and all of them say that it has gone."""
        return owner in self.owned and all(holder.is_gone for holder in self.owned[owner].values())

    def unlock(
        self, group: str, client_id: str, queues: Sequence[MessageQueue], done: Done, fence: Fence = NO_FENCE
    ) -> None:
        """Release those of `queues` that the client holds. `done` is called after the commit."""
        changes: list[LockRow] = []
        for queue in queues:
            key = (group, queue.topic, queue.queue_id)
            # An uncommitted unlock is logged again, so that the response waits for the commit.
            if self.is_current(key, client_id, fence) or self._holders.is_being_deleted(key):
                changes.append([*key, None])
        if not changes:
            done(None)
            return
        self._propose(changes, done)

    def queues_of(self, group: str, client_id: str) -> list[MessageQueue]:
        """Return the queues, without a broker name, that a client may have locked once the log is committed."""
        by_topic = self._keys.get(group, {}).values()
        locked = {key: None for by_client in by_topic for key in by_client.get(client_id, ())}
        pending = (key for key in self._holders.pending_keys() if key[0] == group and key not in locked)
        keys = [*locked, *(key for key in pending if self.is_holder(key, client_id))]
        return [MessageQueue(topic, "", queue_id) for _group, topic, queue_id in keys]

    def is_current(self, key: LockKey, client_id: str, fence: Fence) -> bool:
        """Return whether the client has the lock, and has not asked for it again since it sent this request."""
        holder = self._holders.get_pending(key)
        if holder is None or holder.client_id != client_id or (fence.since is not None and fence.since < holder.since):
            return False
        return not (fence.session and holder.session) or (
            fence.session == holder.session and fence.epoch >= holder.epoch
        )

    def since(self, group: str, queues: Sequence[MessageQueue]) -> int:
        """Return the highest `Holder.since` of these queues."""
        holders = (self._holders.get_pending((group, queue.topic, queue.queue_id)) for queue in queues)
        return max((holder.since for holder in holders if holder), default=0)

    def is_renewed_since(self, group: str, queue: MessageQueue, moment: float) -> bool:
        """Return whether this leader has granted or renewed a lock at the monotonic time `moment`, or later."""
        holder = self._holders.get_pending(key := (group, queue.topic, queue.queue_id))
        return self._leases.get(key, 0.0) >= moment + (OWNED_LOCK_S if holder and holder.owner else self._lease_s)

    def is_holder(self, key: LockKey, client_id: str) -> bool:
        """Return whether the client has the lock once the log is committed, even if the lease is over."""
        holder = self._holders.get_pending(key)
        return holder is not None and holder.client_id == client_id

    def is_locked_by(self, group: str, queue: MessageQueue, client_id: str) -> bool:
        """Return whether the client holds the lock with an unexpired lease. Valid only on the leader."""
        key = (group, queue.topic, queue.queue_id)
        return self.holder(group, queue) == client_id and self._leases.get(key, 0.0) > self._monotonic()

    def is_ordered(self, group: str) -> bool:
        """Return whether any member of the consumer group holds an unexpired queue lock. Valid only on the leader."""
        now, by_topic, live = self._monotonic(), self._keys.get(group), self._live.get(group)
        if by_topic and (self._leases.get(live, 0.0) <= now if live else group not in self._live):
            keys = chain.from_iterable(map(_all_of, by_topic.values()))
            live = self._live[group] = next((key for key in keys if self._leases.get(key, 0.0) > now), None)
        return live is not None

    def ordered_groups(self) -> set[str]:
        """Return all consumer groups for which `is_ordered` is true."""
        now = self._monotonic()
        return {key[0] for key in self._holders.committed if self._leases.get(key, 0.0) > now}

    def holder(self, group: str, queue: MessageQueue) -> str | None:
        """Return the id of the client that has a queue's lock in the committed state, even if the lock has expired."""
        holder = self._holders.get((group, queue.topic, queue.queue_id))
        return None if holder is None else holder.client_id

    def leading(self) -> None:
        """Renew all locks when this node becomes the leader.

        The previous leader may have just renewed any of them, and renewals are not replicated.
        """
        now, lease_s = self._monotonic(), min(self._lease_s, CLIENT_LEASE_S)
        self._live = {}
        self._leases = {
            key: now + (OWNED_LOCK_S if (holder := self._holders.get_pending(key)) and holder.owner else lease_s)
            for key in (*self._holders.committed, *self._holders.pending_keys())
        } | {key: at + OWNED_LOCK_S for key, at in self._gone_at.items() if not self._holders.is_pending(key)}

    # --------------------------------------------------------------------------------------------------- state machine

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of the log operations that change the holders of locks.

        ["locks", rows] sets holders, and each row is a `LockRow`. Deleting a topic or consumer group removes its locks.
        """
        return {
            "locks": Operation(self.stage, lambda _term, rows: self.apply(rows), self.discard),
            **deletions(self._remove),
        }

    def stage(self, rows: list[LockRow]) -> None:
        for group, topic, queue_id, client_id, *owner in rows:
            self._holders.stage((group, topic, queue_id), None if client_id is None else Holder(client_id, *owner))

    def apply(self, rows: list[LockRow]) -> None:
        for group, topic, queue_id, *_holder in rows:
            key = group, topic, queue_id
            self._unindex(key)
            self._holders.apply(key)
            self._index(key)

    def _unindex(self, key: LockKey) -> None:
        if (holder := self._holders.get(key)) is None:
            return
        self.shares.count(key[0], -1)
        _delete(self._keys, *key[:2], holder.client_id, key)
        if holder.owner:
            self._gone_at.pop(key, None)
            _delete(self.owned, holder.owner, key)

    def _index(self, key: LockKey) -> None:
        self._live.pop(key[0], None)
        if (holder := self._holders.get(key)) is None:
            self._drop_lease(key)
            return
        self.shares.count(key[0], 1)
        self._keys.setdefault(key[0], {}).setdefault(key[1], {}).setdefault(holder.client_id, {})[key] = None
        if holder.owner:
            self.owned.setdefault(holder.owner, OrderedDict())[key] = holder
            if holder.is_gone:
                self._gone_at[key] = self._monotonic()

    def discard(self, rows: list[LockRow]) -> None:
        for group, topic, queue_id, *_holder in reversed(rows):
            self._holders.discard((group, topic, queue_id))

    def _remove(self, part: int, names: Collection[str]) -> None:
        """Remove the locks of groups (`part` 0) or topics (1). The next step or lookup does most of the work."""
        for group in list(self._keys if part else self._keys.keys() & names):
            for topic in self._keys[group].keys() & names if part else list(self._keys[group]):
                self._removed.append(by_client := self._keys[group][topic])
                self.shares.count(group, -sum(map(len, by_client.values())))
                self._live.pop(group, None)
                _delete(self._keys, group, topic)
        if self._removed:
            self._cleanup.later(self._finish_removal)

    def _finish_removal(self) -> None:
        """The locks may be too many for `_unindex`."""
        keys, self._removed = list(chain.from_iterable(map(_all_of, self._removed))), []
        holders, owned = list(map(self._table.committed.pop, keys)), self._owned
        owners = list(map(attrgetter("owner"), holders))
        whole = [owner for owner, locks in Counter(owners).items() if locks == len(owned.get(owner, ()))]
        self._cleanup.free(list(map(owned.pop, whole)), 1)
        for key, owner in compress(zip(keys, owners, strict=True), map(owned.__contains__, owners)):
            del owned[owner][key]
        for key in keys if self._gone_at else ():
            self._gone_at.pop(key, None)
        self._cleanup.free(keys, PART_ROWS, self._drop_lease)
        self._cleanup.free(holders, PART_ROWS)

    def _drop_lease(self, key: LockKey) -> None:
        if self._holders.get(key) is None and not self._holders.is_pending(key):
            self._leases.pop(key, None)

    def snapshot(self) -> LazyRows:
        return LazyRows.of(self._holders.committed, lambda key, holder: [*key, *holder.fields])

    def restore(self, snapshot: list[LockRow] | None) -> None:
        self._table, self._removed, self.shares = PendingTable(), [], KeyedShares()
        self._leases, self._gone_at, self._owned, self._keys, self._live = {}, {}, {}, {}, {}
        for group, topic, queue_id, *holder in snapshot or ():
            self._holders.committed[group, topic, queue_id] = Holder(*holder)
            self._index((group, topic, queue_id))
