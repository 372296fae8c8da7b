"""Subclasses of the Raft algorithm with one injected bug each. The simulator must find every one of these bugs."""

from __future__ import annotations

from functools import partial
from typing import Any

import attrs
import msgspec

from chaos.sim.core.plan import draw_plan
from chaos.sim.core.run import run_plan, run_scenario
from chaos.sim.engine import Play
from dledger.core import effects as fx
from dledger.core import messages as msg
from dledger.core.configuration import Configuration, config_entries
from dledger.core.outbox import Outbox
from dledger.core.quorum import majority
from dledger.core.raft import Raft
from dledger.core.raft_log import RaftLog
from dledger.core.replication import Replication
from dledger.core.transitions import Cause
from dledger.core.types import HardState, Role


class OutboxThatHoldsNothing(Outbox):
    __slots__ = ()

    def send(self, peer: str, message: msg.Message) -> None:
        self.effects.append(fx.Send(peer, message))


class MessagesNotHeld(Raft):
    """Injected bug: Votes are sent before the term and vote are saved."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._outbox.__class__ = OutboxThatHoldsNothing


class VoteForgotten(Raft):
    """Injected bug: A restarted node forgets its vote (pysyncobj#201)."""

    def __init__(self, node_id: str, voters: Any, config: Any, rng: Any, hard_state: HardState, *rest: Any, **k: Any):
        super().__init__(node_id, voters, config, rng, HardState(hard_state.term, None), *rest, **k)


class SecondVote(Raft):
    """Injected bug: A follower votes again in the same term."""

    def _receive_vote(self, now: float, peer: str, message: msg.Vote) -> None:
        if message.term == self.term and self.role is Role.FOLLOWER:
            self.vote = None
        super()._receive_vote(now, peer, message)


class LogNotCompared(Raft):
    """Injected bug: Votes are granted without checking that the candidate's log is up to date (Raft 5.4.1)."""

    def _accepts_log(self, message: msg.PreVote | msg.Vote) -> bool:
        return True


class OldTermsCounted(Raft):
    """Injected bug: Entries of older terms are committed by counting replicas (Raft 5.4.2, figure 8)."""

    def _advance_leader_commit(self) -> None:
        kept, self.noop_index = self.noop_index, 1
        try:
            super()._advance_leader_commit()
        finally:
            self.noop_index = kept


class CommitBeforeQuorum(Raft):
    """Injected bug: The leader commits entries that only it has written."""

    def _advance_leader_commit(self) -> None:
        log = self.log
        if 0 < self.noop_index <= log.written_index and log.written_index > log.commit_index:
            log.commit_index = log.written_index
            self._outbox.effects.append(fx.Commit(log.commit_index))


class AcknowledgedBeforeWritten(Raft):
    """Injected bug: A follower acknowledges entries that it has received but not written."""

    def _end_follower_iteration(self) -> None:
        log = self.log
        marks = log.written_index, log.durable_index
        log.written_index = log.durable_index = log.last_index
        try:
            super()._end_follower_iteration()
        finally:
            log.written_index, log.durable_index = marks


class LeaderCountsItselfAtTheCall(Raft):
    """Injected bug: The leader counts an entry as written as soon as it is proposed (etcd#14370)."""

    def _propose(self, entries: Any) -> None:
        super()._propose(entries)
        if self.role is Role.LEADER:
            self.log.written_index = self.log.durable_index = self.log.last_index
            self._advance_leader_commit()


class EveryAppendCuts(Raft):
    """Injected bug: On every append, a follower truncates its log after prevLogIndex, even without a conflict
    (PySyncObj)."""

    def _take(self, entries: Any) -> None:
        log = self.log
        if entries[0].index <= log.last_index:
            kept, log.commit_index = log.commit_index, 0
            self._truncate(entries[0].index)
            log.commit_index = min(kept, log.last_index)
        self._append(entries, config_entries(entries))


class LogThatHintsTooHigh(RaftLog):
    __slots__ = ()

    def last_not_above(self, index: int, term: int) -> tuple[int, int]:
        return min(index, self.last_index), term


class HintTooHigh(Raft):
    """Injected bug: A follower that rejects an append tells the leader to retry from an index that is too high."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.log.__class__ = LogThatHintsTooHigh


class ReplicationThatNeverStepsBack(Replication):
    __slots__ = ()

    def step_back(self, progress: Any, message: msg.AppendReply) -> None:
        return


class RejectionIgnored(Raft):
    """Injected bug: The leader never lowers a follower's next index after a rejection."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._replication.__class__ = ReplicationThatNeverStepsBack


class OldSequenceAnswered(Raft):
    """Injected bug: A follower's reply to an append from an older term can be mistaken for the reply to a current
    append."""

    def _receive_append(self, now: float, peer: str, message: msg.Append) -> None:
        if message.term < self.term:
            self._outbox.send(peer, msg.AppendReply(self.term, message.seq, False, 0, 0))
        else:
            super()._receive_append(now, peer, message)


class DurableBeforeSync(Raft):
    """Injected bug: A follower reports unsynced entries as durable (nats-server#7564)."""

    def _end_follower_iteration(self) -> None:
        mark, self.log.durable_index = self.log.durable_index, self.log.written_index
        try:
            super()._end_follower_iteration()
        finally:
            self.log.durable_index = mark


class StaleReadServed(Raft):
    """Injected bug: A leader serves a read without confirming its leadership (Raft dissertation 6.4)."""

    def _read_index(self, token: int) -> None:
        if self.role is Role.LEADER:
            self._outbox.effects.append(fx.ReadReady(token, self.commit_index))
        else:
            super()._read_index(token)


class ReadBeforeNoop(Raft):
    """Injected bug: A new leader serves reads before an entry of its own term is committed (Raft 8)."""

    def _begin_read_round(self, now: float) -> None:
        kept, self.noop_index = self.noop_index, min(1, self.commit_index)
        try:
            super()._begin_read_round(now)
        finally:
            self.noop_index = kept


class MembersThatRefuseNothing(Configuration):
    __slots__ = ()

    def rejection(self, *args: Any, **kwargs: Any) -> str | None:
        return None


class ChangesNotRefused(Raft):
    """Injected bug: A membership change is never refused, even while another one is in progress (raft-dev 2015)."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.membership.__class__ = MembersThatRefuseNothing


class LearnerCounted(Raft):
    """Injected bug: A learner's log counts towards the commit quorum."""

    def _advance_leader_commit(self) -> None:
        sync = self.config.sync
        log = self.log
        marks = [progress.durable if sync else progress.written for progress in self.progress.values()]
        marks.append(log.durable_index if sync else log.written_index)
        mark = sorted(marks, reverse=True)[majority(len(self.members.voters)) - 1]
        commit = min(mark, log.written_index)
        if commit > log.commit_index and 0 < self.noop_index <= commit:
            log.commit_index = commit
            self._outbox.effects.append(fx.Commit(commit))


class OutboxThatHidesRecovering(Outbox):
    __slots__ = ()

    def send(self, peer: str, message: msg.Message) -> None:
        if isinstance(message, msg.PreVoteReply | msg.VoteReply):
            message = msgspec.structs.replace(message, recovering=False)
        super().send(peer, message)


class RecoveringVoteCounts(Raft):
    """Injected bug: The vote of a node that may have lost acknowledged entries counts like any other
    (nats-server#7567)."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._outbox.__class__ = OutboxThatHidesRecovering


class LogThatTakesGaps(RaftLog):
    __slots__ = ()

    def has_predecessor(self, message: msg.Append) -> bool:
        return message.prev_index > self.last_index or super().has_predecessor(message)


class GapAccepted(Raft):
    """Injected bug: A follower appends entries although it lacks the preceding one."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.log.__class__ = LogThatTakesGaps


class DispatchedOnArrival(Raft):
    """Injected bug: A follower treats every entry that it has written as committed."""

    def _advance_follower_commit(self) -> None:
        following = self._following
        kept, following.leader_commit = following.leader_commit, self.log.last_index
        try:
            super()._advance_follower_commit()
        finally:
            following.leader_commit = kept


class AllCommittedAtStart(Raft):
    """Injected bug: A restarted node treats its whole log as committed."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.log.commit_index = self.log.last_index


class NoPreVote(Raft):
    """Injected bug: A node that loses its leader raises its term without a pre-vote."""

    def _campaign(self, now: float, cause: Cause, ticket: int) -> None:
        super()._campaign(now, cause, ticket)
        if self.role is Role.PRE_CANDIDATE:
            self._become_candidate(now)


def play_with(bug: type[Raft]) -> Play:
    """Return a function that simulates a scenario with the faulty Raft class `bug` in place of the real one."""
    return partial(run_scenario, make_raft=bug)


INJECTED: dict[type[Raft], int] = {
    MessagesNotHeld: 0,
    VoteForgotten: 1,
    SecondVote: 2,
    LogNotCompared: 1,
    OldTermsCounted: 0,
    CommitBeforeQuorum: 0,
    AcknowledgedBeforeWritten: 0,
    LeaderCountsItselfAtTheCall: 0,
    EveryAppendCuts: 2,
    HintTooHigh: 4,
    RejectionIgnored: 0,
    OldSequenceAnswered: 32,
    DurableBeforeSync: 0,
    StaleReadServed: 1,
    ReadBeforeNoop: 1,
    ChangesNotRefused: 0,
    LearnerCounted: 2,
    RecoveringVoteCounts: 0,
    GapAccepted: 0,
    DispatchedOnArrival: 0,
    AllCommittedAtStart: 0,
    NoPreVote: 0,
}
"""Maps each faulty Raft class to the first seed with which the simulator finds its bug."""


ELECTIONS: dict[str, Any] = {
    "nodes": 5,
    "spares": 0,
    "kinds": ("crash", "crash-at-effect", "crash-all"),
    "fault_interval": 0.5,
    "proposals_per_second": 3.0,
    "burst_max": 1,
}
PLAN_OVERRIDES: dict[type[Raft], dict[str, Any]] = {
    VoteForgotten: ELECTIONS,
    SecondVote: ELECTIONS,
    ChangesNotRefused: {
        "nodes": 5,
        "spares": 0,
        "kinds": ("members", "partition", "crash", "transfer"),
        "fault_interval": 0.5,
        "proposals_per_second": 40.0,
    },
}
"""Simulation settings for bugs that need a rare coincidence, such as many candidates at once."""


def violation(bug: type[Raft], seed: int, *, is_drawn: bool = False) -> str | None:
    """Simulate one seed with the faulty Raft class `bug`, and return the violated invariant or None.

    The simulation settings are tuned to expose the bug, unless `is_drawn` asks for random settings.
    """
    changes = {} if is_drawn else PLAN_OVERRIDES.get(bug, {})
    return run_plan(attrs.evolve(draw_plan(seed), **changes), bug).violation
