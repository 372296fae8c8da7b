"""Maps the topics and consumer groups of gRPC clients that set a namespace to the names that the cluster stores.

The stored names are those that remoting clients use for the same namespace: `NAMESPACE%name`, and
`%DLQ%NAMESPACE%group` for a group's dead letters.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX

NameOf = Callable[[Any], str]
"""Returns the stored name of a `pb.Resource`."""


def qualified_name(resource: Any, default_namespace: str = "", has_namespaces: bool = True) -> str:
    """Return the stored name of a `pb.Resource`. A name that already begins with its namespace is not changed.

    `has_namespaces` is the cluster's setting `grpc_namespaces`.
    """
    name: str = resource.name
    namespace = resource.resource_namespace or default_namespace
    return in_namespace(name, namespace) if namespace and name and has_namespaces else name


def in_namespace(name: str, namespace: str) -> str:
    """Return the stored name of the topic or group that a client in `namespace` knows as `name`."""
    prefix, rest = _split(name)
    return f"{prefix}{namespace}%{rest.removeprefix(f'{namespace}%')}"


def possible_origins(group: str, named: str) -> list[str]:
    """Return the topics that the RETRY_TOPIC of a group's retry may mean.

    Java's orderly consumer leaves out the namespace, with which the group's name begins too.
    """
    namespace, separator, _rest = group.partition("%")
    return list(dict.fromkeys((named, in_namespace(named, namespace)))) if separator and named else [named]


def local_name(name: str, namespace: str) -> str:
    """Return the name by which a client in `namespace` knows the stored topic or group `name`."""
    prefix, rest = _split(name)
    return prefix + rest.removeprefix(f"{namespace}%") if namespace else name


def _split(name: str) -> tuple[str, str]:
    prefix = next((each for each in (DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX) if name.startswith(each)), "")
    return prefix, name[len(prefix) :]
