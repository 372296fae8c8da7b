"""Injected bugs in leadership transfers and in the choice of their target. Each was a real bug that has been fixed."""

from __future__ import annotations

from typing import Any

from broker.cluster import forwarding
from broker.cluster.drain import Drain
from broker.cluster.forwarding import Forwarder
from chaos.selftest.injection import InjectedBug, reword
from chaos.sim.full.plan import DISTANCE, FULL_DISK, PRIORITY, TRANSFERS, complicated
from dledger import health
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
    reword(patch, Forwarder, "is_caught_up", ("self._queued or ", ""), (" and not self._queued", ""))
    # The bug shows only until the next retry. The real interval divides the timeout, which leaves a few milliseconds.
    patch.setattr(forwarding, "RETRY_INTERVAL_S", 0.07)


def former_leader_ignored(patch: Any) -> None:
    """Injected bug: A follower turns to the new leader before the former one has returned its sends."""
    patch.setattr(Forwarder, "_awaits_former_leader", lambda _self: False)


def window_outlives_leader(patch: Any) -> None:
    """Injected bug: One-way sends wait for ever for the confirmation of a former leader."""
    reword(patch, Forwarder, "_is_window_full", ("self._follow_leader()", "pass"))


def pull_ends_backpressure(patch: Any) -> None:
    """Injected bug: A pull's check that expires during a transfer switches off the backpressure on sends."""
    reword(patch, Forwarder, "_expire_queued", ("each.wait_s >= LEADER_WAIT_S", "True"))


def long_polls_pause_sends(patch: Any) -> None:
    """Injected bug: Forwarded long polls count as sends in flight."""
    reword(patch, Forwarder, "is_congested", ("self._sends_in_flight", "self._in_flight_count"))


def slow_target_refused(patch: Any) -> None:
    """Injected bug: A stopping leader names a slow follower, and is refused its transfer."""
    reword(patch, Drain, "_hand_over", ("not self._raft.is_slow(peer)", "True"))
    reword(patch, TransferManager, "begin_transfer", ("if not voting_peers:", "if target in self.slow:"))


def full_leader_stays(patch: Any) -> None:
    """Injected bug: A leader without space finds no successor among slow followers."""
    reword(patch, TransferManager, "ready_voters", ("disk_ok and", "disk_ok and progress.peer not in self.slow and"))


def slowness_forgotten(patch: Any) -> None:
    """Injected bug: A node that is slow only while it leads soon gets leadership back by its priority."""
    patch.setattr(health, "SLOW_FOR_PAUSES", 0)


def distance_ignored(patch: Any) -> None:
    """Injected bug: A slow leader chooses its successor regardless of distance."""
    reword(patch, health.HealthRule, "take_successor", ("delay + distances[name]", "delay"))


INJECTED = (
    InjectedBug(batch_left_open, 1, "in a transfer by a priority", TRANSFERS),
    InjectedBug(no_backpressure, 0, "fails: not leader", TRANSFERS),
    InjectedBug(queue_overtaken, 0, "is stored where", TRANSFERS),
    InjectedBug(former_leader_ignored, 0, "in a transfer", TRANSFERS),
    InjectedBug(window_outlives_leader, 0, "whose leader freezes, it hangs", TRANSFERS),
    InjectedBug(pull_ends_backpressure, 0, "fails: not leader", TRANSFERS),
    InjectedBug(long_polls_pause_sends, 1, "waits for long polls", TRANSFERS),
    InjectedBug(slow_target_refused, 0, "by a stop does not begin", TRANSFERS),
    InjectedBug(full_leader_stays, 0, "still leads", complicated(FULL_DISK)),
    InjectedBug(slowness_forgotten, 0, "leads again", complicated(PRIORITY)),
    InjectedBug(distance_ignored, 4, "sick or distant", complicated(DISTANCE)),
)
