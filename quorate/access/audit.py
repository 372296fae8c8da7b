"""The audit log: a rate-limited record of rejected requests and administrative changes."""

from __future__ import annotations

from collections import Counter, deque
from typing import Final, Literal

from attrs import frozen

from quorate.runtime.env import Clock
from quorate.runtime.logs import Logger

Outcome = Literal["changed", "rejected", "would_reject"]

WINDOW_S: Final = 10.0
LINES_PER_WINDOW: Final[dict[Outcome, int]] = {"changed": 2_000, "rejected": 50, "would_reject": 50}
"""Each outcome has its own limit, so that a flood of rejections cannot hide a change."""
RECENT_MAX: Final = 200
CLIENTS_MAX: Final = 1_000
TEXT_LENGTH_MAX: Final = 400
USER_LENGTH_MAX: Final = 128
"""No user has a longer name, but a request may claim one."""


@frozen
class AuditEvent:
    """One line of the audit log."""

    time_ms: int
    outcome: Outcome
    user: str
    """The user's name, or "" for an unsigned request. After a failed signature check, it is only a claim."""
    host: str
    detail: str


class AuditLog:
    """Writes audit events to the node's log, and keeps counters and the most recent events in memory."""

    def __init__(self, clock: Clock, log: Logger) -> None:
        self._clock = clock
        self._log = log
        self._window_ends = 0.0
        self._logged: dict[Outcome, set[tuple[str, str, str]]] = {outcome: set() for outcome in LINES_PER_WINDOW}
        self._changes_logged = 0
        self._suppressed = 0
        self.totals: Counter[Outcome] = Counter()
        self.by_client: dict[tuple[str, str], int] = {}
        """Requests that were or would be rejected, by (user, host), for the most recently rejected clients."""
        self.recent: deque[AuditEvent] = deque(maxlen=RECENT_MAX)

    def record(self, outcome: Outcome, user: str, host: str, detail: str) -> None:
        """Count an event, and log it unless it is over the rate limit. `detail` must not contain a secret."""
        self.totals[outcome] += 1
        user = user[:USER_LENGTH_MAX]
        if outcome != "changed":
            self.by_client[user, host] = self.by_client.pop((user, host), 0) + 1
            if len(self.by_client) > CLIENTS_MAX:
                del self.by_client[next(iter(self.by_client))]
        detail = detail[:TEXT_LENGTH_MAX]
        if not self._is_within_limit(outcome, (user, host, detail)):
            self._suppressed += 1
            return
        self.recent.append(AuditEvent(self._clock.wall_ms(), outcome, user, host, detail))
        write = self._log.info if outcome == "changed" else self._log.warning
        write("audit", outcome=outcome, user=user, host=host, detail=detail, suppressed=self._suppressed)
        self._suppressed = 0

    def _is_within_limit(self, outcome: Outcome, key: tuple[str, str, str]) -> bool:
        """Return whether the rate limit allows logging an event.

        Rejections with the same `key` are logged at most once in each period of `WINDOW_S` seconds.
        """
        now = self._clock.monotonic()
        if now >= self._window_ends:
            self._window_ends = now + WINDOW_S
            self._changes_logged = 0
            for logged in self._logged.values():
                logged.clear()
        if outcome == "changed":
            self._changes_logged += 1
            return self._changes_logged <= LINES_PER_WINDOW[outcome]
        logged = self._logged[outcome]
        if key in logged or len(logged) >= LINES_PER_WINDOW[outcome]:
            return False
        logged.add(key)
        return True
