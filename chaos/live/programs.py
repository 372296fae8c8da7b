"""Runs the commands of a scenario: the user's programs, which faults may target, and commands that run once."""

from __future__ import annotations

import signal
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager, closing
from typing import Final

import trio
from attrs import frozen

from chaos.history import History, ProgramChanged, ProgramState
from chaos.live.scenario import ProgramLine
from chaos.report.timeline import ProgramLog
from quorate.runtime.env import Env
from quorate.runtime.escaping import printable
from quorate.runtime.system.processes import ProcessId
from quorate.runtime.system.programs import ShellCommand, shell_command

POLL_S: Final = 0.02
RESTART_S: Final = 1.0
STOP_WITHIN_S: Final = 10.0
"""The time between SIGTERM and SIGKILL."""
STARTED_AFTER_S: Final = 5.0
STARTS_MAX: Final = 3
"""A program cannot start if it has exited this often, and has never run for STARTED_AFTER_S."""
TAIL_BYTES: Final = 4096


@frozen
class Shell:
    """Starts commands in the scenario's directory. `folder` is the application's directory for this run."""

    env: Env
    directory: str
    folder: str
    variables: Mapping[str, str | None]

    def start(self, command: str, log: str, copy: int = 0) -> AbstractAsyncContextManager[ShellCommand]:
        variables = {**self.variables, "QUORATE_RUN": self.folder, "QUORATE_COPY": str(copy)}
        return shell_command(command, self.directory, variables, f"{self.folder}/{log}")

    async def run(self, command: str, log: str, seconds: float) -> int | None:
        """Run a command, and return its exit code, or None if it takes longer than `seconds`."""
        with self.env.clock.move_on_after(seconds):
            async with self.start(command, log) as running:
                return await running.wait()
        return None

    def tail(self, log: str) -> str:
        """Return the end of a log, with control characters escaped."""
        with closing(self.env.files.open(f"{self.folder}/{log}", create=True)) as file:
            data = file.pread(TAIL_BYTES, max(0, file.size() - TAIL_BYTES))
        return printable(data.decode(errors="replace").replace("\r\n", "\n").rstrip(), keep="\n\t")


class ProgramCopy:
    """One copy of a `[[program]]`. It is restarted when it exits, or when the fault that ended it is over."""

    def __init__(self, line: ProgramLine, number: int, shell: Shell, history: History) -> None:
        self.line = line
        self.name = line.name if line.copies == 1 else f"{line.name}.{number}"
        self.exits = 0
        """How often it has exited by itself, and was restarted."""
        self.has_finished = False
        """Whether it is a load program that has succeeded."""
        self._number = number
        self._shell = shell
        self._clock = shell.env.clock
        self._history = history
        self._log = f"logs/{self.name}.log"
        self._command: ShellCommand | None = None
        self._has_started = False
        self._may_start: trio.Event | None = None
        """Present from a signal that ends the program until the program may start again."""

    @property
    def is_running(self) -> bool:
        return self._command is not None

    @property
    def cannot_start(self) -> bool:
        return self.exits >= STARTS_MAX and not self._has_started

    def log(self) -> ProgramLog:
        return ProgramLog(self.name, self.exits, f"{self._shell.folder}/{self._log}", self._shell.tail(self._log))

    async def run(self) -> None:
        """Keep the program running until cancelled, or until a load program has succeeded."""
        while True:
            code = await self._run_once()
            if self._may_start is not None:
                self._record("down", "has stopped")
            elif self.line.load and code == 0:
                self.has_finished = True
                self._record("down", "has finished")
                return
            else:
                self.exits += 1
                self._record("down", f"exited by itself, with code {code}")
                await self._clock.sleep(RESTART_S)
            if self._may_start is not None:
                await self._may_start.wait()
                self._may_start = None

    async def _run_once(self) -> int:
        async with self._shell.start(self.line.run, self._log, self._number) as command:
            if self._may_start is not None:  # a signal came while it was starting
                return 0
            self._command = command
            self._record("up", f"started, pid {command.id.pid}")
            try:
                with self._clock.move_on_after(STARTED_AFTER_S):
                    return await command.wait()
                self._has_started = True
                return await command.wait()
            finally:
                self._command = None

    def _record(self, state: ProgramState, text: str) -> None:
        self._history.add(ProgramChanged(self._history.now(), self.name, state, f"{self.name} {text}"))

    def signal(self, number: signal.Signals) -> ProcessId | None:
        """Signal all the program's processes, and return its shell, or None if the program is not running."""
        if number in (signal.SIGKILL, signal.SIGTERM) and self._may_start is None:
            self._may_start = trio.Event()
        return self._command.id if self._command is not None and self._command.send_signal(number) else None

    async def wait_until_ended(self) -> None:
        """Wait until the program has obeyed a signal that ends it, and kill it if that takes too long."""
        deadline = self._clock.monotonic() + STOP_WITHIN_S
        while self.is_running:
            if self._clock.monotonic() > deadline:
                self.signal(signal.SIGKILL)
            await self._clock.sleep(POLL_S)

    async def start_again(self) -> None:
        """Start the program after a signal that has ended it."""
        await self.wait_until_ended()
        assert self._may_start is not None
        self._may_start.set()
        while not self.is_running:
            await self._clock.sleep(POLL_S)
