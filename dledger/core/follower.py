"""Tracks how much of a follower's log matches the leader's log, and builds the follower's replies."""

from __future__ import annotations

from dledger.core.messages import Append, AppendReply
from dledger.core.raft_log import RaftLog

NEVER = float("-inf")


class FollowerState:
    """A follower's replication state in the current term.

    - `verified_index` is the index of the last entry known to match the leader's log (rabbitmq/ra#508).
    - `leader_commit` is the highest commit index received from the leader.
    - `heard_at` is the time of the leader's last message. It is valid only while there is a leader.
    - `ignores_leader_until` is the time until which a message from this term's leader may predate its death.
    - `segments_from` is a log index, or normally 0. If it is set, the leader has told this node to fetch all earlier
      entries as whole segment files.
    """

    __slots__ = (
        "_hint",
        "_is_due",
        "_is_match",
        "_marks",
        "_seq",
        "heard_at",
        "ignores_leader_until",
        "leader_commit",
        "segments_from",
        "verified_index",
    )

    def __init__(self, commit_index: int) -> None:
        self.heard_at = NEVER
        self.begin_term(commit_index)

    def begin_term(self, commit_index: int) -> None:
        """Reset the state for a new term, dropping any pending reply."""
        self.verified_index = 0
        self.leader_commit = commit_index
        self.ignores_leader_until = NEVER
        self.segments_from = 0
        self._seq = 0
        self._is_match = True
        self._hint = (0, 0)
        self._is_due = False
        self._marks = (0, 0)

    def accept(self, message: Append, verified: int, is_due: bool) -> None:
        """Record an AppendEntries message that passed the consistency check.

        `verified` is the index up to which this node's log now matches the leader's. The reply to the leader normally
        waits until the new entries are stored. Pass `is_due=True` if there is nothing to wait for, as with a heartbeat.
        """
        self._seq = message.seq
        self._is_match = True
        if is_due:
            self._is_due = True
        if verified > self.verified_index:
            self.verified_index = verified
        if message.commit > self.leader_commit:
            self.leader_commit = message.commit

    def reject(self, seq: int, hint: tuple[int, int]) -> None:
        """Record that the Append with sequence number `seq` failed the consistency check.

        `hint` is (index, term) of the last local entry that may still match the leader's log.
        """
        self._seq = seq
        self._is_match = False
        self._hint = hint
        self._is_due = True

    def steady_reply(self, term: int, log: RaftLog, is_fit: bool) -> AppendReply | None:
        """Return the reply for the whole log, if all of it is written and known to match the leader's. Else None."""
        if not (self._is_match and self.verified_index == log.last_index == log.written_index):
            return None
        return AppendReply(term, self._seq, True, log.last_index, log.durable_index, 0, 0, is_fit)

    def reply(self, term: int, log: RaftLog, sync: bool, is_fit: bool) -> AppendReply | None:
        """Return one reply to the leader that covers all AppendEntries messages so far, or None if there is nothing new
        to report.

        Entries are acknowledged once they are in the page cache or, if `sync` is True, on stable storage. `is_fit`
        tells the leader whether this node has a healthy disk with free space, and so could become the next leader.
        """
        if not self._seq:
            return None
        written = min(log.written_index, self.verified_index)
        durable = min(log.durable_index, self.verified_index)
        if not self._is_due and (durable if sync else written) <= self._marks[sync]:
            return None
        self._is_due = False
        self._marks = (written, durable)
        hint_index, hint_term = (0, 0) if self._is_match else self._hint
        return AppendReply(term, self._seq, self._is_match, written, durable, hint_index, hint_term, is_fit)
