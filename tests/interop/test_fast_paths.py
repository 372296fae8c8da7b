"""At least 99 % of each remoting client's ordinary sends and pulls take the fast path, as the broker's metric shows."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import pytest
from prometheus_client.parser import text_string_to_metric_families

from quorate._native import hot
from quorate.runtime.system.ports import take_ports
from tests.support.env import HANG_S
from tests.support.interop.ordinary import CLIENTS, run_ordinary
from tests.support.interop.secured import administrator_keys
from tests.support.interop.target import Target, our_cluster, outside_namesrv

pytestmark = [
    pytest.mark.interop,
    pytest.mark.timeout(900),
    pytest.mark.skipif(hot is None or bool(outside_namesrv()), reason="this needs our broker with its C extension"),
]

ROUNDS = 1_500
"""Each consumer's first pulls of a queue are slow. They are counted too, so the run must be long enough."""


@pytest.fixture(scope="module", params=["unsigned", "signed"])
def cluster(request, tmp_path_factory) -> Iterator[tuple[Target, list[str]]]:
    """A Raft group of three brokers, and the addresses of their metrics."""
    folder = tmp_path_factory.mktemp("fast-paths")
    with take_ports() as base:
        addresses = (f"127.0.0.1:{base + offset}" for offset in range(5, 100, 5))
        text = f'[[namesrv]]\nlisten = "{next(addresses)}"\n[[group]]\n'
        metrics = [next(addresses) for _ in range(3)]
        for number, address in enumerate(metrics):
            text += f'[[group.node]]\nname = "n{number}"\nmetrics = "{address}"\n'
            text += f'listen = "{next(addresses)}"\npeer = "{next(addresses)}"\n'
        is_secure = request.param == "signed"
        with contextmanager(our_cluster)(folder / "data", 1, text, secure=is_secure, keeps_ports=True) as target:
            yield target, metrics


def request_counts(addresses: list[str]) -> Counter[tuple[str, str, str]]:
    """Return the number of requests by (kind, path, reason), summed over the brokers."""
    counts: Counter[tuple[str, str, str]] = Counter()
    for address in addresses:
        with closing(HTTPConnection(address, timeout=HANG_S)) as connection:
            connection.request("GET", "/metrics")
            families = text_string_to_metric_families(connection.getresponse().read().decode())
        for sample in (one for family in families for one in family.samples):
            if sample.name == "quorate_request_paths_total":
                counts[sample.labels["kind"], sample.labels["path"], sample.labels["reason"]] += int(sample.value)
    return counts


@pytest.mark.parametrize(
    "client", [pytest.param(name, marks=[pytest.mark.rust] if name.startswith("rust") else []) for name in CLIENTS]
)
def test_ordinary_requests_take_the_fast_path(cluster, tmp_path, client):
    target, metrics = cluster
    keys = administrator_keys(target) if target.credentials else None
    before = request_counts(metrics)
    run_ordinary(target, client, secrets.token_hex(3), tmp_path, ROUNDS, keys)
    counts = request_counts(metrics) - before
    for kind in ("send", "pull"):
        own = {key[1:]: count for key, count in counts.items() if key[0] == kind}
        total = sum(own.values()) - own.get(("slow", "mixed_read"), 0)  # the C extension does not read those
        fast = sum(count for (path, _reason), count in own.items() if path == "fast")
        print(f"{client}: {fast} of {total} {kind}s were fast: {own}")
        assert sum(own.values()) >= ROUNDS and fast >= 0.99 * total > 0, own
