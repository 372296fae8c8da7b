"""The health checks of a name server, and its wait for a safe moment to stop."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from quorate.runtime.health import (
    ALIVE,
    LEADER,
    READY,
    REDUNDANT_VOTERS,
    RUNNING,
    Verdict,
    is_waiting_futile,
    safe_to_stop,
)

if TYPE_CHECKING:
    from namesrv.config import NamesrvConfig
    from namesrv.registry import Registry
    from namesrv.route_manager import RouteManager
    from quorate.runtime.env import Clock

REGISTRATION_S: Final = 5.0
"""Running brokers register with a new name server within this time. Afterwards, having no routes is no fault."""
ANNOUNCEMENT_S: Final = 0.5
"""Within this time, a name server's peers learn that it is stopping, or notice that it has exited."""


class NamesrvHealth:
    """Implements `quorate.runtime.health.Health` for a name server. Leader and quorum refer to the control plane."""

    def __init__(self, clock: Clock, config: NamesrvConfig, registry: Registry, routes: RouteManager) -> None:
        self._clock = clock
        self._config = config
        self._registry = registry
        self._routes = routes
        self._started_at = clock.monotonic()
        self._has_caught_up = False
        self._is_stopping = False
        self._voters = {config.name, *config.peers}

    async def check(self, name: str) -> Verdict:
        return self.verdict(name)

    def verdict(self, name: str) -> Verdict:
        """Run the check `name`, which is one of `quorate.runtime.health.CHECKS`."""
        config, registry = self._config, self._registry
        if name == ALIVE:
            return RUNNING
        if name == READY:
            return self._readiness()
        if name == LEADER:
            role = "leads" if registry.is_leader else "does not lead"
            return Verdict(registry.is_leader, f"{config.name} {role} the control plane")
        staying = [peer for peer, is_stopping in registry.connected_peers().items() if not is_stopping]
        return safe_to_stop(config.name, self._voters, staying)

    async def wait_until_safe(self, wait_s: float) -> None:
        """Announce that this name server is stopping, and wait for at most `wait_s` while the quorum depends on it.

        Name servers that stop together take turns in the order of their names.
        """
        if len(self._voters) < REDUNDANT_VOTERS:
            return
        name, log, logged = self._config.name, self._config.log, None
        self._is_stopping = True
        self._registry.announce_stop()
        with self._clock.move_on_after(wait_s):
            while True:
                await self._clock.sleep(ANNOUNCEMENT_S)
                peers = self._registry.connected_peers()
                stopping = [peer for peer in peers if peers[peer]]
                verdict = safe_to_stop(name, self._voters, [peer for peer in peers if not peers[peer] or peer > name])
                if verdict.ok or is_waiting_futile(self._voters, peers, stopping):
                    return
                if verdict.reason != logged:
                    logged = verdict.reason
                    log.info("waiting to stop; a second signal stops the node at once", reason=logged, limit_s=wait_s)
        log.warning("stopping although it is not safe", reason=logged, waited_s=wait_s)

    def _readiness(self) -> Verdict:
        if self._is_stopping:
            return Verdict(False, "the node is stopping")
        # Routes need no quorum. If losing it made the last name server unready, a load balancer would hide them.
        self._has_caught_up = self._has_caught_up or not self._registry.stale
        if not self._has_caught_up:
            return Verdict(False, "the node has not caught up with a majority of the name servers")
        if not self._routes.topics() and self._clock.monotonic() - self._started_at < REGISTRATION_S:
            return Verdict(False, "the node has just started, and waits for brokers to register")
        return Verdict(True, "the node serves routes")
