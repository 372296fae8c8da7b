"""Effects: the actions that the Raft core asks for, such as writing entries or sending a message.

The core does no I/O itself. `Raft.step` returns effects, and its caller (the driver) performs them in order before
calling `step` again.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from dledger.core.membership import Members
from dledger.core.messages import Message
from dledger.core.types import Entry, Role


class SaveHardState(msgspec.Struct, frozen=True):
    """Tells the caller to persist term and vote, and then to pass `HardStateSaved` to `Raft.step`. Until then, the Raft
    core holds back its outgoing messages."""

    term: int
    vote: str | None


class Append(msgspec.Struct, frozen=True):
    """Tells the caller to append these entries to the log, unchanged. The caller reports its progress to the Raft core
    with the events `Written` and `Durable`."""

    entries: Sequence[Entry]


class Truncate(msgspec.Struct, frozen=True):
    """Remove entry `from_index` and all later ones. The removal must be on disk before any later Append or Send."""

    from_index: int


class Send(msgspec.Struct, frozen=True):
    """Send `message` to `peer`. Messages may be lost, but those on one connection stay in order."""

    peer: str
    message: Message


class Commit(msgspec.Struct, frozen=True):
    """All entries up to `index` are committed, and written on this node."""

    index: int


class RoleChanged(msgspec.Struct, frozen=True):
    """This node's role, term or known leader has changed. `reason` is text for the log message."""

    role: Role
    term: int
    leader: str | None
    reason: str


class NoopNeeded(msgspec.Struct, frozen=True):
    """This node has become the leader of `term`. The caller must now propose a no-op entry, before any other entry
    (Raft 5.4.2, 8)."""

    term: int


class Refused(msgspec.Struct, frozen=True):
    """The proposed `entries` were rejected and not appended to the log."""

    entries: Sequence[Entry]
    reason: str


class TransferWanted(msgspec.Struct, frozen=True):
    """`target` would be a better leader. The driver appends the proposals that it has accepted, stops accepting more,
    and then sends a `Transfer` event."""

    target: str


class TransferEnded(msgspec.Struct, frozen=True):
    """A leadership transfer has ended. If it failed (`done` is False), this node remains leader and accepts proposals
    again."""

    target: str | None
    done: bool
    reason: str


class Recovered(msgspec.Struct, frozen=True):
    """This node has left the recovering state, so its vote counts normally again.

    A node is recovering while it may have lost entries that it acknowledged. The state ends when the node catches up
    with a leader or wins an election, or when the operator accepts the loss.
    """

    term: int


class NoLongerNew(msgspec.Struct, frozen=True):
    """A node that started with an empty data directory has learned whether its group already has a log.

    If the group has a log, `recovering` is True: the node must catch up with a leader before its vote counts normally.
    """

    recovering: bool


class ReadReady(msgspec.Struct, frozen=True):
    """Leadership is confirmed for the read identified by `token`. The read may proceed once entry `index` is
    applied."""

    token: int
    index: int


class ReadRefused(msgspec.Struct, frozen=True):
    """The linearizable read identified by `token` is rejected, because this node cannot confirm that it is the leader.
    The caller should retry on the leader."""

    token: int
    reason: str


class MembersChanged(msgspec.Struct, frozen=True):
    """The group's membership has changed. `index` is the log index of the CONFIG entry that now applies, or 0 for the
    initial members.

    This effect is emitted when a CONFIG entry is appended, and when a log truncation restores an older configuration.
    It is emitted again, with `is_committed` set, when the entry commits.

    The caller must stay connected to removed members until the commit. A removed leader still needs this node's
    replies, and a truncation may undo the removal.
    """

    index: int
    members: Members
    is_committed: bool = False


class NeedSegments(msgspec.Struct, frozen=True):
    """This follower is too far behind, and must fetch the entries before `first_index` as whole segment files. `leader`
    will replicate only the entries from `first_index` on.

    This effect is emitted for the leader's first `SegmentsOffer` of a term, and again whenever `first_index` changes,
    even if a fetch is already running.
    """

    leader: str
    first_index: int


class Fatal(msgspec.Struct, frozen=True):
    """A safety invariant is violated, by corruption or a bug. The core ignores all further events; the node must stop
    and report `reason`."""

    reason: str


Effect = (
    SaveHardState
    | Append
    | Truncate
    | Send
    | Commit
    | RoleChanged
    | NoopNeeded
    | Refused
    | TransferWanted
    | TransferEnded
    | Recovered
    | NoLongerNew
    | ReadReady
    | ReadRefused
    | MembersChanged
    | NeedSegments
    | Fatal
)
