"""The lease service: keeps messages invisible while their consumer is alive, and repeats responses that were lost.

Auto-renewal needs no periodic log entries. The pop is logged with a long invisible time and a lease that names the
client. Whichever node leads ends that time early once the client has gone. The receipts therefore never change.

A lost response would hide its messages for that long time, and block an ordered queue. A lease therefore needs
evidence that its response has arrived: an acknowledgement of one of its messages, or the report that the client has
read it (`quorate.grpc.arrivals`). If the client has one receive at a time, its next one will also do, provided that it
takes the same connections and precedes the deadline. Without evidence, or if it repeats its attempt id, the client gets
the same messages again. If it asks no more, the lease ends and costs no attempt.

A simple consumer asks when and where it likes, so it gets a response again only after an error or a change of leader.
Otherwise its messages become visible at the time that it chose.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Set
from functools import partial
from typing import Final

from attrs import evolve

from broker.access.service import AccessService
from broker.consume.sessions import SessionTable
from broker.jobs import TOO_MANY_READS, Jobs
from broker.pop.ack import AckService, Receipt
from broker.pop.batcher import PopBatcher
from broker.pop.service import Popped, PoppedBatch, PopRequest, PopService
from broker.service import Callback, Caller, Done, Failure, ignore_result
from broker.shares import user_of
from broker.state.changes import IdleWait
from broker.state.machine import BrokerState
from broker.state.pop_batches import BatchKey, bits_of, offsets_of
from broker.state.pop_leases import Lease, Receiver
from broker.steps import PART_CALLS, PART_ROWS, Steps
from quorate.grpc.arrivals import IN_TIME_S, PING_AFTER_S
from quorate.grpc.clients import Traits
from quorate.runtime.clock import next_tick

RELEASE_INTERVAL_S: Final = 0.5
FIRST_SIGN_WAIT_S: Final = 45.0
"""How long a leader waits for a sign of life of a consumer that it does not know. Heartbeats can be 30 s apart."""
EVIDENCE_WAIT_S: Final = 40.0
"""How long an auto-renewed lease lasts without evidence that its response has arrived."""
PAUSE_MAX_S: Final = 900.0
"""How long a client that `drops_responses` may pause after it has read one. It then asks no more either."""
NODE_WAIT_S: Final = 30.0
"""How long a lease outlasts the only node at which its client can acknowledge."""
RESENDS_MAX: Final = 3
"""A client that cannot decode a response repeats its attempt id forever. Its messages are then redelivered instead."""
ACK_WAIT_S: Final = 0.3
"""How long to wait for evidence that is on its way before repeating a response."""
Withheld = dict[Receipt, Callable[[Receipt, Done], None]]
"""The popped messages that a response omits, each with the function that disposes of it."""


def lease_path(connections: str, node: str, *, is_tied: bool) -> str:
    """Return the `path` of a request that entered the Raft group at `node`. A tied client can use no other node."""
    return f"{connections} {'tied' if is_tied else 'via'} {node}"


def _node_of(lease: Lease) -> tuple[str, bool]:
    """Return the `node` and `is_tied` of `lease_path`. A lease of an older release has "" and False."""
    kind, _, node = lease.path.partition(" ")[2].partition(" ")
    return node, kind == "tied"


class LeaseService:
    """Serves pops whose messages are leased to the receiving client. Runs on the leader."""

    def __init__(
        self,
        state: BrokerState,
        pops: PopService,
        acks: AckService,
        batcher: PopBatcher,
        jobs: Jobs,
        access: AccessService,
        sessions: SessionTable,
    ) -> None:
        self._sessions = sessions
        self._state = state
        self._pops = pops
        self._acks = acks
        self._batcher = batcher
        self._jobs = jobs
        self._access = access
        self._leases = state.tables.pop_leases
        self._clock = state.env.clock
        self._gone: dict[str, bool] = {}
        """The clients that have gone since their leases were checked, and whether each has shut down cleanly."""
        self._term = -1
        self._inherited: set[Lease] = set()
        """The leases that existed when this node began to lead in `_term`, and have not been checked since."""

    # ----------------------------------------------------------------------------------------------- lost responses

    def receive(self, caller: Caller, request: PopRequest, done: Callback[Popped], traits: Traits) -> None:
        """Pop messages as `PopService.receive` does, unless the client must get those of an earlier pop again."""
        if request.receiver is None:
            self._pops.receive(caller, request, done)
            return
        done = partial(self._responded, request.deadline, done)
        lost: Lease | None = None
        examined = 0
        for lease in self._leases.unconfirmed(request.receiver):
            if lease.is_confirming or lease.is_responding:
                continue
            has_arrived = self._has_arrived(request, lease, traits)
            if not has_arrived and self._is_in_time(request, lease):
                lease.is_followed = True  # perhaps by another of the client's loops
                continue
            if examined >= PART_ROWS:  # the others are left to later receives
                break
            examined += 1 if has_arrived else lease.count
            may_be_incomplete = traits.keeps_cut_response or (_is_retry(request, lease) and not lease.is_read)
            if has_arrived:
                self._confirm(lease)
            elif self._is_untouched(lease):
                lease.is_undelivered |= traits.keeps_cut_response  # it may yet acknowledge the part that it has
                lost = lost or lease
            elif may_be_incomplete and not lease.is_released:
                self._give_back(lease)
            else:
                self._confirm(lease)
        if lost is None:
            self._pops.receive(caller, request, done)
            return
        lost.is_responding = True  # a concurrent request must not get the messages too

        def resent(result: Popped | Failure | None) -> None:
            lost.is_responding = False
            lost.is_undelivered |= isinstance(result, Failure)
            if result is None:
                self._pops.receive(caller, request, done)
            else:
                done(result)

        job = partial(self._resend, caller, request, lost, traits, resent)
        if not self._jobs.start(job, resent, caller.peer_text, user=user_of(caller.principal)):
            resent(TOO_MANY_READS)

    def note_responding(self, popped: Popped, is_responding: bool) -> None:
        """Note whether a response is waiting in this node. Until it has been sent, it cannot have been lost."""
        if popped.batches and (lease := self._leases.of_batch(popped.batches[0].key)) is not None:
            lease.is_responding = is_responding

    def note_rejected(self, popped: Popped) -> None:
        """Note that the client cannot read a response, so that its next request is no evidence of its arrival."""
        if (lease := self._leases.of_batch(popped.batches[0].key)) is not None:
            lease.is_undelivered = True

    def note_read(self, receiver: Receiver, batches: Set[BatchKey], traits: Traits) -> None:
        """Note that a client has read the responses with these batches. It may still fail to decode them."""
        for lease in self._leases.unconfirmed(receiver):
            if self._was_sent(lease) and not batches.isdisjoint(lease.sent_batches):
                lease.is_read = True
                lease.confirm_by = lease.sent_at + PAUSE_MAX_S if traits.drops_responses else math.inf
                if lease.is_followed and not lease.is_responding:
                    self._confirm(lease)

    def _confirm(self, lease: Lease) -> None:
        def logged(_failure: Failure | None) -> None:
            lease.is_confirming = False

        lease.is_confirming = True
        confirmed = ("pop_lease_confirmed", *next(iter(lease.batches)))
        self._batcher.log((), (), logged, operations=[confirmed], may_wait=True)

    def _responded(self, deadline: float | None, done: Callback[Popped], result: Popped | Failure) -> None:
        batches = () if isinstance(result, Failure) else result.batches
        if batches and (sent := self._leases.of_batch(batches[0].key)) is not None:
            sent.deadline, sent.confirm_by = math.inf if deadline is None else deadline, None
            sent.sent_at, sent.sent_batches = self._clock.monotonic(), sent.batches
            sent.is_read = sent.is_followed = False
        done(result)

    def withhold(self, popped: Popped, withheld: Withheld, done: Callback[Popped]) -> None:
        """Dispose of the leased messages that a response omits. `done` gets the others once that is committed."""
        failures: list[Failure | None] = []
        lease, kept = self._leases.of_batch(next(iter(withheld)).key), []
        for key, messages, times in popped.batches:
            omitted = {receipt.offset for receipt in withheld if receipt.key == key}
            if omitted:
                self._acks.withhold(key, bits_of(key.start, omitted))
            if rest := {offset: data for offset, data in messages.items() if offset not in omitted}:
                kept.append(PoppedBatch(key, rest, times))

        def disposed(failure: Failure | None) -> None:
            failures.append(failure)
            if len(failures) < len(withheld):
                return
            if lease is not None:
                lease.is_responding = False
                if any(failures):  # the client is not to blame, so no message loses an attempt
                    lease.is_undelivered, lease.resends = True, 0
                    self._give_back(lease)
            done(next(filter(None, failures), evolve(popped, batches=kept)))

        if lease is not None:
            lease.is_responding = True
        for receipt, dispose in withheld.items():
            dispose(receipt, disposed)

    def _was_sent(self, lease: Lease) -> bool:
        """Return whether this leader has sent a response that the client can use."""
        return lease.deadline is not None and lease.term == self._state.term and not lease.is_undelivered

    def _has_arrived(self, request: PopRequest, lease: Lease, traits: Traits) -> bool:
        """Return whether the client is known to have the response with the lease's messages, given its next request."""
        if not self._was_sent(lease) or _is_retry(request, lease):
            return False
        # A simple consumer may have several threads and connections, so its requests show no loss.
        return lease.is_read or not lease.auto_renew or (traits.has_one_loop and self._is_in_time(request, lease))

    def _is_in_time(self, request: PopRequest, lease: Lease) -> bool:
        """Return whether a new request has come the way of the lease's response, while the client still awaits that."""
        is_early = lease.deadline is not None and self._clock.monotonic() <= lease.deadline - IN_TIME_S
        return is_early and lease.path == request.path and self._was_sent(lease) and not _is_retry(request, lease)

    def _is_untouched(self, lease: Lease) -> bool:
        """Return whether every message of the lease is still in flight."""
        in_flight = sum((bits & lease.batches[key]).bit_count() for key, bits in self._in_flight(lease))
        return in_flight == lease.count and not lease.is_released

    def _in_flight(self, lease: Lease) -> list[tuple[BatchKey, int]]:
        """Return the lease's unfinished messages by batch, with any withheld ones whose disposal has failed."""
        rows = [(key, self._acks.bits_in_flight(key, is_ordered=lease.is_ordered)) for key in lease.batches]
        return [row for row in rows if row[1]]

    async def _resend(
        self, caller: Caller, request: PopRequest, lease: Lease, traits: Traits, done: Callback[Popped | None]
    ) -> None:
        """Send the lease's messages again with the same receipts, or call `done(None)` if the pop needs others."""
        principal = caller.principal
        if not _is_retry(request, lease):
            pinged_at = lease.sent_at + PING_AFTER_S if self._was_sent(lease) else 0.0
            await self._clock.sleep_until(max(self._clock.monotonic(), pinged_at) + ACK_WAIT_S)
        batches: list[PoppedBatch] = []
        is_readable = True
        for key, bits in self._in_flight(lease):
            offsets = offsets_of(key.start, bits)
            reader, queues = self._state.reader, self._state.queues
            records = {offset: await reader.read_queued(queues, key.topic, key.queue_id, offset) for offset in offsets}
            window = self._state.tables.pop_order.get(key[:3]) if lease.is_ordered else None
            times = {message.offset: message.times for message in window.messages} if window is not None else {}
            batches.append(PoppedBatch(key, {offset: record for offset, record in records.items() if record}, times))
            is_readable &= all(records.values())
        if (failure := self._access.recheck_consume(principal, request.group, [request.topic])) is not None:
            done(failure)
        elif not (batches and self._is_untouched(lease)) or self._has_arrived(request, lease, traits):
            done(None)
        elif lease.is_ordered != request.is_ordered:
            # The group's setting has changed. The response would have receipts of the wrong kind, which finish nothing.
            self._give_back(lease)
            done(None)
        elif lease.resends >= RESENDS_MAX or not is_readable:
            self._release(lease)  # redelivery copes with messages that cannot be read
            done(None)
        else:
            lease.is_undelivered = False
            lease.resends += 1
            key = batches[0].key
            for batch in () if lease.auto_renew else batches:  # the client counts its time from this response
                for offset in batch.messages:
                    receipt = Receipt(batch.key, offset, lease.is_ordered)
                    self._acks.change_invisible_time(caller, receipt, request.invisible_ms, ignore_result)
            resent = ("pop_lease_resent", *key, request.path, request.attempt_id)
            self._batcher.log(
                (), (), lambda failed: done(failed or Popped(key.pop_ms, 0, batches)), operations=[resent]
            )

    # ------------------------------------------------------------------------------------------------- auto-renewal

    def client_gone(self, client_id: str, is_clean: bool) -> None:
        """Release the client's auto-renewed messages within one interval, even if this node has just become leader."""
        self._gone[client_id] = is_clean
        self._state.changes.announce()

    async def run(self) -> None:
        """End the auto-renewed leases whose client has gone or never got the response. Runs until cancelled."""
        state = self._state
        idle, pacer = IdleWait(state.changes, self._clock), state.steps.pacer(PART_CALLS)
        while True:
            if not self._gone and not (state.ready and self._leases.unowned()):
                await idle.until_change()
            await self._clock.sleep_until(next_tick(self._clock, RELEASE_INTERVAL_S))
            if state.is_ready_leader and state.term != self._term:
                self._term, self._inherited = state.term, set(self._leases.unowned())
            # A client that has gone takes its user's turn, so that it does not wait for the scan of all leases.
            for client_id in list(self._gone):
                await pacer.add()
                if not state.steps.is_unfinished(name := ("gone", client_id)):
                    is_clean = self._gone.pop(client_id)
                    if leases := self._leases.of_client(client_id):
                        user = state.tables.turn_of(leases[0].receiver.group)
                        state.steps.once(name, self._visit(leases, is_clean), user)
            if state.ready:
                state.steps.once("leases", self._visit_all())

    def _is_departing(self, client_id: str) -> bool:
        return client_id in self._gone or self._state.steps.is_unfinished(("gone", client_id))

    def _visit_all(self) -> Steps[None]:
        term = self._term
        yield from self._visit(list(self._leases.unowned()), None)
        if term == self._term:
            self._inherited = set()

    def _visit(self, leases: list[Lease], is_clean: bool | None) -> Steps[None]:
        """Check leases. `is_clean` is None unless their client has gone."""
        state, calls, now = self._state, PART_CALLS, 0.0
        for lease in leases:
            if calls >= PART_CALLS:
                yield None
                now, calls = self._clock.monotonic(), 0
            calls += 1
            lease.is_returned |= lease.auto_renew and bool(is_clean)
            if lease in self._inherited:
                self._inherited.remove(lease)
                lease.awaited_until = lease.confirm_by = lease.reachable_at = None
                lease.is_released = False
            if is_clean is None and self._is_departing(lease.receiver.client_id):
                continue  # this would take a clean shutdown for a crash
            is_open = lease.auto_renew and not lease.is_released and lease in self._leases.unowned()
            if is_open and state.is_ready_leader and state.term == self._term:
                self._check(lease, now, has_gone=is_clean is not None)
                calls += lease.count * lease.is_released

    def _check(self, lease: Lease, now: float, *, has_gone: bool) -> None:
        """End the lease if it is due. A client that has crashed or fallen silent costs its messages an attempt."""
        if lease.is_returned or self._is_lost(lease, now) or self._is_cut_off(lease, now):
            self._give_back(lease)
        elif self._sessions.is_alive(lease.receiver.client_id):
            lease.awaited_until = now
        elif has_gone or now >= (math.inf if lease.awaited_until is None else lease.awaited_until):
            self._release(lease)
        elif lease.awaited_until is None:
            lease.awaited_until = now + FIRST_SIGN_WAIT_S

    def _is_lost(self, lease: Lease, now: float) -> bool:
        """Return whether the wait for the client's next request is over."""
        if lease.is_confirming or self._leases.is_confirmed(lease):
            return False
        if lease.confirm_by is None:
            lease.confirm_by = now + EVIDENCE_WAIT_S
        return now >= lease.confirm_by and self._is_untouched(lease)

    def _is_cut_off(self, lease: Lease, now: float) -> bool:
        """Return whether the client can no longer acknowledge, although its heartbeats may reach another node."""
        (node, is_tied), raft = _node_of(lease), self._state.raft
        if not is_tied or node == raft.node_id:
            return False
        lease.reachable_at = max(raft.heard_at(node), now if lease.reachable_at is None else lease.reachable_at)
        return now >= lease.reachable_at + NODE_WAIT_S

    def _give_back(self, lease: Lease) -> None:
        """Make the lease's messages visible without counting an attempt. If that fails, the next scan tries again."""

        def logged(failure: Failure | None) -> None:
            lease.is_released &= failure is None

        lease.is_released = True
        for key, bits in self._in_flight(lease):
            self._acks.release(key, bits, logged, is_ordered=lease.is_ordered)

    def _release(self, lease: Lease) -> None:
        lease.is_released = True
        self._acks.expire(lease)


def _is_retry(request: PopRequest, lease: Lease) -> bool:
    """Return whether the request has the attempt id of the pop that created the lease."""
    return bool(request.attempt_id) and request.attempt_id == lease.attempt_id
