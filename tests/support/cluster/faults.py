"""Kills leaders of a real cluster, and configures one for power losses."""

from __future__ import annotations

import json
from typing import Any

from quorate.runtime.env import Env
from tests.support.cluster.harness import Cluster, config_with, wait_for
from tests.support.env import HANG_S


async def kill_leader_and_wait(env: Env, running: Cluster) -> str:
    def once() -> str:
        before = {name: running.pid(name) for name in running.brokers()}
        hit = wait_for(lambda: kill_leader(running), HANG_S, "a leader to kill")
        running.wait_restarted(hit, than_pid=before[hit])
        return str(hit)

    return str(await env.run_in_thread(once))


def kill_leader(running: Cluster) -> str | None:
    try:
        return running.kill("leader")
    except AssertionError as error:
        if "no leader at the moment" in str(error):
            return None
        raise


def config(flush: str, **settings: int) -> str:
    """Return the default configuration with small segments, because lossy disks keep their files in memory."""
    return config_with(flush=flush, segment_bytes=8 << 20, **settings)


def recovered(running: Cluster, name: str) -> dict[str, Any]:
    """Return the recovery report that a node logged at its last start."""
    lines = (running.data / "logs" / f"{name}.log").read_text().splitlines()
    return next(said for line in reversed(lines) if (said := json.loads(line))["event"] == "log recovered")
