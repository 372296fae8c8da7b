"""For tests in real time that need one leader throughout: no timeout ends its term, however slow the machine is."""

from __future__ import annotations

import pytest
import trio

from dledger.group import RaftGroup
from tests.support.env import HANG_S, wait_until


def disable_timeouts(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    """Turn off the detection of stalled disks, and return group settings with which no election timer fires."""
    monkeypatch.setattr("dledger.disk_health.STALL_SECONDS", HANG_S)
    never_ms = int(10 * HANG_S * 1000)
    return {"election_timeout_ms_min": never_ms, "election_timeout_ms_max": 2 * never_ms}


async def start_election(candidate: RaftGroup, *voters: str) -> None:
    """Fire the candidate's election timer, once it is connected to `voters`."""
    driver = candidate._driver
    await wait_until(lambda: all(map(driver.peers.is_connected, voters)), what="connections")
    driver.core._timer.deadline = trio.current_time()
