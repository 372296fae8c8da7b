"""The conversion of gRPC messages into stored properties, and the checks of what clients put into them."""

from __future__ import annotations

import gzip
import random
import zlib
from typing import Any

import pytest

from broker.grpc.incoming import InvalidMessage, read_send
from broker.storage.records import properties_dict
from quorate._limits import GRPC_SEND_MESSAGES
from quorate.grpc import messages as pb
from tests.support.grpc.sends import message, timestamp

LIMIT = 1_000
Code = pb.Code
TRANSACTION = pb.MessageType.TRANSACTION
GZIP = pb.Encoding.GZIP

REJECTED: dict[str, tuple[list[Any], int]] = {
    "no message": ([], Code.MESSAGE_CORRUPTED),
    "no id": ([message("")], Code.ILLEGAL_MESSAGE_ID),
    "long id": ([message("A" * 129)], Code.ILLEGAL_MESSAGE_ID),
    "id with a space": ([message("A B")], Code.ILLEGAL_MESSAGE_ID),
    "id with a separator": ([message("A\x02DELAY\x013")], Code.ILLEGAL_MESSAGE_ID),
    "empty body": ([message("A", b"")], Code.MESSAGE_BODY_EMPTY),
    "large body": ([message("A", bytes(LIMIT + 1))], Code.MESSAGE_BODY_TOO_LARGE),
    "large gzip": ([message("A", gzip.compress(bytes(10**5)), body_encoding=GZIP)], Code.MESSAGE_BODY_TOO_LARGE),
    "not gzip": ([message("A", b"plain", body_encoding=GZIP)], Code.MESSAGE_CORRUPTED),
    "cut gzip": ([message("A", gzip.compress(b"body")[:-3], body_encoding=GZIP)], Code.MESSAGE_CORRUPTED),
    "blank tag": ([message("A", tag=" ")], Code.ILLEGAL_MESSAGE_TAG),
    "tag with a bar": ([message("A", tag="a|b")], Code.ILLEGAL_MESSAGE_TAG),
    "key with a separator": ([message("A", keys=["k", "\x02"])], Code.ILLEGAL_MESSAGE_KEY),
    "long group": ([message("A", message_group="é" * 32)], Code.ILLEGAL_MESSAGE_GROUP),
    "separator in a value": ([message("A", user={"a": "\x02DELAY\x013"})], Code.ILLEGAL_MESSAGE_PROPERTY_KEY),
    "many properties": ([message("A", user={f"p{n}": "v" for n in range(129)})], Code.MESSAGE_PROPERTIES_TOO_LARGE),
    "large properties": ([message("A", user={"a": "v" * 21_000})], Code.MESSAGE_PROPERTIES_TOO_LARGE),
    "negative priority": ([message("A", priority=-1)], Code.BAD_REQUEST),
    "long recovery": (
        [message("A", message_type=TRANSACTION, orphaned_transaction_recovery_duration=pb.Duration(seconds=3_601))],
        Code.BAD_REQUEST,
    ),
    "two topics": ([message("A"), message("B", topic="U")], Code.MESSAGE_CORRUPTED),
    "two groups": ([message("A", message_group="a"), message("B", message_group="b")], Code.MESSAGE_CORRUPTED),
    "delay in a batch": ([message("A"), message("B", delivery_timestamp=timestamp(1))], Code.MESSAGE_CORRUPTED),
    "batch of transactions": ([message("A", message_type=TRANSACTION)] * 2, Code.MESSAGE_CORRUPTED),
    "large batch": ([message("A", bytes(600))] * 2, Code.MESSAGE_BODY_TOO_LARGE),
    "long batch": ([message("A")] * (GRPC_SEND_MESSAGES + 1), Code.MESSAGE_CORRUPTED),
}


@pytest.mark.parametrize("case", REJECTED)
def test_an_invalid_message_gets_its_status_code(case: str) -> None:
    messages, code = REJECTED[case]
    with pytest.raises(InvalidMessage) as raised:
        read_send(messages, LIMIT)
    assert raised.value.code == code


def test_a_user_property_cannot_have_a_system_name() -> None:
    names = "DELAY TRAN_MSG PGROUP REAL_TOPIC RETRY_TOPIC UNIQ_KEY __SHARDINGKEY TIMER_DELIVER_MS TIMER_DEL_UNIQKEY"
    for name in [*names.split(), "TIMER_OUT_MS", "REPLY_TO_CLIENT", "_SYS_MSG_PRIORITY_"]:
        with pytest.raises(InvalidMessage, match=name):
            read_send([message("A", user={name: "1"})], LIMIT)


def test_no_text_adds_a_property() -> None:
    rng = random.Random(0)
    own = {b"UNIQ_KEY", b"TAGS", b"KEYS", b"TRACE_CONTEXT", b"__BORNHOST", b"__SHARDINGKEY"}
    accepted = 0
    for _ in range(700):
        texts = ["x"] * 8
        texts[rng.randrange(8)] = "".join(rng.choices(["\x01", "\x02", "DELAY", "3", " ", "é"], k=rng.randrange(5)))
        message_id, tag, key, context, host, group, name, value = texts
        fields: Any = {"tag": tag, "keys": [key], "trace_context": context, "born_host": host, "message_group": group}
        try:
            request, _ids, _group = read_send([message(message_id, user={f"u{name}": value}, **fields)], LIMIT)
        except InvalidMessage:
            continue
        accepted += 1
        pairs = properties_dict(request.properties)
        assert set(pairs) <= own | {f"u{name}".encode()}
        assert request.properties.count(b"\x01") == request.properties.count(b"\x02") == len(pairs)
    assert accepted > 100


@pytest.mark.parametrize("compress", [gzip.compress, zlib.compress])
def test_a_compressed_body_is_stored_plain(compress: Any) -> None:
    request, _ids, _group = read_send([message("A", compress(bytes(LIMIT)), body_encoding=GZIP)], LIMIT)
    assert (request.body, request.sys_flag) == (bytes(LIMIT), 0)


def test_an_impossible_timestamp_fits_the_record() -> None:
    for seconds in (-(2**63), 2**63 - 1):
        request, _ids, _group = read_send([message("A", born_timestamp=pb.Timestamp(seconds=seconds))], LIMIT)
        assert 0 <= request.born_timestamp < 2**63
