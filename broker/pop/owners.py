"""Keeps popped messages with a consumer for as long as its process lives, without requiring that process to run.

A pop that names an owner is logged with an endless invisible time, and the leader ends that time.

- The client attaches its owners to an otherwise idle connection to each member. The kernel keeps that connection open
  while the process is paused, and closes it when the process dies. Members tell each other which owners they have.
- An owner that has lost its last connection loses its messages at once. If no member can tell what became of it, for
  example because a member has died, the owner has the invisible time that it asked for to show a sign of life.
- A running owner regularly confirms which messages it has. Any others, such as those of a lost response, are released.

Queue locks that name an owner end in the same way (see `broker.state.locks`).

The leases are replicated, and so is the end of an owner whose locks must outlast it. A new leader learns the rest from
the members' reports.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain, count, islice
from operator import attrgetter
from typing import Final, Protocol

import msgspec

from broker.access.service import AccessService
from broker.cluster.health import BrokerHealth
from broker.loop import NodeLoop
from broker.peer_messages import OWNERS_ATTACHED, OWNERS_DETACHED, broadcast
from broker.peer_versions import GONE_OWNERS_SINCE
from broker.pop.ack import AckService
from broker.service import NOT_LEADER, ErrorCode, Failure, ignore_result
from broker.state.changes import IdleWait
from broker.state.locks import Holder
from broker.state.machine import BrokerState
from broker.state.pop_batches import BatchKey, bits_of
from broker.state.pop_leases import Owner
from broker.steps import PART_CALLS, PART_ROWS, Steps, by_weight
from quorate._limits import POP_OWNERS, USER_OWNERS
from quorate.access.control import Principal
from quorate.access.model import Action
from quorate.access.token_buckets import Rate
from quorate.remoting.fastjson import DECODE_ERRORS
from quorate.remoting.pop_owners import OWNED_LOCK_S, Attachment, Confirmation, Offsets
from quorate.runtime.clock import next_tick

SCAN_INTERVAL_S: Final = 0.5
"""How often a member reports its owners, and the leader checks them."""
REPORT_VALID_S: Final = 2.0
RECONNECT_S: Final = 1.0
"""How long after the end of a connection its owners have to reconnect, or to be reported by another member."""
DETACHED_KEPT_S: Final = 5.0
"""How long the end of a connection is remembered. That outlasts an election."""
_FULL: Final = Failure(
    ErrorCode.OVERLOADED, f"[OVERLOAD]this broker has the limit of {POP_OWNERS} POP consumers: close unused clients"
)
_SHARE_USED: Final = Failure(
    ErrorCode.OVERLOADED, f"[OVERLOAD]this user has the limit of {USER_OWNERS} POP consumers: close unused clients"
)
_TOO_FAST: Final = Failure(ErrorCode.OVERLOADED, "[OVERLOAD]this user starts too many POP consumers: reuse them")
_ATTACHED_BURST_S: Final = 4.0
"""A user may attach `USER_OWNERS` new owners at once, and again after this time. All members must note each one."""
RECHECK_S: Final = 2 * OWNED_LOCK_S
"""How long after a change of rights or of the leader the owners' rights are checked. A lock's lease must end first."""
_decode_tokens = msgspec.msgpack.Decoder(list[str]).decode


class OwnerConnection(Protocol):
    """A direct connection of a client. See `quorate.remoting.connection.Connection` for the methods."""

    def keep_open(self, unreachable_s: float | None) -> None: ...


_COUNT: Final = attrgetter("count")


class OwnerPresence:
    """Knows which owners are attached to any member of the Raft group. Runs on every node."""

    def __init__(self, state: BrokerState, loop: NodeLoop, health: BrokerHealth) -> None:
        self._state = state
        self._clock = state.env.clock
        self._health = health
        self._tokens: dict[OwnerConnection, set[str]] = {}
        self._attached: dict[str, dict[OwnerConnection, float]] = {}
        """For each owner, its connections to this node, with the monotonic time at which its pause is too long."""
        self._reported: OrderedDict[str, float] = OrderedDict()
        """When another member last reported each owner, oldest first."""
        self._detached: OrderedDict[str, float] = OrderedDict()
        """When each owner lost a connection, oldest first, unless it has been seen since."""
        self.missing_since: dict[str, float] = {}
        """Since when this leader has had no sign of life of each owner that has messages or locks."""
        self._principals: dict[OwnerConnection, Principal] = {}
        self._counts: Counter[str] = Counter()
        """The number of attachments by user. Without access control, the user is ""."""
        self._rate = Rate()
        self._rate.per_second, self._rate.burst_s = int(USER_OWNERS / _ATTACHED_BURST_S), _ATTACHED_BURST_S
        loop.peer_messages.subscribe(self._receive, OWNERS_ATTACHED, OWNERS_DETACHED)

    def is_present(self, token: str, now: float) -> bool | None:
        """Return True if the owner is attached, False if it has gone, and None if that is not known."""
        if self._is_attached(token, now) or now < self._reported.get(token, -math.inf) + REPORT_VALID_S:
            return True
        return False if RECONNECT_S <= now - self._detached.get(token, -math.inf) < DETACHED_KEPT_S else None

    def heard_from(self, token: str) -> None:
        """Note a pop or a confirmation, from whose start the owner counts its time.

        An owner that counts as gone is back but not yet attached, which the next leader must know too.
        """
        self.missing_since.pop(token, None)
        if self.is_present(token, self._clock.monotonic()) is False:
            del self._detached[token]
            self._broadcast(OWNERS_ATTACHED, [token])

    def _is_attached(self, token: str, now: float) -> bool:
        return any(now < until for until in self._attached.get(token, {}).values())

    def attach(
        self, connection: OwnerConnection, attachment: Attachment, principal: Principal | None
    ) -> Failure | None:
        """Replace the owners of a connection."""
        principal = principal or Principal("", "")
        if self._principals.get(connection, principal).user != principal.user:
            self._detach(connection, set(self._tokens[connection]), has_gone=False)
        owners, before = attachment.owners, set(self._tokens.get(connection, ()))
        if self._counts.total() + len(owners) - len(before) > POP_OWNERS:
            return _FULL
        if principal.user and self._counts[principal.user] + len(owners) - len(before) > USER_OWNERS:
            return _SHARE_USED
        now, added = self._clock.monotonic(), owners.keys() - before
        if principal.user and added:
            if not self._rate.allows(principal.user, len(added), now):
                return _TOO_FAST
            self._rate.take(principal.user, len(added), now)
        self._detach(connection, before - owners.keys())
        for token, pause_s in owners.items():
            connections = self._attached.setdefault(token, {})
            self._counts[principal.user] += connection not in connections
            connections[connection] = now + pause_s
            self._detached.pop(token, None)
        self.report(sorted(added), now)
        if owners:
            self._tokens[connection], self._principals[connection] = set(owners), principal
            # The timer of keepalive probes starts again when the broker sends data, so the time can pass twice.
            connection.keep_open(attachment.unreachable_s / 2)
        return None

    def disconnected(self, connection: OwnerConnection) -> None:
        if connection in self._tokens:
            # A load balancer closes the connections of a node that is not ready.
            is_dropped = self._state.config.group_address is not None and self._health.problem() is not None
            has_gone = not (is_dropped or self._health.is_stopping)
            self._detach(connection, set(self._tokens[connection]), has_gone=has_gone)

    def detach_paused(self) -> None:
        """Detach the owners that have been silent for longer than they allowed."""
        now = self._clock.monotonic()
        for connection, tokens in list(self._tokens.items()):
            self._detach(connection, {token for token in tokens if self._attached[token][connection] <= now})

    def detach_revoked(self, access: AccessService) -> None:
        """Detach the owners whose user was deleted or disabled, or whose key was replaced."""
        for connection, principal in list(self._principals.items()) if access.is_enforcing else ():
            if not access.is_user(principal):
                self._detach(connection, set(self._tokens[connection]))

    def _detach(self, connection: OwnerConnection, tokens: set[str], *, has_gone: bool = True) -> None:
        if not tokens:
            return
        self._counts -= Counter({self._principals[connection].user: len(tokens)})
        for token in tokens:
            del self._attached[token][connection]
            if not self._attached[token]:
                del self._attached[token]
        self._tokens[connection] -= tokens
        if not self._tokens[connection]:
            del self._tokens[connection], self._principals[connection]
            connection.keep_open(None)
        if has_gone and (gone := sorted(token for token in tokens if token not in self._attached)):
            self._note(OWNERS_DETACHED, gone)
            self._broadcast(OWNERS_DETACHED, gone)

    def report(self, tokens: Iterable[str], now: float) -> None:
        """Tell the other members which of these owners are attached to this node."""
        if attached := [token for token in tokens if token in self._attached and self._is_attached(token, now)]:
            self._broadcast(OWNERS_ATTACHED, attached)

    def _broadcast(self, kind: int, tokens: list[str]) -> None:
        broadcast(self._state.raft, bytes((kind,)) + msgspec.msgpack.encode(tokens))

    def _receive(self, peer: str, payload: bytes) -> None:
        try:
            tokens = _decode_tokens(payload[1:])
        except DECODE_ERRORS as error:
            self._state.log.warning("a report about POP consumers cannot be read", peer=peer, reason=str(error))
            return
        self._note(payload[0], tokens)
        if payload[0] == OWNERS_DETACHED:
            self.report(tokens, self._clock.monotonic())  # the regular reports leave out owners without messages

    def _note(self, kind: int, tokens: list[str]) -> None:
        """Record a report. The latest one counts, because a member that still has the owner reports it again."""
        now = self._clock.monotonic()
        table = self._reported if kind == OWNERS_ATTACHED else self._detached
        for token in tokens:
            self._reported.pop(token, None)
            self._detached.pop(token, None)
            table[token] = now
        while table and next(iter(table.values())) < now - DETACHED_KEPT_S:
            table.popitem(last=False)
        leased, locking = self._state.tables.pop_leases.owners(), self._state.locks.owned
        for token in list(islice(table, max(0, min(2 * len(tokens), len(table) - POP_OWNERS)))):
            if token in leased or token in locking:  # other users' idle owners must not displace it
                table.move_to_end(token)
            else:
                del table[token]


class OwnerService:
    """Releases the messages and locks of owners that have gone, and the messages that their owners do not have."""

    def __init__(self, state: BrokerState, presence: OwnerPresence, acks: AckService, access: AccessService) -> None:
        self._state = state
        self._access = access
        self._checked_for, self._recheck_until = (-1, -1), 0.0
        self._clock = state.env.clock
        self._presence = presence
        self._acks = acks
        self._leases = state.tables.pop_leases
        self._locks = state.locks
        self._interrupted = state.tables.interrupted_pops

    def confirm(self, group: str, confirmation: Confirmation) -> Steps[Offsets | Failure]:
        """Release the owner's messages that it does not list, and return the listed ones that are no longer its own.

        The caller must first confirm that this node is still the leader.
        """
        self._presence.heard_from(confirmation.owner)
        pending, unreadable = set(confirmation.pending_pops), set(confirmation.unreadable_pops)
        # An ordered queue stays while the owner lists any message of it: that call may be from before a reset.
        in_use = {(topic, queue_id) for topic, queue_id, _offsets in confirmation.messages if 0 <= queue_id < 1 << 31}
        owned: list[tuple[BatchKey, bool, list[int]]] = []
        # Only the broker's own offsets become keys. A client could choose numbers whose hashes collide.
        is_listed: dict[tuple[str, int, int], bool] = {}
        term, listed = self._state.term, count(1)
        for lease, pause in by_weight(list(self._leases.of_owner(confirmation.owner)), _COUNT):
            yield from pause
            assert lease.owner is not None
            serial = lease.owner.serial
            if lease.receiver.group != group or serial >= confirmation.next_pop or serial in pending:
                continue
            if serial in unreadable and not any(lease.is_ordered and key[1:3] in in_use for key in lease.batches):
                self._acks.expire(lease)
                continue
            for key, bits in lease.batches.items():
                offsets = self._acks.offsets_in_flight(key, bits, is_ordered=lease.is_ordered)
                owned.append((key, lease.is_ordered, offsets))
                is_listed.update({(key.topic, key.queue_id, at): False for at in offsets})
        lost: Offsets = []
        for topic, queue_id, offsets in confirmation.messages:
            gone = []
            for at in offsets:
                if next(listed) % PART_ROWS == 0:
                    yield None
                if (place := (topic, queue_id, at)) in is_listed:
                    is_listed[place] = True
                if place not in is_listed or self._is_lost(group, *place):
                    gone.append(at)
            if gone:
                lost.append((topic, queue_id, gone))
        for (key, is_ordered, offsets), pause in by_weight(owned, lambda row: len(row[2]) or 1):
            yield from pause
            if self._state.term != term:
                return NOT_LEADER
            if is_ordered and key[1:3] in in_use:
                continue
            if released := [at for at in offsets if not is_listed[key.topic, key.queue_id, at]]:
                self._acks.release(key, bits_of(key.start, released), ignore_result, is_ordered=is_ordered)

        def has_ended(key: BatchKey, owner: Owner) -> bool:
            has_arrived = owner.serial < confirmation.next_pop and owner.serial not in pending
            return key.group == group and has_arrived and key[1:3] not in in_use

        yield from self._end_interrupted(confirmation.owner, has_ended)
        return lost

    def _end_interrupted(self, token: str, has_ended: Callable[[BatchKey, Owner], bool]) -> Steps[None]:
        """Free those queues that an owner has kept since a reset in which its call `has_ended`."""
        term = self._state.term
        for (key, owner), pause in by_weight(self._interrupted.of_owner(token), lambda _row: 1):
            yield from pause
            if not self._leads_in(term):
                return
            if has_ended(key, owner):
                self._acks.end_ordered(key, [key.start])

    def _is_lost(self, group: str, topic: str, queue_id: int, offset: int) -> bool:
        """Return whether a leased message was purged, or its ordered queue has expired and is open to any pop."""
        window = self._state.tables.pop_order.get((group, topic, queue_id))
        is_ending = self._acks.is_changing((group, topic, queue_id))
        is_open = window is not None and (is_ending or window.visible_at <= self._clock.monotonic())
        return is_open or self._state.queues.is_hidden(topic, queue_id, offset)

    async def run(self) -> None:
        """Report and check the owners that have messages or locks. Runs until cancelled."""
        state = self._state
        idle, pacer = IdleWait(state.changes, self._clock), state.steps.pacer(PART_ROWS)
        while True:
            if not self._leases.owners() and not self._locks.owned and not self._interrupted.rows:
                await idle.until_change()
            await self._clock.sleep_until(next_tick(self._clock, SCAN_INTERVAL_S))
            now = self._clock.monotonic()
            tokens = list(dict.fromkeys([*self._leases.owners(), *self._locks.owned, *self._interrupted.by_owner]))
            self._presence.report(tokens, now)
            missing, tokens = self._presence.missing_since, tokens if state.is_ready_leader else []
            self._presence.missing_since = {token: missing[token] for token in tokens if token in missing}
            if self._checked_for != (latest := (state.term, self._access.control.version)) and state.is_ready_leader:
                self._checked_for, self._recheck_until = latest, now + RECHECK_S
            term, absent = state.term, defaultdict[str, list[str]](list)
            for token in tokens:
                if not self._leads_in(term):
                    break
                if self._presence.is_present(token, now := self._clock.monotonic()):
                    self._scan(token, now)
                    await pacer.add(self._rows_of(token))
                elif (first := self._first_use(token)) is not None:
                    absent[first.user].append(token)
                    await pacer.add()
            for user, own in absent.items():  # their locks may take seconds to release
                state.steps.once(("absent", user), self._scan_absent(own, term), user)

    def _scan_absent(self, tokens: list[str], term: int) -> Steps[None]:
        yield None
        for token, pause in by_weight(tokens, self._rows_of, PART_ROWS):
            yield from pause
            if not self._leads_in(term):
                return
            self._scan(token, self._clock.monotonic())

    def _rows_of(self, token: str) -> int:
        return len(self._locks.owned.get(token, ())) + min(len(self._leases.of_owner(token)), PART_CALLS)

    def _first_use(self, token: str) -> Owner | Holder | None:
        """Return how an owner was named in its oldest pop, or else in a lock."""
        popped = (lease.owner for lease in self._leases.of_owner(token))
        interrupted = (owner for _key, owner in self._interrupted.of_owner(token))
        return next(chain(popped, interrupted, self._locks.owned.get(token, {}).values()), None)

    def _scan(self, token: str, now: float) -> None:
        """Release what an owner has lost. If it has very many locks, the next scans continue with the others."""
        missing_since = self._presence.missing_since.pop(token, now)
        if self._access.is_enforcing and now < self._recheck_until:
            self._release_denied(token)
        is_present = self._presence.is_present(token, now)
        if is_present is not None and not self._state.raft.older_members(GONE_OWNERS_SINCE):
            self._locks.set_gone(token, not is_present)
        if is_present is None and self._locks.is_gone(token):
            self._locks.release_expired(token)
        elif not is_present:
            self._check(token, -math.inf if is_present is False else missing_since, now)

    def _release_denied(self, token: str) -> None:
        """Release the messages and locks for which an owner's user no longer has the rights."""
        if not self._state.steps.once(("denied", token), self._release_denied_leases(token)):
            self._recheck_until = self._clock.monotonic() + RECHECK_S
        uses = {(holder, *key[:2]): None for key, holder in self._locks.owned.get(token, {}).items()}
        if any(self._is_denied(*each) for each in uses):
            self._locks.release_expired(token)
            if self._locks.has_expired(token):
                self._recheck_until = self._clock.monotonic() + RECHECK_S

    def _release_denied_leases(self, token: str) -> Steps[None]:
        term = self._state.term
        for lease, pause in by_weight(list(self._leases.of_owner(token)), _COUNT):
            yield from pause
            if not self._leads_in(term):
                return
            if lease.owner is not None and self._is_denied(lease.owner, *lease.receiver[:2]):
                for key, bits in list(lease.batches.items()):
                    self._acks.release(key, bits, ignore_result, is_ordered=lease.is_ordered)
        yield from self._end_interrupted(token, lambda key, owner: self._is_denied(owner, key.group, key.topic))

    def _leads_in(self, term: int) -> bool:
        return self._state.is_ready_leader and self._state.term == term

    def _is_denied(self, owner: Owner | Holder, group: str, topic: str) -> bool:
        access, principal = self._access, Principal(owner.user, owner.host)
        rights = access.group_rights(Action.SUB, group, [topic])
        return bool(owner.user) and not (access.is_user(principal) and access.allows(principal, rights))

    def _check(self, token: str, missing_since: float, now: float) -> None:
        first = self._first_use(token)
        self._presence.missing_since[token] = missing_since
        if first is not None and now >= missing_since + max(REPORT_VALID_S, first.invisible_ms / 1000):
            if self._leases.of_owner(token):
                self._state.steps.once(("expired", token), self._expire_leases(token), first.user)
            if token in self._interrupted.by_owner:
                is_present = partial(self._presence.is_present, token)
                ending = self._end_interrupted(token, lambda *_: not is_present(self._clock.monotonic()))
                self._state.steps.once(("interrupted", token), ending, first.user)
            self._locks.release_expired(token)

    def _expire_leases(self, token: str) -> Steps[None]:
        """End the leases of a missing owner. It keeps the rest if it shows a sign of life meanwhile."""
        term, since = self._state.term, self._presence.missing_since[token]
        for lease, pause in by_weight(list(self._leases.of_owner(token)), _COUNT):
            yield from pause
            is_back = self._presence.is_present(token, self._clock.monotonic())
            if is_back or self._presence.missing_since.get(token, math.inf) > since or not self._leads_in(term):
                return
            self._acks.expire(lease)
        del self._presence.missing_since[token]  # its later pops get the whole time again
