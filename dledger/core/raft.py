"""One member of a Raft group, as a synchronous state machine: `step(event) -> list of effects`.

The core makes all decisions and performs no I/O. Events carry the time, a `random.Random` is passed in, and the log is
read through a `LogView`. The caller (the driver) must perform the effects of a step, in order, before the next step.
When no events are left, it must pass the event `IterationEnd`. Each step is atomic, so no append can come between
reading the last entry and granting a vote (sofa-jraft#882).

The protocol
============

*Terms and votes* (Raft 5.1, 5.2). A term has at most one leader, because a node votes once per term and keeps (term,
vote) on stable storage. Every handler first compares terms and adopts a higher one. A voter that compared logs first
would reject forever without learning the term, and the group would be stuck (dledger#85). A term must be durable
before a peer sees it, and every message carries the term. `Outbox` therefore holds messages, at most one per peer and
kind, until `HardStateSaved` arrives.

*Pre-vote* (dissertation 9.6). Before a node raises its term, it asks whether it would be elected. A voter grants if the
candidate's log is at least as up to date as its own (5.4.1), it could still vote in the proposed term, and it has not
heard from a leader for the minimum election timeout. So a node returns from a partition, even a partial one, without
disrupting a live leader (Howard 2020). A rejection carries the voter's term, and the candidate adopts a higher one at
once. Otherwise two survivors would reject each other forever if the one with the better log had the older term
(etcd#8243). A voter that knows that the leader's process is gone (`PeerLost(hard)`) does not wait for the timeout, so
failover after a kill takes milliseconds. If only the link between the leader and one follower broke, the other
followers still hear the leader and reject the pre-vote. A dead leader's last messages may be read after its loss is
reported, so they are ignored for one heartbeat interval. After a failed election a node goes back to pre-vote.

*Election restriction* (5.4.1). Logs are compared by the term and index of the last stored entry, and nothing else
(dledger#52).

*Replication* (5.3). `Append` identifies the preceding entry by index, term and chained checksum. A follower accepts if
it has exactly that entry. It skips entries that it already has and truncates only at the first real conflict, so a late
or duplicate message cannot shorten the log. Truncating a committed entry is `Fatal`. So is an entry with the same index
and term but another checksum, which indicates corruption. On a mismatch the follower replies with its last entry that
could still match (index and term at most the leader's). The leader does the same search on its side, so each differing
term costs one round trip. Heartbeats carry the preceding entry too, so an idle group converges without new proposals
(braft#292).

*Verified index*. A follower's log may extend beyond what is known to match the current leader's. It acknowledges and
commits only up to `verified_index`, the highest entry known to match (rabbitmq/ra#508).

*Pipelining and segments* (`replication.py`). A peer is probed until the logs are known to match. After that, entries
are pipelined. A peer that needs trimmed entries, or too many entries, is offered whole segments instead.

*Written and durable*. A replica reports both indexes. The quorum counts `durable` with flush = "sync", else `written`.
The leader's own index counts only once its disk reports it, never at the append call (etcd#14370).

*Commit* (5.4.2, figure 8). The leader commits an entry of its own term when a quorum has it, and older entries along
with it. It therefore begins its term with a no-op. A follower's commit index is the minimum of the leader's,
`verified_index` and its own written index, so `Commit` never names bytes that cannot be read yet.

*Check quorum*. A leader steps down if no quorum has replied for the minimum election timeout. It could not commit
anything, and its clients should find another node.

*ReadIndex* (dissertation 6.4). A leader may have been replaced without knowing it. For a linearizable read it takes its
commit index, once its no-op is committed, and waits until a quorum has replied to a message sent after the read
arrived. That proves that no other leader had been elected by then. Concurrent reads share one round of one message per
voter. Losing leadership rejects all waiting reads.

*Membership* (Raft 6, dissertation 4; `configuration.py`). The current configuration is that of the last CONFIG entry in
the log, committed or not. Votes, commits, check quorum and reads count its voters, and count the node itself only if it
is one of them. Requests are processed without consulting the configuration; the requester decides whose replies count.

*Late ticks*. A node that was paused or starved must read its pending messages before it acts. So if a timer fires more
than half an election timeout late, the node only restarts that timer.

*Leadership transfer* (dissertation 3.10; `transfer.py`). The leader stops accepting proposals, waits until the target
has the whole log and all of it is committed, and sends TimeoutNow with a ticket, a number that identifies the transfer.
The target runs a pre-vote with that ticket, which voters grant despite the live leader. If the target cannot win, it
fails the pre-vote and no node changes its role. After one election timeout the leader accepts proposals again.

*Preferred leaders*. A priority shortens a node's random delay before a campaign, and makes the leader of a stable
group transfer leadership to a node with a higher priority. It never deposes a leader.

*Recovering*. With asynchronous flush, a power loss can make a node lose entries that it acknowledged. Such a node
starts as `recovering`: a vote that it casts counts only in a unanimous election (see `Ballot`). Recovery ends when the
node has caught up with a leader, which means that their logs match up to a commit index in that leader's own term. It
also ends when the node is elected itself, or when the operator accepts the loss. An existing member that restarts with
an empty data directory is recovering too, since it may have acknowledged any entry (nats-server#2792).

*New nodes*. A newly formatted node cannot know whether it starts a group or replaces a lost disk. It is `is_new` until
it is elected or accepts an Append, and becomes `recovering` as soon as a message shows that a candidate or a leader
has entries that it lacks. It becomes a candidate only after every connected voter has granted its pre-vote, so two new
nodes cannot outvote a reachable one that has the log.

Guide to the code
=================

`Raft` decides role, term, vote and commit index. Other state lives in helper objects that do not know `Raft`:
`RaftLog`, `Configuration` and `Outbox` on every node; `ElectionTimer` and `Ballot` in an election; `FollowerState` on a
follower; `Replication`, `TransferManager` and `ReadRounds` on a leader. `tests/scenarios/*.txt` trace each of the
following message by message.

- An election: `_tick` or `_peer_lost`, `_campaign`, `_receive_pre_vote`, `_receive_pre_vote_reply`, `_tally_round`,
  `_become_candidate`, `_receive_vote`, `_hard_state_saved`, `_receive_vote_reply`, `_lead`. Roles change only by the
  table in `transitions.py`.
- A commit: `_propose`, `Replication.end_iteration`; on the follower `_receive_append`, `_end_follower_iteration`; on
  the leader `_receive_append_reply`, `_advance_leader_commit`; on the follower `_advance_follower_commit`.
- A leadership transfer: `_begin_transfer`, `TransferManager.pursue`; on the target `_receive_timeout_now`, then an
  election with a ticket.
- A membership change: `_propose`, `Configuration.rejection`, `_append`, `_members_changed`, `_settle_members`;
  `_truncate`.
- A read: `_read_index`, `_begin_read_round`, `_confirm_reads`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, assert_never

from dledger.core import effects as fx
from dledger.core import events as ev
from dledger.core import messages as msg
from dledger.core.config import RaftConfig
from dledger.core.configuration import Configuration, config_entries, members_by_index
from dledger.core.effects import Effect
from dledger.core.election import Ballot, ElectionTimer, is_up_to_date
from dledger.core.errors import LocalError, RemoteError, SafetyViolation
from dledger.core.events import Event
from dledger.core.follower import FollowerState
from dledger.core.log import LogView
from dledger.core.membership import Members
from dledger.core.messages import Message
from dledger.core.outbox import Outbox
from dledger.core.progress import Progress
from dledger.core.quorum import majority, quorum_mark
from dledger.core.raft_log import RaftLog, check_append
from dledger.core.read_index import ReadRounds
from dledger.core.replication import Replication
from dledger.core.transfer import TransferManager, jitter_share
from dledger.core.transitions import ROLE_TRANSITIONS, Cause
from dledger.core.types import Entry, EntryType, HardState, Role

if TYPE_CHECKING:
    from random import Random


class Raft:
    """The Raft state machine of one node. Public attributes are read-only.

    - `voters` are the group's initial members.
    - `hard_state` (term and vote) and `log` come from stable storage.
    - `configs` are the membership changes (CONFIG entries), oldest first. They must include the configuration that
      applies at the start of the log, even if retention has deleted its entry.
    - `commit_index` is any index known to be committed.
    - `recovering` means that the node may have lost entries that it acknowledged.
    - `is_new` means that the node's data directory is newly formatted.
    - Without `may_begin_log`, a recovering node supports no candidate with an empty log. The caller may change this
      attribute at any time.

    Raises LocalError if there is no voter, or if `configs` are out of order or lie beyond the end of the log.
    """

    def __init__(
        self,
        node_id: str,
        voters: Iterable[str],
        config: RaftConfig,
        rng: Random,
        hard_state: HardState,
        log: LogView,
        now: float,
        *,
        commit_index: int = 0,
        recovering: bool = False,
        is_new: bool = False,
        may_begin_log: bool = True,
        configs: Sequence[tuple[int, Members]] = (),
    ) -> None:
        self.node_id = node_id
        self.config = config
        self._outbox = Outbox()
        self.log = RaftLog(log, commit_index, config.segment_bytes)
        self.membership = Configuration(node_id, Members(voters), configs, self.log.commit_index)
        self.configs = self.membership.history
        if self.configs.index > self.log.last_index:
            raise LocalError(f"CONFIG entry {self.configs.index} is beyond the end of the log, {self.log.last_index}")

        self.role = Role.FOLLOWER
        # A stored entry proves that its term has begun, even if the crash came before the term was saved.
        self.term = max(hard_state.term, log.last_term)
        self.vote = hard_state.vote if hard_state.term == self.term else None
        self.leader: str | None = None
        self.recovering = recovering
        self.is_new = is_new
        self.may_begin_log = may_begin_log
        self.failed: str | None = None
        self.is_disk_ok = True
        self.has_space = True
        self._announced: tuple[Role, int, str | None] = (self.role, self.term, self.leader)
        self._now = now

        # Connections.
        self._down: set[str] = set()
        self._connected: set[str] = set()
        self._reached: set[str] = set()
        self._is_fresh = True

        # Follower; pre-candidate, candidate.
        self._following = FollowerState(self.log.commit_index)
        self._ballot = Ballot(self.membership.voters)

        # Leader.
        self.noop_index = 0
        self._heartbeat_due = now
        self._reads = ReadRounds()
        self._replication = Replication(config, self.log, self._outbox)
        self._transfers = TransferManager(
            node_id, config, rng, self.log, self.membership, self._replication, self._outbox
        )

        self._timer = ElectionTimer(config, rng, now, self._share_of_delays())
        if self.membership.voters == (node_id,):
            self._timer.fire_within(now, config.fresh_start_jitter_max)

    # Queries of the driver

    def postpone_preferred_leader(self, now: float) -> None:
        """Restart the period of stability that must pass before a transfer to a voter of higher priority."""
        self._transfers.undisturbed_since = now

    @property
    def is_leader(self) -> bool:
        return self.role is Role.LEADER

    @property
    def accepts_proposals(self) -> bool:
        """Whether this node is the leader and no leadership transfer is in progress. A new leader's first proposal must
        be a no-op entry."""
        return self.role is Role.LEADER and self._transfers.transfer is None

    @property
    def is_transferring(self) -> bool:
        return self._transfers.transfer is not None

    @property
    def slow(self) -> frozenset[str]:
        return self._transfers.slow

    def successors(self, now: float) -> list[str]:
        """Return the voters that could take over from this leader at once, and are not slow."""
        ready = (each.peer for each in self._transfers.ready_voters())
        return [peer for peer in ready if peer not in self.slow and self._replication.is_alive(peer, now)]

    @property
    def reads_waiting(self) -> int:
        return self._reads.waiting

    @property
    def last_index(self) -> int:
        return self.log.last_index

    @property
    def commit_index(self) -> int:
        return self.log.commit_index

    @property
    def verified_index(self) -> int:
        """The index up to which this node's log is known to match the current leader's log."""
        return self._following.verified_index

    @property
    def progress(self) -> dict[str, Progress]:
        """The replication progress of each peer; empty unless this node is the leader."""
        return self._replication.progress

    def is_waiting_for(self, peer: str) -> bool:
        """Return whether this leader may be unable to commit until `peer` has caught up.

        That is the case if `peer` is a voter, and the voters that are caught up are too few for a quorum. Always False
        if this node is not the leader.
        """
        membership = self.membership
        if not self.is_leader or peer not in membership.voting_peers:
            return False
        caught_up = sum(map(self._replication.has_caught_up, membership.voting_peers)) + membership.is_voter
        return caught_up < majority(len(membership.voters))

    def steady_reply(self) -> msg.AppendReply | None:
        """Return this follower's current reply if it is in a steady state, and otherwise None.

        In that state, and until the next step, the reply to an Append that only adds data of this term to the log
        differs from the result only in `seq`, `written` and `durable`. So the driver may send it, once it has stored
        the entries as the flush mode requires.
        """
        is_unsettled = self.recovering or self.is_new or self.failed is not None or self._outbox.is_unsaved
        is_following = self.role is Role.FOLLOWER and self.leader is not None and self.log.last_term == self.term
        if is_unsettled or not is_following:
            return None
        return self._following.steady_reply(self.term, self.log, self.is_disk_ok and self.has_space)

    @property
    def members(self) -> Members:
        return self.membership.members

    @property
    def config_index(self) -> int:
        """The index of the CONFIG entry that defines `members`; 0 for the initial members."""
        return self.configs.index

    @property
    def is_config_committed(self) -> bool:
        return not self.membership.open_index

    @property
    def deadline(self) -> float:
        """The monotonic time at which the next `Tick` is due."""
        if self.role is not Role.LEADER:
            return self._timer.deadline
        transfer = self._transfers.transfer
        if transfer is not None:
            return min(self._heartbeat_due, transfer.deadline)
        return self._heartbeat_due

    def step(self, event: Event) -> list[Effect]:
        """Process one event, and return the effects (such as writes and sends) that the caller must perform in order.

        Raises RemoteError for an invalid message from a peer, and LocalError for an invalid event from the caller. Both
        leave the state unchanged. Once a `Fatal` effect has been returned, all later calls return no effects.
        """
        if self.failed is not None:
            return []
        effects: list[Effect] = []
        outbox = self._outbox
        outbox.effects = effects
        self._now = event.now
        try:
            # Frequent events come first. `match` is avoided, because a class pattern allocates a set on every hit.
            if isinstance(event, ev.Receive):
                self._receive(event.now, event.peer, event.message)
            elif isinstance(event, ev.IterationEnd):
                if self.role is Role.LEADER:
                    self._end_leader_iteration(event.now)
                else:
                    self._end_follower_iteration()
            elif isinstance(event, ev.Propose):
                self._propose(event.entries)
            elif isinstance(event, (ev.Written, ev.Durable)):
                if self.log.note_mark(event.index, event.term, isinstance(event, ev.Durable)):
                    if self.role is Role.LEADER:
                        self._advance_leader_commit()
                    else:
                        self._advance_follower_commit()
            elif isinstance(event, ev.Tick):
                self._tick(event.now)
            elif isinstance(event, ev.ReadIndex):
                self._read_index(event.token)
            elif isinstance(event, ev.HardStateSaved):
                self._hard_state_saved(event)
            elif isinstance(event, ev.PeerLost):
                self._peer_lost(event.now, event.peer, event.hard)
            elif isinstance(event, ev.PeerUp):
                self._peer_up(event.now, event.peer)
            elif isinstance(event, ev.DiskState):
                self._disk_state(event.now, event.ok, event.has_space)
            elif isinstance(event, ev.SlowMembers):
                self._transfers.slow = event.names
            elif isinstance(event, ev.Resign):
                self._resign(event.now)
            elif isinstance(event, ev.Transfer):
                self._begin_transfer(event.now, event.target)
            elif isinstance(event, ev.AcceptLoss):
                self._accept_loss(event.now)
            else:
                assert_never(event)
        except SafetyViolation as broken:
            self.failed = str(broken)
            effects.append(fx.Fatal(self.failed))
        if outbox.is_save_wanted:
            outbox.save(self.term, self.vote)
        return effects

    # Terms and roles

    def _hard_state_saved(self, event: ev.HardStateSaved) -> None:
        if not self._outbox.is_unsaved or (event.term, event.vote) != (self.term, self.vote):
            return
        self._outbox.release()
        if self.role is Role.CANDIDATE:
            self._timer.send_votes(event.now)
            # Our own vote counts like any other: once it is on stable storage.
            self._ballot.record(self.node_id, granted=True, recovering=self.recovering)
            self._tally_round(event.now)

    def _announce(self, cause: Cause) -> None:
        state = (self.role, self.term, self.leader)
        if state != self._announced:
            self._announced = state
            self._outbox.effects.append(fx.RoleChanged(self.role, self.term, self.leader, cause.value))

    def _enter_term(self, term: int, vote: str | None) -> None:
        """Adopt a new term and vote, and ask the driver to save them. Discard the old term's unsent messages and
        replication state."""
        assert term > self.term or (term == self.term and self.vote in (None, vote)), "one vote per term (Raft 5.2)"
        self.term = term
        self.vote = vote
        self._outbox.want_save()
        self._outbox.drop_held()
        self._following.begin_term(self.log.commit_index)

    def _follow(self, now: float, cause: Cause, term: int, leader: str | None) -> None:
        """Become, or stay, a follower in `term`. Adopt and save the term if it is higher than ours."""
        was = self.role
        self.role = ROLE_TRANSITIONS[was][cause]
        if term > self.term:
            self._enter_term(term, None)
        self.leader = leader
        if was is Role.LEADER:
            self._replication.end()
            self.noop_index = 0
            for token in self._reads.give_up():
                self._outbox.effects.append(fx.ReadRefused(token, cause.value))
            self._transfers.stepped_down(cause.value)
        if was is not Role.FOLLOWER or leader is not None:
            self._timer.arm(now)
        self._announce(cause)

    def _campaign(self, now: float, cause: Cause, ticket: int) -> None:
        if not self.membership.may_campaign(self.log.commit_index):
            self._follow(now, Cause.LEADER_SILENT, self.term, None)
            self._timer.arm(now)
            return
        if not self.is_disk_ok or self._would_begin_second_log(self.log.last_index):
            if not ticket and self.leader is not None:  # a full node makes room only while it knows no leader
                self._follow(now, Cause.LEADER_SILENT, self.term, None)
            self._timer.arm(now)
            return
        self.role = ROLE_TRANSITIONS[self.role][cause]
        if not ticket:
            self.leader = None
        self._is_fresh = False
        self._ballot = Ballot(self.membership.voters, ticket)
        self._ballot.record(self.node_id, granted=True, recovering=self.recovering)
        self._timer.begin_round(now)
        self._announce(cause)
        for peer in self.membership.voting_peers:
            self._outbox.send(peer, msg.PreVote(self.term + 1, self.log.last_index, self.log.last_term, ticket))
        self._tally_round(now)

    def _become_candidate(self, now: float) -> None:
        """Become a candidate: increment the term, vote for this node, and request votes (Raft 5.2)."""
        self.role = ROLE_TRANSITIONS[self.role][Cause.PRE_VOTES_WON]
        self._enter_term(self.term + 1, self.node_id)
        self.leader = None
        ticket = self._ballot.ticket
        self._ballot = Ballot(self.membership.voters, ticket)
        self._timer.begin_vote(now)
        self._announce(Cause.PRE_VOTES_WON)
        for peer in self.membership.voting_peers:
            self._outbox.send(peer, msg.Vote(self.term, self.log.last_index, self.log.last_term, ticket))

    def _lead(self, now: float) -> None:
        self.role = ROLE_TRANSITIONS[self.role][Cause.VOTES_WON]
        self.leader = self.node_id
        # A quorum of other nodes, or all voters, found this log up to date, so nothing is left to recover.
        if self.recovering:
            self._recovered()
        elif self.is_new:
            self._end_being_new(recovering=False)
        self._heartbeat_due = now
        self._timer.restart(now)
        self._transfers.begin_term(now)
        self._replication.begin(self.term, now)
        self._track_members()
        self._announce(Cause.VOTES_WON)
        self._outbox.effects.append(fx.NoopNeeded(self.term))

    def _recovered(self) -> None:
        self.recovering = False
        self._outbox.effects.append(fx.Recovered(self.term))

    def _end_being_new(self, *, recovering: bool) -> None:
        self.is_new = False
        self.recovering = recovering
        self._outbox.effects.append(fx.NoLongerNew(recovering))

    def _tally_round(self, now: float) -> None:
        """Act on the votes counted so far: become a candidate after winning a pre-vote, become the leader after winning
        a vote, or give up after losing either."""
        is_unsaved = self._outbox.is_unsaved
        if self._ballot.is_won:
            if self.role is Role.PRE_CANDIDATE:
                if not self.is_new or self._ballot.is_granted_by_all_of(self._connected):
                    self._become_candidate(now)
            elif not is_unsaved:
                self._lead(now)
        elif self._ballot.is_lost(self._down) and not (self.role is Role.CANDIDATE and is_unsaved):
            self._lose_round(now)

    def _lose_round(self, now: float) -> None:
        was_candidate = self.role is Role.CANDIDATE
        self._follow(now, Cause.ROUND_LOST, self.term, self.leader)
        if self.leader is not None:
            return  # a failed transfer: the old leader remains
        if was_candidate:
            # A split vote: the node that wakes first wins the next round.
            self._timer.retry_split_vote(now)
        elif not self._ballot.saw_leader:
            # Either another node has a better log or no quorum is reachable. Retrying early does no harm.
            self._timer.fire_within(now, self.config.election_timeout_min, self.config.round_timeout / 2)

    # Time

    def _has_live_leader(self, now: float) -> bool:
        timeout = self.config.election_timeout_min
        if self.role is Role.LEADER:
            return now - self._quorum_contact(now) < timeout
        return self.leader is not None and now - self._following.heard_at < timeout

    def _quorum_contact(self, now: float) -> float:
        membership = self.membership
        return self._replication.quorum_contact(now, membership.voting_peers, is_voter=membership.is_voter)

    def _tick(self, now: float) -> None:
        if self.role is Role.LEADER:
            self._leader_tick(now)
            return
        lateness = now - self._timer.deadline
        if lateness < 0:
            return
        if lateness > self.config.election_timeout_min / 2:
            # This node was paused or starved, so it must first read the messages that arrived meanwhile.
            if self.role is Role.FOLLOWER:
                self._timer.arm(now)
            else:
                self._follow(now, Cause.ROUND_LOST, self.term, None)
        elif self.role is Role.FOLLOWER and now < self._timer.abstains_until:
            self._timer.deadline = self._timer.abstains_until
        elif self.role is Role.FOLLOWER:
            self._campaign(now, Cause.ELECTION_TIMEOUT, 0)
        elif self.role is Role.CANDIDATE and self._outbox.is_unsaved:
            self._timer.begin_round(now)  # its requests have yet to leave
        else:
            if self.role is Role.CANDIDATE:
                self._timer.allow_later_votes()
            self._lose_round(now)

    def _leader_tick(self, now: float) -> None:
        self._transfers.expire(now)
        if now < self._heartbeat_due:
            return
        if now - self._heartbeat_due > self.config.election_timeout_min / 2:
            self._replication.reset_quorum_timer(now)
        if self.membership.voting_peers and now - self._quorum_contact(now) > self.config.election_timeout_min:
            self._follow(now, Cause.QUORUM_LOST, self.term, None)
            return
        self._heartbeat_due = now + self.config.heartbeat
        self._replication.send_heartbeats(now)
        self._transfers.prefer_leader(now, has_space=self.has_space)

    # Connections and disk

    def _peer_lost(self, now: float, peer: str, hard: bool) -> None:
        self._connected.discard(peer)
        if hard:
            self._down.add(peer)
        progress = self.progress.get(peer)
        if progress is not None:
            self._replication.set_connected(progress, False)
            self._transfers.lost(peer)
        elif self.role is Role.FOLLOWER:
            if hard and peer == self.leader:
                self._follow(now, Cause.LEADER_CLOSED, self.term, None)
                self._following.ignores_leader_until = now + self.config.heartbeat
                self._timer.fire_within(now, self.config.peer_lost_jitter_max)
        elif hard and self.role is not Role.LEADER:
            if peer == self.leader:
                # The leader that ordered this campaign is gone, so there is no reason to wait for it.
                self.leader = None
            self._tally_round(now)

    def _peer_up(self, now: float, peer: str) -> None:
        self._connected.add(peer)
        self._down.discard(peer)
        progress = self.progress.get(peer)
        if progress is not None:
            self._replication.set_connected(progress, True)
        elif self._is_fresh:
            self._reached.add(peer)
            is_all = self._reached.issuperset(self.membership.voting_peers)
            if is_all and self.membership.is_voter and self.leader is None and self.role is Role.FOLLOWER:
                self._is_fresh = False
                self._timer.fire_within(now, self.config.fresh_start_jitter_max)

    def _disk_state(self, now: float, ok: bool, has_space: bool) -> None:
        self.is_disk_ok = ok
        self.has_space = has_space
        self._replication.prefers_segments = has_space  # or else this log may lack a start that the peer still has
        if ok:
            return
        if self.role is Role.LEADER:
            # Heartbeats do not depend on the disk, so without this rule a leader with a dead disk would keep leading
            # (hashicorp/raft#503). The most up-to-date peer is asked to take over.
            self._transfers.name_successor()
            self._follow(now, Cause.DISK_BAD, self.term, None)
        elif self.role is not Role.FOLLOWER:
            self._follow(now, Cause.DISK_BAD, self.term, None)

    def _resign(self, now: float) -> None:
        if self.role is Role.LEADER:
            self._transfers.name_successor()
            self._follow(now, Cause.RESIGNED, self.term, None)
            self._timer.abstains_until = now + 2 * self.config.election_timeout_max

    def _accept_loss(self, now: float) -> None:
        if not self.recovering:
            return
        self._recovered()
        if self.role is not Role.FOLLOWER:
            # Our own vote was counted as that of a recovering node.
            self._follow(now, Cause.LOSS_ACCEPTED, self.term, self.leader)
        if self.leader is None:
            self._timer.fire_within(now, self.config.fresh_start_jitter_max)

    # Messages

    def _receive(self, now: float, peer: str, message: Message) -> None:
        if peer == self.node_id:
            raise RemoteError(f"a message of {peer} to itself")
        if self._down:
            self._down.discard(peer)
        if isinstance(message, msg.AppendReply):
            self._receive_append_reply(now, peer, message)
        elif isinstance(message, msg.Append):
            self._receive_append(now, peer, message)
        elif isinstance(message, msg.PreVote):
            self._receive_pre_vote(now, peer, message)
        elif isinstance(message, msg.PreVoteReply):
            self._receive_pre_vote_reply(now, peer, message)
        elif isinstance(message, msg.Vote):
            self._receive_vote(now, peer, message)
        elif isinstance(message, msg.VoteReply):
            self._receive_vote_reply(now, peer, message)
        elif isinstance(message, msg.TimeoutNow):
            self._receive_timeout_now(now, peer, message)
        elif isinstance(message, msg.SegmentsOffer):
            self._receive_segments_offer(now, peer, message)
        else:
            assert_never(message)

    # Votes

    def _receive_pre_vote(self, now: float, peer: str, message: msg.PreVote) -> None:
        """Reply to a pre-vote request. Never changes term or vote (dissertation 9.6)."""
        self._recover_if_new_and_behind(now, message)
        transfer = self._transfers.transfer
        if self.role is Role.LEADER:
            is_ordered = transfer is not None and transfer.ticket == message.ticket and transfer.target == peer
        else:
            is_ordered = message.ticket != 0
        has_leader = not is_ordered and self._has_live_leader(now)
        # If the proposed term is the current one, this node may already have voted in it.
        is_term_free = message.term > self.term or (message.term == self.term and self.vote in (None, peer))
        is_log_good = self._accepts_log(message)
        # A committed entry excludes the candidate, and its log is no newer than ours, so it can stop campaigning.
        ours, theirs = (self.log.last_term, self.log.last_index), (message.last_term, message.last_index)
        is_member = peer in self.membership.voters
        is_removed = not is_member and self.is_config_committed and theirs <= ours
        granted = is_term_free and not has_leader and is_log_good and not is_removed
        self._outbox.send(
            peer, msg.PreVoteReply(self.term, message.term, granted, has_leader, self.recovering, is_removed)
        )
        if not is_member:
            return
        if not granted:
            if not is_log_good and self.role is Role.FOLLOWER and not self._has_live_leader(now):
                # The candidate has lost the leader too, and this node has the better log.
                rivals = set(self.membership.voting_peers) - self._down - {peer}
                self._timer.hurry(now, has_rivals=bool(rivals))
            return
        if self.role is Role.PRE_CANDIDATE:
            # Two simultaneous candidates would split the vote. The one with the better log continues, or on a tie the
            # one with the smaller name.
            if not self._ballot.ticket and (theirs > ours or (theirs == ours and peer < self.node_id)):
                self._follow(now, Cause.YIELDED, self.term, None)
                self._timer.yield_round(now)
        elif self.role is Role.FOLLOWER:
            self._timer.hold_back(now)

    def _recover_if_new_and_behind(self, now: float, message: msg.PreVote | msg.Vote) -> None:
        if self.is_new and (message.last_term, message.last_index) > (self.log.last_term, self.log.last_index):
            self._end_being_new(recovering=True)
            if self.role is not Role.FOLLOWER:
                # This node's own ballot counted it as not recovering.
                self._follow(now, Cause.ROUND_LOST, self.term, None)

    def _accepts_log(self, message: msg.PreVote | msg.Vote) -> bool:
        if self._would_begin_second_log(message.last_index):
            return False
        return is_up_to_date(message.last_term, message.last_index, self.log.last_term, self.log.last_index)

    def _would_begin_second_log(self, last_index: int) -> bool:
        """Return whether a leader whose log ends at `last_index` might replace a log that this node has lost."""
        return not last_index and self.recovering and not self.may_begin_log

    def _receive_pre_vote_reply(self, now: float, peer: str, message: msg.PreVoteReply) -> None:
        if message.term > self.term and not message.granted:
            # Without this, a survivor that has the better log but an older term never wins (etcd#8243, #8501).
            was_asking = self.role is Role.PRE_CANDIDATE
            self._follow(now, Cause.HIGHER_TERM, message.term, None)
            if was_asking and not message.has_leader:
                self._timer.fire_within(now, self.config.peer_lost_jitter_max)
            return
        if self.role is not Role.PRE_CANDIDATE or message.proposed != self.term + 1:
            return
        if message.removed and not message.granted:
            self.membership.is_removal_known = True
            self._follow(now, Cause.REMOVED, self.term, None)
            return
        if message.has_leader:
            self._ballot.saw_leader = True
        self._ballot.record(peer, granted=message.granted, recovering=message.recovering)
        self._tally_round(now)

    def _receive_vote(self, now: float, peer: str, message: msg.Vote) -> None:
        """Reply to a vote request (Raft 5.2, 5.4.1), after adopting the candidate's term if it is higher.

        If this node has a live leader, it rejects a candidate that is not a voter, except during a leadership transfer
        (dissertation 4.2.3). In all other cases the candidate's membership is not checked, because this node's
        configuration may be outdated (dissertation 4.1).
        """
        self._recover_if_new_and_behind(now, message)
        if peer not in self.membership.voters and not message.ticket and self._has_live_leader(now):
            self._outbox.send(peer, msg.VoteReply(self.term, False, self.recovering))
            return
        if message.term > self.term:
            self._follow(now, Cause.HIGHER_TERM, message.term, None)
        granted = message.term == self.term and self.vote in (None, peer) and self._accepts_log(message)
        if granted:
            if self.vote is None:
                self.vote = peer
                self._outbox.want_save()
                if self.role is Role.PRE_CANDIDATE:
                    self._follow(now, Cause.YIELDED, self.term, self.leader)
            self._timer.arm(now)
        self._outbox.send(peer, msg.VoteReply(self.term, granted, self.recovering))

    def _receive_vote_reply(self, now: float, peer: str, message: msg.VoteReply) -> None:
        if message.term > self.term:
            self._follow(now, Cause.HIGHER_TERM, message.term, None)
        elif message.term == self.term and self.role is Role.CANDIDATE:
            self._ballot.record(peer, granted=message.granted, recovering=message.recovering)
            self._tally_round(now)

    def _receive_timeout_now(self, now: float, peer: str, message: msg.TimeoutNow) -> None:
        is_ours = message.term == self.term and peer == self.leader and self.role is Role.FOLLOWER
        if is_ours and self.membership.is_voter and not self.recovering:
            self._campaign(now, Cause.TIMEOUT_NOW, message.ticket)

    # Following

    def _accept_leader(self, now: float, peer: str, term: int) -> bool:
        """Accept `peer` as the leader of `term`, or return False if the term is stale or its leader has just died.

        The leader need not be in this node's configuration (dissertation 4.1).
        """
        if term < self.term:
            # The reply makes the sender step down (dledger#85). Its sequence number is 0: if the sender leads the
            # current term by now, any other number would look like a reply to one of this term's messages.
            self._outbox.send(peer, msg.AppendReply(self.term, 0, False, 0, 0))
            return False
        if term > self.term:
            self._follow(now, Cause.HIGHER_TERM, term, peer)
        elif now < self._following.ignores_leader_until:
            return False
        elif self.role is Role.LEADER or self.leader not in (None, peer):
            raise SafetyViolation(f"{peer} and {self.leader} both lead term {self.term} (Raft 5.2)")
        elif self.role is Role.PRE_CANDIDATE and self._ballot.ticket:
            # This leader ordered the campaign, so its later messages do not cancel it.
            self.leader = peer
        elif self.leader is None or self.role is not Role.FOLLOWER:
            self._follow(now, Cause.LEADER_HEARD, self.term, peer)
        self._following.heard_at = now
        if self.role is Role.FOLLOWER:
            self._timer.restart(now)
        self._is_fresh = False
        self.membership.is_removal_known = False
        return True

    def _receive_append(self, now: float, peer: str, message: msg.Append) -> None:
        check_append(message, self.config.segment_bytes)
        if not self._accept_leader(now, peer, message.term):
            return
        log, following = self.log, self._following
        has_predecessor = log.has_predecessor(message)
        if self.is_new:
            # The first message on a connection follows the end of the leader's log.
            self._end_being_new(recovering=not has_predecessor)
        if not has_predecessor:
            following.reject(message.seq, log.last_not_above(message.prev_index, message.prev_term))
            return
        entries = message.entries
        if entries:
            self._take(entries)
        verified = message.prev_index + len(entries)
        # If the entries are not on the disk yet, the reply waits until they are.
        mark = log.durable_index if self.config.sync else log.written_index
        following.accept(message, verified, not entries or mark >= verified)
        self._advance_follower_commit()

    def _take(self, entries: Sequence[Entry]) -> None:
        """Skip the entries that are already in the log, truncate at the first conflict, and append the rest (Raft
        5.3)."""
        known = 0
        if entries[0].index <= self.log.last_index:
            known, is_conflict = self.log.compare(entries)
            if is_conflict:
                self._truncate(entries[known].index)
        if known < len(entries):
            missing = entries[known:] if known else entries
            self._append(missing, config_entries(missing))

    def _receive_segments_offer(self, now: float, peer: str, message: msg.SegmentsOffer) -> None:
        """Handle the leader's notice that this follower is too far behind, and must catch up by fetching whole segment
        files."""
        if message.seq < 1 or message.first_index < 1:
            raise RemoteError(f"impossible offer: {message.seq=} {message.first_index=}")
        if not self._accept_leader(now, peer, message.term):
            return
        if self.is_new:
            self._end_being_new(recovering=True)
        following = self._following
        following.reject(message.seq, (self.log.last_index, self.log.last_term))
        if message.commit > following.leader_commit:
            following.leader_commit = message.commit
        if message.first_index != following.segments_from:
            following.segments_from = message.first_index
            self._outbox.effects.append(fx.NeedSegments(peer, message.first_index))

    def _advance_follower_commit(self) -> None:
        log, following = self.log, self._following
        commit = min(following.leader_commit, following.verified_index, log.written_index)
        if commit > log.commit_index:
            self._commit(commit)
        # Only a commit index in the leader's own term covers everything that was ever committed (Raft 5.4.2). So only
        # such an index shows that nothing is missing after a power loss.
        if (
            self.recovering
            and self.leader is not None
            and log.commit_index >= following.leader_commit
            and following.verified_index >= log.commit_index
            and log.term_at(log.commit_index) == self.term
        ):
            self._recovered()

    def _end_follower_iteration(self) -> None:
        if self.leader is None:
            return
        is_fit = self.is_disk_ok and self.has_space
        reply = self._following.reply(self.term, self.log, self.config.sync, is_fit)
        if reply is not None:
            self._outbox.send(self.leader, reply)

    # The log

    def _truncate(self, from_index: int) -> None:
        self.log.truncate(from_index)
        self._outbox.effects.append(fx.Truncate(from_index))
        if self.membership.truncate(from_index, self.log.commit_index):
            self._members_changed()

    def _append(self, entries: Sequence[Entry], configs: Sequence[Entry]) -> None:
        changes = members_by_index(configs) if configs else ()
        self.log.append(entries)
        self._outbox.effects.append(fx.Append(entries))
        for index, members in changes:
            self.membership.append(index, members, self.log.commit_index)
            self._members_changed()

    def _commit(self, index: int) -> None:
        self.log.commit_index = index
        self._outbox.effects.append(fx.Commit(index))
        if self._reads.waiting:
            self._confirm_reads()
        if 0 < self.membership.open_index <= index:
            self._settle_members()

    # Leading

    def _propose(self, entries: Sequence[Entry]) -> None:
        if not entries:
            return
        configs = config_entries(entries)
        rejection = self._rejection(entries, configs)
        if rejection is not None:
            self._outbox.effects.append(fx.Refused(entries, rejection))
            return
        self._append(entries, configs)
        if not self.noop_index:
            self.noop_index = entries[0].index

    def _rejection(self, entries: Sequence[Entry], configs: Sequence[Entry]) -> str | None:
        """Return the reason why the proposed `entries` cannot be appended now, or None if they can.

        Raises LocalError if they do not directly follow the log's last entry.
        """
        first = entries[0]
        if not self.accepts_proposals:
            return "a leadership transfer is in progress" if self.is_transferring else "this node is not the leader"
        if entries[-1].term != self.term:
            return f"term {entries[-1].term} is over"
        if not self.noop_index and first.type != EntryType.NOOP:
            # Entries before the no-op could not be committed by counting replicas (Raft 5.4.2).
            return "the no-op of this term must come first"
        if (first.index, first.prev_crc) != (self.log.last_index + 1, self.log.last_crc):
            raise LocalError(
                f"proposal at index {first.index} does not continue the log, which ends at {self.log.last_index}"
            )
        if not configs:
            return None
        return self.membership.rejection(
            configs,
            is_noop_committed=self._is_noop_committed,
            has_caught_up=self._replication.has_caught_up,
            is_alive=lambda peer: self._replication.is_alive(peer, self._now),
        )

    @property
    def _is_noop_committed(self) -> bool:
        """Whether this leader has committed the no-op entry that starts its term. If so, all earlier entries are
        committed too (Raft 5.4.2, 8)."""
        return 0 < self.noop_index <= self.log.commit_index

    def _advance_leader_commit(self) -> None:
        progress, log, membership = self._replication.progress, self.log, self.membership
        if self.config.sync:
            marks = [progress[peer].durable for peer in membership.voting_peers]
            own = log.durable_index
        else:
            marks = [progress[peer].written for peer in membership.voting_peers]
            own = log.written_index
        if membership.is_voter:
            marks.append(own)
        commit = min(quorum_mark(marks), log.written_index)
        # Raft 5.4.2: only an entry of our own term is committed by counting replicas, and all of ours come after the
        # no-op.
        if commit > log.commit_index and 0 < self.noop_index <= commit:
            self._commit(commit)
            if self.config.sync:
                self._replication.note_durable_commit(self._now, is_own=own >= commit)
            if self._transfers.transfer is not None:
                self._transfers.pursue(self._transfers.transfer)

    def _receive_append_reply(self, now: float, peer: str, message: msg.AppendReply) -> None:
        replication = self._replication
        if message.term > self.term:
            if self.role is Role.LEADER and peer not in replication.progress:
                return  # a removed node must not depose the leader
            self._follow(now, Cause.HIGHER_TERM, message.term, None)
            return
        if self.role is not Role.LEADER or message.term != self.term:
            return
        progress = replication.progress.get(peer)
        if progress is None:
            return  # the peer has been removed meanwhile
        has_advanced = replication.take_reply(now, progress, message)
        if has_advanced is None:
            return
        if has_advanced:
            self._advance_leader_commit()
        if self._reads.waiting:
            self._confirm_reads()
        transfer = self._transfers.transfer
        if transfer is not None and transfer.target == peer:
            self._transfers.pursue(transfer)

    def _end_leader_iteration(self, now: float) -> None:
        if self._reads.waiting:
            self._begin_read_round(now)
        self._replication.end_iteration(now, can_spare=self._transfers.transfer is None)

    def _begin_transfer(self, now: float, target: str | None) -> None:
        is_leader = self.role is Role.LEADER
        rejection = self._transfers.begin_transfer(now, target) if is_leader else "this node is not the leader"
        if rejection is not None:
            self._outbox.effects.append(fx.TransferEnded(target, False, rejection))

    # Reads

    def _read_index(self, token: int) -> None:
        if self.role is not Role.LEADER:
            self._outbox.effects.append(fx.ReadRefused(token, "this node is not the leader"))
        elif self._reads.waiting >= self.config.reads_waiting_max:
            self._outbox.effects.append(fx.ReadRefused(token, "too many reads wait for a confirmation"))
        else:
            self._reads.add(token)
            if self.membership.voters == (self.node_id,):
                self._confirm_reads()

    def _begin_read_round(self, now: float) -> None:
        """Send a round of heartbeats, so that the waiting linearizable reads can confirm this node's leadership.

        Does nothing until the leader has committed the no-op entry that starts its term. Before that, its commit index
        may not cover all acknowledged entries (Raft 5.4.2).
        """
        if not self._reads.is_round_due or not self._is_noop_committed:
            return
        asked = self._replication.of(self.membership.voting_peers)
        self._reads.begin(self.log.commit_index, {progress.peer: progress.seq for progress in asked})
        for progress in asked:
            self._replication.send_heartbeat(now, progress)

    def _confirm_reads(self) -> None:
        if self.membership.voters == (self.node_id,) and self._reads.is_round_due and self._is_noop_committed:
            self._reads.begin(self.log.commit_index, {})
        replied = {progress.peer: progress.reply_seq for progress in self._replication.of(self.membership.voting_peers)}
        index, tokens = self._reads.finish(self.node_id, self.membership.voters, replied)
        for token in tokens:
            self._outbox.effects.append(fx.ReadReady(token, index))

    # Members

    def _share_of_delays(self) -> float:
        return jitter_share(self.node_id, self.membership.voters, self.config.priorities)

    def _members_changed(self) -> None:
        self._timer.share = self._share_of_delays()
        self._outbox.effects.append(
            fx.MembersChanged(self.configs.index, self.membership.members, self.is_config_committed)
        )
        if self.role is Role.LEADER:
            self._transfers.undisturbed_since = self._now
            self._track_members()
            self._reads.begin_again()
        elif self.role is not Role.FOLLOWER:
            self._follow(self._now, Cause.MEMBERS_CHANGED, self.term, self.leader)

    def _track_members(self) -> None:
        membership, replication = self.membership, self._replication
        replication.track(membership.to_track(self.log.commit_index), self._down, self._now)
        voters = len(membership.voters)
        has_only_voters = membership.is_voter and replication.progress.keys() == set(membership.voting_peers)
        replication.spares = voters - majority(voters) if has_only_voters else 0

    def _settle_members(self) -> None:
        self.membership.settle(self.log.commit_index)
        for peer in sorted(self.progress.keys() - set(self.membership.peers)):
            # The last message to the removed peer; the effect below closes its connection.
            self._replication.send_heartbeat(self._now, self.progress[peer])
        self._outbox.effects.append(fx.MembersChanged(self.configs.index, self.membership.members, True))
        if self.role is not Role.LEADER:
            return
        self._track_members()
        if not self.membership.is_voter:
            for progress in self.progress.values():
                self._replication.send_heartbeat(self._now, progress)
            self._transfers.name_successor()
            self._follow(self._now, Cause.REMOVED, self.term, None)
