"""The interface to cluster.toml, the configuration file that all nodes of a cluster share.

The settings are defined in `sections`, read by `parsing`, checked by `validation` and adjusted by `overrides`.

The parsing library, cattrs, is slow to import. Nodes started by `quorate up` avoid it by receiving an already validated
configuration as JSON (see `to_plain`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs

from quorate.cluster.overrides import with_absolute_paths, with_groups, with_port_base, with_small_segments
from quorate.cluster.parsing import default_text, group_from, parse
from quorate.cluster.sections import (
    ASYNC_FLUSH_MS,
    DEFAULT_NAME,
    GROUP_SIZES,
    HEARTBEATS_PER_ELECTION_TIMEOUT_MIN,
    PORTS_PER_CLUSTER,
    SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN,
    SMALL_SEGMENT_BYTES,
    VIP_PORT_BELOW,
    AccessSection,
    Address,
    ClusterConfig,
    ClusterSection,
    ConfigError,
    GroupSection,
    NamesrvSection,
    Node,
    NodeSection,
    TlsSection,
    is_loopback,
    is_node_id,
    parse_address,
    path_for,
    promise_of,
    short_name,
)
from quorate.cluster.validation import check

__all__ = [
    "ASYNC_FLUSH_MS",
    "DEFAULT_NAME",
    "GROUP_SIZES",
    "HEARTBEATS_PER_ELECTION_TIMEOUT_MIN",
    "PORTS_PER_CLUSTER",
    "SEGMENT_BYTES_MAX",
    "SEGMENT_BYTES_MIN",
    "SMALL_SEGMENT_BYTES",
    "VIP_PORT_BELOW",
    "AccessSection",
    "Address",
    "ClusterConfig",
    "ClusterSection",
    "ConfigError",
    "GroupSection",
    "NamesrvSection",
    "Node",
    "NodeSection",
    "TlsSection",
    "check",
    "default_text",
    "from_plain",
    "group_from",
    "is_loopback",
    "is_node_id",
    "parse",
    "parse_address",
    "path_for",
    "promise_of",
    "short_name",
    "to_plain",
    "with_absolute_paths",
    "with_groups",
    "with_port_base",
    "with_small_segments",
]


def to_plain(config: ClusterConfig) -> dict[str, Any]:
    """Convert a validated configuration to JSON-compatible values. `from_plain` is the inverse."""

    def plain(_: Any, __: Any, value: Any) -> Any:
        if isinstance(value, dict):  # `dial`
            return {key: str(address) for key, address in value.items()}
        return str(value) if isinstance(value, Address) else value

    document: dict[str, Any] = attrs.asdict(config, value_serializer=plain)
    # Newer settings are left out unless they were changed, so that earlier releases can still read the result.
    defaults = attrs.asdict(ClusterSection())
    document["cluster"] = {
        key: value
        for key, value in document["cluster"].items()
        if value != defaults[key] or key in ("name", "data", "secret")
    }
    for group in document["groups"]:
        if group["drain_s"] is None:
            del group["drain_s"]
    if config.tls is not None and not config.tls.plaintext_health:
        del document["tls"]["plaintext_health"]
    for group in document["groups"]:
        if group["address"] is None:  # earlier releases do not know this key either
            del group["address"]
    return {key: value for key, value in document.items() if value is not None}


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
        changed = {"address": address(plain.get("address")), "nodes": tuple(map(node, plain["nodes"]))}
        return GroupSection(**{**plain, **changed, "disk_watermarks": shares})

    return ClusterConfig(
        cluster=ClusterSection(**document["cluster"]),
        namesrvs=tuple(
            NamesrvSection(
                name=n["name"],
                listen=parse_address(n["listen"]),
                advertise=address(n["advertise"]),
                peer=address(n["peer"]),
                metrics=address(n.get("metrics")),
            )
            for n in document["namesrvs"]
        ),
        groups=tuple(map(group, document["groups"])),
        source=document["source"],
        tls=TlsSection(**document["tls"]) if "tls" in document else None,
        access=AccessSection(**document["access"]) if "access" in document else None,
    )
