"""Finds the topic from which a retry or a dead letter has come."""

from __future__ import annotations

from broker.state.claims import Claims
from broker.state.offsets import OffsetTable
from quorate.remoting.names import possible_origins


def origin_of(offsets: OffsetTable, claims: Claims, group: str, named: str) -> str:
    """Return the one of the `possible_origins` that the group reads here, or else the one that it claims."""
    names, claimed = possible_origins(group, named), claims.get_pending(group) or ()
    read = [each for each in names if offsets.has_offsets(group, each)]
    return (read or [each for each in reversed(names) if each in claimed] or names)[0]
