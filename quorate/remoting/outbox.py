"""Buffers for unsent data, and the server-wide limit on their memory.

An outbox is the send buffer of one connection. It is a list of byte buffers and `Stored` objects. A `Stored` object
refers to a range of the commit log, which is read only when the socket can accept it. `Backlog` tracks the total size
of a server's outboxes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, Protocol

from quorate.runtime.env import Buffer
from quorate.runtime.shares import Shares
from quorate.runtime.slots import SMALL_SHARE

STORED_STEP_BYTES: Final = 131_072
"""Number of bytes to read at a time when a response is streamed from the log."""
SHARES: Final = 32
"""A client is throttled when its unsent responses exceed 1/SHARES of the server's free buffer space."""
EAGER_BYTES: Final = 16 * 1024 * 1024
"""While a server has fewer unsent bytes than this in total, it loads large responses into memory in one piece.

That costs less than streaming them from the log.
"""


class Mapped(Protocol):
    """Memory-mapped bytes that the kernel can send without a copy in this process."""

    def send(self, descriptor: int, items: list[Any], /) -> int:
        """Write the response parts in `items` to the socket `descriptor`, and return the number of bytes sent.

        Sending stops at the first part whose data must still be read from a file. Raises OSError.
        """

    def copy(self, items: list[Any], /) -> bytes:
        """Return a copy of the bytes that `send` would write.

        Returns b"" if the kernel cannot copy them all, or if the platform is not Linux.
        """


class Stored(Protocol):
    """A part of a response that stays in the commit log until the socket can accept it, so that it needs no buffer."""

    @property
    def mapped(self) -> Mapped | None:
        """An object that sends this range of the commit log from a memory map, without a copy.

        None if the range is not memory-mapped, or has already been partly sent.
        """

    def __len__(self) -> int:
        """Return the number of bytes left to send."""

    def read_now(self, nbytes: int) -> Buffer | None:
        """Return the next 1 to `nbytes` unsent bytes, or None if reading them would block."""

    async def read(self, nbytes: int) -> Buffer | None:
        """Return the next 1 to `nbytes` unsent bytes, waiting for the disk if necessary.

        Returns None if the commit log no longer holds these bytes.
        """

    def skip(self, nbytes: int) -> None:
        """Advance past `nbytes` bytes that the socket has accepted."""


Outbox = list[Buffer | Stored]


def first_parts(outbox: Outbox, most: int) -> tuple[list[Buffer], int]:
    """Return (buffers, total size) for the next socket write: up to `most` bytes from the start of `outbox`.

    The list ends at the first item that must be read from the commit log. That item's data is included only if it is in
    the page cache, so the list may be empty.
    """
    parts: list[Buffer] = []
    size = 0
    for part in outbox:
        room = most - size
        if not room:
            break
        if isinstance(part, bytes | bytearray | memoryview):
            parts.append(part if len(part) <= room else memoryview(part)[:room])
            size += min(len(part), room)
            continue
        data = part.read_now(min(room, STORED_STEP_BYTES))
        if data is not None:
            parts.append(data)
            size += len(data)
        break
    return parts, size


def without_sent(outbox: Sequence[Buffer | Stored], taken: int) -> Outbox:
    """Return what remains of the send buffer `outbox` after the socket has accepted its first `taken` bytes."""
    index = 0
    while taken and taken >= len(outbox[index]):
        taken -= len(outbox[index])
        index += 1
    rest = list(outbox[index:])
    if taken:
        first = rest[0]
        if isinstance(first, bytes | bytearray | memoryview):
            rest[0] = memoryview(first)[taken:]
        else:
            first.skip(taken)
    return rest


def read_all(outbox: Outbox) -> Outbox:
    """Return a copy of the send buffer `outbox`, with the commit log data that it refers to loaded into memory.

    Data that is not in the page cache is not loaded, because reading it would block.
    """
    found: Outbox = []
    for part in outbox:
        if isinstance(part, bytes | bytearray | memoryview):
            found.append(part)
            continue
        while len(part) and (data := part.read_now(len(part))) is not None:
            found.append(data)
            part.skip(len(data))
        if len(part):
            found.append(part)
    return found


def stored_bytes(outbox: Outbox) -> int:
    """Return the total size of the items in the send buffer `outbox` that have yet to be read from the commit log."""
    return sum(len(part) for part in outbox if not isinstance(part, bytes | bytearray | memoryview))


class SlowConnection(Protocol):
    """A connection whose peer is not reading its responses fast enough."""

    def close(self, reason: str) -> None:
        """Close the connection. Implementations must call `Backlog.release`."""


class Backlog:
    """Limits the total memory of a server's unsent responses to `bytes_max`.

    Only connections whose kernel socket buffer is full are tracked. Above the limit, connections are closed, starting
    with the one whose peer has gone longest without reading. A slow client that keeps reading therefore stays
    connected. So does a user that holds little of the memory, while any other holds more.

    Further instances limit the memory of unfinished requests in the same way. `reason` is the
    text with which connections are closed, with a placeholder for the total number of bytes.
    """

    __slots__ = ("_bytes", "_bytes_max", "_held", "_reason")

    def __init__(self, bytes_max: int, reason: str = "peer does not read, and {} bytes wait for such peers") -> None:
        self._bytes_max = bytes_max
        self._reason = reason
        self._held: dict[SlowConnection, tuple[int, float, str]] = {}
        """Maps each connection to (unsent bytes, time when its peer last read, user), with the oldest time first."""
        self._bytes = Shares()

    @property
    def nbytes(self) -> int:
        return self._bytes.total

    @property
    def share(self) -> int:
        """The current limit on unsent response bytes per client. Above it, the server stops reading that client's
        requests."""
        return max(0, self._bytes_max - self._bytes.total) // SHARES

    @property
    def is_small(self) -> bool:
        """Whether the server has so little unsent data that it can afford to load large responses into memory."""
        return self._bytes.total < EAGER_BYTES

    @property
    def is_nearly_full(self) -> bool:
        return 4 * self._bytes.total >= 3 * self._bytes_max

    def holds_much(self, user: str) -> bool:
        return self._bytes.by_user.get(user, 0) > self._bytes_max // SMALL_SHARE

    def hold(self, connection: SlowConnection, nbytes: int, now: float, *, made_progress: bool, user: str = "") -> None:
        """Record that a connection has `nbytes` of unsent data.

        If all connections together now exceed the memory limit, close those that have been stalled the longest.
        `made_progress` means that this connection's peer has just read some data.
        """
        before, since, former = self._held.get(connection, (0, now, user))
        if made_progress:
            self._held.pop(connection, None)
            since = now
        self._held[connection] = nbytes, since, user
        self._bytes.add(former, -before)
        self._bytes.add(user, nbytes)
        while self.nbytes > self._bytes_max:
            large = (each for each, row in self._held.items() if self.holds_much(row[2]))
            next(large, next(iter(self._held))).close(self._reason.format(self.nbytes))

    def release(self, connection: SlowConnection) -> None:
        """Stop tracking a connection that has sent all its data or has closed."""
        if (row := self._held.pop(connection, None)) is not None:
            self._bytes.add(row[2], -row[0])

    def reading_since(self, moment: float) -> Iterator[tuple[Any, int]]:
        """Yield the connections that have not been stalled since `moment`, each with its unsent bytes."""
        return ((connection, nbytes) for connection, (nbytes, since, _user) in self._held.items() if since >= moment)

    def stalled_since(self, moment: float) -> list[SlowConnection]:
        """Return the connections whose peers have read nothing since the monotonic time `moment`."""
        found = []
        for connection, (_nbytes, since, _user) in self._held.items():
            if since >= moment:
                break
            found.append(connection)
        return found
