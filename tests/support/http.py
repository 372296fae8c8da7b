"""A minimal HTTP client for the metrics port of a node."""

from __future__ import annotations

import trio

from quorate.runtime.env import Net


async def get(net: Net, address: tuple[str, int] | None, path: str) -> tuple[int, bytes]:
    """Send one GET request, and return the status and the body. The status is 0 if the server just closes."""
    assert address is not None
    received = b""
    stream = await net.dial(*address)
    try:
        await stream.send_parts([f"GET {path} HTTP/1.1\r\nHost: node\r\n\r\n".encode()])
        while data := await stream.receive_some():
            received += data
            head, is_complete, body = received.partition(b"\r\n\r\n")
            if is_complete and b"content-length: %d\r\n" % len(body) in head + b"\r\n":
                return int(head.split()[1]), body
    except trio.BrokenResourceError:
        return 0, b""
    finally:
        await stream.aclose()
    return 0, b""
