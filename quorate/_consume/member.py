"""The base class of consumer group members: subscriptions, start offsets, queue locks and registration."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING

import trio
from attrs import frozen

from quorate._session.arguments import Start, start_of
from quorate._session.filters import Filter
from quorate.errors import AccessDenied, InvalidArgument, NoRoute, NoTopic, RequestRefused, Unavailable
from quorate.pull import max_offset, query_offset_and_reset, search_offset, subscription_of, update_offset
from quorate.remoting.bodies import (
    ConsumerData,
    ConsumerRunningInfo,
    ConsumeStatus,
    LockBatchRequestBody,
    LockBatchResponseBody,
    ProcessQueueInfo,
    decode_body,
    encode_body,
)
from quorate.remoting.codes import RETRY_TOPIC_PREFIX, RequestCode
from quorate.remoting.errors import BodyError, ConnectFailed, ConnectionLost, RequestTimeout
from quorate.remoting.headers import optional
from quorate.remoting.message import MessageQueue
from quorate.remoting.names import validate_subscription

if TYPE_CHECKING:
    from quorate._session.instance import ClientInstance

LOCK_VALID_S = 30.0
"""How long the client relies on a queue lock after requesting it. The broker keeps the lock longer, for 60 s."""
NO_ROUTE_S = 1.0
"""How long a topic must lack a route before a warning is logged. Also the interval between route lookups."""
CLOCKS_DIFFER_MS = 5_000
"""Margin for clock skew between client and broker.

With `start="last"`, a queue that appears after this member joined is read from the join time minus this margin.
"""


def by_raft_group(queues: Iterable[MessageQueue]) -> dict[str, list[MessageQueue]]:
    found: dict[str, list[MessageQueue]] = {}
    for queue in queues:
        found.setdefault(queue.broker_name, []).append(queue)
    return found


@frozen(kw_only=True)
class MemberOptions:
    """The subscription options that pull and POP consumers have in common."""

    group: str
    filters: Mapping[str, Filter]
    orderly: bool
    start: Start
    batch_size: int
    consume_retries: bool
    rebalance_interval: float
    max_buffered_bytes: int | None = None

    def check(self) -> None:
        """Validate the options. Raises InvalidArgument."""
        if not self.filters:
            raise InvalidArgument("a consumer needs a topic")
        for topic in self.filters:
            # Brokers would reject every pull, which would look like an empty topic.
            if problem := validate_subscription(self.group, topic):
                raise InvalidArgument(problem)
        if not 1 <= self.batch_size <= 1024:
            raise InvalidArgument("batch_size must be 1 to 1024")
        interval = self.rebalance_interval
        if not isinstance(interval, int | float) or not interval >= 0:
            raise InvalidArgument(f"rebalance_interval must be a number of seconds, not {interval!r}")
        limit = self.max_buffered_bytes
        if limit is not None and (not isinstance(limit, int) or limit < 1):
            raise InvalidArgument(f"max_buffered_bytes must be a whole number above 0, not {limit!r}")


class Member(ABC):
    """A member of a consumer group. `PullMember` owns and pulls queues; `PopMember` pops from all queues."""

    def __init__(self, client: ClientInstance, options: MemberOptions) -> None:
        options.check()
        self._client = client
        self._clock = client.clock
        self.group = options.group
        self.orderly = options.orderly
        self.retry_topic = RETRY_TOPIC_PREFIX + self.group
        self._start = start_of(options.start)
        self._rebalance_interval = options.rebalance_interval
        version = self._clock.wall_ms()
        self._started_ms = version
        self._subscriptions = {topic: subscription_of(topic, text, version) for topic, text in options.filters.items()}
        if options.consume_retries:
            self._subscriptions.setdefault(self.retry_topic, subscription_of(self.retry_topic, "*", version))
        self._rebalance_wanted = trio.Event()
        self._queues_at_joining: dict[str, frozenset[MessageQueue]] = {}
        self._ends: dict[MessageQueue, int] = {}
        """The start offsets chosen for `start="last"` in queues where the group had no offset."""
        self._locked_since: dict[str, int] = {}
        """By Raft group, a number that grows whenever the broker gives this member a lock that it did not have."""
        self._registered_at = 0.0
        self._is_paused = self._expects_retry = False
        self._missing_topics: dict[str, float] = {}
        """When each topic was first found to have no route, or infinity once the warning has been logged."""
        self.has_unregistered = False
        self.on_error: Callable[[Exception], None] | None = None
        """Takes the exception of a rebalance, such as a strategy's. The member then keeps its locks until it leaves."""
        self.expects_order_keys = False
        """Whether the next pulled message without an `order_key` causes a warning."""
        self.joined = trio.Event()
        """Set once this member is in its group. It may still be waiting for other members to release its queues."""
        self.assigned = trio.Event()
        """Set after the first complete rebalance, whether or not this member was assigned a queue."""

    @property
    @abstractmethod
    def queues(self) -> list[MessageQueue]:
        """The queues that this member consumes from, sorted. Includes the queues of the retry topic."""

    @abstractmethod
    async def _rebalance(self) -> bool:
        """Update the set of queues that this member consumes, to match the current routes and group members.

        Returns False if part of the update has to be retried.
        """

    async def wait_ready(self) -> None:  # noqa: B027
        """Wait until `subscribe` may yield. A member that shares the group's offsets need not wait."""

    def wants(self, topic: str) -> bool:
        return topic in self._subscriptions

    async def _rebalance_forever(self) -> None:
        """Join the group, then rebalance periodically and on request until cancelled."""
        for topic in sorted(self._subscriptions):
            try:
                route = await self._client.routes.refresh(topic)
                self._queues_at_joining[topic] = frozenset(route.readable)
            except (NoRoute, RequestRefused) as error:
                self._report_missing_route(topic, error)
        # The heartbeat loop triggers a rebalance once all brokers know this member.
        self._client.heartbeat_soon()
        while True:
            await self._rebalance_wanted.wait()
            self._rebalance_wanted = trio.Event()
            expects_retry, self._expects_retry = self._expects_retry, False
            try:
                balanced = await self._rebalance()
            except Exception as error:
                if self.on_error is None:
                    raise
                self.on_error(error)
                await trio.sleep_forever()
            if balanced:
                # A queue that lacks an offset later may have been recreated, so it is read from the time of joining.
                self._queues_at_joining.clear()
                self._ends.clear()
                self.joined.set()
                self.assigned.set()
            # The name servers may learn of a new retry topic only after the send-back has succeeded.
            with self._clock.move_on_after(self._rebalance_interval if balanced and not expects_retry else 1.0):
                await self._rebalance_wanted.wait()
            self._rebalance_wanted.set()

    def rebalance_soon(self) -> None:
        """Request a rebalance, because the group's members may have changed."""
        self._rebalance_wanted.set()

    def expect_retry(self) -> None:
        """Request a rebalance if the group's retry topic has no cached route yet.

        Call this after sending a message back for redelivery, which may have made the broker create the retry topic.
        """
        if self.wants(self.retry_topic) and self._client.routes.known(self.retry_topic) is None:
            self._expects_retry = True
            self.rebalance_soon()

    def _report_missing_route(self, topic: str, error: Exception) -> None:
        """Warn once that a topic has no route, because a mistyped name would otherwise look like an empty topic.

        The warning is delayed by `NO_ROUTE_S` seconds, since a send may be about to create the topic. It is omitted if
        the topic had a route before: that indicates an outage, which `OutageMonitor` logs.
        """
        log, now = self._client.log, self._clock.monotonic()
        since = self._missing_topics.setdefault(topic, now)
        is_known = topic == self.retry_topic or any(queue.topic == topic for queue in self.queues)
        if is_known or now < since + NO_ROUTE_S:
            log.debug("no route yet", topic=topic, reason=str(error))
            return
        self._missing_topics[topic] = math.inf
        if isinstance(error, NoTopic):
            log.warning("there is no such topic, waiting until there is", topic=topic, group=self.group)
        else:
            log.warning("no route to the topic, still trying", topic=topic, group=self.group, reason=str(error))

    def _report_pause(self, is_paused: bool) -> None:
        """Warn that the consumer group is paused, once per pause and for all queues together."""
        if is_paused and not self._is_paused:
            self._client.log.warning("the group is paused, waiting until it is resumed", group=self.group)
        self._is_paused = is_paused

    def _register(self) -> None:
        """Request an early heartbeat, which registers this consumer with the brokers.

        This happens at most once per second. Heartbeats and rebalances trigger each other, and would otherwise loop.
        """
        now = self._clock.monotonic()
        if now >= self._registered_at + 1.0:
            self._registered_at = now
            self._client.heartbeat_soon()

    # ------------------------------------------------------------------------------------------------ offsets and locks

    async def _start_offset(self, queue: MessageQueue) -> tuple[int, int]:
        """Return the group's offset in `queue`, or else that of the `start` option, and the id of the latest reset."""
        stored, reset_id = await query_offset_and_reset(self._client, self.group, queue)
        if stored is not None:
            return stored, reset_id
        offset = await self._first_offset(queue)
        if self._start != "first" and queue.topic != self.retry_topic:
            # Store it now, because after a crash the next member may choose a later start.
            is_stored = await update_offset(self._client, self.group, queue, offset, is_first=True)
            if not is_stored:
                stored, reset_id = await query_offset_and_reset(self._client, self.group, queue)
        return offset if stored is None else stored, reset_id

    async def _first_offset(self, queue: MessageQueue) -> int:
        """Return the offset at which a group without a stored offset starts in the queue."""
        if queue.topic == self.retry_topic or self._start == "first":
            return 0
        if self._start != "last":
            return await search_offset(self._client, queue, self._start)
        if queue not in self._ends:
            if queue in self._queues_at_joining.get(queue.topic, ()):
                self._ends[queue] = await max_offset(self._client, queue)
            else:  # a new queue, whose messages may have arrived after this member joined
                since_ms, now_ms = self._started_ms - CLOCKS_DIFFER_MS, self._clock.wall_ms()
                self._ends[queue] = await search_offset(self._client, queue, since_ms, now_ms=now_ms)
        return self._ends[queue]

    async def _lock(self, queues: list[MessageQueue]) -> dict[MessageQueue, float]:
        """Ask the brokers to lock `queues`, which are all in one Raft group, for this consumer.

        Returns a mapping from each locked queue to the monotonic time until which the consumer may rely on the lock.
        """
        return await self._request_locks(queues[0], queues, {}, LOCK_VALID_S) or {}

    async def _request_locks(
        self, via: MessageQueue, queues: list[MessageQueue], fields: Mapping[str, object], valid_s: float
    ) -> dict[MessageQueue, float] | None:
        """Send LOCK_BATCH_MQ with the header `fields` to the Raft group of the queue `via`. Return None on failure."""
        until, body = self._clock.monotonic() + valid_s, self._lock_body(queues)
        fence = self._client.lock_fence(is_release=False)
        try:
            response = await self._client.call_group(
                via.broker_name, via.topic, RequestCode.LOCK_BATCH_MQ, {**fields, **fence}, body
            )
            if "hasOmitted" in response.ext:  # let the next request release the locks whose grant got lost
                self._client.lock_fence(is_release=True)
            since = optional(response.ext, "lockedSince", int, 0)
            self._locked_since[via.broker_name] = max(since, self._locked_since.get(via.broker_name, 0))
            return dict.fromkeys(decode_body(response.body, LockBatchResponseBody).lock_ok_mq_set, until)
        except (RequestRefused, Unavailable, BodyError) as error:
            self._client.log.debug("locks not granted", broker=via.broker_name, reason=str(error))
            if not isinstance(error, AccessDenied):
                return None
        topics = sorted({queue.topic for queue in queues})
        granted: dict[MessageQueue, float] = {}
        for topic in topics if len(topics) > 1 else ():  # the missing right may be that on only one of them
            of_topic = [each for each in queues if each.topic == topic]
            granted |= await self._request_locks(via, of_topic, fields, valid_s) or {}
        return granted

    async def _unlock(self, queues: list[MessageQueue]) -> None:
        async def send_to(name: str, held: list[MessageQueue]) -> None:
            fence, body = self._client.lock_fence(is_release=True), self._lock_body(held)
            try:
                await self._client.call_group(
                    name, held[0].topic, RequestCode.UNLOCK_BATCH_MQ, fence, body, timeout=1.0
                )
            except (RequestRefused, Unavailable) as error:
                self._client.log.debug("locks not released", broker=name, reason=str(error))

        async with trio.open_nursery() as nursery:
            for name, held in by_raft_group(queues).items():
                nursery.start_soon(send_to, name, held)

    def _lock_body(self, queues: list[MessageQueue]) -> bytes:
        client_id = self._client.client_id
        return encode_body(LockBatchRequestBody(consumer_group=self.group, client_id=client_id, mq_set=sorted(queues)))

    # ----------------------------------------------------------------------------------------------- reports to brokers

    def heartbeat_data(self) -> ConsumerData:
        where = {"last": "CONSUME_FROM_LAST_OFFSET", "first": "CONSUME_FROM_FIRST_OFFSET"}
        return ConsumerData(
            group_name=self.group,
            consume_from_where=where.get(str(self._start), "CONSUME_FROM_TIMESTAMP"),
            subscription_data_set=[self._subscriptions[topic] for topic in sorted(self._subscriptions)],
        )

    def _running_info(self, failed: int, queues: dict[MessageQueue, ProcessQueueInfo]) -> bytes:
        info = ConsumerRunningInfo(
            properties={
                "PROP_CONSUME_TYPE": "CONSUME_PASSIVELY",
                "PROP_CLIENT_VERSION": "V5_3_3",
                "PROP_CONSUMER_START_TIMESTAMP": str(self._started_ms),
                "PROP_CONSUMEORDERLY": "true" if self.orderly else "false",
                "PROP_THREADPOOL_CORE_SIZE": "1",
            },
            subscription_set=[self._subscriptions[topic] for topic in sorted(self._subscriptions)],
            mq_table=queues,
            status_table={topic: ConsumeStatus(consume_failed_msgs=failed) for topic in sorted(self._subscriptions)},
        )
        return encode_body(info)

    async def _unregister(self) -> None:
        """Tell every connected broker that this consumer is leaving its group (UNREGISTER_CLIENT).

        The other members can then take over its queues without waiting for the 120 s heartbeat timeout.
        """
        self.has_unregistered = True
        client = self._client
        addresses = [
            address for address in client.remoting.connected_addresses() if address in client.routes.broker_addresses()
        ]
        fields = {"clientID": client.client_id, "consumerGroup": self.group, **client.lock_fence(is_release=True)}

        async def send_to(address: str) -> None:
            request = client.remoting.request(RequestCode.UNREGISTER_CLIENT, fields)
            try:
                await client.remoting.invoke(address, request, 1.0)
            except (ConnectFailed, ConnectionLost, RequestTimeout) as error:
                client.log.debug("unregistering failed", broker=address, reason=str(error))

        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(send_to, address)
