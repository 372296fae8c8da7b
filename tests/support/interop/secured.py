"""Creates users with the least rights that the programs need, and reads what a secured cluster has rejected."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.harness import wire
from quorate.access.credentials import Credentials, load_credentials
from quorate.access.model import Action, action_names
from quorate.runtime.real import real_env
from tests.support.env import HANG_S
from tests.support.interop.target import Target
from tests.support.procedures.guides import section

CLUSTER = "DefaultCluster"
_LANGUAGES = ("Java", "Go", "Node", "Python", "Rust")
_TOPICS = [f"Topic:{language}_*" for language in _LANGUAGES]
_GROUPS = [f"C_{language.lower()}_*" for language in _LANGUAGES]

# No rule names a producer group, a retry topic or the template topic, and none allows sending traces.
RIGHTS: Mapping[str, Mapping[str, Action]] = {
    "PRODUCER": {
        **dict.fromkeys(_TOPICS, Action.PUB),
        f"Topic:{CLUSTER}_REPLY_TOPIC": Action.PUB,
        "Topic:Java_query_*": Action.GET,  # this scenario looks messages up through its producer
    },
    "CONSUMER": {
        **dict.fromkeys(_TOPICS, Action.SUB),
        **{f"Group:{group}": Action.SUB for group in _GROUPS},
        **{f"Topic:%DLQ%{group}": Action.SUB for group in _GROUPS},
        "Topic:RMQ_SYS_TRACE_TOPIC": Action.SUB,  # the Go program reads its traces
    },
    # The Java failover programs create topics, change settings, switch a group to POP and read its lag.
    "OPERATOR": {
        "Topic:Java_*": Action.CREATE | Action.GET,
        "Group:C_java_*": Action.UPDATE | Action.GET,
        f"Cluster:{CLUSTER}": Action.UPDATE,
    },
}


def _administrator(target: Target) -> Credentials:
    assert target.credentials is not None
    return load_credentials(real_env().files, target.credentials)


def administrator_keys(target: Target) -> str:
    """Return the administrator's keys in the form ACCESS_KEY:SECRET_KEY."""
    credentials = _administrator(target)
    return f"{credentials.access_key}:{credentials.secret_key}"


def ca_of(target: Target) -> str:
    """Return the path of the cluster's CA certificate."""
    tls = _administrator(target).tls
    assert tls is not None and tls.ca is not None
    return tls.ca


def create_user(target: Target, name: str, rights: Mapping[str, Action]) -> str:
    """Create an ordinary user with rights by resource, and return its keys in the form ACCESS_KEY:SECRET_KEY."""
    with target.connect() as mq:
        secret = mq.admin.access.create_user(name)
        for resource, actions in rights.items():
            mq.admin.access.grant(name, resource, action_names(actions))
    return f"{name}:{secret}"


def create_users(target: Target, word: str, client: str) -> dict[str, str]:
    """Create a user for each role in `RIGHTS`. Return the environment variables that pass their keys to a program."""
    if client.startswith("python"):
        # The C++ library sends one heartbeat for all clients in a process, so they have to share a user.
        rights = {**RIGHTS["CONSUMER"], "Topic:Python_*": Action.PUB | Action.SUB}
        keys = create_user(target, f"application-{word}", rights)
        return {"INTEROP_PRODUCER": keys, "INTEROP_CONSUMER": keys}
    return {f"INTEROP_{role}": create_user(target, f"{role.lower()}-{word}", rights) for role, rights in RIGHTS.items()}


def _describe_access(target: Target) -> list[dict[str, Any]]:
    """Return each node's table version and audit counters."""
    with target.connect() as mq:
        return list(mq.admin.access.audit().values())


def wait_for_the_table(target: Target) -> None:
    """Wait until all brokers have the name server's version of the users and rules."""

    def agree() -> bool | None:
        return len({node["table_version"] for node in _describe_access(target)}) == 1 or None

    wire.wait_until(agree, HANG_S, "the same users on all nodes")


def count_rejected(target: Target, user: str) -> int:
    """Return how many requests that claimed a user's name the nodes have rejected."""
    return sum(one["count"] for node in _describe_access(target) for one in node["clients"] if one["user"] == user)


def java_tls(ca: str | Path) -> dict[str, str]:
    """Return the environment with the guide's options that make a Java client use TLS, and trust only `ca`."""
    options = section("guides/clients.md", "Keys and TLS").block("").strip()
    return {"JAVA_TOOL_OPTIONS": options.replace("=ca.crt", f"={ca}")}


def rejections(target: Target) -> set[str]:
    """Return the rejections in the nodes' audit logs. These include one-way requests, which no client would report."""
    assert target.data is not None
    logs = list((target.data / "logs").glob("*.log"))
    assert logs
    return {line for log in logs for line in log.read_text().splitlines() if '"outcome": "rejected"' in line}


def stored(target: Target, topic: str) -> int:
    """Return the number of messages in a topic."""
    with target.connect() as mq:
        return sum(queue.max_offset for queue in mq.admin.topic_stats(topic).offset_table.values())
