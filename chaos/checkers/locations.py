"""Tracks the location (topic, queue, offset) at which each message was seen, to detect duplicates."""

from __future__ import annotations

from typing import Final

from chaos.checkers.column import EMPTY, Column, Topics
from chaos.history import Received, Stored

_REMOVED: Final = -2


class Locations:
    """Remembers the (topic, queue, offset) at which each message was first seen.

    Seeing a message there again is a redelivery. Seeing it elsewhere means that it was stored twice.
    """

    def __init__(self) -> None:
        self._topics = Topics()
        self._places = Column()
        self._count = 0

    def __contains__(self, message: int) -> bool:
        return self._places[message] != EMPTY

    def __len__(self) -> int:
        return self._count

    def removed(self, message: int) -> None:
        """Record that retention deleted the message, so a second stored copy of it is no longer an error.

        After the deletion, the broker cannot detect that a retried send of this message is a duplicate.
        """
        self._places[message] = _REMOVED

    def second(self, event: Received | Stored) -> str | None:
        """Record where a message was seen. Return an error text if it was seen elsewhere before, else None."""
        place = self._topics.pack(event.topic, event.queue, event.offset)
        first = self._places[event.message]
        if first == EMPTY:
            self._places[event.message] = place
            self._count += 1
        elif first not in (place, _REMOVED):
            unpack = self._topics.unpack
            return f"message {event.message} is stored twice: at {unpack(first)} and at {unpack(place)}"
        return None
