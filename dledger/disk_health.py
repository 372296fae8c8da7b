"""Checks I/O latency and free space to decide whether a node's disk is healthy enough for the node to lead.

Heartbeats do not depend on the disk, so a leader with a dead disk could otherwise lead forever. This check makes such a
leader step down within about two seconds. The node may lead again once the disk works, without a restart.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

from attrs import frozen

from dledger.config import GroupConfig
from quorate.runtime.clock import next_tick
from quorate.runtime.env import Env
from quorate.runtime.logs import Logger

STALL_SECONDS = 1.75
STALL_SECONDS_BACKGROUND = 10.0
"""How long a log sync may take with flush = "async" before the disk counts as stalled. The limit is high because no
request waits for these syncs."""
USAGE_SECONDS = 2.0
STABLE_SECONDS = 60.0
"""How long a disk that was full or stalled must stay healthy before its node may be the target of a leadership
transfer.

Without this delay, leadership would flap whenever retention frees a little space.
"""

LOG_SYNC = "sync of the log"
LOG_WRITE = "write of the log"
HARD_STATE = "save of term and vote"
TRUNCATION = "truncation of the log"


@frozen
class Usage:
    """The free and total bytes of the file system that holds the log."""

    free: int = 0
    total: int = 0

    @property
    def share(self) -> float:
        return 1.0 - self.free / self.total if self.total else 0.0

    def excess(self, share: float) -> int:
        """Return how many bytes must be deleted to bring the disk usage down to the fraction `share` (0 to 1)."""
        return int((self.share - share) * self.total)


class Hysteresis:
    """Debounces a repeated health check, so that its outcome, `is_stable`, does not flap.

    `is_stable` turns False at the first bad result, and True again after `seconds` of only good results. A result that
    is neither good nor bad leaves `is_stable` unchanged, but restarts the wait.
    """

    __slots__ = ("_good_since", "_seconds", "is_stable")

    def __init__(self, seconds: float, *, is_stable: bool = True) -> None:
        self._seconds = seconds
        self._good_since: float | None = None
        self.is_stable = is_stable

    def update(self, now: float, *, is_good: bool, is_bad: bool) -> bool:
        """Record the result of a health check: good, bad or neither. Return the updated `is_stable`.

        Call this often, since changes between two calls go unnoticed.
        """
        if is_bad:
            self.is_stable = False
        if not is_good or is_bad:
            self._good_since = None
        elif self._good_since is None:
            self._good_since = now
        if self._good_since is not None and now - self._good_since >= self._seconds:
            self.is_stable = True
        return self.is_stable


class DiskMonitor:
    """Tracks pending disk operations and disk usage. Call `health_change` a few times a second; it is cheap."""

    def __init__(self, env: Env, config: GroupConfig, log: Logger, last_base: Callable[[], int] = int) -> None:
        self._env = env
        self._last_base = last_base
        self._config = config
        self._log = log
        self._monotonic = env.clock.monotonic
        stall = min(STALL_SECONDS, 2 * config.election_timeout_ms_min / 1000)
        self._stall_seconds = stall
        self._sync_seconds = stall if config.flush == "sync" else max(stall, STALL_SECONDS_BACKGROUND)
        self._busy: dict[str, float] = {}
        self.is_ok = True
        self.is_full = False
        """Whether a write or the creation of the next segment failed for lack of space."""
        self.uses_last_segment = False
        """Whether the node may lead although it has no next segment, so that consumers can drain full disks."""
        self.usage = Usage()
        self._measured_base = 0
        """The start of the newest segment that `usage` includes."""
        self.is_measured = False
        """Whether the last reading of the usage succeeded."""
        self.is_refusing = False
        """Whether disk usage is so high (above the last of `disk_watermarks`) that new client messages are rejected."""
        self.full_peer: str | None = None
        """A follower whose disk is so full that this node, as the leader, rejects new client messages."""
        self.space_end = sys.maxsize
        """The position up to which this node and a majority of the voters have space for messages."""
        self.is_reserved = False
        """Whether this node, as the leader, rejects new client messages to leave space for consuming the backlog."""
        self.advice = "space must be freed there"
        """What fills the disk for which messages are rejected, and what to do, as of retention's last decision."""
        self._hysteresis = Hysteresis(STABLE_SECONDS)
        _, forced, refuse = config.disk_watermarks
        self._calm_share = (forced + refuse) / 2

    def begin(self, what: str) -> None:
        """Start timing the disk operation `what`, until `end`. If it takes too long, the disk counts as stalled."""
        self._busy[what] = self._monotonic()

    def end(self, what: str) -> None:
        self._busy.pop(what, None)

    @property
    def stalled(self) -> str | None:
        """The name of a disk operation that has exceeded its time limit, or None."""
        now = self._monotonic()
        for what, since in self._busy.items():
            if now - since >= (self._sync_seconds if what == LOG_SYNC else self._stall_seconds):
                return what
        return None

    def health_change(self, *, is_unfit: bool, is_needed: bool = False) -> bool | None:
        """Check the disk. Return True if it has become healthy, False if it has become unhealthy, and None if nothing
        has changed since the last call.

        `is_unfit=True` makes even a working disk count as unhealthy, which keeps this node from being the leader.
        `is_needed=True` ignores a stall, because a slow leader is better than none.
        """
        stalled = None if is_needed else self.stalled
        is_ok = stalled is None and not self.is_full and not is_unfit
        if is_ok == self.is_ok:
            return None
        self.is_ok = is_ok
        if is_ok:
            self._log.warning("disk works again")
        else:
            reason = f"{stalled} is stalled" if stalled else "it is full" if self.is_full else "this node trimmed alone"
            self._log.warning("disk full or stalled: giving up leadership", reason=reason)
        return is_ok

    @property
    def is_under_pressure(self) -> bool:
        """Whether the disk is full, or so nearly full that retention deletes even unexpired segments."""
        return self.is_full or self.is_refusing or self.usage.share > self._config.disk_watermarks[1]

    def is_stable(self) -> bool:
        """Return whether the disk has been healthy for a while, with its usage well below the level at which sends are
        rejected. Call this a few times a second."""
        return self._hysteresis.update(
            self._monotonic(),
            is_good=self.usage.share <= self._calm_share,
            is_bad=self.is_refusing or not self.is_ok,
        )

    @property
    def rejection(self) -> str | None:
        """The error message for client messages, if they are rejected because of disk usage."""
        if self.is_refusing:
            return f"the disk is {self.usage.share:.0%} full, and {self.advice}"
        if self.is_reserved and not self.full_peer:
            return f"the rest of the disk is kept for acknowledgements and retries, and {self.advice}"
        return self.full_peer and f"the disk of {self.full_peer} is nearly full, and {self.advice}"

    def last_fitting_base(self, segment_bytes: int, kept_free: int) -> int:
        """Return the start of the last segment that fits on the disk. That is kept for the entries that free space."""
        creatable = max(0, self.usage.free - kept_free) // segment_bytes
        # Nothing frees space before the disk is under pressure, so messages must be able to fill it that far.
        least = self._last_base() + (0 if self.is_under_pressure else segment_bytes)
        return max(least, self._measured_base + creatable * segment_bytes)

    async def refresh_usage(self) -> None:
        base = self._last_base()
        try:
            free, total = await self._env.run_in_thread(self._env.files.free_space, self._config.data_dir)
        except OSError as error:
            self._log.warning("cannot read the disk usage", error=str(error))
            self.is_measured = False
            return
        self.usage, self._measured_base, self.is_measured = Usage(free, total), base, True
        is_refusing = self.usage.share >= self._config.disk_watermarks[2] or self.uses_last_segment
        if is_refusing != self.is_refusing:
            self.is_refusing = is_refusing
            self._log.warning(
                "disk nearly full: client messages are refused"
                if is_refusing
                else "disk accepts client messages again",
                usage=round(self.usage.share, 3),
            )

    async def run(self) -> None:
        while True:
            await self.refresh_usage()
            await self._env.clock.sleep_until(next_tick(self._env.clock, USAGE_SECONDS))
