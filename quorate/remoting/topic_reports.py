"""The response bodies of TOPIC_SUMMARIES and TOPIC_DESCRIBE, which are Quorate extensions.

Each body covers one Raft group. Times are Unix milliseconds, rates are per second, and None means unknown.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from quorate.remoting.bodies import TopicConfig

SUMMARIES_MAX: Final = 100
"""Maximum number of topics in one TOPIC_SUMMARIES request."""
TAIL_MESSAGES_MAX: Final = 100


class QueueRange(msgspec.Struct, kw_only=True):
    """The messages that one queue retains."""

    queue_id: int
    min_offset: int = 0
    max_offset: int = 0
    oldest_ms: int | None = None
    newest_ms: int | None = None

    @property
    def messages(self) -> int:
        return self.max_offset - self.min_offset


class TopicConsumer(msgspec.Struct, kw_only=True):
    """A consumer group that subscribes to a topic or has offsets in it."""

    group: str
    members: int = 0
    lag: int | None = None
    """The number of the topic's messages that the group has yet to finish, without retries."""
    rate: float = 0.0
    is_broadcast: bool = False


class TopicFigures(msgspec.Struct, kw_only=True):
    """The size, traffic and lag of a topic."""

    messages: int = 0
    stored_bytes: int | None = None
    """An estimate of the size of those messages in one replica."""
    oldest_ms: int | None = None
    newest_ms: int | None = None
    in_rate: float | None = None
    in_bytes_rate: float | None = None
    out_rate: float | None = None
    consumer_groups: int | None = None
    max_lag: int | None = None
    """The largest lag of any consumer group."""


class TopicReport(msgspec.Struct, kw_only=True):
    """The state of a topic. A summary omits `queues` and `consumers`."""

    config: TopicConfig
    figures: TopicFigures
    queues: list[QueueRange] = []
    consumers: list[TopicConsumer] = []

    @property
    def queue_count(self) -> int:
        return max(self.config.read_queue_nums, self.config.write_queue_nums)


def retained_span(parts: Iterable[QueueRange | TopicFigures]) -> tuple[int | None, int | None]:
    """Return the store times of the oldest and the newest message in all `parts`.

    A time is None if there is no message, or if that time is unknown for a part that has messages.
    """
    filled = [part for part in parts if part.messages]
    oldest = [part.oldest_ms for part in filled if part.oldest_ms is not None]
    newest = [part.newest_ms for part in filled if part.newest_ms is not None]
    return (
        min(oldest, default=None) if len(oldest) == len(filled) else None,
        max(newest, default=None) if len(newest) == len(filled) else None,
    )


def largest_lag(consumers: Iterable[TopicConsumer]) -> int | None:
    """Return the largest lag, or None if any is unknown. Broadcasting groups, which have no lag, are skipped."""
    lags = [each.lag for each in consumers if not each.is_broadcast]
    return None if None in lags else max((lag or 0 for lag in lags), default=None)
