"""The messages that the members of a Raft group exchange.

Every message carries the sender's term. A `PreVote` carries the term in which the sender *would* campaign, and a
receiver never adopts it (Raft dissertation 9.6). The connection identifies sender and receiver.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from dledger.core.types import Entry


class PreVote(msgspec.Struct, frozen=True):
    """Asks whether the receiver would vote for the sender in `term`, without changing the receiver's term or vote.
    `ticket` identifies the leadership transfer that started this election, and is 0 in an ordinary election."""

    term: int
    last_index: int
    last_term: int
    ticket: int = 0


class PreVoteReply(msgspec.Struct, frozen=True):
    """The reply to a PreVote.

    - `term` is the voter's own term, and `proposed` is the term from the request.
    - `has_leader` means that the voter has a live leader.
    - `recovering` means that the voter may have lost acknowledged entries, so its vote counts only in a unanimous
      election.
    - `removed` means that the requester's removal from the group is committed. The requester should stop campaigning
      until a leader contacts it.
    """

    term: int
    proposed: int
    granted: bool
    has_leader: bool = False
    recovering: bool = False
    removed: bool = False


class Vote(msgspec.Struct, frozen=True):
    """Raft's RequestVote message (Raft 5.2, 5.4.1). `last_index` and `last_term` identify the last entry in the
    candidate's log."""

    term: int
    last_index: int
    last_term: int
    ticket: int = 0


class VoteReply(msgspec.Struct, frozen=True):
    """The reply to a Vote. A `recovering` voter may have lost acknowledged entries, so its vote counts only in a
    unanimous election."""

    term: int
    granted: bool
    recovering: bool = False


class Append(msgspec.Struct, frozen=True):
    """Raft's AppendEntries request (Raft 5.3). Without entries, it is a heartbeat.

    Even a heartbeat carries the index, term and checksum of the preceding log entry, for the consistency check. `seq`
    is a sequence number that counts the leader's messages to this follower within the term.
    """

    term: int
    prev_index: int
    prev_term: int
    prev_crc: int
    commit: int
    seq: int
    entries: Sequence[Entry] = ()


class AppendReply(msgspec.Struct, frozen=True):
    """A follower's reply to all of this term's AppendEntries messages up to the sequence number `seq`.

    If `ok` is True, the consistency check passed. `written` is then the index up to which the follower has the leader's
    entries in its page cache, and `durable` the index up to which it has them on stable storage. If `ok` is False,
    `hint_index` and `hint_term` identify the follower's last entry that could still match the leader's log.

    `seq` is 0 if the reply only informs a stale leader of the newer term.
    """

    term: int
    seq: int
    ok: bool
    written: int
    durable: int
    hint_index: int = 0
    hint_term: int = 0
    disk_ok: bool = True
    """False if the sender's disk is full or stalled. The leader then avoids transferring leadership to the sender."""


class SegmentsOffer(msgspec.Struct, frozen=True):
    """Tells a follower that is far behind to fetch the entries before `first_index` as whole segment files. The leader
    will replicate only the entries from `first_index` on.

    This message also serves as a heartbeat. The follower responds with an `AppendReply` that has `ok=False` and gives
    the follower's last entry in `hint_index` and `hint_term`.
    """

    term: int
    seq: int
    first_index: int
    commit: int


class TimeoutNow(msgspec.Struct, frozen=True):
    """Tells the target of a leadership transfer to campaign at once (dissertation 3.10). `ticket` identifies the
    transfer."""

    term: int
    ticket: int


Message = PreVote | PreVoteReply | Vote | VoteReply | Append | AppendReply | SegmentsOffer | TimeoutNow

FIELDS_IN_VERSION_1: dict[type[Message], int] = {PreVoteReply: 5, AppendReply: 7}
"""The number of fields in protocol version 1, for each message type that has gained fields since. Newer fields keep
their defaults when a version 1 message is decoded."""
