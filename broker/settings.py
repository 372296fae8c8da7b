"""The broker properties that GET_BROKER_CONFIG shows, and the subset that UPDATE_BROKER_CONFIG can change.

An update either takes effect and survives a restart, or is rejected with a reason. As in RocketMQ, an update of an
unknown property is ignored, and an update of a blacklisted one is rejected.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker.consume.subscriptions import SQL92
from broker.service import ErrorCode, Failure
from broker.state.topics import TRACE_TOPIC
from quorate.remoting.bodies import DataVersion
from quorate.remoting.fastjson import DECODE_ERRORS
from quorate.runtime.delay_levels import parse_levels

if TYPE_CHECKING:
    from broker.config import BrokerConfig

BLACK_LIST: Final = frozenset({"brokerConfigPath", "configBlackList"})
OVERRIDES_FILE: Final = "broker_properties.json"
PULL_MESSAGES_LIMIT: Final = 1_024
"""Upper limit of the messages per pull. Java clients accept no larger `pullBatchSize`."""
PULL_BYTES_LIMIT: Final = 8 * 1024 * 1024
"""Upper limit of the bytes per pull. A response of this size plus one largest message must fit a 16 MiB frame."""

__all__ = ["BLACK_LIST", "OVERRIDES_FILE", "BrokerSettings", "read_overrides"]


def _boolean(text: str) -> bool:
    return text.strip().lower() == "true"


def _number(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise ValueError(f"{text!r} is not a number") from None


def _positive(highest: int, text: str) -> int:
    if not text.strip().isdecimal() or not 1 <= int(text) <= highest:
        raise ValueError(f"{text!r} is not a number from 1 to {highest}")
    return int(text)


class BrokerSettings:
    """The broker settings that can change at run time. All others come from `config` and are fixed at startup."""

    def __init__(self, config: BrokerConfig, overrides: Mapping[str, str] | None = None) -> None:
        self.config = config
        self.broker_permission = config.broker_permission
        self.lite_pull_enable = True
        self.property_filter_enable = True
        self.long_polling_enable = True
        self.slave_read_enable = False
        self.notify_consumer_ids_changed = True
        self.server_side_reset = True
        self.client_messages_per_second = config.client_messages_per_second
        self.client_bytes_per_second = config.client_bytes_per_second
        self.topic_messages_per_second = config.topic_messages_per_second
        self.topic_bytes_per_second = config.topic_bytes_per_second
        self.store_replies = True
        self.pull_max_messages = config.pull_max_messages
        self.pull_max_bytes = config.pull_max_bytes
        self.delay_levels = parse_levels(config.delay_levels)
        """The delays of `messageDelayLevel` in milliseconds. Changing them does not affect stored messages."""
        self.vip_port: int | None = None
        """Port for clients that use RocketMQ's VIP channel, or None if it is not served."""
        self.overrides: dict[str, str] = {}
        self.version = DataVersion()
        self._changeable: dict[str, tuple[str, Callable[[str], Any]]] = {
            "brokerPermission": ("broker_permission", _number),
            "litePullMessageEnable": ("lite_pull_enable", _boolean),
            "enablePropertyFilter": ("property_filter_enable", _boolean),
            "longPollingEnable": ("long_polling_enable", _boolean),
            "slaveReadEnable": ("slave_read_enable", _boolean),
            "notifyConsumerIdsChangedEnable": ("notify_consumer_ids_changed", _boolean),
            "useServerSideResetOffset": ("server_side_reset", _boolean),
            "clientMessagesPerSecond": ("client_messages_per_second", _number),
            "clientBytesPerSecond": ("client_bytes_per_second", _number),
            "topicMessagesPerSecond": ("topic_messages_per_second", _number),
            "topicBytesPerSecond": ("topic_bytes_per_second", _number),
            "storeReplyMessageEnable": ("store_replies", _boolean),
            "messageDelayLevel": ("delay_levels", parse_levels),
            "maxTransferCountOnMessageInMemory": ("pull_max_messages", partial(_positive, PULL_MESSAGES_LIMIT)),
            "maxTransferBytesOnMessageInMemory": ("pull_max_bytes", partial(_positive, PULL_BYTES_LIMIT)),
        }
        for key, value in (overrides or {}).items():
            if key in self._changeable:
                self._set(key, value)

    def _set(self, key: str, value: str) -> None:
        name, convert = self._changeable[key]
        setattr(self, name, convert(value))
        self.overrides[key] = value.strip()

    def validate_filter_type(self, expression_type: str | None) -> Failure | None:
        """Return a failure unless filters of this type are supported and enabled. Not called for TAG filters."""
        if expression_type == SQL92 and self.property_filter_enable:
            return None
        code = ErrorCode.FAILED if expression_type == SQL92 else ErrorCode.INVALID_FILTER
        return Failure(code, f"The broker does not support consumer to filter message by {expression_type}")

    def change(self, wanted: Mapping[str, str], wall_ms: int) -> bool | Failure:
        """Change the broker properties in `wanted`, either all of them or none.

        Returns whether any value changed, or a Failure if the request is rejected.
        """
        for key in wanted:
            if key in BLACK_LIST:
                return Failure(ErrorCode.FORBIDDEN, "Can not update config in black list.")
        known = self.properties()
        changes: dict[str, str] = {}
        for key, value in wanted.items():
            if key not in known or known[key] == value.strip():
                continue
            if key not in self._changeable:
                return Failure(
                    ErrorCode.FAILED,
                    f"{key} cannot be changed while the broker runs; see docs/reference/configuration.md",
                )
            try:
                self._changeable[key][1](value)
            except ValueError as error:
                return Failure(ErrorCode.INVALID_ARGUMENT, f"{key}: {error}")
            changes[key] = value
        for key, value in changes.items():
            self._set(key, value)
        if changes:
            self.version = self.version.next(wall_ms)
        return bool(changes)

    def properties(self) -> dict[str, str]:
        """Return the properties that GET_BROKER_CONFIG shows, under RocketMQ's names."""
        config = self.config
        group = config.group
        plain: dict[str, object] = {
            "brokerClusterName": config.cluster,
            "brokerName": config.broker_name,
            "brokerId": config.broker_id + 1,
            "brokerRole": "ASYNC_MASTER" if group.flush == "async" else "SYNC_MASTER",
            "brokerIP1": config.advertised[0],
            "listenPort": config.listen[1],
            "namesrvAddr": ";".join(config.namesrv),
            "enableDLegerCommitLog": True,
            "dLegerGroup": group.group,
            "dLegerSelfId": config.node_id,
            "dLegerPeers": ";".join(f"{name}-{host}:{port}" for name, (host, port) in sorted(group.peers.items())),
            "storePathRootDir": config.data_dir,
            "mappedFileSizeCommitLog": group.segment_bytes,
            "flushDiskType": "ASYNC_FLUSH" if group.flush == "async" else "SYNC_FLUSH",
            "autoCreateTopicEnable": config.auto_create_topic,
            "autoCreateSubscriptionGroup": config.auto_create_group,
            "defaultTopicQueueNums": config.default_topic_queues,
            "brokerPermission": self.broker_permission,
            "regionId": config.region_id,
            "traceOn": config.trace_on,
            "traceTopicEnable": config.trace_topic,
            "msgTraceTopicName": TRACE_TOPIC,
            "rejectTransactionMessage": config.reject_transactions,
            "transactionCheckInterval": config.transaction_check_interval_ms,
            "transactionTimeOut": config.transaction_timeout_ms,
            "transactionCheckMax": config.transaction_check_max,
            "maxMessageSize": config.max_message_bytes,
            "messageDelayLevel": self.overrides.get("messageDelayLevel", config.delay_levels),
            "timerWheelEnable": True,
            "timerMaxDelaySec": config.timer_max_delay_s,
            "recallMessageEnable": True,
            "messageIndexEnable": True,
            "enablePropertyFilter": self.property_filter_enable,
            "litePullMessageEnable": self.lite_pull_enable,
            "longPollingEnable": self.long_polling_enable,
            "slaveReadEnable": self.slave_read_enable,
            "notifyConsumerIdsChangedEnable": self.notify_consumer_ids_changed,
            "useServerSideResetOffset": self.server_side_reset,
            "clientMessagesPerSecond": self.client_messages_per_second,
            "clientBytesPerSecond": self.client_bytes_per_second,
            "topicMessagesPerSecond": self.topic_messages_per_second,
            "topicBytesPerSecond": self.topic_bytes_per_second,
            "storeReplyMessageEnable": self.store_replies,
            "maxTransferBytesOnMessageInMemory": self.pull_max_bytes,
            "maxTransferCountOnMessageInMemory": self.pull_max_messages,
            "registerNameServerPeriod": int(config.register_interval_s * 1000),
            "useTLS": False,
        }
        return {key: _text(value) for key, value in plain.items()}

    def encode_overrides(self) -> bytes:
        """Encode the changed settings for OVERRIDES_FILE, which preserves them across restarts."""
        return msgspec.json.encode(self.overrides)


def read_overrides(data: bytes) -> dict[str, str]:
    """Decode the JSON file that stores the settings changed at run time. Raises ValueError."""
    try:
        return msgspec.json.decode(data, type=dict[str, str])
    except DECODE_ERRORS as error:
        raise ValueError(f"{OVERRIDES_FILE} cannot be read: {error}") from error


def _text(value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(value)
