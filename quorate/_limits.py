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

# Listings

PAGE_BYTES: Final = 1024 * 1024
"""A page of a listing ends with the row that takes it to this size."""
PAGE_ROWS: Final = 2_000
"""The topics, groups, clients or queues that a node examines for one page."""
LONG_RESPONSES: Final = 2
"""The large responses that a broker builds at a time. Further requests wait."""
REGISTRATION_TOPICS: Final = 1_000
"""The topics in one registration of a broker with Quorate's name servers. More topics are sent in parts."""
TOPIC_CONSUMERS: Final = 10_000
"""The consumer groups that one report on topics describes. Further groups are only counted."""

# Pools. A newcomer evicts the stalest holder.

CONNECTIONS: Final = 10_000
"""The connections to a node's client ports. A low limit on open files reduces it."""
UNAUTHENTICATED_BYTES: Final = 64 * 1024 * 1024
"""The unfinished requests of all connections without a valid signature, if access control is enforced."""
UNFINISHED_BYTES: Final = 128 * 1024 * 1024
"""The unfinished requests of all other connections: incomplete ones, and those that wait for their client to read."""
UNSENT_BYTES: Final = 128 * 1024 * 1024
"""The responses that clients have not yet read."""
METRICS_CONNECTIONS: Final = 128
"""The connections to a node's metrics port."""
TLS_HANDSHAKES: Final = 512
"""The TLS handshakes in progress on one kind of port."""
PEER_HANDSHAKES: Final = 64
"""The connections to a broker's Raft port that have not yet proved the cluster secret."""

# The console

CONSOLE_HEADER_BYTES: Final = 64 * 1024
"""The request line and headers of a request to the console."""
CONSOLE_FORM_BYTES: Final = 1024 * 1024
"""A form that is posted to the console."""
CONSOLE_FORM_FIELDS: Final = 2000
"""The fields of such a form."""
CONSOLE_WAITING_CONNECTIONS: Final = 256
"""The console's connections that are idle, or have not yet sent a whole request."""
CONSOLE_UPLOADS: Final = 32
"""The forms of more than 16 KiB that the console is receiving."""
CONSOLE_REQUESTS: Final = 256
"""The requests that the console is serving."""
CONSOLE_STREAMS: Final = 64
"""The event streams of the console's live pages."""
CONSOLE_SESSIONS: Final = 1000
"""The console's logins."""
CONSOLE_SESSIONS_PER_USER: Final = 20
"""The console's logins with one access key."""
