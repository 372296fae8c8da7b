"""Builds the status that every response of RocketMQ's gRPC protocol carries."""

from __future__ import annotations

from typing import Final

from quorate.grpc import messages as pb

TEXT_LENGTH_MAX: Final = 2_000
"""Longer status texts are truncated, because they may quote a client's input."""


def status_response(code: int, text: str) -> bytes:
    """Encode a response that has only a status.

    The result is valid for every RPC, because the status is field 1 of every response type.
    """
    status = pb.Status(code=code, message=text[:TEXT_LENGTH_MAX].encode(errors="replace"))
    encoded: bytes = pb.HeartbeatResponse(status=status).SerializeToString()
    return encoded


OK_RESPONSE: Final = status_response(pb.Code.OK, "OK")
