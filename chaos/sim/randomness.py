"""Seeded random number generators, one for each link, disk, node and client of a simulation.

The generators are separate so that removing one fault from a scenario does not change the other random choices. Each
generator is seeded with a string. `Random` hashes strings with SHA-512, so results do not depend on PYTHONHASHSEED.
"""

from __future__ import annotations

from random import Random


class NotDeterministic(Exception):
    """Runs are not reproducible on this host, so the simulator's results cannot be trusted."""


def stream(seed: int, name: str) -> Random:
    return Random(f"{seed}/{name}")
