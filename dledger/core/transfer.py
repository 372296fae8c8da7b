"""Leadership transfer (dissertation 3.10), and the choice of its target.

A leader that must step down picks the most up-to-date voter. After 30 s of stable leadership, a leader transfers to a
voter of higher priority, if that voter has been connected for 30 s, has nearly caught up and has a healthy disk. A
leader whose disk is nearly full transfers to a voter with free space. A high priority also shortens a node's random
delay before a campaign, but never deposes a leader. A slow member (`dledger.health`) is chosen only by a leader that
must give up leadership and has no other choice.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import TYPE_CHECKING

from attrs import define

from dledger.core import effects as fx
from dledger.core.config import RaftConfig
from dledger.core.configuration import Configuration
from dledger.core.messages import TimeoutNow
from dledger.core.outbox import Outbox
from dledger.core.progress import Progress
from dledger.core.raft_log import RaftLog
from dledger.core.replication import Replication
from dledger.core.transitions import PeerState

if TYPE_CHECKING:
    from random import Random


COMES_BACK = 10
"""A multiple of `preferred_after` that is used to detect an unstable higher-priority peer.

If this node transfers leadership to such a peer and is re-elected within `COMES_BACK * preferred_after` seconds, it
waits longer before the next transfer.
"""
PATIENCE_MAX = 16


@define
class TransferInProgress:
    """A running leadership transfer to the node `target`. `ticket` is the transfer's random id. The transfer is aborted
    at `deadline`."""

    target: str
    ticket: int
    deadline: float
    is_sent: bool = False


def best_successor(voters: Iterable[Progress], slow: Container[str] = ()) -> str | None:
    """Return the id of the voter that is best suited to become the next leader, or None if there is no voter.

    Connected voters that have a healthy disk and are not `slow` are preferred. Among them, the most up-to-date one is
    chosen, because the others could be denied votes. Entries still on their way to a voter count as received, since
    they will arrive before the voter is told to campaign.
    """

    def fitness(voter: Progress) -> tuple[bool, bool, bool, int, int]:
        last = voter.next_index - 1 if voter.state is PeerState.REPLICATE else voter.written
        return voter.is_connected, voter.disk_ok, voter.peer not in slow, last, voter.written

    best = max(voters, key=fitness, default=None)
    return None if best is None else best.peer


def preferred(candidates: Iterable[Progress], priorities: Mapping[str, int], than: str) -> str | None:
    """Return the candidate with the highest leadership priority. Returns None if no candidate has a higher priority
    than the node whose id is `than`."""
    best, best_priority = None, priorities.get(than, 0)
    for candidate in candidates:
        priority = priorities.get(candidate.peer, 0)
        if priority > best_priority:
            best, best_priority = candidate.peer, priority
    return best


def jitter_share(node: str, voters: Iterable[str], priorities: Mapping[str, int]) -> float:
    """Return the factor (at most 1) that scales the random part of a node's election timeout.

    The factor is 1 / (1 + the number of voters with a lower priority), so a node with a high priority campaigns sooner.
    """
    own = priorities.get(node, 0)
    return 1 / (1 + sum(1 for voter in voters if priorities.get(voter, 0) < own))


class TransferManager:
    """Runs a leader's leadership transfers.

    During a transfer, the leader rejects proposals, brings the target node up to date and sends the target a TimeoutNow
    message. If the target has not taken over after one election timeout, the leader accepts proposals again.

    `transfer` is the transfer in progress, or None. `undisturbed_since` is the time of the last election, membership
    change or failed transfer.
    """

    __slots__ = (
        "_config",
        "_connected_since",
        "_log",
        "_membership",
        "_node_id",
        "_outbox",
        "_patience",
        "_preferred_at",
        "_replication",
        "_rng",
        "slow",
        "transfer",
        "undisturbed_since",
    )

    def __init__(
        self,
        node_id: str,
        config: RaftConfig,
        rng: Random,
        log: RaftLog,
        membership: Configuration,
        replication: Replication,
        outbox: Outbox,
    ) -> None:
        self._node_id = node_id
        self._config = config
        self._rng = rng
        self._log = log
        self._membership = membership
        self._replication = replication
        self._outbox = outbox
        self.transfer: TransferInProgress | None = None
        self.slow: frozenset[str] = frozenset()
        self.undisturbed_since = 0.0
        self._patience = 1
        self._preferred_at: float | None = None
        """The time at which this node last transferred leadership to a peer because of that peer's higher priority."""
        self._connected_since: dict[str, float] = {}

    def begin_transfer(self, now: float, target: str | None) -> str | None:
        """Start a leadership transfer to `target`. Without a target, `best_successor` chooses one.

        Returns None on success, or else the reason why the transfer cannot start.
        """
        voting_peers = self._membership.voting_peers
        if self.transfer is not None:
            return f"a transfer to {self.transfer.target} is in progress"
        if target is not None and target not in voting_peers:
            return f"{target} is not another voter of this group"
        if not voting_peers:
            return "there is no other voter"
        if target is None:
            target = best_successor(self._replication.of(voting_peers), self.slow)
            assert target is not None
        deadline = now + self._config.election_timeout_min
        self.transfer = TransferInProgress(target, self._ticket(), deadline)
        self.pursue(self.transfer)
        return None

    def pursue(self, transfer: TransferInProgress) -> None:
        """Send TimeoutNow to the target of a leadership transfer, once the target has the whole log. The message is
        sent only once per transfer.

        The log must also be committed, because a deposed leader cannot tell its clients the outcome of the rest.
        """
        progress, log = self._replication.progress[transfer.target], self._log
        is_level = progress.written == log.commit_index == log.last_index
        if not transfer.is_sent and progress.state is PeerState.REPLICATE and is_level:
            transfer.is_sent = True
            self._outbox.send(transfer.target, TimeoutNow(self._replication.term, transfer.ticket))

    def expire(self, now: float) -> None:
        """Abort a transfer whose target has not taken over in time."""
        transfer = self.transfer
        if transfer is not None and now >= transfer.deadline:
            self.transfer = None
            self.undisturbed_since = now
            ended = fx.TransferEnded(transfer.target, False, "the target did not take over in time")
            self._outbox.effects.append(ended)

    def stepped_down(self, reason: str) -> None:
        """Handle this node's loss of leadership. A transfer in progress counts as successful, whichever node becomes
        the next leader."""
        if self.transfer is not None:
            self._outbox.effects.append(fx.TransferEnded(self.transfer.target, True, reason))
            self.transfer = None

    def name_successor(self) -> None:
        """Send TimeoutNow to the best successor, so that it campaigns at once. Called when this leader steps down."""
        successor = best_successor(self._replication.of(self._membership.voting_peers), self.slow)
        if successor is not None:
            self._outbox.send(successor, TimeoutNow(self._replication.term, self._ticket()))

    def begin_term(self, now: float) -> None:
        """Reset the leadership transfer state when this node becomes leader.

        If leadership has come back soon after a transfer to a higher-priority peer, double the delay before the next
        such transfer. This limits flapping.
        """
        config = self._config
        has_come_back = (
            self._preferred_at is not None and now - self._preferred_at < COMES_BACK * config.preferred_after
        )
        self._patience = min(2 * self._patience, PATIENCE_MAX) if has_come_back else 1
        self._preferred_at = None
        self._connected_since.clear()
        self.undisturbed_since = now

    def lost(self, peer: str) -> None:
        """Record that `peer` has disconnected.

        A higher-priority peer is given leadership only after it has stayed connected for a while. A disconnect restarts
        that wait.
        """
        self._connected_since.pop(peer, None)

    def prefer_leader(self, now: float, *, has_space: bool) -> None:
        """Ask the driver for a leadership transfer if another voter would be a better leader.

        Normally, the target must have a higher priority, and the group must have been stable for a while. If this
        node's disk is nearly full (`has_space` is False), the target only needs free space, and one election timeout of
        stability is enough.
        """
        config = self._config
        if has_space and not config.priorities:
            return
        peers, since = self._replication.of(self._membership.voting_peers), self._connected_since
        for progress in peers:
            if progress.is_connected:
                since.setdefault(progress.peer, now)
        if self.transfer is not None or self._membership.open_index:
            return
        wait = config.preferred_after * self._patience if has_space else config.election_timeout_max
        if now - self.undisturbed_since < wait:
            return
        fit = self.ready_voters()
        if has_space:
            fit = [each for each in fit if each.peer not in self.slow]
            fit = [each for each in fit if now - since[each.peer] >= config.preferred_after]
        target = preferred(fit, config.priorities, self._node_id) if has_space else best_successor(fit, self.slow)
        if target is not None:
            self._outbox.effects.append(fx.TransferWanted(target))
            if has_space:
                self._preferred_at = now

    def ready_voters(self) -> list[Progress]:
        """Return the other voters that have caught up and have a healthy disk."""
        replication = self._replication
        return [
            progress
            for progress in replication.of(self._membership.voting_peers)
            if progress.disk_ok and replication.has_caught_up(progress.peer)
        ]

    def _ticket(self) -> int:
        return self._rng.getrandbits(48) | 1
