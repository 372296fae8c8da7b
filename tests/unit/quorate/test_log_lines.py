"""What a consumer says through `logging`: each problem once, and nothing about what mends itself."""

from __future__ import annotations

import logging

import pytest

import quorate
from quorate import pull
from quorate._consume import queue_puller as assignment
from quorate._consume import rebalancing as membership
from quorate.pull import PullResult
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from tests.support.client.fake_cluster import fake_client
from tests.support.client.messages import fill, take
from tests.support.env import wait_until


def warned(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


async def test_a_worker_that_starts_before_the_first_message_warns_of_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "quorate")
    async with fake_client() as (cluster, mq), mq.subscribe("t", group="g", start="first") as inbox:
        await wait_until(lambda: cluster.route_requests >= 4, what="looks at both topics, twice")
        fill(cluster, 3)
        assert len(await take(inbox, 3)) == 3
    assert not warned(caplog)
    assert [text for text in caplog.messages if text.startswith("queues taken") and "topic='t'" in text]


async def test_offsets_that_cannot_be_stored_are_reported_at_the_end(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "PERSIST_S", 0.01)
    monkeypatch.setattr("quorate._session.shutdown.LEAVE_S", 1.0)  # the client retries for this long
    async with fake_client() as (cluster, mq):
        fill(cluster, 8)
        async with mq.subscribe("t", group="g", start="first") as inbox:
            assert len(await take(inbox, 4)) == 4
            await cluster.kill_group()
            assert not await inbox.persist_now(timeout=0.1)
            assert not await inbox.persist_now(timeout=0.1)
            assert not warned(caplog)
    (text,) = warned(caplog)
    assert "offsets not stored, messages will be redelivered" in text and "t/broker-a/" in text


async def test_nothing_is_told_of_queues_that_have_given_nothing(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "ELECTION_S", 0.1)
    async with fake_client() as (cluster, mq):
        fill(cluster, 8)
        async with mq.subscribe("t", group="g", start="first") as inbox:
            await wait_until(lambda: len(inbox._membership._assignments) >= 4, what="the queues")
            await cluster.kill_group()
    assert not [text for text in warned(caplog) if "be redelivered" in text]


async def test_offsets_that_are_refused_are_reported_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(membership, "PERSIST_S", 0.01)
    async with fake_client() as (cluster, mq):
        fill(cluster, 8)
        group = cluster.groups["broker-a"]
        refused: list[int] = []

        def refuse(request: Command) -> tuple[int, str] | None:
            if request.code != RequestCode.UPDATE_CONSUMER_OFFSET:
                return None
            refused.append(request.code)
            return 16, "the group may not consume"

        group.refuse = refuse
        async with mq.subscribe("t", group="g", start="first") as inbox:
            await take(inbox, 8)
            await wait_until(lambda: len(refused) > 8, what="more tries")
            group.refuse = lambda request: None
    (text,) = warned(caplog)
    assert "offsets are refused, still trying" in text and "the group may not consume" in text


async def test_heartbeats_that_are_refused_are_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    async with fake_client(nodes=1) as (cluster, mq):
        refused = (ResponseCode.SYSTEM_ERROR, "no more clients")
        cluster.groups["broker-a"].refuse = lambda r: refused if r.code == RequestCode.HEART_BEAT else None
        await mq.send("t", b"x")
        for _ in range(3):
            await mq.send_heartbeats()
    (text,) = warned(caplog)
    assert "heartbeats refused" in text and "no more clients" in text


async def test_pulls_that_cannot_be_read_are_reported_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(assignment, "REFUSED_PULL_S", 0.01)
    tries = 0

    async def pull_from(*args: object, **options: object) -> PullResult:
        nonlocal tries
        tries += 1
        if tries <= 5:
            raise quorate.PullFailed("cut short")
        return await pull.pull_from(*args, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(assignment, "pull_from", pull_from)
    async with fake_client() as (cluster, mq):
        fill(cluster, 1, queues=1)
        async with mq.subscribe("t", group="g", start="first", consume_retries=False) as inbox:
            assert await take(inbox, 1) == [b"0"]
    (text,) = warned(caplog)
    assert "cut short" in text
