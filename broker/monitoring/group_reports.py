"""Builds the reports on consumer groups: lag and its age, rates, members and their subscriptions."""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from functools import lru_cache
from heapq import nlargest
from itertools import chain, repeat
from typing import TYPE_CHECKING, Final

import msgspec

from broker.consume.clients import ConsumerGroup, Member
from broker.consume.lag import NAMES_PER_STEP, QueueLag, add_consumed_topics, add_inherited, queue_lags, topic_lag
from broker.consume.subscriptions import ALL, Subscription, split_tags
from broker.monitoring.ages import MessageAges
from broker.monitoring.unfinished import find_unfinished_messages
from broker.retention.usage import RetentionUsage
from broker.state.holds import QUEUES_PER_STEP
from broker.stats import TOPIC_PUT_NUMS
from broker.steps import by_weight
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, PERM_READ, RETRY_TOPIC_PREFIX, TAG
from quorate.remoting.group_reports import (
    DELAYED_KEYS_MAX,
    GroupReport,
    LagQuery,
    MemberReport,
    QueueReport,
    TopicReport,
)

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from quorate.remoting.paging import Page

_MEMBER: Final = "m:"
_TOPIC: Final = "t:"
"""The details of a group are paged by its members' ids and then by its topics, each with one of these prefixes."""


class GroupReporter:
    """Builds one page. Exhaust `add_lags` or `add_details`, optionally call `ages.read_cold`, and then `finish`.

    The generators pause often, so that other tasks can run. Groups and topics may change meanwhile. They raise
    ListingTooLarge at the frame limit.
    """

    def __init__(self, broker: BrokerContext, page: Page) -> None:
        self.page = page
        self._broker = broker
        self._state = broker.state
        self._history = broker.offset_history
        self._monotonic = broker.env.clock.monotonic
        self._reports: list[GroupReport] = []
        self._first_joined: dict[str, float] = {}
        self._inherited: dict[str, int] = {}
        self.ages = MessageAges(broker)
        self._usage = RetentionUsage(broker.state, broker.topic_retention.sizes)
        self._oldest: list[tuple[TopicReport | QueueReport, int | None]] = []
        """The log position of the oldest unfinished message of each report whose age `finish` fills in."""

    def add_lags(self, query: LagQuery) -> Iterator[None]:
        """Add a report without members and queues for each group that `query` selects."""
        page = self.page
        groups = self._state.groups.names.after(page.after) if query.groups is None else sorted(set(query.groups))
        only = None if query.topics is None else frozenset(query.topics)
        for group in page.take(groups):
            yield
            if self._state.groups.get(group) is None and group not in query.assumed:
                continue
            report = yield from self._group_report(group)
            topics = yield from self._topics_of(group, query.assumed.get(group, ()))
            for part in self._add_topics(report, [topic for topic in topics if only is None or topic in only]):
                yield from add_inherited(self._state, part.topic, self._inherited)
                queue_ids = self._state.queues.queues_of(part.topic)
                if query.with_ages:
                    yield from self._examine_queues(group, part, with_queues=False)
                elif not report.is_broadcast:
                    part.lag = yield from topic_lag(self._state, group, part.topic, queue_ids, self._inherited)
                page.count(0, rows=len(queue_ids) // QUEUES_PER_STEP)
                yield from repeat(None, 1 + len(queue_ids) // QUEUES_PER_STEP)
            if only is None or report.topics:
                page.count(len(msgspec.json.encode(report)))
                self._reports.append(report)

    def add_details(
        self, group: str, assumed: Collection[str], messages: int, may_read: Callable[[str], bool]
    ) -> Iterator[None]:
        """Add the full report of one group, which counts as a consumer of the `assumed` topics too.

        Each topic lists up to `messages` in-flight messages, and as many waiting ones. A topic for which `may_read`
        is false gets only its figures, and nothing about single messages.
        """
        page, report = self.page, (yield from self._group_report(group))
        self._reports.append(report)
        connected = self._broker.clients.consumer_group(group)
        members = {} if connected is None else connected.oldest_members()
        for key in page.take(_MEMBER + client_id for client_id in sorted(members)):
            assert connected is not None
            member = _member_report(connected, members[key.removeprefix(_MEMBER)], self._monotonic())
            page.count(len(msgspec.json.encode(member)))
            report.members.append(member)
            yield from _steps_for(connected, member.client_id)
            yield from repeat(None, 1 + len(member.subscriptions) // QUEUES_PER_STEP)
        topics = yield from self._topics_of(group, assumed)
        on_page = (key.removeprefix(_TOPIC) for key in page.take(_TOPIC + topic for topic in topics))
        for part in self._add_topics(report, on_page):
            part.is_pop = (
                any(each.is_pop for each in self._history.of_topic(group, part.topic).values())
                or self._state.tables.request_modes.get(part.topic, group) is not None
                or (connected is not None and connected.consume_type == "CONSUME_POP")
            )
            lagging = yield from self._examine_queues(group, part, with_queues=True)
            part.in_flight = self._state.tables.pop.count_in(group, part.topic)
            yield
            if may_read(part.topic):
                yield from self._add_messages(group, part, lagging, messages)
            page.count(len(msgspec.json.encode(part)), rows=len(part.queues))
            yield

    def _add_messages(self, group: str, part: TopicReport, lagging: list[QueueLag], count: int) -> Iterator[None]:
        state = self._state
        part.unfinished = yield from find_unfinished_messages(state, self.ages, group, part.topic, lagging, count)
        windows = ((each.queue_id, state.tables.windows.get((group, part.topic, each.queue_id))) for each in lagging)
        delayed = ((queue_id, key) for queue_id, window in windows if window for key in window.delayed)
        part.delayed = nlargest(DELAYED_KEYS_MAX, delayed, key=lambda pair: pair[1].attempts)

    def finish(self) -> list[GroupReport]:
        """Fill in the ages, and return the reports."""
        for report, position in self._oldest:
            report.age_ms = self.ages.age_ms(position)
            if isinstance(report, TopicReport) and report.retention_used is not None and not report.is_held:
                report.retention_used = max(report.retention_used, self._usage.of_age(report.topic, report.age_ms or 0))
        return self._reports

    def _group_report(self, group: str) -> Generator[None, None, GroupReport]:
        config, connected = self._state.groups.get(group), self._broker.clients.consumer_group(group)
        queues, dlq = self._state.queues, DLQ_TOPIC_PREFIX + group
        spans = [queues.offsets_of(dlq, queue_id) for queue_id in queues.queues_of(dlq)]
        report = GroupReport(
            group=group,
            is_enabled=config is None or config.consume_enable,
            rate_limit=self._broker.rates.of(group),
            dead_letters=sum(high - low for low, high in spans),
            keeps_progress=self._state.holds.keeps_progress(group),
            expired_dead_letters=self._broker.expired.of(group, dlq),
            expired_since_ms=self._broker.expired.since_ms,
        )
        if connected is not None:
            client_ids = connected.client_ids()
            report.member_count = len(client_ids)
            report.is_broadcast = connected.message_model == "BROADCASTING"
            first: dict[str, str] = {}
            for client_id in client_ids:
                own = _filters_of(connected, client_id)
                yield from _steps_for(connected, client_id)
                if own and own != (first := first or own):
                    report.is_mismatched = True
                    break
        return report

    def _topics_of(self, group: str, assumed: Iterable[str]) -> Generator[None, None, list[str]]:
        """Return the group's existing topics, including those to which only some of its members subscribe."""
        connected = self._broker.clients.consumer_group(group)
        reported = [] if connected is None else [connected.reported.get(each, ()) for each in connected.client_ids()]
        topics: set[str] = set()
        yield from add_consumed_topics(self._state, self._broker.clients, group, topics)
        more = chain(assumed, chain.from_iterable(map(list, reported)))
        for name, pause in by_weight(more, lambda _name: 1, NAMES_PER_STEP):
            yield from pause
            if self._state.topics.get(name) is not None:
                topics.add(name)
        return sorted(topics)

    def _window_s(self, group: str) -> float | None:
        """Return the seconds that the group's consumption rates cover, or None if the rates are unknown."""
        connected = self._broker.clients.consumer_group(group)
        if connected is None:
            return self._history.window_s(self._monotonic())
        if connected.message_model == "BROADCASTING":
            return None
        if group not in self._first_joined:  # each topic asks again
            self._first_joined[group] = min(member.joined for member in connected.members.values())
        return self._history.window_s(self._monotonic(), self._first_joined[group])

    def _add_topics(self, report: GroupReport, topics: Iterable[str]) -> Iterator[TopicReport]:
        """Add each topic with its rates to `report`, and yield it so that the caller can fill in the lag."""
        now, window_s, stats = self._monotonic(), self._window_s(report.group), self._broker.stats
        has_rates = self._history.window_s(now) is not None
        for topic in topics:
            histories = self._history.of_topic(report.group, topic)
            advanced = sum(each.advanced(max(now, each.changed_at)) for each in histories.values()) if histories else 0
            part = TopicReport(
                topic=topic,
                lag=None if report.is_broadcast else 0,
                produced_rate=stats.minute_rate(TOPIC_PUT_NUMS, topic) if has_rates else None,
                consumed_rate=None if window_s is None else advanced / window_s,
                is_held=topic in self._state.holds,
                expired=None if report.is_broadcast else self._broker.expired.of(report.group, topic),
            )
            report.topics.append(part)
            yield part

    def _examine_queues(
        self, group: str, report: TopicReport, *, with_queues: bool
    ) -> Generator[None, None, list[QueueLag]]:
        """Fill in a topic's lag, find its oldest unfinished message, and return the queues that lag.

        `with_queues` also reports each queue.
        """
        yield from add_inherited(self._state, report.topic, self._inherited)
        topic, window_s = report.topic, self._window_s(group) if with_queues else None
        positions: list[int | None] = []
        lagging = []
        for queue in queue_lags(self._state, self._broker.clients, group, topic, self._inherited):
            if queue is None:
                yield
                continue
            report.lag = None if report.lag is None or queue.lag is None else report.lag + queue.lag
            positions.append(self.ages.position(topic, queue.queue_id, queue.first_unfinished) if queue.lag else None)
            if queue.lag:
                lagging.append(queue)
            if with_queues:
                report.queues.append(row := self._queue_report(group, topic, queue, window_s))
                row.age_ms = self.ages.age_ms(position := self.ages.oldest_of(positions[-1:]))
                if row.age_ms is None and position is not None:  # the rest need not wait for the one step of `finish`
                    self._oldest.append((row, position))
            yield
        config = self._state.topics.get(topic)
        report.is_stranded = config is not None and any(each.queue_id >= config.read_queue_nums for each in lagging)
        self._oldest.append((report, oldest := self.ages.oldest_of(positions)))
        if oldest is not None:
            report.retention_used = 0.0 if report.is_held else (yield from self._size_used(topic, oldest))
        return lagging

    def _size_used(self, topic: str, position: int) -> Generator[None, None, float]:
        used = 0.0
        for share in self._usage.of_topic_size(topic, position):
            used += share
            yield
        return max(used, self._usage.of_log_size(topic, position))

    def _queue_report(self, group: str, topic: str, queue: QueueLag, window_s: float | None) -> QueueReport:
        """Return the report of one queue, without its age."""
        state, now = self._state, self._monotonic()
        config, history = state.topics.get(topic), self._history.of_topic(group, topic).get(queue.queue_id)
        changed_at = self._history.since if history is None else history.changed_at
        is_open = config is not None and queue.queue_id < config.read_queue_nums and config.perm & PERM_READ
        return QueueReport(
            queue_id=queue.queue_id,
            offset=None if state.offsets.query(group, topic, queue.queue_id) is None else queue.first_unfinished,
            end=queue.end,
            lag=queue.lag,
            idle_ms=None if changed_at is None else int(1000 * (now - changed_at)),
            consumed_rate=window_s and (0 if history is None else history.advanced(now)) / window_s,
            is_readable=bool(is_open and self._broker.settings.broker_permission & PERM_READ),
        )


def _member_report(group: ConsumerGroup, member: Member, now: float) -> MemberReport:
    return MemberReport(
        client_id=member.client_id,
        address=member.conn.peer_text,
        language=member.language,
        version=member.version,
        is_grpc=member.is_grpc,
        connected_ms=int(1000 * (now - member.joined)),
        subscriptions=_filters_of(group, member.client_id),
    )


def _steps_for(group: ConsumerGroup, client_id: str) -> Iterator[None]:
    """Return as many steps as `_filters_of` costs."""
    return repeat(None, sum(1 + len(each.expression) // 16 for each in group.reported.get(client_id, {}).values()) // 8)


def _filters_of(group: ConsumerGroup, client_id: str) -> dict[str, str]:
    """Return one member's filter expression for each topic except retry topics, which clients add by themselves."""
    own: Mapping[str, Subscription] = group.reported.get(client_id, {})
    return {
        topic: _text_of(each.expression, each.expression_type)
        for topic, each in own.items()
        if not topic.startswith(RETRY_TOPIC_PREFIX)
    }


@lru_cache(maxsize=32)  # the members of a group usually have the same expressions, which may be long
def _text_of(expression: str, expression_type: str) -> str:
    """Return a subscription's filter expression. Tag lists that accept the same messages give the same text."""
    tags = split_tags(expression) if expression_type == TAG else []
    return expression if not tags else ALL if ALL in tags else " || ".join(sorted(set(tags)))
