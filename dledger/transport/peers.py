"""Dials, accepts and authenticates the connections between the members of a group.

Every node dials every other one. A node's requests (votes, appends, application messages, fetches) go out on the
connection that it dialled, and the responses come back on it, both in order. `link.py` handles a single connection.
A second connection to each peer carries only probes (`probes.py`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import msgspec
import trio

from dledger.ages import LogAges
from dledger.config import Address, GroupConfig
from dledger.core.messages import AppendReply, Message, PreVoteReply, VoteReply
from dledger.limits import Shortage
from dledger.store.format import Format
from dledger.transport.link import Fetching, Link, LinkReader, PeerEvents, PlaceOf, nowhere
from dledger.transport.probes import Prober, echo
from dledger.transport.wire import (
    APP_BYTES_MAX,
    FOR_PROBES,
    HEALTH_VERSION,
    KIND_HELLO,
    KIND_PING,
    KIND_PONG,
    KIND_PROOF,
    KIND_REFUSED,
    KIND_WELCOME,
    LARGE_ENTRIES_VERSION,
    NONCE_BYTES,
    NUMBER_MAX,
    OLDER_BYTES_LESS,
    PROTOCOL_VERSION,
    PROTOCOL_VERSION_MIN,
    Fetch,
    Hello,
    MessageReader,
    Received,
    WireError,
    agree_version,
    decode_hello,
    encode,
    hello_fields,
    is_proof,
    prove,
)
from quorate._limits import PEER_HANDSHAKES
from quorate.runtime.boundaries import Boundaries
from quorate.runtime.clock import next_tick
from quorate.runtime.env import Env, Listener, Stream
from quorate.runtime.logs import Logger
from quorate.runtime.net import TlsError, channel_binding, give_up_after, negotiate
from quorate.runtime.node_health import Health
from quorate.runtime.slots import Slots

RECONNECT_SECONDS_MIN = 0.020
RECONNECT_SECONDS_MAX = 1.0
SETTLED_SECONDS = 1.0
"""Redialling backs off only if consecutive connections to a peer each last less than this."""
DIAL_SECONDS_MAX = 2.0
HANDSHAKE_SECONDS_MAX = 2.0
PING_AFTER_SECONDS = 1.0
SILENT_SECONDS_MAX = 5.0
"""A dialled connection that receives nothing for this long is closed, even if TCP reports no error."""
UNACKED_SECONDS_MAX = 2.0
"""How long sent bytes may stay unacknowledged before the kernel drops the connection."""
HARD_LOSS_ATTEMPTS = 3
REJECTION_LOG_SECONDS = 60.0
INCOMING_MAX = PEER_HANDSHAKES


class Refused(Exception):
    """A handshake failed: the other side is not the expected node, or rejects this one. The message gives the
    reason."""

    def __init__(self, reason: str, redacted: str | None = None) -> None:
        super().__init__(reason)
        self.redacted = redacted or reason
        """The reason without any part of this node's identity, for callers that have not proved the secret."""


class Peers:
    """Manages all peer connections of one member. `run` is its background task; sending is synchronous."""

    def __init__(
        self,
        env: Env,
        config: GroupConfig,
        identity: Format,
        log: Logger,
        events: PeerEvents,
        fetching: Fetching | None = None,
        *,
        place_of: PlaceOf = nowhere,
        versions: tuple[int, int] = (PROTOCOL_VERSION_MIN, PROTOCOL_VERSION),
        boundaries: Boundaries | None = None,
    ) -> None:
        """`place_of` returns the file and offset of a written entry, so that large entries can be sent directly from
        the log file. `versions` are the oldest and newest protocol version to offer."""
        self._env = env
        self._config = config
        self._identity = identity
        self._secrets = (
            (config.secret,) if config.alternate_secret is None else (config.secret, config.alternate_secret)
        )
        self._log = log
        self._events = events
        self._fetching = fetching
        self._versions = versions
        self._rng = env.rng(f"peers/{config.group}/{config.node_id}")
        self._monotonic = env.clock.monotonic
        self._dialled: dict[str, Link] = {}
        self._accepted: dict[str, Link] = {}
        self._spoken: dict[str, int] = {}
        """The protocol version of the last connection to each member."""
        self._logged_rejections: dict[tuple[str, str], float] = {}
        self._addresses: dict[str, tuple[Address, ...]] = {}
        """The candidate addresses of each peer, the most likely first."""
        self._reached_at: dict[str, Address] = {}
        self._dialling: dict[str, trio.CancelScope] = {}
        self._calls: dict[str, trio.Event] = {}
        """For each peer, an event that is set when the peer connects to this node. This node then redials the peer at
        once instead of waiting out its backoff."""
        self._refusing: set[str] = set()
        """Peers whose addresses refuse connections, which means that their process is gone."""
        self.handshake_errors: dict[str, str] = {}
        """For each peer whose last handshake was rejected, the reason, such as a wrong secret."""
        self._nursery: trio.Nursery | None = None
        self._handshakes = Slots(INCOMING_MAX)
        self._boundaries = boundaries or Boundaries(env.clock, log)
        self._place_of = place_of
        self.ages = LogAges(env.clock, log, config.node_id)
        self.health = Health()
        """This member's health, which every ping reports."""
        self._space_end = NUMBER_MAX
        self.probers: dict[str, Prober] = {}
        self._echoed: dict[str, Stream] = {}
        self.set_members(dict(config.peers))

    def reports(self) -> dict[str, Health]:
        """Return the health of each peer that has recently reported it."""
        since = self._monotonic() - SILENT_SECONDS_MAX
        return {peer: link.report[1] for peer, link in self._accepted.items() if link.report and link.report[0] > since}

    def announce_space(self, end: int, *, is_urgent: bool) -> None:
        """Report in every ping that this member has disk space for messages up to the position `end`."""
        before, self._space_end = self._space_end, end
        if is_urgent and end != before:
            for link in list(self._dialled.values()):
                self._ping(link)

    def space_ends(self, peers: Iterable[str]) -> list[int]:
        """Return what those of `peers` that still respond have passed to `announce_space`."""
        since = self._monotonic() - 2 * PING_AFTER_SECONDS
        ends = (self._accepted[peer].space_end for peer in peers if self.heard_at(peer) > since)
        return [end for end in ends if end is not None]

    def is_connected(self, peer: str) -> bool:
        return peer in self._dialled

    def connections_to(self, peer: str) -> object | None:
        """Return a value that changes whenever a connection to `peer` closes or opens, or None if none is dialled."""
        dialled = self._dialled.get(peer)
        return None if dialled is None else (dialled, self._accepted.get(peer))

    @property
    def oldest_version(self) -> int:
        """The lowest protocol version on any connection to a member, or this node's newest version if no member is
        connected."""
        links = [*self._dialled.values(), *self._accepted.values()]
        return min([self._versions[1], *(link.version for link in links if link.peer in self._addresses)])

    def older_members(self, version: int) -> list[str]:
        """Return the members whose last connection used a protocol older than `version`. Disconnected members count
        too, since they may return without an upgrade."""
        return sorted([peer for peer, spoken in self._spoken.items() if spoken < version and peer in self._addresses])

    def set_members(self, addresses: Mapping[str, Address]) -> None:
        """Set the group's current members and their addresses. New members are dialled, and removed ones are
        disconnected.

        If a member cannot be reached at the given address, its address from the settings is tried, since it may have
        moved.

        Authenticated nodes that are not in `addresses` may still connect. Such a node may be a new leader that this
        node has not heard of yet (Raft dissertation, 4.1), or a removed member that must learn of its removal.
        """
        config = self._config
        wanted: dict[str, tuple[Address, ...]] = {}
        for name in sorted(addresses):
            places = (config.dial.get(name), addresses[name], config.peers.get(name), config.joined.get(name))
            known = tuple(dict.fromkeys(place for place in places if place))
            if name != config.node_id and known:
                wanted[name] = known
        gone = [name for name in self._addresses if name not in wanted]
        added = [name for name in wanted if name not in self._addresses]
        self._addresses = wanted
        for name in gone:
            self.handshake_errors.pop(name, None)
            self.probers.pop(name, None)
            self._reached_at.pop(name, None)
            self._dialling.pop(name, trio.CancelScope()).cancel()
            for link in (self._dialled.get(name), self._accepted.get(name)):
                if link is not None:
                    link.close()
        if self._nursery is not None:
            for name in added:
                self._dial(self._nursery, name)

    def send(self, peer: str, message: Message) -> None:
        """Send a Raft message, or drop it if there is no connection. Replies use the connection that the peer dialled,
        and requests the one that this node dialled."""
        kind = type(message)
        links = self._accepted if kind in (AppendReply, VoteReply, PreVoteReply) else self._dialled
        link = links.get(peer)
        if link is not None:
            link.send(message, self._place_of)

    def send_fetch(self, peer: str, fetch: Fetch) -> bool:
        """Ask a peer for part of its log. Returns False if the peer is not connected or its protocol version is too
        old."""
        link = self._dialled.get(peer)
        return link is not None and link.send_fetch(fetch)

    def send_trim_wanted(self, peer: str, shortage: Shortage, position: int) -> bool:
        """See `Link.send_trim_wanted`. Also returns False if `peer` is not connected."""
        link = self._dialled.get(peer)
        return link is not None and link.send_trim_wanted(shortage, position)

    def fetchable(self) -> list[str]:
        """Return the connected peers whose protocol version lets this node fetch log data from them."""
        return [peer for peer, link in sorted(self._dialled.items()) if link.version >= 2 and not link.is_closed]

    def unfetchable(self) -> list[str]:
        """Return the connected peers whose protocol version is too old to support fetch requests."""
        return [peer for peer, link in sorted(self._dialled.items()) if link.version < 2 and not link.is_closed]

    def heard_at(self, peer: str) -> float:
        link = self._accepted.get(peer)
        return -math.inf if link is None else link.last_received

    def unsent_app_bytes(self, heard_since: float, account: str | None = None) -> int:
        links = [link for peer, link in self._dialled.items() if link.app_bytes and self.heard_at(peer) >= heard_since]
        return sum([link.app_bytes if account is None else link.account_bytes[account] for link in links])

    def send_app(self, peer: str, payload: bytes, account: str = "") -> bool:
        """Send an application message. Returns False if the peer is not connected, the payload is too large, or the
        queue is full."""
        link = self._dialled.get(peer)
        if link is None:
            return False
        limit = APP_BYTES_MAX - (OLDER_BYTES_LESS if link.version < LARGE_ENTRIES_VERSION else 0)
        return len(payload) <= limit and link.send_app(payload, account)

    def disconnect(self, peer: str, reason: str) -> None:
        """Close all connections to a peer that violated the protocol. It may connect again."""
        self._log_rejection(peer, reason)
        for link in (self._dialled.get(peer), self._accepted.get(peer)):
            if link is not None:
                link.close()

    async def probe(self, node: str, address: Address) -> None:
        """Check that `node` accepts connections at `address`, before that address is written to the Raft log. Takes a
        few seconds at most. Cancel-safe.

        Raises Refused if another node or program listens there, or if the handshake is rejected. Raises OSError or
        trio.TooSlowError if there is no response.
        """
        with self._env.clock.fail_after(DIAL_SECONDS_MAX + HANDSHAKE_SECONDS_MAX):
            stream = await self._env.net.dial(*address, timeout=DIAL_SECONDS_MAX)
            try:
                _, response = await self._greet(stream, MessageReader(), node)
                if response.kind == KIND_REFUSED:
                    raise Refused(self._explain_rejection(_reason(response)))
                if response.kind != KIND_WELCOME or len(response.fields) != 2:
                    raise Refused("no node of a Raft group responds there")
                welcome = decode_hello(Received(KIND_WELCOME, response.fields[0], response.raw))
                if welcome.node_id != node:
                    raise Refused(f"it is {welcome.node_id}")
            except (trio.BrokenResourceError, WireError) as error:
                raise Refused(f"no node of a Raft group responds there ({error})") from error
            finally:
                stream.abort()

    def _explain_rejection(self, reason: str) -> str:
        """Turn a peer's reason for rejecting the handshake into an error message. Adds advice for the operator if the
        peer has a different cluster or group UUID."""
        if " uuid " not in reason:
            return f"it responds: {reason}"
        return (
            f"it responds: {reason}; check its --data, or move its directory aside and start it with --join and"
            f' identity = "{self._identity.cluster_uuid}" in the [[group]] of its cluster.toml'
        )

    async def run(self, listener: Listener) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._accept, listener)
            nursery.start_soon(self._watch)
            for peer in self._addresses:
                self._dial(nursery, peer)
            self._nursery = nursery

    def _log_rejection(self, who: str, what: str) -> None:
        """Log a rejected connection, at most once a minute for each peer and reason."""
        now = self._monotonic()
        last = self._logged_rejections.get((who, what))
        if last is None or now - last > REJECTION_LOG_SECONDS:
            if len(self._logged_rejections) > 1000:
                self._logged_rejections.clear()
            self._logged_rejections[who, what] = now
            self._log.warning("peer connection refused", peer=who, reason=what)

    # Dialling

    def _dial(self, nursery: trio.Nursery, peer: str) -> None:
        """Start the task that keeps a peer connected.

        The cancel scope is created first, so that the task can be cancelled even if the peer is removed before it runs.
        """
        scope = self._dialling[peer] = trio.CancelScope()
        prober = self.probers[peer] = Prober(self._env.clock, partial(self._dial_for_probes, peer))
        nursery.start_soon(self._keep_dialled, peer, prober, scope)

    async def _keep_dialled(self, peer: str, prober: Prober, scope: trio.CancelScope) -> None:
        with scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(prober.run)
                await self._dial_forever(peer)

    async def _dial_for_probes(self, peer: str) -> Stream | None:
        link = self._dialled.get(peer)
        if link is not None and link.version >= HEALTH_VERSION and not link.is_closed:
            expected = (Refused, TlsError, OSError, trio.TooSlowError, trio.BrokenResourceError, WireError)
            with self._boundaries.connection(peer), suppress(*expected):  # `_dial_forever` reports these
                stream = await self._env.net.dial(*self._reached_at[peer], timeout=DIAL_SECONDS_MAX)
                return (await self._introduce(peer, stream, FOR_PROBES)).stream
        return None

    async def _dial_forever(self, peer: str) -> None:
        pause, short_lived_pause = RECONNECT_SECONDS_MIN, 0.0
        is_loss_reported = False
        since_loss = HARD_LOSS_ATTEMPTS
        attempt = 0
        while True:
            await trio.lowlevel.checkpoint_if_cancelled()  # a removed peer has no addresses any more
            refused = False
            link = handshake_error = None
            places = self._addresses[peer]
            call = self._calls[peer] = trio.Event()
            with self._boundaries.connection(peer):
                try:
                    place = self._reached_at[peer] = places[attempt % len(places)]
                    stream = await self._env.net.dial(*place, timeout=DIAL_SECONDS_MAX)
                    link = await self._introduce(peer, stream)
                except ConnectionRefusedError:
                    refused = True
                except (Refused, TlsError) as error:
                    handshake_error = str(error)
                    self._log_rejection(peer, handshake_error)
                    pause = RECONNECT_SECONDS_MAX
                except (OSError, trio.TooSlowError, trio.BrokenResourceError, WireError) as error:
                    self._log.debug("peer not reached", peer=peer, reason=str(error))
            if handshake_error is None:
                self.handshake_errors.pop(peer, None)
            else:
                self.handshake_errors[peer] = handshake_error
            if link is not None:
                if not is_loss_reported and since_loss < HARD_LOSS_ATTEMPTS:
                    self._events.on_peer_lost(peer, False)
                is_loss_reported = False
                pause = RECONNECT_SECONDS_MIN
                await self._use_dialled(link)
                since_loss = 0
                if self._monotonic() - link.since >= SETTLED_SECONDS:
                    short_lived_pause = 0.0
                # The first redial is immediate, because a refused connection shows that the process is gone. Later ones
                # back off: the nodes may reject each other's every message, for example in a newer frame version.
                if short_lived_pause:
                    await self._env.clock.sleep(short_lived_pause * self._rng.uniform(0.75, 1.25))
                short_lived_pause = min(short_lived_pause * 2 or RECONNECT_SECONDS_MIN, RECONNECT_SECONDS_MAX)
                continue
            since_loss += 1
            if not is_loss_reported and (refused or since_loss >= HARD_LOSS_ATTEMPTS):
                is_loss_reported = True
                if refused:
                    self._refusing.add(peer)
                    short_lived_pause = 0.0  # the next connection is to a new process
                self._events.on_peer_lost(peer, refused)
                self._events.iterate_now()
            if since_loss < HARD_LOSS_ATTEMPTS and not is_loss_reported:
                await self._env.clock.sleep(0.005)  # a dying process closes its listener and its connections one by one
                continue
            attempt += 1  # only now: if the last good address refuses connections, the process is gone
            with self._env.clock.move_on_after(pause * self._rng.uniform(0.75, 1.25)):
                await call.wait()  # the peer has restarted, and its clients wait until the leader reaches it
                pause = RECONNECT_SECONDS_MIN
            pause = min(pause * 2, RECONNECT_SECONDS_MAX)

    async def _use_dialled(self, link: Link) -> None:
        peer = link.peer
        self._dialled[peer] = link
        self._refusing.discard(peer)
        self._spoken[peer] = link.version
        if link.version >= HEALTH_VERSION:
            # The peer must know this member's space before it gets a vote or an acknowledgement from it. And on a path
            # that drops large packets, nothing arrives after the first of them.
            self._ping(link)
        self._events.on_peer_up(peer)
        self._events.iterate_now()
        try:
            await self._serve(link)
        finally:
            del self._dialled[peer]
            if self._fetching is not None:
                self._fetching.on_unreachable(peer)

    def _hello(self, to: str) -> Hello:
        identity = self._identity
        return Hello(
            self._versions[0],
            identity.cluster,
            identity.cluster_uuid,
            identity.group,
            identity.group_uuid,
            identity.node_id,
            to,
            self._env.ids.boot_id,
            identity.segment_bytes,
            self._env.ids.salt(NONCE_BYTES),
            self._versions[1],
        )

    def _check(self, ours: Hello, theirs: Hello, expected_id: str | None) -> int:
        """Check the peer's handshake message `theirs` against this node's message `ours`, and return the protocol
        version to use.

        `expected_id` is the node id that the peer must have, if known. Raises Refused with a reason for the operator.
        """
        identity = self._identity
        version = agree_version(ours, theirs)
        if version is None:
            raise Refused(
                f"it speaks protocol versions {theirs.version} to {theirs.version_max}, this node {ours.version} to"
                f" {ours.version_max}"
            )
        for what, there, here in (
            ("cluster", theirs.cluster, identity.cluster),
            ("cluster uuid", theirs.cluster_uuid, identity.cluster_uuid),
            ("group", theirs.group, identity.group),
            ("group uuid", theirs.group_uuid, identity.group_uuid),
            ("segment size", theirs.segment_bytes, identity.segment_bytes),
        ):
            if there != here:
                raise Refused(f"its {what} is {there!r}, ours {here!r}", f"its {what} differs from ours")
        if theirs.to != identity.node_id:
            raise Refused(f"this is {identity.node_id!r}, not {theirs.to!r}", f"this is not {theirs.to!r}")
        if theirs.node_id == identity.node_id:
            raise Refused(f"{theirs.node_id!r} is not another member of group {identity.group}")
        if expected_id is not None and theirs.node_id != expected_id:
            raise Refused(f"{theirs.node_id!r} responds where {expected_id!r} should be")
        if len(theirs.nonce) != NONCE_BYTES:
            raise Refused("its nonce has the wrong size")
        return version

    def _proven_secret(
        self, proof_of: Callable[[bytes | None, bytes], bytes], role: bytes, shown: Sequence[object]
    ) -> bytes | None:
        """Find which of this node's secrets the peer has proved that it knows. Raises Refused if there is none.

        `shown` holds the peer's proofs. `proof_of` computes the expected proof for a secret and a role.
        """
        for secret in self._secrets:
            if any(is_proof(proof_of(secret, role), proof) for proof in shown):
                return secret
        raise Refused("does not know our secret")

    async def _greet(self, stream: Stream, reader: MessageReader, to: str) -> tuple[Hello, Received]:
        """Start the handshake by sending a Hello message addressed to the node with id `to`. Returns (the Hello that
        was sent, the peer's response)."""
        give_up_after(stream, UNACKED_SECONDS_MAX)
        hello = self._hello(to)
        await stream.send_parts(encode(KIND_HELLO, hello_fields(hello, self._versions[1])))
        return hello, await _receive_one(stream, reader)

    async def _introduce(self, peer: str, stream: Stream, purpose: bytes = b"") -> Link:
        """Perform the dialling side of the handshake. Raises Refused, WireError or trio's errors, after closing the
        stream."""
        reader = MessageReader()
        try:
            with self._env.clock.fail_after(HANDSHAKE_SECONDS_MAX):
                hello, response = await self._greet(stream, reader, peer)
                if response.kind == KIND_REFUSED:
                    raise Refused(f"refused us: {_reason(response)}")
                if response.kind != KIND_WELCOME or len(response.fields) != 2:
                    raise Refused("does not respond with a welcome")
                welcome = decode_hello(Received(KIND_WELCOME, response.fields[0], response.raw))
                version = self._check(hello, welcome, peer)
                proof_of = partial(
                    prove, hello=hello, welcome=welcome, version=version, channel=channel_binding(stream)
                )
                shown = [response.fields[1], *([bytes(response.raw)] if response.raw else [])]
                secret = self._proven_secret(proof_of, b"accept", shown)
                await stream.send_parts(encode(KIND_PROOF, (proof_of(secret, b"dial"),), purpose))
                response, *early = await _receive(stream, reader)
                if response.kind != KIND_PONG:
                    raise Refused(f"refused us: {_reason(response)}")
        except BaseException:
            stream.abort()
            raise
        reader.end_handshake()
        link = Link(peer, stream, reader, self._monotonic(), version)
        link.early = [response, *early]  # the Pong tells the peer's time before the peer can vote
        return link

    # Accepting

    async def _accept(self, listener: Listener) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                nursery.start_soon(self._serve_accepted, await listener.accept())

    async def _serve_accepted(self, stream: Stream) -> None:
        link = None
        try:
            with self._boundaries.connection(stream.peer[0]), self._handshakes.hold():
                try:
                    link = await self._admit(stream)
                except (Refused, WireError) as error:
                    self._log_rejection(f"{stream.peer[0]} (calling)", str(error))
                except (trio.TooSlowError, trio.BrokenResourceError) as error:
                    self._log.debug("handshake not finished", address=stream.peer, reason=str(error))
        finally:
            if link is None:
                stream.abort()
        if link is None:
            return
        if link.is_for_probes:
            await self._echo(link)
            return
        former = self._accepted.get(link.peer)
        if former is not None:
            former.close()
        self._accepted[link.peer] = link
        self._spoken[link.peer] = link.version
        if link.peer in self._calls:
            self._calls[link.peer].set()
        is_latest = False
        try:
            await self._serve(link)
        finally:
            if self._accepted.get(link.peer) is link:
                is_latest = True
                del self._accepted[link.peer]
        if is_latest and link.peer in self._refusing:
            # Messages that were read after the loss was reported made the peer look alive, so report it again.
            self._events.on_peer_lost(link.peer, True)
            self._events.iterate_now()

    async def _echo(self, link: Link) -> None:
        if link.peer in self._echoed:
            self._echoed[link.peer].abort()
        self._echoed[link.peer] = link.stream
        try:
            with self._boundaries.connection(link.peer):
                await echo(link.stream)
        finally:
            link.close()
            if self._echoed.get(link.peer) is link.stream:
                del self._echoed[link.peer]

    async def _admit(self, stream: Stream) -> Link:
        """Perform the accepting side of the handshake."""
        reader = MessageReader()
        give_up_after(stream, UNACKED_SECONDS_MAX)
        with self._env.clock.fail_after(HANDSHAKE_SECONDS_MAX):
            stream = await negotiate(stream)
            first = await _receive_one(stream, reader)
            if first.kind != KIND_HELLO:
                raise Refused("does not begin with a hello")
            hello = decode_hello(first)
            try:
                welcome = self._hello(hello.node_id)
                version = self._check(welcome, hello, None)
                proof_of = partial(
                    prove, hello=hello, welcome=welcome, version=version, channel=channel_binding(stream)
                )
                ours, *alternate = (proof_of(secret, b"accept") for secret in self._secrets)
                fields = hello_fields(welcome, self._versions[1])
                await stream.send_parts(encode(KIND_WELCOME, (fields, ours), b"".join(alternate)))
                proof = await _receive_one(stream, reader)
                if proof.kind != KIND_PROOF or len(proof.fields) != 1:
                    raise Refused("does not prove who it is")
                self._proven_secret(proof_of, b"dial", proof.fields)
            except Refused as error:
                # With the full reasons, a stranger could correct its hello until it is sent a proof to guess from.
                reason = str(error) if self._config.secret is None else error.redacted
                with suppress(trio.BrokenResourceError):
                    await stream.send_parts(encode(KIND_REFUSED, (reason,)))
                raise
            await stream.send_parts(encode(KIND_PONG, self.ages.report()))
        reader.end_handshake()
        link = Link(hello.node_id, stream, reader, self._monotonic(), version)
        link.is_for_probes = proof.raw == FOR_PROBES
        return link

    # Established connections

    async def _serve(self, link: Link) -> None:
        with self._boundaries.connection(link.peer):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(link.write_queued)
                try:
                    await LinkReader(link, self._events, self._fetching, self._monotonic, self.ages).run()
                except trio.BrokenResourceError as error:
                    self._log.debug("peer connection broke", peer=link.peer, reason=str(error))
                except WireError as error:
                    self._log_rejection(link.peer, str(error))
                finally:
                    link.close()
                    nursery.cancel_scope.cancel()

    def _ping(self, link: Link) -> None:
        report = (msgspec.to_builtins(self.health), self._space_end) if link.version >= HEALTH_VERSION else ()
        link.send_control(KIND_PING, *report)

    async def _watch(self) -> None:
        """Close the connections that have gone silent, for example because the peer lost power. Pings outgoing
        connections to check that they are alive, and to learn the peer's time."""
        while True:
            await self._env.clock.sleep_until(next_tick(self._env.clock, PING_AFTER_SECONDS))
            now = self._monotonic()
            for link in list(self._dialled.values()):
                if now - link.last_received > SILENT_SECONDS_MAX:
                    link.close()
                else:
                    self._ping(link)
            for link in list(self._accepted.values()):
                if now - link.last_received > 2 * SILENT_SECONDS_MAX:
                    link.close()


def _reason(refused: Received) -> str:
    return " ".join(str(field) for field in refused.fields[:1])


async def _receive_one(stream: Stream, reader: MessageReader) -> Received:
    """Receive exactly one handshake message.

    Raises WireError if it is invalid or several arrive at once, and trio.BrokenResourceError if the stream ends.
    """
    first, *others = await _receive(stream, reader)
    if others:
        raise WireError("more than one message at once in a handshake")
    return first


async def _receive(stream: Stream, reader: MessageReader) -> list[Received]:
    """Receive at least one message. Raises WireError, or trio.BrokenResourceError if the stream ends."""
    while True:
        data = await stream.receive_some()
        if not data:
            raise trio.BrokenResourceError("closed during the handshake")
        received = reader.feed(data)
        if received:
            return received
