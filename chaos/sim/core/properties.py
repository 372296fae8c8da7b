"""Raft's safety properties across all nodes of a group, checked as events happen.

The invariants of a single node are in `dledger.core.invariants`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol

from chaos.sim.core.entry_disk import SimDisk
from chaos.sim.core.timeline import PropertyBroken
from dledger.core import messages
from dledger.core.log import MemoryLog
from dledger.core.membership import Members, decode_members
from dledger.core.quorum import majority
from dledger.core.raft import Raft
from dledger.core.types import Entry, EntryType, Role, next_position


class Member(Protocol):
    """The interface through which the safety checks inspect a node."""

    @property
    def name(self) -> str: ...
    @property
    def raft(self) -> Raft | None: ...
    @property
    def disk(self) -> SimDisk: ...
    @property
    def log(self) -> MemoryLog: ...
    @property
    def applied_index(self) -> int: ...

    def has_kept(self, entry: Entry, *, durable: bool) -> bool:
        """Return whether this node has the log entry in its page cache or, if `durable` is set, on stable storage.

        An entry that an injected disk wipe or power loss erased also counts, since that loss is not a bug.
        """


class Properties:
    """Checks Raft's safety properties across all nodes of a group. Raises PropertyBroken on a violation."""

    def __init__(
        self,
        nodes: Mapping[str, Member],
        *,
        sync: bool,
        segment_bytes: int,
        bootstrap: tuple[str, ...],
        reached: Callable[[str], None],
    ) -> None:
        self._nodes = nodes
        self._note_reached = reached
        self._sync = sync
        self._segment_bytes = segment_bytes
        self._leaders: dict[int, str] = {}
        self._votes: dict[tuple[int, str], str] = {}
        self._supporters: dict[tuple[int, str], set[str]] = {}
        """The nodes that granted a pre-vote, by (proposed term, candidate)."""
        self._blank: set[str] = set()
        self._entries: dict[tuple[int, int], Entry] = {}
        self.committed: dict[int, tuple[int, int]] = {}
        self.committed_index = 0
        self._committed_in: dict[int, int] = {}
        self.members = Members(bootstrap)
        """The group's membership, as of the last committed membership change."""
        self.config_index = 0

    def leads(self, node: Member, term: int) -> None:
        """Check election safety and leader completeness when a node becomes leader of `term`."""
        before = self._leaders.setdefault(term, node.name)
        if before != node.name:
            raise PropertyBroken(f"election safety (Raft 5.2): {before} and {node.name} both lead term {term}")
        # A candidate may learn late that it won, so entries committed in its term or later are not required.
        index = self.committed_index
        while index and self._committed_in[index] >= term:
            index -= 1
        if index:
            found = (node.log.term_at(index), node.log.head_crc_at(index))
            if found != self.committed[index]:
                raise PropertyBroken(
                    f"leader completeness (Raft 5.4): {node.name} leads term {term} without committed entry {index}: "
                    f"has {found}, committed {self.committed[index]}"
                )

    def appended(self, node: Member, entry: Entry, before: int) -> None:
        """Check Raft's log matching property when a node appends an entry.

        `before` is the byte position at which the node's log ended before the append.
        """
        known = self._entries.setdefault((entry.index, entry.term), entry)
        if known is not entry and known.frame != entry.frame:
            raise PropertyBroken(f"log matching (Raft 5.3): two entries of index {entry.index} and term {entry.term}")
        if entry.prev_crc != node.log.head_crc_at(entry.index - 1):
            raise PropertyBroken(f"broken chain: entry {entry.index} of {node.name} does not continue the chain")
        if entry.position != next_position(before, len(entry.frame), self._segment_bytes):
            raise PropertyBroken(
                f"wrong position: {node.name} has entry {entry.index} at {entry.position}, the log ends at {before}"
            )

    def cuts(self, node: Member, from_index: int) -> None:
        """Check a truncation: a leader never truncates its log, and no node truncates applied entries."""
        if node.raft is not None and node.raft.role is Role.LEADER:
            raise PropertyBroken(f"leader append-only (Raft 5.3): {node.name} truncates its log at {from_index}")
        if from_index <= node.applied_index:
            raise PropertyBroken(
                f"applied entry cut: {node.name} truncates at {from_index} but has applied up to {node.applied_index}"
            )

    def moves_commit(self, node: Member, index: int) -> None:
        """Check that a leader advances its commit index only to an entry of its own term (Raft 5.4.2, figure 8)."""
        raft = node.raft
        if raft is not None and raft.role is Role.LEADER and node.log.term_at(index) != raft.term:
            raise PropertyBroken(
                f"old term counted (Raft 5.4.2): {node.name} leads term {raft.term} and commits by count entry {index} "
                f"of {node.log.term_at(index)}"
            )

    def commits(self, node: Member, entry: Entry) -> None:
        """Check an entry when a node applies it.

        A quorum must have stored the entry, and all nodes must apply the same entry at that index.
        """
        if node.disk.written < entry.index:
            raise PropertyBroken(
                f"applied unwritten: {node.name} applies entry {entry.index} before it is written there"
            )
        found = (entry.term, entry.head_crc)
        known = self.committed.setdefault(entry.index, found)
        if known != found:
            raise PropertyBroken(
                f"state machine safety (Raft 5.4.3): {node.name} applies {found} at {entry.index}, it was {known}"
            )
        if entry.index <= self.committed_index:
            return
        if entry.index != self.committed_index + 1:
            raise PropertyBroken(f"gap in commits: {node.name} commits {entry.index} behind {self.committed_index}")
        self.committed_index = entry.index
        assert node.raft is not None
        self._committed_in[entry.index] = node.raft.term
        # The quorum is that of the committing node's current configuration (Raft 6). Learners do not count.
        voters = node.raft.members.voters
        holders = [name for name in voters if self._nodes[name].has_kept(entry, durable=self._sync)]
        if len(holders) < majority(len(voters)):
            raise PropertyBroken(
                f"commit without quorum: {node.name} commits entry {entry.index}, which only {holders} of {voters} have"
            )
        if entry.type == EntryType.CONFIG:
            self._changes_members(entry)

    def _changes_members(self, entry: Entry) -> None:
        """Check that consecutive committed configurations differ by at most one voter, so that their quorums
        overlap."""
        members = decode_members(entry.body)
        changed = set(members.voters) ^ set(self.members.voters)
        if len(changed) > 1:
            raise PropertyBroken(f"membership: from {self.members.voters} to {members.voters} at once")
        if changed:
            self._note_reached(
                "learner-promoted" if len(members.voters) > len(self.members.voters) else "member-removed"
            )
        self.members = members
        self.config_index = entry.index

    def starts(self, node: Member, commit_index: int) -> None:
        """Check that a restarted node's initial commit index covers only entries that the group has committed."""
        if commit_index > self.committed_index:
            raise PropertyBroken(
                f"start beyond commit: {node.name} starts with commit index {commit_index}, the group's is lower"
            )
        if commit_index and self.committed[commit_index] != (
            node.log.term_at(commit_index),
            node.log.head_crc_at(commit_index),
        ):
            raise PropertyBroken(
                f"start with another log: {node.name} has another entry at committed index {commit_index}"
            )

    def reads(self, node: Member, index: int, acknowledged: int) -> None:
        """Check that a read served at log index `index` is not stale.

        `acknowledged` is the highest log index that had been acknowledged to a client when the read was issued.
        """
        if index < acknowledged:
            raise PropertyBroken(
                f"stale read: {node.name} serves a read at {index}; entry {acknowledged} was acknowledged before"
            )

    def wiped(self, node: Member) -> None:
        """Forget the votes of a node whose disk was erased, since it cannot remember them."""
        for vote in [vote for vote in self._votes if vote[1] == node.name]:
            del self._votes[vote]
        self._blank.add(node.name)

    def is_confirmed(self, node: Member) -> None:
        """Record that `node` has recovered from a possible data loss: a leader has confirmed its log as complete."""
        self._blank.discard(node.name)

    def _note_grant(self, node: Member, message: messages.PreVoteReply | messages.VoteReply) -> None:
        is_unsure = node.disk.recovering or node.name in self._blank
        if message.granted and is_unsure and not message.recovering:
            raise PropertyBroken(f"unsure vote: {node.name} grants as if it had lost nothing")

    def sends(self, node: Member, peer: str, message: messages.Message) -> None:
        """Check a message that `node` sends to `peer`.

        Any state that the message reports must already be on the node's disk, and the node may vote only once per term.
        """
        disk = node.disk
        saved = disk.saved
        term = message.term
        match message:
            case messages.PreVote():
                term -= 1
            case messages.Vote():
                self._note_vote(message.term, node.name, node.name)
                self._check_support(node, term)
                if (saved.term, saved.vote) != (term, node.name):
                    raise PropertyBroken(
                        f"vote not saved: {node.name} asks for votes in {term} with {saved} on its disk"
                    )
            case messages.PreVoteReply():
                self._note_grant(node, message)
                if message.granted:
                    self._supporters.setdefault((message.proposed, peer), set()).add(node.name)
            case messages.VoteReply():
                self._note_grant(node, message)
                if message.granted:
                    self._note_vote(message.term, node.name, peer)
                    if (saved.term, saved.vote) != (term, peer):
                        raise PropertyBroken(
                            f"vote not saved: {node.name} votes for {peer} in {term} with {saved} on its disk"
                        )
            case messages.AppendReply():
                if message.written > disk.written or message.durable > disk.durable:
                    raise PropertyBroken(
                        f"unwritten acknowledged: {node.name} reports {message.written} written and {message.durable} "
                        f"durable; its disk has {disk.written} and {disk.durable}"
                    )
            case _:
                pass
        # A stored entry may prove the term instead of the saved one.
        if max(saved.term, node.log.last_term) < term:
            raise PropertyBroken(f"term not saved: {node.name} sends {message} with term {saved.term} on its disk")

    def _check_support(self, node: Member, term: int) -> None:
        """Check that a candidate won a majority of pre-votes before it raised its term."""
        assert node.raft is not None
        voters = node.raft.members.voters
        supporters = {node.name, *self._supporters.get((term, node.name), ())}.intersection(voters)
        if len(supporters) < majority(len(voters)):
            raise PropertyBroken(
                f"no pre-vote (dissertation 9.6): {node.name} raises the term to {term}, and only "
                f"{sorted(supporters)} of {voters} would vote for it"
            )

    def _note_vote(self, term: int, voter: str, candidate: str) -> None:
        before = self._votes.setdefault((term, voter), candidate)
        if before != candidate:
            raise PropertyBroken(f"two votes: {voter} votes for {before} and for {candidate} in term {term} (Raft 5.2)")
