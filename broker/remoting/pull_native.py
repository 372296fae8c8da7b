"""The fast path for pulls: the C extension serves repeated pulls directly from the memory-mapped log.

A consumer's successive pulls from one queue differ only in three header fields: request id (opaque), queue offset and
commit offset. Once a pull without a filter has been validated, its other header fields are cached on the connection. If
a later pull matches them, the C extension serves it without decoding or validating it.

With access control, the signature differs too, and the C extension checks it (see `broker.remoting.native_access`).
On a plaintext connection, the C extension also reads from and writes to the socket. Over TLS, it reads from the TLS
stream, and passes copies of the responses to the stream to be encrypted.

The cache is invalidated when topics, groups, settings, clients, users or rules change, or when offsets are reset.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from broker.remoting.log_ranges import MessagesInLog
from broker.remoting.native_access import NativeAccess, SignatureCheck
from broker.remoting.responses import DirectClient
from broker.storage.records import bytes_of_messages
from quorate._native import hot
from quorate.remoting.codes import PULL_COMMIT_OFFSET, SERIALIZE_JSON
from quorate.remoting.errors import HeaderError, RemoteProtocolError
from quorate.remoting.fast_headers import PullHeader, decode_pull
from quorate.remoting.fast_responses import PULL_FOUND_END
from quorate.remoting.frames import Frame, decode_frame
from quorate.remoting.outbox import read_all, without_sent
from quorate.remoting.shared_reader import ShortCut
from quorate.remoting.signature import SIGNATURE
from quorate.runtime.env import Buffer

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from broker.monitoring.stats import Item
    from broker.storage.queue_state import QueueState

CACHED_MAX: Final = 256
"""Maximum number of cached pulls per connection. A client has one for each of its queues."""
CACHE: Final = "cached pulls"
"""Key of the `CachedPulls` in a connection's attributes."""


class CachedPull(NamedTuple):
    """A validated pull, cached so that the C extension can serve repeats of it.

    Do not reorder the fields: the C extension reads `queue`, `messages_max` and `signature` by index.
    """

    queue: QueueState
    messages_max: int
    signature: SignatureCheck | None
    """None only if access control is off."""
    queue_key: tuple[str, str, int]
    """Group, topic, queue id."""
    gets: Item
    """The statistics counter for this group and topic."""
    commits: bool


class CachedPulls(dict[bytes, CachedPull]):
    """A dict of one connection's validated pulls.

    The key is the request header without the fields that change between pulls: request id, offsets and signature.
    """

    __slots__ = ("epoch",)

    def __init__(self, epoch: object) -> None:
        self.epoch = epoch


class NativePulls:
    """Serves repeated pulls through the C extension, and maintains each connection's cache of validated pulls."""

    def __init__(self, broker: BrokerContext) -> None:
        self._broker = broker
        state = broker.state
        self._queues = state.queues
        self._tables = state.topics, state.groups, broker.settings, broker.clients, broker.offsets.resets, state.queues
        self._topics = self._groups = self._settings = self._epoch = object()
        self._clients = self._resets = self._trimmed_to = self._rules = -1
        self._control = broker.access
        self._access = NativeAccess(broker.authorizer) if broker.access.is_on else None
        self._served = self._epoch
        self._now = broker.env.clock.monotonic
        self.fast_path: ShortCut | None = None if hot is None else self._serve
        """The function that the server calls first for incoming pulls, or None without the C extension.

        Pulls that the function does not serve go to `PullProcessor.handle`.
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
            or self._control.version != self._rules
        ):
            self._topics = topics.data_version
            self._groups = groups.data_version
            self._settings = settings.version
            self._clients = clients.changes
            self._resets = resets.count
            self._trimmed_to = queues.trimmed_to
            self._rules = self._control.version
            self._epoch = object()
        return self._epoch

    def _serve(self, epoll: int, clients: dict[int, Any]) -> tuple[list[int], tuple[int, bytes | None] | None] | None:
        broker = self._broker
        epoch = self._current_epoch()
        if epoch is not self._served or not broker.group.is_ready_leader:
            self._served = epoch
            clients.clear()
            return None
        ahead, bytes_max = self._queues.ahead, broker.settings.pull_max_bytes
        served, others, rest = hot.serve_pulls(epoll, clients, ahead, bytes_max, PULL_FOUND_END, self._view_around)
        self._record(served)
        if rest is None:
            return others, None
        descriptor, data, unsent = rest
        if unsent is not None:
            conn, _cached, tls = clients[descriptor]
            if tls is None:
                self._queue_unsent(conn, *unsent)
            else:
                for part in without_sent(*unsent):
                    conn.write(part)
        return others, (descriptor, data)

    def _record(self, served: list[tuple[tuple[Any, Any, Any], Any, int, int, int, int]]) -> None:
        """Update consumer offsets and statistics for the pulls that the C extension has served.

        `served` has the format that `hot.serve_pulls` returns.
        """
        broker = self._broker
        now = self._now()
        offsets = broker.offsets
        messages = 0
        for (conn, _, _), (_, _, _, queue_key, gets, commits), offset, commit_offset, count, nbytes in served:
            conn.last_activity = now
            offsets.pulled[queue_key] = offset
            if commits:
                group, topic, queue_id = queue_key
                offsets.update(group, topic, queue_id, commit_offset)
            gets.value += count
            gets.nbytes += nbytes
            gets.times += 1
            messages += count
        broker.stats.count_found(len(served), messages)

    def view_hot(self, position: int, nbytes: int) -> tuple[memoryview, int] | None:
        """Return a view of part of the log, if it is recent enough to be in memory. The C extension calls this."""
        group = self._broker.group
        return group.view(position, nbytes, can_verify=True) if group.is_hot(position) else None

    def _view_around(self, start: int, end: int) -> tuple[memoryview, int, int, int] | None:
        """Return a memory-mapped view that covers the log positions [start, end), or None if unavailable.

        The result is (view, log position of the view's first byte, low, high). The caller may read only the log
        positions [low, high). If possible, that range is the whole committed part of the segment, so that later
        responses can reuse the view.
        """
        group, segment_bytes = self._broker.group, self._broker.config.group.segment_bytes
        first = start - start % segment_bytes
        last = min(first + segment_bytes, group.committed_position)
        found = group.view(first, last - first, can_verify=False) if end <= last and group.is_hot(first) else None
        if found is not None:
            return *found, first, last
        found = self.view_hot(start, end - start)
        return None if found is None else (*found, start, end)

    def _queue_unsent(self, conn: DirectClient, head: bytes, units: bytes, left: int) -> None:
        """Buffer the last `left` bytes of a pull response for later sending, because the socket did not accept them.

        The response consists of the header `head`, followed by messages. `units` holds the ConsumeQueue entries of
        those messages.
        """
        whole = len(head) + bytes_of_messages(units)
        stored = MessagesInLog(self._broker.group, [(head, units)], whole)
        stored.skip(whole - left)
        # A copy in memory can still be sent after the log is trimmed or closed.
        for part in read_all([stored]) if conn.has_memory else [stored]:
            if isinstance(part, MessagesInLog):
                conn.write_stored(part)
            else:
                conn.write(cast("Buffer", part))

    def remember(self, frame: Frame, header: PullHeader, conn: DirectClient, messages_max: int) -> None:
        """Cache a validated pull that has no filter, so that the C extension can serve repeats of it."""
        state = self._broker.state
        group, topic, queue_id = queue_key = header.consumer_group, header.topic, header.queue_id
        # A new group is not logged yet, and pulls of a recreated topic must be checked every time.
        if hot is None or group not in state.groups.committed or state.offsets.was_recreated(topic):
            return
        found = hot.pull_key(frame[0], frame[1])
        if found is None:
            return
        epoch = self._current_epoch()
        cached = conn.attributes.get(CACHE)
        if cached is None or cached.epoch is not epoch or len(cached) >= CACHED_MAX:
            cached = CachedPulls(epoch)
        if found[0] not in cached:
            queue, _ahead = self._queues.in_memory(topic, queue_id)
            if queue is None or not is_key_of(found, frame):
                return
            signature = None
            if self._access is not None:
                signature = self._access.pull_check(conn.principal, group, topic, decode_frame(frame).ext)
                if signature is None:
                    return
            gets = self._broker.stats.gets_of(topic, group)
            commits = bool(header.sys_flag & PULL_COMMIT_OFFSET)
            cached[found[0]] = CachedPull(queue, messages_max, signature, queue_key, gets, commits)
            conn.attributes[CACHE] = cached
        conn.enable_fast_path(cached)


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
    except (HeaderError, RemoteProtocolError):
        return False
