"""The limits on what a peer may send and what a node responds, for every port and both protocols.

docs/reference/limits.md has the same table. Each limit lies above what stock clients send.
"""

from __future__ import annotations

from typing import Final

# Requests and responses

FRAME_BYTES: Final = 16 * 1024 * 1024
"""A remoting frame or gRPC message, in either direction."""
HEADER_BYTES: Final = 256 * 1024
"""A remoting header. A send's header holds the message's properties, in which JSON escapes some bytes as six."""
UNAUTHENTICATED_HEADER_BYTES: Final = 64 * 1024
"""A remoting header on a connection that has not yet presented a valid signature, if access control is enforced."""
HEADER_VALUES: Final = 128
"""The fields of a remoting header."""
HEADER_DEPTH: Final = 4
"""The nesting of a field of a remoting header."""
BODY_VALUES: Final = 500_000
"""The values, at any depth, of a request's JSON body."""
LENIENT_BODY_VALUES: Final = 5_000
"""The values of a request's body that only fastjson's dialect can express, because its parser is slow."""
LENIENT_JSON_BYTES: Final = 256 * 1024
"""The size of such a body."""
JSON_DEPTH: Final = 64
"""The nesting of a JSON body."""
REMARK_CHARS: Final = 4096
"""The error text of a remoting response, which may quote the request. A longer one is cut."""
GRPC_METADATA_BYTES: Final = 1024 * 1024
"""A gRPC request, not counting the bodies of its messages."""

# Pools. A newcomer evicts the stalest holder.

CONNECTIONS: Final = 10_000
"""The connections to a node's client ports. A low limit on open files reduces it."""
METRICS_CONNECTIONS: Final = 128
"""The connections to a node's metrics port."""
TLS_HANDSHAKES: Final = 512
"""The TLS handshakes in progress on one kind of port."""
PEER_HANDSHAKES: Final = 64
"""The connections to a broker's Raft port that have not yet proved the cluster secret."""
