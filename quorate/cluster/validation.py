"""Checks the ranges of the settings in a cluster.toml, and the constraints between them."""

from __future__ import annotations

import re
from collections.abc import Iterator

from quorate.cluster.sections import (
    ALL_ADDRESSES,
    GROUP_SIZES,
    HEARTBEATS_PER_ELECTION_TIMEOUT_MIN,
    SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN,
    ClusterConfig,
    ConfigError,
    GroupSection,
    is_loopback,
    is_node_id,
)
from quorate.runtime.delay_levels import parse_levels

_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,126}")
_NAME_RULE = "must be at most 127 letters, digits, dots, dashes and underscores"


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
    elif not config.present_groups and all(group.nodes for group in config.groups):
        yield "every node has removed = true; a cluster needs at least one Raft group"
    for namesrv in config.namesrvs:
        if not _NAME.fullmatch(namesrv.name):
            yield f'namesrv: name "{namesrv.name}" {_NAME_RULE}'
        if len(config.namesrvs) > 1 and namesrv.peer is None:
            yield f'namesrv "{namesrv.name}": "peer" is missing; name servers need it to replicate their settings'
    for group in config.groups:
        yield from _group_problems(group)
    yield from _duplicate_names(config)
    yield from _duplicate_addresses(config)
    yield from _group_address_problems(config)
    for group in config.groups:
        for node in group.nodes:
            if node.listen.host in ALL_ADDRESSES and node.advertise is None:
                yield (
                    f'group "{group.name}", node "{node.name}": listens on {node.listen}, a wildcard address; '
                    'set "advertise" to the address that clients should use'
                )
    yield from _secret_problems(config)
    yield from _tls_problems(config)
    yield from _access_problems(config)


def _secret_problems(config: ClusterConfig) -> Iterator[str]:
    for name in ("secret", "alternate_secret"):
        given = [key for key in (name, f"{name}_file", f"{name}_env") if getattr(config.cluster, key) is not None]
        if len(given) > 1:
            yield f"cluster: {' and '.join(given)} are set; keep only one of them"
        for key in given:
            if key != "secret" and not getattr(config.cluster, key):  # released versions accept an empty `secret`
                yield f"cluster: {key} is empty; set it or remove it"
    if not config.cluster.has_secret:
        sizes: dict[str | None, int] = {group.name: len(group.nodes) for group in config.groups}
        sizes[None] = len(config.namesrvs)
        for one in config.nodes():
            if one.peer is not None and not is_loopback(one.peer.host) and sizes[one.group] > 1:
                yield (
                    f'node "{one.name}": peer {one.peer} is reachable from other machines; '
                    'set "secret" in [cluster] to a string that only the nodes know'
                )


def _tls_problems(config: ClusterConfig) -> Iterator[str]:
    tls = config.tls
    if tls is None:
        return
    for key in ("ca", "cert", "key"):
        if not getattr(tls, key).strip():
            yield f"tls: {key} is empty; set it to the path of a PEM file"
    if {tls.mode, tls.node_mode} == {"disabled", "enforcing"}:
        yield (
            f'tls: mode "{tls.mode}" and between_nodes "{tls.node_mode}" conflict, because nodes also connect to the '
            'client ports of other nodes; set one of them to "permissive"'
        )


def _access_problems(config: ClusterConfig) -> Iterator[str]:
    if config.access is None or config.access.mode == "off":
        return
    cluster = config.cluster
    if not (cluster.secret or cluster.secret_file or cluster.secret_env):
        yield "access: nodes must authenticate each other; set secret, secret_file or secret_env in [cluster]"
    if not config.access.admin_file:
        yield (
            'access: "admin_file" is missing; set it to a TOML file with mode 0600 that contains the access_key and '
            "secret_key of the first administrator"
        )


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
    # Growing a larger hash table would pause the node for about an election timeout.
    if not 1_000 <= group.dedup_keys <= 16_000_000:
        yield f"{where}: dedup_keys {group.dedup_keys} is not between 1000 and 16000000"
    if group.drain_s is not None and not 0 <= group.drain_s <= 3600:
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


def _group_address_problems(config: ClusterConfig) -> Iterator[str]:
    owners = {
        address.pair: f"node {node.name}"
        for node in config.nodes()
        for address in (node.listen, config.client_address(node), node.peer, node.metrics)
        if address is not None
    }
    for group in config.groups:
        if group.address is None:
            continue
        where = f'group "{group.name}": address {group.address}'
        if group.address.host in ALL_ADDRESSES:
            yield f"{where} is a wildcard address; set it to the address at which clients reach the load balancer"
        if group.address.pair in owners:
            yield f"{where} belongs to {owners[group.address.pair]}; give the group's load balancer its own address"
        owners[group.address.pair] = f'group "{group.name}"'
