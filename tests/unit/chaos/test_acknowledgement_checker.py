"""The simulator's check of acknowledgements, on a message exchange that few seeds produce."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from chaos.sim.full.acknowledgement_check import AcknowledgementChecker
from dledger.core.messages import Append, AppendReply, VoteReply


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
