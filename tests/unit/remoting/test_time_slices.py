"""How the clients of a server share the event loop."""

from __future__ import annotations

import pytest
import trio

from quorate.remoting.time_slices import SOFT_LIMIT_S, WAKEUPS_PER_PASS, TimeSlices


async def test_clients_over_budget_queue_and_a_few_resume_in_each_pass(nursery):
    slices = TimeSlices()
    nursery.start_soon(slices.run, trio.current_time)
    slices.begin(100.0)
    assert slices.has_budget
    slices.spent += SOFT_LIMIT_S
    assert not slices.has_budget
    gone_on = []

    async def ask(number):
        await slices.wait()
        gone_on.append(number)

    for number in range(20 * WAKEUPS_PER_PASS):
        nursery.start_soon(ask, number)
    passes = 0
    while len(gone_on) < 20 * WAKEUPS_PER_PASS:
        await trio.lowlevel.checkpoint()
        passes += 1
    assert passes >= 20 and slices.has_budget


def test_an_idle_server_delays_no_client():
    slices = TimeSlices()
    for number in range(1000):
        slices.begin(100.0 + number / 10)
        assert slices.has_budget
        slices.spent += 0.001


def test_the_count_continues_while_clients_keep_the_loop_busy():
    slices = TimeSlices()
    now = 100.0
    for _ in range(25):
        slices.begin(now)
        slices.spent += 0.001
        now += 0.0011
    assert not slices.has_budget


@pytest.mark.parametrize(("step_s", "expected"), [(0.0, range(20, 30)), (SOFT_LIMIT_S / 2, range(2, 10))])
async def test_other_tasks_get_many_passes_after_a_time_slice_but_no_more_time(nursery, step_s, expected):
    slices, steps = TimeSlices(), [0]

    async def background():
        while True:
            steps[-1] += 1
            await trio.lowlevel.checkpoint()

    nursery.start_soon(slices.run, lambda: sum(steps) * step_s)
    nursery.start_soon(background)
    for _ in range(5):
        slices.spent = SOFT_LIMIT_S
        await slices.wait("user")
        steps.append(0)
    assert all(each in expected for each in steps[1:-1]), steps
