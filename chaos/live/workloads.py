"""The workloads for real clusters: every simulator workload, plus a "backlog" workload whose consumers start late."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from chaos.checkers.messages import PLAIN
from chaos.checkers.verdict import Checker
from chaos.workloads import catalogue
from chaos.workloads.backlog import Backlog
from chaos.workloads.workload import Workload

WORKLOADS: Final[Mapping[str, tuple[type[Workload], tuple[Callable[[], Checker], ...]]]] = {
    **catalogue.WORKLOADS,
    "backlog": (Backlog, PLAIN),
}
