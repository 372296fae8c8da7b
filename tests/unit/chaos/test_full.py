"""The full engine: the same seed gives the same run, and violations are detected."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from attrs import evolve
from click.testing import CliRunner

from broker.remoting.consumer import ConsumerProcessor
from broker.state.former_offsets import FormerOffsets
from broker.state.machine import BrokerState
from broker.state.staging import Staging
from chaos import commands
from chaos.commands import chaos_group
from chaos.selftest.brokers import contended_queues, locks_forgotten
from chaos.selftest.catalogue import OF_PROGRAMS, look_for
from chaos.selftest.cores import MessagesNotHeld
from chaos.selftest.injection import InjectedBug, small
from chaos.sim.full import groups, programs
from chaos.sim.full.cluster import ClusterSystem
from chaos.sim.full.interruptions import STEPS
from chaos.sim.full.oracle import Names, Oracle, Sent, Unread
from chaos.sim.full.plan import COMPACTING, INTERRUPT, ISOLATE, NAME_LENGTH_MIN, FullPlan, draw_plan
from chaos.sim.full.run import FULL, run_plan, run_scenario
from chaos.sim.full.world import World
from chaos.sim.machines import clock
from chaos.sim.machines.clock import VirtualTime, probe_scheduler, run_virtually
from chaos.sim.machines.process import Process
from chaos.sim.scenario import Scenario, draw_schedule
from chaos.sim.scenario_file import BadScenario, read_scenario, write_scenario
from dledger import lifecycle
from dledger.driver.leader import Leadership
from dledger.driver.pacing import Pacer
from dledger.driver.steady import SteadyFollower
from dledger.group import RaftGroup
from dledger.store.log_store import LogStore
from quorate._native import IS_COMPILED
from quorate.runtime.boundaries import CONNECTION, TASK, Boundaries, Boundary
from quorate.runtime.logs import get_logger
from tests.support.simulator import short_full_plan


def test_the_scheduler_repeats_itself() -> None:
    probe_scheduler()


@pytest.mark.chaos
def test_a_seed_is_a_run() -> None:
    first, second, other = run_plan(short_full_plan(3)), run_plan(short_full_plan(3)), run_plan(short_full_plan(4))
    assert first == second
    assert first.trace_hash != other.trace_hash
    assert first.ok and first.counts["acknowledged"] and first.counts["elections"]


@pytest.mark.chaos
def test_a_member_that_applies_something_else_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = groups.SmallMachine.stage

    def altered(self: groups.SmallMachine, entry: Any) -> groups.Rows:
        rows = stage(self, entry)
        rows.body = rows.body[:-1]
        return rows

    monkeypatch.setattr(groups.SmallMachine, "stage", altered)
    violation = run_plan(short_full_plan(3)).violation
    assert violation is not None and "another member" in violation


@pytest.fixture
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    """Inject a bug: proposals are acknowledged before they are committed."""
    put = groups.SmallMachine.put

    def put_and_tell(
        self: groups.SmallMachine, group: Any, operation: groups.Operation, size: int, wall_ms: int
    ) -> None:
        put(self, group, operation, size, wall_ms)
        self._oracle.on_outcome(operation, "acknowledged")

    monkeypatch.setattr(groups.SmallMachine, "put", put_and_tell)


@pytest.mark.usefixtures("hasty")
@pytest.mark.chaos
def test_a_response_before_its_commit_is_found() -> None:
    violation = run_plan(short_full_plan(3)).violation
    assert violation is not None and "is acknowledged at" in violation


@pytest.mark.chaos
def test_a_cluster_is_a_run() -> None:
    result = run_plan(short_full_plan(3, kind="cluster", fault_seconds=2.5, rate=10.0, kinds=("kill", "partition")))
    assert result.ok, result.violation
    assert result.counts["acknowledged"] and result.counts["elections"]


@pytest.mark.chaos
def test_an_exception_behind_a_request_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> None:
        raise KeyError("queue")

    monkeypatch.setattr(ConsumerProcessor, "update_offset", broken)
    violation = run_plan(short_full_plan(3, kind="cluster", fault_seconds=2.5, rate=10.0, kinds=("kill",))).violation
    assert violation is not None and "failed to handle a request: KeyError: 'queue'" in violation


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("scope", "has_node_log", "says"),
    [
        (CONNECTION, True, "failed to handle a connection: KeyError: 'queue'"),
        (TASK, True, "failed to handle a task: KeyError: 'queue'"),
        (TASK, False, "was contained in a task sweep: KeyError: 'queue'"),
    ],
)
def test_any_contained_exception_fails_the_run(
    monkeypatch: pytest.MonkeyPatch, scope: str, has_node_log: bool, says: str
) -> None:
    run_node = groups.GroupSystem.run_node

    async def with_bug(self: Any, process: Process, task_status: Any) -> None:
        log = self._world.logger(process.machine.name) if has_node_log else get_logger("elsewhere")
        with Boundary(Boundaries(process.env.clock, log), scope, "sweep", "-", None):
            raise KeyError("queue")
        await run_node(self, process, task_status)

    monkeypatch.setattr(groups.GroupSystem, "run_node", with_bug)
    violation = run_plan(short_full_plan(3, fault_seconds=1.0)).violation
    assert violation is not None and says in violation


@pytest.mark.chaos
def test_a_program_that_makes_the_simulator_fail_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RaftGroup, "read", lambda *_: b"no record")
    violation = run_plan(short_full_plan(3, kind="cluster", fault_seconds=2.5, rate=10.0, kinds=("kill",))).violation
    assert violation is not None and "the simulator failed with RecordError: no message record at 0" in violation


@pytest.mark.chaos
def test_a_replicated_table_that_differs_is_found_whichever_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FormerOffsets, "snapshot", lambda self: [["", "", [id(self)]]])
    plan = short_full_plan(3, kind="cluster", fault_seconds=2.5, rate=10.0)
    violation = run_scenario(Scenario(plan, ())).violation
    assert violation is not None and "differ: former_offsets" in violation


@pytest.mark.chaos
def test_a_vote_that_is_not_saved_yet_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifecycle, "Raft", MessagesNotHeld)
    violation = run_plan(short_full_plan(3)).violation
    assert violation is not None and "votes for n" in violation and "on its disk" in violation


@pytest.mark.chaos
def test_a_slow_disk_without_a_next_segment_costs_no_busy_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "SPIN_READS_MAX", 50_000)
    kinds = ("slow disk", "stall")
    plan = short_full_plan(
        5, fault_seconds=2.0, rate=60.0, record_bytes_max=5000, kinds=kinds, segment_bytes=65_536, flush="async"
    )
    result = run_plan(plan)
    assert result.ok, result.violation
    assert result.counts["disk_faults"]


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("kind", "flush", "paths"),
    [
        ("groups", "async", [(Pacer, "holds"), (SteadyFollower, "acknowledge")]),
        (
            "groups",
            "sync",
            [(LogStore, "begin_sync"), (SteadyFollower, "acknowledge_sync"), (Leadership, "awaits_followers")],
        ),
        ("cluster", "async", [(Leadership, "is_collecting"), *([(Staging, "stage_entries")] if IS_COMPILED else [])]),
    ],
)
def test_the_fast_paths_of_replication_run_under_faults(
    kind: str, flush: str, paths: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken = set()

    def noted(name: str, method: Any, *arguments: Any) -> Any:
        if result := method(*arguments):
            taken.add(name)
        return result

    for owner, name in paths:
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments, name=name, method=method: noted(name, method, *arguments))
    assert run_plan(small(1, kind=kind, rate=200.0, flush=flush, latency=0.0001)).violation is None
    assert taken == {name for _, name in paths}


@pytest.mark.chaos
def test_a_flipped_bit_is_repaired_from_the_other_members() -> None:
    result = run_plan(short_full_plan(2, fault_seconds=3.0, kinds=("bit flip",), flush="sync"))
    assert result.ok, result.violation
    assert result.counts["flips"]


# Members come and go, the log is trimmed


def busy(seed: int, **changes: Any) -> FullPlan:
    """Many changes of members, and a log that retention keeps short."""
    settings = {"fault_seconds": 9.0, "spares": 2, "kinds": ("members", "retention"), "fault_interval": 0.25}
    sizes = {"rate": 60.0, "record_bytes_max": 3000, "segment_bytes": 65_536, "retention_bytes": 4 * 65_536}
    return short_full_plan(
        seed, **{**settings, **sizes, "retention_seconds": 1.0, "latency": 0.0005, "jitter": 0.0, **changes}
    )


def test_a_removed_node_is_not_restarted_however_it_went_down() -> None:
    lives: list[int] = []

    class Idle:
        async def run_node(self, process: Process, task_status: trio.TaskStatus[Any]) -> None:
            lives.append(process.number)
            await trio.sleep_forever()

    system: Any = Idle()

    async def main(time: VirtualTime) -> None:
        world = World(short_full_plan(1), time)
        machine = world.add_machine("n0")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.event_queue.run)
            nursery.start_soon(world.keep_running, system, "n0")
            await trio.sleep(1.0)
            world.kill_process("n0", power=False, down_seconds=2.0)
            machine.is_spare = True
            await trio.sleep(10.0)
            assert lives == [1]
            machine.is_spare = False
            await trio.sleep(1.0)
            assert lives == [1, 2]
            nursery.cancel_scope.cancel()

    run_virtually(main, 1, lambda: None)


def test_a_cluster_that_does_not_settle_without_a_leader_is_reported_as_leaderless() -> None:
    system = ClusterSystem(World(short_full_plan(1, kind="cluster"), VirtualTime(lambda: None)))
    system.oracle.sent.append(Sent(0, outcome="refused"))
    assert system.unsettled() == "no leader"


@pytest.mark.chaos
def test_members_join_are_promoted_and_leave_while_the_log_is_trimmed() -> None:
    result = run_plan(busy(1), keep_trace=True)
    assert result.ok, result.violation
    done = " ".join(line for line in result.trace if line.endswith(": done"))
    assert all(step in done for step in ("AddLearner", "Promote", "Remove")), done
    assert result.counts["changes"] >= 3 and result.counts["trims"], result.counts


@pytest.mark.chaos
def test_brokers_join_and_leave_while_consumers_and_delayed_messages_live() -> None:
    result = run_plan(busy(2, kind="cluster", rate=40.0, fault_seconds=6.0))
    assert result.ok, result.violation
    assert result.counts["changes"] and result.counts["trims"], result.counts


@pytest.mark.chaos
def test_retention_that_takes_what_is_still_to_be_delivered_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(programs, "DELAYED_SHARE", 0.3)
    monkeypatch.setattr(BrokerState, "trim_floor", lambda self: 1 << 62)
    plan = busy(2, kind="cluster", rate=60.0, fault_seconds=6.0, retention_seconds=0.2, kinds=("retention",))
    violation = run_plan(plan).violation
    assert violation is not None and "acknowledged messages are not delivered" in violation


@pytest.mark.chaos
def test_a_leader_that_only_clients_reach_is_replaced_and_violates_nothing() -> None:
    result = run_plan(small(1, kinds=(ISOLATE,), workloads=("pop",), fault_seconds=6.0, fault_interval=2.0, rate=150.0))
    assert result.ok, result.violation
    assert result.faults_by_kind[ISOLATE] and result.counts["elections"] > 1 and result.counts["pop"], result.counts


@pytest.mark.chaos
def test_compactions_are_interrupted_and_violate_nothing() -> None:
    result = run_plan(small(1, **{**COMPACTING, "kinds": (INTERRUPT,), "fault_seconds": 18.0}))
    assert result.ok, result.violation
    assert result.counts["compactions"] and sum(result.counts[step] > 0 for step in STEPS) >= 3, result.counts


@pytest.mark.slow
def test_go_consumers_that_never_leave_get_the_responses_that_a_frozen_follower_has_lost() -> None:
    """This is the run that exposes the injected bug, so its violation there has no other cause."""
    (bug,) = (each for each in OF_PROGRAMS if each.inject.__name__ == "late_receive_confirms")
    result = run_plan(small(bug.first, **bug.changes))
    assert result.ok and result.counts["pauses"], result.violation


@pytest.mark.slow
def test_a_contended_queue_has_one_worker_through_leadership_transfers(monkeypatch: pytest.MonkeyPatch) -> None:
    """This is the run that exposes `locks_forgotten`, so its violation there has no other cause."""
    (bug,) = (each for each in OF_PROGRAMS if each.inject is locks_forgotten)
    contended_queues(monkeypatch)
    result = run_plan(small(bug.first, **bug.changes))
    assert result.ok, result.violation


# Injected bugs


@pytest.mark.slow
@pytest.mark.parametrize("bug", OF_PROGRAMS, ids=lambda bug: bug.inject.__name__)
def test_an_injected_bug_is_found(bug: InjectedBug) -> None:
    """The bug's recorded seed or one of the next few must find it, since code changes can shift the random draws."""
    assert look_for(bug.inject.__name__).seed is not None, "look for another seed: quorate chaos selftest --anew"


# Shrinking


@pytest.mark.chaos
@pytest.mark.usefixtures("hasty")
def test_a_failing_run_is_shrunk_to_a_file_that_replays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "_engine", lambda name: evolve(FULL, draw_plan=short_full_plan))
    runner = CliRunner()
    path = tmp_path / "3.toml"
    shrunk = runner.invoke(chaos_group, ["shrink", "--full", "3", "--out", str(path)])
    assert shrunk.exit_code == 1, shrunk.output
    scenario = read_scenario(path.read_text(encoding="utf-8"))
    assert scenario.plan.engine == "full" and scenario.faults == () and "is acknowledged at" in scenario.breaks
    again = runner.invoke(chaos_group, ["replay", str(path)])
    assert again.exit_code == 1 and "is acknowledged at" in again.output


def test_a_scenario_of_the_full_engine_survives_its_file() -> None:
    plan = draw_plan(3)
    scenario = Scenario(plan, draw_schedule(plan), "why")
    assert read_scenario(write_scenario(scenario)) == scenario
    with pytest.raises(BadScenario, match="must be one of"):
        read_scenario(write_scenario(scenario).replace(f'kind = "{plan.kind}"', 'kind = "other"', 1))
    with pytest.raises(BadScenario, match="spares"):
        read_scenario(write_scenario(Scenario(evolve(plan, spares=9), ())))


def test_a_scenario_from_before_names_had_lengths_is_played() -> None:
    text = write_scenario(Scenario(short_full_plan(3), ()))
    older = [line for line in text.splitlines() if "_letters" not in line]
    plan = read_scenario("\n".join(older)).plan
    assert isinstance(plan, FullPlan) and plan.topic_letters == NAME_LENGTH_MIN


@pytest.mark.chaos
def test_a_run_can_be_stopped_and_looked_at() -> None:
    scenario = Scenario(short_full_plan(3), ())
    result = FULL.play(scenario, until=3.0)
    assert result.ok and result.at_seconds == 3.0
    assert [line.split()[0] for line in result.standing] == ["n0", "n1", "n2"]
    assert sum("LEADER" in line for line in result.standing) == 1


@pytest.mark.chaos
def test_the_subcommands_run_and_replay_seeds(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = evolve(FULL, draw_plan=lambda seed: short_full_plan(seed, fault_seconds=2.0))
    monkeypatch.setattr(commands, "_engine", lambda name: engine)
    runner = CliRunner()
    played = runner.invoke(chaos_group, ["sim", "--full", "--start", "3", "--seeds", "1", "--json"])
    assert played.exit_code == 0, played.output
    first, totals = map(json.loads, played.output.splitlines())
    assert totals["broken"] == [] and totals["acknowledged"] == first["acknowledged"] > 0
    again = runner.invoke(chaos_group, ["replay", "--full", "3", "--json"])
    assert json.loads(again.output) == first
    assert runner.invoke(chaos_group, ["replay", "--full", "a-file.toml"]).exit_code == 2


@pytest.mark.parametrize("verb", [["sim", "--seeds", "1"], ["replay", "3"], ["shrink", "3"]])
def test_a_trio_that_cannot_be_made_to_repeat_itself_is_reported_in_one_line(
    verb: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trio._core._run._r", None)
    ended = CliRunner().invoke(chaos_group, [*verb, "--full"])
    assert ended.exit_code == commands.EXIT_KIT_FAILED, ended.output
    assert ended.output == f"trio {trio.__version__} has no switch for deterministic scheduling\n"


@pytest.mark.parametrize("kept_from", [1_000, 1_001])
def test_a_message_that_is_stored_twice_is_reported_unless_retention_took_the_first_one(kept_from: int) -> None:
    told: list[str] = []
    world = cast(World, SimpleNamespace(fail=told.append, time=SimpleNamespace(now=0.0)))
    oracle = Oracle(world, Names("T", "R", "G"), lambda _name, _since: False)
    oracle.begin(Sent(447))

    def found(queue_id: int, offset: int, position: int, kept_from: int) -> None:
        oracle.found(Unread("T", queue_id, offset, position, 100, 0.0), b"%012d" % 447, kept_from=kept_from)

    found(0, 113, 1_000, 0)
    found(0, 113, 1_000, 0)
    assert not told
    found(2, 137, 9_000, kept_from)
    is_told = "message 447 is stored at (0, 113) and at [(2, 137)], and was sent 1x"
    assert told == ([is_told] if kept_from <= 1_000 else [])
