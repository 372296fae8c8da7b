"""The JSON bodies of GROUP_LAGS and GROUP_DETAILS, two Quorate extensions that report consumer groups' progress.

Each report covers one Raft group. Rates are in messages per second over at most the last minute. They are None while
the Raft group's leader has not led for long enough to know them.
"""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.remoting import windows

UNFINISHED_MAX: Final = 25
"""The largest `maxMessages` of GROUP_DETAILS."""
DELAYED_KEYS_MAX: Final = 100
"""How many delayed keys GROUP_DETAILS names for each topic."""


class LagQuery(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The request body of GROUP_LAGS."""

    groups: list[str] | None = None
    """The consumer groups to report, or None for all."""
    topics: list[str] | None = None
    """The topics to report, or None for all that each group consumes."""
    assumed: dict[str, list[str]] = {}
    """Maps a group to topics that it consumes, although it may not have reached this Raft group yet."""
    with_ages: bool = False
    """Whether to report the age of the lag, which takes a read for each lagging queue."""


class QueueReport(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A consumer group's progress in one queue."""

    queue_id: int
    offset: int | None
    """The offset of the first unfinished message, or None if the group has no offset here."""
    end: int
    lag: int | None
    age_ms: int | None = None
    """The age of the oldest unfinished message, if there is one and its age is known."""
    idle_ms: int | None = None
    """For at least how long the group's offset has not changed."""
    consumed_rate: float | None = None
    is_readable: bool = True
    """False if the settings of the topic or the broker forbid consuming from the queue."""


class UnfinishedMessage(msgspec.Struct, kw_only=True, omit_defaults=True, frozen=True):
    """A message that waits for a consumer group, or that a member has popped and not acknowledged."""

    position: int
    queue_id: int
    held_ms: int | None = None
    """The time since its pop, or since the last change of its invisible time. None if it is waiting."""
    client_id: str = ""
    """The client that has it, if that is known."""


class TopicReport(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A consumer group's progress in one topic, which may be a retry topic."""

    topic: str
    lag: int | None = 0
    """The number of unfinished messages, or None for a broadcasting group."""
    age_ms: int | None = None
    produced_rate: float | None = 0.0
    consumed_rate: float | None = 0.0
    """How fast the group's offsets advance. This includes messages that the group's filter skips."""
    is_pop: bool = False
    """Whether the group is known to consume the topic by POP, where members share all queues."""
    is_held: bool = False
    expired: int | None = None
    """The number of messages that retention deleted before the group had finished them, or None if it is unknown."""
    retention_used: float | None = None
    """How near the oldest unfinished message is to deletion by age or size, which is due at 1. Comes with `age_ms`."""
    is_stranded: bool = False
    """Whether some of the lag is in closed queues, which no consumer reads. Comes with `age_ms`."""
    queues: list[QueueReport] = []
    """Empty in the response to GROUP_LAGS, which also lacks the following fields."""
    in_flight: int | None = None
    """The number of messages that unordered pops have delivered, and that are not acknowledged."""
    unfinished: list[UnfinishedMessage] = []
    """The `maxMessages` of these that were popped first, and as many of the messages that are delivered next."""
    delayed: list[tuple[int, windows.DelayedKey]] = []
    """The delayed keys that have failed most often, each after its queue's id."""


class MemberReport(msgspec.Struct, kw_only=True, omit_defaults=True):
    """A connected member of a consumer group."""

    client_id: str
    address: str
    language: str
    version: int
    is_grpc: bool = False
    connected_ms: int | None = None
    subscriptions: dict[str, str] = {}
    """The member's own filter expression for each topic, without retry topics."""


class GroupReport(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One consumer group. GROUP_DETAILS returns one report, and GROUP_LAGS returns a list."""

    group: str
    is_enabled: bool = True
    rate_limit: int = 0
    is_broadcast: bool = False
    is_mismatched: bool = False
    """Whether the members subscribe to different topics, or with different filters."""
    member_count: int | None = 0
    dead_letters: int | None = 0
    keeps_progress: bool = False
    """Whether the group's offsets and retries would outlast its deletion."""
    expired_dead_letters: int = 0
    expired_since_ms: int | None = None
    """The Unix time from which the topics' `expired` counts are complete. Earlier losses may be missing."""
    topics: list[TopicReport] = []
    members: list[MemberReport] = []
    """Empty in the response to GROUP_LAGS."""
