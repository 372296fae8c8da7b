"""Leadership neither sticks nor flaps with five voters, a learner, restarts, or two Raft groups on the same hosts."""

from __future__ import annotations

from math import inf
from unittest.mock import patch

import pytest
import trio
from attrs import evolve

from chaos.sim.full import run
from chaos.sim.full.groups import GroupSystem
from chaos.sim.full.plan import BLACK_HOLE, PACKET_LOSS, PRIORITY, SICK, SLOW_WRITES, STARVED, draw_wide
from chaos.sim.full.sickness import RECOVERY_SECONDS, Sickness
from dledger.core.membership import AddLearner, Promote

QUIET = {"sickness": SLOW_WRITES, "rate": 5.0, "record_bytes_max": 32, "flush": "async", "drift": 0.0}
WATCH_SECONDS = 20.0


@pytest.fixture
def play(monkeypatch):
    """Run `script(world, system, begin)` in the simulator. `begin(sickness, name)` makes a node sick."""

    async def no_reads(*_):
        await trio.sleep_forever()

    def play(script, **settings):
        ended = []

        async def run_script(self):
            await until(self._system.leader)
            await script(self._world, self._system, self.begin)
            ended.append(True)
            self._world.end()

        monkeypatch.setattr(Sickness, "run", run_script)
        monkeypatch.setattr(GroupSystem, "_read", no_reads)
        plan = evolve(draw_wide(1), **{**SICK, **QUIET, "fault_seconds": 500.0, **settings})
        assert run.run_plan(plan).violation is None and ended

    return play


async def until(condition):
    while not condition():  # noqa: ASYNC110 - no event to wait for
        await trio.sleep(0.1)


async def add(world, system, name, *, votes):
    group = system.groups[system.leader()]
    system._prepare(name, world.rng)
    await until(lambda: system.is_usable(name))
    await group.change_members(AddLearner(name, system._address(name)))
    await until(lambda: system.why_not_converged() is None)
    if votes:
        await group.change_members(Promote(name))


def leaders(system):
    """Return the leader of each term so far."""
    return list(system._oracle.leaders.values())


@pytest.mark.parametrize(
    "sickness",
    [SLOW_WRITES, *(pytest.param(each, marks=pytest.mark.slow) for each in (STARVED, PACKET_LOSS, BLACK_HOLE))],
)
def test_leadership_moves_once_to_a_healthy_voter_if_two_of_five_are_sick(play, sickness):
    async def script(world, system, begin):
        for name in ("n3", "n4"):
            await add(world, system, name, votes=True)
        leader = system.leader()
        sick = {leader, next(name for name in system.members() if name != leader)}
        for name in sorted(sick):
            begin(sickness, name)
        await trio.sleep(RECOVERY_SECONDS)
        successor = system.leader()
        await trio.sleep(WATCH_SECONDS - RECOVERY_SECONDS)
        assert successor not in sick and leaders(system) == [leader, successor]

    play(script, spares=2)


@pytest.mark.parametrize("sick", ["learner", "voters", "leader"])
def test_a_learner_is_neither_a_reason_nor_a_target_for_a_transfer(play, sick):
    async def script(world, system, begin):
        await add(world, system, "n3", votes=False)
        leader = system.leader()
        group = system.groups[leader]
        for name in {"learner": ["n3"], "voters": group.members.voters, "leader": [leader]}[sick]:
            begin(SLOW_WRITES, name)
        await trio.sleep(RECOVERY_SECONDS)
        moves = group.statistics().counters["slow_transfers"]
        assert moves == len(leaders(system)) - 1 == (sick == "leader")

    play(script, spares=1)


def test_a_restart_does_not_bring_leadership_back_to_a_preferred_node_that_is_still_sick(play):
    async def script(world, system, begin):
        sick = system.victim
        if system.leader() != sick:
            system.transfer(sick)
        await until(lambda: system.leader() == sick)
        begin(SLOW_WRITES, sick)
        await until(lambda: system.leader() not in (None, sick))
        before = leaders(system)
        world.kill_process(sick, power=False, down_seconds=1.0)
        await trio.sleep(45)  # a priority acts after 30 s
        assert system.is_usable(sick) and leaders(system) == before

    play(script, complication=PRIORITY, rate=2.0)


@pytest.mark.slow
def test_a_preferred_node_that_is_sick_only_as_leader_leads_briefly_and_30_s_apart_despite_restarts(play):
    async def script(world, system, begin):
        sick, left_at = system.victim, -inf
        for _ in range(3):
            await until(lambda: system.leader() == sick)
            assert world.time.now - left_at >= 30
            begin(SLOW_WRITES, sick)
            with trio.fail_after(RECOVERY_SECONDS):
                await until(lambda: system.leader() != sick)
            left_at, world.machines[sick].disk.write_seconds = world.time.now, 0.0
            await until(system.leader)
            world.kill_process(sick, power=False, down_seconds=1.0)

    play(script, complication=PRIORITY, rate=2.0)


class SecondGroup(GroupSystem):
    port = 10_921

    def folder(self, name):
        return f"/{name}/second"


class TwoGroups(GroupSystem):
    """Each host runs a member of both groups, which share its disk, its processor and its links."""

    def __init__(self, world):
        super().__init__(world)
        with patch.object(world, "add_machine"):
            self.second = SecondGroup(world)

    async def run_node(self, process, task_status):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.second.run_node, process, trio.TASK_STATUS_IGNORED)
            await super().run_node(process, task_status)

    async def run_workload(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.second.run_workload)
            await super().run_workload()


@pytest.mark.parametrize("leads_both", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_only_the_groups_that_a_sick_host_leads_change_their_leader(play, monkeypatch, leads_both):
    async def script(world, system, begin):
        sick, second = system.leader(), system.second
        other = sick if leads_both else next(name for name in system.members() if name != sick)
        await until(second.leader)
        if second.leader() != other:
            second.transfer(other)
            await until(lambda: second.leader() == other)
        before = len(leaders(system)), len(leaders(second))
        begin(SLOW_WRITES, sick)
        await trio.sleep(RECOVERY_SECONDS)
        assert not {sick, None} & {system.leader(), second.leader()}
        await trio.sleep(WATCH_SECONDS - RECOVERY_SECONDS)
        assert (len(leaders(system)), len(leaders(second))) == (before[0] + 1, before[1] + leads_both)

    monkeypatch.setitem(run._SYSTEMS, "groups", TwoGroups)
    play(script)
