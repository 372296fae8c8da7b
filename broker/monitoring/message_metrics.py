"""A broker's Prometheus metrics about messages and clients: traffic, consumer lag, delays and transactions.

Clients choose the names of topics and groups, so each metric has at most `SERIES_MAX` named series. One more series,
whose labels have the value `OVERFLOW`, holds the rest, so that sums stay correct. Figures of the replicated state come
only from the leader, so that a sum over all nodes counts them once.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final, NamedTuple

from attrs import define

from broker.consume.lag import add_consumed_topics, add_inherited, queue_lags
from broker.delay_levels import MAX_LEVEL
from broker.monitoring.ages import MessageAges
from broker.state.topics import HALF_TOPIC, is_system_topic
from broker.stats import SERIES_MAX, Totals
from broker.storage.store_times import TOPICS_SAMPLED
from broker.transactions.resolve import Decision
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, LANGUAGE_CODES, RETRY_TOPIC_PREFIX, SCHEDULE_TOPIC, version_name
from quorate.remoting.message_types import topic_type
from quorate.runtime.exposition import Labels, Row, counter, counters, gauge, gauges

if TYPE_CHECKING:
    from prometheus_client.core import Metric

    from broker.consume.clients import Member
    from broker.context import BrokerContext

OVERFLOW: Final = "(overflow)"
"""The label value of the series that sums up whatever has no series of its own. No topic can have this name."""
COLD_READS_S: Final = 2.0
"""How long one scrape may spend reading the store times of old messages from the disk."""

_CONSUMER: Final = ("topic", "consumer_group", "is_retry", "is_system")
_CLIENT: Final = ("language", "version", "protocol_type")
_CONSUME_MODES: Final = {"CONSUME_ACTIVELY": "pull", "CONSUME_PASSIVELY": "push", "CONSUME_POP": "pop"}
_OVERFLOW_CONSUMER: Final = (OVERFLOW, OVERFLOW, "false", "false")


class _QueueBacklog(NamedTuple):
    """The unfinished messages of a consumer group in one queue."""

    queue_id: int
    messages: int
    ready: int
    """How many of the messages have not been delivered yet."""
    first_unfinished: int
    ready_offset: int


@define
class _Backlog:
    """The unfinished messages of a consumer group in one topic."""

    group: str
    topic: str
    messages: int
    ready: int
    oldest: int | None = None
    """The log position of the oldest unfinished message, if there is one and it is known."""
    oldest_ready: int | None = None
    """The log position of the oldest message that has not been delivered yet."""


class MessageMetrics:
    """The state of one scrape. Exhaust `measure`, optionally call `read_cold_store_times`, and then `families`."""

    def __init__(self, broker: BrokerContext) -> None:
        self._broker = broker
        self._state = broker.state
        self._backlogs: list[_Backlog] = []
        self._other_backlog: _Backlog | None = None
        self._producers: Counter[tuple[str, ...]] = Counter()
        self._consumers: Counter[tuple[str, ...]] = Counter()
        self._expired: Counter[tuple[str, ...]] = Counter()
        self._oldest_message: int | None = None
        self._oldest_half: int | None = None
        self._ages = MessageAges(broker)
        self._inherited: dict[str, int] = {}

    # ------------------------------------------------------------------------------------------------------- measuring

    def measure(self) -> Iterator[int]:
        """Examine all clients and queues. After each part, yield the number of clients or queues in it.

        It is safe to change groups, topics and the node's role while this generator is suspended.
        """
        yield from self._count_clients()
        yield from self._count_expired()
        yield from self._find_oldest_message()
        yield from self._measure_backlogs()
        for backlog in self._backlogs:
            if backlog.messages and self._broker.raft.is_ready_leader:
                yield from self._find_oldest_unfinished(backlog)
        if self._broker.raft.is_ready_leader:
            table = self._state.transactions
            first = next(table.open_before(self._state.queues.max_offset(HALF_TOPIC, 0)), None)
            if first is not None:
                self._oldest_half = self._ages.oldest_of([self._ages.position(HALF_TOPIC, 0, table.copy_of(first))])

    def _count_clients(self) -> Iterator[int]:
        for members in map(self._broker.clients.producers, self._broker.clients.producer_group_names()):
            self._producers.update(map(_client_labels, members))
            yield len(members)
        for group in list(self._broker.clients.consumer_groups()):
            common = (group.name, _CONSUME_MODES.get(group.consume_type, "unknown"), _text(_is_system(group.name)))
            clients = {member.client_id: member for member in group.members.values()}
            self._consumers.update((*common, *_client_labels(member)) for member in clients.values())
            yield len(group.members)

    def _count_expired(self) -> Iterator[int]:
        for topic, counts in list(self._broker.expired.counts.items()):
            for group in list(counts):
                self._expired[_consumer_labels(topic, group)] = counts[group]
                yield 1

    def _find_oldest_message(self) -> Iterator[int]:
        """Find the oldest retained message in a sample of the topics, because each queue may have to open a file."""
        queues, positions = self._state.queues, []
        for queue in list(queues.some(TOPICS_SAMPLED)) if self._broker.raft.is_serving else ():
            positions.append(self._ages.position(queue.topic, queue.queue_id, 0))
            yield 1
        self._oldest_message = self._ages.oldest_of(positions)

    def _measure_backlogs(self) -> Iterator[int]:
        """Find the largest backlogs, and the sum of the others."""
        broker = self._broker
        if not broker.raft.is_ready_leader:
            return
        largest: list[tuple[int, str, str, int]] = []
        other = None
        for group in self._consumer_groups():
            topics: set[str] = set()
            yield from (1 for _ in add_consumed_topics(self._state, broker.clients, group, topics))
            yield len(topics) or 1
            for topic in sorted(topics):
                yield from (1 for _ in add_inherited(self._state, topic, self._inherited))
                if not broker.raft.is_ready_leader:
                    return
                queues = []
                for queue in self._queue_backlogs(group, topic):
                    queues += [] if queue is None else [queue]
                    yield 1
                    if not broker.raft.is_ready_leader:
                        return
                if queues:
                    heappush(largest, (sum(q.messages for q in queues), group, topic, sum(q.ready for q in queues)))
                if len(largest) > SERIES_MAX:
                    messages, _group, _topic, ready = heappop(largest)
                    other = other or _Backlog(OVERFLOW, OVERFLOW, 0, 0)
                    other.messages, other.ready = other.messages + messages, other.ready + ready
                yield 0 if queues else 1
        largest.sort(reverse=True)
        self._backlogs = [_Backlog(group, topic, messages, ready) for messages, group, topic, ready in largest]
        self._other_backlog = other

    def _consumer_groups(self) -> Iterator[str]:
        """Yield each consumer group that has offsets or members."""
        remaining = dict.fromkeys(connected.name for connected in self._broker.clients.consumer_groups())
        for group in self._state.offsets.groups.after():
            if group in remaining or self._state.offsets.has_any_of(group):
                remaining.pop(group, None)
                yield group
        yield from remaining

    def _queue_backlogs(self, group: str, topic: str) -> Iterator[_QueueBacklog | None]:
        """Yield the group's backlog in each queue of the topic, or None if it is unknown, or closed and empty."""
        broker, state = self._broker, self._state
        # The messages that a departed consumer had pulled will be delivered again.
        pulled = broker.offsets.pulled if broker.clients.consumer_group(group) is not None else {}
        for queue in queue_lags(broker.state, broker.clients, group, topic, self._inherited):
            if queue is None or queue.lag is None:
                yield None
            else:
                queue_id, resume, lag = queue.queue_id, queue.resume_offset, queue.lag
                key, end = (group, topic, queue_id), queue.end if lag else resume
                window = state.tables.pop_order.get(key)
                popped = window.messages[-1].offset + 1 if window is not None and window.messages else 0
                ready_offset = min(end, max(resume, popped, pulled.get(key, 0)))
                yield _QueueBacklog(queue_id, lag, end - ready_offset, queue.first_unfinished, ready_offset)

    def _find_oldest_unfinished(self, backlog: _Backlog) -> Iterator[int]:
        """Fill in the log positions of a backlog's oldest messages."""
        group, topic = backlog.group, backlog.topic
        unfinished, ready = [], []
        for queue in self._queue_backlogs(group, topic):
            if queue is not None and queue.messages:
                unfinished.append(self._ages.position(topic, queue.queue_id, queue.first_unfinished))
            if queue is not None and queue.ready:
                ready.append(self._ages.position(topic, queue.queue_id, queue.ready_offset))
            yield 1
            if not self._broker.raft.is_ready_leader:
                return
        backlog.oldest, backlog.oldest_ready = self._ages.oldest_of(unfinished), self._ages.oldest_of(ready)

    async def read_cold_store_times(self) -> None:
        """Read the store times that are not in the page cache, for a limited time. The others stay unknown."""
        await self._ages.read_cold(COLD_READS_S)

    # ------------------------------------------------------------------------------------------------------- reporting

    def families(self, labels: Labels) -> Iterator[Metric]:
        """Yield the metric families, with `labels` on each series."""
        yield from self._traffic_families(labels)
        yield from self._client_families(labels)
        text = "Messages that retention deleted before the consumer group had finished them, since startup."
        rows = _bounded(self._expired, _OVERFLOW_CONSUMER)
        yield gauges("quorate_consumer_expired_messages", text, labels, _CONSUMER, rows)
        text = "Age of the oldest retained message, in milliseconds."
        for name in _with_and_without_unit("rocketmq_storage_message_reserve_time"):
            yield gauge(name, text, labels, self._ages.age_ms(self._oldest_message))
        halves = self._state.transactions.count_open(self._state.queues.max_offset(HALF_TOPIC, 0))
        yield gauge("rocketmq_half_messages", "Open transactions.", labels, halves)
        for name, outcome, decision in (
            ("rocketmq_commit_messages", "committed", Decision.COMMIT),
            ("rocketmq_rollback_messages", "rolled back", Decision.ROLL_BACK),
            ("quorate_abandoned_transactions", "abandoned after the last check-back", Decision.GIVE_UP),
        ):
            count = self._broker.transactions.resolver.resolved[decision]
            yield counter(name, f"Transactions {outcome}, as leader since startup.", labels, count)
        if self._broker.raft.is_ready_leader:
            yield from self._delay_families(labels)
            yield gauge("quorate_open_transactions", "Open transactions, as leader.", labels, halves)
            age_ms = self._ages.age_ms(self._oldest_half) if halves else 0
            text = "Age of the oldest open transaction's half message, or 0 if there is none."
            yield gauge("quorate_oldest_transaction_seconds", text, labels, age_ms and age_ms / 1000)
            yield from self._backlog_families(labels)
            if (sizes := self._broker.topic_retention.sizes) is not None:
                rows = _bounded(Counter({(topic,): nbytes for topic, nbytes in sizes.items()}), (OVERFLOW,))
                text = "Estimated bytes of the messages that a topic keeps, as leader."
                yield gauges("quorate_topic_size_bytes", text, labels, ["topic"], rows)

    def _traffic_families(self, labels: Labels) -> Iterator[Metric]:
        stats = self._broker.stats
        names: tuple[str, ...] = ("topic", "message_type", "is_system")
        named, other = stats.stored_series()
        rows = [
            *((self._topic_labels(key), totals) for key, totals in named.items()),
            ((OVERFLOW, OVERFLOW, "false"), other),
        ]
        yield counters("rocketmq_messages_in", "Messages accepted as leader since startup.", labels, names, _of(rows))
        text = "Bytes accepted as leader since startup."
        yield counters("rocketmq_throughput_in", text, labels, names, _of(rows, in_bytes=True))
        rows = self._consumer_rows(*stats.delivered_series())
        yield counters("rocketmq_messages_out", "Messages delivered to consumers.", labels, _CONSUMER, _of(rows))
        text = "Bytes delivered to consumers."
        yield counters("rocketmq_throughput_out", text, labels, _CONSUMER, _of(rows, in_bytes=True))
        rows = self._consumer_rows(*stats.dead_letter_series())
        text = "Messages moved to a dead-letter topic, as leader since startup."
        yield counters("rocketmq_send_to_dlq_messages", text, labels, _CONSUMER, _of(rows))

    def _topic_labels(self, topic: str) -> tuple[str, ...]:
        # RocketMQ does not count retries and dead letters as incoming messages, so a filter must be able to omit them.
        is_system = is_system_topic(topic) or topic.startswith((RETRY_TOPIC_PREFIX, DLQ_TOPIC_PREFIX))
        return topic, topic_type(self._state.topics.attributes_of(topic)).lower(), _text(is_system)

    @staticmethod
    def _consumer_rows(named: dict[str, Totals], other: Totals) -> list[tuple[tuple[str, ...], Totals]]:
        """Return the label values and totals of each series, given the totals by the key `topic@group`."""
        rows = [(_consumer_labels(*key.split("@", 1)), totals) for key, totals in named.items()]
        return [*rows, (_OVERFLOW_CONSUMER, other)]

    def _client_families(self, labels: Labels) -> Iterator[Metric]:
        rows = _bounded(self._producers, (OVERFLOW,) * len(_CLIENT))
        yield gauges("rocketmq_producer_connections", "Connected producers.", labels, _CLIENT, rows)
        names = ("consumer_group", "consume_mode", "is_system", *_CLIENT)
        rows = _bounded(self._consumers, (OVERFLOW, OVERFLOW, "false", *(OVERFLOW,) * len(_CLIENT)))
        yield gauges("rocketmq_consumer_connections", "Connected consumers.", labels, names, rows)

    def _backlog_families(self, labels: Labels) -> Iterator[Metric]:
        rows = [(_consumer_labels(backlog.topic, backlog.group), backlog) for backlog in self._backlogs]
        counted = rows if self._other_backlog is None else [*rows, (_OVERFLOW_CONSUMER, self._other_backlog)]
        text = "Retained messages of a topic that a consumer group has yet to finish."
        yield gauges("rocketmq_consumer_lag_messages", text, labels, _CONSUMER, [(k, b.messages) for k, b in counted])
        text = "Messages of the lag that have not been delivered yet."
        yield gauges("rocketmq_consumer_ready_messages", text, labels, _CONSUMER, [(k, b.ready) for k, b in counted])
        text = "Messages of the lag that were delivered, but are not acknowledged yet."
        in_flight = [(key, backlog.messages - backlog.ready) for key, backlog in counted]
        yield gauges("rocketmq_consumer_inflight_messages", text, labels, _CONSUMER, in_flight)
        for base, which, ages in (
            ("lag", "unfinished", [(key, self._ages.age_ms(b.oldest) if b.messages else 0) for key, b in rows]),
            (
                "queueing",
                "undelivered",
                [(key, self._ages.age_ms(b.oldest_ready) if b.ready else 0) for key, b in rows],
            ),
        ):
            text = f"Age of the consumer group's oldest {which} message in milliseconds, or 0 if there is none."
            for name in _with_and_without_unit(f"rocketmq_consumer_{base}_latency"):
                yield gauges(name, text, labels, _CONSUMER, [(key, age) for key, age in ages if age is not None])

    def _delay_families(self, labels: Labels) -> list[Metric]:
        """Return the metrics of timer messages and of messages with a delay level, which includes retries."""
        state = self._state
        waiting = self._broker.timers.waiting
        figures: list[tuple[int, int] | None] = [self._broker.timers.overdue()]
        for level in range(1, MAX_LEVEL + 1):
            low, high = state.queues.offsets_of(SCHEDULE_TOPIC, level - 1)
            offsets = range(max(low, state.delay.get(level) or 0), high)
            waiting += len(offsets)
            figures.append(self._overdue_in_level(level, offsets))
        known = [figure for figure in figures if figure is not None]
        due = sum(count for count, _late_ms in known) if len(known) == len(figures) else None
        late_ms = None if due is None else max(late_ms for _count, late_ms in known)
        text = "Milliseconds for which the oldest undelivered delayed message has been due, or 0 if none is due."
        return [
            gauge("rocketmq_timing_messages", "Undelivered delayed messages, including retries.", labels, waiting),
            gauge("rocketmq_timer_dequeue_lag", "Delayed messages that are due but not delivered yet.", labels, due),
            *(gauge(name, text, labels, late_ms) for name in _with_and_without_unit("rocketmq_timer_dequeue_latency")),
        ]

    def _overdue_in_level(self, level: int, offsets: range) -> tuple[int, int] | None:
        """Return how many messages at `offsets` in a delay level's queue are due, and for how many ms the first is.

        Returns None if the queue cannot be read.
        """
        queues, now_ms = self._state.queues, self._broker.env.clock.wall_ms()
        queue = queues.get(SCHEDULE_TOPIC, level - 1)
        if queue is None or not offsets:
            return 0, 0
        try:
            late_ms = now_ms - queues.files.unit(queue, offsets[0])[2]
            if late_ms < 0:
                return 0, 0
            return bisect_right(offsets, now_ms, key=lambda offset: queues.files.unit(queue, offset)[2]), late_ms
        except OSError:
            return None


def _with_and_without_unit(name: str) -> tuple[str, str]:
    """Return both names of a gauge in milliseconds: RocketMQ's exporter appends the unit, but its manual does not."""
    return f"{name}_milliseconds", name


def _of(rows: list[tuple[tuple[str, ...], Totals]], *, in_bytes: bool = False) -> list[Row]:
    """Return the series that count the messages of `rows`, or their bytes."""
    return [(values, totals.nbytes if in_bytes else totals.messages) for values, totals in rows]


def _bounded(counts: Counter[tuple[str, ...]], other: tuple[str, ...]) -> list[Row]:
    """Return a series for each of the largest counts, and one with the label values `other` for the rest."""
    named = counts.most_common(SERIES_MAX)
    return [*named, (other, counts.total() - sum(count for _values, count in named))]


def _consumer_labels(topic: str, group: str) -> tuple[str, ...]:
    return topic, group, _text(topic.startswith(RETRY_TOPIC_PREFIX)), _text(is_system_topic(topic) or _is_system(group))


def _client_labels(member: Member) -> tuple[str, ...]:
    language = member.language.lower() if member.language in LANGUAGE_CODES else "other"
    if member.is_grpc:
        return language, "unknown", "grpc"
    return language, version_name(member.version).lower(), "remoting"


def _is_system(group: str) -> bool:
    return group.upper().startswith("CID_RMQ_SYS_")


def _text(value: bool) -> str:
    return "true" if value else "false"
