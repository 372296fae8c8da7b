"""Tables of the allowed transitions between node roles, and between a peer's replication states.

`raft.py` and `progress.py` change these states only through the tables. The values of `Cause` appear in log messages
and as metric labels.
"""

from __future__ import annotations

from enum import Enum, IntEnum

from dledger.core.types import Role


class Cause(Enum):
    """Why a node's role, term or leader changes."""

    ELECTION_TIMEOUT = "no leader is heard"
    TIMEOUT_NOW = "the leader asked this node to take over"
    PRE_VOTES_WON = "a quorum would vote for this node"
    VOTES_WON = "a quorum voted for this node"
    ROUND_LOST = "no quorum in this round"
    YIELDED = "another node asked first"
    HIGHER_TERM = "a higher term was heard"
    LEADER_HEARD = "a leader was heard"
    LEADER_CLOSED = "the leader closed its connection"
    QUORUM_LOST = "no quorum answered within the election timeout"
    DISK_BAD = "the disk is failing or stalled"
    RESIGNED = "this node is too slow to lead"
    LEADER_SILENT = "no leader is heard, and this node may not become one"
    MEMBERS_CHANGED = "the members of the group have changed"
    REMOVED = "this node is no voter of the group any more"
    LOSS_ACCEPTED = "the operator accepts what may be lost"


ROLE_TRANSITIONS: dict[Role, dict[Cause, Role]] = {
    Role.FOLLOWER: {
        Cause.ELECTION_TIMEOUT: Role.PRE_CANDIDATE,
        Cause.TIMEOUT_NOW: Role.PRE_CANDIDATE,
        Cause.HIGHER_TERM: Role.FOLLOWER,
        Cause.LEADER_HEARD: Role.FOLLOWER,
        Cause.LEADER_CLOSED: Role.FOLLOWER,
        Cause.LEADER_SILENT: Role.FOLLOWER,
    },
    Role.PRE_CANDIDATE: {
        Cause.PRE_VOTES_WON: Role.CANDIDATE,
        Cause.ROUND_LOST: Role.FOLLOWER,
        Cause.YIELDED: Role.FOLLOWER,
        Cause.HIGHER_TERM: Role.FOLLOWER,
        Cause.LEADER_HEARD: Role.FOLLOWER,
        Cause.DISK_BAD: Role.FOLLOWER,
        # The replies so far were counted against the old configuration.
        Cause.MEMBERS_CHANGED: Role.FOLLOWER,
        Cause.REMOVED: Role.FOLLOWER,
        Cause.LOSS_ACCEPTED: Role.FOLLOWER,
    },
    Role.CANDIDATE: {
        Cause.VOTES_WON: Role.LEADER,
        # After a failed election the node goes back to pre-vote, so it does not raise the term again until a quorum
        # agrees.
        Cause.ROUND_LOST: Role.FOLLOWER,
        Cause.HIGHER_TERM: Role.FOLLOWER,
        Cause.LEADER_HEARD: Role.FOLLOWER,
        Cause.DISK_BAD: Role.FOLLOWER,
        Cause.LOSS_ACCEPTED: Role.FOLLOWER,
    },
    Role.LEADER: {
        # A leader never becomes a candidate directly. LEADER_HEARD is missing because two leaders in one term violate
        # election safety (Raft 5.2).
        Cause.HIGHER_TERM: Role.FOLLOWER,
        Cause.QUORUM_LOST: Role.FOLLOWER,
        Cause.RESIGNED: Role.FOLLOWER,
        Cause.DISK_BAD: Role.FOLLOWER,
        # A removed leader leads until its removal is committed (dissertation 4.2.2).
        Cause.REMOVED: Role.FOLLOWER,
    },
}


class PeerState(IntEnum):
    PROBE = 0
    """The point where the logs match is unknown, so the leader sends one message at a time."""
    REPLICATE = 1
    """The follower's log is known to match, so the leader sends entries without waiting for each reply, up to a limit
    on in-flight data."""
    SEGMENTS = 2
    """The follower is too far behind, or needs entries that retention has deleted. The leader tells it to fetch whole
    segment files."""


class PeerCause(Enum):
    MATCHED = "the predecessor matched"
    REJECTED = "the predecessor did not match"
    CONNECTION = "the connection was lost or re-established"
    BELOW_FIRST = "the peer ends before our first entry"
    FAR_BEHIND = "the peer is too far behind for entries"
    REACHED = "segments have brought the peer to our entries"


PEER_TRANSITIONS: dict[PeerState, dict[PeerCause, PeerState]] = {
    PeerState.PROBE: {
        PeerCause.MATCHED: PeerState.REPLICATE,
        PeerCause.REJECTED: PeerState.PROBE,
        PeerCause.CONNECTION: PeerState.PROBE,
        PeerCause.BELOW_FIRST: PeerState.SEGMENTS,
        PeerCause.FAR_BEHIND: PeerState.SEGMENTS,
        PeerCause.REACHED: PeerState.PROBE,
    },
    PeerState.REPLICATE: {
        PeerCause.MATCHED: PeerState.REPLICATE,
        PeerCause.REJECTED: PeerState.PROBE,
        PeerCause.CONNECTION: PeerState.PROBE,
        PeerCause.BELOW_FIRST: PeerState.SEGMENTS,
        PeerCause.FAR_BEHIND: PeerState.SEGMENTS,
        PeerCause.REACHED: PeerState.REPLICATE,
    },
    PeerState.SEGMENTS: {
        # The state ends when the peer reports that its log reaches the offered index; then it is probed.
        PeerCause.MATCHED: PeerState.SEGMENTS,
        PeerCause.REJECTED: PeerState.SEGMENTS,
        PeerCause.CONNECTION: PeerState.PROBE,
        PeerCause.BELOW_FIRST: PeerState.SEGMENTS,
        PeerCause.FAR_BEHIND: PeerState.SEGMENTS,
        PeerCause.REACHED: PeerState.PROBE,
    },
}
