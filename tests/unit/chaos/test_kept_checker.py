"""The checker of held topics on hand-written histories, and the seeds that run its workload."""

from __future__ import annotations

import json

import pytest
from attrs import evolve
from click.testing import CliRunner

from chaos import commands
from chaos.checkers.kept import SHORTEN_S, Kept
from chaos.commands import chaos_group
from chaos.history import (
    Acknowledging,
    DeadLettered,
    Dismissed,
    Ended,
    Event,
    Failed,
    LogSeen,
    Received,
    Resent,
    Sent,
    Settled,
    Unsubscribed,
)
from chaos.sim.full.plan import HELD, draw_plan
from chaos.sim.full.run import FULL
from chaos.sim.scenario_file import BadScenario, read_scenario, write_scenario
from tests.support.simulator import short_full_plan, verdict_of

HOLD, WORK_QUEUE = Settled(10, "operator", False), Settled(10, "operator", True)
CONSUME = Received(1, "c", 1, "G", "T", -1, -1), Acknowledging(1, "c", 1, "G")
DEAD, DELETE = DeadLettered(2, "operator", 1, "G"), Unsubscribed(11, "operator", "G")
AGAIN = ["message 1 was finished, and is delivered again (G)"]


def violations(*events: Event) -> list[str]:
    return [each.sentence for each in verdict_of(Kept(), *events, Ended(99, "operator")).violations]


def test_a_dead_letter_stays_until_it_is_resent_or_dismissed() -> None:
    gone = ["dead letter 1 is gone, and was neither resent nor dismissed (G)"]
    assert violations(DEAD) == gone
    assert violations(DEAD, Received(3, "c", 1, "alerts", "%DLQ%G", 0, 0), Dismissed(4, "operator", 1, "H")) == gone
    assert violations(DEAD, Resent(3, "operator", 1, "G", 3)) == []
    assert violations(DEAD, Dismissed(3, "operator", 1, "G")) == []


def test_only_a_fault_repeats_a_finished_message() -> None:
    assert violations(*CONSUME, *CONSUME, HOLD) == []
    assert violations(*CONSUME, HOLD, *CONSUME) == AGAIN
    assert violations(HOLD, *CONSUME, *CONSUME) == AGAIN
    assert violations(Failed(1, "c", 1, "G"), HOLD, *CONSUME, *CONSUME) == []
    assert violations(Sent(0, "p", 1, "done", attempts=2), HOLD, *CONSUME, *CONSUME) == []
    assert violations(Sent(0, "p", 1, "done"), HOLD, *CONSUME, *CONSUME) == AGAIN
    assert violations(*CONSUME, HOLD, Received(11, "c", 1, "H", "T", -1, -1)) == []


def test_a_group_that_is_made_again_replays_a_held_topic_but_not_a_finished_work_queue() -> None:
    assert violations(*CONSUME, HOLD, DELETE, *CONSUME) == []
    assert violations(*CONSUME, WORK_QUEUE, DELETE, *CONSUME) == AGAIN
    assert violations(*CONSUME, DELETE, WORK_QUEUE, *CONSUME) == []  # another group may have been behind
    assert violations(*CONSUME, HOLD, Unsubscribed(11, "operator", "H"), *CONSUME) == AGAIN


def test_the_log_is_short_soon_after_the_backlog_has_gone() -> None:
    late = HOLD.at + SHORTEN_S + 1
    assert violations(LogSeen(late, "operator", 5)) == []
    assert violations(HOLD, LogSeen(late - 2, "operator", 5), LogSeen(late, "operator", 0)) == []
    assert violations(HOLD, LogSeen(late, "operator", 5)) == [
        "a log stays 5 bytes too long, although few messages are needed"
    ]


def test_a_run_waits_for_the_operator() -> None:
    checker = Kept()
    assert checker.awaited() is not None and checker.finish().outcome == "unknown"
    checker.feed(Ended(1, "operator"))
    assert checker.awaited() is None and checker.finish().outcome == "valid"


def test_the_features_of_a_scenario_file_are_validated() -> None:
    scenario = FULL.draw(6)
    assert draw_plan(6).workloads == (HELD,)
    assert read_scenario(write_scenario(scenario)) == scenario
    with pytest.raises(BadScenario, match="unknown feature 'grows'"):
        read_scenario(write_scenario(evolve(scenario, plan=evolve(draw_plan(6), features=("grows",)))))


@pytest.mark.chaos
def test_seeds_can_be_chosen_by_workload(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = evolve(FULL, draw_plan=lambda seed: short_full_plan(seed, fault_seconds=1.0))
    monkeypatch.setattr(commands, "_engine", lambda name: engine)
    played = CliRunner().invoke(chaos_group, "sim --full --workload held --start 7 --seeds 2 --json")
    assert [json.loads(line).get("seed") for line in played.stdout.splitlines()] == [16, 26, None]


@pytest.mark.parametrize(("options", "says"), [("--workload held", "needs --full"), ("--full --workload x", "'x'")])
def test_a_workload_that_no_seed_runs_is_a_usage_error(options: str, says: str) -> None:
    ended = CliRunner().invoke(chaos_group, f"sim {options}")
    assert ended.exit_code == 2 and says in ended.output
