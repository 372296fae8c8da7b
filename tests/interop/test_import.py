"""A store that Apache's broker has just written is imported, and clients continue on three new nodes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
import trio

import quorate
from benchmarks.harness import java
from benchmarks.harness.apache import VERSION, ApacheCluster
from tests.support.apache_stores import SAMPLES
from tests.support.cluster.harness import cluster, wait_for
from tests.support.cluster.harness import quorate as run_quorate

pytestmark = [pytest.mark.interop, pytest.mark.timeout(900)]

TOPICS, QUEUES, PER_QUEUE = 20, 4, 1_250
SETTINGS = {
    "mappedFileSizeCommitLog": str(8 << 20),
    "mappedFileSizeConsumeQueue": "8000",
    "waitTimeMillsInSendQueue": "20000",
    "osPageCacheBusyTimeOutMills": "20000",
}


def import_from_apache(folder: Path) -> None:
    """Fill an Apache broker, stop it, and import its configuration as cluster.toml and its store as `imported`."""
    with ApacheCluster("plain", data=folder, heap="512m", settings=SETTINGS) as apache:
        try:
            apache.start()
        except java.ToolMissing as missing:
            pytest.skip(str(missing))
        broker = apache.wait_until_healthy()
        program = ["-cp", java.class_path("apache_server", VERSION), str(SAMPLES / "WriteStore.java")]
        arguments = [apache.namesrv, broker.address, apache.broker_name, str(TOPICS * QUEUES * PER_QUEUE)]
        subprocess.run(["java", f"-Duser.home={folder}", *program, *arguments], check=True, capture_output=True)
        (home,) = folder.glob("apache-plain-*/n0")
        config = str(folder / "cluster.toml")
        run_quorate("import", "config", str(home / "conf" / "server.conf"), "--output", config)
        command = ("import", "store", str(home / "store"), "--to", str(folder / "imported"), "--config", config)
        assert "a broker is running" in run_quorate(*command, check=False).stderr
        os.kill(broker.pid, signal.SIGTERM)
        wait_for(lambda: not apache.brokers, 120, "the end of Apache's broker", every_s=0.2)
        report = json.loads(run_quorate(*command, "--json").stdout)
    assert (report["topics"], report["messages"], report["warnings"]) == (TOPICS, 100_000, [])


async def check_topic(client: quorate.Client, number: int) -> None:
    topic, consumer = f"topic-{number}", client.pull_consumer("readers")
    queues = await consumer.queues(topic)
    assert len(queues) == QUEUES
    for queue in queues:
        prefix = f"key-{number * QUEUES + queue.queue_id}"
        assert await consumer.query(queue) == PER_QUEUE // 3
        pulled = await consumer.pull(queue, PER_QUEUE // 3, max_messages=1)
        assert pulled.messages[0].body == f"{prefix}-{PER_QUEUE // 3}".encode()
        for offset in range(PER_QUEUE):
            (found,) = await client.admin.query_by_key(topic, f"{prefix}-{offset}")
            assert (found.queue_id, found.queue_offset) == (queue.queue_id, offset)


async def check_topics(namesrv: str) -> None:
    async with quorate.connect(namesrv) as client, trio.open_nursery() as nursery:
        for number in range(TOPICS):
            nursery.start_soon(check_topic, client, number)


def test_every_message_is_found_by_key_and_consumers_continue(tmp_path: Path) -> None:
    import_from_apache(tmp_path)
    config, data = tmp_path / "cluster.toml", tmp_path / "data"
    run_quorate("restore", str(tmp_path / "imported"), "--config", str(config), "--data", str(data))
    with cluster(data, config=config.read_text()) as running:
        former = running.leader()
        running.kill(former)
        running.leader(other_than=former)
        trio.run(check_topics, running.namesrv)
