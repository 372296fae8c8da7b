"""Raft sections 5.1, 5.2, 5.4.1 and dissertation 3.10, 6.2, 9.6: one test for each guarantee."""

from __future__ import annotations

import pytest

from dledger.core import effects as fx
from dledger.core import messages as msg
from dledger.core.events import DiskState, PeerLost, Tick, Transfer
from dledger.core.types import HardState, Role
from tests.support.raft.harness import Group, Member, Packet, led_group, make_log


def replies(member: Member, kind: type) -> list[msg.Message]:
    return [
        effect.message for effect in member.done if isinstance(effect, fx.Send) and isinstance(effect.message, kind)
    ]


# 5.1


def test_5_1_a_higher_term_in_any_request_is_adopted_and_saved() -> None:
    group = led_group()
    group["n0"].receive("n1", msg.Vote(7, 0, 0))
    assert group.raft("n0").role is Role.FOLLOWER
    assert group.raft("n0").term == 7 and group["n0"].saved.term == 7


def test_5_1_a_higher_term_in_any_reply_deposes_the_leader() -> None:
    group = led_group()
    group["n0"].receive("n1", msg.AppendReply(9, 0, False, 0, 0))
    assert group.raft("n0").role is Role.FOLLOWER and group.raft("n0").term == 9


@pytest.mark.parametrize("message", [msg.Vote(1, 99, 1), msg.Append(1, 0, 0, 0, 0, 1)])
def test_5_1_a_request_of_an_older_term_is_refused_with_ours(message: msg.Message) -> None:
    group = Group(hard_states={"n0": HardState(5, None)})
    group["n0"].receive("n1", message)
    (_, target, answer) = group.wire[-1]
    assert target == "n1" and answer.term == 5
    assert not (answer.granted if isinstance(answer, msg.VoteReply) else answer.ok)  # type: ignore[union-attr]
    assert group.raft("n0").leader is None


# 5.2


def test_5_2_nodes_start_as_followers_and_a_leader_heard_keeps_them_there() -> None:
    group = led_group()
    assert [group.raft(name).role for name in group.names] == [Role.LEADER, Role.FOLLOWER, Role.FOLLOWER]
    group.run(30.0)
    assert group.leaders() == ["n0"] and group.raft("n0").term == 1


def test_5_2_an_election_timeout_without_a_leader_starts_a_campaign() -> None:
    group = Group()
    group.tick("n2")
    assert group.raft("n2").role is Role.PRE_CANDIDATE
    assert {target for source, target, _ in group.wire if source == "n2"} == {"n0", "n1"}


def test_5_2_a_candidate_votes_for_itself_in_a_new_term() -> None:
    group = Group()
    group.tick("n0")
    group.deliver(group.take())
    group.deliver(group.take())
    assert group["n0"].saved == HardState(1, "n0")
    assert group.raft("n0").role is Role.CANDIDATE


def test_5_2_one_vote_per_term_first_come_first_served() -> None:
    group = Group()
    group["n0"].receive("n1", msg.Vote(3, 0, 0))
    group["n0"].receive("n2", msg.Vote(3, 10, 2))
    granted = {target: answer.granted for _, target, answer in group.wire if isinstance(answer, msg.VoteReply)}
    assert granted == {"n1": True, "n2": False}


def test_5_2_a_candidate_that_grants_a_vote_abandons_its_campaign() -> None:
    """Otherwise the pre-votes still under way would have it depose the leader that it has just elected."""
    group = Group(hard_states={"n0": HardState(1, None)})
    group.tick("n0")
    assert group.raft("n0").role is Role.PRE_CANDIDATE
    group["n0"].receive("n1", msg.Vote(1, 0, 0))
    assert replies(group["n0"], msg.VoteReply) == [msg.VoteReply(1, True)]
    group["n0"].receive("n2", msg.PreVoteReply(1, 2, True))
    assert group.raft("n0").role is Role.FOLLOWER and group.raft("n0").term == 1


def test_5_2_a_repeated_vote_request_is_answered_alike() -> None:
    """The reply may have been lost. (PySyncObj then waits for another term.)"""
    group = Group()
    group["n0"].receive("n1", msg.Vote(3, 0, 0))
    group["n0"].receive("n1", msg.Vote(3, 0, 0))
    assert [answer.granted for _, _, answer in group.wire if isinstance(answer, msg.VoteReply)] == [True, True]


def test_5_2_a_candidate_that_hears_the_leader_of_its_term_follows() -> None:
    group = Group()
    group.tick("n0")
    group.deliver(group.take())
    group.deliver(group.take())
    assert group.raft("n0").role is Role.CANDIDATE
    group["n0"].receive("n1", msg.Append(1, 0, 0, 0, 0, 1))
    assert group.raft("n0").role is Role.FOLLOWER and group.raft("n0").leader == "n1"


def test_5_2_a_leader_is_found_although_votes_take_longer_than_a_round() -> None:
    """A slow network or disk. Late votes count for nothing, so the next round has to last longer."""
    group, one_way_s = Group(), 0.4
    assert 2 * one_way_s > group.config.round_timeout
    in_flight: list[tuple[float, Packet]] = []
    while not group.leaders():
        in_flight += [(group.now + one_way_s, packet) for packet in group.take()]
        name = min(group.names, key=lambda one: group.raft(one).deadline)
        if in_flight and in_flight[0][0] <= group.raft(name).deadline:
            group.now, packet = in_flight.pop(0)
            group.deliver([packet])
        else:
            group.tick(name)
        assert group.now < 120.0, "no leader within 20 s"


def test_5_2_a_minority_elects_no_leader() -> None:
    group = Group(5)
    group.isolate("n0", "n1")
    group.tick("n0")
    group.settle()
    assert group.leaders() == []


def test_5_2_votes_of_one_node_count_once() -> None:
    group = Group(5)
    group.tick("n0")
    for _ in range(3):
        group["n0"].receive("n1", msg.PreVoteReply(0, 1, True))
    assert group.raft("n0").role is Role.PRE_CANDIDATE


def test_5_2_a_split_vote_is_resolved_by_random_timeouts() -> None:
    group = Group(4)
    for name, rival in (("n0", "n1"), ("n1", "n0")):
        group.tick(name)
        for voter in group.names:
            if voter not in (name, rival):
                group[name].receive(voter, msg.PreVoteReply(0, 1, True))
    group.take()
    assert [group.raft(name).role for name in ("n0", "n1")] == [Role.CANDIDATE, Role.CANDIDATE]
    group["n2"].receive("n0", msg.Vote(1, 0, 0))
    group["n3"].receive("n1", msg.Vote(1, 0, 0))
    group.settle()
    assert group.leaders() == []
    group.run(5.0)
    assert len(group.leaders()) == 1


def test_the_last_messages_of_a_killed_leader_do_not_delay_the_election() -> None:
    """They come on the leader's connection, and its death shows on the follower's, so either can be first."""
    group = led_group()
    raft = group.raft("n1")
    heartbeat = msg.Append(1, raft.last_index, raft.log.last_term, raft.log.last_crc, raft.commit_index, 99)
    group["n1"].step(PeerLost(group.now, "n0", True))
    group["n1"].receive("n0", heartbeat)
    assert raft.leader is None and raft.deadline <= group.now + raft.config.peer_lost_jitter_max

    # A firewall can refuse the follower's connections to a leader that is alive.
    group.now += raft.config.heartbeat
    group["n1"].receive("n0", heartbeat)
    assert raft.leader == "n0"


def test_5_2_two_leaders_in_one_term_stop_the_node() -> None:
    group = led_group()
    group["n1"].receive("n2", msg.Append(1, 0, 0, 0, 0, 1))
    assert "both lead term 1" in (group.raft("n1").failed or "")
    assert group["n1"].step(Tick(group.now + 100)) == []


# 5.4.1


@pytest.mark.parametrize(
    ("mine", "last_term", "last_index", "granted"),
    [
        ((1, 1), 1, 2, True),
        ((1, 1), 1, 1, False),
        ((1, 1), 2, 1, True),
        ((1, 2), 1, 9, False),
        ((), 0, 0, True),
    ],
)
def test_5_4_1_a_vote_goes_to_a_log_at_least_as_up_to_date(
    mine: tuple[int, ...], last_term: int, last_index: int, granted: bool
) -> None:
    group = Group(logs={"n0": make_log(*mine)})
    group["n0"].receive("n1", msg.Vote(5, last_index, last_term))
    assert replies(group["n0"], msg.VoteReply) == [msg.VoteReply(5, granted)]
    group["n0"].receive("n1", msg.PreVote(6, last_index, last_term))
    assert replies(group["n0"], msg.PreVoteReply)[-1].granted is granted  # type: ignore[union-attr]


# Figure 2, persistent state


def test_nothing_leaves_before_term_and_vote_are_saved() -> None:
    group = Group()
    group["n0"].saves = False
    group["n0"].receive("n1", msg.Vote(3, 0, 0))
    assert group.wire == []
    group["n0"].complete_saves()
    assert group.wire == [("n0", "n1", msg.VoteReply(3, True))]


def test_a_candidate_asks_for_votes_only_with_its_own_vote_saved() -> None:
    group = Group()
    group["n0"].saves = False
    group.tick("n0")
    group.settle()
    assert group.raft("n0").role is Role.CANDIDATE and group.wire == []
    group["n0"].complete_saves()
    assert [type(message) for _, _, message in group.wire] == [msg.Vote, msg.Vote]


def test_a_higher_term_voids_what_was_held_for_the_older_one() -> None:
    group = Group()
    group["n0"].saves = False
    group["n0"].receive("n1", msg.Vote(3, 0, 0))
    group["n0"].receive("n2", msg.Vote(4, 0, 0))
    group["n0"].complete_saves()
    assert group.wire == [("n0", "n2", msg.VoteReply(4, True))]


def test_adopting_a_term_and_voting_in_it_is_one_write() -> None:
    group = Group()
    group["n0"].receive("n1", msg.Vote(3, 0, 0))
    assert group["n0"].did(fx.SaveHardState) == [fx.SaveHardState(3, "n1")]


# Dissertation 9.6, pre-vote


def test_9_6_a_pre_vote_changes_neither_term_nor_vote() -> None:
    group = Group()
    group["n0"].receive("n1", msg.PreVote(8, 0, 0))
    assert group.raft("n0").term == 0 and group.raft("n0").vote is None
    assert group["n0"].did(fx.SaveHardState) == []


def test_9_6_a_pre_vote_is_refused_while_a_leader_is_heard() -> None:
    group = led_group()
    group["n1"].receive("n2", msg.PreVote(2, 99, 1))
    assert replies(group["n1"], msg.PreVoteReply)[-1] == msg.PreVoteReply(1, 2, False, True)


def test_9_6_a_leader_refuses_it_while_it_has_a_quorum() -> None:
    group = led_group()
    group["n0"].receive("n2", msg.PreVote(2, 99, 1))
    assert replies(group["n0"], msg.PreVoteReply)[-1] == msg.PreVoteReply(1, 2, False, True)


def test_9_6_a_node_that_was_partitioned_comes_back_quietly() -> None:
    group = led_group()
    group.isolate("n2")
    group.run(20.0)
    assert group.raft("n2").term == 1
    group.heal()
    group.run(3.0)
    assert group.leaders() == ["n0"] and group.raft("n0").term == 1
    assert group.raft("n2").leader == "n0"


def test_a_real_vote_request_counts_although_a_leader_is_heard() -> None:
    """That the voter hears a leader only matters for a pre-vote."""
    group = led_group()
    last = group.raft("n1")
    group["n1"].receive("n2", msg.Vote(2, last.last_index, last.log.last_term))
    assert replies(group["n1"], msg.VoteReply)[-1] == msg.VoteReply(2, True)


# Dissertation 6.2, check-quorum


def test_6_2_a_leader_without_a_quorum_steps_down() -> None:
    group = led_group()
    group.isolate("n0")
    group.run(1.4)
    assert group.raft("n0").role is not Role.LEADER
    assert group.raft("n0").leader is None


def test_6_2_followers_that_wait_for_their_disks_still_follow() -> None:
    """They answer entries only when these are on the disk. So a leader that sends one after another asks in between."""
    group = led_group()
    for name in ("n1", "n2"):
        group[name].writes = False
    for _ in range(30):
        group["n0"].propose()
        group.run(0.05)
    assert group.leaders() == ["n0"] and group.raft("n0").commit_index == 1
    for name in ("n1", "n2"):
        group[name].writes = True
        group[name].complete_writes()
        group[name].end_iteration()
    group.settle()
    assert group.leaders() == ["n0"] and group.raft("n0").commit_index == 31


def test_6_2_one_of_two_followers_is_a_quorum() -> None:
    group = led_group()
    group.isolate("n2")
    group.run(10.0)
    assert group.leaders() == ["n0"]


# Prompt campaigns, late ticks


def test_a_closed_connection_of_the_leader_starts_a_campaign_within_60_ms() -> None:
    group = led_group()
    group.isolate("n0")
    for name in ("n1", "n2"):
        group.lose(name, "n0", hard=True)
    group.run(0.2)
    (leader,) = [name for name in group.leaders() if name != "n0"]
    assert group.raft(leader).term == 2


def test_one_closed_connection_does_not_depose_a_leader_that_others_hear() -> None:
    group = led_group()
    group.cut |= {("n0", "n2"), ("n2", "n0")}
    group.lose("n2", "n0", hard=True)
    group.run(10.0)
    assert group.leaders() == ["n0"] and group.raft("n0").term == 1


def test_a_soft_loss_waits_for_the_election_timeout() -> None:
    group = led_group()
    before = group.raft("n1").deadline
    group.lose("n1", "n0", hard=False)
    assert group.raft("n1").deadline == before and group.raft("n1").leader == "n0"


def test_a_fresh_node_that_reached_all_peers_campaigns_at_once() -> None:
    group = Group()
    for a, b in (("n0", "n1"), ("n0", "n2"), ("n1", "n2")):
        group.connect(a, b)
    began = group.now
    assert all(group.raft(name).deadline <= began + 0.1 for name in group.names)
    group.run(0.5)
    assert len(group.leaders()) == 1


def test_a_late_tick_sets_the_timer_again_instead_of_firing() -> None:
    group = led_group()
    follower = group["n1"]
    group.now = follower.raft.deadline + 0.6
    follower.step(Tick(group.now))
    assert follower.raft.role is Role.FOLLOWER and follower.raft.deadline > group.now + 0.9


def test_a_late_tick_during_a_campaign_waits_for_unread_messages() -> None:
    """If a tick is late by half a timeout, the node was stopped and has not read what arrived meanwhile."""
    group = Group()
    group.tick("n0")
    candidate = group["n0"]
    assert candidate.raft.role is Role.PRE_CANDIDATE
    group.now = candidate.raft.deadline + 0.6
    candidate.step(Tick(group.now))
    assert candidate.raft.role is Role.FOLLOWER and candidate.raft.deadline >= group.now + 1.0, "a whole timeout"


def test_a_voter_lets_a_candidate_go_first_and_only_once() -> None:
    """A candidate that never wins must not hold back the others forever."""
    group = Group()
    voter = group["n1"]
    group.now = voter.raft.deadline - 0.01
    voter.receive("n2", msg.PreVote(1, 0, 0))
    held_back = voter.raft.deadline
    assert group.now + 0.15 <= held_back <= group.now + 0.30
    group.now = held_back - 0.01
    voter.receive("n2", msg.PreVote(1, 0, 0))
    assert voter.raft.deadline == held_back
    group.tick("n1")
    assert voter.raft.role is Role.PRE_CANDIDATE


def test_a_leader_that_stood_still_asks_before_it_steps_down() -> None:
    group = led_group()
    group.now += 8.0
    group["n0"].step(Tick(group.now))
    assert group.raft("n0").role is Role.LEADER
    group.isolate("n0")
    group.take()
    group.run(1.6)
    assert group.raft("n0").role is not Role.LEADER


# Dissertation 3.10, transfer


def test_3_10_leadership_moves_to_a_caught_up_target() -> None:
    group = led_group()
    group["n0"].propose()
    group.settle()
    group["n0"].step(Transfer(group.now, "n2"))
    group.settle()
    assert group.leaders() == ["n2"] and group.raft("n2").term == 2
    (ended,) = group["n0"].did(fx.TransferEnded)
    assert isinstance(ended, fx.TransferEnded) and ended.done


def test_3_10_the_target_first_gets_what_it_lacks() -> None:
    group = led_group()
    group["n0"].propose()
    group["n0"].step(Transfer(group.now, "n1"))
    assert not any(isinstance(message, msg.TimeoutNow) for _, _, message in group.wire)
    group.settle()
    assert group.leaders() == ["n1"]


def test_3_10_no_proposals_during_a_transfer() -> None:
    group = led_group()
    group.take()
    group["n0"].step(Transfer(group.now, "n1"))
    assert not group.raft("n0").accepts_proposals
    index = group["n0"].propose()
    assert group.raft("n0").last_index == index - 1
    assert len(group["n0"].did(fx.Refused)) == 1


def test_3_10_a_transfer_to_a_dead_target_ends_after_one_election_timeout() -> None:
    group = led_group()
    group.isolate("n2")
    group["n0"].step(Transfer(group.now, "n2"))
    group.run(1.05)
    (ended,) = group["n0"].did(fx.TransferEnded)
    assert isinstance(ended, fx.TransferEnded) and not ended.done
    assert group.raft("n0").accepts_proposals and group.raft("n0").term == 1


def test_3_10_the_target_campaigns_only_once_the_whole_log_is_committed() -> None:
    group = Group(5)
    group.elect("n0")
    index = group["n0"].propose()
    group["n0"].step(Transfer(group.now, "n1"))
    group["n0"].end_iteration()
    delayed = group.take(lambda packet: packet[1] != "n1")
    group.settle()
    assert group.raft("n0").progress["n1"].written == index and group.leaders() == ["n0"]
    group.deliver(delayed)
    group.settle()
    assert group.leaders() == ["n1"]


def test_3_10_a_ticket_counts_only_where_it_was_given() -> None:
    group = led_group()
    group["n0"].receive("n1", msg.PreVote(2, 99, 1, ticket=4711))
    assert replies(group["n0"], msg.PreVoteReply)[-1].granted is False  # type: ignore[union-attr]


@pytest.mark.parametrize("target", ["n0", "n9"])
def test_3_10_an_impossible_target_is_refused_at_once(target: str) -> None:
    group = led_group()
    group["n0"].step(Transfer(group.now, target))
    (ended,) = group["n0"].did(fx.TransferEnded)
    assert isinstance(ended, fx.TransferEnded) and not ended.done
    assert group.raft("n0").accepts_proposals


# Leaders and their disks


def test_a_leader_with_a_bad_disk_transfers_leadership_and_stays_silent() -> None:
    group = led_group()
    group["n0"].step(DiskState(group.now, False))
    assert group.raft("n0").role is Role.FOLLOWER
    group.settle()
    (leader,) = group.leaders()
    assert leader != "n0"
    group.isolate("n0")
    group.run(10.0)
    assert group.raft("n0").role is Role.FOLLOWER
    group["n0"].step(DiskState(group.now, True))
    group.run(3.0)
    assert group.raft("n0").role is Role.PRE_CANDIDATE or group.raft("n0").deadline < group.now + 2.0


# Recovering after a power loss with asynchronous flush


def test_a_recovering_voter_does_not_make_a_majority() -> None:
    group = Group(logs={"n0": make_log(1), "n1": make_log(1)})
    group["n1"].boot(recovering=True)
    group.isolate("n2")
    group.tick("n0")
    group.settle()
    assert group.leaders() == []
    group.heal()
    group.run(5.0)
    assert len(group.leaders()) == 1


def test_all_members_together_elect_the_longest_log_when_a_majority_recovers() -> None:
    group = Group(logs={"n0": make_log(1), "n1": make_log(1, 1), "n2": make_log(1)})
    for name in group.names:
        group[name].boot(recovering=True)
    group.run(8.0)
    assert group.leaders() == ["n1"]
    assert not any(group.raft(name).recovering for name in group.names)


def test_recovery_ends_only_with_a_commit_index_of_the_leaders_term() -> None:
    group = Group(logs={name: make_log(1, 1) for name in ("n0", "n1", "n2")})
    group["n2"].boot(recovering=True)
    member = group["n2"]
    crc = member.raft.log.last_crc
    member.receive("n0", msg.Append(2, 2, 1, crc, 2, 1))
    assert member.raft.commit_index == 2 and member.raft.recovering
    group.take()
    group.run(3.0)
    assert not member.raft.recovering


def test_peer_lost_ends_a_round_that_can_no_longer_be_won() -> None:
    group = Group()
    group.isolate("n0")
    group.tick("n0")
    group.take()
    group["n0"].step(PeerLost(group.now, "n1", True))
    assert group.raft("n0").role is Role.PRE_CANDIDATE
    group["n0"].step(PeerLost(group.now, "n2", True))
    assert group.raft("n0").role is Role.FOLLOWER
