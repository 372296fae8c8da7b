"""The format of the peer messages that carry forwarded requests, and the limits on which both sides rely."""

from __future__ import annotations

import struct
from typing import Final

LEADER_WAIT_S: Final = 2.0
"""Default time that an operation waits for a leader."""
IN_FLIGHT_MAX: Final = 10_000
"""Maximum number of forwarded requests that await a response. Further requests are rejected as overload."""
IN_FLIGHT_BYTES_MAX: Final = 64 * 1024 * 1024
"""Maximum total size of the forwarded operations that are kept in memory for a possible retry."""
BATCH_ENCODING: Final = 65
"""The encoding of a `Batch`'s payload. The leader may respond to it with several messages."""

WIRE_VERSION: Final = 1
HEAD = struct.Struct("<BBQ")
"""The start of every forwarding message: kind, wire version, request id."""
REQUEST_REST = struct.Struct("<BBHHII")
"""The header fields that follow `HEAD` in a forwarded request.

They are: encoding, length of the client's host, client's port, length of the user's name, header length, body length.
The name is empty if the forwarding node has not authenticated the request.
"""
NODE_NAME: Final = "@node"
"""Takes the place of the user's name if the sender is a node of the cluster. No user can have this name."""

Payload = tuple[int, bytes, bytes]
"""A serialized operation: (encoding, header, body). The encoding selects the protocol handler."""


def head(kind: int, request_id: int) -> bytes:
    return HEAD.pack(kind, WIRE_VERSION, request_id)
