"""A mistake in a scenario file ends `chaos run` with exit code 2 and one sentence, before anything starts."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from chaos import scenarios
from chaos.live.commands import run_command
from chaos.live.scenario import BadScenario, read_scenario
from tests.support.trees import ROOT

HEAD = 'name = "mine"\nsummary = "Mine."\n'
PROGRAM = '[[program]]\nname = "worker"\nrun = "true"\n'
APPLICATION = '[application]\ngroups = ["billing"]\n'


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ('[[fault]]\ndo = "kil"', 'fault 1: unknown kind of fault "kil"; did you mean "kill"?'),
        ('[[fault]]\ndo = "kill"\ntarget = "laeder"', 'fault 1: unknown target "laeder"; did you mean "leader"?'),
        ('[[fault]]\ndo = "kill"\ntarget = "n3"', 'fault 1: unknown target "n3"'),
        ('[[fault]]\ndo = "disk-full"\ntarget = "namesrv"', "fault 1: disk-full applies only to brokers"),
        ('[[fault]]\ndo = "replace"\ntarget = "ns0"', "fault 1: replace applies only to brokers"),
        ('[nemesis]\nkinds = ["kill", "paws"]', '[nemesis]: unknown kind of fault "paws"'),
        ('[[fault]]\ndo = "pause"\ndelay = "1s"', 'fault 1: pause takes no "delay"; its duration is "for"'),
        ("[expect]\nmax_slowdown = 0.5", "$.expect.max_slowdown"),
        ("[nemesis]\nkinds = []", "$.nemesis.kinds"),
        ('[workload]\nkinds = ["order"]', '[workload]: unknown workload "order"; did you mean "orders"?'),
        ('[workload]\nkinds = ["orders", "orders"]', '[workload]: "orders" is listed twice'),
        ("[workload]\nkinds = []", "$.workload.kinds"),
        ("[workload]\nrate = inf", "$.workload.rate"),
        ("[workload]\nrate = nan", "$.workload.rate"),
        ('[cluster]\nsettings = { flsh = "sync" }', 'unknown setting "flsh"'),
        ('[cluster]\nsettings = { flush = "snyc" }', '"snyc" is not one of "async", "sync"'),
        ('[cluster]\nsettings = { heartbeat_ms = "fast" }', '"fast" is not a whole number'),
        ("[cluster]\nsettings = { segment_bytes = 1 }", "segment_bytes 1 is not between"),
        ("[expect]\nmax_failed = -1", "$.expect.max_failed"),
        ("[expect]\nmin_leader_changes = 2\nmax_leader_changes = 1", "min_leader_changes is above max_leader_changes"),
        (PROGRAM, '[application] needs "groups" or "check"'),
        (APPLICATION, "[application] needs at least one [[program]]"),
        (PROGRAM + '[application]\ncheck = "true"\nstate = "true"', '"state" needs the consumer groups'),
        ('[expect]\nage_max = "1s"', '"age_max" needs the consumer groups'),
        ("[expect]\nmax_dead_letters = 0", '"max_dead_letters" needs the consumer groups'),
        (APPLICATION + PROGRAM * 2, 'program 2: the name "worker" is another target'),
        (APPLICATION + PROGRAM.replace("worker", "leader"), 'program 1: the name "leader" is another target'),
        (APPLICATION + PROGRAM.replace("worker", "../x"), 'program 1: "name" may have only letters'),
        (APPLICATION + PROGRAM.replace("true", " "), 'program 1: "run" must be a shell command'),
        (APPLICATION + 'check = "a\\u0000"\n' + PROGRAM, '[application]: "check" must be a shell command'),
        (APPLICATION + PROGRAM + "copies = 0", "$.program[0].copies"),
        (APPLICATION + PROGRAM + "lod = true", "unknown field `lod` - at `$.program[0]`"),
        (PROGRAM + APPLICATION.replace("billing", "a, b"), '[application]: "groups" has "a, b"'),
        (PROGRAM + APPLICATION.replace("billing", "chaos-clerks"), "the prefix chaos- is for the workloads"),
        (PROGRAM + APPLICATION + '[[fault]]\ndo = "kill"\ntarget = "wroker"', 'did you mean "worker"?'),
        (PROGRAM + APPLICATION + '[[fault]]\ndo = "wipe"\ntarget = "worker"', "wipe does not apply to the program"),
    ],
)
def test_a_mistake_is_a_usage_error(tmp_path: Path, text: str, says: str) -> None:
    (tmp_path / "mine.toml").write_text(HEAD + text)
    done = CliRunner().invoke(run_command, [str(tmp_path / "mine.toml"), "--dry-run"])
    assert done.exit_code == 2, done.output
    assert "mine.toml: " in done.stderr and says in done.stderr


@pytest.mark.parametrize("name", ["", "../elsewhere", "a\\u0000b", "x" * 300])
def test_the_name_must_be_fit_for_a_directory(tmp_path: Path, name: str) -> None:
    (tmp_path / "mine.toml").write_text(f'name = "{name}"\nsummary = "Mine."\n')
    done = CliRunner().invoke(run_command, [str(tmp_path / "mine.toml"), "--dry-run"])
    assert done.exit_code == 2 and "$.name" in done.stderr


@pytest.mark.chaos
def test_node_names_and_the_scenarios_of_the_kit_are_accepted(tmp_path: Path) -> None:
    faults = '[[fault]]\ndo = "pause"\ntarget = "ns0"\n[[fault]]\ndo = "disk-full"\ntarget = "n4"'
    (tmp_path / "mine.toml").write_text(f"{HEAD}[cluster]\nbrokers = 5\n{faults}")
    done = CliRunner().invoke(run_command, [str(tmp_path / "mine.toml"), *scenarios.names(), "--dry-run"])
    assert done.exit_code == 0, done.output


@pytest.mark.parametrize(
    ("options", "says"),
    [
        (["--data", "data"], "leave out --data"),
        (["--links", "namespaces"], "leave out --links"),
        (["--folder", "run"], "the console runs no scenario that has commands"),
    ],
)
def test_programs_are_refused_where_they_cannot_run(tmp_path: Path, options: list[str], says: str) -> None:
    (tmp_path / "mine.toml").write_text(HEAD + PROGRAM + APPLICATION)
    done = CliRunner().invoke(run_command, [str(tmp_path / "mine.toml"), "--dry-run", *options])
    assert done.exit_code == 2 and says in done.stderr


def test_the_scenarios_of_the_examples_and_the_guide_are_valid(tmp_path: Path) -> None:
    guide = (ROOT / "docs/guides/chaos.md").read_text().partition("```toml\n")[2].partition("```")[0]
    (tmp_path / "guide.toml").write_text(guide)
    paths = [tmp_path / "guide.toml", *ROOT.glob("examples/*/chaos*.toml")]
    done = CliRunner().invoke(run_command, [*map(str, paths), "--dry-run"])
    assert done.exit_code == 0 and done.output.count("Seed") == 5, done.output


def test_a_misspelt_key_gets_a_suggestion() -> None:
    with pytest.raises(BadScenario, match=r'mine.toml: .*`copys`.*did you mean "copies"'):
        read_scenario('name = "a"\nsummary = "b"\nprogram = [{ name = "c", run = "d", copys = 2 }]', "mine.toml")
