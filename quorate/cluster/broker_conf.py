"""Translates the settings of an Apache RocketMQ broker (`broker.conf`) into the text of a cluster.toml."""

from __future__ import annotations

import difflib
import json
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, Literal

from attrs import frozen

from quorate.cluster.config import (
    GROUP_SIZES,
    Address,
    ConfigError,
    GroupSection,
    is_loopback,
    is_node_id,
    parse,
    parse_address,
)
from quorate.runtime.group_settings import RuntimeSettings
from quorate.runtime.settings import by_property

SECRET_FILE: Final = "cluster.secret"
_PORT_STEP: Final = 10
"""The distance between the ports of two members on one host."""
_PEER_PORT_ABOVE: Final = 4
_NAMESRV_PEER_PORT_ABOVE: Final = 1


@frozen
class Outcome:
    """What became of one key of broker.conf. `detail` names the new setting, or gives the reason why there is none."""

    key: str
    status: Literal["mapped", "manual", "dropped"]
    """The status is "manual" if Quorate has the feature, but the operator must set it up."""
    detail: str


@frozen
class Translation:
    """The text of a valid cluster.toml, the outcome of each key, and what the operator must do before using it."""

    text: str
    outcomes: list[Outcome]
    notes: list[str]


def _number(text: str) -> int:
    if not re.fullmatch(r"[+-]?[0-9]{1,19}", text):
        raise ValueError("a whole number")
    return int(text)


def _uncommented(text: str) -> str:
    if re.search(r"\s#", text):
        raise ValueError("a value without a comment")
    return text


def _choice(values: Mapping[str, Any]) -> Callable[[str], Any]:
    def convert(text: str) -> Any:
        for name, value in values.items():
            if text.lower() == name.lower():
                return value
        raise ValueError(" or ".join(values))

    return convert


def _watermarks(text: str) -> list[float]:
    share = min(max(_number(text), 10), 95) / 100  # Apache clamps the percentage in the same way
    return [share, *(max(share, default) for default in GroupSection().disk_watermarks[1:])]


_boolean: Final = _choice({"true": True, "false": False})
_BY_TYPE: Final[Mapping[type, Callable[[str], Any]]] = {bool: _boolean, int: _number, float: _number, str: _uncommented}
_GROUP_KEYS: Final[Mapping[str, tuple[str, Callable[[str], Any]]]] = {
    **{
        key: (field.name, _BY_TYPE[type(field.default)])
        for key, field in by_property(GroupSection).items()
        # A broker.conf has neither DLedger's timeouts nor Quorate's quotas.
        if type(field.default) in _BY_TYPE and not key.endswith(("IntervalMs", "PerSecond"))
    },
    "flushDiskType": ("flush", _choice({"ASYNC_FLUSH": "async", "SYNC_FLUSH": "sync"})),
    "cleanFileForciblyEnable": ("delete_when_full", _boolean),
    "mapedFileSizeCommitLog": ("segment_bytes", _number),
    "deleteWhen": ("delete_hour", lambda text: _number(text.split(";")[0].strip())),
    "diskMaxUsedSpaceRatio": ("disk_watermarks", _watermarks),
}
"""Maps a key of broker.conf to its key in a [[group]] table, and to the function that converts its value."""
_LAYOUT_KEYS: Final = (
    *("brokerClusterName", "namesrvAddr", "listenPort", "brokerIP1"),
    *("enableDLegerCommitLog", "dLegerPeers", "dLegerSelfId", "preferredLeaderId"),
)
_OTHER_KEYS: Final[tuple[tuple[str, Literal["manual", "dropped"], str], ...]] = (
    (
        "|".join(by_property(RuntimeSettings)),
        "manual",
        "set it on the running cluster with `mqadmin updateBrokerConfig`",
    ),
    (
        "aclEnable|.*[aA]uthenticat.*|.*[aA]uthoriz.*|authConfigPath|migrateAuthFromV1Enabled",
        "manual",
        "add an [access] table, and load the users with `quorate acl import`",
    ),
    (r"tls.*|useTLS", "manual", "add a [tls] table"),
    ("metrics.*", "manual", "set `metrics` for each node"),
    ("storePath.*", "manual", "set `data` to a new directory, and copy the messages with `quorate import store`"),
    ("bindAddress", "manual", "set `listen` and `advertise` for each node"),
    ("brokerId|brokerRole", "dropped", "Raft elects the leader, and every send waits for a majority"),
    (
        "brokerIP2|ha[A-Z].*|dLeger.*|.*[cC]ontroller.*|.*Replicas|.*Slave.*|slave.*|allAckInSyncStateSet",
        "dropped",
        "Raft replicates the log between the nodes' `peer` addresses",
    ),
    ("defaultTopicQueueNums", "dropped", "a topic that a send creates gets at most 8 queues"),
    ("timer.*|recallMessageEnable", "dropped", "timer messages and their recall are always on, for up to 40 days"),
    (
        "messageIndex.*|max(HashSlot|Index)Num|mapp?edFileSize.*",
        "dropped",
        "the indexes are always on, and their files need no sizes",
    ),
    (
        ".*Thread.*|.*QueueCapacity|waitTimeMills.*|server(Socket|Pooled|Channel).*|useEpoll.*|useReentrantLock.*",
        "dropped",
        "it tunes Apache's threads and sockets, and a Quorate broker has one event loop",
    ),
    (
        "flush.*|commit(Interval|CommitLog).*|syncFlushTimeout|transientStorePool.*|osPageCache.*",
        "dropped",
        "`flush` alone decides when the log is synced",
    ),
    (
        "(destroy|redelete|delete|clean).*|diskSpace.*",
        "dropped",
        "`retention_hours`, `delete_hour` and `disk_watermarks` control retention",
    ),
)
"""(pattern of keys, status, reason) for the keys that have no counterpart in cluster.toml. The first match counts."""


def translate(properties: Mapping[str, str], source: str) -> Translation:
    """Translate the keys and values of a broker.conf. `source` names the file in errors.

    Raises ConfigError if a value is malformed, or if no key is one of a broker.
    """
    return _Translator({key: value.strip() for key, value in properties.items()}, source).run()


class _Translator:
    def __init__(self, properties: Mapping[str, str], source: str) -> None:
        self._properties = properties
        self._source = source
        self._outcomes: dict[str, Outcome] = {}
        self._notes: list[str] = []
        self._cluster: dict[str, Any] = {}
        self._group: dict[str, Any] = {"name": "broker-a"}
        self._namesrvs: list[dict[str, Any]] = []
        self._nodes: list[dict[str, Any]] = []

    def run(self) -> Translation:
        if self._properties.keys().isdisjoint((*_GROUP_KEYS, *_LAYOUT_KEYS, "brokerId", "storePathRootDir")):
            raise ConfigError(f"{self._source} has none of a broker's keys, such as brokerName; give a broker.conf")
        self._place_namesrvs()
        self._place_nodes()
        peers = [parse_address(each["peer"]) for each in (*self._namesrvs, *self._nodes) if "peer" in each]
        if not all(is_loopback(peer.host) for peer in peers):
            self._cluster["secret_file"] = SECRET_FILE
            self._notes.append(
                f"Create the nodes' shared secret next to cluster.toml, and copy it to every host: "
                f"(umask 077; openssl rand -hex 32 > {SECRET_FILE})"
            )
        parse(self._text(), f"{self._source}: its addresses do not form a valid cluster")
        self._try("brokerClusterName", self._cluster, "name", _uncommented)
        for key, (name, convert) in _GROUP_KEYS.items():
            self._try(key, self._group, name, convert)
        if ";" in self._properties.get("deleteWhen", "").rstrip(";"):
            self._notes.append("deleteWhen lists several hours, and delete_hour has only the first; -1 means any hour.")
        outcomes = [self._outcomes.get(key) or self._unmapped(key) for key in self._properties]
        return Translation(self._text(), outcomes, self._notes)

    def _value(self, key: str, convert: Callable[[str], Any], default: Any = None) -> Any:
        text = self._properties.get(key)
        if not text:
            return default
        try:
            return convert(text)
        except ValueError as error:
            hint = "; a comment needs a line of its own" if "#" in text else ""
            raise ConfigError(f"{self._source}: {key} must be {error}, not {text[:80]!r}{hint}") from None

    def _mapped(self, key: str, detail: str) -> None:
        if self._properties.get(key):
            self._outcomes[key] = Outcome(key, "mapped", detail)

    def _try(self, key: str, table: dict[str, Any], name: str, convert: Callable[[str], Any]) -> None:
        """Copy a key's value to the setting `name` of `table`, unless cluster.toml does not allow that value."""
        value = self._value(key, convert)
        if value is None:
            return
        before = dict(table)
        table[name] = value
        try:
            parse(self._text(), "the default applies")
        except ConfigError as error:
            table.clear()
            table.update(before)
            self._outcomes[key] = Outcome(key, "dropped", str(error))
        else:
            self._mapped(key, f"{'[cluster]' if table is self._cluster else '[[group]]'} {name} = {_toml(value)}")

    def _unmapped(self, key: str) -> Outcome:
        if not self._properties[key]:
            return Outcome(key, "dropped", "it has no value")
        if len(key) <= 100:
            if key in _LAYOUT_KEYS:
                return Outcome(key, "dropped", "it applies only to a DLedger group of 1, 3 or 5 members")
            if near := difflib.get_close_matches(key, [*_GROUP_KEYS, *_LAYOUT_KEYS], n=1, cutoff=0.9):
                return Outcome(key, "dropped", f"Quorate has no such setting; did you mean {near[0]}?")
            for pattern, status, reason in _OTHER_KEYS:
                if re.fullmatch(pattern, key):
                    return Outcome(key, status, reason)
        return Outcome(key, "dropped", "Quorate has no such setting")

    def _place_namesrvs(self) -> None:
        addresses = self._value("namesrvAddr", _addresses, [Address("127.0.0.1", 9876)])
        self._mapped("namesrvAddr", "[[namesrv]] listen")
        for number, address in enumerate(addresses):
            self._namesrvs.append({"name": f"ns{number}", "listen": str(address)})
            if len(addresses) > 1:
                above = _NAMESRV_PEER_PORT_ABOVE
                while address.at(address.port + above) in addresses:
                    above += len(addresses)
                self._namesrvs[-1]["peer"] = str(address.at(address.port + above))

    def _place_nodes(self) -> None:
        port = self._value("listenPort", _port, 10911)
        host = self._value("brokerIP1", _host)
        self._mapped("listenPort", "[[group.node]] listen")
        is_dledger = self._value("enableDLegerCommitLog", _boolean, False)
        self._mapped("enableDLegerCommitLog", "[[group]], which always uses Raft")
        peers = self._value("dLegerPeers", _peers) if is_dledger else None
        if peers is not None and len(peers) in GROUP_SIZES:
            self._place_dledger_nodes(peers, port, host)
            return
        if peers is not None:
            self._outcomes["dLegerPeers"] = Outcome(
                "dLegerPeers", "dropped", "a Raft group starts with 1, 3 or 5 nodes"
            )
        self._mapped("brokerIP1", "[[group.node]] listen or advertise")
        for number in range(3):
            address = Address(host or "127.0.0.1", port + number * _PORT_STEP)
            peer = Address("127.0.0.1", address.port + _PEER_PORT_ABOVE)
            self._nodes.append({"name": f"n{number}", **_reached_at(address), "peer": str(peer)})
        self._notes.append(
            f"All three nodes are on {host or '127.0.0.1'}. To survive the loss of a host, give each node its own."
        )

    def _place_dledger_nodes(self, peers: Mapping[str, Address], port: int, host: str | None) -> None:
        own = self._properties.get("dLegerSelfId")
        own = own if own in peers else next(iter(peers))
        keeps_names = all(map(is_node_id, peers))
        for number, (name, peer) in enumerate(peers.items()):
            neighbours = sorted((each for each in peers if peers[each].host == peer.host), key=lambda each: each != own)
            listen = peer.at(port + neighbours.index(name) * _PORT_STEP)
            node: dict[str, Any] = {"name": name if keeps_names else f"n{number}", "listen": str(listen)}
            node["peer"] = str(peer)
            if name == own and host is not None:
                node.update(_reached_at(Address(host, listen.port)))
            if name == self._properties.get("preferredLeaderId"):
                node["priority"] = 1
                self._mapped("preferredLeaderId", "[[group.node]] priority = 1")
            self._nodes.append(node)
        self._mapped("dLegerPeers", "[[group.node]] name and peer")
        self._mapped("dLegerSelfId", "the [[group.node]] that gets listenPort and brokerIP1")
        self._mapped("brokerIP1", "[[group.node]] listen or advertise")
        if len(peers) > 1:
            self._notes.append(f"The file has the client address of {own} only. Check `listen` of the other nodes.")

    def _text(self) -> str:
        tables = [
            ("[cluster]", self._cluster),
            *(("[[namesrv]]", namesrv) for namesrv in self._namesrvs),
            ("[[group]]", self._group),
            *(("[[group.node]]", node) for node in self._nodes),
        ]
        return "\n".join(
            heading + "\n" + "".join(f"{name} = {_toml(value)}\n" for name, value in table.items())
            for heading, table in tables
        )


def _reached_at(address: Address) -> dict[str, str]:
    """Return a node's client addresses. As in Apache, brokerIP1 is only advertised, because it may be a NAT address."""
    if is_loopback(address.host):
        return {"listen": str(address)}
    return {"listen": str(Address("::" if ":" in address.host else "0.0.0.0", address.port)), "advertise": str(address)}


def _toml(value: Any) -> str:
    """Format a string, number, boolean or list of numbers for TOML, whose syntax for these is that of JSON."""
    return json.dumps(value)


def _port(text: str) -> int:
    if not 1 <= _number(text) <= 65_535:
        raise ValueError("a port from 1 to 65535")
    return int(text)


def _host(text: str) -> str:
    try:
        return parse_address(f"{text}:1").host
    except ValueError:
        raise ValueError("an IP address or a host name") from None


def _addresses(text: str) -> list[Address]:
    try:
        return list(dict.fromkeys(parse_address(part) for part in text.strip("; ").split(";")))
    except ValueError:
        raise ValueError("a list such as host1:9876;host2:9876") from None


def _peers(text: str) -> dict[str, Address]:
    try:
        parts = (part.strip().partition("-") for part in text.strip("; ").split(";"))
        return {name: parse_address(address) for name, _, address in parts}
    except ValueError:
        raise ValueError("a list such as n0-host1:40911;n1-host2:40911;n2-host3:40911") from None
