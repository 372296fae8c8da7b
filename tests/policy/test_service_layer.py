"""The broker's services know no wire format. Only the node's wiring connects them with the remoting front."""

from __future__ import annotations

import pytest

from tests.support.trees import Module, imports, parse, product_modules, within

FRONT = "broker.remoting"
WIRING = "broker.node"
WIRE_FORMAT = (
    *(
        f"quorate.remoting.{name}"
        for name in ("command", "connection", "fast_headers", "fast_responses", "frames", "headers", "server")
    ),
    "quorate.remoting.codes.RequestCode",
    "quorate.remoting.codes.ResponseCode",
)
REMOTING_CLIENTS = frozenset(
    {
        "broker.access.mirror",
        "broker.cluster.first_start",
        "broker.cluster.registration",
        "broker.cluster.subscriptions",
        "broker.cluster.topics",
        "broker.grpc.other_groups",
    }
)
"""These modules send requests of their own: to the name servers, and to the brokers of other groups."""


def faults_of(module: Module) -> list[str]:
    """Return the imports with which a module outside the front depends on the front or on the wire format."""
    if not within(module.name, "broker") or within(module.name, FRONT) or module.name == WIRING:
        return []
    forbidden = (FRONT,) if module.name in REMOTING_CLIENTS else (FRONT, *WIRE_FORMAT)
    return [
        f"{module.path}:{line}: {module.name} imports {name}"
        for line, name in imports(module)
        # A module that is imported whole would hide the use of its forbidden names.
        if any(within(name, prefix) or (name.count(".") == 2 and within(prefix, name)) for prefix in forbidden)
    ]


def test_services_import_neither_the_front_nor_the_wire_format() -> None:
    faults = [fault for module in product_modules() for fault in faults_of(module)]
    assert not faults, "\n".join(faults)


def test_the_rules_name_existing_modules() -> None:
    names = {module.name for module in product_modules()}
    assert {FRONT, WIRING, *REMOTING_CLIENTS, *(".".join(name.split(".")[:3]) for name in WIRE_FORMAT)} <= names


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("broker.context", "from broker.remoting.router import Router"),
        ("broker.state.machine", "if TYPE_CHECKING:\n    from broker import remoting"),
        ("broker.cluster.registration", "from broker.remoting.responses import Client"),
        ("broker.produce.service", "from quorate.remoting.command import encode_response"),
        ("broker.produce.service", "from quorate.remoting.fast_headers import SendHeader"),
        ("broker.pop.service", "from quorate.remoting.codes import ResponseCode"),
        ("broker.pop.service", "from quorate.remoting import codes"),
        ("broker.cluster.forwarding", "from quorate.remoting.frames import Frame"),
    ],
)
def test_a_forbidden_import_is_found(name: str, text: str) -> None:
    assert faults_of(parse(text, name))
