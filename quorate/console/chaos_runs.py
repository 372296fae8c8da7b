"""Runs one chaos scenario at a time for the console, follows its history file, and reads the results of past runs.

A run is a child process of `quorate chaos run`, which starts a cluster of its own. The child never learns the address
of the cluster that the console serves. If the console is killed, the kernel kills the child and its nodes.
"""

from __future__ import annotations

import sys
from collections import Counter, deque
from contextlib import closing, suppress
from typing import Any, Final, Literal

import msgspec
import trio
from attrs import define, field, frozen

from chaos import history, scenarios
from chaos.live.cluster import CHECKED_PORT_BASE, shape_config
from chaos.live.doctor import Examination, examine
from chaos.live.play import HISTORY_FILE, REPORT_FILE, SUMMARY_FILE, new_folder, progress_text
from chaos.live.scenario import SEEDS, Scenario, read_scenario
from chaos.live.validation import NO_COMMANDS, check_names
from chaos.report.timeline import SLICE_S, Timeline
from quorate.cluster.checkup import nearest_existing
from quorate.cluster.config import ConfigError
from quorate.console.context import Console
from quorate.console.page import Rejected
from quorate.remoting.fastjson import DECODE_ERRORS
from quorate.runtime.system.processes import absolute_path, describe_exit, unwritable_reason
from quorate.runtime.system.programs import Program, start_program
from quorate.runtime.system.stdio import decode_text

SCENARIOS_FOLDER: Final = "scenarios"
"""The subdirectory of the report directory that holds the user's own scenario files."""
OUTPUT_FILE: Final = "output.log"
OUTPUT_SHOWN_BYTES: Final = 2_000
POLL_S: Final = 0.2
READ_BYTES: Final = 1 << 18
STOP_WITHIN_S: Final = 3.0
EXAMINATION_VALID_S: Final = 30.0
LINES_KEPT: Final = 30
CHART_S_MAX: Final = 120.0
"""The charts of a longer run show only its end."""
OTHER_DIRECTORY: Final = "Start the console with another directory in QUORATE_CHAOS_OUT."

Outcome = Literal["valid", "broken", "unknown"]
_Followed = (
    history.Sending
    | history.Sent
    | history.Received
    | history.FaultsBegin
    | history.FaultBegan
    | history.FaultEnded
    | history.Evidence
    | history.NodeChanged
    | history.RoleSeen
)
_decode_event: Final = msgspec.json.Decoder(_Followed).decode


@frozen
class Offer:
    """A scenario that the user can choose. `source` is the argument for `quorate chaos run`."""

    name: str
    source: str
    summary: str = ""
    seconds: float | None = None
    """The longest duration of the fault phase."""
    problem: str = ""
    """The reason why the scenario cannot run on this machine, or "" if it can."""


class Check(msgspec.Struct):
    """The verdict of one of a run's checkers."""

    name: str
    outcome: Outcome
    sentence: str


class Outages(msgspec.Struct):
    """The number of periods in which no send was acknowledged, and the length of the longest in seconds."""

    count: int
    max: float | None = None


class Result(msgspec.Struct):
    """The part of a run's summary.json that the console shows."""

    scenario: str
    seed: int
    outcome: Outcome
    sentence: str
    seconds: float
    outages: Outages
    checkers: list[Check]
    repeat: str
    ended_ms: int | None = None
    name: str = ""
    """The name of the run's directory."""


@define
class Progress:
    """The state of a run according to the part of its history that has been read."""

    timeline: Timeline = field(factory=Timeline)
    at: float = 0.0
    """The time of the latest event, in seconds since the start of the run."""
    counts: Counter[str] = field(factory=Counter)
    """The number of sends by outcome, and the number of deliveries under "received"."""
    lines: deque[tuple[float, str]] = field(factory=lambda: deque(maxlen=LINES_KEPT))
    read_bytes: int = 0
    _partial_line: bytes = b""

    def feed(self, data: bytes) -> None:
        """Process the next bytes of the history file, which may end within a line."""
        self.read_bytes += len(data)
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        for line in lines:
            try:
                event = _decode_event(line)
            except DECODE_ERRORS:
                continue  # a kind of event that only the checkers need
            self.at = event.at
            self.timeline.feed(event)
            if isinstance(event, history.Sent):
                self.counts[event.outcome] += 1
            elif isinstance(event, history.Received):
                self.counts["received"] += 1
            elif text := progress_text(event):
                self.lines.append((event.at, text))


@define
class Run:
    """A run that this console has started."""

    offer: Offer
    folder: str
    seed: int
    seconds: float
    """The longest duration of the fault phase."""
    program: Program
    state: Literal["running", "stopping", "stopped", "finished", "failed"] = "running"
    progress: Progress = field(factory=Progress)
    result: Result | None = None
    error: str = ""

    @property
    def name(self) -> str:
        return self.folder.rpartition("/")[2]

    @property
    def is_active(self) -> bool:
        return self.state in ("running", "stopping")

    def snapshot(self) -> dict[str, Any]:
        """Return the run's counters, chart data and latest events.

        Times are in seconds since the run began. The page shows them relative to `origin`, when the faults began.
        """
        timeline, counts, now = self.progress.timeline, self.progress.counts, self.progress.at
        end = max(now, min(timeline.began + self.seconds, CHART_S_MAX) if self.is_active else 0.0, 1.0)
        begin = max(0.0, end - CHART_S_MAX)
        nodes = dict(sorted(timeline.spans_until(now).items()))
        leaders = [(spans[-1].term, name) for name, spans in nodes.items() if spans[-1].state == "leader"]
        term, leader = max(leaders) if leaders else (None, None)
        return {
            "at": now,
            "origin": timeline.origin,
            "begin": begin,
            "end": end,
            "leader": leader,
            "term": term,
            "acknowledged": counts["done"],
            "refused": counts["refused"],
            "unknown": counts["unknown"],
            "received": counts["received"],
            "fault_count": len(timeline.faults),
            "nodes": {name: [span for span in spans if span.end >= begin] for name, spans in nodes.items()},
            "faults": [
                {"kind": each.kind, "targets": each.targets, "begin": each.begin, "end": each.end or now}
                for each in timeline.faults.values()
                if (each.end or now) >= begin
            ],
            "load": [
                {"at": each.at, "sends": each.acknowledged + each.failed, "failed": each.failed}
                for each in timeline.slices
                if each.at >= begin
            ],
            "slice_s": SLICE_S,
            "events": [{"at": at, "text": text} for at, text in reversed(self.progress.lines)],
        }


class ChaosRuns:
    """Manages the runs of one console, whose files are in `directory`. `latest` is the last one that it started."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._env = console.env
        self.directory = absolute_path(console.settings.chaos_out)
        self.latest: Run | None = None
        self._examined: tuple[float, Examination] | None = None

    async def offers(self) -> list[Offer]:
        """Return the user's own scenarios, followed by the built-in ones."""
        examination, files = await self._examination(), self._env.files

        def offer(name: str, source: str, scenario: Scenario) -> Offer:
            seconds = scenario.phases.chaos.longest
            problem = NO_COMMANDS if scenario.has_commands else examination.missing_for(scenario)
            return Offer(name, source, scenario.summary, seconds, problem)

        found = []
        folder = f"{self.directory}/{SCENARIOS_FOLDER}"
        for name in (name for name in self._names_in(folder) if name.endswith(".toml")):
            path = f"{folder}/{name}"
            try:
                scenario = read_scenario(decode_text(files.read_bytes(path)), path)
                config = shape_config(scenario.cluster, CHECKED_PORT_BASE)
                check_names(scenario, {node.name: node.kind for node in config.nodes()})
            except (OSError, ValueError, ConfigError) as error:
                found.append(Offer(name, path, problem=str(error)))
            else:
                found.append(offer(name, path, scenario))
        return found + [offer(name, name, scenarios.load(name)) for name in scenarios.names()]

    async def _examination(self) -> Examination:
        now = self._env.clock.monotonic()
        if self._examined is None or now - self._examined[0] > EXAMINATION_VALID_S:
            self._examined = now, await examine(self._env, nearest_existing(self._env.files, self.directory))
        return self._examined[1]

    async def start(self, name: str, seed: int | None, seconds: float | None) -> Run:
        """Start the scenario `name`, by default with a random seed and its own duration. Raises Rejected."""
        offer = next((each for each in await self.offers() if each.name == name), None)
        if offer is None:
            raise Rejected("Choose one of the listed scenarios.")
        if offer.problem:
            raise Rejected(f"{name} cannot run on this machine: {offer.problem}")
        if self.latest is not None and self.latest.is_active:
            raise Rejected(f"{self.latest.name} is still running. Wait for it to finish, or stop it.")
        if reason := unwritable_reason(self.directory):
            raise Rejected(f"Cannot write to {self.directory}: {reason}. {OTHER_DIRECTORY}")
        seed = self._env.rng("chaos").randrange(SEEDS) if seed is None else seed
        folder = new_folder(self._env, self.directory, name.removesuffix(".toml"))
        arguments = ["chaos", "run", offer.source, "--json", "--folder", folder, "--seed", str(seed)]
        if seconds is not None:
            arguments += ["--minutes", str(seconds / 60)]
        try:
            self._env.files.make_dirs(folder)
            program = start_program([sys.executable, "-P", "-m", "quorate", *arguments], f"{folder}/{OUTPUT_FILE}")
        except OSError as error:
            raise Rejected(f"Cannot start the run in {folder}: {error.strerror}.") from None
        self.latest = Run(offer, folder, seed, seconds or offer.seconds or 0.0, program)
        self._console.run_once("chaos run", self._supervise, self.latest)
        return self.latest

    def stop(self, name: str) -> bool:
        """Begin to stop the run `name`, and return whether it was active."""
        run = self.latest
        if run is None or run.name != name or not run.is_active:
            return False
        run.state = "stopping"
        return True

    async def _supervise(self, run: Run) -> None:
        """Follow a run until it ends. If the console stops first, stop the run too."""
        try:
            await self._follow(run)
        except BaseException:
            run.state = "stopping"
            raise
        finally:
            with trio.CancelScope(shield=True):
                await self._conclude(run)

    async def _follow(self, run: Run) -> None:
        """Read the run's history as it grows, until the process has exited or the user stops it."""
        while run.state == "running":
            has_exited = not run.program.is_running
            data = self._read(f"{run.folder}/{HISTORY_FILE}", run.progress.read_bytes, READ_BYTES)
            run.progress.feed(data)
            if has_exited and not data:
                return
            await self._env.clock.sleep(0 if has_exited or len(data) == READ_BYTES else POLL_S)

    async def _conclude(self, run: Run) -> None:
        """End the process if it still runs, and record the outcome. A stopped run leaves no files."""
        clock = self._env.clock
        run.program.terminate()
        with clock.move_on_after(STOP_WITHIN_S):
            while run.program.is_running:
                await clock.sleep(POLL_S / 4)
        run.program.kill()
        run.result = self._result(run.name)
        if run.result is not None:
            run.state = "finished"
        elif run.state == "stopping":
            with suppress(OSError):  # leftover files must not stop the console
                await self._env.run_in_thread(self._env.files.remove_tree, run.folder)
            run.state = "stopped"
        else:
            output = self._read(f"{run.folder}/{OUTPUT_FILE}", -OUTPUT_SHOWN_BYTES, OUTPUT_SHOWN_BYTES)
            run.error = output.decode(errors="replace").strip() or describe_exit(run.program.exit_code or 0)
            run.state = "failed"

    def _read(self, path: str, offset: int, nbytes: int) -> bytes:
        """Read a part of a file, or nothing if it is unreadable. A negative `offset` counts from the file's end."""
        try:
            with closing(self._env.files.open(path)) as file:
                return file.pread(nbytes, offset if offset >= 0 else max(0, file.size() + offset))
        except OSError:
            return b""

    async def results(self) -> list[Result]:
        """Return the results of all completed runs in the directory, newest first."""

        def read() -> list[Result]:
            found = filter(None, map(self._result, self._names_in(self.directory)))
            return sorted(found, key=lambda result: (result.ended_ms or 0, result.name), reverse=True)

        results: list[Result] = await self._env.run_in_thread(read)
        return results

    def _result(self, name: str) -> Result | None:
        try:
            data = self._env.files.read_bytes(f"{self.directory}/{name}/{SUMMARY_FILE}")
            return msgspec.structs.replace(msgspec.json.decode(data, type=Result), name=name)
        except (OSError, *DECODE_ERRORS):
            return None

    def result(self, name: str) -> Result | None:
        """Return the result of the run `name`, or None if the directory has no such completed run."""
        return self._result(name) if name in self._names_in(self.directory) else None

    def report(self, name: str) -> bytes | None:
        """Return the HTML report of the run `name`, or None if the directory has no such report."""
        if self.result(name) is not None:
            with suppress(OSError):
                return self._env.files.read_bytes(f"{self.directory}/{name}/{REPORT_FILE}")
        return None

    def _names_in(self, directory: str) -> list[str]:
        try:
            return self._env.files.listdir(directory)
        except OSError as error:
            raise Rejected(f"Cannot read {directory}: {error.strerror}. {OTHER_DIRECTORY}", status=503) from None
