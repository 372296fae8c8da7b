"""Maps the topics and consumer groups of gRPC clients that set a namespace to the names that the cluster stores.

The stored names are those that remoting clients use for the same namespace: `NAMESPACE%name`, and
`%DLQ%NAMESPACE%group` for a group's dead letters.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from quorate._limits import NAME_CHARS
from quorate.remoting.names import in_namespace

NameOf = Callable[[Any], str]
"""Returns the stored name of a `pb.Resource`."""


def qualified_name(resource: Any, default_namespace: str = "", has_namespaces: bool = True) -> str:
    """Return the stored name of a `pb.Resource`. A name that already begins with its namespace is not changed.

    `has_namespaces` is the cluster's setting `grpc_namespaces`.
    """
    # No valid name is as long, and a call may validate and quote a name for each of its entries.
    name: str = resource.name[:NAME_CHARS]
    namespace = (resource.resource_namespace or default_namespace)[:NAME_CHARS]
    return in_namespace(name, namespace) if namespace and name and has_namespaces else name
