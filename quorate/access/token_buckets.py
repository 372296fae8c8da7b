"""Token buckets, which limit a rate for each user, client or topic."""

from __future__ import annotations

from typing import Final

KEYS_MAX: Final = 100_000
"""Maximum number of clients or topics that one rate limiter tracks. Beyond it, the limiter forgets all usage."""
UNLIMITED: Final = 2**62
"""The allowance where no quota is set. It fits the integers of the C extension."""


class Rate:
    """A token-bucket rate limiter, with a separate bucket for each key (a client or a topic)."""

    __slots__ = ("_paid_until", "burst_s", "per_second")

    def __init__(self) -> None:
        self.per_second = 0
        """The allowed messages or bytes per second. 0 means unlimited."""
        self.burst_s = 1.0
        """A key may use this many seconds' worth of the rate at once."""
        self._paid_until: dict[object, float] = {}
        """For each key, the time at which its token bucket will be full again."""

    def __len__(self) -> int:
        return len(self._paid_until)

    def allows(self, key: object, units: int, now: float) -> bool:
        """Return whether `key` may use `units` more messages or bytes now.

        A full token bucket allows any amount, even more than the burst size.
        """
        if not self.per_second:
            return True
        owed = self._paid_until.get(key, now) - now
        return owed <= 0 or owed + units / self.per_second <= self.burst_s + 1e-9

    def allowance(self, key: object, now: float) -> int:
        """Return how many more messages or bytes `key` may use now."""
        if not self.per_second:
            return UNLIMITED
        owed = max(0.0, self._paid_until.get(key, now) - now)
        return min(max(0, int((self.burst_s + 1e-9 - owed) * self.per_second)), UNLIMITED)

    def take(self, key: object, units: int, now: float) -> None:
        if self.per_second:
            if len(self._paid_until) >= KEYS_MAX:
                self._paid_until.clear()
            self._paid_until[key] = max(now, self._paid_until.get(key, now)) + units / self.per_second

    def evict(self, now: float) -> None:
        """Forget the keys whose token bucket is full again."""
        self._paid_until = {key: until for key, until in self._paid_until.items() if until > now}
