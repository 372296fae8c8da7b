"""The console shows which Celery tasks wait, are scheduled or dead, and why a queue is stuck."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from quorate._celery_format import decode_task
from quorate.cli.dlq import _task_cells
from quorate.console.page import url
from tests.support.celery_tasks import declare_queue, envelope, send_task, stored
from tests.support.client.jobs import receive
from tests.support.client.whole_cluster import second_raft_group, secured_cluster, whole_cluster
from tests.support.console.web import console_of

LONG = "я" * 100


def states_of(rows: list[dict[str, Any]]) -> list[tuple[str, str]]:
    return [(row["task"]["id"], row["status"]["state"]) for row in rows]


async def test_a_queues_page_lists_its_tasks_and_says_why_it_is_stuck(tmp_path: Path) -> None:
    async with (
        whole_cluster(tmp_path) as (mq, namesrv, _),
        second_raft_group(tmp_path, namesrv),
        console_of(mq.env, namesrv) as web,
    ):
        topic = await declare_queue(mq)
        address = url("/tasks", name=topic)
        for priority in (0, 9, 5):
            await send_task(mq, topic, f"p{priority}", priority=priority, has_key=priority > 0)
        page = await web.json(address)
        assert states_of(page["waiting"]) == [("p9", "waiting"), ("p5", "waiting"), ("p0", "waiting")]
        assert "No worker consumes this queue." in (await web.get(address)).text

        async with mq.subscribe(topic, group=topic, pop=True, start="first") as inbox:
            for _ in range(3):
                await receive(inbox)
            await trio.sleep(60)
            page = await web.json(address)
            assert sorted(states_of(page["held"])) == [(each, "in_flight") for each in ("p0", "p5", "p9")]
            assert (page["in_flight"], page["waiting"]) == (3, [])
            text = (await web.get(address)).text
            assert "Members have 3 messages, and 0 more are waiting." in text
            assert f"Running or reserved with {mq.client_id.partition('#')[0]} for 6" in text
            await mq.admin.pause_group(topic)
            assert "The group is paused." in (await web.get(address)).text
        assert (await web.get("/tasks?name=orders")).status == 404


async def test_a_queues_page_counts_its_scheduled_tasks_as_far_as_it_can(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("quorate._admin.tasks.COUNTED_PER_PAGE", 2)
    async with (
        whole_cluster(tmp_path) as (mq, namesrv, _),
        second_raft_group(tmp_path, namesrv),
        console_of(mq.env, namesrv) as web,
    ):
        topic, other = await declare_queue(mq), await declare_queue(mq, "other")
        address = url("/tasks", name=topic)
        assert "Scheduled 0 until" in (await web.get(address)).text
        for number, queue in enumerate([other, other, topic, topic, topic]):
            await send_task(mq, queue, f"t{number}", in_s=600 + number)
        await trio.sleep(5)
        for pages, shown in ((3, "3"), (2, "≥ 2"), (1, "–")):
            monkeypatch.setattr("quorate._admin.tasks.COUNTED_PAGES", pages)
            assert f"Scheduled {shown} until" in (await web.get(address)).text
        await mq.admin.purge_topic(topic)
        monkeypatch.undo()
        assert (await web.json(address))["scheduled"] == 0


async def test_every_list_shows_tasks_as_text_and_a_queue_under_its_celery_name(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        name = "<i>" + LONG
        topic, odd = await declare_queue(mq, name), {"task": "<i>pay\u202e", "argsrepr": "('<i>',)"}
        await send_task(mq, topic, "dead", **odd)
        async with mq.subscribe(topic, group=topic, pop=True, start="first") as inbox:
            await inbox.send_back(await receive(inbox), -1)
        far = await send_task(mq, topic, "far", in_s=90 * 86_400, **odd)
        await send_task(mq, topic, "<i>||", in_s=60, retries=1, has_key=True, **odd)
        await send_task(mq, topic, "old", has_key=False, **odd)
        await mq.send("other", "plain", delay=30)
        await trio.sleep(5)
        with_tasks = {
            url("/messages", q="dead"): "Dead",
            url("/messages", q="far"): "in 90 d",
            url("/messages", q="<i>||"): "Awaiting a retry",
            url("/messages", q="old"): "Waiting",
            url("/messages", q=topic): "old",
            url("/message", id=far.offset_message_id): "in 90 d",
            url("/pending"): "90 d",
            url("/pending", topic=topic): "2 shown",
            url("/dead-letters", group=topic): "dead",
            url("/tasks", name=topic): "old",
            url("/topic", name=topic, tab="tail"): "old",
        }
        others = ["/topics", "/groups", "/dead-letters", url("/group", name=topic), url("/topics", q="яя")]
        for address in (*with_tasks, *others):
            reply = await web.get(address)
            assert name in reply.text, address
            assert not reply.elements("i"), address
            assert "W1sic2VjcmV0" not in reply.html, address  # the real arguments in Base64
            if address in with_tasks:
                assert all(each in reply.text for each in (with_tasks[address], "<i>pay\\u202e", "('<i>')")), address
        assert "W1sic2VjcmV0" in (await web.get(url("/message", id=far.offset_message_id, body="text"))).html


async def test_a_list_shows_a_huge_task_by_its_key_and_tag_and_its_page_shows_more(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        receipt = await send_task(mq, await declare_queue(mq), "huge", padding=2_000_000)
        assert [row["preview"] for row in (await web.json("/messages?q=huge"))["messages"]] == ["pay(…)"]
        assert (await web.json(url("/message", id=receipt.offset_message_id)))["message"]["preview"] == "pay('***')"


async def test_a_viewer_sees_only_the_tasks_that_the_rules_allow(tmp_path: Path) -> None:
    async with secured_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        topic = await declare_queue(mq)
        await send_task(mq, topic, "now")
        await send_task(mq, topic, "later", in_s=3600)
        key = await mq.admin.access.create_user("ann", groups=[topic])
        await mq.admin.access.grant("ann", "Cluster:DefaultCluster", ["Get"])
        await trio.sleep(5)
        await web.log_in("ann", key)
        addresses = [url("/tasks", name=topic), "/pending", "/messages?q=now", "/messages?q=later"]
        for may_read in (False, True):
            for address in addresses:
                reply = await web.get(address)
                assert (reply.status, "('***')" in reply.text) == (200, may_read), address
            await mq.admin.access.grant("ann", f"Topic:{topic}", ["Get"])
            await trio.sleep(5)
        assert states_of((await web.json("/messages?q=now"))["messages"]) == [("now", "waiting")]


@pytest.mark.parametrize("digits", [400, 4300])
async def test_a_task_with_a_huge_retry_count_is_listed(tmp_path, digits):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        topic = await declare_queue(mq)
        body = stored(envelope([[], {}], {"task": "add", "id": "odd-task", "retries": int("9" * digits)}))
        await mq.send(topic, body)
        assert "odd-task" in (await web.get(url("/tasks", name=topic))).text
        assert _task_cells(decode_task(body))[2] == "add()"
