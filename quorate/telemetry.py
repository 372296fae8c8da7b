"""OpenTelemetry instrumentation for the client: spans, metrics, and trace propagation from producer to consumer.

```python
import quorate
from quorate.telemetry import OpenTelemetryHooks

async with quorate.connect("127.0.0.1:9876", hooks=[OpenTelemetryHooks()]) as mq:
    ...
```

Needs the `opentelemetry` extra. Names follow version 1.45.0 of OpenTelemetry's semantic conventions for messaging. The
trace context travels in the message's properties (`traceparent` and so on), as with the instrumentation of RocketMQ's
Java clients.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import TYPE_CHECKING

from quorate.errors import RequestRefused
from quorate.hooks import Handling, Hooks, Sending
from quorate.remoting.codes import ResponseCode
from quorate.remoting.message import (
    PROPERTIES_LIMIT_BYTES,
    PROPERTY_DELAY,
    PROPERTY_SHARDING_KEY,
    Message,
    MessageExt,
    parse_offset_msg_id,
)

try:
    from opentelemetry import context, metrics, propagate, trace
    from opentelemetry.context import Context
    from opentelemetry.metrics import MeterProvider
    from opentelemetry.trace import Link, Span, SpanContext, SpanKind, Status, StatusCode, TracerProvider
    from opentelemetry.util.types import AttributeValue
except ImportError as error:
    raise ImportError("OpenTelemetry is missing: install 'quorate-mq[opentelemetry]'") from error

if TYPE_CHECKING:
    from quorate._consume.message import ReceivedMessage

SCHEMA_URL = "https://opentelemetry.io/schemas/1.45.0"

Attributes = dict[str, AttributeValue]

SECONDS = (0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10)
"""Histogram bucket boundaries, as recommended by the semantic conventions."""

ROOM_BYTES = 256
"""Bytes reserved for the properties that the client itself adds to a message.

The trace context is omitted if adding it would leave less than this below the size limit for properties.
"""


class OpenTelemetryHooks(Hooks):
    """Hooks that record OpenTelemetry spans and metrics. Pass an instance to `connect(hooks=[...])`.

    - Each send gets a span `send <topic>`. The span's trace context is added to the message, unless the message's
      `properties` already contain a trace context.
    - Each delivered message, or batch passed to a handler, gets a span `process <topic>`. This span links to the send
      span. If no other span is current, it is also a child of the send span.
    - Inside a handler, the `process` span is the current span. In a loop over messages, get it with `context_of`.
    - The standard metrics are `messaging.client.operation.duration`, `messaging.client.sent.messages`,
      `messaging.client.consumed.messages` and `messaging.process.duration`.
    - The metric `quorate.client.returned.messages` counts the messages sent back for redelivery.
    """

    def __init__(
        self, *, tracer_provider: TracerProvider | None = None, meter_provider: MeterProvider | None = None
    ) -> None:
        """Create the hooks. `tracer_provider` and `meter_provider` default to OpenTelemetry's global providers."""
        self._tracer = trace.get_tracer("quorate", tracer_provider=tracer_provider, schema_url=SCHEMA_URL)
        meter = metrics.get_meter("quorate", meter_provider=meter_provider, schema_url=SCHEMA_URL)
        self._send_seconds = meter.create_histogram(
            "messaging.client.operation.duration",
            unit="s",
            description="Duration of messaging operation initiated by a producer or consumer client.",
            explicit_bucket_boundaries_advisory=SECONDS,
        )
        self._process_seconds = meter.create_histogram(
            "messaging.process.duration",
            unit="s",
            description="Duration of processing operation.",
            explicit_bucket_boundaries_advisory=SECONDS,
        )
        self._sent = meter.create_counter(
            "messaging.client.sent.messages",
            unit="{message}",
            description="Number of messages producer attempted to send to the broker.",
        )
        self._consumed = meter.create_counter(
            "messaging.client.consumed.messages",
            unit="{message}",
            description="Number of messages that were delivered to the application.",
        )
        self._returned = meter.create_counter(
            "quorate.client.returned.messages",
            unit="{message}",
            description="Number of messages that were given back, to be delivered again or to become dead letters.",
        )

    @contextmanager
    def sending(self, sending: Sending) -> Iterator[None]:
        """Record a span and metrics for one send, including its retries."""
        messages = sending.messages
        measured: Attributes = {**_operation("send"), "messaging.destination.name": sending.topic}
        created = [_created_in(message) for message in messages]
        span = self._tracer.start_span(
            f"send {sending.topic}",
            kind=SpanKind.CLIENT if all(own.is_valid for own in created) else SpanKind.PRODUCER,
            attributes={**measured, "messaging.client.id": sending.client_id, **_described(messages)},
            links=[Link(own) for own in created if own.is_valid],
        )
        inside = trace.set_span_in_context(span)
        for message, own in zip(messages, created, strict=True):
            if not own.is_valid:
                _add_context(message, inside)
        try:
            with _current(span, inside, measured):
                yield
        finally:
            receipt = sending.receipt
            if receipt is not None:
                server = _server(receipt.offset_message_id.partition(",")[0][:-16])
                measured |= server
                span.set_attributes(server)
                span.set_attribute("messaging.destination.partition.id", f"{receipt.broker_name}:{receipt.queue_id}")
            if len(messages) == 1:
                span.set_attribute("messaging.message.id", messages[0].unique_key)
            span.end()
            self._send_seconds.record(sending.elapsed, measured)
            self._sent.add(len(messages), measured)

    @contextmanager
    def handling(self, handling: Handling) -> Iterator[None]:
        """Record a span and metrics for the handling of a message or batch."""
        messages = handling.messages
        topics = {message.topic for message in messages}
        measured: Attributes = {**_operation("process"), "messaging.consumer.group.name": handling.group}
        if len(topics) == 1:
            measured["messaging.destination.name"] = messages[0].topic
        links = [
            Link(own, {"messaging.message.id": message.message_id})
            for message in messages
            if (own := _created_in(message)).is_valid
        ]
        around = context.get_current()
        if len(messages) == 1 and not trace.get_current_span(around).get_span_context().is_valid:
            around = propagate.extract(messages[0].properties, around)
        attributes = {**measured, "messaging.client.id": handling.client_id, **_described(messages)}
        if len(messages) == 1:
            attributes["messaging.message.id"] = messages[0].message_id
            attributes["messaging.destination.partition.id"] = f"{messages[0].broker_name}:{messages[0].queue_id}"
        name = " ".join(["process", *(topics if len(topics) == 1 else ())])
        span = self._tracer.start_span(name, around, SpanKind.CONSUMER, attributes, links)
        self._consumed.add(len(messages), measured)
        try:
            with _current(span, trace.set_span_in_context(span, around), measured):
                yield
        finally:
            span.end()
            self._process_seconds.record(handling.elapsed, measured)

    def sent_back(self, group: str, message: MessageExt, *, is_dead_letter: bool) -> None:
        """Increment `quorate.client.returned.messages` for a message sent back for redelivery or as a dead letter."""
        attributes: Attributes = {
            "messaging.consumer.group.name": group,
            "messaging.destination.name": message.topic,
            "quorate.dead_letter": is_dead_letter,
        }
        self._returned.add(1, attributes)


def context_of(message: ReceivedMessage) -> Context:
    """Return a message's trace context, to use as the parent of your own span when you iterate over messages.

    ```python
    async for message in inbox:
        with tracer.start_as_current_span("bill", context_of(message)):
            ...
    ```
    """
    around = message._handling
    if around is None or around.context is None:
        return propagate.extract(message.raw.properties)
    return around.context.copy().run(context.get_current)


def _operation(name: str) -> Attributes:
    return {"messaging.system.name": "rocketmq", "messaging.operation.name": name, "messaging.operation.type": name}


def _described(messages: Sequence[Message]) -> Attributes:
    """Return the span attributes that describe `messages`. For a batch, the only attribute is the message count."""
    if len(messages) != 1:
        return {"messaging.batch.message_count": len(messages)}
    message = messages[0]
    found: Attributes = {}
    if message.tags:
        found["rocketmq.message.tag"] = message.tags
    if message.keys:
        found["rocketmq.message.keys"] = message.keys.split()
    if level := message.properties.get(PROPERTY_DELAY):
        found["rocketmq.message.delay_time_level"] = int(level)
    if group := message.properties.get(PROPERTY_SHARDING_KEY):
        found["rocketmq.message.group"] = group
    return found


def _created_in(message: Message) -> SpanContext:
    """Return the producer's span context from the message's properties, or INVALID_SPAN_CONTEXT if there is none."""
    if message.properties.keys().isdisjoint(propagate.get_global_textmap().fields):
        return trace.INVALID_SPAN_CONTEXT
    return trace.get_current_span(propagate.extract(message.properties, Context())).get_span_context()


def _add_context(message: Message, inside: Context) -> None:
    """Add a trace context to the message's properties, unless that would make them too large."""
    added: dict[str, str] = {}
    propagate.inject(added, inside)
    together = message.properties | added
    if sum(len(name) + len(value) + 2 for name, value in together.items()) <= PROPERTIES_LIMIT_BYTES - ROOM_BYTES:
        message.properties.update(added)


@contextmanager
def _current(span: Span, inside: Context, measured: Attributes) -> Iterator[None]:
    """Make `span` the current span for a `with` block. `inside` is the trace context that contains the span.

    If the block raises, the exception is recorded on the span, and `error.type` is added to the metric attributes
    `measured`.
    """
    token = context.attach(inside)
    try:
        yield
    except BaseException as error:
        measured["error.type"] = _kind_of(error)
        span.set_attribute("error.type", _kind_of(error))
        span.set_status(Status(StatusCode.ERROR, str(error)))
        if isinstance(error, Exception):
            span.record_exception(error)
        raise
    finally:
        context.detach(token)


def _kind_of(error: BaseException) -> str:
    """Return the value of the `error.type` attribute for an exception.

    This is the name of the response code if a server refused the request, and otherwise the exception's class name.
    """
    if isinstance(error, RequestRefused):
        try:
            return ResponseCode(error.code).name
        except ValueError:
            return str(error.code)
    return type(error).__qualname__


@lru_cache(maxsize=256)
def _server(packed: str) -> Attributes:
    """Return the span attributes for a broker's host and port.

    `packed` is that address in hexadecimal, as it appears at the start of a broker-assigned message id.
    """
    try:
        host, port, _ = parse_offset_msg_id(packed + 16 * "0")
    except ValueError:
        return {}
    return {"server.address": host, "server.port": port}
