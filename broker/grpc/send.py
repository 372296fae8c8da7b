"""Handles SendMessage: chooses the queue, which gRPC clients leave to the server, and calls the send service.

The queue is chosen among the topic's queues in all Raft groups, by a hash that every node computes alike. A FIFO
message is hashed by its message group, which keeps that group in order. Any other message is hashed by its id, so a
retry reaches the Raft group that can recognise it as a duplicate.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

from broker.grpc.incoming import InvalidMessage, read_send
from broker.grpc.routes import NEW_TOPIC_QUEUES, Route, RouteCache, is_usable_topic
from broker.grpc.transactions import transaction_id
from broker.service import NOT_LEADER, ErrorCode, Failure
from quorate.grpc import messages as pb
from quorate.grpc.status import OK_RESPONSE
from quorate.remoting.codes import SYSTEM_TOPIC_TEMPLATE
from quorate.remoting.message import java_hash
from quorate.remoting.message_types import TRANSACTION

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from broker.grpc.rpc import Rpc
    from broker.produce.request import SendRequest, SendResult

_BYTES: Final = [bytes((number,)) for number in range(256)]


class SendHandler:
    """Stores the messages of SendMessage calls, or passes a call to the Raft group that has the chosen queue."""

    def __init__(self, broker: BrokerContext, routes: RouteCache) -> None:
        self._config = broker.config
        self._state = broker.state
        self._topics = broker.state.topics
        self._service = broker.sends
        self._routes = routes

    def handle(self, rpc: Rpc, call: Any) -> None:
        """Handle one call on the leader. The response is written when the log entry commits, or when the send fails."""
        try:
            request, ids, group = read_send(call.messages, self._config.max_message_bytes)
        except InvalidMessage as error:
            rpc.reject(error.code, str(error))
            return
        if rpc.is_final:
            self._store(rpc, request, ids, call.messages[0].system_properties.queue_id)
        elif (route := self._routes.get(request.topic)) is not None:
            self._place(rpc, call, request, ids, group, route)
        elif is_usable_topic(rpc, request.topic, self._config):
            self._routes.fetch(request.topic, lambda found: self._place(rpc, call, request, ids, group, found))

    def _place(
        self, rpc: Rpc, call: Any, request: SendRequest, ids: list[str], group: str, route: Route | Failure
    ) -> None:
        """Choose the queue from the topic's `route`, and send the call's messages there."""
        if rpc.is_closed:
            return  # storing it now could put it behind the producer's next message
        if isinstance(route, Failure):
            if group or not self._store_anywhere(rpc, request, ids):
                rpc.fail(route)
            return
        queues = (route.pinned or route.writable) if group else route.writable
        if not queues:
            rpc.reject(pb.Code.FORBIDDEN, f"topic {request.topic} has no writable queue: check the topic's permission")
            return
        # A message group gets the queue that the Python client chooses for the same `order_key`.
        broker_name, queue_id = queues[(java_hash(group) if group else crc32(ids[0].encode())) % len(queues)]
        if broker_name == self._config.broker_name:
            self._store(rpc, request, ids, queue_id)
            return
        if not group and not rpc.group_takes_sends(broker_name):
            # Availability matters more than deduplication here.
            others = [queue for queue in queues if queue[0] != broker_name]
            if others:
                self._place(rpc, call, request, ids, group, route._replace(writable=tuple(others)))
                return
        call.messages[0].system_properties.queue_id = queue_id
        rpc.forward_to_group(broker_name, call)

    def _store_anywhere(self, rpc: Rpc, request: SendRequest, ids: list[str]) -> bool:
        """Store unordered messages in any queue of this Raft group. Return False if it has no writable queue."""
        config = self._topics.get(request.topic)
        if config is None or not config.has_writable_queue:
            return False
        self._store(rpc, request, ids, crc32(ids[0].encode()))
        return True

    def _store(self, rpc: Rpc, request: SendRequest, ids: list[str], queue_id: int) -> None:
        """Store the messages in this Raft group, and respond to the call."""

        def done(result: SendResult | Failure) -> None:
            if isinstance(result, Failure):
                self._service.counters.count(result, is_oneway=False)
                # If this node lost its leadership while the send waited, the new leader takes the call.
                is_deposed = result.code is ErrorCode.UNAVAILABLE and not self._state.is_ready_leader
                rpc.fail(NOT_LEADER if is_deposed else result)
            else:
                rpc.reply(self._response(request, ids, result))

        # A cached route may list a queue that the topic no longer has.
        existing = self._topics.queue_to_write(request.topic, queue_id)
        if existing is None:
            request.template, request.template_queues = SYSTEM_TOPIC_TEMPLATE, NEW_TOPIC_QUEUES
        request.queue_id = queue_id if existing is None else existing
        self._service.send(rpc, request, done)

    def _response(self, request: SendRequest, ids: list[str], result: SendResult) -> bytes:
        """Encode the `pb.SendMessageResponse` for stored messages, with one entry for each."""
        offset, rest = result.queue_offset, b""
        if request.message_type == TRANSACTION:
            text = transaction_id(self._config.broker_name, offset, result.positions[0])
            rest = pb.SendResultEntry(transaction_id=text).SerializeToString()
        elif result.recall_handle:
            rest = pb.SendResultEntry(recall_handle=result.recall_handle).SerializeToString()
        if len(ids) == 1:
            return OK_RESPONSE + _entry(ids[0], offset, rest)
        return OK_RESPONSE + b"".join([_entry(each, at, rest) for at, each in enumerate(ids, offset)])


def _entry(message_id: str, offset: int, rest: bytes) -> bytes:
    """Encode a successful result entry as field 2 of its response. `rest` holds further encoded fields of the entry.

    The status, message id and offset are fields 1, 2 and 4. Protobuf's classes take three times as long to encode them.
    """
    encoded_id = message_id.encode()
    entry = b"".join((OK_RESPONSE, b"\x12", _varint(len(encoded_id)), encoded_id, b"\x20", _varint(offset), rest))
    return b"\x12" + _varint(len(entry)) + entry


def _varint(number: int) -> bytes:
    """Encode a non-negative integer in protobuf's variable-length format."""
    return _BYTES[number] if number < 0x80 else _BYTES[number & 0x7F | 0x80] + _varint(number >> 7)
