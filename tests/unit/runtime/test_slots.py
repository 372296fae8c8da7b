"""A full pool evicts its stalest holder."""

from __future__ import annotations

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from quorate.runtime.slots import Slots


async def test_a_newcomer_evicts_the_holder_that_has_gone_longest_without_progress(nursery):
    pool, slots, evicted = Slots(3), {}, []

    async def hold(name, task_status):
        with pool.hold() as slots[name]:
            task_status.started()
            await trio.sleep_forever()
        evicted.append(name)

    for name in "abc":
        await nursery.start(hold, name)
    slots["a"].refresh()
    await nursery.start(hold, "d")
    await wait_all_tasks_blocked()
    assert (evicted, len(pool), slots["b"].is_evicted) == (["b"], 3, True)

    slots["c"].freshness, slots["a"].freshness = lambda: 2, lambda: 1
    await nursery.start(hold, "e")
    slots["e"].freshness = lambda: 3
    await nursery.start(hold, "f")
    await wait_all_tasks_blocked()
    assert evicted == ["b", "d", "a"]


@pytest.mark.parametrize("capacity", [16, 1_024])
async def test_a_user_with_few_slots_outlasts_a_user_with_many(nursery, capacity: int) -> None:
    pool, slots = Slots(capacity), []

    async def hold(user, task_status):
        with pool.hold() as slot:
            slot.user = lambda: user
            task_status.started(slot)
            await trio.sleep_forever()

    for user in ["other", "other", *["leaking"] * capacity]:
        slots.append(await nursery.start(hold, user))
    assert [slot.is_evicted for slot in slots[:3]] == [False, False, True]
    assert capacity - 2 <= len(pool) <= capacity
