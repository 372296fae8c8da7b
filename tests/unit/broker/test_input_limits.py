"""Malformed, oversized and stalled input ends only its own request or connection."""

from __future__ import annotations

import json
import random
import struct
from contextlib import suppress
from functools import partial

import pytest
import trio

from quorate import _limits
from quorate.access.config import AccessMode
from quorate.grpc import messages as pb
from quorate.grpc import wire
from quorate.grpc.wire import exceeds_metadata_limit, field
from quorate.remoting import fastjson
from quorate.remoting.bodies import decode_consumer_status
from quorate.remoting.codes import FRAME_LIMIT_BYTES, SERIALIZE_ROCKETMQ, RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_command, encode_response
from quorate.remoting.connection import Limits
from quorate.remoting.errors import BodyError
from quorate.remoting.frames import FrameReader, decode_frame
from quorate.remoting.pool import open_client
from quorate.remoting.server import serve
from quorate.runtime.http import serve_metrics
from tests.support.broker.node_rig import LOG, cluster_of, send_ext
from tests.support.broker.secured import secured, send
from tests.support.echo_server import ECHO, Handler
from tests.support.env import needs_extension, wait_until
from tests.support.grpc.rig import grpc_rig, send_request, status_in
from tests.support.http import get


def frame_of(header: bytes, declared: int = 0) -> bytes:
    """Return a frame with a JSON header. With `declared`, the header claims that length, and is incomplete."""
    return struct.pack(">II", 4 + (declared or len(header)), declared or len(header)) + header


MANY_FIELDS = {f"f{number}": "1" for number in range(_limits.HEADER_VALUES + 1)}
BAD_FRAMES = {
    "an object key with mixed names": frame_of(b"{{1:2,a:3}:4,'opaque':'x'}"),
    "the start of 1 MiB of values": frame_of(b"{'code':105,'x':[0,", 1 << 20),
    "the start of a string of 15 MiB": frame_of(b"{'code':105,'x':'", 15 << 20),
    "too many lenient values": frame_of(b"{'code':105,'x':[" + b"0," * 200 + b"0]}"),
    "too many strict values": frame_of(b'{"code":105,"extFields":{"x":[' + b"0," * 200 + b"0]}}"),
    "too deep": frame_of(b'{"code":105,"extFields":{"x":[[[[[0]]]]]}}'),
    "too many JSON fields": encode_command(Command(105, 1, ext=MANY_FIELDS)),
    "too many binary fields": encode_command(Command(105, 1, ext=MANY_FIELDS, serialize=SERIALIZE_ROCKETMQ)),
}


@pytest.mark.parametrize("mode", [AccessMode.OFF, AccessMode.ENFORCE])
async def test_a_bad_header_closes_only_its_connection_on_every_kind_of_node(tmp_path, mode):
    async with grpc_rig(tmp_path, 3, mode=mode) as rig:
        for address in (rig.broker().config.listen, rig.broker(rig.follower).config.listen, rig.name_server.address):
            for name, data in BAD_FRAMES.items():
                stream = await rig.env.net.dial(*address)
                await stream.send_parts([data])
                # Closing resets the connection if the limit was exceeded before the node had read all bytes.
                with rig.env.clock.fail_after(1), suppress(trio.BrokenResourceError):
                    assert await stream.receive_some() == b"", name
            stream = await rig.env.net.dial(*address)
            await stream.send_parts([frame_of(b"{{1:2,a:3}:4}")])
            assert await stream.receive_some() == b""
        await rig.ok("SendMessage", send_request(), rig.follower, "root")


async def test_a_larger_header_is_accepted_only_after_authentication(tmp_path):
    async with secured(tmp_path) as rig:
        large = send(padding="x" * _limits.UNAUTHENTICATED_HEADER_BYTES)
        stream = await rig.cluster.env.net.dial(*rig.broker().config.listen)
        await stream.send_parts([encode_command(await rig.signed("producer", large))])
        with suppress(trio.BrokenResourceError):  # TCP resets a connection that is closed with unread bytes
            assert await stream.receive_some() == b""
        await rig.ok("producer", send())
        await rig.ok("producer", large)
        await rig.ok("producer", send(properties="k\x01" + "\x03" * 32_000 + "\x02"), via="a new connection")


@pytest.mark.parametrize("serialize", [0, 1])
def test_a_response_above_the_frame_limit_becomes_an_error_that_names_the_limit(serialize):
    data = encode_response(Command(201, 7, serialize=serialize), ResponseCode.SUCCESS, body=bytes(FRAME_LIMIT_BYTES))
    (response,) = map(decode_frame, FrameReader().parse(data))
    assert (response.code, response.opaque, response.serialize) == (ResponseCode.SYSTEM_ERROR, 7, serialize)
    assert f"limit of {FRAME_LIMIT_BYTES}" in response.remark


@pytest.mark.parametrize(
    ("text", "limit"),
    [
        (b"[" + b"[]," * _limits.BODY_VALUES + b"0]", _limits.BODY_VALUES),
        (b"{1:[" + b"0," * _limits.LENIENT_BODY_VALUES + b"0]}", _limits.LENIENT_BODY_VALUES),
        (b"{1:'" + b"x" * _limits.LENIENT_JSON_BYTES + b"'}", _limits.LENIENT_JSON_BYTES),
        (b"[" * 70 + b"]" * 70, _limits.JSON_DEPTH),
    ],
    ids=["values", "lenient values", "lenient bytes", "depth"],
)
def test_a_request_body_has_a_budget(text, limit):
    with pytest.raises(BodyError, match=f"limit of {limit}"):
        fastjson.loads(text, fastjson.REQUEST_BUDGET)


@pytest.mark.parametrize("text", [f"{{{1 << 64}:0}}", "{{1:0}:0}", '{{"a":[0]}:0}', '{{{"a":0}:0}:0}'])
def test_a_key_cannot_have_a_chosen_hash_or_depth(text):
    with pytest.raises(BodyError, match="key must"):
        fastjson.loads(text, fastjson.REQUEST_BUDGET)


@pytest.mark.parametrize(
    ("extra", "count", "error"),
    [({"x": [0]}, 1, "not a"), ({"x": "x" * 1_024}, 1, "not a"), ({"queueId": 1 << 61}, 1, "not a"), ({}, 26, "limit")],
)
def test_a_queue_in_a_string_cannot_evade_the_budget(extra, count, error):
    keys = [json.dumps({"topic": "t", "brokerName": "b", "queueId": at, **extra}) for at in range(count)]
    text = json.dumps({"messageQueueTable": {key.replace(",", "~"): 0 for key in keys}}).replace("~", "\\u002c")
    with pytest.raises(BodyError, match=error):
        decode_consumer_status(text, fastjson.REQUEST_BUDGET._replace(values=100))


def test_commas_in_strings_are_not_values():
    header = {"code": 10, "extFields": {"queueId": 1, "properties": "\x01\"\\',[{" * 500}}
    assert fastjson.loads(json.dumps(header).encode(), fastjson.HEADER_BUDGET) == header


def test_only_the_metadata_of_a_grpc_request_counts_towards_its_limit():
    large = send_request(body=bytes(3 << 20))
    for _ in range(2000):
        large.MergeFrom(send_request(body=bytes(1024)))
    assert not exceeds_metadata_limit("SendMessage", large.SerializeToString())
    assert exceeds_metadata_limit("AckMessage", large.SerializeToString())
    for hostile in (field(1, b"") * (1 << 20), field(1, field(3, field(2, b"") * (1 << 20))), b"\xff" * (2 << 20)):
        assert exceeds_metadata_limit("SendMessage", hostile)


@pytest.mark.parametrize("size", [32, 127, 128, 16_383, 16_384])
def test_the_metadata_of_a_grpc_send_is_measured_exactly(size):
    count, rest = divmod(_limits.GRPC_METADATA_BYTES - 3 * 32, size)
    fields = field(2, bytes(size)) * count + field(4, bytes(2 << 20))
    assert not exceeds_metadata_limit("SendMessage", field(1, fields + field(1, bytes(32 + rest))))
    assert exceeds_metadata_limit("SendMessage", field(1, fields + field(1, bytes(33 + rest))))


@needs_extension
def test_the_extension_measures_the_metadata_of_a_grpc_send_as_python_does(monkeypatch):
    rng, limit, fits = random.Random(0), 600, wire.hot.fits_metadata_limit
    monkeypatch.setattr(wire, "hot", None)
    monkeypatch.setattr(wire, "GRPC_METADATA_BYTES", limit)
    results = set()
    for _ in range(2_000):
        fields = [field(rng.randint(1, 5), bytes(rng.choice([0, 31, 33, 200]))) for _ in range(9)]
        messages = [field(1, field(4, bytes(limit)) + b"".join(rng.sample(fields, 3))) for _ in range(2)]
        request = bytearray(b"".join(rng.sample([*messages, fields[0]], 3)))
        results.add(is_over := exceeds_metadata_limit("SendMessage", bytes(request)))
        assert fits(bytes(request), limit, 32) != is_over
        request[rng.randrange(8)] = rng.randrange(256)
        assert not (fits(bytes(request), limit, 32) and exceeds_metadata_limit("SendMessage", bytes(request)))
    assert results == {False, True}


async def test_a_grpc_request_with_millions_of_entries_is_not_parsed(tmp_path):
    async with grpc_rig(tmp_path) as rig:
        stream = (await rig.client()).start("SendMessage", pb.SendMessageRequest(messages=[{}] * 600_000))
        status = status_in(await stream.responses())
        assert (status.code, f"limit of {_limits.GRPC_METADATA_BYTES}" in status.message) == (pb.Code.BAD_REQUEST, True)


async def test_a_read_with_many_slow_requests_lets_other_tasks_run(tmp_path, monkeypatch):
    async with cluster_of(1, tmp_path) as (cluster, client):
        await cluster.leader()
        router, ticks = cluster.nodes["n0"].router, iter(range(10**6))
        monkeypatch.setattr(router, "_monotonic", lambda: next(ticks) * 0.008)
        taken, on_frames = [], router.on_frames

        def count(connection, frames):
            rest = on_frames(connection, frames)
            taken.append(len(frames) - len(rest or ()))
            return rest

        monkeypatch.setattr(router, "on_frames", count)
        stream, reader, responses = await cluster.env.net.dial(*cluster.configs["n0"].listen), FrameReader(), []
        await stream.send_parts([encode_command(Command(RequestCode.GET_BROKER_CONFIG, 1)) * 30])
        while len(responses) < 30:
            responses += reader.parse(await stream.receive_some())
        assert max(taken) == 3
        await client.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, send_ext(), b"m")


async def test_idle_connections_do_not_delay_a_health_check(env, nursery):
    listener = await env.net.listen("127.0.0.1", 0)
    await nursery.start(partial(serve_metrics, env, listener, lambda: b"page", LOG))
    idle = [await env.net.dial(*listener.address) for _ in range(_limits.METRICS_CONNECTIONS + 8)]
    with env.clock.fail_after(1):
        assert await get(env.net, listener.address, "/metrics") == (200, b"page")
        assert await idle[0].receive_some() == b""


async def test_silent_connections_evict_each_other_and_no_client(env, nursery):
    listener, handler = await env.net.listen("127.0.0.1", 0), Handler()
    host, port = await nursery.start(partial(serve, env, listener, handler, log=LOG, limits=Limits(connections=4)))
    async with open_client(env, log=LOG) as early, open_client(env, log=LOG) as late:
        await early.call(f"{host}:{port}", ECHO, {})
        for _ in range(20):
            await env.net.dial(host, port)
        await late.call(f"{host}:{port}", ECHO, {})
        assert [not each.is_closed for each in handler.opened].count(True) == 4
        assert not handler.opened[0].is_closed


@pytest.mark.parametrize("limits", [Limits(connections=8), Limits(unfinished_bytes=1_000_000)])
async def test_one_users_connections_do_not_evict_those_of_another(env, nursery, limits):
    class Signed(Handler):
        def on_open(self, connection):
            connection.authenticated_as("leaking" if self.opened else "other")
            super().on_open(connection)

    listener, handler = await env.net.listen("127.0.0.1", 0), Signed()
    address = await nursery.start(partial(serve, env, listener, handler, log=LOG, limits=limits))
    frame, streams = encode_command(Command(ECHO, 1, body=bytes(100_000))), []
    for _ in range(15):
        streams.append(await env.net.dial(*address))
        await streams[-1].send_parts([frame[:-1]])
        await wait_until(lambda: len(handler.opened) == len(streams))
    await wait_until(lambda: handler.opened[1].is_closed)
    assert not handler.opened[0].is_closed


async def test_silent_connections_to_the_raft_port_do_not_keep_a_member_out(tmp_path):
    async with cluster_of(3, tmp_path) as (cluster, _client):
        leader = await cluster.leader()
        follower = next(name for name in cluster.nodes if name != leader)
        await cluster.kill(follower)
        await trio.sleep(1)
        for _ in range(2 * _limits.PEER_HANDSHAKES):
            await cluster.env.net.dial(*cluster.configs[leader].group.peers[leader])
        restarted = await cluster.start(follower)
        await trio.sleep(0.5)
        assert restarted.group.connections_to(leader) is not None


async def test_incomplete_frames_share_a_budget_that_evicts_the_silent_connections(env, nursery):
    listener, handler, limits = await env.net.listen("127.0.0.1", 0), Handler(), Limits(unfinished_bytes=250_000)
    address = await nursery.start(partial(serve, env, listener, handler, log=LOG, limits=limits))
    frame = encode_command(Command(ECHO, 1, body=bytes(100_000)))
    streams = [await env.net.dial(*address) for _ in range(4)]
    for stream in streams:
        await stream.send_parts([frame[:-1]])
        await trio.sleep(0.1)
    assert [each.is_closed for each in handler.opened] == [True, True, False, False]
    for stream in streams[2:]:
        await stream.send_parts([frame[-1:]])
        assert await stream.receive_some()


@pytest.mark.parametrize(("nbytes", "frames"), [(1_000, 400), (300_000, 1)])
async def test_postponed_frames_fill_a_budget_that_slows_their_senders_down(env, nursery, nbytes, frames):
    async def pipeline() -> None:
        await (await env.net.dial(*address)).send_parts([frame * frames])

    def on_frames(connection, some):
        if is_open.is_set():
            return handled.extend(some)
        connection.paused_until = env.clock.monotonic() + 0.1
        return some

    listener, handler = await env.net.listen("127.0.0.1", 0), Handler()
    limits = Limits(unfinished_bytes=2_000_000, postponed_bytes=1_000_000)
    frame, handled, is_open = encode_command(Command(ECHO, 1, body=bytes(nbytes))), [], trio.Event()
    handler.on_frames = on_frames
    address = await nursery.start(partial(serve, env, listener, handler, log=LOG, limits=limits))
    for count in range(1, 61):
        nursery.start_soon(pipeline)
        await wait_until(lambda count=count: sum(each.received_bytes > 0 for each in handler.opened) == count)
    assert sum(each.received_bytes for each in handler.opened) < 2 * limits.postponed_bytes
    stalled = [await env.net.dial(*address) for _ in range(4)]
    for stream in stalled:
        await stream.send_parts([encode_command(Command(ECHO, 1, body=bytes(900_000)))[:9_000]])
    await wait_until(lambda: sum(each.received_bytes > 4_096 for each in handler.opened[60:]) == len(stalled))
    nursery.start_soon(pipeline)
    is_open.set()
    await wait_until(lambda: len(handled) == 61 * frames, limit=10)
    assert not any(each.is_closed for each in handler.opened)


async def test_simultaneous_large_frames_wait_for_room_and_none_is_evicted(env, nursery):
    async def upload(stream) -> None:
        await stream.send_parts([frame[:30_000]])
        await wait_until(lambda: sum(each.received_bytes > 0 for each in handler.opened) == 100)
        await stream.send_parts([frame[30_000:], frame])

    listener, handler, handled = await env.net.listen("127.0.0.1", 0), Handler(), []
    handler.on_frames = lambda _connection, some: handled.extend(some)
    limits = Limits(unfinished_bytes=2_000_000, postponed_bytes=1_000_000, read_bytes=4_096)
    address = await nursery.start(partial(serve, env, listener, handler, log=LOG, limits=limits))
    frame = encode_command(Command(ECHO, 1, body=bytes(60_000)))
    for stream in [await env.net.dial(*address) for _ in range(100)]:
        nursery.start_soon(upload, stream)
    await wait_until(lambda: len(handled) == 200 or any(each.is_closed for each in handler.opened))
    assert len(handled) == 200


async def test_a_small_frame_does_not_wait_behind_huge_ones(env, nursery):
    listener, handler = await env.net.listen("127.0.0.1", 0), Handler()
    limits = Limits(unfinished_bytes=2_000_000, postponed_bytes=1_000_000, read_bytes=4_096)
    host, port = await nursery.start(partial(serve, env, listener, handler, log=LOG, limits=limits))
    for stream in [await env.net.dial(host, port) for _ in range(40)]:
        await stream.send_parts([encode_command(Command(ECHO, 1, body=bytes(400_000)))[:50_000]])
    await wait_until(lambda: sum(each.received_bytes for each in handler.opened) > 1_500_000)
    async with open_client(env, log=LOG) as client:
        with env.clock.fail_after(0.9):
            await client.call(f"{host}:{port}", ECHO, {}, bytes(15_000))


async def test_a_slow_upload_delays_others_for_a_limited_time_and_no_waiting_frame_is_lost(env, nursery):
    def on_frames(connection, some):
        if is_open.is_set():
            return handled.extend(len(body) for _kind, _header, body in some)
        connection.paused_until = env.clock.monotonic() + 0.1
        return some

    async def upload(nbytes: int, bytes_per_s: int) -> None:
        stream, frame = await env.net.dial(*address), encode_command(Command(ECHO, 1, body=bytes(nbytes)))
        await stream.send_parts([frame[:9_000]])
        for start in range(9_000, len(frame), bytes_per_s // 2):
            await trio.sleep(0.5)
            await stream.send_parts([frame[start : start + bytes_per_s // 2]])

    listener, handler = await env.net.listen("127.0.0.1", 0), Handler()
    handler.on_frames, handled, is_open = on_frames, [], trio.Event()
    limits = Limits(postponed_bytes=200_000, idle_s=4)
    address = await nursery.start(partial(serve, env, listener, handler, log=LOG, limits=limits))
    for count, (nbytes, bytes_per_s) in enumerate([(200_000, 400_000), (100_000, 4_096), (20_000, 100_000)], 1):
        nursery.start_soon(upload, nbytes, bytes_per_s)
        await wait_until(lambda count=count: sum(each.received_bytes > 4_096 for each in handler.opened) == count)
        await wait_until(lambda: handler.opened[0].paused_until)
    is_open.set()
    began = env.clock.monotonic()
    await wait_until(lambda: 20_000 in handled, limit=12)
    assert env.clock.monotonic() - began > 9
