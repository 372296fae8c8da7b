"""Parses the text of a cluster.toml. An unknown key or a wrong type raises a one-sentence `ConfigError`."""

from __future__ import annotations

import difflib
import tomllib
from collections.abc import Iterator, Mapping
from importlib import resources
from typing import Any, Literal, get_args, get_origin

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
    except tomllib.TOMLDecodeError as error:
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


_TOML_KEYS = {"namesrvs": "namesrv", "groups": "group", "nodes": "node"}
"""Maps attribute names to TOML keys where they differ: `groups` is written as [[group]]."""

_SECTIONS: dict[str, type] = {
    "": ClusterConfig,
    "cluster": ClusterSection,
    "tls": TlsSection,
    "access": AccessSection,
    "namesrv": NamesrvSection,
    "group": GroupSection,
    "group.node": NodeSection,
}
_SINGLE = ("cluster", "tls", "access")
"""The tables that occur at most once."""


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
    converter.register_structure_hook_func(_is_choice, _choice)
    for kind in _SECTIONS.values():
        attrs.resolve_types(kind)
    section(ClusterSection, secret=override(struct_hook=_secret), alternate_secret=override(struct_hook=_secret))
    section(TlsSection)
    section(AccessSection)
    section(NamesrvSection)
    section(NodeSection)
    section(GroupSection, flush=override(struct_hook=flush), disk_watermarks=override(struct_hook=watermarks))
    section(ClusterConfig, source=override(omit=True))
    return converter


def _is_choice(kind: Any) -> bool:
    origin: object = get_origin(kind)
    return origin is Literal


def _choice(value: Any, kind: Any) -> Any:
    """Check that `value` is one of the strings that the Literal type `kind` allows."""
    if value not in get_args(kind):
        raise ValueError(f"{_show(value)} is not one of {', '.join(map(_show, get_args(kind)))}")
    return value


def _secret(value: Any, _: Any) -> str:
    """Check that a secret is a string, without repeating the value in the error."""
    if not isinstance(value, str):
        raise ValueError("the value is not a quoted string")
    return value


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
            return f'unknown key "{key}" here; it belongs in {f"[{name}]" if name in _SINGLE else f"[[{name}]]"}'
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
