"""Runs the `quorate` command in the test's process."""

from __future__ import annotations

from click.testing import CliRunner, Result

from quorate.cli.main import cli


def invoke(*arguments: str, stdin: str | None = None) -> Result:
    """Our own exceptions must end as one line: anything else is re-raised here."""
    result = CliRunner().invoke(cli, arguments, prog_name="quorate", input=stdin)
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return result
