"""The replicated table of consumer group configurations."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker.peer_versions import GROUP_SETTINGS_SINCE, upgrade_problem
from broker.state.table import ConfigTable, Operation
from broker.state.topics import TopicTable, retry_topic, unit_flag
from quorate.remoting.bodies import GroupRetryPolicy, SubscriptionGroupConfig, TopicConfig
from quorate.remoting.codes import PERM_READ_WRITE
from quorate.remoting.names import validate_group

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from dledger.group import RaftGroup

STORED_TOPIC_LIMIT: Final = 255
"""Maximum name length of any topic that stores messages, including retry topics.

The limit exists because the topic's name is used as a directory name.
"""

DEFAULT_GROUPS: Final = (
    "TOOLS_CONSUMER",
    "FILTERSRV_CONSUMER",
    "SELF_TEST_C_GROUP",
    "CID_ONS-HTTP-PROXY",
    "CID_ONSAPI_PULL",
    "CID_ONSAPI_PERMISSION",
    "CID_ONSAPI_OWNER",
    "CID_RMQ_SYS_TRANS",
)


def check_upgraded(config: SubscriptionGroupConfig, raft: RaftGroup) -> str | None:
    """Return an error message if a Raft member is too old to store these consumer group settings, else None.

    During a rolling upgrade, an older node would drop the settings that it does not know, and still lack them after its
    own upgrade.
    """
    policy = config.group_retry_policy
    if config.subscription_data_set is None and policy == GroupRetryPolicy(type=policy.type):
        return None
    action = f"keep the retry policy or the subscriptions of group[{config.group_name}]"
    return upgrade_problem(raft, GROUP_SETTINGS_SINCE, action)


def validate_retry_topic(name: str) -> str | None:
    """Return an error message if the retry topic name of consumer group `name` would be too long, else None.

    A group whose name is too long can consume, but cannot ask for redeliveries. The limit exists because older Quorate
    releases crash at startup if a stored message's topic name exceeds it.
    """
    limit = STORED_TOPIC_LIMIT - len(retry_topic(""))
    if len(name) <= limit:
        return None
    return (
        f"the retry topic of the specified group[{name}] would be longer than {STORED_TOPIC_LIMIT}: "
        f"messages can be sent back by groups with names of up to {limit} characters"
    )


def retry_topic_config(group: SubscriptionGroupConfig, *, unit_mode: bool = False) -> TopicConfig:
    """Return the configuration for a consumer group's new retry topic."""
    name, queues = retry_topic(group.group_name), max(1, group.retry_queue_nums)
    return TopicConfig(
        topic_name=name,
        read_queue_nums=queues,
        write_queue_nums=queues,
        perm=PERM_READ_WRITE,
        topic_sys_flag=unit_flag(name, unit_mode),
    )


def with_retry_queues(ops: Iterable[tuple[Any, ...]], topics: TopicTable) -> Iterator[tuple[Any, ...]]:
    """Yield the log operations `ops`, plus operations that add queues to retry topics where needed.

    Queues are added when an operation configures a consumer group with more retry queues than its retry topic has.
    Queues are never removed, because they may hold unconsumed messages.
    """
    for op in ops:
        yield op
        if op[0] == "group_put":
            name, wanted = retry_topic(op[1].group_name), op[1].retry_queue_nums
            topic = topics.get_pending(name)
            if topic is not None and min(topic.read_queue_nums, topic.write_queue_nums) < wanted:
                queues = {
                    "read_queue_nums": max(topic.read_queue_nums, wanted),
                    "write_queue_nums": max(topic.write_queue_nums, wanted),
                }
                yield "topic_put", msgspec.structs.replace(topic, **queues)


class GroupTable(ConfigTable[SubscriptionGroupConfig]):
    """Replicated table of consumer group configurations, by group name."""

    __slots__ = ("_auto_create",)

    def __init__(self, config: BrokerConfig) -> None:
        defaults = [SubscriptionGroupConfig(group_name=name) for name in DEFAULT_GROUPS]
        super().__init__(SubscriptionGroupConfig, "group_name", defaults)
        self._auto_create = config.auto_create_group

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of the log operations that change consumer groups.

        - ["group_put", configuration, wall time in ms] creates or updates a group.
        - ["group_del", name, whether to delete its offsets too, wall time in ms] deletes a group.
        """
        return {
            "group_put": self.put_operation(),
            "group_del": Operation(
                stage=lambda name, _clean, _wall_ms: self.stage_change(name, None),
                apply=lambda term, name, _clean, wall_ms: self.apply_change(term, name, wall_ms),
                discard=lambda name, _clean, _wall_ms: self.discard_change(name),
                applied=lambda name, _clean, _wall_ms: self.notify_changed(name),
                has_timestamp=True,
            ),
        }

    def find(self, name: str) -> SubscriptionGroupConfig | None:
        """Return a consumer group's committed configuration.

        For an unknown group, return the default configuration if the group may be auto-created, and None otherwise.
        """
        config = self.committed.get(name)
        if config is None and self._auto_create and validate_group(name) is None:
            return SubscriptionGroupConfig(group_name=name)
        return config
