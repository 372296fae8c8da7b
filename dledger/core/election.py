"""The building blocks of an election: the up-to-date check, vote counting and the election timer."""

from __future__ import annotations

from collections.abc import Iterable, Set
from math import inf
from typing import TYPE_CHECKING

from dledger.core.config import RaftConfig
from dledger.core.quorum import majority

if TYPE_CHECKING:
    from random import Random

YIELD_SECONDS_MIN = 0.15
YIELD_SECONDS_MAX = 0.30
"""The longest time for which a node postpones its campaign to let another candidate win. It covers a few round
trips."""
VOTE_TIMEOUTS_MAX = 4
"""How many election timeouts a vote round allows for a slow disk, on which a voter must sync twice."""
SPLIT_VOTE_DELAY_MIN = 0.02
SPLIT_VOTE_DELAY_MAX = 0.20


def is_up_to_date(last_term: int, last_index: int, than_term: int, than_index: int) -> bool:
    """Return whether one log is at least as up to date as a second log (Raft 5.4.1).

    The first log ends with the entry (`last_term`, `last_index`), and the second with (`than_term`, `than_index`).
    Terms are compared first, then indexes.
    """
    return (last_term, last_index) >= (than_term, than_index)


class Ballot:
    """Counts the replies of one pre-vote or vote round, once per voter.

    A *recovering* voter is one that may have lost entries that it acknowledged, for example in a power failure. Such a
    voter might vote for a candidate that lacks a committed entry. Its vote therefore counts only if all voters vote for
    the candidate, which guarantees that the most up-to-date log wins.

    `ticket` is the id of the leadership transfer that started this election, or 0 in an ordinary election. `saw_leader`
    is True if a voter rejected the request because that voter still has a live leader.
    """

    __slots__ = ("_granted", "_recovering", "_refused", "_voters", "saw_leader", "ticket")

    def __init__(self, voters: Iterable[str], ticket: int = 0) -> None:
        self.ticket = ticket
        self.saw_leader = False
        self._voters = tuple(voters)
        self._granted: set[str] = set()
        self._recovering: set[str] = set()
        self._refused: set[str] = set()

    def record(self, voter: str, *, granted: bool, recovering: bool) -> None:
        """Record a voter's reply. Further replies of the same voter are ignored."""
        if voter not in self._voters or voter in self._granted or voter in self._refused:
            return
        if granted:
            self._granted.add(voter)
            if recovering:
                self._recovering.add(voter)
        else:
            self._refused.add(voter)

    @property
    def is_won(self) -> bool:
        sure = len(self._granted) - len(self._recovering)
        return sure >= majority(len(self._voters)) or len(self._granted) == len(self._voters)

    def is_granted_by_all_of(self, nodes: Set[str]) -> bool:
        return all(voter in self._granted for voter in self._voters if voter in nodes)

    def is_lost(self, unreachable: Set[str]) -> bool:
        """Return whether the candidate can no longer win, assuming that the `unreachable` nodes will not reply."""
        sure = len(self._granted) - len(self._recovering)
        silent = [voter for voter in self._voters if voter not in self._granted and voter not in self._refused]
        hoped = sum(1 for voter in silent if voter not in unreachable)
        all_may_grant = not self._refused and hoped == len(silent)
        return sure + hoped < majority(len(self._voters)) and not all_may_grant


class ElectionTimer:
    """The Raft election timer. It holds the deadline at which this node starts its next election.

    The attribute `share` (at most 1) scales the random part of each timeout. Nodes that are preferred as leader get a
    smaller `share`, so they campaign sooner (see `transfer.jitter_share`).
    """

    __slots__ = (
        "_config",
        "_has_held_back",
        "_rng",
        "_timeout",
        "_vote_began",
        "_vote_seconds",
        "abstains_until",
        "deadline",
        "share",
    )

    def __init__(self, config: RaftConfig, rng: Random, now: float, share: float) -> None:
        self._config = config
        self._rng = rng
        self.share = share
        self._timeout = 0.0
        self._vote_seconds = config.round_timeout
        self._vote_began = self.deadline = now
        self.abstains_until = -inf
        """Until then, a leader that has resigned does not campaign: its log is the longest, so it would win."""
        self._has_held_back = False
        self.arm(now)

    def arm(self, now: float) -> None:
        """Start a new random election timeout (Raft 5.2)."""
        shortest = self._config.election_timeout_min
        span = self._config.election_timeout_max - shortest
        self._timeout = self._rng.uniform(shortest, shortest + span * self.share)
        self.deadline = now + self._timeout
        self._has_held_back = False

    def restart(self, now: float) -> None:
        """Restart the election timer without drawing a new random timeout. Called when this node hears from the leader
        or becomes the leader."""
        self.deadline = now + self._timeout
        self._vote_seconds = self._config.round_timeout
        self.abstains_until = -inf

    def fire_within(self, now: float, latest: float, earliest: float = 0.0) -> None:
        """Schedule the next campaign after a random delay of `earliest` to `latest` seconds, instead of a full election
        timeout."""
        span = latest - earliest
        self.deadline = now + self._rng.uniform(earliest, earliest + span * self.share)
        self._has_held_back = False

    def retry_split_vote(self, now: float) -> None:
        """Schedule a new election after a split vote. The delay is short and random, so that one node starts first."""
        self.fire_within(now, SPLIT_VOTE_DELAY_MAX, SPLIT_VOTE_DELAY_MIN)

    def hurry(self, now: float, *, has_rivals: bool) -> None:
        """Make this node campaign soon, because another node with a less up-to-date log has started a pre-vote.

        `has_rivals` means that a third node could campaign too. A short random delay is then added to avoid a split
        vote.
        """
        latest = self._config.peer_lost_jitter_max if has_rivals else 0.0
        self.deadline = min(self.deadline, now + self._rng.uniform(0.0, latest))

    def begin_round(self, now: float) -> None:
        self.deadline = now + self._config.round_timeout

    def begin_vote(self, now: float) -> None:
        self._vote_began, self.deadline = now, now + self._vote_seconds

    def send_votes(self, now: float) -> None:
        """Restart the vote round once the candidate has saved its term. The voters' disks may be as slow."""
        saving = min(now - self._vote_began, VOTE_TIMEOUTS_MAX * self._config.election_timeout_max)
        self.deadline = now + self._vote_seconds + 2 * saving

    def allow_later_votes(self) -> None:
        """Double the timeout of the next vote round, so that an election can succeed even on a slow network or disk."""
        self._vote_seconds = min(2 * self._vote_seconds, VOTE_TIMEOUTS_MAX * self._config.election_timeout_max)

    def yield_round(self, now: float) -> None:
        """Schedule a new campaign after a short delay. Called when this node has abandoned its pre-vote to let another
        candidate win."""
        self.fire_within(now, YIELD_SECONDS_MAX, YIELD_SECONDS_MIN)
        self._has_held_back = True

    def hold_back(self, now: float) -> None:
        """Briefly postpone this follower's own campaign after it has granted a pre-vote, so that the other candidate
        can win.

        This happens at most once per election timeout. Otherwise a candidate that never wins could keep this node from
        ever campaigning.
        """
        if self._has_held_back:
            return
        held_back = now + self._rng.uniform(YIELD_SECONDS_MIN, YIELD_SECONDS_MAX)
        if self.deadline < held_back:
            self.deadline = held_back
            self._has_held_back = True
