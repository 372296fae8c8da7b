"""Retries and their limits mean the same for pull and POP consumers."""

from __future__ import annotations

import itertools
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import trio

import quorate
from broker.produce.due_times import DueTimes
from broker.remoting import send_back
from broker.service import ErrorCode, Failure
from broker.storage.records import UNIT
from quorate._consume.member import Member
from quorate._consume.redelivery import Redelivery
from quorate.remoting.codes import TIMER_TOPIC, RequestCode, ResponseCode
from tests.support.client.jobs import abandon, expire, fill, out, receive
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until

both_modes = pytest.mark.parametrize("is_pop", [False, True], ids=["pull", "pop"])


@pytest.mark.parametrize("orderly", [False, True], ids=["unordered", "ordered"])
async def test_a_clean_stop_uses_no_attempt_of_prefetched_messages(tmp_path: Path, orderly: bool) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await mq.admin.create_group("g", max_reconsume_times=0)
        await fill(mq, 12)
        seen = []
        for _ in range(4):
            async with (
                quorate.connect(namesrv) as worker,
                worker.subscribe("jobs", group="g", start="first", pop=True, orderly=orderly) as inbox,
            ):
                inbox._membership.demand.count = lambda: 32  # type: ignore[union-attr, method-assign]
                for _ in range(3):
                    message = await receive(inbox)
                    seen.append((int(message.body), message.reconsume_times))
                    message.ack()
        assert sorted(seen) == [(number, 0) for number in range(12)]
        assert out(cluster) == 0
        assert await mq.admin.dead_letters("g") == []


@both_modes
async def test_an_open_message_is_no_dead_letter_after_a_clean_stop(tmp_path: Path, is_pop: bool) -> None:
    options: dict[str, Any] = {"group": "g", "start": "first", "pop": is_pop, "max_reconsume_times": 0}
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 1)
        for _ in range(2):
            async with mq.subscribe("jobs", **options) as inbox:
                assert (await receive(inbox)).reconsume_times == 0


@both_modes
async def test_a_heartbeat_does_not_register_a_leaving_member_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_pop: bool
) -> None:
    unregister = Member._unregister

    async def unregister_before_a_heartbeat(self: Member) -> None:
        await unregister(self)
        self._client.heartbeat_soon()
        await trio.sleep(0.1)

    monkeypatch.setattr(Member, "_unregister", unregister_before_a_heartbeat)
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first", pop=is_pop) as inbox:
            await receive(inbox)
        assert await mq.admin.consumer_connections("g") is None


async def test_leaving_ends_the_waiting_pops(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 0)
        async with mq.subscribe("jobs", group="g", start="first", pop=True) as inbox:
            assert await inbox.receive(timeout=1) is None
            assert len(cluster.nodes["n0"].broker.pop_waits) > 0
        assert len(cluster.nodes["n0"].broker.pop_waits) == 0


@both_modes
@pytest.mark.parametrize(("limit", "deliveries"), [(5, 6), (1, 2), (None, 3)])
async def test_the_subscription_overrides_the_retry_limit_of_the_group(
    tmp_path: Path, is_pop: bool, limit: int | None, deliveries: int
) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        await mq.admin.create_group("g", max_reconsume_times=2)
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first", pop=is_pop, max_reconsume_times=limit) as inbox:
            for attempt in range(deliveries):
                message = await receive(inbox, within_s=2)
                assert (message.topic, message.reconsume_times) == ("jobs", attempt)
                await message.nak(delay=1)
            assert await inbox.receive(timeout=2) is None
        assert [letter.topic for letter in await mq.admin.dead_letters("g")] == ["jobs"]


async def test_the_limit_of_the_subscription_applies_when_a_worker_dies(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await mq.admin.create_group("g", max_reconsume_times=0)
        await fill(mq, 2)
        async with mq.subscribe(
            "jobs", group="g", start="first", pop=True, max_reconsume_times=5, invisible_time=1
        ) as inbox:
            await receive(inbox)
            await cluster.kill("n0")
        await cluster.start("n0")
        await cluster.leader()
        assert out(cluster) > 0
        await wait_until(lambda: out(cluster) == 0)
        assert await mq.admin.dead_letters("g") == []


@both_modes
async def test_without_consume_retries_no_retry_is_delivered(tmp_path: Path, is_pop: bool) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first", pop=is_pop, consume_retries=False) as inbox:
            await (await receive(inbox)).nak(delay=1)
            assert await inbox.receive(timeout=3) is None


@both_modes
async def test_retries_arrive_after_a_change_of_mode(tmp_path: Path, is_pop: bool) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first", pop=is_pop) as inbox:
            await (await receive(inbox)).nak(delay=1)
        async with mq.subscribe("jobs", group="g", pop=not is_pop) as inbox:
            message = await receive(inbox)
            assert (message.topic, message.body, message.reconsume_times) == ("jobs", b"0", 1)


@pytest.mark.parametrize("options", [{}, {"pop": True, "orderly": True}], ids=["pull", "ordered pop"])
async def test_expired_pops_arrive_once_after_a_change_of_mode(tmp_path: Path, options: dict[str, Any]) -> None:
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 3)
        await expire(mq, cluster, "g", 3)
        async with mq.subscribe("jobs", group="g", **options) as inbox:
            for number in range(3):
                message = await receive(inbox)
                assert (message.topic, int(message.body), message.reconsume_times) == ("jobs", number, 1)
                message.ack()
        async with mq.subscribe("jobs", group="g", pop=True) as inbox:
            assert await inbox.receive(timeout=1) is None


async def test_a_group_in_pop_mode_has_longer_to_pop_its_retries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.pop.migration.STALLED_IN_POP_MODE_S", 7.0)
    # The wait must not start again when the group's user changes, as it does after the rotation of a key.
    monkeypatch.setattr("broker.state.replicated.ReplicatedTables.turn_of", lambda *_: str(trio.current_time()))
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 1)
        await expire(mq, cluster, "g", 1)
        mode = b'{"topic": "jobs", "consumerGroup": "g", "mode": "POP", "popShareQueueNum": 0}'
        await mq.admin.call(cluster.address("n0"), RequestCode.SET_MESSAGE_REQUEST_MODE, None, mode)
        async with mq.subscribe("jobs", group="g") as inbox:
            assert await inbox.receive(timeout=7) is None
            assert (await receive(inbox)).body == b"0"


async def test_a_group_named_like_a_pop_retry_topic_has_its_own_retries(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 1)
        await mq.send("other", "of A_jobs")
        await expire(mq, cluster, "A", 1)
        async with mq.subscribe("other", group="A_jobs", start="first") as inbox:
            await (await receive(inbox)).nak(delay=1)
            message = await receive(inbox)
            message.ack()
            assert message.body == b"of A_jobs"
            assert await inbox.receive(timeout=1) is None
        async with mq.subscribe("jobs", group="A", pop=True) as inbox:
            assert (await receive(inbox)).body == b"0"
            assert await inbox.receive(timeout=1) is None


@both_modes
@pytest.mark.parametrize("levels", ["1s 2s 3s 5s", "2h"])
async def test_a_nak_delay_does_not_depend_on_the_delay_levels(tmp_path: Path, is_pop: bool, levels: str) -> None:
    async with whole_cluster(tmp_path, delay_levels=levels) as (mq, _, _):
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first", pop=is_pop) as inbox:
            message = await receive(inbox)
            since = trio.current_time()
            await message.nak(delay=10)
            await receive(inbox, within_s=11)
            assert trio.current_time() - since >= 10


@both_modes
async def test_nak_delays_are_exact_also_for_a_message_that_was_delayed_before(tmp_path: Path, is_pop: bool) -> None:
    async with whole_cluster(tmp_path) as (mq, _, _):
        await mq.send("jobs", "x", delay=0.5)
        async with mq.subscribe("jobs", group="g", start="first", pop=is_pop) as inbox:
            message = await receive(inbox)
            for attempt, delay in enumerate((2.5, 1, 0, 11), 1):
                since = trio.current_time()
                await message.nak(delay=delay)
                message = await receive(inbox, within_s=delay + 0.5)
                assert trio.current_time() - since >= delay
                assert (message.topic, message.reconsume_times) == ("jobs", attempt)


@pytest.mark.parametrize("release", ["current", "with levels only"])
async def test_a_nak_delay_may_be_40_days(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str) -> None:
    if release != "current":
        monkeypatch.setattr(send_back, "optional", lambda _ext, _name, _kind, default: default)
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first") as inbox:
            await (await receive(inbox)).nak(delay=timedelta(days=40))
        due_ms = UNIT.unpack(cluster.nodes["n0"].state.queues.units(TIMER_TOPIC, 0, 0, 1))[2]
        assert due_ms - mq.clock.wall_ms() == pytest.approx(40 * 86_400_000, abs=1000)


async def test_a_nak_delay_is_rounded_up_while_timer_messages_are_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DueTimes, "_check_capacity", lambda *_: Failure(ErrorCode.OVERLOADED, "full"))
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first") as inbox:
            await (await receive(inbox)).nak(delay=2)
            assert await inbox.receive(timeout=4.9) is None
            await receive(inbox, within_s=1)


async def test_a_nak_delay_holds_when_the_send_back_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with whole_cluster(tmp_path, delay_levels="1s") as (mq, _, _):
        call_group = mq._instance.call_group

        async def refusing(name: str, topic: str, code: int, *arguments: Any, **options: Any) -> Any:
            if code == RequestCode.CONSUMER_SEND_MSG_BACK:
                raise quorate.RequestRefused(ResponseCode.SYSTEM_ERROR, "refused", name)
            return await call_group(name, topic, code, *arguments, **options)

        monkeypatch.setattr(mq._instance, "call_group", refusing)
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first") as inbox:
            message = await receive(inbox)
            since = trio.current_time()
            await message.nak(delay=3)
            await receive(inbox, within_s=4)
            assert trio.current_time() - since >= 3


@both_modes
@pytest.mark.parametrize("failures", [1, 100], ids=["short outage", "long outage"])
async def test_a_nak_delay_holds_while_no_broker_takes_the_message_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_pop: bool, failures: int
) -> None:
    send_back, calls = Redelivery.send_back, itertools.count()

    async def failing(self: Redelivery, *arguments: Any) -> bool:
        return next(calls) >= failures and await send_back(self, *arguments)

    monkeypatch.setattr(Redelivery, "send_back", failing)
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 2)
        async with mq.subscribe("jobs", group="g", start="first", pop=is_pop) as inbox:
            message = await receive(inbox)
            since = trio.current_time()
            await message.nak(delay=6)
            assert (await receive(inbox, within_s=1)).body == b"1"
            retry = await receive(inbox, within_s=7)
            assert (retry.body, retry.reconsume_times) == (b"0", 1)
            assert trio.current_time() - since >= 6


async def test_an_interrupted_message_is_retried_soon_whatever_the_delay_levels_are(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path, delay_levels="2h") as (mq, _, _):
        await fill(mq, 2)
        async with mq.subscribe("jobs", group="g", start="first") as inbox:
            await receive(inbox)
            (await receive(inbox)).ack()
        async with mq.subscribe("jobs", group="g") as inbox:
            assert (await receive(inbox)).body == b"0"


@both_modes
async def test_a_retry_level_means_what_the_broker_is_set_to(tmp_path: Path, is_pop: bool) -> None:
    async with whole_cluster(tmp_path, delay_levels="3s") as (mq, _, _):
        await fill(mq, 1)
        async with mq.subscribe("jobs", group="g", start="first", pop=is_pop) as inbox:
            for level in (1, 0, 19):
                message = await receive(inbox, within_s=1)
                await inbox.send_back(message, level)
                assert await inbox.receive(timeout=2.9) is None


async def test_retries_do_not_move_past_a_pop_that_is_not_proposed_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with whole_cluster(tmp_path) as (mq, _, cluster):
        await fill(mq, 0)
        await mq.admin.create_group("g", topics=["jobs"])
        await fill(mq, 3)
        await expire(mq, cluster, "g", 3)
        broker, queue = cluster.nodes["n0"].broker, ("g", "%RETRY%g+jobs", 0)
        async with trio.open_nursery() as nursery:
            with monkeypatch.context() as patch:
                patch.setattr(broker.pop_batcher, "_flush", lambda: None)
                nursery.start_soon(abandon, mq, "g", 1)
                await wait_until(lambda: broker.pop_batcher.has_unproposed(queue))
                await broker.retry_migration._move(queue)
            broker.pop_batcher.flush()
        await wait_until(lambda: out(cluster) == 0)
        async with mq.subscribe("jobs", group="g") as inbox:
            bodies = []
            while message := await inbox.receive(timeout=30):
                bodies.append(message.body)
                message.ack()
        assert sorted(bodies) == [b"0", b"1", b"2"]
