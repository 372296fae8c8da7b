"""Decides what the log's limits of age, size and disk usage make a Raft group hide. Performs no I/O.

Hiding cannot be undone, so the decision rests on the exact size of the visible messages, which is the same on all
members. A limit only tells how many bytes of them may stay. It hides nothing while freeing garbage is enough.

All sizes refer to the *old files*: the retained files, and the full segments except the newest `KEPT_CLOSED`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, takewhile
from typing import Literal, NamedTuple

from attrs import Factory, frozen

from dledger.config import GroupConfig
from dledger.disk_health import Usage

AHEAD = 2
"""The number of empty, preallocated segments that count toward the log's size limit. One is the next segment, and a
second may be created while old segments are being deleted."""
KEPT_CLOSED = 2
"""How many of the newest full segments are never deleted, so that a briefly absent peer can catch up by normal
replication."""
DRAIN_SEGMENTS = KEPT_CLOSED + 4
"""The space that consuming needs beside the backlog. Acknowledgements and finished retries are freed only once they
have left the newest segments."""
HOUR_MS = 3_600_000


@frozen
class Plan:
    """A decision to delete the log before `position`. With `is_forced`, even data that the broker still needs, such as
    undelivered delayed messages, is deleted."""

    position: int
    is_forced: bool
    reason: str
    room: int | None = None
    """If that is not enough, the oldest unneeded messages are hidden until at most this many bytes are visible."""


class Shortage(NamedTuple):
    """How many bytes a member lacks, in terms that do not depend on how its files lie, or on how far it lags."""

    lacks: int
    holds: int
    """The bytes of its old files that are visible, or that it frees by itself because they are not."""
    is_refusing: bool = False
    """Whether its disk is above the last watermark."""

    def room(self, visible: int) -> int:
        """Return how many of the `visible` bytes may stay. Hiding the others once satisfies every repeated report."""
        return min(visible, max(0, max(self.holds, visible) - self.lacks))


class Room(NamedTuple):
    """How many bytes of visible messages one limit allows."""

    nbytes: int
    reason: str
    may_force: bool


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
    is_disk_certain: bool = True
    """Whether that usage is current, and this node has freed what it can alone."""
    are_ages_certain: bool = True
    """Whether the wall clock can be trusted to tell the segments' ages. If not, expired segments are deleted only when
    an operator asks."""
    segment_bytes: int
    deletes: Literal[True, False, "unneeded"] = True
    """What a filling disk deletes: the effective value of `delete_when_full`."""
    peers: Mapping[str, Shortage] = Factory(dict)
    """What the other members have reported since the last decision."""
    visible: Sequence[tuple[int, int]] = Factory(lambda self: self._stored_from_each(), takes_self=True)
    """Ascending segment boundaries, from `first_position` on, each with the exact bytes that are visible from there on.
    Without compaction, only a trim frees anything, so every stored byte counts."""
    holds: int = Factory(lambda self: self.visible_bytes, takes_self=True)
    """This node's `Shortage.holds`."""
    has_unneeded: bool = False
    """Whether there may be unneeded messages behind `floor`, which the state machine can hide one by one."""

    def _stored_from_each(self) -> list[tuple[int, int]]:
        files = [each for each in self.segments if each.end > self.first_position]
        sizes = list(accumulate((each.nbytes for each in reversed(files)), initial=0))
        return list(zip([self.first_position, *(each.end for each in files)], reversed(sizes), strict=True))

    @property
    def visible_bytes(self) -> int:
        return self.visible[0][1]

    def disk_shortage(self, config: GroupConfig) -> Shortage:
        lacks = self.disk.excess(config.disk_watermarks[1]) if self.deletes and self.is_disk_certain else 0
        return Shortage(max(0, lacks), self.holds)

    def rooms(self, config: GroupConfig) -> Iterator[Room]:
        """Yield the limits of size and of disk usage that the visible messages exceed."""
        visible, limit = self.visible_bytes, config.retention_bytes
        gaps = sum(
            each.end - max(each.base, self.first_position) - each.nbytes
            for each in self.segments
            if each.end > self.first_position
        )
        excess = 0 if limit is None else self.files_end - self.first_position - gaps - limit
        if (room := Shortage(excess, self.holds).room(visible)) < visible:
            yield Room(room, f"its files hold more than {limit} bytes", False)
        disks = {f"the disk of {peer} is nearly full": each for peer, each in self.peers.items() if self.deletes}
        for reason, each in {f"the disk is {self.disk.share:.0%} full": self.disk_shortage(config), **disks}.items():
            # Garbage has indexes too, so only a member that has freed it knows exactly what it lacks. And a few needed
            # messages are not worth deleting on a disk that other programs fill.
            is_certain = each.holds - visible < self.segment_bytes < 2 * visible
            if (room := each.room(visible)) < visible:
                yield Room(room, reason, is_certain and self.deletes is True)

    def full_peer(self) -> str | None:
        """Return a member for which client messages must be rejected, because nothing may be deleted for it."""
        visible, is_needed = self.visible_bytes, self.deletes == "unneeded" and self.floor < self.visible[-1][0]
        for peer, each in self.peers.items():
            if each.is_refusing and (not self.deletes or (is_needed and each.room(visible) < visible)):
                return peer
        return None

    def advice(self, config: GroupConfig) -> str:
        """Say what fills the fullest disk, and what to do about it."""
        if max(each.lacks for each in (self.disk_shortage(config), *self.peers.values())) > self.visible_bytes:
            return "deleting all old messages would not be enough: remove other files from that disk, or enlarge it"
        if self.floor < self.visible[-1][0]:
            other = "" if self.deletes else ", purge topics that are no longer needed"
            return (
                f"it keeps messages that are not finished yet: let the consumers catch up{other}, or enlarge the disk"
            )
        return "it keeps messages that have not expired: shorten their retention, or enlarge the disk"

    def expired_before_ms(self, config: GroupConfig, *, is_manual: bool) -> int | None:
        """Return the store time before which messages are to be deleted, or None if it is not the time for that."""
        is_time = config.delete_hour in (-1, self.hour) or self.disk.share > config.disk_watermarks[0]
        is_time = is_time or bool(self.peers)
        is_due = is_manual or (self.are_ages_certain and is_time)
        return int(self.now_ms - config.retention_hours * HOUR_MS) if is_due else None

    def position_for(self, room: int) -> int:
        """Return the first boundary from which at most `room` bytes are visible."""
        return next(position for position, nbytes in self.visible if nbytes <= room)

    def position_at(self, time_ms: int) -> int:
        """Return the last boundary before which everything was stored by `time_ms`."""
        old = takewhile(lambda each: each.closed_ms is not None and each.closed_ms <= time_ms, self.segments)
        return max([self.first_position, *(each.end for each in old)])

    def boundary(self, position: int) -> int:
        """Round `position` down to a segment boundary within the old files."""
        return max(self.first_position, min(position - position % self.segment_bytes, self.visible[-1][0]))


def decide(config: GroupConfig, now: Situation, *, is_manual: bool = False) -> Plan | None:
    """Decide what to hide because of disk usage, age or log size, or because it is released. Returns None for nothing.

    Expired segments are normally deleted at `config.delete_hour`. `is_manual` means that an operator asked to delete
    them now.
    """
    before_ms, rooms = now.expired_before_ms(config, is_manual=is_manual), sorted(now.rooms(config))
    position, reason = max(
        (0 if before_ms is None else now.position_at(before_ms), f"older than {config.retention_hours:g} hours"),
        *((now.position_for(room.nbytes), room.reason) for room in rooms),
        (now.released, "no topic keeps any of its messages"),
        key=lambda each: each[0],
    )
    position = now.boundary(min(position, now.floor))
    for room in (each for each in rooms if now.position_for(each.nbytes) > position):
        if now.has_unneeded:
            return Plan(position, False, room.reason, room.nbytes)
        if room.may_force:
            return Plan(now.position_for(room.nbytes), True, room.reason)
    return Plan(position, False, reason) if position > now.first_position else None


def size_used(config: GroupConfig, nbytes: int) -> float:
    """Return the share that `nbytes` are of what `retention_bytes` keeps, which must be set."""
    assert config.retention_bytes is not None
    # The size limit includes the preallocated segments, and the active one however little it holds.
    kept = config.retention_bytes - (AHEAD + 1) * config.segment_bytes
    return nbytes / max(kept, KEPT_CLOSED * config.segment_bytes)
