"""Checks that no Raft node votes twice in a term, or sends a vote before saving it durably (Raft 5.2).

The checker compares vote messages with the senders' disks. These bugs rarely lead to two leaders in one term, so a
check for two leaders would usually miss them.
"""

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakKeyDictionary

from chaos.sim.machines.disk import Disk
from chaos.sim.machines.machine import BaseProcess, Machine
from chaos.sim.machines.network import SimStream
from dledger.core.messages import Message, PreVoteReply, Vote, VoteReply
from dledger.store.format import META_FILE
from dledger.store.meta import SLOT_BYTES, SLOT_DISTANCE, SLOTS, Meta, unpack_slot
from dledger.transport.wire import KIND_APP, MESSAGE_BYTES_MAX, MessageReader, decode_raft


class VoteChecker:
    """Checks all votes of one Raft group."""

    def __init__(
        self,
        machines: dict[str, Machine],
        folder: Callable[[str], str],
        fail: Callable[[str], None],
        on_message: Callable[[BaseProcess, BaseProcess, Message], None] = lambda *_: None,
    ) -> None:
        """Create a checker for the votes of the nodes on `machines`.

        `folder(name)` returns a node's Raft directory, and `fail(message)` reports a violation. `on_message` gets
        each decoded Raft message, after its sender and its receiver.
        """
        self._machines = machines
        self._folder = folder
        self._fail = fail
        self._on_message = on_message
        self._given: dict[tuple[int, str], str] = {}
        """The candidate that got each vote, by (term, voter)."""
        self._terms: dict[str, int] = {}
        """The term that was last seen on each node's disk."""
        self.unsure: dict[str, None] = {}
        """The nodes that may have lost acknowledged entries. A node is removed once a leader confirms its log as
        complete."""
        self._readers: WeakKeyDictionary[SimStream, MessageReader] = WeakKeyDictionary()

    def sent(self, stream: SimStream, data: bytes) -> None:
        """Check the vote messages in the bytes that one member has sent to another."""
        reader = self._readers.get(stream)
        if reader is None:
            reader = self._readers[stream] = MessageReader(MESSAGE_BYTES_MAX)
        for received in reader.feed(data):
            if received.kind >= KIND_APP:
                continue
            message = decode_raft(received)
            assert stream.other is not None
            self._on_message(stream.process, stream.other.process, message)
            voter = stream.process.machine.name
            if type(message) is Vote:
                self._gives(voter, message.term, voter)
            elif isinstance(message, PreVoteReply | VoteReply) and message.granted:
                if voter in self.unsure and not message.recovering:
                    self._fail(f"{voter} votes as if it had lost nothing, and no leader has confirmed its log")
                if type(message) is VoteReply:
                    self._gives(voter, message.term, stream.other.process.machine.name)

    def _gives(self, voter: str, term: int, candidate: str) -> None:
        before = self._given.setdefault((term, voter), candidate)
        if before != candidate:
            self._fail(f"{voter} votes for {before} and for {candidate} in term {term}")
        saved = self.check_saved(voter)
        if saved.term < term or (saved.term == term and saved.vote != candidate):
            self._fail(
                f"{voter} votes for {candidate} in term {term}, and has term {saved.term} and {saved.vote} on its disk"
            )

    def check_saved(self, name: str) -> Meta:
        """Return the term and vote on a node's disk, and check that the term has not decreased."""
        saved, before = saved_of(self._machines[name].disk, self._folder(name)), self._terms.get(name, 0)
        self._terms[name] = saved.term
        if saved.term < before:
            self._fail(f"{name} has forgotten term {before}: it has {saved.term} on its disk")
        return saved

    def wiped(self, name: str) -> None:
        """Forget a node's term and votes, because its data directory was erased."""
        self._terms.pop(name, None)
        self._given = {key: candidate for key, candidate in self._given.items() if key[1] != name}


def saved_of(disk: Disk, folder: str) -> Meta:
    """Return the durable term and vote in a Raft directory."""
    inode = disk.find(f"{folder}/{META_FILE}")
    image = bytes(inode.durable) if inode is not None else b""
    slots = [unpack_slot(image[number * SLOT_DISTANCE :][:SLOT_BYTES]) for number in range(SLOTS)]
    return max((slot[0] for slot in slots if slot is not None), key=lambda meta: meta.sequence, default=Meta())
