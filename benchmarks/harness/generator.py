"""A lightweight load generator that sends preformatted frames of the remoting protocol.

Each run prints one JSON object with the throughput, the CPU usage of the given server processes, and the generator's
own CPU usage.

    python -m benchmarks.harness.generator sends   --address 127.0.0.1:10911 --topic t --queues 8 --pids 1,2,3
    python -m benchmarks.harness.generator batches ...      32 messages per frame
    python -m benchmarks.harness.generator latency ...      one message in flight
    python -m benchmarks.harness.generator pull    ...      32 messages per request, rereading the topic
    python -m benchmarks.harness.generator ceiling          sends to a stub server

Three techniques keep the generator's CPU usage low:

- Each connection has a ring buffer of complete frames of equal length, and sends a slice of it with one ``send``. Only
  eight digits of each UNIQ_KEY are patched, which makes every key in a run unique. With ``--credentials``, the
  signature is patched too. The signatures are computed before the load starts.
- Responses are skipped by their length field. One substring count over the received bytes shows whether all have code
  0; they are parsed only if some do not.
- The loop sleeps for 200 us after each pass over its sockets, so that responses accumulate. With 1,024 messages in
  flight this does not stall the broker, and it halves the generator's CPU usage.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import select
import socket
import statistics
import struct
import sys
import threading
import time
import tomllib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import MappingProxyType

from attrs import asdict, define, evolve, field, frozen

from benchmarks.harness import kernel, wire
from benchmarks.harness.puller import PulledQueue, Puller
from benchmarks.harness.ring import Ring
from benchmarks.harness.stock_sends import stock_sends
from benchmarks.harness.tls import BufferedTls

BATCH_MESSAGES = 32
BATCH_FRAMES = 32
PULL_MESSAGES = 32
REST_S = 0.0002
_RECEIVE_BYTES = 1 << 20
_LENGTH = struct.Struct(">I")


@frozen
class LoadResult:
    """Throughput and CPU usage over one measurement interval."""

    messages: int
    seconds: float
    per_second: float
    errors: dict[str, int]
    generator_cpu: float
    """CPU usage of the generator, in cores."""
    broker_cpu: float
    """Total CPU usage of the given server processes, in cores."""
    broker_us_per_message: float
    late_signatures: int = 0
    """The number of signatures that the generator had to compute while it was sending."""


@frozen
class Security:
    """The keys that sign the load, and the path of the CA certificate that turns TLS on. Both are optional."""

    keys: wire.Keys | None = None
    ca: str | None = None

    def wrap(self, connection: socket.socket, address: str) -> socket.socket | BufferedTls:
        """Start TLS on a new connection to `address` if there is a CA, and otherwise return the connection."""
        return connection if self.ca is None else BufferedTls(connection, wire.parse_address(address)[0], self.ca)


_OPEN = Security()


@frozen
class LatencyResult:
    """Round-trip times of sends with one message in flight."""

    messages: int
    seconds: float
    p50_ms: float
    p99_ms: float
    mean_ms: float
    errors: dict[str, int]
    generator_cpu: float


class _Responses:
    """Counts the responses on one connection and tallies their error codes."""

    def __init__(self) -> None:
        self._buffer = bytearray(_RECEIVE_BYTES)
        self._view = memoryview(self._buffer)
        self._fill = 0
        self.errors: Counter[str] = Counter()

    def receive(self, source: socket.socket | BufferedTls) -> int:
        """Read from the socket once and return the number of complete responses.

        :raises BlockingIOError: no data is available
        :raises wire.WireError: the connection was closed
        """
        got = source.recv_into(self._view[self._fill :])
        if not got:
            raise wire.WireError("the broker closed the connection")
        end = self._fill + got
        buffer = self._buffer
        unpack = _LENGTH.unpack_from
        at = 0
        count = 0
        while end - at >= 4:
            following = at + 4 + unpack(buffer, at)[0]
            if following > end:
                break
            at = following
            count += 1
        if buffer.count(b'"code":0,', 0, at) != count:
            self._count_errors(at)
        self._fill = end - at
        if self._fill and at:
            buffer[: self._fill] = buffer[at:end]
        return count

    def _count_errors(self, end: int) -> None:
        at = 0
        while at < end:
            following = at + 4 + _LENGTH.unpack_from(self._buffer, at)[0]
            _, response = wire.decode_response(self._view[at + 4 : following])
            if response.code != wire.SUCCESS:
                self.errors[f"{response.code} {response.remark[:60]}"] += 1
            at = following


def _connect(address: str) -> socket.socket:
    connection = wire.connect(address, 5.0)
    # Let the kernel enforce the timeout. With its own timeout, Python would poll before each call.
    connection.settimeout(None)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", int(wire.SILENCE_LIMIT_S), 0))
    return connection


@define
class _Sender:
    connection: socket.socket | BufferedTls
    ring: Ring
    window: int
    responses: _Responses = field(factory=_Responses)
    in_flight: int = 0
    unsent: tuple[int, int] = (0, 0)

    def fill(self) -> bool:
        """Send frames until the window is full. Return False if the socket buffer filled up first."""
        while True:
            begin, end = self.unsent
            if begin == end:
                free = self.window - self.in_flight
                if free <= 0:
                    return True
                begin, end = self.ring.take(free)
                self.in_flight += (end - begin) // self.ring.length
            try:
                begin += self.connection.send(self.ring.view[begin:end])
            except BlockingIOError:
                self.unsent = (begin, end)
                return False
            self.unsent = (begin, end)

    def collect(self) -> int:
        try:
            count = self.responses.receive(self.connection)
        except BlockingIOError:
            return 0
        self.in_flight -= count
        return count


def _sign_ahead(rings: Sequence[Ring], seconds: float) -> None:
    """Compute signatures for `seconds`. They last for a load of that length unless sending is faster than signing."""
    end = time.process_time() + seconds
    while time.process_time() < end:
        for ring in rings:
            ring.sign_ahead()


class Meter:
    """Measures elapsed time and the CPU usage of this process and the servers, from `begin` to `read`."""

    def __init__(self, pids: list[int]) -> None:
        self._pids = pids
        self.begin()

    def begin(self) -> None:
        self._own = time.process_time()
        self._servers = kernel.cpu_seconds(self._pids)
        self._wall = time.perf_counter()

    def read(self, messages: int, errors: Mapping[str, int] = MappingProxyType({})) -> LoadResult:
        seconds = time.perf_counter() - self._wall
        servers = kernel.cpu_seconds(self._pids) - self._servers
        return LoadResult(
            messages=messages,
            seconds=seconds,
            per_second=messages / seconds,
            errors=dict(errors),
            generator_cpu=(time.process_time() - self._own) / seconds,
            broker_cpu=servers / seconds,
            broker_us_per_message=servers / messages * 1e6 if messages else 0.0,
        )


def run_sends(
    address: str,
    topic: str,
    *,
    broker_name: str = "",
    queues: int = 8,
    connections: int = 4,
    window: int = 256,
    size: int = 1024,
    batch: int = 1,
    warm: float = 1.0,
    seconds: float = 8.0,
    rest: float = REST_S,
    pids: list[int] | None = None,
    topics: Sequence[str] = (),
    rate: float = math.inf,
    security: Security = _OPEN,
    prefault: Callable[[], None] | None = None,
    client: str | None = None,
) -> LoadResult:
    """Measure send throughput with ``window`` frames in flight on each connection.

    :param topics: if given, spread messages evenly over all queues of these topics and ignore ``topic``
    :param window: frames in flight, each with ``batch`` messages
    :param size: body size in bytes
    :param warm: warm-up time in seconds
    :param seconds: length of the measurement interval
    :param rest: seconds to sleep after each pass over the sockets
    :param rate: limit on the average number of frames per second
    :param prefault: if given, called right before the load to prefault the page cache
    :param client: if given, send the recorded frames of this stock client
    :raises wire.WireError: a connection was closed
    """
    new_ring = partial(Ring, broker_name=broker_name, queues=queues, size=size, batch=batch, keys=security.keys)
    rings = []
    for number in range(connections):
        own = topics[number::connections] or (topic,)
        rings.append(new_ring(topics=own, connection=number, frames=max(window * 2, len(own) * queues), client=client))
    if security.keys is not None:
        _sign_ahead(rings, warm + seconds)
    if prefault is not None:
        prefault()
    with contextlib.ExitStack() as opened:
        senders = {}
        for ring in rings:
            connection = opened.enter_context(_connect(address))
            senders[connection.fileno()] = _Sender(security.wrap(connection, address), ring, window)
            connection.setblocking(False)
        poll = opened.enter_context(select.epoll())
        for descriptor, sender in senders.items():
            poll.register(descriptor, select.EPOLLIN if sender.fill() else select.EPOLLIN | select.EPOLLOUT)
        meter = Meter(pids or [])
        completed = 0
        measuring = False
        phase_end = time.perf_counter() + warm
        last_response = time.perf_counter()
        while True:
            now = time.perf_counter()
            if now >= phase_end:
                if measuring:
                    break
                measuring = True
                completed = 0
                for sender in senders.values():
                    sender.responses.errors.clear()
                meter.begin()
                phase_end = now + seconds
            for descriptor, _ in poll.poll(0.05):
                sender = senders[descriptor]
                count = sender.collect()
                if count:
                    completed += count
                    last_response = now
                everything_sent = sender.fill()
                poll.modify(descriptor, select.EPOLLIN if everything_sent else select.EPOLLIN | select.EPOLLOUT)
            if now - last_response > wire.SILENCE_LIMIT_S:
                raise wire.WireError(f"{address} has not responded for {wire.SILENCE_LIMIT_S:.0f} s")
            ahead = completed / rate - (now - phase_end + (seconds if measuring else warm))
            if rest or ahead > 0:
                time.sleep(max(rest, ahead))
        errors = sum((sender.responses.errors for sender in senders.values()), Counter[str]())
        result = meter.read((completed - errors.total()) * batch, errors)
        return evolve(result, late_signatures=sum(ring.late_signatures for ring in rings))


def run_latency(
    address: str,
    topic: str,
    *,
    broker_name: str = "",
    queues: int = 8,
    size: int = 1024,
    warm: float = 1.0,
    seconds: float = 4.0,
    security: Security = _OPEN,
    client: str | None = None,
) -> LatencyResult:
    """Measure send latency with one message in flight on one connection.

    :raises wire.WireError: the connection was closed
    """
    ring = Ring(
        topics=(topic,),
        broker_name=broker_name,
        queues=queues,
        size=size,
        connection=99,
        frames=64,
        batch=1,
        keys=security.keys,
        client=client,
    )
    if security.keys is not None:
        _sign_ahead([ring], (warm + seconds) / 10)  # a round trip takes many times as long as a signature
    responses = _Responses()
    times: list[float] = []
    measuring = False
    with _connect(address) as plain:
        connection = security.wrap(plain, address)
        begin = time.perf_counter()
        own = time.process_time()
        while True:
            sent = time.perf_counter()
            if not measuring and sent - begin > warm:
                measuring, begin, own = True, sent, time.process_time()
                responses.errors.clear()
                times = []
            elif measuring and sent - begin > seconds:
                break
            first, last = ring.take(1)
            connection.sendall(ring.view[first:last])
            while not responses.receive(connection):
                pass
            times.append(time.perf_counter() - sent)
        wall = time.perf_counter() - begin
    times.sort()
    return LatencyResult(
        messages=len(times),
        seconds=wall,
        p50_ms=times[len(times) // 2] * 1e3,
        p99_ms=times[len(times) * 99 // 100] * 1e3,
        mean_ms=statistics.fmean(times) * 1e3,
        errors=dict(responses.errors),
        generator_cpu=(time.process_time() - own) / wall,
    )


def run_pull(
    address: str,
    topic: str,
    *,
    queues: int = 8,
    connections: int = 4,
    warm: float = 1.0,
    seconds: float = 8.0,
    pids: list[int] | None = None,
    security: Security = _OPEN,
) -> LoadResult:
    """Measure pull throughput by rereading the topic, with one request for 32 messages in flight per queue.

    :raises wire.WireError: a connection was closed, or the topic is empty
    :raises wire.Rejected: the broker rejected the query for a queue's offsets
    """
    found = []
    with wire.Connection(address, keys=security.keys) as admin:
        for queue_id in range(queues):
            first, end = wire.queue_bounds(admin, topic, queue_id)
            if end > first:
                found.append(PulledQueue(queue_id, first, end, first))
    if not found:
        raise wire.WireError(f"topic {topic} is empty")
    with contextlib.ExitStack() as opened:
        poll = opened.enter_context(select.epoll())
        pullers = {}
        for number in range(min(connections, len(found))):
            connection = opened.enter_context(_connect(address))
            stream = security.wrap(connection, address)
            puller = Puller(stream, topic, found[number::connections], PULL_MESSAGES, security.keys)
            pullers[connection.fileno()] = puller
            poll.register(connection, select.EPOLLIN)
        for puller in pullers.values():
            puller.start()
        meter = Meter(pids or [])
        messages = 0
        measuring = False
        phase_end = time.perf_counter() + warm
        last_response = time.perf_counter()
        while True:
            now = time.perf_counter()
            if now >= phase_end:
                if measuring:
                    break
                measuring = True
                messages = 0
                meter.begin()
                phase_end = now + seconds
            for descriptor, _ in poll.poll(0.05):
                count = pullers[descriptor].collect()
                if count:
                    messages += count
                    last_response = now
            if now - last_response > wire.SILENCE_LIMIT_S:
                raise wire.WireError(f"{address} has not responded for {wire.SILENCE_LIMIT_S:.0f} s")
        errors: Counter[str] = Counter()
        for puller in pullers.values():
            errors += puller.errors
        return meter.read(messages, errors)


def _respond_immediately(connection: socket.socket) -> None:
    """Respond to every frame with the same canned bytes, without parsing the request."""
    canned = wire.encode_request(
        0, 1, {"queueId": "0", "queueOffset": "1", "msgId": "7F00000100002A9F0000000000000000", "TRACE_ON": "true"}
    )
    buffer = bytearray(_RECEIVE_BYTES)
    view = memoryview(buffer)
    fill = 0
    while True:
        try:
            got = connection.recv_into(view[fill:])
        except OSError:
            return
        if not got:
            return
        end = fill + got
        at = count = 0
        while end - at >= 4:
            following = at + 4 + _LENGTH.unpack_from(buffer, at)[0]
            if following > end:
                break
            at = following
            count += 1
        fill = end - at
        if fill and at:
            buffer[:fill] = buffer[at:end]
        try:
            connection.sendall(canned * count)
        except OSError:
            return


def run_ceiling(seconds: float, batch: int, window: int, rest: float) -> LoadResult:
    """Measure the generator's maximum throughput against a stub server that responds immediately."""
    listener = socket.create_server(("127.0.0.1", 0))
    child = os.fork()
    if child == 0:
        while True:
            accepted, _ = listener.accept()
            threading.Thread(target=_respond_immediately, args=(accepted,), daemon=True).start()
    port = listener.getsockname()[1]
    listener.close()
    try:
        return run_sends(
            f"127.0.0.1:{port}", "ceiling", seconds=seconds, batch=batch, window=window, rest=rest, pids=[child]
        )
    finally:
        os.kill(child, 9)
        os.waitpid(child, 0)


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Generate load from preformatted frames of the remoting protocol")
    parser.add_argument("mode", choices=["sends", "batches", "latency", "pull", "ceiling"])
    parser.add_argument("--address", default="127.0.0.1:10911")
    parser.add_argument("--broker-name", default="broker-a")
    parser.add_argument("--topic", default="bench")
    parser.add_argument("--queues", type=int, default=8)
    parser.add_argument("--connections", type=int, default=4)
    parser.add_argument("--window", type=int, default=None, help="frames in flight on each connection")
    parser.add_argument("--size", type=int, default=1024)
    parser.add_argument("--warm", type=float, default=1.0)
    parser.add_argument("--seconds", type=float, default=8.0)
    parser.add_argument("--rest-us", type=float, default=REST_S * 1e6)
    parser.add_argument("--rate", type=float, default=math.inf, help="maximum frames per second")
    parser.add_argument("--pids", default="")
    parser.add_argument("--batched", action="store_true", help="send 32 messages per frame, for the ceiling mode")
    parser.add_argument("--credentials", type=Path, help="sign with the access_key and secret_key of this TOML file")
    parser.add_argument("--client", choices=list(stock_sends()), help="send this stock client's recorded frames")
    parser.add_argument("--ca", help="connect with TLS, and trust this CA certificate")
    options = parser.parse_args()
    if options.client and (options.credentials or options.mode not in ("sends", "latency")):
        parser.error("--client works only with the modes sends and latency, and without --credentials")
    return options


def main() -> None:
    """Run one measurement and print its result as JSON."""
    options = _parse_arguments()
    stored = tomllib.loads(options.credentials.read_text()) if options.credentials else None
    security = Security(None if stored is None else wire.Keys(stored["access_key"], stored["secret_key"]), options.ca)
    pids = [int(pid) for pid in options.pids.split(",") if pid]
    batch = BATCH_MESSAGES if options.mode == "batches" or options.batched else 1
    window = options.window if options.window is not None else (256 if batch == 1 else BATCH_FRAMES)
    result: LoadResult | LatencyResult
    try:
        match options.mode:
            case "latency":
                result = run_latency(
                    options.address,
                    options.topic,
                    broker_name=options.broker_name,
                    queues=options.queues,
                    size=options.size,
                    warm=options.warm,
                    seconds=options.seconds,
                    security=security,
                    client=options.client,
                )
            case "pull":
                result = run_pull(
                    options.address,
                    options.topic,
                    queues=options.queues,
                    connections=options.connections,
                    warm=options.warm,
                    seconds=options.seconds,
                    pids=pids,
                    security=security,
                )
            case "ceiling":
                result = run_ceiling(options.seconds, batch, window, options.rest_us / 1e6)
            case _:
                result = run_sends(
                    options.address,
                    options.topic,
                    broker_name=options.broker_name,
                    queues=options.queues,
                    connections=options.connections,
                    window=window,
                    size=options.size,
                    batch=batch,
                    warm=options.warm,
                    seconds=options.seconds,
                    rest=options.rest_us / 1e6,
                    rate=options.rate,
                    pids=pids,
                    security=security,
                    client=options.client,
                )
    except (wire.WireError, wire.Rejected, OSError) as error:
        print(str(error), file=sys.stderr)
        sys.exit(1)
    print(json.dumps(asdict(result)))


if __name__ == "__main__":
    main()
