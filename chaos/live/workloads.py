"""The workloads for real clusters: every simulator workload, one whose consumers start late, and one that uses gRPC."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from chaos.checkers.messages import PLAIN
from chaos.checkers.pop_delivery import PopDelivery
from chaos.checkers.pop_order import PopOrder
from chaos.checkers.pop_visibility import PopVisibility
from chaos.checkers.verdict import Checker
from chaos.workloads import catalogue
from chaos.workloads.backlog import Backlog
from chaos.workloads.grpc_orders import GROUP, ORDERED_GROUP, TOPIC, GrpcOrders
from chaos.workloads.workload import Workload

WORKLOADS: Final[Mapping[str, tuple[type[Workload], tuple[Callable[[], Checker], ...]]]] = {
    **catalogue.WORKLOADS,
    "backlog": (Backlog, PLAIN),
    GrpcOrders.kind: (
        GrpcOrders,
        (
            *PLAIN,
            partial(PopVisibility, GROUP),
            partial(PopVisibility, ORDERED_GROUP, is_ordered=True),
            partial(PopDelivery, GROUP, TOPIC),
            partial(PopDelivery, ORDERED_GROUP, TOPIC, is_ordered=True),
            partial(PopOrder, ORDERED_GROUP),
        ),
    ),
}
