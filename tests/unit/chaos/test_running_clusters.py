"""`chaos run` on clusters that it has not started: validation and the undo log."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from chaos import scenarios
from chaos.commands import chaos_group
from chaos.live import attached, doctor
from chaos.live.undo import Undo, alone, undo_file
from quorate.cluster.config import default_text, parse, with_groups
from quorate.cluster.layout import ClusterError, Layout, Running, UpState
from quorate.runtime.system.processes import own_process_id
from tests.support.env import test_env


@pytest.mark.parametrize("text", ['{"stopped": [1]}', '{"stopped": {}, "down": [], "prefix": "o"}'])
def test_a_foreign_file_is_not_followed(tmp_path: Path, text: str) -> None:
    files, layout = test_env(tmp_path).files, Layout(str(tmp_path))
    Path(undo_file(layout)).write_text(text)
    with pytest.raises(ClusterError, match="is not a valid undo log of the chaos kit"):
        Undo.read(files, layout)


async def test_a_topic_that_an_older_release_has_recorded_is_not_deleted(tmp_path: Path) -> None:
    env, layout = test_env(tmp_path), Layout(str(tmp_path))
    env.files.write_atomic(undo_file(layout), b'{"stopped": {}, "down": [], "topics": ["orders"]}')
    assert await Undo.read(env.files, layout).heal(env, target().state) == []


def test_only_one_kit_works_on_a_cluster(tmp_path: Path) -> None:
    files, layout = test_env(tmp_path).files, Layout(str(tmp_path))
    with alone(files, layout), pytest.raises(ClusterError, match="another chaos run"), alone(files, layout):
        pass


def test_a_folder_without_a_cluster_is_refused_before_anything_begins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    done = CliRunner().invoke(chaos_group, ["run", "leader-kill", "--data", "."])
    assert (done.exit_code, list(tmp_path.iterdir())) == (2, [])
    assert (
        done.output.startswith(f"quorate: no cluster runs in {tmp_path}; start one with `")
        and done.output.count("\n") == 1
    )


def target(groups: int = 1) -> Running:
    """Write the files of a running cluster, without starting one."""
    config = with_groups(parse(default_text(), "built-in default"), groups)
    state = UpState(
        supervisor=own_process_id(), namesrv="", control="", restarts_dead_nodes=True, ephemeral=False, started_ms=0
    )
    return Running(Layout("/data"), config, state)


def test_faults_that_a_running_cluster_cannot_have_are_refused() -> None:
    lossy, kill = scenarios.load("lossy"), scenarios.load("leader-kill")
    with pytest.raises(ClusterError, match=r"^lossy needs lossy-links, which only a cluster that the kit has started"):
        attached.validate_scenario(target(), lossy, ["lossy-links", "kill"])
    with pytest.raises(ClusterError, match="several Raft groups"):
        attached.validate_scenario(target(groups=2), kill, ["kill"])
    attached.validate_scenario(target(), kill, ["kill"])


def test_the_names_of_a_run_are_announced_before_it_begins() -> None:
    assert "; creates topics and groups named chaos-0123abcd-*," in attached.touched(target(), "chaos-0123abcd-")


def test_a_dry_run_prints_the_steps_of_its_seed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    done, again, other = (
        CliRunner().invoke(chaos_group, ["run", "leader-kill", "--dry-run", "--seed", seed]) for seed in "334"
    )
    assert done.exit_code == 0 and "kill leader for" in done.output
    assert done.output == again.output != other.output
    assert list(tmp_path.iterdir()) == []


def test_links_of_an_external_cluster_are_not_changed() -> None:
    done = CliRunner().invoke(chaos_group, ["run", "lossy", "--links", "proxies", "--data", "data"])
    assert done.exit_code == 2 and "--links is for clusters that the kit starts itself" in done.output


def test_a_missing_ability_rules_out_only_what_needs_it() -> None:
    found = doctor.Examination((doctor.Ability("links", False, "no loopback"), doctor.Ability("signals", True, "")))
    assert found.missing_for(scenarios.load("lossy")) == "links: no loopback"
    assert found.missing_for(scenarios.load("leader-kill")) == ""
