"""Tracks the current members of a Raft group and their network addresses (Raft 6)."""

from __future__ import annotations

from attrs import evolve

from dledger.config import Address, GroupConfig
from dledger.core.membership import Change, Members, apply_change, decode_members, encode_members
from dledger.errors import FormatError
from dledger.store.checkpoint import Checkpoint
from dledger.store.log_store import LogStore


class Roster:
    def __init__(self, config: GroupConfig, members: Members, members_index: int) -> None:
        """Start with the given `members`. `members_index` is the log index of the CONFIG entry that defined them, or 0
        if they are the group's initial members."""
        self._configured = config.peers
        self.members = members
        self.members_index = members_index

    def change(self, members: Members, members_index: int) -> None:
        self.members, self.members_index = members, members_index

    def addresses_of(self, members: Members) -> dict[str, Address]:
        """Return each member's address. An address in `members` takes precedence over one in this node's settings."""
        found: dict[str, Address] = {}
        for name in members.all:
            address = members.addresses.get(name) or self._configured.get(name)
            if address is not None:
                found[name] = address
        return found

    def config_body(self, change: Change) -> bytes:
        """Return the body of a CONFIG entry that applies `change` to the current members. Raises LocalError if the
        change is invalid."""
        known = evolve(self.members, addresses=self.addresses_of(self.members))
        return encode_members(apply_change(known, change))


def known_members(config: GroupConfig, store: LogStore, checkpoint: Checkpoint | None) -> list[tuple[int, Members]]:
    """Return the known configurations, oldest first, each as (index of its CONFIG entry, members). The initial
    configuration has index 0.

    Raises FormatError, or LogDamaged if an entry cannot be read.
    """
    initial = Members(config.first_voters, (), {name: config.peers[name] for name in config.first_voters})
    known = [(0, initial)]
    try:
        if checkpoint is not None and checkpoint.config:
            known.append((checkpoint.config_index, decode_members(checkpoint.config)))
        covered = max(checkpoint.index, checkpoint.config_index) if checkpoint is not None else 0
        for index, body in store.config_entries(covered):
            known.append((index, decode_members(body)))
    except ValueError as error:
        raise FormatError(f"a list of members in {config.data_dir} cannot be read: {error}") from error
    return known
