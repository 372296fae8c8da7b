"""Builds ready-to-paste `quorate ...` command lines, for use as suggestions in error messages and other output."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Final

import click
from click.core import ParameterSource

_TARGET_OPTIONS: Final = {"namesrv": "--namesrv", "data_path": "--data", "config_path": "--config"}
_START_OPTIONS: Final = {"port_base": "--port-base", "groups": "--groups", "namesrvs": "--namesrvs"}
"""Options that `up` and `serve` need in order to start the same cluster again."""
FOR_THIS_MACHINE: Final = frozenset({"up", "down", "ps", "status", "health", "kill", "restart", "serve", "restore"})
"""Subcommands that have no --namesrv option."""
_NOT_BY_DEFAULT: Final = frozenset({ParameterSource.COMMANDLINE, ParameterSource.ENVIRONMENT})


def command(*words: str, data: str | None = None) -> str:
    """Return a `quorate` command line to suggest to the user. It targets the same cluster as the running command.

    `words` are the subcommand and its arguments, and are shell-quoted as needed. The user's --data, --config and
    --namesrv options are appended. For `up` and `serve`, so are the options that shape the cluster.

    Options that the user set through environment variables are spelled out, because another terminal may not have those
    variables. `data` is the value for --data if the user gave none.
    """
    given = _given({**_TARGET_OPTIONS, **(_START_OPTIONS if words[0] in ("up", "serve") else {})})
    if data is not None:
        given.setdefault("--data", data)
    if words[0] in FOR_THIS_MACHINE:
        given.pop("--namesrv", None)
    return f"{_program()} {shlex.join([*words, *(word for pair in given.items() for word in pair)])}"


def other_cluster() -> str:
    """Return advice on how to start or select a cluster. It is appended to the error message when no cluster responds.

    Returns "" if the user has already selected a cluster explicitly.
    """
    if _given(_TARGET_OPTIONS):
        return ""
    return f"; start a cluster with `{command('up')}`, or select one with --data or --namesrv"


def _program() -> str:
    """Return the command that the user types to run Quorate: `quorate` or `uv run --no-dev quorate`."""
    context = click.get_current_context(silent=True)
    return str(context.find_root().obj or "quorate") if context is not None else "quorate"


def _given(options: Mapping[str, str]) -> dict[str, str]:
    context = click.get_current_context(silent=True)
    if context is None:
        return {}
    return {
        option: str(context.params[name])
        for name, option in options.items()
        if context.params.get(name) is not None and context.get_parameter_source(name) in _NOT_BY_DEFAULT
    }
