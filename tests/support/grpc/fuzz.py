"""Seeded fuzzing of the gRPC server: valid sessions with damaged bytes, and with random frames inserted."""

from __future__ import annotations

import random
from collections.abc import Iterable
from contextlib import suppress

import trio
from hpack import Encoder

from quorate.grpc.http2 import SERVICE_PATH
from quorate.runtime.env import Env
from tests.support.env import wait_until
from tests.support.grpc.client import connect, framed
from tests.support.grpc.echo import echo_server

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, END_HEADERS = 1, 4


def request_headers(method: bytes) -> list[tuple[bytes, bytes]]:
    return [
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":authority", b"test"),
        (b":path", SERVICE_PATH + method),
        (b"content-type", b"application/grpc"),
    ]


def frame(kind: int, flags: int, stream_id: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream_id.to_bytes(4) + payload


def random_session(rng: random.Random) -> list[bytes]:
    """Return the frames of a client whose streams are interleaved, and mostly well formed."""
    encoder, frames, last_id = Encoder(), [frame(SETTINGS, 0, 0, b"")], -1
    for _ in range(rng.randrange(1, 30)):
        choice, stream_id = rng.random(), max(1, last_id - 2 * rng.randrange(2))
        ends = END_STREAM * (rng.random() < 0.5)
        if choice < 0.3 or last_id < 0:
            last_id += 2
            headers = request_headers(rng.choice([b"Echo", b"Chat", b"Hold", b"Hold", b"?"]))
            headers.append((b"grpc-timeout", rng.choice([b"1n", b"1m", b"1H", b"1H", b"S"])))
            frames.append(frame(HEADERS, END_HEADERS | (choice < 0.03), last_id, encoder.encode(headers, False)))
        elif choice < 0.8:
            data = framed(rng.randbytes(rng.randrange(20)))
            data = rng.choice([data, data, data, data * 2, data[:3], data[3:], b"", b"\0\0\xf0\0\0"])
            frames.append(frame(DATA, ends, stream_id, data))
        elif choice < 0.97:
            others = [
                frame(RST_STREAM, 0, stream_id, bytes(4)),
                frame(HEADERS, END_HEADERS | END_STREAM, stream_id, b""),
                frame(SETTINGS, 0, 0, b"\0\4" + rng.choice([0, 3, 2**31 - 1]).to_bytes(4)),
                frame(WINDOW_UPDATE, 0, stream_id, rng.choice([0, 1, 2**31 - 1]).to_bytes(4)),
                frame(PING, ends, 0, bytes(8)),
                frame(GOAWAY, 0, 0, bytes(8)),
            ]
            frames.append(rng.choice(others))
        else:
            frames.append(frame(rng.randrange(18), rng.randrange(64), stream_id, rng.randbytes(rng.randrange(10))))
    return frames


async def fuzz_server(env: Env, seeds: Iterable[int]) -> None:
    """Run one session per seed. The server must keep serving another client, and must end every call."""
    async with echo_server(env, is_enforcing=True) as server, connect(env, server.address) as bystander:
        await bystander.call("Echo", b"", headers={"authorization": "valid"})
        for seed in seeds:
            rng = random.Random(seed)
            data = bytearray(b"".join(random_session(rng)))
            for _ in range(rng.choice([0, 0, 1, 3])):
                data[rng.randrange(len(data))] = rng.randrange(256)
            data[:0] = PREFACE
            count = len(server.opened)
            stream = await env.net.dial(*server.address)
            with suppress(trio.BrokenResourceError):
                while data:
                    size = rng.randrange(len(PREFACE), 400)
                    await stream.send_parts([bytes(data[:size])])
                    del data[:size]
                    await trio.sleep(0.002)
                    if server.held and rng.random() < 0.5:
                        call = server.held.pop(rng.randrange(len(server.held)))
                        call.respond(call.body)
                        if rng.random() < 0.2:
                            call.connection.go_away()
                        call.connection.flush()
            stream.abort()
            await wait_until(lambda count=count: len(server.closed) == count, what=f"the close of seed {seed}")  # type: ignore[misc]
            assert server.closed[-1].open_calls == 0, seed
            assert all(call.is_done for call in server.held), seed
            server.held.clear()
        assert await bystander.call("Echo", b"a") == [b"a"]
        shared = server.opened[0]._server
        assert (shared.backlog.nbytes, shared.unauthenticated.nbytes) == (0, 0)
