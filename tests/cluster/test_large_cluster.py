"""A cluster with 100,000 consumer groups and 10,000 topics, whose processes may each use 512 MiB.

Every group has a retry topic and offsets, so there are 110,000 topics and 500,000 offsets in all. Run the test with
`-s` to see the duration of each step and the peak memory of each process.
"""

from __future__ import annotations

import json
import re
import resource
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from benchmarks.harness import wire
from dledger.store.format import CHECKPOINT_FILE
from quorate._limits import FRAME_BYTES
from quorate.remoting.codes import RequestCode
from tests.support.cluster.harness import BROKERS, Cluster, cluster, quorate, wait_for
from tests.support.cluster.large import fill, group_name, topic_name
from tests.support.env import HANG_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(1_800)]

GROUPS, TOPICS = 100_000, 10_000
MEMORY_BYTES = 512 * 1024 * 1024
GROUP, TOPIC = group_name(GROUPS - 1), topic_name(TOPICS - 1)
COMMANDS = (
    *(("group", "list"), ("group", "describe", GROUP), ("group", "delete", GROUP, "--preview")),
    *(
        ("topic", "list"),
        ("topic", "list", "--all"),
        ("topic", "describe", TOPIC),
        ("topic", "route", TOPIC),
        ("topic", "status", TOPIC),
    ),
    *(
        ("status",),
        ("health",),
        ("doctor",),
        ("dlq", "list", GROUP),
        ("raft", "list"),
        ("raft", "describe", "broker-a"),
    ),
    ("raft", "drain", "broker-a", "--preview"),
)
PAGES = (
    *("/", "/topics", f"/topic?name={TOPIC}", "/groups", f"/group?name={GROUP}", "/dead-letters", "/pending"),
    *(
        f"/group/reset?name={GROUP}&topic={TOPIC}",
        f"/dead-letters?group={GROUP}",
        "/messages",
        f"/messages?q={TOPIC}",
    ),
    *("/nodes", "/node?name=broker-a/n0", "/clients", "/access", "/audit", "/chaos", "/about"),
)


@contextmanager
def timed(what: str) -> Iterator[None]:
    started = time.monotonic()
    yield
    print(f"{time.monotonic() - started:6.1f} s  {what}")


def fetch(url: str) -> str:
    with timed(url), urllib.request.urlopen(url, timeout=HANG_S) as response:
        return str(response.read().decode())


def children(running: Cluster) -> list[int]:
    """Return the pids of the nodes and the console."""
    supervisor = json.loads((running.data / "up.json").read_text())["supervisor"]["pid"]
    return sorted(map(int, Path(f"/proc/{supervisor}/task/{supervisor}/children").read_text().split()))


def cap_memory(running: Cluster) -> None:
    """Limit the supervisor too, so that a restarted node inherits the limit."""
    for pid in (json.loads((running.data / "up.json").read_text())["supervisor"]["pid"], *children(running)):
        resource.prlimit(pid, resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))


def check_peak_memory(running: Cluster) -> None:
    names = {running.pid(name): name for name in running.processes()}
    for pid in children(running):
        (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
        print(f"peak memory of {names.get(pid, 'the console')}: {int(peak_kib) // 1024} MiB")
        assert int(peak_kib) * 1024 < MEMORY_BYTES


def take_checkpoints(running: Cluster) -> None:
    """Make every broker save a checkpoint, which is the peak of its memory use, by deleting a topic."""
    running.run_json("topic", "create", "short-lived")
    asked_at = time.time()
    running.run_json("topic", "delete", "short-lived", "--yes")

    def are_saved() -> bool:
        try:
            return all((running.data / name / "raft" / CHECKPOINT_FILE).stat().st_mtime > asked_at for name in BROKERS)
        except FileNotFoundError:  # a broker is replacing it
            return False

    wait_for(are_saved, HANG_S, "the checkpoints", 1.0)


def terms(running: Cluster) -> set[int]:
    return {row["term"] for name, row in running.status().items() if name in BROKERS}


def check_listings(running: Cluster) -> None:
    with timed("group list"):
        groups = running.run_json("group", "list")
    assert [(row["group"], row["lag"]) for row in groups] == [(group_name(number), 1) for number in range(GROUPS)]
    assert [row["topic"] for row in running.run_json("topic", "list")] == [
        topic_name(number) for number in range(TOPICS)
    ]


def has_all_routes(running: Cluster) -> bool:
    """The command fails until a broker has registered with a restarted name server."""
    ran = quorate("topic", "list", "--json", "--data", str(running.data), check=False)
    return ran.returncode == 0 and len(json.loads(ran.stdout)) == TOPICS


def check_stock_requests(leader: str) -> None:
    with wire.Connection(leader, HANG_S) as connection:
        for code in (
            RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG,
            RequestCode.GET_ALL_TOPIC_CONFIG,
            RequestCode.GET_BROKER_CONSUME_STATS,
            RequestCode.GROUP_LAGS,
        ):
            with timed(code.name):
                assert f"frame limit of {FRAME_BYTES} bytes" in connection.request(code).remark
        for code in (RequestCode.GET_ALL_CONSUMER_OFFSET, RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_BROKER):
            with timed(code.name):
                assert connection.request(code).code == wire.SUCCESS


def config_of(base: int) -> str:
    """Return a configuration with the metrics ports `base` + 1, 11, 21 and 31."""
    text = f'[[namesrv]]\nname = "ns0"\nlisten = "127.0.0.1:{base}"\nmetrics = "127.0.0.1:{base + 1}"\n'
    text += '[[group]]\nname = "broker-a"\n'
    for name, port in zip(BROKERS, range(base + 10, base + 40, 10), strict=True):
        text += f'[[group.node]]\nname = "{name}"\nlisten = "127.0.0.1:{port}"\n'
        text += f'metrics = "127.0.0.1:{port + 1}"\npeer = "127.0.0.1:{port + 5}"\n'
    return text


def test_every_listing_works_without_an_election(tmp_path: Path, other_ports: int) -> None:
    with cluster(tmp_path / "data", "--console", config=config_of(other_ports), keeps_ports=True) as running:
        cap_memory(running)
        name = running.leader()
        leader, pids, term = "{}:{}".format(*running.address(name)), children(running), terms(running)
        with timed("filling"):
            fill(leader, GROUPS, TOPICS)
        check_listings(running)
        for command in COMMANDS:
            for flags in ((), ("--json",)):
                with timed(" ".join(command + flags)):
                    quorate(*command, *flags, "--data", str(running.data))
        check_stock_requests(leader)
        for page in PAGES:
            fetch(running.document["console"] + page)
        listed = f"{running.document['console']}/groups?format=json"  # the console reads the groups in the background
        shown = wait_for(lambda: (found := json.loads(fetch(listed)))["groups"] and found, HANG_S, "the groups", 1.0)
        assert shown["summary"]["groups"] == shown["summary"]["lag"] == GROUPS
        metrics = "".join(fetch(f"http://127.0.0.1:{other_ports + port}/metrics") for port in (1, 11, 21, 31))
        assert sum(map(float, re.findall(r"(?m)^rocketmq_consumer_lag_messages\{.* (\S+)$", metrics))) == GROUPS
        with timed("checkpoints"):
            take_checkpoints(running)
        assert children(running) == pids
        for other in (each for each in running.processes() if each != name):
            check_peak_memory(running)  # a restart resets it
            with timed(f"restart of {other}"):
                running.restart(other)
        wait_for(lambda: has_all_routes(running), HANG_S, "the routes", 1.0)
        assert terms(running) == term
        check_peak_memory(running)
        with timed("restart of the leader"):
            running.restart(name)
        check_listings(running)
        check_peak_memory(running)
