"""Handles SendMessage: chooses the queue, which gRPC clients leave to the server, and calls the send service.

The queue is chosen among the topic's queues in all Raft groups, by a hash that every node computes alike. A FIFO
message is hashed by its message group, which keeps that group in order. Any other message is hashed by its id, so a
retry reaches the Raft group that can recognise it as a duplicate.

Consecutive plain sends of one client are gathered until the end of the socket read, and the C extension then stores
them together. Those that are like their predecessor skip the protobuf parser and the checks that it has passed.
Every other send goes to the send service, after the gathered ones.

A large batch is converted in steps. Its client's later sends wait for it, so that they keep their order.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from operator import call as unmetered
from typing import TYPE_CHECKING, Final, cast
from zlib import crc32

from attrs import evolve

from broker.grpc.calls import ClientRpc
from broker.grpc.incoming import (
    AlikeSends,
    Converted,
    InvalidMessage,
    Meter,
    check_values,
    read_send,
    read_send_in_steps,
)
from broker.grpc.routes import NEW_TOPIC_QUEUES, Queues, Route, RouteCache, is_usable_topic
from broker.grpc.transactions import transaction_id
from broker.produce.native import DecodedSend, FastSends, Responses
from broker.service import NOT_LEADER, Done, ErrorCode, Failure
from broker.shares import user_of
from broker.steps import PART_ROWS, Steps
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
    from quorate.grpc.server import Call

_Gathered = tuple["Rpc", "SendRequest", bytes, "Call | None"]
"""A send that waits for the end of the socket read: its call, its request, its message id, and None. A follower of a
call (`ClientRpc.followers`) has the first two of that call, and itself at the end."""
_PLAIN_TYPES: Final = frozenset({NORMAL, FIFO})
_USUAL_BYTES_PER_S: Final = 256 * 1024 * 1024
"""A body that is slower than this to decompress counts as that much larger."""
_ROW_BYTES: Final = 128
"""This much memory of a paused conversion counts as one row of `broker.steps`."""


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
        self._decoded: list[DecodedSend] = []
        """The message of each gathered send."""
        self._waiting: dict[Rpc, None] = {}
        """The calls that wait for a route or a conversion, oldest first. A new dict replaces it when they are returned.

        They are parsed again, because only their encoded size is charged."""
        broker.state.on_role.append(self._return_unless_leading)
        self._monotonic = broker.env.clock.monotonic
        self._decompressed = Rate()
        self._decompressed.per_second, self._decompressed.burst_s = GRPC_DECOMPRESSED_BYTES, 0.25
        self._decompressed_late = Rate()
        """For the calls that have waited. They come as a burst, but take turns."""
        self._decompressed_late.per_second, self._decompressed_late.burst_s = GRPC_DECOMPRESSED_BYTES, 4.0

    def handle(self, rpc: Rpc, call: pb.SendMessageRequest, route: Route | Failure | None = None) -> None:
        """Handle one call on the leader. The response is written when the log entry commits, or when the send fails."""
        rate = self._decompressed if route is None else self._decompressed_late
        if route is None and not rpc.is_final and call.messages:
            topic = rpc.name_of(call.messages[0].topic)
            if (route := self._routes.get(rpc, topic)) is None:
                if is_usable_topic(rpc, topic, self._config):
                    self._waiting[rpc] = None
                    self._routes.fetch(rpc, topic, partial(self._route_found, self._waiting, rpc))
                return
        client, turns = (user_of(rpc.principal), rpc.client_id), self._loop.turns
        if len(call.messages) > PART_ROWS or client in turns.sequences:
            self._waiting[rpc] = None
            convert = partial(self._convert_in_steps, self._waiting, rpc, route)
            turns.take_in_sequence(client, rpc.principal, convert, len(rpc.body) + rpc.header_bytes)
            return
        self._waiting.pop(rpc, None)
        try:
            meter = self._meter_for(rpc, call, rate)
            converted = read_send(call.messages, self._config.max_message_bytes, rpc.name_of, meter)
        except InvalidMessage as error:
            rpc.reject(error.code, str(error))
            return
        self._place(rpc, call, converted, route)
        is_gathered = self._gathered and self._gathered[-1][0] is rpc
        if type(rpc) is ClientRpc and rpc.unhandled and is_gathered and isinstance(route, Route):
            for _ in range(self._gather_followers(rpc, call.messages[0], converted[0], route.writable)):
                rpc.unhandled.popleft()

    def _may_continue(self, waiting: dict[Rpc, None], rpc: Rpc) -> bool:
        """Return whether a call that has waited is still to be served. A closed one might follow its client's next."""
        self._return_unless_leading()  # the start of a transfer is no change of role
        return rpc in waiting and not rpc.is_closed

    def _route_found(self, waiting: dict[Rpc, None], rpc: Rpc, route: Route | Failure) -> None:
        if self._may_continue(waiting, rpc):
            self.handle(rpc, pb.SendMessageRequest.FromString(rpc.body), route)
        else:
            waiting.pop(rpc, None)

    def _convert_in_steps(
        self,
        waiting: dict[Rpc, None],
        rpc: Rpc,
        route: Route | Failure | None,
        busy: Failure | None,
        end: Done,
    ) -> None:
        def steps() -> Steps[None]:
            call = pb.SendMessageRequest.FromString(rpc.body)
            try:
                meter = self._meter_for(rpc, call, self._decompressed_late)
                converted = yield from read_send_in_steps(call.messages, bytes_max, rpc.name_of, meter)
            except InvalidMessage as error:
                if rpc in waiting:
                    rpc.reject(error.code, str(error))
                return
            if self._may_continue(waiting, rpc):
                rpc.resume(self._place, rpc, call, converted, route)

        def done(failure: Failure | None) -> None:
            if rpc in waiting:
                del waiting[rpc]
                if failure is not None:
                    rpc.fail(failure)
            end(None)

        bytes_max = self._config.max_message_bytes
        if self._may_continue(waiting, rpc) and busy is None:
            self._loop.steps.start(rpc, steps(), done, (2 * len(rpc.body) + bytes_max) // _ROW_BYTES)
        else:
            done(busy)

    def _return_unless_leading(self, *_role: object) -> None:
        """Pass all waiting sends to the next leader, which may be this node, so that none overtakes another."""
        if self._waiting and not self._state.raft.is_ready_leader:
            self.store_gathered()
            calls = list(self._waiting)
            self._waiting.clear()
            self._waiting = {}
            for rpc in calls:
                rpc.fail(NOT_LEADER)

    def _gather_followers(self, rpc: ClientRpc, message: pb.Message, request: SendRequest, queues: Queues) -> int:
        """Gather the sends that directly follow a gathered one and have its shape. Return their number."""
        if (
            self._fast is None
            or (alike := AlikeSends.of(rpc.body, message, request, self._config.max_message_bytes)) is None
        ):
            return 0
        gathered, decoded, before = self._gathered, self._decoded, len(self._gathered)
        topic, queue_id = decoded[-1][:2]
        is_ordered, total, own = request.message_type == FIFO, len(queues), queues.numbers_of(self._config.broker_name)
        if not is_ordered and self._topics.queue_to_write(request.topic, len(own) - 1) != len(own) - 1:
            return 0  # the route is out of date
        for call in rpc.followers():
            if (send := alike.read(call.body)) is None:
                break
            message_id, born_ms, properties, body = send
            if not is_ordered:
                if (number := crc32(message_id) % total) not in own:
                    break
                queue_id = number - own.start
            gathered.append((rpc, request, message_id, call))
            decoded.append((topic, queue_id, born_ms, properties, body))
        return len(gathered) - before

    def _meter_for(self, rpc: Rpc, call: pb.SendMessageRequest, rate: Rate) -> Meter:
        """Return what decompresses a call's bodies. Raises InvalidMessage if the call would delay other users."""
        if not (user := user_of(rpc.principal)):
            return unmetered
        check_values(call.messages)
        return partial(self._decompress_for, rate, user, [])

    def _decompress_for(self, rate: Rate, user: str, spent_s: list[float], step: Callable[[], bytes]) -> bytes:
        """Run one step of decompressing a call, or raise InvalidMessage if that would delay other users.

        `spent_s` holds the time that the call's earlier steps have taken, if there were any.
        """
        began = self._monotonic()
        limit_s = max(self._config.max_message_bytes, MESSAGE_BYTES // 2) / GRPC_DECOMPRESSED_BYTES
        if not (spent_s[0] < limit_s if spent_s else rate.allowance(user, began)):
            text = "decompressing this user's sends takes too long: send more slowly, or without compression"
            raise InvalidMessage(pb.Code.TOO_MANY_REQUESTS, text)
        piece = step()
        took_s = self._monotonic() - began
        spent_s[:] = [sum(spent_s) + took_s]
        rate.take(user, max(len(piece), int(took_s * _USUAL_BYTES_PER_S)), began)
        return piece

    def _place(
        self, rpc: Rpc, call: pb.SendMessageRequest, converted: Converted, route: Route | Failure | None
    ) -> None:
        """Send the call's messages to a queue of the topic's `route`. Without one, the call names its queue."""
        request, ids, group = converted
        if route is None:
            self._submit(rpc, request, ids, call.messages[0].system_properties.queue_id)
            return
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
                self._place(rpc, call, converted, route._replace(writable=others))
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
        self._gathered.append((rpc, request, ids[0].encode(), None))
        message = request.born_timestamp, request.properties, request.body
        self._decoded.append((request.topic.encode(), request.queue_id, *message))

    def flush(self) -> None:
        """Store the gathered sends that did not arrive in a socket read of this front, such as forwarded ones."""
        if self._gathered:
            self.store_gathered()
            self._loop.flush_responses()

    def store_gathered(self) -> None:
        """Store the gathered sends in order. Those that the C extension leaves go to the send service.

        Call this before any other send, to keep the order, and before a driver iteration, which cannot take sends.
        """
        gathered, decoded, self._gathered, self._decoded = self._gathered, self._decoded, [], []
        at = 0
        while at < len(gathered):
            if self._fast is not None:
                at += self._fast.store([(gathered[at][0], decoded, at)], partial(self._respond_to_all, gathered)).sends
            if at < len(gathered):
                rpc, (_first, request, message_id, _call) = _rpc_of(gathered[at]), gathered[at]
                _topic, queue_id, born_ms, properties, body = decoded[at][:5]
                request = evolve(request, queue_id=queue_id, born_timestamp=born_ms, properties=properties, body=body)
                rpc.resume(self._store_alone, rpc, request, [message_id.decode()])
                at += 1

    def _respond_to_all(self, gathered: list[_Gathered], responses: Responses, failure: Failure | None) -> None:
        """Respond to the sends that the C extension has stored in one log entry. See `broker.produce.native`."""
        [(_caller, offsets, indexes)] = responses
        for index, offset in zip(memoryview(indexes).cast("i"), memoryview(offsets).cast("q"), strict=True):
            rpc, _request, message_id, call = gathered[index]
            if failure is not None:
                self._fail(_rpc_of(gathered[index]), failure)
            elif call is None:
                rpc.reply_encoded(OK_RESPONSE + _entry(message_id, offset, b""))
            else:
                call.respond(OK_RESPONSE + _entry(message_id, offset, b""))
                self._loop.flush_later(call.connection)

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
        return OK_RESPONSE + b"".join([_entry(each.encode(), at, rest) for at, each in enumerate(ids, offset)])


def _rpc_of(send: _Gathered) -> Rpc:
    rpc, _request, _message_id, follower = send
    return rpc if follower is None else cast("ClientRpc", rpc).rpc_of(follower)


def _entry(message_id: bytes, offset: int, rest: bytes) -> bytes:
    """Encode a successful result entry as field 2 of its response. `rest` holds further encoded fields of the entry.

    The status, message id and offset are fields 1, 2 and 4. Protobuf's classes take three times as long to encode them.
    """
    return field(2, b"%b%b\x20%b%b" % (OK_RESPONSE, field(2, message_id), varint(offset), rest))
