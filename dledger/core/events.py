"""Events: the inputs of the Raft core. Every event carries `now` in monotonic seconds, because the core has no clock.

The caller (the driver) works in iterations. In each one, it passes all pending events to `Raft.step`, followed by
`IterationEnd`. The core sends AppendEntries messages and their replies only on `IterationEnd` and `Tick`, so that each
peer gets one message for the whole iteration.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from dledger.core.messages import Message
from dledger.core.types import Entry


class Tick(msgspec.Struct, frozen=True):
    """Tells the Raft core to check its timers. Due at `Raft.deadline`; extra ticks are harmless.

    Pass all received messages to `Raft.step` before a tick.
    """

    now: float


class IterationEnd(msgspec.Struct, frozen=True):
    """The driver has passed all pending events to the core, which now sends its batched messages."""

    now: float


class Receive(msgspec.Struct, frozen=True):
    now: float
    peer: str
    message: Message


class Written(msgspec.Struct, frozen=True):
    """Reports that the log has been written to the page cache up to entry `index`. `term` is the term of that entry.

    If an entry is truncated while it is being written, the caller must not report it. As a safeguard, the Raft core
    checks `term` against its own log.
    """

    now: float
    index: int
    term: int


class Durable(msgspec.Struct, frozen=True):
    """Reports that the log is on stable storage up to entry `index`. `term` is the term of that entry. No separate
    `Written` event is needed for these entries."""

    now: float
    index: int
    term: int


class HardStateSaved(msgspec.Struct, frozen=True):
    """This term and vote, requested by `SaveHardState`, are on stable storage."""

    now: float
    term: int
    vote: str | None


class Propose(msgspec.Struct, frozen=True):
    """Asks the leader to append `entries`, which are already encoded. The Raft core accepts or rejects them together,
    with one `Append` or one `Refused` effect."""

    now: float
    entries: Sequence[Entry]


class PeerLost(msgspec.Struct, frozen=True):
    """The connection to `peer` is lost. `hard` is True if an immediate reconnect was refused, which shows that the
    peer's process is dead."""

    now: float
    peer: str
    hard: bool


class PeerUp(msgspec.Struct, frozen=True):
    """A connection to `peer` is up (again). Messages sent on an earlier one may be lost."""

    now: float
    peer: str


class DiskState(msgspec.Struct, frozen=True):
    """Reports a change in the health of this node's disk.

    `ok` is False if the disk has failed or stalled. The node then neither leads nor starts elections.

    `has_space` is False if the disk is nearly full or was recently unhealthy. If this node is the leader, it then
    transfers leadership to a node with free space, if there is one. The caller must not toggle `has_space` often, or
    leadership would flap.
    """

    now: float
    ok: bool
    has_space: bool = True


class SlowMembers(msgspec.Struct, frozen=True):
    """Names the members that are much slower than another voter (`dledger.health`). They are the last choice for a
    leadership transfer."""

    now: float
    names: frozenset[str]


class Resign(msgspec.Struct, frozen=True):
    """Makes a leader step down without a transfer, and leave the next election to the other voters."""

    now: float


class ReadIndex(msgspec.Struct, frozen=True):
    """Start a linearizable read, identified by `token` (Raft dissertation 6.4).

    The core responds with exactly one `ReadReady` or `ReadRefused`. To confirm its leadership, it sends heartbeats when
    it handles the next `IterationEnd` event.
    """

    now: float
    token: int


class AcceptLoss(msgspec.Struct, frozen=True):
    """The operator has accepted that this node may have lost acknowledged entries (`raft recover --accept-loss`). The
    node's vote then counts normally again."""

    now: float


class Transfer(msgspec.Struct, frozen=True):
    """Transfer leadership to `target`, or to the most up-to-date peer. `TransferEnded` follows within an election
    timeout."""

    now: float
    target: str | None = None


Event = (
    Tick
    | IterationEnd
    | Receive
    | Written
    | Durable
    | HardStateSaved
    | Propose
    | PeerLost
    | PeerUp
    | DiskState
    | Resign
    | SlowMembers
    | Transfer
    | ReadIndex
    | AcceptLoss
)
