"""The workloads for real clusters: every simulator workload, one whose consumers start late, and one that uses gRPC."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from chaos.checkers.messages import PLAIN
from chaos.checkers.verdict import Checker
from chaos.workloads import catalogue
from chaos.workloads.grpc_orders import GROUP, ORDERED_GROUP, TOPIC, GrpcOrders
from chaos.workloads.orders import Backlog


def workloads_with(prefix: str) -> catalogue.Catalogue:
    """Return the workloads, with checkers for topics and groups that begin with `prefix`."""
    popped = catalogue.pop_checkers(prefix + TOPIC, prefix + GROUP, prefix + ORDERED_GROUP)
    return {
        **catalogue.workloads_with(prefix),
        "backlog": (Backlog, PLAIN),
        GrpcOrders.kind: (GrpcOrders, (*PLAIN, *popped)),
    }


WORKLOADS: Final = workloads_with("")


def group_of(make_checker: Callable[[], Checker]) -> str | None:
    """Return the consumer group that a checker of the catalogue is limited to, which is its first argument."""
    return str(make_checker.args[0]) if isinstance(make_checker, partial) else None
