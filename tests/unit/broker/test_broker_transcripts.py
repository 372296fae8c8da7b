"""Request by request what a live Apache broker 5.3.3 answered (vectors/transcripts.json), asked of ours.

Codes, remarks of refusals, header fields and bodies are compared; times, addresses and log positions differ by nature.
"""

from __future__ import annotations

from pathlib import Path

from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from tests.support.broker.node_rig import cluster_of
from tests.support.broker.processor_rig import ProcessorRig
from tests.support.broker.transcripts import (
    DIVERGENCES,
    OTHER_WORDS,
    OUT_OF_SCOPE,
    Replay,
    asker_of,
    in_scope,
    pairs,
    replay_default_broker,
)


async def test_recorded_pairs_of_a_default_broker(tmp_path: Path) -> None:
    rig = ProcessorRig(tmp_path)
    await replay_default_broker(Replay(asker_of(rig)))
    pushed = [command.code for command in rig.conn.pushed]
    assert pushed.count(RequestCode.NOTIFY_CONSUMER_IDS_CHANGED) >= 1


async def test_recorded_pairs_over_the_wire(tmp_path: Path) -> None:
    """The same against a whole node: connections, frames, a raft group of one."""
    async with cluster_of(1, tmp_path) as (cluster, client):
        await cluster.leader()

        async def ask(request: Command) -> Command:
            return await client.invoke(cluster.address("n0"), request, 5.0)

        await replay_default_broker(Replay(ask))


async def test_recorded_pairs_of_a_strict_broker(tmp_path: Path) -> None:
    rig = ProcessorRig(tmp_path, auto_create_topic=False, auto_create_group=False)
    rig.broker.settings.server_side_reset = False
    rig.broker.settings.property_filter_enable = False
    rig.create_topic("TopicTest", queues=2)
    replay = Replay(asker_of(rig))
    for pair in pairs("strict_broker"):
        if pair["name"] == "pull, group not enabled":
            rig.ask(
                RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"CG_dis","consumeEnable":false}'
            )
        if pair["name"] == "reset offset (client side), group offline":
            for queue_id in (0, 1):
                ext = {"consumerGroup": "CG_demo", "topic": "TopicTest", "queueId": queue_id, "commitOffset": 0}
                assert rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, ext).code == ResponseCode.SUCCESS
        if pair["name"] == "pull with broker read-only":
            assert rig.send("TopicTest", b"m0").code == ResponseCode.SUCCESS
        if in_scope(pair):
            await replay.run(pair)
    assert not replay.failures, "\n".join(replay.failures)
    assert replay.compared >= 8, replay.compared


def test_every_pair_left_out_has_a_reason() -> None:
    names = {pair["name"] for part in ("default_broker", "strict_broker") for pair in pairs(part)}
    assert not [name for name in [*OUT_OF_SCOPE, *DIVERGENCES, *OTHER_WORDS] if name not in names]
