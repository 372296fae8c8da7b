"""Parses and validates cluster.toml, the configuration file that all nodes of a cluster share.

Validation checks for unknown keys, wrong types, values out of range and conflicting settings. The first problem raises
a one-sentence `ConfigError`.

The validation library, cattrs, is slow to import. Nodes started by `quorate up` avoid it by receiving an already
validated configuration as JSON (see `to_plain`).
"""

from __future__ import annotations

import difflib
import re
import tomllib
from collections.abc import Iterator, Mapping
from importlib import resources
from typing import Any, Literal

import attrs
from attrs import field, frozen

from quorate.runtime.delay_levels import DELAY_LEVELS_TEXT, parse_levels
from quorate.runtime.hosts import is_host

GROUP_SIZES = (1, 3, 5)
PORTS_PER_CLUSTER = 100
SEGMENT_BYTES_MIN = 5 << 20
"""The smallest allowed log segment. A message cannot span segments, so the largest one (4 MiB + 64 KiB) must fit."""
SEGMENT_BYTES_MAX = 1 << 30
SMALL_SEGMENT_BYTES = 16 << 20
HEARTBEATS_PER_ELECTION_TIMEOUT_MIN = 3
DEFAULT_NAME = "built-in default"
ASYNC_FLUSH_MS = 500
"""Interval between a node's background syncs with `flush = "async"`."""

_ALL_ADDRESSES = frozenset({"0.0.0.0", "::"})
_NODE_ID = re.compile(r"n(0|[1-9][0-9]{0,2})")
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,126}")
VIP_PORT_BELOW = 2
"""A broker's VIP port is this much lower than its main port. RocketMQ clients can be set to use this second port."""
_NAMESRV_PORTS = 10
_PORTS_PER_GROUP = 10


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
        return mine[1] == theirs[1] and (mine[0] == theirs[0] or not {mine[0], theirs[0]}.isdisjoint(_ALL_ADDRESSES))

    @property
    def pair(self) -> tuple[str, int]:
        """The address as a (host, port) tuple, with "localhost" replaced by 127.0.0.1."""
        return ("127.0.0.1" if self.host == "localhost" else self.host, self.port)


def parse_address(text: str) -> Address:
    """Parse an address such as '127.0.0.1:9876' or '[::1]:9876'. Raises ValueError."""
    host, colon, port = text.strip().rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not colon or not is_host(host) or not port.isascii() or not port.isdigit():
        raise ValueError(f'"{text}" is not an address such as "127.0.0.1:9876"')
    if not 1 <= int(port) <= 65535:
        raise ValueError(f"port {port} is not between 1 and 65535")
    return Address(host, int(port))


_DEFAULT_NAMESRV = Address("127.0.0.1", 9876)


def _setting(default: Any, help_text: str, mirrors: str = "") -> Any:
    return field(default=default, metadata={"help": help_text, "mirrors": mirrors})


@frozen(kw_only=True)
class ClusterSection:
    """The [cluster] table: settings shared by all nodes."""

    name: str = _setting("DefaultCluster", "cluster name that clients and mqadmin see", "brokerClusterName")
    data: str = _setting("./data", "data directory for all nodes, relative to this file", "storePathRootDir")
    secret: str | None = _setting(None, "shared secret that authenticates peers; required unless they use loopback")


@frozen(kw_only=True)
class NamesrvSection:
    """A [[namesrv]] table: the settings of one name server."""

    name: str = _setting("ns0", "name of this name server")
    listen: Address = _setting(_DEFAULT_NAMESRV, "address to listen on", "listenPort")  # noqa: RUF009
    advertise: Address | None = _setting(None, "address that brokers and clients use, if not `listen`")  # noqa: RUF009
    peer: Address | None = _setting(None, "address for other name servers; required if there are any")  # noqa: RUF009


@frozen(kw_only=True)
class NodeSection:
    """A [[group.node]] table: the settings of one broker in a Raft group."""

    name: str = field(metadata={"help": "node id within the group: n0, n1, ...", "mirrors": "dLegerSelfId"})
    listen: Address = field(metadata={"help": "address to listen on for clients", "mirrors": "listenPort"})
    peer: Address = field(
        metadata={"help": "address that the group's other nodes connect to", "mirrors": "dLegerPeers"}
    )
    advertise: Address | None = _setting(  # noqa: RUF009
        None, "address advertised to clients, if not `listen`", "brokerIP1"
    )
    peer_listen: Address | None = _setting(  # noqa: RUF009
        None, "address to listen on for the other nodes, if not `peer`"
    )
    dial: Mapping[str, Address] = field(
        factory=dict, metadata={"help": "overrides of other nodes' `peer` addresses, by node id", "mirrors": ""}
    )
    priority: int = _setting(
        0, "leader priority; the caught-up node with the highest value leads", "preferredLeaderIds"
    )
    join: bool = _setting(False, "true for a node that is added later with `quorate raft add-node`")
    removed: bool = _setting(
        False, "true after `quorate raft remove-node`; a removed initial member must stay in the file"
    )
    metrics: Address | None = _setting(None, "address of the Prometheus metrics endpoint")  # noqa: RUF009

    @property
    def peer_bind(self) -> Address:
        """The address on which this node listens for the other nodes of its group."""
        return self.peer_listen or self.peer

    @property
    def number(self) -> int:
        """The number in the node's name, such as 2 for n2. A follower's brokerId is this number plus one."""
        return int(self.name[1:])


@frozen(kw_only=True)
class GroupSection:
    """A [[group]] table: the settings of one Raft group. Clients see the group as one broker name."""

    name: str = _setting("broker-a", "name of the Raft group", "brokerName")
    flush: Literal["async", "sync"] = _setting(
        "async",
        "a message is acknowledged once a majority has it in the page cache (async) or on stable storage (sync)",
        "flushDiskType",
    )
    segment_bytes: int = _setting(
        128 << 20, "size of a log segment; fixed when the group is formatted", "mappedFileSizeCommitLog"
    )
    heartbeat_ms: int = _setting(150, "maximum interval between the leader's heartbeats", "heartBeatTimeIntervalMs")
    election_timeout_ms_min: int = _setting(
        1000, "minimum time without a leader's heartbeat before a follower starts an election", "minVoteIntervalMs"
    )
    election_timeout_ms_max: int = _setting(
        2000, "maximum time without a leader's heartbeat before a follower starts an election", "maxVoteIntervalMs"
    )
    auto_create_topic: bool = _setting(True, "create an unknown topic on the first send", "autoCreateTopicEnable")
    auto_create_group: bool = _setting(
        True, "create an unknown consumer group when it connects", "autoCreateSubscriptionGroup"
    )
    transaction_check_interval_ms: int = _setting(
        30_000, "interval between check-backs to producers about unresolved transactions", "transactionCheckInterval"
    )
    transaction_timeout_ms: int = _setting(
        6_000, "minimum age of a transaction before its first check-back", "transactionTimeOut"
    )
    transaction_check_max: int = _setting(
        15,
        "check-backs after which a half message moves to TRANS_CHECK_MAX_TIME_TOPIC; only those sent to a producer "
        "count",
        "transactionCheckMax",
    )
    max_transactions: int = _setting(1_000_000, "maximum number of open transactions; further ones are rejected")
    client_messages_per_second: int = _setting(0, "send quota per client, in messages; 0: no limit")
    client_bytes_per_second: int = _setting(0, "send quota per client, in bytes; 0: no limit")
    topic_messages_per_second: int = _setting(0, "send quota per topic, in messages; 0: no limit")
    topic_bytes_per_second: int = _setting(0, "send quota per topic, in bytes; 0: no limit")
    connections_per_address: int = _setting(0, "maximum client connections from one IP address; 0: no limit")
    max_popped: int = _setting(200_000, "maximum unacknowledged POP messages; at the limit, POP returns nothing")
    max_popped_per_group: int = _setting(50_000, "maximum unacknowledged POP messages per consumer group")
    delay_levels: str = _setting(
        DELAY_LEVELS_TEXT,
        "delay of each level; a change does not affect messages that are already scheduled",
        "messageDelayLevel",
    )
    trace_topic: bool = _setting(True, "provide the topic in which clients store message traces", "traceTopicEnable")
    drain_s: float = _setting(5.0, "how long to keep forwarding requests to the new leader after SIGTERM")
    retention_hours: float = _setting(72.0, "age after which a log segment expires", "fileReservedTime")
    delete_hour: int = _setting(4, "local hour at which expired segments are deleted; -1: any time", "deleteWhen")
    retention_bytes: int | None = _setting(
        None, "log size above which the oldest segments are deleted, even if not expired"
    )
    disk_watermarks: tuple[float, float, float] = _setting(
        (0.75, 0.85, 0.90),
        "disk usage ratios at which to delete expired segments at any hour, delete unexpired segments, and "
        "reject sends",
        "diskMaxUsedSpaceRatio",
    )
    scrub_bytes_per_second: int = _setting(
        8 << 20, "read rate of the background scan for damaged segments; 0: disabled"
    )
    fetch_bytes_per_second: int = _setting(50_000_000, "rate limit for sending segments to a peer that needs them")
    warm: bool = _setting(False, "pre-touch the pages of a new segment before it is used", "warmMapedFileEnable")
    mlock: bool = _setting(False, "lock the active segment in memory")
    identity: str | None = _setting(
        None,
        "`cluster_uuid` from a member's `format.json`; needed for `serve --join` after an initial member's "
        "`peer` has changed",
    )
    nodes: tuple[NodeSection, ...] = field(factory=tuple, metadata={"help": "the group's brokers", "mirrors": ""})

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
        f"process crashes{machines}; a power failure of all nodes may lose about the last {ASYNC_FLUSH_MS / 1000:g} s"
    )


# --- parsing ---


def default_text() -> str:
    """Return the text of the default cluster.toml, from the installed package or the root of a source checkout."""
    packaged = resources.files("quorate.cluster").joinpath("default.toml")
    if packaged.is_file():
        return packaged.read_text(encoding="utf-8")
    return resources.files("quorate").joinpath("../cluster.toml").read_text(encoding="utf-8")


def parse(text: str, source: str) -> ClusterConfig:
    """Parse and validate the text of a cluster.toml. `source` names the file in errors. Raises ConfigError."""
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{source}: not valid TOML: {_lower_first(str(error))}") from None
    config = _structure(document, source)
    check(config)
    return config


def _lower_first(text: str) -> str:
    return text[:1].lower() + text[1:]


_TOML_KEYS = {"namesrvs": "namesrv", "groups": "group", "nodes": "node"}
"""Maps attribute names to TOML keys where they differ: `groups` is written as [[group]]."""

_SECTIONS: dict[str, type] = {
    "": ClusterConfig,
    "cluster": ClusterSection,
    "namesrv": NamesrvSection,
    "group": GroupSection,
    "group.node": NodeSection,
}


def _toml_keys(kind: type) -> tuple[str, ...]:
    return tuple(_TOML_KEYS.get(a.name, a.name) for a in attrs.fields(kind) if a.name != "source")


def _structure(document: Mapping[str, Any], source: str) -> ClusterConfig:
    import cattrs

    try:
        config: ClusterConfig = _converter().structure(document, ClusterConfig)
    except ValueError as error:
        raise ConfigError(f"{source}: {error}") from None
    except cattrs.BaseValidationError as error:
        steps, message = min(_leaves(error, ()), key=lambda leaf: leaf[2])[:2]
        where = _where(document, steps)
        raise ConfigError(f"{source}: {where + ': ' if where else ''}{message}") from None
    return attrs.evolve(config, source=source)


def group_from(settings: Mapping[str, Any], source: str) -> GroupSection:
    """Build a `GroupSection` from the settings of one [[group]] table, checking their types. Raises ConfigError."""
    return _structure({"namesrv": [], "group": [dict(settings)]}, source).groups[0]


def _converter() -> Any:
    import cattrs
    from cattrs.gen import make_dict_structure_fn, override

    def address(value: Any, _: Any) -> Address:
        if not isinstance(value, str):
            raise ValueError(f'{_show(value)} is not an address such as "127.0.0.1:9876"')
        return parse_address(value)

    def strict(expected: type, word: str) -> Any:
        def convert(value: Any, _: Any) -> Any:
            if isinstance(value, bool) is not (expected is bool) or not isinstance(value, expected):
                raise ValueError(f"{_show(value)} is not {word}")
            return value

        return convert

    def number(value: Any, _: Any) -> float:
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise ValueError(f"{_show(value)} is not a number")
        return float(value)

    def watermarks(value: Any, _: Any) -> Any:
        if not isinstance(value, list) or len(value) != 3:
            raise ValueError(f"{_show(value)} is not a list of three disk usage ratios, such as [0.75, 0.85, 0.90]")
        return tuple(number(share, float) for share in value)

    def flush(value: Any, _: Any) -> Any:
        if value not in ("async", "sync"):
            raise ValueError(f'{_show(value)} is neither "async" nor "sync"')
        return value

    def section(kind: type, **overrides: Any) -> None:
        renamed: dict[str, Any] = {
            a.name: override(rename=_TOML_KEYS[a.name]) for a in attrs.fields(kind) if a.name in _TOML_KEYS
        }
        structure: Any = make_dict_structure_fn(kind, converter, **renamed, **overrides)

        def hook(value: Any, target: Any) -> Any:
            if not isinstance(value, dict):
                raise ValueError(f"{_show(value)} is not a table of settings")
            for a in attrs.fields(kind):
                key = _TOML_KEYS.get(a.name)
                if key and not isinstance(value.get(key, []), list):
                    raise ValueError(f"write [[{key if kind is ClusterConfig else f'group.{key}'}]], once for each")
            return structure(value, target)

        converter.register_structure_hook(kind, hook)

    converter = cattrs.Converter(forbid_extra_keys=True)
    converter.register_structure_hook(Address, address)
    converter.register_structure_hook(str, strict(str, "a quoted string"))
    converter.register_structure_hook(int, strict(int, "a whole number"))
    converter.register_structure_hook(bool, strict(bool, "true or false"))
    converter.register_structure_hook(float, number)
    for kind in _SECTIONS.values():
        attrs.resolve_types(kind, globals())
    section(ClusterSection)
    section(NamesrvSection)
    section(NodeSection)
    section(GroupSection, flush=override(struct_hook=flush), disk_watermarks=override(struct_hook=watermarks))
    section(ClusterConfig, source=override(omit=True))
    return converter


def _show(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str):
        return f'"{value}"'
    if isinstance(value, dict | list):
        return "a table" if isinstance(value, dict) else "a list"
    return str(value)


def _leaves(error: Exception, steps: tuple[str | int, ...]) -> Iterator[tuple[tuple[str | int, ...], str, int]]:
    """Flatten a nested cattrs validation error into one (path, message, rank) tuple per problem.

    A path is a sequence of keys and list indexes into the TOML document. The argument `steps` is the path of `error`.
    Sorting by rank puts the most useful message first: for a misspelt key, "unknown key" comes before "missing key".
    """
    import cattrs

    if isinstance(error, cattrs.BaseValidationError):
        for inner in error.exceptions:
            further = steps
            for note in getattr(inner, "__notes__", ()):
                if isinstance(note, cattrs.AttributeValidationNote):
                    further = (*steps, _TOML_KEYS.get(note.name, note.name))
                elif isinstance(note, cattrs.IterableValidationNote):
                    further = (*steps, note.index)
            yield from _leaves(inner, further)
    elif isinstance(error, cattrs.ForbiddenExtraKeysError):
        yield steps, _unknown_key(sorted(error.extra_fields)[0], error.cl), 0
    elif isinstance(error, KeyError):
        yield steps[:-1], f'"{steps[-1]}" is missing', 2
    else:
        yield steps, str(error), 1


def _unknown_key(key: str, kind: type | None) -> str:
    known = _toml_keys(kind) if kind is not None else ()
    for name, section in _SECTIONS.items():
        if section is not kind and key in _toml_keys(section) and name:
            return f'unknown key "{key}" here; it belongs in {f"[{name}]" if name == "cluster" else f"[[{name}]]"}'
    near = difflib.get_close_matches(key, known, n=1, cutoff=0.5)
    return f'unknown key "{key}"; ' + (f'did you mean "{near[0]}"?' if near else f"valid keys are {', '.join(known)}")


def _where(document: Any, steps: tuple[str | int, ...]) -> str:
    """Describe a place in the TOML `document` for an error message, such as 'group "broker-a", node "n1", listen'.

    `steps` are the keys and list indexes that lead to the place. A table without a name is identified by its number.
    """
    words: list[str] = []
    at = document
    for step in steps:
        try:
            at = at[step]
        except (KeyError, IndexError, TypeError):
            at = None
        if isinstance(step, int):
            name = at.get("name") if isinstance(at, dict) else None
            words[-1] += f' "{name}"' if isinstance(name, str) else f" number {step + 1}"
        else:
            words.append(step)
    return ", ".join(words)


# --- validation ---


def check(config: ClusterConfig) -> None:
    """Validate ranges and constraints between settings. Raises ConfigError."""
    for problem in _problems(config):
        raise ConfigError(f"{config.source}: {problem}")


def _problems(config: ClusterConfig) -> Iterator[str]:
    if not _NAME.fullmatch(config.cluster.name):
        yield f'cluster: name "{config.cluster.name}" {_NAME_RULE}'
    if not config.cluster.data.strip():
        yield "cluster: data is empty; set it to a directory"
    if not config.namesrvs:
        yield "no [[namesrv]]; a cluster needs at least one name server"
    if not config.groups:
        yield "no [[group]]; a cluster needs at least one Raft group"
    for namesrv in config.namesrvs:
        if not _NAME.fullmatch(namesrv.name):
            yield f'namesrv: name "{namesrv.name}" {_NAME_RULE}'
        if len(config.namesrvs) > 1 and namesrv.peer is None:
            yield f'namesrv "{namesrv.name}": "peer" is missing; name servers need it to replicate their settings'
    for group in config.groups:
        yield from _group_problems(group)
    yield from _duplicate_names(config)
    yield from _duplicate_addresses(config)
    for group in config.groups:
        for node in group.nodes:
            if node.listen.host in _ALL_ADDRESSES and node.advertise is None:
                yield (
                    f'group "{group.name}", node "{node.name}": listens on {node.listen}, a wildcard address; '
                    'set "advertise" to the address that clients should use'
                )
    if config.cluster.secret is None:
        sizes: dict[str | None, int] = {group.name: len(group.nodes) for group in config.groups}
        sizes[None] = len(config.namesrvs)
        for one in config.nodes():
            if one.peer is not None and not is_loopback(one.peer.host) and sizes[one.group] > 1:
                yield (
                    f'node "{one.name}": peer {one.peer} is reachable from other machines; '
                    'set "secret" in [cluster] to a string that only the nodes know'
                )


_NAME_RULE = "must be at most 127 letters, digits, dots, dashes and underscores"


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address or "localhost". Host names are not resolved."""
    return host.startswith("127.") or host in ("::1", "localhost")


def _group_problems(group: GroupSection) -> Iterator[str]:
    where = f'group "{group.name}"'
    if not _NAME.fullmatch(group.name):
        yield f"{where}: name {_NAME_RULE}"
    if len(group.founders) not in GROUP_SIZES:
        yield (
            f"{where}: {len(group.founders)} nodes; a Raft group starts with 1, 3 or 5 (set join = true on nodes "
            "added later)"
        )
    ids = [node.name for node in group.nodes]
    for node in group.nodes:
        if not is_node_id(node.name):
            yield f'{where}: node name "{node.name}" must be n followed by a number, such as "n0"'
        if ids.count(node.name) > 1:
            yield f'{where}: two nodes are called "{node.name}"'
        for peer in node.dial:
            if peer not in ids:
                yield f'{where}, node "{node.name}": dial names "{peer}", which is not a node of this group'
    if not SEGMENT_BYTES_MIN <= group.segment_bytes <= SEGMENT_BYTES_MAX:
        yield f"{where}: segment_bytes {group.segment_bytes} is not between {SEGMENT_BYTES_MIN} and {SEGMENT_BYTES_MAX}"
    if group.segment_bytes % 4096:
        yield f"{where}: segment_bytes {group.segment_bytes} is not a multiple of 4096"
    if not 10 <= group.heartbeat_ms <= 60_000:
        yield f"{where}: heartbeat_ms {group.heartbeat_ms} is not between 10 and 60000"
    if group.election_timeout_ms_min > group.election_timeout_ms_max:
        yield (
            f"{where}: election_timeout_ms_min {group.election_timeout_ms_min} is above "
            f"election_timeout_ms_max {group.election_timeout_ms_max}"
        )
    if group.election_timeout_ms_min < HEARTBEATS_PER_ELECTION_TIMEOUT_MIN * group.heartbeat_ms:
        yield (
            f"{where}: election_timeout_ms_min {group.election_timeout_ms_min} is below "
            f"{HEARTBEATS_PER_ELECTION_TIMEOUT_MIN} x heartbeat_ms {group.heartbeat_ms}; "
            "one late heartbeat would trigger an election"
        )
    if group.election_timeout_ms_max > 600_000:
        yield f"{where}: election_timeout_ms_max {group.election_timeout_ms_max} is above 600000"
    for name in (
        "transaction_check_interval_ms",
        "transaction_timeout_ms",
        "transaction_check_max",
        "max_transactions",
        "max_popped",
        "max_popped_per_group",
    ):
        if getattr(group, name) < 1:
            yield f"{where}: {name} {getattr(group, name)} is not above 0"
    for name in (
        "client_messages_per_second",
        "client_bytes_per_second",
        "topic_messages_per_second",
        "topic_bytes_per_second",
        "connections_per_address",
    ):
        if getattr(group, name) < 0:
            yield f"{where}: {name} {getattr(group, name)} is below 0"
    if not 0 <= group.drain_s <= 3600:
        yield f"{where}: drain_s {group.drain_s:g} is not between 0 and 3600"
    try:
        parse_levels(group.delay_levels)
    except ValueError as error:
        yield f"{where}: delay_levels: {error}"
    yield from _retention_problems(group, where)


def _retention_problems(group: GroupSection, where: str) -> Iterator[str]:
    if not 0 < group.retention_hours <= 1_000_000:
        yield f"{where}: retention_hours {group.retention_hours:g} is not between 0 and 1000000"
    if not -1 <= group.delete_hour <= 23:
        yield f"{where}: delete_hour {group.delete_hour} must be between 0 and 23, or -1 for any time"
    if group.retention_bytes is not None and group.retention_bytes < 4 * group.segment_bytes:
        yield f"{where}: retention_bytes {group.retention_bytes} is below four segments of {group.segment_bytes}"
    early, forced, refuse = group.disk_watermarks
    if not 0 < early <= forced <= refuse <= 1:
        yield f"{where}: disk_watermarks must be ratios above 0 and up to 1, in ascending order"
    for name in ("scrub_bytes_per_second", "fetch_bytes_per_second"):
        value = getattr(group, name)
        if value < (0 if name.startswith("scrub") else 65_536):
            yield f"{where}: {name} {value} is too small"


def _duplicate_names(config: ClusterConfig) -> Iterator[str]:
    groups = [group.name for group in config.groups]
    for name in groups:
        if groups.count(name) > 1:
            yield f'two groups are called "{name}"'
    names = [node.name for node in config.nodes()]
    for name in names:
        if names.count(name) > 1:
            yield f'two nodes of the cluster are called "{name}"'
        if name in ("leader", "follower", "any", "logs", "bytecode"):
            yield f'"{name}" cannot be the name of a node'


def _duplicate_addresses(config: ClusterConfig) -> Iterator[str]:
    seen: dict[tuple[str, int], str] = {}
    for node in config.nodes():
        for what, address in (("listen", node.listen), ("peer", node.peer), ("metrics", node.metrics)):
            if address is None:
                continue
            label = f"{node.name} ({what})"
            other = seen.setdefault(address.pair, label)
            if other != label:
                yield f"{address} is used twice, by {other} and {label}"


# --- command-line overrides ---


def with_groups(config: ClusterConfig, count: int) -> ClusterConfig:
    """Return `config` with exactly `count` Raft groups, for `--groups`.

    Extra groups are copies of the first, named broker-b, broker-c, ..., with ports 100 apart. Raises ConfigError.
    """
    if not 1 <= count <= 26:
        raise ConfigError(f"--groups {count}: must be between 1 and 26")
    if count <= len(config.groups):
        return attrs.evolve(config, groups=config.groups[:count])
    first = config.groups[0]
    stem = first.name.removesuffix("-a")
    groups = list(config.groups)
    for number in range(len(groups), count):
        nodes = tuple(
            attrs.evolve(
                node,
                listen=_moved(node.listen, number * PORTS_PER_CLUSTER),
                peer=_moved(node.peer, number * PORTS_PER_CLUSTER),
                peer_listen=None if node.peer_listen is None else _moved(node.peer_listen, number * PORTS_PER_CLUSTER),
                advertise=None if node.advertise is None else _moved(node.advertise, number * PORTS_PER_CLUSTER),
                metrics=None if node.metrics is None else _moved(node.metrics, number * PORTS_PER_CLUSTER),
                dial={},
            )
            for node in first.nodes
        )
        groups.append(attrs.evolve(first, name=f"{stem}-{chr(ord('a') + number)}", nodes=nodes))
    config = attrs.evolve(config, groups=tuple(groups))
    check(config)
    return config


def _moved(address: Address, ports: int) -> Address:
    if address.port + ports > 65535:
        raise ConfigError(f"--groups: port {address.port} + {ports} is above 65535; add --port-base")
    return address.at(address.port + ports)


def with_small_segments(config: ClusterConfig, free_bytes: int) -> ClusterConfig:
    """Return `config` with log segments small enough for the cluster to fit on a RAM-backed file system.

    Each broker allocates two segments. The size is chosen so that the segments of all brokers take at most half of
    `free_bytes`, but it is never below `SEGMENT_BYTES_MIN`.
    """
    brokers = sum(len(group.present) for group in config.groups)
    fitting = free_bytes // (4 * brokers) // 4096 * 4096
    most = max(SEGMENT_BYTES_MIN, min(fitting, SMALL_SEGMENT_BYTES))
    groups = (attrs.evolve(group, segment_bytes=min(group.segment_bytes, most)) for group in config.groups)
    return attrs.evolve(config, groups=tuple(groups))


def with_port_base(config: ClusterConfig, base: int) -> ClusterConfig:
    """Return `config` with all ports moved into the range from `base` to `base + 99`. Raises ConfigError.

    Name server `i` listens on `base + i`, and node `k` of group `g` on `base + 10 + 10 * g + k`. Each node's port for
    Raft traffic is 5 higher. The `metrics` addresses are dropped, because the range has no room for them.
    """
    if not 1024 <= base <= 65535 - PORTS_PER_CLUSTER + 1:
        raise ConfigError(f"--port-base {base}: must be between 1024 and {65535 - PORTS_PER_CLUSTER + 1}")
    groups_max = (PORTS_PER_CLUSTER - _NAMESRV_PORTS) // _PORTS_PER_GROUP
    if len(config.groups) > groups_max or len(config.namesrvs) > _NAMESRV_PORTS // 2:
        raise ConfigError(f"--port-base: supports at most {_NAMESRV_PORTS // 2} name servers and {groups_max} groups")
    namesrvs = tuple(
        attrs.evolve(
            namesrv,
            listen=namesrv.listen.at(base + i),
            peer=None if namesrv.peer is None else namesrv.peer.at(base + _NAMESRV_PORTS // 2 + i),
            advertise=None,
        )
        for i, namesrv in enumerate(config.namesrvs)
    )
    groups = []
    for g, group in enumerate(config.groups):
        first = base + _NAMESRV_PORTS + _PORTS_PER_GROUP * g
        nodes = tuple(
            attrs.evolve(
                node,
                listen=node.listen.at(first + k),
                peer=node.peer.at(first + _PORTS_PER_GROUP // 2 + k),
                peer_listen=None,
                advertise=None,
                metrics=None,
                dial={},
            )
            for k, node in enumerate(group.nodes)
        )
        groups.append(attrs.evolve(group, nodes=nodes))
    config = attrs.evolve(config, namesrvs=namesrvs, groups=tuple(groups))
    check(config)
    return config


# --- JSON form, for the state files in a data directory ---


def to_plain(config: ClusterConfig) -> dict[str, Any]:
    """Convert a validated configuration to JSON-compatible values. `from_plain` is the inverse."""

    def plain(_: Any, __: Any, value: Any) -> Any:
        if isinstance(value, dict):  # `dial`
            return {key: str(address) for key, address in value.items()}
        return str(value) if isinstance(value, Address) else value

    document: dict[str, Any] = attrs.asdict(config, value_serializer=plain)
    return document


def from_plain(document: Mapping[str, Any]) -> ClusterConfig:
    """Rebuild a configuration from the output of `to_plain`, without validating it again.

    Validation needs the cattrs library, and importing that would add 0.15 s to the startup of every node.
    """

    def address(text: str | None) -> Address | None:
        return None if text is None else parse_address(text)

    def node(plain: Mapping[str, Any]) -> NodeSection:
        changed = {"listen": parse_address(plain["listen"]), "peer": parse_address(plain["peer"])}
        dial = {name: parse_address(text) for name, text in plain["dial"].items()}
        optional = {key: address(plain.get(key)) for key in ("advertise", "metrics", "peer_listen")}
        return NodeSection(**{**plain, **changed, **optional, "dial": dial})

    def group(plain: Mapping[str, Any]) -> GroupSection:
        shares = tuple(plain["disk_watermarks"])
        return GroupSection(**{**plain, "disk_watermarks": shares, "nodes": tuple(map(node, plain["nodes"]))})

    return ClusterConfig(
        cluster=ClusterSection(**document["cluster"]),
        namesrvs=tuple(
            NamesrvSection(
                name=n["name"],
                listen=parse_address(n["listen"]),
                advertise=address(n["advertise"]),
                peer=address(n["peer"]),
            )
            for n in document["namesrvs"]
        ),
        groups=tuple(map(group, document["groups"])),
        source=document["source"],
    )
