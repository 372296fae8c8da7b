"""One wait for many TCP streams.

trio waits for each socket on its own, and that takes longer than a small read. Linux can watch many sockets through one
descriptor, and trio then waits for this one only.
"""

from __future__ import annotations

import select
from typing import Any, Final, Generic, TypeVar

from quorate.runtime.net import TcpStream

T = TypeVar("T")

CAN_WATCH: Final = hasattr(select, "epoll")
"""Whether this system can do that. macOS cannot."""
_AT_ONCE: Final = 16
"""So many streams are named at a time, those first that have not been named for the longest time."""


class ReadableStreams(Generic[T]):
    """Tells which of its streams can be read."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._watched: dict[int, tuple[TcpStream, T]] = {}
        self.known: dict[int, Any] = {}
        """See `quorate.runtime.net.Watcher`."""

    @property
    def descriptor(self) -> int:
        """Of what watches them. It can be read whenever `ready` would name a stream."""
        return self._epoll.fileno()

    def __getitem__(self, descriptor: int) -> tuple[TcpStream, T]:
        """A watched stream and its owner."""
        return self._watched[descriptor]

    def add(self, stream: TcpStream, owner: T) -> None:
        """Watch an open stream until it is removed or closed. `ready` names its owner, too."""
        descriptor = stream.descriptor
        self._epoll.register(descriptor, select.EPOLLIN)
        self._watched[descriptor] = stream, owner
        stream.watched_by = self

    def remove(self, stream: TcpStream) -> None:
        """Does nothing if it is not watched."""
        if stream.watched_by is self:
            stream.watched_by = None
            self._epoll.unregister(stream.descriptor)
            del self._watched[stream.descriptor]
            self.known.pop(stream.descriptor, None)

    def ready(self) -> list[tuple[TcpStream, T]]:
        """Some of the streams that have bytes, have ended or are broken."""
        watched = self._watched
        return [watched[descriptor] for descriptor, _ in self._epoll.poll(0, _AT_ONCE)]
