"""What a request leaves in memory while it waits, or afterwards, is small or is charged to its user."""

from __future__ import annotations

import gc
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import ngh2
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from broker.service import ErrorCode
from broker.state.pop_batches import BatchKey
from broker.state.table import Cleanup
from broker.state.windows import FREED_AT_ONCE, Committed, WindowTable
from broker.turns import BUSY
from quorate import _limits
from quorate.access.config import AccessMode
from quorate.grpc import messages as pb
from quorate.grpc.http2 import SERVICE_PATH, Http2, frame_message
from quorate.grpc.server import ENDING_BYTES, GrpcConnection
from quorate.grpc.wire import field
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.windows import TEXT_CHARS, DelayedKey, Window
from tests.support.broker.processor_rig import position_of
from tests.support.broker.secured import G, Request, T, end_transaction, heartbeat, pop, pull, secured, send
from tests.support.env import wait_until
from tests.support.grpc.client import GrpcError
from tests.support.grpc.rig import (
    NAME_SERVER,
    grpc_rig,
    headers_of,
    open_telemetry,
    producer_settings,
    receive_request,
    status_in,
)


def count_parsed(kind: type) -> int:
    """Count the protobuf messages to which a variable or a container refers. They are not tracked themselves."""
    gc.collect()
    return len({id(each) for each in gc.get_referents(*gc.get_objects()) if type(each) is kind})


async def test_a_long_name_is_rejected_before_it_is_kept_or_logged(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        await rig.ok("root", send())
        response = await rig.ask("root", pull(group="g" * (_limits.NAME_CHARS + 1)))
        assert response.code == ResponseCode.NO_PERMISSION and f"limit of {_limits.NAME_CHARS}" in response.remark
        key = BatchKey("g" * (_limits.GROUP_NAME_CHARS + 1), T, 0, 0, 1)
        assert rig.broker().acks._validate(Mock(), key, 0).code is ErrorCode.GROUP_NOT_FOUND


async def test_a_waiting_poll_counts_with_its_filter_type(tmp_path: Path) -> None:
    kind, slots = "x" * 100 * _limits.WAITING_FILTER_CHARS, 101
    async with secured(tmp_path) as rig:
        await rig.ok("consumer", heartbeat("c", {G: [T]}))
        await rig.ask("consumer", pop())
        for request, table in (
            (pop(expType=kind, pollTime=1_000), rig.broker().pop_waits),
            (pull(expressionType=kind, queueOffset=1, sysFlag=2, suspendTimeoutMillis=1_000), rig.broker().long_poll),
        ):
            with patch.object(table, "park", wraps=table.park) as park:
                await rig.ask("consumer", request)
            assert park.call_args.args[-1].slots == slots


@pytest.mark.parametrize(
    ("padding", "limit"),
    [
        (field(15, bytes(_limits.GRPC_SIMPLE_BYTES)), _limits.GRPC_SIMPLE_BYTES),
        (field(2, field(4, field(3, field(2, b"") * (_limits.GRPC_LIST_ITEMS + 1)))), _limits.GRPC_LIST_ITEMS),
    ],
    ids=["bytes", "addresses"],
)
async def test_a_receive_is_small_apart_from_its_filter(tmp_path: Path, padding: bytes, limit: int) -> None:
    request = receive_request(wait_s=1, filter_expression=pb.FilterExpression(expression="x" * _limits.FILTER_CHARS))
    async with grpc_rig(tmp_path, 1, mode=AccessMode.ENFORCE) as rig:
        with patch.object(waits := rig.broker().pop_waits, "park", wraps=waits.park) as park:
            assert await rig.receive(who="consumer", wait_s=1, filter_expression=request.filter_expression) == []
        assert park.call_args.args[-1].slots > _limits.FILTER_CHARS // _limits.WAITING_FILTER_CHARS + 64
        request.MergeFromString(padding)
        status = status_in(await rig.call("ReceiveMessage", request, who="consumer"))
        assert status.code == pb.Code.BAD_REQUEST and f"limit of {limit}" in status.message


async def test_a_receive_that_waits_for_its_topic_is_charged_for_its_encoding(tmp_path: Path) -> None:
    body = receive_request("missing", wait_s=1).SerializeToString() + field(8, b"a") * 5_000
    async with grpc_rig(tmp_path, 1) as rig:
        client = await rig.connect("", {b"x-mq-language": b"x" * 15_000})
        with patch.object(waits := rig.broker().pop_waits, "park", wraps=waits.park) as park:
            await client.call("ReceiveMessage", Mock(SerializeToString=lambda: body))
        waiting = park.call_args.args[-1]
        assert waiting.slots > len(body) // _limits.WAITING_FILTER_CHARS
        assert sum(map(len, waiting.caller.call.headers.values())) < 2_000


async def test_a_call_waits_for_its_turn_unparsed(tmp_path: Path) -> None:
    request = pb.QueryAssignmentRequest(topic=pb.Resource(name=T), group=pb.Resource(name=G))
    async with grpc_rig(tmp_path, 1, mode=AccessMode.ENFORCE) as rig:
        client, before = await rig.connect("", headers_of("consumer")), count_parsed(pb.QueryAssignmentRequest)
        with patch.object(rig.broker().loop.turns, "take") as take:
            call = client.start("QueryAssignment", request)
            await wait_until(lambda: take.called)
            assert count_parsed(pb.QueryAssignmentRequest) <= before + 1
            parsed = count_parsed(pb.QueryAssignmentRequest)
            for _ in range(5):
                client.start("QueryAssignment", request)
            await wait_until(lambda: take.call_count == 6)
            assert count_parsed(pb.QueryAssignmentRequest) == parsed
        take.call_args_list[0].args[1](None)
        assert status_in(await call.responses()).code == pb.Code.OK


async def test_a_name_server_keeps_no_part_of_a_parsed_call(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 1) as rig:
        client, before = await rig.connect(NAME_SERVER), count_parsed(pb.Resource)
        with patch.object(rig.broker().loop.turns, "take") as take:
            for _ in range(5):
                client.start("AckMessage", pb.AckMessageRequest(topic={"name": T}))
            await wait_until(lambda: take.call_count == 5)
            assert count_parsed(pb.Resource) == before


@pytest.mark.parametrize("at", ["", NAME_SERVER])
async def test_a_stream_keeps_its_command_unparsed_and_is_charged_for_it(tmp_path: Path, at: str) -> None:
    command = producer_settings()
    command.status.message = "x" * 50_000
    async with grpc_rig(tmp_path, 1, mode=AccessMode.ENFORCE) as rig:
        client = await rig.connect(at, {**headers_of("producer"), b"x-mq-language": b"RUST"})
        before, streams = count_parsed(pb.TelemetryCommand), [client.open("Telemetry") for _ in range(5)]
        for stream in streams:
            stream.send(command)
            await stream.receive()
        await wait_all_tasks_blocked()
        assert count_parsed(pb.TelemetryCommand) < before + len(streams)
        assert (await rig.front()).handlers.sessions._nbytes.total >= len(streams) * command.ByteSize()


async def test_a_stream_that_gets_no_turn_is_forgotten(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 1, mode=AccessMode.ENFORCE) as rig:
        stream = open_telemetry(await rig.connect("", headers_of("producer")))
        await stream.receive()
        with patch.object(rig.broker().loop.turns, "take", lambda _principal, serve, _nbytes: serve(BUSY)):
            stream.send(producer_settings())
            with pytest.raises(GrpcError):
                await stream.receive()
        assert (await rig.front()).handlers.sessions._nbytes.total == 0


async def test_settings_have_few_list_items_apart_from_their_topics(tmp_path: Path) -> None:
    many = _limits.GRPC_LIST_ITEMS + 1
    async with grpc_rig(tmp_path, 1, mode=AccessMode.ENFORCE) as rig:
        client = await rig.connect("", headers_of("producer"))
        stream = open_telemetry(client, publishing=pb.Publishing(topics=[pb.Resource(name=T)] * many))
        assert (await stream.receive()).HasField("settings")
        stream = open_telemetry(client, access_point=pb.Endpoints(addresses=[pb.Address()] * many))
        with pytest.raises(GrpcError, match=f"limit of {_limits.GRPC_LIST_ITEMS}"):
            await stream.receive()


def serving(handler: Mock) -> tuple[Http2, GrpcConnection]:
    """Return a client, and the connection of a server whose pools are mocks."""
    server = Mock(handler=handler, streaming_methods={"Telemetry"}, limits=Mock(frame_bytes=1 << 24))
    server.limits.outbox_close_bytes = 1 << 24
    with patch("quorate.grpc.server._Share", lambda *_arguments: Mock(nbytes=0)):
        return Http2(Mock(), is_client=True), GrpcConnection(
            server, Mock(closed_reason=None, outbox_bytes=0, is_authenticated=True)
        )


def headers_for(method: bytes) -> list[tuple[bytes, bytes]]:
    fields = {b":method": b"POST", b":scheme": b"http", b":authority": b"a", b":path": SERVICE_PATH + method}
    return [*fields.items(), (b"content-type", b"application/grpc")]


def test_a_response_that_waits_for_flow_control_counts_with_its_stream() -> None:
    def on_calls(_connection, calls) -> None:
        for call in calls:
            call.respond(b"")

    client, connection = serving(Mock(on_calls=on_calls))
    client._engine.update_settings({ngh2.Setting.INITIAL_WINDOW_SIZE: 0})
    for _ in range(50):
        client.request(headers_for(b"Heartbeat"), frame_message(b""))
    connection.take(client.output())
    assert connection._blocked.update.call_args.args[0] > 50 * ENDING_BYTES
    connection.cancel_calls()
    assert connection.http2.blocked_bytes() == 0


def test_calls_that_wait_for_their_turn_count_with_their_headers() -> None:
    client, connection = serving(Mock(on_calls=lambda _connection, calls: calls))
    for number in range(10):
        headers = [*headers_for(b"Heartbeat"), (b"x-mq-client-id", b"%01000d" % number)]
        client._engine.send_data(client._engine.send_request(headers), frame_message(b""), end_stream=True)
    connection.take(client.output())
    assert connection.must_wait and connection._unfinished.update.call_args.args[0] >= 10 * 1_500


def test_streamed_messages_are_handled_in_parts_and_counted_meanwhile() -> None:
    handled: list[bytes] = []

    def on_calls(_connection, calls) -> None:
        for call in calls:
            call.on_message = handled.append

    client, connection = serving(Mock(on_calls=on_calls))
    for _ in range(10):
        client._engine.send_data(client._engine.send_request(headers_for(b"Telemetry")), frame_message(bytes(60_000)))
    connection.flush()
    client.receive(connection.connection.write.call_args.args[0])
    connection.take(client.output())
    assert len(handled) == 3 and connection.must_wait
    assert connection._unfinished.update.call_args.args[0] >= 7 * 60_000
    while connection.must_wait:
        connection._dispatch()
    assert len(handled) == 10


@pytest.mark.parametrize(("count", "is_allowed"), [(_limits.GRPC_READ_EVENTS - 1, True), (100_000, False)])
def test_a_read_has_a_limited_number_of_frames(count: int, is_allowed: bool) -> None:
    listener = Mock()
    client, server = Http2(Mock(), is_client=True), Http2(listener)
    stream_id = client._engine.send_request(headers_for(b"SendMessage"))
    server.receive(client.output())
    listener.on_data = lambda *_frame: None
    server.receive((b"\0\0\1\0\0" + stream_id.to_bytes(4) + b"x") * count)
    assert server.error is None if is_allowed else f"limit of {_limits.GRPC_READ_EVENTS}" in server.error


def test_a_window_counts_with_the_texts_of_its_delayed_keys() -> None:
    text = "\N{ROCKET}".ljust(TEXT_CHARS, "x")
    assert 160 * Window(1, delayed=[DelayedKey(text, 0, 1, text)]).size > 2 * sys.getsizeof(text)


def test_the_windows_of_a_deleted_topic_are_freed_in_steps() -> None:
    def count_windows() -> int:
        gc.collect()
        return sum(type(each) is Committed for each in gc.get_objects())

    table, before = WindowTable(Mock(), float, cleanup := Cleanup()), count_windows()
    cleanup.for_each = Mock()
    for queue_id in range(4 * FREED_AT_ONCE):
        table._put(G, T, queue_id, "w", 1, {"end": 1, "unfinished": [0]})
    table._remove(1, {T})
    assert table.shares.total == 0 and table.get((G, T, 0)) is None
    numbers, free = cleanup.for_each.call_args.args
    assert [free(number) or count_windows() - before for number in numbers] == [n * FREED_AT_ONCE for n in (3, 2, 1, 0)]


async def test_no_request_leaves_a_message_in_a_reference_cycle(tmp_path: Path) -> None:
    """Only a garbage collection frees such a message, and its size does not make one due."""
    async with secured(tmp_path) as rig:
        gc.collect()
        gc.set_debug(gc.DEBUG_SAVEALL)
        try:
            sent = await rig.ok("root", send(body=(body := bytes(100_000))))
            for level in (1, 2, -1, -2):
                ext = {"group": G, "offset": position_of(sent), "delayLevel": level}
                await rig.ok("root", Request(RequestCode.CONSUMER_SEND_MSG_BACK, ext))
            half = await rig.ok("root", send(T, "TRAN_MSG\x01true\x02", body, f=4))
            dead, delayed = send(f"%RETRY%{G}", "", body, j=99), send(T, "TIMER_DELAY_SEC\x011\x02", body)
            for request in (end_transaction(half), dead, delayed, send("new", "", body), pop(), pull()):
                await rig.ok("root", request, rig.follower)
            await trio.sleep(10)
            gc.collect()
            kept = [each for each in gc.get_referents(*gc.garbage) if isinstance(each, bytes | bytearray | memoryview)]
        finally:
            gc.set_debug(0)
            gc.garbage.clear()
        assert max(map(len, kept), default=0) < len(body)


@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_a_burst_of_send_backs_leaves_few_copies_uncommitted(tmp_path: Path, is_forwarded: bool) -> None:
    def send_back(level: int) -> Request:
        return Request(RequestCode.CONSUMER_SEND_MSG_BACK, {"group": G, "offset": position, "delayLevel": level})

    def measure(*arguments, **keywords):
        result = append(*arguments, **keywords)
        uncommitted.append(raft.end_position - raft.committed_position)
        return result

    async with secured(tmp_path) as rig:
        position = position_of(await rig.ok("root", send(body=bytes(400_000))))
        await rig.ok("consumer", send_back(18))
        raft, proposer, uncommitted = rig.broker().raft, rig.broker().state.proposer, []
        append, proposer.append = proposer.append, measure
        at = rig.follower if is_forwarded else rig.leader
        responses = [rig.in_background("consumer", send_back(level), at) for level in range(3, 18)]
        await wait_until(lambda: all(responses))
        assert [each.code for (each,) in responses] == [ResponseCode.SUCCESS] * len(uncommitted)
        assert max(uncommitted) < _limits.COPIED_BYTES + 410_000


async def test_the_copies_of_send_backs_count_towards_their_topics_quota(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        ext = {"group": G, "offset": position_of(await rig.ok("root", send(body=bytes(60_000))))}
        rig.broker().quotas.change(0, 0, 0, 1_000)
        for level in (-1, -2):  # the second is a duplicate
            await rig.ok("consumer", Request(RequestCode.CONSUMER_SEND_MSG_BACK, {**ext, "delayLevel": level}))
        await rig.ok("consumer", Request(RequestCode.CONSUMER_SEND_MSG_BACK, {**ext, "delayLevel": 5}))
        response = await rig.ask("consumer", Request(RequestCode.CONSUMER_SEND_MSG_BACK, {**ext, "delayLevel": 6}))
        assert response.remark.startswith("[QUOTA]")
