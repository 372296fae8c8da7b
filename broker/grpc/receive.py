"""Handles ReceiveMessage by calling the POP service."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from broker.consume.groups import group_not_found
from broker.consume.pop_waits import ANY_QUEUE, Waiting
from broker.consume.subscriptions import SLOT_BYTES, for_grpc, split_tags, tag_hashes
from broker.grpc.ack import duration_ms
from broker.grpc.handles import handle_prefix, parse_handle
from broker.grpc.outgoing import (
    INFLATED_AT_ONCE_BYTES,
    INFLATED_BYTES_MAX,
    MessageEncoder,
    compressed_among,
    may_be_large,
    set_time,
)
from broker.grpc.routes import Route, RouteCache, topic_not_found
from broker.grpc.rpc import Rpc
from broker.pop.ack import INVISIBLE_MAX_MS, Receipt
from broker.pop.lease_service import Withheld, lease_path
from broker.pop.memory import Respond
from broker.pop.service import MESSAGES_MAX, Popped, PopRequest
from broker.service import Done, Failure, failure_in, ignore_result
from broker.shares import user_of
from broker.state.pop_leases import Receiver
from broker.state.topics import is_forbidden_to_send
from broker.steps import Steps
from broker.storage.records import decode_record, find_property, tag_key
from quorate._limits import WAITING_FILTER_CHARS
from quorate.grpc import messages as pb
from quorate.grpc.arrivals import RESPONSES_MAX
from quorate.grpc.clients import traits_of
from quorate.grpc.settings import LARGE_RECEIVE_BATCH, ordered_batch
from quorate.grpc.status import OK_RESPONSE, status_response
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, SQL92, SYSTEM_TOPIC_TEMPLATE, TAG
from quorate.remoting.message import java_hash
from quorate.remoting.names import validate_group, validate_subscription

if TYPE_CHECKING:
    from broker.context import BrokerContext

INVISIBLE_MIN_MS: Final = 10_000
RENEWED_MAX_MS: Final = 3 * 3_600_000
"""The longest time for which a push consumer keeps a message to itself, as in RocketMQ."""
WAIT_MAX_MS: Final = 20_000
SHARED_WAIT_MS: Final = 500
"""The longest wait of a simple consumer on a topic in several Raft groups, which it polls one at a time."""
DEADLINE_MARGIN_MS: Final = 1_500
"""A wait ends this long before the call's deadline, because waiting pops are checked for expiry once a second."""
RESPONSE_BYTES: Final = 4 * 1024 * 1024
"""No more messages are added to a response of this size, and a larger one comes alone. It is gRPC's default limit."""
INFLATE_WAIT_MS: Final = 3_000
"""The longest wait for the memory to decompress popped messages. It takes at most a tenth of their invisible time."""
NO_MESSAGE: Final = status_response(pb.Code.MESSAGE_NOT_FOUND, "no new message")


class ReceiveHandler:
    """Serves ReceiveMessage for simple and push consumers, on the leader."""

    def __init__(self, broker: BrokerContext, routes: RouteCache) -> None:
        self._routes = routes
        self._state = broker.state
        self._leases = broker.leases
        self._memory = broker.pops.memory
        self._acks = broker.acks
        self._waits = broker.pop_waits
        self._dead_letters = broker.dead_letters
        self._broker_name = broker.config.broker_name
        self._clock = broker.env.clock

    def receive(self, rpc: Rpc, request: pb.ReceiveMessageRequest, route: Route | Failure | None = None) -> None:
        """Pop from all queues of the topic, waiting for messages if there are none. `route` is a lookup's result."""
        queue = request.message_queue
        group, topic, broker_name = rpc.name_of(request.group), rpc.name_of(queue.topic), queue.broker.name
        invisible_ms = RENEWED_MAX_MS if request.auto_renew else duration_ms(request.invisible_duration)
        wait_ms = duration_ms(request.long_polling_timeout) if request.HasField("long_polling_timeout") else WAIT_MAX_MS
        rejection = _validate(request, group, topic, invisible_ms, wait_ms)
        if rejection is not None:
            rpc.reject(*rejection)
            return
        if broker_name and broker_name != self._broker_name:
            rpc.forward_to_group(broker_name)
            return
        if not request.auto_renew and wait_ms > SHARED_WAIT_MS:
            if (route := route or self._routes.get(rpc, topic)) is None:
                self._routes.fetch(rpc, topic, partial(rpc.resume, self.receive, rpc, request))
                return
            if isinstance(route, Route) and sum(each.readable > 0 for each in route.groups) > 1:
                wait_ms = SHARED_WAIT_MS
        config = self._state.groups.get(group)
        is_ordered = config is not None and config.consume_message_orderly
        # A push consumer runs one loop per assigned queue. A simple consumer names another queue in each request.
        receiver = Receiver(group, topic, queue.id if request.auto_renew else -1, rpc.client_id)
        left_ms = int((rpc.deadline - self._clock.monotonic()) * 1000) - DEADLINE_MARGIN_MS
        traits = traits_of(rpc.language)
        wait_ms = min(wait_ms, WAIT_MAX_MS, left_ms)
        if self._state.groups.find(group) is None:
            rpc.fail(group_not_found(group))
            return
        if self._state.topics.get_pending(topic) is None:
            self._wait_for_topic(rpc, request, wait_ms)
            return
        # A client acknowledges at the endpoints that it names here, whatever its route says by then.
        has_one_address = traits.dials == "first" or len(queue.broker.endpoints.addresses) == 1
        is_tied = has_one_address and self._state.config.group_address is None and not rpc.sender.is_proxied
        messages_max = MESSAGES_MAX
        if request.auto_renew:  # Rust chooses the size itself
            messages_max = ordered_batch(traits) if is_ordered else LARGE_RECEIVE_BATCH
        kind = SQL92 if request.filter_expression.type == pb.FilterType.SQL else TAG
        pop = PopRequest(
            group=group,
            topic=topic,
            messages_max=min(request.batch_size, messages_max),
            invisible_ms=invisible_ms,
            wait_ms=wait_ms,
            from_end=True,
            expression=for_grpc(kind, request.filter_expression.expression),
            expression_type=kind,
            is_ordered=is_ordered,
            attempt_id=request.attempt_id,
            receiver=receiver if request.auto_renew or is_ordered else None,
            auto_renew=request.auto_renew,
            path=lease_path(rpc.path, rpc.forwarded_by or self._state.raft.node_id, is_tied=is_tied),
            deadline=rpc.deadline,
            counts_remaining=False,
            through_follower=bool(rpc.forwarded_by),
            kept_bytes=len(rpc.body) + rpc.header_bytes,
        )
        encoder = MessageEncoder(queue.topic.name, rpc.namespace_of(queue.topic))
        self._leases.receive(rpc, pop, partial(self._respond, rpc, pop, encoder), traits)

    def confirm(self, rpc: Rpc, request: pb.ReceiveMessageRequest) -> None:
        """Handle the report that a push consumer has read some responses. See `quorate.grpc.arrivals`."""
        queue = request.message_queue
        if queue.broker.name and queue.broker.name != self._broker_name:
            rpc.forward_to_group(queue.broker.name)
            return
        receiver = Receiver(rpc.name_of(request.group), rpc.name_of(queue.topic), queue.id, rpc.client_id)
        texts = request.attempt_id.split("\n", RESPONSES_MAX)[:RESPONSES_MAX]
        handles = (parse_handle(receiver.group, receiver.topic, text) for text in texts)
        batches = {handle.receipt.key for handle in handles if handle is not None}
        self._leases.note_read(receiver, batches, traits_of(rpc.language))
        rpc.reply(OK_RESPONSE)

    def _wait_for_topic(self, rpc: Rpc, request: pb.ReceiveMessageRequest, wait_ms: int) -> None:
        """Treat a topic that its first send will create as empty, so that consumers may start before producers."""
        group, topic = rpc.name_of(request.group), rpc.name_of(request.message_queue.topic)
        if self._state.topics.get(SYSTEM_TOPIC_TEMPLATE) is None or topic.startswith(DLQ_TOPIC_PREFIX):
            rpc.fail(topic_not_found(topic))
            return

        def retry() -> bool:
            if exists := self._state.topics.get_pending(topic) is not None:
                self.receive(rpc, request)
            return exists

        deadline = self._clock.monotonic() + wait_ms / 1000
        waiting = Waiting(rpc, deadline, retry, partial(rpc.reply, NO_MESSAGE), user_of(rpc.principal))
        # The parsed request is kept, with every value that a repeated field has replaced.
        waiting.slots += len(rpc.body) // WAITING_FILTER_CHARS + rpc.header_bytes // SLOT_BYTES
        if wait_ms <= 0:
            rpc.reply(NO_MESSAGE)
        elif not self._waits.park((group, topic, ANY_QUEUE), (topic,), waiting):
            rpc.reject(pb.Code.TOO_MANY_REQUESTS, f"too many consumers wait for topic {topic}: try again later")

    def _respond(self, rpc: Rpc, pop: PopRequest, encoder: MessageEncoder, result: Popped | Failure) -> None:
        if isinstance(result, Failure):
            rpc.fail(result)
            return
        # A client that has asked for less is short of cache space, which each confirmed acknowledgement frees.
        if result.batches and pop.messages_max == LARGE_RECEIVE_BATCH and traits_of(rpc.language).acks_in_background:
            self._acks.allow_waiting(result.batches[0].key)
        reply = partial(self._reply, rpc, pop, encoder, result)
        records = [data for batch in result.batches for data in batch.messages.values()]
        if compressed := compressed_among(records):
            wait_s = min(INFLATE_WAIT_MS, pop.invisible_ms / 10) / 1000
            until = min(self._clock.monotonic() + wait_s, rpc.deadline - DEADLINE_MARGIN_MS / 1000)
            is_large = partial(may_be_large, compressed)
            if large := [data for data in compressed if len(data) > INFLATED_AT_ONCE_BYTES]:
                reply = partial(self._inflate_first, rpc, encoder.inflate(large), reply)
            self._leases.note_responding(result, True)
            self._memory.inflate(user_of(rpc.principal), sum(map(len, records)), is_large, until, reply)
        else:
            reply(True)

    def _inflate_first(self, rpc: Rpc, steps: Steps[None], reply: Respond, has_room: bool) -> int:
        if not has_room:
            return reply(False)

        def inflated(_failure: Failure | None) -> None:
            self._memory.inflating.add(user, -INFLATED_BYTES_MAX)
            rpc.resume(partial(reply, True))

        self._memory.inflating.add(user := user_of(rpc.principal), INFLATED_BYTES_MAX)
        self._state.steps.start(rpc, steps, inflated, 0)
        return INFLATED_BYTES_MAX

    def _reply(self, rpc: Rpc, pop: PopRequest, encoder: MessageEncoder, popped: Popped, has_room: bool) -> int:
        self._leases.note_responding(popped, False)
        messages, withheld = self._encode(rpc, pop, encoder, popped, RESPONSE_BYTES if has_room else 0)
        encoder.release()
        if withheld and pop.receiver is not None:
            # Once the client has acknowledged a message, nothing would end the lease on those that it has never seen.
            self._leases.withhold(popped, withheld, partial(rpc.resume, self._respond, rpc, pop, encoder))
            return sum(map(len, messages))
        for receipt, dispose in withheld.items():
            dispose(receipt, ignore_result)
        if messages:
            sent = pb.ReceiveMessageResponse()
            set_time(sent.delivery_timestamp, self._clock.wall_ms())
            rpc.reply(OK_RESPONSE, *messages, sent)
            traits = traits_of(rpc.language)
            is_too_large = traits.rejects_large_messages and len(messages[0]) > RESPONSE_BYTES
            if is_too_large or (traits.rejects_corrupt_bodies and encoder.is_compressed):
                self._leases.note_rejected(popped)
        else:
            rpc.reply(NO_MESSAGE)
        return sum(map(len, messages))

    def _encode(
        self, rpc: Rpc, pop: PopRequest, encoder: MessageEncoder, popped: Popped, room: int
    ) -> tuple[list[bytes], Withheld]:
        """Encode one response for each popped message that the client gets. Also return what to do with the others."""
        responses: list[bytes] = []
        withheld: Withheld = {}
        hashes = tag_hashes(pop.expression) if pop.expression_type == TAG else None
        tags = frozenset(split_tags(pop.expression) if hashes else ())
        group = self._state.groups.find(pop.group) if pop.is_ordered else None
        bytes_left = 0 if rpc.is_closed else room
        for key, records, redeliveries in popped.batches:
            prefix = handle_prefix(key, pop.topic, pop.invisible_ms, self._broker_name, is_ordered=pop.is_ordered)
            for offset, data in records.items():
                times = redeliveries.get(offset, 0)
                if hashes and key.topic == pop.topic and not times and _only_hash_matches(data, tags, hashes):
                    withheld[Receipt(key, offset, pop.is_ordered)] = partial(self._acks.ack, rpc)
                elif bytes_left <= 0:
                    # The client has gone, or decompression has no more room. This does not count as an attempt.
                    withheld[Receipt(key, offset, pop.is_ordered)] = partial(self._release, rpc)
                elif group is not None and times > group.retry_max_times:
                    withheld[Receipt(key, offset, pop.is_ordered)] = partial(self._dead_letters.move, rpc)
                else:
                    response = encoder.encode_stored(data, f"{prefix}{offset}", times)
                    size = len(response) + encoder.is_compressed * INFLATED_BYTES_MAX
                    if size > RESPONSE_BYTES and responses:  # a client that cannot read it would fail those too
                        withheld[Receipt(key, offset, pop.is_ordered)] = partial(self._release, rpc)
                    else:
                        responses.append(response)
                    bytes_left -= size
        return responses, withheld

    def _release(self, rpc: Rpc, receipt: Receipt, done: Done) -> None:
        if self._acks.is_in_flight(receipt):
            self._acks.change_invisible_time(rpc, receipt, 0, lambda got: done(failure_in(got)), suspend=True)
        else:
            done(None)


def _only_hash_matches(record: bytes, tags: frozenset[str], hashes: frozenset[bytes]) -> bool:
    """The queue's index has only a tag's hash, and gRPC clients do not compare the text."""
    tag = (find_property(decode_record(record).properties, b"TAGS\x01") or b"").decode(errors="replace")
    return tag not in tags and tag_key(java_hash(tag)) in hashes


def _validate(
    request: pb.ReceiveMessageRequest, group: str, topic: str, invisible_ms: int, wait_ms: int
) -> tuple[int, str] | None:
    """Return the status code and text with which to reject a request, or None if the POP service may have it."""
    if (problem := validate_subscription(group, topic)) is not None:
        return pb.Code.ILLEGAL_CONSUMER_GROUP if validate_group(group) else pb.Code.ILLEGAL_TOPIC, problem
    if is_forbidden_to_send(topic):
        return pb.Code.ILLEGAL_TOPIC, f"topic {topic} is internal to the broker: subscribe to another topic"
    if not INVISIBLE_MIN_MS <= invisible_ms <= INVISIBLE_MAX_MS:
        limits = f"{INVISIBLE_MIN_MS} to {INVISIBLE_MAX_MS} ms"
        return pb.Code.ILLEGAL_INVISIBLE_TIME, f"the invisible duration must be from {limits}, not {invisible_ms}"
    if wait_ms < 0:
        return pb.Code.ILLEGAL_POLLING_TIME, f"the long polling timeout must not be negative, and is {wait_ms} ms"
    if request.batch_size <= 0:
        return pb.Code.BAD_REQUEST, f"the batch size must be at least 1, not {request.batch_size}"
    return None
