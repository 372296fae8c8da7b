"""Loads in which a message takes several steps: delayed sends, transactions, and POP with acks.

    python -m benchmarks.harness.flows delayed transactions pop follower    starts a cluster of its own
    python -m benchmarks.harness.flows pop --address 127.0.0.1:10911 --pids 1,2,3

Each load handles a fixed number of messages, with the requests of a Java 5.3.3 client. Its measurement ends when the
last step of the last message is complete, so work that the brokers defer is included. The command prints the brokers'
CPU time per message next to that of plain sends.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import select
import socket
import struct
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence

import msgspec
from attrs import frozen

from benchmarks.harness import wire
from benchmarks.harness.clusters import QuorateCluster
from benchmarks.harness.generator import REST_S, LoadResult, Meter
from benchmarks.harness.ring import Ring

QUEUES = 8
CONNECTIONS = 4
WINDOW = 256
DELAY_MS = 1_000
_POP_MESSAGES = 32
_POPS_IN_FLIGHT = 2
_INVISIBLE_MS = 60_000
_GROUP = "quorate_bench"
_PREPARED, _COMMIT = 4, 8
_ONEWAY = 2
_PREFIX = struct.Struct(">II")


@frozen
class Target:
    """The broker that receives a load, the topic to use, and the processes whose CPU time is measured."""

    address: str
    topic: str
    pids: list[int]
    broker_name: str = "broker-a"
    keys: wire.Keys | None = None
    """The keys that sign the load."""
    admin: wire.Keys | None = None


class _Header(msgspec.Struct):
    code: int
    opaque: int = 0
    ext: dict[str, str] = msgspec.field(name="extFields", default_factory=dict)
    remark: str | None = None


_decode = msgspec.json.Decoder(_Header).decode


class _Template:
    """A request without a body, whose `fields` are format strings such as `%(name)s`, which `frame` fills."""

    def __init__(self, code: int, fields: dict[str, str], keys: wire.Keys | None, flag: int = 0) -> None:
        self._keys = keys
        if keys is not None:
            self._signed_text = keys.signed_text(fields).decode()
            fields = {"AccessKey": keys.access_key, **fields, "Signature": "%(signature)s"}
        header = wire.encode_request(code, 0, fields)[_PREFIX.size :].decode()
        self._header = header.replace('"opaque":0', '"opaque":%(opaque)d').replace('"flag":0', f'"flag":{flag}')

    def frame(self, **values: object) -> bytes:
        if self._keys is not None:
            values["signature"] = self._keys.signature((self._signed_text % values).encode()).decode()
        header = (self._header % values).encode()
        return _PREFIX.pack(4 + len(header), len(header)) + header


class _Client(ABC):
    """One connection of a load. It appends its requests to `unsent`, and has `left` messages still to finish."""

    def __init__(self, messages: int) -> None:
        self.left = messages
        self.unsent = bytearray()
        self.errors: Counter[str] = Counter()
        self._received = bytearray()

    @abstractmethod
    def fill(self) -> None:
        """Queue requests until the window is full."""

    @abstractmethod
    def handle(self, header: _Header) -> None:
        """Process one response."""

    def feed(self, data: bytes) -> None:
        received = self._received
        received += data
        at = 0
        while len(received) - at >= _PREFIX.size:
            length, header_length = _PREFIX.unpack_from(received, at)
            if at + 4 + length > len(received):
                break
            self.handle(_decode(received[at + _PREFIX.size : at + _PREFIX.size + header_length]))
            at += 4 + length
        del received[:at]

    def is_success(self, header: _Header) -> bool:
        """Return whether a response reports success, and count it as an error otherwise."""
        if header.code != wire.SUCCESS:
            self.errors[f"{header.code} {(header.remark or '')[:60]}"] += 1
        return header.code == wire.SUCCESS


class _Producer(_Client):
    """Sends messages with additional properties. It commits each one after its response if it is a half message."""

    def __init__(self, target: Target, number: int, messages: int, properties: str = "", sys_flag: int = 0) -> None:
        super().__init__(messages)
        self._ring = Ring(
            topics=[target.topic],
            broker_name=target.broker_name,
            queues=QUEUES,
            size=1024,
            connection=number,
            frames=2 * WINDOW,
            batch=1,
            keys=target.keys,
            properties=properties,
            sys_flag=sys_flag,
        )
        self._in_flight = 0
        self._commits = sys_flag == _PREPARED
        fields = {"producerGroup": _GROUP, "tranStateTableOffset": "%(offset)s", "commitLogOffset": "%(position)d"}
        fields |= {"commitOrRollback": str(_COMMIT), "fromTransactionCheck": "false", "msgId": "%(key)s"}
        fields |= {"transactionId": "%(key)s", "topic": target.topic, "bname": target.broker_name}
        self._end = _Template(wire.END_TRANSACTION, fields, target.keys, _ONEWAY)

    def fill(self) -> None:
        while (free := min(WINDOW, self.left) - self._in_flight) > 0:
            begin, end = self._ring.take(free)
            self.unsent += self._ring.view[begin:end]
            self._in_flight += (end - begin) // self._ring.length

    def handle(self, header: _Header) -> None:
        self._in_flight -= 1
        self.left -= 1
        if self.is_success(header) and self._commits:
            ext = header.ext
            key, position = ext["transactionId"], int(ext["msgId"][-16:], 16)
            self.unsent += self._end.frame(offset=ext["queueOffset"], position=position, key=key, opaque=0)


class _Popper(_Client):
    """Pops from all queues, and acknowledges each message with a request of its own."""

    def __init__(self, target: Target, group: str, messages: int) -> None:
        super().__init__(messages)
        names = {"consumerGroup": group, "topic": target.topic, "bname": target.broker_name}
        pop = {"queueId": "-1", "maxMsgNums": "%(count)d", "invisibleTime": str(_INVISIBLE_MS), "pollTime": "15000"}
        pop |= {"bornTime": "%(now_ms)d", "initMode": "0", "expType": "TAG", "exp": "*", "order": "false"}
        self._pop = _Template(wire.POP_MESSAGE, names | pop, target.keys)
        ack = {"queueId": "%(queue)s", "extraInfo": "%(info)s %(offset)s", "offset": "%(offset)s"}
        self._ack = _Template(wire.ACK_MESSAGE, names | ack, target.keys)
        self._broker_name = target.broker_name
        self._asked: dict[int, int] = {}
        """The number of messages that each pop in flight asks for, by request id."""
        self._acks = 0
        self._opaque = 0

    def fill(self) -> None:
        while len(self._asked) < _POPS_IN_FLIGHT:
            claimed = self._acks + sum(self._asked.values())
            count = min(_POP_MESSAGES, self.left - claimed)
            if count <= 0 or claimed + count > WINDOW:
                return
            self._opaque += 1
            self._asked[self._opaque] = count
            self.unsent += self._pop.frame(count=count, now_ms=time.time() * 1000, opaque=self._opaque)

    def handle(self, header: _Header) -> None:
        if self._asked.pop(header.opaque, None) is None:
            self._acks -= 1
            self.left -= 1
            self.is_success(header)
            return
        if header.code != wire.SUCCESS:
            raise wire.WireError(f"a pop failed with code {header.code}: {header.remark}")
        ext = header.ext
        for start, offsets in zip(ext["startOffsetInfo"].split(";"), ext["msgOffsetInfo"].split(";"), strict=True):
            kind, queue, first = start.split()
            info = f"{first} {ext['popTime']} {_INVISIBLE_MS} {ext['reviveQid']} {kind} {self._broker_name} {queue}"
            for offset in offsets.split()[2].split(","):
                self._acks += 1
                self._opaque += 1
                self.unsent += self._ack.frame(queue=queue, info=info, offset=offset, opaque=self._opaque)


def _exchange(connections: dict[socket.socket, _Client]) -> None:
    """Send requests and process responses until every client has finished. Raises WireError."""
    while any(client.left or client.unsent for client in connections.values()):
        for connection, client in connections.items():
            client.fill()
            if client.unsent:
                with contextlib.suppress(BlockingIOError):
                    del client.unsent[: connection.send(client.unsent)]
        time.sleep(REST_S)
        reading = [connection for connection, client in connections.items() if client.left]
        writing = [connection for connection, client in connections.items() if client.unsent]
        if not reading and not writing:
            return
        readable, writable, _ = select.select(reading, writing, [], wire.SILENCE_LIMIT_S)
        if not readable and not writable:
            raise wire.WireError(f"the broker has not responded for {wire.SILENCE_LIMIT_S:.0f} s")
        for connection in readable:
            if not (data := connection.recv(1 << 18)):
                raise wire.WireError("the broker closed the connection")
            connections[connection].feed(data)


def _measure(target: Target, clients: Sequence[_Client], *, visible_after_s: float | None = None) -> LoadResult:
    """Run the clients to their end.

    :param visible_after_s: if given, wait this long, and then until consumers can see every accepted message
    """
    messages = sum(client.left for client in clients)
    with contextlib.ExitStack() as opened:
        admin = opened.enter_context(wire.Connection(target.address, keys=target.admin))
        connections = {opened.enter_context(wire.connect(target.address, 5.0)): client for client in clients}
        for connection in connections:
            connection.setblocking(False)
        before = _visible(admin, target.topic)
        meter = Meter(target.pids)
        _exchange(connections)
        errors = sum((client.errors for client in clients), Counter[str]())
        messages -= errors.total()
        if visible_after_s is not None:
            time.sleep(visible_after_s)
            wanted = before + messages
            wire.wait_until(lambda: _visible(admin, target.topic) >= wanted or None, 60.0, "delivery", pause=0.1)
        return meter.read(messages, errors)


def _visible(admin: wire.Connection, topic: str) -> int:
    """Return the number of messages that the topic's queues have received."""
    responses = (admin.request(wire.GET_MAX_OFFSET, {"topic": topic, "queueId": str(k)}) for k in range(QUEUES))
    return sum(int(response.ext["offset"]) for response in responses)


def _producers(target: Target, messages: int, properties: str = "", sys_flag: int = 0) -> list[_Producer]:
    return [_Producer(target, k, messages // CONNECTIONS, properties, sys_flag) for k in range(CONNECTIONS)]


def run_plain(target: Target, messages: int) -> LoadResult:
    """Measure ordinary sends, which are the baseline of the other loads."""
    return _measure(target, _producers(target, messages))


def run_delayed(target: Target, messages: int) -> LoadResult:
    """Measure sends with a delay of `DELAY_MS`, until all of them have been delivered to their queues."""
    producers = _producers(target, messages, f"TIMER_DELAY_MS\x01{DELAY_MS}\x02")
    return _measure(target, producers, visible_after_s=DELAY_MS / 1000)


def run_levels(target: Target, messages: int) -> LoadResult:
    """Like `run_delayed`, but with the first delay level, which is 1 s."""
    return _measure(target, _producers(target, messages, "DELAY\x011\x02"), visible_after_s=1.0)


def run_transactions(target: Target, messages: int) -> LoadResult:
    """Measure half messages, each followed by a one-way commit, until all of them are in their queues."""
    producers = _producers(target, messages, f"TRAN_MSG\x01true\x02PGROUP\x01{_GROUP}\x02", _PREPARED)
    return _measure(target, producers, visible_after_s=0.0)


def run_pop(target: Target, messages: int) -> LoadResult:
    """Measure pops and acks of a new consumer group. The topic must hold at least `messages` messages."""
    group = f"{_GROUP}_{time.time_ns():x}"
    with wire.Connection(target.address, keys=target.admin) as admin:
        wire.create_group(admin, group)
    return _measure(target, [_Popper(target, group, messages // CONNECTIONS) for _ in range(CONNECTIONS)])


FLOWS: dict[str, Callable[[Target, int], LoadResult]] = {
    "delayed": run_delayed,
    "levels": run_levels,
    "transactions": run_transactions,
    "pop": run_pop,
    "follower": run_plain,
}


def main() -> None:
    """Run the chosen loads, each after plain sends, and print one line of JSON for each."""
    parser = argparse.ArgumentParser(description="Measure the brokers' CPU time per message, next to plain sends")
    parser.add_argument("modes", nargs="+", choices=list(FLOWS))
    parser.add_argument("--messages", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--address", help="the leader of a running cluster; without it, a cluster is started")
    parser.add_argument("--follower", help="with --address, a follower of that cluster")
    parser.add_argument("--pids", default="", help="with --address, the comma-separated process ids of the brokers")
    options = parser.parse_args()
    if options.address and "follower" in options.modes and not options.follower:
        parser.error("the follower mode needs --follower when --address is given")
    with QuorateCluster() as cluster:
        leader, follower, pids = options.address, options.follower, [int(pid) for pid in options.pids.split(",") if pid]
        if leader is None:
            cluster.start()
            leader, pids = cluster.wait_until_healthy().address, cluster.broker_pids
            follower = next(node.address for node in cluster.brokers if node.address != leader)
        wire.create_topic(leader, "flows", QUEUES)
        run_plain(Target(leader, "flows", pids), options.messages)
        for mode in options.modes * options.rounds:
            plain = run_plain(Target(leader, "flows", pids), options.messages)
            found = FLOWS[mode](Target(follower if mode == "follower" else leader, "flows", pids), options.messages)
            figures = {
                "us_per_message": found.broker_us_per_message,
                "plain_us": plain.broker_us_per_message,
                "cpu_ratio": found.broker_us_per_message / plain.broker_us_per_message if pids else None,
                "per_second": found.per_second,
                "rate_ratio": found.per_second / plain.per_second,
            }
            rounded = {name: value and round(value, 2) for name, value in figures.items()}
            print(json.dumps({"mode": mode, **rounded, "errors": found.errors}), flush=True)


if __name__ == "__main__":
    main()
