"""`quorate chaos run --data`: the kit breaks a cluster that it has not started, and leaves it as it was."""

from __future__ import annotations

import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from chaos.live.undo import undo_file
from chaos.live.workloads import WORKLOADS
from quorate.blocking import connect
from quorate.cluster.layout import Layout
from tests.support.cluster.harness import QUORATE, Cluster, cluster, config_with, quorate

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(240)]

SCENARIO = """
name = "{do}"
summary = "For a test."
[phases]
warm = "1s"
chaos = "{chaos}"
[[fault]]
do = "{do}"
at = "1s"
for = "{lasts}"
[expect]
min_acknowledged = 100
"""


@contextmanager
def paused(scenario: Path, running: Cluster) -> Iterator[subprocess.Popen[str]]:
    """A run in which the leader stands still for a long time."""
    scenario.write_text(SCENARIO.format(do="pause", chaos="10m", lasts="9m"))
    command = [*QUORATE, "chaos", "run", str(scenario), "--data", str(running.data), "--out", str(scenario.parent)]
    in_background = partial(signal.signal, signal.SIGINT, signal.SIG_IGN)  # as a shell starts it there
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, preexec_fn=in_background
    ) as kit:
        assert kit.stdout is not None
        said = []
        for line in iter(kit.stdout.readline, ""):
            said.append(line)
            if "is stopped" in line:
                break
        else:
            raise AssertionError("".join(said))
        yield kit
        kit.stdout.read()  # else it ends for want of a reader


def test_a_running_cluster_is_as_before_however_the_kit_ends(tmp_path: Path) -> None:
    with cluster(tmp_path / "data") as running:
        record = Path(undo_file(Layout(str(running.data))))

        with paused(tmp_path / "pause.toml", running) as kit:
            kit.send_signal(signal.SIGINT)
        assert kit.returncode == 130
        assert not record.exists()

        with paused(tmp_path / "pause.toml", running) as kit:
            kit.kill()
        assert record.exists()
        healed = quorate("chaos", "heal", "--data", str(running.data)).stdout.splitlines()
        assert "resumed, pid" in healed[0] and re.fullmatch(r"topic chaos-\w{8}-orders deleted", healed[1])
        assert not record.exists()

        (tmp_path / "kill.toml").write_text(SCENARIO.format(do="kill", chaos="4s", lasts="1s"))
        played = quorate(
            "chaos", "run", str(tmp_path / "kill.toml"), "--data", str(running.data), "--out", str(tmp_path)
        )
        assert "kill: VALID" in played.stdout, played.stdout
        assert played.stdout.splitlines()[-1].count("--data") == 1
        assert quorate("topic", "list", "--data", str(running.data)).stdout == "no topics yet\n"


def test_no_workload_touches_the_topics_and_groups_of_the_clusters_users(tmp_path: Path) -> None:
    kinds = [kind for kind in WORKLOADS if kind != "backlog"]  # it shares the topic of "orders"
    topics = [WORKLOADS[kind][0].topics[0] for kind in kinds]
    groups = ["clerks", "calendar", "warehouse", "packers", "builders", "diarists", "mixed-a", "grpc-clerks", "readers"]
    scenario = SCENARIO.format(do="transfer", chaos="8s", lasts="1s") + f"[workload]\nkinds = {kinds}\nrate = 80"
    (tmp_path / "all.toml").write_text(scenario)
    config = config_with(transaction_check_interval_ms=2000, transaction_timeout_ms=2000)
    with cluster(tmp_path / "data", config=config) as running, connect(running.namesrv) as mq:
        for topic in topics:
            mq.send(topic, "the user's")
        for group in groups:
            mq.admin.create_group(group)

        def contents() -> object:
            queues = {topic: mq.admin.topic_stats(topic).offset_table.values() for topic in topics}
            return (
                {topic: sum(queue.max_offset for queue in each) for topic, each in queues.items()},
                [topic for topic in mq.admin.topics() if topic in topics or "chaos" in topic],
                {row.group: row.topics for row in mq.admin.group_lags()},
            )

        before = contents()
        played = quorate(
            "chaos", "run", str(tmp_path / "all.toml"), "--data", str(running.data), "--out", str(tmp_path)
        )
        assert "transfer: VALID" in played.stdout, played.stdout
        assert contents() == before
