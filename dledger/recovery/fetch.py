"""Transfers parts of a log between nodes: entries to repair damage, and whole segments for a node that is far behind.

A request (`Fetch`) goes out on the connection that the requester dialled. The response (`Fetched`, in pieces of at most
256 KiB) comes back at the lowest priority, so heartbeats never queue behind bulk data. `FetchClient` sends requests,
and `FetchServer` serves them from a `LogSource` at a limited rate. Both sides verify the entries and their checksum
chain.

A node responds ABSENT only if it is certain that it has not lost the requested entry. It responds UNSURE or DAMAGED if
it is recovering or newly formatted, or if damage in its own log leaves doubt.

Segments that are being copied are leased: they are not deleted until the copy is complete, or the requester has been
silent or disconnected for too long.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Protocol
from zlib import crc32

import trio
from attrs import define, evolve, frozen

from dledger.core.types import Buffer
from dledger.driver.log_feed import read_entries
from dledger.errors import LogDamaged
from dledger.limits import Shortage
from dledger.store.checkpoint import pack_checkpoint, read_checkpoint
from dledger.store.faults import FaultyRange
from dledger.store.incoming import encode_manifest
from dledger.store.log_store import LogStore
from dledger.store.manifest import Manifest, SegmentInfo
from dledger.store.retained import BLOCK_BYTES, Block, Range, pack_block
from dledger.transport.link import BULK_PIECE_BYTES_MAX, Link
from dledger.transport.peers import Peers
from dledger.transport.wire import Fetch, Fetched, FetchKind, FetchStatus
from dledger.wake_up import WakeUp
from quorate.runtime.env import Env

ENTRIES_BYTES_MAX = 1024 * 1024
"""The size limit of a response with entries. A single entry may exceed it."""
CHUNK_BYTES_MAX = 1024 * 1024
RESPONSE_BYTES_MAX = 12 * 1024 * 1024
"""The size limit of any response. It is large enough for the largest entry, or for a list of about 100,000 segments."""
PER_PEER_MAX = 4
"""The maximum number of queued requests per peer."""
BURST_SECONDS = 0.020
"""How much lost time the rate limit makes up for, after a slow read or a late timer."""
SILENT_SECONDS_MAX = 10.0
"""A fetch times out if the next piece of its response takes longer than this."""
LEASE_SECONDS = 600.0
"""How long segments are kept from deletion for a peer that has stopped fetching them in the middle of a transfer."""
LEASE_AWAY_SECONDS = 120.0
"""How long segments are kept from deletion for a fetching peer whose connection has closed."""
LEASES_MAX = 64
CHECKPOINTS_MAX = 2
"""The maximum number of different checkpoints that are kept in memory while peers download them. A peer that would need
one more must retry later."""
CHECKPOINT_IDLE_SECONDS = 30.0
"""A checkpoint is dropped from memory if its next piece is not requested within this time."""
TRIMMED_ALONE = "this node has deleted old messages that its Raft group still has, because its disk was full"


@frozen
class FetchResponse:
    status: FetchStatus
    data: bytes = b""
    total: int = 0
    identity: int = 0
    reason: str = ""
    leased_position: int | None = None
    """If set, the segments from this position on are kept from deletion while the requester fetches them."""
    has_retained: bool = False

    @property
    def is_ok(self) -> bool:
        return self.status is FetchStatus.OK


class Source(Protocol):
    """Supplies the log entries, segments and checkpoints that a `FetchServer` sends to peers."""

    async def respond(self, peer: str, fetch: Fetch) -> FetchResponse:
        """Return the response to a peer's request. Raises LogDamaged if the requested data is damaged."""


@define
class _Sent:
    """A checkpoint that is held in memory while a peer fetches it."""

    content: bytes
    identity: int
    asked_at: float


class LogSource:
    """Reads the data for peers' fetch requests from the local log.

    Segments are served only up to the commit index. Individual entries are served even if they are uncommitted.
    """

    def __init__(
        self,
        env: Env,
        folder: str,
        segment_bytes: int,
        store: LogStore,
        *,
        committed: Callable[[], int],
        is_sure: Callable[[], bool],
        faults: Sequence[FaultyRange] = (),
        lone_trim: Callable[[], int] = int,
        lacks_needed: Callable[[], Awaitable[bool]] | None = None,
        is_leader: Callable[[], bool] = bool,
    ) -> None:
        """Create a source that reads from the log `store`.

        `committed()` returns the index up to which segments may be served. `is_sure()` returns whether this node
        certainly still has every entry that it acknowledged. `faults` lists the log's damaged ranges. A damaged log
        serves its intact entries and retained data, but no segments or checkpoints. `lone_trim()` returns up to
        where this node lacks old data that the group still keeps, or 0. It then offers no copy of its log, unless it
        `is_leader()`: a leader's trim can be committed only if a member that lags may copy its log. The offer then
        says whether it `lacks_needed()` messages.
        """
        self._env = env
        self._folder = folder
        self._segment_bytes = segment_bytes
        self._store = store
        self._committed = committed
        self._is_sure = is_sure
        self._faults = faults
        self._lone_trim = lone_trim
        self._lacks_needed = lacks_needed
        self._is_leader = is_leader
        self._monotonic = env.clock.monotonic
        self._checkpoints: dict[str, _Sent] = {}
        """The checkpoint that each peer is fetching. Peers with the same checkpoint share its bytes."""

    async def respond(self, peer: str, fetch: Fetch) -> FetchResponse:
        if fetch.kind is FetchKind.ENTRIES:
            return await self._entries(fetch.first, fetch.last, fetch.number)
        if fetch.kind is FetchKind.RETAINED:
            return await self._retained(fetch.first, fetch.last, min(fetch.number, CHUNK_BYTES_MAX))
        if fetch.kind is FetchKind.RANGES:
            return await self._ranges(fetch.first, fetch.number)
        if self._faults:
            await trio.lowlevel.checkpoint()
            return FetchResponse(FetchStatus.DAMAGED, reason="this node repairs its own log first")
        if fetch.kind is FetchKind.MANIFEST:
            return await self._manifest()
        if fetch.kind is FetchKind.CHUNK:
            return await self._chunk(fetch.first, fetch.last, fetch.number)
        return await self._checkpoint_piece(peer, fetch.first, fetch.last, fetch.number)

    async def _entries(self, first: int, last: int, prev_crc: int) -> FetchResponse:
        await trio.lowlevel.checkpoint()
        store = self._store
        for fault in self._faults:
            if fault.first_index <= last and (fault.is_open or fault.last_index is None or first <= fault.last_index):
                if first >= fault.first_index:
                    return FetchResponse(FetchStatus.DAMAGED, reason=f"damaged here too: {fault}")
                last = fault.first_index - 1
        if not 1 <= first <= last:
            return FetchResponse(FetchStatus.BUSY, reason=f"no such range: {first} to {last}")
        if first < store.first_index:
            return FetchResponse(FetchStatus.GONE, reason=f"the log begins at entry {store.first_index}")
        before = store.head_crc_at(first - 1)
        if before is None or before != prev_crc or first > store.last_index:
            status = FetchStatus.ABSENT if self._is_sure() else FetchStatus.UNSURE
            if before is not None and before != prev_crc:
                if any(fault.first_index > first for fault in self._faults):
                    status = FetchStatus.UNSURE  # the local entry may come from an older copy (see `repair.widened`)
                return FetchResponse(status, reason=f"entry {first - 1} is another one here")
            return FetchResponse(status, reason=f"the log ends at entry {store.last_index}")
        entries = await read_entries(store, self._segment_bytes, first, ENTRIES_BYTES_MAX)
        frames: list[Buffer] = []
        size = 0
        for entry in entries:
            size += len(entry.frame)
            if entry.index > last or (frames and size > ENTRIES_BYTES_MAX):
                break
            frames.append(entry.frame)
        if not frames:
            return FetchResponse(FetchStatus.BUSY, reason=f"entry {first} is not on disk yet")
        return FetchResponse(FetchStatus.OK, b"".join(frames))

    async def _manifest(self) -> FetchResponse:
        await trio.lowlevel.checkpoint()
        lacks_needed = self._lone_trim() and self._lacks_needed is not None and await self._lacks_needed()
        if (position := self._lone_trim()) and not self._is_leader():
            return FetchResponse(FetchStatus.BUSY, total=position, reason=TRIMMED_ALONE)
        manifest = committed_manifest(self._store, self._segment_bytes, self._committed())
        if manifest is None:
            return FetchResponse(FetchStatus.BUSY, reason="nothing is committed yet")
        start, end = manifest.retained_range
        return FetchResponse(
            FetchStatus.OK,
            encode_manifest(manifest),
            total=position,
            identity=position if lacks_needed else 0,
            leased_position=start,
            has_retained=start < end,
        )

    async def _retained(self, file_id: int, offset: int, nbytes: int) -> FetchResponse:
        if not nbytes:
            await trio.lowlevel.checkpoint()
            return FetchResponse(FetchStatus.OK, encode_manifest(self._store.retained_manifest()))
        data = await self._store.in_retained(lambda retained: retained.read_file(file_id, offset, nbytes))
        if data is None:
            return FetchResponse(FetchStatus.GONE, reason="no such retained file")
        return FetchResponse(FetchStatus.OK, data)

    async def _ranges(self, position: int, nbytes: int) -> FetchResponse:
        store = self._store
        ranges: list[Range] = []
        end = min(position - position % self._segment_bytes + self._segment_bytes, store.end_of(self._committed()))
        await trio.lowlevel.checkpoint()
        if position < store.first_position:
            # Only one block is read, because the next one may be damaged.
            ranges = (await store.ranges_from(position, store.first_position, 1) or (ranges, 0))[0]
        elif position + nbytes <= end and nbytes < RESPONSE_BYTES_MAX:
            (data,) = await store.read_for_copy([(position, min(max(nbytes, BLOCK_BYTES), end - position))])
            ranges = [] if data is None else [(position, data)]
        if not ranges:
            return FetchResponse(FetchStatus.GONE, reason=f"position {position} cannot be read here")
        return FetchResponse(FetchStatus.OK, pack_block(ranges))

    async def _chunk(self, base: int, offset: int, nbytes: int) -> FetchResponse:
        store = self._store
        if not nbytes:
            await trio.lowlevel.checkpoint()
            return FetchResponse(FetchStatus.OK)  # only releases the lease: see FetchServer
        end = min(base + self._segment_bytes, store.end_of(self._committed()))
        if base % self._segment_bytes or not 0 < nbytes <= CHUNK_BYTES_MAX or base + offset + nbytes > end:
            await trio.lowlevel.checkpoint()
            return FetchResponse(FetchStatus.BUSY, reason=f"no such chunk: {nbytes} bytes at {base} + {offset}")
        if base < store.first_position:
            await trio.lowlevel.checkpoint()
            return FetchResponse(FetchStatus.GONE, reason=f"the log begins at position {store.first_position}")
        data = await store.read_in_thread(base + offset, nbytes)  # verified, even if the segment is an old one
        if data is None:
            return FetchResponse(FetchStatus.GONE, reason="trimmed meanwhile")
        return FetchResponse(FetchStatus.OK, data)

    async def _checkpoint_piece(self, peer: str, offset: int, nbytes: int, identity: int) -> FetchResponse:
        if offset == 0:
            rejection = await self._begin_checkpoint(peer)
            if rejection is not None:
                return rejection
        else:
            await trio.lowlevel.checkpoint()
        sent = self._checkpoints.get(peer)
        if sent is None or (offset and identity != sent.identity):
            return FetchResponse(FetchStatus.GONE, reason="that checkpoint is no longer available")
        sent.asked_at = self._monotonic()
        content = sent.content
        piece = content[offset : offset + min(nbytes, CHUNK_BYTES_MAX)]
        if offset + len(piece) >= len(content):
            del self._checkpoints[peer]
        return FetchResponse(FetchStatus.OK, piece, total=len(content), identity=sent.identity)

    async def _begin_checkpoint(self, peer: str) -> FetchResponse | None:
        """Load the newest checkpoint into memory so that `peer` can download it. Returns None on success, or the error
        response to send."""
        content, identity = await self._env.run_in_thread(self._read_checkpoint)
        idle_since = self._monotonic() - CHECKPOINT_IDLE_SECONDS
        for other, sent in list(self._checkpoints.items()):
            if other == peer or sent.asked_at < idle_since:
                del self._checkpoints[other]
        if not content:
            return FetchResponse(FetchStatus.ABSENT, reason="there is no checkpoint")
        loaded = {sent.identity: sent.content for sent in self._checkpoints.values()}
        if identity not in loaded and len(loaded) >= CHECKPOINTS_MAX:
            return FetchResponse(FetchStatus.BUSY, reason="other nodes fetch older checkpoints now")
        self._checkpoints[peer] = _Sent(loaded.get(identity, content), identity, self._monotonic())
        return None

    def _read_checkpoint(self) -> tuple[bytes, int]:
        found = read_checkpoint(self._env.files, self._folder)
        content = pack_checkpoint(found) if found is not None else b""
        return content, crc32(content)


def committed_manifest(store: LogStore, segment_bytes: int, committed: int) -> Manifest | None:
    """Return the list of segments that a lagging node should fetch to get all entries up to the commit index
    `committed`. Returns None if nothing is committed.

    The list includes the committed part of the segment that is still being written. Without that part, the fetched log
    could end before the checkpoint that the node fetches with it.
    """
    manifest = store.manifest()
    segments = [segment for segment in manifest.segments if segment.last_index <= committed]
    next_index = segments[-1].last_index + 1 if segments else manifest.base.index + 1
    if next_index <= committed:
        position, crc = store.position_of(next_index), store.head_crc_at(committed)
        if position is None or crc is None:
            return None
        base = position - position % segment_bytes
        segments.append(SegmentInfo(base, next_index, committed, store.end_of(committed), crc))
    return evolve(manifest, segments=tuple(segments)) if segments else None


@define
class _Lease:
    """Protects the log from deletion, starting at `position`. The protection expires at time `until`."""

    position: int
    until: float
    link: Link | None = None
    """The connection on which the lease was requested."""
    is_fixed: bool = False
    """Whether `position` stays where it is, because retained files are fetched after the segments."""


class FetchServer:
    """Serves peers' requests for log entries, segments and checkpoints. Each peer's requests are served in order.

    All peers share a rate limit, which leaves bandwidth for normal traffic. The limit does not apply to a peer that
    must catch up before the group can commit.

    A peer that fetches the list of segments gets a lease, which keeps those segments from being deleted. Each request
    for a chunk of a segment renews the lease and releases the earlier segments. A request for zero bytes ends the
    lease.
    """

    def __init__(
        self,
        env: Env,
        source: Source,
        bytes_per_second: int,
        is_waited_for: Callable[[str], bool] = lambda _: False,
        *,
        on_damage: Callable[[LogDamaged], None] = lambda _: None,
    ) -> None:
        """`is_waited_for(peer)` returns whether commits are stalled until that peer has caught up. `on_damage` is
        called if a request finds damage in this node's log."""
        self._env = env
        self._source = source
        self._is_waited_for = is_waited_for
        self._monotonic = env.clock.monotonic
        self._seconds_per_byte = 1.0 / bytes_per_second
        self._next_send_at = 0.0
        self._waiting: dict[str, deque[tuple[Link, Fetch]]] = {}
        self._wake_ups: dict[str, WakeUp] = {}
        self._new_peers: list[str] = []
        self._new_peer = WakeUp()
        self._leases: dict[str, _Lease] = {}
        self._on_damage = on_damage
        self.bytes_sent = 0

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                await self._new_peer.wait()
                while self._new_peers:
                    nursery.start_soon(self._serve, self._new_peers.pop())

    def submit(self, link: Link, fetch: Fetch) -> None:
        """Queue a peer's request. Closes the connection if the peer has too many queued."""
        peer = link.peer
        if fetch.kind is FetchKind.CHUNK and not fetch.number:
            self._leases.pop(peer, None)  # at once, because the peer closes the connection next
        waiting = self._waiting.get(peer)
        if waiting is None:
            waiting = self._waiting[peer] = deque()
            self._wake_ups[peer] = WakeUp()
            self._new_peers.append(peer)
            self._new_peer.notify()
        while waiting and waiting[0][0].is_closed:
            waiting.popleft()
        if len(waiting) >= PER_PEER_MAX:
            link.close()  # a correct peer never has more requests in flight
            return
        waiting.append((link, fetch))
        self._wake_ups[peer].notify()

    def leased_position(self) -> int | None:
        """Return the lowest log position that a peer or a backup still needs, or None. Also drops the expired
        leases."""
        now = self._monotonic()
        for holder, lease in list(self._leases.items()):
            if lease.link is not None and lease.link.is_closed:
                lease.link, lease.until = None, min(lease.until, now + LEASE_AWAY_SECONDS)
            if lease.until < now:
                del self._leases[holder]
        return min([lease.position for lease in self._leases.values()], default=None)

    def lease(self, holder: str, position: int, seconds: float, link: Link | None = None) -> None:
        """Grant a lease that keeps the segments at log position `position` and later from being deleted.

        The lease expires after `seconds`, or earlier if the connection `link` closes. `holder` names the peer or backup
        that needs the segments. Each holder has one lease, which a new call replaces.
        """
        self._leases.pop(holder, None)
        while len(self._leases) >= LEASES_MAX:
            del self._leases[next(iter(self._leases))]
        self._leases[holder] = _Lease(position, self._monotonic() + seconds, link)

    def _lease_for(self, link: Link, fetch: Fetch, response: FetchResponse) -> None:
        """Update the lease that keeps segments from being deleted while a peer copies them.

        The peer's request `fetch` starts the lease if it asks for the list of segments, renews the lease if it asks for
        segment data, and ends the lease if it asks for zero bytes.
        """
        peer = link.peer
        if response.leased_position is not None:
            self.lease(peer, response.leased_position, LEASE_SECONDS, link)
            self._leases[peer].is_fixed = response.has_retained
        elif fetch.kind in (FetchKind.CHUNK, FetchKind.RETAINED) and (lease := self._leases.get(peer)) is not None:
            if fetch.kind is FetchKind.RETAINED or (fetch.number and lease.is_fixed):
                lease.until, lease.link = self._monotonic() + LEASE_SECONDS, link
            elif fetch.number:
                self.lease(peer, fetch.first, LEASE_SECONDS, link)
            else:
                del self._leases[peer]

    async def _serve(self, peer: str) -> None:
        waiting = self._waiting[peer]
        while True:
            await self._wake_ups[peer].wait()
            while waiting:
                link, fetch = waiting.popleft()
                if not link.is_closed:
                    await self._respond(link, fetch)

    async def _respond(self, link: Link, fetch: Fetch) -> None:
        try:
            response = await self._source.respond(link.peer, fetch)
        except LogDamaged as error:
            response = FetchResponse(FetchStatus.DAMAGED, reason=str(error))
            self._on_damage(error)
        self._lease_for(link, fetch, response)
        data = memoryview(response.data)
        offset = 0
        while True:
            piece = data[offset : offset + BULK_PIECE_BYTES_MAX]
            offset += len(piece)
            if not self._is_waited_for(link.peer):
                await self._rate_limit(len(piece))
            fetched = Fetched(
                fetch.id,
                response.status,
                offset < len(data),
                crc32(piece),
                response.total,
                response.identity,
                response.reason[:500],
            )
            if not await link.send_fetched(fetched, piece) or offset >= len(data):
                self.bytes_sent += offset
                return

    async def _rate_limit(self, nbytes: int) -> None:
        if self._next_send_at > self._monotonic():
            await self._env.clock.sleep_until(self._next_send_at)
        self._next_send_at = (
            max(self._monotonic() - BURST_SECONDS, self._next_send_at) + nbytes * self._seconds_per_byte
        )


@define
class _Pending:
    parts: list[bytes]
    progress: trio.Event
    nbytes: int = 0
    response: FetchResponse | None = None


class FetchClient:
    """Requests log entries, segments and checkpoints from peers, and reassembles the responses."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._pending: dict[tuple[str, int], _Pending] = {}
        self._last_id = 0
        self.peers: Peers | None = None
        """The peer connections. Assigned after construction, because `Peers` in turn delivers responses to this
        client."""
        self.bytes_received = 0

    def sources(self) -> list[str]:
        """Return the connected peers that support fetches."""
        return self.peers.fetchable() if self.peers is not None else []

    def report_shortage(self, shortage: Shortage) -> None:
        """Tell all sources that their files do not fit on this node's disk."""
        if self.peers is not None:
            for peer in self.sources():
                self.peers.send_trim_wanted(peer, shortage, 0)

    def too_old(self) -> list[str]:
        """Return the connected peers whose protocol version is too old to support fetch requests."""
        return self.peers.unfetchable() if self.peers is not None else []

    def release_lease(self, peer: str, position: int) -> None:
        """Tell a peer that this node has finished fetching segments, so that the peer no longer protects them from
        deletion. Does not wait for a response."""
        self._last_id += 1
        if self.peers is not None:
            self.peers.send_fetch(peer, Fetch(self._last_id, FetchKind.CHUNK, position))

    async def ask(self, peer: str, kind: FetchKind, first: int = 0, last: int = 0, number: int = 0) -> FetchResponse:
        """Send one request and return the response. The status is BUSY after a timeout or a lost connection.
        Cancel-safe.

        The meaning of `first`, `last` and `number` depends on `kind`; see `FetchKind`.
        """
        # Requests are sent in the order of the calls, because one for a later segment releases the earlier ones.
        self._last_id += 1
        key = (peer, self._last_id)
        pending = self._pending[key] = _Pending([], trio.Event())
        try:
            if self.peers is None or not self.peers.send_fetch(peer, Fetch(key[1], kind, first, last, number)):
                await trio.lowlevel.checkpoint()
                return FetchResponse(FetchStatus.BUSY, reason="not connected")
            while pending.response is None:
                with self._env.clock.move_on_after(SILENT_SECONDS_MAX) as scope:
                    await pending.progress.wait()
                if scope.cancelled_caught:
                    return FetchResponse(FetchStatus.BUSY, reason="no response")
                pending.progress = trio.Event()
            return pending.response
        finally:
            del self._pending[key]

    async def block_with(self, position: int, nbytes: int) -> Block | None:
        """Return a block that has the `nbytes` at `position`, from any peer, or None if none has them."""
        for peer in self.sources():
            response = await self.ask(peer, FetchKind.RANGES, position, 0, nbytes)
            with suppress(ValueError):
                if len((block := Block(response.data)).read(position, nbytes)) == nbytes:
                    return block
        return None

    def receive(self, peer: str, fetched: Fetched, raw: bytes) -> None:
        """Handle one piece of a response. It is dropped if the request is no longer pending."""
        pending = self._pending.get((peer, fetched.id))
        if pending is None or pending.response is not None:
            return
        pending.parts.append(raw)
        pending.nbytes += len(raw)
        self.bytes_received += len(raw)
        if pending.nbytes > RESPONSE_BYTES_MAX:
            pending.response = FetchResponse(FetchStatus.BUSY, reason="a response over the limit")
        elif not fetched.more:
            data = b"".join(pending.parts)
            pending.response = FetchResponse(fetched.status, data, fetched.total, fetched.identity, fetched.reason)
        pending.progress.set()

    def lost(self, peer: str) -> None:
        for (asked, _), pending in self._pending.items():
            if asked == peer and pending.response is None:
                pending.response = FetchResponse(FetchStatus.BUSY, reason="the connection was lost")
                pending.progress.set()


class FetchEndpoint:
    """Routes incoming fetch requests to the server and responses to the client. Implements
    `transport.link.Fetching`."""

    def __init__(self, server: FetchServer, client: FetchClient) -> None:
        self.server = server
        self.client = client

    def on_fetch(self, link: Link, fetch: Fetch) -> None:
        self.server.submit(link, fetch)

    def on_fetched(self, peer: str, fetched: Fetched, raw: bytes) -> None:
        self.client.receive(peer, fetched, raw)

    def on_unreachable(self, peer: str) -> None:
        self.client.lost(peer)
