"""What programs and scripts could use of a released version is still there (tests/formats/*/promises.json).

Running nodes are checked in tests/unit/broker/test_released_folders.py (metrics and HTTP routes), and in
tests/cluster/test_released.py (JSON fields).
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from typing import Any
from unittest.mock import Mock

import attrs
import click
import pytest

import quorate
from quorate.cli import exits
from quorate.cli.main import cli
from quorate.client import Client
from quorate.cluster import config
from quorate.runtime.logs import get_logger
from quorate.runtime.real import real_env
from quorate.telemetry import OpenTelemetryHooks
from tests.support.public_api import members_of
from tests.support.released import interfaces, missing, promises_of

RELEASED = {release: promises_of(release) for release in ("v2", "v3", "v4", "v5", "v6", "v7", "v8")}
each_release = pytest.mark.parametrize("release", RELEASED)
each_release_since_0_3 = pytest.mark.parametrize("release", ["v4", "v5", "v6", "v7", "v8"])
POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")


def calls_refused(function: Any, released: list[list[Any]]) -> Iterator[str]:
    """`released`: name, kind and whether there is a default, of each parameter."""
    now = list(inspect.signature(function).parameters.values())
    names = [parameter.name for parameter in now]
    for place, (name, kind, has_default) in enumerate(released):
        if name not in names:
            yield f"parameter {name} is gone"
        elif kind in POSITIONAL and names.index(name) != place:
            yield f"parameter {name} is at another place"
        elif has_default and now[names.index(name)].default is inspect.Parameter.empty:
            yield f"parameter {name} has no default any more"
    known = {name for name, _, _ in released}
    for parameter in now:
        is_needed = parameter.default is parameter.empty and parameter.kind.name not in (
            "VAR_POSITIONAL",
            "VAR_KEYWORD",
        )
        if parameter.name not in known and is_needed:
            yield f"parameter {parameter.name} is new, and needed"


def members_missing(owner: Any, released: dict[str, list[list[Any]] | None]) -> Iterator[str]:
    for name, parameters in released.items():
        if not hasattr(owner, name):
            yield f"{name} is gone"
        elif parameters is not None:
            yield from (f"{name}: {fault}" for fault in calls_refused(getattr(owner, name), parameters))


@each_release
def test_python_programs_find_what_they_import(release: str) -> None:
    faults = []
    for short, released in RELEASED[release]["python"].items():
        name = short if short.startswith(("quorate.", "dledger.", "chaos.")) else f"quorate.{short}"
        now, members = resolve_name(name), released["members"]
        found = list(calls_refused(now, released["call"])) if released["call"] is not None else []
        if name == "quorate.Client":  # programs get theirs from `connect`, with parts that the class does not have
            now, members = a_client(), released["instance"]
        faults += [f"{name}: {fault}" for fault in (*found, *members_missing(now, members))]
    assert faults == []


@each_release_since_0_3
def test_a_released_state_machine_needs_no_new_method(release: str) -> None:
    name = "dledger.group.StateMachine"
    assert members_of(name).keys() == RELEASED[release]["python"][name]["members"].keys()


def a_client() -> Client:
    return Client(real_env(), ["127.0.0.1:1"], client_id=None, producer_group="p", log=get_logger("test"))


def test_a_client_can_be_handed_on() -> None:
    client = a_client()
    assert quorate.PullConsumer(client, "g").group == "g"  # type: ignore[arg-type]
    assert quorate.Admin(client).raft is not None  # type: ignore[arg-type]


def commands(command: click.Command, path: str, parent: click.Context | None = None) -> Iterator[tuple[str, Any]]:
    context = click.Context(command, info_name=path.rpartition(" ")[2], parent=parent)
    yield path, command
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            found = command.get_command(context, name)
            assert found is not None
            yield from commands(found, f"{path} {name}", context)


@each_release
def test_scripts_find_every_subcommand_and_flag(release: str) -> None:
    now = dict(commands(cli, "quorate"))
    faults = []
    for path, parameters in RELEASED[release]["cli"].items():
        if path not in now:
            faults.append(f"{path} is gone")
            continue
        found = {name: each for each in now[path].params for name in (each.name, *each.opts, *each.secondary_opts)}
        for kind, names, is_required, nargs, is_flag, variable in parameters:
            for name in [names] if kind == "argument" else names:
                each = found.get(name)
                if each is None:
                    faults.append(f"{path}: {name} is gone")
                elif (each.nargs, bool(getattr(each, "is_flag", False)), each.envvar) != (nargs, is_flag, variable):
                    faults.append(f"{path}: {name} is used in another way")
                elif each.required and not is_required:
                    faults.append(f"{path}: {name} is needed now")
    assert faults == []


@each_release
def test_exit_codes_and_settings_are_what_they_were(release: str) -> None:
    released = RELEASED[release]
    assert {name: getattr(exits, name) for name in released["exit_codes"]} == released["exit_codes"]
    for section, names in released["settings"].items():
        assert set(names) <= {field.name for field in attrs.fields(getattr(config, section))}


@each_release_since_0_3
def test_request_codes_routes_properties_and_scenario_keys_remain(tmp_path: Path, release: str) -> None:
    assert missing(RELEASED[release]["interfaces"], interfaces(tmp_path)) == []


def test_every_module_still_has_its_names() -> None:
    gone = []
    for path, names in RELEASED["v3"]["modules"].items():
        try:
            module = import_module(path)
        except ModuleNotFoundError:
            gone.append(path)
        else:
            gone += [f"{path}.{name}" for name in names if not hasattr(module, name)]
    assert gone == ["quorate.runtime.testing"], "only the undocumented helpers of our own tests may be gone"


def test_client_metrics_keep_their_names() -> None:
    provider = Mock()
    OpenTelemetryHooks(meter_provider=provider)
    created = {call.args[0] for call in provider.get_meter.return_value.method_calls}
    assert {name for released in RELEASED.values() for name in released.get("client_metrics", ())} <= created
