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
HEADER_VALUES: Final = 256
"""The members, at any depth, of a remoting header."""
HEADER_DEPTH: Final = 4
"""The nesting of a remoting header."""
JSON_DEPTH: Final = 64
"""The nesting of a JSON body."""
