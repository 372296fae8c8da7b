"""Startup configuration of a name server, and the settings that an operator can change at run time."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import attrs
from attrs import field, frozen

from quorate.access.config import AccessConfig
from quorate.runtime.cluster_secrets import ClusterSecrets
from quorate.runtime.logs import Logger, get_logger
from quorate.runtime.tls_config import NodeTls

INTERVAL_MAX_MS = (1 << 31) - 1
"""The largest allowed interval between scans for expired brokers. RocketMQ has the same limit (a Java `int`)."""


@frozen
class NamesrvConfig:
    """Startup configuration of one name server."""

    listen: tuple[str, int]
    """Host and port that brokers and clients connect to. Port 0 picks a free port."""
    data_dir: str
    name: str = "ns0"
    peers: Mapping[str, tuple[str, int]] = field(factory=dict)
    """The replication address of every name server, including this one, keyed by name. With fewer than two entries,
    operator settings are not replicated."""
    secret: str | None = field(default=None, repr=False)
    """Password for replication between name servers. Required unless all addresses in `peers` are loopback."""
    cluster: str = "DefaultCluster"
    access: AccessConfig = field(factory=AccessConfig)
    tls: NodeTls | None = None
    secrets: ClusterSecrets = field(factory=ClusterSecrets)
    log: Logger = field(factory=lambda: get_logger("namesrv"))
    grpc: bool = True
    """Whether the port also serves the gRPC protocol."""
    metrics: tuple[str, int] | None = None
    """Address of the HTTP port for metrics and health checks, or None to disable it."""
    may_have_lost_data: bool = False
    """Whether an empty data directory may be the replacement of a lost one (see `empty_start`)."""
    grpc_namespaces: bool = True
    """Whether a gRPC client's namespace is part of the names of its topics and groups."""


def _boolean(text: str) -> bool:
    return text.strip().lower() == "true"


def _setting(default: Any, key: str, convert: Callable[[str], Any], *, fixed: bool = False) -> Any:
    return field(default=default, metadata={"key": key, "convert": convert, "fixed": fixed})


@frozen
class Settings:
    """The RocketMQ name server settings that Quorate supports (GET_NAMESRV_CONFIG and UPDATE_NAMESRV_CONFIG)."""

    scan_interval_ms: int = _setting(5_000, "scanNotActiveBrokerInterval", int)
    order_message_enable: bool = _setting(False, "orderMessageEnable", _boolean)
    """Whether a route response includes the topic's `orderTopicConf`, RocketMQ's fixed queue layout for ordering."""
    return_order_topic_config_to_broker: bool = _setting(True, "returnOrderTopicConfigToBroker", _boolean)
    enable_all_topic_list: bool = _setting(True, "enableAllTopicList", _boolean)
    enable_topic_list: bool = _setting(True, "enableTopicList", _boolean)
    delete_topic_with_broker_registration: bool = _setting(False, "deleteTopicWithBrokerRegistration", _boolean)
    config_blacklist: str = _setting("configBlackList;configStorePath;kvConfigPath", "configBlackList", str, fixed=True)
    config_store_path: str = _setting("", "configStorePath", str, fixed=True)
    kv_config_path: str = _setting("", "kvConfigPath", str, fixed=True)
    listen_port: int = _setting(9876, "listenPort", int, fixed=True)

    def properties(self) -> dict[str, str]:
        """Return all settings as strings, keyed by their RocketMQ names."""
        return {attribute.metadata["key"]: _text(getattr(self, attribute.name)) for attribute in attrs.fields(Settings)}

    def blocked(self, properties: Mapping[str, str]) -> list[str]:
        """Return the names in `properties` that `configBlackList` protects from remote changes, sorted."""
        listed = {name.strip() for name in self.config_blacklist.split(";") if name.strip()}
        return sorted(listed & set(properties))

    def updated(self, properties: Mapping[str, str]) -> Settings:
        """Return a copy with `properties` applied, ignoring unknown names. Raises ValueError for an invalid value."""
        changes: dict[str, Any] = {}
        for attribute in attrs.fields(Settings):
            text = properties.get(attribute.metadata["key"])
            if text is None or attribute.metadata["fixed"]:
                continue
            try:
                changes[attribute.name] = attribute.metadata["convert"](text)
            except ValueError as error:
                raise ValueError(f"{attribute.metadata['key']}={text!r} is not a number") from error
        if not 0 < changes.get("scan_interval_ms", 1) <= INTERVAL_MAX_MS:
            raise ValueError(f"scanNotActiveBrokerInterval must be above 0, and at most {INTERVAL_MAX_MS}")
        return attrs.evolve(self, **changes)


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
