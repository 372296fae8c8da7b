"""The admin API, `quorate group describe` and the console name the keys that a failing or slow message delays."""

from __future__ import annotations

import json
from pathlib import Path

import attrs
import pytest
import trio

import quorate
from quorate.console.pages.group_diagnosis import STALLED_MS
from quorate.remoting.group_reports import DELAYED_KEYS_MAX
from tests.support.cli import invoke_async
from tests.support.client.foreign import ESCAPED, HOSTILE
from tests.support.client.whole_cluster import whole_cluster
from tests.support.console.web import console_of

MARKUP = "<b>"
BAD = HOSTILE + MARKUP


async def test_a_failing_and_a_slow_key_are_named_until_they_go_on(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    is_repaired = trio.Event()

    async def handle(message: quorate.ReceivedMessage) -> None:
        if message.body == b"slow":
            await is_repaired.wait()
        elif message.body == b"bad" and not is_repaired.is_set():
            raise ValueError(f"{BAD}\n")

    async def describe(*flags: str) -> str:
        capsys.readouterr()
        await invoke_async("group", "describe", "g", "-n", namesrv, *flags)
        return capsys.readouterr().out

    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv) as web:
        await mq.admin.create_topic("jobs", queues=1)
        for body, key in (("good", "good"), ("slow", "slow"), ("bad", BAD), ("later", BAD)):
            await mq.send("jobs", body, order_key=key)
        subscribed = mq.subscribe("jobs", group="g", start="first", order_by="key", backoff=[1, 100])
        async with subscribed as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(inbox.run_handler, handle)
            await trio.sleep(2 * STALLED_MS / 1000)
            expected = (
                quorate.DelayedKey(BAD, "jobs", "broker-a", 0, 2, 2, f"ValueError: {BAD}\n"),
                quorate.DelayedKey("slow", "jobs", "broker-a", 0, 1, 0, None),
            )
            assert (await mq.admin.describe_group("g")).delayed_keys == expected
            assert (await mq.admin.group_progress("g")).delayed_keys == expected
            assert json.loads(await describe("--json"))["delayed_keys"] == [attrs.asdict(each) for each in expected]
            shown = ESCAPED + MARKUP
            lines = [" ".join(line.split()) for line in (await describe()).splitlines()]
            assert {rf"{shown} jobs broker-a 0 2 2 ValueError: {shown}\n", "slow jobs broker-a 0 1 0 -"} <= set(lines)
            page = await web.get("/group?name=g")
            assert f"{shown} jobs broker-a/0 2 2 ValueError: {shown}" in page.text
            assert (MARKUP in page.html, set(page.html) & set("\x1b\x07\x9b\u202e")) == (False, set())
            assert [each["kind"] for each in (await web.json("/group?name=g"))["findings"]] == ["delayed"]

            is_repaired.set()
            await trio.sleep(60)
            assert (await mq.admin.group_progress("g")).delayed_keys == ()
            assert "delayed" not in await describe()
            inbox.stop()


async def test_the_report_of_a_topic_is_bounded(tmp_path: Path) -> None:
    async def fail(_message: quorate.ReceivedMessage) -> None:
        raise ValueError

    async with whole_cluster(tmp_path) as (mq, _, _):
        await mq.admin.create_topic("jobs", queues=16)
        for number in range(2 * DELAYED_KEYS_MAX):
            await mq.send_soon("jobs", "x", order_key=f"key-{number}")
        await mq.flush()
        subscribed = mq.subscribe("jobs", group="g", start="first", order_by="key", backoff=100)
        async with subscribed as inbox, trio.open_nursery() as nursery:
            nursery.start_soon(inbox.run_handler, fail)
            await trio.sleep(5)
            assert len((await mq.admin.describe_group("g")).delayed_keys) == DELAYED_KEYS_MAX
            inbox.stop()
