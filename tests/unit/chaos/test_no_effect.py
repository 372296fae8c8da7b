"""A fault without an effect makes the run inconclusive: its verdict is "unknown"."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from random import Random
from typing import cast

import pytest

from chaos.history import Evidence, History
from chaos.live.cluster import Cluster
from chaos.live.faults.fault import Fault
from chaos.live.run import Run
from chaos.live.scenario import Scenario, Step, draw_steps, read_scenario
from quorate.cluster.layout import RunningNode
from quorate.runtime.system.processes import ProcessId, own_process_id
from tests.support.env import test_env

SCENARIO = 'name = "mine"\nsummary = "The leader is killed."\n[[fault]]\ndo = "kill"\nat = "1s"\nfor = "1s"\n'


class Unhurt:
    """A cluster to which no signal gets through. Its nodes all have the process of this test."""

    lost: frozenset[str] = frozenset()
    prefix = "chaos-"

    def __init__(self) -> None:
        self.env = test_env()

    def nodes(self) -> Mapping[str, RunningNode]:
        process = own_process_id()
        return {
            name: RunningNode(name=name, group="a", kind="broker", process=process, listen="", state="up")
            for name in self.brokers()
        }

    def brokers(self) -> list[str]:
        return ["n0", "n1", "n2"]

    def leader(self) -> str:
        return "n1"

    def signal(self, names: Sequence[str], _number: int) -> dict[str, ProcessId]:
        return dict.fromkeys(names, own_process_id())

    async def start(self, *names: str) -> None:
        """Do nothing, since the nodes never stopped."""


@pytest.fixture
def scenario() -> Scenario:
    return read_scenario(SCENARIO, "mine.toml")


async def test_a_kill_without_a_target_ends_unknown(scenario: Scenario) -> None:
    cluster = Unhurt()
    history = History(cluster.env.clock.monotonic)
    seen: list[Evidence] = []
    history.listeners.append(lambda event: seen.append(event) if isinstance(event, Evidence) else None)
    run = Run(cast(Cluster, cluster), scenario, 1, history)
    await run._nemesis.play([Step(number=0, at=1.0, do="kill", target="leader", seconds=1.0)], 10.0)
    assert [each.is_there for each in seen] == [False, True] and "is not gone after 5 s" in seen[0].what
    outcome = run._conclude((), None, (), 10.0)
    assert outcome.outcome == "unknown" and outcome.sentence == "1 faults of the kind kill show no effect"


class Works(Fault):
    async def begin(self) -> str:
        return "it began"

    async def end(self) -> str:
        return "it ended"


@pytest.mark.parametrize(
    ("faults", "sentence"),
    [
        ('[[fault]]\ndo = "pause"\nat = "5s"', "0 acknowledged, 0 lost"),
        (
            '[[fault]]\ndo = "pause"\ntarget = "ex-leader"\nat = "3s"\n[[fault]]\ndo = "wipe"\nevery = "1m"',
            "faults did not run: pause ex-leader (fault 2), wipe leader (fault 3)",
        ),
        (
            '[[fault]]\ndo = "pause"\nat = "3s"\nfor = "20s"\n[[fault]]\ndo = "kill"\nat = "4s"',
            "faults did not run: kill leader (fault 3)",
        ),
        (
            '[[fault]]\ndo = "pause"\nevery = "2s"\nat = "1s"\nfor = "20s"',
            "faults did not run: pause leader (fault 2, 3 of 4 times)",
        ),
        ('[nemesis]\nkinds = ["pause"]\nevery = "1m"', "faults did not run: pause ([nemesis])"),
    ],
    ids=["all played", "no target, and never due", "waited until the end", "mostly skipped", "nemesis"],
)
async def test_faults_that_were_not_played_are_named(
    monkeypatch: pytest.MonkeyPatch, faults: str, sentence: str
) -> None:
    monkeypatch.setattr("chaos.live.nemesis.FAULTS", dict.fromkeys(("kill", "pause", "wipe"), Works))
    cluster, scenario = Unhurt(), read_scenario(SCENARIO + faults, "mine.toml")
    run = Run(cast(Cluster, cluster), scenario, 1, History(cluster.env.clock.monotonic))
    steps = draw_steps(scenario, 10.0, Random(1))
    await run._nemesis.play(steps, 10.0)
    outcome = run._conclude(steps, None, (), 10.0)
    assert (outcome.outcome, outcome.sentence) == ("unknown" if "did not run" in sentence else "valid", sentence)
