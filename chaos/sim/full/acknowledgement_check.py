"""Checks that each follower's acknowledgements are true, and that its votes respect them (Raft 5.3, 5.4.1).

A false acknowledgement loses a message only if further faults follow at the right moment. So the checker compares the
messages between the members with each other, and with the senders' disks.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from attrs import Factory, define

from chaos.sim.full.world import World
from chaos.sim.machines.machine import BaseProcess
from dledger.core.messages import Append, AppendReply, Message, PreVote, Vote, VoteReply
from dledger.core.types import HEADER_BYTES, Entry
from dledger.store.segments import segment_name


@define
class _Member:
    """What the messages have shown about one process."""

    term: int = 0
    """The highest term that it has announced."""
    outdated: dict[int, int] = Factory(dict)
    """For each older term, the `seq` of the first Append that was sent to it after it had left that term."""
    offered: dict[tuple[int, int], Entry] = Factory(dict)
    """The last entry of each Append that it has not acknowledged yet, by the leader's term and the entry's index."""
    offered_term: int = 0
    acknowledged: tuple[int, int, int] = (0, 0, 0)
    """Its last acknowledgement, as (the leader's term, the entry's term, the entry's index)."""


class AcknowledgementChecker:
    """Checks the acknowledgements of one Raft group. `log_folder(name)` returns the directory of a node's segments."""

    def __init__(self, world: World, log_folder: Callable[[str], str]) -> None:
        self._world = world
        self._log_folder = log_folder
        self._members: dict[BaseProcess, _Member] = defaultdict(_Member)
        self._candidates: dict[BaseProcess, Vote] = {}

    def sent(self, sender: BaseProcess, receiver: BaseProcess, message: Message) -> None:
        member, other = self._members[sender], self._members[receiver]
        if type(message) is not PreVote:
            member.term = max(member.term, message.term)
        if type(message) is Append:
            other.offered_term = max(other.offered_term, message.term)
            if message.term < other.term:
                other.outdated.setdefault(message.term, message.seq)
            if message.entries:
                other.offered[message.term, message.entries[-1].index] = message.entries[-1]
        elif type(message) is AppendReply and message.ok:
            self._acknowledges(sender, message)
        elif type(message) is Vote:
            self._candidates[sender] = message
        elif type(message) is VoteReply and message.granted and receiver in self._candidates:  # it may have restarted
            self._grants(sender, self._candidates[receiver], message)

    def _acknowledges(self, sender: BaseProcess, reply: AppendReply) -> None:
        member, machine = self._members[sender], sender.machine
        if reply.seq >= member.outdated.get(reply.term, reply.seq + 1):
            self._world.fail(f"{machine.name} accepts an Append of term {reply.term} after term {member.term} began")
        entry = member.offered.pop((reply.term, reply.written), None)
        if entry is None:
            return
        member.acknowledged = (reply.term, entry.term, entry.index)
        base = entry.position - entry.position % self._world.plan.segment_bytes
        inode = machine.disk.find(f"{self._log_folder(machine.name)}{segment_name(base)}")
        at = entry.position - base
        if inode is not None and not any(inode.cached[at : at + HEADER_BYTES]) and not _may_have_lost(sender):
            self._world.fail(f"{machine.name} acknowledges entry {entry.index} before it has written it")

    def _grants(self, voter: BaseProcess, request: Vote, reply: VoteReply) -> None:
        member = self._members[voter]
        term, *last = member.acknowledged
        # A later leader may have truncated the acknowledged entry. And a vote waits for the disk, so it can be sent
        # after the acknowledgement of an entry that the winner of this same election has appended since.
        is_binding = term == member.offered_term < request.term == reply.term and not _may_have_lost(voter)
        if is_binding and [request.last_term, request.last_index] < last:
            self._world.fail(f"{voter.machine.name} votes for a log without entry {last[1]}, which it acknowledged")


def _may_have_lost(process: BaseProcess) -> bool:
    return process.machine.lost_at >= 0 or process.machine.disk.has_failed
