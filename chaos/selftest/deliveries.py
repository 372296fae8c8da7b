"""Injected bugs that strand messages only in a combination of features. The `mixed` workload exposes them."""

from __future__ import annotations

import math
from typing import Any

from broker.consume.offsets import is_new_queue
from broker.consume.rates import ConsumeRates
from broker.grpc.backlog import Backlog
from broker.pop import lease_service
from broker.pop.lease_service import LeaseService
from broker.pop.migration import RetryMigration
from broker.pop.select import Selector
from broker.state.floors import TopicFloors
from broker.state.holds import Holds
from chaos.selftest.injection import InjectedBug, Patch, reword
from chaos.sim.full.plan import FREEZE, MIXED, MIXED_SECONDS_OF_FAULTS, SLOW_LISTENERS
from chaos.workloads.mixed import STEADY_GO_CONSUMERS
from quorate.remoting.codes import RETRY_TOPIC_PREFIX


def start_chosen_per_queue(patch: Any) -> None:
    """Injected bug: A new group starts at the end of each queue when a pop first reaches that queue."""
    start_offset = Selector._start_offset

    def at_the_end(self: Selector, group: str, topic: str, queue_id: int, pending_end: int) -> int:
        low, high = self._queues.offsets_of(topic, queue_id)
        is_old = (
            high > low and not topic.startswith(RETRY_TOPIC_PREFIX) and not is_new_queue(self._state, topic, queue_id)
        )
        if is_old and self._batcher.next_offset(group, topic, queue_id) is None:
            self._state.offsets.update(group, topic, queue_id, high - 1)
        return start_offset(self, group, topic, queue_id, pending_end)

    patch.setattr(Selector, "starts", lambda *_, **__: {})
    patch.setattr(Selector, "_start_offset", at_the_end)


def late_receive_confirms(patch: Any) -> None:
    """Injected bug: A receive that a frozen node has delayed counts as evidence that the previous response arrived."""
    reword(patch, LeaseService, "_is_in_time", ("return is_early and", "return"))
    patch.setattr(lease_service, "EVIDENCE_WAIT_S", math.inf)
    # A follower that resumes usually notices the loss itself, depending on which of its connections it reads first.
    patch.setattr(Backlog, "_note_loss", lambda _self: None)


def pause_taken_for_timeout(patch: Any) -> None:
    """Injected bug: A receive that a full cache has delayed gets the messages of the previous response again."""
    reword(patch, LeaseService, "_has_arrived", ("return lease.is_read or", "return"))


def pause_ends_lease(patch: Any) -> None:
    """Injected bug: A consumer that has read its response loses those messages during a long pause."""
    reword(patch, LeaseService, "note_read", ("else math.inf", "else 0.0"))


def resends_not_popped(patch: Any) -> None:
    """Injected bug: Resent dead letters stay in the group's pull retry topic, which pops do not read."""
    patch.setattr(RetryMigration, "_unread_by_pops", lambda *_: ())


def pull_retries_not_popped(patch: Any) -> None:
    """Injected bug: The retries of a pull consumer do not reach the gRPC consumer that takes over from it."""
    resends_not_popped(patch)


def shutdown_costs_an_attempt(patch: Any) -> None:
    """Injected bug: The messages that a push consumer holds at a clean shutdown lose an attempt, as after a crash."""
    client_gone = LeaseService.client_gone
    patch.setattr(LeaseService, "client_gone", lambda self, client_id, _is_clean: client_gone(self, client_id, False))


def holds_ignored(patch: Any) -> None:
    """Injected bug: Retention deletes the messages of a topic with `hold.unread`."""
    patch.setattr(Holds, "floor", lambda _self: 1 << 62)


def floors_not_restored(patch: Any) -> None:
    """Injected bug: A node that starts from a checkpoint has no floors."""
    patch.setattr(TopicFloors, "restore", lambda _self, _snapshot: None)


def rates_not_charged(patch: Any) -> None:
    """Injected bug: Deliveries do not use up a group's rate."""
    patch.setattr(ConsumeRates, "charge", lambda *_: None)


def _bug(inject: Patch, first: int, expected: str, kind: str, **changes: Any) -> InjectedBug:
    """Define an injected bug that the seed `first` exposes under faults of `kind`, with a violation like `expected`."""
    settings = {"workloads": (MIXED,), "fault_seconds": MIXED_SECONDS_OF_FAULTS, "fault_interval": 3.0, "rate": 8.0}
    return InjectedBug(inject, first, expected, {**settings, "kinds": (kind,), **changes})


_TRIMMED = {"segment_bytes": 65_536, "record_bytes_max": 10_000, "retention_seconds": 3.0, "fault_seconds": 12.0}
_SLOW = {"workloads": (SLOW_LISTENERS,), "fault_interval": 1e9, "fault_seconds": 12.0}
_STEADY = {"features": (STEADY_GO_CONSUMERS,), "fault_interval": 1.0}
INJECTED = (
    # A group starts at the end of a queue only if the queue's first message has expired or left the page cache.
    _bug(start_chosen_per_queue, 3, "has never reached the group", "transfer", fault_seconds=8.0, hot_bytes=1024),
    _bug(late_receive_confirms, 0, "has never reached the group", FREEZE, **_STEADY),
    _bug(pause_taken_for_timeout, 1, "although nothing has failed", "transfer", **_SLOW),
    _bug(pause_ends_lease, 12, "although nothing has failed", "transfer", **_SLOW),
    _bug(resends_not_popped, 105, "was resent but has not arrived", "transfer"),
    _bug(pull_retries_not_popped, 13, "was neither acknowledged nor redelivered", "transfer"),
    _bug(shutdown_costs_an_attempt, 20, "is a dead letter after at most", "transfer"),
    _bug(holds_ignored, 2, "has never reached the group", "retention", holds_unread=True, **_TRIMMED),
    _bug(floors_not_restored, 3, "differ: floors", "kill", purges=True, fault_seconds=12.0),
    _bug(rates_not_charged, 0, "at a rate of 2", "transfer", consume_rate=2, fault_seconds=8.0),
)
