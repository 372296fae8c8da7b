"""Handlers for Quorate's own queries about topics, which let a console show a page with one request per Raft group.

| code | header fields | response body |
|---|---|---|
| TOPIC_SUMMARIES | `topicList` (names separated by ";"), or `busiest` (a number) | a JSON list of `TopicReport` |
| TOPIC_DESCRIBE | `topic` | a JSON list with one `TopicReport`, including its queues and consumer groups |
| TOPIC_TAIL | `topic`, `maxNum` | the newest stored messages, newest first |

Unknown topics are omitted. Each query runs as a background job, because it may have to wait for the disk.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from heapq import nlargest
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker.access.service import READ
from broker.consume.lag import add_inherited, queue_lags
from broker.jobs import TOO_MANY_READS
from broker.remoting.incremental import STEPS_AT_ONCE, Builders
from broker.remoting.responses import Client, failure_response, start_job
from broker.retention.visible import SAMPLES, queue_bytes
from broker.shares import user_of
from broker.state.topics import open_queues
from broker.stats import GROUP_GET_NUMS, TOPIC_PUT_NUMS, TOPIC_PUT_SIZE
from broker.steps import Stepper
from broker.storage.queue_state import QueueState
from broker.storage.records import STORE_TIMESTAMP_END, UNIT, UNIT_BYTES, store_timestamp_of
from quorate._limits import TOPIC_CONSUMERS
from quorate.access.control import Principal
from quorate.access.model import Action, Kind
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.headers import optional, require
from quorate.remoting.topic_reports import (
    SUMMARIES_MAX,
    TAIL_MESSAGES_MAX,
    QueueRange,
    TopicConsumer,
    TopicFigures,
    TopicReport,
    largest_lag,
    retained_span,
)

if TYPE_CHECKING:
    from broker.context import BrokerContext

_EMPTY_WEIGHT: Final = 1 / 16
"""How much of `LAGS_MAX` a closed queue without lag takes."""
LAGS_MAX: Final = 8_192
"""Maximum number of (consumer group, queue) pairs whose lag one request computes. Further lags are unknown."""
STORE_TIMES_MAX: Final = 16_384
TAIL_BYTES: Final = 1024 * 1024
"""A tail ends with the message that takes it to this size."""


class _Work:
    """Counts the work of one request, and lets other tasks run at intervals."""

    def __init__(self, steps: Stepper) -> None:
        self.lags_left: float = LAGS_MAX
        self.consumers_left = TOPIC_CONSUMERS
        self.inherited: dict[str, int] = {}
        self.step = steps.pacer(STEPS_AT_ONCE).add


class TopicReportProcessor:
    def __init__(self, broker: BrokerContext) -> None:
        self._broker = broker
        self._state = broker.state
        self._queues = broker.state.queues
        self._builders = Builders()
        """Not shared with other reports, because these may wait long for the disk."""
        self._store_times: dict[tuple[QueueState, int], int] = {}
        """Store times by queue and offset. A console repeats its query, and old messages must be read from disk."""

    def _start(self, job: Callable[..., Awaitable[bytes]], request: Command, conn: Client, *args: Any) -> bytes | None:
        user = user_of(conn.principal)

        async def in_turn(*arguments: Any) -> bytes:
            async with self._builders.turn_of(user):
                return await job(*arguments)

        is_started = start_job(self._broker.jobs, in_turn, request, conn, *args)
        return None if is_started else failure_response(request, TOO_MANY_READS)

    # ------------------------------------------------------------------------------------------------------- reports

    def summaries(self, request: Command, conn: Client) -> bytes | None:
        """Handle TOPIC_SUMMARIES for the named topics, or for those that currently receive the most messages."""
        names = [name for name in (request.ext.get("topicList") or "").split(";", SUMMARIES_MAX) if name]
        busiest = optional(request.ext, "busiest", int, 0)
        if max(len(names), busiest) > SUMMARIES_MAX:
            remark = f"more than {SUMMARIES_MAX} topics in one request"
            return encode_response(request, ResponseCode.INVALID_PARAMETER, remark=remark)
        return self._start(self._summaries, request, conn, names or self._broker.stats.busiest_topics(busiest))

    async def _summaries(self, request: Command, _conn: Client, names: list[str]) -> bytes:
        reports = [TopicReport(config=each.config, figures=each.figures) for each in await self._reports(names)]
        return encode_response(request, ResponseCode.SUCCESS, body=msgspec.json.encode(reports))

    def describe(self, request: Command, conn: Client) -> bytes | None:
        """Handle TOPIC_DESCRIBE. The response covers only the consumer groups that the caller may see."""
        return self._start(self._describe, request, conn, require(request.ext, "topic", str), conn.principal)

    async def _describe(self, request: Command, _conn: Client, name: str, principal: Principal | None) -> bytes:
        reports, access = await self._reports([name]), self._broker.access
        if access.is_on and not access.allows(principal, [(Action.GET, Kind.CLUSTER, self._state.config.cluster)]):
            for report in reports:
                report.consumers = [
                    each for each in report.consumers if access.allows(principal, [(READ, Kind.GROUP, each.group)])
                ]
                report.figures.out_rate = report.figures.consumer_groups = report.figures.max_lag = None
        return encode_response(request, ResponseCode.SUCCESS, body=msgspec.json.encode(reports))

    async def _reports(self, names: list[str]) -> list[TopicReport]:
        work, reports = _Work(self._state.steps), []
        groups: dict[str, dict[str, None]] = {name: {} for name in names}
        for connected in list(self._broker.clients.consumer_groups()):
            for name in connected.subscriptions.keys() & groups.keys():
                groups[name][connected.name] = None
            await work.step()
        for name, config in self._state.topics.configs(groups):
            its_groups = groups[name]  # those with members come first, in case not all can be described
            for group in self._state.offsets.subscribed_to(name):
                its_groups[group] = None
                await work.step()
            described = sorted(islice(its_groups, work.consumers_left))
            work.consumers_left -= len(described)
            consumers = [await self._consumer(config, each, work) for each in described]
            report = self._report(config, await self._ranges(config, work), consumers)
            report.figures.stored_bytes = await self._bytes_of(name, work)
            if len(consumers) < len(its_groups):
                report.figures.consumer_groups = len(its_groups)
                report.figures.out_rate = report.figures.max_lag = None
            reports.append(report)
        return reports

    def _report(self, config: TopicConfig, queues: list[QueueRange], consumers: list[TopicConsumer]) -> TopicReport:
        oldest_ms, newest_ms = retained_span(queues)
        topic = config.topic_name
        pinned = sum(len(self._queues.pinned(topic, queue_id)) for queue_id in self._queues.pins.get(topic, ()))
        figures = TopicFigures(
            messages=pinned + sum(queue.messages for queue in queues),
            oldest_ms=oldest_ms,
            newest_ms=newest_ms,
            in_rate=self._rate(TOPIC_PUT_NUMS, topic),
            in_bytes_rate=self._rate(TOPIC_PUT_SIZE, topic),
            out_rate=sum(each.rate for each in consumers),
            consumer_groups=len(consumers),
            max_lag=largest_lag(consumers),
        )
        return TopicReport(config=config, figures=figures, queues=queues, consumers=consumers)

    async def _bytes_of(self, topic: str, work: _Work) -> int | None:
        """Estimate a topic's size now, so that it agrees with the number of messages."""
        nbytes = 0
        for queue_id in self._queues.queues_of(topic):
            try:
                queue = self._queues.get(topic, queue_id)
                nbytes += 0 if queue is None else queue_bytes(self._queues, queue)
            except OSError:
                return None  # the queue is being rebuilt, or no file descriptor is available
            await work.step(SAMPLES)
        return nbytes

    def _rate(self, name: str, key: str) -> float:
        return self._broker.stats.recent_rate(name, key, self._broker.env.clock.monotonic())

    async def _consumer(self, config: TopicConfig, group: str, work: _Work) -> TopicConsumer:
        topic, clients = config.topic_name, self._broker.clients
        consumer = TopicConsumer(group=group, rate=self._rate(GROUP_GET_NUMS, f"{topic}@{group}"))
        connected = clients.consumer_group(group)
        if connected is not None and topic in connected.subscriptions:
            consumer.members = len(connected.client_ids())
            consumer.is_broadcast = connected.message_model == "BROADCASTING"
        await work.step()
        for _ in add_inherited(self._state, topic, work.inherited):
            await work.step()
        if not consumer.is_broadcast and config.read_queue_nums <= work.lags_left:
            consumer.lag = 0
            for queue in queue_lags(self._state, clients, group, topic, work.inherited):
                consumer.lag += (queue.lag or 0) if queue else 0
                work.lags_left -= 1 if queue else _EMPTY_WEIGHT
                await work.step()
        return consumer

    async def _ranges(self, config: TopicConfig, work: _Work) -> list[QueueRange]:
        """Return the range of each of the topic's queues, including removed queues that still hold messages."""
        topic, count = config.topic_name, open_queues(config)
        ranges = []
        for queue_id in (*range(count), *(each for each in self._queues.queues_of(topic) if each >= count)):
            low, high = self._queues.offsets_of(topic, queue_id)
            found = QueueRange(queue_id=queue_id, min_offset=low, max_offset=high)
            if found.messages:
                found.oldest_ms = await self._store_time(topic, queue_id, low)
                found.newest_ms = await self._store_time(topic, queue_id, high - 1)
            if found.messages or queue_id < count:
                ranges.append(found)
            await work.step()
        return ranges

    async def _store_time(self, topic: str, queue_id: int, offset: int) -> int | None:
        """Return the store time of the message at a queue offset, or None if the message cannot be read."""
        queue, raft = self._queues.get(topic, queue_id), self._broker.raft
        if queue is None or not queue.min_offset <= offset < queue.max_offset:
            return None
        if (known := self._store_times.get((queue, offset))) is not None:
            return known
        try:
            position, size, _tags = self._queues.files.unit(queue, offset)
        except OSError:
            return None  # the queue is being rebuilt, or no file descriptor is available
        nbytes = min(size, STORE_TIMESTAMP_END)
        is_cold = self._state.reader.is_cold(position)
        head = await raft.read_cold(position, nbytes) if is_cold else raft.read(position, nbytes)
        if head is None:
            return None
        if len(self._store_times) >= STORE_TIMES_MAX:
            self._store_times.clear()
        self._store_times[queue, offset] = store_timestamp_of(head)
        return self._store_times[queue, offset]

    # ---------------------------------------------------------------------------------------------------------- tail

    def tail(self, request: Command, conn: Client) -> bytes | None:
        """Handle TOPIC_TAIL. Unlike a pull, it needs no consumer group, and does not count as a delivery."""
        count = min(require(request.ext, "maxNum", int), TAIL_MESSAGES_MAX)
        return self._start(self._tail, request, conn, require(request.ext, "topic", str), count)

    async def _tail(self, request: Command, _conn: Client, topic: str, count: int) -> bytes:
        reader, body = self._state.reader, bytearray()
        for position in await self._newest_positions(topic, count):
            body += await reader.read_for_request(position) or b""
            if len(body) >= TAIL_BYTES:
                break
        return encode_response(request, ResponseCode.SUCCESS, body=bytes(body))

    async def _newest_positions(self, topic: str, count: int) -> list[int]:
        """Return the log positions of the topic's last `count` messages, newest first."""
        work, last = _Work(self._state.steps), {}
        positions: list[int] = []
        for queue_id in self._queues.queues_of(topic):
            queue = self._queues.get(topic, queue_id)
            if queue is not None and queue.min_offset < queue.max_offset:
                last[queue_id] = UNIT.unpack(queue.tail[-UNIT_BYTES:])[0] if queue.tail else queue.last_position
            positions += self._queues.pinned_positions(topic, queue_id)
            await work.step()
        # Only the queues that were written last can hold the newest messages.
        for queue_id in nlargest(count, last, key=last.__getitem__):
            low, high = self._queues.offsets_of(topic, queue_id)
            units = self._queues.units(topic, queue_id, max(low, high - count), count)
            positions += [position for position, _size, _tags in UNIT.iter_unpack(units)]
        return nlargest(count, positions)
