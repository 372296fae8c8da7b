"""Limits how often pending timer and half messages are copied to the end of the log.

These messages are copied so that retention can delete the old segments that hold them. If the pending messages exceed
the retention size, the copies would soon have to be copied too, without end. A message is therefore copied again only
after enough other data has been written. An idle Raft group stops copying.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from quorate.runtime.env import Clock
    from quorate.runtime.logs import Logger

AMPLIFICATION_MAX: Final = 4
"""How many bytes of old messages may be copied to the end of the log for each byte of other writes."""
WARN_EVERY_S: Final = 600.0


class ReappendLimiter:
    """Limits how often pending timer and half messages are copied out of log segments that are to be deleted.

    Each message is copied at most once per round, and a new round begins only after enough new data has been written to
    the log. All services must share one instance, so that no copy is mistaken for new data.
    """

    def __init__(self, clock: Clock, log: Logger) -> None:
        self._clock = clock
        self._log = log
        self._round_start = 0
        """The log's end position when the current round of copying began. Messages before it may be copied."""
        self._round_bytes = 0
        """The bytes that copied messages have added to the log in the current round of copying."""
        self._warn_at = 0.0

    def allow(self, position: int, end: int) -> bool:
        """Return whether the message at log `position` may be copied now, so that its segment can be deleted.

        `end` is the end position of the log.
        """
        if position < self._round_start:
            return True
        if (end - self._round_start - self._round_bytes) * AMPLIFICATION_MAX >= self._round_bytes:
            self._round_start, self._round_bytes = end, 0
            return True
        now_s = self._clock.monotonic()
        if now_s >= self._warn_at:
            self._warn_at = now_s + WARN_EVERY_S
            self._log.warning(
                "waiting messages or open transactions keep old segments from being deleted: "
                "the log may exceed retention_bytes and retention_hours until they are delivered",
                position=position,
                reappended_bytes=self._round_bytes,
            )
        return False

    def count(self, nbytes: int) -> None:
        """Record that `nbytes` of old messages were copied to the end of the log."""
        self._round_bytes += nbytes
