"""Leadership neither sticks nor flaps with five voters, a learner, restarts, or two Raft groups on the same hosts.
The health rule makes no group slower or less available."""

from __future__ import annotations

from functools import partialmethod
from itertools import pairwise
from math import inf
from random import Random
from statistics import median
from unittest.mock import patch

import pytest
import trio
from attrs import evolve

from chaos.sim.full import run
from chaos.sim.full.groups import GroupSystem
from chaos.sim.full.plan import BLACK_HOLE, PACKET_LOSS, PRIORITY, SICK, SLOW_WRITES, STARVED, draw_wide
from chaos.sim.full.sickness import RECOVERY_SECONDS, Sickness
from chaos.sim.full.system import RaftSystem
from dledger.core.membership import AddLearner, Promote
from dledger.core.transfer import TransferManager
from dledger.health import GAIN_RATIO, GAIN_SECONDS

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


SYNC = {"flush": "sync", "sync_seconds": 0.001, "latency": 0.0005, "jitter": 0.0}


def by_role(system):
    """Return the leader and then the followers."""
    return sorted(system.members(), key=lambda name: (name != system.leader(), name))


def move_away(world, name, round_trip):
    for origin, target in world.links_of(name):
        world.network.link(origin, target).distance += round_trip / 2


def acknowledged(system, since):
    return [each for each in system.operations if each.outcome == "acknowledged" and each.born >= since]


async def latency_after(world, system, seconds):
    await trio.sleep(seconds + 8)
    return median(each.seconds for each in acknowledged(system, world.time.now - 8))


async def seconds_to_replace_leader(world, system):
    began, leader = world.time.now, system.leader()
    world.kill_process(leader, power=False, down_seconds=400.0)
    await until(lambda: system.leader() not in (None, leader))
    return world.time.now - began


def test_leadership_does_not_move_to_a_healthy_voter_that_is_too_far_to_commit_faster(play):
    async def script(world, system, _begin):
        leader, near, far = by_role(system)
        move_away(world, far, 0.080)
        await trio.sleep(65)  # until then, the new distance counts as a delay
        for name in (leader, near):
            world.machines[name].disk.sync_seconds = 0.020
        await trio.sleep(WATCH_SECONDS + 10)
        assert system.groups[far].is_slow(leader) and leaders(system) == [leader]

    play(script, **SYNC, rate=2.0)


def test_leadership_returns_from_a_distant_voter_once_the_near_ones_have_recovered(play):
    async def script(world, system, begin):
        for name in ("n3", "n4"):
            await add(world, system, name, votes=True)
        leader, *others = by_role(system)
        for name in others:  # the leader is in the middle
            move_away(world, name, 0.040)
        await trio.sleep(80)
        before = await latency_after(world, system, 0)
        begin(SLOW_WRITES, leader)
        await until(lambda: system.leader() in others)
        world.machines[leader].disk.write_seconds = 0.0
        assert await latency_after(world, system, 45) < 1.1 * before and len(leaders(system)) == 3

    play(script, spares=2, rate=2.0, latency=0.0005, jitter=0.0)


def test_slow_followers_replace_a_dead_leader_without_delay(play):
    async def script(world, system, _begin):
        leader, *followers = by_role(system)
        for name in followers:
            world.machines[name].disk.sync_seconds = 0.020
        await until(lambda: all(map(system.groups[leader].is_slow, followers)))
        assert await seconds_to_replace_leader(world, system) < 0.5

    play(script, **SYNC)


@pytest.mark.parametrize("seconds", [1.5, 3.0])
def test_a_slow_leader_stays_while_a_follower_is_down(play, seconds):
    async def script(world, system, _begin):
        leader, follower, _ = by_role(system)
        world.kill_process(follower, power=False, down_seconds=400.0)
        world.machines[leader].disk.sync_seconds = seconds
        await trio.sleep(WATCH_SECONDS)
        committed = len(system._oracle.entries)
        await trio.sleep(WATCH_SECONDS)
        assert len(system._oracle.entries) > committed and leaders(system) == [leader] == [system.leader()]
        await until(lambda: not system.groups[leader].statistics().disk_ok)  # a stall is still reported

    play(script, **SYNC)


def test_a_leader_is_elected_although_every_sync_takes_longer_than_an_election_timeout(play):
    async def script(world, system, _begin):
        for name in by_role(system):
            world.machines[name].disk.sync_seconds = 2.0
        assert await seconds_to_replace_leader(world, system) < 20

    play(script)


def test_a_slow_leader_resigns_if_its_transfer_fails(play, monkeypatch):
    async def script(_world, system, begin):
        begin(PACKET_LOSS, leader := system.leader())
        await trio.sleep(RECOVERY_SECONDS)
        assert system.leader() not in (None, leader)

    monkeypatch.setattr(TransferManager, "pursue", lambda *_: None)
    play(script)


def test_a_leader_that_commits_nothing_resigns_although_no_delay_shows_why(play, monkeypatch):
    async def script(world, system, _begin):
        await until(lambda: acknowledged(system, 0))
        monkeypatch.setattr(system.groups[system.leader()]._driver.core, "_advance_leader_commit", lambda: None)
        began = world.time.now
        await trio.sleep(10)
        assert acknowledged(system, began) and len(leaders(system)) == 2

    play(script)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_random_disks_and_distances_are_no_worse_with_the_rule_than_without(play, monkeypatch, seed):
    runs = []

    async def script(world, system, _begin):
        rng, latencies = Random(seed), []
        for name in system.members():
            move_away(world, name, rng.choice((0.0, 0.0, 0.010, 0.080)))
        for is_sick in (True, True, False):
            for name in system.members():
                disk = world.machines[name].disk
                disk.write_seconds = rng.choice((0.0, 0.0, 0.02, 0.1)) if is_sick else 0.0
                disk.sync_seconds = rng.choice((0.001, 0.001, 0.02, 0.1)) if is_sick else 0.001
            latencies.append(await latency_after(world, system, 75))
        ends = sorted(each.born + each.seconds for each in acknowledged(system, 0))
        runs.append((latencies, max(later - earlier for earlier, later in pairwise(ends))))

    settings = {**SYNC, "flush": ("sync", "async")[seed % 2], "rate": 4.0}
    play(script, **settings)
    monkeypatch.setattr(RaftSystem, "group_config", partialmethod(RaftSystem.group_config, replace_slow_leader=False))
    play(script, **settings)
    (with_rule, gap), (without, usual_gap) = runs
    assert all(one <= GAIN_RATIO * other + GAIN_SECONDS for one, other in zip(with_rule, without, strict=True)), runs
    assert gap <= usual_gap + 1.0, "a transfer takes at most one election timeout"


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
