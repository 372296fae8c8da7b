"""The home page: the Raft groups live, with controls for the nodes of `quorate up`, and demo traffic."""

from __future__ import annotations

from typing import Any, Final

from attrs import define

from quorate.cluster.layout import UpState
from quorate.cluster.node_control import kill_node, pause_node, restart_node, resume_node
from quorate.console import demo_traffic
from quorate.console.demo_traffic import DemoTraffic
from quorate.console.page import Area, Data, Done, Redirect, Rejected, Visit
from quorate.console.raft_charts import LOG_CELLS, chart_of, log_tails
from quorate.console.raft_monitor import RaftMonitor
from quorate.console.raft_state import GroupState
from quorate.console.timeline import KEPT_S, Timeline

area = Area()

WINDOWS: Final = {"1m": 60, "5m": 300, "15m": KEPT_S}
"""The seconds that the timeline shows, for each value of the query parameter `window`. The first is the default."""
GROUPS_PER_PAGE: Final = 6


@define
class _Kept:
    """The objects that the home page keeps for one access key."""

    monitor: RaftMonitor | None = None
    traffic: DemoTraffic | None = None


async def _watched(visit: Visit) -> RaftMonitor:
    kept = visit.viewer.state(_Kept)
    monitor = kept.monitor = kept.monitor or RaftMonitor(visit.console, visit.viewer)
    await monitor.watch()
    return monitor


@area.page("/", "home/home.html", every_s=0.25)
async def home(visit: Visit) -> Data | Redirect:
    if not visit.may("/"):
        return Redirect("/topics" if visit.may("/topic") else "/groups" if visit.may("/group") else "/about")
    monitor = await _watched(visit)
    visit.as_of_ms = monitor.observed_ms
    for group in monitor.groups:
        visit.unavailable |= group.silent
        prefix = f"{group.name}/" if len(monitor.groups) > 1 else ""
        for member in group.members:
            if member.is_faulty:
                name = member.name if member.name != member.id else prefix + member.id
                visit.unavailable[name] = member.note or member.state
    for server in monitor.name_servers:
        if server.state != "up":
            visit.unavailable[server.name or server.address] = server.note or server.state
    window = visit.query.get("window", "")
    window = window if window in WINDOWS else next(iter(WINDOWS))
    now, groups = visit.env.clock.monotonic(), visit.paginate(monitor.groups, GROUPS_PER_PAGE)
    timelines = {group.name: monitor.timelines[group.name] for group in groups.rows}
    return {
        "raft_groups": groups,
        "activity": {name: _activity(timeline) for name, timeline in timelines.items()},
        "name_servers": monitor.name_servers,
        "demo_traffic": _counters(visit.viewer.state(_Kept).traffic),
        "_can_control": visit.local is not None and visit.is_super,
        "_logs": {group.name: log_tails(group) for group in groups.rows},
        "_log_cells": LOG_CELLS,
        "_charts": {name: chart_of(timeline, now, WINDOWS[window]) for name, timeline in timelines.items()},
        "_window": window,
        "_windows": WINDOWS,
        "_demo": demo_traffic,
    }


def _activity(timeline: Timeline) -> dict[str, Any]:
    """Return a Raft group's current rates, and its events with the newest first."""
    latest = timeline.samples[-1]
    return {
        "stored_per_s": latest.stored,
        "delivered_per_s": latest.delivered,
        "events": [{"at_ms": each.wall_ms, "kind": each.kind, "text": each.text} for each in reversed(timeline.events)],
    }


def _counters(traffic: DemoTraffic | None) -> dict[str, Any] | None:
    names = (
        "state",
        "acknowledged",
        "checked",
        "lost",
        "unchecked",
        "rereading",
        "in_flight",
        "failed",
        "ending",
        "error",
    )
    return None if traffic is None else {name: getattr(traffic, name) for name in names}


def _local_state(visit: Visit, what: str) -> UpState:
    """Return the state of `quorate up`, if the viewer may control it. `what` names the action for an error message."""
    visit.require_super(what)
    if visit.local is None:
        raise Rejected(f"The console can {what} only on a cluster that `quorate up` runs on this machine.")
    return visit.local.state()


@area.action("/cluster/node")
async def control_node(visit: Visit) -> Done:
    state = _local_state(visit, "kill, pause, resume or restart nodes")
    name, action = visit.field("node"), visit.field("do")
    node = state.node(name)
    if node is None:
        raise Rejected(f"There is no node “{name}”. The nodes are {', '.join(each.name for each in state.nodes)}.")
    if action not in ("kill", "pause", "resume", "restart"):
        raise Rejected("Choose kill, pause, resume or restart.")
    monitor = await _watched(visit)
    if action != "resume":
        _confirm_outage(visit, monitor, name, action.capitalize())
    if action == "kill":
        kill_node(node)
        then = "restarts a dead node after a second" if state.restarts_dead_nodes else "does not restart dead nodes"
        text = f"{name} was killed with SIGKILL. The supervisor {then}."
    elif action == "pause":
        pause_node(node)
        text = f"{name} was paused with SIGSTOP."
    elif action == "resume":
        resume_node(node)
        text = f"{name} was resumed."
    else:
        await restart_node(state, name)
        text = f"{name} was {'started' if node.process is None else 'restarted'}."
    await monitor.refresh()
    return Done(text)


def _confirm_outage(visit: Visit, monitor: RaftMonitor, name: str, verb: str) -> None:
    """Ask for confirmation if a Raft group would lose its quorum without the node `name`. No other action does harm."""
    for group in monitor.groups:
        voters = [member.name for member in group.members if member.is_available and member.membership == "voter"]
        if group.spare == 0 and name in voters:
            text = (
                f"Without {name}, {group.name} has {group.available - 1} of {group.voters} voters available, and needs "
                f"{group.quorum}. It accepts no messages until it has a quorum again."
            )
            visit.confirm(f"{verb} {name} and lose the quorum?", text, button=f"{verb} {name}")


@area.action("/cluster/transfer")
async def transfer_leadership(visit: Visit) -> Done:
    monitor = await _watched(visit)
    group, name = _group(monitor, visit.field("group")), visit.field("node")
    members = {member.name: member for member in group.members}
    target = members.get(name)
    if target is None or not target.is_available:
        raise Rejected(f"“{name}” is not an available member of {group.name}. Choose another node.")
    address = None if group.leader is None else members[group.leader].address
    if address is None:
        raise Rejected(f"{group.name} has no leader now. Try again after the election.", status=503)
    if name == group.leader:
        return Done(f"{name} is already the leader of {group.name}.")
    leader = await visit.admin.raft.transfer_leadership(address, target.id)
    await monitor.refresh()
    if leader != target.id:
        return Done(f"{group.leader} stepped down as leader of {group.name}, and asked {name} to take over.")
    return Done(f"The leadership of {group.name} was transferred from {group.leader} to {name}.")


def _group(monitor: RaftMonitor, name: str) -> GroupState:
    found = next((group for group in monitor.groups if group.name == name), None)
    if found is None:
        raise Rejected(f"There is no Raft group “{name}”.")
    return found


@area.action("/cluster/traffic/start")
async def start_traffic(visit: Visit) -> Done:
    _local_state(visit, "start demo traffic")
    monitor, kept = await _watched(visit), visit.viewer.state(_Kept)
    await demo_traffic.prepare_topic(visit.client)
    if kept.traffic is not None and kept.traffic.state != "stopped":
        return Done("Demo traffic is already running.")
    kept.traffic = DemoTraffic(visit.env, visit.viewer, monitor)
    visit.console.run_once("demo traffic", kept.traffic.run)
    return Done("Demo traffic has started. Now kill or pause the leader.")


@area.action("/cluster/traffic/stop")
async def stop_traffic(visit: Visit) -> Done:
    traffic = visit.viewer.state(_Kept).traffic
    if traffic is not None:
        traffic.stop()
    return Done("Demo traffic has stopped.")
