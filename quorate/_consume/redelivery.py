"""Sends failed messages back to the broker, for later redelivery or the dead-letter queue."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import trio

from quorate._consume.assigned_queue import AssignedQueue
from quorate._consume.message import DEAD_LETTER
from quorate._consume.pop import PopBatch
from quorate._session.arguments import DELAYS_S
from quorate.errors import InvalidArgument, QuorateError, RequestRefused, Unavailable
from quorate.remoting.bodies import SubscriptionGroupConfig, decode_body
from quorate.remoting.codes import RETRY_TOPIC_PREFIX, RequestCode, ResponseCode
from quorate.remoting.errors import BodyError
from quorate.remoting.headers import optional
from quorate.remoting.message import (
    PROPERTY_CHOSEN_ID,
    PROPERTY_DELAY,
    PROPERTY_MAX_RECONSUME_TIMES,
    PROPERTY_ORIGIN_MESSAGE_ID,
    PROPERTY_RECONSUME_TIME,
    PROPERTY_RETRY_TOPIC,
    PROPERTY_TIMER_DELAY_MS,
    Message,
    MessageExt,
    MessageQueue,
)

if TYPE_CHECKING:
    from quorate._consume.core import MessageSource
    from quorate._session.instance import ClientInstance
    from quorate.producer import Producer

CONFIG_VALID_S = 5.0
"""How long a consumer relies on the group's limit of retries."""


class Redelivery:
    """Returns a consumer's failed messages to the broker for redelivery, in both pull and POP mode."""

    def __init__(
        self, client: ClientInstance, producer: Producer, group: str, max_reconsume_times: int | None, *, orderly: bool
    ) -> None:
        """Set up redelivery for the consumer group `group`. Raises InvalidArgument.

        `max_reconsume_times` limits the redeliveries of a message. If it is None, the limit in the group's settings
        applies.
        """
        if max_reconsume_times is not None and not isinstance(max_reconsume_times, int):
            raise InvalidArgument(f"max_reconsume_times must be a whole number, not {max_reconsume_times!r}")
        self._client = client
        self._producer = producer
        self._group = group
        self._limit = max_reconsume_times
        self._orderly = orderly
        self._config: SubscriptionGroupConfig | None = None
        """The group's settings, as far as `refresh_limit` has fetched them."""
        self._config_due_at = -math.inf
        self._fetching = trio.Lock()
        self.has_locks = False
        """Whether the group locks its queues. Apache's brokers then make any send to its retry topic a dead letter."""

    async def refresh_limit(self, queue: MessageQueue) -> None:
        """Learn the group's limit of retries, which a consumer that retries locally must apply itself."""
        async with self._fetching:
            if self._limit is None and self._client.clock.monotonic() >= self._config_due_at:
                defaults = SubscriptionGroupConfig(group_name=self._group)
                self._config = await self._fetch_config(queue, defaults) or self._config
                self._config_due_at = self._client.clock.monotonic() + (CONFIG_VALID_S if self._config else 0.5)

    async def _fetch_config(
        self, queue: MessageQueue, unsupported: SubscriptionGroupConfig | None = None
    ) -> SubscriptionGroupConfig | None:
        """Return the group's settings if they can be fetched, or `unsupported` if the broker is RocketMQ 4."""
        try:
            response = await self._client.call_group(
                queue.broker_name, queue.topic, RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG, {"group": self._group}
            )
            return decode_body(response.body, SubscriptionGroupConfig)
        except (RequestRefused, Unavailable, BodyError) as error:
            self._client.log.debug("group's limit of retries unknown", group=self._group, reason=str(error))
            is_old = isinstance(error, RequestRefused) and error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED
            return unsupported if is_old else None

    def is_exhausted(self, message: MessageExt) -> bool:
        """Return whether the message has reached `max_reconsume_times`, or else the group's limit if that is known."""
        limit = self._config.retry_max_times if self._limit is None and self._config is not None else self._limit
        return limit is not None and message.reconsume_times >= limit

    def becomes_dead_letter(self, message: MessageExt, delay_level: int) -> bool:
        """Return whether the failed `message` goes to the dead-letter queue instead of being redelivered."""
        return delay_level == DEAD_LETTER or self.is_exhausted(message)

    def stays(self, message: MessageExt, delay_level: int) -> bool:
        """Return whether a failed message is retried locally instead of being sent back to the broker.

        Consumers retry locally to preserve the order of a queue or a key. They then send back only dead letters.
        """
        return self._orderly and not self.becomes_dead_letter(message, delay_level)

    async def send_back(
        self,
        message: MessageExt,
        held: MessageSource,
        delay_level: int,
        delay_s: float | None = None,
        error: tuple[str, str] | None = None,
    ) -> bool:
        """Send the message back to the broker for redelivery, and return whether that succeeded.

        `held` is the `AssignedQueue` or `PopBatch` that delivered the message. `delay_s` is the redelivery delay in
        seconds. It overrides `delay_level`, except on brokers that support only delay levels. `error` has the type and
        the text of the handler's exception.
        """
        if isinstance(held, PopBatch) and not held.holds(message):
            return True
        queue = held.queue
        delay_ms = None if delay_s is None else math.ceil(delay_s * 1000)
        if self.becomes_dead_letter(message, delay_level):
            delay_level, delay_ms = DEAD_LETTER, None
        # Without a level, a broker that knows only levels rejects the request instead of redelivering too early.
        is_beyond_levels = delay_ms is not None and delay_ms > DELAYS_S[-1] * 1000 and not self.has_locks
        try:
            response = await self._client.call_group(
                queue.broker_name,
                queue.topic,
                RequestCode.CONSUMER_SEND_MSG_BACK,
                {
                    "offset": message.physical_offset,
                    "group": self._group,
                    "delayLevel": None if is_beyond_levels else delay_level,
                    "delayMs": delay_ms,
                    "failedMs": self._client.clock.wall_ms(),
                    "originMsgId": _origin_of(message),
                    "originTopic": message.topic,
                    "unitMode": False,
                    "withPosition": True,
                    "maxReconsumeTimes": self._limit,
                    "reconsumeTimes": message.reconsume_times if self._orderly else None,
                    **({} if error is None else {"errorType": error[0], "errorText": error[1]}),
                },
            )
            if isinstance(held, AssignedQueue):
                held.sent_back(optional(response.ext, "epoch", int, 0), optional(response.ext, "position", int, 0))
            return True
        except (RequestRefused, Unavailable) as refusal:
            self._client.log.warning(
                "send-back failed" + ("" if self.has_locks else ", sending to the retry topic"),
                group=self._group,
                message_id=message.message_id,
                reason=str(refusal),
            )
        if self.has_locks and delay_level != DEAD_LETTER:
            return False
        return await self._send_to_retry_topic(message, delay_level, delay_ms)

    async def _send_to_retry_topic(self, message: MessageExt, delay_level: int, delay_ms: int | None) -> bool:
        """Send a copy of the message directly to the consumer group's retry topic, on any Raft group."""
        properties = {
            **message.properties,
            PROPERTY_RETRY_TOPIC: message.topic,
            PROPERTY_RECONSUME_TIME: str(message.reconsume_times + 1),
            PROPERTY_DELAY: str(delay_level if delay_level > 0 else 3 + message.reconsume_times),
            PROPERTY_ORIGIN_MESSAGE_ID: _origin_of(message),
        }
        properties.pop(PROPERTY_CHOSEN_ID, None)  # a later retry is no repeat of this one
        if delay_ms is not None:
            # These would take precedence over the delay, or make the copy a half message.
            stale = (PROPERTY_DELAY, "TRAN_MSG")
            properties = {k: v for k, v in properties.items() if k not in stale and not k.startswith("TIMER_")}
            properties[PROPERTY_TIMER_DELAY_MS] = str(delay_ms)
        # The broker moves a message to the dead-letter queue once its redelivery count exceeds this limit.
        limit = message.reconsume_times if delay_level == DEAD_LETTER else self._limit
        if limit is not None:
            properties[PROPERTY_MAX_RECONSUME_TIMES] = str(limit)
        topic = RETRY_TOPIC_PREFIX + self._group
        copy = Message(topic=topic, body=message.body, flag=message.flag, properties=properties)
        try:
            await self._producer.send(copy)
            return True
        except QuorateError as error:
            self._client.log.warning("message kept for another try", message_id=message.message_id, reason=str(error))
            return False

    async def may_interrupt(self, message: MessageExt, queue: MessageQueue) -> bool:
        """Return whether the broker would redeliver `message` if the consumer reported it as failed now.

        Returns False if the broker would make it a dead letter, or if the group's settings cannot be fetched.
        """
        if (config := await self._fetch_config(queue)) is None:
            return False
        limit = config.retry_max_times if self._limit is None else self._limit
        return config.retry_queue_nums > 0 and message.reconsume_times < limit


PopRedelivery = Redelivery
"""Alias for compatibility with release 0.2.0."""


def _origin_of(message: MessageExt) -> str:
    """Return the broker-assigned id of the original message, before any redelivery."""
    return message.properties.get(PROPERTY_ORIGIN_MESSAGE_ID) or message.offset_message_id
