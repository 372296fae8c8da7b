"""A burst of one-way sends gets backpressure from the leader and from a follower, and none of them is dropped."""

from __future__ import annotations

from pathlib import Path

import pytest

from broker.storage.records import UNIT
from quorate.remoting.codes import FLAG_ONEWAY, RequestCode
from quorate.remoting.command import encode_command
from tests.support.broker.node_rig import cluster_of, send_ext
from tests.support.dledger.single_term import disable_timeouts, start_election
from tests.support.env import HANG_S, wait_until

SENDS = 20_000


@pytest.mark.parametrize("through_leader", [False, True])
async def test_a_burst_is_stored_whole_and_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, through_leader: bool
) -> None:
    # A record takes about 406 bytes. A follower's window of 768 sends (312 kB) must fit into the limit, and the 1,024
    # requests of one step (416 kB) must not. Slow commits would lower the limit, so that rule is turned off.
    group = {"uncommitted_bytes_max": 100_000 if through_leader else 360_000, "busy_after_ms": int(HANG_S * 1000)}
    async with cluster_of(3, tmp_path, group=group | disable_timeouts(monkeypatch)) as (cluster, client):
        await start_election(cluster.nodes["n0"].group, "n1", "n2")
        leader = await cluster.leader()
        state = cluster.nodes[leader].state
        address = cluster.address(next(name for name in cluster.nodes if (name == leader) is through_leader))
        frames = []
        for number in range(SENDS):
            request = client.request(RequestCode.SEND_MESSAGE_V2, send_ext(), b"%200d" % number)
            request.flag |= FLAG_ONEWAY
            frames.append(encode_command(request))
        await client.call(address, RequestCode.SEND_MESSAGE_V2, send_ext(), b"creates the topic", timeout=HANG_S)
        connection = await client.connect(address)
        connection.write(b"".join(frames))
        connection.flush()

        def dropped() -> dict[str, dict[str, int]]:
            counts = {name: node.broker.sends.counters.dropped_oneway for name, node in cluster.nodes.items()}
            return {name: by_reason for name, by_reason in counts.items() if any(by_reason.values())}

        await wait_until(lambda: dropped() or state.queues.max_offset("T", 0) > SENDS, what="the last send")
        assert dropped() == {}
        units = UNIT.iter_unpack(state.queues.units("T", 0, 1, SENDS))
        assert [int(state.reader.read_outline(unit[0]).body) for unit in units] == list(range(SENDS))
