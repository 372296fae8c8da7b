"""Validates the names of faults, targets and workloads in a scenario."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from difflib import get_close_matches
from typing import Final

from chaos.live.faults.catalogue import FAULTS
from chaos.live.scenario import BadScenario, Scenario
from chaos.live.targets import TARGETS
from chaos.live.workloads import WORKLOADS

ON_NAME_SERVERS: Final = frozenset(
    {"kill", "pause", "restart", "power-cut", "wipe", "few-descriptors", "little-memory", "bad-input"}
)
"""The faults that can target a name server, in addition to network faults."""


def check_names(scenario: Scenario, node_kinds: Mapping[str, str]) -> None:
    """Raise BadScenario if the scenario names an unknown fault, target or workload.

    Also raise it if a fault that only applies to brokers targets a name server. `node_kinds` maps the name of each node
    to "broker" or "namesrv".
    """
    for number, line in enumerate(scenario.faults, 1):
        where = f"fault {number}"
        _check_known(where, "kind of fault", line.do, FAULTS)
        _check_known(where, "target", line.target, [*TARGETS, *node_kinds])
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


def _check_known(where: str, what: str, name: str, known: Collection[str]) -> None:
    if name not in known:
        close = get_close_matches(name, list(known), n=1)
        hint = f'did you mean "{close[0]}"?' if close else f"there are {', '.join(known)}"
        raise BadScenario(f'{where}: unknown {what} "{name}"; {hint}')
