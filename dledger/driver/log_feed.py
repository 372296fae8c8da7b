"""The Raft core's view of the log, with reads of old entries moved off the event loop.

A lagging follower needs entries that are no longer in memory, and reading them from disk would block the event loop. A
request for such entries therefore returns nothing at first, and starts a read in a background thread. The Raft core
asks again when the read has finished.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence

import trio

from dledger.core.types import HEADER_BYTES, BadFrame, Entry, parse_entry
from dledger.errors import LogDamaged
from dledger.store.log_store import LogStore
from dledger.wake_up import WakeUp

READ_BYTES = 4 * 1024 * 1024
"""How many bytes of old entries one background read fetches. This is half of what the leader may have in flight to one
follower."""
RUN_ENTRIES_MAX = 2048
"""The maximum number of entries per background read. The entries are parsed on the event loop, so a larger read would
block the loop for too long."""
RUNS_MAX = 6
"""How many results of background log reads are cached. This allows one or two for each lagging follower."""


class LogFeed:
    """Gives the Raft core access to the stored log without blocking a leader on disk reads.

    On a leader, `entries` returns an empty tuple for entries that are not in memory, and starts reading them in the
    background.
    """

    def __init__(self, store: LogStore, segment_bytes: int, ready: Callable[[], None]) -> None:
        """Read entries from `store`. The callback `ready` is called whenever a background read has finished."""
        self._store = store
        self._segment_bytes = segment_bytes
        self._ready = ready
        self.term_at = store.term_at
        self.head_crc_at = store.head_crc_at
        self.position_of = store.position_of
        self._runs: OrderedDict[int, Sequence[Entry]] = OrderedDict()
        self._wanted: deque[int] = deque()
        self._wake_up = WakeUp()
        self._generation = 0
        self.is_leading = False
        """Whether this node is the leader. Only a leader reads in the background. A follower reads synchronously,
        because it needs only recent entries."""
        self.reads = 0

    @property
    def first_index(self) -> int:
        return self._store.first_index

    @property
    def last_index(self) -> int:
        return self._store.last_index

    @property
    def last_term(self) -> int:
        return self._store.last_term

    @property
    def position_end(self) -> int:
        return self._store.position_end

    def entries(self, from_index: int, max_bytes: int) -> Sequence[Entry]:
        """Return up to about `max_bytes` of entries, starting at `from_index`.

        A leader does not wait for the disk. If the entries are not in memory, it starts a background read and returns
        an empty tuple.
        """
        store = self._store
        if (
            not self.is_leading
            or store.is_recent(from_index)
            or not store.first_index <= from_index <= store.written_index
        ):
            return store.entries(from_index, max_bytes)
        for first, run in self._runs.items():
            if first <= from_index < first + len(run):
                self._runs.move_to_end(first)
                return _slice(run, from_index - first, max_bytes)
        if from_index not in self._wanted and len(self._wanted) < RUNS_MAX:
            self._wanted.append(from_index)
            self._wake_up.notify()
        return ()

    def forget(self) -> None:
        """Clear the cache of entries read from disk. Call this when the cache may be stale: after a log truncation, a
        deletion of old segments or a loss of leadership."""
        self._generation += 1
        self._runs.clear()
        self._wanted.clear()

    async def run(self) -> None:
        """Perform the requested background reads, until cancelled. Raises LogDamaged."""
        while True:
            await self._wake_up.wait()
            while self._wanted:
                index = self._wanted[0]
                generation = self._generation
                run = await self._read(index)
                if generation != self._generation:
                    continue
                self._wanted.popleft()
                if run:
                    self._runs[index] = run
                    if len(self._runs) > RUNS_MAX:
                        self._runs.popitem(last=False)
                self._ready()

    async def _read(self, index: int) -> Sequence[Entry]:
        self.reads += 1
        return await read_entries(self._store, self._segment_bytes, index, READ_BYTES)


async def read_entries(store: LogStore, segment_bytes: int, index: int, nbytes: int) -> Sequence[Entry]:
    """Return about `nbytes` of entries, starting with entry `index`. A worker thread reads them from disk.

    All returned entries come from one segment. If entry `index` exists, it is returned even if it is larger than
    `nbytes`. Raises LogDamaged.
    """
    position = store.position_of(index)
    if position is None or index > store.written_index:
        await trio.lowlevel.checkpoint()
        return ()
    end = min(store.end_of(store.written_index), position - position % segment_bytes + segment_bytes)
    data = await store.read_in_thread(position, min(nbytes, end - position))
    if data is not None and len(data) >= HEADER_BYTES:
        length = HEADER_BYTES + int.from_bytes(data[40:44], "little")
        if len(data) < length <= end - position:
            data = await store.read_in_thread(position, length)
    if data is None:
        return ()  # trimmed meanwhile
    entries: list[Entry] = []
    taken = 0
    while taken + HEADER_BYTES <= len(data) and len(entries) < RUN_ENTRIES_MAX:
        try:
            entry = parse_entry(data, taken)
        except BadFrame as error:
            if not entries:
                raise LogDamaged(f"entry {index} at position {position} cannot be read: {error}") from error
            break
        if entry.index != index + len(entries):
            break
        entries.append(entry)
        taken += len(entry.frame)
    return entries


def _slice(run: Sequence[Entry], start: int, max_bytes: int) -> list[Entry]:
    taken = [run[start]]
    size = len(run[start].frame)
    for entry in run[start + 1 :]:
        size += len(entry.frame)
        if size > max_bytes:
            break
        taken.append(entry)
    return taken
