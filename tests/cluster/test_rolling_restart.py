"""`quorate health`, `quorate restart --rolling` and signals, on real processes."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from quorate.cluster.config import default_text
from tests.support.cluster.harness import Cluster, cluster, quorate, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(400)]

THREE_NAMESRVS = default_text().replace(
    '[[namesrv]]\nname = "ns0"\nlisten = "127.0.0.1:9876"\n',
    "".join(
        f'[[namesrv]]\nname = "ns{k}"\nlisten = "127.0.0.1:{9876 + k}"\npeer = "127.0.0.1:{9886 + k}"\n'
        for k in range(3)
    ),
)


def run(running: Cluster, *words: str) -> tuple[int, Any]:
    """Return a command's exit code, and its JSON output or error."""
    ran = quorate(*words, "--json", "--data", str(running.data), check=False, within_s=300)
    return ran.returncode, json.loads(ran.stderr if ran.returncode else ran.stdout)


def is_waiting(running: Cluster, name: str) -> bool:
    return "waiting to stop" in (running.data / "logs" / f"{name}.log").read_text()


def test_a_secured_cluster_of_two_groups_and_three_name_servers_is_restarted(tmp_path: Path) -> None:
    with cluster(tmp_path / "data", "--groups", "2", config=THREE_NAMESRVS, secure=True) as running:
        assert run(running, "user", "list")[0] == 0, "`up` returned before a broker had registered"
        health = running.run_json("health", "--wait", "--check", "safe-to-stop")
        leaders = [node["name"] for node in health if node["leader"]["ok"] and node["group"]]
        before = {name: running.pid(name) for name in running.processes()}
        order = running.run_json("restart", "--rolling", "--dry-run")["order"]
        assert (sorted(order[:3]), [order[5], order[8]]) == (["ns0", "ns1", "ns2"], leaders)
        assert {name: running.pid(name) for name in before} == before

        code, document = run(running, "restart", "--rolling")
        assert code == 0, document
        after = {node["restarted"]: node["pid"] for node in document["nodes"]}
        assert after == {name: running.pid(name) for name in before}
        assert not set(after.values()) & set(before.values())
        running.run_json("health", "--wait")


def test_a_rolling_restart_ends_at_a_node_that_does_not_come_back(tmp_path: Path) -> None:
    with cluster(tmp_path / "data") as running:
        running.run_json("health", "--wait")
        _, broken, *others = running.run_json("restart", "--rolling", "--dry-run")["order"]
        pids = [running.pid(name) for name in others]
        (running.data / broken / "raft" / "format.json").write_text("not JSON")
        code, error = run(running, "restart", "--rolling")
        assert (code, error["restarted"]) == (1, ["ns0"])
        assert error["error"].startswith(f"{broken} has not come back")
        assert "format.json" in error["error"]

        code, error = run(running, "restart", "--rolling")
        assert (code, error["restarted"]) == (5, [])
        assert run(running, "health")[0] == 5
        assert run(running, "health", broken)[0] == 3
        assert run(running, "health", others[0], "--check", "safe-to-stop", "--wait", "--timeout", "1")[0] == 4
        assert [running.pid(name) for name in others] == pids


@pytest.mark.parametrize("names", [("n0", "n1"), ("ns0", "ns1")])
def test_nodes_that_are_signalled_together_take_turns(tmp_path: Path, names: tuple[str, str]) -> None:
    with cluster(tmp_path / "data", "--no-restart", config=THREE_NAMESRVS) as running:
        running.run_json("health", "--wait", "--check", "safe-to-stop")
        running.run_json("health", "--wait")

        def signal_both() -> tuple[str, str]:
            """Return the node that has left, and the one that waits."""
            for name in names:
                running.signal(name, signal.SIGTERM)
            (gone,) = wait_for(lambda: [name for name in names if running.pid(name) is None], 30, "one has left")
            (waiting,) = set(names) - {gone}
            wait_for(lambda: is_waiting(running, waiting), 30, "the other waits")
            return gone, waiting

        gone, waiting = signal_both()
        running.restart(gone)
        running.wait_down(waiting)
        running.restart(waiting)
        running.run_json("health", "--wait")

        _, waiting = signal_both()
        running.signal(waiting, signal.SIGTERM)
        running.wait_down(waiting)
        assert not any("not safe" in (running.data / "logs" / f"{name}.log").read_text() for name in names)
