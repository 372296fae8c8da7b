"""`quorate group pause`, `group resume`, `topic purge` and `dlq dismiss`."""

from __future__ import annotations

import json

import pytest

import quorate
from quorate.cli.exits import USAGE, Failure
from quorate.remoting.codes import ResponseCode
from tests.support.cli import invoke_async
from tests.support.client.fake_cluster import fake_client
from tests.support.client.whole_cluster import whole_cluster


def runner(namesrv, capsys):
    async def run(line):
        capsys.readouterr()
        await invoke_async(*line.split(), "-n", namesrv)
        out = capsys.readouterr().out
        return json.loads(out) if "--json" in line else out

    return run


async def test_a_paused_group_is_shown_and_keeps_its_settings(tmp_path, capsys):
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        run = runner(namesrv, capsys)
        await run("group create g --ordered --max-retries=3 --priority-factor=5 --rate=7")
        before = await mq.admin.group_config("g")
        assert await run("group pause g --json") == {"group": "g", "paused": True}
        assert (await run("group create g --max-retries=3")).endswith(", paused\n")
        for line in ("group list", "group describe g"):
            assert "group g is paused; to continue: quorate group resume g" in await run(line)
        assert (await run("group list --json"))[0]["paused"] is True
        assert "at most 7 messages a second" in await run("group describe g")
        assert await run("group resume g") == "resumed group g\n"
        assert (await run("group describe g --json"))["paused"] is False
        assert await mq.admin.group_config("g") == before
        with pytest.raises(quorate.NoGroup):
            await run("group pause typo")
        with pytest.raises(quorate.InvalidArgument, match="system group"):
            await run("group pause TOOLS_CONSUMER")


@pytest.mark.parametrize("line", ["topic purge jobs", "dlq dismiss g --before 2h --json"])
async def test_hiding_messages_needs_a_confirmation(capsys, line):
    with pytest.raises(Failure, match="for good; pass --yes") as raised:
        await runner("127.0.0.1:1", capsys)(line)
    assert raised.value.exit_code == USAGE


async def test_a_change_that_misses_a_leaderless_group_says_where_it_applies():
    async with fake_client(groups=2, nodes=1) as (cluster, mq):
        cluster.groups["broker-a"].refuse = lambda _request: (ResponseCode.SERVICE_NOT_AVAILABLE, "not leader")
        cluster.groups["broker-b"].refuse = lambda _request: (ResponseCode.SUCCESS, "")
        with pytest.raises(quorate.Unavailable, match=r"broker-a is unavailable .* applies in broker-b; repeat"):
            await mq.admin.create_group(quorate.SubscriptionGroupConfig(group_name="g"), attributes={})


async def test_a_broker_that_cannot_purge_is_named():
    async with fake_client() as (cluster, mq):
        await mq.send("jobs", "x")
        cluster.groups["broker-a"].refuse = lambda _request: (ResponseCode.REQUEST_CODE_NOT_SUPPORTED, "")
        with pytest.raises(quorate.QuorateError, match=r"broker-a cannot purge jobs: upgrade it to Quorate 0\.4\.0"):
            await mq.admin.purge_topic("jobs")
