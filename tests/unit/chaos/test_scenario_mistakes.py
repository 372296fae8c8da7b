"""A mistake in a scenario file ends `chaos run` with exit code 2 and one sentence, before anything starts."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from chaos import scenarios
from chaos.live.commands import run_command

HEAD = 'name = "mine"\nsummary = "Mine."\n'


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
