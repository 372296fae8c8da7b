"""The simulator's check of acknowledgements, on a message exchange that few seeds produce."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from chaos.sim.full.acknowledgement_check import AcknowledgementChecker
from dledger.core.messages import Append, AppendReply, Vote, VoteReply


@pytest.mark.parametrize(("seq", "violations"), [(1, []), (2, ["n1 accepts an Append of term 1 after term 2 began"])])
def test_only_an_append_sent_before_the_new_term_may_be_acknowledged(seq: int, violations: list[str]) -> None:
    found: list[str] = []
    checker = AcknowledgementChecker(Mock(fail=found.append), str)
    leader, follower, candidate = Mock(), Mock(), Mock()
    follower.machine.name = "n1"
    checker.sent(leader, follower, Append(1, 0, 0, 0, 0, seq=1))
    checker.sent(follower, candidate, VoteReply(2, granted=False))
    checker.sent(leader, follower, Append(1, 0, 0, 0, 0, seq=2))
    checker.sent(follower, leader, AppendReply(1, seq, True, 0, 0))
    assert found == violations


@pytest.mark.parametrize(
    ("term", "violations"), [(2, []), (1, ["n1 votes for a log without entry 8, which it acknowledged"])]
)
def test_a_vote_must_respect_the_entries_acknowledged_in_earlier_terms(term, violations):
    found = []
    checker = AcknowledgementChecker(Mock(fail=found.append, **{"plan.segment_bytes": 4096}), str)
    voter, candidate = Mock(), Mock()
    voter.machine.configure_mock(name="n1", lost_at=-1, disk=Mock(has_failed=False, find=lambda _: None))
    leader = candidate if term == 2 else Mock()
    checker.sent(candidate, voter, Vote(2, last_index=7, last_term=1))
    checker.sent(leader, voter, Append(term, 7, 1, 0, 7, seq=1, entries=[Mock(index=8, term=term, position=0)]))
    checker.sent(voter, leader, AppendReply(term, 1, True, 8, 7))
    checker.sent(voter, candidate, VoteReply(2, granted=True))
    assert found == violations
