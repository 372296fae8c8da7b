"""The replicated table of leases. A lease records which client received the messages of one pop.

A lease serves two purposes. The leader keeps the messages invisible only as long as that client is alive, and it sends
them to the client again if the response to the pop may have been lost. `broker.pop.lease_service` makes both decisions
for gRPC clients, and `broker.pop.owners` the first one for leases with an owner.

A lease is removed with the last of its in-flight batches, so the limits on in-flight messages also bound this table.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import lru_cache
from itertools import chain, islice, starmap
from typing import Any, Final, NamedTuple

from attrs import define

from broker.state.pop_batches import BATCHES_PER_PART, BatchKey, stored_key
from broker.state.table import Cleanup, LazyRows, Operation, Partitions, released, released_items, shared

PARTITION_LEASES: Final = 4_096
"""The most leases that one change copies after a snapshot."""


class Receiver(NamedTuple):
    """The receives of one client from one assigned queue. Most clients have one at a time."""

    group: str
    topic: str
    number: int
    """Distinguishes the loops that one client runs for the same topic."""
    client_id: str


class Owner(NamedTuple):
    """A POP consumer that keeps its messages while it is connected, as one of its pops has named it."""

    token: str
    serial: int
    """The number of the pop among those of this owner."""
    invisible_ms: int
    """How long the owner keeps its messages if nothing is known about it."""
    user: str = ""
    host: str = ""
    """The principal of the pop, whose rights the owner needs. Empty without access control."""

    @property
    def fields(self) -> tuple[Any, ...]:
        """The owner's part of a row. Without a user, it has the form that release 0.5.0 reads."""
        return self if self.user else self[:3]


@define(eq=False)
class Lease:
    """The messages that one pop gave to a client."""

    receiver: Receiver
    is_ordered: bool
    auto_renew: bool
    """Whether the messages become visible as soon as the client has gone, instead of at a time that it chose."""
    count: int
    """The number of messages that were delivered."""
    batches: dict[BatchKey, int]
    """The bitmap of the delivered messages for each batch that still has messages in flight."""
    term: int
    """The Raft term in which the messages were last sent."""
    path: str
    """Identifies the connections over which the messages were last sent."""
    attempt_id: str
    owner: Owner | None = None
    partition: int = 0
    """Where this node's table keeps the lease. This is not replicated."""
    is_undelivered: bool = False
    """Whether this node responded with an error instead of the messages. This is not replicated."""
    deadline: float | None = None
    """The monotonic time at which the client stopped waiting for this node's response. This is not replicated."""
    sent_at: float = 0.0
    """The monotonic time of this node's response, if there is a `deadline`. This is not replicated."""
    sent_batches: Collection[BatchKey] = ()
    """The batches of that response, including those that have since been finished. This is not replicated."""
    is_read: bool = False
    """Whether the client has read that response before its deadline. This is not replicated."""
    is_followed: bool = False
    """Whether a new receive has followed that response in time. This is not replicated."""
    reachable_at: float | None = None
    """The monotonic time at which this leader last heard from the client's node. This is not replicated."""
    awaited_until: float | None = None
    """The monotonic time until which this leader waits for a first sign of life of the client. Not replicated."""
    is_confirming: bool = False
    """Whether this node is logging that the response has arrived. This is not replicated."""
    is_responding: bool = False
    """Whether this node is still preparing a response with the messages. This is not replicated."""
    acks_may_wait: bool = False
    """Whether the client does not await the responses to its acknowledgements. This is not replicated."""
    resends: int = 0
    """How often this node has sent the messages again. This is not replicated."""
    is_released: bool = False
    """Whether this node has ended the invisible time. This is not replicated."""
    is_returned: bool = False
    """Whether the client has shut down cleanly, so that its messages lose no attempt. This is not replicated."""
    confirm_by: float | None = None
    """The monotonic time until which this leader waits for evidence that the response has arrived. Not replicated."""


_Version = tuple[dict[BatchKey, int], int, int, str, str, bool]
"""What the log changes in a lease, for snapshots to share: batches, count, term, path, attempt id and confirmation."""
_shared_receiver: Final = lru_cache(maxsize=4_096)(Receiver)


class PopLeases:
    """Holds the leases on in-flight messages, and tracks which of them their clients are known to have received."""

    def __init__(self, cleanup: Cleanup | None = None) -> None:
        self.cleanup = cleanup or Cleanup()
        self._by_batch: dict[BatchKey, Lease] = {}
        self._all: Partitions[int, Lease, _Version] = Partitions()
        self._newest = 0
        """The partition that takes new leases."""
        self._unowned: dict[Lease, None] = {}
        self._by_client: dict[str, dict[Lease, None]] = {}
        """The unowned leases by client id."""
        self._by_owner: dict[str, dict[Lease, None]] = {}
        self._attempts: dict[tuple[str, str], tuple[int, int]] = {}
        """By owner and attempt id, the number of ordered leases, and the highest serial that one of them has had."""
        self._unconfirmed: dict[Receiver, dict[Lease, None]] = {}
        self._removed: list[Iterator[BatchKey]] = []
        """The batches of deleted topics and groups that are yet to be finished."""

    def __iter__(self) -> Iterator[Lease]:
        return chain.from_iterable(self._all.values())

    def unowned(self) -> Collection[Lease]:
        return self._unowned.keys()

    def of_client(self, client_id: str) -> list[Lease]:
        """Return a client's unowned leases, oldest first."""
        return list(self._by_client.get(client_id, ()))

    def owners(self) -> Collection[str]:
        """Return the tokens of the owners that have leases."""
        return self._by_owner.keys()

    def of_owner(self, token: str) -> Collection[Lease]:
        """Return an owner's leases, oldest first. Copy them before anything may be applied."""
        return self._by_owner.get(token, {}).keys()

    def is_overtaken(self, owner: Owner, attempt_id: str) -> bool:
        """Return whether a later ordered pop of this owner with the same attempt id has got a lease."""
        return self._attempts.get((owner.token, attempt_id), (0, owner.serial))[1] > owner.serial

    def _count_attempt(self, lease: Lease, sign: int) -> None:
        if lease.owner is not None and lease.is_ordered:
            count, serial = self._attempts.pop(key := (lease.owner.token, lease.attempt_id), (0, lease.owner.serial))
            if count + sign:
                self._attempts[key] = count + sign, max(serial, lease.owner.serial)

    def unconfirmed(self, receiver: Receiver) -> list[Lease]:
        """Return the leases whose messages may not have reached `receiver`, oldest first."""
        return list(self._unconfirmed.get(receiver, ()))

    def is_confirmed(self, lease: Lease) -> bool:
        return lease not in self._unconfirmed.get(lease.receiver, ())

    def of_batch(self, key: BatchKey) -> Lease | None:
        return self._by_batch.get(key)

    def finish(self, key: BatchKey) -> None:
        """Note that a batch has no more messages in flight. The POP tables call this while they apply an entry."""
        lease = self._by_batch.pop(key, None)
        if lease is not None:
            lease.batches = lease.batches.copy()
            del lease.batches[key]
            if lease.batches:
                self._changed(lease)
                return
            self._all.remove(lease.partition, lease)
            if lease.owner is None:
                del self._unowned[lease]
                _discard(self._by_client, lease.receiver.client_id, lease)
                _discard(self._unconfirmed, lease.receiver, lease)
            else:
                _discard(self._by_owner, lease.owner.token, lease)
                self._count_attempt(lease, -1)

    def finish_later(self, keys: Iterator[BatchKey], count: int) -> None:
        """Finish at most `count` batches of a deleted topic or group, in steps."""
        self._removed.append(keys)
        self.cleanup.for_each(range(count // BATCHES_PER_PART + 1), self.finish_removed)

    def finish_removed(self, _number: int = 0) -> bool:
        """Finish the next few batches of deleted topics and groups. Return whether any may be left."""
        if self._removed:
            if len(part := list(islice(self._removed[-1], BATCHES_PER_PART))) < BATCHES_PER_PART:
                self._removed.pop()
            for key in part:
                self.finish(key)
        return bool(self._removed)

    def _changed(self, lease: Lease) -> None:
        version = lease.batches, lease.count, lease.term, lease.path, lease.attempt_id, self.is_confirmed(lease)
        self._all.writable(lease.partition)[lease] = version

    # ------------------------------------------------------------------------------------------------ state machine

    def check_invariants(self) -> None:
        count = sum(map(len, self._all.values()))
        assert len(self._unconfirmed) <= count, "an unconfirmed lease is a lease"
        assert len(self._unowned) + len(self._by_owner) <= count, "every owner has a lease"
        assert len(self._attempts) <= count, "every attempt has a lease"
        assert self._all or not self._by_batch, "a leased batch has a lease"

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of this table's log operations.

        - ["pop_lease", *receiver, is ordered, auto-renew, path, attempt id, rows, *owner] adds a lease, in the same
          entry as its pop. Each row is [*batch key, bitmap]. The owner is optional.
        - ["pop_lease_confirmed", *batch key] notes that the client has received the lease that includes this batch.
        - ["pop_lease_resent", *batch key, path, attempt id] notes that the lease's messages are sent again.
        - ["pop_lease_withheld", *batch key, bitmap] notes that the response omits these messages.
        """
        return {
            "pop_lease": Operation(apply=self._add),
            "pop_lease_confirmed": Operation(apply=self._confirm),
            "pop_lease_resent": Operation(apply=self._resent),
            "pop_lease_withheld": Operation(apply=self._withheld),
        }

    def _add(self, term: int, *fields: Any) -> None:
        receiver, (is_ordered, auto_renew, path, attempt_id, rows, *owner) = _shared_receiver(*fields[:4]), fields[4:]
        batches = _batches_of(rows)
        count = sum(bits.bit_count() for bits in batches.values())
        self._put(Lease(receiver, is_ordered, auto_renew, count, batches, term, path, attempt_id, _owner_of(owner)))

    def _put(self, lease: Lease) -> None:
        for key in lease.batches:
            self.finish(key)  # an ordered and an unordered pop in the same millisecond can have the same key
            self._by_batch[key] = lease
        if len(self._all.get(self._newest, ())) >= PARTITION_LEASES:
            self._newest += 1
        lease.partition = self._newest
        if lease.owner is None:
            self._unowned[lease] = None
            self._by_client.setdefault(lease.receiver.client_id, {})[lease] = None
            self._unconfirmed.setdefault(lease.receiver, {})[lease] = None
        else:
            self._by_owner.setdefault(lease.owner.token, {})[lease] = None
            self._count_attempt(lease, 1)
        self._changed(lease)

    def _confirm(self, _term: int, *key: Any) -> None:
        lease = self._by_batch.get(BatchKey(*key))
        if lease is not None:
            self._set_confirmed(lease)

    def _set_confirmed(self, lease: Lease) -> None:
        _discard(self._unconfirmed, lease.receiver, lease)
        self._changed(lease)

    def _resent(self, term: int, *fields: Any) -> None:
        *key, path, attempt_id = fields
        lease = self._by_batch.get(BatchKey(*key))
        if lease is not None:
            self._count_attempt(lease, -1)
            lease.term, lease.path, lease.attempt_id = term, path, attempt_id
            self._count_attempt(lease, 1)
            self._changed(lease)

    def _withheld(self, _term: int, *fields: Any) -> None:
        key, bits = BatchKey(*fields[:-1]), fields[-1]
        if (lease := self._by_batch.get(key)) is not None:
            lease.count -= (lease.batches[key] & bits).bit_count()
            lease.batches = lease.batches | {key: lease.batches[key] & ~bits}
            self._changed(lease)

    def snapshot(self) -> LazyRows:
        while self.finish_removed():
            pass
        parts = self._all.share().values()
        rows = map(released_items, released(parts))
        return LazyRows(sum(map(len, parts)), starmap(_row_of, chain.from_iterable(rows)))

    def restore(self, snapshot: list[list[Any]] | None) -> None:
        self._by_batch.clear()
        self._removed.clear()
        self._all = Partitions()
        self._unowned.clear()
        self._by_client.clear()
        self._by_owner.clear()
        self._attempts.clear()
        self._unconfirmed.clear()
        for receiver, (is_ordered, auto_renew, count), rows, (term, path, attempt_id), is_confirmed, *owner in (
            snapshot or ()
        ):
            lease = Lease(
                _shared_receiver(*receiver),
                is_ordered,
                auto_renew,
                count,
                _batches_of(rows),
                term,
                path,
                attempt_id,
                _owner_of(owner),
            )
            self._put(lease)
            if is_confirmed:
                self._set_confirmed(lease)


def _row_of(lease: Lease, version: _Version) -> list[Any]:
    batches, count, *sent, is_confirmed = version
    rows, owner = [[*key, bits] for key, bits in batches.items()], lease.owner.fields if lease.owner else ()
    return [list(lease.receiver), [lease.is_ordered, lease.auto_renew, count], rows, sent, is_confirmed, *owner]


def _discard[K](index: dict[K, dict[Lease, None]], key: K, lease: Lease) -> None:
    leases = index.get(key)
    if leases is not None:
        leases.pop(lease, None)
        if not leases:
            del index[key]


def _owner_of(fields: list[Any]) -> Owner | None:
    return Owner(shared(fields[0]), fields[1], fields[2], *map(shared, fields[3:])) if fields else None


def _batches_of(rows: list[list[Any]]) -> dict[BatchKey, int]:
    return {stored_key(*key): bits for *key, bits in rows}
