"""Measures a broker whose tables are full: `uv run --frozen python -m benchmarks.full_tables [--scale 1]`.

Requests fill one table after another to its default limit, in a broker process that is its Raft group's only member.
Checkpoints and costly requests follow. For each step, the program prints the broker's memory, the longest pass of its
event loop and the longest garbage collection in it, both in CPU time. It needs 2 GB of disk.
"""

from __future__ import annotations

import argparse
import gc
import json
import multiprocessing
import socket
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import islice
from multiprocessing.connection import Connection
from typing import Any

import trio
from h2.connection import H2Connection
from h2.events import DataReceived

from benchmarks.harness import kernel, wire
from broker.access.topic_sizes import QUEUES_MIN
from broker.config import BrokerConfig
from broker.node import BrokerNode
from dledger.config import GroupConfig
from quorate import _limits
from quorate.grpc import messages as pb
from quorate.remoting.bodies import SubscriptionGroupConfig, TopicConfig, to_plain
from quorate.remoting.codes import HALF_TOPIC, TIMER_TOPIC
from quorate.remoting.codes import RequestCode as Code
from quorate.remoting.message_codec import encode_batch_item
from quorate.runtime import limits
from quorate.runtime.clock import PlainTime
from quorate.runtime.collector import Collector
from quorate.runtime.poller import start_poller
from quorate.runtime.real import real_env

ROWS = {
    "queues": _limits.RAFT_GROUP_QUEUES,
    "locks": 32_768,
    "window rows": _limits.WINDOW_ROWS,
    "modes": _limits.REQUEST_MODES,
    "ordered pops": 200_000,
    "pops": 200_000,
    "transactions": 1_000_000,
    "timers": 3_000_000,
    "client bytes": _limits.CLIENT_TABLE_BYTES,
    "polls": 2 * _limits.WAITING_POLLS,
}
"""The size of each table. The number of locks is an example."""
RETRYING = "a retry of that batch on another connection"
THOROUGH = "a garbage collection of all objects"
EXPIRY = "expiry of the polls"
DELETING = "deleting the topic of all pops and modes"
SUBSCRIBING, LEAVING = "subscribing to the widest work queue", "leaving with all locks"
"""The requests whose work continues after the response."""
BATCH_MESSAGES = 21_000
"""About as many of the smallest messages as a log entry takes."""
HOUR_MS = 3_600_000
OWNER = {"clientID": "10.0.0.1@12345#1234567890123", "invisibleTime": HOUR_MS}


class Holds(trio.abc.Instrument):
    """Finds the longest pass of the event loop, and the longest garbage collection."""

    def __init__(self) -> None:
        self.pass_s = self.collection_s = self._collecting_since = 0.0
        self._since = time.thread_time()

    def after_io_wait(self, timeout: float = 0.0) -> None:
        now = time.thread_time()
        self.pass_s, self._since = max(self.pass_s, now - self._since), now

    def collecting(self, phase: str, _info: object) -> None:
        now = time.thread_time()
        if phase == "stop":
            self.collection_s = max(self.collection_s, now - self._collecting_since)
        self._collecting_since = now


def rows_of(node: BrokerNode) -> dict[str, int]:
    broker, state = node.broker, node.broker.state
    return {
        "window rows": state.tables.windows.shares.total,
        "modes": state.tables.request_modes.shares.total,
        "ordered pops": state.tables.pop_order.shares.total,
        "pops": state.tables.pop.in_flight,
        "transactions": state.transactions.count_open(state.queues.max_offset(HALF_TOPIC, 0)),
        "timers": state.queues.max_offset(TIMER_TOPIC, 0),
        "client bytes": broker.clients.shares.total,
        "polls": len(broker.long_poll) + len(broker.pop_waits),
    }


def is_unfinished(node: BrokerNode, step: str) -> bool:
    state = node.broker.state
    if step == SUBSCRIBING:
        return state.offsets.query("keyed", "tasks", _limits.TOPIC_QUEUES - 1) is None
    if step == DELETING:
        return any(lease.receiver.topic == "orders" for lease in islice(state.tables.pop_leases, 1))
    if step == LEAVING:
        return state.locks.count > 0
    return step == EXPIRY and rows_of(node)["polls"] > 0


async def _serve(folder: str, pipe: Connection) -> None:
    env, holds = real_env(monotonic=PlainTime.current_time), Holds()
    start_poller(holds.after_io_wait)
    trio.lowlevel.add_instrument(holds)
    gc.callbacks.append(holds.collecting)
    port, peer = await env.net.listen("127.0.0.1", 0), await env.net.listen("127.0.0.1", 0)
    names: dict[str, Any] = {"cluster": "DefaultCluster", "node_id": "n0"}
    group = GroupConfig(
        **names, group="broker-a", peers={"n0": peer.address}, data_dir=f"{folder}/raft", format_if_empty=True
    )
    names |= {"broker_name": "broker-a", "broker_id": 0, "listen": port.address, "advertised": port.address}
    config = BrokerConfig(**names, namesrv=(), group=group, data_dir=folder, client_expiry_s=3_600)
    node = BrokerNode(env, config, listener=port, peer_listener=peer)
    async with trio.open_nursery() as nursery:
        await nursery.start(node.run)
        nursery.start_soon(Collector(env.clock).run)
        pipe.send(port.address[1])
        while True:
            await trio.lowlevel.wait_readable(pipe.fileno())
            if (step := pipe.recv()) == "checkpoint":
                await node.broker.state.checkpoint()
            if step == THOROUGH:
                gc.unfreeze()
                gc.collect()
            while is_unfinished(node, step):  # noqa: ASYNC110 - no event announces it
                await trio.sleep(0.1)
            holds.after_io_wait()
            pipe.send(
                {"pass_ms": round(holds.pass_s * 1e3), "gc_ms": round(holds.collection_s * 1e3), "rows": rows_of(node)}
            )
            holds.pass_s = holds.collection_s = 0.0


def serve(folder: str, pipe: Connection) -> None:
    """Run a broker, tuned as by `quorate serve`, that reports its figures through `pipe`."""
    kernel.die_with_parent()
    limits.keep_freed_memory()
    limits.raise_gc_threshold()
    trio.run(_serve, folder, pipe, clock=PlainTime())


def frame(code: int, ext: Mapping[str, object], body: object = b"") -> bytes:
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    return wire.encode_request(code, 1, {name: str(value) for name, value in ext.items()}, data)


PING = frame(Code.GET_MAX_OFFSET, {"topic": "empty", "queueId": 0})


def create(topic: str, queues: int = 1, **ext: object) -> bytes:
    return frame(
        Code.UPDATE_AND_CREATE_TOPIC,
        {"topic": topic, "readQueueNums": queues, "writeQueueNums": queues, "perm": 6, **ext},
    )


def send(topic: str, queue: int = 0, properties: str = "", body: bytes = b"x", **ext: object) -> bytes:
    return frame(Code.SEND_MESSAGE_V2, {**wire.send_fields(topic, queue, properties, "broker-a"), **ext}, body)


def unique_sends(properties: str, numbers: range, **ext: object) -> Iterator[bytes]:
    before, after = send("orders", 0, wire.send_properties("?" * 32) + properties, b"x", **ext).split(b"?" * 32)
    return (b"%b%032X%b" % (before, number, after) for number in numbers)


def pop(topic: str, group: str, **ext: object) -> bytes:
    return frame(Code.POP_MESSAGE, {"consumerGroup": group, "topic": topic, "maxMsgNums": 1, **OWNER, **ext})


def ordered_pop(group: int, queue: int, **ext: object) -> bytes:
    return pop("ordered", f"in-order-{group}", queueId=queue, order="true", pollTime=15_000, **ext)


def lock(queues: range, code: int = Code.LOCK_BATCH_MQ, **ext: object) -> bytes:
    rows = [{"topic": "wide", "brokerName": "broker-a", "queueId": queue} for queue in queues]
    return frame(code, ext, {"consumerGroup": "keyed", "clientId": "client", "mqSet": rows})


def heartbeat(numbers: Iterable[int], topics: int) -> bytes:
    rows = [{"topic": f"subscribed-{each:06}", "subString": "*"} for each in range(topics)]
    consumers = [{"groupName": f"members-{number}", "subscriptionDataSet": rows} for number in numbers]
    return frame(Code.HEART_BEAT, {}, {"clientID": "client", "consumerDataSet": consumers})


def expect_successes(connection: socket.socket, count: int = 1) -> bytes:
    """Read responses, skip the broker's own requests, and return the last response."""
    data = b""
    while count:
        size = int.from_bytes(connection.recv(4, socket.MSG_WAITALL))
        data = connection.recv(size, socket.MSG_WAITALL)
        if not size or len(data) < size:
            raise wire.WireError("the broker closed the connection")
        if data[4:14] == b'{"code":0,' or (response := wire.decode_response(data)[1]).code == wire.SUCCESS:
            count -= 1
        elif response.code != Code.NOTIFY_CONSUMER_IDS_CHANGED:
            raise wire.Rejected("a request", response)
    return data


class Broker:
    """The broker's process, and the connections to it."""

    def __init__(self, pid: int, pipe: Connection, opened: ExitStack) -> None:
        self.pid, self._pipe, self._opened = pid, pipe, opened
        self._port = pipe.recv()
        self._connection = self.connect()

    def connect(self) -> socket.socket:
        connection = self._opened.enter_context(wire.connect(f"127.0.0.1:{self._port}", 60.0))
        connection.settimeout(None)  # MSG_WAITALL needs a blocking socket
        return connection

    def ask(self, frames: Iterable[bytes], at_once: int = 100) -> bytes:
        remaining, last = iter(frames), b""
        while batch := list(islice(remaining, at_once)):
            self._connection.sendall(b"".join(batch))
            last = expect_successes(self._connection, len(batch))
        return last

    def report(self, step: str) -> dict[str, Any]:
        """Return the figures since the last report. The step "checkpoint" first takes one, and some others wait."""
        self._pipe.send(step)
        return {"step": step, **self._pipe.recv(), "memory_mb": round(kernel.anonymous_megabytes(self.pid))}


@contextmanager
def running_broker() -> Iterator[Broker]:
    with tempfile.TemporaryDirectory(prefix="quorate-bench-") as folder, ExitStack() as opened:
        own, other = multiprocessing.Pipe()
        process = multiprocessing.get_context("spawn").Process(target=serve, args=(folder, other))
        process.start()
        other.close()
        opened.callback(process.join)
        opened.callback(process.kill)
        assert process.pid is not None
        yield Broker(process.pid, own, opened)


def used_queues(rows: Mapping[str, int]) -> range:
    """Return the queues with a message in each of two wide topics."""
    return range(min(rows["queues"] // 2, _limits.TOPIC_QUEUES))


def fill(broker: Broker, rows: Mapping[str, int]) -> Iterator[str]:
    """Fill the tables, and yield the name of each."""
    broker.ask([create("wide", _limits.TOPIC_QUEUES), create("orders"), create("empty"), create("large")], 1)
    broker.ask([create("ordered", _limits.TOPIC_QUEUES, attributes="+work.queue=true")])
    used = used_queues(rows)
    broker.ask(send(topic, queue, "TAGS\x01a\x02") for queue in used for topic in ("wide", "ordered"))
    yield "queues"
    broker.ask([frame(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, {"groupName": "keyed"})])
    broker.ask((lock(range(rows["locks"])[at : at + 512]) for at in range(0, rows["locks"], 512)), 1)
    yield "locks"
    retries = rows["window rows"] // rows["locks"]
    window = {"end": 1, "retries": [[1_000 + each, 1, HOUR_MS] for each in range(retries)]}
    ext = {"consumerGroup": "keyed", "topic": "wide", "writer": "w", "clientID": "client", "serial": 1}
    for code, body in (Code.OPEN_WINDOW, b""), (Code.COMMIT_WINDOW, window):
        broker.ask(frame(code, {**ext, "queueId": queue, "startOffset": 0}, body) for queue in range(rows["locks"]))
    yield "window rows"
    modes = ({"topic": "orders", "consumerGroup": f"group-{each}", "mode": "POP"} for each in range(rows["modes"]))
    broker.ask(frame(Code.SET_MESSAGE_REQUEST_MODE, {}, mode) for mode in modes)
    yield "modes"
    for group in range(3):
        broker.ask([ordered_pop(group, 0)])  # other pops end empty while the first one subscribes
        broker.ask(ordered_pop(group, queue) for queue in used[1:-1])
    yield "ordered pops"
    broker.ask(unique_sends("", range(rows["pops"] // 4)))
    for group in range(4):
        broker.ask(
            pop("orders", f"workers-{group}", owner=f"{group:032}", popSerial=at) for at in range(rows["pops"] // 4)
        )
    yield "pops"
    half = "TRAN_MSG\x01true\x02PGROUP\x01bench\x02"
    last = broker.ask(unique_sends(half, range(1 << 32, 2 << 32)[: rows["transactions"]], f=4), 500)
    yield "transactions"
    newest = wire.decode_response(last)[1].ext
    place = {"tranStateTableOffset": newest["queueOffset"], "commitLogOffset": int(newest["msgId"][-16:], 16)}
    broker.ask([frame(Code.END_TRANSACTION, {"producerGroup": "bench", "commitOrRollback": 12, **place})])
    yield "ending the newest transaction"
    for delay_s in range(3_600, 3_600 + rows["timers"] // 1_000):
        broker.ask(
            unique_sends(f"TIMER_DELAY_SEC\x01{delay_s}\x02", range(delay_s << 32, (delay_s << 32) + 1_000)), 500
        )
    yield "timers"
    with broker.connect() as connection:
        connection.sendall(heartbeat(range(_limits.CONNECTION_GROUPS), 1))
        expect_successes(connection)
    yield "largest heartbeat"
    topics = _limits.HEARTBEAT_SUBSCRIPTIONS
    broker.ask((heartbeat([number], topics) for number in range(rows["client bytes"] // (322 * topics))), 1)
    yield "client bytes"
    # A pop waits only while another one may be in flight, so one group gives its place up.
    broker.ask([frame(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": "workers-3", "cleanOffset": "true"})])
    yield "deleting a group with its pops"
    broker.ask(pop("orders", "workers-4", owner="4" * 32, popSerial=at) for at in range(rows["pops"] // 4 - 250))
    pull = {**wire.pull_fields("empty", "keyed", 0, 0, 1), "sysFlag": 6, "suspendTimeoutMillis": 30_000}
    for group in range(rows["polls"] // 2_000):
        connection, polls = (
            broker.connect(),
            frame(Code.PULL_MESSAGE, pull) + pop("empty", f"idle-{group}", pollTime=30_000),
        )
        connection.sendall(polls * 1_000 + PING)
        expect_successes(connection)
        broker.ask([PING])  # an idle connection would be closed, and its members with it
    yield "polls"
    yield "checkpoint"


def fan_out(broker: Broker) -> None:
    """Deliver one message of 4 MiB to 200 waiting POP groups."""
    connections = [broker.connect() for _ in range(200)]
    for number, connection in enumerate(connections):
        connection.sendall(pop("large", f"readers-{number}", pollTime=30_000))
    broker.ask([send("large", body=bytes(4 << 20))])
    with ThreadPoolExecutor(len(connections)) as readers:
        list(readers.map(expect_successes, connections))


def send_grpc_batch(broker: Broker) -> None:
    """Send as many messages in one gRPC call as it may have, with as many keys and properties."""
    call: Any = pb.SendMessageRequest()
    for number in range(_limits.GRPC_SEND_MESSAGES):
        system = {"message_id": f"{number:034X}", "tag": "tag", "keys": [f"key-{number}"]}
        values = {f"name-{at}": str(number) for at in range(_limits.GRPC_SEND_VALUES // _limits.GRPC_SEND_MESSAGES - 1)}
        call.messages.add(topic={"name": "large"}, system_properties=system, user_properties=values, body=bytes(700))
    unsent = memoryview(bytes(1) + call.ByteSize().to_bytes(4) + call.SerializeToString())
    connection, http2, response = broker.connect(), H2Connection(), b""
    http2.initiate_connection()
    headers = {":method": "POST", ":scheme": "http", ":authority": "broker", "content-type": "application/grpc"}
    path = "/apache.rocketmq.v2.MessagingService/SendMessage"
    http2.send_headers(1, [(":path", path), *headers.items(), ("x-mq-client-id", "producer")])
    while len(response) < 5 + int.from_bytes(response[1:5]):
        while size := min(len(unsent), http2.local_flow_control_window(1), http2.max_outbound_frame_size):
            http2.send_data(1, bytes(unsent[:size]), end_stream=size == len(unsent))
            unsent = unsent[size:]
        connection.sendall(http2.data_to_send())
        if not (data := connection.recv(1 << 20)):
            raise wire.WireError("the broker closed the connection")
        for event in http2.receive_data(data):
            if isinstance(event, DataReceived):
                response += event.data
                http2.acknowledge_received_data(event.flow_controlled_length, 1)
    if (status := pb.SendMessageResponse.FromString(response[5:]).status).code != pb.Code.OK:
        raise wire.WireError(f"the broker rejected the gRPC batch: {status.message}")


def strain(broker: Broker, rows: Mapping[str, int]) -> Iterator[str]:
    """Make the costly requests, and yield the name of each."""
    yield EXPIRY
    yield "checkpoint"
    fan_out(broker)
    yield "4 MiB to 200 groups"
    send_grpc_batch(broker)
    yield "largest gRPC batch"
    owned = [["orders", 0, list(range(rows["pops"] // 4))]]
    confirmation = {
        "owner": "0" * 32,
        "next_pop": rows["pops"],
        "pending_pops": [],
        "unreadable_pops": [],
        "messages": owned,
    }
    locks, wide = range(min(rows["locks"], _limits.REQUEST_LOCKS)), {"topic": "wide", "group": "late"}
    batch = encode_batch_item(0, b"x", b"") * BATCH_MESSAGES
    keyed = b"".join(encode_batch_item(0, b"x", b"UNIQ_KEY\x01%032X\x02" % each) for each in range(BATCH_MESSAGES))
    topics = [to_plain(TopicConfig(topic_name=f"listed-{each}")) for each in range(_limits.REQUEST_CHANGES)]
    groups = [to_plain(SubscriptionGroupConfig(group_name=f"listed-{each}")) for each in range(_limits.REQUEST_CHANGES)]
    commit = {"consumerGroup": "keyed", "topic": "grown", "queueId": 0, "commitOffset": 0}
    tasks = create("tasks", _limits.TOPIC_QUEUES, attributes="+work.queue=true")
    broker.ask([tasks, create("grown"), frame(Code.UPDATE_CONSUMER_OFFSET, commit)], 1)
    yield "creating the widest work queue"
    readers, numbers = [f"fans-{each}" for each in range(_limits.TOPIC_OFFSETS // QUEUES_MIN)], range(QUEUES_MIN)
    broker.ask([create("popular", QUEUES_MIN), *(send("popular", queue) for queue in numbers)], 1)
    listed = {"groupConfigList": [{"groupName": group} for group in readers]}
    broker.ask([frame(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, {}, listed)])
    for number, group in enumerate(readers):  # the progress of all but the first must be accounted for
        passed = {"consumerGroup": group, "topic": "popular", "commitOffset": min(number, 1)}
        broker.ask(frame(Code.UPDATE_CONSUMER_OFFSET, {**passed, "queueId": queue}) for queue in numbers)
    yield "the most offsets in a topic"
    for name, request in {
        "largest unlock request": lock(locks, Code.UNLOCK_BATCH_MQ),
        "largest lock request": lock(locks),
        "confirming a group's pops": frame(Code.CONFIRM_OWNED, {"consumerGroup": "workers-0"}, confirmation),
        "a group's progress": frame(Code.GET_CONSUME_STATS, {"consumerGroup": "workers-0"}),
        "first pop from all queues": pop("wide", "late", queueId=-1, pollTime=15_000),
        "next pop from all queues": pop("wide", "late", queueId=-1),
        "a new filter with ordered pops in all queues": ordered_pop(0, used_queues(rows)[-1], expType="TAG", exp="a"),
        "reset of all queues": frame(Code.INVOKE_BROKER_TO_RESET_OFFSET, {**wide, "isForce": "true"}),
        "clone of all queues": frame(Code.CLONE_GROUP_OFFSET, {**wide, "srcGroup": "late", "destGroup": "copy"}),
        "largest batch": send("orders", body=batch, m="true"),
        "largest batch, as a topic's first send": send("empty", body=batch, m="true"),
        "largest batch with ids": send("grown", body=keyed, m="true"),
        "the same batch as a new send": send("grown", body=keyed, m="true"),
        RETRYING: send("grown", body=keyed, m="true"),
        "longest list of topics": frame(Code.UPDATE_AND_CREATE_TOPIC_LIST, {}, {"topicConfigList": topics}),
        "longest list of groups": frame(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, {}, {"groupConfigList": groups}),
        "making a work queue of that topic": create("popular", QUEUES_MIN, attributes="+work.queue=true"),
        "widening a topic with a subscriber": create("grown", _limits.TOPIC_QUEUES),
        SUBSCRIBING: frame(Code.UPDATE_CONSUMER_OFFSET, {**commit, "topic": "tasks"}),
        LEAVING: frame(Code.UNREGISTER_CLIENT, {"clientID": "client", "consumerGroup": "keyed"}),
        "deleting a topic with messages in all queues": frame(Code.DELETE_TOPIC_IN_BROKER, {"topic": "ordered"}),
        DELETING: frame(Code.DELETE_TOPIC_IN_BROKER, {"topic": "orders"}),
    }.items():
        if name == RETRYING:
            connection = broker.connect()
            connection.sendall(request)
            expect_successes(connection)
        else:
            broker.ask([request])
        yield name
    broker.ask([frame(Code.PURGE_TOPIC, {"topic": "wide"})])
    yield "purging a topic with messages in all queues"
    used = used_queues(rows)
    broker.ask((lock(used[at : at + 512], owner="5" * 32, invisibleTime=HOUR_MS) for at in used[::512]), 1)
    yield "locking all queues for an owner"
    broker.ask([frame(Code.DELETE_TOPIC_IN_BROKER, {"topic": "wide"})])
    yield "deleting the topic of all locks and windows"
    yield from convert_and_leave(broker, used)


def convert_and_leave(broker: Broker, used: range) -> Iterator[str]:
    """Change a topic whose only group has finished a message in each of these queues, and yield each step's name."""
    finished = {"consumerGroup": "late", "topic": "last", "commitOffset": 1}
    broker.ask([create("last", len(used))])
    broker.ask(send("last", queue) for queue in used)
    broker.ask(frame(Code.UPDATE_CONSUMER_OFFSET, {**finished, "queueId": queue}) for queue in used)
    yield "filling the widest topic again"
    broker.ask([create("last", len(used), attributes="+work.queue=true")])
    yield "making a work queue of the widest topic"
    broker.ask([frame(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": "late", "cleanOffset": "true"})])
    yield "deleting its last group"


def main() -> None:
    """Run the benchmark, and print a line of JSON for each step."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the part of each limit to fill, from 0.02 on")
    scale = parser.parse_args().scale
    rows = {name: int(count * scale) for name, count in ROWS.items()}
    kernel.exit_on_sigterm()
    with running_broker() as broker:
        for steps in (["start"], fill(broker, rows), strain(broker, rows), [THOROUGH]):
            for step in steps:
                report = broker.report(step)
                print(json.dumps({**report, "rows": report["rows"].get(step)}), flush=True)


if __name__ == "__main__":
    main()
