"""Three hosts go from open to enforced, and rotate their certificates and secret, without a failed send."""

from __future__ import annotations

import json
import subprocess
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trio

import quorate
from chaos.live.links import CLIENTS
from chaos.live.switch import NETWORK, Switch
from quorate.runtime.env import Env
from quorate.runtime.real import real_env
from quorate.runtime.system import namespaces
from tests.support.cluster import harness
from tests.support.cluster.workload import Promises, check_stored, produce_numbers, read_all
from tests.support.env import wait_until

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        (unavailable := namespaces.unavailable_reason()) is not None,
        reason=f"this machine has no network namespaces: {unavailable}",
    ),
]

HOSTS = {number: f"{NETWORK}.{number + 1}.1" for number in range(3)}
NAMESRVS = [f"{host}:9876" for host in HOSTS.values()]
NODES = "".join(
    [
        *(f'[[namesrv]]\nname = "ns{n}"\nlisten = "{host}:9876"\npeer = "{host}:9877"\n' for n, host in HOSTS.items()),
        "[[group]]\nsegment_bytes = 8388608\ndrain_s = 1\n",
        *(f'[[group.node]]\nname = "n{n}"\nlisten = "{h}:10911"\npeer = "{h}:10915"\n' for n, h in HOSTS.items()),
    ]
)
OLD_SECRET, NEW_SECRET = 'secret_file = "old.secret"', 'secret_file = "new.secret"'
AUDIT = '[tls]\nmode = "permissive"\n[access]\nmode = "audit"\nadmin_file = "admin.toml"\n'
ENFORCE = '[tls]\nmode = "enforcing"\n[access]\nmode = "enforce"\nadmin_file = "admin.toml"\n'
WITHIN_S = 90


async def in_own_thread(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a blocking function. A thread of trio's would inherit the namespace, and later tests would reuse it."""
    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(function, *arguments)
        await wait_until(result.done, limit=2 * WITHIN_S, what="the end of the call")
    return result.result()


class Hosts:
    """Runs a broker and a name server in each of three network namespaces, as an operator would."""

    def __init__(self, env: Env, switch: Switch, folder: Path) -> None:
        self.env, self.switch, self.folder = env, switch, folder
        self.config = folder / "cluster.toml"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def configure(self, secrets: str, tables: str = "") -> None:
        self.config.write_text(f"[cluster]\n{secrets}\n{tables}{NODES}")

    def start(self, name: str, *flags: str) -> None:
        command = [*harness.QUORATE, "serve", name, "--config", str(self.config), *flags]
        with self.switch.machine(f"host{name[-1]}").entered(), (self.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(command, stdout=log, stderr=log)

    async def run(self, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command in the clients' namespace."""

        def run() -> subprocess.CompletedProcess[str]:
            with self.switch.machine(CLIENTS).entered():
                return harness.quorate(*arguments, "--config", str(self.config), "--json", check=check)

        return await in_own_thread(run)

    async def wait_healthy(self, *flags: str) -> list[dict[str, Any]]:
        """Wait until `quorate status` succeeds and no broker is recovering, and return its rows."""
        ran = None
        with trio.move_on_after(WITHIN_S):
            while True:
                ran = await self.run("status", *flags, check=False)
                assert [name for name, process in self.processes.items() if process.poll() is not None] == []
                rows: list[dict[str, Any]] = json.loads(ran.stdout or "[]")
                if ran.returncode == 0 and not any(row.get("recovering") for row in rows):
                    return rows
        raise AssertionError(f"the cluster is not healthy: {ran}")

    async def roll(self, promises: Promises, *flags: str) -> list[dict[str, Any]]:
        """Restart one host after another, and return the final status of the nodes. `flags` go to `status`."""
        for number in HOSTS:
            for name in (f"ns{number}", f"n{number}"):
                process = self.processes[name]
                process.terminate()
                assert await in_own_thread(process.wait, WITHIN_S) == 0
                self.start(name)
            rows = await self.wait_healthy(*flags)
            await promises.wait_more(20)
        assert promises.failures == []
        return rows

    async def change_certificates(self, *arguments: str) -> None:
        """Run `quorate cert`, and wait until every node has loaded the files."""

        def reloads() -> list[int]:
            return [(self.folder / f"{name}.log").read_text().count("TLS files reloaded") for name in self.processes]

        before = reloads()
        await self.run("cert", *arguments)
        await wait_until(lambda: all(map(int.__gt__, reloads(), before)), limit=WITHIN_S, what="the reloads")


@asynccontextmanager
async def three_hosts(folder: Path) -> AsyncIterator[Hosts]:
    env = real_env()
    switch = Switch(env, Random(0))
    hosts = Hosts(env, switch, folder)
    with switch.returning():
        async with trio.open_nursery() as nursery:
            await nursery.start(switch.run, [CLIENTS, *(f"host{number}" for number in HOSTS)])
            try:
                yield hosts
            finally:
                for process in hosts.processes.values():
                    process.kill()
                    process.wait()
            nursery.cancel_scope.cancel()


async def test_a_cluster_is_secured_and_rotates_its_keys_under_load(tmp_path: Path) -> None:
    promises, stop_unsigned, stop, unsigned_stopped = Promises(), trio.Event(), trio.Event(), trio.Event()
    async with three_hosts(tmp_path) as hosts, trio.open_nursery() as load:
        files, salt = hosts.env.files, hosts.env.ids.salt
        for name in ("old", "new"):
            files.write_atomic(f"{tmp_path}/{name}.secret", salt(32).hex().encode())
        hosts.configure(OLD_SECRET)
        for number in HOSTS:
            hosts.start(f"ns{number}")
            hosts.start(f"n{number}", "--format")
        await hosts.wait_healthy()
        await hosts.run("topic", "create", "orders")

        async def send(name: str, until: trio.Event, **keys: Any) -> None:
            async with quorate.connect(NAMESRVS, **keys) as client:
                await produce_numbers(client, "orders", name, promises, until, pause_s=0.02)
            unsigned_stopped.set()

        load.start_soon(send, "unsigned", stop_unsigned)

        # First restart: offer TLS, and record what would be rejected.
        admin = f'access_key = "administrator"\nsecret_key = "{salt(24).hex()}"\n'
        files.write_atomic(f"{tmp_path}/admin.toml", admin.encode())
        hosts.configure(OLD_SECRET, AUDIT)
        await hosts.run("cert", "create")
        await hosts.roll(promises, "--no-tls")
        assert "that it would reject" in (await hosts.run("doctor")).stdout

        # Clients move to keys and TLS.
        keys = {"access_key": "orders-app", "ca": f"{tmp_path}/certs/ca.crt"}
        created = await hosts.run("user", "create", "orders-app", "--produce", "orders")
        keys["secret_key"] = json.loads(created.stdout)["secret_key"]
        load.start_soon(lambda: send("signed", stop, **keys))
        stop_unsigned.set()
        await unsigned_stopped.wait()

        # Second restart: enforce both.
        hosts.configure(OLD_SECRET, ENFORCE)
        rows = await hosts.roll(promises)
        modes = {tuple(row["security"][key] for key in ("access", "tls", "tls_between_nodes")) for row in rows}
        assert modes == {("enforce", "enforcing", "enforcing")}
        async with quorate.connect(NAMESRVS, ca=keys["ca"]) as client:
            with pytest.raises(quorate.QuorateError, match="username cannot be null"):
                await client.send("orders", b"unsigned")

        # The authority, the certificates and their keys change without a restart.
        await hosts.change_certificates("rotate-ca")
        await hosts.change_certificates("renew", "--new-key")
        await hosts.change_certificates("retire-ca")

        # Third and fourth restart: accept the new secret, then use only that one.
        hosts.configure(f"{OLD_SECRET}\nalternate_{NEW_SECRET}", ENFORCE)
        await hosts.roll(promises)
        hosts.configure(NEW_SECRET, ENFORCE)
        await hosts.roll(promises)
        findings = json.loads((await hosts.run("doctor")).stdout)
        assert [each for each in findings if each["about"] == "security" and each["level"] != "ok"] == []

        stop.set()
        await wait_until(lambda: not load.child_tasks, limit=WITHIN_S, what="the end of the load")
        assert promises.failures == []
        async with quorate.connect(NAMESRVS, credentials=f"{tmp_path}/admin.toml", ca=keys["ca"]) as client:
            check_stored(await read_all(client, "orders"), promises)
        logs = "".join(files.read_bytes(f"{tmp_path}/{name}.log").decode() for name in hosts.processes)
        for secret in (
            keys["secret_key"],
            *(files.read_bytes(f"{tmp_path}/{n}.secret").decode() for n in ("old", "new")),
        ):
            assert secret not in logs
    print(f"{len(promises.acknowledged)} messages were acknowledged")
