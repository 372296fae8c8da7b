"""A whole Raft group on real sockets, whose leader sends large entries with sendfile."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from quorate.runtime.files import RealFile
from tests.support.dledger.single_term import disable_timeouts, start_election
from tests.support.dledger.toy import assert_live_nodes_agree
from tests.support.dledger.toy import toy_cluster as cluster
from tests.support.env import wait_until


async def test_large_entries_go_from_the_leaders_log_to_the_followers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[int] = []
    send_to = RealFile.send_to

    def counted(file: RealFile, connection: int, offset: int, nbytes: int) -> int:
        sent.append(nbytes)
        return send_to(file, connection, offset, nbytes)

    monkeypatch.setattr(RealFile, "send_to", counted)
    large = [random.Random(number).randbytes(300_000) for number in range(8)]  # three to a segment
    async with cluster(tmp_path, **disable_timeouts(monkeypatch)) as toy:
        await start_election(toy.nodes["n0"].running, "n1", "n2")
        leader = await toy.leader()
        for count, ops in enumerate(large, 1):
            leader.running.propose(ops=ops, staged=([], ops, []))
            await wait_until(
                lambda wanted=large[:count]: all(node.machine.ops == wanted for node in toy.alive()), what="the entry"
            )
        assert_live_nodes_agree(toy)
    assert set(sent) == {300_064}
