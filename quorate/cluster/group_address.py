"""Tries the address of a Raft group as a stock client would. Quorate's own commands never use it otherwise."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import trio

import quorate
from quorate.cluster.config import ClusterConfig, GroupSection, is_loopback
from quorate.cluster.doctor import Finding
from quorate.cluster.hints import command
from quorate.cluster.raft_groups import ASK_WITHIN_S, view_node
from quorate.runtime.env import Env

_RESPONDS_WITHIN_S: Final = 5.0
"""Longer than the client's limit for connecting, because this query opens a connection of its own."""


async def try_group_address(
    env: Env, client: quorate.Client, config: ClusterConfig, group: GroupSection, uuids: Collection[object] = ()
) -> Finding:
    """Check that the group's address leads to one of its members. `uuids` are the group ids that they report."""
    assert group.address is not None
    about = f"{group.name} at its group address {group.address}"
    reached = await view_node(env, client, group.name, str(group.address), within_s=_RESPONDS_WITHIN_S, brief=True)
    if reached.report is not None:
        if reached.report["group"] != group.name or (uuids and reached.report.get("group_uuid") not in uuids):
            return Finding(about, "bad", "leads to another Raft group", "correct the load balancer's list of servers")
        return Finding(about, "ok", f"leads to {reached.node_id}")
    if isinstance(reached.rejection, quorate.AccessDenied):
        return Finding(about, "ok", "leads to a broker")
    if reached.rejection is not None or "its certificate" in str(reached.reason):
        advice = f"run `{command('cert', 'renew')}`, which adds the address, and copy each certificate to its broker"
        return Finding(about, "bad", f"is rejected by clients that verify it: {reached.reason}", advice)
    try:
        (await env.net.dial(*group.address.pair, timeout=ASK_WITHIN_S)).abort()
    except (BrokenPipeError, ConnectionResetError):
        pass  # HAProxy accepts a connection, and resets it at once if it has no server
    except (OSError, trio.TooSlowError):
        start = "start its load balancer"
        if is_loopback(group.address.host):
            start += " (on one machine: `quorate up --group-address`)"
        advice = f"{start}, or remove `address` from the [[group]] and restart the nodes"
        return Finding(
            about, "bad", f"does not respond, so stock clients cannot use the group: {reached.reason}", advice
        )
    text = f"accepts connections, but no broker responds there, so stock clients cannot use the group: {reached.reason}"
    return Finding(about, "bad", text, _why_no_member(config, group))


def _why_no_member(config: ClusterConfig, group: GroupSection) -> str:
    if any(node.metrics is None for node in group.present):
        return "the load balancer's health checks need a `metrics` address on every broker: set it, and restart them"
    if config.tls is not None and config.tls.mode == "enforcing" and not config.tls.plaintext_health:
        return (
            "the brokers reject health checks without TLS: set plaintext_health = true in [tls] and restart them, or "
            "make the load balancer check with TLS"
        )
    return "check that the load balancer lists the brokers' `listen` and `metrics` ports, and can reach them"
