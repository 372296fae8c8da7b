"""What `status` makes of the nodes' runtime information."""

from __future__ import annotations

from typing import Any

import pytest

from quorate.cluster.layout import RunningNode
from quorate.cluster.status import NodeStatus, _from_runtime_info, leader_among, with_lag, with_membership


def info(number: int, **changes: str) -> dict[str, str]:
    return {
        "raftRole": "follower",
        "raftReady": str(changes.get("raftRole") == "leader").lower(),
        "msgPutTotalTodayNow": "0",
        "msgGetTotalTodayNow": "0",
        "raftNode": f"n{number}",
        "raftTerm": "3",
        "raftLastIndex": "100",
        "raftCommittedIndex": "98",
        "raftState": "serving",
        "raftRecovering": "false",
        "raftMembers": "n0;n1;n2",
        "raftLearners": "",
        **changes,
    }


def statuses(*reports: dict[str, str]) -> list[NodeStatus]:
    nodes = [
        RunningNode(name=f"n{number}", group="broker-a", kind="broker", process=None, listen="l", state="up")
        for number in range(len(reports))
    ]
    found = [_from_runtime_info(node, table) for node, table in zip(nodes, reports, strict=True)]
    return with_lag(with_membership(found, {node.name: table for node, table in zip(nodes, reports, strict=True)}))


def test_a_healthy_node_is_its_role_alone() -> None:
    leader, follower = statuses(info(0, raftRole="leader", raftLastIndex="120"), info(1))
    assert (leader.standing, follower.standing) == ("leader", "follower")
    assert (follower.lag_entries, follower.uncommitted, follower.membership) == (20, 2, "voter")


@pytest.mark.parametrize(
    ("changes", "standing"),
    [
        ({"raftRecovering": "true"}, "follower, recovering"),
        ({"raftHealth": '{"loop_seconds": 0.04, "is_slow": true}'}, "follower, slow"),
        ({"raftState": "installing", "raftRecovering": "true"}, "follower, installing"),
        ({"raftState": "repairing", "raftMembers": ""}, "follower, repairing"),
        ({"raftState": "recovering", "raftMembers": ""}, "follower, recovering"),
    ],
)
def test_the_status_shows_why_a_node_is_not_a_full_member(changes: dict[str, Any], standing: str) -> None:
    (found,) = statuses(info(0, **changes))
    assert found.standing == standing
    if not changes.get("raftMembers", "n0"):
        assert (found.term, found.last_index, found.lag_entries) == (None, None, None)


@pytest.mark.parametrize(
    ("changes", "progress"),
    [
        ({"raftEndPosition": "999000000"}, None),
        ({"raftEndPosition": "700000000"}, "is catching up: 300,000,000 bytes behind the leader"),
        (
            {"raftState": "installing", "raftWaitsFor": "5 of 9 bytes are to come", "raftEndPosition": "0"},
            "is installing segments from its peers: 5 of 9 bytes are to come",
        ),
        ({"raftState": "recovering", "raftMembers": ""}, "is reading its log and rebuilding its indexes"),
    ],
)
def test_a_follower_that_catches_up_shows_its_progress(changes: dict[str, str], progress: str | None) -> None:
    leader, follower = statuses(info(0, raftRole="leader", raftEndPosition="1000000000"), info(1, **changes))
    assert (leader.progress, follower.progress) == (None, progress)


def test_the_leaders_account_of_the_members_counts() -> None:
    members = {"raftMembers": "n0;n2", "raftLearners": "n3"}
    _, gone, _, learner = statuses(
        info(0, raftRole="leader", **members), info(1), info(2, **members), info(3, **members)
    )
    assert (gone.membership, gone.standing) == ("none", "follower, not a member")
    assert (learner.membership, learner.standing) == ("learner", "follower, learner")
    # A former leader that has not heard of its successor yet.
    _stale, gone, _ = statuses(
        info(0, raftRole="leader", raftTerm="2"), info(1), info(2, raftRole="leader", raftTerm="4", raftMembers="n0;n2")
    )
    assert gone.membership == "none"


def test_a_leader_counts_only_once_it_is_ready() -> None:
    assert leader_among(statuses(info(0, raftRole="leader", raftReady="false"), info(1))) is None
