"""Keys keep their queues while a whole Raft group is down, and move only if an operator wants that."""

from contextlib import asynccontextmanager

import pytest
import trio

import quorate
from namesrv.route_manager import RouteManager
from quorate._admin.drain import DrainAdmin
from quorate._session.routes import POLL_S
from quorate.remoting.codes import RequestCode
from tests.support.client.whole_cluster import second_raft_group, whole_cluster

IN_A, IN_B = "0", "1"


@asynccontextmanager
async def two_groups(folder):
    async with whole_cluster(folder) as (mq, namesrv, _), second_raft_group(folder, namesrv) as second:
        await mq.admin.create_topic("events", queues=1)
        assert (await mq.send("events", "x", order_key=IN_B)).broker_name == "broker-b"
        yield mq, namesrv, second


async def stop(group):
    await group.kill("n0")
    await trio.sleep(POLL_S + 2)


async def send(mq, how, key):
    if how == "transaction":
        async with mq.transaction_producer("shop", lambda _: None).transaction(
            "events", "x", order_key=key
        ) as transaction:
            return transaction.receipt
    options = {"selector": quorate.by_key(key)} if "selector" in how else {how.split()[0]: key}
    return await (
        await mq.send_soon("events", "x", timeout=3, **options) if "soon" in how else mq.send("events", "x", **options)
    )


async def test_a_key_of_a_group_that_is_down_fails_or_waits_in_old_and_new_producers(tmp_path):
    async with two_groups(tmp_path) as (mq, namesrv, second), quorate.connect(namesrv) as new:
        await stop(second)
        for client in (mq, new):
            for how in ("order_key", "order_key soon", "selector", "selector soon", "message_id", "transaction"):
                assert (await send(client, how, IN_A)).broker_name == "broker-a"
                with pytest.raises(quorate.SendFailed, match="Raft group broker-b is down") as failure:
                    await send(client, how, IN_B)
                assert not failure.value.maybe_stored
            assert [(await client.send("events", "x")).attempts for _ in range(2)] == [1, 1]
        pending = await new.send_soon("events", "x", order_key=IN_B)
        await second.start("n0")
        assert (await pending).broker_name == "broker-b"


async def test_a_producer_remembers_a_group_that_a_restarted_name_server_has_never_seen(tmp_path, monkeypatch):
    async with two_groups(tmp_path) as (mq, _, second):
        monkeypatch.setattr(RouteManager, "_remember_queues", lambda *_: None, raising=False)
        await stop(second)
        with pytest.raises(quorate.SendFailed):
            await mq.send("events", "x", order_key=IN_B)


async def test_a_key_does_not_create_its_topic_in_another_group(tmp_path):
    async with two_groups(tmp_path) as (mq, namesrv, second), quorate.connect(namesrv) as new:
        await mq.admin.create_topic("placed", raft_groups=["broker-b"])
        await stop(second)
        with pytest.raises(quorate.SendFailed):
            await new.send("placed", "x", order_key=IN_A)


@pytest.mark.parametrize("how", ["drained", "wiped", "topic deleted"])
async def test_keys_leave_a_group_that_was_given_up(tmp_path, how):
    async with two_groups(tmp_path) as (mq, namesrv, second), quorate.connect(namesrv) as operator:
        if how == "drained":
            await DrainAdmin(operator).set_draining("broker-b", True)
            while len((await operator.admin.route("events")).writable) > 1:
                await operator.clock.sleep(0.1)
        await stop(second)
        if how == "wiped":
            await operator.routes.call_name_server(RequestCode.WIPE_WRITE_PERM_OF_BROKER, {"brokerName": "broker-b"})
        elif how == "topic deleted":
            await DrainAdmin(operator).forget("broker-b")
            await operator.admin.delete_topic("events")
            await operator.admin.create_topic("events", queues=1)
        await mq.routes.refresh("events")
        for client in (mq, operator):
            assert (await client.send("events", "x", order_key=IN_B)).broker_name == "broker-a"


async def test_a_client_is_not_ready_while_a_whole_group_of_its_topic_is_down(tmp_path):
    async with two_groups(tmp_path) as (mq, _, second):
        await stop(second)
        assert not await mq.is_ready("events")
