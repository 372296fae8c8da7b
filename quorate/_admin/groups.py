"""Administration of consumer groups: settings, members, lag and offset resets."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from difflib import get_close_matches
from functools import partial
from itertools import chain
from typing import Literal, TypeVar

import msgspec
from attrs import Factory, field, frozen

from quorate._admin.requests import map_concurrently
from quorate._admin.topics import TopicAdmin
from quorate._session.arguments import start_of, text_of
from quorate.errors import InvalidArgument, NoGroup, QuorateError, RequestRefused, Unavailable
from quorate.pull import PullConsumer
from quorate.remoting.bodies import (
    ConnectionInfo,
    ConsumerConnection,
    ConsumeStats,
    GroupList,
    OffsetWrapper,
    SubscriptionGroupConfig,
    SubscriptionGroupWrapper,
    decode_body,
    decode_consume_stats,
    decode_held_queues,
    decode_reset_offset,
    encode_body,
)
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX, RequestCode, ResponseCode, version_name
from quorate.remoting.command import Command
from quorate.remoting.errors import BodyError
from quorate.remoting.message import MessageQueue
from quorate.remoting.paging import AFTER

N = TypeVar("N", int, float)
Offsets = Mapping[int, int] | Mapping[MessageQueue, int]
ResetTo = Literal["earliest", "latest", "first", "last"] | datetime | int | Offsets

ROCKETMQ_GROUPS = frozenset(
    {
        *("DEFAULT_CONSUMER", "TOOLS_CONSUMER", "SCHEDULE_CONSUMER", "FILTERSRV_CONSUMER", "__MONITOR_CONSUMER"),
        *("SELF_TEST_C_GROUP", "CID_ONS-HTTP-PROXY", "CID_ONSAPI_PULL", "CID_ONSAPI_PERMISSION", "CID_ONSAPI_OWNER"),
    }
)
"""System consumer groups that every broker has, in addition to those that begin with CID_RMQ_SYS_."""


@frozen
class GroupSummary:
    """An overview of one consumer group, as returned by `Admin.groups`."""

    group: str
    members: int
    lag: int | None
    """The number of stored messages that the group has yet to finish, including retries. None for a broadcasting
    group."""
    retries: int
    """The part of `lag` that is in retry topics. A failed message counts once its retry delay has passed."""
    dead_letters: int
    """The number of stored dead letters, including those that have been resent."""
    expired: int | None = field(default=None, eq=False, kw_only=True)
    """The number of messages that retention deleted before the group had finished them, or None if it is unknown."""
    expired_since_ms: int | None = field(default=None, eq=False, kw_only=True)
    """The Unix time from which `expired` is complete. Earlier losses may be missing."""


@frozen
class GroupMember:
    """A client that has joined a consumer group."""

    client_id: str
    address: str
    language: str
    version: str


@frozen
class GroupQueue:
    """A consumer group's progress in one queue."""

    topic: str
    broker_name: str
    queue_id: int
    offset: int | None
    """The committed offset, which is that of the next message to consume. None if the group has no offset here."""
    end: int
    """The offset that the next message of the queue will get."""
    holder: str | None
    """The client id of the member that consumes the queue, or None if no responding member claims it."""
    lag: int | None = Factory(lambda self: self.end - (self.offset or 0), takes_self=True)
    """The number of stored messages that the group has yet to finish. None for a broadcasting group.

    This is less than `end - offset` if retention deleted unread messages, or if POP consumers acknowledged messages out
    of order.
    """

    @property
    def is_retry(self) -> bool:
        """Whether the queue belongs to one of the group's retry topics."""
        return self.topic.startswith(RETRY_TOPIC_PREFIX)


@frozen
class GroupDescription:
    """A snapshot of a consumer group's members and queues, as returned by `Admin.describe_group`."""

    group: str
    members: tuple[GroupMember, ...]
    queues: tuple[GroupQueue, ...]

    @property
    def lag(self) -> int | None:
        """The number of stored messages that the group has yet to finish, including retries. None for a broadcasting
        group."""
        return total_of(queue.lag for queue in self.queues)

    @property
    def retries(self) -> int:
        """The part of `lag` that is in retry topics."""
        return sum(queue.lag or 0 for queue in self.queues if queue.is_retry)


@frozen
class OffsetReset:
    """The effect of `Admin.reset_offsets` on one queue."""

    topic: str
    broker_name: str
    queue_id: int
    from_offset: int | None
    """The committed offset before the reset. None if the group had no offset in this queue."""
    to_offset: int
    asked_offset: int
    """The offset that the caller requested. If it lies outside the queue, `to_offset` is the queue's start or end."""
    _resume_offset: int | None = field(default=None, eq=False, repr=False)
    """The offset at which the group would have continued without the reset, limited to the queue's current range."""
    in_flight: int = field(default=0, eq=False, kw_only=True)
    """The number of popped messages that the reset leaves alone: they are redelivered unless they are acknowledged."""

    @property
    def _distance(self) -> int:
        before = self.from_offset if self._resume_offset is None else self._resume_offset
        return 0 if before is None else self.to_offset - before

    @property
    def skipped(self) -> int:
        """The number of retained messages that the reset makes the group skip."""
        return max(0, self._distance)

    @property
    def repeated(self) -> int:
        """The number of messages that the reset makes the group consume again."""
        return max(0, -self._distance)


class GroupAdmin(TopicAdmin):
    """The methods of `Admin` for consumer groups."""

    async def create_group(
        self,
        config: str | SubscriptionGroupConfig,
        *,
        max_reconsume_times: int | None = None,
        retry_queues: int | None = None,
        consume_enable: bool | None = None,
        orderly: bool | None = None,
        cluster: str | None = None,
    ) -> None:
        """Create or update a consumer group on every Raft group, or on those of `cluster`.

        `config` is a name, as in `create_group("workers", max_reconsume_times=3)`, or a SubscriptionGroupConfig for
        further settings. The keyword arguments override it:

        - `max_reconsume_times` is the number of redeliveries before a message becomes a dead letter (default 16).
        - `retry_queues` is the number of queues in the group's retry topic (default 1).
        - `consume_enable=False` suspends consumption.
        - `orderly=True` makes gRPC consumers receive each queue's messages in order. Remoting consumers, such as this
          client, choose that for themselves when they subscribe.

        Omitted settings are reset to their defaults, even if the group exists.
        """
        if isinstance(config, str):
            config = SubscriptionGroupConfig(group_name=config)
        given = {
            "retry_max_times": max_reconsume_times,
            "retry_queue_nums": retry_queues,
            "consume_enable": consume_enable,
            "consume_message_orderly": orderly,
        }
        config = msgspec.structs.replace(config, **{name: each for name, each in given.items() if each is not None})
        body = encode_body(config)
        await self._on_each_group(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, None, body, cluster=cluster)

    async def group_config(self, group: str) -> SubscriptionGroupConfig:
        """Return a consumer group's settings. Raises NoGroup."""
        return await self._config_of(group)

    async def delete_group(self, group: str, *, clean_offsets: bool = True) -> None:
        """Delete a consumer group on all brokers. Its dead letters are kept.

        Its offsets and pending retries are deleted too. Pass `clean_offsets=False` to keep them for a later group of
        the same name.
        """
        fields = {"groupName": group, "cleanOffset": clean_offsets, "removeOffset": clean_offsets}
        await self._on_each_group(RequestCode.DELETE_SUBSCRIPTIONGROUP, fields)

    async def groups_of_topic(self, topic: str) -> list[str]:
        """Return the consumer groups that have offsets in the topic or are subscribed to it."""
        names: set[str] = set()
        for name in await self._leaders():
            read = partial(decode_body, kind=GroupList)
            for page in await self._read_pages(name, RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": topic}, read):
                names.update(page.group_list)
        return sorted(names)

    async def consume_stats(self, group: str, topic: str | None = None) -> ConsumeStats:
        """Return a group's offsets in each queue, merged across all Raft groups."""
        merged = ConsumeStats(offset_table={})
        for name in await self._leaders():
            fields = {"consumerGroup": group, "topic": topic}
            for stats in await self._read_pages(name, RequestCode.GET_CONSUME_STATS, fields, decode_consume_stats):
                merged.offset_table |= stats.offset_table
                merged.consume_tps += stats.consume_tps
        return merged

    async def consumer_connections(self, group: str) -> ConsumerConnection | None:
        """Return a consumer group's members and subscriptions, or None if no member is connected."""
        for name in await self._leaders():
            connected = await self._connections_in(group, name)
            if connected is not None:
                return connected
        return None

    async def _connections_in(self, group: str, name: str) -> ConsumerConnection | None:
        pages = await self._read_pages(
            name,
            RequestCode.GET_CONSUMER_CONNECTION_LIST,
            {"consumerGroup": group},
            partial(decode_body, kind=ConsumerConnection),
            absent=(ResponseCode.CONSUMER_NOT_ONLINE,),
        )
        connections = [connection for page in pages for connection in page.connection_set]
        return msgspec.structs.replace(pages[-1], connection_set=connections) if pages else None

    async def _connections(self, group: str, unavailable: dict[str, str] | None) -> ConsumerConnection | None:
        found = await self._ask_each_group(partial(self._connections_in, group), unavailable)
        return next((connected for connected in found.values() if connected is not None), None)

    # --------------------------------------------------------------------------------------------------------- progress

    async def _summary(self, topics: frozenset[str], unavailable: dict[str, str] | None, group: str) -> GroupSummary:
        """Summarize one group with RocketMQ's requests, for brokers that lack GROUP_LAGS."""
        connected = await self._connections(group, unavailable)
        lags = {queue: lag_of(each) for queue, each in (await self._progress(group, connected, unavailable)).items()}
        dead_letters = 0
        if (dlq := DLQ_TOPIC_PREFIX + group) in topics:
            stats = await self._topic_stats(dlq, unavailable)
            dead_letters = sum(each.max_offset - each.min_offset for each in stats.offset_table.values())
        return GroupSummary(
            group,
            members=len(connected.connection_set) if connected is not None else 0,
            lag=total_of(lags.values()),
            retries=sum(lag or 0 for queue, lag in lags.items() if queue.topic.startswith(RETRY_TOPIC_PREFIX)),
            dead_letters=dead_letters,
        )

    async def describe_group(self, group: str, *, unavailable: dict[str, str] | None = None) -> GroupDescription:
        """Return a consumer group's members and its progress in each queue. Raises NoGroup.

        ```python
        billing = await mq.admin.describe_group("billing")
        print(billing.lag, [member.client_id for member in billing.members])
        ```

        If `unavailable` is a dict, unresponsive Raft groups are skipped and added to it as {name: reason}.
        """
        group = text_of("a group", group)
        await self._config_of(group, unavailable)
        connected = await self._connections(group, unavailable)
        members = connected.connection_set if connected is not None else []
        addresses = [address for name, address in (await self._leaders()).items() if name not in (unavailable or ())]
        held = await map_concurrently(partial(self._held_queues, group, addresses), members)
        holders = {queue: member.client_id for member, queues in zip(members, held, strict=True) for queue in queues}
        progress = await self._progress(group, connected, unavailable)

        async def describe(queue: MessageQueue) -> GroupQueue:
            reported = progress[queue]
            offset = await self._stored_offset(group, queue, reported)
            place = queue.topic, queue.broker_name, queue.queue_id
            return GroupQueue(*place, offset, reported.broker_offset, holders.get(queue), lag_of(reported))

        async def describe_all(name: str) -> list[GroupQueue]:
            return await map_concurrently(describe, [queue for queue in progress if queue.broker_name == name])

        found = await self._ask_each_group(describe_all, unavailable)
        queues = sorted(chain(*found.values()), key=lambda queue: (queue.topic, queue.broker_name, queue.queue_id))
        return GroupDescription(group, tuple(map(_member_of, members)), tuple(queues))

    async def _progress(
        self, group: str, connected: ConsumerConnection | None, unavailable: dict[str, str] | None
    ) -> dict[MessageQueue, OffsetWrapper]:
        """Return the group's offsets in every queue of its topics, including queues that it has not consumed from yet.

        `connected` holds the group's members and subscriptions, or is None if no member is connected.
        """
        by_broker = await self._ask_each_group(partial(self._lags_in, group, None), unavailable)
        found = {queue: each for table in by_broker.values() for queue, each in table.items()}
        subscribed = connected.subscription_table if connected is not None else {}
        topics = {RETRY_TOPIC_PREFIX + group, *subscribed, *(queue.topic for queue in found)}

        async def add_missing(name: str) -> None:
            # A Raft group that the consumers have never reached does not know their topics.
            for topic in sorted(topics - {queue.topic for queue in by_broker[name]}):
                found.update(await self._lags_in(group, topic, name))

        await self._ask_each_group(add_missing, unavailable, by_broker)
        return found

    async def _lags_in(self, group: str, topic: str | None, name: str) -> dict[MessageQueue, OffsetWrapper]:
        fields = {"consumerGroup": group, "topic": topic, "withLag": True}
        pages = await self._read_pages(name, RequestCode.GET_CONSUME_STATS, fields, decode_consume_stats)
        return {queue: offsets for page in pages for queue, offsets in page.offset_table.items()}

    async def _stored_offset(self, group: str, queue: MessageQueue, reported: OffsetWrapper) -> int | None:
        """Return the group's committed offset in `queue`, or None if it has none.

        `reported` is the broker's statistics for the queue. The statistics show 0 both for offset 0 and for a missing
        offset, so a 0 is checked with a separate request.
        """
        if reported.consumer_offset > 0:
            return reported.consumer_offset
        await self._client.routes.get(queue.topic)
        stored = await PullConsumer(self._client, group).query(queue)
        return None if stored is None else min(stored, reported.consumer_offset)

    async def _held_queues(self, group: str, addresses: list[str], member: ConnectionInfo) -> Sequence[MessageQueue]:
        """Return the queues that `member` reports as assigned to it. The result is empty if it does not respond."""
        fields = {"consumerGroup": group, "clientId": member.client_id, "jstackEnable": False}
        for address in addresses:
            try:
                response = await self.call(address, RequestCode.GET_CONSUMER_RUNNING_INFO, fields)
                return decode_held_queues(response.body)
            except (RequestRefused, Unavailable, BodyError) as error:
                self._client.log.debug("member does not respond", client_id=member.client_id, reason=str(error))
                if isinstance(error, Unavailable) and error.maybe_done:
                    break  # the member is unresponsive, so a request through another broker would time out too
        return ()

    async def _group_configs(
        self, fields: Mapping[str, str], unavailable: dict[str, str] | None
    ) -> dict[str, SubscriptionGroupConfig]:
        """Return the settings of the consumer groups that the header `fields` select, or of all on older brokers.

        Raises Unavailable if no Raft group responds.
        """

        async def ask(name: str) -> Command:
            return await self._call_group(name, RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, fields)

        responses = await self._ask_each_group(ask, unavailable)
        if unavailable and not responses:
            raise Unavailable("; ".join(unavailable.values()), maybe_done=False)
        found: dict[str, SubscriptionGroupConfig] = {}
        for response in responses.values():
            found |= decode_body(response.body, SubscriptionGroupWrapper).subscription_group_table
        return found

    async def _config_of(self, group: str, unavailable: dict[str, str] | None = None) -> SubscriptionGroupConfig:
        """Return a consumer group's settings. Raises NoGroup, suggesting similar names."""
        configs = await self._group_configs({"name": group}, unavailable)
        if group in configs:
            return configs[group]
        # Only the first page is searched for similar names, because comparing them all could take a minute.
        configs = await self._group_configs({AFTER: ""}, unavailable)
        names = sorted(name for name in configs if not is_rocketmq_group(name))
        near = get_close_matches(group, names, n=3)
        hint = f"; did you mean {' or '.join(near)}?" if near else ""
        if unavailable:
            hint += f" (Raft groups that were not asked because they are down: {', '.join(sorted(unavailable))})"
        raise NoGroup(f'there is no consumer group "{group}"{hint}')

    # ---------------------------------------------------------------------------------------------------- offset resets

    async def reset_offsets(self, group: str, topic: str, to: ResetTo, *, preview: bool = False) -> list[OffsetReset]:
        """Reset a consumer group's offsets in a topic. Return the number of skipped or repeated messages per queue.

        `to` is "earliest", "latest", a time, or a mapping from queues to offsets such as `{0: 1200}`. A time is a
        datetime or Unix milliseconds, and selects the first message stored at or after it. With `preview`, nothing is
        changed.

        Connected members finish the messages that they are handling and continue at the new offsets. Retries and
        unacknowledged POP messages are not affected, and neither is a Raft group that the name servers do not list.
        Raises NoGroup, NoTopic, InvalidArgument for a queue that does not exist, or QuorateError if the reset cannot
        take effect.
        """
        group, topic = text_of("a group", group), text_of("a topic", topic)
        await self._config_of(group)
        queues = (await self.route(topic)).readable
        if not queues:
            raise QuorateError(f"topic {topic} has no readable queue to reset: restore its read permission first")
        consumer = PullConsumer(self._client, group)
        wanted = _offsets_of(to, queues) if isinstance(to, Mapping) else dict.fromkeys(queues, _place_of(to))
        names = {queue.broker_name for queue in wanted}
        progress = await self._ask_each_group(partial(self._lags_in, group, topic), None, names)

        async def plan(queue: MessageQueue) -> OffsetReset:
            low, high, place = await consumer.min_offset(queue), await consumer.max_offset(queue), wanted[queue]
            if place == "first":
                asked = low
            elif place == "last":
                asked = high
            elif isinstance(to, Mapping):
                asked = place
            else:
                asked = await consumer.search(queue, place)
            stored = await consumer.query(queue)
            reported = progress[queue.broker_name].get(queue, OffsetWrapper())
            to_offset = min(max(asked, low), high)
            resume = reported.resume_offset
            in_flight = 0 if resume is None else max(0, (reported.lag or 0) - (reported.broker_offset - resume))
            place_of_queue = topic, queue.broker_name, queue.queue_id
            return OffsetReset(*place_of_queue, stored, to_offset, asked, resume, in_flight=in_flight)

        resets = await map_concurrently(plan, sorted(wanted))
        if not preview:
            connected = await self.consumer_connections(group)
            if connected is not None and connected.message_model == "BROADCASTING" and connected.connection_set[1:]:
                # The broker redirects only the first pull from each queue.
                raise QuorateError(f"group {group} broadcasts, so each member keeps its own offsets: nothing was reset")
            await map_concurrently(partial(self._reset, group, is_connected=connected is not None), resets)
        return resets

    async def _reset(self, group: str, reset: OffsetReset, *, is_connected: bool) -> None:
        """Ask the broker to reset the group's offset in one queue. The consumer gets the new offset at its next pull.

        `is_connected` says whether the group has a connected consumer. If it has none, older brokers reject the
        request, and this method commits the new offset itself.
        """
        queue = MessageQueue(reset.topic, reset.broker_name, reset.queue_id)
        response = await self._call_group(
            reset.broker_name,
            RequestCode.INVOKE_BROKER_TO_RESET_OFFSET,
            {
                "group": group,
                "topic": reset.topic,
                "queueId": reset.queue_id,
                "offset": reset.to_offset,
                # With these values, brokers that do not know the two fields above change nothing.
                "timestamp": -1,
                "isForce": False,
            },
            accept=(ResponseCode.SUCCESS, ResponseCode.CONSUMER_NOT_ONLINE, ResponseCode.SYSTEM_ERROR),
        )
        if response.code == ResponseCode.SUCCESS:
            if decode_reset_offset(response.body).offset_table.get(queue) == reset.to_offset:
                return
        elif not is_connected:
            await PullConsumer(self._client, group).commit(queue, reset.to_offset)
            return
        raise QuorateError(
            f"Raft group {reset.broker_name} cannot move connected members to an offset: stop them, then reset again"
        )


def is_rocketmq_group(name: str) -> bool:
    return name in ROCKETMQ_GROUPS or name.startswith("CID_RMQ_SYS_")


def lag_of(reported: OffsetWrapper) -> int | None:
    """Return the lag from `reported`, a broker's statistics for one queue.

    RocketMQ and older Quorate brokers report no lag. For them, it is the queue's end offset minus the consumer offset.
    """
    return reported.broker_offset - reported.consumer_offset if reported.resume_offset is None else reported.lag


def total_of(figures: Iterable[N | None]) -> N | None:
    """Return the sum of `figures`, or None if one of them is unknown."""
    total: N = 0
    for figure in figures:
        if figure is None:
            return None
        total += figure
    return total


def _member_of(connection: ConnectionInfo) -> GroupMember:
    version = version_name(connection.version)
    return GroupMember(connection.client_id, connection.client_addr, connection.language, version)


def _place_of(to: object) -> Literal["last", "first"] | int:
    try:
        return start_of(to)
    except InvalidArgument:
        rule = 'to must be "earliest", "latest", a datetime, or a mapping from queues to offsets'
        raise InvalidArgument(f"{rule}, not {to!r}") from None


def _offsets_of(to: Offsets, queues: Iterable[MessageQueue]) -> dict[MessageQueue, int]:
    """Return a copy of the {queue: offset} mapping `to` in which every key is a `MessageQueue`.

    Each key must be one of the topic's `queues`, or a queue id that identifies exactly one of them. Raises
    InvalidArgument otherwise.
    """
    found: dict[MessageQueue, int] = {}
    for given, offset in to.items():
        matching = [queue for queue in queues if given in (queue, queue.queue_id)]
        if not matching:
            raise InvalidArgument(f"the topic has no queue {given}; there are {', '.join(map(str, queues))}")
        if len(matching) > 1:
            raise InvalidArgument(f"several Raft groups have a queue {given}: use a MessageQueue instead")
        if not isinstance(offset, int) or isinstance(offset, bool):
            raise InvalidArgument(f"an offset must be a whole number, not {offset!r}")
        found[matching[0]] = offset
    return found
