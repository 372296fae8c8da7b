"""Handles SendMessage: chooses the queue, which gRPC clients leave to the server, and calls the send service.

The queue is chosen among the topic's queues in all Raft groups, by a hash that every node computes alike. A FIFO
message is hashed by its message group, which keeps that group in order. Any other message is hashed by its id, so a
retry reaches the Raft group that can recognise it as a duplicate.

Consecutive plain sends of one client are gathered until the end of the socket read, and the C extension then stores
them together. Every other send goes to the send service, after the gathered ones.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final
from zlib import crc32

from broker.grpc.incoming import InvalidMessage, check_values, read_send
from broker.grpc.routes import NEW_TOPIC_QUEUES, Route, RouteCache, is_usable_topic
from broker.grpc.transactions import transaction_id
from broker.produce.native import DecodedSend, FastSends, Responses
from broker.service import NOT_LEADER, ErrorCode, Failure
from broker.shares import user_of
from broker.token_buckets import Rate
from quorate._limits import GRPC_DECOMPRESSED_BYTES, MESSAGE_BYTES
from quorate._native import hot
from quorate.grpc import messages as pb
from quorate.grpc.status import OK_RESPONSE
from quorate.grpc.wire import field, varint
from quorate.remoting.codes import SYSTEM_TOPIC_TEMPLATE
from quorate.remoting.message import java_hash
from quorate.remoting.message_types import FIFO, NORMAL, TRANSACTION

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from broker.grpc.rpc import Rpc
    from broker.produce.request import SendRequest, SendResult

_Gathered = tuple["Rpc", "SendRequest", list[str]]
"""A send that waits for the end of the socket read: its call, its request and its message id."""
_PLAIN_TYPES: Final = frozenset({NORMAL, FIFO})
_USUAL_BYTES_PER_S: Final = 256 * 1024 * 1024
"""A body that is slower than this to decompress counts as that much larger."""


class SendHandler:
    """Stores the messages of SendMessage calls, or passes a call to the Raft group that has the chosen queue."""

    def __init__(self, broker: BrokerContext, routes: RouteCache) -> None:
        self._config = broker.config
        self._state = broker.state
        self._loop = broker.loop
        self._topics = broker.state.topics
        self._service = broker.sends
        self._routes = routes
        self._fast = None if hot is None else FastSends(broker.state, broker.loop, broker.sends)
        self._gathered: list[_Gathered] = []
        self._monotonic = broker.env.clock.monotonic
        self._decompressed = Rate()
        self._decompressed.per_second, self._decompressed.burst_s = GRPC_DECOMPRESSED_BYTES, 0.25
        self._inflating_s: float | None = None
        """How long the current call has spent on decompression, if it has begun."""

    def handle(self, rpc: Rpc, call: pb.SendMessageRequest) -> None:
        """Handle one call on the leader. The response is written when the log entry commits, or when the send fails."""
        try:
            if user := user_of(rpc.principal):
                check_values(call.messages)
                self._inflating_s = None
                meter = partial(self._decompress_for, user)
                request, ids, group = read_send(call.messages, self._config.max_message_bytes, rpc.name_of, meter)
            else:
                request, ids, group = read_send(call.messages, self._config.max_message_bytes, rpc.name_of)
        except InvalidMessage as error:
            rpc.reject(error.code, str(error))
            return
        if rpc.is_final:
            self._submit(rpc, request, ids, call.messages[0].system_properties.queue_id)
        elif (route := self._routes.get(rpc, request.topic)) is not None:
            self._place(rpc, call, request, ids, group, route)
        elif is_usable_topic(rpc, request.topic, self._config):
            # In a transfer, later sends would reach the next leader first.
            place = partial(rpc.resume, self._place, rpc, call, request, ids, group)
            self._routes.fetch(rpc, request.topic, self._state.raft.before_transfer(place))

    def _decompress_for(self, user: str, step: Callable[[], bytes]) -> bytes:
        """Run one step of decompressing the current call, or raise InvalidMessage if that would delay other users."""
        began, spent_s = self._monotonic(), self._inflating_s
        limit_s = max(self._config.max_message_bytes, MESSAGE_BYTES // 2) / GRPC_DECOMPRESSED_BYTES
        if not (self._decompressed.allowance(user, began) if spent_s is None else spent_s < limit_s):
            text = "decompressing this user's sends takes too long: send more slowly, or without compression"
            raise InvalidMessage(pb.Code.TOO_MANY_REQUESTS, text)
        piece = step()
        took_s = self._monotonic() - began
        self._inflating_s = (spent_s or 0.0) + took_s
        self._decompressed.take(user, max(len(piece), int(took_s * _USUAL_BYTES_PER_S)), began)
        return piece

    def _place(
        self,
        rpc: Rpc,
        call: pb.SendMessageRequest,
        request: SendRequest,
        ids: list[str],
        group: str,
        route: Route | Failure,
    ) -> None:
        """Choose the queue from the topic's `route`, and send the call's messages there."""
        if rpc.is_closed:
            return  # storing it now could put it behind the producer's next message
        if isinstance(route, Failure):
            if group or not self._submit_anywhere(rpc, request, ids):
                rpc.fail(route)
            return
        queues = (route.pinned or route.writable) if group else route.writable
        if not queues:
            rpc.reject(pb.Code.FORBIDDEN, f"topic {request.topic} has no writable queue: check the topic's permission")
            return
        # A message group gets the queue that the Python client chooses for the same `order_key`.
        broker_name, queue_id = queues.pick(java_hash(group) if group else crc32(ids[0].encode()))
        if broker_name == self._config.broker_name:
            self._submit(rpc, request, ids, queue_id)
            return
        if not group and not rpc.group_takes_sends(broker_name):
            # Availability matters more than deduplication here.
            others = queues.without(broker_name)
            if others:
                self._place(rpc, call, request, ids, group, route._replace(writable=others))
                return
        call.messages[0].system_properties.queue_id = queue_id
        rpc.forward_to_group(broker_name, call)

    def _submit_anywhere(self, rpc: Rpc, request: SendRequest, ids: list[str]) -> bool:
        """Store unordered messages in any queue of this Raft group. Return False if it has no writable queue."""
        config = self._topics.get(request.topic)
        if config is None or not config.has_writable_queue:
            return False
        self._submit(rpc, request, ids, crc32(ids[0].encode()))
        return True

    def _submit(self, rpc: Rpc, request: SendRequest, ids: list[str], queue_id: int) -> None:
        """Gather a plain send for the fast path, or store any other send in this Raft group at once."""
        # A cached route may list a queue that the topic no longer has.
        existing = self._topics.queue_to_write(request.topic, queue_id)
        if existing is None:
            request.template, request.template_queues = SYSTEM_TOPIC_TEMPLATE, NEW_TOPIC_QUEUES
        request.queue_id = queue_id if existing is None else existing
        topic, kind = self._service.plain_topics.get(request.topic), request.message_type
        if topic is None or request.is_batch or kind not in _PLAIN_TYPES or kind not in topic.types:
            self.store_gathered()
            self._store_alone(rpc, request, ids)
            return
        if self._gathered and self._gathered[0][0].sender != rpc.sender:
            self.store_gathered()
        if not self._gathered:
            self._loop.flush_later(self)
        self._gathered.append((rpc, request, ids))

    def flush(self) -> None:
        """Store the gathered sends that did not arrive in a socket read of this front, such as forwarded ones."""
        if self._gathered:
            self.store_gathered()
            self._loop.flush_responses()

    def store_gathered(self) -> None:
        """Store the gathered sends in order. Those that the C extension leaves go to the send service.

        Call this before any other send, to keep the order, and before a driver iteration, which cannot take sends.
        """
        gathered, self._gathered = self._gathered, []
        decoded: list[DecodedSend] = [
            (each.topic.encode(), each.queue_id, each.born_timestamp, each.properties, each.body)
            for _rpc, each, _ids in gathered
        ]
        at = 0
        while at < len(gathered):
            if self._fast is not None:
                at += self._fast.store([(gathered[at][0], decoded, at)], partial(self._respond_to_all, gathered)).sends
            if at < len(gathered):
                gathered[at][0].resume(self._store_alone, *gathered[at])
                at += 1

    def _respond_to_all(self, gathered: list[_Gathered], responses: Responses, failure: Failure | None) -> None:
        """Respond to the sends that the C extension has stored in one log entry. See `broker.produce.native`."""
        [(_caller, offsets, indexes)] = responses
        for index, offset in zip(memoryview(indexes).cast("i"), memoryview(offsets).cast("q"), strict=True):
            rpc, _request, ids = gathered[index]
            if failure is None:
                rpc.reply_encoded(OK_RESPONSE + _entry(ids[0], offset, b""))
            else:
                self._fail(rpc, failure)

    def _store_alone(self, rpc: Rpc, request: SendRequest, ids: list[str]) -> None:
        def done(result: SendResult | Failure) -> None:
            if isinstance(result, Failure):
                self._fail(rpc, result)
            else:
                rpc.reply_encoded(self._response(request, ids, result))

        self._service.send(rpc, request, done)

    def _fail(self, rpc: Rpc, failure: Failure) -> None:
        self._service.counters.count(failure, is_oneway=False)
        # If this node lost its leadership while the send waited, the new leader takes the call.
        is_deposed = failure.code is ErrorCode.UNAVAILABLE and not self._state.is_ready_leader
        rpc.fail(NOT_LEADER if is_deposed else failure)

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
    return field(2, b"%b%b\x20%b%b" % (OK_RESPONSE, field(2, message_id.encode()), varint(offset), rest))
