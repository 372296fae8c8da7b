"""A real broker with full tables stays within the formula of the sizing guide, which the chart's requests cover."""

from __future__ import annotations

import re
from itertools import chain

import pytest
import yaml

from benchmarks.full_tables import ROWS, fill, running_broker, strain
from quorate import _limits
from quorate._limits import CONNECTIONS, RESERVE_PERCENT
from quorate.runtime.limits import limit_data_of
from tests.support.trees import ROOT

pytestmark = pytest.mark.cluster

GUIDE = (ROOT / "docs/guides/sizing.md").read_text().replace(",", "")
TERMS = re.findall(r"^\| ([a-z ]+) \|.*\| (\d+) \| (\d+) \|( yes)? \|$", GUIDE, re.MULTILINE)
BYTES_EACH = {name: int(each) for name, each, _limit, _shares in TERMS}
BROKER_BYTES, NAME_SERVER_BYTES = (int(mebibytes) << 20 for mebibytes in re.findall(r"= (\d+) MiB \+", GUIDE))
(OVERLOAD_BYTES,) = (int(mebibytes) << 20 for mebibytes in re.findall(r"(\d+) MiB under overload", GUIDE))
RELAYED_CALL_BYTES = 4_000


def test_the_chart_requests_the_memory_for_all_limits() -> None:
    def requested(kind: str) -> int:
        text = values[kind]["resources"]["requests"]["memory"]
        return int(text[:-2]) << {"Mi": 20, "Gi": 30}[text[-2:]]

    values = yaml.safe_load((ROOT / "deploy/helm/quorate/values.yaml").read_text())
    assert ROWS.items() <= {name: int(limit) for name, _each, limit, _shares in TERMS}.items()
    terms = (int(each) * int(limit) * (1 + bool(shares) * RESERVE_PERCENT / 100) for _, each, limit, shares in TERMS)
    assert requested("brokers") >= BROKER_BYTES + sum(terms)
    assert requested("nameServers") >= NAME_SERVER_BYTES + CONNECTIONS * BYTES_EACH["connections"] + OVERLOAD_BYTES


def test_the_formulas_cover_the_pools() -> None:
    pools = _limits.UNAUTHENTICATED_BYTES + _limits.UNFINISHED_BYTES + _limits.POSTPONED_BYTES + _limits.UNSENT_BYTES
    calls = (2 * _limits.GRPC_RELAYED_CALLS + _limits.GRPC_RELAYED_WAITS) * RELAYED_CALL_BYTES
    assert pools == next(int(limit) for name, _each, limit, _shares in TERMS if name == "pool bytes")
    assert pools + calls + 3 * _limits.GRPC_RELAYED_BYTES + _limits.GRPC_SESSIONS_BYTES <= OVERLOAD_BYTES


@pytest.mark.slow
@pytest.mark.timeout(1_800)
def test_a_broker_with_full_tables_stays_within_the_formula() -> None:
    terms, allowed = {name: count * BYTES_EACH[name] for name, count in ROWS.items()}, BROKER_BYTES
    with running_broker() as broker:
        limit_data_of(broker.pid, BROKER_BYTES + sum(terms.values()))
        for step in chain(fill(broker, ROWS), strain(broker, ROWS)):
            report = broker.report(step)
            allowed += terms.get(step, 0)
            assert report["memory_mb"] << 20 <= allowed, report
            if step in report["rows"] and step != "polls":  # on a slow machine, the first polls have expired
                assert report["rows"][step] > 0.98 * ROWS[step], report
