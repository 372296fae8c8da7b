"""Decides how much of the log its limits of age, size and disk usage delete. Performs no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

from attrs import Factory, frozen

from dledger.config import GroupConfig
from dledger.disk_health import Usage

AHEAD = 2
"""The number of empty, preallocated segments that count toward the log's size limit. One is the next segment, and a
second may be created while old segments are being deleted."""
KEPT_CLOSED = 2
"""How many of the newest full segments are never deleted, so that a briefly absent peer can catch up by normal
replication."""
HOUR_MS = 3_600_000


@frozen
class Plan:
    """A decision to delete the log before `position`. With `is_forced`, even data that the broker still needs, such as
    undelivered delayed messages, is deleted."""

    position: int
    is_forced: bool
    reason: str


@frozen
class Closed:
    """A full segment or a retained file that retention may delete. `closed_ms` estimates when it filled up, from the
    timestamp of the first message after it."""

    base: int
    end: int
    closed_ms: int | None
    nbytes: int = Factory(lambda self: self.end - self.base, takes_self=True)


@frozen(kw_only=True)
class Situation:
    """The inputs of a retention decision. Sizes are in bytes, times in wall-clock milliseconds."""

    now_ms: int
    hour: int
    segments: Sequence[Closed]
    """What may be deleted, oldest first: the retained files, and the segments that are full and completely applied,
    except the newest `KEPT_CLOSED`."""
    first_position: int
    """The start of the log, not counting segments that are trimmed but not yet deleted."""
    files_end: int
    """The position where the segment files end, including preallocated ones."""
    floor: int
    released: int = 0
    """The position before which the state machine keeps nothing, so that the segments need not wait for a limit."""
    disk: Usage
    """The disk usage, not counting segments that are trimmed but not yet deleted."""
    are_ages_certain: bool = True
    """Whether the wall clock can be trusted to tell the segments' ages. If not, expired segments are deleted only when
    an operator asks."""
    garbage: int = 0
    """The bytes that compaction is about to free."""

    def size_excess(self, config: GroupConfig) -> int:
        """Return by how many bytes the files exceed `retention_bytes`."""
        gaps = sum(
            each.end - max(each.base, self.first_position) - each.nbytes
            for each in self.segments
            if each.end > self.first_position
        )
        stored = self.files_end - self.first_position - gaps - self.garbage
        return 0 if config.retention_bytes is None else stored - config.retention_bytes

    def disk_excess(self, config: GroupConfig) -> int:
        """Return how many bytes must be deleted, even if they are needed."""
        return self.disk.excess(config.disk_watermarks[1]) - self.garbage if config.delete_when_full else 0

    def expired_before_ms(self, config: GroupConfig, *, is_manual: bool) -> int | None:
        """Return the store time before which messages are to be deleted, or None if it is not the time for that."""
        is_time = config.delete_hour in (-1, self.hour) or self.disk.share > config.disk_watermarks[0]
        is_due = is_manual or (self.are_ages_certain and is_time)
        return int(self.now_ms - config.retention_hours * HOUR_MS) if is_due else None

    def position_after(self, nbytes: int) -> int:
        """Return the first boundary before which `nbytes` are stored, or else the last one."""
        position = self.first_position
        for each in self.segments:
            if nbytes > 0 and each.end > position:
                position, nbytes = each.end, nbytes - each.nbytes
        return position

    def position_at(self, time_ms: int) -> int:
        """Return the last boundary before which everything was stored by `time_ms`."""
        old = takewhile(lambda each: each.closed_ms is not None and each.closed_ms <= time_ms, self.segments)
        return max([self.first_position, *(each.end for each in old)])

    def boundary(self, position: int) -> int:
        """Round `position` down to a boundary."""
        return max([self.first_position, *(each.end for each in self.segments if each.end <= position)])


def decide(config: GroupConfig, now: Situation, *, is_manual: bool = False) -> Plan | None:
    """Decide how much of the log to delete because of disk usage, age or log size, or because it is released. Returns
    None if nothing should be deleted.

    Expired segments are normally deleted at `config.delete_hour`. `is_manual` means that an operator asked to delete
    them now.
    """
    released = min(now.released, now.floor)
    if (excess := now.disk_excess(config)) > 0:
        position = max(now.position_after(excess), now.boundary(released))
        return Plan(position, True, f"the disk is {now.disk.share:.0%} full") if position > now.first_position else None
    before_ms = now.expired_before_ms(config, is_manual=is_manual)
    position, reason = max(
        (0 if before_ms is None else now.position_at(before_ms), f"older than {config.retention_hours:g} hours"),
        (now.position_after(now.size_excess(config)), f"its files hold more than {config.retention_bytes} bytes"),
        (released, "no topic keeps any of its messages"),
        key=lambda each: each[0],
    )
    position = now.boundary(min(position, now.floor))
    return Plan(position, False, reason) if position > now.first_position else None


def size_used(config: GroupConfig, nbytes: int) -> float:
    """Return the share that `nbytes` are of what `retention_bytes` keeps, which must be set."""
    assert config.retention_bytes is not None
    # The size limit includes the preallocated segments, and the active one however little it holds.
    kept = config.retention_bytes - (AHEAD + 1) * config.segment_bytes
    return nbytes / max(kept, KEPT_CLOSED * config.segment_bytes)
