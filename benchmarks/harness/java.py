"""Downloads and runs the Java servers that serve as baselines (Apache RocketMQ and Kafka)."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from attrs import define

from benchmarks.harness import kernel
from benchmarks.harness.clusters import REPOSITORY
from benchmarks.harness.session import Session
from chaos.live.apache import properties_text
from quorate.runtime.system.ports import take_ports

CACHE = REPOSITORY / ".cache"
_EXIT_WITHIN_S = 120.0


class ToolMissing(Exception):
    """A tool that a baseline needs is missing on this machine, or it could not download or build the servers."""


def class_path(folder: str, version: str) -> str:
    """Return the class path for ``benchmarks/FOLDER/pom.xml``, downloading the jars with Maven unless they are cached.

    :raises ToolMissing: Java or Maven is missing, or the download failed
    """
    pom = REPOSITORY / "benchmarks" / folder / "pom.xml"
    target = CACHE / folder / f"classpath-{version}.txt"
    if target.exists():
        found = target.read_text()
        if all(Path(jar).exists() for jar in found.split(":")):
            return found
    for tool in ("java", "mvn"):
        if shutil.which(tool) is None:
            raise ToolMissing(f"{tool} is not on PATH; install it to run benchmarks/{folder}")
    target.parent.mkdir(parents=True, exist_ok=True)
    command = ["mvn", "-q", "-B", "-f", str(pom), "dependency:build-classpath", f"-Dserver.version={version}"]
    command += ["-Dmdep.includeScope=runtime", f"-Dmdep.outputFile={target}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise ToolMissing(f"Maven could not download {folder} {version}: {done.stdout[-500:]}{done.stderr[-500:]}")
    return target.read_text()


def write_properties(file: Path, properties: Mapping[str, str]) -> Path:
    """Write a Java properties file into a new directory and return its path."""
    file.parent.mkdir(parents=True)
    file.write_text(properties_text(properties))
    return file


@define
class Server:
    """A server process that can be restarted after a kill."""

    name: str
    kind: str
    address: str
    command: list[str]
    log: Path
    _pid: int | None = None

    @property
    def pid(self) -> int | None:
        """The process id, or None if the server is not running."""
        return self._pid if self._pid is not None and kernel.alive(self._pid) else None

    def launch(self, session: Session) -> None:
        """Start the server, after waiting for its previous process to exit. Raises TimeoutError."""
        if self._pid is not None and not kernel.wait_gone(self._pid, _EXIT_WITHIN_S):
            raise TimeoutError(f"{self.name} (pid {self._pid}) still runs after {_EXIT_WITHIN_S:.0f} s; see {self.log}")
        self._pid = session.launch(self.command, self.log)


class ServerGroup:
    """The processes of a baseline cluster, with their ports and data. Leaving the context kills and deletes them.

    :param name: prefix of the temporary data directory
    :param data: parent of that directory
    """

    def __init__(self, name: str, data: Path | None) -> None:
        self._ports = take_ports()
        self._folder = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=data))
        self._servers: list[Server] = []
        self._session = Session()

    @property
    def pids(self) -> list[int]:
        return [pid for server in self._servers if (pid := server.pid) is not None]

    def __exit__(self, *_exception: object) -> None:
        self._session.close()
        self._ports.release()
        shutil.rmtree(self._folder, ignore_errors=True)
