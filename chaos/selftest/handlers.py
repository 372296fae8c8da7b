"""Injected bugs of the client that only the user's function can see. The `handlers` workload exposes them."""

from __future__ import annotations

from typing import Any

import trio

from broker.state.locks import QueueLocks
from chaos.selftest.injection import InjectedBug, Patch, reword
from chaos.sim.full.plan import HANDLERS
from quorate._consume.iteration import InboxIterator
from quorate._consume.pop_member import PopMember
from quorate._consume.process_queue import Progress
from quorate._consume.rebalancing import PullMember
from quorate._consume.redelivery import Redelivery
from quorate._consume.subscription import Subscription


def keys_not_locked(patch: Any) -> None:
    """Injected bug: With `run_handler(order_by=...)`, a queue moves while its messages are being handled."""
    patch.setattr(PullMember, "lock_queues", lambda *_: None)


def pop_order_not_warned(patch: Any) -> None:
    """Injected bug: A POP consumer accepts `order_by` without a warning."""
    patch.setattr(Subscription, "keep_keys_apart", lambda *_: None)


def ordered_pop_not_resumed(patch: Any) -> None:
    """Injected bug: An ordered batch that was suspended during an outage stays so once its lease is confirmed."""
    reword(patch, PopMember, "_confirm", ("batch.offer()", "pass"))


def group_limit_ignored(patch: Any) -> None:
    """Injected bug: An orderly consumer retries beyond its group's limit."""

    async def skip(*_: object) -> None:
        await trio.lowlevel.checkpoint()

    patch.setattr(Redelivery, "refresh_limit", skip)


def window_not_restored(patch: Any) -> None:
    """Injected bug: The next member of a queue repeats everything after its first unfinished message."""
    reword(patch, Progress, "restore", ("self.end = window.end", "self.end, self.unpulled = window.offset, {}"))


def buffer_not_limited(patch: Any) -> None:
    """Injected bug: A pull consumer ignores `max_buffered_bytes`."""
    patch.setattr(PullMember, "_free_bytes", lambda *_: 1 << 30)


def failed_loop_acknowledged(patch: Any) -> None:
    """Injected bug: The message that ends a wrapped loop with an exception is acknowledged."""
    patch.setattr(InboxIterator, "_judge", lambda *_: "done")


def death_not_logged(patch: Any) -> None:
    """Injected bug: Each new leader waits for a killed member again."""
    patch.setattr(QueueLocks, "set_gone", lambda *_: None)


def _bug(inject: Patch, first: int, expected: str, *features: str, outage_s: float = 2.0) -> InjectedBug:
    load = {"workloads": (HANDLERS,), "features": features, "outage_s": outage_s, "rate": 0.2, "record_bytes_max": 400}
    faults = {"kinds": ("transfer",), "fault_interval": 8.0, "fault_seconds": 9.0 + outage_s}
    return InjectedBug(inject, first, expected, load | faults)


INJECTED = (
    _bug(keys_not_locked, 0, "overlaps", "pull by key", "slow"),
    _bug(pop_order_not_warned, 0, "handled: key-", "pop by key"),
    _bug(ordered_pop_not_resumed, 7, "has not finished", "orderly pop", "silence", "slow", "short lease", outage_s=5.0),
    _bug(group_limit_ignored, 0, "the limit is 2 retries", "orderly", "failures"),
    _bug(window_not_restored, 0, "had time to store", "by key", "stops", "failures"),
    _bug(buffer_not_limited, 0, "buffers", "pull", "small buffer"),
    _bug(failed_loop_acknowledged, 0, "skips", "by key", "loop", "wrapped", "failures"),
    _bug(death_not_logged, 0, "hand-over is late", "by key", "kills", "timed", "transfers after kills"),
)
