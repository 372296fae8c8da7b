"""The command line shows Celery's tasks with their states, and queues under their Celery names."""

from __future__ import annotations

import json

import pytest
import trio

from broker.timers.service import TimerService
from quorate.cli.exits import Failure
from tests.support.celery_tasks import declare_queue, send_task
from tests.support.cli import invoke_async
from tests.support.client.jobs import finish_all, receive
from tests.support.client.whole_cluster import second_raft_group, whole_cluster

LONG = "я" * 100


@pytest.fixture
def run(capsys):
    async def run(namesrv, *words):
        capsys.readouterr()
        await invoke_async(*words, "-n", namesrv)
        text = capsys.readouterr().out
        return json.loads(text) if "--json" in words else text

    return run


@pytest.mark.parametrize("has_key", [True, False])
async def test_a_task_is_found_by_its_id_in_every_state(tmp_path, run, has_key):
    async with whole_cluster(tmp_path) as (mq, namesrv, _), second_raft_group(tmp_path, namesrv):
        topic = await declare_queue(mq, LONG)

        async def task(task_id, *options):
            (found,) = await run(namesrv, "message", "find", task_id, "--json", *options)
            return found["task"]

        async with mq.subscribe(topic, group=topic, pop=True, start="first") as inbox:
            for task_id, in_s in (("dead", 0), ("dead-after-delay", 1), ("done-after-delay", 1), ("done", 0)):
                await send_task(mq, topic, task_id, in_s=in_s, has_key=has_key)
                message = await receive(inbox)
                await (inbox.send_back(message, -1) if "dead" in task_id else message.ack())
            await send_task(mq, topic, "held", has_key=has_key)
            await receive(inbox)
            received_ms = mq.clock.wall_ms()
            await trio.sleep(10)
            held = await task("held")
            assert (held["state"], held["client_id"], held["queue"]) == ("in_flight", mq.client_id, LONG)
            assert 0 <= received_ms - held["since_ms"] < 1000
            text = await run(namesrv, "message", "find", "held")
            assert f"running or reserved, with {mq.client_id} since 20" in text
        await send_task(mq, topic, "waiting", has_key=has_key)
        await send_task(mq, topic, "later", in_s=3600, has_key=has_key)
        await send_task(mq, topic, "again", in_s=3600, retries=2, has_key=has_key)
        await trio.sleep(10)
        states = {"waiting": "waiting", "later": "scheduled", "again": "retry", "held": "retry"}
        states |= {"dead": "dead", "dead-after-delay": "dead", "done-after-delay": "absent"}
        for options in ((), ("--topic", topic)):
            assert {name: (await task(name, *options))["state"] for name in states} == states
        assert (await task("again"))["attempt"] == 3
        with pytest.raises(Failure, match="it has been finished in a work queue"):
            await task("done")

        assert await mq.admin.resend_dead_letters(topic) == 2
        assert (await task("dead"))["state"] == "retry"
        await finish_all(mq, topic, topic, pop=True, start="first")
        assert (await task("dead"))["state"] == "absent"


@pytest.mark.parametrize("has_key", [True, False])
@pytest.mark.parametrize("in_s", [0, 20, 3600])
async def test_a_purged_task_is_not_found(tmp_path, run, in_s, has_key):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_task(mq, topic := await declare_queue(mq), "t", in_s=in_s, has_key=has_key)
        await mq.admin.purge_topic(topic)
        await trio.sleep(30)
        with pytest.raises(Failure, match="purged"):
            await run(namesrv, "message", "find", "t")


@pytest.mark.parametrize("in_s", [0, 6])
async def test_a_dismissed_task_is_not_shown_as_finished(tmp_path, run, in_s):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        topic = await declare_queue(mq)
        async with mq.subscribe(topic, group=topic, pop=True, start="first") as inbox:
            if not in_s:  # an older task keeps the record of the other one in the queue
                await send_task(mq, topic, "older")
                await receive(inbox)
            await send_task(mq, topic, "t", in_s=in_s)
            await inbox.send_back(await receive(inbox), -1)
            await trio.sleep(5)
            assert await mq.admin.dismiss_dead_letters(topic) == 1
            assert "state       not in its queue\n" in await run(namesrv, "message", "find", "t")


async def test_a_task_that_is_overdue_in_the_broker_is_not_shown_as_finished(tmp_path, run, monkeypatch):
    async def stalled(_):
        await trio.sleep_forever()

    monkeypatch.setattr(TimerService, "run", stalled)
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_task(mq, await declare_queue(mq), "t", in_s=6)
        await trio.sleep(12)
        assert "state       not in its queue\n" in await run(namesrv, "message", "find", "t")


async def test_an_id_that_is_not_utf_8_is_searched_without_a_traceback(tmp_path, run):
    async with whole_cluster(tmp_path) as (_, namesrv, _cluster):
        with pytest.raises(Failure, match="no message has the key or id"):
            await run(namesrv, "message", "find", "\udcff")


async def test_a_task_is_shown_as_text_without_its_hidden_arguments(tmp_path, run):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        topic, odd = await declare_queue(mq), "a || b\n\x1b[2J"
        await send_task(mq, topic, odd, in_s=90 * 86_400, task="pay\x1b[31m", padding=2_000_000)
        await trio.sleep(5)
        text = await run(namesrv, "message", "find", odd)
        assert "task        pay\\u001b[31m('***')\ntask id     a || b\\n\\u001b[2J\nqueue       jobs\n" in text
        assert "(in 90 d)" in text
        assert "body" not in text


async def test_a_search_of_tasks_without_keys_says_when_it_has_not_read_all(tmp_path, run, monkeypatch):
    monkeypatch.setattr("quorate._admin.tasks.FILTER_WITHIN_S", 0)
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await send_task(mq, await declare_queue(mq), "old", has_key=False)
        with pytest.raises(Failure, match="in a backlog that is too long to be read"):
            await run(namesrv, "message", "find", "old")


async def test_lists_show_dead_tasks_and_the_names_of_queues(tmp_path, run):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        topic = await declare_queue(mq, LONG)
        await mq.admin.create_topic("not-queue-of-celery")
        receipt = await send_task(mq, topic, "t1", has_key=False)
        async with mq.subscribe(topic, group=topic, pop=True, start="first") as inbox:
            await inbox.send_back(await receive(inbox), -1)
        task = {"id": "t1", "name": "pay", "arguments": "'***'", "eta_ms": None, "attempt": 1}
        assert [each["task"] for each in await run(namesrv, "dlq", "list", topic, "--json")] == [task]
        assert {LONG, "t1", "pay('***')"} <= set((await run(namesrv, "dlq", "list", topic)).split())
        assert "task name             pay\n" in await run(namesrv, "dlq", "show", topic, receipt.message_id)

        listed = await run(namesrv, "topic", "list", "--json")
        assert listed == [{"topic": topic, "celery_queue": LONG}, {"topic": "not-queue-of-celery"}]
        assert (await run(namesrv, "topic", "list")).split() == [topic, "not-queue-of-celery"]
        for words in (("group", "list"), ("group", "describe", topic), ("topic", "describe", topic)):
            assert LONG in await run(namesrv, *words)
            document = await run(namesrv, *words, "--json")
            assert (document[0] if "list" in words else document)["celery_queue"] == LONG


async def test_a_dead_task_is_shown_and_resent_by_its_task_id(tmp_path, run):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        topic = await declare_queue(mq)
        async with mq.subscribe(topic, group=topic, pop=True, start="first") as inbox:
            for task_id in ("t1", "t2"):
                await send_task(mq, topic, task_id)
                await inbox.send_back(await receive(inbox), -1)
            assert (await run(namesrv, "dlq", "show", topic, "t1", "--json"))["task"]["id"] == "t1"
            for count in (1, 0):
                assert (await run(namesrv, "dlq", "resend", topic, "t1", "--json"))["sent"] == count
            assert (await receive(inbox, within_s=40)).keys == ["t1"]


@pytest.mark.parametrize("task_id", ["report 2027-01-02", "shop|7"])
async def test_a_dead_task_is_found_by_a_task_id_that_its_key_escapes(tmp_path, task_id):
    async with whole_cluster(tmp_path) as (mq, _, _cluster):
        topic = await declare_queue(mq)
        async with mq.subscribe(topic, group=topic, pop=True, start="first") as inbox:
            await send_task(mq, topic, task_id)
            await inbox.send_back(await receive(inbox), -1)
            assert await mq.admin.resend_dead_letters(topic, task_id) == 1
