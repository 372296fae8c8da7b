"""Maps the topics and consumer groups of gRPC clients that set a namespace to the names that the cluster stores.

The stored names are those that remoting clients use for the same namespace: `NAMESPACE%name`, and
`%DLQ%NAMESPACE%group` for a group's dead letters.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from quorate.remoting.names import in_namespace

NameOf = Callable[[Any], str]
"""Returns the stored name of a `pb.Resource`."""


def qualified_name(resource: Any, default_namespace: str = "", has_namespaces: bool = True) -> str:
    """Return the stored name of a `pb.Resource`. A name that already begins with its namespace is not changed.

    `has_namespaces` is the cluster's setting `grpc_namespaces`.
    """
    name: str = resource.name
    namespace = resource.resource_namespace or default_namespace
    return in_namespace(name, namespace) if namespace and name and has_namespaces else name
