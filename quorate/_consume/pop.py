"""POP requests (pop, change invisible time, acknowledge), and the local state of popped messages."""

from __future__ import annotations

import base64
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Protocol

import trio
from attrs import define, evolve

from quorate._consume.core import Dispatcher, Lane, MessageSource, Ticket
from quorate._consume.demand import Demand
from quorate.errors import PullFailed, RequestRefused, refusal
from quorate.pull import GRACE_S, prepare
from quorate.remoting.bodies import BatchAck, BatchAckMessageRequestBody, SubscriptionData, encode_body
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.errors import BodyError, HeaderError
from quorate.remoting.headers import require
from quorate.remoting.message import PROPERTY_POP_CK, MessageExt, MessageQueue
from quorate.remoting.message_codec import decode_stored_many
from quorate.remoting.pop_info import PopInfo, kind_of, normal_topic, stored_topic

if TYPE_CHECKING:
    from quorate._session.protocols import Connected
    from quorate.remoting.command import Command

ANY_QUEUE: Final = -1
_NOTHING: Final = frozenset({ResponseCode.POLLING_TIMEOUT, ResponseCode.PULL_NOT_FOUND})
_SETTLED: Final = (
    ResponseCode.SUCCESS,
    ResponseCode.NO_MESSAGE,
    ResponseCode.TOPIC_NOT_EXIST,
    ResponseCode.MESSAGE_ILLEGAL,
)
"""Response codes after which an acknowledgement need not be retried."""


@define(eq=False)
class PoppedMessage:
    """A popped message, which is hidden from other consumers until its invisible time expires."""

    message: MessageExt
    queue: MessageQueue
    """The queue that stores the message, which may belong to a retry topic."""
    info: PopInfo
    is_owned: bool
    """Whether the broker keeps the message hidden while this consumer is connected, without renewals."""


async def pop(
    client: Connected,
    address: str,
    group: str,
    topic: str,
    broker_name: str,
    subscription: SubscriptionData,
    *,
    max_messages: int,
    invisible_ms: int,
    suspend_s: float,
    attempt_id: str | None,
    max_reconsume_times: int | None = None,
    owner: Mapping[str, object] | None = None,
) -> list[PoppedMessage]:
    """Pop messages from any queue of a Raft group, long-polling for up to `suspend_s` seconds.

    Pass an `attempt_id` to receive the messages in queue order. If the response is lost, a request with the same id
    returns the same messages. `owner` has the header fields of `Owner.popping`.

    A cancelled call may still have popped messages. They are redelivered when their invisible time expires. Raises
    RequestRefused, ConnectFailed, ConnectionLost, RequestTimeout, PullFailed or LeaderChanged.
    """
    request = client.remoting.request(
        RequestCode.POP_MESSAGE,
        {
            "consumerGroup": group,
            "topic": topic,
            "queueId": ANY_QUEUE,
            "maxMsgNums": max_messages,
            "invisibleTime": invisible_ms,
            "pollTime": int(suspend_s * 1000),
            "bornTime": client.clock.wall_ms(),
            "initMode": 0,
            "expType": subscription.expression_type,
            "exp": subscription.sub_string,
            "order": attempt_id is not None,
            "attemptId": attempt_id,
            "maxReconsumeTimes": max_reconsume_times,
            **(owner or {}),
        },
    )
    response = await client.attempts.invoke(topic, broker_name, address, request, suspend_s + GRACE_S, is_patient=True)
    if response.code in _NOTHING:
        return []
    if response.code != ResponseCode.SUCCESS:
        raise refusal(response.code, response.remark, address)
    try:
        found = _read(response, group, topic, broker_name)
    except (BodyError, HeaderError, KeyError, ValueError) as error:
        raise PullFailed(f"messages from {address} cannot be read: {error}") from error
    for popped in found:
        popped.message = prepare(client, popped.queue, popped.message)
    return found


def _read(response: Command, group: str, topic: str, broker_name: str) -> list[PoppedMessage]:
    ext = response.ext
    pop_ms, invisible_ms = require(ext, "popTime", int), require(ext, "invisibleTime", int)
    revive_queue = require(ext, "reviveQid", int)
    starts: dict[tuple[str, int], int] = {}
    for row in require(ext, "startOffsetInfo", str).split(";"):
        kind, number, start = row.split(" ")
        starts[kind, int(number)] = int(start)
    times = _times_before(ext.get("orderCountInfo") or "")
    found: list[PoppedMessage] = []
    for message in decode_stored_many(response.body):
        queue_id, offset = message.queue_id, message.queue_offset
        own = message.properties.pop(PROPERTY_POP_CK, None)
        info = PopInfo.parse(own) if own is not None else None
        if info is None or info.pop_ms != pop_ms:  # a mismatch means the producer copied another message's property
            kind = kind_of(message.topic)
            first = starts[kind, queue_id]
            info = PopInfo(first, pop_ms, invisible_ms, revive_queue, kind, broker_name, queue_id, offset)
            where = message.topic
        else:
            where = stored_topic(group, topic, info.kind)
        message.topic = normal_topic(group, message.topic)
        message.reconsume_times += times.get((queue_id, offset), 0)
        found.append(PoppedMessage(message, MessageQueue(where, broker_name, queue_id), info, "owned" in ext))
    return found


def _times_before(text: str) -> dict[tuple[int, int], int]:
    """Parse the `orderCountInfo` field of an ordered POP response into {(queue id, offset): redelivery count}."""
    times: dict[tuple[int, int], int] = {}
    for row in text.split(";"):
        _kind, _, rest = row.partition(" ")
        place, _, count = rest.partition(" ")
        queue_id, is_of_one, offset = place.removeprefix("qo").partition("%")
        if is_of_one:
            times[int(queue_id), int(offset)] = int(count)
    return times


async def change_invisible_time(
    client: Connected, group: str, topic: str, popped: PoppedMessage, invisible_ms: int, *, timeout: float = 3.0
) -> None:
    """Hide a popped message from other consumers for `invisible_ms` from now.

    `topic` is the topic named in the POP request. A time of 0 makes the message visible at once, without increasing its
    redelivery count.

    Raises RequestRefused (NO_MESSAGE if the invisible time had already expired) or Unavailable. Cancel-safe, but a
    cancelled request may still take effect.
    """
    queue, info = popped.queue, popped.info
    response = await client.call_group(
        queue.broker_name,
        topic,
        RequestCode.CHANGE_MESSAGE_INVISIBLETIME,
        {
            "consumerGroup": group,
            "topic": queue.topic,
            "queueId": queue.queue_id,
            "extraInfo": str(info),
            "offset": info.offset,
            "invisibleTime": invisible_ms,
            "suspend": invisible_ms == 0,
        },
        timeout=timeout,
    )
    try:
        popped.info = evolve(
            info,
            start=popped.message.queue_offset,
            pop_ms=require(response.ext, "popTime", int),
            invisible_ms=require(response.ext, "invisibleTime", int),
            revive_queue=require(response.ext, "reviveQid", int),
        )
    except HeaderError as error:
        raise RequestRefused(response.code, str(error), queue.broker_name) from error


async def acknowledge(client: Connected, group: str, topic: str, done: Iterable[PoppedMessage]) -> None:
    """Acknowledge popped messages of one Raft group in a single request. Idempotent.

    Raises RequestRefused or Unavailable. Cancel-safe, but a cancelled request may still take effect.
    """
    batches: dict[tuple[MessageQueue, int, int, int, int], int] = {}
    for popped in done:
        info = popped.info
        key = popped.queue, info.start, info.pop_ms, info.invisible_ms, info.revive_queue
        batches[key] = batches.get(key, 0) | 1 << popped.message.queue_offset - info.start
    acks = [
        BatchAck(
            consumer_group=group,
            topic=queue.topic,
            start_offset=start,
            queue_id=queue.queue_id,
            revive_queue_id=revive_queue,
            pop_time=pop_ms,
            invisible_time=invisible_ms,  # RocketMQ's broker checks for the acknowledgement when this expires
            bit_set=base64.b64encode(bits.to_bytes(bits.bit_length() // 8 + 1, "little")).decode(),
        )
        for (queue, start, pop_ms, invisible_ms, revive_queue), bits in batches.items()
    ]
    broker_name = next(iter(batches))[0].broker_name
    body = encode_body(BatchAckMessageRequestBody(broker_name=broker_name, acks=acks))
    await client.call_group(broker_name, topic, RequestCode.BATCH_ACK_MESSAGE, None, body, accept=_SETTLED)


class Lease:
    """A popped message, with the time until which it is hidden from other consumers."""

    __slots__ = ("changed", "ends_at", "is_acknowledged", "is_doubtful", "is_settled", "popped", "popped_at")

    def __init__(self, popped: PoppedMessage, ends_at: tuple[float, float], popped_at: float = 0.0) -> None:
        self.popped = popped
        self.popped_at = popped_at
        self.ends_at = ends_at
        """When the message becomes visible to other consumers again, as (monotonic, wall-clock) seconds.

        Both are kept because the monotonic clock stops while the machine is suspended, and the wall clock may jump.
        """
        self.changed: trio.Event | None = None
        """Event that is set when the pending request to change the invisible time completes.

        An acknowledgement must wait for it, because the response carries the message's new receipt handle.
        """
        self.is_acknowledged = False
        """Whether the program acknowledged the message while its invisible time was being changed."""
        self.is_doubtful = False
        """Whether the time of an owned message has passed, and no broker has confirmed it since."""
        self.is_settled = False
        """Whether the acknowledgement has been stored, or the message has been given up."""


class LeaseOwner(Protocol):
    """The methods that a `PopBatch` needs from the consumer that popped its messages."""

    demand: Demand

    def held_until(self, lease: Lease) -> float:
        """Return the monotonic time until which no other consumer can have a message, as far as is known now."""

    def finished(self, batch: PopBatch, lease: Lease | None) -> None:
        """Acknowledge a message of `batch` that user code has finished.

        `lease` identifies the message. It is None if the message has become visible to other consumers again, and then
        nothing is acknowledged.
        """

    def release(self, batch: PopBatch, leases: Iterable[Lease]) -> None:
        """Make the popped messages in `leases` visible to other consumers again. User code must not have seen them."""


class PopBatch(MessageSource):
    """The popped messages of one queue and priority. They share a lane, whichever response has brought them."""

    def __init__(
        self, member: LeaseOwner, dispatcher: Dispatcher, topic: str, queue: MessageQueue, priority: int
    ) -> None:
        """`topic` is the topic named in the POP request, even if `queue` belongs to the corresponding retry topic."""
        super().__init__(dispatcher, queue)
        self.topic = topic
        self.priority = priority
        self.broker_name = queue.broker_name
        self._lane = Lane(self, None)
        self._leases: dict[int, Lease] = {}
        self._member = member
        self.unreleased: list[Lease] = []
        """Messages that are given up, but must block their ordered queue until the running calls have ended."""
        self._finished_early: set[Ticket] = set()
        self._is_withheld = False

    def add(self, leases: Sequence[Lease]) -> None:
        """Add the messages of a response. Then call `offer` or `withhold`."""
        new = {lease.popped.message.queue_offset: lease for lease in leases}
        # A broker hands out a message, or an ordered queue, only if nobody has it. So what is still here was lost.
        for offset in list(self._leases) if self.dispatcher.is_ordered else new.keys() & self._leases.keys():
            self.forget(self._leases[offset])
        self._leases |= new
        self._lane.waiting.extend(lease.popped.message for lease in leases)
        self._member.demand.ready += len(leases)
        self.lanes[None], self._is_withheld = self._lane, False

    @property
    def leases(self) -> Collection[Lease]:
        """The messages of this batch that this consumer still holds and has not acknowledged."""
        return self._leases.values()

    def may_start(self, message: MessageExt, now: float) -> bool:
        lease = self.lease_of(message)
        if lease is None or lease.is_doubtful:
            return False
        return not self.dispatcher.is_ordered or now < self._member.held_until(lease)

    def reserve(self, lane: Lane) -> Ticket:
        self._member.demand.ready -= 1
        return super().reserve(lane)

    def retry(self, ticket: Ticket, due_at: float) -> None:
        super().retry(ticket, due_at if self.holds(ticket.raw) else 0.0)

    def release(self, leases: list[Lease]) -> None:
        """Give messages to other members. Ordered ones wait for the running calls, because they free the queue."""
        self.unreleased += leases
        if not (self.dispatcher.is_ordered and self.in_flight):
            self._became_idle()

    def _became_idle(self) -> None:
        if self.unreleased:
            self._member.release(self, self.unreleased)
            self.unreleased = []

    def _put_back(self, ticket: Ticket) -> None:
        lease = self.lease_of(ticket.raw)
        if lease is None or self._is_withheld:
            self.release([lease] if lease else [])
            self._end(ticket)
        else:
            self._member.demand.ready += 1
            super()._put_back(ticket)

    @property
    def unseen(self) -> list[Lease]:
        """The messages of this batch that have not been passed to user code yet, as `Lease` objects."""
        messages = (*(ticket.raw for ticket in self.reserved.copy()), *self._lane.waiting)
        return list(filter(None, map(self.lease_of, messages)))

    def withhold(self) -> list[Lease]:
        """Stop delivering from this batch, and return the messages that user code has not received yet."""
        self.void()
        self._is_withheld = True
        unseen = self.unseen
        self._member.demand.ready -= len(unseen)
        self._lane.waiting.clear()
        return unseen

    def finish(self, ticket: Ticket) -> None:
        if ticket.keeps_lane and self.dispatcher.is_ordered:  # the broker would give the queue to another member
            self._finished_early.add(ticket)
        else:
            super().finish(ticket)

    def call_ended(self, ticket: Ticket) -> None:
        if ticket in self._finished_early:
            self._finished_early.remove(ticket)
            self.finish(ticket)
        super().call_ended(ticket)

    def _finished(self, message: MessageExt) -> None:
        self._member.finished(self, self.lease_of(message) and self._leases.pop(message.queue_offset))

    def lease_of(self, message: MessageExt) -> Lease | None:
        lease = self._leases.get(message.queue_offset)
        return lease if lease is not None and lease.popped.message is message else None

    def holds(self, message: MessageExt) -> bool:
        """Return whether `message` is still reserved for this consumer, that is, hidden from other consumers."""
        return self.lease_of(message) is not None

    def forget(self, lease: Lease) -> None:
        """Remove a message from this batch, for example because it has become visible to other consumers again."""
        message, lease.is_settled = lease.popped.message, True
        if self.holds(message):
            del self._leases[message.queue_offset]
        others = deque(each for each in self._lane.waiting if each is not message)
        self._member.demand.ready -= len(self._lane.waiting) - len(others)
        self._lane.waiting = others
        if not others:
            self._lane.paused_until = 0.0
