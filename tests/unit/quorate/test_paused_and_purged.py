"""Consumers of every kind live through a pause of their group and a purge of their topic."""

from __future__ import annotations

import logging

import pytest
import trio

import quorate
from tests.support.client.jobs import fill, receive
from tests.support.client.whole_cluster import secured_cluster, whole_cluster

KINDS = [{}, {"orderly": True}, {"pop": True}, {"pop": True, "orderly": True}, {"broadcast": True}]
every_kind = pytest.mark.parametrize("kind", KINDS, ids=lambda kind: " ".join(kind) or "pull")


async def drain(inbox):
    found = []
    while (message := await inbox.receive(timeout=1.5)) is not None:
        found.append(message.body)
        message.ack()
    return found


@every_kind
async def test_a_paused_consumer_warns_once_and_continues(tmp_path, caplog, kind):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 4, queues=4)
        async with mq.subscribe("jobs", group="g", start="first", **kind) as inbox:
            assert len(await drain(inbox)) == 4
            await mq.admin.pause_group("g")
            for _ in range(4):
                await mq.send("jobs", "waits")
            assert await inbox.receive(timeout=25) is None
            await mq.admin.resume_group("g")
            assert await drain(inbox) == [b"waits"] * 4
    (warning,) = [each.message for each in caplog.records if each.levelno >= logging.WARNING and each.name == "quorate"]
    assert "the group is paused" in warning


async def test_a_pause_takes_back_the_prefetched_messages(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await fill(mq, 20)
        async with mq.subscribe("jobs", group="g", start="first") as inbox:
            first = await receive(inbox)
            await mq.admin.pause_group("g")
            await mq.send("jobs", "20")  # ends the waiting pull
            await trio.sleep(0.1)
            first.ack()
            assert await inbox.receive(timeout=3) is None
            await mq.admin.resume_group("g")
            assert [int(body) for body in await drain(inbox)] == list(range(1, 21))


async def test_a_pause_needs_rights_only_on_the_group_and_keeps_its_settings(tmp_path):
    async with secured_cluster(tmp_path) as (mq, namesrv, cluster):
        await mq.admin.create_group("g", max_reconsume_times=3, attributes={"priority.factor": 5})
        await mq.admin.access.create_user("operator", secret_key="operator-secret")
        await mq.admin.access.grant("operator", "Group:g*", ["Create", "Get"])
        async with quorate.connect(
            namesrv, env=cluster.env, access_key="operator", secret_key="operator-secret"
        ) as own:
            await own.admin.pause_group("g")
            await own.admin.create_group("g", orderly=True, attributes={})
            with pytest.raises(quorate.NoGroup):
                await own.admin.pause_group("gg")
        assert await mq.admin.group_config("g") == quorate.SubscriptionGroupConfig(
            group_name="g",
            consume_enable=False,
            consume_message_orderly=True,
            retry_max_times=3,
            attributes={"priority.factor": "5"},
        )
