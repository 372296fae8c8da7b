"""Spans and metrics, as OpenTelemetry's messaging conventions want them."""

from __future__ import annotations

import sys
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

import quorate
from quorate.hooks import HookChain, in_hooks
from quorate.remoting.codes import ResponseCode
from quorate.remoting.message import Message, MessageExt
from quorate.runtime.logs import get_logger
from quorate.telemetry import OpenTelemetryHooks, context_of
from tests.support.client.whole_cluster import whole_cluster

GIVEN = "00-11111111111111111111111111111111-2222222222222222-01"


class Collected:
    """Everything that the hooks of one chain report."""

    def __init__(self) -> None:
        resource = Resource.get_empty()  # Detecting the default resource would start a thread.
        self._spans = InMemorySpanExporter()
        self.provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self._spans))
        self._metrics = InMemoryMetricReader()
        meters = MeterProvider([self._metrics], resource=resource, shutdown_on_exit=False)
        hooks = OpenTelemetryHooks(tracer_provider=self.provider, meter_provider=meters)
        self.chain = HookChain([hooks], "me@1", get_logger("test"))

    def spans(self) -> list[ReadableSpan]:
        """In the order in which they ended."""
        return list(self._spans.get_finished_spans())

    def points(self, name: str) -> list[Any]:
        data = self._metrics.get_metrics_data()
        assert data is not None
        return [
            point
            for resource in data.resource_metrics
            for scope in resource.scope_metrics
            for metric in scope.metrics
            if metric.name == name
            for point in metric.data.data_points
        ]


@pytest.fixture
def collected() -> Collected:
    return Collected()


def message(**properties: str) -> Message:
    return Message(topic="orders", body=b"x", properties=properties)


def received(**properties: str) -> Any:
    raw = MessageExt(topic="orders", body=b"x", properties=properties, broker_name="broker-a", queue_id=3)
    return SimpleNamespace(raw=raw, _handling=None)


def traceparent(span: ReadableSpan) -> str:
    assert span.context is not None
    return f"00-{span.context.trace_id:032x}-{span.context.span_id:016x}-{span.context.trace_flags:02x}"


def test_a_send_is_a_span_whose_context_goes_with_the_message(collected: Collected) -> None:
    sent = message(UNIQ_KEY="K1", TAGS="new", KEYS="42 43")
    tracer = collected.provider.get_tracer("program")
    with tracer.start_as_current_span("request"), collected.chain.sending("orders", [sent]) as sending:
        sending.receipt = quorate.SendReceipt("orders", "broker-a", 3, 7, "K1", "7F00000100002A9F" + 16 * "0", 1.5)
    send, request = collected.spans()
    assert send.name == "send orders" and send.kind is SpanKind.PRODUCER
    assert send.parent == request.context
    assert sent.properties["traceparent"] == traceparent(send)
    assert dict(send.attributes or {}) == {
        "messaging.system.name": "rocketmq",
        "messaging.operation.name": "send",
        "messaging.operation.type": "send",
        "messaging.destination.name": "orders",
        "messaging.destination.partition.id": "broker-a:3",
        "messaging.client.id": "me@1",
        "messaging.message.id": "K1",
        "rocketmq.message.tag": "new",
        "rocketmq.message.keys": ("42", "43"),
        "server.address": "127.0.0.1",
        "server.port": 10911,
    }
    (seconds,), (count,) = (
        collected.points("messaging.client.operation.duration"),
        collected.points("messaging.client.sent.messages"),
    )
    assert seconds.count == count.value == 1
    assert count.attributes == seconds.attributes
    assert count.attributes["server.address"] == "127.0.0.1" and "error.type" not in count.attributes


def test_a_context_that_the_program_gave_stays(collected: Collected) -> None:
    sent = message(traceparent=GIVEN)
    with collected.chain.sending("orders", [sent]):
        pass
    (send,) = collected.spans()
    assert sent.properties["traceparent"] == GIVEN
    assert send.kind is SpanKind.CLIENT
    assert [f"{link.context.trace_id:x}" for link in send.links] == [32 * "1"]


def test_a_batch_is_one_span_for_all_its_messages(collected: Collected) -> None:
    batch = [message(), message(), message()]
    with collected.chain.sending("orders", batch):
        pass
    (send,) = collected.spans()
    assert {each.properties["traceparent"] for each in batch} == {traceparent(send)}
    assert send.attributes is not None and send.attributes["messaging.batch.message_count"] == 3
    assert collected.points("messaging.client.sent.messages")[0].value == 3


def test_a_failed_send_says_why(collected: Collected) -> None:
    with pytest.raises(quorate.SendRefused), collected.chain.sending("orders", [message()]):
        raise quorate.SendRefused(ResponseCode.MESSAGE_ILLEGAL, "too large", "127.0.0.1:1")
    (send,) = collected.spans()
    assert send.status.status_code is StatusCode.ERROR
    assert send.attributes is not None and send.attributes["error.type"] == "MESSAGE_ILLEGAL"
    assert collected.points("messaging.client.sent.messages")[0].attributes["error.type"] == "MESSAGE_ILLEGAL"


def test_a_message_with_full_properties_is_sent_without_context(collected: Collected) -> None:
    sent = message(large=32_500 * "x")
    with collected.chain.sending("orders", [sent]):
        pass
    assert "traceparent" not in sent.properties


async def test_a_handler_runs_in_a_span_that_continues_the_senders_trace(collected: Collected) -> None:
    seen = []

    async def handler(message: Any) -> None:
        seen.append(trace.get_current_span())
        assert trace.get_current_span(context_of(message)) is seen[0]
        raise LookupError("no such order")

    with pytest.raises(LookupError):
        await in_hooks(collected.chain, "billing", handler)(received(traceparent=GIVEN, UNIQ_KEY="K1"))
    (process,) = collected.spans()
    assert process.name == "process orders" and process.kind is SpanKind.CONSUMER
    assert seen[0].get_span_context() == process.context
    assert process.parent is not None and f"{process.parent.span_id:x}" == 16 * "2"
    assert [link.context.span_id for link in process.links] == [process.parent.span_id]
    assert process.attributes is not None
    assert process.attributes["messaging.consumer.group.name"] == "billing"
    assert process.attributes["error.type"] == "LookupError"
    assert collected.points("messaging.client.consumed.messages")[0].value == 1
    assert collected.points("messaging.process.duration")[0].attributes["error.type"] == "LookupError"


async def test_within_another_span_the_senders_is_a_link(collected: Collected) -> None:
    async def handler(messages: list[Any]) -> None:
        assert len(messages) == 2

    with collected.provider.get_tracer("program").start_as_current_span("nightly run"):
        await in_hooks(collected.chain, "billing", handler)([received(traceparent=GIVEN), received()])
    process, run = collected.spans()
    assert process.parent == run.context
    assert [f"{link.context.span_id:x}" for link in process.links] == [16 * "2"]


def test_the_body_of_a_loop_can_take_the_messages_context(collected: Collected) -> None:
    got = received(traceparent=GIVEN)
    handling = collected.chain.handling("billing", [got]).begin()
    assert not trace.get_current_span().get_span_context().is_valid
    with collected.provider.get_tracer("program").start_as_current_span("bill", context_of(got)):
        pass
    handling.end()
    bill, process = collected.spans()
    assert bill.parent == process.context
    assert f"{trace.get_current_span(context_of(received(traceparent=GIVEN))).get_span_context().span_id:x}" == 16 * "2"


def test_redeliveries_are_counted(collected: Collected) -> None:
    collected.chain.sent_back("billing", received().raw, is_dead_letter=True)
    (point,) = collected.points("quorate.client.returned.messages")
    assert point.value == 1 and point.attributes["quorate.dead_letter"] is True


def test_without_opentelemetry_the_import_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    monkeypatch.delitem(sys.modules, "quorate.telemetry")
    with pytest.raises(ImportError, match=r"install 'quorate-mq\[opentelemetry\]'"):
        import_module("quorate.telemetry")


async def test_the_log_line_of_a_failure_has_the_trace_of_its_message(collected, tmp_path, caplog, monkeypatch):
    traces = {}
    monkeypatch.setattr(caplog.handler, "emit", lambda line: traces.update({line.levelname: trace.get_current_span()}))
    hooks = [OpenTelemetryHooks(tracer_provider=collected.provider)]
    async with whole_cluster(tmp_path) as (mq, namesrv, _), quorate.connect(namesrv, hooks=hooks) as traced:
        await mq.send("orders", "x", properties={"traceparent": GIVEN})
        async with traced.subscribe("orders", group="g", start="first") as inbox:
            await inbox.run_handler(lambda message: inbox.stop() or int(message.body))
    assert f"{traces['ERROR'].get_span_context().trace_id:x}" == 32 * "1"
