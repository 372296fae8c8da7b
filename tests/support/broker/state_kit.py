"""What the tests of the broker's tables share: a clock they move, states over groups in memory, frames to send."""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import trio
import trio.lowlevel
from attrs import define
from msgspec import structs

from broker.access.service import AccessService
from broker.config import BrokerConfig
from broker.consume.subscribers import Subscribers
from broker.counters import SendCounters
from broker.jobs import Jobs
from broker.loop import NodeLoop
from broker.produce.due_times import DueTimes
from broker.produce.pending_topics import ParkedSends
from broker.produce.quotas import Quotas
from broker.produce.retries import SendBackService
from broker.produce.service import SendService
from broker.remoting.send import SendProcessor
from broker.remoting.send_back import SendBackProcessor
from broker.service import Done, ignore_result
from broker.state.checkpoints import TABLES_VERSION, parts_of
from broker.state.machine import BrokerState
from broker.stats import BrokerStats
from broker.storage.records import decode_record
from dledger.config import GroupConfig
from quorate.access.audit import AuditLog
from quorate.access.config import AccessMode
from quorate.access.control import AccessControl
from quorate.remoting.codes import RequestCode
from quorate.remoting.command import Command, encode_request
from quorate.remoting.fast_headers import SendHeader
from quorate.remoting.frames import Frame, FrameReader, decode_frame
from quorate.runtime.env import Env
from quorate.runtime.files import RealFiles
from tests.support.broker.memory import MemoryConnection, MemoryGroup

START_MS = 1_700_000_000_000


class ManualClock:
    """Wall and monotonic time that move only when the test advances them."""

    def __init__(self) -> None:
        self.now_ms = START_MS
        self._sleepers = trio.lowlevel.ParkingLot()

    def wall_ms(self) -> int:
        return self.now_ms

    def monotonic(self) -> float:
        return self.now_ms / 1000

    def advance(self, ms: int) -> None:
        self.now_ms += ms
        self._sleepers.unpark_all()

    async def sleep(self, seconds: float) -> None:
        await self.sleep_until(self.monotonic() + seconds)

    async def sleep_until(self, deadline: float) -> None:
        while self.monotonic() < deadline:
            await self._sleepers.park()
        await trio.lowlevel.checkpoint()

    def move_on_at(self, deadline: float) -> AbstractContextManager[trio.CancelScope]:
        return trio.move_on_after(max(0.0, deadline - self.monotonic()) / 1000)

    def move_on_after(self, seconds: float) -> AbstractContextManager[trio.CancelScope]:
        """Time out after a thousandth of `seconds`, and at least 0.1 ms, since this clock stands still in a wait."""
        return trio.move_on_after(max(seconds, 0.1) / 1000)

    def fail_after(self, seconds: float) -> AbstractContextManager[trio.CancelScope]:
        return trio.fail_after(seconds)


@define
class FixedIds:
    host: str = "test"
    pid: int = 77
    boot_id: str = "boot"
    memory_bytes: int = 1 << 34

    def salt(self, nbytes: int) -> bytes:
        return bytes(range(nbytes))


class Log:
    """A logger that keeps its lines."""

    def __init__(self) -> None:
        self.lines: list[tuple[str, dict[str, Any]]] = []

    def _add(self, event: str, **fields: Any) -> None:
        self.lines.append((event, fields))

    debug = info = warning = error = exception = _add


async def _inline(function: Callable[..., Any], *args: Any) -> Any:
    await trio.lowlevel.checkpoint()
    return function(*args)


def make_env(clock: ManualClock) -> Env:
    return Env(
        clock=clock,
        rng=lambda name: random.Random(name),
        ids=FixedIds(),  # type: ignore[arg-type]
        files=RealFiles(),
        net=None,  # type: ignore[arg-type]
        run_in_thread=_inline,
    )


def make_config(folder: str, **changes: Any) -> BrokerConfig:
    values: dict[str, Any] = {
        "cluster": "DefaultCluster",
        "broker_name": "broker-a",
        "node_id": "n0",
        "broker_id": 0,
        "listen": ("127.0.0.1", 0),
        "advertised": ("10.0.0.1", 10911),
        "namesrv": (),
        "group": GroupConfig(
            cluster="DefaultCluster",
            group="broker-a",
            node_id="n0",
            peers={"n0": ("127.0.0.1", 1)},
            data_dir=f"{folder}/raft",
        ),
        "data_dir": folder,
    }
    return BrokerConfig(**{**values, **changes})


@define
class Node:
    """A state, its group, its send processor and one client connection."""

    state: BrokerState
    loop: NodeLoop
    due_times: DueTimes
    group: MemoryGroup
    send: SendProcessor
    clock: ManualClock
    log: Log
    conn: MemoryConnection
    opaque: int = 0

    def request(self, code: int, ext: dict[str, str], body: bytes = b"", **options: Any) -> int:
        """Hand a request to the send processor; returns its opaque."""
        self.opaque += 1
        self.send.handle_send(frame_of(code, self.opaque, ext, body, **options), self.conn)
        return self.opaque

    def put(
        self,
        topic: str,
        body: bytes = b"hello",
        properties: str = "",
        *,
        code: int = RequestCode.SEND_MESSAGE_V2,
        **fields: Any,
    ) -> int:
        options = {name: fields.pop(name) for name in ("oneway", "version") if name in fields}
        return self.request(code, send_fields(topic, properties, **fields), body, **options)

    def answers(self) -> dict[int, Command]:
        """Answers written since the last look, by opaque."""
        data = self.conn.take()
        return {command.opaque: command for command in map(decode_frame, FrameReader().parse(data))}

    def send_now(self, topic: str, body: bytes = b"hello", properties: str = "", **fields: Any) -> Command:
        """Send, commit everything, and return the answer."""
        opaque = self.put(topic, body, properties, **fields)
        self.settle()
        return self.answers()[opaque]

    def settle(self) -> None:
        """Commit until nothing is left, what was parked included."""
        for _ in range(4):
            self.group.commit()


def frame_of(code: int, opaque: int, ext: dict[str, str], body: bytes = b"", **options: Any) -> Frame:
    (frame,) = FrameReader().parse(encode_request(code, opaque, ext, body, **options))
    return frame


LONG_NAMES = dict(zip("abcdefghijklmn", (field.encode_name for field in structs.fields(SendHeader)), strict=False))
"""The long name of each one-letter field of a send."""


def send_fields(
    topic: str,
    properties: str = "",
    *,
    queue_id: int = 0,
    template: str = "TBW102",
    template_queues: int = 4,
    sys_flag: int = 0,
    reconsume: int = 0,
    max_reconsume: int | None = None,
    batch: bool = False,
    flag: int = 0,
) -> dict[str, str]:
    fields = {
        "a": "PG_demo",
        "b": topic,
        "c": template,
        "d": str(template_queues),
        "e": str(queue_id),
        "f": str(sys_flag),
        "g": str(START_MS - 5),
        "h": str(flag),
        "i": properties,
        "j": str(reconsume),
        "k": "false",
        "m": "true" if batch else "false",
    }
    if max_reconsume is not None:
        fields["l"] = str(max_reconsume)
    return fields


def open_node(config: BrokerConfig, clock: ManualClock, *, leading: bool = False) -> Node:
    """A node whose state has not been restored yet."""
    env, log = make_env(clock), Log()
    loop = NodeLoop(env.clock, log)
    state = BrokerState(env, config, log, loop, lambda state: MemoryGroup(state, leading=leading))
    due_times = DueTimes(state, loop)
    send = SendProcessor(state, loop, SendService(state, loop, due_times, SendCounters(clock.monotonic)))
    return Node(state, loop, due_times, state.raft, send, clock, log, MemoryConnection())


def make_node(folder: str | Path, *, leading: bool = True, clock: ManualClock | None = None, **changes: Any) -> Node:
    """A node with empty tables."""
    node = open_node(make_config(str(folder), **changes), clock or ManualClock(), leading=leading)
    assert node.state.restore(None) == 0
    if leading:
        node.group.lead(term=1)
    return node


def send_backs_of(node: Node) -> SendBackProcessor:
    """A handler of send-backs for a node without connected consumers."""
    state = node.state
    clients: Any = SimpleNamespace(consumer_group=lambda _name: None)
    jobs = Jobs(node.loop)
    access = AccessService(AccessControl(AccessMode.OFF, AuditLog(state.env.clock, state.log)), state)
    stats = BrokerStats("DefaultCluster", START_MS)
    service = SendBackService(
        state,
        node.due_times,
        clients,
        Subscribers(state, clients),
        stats,
        jobs,
        access,
        ParkedSends(state, Mock(), None),
        node.loop.turns,
        Quotas(state.env.clock.monotonic),
    )
    return SendBackProcessor(state, node.loop, service)


def log_offset(state: BrokerState, group: str, offset: int, done: Done = ignore_result) -> None:
    """Log the group's offset in queue 0 of topic T."""
    state.offsets.update(group, "T", 0, offset)
    state.proposer.log_offsets(done)


def copy_entries(source: MemoryGroup, target: MemoryGroup) -> None:
    """Replicate every entry the target lacks."""
    source.seal()
    for entry in source.entries[len(target.entries) :]:
        target.receive(entry)


def known_keys(state: BrokerState) -> dict[int, int]:
    """The dedup window: keys and where their messages are. Of several with one key, the newest."""
    return {**dict(state.dedup.previous.rows()), **dict(state.dedup.current.rows())}


def young_dedup_positions(state: BrokerState) -> list[int]:
    """Messages that can still be the original of a duplicate: a send that was cut may have displaced one that is too
    old anyway, and under which of its keys a message stands depends on when the generations rotated."""
    found: list[int] = []
    # A follower has not seen what was cut at the leader.
    now = max(state.env.clock.wall_ms(), state.staging.last_store_ms)
    for position in set(known_keys(state).values()):
        data = state.reader.read_message(position)
        if data is None or now - decode_record(data).store_timestamp <= state.dedup.window_ms:
            found.append(position)
    return sorted(found)


def tables_of(state: BrokerState) -> dict[str, Any]:
    """Everything two replicas must agree on."""
    units = {
        (queue.topic, queue.queue_id): state.queues.units(queue.topic, queue.queue_id, queue.min_offset, 1 << 20)
        for queue in state.queues
    }
    pending = {
        (queue.topic, queue.queue_id): queue.next_offset
        for queues in state.queues.pending.values()
        for queue in queues.values()
        if queue.next_offset
    }
    index = state.index.snapshot()
    return {
        **state.tables.snapshot(),
        "bounds": [[each.topic, each.queue_id, each.min_offset, each.max_offset] for each in state.queues],
        "units": units,
        "pending": pending,
        "dedup": young_dedup_positions(state),
        "index": [index["hashes"], index["positions"], index["seconds"]],
        "applied": state.applied_index,
    }


def encode_checkpoint(tables: dict[str, Any]) -> bytes:
    return b"".join(parts_of({"version": TABLES_VERSION, **tables}))
