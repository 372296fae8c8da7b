"""Output of `quorate up` without a terminal: a line of text per event, or JSON lines in the supervisor's log file."""

from __future__ import annotations

import json
import shlex
from collections.abc import Sequence
from typing import Any

import attrs
import click
import trio

from quorate._admin.times import format_time
from quorate._native import IS_COMPILED
from quorate.cli.output import printable
from quorate.cluster.config import ClusterConfig, promise_of
from quorate.cluster.hints import command
from quorate.cluster.security import access_config
from quorate.cluster.supervisor import Event, Supervisor
from quorate.runtime.logs import RotatingFile

QUIET = frozenset({"started", "all_ready"})
"""The kinds of supervisor event that get no output line of their own."""
SELF_SIGNED = "          gRPC clients that use TLS get a self-signed certificate"


def clock_time(at_ms: int) -> str:
    """Format a timestamp as a local time of day, such as 12:04:11."""
    return format_time(at_ms, "%H:%M:%S")


def promises(config: ClusterConfig) -> list[str]:
    """Return the distinct durability guarantees of the cluster's Raft groups, as sentences."""
    return list(dict.fromkeys(promise_of(group.flush, len(group.founders)) for group in config.present_groups))


def next_steps(config: ClusterConfig, *, is_ephemeral: bool, console: str | None = None) -> list[str]:
    """Return the lines that show the name server address, the URL of the `console` and some commands to try."""
    data = config.cluster.data if is_ephemeral else None  # other commands cannot find a temporary directory
    return [
        f"clients:  {';'.join(config.namesrv_addresses())}",
        *(f"          {group.name} has the group address {group.address}" for group in config.groups if group.address),
        *([SELF_SIGNED] if config.tls is None and config.cluster.grpc else []),
        *([f"console:  {console}"] if console else []),
        f"try:      {command('produce', 'orders', 'hello', data=data)}",
        f"          {command('kill', 'leader', data=data)}",
        *client_snippets(config),
    ]


def client_snippets(config: ClusterConfig) -> list[str]:
    """Return sample code that connects as the administrator from Python, Java and Go. Empty if access control is off.

    The code reads the access key and secret key from a file, so that printing the code cannot leak them into a log.
    """
    path = access_config(config, config.nodes()[0].name).admin_file
    if config.access_mode == "off" or path is None:
        return []

    def literal(text: str) -> str:
        return json.dumps(text, ensure_ascii=False)

    def export(key: str) -> str:
        pattern = f's/^{key} *= *"(.*)"$/\\1/p'
        return f"export QUORATE_{key.upper()}=\"$(sed -En '{pattern}' {shlex.quote(path)} | head -1)\""

    addresses = config.namesrv_addresses()
    namesrv = literal(";".join(addresses))
    java = [
        'SessionCredentials keys = new SessionCredentials(System.getenv("QUORATE_ACCESS_KEY"), '
        'System.getenv("QUORATE_SECRET_KEY"));',
        'DefaultMQProducer producer = new DefaultMQProducer("demo", new AclClientRPCHook(keys));',
        f"producer.setNamesrvAddr({namesrv});",
    ]
    if config.tls is not None and config.tls.mode != "disabled":
        trust = shlex.quote(f"-Dtls.client.trustCertPath={config.tls.ca}")
        java += [
            "producer.setUseTLS(true);",
            f"// run with -Dtls.test.mode.enable=false -Dtls.client.authServer=true {trust}",
        ]
    blocks = {
        "access:": [f"mode {config.access_mode}; the administrator's keys are in {path}"],
        "Python:": [
            "import quorate.blocking",
            f"with quorate.blocking.connect({namesrv}, credentials={literal(path)}) as mq:",
            '    mq.send("orders", "hello")',
        ],
        "shell:": ["# for Java and Go", export("access_key"), export("secret_key")],
        "Java:": java,
        "Go:": [
            'keys := primitive.Credentials{AccessKey: os.Getenv("QUORATE_ACCESS_KEY"), '
            'SecretKey: os.Getenv("QUORATE_SECRET_KEY")}',
            "p, err := rocketmq.NewProducer(producer.WithCredentials(keys), "
            f"producer.WithNameServer([]string{{{', '.join(map(literal, addresses))}}}))",
        ],
    }
    return [f"{'' if n else label:10}{line}" for label, lines in blocks.items() for n, line in enumerate(lines)]


def handling() -> str:
    """Return a phrase that says whether brokers handle messages in the C extension or in Python."""
    return "messages handled in C" if IS_COMPILED else "messages handled in Python, which needs more CPU"


def ready_lines(config: ClusterConfig, document: dict[str, Any], *, is_ephemeral: bool) -> str:
    """Return the summary that `up --detach` prints once the cluster is ready."""
    data = document["data"]
    lines = [f"{node['name']:6} {node['listen']:21} pid {node['pid']}" for node in document["nodes"]]
    notice = [f"! {document['notice']}; see `{command('doctor', data=data)}`"] if "notice" in document else []
    steps = [*promises(config), handling()]
    steps += next_steps(config, is_ephemeral=is_ephemeral, console=document.get("console"))
    return "\n".join([*lines, *notice, *steps, f"stop it:  {command('down', data=data)}"])


def step_line(config: ClusterConfig, event: Event, started_ms: int) -> str:
    """Format a completed startup step, with a check mark and the elapsed time."""
    node = config.find(event.node) if event.node is not None else None
    if event.kind == "leader":
        text = f"leader elected: {event.node}, {event.text.partition(', ')[2]}"
    elif node is not None and node.kind == "namesrv":
        text = f"name server   {node.listen}"
    elif node is not None:
        text = f"{node.group} {node.name:5} {node.listen}   raft :{node.peer.port if node.peer else ''}"
    else:
        text = event.text
    return f" ✔ {text:60} {(event.at_ms - started_ms) / 1000:.1f} s"


class PlainView:
    """Shows `quorate up` as plain lines on stdout."""

    def __init__(self, config: ClusterConfig, head: str, steps: Sequence[str]) -> None:
        """Create a view that prints `head` first. `steps` are commands to suggest once the cluster is ready."""
        self._config = config
        self._steps = steps
        self._head: str | None = head
        self._started_ms = 0
        self._is_ready = False

    def show(self, event: Event) -> None:
        if self._head is not None:
            click.echo(self._head)
            self._head, self._started_ms = None, event.at_ms
        if event.kind == "all_ready":
            self._is_ready = True
            click.echo("\n".join(f" {line}" for line in (event.text, *promises(self._config), *self._steps)))
        elif not self._is_ready and event.kind in ("ready", "leader"):
            click.echo(step_line(self._config, event, self._started_ms))
        elif event.kind not in QUIET:
            click.echo(f"{clock_time(event.at_ms)} {event.text}")

    async def watch(self, supervisor: Supervisor) -> None:
        await trio.lowlevel.checkpoint()


class LogView:
    """Writes the supervisor's events as JSON lines to a rotating log file."""

    def __init__(self, path: str) -> None:
        self._file = RotatingFile(path)

    def show(self, event: Event) -> None:
        self._file.write_line(printable(json.dumps(attrs.asdict(event), ensure_ascii=False)))

    async def watch(self, supervisor: Supervisor) -> None:
        await trio.lowlevel.checkpoint()
