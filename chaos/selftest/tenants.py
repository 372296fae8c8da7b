"""Injected bugs that let one user harm another. Each was a real bug that has been fixed."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any

from broker import turns
from broker.cluster import forward_server
from broker.consume import subscription_queue
from broker.monitoring.group_reports import GroupReporter
from broker.pop.revive import PopReviver
from broker.produce import reappend
from broker.remoting import router
from broker.state.locks import QueueLocks
from chaos.selftest.injection import InjectedBug, reword
from chaos.sim.full.plan import CARELESS
from dledger.driver import reads


def delivery_count_overflows(patch: Any) -> None:
    """Injected bug: The redelivery of a message with the highest delivery count raises an exception."""
    patch.setattr(reappend, "RECONSUME_TIMES_MAX", math.inf)


def redeliveries_fail_together(patch: Any) -> None:
    """Injected bug: A redelivery that fails takes those of other users with it, and nothing is logged."""

    def log(reviver: PopReviver, redeliveries: Any) -> None:
        with suppress(Exception):
            reviver._propose(redeliveries)

    delivery_count_overflows(patch)
    patch.setattr(PopReviver, "_log", log)


def report_shows_denied_keys(patch: Any) -> None:
    """Injected bug: The report on a group has the order keys and exception texts of a denied topic."""
    reword(patch, GroupReporter, "add_details", ("may_read(part.topic)", "True"))


def bursts_served_at_once(patch: Any) -> None:
    """Injected bug: A burst of requests is served in one pass, however it has arrived."""
    patch.setattr(reads, "SLICE_SECONDS", math.inf)
    for module in (turns, router, forward_server):  # any of their time slices may divide the same burst
        patch.setattr(module, "SOFT_LIMIT_S", math.inf)


def empty_locks_scan(patch: Any) -> None:
    """Injected bug: Each of a burst of empty lock requests scans all locks of its owner."""
    bursts_served_at_once(patch)
    reword(patch, QueueLocks, "release_expired", ("takewhile", "filter"))


def subscriptions_not_limited(patch: Any) -> None:
    """Injected bug: A burst of new groups buffers all their first offsets at once."""
    patch.setattr(subscription_queue, "UNCOMMITTED_MAX", math.inf)


INJECTED = (
    InjectedBug(delivery_count_overflows, 0, "failed to handle a task", CARELESS),
    InjectedBug(redeliveries_fail_together, 0, "deadlines: the redelivery", CARELESS),
    InjectedBug(report_shows_denied_keys, 0, "reads a denied topic", CARELESS),
    InjectedBug(bursts_served_at_once, 1, "operations in one pass", CARELESS),
    InjectedBug(empty_locks_scan, 87, "release_expired", CARELESS),
    InjectedBug(subscriptions_not_limited, 59, "uncommitted at once", CARELESS),
)
