"""The server side of one connection: parses incoming bytes into frames and passes them to a `FrameHandler`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from quorate._limits import HEADER_BYTES, UNAUTHENTICATED_HEADER_BYTES
from quorate.remoting.connection import NEW_BYTES, Connection, Log
from quorate.remoting.errors import RemoteProtocolError
from quorate.remoting.frames import Frame, FrameReader, RefusedFrame
from quorate.remoting.outbox import Backlog
from quorate.remoting.postponed import Postponed
from quorate.remoting.time_slices import TimeSlices, give_way
from quorate.runtime.env import Buffer, Clock

AT_ONCE: Final = 1024
"""Maximum frames passed to the handler before other tasks get to run. One read may contain thousands.

Frames that a `TakeUnparsed` function handles are not counted, because each takes only microseconds.
"""
UNPARSED_FROM_BYTES: Final = 8192
"""`Requests.take` offers reads of at least this size to the server's `TakeUnparsed` function."""
UNCOUNTED_BYTES: Final = 8192
"""An authenticated connection may hold this much without the cost of being counted in the server's memory budget."""
_FRAME_OVERHEAD_BYTES: Final = 160

type Unparsed = tuple[Connection, memoryview, int]
"""A connection, bytes that it has received, and the position in them of the first frame that is not handled yet."""
type TakeUnparsed = Callable[[list[Unparsed]], list[Unparsed]]
"""The type of a function that handles the leading requests of several connections without an object for each request.

It returns the reads that it has not handled to their end, and keeps no reference to the bytes. Afterwards, the server
passes their other frames to the handler's `on_frames`, and calls its `on_read_done`.
"""


class FrameHandler(Protocol):
    """The callbacks through which a server handles requests. All are synchronous and must not block.

    The server calls `on_frames` for each read from a socket, and then flushes that connection. After one or more such
    reads, possibly from different connections, it calls `on_read_done` once.
    """

    def on_open(self, connection: Connection) -> None: ...

    def on_frames(self, connection: Connection, frames: list[Frame]) -> list[Frame] | None:
        """Handle the requests from one socket read, in order. Write the responses with `connection.write`.

        Return any requests that must be postponed, including those that are left after `SOFT_LIMIT_S`. The server
        passes them to this method again after the client has read its responses and other clients have been served.

        If this raises RemoteProtocolError, the server logs the error and closes the connection.
        """

    def on_read_done(self) -> None:
        """Process, as one batch, any requests that the preceding `on_frames` calls have collected.

        If this method writes a response to a connection, it must also flush that connection.
        """

    def on_close(self, connection: Connection) -> None:
        """Called exactly once when a connection closes. `connection.closed_reason` gives the cause."""


class Requests:
    """Parses one connection's incoming requests and passes them to the handler.

    The handler may postpone requests to apply backpressure. They are kept here until `catch_up` retries them.
    """

    __slots__ = (
        "_clock",
        "_error",
        "_handler",
        "_is_counted",
        "_log",
        "_partial",
        "_postponed",
        "_postponed_as",
        "_reader",
        "_rest",
        "_rest_bytes",
        "_slices",
        "_take_unparsed",
        "_unfinished",
        "connection",
    )

    def __init__(
        self,
        connection: Connection,
        reader: FrameReader,
        handler: FrameHandler,
        slices: TimeSlices,
        clock: Clock,
        log: Log,
        partial: Backlog,
        unfinished: Backlog,
        take_unparsed: TakeUnparsed | None = None,
        postponed: Postponed | None = None,
    ) -> None:
        """`partial` limits the memory of unfinished requests on all unauthenticated connections, and `unfinished` on
        the others."""
        self.connection = connection
        self._partial = None if connection.is_authenticated else partial
        self._unfinished = unfinished
        self._postponed = postponed or Postponed(clock, unfinished)
        self._postponed_as = "", 0
        """The user and the bytes with which this connection counts in `_postponed`."""
        self._is_counted = False
        self._reader = reader
        reader.header_limit = HEADER_BYTES if connection.is_authenticated else UNAUTHENTICATED_HEADER_BYTES
        self._handler = handler
        self._take_unparsed = take_unparsed
        self._slices = slices
        self._clock = clock
        self._log = log
        self._rest: list[Frame] = []
        """Frames still to be handled: those that the handler postponed, and those beyond the per-call limit
        `AT_ONCE`."""
        self._rest_bytes = 0
        """The memory of those frames when they were read. It counts until the last of them has been handled."""
        self._error: RemoteProtocolError | None = None
        """The protocol error for which the connection must be closed."""

    def take(self, data: Buffer) -> bool:
        """Parse `data` and pass the complete frames to the handler. Empty `data` means end of stream.

        Returns True if requests may have been handled. The caller must then call the handler's `on_read_done`. Whatever
        the result, the caller must flush the connection.
        """
        if not data:
            self.connection.close("closed by peer")
            return False
        if (pending := self._reader.pending_bytes) and pending + len(data) >= self._reader.frame_bytes:
            self._postponed.finish(self.connection)
        elif pending:
            self._postponed.renew(self.connection, len(data))
        is_offered = False
        if len(data) >= UNPARSED_FROM_BYTES and self._take_unparsed is not None and self._partial is None:
            rest, is_offered = self._reader.offer(data, self._take_leading), True
            if not rest and not self._is_counted:
                return True
            data = rest
        try:
            frames = self._reader.parse(data)
        except RefusedFrame as error:
            self._error = error
            frames = error.frames
        is_taken = bool(frames) and self._dispatch(frames, may_hold_responses=self.connection.has_sent_request)
        if left := self._rest:
            self._rest_bytes = sum([len(header) + len(body) + _FRAME_OVERHEAD_BYTES for _kind, header, body in left])
        if left or self._partial is not None or self._is_counted or self._reader.pending_bytes > UNCOUNTED_BYTES:
            self._count_memory(has_new_frame=bool(frames))
        return is_taken or is_offered

    def _take_leading(self, data: memoryview) -> int:
        """Offer `data` to the server's `TakeUnparsed` function, and return how many bytes that has handled."""
        assert self._take_unparsed is not None
        left = self._take_unparsed([(self.connection, data, 0)])
        size = left[0][2] if left else len(data)
        if size:
            self.connection.enable_fast_path()
        return size

    def _count_memory(self, *, has_new_frame: bool, awaits_reader: bool = False) -> None:
        """Report the size of the incomplete frame and of the postponed ones to the server's memory budget.

        Before authentication, only a whole frame counts as progress, so that trickling bytes do not keep a place.
        """
        if self._partial is not None and self.connection.is_authenticated:
            self._partial.release(self)
            self._partial = None
            self._reader.header_limit = HEADER_BYTES
        rest_bytes = self._rest_bytes if self._rest and not self.connection.is_closed else 0
        evictable_bytes = rest_bytes if awaits_reader or self._partial is not None else 0
        self._count_postponed(rest_bytes - evictable_bytes)
        budget, nbytes = self._partial or self._unfinished, self._reader.pending_bytes + evictable_bytes
        self._is_counted = nbytes > (UNCOUNTED_BYTES if self._partial is None else 0) and not self.connection.is_closed
        if self._is_counted:
            made_progress = has_new_frame or self._partial is None
            budget.hold(self, nbytes, self._clock.monotonic(), made_progress=made_progress, user=self.connection.user)
        else:
            budget.release(self)

    def _count_postponed(self, nbytes: int) -> None:
        (user, before), self._postponed_as = self._postponed_as, (self.connection.user, nbytes)
        if (user, before) != self._postponed_as:
            self._postponed.add(user, -before)
            self._postponed.add(*self._postponed_as)

    def close(self, reason: str) -> None:
        """Close the connection, and release its share of the server's memory budget."""
        (self._partial or self._unfinished).release(self)
        self._reader.discard()  # the connection's task may end only after many other reads
        self._rest = []
        self._postponed.finish(self.connection)
        self._count_postponed(0)
        self.connection.close(reason)

    def _dispatch(self, frames: list[Frame], *, may_hold_responses: bool = False) -> bool:
        connection = self.connection
        self._rest = []
        try:
            if may_hold_responses:
                frames = connection.deliver_responses(frames)
            if frames:
                following = frames[AT_ONCE:]
                deferred = self._handler.on_frames(connection, frames[:AT_ONCE] if following else frames)
                self._rest = [*deferred, *following] if deferred else following
        except RemoteProtocolError as error:
            self._error = error
            return False
        return bool(frames)

    @property
    def has_partial_frame(self) -> bool:
        """Whether only part of a frame has been received so far."""
        return self._reader.pending_bytes > 0

    @property
    def read_bytes(self) -> int | None:
        if self._partial is not None or not self._postponed.is_crowded_by(self.connection.user):
            return None
        is_admitted = self._postponed.has_admitted(self.connection)  # the next frame needs an admission of its own
        return NEW_BYTES + is_admitted * (self._reader.frame_bytes - self._reader.pending_bytes)

    @property
    def _awaits_room(self) -> bool:
        """Whether a large frame must stay incomplete for now. Small ones pass, so that a node stays reachable."""
        if self._reader.pending_bytes <= NEW_BYTES or self._partial is not None:
            return False
        return self._postponed.is_crowded_by(self.connection.user) and not self._postponed.has_admitted(self.connection)

    @property
    def must_wait(self) -> bool:
        """Whether the server must await `catch_up` before it reads from this connection again.

        True if postponed requests await a retry or fill their pool, if the input is malformed, or if too many responses
        are unsent.
        """
        connection = self.connection
        is_behind = connection.outbox_bytes and connection.is_behind
        return bool(self._rest or self._error or is_behind or self._awaits_room)

    async def catch_up(self) -> None:
        """Retry the requests that were postponed for backpressure, then wait until the send buffer has free space.

        Closes the connection if the client has sent malformed bytes. Cancel-safe.
        """
        connection, slices = self.connection, self._slices
        while self._rest:
            if connection.outbox_bytes:
                self._count_memory(has_new_frame=True, awaits_reader=True)
            await connection.wait_flushed()
            self._count_memory(has_new_frame=True)
            if (pause_s := connection.paused_until - self._clock.monotonic()) > 0:
                await self._clock.sleep(pause_s)
            if not slices.has_budget:
                await slices.wait(connection.turn)
            if connection.is_closed:
                return
            began = self._clock.monotonic()
            connection.is_scheduled = True
            try:
                self._dispatch(self._rest)
            finally:
                connection.is_scheduled = False
                self._handler.on_read_done()
            connection.flush()
            if not self._rest:
                self._count_memory(has_new_frame=True)
            slices.spent += (spent_s := self._clock.monotonic() - began)
            await give_way(spent_s, self._clock.monotonic)
        if self._error is not None:
            self._log.warning("connection closed: bad bytes", peer=connection.peer_text, reason=str(self._error))
            connection.close(str(self._error))
        await connection.wait_writable()
        if self._awaits_room and not connection.is_closed:
            await self._postponed.admit(connection, self._reader.frame_bytes)
