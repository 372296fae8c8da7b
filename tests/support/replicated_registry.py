"""A member of the name servers' replicated registry, and an object that is unsafe to unpickle."""

from __future__ import annotations

import socket
from pathlib import Path

import trio

from namesrv.config import NamesrvConfig
from namesrv.mirror import Mirror
from namesrv.registry_pysyncobj import ReplicatedRegistry
from quorate.runtime.cluster_secrets import ClusterSecrets
from tests.support.env import test_env


def free_ports(count: int) -> list[int]:
    held = [socket.socket() for _ in range(count)]
    for one in held:
        one.bind(("127.0.0.1", 0))
    ports = [one.getsockname()[1] for one in held]
    for one in held:
        one.close()
    return ports


def three() -> dict[str, tuple[str, int]]:
    return {f"ns{number}": ("127.0.0.1", port) for number, port in enumerate(free_ports(3))}


class Touch:
    """Runs code when it is unpickled, as an attacker's object would."""

    def __init__(self, path: Path) -> None:
        self._path = str(path)

    def __reduce__(self) -> tuple[object, ...]:
        return open, (self._path, "w")


class Member:
    def __init__(
        self, name: str, peers: dict[str, tuple[str, int]], folder: Path, *secrets: str, is_automatic: bool = False
    ) -> None:
        """`secrets` are the cluster secret and the alternate one, if any."""
        env = test_env(folder)
        self.folder = folder / name
        self.folder.mkdir(exist_ok=True)
        known = ClusterSecrets(*map(str.encode, secrets))
        config = NamesrvConfig(
            ("127.0.0.1", 0),
            str(self.folder),
            name,
            peers,
            next(iter(secrets), None),
            secrets=known,
            may_have_lost_data=is_automatic,
        )
        self.registry = ReplicatedRegistry(env, config, Mirror(env.files, str(self.folder / "control.cbor")))
        self.scope = trio.CancelScope()
        self.done = trio.Event()

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        with self.scope:
            await self.registry.run(task_status=task_status)
        self.done.set()

    async def stop(self) -> None:
        self.scope.cancel()
        await self.done.wait()
