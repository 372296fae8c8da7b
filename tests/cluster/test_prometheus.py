"""The Grafana board, the alert rules and the scaling queries, in a real Prometheus that scrapes a real cluster."""

from __future__ import annotations

import json
import math
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest
import trio
import yaml
from celery import Celery

import quorate
import quorate.celery
from tests.support.cluster import harness
from tests.support.cluster.harness import Cluster, wait_for
from tests.support.procedures.guides import section

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(420),
    pytest.mark.skipif(shutil.which("prometheus") is None, reason="prometheus is not installed"),
]

DEPLOY = Path(__file__).parents[2] / "deploy"
RULES = DEPLOY / "prometheus" / "alerts.yml"
BOARD = json.loads((DEPLOY / "grafana" / "quorate.json").read_text())
VARIABLES = {"cluster": "DefaultCluster", "group": ".*", "topic": ".*", "consumer_group": ".*", "__rate_interval": "1m"}
METRICS_PORTS = (60, 61, 62, 63)
"""The metrics ports of the name server and the brokers, counted from the port base."""
SECOND_METRICS_PORT = 64
PROMETHEUS_PORT = 70
ROCKETMQ_QUERIES = [
    'sum by (topic, message_type) (rate(rocketmq_messages_in_total{node_type="broker", is_system="false"}[1m])) > 0',
    'sum by (cluster, node_id) (rate(rocketmq_throughput_in_total{topic="orders"}[1m])) > 0',
    *(
        f'sum(rate(rocketmq_{name}_out_total{{topic="orders", consumer_group="billing"}}[1m])) > 0'
        for name in ("messages", "throughput")
    ),
    *(
        f'max(rocketmq_consumer_{name}{{topic="orders", consumer_group="billing", is_retry="false"}})'
        for name in ("lag_messages", "ready_messages", "inflight_messages", "lag_latency", "queueing_latency")
    ),
    'sum(rocketmq_consumer_connections{consumer_group="billing", protocol_type="remoting"}) > 0',
    "rocketmq_storage_message_reserve_time_milliseconds > 0",
    "rocketmq_storage_size_bytes > 0",
    "rocketmq_consumer_group_number > 0",
    "rocketmq_timing_messages > 0",
    "rocketmq_commit_messages_total > 0",
    "rocketmq_rollback_messages_total > 0",
    "histogram_quantile(0.99, rate(dledger_replicate_entry_latency_milliseconds_bucket[1m]))",
]
"""Queries with the names and labels that boards for Apache RocketMQ 5 use."""


def board_queries() -> list[str]:
    """Return the query of each panel and variable, with a value for each variable."""
    queries = [target["expr"] for panel in BOARD["panels"] for target in panel["targets"]]
    for variable in BOARD["templating"]["list"]:
        if found := re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]):
            queries.append(f"count by ({found[2]}) ({found[1]}) unless count({found[1]})")
    return [re.sub(r"\$(\w+)", lambda found: VARIABLES[found[1]], query) for query in queries]


class Prometheus:
    """A client of a Prometheus server's HTTP API."""

    def __init__(self, port: int) -> None:
        self._url = f"http://127.0.0.1:{port}"

    def get(self, path: str, **parameters: str) -> Any:
        with build_opener(ProxyHandler({})).open(f"{self._url}/api/v1/{path}?{urlencode(parameters)}") as response:
            return json.load(response)["data"]

    def values(self, query: str) -> list[float]:
        values = (float(series["value"][1]) for series in self.get("query", query=query)["result"])
        return [value for value in values if not math.isnan(value)]

    def has_scraped(self, targets: int) -> bool:
        try:
            return self.values("sum(up)") == [targets]
        except URLError:
            return False  # it is still starting

    def alerts(self) -> set[str]:
        """Return the alerts whose condition holds, even if it has not yet held for as long as the rule demands."""
        alerts = self.get("alerts")["alerts"]
        assert not [alert for alert in alerts if re.search("<no value>|<error", str(alert["annotations"]))]
        return {alert["labels"]["alertname"] for alert in alerts}


@contextmanager
def scraped_cluster(folder: Path, base: int, *, second_group: bool = False) -> Iterator[tuple[Cluster, Prometheus]]:
    """Run a cluster of one name server and three brokers, and a Prometheus that scrapes them every second."""
    targets = [f"127.0.0.1:{base + port}" for port in METRICS_PORTS]
    text = f'[[namesrv]]\nname = "ns0"\nlisten = "127.0.0.1:{base}"\nmetrics = "{targets[0]}"\n'
    text += '[[group]]\nname = "broker-a"\nsegment_bytes = 16777216\n'
    for number, name in enumerate(harness.BROKERS):
        text += f'[[group.node]]\nname = "{name}"\nmetrics = "{targets[1 + number]}"\n'
        text += f'listen = "127.0.0.1:{base + 10 + 10 * number}"\npeer = "127.0.0.1:{base + 15 + 10 * number}"\n'
    if second_group:
        targets.append(f"127.0.0.1:{base + SECOND_METRICS_PORT}")
        text += '[[group]]\nname = "broker-b"\nsegment_bytes = 16777216\n[[group.node]]\nname = "n3"\n'
        text += f'metrics = "{targets[-1]}"\nlisten = "127.0.0.1:{base + 40}"\npeer = "127.0.0.1:{base + 45}"\n'
    settings = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [{"job_name": "quorate", "static_configs": [{"targets": targets}]}],
    }
    (folder / "prometheus.yml").write_text(yaml.safe_dump(settings))
    flags = ["--config.file=prometheus.yml", f"--web.listen-address=127.0.0.1:{base + PROMETHEUS_PORT}"]
    with (
        harness.cluster(folder / "data", "--no-restart", config=text, keeps_ports=True) as running,
        subprocess.Popen(["prometheus", *flags, "--storage.tsdb.path=tsdb"], cwd=folder) as process,
    ):
        try:
            prometheus = Prometheus(base + PROMETHEUS_PORT)
            wait_for(partial(prometheus.has_scraped, len(targets)), 60, "the first scrapes", 0.25)
            yield running, prometheus
        finally:
            process.kill()


async def wait_in_thread(condition: Callable[[], Any], what: str) -> None:
    await trio.to_thread.run_sync(wait_for, condition, 120, what, 0.5)


async def load(client: quorate.Client) -> None:
    """Send and consume plain, delayed and transactional messages until cancelled."""

    async def is_stored(_message: quorate.Message) -> bool:
        return True

    shop = client.transaction_producer("shop", is_stored)
    await client.send("orders", "later", delay=3600)
    async with client.subscribe("orders", group="billing", start="first") as inbox:
        async for message in inbox:
            await message.ack()
            async with shop.transaction("payments", "paid"):
                pass
            async with shop.transaction("payments", "declined") as transaction:
                transaction.roll_back()
            await trio.sleep(0.05)
            await client.send("orders", "next")


async def test_every_query_finds_data_and_only_faults_raise_alerts(tmp_path: Path, other_ports: int) -> None:
    disk = shutil.disk_usage(tmp_path)
    about_this_machine = {"QuorateDiskFilling"} if disk.free < disk.total / 4 else set()
    with scraped_cluster(tmp_path, other_ports) as (running, prometheus):

        async def raised(*names: str) -> None:
            await wait_in_thread(lambda: prometheus.alerts() >= set(names), f"the alerts {names}")

        async with quorate.connect(running.namesrv) as client, trio.open_nursery() as nursery:
            for topic in ("orders", "payments"):
                await client.admin.create_topic(topic, queues=4)
            await client.send("orders", "first")
            nursery.start_soon(load, client)
            for query in board_queries() + ROCKETMQ_QUERIES:
                await wait_in_thread(partial(prometheus.values, query), query)
            (rules,) = [group["rules"] for group in prometheus.get("rules")["groups"]]
            assert {rule["health"] for rule in rules} == {"ok"}
            assert prometheus.alerts() - about_this_machine == set()
            names = set(prometheus.get("label/__name__/values"))
            used = set(re.findall(r"\b(?:dledger|rocketmq|quorate)_\w+", RULES.read_text()))
            assert {name for name in used - names if not name.startswith("rocketmq_tls_")} == set()

            async with client.subscribe("payments", group="audit", start="first") as inbox:
                async for message in inbox:
                    message.reject()
                    break
            nursery.cancel_scope.cancel()
        await raised("QuorateDeadLetters", "QuorateConsumerLagging")

        leader = running.leader()
        first, second = (name for name in harness.BROKERS if name != leader)
        running.stop(first)
        await raised("QuorateNodeDown", "QuorateFollowerBehind")
        assert "QuorateNoLeader" not in prometheus.alerts()
        running.stop(second)
        await raised("QuorateNoLeader")


def scaling_queries() -> tuple[str, str]:
    """Return the Celery guide's query for KEDA, and the one that the Prometheus adapter would make for its HPA."""
    recipes = section("guides/celery.md", "Scaling workers on queue length").blocks("yaml")
    keda, adapter, hpa = map(yaml.safe_load, recipes)
    (trigger,), (rule,), (metric,) = keda["spec"]["triggers"], adapter["externalRules"], hpa["spec"]["metrics"]
    wanted = metric["external"]["metric"]
    assert wanted["name"] == rule["name"]["as"]
    labels = ",".join(f'{name}="{value}"' for name, value in wanted["selector"]["matchLabels"].items())
    query = rule["metricsQuery"].replace("<<.Series>>", rule["seriesQuery"]).replace("<<.LabelMatchers>>", labels)
    return trigger["metadata"]["query"], query


def test_the_scaling_queries_count_each_due_and_unfinished_task_once(tmp_path: Path, other_ports: int) -> None:
    queries, lags = scaling_queries(), 'rocketmq_consumer_lag_messages{topic="shop-queue-celery"} > 0'
    with (
        scraped_cluster(tmp_path, other_ports, second_group=True) as (running, prometheus),
        Celery(broker=f"quorate://{running.namesrv}/shop", set_as_current=False) as app,
        app.connection() as connection,
    ):

        def lengths() -> list[list[float]]:
            return [prometheus.values(query) for query in queries]

        def wait_for_length(count: int) -> None:
            wait_for(lambda: lengths() == [[count]] * 2, 120, f"a length of {count}", 0.25)

        def leaders() -> dict[str, str]:
            series = prometheus.get("query", query=lags)["result"]
            return {each["metric"]["group"]: each["metric"]["node_id"] for each in series}

        def has_new_leader() -> bool:
            found = leaders().get("broker-a", leader)
            assert lengths() == [[20]] * 2
            return found != leader

        assert lengths() == [[], []]
        app.send_task("later", countdown=3600, connection=connection)
        wait_for_length(0)
        for _ in range(20):  # no worker has ever run
            app.send_task("now", connection=connection)
        wait_for_length(20)
        assert leaders().keys() == {"broker-a", "broker-b"}

        running.kill(leader := leaders()["broker-a"])
        wait_for(has_new_leader, 120, "the new leader's metrics", 0.1)

        take = partial(wait_for, partial(connection.default_channel.basic_get, "celery"), 120, "a task")
        in_flight = [take() for _ in range(20)]
        app.send_task("now", connection=connection)
        wait_for_length(21)
        for message in [*in_flight, take()]:
            message.ack()
        wait_for_length(0)
