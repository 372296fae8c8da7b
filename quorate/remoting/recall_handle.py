"""Recall handles: tokens with which a producer can cancel a scheduled message before it is due."""

from __future__ import annotations

import base64
from typing import Final

_VERSION: Final = "v1"


def recall_handle(topic: bytes, broker_name: str, due_ms: int, unique: bytes) -> str:
    """Encode the token with which a producer can cancel a scheduled message. `unique` is the message's id
    (UNIQ_KEY)."""
    text = b" ".join((_VERSION.encode(), topic, broker_name.encode(), b"%d" % due_ms, unique))
    return base64.urlsafe_b64encode(text).decode()


def read_recall_handle(handle: str) -> tuple[str, str, int, str]:
    """Decode a recall handle into (topic, broker name, due time, UNIQ_KEY). Raises ValueError."""
    parts = base64.urlsafe_b64decode(handle.encode()).decode().split(" ")
    if parts[0] != _VERSION or len(parts) < 5:
        raise ValueError("recall handle is invalid")
    return parts[1], parts[2], int(parts[3]), parts[4]
