"""Injected bugs in compaction and work queues. The `compaction` workload exposes them."""

from __future__ import annotations

from typing import Any

from broker.consume.offsets import OffsetService
from broker.consume.task_audit import TaskAudit
from broker.retention import visible
from chaos.selftest.injection import InjectedBug, reword
from chaos.sim.full.plan import COMPACTING, INTERRUPT
from chaos.workloads.compaction import STRAY_COMMITS
from dledger.retention import Retention
from dledger.store.retained import RetainedWriter


def compacts_after_one_checkpoint(patch: Any) -> None:
    """Injected bug: Compaction replaces files as soon as the newer checkpoint covers them."""
    reword(patch, Retention, "_new_compactor", ("min(*self._checkpoints, ", "min(self._checkpoints[1], "))


def retained_file_not_synced(patch: Any) -> None:
    """Injected bug: A retained file is renamed without a sync."""
    reword(patch, RetainedWriter, "finish", ("self._file.sync_now()", "pass"))


def pins_not_copied(patch: Any) -> None:
    """Injected bug: Compaction drops the pinned messages."""
    patch.setattr(visible, "_pinned", lambda *_: [])


def commit_skips_tasks(patch: Any) -> None:
    """Injected bug: A work queue accepts an offset beyond its end."""
    reword(patch, OffsetService, "update", ("return Failure(ErrorCode.INVALID_ARGUMENT, message)", "pass"))
    patch.setattr(TaskAudit, "_correct", lambda *_: None)  # it would rewind that offset


_STRAY = {**COMPACTING, "features": (STRAY_COMMITS,), "fault_interval": 1e9}
_INTERRUPTED = {**COMPACTING, "flush": "sync", "kinds": (INTERRUPT,)}
INJECTED = (
    InjectedBug(compacts_after_one_checkpoint, 0, "cannot start from its own files", _INTERRUPTED),
    InjectedBug(retained_file_not_synced, 0, "retained file", _INTERRUPTED),
    InjectedBug(pins_not_copied, 0, "cannot read its visible message", {**_INTERRUPTED, "fault_interval": 1e9}),
    InjectedBug(commit_skips_tasks, 0, "never reached", _STRAY),
)
