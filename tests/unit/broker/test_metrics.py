"""A broker's measurements as a scraper reads them."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest
import trio
from attrs import evolve
from prometheus_client.parser import text_string_to_metric_families

from broker.errors import StartupError
from broker.monitoring import message_metrics, stats
from broker.monitoring.metrics import metrics_page_in_steps
from broker.node import BrokerNode
from broker.stats import BrokerStats, Totals
from broker.timers.delay_service import DelayService
from broker.timers.service import TimerService
from namesrv.config import NamesrvConfig
from namesrv.server import NameServer
from quorate.grpc import messages as pb
from quorate.remoting.codes import RequestCode
from quorate.runtime.env import Env
from tests.support.broker.node_rig import cluster_of, send_ext
from tests.support.broker.processor_rig import broker_config
from tests.support.broker.secured import G, T
from tests.support.env import wait_until
from tests.support.grpc.consumers import dead_letter_request, send_bodies
from tests.support.grpc.rig import ack_request, grpc_rig, send_request

Samples = dict[str, list[tuple[dict[str, str], float]]]


async def scrape(node: BrokerNode) -> Samples:
    assert node.metrics_address is not None
    return await scrape_at(node.env, node.metrics_address)


async def scrape_at(env: Env, address: tuple[str, int]) -> Samples:
    stream = await env.net.dial(*address)
    await stream.send_parts([b"GET /metrics HTTP/1.1\r\nHost: here\r\nConnection: close\r\n\r\n"])
    received = b""
    while data := await stream.receive_some():
        received += data
    await stream.aclose()
    return parse(received.partition(b"\r\n\r\n")[2])


def total(found: Samples, name: str, **wanted: str) -> float | None:
    """Return the sum of a metric's series that have the `wanted` labels, or None if there is no such series."""
    values = [value for labels, value in found.get(name, []) if wanted.items() <= labels.items()]
    return sum(values) if values else None


def parse(page: bytes) -> Samples:
    types = [line for line in page.splitlines() if line.startswith(b"# TYPE")]
    assert len(set(types)) == len(types)
    found: Samples = {}
    for family in text_string_to_metric_families(page.decode()):
        for sample in family.samples:
            found.setdefault(sample.name, []).append((sample.labels, sample.value))
    for name, samples in found.items():  # a scraper takes none of them where one is there twice
        assert len({frozenset(labels.items()) for labels, _ in samples}) == len(samples), name
    return found


async def test_a_leader_tells_its_log_its_peers_and_its_latencies(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path) as (cluster, client):
        leader = cluster.nodes[await cluster.leader()]
        await leader.stop(0)
        del cluster.nodes[leader.config.node_id]
        name = leader.config.node_id
        cluster.configs[name] = evolve(cluster.configs[name], metrics=("127.0.0.1", 0))
        restarted = await cluster.start(name)
        now_leading = cluster.nodes[await cluster.leader()]
        now_leading.group.transfer_leadership(name)
        await wait_until(lambda: restarted.group.is_ready_leader, what="the way back to the scraped node")
        await client.call(cluster.address(name), RequestCode.SEND_MESSAGE_V2, send_ext(), b"body")
        found, led_term = await scrape(restarted), restarted.group.term

    labels, term = found["dledger_term"][0]
    assert labels == {"cluster": "DefaultCluster", "group": "broker-a", "node_id": name}
    assert term == led_term > 0
    assert {labels["role"] for labels, value in found["dledger_role"] if value} == {"leader"}
    assert {labels["remote_id"] for labels, _ in found["dledger_match_lag"]} == {"n0", "n1", "n2"} - {name}
    assert found["rocketmq_messages_in_total"][0][1] == 1
    assert found["dledger_commit_index"][0][1] >= 2
    assert found["dledger_elections_total"][0][1] == 1
    buckets = found["dledger_commit_latency_bucket"]
    counts = [value for _, value in buckets]
    assert buckets[-1][0]["le"] == "+Inf"
    assert counts == sorted(counts)
    assert counts[-1] == found["dledger_commit_latency_count"][0][1] > 0


async def test_the_leader_tells_how_far_groups_are_behind(tmp_path: Path) -> None:
    async with cluster_of(1, tmp_path, metrics=("127.0.0.1", 0)) as (cluster, client):
        node = cluster.nodes[await cluster.leader()]
        for _ in range(3):
            await client.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, send_ext(), b"body")
        topic = send_ext()["b"]
        for group, queue_id in (("G", send_ext()["e"]), ("G", 9), ("H", send_ext()["e"])):
            node.broker.state.offsets.update(group, topic, queue_id, 1)
        node.broker.state.proposer.log_offsets()
        await wait_until(lambda: node.broker.state.offsets.groups.at() == ["G", "H"], what="the offsets")
        lags = (await scrape(node))["rocketmq_consumer_lag_messages"]
        assert [(labels["consumer_group"], labels["topic"], lag) for labels, lag in lags] == [
            ("H", topic, 2),
            ("G", topic, 2),
        ]


async def test_a_taken_port_is_named(env: Env, tmp_path: Path) -> None:
    taken = await env.net.listen("127.0.0.1", 0)
    config = broker_config(tmp_path, nodes=1, metrics=taken.address)
    peer_listener = await env.net.listen("127.0.0.1", 0)
    with pytest.raises(StartupError, match=f"cannot listen on 127.0.0.1:{taken.address[1]}"):
        await BrokerNode(env, config, peer_listener=peer_listener).run()
    await taken.aclose()


async def test_a_scrape_of_many_groups_lets_other_tasks_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: Counter[int] = Counter()

    class Steps(trio.abc.Instrument):
        number = 0

        def after_task_step(self, _task: trio.lowlevel.Task) -> None:
            Steps.number += 1

    async with cluster_of(1, tmp_path, metrics=("127.0.0.1", 0)) as (cluster, client):
        node = cluster.nodes[await cluster.leader()]
        await client.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
        node.state.offsets.restore([[f"G{group}", "T", [[0, 0]]] for group in range(600)])
        min_offset = node.state.queues.min_offset

        def counted(topic: str, queue_id: int) -> int:
            steps[Steps.number] += topic == "T"
            return min_offset(topic, queue_id)

        monkeypatch.setattr(node.state.queues, "min_offset", counted)
        trio.lowlevel.add_instrument(Steps())
        lags = (await scrape(node))["rocketmq_consumer_lag_messages"]
    assert [lag for _labels, lag in lags] == [1] * 600
    assert 0 < max(steps.values()) <= 1_000 < steps.total()


async def test_sums_over_all_nodes_count_each_message_once(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:

        async def figures(*names: str) -> list[float | None]:
            found: Samples = {}
            for broker in rig.brokers():
                for name, samples in parse(await metrics_page_in_steps(broker)).items():
                    found.setdefault(name, []).extend(samples)
            return [total(found, f"rocketmq_{name}", topic=T, node_type="broker", is_system="false") for name in names]

        await send_bodies(rig, b"a", b"b")
        await rig.env.clock.sleep(2)
        await rig.remoting.call(rig.cluster.address(rig.follower), RequestCode.SEND_MESSAGE_V2, send_ext(topic=T), b"c")
        await rig.ok("SendMessage", send_request(), rig.follower)
        first, second, *rest = sorted(await rig.receive(rig.follower), key=lambda message: message.body)
        await rig.ok("SendMessage", send_request())
        await rig.env.clock.sleep(1)
        counts = ("consumer_lag_messages", "consumer_inflight_messages", "consumer_ready_messages")
        assert await figures("messages_in_total", "messages_out_total", *counts) == [5, 4, 5, 4, 1]
        ages = ("consumer_lag_latency_milliseconds", "consumer_lag_latency", "consumer_queueing_latency_milliseconds")
        assert await figures(*ages) == pytest.approx([3000, 3000, 1000], abs=200)

        await rig.ok("AckMessage", ack_request(first))
        await rig.ok("ForwardMessageToDeadLetterQueue", dead_letter_request(second))
        assert await figures("send_to_dlq_messages_total", *counts) == [1, 3, 2, 1]
        assert await figures(*ages) == pytest.approx([1000, 1000, 1000], abs=200)
        for message in (*rest, *await rig.receive()):
            await rig.ok("AckMessage", ack_request(message))
        assert await figures(*counts, *ages) == [0] * 6
        stored, delivered = await figures("throughput_in_total", "throughput_out_total")
        assert delivered and stored and delivered >= stored


async def test_expired_and_resent_messages_count_as_dead_letters(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(retryMaxTimes=0)
        await send_bodies(rig, b"a")
        await rig.receive(invisible_duration=pb.Duration(seconds=10))
        await rig.env.clock.sleep(10)
        await wait_until(lambda: rig.broker().state.queues.max_offset(f"%DLQ%{G}", 0) == 1, what="the expiry")
        for origin in (T, 'no "topic"'):
            ext = {**send_ext(topic=f"%RETRY%{G}"), "i": f"RETRY_TOPIC\x01{origin}\x02", "j": 3}
            await rig.remoting.call(rig.cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, ext, b"b")
        found = parse(await metrics_page_in_steps(rig.broker()))
    dead = {labels["topic"]: count for labels, count in found["rocketmq_send_to_dlq_messages_total"]}
    assert dead == {T: 2, f"%DLQ%{G}": 1, "(overflow)": 0}
    assert total(found, "rocketmq_messages_in_total", is_system="false") == 1


async def test_delays_and_transactions_show_their_number_and_age(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def deliver_nothing(*_arguments) -> None:
        await trio.lowlevel.checkpoint()

    monkeypatch.setattr(TimerService, "_deliver", deliver_nothing)
    monkeypatch.setattr(DelayService, "_deliver", deliver_nothing)
    async with cluster_of(1, tmp_path, metrics=("127.0.0.1", 0)) as (cluster, client):
        node = cluster.nodes[await cluster.leader()]
        half = "TRAN_MSG\x01true\x02PGROUP\x01PG"
        for text in ("DELAY\x011", "DELAY\x011", "DELAY\x019", "TIMER_DELAY_SEC\x012", "TIMER_DELAY_SEC\x0199", half):
            ext = {**send_ext(), "i": f"{text}\x02", "f": 4 if text == half else 0}
            await client.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, ext, b"body")
        assert total(await scrape(node), "rocketmq_timer_dequeue_lag") == 0
        await node.env.clock.sleep(4)
        found = await scrape(node)
    assert total(found, "rocketmq_timing_messages") == 5
    assert total(found, "rocketmq_timer_dequeue_lag") == 3
    assert total(found, "rocketmq_timer_dequeue_latency_milliseconds") == pytest.approx(3000, abs=200)
    assert total(found, "quorate_open_transactions") == total(found, "rocketmq_half_messages") == 1
    assert total(found, "quorate_oldest_transaction_seconds") == pytest.approx(4, abs=0.2)
    assert total(found, "rocketmq_storage_message_reserve_time_milliseconds") == pytest.approx(4000, abs=200)
    seconds = total(found, "dledger_apply_task_latency_sum") or 0
    assert total(found, "dledger_apply_task_latency_milliseconds_sum") == pytest.approx(seconds * 1000)


async def test_lag_beyond_the_limit_is_summed_and_old_messages_are_read_from_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(message_metrics, "SERIES_MAX", 2)
    async with cluster_of(1, tmp_path, metrics=("127.0.0.1", 0)) as (cluster, client):
        node = cluster.nodes[await cluster.leader()]
        for _ in range(4):
            await client.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
        node.state.offsets.restore([[f"G{offset}", "T", [[0, offset]]] for offset in range(4)])
        monkeypatch.setattr(type(node.group), "read_cached", lambda *_arguments: None)
        await node.env.clock.sleep(1)
        found = await scrape(node)
    lags = {labels["consumer_group"]: lag for labels, lag in found["rocketmq_consumer_lag_messages"]}
    assert lags == {"G0": 4, "G1": 3, "(overflow)": 3}
    ages = {labels["consumer_group"]: age for labels, age in found["rocketmq_consumer_lag_latency_milliseconds"]}
    assert ages == pytest.approx({"G0": 1000, "G1": 1000}, abs=200)


def test_no_count_moves_between_series(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stats, "SERIES_MAX", 2)
    counted = BrokerStats("c", 0)

    def after(*topics: str) -> dict[str, int]:
        for topic in topics:
            counted.count_put(topic, 1, 10)
            counted.count_get(topic, "G", 1, 10)
        named, other = counted.stored_series()
        assert counted.delivered_series() == ({f"{topic}@G": each for topic, each in named.items()}, other)
        assert all(each == Totals(each.messages, each.messages * 10) for each in (*named.values(), other))
        return {topic: each.messages for topic, each in {**named, "rest": other}.items()}

    assert after("a", "b") == {"a": 1, "b": 1, "rest": 0}
    counted.forget_topic("a")
    assert after() == {"a": 1, "b": 1, "rest": 0}
    assert after("a", "c", "c", "c") == {"a": 2, "b": 1, "rest": 3}
    counted.forget_topic("b")
    assert after("c") == {"a": 2, "c": 0, "rest": 4}
    assert after("c", "d") == {"a": 2, "c": 1, "rest": 5}


async def test_a_name_server_reports_its_routes_and_requests(env: Env, tmp_path: Path) -> None:
    server = NameServer(env, NamesrvConfig(("127.0.0.1", 0), f"{tmp_path}/ns0", metrics=("127.0.0.1", 0)))
    async with trio.open_nursery() as nursery:
        host, port = await nursery.start(server.run)
        async with cluster_of(1, tmp_path, (f"{host}:{port}",)):
            await wait_until(server.routes.topics, what="the registration")
            assert server.metrics_address is not None
            found = await scrape_at(env, server.metrics_address)
        nursery.cancel_scope.cancel()
    labels = {"cluster": "DefaultCluster", "node_id": "ns0", "node_type": "nameserver", "group": "broker-a"}
    assert found["quorate_namesrv_brokers"] == found["quorate_namesrv_leader_known"] == [(labels, 1)]
    assert total(found, "quorate_namesrv_quorum") == 1
    assert total(found, "quorate_namesrv_topics")
    assert total(found, "quorate_namesrv_requests_total", request_code="register_broker")
