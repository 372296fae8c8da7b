"""The Raft state of a cluster's brokers, as the CLI and the console see it.

Nodes that are not registered with a name server are found through the configuration or the data directory.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import trio
from attrs import field, frozen

import quorate
from quorate._admin.requests import map_all
from quorate._admin.units import duration, size
from quorate.runtime.env import Env
from quorate.runtime.node_health import Health

ASK_WITHIN_S = 2.0


class HeldBy(msgspec.Struct, kw_only=True, frozen=True):
    """The oldest message that a held topic keeps."""

    group: str | None
    """The consumer group that has yet to finish it, or None if no group reads its topic."""
    topic: str
    bytes: int
    """The estimated size of that topic. Release 0.5.0 reports the size of the log from that message on."""
    age_ms: int | None
    has_dead_letters: bool
    """Whether the message is a dead letter of the group."""
    is_overdue: bool
    """Whether retention would otherwise delete it."""
    obstacle: str | None = None
    """What else keeps the messages, if anything does."""

    @property
    def text(self) -> str:
        if self.group is None:
            who, what = f"topic {self.topic}", "messages that no consumer group reads"
        else:
            who = f"consumer group {self.group}"
            what = "its dead letters" if self.has_dead_letters else f"unread messages in {self.topic}"
        since = "" if self.age_ms is None else f", the oldest stored {duration(self.age_ms)} ago"
        taken = f"; the topic takes about {size(self.bytes)}" if self.bytes else ""
        return f"{who} holds {what}{since}{taken}" + (f"; {self.obstacle}" if self.obstacle else "")


def largest_text(topics: Mapping[str, int]) -> str:
    """Describe `RaftReport.largest_topics`."""
    sizes = ", ".join(f"{name} ({size(nbytes)})" for name, nbytes in topics.items())
    return f"a disk is filling up, and the topics that take the most are {sizes}"


class RaftReport(msgspec.Struct, kw_only=True, frozen=True):
    """A broker's response to RAFT_DESCRIBE, as far as tools use it. `GroupStatistics` describes most fields.

    Each default stands for a field that an earlier release, or a brief description, does not have.
    """

    node_id: str = ""
    group: str = ""
    group_uuid: str | None = None
    role: str = ""
    ready: bool = False
    term: int = 0
    leader_id: str | None = None
    state: str = "serving"
    waits_for: str = ""
    recovering: bool = False
    damaged: tuple[tuple[int, int], ...] = ()
    power_lost_index: int | None = None
    members: tuple[str, ...] = ()
    """The voters. Empty while the log is not open, and then the term and all positions are unknown."""
    learners: tuple[str, ...] = ()
    addresses: dict[str, tuple[str, int]] = {}
    last_index: int = 0
    written_index: int = 0
    durable_index: int = 0
    commit_index: int = 0
    applied_index: int = 0
    first_position: int = 0
    committed_position: int = 0
    end_position: int = 0
    retained_damaged: int = 0
    connected: dict[str, bool] = {}
    handshake_errors: dict[str, str | None] = {}
    peer_state: dict[str, str] = {}
    acknowledged: dict[str, int] = {}
    lag_bytes: dict[str, int] = {}
    lag_seconds: dict[str, float] = {}
    flush: str = ""
    flush_interval_ms: int = 500
    disk_ok: bool = True
    disk_usage: float = 0.0
    disk_watermarks: tuple[float, float, float] = (1.0, 1.0, 1.0)
    delete_when_full: bool | str | None = None
    """The effective value of that setting."""
    disk_rejection: str | None = None
    is_disk_slow: bool = False
    health: Health = Health()
    loop_saturation: float = 0.0
    vip_port: int | None = 0
    """None if another process has the port."""
    wall_ms: int | None = None
    open_files_max: int | None = None
    draining: bool = False
    other_groups: tuple[str, ...] = ()
    missing_groups: tuple[str, ...] = ()
    held_by: HeldBy | None = None
    largest_topics: dict[str, int] = {}
    """The estimated bytes of the largest topics. Empty unless the node's disk has reached its first watermark."""
    tables: dict[str, int] = {}
    delivered_messages: int | None = None
    acknowledged_copies: int | None = None
    """The number of sends to retry and dead-letter topics that the node has acknowledged since it started."""
    settings: dict[str, Any] = {}
    changed_properties: tuple[str, ...] = ()

    @property
    def everyone(self) -> tuple[str, ...]:
        return self.members + self.learners

    def membership(self, node_id: str) -> str | None:
        """Return "voter", "learner" or "none" for a node, or None if this report has no list of members."""
        if not self.members:
            return None
        return "voter" if node_id in self.members else "learner" if node_id in self.learners else "none"


@frozen
class NodeView:
    """One node's report on its Raft state, or the reason why the node did not respond."""

    address: str
    group: str
    report: Mapping[str, Any] | None
    """The response as it was received, for output. Use `raft` to read it."""
    reason: str | None = None
    rejection: quorate.QuorateError | None = None
    """The error if the node is running, but rejected the client's key or presented an untrusted certificate."""
    raft: RaftReport = field(init=False)
    """The typed report, which has only defaults if the node did not respond."""

    @raft.default
    def _typed(self) -> RaftReport:
        return msgspec.convert(self.report or {}, RaftReport)

    @property
    def node_id(self) -> str | None:
        return self.raft.node_id or None

    @property
    def name(self) -> str:
        """The name of a node that responded, such as "broker-a/n1"."""
        return f"{self.group}/{self.node_id}"


@frozen
class GroupView:
    """The state of one Raft group, as reported by each of its known nodes."""

    name: str
    nodes: tuple[NodeView, ...]

    @property
    def responding(self) -> tuple[NodeView, ...]:
        return tuple(node for node in self.nodes if node.report is not None)

    @property
    def silent(self) -> tuple[NodeView, ...]:
        return tuple(node for node in self.nodes if node.report is None)

    @property
    def leader(self) -> NodeView | None:
        """The group's leader, or None. A leader counts only once it has applied the first log entry of its term.

        If several nodes claim to lead, the one with the highest term is returned.
        """
        return max((node for node in self.nodes if node.raft.ready), key=lambda node: node.raft.term, default=None)

    @property
    def best(self) -> NodeView | None:
        """The node whose report of the group's membership is most reliable, or None if no node responded.

        This is the leader if there is one, and otherwise the node with the most up-to-date log.
        """
        return self.leader or max(self.responding, key=lambda node: newness(node.raft), default=None)

    @property
    def largest_topics(self) -> Mapping[str, int]:
        """The bytes of the largest topics, if the disk of any node is filling up."""
        return max((node.raft.largest_topics for node in self.nodes), key=len, default={})

    def node(self, node_id: str) -> NodeView | None:
        return next((node for node in self.nodes if node.node_id == node_id), None)


def newness(report: RaftReport) -> tuple[int, int]:
    """Return a sort key that puts the report with the most up-to-date log last."""
    return report.term, report.last_index


def with_cause(text: str, handshake_error: str | None) -> str:
    """Return `text` followed by `handshake_error`, or just `text` if there is no error."""
    return f"{text}: handshake failed: {handshake_error}" if handshake_error else text


async def known_addresses(client: quorate.Client, configured: Mapping[str, Sequence[str]]) -> dict[str, list[str]]:
    """Return the addresses on which each Raft group's nodes serve clients, by group name.

    The result combines the addresses that the name servers know with those in `configured`. Name server errors are
    ignored unless `configured` is empty.
    """
    found: dict[str, set[str]] = {name: set(addresses) for name, addresses in configured.items()}
    try:
        table = (await client.admin.cluster()).broker_addr_table
    except quorate.QuorateError:
        if not configured:
            raise
    else:
        for name, brokers in table.items():
            found.setdefault(name, set()).update(brokers.broker_addrs.values())
    return {name: sorted(addresses) for name, addresses in sorted(found.items())}


async def view_node(
    env: Env, client: quorate.Client, group: str, address: str, *, within_s: float = ASK_WITHIN_S, brief: bool = False
) -> NodeView:
    """Query one node for its Raft state. If it does not respond, the result records the reason.

    See `RaftAdmin.describe` for `brief`.
    """
    try:
        with env.clock.fail_after(within_s):
            return NodeView(address, group, await client.admin.raft.describe(address, brief=brief))
    except trio.TooSlowError:
        return NodeView(address, group, None, f"no response within {within_s:g} s")
    except (quorate.AccessDenied, quorate.CertificateError) as error:
        return NodeView(address, group, None, str(error), error)
    except quorate.QuorateError as error:
        return NodeView(address, group, None, str(error))


async def view_groups(env: Env, client: quorate.Client, addresses: Mapping[str, Sequence[str]]) -> list[GroupView]:
    """Query all nodes concurrently for their Raft state, and return one `GroupView` per Raft group.

    If a node does not respond, the result records the reason, and no error is raised.
    """
    nodes = [(group, address) for group, members in addresses.items() for address in members]
    found = await map_all(lambda node: view_node(env, client, *node), nodes)
    return [GroupView(group, tuple(found[group, each] for each in members)) for group, members in addresses.items()]
