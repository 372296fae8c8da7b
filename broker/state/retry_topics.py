"""Finds the POP retry topics of a consumer group.

RocketMQ has two naming schemes for these topics:

- V2, `%RETRY%<group>+<topic>`, receives all new retries. The name is unique, because no group or topic name contains
  `+`.
- V1, `%RETRY%<group>_<topic>`, was written by earlier broker versions and is still read. The name is ambiguous:
  `%RETRY%a_b_c` may belong to group `a`, to group `a_b`, or to the pull consumers of group `a_b_c`.

If access control is on, only a group's offset in a V1 topic shows that the topic has POP retries of that group.
Without one, it counts as a pull retry topic, because it may have outlasted its group.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from broker.state.groups import STORED_TOPIC_LIMIT
from quorate.access.config import AccessMode
from quorate.remoting.codes import RETRY_TOPIC_PREFIX
from quorate.remoting.pop_info import RETRY, RETRY_V2, pop_retry_topic

if TYPE_CHECKING:
    from broker.state.replicated import ReplicatedTables


def retry_topics_of(tables: ReplicatedTables, group: str, topic: str) -> list[str]:
    """Return the existing retry topics that hold POP messages of `topic` for redelivery to `group`.

    `%RETRY%<group>_<topic>`, the older form of the name, comes before `%RETRY%<group>+<topic>`.
    """
    if topic.startswith(RETRY_TOPIC_PREFIX):
        return []
    v1, v2 = pop_retry_topic(group, topic, RETRY), pop_retry_topic(group, topic, RETRY_V2)
    names, existing = [], tables.topics.committed
    if v1 in existing:
        may_share = tables.config.access.mode is not AccessMode.ENFORCE and _has_offset(tables, group, v1)
        if may_share or not is_shared(tables, group, v1):
            names.append(v1)
    if v2 in existing:
        names.append(v2)
    return names


def is_shared(tables: ReplicatedTables, group: str, name: str) -> bool:
    """Return whether `name`, a POP retry topic of `group`, may also be a retry topic of another group.

    This can happen because names of the form `%RETRY%<group>_<topic>` are ambiguous.
    """
    if "+" in name:
        return False
    return may_hold_pull_retries(tables, group, name) or any(other != group for other in pop_readers_of(tables, name))


def may_hold_pull_retries(tables: ReplicatedTables, group: str, name: str) -> bool:
    """Return whether `name`, a V1 retry topic of `group`, must be treated as another group's pull retry topic."""
    is_checked = tables.config.access.mode is not AccessMode.OFF  # an offset from audit mode would last
    exists = tables.topics.get(name) is not None or tables.topics.is_pending(name)
    is_unread = exists and not _has_offset(tables, group, name)
    return (is_checked and is_unread) or holds_pull_retries(tables, name)


def split_names(name: str) -> list[tuple[str, str]]:
    """Return each (group, topic) whose POP retry topic, in the form `%RETRY%<group>_<topic>`, would be `name`."""
    rest = name.removeprefix(RETRY_TOPIC_PREFIX) if len(name) <= STORED_TOPIC_LIMIT else ""
    return [(rest[:at], rest[at + 1 :]) for at, character in enumerate(rest) if character == "_"]


def possible_owners(name: str) -> set[str]:
    """Return the names of all consumer groups of which `name` could be a retry topic, for POP or pull consumers."""
    if not name.startswith(RETRY_TOPIC_PREFIX):
        return set()
    return {name.removeprefix(RETRY_TOPIC_PREFIX).partition("+")[0], *(group for group, _topic in split_names(name))}


def pop_readers_of(tables: ReplicatedTables, name: str) -> list[str]:
    """Return the consumer groups that use the topic `name` for POP retries.

    A group counts if `name` has the form `%RETRY%<group>_<topic>` and the group has a consumer offset in that topic.
    """
    rest, groups = name.removeprefix(RETRY_TOPIC_PREFIX), tables.offsets.readers_of(name)
    if len(groups) > rest.count("_"):  # a user can make either list long
        groups = [group for group, _topic in split_names(name)]
    return sorted(group for group in groups if rest.startswith(f"{group}_") and _has_offset(tables, group, name))


def holds_pull_retries(tables: ReplicatedTables, name: str) -> bool:
    """Return whether the POP retry topic `name` is also the retry topic of some group's pull consumers.

    Such a topic can hold both POP retries and pull retries. Only the pull retries have the property RETRY_TOPIC.
    """
    owner = name.removeprefix(RETRY_TOPIC_PREFIX)
    # A deleted group may have left retries, even if it has never read one.
    return bool(
        tables.groups.get_pending(owner) or tables.offsets.has_any_of(owner) or tables.claims.get_pending(owner)
    )


def _has_offset(tables: ReplicatedTables, group: str, topic: str) -> bool:
    return tables.offsets.query(group, topic, 0) is not None
