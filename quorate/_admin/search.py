"""Finds messages in all Raft groups for the CLI and the console: by key or id, by topic, and those that are pending."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from heapq import merge
from itertools import chain, islice
from typing import Final

import trio
from attrs import evolve, frozen

from quorate import _limits as limits
from quorate._admin.lookup import FOREVER_MS
from quorate._admin.requests import ClusterReader, map_concurrently
from quorate._admin.stored_bodies import head_of
from quorate.errors import AccessDenied
from quorate.remoting.bodies import PendingMessage, PendingPage, decode_body
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX, SCHEDULE_TOPIC, RequestCode, ResponseCode
from quorate.remoting.message import (
    PROPERTY_ERROR_TEXT,
    PROPERTY_ERROR_TYPE,
    PROPERTY_REAL_TOPIC,
    PROPERTY_RETRY_TOPIC,
    MessageExt,
    parse_offset_msg_id,
)
from quorate.remoting.message_codec import decode_stored, decode_stored_many
from quorate.remoting.pop_info import normal_topic

PAGE_MESSAGES: Final = 100
FILTER_WITHIN_S: Final = 3.0
COPY_PAGES_MAX: Final = 10
"""The retries and dead letters with a key are searched in at most this many requests per Raft group."""
MATCHES_MAX: Final = 64
"""A broker returns at most this many messages for one topic and key, namely the newest."""
DEFERRED_TOPICS: Final = {
    SCHEDULE_TOPIC: "delayed",
    "rmq_sys_wheel_timer": "delayed",
    "RMQ_SYS_TRANS_HALF_TOPIC": "transaction",
}
"""The system topics that hold messages before their delivery, each with the reason."""


_ACCEPTED: Final = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
_LAST_ORDER: Final = 2**63 - 1

Cursors = Mapping[str, int | None]
"""For each Raft group that may have more messages, the log position at which to continue, or None to begin."""
PendingPlace = tuple[int, str, int]
"""The sort key of a pending message: its due time, its Raft group, and its `order` there."""


@frozen
class MessageQuery:
    """The messages to find. At least one of `topic` and `key` is not empty."""

    topic: str = ""
    key: str = ""
    """A key or a producer's message id."""
    begin_ms: int | None = None
    end_ms: int | None = None
    with_related: bool = False
    """Whether a search in all topics includes retries and trace records."""

    @property
    def is_forward(self) -> bool:
        """Whether the oldest messages come first. They do when a topic is read from a given time."""
        return not self.key and self.begin_ms is not None


@frozen
class MessagePage:
    """One page of stored messages. Their bodies may be compressed."""

    messages: Sequence[MessageExt]
    cursors: Cursors
    """Selects the next page. It is empty if this page is the last."""


@frozen
class MessageFilter:
    """Conditions that no broker has an index for. A message must meet all of them."""

    tags: Sequence[str] = ()
    """The message has one of these, if there are any."""
    properties: Sequence[tuple[str, str | None]] = ()
    """Names with their exact values. None stands for any value."""
    texts: Sequence[str] = ()
    """Parts of the body, in any case."""

    def matches(self, message: MessageExt) -> bool:
        found = message.properties
        if self.tags and message.tags not in self.tags:
            return False
        if not all(name in found and value in (None, found[name]) for name, value in self.properties):
            return False
        if not self.texts:
            return True
        body = head_of(message, limits.FILTERED_BODY_BYTES).data.decode(errors="replace").casefold()
        return all(text.casefold() in body for text in self.texts)


@frozen
class Searched:
    """How far a filter has read: the number of messages, and the store time of the last one."""

    messages: int
    until_ms: int | None


@frozen
class PendingListing:
    """One page of the delayed messages or open transactions of all Raft groups."""

    messages: Sequence[tuple[str, PendingMessage]]
    """Each message with the name of its Raft group."""
    total: int | None
    """The number of messages on all pages, or None if a Raft group did not report its own."""
    after: PendingPlace | None
    """Selects the next page. None if this page is the last."""


class MessageSearch(ClusterReader):
    """Reads stored messages. Their bodies may be compressed."""

    async def raft_groups(self) -> dict[str, str]:
        """Return the address to which each Raft group's requests are sent."""
        return await self._leaders()

    async def newest(self, query: MessageQuery, topics: Sequence[str], limit: int) -> tuple[list[MessageExt], bool]:
        """Return the newest `limit` messages of `topics` with the query's key or id, and whether there may be more.

        The oldest comes first. The query's times do not apply to an offset id, which names its message by itself.
        """
        found: list[MessageExt] = []
        wanted, searched, cursors = frozenset(topics), [*topics, *DEFERRED_TOPICS], None
        while cursors != {} and len(found) <= limit:
            page = await self.page(query, PAGE_MESSAGES, cursors, searched)
            found = without_delivered([*found, *(each for each in page.messages if destination_of(each) in wanted)])
            cursors = page.cursors
        if len(found) <= limit:
            found = await self.with_last_copies(query, found, wanted)
        found = found or await self.with_offset_id(query.key)
        shown = [await self.as_delivered(each) for each in reversed(found[:limit])]
        return shown, len(found) > limit or bool(self.outdated)

    async def with_last_copies(
        self, query: MessageQuery, found: Sequence[MessageExt], topics: Collection[str] | None
    ) -> list[MessageExt]:
        """Add to `found` the newest retry or dead letter of each message that has left its topic, newest first.

        A work queue drops a message as soon as it has such a copy. `topics` limits the result to their messages.
        """
        present = {each.message_id for each in found if each.topic not in DEFERRED_TOPICS}
        related, last = evolve(query, topic="", with_related=True), dict[tuple[str, str], MessageExt]()
        everywhere = MessageSearch(self, self.unavailable)  # an older broker lacks this request, and work queues too
        cursors: Cursors | None = None
        for _ in range(COPY_PAGES_MAX):
            page = await everywhere.page(related, PAGE_MESSAGES, cursors)
            for each in page.messages:
                group = group_of_copies(destination_of(each))
                if group and each.message_id not in present and (topics is None or origin_of(each) in topics):
                    last.setdefault((group, each.message_id), each)
            if not (cursors := page.cursors):
                break
        copied = {message_id for _, message_id in last}
        return sorted([*last.values(), *(one for one in found if one.message_id not in copied)], key=age_of)[::-1]

    async def page(
        self, query: MessageQuery, limit: int, cursors: Cursors | None = None, topics: Sequence[str] = ()
    ) -> MessagePage:
        """Return up to `limit` messages, newest first unless `query.is_forward`. Raises NoTopic.

        Brokers limit the time that they spend on a request, so a page may be short, or even empty, and not the last.
        Older brokers search only one topic at a time, and are asked about `topics` if these are given.
        """
        if cursors is None:
            cursors = dict.fromkeys((await self.route(query.topic)).members if query.topic else await self._leaders())

        async def ask(name: str) -> tuple[list[MessageExt], int | None]:
            return await self._page_of(name, query, limit, cursors[name], topics)

        pages = await self.ask_each(ask, cursors)
        ordered = merge(*(messages for messages, _ in pages.values()), key=age_of, reverse=not query.is_forward)
        shown = list(islice(ordered, limit))
        following: dict[str, int | None] = {}
        for name, (messages, cursor) in pages.items():
            taken = [each for each in shown if each.broker_name == name]
            if len(taken) < len(messages):
                following[name] = taken[-1].physical_offset if taken else cursors[name]
            elif cursor is not None:
                following[name] = cursor
        if following:
            following |= {name: cursor for name, cursor in cursors.items() if name not in pages}
        return MessagePage(shown, following)

    async def filtered(
        self, query: MessageQuery, wanted: MessageFilter, enough: int, cursors: Cursors | None
    ) -> tuple[MessagePage, Searched]:
        """Read pages until `enough` of their messages match or a limit is reached, and return all that match."""
        clock, count, until_ms = self._client.clock, 0, None
        deadline = clock.monotonic() + FILTER_WITHIN_S
        found: list[MessageExt] = []
        while True:
            page = await self.page(query, PAGE_MESSAGES, cursors)
            for message in page.messages:
                count, until_ms = count + 1, message.store_timestamp
                if wanted.matches(message):
                    found.append(message)
                await trio.lowlevel.checkpoint()  # a body may take milliseconds to decompress
            cursors = page.cursors
            is_spent = count >= limits.FILTERED_MESSAGES or clock.monotonic() >= deadline
            if not cursors or len(found) >= enough or is_spent or cursors.keys() <= (self.unavailable or {}).keys():
                return MessagePage(found, cursors), Searched(count, until_ms)

    async def _page_of(
        self, name: str, query: MessageQuery, limit: int, cursor: int | None, topics: Sequence[str]
    ) -> tuple[list[MessageExt], int | None]:
        """Return one Raft group's messages, and its cursor if it has more."""
        period = query.begin_ms or 0, FOREVER_MS if query.end_ms is None else query.end_ms
        fields = {"topic": query.topic, "key": query.key, "maxNum": limit, "cursor": cursor, **_period(*period)}
        fields |= {"forward": query.is_forward, "withRelated": query.with_related}
        response = await self._call_group(name, RequestCode.FIND_MESSAGES, fields, accept=_ACCEPTED)
        if response.code == ResponseCode.SUCCESS:
            messages = [stored_by(name, each) for each in decode_stored_many(response.body)]
            return messages, int(response.ext["cursor"]) if "cursor" in response.ext else None
        if not (query.key and (topics or query.topic)):
            self.outdated.add(name)
            return [], None

        async def ask(topic: str) -> list[MessageExt]:
            messages, is_full = await self._indexed(query.key, topic, name, period)
            if is_full and topic not in DEFERRED_TOPICS:
                self.outdated.add(name)
            return [each for each in messages if cursor is None or each.physical_offset < cursor]

        return sorted(chain(*await map_concurrently(ask, topics or [query.topic])), key=age_of, reverse=True), None

    async def with_key(self, key: str, topic: str) -> tuple[list[MessageExt], bool]:
        """Return the topic's messages with this key or producer's id, and whether a broker may have omitted some."""
        found = (await self.ask_each(partial(self._indexed, key, topic))).values()
        return [each for messages, _ in found for each in messages], any(is_full for _, is_full in found)

    async def _indexed(
        self, key: str, topic: str, name: str, period: tuple[int, int] = (0, FOREVER_MS)
    ) -> tuple[list[MessageExt], bool]:
        """Return one Raft group's part of `with_key`, using RocketMQ's request."""
        fields = {"topic": topic, "key": key, "maxNum": MATCHES_MAX, **_period(*period)}
        accept = (ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND)
        try:
            response = await self._call_group(name, RequestCode.QUERY_MESSAGE, fields, accept=accept)
        except AccessDenied:
            if topic not in DEFERRED_TOPICS:
                raise
            return [], True  # a right on a topic does not extend to the system topics that hold its messages
        found = [stored_by(name, each) for each in decode_stored_many(response.body)]
        # The index compares only hashes.
        exact = [each for each in found if each.topic == topic and key in (each.unique_key, *each.keys.split())]
        return exact, len(found) >= MATCHES_MAX

    async def with_offset_id(self, text: str) -> list[MessageExt]:
        """Return the message with this offset id, if any.

        The id names the node that stored the message, which may be gone. So every Raft group is asked for the position.
        """
        try:
            _host, _port, position = parse_offset_msg_id(text)
        except ValueError:
            return []
        found = await self.ask_each(partial(self._view, position))
        return [each for each in found.values() if each is not None and each.offset_message_id == text.upper()]

    async def at_position(self, name: str, position: int) -> MessageExt | None:
        """Return the message at a log position of the Raft group `name`, unless it is gone."""
        return (await self.ask_each(partial(self._view, position), [name])).get(name)

    async def _view(self, position: int, name: str) -> MessageExt | None:
        accept = (ResponseCode.SUCCESS, ResponseCode.SYSTEM_ERROR)
        response = await self._call_group(name, RequestCode.VIEW_MESSAGE_BY_ID, {"offset": position}, accept=accept)
        return stored_by(name, decode_stored(response.body)) if response.code == ResponseCode.SUCCESS else None

    async def as_delivered(self, message: MessageExt) -> MessageExt:
        """Return the copy in its topic of a deferred message that has been delivered, or else the message itself."""
        if message.topic not in DEFERRED_TOPICS or not message.unique_key:
            return message
        copies, _ = await self.with_key(message.unique_key, destination_of(message))
        return max(copies, key=age_of, default=message)

    async def pending(self, *, transactions: bool, limit: int, after: PendingPlace | None = None) -> PendingListing:
        """Return the delayed messages by due time, or the open transactions by Raft group and then oldest first."""
        due_ms, last_name, order = after or (0, "", -1)

        async def ask(name: str) -> PendingPage | None:
            after_order = order if name == last_name else _LAST_ORDER if name < last_name else -1
            fields = {"transactions": transactions, "maxNum": limit, "afterDueMs": due_ms, "afterOrder": after_order}
            response = await self._call_group(name, RequestCode.LIST_PENDING_MESSAGES, fields, accept=_ACCEPTED)
            return decode_body(response.body, PendingPage) if response.code == ResponseCode.SUCCESS else None

        responses = await self.ask_each(ask)
        pages = {name: page for name, page in responses.items() if page is not None}
        self.outdated |= responses.keys() - pages.keys()
        rows = sorted(chain(*([(name, each) for each in page.messages] for name, page in pages.items())), key=_place)
        has_more = len(rows) > limit or any(page.has_more for page in pages.values())
        total = None if self.outdated or self.unavailable else sum(page.total for page in pages.values())
        return PendingListing(rows[:limit], total, _place(rows[:limit][-1]) if has_more and rows else None)


def without_delivered(messages: Sequence[MessageExt]) -> list[MessageExt]:
    """Omit the delayed and half messages that have a newer copy among `messages`, which must be newest first."""
    seen: set[tuple[str, str]] = set()
    kept = []
    for message in messages:
        identity = destination_of(message), message.message_id
        if message.topic not in DEFERRED_TOPICS or identity not in seen:
            kept.append(message)
        seen.add(identity)
    return kept


def newest_of_each(messages: Iterable[MessageExt]) -> list[MessageExt]:
    """Return the newest copy of each message, newest first."""
    return sorted({each.message_id: each for each in sorted(messages, key=age_of)}.values(), key=age_of, reverse=True)


def _place(row: tuple[str, PendingMessage]) -> PendingPlace:
    return row[1].due_ms, row[0], row[1].order


def _period(begin_ms: int, end_ms: int) -> dict[str, int]:
    return {"beginTimestamp": begin_ms, "endTimestamp": end_ms}


def stored_by(broker_name: str, message: MessageExt) -> MessageExt:
    """Record in a message which Raft group stores it, and return the message."""
    message.broker_name = broker_name
    return message


def age_of(message: MessageExt) -> tuple[int, int]:
    """Return a sort key that puts the oldest message first."""
    return message.store_timestamp, message.physical_offset


def destination_of(message: MessageExt) -> str:
    """Return the topic that a message is in, or is on its way to."""
    if message.topic in DEFERRED_TOPICS:
        return message.properties.get(PROPERTY_REAL_TOPIC, message.topic)
    return message.topic


def group_of_copies(topic: str) -> str | None:
    """Return the consumer group whose retries or dead letters a topic holds, or None for any other topic."""
    prefix = next(filter(topic.startswith, (DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX)), None)
    return prefix and topic.removeprefix(prefix).partition("+")[0]


def error_of(message: MessageExt) -> str | None:
    """Return the type and text of the exception that made a message a dead letter, if its consumer reported one."""
    parts = (message.properties.get(name) for name in (PROPERTY_ERROR_TYPE, PROPERTY_ERROR_TEXT))
    return (": ".join(filter(None, parts)) or None) if message.topic.startswith(DLQ_TOPIC_PREFIX) else None


def origin_of(message: MessageExt) -> str:
    """Return the topic to which a producer sent a message, which may be delayed, a retry or a dead letter."""
    group = group_of_copies(topic := destination_of(message))
    return normal_topic(group, message.properties.get(PROPERTY_RETRY_TOPIC, topic)) if group else topic
