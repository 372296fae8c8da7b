"""Tells reports how near a message is to each limit of retention. It is deleted when a share reaches 1."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING

from broker.retention.visible import bytes_between, offset_at, settled
from dledger.limits import HOUR_MS, size_used
from quorate.remoting.attributes import RESERVE_BYTES, RESERVE_TIME

if TYPE_CHECKING:
    from broker.state.machine import BrokerState


class RetentionUsage:
    """Serves one report. `sizes` has the bytes of each topic, if they are known."""

    def __init__(self, state: BrokerState, sizes: Mapping[str, int] | None) -> None:
        self._state = state
        self._sizes = sizes or {}

    @cached_property
    def _preferred_bytes(self) -> int:
        """The size of the topics that the log's size limit takes last, or never."""
        holds = self._state.holds
        return sum(nbytes for topic, nbytes in self._sizes.items() if topic in holds or topic in holds.long_lived)

    def of_age(self, topic: str, age_ms: int) -> float:
        hours = RESERVE_TIME.of(self._state.topics.attributes_of(topic))
        return age_ms / (HOUR_MS * (hours if hours > 0 else self._state.config.group.retention_hours))

    def of_log_size(self, topic: str, position: int) -> float:
        """Return the share of `retention_bytes` that is taken by what outlasts the message at `position`."""
        raft, config = self._state.raft, self._state.config.group
        if config.retention_bytes is None:
            return 0.0
        older = raft.stored_from(0) - raft.stored_from(min(position, raft.log_position))
        nbytes = raft.stored_from(position) + (older and min(older, self._preferred_bytes))
        return size_used(
            config, min(nbytes, self._preferred_bytes) if topic in self._state.holds.long_lived else nbytes
        )

    def of_topic_size(self, topic: str, position: int) -> Iterator[float]:
        """Yield for each queue the share of `reserve.bytes` that its messages from `position` on take."""
        queues, limit = self._state.queues, RESERVE_BYTES.of(self._state.topics.attributes_of(topic))
        with suppress(OSError):  # the queue is being rebuilt, or no file descriptor is available
            for queue_id in queues.queues_of(topic) if limit else ():
                if (queue := queues.get(topic, queue_id)) is not None:
                    first, end = offset_at(queues, queue, position), settled(queues, queue)[1]
                    yield bytes_between(queues, queue, first, end) / limit
