"""Chooses where the logs of several Raft groups end in one backup.

A stock client may send a retry or a dead letter to one Raft group, and finish the original in another once that copy is
acknowledged. A backup with only the second step loses the message. So all leaders report their positions, and are then
asked again. If none has acknowledged a copy in between, each copy is either within the cut, or was acknowledged after
all positions were read, and then its original is unfinished in the cut.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import quorate
from quorate._admin.requests import map_all
from quorate.cluster.raft_groups import GroupView, RaftReport, view_node
from quorate.runtime.env import Env


async def try_cut(
    env: Env, client: quorate.Client, refresh: Callable[[], Awaitable[list[GroupView]]]
) -> dict[str, int]:
    """Return the end position of each Raft group that has kept its leader and acknowledged no copy meanwhile.

    The cut is consistent only if no group is missing from it.
    """
    leaders = {group.name: group.leader.address for group in await refresh() if group.leader}

    async def report(name: str) -> RaftReport:
        return (await view_node(env, client, name, leaders[name], brief=True)).raft

    first = await map_all(report, list(leaders))
    second = await map_all(report, list(leaders))
    return {
        group.name: first[group.name].committed_position
        for group in await refresh()
        if group.name in leaders and is_undisturbed(first[group.name], second[group.name], group)
    }


def is_undisturbed(first: RaftReport, second: RaftReport, afterwards: GroupView) -> bool:
    """Return whether a Raft group has acknowledged no copy between two reports of its leader."""
    # A deposed leader does not know what its successor has acknowledged, so a majority must still be in its term.
    in_term = {node.node_id for node in afterwards.responding if node.raft.term == first.term}
    is_confirmed = 2 * len(in_term.intersection(second.members)) > len(second.members)
    is_same = (first.term, first.acknowledged_copies) == (second.term, second.acknowledged_copies)
    return first.ready and second.ready and is_confirmed and is_same
