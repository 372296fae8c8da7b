"""Determines what each consumer group has done with a message.

A message that a consumer fails to process is copied: to a system topic while its retry delay lasts, then to a retry
topic, and finally to the dead-letter topic. Every copy keeps the producer's message id, so the key index finds all of
them, and the newest copy shows where the message is now.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import chain
from typing import Literal, cast, get_args

from attrs import evolve, frozen

from quorate._admin.group_progress import GroupReader
from quorate._admin.groups import is_rocketmq_group
from quorate._admin.requests import map_concurrently
from quorate._admin.search import DEFERRED_TOPICS, MessageSearch, age_of, destination_of, error_of, origin_of
from quorate.errors import AccessDenied
from quorate.pull import matches
from quorate.remoting.bodies import ConsumerConnection, GroupList, OffsetWrapper, decode_body, decode_consume_stats
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX, SCHEDULE_TOPIC, TIMER_TOPIC, RequestCode
from quorate.remoting.message import PROPERTY_RETRY_TOPIC, MessageExt, MessageQueue
from quorate.remoting.pop_info import RETRY, RETRY_V2, normal_topic, pop_retry_topic

State = Literal["consumed", "waiting", "in_flight", "retry", "dead_letter", "filtered", "unknown"]


@frozen
class Consumption:
    """What one consumer group has done with a message."""

    group: str
    state: State
    reconsume_times: int
    """The number of failed deliveries to this group."""
    client_id: str | None = None
    """The client that has a lease on the message in flight."""
    since_ms: int | None = None
    """The Unix time at which that client received it."""
    error: str | None = None
    """The exception that made the message a dead letter."""


class ConsumptionReader(GroupReader):
    """Reads the states of messages in consumer groups. It asks for each group's members only once."""

    def __init__(self, search: MessageSearch) -> None:
        super().__init__(search, search.unavailable)
        self._search = search
        self._members: dict[str, ConsumerConnection | None] = {}

    async def groups_of(self, topic: str) -> list[str]:
        """Return the consumer groups that subscribe to the topic or have offsets in it, sorted."""

        async def ask(name: str) -> list[str]:
            response = await self._call_group(name, RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": topic})
            return list(decode_body(response.body, GroupList).group_list)

        return sorted({name for name in chain(*(await self.ask_each(ask)).values()) if not is_rocketmq_group(name)})

    async def states(
        self,
        message: MessageExt,
        groups: Sequence[str],
        copies: Sequence[MessageExt] | None = None,
        *,
        may_read_all: bool = False,
    ) -> list[Consumption]:
        """Return the message's state in each of `groups`. It is unknown if the user may not read all that decides it.

        `copies` are all copies of the message that the user may read, if these are known. With `may_read_all`, none is
        missing for want of rights, which saves several searches per group.
        """
        scheduled, is_partial = [each for each in copies or () if each.topic in DEFERRED_TOPICS], copies is None
        if is_partial and message.unique_key:
            found = [await self._search.with_key(message.unique_key, topic) for topic in (SCHEDULE_TOPIC, TIMER_TOPIC)]
            scheduled, is_partial = [*chain(*(some for some, _ in found))], any(is_full for _, is_full in found)

        async def state_in(group: str) -> Consumption:
            try:
                return await self._consumption(message, scheduled, is_partial, copies if may_read_all else None, group)
            except AccessDenied:
                return Consumption(group, "unknown", 0)

        return await map_concurrently(state_in, groups)

    async def _members_of(self, group: str) -> ConsumerConnection | None:
        if group not in self._members:
            found = await self.ask_each(partial(self.connections_in, group))
            self._members[group] = next(filter(None, found.values()), None)
        return self._members[group]

    async def _consumption(
        self,
        message: MessageExt,
        scheduled: Sequence[MessageExt],
        is_partial: bool,
        known: Sequence[MessageExt] | None,
        group: str,
    ) -> Consumption:
        """Determine one group's state of a message.

        `scheduled` are the copies that wait for a delay, for all groups. `is_partial` says that some may be missing.
        `known` are all copies of the message, or None if they have to be searched for.
        """
        origin = origin_of(message)
        state = Consumption(group, "consumed", 0)  # a message that has only copies left
        if message.topic == origin:
            state = await self._state_in_queue(group, message)
        copies = [each for each in scheduled if destination_of(each) == RETRY_TOPIC_PREFIX + group]
        names = [DLQ_TOPIC_PREFIX + group, RETRY_TOPIC_PREFIX + group]
        names += [pop_retry_topic(group, origin, kind) for kind in (RETRY, RETRY_V2)]
        for topic in names if message.unique_key else ():
            found = (await self._search.with_key(message.unique_key, topic))[0] if known is None else known
            copies += [each for each in found if each.topic == topic]
        last = max((each for each in copies if _origin(group, each) == origin), key=age_of, default=None)
        if last is not None:
            later = await self._state_of_copy(group, last)
            # The group's offset may not have passed the original yet, or may have been reset since.
            state = evolve(state if later.state == "consumed" else later, reconsume_times=last.reconsume_times)
        if state.state == "consumed" and (is_partial or self.unavailable):
            state = evolve(state, state="unknown")  # a newer copy may exist
        connected = await self._members_of(group)
        subscription = None if connected is None else connected.subscription_table.get(origin)
        if last is None and subscription is not None and not matches(message, subscription):
            return Consumption(group, "filtered", 0)
        return state

    async def _state_of_copy(self, group: str, copy: MessageExt) -> Consumption:
        if copy.topic.startswith(DLQ_TOPIC_PREFIX):
            return Consumption(group, "dead_letter", 0, error=error_of(copy))
        if copy.topic not in DEFERRED_TOPICS and (found := await self._state_in_queue(group, copy)).state != "waiting":
            return found
        return Consumption(group, "retry", 0)

    async def _state_in_queue(self, group: str, message: MessageExt) -> Consumption:
        """Return whether the group has finished the message at its place in its queue, regardless of any copies."""
        offset = message.queue_offset
        fields = {"consumerGroup": group, "topic": message.topic, "withLag": True}
        fields |= {"queueId": message.queue_id, "messageOffset": offset}
        ask = partial(self._call_group, code=RequestCode.GET_CONSUME_STATS, ext=fields)
        response = (await self.ask_each(ask, [message.broker_name])).get(message.broker_name)
        table = {} if response is None else decode_consume_stats(response.body).offset_table
        progress = table.get(MessageQueue(message.topic, message.broker_name, message.queue_id))
        if progress is None:
            return Consumption(group, "unknown", 0)
        return Consumption(group, _state_at(offset, progress), 0, progress.message_client_id, progress.message_pop_ms)


def _state_at(offset: int, progress: OffsetWrapper) -> State:
    """Return the state of the message at `offset`, given a broker's response about its queue."""
    if progress.resume_offset is not None and progress.lag is None:
        return "unknown"  # the members of a broadcasting group keep their own offsets
    if progress.message_state in get_args(State):
        return cast("State", progress.message_state)
    # An older broker reports only the first unfinished offset, and perhaps the end of the popped messages.
    if offset < progress.consumer_offset:
        return "consumed"
    return "unknown" if offset < (progress.resume_offset or progress.pull_offset or 0) else "waiting"


def _origin(group: str, copy: MessageExt) -> str:
    """Return the topic of the message from which a retry or dead letter of `group` was copied."""
    return normal_topic(group, copy.properties.get(PROPERTY_RETRY_TOPIC, copy.topic))
