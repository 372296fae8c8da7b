"""The membership changes that a simulation may make."""

from __future__ import annotations

from collections.abc import Mapping

from dledger.core.membership import AddLearner, Address, Change, Members, Promote, Remove

VOTERS_MIN = 3
"""The simulator never shrinks a group below this many voters, because a smaller group tolerates no failure."""


def possible_changes(members: Members, outside: Mapping[str, Address]) -> list[Change]:
    """Return the membership changes that are valid for `members`. The caller picks one at random.

    `outside` maps each node that may join the group to its address. Additions and promotions are listed several times
    to make them more likely.
    """
    changes: list[Change] = [Promote(name) for name in members.learners for _ in range(3)]
    changes += [AddLearner(name, address) for name, address in outside.items() for _ in range(2)]
    if len(members.voters) > VOTERS_MIN:
        changes += [Remove(name) for name in members.voters]
    changes += [Remove(name) for name in members.learners]
    return changes
