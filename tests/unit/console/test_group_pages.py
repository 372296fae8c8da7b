"""The console's pages of consumer groups: the list, and the diagnosis of lag."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio
from attrs import evolve

import quorate
from quorate._admin.group_progress import GroupLag, GroupProgress, MemberProgress, QueueProgress, TopicProgress
from quorate.admin import Admin
from quorate.console.app import PAGE_WITHIN_S
from quorate.console.pages.group_diagnosis import diagnose
from quorate.console.sessions import RECHECK_EVERY_S
from quorate.remoting.codes import RequestCode
from tests.support.client.jobs import fill, receive
from tests.support.client.whole_cluster import secured_cluster, whole_cluster
from tests.support.console.web import Web, console_of
from tests.support.env import wait_until

QUEUES = [quorate.MessageQueue("jobs", "broker-a", number) for number in range(2)]
STUCK = {"lag": 900, "age_ms": 90_000, "idle_ms": 90_000}


def group_of(
    *, totals: Any = (), topic: Any = (), queue: Any = (), member: Any = (), is_offline: bool = False
) -> GroupProgress:
    """Return a healthy group of two members and queues. `queue` and `member` change the second of each."""
    members = [
        MemberProgress(name, "", "JAVA", "", 600_000, {"jobs": "*"}, frozenset([owned]))
        for name, owned in zip("ab", QUEUES, strict=True)
    ]
    queues = [
        QueueProgress("jobs", "broker-a", number, 100, 105, 5, 2000, 2000, 50, True, False, (name,))
        for number, name in enumerate("ab")
    ]
    return GroupProgress(
        evolve(GroupLag("g", True, False, False, 2, ("jobs",), 10, 2000, 0, 0, 100, 100, 0), **dict(totals)),
        () if is_offline else (members[0], evolve(members[1], **dict(member))),
        (evolve(TopicProgress("jobs", 10, 2000, 100, 100), **dict(topic)),),
        (queues[0], evolve(queues[1], **dict(queue))),
    )


@pytest.mark.parametrize(
    ("changes", "title"),
    [
        ({}, None),
        ({"is_offline": True}, "No member is online."),
        ({"is_offline": True, "totals": {"lag": 0}}, None),
        ({"totals": {"is_enabled": False}, "queue": STUCK}, "The group is paused."),
        ({"queue": {**STUCK, "is_readable": False}}, "Consumers may not read queue broker-a/1 of jobs."),
        ({"member": {"subscriptions": {"jobs": "paid"}}}, "The members have mismatched subscriptions."),
        ({"member": {"subscriptions": {"other": "*"}}}, "The members have mismatched subscriptions."),
        ({"member": {"subscriptions": {}}}, None),
        (
            {"queue": STUCK, "topic": {"age_ms": 90_000, "consumed_rate": 50}},
            "Member b does not advance in queue broker-a/1 of jobs.",
        ),
        ({"queue": STUCK, "member": {"connected_ms": 3000}}, None),
        ({"queue": {**STUCK, "age_ms": 1000}}, None),
        ({"queue": {**STUCK, "idle_ms": 1000}}, None),
        ({"queue": {**STUCK, "idle_ms": None}}, None),
        ({"queue": {**STUCK, "owners": ()}}, "No member owns queue broker-a/1 of jobs."),
        ({"queue": {"owners": ()}}, None),
        ({"queue": {**STUCK, "owners": (), "is_pop": True}}, "Nothing advances in queue broker-a/1 of jobs."),
        (
            {"queue": {**STUCK, "owners": ()}, "member": {"queues": None}},
            "Nothing advances in queue broker-a/1 of jobs.",
        ),
        (
            {"queue": {**STUCK, "owners": ()}, "member": {"queues": None, "is_silent": True}},
            "Member b does not respond.",
        ),
        ({"topic": {"age_ms": 60_000, "consumed_rate": 40}}, "Consumption is slower than production."),
        ({"topic": {"age_ms": 60_000, "consumed_rate": 150}}, None),
        ({"topic": {"consumed_rate": 40}}, None),
        ({"totals": {"retry_rate": 40}}, "Many messages fail and are retried."),
        ({"totals": {"retries": 9, "age_ms": 60_000}}, "Many messages fail and are retried."),
        ({"totals": {"retry_rate": 1}}, None),
        ({"totals": {"age_ms": 60_000, "rate_limit": 100}}, "The group has a rate limit."),
        ({"totals": {"age_ms": 60_000, "rate_limit": 1_000}}, None),
    ],
)
def test_a_cause_is_stated_only_if_the_figures_show_it(changes: dict[str, Any], title: str | None) -> None:
    assert [finding.title for finding in diagnose(group_of(**changes))] == ([] if title is None else [title])


async def test_the_list_is_sorted_by_lag_and_leads_to_the_cause(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster), console_of(mq.env, namesrv) as web:
        assert "No consumer groups yet" in (await web.get("/groups")).text
        await fill(mq, 9)
        for name, offset in (("a", 9), ("b", 1), ("c", 5)):
            await mq.admin.create_group(name)
            await mq.pull_consumer(name).commit(QUEUES[0], offset)
        await mq.admin.create_group("c", consume_enable=False, max_reconsume_times=3)
        assert "is paused" in (await web.get("/group?name=c")).text
        assert "was resumed" in (await web.post("/group/enable", page="/group?name=c")).text
        config = await mq.admin.group_config("c")
        assert (config.consume_enable, config.retry_max_times) == (True, 3)
        rows = (await web.json("/groups"))["groups"]["rows"]
        assert [(row["group"], row["lag"], row["age_ms"] is not None) for row in rows] == [
            ("b", 8, True),
            ("c", 4, True),
            ("a", 0, False),
        ]
        assert "Total lag 12" in (await web.get("/groups?sort=name")).text
        assert "No consumer group matches" in (await web.get("/groups?q=x")).text
        assert "No member is online. No consumer of this group is connected, and 8 messages are waiting." in (
            (await web.get("/group?name=b")).text
        )
        assert (await web.get("/group?name=x")).status == 404
        for code in (RequestCode.GROUP_LAGS, RequestCode.GROUP_DETAILS):
            del cluster.nodes["n0"].router._routes[code]
        await mq.clock.sleep(2)
        assert "older release" in (await web.get("/groups")).text
        assert "8 messages are waiting" in (await web.get("/group?name=b")).text


async def test_a_member_that_holds_a_message_is_named(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await fill(mq, 3)
        async with mq.subscribe("jobs", group="g", start="first", orderly=True) as inbox:
            await receive(inbox)
            assert "keeping up" in (await web.get("/group?name=g")).text
            await mq.clock.sleep(37)
            found = await web.json("/group?name=g")
            member = found["members"]["rows"][0]["client_id"]
            titles = [finding["title"] for finding in found["findings"]]
            assert titles == [f"Member {member} does not advance in queue broker-a/0 of jobs."]


async def test_a_list_that_takes_long_to_read_arrives_later_and_is_read_once_for_all_users(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    group_lags, readings = Admin.group_lags, []

    async def read_slowly(self: Admin, groups: Any = None, **options: Any) -> list[GroupLag]:
        rows = await group_lags(self, groups, **options)
        if groups is None:
            readings.append(rows)
            await trio.sleep(PAGE_WITHIN_S + 5)
            return [*rows, *(evolve(rows[0], group=f"more-{number}") for number in range(30_000))]
        return rows

    monkeypatch.setattr(Admin, "group_lags", read_slowly)
    async with secured_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await mq.admin.create_group("g")
        other, secret = Web(web.app), await mq.admin.access.create_user("ann")
        await web.log_in("admin", "admin-secret")
        await other.log_in("ann", secret)
        assert "Reading the consumer groups" in (await web.get("/groups")).text
        async with web.watch("/groups") as updates:
            while "Reading" in (shown := await updates.receive()).text:
                pass
        assert "1–50 of 30,001" in shown.text
        assert (await other.json("/groups"))["groups"]["total"] == 0
        await mq.admin.access.grant("ann", "Cluster:*", ["Get"])
        await mq.admin.create_group("g", consume_enable=False)
        await trio.sleep(RECHECK_EVERY_S)
        rows = (await other.json("/groups"))["groups"]["rows"]
        assert (rows[0]["group"], rows[0]["is_enabled"], len(readings)) == ("g", False, 1)
        await mq.admin.access.revoke("ann", "Cluster:*")
        await trio.sleep(20)
        assert (await other.json("/groups"))["groups"]["total"] == 0
        assert "of 30,001" in (await web.get("/groups")).text
        await wait_until(lambda: len(readings) == 2)
