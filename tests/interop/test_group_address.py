"""Stock clients keep working when the leader is lost for good, with the files in deploy/haproxy/ as the group address.

Each broker has its own network namespace. HAProxy and the name server share a fourth, and the clients a fifth.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest
import trio

import quorate
from chaos.live.links import CLIENTS, Shape
from chaos.live.switch import NETWORK, Switch
from quorate.runtime.faults import namespaces
from quorate.runtime.real import real_env
from tests.support.cluster.harness import QUORATE
from tests.support.interop.programs import go_program, java_command
from tests.support.procedures.guides import section
from tests.support.trees import ROOT

pytestmark = [
    pytest.mark.interop,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not all(map(shutil.which, ("haproxy", "nft"))), reason="this machine lacks haproxy or nft"),
    pytest.mark.skipif(
        (unavailable := namespaces.unavailable_reason()) is not None,
        reason=f"this machine has no network namespaces: {unavailable}",
    ),
]

BALANCER = "balancer"
HOSTS = {f"n{number}": f"{NETWORK}.{number + 1}.1" for number in range(3)}
MACHINES = [CLIENTS, *HOSTS, BALANCER]
NAMESRV = f"{NETWORK}.4.1:9876"
GROUP = section("guides/group-address.md", "With HAProxy").block("toml").replace("10.0.0.4", f"{NETWORK}.4.1")
CONFIG = f"""
[cluster]
secret = "a long text that only the nodes know"
[[namesrv]]
listen = "{NAMESRV}"
{GROUP}
segment_bytes = 8388608
""" + "".join(
    f'[[group.node]]\nname = "{name}"\nlisten = "{host}:10911"\npeer = "{host}:10915"\nmetrics = "{host}:9464"\n'
    for name, host in HOSTS.items()
)
WITHIN_S = 120
QUEUES = 4
STEADY_MESSAGES = 300
"""A client has settled once this many further messages have been sent and received."""
GO_SCENARIOS = {"go": "timeline", "go-deadline": "timeline_deadline", "go-ordered": "timeline_ordered"}
"""The Go client with its defaults, with a deadline for sends and two consumers, and with an ordered consumer."""
GO_SEND_TIMEOUT_S = 3
"""Without a deadline, the Go client waits this long for a send that was in flight when its connection closed."""
GO_ORDERED_RESUMES_S = 10
"""An ordered Go consumer waits for up to 5 s for its previous reader of a queue, and checks its lock every 3 s."""
GO_CUT_OFF_RESUMES_S = 20
"""Each time a Go consumer gives up or takes a topic, it waits 3 s for a heartbeat to the silent host."""


class Timeline:
    """The events that a client's program has printed so far. Times are wall-clock seconds, by message number."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._read_bytes = 0
        self.sent: dict[int, float] = {}
        self.received: dict[int, float] = {}
        self.failures: list[tuple[float, str]] = []
        self.offsets: dict[int, list[int]] = {}
        """The offsets that a Go consumer received from each queue, in order of delivery."""

    def has_settled(self, since: float) -> bool:
        """Return whether `STEADY_MESSAGES` were sent after `since`, and they and all earlier messages were received."""
        self._read()
        later = [number for number, at in self.sent.items() if at > since]
        if len(later) < STEADY_MESSAGES:
            return False
        return all(number in self.received for number in self.sent if number <= later[STEADY_MESSAGES - 1])

    def _read(self) -> None:
        with self._path.open("rb") as file:
            file.seek(self._read_bytes)
            lines = [line for line in file if line.endswith(b"\n")]
        self._read_bytes += sum(map(len, lines))
        for line in lines:
            match line.decode(errors="replace").split():
                case ["sent", number, ms, *_]:
                    self.sent[int(number)] = int(ms) / 1000
                case ["received", number, ms, *position]:
                    self.received.setdefault(int(number), int(ms) / 1000)
                    if position:
                        self.offsets.setdefault(int(position[0]), []).append(int(position[1]))
                case ["failed", _, ms, *reason]:
                    self.failures.append((int(ms) / 1000, " ".join(reason)))

    def errors(self, since: float) -> list[str]:
        return [reason for at, reason in self.failures if at > since]

    def longest_gap_s(self, since: float) -> float:
        """Return the longest time between two acknowledgements."""
        return max(after - before for before, after in pairwise(self.sent.values()) if after > since)

    def resumed_after_s(self, since: float) -> float:
        """Return the time from `since` until the consumer had received a later message from each of the four queues."""
        later = [number for number, at in self.sent.items() if at > since]
        return max(self.received[number] for number in later[:8]) - since


@contextmanager
def running(switch: Switch, machine: str, command: Sequence[str], output: Path) -> Iterator[subprocess.Popen[bytes]]:
    with switch.machine(machine).entered(), output.open("wb") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file, env={**os.environ, "INTEROP_SECONDS": "900"})
    try:
        yield process
    finally:
        process.kill()
        process.wait()


async def settled(timelines: dict[str, Timeline], since: float) -> None:
    with trio.move_on_after(WITHIN_S):
        while not all(each.has_settled(since) for each in timelines.values()):  # noqa: ASYNC110 - they are files
            await trio.sleep(0.25)
    assert [name for name, each in timelines.items() if not each.has_settled(since)] == []


async def three_members(client: quorate.Client) -> dict[int, str]:
    """Wait until the name server lists a leader and two followers, and return their addresses by broker id."""
    with trio.fail_after(WITHIN_S):
        while True:
            try:
                group = (await client.admin.cluster()).broker_addr_table.get("broker-a")
            except quorate.NoRoute:
                group = None
            if group is not None and len(group.broker_addrs) == len(HOSTS) and 0 in group.broker_addrs:
                return group.broker_addrs
            await trio.sleep(0.25)


async def committed(client: quorate.Client, group: str, topic: str) -> None:
    """Wait until the group has an offset in each queue. That takes 10 s if a follower gets the pulls."""
    with trio.fail_after(WITHIN_S):
        while True:
            queues = (await client.admin.group_progress(group)).queues
            if sum(bool(queue.offset) for queue in queues if queue.topic == topic) == QUEUES:
                return
            await trio.sleep(0.25)


def shipped(name: str, folder: Path) -> str:
    """Copy a file of deploy/haproxy/ to `folder` with this test's addresses, and return the copy's path."""
    text = (ROOT / "deploy/haproxy" / name).read_text()
    (folder / name).write_text(re.sub(r"10\.0\.0\.(\d)", rf"{NETWORK}.\1.1", text))
    return str(folder / name)


def client_commands(home: Path) -> dict[str, tuple[str, list[str]]]:
    """Return each client's topic and command line."""
    commands = {
        name: (f"Go_timeline_{scenario}", [str(go_program()), NAMESRV, scenario, scenario])
        for name, scenario in GO_SCENARIOS.items()
    }
    for version in ("4.9.8", "5.5.0"):
        topic = f"Java_{version.replace('.', '')}"
        stock = [word for word in java_command(version, "Timeline", home) if not word.startswith("-Drocketmq.")]
        commands[f"java-{version}"] = topic, [*stock, NAMESRV, topic]
    return commands


Fault = Callable[[Switch, str, subprocess.Popen[bytes]], None]


async def run_through(fault: Fault, folder: Path) -> tuple[dict[str, Timeline], float]:
    """Apply `fault` to the leader while all clients work. Return their timelines and the time of the fault."""
    env, commands = real_env(), client_commands(folder)
    (folder / "cluster.toml").write_text(CONFIG)
    switch = Switch(env, Random(0))
    with namespaces.returning():
        async with trio.open_nursery() as nursery:
            await nursery.start(switch.run, MACHINES)
            with ExitStack() as stack:

                def start(name: str, machine: str, *command: str) -> subprocess.Popen[bytes]:
                    return stack.enter_context(running(switch, machine, command, folder / f"{name}.log"))

                serve = (*QUORATE, "serve", "--config", str(folder / "cluster.toml"))
                start("ns0", BALANCER, *serve, "ns0")
                brokers = {name: start(name, name, *serve, name, "--format") for name in HOSTS}
                assert start("nft", BALANCER, "nft", "-f", shipped("reset.nft", folder)).wait() == 0
                start("haproxy", BALANCER, "haproxy", "-db", "-f", shipped("haproxy.cfg", folder))
                async with quorate.connect(NAMESRV, env=env) as client:
                    await three_members(client)
                    # With its retry topic in place, a Go consumer has the same topics as one that has run for long.
                    for scenario in GO_SCENARIOS.values():
                        await client.admin.create_topic(f"%RETRY%C_go_timeline_{scenario}", queues=1)
                    for name, (topic, command) in commands.items():
                        await client.admin.create_topic(topic, queues=QUEUES)
                        start(name, CLIENTS, *command)
                    timelines = {name: Timeline(folder / f"{name}.log") for name in commands}
                    await settled(timelines, 0)
                    await settled(timelines, time.time())
                    for name, scenario in GO_SCENARIOS.items():  # brokers restart no pulls without these offsets
                        await committed(client, f"C_go_timeline_{scenario}", commands[name][0])
                    address = (await three_members(client))[0]
                leader = next(name for name, host in HOSTS.items() if address == f"{host}:10911")
                fault(switch, leader, brokers[leader])
                at = time.time()
                await settled(timelines, at)
            nursery.cancel_scope.cancel()
    for name, each in timelines.items():
        print(
            f"{name}: {len(each.errors(at))} errors, longest gap {each.longest_gap_s(at):.2f} s, "
            f"consumer resumed after {each.resumed_after_s(at):.2f} s {each.errors(at)[:2]}"
        )
    for offsets in timelines["go-ordered"].offsets.values():
        assert offsets[0] == 0
        assert all(after <= before + 1 for before, after in pairwise(offsets)), "an ordered consumer skipped a message"
    return timelines, at


async def test_the_leader_is_killed_for_good(tmp_path: Path) -> None:
    timelines, at = await run_through(lambda _switch, _name, process: process.kill(), tmp_path)
    for name, each in timelines.items():
        assert each.errors(at) == [], name
        assert each.longest_gap_s(at) <= 1 + (name in ("go", "go-ordered")) * GO_SEND_TIMEOUT_S, name
        assert each.resumed_after_s(at) <= (GO_ORDERED_RESUMES_S if name == "go-ordered" else 5), name


async def test_the_leaders_host_is_cut_off_silently(tmp_path: Path) -> None:
    def cut_off(switch: Switch, name: str, _process: subprocess.Popen[bytes]) -> None:
        for other in MACHINES:
            switch.shape((name, other), Shape(is_cut=True))
            switch.shape((other, name), Shape(is_cut=True))

    timelines, at = await run_through(cut_off, tmp_path)
    for name, each in timelines.items():
        assert each.longest_gap_s(at) <= 5, name
        assert each.resumed_after_s(at) <= (GO_CUT_OFF_RESUMES_S if name in GO_SCENARIOS else 5), name
