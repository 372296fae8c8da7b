"""Builds and runs the programs that use the stock clients."""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from attrs import define, field, frozen

from tests.support.interop.target import (
    Target,
    make_topics,
)
from tests.support.trees import ROOT, TESTS

SOURCES = TESTS / "interop"
CACHE = ROOT / ".cache" / "interop"
PYTHON_CLIENT = "rocketmq==0.4.4"
NODE_TOPICS = ("retry_dlq", "sync", "async", "ordered", "tag", "steady", "retries", "delay", "sql", "compressed")
_MACHINE_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "quorate-interop"
"""Programs that take minutes to build are shared by all clones of this repository on the machine."""
PROGRAMS_AT_ONCE = 3
"""How many programs run at the same time. They spend most of their time waiting for a second delivery."""
_BUILD_LIMIT_S = 400
_RUN_LIMIT_S = 200


@frozen
class Outcome:
    """The result that a program reported for one scenario."""

    ok: bool
    detail: str
    milliseconds: int


def _need(tool: str, what: str) -> None:
    if shutil.which(tool) is None:
        pytest.skip(f"{tool} is not on this machine, so {what} cannot run")


def _build(command: Sequence[str], folder: Path) -> None:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False, timeout=_BUILD_LIMIT_S)
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout[-3000:]}{done.stderr[-3000:]}"


def _fingerprint(*files: Path) -> str:
    digest = hashlib.sha256()
    for file in sorted(files):
        digest.update(file.name.encode() + b"\0" + file.read_bytes() + b"\0")
    return digest.hexdigest()[:16]


@contextmanager
def build_lock(what: str) -> Iterator[None]:
    """Lock a build, so that another test worker waits and then finds the result in the cache."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{what}.lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def java_class_path(version: str, module: str = "java") -> str:
    """Compiled programs and the client's jars, built by Maven unless the cache has them."""
    _need("java", "the Java clients")
    _need("mvn", "the Java clients")
    with build_lock(f"{module}-{version}"):
        return _java_class_path(version, module)


def _java_class_path(version: str, module: str) -> str:
    folder = SOURCES / module
    sources = [folder / "pom.xml", *folder.glob("src/**/*.java")]
    build = CACHE / f"{module}-{version}-{_fingerprint(*sources)}"
    jars = build / "classpath.txt"
    if not jars.exists() or not all(Path(jar).exists() for jar in jars.read_text().split(":")):
        command = ["mvn", "-q", "-B", f"-Drocketmq.version={version}", f"-Dinterop.build={build}"]
        command += ["compile", "dependency:build-classpath", "-Dmdep.includeScope=runtime"]
        _build([*command, f"-Dmdep.outputFile={jars}.new"], folder)
        jars.with_name("classpath.txt.new").rename(jars)
    return f"{build / 'classes'}:{jars.read_text()}"


def java_command(version: str, main: str, home: Path, module: str = "java") -> list[str]:
    """The command that starts a program of one of our Maven modules. Its client logs go to ``home``."""
    command = ["java", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", f"-Duser.home={home}"]
    # With this the stock client redistributes queues every 2 s instead of every 20 s.
    command += ["-Drocketmq.client.rebalance.waitInterval=2000"]
    # The 4.4 client accesses these packages, which has to be allowed explicitly from Java 16 on.
    command += [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in ("java.nio", "sun.nio.ch")]
    return [*command, "-cp", java_class_path(version, module), f"quorate.interop.{main}"]


def go_program(folder: Path = SOURCES / "go") -> Path:
    """The Go program in `folder`, built unless the cache has it."""
    _need("go", "the Go client")
    program = CACHE / f"go-{_fingerprint(*folder.glob('*.go'), folder / 'go.mod', folder / 'go.sum')}"
    if not program.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        _build(["go", "build", "-o", str(program), "."], folder)
    return program


def node_program(folder: Path = SOURCES / "node") -> Path:
    """The Node program beside its installed client."""
    _need("node", "the Node client")
    _need("npm", "the Node client")
    installed = CACHE / f"node-{_fingerprint(folder / 'package.json', folder / 'package-lock.json')}"
    if not (installed / "node_modules" / ".package-lock.json").exists():
        installed.mkdir(parents=True, exist_ok=True)
        for name in ("package.json", "package-lock.json"):
            shutil.copy(folder / name, installed / name)
        _build(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], installed)
    shutil.copy(folder / "main.js", installed / "main.js")
    return installed / "main.js"


def python_library() -> Path:
    """The folder with the Python client. Its wheel includes the C++ library."""
    if sys.platform != "linux" or platform.machine() != "x86_64":
        pytest.skip("the Python client's C++ library is for Linux on x86-64 only")
    return python_package(PYTHON_CLIENT)


def python_package(requirement: str) -> Path:
    """Return a folder that holds a pinned Python client and its dependencies, apart from the project's packages."""
    _need("uv", "the Python client")
    folder = CACHE / f"python-{requirement.rpartition('=')[2]}-{sys.implementation.cache_tag}"
    if not folder.exists():
        partial = folder.with_name(f"{folder.name}.new")
        _build(
            ["uv", "pip", "install", "-q", "--python", sys.executable, "--target", str(partial), requirement], SOURCES
        )
        partial.rename(folder)
    return folder


def rust_program(folder: str = "rust", name: str = "interop") -> Path:
    """The Rust program `name` in `folder`. Cargo itself knows what it has already built."""
    _need("cargo", "the Rust client")
    target = _MACHINE_CACHE / "rust"
    _build(["cargo", "build", "--quiet", "--locked", "--target-dir", str(target)], SOURCES / folder)
    return target / "debug" / name


def run_program(command: Sequence[str], **environment: str) -> dict[str, Outcome]:
    """Run a program to its end and read its JSON lines.

    :returns: outcome by scenario
    """
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=_RUN_LIMIT_S, env=os.environ | environment
    )
    outcomes = {}
    for line in done.stdout.split("\n"):  # other ends of lines may be part of a text
        if line.startswith('{"scenario"'):
            said: dict[str, Any] = json.loads(line)
            outcomes[said["scenario"]] = Outcome(said["ok"], said["detail"], said["ms"])
    assert outcomes, f"{command[0]} said nothing: {done.stdout[-2000:]}{done.stderr[-2000:]}"
    assert (done.returncode == 0) == all(outcome.ok for outcome in outcomes.values()), (
        f"exit code {done.returncode} disagrees with the outcomes of {sorted(outcomes)}: {done.stderr[-2000:]}"
    )
    return outcomes


@define
class Programs:
    """Runs each client scenario once per cluster, several concurrently, and caches the outcomes."""

    target: Target
    suffix: str
    home: Path
    at_once: int = PROGRAMS_AT_ONCE
    environment: Mapping[str, str] = field(factory=dict)
    _said: dict[tuple[str, str], Future[dict[str, Outcome]]] = field(factory=dict)
    _pool: ThreadPoolExecutor = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._pool = ThreadPoolExecutor(self.at_once)

    def start(self, wanted: Mapping[str, Sequence[str]]) -> None:
        """Run scenarios, given by client, that have not been run."""
        for client, scenarios in wanted.items():
            new = [scenario for scenario in scenarios if (client, scenario) not in self._said]
            if new:
                said = self._pool.submit(self._run, client, new)
                self._said |= {(client, scenario): said for scenario in new}

    def outcome(self, client: str, scenario: str) -> Outcome:
        """Wait for a scenario of a client's program and return its outcome."""
        self.start({client: [scenario]})
        said = self._said[client, scenario].result()
        assert scenario in said, f"{client} said nothing about {scenario}, only about {sorted(said)}"
        return said[scenario]

    def word(self, client: str) -> str:
        """The client's own suffix, so that two versions of one client do not meet in a topic."""
        return f"{client.rpartition('-')[2].replace('.', '')}_{self.suffix}"

    def command(self, client: str) -> list[str]:
        """Return the command that starts a client's program, building it unless it is cached."""
        with build_lock(f"program-{client}"):
            language, _, version = client.partition("-")
            if language == "java":
                return java_command(version, "Main", self.home)
            if language == "go":
                return [str(go_program())]
            if language == "rust":
                return [str(rust_program())]
            if language == "python":
                python_library()
                return [sys.executable, str(SOURCES / "python" / "main.py")]
            return ["node", str(node_program())]

    def _run(self, client: str, scenarios: Sequence[str]) -> dict[str, Outcome]:
        command = [*self.command(client), self.target.namesrv, self.word(client), *scenarios]
        environment = dict(self.environment)
        if client.startswith("python"):
            environment |= {"PYTHONPATH": str(python_library()), "HOME": str(self.home)}
            if "retries" in scenarios:
                with self.target.connect() as mq:
                    mq.admin.create_group(f"C_python_failing_{self.word(client)}", max_reconsume_times=1)
        elif client.startswith("node") and set(scenarios) & set(NODE_TOPICS):
            make_topics(self.target, [f"Node_{name}_{self.word(client)}" for name in NODE_TOPICS])
        return run_program(command, **environment)


def scenarios_wanted(request: pytest.FixtureRequest) -> dict[str, list[str]]:
    """Return the scenarios, by client, that this file's selected tests with the requested fixture need."""
    wanted: dict[str, list[str]] = {}
    for item in request.session.items:
        if isinstance(item, pytest.Function) and item.path == request.path and request.fixturename in item.fixturenames:
            parameters = item.callspec.params if hasattr(item, "callspec") else {}
            if "scenario" in parameters:
                wanted.setdefault(parameters["client"], []).append(parameters["scenario"])
    return {client: list(dict.fromkeys(scenarios)) for client, scenarios in wanted.items()}
