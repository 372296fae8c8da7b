"""The faults that slow down a node without stopping it."""

from __future__ import annotations

import signal
from itertools import pairwise
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from chaos.history import Evidence, History
from chaos.live.faults.processes import Starve
from chaos.live.nemesis import Nemesis
from chaos.live.scenario import draw_steps, read_scenario
from tests.support.env import test_env as make_env


@pytest.mark.parametrize("interrupted_after", [0.31, 0.35, 0.39, 9.0])
async def test_a_starved_node_runs_a_fifth_of_the_time_and_is_never_left_stopped(
    autojump_clock: trio.abc.Clock, interrupted_after: float
) -> None:
    sent: dict[str, list[tuple[float, signal.Signals]]] = {"n0": [], "n1": []}
    cluster: Any = SimpleNamespace(
        env=make_env(), signal=lambda names, number: sent[names[0]].append((trio.current_time(), number))
    )
    with trio.move_on_after(interrupted_after):
        await Starve(cluster, list(sent), Random(1)).last(1.0)
    for signals in sent.values():
        periods = {(number, round(end - begin, 3)) for (begin, number), (end, _) in pairwise(signals[:-1])}
        assert periods == {(signal.SIGCONT, 0.02), (signal.SIGSTOP, 0.08)}
        assert signals[-1] == (min(interrupted_after, 1.0), signal.SIGCONT)


@pytest.mark.parametrize(("line", "delay_ms"), [("", 100), ('delay = "20ms"', 20)])
async def test_a_scenario_may_choose_the_delay_of_a_slow_disk(line: str, delay_ms: int) -> None:
    changes: list[dict[str, Any]] = []
    env, nodes = make_env(), {"n0": SimpleNamespace(state="up", kind="broker")}
    cluster: Any = SimpleNamespace(
        env=env,
        nodes=lambda: nodes,
        brokers=lambda: ["n0"],
        leader=lambda: "n0",
        lost=frozenset(),
        start=trio.lowlevel.checkpoint,
        disks=SimpleNamespace(change=lambda _, **faults: changes.append(faults), struck=lambda _: ["x"] * len(changes)),
    )
    scenario = read_scenario(f'name = "mine"\nsummary = "Mine."\n[[fault]]\ndo = "disk-slow"\n{line}', "mine.toml")
    history, events = History(env.clock.monotonic), []
    history.listeners.append(events.append)
    await Nemesis(cluster, history, Random(1)).play(draw_steps(scenario, 1.0, Random(1)), 1.0)
    assert changes == [{"write_delay_ms": delay_ms}, {"write_delay_ms": None}]
    evidence = [event.what for event in events if isinstance(event, Evidence)]
    assert evidence == ["n0's disk delayed a write", "the disk is healthy again"]
