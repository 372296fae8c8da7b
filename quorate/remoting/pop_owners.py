"""The JSON bodies of ATTACH_OWNERS and CONFIRM_OWNED, the Quorate extensions that tie popped messages to a consumer.

An owner is one consumer that pops, or keeps keys in order. Only it and the brokers know its random token.
`broker.pop.owners` describes the protocol.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from quorate._limits import CONNECTION_GROUPS, OWNER_POPS, OWNER_TOKEN_CHARS
from quorate.remoting.command import Int32

LONGEST_S: Final = 86_400
OWNED_LOCK_S: Final = 6.0
"""The lease of a queue lock that names an owner."""

Token = Annotated[str, msgspec.Meta(min_length=1, max_length=OWNER_TOKEN_CHARS)]
Seconds = Annotated[float, msgspec.Meta(gt=0, le=LONGEST_S)]
Serials = Annotated[list[Annotated[int, msgspec.Meta(ge=0, lt=1 << 60)]], msgspec.Meta(max_length=OWNER_POPS)]
"""Few and small enough to be hashed quickly, however they were chosen."""
Offsets = list[tuple[str, Int32, list[int]]]
"""Rows of (stored topic, queue id, queue offsets)."""


class Attachment(msgspec.Struct, kw_only=True):
    """The request body of ATTACH_OWNERS. It replaces the previous one of its connection."""

    owners: Annotated[dict[Token, Seconds], msgspec.Meta(max_length=CONNECTION_GROUPS)]
    """Maps each owner to how long it stays attached without another request."""
    unreachable_s: Seconds
    """How soon the broker must notice that the client's host no longer responds."""


class Confirmation(msgspec.Struct, kw_only=True):
    """The request body of CONFIRM_OWNED. The response body is the `Offsets` that the owner has lost."""

    owner: Token
    messages: Offsets
    """All messages of this Raft group that the owner has, or has yet to acknowledge."""
    next_pop: int
    """The serial number of the owner's next pop."""
    pending_pops: Serials
    """The earlier pops whose responses may still arrive."""
    unreadable_pops: Serials
    """The pops whose responses the owner could not decode. Their messages lose an attempt."""
