"""The fast path for pulls: the C extension serves repeated pulls directly from the memory-mapped log.

A consumer's successive pulls from one queue differ only in three header fields: request id (opaque), queue offset and
commit offset. Once a pull without an SQL92 filter has been validated, its other header fields are cached on the
connection. If a later pull matches them, the C extension serves it without decoding or validating it.

A cached pull that finds no new message is put into the long-poll table here. When it resumes, the C extension builds
its response, unless the cache has been invalidated meanwhile.

With access control, the signature differs too, and the C extension checks it (see `broker.remoting.native_access`).
On a plaintext connection, the C extension also reads from and writes to the socket. Over TLS, it reads from the TLS
stream, and passes copies of the responses to the stream to be encrypted.

The cache is invalidated when topics, groups, settings, clients, users or rules change, when offsets are reset, and when
retention or a purge removes messages.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from broker.consume.filters import UNITS_SCANNED_MAX
from broker.consume.long_poll import Parked
from broker.consume.subscriptions import as_filters, tag_hashes, waiting_slots
from broker.remoting.log_ranges import MessagesInLog
from broker.remoting.native_access import NativeAccess, SignatureCheck
from broker.remoting.responses import DirectClient
from broker.shares import user_of
from broker.storage.records import UNIT_BYTES, bytes_of_messages
from quorate._native import hot
from quorate.remoting.codes import SERIALIZE_JSON
from quorate.remoting.errors import HeaderError, RemoteProtocolError
from quorate.remoting.fast_headers import decode_pull
from quorate.remoting.fast_responses import PULL_RESPONSE_END
from quorate.remoting.frames import Frame, decode_frame
from quorate.remoting.outbox import read_all, without_sent
from quorate.remoting.shared_reader import Gathered, ShortCut
from quorate.remoting.signature import SIGNATURE
from quorate.remoting.time_slices import SOFT_LIMIT_S
from quorate.runtime.env import Buffer

if TYPE_CHECKING:
    from broker.consume.pull import PullRequest
    from broker.context import BrokerContext
    from broker.stats import Item
    from broker.storage.queue_state import QueueState
    from quorate.access.control import Principal

READ_BYTES: Final = 1_048_576
"""The most bytes that one call reads from all clients together. It is below the limit for one frame."""
CACHED_MAX: Final = 32_768
"""How many pulls all connections may cache together. One with a long filter counts as several."""
RESET_EVERY_S: Final = 120.0
"""Full caches are emptied this often, so that unused pulls give way. It is several times as long as a pull waits."""
CACHE: Final = "cached pulls"
"""Key of the `CachedPulls` in a connection's attributes."""


class CachedPull(NamedTuple):
    """A validated pull, cached so that the C extension can serve repeats of it.

    Do not reorder the fields: the C extension reads the first six by index.
    """

    queue: QueueState
    messages_max: int
    signature: SignatureCheck | None
    """None only if access control is off."""
    codes: frozenset[bytes] | None
    """The tag hashes that the pull accepts, or None for all."""
    wait_s: float | None
    """How long the pull waits for a message, or None if it does not wait."""
    verify: Callable[[bytes], bool]
    """See `PullService.verifier`."""
    queue_key: tuple[str, str, int]
    """Group, topic, queue id."""
    gets: Callable[[], Item]
    """Returns the statistics counter for this group and topic, which must not exist before a pull finds messages."""
    commits: bool
    request: PullRequest
    principal: Principal | None
    """With `request`, this lets the pull service take over a waiting pull."""


class CachedPulls(dict[bytes, CachedPull]):
    """A dict of one connection's validated pulls.

    The key is the request header without the fields that change between pulls: request id, offsets and signature.
    """

    __slots__ = ("epoch",)

    def __init__(self, epoch: object) -> None:
        self.epoch = epoch


class NativePulls:
    """Serves repeated pulls through the C extension, and maintains each connection's cache of validated pulls."""

    def __init__(self, broker: BrokerContext, hand_over: Callable[[DirectClient, CachedPull, int, int], None]) -> None:
        """`hand_over(conn, cached, opaque, offset)` serves a pull that has waited here, on the slow path."""
        self._broker = broker
        self._hand_over = hand_over
        self._counts = broker.paths.pulls
        state = broker.state
        self._queues = state.queues
        self._tables = state.topics, state.groups, broker.settings, broker.clients, broker.offsets.resets, state.queues
        self._topics = self._groups = self._settings = self._epoch = object()
        self._clients = self._resets = self._trimmed_to = self._floors = self._rules = -1
        self._control = broker.access_control
        self._access = NativeAccess(broker.access) if broker.access_control.is_on else None
        self._served = self._epoch
        self._caches: list[CachedPulls] = []
        self._cached_count, self._reset_at = 0, 0.0
        self._now = broker.env.clock.monotonic
        self._buffer = memoryview(b"" if hot is None else hot.unfilled(READ_BYTES))
        self.read_sends_and_pulls: ShortCut | None = None if hot is None else self._serve
        """Reads all ready clients in one C call, and serves their cached pulls. None without the C extension.

        It returns their sends to the server, for `Router.take_unparsed`. Other pulls go to `PullProcessor.handle`.
        """

    def _current_epoch(self) -> object:
        """Return a version token for the cache of validated pulls. Compare tokens by identity.

        The token changes whenever cached pulls must be validated again, for example after a topic has changed.
        """
        topics, groups, settings, clients, resets, queues = self._tables
        # Versions are compared by identity, because restored tables have new queues.
        if (
            topics.data_version is not self._topics
            or groups.data_version is not self._groups
            or settings.version is not self._settings
            or clients.changes != self._clients
            or resets.count != self._resets
            or queues.trimmed_to != self._trimmed_to
            or queues.floor_changes != self._floors
            or self._control.version != self._rules
        ):
            self._topics = topics.data_version
            self._groups = groups.data_version
            self._settings = settings.version
            self._clients = clients.changes
            self._resets = resets.count
            self._trimmed_to, self._floors = queues.trimmed_to, queues.floor_changes
            self._rules = self._control.version
            self._epoch = object()
        return self._epoch

    def _serve(self, epoll: int, clients: dict[int, Any]) -> Gathered | None:
        broker = self._broker
        epoch = self._current_epoch()
        if epoch is not self._served or not broker.raft.is_ready_leader:
            self._served = epoch
            clients.clear()
            return None
        ahead, bytes_max = self._queues.ahead, broker.settings.pull_max_bytes
        served, unsent, sends, others = hot.read_clients(
            epoll, clients, self._buffer, ahead, bytes_max, PULL_RESPONSE_END, self._view_around
        )
        if unsent is not None:
            (conn, _cached, tls), left = unsent
            if tls is None:
                self._queue_unsent(conn, *left)
            else:
                for part in without_sent(*left):
                    conn.write(part)
            # A failed flush closes the connection, so the server flushes it only after the rest of its read.
            if not others or clients.get(others[-1][0]) is not unsent[0]:
                conn.flush()
        if served:
            self._record(served)
        return sends, others

    def _record(self, served: list[tuple[tuple[Any, Any, Any], Any, int, int, int, int, int]]) -> None:
        """Update consumer offsets and statistics for the pulls that the C extension has read, and park the waiting.

        `served` has the format that `hot.read_clients` returns.
        """
        broker = self._broker
        now = self._now()
        found = messages = 0
        spent: dict[str, float] = {}
        for (conn, _, _), cached, opaque, offset, commit_offset, count, nbytes in served:
            conn.last_activity = now
            if not (cached.commits and conn.user):
                self._note(conn, cached, offset, commit_offset)
            elif (spent_s := spent.get(conn.user, 0.0)) < SOFT_LIMIT_S:
                began = self._now()
                self._note(conn, cached, offset, commit_offset)
                spent[conn.user] = spent_s + self._now() - began
            else:  # a commit in a work queue can be costly, and the next pull repeats it
                broker.offsets.pulled[cached.queue_key] = offset
            if count > 0:
                gets = cached.gets()
                gets.value += count
                gets.nbytes += nbytes
                gets.times += 1
                messages += count
                found += 1
            elif count == 0:
                broker.stats.count_miss()
                self._counts["immediate"] += 1
            elif not self._park(conn, cached, opaque, offset, now):
                broker.loop.flush_responses()
        if found:
            broker.stats.count_found(found, messages)
            self._counts["immediate"] += found

    def serve_cached(self, frame: Frame, conn: DirectClient) -> bool:
        """Serve a cached pull of recent messages that Python has read and admitted. Return False for any other pull."""
        broker, pulls = self._broker, conn.attributes.get(CACHE)
        if pulls is None or pulls.epoch is not self._current_epoch() or not broker.raft.is_ready_leader or frame[2]:
            return False
        if (found := hot.pull_key(frame[0], frame[1])) is None or (cached := pulls.get(found[0])) is None:
            return False
        _key, opaque, offset, commit_offset = found
        if cached.principal != conn.principal or offset < cached.queue.tail_offset:
            return False
        must_wait = offset == cached.queue.max_offset and cached.wait_s is not None
        if not must_wait and not self._respond(conn, cached, opaque, offset):
            return False
        self._note(conn, cached, offset, commit_offset)
        if must_wait:
            self._park(conn, cached, opaque, offset, self._now())
        else:
            self._counts["mixed_read"] += 1
        conn.enable_fast_path(pulls)
        return True

    def _note(self, conn: DirectClient, cached: CachedPull, offset: int, commit_offset: int) -> None:
        offsets = self._broker.offsets
        offsets.pulled[cached.queue_key] = offset
        if cached.commits:
            offsets.update(conn, *cached.queue_key, commit_offset)

    def _park(self, conn: DirectClient, cached: CachedPull, opaque: int, offset: int, now: float) -> bool:
        """Make a cached pull wait for a message. If too many are waiting, queue its response and return False."""
        assert cached.wait_s is not None
        resume = partial(self._resume, conn, cached, opaque, offset, self._epoch)
        parked = Parked(conn, cached.queue_key[1:], offset, now + cached.wait_s, resume, cached.codes)
        parked.user = user_of(cached.principal)
        parked.slots = waiting_slots(cached.request.expression, cached.request.expression_type)
        if self._broker.long_poll.park(parked):
            return True
        resume()
        return False

    def _resume(self, conn: DirectClient, cached: CachedPull, opaque: int, offset: int, epoch: object) -> None:
        """Respond to a cached pull, because a message has arrived or its wait has expired."""
        is_current = epoch is self._current_epoch() and self._broker.raft.is_ready_leader
        if is_current and self._respond(conn, cached, opaque, offset):
            self._counts["waited"] += 1
            self._broker.loop.flush_later(conn)
        else:
            self._counts["not_in_memory" if is_current else "changed"] += 1
            self._hand_over(conn, cached, opaque, offset)

    def _respond(self, conn: DirectClient, cached: CachedPull, opaque: int, offset: int) -> bool:
        """Queue the response to a cached pull. Return False if its offset is invalid, or its data is not in memory."""
        broker, queue, messages_max, codes = self._broker, cached.queue, cached.messages_max, cached.codes
        built = None  # after an exception, the pull service meets the same error, and responds
        with broker.failures.request("cached pull"):
            ahead = None
            if offset < queue.tail_offset:
                scanned = messages_max if codes is None else max(UNITS_SCANNED_MAX, messages_max)
                ahead = offset, self._queues.units(queue.topic, queue.queue_id, offset, scanned)
            limits = messages_max, broker.settings.pull_max_bytes, codes
            found = hot.build_pull_response(queue, ahead, offset, limits, opaque, PULL_RESPONSE_END, self._view_hot)
            if found is not None and cached.verify(found[2]):
                built = found
        if built is None:
            return False
        head, mapped, units = built
        if mapped is None:
            conn.write(head)
            broker.stats.count_miss()
        else:
            conn.write_stored(MessagesInLog(broker.raft, [(head, units)], len(mapped), mapped))
            broker.stats.count_get(queue.topic, cached.queue_key[0], len(units) // UNIT_BYTES, len(mapped) - len(head))
        return True

    def _view_hot(self, position: int, nbytes: int) -> tuple[memoryview, int] | None:
        """Return a view of part of the log, if it is recent enough to be in memory. The C extension calls this."""
        raft = self._broker.raft
        return raft.view(position, nbytes, can_verify=True) if raft.is_hot(position) else None

    def _view_around(self, start: int, end: int) -> tuple[memoryview, int, int, int] | None:
        """Return a memory-mapped view that covers the log positions [start, end), or None if unavailable.

        The result is (view, log position of the view's first byte, low, high). The caller may read only the log
        positions [low, high). If possible, that range is the whole committed part of the segment, so that later
        responses can reuse the view.
        """
        raft, segment_bytes = self._broker.raft, self._broker.config.group.segment_bytes
        first = start - start % segment_bytes
        last = min(first + segment_bytes, raft.committed_position)
        found = raft.view(first, last - first, can_verify=False) if end <= last and raft.is_hot(first) else None
        if found is not None:
            return *found, first, last
        found = self._view_hot(start, end - start)
        return None if found is None else (*found, start, end)

    def _queue_unsent(self, conn: DirectClient, head: bytes, units: bytes, left: int) -> None:
        """Buffer the last `left` bytes of a pull response for later sending, because the socket did not accept them.

        The response consists of the header `head`, followed by messages. `units` holds the ConsumeQueue entries of
        those messages.
        """
        if not units:
            conn.write(head[-left:])
            return
        whole = len(head) + bytes_of_messages(units)
        stored = MessagesInLog(self._broker.raft, [(head, units)], whole)
        stored.skip(whole - left)
        # A copy in memory can still be sent after the log is trimmed or closed.
        for part in read_all([stored]) if conn.has_memory else [stored]:
            if isinstance(part, MessagesInLog):
                conn.write_stored(part)
            else:
                conn.write(cast("Buffer", part))

    def remember(
        self, frame: Frame, conn: DirectClient, request: PullRequest, wait_ms: int | None, *, commits: bool
    ) -> str:
        """Cache a valid pull without an SQL92 filter, if possible. Return the reason why it took the slow path.

        `request` has been through `PullService.fetch`, and `wait_ms` is its original `wait_ms`.
        """
        broker, state = self._broker, self._broker.state
        if hot is None:
            return "no_extension"
        if not broker.raft.is_ready_leader:
            return "follower"
        group, topic, queue_id = queue_key = request.group, request.topic, request.queue_id
        # A new group is not logged yet. Pulls of a recreated topic, and those with a rate, are checked every time.
        is_stable = group in state.groups.committed and not state.offsets.was_recreated(group, topic)
        is_stable = is_stable and not broker.rates.of(group) and not broker.offsets.tasks.is_changing(queue_key)
        is_stable = is_stable and broker.offsets.resets.get(*queue_key) is None  # the next pull ends a reset
        is_stable = is_stable and not broker.offsets.doubts_start(conn, queue_key)
        if commits and self._access is not None:  # a group's first offset in a topic must pass the limits
            is_stable = is_stable and bool(
                state.offsets.row_of(group, topic) or state.offsets.uncommitted(*queue_key) is not None
            )
        if state.holds.is_work_queue(topic) and as_filters(None, request.expression):  # an upgrade delays logging it
            is_stable = is_stable and state.tables.task_readers.has_had_filter(group, topic)
        queue = self._queues.get(topic, queue_id)
        found = hot.pull_key(frame[0], frame[1])
        if not is_stable or broker.settings.slave_read_enable or queue is None or found is None or frame[2]:
            return "uncacheable"
        epoch = self._current_epoch()
        has_room, cached = self._has_room(epoch), conn.attributes.get(CACHE)
        if cached is None or cached.epoch is not epoch:
            cached = CachedPulls(epoch)
        if found[0] in cached:
            conn.enable_fast_path(cached)
            if not queue.min_offset <= request.offset <= queue.max_offset:
                return "invalid_offset"
            return "not_in_memory" if request.offset < queue.tail_offset else "mixed_read"
        if not has_room or not is_key_of(found, frame):
            return "uncacheable"
        signature = None
        if self._access is not None:
            signature = self._access.pull_check(conn.principal, group, topic, decode_frame(frame).ext)
            if signature is None:
                return "uncacheable"
        if not cached:
            self._caches.append(cached)
        self._cached_count += waiting_slots(request.expression)
        messages_max = min(max(1, request.messages_max), broker.settings.pull_max_messages)
        codes, wait_s = tag_hashes(request.expression), broker.pulls.seconds_to_wait(wait_ms)
        gets = lru_cache(None)(partial(broker.stats.gets_of, topic, group))
        verify = broker.pulls.verifier(request)
        cached[found[0]] = CachedPull(
            queue, messages_max, signature, codes, wait_s, verify, queue_key, gets, commits, request, conn.principal
        )
        conn.attributes[CACHE] = cached
        conn.enable_fast_path(cached)
        return "first"

    def _has_room(self, epoch: object) -> bool:
        """Return whether a pull may be cached. This first empties all caches if they are outdated, or full and old."""
        is_full = self._cached_count >= CACHED_MAX
        if self._caches and (self._caches[0].epoch is not epoch or (is_full and self._now() >= self._reset_at)):
            for pulls in self._caches:
                pulls.clear()
                pulls.epoch = None
            self._caches, self._cached_count, self._reset_at = [], 0, self._now() + RESET_EVERY_S
        return self._cached_count < CACHED_MAX


def is_key_of(found: tuple[bytes, int, int, int], frame: Frame) -> bool:
    """Return whether the C extension parsed the header of the pull request `frame` the same way as Python does.

    `found` is the C extension's result: (cache key, request id, queue offset, commit offset).
    """
    key, *numbers = found
    try:
        header = decode_pull(frame)
        if numbers != [header.opaque, header.queue_offset, header.commit_offset]:
            return False
        if frame[0] != SERIALIZE_JSON:
            return True
        # Put other values into the key's placeholders, and check that exactly the expected fields change.
        header.opaque, header.queue_offset, header.commit_offset = others = [number ^ 1 for number in numbers]
        for place, number in enumerate(others, 1):
            if key.count(place) != 1:
                return False
            key = key.replace(bytes([place]), b"%d" % number)
        other = SERIALIZE_JSON, key.replace(b"\4", b"?", 1), b""
        if b"\4" in key:  # a signature covers the text of all fields, including those that the handler ignores
            changed = {
                "queueOffset": str(header.queue_offset),
                "commitOffset": str(header.commit_offset),
                SIGNATURE: "?",
            }
            if decode_frame(other).ext != decode_frame(frame).ext | changed:
                return False
        return decode_pull(other) == header
    except HeaderError, RemoteProtocolError:
        return False
