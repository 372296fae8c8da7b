"""Group and topic administration in the console, message filters, histories, limited users and proxies."""

from __future__ import annotations

from pathlib import Path

import pytest

import quorate
from quorate import _limits as limits
from quorate._admin import search
from quorate.console import history
from quorate.console.page import url
from tests.support.client.jobs import fill
from tests.support.client.whole_cluster import secured_cluster, whole_cluster
from tests.support.console.web import Web, console_of

GROUP = "/group?name=g"
TOPIC = "/topic?name=jobs&tab=settings"


async def test_a_group_is_created_changed_paused_and_deleted(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        new = {"name": "g", "retries": 3, "consume.rate": 100}
        bad = await web.post("/groups/create", {**new, "consume.rate": "<b>"}, page="/groups")
        assert "“consume.rate”. Use 0 to" in bad.text and not bad.elements("b") and await mq.admin.groups() == []
        assert "was created" in (await web.post("/groups/create", new, page="/groups")).text
        assert "name exists" in (await web.post("/groups/create", new, page="/groups")).text
        assert "The group is paused" in (await web.post("/group/pause", page=GROUP)).text
        await web.post("/group/settings", {**new, "retries": 5, "priority.factor": 7}, page="/group/settings?name=g")
        config = await mq.admin.group_config("g")
        assert (config.consume_enable, config.retry_max_times) == (False, 5)
        assert config.attributes == {"consume.rate": "100", "priority.factor": "7"}
        question = await web.post("/group/delete", page=GROUP)
        assert len(await mq.admin.groups()) == 1
        assert "was deleted" in (await web.confirm(question)).text and await mq.admin.groups() == []


async def test_a_topic_is_held_and_purged_and_dead_letters_are_dismissed(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await fill(mq, 3)
        fields = {"name": "jobs", "queues": 1, "type": "mixed", "permission": 6, "hold.unread": "true"}
        bad = await web.post("/topic/change", {**fields, "reserve.time": "soon"}, page=TOPIC)
        assert "“reserve.time”. Use hours above 0" in bad.text
        assert "hold.unread=true" in (await web.confirm(await web.post("/topic/change", fields, page=TOPIC))).text
        for before, text in (("2h", "Purged 0 messages"), ("", "Purged 3 messages")):
            question = await web.post("/topic/purge", {"name": "jobs", "before": before}, page=TOPIC)
            assert text in (await web.confirm(question)).text

        await mq.admin.create_group("g")
        await mq.admin.create_topic("%DLQ%g", queues=1)
        await mq.send("%DLQ%g", "seen")
        question = await web.post("/dead-letters/dismiss", {"group": "g"}, page="/dead-letters?group=g")
        await mq.clock.sleep(0.01)
        await mq.send("%DLQ%g", "arrived after the question")
        reply = await web.confirm(question)
        assert "Dismissed 1 dead letter " in reply.text and "arrived after the question" in reply.text


async def test_a_filter_is_bounded_and_continues(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "PAGE_MESSAGES", 2)
    monkeypatch.setattr(limits, "FILTERED_MESSAGES", 4)
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await mq.admin.create_topic("jobs", queues=1)
        await mq.send("jobs", "Out of stock" + " " * 9000, tag="paid", properties={"region": "eu"})
        await mq.send_batch("jobs", [b"other"] * 5)
        for terms, count in (
            ('body:"out of" tag:paid tag:new', 1),
            ("property:region=eu", 1),
            ("property:region", 1),
            ("tag:paid property:region=us", 0),
        ):
            first = await web.json(url("/messages", q=f"jobs {terms}"))
            assert (first["messages"], first["searched"]["messages"]) == ([], 4)
            rest = await web.get(first["more"].replace("format=json", ""))
            assert "Searched 2 messages" in rest.text and rest.text.count("Out of stock") == count
        assert "Add a topic or a key" in (await web.get("/messages?q=tag:paid")).text


async def test_a_history_is_recorded_between_visits_and_then_ends(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await fill(mq, 3)
        await mq.pull_consumer("g").commit(quorate.MessageQueue("jobs", "broker-a", 0), 1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(history, "SAMPLE_EVERY_S", 1)
            await web.get(GROUP)
            await mq.send("jobs", "more")
            await mq.clock.sleep(3.5)
            lags = [figures[2] for _, figures in (await web.json(GROUP))["history"]]
            assert (len(lags), lags[0], lags[-1]) == (4, 2, 3)
            patch.setattr(history, "KEPT_S", 0)
            await mq.clock.sleep(1)
        assert len((await web.json(GROUP))["history"]) == 1


async def test_a_user_with_one_topic_lands_on_it_and_sees_nothing_forbidden(tmp_path: Path) -> None:
    async with secured_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await fill(mq, 1)
        await mq.admin.create_topic("private")
        await mq.admin.create_group("g")
        secret = await mq.admin.access.create_user("shop", consume=["jobs"], groups=["g"])
        await mq.admin.access.grant("shop", "Topic:jobs", ["Delete"], sources=["192.0.2.1"])
        await web.log_in("shop", secret)
        landing = await web.get("/")
        assert "jobs 1 1 " in landing.text and "private" not in landing.text
        seen, waiting = set(), ["/"]
        while waiting:
            reply = await web.get(waiting.pop())
            forms = {each["action"] for each in reply.elements("form") if each["method"] == "post"}
            assert (reply.status, forms) == (200, {"/logout"}), reply.url
            links = {each["href"] for each in reply.elements("a") if each["href"][0] == "/"}
            new = {
                link for link in links - seen if not any(word in link for word in ("json", "kind=", "sort=", "/body"))
            }
            seen |= new
            waiting += new
        assert {GROUP, TOPIC} <= seen


async def test_new_changes_are_denied_in_a_read_only_console(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        remote = Web(web.app, host="192.0.2.1")
        for path in ("/groups/create", "/group/settings", "/group/pause", "/group/delete", "/topic/purge"):
            assert (await remote.post(path, {"name": "g", "_confirmed": "yes"})).status == 403


@pytest.mark.parametrize("proto", [{"x-forwarded-proto": "https"}, {"forwarded": "for=192.0.2.1;proto=https"}])
async def test_a_proxy_sets_the_prefix_and_makes_the_cookie_secure(tmp_path: Path, proto: dict[str, str]) -> None:
    async with secured_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        headers = {**proto, "x-forwarded-prefix": "/mq/"}
        reply = await web.request("GET", "/topics", headers=headers)
        assert reply.headers["location"] == "/mq/login?next=%2Ftopics"
        assert {"Secure", "Path=/mq"} <= set(reply.headers["set-cookie"].split("; "))
        login = await web.request("GET", "/login", headers=headers)
        assert login.elements("form")[0]["action"] == "/mq/login" and "not encrypted" not in login.text
        assert (await web.request("GET", "/", headers={"x-forwarded-prefix": "//example.com"})).status == 400
