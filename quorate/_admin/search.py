"""Finds messages by key or id in all Raft groups, and determines what each consumer group has done with them.

A message that a consumer fails to process is copied: to the schedule topic while its retry delay lasts, then to a retry
topic, and finally to the dead-letter topic. Every copy keeps the producer's message id, so the key index finds all of
them, and the newest copy shows where the message is now.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import chain
from typing import Final, Literal, cast, get_args

from attrs import frozen

from quorate._admin.groups import GroupAdmin, is_rocketmq_group
from quorate._admin.lookup import FOREVER_MS
from quorate._admin.requests import AdminRequests, map_concurrently
from quorate.errors import AccessDenied
from quorate.pull import matches
from quorate.remoting.bodies import ConsumerConnection, GroupList, decode_body, decode_consume_stats
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX, SCHEDULE_TOPIC, RequestCode, ResponseCode
from quorate.remoting.message import (
    PROPERTY_REAL_TOPIC,
    PROPERTY_RETRY_TOPIC,
    MessageExt,
    MessageQueue,
    parse_offset_msg_id,
)
from quorate.remoting.message_codec import decode_stored, decode_stored_many
from quorate.remoting.pop_info import RETRY, RETRY_V2, normal_topic, pop_retry_topic

MATCHES_MAX: Final = 64
"""A broker returns at most this many messages for one topic and key, namely the newest."""
HOLDING_TOPICS: Final = {
    SCHEDULE_TOPIC: "delayed",
    "rmq_sys_wheel_timer": "delayed",
    "RMQ_SYS_TRANS_HALF_TOPIC": "transaction",
}
"""The system topics that hold messages before their delivery, each with the reason."""

State = Literal["consumed", "waiting", "in_flight", "retry", "dead_letter", "filtered", "unknown"]


@frozen
class Consumption:
    """What one consumer group has done with a message."""

    group: str
    state: State
    reconsume_times: int
    """The number of failed deliveries to this group."""


@frozen
class FoundMessage:
    """A stored message, whose body may be compressed, and its state in each consumer group of its topic."""

    message: MessageExt
    topic: str
    """The topic that the message was sent to, even if a system topic still holds it."""
    held: str | None
    """Why the message has not reached its topic ("delayed" or "transaction"), or None if it has."""
    groups: Sequence[Consumption]


class MessageSearch(GroupAdmin):
    """One search. Raft groups that do not respond are skipped, and added to `unavailable` as {name: reason}."""

    def __init__(self, admin: AdminRequests, unavailable: dict[str, str]) -> None:
        super().__init__(admin._client)
        self._unavailable = unavailable
        self._groups: dict[str, dict[str, ConsumerConnection | None]] = {}
        """For each topic, its consumer groups and their connected members."""
        self.has_more = False
        """Whether older matches may have been left out."""

    async def find(
        self, text: str, topics: Sequence[str], *, begin_ms: int, end_ms: int, limit: int
    ) -> list[FoundMessage]:
        """Return the newest `limit` messages of `topics` that have `text` as their key or id, oldest first.

        The times limit a search by key or by the producer's id. An offset id names its message by itself.
        """
        query = partial(self._with_key, text, begin_ms=begin_ms, end_ms=end_ms)
        results = await map_concurrently(query, [*topics, *HOLDING_TOPICS])
        self.has_more = any(is_full for _messages, is_full in results[: len(topics)])
        wanted = frozenset(topics)
        matching = [each for messages, _ in results for each in messages if destination_of(each) in wanted]
        # A held message stays in its system topic after it has been delivered.
        delivered = {(each.topic, each.unique_key) for each in matching if each.topic not in HOLDING_TOPICS}
        newest = {
            (destination_of(each), each.unique_key) if each.topic in HOLDING_TOPICS else each.offset_message_id: each
            for each in sorted(matching, key=age_of)
            if each.topic not in HOLDING_TOPICS or (destination_of(each), each.unique_key) not in delivered
        }
        found = sorted(newest.values(), key=age_of) or await self.with_offset_id(text)
        self.has_more |= len(found) > limit
        return [await self._trace(await self._as_delivered(each)) for each in found[-limit:]]

    # --------------------------------------------------------------------------------------------------------- messages

    async def _with_key(
        self, key: str, topic: str, *, begin_ms: int = 0, end_ms: int = FOREVER_MS
    ) -> tuple[list[MessageExt], bool]:
        """Return the topic's messages with this key or producer's id, and whether a broker may have omitted some."""
        fields = {"topic": topic, "key": key, "maxNum": MATCHES_MAX, "beginTimestamp": begin_ms, "endTimestamp": end_ms}

        async def ask(name: str) -> list[MessageExt]:
            accept = (ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND)
            response = await self._call_group(name, RequestCode.QUERY_MESSAGE, fields, accept=accept)
            return [stored_by(name, each) for each in decode_stored_many(response.body)]

        try:
            pages = (await self._ask_each_group(ask, self._unavailable)).values()
        except AccessDenied:
            if topic not in HOLDING_TOPICS:
                raise
            return [], True  # a right on a topic does not extend to the system topics that hold its messages
        # The index compares only hashes.
        exact = [each for each in chain(*pages) if each.topic == topic and key in (each.unique_key, *each.keys.split())]
        return exact, any(len(page) >= MATCHES_MAX for page in pages)

    async def with_offset_id(self, text: str) -> list[MessageExt]:
        """Return the message with this offset id, if any.

        The id names the node that stored the message, which may be gone. So every Raft group is asked for the position.
        """
        try:
            _host, _port, position = parse_offset_msg_id(text)
        except ValueError:
            return []

        async def ask(name: str) -> list[MessageExt]:
            accept = (ResponseCode.SUCCESS, ResponseCode.SYSTEM_ERROR)
            response = await self._call_group(name, RequestCode.VIEW_MESSAGE_BY_ID, {"offset": position}, accept=accept)
            return [stored_by(name, decode_stored(response.body))] if response.code == ResponseCode.SUCCESS else []

        found = await self._ask_each_group(ask, self._unavailable)
        return [each for each in chain(*found.values()) if each.offset_message_id == text.upper()]

    async def _as_delivered(self, message: MessageExt) -> MessageExt:
        """Return the copy in its topic of a held message that has been delivered, and otherwise the message itself."""
        if message.topic not in HOLDING_TOPICS or not message.unique_key:
            return message
        copies, _ = await self._with_key(message.unique_key, destination_of(message))
        return max(copies, key=age_of, default=message)

    # -------------------------------------------------------------------------------------------------- consumer groups

    async def _trace(self, message: MessageExt) -> FoundMessage:
        held, groups = HOLDING_TOPICS.get(message.topic), []
        if held is None:
            names: list[str] = []
            try:
                if message.topic not in self._groups:
                    names = await self._names_of_groups(message.topic)
                    await self._load_members(message.topic, names)
                names = sorted(self._groups[message.topic])
                key = message.unique_key
                scheduled = await self._with_key(key, SCHEDULE_TOPIC) if key else ([], True)
                groups = await map_concurrently(partial(self._consumption, message, *scheduled), names)
            except AccessDenied:  # the user may read the message, but not inspect the groups
                groups = [Consumption(name, "unknown", 0) for name in names]
        return FoundMessage(message, destination_of(message), held, groups)

    async def _names_of_groups(self, topic: str) -> list[str]:
        """Return the consumer groups that subscribe to the topic or have offsets in it, sorted."""

        async def ask(name: str) -> list[str]:
            response = await self._call_group(name, RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": topic})
            return list(decode_body(response.body, GroupList).group_list)

        found = await self._ask_each_group(ask, self._unavailable)
        return sorted({name for name in chain(*found.values()) if not is_rocketmq_group(name)})

    async def _load_members(self, topic: str, groups: Sequence[str]) -> None:
        """Fetch the members of some of a topic's consumer groups, whose filters `_consumption` needs."""
        members = await map_concurrently(partial(self._connections, unavailable=self._unavailable), groups)
        self._groups.setdefault(topic, {}).update(zip(groups, members, strict=True))

    async def _consumption(
        self, message: MessageExt, scheduled: Sequence[MessageExt], is_partial: bool, group: str
    ) -> Consumption:
        """Determine one group's state of a message.

        `scheduled` are the copies in the schedule topic, for all groups. `is_partial` says that some may be missing.
        """
        state = await self._state_in_queue(group, message)
        copies = [each for each in scheduled if destination_of(each) == RETRY_TOPIC_PREFIX + group]
        names = [DLQ_TOPIC_PREFIX + group, RETRY_TOPIC_PREFIX + group]
        names += [pop_retry_topic(group, message.topic, kind) for kind in (RETRY, RETRY_V2)]
        for topic in names if message.unique_key else ():
            copies += await self._copies_in(topic, message)
        last = max((each for each in copies if _origin(group, each) == message.topic), key=age_of, default=None)
        if last is not None:
            later = await self._state_of_copy(group, last)
            # The group's offset may not have passed the original yet, or may have been reset since.
            state = state if later == "consumed" else later
        if state == "consumed" and (is_partial or self._unavailable):
            state = "unknown"  # a newer copy may exist
        connected = self._groups[message.topic][group]
        subscription = None if connected is None else connected.subscription_table.get(message.topic)
        if last is None and subscription is not None and not matches(message, subscription):
            state = "filtered"
        return Consumption(group, state, 0 if last is None else last.reconsume_times)

    async def _copies_in(self, topic: str, message: MessageExt) -> list[MessageExt]:
        return (await self._with_key(message.unique_key, topic))[0]

    async def _state_of_copy(self, group: str, copy: MessageExt) -> State:
        if copy.topic.startswith(DLQ_TOPIC_PREFIX):
            return "dead_letter"
        state = "waiting" if copy.topic == SCHEDULE_TOPIC else await self._state_in_queue(group, copy)
        return "retry" if state == "waiting" else state

    async def _state_in_queue(self, group: str, message: MessageExt) -> State:
        """Return whether the group has finished the message at its place in its queue, regardless of any copies."""
        offset = message.queue_offset
        fields = {"consumerGroup": group, "topic": message.topic, "withLag": True}
        fields |= {"queueId": message.queue_id, "messageOffset": offset}
        ask = partial(self._call_group, code=RequestCode.GET_CONSUME_STATS, ext=fields)
        response = (await self._ask_each_group(ask, self._unavailable, [message.broker_name])).get(message.broker_name)
        table = {} if response is None else decode_consume_stats(response.body).offset_table
        progress = table.get(MessageQueue(message.topic, message.broker_name, message.queue_id))
        if progress is None or (progress.resume_offset is not None and progress.lag is None):
            return "unknown"  # the members of a broadcasting group keep their own offsets
        if progress.message_state in get_args(State):
            return cast("State", progress.message_state)
        # An older broker reports only the first unfinished offset, and perhaps the end of the popped messages.
        if offset < progress.consumer_offset:
            return "consumed"
        return "unknown" if offset < (progress.resume_offset or progress.pull_offset or 0) else "waiting"


def stored_by(broker_name: str, message: MessageExt) -> MessageExt:
    """Record in a message which Raft group stores it, and return the message."""
    message.broker_name = broker_name
    return message


def age_of(message: MessageExt) -> tuple[int, int]:
    """Return a sort key that puts the oldest message first."""
    return message.store_timestamp, message.physical_offset


def destination_of(message: MessageExt) -> str:
    """Return the topic that a message is in, or is on its way to."""
    if message.topic in HOLDING_TOPICS:
        return message.properties.get(PROPERTY_REAL_TOPIC, message.topic)
    return message.topic


def _origin(group: str, copy: MessageExt) -> str:
    """Return the topic of the message from which a retry or dead letter of `group` was copied."""
    return normal_topic(group, copy.properties.get(PROPERTY_RETRY_TOPIC, copy.topic))
