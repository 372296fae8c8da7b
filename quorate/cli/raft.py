"""`quorate raft`: inspect Raft groups, transfer leadership, change membership, drain groups and recover nodes."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any

import click
from attrs import frozen

import quorate
from quorate.cli.connect import open_client
from quorate.cli.drain import drain, forget
from quorate.cli.exits import (
    CHECK_FAILED,
    CLUSTER_ANSWERED_ERROR,
    GAVE_UP_WAITING,
    NOBODY_REACHED,
    USAGE,
    Failure,
    confirm,
    print_json,
    print_result,
)
from quorate.cli.lazy import LazyGroup
from quorate.cli.output import number, paragraph, table
from quorate.cli.skip_entry import skip_entry
from quorate.cli.target import Target, layout_of, load_config, remote_command
from quorate.cluster.config import DEFAULT_NAME, Address, GroupSection, is_node_id, parse_address, short_name
from quorate.cluster.hints import command
from quorate.cluster.layout import read_identity, read_up_state
from quorate.cluster.raft_groups import GroupView, NodeView, RaftReport, known_addresses, view_groups
from quorate.runtime.real import real_env

CAUGHT_UP_LOOK_S = 0.25
PROGRESS_EVERY_S = 2.0
LEVEL_BYTES = 1024 * 1024
"""A learner counts as caught up, and is promoted to voter, once it is fewer than this many bytes behind the leader."""


@click.group(
    cls=LazyGroup,
    aliases={"ls": "list", "info": "describe"},
    epilog="""\b
Examples:
  quorate raft list
  quorate raft describe broker-a
  quorate raft transfer-leadership --to n2
  quorate raft add-node n3 --peer 10.0.0.4:10915     then, on its host: quorate serve n3 --join
  quorate raft remove-node n1 --yes
  quorate raft drain broker-b
  quorate raft recover n0 --accept-loss
  quorate raft skip-entry data/n0 1234
""",
)
def raft() -> None:
    """Manage Raft groups: membership, leadership, draining and recovery.

    Each Raft group is one broker name, and its nodes are called n0, n1, ... Name a node as broker-a/n1, or just as n1
    if the cluster has only one group.
    """


raft.add_command(drain)
raft.add_command(forget)
raft.add_command(skip_entry)


@frozen
class ReachedCluster:
    """A connected client, the state of the cluster's Raft groups, and a function that refreshes that state."""

    client: quorate.Client
    groups: list[GroupView]
    refresh: Callable[[], Awaitable[list[GroupView]]]

    def group(self, name: str | None) -> GroupView:
        """Return the named group, or the only one if `name` is None. Raises Failure if it is unknown or unreachable."""
        names = ", ".join(group.name for group in answering(self.groups))
        if name is None:
            if len(self.groups) > 1:
                raise Failure(f"specify a Raft group: {names}", USAGE)
            return answering(self.groups)[0]
        for group in self.groups:
            if group.name == name:
                return answering([group])[0]
        raise Failure(f'no Raft group "{name}"; there are {names}', USAGE)

    def split(self, text: str) -> tuple[GroupView, str]:
        """Split a node name ('n1', 'broker-a/n1' or 'b-n1') into its group and node id. Raises Failure."""
        group_name, slash, node = text.rpartition("/")
        if not slash and len(self.groups) > 1:
            for group in self.groups:
                stem, dash, number = text.rpartition("-")
                if dash and stem in (group.name, short_name(group.name)):
                    return self.group(group.name), number
        return self.group(group_name if slash else None), node

    def node(self, text: str) -> tuple[GroupView, NodeView]:
        """Return the named node and its group. Raises Failure if the node is unknown or does not respond."""
        group, name = self.split(text)
        node = group.node(name)
        if node is None:
            members = () if group.best is None else group.best.raft.everyone
            if members and name not in members:
                raise Failure(f'no node "{name}" in {group.name}; there are {" ".join(members)}', USAGE)
            there = ", ".join(str(each.node_id) for each in group.responding) or "none"
            raise Failure(f"node {name} of {group.name} does not respond; responding nodes: {there}", NOBODY_REACHED)
        return group, node


def answering(groups: list[GroupView]) -> list[GroupView]:
    """Return `groups` unchanged. Raises Failure if the list is empty or no node of any group responded."""
    if not groups:
        raise Failure("no Raft group is known: no broker is registered, and none is configured", NOBODY_REACHED)
    unresponsive = [node for group in groups for node in group.nodes]
    if unresponsive and not any(group.responding for group in groups):
        reasons = "; ".join(str(node.reason) for node in unresponsive)
        raise Failure(f"cannot reach the cluster: {reasons}", NOBODY_REACHED)
    return groups


@asynccontextmanager
async def reached(target: Target) -> AsyncIterator[ReachedCluster]:
    """Connect to the cluster and query the nodes of all Raft groups. Raises Failure or QuorateError."""
    env = real_env()
    namesrv, data_path, config_path = target
    async with open_client(target) as client:
        configured = {} if namesrv else _configured(env.files, data_path, config_path)

        async def query() -> list[GroupView]:
            return await view_groups(env, client, await known_addresses(client, configured))

        groups = await query()
        if not any(group.responding for group in groups):
            for node in (node for group in groups for node in group.nodes):
                if node.rejection is not None:
                    raise node.rejection
        yield ReachedCluster(client, groups, query)


def _configured(files: Any, data_path: str | None, config_path: str | None) -> Mapping[str, list[str]]:
    """Return the broker addresses of each Raft group, by group name.

    They are read from up.json, the state file of a running `quorate up`, or else from the configuration.
    """
    state = read_up_state(files, layout_of(files, data_path, config_path))
    if state is not None:
        nodes = [(node.group, node.listen) for node in state.nodes]
    else:
        config = load_config(files, config_path)
        nodes = [(node.group, str(config.client_address(node))) for node in config.nodes()]
    found: dict[str, list[str]] = {}
    for group, address in nodes:
        if group is not None:
            found.setdefault(group, []).append(address)
    return found


# --- inspection ---


@raft.command("list")
@remote_command
async def list_groups(target: Target, as_json: bool) -> None:
    """List Raft groups with their leader, term, members and maximum replication lag."""
    async with reached(target) as cluster:
        rows = [_group_row(group) for group in answering(cluster.groups)]
    if as_json:
        print_json(rows)
    else:
        headings = ("group", "leader", "term", "voters", "learners", "committed", "max lag bytes", "not answering")
        click.echo(table(headings, map(_group_cells, rows)))
        for name in (row["group"] for row in rows if row["draining"]):
            click.echo(f"{name} is draining")
    leaderless = [row["group"] for row in rows if row["leader"] is None]
    if leaderless:
        raise Failure(f"without leader: {', '.join(leaderless)}", CHECK_FAILED)


def _group_cells(row: Mapping[str, Any]) -> tuple[str, ...]:
    members = " ".join(row["voters"]), " ".join(row["learners"]) or "-"
    figures = number(row["commit_index"]), number(row["lag_bytes_max"]), " ".join(row["not_answering"]) or "-"
    return row["group"], row["leader"] or "-", number(row["term"]), *members, *figures


def _group_row(group: GroupView) -> dict[str, Any]:
    leader, best = group.leader, group.best
    raft = RaftReport() if best is None else best.raft
    return {
        "group": group.name,
        "leader": leader and leader.node_id,
        "term": best and raft.term,
        "voters": raft.members,
        "learners": raft.learners,
        "commit_index": best and raft.commit_index,
        "lag_bytes_max": max(raft.lag_bytes.values(), default=None),
        "not_answering": [node.address for node in group.silent],
        "draining": best and raft.draining,
    }


@raft.command()
@click.argument("name", metavar="[GROUP | NODE]", required=False)
@remote_command
async def describe(name: str | None, target: Target, as_json: bool) -> None:
    """Show each node of a Raft group, or the full state of one node."""
    async with reached(target) as cluster:
        if name is not None and name not in {group.name for group in cluster.groups}:
            show = print_json if as_json else _print_node
            show(cluster.node(name)[1].report or {})
        elif as_json:
            group = cluster.group(name)
            nodes = [{"address": node.address, "reason": node.reason, **(node.report or {})} for node in group.nodes]
            print_json({**_group_row(group), "nodes": nodes})
        else:
            _print_group(cluster.group(name))


def _print_group(group: GroupView) -> None:
    rows = []
    lags = {} if group.leader is None else group.leader.raft.lag_bytes
    for node in group.nodes:
        raft, figures = node.raft, ["-"] * 7
        if raft.members:
            indexes = raft.last_index, raft.durable_index, raft.commit_index, raft.applied_index
            disk = f"{raft.disk_usage:.0%}" + ("" if raft.disk_ok else " BAD")
            figures = [*map(number, (raft.term, *indexes, lags.get(raft.node_id))), disk]
        role = "no response" if node.report is None else ("* " if raft.ready else "  ") + _standing(raft)
        rows.append((node.node_id or "?", role, *figures, node.address))
    headings = (group.name, "role", "term", "last", "durable", "committed", "applied", "lag bytes", "disk", "listen")
    click.echo(table(headings, rows))
    for node in group.silent:
        click.echo(f"{node.address} does not respond: {node.reason}")


def _standing(raft: RaftReport) -> str:
    """Return the node's role plus any qualifiers, such as "follower, learner, recovering"."""
    parts = [raft.role] + ["learner"] * (raft.node_id in raft.learners)
    return ", ".join(parts + [raft.state] * (raft.state != "serving") + ["recovering"] * raft.recovering)


def _print_node(report: Mapping[str, Any]) -> None:
    for key, value in report.items():
        if isinstance(value, dict):
            if key == "histograms":
                _print_histograms(value)
                continue
            value = ", ".join(f"{name} {_plain(each)}" for name, each in value.items()) or "-"
        elif isinstance(value, list):
            value = " ".join(map(_plain, value)) or "-"
        click.echo(paragraph(_plain(value) or "-", f"{key.replace('_', ' '):22}", " " * 22))


def _plain(value: Any) -> str:
    """Format one value of a node's Raft status for display. A [host, port] list becomes "host:port"."""
    if isinstance(value, float):
        return f"{value:.3f}"
    if isinstance(value, list | tuple):
        return ":".join(map(str, value))
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value)


def _print_histograms(histograms: Mapping[str, Any]) -> None:
    for name, histogram in histograms.items():
        count = sum(histogram["counts"])
        mean_ms = 1000 * histogram["total"] / count if count else 0.0
        click.echo(f"{name:22}{number(count)} x, mean {mean_ms:.3f} ms, max {1000 * histogram['maximum']:.3f} ms")


# --- changes ---


@raft.command("transfer-leadership")
@click.argument("group_name", metavar="[GROUP]", required=False)
@click.option("--to", "to", metavar="NODE", help="The new leader [default: the most up-to-date node].")
@remote_command
async def transfer_leadership(group_name: str | None, to: str | None, target: Target, as_json: bool) -> None:
    """Transfer the leadership of GROUP to another node, without failing any sends."""
    async with reached(target) as cluster:
        group = cluster.group(group_name)
        former = _leader_of(group)
        leader = former.node_id
        if to is None or to != leader:
            leader = await cluster.client.admin.raft.transfer_leadership(former.address, to)
    if as_json:
        print_json({"group": group.name, "from": former.node_id, "leader": leader})
    elif leader == former.node_id:
        click.echo(f"{group.name}: {leader} is already the leader")
    elif leader is None:
        click.echo(f"{group.name}: {former.node_id} stepped down; the election is still in progress")
    else:
        click.echo(f"{group.name}: leadership transferred from {former.node_id} to {leader}")


def _leader_of(group: GroupView) -> NodeView:
    leader = group.leader
    if leader is None:
        unresponsive = [node.address for node in group.silent]
        more = f"; no response from {', '.join(unresponsive)}" if unresponsive else ""
        raise Failure(f"Raft group {group.name} has no leader now{more}", CLUSTER_ANSWERED_ERROR)
    return leader


@raft.command("add-node")
@click.argument("node")
@click.option(
    "--peer", required=True, metavar="HOST:PORT", help="The node's `peer` address, which other nodes connect to."
)
@click.option(
    "--learner", "stays_learner", is_flag=True, help="Keep the node a learner: it replicates the log but does not vote."
)
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0),
    default=600.0,
    show_default=True,
    help="Seconds to wait for the node to catch up.",
)
@remote_command
async def add_node(node: str, peer: str, stays_learner: bool, wait_s: float, target: Target, as_json: bool) -> None:
    """Add NODE to a Raft group as a learner, and promote it to voter once it has caught up.

    Before or after this command, run `quorate serve NODE --join` on the node's host, with a cluster.toml that lists the
    node with join = true. If this command is interrupted, repeat it to resume.
    """
    try:
        peer = _dialled(parse_address(peer))
    except ValueError as error:
        raise Failure(f"--peer: {error}", USAGE) from None

    async with reached(target) as cluster:
        group, node = cluster.split(node)
        if not is_node_id(node):
            raise Failure(f'"{node}" must be n followed by a number, such as "n3"', USAGE)
        leader = _leader_of(group)
        administration = cluster.client.admin.raft
        members: dict[str, Any] = {"voters": leader.raft.members, "learners": leader.raft.learners}
        known = _plain(leader.raft.addresses.get(node, peer))
        if node in members["voters"] and known != peer:
            raise Failure(
                f"{node} is already a voter of {group.name}, at {known}; to move it, change its `peer` in "
                "cluster.toml on all hosts and restart the nodes one at a time",
                CLUSTER_ANSWERED_ERROR,
            )
        if node not in members["voters"]:
            _check_configured(node, peer, _section(group.name, target))
        if node in members["learners"] and known != peer:
            _print_progress(f"{node} was a learner at {known}: removing it, to add it again at {peer}", as_json)
            members = await administration.remove(leader.address, node)
        if node not in members["voters"] and node not in members["learners"]:
            members = await administration.add_learner(leader.address, node, peer)
            start = command("serve", f"{group.name}/{node}", "--join")
            _print_progress(f"{node} is a learner of {group.name} now; start it with `{start}`", as_json)
        if not stays_learner and node not in members["voters"]:
            await _wait_caught_up(cluster, group.name, node, wait_s, as_json)
            leader = _leader_of(await _refresh_group(cluster, group.name))
            members = await administration.promote(leader.address, node)
    text = f"{group.name}: voters {' '.join(members['voters'])}, learners {' '.join(members['learners']) or '-'}"
    print_result({"group": group.name, "node": node, **members}, text, as_json)


def _section(group_name: str, target: Target) -> GroupSection | None:
    """Return a Raft group's settings.

    They come from the data directory if it holds a cluster, and otherwise from the configuration file. Returns None if
    the group is not found, the configuration is the built-in default, or --namesrv was given.
    """
    env = real_env()
    namesrv, data_path, config_path = target
    if namesrv is not None:
        return None
    identity = read_identity(env.files, layout_of(env.files, data_path, config_path))
    config = identity.config if identity is not None else load_config(env.files, config_path)
    if config.source == DEFAULT_NAME:
        return None
    return next((group for group in config.groups if group.name == group_name), None)


def _check_configured(node: str, peer: str, section: GroupSection | None) -> None:
    """Raise Failure if the --peer address differs from the node's address in the configuration.

    This catches a mistyped address before it is recorded in the Raft log.
    """
    configured = next((each for each in section.nodes if each.name == node), None) if section is not None else None
    if configured is not None and _dialled(configured.peer) != peer:
        raise Failure(
            f"the configuration has {node} at {configured.peer}, not at {peer}; correct --peer, or `peer` in "
            "cluster.toml on all hosts",
            USAGE,
        )


def _dialled(address: Address) -> str:
    """Format an address as "host:port", with 127.0.0.1 for "localhost". The Raft log stores addresses in this form."""
    host, port = address.pair
    return f"{host}:{port}"


async def _refresh_group(cluster: ReachedCluster, group_name: str) -> GroupView:
    return next(group for group in await cluster.refresh() if group.name == group_name)


async def _wait_caught_up(cluster: ReachedCluster, group_name: str, node: str, wait_s: float, as_json: bool) -> None:
    """Wait until the leader reports that the learner has caught up. Raises Failure with exit code 4 on timeout."""
    clock = real_env().clock
    deadline = clock.monotonic() + wait_s
    print_at = clock.monotonic()
    while True:
        leader = (await _refresh_group(cluster, group_name)).leader
        raft = RaftReport() if leader is None else leader.raft
        lag = raft.lag_bytes.get(node)
        if lag is not None and lag < LEVEL_BYTES and raft.peer_state.get(node) == "replicate":
            return
        position = f"{number(lag)} bytes behind"
        if not raft.connected.get(node):
            position = f"unreachable at {_plain(raft.addresses.get(node))}"
        if clock.monotonic() > deadline:
            raise Failure(
                f"{node} has not caught up within {wait_s:g} s (it is {position}) and remains a learner; repeat the "
                "command to keep waiting, or with the correct --peer if that was wrong",
                GAVE_UP_WAITING,
            )
        if clock.monotonic() >= print_at:
            print_at += PROGRESS_EVERY_S
            _print_progress(f"{node} is {position}", as_json)
        await clock.sleep(CAUGHT_UP_LOOK_S)


def _print_progress(text: str, as_json: bool) -> None:
    """Print a progress message on stderr, except under --json."""
    if not as_json:
        click.echo(text, err=True)


@raft.command("remove-node")
@click.argument("node")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@remote_command
async def remove_node(node: str, yes: bool, target: Target, as_json: bool) -> None:
    """Remove NODE from its Raft group. Its data directory is kept, but the group can no longer use it."""
    async with reached(target) as cluster:
        group, node = cluster.split(node)
        leader = _leader_of(group)
        everybody = leader.raft.everyone
        if node not in everybody:
            raise Failure(f"{node} is not a member of {group.name}; the members are {' '.join(everybody)}", USAGE)
        left = [voter for voter in leader.raft.members if voter != node]
        question = (
            f"{group.name} will have the voters {' '.join(left)} and tolerate the failure of {(len(left) - 1) // 2} "
            f"of them. Remove {node}?"
        )
        confirm(question, f"{question} Pass --yes to confirm", yes, as_json)
        members = await cluster.client.admin.raft.remove(leader.address, node)
    text = f"{group.name}: voters {' '.join(members['voters'])}, learners {' '.join(members['learners']) or '-'}"
    print_result({"group": group.name, "removed": node, **members}, text, as_json)


@raft.command()
@click.argument("node")
@click.option("--accept-loss", "is_accepted", is_flag=True, help="Proceed, although acknowledged messages may be lost.")
@remote_command
async def recover(node: str, is_accepted: bool, target: Target, as_json: bool) -> None:
    """Let NODE vote again, although it may have lost entries that it acknowledged.

    A node is "recovering" after a power failure with asynchronous flush, and when it starts on a new or restored data
    directory. Until a leader confirms its log, its vote counts only if all members respond. If members are permanently
    lost, this command shows what is at risk, and with --accept-loss continues without them. Run it on a majority of the
    nodes.

    A node with a damaged log waits for its peers to supply the missing entries. With --accept-loss, entries that no
    peer can supply are discarded: the log is truncated before them, and the node becomes "recovering".
    """
    async with reached(target) as cluster:
        group, found = cluster.node(node)
        if found.raft.state == "repairing" or found.raft.damaged:
            text, risk = _describe_damage(group, found.raft)
            otherwise, then = "Keep the other nodes running", "the node continues without those entries"
        elif found.raft.recovering:
            text, risk = _describe_risk(group, found.raft)
            otherwise, then = "Bring the unresponsive nodes back", "the node votes again"
        else:
            raise Failure(f"{node} is not recovering: there is nothing to accept", USAGE)
        risk = {"group": group.name, "node": found.node_id, **risk}
        if not is_accepted:
            raise Failure(f"{text}. {otherwise}, or pass --accept-loss", USAGE, **risk)
        await cluster.client.admin.raft.accept_loss(found.address)
    print_result({**risk, "accepted": True}, f"{text}. Accepted: {then}", as_json)


def _describe_risk(group: GroupView, report: RaftReport) -> tuple[str, dict[str, Any]]:
    """Describe which log entries may be lost if a recovering node is allowed to vote. Return (message, JSON fields).

    A node is recovering if it may have lost entries that it acknowledged, for example in a power failure.
    """
    unresponsive = [other for other in report.members if group.node(other) is None]
    text = (
        f"{group.name}/{report.node_id} has entries up to {number(report.last_index)} (known to be committed: "
        f"{number(report.commit_index)}). Any acknowledged entries from {number(report.last_index + 1)} on are "
        "at risk" + (f"; {' '.join(unresponsive)} may have them but cannot be reached" if unresponsive else "")
    )
    return text, {
        "last_index": report.last_index,
        "committed_for_certain": report.commit_index,
        "at_risk_from_index": report.last_index + 1,
        "not_answering": unresponsive,
    }


def _describe_damage(group: GroupView, report: RaftReport) -> tuple[str, dict[str, Any]]:
    """Describe which entries are lost if the node's damaged log is truncated. Return (message, JSON fields)."""
    waits_for = report.waits_for or "its peers"
    damaged = report.damaged
    text = f"The log of {group.name}/{report.node_id} is damaged, and it is waiting for {waits_for}. "
    if damaged:
        shown = ", ".join(number(at) if at == last else f"{number(at)} to {number(last)}" for at, last in damaged)
        text += f"Damaged entries: {shown}. "
    text += (
        "Entries that no node can supply will be discarded: the log is truncated before them, and the leader sends "
        "the rest"
    )
    unresponsive = [node.address for node in group.silent]
    return text, {"damaged": damaged, "waits_for": waits_for, "not_answering": unresponsive}
