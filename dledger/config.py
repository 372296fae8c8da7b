"""The settings of one Raft group on one node."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from attrs import field, frozen

from dledger.core.config import RaftConfig
from dledger.core.types import BODY_BYTES_MAX, HEADER_BYTES
from quorate.runtime.group_settings import LogSettings
from quorate.runtime.settings import Range, broken_rules

NODE_ID_BYTES_MAX = 16
SPARE_PAUSE_SECONDS = 0.020
"""How long the leader may delay sending entries to followers that it does not need for a quorum.

Applies only with flush = "async". With "sync", every follower gets entries at once, because the leader cannot know
whose disk will sync first.
"""
Address = tuple[str, int]
_POSITIVE = Range(0, is_open=True)
_WIDER_RANGES = {
    "segment_bytes": Range(65_536, multiple_of=4096),
    **dict.fromkeys(("heartbeat_ms", "election_timeout_ms_min", "election_timeout_ms_max"), _POSITIVE),
    **dict.fromkeys(("retention_hours", "retention_bytes", "fetch_bytes_per_second"), _POSITIVE),
}
"""A program that embeds the log has no large messages, and may go beyond the ranges of cluster.toml."""


@frozen(kw_only=True)
class GroupConfig(LogSettings):
    """The settings that a node needs to be a member of a Raft group. Raises ValueError if they are invalid.

    `peers` maps every member, including this node, to the address where it accepts peer connections. `data_dir` belongs
    to this group alone. Sizes are in bytes, times in milliseconds.
    """

    cluster: str
    group: str
    node_id: str
    peers: Mapping[str, Address]
    data_dir: str
    founders: tuple[str, ...] = ()
    """The node ids of the group's initial members, a subset of `peers`. Empty means all of `peers`. Later membership
    changes are recorded in the log."""
    dial: Mapping[str, Address] = field(factory=dict)
    """The addresses at which this node prefers to connect to certain peers, by node id. They override the addresses in
    `peers`, on this node only."""
    joined: Mapping[str, Address] = field(factory=dict)
    """The configured addresses of members that joined after the group was formed, by node id.

    The log also records such a member's address. The configured address is a fallback, in case the member has moved.
    """
    bind: Address | None = None
    """The address to listen on. Defaults to `peers[node_id]`."""
    secret: bytes | None = field(default=None, repr=False)
    """The secret shared by all members. If set, peers must prove that they know it."""
    alternate_secret: bytes | None = field(default=None, repr=False)
    """A second secret that is also valid. Two members can connect if they have either secret in common."""
    format_if_empty: bool = False
    """Whether to format an empty data directory instead of refusing to start."""
    cluster_uuid: str | None = None
    """The cluster's identity. If None, it is derived from the cluster name and the initial members."""
    flush_interval_ms: int = 500
    """With flush = "async", the interval between background syncs. A large backlog is synced sooner."""
    uncommitted_bytes_max: int = 64 * 1024 * 1024
    waiting_records_max: int = 10_000
    busy_after_ms: int = 1000
    """If the oldest uncommitted proposal has waited this long, the leader applies backpressure earlier: it divides the
    limits `uncommitted_bytes_max` and `waiting_records_max` by 8."""
    has_reserve: bool = False
    """Whether `propose`, and records within `using_reserve`, may exceed these limits. The reserve ends at 1.5 times
    `uncommitted_bytes_max`, or at 1.5 times `waiting_records_max` in uncommitted entries."""
    orphan_after_ms: int = 2500
    """How long a client request may wait for its log entry to commit. After that, the request fails with "outcome
    unknown"."""
    join: bool = False
    """Whether a node with an empty data directory joins an existing group. The node formats the directory, and neither
    votes nor campaigns until it has caught up with a leader."""
    may_begin_log: bool = True
    """Whether a recovering node may help to elect a leader with an empty log. If not, it waits for a member that has
    the log, or for `RaftGroup.set_new_log_rule`."""
    priorities: Mapping[str, int] = field(factory=dict)
    """Leadership priority by node id; higher is preferred. A priority never forces an election."""
    segments_behind_bytes: int = RaftConfig().segments_behind_bytes
    """A follower catches up by fetching whole segment files, instead of single entries, if it lags by more than this
    many bytes and by more than half of the log."""
    advise: bool = True
    """Whether to tell the kernel which segments are read sequentially and which are no longer needed."""

    def __attrs_post_init__(self) -> None:
        if self.node_id not in self.peers:
            raise ValueError(f"node {self.node_id} is not among the peers of group {self.group}")
        for name in self.founders:
            if name not in self.peers:
                raise ValueError(f"initial member {name} of group {self.group} is not among its peers")
        for name in self.peers:
            if not 1 <= len(name.encode()) <= NODE_ID_BYTES_MAX:
                raise ValueError(f"node id {name!r} must have 1 to {NODE_ID_BYTES_MAX} bytes")
        if self.flush not in ("async", "sync"):
            raise ValueError('flush must be "async" or "sync"')
        if self.delete_when_full not in ("auto", "unneeded", True, False):
            raise ValueError('delete_when_full must be "auto", "unneeded", True or False')
        if self.join and self.format_if_empty:
            raise ValueError("a directory is formatted for a new group, or for a node that joins one, not both")
        if problem := next(broken_rules(self, _WIDER_RANGES), None) or self.timing_problem():
            raise ValueError(problem)

    @property
    def entry_bytes_max(self) -> int:
        """The maximum size of an entry's body in this group."""
        return min(BODY_BYTES_MAX, self.segment_bytes - HEADER_BYTES)

    @property
    def first_voters(self) -> tuple[str, ...]:
        """The node ids of the group's initial voters, before any membership change."""
        return self.founders or tuple(self.peers)

    @property
    def listen_address(self) -> Address:
        return self.bind if self.bind is not None else self.peers[self.node_id]

    @property
    def effective_cluster_uuid(self) -> str:
        """The cluster's UUID: `cluster_uuid` if set, else a hash of the cluster name and the initial members.

        All members compute the same hash without coordination. A UUID that is already stored in the data directory
        takes precedence over the hash.
        """
        if self.cluster_uuid is not None:
            return self.cluster_uuid
        founders = sorted((name, self.peers[name]) for name in self.first_voters)
        members = ";".join(f"{name}={host}:{port}" for name, (host, port) in founders)
        return _uuid_of("cluster", self.cluster, members)

    @property
    def group_uuid(self) -> str:
        """The group's identity as 32 hex digits. Terms are comparable only within one group."""
        return _uuid_of("group", self.effective_cluster_uuid, self.group)

    def raft_config(self) -> RaftConfig:
        return RaftConfig(
            heartbeat=self.heartbeat_ms / 1000,
            election_timeout_min=self.election_timeout_ms_min / 1000,
            election_timeout_max=self.election_timeout_ms_max / 1000,
            round_timeout=min(0.5, self.election_timeout_ms_min / 2000),
            sync=self.flush == "sync",
            segment_bytes=self.segment_bytes,
            segments_behind_bytes=self.segments_behind_bytes,
            priorities=dict(self.priorities),
            spare_pause=SPARE_PAUSE_SECONDS,
        )


def _uuid_of(*parts: str) -> str:
    digest = hashlib.sha256()
    for part in parts:
        encoded = part.encode()
        digest.update(len(encoded).to_bytes(4, "big"))
        digest.update(encoded)
    return digest.hexdigest()[:32]
