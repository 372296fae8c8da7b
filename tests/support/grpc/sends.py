"""Builds the messages and requests of gRPC producers."""

from __future__ import annotations

from typing import Any

from quorate.grpc import messages as pb


def message(
    message_id: str, body: bytes = b"body", *, topic: str = "T", user: dict[str, str] | None = None, **system: Any
) -> Any:
    """Return a `pb.Message` with the given user properties and `pb.SystemProperties` fields."""
    properties = pb.SystemProperties(message_id=message_id, **system)
    return pb.Message(topic=pb.Resource(name=topic), body=body, user_properties=user, system_properties=properties)


def timestamp(wall_ms: int) -> Any:
    return pb.Timestamp(seconds=wall_ms // 1000, nanos=wall_ms % 1000 * 1_000_000)
