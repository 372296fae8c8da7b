"""Handles POP_MESSAGE, NOTIFICATION, POLLING_INFO and the requests of owners by calling the POP services."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import chain
from typing import Final

import msgspec

from broker.consume.filters import TERMS_SCANNED_MAX, terms_of
from broker.consume.subscriptions import AnyFilter, as_filters, is_tag_type
from broker.context import BrokerContext
from broker.pop.ack import Receipt
from broker.pop.service import MESSAGES_REMOVED, TOO_MANY_POLLS, Popped, PoppedBatch, PopRequest
from broker.remoting.responses import Client, DirectClient, failure_response, respond_in_steps, respond_later
from broker.service import LOG_FAILURES, Callback, ErrorCode, Failure, ignore_result
from broker.state.pop_leases import Owner, Receiver
from broker.storage.records import Record, decode_record, join_properties, properties_dict
from quorate.remoting.bodies import decode_strict_request
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.headers import optional, require
from quorate.remoting.message_codec import encode_record
from quorate.remoting.pop_info import ORDERED, PROPERTIES_MAX, PopInfo, kind_of, message_offset_info, start_offset_info
from quorate.remoting.pop_owners import Attachment, Confirmation, Offsets

REVIVE_QUEUES: Final = 8
"""RocketMQ's number of revive queues, which are its internal queues for redelivering popped messages.

Quorate has no such queues, but POP responses must still contain a revive queue id.
"""
JAVA_AGE_MAX_MS: Final = 3 * 3_600_000
"""The greatest age that a held message shows to Java's POP consumer.

Past its own retry limit, which it does not send, that consumer acknowledges a failed message that is four hours old. It
reports no result once its clock is past the invisible time, of at most five minutes, so clock skew does not matter.
"""
_ACCEPTED: Final = (ErrorCode.TOO_MANY_POLLS, ErrorCode.OVERLOADED, ErrorCode.MESSAGE_NOT_FOUND, ErrorCode.INTERNAL)

_TERMS_EXAMINED_MAX: Final = 8 * TERMS_SCANNED_MAX
"""Bounds the work of finding out whether other members want a pop's retries. Any further ones count as wanted."""


class PopProcessor:
    def __init__(self, broker: BrokerContext) -> None:
        self._loop = broker.loop
        self._service = broker.pops
        self._state = broker.state
        self._dead_letters = broker.dead_letters
        self._presence = broker.owner_presence
        self._owners = broker.owners
        self._broker_name = broker.config.broker_name
        self._unordered_pops = 0

    def pop(self, request: Command, conn: Client) -> None:
        if request.is_oneway:
            return  # nobody would get the messages
        ext = request.ext
        group, topic = require(ext, "consumerGroup", str), require(ext, "topic", str)
        invisible_ms, token = optional(ext, "invisibleTime", int, 0), ext.get("owner")
        pop = PopRequest(
            group=group,
            topic=topic,
            queue_id=optional(ext, "queueId", int, 0, bits=32),
            messages_max=optional(ext, "maxMsgNums", int, 0, bits=32),
            invisible_ms=invisible_ms,
            wait_ms=optional(ext, "pollTime", int, 0),
            from_end=optional(ext, "initMode", int, 0, bits=32) == 1,
            expression=ext.get("exp"),
            expression_type=ext.get("expType"),
            is_ordered=optional(ext, "order", bool, False),
            attempt_id=ext.get("attemptId") or "",
            retry_limit=optional(ext, "maxReconsumeTimes", int, None),
            receiver=Receiver(group, topic, 0, require(ext, "clientID", str)) if token else None,
            owner=Owner(token, require(ext, "popSerial", int), invisible_ms) if token else None,
            through_follower=conn.is_forwarded,
        )
        if token:
            self._presence.heard_from(token)
        revive_queue = ORDERED if pop.is_ordered else self._unordered_pops % REVIVE_QUEUES
        self._unordered_pops += not pop.is_ordered
        respond = partial(self._respond, _envelope(request), conn, pop, revive_queue)
        if "takesRetries" not in ext:
            respond = partial(self._without_dropped, conn, pop, respond)
        self._service.receive(conn, pop, respond)

    def _without_dropped(self, conn: Client, pop: PopRequest, done: Callback[Popped], result: Popped | Failure) -> None:
        """Make dead letters of the held retries that a stock client would acknowledge unread, because of their tags."""
        if isinstance(result, Popped) and self._state.holds.holds_retries(pop.group, pop.topic):
            tags = AnyFilter(as_filters(None, pop.expression) if is_tag_type(pop.expression_type) else [])
            is_shared = self._state.holds.may_be_work_queue(pop.topic)
            others = AnyFilter(self._state.tables.task_readers.filter_of(pop.group, pop.topic))
            retries = (batch for batch in result.batches if pop.is_ordered or batch.key.topic != pop.topic)
            terms = 0
            for key, messages, _times in retries:
                is_blocked = False
                for offset, record in [(offset, decode_record(data)) for offset, data in messages.items()]:
                    properties = record.properties, 0, len(record.properties)
                    if is_blocked or not tags.matches(*properties):
                        del messages[offset]
                        is_unexamined = terms >= _TERMS_EXAMINED_MAX
                        terms += terms_of(others, len(record.properties)) if others.sql92 and not is_blocked else 0
                        if is_blocked or (is_shared and (is_unexamined or others.matches(*properties))):
                            is_blocked = pop.is_ordered  # no later message may overtake it
                            continue  # it returns after its invisible time, for the member that wants it
                        self._dead_letters.move(conn, Receipt(key, offset, pop.is_ordered), ignore_result)
            result.batches[:] = [batch for batch in result.batches if batch.messages]
        done(result)

    def _respond(
        self, request: Command, conn: Client, pop: PopRequest, revive_queue: int, result: Popped | Failure
    ) -> None:
        # Clients need these four fields in every response.
        fields: dict[str, object] = {
            "popTime": 0,
            "invisibleTime": pop.invisible_ms,
            "reviveQid": revive_queue,
            "restNum": 0,
        }
        if isinstance(result, Failure) and _is_rejection(result):
            self._unordered_pops -= not pop.is_ordered
            response = failure_response(request, result, dict.fromkeys(fields, 0))
        elif result is MESSAGES_REMOVED:
            response = encode_response(request, ResponseCode.PULL_NOT_FOUND, fields, remark=MESSAGES_REMOVED.message)
        elif isinstance(result, Failure):
            response = failure_response(request, result, {} if result.code is ErrorCode.INTERNAL else fields)
        else:
            batches = result.batches
            places = [(kind_of(batch.key.topic), batch.key.queue_id, batch) for batch in batches]
            fields.update(
                popTime=result.pop_ms,
                restNum=result.remaining,
                startOffsetInfo=start_offset_info([(kind, queue, batch.key.start) for kind, queue, batch in places]),
                msgOffsetInfo=message_offset_info([(kind, queue, batch.messages) for kind, queue, batch in places]),
                orderCountInfo=_order_count_info(batches) if pop.is_ordered else None,
                owned=result.is_owned or None,
            )
            if batches:
                records: Iterable[bytes] = chain(*[self._records(pop, revive_queue, batch) for batch in batches])
                is_held = self._state.holds.holds_retries(pop.group, pop.topic)
                if request.language == "JAVA" and is_held and not pop.is_ordered:
                    records = [_born_since(record, result.pop_ms - JAVA_AGE_MAX_MS) for record in records]
                body = b"".join(records)
                response = encode_response(request, ResponseCode.SUCCESS, fields, body, "FOUND")
                self._loop.flush_first(conn)
            else:
                response = encode_response(request, ResponseCode.POLLING_TIMEOUT, fields, remark="NO_MESSAGE_IN_QUEUE")
        respond_later(self._loop, request, conn, response)

    def _records(self, pop: PopRequest, revive_queue: int, batch: PoppedBatch) -> Iterable[bytes]:
        key = batch.key
        if key.topic == pop.topic:
            return batch.messages.values()
        info = (
            key.start,
            key.pop_ms,
            pop.invisible_ms,
            revive_queue,
            kind_of(key.topic),
            self._broker_name,
            key.queue_id,
        )
        return [_renamed(record, pop.topic, PopInfo(*info, offset)) for offset, record in batch.messages.items()]

    def notification(self, request: Command, conn: Client) -> None:
        """Handle NOTIFICATION: respond when the group could pop a message, or when the poll time expires."""
        ext, request = request.ext, _envelope(request)
        key = require(ext, "consumerGroup", str), require(ext, "topic", str), optional(ext, "queueId", int, 0, bits=32)
        wait_ms = optional(ext, "pollTime", int, 0)
        attempt_id = ext.get("attemptId") or "" if optional(ext, "order", bool, False) else None

        def done(result: bool | Failure) -> None:
            fields = {"hasMsg": result is True, "pollingFull": result is TOO_MANY_POLLS}
            if isinstance(result, Failure) and result is not TOO_MANY_POLLS:
                response = failure_response(request, result, fields)
            else:
                response = encode_response(request, ResponseCode.SUCCESS, fields)
            respond_later(self._loop, request, conn, response)

        self._service.watch(conn, key, wait_ms, attempt_id, done)

    def polling_info(self, request: Command, conn: Client) -> bytes:
        """Handle POLLING_INFO: return the number of waiting pops."""
        ext = request.ext
        key = require(ext, "consumerGroup", str), require(ext, "topic", str), optional(ext, "queueId", int, 0, bits=32)
        count = self._service.count_waiting(conn, key)
        if isinstance(count, Failure):
            return failure_response(request, count, {"pollingNum": 0})
        return encode_response(request, ResponseCode.SUCCESS, {"pollingNum": count})

    def attach_owners(self, request: Command, conn: DirectClient) -> bytes:
        """Handle ATTACH_OWNERS: tie POP consumers to this connection."""
        failure = self._presence.attach(conn, decode_strict_request(request.body, Attachment), conn.principal)
        return encode_response(request, ResponseCode.SUCCESS) if failure is None else failure_response(request, failure)

    def confirm_owned(self, request: Command, conn: Client) -> None:
        """Handle CONFIRM_OWNED: compare the messages that a POP consumer has with its leases."""
        group, confirmation = (
            require(request.ext, "consumerGroup", str),
            decode_strict_request(request.body, Confirmation),
        )

        def encode(lost: Offsets) -> bytes:
            return encode_response(request, ResponseCode.SUCCESS, None, msgspec.json.encode(lost))

        leased = len(self._state.tables.pop_leases.of_owner(confirmation.owner))
        respond_in_steps(self._loop, request, conn, self._owners.confirm(group, confirmation), encode, leased)


def _envelope(request: Command) -> Command:
    """Return the part of a request that its response needs, so that a long poll does not keep the rest in memory."""
    language = request.language[:32]
    return Command(request.code, request.opaque, request.flag, request.version, language, serialize=request.serialize)


def _is_rejection(failure: Failure) -> bool:
    """Return whether a pop failed validation, as opposed to failing after it was accepted."""
    return failure not in LOG_FAILURES and failure.code not in _ACCEPTED


def _order_count_info(batches: list[PoppedBatch]) -> str:
    """Encode the `orderCountInfo` response field, which tells how often an ordered pop's messages were redelivered.

    The field holds a count for each redelivered message. For older clients, it also holds the lowest count per queue.
    """
    parts: list[str] = []
    for key, messages, redeliveries in batches:
        kind = kind_of(key.topic)
        parts += [f"{kind} qo{key.queue_id}%{at} {redeliveries[at]}" for at in messages if redeliveries[at]]
        parts.append(f"{kind} {key.queue_id} {min(redeliveries[offset] for offset in messages)}")
    return ";".join(parts)


def _renamed(message: bytes, topic: str, info: PopInfo) -> bytes:
    """Rewrite a message from a retry topic so that the consumer sees its original `topic`.

    `info` is added as the property POP_CK, which the consumer needs to acknowledge the message in the retry topic. If
    the properties would become too long, the message is returned unchanged, which clients also accept.
    """
    record = decode_record(message)
    properties = _properties_with(record, b"POP_CK", info)
    return message if properties is None else _encoded(record, topic.encode(), record.born_timestamp, properties)


def _born_since(message: bytes, born_ms: int) -> bytes:
    """Raise a message's born timestamp to `born_ms`, and keep the producer's in a property if that fits."""
    record = decode_record(message)
    if record.born_timestamp >= born_ms:
        return message
    properties = _properties_with(record, b"ORIGIN_BORN_TIMESTAMP", record.born_timestamp)
    return _encoded(record, record.topic, born_ms, properties or record.properties)


def _properties_with(record: Record, name: bytes, value: object) -> bytes | None:
    properties = join_properties(properties_dict(record.properties) | {name: str(value).encode()})
    return properties if len(properties) <= PROPERTIES_MAX else None


def _encoded(record: Record, topic: bytes, born_ms: int, properties: bytes) -> bytes:
    return encode_record(
        record.queue_id,
        record.flag,
        record.queue_offset,
        record.physical_offset,
        record.sys_flag,
        born_ms,
        record.born_host,
        record.store_timestamp,
        record.store_host,
        record.reconsume_times,
        record.prepared_offset,
        record.body,
        topic,
        properties,
    )
