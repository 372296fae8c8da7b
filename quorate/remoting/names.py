"""Validates topic and consumer group names by RocketMQ's rules, and recognizes the names of system topics."""

from __future__ import annotations

import re
from typing import Final

from quorate._limits import GROUP_NAME_CHARS, TOPIC_NAME_CHARS
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX

TOPIC_NAME_LIMIT: Final = TOPIC_NAME_CHARS
GROUP_NAME_LIMIT: Final = GROUP_NAME_CHARS
SYSTEM_NAMES = frozenset(
    {"TBW102", "SELF_TEST_TOPIC", "OFFSET_MOVED_EVENT", "SCHEDULE_TOPIC_XXXX", "BenchmarkTest", "CHECKPOINT_TOPIC"}
)
_NAME = re.compile(r"^[%|a-zA-Z0-9_-]+$")


def validate_topic(name: str) -> str | None:
    """Return RocketMQ's error message for an invalid topic name, or None if the name is valid."""
    if not name.strip():
        return "The specified topic is blank."
    if _NAME.fullmatch(name) is None:
        return "The specified topic contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$"
    if len(name) > TOPIC_NAME_LIMIT:
        return "The specified topic is longer than topic max length."
    return None


def validate_group(name: str) -> str | None:
    """Return RocketMQ's error message for an invalid group name, or None if the name is valid."""
    if not name.strip():
        return "the specified group is blank"
    name = name[: 2 * GROUP_NAME_LIMIT]  # bounds the work and the message
    if _NAME.fullmatch(name) is None:
        return f"the specified group[{name}] contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$"
    if len(name) > GROUP_NAME_LIMIT:
        return f"the specified group[{name}] is longer than group max length {GROUP_NAME_LIMIT}."
    return None


def validate_subscription(group: str, topic: str) -> str | None:
    """Return an error message if `group` cannot subscribe to `topic` because of an invalid name, otherwise None."""
    for prefix in (RETRY_TOPIC_PREFIX, DLQ_TOPIC_PREFIX):
        if topic.startswith(prefix):  # retry and dead-letter topics may exceed the usual length limit
            return validate_group(group) or validate_group(topic.removeprefix(prefix))
    return validate_group(group) or validate_topic(topic)


def validate_size(what: str, size: int, limit: int, unit: str = "characters") -> str | None:
    """Return an error message that names the limit if `size` exceeds it, otherwise None."""
    return None if size <= limit else f"{what} has {size} {unit}, over the limit of {limit}"


def is_system(name: str) -> bool:
    """Return whether `name` is a retry topic, a dead-letter topic, or a topic that RocketMQ reserves."""
    return name in SYSTEM_NAMES or name.startswith(("%RETRY%", "%DLQ%", "RMQ_SYS_", "rmq_sys_"))


def in_namespace(name: str, namespace: str) -> str:
    """Return the stored name of the topic or group that a client in `namespace` knows as `name`."""
    prefix, rest = _split(name)
    return f"{prefix}{namespace}%{rest.removeprefix(f'{namespace}%')}"


def possible_origins(group: str, named: str) -> list[str]:
    """Return the topics that the RETRY_TOPIC of a group's retry may mean.

    Java's orderly consumer leaves out the namespace, with which the group's name begins too.
    """
    namespace, separator, _rest = group.partition("%")
    return list(dict.fromkeys((named, in_namespace(named, namespace)))) if separator and named else [named]


def local_name(name: str, namespace: str) -> str:
    """Return the name by which a client in `namespace` knows the stored topic or group `name`."""
    prefix, rest = _split(name)
    return prefix + rest.removeprefix(f"{namespace}%") if namespace else name


def _split(name: str) -> tuple[str, str]:
    prefix = next((each for each in (DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX) if name.startswith(each)), "")
    return prefix, name[len(prefix) :]
