"""One connection to a peer: `Link` sends messages by priority, and `LinkReader` delivers the received ones.

Sending is synchronous as long as the socket accepts the bytes; the rest waits in bounded queues for the connection's
writer task. Votes go first, then Appends and heartbeats, then application messages. Fetch responses go last, in pieces
of at most 256 KiB. On a link that replication fills, application messages still get half of the bytes.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import trio

from dledger.ages import LogAges
from dledger.core.messages import Append, AppendReply, Message
from dledger.core.types import Buffer, Entry
from dledger.errors import CoreStopped
from dledger.limits import Shortage
from dledger.transport.wire import (
    HEALTH_VERSION,
    KIND_APP,
    KIND_FETCH,
    KIND_FETCHED,
    KIND_PING,
    KIND_PONG,
    KIND_TRIM_WANTED,
    LARGE_BYTES,
    NUMBER_MAX,
    PROTOCOL_VERSION,
    RETAINED_SINCE,
    SHORTAGE_VERSION,
    Fetch,
    Fetched,
    FetchKind,
    MessageReader,
    Received,
    WireError,
    decode_fetch,
    decode_fetched,
    decode_ping,
    decode_pong,
    decode_raft,
    decode_space_end,
    decode_trim_wanted,
    encode,
    encode_fetch,
    encode_fetched,
    encode_raft,
    encode_trim_wanted,
)
from dledger.wake_up import WakeUp
from quorate.runtime.env import File, Stream
from quorate.runtime.net import receive_into, receive_while, send_written
from quorate.runtime.node_health import Health

QUEUE_BYTES_MAX = 16 * 1024 * 1024
QUEUE_MESSAGES_MAX = 1024
APP_QUEUE_BYTES_MAX = 64 * 1024 * 1024
WRITES_PER_PASS = 4_096
BULK_PIECE_BYTES_MAX = 256 * 1024
"""The maximum size of one piece of a fetch response. It bounds how long bulk data can delay a heartbeat."""
BULK_QUEUE_BYTES_MAX = 256 * 1024
FROM_FILE_BYTES = 64 * 1024
"""An entry of at least this size is sent directly from the log's file if it is already written."""

PlaceOf = Callable[[Entry], tuple[File, int] | None]
"""A function that returns the file and offset of a written entry, or None if it must be sent from memory."""


def nowhere(_entry: Entry) -> None:
    """The default `PlaceOf` function. It reports no file location for any entry, so entries are sent from memory."""


class Link:
    """One authenticated connection to a peer."""

    def __init__(
        self, peer: str, stream: Stream, reader: MessageReader, now: float, version: int = PROTOCOL_VERSION
    ) -> None:
        self.peer = peer
        self.version = version
        self.stream = stream
        self.reader = reader
        self.since = now
        self.last_received = now
        self.is_closed = False
        self.is_for_probes = False
        self.dropped = 0
        self.report: tuple[float, Health] | None = None
        """When the peer last reported its health on this connection, and what it reported."""
        self.space_end = None if version >= HEALTH_VERSION else NUMBER_MAX
        """The position up to which the peer has disk space for messages, or None until its first ping."""
        self.early: Sequence[Received] = ()
        """Messages that were received together with the last handshake message. They are delivered before anything else
        is read."""
        self._urgent: deque[list[Buffer]] = deque()
        self._queue: deque[tuple[list[Buffer], int]] = deque()
        self._queued_bytes = 0
        self._app: deque[tuple[list[Buffer], str]] = deque()
        self._app_credit = 0
        """How many bytes of application messages may go ahead of Appends, because as many have gone ahead of them."""
        self.app_bytes = 0
        self.account_bytes: Counter[str] = Counter()
        """The part of `app_bytes` that each account has queued."""
        self._bulk: deque[tuple[list[Buffer], int]] = deque()
        self._bulk_bytes = 0
        self._bulk_capacity = trio.Event()
        self._rest: list[Buffer] = []
        self._is_writing = False
        self._writer = WakeUp()

    @property
    def _has_backlog(self) -> bool:
        return self._is_writing or bool(self._rest or self._queue or self._urgent or self._app or self._bulk)

    def send(self, message: Message, place_of: PlaceOf = nowhere) -> None:
        """Send a Raft message, or queue it if the socket is busy. A full queue drops its oldest message.

        Appends and their replies stay in order, so that a heartbeat never arrives before the entries that it refers to.
        Other messages, such as votes, go first.
        """
        parts = encode_raft(message, self.version)
        if not self._has_backlog:
            place = None
            if type(message) is Append and len(parts) == 2 and len(parts[1]) >= FROM_FILE_BYTES:
                place = place_of(message.entries[0])
            self._send_now(parts, place)
            return
        kind = type(message)
        if kind is not Append and kind is not AppendReply:
            self._send_urgent(parts)
            return
        nbytes = sum(map(len, parts))
        self._queue.append((parts, nbytes))
        self._queued_bytes += nbytes
        while len(self._queue) > 1 and (self._queued_bytes > QUEUE_BYTES_MAX or len(self._queue) > QUEUE_MESSAGES_MAX):
            self._queued_bytes -= self._queue.popleft()[1]
            self.dropped += 1
        self._writer.notify()

    def _send_urgent(self, parts: list[Buffer]) -> None:
        if len(self._urgent) >= QUEUE_MESSAGES_MAX:
            self._urgent.popleft()
            self.dropped += 1
        self._urgent.append(parts)
        self._writer.notify()

    def send_fetch(self, fetch: Fetch) -> bool:
        """Send a request for part of the peer's log. Returns False if the connection is closed or the peer's protocol
        version is too old."""
        is_known = fetch.kind < FetchKind.RETAINED or self.version >= RETAINED_SINCE
        return is_known and self._send_of_version_2(encode_fetch(fetch))

    def send_trim_wanted(self, shortage: Shortage, position: int) -> bool:
        """Tell the peer, which is the leader, what this node lacks, or ask an older one to delete the log before
        `position`. Returns False if the connection is closed or the peer's protocol version is too old for both."""
        return self._send_of_version_2(encode_trim_wanted(shortage if self.version >= SHORTAGE_VERSION else position))

    def _send_of_version_2(self, parts: list[Buffer]) -> bool:
        if self.version < 2 or self.is_closed:
            return False
        if self._has_backlog:
            self._send_urgent(parts)
        else:
            self._send_now(parts)
        return not self.is_closed

    async def send_fetched(self, fetched: Fetched, raw: Buffer = b"") -> bool:
        """Send one piece of the response to a peer's request for log data, at the lowest priority.

        `fetched` is the piece's header, and `raw` its data of at most BULK_PIECE_BYTES_MAX. Waits while earlier pieces
        are queued. Returns False if the connection is closed.
        """
        await trio.lowlevel.checkpoint()
        while self._bulk_bytes >= BULK_QUEUE_BYTES_MAX and not self.is_closed:
            self._bulk_capacity = trio.Event()
            await self._bulk_capacity.wait()
        if self.is_closed:
            return False
        parts = encode_fetched(fetched, raw)
        if not self._has_backlog:
            self._send_now(parts)
        else:
            nbytes = sum(map(len, parts))
            self._bulk.append((parts, nbytes))
            self._bulk_bytes += nbytes
            self._writer.notify()
        return not self.is_closed

    def send_app(self, payload: bytes, account: str = "") -> bool:
        """Send an application message. Returns False if the queue is full or the connection is closed."""
        parts = encode(KIND_APP, (), payload)
        if not self._has_backlog:
            self._send_now(parts)
            return not self.is_closed
        if self.app_bytes + len(payload) > APP_QUEUE_BYTES_MAX or self.is_closed:
            return False
        self._app.append((parts, account))
        self.account_bytes[account] += len(payload)
        self.app_bytes += len(payload)
        self._writer.notify()
        return True

    def send_control(self, kind: int, *fields: object) -> None:
        """Send a ping or pong, unless other messages are already queued."""
        if not self._has_backlog:
            self._send_now(encode(kind, fields))

    def _send_now(self, parts: list[Buffer], place: tuple[File, int] | None = None) -> None:
        """Write as much of the buffers `parts` as the socket accepts, and leave the rest to the writer task.

        If `parts` is a message header plus one log entry, `place` may give that entry's (file, offset). The entry is
        then sent directly from the file.
        """
        if self.is_closed:
            return
        try:
            if place is None:
                taken = self.stream.send_nowait(parts)
            else:
                taken = send_written(self.stream, parts[0], parts[1], *place)
        except trio.BrokenResourceError:
            self.close()
            return
        for number, part in enumerate(parts):
            nbytes = len(part)
            if taken < nbytes:
                self._rest = [memoryview(part)[taken:] if taken else part, *parts[number + 1 :]]
                self._writer.notify()
                return
            taken -= nbytes

    def _next(self) -> Sequence[Buffer]:
        if self._rest:
            parts: Sequence[Buffer] = self._rest
            self._rest = []
            return parts
        if self._urgent:
            return self._urgent.popleft()
        if self._queue and not (self._app and len(self._app[0][0][-1]) < self._app_credit):
            parts, nbytes = self._queue.popleft()
            self._app_credit = self._app_credit + nbytes if self._app else 0
            self._queued_bytes -= nbytes
            return parts
        if self._app:
            parts, account = self._app.popleft()
            if left := self.account_bytes.pop(account, 0) - len(parts[-1]):
                self.account_bytes[account] = left
            self.app_bytes -= len(parts[-1])
            self._app_credit = min(max(0, self._app_credit - len(parts[-1])), BULK_PIECE_BYTES_MAX)
            return parts
        parts, nbytes = self._bulk.popleft()
        self._bulk_bytes -= nbytes
        self._bulk_capacity.set()
        return parts

    async def write_queued(self) -> None:
        while True:
            while self._rest or self._urgent or self._queue or self._app or self._bulk:
                self._is_writing = True
                try:
                    await self.stream.send_parts(self._next())
                except trio.BrokenResourceError:
                    self.close()
                    return
                finally:
                    self._is_writing = False
                # Each wait takes a pass of the event loop, in which a busy node queues thousands of messages.
                for _ in range(WRITES_PER_PASS):
                    if self._rest or self.is_closed or not self._has_backlog:
                        break
                    self._send_now(list(self._next()))
            self._writer.clear()  # the queues are empty, so earlier notifications are obsolete
            await self._writer.wait()

    def close(self) -> None:
        """Abort the connection. The reader then sees the end of the stream."""
        if not self.is_closed:
            self.is_closed = True
            self._bulk_capacity.set()
            self.stream.abort()


class PeerEvents(Protocol):
    """Receives peer messages and connection events. Normally implemented by the Raft driver.

    The `on_` methods queue an event. Call `iterate_now` afterwards to process the queue, unless the only events were
    messages for which `on_message` returned True.
    """

    def on_message(self, peer: str, message: Message) -> bool: ...

    def on_app_message(self, peer: str, payload: bytes) -> None: ...

    def on_trim_wanted(self, peer: str, wanted: Shortage | int) -> None: ...

    def on_peer_up(self, peer: str) -> None: ...

    def on_peer_lost(self, peer: str, hard: bool) -> None: ...

    def iterate_now(self) -> None: ...


class Fetching(Protocol):
    """Receives the messages that transfer log data between nodes: both requests and responses."""

    def on_fetch(self, link: Link, fetch: Fetch) -> None: ...

    def on_fetched(self, peer: str, fetched: Fetched, raw: bytes) -> None: ...

    def on_unreachable(self, peer: str) -> None:
        """Fail the pending requests for a peer's log data, because the connection to that peer is lost."""


class LinkReader:
    """Reads and decodes the messages of one peer connection, and passes them to the Raft driver after each read."""

    def __init__(
        self, link: Link, events: PeerEvents, fetching: Fetching | None, monotonic: Callable[[], float], ages: LogAges
    ) -> None:
        self._link = link
        self._events = events
        self._fetching = fetching
        self._monotonic = monotonic
        self._ages = ages

    async def run(self) -> None:
        """Read and deliver messages until the connection ends. Raises WireError, trio.BrokenResourceError, and any
        error that the Raft driver raises while it processes the messages."""
        reader, stream = self._link.reader, self._link.stream
        self._deliver(self._link.early)
        while True:
            buffer = reader.large_buffer
            if buffer is None:
                data = await stream.receive_some(reader.read_bytes)
                if not data:
                    return
                if self._take(data):
                    await receive_while(stream, self._take, LARGE_BYTES)
            else:
                taken = await receive_into(stream, buffer)
                if not taken:
                    return
                self._deliver(reader.filled(taken))

    def _take(self, data: bytes) -> bool:
        """Decode the received bytes `data`, and deliver the complete messages in them.

        Returns False if a large message has begun or is likely to follow. The caller should then read that message into
        a dedicated buffer.
        """
        link = self._link
        appends = link.reader.read_appends(data)
        if appends is None:
            self._deliver(link.reader.feed(data))
            return len(data) < LARGE_BYTES <= link.reader.read_bytes and link.reader.large_buffer is None
        link.last_received = self._monotonic()
        is_handled = True
        for message in appends:
            if not self._events.on_message(link.peer, message):
                is_handled = False
        if not is_handled:
            self._run_iteration()
        return True

    def _deliver(self, messages: Sequence[Received]) -> None:
        """Pass a batch of received messages to their handlers. If any message cannot be decoded, none is passed on."""
        link = self._link
        link.last_received = self._monotonic()
        if not messages:
            return
        peer, events = link.peer, self._events
        handled = 0
        for received, decoded in [(received, _decode(link, received)) for received in messages]:
            kind = received.kind
            if kind < KIND_APP:
                handled += bool(events.on_message(peer, decoded))
            elif kind == KIND_APP:
                events.on_app_message(peer, bytes(received.raw))
            elif kind == KIND_PING:
                link.send_control(KIND_PONG, *self._ages.report())
                if (health := decode_ping(received)) is not None:
                    link.report = link.last_received, health
                link.space_end = decode_space_end(received)
            elif kind == KIND_PONG and (times := decode_pong(received)):
                self._ages.heard(peer, *times)
            elif kind == KIND_TRIM_WANTED:
                events.on_trim_wanted(peer, decoded)
            elif self._fetching is not None and kind == KIND_FETCH:
                self._fetching.on_fetch(link, decoded)
            elif self._fetching is not None and kind == KIND_FETCHED:
                self._fetching.on_fetched(peer, decoded, bytes(received.raw))
        if handled < len(messages):
            self._run_iteration()

    def _run_iteration(self) -> None:
        try:
            self._events.iterate_now()
        except (WireError, trio.BrokenResourceError) as error:
            # The error is not this connection's, and the node must not continue after half an iteration.
            raise CoreStopped(f"a driver iteration has failed: {error}") from error


_DECODE_OF_VERSION_2: dict[int, Callable[[Received], Any]] = {
    KIND_FETCH: decode_fetch,
    KIND_FETCHED: decode_fetched,
    KIND_TRIM_WANTED: decode_trim_wanted,
}


def _decode(link: Link, received: Received) -> Any:
    """Decode a message for Raft, log transfer or retention. Returns None for any other message, such as a ping or an
    application message. Raises WireError."""
    kind = received.kind
    if kind < KIND_APP:
        return decode_raft(received)
    decode = _DECODE_OF_VERSION_2.get(kind)
    if decode is None:
        return None
    if link.version < 2:
        raise WireError(f"a message of kind {kind} in protocol version {link.version}")
    return decode(received)
