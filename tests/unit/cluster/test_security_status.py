"""What `quorate doctor` finds in the security settings that the nodes report."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from quorate.cluster.config import default_text, parse
from quorate.cluster.security import DAY_MS
from quorate.cluster.security_status import SecurityStatus, check_security

HEALTHY = SecurityStatus(
    access="enforce",
    tls="permissive",
    tls_between_nodes="enforcing",
    certificate_expires_ms=100 * DAY_MS,
    table_id="t",
    table_version=7,
)


@pytest.mark.parametrize(
    ("change", "level", "text"),
    [
        ({"access": "off"}, "warning", "access control is enforce on ns0 n0, but off on n1"),
        ({"tls_between_nodes": "permissive"}, "warning", "TLS between nodes is enforcing on ns0 n0, but permissive"),
        ({"certificate_expires_ms": 3 * DAY_MS}, "warning", "expires in 3.0 days"),
        ({"certificate_expires_ms": 0}, "bad", "has expired"),
        ({"certificate_problem": "n1.key is empty"}, "warning", "keeps its previous certificate: n1.key is empty"),
        ({"table_version": 6}, "warning", "has version 6 of the user table"),
        ({"table_id": "u", "table_version": 9}, "bad", "has the user table u, but other nodes have t"),
        ({"table_id": None, "table_version": None}, "bad", "has no user table"),
        ({"table_problem": "the table was lost"}, "warning", "the table was lost"),
    ],
)
def test_a_node_that_differs_is_found(change: dict[str, Any], level: str, text: str) -> None:
    nodes = {"ns0": HEALTHY, "n0": HEALTHY, "n1": evolve(HEALTHY, **change)}
    (problem,) = [finding for finding in check_security(nodes, [], None, 0) if finding.level != "ok"]
    assert problem.level == level and text in problem.text


def test_audit_mode_names_the_clients_that_would_be_rejected() -> None:
    status = evolve(HEALTHY, access="audit", would_reject=12, rejected_clients=("shop at 10.0.0.7",))
    _, finding = check_security({"n0": status}, [], None, 0)
    assert "12 requests" in finding.text and "shop at 10.0.0.7" in finding.text


def test_nodes_are_compared_with_the_configuration() -> None:
    nodes = {"n0": SecurityStatus(access="off")}
    assert list(check_security(nodes, ["n1"], parse(default_text(), "open.toml"), 0)) == []
    texts = [finding.text for finding in check_security(nodes, ["n1"], parse(f"{default_text()}[tls]", "tls.toml"), 0)]
    assert "the settings of n1 are unknown" in texts
    assert "TLS for clients is disabled on n0; the configuration says permissive" in texts
