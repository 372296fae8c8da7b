"""Builds the status that every response of RocketMQ's gRPC protocol carries."""

from __future__ import annotations

from typing import Final

from quorate.grpc import messages as pb
from quorate.grpc.http2 import GrpcCode

TEXT_LENGTH_MAX: Final = 2_000
"""Longer status texts are truncated, because they may quote a client's input."""
_STREAM_ERRORS: Final[dict[int, int]] = {
    pb.Code.BAD_REQUEST: GrpcCode.INVALID_ARGUMENT,
    pb.Code.CLIENT_ID_REQUIRED: GrpcCode.INVALID_ARGUMENT,
    pb.Code.UNAUTHORIZED: GrpcCode.UNAUTHENTICATED,
    pb.Code.FORBIDDEN: GrpcCode.PERMISSION_DENIED,
    pb.Code.TOO_MANY_REQUESTS: GrpcCode.RESOURCE_EXHAUSTED,
}


def status_response(code: int, text: str) -> bytes:
    """Encode a response that has only a status.

    The result is valid for every RPC, because the status is field 1 of every response type.
    """
    status = pb.Status(code=code, message=text[:TEXT_LENGTH_MAX].encode(errors="replace"))
    encoded: bytes = pb.HeartbeatResponse(status=status).SerializeToString()
    return encoded


def stream_error(code: int) -> int:
    """Return the gRPC status that ends a Telemetry stream because of an error with the `pb.Code` `code`."""
    return _STREAM_ERRORS.get(code, GrpcCode.UNAVAILABLE)


OK_RESPONSE: Final = status_response(pb.Code.OK, "OK")
