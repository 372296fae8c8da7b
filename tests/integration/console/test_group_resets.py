"""Offset resets through the console, and the rights that they need."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

import quorate
from tests.support.client.jobs import fill
from tests.support.client.whole_cluster import secured_cluster, whole_cluster
from tests.support.console.web import console_of

QUEUES = [quorate.MessageQueue("jobs", "broker-a", number) for number in range(2)]
FORM = "/group/reset?name=g&topic=jobs"


async def test_a_reset_applies_exactly_what_its_preview_showed(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await fill(mq, 8, queues=2)
        await mq.admin.create_group("g")
        consumer = mq.pull_consumer("g")
        for queue in QUEUES:
            await consumer.commit(queue, 1)
        future = datetime.fromtimestamp(mq.clock.wall_ms() / 1000 + 60).isoformat()
        for fields, text in (
            ({"to": "earliest"}, "will consume 2 messages again"),
            ({"to": "time", "time": future, "queue": "broker-a/1"}, "will skip 3 messages"),
            ({"to": "offset", "offset": 99, "queue": "broker-a/0"}, "Offset 99 is past the end"),
            ({"to": "offset", "offset": 2}, "Choose one queue"),
            ({"to": "offset", "offset": -1}, "Enter a whole number"),
            ({"to": "time", "time": "noon"}, "Enter a time"),
            ({"to": "latest", "offset": 2}, "choose it as the position"),
            ({"_confirmed": "yes", "plan": "broker-a/7=1"}, "nothing was reset"),
        ):
            assert text in (await web.post("/group/reset", fields, page=FORM)).text
        preview = await web.post("/group/reset", {"to": "latest"}, page=FORM)
        assert "broker-a/0 1 4 3 0" in preview.text
        assert [await consumer.query(queue) for queue in QUEUES] == [1, 1]
        await mq.send("jobs", "after the preview", queue=QUEUES[0])
        assert "broker-a/1: 1 → 4, 3 skipped, 0 repeated" in (await web.confirm(preview)).text
        assert [await consumer.query(queue) for queue in QUEUES] == [4, 4]


async def test_a_consumer_sees_only_its_own_group_and_cannot_reset_it(tmp_path: Path) -> None:
    async with secured_cluster(tmp_path) as (admin, namesrv, _), console_of(admin.env, namesrv) as web:
        await fill(admin, 2)
        for name in ("g", "other"):
            await admin.admin.create_group(name)
        await admin.pull_consumer("g").commit(QUEUES[0], 1)
        await admin.admin.access.create_user("shop", secret_key="shop-secret", consume=["jobs"], groups=["g"])
        await web.log_in("shop", "shop-secret")
        assert "1 message is waiting" in (await web.get("/group?name=g")).text
        assert (await web.get("/group?name=other")).status == 403
        listed = (await web.get("/groups")).body.decode()
        assert ("/group?name=g" in listed, "name=other" in listed) == (True, False)
        forced = {"_confirmed": "yes", "plan": "broker-a/0=2"}
        assert (await web.post("/group/reset", forced, page=FORM)).status == 403
        assert await admin.pull_consumer("g").query(QUEUES[0]) == 1
