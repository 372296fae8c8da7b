"""Forwards leader-only requests to the leader, so that any node can accept any request.

A request is forwarded at most one hop, over the connection between the Raft nodes. While there is no leader, requests
wait in order of arrival until they time out. A leader that hands over answers or returns every request, and the next
leader gets none until it has. If a leader fails before responding, the request's `Retry` policy decides whether it is
forwarded again or fails with "outcome unknown".

Consecutive sends of one client travel as a `Batch`, which costs little more than a single request. If a batch cannot be
sent, or must be retried or failed, it is split into its unanswered requests. The rules above then apply to each.

With access control, each user has a window (`quorate.access.windows`), beyond which its connections pause.
One-way sends have no response that could report an overload, so they are slowed down instead (`oneway_window`).
The leader's side is in `forward_server`.
"""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from itertools import takewhile
from operator import attrgetter
from typing import TYPE_CHECKING, Final, Protocol

import trio

from broker.cluster.forward_server import NOT_LEADING, Execute, ForwardedConnection, ForwardServer
from broker.cluster.forward_wire import (
    BATCH_ENCODING,
    HEAD,
    IN_FLIGHT_BYTES_MAX,
    IN_FLIGHT_MAX,
    LEADER_WAIT_S,
    NODE_NAME,
    REQUEST_REST,
    WIRE_VERSION,
    Payload,
    head,
)
from broker.cluster.oneway_window import OnewayWindow
from broker.peer_messages import BARRIER, BARRIER_PASSED, FORWARDING, REQUEST, RESPONSE, first_request_id
from broker.peer_versions import BARRIERS_SINCE, FORWARDED_BATCHES_SINCE
from broker.service import NOT_LEADER, Caller, Done, ErrorCode, Failure
from broker.shares import Shares, user_of
from quorate.access.control import Principal
from quorate.access.windows import LARGE_BYTES, LargeRequests, is_full

if TYPE_CHECKING:
    from broker.counters import SendCounters
    from broker.loop import NodeLoop
    from broker.state.machine import BrokerState

QUEUED_REQUESTS_MAX: Final = 1_000
CONGESTED_AT: Final = QUEUED_REQUESTS_MAX // 2
"""Sends pause at this many queued requests. A `Batch` has no more, so that it fits into the rest of the queue."""
QUEUED_BYTES_MAX: Final = 64 * 1024 * 1024
BUDGET_S: Final = 2.5
"""Default time that a forwarded request waits for the leader's response, counted from the request's arrival."""
RETRY_INTERVAL_S: Final = 0.02
RETRIED_MAX: Final = 32
"""A request that the leader has rejected is retried only while its user has fewer queued ones."""
BUNDLE_BYTES: Final = 512 * 1024
"""Requests or responses are added to one peer message until it would exceed this size."""
_LEADER_CHANGED: Final = Failure(ErrorCode.OUTCOME_UNKNOWN, "outcome unknown: the leader changed meanwhile")
_TIMED_OUT: Final = Failure(
    ErrorCode.OUTCOME_UNKNOWN, f"outcome unknown: the leader did not respond within {BUDGET_S} s"
)
_TOO_MANY: Final = Failure(ErrorCode.OVERLOADED, "[OVERLOAD]too many requests are being forwarded")


class Retry(Enum):
    """Whether a forwarded operation may be retried if the leader changes before responding."""

    IDEMPOTENT = auto()
    DEDUPLICATED = auto()
    """A send that is safe to retry: if the first attempt was stored, the new leader detects the duplicate."""
    NEVER = auto()
    NOT_NEEDED = auto()
    """The operation itself changes the leader, so the former leader's response is still awaited."""


class Operation(Protocol):
    """A client's request in a form that can be forwarded to the leader. Each wire protocol implements it."""

    @property
    def caller(self) -> Caller: ...

    @property
    def principal(self) -> Principal | None: ...

    @property
    def payload(self) -> Payload: ...

    @property
    def is_oneway(self) -> bool: ...

    @property
    def is_send(self) -> bool: ...

    @property
    def is_long_poll(self) -> bool: ...

    @property
    def is_ordered(self) -> bool:
        """Whether it is a send, or another request that no later send may overtake."""

    @property
    def retry(self) -> Retry: ...

    @property
    def time_limits_s(self) -> tuple[float, float]:
        """The pair (timeout for finding a leader, timeout for its response). Both start when the request arrives."""

    def withdrawn(self) -> Failure | None:
        """Return a failure if the client's permission for this operation was revoked after the request arrived."""

    def is_retryable(self, response: bytes) -> bool:
        """Return whether to retry the operation instead of passing this response to the client."""

    def respond(self, response: bytes) -> None:
        """Pass the leader's response to the client."""

    def fail(self, failure: Failure, last_response: bytes | None = None) -> None:
        """Tell the client that forwarding failed. `last_response` is the last retryable response from a leader."""


class Batch(Protocol):
    """Requests of one client and principal that are forwarded in one message. Each of them expects a response.

    A request is identified by its index in the batch. Its time limits are `LEADER_WAIT_S` and `BUDGET_S`.
    """

    @property
    def caller(self) -> Caller: ...

    @property
    def principal(self) -> Principal | None: ...

    @property
    def unanswered(self) -> int:
        """The number of requests that have had no response."""

    def encode(self) -> bytes:
        """Serialize the requests for the handler of `BATCH_ENCODING`."""

    def respond(self, responses: bytes) -> list[tuple[int, Operation, bytes]]:
        """Pass some of the leader's responses to the client.

        Retryable responses are withheld. Their requests leave the batch. Returns (index, request, response) for each.
        """

    def split(self) -> list[tuple[int, Operation]]:
        """Return (index, request) for each unanswered request, in order."""


class _Pending:
    """A client request that waits for a leader, or for the leader's response."""

    count = 1

    __slots__ = (
        "caller",
        "is_returned",
        "last_response",
        "maybe_done",
        "nbytes",
        "operation",
        "order",
        "payload",
        "rejected_by",
        "respond_until",
        "wait_s",
        "wait_until",
    )

    def __init__(self, operation: Operation, arrived: float, order: int) -> None:
        self.caller = operation.caller
        self.payload = payload = operation.payload
        self.operation = operation
        self.nbytes = len(payload[1]) + len(payload[2])
        self.order = order
        """Arrival sequence number, which keeps retried operations in order."""
        self.wait_s, budget_s = operation.time_limits_s
        self.wait_until = arrived + self.wait_s
        self.respond_until = arrived + budget_s
        self.maybe_done = False
        """True if a former leader may have executed the request. An error must then report "outcome unknown"."""
        self.is_returned = False
        """True once it has come back from a leader."""
        self.last_response: bytes | None = None
        self.rejected_by = ("", 0)
        """The leader and term of `last_response`."""


class _SentBatch:
    """A batch that awaits the leader's responses. It counts against the limits in full until the last one arrives."""

    __slots__ = ("arrived", "batch", "count", "nbytes", "order", "respond_until")

    def __init__(self, batch: Batch, nbytes: int, arrived: float, order: int) -> None:
        self.batch = batch
        self.count = batch.unanswered
        self.nbytes = nbytes
        self.arrived = arrived
        self.respond_until = arrived + BUDGET_S
        self.order = order
        """The arrival sequence number of the first request."""

    def pending(self, index: int, operation: Operation) -> _Pending:
        """Return the state of the request at `index`, as if it had been forwarded alone."""
        return _Pending(operation, self.arrived, self.order + index)


def _changes_leader(sent: _Pending | _SentBatch) -> bool:
    return isinstance(sent, _Pending) and sent.operation.retry is Retry.NOT_NEEDED


def _is_send(sent: _Pending | _SentBatch) -> bool:
    return isinstance(sent, _SentBatch) or sent.operation.is_send


def _user(sent: _Pending | _SentBatch) -> str:
    return user_of((sent.batch if isinstance(sent, _SentBatch) else sent.operation).principal)


def _user_named(barrier: bytes | memoryview) -> str:
    return str(barrier[HEAD.size :], "ascii", "replace")


def _needs_window(sent: _Pending | _SentBatch) -> bool:
    if isinstance(sent, _SentBatch) or sent.operation.is_send:
        return True
    return sent.nbytes > LARGE_BYTES and not sent.operation.is_long_poll


class Forwarder:
    """Forwards client requests to the leader, and passes those that other nodes forward here to `server`.

    `leader_address()` returns the leader's address, for error messages. `counters` counts dropped one-way sends.
    """

    def __init__(
        self, state: BrokerState, loop: NodeLoop, leader_address: Callable[[], str], counters: SendCounters
    ) -> None:
        self._state = state
        self._loop = loop
        self._clock = state.env.clock
        self._raft = state.raft
        self._log = state.log
        self._leader_address = leader_address
        self._counters = counters
        self._window = OnewayWindow[_Pending | None]()
        self._route = ("", 0)
        """The leader, and its term, that got the requests in flight and those in the window."""
        self._former_until: float | None = None
        """While a former leader's responses are awaited, the time at which that ends."""
        self._is_failing = False
        """Whether sends time out. Backpressure would then only delay the errors."""
        self._queued: deque[_Pending] = deque()
        self._queued_count, self._queued_bytes = Shares(), Shares()
        self._returned_count = self._returned_bytes = 0
        """Their part that has been in flight. It is queued beyond the limits, and must not use up their reserve."""
        self._in_flight: dict[int, _Pending | _SentBatch] = {}
        self._in_flight_count = Shares()
        self._sends_in_flight = Shares()
        self._in_flight_bytes, self._bulk_bytes = Shares(), Shares()
        self._polls = LargeRequests()
        self._next_id = first_request_id(state.env.ids)
        self._arrivals = 0
        self._work = trio.Event()
        self.server = ForwardServer(state, loop, self._wake)
        loop.peer_messages.subscribe(self.receive, *FORWARDING)

    def register(self, execute: Execute, *encodings: int) -> None:
        """Register `execute(caller, payload)` as the handler of forwarded requests in the given wire `encodings`."""
        self.server.fronts |= dict.fromkeys(encodings, execute)

    @property
    def queued(self) -> int:
        return len(self._queued) + self.server.held

    @property
    def in_flight(self) -> int:
        """The number of forwarded requests that await a response."""
        return self._in_flight_count.total

    def _wake(self) -> None:
        self._work.set()

    # --------------------------------------------------------------------------------------- confirming the leader

    def confirm_leader(self, operation: Operation, done: Done, *, with_offsets: bool = False) -> None:
        """Confirm with a quorum that this node still leads (ReadIndex, Raft paper, section 8), then call `done`.

        `done` must check the client's permission again. It is not called if the node has lost leadership: `operation`
        is then forwarded to the new leader, or fails if that permission was revoked in the meantime.

        If `with_offsets` is set, buffered consumer offsets are written to the log first.
        """
        state, raft, arrived = self._state, self._raft, self._clock.monotonic()

        def unconfirmed(reason: str) -> None:
            if (denied := operation.withdrawn()) is not None:
                operation.fail(denied)
            elif raft.is_ready_leader:
                done(Failure(ErrorCode.OVERLOADED, f"[OVERLOAD]not answered: {reason}"))
            else:
                self.submit(operation, arrived)

        def checked(reason: str | None) -> None:
            if reason is None:
                done(None)
            else:
                # Whether this node still leads is clear only at the end of the driver iteration.
                self._loop.defer(lambda: unconfirmed(reason))
            raft.schedule_iteration()

        if with_offsets and not state.offsets.are_logged:
            # If they cannot be logged, the last logged offsets are good enough.
            state.proposer.log_offsets(lambda _failure: raft.read_index(checked))
        else:
            raft.read_index(checked)

    # ------------------------------------------------------------------------------------- on the client's node

    def is_congested(self, user: str, is_oneway: bool) -> bool:
        """Return whether a user's next send or large request must pause, because too many wait for the leader."""
        if is_full(self._bulk_bytes, user):
            return True
        if (is_oneway or not self._is_failing) and (
            len(self._queued) >= CONGESTED_AT
            or is_full(self._queued_bytes, user)
            or not self._sends_in_flight.room(user, IN_FLIGHT_MAX // 2)
            or not self._bulk_bytes.room(user, QUEUED_BYTES_MAX // 2 - self._queued_bytes.total)
        ):
            return True
        return is_oneway and self._is_window_full(user)

    def holds_back_small(self, user: str) -> bool:
        """Like `is_congested` for a user's small request. It must not hold up its client's pulls in an outage."""
        return self._leader is not None and self._is_window_full(user)

    def _is_window_full(self, user: str) -> bool:
        if not self._window.is_full(user):
            return False
        self._follow_leader()  # a new leader gets a new window
        self._send_barrier_if_due(user)
        return self._window.is_full(user)

    def is_caught_up(self, caller: Caller | None = None) -> bool:
        """On a ready leader, return whether a new send of `caller`, or of any client, would overtake no waiting one."""
        if self._queued or self._former_until is not None:
            self.pump()
        held = self.server.own_clients
        return self._former_until is None and not self._queued and not (held and (caller is None or caller in held))

    def _send_barrier_if_due(self, user: str) -> None:
        if (name := self._window.take_barrier(user, self._clock.monotonic())) is not None:
            self._send_barrier(name)

    def _send_barrier(self, user: str = "") -> None:
        leader = self._route[0]
        if leader in self._raft.older_members(BARRIERS_SINCE):
            self._window.confirm_before(self._next_id, user)
        else:
            self._raft.send_app(leader, head(BARRIER, self._next_id) + user.encode())

    @property
    def _leader(self) -> str | None:
        """The node that takes requests, which may be this one, or None if they must wait. See `_follow_leader`."""
        raft = self._raft
        leader = raft.leader_id
        if self._route != (leader, raft.term) or (leader == raft.node_id and not raft.takes_requests):
            return None
        return leader

    def _follow_leader(self) -> None:
        """After a change of leader, turn to the new one, and retry or fail what the former one has left unanswered.

        The former leader is awaited first, for as long as it keeps answering. One that has failed is disconnected, or
        has been silent for an election timeout, so it delays nothing.
        """
        raft = self._raft
        leader = raft.leader_id
        if (
            self._route == (leader, raft.term)
            or leader is None
            or (leader == raft.node_id and not raft.is_ready_leader)
        ):
            return
        if self._awaits_former_leader():
            if self._former_until is None:
                self._former_until = self._former_deadline()
                self._send_barrier()
            if self._clock.monotonic() < self._former_until:
                return
        self._route, self._former_until, self._is_failing = (leader, raft.term), None, False
        self._window = OnewayWindow()
        lost = [request_id for request_id, sent in self._in_flight.items() if not _changes_leader(sent)]
        for pending, operation in self._take_in_flight(*lost):
            retry = operation.retry
            if retry is Retry.NEVER:
                operation.fail(_LEADER_CHANGED)
            else:
                pending.maybe_done |= retry is Retry.DEDUPLICATED
                self._queue_again(pending)

    def _former_deadline(self) -> float:
        raft = self._raft
        return raft.heard_at(self._route[0]) + raft.config.election_timeout_ms_min / 1000

    def _awaits_former_leader(self) -> bool:
        """Return whether the former leader may still answer or return sends, which later ones must not overtake, or
        requests that cannot be retried, such as pops."""
        operations = (each.operation for each in self._in_flight.values() if isinstance(each, _Pending))
        has_sends = self._window or self._sends_in_flight.total
        is_awaited = has_sends or any(each.retry is Retry.NEVER for each in operations)
        return bool(is_awaited) and self._raft.connections_to(self._route[0]) is not None

    def submit(self, operation: Operation, arrived: float | None = None) -> None:
        """Forward a client request to the leader, waiting for an election if necessary.

        `arrived` is the request's arrival time in monotonic seconds, and defaults to now. A request that another node
        forwarded here is not passed on. It is returned to that node instead.
        """
        caller = operation.caller
        if isinstance(caller, ForwardedConnection):
            caller.bounce()
            return
        self._arrivals += 1
        pending = _Pending(operation, self._clock.monotonic() if arrived is None else arrived, self._arrivals)
        self._follow_leader()
        if self._queued or not self._send(self._leader, pending):
            self._enqueue(pending)

    def submit_batch(self, batch: Batch) -> None:
        """Forward a batch to the leader. If that is not possible now, `submit` each of its requests instead."""
        self._follow_leader()
        raft, leader = self._raft, self._leader
        if (
            leader is not None
            and leader != raft.node_id
            and not self._queued
            and leader not in raft.older_members(FORWARDED_BATCHES_SINCE)
        ):
            body, request_id = batch.encode(), self._next_id
            sent = _SentBatch(batch, len(body), self._clock.monotonic(), self._arrivals + 1)
            if self._has_capacity(sent) and self._send_request(leader, batch, (BATCH_ENCODING, b"", body)):
                self._arrivals += sent.count
                self._await_response(request_id, sent)
                return
        for _index, operation in batch.split():
            self.submit(operation)

    def _send(self, leader: str | None, pending: _Pending) -> bool:
        """Send the operation to the leader. Return False if no leader is reachable.

        If too many requests are already in flight, fail the operation instead and return True.
        """
        if leader is None or leader == self._raft.node_id:
            return False
        operation = pending.operation
        if not operation.is_oneway and not self._has_capacity(pending):
            operation.fail(_TOO_MANY)
            return True
        request_id = self._next_id
        if not self._send_request(leader, operation, pending.payload):
            return False
        if not operation.is_oneway:
            self._await_response(request_id, pending)
        user = _user(pending)
        if operation.is_oneway or (user and not _needs_window(pending)):
            if (operation.is_oneway and operation.is_ordered) or not self._window.is_full(user):
                self._window.add(request_id, pending if operation.is_oneway else None, user, pending.nbytes)
            self._send_barrier_if_due(user)
        return True

    def _send_request(self, leader: str, request: Operation | Batch, payload: Payload) -> bool:
        """Send `payload` with its sender's address and name, under the next request id. Return False on failure."""
        encoding, header, body = payload
        host, port = request.caller.peer[0].encode(), request.caller.peer[1]
        principal = request.principal
        user = b"" if principal is None else (NODE_NAME if principal.is_node else principal.user).encode()
        message = b"".join(
            (
                head(REQUEST, self._next_id),
                REQUEST_REST.pack(encoding, len(host), port, len(user), len(header), len(body)),
                host,
                user,
                header,
                body,
            )
        )
        if not self._raft.send_app(leader, message):
            return False
        self._next_id += 1
        return True

    def _has_capacity(self, sent: _Pending | _SentBatch) -> bool:
        user = _user(sent)
        has_place = sent.count <= self._in_flight_count.room(user, IN_FLIGHT_MAX)
        if isinstance(sent, _Pending) and sent.operation.is_long_poll:
            has_place = has_place and self._polls.admit(user, sent.nbytes, self._clock.monotonic())
        return has_place and sent.nbytes <= self._in_flight_bytes.room(user, IN_FLIGHT_BYTES_MAX)

    def _await_response(self, request_id: int, sent: _Pending | _SentBatch) -> None:
        self._in_flight[request_id] = sent
        self._count_in_flight(sent, 1)
        self._wake()

    def _count_in_flight(self, sent: _Pending | _SentBatch, sign: int) -> None:
        user, count, nbytes = _user(sent), sign * sent.count, sign * sent.nbytes
        self._in_flight_count.add(user, count)
        self._in_flight_bytes.add(user, nbytes)
        if _needs_window(sent):
            self._bulk_bytes.add(user, nbytes)
        if _is_send(sent):
            self._sends_in_flight.add(user, count)

    def _take_in_flight(self, *request_ids: int) -> list[tuple[_Pending, Operation]]:
        """Stop waiting for the responses to these forwarded messages, and return their unanswered requests."""
        unanswered: list[tuple[_Pending, Operation]] = []
        for request_id in request_ids:
            sent = self._in_flight.pop(request_id)
            self._count_in_flight(sent, -1)
            if isinstance(sent, _SentBatch):
                unanswered += [(sent.pending(index, operation), operation) for index, operation in sent.batch.split()]
            else:
                unanswered.append((sent, sent.operation))
        return unanswered

    def _enqueue(self, pending: _Pending) -> None:
        user = _user(pending)
        has_place = self._queued_count.room(user, QUEUED_REQUESTS_MAX + self._returned_count)
        if not has_place or pending.nbytes > self._queued_bytes.room(user, QUEUED_BYTES_MAX + self._returned_bytes):
            self._give_up(pending)
            return
        self._queued.append(pending)
        self._count_queued(pending, 1)
        self._wake()

    def _count_queued(self, pending: _Pending, sign: int) -> None:
        self._queued_count.add(_user(pending), sign)
        self._queued_bytes.add(_user(pending), sign * pending.nbytes)
        if pending.is_returned:
            self._returned_count += sign
            self._returned_bytes += sign * pending.nbytes

    def _drop_queued(self, is_dropped: Callable[[_Pending], bool]) -> None:
        kept: deque[_Pending] = deque()
        for pending in self._queued:
            if is_dropped(pending):
                self._count_queued(pending, -1)
            else:
                kept.append(pending)
        self._queued = kept

    def _queue_again(self, pending: _Pending) -> None:
        """Put a request back among those that wait for a leader, at the position given by its arrival time."""
        if self._is_rejected(pending):
            return
        pending.is_returned = True
        insort(self._queued, pending, key=attrgetter("order"))
        self._count_queued(pending, 1)
        self._wake()

    def reject_withdrawn(self) -> None:
        """Fail the queued requests that are no longer authorized. Call this when permissions change."""
        self._drop_queued(self._is_rejected)

    def _is_rejected(self, pending: _Pending) -> bool:
        """Fail the request and return True if the client's permission for it has been revoked."""
        operation = pending.operation
        failure = operation.withdrawn()
        if failure is None:
            return False
        if operation.is_send:
            self._counters.count(failure, operation.is_oneway)
        operation.fail(_LEADER_CHANGED if pending.maybe_done else failure)
        return True

    def pump(self) -> None:
        """Forward or execute the operations that wait for a leader, and fail the operations that have timed out.

        Call this when the leadership changes.
        """
        self._follow_leader()
        now, leader = self._clock.monotonic(), self._leader
        self.server.release_held(now)
        self._expire_queued(now)
        if leader == self._raft.node_id and self._queued:
            self._execute_queued(now)
        elif leader is not None and self._queued:
            # Light users go first, because a request waits for all that precede it on the connection.
            in_turn = sorted(self._queued, key=lambda each: self._queued_bytes.by_user[_user(each)])
            self._drop_queued(set(takewhile(partial(self._send, leader), in_turn)).__contains__)
        late = [request_id for request_id, sent in self._in_flight.items() if sent.respond_until <= now]
        for _pending, operation in self._take_in_flight(*late):
            self._is_failing |= operation.is_send
            operation.fail(_TIMED_OUT)

    def _expire_queued(self, now: float) -> None:
        """Fail the waiting operations that have timed out. Their timeouts differ, so the whole queue is scanned."""
        expired = [pending for pending in self._queued if pending.wait_until <= now]
        if expired:
            # A request with a shorter timeout than a send's expires in a transfer too.
            self._is_failing |= any(each.wait_s >= LEADER_WAIT_S for each in expired)
            self._queued = deque(pending for pending in self._queued if pending.wait_until > now)
            for pending in expired:
                self._count_queued(pending, -1)
                self._give_up(pending)

    def _execute_queued(self, now: float) -> None:
        """As the new leader, pass the queued requests to `server`."""
        self._is_failing, queued = False, self._queued
        self._drop_queued(lambda _pending: True)
        for each in queued:
            if each.operation.is_ordered:
                self.server.hold(each.caller, each.payload, _user(each), partial(self._wait_again, each))
        self.server.release_held(now)
        # New requests wait only if they are ordered, so the others must not be held. They take turns by themselves.
        for each in queued:
            if not each.operation.is_ordered:
                self.server.execute(each.caller, each.payload)

    def _wait_again(self, pending: _Pending) -> None:
        """Queue a request that a former leader has returned. It may have waited there long for its turn."""
        pending.wait_until = self._clock.monotonic() + pending.wait_s
        self._queue_again(pending)

    def _give_up(self, pending: _Pending) -> None:
        """Stop waiting for a leader, and fail the request."""
        operation = pending.operation
        if operation.is_oneway:
            if operation.is_send:
                self._counters.count(NOT_LEADER, is_oneway=True)
        elif pending.maybe_done:
            operation.fail(_LEADER_CHANGED)
        else:
            leader = self._leader_address() or self._raft.leader_id or "none"
            failure = Failure(ErrorCode.NOT_LEADER, f"not leader; leader={leader} term={self._raft.term}")
            operation.fail(failure, pending.last_response)

    def forget(self, caller: Caller) -> None:
        """Drop the waiting requests of a closed connection. One-way requests are kept, as they need no response.

        So are those that may not wait, because their owners count them until the next `pump` fails them.
        """
        self.server.give_back(caller)
        self._drop_queued(lambda each: each.caller is caller and each.wait_s > 0 and not each.operation.is_oneway)

    async def run(self) -> None:
        """Retry and expire pending operations until cancelled. Cancel-safe."""
        while True:
            if not self.queued and not self._in_flight:
                self._work = trio.Event()
                await self._work.wait()
            await self._clock.sleep(RETRY_INTERVAL_S)
            self.pump()
            self._loop.flush_responses()

    # ------------------------------------------------------------------------------------------- peer messages

    def receive(self, peer_id: str, payload: bytes | memoryview) -> None:
        """Handle a message from another node: a forwarded request, a response, or flow control for one-way sends."""
        if len(payload) < HEAD.size:
            self._log.warning("forwarded payload is too short", peer=peer_id, size=len(payload))
            return
        kind, version, request_id = HEAD.unpack_from(payload)
        if version != WIRE_VERSION:
            self._log.warning("forwarded payload has an unknown version", peer=peer_id, version=version)
        elif kind == REQUEST:
            self.server.serve(peer_id, request_id, payload)
        elif kind == RESPONSE:
            self._deliver(request_id, bytes(payload[HEAD.size :]))
        elif kind == BARRIER:
            self.server.pass_barrier(peer_id, request_id, _user_named(payload))
        elif kind == BARRIER_PASSED:
            self._window.confirm_before(request_id, _user_named(payload))
        else:
            self._bounced(request_id, is_deposed=payload[HEAD.size :] == NOT_LEADING)
        if self._former_until is not None:
            if peer_id == self._route[0] and kind != REQUEST:
                self._former_until = self._former_deadline()
            self._follow_leader()
            if self._leader is not None:
                self.pump()

    def _deliver(self, request_id: int, response: bytes) -> None:
        sent = self._in_flight.get(request_id)
        if sent is None:
            return  # it has timed out, or was forwarded again
        self._is_failing = False
        if isinstance(sent, _SentBatch):
            for index, operation, retryable in sent.batch.respond(response):
                self._retry(sent.pending(index, operation), retryable)
            if not sent.batch.unanswered:
                self._take_in_flight(request_id)
            return
        ((pending, operation),) = self._take_in_flight(request_id)
        if operation.is_retryable(response):
            self._retry(pending, response)
        else:
            operation.respond(response)

    def _retry(self, pending: _Pending, response: bytes) -> None:
        # A user may provoke rejections, and retries take no turns. But a change of leader must fail no send.
        is_new = pending.operation.is_ordered and pending.rejected_by != self._route
        pending.last_response, pending.rejected_by, user = response, self._route, _user(pending)
        if is_new or self._queued_count.by_user.get(user, 0) < (RETRIED_MAX if user else QUEUED_REQUESTS_MAX):
            self._queue_again(pending)
        else:
            self._give_up(pending)

    def _bounced(self, request_id: int, *, is_deposed: bool) -> None:
        if request_id in self._in_flight:
            for pending, _operation in self._take_in_flight(request_id):
                self._queue_again(pending)
        elif (oneway := self._window.remove(request_id)) is not None:
            (self._wait_again if is_deposed else self._queue_again)(oneway)
