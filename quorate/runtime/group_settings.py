"""The settings of a Raft group of brokers.

The [[group]] table of cluster.toml and the configuration classes of `broker` and `dledger` inherit these classes, so a
setting that is added here reaches the nodes. The classes have no slots, so that a class can inherit several of them.
"""

from __future__ import annotations

from typing import Final, Literal

from attrs import define

from quorate._limits import MESSAGE_BYTES
from quorate.runtime.delay_levels import DELAY_LEVELS_TEXT, parse_levels
from quorate.runtime.settings import Range, setting

DEFAULT_MESSAGE_BYTES: Final = 4 << 20
SEGMENT_SPARE_BYTES: Final = 1 << 20
"""A message cannot span log segments, so a segment must be this much larger than the largest body."""
SEGMENT_BYTES_MIN: Final = DEFAULT_MESSAGE_BYTES + SEGMENT_SPARE_BYTES
SEGMENT_BYTES_MAX: Final = 1 << 30
HEARTBEATS_PER_ELECTION_TIMEOUT_MIN: Final = 5
_ELECTION_TIMEOUT: Final = Range(50, 600_000)


def _ascending_ratios(ratios: tuple[float, float, float]) -> str | None:
    early, forced, refuse = ratios
    return None if 0 < early <= forced <= refuse <= 1 else "must be ratios above 0 and up to 1, in ascending order"


def _delay_levels(text: str) -> str | None:
    try:
        parse_levels(text)
    except ValueError as error:
        return f"is invalid: {error}"
    return None


@define(kw_only=True, slots=False)
class LogSettings:
    """The settings of the replicated log."""

    flush: Literal["async", "sync"] = setting(
        "async",
        "a message is acknowledged once a majority has it in the page cache (async) or on stable storage (sync)",
        "flushDiskType",
    )
    segment_bytes: int = setting(
        128 << 20,
        "size of a log segment; fixed when the group is formatted",
        "mappedFileSizeCommitLog",
        Range(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX, multiple_of=4096),
    )
    heartbeat_ms: int = setting(
        150, "maximum interval between the leader's heartbeats", "heartBeatTimeIntervalMs", Range(10, 60_000)
    )
    election_timeout_ms_min: int = setting(
        1000,
        "minimum time without a leader's heartbeat before a follower starts an election; at least "
        f"{HEARTBEATS_PER_ELECTION_TIMEOUT_MIN} x `heartbeat_ms`",
        "minVoteIntervalMs",
        _ELECTION_TIMEOUT,
    )
    election_timeout_ms_max: int = setting(
        2000, "maximum of that time; above the minimum", "maxVoteIntervalMs", _ELECTION_TIMEOUT
    )
    replace_slow_leader: bool = setting(
        True, "move leadership away from a node whose disk, CPU or network stays much slower than another voter's"
    )
    retention_hours: float = setting(
        72.0,
        "age after which a message expires, unless its topic has a reserve.time",
        "fileReservedTime",
        Range(0, 1_000_000, is_open=True),
    )
    delete_hour: int = setting(
        4, "local hour at which expired segments are deleted; -1: any time", "deleteWhen", Range(-1, 23)
    )
    retention_bytes: int | None = setting(
        None,
        "log size above which the oldest messages are deleted, even if not expired; at least four segments",
        rule=Range(4 * SEGMENT_BYTES_MIN),
    )
    disk_watermarks: tuple[float, float, float] = setting(
        (0.75, 0.85, 0.90),
        "disk usage ratios at which to delete expired segments at any hour, delete unexpired segments, and "
        "reject sends",
        "diskMaxUsedSpaceRatio",
        _ascending_ratios,
    )
    delete_when_full: Literal["auto", "unneeded", True, False] = setting(
        "auto",
        'which messages are deleted early above the second disk watermark: `"unneeded"` ones, needed ones too '
        '(`true`), or none (`false`); `"auto"` is `"unneeded"`, but `true` in a Raft group formatted before 0.7.0',
        "cleanFileForciblyEnable",
    )
    scrub_bytes_per_second: int = setting(
        8 << 20, "read rate of the background scan for damaged segments; 0: disabled", rule=Range(0)
    )
    fetch_bytes_per_second: int = setting(
        50_000_000, "rate limit for sending segments to a peer that needs them", rule=Range(65_536)
    )
    warm: bool = setting(False, "pre-touch the pages of a new segment before it is used", "warmMapedFileEnable")
    mlock: bool = setting(False, "lock the active segment in memory")

    def timing_problem(self) -> str | None:
        """Return a sentence if the heartbeat interval and the election timeouts conflict."""
        shortest, longest = self.election_timeout_ms_min, self.election_timeout_ms_max
        if shortest < HEARTBEATS_PER_ELECTION_TIMEOUT_MIN * self.heartbeat_ms:
            return (
                f"election_timeout_ms_min {shortest} is below {HEARTBEATS_PER_ELECTION_TIMEOUT_MIN} x heartbeat_ms "
                f"{self.heartbeat_ms}; lower the heartbeat interval or raise the timeouts"
            )
        if longest <= shortest:
            return f"election_timeout_ms_max {longest} is not above election_timeout_ms_min {shortest}"
        return None


@define(kw_only=True, slots=False)
class StartupSettings:
    """The settings of a broker that cluster.toml sets, and that change only with a restart."""

    auto_create_topic: bool = setting(True, "create an unknown topic on the first send", "autoCreateTopicEnable")
    auto_create_group: bool = setting(
        True, "create an unknown consumer group when it connects", "autoCreateSubscriptionGroup"
    )
    max_message_bytes: int = setting(
        DEFAULT_MESSAGE_BYTES,
        "largest body of a message or batch, at least 1 MiB below `segment_bytes`; more than the default takes effect "
        "once all nodes run 0.5.0; if it is lowered, larger stored messages are delivered, but cannot be resent",
        "maxMessageSize",
        Range(1_024, MESSAGE_BYTES),
    )
    trace_topic: bool = setting(True, "provide the topic in which clients store message traces", "traceTopicEnable")
    transaction_check_interval_ms: int = setting(
        30_000, "interval between check-backs about unresolved transactions", "transactionCheckInterval", Range(1)
    )
    transaction_timeout_ms: int = setting(
        6_000, "minimum age of a transaction before its first check-back", "transactionTimeOut", Range(1)
    )
    transaction_check_max: int = setting(
        15,
        "check-backs after which a half message moves to TRANS_CHECK_MAX_TIME_TOPIC; only those sent to a producer "
        "count",
        "transactionCheckMax",
        Range(1),
    )
    max_transactions: int = setting(1_000_000, "maximum open transactions; further ones are rejected", rule=Range(1))
    user_due_per_second: int = setting(
        0,
        "maximum delayed messages of one user that are due in the same second; 0: no limit",
        rule=Range(0),
    )
    connections_per_address: int = setting(0, "maximum connections from one IP address; 0: no limit", rule=Range(0))
    max_popped: int = setting(
        200_000, "maximum unacknowledged POP messages; at the limit, POP returns nothing", rule=Range(1)
    )
    max_popped_per_group: int = setting(50_000, "maximum unacknowledged POP messages per consumer group", rule=Range(1))
    dedup_keys: int = setting(
        1_000_000,
        "message ids that a node keeps to recognise retried sends; the newest half is always kept",
        rule=Range(1_000, 16_000_000),  # growing a larger hash table would pause the node for an election timeout
    )


@define(kw_only=True, slots=False)
class ChangeableSettings:
    """The settings of a broker that cluster.toml sets, and that mqadmin can override at run time."""

    client_messages_per_second: int = setting(
        0, "send quota per client, in messages; 0: no limit", "clientMessagesPerSecond", Range(0)
    )
    client_bytes_per_second: int = setting(
        0, "send quota per client, in bytes; 0: no limit", "clientBytesPerSecond", Range(0)
    )
    topic_messages_per_second: int = setting(
        0, "send quota per topic, in messages; 0: no limit", "topicMessagesPerSecond", Range(0)
    )
    topic_bytes_per_second: int = setting(
        0, "send quota per topic, in bytes; 0: no limit", "topicBytesPerSecond", Range(0)
    )
    delay_levels: str = setting(
        DELAY_LEVELS_TEXT,
        "delay of each level; a change does not affect messages that are already scheduled",
        "messageDelayLevel",
        _delay_levels,
    )
    slave_read_enable: bool = setting(False, "redirect consumers that are far behind to a follower", "slaveReadEnable")


@define(kw_only=True, slots=False)
class RuntimeSettings:
    """The settings of a broker that only mqadmin sets."""

    broker_permission: int = setting(6, "2 allows only sends, 4 only pulls, 6 both", "brokerPermission")
    property_filter_enable: bool = setting(True, "allow SQL92 filters", "enablePropertyFilter")
    lite_pull_enable: bool = setting(True, "serve LITE_PULL_MESSAGE", "litePullMessageEnable")
    long_polling_enable: bool = setting(
        True, "let a pull wait for as long as it requests; otherwise for 1 s", "longPollingEnable"
    )
    pull_max_bytes: int = setting(
        256 << 10,
        "maximum bytes in a pull or pop response; a larger message is sent alone",
        "maxTransferBytesOnMessageInMemory",
        Range(1, 8 << 20),  # half of a frame
    )
    pull_max_messages: int = setting(
        256,
        "maximum messages in a pull response",
        "maxTransferCountOnMessageInMemory",
        Range(1, 1_024),  # Java clients accept no larger `pullBatchSize`
    )
    notify_consumer_ids_changed: bool = setting(
        True, "notify consumers immediately when their group's members change", "notifyConsumerIdsChangedEnable"
    )
    store_replies: bool = setting(
        True, "store replies in addition to pushing them to the requester", "storeReplyMessageEnable"
    )
    server_side_reset: bool = setting(
        True,
        "reset offsets on the broker; otherwise ask the group's clients, except in work queues",
        "useServerSideResetOffset",
    )
