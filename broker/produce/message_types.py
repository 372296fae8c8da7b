"""Checks a message's type against its topic's type, and chooses the queue of a message that has a priority."""

from __future__ import annotations

from collections.abc import Iterable

from broker.service import ErrorCode, Failure
from broker.storage.records import find_property
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.message import PROPERTY_PRIORITY, PROPERTY_SHARDING_KEY
from quorate.remoting.message_types import LITE, LITE_UNSUPPORTED, PRIORITY, accepted_types, parse_priority, topic_type

_PRIORITY = PROPERTY_PRIORITY.encode() + b"\x01"
_SHARDING_KEY = PROPERTY_SHARDING_KEY.encode() + b"\x01"


def validate_type(config: TopicConfig, message_type: str) -> Failure | None:
    """Return a failure unless the topic `config` accepts messages of `message_type`, such as "FIFO"."""
    name, accepted = config.topic_name, accepted_types(config.attributes)
    if message_type == LITE or LITE in accepted:
        return Failure(ErrorCode.WRONG_MESSAGE_TYPE, f"cannot send to topic {name}: {LITE_UNSUPPORTED}")
    if message_type in accepted:
        return None
    return Failure(
        ErrorCode.WRONG_MESSAGE_TYPE,
        f"topic {name} accepts {', '.join(accepted)} messages, not {message_type}: send to another topic, or change "
        f"the type with `quorate topic create {name} --type {message_type.lower()}`",
    )


def has_priorities(config: TopicConfig) -> bool:
    """Return whether the topic has the type PRIORITY, which makes each queue id a priority level."""
    return topic_type(config.attributes) == PRIORITY


def priority_queue(config: TopicConfig, messages: Iterable[bytes]) -> int | None:
    """Return the queue for messages that are stored together, or None if priorities do not decide the queue.

    `messages` holds the encoded properties of each message. The highest priority decides, and a priority above the last
    queue's id selects the last queue. A message with a sharding key stays in the queue that keeps it in order.
    """
    if not has_priorities(config):
        return None
    highest = -1
    for properties in messages:
        if find_property(properties, _SHARDING_KEY) is not None:
            return None
        priority = parse_priority(find_property(properties, _PRIORITY))
        if priority is not None:
            highest = max(highest, priority)
    # No consumer would read a queue that is only writable.
    queues = min(config.write_queue_nums, config.read_queue_nums) or config.write_queue_nums
    return min(highest, queues - 1) if highest >= 0 and queues > 0 else None
