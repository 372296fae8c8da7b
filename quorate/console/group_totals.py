"""Keeps the totals of all consumer groups, once for the whole console.

For 100,000 groups they take 40 MB, and longer to read than a page may wait, so a background task reads them. Brokers
give the same totals to every user who has Get on the cluster, and each viewer proves that right with an empty query.
"""

from __future__ import annotations

from typing import Final

import trio
from attrs import frozen

from quorate._admin.group_progress import GroupLag
from quorate.console.context import Console
from quorate.console.page import RESPONDS_WITHIN_S, REUSE_S_PER_TOPIC, Rejected, Visit
from quorate.console.viewers import Viewer
from quorate.errors import QuorateError
from quorate.remoting.errors import BodyError

PROBE_EVERY_S: Final = 2.0
WAIT_S: Final = 5.0
"""How long a page waits for the totals."""
RELOAD_SHARE: Final = 0.1
"""A page that the user loads accepts totals of this share of the age that a live update accepts."""


def pairs_of(rows: list[GroupLag]) -> int:
    """Return the number of pairs of a group and a topic, with which the brokers' work for a query grows."""
    return sum(len(row.topics) + 1 for row in rows)  # the additional one is the retry topic


@frozen
class Totals:
    """The totals of all consumer groups, and the Raft groups whose figures they lack."""

    rows: list[GroupLag]
    unavailable: dict[str, str]
    as_of_ms: int
    reuse_s: float
    """How long live updates reuse these totals."""


class GroupTotals:
    """Reads the totals when a page finds them too old. Get the one instance with `Console.state`."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._clock = console.env.clock
        self._totals: Totals | None = None
        self._read_at = 0.0
        self._error: Exception | None = None
        self._reading: trio.Event | None = None
        self._is_due = False

    async def get(self, visit: Visit) -> Totals | None:
        """Return recent totals, or None while the first are still being read. Raises the errors of the admin API."""
        down = await visit.shared("group probe", PROBE_EVERY_S, self._probe)
        reuse_s = 0.0 if self._totals is None else self._totals.reuse_s
        if not visit.is_update or (self._totals is not None and self._totals.unavailable):
            reuse_s *= RELOAD_SHARE
        is_old = self._is_due and (reuse_s < PROBE_EVERY_S or self._clock.monotonic() >= self._read_at + reuse_s)
        if is_old and self._reading is None:
            self._reading, self._is_due, self._error = trio.Event(), False, None
            self._console.run_once("group totals", self._read, visit.viewer, dict(down), self._reading)
        if self._reading is not None and reuse_s < WAIT_S:  # a long list is shown as it was until the new one is ready
            with self._clock.move_on_after(WAIT_S):
                await self._reading.wait()
        if self._error is not None:
            raise self._error.with_traceback(None)
        visit.unavailable.update(down)
        if self._totals is not None:
            visit.unavailable.update(self._totals.unavailable)
            visit.as_of_ms = min(visit.as_of_ms, self._totals.as_of_ms)
        return self._totals

    async def _probe(self, visit: Visit) -> dict[str, str]:
        """Check the viewer's right, and return the unresponsive Raft groups, for which the long query need not wait."""
        unavailable = await visit.unregistered()
        await visit.admin.group_lags([], unavailable=unavailable, timeout=RESPONDS_WITHIN_S)
        self._is_due = True  # a probe runs at every interval and after every action
        return unavailable

    async def _read(self, viewer: Viewer, unavailable: dict[str, str], done: trio.Event) -> None:
        as_of_ms = self._clock.wall_ms()
        error: Exception | None = Rejected(
            "The consumer groups could not be read. The log has the details.", status=500
        )
        try:
            async with viewer.connected() as client:
                rows = await client.admin.group_lags(unavailable=unavailable)
            self._totals, error = Totals(rows, unavailable, as_of_ms, pairs_of(rows) * REUSE_S_PER_TOPIC), None
            self._read_at = self._clock.monotonic()
        except (QuorateError, BodyError) as expected:
            error = expected
        finally:
            self._error, self._reading = error, None
            done.set()
