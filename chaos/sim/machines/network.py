"""TCP between simulated machines, with bounded buffers, latency, partitions, resets and half-open connections.

Connections are modelled as ordered, lossless byte streams rather than packets. During a network partition, sent bytes
are held back, so the sender's TCP window fills up. When a process is killed, its sockets are closed. A machine without
power sends nothing, and resets its old connections once it is up again.
"""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Final

import trio

from chaos.sim.machines.clock import EventQueue
from chaos.sim.machines.machine import BaseProcess, Gate, Machine, ProcessDead
from chaos.sim.randomness import stream
from quorate.runtime.env import Buffer, Listener, Stream

WINDOW_BYTES: Final = (16_384, 65_536, 262_144)
BACKLOG: Final = 128
SYN_PAUSE_SECONDS: Final = 0.25
RETRANSMIT_SECONDS: Final = (0.05, 0.4)
PACKET_BYTES: Final = 1400
RETRANSMIT_TIMEOUT_SECONDS: Final = 0.2
_END: Final = b""
"""The value that is sent through a `Pipe` to signal a graceful close of the connection (TCP FIN)."""

Observer = Callable[[str, bytes], None]
"""A callback that receives the name of a stream and the bytes delivered on it."""
Tap = Callable[["SimStream", bytes], None]
"""A callback that observes outgoing traffic. It is called on every send, with the sender's stream and the bytes
sent."""


class Link:
    """One direction of the network path between two machines."""

    def __init__(self, name: str, rng: Random, latency: float, jitter: float) -> None:
        self.name = name
        self.rng = rng
        self.latency = latency
        self.jitter = jitter
        self.distance = 0.0
        """Seconds that every packet takes on top of the random latency."""
        self.is_cut = False
        self.loss = 0.0
        """The probability that a packet is lost and must be sent again."""
        self.drops_large = False
        """Whether full-sized packets are lost (an MTU black hole). Their connection then stalls."""
        self.pipes: dict[Pipe, None] = {}

    def draw(self) -> float:
        rng = self.rng
        seconds = self.distance + self.latency * (0.5 + rng.random())
        if self.jitter and rng.random() < self.jitter:
            seconds += rng.random() * 0.1
        return seconds

    def retransmissions(self, nbytes: int) -> float:
        """Return how long packet loss delays `nbytes`. Later packets reveal a loss, but the last needs a timeout."""
        if not self.loss:
            return 0.0
        seconds = 2 * self.latency * sum(self.rng.random() < self.loss for _ in range(nbytes // PACKET_BYTES))
        timeout = RETRANSMIT_TIMEOUT_SECONDS
        while self.rng.random() < self.loss:
            seconds, timeout = seconds + timeout, 2 * timeout
        return seconds


class Pipe:
    """The bytes in flight in one direction of one connection."""

    __slots__ = ("arrives", "held", "link", "network", "to", "window")

    def __init__(self, network: Network, link: Link, window: int) -> None:
        self.network = network
        self.link = link
        self.window = window
        self.to: SimStream | None = None
        self.held: deque[bytes] = deque()
        self.arrives = 0.0
        link.pipes[self] = None

    def put(self, data: bytes, after: float = 0.0) -> None:
        """Deliver `data` to the receiving end after a delay of `after` seconds. Data arrives in the order sent, and is
        held back during a network partition."""
        if self.link.is_cut or self.held or (self.link.drops_large and len(data) > PACKET_BYTES):
            self.held.append(data)
            return
        network = self.network
        after += self.link.retransmissions(len(data))
        self.arrives = max(self.arrives, network.now + after + self.link.draw())
        network.event_queue.call_at(self.arrives, lambda: self._arrive(data))

    def release(self) -> None:
        held, self.held = self.held, deque()
        self.arrives = max(self.arrives, self.network.now + self.link.rng.uniform(*RETRANSMIT_SECONDS))
        for data in held:
            self.arrives += 1e-6
            self.network.event_queue.call_at(self.arrives, lambda data=data: self._arrive(data))  # type: ignore[misc]

    def _arrive(self, data: bytes) -> None:
        if not data:
            self.close()
        if self.to is not None:
            self.to.arrive(data)

    def close(self) -> None:
        self.link.pipes.pop(self, None)
        self.held.clear()


class SimStream:
    """A simulated `quorate.runtime.env.Stream`: one end of a connection."""

    def __init__(
        self,
        process: BaseProcess,
        network: Network,
        local: tuple[str, int],
        peer: tuple[str, int],
        out: Pipe,
        name: str,
    ) -> None:
        self._process = process
        self._machine = process.machine
        self._network = network
        self._local = local
        self._peer = peer
        self._out = out
        self._name = name
        self._rng = out.link.rng
        self._tap = network.taps.get(peer[1]) or network.taps.get(local[1])
        self.other: SimStream | None = None
        self.taken = 0
        """The number of bytes that this end has sent and the peer has not read yet."""
        self._in = bytearray()
        self._has_ended = False
        self._is_reset = False
        self.is_closed = False
        self.is_silent = False
        """Whether this end's machine lost power. If so, it sends no TCP resets until the machine is up again."""
        self._awaits_retransmission = False
        self._has_sent_end = False
        self._is_sending = False
        self._reading: Gate | None = None
        self._writing: Gate | None = None

    @property
    def peer(self) -> tuple[str, int]:
        return self._peer

    @property
    def local(self) -> tuple[str, int]:
        return self._local

    @property
    def process(self) -> BaseProcess:
        return self._process

    # Sending

    def limit_unsent(self, nbytes: int) -> None:
        """Do nothing, since the simulated buffers are small anyway."""

    def send_nowait(self, parts: Sequence[Buffer]) -> int:
        """Send a prefix of `parts` that fits in the send window, and return the number of bytes sent.

        Raises trio.BrokenResourceError.
        """
        if self._is_sending:
            raise RuntimeError("send_nowait while send_parts is in progress")
        return self._send(b"".join(parts))

    def _send(self, data: bytes | memoryview) -> int:
        if self.is_closed or self._is_reset or self._has_sent_end:
            raise trio.BrokenResourceError(f"{self._peer[0]}:{self._peer[1]}: connection is closed")
        taken = min(len(data), self._out.window - self.taken)
        if taken > 1 and self._rng.random() < self._network.short_writes:
            taken = self._rng.randrange(1, taken)
        if taken > 0:
            self.taken += taken
            sent = bytes(data[:taken])
            # Blocking calls may have moved the sender's clock ahead of world time.
            self._out.put(sent, self._process.machine.clock.ahead)
            if self._tap is not None:
                self._tap(self, sent)
        return max(taken, 0)

    async def wait_writable(self) -> None:
        """Wait until the send window has room. Raises trio.BrokenResourceError."""
        await trio.lowlevel.checkpoint()
        while self.taken >= self._out.window and not (self.is_closed or self._is_reset):
            await self._wait_for_capacity()
        self._send(b"")

    async def _wait_for_capacity(self) -> None:
        self._writing = Gate(self._machine)
        try:
            await self._writing.wait()
        finally:
            self._writing = None

    async def send_parts(self, parts: Sequence[Buffer]) -> None:
        """Send all parts back to back. Raises trio.BrokenResourceError."""
        if self._is_sending:
            raise RuntimeError("two tasks send on one stream")
        await trio.lowlevel.checkpoint()
        waiting = memoryview(b"".join(parts))
        self._is_sending = True
        try:
            while waiting:
                taken = self._send(waiting)
                waiting = waiting[taken:]
                if waiting:
                    await self._wait_for_capacity()
        finally:
            self._is_sending = False

    def acknowledge(self, nbytes: int) -> None:
        """Free `nbytes` in this stream's TCP send window, because the peer has read that many bytes."""
        self.taken -= nbytes
        self._wake_writer()

    def _wake_writer(self) -> None:
        if self._writing is not None:
            self._writing.open()

    def _wake_reader(self) -> None:
        if self._reading is not None:
            self._reading.open()

    # Receiving

    def _retransmit(self, data: bytes) -> None:
        self._awaits_retransmission = False
        self.arrive(data)

    def arrive(self, data: bytes) -> None:
        """Receive bytes from the network. Empty `data` means that the peer has closed the connection."""
        if self.is_closed:
            if self.is_silent and not self._machine.is_up:
                if data and not self._awaits_retransmission:  # a sender with a full window sends nothing else
                    self._awaits_retransmission = True
                    self._network.event_queue.call_after(RETRANSMIT_TIMEOUT_SECONDS, partial(self._retransmit, data))
                return
            # This end is closed, so the kernel responds with a reset.
            if data and self.other is not None:
                self._network.reset_later(self.other, self._out.link)
            return
        if self._is_reset:
            return
        self._network.observe(self._name, data)
        if data:
            self._in += data
        else:
            self._has_ended = True
        self._wake_reader()

    async def receive_some(self, max_bytes: int = 262_144) -> bytes:
        """Return up to `max_bytes`, or b"" at the end of the stream. Raises trio.BrokenResourceError."""
        await trio.lowlevel.checkpoint_if_cancelled()
        has_waited = False
        while True:
            if self.is_closed:
                data = b""
                break
            if self._in:
                nbytes = min(len(self._in), max_bytes)
                if nbytes > 1 and self._rng.random() < self._network.short_reads:
                    nbytes = self._rng.randrange(1, nbytes)
                data = bytes(self._in[:nbytes])
                del self._in[:nbytes]
                if self.other is not None:
                    self._network.acknowledge(self.other, self._out.link, nbytes)
                break
            if self._is_reset:
                raise trio.BrokenResourceError(f"{self._peer[0]}:{self._peer[1]}: Connection reset by peer")
            if self._has_ended:
                data = b""
                break
            if self._reading is not None:
                raise trio.BusyResourceError("two tasks receive from one stream")
            self._reading = Gate(self._machine)
            try:
                await self._reading.wait()
            finally:
                self._reading = None
            has_waited = True
        if not has_waited:
            await trio.lowlevel.cancel_shielded_checkpoint()
        return data

    # Closing

    async def send_eof(self) -> None:
        await trio.lowlevel.checkpoint()
        if self.is_closed or self._is_reset:
            raise trio.BrokenResourceError("closed")
        if not self._has_sent_end:
            self._has_sent_end = True
            self._out.put(_END)

    async def aclose(self) -> None:
        self.abort()
        await trio.lowlevel.checkpoint()

    def abort(self) -> None:
        """Close at once, from synchronous code; a pending receive returns b""."""
        if self.is_closed:
            return
        self.is_closed = True
        self._network.unclosed.pop(self, None)
        if self._in:
            # Closing with unread bytes causes a reset, as on Linux.
            if self.other is not None:
                self._network.reset_later(self.other, self._out.link)
        elif not self._has_sent_end and not self._is_reset:
            self._has_sent_end = True
            self._out.put(_END)
        self._in = bytearray()
        self._leave()

    def vanish(self) -> None:
        """Close this end without notifying the peer, because its machine has lost power."""
        if not self.is_closed:
            self.is_closed = self.is_silent = True
            self._network.unclosed.pop(self, None)
            self._out.close()
            self._in = bytearray()
            self._leave()

    def reset(self) -> None:
        """Simulate a TCP reset of this end of the connection. Bytes that were received but not read are discarded."""
        if not self.is_closed and not self._is_reset:
            self._is_reset = True
            self._in = bytearray()
            self._out.close()
            self._leave()

    def _leave(self) -> None:
        self._network.streams.pop(self, None)
        self._wake_reader()
        self._wake_writer()


class SimListener:
    """A simulated `quorate.runtime.env.Listener`."""

    def __init__(self, process: BaseProcess, network: Network, address: tuple[str, int]) -> None:
        self.process = process
        self._network = network
        self._address = address
        self.backlog: deque[SimStream] = deque()
        self._accepting: Gate | None = None
        self.is_closed = False

    @property
    def address(self) -> tuple[str, int]:
        return self._address

    async def accept(self) -> Stream:
        """Wait for the next connection. Raises trio.ClosedResourceError after `aclose`."""
        await trio.lowlevel.checkpoint()
        while not self.is_closed:
            if self.backlog:
                return self.backlog.popleft()
            self._accepting = Gate(self.process.machine)
            try:
                await self._accepting.wait()
            finally:
                self._accepting = None
        raise trio.ClosedResourceError(f"listener {self._address[0]}:{self._address[1]} is closed")

    def offer(self, stream: SimStream) -> None:
        self.backlog.append(stream)
        self._wake()

    def _wake(self) -> None:
        if self._accepting is not None:
            self._accepting.open()

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self._network.listeners.pop(self._address, None)
            waiting, self.backlog = self.backlog, deque()
            for one in waiting:
                one.abort()
            self._wake()


class Network:
    """All links, connections and listeners of a simulation."""

    def __init__(self, seed: int, event_queue: EventQueue, now: Callable[[], float], observe: Observer) -> None:
        self._seed = seed
        self._now = now
        self.event_queue = event_queue
        self.observe = observe
        self.taps: dict[int, Tap] = {}
        """Callbacks that observe the traffic of connections, by server port."""
        self.latency = 0.0005
        self.jitter = 0.0
        self.short_reads = 0.05
        self.windows: Sequence[int] = WINDOW_BYTES
        self.short_writes = 0.02
        self.hosts: dict[str, Machine] = {}
        self.listeners: dict[tuple[str, int], SimListener] = {}
        self.streams: dict[SimStream, None] = {}
        self.unclosed: dict[SimStream, None] = {}
        """The streams that no program has closed yet, including reset ones. Used to detect descriptor leaks."""
        self._links: dict[tuple[str, str], Link] = {}
        self._ports: dict[str, int] = {}
        self._rng = stream(seed, "network")

    @property
    def now(self) -> float:
        return self._now()

    def link(self, origin: str, target: str) -> Link:
        """Return the link from one host to another, creating it on first use."""
        found = self._links.get((origin, target))
        if found is None:
            name = f"{origin}>{target}"
            found = Link(name, stream(self._seed, f"link/{name}"), self.latency, self.jitter)
            if origin == target:
                found.latency, found.jitter = 0.00005, 0.0
            self._links[origin, target] = found
        return found

    def cut(self, origin: str, target: str) -> None:
        """Block all traffic from `origin` to `target`."""
        self.link(origin, target).is_cut = True

    def heal(self, origin: str, target: str) -> None:
        link = self.link(origin, target)
        link.loss = 0.0
        if link.is_cut or link.drops_large:
            link.is_cut = link.drops_large = False
            for pipe in list(link.pipes):
                if pipe.held:
                    pipe.release()

    def heal_all(self) -> None:
        for origin, target in list(self._links):
            self.heal(origin, target)

    def reset_connections(self, host: str, is_chosen: Callable[[], bool]) -> None:
        """Reset both ends of each connection of `host` for which `is_chosen()` is true."""
        for each in list(self.streams):
            if each.local[0] == host and is_chosen():
                each.reset()
                if each.other is not None:
                    each.other.reset()

    def is_open(self, origin: str, target: str) -> bool:
        """Return whether `origin` can reach `target`: the target machine is up, and neither direction is
        partitioned."""
        machine = self.hosts.get(target)
        return (
            machine is not None
            and machine.is_up
            and not self.link(origin, target).is_cut
            and not self.link(target, origin).is_cut
        )

    def acknowledge(self, sender: SimStream, back: Link, nbytes: int) -> None:
        """Deliver a TCP acknowledgement of `nbytes` to `sender`, which frees that much of its send window.

        `back` is the network link from the receiver to the sender. While that link is partitioned, the delivery is
        retried.
        """
        if not back.is_cut:
            sender.acknowledge(nbytes)
        else:
            self.event_queue.call_after(SYN_PAUSE_SECONDS, lambda: self.acknowledge(sender, back, nbytes))

    def reset_later(self, stream: SimStream, link: Link) -> None:
        if not link.is_cut:
            self.event_queue.call_after(link.draw(), stream.reset)

    def connect(self, process: BaseProcess, host: str, listener: SimListener) -> SimStream:
        """Create a connection to `listener`, and return the client's end. The server's end waits in the listener's
        backlog until it is accepted."""
        here = process.machine.host
        port = self._ports[here] = self._ports.get(here, 40_000) + 1
        local, peer = (here, port), (host, listener.address[1])
        window = self._rng.choice(self.windows)
        out, back = Pipe(self, self.link(here, host), window), Pipe(self, self.link(host, here), window)
        near = SimStream(process, self, local, peer, out, f"{host}:{peer[1]}>{here}:{port}")
        far = SimStream(listener.process, self, peer, local, back, f"{here}:{port}>{host}:{peer[1]}")
        near.other, far.other = far, near
        out.to, back.to = far, near
        self.streams[near] = self.streams[far] = None
        self.unclosed[near] = self.unclosed[far] = None
        self.event_queue.call_after(out.link.draw(), lambda: self._offer(listener, far))
        return near

    def _offer(self, listener: SimListener, far: SimStream) -> None:
        if listener.is_closed or far.process.is_dead:
            far.abort()
        else:
            listener.offer(far)

    def process_died(self, process: BaseProcess, *, is_silent: bool) -> None:
        """Close the sockets of a dead process. With `is_silent` (a power loss), its peers are not notified."""
        for listener in list(self.listeners.values()):
            if listener.process is process:
                if is_silent:
                    self.listeners.pop(listener.address, None)
                    listener.is_closed = True
                else:
                    listener.close()
        for each in list(self.unclosed):
            if each.process is process:
                if is_silent:
                    each.vanish()
                else:
                    each.abort()


class SimNet:
    """The simulated `quorate.runtime.env.Net` of one process."""

    def __init__(self, process: BaseProcess, network: Network) -> None:
        self._process = process
        self._network = network

    async def dial(self, host: str, port: int, *, timeout: float = 3.0) -> Stream:
        """Open a connection. Raises ConnectionRefusedError, another OSError, or trio.TooSlowError."""
        machine, network = self._process.machine, self._network
        here = machine.host
        with machine.clock.fail_after(timeout):
            while True:
                await machine.delay(network.link(here, host).draw())
                if network.is_open(here, host):
                    listener = network.listeners.get((host, port))
                    if listener is None:
                        await machine.delay(network.link(host, here).draw())
                        raise ConnectionRefusedError(
                            errno.ECONNREFUSED, f"cannot connect to {host}:{port}: Connection refused"
                        )
                    if len(listener.backlog) < BACKLOG:
                        break
                await machine.delay(SYN_PAUSE_SECONDS)
            if self._process.is_dead:
                raise ProcessDead
            stream = network.connect(self._process, host, listener)
            is_heard = False
            try:
                await machine.delay(network.link(host, here).draw())
                is_heard = True
            finally:
                if not is_heard:
                    stream.abort()
            return stream
        raise AssertionError("unreachable")

    async def listen(self, host: str, port: int) -> Listener:
        """Listen on a port. Raises OSError, with the address in its text, if the port is in use."""
        await trio.lowlevel.checkpoint()
        if self._process.is_dead:
            raise ProcessDead
        here = self._process.machine.host
        if port == 0:
            port = 20_000
            while (here, port) in self._network.listeners:
                port += 1
        if (here, port) in self._network.listeners or host not in (here, "0.0.0.0", "127.0.0.1", ""):
            raise OSError(errno.EADDRINUSE, f"cannot listen on {host}:{port}: Address already in use")
        listener = SimListener(self._process, self._network, (here, port))
        self._network.listeners[here, port] = listener
        return listener
