"""A worker that runs no Python code keeps its task through a short network outage. Needs root, `nft` and `ss`."""

from __future__ import annotations

import re
import subprocess
import time
from contextlib import closing, contextmanager
from urllib.parse import quote

import pytest
from kombu import pools

from quorate.runtime.faults.namespaces import Namespace
from tests.support.celery_app import make_app, runs, url_of, worker
from tests.support.cluster.harness import cluster, wait_for

pytestmark = pytest.mark.cluster
WAIT_S = 120
INVISIBLE_S = 30
OUTAGE_S = 11
"""Longer than ordinary connections last, and shorter than half of the invisible time."""


@contextmanager
def disconnected(pid):
    """Silently drop all packets of a process's TCP connections, in the calling thread's network namespace."""
    sockets = subprocess.run(["ss", "-Htnp"], capture_output=True, text=True, check=True).stdout
    ports = ", ".join(re.findall(rf"^ESTAB +\d+ +\d+ +\S+:(\d+) .*pid={pid},", sockets, re.MULTILINE))
    rules = f"type filter hook input priority 0; tcp sport {{ {ports} }} drop; tcp dport {{ {ports} }} drop;"
    subprocess.run(["nft", f"table ip outage {{ chain input {{ {rules} }}; }}"], check=True)
    try:
        yield
    finally:
        subprocess.run(["nft", "delete table ip outage"], check=True)


@pytest.mark.parametrize("secure", [False, True], ids=["plaintext", "TLS"])
def test_a_task_that_holds_the_gil_moves_only_after_half_of_the_invisible_time(tmp_path, monkeypatch, secure):
    monkeypatch.setenv("TEST_TRANSPORT_OPTIONS", f'{{"invisible_time": {INVISIBLE_S}}}')
    with (
        closing(Namespace("10.0.0.1", "255.255.255.0")) as namespace,
        namespace.entered(),
        cluster(tmp_path / "data", secure=secure) as running,
    ):
        url = url_of(running.namesrv)
        if secure:
            keys = ":".join(quote(each, safe="") for each in running.keys)
            url = url_of(running.namesrv, keys=f"{keys}@", query=f"?ssl_ca_certs={running.ca}")
        with make_app(url, tmp_path) as app, worker(url, tmp_path, "a", "-P", "solo") as first:
            wait_for(lambda: app.control.ping(timeout=0.5, limit=1), WAIT_S, "the first worker")
            app.tasks["hold_gil_late"].delay("long", 3600)
            wait_for(lambda: runs(tmp_path)["long"], WAIT_S, "the start")
            with worker(url, tmp_path, "b", "-P", "solo"):
                wait_for(lambda: app.control.ping(["b@test"], timeout=0.5), WAIT_S, "the second worker")
                with disconnected(first.pid):
                    time.sleep(OUTAGE_S)
                time.sleep(INVISIBLE_S / 2)  # the brokers' probes would find a connection that the worker has closed
                assert runs(tmp_path)["long"] == 1
                with disconnected(first.pid):
                    cut_at = time.monotonic()
                    wait_for(lambda: runs(tmp_path)["long"] == 2, WAIT_S, "the second start")
                print(f"moved after {(moved_s := time.monotonic() - cut_at):.1f} s")
                assert moved_s > INVISIBLE_S / 2 - 2
        pools.reset()
