"""Assigns queues to consumers that leave rebalancing to the broker (Java's `setClientRebalance(false)`).

Any node can compute the assignment: it knows the group's members from their heartbeats, and gets the topic's queues
from the name servers. If it lacks that information, it returns no assignment, and the consumer keeps its queues.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, Final

from broker.consume.pop_waits import ANY_QUEUE
from broker.remoting.incremental import Listing, LongResponses
from broker.remoting.responses import (
    Client,
    body_of,
    respond_when_done,
    start_job,
)
from quorate.remoting.allocation import OWNERS
from quorate.remoting.bodies import (
    MessageQueueAssignment,
    QueryAssignmentRequestBody,
    QueryAssignmentResponseBody,
    SetMessageRequestModeRequestBody,
    TopicRouteData,
    encode_body,
)
from quorate.remoting.codes import PERM_READ, ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.errors import RemotingError
from quorate.remoting.message import MessageQueue

if TYPE_CHECKING:
    from broker.context import BrokerContext

PULL: Final = "PULL"
POP: Final = "POP"
ROUTE_AGE_S: Final = 5.0
ROUTES_MAX: Final = 10_000
QueueCounts = list[tuple[str, int]]
"""The sorted broker names of a topic, each with its number of readable queues."""


class AssignmentProcessor:
    def __init__(self, broker: BrokerContext, long: LongResponses) -> None:
        self._long = long
        self._broker = broker
        self._clock = broker.env.clock
        self._queues: dict[str, tuple[float, QueueCounts]] = {}
        """Caches routes, oldest first. Maps a topic to (the time of the lookup, the topic's readable queues)."""

    def query(self, request: Command, conn: Client) -> bytes | None:
        """Handle QUERY_ASSIGNMENT: tell a consumer which of a topic's queues to read."""
        wanted = body_of(request, QueryAssignmentRequestBody)
        if wanted.strategy_name not in OWNERS:
            remark = f"unknown strategy {wanted.strategy_name!r}: this broker has {', '.join(OWNERS)}"
            return encode_response(request, ResponseCode.INVALID_PARAMETER, remark=remark)
        asked_at, queues = self._queues.get(wanted.topic, (0.0, []))
        if asked_at + ROUTE_AGE_S > self._clock.monotonic() and queues:
            return self._assign(request, conn, wanted, queues)
        if start_job(self._broker.jobs, self._fetch_route, request, conn, wanted):
            return None
        return encode_response(
            request, ResponseCode.SYSTEM_BUSY, remark="[OVERLOAD]too many requests wait for a name server"
        )

    async def _fetch_route(self, request: Command, conn: Client, wanted: QueryAssignmentRequestBody) -> bytes | None:
        try:
            route = await self._broker.registration.route(wanted.topic)
        except RemotingError as error:
            remark = f"no name server returned the queues of topic[{wanted.topic}]: {error}"
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)
        queues = _readable_queues(route) if route is not None else []
        self._queues.pop(wanted.topic, None)
        if len(self._queues) >= ROUTES_MAX:
            del self._queues[next(iter(self._queues))]
        if queues:
            self._queues[wanted.topic] = (self._clock.monotonic(), queues)
        return self._assign(request, conn, wanted, queues)

    def _assign(
        self, request: Command, conn: Client, wanted: QueryAssignmentRequestBody, counts: QueueCounts
    ) -> bytes | None:
        group = self._broker.clients.consumer_group(wanted.consumer_group)
        members = sorted(set(group.rebalancing_ids())) if group is not None else []
        pop = None
        if wanted.message_model != "BROADCASTING":
            pop = self._broker.state.tables.request_modes.get(wanted.topic, wanted.consumer_group)
        # Without a heartbeat of this client its share is unknown, unless all clients get the same.
        if not counts or not (wanted.client_id in members or (pop is not None and pop.share_queues <= 0)):
            body = encode_body(QueryAssignmentResponseBody(message_queue_assignments=None))
            return encode_response(request, ResponseCode.SUCCESS, body=body)
        listing = Listing(request, QueryAssignmentResponseBody(message_queue_assignments=[]), "messageQueueAssignments")

        def steps() -> Iterator[None]:
            for queue in assigned_queues(wanted, counts, members, None if pop is None else pop.share_queues):
                if queue is not None:
                    listing.append(MessageQueueAssignment(message_queue=queue, mode=PULL if pop is None else POP))
                yield None

        return self._long.respond_with(request, conn, listing, steps())

    def set_mode(self, request: Command, conn: Client) -> None:
        """Handle SET_MESSAGE_REQUEST_MODE (`mqadmin setConsumeMode`): set whether a consumer group reads a topic in
        pull mode or POP mode."""
        wanted = body_of(request, SetMessageRequestModeRequestBody)
        share = wanted.pop_share_queue_num if wanted.mode == POP else None
        done = respond_when_done(self._broker.loop, request, conn)
        self._broker.pops.set_mode(conn, wanted.consumer_group, wanted.topic, share, done)


def assigned_queues(
    wanted: QueryAssignmentRequestBody, counts: QueueCounts, members: list[str], share: int | None
) -> Iterator[MessageQueue | None]:
    """Yield the queues that a consumer reads, and None for other work. `members` are its group's sorted client ids.

    A POP consumer has a `share`, and reads its own queues and those of the next `share` members. If that is 0 or less,
    or covers all other members, it reads all queues: one item per broker, with the wildcard queue id ANY_QUEUE.
    """

    def queues() -> Iterator[MessageQueue]:
        return (MessageQueue(wanted.topic, name, number) for name, count in counts for number in range(count))

    total = sum(count for _name, count in counts)
    if share is not None and not 0 < share < len(members) - 1:
        yield from (MessageQueue(wanted.topic, name, ANY_QUEUE) for name, _count in counts)
    elif wanted.message_model == "BROADCASTING":
        yield from queues()
    elif share is not None and len(members) > total:
        yield next(islice(queues(), members.index(wanted.client_id) % total, None))
    else:
        at, remaining = members.index(wanted.client_id), queues()
        for owner in OWNERS[wanted.strategy_name](queues(), total, members):
            queue = None if owner is None else next(remaining)
            yield queue if owner is not None and (owner - at) % len(members) <= (share or 0) else None


def _readable_queues(route: TopicRouteData) -> QueueCounts:
    readable = (each for each in route.queue_datas if each.perm & PERM_READ and each.read_queue_nums > 0)
    return sorted((each.broker_name, each.read_queue_nums) for each in readable)
