"""Validates the names of faults, targets, workloads and programs in a scenario."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from difflib import get_close_matches
from typing import Final

from chaos.live.cluster import PREFIX
from chaos.live.faults.catalogue import FAULTS
from chaos.live.scenario import BadScenario, Scenario
from chaos.live.targets import TARGETS
from chaos.live.workloads import WORKLOADS
from quorate.remoting.names import validate_group

ON_NAME_SERVERS: Final = frozenset(
    {"kill", "pause", "restart", "power-cut", "wipe", "few-descriptors", "little-memory", "bad-input"}
)
"""The faults that can target a name server, in addition to network faults."""
ON_PROGRAMS: Final = ("kill", "pause", "restart", "starve")
NO_COMMANDS: Final = "the console runs no scenario that has commands; use `quorate chaos run`"


def check_names(scenario: Scenario, node_kinds: Mapping[str, str]) -> None:
    """Raise BadScenario if the scenario names an unknown fault, target or workload.

    Also raise it if a fault that only applies to brokers targets a name server. `node_kinds` maps the name of each node
    to "broker" or "namesrv".
    """
    programs = [line.name for line in scenario.programs]
    if scenario.has_commands or scenario.expect.age_max or scenario.expect.max_dead_letters is not None:
        _check_application(scenario, [*TARGETS, *node_kinds])
    for number, line in enumerate(scenario.faults, 1):
        where = f"fault {number}"
        _check_known(where, "kind of fault", line.do, FAULTS)
        _check_known(where, "target", line.target, [*TARGETS, *node_kinds, *programs])
        if line.target in programs and line.do not in ON_PROGRAMS:
            raise BadScenario(
                f'{where}: {line.do} does not apply to the program "{line.target}"; use {", ".join(ON_PROGRAMS)}, or '
                'clients-cut with the target "all"'
            )
        if line.delay is not None and FAULTS[line.do].delay_s is None:
            raise BadScenario(f'{where}: {line.do} takes no "delay"; its duration is "for"')
        is_name_server = node_kinds.get(line.target, line.target) in ("namesrv", "namesrvs")
        if is_name_server and line.do not in ON_NAME_SERVERS and not FAULTS[line.do].needs_links:
            raise BadScenario(f'{where}: {line.do} applies only to brokers, not to target "{line.target}"')
    for kind in scenario.nemesis.kinds if scenario.nemesis is not None else ():
        _check_known("[nemesis]", "kind of fault", kind, FAULTS)
    for kind in scenario.workload.kinds:
        _check_known("[workload]", "workload", kind, WORKLOADS)
        if scenario.workload.kinds.count(kind) > 1:
            raise BadScenario(f'[workload]: "{kind}" is listed twice')


def _check_application(scenario: Scenario, taken: list[str]) -> None:
    """Check that the sections about the user's application fit together. `taken` are the names of other targets."""
    application, expect = scenario.application, scenario.expect
    if application is None or not application.groups:
        state = None if application is None else application.state
        for key, value in (
            ("state", state),
            ("age_max", expect.age_max),
            ("max_dead_letters", expect.max_dead_letters),
        ):
            if value is not None:
                raise BadScenario(f'"{key}" needs the consumer groups; list them as "groups" in [application]')
        if application is None or application.check is None:
            raise BadScenario('[application] needs "groups" or "check", or nothing would judge the programs')
    if not scenario.programs:
        raise BadScenario("[application] needs at least one [[program]]")
    for number, line in enumerate(scenario.programs, 1):
        _check_command(f"program {number}", "run", line.run)
        if not re.fullmatch("[A-Za-z0-9_-]+", line.name):
            raise BadScenario(f'program {number}: "name" may have only letters, digits, "_" and "-"')
        if line.name in taken:
            raise BadScenario(f'program {number}: the name "{line.name}" is another target\'s; choose a different one')
        taken.append(line.name)
    for key, command in (("setup", application.setup), ("state", application.state), ("check", application.check)):
        _check_command("[application]", key, command)
    for group in application.groups:
        if (problem := validate_group(group)) is not None:
            raise BadScenario(f'[application]: "groups" has "{group}": {problem}')
        if application.groups.count(group) > 1:
            raise BadScenario(f'[application]: "groups" lists "{group}" twice')
        if group.startswith(PREFIX):
            raise BadScenario(f'[application]: "groups" has "{group}", but the prefix {PREFIX} is for the workloads')


def _check_command(where: str, key: str, command: str | None) -> None:
    if command is not None and (not command.strip() or "\0" in command):
        raise BadScenario(f'{where}: "{key}" must be a shell command, but is blank or has a NUL character')


def _check_known(where: str, what: str, name: str, known: Collection[str]) -> None:
    if name not in known:
        close = get_close_matches(name, list(known), n=1)
        hint = f'did you mean "{close[0]}"?' if close else f"there are {', '.join(known)}"
        raise BadScenario(f'{where}: unknown {what} "{name}"; {hint}')
