"""The pages for searching, viewing and resending messages."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import trio

import quorate
from quorate._admin.dead_letters import letter_document
from quorate.console.page import url
from quorate.console.pages import dead_letters, messages
from tests.support.broker.node_rig import cluster_of
from tests.support.client.jobs import receive
from tests.support.client.whole_cluster import secured_cluster, whole_cluster
from tests.support.console.web import Web, console_of
from tests.support.env import wait_until


@pytest.fixture(autouse=True)
def _short_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "PAGE_ROWS", 2)
    monkeypatch.setattr(dead_letters, "LETTERS_PER_PAGE", 2)


async def found(web: Web, text: str) -> list[str]:
    """Return the previews on all pages of a search."""
    page = await web.json(url("/messages", q=text))
    previews = [row["preview"] for row in page["messages"]]
    while page["more"]:
        page = await web.json(page["more"])
        previews += [row["preview"] for row in page["messages"]]
    return previews


async def reject_all(mq: quorate.Client, count: int) -> None:
    async with mq.subscribe("jobs", group="g", start="first") as inbox:
        for _ in range(count):
            await inbox.send_back(await receive(inbox), -1)


async def test_the_search_box(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        first = await mq.send("jobs", "old", key="k")
        await trio.sleep(20)
        for topic, body, key in (("jobs", "a", "k"), ("jobs", "b", "jobs"), ("other", "c", "k"), ("jobs", "d", "5m")):
            await mq.send(topic, body, key=key)
        await trio.sleep(1)
        wanted = {
            "k": "c a old",
            "jobs k": "a old",
            "k 10s": "c a",
            "jobs": "d b a old",
            "jobs 10s": "a b d",
            "topic:jobs until:10s": "old",
            "jobs 2001-01-01 10:00": "old a b d",
            "key:jobs": "b",
            "5m": "d",
            first.message_id: "old",
            first.offset_message_id.lower(): "old",
            "K": "",
        }
        assert {text: " ".join(await found(web, text)) for text in wanted} == wanted
        for text, advice in {
            "": "What you can type",
            "k": "In all topics, newest first",
            "K": "No message was found",
            "jbos k": "There is no topic “jbos”",
            "topic:none": "There is no topic “none”",
            "since:2h": "Add a topic or a key",
            "jobs since:soon": "is not a valid time",
            "jobs since:1h until:2h": "is later than",
        }.items():
            assert advice in (await web.get(url("/messages", q=text))).text
        assert (await web.get("/messages?q=k&after=x")).status == 400


async def test_the_page_of_a_message(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        body = json.dumps({"note": "<b>" * 3000}).encode()  # long enough to be compressed
        receipt = await mq.send("jobs", body, key="k", properties={"<i>": "<b>"})
        await reject_all(mq, 1)
        for address in (url("/message", id=receipt.offset_message_id), url("/message", id=receipt.message_id)):
            page = await web.json(address)
            assert (page["message"]["topic"], json.loads(page["body"]["text"])) == ("jobs", json.loads(body))
            assert page["groups"]["rows"] == [
                {
                    "group": "g",
                    "state": "dead_letter",
                    "reconsume_times": 1,
                    "client_id": None,
                    "since_ms": None,
                    "error": None,
                }
            ]
            assert [event["kind"] for event in page["trace"]["events"]] == ["sent", "stored", "dead_letter"]
        shown = await web.get(url("/message", id=receipt.message_id, topic="%DLQ%g", body="hex"))
        assert "This is a copy" in shown.text
        assert "000000 7b 22" in shown.text
        assert shown.elements("b") == shown.elements("i") == []
        download = await web.get(url("/message/body", id=receipt.offset_message_id))
        assert (download.body, download.headers["content-disposition"][:10]) == (body, "attachment")
        assert (await web.get("/message?id=none")).status == 404


async def test_pending_messages_are_paged(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        assert "No message is waiting" in (await web.get("/pending")).text
        for delay in (300, 100, 200):
            receipt = await mq.send("jobs", "x", key=f"in-{delay}", delay=delay)
        assert "in-200" in (await web.get("/pending")).text
        assert "in-300" in (await web.get((await web.json("/pending"))["more"].replace("format=json", ""))).text
        assert "has not reached its topic" in (await web.get(url("/message", id=receipt.offset_message_id))).text
        async with mq.transaction_producer("shop", lambda _message: None).transaction("jobs", "x", key="half"):
            assert "jobs half shop 0" in (await web.get("/pending?tab=transactions")).text


async def test_dead_letters_are_exported_and_resent(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await mq.admin.create_topic("jobs", queues=1)
        for number, body in enumerate((b"a", b"\xff", "\u2028".encode(), b"d", b"e")):
            await mq.send("jobs", body, key=f"k{number}")
        await reject_all(mq, 5)
        assert "g 5" in (await web.get("/dead-letters")).text
        page = "/dead-letters?group=g"
        first = await web.json(page)
        one, two = (letter["place"] for letter in first["letters"])
        assert [letter["keys"] for letter in (await web.json(first["more"]))["letters"]] == [["k2"], ["k3"]]

        async def resend(**fields: object) -> str:
            return (await web.post("/dead-letters/resend", {"group": "g", **fields}, page=page)).text

        assert "Select at least one" in await resend()
        assert "Resent 1 dead letter to" in await resend(only=one, letter=[two])
        assert "Resent 1 dead letter to the consumer group g. Skipped 1" in await resend(letter=[one, two])
        letters = await mq.admin.dead_letters("g")
        exported = (await web.get(first["export"])).html.splitlines()
        bodies = [{"body": "a"}, {"body_hex": "ff"}, {"body": "\u2028"}, {"body": "d"}, {"body": "e"}]
        documents = [letter_document(letter) | body for letter, body in zip(letters, bodies, strict=True)]
        assert [json.loads(line) for line in exported] == documents
        assert [letter.is_resent for letter in letters] == [True, True, False, False, False]
        assert len((await web.get("/dead-letters/export?group=g&unsent=on")).html.splitlines()) == 3
        for address, result in ((f"{page}&q=k4", "Resent 1 dead"), (page, "Resent 2 dead"), (page, "Nothing was")):
            question = await web.post("/dead-letters/resend-all", {"group": "g"}, page=address)
            assert result in (await web.confirm(question)).text
        assert (await web.get("/dead-letters?group=none")).status == 404


async def test_a_raft_group_that_is_down_is_named(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        receipt = await mq.send("jobs", "here", key="k")
        await reject_all(mq, 1)
        async with cluster_of(1, tmp_path / "b", (namesrv,), broker_name="broker-b") as (other, _):
            node = other.nodes[await other.leader()]
            await wait_until(lambda: node.registration.registered_as)
            node.router.on_frames = lambda *_: None
            for address in ("/messages?q=k", f"/message?id={receipt.message_id}", "/pending", "/dead-letters?group=g"):
                began = mq.clock.monotonic()
                reply = await web.get(address)
                assert (reply.status, "No response from broker-b" in reply.text) == (200, True)
                assert mq.clock.monotonic() - began < 1


async def test_a_user_sees_what_the_rules_allow(tmp_path: Path) -> None:
    async with secured_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        mine, secret = [await mq.send(topic, f"of {topic}", key="k") for topic in ("jobs", "secret")]
        await reject_all(mq, 1)
        key = await mq.admin.access.create_user("ann", consume=["jobs"], groups=["g"])
        await trio.sleep(5)
        await web.log_in("ann", key)
        assert await found(web, "k") == ["of jobs"]
        assert "You may not see who consumes" in (await web.get(url("/message", id=mine.offset_message_id))).text
        for path in ("/message", "/message/body"):
            assert (await web.get(url(path, id=secret.offset_message_id))).status == 403
        for address in ("/messages?q=secret", "/pending", "/dead-letters?group=g", "/dead-letters/export?group=g"):
            assert (await web.get(address)).status == 403
        await mq.admin.access.grant("ann", "Topic:jobs", ["Get"])
        await trio.sleep(5)
        page = await web.json(url("/message", id=mine.offset_message_id))
        assert [each["state"] for each in page["groups"]["rows"]] == ["unknown"]  # its dead letters are unreadable
        for resource in ("Topic:%DLQ%g", "Group:TOOLS_CONSUMER"):
            await mq.admin.access.grant("ann", resource, ["Sub"])
        await trio.sleep(5)
        (letter,) = (await web.json("/dead-letters?group=g"))["letters"]
        fields = {"group": "g", "only": letter["place"]}
        assert (await web.post("/dead-letters/resend", fields)).status == 403
        await mq.admin.access.grant("ann", "Cluster:DefaultCluster", ["Get"])
        await trio.sleep(5)
        assert "Resent 1 dead letter" in (await web.post("/dead-letters/resend", fields)).text
