"""The scenario file format: a TOML file that describes the cluster, the workloads and the faults of a chaos run.

A scenario has rules such as "kill the leader every 8 to 15 seconds". `draw_steps` turns these rules into a timed
schedule, using a random seed. The schedule is saved with the report, and the same seed reproduces it.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Container, Iterator, Sequence
from difflib import get_close_matches
from random import Random
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct, field

SEEDS: Final = 1_000_000
"""A run without a given seed draws one below this number."""
_UNITS: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}
_LENGTH: Final = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h)")
_TURNS_MAX: Final = 100_000


class BadScenario(ValueError):
    """A scenario file is invalid. The message says where and why, in one sentence."""


class Span:
    """A duration: either fixed, such as "20s" or "500ms", or drawn at random from a range, such as "8s..15s"."""

    __slots__ = ("longest", "shortest")

    def __init__(self, shortest: float, longest: float | None = None) -> None:
        self.shortest = shortest
        self.longest = shortest if longest is None else longest

    def __str__(self) -> str:
        return f"{self.shortest:g}s" if self.shortest == self.longest else f"{self.shortest:g}s..{self.longest:g}s"

    def draw(self, rng: Random) -> float:
        return rng.uniform(self.shortest, self.longest)

    @classmethod
    def parse(cls, text: str) -> Span:
        """Parse text such as "20s" or "8s..15s". Raises ValueError."""
        found = [_LENGTH.fullmatch(part) for part in text.split("..")]
        if len(found) > 2 or None in found:
            raise ValueError(f'{text!r} is not a duration, such as "20s" or "8s..15s"')
        lengths = [float(match[1]) * _UNITS[match[2]] for match in found if match]
        if lengths[0] > lengths[-1]:
            raise ValueError(f"{text!r} must begin with the shorter duration")
        return cls(lengths[0], lengths[-1])


Rate = Annotated[float, Meta(gt=0, le=1e9)]
Count = Annotated[int, Meta(ge=0)]
Kinds = Annotated[tuple[str, ...], Meta(min_length=1)]
Command = Annotated[str, Meta(max_length=10_000)]


class Topology(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The `[cluster]` section: the size and settings of the cluster that is started for the run."""

    brokers: Literal[1, 3, 5] = 3
    namesrvs: Annotated[int, Meta(ge=1, le=5)] = 1
    settings: dict[str, Any] = {}
    """The Raft group's settings, as in cluster.toml."""


class Workload(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The `[workload]` section: which workloads run, and at what rate."""

    kinds: Kinds = ("orders",)
    rate: Rate = 200.0
    """The total send rate of all workloads, in messages per second. A slow producer does not delay the others."""
    body_bytes: Annotated[int, Meta(ge=12, le=4 << 20)] = 512
    """The maximum body size. Each body has a random size."""


class Phases(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The `[phases]` section: the duration of each phase of a run."""

    warm: Span = Span(3.0)
    """The time under load before the first fault."""
    chaos: Span = Span(45.0)
    settle: Span = Span(90.0)
    """The time limit for the cluster and the consumers to catch up after the last fault."""


class FaultLine(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """A `[[fault]]` section: one kind of fault, injected once or repeatedly."""

    do: str
    target: str = "leader"
    at: Span | None = None
    every: Span | None = None
    lasts: Span = field(name="for", default=Span(0.0))
    delay: Span | None = None
    """Replaces the fault's default delay."""


class NemesisLine(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The `[nemesis]` section: faults of several kinds, drawn at random from the seed."""

    kinds: Kinds
    every: Span = Span(2.0, 10.0)
    lasts: Span = field(name="for", default=Span(0.5, 8.0))


class ProgramLine(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """A `[[program]]` section: one of the user's programs, which runs until the end."""

    name: Annotated[str, Meta(max_length=40)]
    run: Command
    copies: Annotated[int, Meta(ge=1, le=32)] = 1
    load: bool = False
    """Whether the program causes the application's messages, and so is stopped after the faults."""


class ApplicationLine(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The `[application]` section: how the user's programs are judged."""

    groups: tuple[str, ...] = ()
    setup: Command | None = None
    """Runs once, before the programs."""
    state: Command | None = None
    """Prints the application's state, which a replay of its messages must not change."""
    check: Command | None = None
    """Must exit with 0 after the application has finished its messages."""
    timeout: Span = Span(60.0)
    """The time limit for each of these commands, and for the programs to start."""


class Expect(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """The `[expect]` section of a scenario: limits on a run's results.

    A run is inconclusive if it misses a `min_*` limit, and fails if it exceeds any other limit.
    """

    min_acknowledged: Count = 1000
    min_leader_changes: Count = 0
    max_leader_changes: Count | None = None
    max_failed: Count | None = None
    """The maximum number of sends that are not acknowledged."""
    max_retried: Count | None = None
    """The maximum number of sends that are acknowledged only after a retry. They would fail in a client without one."""
    max_installs: int | None = None
    """How often a lagging broker may catch up by copying whole log segments. A restart resets the broker's count."""
    outage_max: Span | None = None
    """The longest allowed period in which no send is acknowledged."""
    recovery_max: Span | None = None
    """How long after a fault begins the median send latency may exceed `max_slowdown` times its healthy value."""
    max_slowdown: Annotated[float, Meta(ge=1, le=1e6)] = 2.0
    age_max: Span | None = None
    """The longest time for which a message of the application's groups may be unfinished."""
    max_dead_letters: Count | None = None
    """The number of dead letters that the application's groups may have. None allows none."""

    def __post_init__(self) -> None:
        if self.max_leader_changes is not None and self.min_leader_changes > self.max_leader_changes:
            raise ValueError("min_leader_changes is above max_leader_changes")


class Scenario(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    name: Annotated[str, Meta(pattern=r"^[^/\x00]+$", max_length=200)]
    """The scenario's name, which is also used in the name of the report's directory."""
    summary: str
    """One sentence for `chaos list`."""
    is_quick: bool = field(name="quick", default=False)
    """Whether the scenario is in the suite "quick". All scenarios are in the suite "full"."""
    cluster: Topology = Topology()
    workload: Workload = Workload()
    phases: Phases = Phases()
    faults: tuple[FaultLine, ...] = field(name="fault", default=())
    nemesis: NemesisLine | None = None
    programs: tuple[ProgramLine, ...] = field(name="program", default=())
    application: ApplicationLine | None = None
    expect: Expect = Expect()

    @property
    def has_commands(self) -> bool:
        return bool(self.programs) or self.application is not None


class Step(Struct, frozen=True, kw_only=True):
    """One scheduled fault."""

    number: int
    at: float
    """The start time, in seconds after the beginning of the phase in which faults are injected."""
    do: str
    target: str
    """The target as the scenario names it, such as "leader". It is resolved to nodes when the fault starts."""
    seconds: float
    fault: int | None = None
    """The number of the scenario's `[[fault]]` section that produced this step, counted from 1.

    None if the step comes from the `[nemesis]` section, which picks faults at random.
    """
    delay_s: float | None = None


def read_scenario(text: str, source: str) -> Scenario:
    """Parse a scenario file. `source` names the file in errors. Raises BadScenario."""
    try:
        return msgspec.convert(tomllib.loads(text), Scenario, dec_hook=_convert)
    except tomllib.TOMLDecodeError as error:
        raise BadScenario(f"{source}: not TOML: {error}") from None
    except msgspec.ValidationError as error:
        raise BadScenario(f"{source}: {error}{_similar_key(str(error))}") from None


def _similar_key(problem: str) -> str:
    """Return a hint if `problem` names an unknown key that resembles a known one."""
    unknown = re.search("unknown field `(.*?)`", problem)
    sections = Scenario, Topology, Workload, Phases, FaultLine, NemesisLine, ProgramLine, ApplicationLine, Expect
    keys = {key for section in sections for key in section.__struct_encode_fields__}
    close = get_close_matches(unknown[1], sorted(keys - {unknown[1]}), n=1, cutoff=0.7) if unknown else []
    return f'; did you mean "{close[0]}"?' if close else ""


def _convert(kind: type, value: Any) -> Any:
    assert kind is Span
    if not isinstance(value, str):
        raise ValueError(f'{value!r} is not a duration, such as "20s" or "8s..15s"')
    return Span.parse(value)


def draw_steps(scenario: Scenario, seconds: float, rng: Random) -> list[Step]:
    """Generate a random schedule of the scenario's faults over a period of `seconds`, sorted by start time."""
    drawn: list[tuple[float, FaultLine, float, int | None]] = []
    for number, line in enumerate(scenario.faults, 1):
        drawn += [(at, line, line.lasts.draw(rng), number) for at in _times(line, seconds, rng)]
    if scenario.nemesis is not None:
        nemesis = scenario.nemesis
        every = FaultLine(do="", every=nemesis.every)
        for at in _times(every, seconds, rng):
            line = FaultLine(do=rng.choice(nemesis.kinds), target=rng.choice(("leader", "leader", "follower", "any")))
            drawn.append((at, line, nemesis.lasts.draw(rng), None))
    drawn.sort(key=lambda each: each[0])
    return [
        Step(
            number=number,
            at=round(at, 3),
            do=line.do,
            target=line.target,
            seconds=round(lasts, 3),
            fault=fault,
            delay_s=None if line.delay is None else line.delay.draw(rng),
        )
        for number, (at, line, lasts, fault) in enumerate(drawn)
    ]


def unplayed_faults(scenario: Scenario, steps: Sequence[Step], played: Container[int]) -> list[str]:
    """List the scenario's faults that were never injected, or were skipped more than half of the time.

    `steps` is the fault schedule, and `played` holds the numbers of the steps that ran. Occasional skips are normal:
    for example, there is no leader to kill during an election.
    """
    found = []
    for number, line in enumerate(scenario.faults, 1):
        own = [step.number in played for step in steps if step.fault == number]
        if not any(own):
            found.append(f"{line.do} {line.target} (fault {number})")
        elif own.count(False) > own.count(True):
            found.append(f"{line.do} {line.target} (fault {number}, {own.count(False)} of {len(own)} times)")
    if scenario.nemesis is not None:
        drawn = [step for step in steps if step.fault is None]
        skipped = [step.do for step in drawn if step.number not in played]
        if not drawn or 2 * len(skipped) > len(drawn):
            found += [f"{kind} ([nemesis])" for kind in dict.fromkeys(skipped or scenario.nemesis.kinds)]
    return found


def _times(line: FaultLine, seconds: float, rng: Random) -> Iterator[float]:
    if line.every is None:
        yield 0.0 if line.at is None else line.at.draw(rng)
        return
    at = 0.0 if line.at is None else line.at.draw(rng)
    for _ in range(_TURNS_MAX):
        at += max(0.01, line.every.draw(rng))
        if at >= seconds:
            return
        yield at
