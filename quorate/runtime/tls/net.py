"""Adds TLS to a `Net`, for clients (`client_net`) and for nodes (`NodeSecurity`).

A node's ports serve TLS and plaintext alike, and tell them apart by a connection's first byte. A server calls
`negotiate` on each accepted stream to make that decision. TLS needs real sockets, so it does not run in the simulator.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

import trio

from quorate._limits import TLS_HANDSHAKES
from quorate.runtime.env import Clock, Env, Listener, Net, Stream
from quorate.runtime.logs import Logger
from quorate.runtime.net import HandshakeRefused, SocketStream, TcpStream, TlsError, address_text, channel_binding
from quorate.runtime.slots import Slots
from quorate.runtime.tls.config import ClientTls, NodeTls, TlsMode
from quorate.runtime.tls.files import (
    EXPIRED,
    NOT_YET_VALID,
    WRONG_HOST,
    TlsFileError,
    file_states,
    load_client_context,
    load_node_contexts,
)
from quorate.runtime.tls.records import HEADER_BYTES, RECORD_BYTES_MAX
from quorate.runtime.tls.stream import NotTls, ReceiveBuffers, TlsStream, explain

RELOAD_POLL_S: Final = 1.0
HANDSHAKE_S_MAX: Final = 10.0
"""An accepted connection is closed if its handshake is not done this long after its first byte."""
HANDSHAKES_MAX: Final = TLS_HANDSHAKES
STEPS_PER_ITERATION: Final = 4
"""The most handshake computations per event loop iteration on one kind of port. Each takes up to a few milliseconds."""
LINGER_S: Final = 1.0
"""How long a connection stays open after a failed handshake, so that the client can read the reason."""
FAILURES_LOGGED_EVERY_S: Final = 60.0
_REASONS_MAX: Final = 64
_HELLO_STARTS: Final = (b"\x16\x03\x01", b"\x16\x03\x02", b"\x16\x03\x03")
"""The possible first bytes of a TLS client: the type of a handshake record, and a protocol version."""


def client_net(net: Net, tls: ClientTls) -> Net:
    """Return a `Net` that dials with TLS, and verifies each server's certificate and host name.

    Raises TlsFileError if a file cannot be used. The files are loaded again on the first dial after they have changed.
    A dial raises TlsError, an OSError, if the handshake fails.
    """
    return _ClientNet(net, tls)


class _ClientNet:
    def __init__(self, net: Net, tls: ClientTls) -> None:
        self._net = net
        self._tls = tls
        self._states = file_states(tls)
        self._context = load_client_context(tls)
        self._dialler = _Dialler(net, ReceiveBuffers(), tls.ca)

    async def dial(self, host: str, port: int, *, timeout: float = 3.0) -> Stream:
        if (states := file_states(self._tls)) != self._states:
            self._states = states
            with suppress(TlsFileError):  # the files may be half written, and the previous ones still work
                self._context = load_client_context(self._tls)
        with trio.fail_after(timeout):
            # A wildcard address leads to this host, whose certificate lists the loopback address instead.
            host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
            return await self._dialler.dial(self._context, host, port, timeout)

    async def listen(self, host: str, port: int) -> Listener:
        return await self._net.listen(host, port)


class _Dialler:
    """Opens outgoing TLS connections, and turns handshake failures into messages for users."""

    def __init__(self, net: Net, buffers: ReceiveBuffers, ca: str | None) -> None:
        self._net = net
        self._buffers = buffers
        self._trusted = ca or "the system's trust store"
        self._steps = trio.CapacityLimiter(STEPS_PER_ITERATION)

    async def dial(self, context: ssl.SSLContext, host: str, port: int, timeout: float) -> TlsStream:
        """Connect and perform the handshake. Raises OSError, which is NotTls if the server does not offer TLS."""
        plain = await self._net.dial(host, port, timeout=timeout)
        failed = f"cannot connect to {address_text((host, port))} with TLS"
        try:
            stream = TlsStream(_socket_of(plain), self._buffers)
            await stream.handshake(context, host.partition("%")[0].rstrip("."), self._steps)
        except BaseException as error:
            plain.abort()
            if isinstance(error, ssl.SSLCertVerificationError):
                raise HandshakeRefused(f"{failed}: {self._why_untrusted(error, host)}") from None
            if isinstance(error, ssl.SSLError):
                raise HandshakeRefused(f"{failed}: {explain(error)}") from None
            if isinstance(error, NotTls):
                advice = "if it is running, it does not offer TLS: enable TLS there, or connect without it"
                raise NotTls(f"{failed}: it did not respond to the handshake; {advice}") from None
            if isinstance(error, trio.BrokenResourceError | OSError):
                raise TlsError(f"{failed}: {error}") from None
            raise
        return stream

    def _why_untrusted(self, error: ssl.SSLCertVerificationError, host: str) -> str:
        if error.verify_code in WRONG_HOST:
            return (
                f"its certificate is not valid for {host}; connect by a name that the certificate lists, or issue a"
                " certificate that includes this one"
            )
        if error.verify_code == EXPIRED:
            return "its certificate or CA has expired; renew the certificate on that node"
        if error.verify_code == NOT_YET_VALID:
            return "its certificate is not valid yet; check the clocks of both machines"
        return (
            f"its certificate is not signed by a CA in {self._trusted} ({error.verify_message}); set ca to the file"
            " with the cluster's CA"
        )


def _socket_of(stream: Stream) -> socket.socket:
    assert isinstance(stream, TcpStream), "TLS needs a real socket"
    return stream.socket


class NodeSecurity:
    """A node's TLS state: its current certificate, and a `Net` for each kind of port. Start `run` as a task.

    - `clients` listens on the client, VIP and name server ports, and dials those ports of other nodes.
    - `metrics` listens on the metrics port.
    - `peers` listens on and dials the Raft port, with mutual TLS.

    Each has its own limits on handshakes, so that peers never wait behind clients. The constructor raises TlsFileError.
    """

    def __init__(self, env: Env, config: NodeTls, log: Logger) -> None:
        self.env = env
        self.config = config
        self.log = log
        self._loaded = self._seen = file_states(config)
        self.contexts = load_node_contexts(config)
        self.reload_error: str | None = None
        """Why the files on disk are not in use, or None if they are."""
        self.buffers = ReceiveBuffers()
        mode, between = config.mode, config.between_nodes
        self.clients = NodeNet(self, "client", mode, lambda: self.contexts.for_clients)
        self.metrics_need_tls = mode is TlsMode.ENFORCING
        """Whether the HTTP server must refuse /metrics on the plaintext connections that `plaintext_health` admits."""
        http_mode = TlsMode.PERMISSIVE if self.metrics_need_tls and config.plaintext_health else mode
        self.metrics = NodeNet(self, "metrics", http_mode, lambda: self.contexts.for_metrics)
        self.peers = NodeNet(self, "peer", between, lambda: self.contexts.for_peers)

    @property
    def nets(self) -> tuple[NodeNet, ...]:
        return self.clients, self.peers, self.metrics

    def describe(self) -> dict[str, Any]:
        """Return the node's TLS status as JSON values: its settings, certificate expiry and incoming connections."""
        return {
            "mode": self.clients.mode.value,
            "between_nodes": self.peers.mode.value,
            "client_certificates": self.config.client_certificates,
            "certificate_expires_at": self.contexts.expires_at,
            "expiring_ca": self.contexts.expiring_ca,
            "certificate_sha256": self.contexts.channel_binding.hex(),
            "ca_sha256": self.contexts.ca_digest,
            "reload_error": self.reload_error,
            "connections": {net.name: net.open_connections() for net in self.nets},
        }

    async def run(self) -> None:
        """Load the certificate, key and CA files again whenever they change, until cancelled."""
        while True:
            await self.env.clock.sleep(RELOAD_POLL_S)
            await self.reload()

    async def reload(self) -> None:
        """Reload the certificate, key and CA files if they have changed. Only new connections are affected.

        Changed files are loaded only once two consecutive calls find them the same, so that an operator can replace
        several files one by one. If the files are unusable, the error is logged once and the previous ones stay in use.
        """
        run_in_thread, config = self.env.run_in_thread, self.config
        previous, states = self._seen, await run_in_thread(file_states, config)
        self._seen = states
        if states == self._loaded:
            self.reload_error = None
        if states == self._loaded or states != previous:
            return
        try:
            contexts = await run_in_thread(load_node_contexts, config)
        except TlsFileError as error:
            if str(error) != self.reload_error:
                self.reload_error = str(error)
                self.log.warning("TLS files not reloaded: the previous ones stay in use", reason=self.reload_error)
            return
        if await run_in_thread(file_states, config) == states:  # otherwise the contexts may mix two versions
            self.contexts, self._loaded, self.reload_error = contexts, states, None
            self.log.info("TLS files reloaded", cert=config.cert, expires_at=contexts.expires_at)


class WarningLog(Protocol):
    def warning(self, event: str, **fields: Any) -> None: ...


class _NewestFirst:
    """Lets one task pass per event loop iteration.

    Hosts take turns, and a host's newest task goes first, so that it never waits out a flood.
    """

    def __init__(self) -> None:
        self._waiting: dict[str, dict[trio.Event, None]] = {}
        self._is_taken = False

    async def wait_for_turn(self, host: str) -> None:
        turn = trio.Event()
        if self._is_taken:
            self._waiting.setdefault(host, {})[turn] = None
        else:
            self._is_taken = True
            turn.set()
        try:
            await turn.wait()
        finally:
            if turn.is_set():
                self._pass_on()
            else:
                del self._waiting[host][turn]
                if not self._waiting[host]:
                    del self._waiting[host]

    def _pass_on(self) -> None:
        self._is_taken = bool(self._waiting)
        if self._is_taken:
            turns = self._waiting.pop(host := next(iter(self._waiting)))
            turns.popitem()[0].set()
            if turns:
                self._waiting[host] = turns


class Acceptor:
    """Performs the server side of TLS handshakes on one kind of port, within limits on their number and duration."""

    def __init__(self, name: str, clock: Clock, log: WarningLog) -> None:
        self.name = name
        self.rejected = 0
        """The number of incoming connections that failed their handshake or used a transport that the mode forbids."""
        self._clock = clock
        self._log = log
        self._handshakes = Slots(HANDSHAKES_MAX)
        self._starts = _NewestFirst()
        """Handshakes start one per event loop iteration and finish faster, so only stalled ones fill the pool."""
        self._steps = trio.CapacityLimiter(STEPS_PER_ITERATION)
        self._logged_at: dict[str, float] = {}

    async def _handshake(self, plain: TcpStream, secure: TlsStream, context: ssl.SSLContext, binding: bytes) -> None:
        with trio.move_on_after(HANDSHAKE_S_MAX):
            with suppress(trio.BrokenResourceError):  # the handshake reports it
                await peek_record(plain)  # until then, the connection needs no memory in OpenSSL
            await self._starts.wait_for_turn(plain.peer[0])
            with self._handshakes.hold() as slot:
                slot.user = lambda: plain.peer[0]
                secure.channel_binding = binding
                try:
                    return await secure.handshake(context, None, self._steps)
                except ssl.SSLCertVerificationError as error:
                    rejection = self._reject(plain, f"its certificate is invalid ({error.verify_message})")
                except ssl.SSLError as error:
                    rejection = self._reject(plain, explain(error))
                except TlsError as error:
                    raise self._reject(plain, str(error)) from None
                # Closing a socket with unread data resets the connection, and the client would miss the TLS alert.
                with trio.move_on_after(LINGER_S):
                    await plain.send_eof()
                    while await plain.receive_some():
                        pass
                raise rejection
            raise self._reject(plain, f"its handshake was the oldest of {HANDSHAKES_MAX} unfinished ones")
        raise self._reject(plain, f"the handshake took more than {HANDSHAKE_S_MAX:g} s")

    def _reject(self, stream: Stream, reason: str) -> TlsError:
        """Count a rejected connection, log each reason at most once a minute, and return the error to raise."""
        self.rejected += 1
        now = self._clock.monotonic()
        recent = self._logged_at = {
            each: at for each, at in self._logged_at.items() if now - at < FAILURES_LOGGED_EVERY_S
        }
        if reason not in recent and len(recent) < _REASONS_MAX:
            recent[reason] = now
            peer = address_text(stream.peer)
            self._log.warning("connection rejected by TLS", port=self.name, peer=peer, reason=reason)
        return TlsError(reason)


class NodeNet(Acceptor):
    """Implements `quorate.runtime.env.Net` with TLS, and counts incoming connections.

    A node has three instances: for its client ports, its Raft port and its metrics port. `mode` decides whether TLS,
    plaintext or both are accepted, and `context` returns the current OpenSSL context. Outgoing connections always lead
    to other nodes, so they follow the setting `between_nodes`.
    """

    def __init__(self, node: NodeSecurity, name: str, mode: TlsMode, context: Callable[[], ssl.SSLContext]) -> None:
        super().__init__(name, node.env.clock, node.log)
        self.mode = mode
        self.accepted = {"tls": 0, "plaintext": 0}
        """The number of incoming connections since startup, by transport."""
        self._node = node
        self._dial_mode = node.config.between_nodes
        self._context = context
        self._dialler = _Dialler(node.env.net, node.buffers, node.config.ca)
        self._sockets: dict[socket.socket, str] = {}
        """The transport of each incoming connection. Closed sockets are removed from time to time."""
        self._prune_above = 0

    async def dial(self, host: str, port: int, *, timeout: float = 3.0) -> Stream:
        """Connect to another node. In permissive mode, use plaintext if that node does not offer TLS."""
        with trio.fail_after(timeout):
            if self._dial_mode is not TlsMode.DISABLED:
                try:
                    return await self._dialler.dial(self._node.contexts.for_dialling, host, port, timeout)
                except NotTls:
                    if self._dial_mode is TlsMode.ENFORCING:
                        raise
            return await self._node.env.net.dial(host, port, timeout=timeout)

    async def listen(self, host: str, port: int) -> Listener:
        return self.wrap(await self._node.env.net.listen(host, port))

    def wrap(self, listener: Listener) -> Listener:
        """Apply this port's TLS mode to a plain TCP listener."""
        return _Listener(listener, self, self._node.buffers)

    def open_connections(self) -> dict[str, int]:
        """Return the number of open incoming connections, by transport ("tls" or "plaintext")."""
        self._prune()
        transports = list(self._sockets.values())
        return {transport: transports.count(transport) for transport in self.accepted}

    def _prune(self) -> None:
        self._sockets = {each: transport for each, transport in self._sockets.items() if each.fileno() >= 0}
        self._prune_above = 2 * len(self._sockets) + 64

    async def admit(self, plain: TcpStream, secure: TlsStream) -> SocketStream:
        """Wait for a new connection's first byte. Return `secure` if the peer uses TLS, and `plain` otherwise.

        The two streams wrap the same socket. Raises trio.BrokenResourceError if the connection ends or is rejected.
        """
        is_tls = await begins_with_tls(plain)
        if self.mode is (TlsMode.DISABLED if is_tls else TlsMode.ENFORCING):
            raise self._reject(plain, f"it uses {'TLS' if is_tls else 'plaintext'}, and the mode is {self.mode.value}")
        if is_tls:
            await self._handshake(plain, secure, self._context(), self._node.contexts.channel_binding)
        transport = "tls" if is_tls else "plaintext"
        self.accepted[transport] += 1
        self._sockets[plain.socket] = transport
        if len(self._sockets) > self._prune_above:
            self._prune()
        return secure if is_tls else plain


async def begins_with_tls(stream: TcpStream) -> bool:
    """Wait for the first bytes of an incoming connection, and return whether they begin a TLS handshake."""
    # One byte is not proof: a Raft peer begins with the low byte of its message's length, which may be 0x16 too.
    return await stream.peek(1) == b"\x16" and await stream.peek(3) in _HELLO_STARTS


async def peek_record(stream: TcpStream) -> bytes:
    """Wait for a whole TLS record, and return its content without consuming it, or b"" if it is too long."""
    size = HEADER_BYTES + int.from_bytes((await stream.peek(HEADER_BYTES))[-2:])
    return (await stream.peek(size))[HEADER_BYTES:] if size <= RECORD_BYTES_MAX else b""


class _Listener:
    """Implements `quorate.runtime.env.Listener`. Its streams are unusable until they are passed to `negotiate`."""

    def __init__(self, listener: Listener, net: NodeNet, buffers: ReceiveBuffers) -> None:
        self._listener = listener
        self._net = net
        self._buffers = buffers

    @property
    def address(self) -> tuple[str, int]:
        return self._listener.address

    async def accept(self) -> Stream:
        while True:
            plain = await self._listener.accept()
            assert isinstance(plain, TcpStream), "TLS needs a real socket"
            try:
                return _Accepted(plain, self._net, self._buffers)
            except OSError:  # the connection has already been reset
                plain.abort()

    async def aclose(self) -> None:
        await self._listener.aclose()


class _Accepted(TlsStream):
    """An incoming connection that may turn out to use TLS or plaintext."""

    __slots__ = ("_net", "_plain")

    def __init__(self, plain: TcpStream, net: NodeNet, buffers: ReceiveBuffers) -> None:
        super().__init__(plain.socket, buffers)
        self._plain = plain
        self._net = net

    async def negotiate(self) -> SocketStream:
        return await self._net.admit(self._plain, self)


__all__ = ["NodeNet", "NodeSecurity", "TlsError", "TlsFileError", "channel_binding", "client_net"]
