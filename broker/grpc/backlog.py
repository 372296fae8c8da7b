"""Keeps the gRPC calls that another node must serve, from their arrival until that node has responded."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from operator import attrgetter
from typing import Final

from broker.cluster.forward_wire import IN_FLIGHT_BYTES_MAX
from broker.cluster.forwarding import Retry
from broker.grpc.methods import Method
from broker.grpc.rpc import Rpc
from broker.service import ErrorCode, Failure
from broker.shares import Shares, user_of
from quorate._limits import FORWARDED_CALLS
from quorate.access.windows import LARGE_BYTES, LargeRequests, Windows
from quorate.grpc import messages as pb
from quorate.grpc.arrivals import RECEIVE

CALLS_MAX: Final = 50_000
"""The most calls that are queued or await a response. Further calls are rejected as overload."""
DEADLINE_MARGIN_S: Final = 0.1
"""A queued call fails this long before its deadline, so that the client learns the reason."""
_OVERHEAD_BYTES: Final = 128
_SEND_BYTES_MIN: Final = 8_192
"""What a small send takes of its user's window. It costs the receiver far more than its bytes."""
_RETURNED: Final = 2**60
_TOO_MANY: Final = "too many calls are being forwarded; nothing was stored, try again"
_LOST: Final = Failure(ErrorCode.OUTCOME_UNKNOWN, "outcome unknown: the broker that had the request did not respond")

Withdrawn = Callable[[Rpc], Failure | None]
"""A function that returns a failure if a waiting call has lost a right that it needs."""


class Pending:
    """One call in a `Backlog`. `number` is the id under which the call is in flight, or 0 while it is queued."""

    __slots__ = ("_backlog", "maybe_done", "nbytes", "number", "order", "rpc", "user", "window")

    def __init__(self, backlog: Backlog, rpc: Rpc, order: int) -> None:
        self._backlog = backlog
        self.rpc = rpc
        self.user = user_of(rpc.principal)
        self.order = order
        self.number = 0
        self.window: Windows[Pending] | None = None
        self.nbytes = len(rpc.body) + rpc.header_bytes + _OVERHEAD_BYTES
        self.maybe_done = False
        """True if an earlier attempt may have been executed. An error must then report "outcome unknown"."""

    def cancel(self) -> None:
        self._backlog.abandon(self)


class Backlog:
    """The calls for one destination. A call is *queued* until it can be sent, and is then *in flight*.

    A call that finds its user's window full (`quorate.access.windows`) is *held* before that.
    Queued calls are sent in order of arrival, even if they have been in flight before. `on_abandoned` is called with
    the id of a call in flight whose response is no longer wanted.
    """

    def __init__(
        self, methods: Mapping[str, Method], withdrawn: Withdrawn, on_abandoned: Callable[[int], None] | None = None
    ) -> None:
        self._methods = methods
        self._withdrawn = withdrawn
        self._on_abandoned = on_abandoned
        self.queued: dict[int, Pending] = {}
        self.in_flight: dict[int, Pending] = {}
        self._held: dict[int, Pending] = {}
        self._windows, self._small, self._polls = Windows[Pending](), Windows[Pending](), LargeRequests()
        self.counts, self._bytes = Shares(), Shares()
        self._arrivals = 0
        self._losses = 0
        self.via = "/0"
        """Changes whenever a response may have been lost, so that the next call does not count as its receipt."""

    def __len__(self) -> int:
        return len(self.queued) + len(self.in_flight)

    def add(self, rpc: Rpc, now: float, *, is_returned: bool = False) -> None:
        """Queue a call, or reject it if the backlog is full. One that this node had begun to serve goes first."""
        self._arrivals += 1
        pending = Pending(self, rpc, self._arrivals - is_returned * _RETURNED)
        user = pending.user
        has_room = self.counts.room(user, CALLS_MAX) and pending.nbytes <= self._bytes.room(user, IN_FLIGHT_BYTES_MAX)
        has_room = has_room and not (user and self.counts.by_user.get(user, 0) >= FORWARDED_CALLS)
        if not has_room or (rpc.method == RECEIVE and not self._polls.admit(user, pending.nbytes, now)):
            rpc.reject(pb.Code.TOO_MANY_REQUESTS, _TOO_MANY)
            return
        self.counts.add(user, 1)
        self._bytes.add(user, pending.nbytes)
        nbytes = pending.nbytes
        if rpc.method == "SendMessage" or (nbytes > LARGE_BYTES and rpc.method != RECEIVE):
            pending.window = None if is_returned and rpc.method == "SendMessage" else self._windows
            nbytes = max(nbytes, _SEND_BYTES_MIN if user else 0)
        elif user and rpc.method != RECEIVE:
            pending.window, nbytes = self._small, LARGE_BYTES
        is_held = pending.window is not None and not pending.window.enter(user, pending, nbytes)
        (self._held if is_held else self.queued)[pending.order] = pending
        rpc.on_cancel = pending.cancel

    def in_order(self) -> list[Pending]:
        """Return the queued calls in order of arrival."""
        return sorted(self.queued.values(), key=attrgetter("order"))

    def _unsent(self) -> list[Pending]:
        return [*self.queued.values(), *self._held.values()]

    def sent(self, pending: Pending, number: int) -> None:
        """Record that a queued call is now in flight under the id `number`."""
        del self.queued[pending.order]
        pending.number = number
        self.in_flight[number] = pending

    def remove(self, pending: Pending) -> Rpc:
        """Take a call out of the backlog, and return it."""
        if pending.number:
            del self.in_flight[pending.number]
        elif self._held.pop(pending.order, None) is None:
            del self.queued[pending.order]
        for admitted in pending.window.leave(pending.user, pending) if pending.window else ():
            self.queued[admitted.order] = self._held.pop(admitted.order)
        self.counts.add(pending.user, -1)
        self._bytes.add(pending.user, -pending.nbytes)
        pending.rpc.on_cancel = None
        return pending.rpc

    def abandon(self, pending: Pending) -> Rpc:
        """Like `remove`, but also tell the destination if the call is in flight."""
        if pending.number and self._on_abandoned is not None:
            self._on_abandoned(pending.number)
        return self.remove(pending)

    def queue_again(self, pending: Pending) -> None:
        """Queue a call in flight again, so that it is sent once more."""
        del self.in_flight[pending.number]
        pending.number = 0
        self.queued[pending.order] = pending
        self._reject_if_withdrawn(pending)

    def may_retry(self, pending: Pending) -> bool:
        return self._methods[pending.rpc.method].retry is not Retry.NEVER

    def lost(self, pending: Pending) -> None:
        """Retry or fail a call in flight whose response may never come."""
        self._note_loss()
        retry = self._methods[pending.rpc.method].retry
        if retry is Retry.NEVER:
            self.abandon(pending).fail(_LOST)
            return
        if self._on_abandoned is not None:
            self._on_abandoned(pending.number)
        pending.maybe_done |= retry is Retry.DEDUPLICATED
        self.queue_again(pending)

    def _note_loss(self) -> None:
        self._losses += 1
        self.via = f"/{self._losses}"

    def give_up(self, pending: Pending, code: int, text: str) -> None:
        """End a queued call with an error, which is "outcome unknown" if an earlier attempt may have been executed."""
        rpc = self.remove(pending)
        if pending.maybe_done:
            rpc.fail(_LOST)
        else:
            rpc.reject(code, text)

    def expire(self, now: float, why_queued: Callable[[], str]) -> None:
        """Fail the queued calls that are about to reach their deadline, and the calls in flight that have passed it."""
        for pending in [each for each in self._unsent() if each.rpc.deadline - DEADLINE_MARGIN_S <= now]:
            if pending.order in self._held:
                self.give_up(pending, pb.Code.TOO_MANY_REQUESTS, _TOO_MANY)
            else:
                self.give_up(pending, pb.Code.HA_NOT_AVAILABLE, f"{why_queued()}; nothing was stored, try again")
        for pending in [each for each in self.in_flight.values() if each.rpc.deadline <= now]:
            self._note_loss()
            self.abandon(pending).fail(_LOST)

    def reject_withdrawn(self) -> None:
        """Fail the queued calls that are no longer authorized. Call this when permissions change."""
        for pending in self._unsent():
            self._reject_if_withdrawn(pending)

    def _reject_if_withdrawn(self, pending: Pending) -> None:
        if (failure := self._withdrawn(pending.rpc)) is not None:
            self.give_up(pending, pb.Code.FORBIDDEN, failure.message)
