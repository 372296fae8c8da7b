"""All steps of closing a client share one deadline."""

from contextlib import asynccontextmanager, suppress

import pytest
import trio

import quorate
from tests.support.client.fake_cluster import fake_cluster
from tests.support.client.jobs import receive
from tests.support.client.messages import fill
from tests.support.client.whole_cluster import second_raft_group, whole_cluster


def freeze(cluster, *, is_frozen=True):
    for node in cluster.groups["broker-a"].nodes.values():
        node.is_frozen = is_frozen
        if not is_frozen:
            node.respond_later()


@asynccontextmanager
async def acknowledged(mq, group):
    async with mq.subscribe("t", group=group, start="first") as inbox:
        yield await receive(inbox)


@pytest.mark.parametrize(
    ("options", "expected_s"), [({}, 6.25), ({"shutdown_timeout": 2}, 2), ({"shutdown_timeout": 20}, 20)]
)
async def test_a_cancelled_program_ends_at_the_deadline_when_the_cluster_is_frozen(env, options, expected_s):
    async with fake_cluster(env) as cluster:
        fill(cluster, 3, queues=1)
        with trio.CancelScope() as scope:
            async with (
                quorate.connect(cluster.namesrv, env=env, **options) as mq,
                acknowledged(mq, "a") as first,
                acknowledged(mq, "b") as second,
            ):
                freeze(cluster)
                first.ack()
                second.ack()
                await mq.send_soon("t", "buffered")
                cancelled_at = trio.current_time()
                scope.cancel()
                await trio.sleep_forever()
        assert trio.current_time() - cancelled_at == pytest.approx(expected_s, abs=0.05)


async def test_a_normal_exit_reports_the_messages_that_the_deadline_has_cut_off(env):
    async with fake_cluster(env) as cluster:
        fill(cluster, 1, queues=1)
        with pytest.raises(quorate.FlushFailed) as failed:
            async with quorate.connect(cluster.namesrv, env=env, shutdown_timeout=2) as mq:
                freeze(cluster)
                await mq.send_soon("t", "buffered")
                exited_at = trio.current_time()
        assert trio.current_time() - exited_at == pytest.approx(2, abs=0.05)
        assert [error.maybe_stored for error in failed.value.errors] == [True]


@pytest.mark.parametrize("options", [{}, {"shutdown_timeout": 20}], ids=str)
async def test_a_normal_exit_outlasts_an_outage_by_default_and_with_a_long_deadline(env, options):
    async def thaw():
        await trio.sleep(12)
        freeze(cluster, is_frozen=False)

    async with fake_cluster(env) as cluster, trio.open_nursery() as nursery:
        fill(cluster, 1, queues=1)
        async with quorate.connect(cluster.namesrv, env=env, **options) as mq, acknowledged(mq, "a") as message:
            freeze(cluster)
            nursery.start_soon(thaw)
            message.ack()
            pending = await mq.send_soon("t", "buffered")
        assert pending.is_stored


async def test_a_program_that_goes_on_gets_the_whole_time_again(env):
    async with fake_cluster(env) as cluster:
        fill(cluster, 1, queues=1)
        async with quorate.connect(cluster.namesrv, env=env, shutdown_timeout=1) as mq:
            async with acknowledged(mq, "a") as message:
                freeze(cluster)
                message.ack()
            freeze(cluster, is_frozen=False)
            await trio.sleep(2)
            pending = await mq.send_soon("t", "buffered")
        assert pending.is_stored


@pytest.mark.parametrize("mode", [{}, {"pop": True}], ids=str)
async def test_a_long_deadline_lets_acknowledgements_outlast_a_restart(tmp_path, mode):
    async def restart():
        await trio.sleep(8)
        await cluster.start("n0")

    async with whole_cluster(tmp_path) as (admin, namesrv, cluster), trio.open_nursery() as nursery:
        await admin.send("t", "job")
        async with (
            quorate.connect(namesrv, env=admin.env, shutdown_timeout=20) as mq,
            mq.subscribe("t", group="g", start="first", **mode) as inbox,
        ):
            message = await receive(inbox)
            await cluster.kill("n0")
            nursery.start_soon(restart)
            message.ack()
        assert (await admin.admin.group_progress("g")).totals.lag == 0


async def test_a_rollback_counts_toward_the_deadline(tmp_path):
    async with whole_cluster(tmp_path) as (admin, namesrv, cluster):
        with suppress(KeyError):
            async with (
                quorate.connect(namesrv, env=admin.env, shutdown_timeout=2) as mq,
                mq.transaction_producer("shop", lambda _message: None).transaction("t", "order"),
            ):
                await cluster.kill("n0")
                await mq.send_soon("t", "buffered")
                failed_at = trio.current_time()
                raise KeyError
        assert trio.current_time() - failed_at == pytest.approx(2, abs=0.05)


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), "3"])
async def test_an_invalid_deadline_is_rejected(env, timeout):
    with pytest.raises(quorate.InvalidArgument, match="shutdown_timeout must be a positive number"):
        async with quorate.connect("127.0.0.1:1", env=env, shutdown_timeout=timeout):
            pass


async def test_a_raft_group_that_is_down_keeps_no_other_from_storing_its_offsets(tmp_path):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.send("healthy", "x")
        async with second_raft_group(tmp_path, namesrv) as other:
            await mq.admin.create_topic("both", queues=1)
            await mq.send("both", "x", queue=quorate.MessageQueue("both", "broker-b", 0))
            async with (
                mq.subscribe("healthy", group="g", start="first") as outer,
                mq.subscribe("both", group="h", start="first") as middle,
                mq.subscribe("both", group="i", start="first") as inner,
            ):
                messages = [await receive(inbox) for inbox in (outer, middle, inner)]
                await other.kill("n0")
                for message in messages:
                    message.ack()
            async with mq.subscribe("healthy", group="g", start="first") as again:
                assert await again.receive(timeout=20) is None
