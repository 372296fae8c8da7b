"""Where a subscription continues after its group's offsets were reset."""

import pytest
import trio

from tests.support.client.events import Seen, send_events, worker
from tests.support.client.whole_cluster import now, whole_cluster
from tests.support.env import wait_until


@pytest.mark.parametrize(("to", "start", "first"), [("latest", "first", b"a0"), ("earliest", "last", b"a3")])
async def test_a_broadcast_begins_at_its_start_despite_an_earlier_reset(tmp_path, to, start, first):
    async with whole_cluster(tmp_path) as (mq, _namesrv, _cluster):
        await send_events(mq, "a", 3)
        await trio.sleep(20)
        async with mq.subscribe("events", group="g", broadcast=True):
            await trio.sleep(1)
            await mq.admin.reset_offsets("g", "events", to)
            await trio.sleep(20)
        async with mq.subscribe("events", group="g", broadcast=True, start=start) as inbox:
            await send_events(mq, "a", 1, first=3)
            assert (await inbox.receive(timeout=10)).body == first


@pytest.mark.parametrize("is_paused", [False, True])
async def test_a_reset_repeats_the_messages_that_were_finished_ahead_of_a_slow_key(tmp_path, is_paused):
    seen = Seen()

    async def handle(message):
        await seen.handle(message, 30 if message.body == b"a0" else 0.01)

    async with whole_cluster(tmp_path) as (mq, namesrv, _cluster):
        await send_events(mq, "a", 2)
        await trio.sleep(2)
        middle = now(mq)
        await send_events(mq, "b", 3, first=1)
        async with worker(namesrv, handle, {"group": "g", "start": "first"}, order_by="key"):
            await wait_until(lambda: seen.count == 3)
            if is_paused:
                await mq.admin.pause_group("g")
            await trio.sleep(20)
            await mq.admin.reset_offsets("g", "events", middle)
            await mq.admin.resume_group("g")
            await send_events(mq, "b", 1, first=4)
            await wait_until(lambda: 4 in seen.done["b"], limit=60)
    assert seen.done["b"] == [1, 2, 3, 1, 2, 3, 4]
