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
from broker.service import Failure
from quorate.grpc import messages as pb
from quorate.grpc.status import OK_RESPONSE
from quorate.remoting.codes import PERM_WRITE, SYSTEM_TOPIC_TEMPLATE
from quorate.remoting.message import java_hash
from quorate.remoting.message_types import TRANSACTION

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from broker.grpc.rpc import Rpc
    from broker.produce.request import SendRequest, SendResult

_OK_ENTRY: Final = pb.SendMessageResponse(entries=[pb.SendResultEntry.FromString(OK_RESPONSE)]).SerializeToString()
"""One successful result entry. Parsing a response from such parts is several times faster than building it."""


class SendHandler:
    """Stores the messages of SendMessage calls, or passes a call to the Raft group that has the chosen queue."""

    def __init__(self, broker: BrokerContext, routes: RouteCache) -> None:
        self._config = broker.config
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
        queues = route.writable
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
        if config is None or not config.perm & PERM_WRITE or config.write_queue_nums <= 0:
            return False
        self._store(rpc, request, ids, crc32(ids[0].encode()))
        return True

    def _store(self, rpc: Rpc, request: SendRequest, ids: list[str], queue_id: int) -> None:
        """Store the messages in this Raft group, and respond to the call."""

        def done(result: SendResult | Failure) -> None:
            if isinstance(result, Failure):
                self._service.counters.count(result, is_oneway=False)
                rpc.fail(result)
            else:
                rpc.reply(self._response(request, ids, result))

        # A cached route may list a queue that the topic no longer has.
        existing = self._topics.queue_to_write(request.topic, queue_id)
        if existing is None:
            request.template, request.template_queues = SYSTEM_TOPIC_TEMPLATE, NEW_TOPIC_QUEUES
        request.queue_id = queue_id if existing is None else existing
        self._service.send(rpc, request, done)

    def _response(self, request: SendRequest, ids: list[str], result: SendResult) -> Any:
        """Build the `pb.SendMessageResponse` for stored messages, with one entry for each."""
        response = pb.SendMessageResponse.FromString(OK_RESPONSE + _OK_ENTRY * len(ids))
        entries = response.entries
        for row, message_id in enumerate(ids):
            entry = entries[row]
            entry.message_id = message_id
            entry.offset = result.queue_offset + row
        if request.message_type == TRANSACTION:
            entry.transaction_id = transaction_id(self._config.broker_name, result.queue_offset, result.positions[0])
        elif result.recall_handle:
            entry.recall_handle = result.recall_handle
        return response
