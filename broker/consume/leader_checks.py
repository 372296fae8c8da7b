"""Lets a follower ask the leader whether a consumer must move to another offset.

Only the leader knows of offset resets, and only the leader may move a consumer whose offset is invalid. A consumer
normally pulls from the leader, but a group address can keep it connected to a follower indefinitely. In a Raft group
with such an address, a follower therefore checks one pull per second of each queue with the leader. The messages
themselves always come from the follower's log.

In any Raft group, a follower also has the leader commit a new filter on a work queue before it skips tasks by it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from broker.cluster.forward_server import ForwardedConnection
from broker.cluster.forward_wire import Payload
from broker.cluster.forwarding import BUDGET_S, Forwarder, Retry
from broker.peer_versions import LEADER_CHECKS_SINCE
from broker.service import Callback, Caller, Failure
from broker.shares import Shares, user_of
from broker.state.task_readers import Filters
from broker.turns import BUSY
from quorate.access.windows import is_full
from quorate.remoting.fastjson import DECODE_ERRORS

if TYPE_CHECKING:
    from broker.state.machine import BrokerState

CHECK_EVERY_S: Final = 1.0
WAIT_MS_MAX: Final = 5_000
"""Longest time that a pull waits for messages on such a follower, so that idle queues are checked too."""
QUEUES_MAX: Final = 100_000
_CHECK_BYTES_MIN: Final = 4_096
"""What a check of short filters takes of its user's window, which thus limits their number too."""
_ENCODING: Final = 64
"""Identifies a check among the forwarded requests. The remoting protocol's encodings are 0 and 1."""


class Position(NamedTuple):
    """The offset from which a consumer group pulls in one queue."""

    group: str
    topic: str
    queue_id: int
    offset: int
    filters: Filters | None = None
    """The pull's filters, while they are new. Only then is the field sent, which older members cannot decode."""
    served: tuple[int, int] | None = None
    """The latest range that the follower has served to this connection with those filters. It is sent with them."""


class Move(NamedTuple):
    """The leader's decision that a consumer must continue from `offset`. `reason` is RocketMQ's name for the cause."""

    reason: str
    offset: int


class _Check:
    """Implements `broker.cluster.forwarding.Operation` for one check. A check that fails moves no consumer."""

    is_long_poll = False
    is_oneway = False
    is_ordered = False
    is_send = False
    retry = Retry.IDEMPOTENT
    time_limits_s = (0.0, BUDGET_S)  # a pull never waits for an election

    def __init__(self, caller: Caller, position: Position, done: Callback[Move | None]) -> None:
        self.caller = caller
        self.principal = caller.principal  # the leader serves requests without one at once, and not in turns
        self._is_needed = position.filters is not None
        self.payload = _ENCODING, msgspec.msgpack.encode(position if self._is_needed else position[:4]), b""
        self._done = done

    def withdrawn(self) -> None:
        """Do nothing, because the pull's rights are checked again before it is served."""

    def is_retryable(self, response: bytes) -> bool:
        return False

    def respond(self, response: bytes) -> None:
        self._done(msgspec.msgpack.decode(response, type=Move) if response else None)

    def fail(self, failure: Failure, last_response: bytes | None = None) -> None:
        self._done(failure if self._is_needed else None)


class LeaderChecks:
    """Sends a follower's checks, and responds to them on the leader with the result of `decide`."""

    def __init__(
        self, state: BrokerState, forwarder: Forwarder, decide: Callable[[Caller, Position], Move | Failure | None]
    ) -> None:
        self._state = state
        self._raft = state.raft
        self._monotonic = state.env.clock.monotonic
        self._forwarder = forwarder
        self._decide = decide
        self._checked: set[tuple[str, str, int]] = set()
        """The (group, topic, queue id) of each pull that was checked in the current interval."""
        self._interval_end = 0.0
        self._in_transit = Shares()
        """The bytes of each user's checks of filters that await their response."""
        forwarder.register(self._serve, _ENCODING)

    def start_if_due(self, caller: Caller, position: Position, done: Callback[Move | None]) -> bool:
        """Ask the leader about a pull, and return True. Return False, and never call `done`, if no check is due."""
        now, leader, user = self._monotonic(), self._raft.leader_id, user_of(caller.principal)
        if position.filters is not None and is_full(self._in_transit, user):
            done(BUSY)  # a small pull can send the long filters of a heartbeat
            return True
        if now >= self._interval_end:
            self._checked.clear()
            self._interval_end = now + CHECK_EVERY_S
        if position.filters is None:
            if position[:3] in self._checked or len(self._checked) >= QUEUES_MAX:
                return False
            self._checked.add(position[:3])
            if leader in (None, self._raft.node_id, *self._raft.older_members(LEADER_CHECKS_SINCE)):
                return False

        def checked(move: Move | Failure | None) -> None:
            self._in_transit.add(user, -nbytes)
            if isinstance(move, Move):  # the leader keeps a reset until it has seen the next pull
                self.make_due(position[:3])
            done(move)

        check = _Check(caller, position, checked)
        nbytes = 0 if position.filters is None else max(len(check.payload[1]), _CHECK_BYTES_MIN)
        self._in_transit.add(user, nbytes)
        self._forwarder.submit(check)
        return True

    def make_due(self, key: tuple[str, str, int]) -> None:
        self._checked.discard(key)

    def _serve(self, caller: ForwardedConnection, payload: Payload) -> None:
        try:
            position = msgspec.msgpack.decode(payload[1], type=Position)
        except DECODE_ERRORS as error:
            raise ValueError(str(error)) from error
        move = self._decide(caller, position)

        def respond(failure: Failure | None) -> None:
            if failure is None:
                caller.write(b"" if move is None else msgspec.msgpack.encode(move))
            else:
                caller.bounce()

        if isinstance(move, Failure):
            respond(move)
        elif position.filters is None:
            respond(None)
        else:
            self._state.proposer.after_in_flight(respond)
