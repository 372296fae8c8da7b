"""Replicated name servers in the automatic start mode, on empty volumes."""

from __future__ import annotations

import gc
import shutil
from pathlib import Path

import pytest
import trio

from namesrv.empty_start import MARK_FILE
from namesrv.registry import RegistryUnavailable
from tests.support.env import HANG_S, wait_until
from tests.support.replicated_registry import Member, three

# The library leaves its sockets to the collector.
pytestmark = [pytest.mark.cluster, pytest.mark.filterwarnings("ignore::ResourceWarning")]
PROPOSAL_S = "namesrv.registry_pysyncobj.PROPOSAL_S"


async def test_two_empty_name_servers_wait_for_the_third(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    peers = three()
    async with trio.open_nursery() as nursery:

        async def started(*names: str) -> list[Member]:
            members = [Member(name, peers, tmp_path, is_automatic=True) for name in names]
            for member in members:
                await nursery.start(member.run)
            return members

        monkeypatch.setattr(PROPOSAL_S, HANG_S)
        members = await started(*peers)
        await members[2].registry.propose(("wipe", "broker-a"))
        for member in members:
            await member.stop()
        for member in members[:2]:
            shutil.rmtree(member.folder)

        members = await started("ns0", "ns1")
        monkeypatch.setattr(PROPOSAL_S, 4.0)  # several election timeouts
        with pytest.raises(RegistryUnavailable):
            await members[0].registry.propose(("wipe", "broker-b"))

        members += await started("ns2")
        await wait_until(lambda: all("broker-a" in one.registry.state.wiped for one in members), what="the old state")
        await wait_until(lambda: not list(tmp_path.glob(f"*/{MARK_FILE}")), what="the end of recovery")
        nursery.cancel_scope.cancel()
    gc.collect()
