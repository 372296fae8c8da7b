"""Receiving, acknowledging and dead-lettering messages through gRPC, on one node."""

from __future__ import annotations

import gzip
import hashlib
import random
import zlib
from pathlib import Path
from typing import Any
from unittest.mock import patch

import lz4.frame
import pytest
import trio
import zstandard
from msgspec.structs import replace

from broker.consume.lag import queue_lags
from broker.grpc.handles import parse_handle
from broker.grpc.outgoing import INFLATED_BYTES_MAX, MessageEncoder, message_of
from broker.storage.records import Record
from quorate.grpc import messages as pb
from quorate.remoting.codes import RequestCode
from quorate.remoting.message import SYSFLAG_COMPRESSED, SYSFLAG_LZ4, SYSFLAG_ZSTD
from tests.support.broker.node_rig import send_ext
from tests.support.broker.passes import at_most_per_pass
from tests.support.broker.secured import G, T
from tests.support.broker.trims import log
from tests.support.grpc.consumers import bodies, change_request, dead_letter_request, send_bodies
from tests.support.grpc.rig import ack_request, grpc_rig, receive_request, send_request, status_in

TEXT = b"text " * 2_000


def record_of(body: bytes = b"body", properties: bytes = b"", **fields: Any) -> Record:
    return Record(0, 0, 1, 0, 5, 6, 0, 1_500, bytes(8), 2_500, bytes(8), 0, 0, body, b"T", properties)._replace(
        **fields
    )


@pytest.mark.parametrize(
    ("flag", "body"),
    [
        (0x300, zlib.compress(TEXT)),
        (0, gzip.compress(TEXT, mtime=0)),
        (SYSFLAG_LZ4, lz4.frame.compress(TEXT)),
        (SYSFLAG_ZSTD, zstandard.compress(TEXT)),
    ],
    ids=["zlib", "gzip", "lz4", "zstd"],
)
def test_compressed_bodies_are_delivered_plain(flag: int, body: bytes) -> None:
    message = message_of(record_of(body, sys_flag=SYSFLAG_COMPRESSED | flag), "T")
    assert (message.body, message.system_properties.body_encoding) == (TEXT, pb.Encoding.IDENTITY)
    assert message.system_properties.body_digest.checksum == hashlib.md5(TEXT).hexdigest().upper()


@pytest.mark.parametrize("body", [b"corrupt", zlib.compress(bytes(INFLATED_BYTES_MAX + 1))], ids=["corrupt", "huge"])
def test_a_body_that_cannot_be_decompressed_is_delivered_as_stored(body: bytes) -> None:
    message = message_of(record_of(body, sys_flag=SYSFLAG_COMPRESSED), "T")
    assert (message.body, message.system_properties.body_encoding) == (body, pb.Encoding.GZIP)


def test_odd_fields_of_a_remoting_producer_give_a_valid_message() -> None:
    properties = b"a\x01\xff\x02KEYS\x01 k  l\x02TIMER_DELIVER_MS\x01soon\x02_SYS_MSG_PRIORITY_\x0199999999999\x02"
    message = message_of(record_of(properties=properties, born_timestamp=-(2**63), reconsume_times=2**31 - 1), "T")
    system = message.system_properties
    assert dict(message.user_properties) == {"a": "\ufffd"} and list(system.keys) == ["k", "l"]
    assert (system.born_timestamp.seconds, system.delivery_timestamp.seconds) == (0, 0)
    assert system.delivery_attempt == system.priority == 2**31 - 1
    assert system.message_id == "0" * 31 + "6"


def test_no_field_of_a_message_leaks_into_the_next_one() -> None:
    rng, encoder = random.Random(1), MessageEncoder("T")
    choices: dict[str, Any] = {
        "properties": [
            b"",
            b"UNIQ_KEY\x01a",
            b"KEYS\x01k l",
            b"KEYS\x01m",
            b"TAGS\x01t",
            b"RETRY_TOPIC\x01T\x02u\x01v",
        ],
        "body": [b"", zlib.compress(b"text")],
        "born_host": [bytes(8), bytes(range(8))],
        "store_host": [bytes(8), bytes(range(8))],
        **dict.fromkeys(("queue_id", "queue_offset", "physical_offset", "reconsume_times", "sys_flag"), (0, 1)),
        **dict.fromkeys(("born_timestamp", "store_timestamp"), (0, 1_001)),
    }
    record = record_of()
    for _ in range(500):
        name = rng.choice(list(choices))
        record = record._replace(**{name: rng.choice(choices[name])})
        assert pb.ReceiveMessageResponse.FromString(encoder.encode(record)).message == message_of(record, "T")


@pytest.mark.parametrize(
    "text",
    ["", "1 2 3", "0 1 2 0 0 b 0", "0 1 2 0 7 b 0 0", "0 1 2 0 0 b 0 0 0", "0 1 2 0 0 b 0 ²", f"0 {2**64} 2 0 0 b 0 0"],
)
def test_malformed_handles_are_not_parsed(text: str) -> None:
    assert parse_handle(G, T, "0 1 2 0 0 b 0 0") is not None
    assert parse_handle(G, T, text) is None


async def test_a_message_keeps_its_fields_and_counts_as_lag_until_it_is_acknowledged(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        request = send_request(tag="t", keys=["a", "b"], message_group="g", born_host="h", trace_context="c")
        sent = request.messages[0]
        sent.user_properties["colour"] = "grün"
        sent.system_properties.born_timestamp.FromMilliseconds(1_234_567)
        await rig.ok("SendMessage", request)
        (got,) = await rig.receive()
        assert (got.topic.name, got.body, got.user_properties) == (T, sent.body, sent.user_properties)
        for field, value in sent.system_properties.ListFields():
            assert getattr(got.system_properties, field.name) == value, field.name
        assert (got.system_properties.message_type, got.system_properties.delivery_attempt) == (pb.MessageType.FIFO, 1)
        assert sum(queue.lag or 0 for queue in queue_lags(rig.broker().state, rig.broker().clients, G, T, {T: 0})) == 1
        for _ in range(2):
            response = await rig.ok("AckMessage", ack_request(got))
            assert response.entries[0].receipt_handle == got.system_properties.receipt_handle
        assert sum(queue.lag or 0 for queue in queue_lags(rig.broker().state, rig.broker().clients, G, T, {T: 0})) == 0


async def test_invalid_requests_are_rejected(tmp_path: Path) -> None:
    cases: list[tuple[dict[str, Any], int]] = [
        ({"topic": "a b"}, pb.Code.ILLEGAL_TOPIC),
        ({"topic": "RMQ_SYS_TRANS_HALF_TOPIC"}, pb.Code.ILLEGAL_TOPIC),
        ({"topic": "%DLQ%Missing"}, pb.Code.TOPIC_NOT_FOUND),
        ({"group": ""}, pb.Code.ILLEGAL_CONSUMER_GROUP),
        ({"invisible_duration": pb.Duration(seconds=9)}, pb.Code.ILLEGAL_INVISIBLE_TIME),
        ({"invisible_duration": pb.Duration(seconds=2**62)}, pb.Code.ILLEGAL_INVISIBLE_TIME),
        ({"wait_s": -1}, pb.Code.ILLEGAL_POLLING_TIME),
        ({"batch_size": 0}, pb.Code.BAD_REQUEST),
        ({"attempt_id": "a" * 129}, pb.Code.BAD_REQUEST),
        (
            {"filter_expression": pb.FilterExpression(type=pb.FilterType.SQL, expression="a >")},
            pb.Code.ILLEGAL_FILTER_EXPRESSION,
        ),
    ]
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"kept")
        for fields, code in cases:
            assert status_in(await rig.call("ReceiveMessage", receive_request(**fields))).code == code, fields
        assert bodies(await rig.receive()) == [b"kept"]


async def test_a_wait_ends_before_the_deadline_and_a_cancelled_one_takes_nothing(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        responses = await rig.call("ReceiveMessage", receive_request(wait_s=20), timeout=3)
        assert [response.status.code for response in responses] == [pb.Code.MESSAGE_NOT_FOUND]
        with trio.move_on_after(1):
            await rig.receive()
        await send_bodies(rig, b"1")
        assert bodies(await rig.receive()) == [b"1"]


async def test_filters_compare_the_text_of_tags_and_properties(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        for tag in ("Aa", "BB", "other"):  # the first two have the same hash
            await rig.ok("SendMessage", send_request(body=tag.encode(), tag=tag))
        by_tag = pb.FilterExpression(type=pb.FilterType.TAG, expression="Aa || x")
        assert bodies(await rig.receive(filter_expression=by_tag)) == [b"Aa"]
        await rig.settle()
        assert rig.broker().state.tables.pop.in_flight == 1
        by_sql = pb.FilterExpression(type=pb.FilterType.SQL, expression="TAGS = 'other'")
        assert bodies(await rig.receive(group="Sql", filter_expression=by_sql)) == [b"other"]


@pytest.mark.parametrize("is_ordered", [False, True])
async def test_a_message_is_retried_and_then_becomes_a_dead_letter(tmp_path: Path, is_ordered: bool) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(retryMaxTimes=1, consumeMessageOrderly=is_ordered)
        await send_bodies(rig, b"poison")
        for attempt in (1, 2):
            (got,) = await rig.receive()
            assert (got.topic.name, got.system_properties.delivery_attempt) == (T, attempt)
            changed = await rig.ok("ChangeInvisibleDuration", change_request(got, 1))
        got.system_properties.receipt_handle = changed.receipt_handle
        assert await rig.receive(wait_s=2) == []
        late = await rig.call("AckMessage", ack_request(got))
        assert status_in(late).code == pb.Code.INVALID_RECEIPT_HANDLE, "it is a dead letter now"
        await rig.settle()
        (dead,) = await rig.receive(topic=f"%DLQ%{G}", group="Reader")
        assert (dead.body, dead.system_properties.dead_letter_queue.topic) == (b"poison", T)


async def test_a_changed_handle_is_valid_until_its_time_is_over(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send_bodies(rig, b"1", b"2")
        first, second = await rig.receive()
        for message, seconds in ((first, 60), (second, 1)):
            response = await rig.ok("ChangeInvisibleDuration", change_request(message, seconds))
            message.system_properties.receipt_handle = response.receipt_handle
        assert bodies(await rig.receive()) == [b"2"]
        both = ack_request(first)
        both.entries.extend(ack_request(second).entries)
        (response,) = await rig.call("AckMessage", both)
        assert response.status.code == pb.Code.MULTIPLE_RESULTS
        assert [entry.status.code for entry in response.entries] == [pb.Code.OK, pb.Code.INVALID_RECEIPT_HANDLE]
        assert rig.broker().state.tables.pop.in_flight == 1


async def test_a_handle_reaches_no_message_of_another_group_or_topic(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_topic("Other")
        await send_bodies(rig, b"1")
        (got,) = await rig.receive()
        for names in ({"group": "Stranger"}, {"topic": "Other"}):
            await rig.call("AckMessage", ack_request(got, **names))
            await rig.call("ForwardMessageToDeadLetterQueue", dead_letter_request(got, **names))
            changed = await rig.call("ChangeInvisibleDuration", change_request(got, 0, **names))
            assert status_in(changed).code == pb.Code.INVALID_RECEIPT_HANDLE
        state = rig.broker().state
        assert state.tables.pop.in_flight == 1
        assert not [name for name in state.topics.committed if name.startswith("%DLQ%")]
        for _ in range(2):
            await rig.ok("ForwardMessageToDeadLetterQueue", dead_letter_request(got))
        assert (state.tables.pop.in_flight, state.queues.max_offset(f"%DLQ%{G}", 0)) == (0, 1)


@pytest.mark.parametrize("is_ordered", [False, True])
async def test_decompression_cannot_make_a_response_huge(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_ordered: bool
) -> None:
    monkeypatch.setattr("broker.grpc.receive.RESPONSE_BYTES", len(TEXT))
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        for number in range(3):
            ext = {**send_ext(topic=T), "f": SYSFLAG_COMPRESSED}
            await rig.admin(RequestCode.SEND_MESSAGE_V2, ext, zlib.compress(TEXT + b"%d" % number))
        for number in range(3):
            (got,) = await rig.receive()
            assert (got.body, got.system_properties.delivery_attempt) == (TEXT + b"%d" % number, 1)
            await rig.ok("AckMessage", ack_request(got))


async def test_a_message_with_a_colliding_tag_is_neither_decompressed_nor_delivered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker.grpc.receive.RESPONSE_BYTES", len(TEXT))
    tags = pb.FilterExpression(type=pb.FilterType.TAG, expression="Aa")
    async with grpc_rig(tmp_path) as rig:
        assert not await rig.receive(filter_expression=tags)
        for tag in "BB", "BB", "Aa", "BB":
            ext = {**send_ext(topic=T), "f": SYSFLAG_COMPRESSED, "i": f"TAGS\x01{tag}\x02"}
            await rig.admin(RequestCode.SEND_MESSAGE_V2, ext, zlib.compress(TEXT))
        with at_most_per_pass(1, MessageEncoder, "encode"):
            got = [*await rig.receive(filter_expression=tags), *await rig.receive(filter_expression=tags)]
        assert [each.system_properties.tag for each in got] == ["Aa"]


async def test_an_answered_receive_keeps_no_parsed_message(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        assert not await rig.receive()
        await rig.admin(
            RequestCode.SEND_MESSAGE_V2, {**send_ext(topic=T), "f": SYSFLAG_COMPRESSED}, zlib.compress(TEXT)
        )
        with patch.object(MessageEncoder, "_begin", autospec=True, side_effect=MessageEncoder._begin) as begin:
            assert len(await rig.receive()) == 1
        encoder, record = begin.call_args.args[:2]
        assert not hasattr(encoder, "_response")
        assert pb.ReceiveMessageResponse.FromString(encoder.encode(record)).message.body == TEXT


async def test_a_failed_decompression_ends_the_response(tmp_path: Path) -> None:
    huge = zlib.compress(bytes(INFLATED_BYTES_MAX + 1))
    async with grpc_rig(tmp_path) as rig:
        for _ in range(2):
            await rig.admin(RequestCode.SEND_MESSAGE_V2, {**send_ext(topic=T), "f": SYSFLAG_COMPRESSED}, huge)
        for _ in range(2):
            (got,) = await rig.receive()
            assert (got.body, got.system_properties.delivery_attempt) == (huge, 1)


async def test_a_tasks_retry_is_delivered_although_the_filter_has_changed(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_topic(attributes="+work.queue=true")
        await rig.ok("SendMessage", send_request(body=b"mail", tag="mail"))
        for expression in ("mail || video", "video"):
            tags = pb.FilterExpression(type=pb.FilterType.TAG, expression=expression)
            assert bodies(await rig.receive(filter_expression=tags)) == [b"mail"]
            await trio.sleep(35)


async def test_an_unfinished_ordered_task_is_delivered_although_the_filter_has_changed(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=True)
        await rig.ok("SendMessage", sent := send_request(body=b"mail", tag="mail"))
        config = rig.broker().state.topics.get(sent.messages[0].topic.name)
        await log(rig.broker(), "topic_put", replace(config, attributes={"work.queue": "true"}))
        assert bodies(await rig.receive(invisible_duration=pb.Duration(seconds=10))) == [b"mail"]
        video = pb.FilterExpression(type=pb.FilterType.TAG, expression="video")
        assert bodies(await rig.receive(filter_expression=video, wait_s=20)) == [b"mail"]
