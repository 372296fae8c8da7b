"""Batches linearizable reads into heartbeat rounds that confirm leadership (ReadIndex, dissertation 6.4).

One round confirms all reads that were waiting when it began. Reads that arrive during a round wait for the next one, so
a peer gets one message per round trip however many reads there are.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dledger.core.quorum import majority


class ReadRounds:
    """Tracks a leader's linearizable reads until a heartbeat round confirms its leadership.

    Each read is identified by an integer token. `waiting` is the number of unconfirmed reads.
    """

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
        """Start a round of heartbeats that confirms leadership for the waiting reads.

        `sent` maps each peer to the sequence number of the last message sent to it so far. Only replies to later
        messages count as confirmation.
        """
        self._confirming, self._gathering = self._gathering, []
        self._index = commit_index
        self._sent = sent

    def begin_again(self) -> None:
        """Abandon the current round of heartbeats, so that its linearizable reads wait for the next round.

        Called when the set of voters changes, because the peers that got the heartbeats may no longer form a quorum.
        """
        self._gathering = self._confirming + self._gathering
        self._confirming = []

    def finish(self, node: str, voters: Iterable[str], replied: Mapping[str, int]) -> tuple[int, list[int]]:
        """Finish the current round of heartbeats if a quorum of `voters` has replied, which confirms leadership.

        `node` is this leader's id. `replied` maps each peer to the highest sequence number that the peer has replied
        to.

        Returns (read index, tokens). The tokens identify the confirmed reads, which may proceed once the read index is
        applied. Returns (0, []) if no round has finished.
        """
        if not self._confirming:
            return 0, []
        voters = tuple(voters)
        confirmed = 0
        for voter in voters:
            sent = self._sent.get(voter)
            if voter == node or (sent is not None and replied.get(voter, 0) > sent):
                confirmed += 1
        if confirmed < majority(len(voters)):
            return 0, []
        tokens, self._confirming = self._confirming, []
        self.waiting -= len(tokens)
        return self._index, tokens

    def give_up(self) -> list[int]:
        """Drop all unconfirmed reads because leadership was lost. Returns the tokens that identify those reads, oldest
        first."""
        tokens = self._confirming + self._gathering
        self._confirming, self._gathering = [], []
        self.waiting = 0
        return tokens
