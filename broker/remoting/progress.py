"""Handles the admin requests about consumer progress: statistics, time spans, and resetting or cloning offsets."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import starmap
from typing import TYPE_CHECKING

import msgspec

from broker.consume.groups import group_not_found
from broker.consume.lag import Progress, add_consumed_topics, add_inherited, queue_lags
from broker.consume.offsets import Reset, ResetRequest
from broker.monitoring.group_reports import GroupReporter
from broker.monitoring.unfinished import find_message_state
from broker.remoting.client_calls import push
from broker.remoting.incremental import Listing, LongResponses, Rows
from broker.remoting.responses import (
    Client,
    failure_response,
    respond_when_done,
    respond_with,
)
from broker.stats import GROUP_GET_NUMS
from broker.steps import in_parts
from broker.storage.store_times import earliest_store_time, store_time_at
from quorate._limits import UNSENT_BYTES
from quorate.remoting.bodies import (
    ConsumerOffsetTable,
    ConsumeStats,
    ConsumeStatsList,
    DataVersion,
    OffsetWrapper,
    QueryConsumeTimeSpanBody,
    QueueTimeSpan,
    ResetOffsetBody,
    TopicConfig,
    decode_strict_request,
    encode_body,
    encode_reset_offset,
    encode_topic_offsets,
)
from quorate.remoting.codes import VERSION_RESET_OFFSET_PUSH, RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.group_reports import UNFINISHED_MAX, LagQuery
from quorate.remoting.headers import optional, require
from quorate.remoting.message import MessageQueue
from quorate.remoting.paging import AFTER, Page

if TYPE_CHECKING:
    from broker.context import BrokerContext


class ProgressProcessor:
    def __init__(self, broker: BrokerContext, long: LongResponses) -> None:
        self._long = long
        self._broker = broker
        self._state = broker.state
        self._queues = broker.state.queues
        self._clock = broker.env.clock

    # ----------------------------------------------------------------------------------------------------- queries

    def consume_stats(self, request: Command, conn: Client) -> bytes | None:
        """Handle GET_CONSUME_STATS: return a group's offsets in each queue.

        If the request sets `withLag`, a Quorate extension, the response also includes the lag. With `queueId` and
        `messageOffset` as well, it includes the group's state of that message.
        """
        ext = request.ext
        group = require(ext, "consumerGroup", str)
        topics = [name for name in [ext.get("topic"), *(ext.get("topicList") or "").split(";")] if name]
        body = ConsumeStats()
        listing = Listing(request, body, "offsetTable")
        if optional(ext, "withLag", bool, False):
            message = optional(ext, "queueId", int, -1), optional(ext, "messageOffset", int, -1)
            return self._long.respond_with(request, conn, listing, self._add_lags(listing, group, set(topics), message))

        def steps() -> Iterator[None]:
            for topic in listing.take(sorted(set(topics)) or self._state.offsets.topics_of(group)):
                yield from self._offsets_in(body, group, topic, listing.put)

        return self._long.respond_with(request, conn, listing, steps())

    def _add_lags(self, listing: Listing, group: str, topics: set[str], message: tuple[int, int]) -> Iterator[None]:
        """Add a group's offsets and lag to `listing`. This generator pauses after each queue, so other tasks can run.

        `message` is the queue id and offset of a message whose state is added too.
        """
        if not topics:
            yield from add_consumed_topics(self._state, self._broker.clients, group, topics)
        for topic in listing.take(sorted(topics)):
            yield  # it may have no queues
            inherited: dict[str, int] = {}
            yield from add_inherited(self._state, topic, inherited)
            yield
            holds = self._state.holds
            lowest: dict[int, int] = {}
            for part, pause in in_parts(self._queues.queues_of(topic)) if holds.is_work_queue(topic) else ():
                yield from pause
                lowest |= holds.lowest(group, topic, part)
            for queue in queue_lags(self._state, self._broker.clients, group, topic, inherited):
                if queue is None:
                    yield
                    continue
                queue_id = queue.queue_id
                offsets = OffsetWrapper(
                    broker_offset=queue.end,
                    consumer_offset=queue.consumed,
                    resume_offset=queue.resume_offset,
                    lag=queue.lag,
                    lowest_offset=lowest.get(queue_id),
                )
                if queue_id == message[0]:
                    yield
                    found = yield from find_message_state(self._state, (group, topic, queue_id), message[1])
                    offsets.message_state, offsets.message_client_id, offsets.message_pop_ms = found
                listing.put(self._queue(topic, queue_id), offsets)
                yield

    def _offsets_in(
        self, body: ConsumeStats, group: str, topic: str, add: Callable[[MessageQueue, OffsetWrapper], object]
    ) -> Iterator[None]:
        """Call `add` with a group's offsets in each queue of `topic`, and add its consumption rate to `body`."""
        config = self._state.topics.get(topic)
        if config is None:
            return
        connected = self._broker.clients.consumer_group(group)
        if connected is not None and connected.subscriptions and topic not in connected.subscriptions:
            return  # the group no longer consumes this topic
        progress = Progress(self._state, group, topic)
        yield from progress.count_in_flight()
        for queue_id in range(config.read_queue_nums):
            handed_out = max(0, self._state.offsets.query(group, topic, queue_id) or 0)
            consumed = progress.consumed(queue_id)
            last_ms = store_time_at(self._queues, topic, queue_id, consumed - 1) if consumed else 0
            pulled = max(handed_out, self._broker.offsets.pulled.get((group, topic, queue_id), 0))
            offsets = OffsetWrapper(
                broker_offset=progress.end(queue_id),
                consumer_offset=consumed,
                last_timestamp=max(0, last_ms),
                pull_offset=max(min(pulled, progress.end(queue_id)), consumed),
            )
            add(self._queue(topic, queue_id), offsets)
            yield
        body.consume_tps += self._broker.stats.minute_rate(GROUP_GET_NUMS, f"{topic}@{group}")

    def broker_consume_stats(self, request: Command, conn: Client) -> bytes | None:
        """Handle GET_BROKER_CONSUME_STATS: the statistics of every group that has offsets, one entry per topic."""
        body = ConsumeStatsList(broker_addr=self._broker.address)
        listing = Listing(request, body, "consumeStatsList")
        steps = self._add_groups(listing, body, only_ordered=optional(request.ext, "isOrder", bool, False))
        return self._long.respond_with(request, conn, listing, steps)

    def _add_groups(self, listing: Listing, body: ConsumeStatsList, *, only_ordered: bool) -> Iterator[None]:
        """Add all groups' statistics. This generator pauses after each queue, so other tasks can run."""

        def add(table: Rows, queue: MessageQueue, wrapper: OffsetWrapper) -> None:
            listing.count(table.put(queue, wrapper))
            body.total_diff += wrapper.broker_offset - wrapper.consumer_offset
            body.total_inflight_diff += (wrapper.pull_offset or 0) - wrapper.consumer_offset

        offsets = self._state.offsets
        for group in listing.take(offsets.groups.after(listing.after)):
            topics, rows = offsets.topics_of(group), []
            for topic, config in self._state.topics.configs(topics):
                if only_ordered and not config.order:
                    continue
                stats = ConsumeStats()
                table = Rows(stats, "offsetTable")
                yield from self._offsets_in(stats, group, topic, partial(add, table))
                if table:
                    rows.append(msgspec.Raw(table.encode()))
            if topics:
                listing.rows.append({group: rows})
            yield

    def group_lags(self, request: Command, conn: Client) -> bytes | None:
        """Handle GROUP_LAGS: return the totals of many consumer groups in each of their topics."""
        query = decode_strict_request(request.body, LagQuery)
        reporter = GroupReporter(self._broker, Page(request.ext.get(AFTER)))
        return self._report(request, conn, reporter, reporter.add_lags(query))

    def group_details(self, request: Command, conn: Client) -> bytes | None:
        """Handle GROUP_DETAILS: return one consumer group's members, and its progress in each queue.

        `topicList` names topics that the group consumes, although it may not have reached this Raft group yet.
        `maxMessages` asks for some of each topic's unfinished messages.
        """
        group = require(request.ext, "consumerGroup", str)
        assumed = [name for name in (request.ext.get("topicList") or "").split(";") if name]
        if self._state.groups.get(group) is None and not assumed:
            return failure_response(request, group_not_found(group))
        reporter = GroupReporter(self._broker, Page(request.ext.get(AFTER)))
        messages = max(0, min(optional(request.ext, "maxMessages", int, 0), UNFINISHED_MAX))
        may_read = partial(self._broker.access.may_read_topic, conn.principal, group=group)
        return self._report(request, conn, reporter, reporter.add_details(group, assumed, messages, may_read))

    def _report(self, request: Command, conn: Client, reporter: GroupReporter, steps: Iterator[None]) -> bytes | None:
        """Respond with the reports that `steps` builds."""

        def encode() -> bytes:
            body = msgspec.json.encode(reporter.finish())
            return encode_response(request, ResponseCode.SUCCESS, reporter.page.fields, body)

        return self._long.respond(request, conn, steps, encode, reporter.ages)

    def consume_time_span(self, request: Command, conn: Client) -> bytes | None:
        """Handle QUERY_CONSUME_TIME_SPAN.

        For each queue, return the store times of the oldest message, the newest message, and the message that the group
        consumed last.
        """
        topic = require(request.ext, "topic", str)
        group = require(request.ext, "group", str)
        config = self._state.topics.get(topic)
        if config is None:
            return encode_response(request, ResponseCode.TOPIC_NOT_EXIST, remark=f"topic[{topic}] not exist")
        listing = Listing(request, QueryConsumeTimeSpanBody(), "consumeTimeSpanSet")
        return self._long.respond_with(request, conn, listing, self._add_time_spans(listing, group, config))

    def _add_time_spans(self, listing: Listing, group: str, config: TopicConfig) -> Iterator[None]:
        topic = config.topic_name
        now_ms = self._clock.wall_ms()
        for queue_id in range(config.write_queue_nums):
            low = self._queues.min_offset(topic, queue_id)
            high = self._queues.max_offset(topic, queue_id)
            consumed = self._state.offsets.query(group, topic, queue_id) or 0
            first_ms = earliest_store_time(self._queues, topic, queue_id)
            waiting_ms = store_time_at(self._queues, topic, queue_id, max(low, consumed)) if consumed < high else now_ms
            listing.append(
                QueueTimeSpan(
                    message_queue=self._queue(topic, queue_id),
                    min_time_stamp=first_ms,
                    max_time_stamp=store_time_at(self._queues, topic, queue_id, high - 1),
                    consume_time_stamp=(
                        store_time_at(self._queues, topic, queue_id, consumed - 1) if consumed > low else first_ms
                    ),
                    delay_time=max(0, now_ms - waiting_ms),
                )
            )
            yield

    def all_consumer_offsets(self, request: Command, conn: Client) -> bytes | None:
        """Handle GET_ALL_CONSUMER_OFFSET. The body has the format of RocketMQ's consumerOffset.json."""
        listing = Listing(request, ConsumerOffsetTable(data_version=DataVersion()), "offsetTable")
        offsets = self._state.offsets
        rows = (
            (f"{topic}@{group}", offsets.of_topic(group, topic))
            for group in listing.take(offsets.groups.after(listing.after))
            for topic in offsets.topics_of(group)
        )
        return self._long.respond_with(request, conn, listing, starmap(listing.put, rows))

    def all_delay_offsets(self, request: Command, conn: Client) -> bytes:
        """Handle GET_ALL_DELAY_OFFSET. The body has the format of RocketMQ's delayOffset.json."""
        body = {"dataVersion": DataVersion(), "offsetTable": self._state.delay.levels}
        return encode_response(request, ResponseCode.SUCCESS, body=encode_body(body))

    # ------------------------------------------------------------------------------------------------ subscriptions

    def subscribe(self, request: Command, conn: Client) -> None:
        """Handle SUBSCRIBE_GROUP: subscribe a consumer group to a topic before any member connects."""
        group, topic = require(request.ext, "consumerGroup", str), require(request.ext, "topic", str)
        if self._state.groups.get(group) is not None:
            self._broker.consumers.ensure(group, conn.principal)  # mqadmin finds a group's brokers by its retry topic
        loop, subscribers = self._broker.loop, self._broker.subscribers
        done = respond_when_done(loop, request, conn)
        loop.steps.start(conn, subscribers.declare(group, topic), done, subscribers.count_new(group, topic))

    def list_subscriptions(self, request: Command, conn: Client) -> bytes | None:
        """Handle LIST_SUBSCRIPTIONS, with which another Raft group learns the subscriptions of this one."""
        exchange, ext = self._broker.subscriptions, request.ext
        exchange.raft_groups.note_poller(ext.get("poller") or "")
        body = exchange.lister.listing(ext.get("claimed"), ext.get("new"), is_first=not ext.get(AFTER))
        listing = Listing(request, body, "groups")
        steps = exchange.lister.add_changed(listing, ext.get("since") or "", listing.append)
        return self._long.respond_with(request, conn, listing, steps)

    # ------------------------------------------------------------------------------------------------------- resets

    def reset_offset(self, request: Command, conn: Client) -> None:
        ext = request.ext
        wanted = ResetRequest(
            topic=require(ext, "topic", str),
            group=require(ext, "group", str),
            timestamp_ms=optional(ext, "timestamp", int, -1),
            is_forced=optional(ext, "isForce", bool, False),
            queue_id=optional(ext, "queueId", int, -1),
            offset=optional(ext, "offset", int, -1),
        )

        def encode(reset: Reset) -> bytes:
            error = None
            if not reset.is_stored:
                table = {self._queue(wanted.topic, queue_id): offset for queue_id, offset in reset.offsets.items()}
                error = self._push_reset(request, wanted, ResetOffsetBody(offset_table=table))
            body = encode_topic_offsets(self._queue(wanted.topic, 0), reset.offsets)
            ext = {"workQueue": "true"} if reset.is_stored and self._state.holds.is_work_queue(wanted.topic) else None
            return error or encode_response(request, ResponseCode.SUCCESS, ext, body)

        self._broker.offsets.reset(conn, wanted, respond_with(self._broker.loop, request, conn, encode))

    def _push_reset(self, request: Command, wanted: ResetRequest, body: ResetOffsetBody) -> bytes | None:
        """Send new offsets to the group's members, as RocketMQ 4.9 does. Return an error response if that fails."""
        group = self._broker.clients.consumer_group(wanted.group)
        if group is None:
            remark = (
                f"Consumer not online, so can not reset offset, Group: {wanted.group} Topic: {wanted.topic} "
                f"Timestamp: {wanted.timestamp_ms}"
            )
            return encode_response(request, ResponseCode.CONSUMER_NOT_ONLINE, remark=remark)
        for member in group.members.values():
            if member.version < VERSION_RESET_OFFSET_PUSH:
                remark = f"the client does not support this feature, version={member.version}"
                return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        data = encode_reset_offset(body, list_form=request.language == "CPP")
        if len(data) * len(group.members) > UNSENT_BYTES:
            remark = f"group {group.name} has too many members and queues: turn useServerSideResetOffset on"
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        for caller in list(group.members):
            ext = {
                "topic": wanted.topic,
                "group": group.name,
                "timestamp": str(wanted.timestamp_ms),
                "isForce": "false",
                "queueId": "-1",
            }
            push(caller, Command(code=RequestCode.RESET_CONSUMER_CLIENT_OFFSET, opaque=0, ext=ext, body=data))
        return None

    def clone_offsets(self, request: Command, conn: Client) -> None:
        """Handle CLONE_GROUP_OFFSET, which copies one consumer group's offsets to another group."""
        ext = request.ext
        source, destination = require(ext, "srcGroup", str), require(ext, "destGroup", str)
        done = respond_when_done(self._broker.loop, request, conn)
        self._broker.offsets.clone(conn, source, destination, ext.get("topic") or "", done)

    def _queue(self, topic: str, queue_id: int) -> MessageQueue:
        return MessageQueue(topic=topic, broker_name=self._broker.config.broker_name, queue_id=queue_id)
