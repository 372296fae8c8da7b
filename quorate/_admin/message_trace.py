"""Reconstructs the history of one message: where it was stored, and what each consumer group did with it.

Brokers store a copy of a message for each delay, retry and dead letter, and all copies keep the producer's message id.
RocketMQ clients that have tracing enabled also send records to a trace topic, with that id as a key. So one search by
key finds the whole history.

Any user may send such a record about any message, and a stored record does not name its user. The events in records are
therefore marked as unverified, and never count towards a message's state in a consumer group.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, Literal

from attrs import evolve, frozen

from quorate._admin.dead_letters import CLOCKS_DIFFER_MS
from quorate._admin.search import (
    DEFERRED_TOPICS,
    PAGE_MESSAGES,
    Cursors,
    MessageQuery,
    MessageSearch,
    age_of,
    destination_of,
)
from quorate._admin.stored_bodies import head_of
from quorate.remoting.codes import CHECK_MAX_TIME_TOPIC, DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX, TRACE_TOPIC
from quorate.remoting.message import PROPERTY_PGROUP, PROPERTY_RESENT, PROPERTY_RETRY_TOPIC, MessageExt

PAGES_MAX: Final = 2
"""A history is read in at most this many requests per Raft group. It is incomplete if they do not suffice."""
TRACE_BYTES_MAX: Final = 1024 * 1024
"""Only this much of a trace message is parsed. Clients send at most 128 KB in one."""
TRACE_LINE_CHARACTERS_MAX: Final = 64 * 1024
TRACE_LINES_MAX: Final = 300

Kind = Literal[
    "sent",
    "delayed",
    "half_stored",
    "given_up",
    "stored",
    "retry_scheduled",
    "retry_stored",
    "dead_letter",
    "resent",
    "send_succeeded",
    "send_failed",
    "received",
    "consumed",
    "consume_failed",
    "committed",
    "rolled_back",
    "undecided",
]
TraceLine = tuple[MessageExt, list[str]]
"""A trace message, and the fields of one of its lines."""
_OUTCOMES: Final[dict[str, Kind]] = {"COMMIT_MESSAGE": "committed", "ROLLBACK_MESSAGE": "rolled_back"}


@frozen
class TraceEvent:
    """One step in the history of a message."""

    time_ms: int
    """The Unix time on the clock of `host`."""
    kind: Kind
    host: str
    group: str = ""
    """The producer group or consumer group, if a client reported it."""
    topic: str = ""
    """The topic that a stored copy is in, or is on its way to."""
    offset_message_id: str = ""
    """The id of a stored copy."""
    duration_ms: int | None = None
    reconsume_times: int = 0
    is_verified: bool = True
    """False if only a trace record says so. Then `host` is the address that the record came from."""


@frozen
class Trace:
    """The history of a message, oldest first."""

    events: Sequence[TraceEvent]
    copies: Sequence[MessageExt]
    is_complete: bool
    has_client_records: bool


class MessageTracer(MessageSearch):
    """Looks up one message and its history."""

    async def locate(self, message_id: str, topic: str = "") -> MessageExt | None:
        """Return the message with an offset id, or the newest with a producer's id, in `topic` or else in any topic.

        Without `topic`, a dead letter is returned only if its original is gone. Raises NoTopic.
        """
        found = await self.with_offset_id(message_id)
        if not found:
            page = await self.page(MessageQuery(topic, message_id), PAGE_MESSAGES)
            found = [each for each in page.messages if each.unique_key == message_id]
        return min(found, key=lambda each: each.topic.startswith(DLQ_TOPIC_PREFIX), default=None)

    async def trace(self, message: MessageExt) -> Trace:
        """Return the history of a message, as far as the user may read the topics that hold it."""
        found = {message.offset_message_id: message}
        # Copies keep the time at which the producer created the message, unless they are resent dead letters.
        created_ms = min(message.born_timestamp, message.store_timestamp)
        begin_ms = None if PROPERTY_RESENT in message.properties else max(0, created_ms - CLOCKS_DIFFER_MS)
        query = MessageQuery(key=message.unique_key, begin_ms=begin_ms, with_related=True)
        cursors: Cursors | None = None
        for _ in range(PAGES_MAX if message.unique_key else 0):
            page = await self.page(query, PAGE_MESSAGES, cursors)
            found |= {each.offset_message_id: each for each in page.messages}
            if not (cursors := page.cursors):
                break
        stored = sorted(found.values(), key=age_of)
        copies = [
            each
            for each in stored
            if each.message_id == message.message_id
            and (destination_of(each) != TRACE_TOPIC or each.offset_message_id == message.offset_message_id)
        ]
        lines = trace_lines([each for each in stored if each.topic == TRACE_TOPIC], message.message_id)
        reported = list(client_events(lines))
        sent = TraceEvent(copies[0].born_timestamp, "sent", copies[0].born_host)
        events = [sent, *sorted([*map(_event_of, copies), *reported], key=lambda event: event.time_ms)]
        is_complete = not (cursors or self.outdated or self.unavailable) and len(lines) < TRACE_LINES_MAX
        return Trace(events, copies, is_complete, bool(reported))


def original_of(message: MessageExt, trace: Trace) -> MessageExt | None:
    """Return the copy that consumers of the message's own topic receive. None if it is not delivered, or is gone."""
    if _is_in_own_topic(message):
        return message
    is_retry = destination_of(message).startswith((RETRY_TOPIC_PREFIX, DLQ_TOPIC_PREFIX))
    copies = [each for each in trace.copies if _is_in_own_topic(each)]
    wanted = message.properties.get(PROPERTY_RETRY_TOPIC) if is_retry else destination_of(message)
    return next((each for each in copies if each.topic == wanted), copies[0] if copies and is_retry else None)


def _is_in_own_topic(message: MessageExt) -> bool:
    return _event_of(message).kind == "stored"


def _event_of(copy: MessageExt) -> TraceEvent:
    """Describe why a broker stored a copy of a message."""
    topic, kind = destination_of(copy), _kind_of(copy)
    group = copy.properties.get(PROPERTY_PGROUP, "") if kind == "half_stored" else ""
    event = TraceEvent(copy.store_timestamp, kind, copy.store_host, group, topic, copy.offset_message_id)
    return evolve(event, reconsume_times=copy.reconsume_times)


def _kind_of(copy: MessageExt) -> Kind:
    is_retry = destination_of(copy).startswith(RETRY_TOPIC_PREFIX)
    if copy.topic == CHECK_MAX_TIME_TOPIC:
        return "given_up"
    if copy.topic.startswith(DLQ_TOPIC_PREFIX):
        return "dead_letter"
    if (reason := DEFERRED_TOPICS.get(copy.topic)) is not None:
        return "half_stored" if reason == "transaction" else "retry_scheduled" if is_retry else "delayed"
    if is_retry:
        return "resent" if PROPERTY_RESENT in copy.properties and not copy.reconsume_times else "retry_stored"
    return "stored"


def trace_lines(records: Sequence[MessageExt], message_id: str) -> list[TraceLine]:
    """Return the first `TRACE_LINES_MAX` lines about a message in the trace messages `records`.

    A trace message holds lines about many messages. Lines end with U+0002, and fields are separated by U+0001.
    """
    lines = (
        (record, fields)
        for record in records
        for line in head_of(record, TRACE_BYTES_MAX).data.decode(errors="replace").split("\x02")
        if message_id in line and len(line) <= TRACE_LINE_CHARACTERS_MAX
        for fields in [line.split("\x01", 14)]
        if message_id in (fields[2:3] if fields[0] == "SubAfter" else fields[5:6])
    )
    return list(islice(lines, TRACE_LINES_MAX))


def client_events(lines: Sequence[TraceLine]) -> Iterator[TraceEvent]:
    """Yield the events that RocketMQ clients have reported. Any user may send a line, so malformed ones are skipped."""
    received: dict[tuple[str, str], TraceEvent] = {}
    # The end of a delivery refers to its start, which may be in a later trace message.
    for record, fields in sorted(lines, key=lambda line: line[1][0] == "SubAfter"):
        with suppress(IndexError, ValueError):
            yield from _client_event(record, fields, received)


def _client_event(
    record: MessageExt, fields: Sequence[str], received: dict[tuple[str, str], TraceEvent]
) -> Iterator[TraceEvent]:
    """Yield the event of one trace line, if its type is known.

    `received` holds deliveries by their sender's IP address and request id, so that no other host can conclude one.
    """
    event, sender = partial(TraceEvent, host=record.born_host, is_verified=False), record.born_host.rpartition(":")[0]
    if fields[0] == "Pub":
        took_ms = _long(fields[10])
        kind: Kind = "send_succeeded" if "true" in fields[12:14] else "send_failed"
        yield event(_long(fields[1]) + took_ms, kind, group=fields[3], duration_ms=took_ms)
    elif fields[0] == "EndTransaction":
        yield event(_long(fields[1]), _OUTCOMES.get(fields[11], "undecided"), group=fields[3])
    elif fields[0] == "SubBefore":
        start = event(_long(fields[1]), "received", group=fields[3], reconsume_times=_long(fields[6]))
        received[sender, fields[4]] = start
        yield start
    elif fields[0] == "SubAfter":
        took_ms = _long(fields[3])
        start = received.get((sender, fields[1])) or event(record.born_timestamp - took_ms, "received")
        kind = "consumed" if fields[4] == "true" else "consume_failed"
        yield evolve(start, time_ms=start.time_ms + took_ms, kind=kind, host=record.born_host, duration_ms=took_ms)


def _long(text: str) -> int:
    """Parse a number of a trace line. Raises ValueError unless it fits 64 bits."""
    if (value := int(text)).bit_length() > 63:
        raise ValueError("out of range")
    return value
