"""Fakes of the stored parts that a connection's outbox refers to."""

from __future__ import annotations

import errno
import os
from typing import Any

import trio
import trio.testing

from quorate.runtime.env import Buffer


class SomeMapped:
    """Sends `limit` bytes of an outbox at once."""

    def __init__(self, limit: int) -> None:
        self.limit = limit

    def send(self, descriptor: int, items: list[Any], /) -> int:
        if self.limit < 0:
            raise BrokenPipeError(errno.EPIPE, "gone")
        return os.write(descriptor, self.copy(items))

    def copy(self, items: list[Any], /) -> bytes:
        return b"".join(item.data if isinstance(item, Kept) else item for item in items)[: self.limit]


class Kept:
    """Bytes that are stored elsewhere. Two of three reads have to wait for the disk if `is_cold`."""

    mapped: SomeMapped | None = None

    def __init__(self, data: bytes, *, is_cold: bool = False) -> None:
        self.data = data
        self.is_cold = is_cold
        self.is_lost = False
        self.read_bytes = 0
        self._reads = 0

    def __len__(self) -> int:
        return len(self.data)

    def read_now(self, nbytes: int) -> Buffer | None:
        self._reads += 1
        if self.is_cold and self._reads % 3:
            return None
        self.read_bytes += nbytes
        return self.data[:nbytes]

    async def read(self, nbytes: int) -> Buffer | None:
        await trio.lowlevel.checkpoint()
        return None if self.is_lost else self.data[:nbytes]

    def skip(self, nbytes: int) -> None:
        self.data = self.data[nbytes:]
