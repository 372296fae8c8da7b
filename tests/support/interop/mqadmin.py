"""Runs the subcommands of RocketMQ's stock `mqadmin`."""

from __future__ import annotations

import json
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from attrs import define

from tests.support.interop.programs import java_command
from tests.support.interop.target import Target


@define
class MqAdmin:
    """Stock mqadmin, its commands run one after another in one JVM where they allow it."""

    namesrv: str
    command: list[str]
    process: subprocess.Popen[str]

    @property
    def shell_function(self) -> str:
        """A line that defines the command `mqadmin` for the shell script that follows it."""
        stock = [*self.command[:-1], "org.apache.rocketmq.tools.command.MQAdminStartup"]
        return f'mqadmin() {{ {shlex.join(stock)} "$@"; }}\n'

    def run(self, command: str, *words: str) -> str:
        """Everything the sub-command prints.

        :raises AssertionError: it says that it failed, or prints a stack trace
        """
        text = self.attempt(command, *words)
        assert "Exception" not in text and "failed" not in text, text
        return text

    def attempt(self, command: str, *words: str) -> str:
        """Everything the sub-command prints, whether it worked or not."""
        line = "\t".join([command, *words, "-n", self.namesrv]) + "\n"
        if command == "sendMessage":
            # The tool keeps the producer it shut down, so a second one in the same JVM would fail.
            done = subprocess.run(self.command, input=line, capture_output=True, text=True, check=True, timeout=60)
            return done.stdout
        assert self.process.stdin is not None and self.process.stdout is not None
        self.process.stdin.write(line)
        self.process.stdin.flush()
        lines: list[str] = []
        for line in self.process.stdout:
            if line.startswith("@@@ end"):
                return "".join(lines)
            if line.startswith("@@@ begin"):
                lines.clear()
            else:
                lines.append(line)
        raise AssertionError(f"mqadmin {command} ended the JVM: {''.join(lines)}")

    def table(self, command: str, *words: str) -> list[dict[str, str]]:
        """The printed table, one mapping of heading to cell for each row; only the last cell may be empty."""
        lines = iter(self.run(command, *words).splitlines())
        head = next(line for line in lines if line.startswith("#"))
        heads = [cell.strip() for cell in head.split("#") if cell.strip()]
        rows = []
        for line in lines:
            if not line.strip():
                break
            rows.append(dict(zip(heads, line.split(), strict=False)))
        return rows

    def trace(self, message_ids: list[str]) -> list[list[str]]:
        """Return the Pub and Sub rows of the last message that has both, split into words. Traces may be lost."""
        for message_id in reversed(message_ids):
            lines = self.attempt("queryMsgTraceById", "-i", message_id).splitlines()
            rows = [line.split() for line in lines if line.startswith(("Pub", "Sub"))]
            if len(rows) == 2:
                return rows
        return []


@contextmanager
def start_mqadmin(target: Target, home: Path, version: str = "5.3.3", keys: str | None = None) -> Iterator[MqAdmin]:
    """Start mqadmin. `keys` has the form ACCESS_KEY:SECRET_KEY, and is written to conf/tools.yml in `home`."""
    conf = home / "conf"
    conf.mkdir(parents=True, exist_ok=True)
    (conf / "logback_tools.xml").write_text("<configuration/>")  # version 4 does not start without this file
    if keys is not None:
        access_key, secret_key = map(json.dumps, keys.split(":"))
        (conf / "tools.yml").write_text(f"accessKey: {access_key}\nsecretKey: {secret_key}\n")
    java, *arguments = java_command(version, "Admin", home)
    command = [java, f"-Drocketmq.home.dir={home}", *arguments]
    process = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    )
    try:
        yield MqAdmin(target.namesrv, command, process)
    finally:
        assert process.stdin is not None and process.stdout is not None
        process.stdin.close()
        try:
            process.wait(10)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        process.stdout.close()
