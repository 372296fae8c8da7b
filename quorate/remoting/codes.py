"""Constants of the RocketMQ remoting protocol: request and response codes, flags, versions and permissions."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from quorate._limits import FRAME_BYTES

FRAME_LIMIT_BYTES: Final = FRAME_BYTES
"""Maximum frame size, excluding the length field. A receiver closes the connection on a longer frame."""

SERIALIZE_JSON: Final = 0
SERIALIZE_ROCKETMQ: Final = 1

FLAG_RESPONSE: Final = 1
FLAG_ONEWAY: Final = 2

VERSION: Final = 479
"""The protocol version that Quorate sends. It is the position of release 5.3.3 in RocketMQ's enum of versions."""

VOLUMES_NAMESPACE: Final = "QUORATE_VOLUMES"
"""The namespace of the name servers' key-value configuration that holds the id of each broker's first volume."""

VERSION_REGISTER_BODY: Final = 37
"""The first protocol version in which REGISTER_BROKER has its current body format.

Older brokers send only their topic table (Java's TopicConfigSerializeWrapper) as the body.
"""
VERSION_MAX_RECONSUME_IN_REQUEST: Final = 121
VERSION_STANDARD_JSON_ROUTE: Final = 401
VERSION_STATIC_TOPIC_TAIL: Final = 413
VERSION_RESET_OFFSET_PUSH: Final = 28
VERSION_RUNNING_INFO: Final = 62

_VERSION_NAMES: Final = {
    28: "V3_0_7_SNAPSHOT",
    37: "V3_0_11",
    62: "V3_1_8_SNAPSHOT",
    121: "V3_4_9",
    213: "V4_0_0",
    317: "V4_5_2",
    355: "V4_7_1",
    393: "V4_9_0",
    399: "V4_9_3",
    401: "V4_9_4",
    407: "V4_9_7",
    409: "V4_9_8",
    413: "V5_0_0",
    441: "V5_1_4",
    453: "V5_2_0",
    473: "V5_3_0",
    475: "V5_3_1",
    479: "V5_3_3",
}


def version_name(version: int) -> str:
    """Return the name of the RocketMQ release with this protocol version number, or the number as text if it is
    unknown."""
    if version > VERSION:
        return "HIGHER_VERSION"
    return _VERSION_NAMES.get(version, str(version))


class RequestCode(IntEnum):
    """The operation code of a request."""

    SEND_MESSAGE = 10
    PULL_MESSAGE = 11
    QUERY_MESSAGE = 12
    QUERY_CONSUMER_OFFSET = 14
    UPDATE_CONSUMER_OFFSET = 15
    UPDATE_AND_CREATE_TOPIC = 17
    UPDATE_AND_CREATE_TOPIC_LIST = 18
    GET_ALL_TOPIC_CONFIG = 21
    GET_TOPIC_CONFIG_LIST = 22
    GET_TOPIC_NAME_LIST = 23
    UPDATE_BROKER_CONFIG = 25
    GET_BROKER_CONFIG = 26
    TRIGGER_DELETE_FILES = 27
    GET_BROKER_RUNTIME_INFO = 28
    SEARCH_OFFSET_BY_TIMESTAMP = 29
    GET_MAX_OFFSET = 30
    GET_MIN_OFFSET = 31
    GET_EARLIEST_MSG_STORETIME = 32
    VIEW_MESSAGE_BY_ID = 33
    HEART_BEAT = 34
    UNREGISTER_CLIENT = 35
    CONSUMER_SEND_MSG_BACK = 36
    END_TRANSACTION = 37
    GET_CONSUMER_LIST_BY_GROUP = 38
    CHECK_TRANSACTION_STATE = 39
    NOTIFY_CONSUMER_IDS_CHANGED = 40
    LOCK_BATCH_MQ = 41
    UNLOCK_BATCH_MQ = 42
    GET_ALL_CONSUMER_OFFSET = 43
    GET_ALL_DELAY_OFFSET = 45
    CHECK_CLIENT_CONFIG = 46
    GET_CLIENT_CONFIG = 47
    UPDATE_AND_CREATE_ACL_CONFIG = 50
    DELETE_ACL_CONFIG = 51
    GET_BROKER_CLUSTER_ACL_INFO = 52
    UPDATE_GLOBAL_WHITE_ADDRS_CONFIG = 53
    GET_BROKER_CLUSTER_ACL_CONFIG = 54
    GET_TIMER_CHECK_POINT = 60
    GET_TIMER_METRICS = 61
    PUT_KV_CONFIG = 100
    GET_KV_CONFIG = 101
    DELETE_KV_CONFIG = 102
    REGISTER_BROKER = 103
    UNREGISTER_BROKER = 104
    GET_ROUTEINFO_BY_TOPIC = 105
    GET_BROKER_CLUSTER_INFO = 106
    UPDATE_AND_CREATE_SUBSCRIPTIONGROUP = 200
    GET_ALL_SUBSCRIPTIONGROUP_CONFIG = 201
    GET_TOPIC_STATS_INFO = 202
    GET_CONSUMER_CONNECTION_LIST = 203
    GET_PRODUCER_CONNECTION_LIST = 204
    WIPE_WRITE_PERM_OF_BROKER = 205
    GET_ALL_TOPIC_LIST_FROM_NAMESERVER = 206
    DELETE_SUBSCRIPTIONGROUP = 207
    GET_CONSUME_STATS = 208
    DELETE_TOPIC_IN_BROKER = 215
    DELETE_TOPIC_IN_NAMESRV = 216
    REGISTER_TOPIC_IN_NAMESRV = 217
    GET_KVLIST_BY_NAMESPACE = 219
    RESET_CONSUMER_CLIENT_OFFSET = 220
    GET_CONSUMER_STATUS_FROM_CLIENT = 221
    INVOKE_BROKER_TO_RESET_OFFSET = 222
    INVOKE_BROKER_TO_GET_CONSUMER_STATUS = 223
    GET_TOPICS_BY_CLUSTER = 224
    UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST = 225
    QUERY_TOPIC_CONSUME_BY_WHO = 300
    QUERY_CONSUME_TIME_SPAN = 303
    GET_SYSTEM_TOPIC_LIST_FROM_NS = 304
    GET_SYSTEM_TOPIC_LIST_FROM_BROKER = 305
    CLEAN_EXPIRED_CONSUMEQUEUE = 306
    GET_CONSUMER_RUNNING_INFO = 307
    QUERY_CORRECTION_OFFSET = 308
    CONSUME_MESSAGE_DIRECTLY = 309
    SEND_MESSAGE_V2 = 310
    GET_UNIT_TOPIC_LIST = 311
    GET_HAS_UNIT_SUB_TOPIC_LIST = 312
    GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST = 313
    CLONE_GROUP_OFFSET = 314
    VIEW_BROKER_STATS_DATA = 315
    CLEAN_UNUSED_TOPIC = 316
    GET_BROKER_CONSUME_STATS = 317
    UPDATE_NAMESRV_CONFIG = 318
    GET_NAMESRV_CONFIG = 319
    SEND_BATCH_MESSAGE = 320
    QUERY_CONSUME_QUEUE = 321
    QUERY_DATA_VERSION = 322
    RESUME_CHECK_HALF_MESSAGE = 323
    SEND_REPLY_MESSAGE = 324
    SEND_REPLY_MESSAGE_V2 = 325
    PUSH_REPLY_MESSAGE_TO_CLIENT = 326
    ADD_WRITE_PERM_OF_BROKER = 327
    GET_ALL_PRODUCER_INFO = 328
    DELETE_EXPIRED_COMMITLOG = 329
    QUERY_TOPICS_BY_CONSUMER = 343
    QUERY_SUBSCRIPTION_BY_CONSUMER = 345
    GET_TOPIC_CONFIG = 351
    GET_SUBSCRIPTIONGROUP_CONFIG = 352
    UPDATE_AND_GET_GROUP_FORBIDDEN = 353
    CHECK_ROCKSDB_CQ_WRITE_PROGRESS = 354
    EXPORT_ROCKSDB_CONFIG_TO_JSON = 355
    LITE_PULL_MESSAGE = 361
    RECALL_MESSAGE = 370
    QUERY_ASSIGNMENT = 400
    SET_MESSAGE_REQUEST_MODE = 401
    GET_ALL_MESSAGE_REQUEST_MODE = 402
    UPDATE_AND_CREATE_STATIC_TOPIC = 513
    GET_BROKER_MEMBER_GROUP = 901
    ADD_BROKER = 902
    REMOVE_BROKER = 903
    BROKER_HEARTBEAT = 904
    NOTIFY_MIN_BROKER_ID_CHANGE = 905
    EXCHANGE_BROKER_HA_INFO = 906
    GET_BROKER_HA_STATUS = 907
    RESET_MASTER_FLUSH_OFFSET = 908
    GET_BROKER_EPOCH_CACHE = 1007
    UPDATE_COLD_DATA_FLOW_CTR_CONFIG = 2001
    REMOVE_COLD_DATA_FLOW_CTR_CONFIG = 2002
    GET_COLD_DATA_FLOW_CTR_INFO = 2003
    SET_COMMITLOG_READ_MODE = 2004
    AUTH_CREATE_USER = 3001
    AUTH_UPDATE_USER = 3002
    AUTH_DELETE_USER = 3003
    AUTH_GET_USER = 3004
    AUTH_LIST_USER = 3005
    AUTH_CREATE_ACL = 3006
    AUTH_UPDATE_ACL = 3007
    AUTH_DELETE_ACL = 3008
    AUTH_GET_ACL = 3009
    AUTH_LIST_ACL = 3010
    POP_MESSAGE = 200050
    ACK_MESSAGE = 200051
    PEEK_MESSAGE = 200052
    CHANGE_MESSAGE_INVISIBLETIME = 200053
    NOTIFICATION = 200054
    POLLING_INFO = 200055
    POP_ROLLBACK = 200056
    BATCH_ACK_MESSAGE = 200151

    # Quorate extensions for its own tools. Their bodies are JSON with snake_case keys.
    RAFT_DESCRIBE = 90001
    RAFT_TRANSFER = 90002
    RAFT_CHANGE_MEMBERS = 90003
    RAFT_ACCEPT_LOSS = 90004
    RAFT_DELETE_EXPIRED = 90005
    RAFT_BACKUP_MANIFEST = 90006
    RAFT_BACKUP_CHUNK = 90007
    CREATE_CLUSTER_TOPICS = 90008
    NODE_CHALLENGE = 90009
    NODE_PROOF = 90010
    ACCESS_FETCH_TABLE = 90011
    ACCESS_CHANGE_TABLE = 90012
    ACCESS_EXPORT = 90013
    ACCESS_IMPORT = 90014
    ACCESS_IDENTIFY = 90015
    ACCESS_DESCRIBE = 90020
    RAFT_DRAIN = 90021
    RAFT_DRAIN_STATUS = 90022
    RAFT_FORGET_GROUP = 90023
    TOPIC_SUMMARIES = 90120
    TOPIC_DESCRIBE = 90121
    TOPIC_TAIL = 90122
    PURGE_TOPIC = 90123
    NODE_HEALTH = 90040
    GRPC_CALL = 90030
    CONTROL_BACKUP = 90060
    GROUP_LAGS = 90083
    GROUP_DETAILS = 90084
    SUBSCRIBE_GROUP = 90085
    LIST_SUBSCRIPTIONS = 90086
    FIND_MESSAGES = 90140
    LIST_PENDING_MESSAGES = 90141
    LIST_CLIENTS = 90110
    ATTACH_OWNERS = 90150
    CONFIRM_OWNED = 90151
    OPEN_WINDOW = 90152
    COMMIT_WINDOW = 90153


class ResponseCode(IntEnum):
    """The status code of a response."""

    SUCCESS = 0
    SYSTEM_ERROR = 1
    SYSTEM_BUSY = 2
    REQUEST_CODE_NOT_SUPPORTED = 3
    TRANSACTION_FAILED = 4
    FLUSH_DISK_TIMEOUT = 10
    SLAVE_NOT_AVAILABLE = 11
    FLUSH_SLAVE_TIMEOUT = 12
    MESSAGE_ILLEGAL = 13
    SERVICE_NOT_AVAILABLE = 14
    VERSION_NOT_SUPPORTED = 15
    NO_PERMISSION = 16
    TOPIC_NOT_EXIST = 17
    TOPIC_EXIST_ALREADY = 18
    PULL_NOT_FOUND = 19
    PULL_RETRY_IMMEDIATELY = 20
    PULL_OFFSET_MOVED = 21
    QUERY_NOT_FOUND = 22
    SUBSCRIPTION_PARSE_FAILED = 23
    SUBSCRIPTION_NOT_EXIST = 24
    SUBSCRIPTION_NOT_LATEST = 25
    SUBSCRIPTION_GROUP_NOT_EXIST = 26
    FILTER_DATA_NOT_EXIST = 27
    FILTER_DATA_NOT_LATEST = 28
    INVALID_PARAMETER = 29
    TRANSACTION_SHOULD_COMMIT = 200
    TRANSACTION_SHOULD_ROLLBACK = 201
    TRANSACTION_STATE_UNKNOW = 202
    TRANSACTION_STATE_GROUP_WRONG = 203
    NO_BUYER_ID = 204
    NOT_IN_CURRENT_UNIT = 205
    CONSUMER_NOT_ONLINE = 206
    CONSUME_MSG_TIMEOUT = 207
    NO_MESSAGE = 208
    POLLING_FULL = 209
    POLLING_TIMEOUT = 210
    BROKER_NOT_EXIST = 211
    BROKER_DISPATCH_NOT_COMPLETE = 212
    BROADCAST_CONSUMPTION = 213
    FLOW_CONTROL = 215
    NOT_LEADER_FOR_QUEUE = 501
    ILLEGAL_OPERATION = 604
    GO_AWAY = 1500
    USER_NOT_EXIST = 3001
    POLICY_NOT_EXIST = 3002


RETRY_ON_ANOTHER_BROKER: Final = frozenset(
    {
        ResponseCode.TOPIC_NOT_EXIST,
        ResponseCode.SERVICE_NOT_AVAILABLE,
        ResponseCode.SYSTEM_ERROR,
        ResponseCode.SYSTEM_BUSY,
        ResponseCode.NO_PERMISSION,
        ResponseCode.NO_BUYER_ID,
        ResponseCode.NOT_IN_CURRENT_UNIT,
        ResponseCode.GO_AWAY,
    }
)
"""Response codes after which a producer retries on another broker. Other errors reach the caller immediately."""

RETRY_LATER: Final = frozenset(
    {ResponseCode.SYSTEM_ERROR, ResponseCode.SYSTEM_BUSY, ResponseCode.SERVICE_NOT_AVAILABLE}
)
"""Response codes that indicate a temporary failure of a request between brokers. The sender retries later."""

STORED: Final = frozenset(
    {
        ResponseCode.SUCCESS,
        ResponseCode.FLUSH_DISK_TIMEOUT,
        ResponseCode.SLAVE_NOT_AVAILABLE,
        ResponseCode.FLUSH_SLAVE_TIMEOUT,
    }
)
"""Response codes of a send that mean the message was stored."""


class LanguageCode(IntEnum):
    """Programming language of the client or server that sent a command."""

    JAVA = 0
    CPP = 1
    DOTNET = 2
    PYTHON = 3
    DELPHI = 4
    ERLANG = 5
    RUBY = 6
    OTHER = 7
    HTTP = 8
    GO = 9
    PHP = 10
    OMS = 11
    RUST = 12
    NODE_JS = 13


LANGUAGE_NAMES: Final[dict[int, str]] = {code.value: code.name for code in LanguageCode}
LANGUAGE_CODES: Final[dict[str, int]] = {code.name: code.value for code in LanguageCode}
GO_LANGUAGE: Final = LanguageCode.GO.name

# Topic and queue permissions.
PERM_INHERIT: Final = 1
PERM_WRITE: Final = 2
PERM_READ: Final = 4
PERM_READ_WRITE: Final = PERM_READ | PERM_WRITE

# sysFlag of a PULL_MESSAGE request.
PULL_COMMIT_OFFSET: Final = 1
PULL_SUSPEND: Final = 2
PULL_SUBSCRIPTION: Final = 4

# topicSysFlag.
TOPIC_UNIT: Final = 1
TOPIC_UNIT_SUBSCRIPTION: Final = 2

CONTROL_PLANE_STALE: Final = "controlPlaneStale"
"""A header field with which a name server reports that it is cut off from a majority of the name servers."""
MASTER_ID: Final = 0
"""The brokerId with which the leader of a Raft group registers at the name servers."""

TRACE_TOPIC: Final = "RMQ_SYS_TRACE_TOPIC"
SYSTEM_TOPIC_TEMPLATE: Final = "TBW102"
RETRY_TOPIC_PREFIX: Final = "%RETRY%"
DLQ_TOPIC_PREFIX: Final = "%DLQ%"
SCHEDULE_TOPIC: Final = "SCHEDULE_TOPIC_XXXX"
TIMER_TOPIC: Final = "rmq_sys_wheel_timer"
HALF_TOPIC: Final = "RMQ_SYS_TRANS_HALF_TOPIC"
CHECK_MAX_TIME_TOPIC: Final = "TRANS_CHECK_MAX_TIME_TOPIC"
TAG: Final = "TAG"
SQL92: Final = "SQL92"
"""The two types of filter expression."""
ORDER_NAMESPACE: Final = "ORDER_TOPIC_CONFIG"
"""The namespace of the name servers' KV configuration that holds each topic's order configuration."""
IF_ABSENT: Final = "ifAbsent"
"""Quorate's header field that makes the creation of a topic or consumer group keep an existing one's settings."""
IF_CURRENT: Final = "ifCurrent"
"""Quorate's header field that makes a Raft group hide a topic's settings if it may have missed changes to them."""
DRAINING_REMARK: Final = "[DRAINING]"
"""The start of the remark with which a draining Raft group rejects a new topic."""
DEFAULT_REGION: Final = "DefaultRegion"
