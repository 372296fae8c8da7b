"""The `quorate` command. This module lists the subcommands without importing them."""

from __future__ import annotations

import os

import click

from quorate.cli.lazy import LazyGroup
from quorate.runtime.limits import raise_open_files_limit
from quorate.runtime.system.stdio import open_missing_streams

VERBS = {
    "up": ("quorate.cli.up:up", "Start a cluster on this machine and monitor it."),
    "down": ("quorate.cli.processes:down", "Stop the cluster that `up` started."),
    "ps": ("quorate.cli.processes:ps", "List the processes of a cluster."),
    "status": ("quorate.cli.status:status", "Show role, term and log positions of each node."),
    "health": ("quorate.cli.health:health", "Show whether nodes are ready or safe to stop, or wait for it."),
    "doctor": ("quorate.cli.doctor:doctor", "Check the machine, configuration and cluster for problems."),
    "kill": ("quorate.cli.processes:kill", "Kill a node with SIGKILL: n1, leader, broker-b/leader."),
    "restart": ("quorate.cli.processes:restart", "Restart a node gracefully, or all nodes in turn."),
    "console": ("quorate.cli.console:console", "Serve the web console for any cluster."),
    "serve": ("quorate.cli.serve:serve", "Run one node in the foreground."),
    "produce": ("quorate.cli.produce:produce", "Send messages to a topic."),
    "consume": ("quorate.cli.consume:consume", "Receive messages from a topic."),
    "message": ("quorate.cli.message:message", "Find messages by key or id, and see who has consumed them."),
    "bench": ("quorate.cli.bench:bench", "Measure send throughput and latency."),
    "topic": ("quorate.cli.topic:topic", "List, create, delete and inspect topics."),
    "group": ("quorate.cli.group:group", "Create, list and delete consumer groups, and reset offsets."),
    "dlq": ("quorate.cli.dlq:dlq", "List and resend dead letters."),
    "user": ("quorate.cli.user:user", "Create, list, change and delete users."),
    "acl": ("quorate.cli.acl:acl", "Grant, check, audit, export and import permissions."),
    "raft": ("quorate.cli.raft:raft", "Manage Raft groups: membership, leadership, recovery."),
    "backup": ("quorate.cli.backup:backup", "Back up a running cluster to a directory or bucket, or verify a backup."),
    "restore": ("quorate.cli.backup:restore", "Create a new cluster from a backup."),
    "import": ("quorate.cli.importing:import_group", "Import an Apache RocketMQ broker's configuration or store."),
    "cert": ("quorate.cli.cert:cert", "Create, renew and inspect TLS certificates."),
    "log": ("quorate.cli.log:log", "Inspect a stopped node's log: dump, verify, stats."),
    "chaos": ("chaos.commands:chaos_group", "Inject faults into a real or simulated cluster and check it."),
    "version": ("quorate.cli.basics:version", "Print the version."),
    "completion": ("quorate.cli.basics:completion", "Print a completion script for bash, zsh or fish."),
}

SECTIONS = (
    ("A cluster on this machine", ("up", "down", "ps", "status", "health", "doctor", "kill", "restart", "console")),
    ("Messages", ("produce", "consume", "message", "bench", "topic", "group", "dlq")),
    ("Raft groups", ("raft", "backup", "restore", "import")),
    ("Security", ("user", "acl", "cert")),
    ("A node in production", ("serve", "log")),
    ("Fault injection", ("chaos",)),
    ("About", ("version", "completion")),
)


@click.group(
    cls=LazyGroup,
    verbs=VERBS,
    sections=SECTIONS,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    epilog="""\b
Examples:
  quorate up                          one name server, three brokers; Ctrl-C stops all
  quorate produce orders "hello"      in a second terminal
  quorate consume orders --group demo
  quorate kill leader                 watch the first terminal
""",
)
@click.version_option(package_name="quorate-mq", prog_name="quorate", message="%(prog)s %(version)s")
def cli() -> None:
    """Quorate: a message broker cluster for RocketMQ clients, replicated with Raft."""


def main() -> None:
    """Entry point of the console script."""
    open_missing_streams()
    raise_open_files_limit()
    # Under `uv run`, suggested commands need that prefix too, or another terminal would not find `quorate`.
    # Without `--no-dev`, they would install the development tools.
    prefix = "uv run --no-dev " if "UV_RUN_RECURSION_DEPTH" in os.environ else ""
    cli.main(prog_name="quorate", obj=f"{prefix}quorate")
