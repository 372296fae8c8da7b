"""Finds the ages of stored messages for metrics and reports, without blocking the event loop on the log's disk."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from broker.storage.records import STORE_TIMESTAMP_END, store_timestamp_of

if TYPE_CHECKING:
    from broker.context import BrokerContext


class MessageAges:
    """Collects the store times for one scrape or report. Call `oldest_of`, optionally `read_cold`, and `age_ms`."""

    def __init__(self, broker: BrokerContext) -> None:
        self._broker = broker
        self._store_times: dict[int, int | None] = {}
        """The store time of the message at each log position whose age is reported, or None until it has been read."""

    def position(self, topic: str, queue_id: int, offset: int) -> int | None:
        """Return the log position of a queue's first retained message from `offset` on, or None if it is unknown."""
        broker = self._broker
        try:
            return broker.state.queues.first_position(topic, queue_id, offset) if broker.raft.is_serving else None
        except OSError:
            return None  # the queue is being rebuilt, or no file descriptor is available

    def oldest_of(self, positions: Iterable[int | None]) -> int | None:
        """Return the lowest known log position, and note its message's store time if that is in the page cache."""
        position = min((position for position in positions if position is not None), default=None)
        if position is not None and position not in self._store_times:
            try:
                head = self._broker.raft.read_cached(position, STORE_TIMESTAMP_END)
            except OSError:
                head = None
            self._store_times[position] = None if head is None else store_timestamp_of(head)
        return position

    @property
    def has_cold(self) -> bool:
        """Whether a store time has yet to be read from the disk."""
        return None in self._store_times.values()

    async def read_cold(self, seconds: float) -> None:
        """Read the store times that are not in the page cache, for at most about `seconds`. The others stay unknown."""
        raft, clock = self._broker.raft, self._broker.env.clock
        unread = sorted(position for position, time_ms in self._store_times.items() if time_ms is None)
        # A read from a stalled disk would hold back the very metrics that report the stall.
        if not unread or not raft.statistics().disk_ok:
            return
        deadline = clock.monotonic() + seconds
        for position in unread:
            try:
                head = await raft.read_cold(position, STORE_TIMESTAMP_END)
            except OSError:
                return
            if head is not None:
                self._store_times[position] = store_timestamp_of(head)
            if clock.monotonic() > deadline:
                return

    def age_ms(self, position: int | None) -> int | None:
        """Return the age of the message at a log position that `oldest_of` returned, or None if it is unknown."""
        time_ms = None if position is None else self._store_times[position]
        return None if time_ms is None else max(0, self._broker.env.clock.wall_ms() - time_ms)
