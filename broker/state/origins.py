"""Finds the topic from which a retry or a dead letter has come."""

from __future__ import annotations

from broker.state.claims import Claims
from broker.state.offsets import OffsetTable
from quorate.grpc.namespaces import in_namespace


def possible_origins(group: str, named: str) -> list[str]:
    """Return the topics that the RETRY_TOPIC of a group's retry may mean.

    Java's orderly consumer leaves out the namespace, with which the group's name begins too.
    """
    namespace, separator, _rest = group.partition("%")
    return list(dict.fromkeys((named, in_namespace(named, namespace)))) if separator and named else [named]


def origin_of(offsets: OffsetTable, claims: Claims, group: str, named: str) -> str:
    """Return the one of the `possible_origins` that the group reads here, or else the one that it claims."""
    names, claimed = possible_origins(group, named), claims.get_pending(group) or ()
    read = [each for each in names if offsets.has_offsets(group, each)]
    return (read or [each for each in reversed(names) if each in claimed] or names)[0]
