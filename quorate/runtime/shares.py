"""Divides a bounded table among users, so that one who fills it does not lock the others out.

Anyone may fill a table to its limit. Beyond the limit lies a reserve, from which a user may take for as long as it has
less in the whole table than is left of the reserve. Each newcomer therefore gets half of what is left. Without access
control the user is "", who has no part in the reserve.
"""

from __future__ import annotations

from quorate._limits import RESERVE_PERCENT


class Shares:
    """Counts how much of a table each user has."""

    def __init__(self) -> None:
        self.total = 0
        self.by_user: dict[str, int] = {}

    def add(self, user: str, amount: int) -> None:
        """A negative amount gives back."""
        self.total += amount
        if own := self.by_user.pop(user, 0) + amount:
            self.by_user[user] = own

    def room(self, user: str, limit: int) -> int:
        """Return how much more the user may take."""
        free = limit - self.total
        share = (free + limit * RESERVE_PERCENT // 100 - self.by_user.get(user, 0)) // 2 if user else 0
        return max(0, free, share)

    def charge_for(self, user: str, amount: int, limit: int) -> int:
        """Return what to `add` for a request that may be larger than the reserve, or 0 if it must be rejected.

        A user who has nothing yet needs only some room. Its further requests must fit, so that it leaves the reserve.
        """
        amount, room = min(amount, limit // 2), self.room(user, limit)
        return amount if room >= (amount if user and user in self.by_user else 1) else 0
