"""`PullConsumer`, and functions that pull messages and read or commit offsets. `Inbox` uses these functions too."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Literal

from attrs import frozen

from quorate._session.compression import inflate_if_whole
from quorate._session.filters import Filter, Sql, sql_subscription
from quorate.errors import InvalidArgument, NoRoute, PullFailed, RequestRefused, Unavailable, refusal
from quorate.remoting.bodies import SubscriptionData, tag_subscription
from quorate.remoting.codes import (
    PULL_COMMIT_OFFSET,
    PULL_SUBSCRIPTION,
    PULL_SUSPEND,
    RETRY_TOPIC_PREFIX,
    RequestCode,
    ResponseCode,
)
from quorate.remoting.errors import BodyError, ConnectFailed, ConnectionLost, RequestTimeout
from quorate.remoting.headers import optional
from quorate.remoting.message import PROPERTY_RETRY_TOPIC, SYSFLAG_COMPRESSED, MessageExt, MessageQueue
from quorate.remoting.message_codec import decode_stored_many
from quorate.remoting.pop_info import normal_topic

if TYPE_CHECKING:
    from quorate._session.protocols import Connected

PullStatus = Literal["FOUND", "NO_NEW_MESSAGE", "NO_MATCHED_MESSAGE", "OFFSET_ILLEGAL"]

_STATUS: dict[int, PullStatus] = {
    ResponseCode.SUCCESS: "FOUND",
    ResponseCode.PULL_NOT_FOUND: "NO_NEW_MESSAGE",
    ResponseCode.PULL_RETRY_IMMEDIATELY: "NO_MATCHED_MESSAGE",
    ResponseCode.PULL_OFFSET_MOVED: "OFFSET_ILLEGAL",
}
GRACE_S = 5.0
"""The client's timeout for a pull request is the request's long-poll time plus this many seconds."""


@frozen
class PullResult:
    """The result of one pull. Continue at `next_offset`, whatever the status is."""

    status: PullStatus
    messages: list[MessageExt]
    next_offset: int
    min_offset: int
    max_offset: int
    suggested_broker_id: int = 0
    reset_id: int | None = None
    epoch_end: int | None = None
    """Set if only the leader has changed since the pull's `reset_id`: the end of the queue when that happened."""
    epoch_position: int = 0
    """The end of the log at that time."""


def subscription_of(topic: str, expression: Filter, version: int) -> SubscriptionData:
    """Return the subscription data for a filter. Raises InvalidArgument for a tag expression without tags."""
    if isinstance(expression, Sql):
        return sql_subscription(topic, expression, version)
    try:
        return tag_subscription(topic, expression, version)
    except ValueError as error:
        raise InvalidArgument(str(error)) from error


async def pull_from(
    client: Connected,
    address: str,
    group: str,
    queue: MessageQueue,
    offset: int,
    subscription: SubscriptionData,
    *,
    max_messages: int,
    suspend_s: float,
    commit_offset: int | None = None,
    reset_id: int | None = None,
    inflates: bool = True,
) -> PullResult:
    """Send one pull request to the broker at `address`, which waits up to `suspend_s` seconds for messages.

    This function drops messages whose tag does not match, because the broker compares only the tag's hash. It also
    decompresses bodies if `inflates` is set, and restores the original topic name of messages from the retry topic.

    Raises LeaderChanged as soon as the queue's Raft group has a new leader. Also raises RequestRefused, ConnectFailed,
    ConnectionLost, RequestTimeout or PullFailed. Cancel-safe.
    """
    sys_flag = PULL_SUBSCRIPTION
    if suspend_s > 0:
        sys_flag |= PULL_SUSPEND
    if commit_offset is not None and commit_offset > 0:
        sys_flag |= PULL_COMMIT_OFFSET
    request = client.remoting.request(
        RequestCode.PULL_MESSAGE,
        {
            "consumerGroup": group,
            "topic": queue.topic,
            "queueId": queue.queue_id,
            "queueOffset": offset,
            "maxMsgNums": max_messages,
            "sysFlag": sys_flag,
            "commitOffset": commit_offset or 0,
            "suspendTimeoutMillis": int(suspend_s * 1000),
            "subscription": subscription.sub_string,
            "subVersion": subscription.sub_version,
            "expressionType": subscription.expression_type,
            "resetId": reset_id,
        },
    )
    response = await client.attempts.invoke(
        queue.topic, queue.broker_name, address, request, suspend_s + GRACE_S, is_patient=True
    )
    status = _STATUS.get(response.code)
    if status is None:
        raise refusal(response.code, response.remark, address)
    messages: list[MessageExt] = []
    if status == "FOUND":
        try:
            messages = decode_stored_many(response.body)
        except BodyError as error:
            raise PullFailed(f"messages from {address} cannot be read: {error}") from error
        if subscription.tags_set:
            messages = [message for message in messages if matches(message, subscription)]
        messages = [prepare(client, queue, message, inflates) for message in messages]
    ext = response.ext
    return PullResult(
        status,
        messages,
        optional(ext, "nextBeginOffset", int, offset),
        optional(ext, "minOffset", int, 0),
        optional(ext, "maxOffset", int, 0),
        optional(ext, "suggestWhichBrokerId", int, 0),
        optional(ext, "resetId", int, reset_id),
        optional(ext, "epochEnd", int, None),
        optional(ext, "epochPosition", int, 0),
    )


def matches(message: MessageExt, subscription: SubscriptionData) -> bool:
    """Return whether the message's tag matches `subscription`.

    The client must check this because brokers filter only by the tag's hash, and hashes can collide.
    """
    return not subscription.tags_set or message.tags in subscription.tags_set


def prepare(client: Connected, queue: MessageQueue, message: MessageExt, inflates: bool = True) -> MessageExt:
    """Prepare a pulled message for delivery: set its broker name, and decompress its body if possible.

    A message from the retry topic also gets the name of its original topic back.
    """
    message.broker_name = queue.broker_name
    retry_topic = message.properties.get(PROPERTY_RETRY_TOPIC)
    if retry_topic and message.topic.startswith(RETRY_TOPIC_PREFIX):
        message.topic = normal_topic(message.topic.removeprefix(RETRY_TOPIC_PREFIX), retry_topic)
    return inflate_if_whole(message, client.log) if message.sys_flag & SYSFLAG_COMPRESSED and inflates else message


class PullConsumer:
    """A low-level consumer that leaves the choice of queues and offsets to you. Create one with `Client.pull_consumer`.

    It reads and commits offsets under a consumer group's name, but does not join the group or lock queues.
    """

    def __init__(self, client: Connected, group: str, *, inflates: bool = True) -> None:
        self._client = client
        self._inflates = inflates
        self.group = group

    async def queues(self, topic: str) -> list[MessageQueue]:
        """Ask a name server for the topic's readable queues. Raises NoRoute. Cancel-safe."""
        return list((await self._client.routes.refresh(topic)).readable)

    async def pull(
        self,
        queue: MessageQueue,
        offset: int,
        *,
        max_messages: int = 32,
        filter: str | Sql = "*",
        suspend: float = 0.0,
        timeout: float = 3.0,
    ) -> PullResult:
        """Pull messages from `queue`, starting at `offset`. Waits up to `suspend` seconds for one to arrive.

        After a lost connection or a leader change, the pull is retried until `suspend` + `timeout` seconds have passed.

        Raises InvalidArgument if `filter` has no tag or is an invalid SQL92 expression. Also raises NoRoute,
        RequestRefused, Unavailable or PullFailed. Cancel-safe.
        """
        client, clock = self._client, self._client.clock
        subscription = subscription_of(queue.topic, filter, clock.wall_ms())
        if subscription.expression_type == "TAG":
            subscription.sub_version = 0  # as in Java, which tells the broker that this is no member of the group
        await client.routes.get(queue.topic)
        deadline = clock.monotonic() + suspend + timeout
        tried: list[str] = []
        problem = "no member known"
        while clock.monotonic() < deadline:
            address = next((a for a in client.routes.members_of(queue.broker_name) if a not in tried), None)
            if address is None:
                tried.clear()
                with clock.move_on_at(deadline):
                    await clock.sleep(client.retry_pause())
            else:
                tried.append(address)
                wait_s = min(suspend, max(0.0, deadline - timeout - clock.monotonic()))
                try:
                    return await pull_from(
                        client,
                        address,
                        self.group,
                        queue,
                        offset,
                        subscription,
                        max_messages=max_messages,
                        suspend_s=wait_s,
                        inflates=self._inflates,
                    )
                except (ConnectFailed, ConnectionLost, RequestTimeout) as error:
                    problem = str(error)
                    client.routes.check_certificates(client.routes.members_of(queue.broker_name))
                except RequestRefused as error:
                    if error.code == ResponseCode.SUBSCRIPTION_PARSE_FAILED:
                        raise InvalidArgument(error.remark) from error
                    if error.code not in (ResponseCode.SYSTEM_BUSY, ResponseCode.SERVICE_NOT_AVAILABLE):
                        raise
                    problem = str(error)
            with clock.move_on_at(deadline):
                try:
                    await client.routes.refresh(queue.topic)
                except (NoRoute, RequestRefused) as error:
                    problem = str(error)
        raise Unavailable(f"queue {queue} could not be pulled: {problem}", maybe_done=False)

    async def query(self, queue: MessageQueue, *, timeout: float = 5.0) -> int | None:
        """Return the group's committed offset in `queue`, or None. Raises RequestRefused or Unavailable."""
        return await query_offset(self._client, self.group, queue, timeout=timeout)

    async def commit(self, queue: MessageQueue, offset: int, *, timeout: float = 3.0) -> None:
        """Commit the group's offset in `queue` and wait until it is stored. Raises RequestRefused or Unavailable.

        The last write wins. In a failover the request is retried, and its first attempt may overwrite a later commit.
        A work queue is not rewound over finished tasks, and rejects an offset beyond its end.
        """
        try:
            await update_offset(self._client, self.group, queue, offset, timeout=timeout)
        except RequestRefused as error:
            if error.code != ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
                raise
            await self.pull(queue, offset, max_messages=1, timeout=timeout)  # a pull makes the broker create the group
            await update_offset(self._client, self.group, queue, offset, timeout=timeout)

    async def max_offset(self, queue: MessageQueue, *, timeout: float = 3.0) -> int:
        """Return the offset that the queue's next message will get. Raises RequestRefused or Unavailable."""
        return await _offset(self._client, RequestCode.GET_MAX_OFFSET, queue, timeout)

    async def min_offset(self, queue: MessageQueue, *, timeout: float = 3.0) -> int:
        """Return the offset of the queue's oldest retained message. Raises RequestRefused or Unavailable."""
        return await _offset(self._client, RequestCode.GET_MIN_OFFSET, queue, timeout)

    async def search(self, queue: MessageQueue, timestamp_ms: int, *, timeout: float = 3.0) -> int:
        """Return the offset of the first message stored at or after `timestamp_ms` (Unix time).

        Raises RequestRefused or Unavailable.
        """
        return await search_offset(self._client, queue, timestamp_ms, timeout=timeout)


def _queue_fields(queue: MessageQueue) -> dict[str, object]:
    return {"topic": queue.topic, "queueId": queue.queue_id}


async def query_offset(
    client: Connected, group: str, queue: MessageQueue, *, timeout: float = 5.0, is_held: bool = False
) -> int | None:
    """Return a consumer group's committed offset in `queue`, or None if there is none.

    Set `is_held` if the caller is already consuming the queue and may ignore the result. If the topic was recreated,
    the broker then knows that the caller's own offset still needs correcting.
    """
    return (await query_offset_and_reset(client, group, queue, timeout=timeout, is_held=is_held))[0]


async def query_offset_and_reset(
    client: Connected, group: str, queue: MessageQueue, *, timeout: float = 5.0, is_held: bool = False
) -> tuple[int | None, int]:
    """Return the result of `query_offset`, and the id of that offset's latest reset, or 0."""
    # If the topic was recreated, the caller's position is stale, so the broker must not assume that it was reset.
    held = {"isHeld": True} if is_held else {}
    response = await client.call_group(
        queue.broker_name,
        queue.topic,
        RequestCode.QUERY_CONSUMER_OFFSET,
        # Without setZeroIfNotFound=False, a broker returns 0 for a queue whose first message is still in memory.
        {"consumerGroup": group, **_queue_fields(queue), "setZeroIfNotFound": False, **held},
        accept=(ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND),
        timeout=timeout,
    )
    is_found = response.code == ResponseCode.SUCCESS and "offset" in response.ext
    return int(response.ext["offset"]) if is_found else None, optional(response.ext, "resetId", int, 0)


async def update_offset(
    client: Connected,
    group: str,
    queue: MessageQueue,
    offset: int,
    *,
    timeout: float = 3.0,
    unless: Callable[[], bool] | None = None,
    reset_id: int | None = None,
    is_first: bool = False,
    lock: dict[str, object] | None = None,
    sent_back_at: int = 0,
) -> bool:
    """Commit a consumer group's offset in `queue`.

    Returns False if the broker ignored the commit because an operator has reset the group's offset. `unless` is an
    optional callback that stops the retries by returning True. Quorate also ignores the commit if `reset_id` is
    outdated, if it `is_first` and the group has an offset, or if the header fields in `lock` are not the holder's.
    So it does if the log has lost the retries before the position `sent_back_at`.
    """
    fence = {"resetId": reset_id, "isFirst": is_first or None, "sentBackAt": sent_back_at or None, **(lock or {})}
    response = await client.call_group(
        queue.broker_name,
        queue.topic,
        RequestCode.UPDATE_CONSUMER_OFFSET,
        {"consumerGroup": group, "commitOffset": offset, **_queue_fields(queue), **fence},
        timeout=timeout,
        unless=unless,
    )
    return "previously reset" not in (response.remark or "")  # the code is SUCCESS, as with RocketMQ


async def search_offset(
    client: Connected, queue: MessageQueue, timestamp_ms: int, *, timeout: float = 3.0, now_ms: int | None = None
) -> int:
    """Return the offset of the first message in `queue` that was stored at or after `timestamp_ms`.

    If that was read from this host's clock, pass the present time as `now_ms`, in case the clock is ahead.
    """
    response = await client.call_group(
        queue.broker_name,
        queue.topic,
        RequestCode.SEARCH_OFFSET_BY_TIMESTAMP,
        {"timestamp": timestamp_ms, **_queue_fields(queue)} | ({} if now_ms is None else {"sentAt": now_ms}),
        timeout=timeout,
    )
    return optional(response.ext, "offset", int, 0)


async def _offset(client: Connected, code: RequestCode, queue: MessageQueue, timeout: float) -> int:
    response = await client.call_group(queue.broker_name, queue.topic, code, _queue_fields(queue), timeout=timeout)
    return optional(response.ext, "offset", int, 0)


async def max_offset(client: Connected, queue: MessageQueue, *, timeout: float = 3.0) -> int:
    return await _offset(client, RequestCode.GET_MAX_OFFSET, queue, timeout)
