"""Commands that the command prints as a next step can be pasted into a shell."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from broker.state.replicated import apply_error
from quorate.cli.main import cli, main
from quorate.cluster.hints import FOR_THIS_MACHINE, command


def verbs() -> Iterator[tuple[str, click.Command]]:
    context = click.Context(cli)
    for name in cli.list_commands(context):
        found = cli.get_command(context, name)
        assert found is not None
        yield name, found


def test_a_hint_quotes_and_repeats_what_the_user_gave(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / 'Ben\'s "new" data'
    monkeypatch.setenv("QUORATE_CONFIG", str(tmp_path / "my cluster.toml"))
    (tmp_path / "my cluster.toml").write_text("")
    result = CliRunner().invoke(cli, ["ps", "--data", str(folder)])
    assert result.exit_code == 3
    hint = result.stderr.split("`")[1]
    config = str(tmp_path / "my cluster.toml")
    assert shlex.split(hint) == ["quorate", "up", "--data", str(folder), "--config", config]


def test_a_hint_begins_as_the_user_typed_it(tmp_path: Path) -> None:
    result = CliRunner().invoke(cli, ["ps", "--data", str(tmp_path)], obj="uv run quorate")
    assert f"start one with `uv run quorate up --data {tmp_path}`" in result.stderr


def test_a_hint_under_uv_begins_as_the_readme_does(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("UV_RUN_RECURSION_DEPTH", "1")
    monkeypatch.setattr("sys.argv", ["quorate", "ps", "--data", str(tmp_path)])
    monkeypatch.setattr("quorate.cli.main.raise_open_files_limit", lambda: None)
    with pytest.raises(SystemExit):
        main()
    assert "start one with `uv run --no-dev quorate up --data" in capsys.readouterr().err


def test_every_subcommand_takes_the_options_that_its_hint_has() -> None:
    options = {name: {each.name for each in verb.params} for name, verb in verbs() if not isinstance(verb, click.Group)}
    assert {name for name, taken in options.items() if "data_path" in taken and "namesrv" not in taken} == (
        FOR_THIS_MACHINE
    )


def test_a_cluster_is_started_again_on_its_ports() -> None:
    context = click.Context(cli, info_name="quorate")
    verb = cli.get_command(context, "up")
    assert verb is not None
    with verb.make_context("up", ["--port-base", "20000", "--groups", "2"], parent=context):
        assert command("up") == "quorate up --port-base 20000 --groups 2"
        assert command("down") == "quorate down"


def test_the_remedy_for_an_entry_that_cannot_be_applied_names_a_quoted_folder() -> None:
    text = str(apply_error("/srv/my data/n0/raft", 7, ValueError("x")))
    assert text.endswith("`quorate raft skip-entry '/srv/my data/n0/raft' 7`")
