"""The pages about nodes: their list with the findings of `quorate doctor`, their settings, and their clients."""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import attrs
from attrs import frozen

from quorate.cluster.checkup import config_findings, group_address_findings, machine_findings, security_findings
from quorate.cluster.config import GroupSection
from quorate.cluster.doctor import Finding, check_group, check_name_servers
from quorate.cluster.raft_groups import NodeView
from quorate.console.node_survey import Survey, configured_groups, survey_nodes
from quorate.console.page import PAGE_ROWS, RESPONDS_WITHIN_S, Area, Data, NotFound, Rejected, Visit
from quorate.remoting.bodies import ConnectedClient, decode_properties_text
from quorate.remoting.codes import RequestCode
from quorate.runtime.health import CHECKS

area = Area()

LEVELS: Final = ("bad", "warning", "ok")
SEARCH_LENGTH_MAX: Final = 500
_GROUP_FIELDS: Final = attrs.fields_dict(GroupSection)


@area.page("/nodes", "nodes/list.html", every_s=3)
async def nodes(visit: Visit) -> Data:
    survey = await survey_nodes(visit)
    findings = _cluster_findings(visit, survey)
    if visit.is_super:
        findings += await visit.shared("administrator's findings", 15, partial(_administrator_findings, survey))
    return {
        "brokers": [_summary(name, each) for name, each in survey.brokers.items()],
        "name_servers": [
            {"name": each.name, "address": each.listen, "state": each.state, "problem": each.reason or each.problem}
            for each in survey.name_servers
        ],
        "findings": sorted(findings, key=lambda finding: LEVELS.index(finding.level)),
    }


def _summary(name: str, broker: NodeView) -> dict[str, Any]:
    report = broker.report or {}
    reported = {key: report.get(key) for key in ("role", "state", "term", "commit_index", "flush", "disk_usage")}
    return {"name": name, "group": broker.group, "address": broker.address, "reason": broker.reason, **reported}


def _cluster_findings(visit: Visit, survey: Survey) -> list[Finding]:
    sections = configured_groups(visit)
    findings = list(check_name_servers(survey.name_servers))
    for group in survey.groups():
        findings += check_group(group, sections.get(group.name), is_supervised=visit.local is not None)
    if not survey.brokers and survey.responding():
        findings.append(Finding("cluster", "bad", "no broker is registered", "start the brokers, or check their logs"))
    return findings


async def _administrator_findings(survey: Survey, visit: Visit) -> list[Finding]:
    """Run the checks that need an administrator's key or local files."""
    env, local, groups = visit.env, visit.local, survey.groups()
    config = None if local is None else local.config
    findings: list[Finding] = []
    with env.clock.move_on_after(RESPONDS_WITHIN_S) as waiting:
        findings += await security_findings(env, visit.client, groups, survey.name_servers, config)
        if local is not None:
            findings += await group_address_findings(env, visit.client, groups, local.config)
    if waiting.cancelled_caught:
        text = "the checks of security and group addresses did not finish in time"
        findings.append(Finding("cluster", "warning", text, "run `quorate doctor`, which waits longer"))
    if local is not None:
        running = [group.name for group in groups if group.responding]
        findings += machine_findings(env.files, local.layout.data)
        # In a thread, because it resolves host names.
        findings += await env.run_in_thread(config_findings, env.files, {}, local.config, running)
    return findings


# --- one node ---


@frozen
class Setting:
    """A setting and the value that a node reports for it."""

    name: str
    value: str
    description: str = ""
    default: str | None = None
    """The default value, if it is known and is not the value in force."""
    is_changed: bool = False
    """Whether the value was set at run time, in which case it overrides cluster.toml."""
    others: Mapping[str, str] = {}
    """The values of the other members of the Raft group that differ from this one, by node name."""


@area.page("/node", "nodes/node.html", every_s=3, section="/nodes")
async def node(visit: Visit) -> Data:
    wanted, survey = visit.parameter("name"), await survey_nodes(visit)
    name = next((name for name, each in survey.brokers.items() if wanted in (name, each.address)), wanted)
    broker = survey.brokers.get(name)
    name_server = next((each for each in survey.name_servers if wanted in (each.name, each.listen)), None)
    if broker is not None:
        address, reason = broker.address, broker.reason
    elif name_server is not None:
        name, address, reason = name_server.name, name_server.listen, name_server.reason
    else:
        raise NotFound(f"The cluster has no node {wanted}. The page “Nodes” lists them.")
    code = RequestCode.GET_NAMESRV_CONFIG if broker is None else RequestCode.GET_BROKER_CONFIG

    async def ask(address: str) -> tuple[dict[str, str], dict[str, Any] | None]:
        properties = decode_properties_text((await visit.admin.call(address, code)).body)
        return properties, await visit.admin.health(address)

    asked = {name: address} if reason is None else {}
    found = await visit.shared(("node", name, reason), 3, lambda inner: inner.ask_each(asked, ask))
    properties, health = found.get(name, ({}, None))
    report = (broker and broker.report) or {}
    changed = () if broker is None else broker.raft.changed_properties
    return {
        "name": name,
        "kind": "namesrv" if broker is None else "broker",
        "address": address,
        "reason": reason,
        "report": {key: value for key, value in report.items() if key != "settings"},
        "delays": None if broker is None else broker.raft.health,
        "health": {check: health[check] for check in CHECKS if check in health} if health else {},
        "settings": [each for each in _settings(broker, survey) if visit.matches(each.name, each.description)],
        "properties": [
            Setting(key, value, is_changed=key in changed)
            for key, value in sorted(properties.items())
            if visit.matches(key)
        ],
    }


def _settings(broker: NodeView | None, survey: Survey) -> list[Setting]:
    """Return the settings that a broker reports, under their names in cluster.toml."""
    if broker is None:
        return []
    members = {name: each.raft.settings for name, each in survey.brokers.items() if each.group == broker.group}
    found = []
    for name, value in sorted(broker.raft.settings.items()):
        field = _GROUP_FIELDS.get(name)
        default = _text(value if field is None else field.default)
        metadata = {} if field is None else field.metadata
        found.append(
            Setting(
                name,
                _text(value),
                metadata.get("help", ""),
                None if default == _text(value) else default,
                metadata.get("mirrors") in broker.raft.changed_properties,
                {other: _text(its[name]) for other, its in members.items() if its.get(name, value) != value},
            )
        )
    return found


def _text(value: object) -> str:
    if value is None or value == {}:
        return "unset"
    return value if isinstance(value, str) else json.dumps(value)


# --- clients ---


@frozen
class ClientRow:
    """A client, and the brokers that it is registered with."""

    client: ConnectedClient
    brokers: list[str]


@area.page("/clients", "nodes/clients.html", every_s=5)
async def clients(visit: Visit) -> Data:
    contains, after = visit.query.get("q", "").strip(), visit.query.get("after", "")
    if max(len(contains), len(after)) > SEARCH_LENGTH_MAX:
        raise Rejected(f"The filter may have at most {SEARCH_LENGTH_MAX} characters.")
    return await visit.shared(("clients", contains, after), 5, partial(_load_clients, contains, after))


async def _load_clients(contains: str, after: str, visit: Visit) -> Data:
    """Merge the first page of every broker's clients. The first rows of the result are the cluster's first page."""
    ask = partial(visit.admin.clients, contains=contains, after=after, limit=PAGE_ROWS)
    pages = await visit.ask_each((await survey_nodes(visit)).responding_brokers(), ask)
    rows: dict[str, ClientRow] = {}
    for broker, page in pages.items():
        for client in page.clients if page is not None else ():
            row = rows.setdefault(client.client_id, ClientRow(client, []))
            row.brokers.append(broker)
            _merge(row.client, client)
    shown = sorted(rows)[:PAGE_ROWS]
    has_more = len(rows) > PAGE_ROWS or any(page is not None and page.has_more for page in pages.values())
    return {
        "clients": [rows[name] for name in shown],
        "next_after": shown[-1] if has_more else None,
        "older_brokers": [broker for broker, page in pages.items() if page is None],
    }


def _merge(known: ConnectedClient, other: ConnectedClient) -> None:
    """Add what another broker knows about the same client."""
    known.producer_groups = sorted({*known.producer_groups, *other.producer_groups})
    known.consumer_groups = sorted({*known.consumer_groups, *other.consumer_groups})
    known.has_more_groups |= other.has_more_groups
    known.last_heartbeat_ms = max(known.last_heartbeat_ms, other.last_heartbeat_ms)
