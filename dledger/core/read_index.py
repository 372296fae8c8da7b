"""Reads that wait for proof that this leader is still the leader (dissertation 6.4).

One round of replies confirms all reads that were waiting when its messages were sent. Reads that arrive during a round
gather for the next one. So a peer gets one message per round trip, however many reads there are.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dledger.core.quorum import majority


class ReadRounds:
    """The reads of one leadership, by the driver's tokens. `waiting` is their number."""

    __slots__ = ("_confirming", "_gathering", "_index", "_sent", "waiting")

    def __init__(self) -> None:
        self._gathering: list[int] = []
        self._confirming: list[int] = []
        self._index = 0
        self._sent: Mapping[str, int] = {}
        self.waiting = 0

    @property
    def is_round_due(self) -> bool:
        return bool(self._gathering) and not self._confirming

    def add(self, token: int) -> None:
        self._gathering.append(token)
        self.waiting += 1

    def begin(self, commit_index: int, sent: Mapping[str, int]) -> None:
        """A round begins. `sent` has the number of the last message sent to each peer; only later ones count."""
        self._confirming, self._gathering = self._gathering, []
        self._index = commit_index
        self._sent = sent

    def begin_again(self) -> None:
        """The voters have changed, and there may be no quorum without one that the round under way did not ask."""
        self._gathering = self._confirming + self._gathering
        self._confirming = []

    def finish(self, node: str, voters: Iterable[str], answered: Mapping[str, int]) -> tuple[int, list[int]]:
        """The index and the tokens of the round, once a quorum of the `voters` in force has answered it.

        `answered` is the number of the last message that each peer has answered. Empty if there is no round, or no
        quorum yet.
        """
        if not self._confirming:
            return 0, []
        voters = tuple(voters)
        confirmed = 0
        for voter in voters:
            sent = self._sent.get(voter)
            if voter == node or (sent is not None and answered.get(voter, 0) > sent):
                confirmed += 1
        if confirmed < majority(len(voters)):
            return 0, []
        tokens, self._confirming = self._confirming, []
        self.waiting -= len(tokens)
        return self._index, tokens

    def give_up(self) -> list[int]:
        """Leadership is over. Returns every waiting token, oldest first; nothing waits any more."""
        tokens = self._confirming + self._gathering
        self._confirming, self._gathering = [], []
        self.waiting = 0
        return tokens
