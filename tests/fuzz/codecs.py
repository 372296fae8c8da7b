"""Fuzz targets for the parsers that have no state: frames, headers, JSON, bodies, messages, handles and SQL92."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any
from zlib import crc32

from attrs import astuple, evolve
from google.protobuf.message import DecodeError

from broker.grpc.handles import parse_handle
from broker.grpc.incoming import AlikeSends, InvalidMessage, read_send
from broker.grpc.outgoing import MessageEncoder, _md5
from broker.produce.batch_retries import count_values
from broker.produce.request import SendRequest
from broker.sql92.errors import InvalidExpression
from broker.sql92.filters import FilterCache
from broker.storage.records import RecordError, decode_record, find_property
from quorate._native import hot
from quorate.grpc import messages as pb
from quorate.grpc.relay import decode_call
from quorate.remoting import bodies, fastjson
from quorate.remoting.command import encode_response
from quorate.remoting.errors import BodyError, HeaderError, RemoteProtocolError
from quorate.remoting.fast_headers import decode_pull, decode_send
from quorate.remoting.frames import Frame, FrameReader, RefusedFrame, decode_frame, encode_frames, peek_code, peek_head
from quorate.remoting.message import MessageExt, bytes_to_host, parse_offset_msg_id, properties_to_string
from quorate.remoting.message_codec import decode_stored, iter_batch
from quorate.remoting.pop_info import PopInfo
from quorate.remoting.recall_handle import read_recall_handle
from tests.support.fuzzing import Target, frame_of, input_of, outcome, seed_frames, vectors


def frames(data: bytes) -> None:
    """Python and C find the same frames, wherever a read ends."""

    def parse(reader: FrameReader, size: int) -> list[Frame]:
        found: list[Frame] = []
        try:
            for at in range(0, len(data), size):
                found += reader.parse(data[at : at + size])
        except RefusedFrame as error:
            found += error.frames
        return found

    expected = parse(FrameReader(), len(data) + 1)
    assert data.startswith(encode_frames(expected))
    assert parse(FrameReader(cut_frames=hot.cut_frames), len(data) // 8 + 1) == expected


def headers(data: bytes) -> None:
    frame = frame_of(data)
    hot.pull_key(*frame[:2])
    for peek in (peek_code, peek_head):
        outcome(RemoteProtocolError, peek, frame)
    for decode in (decode_send, decode_pull):
        outcome((RemoteProtocolError, HeaderError), decode, frame)
    if request := outcome(RemoteProtocolError, decode_frame, frame):
        encode_response(request, 0, request.ext, remark=request.remark)


_BODY_DECODERS: dict[str, Callable[[bytes], Any]] = {
    **{kind.__name__: partial(bodies.decode_body, kind=kind) for kind in bodies.Body.__subclasses__()},
    "BatchAck": partial(bodies.decode_body, kind=bodies.BatchAck),
    "ConsumeStats": bodies.decode_consume_stats,
    "ConsumeStatsList": bodies.decode_consume_stats_list,
    "ConsumerRunningInfo": bodies.decode_held_queues,
    "GetConsumerStatusBody": bodies.decode_consumer_status,
    "RegisterBrokerBody": bodies.decode_register_broker,
    "ResetOffsetBody": bodies.decode_reset_offset,
    "TopicRouteData": bodies.decode_topic_route,
    "TopicStatsTable": bodies.decode_topic_stats,
    "properties": bodies.decode_properties_text,
    "relayed": decode_call,
}


def body(data: bytes) -> None:
    """The first byte chooses the type of the body."""
    decoders = list(_BODY_DECODERS.values())
    outcome(BodyError, decoders[int.from_bytes(data[:1]) % len(decoders)], data[1:])


def _json_vectors() -> list[dict[str, str]]:
    return [one for name in ("json_bodies", "fastjson_reads") for one in vectors(name) if "text" in one]


def _body_seeds() -> Iterator[bytes]:
    for number, name in enumerate(_BODY_DECODERS):
        texts = [one["text"].encode() for one in _json_vectors() if one["class"].startswith(name)]
        if name == "RegisterBrokerBody":
            texts += [bodies.encode_register_broker(bodies.decode_register_broker(texts[0]), compressed=True)]
        yield from (bytes([number]) + text for text in texts or [b'{"a":1}'])


def messages(data: bytes) -> None:
    """Read `data` as a batch and as stored messages, which Python and C decode alike."""
    items = []
    with suppress(BodyError):
        items.extend(iter_batch(data))
    identities = [(find_property(each, b"UNIQ_KEY\x01") or b"", crc32(body) & 0x7FFFFFFF) for _, body, each in items]
    found, left, values = hot.batch_identities(data, len(data))
    assert values == sum(count_values(each) for *_, each in items)
    assert (found, not left) == (identities, outcome(BodyError, list, iter_batch(data)) is not None)
    expected, position = [], 0
    while position < len(data) and (message := outcome(BodyError, decode_stored, data, position)):
        expected.append(message)
        position += message.store_size
    assert hot.decode_messages(data, MessageExt, bytes_to_host) == (expected, position)
    if record := outcome(RecordError, decode_record, data, 0):
        assert record.body in data
    if expected and record:
        found, sizes = hot.record_identities(data, record.topic, record.queue_id, record.queue_offset)
        identity = find_property(record.properties, b"UNIQ_KEY\x01") or b"", record.body_crc & 0xFFFFFFFF
        assert (found[0], sizes[0]) == (identity, record.size)
    hot.read_claims([data])
    for is_commit in (False, True):
        hot.release_deferred([data], is_commit, 0, bytes(8))


def _message_seeds() -> Iterator[bytes]:
    yield from (bytes.fromhex(value) for name, value in vectors("batch").items() if name.endswith("_hex"))
    yield from (bytes.fromhex(one["stored_hex"]) for one in vectors("store")["stored_messages"])


def _grpc_send_seeds() -> list[bytes]:
    born = pb.Timestamp(seconds=1_800_000_000, nanos=123_456_789)
    systems = [{}, {"keys": ["k"], "tag": "KEYS", "born_timestamp": born, "queue_id": 3}, {"message_group": "g"}]
    messages = [
        pb.Message(topic={"name": "T"}, user_properties={"XKEYS": "k"}, system_properties=each, body=b"body")
        for each in ({"message_id": "01AB", "born_host": "host", **system} for system in systems)
    ]
    return [pb.SendMessageRequest(messages=[each]).SerializeToString() for each in messages]


def _converted(data: bytes) -> tuple[Any, SendRequest, list[str], str] | None:
    with suppress(DecodeError, InvalidMessage):
        messages = pb.SendMessageRequest.FromString(data).messages
        request, ids, group = read_send(messages, 100)
        return messages[0], request, ids, group
    return None


_GRPC_SENDS = [(each, _converted(each)) for each in _grpc_send_seeds()]


def grpc_sends(data: bytes) -> None:
    """Whatever C takes for a request like a converted one, protobuf and Python convert alike."""
    expected = _converted(data)
    for model, converted in [*_GRPC_SENDS, (data, expected)]:
        alike = converted and AlikeSends.of(model, *converted[:2], 100)
        if found := alike and alike.read(data):
            message_id, born_ms, properties, body = found
            request = evolve(converted[1], born_timestamp=born_ms, properties=properties, body=body)
            assert (astuple(expected[1]), *expected[2:]) == (astuple(request), [message_id.decode()], converted[3])
    hot.split_send(data)
    fields = tuple((each[:1], each[1:]) for each in data[:64].split(b"\0"))
    assert hot.pick_headers(fields, names := (b"", b"\n", b"k")) == tuple(map(dict(fields).get, names))


def grpc_deliveries(data: bytes) -> None:
    """C and Python encode a stored message for a gRPC client alike."""
    encoder, parse = MessageEncoder("T", "space"), pb.ReceiveMessageResponse.FromString
    if found := hot.encode_delivery(data, "handle", encoder._fields_of, _md5):
        assert parse(found) == parse(encoder.encode(decode_record(data), "handle"))


def handles(data: bytes) -> None:
    text = data.decode(errors="replace")
    outcome(HeaderError, PopInfo.parse, text)
    outcome(ValueError, read_recall_handle, text)
    outcome(ValueError, parse_offset_msg_id, text)
    parse_handle("G", "T", text)


def _handle_seeds() -> list[bytes]:
    misc, ids = vectors("misc"), [one["decoded_offsetMsgId"] for one in vectors("store")["stored_messages"]]
    return [text.encode() for text in (misc["pop"]["POP_CK extraInfo"], misc["recallHandle"]["handle"], *ids)]


_PROPERTIES = properties_to_string(vectors("sql92")["properties"]).encode()


def sql92(data: bytes) -> None:
    """The input is an expression, and after a zero byte some more properties of the message."""
    expression, _, more = data.partition(b"\0")
    if compiled := outcome(InvalidExpression, FilterCache().get, expression.decode(errors="replace")):
        for properties in (_PROPERTIES, more):
            compiled.matches(properties, 0, len(properties))


_JSON = ("quorate.remoting.fastjson", "quorate.remoting.lenient")
TARGETS = {
    "frames": Target(frames, lambda: (encode_frames([one] * 2) for one in seed_frames()), ("quorate.remoting.frames",)),
    "headers": Target(
        headers,
        lambda: (input_of((kind, header, b"")) for kind, header, _ in seed_frames()),
        ("quorate.remoting.command", "quorate.remoting.fast_headers", "quorate.remoting.frames", *_JSON),
    ),
    "fastjson": Target(
        partial(outcome, BodyError, fastjson.loads), lambda: (one["text"].encode() for one in _json_vectors()), _JSON
    ),
    "bodies": Target(body, _body_seeds, ("quorate.remoting.bodies", *_JSON)),
    "messages": Target(messages, _message_seeds, ("quorate.remoting.message_codec", "broker.storage.records")),
    "grpc_sends": Target(grpc_sends, _grpc_send_seeds, ("broker.grpc.incoming",)),
    "grpc_deliveries": Target(grpc_deliveries, _message_seeds, ("broker.grpc.outgoing",)),
    "handles": Target(
        handles, _handle_seeds, ("quorate.remoting.pop_info", "quorate.remoting.recall_handle", "broker.grpc.handles")
    ),
    "sql92": Target(
        sql92,
        lambda: (one["expression"].encode() + b"\0a\x017\x02" for one in vectors("sql92")["cases"]),
        ("broker.sql92",),
    ),
}
