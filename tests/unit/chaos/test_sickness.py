"""Leadership leaves a slow node in the full simulator, and stays where moving it would not help."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from chaos.sim.full.plan import (
    BLACK_HOLE,
    COMPLICATIONS,
    SICK,
    SICKNESSES,
    SLOW_WRITES,
    FullPlan,
    complicated,
    draw_wide,
)
from chaos.sim.full.run import run_plan
from dledger.health import HealthRule


def plan(sickness: str, sick: Any, **changes: Any) -> FullPlan:
    settings = {**SICK, "sickness": sickness, "sick": sick, "rate": 10.0, "record_bytes_max": 32, **changes}
    return evolve(draw_wide(1), **settings)


@pytest.mark.parametrize(
    "sick", ["leader", *(pytest.param(sick, marks=pytest.mark.slow) for sick in ("follower", "all"))]
)
@pytest.mark.parametrize("sickness", SICKNESSES)
def test_leadership_moves_only_if_the_leader_alone_is_sick(sickness: str, sick: str) -> None:
    assert run_plan(plan(sickness, sick)).violation is None


def test_a_leader_whose_entries_are_lost_in_a_black_hole_is_replaced() -> None:
    assert run_plan(plan(BLACK_HOLE, "leader", record_bytes_max=4000)).violation is None


@pytest.mark.slow
@pytest.mark.parametrize("complication", COMPLICATIONS)
def test_leadership_neither_sticks_nor_flaps_with(complication: str) -> None:
    assert run_plan(plan(**complicated(complication))).violation is None


@pytest.mark.slow
@pytest.mark.parametrize("sickness", SICKNESSES)
def test_the_checker_finds_a_sick_leader_that_stays(sickness: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HealthRule, "update", lambda *_: False)
    assert f"with {sickness} on leader" in str(run_plan(plan(sickness, "leader")).violation)


@pytest.mark.slow
def test_the_checker_finds_a_needless_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HealthRule, "take_successor", lambda _self, _now, available: next(iter(available), None))
    assert "health caused" in str(run_plan(plan(SLOW_WRITES, "none")).violation)
