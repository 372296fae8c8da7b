"""The periodic tasks of a running broker node have their effect, with nothing else to trigger it."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest
import trio

from broker.cluster.registration import ROUTE_WAIT_S
from broker.consume.clients import SCAN_INTERVAL_S
from broker.state.changes import Changes, IdleWait
from quorate.remoting.bodies import HeartbeatData, ProducerData, encode_body
from quorate.remoting.codes import PULL_SUBSCRIPTION, PULL_SUSPEND, RequestCode, ResponseCode
from quorate.runtime.clock import RealClock, next_tick
from tests.support.broker.node_rig import cluster_of, send_ext
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


async def test_a_long_poll_ends_when_its_time_is_up(tmp_path: Path) -> None:
    pull = {
        "consumerGroup": "CG", "topic": "T", "queueId": 0, "queueOffset": 1, "maxMsgNums": 1, "commitOffset": 0,
        "sysFlag": PULL_SUBSCRIPTION | PULL_SUSPEND, "suspendTimeoutMillis": 1_000, "subscription": "*",
        "subVersion": 0,
    }  # fmt: skip
    async with cluster_of(1, tmp_path) as (cluster, client):
        address = cluster.address("n0")
        await client.call(address, RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
        started = trio.current_time()
        await client.call(address, RequestCode.PULL_MESSAGE, pull, accept=(ResponseCode.PULL_NOT_FOUND,))
        assert 1 <= trio.current_time() - started <= 2.1


async def test_a_waiting_pop_ends_when_its_time_is_up(tmp_path: Path) -> None:
    async with cluster_of(1, tmp_path) as (cluster, client):
        address = cluster.address("n0")
        await client.call(address, RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
        pop = {
            "consumerGroup": "CG", "topic": "T", "queueId": 1, "maxMsgNums": 1, "invisibleTime": 5_000, "initMode": 0,
            "pollTime": 1_000, "bornTime": cluster.env.clock.wall_ms(),
        }  # fmt: skip
        started = trio.current_time()
        await client.call(address, RequestCode.POP_MESSAGE, pop, accept=(ResponseCode.POLLING_TIMEOUT,))
        assert 0.9 <= trio.current_time() - started <= 2.1


async def test_rates_are_sampled_and_silent_clients_are_dropped(tmp_path: Path) -> None:
    async with cluster_of(1, tmp_path, client_expiry_s=2.0) as (cluster, client):
        address, broker = cluster.address("n0"), cluster.nodes["n0"].broker
        evictions: list[float] = []
        broker.on_evict.append(lambda: evictions.append(trio.current_time()))
        heartbeat = HeartbeatData(client_id="c", producer_data_set=[ProducerData(group_name="PG")])
        await client.call(address, RequestCode.HEART_BEAT, None, encode_body(heartbeat))
        await trio.sleep(3)
        await client.call(address, RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
        await trio.sleep(SCAN_INTERVAL_S)
        assert broker.stats.put.rate(10) == pytest.approx(0.1, rel=0.1)
        assert client.connected_addresses() == []
        assert len(evictions) == 1


async def test_registration_is_repeated(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path, register_interval_s=1.0) as (mq, namesrv, _cluster):
        await mq.send("T", b"x")
        await trio.sleep(0.5)
        await mq.admin.call(namesrv, RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": "T"})
        assert await mq.routes.ask_name_server("T") is None
        await trio.sleep(1.1)
        assert await mq.routes.ask_name_server("T") is not None


async def test_a_topic_is_created_though_the_name_server_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with whole_cluster(tmp_path) as (mq, _namesrv, cluster):
        registration = cluster.nodes["n0"].registration
        await wait_until(lambda: registration.registered_as, what="the registration")
        monkeypatch.setattr("namesrv.server._Frames.on_frames", lambda *_: None)
        started = trio.current_time()
        topic = {"topic": "T", "defaultTopic": "TBW102", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
        topic |= {"topicFilterType": "SINGLE_TAG", "order": False}
        await mq.admin.call(cluster.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC, topic)
        assert trio.current_time() - started == pytest.approx(ROUTE_WAIT_S, abs=0.1)


class _Steps(trio.abc.Instrument):
    """Counts how often each task runs, by the task's name."""

    def __init__(self) -> None:
        self.by_task: Counter[str] = Counter()

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.by_task[task.name] += 1


async def test_the_services_of_an_idle_group_do_not_poll(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path) as (cluster, client):
        await client.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
        await trio.sleep(3)
        steps = _Steps()
        trio.lowlevel.add_instrument(steps)
        await trio.sleep(4)
        trio.lowlevel.remove_instrument(steps)
    ran = {name.split(".", 3)[-1]: count for name, count in steps.by_task.items() if name.startswith("broker.")}
    assert not ran.keys() & {"DelayService.run", "PopReviver.run", "LeaseService.run", "Maintenance._log_offsets"}
    assert ran["TimerService.run"] == 4, "only the leader wakes, to broadcast its time"


async def test_ordinary_messages_and_offsets_seldom_wake_the_services(tmp_path: Path) -> None:
    async with cluster_of(1, tmp_path) as (cluster, client):
        address, steps = cluster.address("n0"), _Steps()
        await client.call(address, RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, b'{"groupName": "CG"}')
        await client.call(address, RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
        await trio.sleep(3)
        trio.lowlevel.add_instrument(steps)
        for offset in range(80):
            await client.call(address, RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
            commit = {"consumerGroup": "CG", "topic": "T", "queueId": 0, "commitOffset": offset}
            await client.call(address, RequestCode.UPDATE_CONSUMER_OFFSET, commit)
            await trio.sleep(0.05)
        trio.lowlevel.remove_instrument(steps)
    ran = {name.split(".", 3)[-1]: count for name, count in steps.by_task.items()}
    assert ran["Maintenance._log_offsets"] >= 20
    for service in ("DelayService.run", "TimerService.run", "PopReviver.run"):
        assert 4 <= ran[service] <= 16, "a poll every 100 ms would make 40"


async def test_an_idle_wait_misses_no_change() -> None:
    changes, clock = Changes(), RealClock()
    idle = IdleWait(changes, clock)
    assert not await idle.until_change(), "nothing is known about earlier changes"
    changes.announce()
    assert not await idle.until_change(), "the last poll may have missed this change"
    began = clock.monotonic()
    assert await idle.until_change(began + 5)
    assert clock.monotonic() == pytest.approx(began + 5)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(idle.until_change)
        await trio.sleep(100)
        assert nursery.child_tasks
        changes.announce()
    assert not await idle.until_change(), "a busy node polls at its usual interval"


@pytest.mark.parametrize("interval_s", [0.001, 0.05, 0.2, 1.0])
async def test_ticks_advance_despite_rounding(interval_s: float) -> None:
    clock = RealClock()
    await clock.sleep_until(next_tick(clock, interval_s))
    for _ in range(50):
        assert next_tick(clock, interval_s) - clock.monotonic() == pytest.approx(interval_s)
        await clock.sleep_until(next_tick(clock, interval_s))
