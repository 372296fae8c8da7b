"""The catalogue of injected bugs, and its command. `test_sim` and `test_full` check that each bug is found."""

from __future__ import annotations

import json
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from broker.produce.duplicates import Duplicates
from chaos.commands import chaos_group
from chaos.selftest import catalogue, commands, injection
from chaos.selftest.catalogue import BUGS, NEXT_SEEDS, OF_PROGRAMS, Found, look_for
from chaos.selftest.injection import InjectedBug, Patches
from chaos.sim.full.plan import FullPlan


class Noted(Patches):
    """Patches that also record the original attributes."""

    def __init__(self) -> None:
        super().__init__()
        self.replaced: list[tuple[Any, str, Any]] = []

    def setattr(self, owner: Any, name: str, value: object) -> None:
        self.replaced.append((owner, name, vars(owner).get(name)))
        super().setattr(owner, name, value)


@pytest.mark.parametrize("bug", OF_PROGRAMS, ids=lambda bug: bug.inject.__name__)
def test_a_bug_changes_the_real_code_until_it_is_taken_out(bug: InjectedBug) -> None:
    assert bug.expected, "else any run would seem to notice it"
    patches = Noted()
    bug.inject(patches)
    owners = [(owner, name, before, vars(owner)[name]) for owner, name, before in patches.replaced]
    patches.undo()
    assert owners and all(now is not before for _, _, before, now in owners)
    assert all(vars(owner)[name] is before for owner, name, before, _ in owners)


def test_a_patch_of_nothing_is_refused() -> None:
    with pytest.raises(KeyError):
        Patches().setattr(Duplicates, "no_such_thing", None)


def test_a_bug_counts_as_noticed_only_for_what_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS["retries_stored"]
    real = Duplicates.complete_retry
    played = []

    def run_plan(plan: FullPlan) -> SimpleNamespace:
        assert Duplicates.complete_retry is not real, "the bug is injected while a seed runs"
        played.append(plan.seed)
        text = {bug.first: None, bug.first + 1: "no leader", bug.first + 2: "message 4 is stored, and was sent 1x"}
        return SimpleNamespace(violation=text[plan.seed])

    monkeypatch.setattr(injection, "run_plan", run_plan)
    found = look_for(bug.name)
    assert (found.seed, found.runs) == (bug.first + 2, 3) and "sent 1x" in found.violation
    assert played == [bug.first, bug.first + 1, bug.first + 2] and Duplicates.complete_retry is real


def test_a_bug_that_nothing_notices_is_missed(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds = []

    def run_plan(plan: FullPlan) -> SimpleNamespace:
        seeds.append(plan.seed)
        return SimpleNamespace(violation=None)

    monkeypatch.setattr(injection, "run_plan", run_plan)
    assert look_for("retries_stored").seed is None and len(seeds) == NEXT_SEEDS
    assert look_for("retries_stored", is_anew=True).seed is None and len(seeds) == NEXT_SEEDS + catalogue.ANEW_SEEDS


def test_the_command_ends_with_1_if_a_bug_is_missed(monkeypatch: pytest.MonkeyPatch) -> None:
    outcomes = {
        "SecondVote": Found(name="SecondVote", engine="core", seed=2, violation="n1 votes twice", runs=1, seconds=0.2),
        "vote_not_synced": Found(name="vote_not_synced", engine="full", runs=8, seconds=9.0),
    }

    def look_for_all(names: tuple[str, ...], **_: object) -> Iterator[Found]:
        return (outcomes[name] for name in names)

    monkeypatch.setattr(commands, "_look_for_all", look_for_all)
    runner = CliRunner()
    noticed = runner.invoke(chaos_group, ["selftest", "SecondVote"])
    assert noticed.exit_code == 0 and "n1 votes twice" in noticed.output
    missed = runner.invoke(chaos_group, ["selftest", *outcomes])
    assert missed.exit_code == 1 and "2 injected bugs, 1 found" in missed.output
    lines = runner.invoke(chaos_group, ["selftest", *outcomes, "--json"]).output.splitlines()
    assert [json.loads(line)["seed"] for line in lines] == [2, None]
    unknown = runner.invoke(chaos_group, ["selftest", "no_bug"])
    assert unknown.exit_code == 2 and "no bug 'no_bug'" in unknown.output
