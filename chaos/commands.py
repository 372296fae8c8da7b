"""The `quorate chaos` command group and its simulator commands.

The commands that test real processes are in `live/commands.py`.

Exit codes:

- 0: all invariants held
- 1: an invariant was violated
- 2: usage error
- 3: inconclusive, because no leader was elected or nothing was committed
- 4: the simulator itself failed, because a seed gave two different results
- 130: interrupted
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count, islice
from typing import TYPE_CHECKING

import click

from chaos.live.commands import COMMANDS, EXIT_INTERRUPTED, EXIT_KIT_FAILED
from chaos.selftest.commands import selftest_command
from chaos.sim.randomness import NotDeterministic
from quorate.cluster.hints import command
from quorate.runtime.clock import Stopwatch
from quorate.runtime.real import real_env
from quorate.runtime.system.programs import map_in_processes, parallel_map
from quorate.runtime.system.stdio import decode_text

if TYPE_CHECKING:
    from chaos.sim.engine import Engine
    from chaos.sim.result import SeedResult
    from chaos.sim.scenario import Scenario
    from chaos.sim.shrink import Shrunk

EXIT_BROKEN = 1
EXIT_NO_EVIDENCE = 3
AUDIT_EVERY = 100
"""To check determinism, one seed in this many is rerun with another PYTHONHASHSEED and must give the same trace."""
PROGRESS_SECONDS = 10.0
SHRUNK_MAX = 3
"""The maximum number of failing seeds that one command shrinks (reduces to a minimal failing scenario)."""
NARRATIVE_LINES = 12


@click.group(
    "chaos",
    epilog="""\b
Examples:
  quorate chaos run leader-kill              on real processes
  quorate chaos sim --seeds 400 --jobs 2     run 400 fault schedules
  quorate chaos replay 83 --trace            show what happened in one of them
  quorate chaos shrink 83                    reproduce its failure with as few faults as possible
  quorate chaos replay chaos-out/83.toml --trace --until 4.2
  quorate chaos sim --full --seeds 20        run the real servers, not only the Raft core
""",
)
def chaos_group() -> None:
    """Inject faults into a cluster and check that its invariants hold."""


for _command in (*COMMANDS, selftest_command):
    chaos_group.add_command(_command)


def _engine(name: str) -> Engine:
    """Import and return the simulator engine `name`, which is "core" or "full". The other engine is not imported."""
    if name == "full":
        from chaos.sim.full.run import FULL

        return FULL
    from chaos.sim.core.run import CORE

    return CORE


def _seeds_with(workload: str, start: int, seeds: int) -> Sequence[int]:
    """Return the first seeds of the full engine, from `start` on, that run a workload. Raises UsageError."""
    from chaos.sim.full.plan import DRAWN, SUBJECTS, draw_plan

    if workload not in (known := (*DRAWN, *SUBJECTS)):
        raise click.UsageError(f"no seed runs the workload {workload!r}; choose from {', '.join(known)}")
    return list(islice((seed for seed in count(start) if workload in draw_plan(seed).workloads), seeds))


def _play_seed(name: str, seed: int) -> SeedResult:
    """Simulate one seed with the simulator engine `name`, "core" or "full". Safe to call in a worker process."""
    engine = _engine(name)
    return engine.play(engine.draw(seed))


def _play_again(name: str, seeds: Sequence[int]) -> list[str]:
    """Rerun the seeds in a fresh process with another PYTHONHASHSEED, and return a hash of each run's event trace.

    The caller compares these hashes with those of the first runs, to check that the simulator is deterministic.
    """
    if not seeds:
        return []
    return [result.trace_hash for result in map_in_processes(partial(_play_seed, name), seeds, 1)]


class _Tally:
    """Adds up the results of all seeds, and periodically prints progress to stderr."""

    def __init__(self, engine: Engine, seeds: Sequence[int]) -> None:
        self._engine = engine
        self._seeds = seeds
        self._watch = Stopwatch()
        self._next = PROGRESS_SECONDS
        self._done = 0
        self._sim_seconds = 0.0
        self.totals = dict.fromkeys(engine.totals, 0)
        self.reached = dict.fromkeys(engine.states, 0)
        self.broken: list[int] = []
        self.to_audit: dict[int, str] = {}
        self.unstable: list[int] = []

    def add(self, result: SeedResult) -> None:
        self._done += 1
        self._sim_seconds += result.at_seconds
        for name in self.totals:
            self.totals[name] += result.counts[name]
        for state, times in result.reached.items():
            self.reached[state] = self.reached.get(state, 0) + times
        if not result.ok:
            self.broken.append(result.seed)
            click.echo(f"seed {result.seed} at {result.at_seconds} s: {result.violation}", err=True)
            click.echo(f"  repeat with: {result.reproduction}", err=True)
        if result.seed % AUDIT_EVERY == 0:
            self.to_audit[result.seed] = result.trace_hash
        self._show_progress()

    def _show_progress(self) -> None:
        seconds = self._watch.elapsed
        if seconds < self._next or self._done >= len(self._seeds):
            return
        self._next = seconds + PROGRESS_SECONDS
        click.echo(
            f"{self._done}/{len(self._seeds)}  {self._done / seconds:.1f} seeds/s  "
            f"{self._sim_seconds / 3600:.1f} sim-h  faults {self.totals['faults']}  "
            f"leader changes {self.totals['elections']}  acked {self.totals['acknowledged']}"
            f"{self._states('  reached ')}",
            err=True,
        )

    def _states(self, before: str) -> str:
        met = sum(1 for times in self.reached.values() if times)
        return f"{before}{met} of {len(self.reached)} states" if self.reached else ""

    def audited(self, again: Sequence[str]) -> None:
        """Record and print the seeds that are nondeterministic: their second run differed from their first.

        `again` holds one hash per seed in `self.to_audit`: the hash of the second run's event trace.
        """
        pairs = zip(self.to_audit.items(), again, strict=True)
        self.unstable = [seed for (seed, first), second in pairs if first != second]
        for seed in self.unstable:
            click.echo(f"seed {seed} gave two different runs", err=True)

    def report(self, *, as_json: bool) -> None:
        if as_json:
            document = {
                "engine": self._engine.name,
                "seeds": len(self._seeds),
                "start": self._seeds[0],
                "broken": self.broken,
                "unstable": self.unstable,
                "audited": len(self.to_audit),
                "sim_seconds": round(self._sim_seconds, 1),
            }
            click.echo(json.dumps({**document, **self.totals, "reached": self.reached}))
            return
        seconds = max(self._watch.elapsed, 0.001)
        click.echo(
            f"{len(self._seeds)} seeds of engine {self._engine.name}, {len(self.broken)} violations; "
            f"{self._sim_seconds / 3600:.2f} simulated hours, {self._done / seconds:.2f} seeds/s"
        )
        click.echo(", ".join(f"{total} {name.replace('_', ' ')}" for name, total in self.totals.items()))
        click.echo(f"{len(self.to_audit)} seeds audited{self._states('; reached ')}")
        never = [state for state, times in self.reached.items() if not times]
        if never:
            click.echo(f"never reached: {', '.join(never)}")

    def exit_code(self) -> int:
        if self.broken:
            return EXIT_BROKEN
        if self.unstable:
            return EXIT_KIT_FAILED
        return 0 if self.totals["elections"] and self.totals["acknowledged"] else EXIT_NO_EVIDENCE


@chaos_group.command(
    "sim",
    epilog="""\b
Examples:
  quorate chaos sim
  quorate chaos sim --seeds 2000 --jobs 2
  quorate chaos sim --seeds 50 --start 1000 --json --no-shrink
  quorate chaos sim --full --seeds 20 --jobs 2     run the real servers, not only the Raft core
""",
)
@click.option("--seeds", default=100, show_default=True, type=click.IntRange(1), help="Number of seeds to run.")
@click.option("--start", default=0, show_default=True, type=click.IntRange(0), help="The first seed.")
@click.option("--jobs", default=1, show_default=True, type=click.IntRange(1, 64), help="Number of parallel processes.")
@click.option(
    "--shrink/--no-shrink", "is_shrinking", default=True, show_default=True, help="Minimize failing runs at the end."
)
@click.option("--out", default="chaos-out", show_default=True, help="Directory for the files of failing runs.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per seed and one with the totals.")
@click.option("--full", "is_full", is_flag=True, help="Use the full engine, with the real servers and client.")
@click.option("--workload", metavar="NAME", help="With --full, skip the seeds that do not run this workload.")
def sim(
    seeds: int, start: int, jobs: int, is_shrinking: bool, out: str, as_json: bool, is_full: bool, workload: str | None
) -> None:
    """Simulate Raft groups on virtual time, with crashes, power losses, disk faults and partitions.

    Each seed is one schedule of faults. With --full, most seeds run a whole cluster and the others a bare Raft group.
    """
    engine = _engine("full" if is_full else "core")
    if workload is not None and not is_full:
        raise click.UsageError("--workload needs --full")
    numbers = range(start, start + seeds) if workload is None else _seeds_with(workload, start, seeds)
    tally = _Tally(engine, numbers)
    with _one_line_errors():
        engine.check()
        for result in parallel_map(partial(_play_seed, engine.name), numbers, jobs):
            if as_json:
                click.echo(json.dumps(result.to_json()))
            tally.add(result)
        tally.audited(_play_again(engine.name, list(tally.to_audit)))
        if is_shrinking:
            for seed in tally.broken[:SHRUNK_MAX]:
                _report_shrunk(engine.draw(seed), f"{out}/{seed}.toml", on_stderr=as_json)
    tally.report(as_json=as_json)
    code = tally.exit_code()
    if code == EXIT_NO_EVIDENCE:
        click.echo("inconclusive: nothing was elected or acknowledged", err=True)
    if code:
        raise SystemExit(code)


@contextmanager
def _one_line_errors() -> Iterator[None]:
    """Turn an interrupt or a nondeterminism error into one line on stderr and an exit code."""

    try:
        yield
    except NotDeterministic as error:
        click.echo(str(error), err=True)
        raise SystemExit(EXIT_KIT_FAILED) from None
    except KeyboardInterrupt:
        click.echo("interrupted", err=True)
        raise SystemExit(EXIT_INTERRUPTED) from None


def _is_seed(what: str) -> bool:
    return what.isascii() and what.isdigit()


def _scenario_of(what: str, *, is_full: bool) -> Scenario:
    """Return the scenario for the argument `what`, which is a seed or the path of a scenario file. Raises UsageError.

    For a seed, `is_full` selects the simulator engine: "full" (real servers) instead of "core" (only the Raft
    algorithm). A scenario file specifies its engine itself.
    """
    from chaos.sim.scenario_file import read_scenario

    if _is_seed(what):
        return _engine("full" if is_full else "core").draw(int(what))
    try:
        return read_scenario(decode_text(real_env().files.read_bytes(what)))
    except OSError as error:
        raise click.UsageError(f"{what!r} is neither a seed nor a file that can be read: {error.strerror}") from error
    except ValueError as error:
        raise click.UsageError(f"{what} is not a valid scenario: {error}") from error


@chaos_group.command(
    "replay",
    epilog="""\b
Examples:
  quorate chaos replay 83 --trace
  quorate chaos replay chaos-out/83.toml --trace --until 4.2
""",
)
@click.argument("what", metavar="SEED|FILE")
@click.option("--trace", is_flag=True, help="Print what every node did, with virtual time.")
@click.option("--until", type=click.FloatRange(0.0), help="Stop at this virtual second and show every node.")
@click.option("--json", "as_json", is_flag=True, help="Print the result as one JSON object.")
@click.option("--full", "is_full", is_flag=True, help="Run the seed on the full engine.")
def replay(what: str, trace: bool, until: float | None, as_json: bool, is_full: bool) -> None:
    """Rerun one seed or one scenario file."""
    scenario = _scenario_of(what, is_full=is_full)
    with _one_line_errors():
        result = _engine(scenario.plan.engine).play(scenario, keep_trace=trace, until=until)
    if as_json:
        click.echo(json.dumps(result.to_json()))
    else:
        for line in result.trace:
            click.echo(line)
        if result.standing:
            click.echo(f"at {result.at_seconds:.4f} s:")
        for line in result.standing:
            click.echo(f"  {line}")
        verdict = "all invariants held" if result.ok else f"BROKEN at {result.at_seconds} s: {result.violation}"
        if until is not None and result.ok:
            verdict = "no violation so far"
        click.echo(f"seed {result.seed}: {result.plan}")
        counts = result.counts
        click.echo(
            f"{counts['elections']} elections, {counts['entries']} entries, {counts['acknowledged']} acknowledged, "
            f"trace {result.trace_hash}"
        )
        click.echo(verdict)
    if not result.ok:
        raise SystemExit(EXIT_BROKEN)
    if not result.counts["acknowledged"] and until is None:
        raise SystemExit(EXIT_NO_EVIDENCE)


@chaos_group.command(
    "shrink",
    epilog="""\b
Examples:
  quorate chaos shrink 83                       writes chaos-out/83.toml
  quorate chaos shrink 83 --out repro.toml
  quorate chaos shrink repro.toml --out smaller.toml
  quorate chaos shrink 83 --full
""",
)
@click.argument("what", metavar="SEED|FILE")
@click.option("--out", help="The file to write. Default: chaos-out/SEED.toml.")
@click.option("--full", "is_full", is_flag=True, help="Run the seed on the full engine.")
def shrink(what: str, out: str | None, is_full: bool) -> None:
    """Minimize a failing run: reproduce the same violation with fewer faults, nodes and clients."""
    scenario = _scenario_of(what, is_full=is_full)
    with _one_line_errors():
        shrunk = _report_shrunk(
            scenario, out or f"chaos-out/{scenario.plan.seed}.toml", file=None if _is_seed(what) else what
        )
    if shrunk is not None:
        raise SystemExit(EXIT_BROKEN)
    click.echo("all invariants held: there is nothing to shrink")


def _report_shrunk(scenario: Scenario, path: str, *, file: str | None = None, on_stderr: bool = False) -> Shrunk | None:
    """Minimize a failing scenario, write the result to `path` and print a summary.

    Return None if the scenario does not fail. `file` is the path that the scenario was read from, or None if the
    scenario was generated from a seed.
    """
    from chaos.sim.scenario_file import write_scenario
    from chaos.sim.shrink import Shrinker

    engine = _engine(scenario.plan.engine)
    watch = Stopwatch()
    shrunk = Shrinker(
        scenario, engine.play, engine.simpler, seconds_max=engine.shrink_seconds, elapsed=lambda: watch.elapsed
    ).shrink()
    if shrunk is None:
        return None
    files = real_env().files
    folder, _, _ = path.rpartition("/")
    if folder:
        files.make_dirs(folder)
    files.write_atomic(path, write_scenario(shrunk.scenario).encode())
    before, after = scenario.plan, shrunk.scenario.plan
    repeat = shrunk.result.reproduction if file is None else command("chaos", "replay", str(file), "--trace")
    lines = [
        f"seed {before.seed}: {len(scenario.faults)} faults -> {len(shrunk.scenario.faults)}, "
        f"{before.fault_seconds:g} s -> {after.fault_seconds:g} s ({shrunk.runs} runs)",
        f"  {after.describe()}",
        *(f"  {fault}" for fault in shrunk.scenario.faults),
        *(f"  | {line}" for line in engine.play(shrunk.scenario, keep_trace=True).trace[-NARRATIVE_LINES:]),
        f"  repeat: {repeat}      minimal: {command('chaos', 'replay', str(path), '--trace')}",
    ]
    click.echo("\n".join(lines), err=on_stderr)
    return shrunk
