"""A node's current configuration, and the rules for changing it (Raft 6, dissertation 4).

The current configuration is that of the last CONFIG entry in the log, committed or not. Truncating that entry restores
the previous configuration.

Each entry changes one member, so the old and new quorums overlap. Changes by two different leaders could break that
overlap (raft-dev, 2015). A leader therefore proposes a change only after it has committed all earlier changes and the
no-op entry that starts its term. It rejects a change that would leave too few live voters for a quorum, because such a
change could not be undone.

A new node joins as a non-voting learner, and is promoted when it has nearly caught up.

A node replies to requests without consulting its configuration, which may be outdated (dissertation 4.1). The sender of
a request decides whose replies count. So a learner votes if asked, as in etcd, but candidates ask only voters.

Removing a node follows these rules:

- Until the removal is committed, the node still receives entries. It may also campaign, because the group may need its
  log (dissertation 4.2.2), but its own vote does not count. No other non-voter campaigns.
- A leader that removes itself leads until the removal is committed, and then names a successor.
- A node that was removed while offline learns of its removal from the replies to its pre-votes.
- A removed node's requests never depose a live leader (dissertation 4.2.3).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from dledger.core.errors import LocalError, SafetyViolation
from dledger.core.membership import ConfigHistory, Members, check_single_step, decode_members, promoted
from dledger.core.quorum import majority
from dledger.core.types import Entry, EntryType

_CONFIG = int(EntryType.CONFIG)


def config_entries(entries: Iterable[Entry]) -> Sequence[Entry]:
    found: tuple[Entry, ...] = ()
    for entry in entries:
        if entry.type == _CONFIG:
            found = (*found, entry)
    return found


def members_by_index(configs: Sequence[Entry]) -> list[tuple[int, Members]]:
    """Decode CONFIG entries into (index, members). Raises SafetyViolation if one is malformed."""
    try:
        return [(entry.index, decode_members(entry.body)) for entry in configs]
    except ValueError as error:
        raise SafetyViolation(f"a CONFIG entry from {configs[0].index} on: {error}") from error


class Configuration:
    """The current members of the Raft group, as one node sees them.

    - `peers` are the members other than this node, and `voting_peers` are the voters among them.
    - `open_index` is the log index of the latest membership change while that change is uncommitted, else 0.
    - `is_removal_known` is True once a voter has reported that this node was removed from the group. A message from a
      leader resets it. This is the only attribute that callers may set.

    Raises LocalError if there is no voter, or if `configs` are not in ascending index order.
    """

    __slots__ = (
        "_node_id",
        "history",
        "is_removal_known",
        "is_voter",
        "members",
        "open_index",
        "peers",
        "voters",
        "voting_peers",
    )

    def __init__(
        self, node_id: str, bootstrap: Members, configs: Sequence[tuple[int, Members]], commit_index: int
    ) -> None:
        self._node_id = node_id
        self.history = ConfigHistory(bootstrap, configs)
        if not self.history.members.voters:
            raise LocalError("a group without a voter")
        self.history.settle(commit_index)
        self._refresh(commit_index)

    def _refresh(self, commit_index: int) -> None:
        index, members = self.history.index, self.history.members
        self.open_index = index if index > commit_index else 0
        self.members = members
        self.voters = members.voters
        self.is_voter = self._node_id in members.voters
        self.peers = tuple(node for node in members.all if node != self._node_id)
        self.voting_peers = tuple(node for node in members.voters if node != self._node_id)
        self.is_removal_known = False

    def append(self, index: int, members: Members, commit_index: int) -> None:
        """Adopt the configuration of a newly appended CONFIG entry (Raft 6)."""
        self.history.append(index, members)
        self._refresh(commit_index)

    def truncate(self, from_index: int, commit_index: int) -> bool:
        """Undo the membership changes at `from_index` and later, because the log was truncated there (Raft dissertation
        4.1). Returns True if any change was undone."""
        if not self.history.truncate(from_index):
            return False
        self._refresh(commit_index)
        return True

    def settle(self, commit_index: int) -> None:
        """Record that the latest membership change is committed."""
        self.history.settle(commit_index)
        self.open_index = 0

    def may_campaign(self, commit_index: int) -> bool:
        """Return whether this node may start an election.

        True for a voter, and for a removed node whose removal is not yet committed. Until that commit, the group may
        need the removed node's log to elect a leader (Raft dissertation 4.2.2).
        """
        was_voter = bool(self.open_index) and self._node_id in self.history.at(commit_index).voters
        return (self.is_voter or was_voter) and not self.is_removal_known

    def to_track(self, commit_index: int) -> set[str]:
        """Return the peers that a leader replicates to: all other members, and removed ones until their removal is
        committed."""
        tracked = set(self.peers)
        if self.open_index:
            tracked.update(self.history.at(commit_index).all)
            tracked.discard(self._node_id)
        return tracked

    def rejection(
        self,
        configs: Sequence[Entry],
        *,
        is_noop_committed: bool,
        has_caught_up: Callable[[str], bool],
        is_alive: Callable[[str], bool],
    ) -> str | None:
        """Return the reason why the leader must reject the membership changes `configs` now, or None if they are
        allowed.

        `is_noop_committed` says whether the leader has committed the no-op entry that starts its term. `has_caught_up`
        and `is_alive` are predicates that take a peer's node id.
        """
        if len(configs) > 1:
            return "one change of members at a time"
        if not is_noop_committed:
            # Otherwise two leaders could create configurations whose quorums do not overlap (raft-dev, 2015).
            return "the no-op of this term must be committed before members change"
        if self.open_index:
            return f"the change of members at entry {self.open_index} is not committed yet"
        try:
            wanted = decode_members(configs[0].body)
            check_single_step(self.members, wanted)
        except (ValueError, LocalError) as error:
            return str(error)
        learner = promoted(self.members, wanted)
        if learner is not None and not has_caught_up(learner):
            return f"{learner} has not caught up"
        if wanted.voters != self.voters:
            alive = sum(1 for voter in wanted.voters if voter == self._node_id or is_alive(voter))
            if alive < majority(len(wanted.voters)):
                return f"of the voters {', '.join(wanted.voters)} too few are alive to commit anything"
        return None
