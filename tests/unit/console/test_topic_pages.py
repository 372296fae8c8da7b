"""The console's topic list, topic page, live tail and topic forms."""

from __future__ import annotations

from pathlib import Path

import pytest

import quorate
from quorate.remoting.codes import PERM_READ, RequestCode
from tests.support.client.jobs import fill
from tests.support.client.whole_cluster import secured_cluster, whole_cluster
from tests.support.console.web import console_of

PAGE = "/topic?name=jobs"
NEW = {"name": "jobs", "queues": 2, "type": "fifo"}


async def test_the_list_is_filtered_sorted_and_paged(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), console_of(mq.env, namesrv) as web:
        await fill(mq, 3)
        configs = ",".join(f'{{"topicName":"idle-{number:02}","readQueueNums":1}}' for number in range(60))
        body = f'{{"topicConfigList":[{configs}]}}'.encode()
        await mq.admin.call(cluster.address("n0"), RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, body=body)
        await mq.pull_consumer("g").commit(quorate.MessageQueue("jobs", "broker-a", 0), 1)

        last = (await web.json("/topics?page=2"))["topics"]
        assert (last["total"], len(last["rows"]), last["rows"][-1]["figures"]["max_lag"]) == (61, 11, 2)
        assert (await web.json("/topics?sort=rate"))["topics"]["rows"][0]["name"] == "jobs"
        assert "jobs 1 3 " in (await web.get("/topics?q=JOB")).text
        assert "No topic matches" in (await web.get("/topics?q=none")).text
        assert "TBW102" in (await web.get("/topics?kind=system")).text
        assert "Lag g No members 0.1/s 2 " in (await web.get(PAGE)).text
        assert (await web.get("/topic?name=none")).status == 404


async def test_a_topic_is_created_changed_and_deleted(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        assert "Topic jobs was created" in (await web.post("/topics/create", NEW, page="/topics")).text
        for mistake, text in (
            ({}, "A topic with this name exists"),
            ({"name": "a b"}, "letters, digits"),
            ({"name": "%DLQ%g"}, "reserved"),
            ({"name": "new", "queues": 0}, "from 1 to 1,024"),
            ({"name": "new", "type": "lite"}, "Choose one of"),
        ):
            reply = await web.post("/topics/create", {**NEW, **mistake}, page="/topics")
            assert reply.status == 400 and text in reply.text
            assert {**NEW, **mistake}["name"] in [each["value"] for each in reply.elements("input")]

        await mq.send("jobs", "x", queue=quorate.MessageQueue("jobs", "broker-a", 1))
        settings = f"{PAGE}&tab=settings"
        question = await web.post("/topic/change", {**NEW, "queues": 1, "permission": PERM_READ}, page=settings)
        assert "The removed queues hold 1 message, so" in question.text and "no longer be able to send" in question.text
        assert (await mq.admin.topic_config("jobs")).read_queue_nums == 2
        assert "was changed" in (await web.confirm(question)).text
        config = await mq.admin.topic_config("jobs")
        assert (config.read_queue_nums, config.write_queue_nums) == (2, 1)
        assert (config.perm, config.attributes) == (PERM_READ, {"message.type": "FIFO"})

        question = await web.post("/topic/delete", {"name": "jobs"}, page=settings)
        assert "This deletes 1 message." in question.text
        assert "No topics yet" in (await web.confirm(question)).text
        assert (await web.post("/topic/send", {"name": "jobs", "body": "x"}, page=PAGE)).status == 404
        assert "jobs" not in await mq.admin.topics()


async def test_a_test_message_appears_in_the_tail_as_text(tmp_path: Path) -> None:
    tail = f"{PAGE}&tab=tail"
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await mq.admin.create_topic("jobs", queues=1)
        fields = {"name": "jobs", "body": "<script>a</script>\r\nb", "tag": "<i>", "keys": "k l"}
        rejected = await web.post("/topic/send", {**fields, "properties": "colour"}, page=tail)
        assert "as name=value" in rejected.text and "<script>a</script>" in rejected.text
        async with web.watch(tail) as updates:
            assert "Waiting for the first message" in (await updates.receive()).text
            assert "was stored" in (await web.post("/topic/send", {**fields, "properties": "a = b=c"}, page=tail)).text
            await updates.receive()
            update = await updates.receive()
        assert "<script>a</script> b" in update.text and len(update.elements("script")) == 1
        (stored,) = await mq.admin.query_by_key("jobs", "l")
        assert (stored.body, stored.tags, stored.properties["a"]) == (b"<script>a</script>\nb", "<i>", "b=c")
        assert await mq.admin.groups() == []


async def test_a_raft_group_that_does_not_respond_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), console_of(mq.env, namesrv) as web:
        await mq.admin.create_topic("jobs")
        monkeypatch.setattr(cluster.nodes["n0"].broker.jobs, "start", lambda *_, **__: True)
        began = mq.clock.monotonic()
        listed = await web.get("/topics?sort=rate")
        assert "No response from broker-a" in listed.text and "jobs – –" in listed.text
        assert mq.clock.monotonic() - began < 1
        reply = await web.post("/topic/delete", {"name": "jobs", "_confirmed": "yes"}, page=PAGE)
        assert reply.status == 503 and "No response from broker-a" in reply.text


async def test_a_producer_sees_its_topic_but_not_the_messages(tmp_path: Path) -> None:
    async with secured_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await fill(mq, 1)
        await web.log_in("shop", await mq.admin.access.create_user("shop", produce=["jobs"]))
        assert "You may not read this topic" in (await web.get(f"{PAGE}&tab=tail")).text
        assert (await web.get("/nodes")).status == 403
        assert (await web.post("/topic/delete", {"name": "jobs", "_confirmed": "yes"}, page=PAGE)).status == 403
        assert "was stored" in (await web.post("/topic/send", {"name": "jobs", "body": "x"}, page=PAGE)).text
