"""Injected bugs in planned leadership transfers. Each reproduces a real bug that has been fixed."""

from __future__ import annotations

from typing import Any

from broker.cluster.forwarding import Forwarder
from chaos.selftest.injection import InjectedBug, reword
from chaos.sim.full.plan import TRANSFERS
from dledger.core.transfer import TransferManager


def batch_left_open(patch: Any) -> None:
    """Injected bug: A transfer to a preferred node begins while the leader still collects sends into a batch."""
    begin = ("self._outbox.effects.append(fx.TransferWanted(target))", "self.begin_transfer(now, target)")
    reword(patch, TransferManager, "prefer_leader", begin)


def no_backpressure(patch: Any) -> None:
    """Injected bug: Sends that arrive during a transfer are read until their queue overflows."""
    reword(patch, Forwarder, "is_congested", ("(is_oneway or not self._is_failing)", "is_oneway"))


def queue_overtaken(patch: Any) -> None:
    """Injected bug: After a transfer has timed out, new sends are stored before those that have waited."""
    reword(patch, Forwarder, "is_caught_up", ("self._queued or ", ""))


def former_leader_ignored(patch: Any) -> None:
    """Injected bug: A follower turns to the new leader before the former one has returned its sends."""
    patch.setattr(Forwarder, "_awaits_former_leader", lambda _self: False)


INJECTED = (
    InjectedBug(batch_left_open, 1, "in a transfer by a priority", TRANSFERS),
    InjectedBug(no_backpressure, 1, "fails: not leader", TRANSFERS),
    InjectedBug(queue_overtaken, 0, "is stored where", TRANSFERS),
    InjectedBug(former_leader_ignored, 0, "in a transfer", TRANSFERS),
)
