"""The live nemesis: when faults start, and how their evidence affects the verdict."""

from __future__ import annotations

from random import Random
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest

from chaos.history import Evidence, FaultBegan, FaultEnded, History, NodeChanged
from chaos.live import nemesis
from chaos.live.faults.fault import Fault, NoEffect
from chaos.live.nemesis import Nemesis
from chaos.live.scenario import Step
from tests.support.env import test_env as make_env

NODES = ("n0", "n1", "n2")


class Works(Fault):
    kind = "works"
    sentence = "does something"

    async def begin(self) -> str:
        return "it began"

    async def end(self) -> str:
        return "it ended"


class TakesData(Works):
    kind = "takes-data"
    takes_data = True


class DoesNothing(Works):
    kind = "does-nothing"

    async def begin(self) -> str:
        raise NoEffect("nothing happened")


class Played:
    """A nemesis on a cluster that needs no processes."""

    are_caught_up: ClassVar[bool] = True

    def __init__(self) -> None:
        env = make_env()
        nodes = {name: SimpleNamespace(state="up", kind="broker") for name in NODES}
        self.cluster: Any = SimpleNamespace(
            env=env, nodes=lambda: nodes, brokers=lambda: list(NODES), leader=lambda: "n0", lost=frozenset()
        )
        self.history = History(env.clock.monotonic)
        self.events: list[object] = []
        self.history.listeners.append(self.events.append)
        self.nemesis = Nemesis(self.cluster, self.history, Random(1))

    async def play(self, *kinds: str, seconds: float = 5.0) -> list[type]:
        """Schedule all faults at once, for 50 ms each, and return the results."""
        steps = [Step(number=n, at=0.0, do=kind, target="follower", seconds=0.05) for n, kind in enumerate(kinds)]
        await self.nemesis.play(steps, seconds)
        return [type(event) for event in self.events if type(event) is not Evidence]


@pytest.fixture
async def played(monkeypatch: pytest.MonkeyPatch) -> Played:
    async def are_caught_up(_cluster: object) -> bool:
        return Played.are_caught_up

    monkeypatch.setattr(nemesis, "are_caught_up", are_caught_up)
    monkeypatch.setattr(nemesis, "FAULTS", {kind.kind: kind for kind in (Works, TakesData, DoesNothing)})
    return Played()


async def test_single_faults_wait_for_each_other(played: Played) -> None:
    assert await played.play("works", "works") == [FaultBegan, FaultEnded] * 2
    assert played.nemesis.played == {0, 1} and played.nemesis.doubt() is None


async def test_no_node_loses_data_while_another_lacks_some(played: Played, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Played, "are_caught_up", False)
    assert await played.play("takes-data", "works", seconds=0.1) == [FaultBegan, FaultEnded]
    assert played.nemesis.played == {1}, "only the second step, which deletes no data"


async def test_the_next_fault_waits_until_a_node_has_its_data_back(
    played: Played, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = iter([True, False, False, True])
    asked_at: list[int] = []

    async def are_caught_up(_cluster: object) -> bool:
        asked_at.append(len(played.events))
        return next(answers)

    monkeypatch.setattr(nemesis, "are_caught_up", are_caught_up)
    assert await played.play("takes-data", "works") == [FaultBegan, FaultEnded] * 2
    assert asked_at == [0, 3, 3, 3], "it began, and both kinds of evidence were there"


async def test_a_kind_of_fault_without_effect_is_doubted(played: Played) -> None:
    await played.play("works", "does-nothing")
    assert played.nemesis.doubt() == "1 faults of the kind does-nothing show no effect"


async def test_the_nemesis_knows_the_previous_leader(played: Played) -> None:
    for node in ("n1", "n1"):
        played.history.add(NodeChanged(1.0, node, "leader", f"{node} leader elected"))
    assert played.nemesis.ex_leader == "n0"


async def test_a_node_that_is_lost_for_good_uses_up_the_tolerance(played: Played) -> None:
    played.cluster.lost = frozenset({"n2"})
    assert await played.play("works", seconds=0.1) == []
