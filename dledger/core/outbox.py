"""Collects the output of one `Raft.step` call, and holds back outgoing messages until the node's term and vote are
durable."""

from __future__ import annotations

from dledger.core import effects as fx
from dledger.core.effects import Effect
from dledger.core.messages import Message


class Outbox:
    """Collects the effects (actions for the caller) that the current `Raft.step` call will return.

    `effects` starts empty in every step. `is_unsaved` is True while the node's current term and vote are not yet on
    stable storage. During that time, outgoing messages are held back.
    """

    __slots__ = ("_held", "effects", "is_save_wanted", "is_unsaved")

    def __init__(self) -> None:
        self.effects: list[Effect] = []
        self.is_unsaved = False
        self.is_save_wanted = False
        self._held: dict[tuple[str, type], fx.Send] = {}

    def send(self, peer: str, message: Message) -> None:
        """Send `message` to `peer`, or hold it back if the node's term and vote are not yet durable.

        Every message carries the term, and a peer must not see a term that a crash could undo (Raft 5.1, figure 2).
        """
        if self.is_unsaved:
            self._held[peer, type(message)] = fx.Send(peer, message)
        else:
            self.effects.append(fx.Send(peer, message))

    def want_save(self) -> None:
        """Record that the node's term or vote has changed and must be saved.

        The save is requested once, at the end of `Raft.step`. Adopting a new term and voting in that term thus need
        only one disk write.
        """
        self.is_unsaved = True
        self.is_save_wanted = True

    def save(self, term: int, vote: str | None) -> None:
        """Ask the caller of `Raft.step` to persist `term` and `vote`, before it performs the step's other effects."""
        self.is_save_wanted = False
        self.effects.insert(0, fx.SaveHardState(term, vote))

    def release(self) -> None:
        """Send the messages that were held back while the node's term and vote were being saved."""
        self.is_unsaved = False
        self.effects.extend(self._held.values())
        self._held.clear()

    def drop_held(self) -> None:
        """Discard the messages that were waiting for the term and vote to be saved. They are obsolete once a newer term
        has begun."""
        self._held.clear()
