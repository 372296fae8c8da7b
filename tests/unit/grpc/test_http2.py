"""The client side of `Http2`, and seeded fuzzing of the server with damaged and random frames."""

from __future__ import annotations

from collections import defaultdict

from quorate.grpc.http2 import STREAMS_MAX, Headers, Http2, frame_message, take_message
from tests.support.env import test_env
from tests.support.grpc.echo import echo_server
from tests.support.grpc.fuzz import fuzz_server, request_headers


class Responses:
    def __init__(self) -> None:
        self.headers: dict[int, dict[bytes, bytes]] = defaultdict(dict)
        self.data: dict[int, bytearray] = defaultdict(bytearray)
        self.closed: list[int] = []

    def on_headers(self, stream_id: int, headers: Headers, _is_last: bool) -> None:
        self.headers[stream_id].update(headers)

    def on_data(self, stream_id: int, data: bytes, _is_last: bool) -> None:
        self.data[stream_id] += data

    def on_stream_closed(self, stream_id: int) -> None:
        self.closed.append(stream_id)


async def test_the_client_side_queues_calls_beyond_the_stream_limit() -> None:
    env, responses = test_env(), Responses()
    client = Http2(responses, is_client=True)
    bodies = [bytes(300_000), *(b"%d" % n for n in range(STREAMS_MAX + 10))]
    async with echo_server(env) as server:
        stream = await env.net.dial(*server.address)
        ids = [client.request(request_headers(b"Echo"), frame_message(body)) for body in bodies]
        while len(responses.closed) < len(ids):
            await stream.send_parts([client.output()])
            client.receive(await stream.receive_some())
        assert [take_message(responses.data[each], 1_000_000) for each in ids] == bodies
        assert {responses.headers[each][b"grpc-status"] for each in ids} == {b"0"}
        assert max(server.batches) <= STREAMS_MAX
        server.opened[0].go_away()
        client.receive(await stream.receive_some())
        assert not client.can_request


async def test_damaged_input_ends_at_most_its_connection() -> None:
    await fuzz_server(test_env(), range(60))
