"""Handles END_TRANSACTION and RESUME_CHECK_HALF_MESSAGE, and sends check-backs as CHECK_TRANSACTION_STATE."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

import msgspec

from broker.remoting.responses import Client, respond_when_done
from broker.service import Caller
from broker.state.topics import HALF_TOPIC
from broker.storage.records import Record, int_or_zero, join_properties, properties_dict
from broker.transactions.checkback_sender import may_be_large
from broker.transactions.resolve import Decision
from quorate.remoting.codes import FLAG_ONEWAY, SERIALIZE_JSON, RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.connection import Connection
from quorate.remoting.errors import ConnectionLost, HeaderError
from quorate.remoting.fastjson import DECODE_ERRORS
from quorate.remoting.frames import Frame
from quorate.remoting.headers import require
from quorate.remoting.message import offset_msg_id, parse_offset_msg_id
from quorate.remoting.message_codec import encode_record

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from broker.transactions.service import End

UNDECIDED: Final = 0
DECISIONS: Final = {8: Decision.COMMIT, 12: Decision.ROLL_BACK}
"""Maps the `commitOrRollback` field of END_TRANSACTION to a decision. Its values are RocketMQ's sysFlag bits."""
_ENDS_AT_ONCE: Final = 512


class _EndFields(msgspec.Struct, gc=False):
    group: str = msgspec.field(name="producerGroup")
    transaction: int = msgspec.field(name="tranStateTableOffset")
    position: int = msgspec.field(name="commitLogOffset")
    decision: int = msgspec.field(name="commitOrRollback")


class _EndHeader(msgspec.Struct, gc=False):
    code: int
    flag: int
    fields: _EndFields = msgspec.field(name="extFields")


_decode_end = msgspec.json.Decoder(_EndHeader, strict=False).decode


class TransactionProcessor:
    def __init__(self, broker: BrokerContext) -> None:
        self._loop = broker.loop
        self._service = broker.transactions

    def end(self, request: Command, conn: Client) -> bytes | None:
        """Handle END_TRANSACTION. If the producer has not decided yet, respond with success and change nothing."""
        ext = request.ext
        group = require(ext, "producerGroup", str)
        transaction = require(ext, "tranStateTableOffset", int)
        position = require(ext, "commitLogOffset", int)
        flag = require(ext, "commitOrRollback", int)
        if flag == UNDECIDED:
            return encode_response(request, ResponseCode.SUCCESS)
        decision = DECISIONS.get(flag)
        if decision is None:
            raise HeaderError(f"commitOrRollback is 8, 12 or 0, not {flag}")
        done = respond_when_done(self._loop, request, conn)
        self._service.end_transaction(conn, group, transaction, position, decision, done)
        if request.is_oneway:
            self._service.resolver.log_waiting()
        return None

    def take_ends(self, frames: list[Frame], at: int, conn: Client) -> int:
        """Handle the consecutive one-way commits and rollbacks from `frames[at]` on, as stock clients send them.

        Returns the index of the first frame that was not handled.
        """
        ends: list[End] = []
        code = int(RequestCode.END_TRANSACTION)
        for index in range(at, min(len(frames), at + _ENDS_AT_ONCE)):
            serialization, text, _body = frames[index]
            try:
                header = _decode_end(text)
            except DECODE_ERRORS:
                break
            fields = header.fields
            decision = DECISIONS.get(fields.decision)
            if serialization != SERIALIZE_JSON or header.code != code or header.flag != FLAG_ONEWAY or decision is None:
                break
            ends.append((fields.transaction, fields.group, fields.position, decision))
        return at + self._service.end_unanswered(conn, ends) if ends else at

    def resume(self, request: Command, conn: Client) -> None:
        message_id = require(request.ext, "msgId", str)
        try:
            _host, _port, position = parse_offset_msg_id(message_id)
        except ValueError as error:
            raise HeaderError(f"msgId {message_id!r} is not the id that a broker gives: {error}") from error
        self._service.resume_check_backs(conn, position, respond_when_done(self._loop, request, conn))


def push_check_back(producer: Caller, broker_name: str, transaction: int, times: int, half: Record) -> bool:
    """Ask a producer for a transaction's outcome with CHECK_TRANSACTION_STATE.

    Returns False if the producer's connection is closed, or so far behind that more could close it. `times` is the
    number of check-backs so far, including this one. The request contains the half message with its original topic
    restored. It also contains the offsets that the producer must send back in END_TRANSACTION.
    """
    if (connection := cast(Connection, producer)).is_half_full() and may_be_large(half):
        return False
    pairs = properties_dict(half.properties)
    unique = pairs[b"UNIQ_KEY"].decode()
    pairs[b"TRANSACTION_CHECK_TIMES"] = b"%d" % times
    position = half.prepared_offset or half.physical_offset
    ext = {
        "topic": HALF_TOPIC,
        "bname": broker_name,
        "tranStateTableOffset": str(transaction),
        "commitLogOffset": str(position),
        "msgId": unique,
        "transactionId": unique,
        "offsetMsgId": offset_msg_id(half.store_host, position),
    }
    body = encode_record(
        int_or_zero(pairs.get(b"REAL_QID")),
        half.flag,
        half.queue_offset,
        half.physical_offset,
        half.sys_flag,
        half.born_timestamp,
        half.born_host,
        half.store_timestamp,
        half.store_host,
        half.reconsume_times,
        0,
        half.body,
        pairs[b"REAL_TOPIC"],
        join_properties(pairs),
    )
    command = Command(code=RequestCode.CHECK_TRANSACTION_STATE, opaque=0, ext=ext, body=body)
    try:
        connection.send_oneway(command)
    except ConnectionLost:
        return False
    return True
