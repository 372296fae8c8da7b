"""A group whose log names its members may go on at other addresses, as after a restore on new machines."""

from __future__ import annotations

from pathlib import Path

from dledger.group import AddLearner, Promote, Remove
from tests.support.dledger.damage import cluster
from tests.support.dledger.toy import a_follower


async def test_members_that_all_have_moved_are_found_where_the_configuration_says(tmp_path: Path) -> None:
    async with cluster(tmp_path, cluster_uuid="7" * 32) as toy:
        leader, gone = await toy.leader(), a_follower(toy)
        await toy.add("n3")
        await toy.put(b"before")
        await leader.running.change_members(AddLearner("n3", toy.peers["n3"]))
        await toy.level()
        await leader.running.change_members(Promote("n3"))
        await leader.running.change_members(Remove(gone.node_id))
        await toy.put(b"without it")
        rest = [node for node in toy.alive() if node is not gone]
        for node in toy.alive():
            await node.stop()
        listeners = {node.node_id: await toy.listen() for node in rest}
        toy.peers = {name: listener.address for name, listener in listeners.items()}
        toy.node_settings = {name: {"format_if_empty": False} for name in listeners}
        for node in rest:
            toy.nursery.start_soon(node.start, listeners[node.node_id])
        await toy.put(b"after", limit=20)
        await toy.level()
