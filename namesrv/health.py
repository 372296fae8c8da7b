"""The health checks of a name server."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from quorate.runtime.health import ALIVE, LEADER, READY, RUNNING, Verdict, safe_to_stop

if TYPE_CHECKING:
    from namesrv.config import NamesrvConfig
    from namesrv.registry import Registry
    from namesrv.route_manager import RouteManager
    from quorate.runtime.env import Clock

REGISTRATION_S: Final = 5.0
"""Running brokers register with a new name server within this time. Afterwards, having no routes is no fault."""


class NamesrvHealth:
    """Implements `quorate.runtime.health.Health` for a name server. Leader and quorum refer to the control plane."""

    def __init__(self, clock: Clock, config: NamesrvConfig, registry: Registry, routes: RouteManager) -> None:
        self._clock = clock
        self._config = config
        self._registry = registry
        self._routes = routes
        self._started_at = clock.monotonic()
        self._has_caught_up = False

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
        return safe_to_stop(config.name, {config.name, *config.peers}, registry.connected_peers())

    def _readiness(self) -> Verdict:
        # Routes need no quorum. If losing it made the last name server unready, a load balancer would hide them.
        self._has_caught_up = self._has_caught_up or not self._registry.stale
        if not self._has_caught_up:
            return Verdict(False, "the node has not caught up with a majority of the name servers")
        if not self._routes.topics() and self._clock.monotonic() - self._started_at < REGISTRATION_S:
            return Verdict(False, "the node has just started, and waits for brokers to register")
        return Verdict(True, "the node serves routes")
