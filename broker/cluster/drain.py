"""Decides when a stopping broker may exit without failing a send or costing its Raft group the quorum.

A stock remoting client sends only to the address that its route names as the master. It refreshes the route every 30 s,
and not after an error. A former leader therefore keeps forwarding until every such route has been replaced.

A node that is ready to exit first declares that it is leaving, and then queries its peers. Of two nodes that do so at
the same time, at least one sees the other's declaration. A node that finds the quorum at risk withdraws its own, and
tries again after a random delay.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from quorate.runtime.health import is_waiting_futile, safe_to_stop

if TYPE_CHECKING:
    from collections.abc import Callable

    from broker.cluster.health import BrokerHealth, Survey
    from broker.state.machine import BrokerState

ROUTE_LIFETIME_S: Final = 33.0
"""How long a stock client may use a route: its refresh interval of 30 s, plus the timeout of the request."""
POLL_S: Final = (0.1, 0.3)
"""The range of the random delay between two queries of the peers."""


class Drain:
    """Keeps a stopping node running for as long as clients or the quorum need it."""

    def __init__(self, state: BrokerState, health: BrokerHealth) -> None:
        self._state = state
        self._health = health
        self._raft = state.raft
        self._clock = state.env.clock
        self._routed_until = -math.inf
        """The time until which clients may have routes that name this node's own address as the master."""

    def role_changed(self, is_ready_leader: bool) -> None:
        """Track whether routes name this node as the master. They name the group address instead, if there is one."""
        if is_ready_leader and self._state.config.group_address is None:
            self._routed_until = math.inf
        else:
            self._routed_until = min(self._routed_until, self._clock.monotonic() + ROUTE_LIFETIME_S)

    async def run(self, drain_s: float, wait_s: float, has_clients: Callable[[], bool], *, awaits_routes: bool) -> None:
        """Move leadership away, and return once the node may exit.

        This takes at least `drain_s`. The node then waits for the quorum, and with `awaits_routes` for the clients'
        routes, but only until `wait_s` have passed since the call. `has_clients` returns whether any is connected.
        """
        clock, health, log = self._clock, self._health, self._state.log
        rng, started = self._state.env.rng(f"drain/{self._raft.node_id}"), clock.monotonic()
        logged = None
        while True:
            is_drained = clock.monotonic() - started >= drain_s
            is_routed = awaits_routes and clock.monotonic() < self._routed_until and has_clients()
            health.is_leaving = is_drained and not is_routed and not self._is_leader
            survey = await health.survey(self._raft.members.voters)
            self._hand_over(survey)
            if is_drained:
                reason = self._reason_to_stay(survey, is_routed)
                if reason is None:
                    return
                if clock.monotonic() - started >= wait_s:
                    log.warning("stopping although it is not safe", reason=reason, waited_s=wait_s)
                    return
                if reason != logged:
                    log.info("waiting to stop; a second signal stops the node at once", reason=reason, limit_s=wait_s)
                logged = reason
            health.is_leaving = False
            await clock.sleep(rng.uniform(*POLL_S))

    @property
    def _is_leader(self) -> bool:
        return self._raft.leader_id == self._raft.node_id

    def _hand_over(self, survey: Survey) -> None:
        """If this node leads, start a transfer to a voter that is not stopping too."""
        if self._raft.is_ready_leader and survey.ready:
            priorities = self._raft.config.priorities
            target = max(survey.ready, key=lambda peer: (not self._raft.is_slow(peer), priorities.get(peer, 0)))
            self._state.log.info("transferring leadership", to=target)
            self._raft.transfer_leadership(target)

    def _reason_to_stay(self, survey: Survey, is_routed: bool) -> str | None:
        """Return why the node should not exit yet, or None if it may, or if staying would not help."""
        node, voters = self._raft.node_id, self._raft.members.voters
        stopping = [peer for peer, report in survey.reports.items() if report.is_stopping]
        if is_waiting_futile(voters, survey.reports, stopping):
            return None
        if is_routed:
            return "clients may still have this node in their routes as the master"
        verdict = safe_to_stop(node, voters, survey.available)
        if not verdict.ok:
            return verdict.reason
        return None if self._health.is_leaving else "leadership has not moved yet"
