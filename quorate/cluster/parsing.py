"""Reads a configuration from a cluster.toml or from JSON, following the types that `sections` declares.

An unknown key or a wrong type in the file raises a one-sentence `ConfigError`.
"""

from __future__ import annotations

import difflib
import tomllib
from collections.abc import Mapping
from importlib import resources
from types import NoneType
from typing import Any, Final, Literal, get_args, get_origin

import attrs

from quorate.cluster.environment import apply_variables, overriding_variables
from quorate.cluster.sections import (
    AccessSection,
    Address,
    ClusterConfig,
    ClusterSection,
    ConfigError,
    GroupSection,
    NamesrvSection,
    NodeSection,
    TlsSection,
    parse_address,
)
from quorate.cluster.validation import check

_TOML_KEYS: Final = {"namesrvs": "namesrv", "groups": "group", "nodes": "node"}
"""Maps attribute names to TOML keys where they differ: `groups` is written as [[group]]."""
HEADINGS: Final[Mapping[type, str]] = {
    ClusterSection: "[cluster]",
    TlsSection: "[tls]",
    AccessSection: "[access]",
    NamesrvSection: "[[namesrv]]",
    GroupSection: "[[group]]",
    NodeSection: "[[group.node]]",
}
_SCALARS: Final[Mapping[type, tuple[tuple[type, ...], str]]] = {
    str: ((str,), "a quoted string"),
    int: ((int,), "a whole number"),
    float: ((int, float), "a number"),
    bool: ((bool,), "true or false"),
    Address: ((str,), 'an address such as "127.0.0.1:9876"'),
}
"""For the type of a setting, the types that its value may have in the file, and their description."""
_LATER_KEYS: Final = frozenset(
    {
        *("secret_file", "secret_env", "alternate_secret", "alternate_secret_file", "alternate_secret_env", "insecure"),
        *("grpc", "grpc_namespaces", "tls", "plaintext_health", "access", "address", "drain_s", "dedup_keys"),
        "delete_when_full",
    }
)
"""The keys that `to_plain` omits while they have their defaults, because an earlier release could not read them."""


def default_text() -> str:
    """Return the text of the default cluster.toml, from the installed package or the root of a source checkout."""
    packaged = resources.files("quorate.cluster").joinpath("default.toml")
    if packaged.is_file():
        return packaged.read_text(encoding="utf-8")
    return resources.files("quorate").joinpath("../cluster.toml").read_text(encoding="utf-8")


def parse(text: str, source: str, environment: Mapping[str, str] | None = None) -> ClusterConfig:
    """Parse and validate the text of a cluster.toml. `source` names the file in errors. Raises ConfigError.

    The `QUORATE__TABLE__KEY` variables of `environment` override the text's settings.
    """
    try:
        document = tomllib.loads(text)
    except ValueError as error:  # also for an integer of thousands of digits
        raise ConfigError(f"{source}: not valid TOML: {_lower_first(str(error))}") from None
    variables = overriding_variables(environment or {})
    if variables:
        apply_variables(document, variables)
    try:
        config = _structure(document, source)
        check(config)
    except ConfigError as error:
        if not variables:
            raise
        raise ConfigError(f"{error} (the environment sets {', '.join(variables)})") from None
    return config


def _lower_first(text: str) -> str:
    return text[:1].lower() + text[1:]


def _structure(document: Mapping[str, Any], source: str) -> ClusterConfig:
    try:
        config: ClusterConfig = _table(ClusterConfig, document, (), _TOML_KEYS)
    except ValueError as error:
        raise ConfigError(f"{source}: {error}") from None
    return attrs.evolve(config, source=source)


def group_from(settings: Mapping[str, Any], source: str) -> GroupSection:
    """Build a `GroupSection` from the settings of one [[group]] table, checking their types. Raises ConfigError."""
    return _structure({"namesrv": [], "group": [dict(settings)]}, source).groups[0]


def to_plain(config: ClusterConfig) -> dict[str, Any]:
    """Convert a configuration to JSON-compatible values. `from_plain` is the inverse."""

    def is_kept(field: attrs.Attribute[Any], value: Any) -> bool:
        return field.name not in _LATER_KEYS or value != field.default

    def plain(_: Any, __: Any, value: Any) -> Any:
        if isinstance(value, dict):  # `dial`
            return {key: str(address) for key, address in value.items()}
        return str(value) if isinstance(value, Address) else value

    return attrs.asdict(config, filter=is_kept, value_serializer=plain)


def from_plain(document: Mapping[str, Any]) -> ClusterConfig:
    """Rebuild a configuration from the output of `to_plain`, checking only its types. Raises ValueError."""
    tables = {key: value for key, value in document.items() if key != "source"}
    config: ClusterConfig = _table(ClusterConfig, tables, (), {})
    return attrs.evolve(config, source=document["source"])


def _fields(kind: type, keys: Mapping[str, str]) -> dict[str, attrs.Attribute[Any]]:
    fields = attrs.fields(attrs.resolve_types(kind))
    return {keys.get(field.name, field.name): field for field in fields if field.name != "source"}


def _table(kind: type, table: Any, where: tuple[str, ...], keys: Mapping[str, str]) -> Any:
    """Build an instance of `kind` from a table. Raises ValueError.

    `where` names the table's place in the file, such as ('group "broker-a"', 'node "n1"'). `keys` maps attribute names
    to keys where they differ.
    """
    if not isinstance(table, dict):
        raise _mistake(where, f"{_show(table)} is not a table of settings")
    fields = _fields(kind, keys)
    if unknown := table.keys() - fields.keys():  # first, because a misspelt key is also missing
        raise _mistake(where, _unknown_key(min(unknown), list(fields)))
    values = {}
    for key, field in fields.items():
        if key not in table:
            if field.default is attrs.NOTHING:
                raise _mistake(where, f'"{key}" is missing')
        elif not field.repr and not isinstance(table[key], str | None):  # the error must not repeat a secret
            raise _mistake((*where, key), "the value is not a quoted string")
        else:
            values[field.name] = _value(field.type, table[key], (*where, key), keys)
    return kind(**values)


def _value(kind: Any, value: Any, where: tuple[str, ...], keys: Mapping[str, str]) -> Any:
    """Convert a value to the type `kind`. Raises ValueError."""
    origin: object = get_origin(kind)
    parts = get_args(kind)
    if kind in _SCALARS:
        return _scalar(kind, value, where)
    if NoneType in parts:
        return None if value is None else _value(parts[0], value, where, keys)
    if origin is Literal:
        if not any(value == each and type(value) is type(each) for each in parts):  # 1 equals True
            raise _mistake(where, f"{_show(value)} is not one of {', '.join(map(_show, parts))}")
        return value
    if origin is Mapping:
        if not isinstance(value, dict):
            raise _mistake(where, f"{_show(value)} is not a table")
        return {key: _value(parts[1], item, (*where, key), keys) for key, item in value.items()}
    if origin is tuple and parts[0] in HEADINGS:
        if not isinstance(value, list | tuple):
            raise _mistake(where[:-1], f"write {HEADINGS[parts[0]]}, once for each")
        places = ((*where[:-1], f"{where[-1]} {_label(table, number)}") for number, table in enumerate(value, 1))
        return tuple(_table(parts[0], table, place, keys) for table, place in zip(value, places, strict=True))
    if origin is tuple:
        if not isinstance(value, list | tuple) or len(value) != len(parts):
            raise _mistake(where, f"{_show(value)} does not have {len(parts)} values, in square brackets")
        return tuple(_scalar(part, item, where) for part, item in zip(parts, value, strict=True))
    return _table(kind, value, where, keys)


def _scalar(kind: type, value: Any, where: tuple[str, ...]) -> Any:
    accepted, description = _SCALARS[kind]
    if type(value) not in accepted:
        raise _mistake(where, f"{_show(value)} is not {description}")
    try:
        return parse_address(value) if kind is Address else kind(value)
    except (ValueError, OverflowError) as error:
        raise _mistake(where, str(error)) from None


def _mistake(where: tuple[str, ...], message: str) -> ValueError:
    return ValueError(f"{', '.join(where)}: {message}" if where else message)


def _label(table: Any, number: int) -> str:
    """Identify one of several tables by its name, or else by its number."""
    name = table.get("name") if isinstance(table, dict) else None
    return f'"{name}"' if isinstance(name, str) else f"number {number}"


def _show(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, str):
        return f'"{value}"'
    if isinstance(value, dict | list):
        return "a table" if isinstance(value, dict) else "a list"
    return str(value)


def _unknown_key(key: str, known: list[str]) -> str:
    for section, heading in HEADINGS.items():
        if key in _fields(section, _TOML_KEYS):
            return f'unknown key "{key}" here; it belongs in {heading}'
    near = difflib.get_close_matches(key, known, n=1, cutoff=0.5)
    return f'unknown key "{key}"; ' + (f'did you mean "{near[0]}"?' if near else f"valid keys are {', '.join(known)}")
