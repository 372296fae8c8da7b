"""Group membership as data: the body of a CONFIG entry, single-member changes, and the history of configurations.

A node's current configuration is that of the last CONFIG entry in its log, committed or not (Raft 6, dissertation 4.1),
or else the initial members. A change adds or removes at most one voter, so old and new quorums overlap. A new node
joins as a learner: it gets entries, but neither counts toward a quorum nor campaigns until it is promoted.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType

import cbor2
from attrs import evolve, field, frozen

from dledger.core.cbor import loads
from dledger.core.errors import LocalError

MEMBERS_FORMAT = 1
MEMBERS_MAX = 31
"""The maximum number of voters and learners together. A larger group would be slower, not safer."""
NAME_BYTES_MAX = 255
PORT_MAX = 65_535
REPLACED_CONFIGS_KEPT = 16

Address = tuple[str, int]


def _sorted(names: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(names))


def _by_name(addresses: Mapping[str, Address]) -> Mapping[str, Address]:
    return MappingProxyType({name: addresses[name] for name in sorted(addresses)})


@frozen
class Members:
    """A configuration: the node ids of the voters and learners, and their addresses. The initial configuration has no
    addresses."""

    voters: tuple[str, ...] = field(converter=_sorted)
    learners: tuple[str, ...] = field(default=(), converter=_sorted)
    addresses: Mapping[str, Address] = field(factory=dict, converter=_by_name, hash=False)

    @property
    def all(self) -> tuple[str, ...]:
        return _sorted((*self.voters, *self.learners))

    def __contains__(self, node: str) -> bool:
        return node in self.voters or node in self.learners


@frozen
class AddLearner:
    """A membership change that adds `node`, reachable at `address` (host, port), as a non-voting learner."""

    node: str
    address: Address


@frozen
class Promote:
    """A membership change that turns a caught-up learner into a voter."""

    node: str


@frozen
class Remove:
    """A membership change that removes a voter or a learner."""

    node: str


Change = AddLearner | Promote | Remove


def apply_change(members: Members, change: Change) -> Members:
    """Return the members after `change`. Raises LocalError if the change is invalid."""
    node = change.node
    match change:
        case AddLearner():
            if node in members:
                raise LocalError(f"{node} is already a member")
            if not 0 < len(node.encode()) <= NAME_BYTES_MAX:
                raise LocalError(f"{node!r} is not a valid node id")
            host, port = change.address
            if not host or not 0 < port <= PORT_MAX:
                raise LocalError(f"{host}:{port} is not a valid address for {node}")
            if len(members.all) >= MEMBERS_MAX:
                raise LocalError(f"a group has at most {MEMBERS_MAX} members")
            return evolve(
                members,
                learners=(*members.learners, node),
                addresses={**members.addresses, node: change.address},
            )
        case Promote():
            if node in members.voters:
                raise LocalError(f"{node} is a voter already")
            if node not in members.learners:
                raise LocalError(f"{node} is not a learner; a node joins as one first")
            learners = tuple(name for name in members.learners if name != node)
            return evolve(members, voters=(*members.voters, node), learners=learners)
        case Remove():
            if node not in members:
                raise LocalError(f"{node} is not a member")
            if members.voters == (node,):
                raise LocalError(f"{node} is the last voter")
            return Members(
                tuple(name for name in members.voters if name != node),
                tuple(name for name in members.learners if name != node),
                {name: address for name, address in members.addresses.items() if name != node},
            )


def promoted(old: Members, new: Members) -> str | None:
    """Return the learner of `old` that is a voter in `new`, or None."""
    return next((node for node in new.voters if node in old.learners), None)


def check_single_step(old: Members, new: Members) -> None:
    """Raise LocalError unless `new` differs from `old` by at most one change. Addresses are ignored."""
    steps: list[Change] = [AddLearner(node, ("any", 1)) for node in new.learners if node not in old]
    steps += [Promote(node) for node in new.voters if node not in old.voters]
    steps += [Remove(node) for node in old.all if node not in new]
    if len(steps) > 1:
        raise LocalError(f"one member at a time: {', '.join(step.node for step in steps)} would change together")
    reached = apply_change(old, steps[0]) if steps else old
    if (reached.voters, reached.learners) != (new.voters, new.learners):
        raise LocalError("a voter cannot become a learner; remove it first")


def encode_members(members: Members) -> bytes:
    """Return the body of a CONFIG entry. The encoding is canonical."""
    addresses = [[name, host, port] for name, (host, port) in members.addresses.items()]
    return cbor2.dumps([MEMBERS_FORMAT, list(members.voters), list(members.learners), addresses])


def decode_members(body: bytes | bytearray | memoryview) -> Members:
    """Decode the body of a CONFIG entry. Raises ValueError for anything that `encode_members` does not produce."""
    data = bytes(body)
    try:
        fields = loads(data)
    except ValueError as error:
        raise ValueError(f"unreadable list of members: {error}") from error
    if not isinstance(fields, list) or len(fields) != 4 or type(fields[0]) is not int:
        raise ValueError("a list of members has four fields")
    if fields[0] != MEMBERS_FORMAT:
        raise ValueError(f"list of members of format {fields[0]}; this program knows {MEMBERS_FORMAT}")
    voters, learners = _names(fields[1]), _names(fields[2])
    members = Members(voters, learners, _addresses(fields[3]))
    if not voters:
        raise ValueError("a group without a voter")
    if len({*voters, *learners}) != len(voters) + len(learners):
        raise ValueError("a member is named twice")
    if any(name not in members for name in members.addresses):
        raise ValueError("an address of a node that is not a member")
    if len(members.all) > MEMBERS_MAX:
        raise ValueError(f"{len(members.all)} members; at most {MEMBERS_MAX}")
    # The encoding is canonical, so this also rejects trailing bytes.
    if encode_members(members) != data:
        raise ValueError("a list of members in another order or with trailing bytes")
    return members


def _names(value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(
        isinstance(name, str) and 0 < len(name.encode()) <= NAME_BYTES_MAX for name in value
    ):
        raise ValueError("members are named by short texts")
    return tuple(value)


def _addresses(value: object) -> dict[str, Address]:
    if not isinstance(value, list):
        raise ValueError("addresses are a list")
    addresses: dict[str, Address] = {}
    for item in value:
        if not isinstance(item, list) or [type(part) for part in item] != [str, str, int]:
            raise ValueError("an address is a node, a host and a port")
        name, host, port = item
        if not host or not 0 < port <= PORT_MAX or name in addresses:
            raise ValueError(f"{host}:{port} is not a valid address for {name}")
        addresses[name] = (host, port)
    return addresses


class ConfigHistory:
    """The recent membership configurations of a Raft group: the last few committed ones and all uncommitted ones.

    `bootstrap` holds the group's initial members. `known` holds the later configurations as (log index, members) pairs.
    Raises LocalError if their indexes do not ascend.
    """

    __slots__ = ("_configs",)

    def __init__(self, bootstrap: Members, known: Sequence[tuple[int, Members]]) -> None:
        self._configs: list[tuple[int, Members]] = [(0, bootstrap), *known]
        for (before, _), (after, _) in zip(self._configs, self._configs[1:], strict=False):
            if after <= before:
                raise LocalError(f"CONFIG entries out of order: {after} after {before}")

    @property
    def index(self) -> int:
        """The index of the current CONFIG entry; 0 for the initial members."""
        return self._configs[-1][0]

    @property
    def members(self) -> Members:
        return self._configs[-1][1]

    def above(self, index: int) -> list[tuple[int, Members]]:
        """Return the configurations whose log index is greater than `index`, oldest first."""
        return [config for config in self._configs if config[0] > index]

    def at(self, index: int) -> Members:
        """Return the members as of log entry `index`. If the history does not go back that far, return its oldest
        configuration."""
        return next((members for at, members in reversed(self._configs) if at <= index), self._configs[0][1])

    def latest(self, index: int) -> tuple[int, Members] | None:
        """Return the configuration that applied at log index `index`, as (index of its CONFIG entry, members).

        Returns None if that configuration is too old to be remembered. Thread-safe.
        """
        return next((config for config in reversed(list(self._configs)) if config[0] <= index), None)

    def append(self, index: int, members: Members) -> None:
        self._configs.append((index, members))

    def truncate(self, from_index: int) -> bool:
        """Drop the configurations from `from_index` on. Returns True if the current configuration has changed."""
        before = self.index
        while self._configs[-1][0] >= from_index and len(self._configs) > 1:
            self._configs.pop()
        return self.index != before

    def settle(self, commit_index: int) -> None:
        """Forget old configurations that have been replaced by a committed one. The last few are kept, because a
        checkpoint that is being written may still need them."""
        while (
            len(self._configs) > REPLACED_CONFIGS_KEPT + 1
            and self._configs[REPLACED_CONFIGS_KEPT + 1][0] <= commit_index
        ):
            self._configs.pop(0)
