"""The health checks that brokers and name servers offer, and the rule that decides whether a node may stop."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Final, Protocol

from attrs import asdict, frozen

ALIVE: Final = "alive"
READY: Final = "ready"
LEADER: Final = "leader"
SAFE_TO_STOP: Final = "safe-to-stop"
CHECKS: Final = (ALIVE, READY, LEADER, SAFE_TO_STOP)

REDUNDANT_VOTERS: Final = 3
"""The size of the smallest group that keeps its quorum while one voter is down."""
STOP_WAIT_S: Final = 60.0
"""How long after SIGTERM a node stops waiting for its clients and for the quorum."""


@frozen
class Verdict:
    """The result of a health check. Anyone may read `reason`, so it must not contain secrets or paths."""

    ok: bool
    reason: str


RUNNING: Final = Verdict(True, "the node responds")


class Health(Protocol):
    """The health checks of one node."""

    async def check(self, name: str) -> Verdict:
        """Run the check `name`, which is one of `CHECKS`."""


def verdicts_body(verdicts: Mapping[str, Verdict]) -> bytes:
    """Encode the response to NODE_HEALTH: a JSON object with `ok` and `reason` for each check."""
    return json.dumps({name: asdict(verdict) for name, verdict in verdicts.items()}).encode()


def majority_of(voters: Collection[str]) -> int:
    return len(voters) // 2 + 1


def is_waiting_futile(voters: Collection[str], connected: Collection[str], stopping: Collection[str]) -> bool:
    """Return whether a stopping node gains nothing by staying, given its `connected` and `stopping` peers.

    That is so if the group is too small to spare a node, has no quorum anyway, or is being stopped as a whole.
    """
    has_quorum = len(connected) + 1 >= majority_of(voters)
    return len(voters) < REDUNDANT_VOTERS or not has_quorum or all(peer in stopping for peer in connected)


def safe_to_stop(node: str, voters: Collection[str], ready: Collection[str]) -> Verdict:
    """Decide whether `node` may stop: the other voters that are `ready` must be a majority of `voters`."""
    if node not in voters:
        return Verdict(True, f"{node} is not a voter")
    if len(voters) < REDUNDANT_VOTERS:
        return Verdict(False, f"a group of {len(voters)} has no quorum without {node}")
    others = sorted(voter for voter in voters if voter != node)
    remaining = [voter for voter in others if voter in ready]
    if len(remaining) >= majority_of(voters):
        return Verdict(True, f"{', '.join(remaining)} keep the quorum")
    missing = ", ".join(voter for voter in others if voter not in ready)
    return Verdict(False, f"the quorum depends on {node}; not ready: {missing}")
