"""Fuzzes the parsers with atheris. Start it with `bash .ci/fuzz`, which builds the C extension with sanitizers."""

from __future__ import annotations

import argparse
import gc
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import traceback
import zlib
from importlib import import_module
from pathlib import Path
from types import FunctionType

import atheris
import trio

from tests.support.fuzzing import INPUT_BYTES_MAX, Target, check, stretched, with_odd_value
from tests.support.mutation import fork
from tests.support.trees import ROOT

OUTPUT = ROOT / ".cache" / "fuzz"
CHANGES = ((with_odd_value, 3), (stretched, 500))
"""Further changes, with which one in so many inputs is tried again. A preloaded libFuzzer ignores custom mutators."""
ALLOCATION_MIB_MAX = 96
HANG_S = 300
SUSPECT_CPU_S = 2.0
CPU_S_MAX = 0.5
"""The CPU time that an input may take without instrumentation. It is measured if the input takes `SUSPECT_CPU_S`."""

TARGETS: dict[str, Target] = {
    name: target
    for module in ("codecs", "broker", "transports")
    for name, target in import_module(f"{__package__}.{module}").TARGETS.items()
}


def instrument(modules: set[str]) -> None:
    """Add coverage counters to the functions of `modules`. Instrumenting all imports would take a minute."""
    prefixes = tuple(f"{module}." for module in modules)
    functions = [one for one in gc.get_objects() if type(one) is FunctionType]
    for function in functions:
        if f"{function.__module__}.".startswith(prefixes) and function.__code__.co_filename.startswith(str(ROOT)):
            atheris.instrument_func(function)


def check_with_time(name: str, data: bytes) -> None:
    """Check an input. Time a slow one in a new process, because the sanitizer makes growing a buffer quadratic."""
    if check(TARGETS[name], data) < SUSPECT_CPU_S:
        return
    plain = {key: value for key, value in os.environ.items() if key not in ("LD_PRELOAD", "PYTHONMALLOC", "PYTHONPATH")}
    with tempfile.NamedTemporaryFile(prefix=f"{name}-", buffering=0) as file:
        file.write(data)
        printed = subprocess.check_output([sys.executable, "-m", __package__, "--replay", file.name], env=plain)
    seconds = float(printed.split()[-1])
    assert seconds < CPU_S_MAX, f"{len(data)} bytes took {seconds} s"


async def replay(target: Target, data: bytes) -> None:
    check(target, next(iter(target.seeds())))  # builds whatever the target keeps between inputs
    print(f"CPU seconds: {check(target, data):.3f}")


def fuzz(name: str, seconds: int, seed: int) -> None:
    """Fuzz one target, and exit. The search continues after an exception, and keeps one input for each cause."""
    target, corpus, found = TARGETS[name], Path(tempfile.mkdtemp()), OUTPUT / "findings" / name
    for number, data in enumerate(target.seeds()):
        (corpus / str(number)).write_bytes(data[:INPUT_BYTES_MAX])

    def run_one(data: bytes) -> None:
        checksum = zlib.crc32(data)
        try:
            check_with_time(name, data)
            for change, one_in in CHANGES:
                if checksum % one_in == 1:
                    data = change(data, random.Random(checksum))
                    check_with_time(name, data)
        except Exception as error:
            place = traceback.extract_tb(error.__traceback__)[-1]
            contained = re.findall(r"^contained: .*, (\w+)\.py:(\d+)$", str(error), re.DOTALL)
            file, line = contained[0] if contained else (Path(place.filename).stem, place.lineno)
            path = Path(f"{found}-{type(error).__name__}-{file}-{line}")
            if not path.exists() or len(data) < path.stat().st_size:
                path.write_bytes(data)
                path.with_suffix(".txt").write_text(traceback.format_exc(), errors="backslashreplace")

    async def run_all() -> None:  # the broker's services read trio's clock
        atheris.Fuzz()

    options = {
        "seed": seed,
        "max_total_time": seconds,
        "max_len": INPUT_BYTES_MAX,
        "timeout": HANG_S,
        "report_slow_units": HANG_S,
        "malloc_limit_mb": ALLOCATION_MIB_MAX,
        "artifact_prefix": f"{found}-",
        "reload": 0,
        "print_funcs": 0,
    }
    atheris.Setup([name, *(f"-{key}={value}" for key, value in options.items()), str(corpus)], run_one)
    trio.run(run_all)


def start(name: str, seconds: int, seed: int) -> int:
    """Fuzz a target in a child process, because libFuzzer runs only once in a process. Return the child's id."""

    def run() -> int:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        os.dup2(os.open(OUTPUT / f"{name}.log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 2)
        fuzz(name, seconds, seed)
        return 1  # libFuzzer ends the process itself

    return fork(run)


def report(name: str, status: int) -> bool:
    """Print the result of a target. Return whether it passed."""
    log = (OUTPUT / f"{name}.log").read_text(errors="replace")
    totals = re.search(r"^#(\d+)\s+DONE\s+cov: (\d+)", log, re.MULTILINE)
    findings = sorted((OUTPUT / "findings").glob(f"{name}-*.txt"))
    if status or totals is None:
        print(f"{name}: FAILED", *log.splitlines()[-100:], sep="\n")
        return False
    print(f"{name}: {int(totals[1]):,} inputs, {int(totals[2]):,} edges, {len(findings)} findings")
    for path in findings:
        print(f"{path.read_text()}Repeat it with: bash .ci/fuzz --replay {path.with_suffix('').relative_to(ROOT)}\n")
    return not findings


def main() -> int:
    parser = argparse.ArgumentParser("bash .ci/fuzz", description="Fuzz the parsers.")
    parser.add_argument("targets", nargs="*", help=f"by default all: {', '.join(TARGETS)}")
    parser.add_argument("--seconds", type=int, default=60, help="duration of the search, shared by the targets")
    parser.add_argument("--seed", type=int, default=1, help="seed of the mutations")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="targets that run at the same time")
    parser.add_argument("--replay", type=Path, help="only check this input, whose name begins with its target")
    arguments = parser.parse_args()
    if arguments.replay:
        trio.run(replay, TARGETS[arguments.replay.name.partition("-")[0]], arguments.replay.read_bytes())
        return 0
    names = arguments.targets or list(TARGETS)
    if unknown := set(names) - set(TARGETS):
        parser.error(f"there is no target {unknown.pop()}; the targets are {', '.join(TARGETS)}")
    import_module("_quorate_hot")  # the product would silently run without it
    shutil.rmtree(OUTPUT / "findings", ignore_errors=True)
    (OUTPUT / "findings").mkdir(parents=True)
    instrument({module for name in names for module in TARGETS[name].modules})
    gc.freeze()
    seconds = max(1, arguments.seconds // -(-len(names) // arguments.jobs))
    waiting, running, passed = list(names), {}, 0
    while waiting or running:
        while waiting and len(running) < arguments.jobs:
            sys.stdout.flush()
            running[start(waiting[0], seconds, arguments.seed)] = waiting[0]
            del waiting[0]
        child, status = os.wait()
        passed += report(running.pop(child), status)
    print(f"{passed} of {len(names)} targets passed {seconds} s each, with seed {arguments.seed}")
    return int(passed < len(names))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="quorate-fuzz-") as tempfile.tempdir:
        sys.exit(main())
