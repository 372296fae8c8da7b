"""The tables and settings of cluster.toml, as immutable classes."""

# ruff: noqa: RUF009 - `setting` returns a field, not a shared default

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Literal

from attrs import NOTHING, Factory, field, frozen

from quorate.runtime.group_settings import ChangeableSettings, LogSettings, StartupSettings
from quorate.runtime.hosts import is_host, split_address
from quorate.runtime.settings import Range, setting

GROUP_SIZES = (1, 3, 5)
PORTS_PER_CLUSTER = 100
SMALL_SEGMENT_BYTES = 16 << 20
DEFAULT_NAME = "built-in default"
ASYNC_FLUSH_MS = 500
"""Interval between a node's background syncs with `flush = "async"`."""

ALL_ADDRESSES = frozenset({"0.0.0.0", "::"})
NAME_PATTERN = "[A-Za-z0-9_][A-Za-z0-9_.-]{0,126}"
DRAIN_RANGE = Range(0, 3600)
_NODE_ID = re.compile(r"n(0|[1-9][0-9]{0,2})")
VIP_PORT_BELOW = 2
"""A broker's VIP port is this much lower than its main port. RocketMQ clients can be set to use this second port."""


class ConfigError(Exception):
    """Raised for an invalid cluster.toml. The message is one sentence."""


@frozen
class Address:
    """A host and TCP port to listen on or connect to."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def at(self, port: int) -> Address:
        return Address(self.host, port)

    def meets(self, other: Address) -> bool:
        """Return whether listeners on the two addresses would conflict."""
        mine, theirs = self.pair, other.pair
        return mine[1] == theirs[1] and (mine[0] == theirs[0] or not {mine[0], theirs[0]}.isdisjoint(ALL_ADDRESSES))

    @property
    def pair(self) -> tuple[str, int]:
        """The address as a (host, port) tuple, with "localhost" replaced by 127.0.0.1."""
        return ("127.0.0.1" if self.host == "localhost" else self.host, self.port)


def parse_address(text: str) -> Address:
    """Parse an address such as '127.0.0.1:9876' or '[::1]:9876'. Raises ValueError."""
    host, port = split_address(text.strip())
    if not is_host(host) or not port.isascii() or not port.isdigit():
        raise ValueError(f'"{text}" is not an address such as "127.0.0.1:9876"')
    if not 1 <= int(port) <= 65535:
        raise ValueError(f"port {port} is not between 1 and 65535")
    return Address(host, int(port))


def _name(text: str) -> str | None:
    is_valid = re.fullmatch(NAME_PATTERN, text)
    return None if is_valid else f'"{text}" must be at most 127 letters, digits, dots, dashes and underscores'


def _node_id(text: str) -> str | None:
    return None if is_node_id(text) else f'"{text}" must be n followed by a number, such as "n0"'


def _not_empty(text: str) -> str | None:
    return None if text else "is empty; set it or remove it"


def _path(text: str) -> str | None:
    return "contains a NUL character; remove it" if "\0" in text else _not_empty(text.strip())


@frozen(kw_only=True)
class ClusterSection:
    """The [cluster] table: settings shared by all nodes."""

    name: str = setting("DefaultCluster", "cluster name that clients and mqadmin see", "brokerClusterName", _name)
    data: str = setting("./data", "data directory for all nodes, relative to this file", "storePathRootDir", _path)
    secret: str | None = setting(
        None, "shared secret that authenticates peers; required unless they use loopback", is_secret=True
    )
    secret_file: str | None = setting(None, "file that contains the secret, instead of `secret`", rule=_path)
    secret_env: str | None = setting(
        None, "environment variable that contains the secret, instead of `secret`", rule=_not_empty
    )
    alternate_secret: str | None = setting(
        None, "second secret that is also accepted, while a secret is added or rotated", rule=_not_empty, is_secret=True
    )
    alternate_secret_file: str | None = setting(None, "file that contains the alternate secret", rule=_path)
    alternate_secret_env: str | None = setting(
        None, "environment variable that contains the alternate secret", rule=_not_empty
    )
    insecure: bool = setting(False, "silence the warning about a cluster without access control off loopback")
    grpc: bool = setting(True, "serve RocketMQ 5's gRPC clients on the ports of brokers and name servers")
    grpc_namespaces: bool = setting(
        True, "keep the topics and groups of gRPC clients in different namespaces apart; false ignores namespaces"
    )

    @property
    def has_secret(self) -> bool:
        return (self.secret, self.secret_file, self.secret_env) != (None, None, None)


Mode = Literal["disabled", "permissive", "enforcing"]


@frozen(kw_only=True)
class TlsSection:
    """The [tls] table. In its paths, `{node}` stands for the name of a node."""

    mode: Mode = setting(
        "permissive",
        "whether the client, VIP, name server and metrics ports accept plaintext (disabled), TLS (enforcing) or both "
        "(permissive)",
        "tls.server.mode",
    )
    between_nodes: Mode | None = setting(None, "the same choice for connections between nodes, if not `mode`")
    ca: str = setting("certs/ca.crt", "certificates of the trusted authorities", "tls.server.trustCertPath", _path)
    cert: str = setting("certs/{node}.crt", "certificate of the node", "tls.server.certPath", _path)
    key: str = setting("certs/{node}.key", "private key of the node", "tls.server.keyPath", _path)
    client_certificates: Literal["none", "optional", "required"] = setting(
        "none", "whether TLS clients present a certificate: none, optional or required", "tls.server.need.client.auth"
    )
    plaintext_health: bool = setting(
        False, "serve the health checks without TLS even if `mode` is enforcing; `/metrics` still needs TLS"
    )

    @property
    def node_mode(self) -> Mode:
        """The TLS mode of connections between nodes: disabled, permissive or enforcing."""
        return self.between_nodes or self.mode


@frozen(kw_only=True)
class AccessSection:
    """The [access] table: authentication and authorization of clients."""

    mode: Literal["off", "audit", "enforce"] = setting(
        "enforce",
        "whether requests without permission are served (off), served and logged (audit) or rejected (enforce)",
    )
    admin_file: str | None = setting(None, "file with the keys of the first administrator; required unless mode is off")
    open_routes: bool = setting(True, "let name servers return routes and brokers to clients without a key")


@frozen(kw_only=True)
class NamesrvSection:
    """A [[namesrv]] table: the settings of one name server."""

    name: str = setting("ns0", "name of this name server", rule=_name)
    listen: Address = setting(Address("127.0.0.1", 9876), "address to listen on", "listenPort")
    advertise: Address | None = setting(None, "address that brokers and clients use, if not `listen`")
    peer: Address | None = setting(None, "address for other name servers; required if there are any")
    metrics: Address | None = setting(None, "HTTP address for Prometheus metrics and health checks")


@frozen(kw_only=True)
class NodeSection:
    """A [[group.node]] table: the settings of one broker in a Raft group."""

    name: str = setting(NOTHING, "node id within the group: n0, n1, ...", "dLegerSelfId", _node_id)
    listen: Address = setting(NOTHING, "address to listen on for clients", "listenPort")
    peer: Address = setting(NOTHING, "address that the group's other nodes connect to", "dLegerPeers")
    advertise: Address | None = setting(None, "address advertised to clients, if not `listen`", "brokerIP1")
    peer_listen: Address | None = setting(None, "address to listen on for the other nodes, if not `peer`")
    dial: Mapping[str, Address] = setting(Factory(dict), "overrides of other nodes' `peer` addresses, by node id")
    priority: int = setting(0, "leader priority; the caught-up node with the highest value leads", "preferredLeaderIds")
    join: bool = setting(False, "true for a node that is added later with `quorate raft add-node`")
    removed: bool = setting(
        False, "true after `quorate raft remove-node`; a removed initial member must stay in the file"
    )
    metrics: Address | None = setting(None, "HTTP address for Prometheus metrics and health checks")

    @property
    def peer_bind(self) -> Address:
        """The address on which this node listens for the other nodes of its group."""
        return self.peer_listen or self.peer

    @property
    def number(self) -> int:
        """The number in the node's name, such as 2 for n2. A follower's brokerId is this number plus one."""
        return int(self.name[1:])


@frozen(kw_only=True)
class GroupSection(ChangeableSettings, StartupSettings, LogSettings):
    """A [[group]] table: the settings of one Raft group. Clients see the group as one broker name."""

    name: str = setting("broker-a", "name of the Raft group", "brokerName", _name)
    address: Address | None = setting(
        None, "address of a load balancer in front of the group's nodes, which routes name as the master"
    )
    drain_s: float | None = setting(
        None,
        "how long to keep forwarding requests to the new leader after SIGTERM; if unset, 5 s, and longer while clients "
        "may still send to a former leader",
        rule=DRAIN_RANGE,
    )
    identity: str | None = setting(
        None,
        "`cluster_uuid` from a member's `format.json`; needed for `serve --join` after an initial member's "
        "`peer` has changed",
    )
    nodes: tuple[NodeSection, ...] = ()

    @property
    def locked_bytes(self) -> int:
        """The number of bytes that the `mlock` setting pins in memory: the current log segment and the next one."""
        return 2 * self.segment_bytes

    @property
    def founders(self) -> tuple[NodeSection, ...]:
        """The group's initial members. Later membership changes are recorded in the Raft log."""
        return tuple(node for node in self.nodes if not node.join)

    @property
    def present(self) -> tuple[NodeSection, ...]:
        """The nodes that should be running: all that are not marked `removed`."""
        return tuple(node for node in self.nodes if not node.removed)


@frozen(kw_only=True)
class Node:
    """One process of the cluster: a broker or a name server."""

    name: str
    """The node's cluster-wide unique name, such as n0, b-n0 or ns0."""
    kind: Literal["broker", "namesrv"]
    group: str | None
    id: str
    """The node's name within its Raft group, such as n0."""
    listen: Address
    peer: Address | None = None
    metrics: Address | None = None


@frozen(kw_only=True)
class ClusterConfig:
    """The validated contents of a cluster.toml."""

    cluster: ClusterSection = field(factory=ClusterSection)
    namesrvs: tuple[NamesrvSection, ...]
    groups: tuple[GroupSection, ...]
    source: str = DEFAULT_NAME
    tls: TlsSection | None = None
    access: AccessSection | None = None

    @property
    def present_groups(self) -> tuple[GroupSection, ...]:
        """The Raft groups that should be running: all that have a node that is not marked `removed`."""
        return tuple(group for group in self.groups if group.present)

    @property
    def has_tls(self) -> bool:
        """Whether any port of the cluster accepts TLS."""
        return self.tls is not None and (self.tls.mode, self.tls.node_mode) != ("disabled", "disabled")

    @property
    def access_mode(self) -> str:
        return "off" if self.access is None else self.access.mode

    def nodes(self) -> tuple[Node, ...]:
        """Return all name servers and then all brokers, each in the order in which cluster.toml lists them."""
        return tuple(self._nodes())

    def _nodes(self) -> Iterator[Node]:
        for namesrv in self.namesrvs:
            yield Node(
                name=namesrv.name,
                kind="namesrv",
                group=None,
                id=namesrv.name,
                listen=namesrv.listen,
                peer=namesrv.peer if len(self.namesrvs) > 1 else None,
                metrics=namesrv.metrics,
            )
        for number, group in enumerate(self.groups):
            for node in group.present:
                yield Node(
                    name=node.name if number == 0 else f"{short_name(group.name)}-{node.name}",
                    kind="broker",
                    group=group.name,
                    id=node.name,
                    listen=node.listen,
                    peer=node.peer_bind,
                    metrics=node.metrics,
                )

    def find(self, name: str) -> Node:
        """Return the node with a name such as `n1`, `b-n1`, `broker-b/n1` or `ns0`. Raises ConfigError if unknown."""
        nodes = self.nodes()
        for node in nodes:
            if name == node.name or (node.group and name == f"{node.group}/{node.id}"):
                return node
        raise ConfigError(f'no node "{name}" in this cluster; there are {", ".join(node.name for node in nodes)}')

    def group(self, name: str) -> GroupSection:
        """Return the settings of the named Raft group. Raises ConfigError if unknown."""
        for group in self.groups:
            if group.name == name:
                return group
        raise ConfigError(f'no Raft group "{name}" in this cluster; there are {", ".join(g.name for g in self.groups)}')

    def client_address(self, node: Node) -> Address:
        """Return the address at which clients reach a node: `advertise` if it is set, or else `listen`."""
        sections = self.namesrvs if node.group is None else self.group(node.group).nodes
        return next(each.advertise for each in sections if each.name == node.id) or node.listen

    def vip_address(self, node: Node) -> Address | None:
        """Return the address of the broker's VIP channel, a second port that RocketMQ clients can be set to use.

        Returns None if the configuration uses that port for something else.
        """
        address = node.listen.at(node.listen.port - VIP_PORT_BELOW)
        return address if address.port > 0 and not any(map(address.meets, self._addresses())) else None

    def _addresses(self) -> Iterator[Address]:
        for node in self.nodes():
            yield from (address for address in (node.listen, node.peer, node.metrics) if address is not None)

    def namesrv_addresses(self) -> tuple[str, ...]:
        """Return the name server addresses that clients and brokers connect to."""
        return tuple(str(namesrv.advertise or namesrv.listen) for namesrv in self.namesrvs)


def is_node_id(name: str) -> bool:
    """Return whether `name` is a valid id for a node of a Raft group: n0, n1, ..."""
    return _NODE_ID.fullmatch(name) is not None


def path_for(path: str, node: str) -> str:
    """Return a path from cluster.toml with `{node}` replaced by the name of a node."""
    return path.replace("{node}", node)


def short_name(group_name: str) -> str:
    """Return the prefix for a group's node names. For 'broker-b' it is 'b', as in b-n0."""
    return group_name.removeprefix("broker-") or group_name


def promise_of(flush: str, nodes: int) -> str:
    """Return a sentence that tells the operator which failures an acknowledged message survives.

    `flush` is the Raft group's flush mode, and `nodes` is its number of voters.
    """
    quorum = nodes // 2 + 1
    if flush == "sync":
        return (
            f'flush = "sync": acknowledged messages are on stable storage on {quorum} of {nodes} nodes, and survive '
            "a power failure of all nodes"
        )
    lost = nodes - quorum
    machines = f" and the loss of {lost} machine{'' if lost == 1 else 's'}" if lost else ""
    return (
        f'flush = "async": acknowledged messages are in the page cache of {quorum} of {nodes} nodes, and survive '
        f"process crashes{machines}; a power failure of a majority may lose the last {ASYNC_FLUSH_MS / 1000:g} s, "
        "or more on a busy disk"
    )
