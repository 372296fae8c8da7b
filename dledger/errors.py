"""The exceptions that the replicated log raises to the broker."""

from __future__ import annotations

from quorate.runtime.boundaries import FailStop


class LedgerError(Exception):
    """The base class of this package's exceptions."""


class NotLeader(LedgerError):
    """A proposal was rejected because this node is not currently acting as the leader. Nothing was appended to the
    log."""

    def __init__(self, leader_id: str | None) -> None:
        super().__init__("not leader; " + (f"leader={leader_id}" if leader_id is not None else "no leader known"))
        self.leader_id = leader_id


class Overloaded(LedgerError):
    """A proposal was rejected because too many are waiting for a quorum, or because the disk cannot keep up or is full.
    Nothing was appended to the log."""


class DiskFull(Overloaded):
    """A proposal was rejected because the disk is full or nearly full. Nothing was appended to the log."""


class DiskNearlyFull(DiskFull):
    """A client's message was rejected to leave space for consumption. The text names the cause and the remedy."""


class TooLarge(LedgerError):
    """A proposal was rejected because it does not fit into one log entry."""


class FormatError(LedgerError):
    """The data directory belongs to another node, is not formatted, or has a newer format."""


class MetaDamaged(LedgerError):
    """The file that holds the node's term and vote cannot be read. The node refuses to start, because it could vote
    twice in one term."""


class LogDamaged(LedgerError, FailStop):
    """An entry that was once on stable storage is unreadable. The entry may have been acknowledged, so the node neither
    truncates the log nor serves from it."""


class StoreFailed(LedgerError, FailStop):
    """A write or sync failed. This is fatal: the state of the page cache is unknown, so fsync is never retried."""


class NoSpace(StoreFailed):
    """A write failed because the disk is full. No fsync has failed, so unlike other `StoreFailed` errors, this one may
    be retried."""


class CoreStopped(LedgerError, FailStop):
    """The Raft core detected a safety violation and has stopped."""


class Reopen(LedgerError, FailStop):
    """Signals that the log must be closed and opened again, because damage was found or a peer's segments replace it.
    The node handles this error itself, without a process restart."""
