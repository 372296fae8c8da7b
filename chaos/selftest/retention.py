"""Injected bugs in the decision to delete, in work queues and in reads. The `retention` workload exposes them."""

from __future__ import annotations

from functools import partial
from typing import Any

from broker.consume.task_reads import TaskReads
from broker.pop.service import PopService
from broker.retention.expired import ExpiredMessages
from broker.retention.limits import TopicRetention
from broker.state.holds import Holds
from broker.state.reader import MessageReader
from broker.storage.queue_checksums import QueueChecksums
from chaos.selftest.injection import InjectedBug, reword
from chaos.sim.full.plan import DAMAGED_READS, FILLING, INDEX_FLIP, SEGMENT_FLIP
from chaos.workloads.retention import ARCHIVE, BACKLOG, EVENTS, HUGE_BACKLOG
from chaos.workloads.task_groups import CLONE, COMPETING_POPS, DEPLOY, FILTERS, MQADMIN
from dledger.limits import Shortage, Situation


def topic_size_overestimated(patch: Any) -> None:
    """Injected bug: `reserve.bytes` hides a tenth more than it should."""
    reword(patch, TopicRetention, "_beyond_limits", ("ends) - limit", "ends) - limit * 9 // 10"))


def garbage_counts_as_visible(patch: Any) -> None:
    """Injected bug: A filling disk hides what it lacks, although it could free garbage instead."""
    reword(patch, Shortage, "room", ("max(self.holds, visible)", "visible"))


def long_lived_hidden_first(patch: Any) -> None:
    """Injected bug: A filling disk hides long-lived messages before ordinary ones."""
    reword(patch, TopicRetention, "_hide_oldest", ("(False, True)", "(True, False)"))


def needed_deleted_by_default(patch: Any) -> None:
    """Injected bug: With `delete_when_full = "unneeded"`, a filling disk deletes held messages too."""
    reword(patch, Situation, "rooms", ("self.deletes is True", "bool(self.deletes)"))


def renamed_group_finishes_tasks(patch: Any) -> None:
    """Injected bug: A deleted group's unfinished tasks return to their queue only if it has no other subscriber."""
    patch.setattr(Holds, "leaving_tasks", lambda holds, group: partial(holds.is_last_of_work_queue, group))


def clone_finishes_tasks(patch: Any) -> None:
    """Injected bug: A group is taken to have received the tasks before its cloned offsets."""
    patch.setattr(TaskReads, "skipping", lambda *_, **_options: [])


def filtered_tasks_not_counted(patch: Any) -> None:
    """Injected bug: A task that matches no group's filter is not counted as expired."""
    patch.setattr(ExpiredMessages, "_tasks_skipped", lambda *_: None)


def damage_taken_for_deletion(patch: Any) -> None:
    """Injected bug: A read leaves out a damaged message, as if retention had deleted it."""
    patch.setattr(MessageReader, "is_damaged", lambda *_: False)


def grpc_skips_damage(patch: Any) -> None:
    """Injected bug: Only an ordered gRPC receive leaves out a damaged message."""
    reword(
        patch, PopService, "_read_cold", ("is_damaged(position)", "is_damaged(position) and not pop.request.receiver")
    )


def pull_trusts_page_cache(patch: Any) -> None:
    """Injected bug: An unfiltered pull or pop of an ordinary topic verifies no message that is in memory."""
    patch.setattr(MessageReader, "is_fresh", lambda *_: True)


def former_filter_skips_tasks(patch: Any) -> None:
    """Injected bug: During a deployment, a pop skips the tasks that only the other filter matches."""
    reword(patch, PopService, "_share_tasks", ("sorted(map(list, recent)) if others else []", "own"))


def trim_trusts_index(patch: Any) -> None:
    """Injected bug: A trim rests on ConsumeQueue entries that nothing has checked."""
    patch.setattr(QueueChecksums, "mismatches", lambda *_arguments: [])


def _calm(*features: str, **changes: Any) -> dict[str, Any]:
    return {**FILLING, "delete_when_full": "unneeded", "fault_interval": 1e9, "features": features, **changes}


_LARGE_DISK = 64 * FILLING["segment_bytes"]
"""A small disk rejects sends before it reaches the watermark for deletions, to keep `DRAIN_SEGMENTS` free."""
_UNACCOUNTED = "neither acknowledged nor dead letters"
INJECTED = (
    InjectedBug(topic_size_overestimated, 0, "justifies events", _calm(EVENTS, "reserve.bytes")),
    InjectedBug(garbage_counts_as_visible, 0, "ordinary messages", _calm(EVENTS)),
    InjectedBug(long_lived_hidden_first, 0, "long-lived messages", _calm(BACKLOG, EVENTS, ARCHIVE)),
    InjectedBug(needed_deleted_by_default, 0, "needed messages", _calm(BACKLOG, HUGE_BACKLOG, disk_bytes=_LARGE_DISK)),
    InjectedBug(renamed_group_finishes_tasks, 4, _UNACCOUNTED, _calm("rename", "failures")),
    InjectedBug(clone_finishes_tasks, 0, _UNACCOUNTED, _calm(CLONE, MQADMIN)),
    InjectedBug(filtered_tasks_not_counted, 0, _UNACCOUNTED, _calm(FILTERS)),
    InjectedBug(
        damage_taken_for_deletion, 0, "skips the visible", _calm(ARCHIVE, kinds=(DAMAGED_READS,), fault_interval=1.0)
    ),
    InjectedBug(
        grpc_skips_damage, 0, "gRPC receive returns", _calm(ARCHIVE, kinds=(DAMAGED_READS,), fault_interval=1.0)
    ),
    InjectedBug(pull_trusts_page_cache, 0, "a pull returns", _calm(ARCHIVE, kinds=(SEGMENT_FLIP,), fault_interval=1.0)),
    InjectedBug(former_filter_skips_tasks, 0, "the new filter matches", _calm(DEPLOY, COMPETING_POPS)),
    InjectedBug(
        trim_trusts_index, 16, "justifies archive", _calm(ARCHIVE, kinds=(INDEX_FLIP,), fault_interval=1.0, rate=1e-6)
    ),
)
