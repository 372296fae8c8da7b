"""The leader's host drops packets by size, with the kernel's TCP on links whose MTU is 1,500 bytes."""

from __future__ import annotations

import os
import subprocess
from contextlib import suppress

import pytest
import trio

import quorate
from tests.support.cluster.containers import IPV4, containers, needs
from tests.support.cluster.harness import BROKERS, wait_for
from tests.support.env import HANG_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow, needs("ip", "unshare", "nsenter", "setpriv", "nft", "ethtool")]

HOSTS = {name: str(IPV4.network[number]) for number, name in enumerate(("ns0", *BROKERS), 2)}
CONFIG = f"""
[cluster]
data = "/var/lib/quorate"
secret = "{os.urandom(32).hex()}"
[[namesrv]]
name = "ns0"
listen = "{HOSTS["ns0"]}:9876"
[[group]]
name = "broker-a"
segment_bytes = {8 << 20}
""" + "".join(
    f'[[group.node]]\nname = "{n}"\nlisten = "{HOSTS[n]}:10911"\npeer = "{HOSTS[n]}:10912"\n' for n in BROKERS
)
NO_OFFLOAD = ("tso", "off", "gso", "off", "gro", "off")
SENDS_PER_SECOND = 100
RESUMED_WITHIN_S = 15


def in_network(container, *command):
    subprocess.run(["nsenter", f"--target={container.process.pid}", "--net", *command], check=True, capture_output=True)


async def seconds_until_sends_resume(started, hooks):
    """Send steadily, drop the leader's large packets, and wait for the success of a send that began after that."""
    succeeded = []

    async def send(client):
        began = trio.current_time()
        with suppress(quorate.SendFailed):
            await client.send("events", os.urandom(2048))
            succeeded.append(began)

    async def send_until(condition):
        while not condition():
            nursery.start_soon(send, client)
            await trio.sleep(1 / SENDS_PER_SECOND)

    async with quorate.connect(f"{HOSTS['ns0']}:9876") as client, trio.open_nursery() as nursery:
        await client.admin.create_topic("events", queues=1)
        await send_until(lambda: len(succeeded) > 5 * SENDS_PER_SECOND)
        infos = {name: await client.admin.broker_info(f"{HOSTS[name]}:10911") for name in BROKERS}
        (leader,) = (name for name in BROKERS if infos[name]["raftReady"] == "true")
        chains = (
            f"chain {hook}s {{ type filter hook {hook} priority 0; meta length gt 1400 drop; }};" for hook in hooks
        )
        dropped_at = []

        async def drop():
            await trio.to_thread.run_sync(
                in_network, started.running[leader], "nft", f"table ip hole {{ {' '.join(chains)} }}"
            )
            dropped_at.append(trio.current_time())

        nursery.start_soon(drop)
        with trio.move_on_after(2 * RESUMED_WITHIN_S):
            await send_until(lambda: dropped_at and succeeded[-1] > dropped_at[0])
        nursery.cancel_scope.cancel()
        return trio.current_time() - dropped_at[0]


@pytest.mark.parametrize("hooks", [("input", "output"), ("input",), ("output",)], ids="-".join)
def test_sends_resume_within_15_s(tmp_path, hooks):
    (tmp_path / "cluster.toml").write_text(CONFIG)
    environment = {"QUORATE_CONFIG": "/etc/cluster.toml"}
    with containers(tmp_path) as started:
        subprocess.run(["ethtool", "-K", "pods", *NO_OFFLOAD], check=True, capture_output=True)
        for name in HOSTS:
            mounts = {"/etc/cluster.toml": tmp_path / "cluster.toml"}
            started.start(name, ["quorate", "serve", name, "--auto"], environment, mounts, 0)
            in_network(started.running[name], "ethtool", "-K", "eth0", *NO_OFFLOAD)
        wait_for(lambda: started.running["ns0"].run("quorate", "health").returncode == 0, HANG_S, "all are ready")
        seconds = trio.run(seconds_until_sends_resume, started, hooks)
    print(f"sends resumed after {seconds:.1f} s")
    assert seconds <= RESUMED_WITHIN_S
