"""Writes a log message when a node's Raft role changes.

A node without a leader or a quorum starts a pre-vote several times a second (dissertation 9.6). Only the first attempt
and its failure get their own messages. Later attempts are summarized once a minute.
"""

from __future__ import annotations

from collections.abc import Callable

from dledger.core.effects import RoleChanged
from dledger.core.types import Role
from quorate.runtime.logs import Logger

REPEATED_SECONDS = 60.0


class RoleLog:
    """Logs a node's Raft role changes. Repeated failed pre-votes are summarized instead of being logged one by one."""

    def __init__(self, log: Logger, monotonic: Callable[[], float]) -> None:
        self._log = log
        self._monotonic = monotonic
        self._logged: set[Role] = set()
        """The roles for which a log line was already written since this node's pre-votes began to fail. Used to
        suppress repeated lines."""
        self._term = 0
        self._rounds = 0
        self._next_line = 0.0

    def note(self, change: RoleChanged, *, last_index: int, commit_index: int) -> None:
        is_pre_vote_round = change.leader is None and change.role in (Role.FOLLOWER, Role.PRE_CANDIDATE)
        if not is_pre_vote_round or change.term != self._term:
            self._logged.clear()
            self._term = change.term
        if change.role not in self._logged:
            if is_pre_vote_round:
                self._logged.add(change.role)
            self._rounds = 0
            self._next_line = self._monotonic() + REPEATED_SECONDS
            self._log.info(
                "role changed",
                role=change.role.name.lower(),
                term=change.term,
                leader=change.leader,
                reason=change.reason,
                last_index=last_index,
                commit_index=commit_index,
            )
            return
        self._rounds += change.role is Role.PRE_CANDIDATE
        if self._monotonic() >= self._next_line:
            self._log.warning("still no leader, and no quorum responds", term=change.term, asked=self._rounds)
            self._rounds = 0
            self._next_line = self._monotonic() + REPEATED_SECONDS
