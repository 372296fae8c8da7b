"""The state of a Raft group as the home page shows it, derived from the latest report of each node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from attrs import define, frozen

from quorate.cluster.raft_groups import GroupView, HeldBy, NodeView, RaftReport, newness, with_cause

FAULTS: Final = frozenset({"down", "paused", "starting", "unreachable"})
"""The states of a node that does not respond. Only a cluster of `quorate up` can tell the first three apart."""


@define
class Source:
    """One address of a broker, and what is known about the node behind it."""

    group: str
    address: str
    name: str | None = None
    """The node's name in `quorate up`, if that runs it."""
    process: str | None = None
    """The state of the node's process, if `quorate up` runs it."""
    fault: str | None = None
    """The state of the process while it cannot respond, and afterwards until the first query has ended."""
    view: NodeView | None = None
    """The outcome of the latest query, or None if none has ended since the last fault."""
    asked_at: float = 0.0
    """The monotonic time at which that query was sent."""
    last_report: RaftReport | None = None
    """The latest report with log positions. It is kept while the node does not respond."""

    @property
    def node_id(self) -> str | None:
        if self.name is not None:
            return self.name.rpartition("-")[2]  # the name has a prefix in every Raft group but the first
        report = self.report or self.last_report
        return None if report is None else report.node_id

    @property
    def report(self) -> RaftReport | None:
        """The node's current report, or None if it does not respond."""
        return None if self.view is None or self.view.report is None else self.view.raft

    @property
    def reason(self) -> str:
        """The reason why the node has no current report."""
        return (self.view and self.view.reason) or "no response yet"


@frozen(kw_only=True)
class MemberState:
    """One node's row on the home page. If it does not respond, its term and indexes are the last known ones."""

    id: str
    name: str
    address: str | None
    state: str
    """leader, follower or candidate, or one of FAULTS."""
    membership: str
    """voter, learner or none."""
    process: str | None
    """The state of the node's process, or None unless `quorate up` runs it."""
    note: str | None
    """The reason why the node does not replicate normally, if any."""
    is_available: bool
    """Whether the node responds, and can acknowledge entries."""
    term: int | None
    last_index: int | None
    commit_index: int | None
    lag_entries: int | None
    """The number of the leader's entries that the node has not acknowledged."""
    lag_bytes: int | None

    @property
    def is_faulty(self) -> bool:
        return self.state in FAULTS


@frozen(kw_only=True)
class GroupState:
    """The members and the quorum of one Raft group."""

    name: str
    term: int | None
    leader: str | None
    """The name of the leader, once it has committed the first entry of its term."""
    voters: int
    available: int
    """The number of voters that respond and can acknowledge entries."""
    is_draining: bool
    held_by: HeldBy | None = None
    """The oldest held message, according to the leader."""
    largest_topics: Mapping[str, int] | None = None
    members: tuple[MemberState, ...]
    silent: Mapping[str, str]
    """The registered addresses that have never responded, so that their node is unknown, each with the reason."""
    stored: int | None
    """The number of messages committed since the group was created."""
    delivered: Mapping[str, int]
    """The number of messages that each responding node has delivered since it started, by node id."""

    @property
    def quorum(self) -> int:
        return self.voters // 2 + 1

    @property
    def spare(self) -> int:
        """The number of further voters that may fail. It is negative if the group has no quorum."""
        return self.available - self.quorum


def group_of(name: str, sources: Sequence[Source]) -> GroupState:
    """Combine the reports from the addresses of one Raft group."""
    by_id: dict[str, Source] = {}
    # A node may be known under two addresses. The later one wins: a local process, or else one that responds.
    for source in sorted(sources, key=lambda source: (source.name is not None, source.report is not None)):
        if source.node_id is not None:
            by_id[source.node_id] = source
    view = GroupView(name, tuple(each.view for each in by_id.values() if each.view is not None))
    reports = [node.raft for node in view.nodes if node.raft.members]
    leader = None if view.leader is None else view.leader.raft
    known = [each.last_report for each in by_id.values() if each.last_report is not None]
    newest = leader or max(reports or known, key=newness, default=RaftReport())
    memberships = {each: newest.membership(each) or "voter" for each in (*by_id, *newest.everyone)}
    members = tuple(_member(each, memberships[each], by_id.get(each), leader) for each in sorted(memberships))
    voters = [member for member in members if member.membership == "voter"]
    leading = next((member for member in members if leader is not None and member.id == leader.node_id), None)
    return GroupState(
        name=name,
        term=max((each.term for each in reports), default=None) if leading is None else leading.term,
        leader=None if leading is None else leading.name,
        voters=len(voters),
        available=sum(member.is_available for member in voters),
        is_draining=newest.draining,
        held_by=None if leader is None else leader.held_by,
        largest_topics=view.largest_topics,
        members=members,
        silent={each.address: each.reason for each in sources if each.node_id is None},
        stored=max((report.tables["put_messages_total"] for report in reports), default=None),
        delivered={each.node_id: each.delivered_messages for each in reports if each.delivered_messages is not None},
    )


def _member(node_id: str, membership: str, source: Source | None, leader: RaftReport | None) -> MemberState:
    report = None if source is None else source.report
    known = None if source is None else source.last_report
    if report is not None:
        state = report.role.removeprefix("pre_")
        note = _problem(report, leader)
    elif source is not None and source.fault is not None:
        state, note = source.fault, None
    else:
        state, note = "unreachable", "Not registered with a name server." if source is None else source.reason
    lag_entries, lag_bytes = _lag(node_id, known, leader)
    return MemberState(
        id=node_id,
        name=(source and source.name) or node_id,
        address=None if source is None else source.address,
        state=state,
        membership=membership,
        process=None if source is None else source.process,
        note=note,
        is_available=report is not None and note is None,
        term=None if known is None else known.term,
        last_index=None if known is None else known.last_index,
        commit_index=None if known is None else known.commit_index,
        lag_entries=lag_entries,
        lag_bytes=lag_bytes,
    )


def _problem(report: RaftReport, leader: RaftReport | None) -> str | None:
    """Describe why a responding node cannot acknowledge entries, or return None if it can."""
    node_id = report.node_id
    if report.state != "serving":
        return f"{report.state.capitalize()} its log" + (f": {report.waits_for}" if report.waits_for else ".")
    if not report.disk_ok:
        return "Its disk does not accept writes."
    if leader is not None and not leader.connected.get(node_id, True):
        return with_cause("Not connected to the leader", leader.handshake_errors.get(node_id)) + "."
    if report.recovering:
        return "Recovering: it may have lost entries, so its vote does not count yet."
    return None


def _lag(node_id: str, known: RaftReport | None, leader: RaftReport | None) -> tuple[int | None, int | None]:
    """Return by how many entries and bytes a node is behind the leader. `known` is the node's last report."""
    if leader is None:
        return None, None
    if leader.node_id == node_id:
        return 0, 0
    if acknowledged := leader.acknowledged.get(node_id):
        return leader.last_index - acknowledged, leader.lag_bytes[node_id]
    if known is None:
        return None, None
    # A new leader has no acknowledgement from a node that is down, although that node has most of the log.
    return max(0, leader.last_index - known.last_index), max(0, leader.end_position - known.end_position)
