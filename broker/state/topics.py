"""System topic names, the replicated table of topic configurations, and the history of its recent changes."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker.state.table import ConfigTable, Operation
from quorate.remoting.attributes import HOLD_UNREAD, WORK_QUEUE
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import (
    CHECK_MAX_TIME_TOPIC,
    DLQ_TOPIC_PREFIX,
    PERM_INHERIT,
    PERM_READ,
    PERM_READ_WRITE,
    PERM_WRITE,
    RETRY_TOPIC_PREFIX,
    SCHEDULE_TOPIC,
    SYSTEM_TOPIC_TEMPLATE,
    TIMER_TOPIC,
    TOPIC_UNIT,
    TOPIC_UNIT_SUBSCRIPTION,
    TRACE_TOPIC,
)
from quorate.remoting.codes import HALF_TOPIC as HALF_TOPIC
from quorate.remoting.topic_versions import version_text

if TYPE_CHECKING:
    from broker.config import BrokerConfig

OP_HALF_TOPIC: Final = "RMQ_SYS_TRANS_OP_HALF_TOPIC"

_SYSTEM_TOPICS: Final = frozenset(
    {
        SYSTEM_TOPIC_TEMPLATE,
        SCHEDULE_TOPIC,
        "BenchmarkTest",
        HALF_TOPIC,
        OP_HALF_TOPIC,
        CHECK_MAX_TIME_TOPIC,
        TRACE_TOPIC,
        "SELF_TEST_TOPIC",
        "OFFSET_MOVED_EVENT",
        "CHECKPOINT_TOPIC",
    }
)
_FORBIDDEN_TO_SEND: Final = frozenset(
    {
        SCHEDULE_TOPIC,
        TIMER_TOPIC,
        HALF_TOPIC,
        OP_HALF_TOPIC,
        CHECK_MAX_TIME_TOPIC,
        "SELF_TEST_TOPIC",
        "OFFSET_MOVED_EVENT",
    }
)

FIRST_SENDS_KEPT_MS: Final = 3_600_000
FIRST_SENDS_MAX: Final = 10_000

CHANGES_KEPT: Final = 2_000


def is_system_topic(name: str, config: BrokerConfig | None = None) -> bool:
    """Return whether `name` is a system topic, which an administrator may not create, change or delete."""
    if name in _SYSTEM_TOPICS or name.startswith("rmq_sys_"):
        return True
    return config is not None and name in (config.cluster, config.broker_name)


def is_subscribable(config: BrokerConfig, name: str) -> bool:
    """Return whether a subscription to this topic can be declared. A group reads its retry topics without one."""
    return not name.startswith(RETRY_TOPIC_PREFIX) and not is_system_topic(name, config)


def is_forbidden_to_send(name: str) -> bool:
    """Return whether only the broker itself may write to this topic."""
    return name in _FORBIDDEN_TO_SEND


def retry_topic(group: str) -> str:
    return RETRY_TOPIC_PREFIX + group


def has_hold(attributes: Mapping[str, str]) -> bool:
    return "true" in (WORK_QUEUE.of(attributes), HOLD_UNREAD.of(attributes))


def open_queues(config: TopicConfig) -> int:
    """Return how many of a topic's queues can be read or written. Any further ones are *closed*."""
    return max(config.read_queue_nums, config.write_queue_nums)


def owner_of(topic: str) -> str | None:
    """Return the consumer group of a retry topic, which reads it from the start even without an offset."""
    return topic.removeprefix(RETRY_TOPIC_PREFIX).partition("+")[0] if topic.startswith(RETRY_TOPIC_PREFIX) else None


def dlq_topic(group: str) -> str:
    return DLQ_TOPIC_PREFIX + group


def one_queue_topic(name: str) -> TopicConfig:
    """Return the configuration of a readable and writable topic with one queue, such as a dead-letter topic."""
    return TopicConfig(topic_name=name, read_queue_nums=1, write_queue_nums=1, perm=PERM_READ_WRITE)


def unit_flag(name: str, unit_mode: bool) -> int:
    """Return the topicSysFlag of an auto-created topic. It is 0 unless the client uses RocketMQ's unit mode."""
    if not unit_mode:
        return 0
    return TOPIC_UNIT_SUBSCRIPTION if name.startswith(RETRY_TOPIC_PREFIX) else TOPIC_UNIT


def permission_text(perm: int) -> str:
    return ("R" if perm & PERM_READ else "-") + ("W" if perm & PERM_WRITE else "-") + ("X" if perm & 1 else "-")


def topic_config_text(config: TopicConfig) -> str:
    """Format a topic configuration like RocketMQ's `TopicConfig.toString`, so that error messages match RocketMQ's."""
    attributes = ", ".join(f"{name}={value}" for name, value in sorted(config.attributes.items()))
    return (
        f"TopicConfig [topicName={config.topic_name}, readQueueNums={config.read_queue_nums}, "
        f"writeQueueNums={config.write_queue_nums}, perm={permission_text(config.perm)}, "
        f"topicFilterType={config.topic_filter_type}, topicSysFlag={config.topic_sys_flag}, "
        f"order={'true' if config.order else 'false'}, attributes={{{attributes}}}]"
    )


def default_topics(config: BrokerConfig) -> list[TopicConfig]:
    """Return the topics that a new broker starts with, as in RocketMQ."""
    rows: list[tuple[str, int, int]] = [
        (SCHEDULE_TOPIC, 18, PERM_READ_WRITE),
        (config.cluster, 16, PERM_READ_WRITE | PERM_INHERIT),
        (config.broker_name, 1, PERM_READ_WRITE | PERM_INHERIT),
        ("SELF_TEST_TOPIC", 1, PERM_READ_WRITE),
        ("BenchmarkTest", 1024, PERM_READ_WRITE),
        ("OFFSET_MOVED_EVENT", 1, PERM_READ_WRITE),
        (f"{config.cluster}_REPLY_TOPIC", 1, PERM_READ_WRITE),
        (HALF_TOPIC, 1, PERM_READ_WRITE),
        (OP_HALF_TOPIC, 1, PERM_READ_WRITE),
        (f"rmq_sys_REVIVE_LOG_{config.cluster}", 8, PERM_READ_WRITE),
        (TIMER_TOPIC, 1, PERM_READ_WRITE),
        (f"rmq_sys_SYNC_BROKER_MEMBER_{config.broker_name}", 1, PERM_INHERIT),
    ]
    if config.auto_create_topic:
        rows.insert(0, (SYSTEM_TOPIC_TEMPLATE, config.default_topic_queues, PERM_READ_WRITE | PERM_INHERIT))
    return [
        TopicConfig(topic_name=name, read_queue_nums=queues, write_queue_nums=queues, perm=perm)
        for name, queues, perm in rows
    ]


class FirstSendConfig(TopicConfig):
    """The configuration of a topic that was created on first use. Older releases ignore `is_first_send`."""

    is_first_send: bool = True


class TopicTable(ConfigTable[TopicConfig]):
    """Replicated table of topic configurations, by topic name."""

    __slots__ = ("_closing", "closed_ms", "first_sends", "is_draining", "is_released", "queue_count")

    def __init__(self, config: BrokerConfig) -> None:
        super().__init__(TopicConfig, "topic_name", default_topics(config))
        self.first_sends: dict[str, int] = {}
        """Maps each topic that a send auto-created in the last hour to its creation time (Unix ms), oldest first."""
        self.is_draining = False
        """Whether the Raft group is being drained (`broker.consume.group_drain`)."""
        self.closed_ms = 0
        """When a finished drain has closed the Raft group to clients (Unix ms), or 0 if it is open."""
        self.is_released = False
        """Whether the other Raft groups have learned all that they need from this closed one."""
        self._closing = 0
        """The number of uncommitted operations that close the Raft group."""
        self.queue_count = sum(map(open_queues, self.committed.values()))
        """The open queues of all topics."""

    @property
    def is_closed(self) -> bool:
        """Whether the Raft group is closed, or will be. No client's message may follow that operation in the log."""
        return bool(self.closed_ms or self._closing)

    def operations(self) -> dict[str, Operation]:
        """Return the handlers of the log operations that change topics.

        - ["topic_put", configuration, wall time in ms] creates or updates a topic.
        - ["topic_del", name, wall time in ms] deletes a topic.
        - ["drain", whether the Raft group is draining, wall time in ms] changes how all topics appear in routes. It
          notifies the `on_changed` listeners with an empty list. It also opens a closed Raft group, and a released
          one if the drain ends.
        - ["raft_group_closed", wall time in ms] closes a draining Raft group, and notifies them likewise.
        - ["raft_group_released", its `closed_ms`] releases a closed one, unless it has been open since.
        """
        return {
            "drain": Operation(apply=self._apply_drain, applied=self._drain_applied, has_timestamp=True),
            "raft_group_closed": Operation(
                self._stage_close, self._apply_close, self._discard_close, self._drain_applied, has_timestamp=True
            ),
            "raft_group_released": Operation(apply=self._release),
            "topic_put": self.put_operation(),
            "topic_del": Operation(
                stage=lambda name, _wall_ms: self.stage_change(name, None),
                apply=self.apply_change,
                discard=lambda name, _wall_ms: self.discard_change(name),
                applied=lambda name, _wall_ms: self.notify_changed(name),
                apply_run=self.note_deletions,
                has_timestamp=True,
            ),
        }

    def _apply_drain(self, term: int, is_draining: bool, wall_ms: int) -> None:
        if not (is_draining and self.is_released):
            self.is_draining, self.closed_ms, self.is_released = is_draining, 0, False
        self.data_version = self.data_version.next(wall_ms, term)

    def _stage_close(self, _wall_ms: int) -> None:
        self._closing += 1
        self.invalidate_all()

    def _apply_close(self, term: int, wall_ms: int) -> None:
        self._closing -= 1
        self.closed_ms = (self.closed_ms or wall_ms) if self.is_draining else 0
        self.data_version = self.data_version.next(wall_ms, term)

    def _discard_close(self, _wall_ms: int) -> None:
        self._closing -= 1

    def _release(self, _term: int, closed_ms: int) -> None:
        self.is_released |= 0 < closed_ms == self.closed_ms

    def _drain_applied(self, *_arguments: object) -> None:
        for listener in self.on_changed:
            listener([])

    def invalidate_all(self) -> None:
        for name in {**self.committed, **dict.fromkeys(self.pending_keys())}:
            self.invalidate(name)

    def as_routed(self, configs: dict[str, TopicConfig]) -> dict[str, TopicConfig]:
        """Return the topics as name servers must list them: read-only while the Raft group is draining.

        Retry and dead-letter topics stay writable, because they receive messages that the group already holds.
        A closed Raft group lists only its system topics, so that clients stop using it. Free text is left out, because
        routes do not need it, and one user's could make a name server reject the whole registration.
        """
        configs = {
            name: msgspec.structs.replace(config, topic_filter_type="SINGLE_TAG", attributes={})
            for name, config in configs.items()
        }
        if not self.is_draining:
            return configs
        if self.closed_ms:
            kept = (each.topic_name for each in self._defaults)
            configs = {name: configs[name] for name in kept if name in configs}
        return {
            name: config
            if name.startswith((RETRY_TOPIC_PREFIX, DLQ_TOPIC_PREFIX))
            else msgspec.structs.replace(config, perm=config.perm & ~(PERM_WRITE | PERM_INHERIT))
            for name, config in configs.items()
        }

    def _apply_put(self, term: int, plain: dict[str, Any], wall_ms: int) -> None:
        super()._apply_put(term, plain, wall_ms)
        name = plain["topicName"]
        if not plain.get("isFirstSend") or name.startswith("%"):
            return
        sends = self.first_sends
        sends[name] = wall_ms
        while len(sends) > FIRST_SENDS_MAX or sends[next(iter(sends))] < wall_ms - FIRST_SENDS_KEPT_MS:
            del sends[next(iter(sends))]

    def apply_change(self, term: int, name: str, wall_ms: int) -> None:
        self.queue_count -= self.width_of(name)
        super().apply_change(term, name, wall_ms)
        self.queue_count += self.width_of(name)
        if name not in self.committed:
            self.first_sends.pop(name, None)

    def snapshot(self) -> dict[str, Any]:
        further = {"first_sends": dict(self.first_sends), "draining": self.is_draining}
        further |= {"closed_ms": self.closed_ms, "released": self.is_released}
        return {**super().snapshot(), **{key: value for key, value in further.items() if value}}

    def restore(self, snapshot: dict[str, Any] | None) -> None:
        super().restore(snapshot)
        further = snapshot or {}
        self.queue_count = sum(map(open_queues, self.committed.values()))
        self.first_sends = dict(further.get("first_sends", {}))
        self.is_draining, self.is_released = further.get("draining", False), further.get("released", False)
        self.closed_ms, self._closing = further.get("closed_ms", 0), 0

    def starting_with(self, prefix: str) -> list[str]:
        """Return the names with a prefix, including those with an uncommitted change."""
        return [*self.names.starting_with(prefix), *(name for name in self.pending_keys() if name.startswith(prefix))]

    def width_of(self, name: str) -> int:
        """Return the `open_queues` of a committed topic, or 0."""
        return 0 if (config := self.get(name)) is None else open_queues(config)

    def attributes_of(self, name: str) -> dict[str, str]:
        """Return a topic's committed attributes. A topic that does not exist has none."""
        config = self.get(name)
        return {} if config is None else config.attributes

    def queue_to_write(self, name: str, requested: int) -> int | None:
        """Return the id of the queue in which to store a message meant for queue `requested` of topic `name`.

        The result is always a queue that is writable and that consumers read. It can differ from `requested`, for
        example if the topic lost queues while the message was delayed. Returns None if the topic does not exist.

        Uncommitted topic changes are taken into account, because they precede the new message in the log.
        """
        config = self.get_pending(name)
        if config is None:
            return None
        count = min(config.write_queue_nums, config.read_queue_nums)
        if count <= 0:  # temporarily closed to writers or readers, but accepted messages must be kept
            count = max(config.write_queue_nums, config.read_queue_nums, 1)
        return requested if 0 <= requested < count else requested % count

    def from_template(self, name: str, template: str, template_queues: int, *, unit_mode: bool) -> TopicConfig | None:
        """Return the configuration for auto-creating topic `name`, based on the existing topic `template`.

        `template_queues` is the number of queues that the client asks for. Returns None if the template does not exist
        or does not allow auto-creation.
        """
        default = self.committed.get(template)
        if default is None or not default.perm & PERM_INHERIT:
            return None
        queues = max(0, min(template_queues, default.write_queue_nums))
        return FirstSendConfig(
            topic_name=name,
            read_queue_nums=queues,
            write_queue_nums=queues,
            perm=default.perm & ~PERM_INHERIT,
            topic_filter_type=default.topic_filter_type,
            topic_sys_flag=unit_flag(name, unit_mode),
        )


class TopicChanges:
    """Remembers which topics changed recently, so that the broker can send only those to the name servers.

    Every node of a Raft group has the same history, so a new leader does not have to resend all topics.
    """

    def __init__(self, topics: TopicTable) -> None:
        self._topics = topics
        self._changes: deque[tuple[str, str]] = deque(maxlen=CHANGES_KEPT)
        """(table version before the change, topic name) for each change, oldest first and without gaps."""
        self._last = topics.data_version
        """The table's version after the newest change."""
        topics.on_changed.append(self._changed)

    def _changed(self, names: list[str]) -> None:
        version = self._topics.data_version
        # A drain changes the routes of all topics. A gap in the versions means that a checkpoint was loaded.
        if not names or version.counter != self._last.counter + 1:
            self._changes.clear()
        else:
            self._changes += [(version_text(self._last), name) for name in names]
        self._last = version

    def since(self, version: str) -> set[str] | None:
        """Return the names of the topics that changed after table version `version`.

        Returns None if that version is not in the remembered history.
        """
        if version == version_text(self._topics.data_version):
            return set()
        if self._last != self._topics.data_version:
            return None
        names = set()
        for before, name in reversed(self._changes):
            names.add(name)
            if before == version:
                return names
        return None
