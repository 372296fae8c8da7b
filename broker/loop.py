"""Connects a node's services to its event loop: deferred calls, buffered responses, and messages from other nodes."""

from __future__ import annotations

from collections.abc import Callable

from broker.peer_messages import PeerMessages
from broker.service import Flushable
from broker.steps import Stepper
from broker.turns import Turns
from quorate.runtime.boundaries import Boundaries
from quorate.runtime.env import Clock
from quorate.runtime.logs import Logger


class NodeLoop:
    """Holds the work that waits for the end of a driver iteration, and runs each callback in a failure boundary."""

    def __init__(self, clock: Clock, log: Logger) -> None:
        self.monotonic = clock.monotonic
        self.failures = Boundaries(clock, log)
        self.peer_messages = PeerMessages(self.failures)
        self._deferred: list[Callable[[], None]] = []
        self._first: dict[Flushable, Callable[[], None]] = {}
        self._unflushed: dict[Flushable, Callable[[], None]] = {}
        """The connections whose responses have been written but not flushed."""
        self.callback_boundary = self.failures.request("completion callback")
        self.turns = Turns(clock, self.callback_boundary)
        self.steps = Stepper(clock, self.failures)
        self._flush_boundary = self.failures.request("flush of responses")

    def defer(self, call: Callable[[], None]) -> None:
        """Run `call` once the Raft group has finished applying the current batch of log entries.

        The messages in those entries are readable by then.
        """
        self._deferred.append(call)

    def flush_later(self, conn: Flushable) -> None:
        """Mark a connection as having buffered responses, for the next `flush_responses`."""
        self._unflushed[conn] = conn.flush

    def flush_first(self, conn: Flushable) -> None:
        """Like `flush_later`, for a client that can do nothing until it has its response."""
        self._first[conn] = self._unflushed[conn] = conn.flush

    def flush_responses(self) -> None:
        """Flush all connections that were registered with `flush_later`, with one system call for each."""
        if self._unflushed:
            callers, self._first, self._unflushed = self._first | self._unflushed, {}, {}
            self._flush_boundary.call_each(callers.values())

    def end_iteration(self) -> None:
        """Run the deferred calls, and flush the responses. Called after an iteration has applied its entries."""
        if self._deferred:
            deferred, self._deferred = self._deferred, []
            self.callback_boundary.call_each(deferred)
        if self._unflushed:  # saves a call in most iterations
            self.flush_responses()
