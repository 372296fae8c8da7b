"""A task leaves its work queue acknowledged, as a dead letter, or counted and reported."""

import pytest
import trio

import quorate
from tests.support.client.jobs import WORK, declare, finish_all, receive
from tests.support.client.whole_cluster import whole_cluster

QUEUE = quorate.MessageQueue("jobs", "broker-a", 0)
KINDS = pytest.mark.parametrize("kind", [{}, {"pop": True}, {"order_by": "key"}], ids=["pull", "pop", "by key"])


@pytest.mark.parametrize("kind", [{}, {"pop": True}], ids=["pull", "pop"])
@pytest.mark.parametrize("how", ["nak", "reject"])
async def test_a_task_that_fails_without_retry_queues_is_retried_or_becomes_a_dead_letter(tmp_path, kind, how):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 1, WORK)
        await mq.admin.create_group("g", retry_queues=0)
        async with mq.subscribe("jobs", group="g", **kind) as inbox:
            getattr(await receive(inbox), how)()
        await trio.sleep(60)
        await mq.admin.resend_dead_letters("g")
        assert await finish_all(mq, "g", **kind) == [b"0"]


async def test_a_pull_beyond_the_end_is_redirected_to_the_first_unfinished_task(tmp_path):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 3, WORK, "first")
        await mq.pull_consumer("first").commit(QUEUE, 1)
        assert (await mq.pull_consumer("g").pull(QUEUE, 100)).next_offset == 1


@pytest.mark.parametrize("group", ["quick", "slow", "new"])
@pytest.mark.parametrize("to", ["earliest", {0: 2}, "latest"], ids=str)
async def test_the_preview_of_a_reset_reports_what_the_reset_does(tmp_path, group, to):
    async with whole_cluster(tmp_path) as (mq, _, _):
        await declare(mq, 4, WORK, "quick", "slow")
        await mq.admin.create_group("new")
        for name, offset in (("quick", 3), ("slow", 1)):
            await mq.pull_consumer(name).commit(QUEUE, offset)
        [preview] = await mq.admin.reset_offsets(group, "jobs", to, preview=True)
        [done] = await mq.admin.reset_offsets(group, "jobs", to)
        assert (preview, preview.repeated, preview.skipped) == (done, done.repeated, done.skipped)
        waiting = 1 if group == "quick" else 3
        assert len(await finish_all(mq, group)) == waiting + preview.repeated - preview.skipped
