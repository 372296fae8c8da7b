"""`quorate status`: show the state that each node reports."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import attrs
import click
import msgspec
import trio

import quorate
from quorate.cli.exits import CHECK_FAILED, NOBODY_REACHED, Failure, print_json
from quorate.cli.output import number, table
from quorate.cli.target import (
    Target,
    credential_options,
    credentials_for,
    is_served,
    json_option,
    layout_of,
    load_config,
    local_options,
    running_cluster,
    with_target,
)
from quorate.cluster.config import DEFAULT_NAME, ClusterConfig
from quorate.cluster.layout import RunningNode
from quorate.cluster.raft_groups import largest_text
from quorate.cluster.security_status import SecurityStatus, nodes_by, read_security
from quorate.cluster.status import NodeStatus, read_broker_status, read_namesrv_status
from quorate.runtime.env import Env
from quorate.runtime.real import real_env


@click.command(
    epilog="""\b
Examples:
  quorate status
  quorate status --json | jq '.[] | select(.role == "leader")'
"""
)
@local_options
@credential_options
@json_option
@with_target
async def status(target: Target, as_json: bool) -> None:
    """Show the role, term and log positions of each node.

    Queries the nodes that `quorate up` runs here, or else those in cluster.toml, on any host. Exit code 5 means that a
    Raft group has no leader, or that a node is down or not connected to its leader.
    """
    env = real_env()
    try:
        running = running_cluster(env.files, *target.paths)
    except Failure:
        config = None if target.data_path and not target.config_path else load_config(env.files, target.config_path)
        if config is None or config.source == DEFAULT_NAME:
            raise
        statuses, security = await _read(env, ";".join(config.namesrv_addresses()), _nodes_of(config), config)
        # A node that fails the TLS handshake is running, so the advice to start a cluster would be wrong.
        is_silent = all(one.state == "down" and "TLS" not in (one.reason or "") for one in statuses)
        if is_silent and not is_served(env.files, layout_of(env.files, *target.paths), config):
            raise
    else:
        config = running.config
        statuses, security = await _read(env, running.state.namesrv, running.state.nodes, config)
    if as_json:
        print_json([_row(one, security.get(one.name)) for one in statuses])
    else:
        _print_tables(statuses)
        if any(one.is_on for one in security.values()):
            for text, names in nodes_by(security).items():
                click.echo(f"{names}: {text}")
    down = [one.name for one in statuses if one.state == "down"]
    if len(down) == len(statuses):
        raise Failure(f"no node responds: {', '.join(down)}", NOBODY_REACHED)
    leaderless = [
        group.name
        for group in config.present_groups
        if not any(one.is_leader and one.group == group.name for one in statuses)
    ]
    cut_off = [one.name for one in statuses if one.problem is not None]
    if down or leaderless or cut_off:
        parts = [f"down: {', '.join(down)}"] if down else []
        parts += [f"without leader: {', '.join(leaderless)}"] if leaderless else []
        parts += [f"not replicating: {', '.join(cut_off)}"] if cut_off else []
        raise Failure("; ".join(parts), CHECK_FAILED)


def _nodes_of(config: ClusterConfig) -> tuple[RunningNode, ...]:
    """Return a `RunningNode` for each node in `config`, with the address that clients connect to.

    Nodes started with `quorate serve` have no supervisor to list them, so the configuration is the only source.
    """
    return tuple(
        RunningNode(
            name=node.name,
            group=node.group,
            kind=node.kind,
            process=None,
            listen=str(config.client_address(node)),
            state="up",
        )
        for node in config.nodes()
    )


async def _read(
    env: Env, namesrv: str, nodes: Sequence[RunningNode], config: ClusterConfig
) -> tuple[list[NodeStatus], dict[str, SecurityStatus]]:
    """Query all nodes concurrently. Return (statuses in the order of `nodes`, security settings by node name)."""
    credentials = credentials_for(env.files, config)
    found: dict[str, NodeStatus] = {}

    async def brokers() -> None:
        for one in await read_broker_status(
            env, namesrv, [node for node in nodes if node.kind == "broker"], credentials
        ):
            found[one.name] = one

    async def name_server(node: RunningNode) -> None:
        found[node.name] = await read_namesrv_status(env, node, credentials)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(brokers)
        for node in nodes:
            if node.kind == "namesrv":
                nursery.start_soon(name_server, node)
        async with quorate.connect(namesrv, env=env, credentials=credentials) as client:
            security = await read_security(env, client, {node.name: node.listen for node in nodes})
    return [found[node.name] for node in nodes], security


def _row(one: NodeStatus, security: SecurityStatus | None) -> dict[str, Any]:
    """Return a node's status as a JSON object. The Raft fields are omitted for a name server."""
    row = attrs.asdict(one, filter=attrs.filters.exclude("is_ready"))
    row["held_by"] = msgspec.to_builtins(one.held_by)
    row["health"] = msgspec.to_builtins(one.health)
    row |= {"security": None if security is None else attrs.asdict(security)}
    if one.kind == "namesrv":
        return {key: row[key] for key in ("name", "kind", "listen", "state", "reason", "problem", "security")}
    return row


def _print_tables(statuses: list[NodeStatus]) -> None:
    groups = sorted({one.group for one in statuses if one.group is not None})
    headings = ("", "role", "term", "last", "written", "durable", "committed", "applied", "lag", "listen")
    for group in groups:
        rows = [
            (
                one.name,
                ("* " if one.is_leader else "  ") + one.standing,
                number(one.term),
                number(one.last_index),
                number(one.written_index),
                number(one.durable_index),
                number(one.committed_index),
                number(one.applied_index),
                number(one.lag_entries),
                one.listen,
            )
            for one in statuses
            if one.group == group
        ]
        click.echo(table((group, *headings[1:]), rows))
    for one in statuses:
        if one.kind == "namesrv":
            click.echo(f"{one.name}  {one.state}  {one.listen}")
    for one in statuses:
        if one.reason is not None:
            click.echo(f"{one.name} is down: {one.reason}")
        if one.progress is not None:
            click.echo(f"{one.name} {one.progress}")
        if one.problem is not None:
            click.echo(f"{one.name} {one.problem}")
        if one.health is not None and one.health.causes:
            click.echo(f"{one.name} has delays: {one.health.text}")
        if one.disk_rejection is not None:
            click.echo(f"{one.group} rejects sends: {one.disk_rejection}")
        if one.is_leader and one.held_by is not None:
            click.echo(f"{one.group}: {one.held_by.text}")
    for name, topics in {one.group: one.largest_topics for one in statuses if one.largest_topics}.items():
        click.echo(f"{name}: {largest_text(topics)}")
