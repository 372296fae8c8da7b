"""Queries the nodes of a cluster for their role, term and log positions.

Each broker gets one GET_BROKER_RUNTIME_INFO request, because only that has its message counters. The Raft state in the
response is read as a `RaftReport`. A broker that does not respond is reported as down, with the reason.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import trio
from attrs import evolve, frozen

import quorate
from quorate._admin.requests import map_all
from quorate.cluster.layout import RunningNode
from quorate.cluster.raft_groups import ASK_WITHIN_S, HeldBy, RaftReport, with_cause
from quorate.runtime.env import Env
from quorate.runtime.node_health import Health

CATCHING_UP_BYTES = 64 << 20
"""A follower that lags by more than this is shown as catching up. Normal lag under full load is a few MiB."""
STALE_RETRIES = 4
STALE_RETRY_S = 0.5
"""How long to wait before querying a name server again if it reports no contact with the other name servers.

Such a report is normal just after startup.
"""
STALE = "has no contact with a majority of the name servers: they are down, unreachable, or have another `secret`"


@frozen(kw_only=True)
class NodeStatus:
    """One node's row in `quorate status`. A field is None if its value is unknown.

    The `*_index` fields count log entries, and the `*_position` fields count bytes of the log.
    """

    name: str
    group: str | None
    kind: str
    listen: str
    state: str
    """"up" if the node responded, otherwise "down"."""
    reason: str | None = None
    """The reason why the node is considered down."""
    problem: str | None = None
    """The reason why replication to or from this node fails, although the node is up."""
    progress: str | None = None
    """A description of the catch-up or repair in progress on this node, if any."""
    role: str | None = None
    """The Raft role: leader, follower, candidate or pre_candidate."""
    term: int | None = None
    log_state: str | None = None
    """The state of the node's log: serving, recovering (reading its own disk), repairing (fetching damaged parts from
    peers) or installing (fetching whole segments from peers)."""
    recovering: bool | None = None
    """True if the node may have lost entries that it acknowledged, so its vote does not count in normal elections."""
    membership: str | None = None
    """"voter", "learner" or "none", as reported by the leader, or by the node itself if there is no leader."""
    leader: str | None = None
    """The id of the leader that this node follows."""
    last_index: int | None = None
    written_index: int | None = None
    durable_index: int | None = None
    committed_index: int | None = None
    applied_index: int | None = None
    lag_entries: int | None = None
    """The number of entries by which this node lags behind the leader."""
    first_position: int | None = None
    committed_position: int | None = None
    end_position: int | None = None
    flush: str | None = None
    messages_in: int | None = None
    """The number of messages stored since the node started."""
    messages_out: int | None = None
    group_uuid: str | None = None
    held_by: HeldBy | None = None
    largest_topics: Mapping[str, int] | None = None
    disk_rejection: str | None = None
    """Why the leader rejects sends for lack of disk space, if it does."""
    health: Health | None = None
    is_ready: bool = True
    """False until a node with the role of leader has applied the first log entry of its term."""

    @property
    def is_leader(self) -> bool:
        return self.role == "leader" and self.is_ready

    @property
    def uncommitted(self) -> int | None:
        """The number of entries in the node's log beyond the commit index."""
        if self.last_index is None or self.committed_index is None:
            return None
        return self.last_index - self.committed_index

    @property
    def standing(self) -> str:
        """The node's role plus any qualifiers, such as "follower, learner, recovering"."""
        parts = [self.role or self.state]
        if self.membership == "learner":
            parts.append("learner")
        elif self.membership == "none":
            parts.append("not a member")
        if self.log_state not in (None, "serving", "recovering"):
            parts.append(str(self.log_state))
        elif self.recovering or self.log_state == "recovering":
            parts.append("recovering")
        if self.health is not None and self.health.is_slow:
            parts.append("slow")
        return ", ".join(parts)


_ACTIVITIES = {
    "recovering": "is reading its log and rebuilding its indexes",
    "repairing": "is repairing its log from its peers",
    "installing": "is installing segments from its peers",
}
_FIELDS = {"raftNode": "node_id", "raftLeader": "leader_id", "raftCommittedIndex": "commit_index"}
"""The keys of GET_BROKER_RUNTIME_INFO whose field in `RaftReport` is not their name in snake case, without "raft"."""


def _report_in(info: Mapping[str, str]) -> RaftReport:
    fields: dict[str, Any] = {
        _FIELDS.get(key) or re.sub("(?<=.)(?=[A-Z])", "_", key[4:]).lower(): value
        for key, value in info.items()
        if key.startswith("raft")
    }
    fields |= {key: fields.get(key, "").replace(";", " ").split() for key in ("members", "learners")}
    peers = msgspec.json.decode(fields.get("peers", "{}"))
    fields["held_by"] = msgspec.json.decode(fields.get("held_by", "null"))
    fields |= {key: msgspec.json.decode(fields.get(key, "{}")) for key in ("health", "largest_topics")}
    fields["connected"] = {name: peer["connected"] for name, peer in peers.items()}
    fields["handshake_errors"] = {name: peer.get("handshake_error") for name, peer in peers.items()}
    return msgspec.convert(fields, RaftReport, strict=False)


def _from_runtime_info(node: RunningNode, info: Mapping[str, str]) -> NodeStatus:
    raft = _report_in(info)
    activity = _ACTIVITIES.get(raft.state)
    status = NodeStatus(
        name=node.name,
        group=node.group,
        kind=node.kind,
        listen=node.listen,
        state="up",
        role=raft.role or None,
        is_ready=raft.ready,
        progress=f"{activity}: {raft.waits_for}" if activity and raft.waits_for else activity,
        log_state=raft.state,
        recovering=raft.recovering,
        membership=raft.membership(raft.node_id),
        leader=raft.leader_id or None,
        flush=raft.flush,
        messages_in=int(info["msgPutTotalTodayNow"]),
        messages_out=int(info["msgGetTotalTodayNow"]),
        group_uuid=raft.group_uuid,
        held_by=raft.held_by,
        largest_topics=raft.largest_topics or None,
        disk_rejection=raft.disk_rejection or None,
        health=raft.health,
    )
    if not raft.members:
        return status
    names = ["term", "last_index", "written_index", "durable_index", "applied_index"]
    names += ["first_position", "committed_position", "end_position"]
    return evolve(status, committed_index=raft.commit_index, **{name: getattr(raft, name) for name in names})


def _down(node: RunningNode, reason: str) -> NodeStatus:
    return NodeStatus(name=node.name, group=node.group, kind=node.kind, listen=node.listen, state="down", reason=reason)


def leader_among(statuses: Sequence[NodeStatus]) -> NodeStatus | None:
    """Return the leader with the highest term. A former leader may not know yet that it has been replaced."""
    return max((status for status in statuses if status.is_leader), key=lambda status: status.term or 0, default=None)


def name_with_role(statuses: Sequence[NodeStatus], role: str) -> str | None:
    """Return the name of the "leader", or of one "follower". Returns None for either while there is no leader."""
    if (leader := leader_among(statuses)) is None:
        return None
    return leader.name if role == "leader" else next((each.name for each in statuses if each.role == role), None)


def with_lag(statuses: Sequence[NodeStatus]) -> list[NodeStatus]:
    """Fill in how far each broker lags behind the leader of its Raft group."""
    return [
        _behind(status, leader_among([other for other in statuses if other.group == status.group]))
        for status in statuses
    ]


def _behind(status: NodeStatus, leader: NodeStatus | None) -> NodeStatus:
    if leader is None or leader.last_index is None or status.last_index is None:
        return status
    lag_bytes = (leader.end_position or 0) - (status.end_position or 0)
    progress = status.progress
    if progress is None and lag_bytes > CATCHING_UP_BYTES:
        progress = f"is catching up: {lag_bytes:,} bytes behind the leader"
    return evolve(status, lag_entries=max(0, leader.last_index - status.last_index), progress=progress)


def with_membership(statuses: Sequence[NodeStatus], reports: Mapping[str, Mapping[str, str]]) -> list[NodeStatus]:
    """Fill in each node's `membership` from the report of its group's leader.

    The node's own report is not used, because a removed node may not know that it was removed. `reports` maps the name
    of each responding node to its GET_BROKER_RUNTIME_INFO response.
    """
    found = []
    for status in statuses:
        leader = leader_among([other for other in statuses if other.group == status.group])
        if leader is not None and status.name in reports:
            membership = _report_in(reports[leader.name]).membership(reports[status.name]["raftNode"])
            status = evolve(status, membership=membership)
        found.append(status)
    return found


def _problems_of(members: Sequence[NodeStatus], reports: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    """Describe the broken connections between the nodes of one Raft group. Return {node name: description}.

    If the group has no leader, a connection is reported only if its handshake failed.
    """
    # A node's name is its id, with a prefix in every group but the first.
    by_id = {status.name.rpartition("-")[2]: status for status in members}
    leader = leader_among(members)
    problems: dict[str, list[str]] = {}
    for reporter in members if leader is None else [leader]:
        raft = _report_in(reports.get(reporter.name, {}))
        for peer_id, is_connected in raft.connected.items():
            error, status = raft.handshake_errors[peer_id], by_id.get(peer_id)
            if is_connected or (status is not None and status.state == "down"):
                continue
            if not error and status is not None and status.log_state in ("installing", "recovering"):
                continue  # it connects once it has opened its log
            if leader is not None and status is not None:
                problems[status.name] = [with_cause("is not connected to the leader", error)]
            elif leader is not None or error:
                problems.setdefault(reporter.name, []).append(with_cause(f"cannot connect to {peer_id}", error))
    return {name: "; ".join(texts) for name, texts in problems.items()}


class StatusReader:
    """Polls the status of a cluster's brokers over persistent connections."""

    def __init__(self, env: Env, client: Any) -> None:
        """Create a reader that sends its requests through `client`, an open `quorate.Client`."""
        self._env = env
        self._client = client
        self.rejection: quorate.QuorateError | None = None
        """The latest AccessDenied or CertificateError from any node."""

    async def read(self, nodes: Sequence[RunningNode], *, within_s: float = ASK_WITHIN_S) -> list[NodeStatus]:
        """Return the status of each node, in the given order. A node that does not respond is reported as down."""
        reports: dict[str, Mapping[str, str]] = {}

        async def query(node: RunningNode) -> NodeStatus:
            try:
                with self._env.clock.fail_after(within_s):
                    reports[node.name] = await self._client.admin.broker_info(node.listen)
            except trio.TooSlowError:
                return _down(node, f"no response within {within_s:g} s")
            except quorate.QuorateError as error:
                if isinstance(error, quorate.AccessDenied | quorate.CertificateError):
                    self.rejection = error
                return _down(node, str(error))
            return _from_runtime_info(node, reports[node.name])

        statuses = with_lag(with_membership(list((await map_all(query, nodes)).values()), reports))
        problems: dict[str, str] = {}
        for group in {node.group for node in nodes}:
            problems |= _problems_of([status for status in statuses if status.group == group], reports)
        return [evolve(status, problem=problems.get(status.name)) for status in statuses]


async def read_broker_status(
    env: Env, namesrv: str, nodes: Sequence[RunningNode], credentials: quorate.Credentials | None = None
) -> list[NodeStatus]:
    """Connect to the cluster and read the status of the given brokers once.

    If no broker can be read and one failed with AccessDenied or CertificateError, raise that error instead of reporting
    the brokers as down.
    """
    async with quorate.connect(namesrv, env=env, credentials=credentials) as client:
        reader = StatusReader(env, client)
        statuses = await reader.read(nodes)
    if reader.rejection is not None and all(status.state == "down" for status in statuses):
        raise reader.rejection
    return statuses


async def read_namesrv_status(
    env: Env, node: RunningNode, credentials: quorate.Credentials | None = None
) -> NodeStatus:
    """Return a name server's status: whether it responds, and whether it can reach a majority of its peers."""
    try:
        async with quorate.connect(node.listen, env=env, credentials=credentials) as client:
            is_stale = await _is_stale(env, client)
    except quorate.QuorateError as error:
        return _down(node, str(error))
    return NodeStatus(
        name=node.name, group=None, kind=node.kind, listen=node.listen, state="up", problem=STALE if is_stale else None
    )


async def _is_stale(env: Env, client: quorate.Client) -> bool:
    for retry in range(1 + STALE_RETRIES):
        await env.clock.sleep(STALE_RETRY_S if retry else 0)
        if not await client.routes.is_name_server_stale(timeout=ASK_WITHIN_S):
            return False
    return True
