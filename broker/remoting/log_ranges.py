"""Zero-copy response bodies, which the kernel sends directly from the memory-mapped log.

Unsent messages stay in the log, so a client that does not read its responses uses little broker memory.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from broker.storage.records import UNIT_BYTES, UNIT_RANGE, Ranges, ranges_of
from quorate._native import hot
from quorate.runtime.env import Buffer

if TYPE_CHECKING:
    from dledger.group import RaftGroup
    from quorate._native._hot import Mapped


def map_messages(raft: RaftGroup, units: bytes, *, is_hot: bool) -> Mapped | None:
    """Memory-map the messages that the ConsumeQueue entries `units` point to, so they can be sent without copying.

    Returns None if the C extension is missing, or if the messages span several log segments or are not in the page
    cache. `is_hot` means that the messages are so recent that they are assumed to be in the page cache.
    """
    if hot is None:
        return None
    first, _size = UNIT_RANGE.unpack_from(units)
    last, size = UNIT_RANGE.unpack_from(units, len(units) - UNIT_BYTES)
    end = last + size
    found = raft.view(first, end - first, can_verify=is_hot)
    if found is None:
        return None
    mapped = hot.map_messages(found[0], units, found[1], end)
    return mapped if mapped is None or is_hot or mapped.is_cached() else None


class MessagesInLog:
    """Pull responses that are waiting to be sent. Their messages stay in the log instead of being copied to memory.

    Implements `quorate.remoting.outbox.Stored`.
    """

    __slots__ = ("_nbytes", "_pieces", "_raft", "_responses", "mapped")

    def __init__(
        self, raft: RaftGroup, responses: list[tuple[bytes, bytes]], nbytes: int, mapped: Mapped | None = None
    ) -> None:
        """Wrap `responses`, a list of (encoded response header, ConsumeQueue entries of the response's messages).

        `nbytes` is the total size of the responses when sent. `mapped` gives access to the responses through a memory
        map of the log. Without it, the messages must be copied from the log.
        """
        self._raft = raft
        self._responses = responses
        self._nbytes = nbytes
        self._pieces: list[bytes | tuple[int, int]] | None = None
        """What remains to be sent: response headers as bytes, and messages as ranges of the log.

        The list is built only if the socket does not accept everything in one write.
        """
        self.mapped = mapped

    def __len__(self) -> int:
        return self._nbytes

    def read_now(self, nbytes: int) -> Buffer | None:
        first = self._left()[0]
        if isinstance(first, bytes):
            return first[:nbytes]
        wanted = self._first(nbytes)
        position, size = wanted[0]
        try:
            if not self._raft.is_hot(position):
                return self._raft.read_cached(position, size)
            if len(wanted) == 1:
                return self._raft.read(position, size)
            return self._raft.read_parts(wanted, sum(size for _position, size in wanted))
        except OSError:
            return None  # the caller falls back to `read`

    async def read(self, nbytes: int) -> Buffer | None:
        try:
            return await self._raft.read_cold(*self._first(nbytes)[0])
        except OSError:
            return None

    def skip(self, nbytes: int) -> None:
        self.mapped = None
        self._nbytes -= nbytes
        pieces = self._left()
        done = 0
        while nbytes and nbytes >= _size_of(pieces[done]):
            nbytes -= _size_of(pieces[done])
            done += 1
        del pieces[:done]
        if nbytes:
            first = pieces[0]
            pieces[0] = first[nbytes:] if isinstance(first, bytes) else (first[0] + nbytes, first[1] - nbytes)

    def _left(self) -> list[bytes | tuple[int, int]]:
        if self._pieces is None:
            self._pieces = []
            for head, units in self._responses:
                self._pieces += [head] if head else []
                self._pieces += ranges_of(units)
        return self._pieces

    def _first(self, nbytes: int) -> Ranges:
        """Return the log ranges to send next: at most `nbytes` bytes, all from the current response's body."""
        found: Ranges = []
        for piece in self._left():
            if isinstance(piece, bytes):
                break
            position, size = piece
            found.append((position, min(size, nbytes)))
            nbytes -= size
            if nbytes <= 0:
                break
        return found


def _size_of(piece: bytes | tuple[int, int]) -> int:
    return len(piece) if isinstance(piece, bytes) else piece[1]
