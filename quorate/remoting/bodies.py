"""The JSON bodies of remoting requests and responses, and their codecs.

As in RocketMQ's Java code, encoding sorts the fields by name and omits those that are None. Decoding accepts the same
loosely typed input as the Java code (see `quorate.remoting.lenient`).
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from operator import length_hint
from typing import Annotated, Any, TypeVar

import msgspec

from quorate._limits import FRAME_BYTES, LIST_BODY_VALUES, SETTINGS_BYTES, WHOLE_REGISTRATION_TOPICS
from quorate.remoting.codes import LANGUAGE_CODES, PERM_WRITE, VERSION, VERSION_STATIC_TOPIC_TAIL
from quorate.remoting.errors import BodyError
from quorate.remoting.fastjson import (
    DECODE_ERRORS,
    REQUEST_BUDGET,
    Budget,
    decode_strict,
    dumps,
    excess_in,
    loads,
    may_exceed,
    queue_object,
    queue_of_key,
)
from quorate.remoting.lenient import JAVA_INT, count_object, names_of, reader_of
from quorate.remoting.message import MessageQueue, java_hash

B = TypeVar("B")
INFLATED_LIMIT_BYTES = FRAME_BYTES
_LIST_BUDGET = REQUEST_BUDGET._replace(values=LIST_BODY_VALUES, nbytes=FRAME_BYTES)
_REGISTRATION_BUDGET = REQUEST_BUDGET._replace(values=12 * WHOLE_REGISTRATION_TOPICS)
_TOO_MANY_TOPICS = f"the registration exceeds the limit of {WHOLE_REGISTRATION_TOPICS} topics in one frame"
_NULL_MEMBER = re.compile(rb',"\w+":null|"\w+":null,')
"""Matches a struct's field that is None. It matches nothing inside a string, because quotes are escaped there."""


class Body(msgspec.Struct, kw_only=True, rename="camel"):
    """Base class of request and response bodies whose JSON field names are in camel case.

    The rows of large tables have `gc=False`, so that a full garbage collection need not examine them.
    """


class _RawList(msgspec.Struct, rename="camel", forbid_unknown_fields=True):
    topic_config_list: list[msgspec.Raw] = []
    group_config_list: list[msgspec.Raw] = []


Int = Annotated[int, JAVA_INT]
Language = Annotated[str, names_of(*LANGUAGE_CODES)]
ConsumeType = Annotated[str, names_of("CONSUME_ACTIVELY", "CONSUME_PASSIVELY", "CONSUME_POP")]
MessageModel = Annotated[str, names_of("BROADCASTING", "CLUSTERING")]
ConsumeFromWhere = Annotated[
    str,
    names_of(
        "CONSUME_FROM_LAST_OFFSET",
        "CONSUME_FROM_LAST_OFFSET_AND_FROM_MIN_WHEN_BOOT_FIRST",
        "CONSUME_FROM_MIN_OFFSET",
        "CONSUME_FROM_MAX_OFFSET",
        "CONSUME_FROM_FIRST_OFFSET",
        "CONSUME_FROM_TIMESTAMP",
    ),
]
TopicFilterType = Annotated[str, names_of("SINGLE_TAG", "MULTI_TAG")]
RequestMode = Annotated[str, names_of("PULL", "POP")]
RetryPolicyType = Annotated[str, names_of("EXPONENTIAL", "CUSTOMIZED")]


def from_plain(value: Any, kind: type[B]) -> B:
    """Convert parsed JSON to an instance of the type `kind`. Raises BodyError."""
    try:
        result: B | None = reader_of(kind)(value)
    except (BodyError, RecursionError) as error:
        raise BodyError(f"{kind.__name__}: {error}") from error
    if result is None:
        raise BodyError(f"{kind.__name__}: the body is empty")
    return result


def decode_body(data: bytes | memoryview | str, kind: type[B]) -> B:
    """Decode a body in fastjson's JSON dialect into an instance of the type `kind`. Raises BodyError."""
    return from_plain(loads(data), kind)


def decode_request(data: bytes | memoryview, kind: type[B]) -> B:
    """Like `decode_body`, for servers: a body with too many values is rejected before it is parsed."""
    plain = parse_request(data, kind)
    if kind in (SubscriptionGroupConfig, CheckClientRequestBody, TopicQueueMappingDetail):
        count_object(plain)
    return from_plain(plain, kind)


def parse_request(data: bytes | memoryview, kind: Any) -> Any:
    """Return the plain values of a request's body, within the limits for `kind`. Raises BodyError."""
    if kind in (TopicConfigList, SubscriptionGroupList) and excess_in(data, REQUEST_BUDGET):
        if excess := excess_in(data, _LIST_BUDGET):
            raise BodyError(f"JSON: {excess}")
        # The rows stay unparsed, because one with all values would take too long.
        with suppress(*DECODE_ERRORS):
            found = msgspec.json.decode(data, type=_RawList)
            return {kind.__struct_encode_fields__[0]: getattr(found, kind.__struct_fields__[0])}
    return loads(data, REQUEST_BUDGET)


def decode_strict_request(data: bytes | memoryview, kind: type[B]) -> B:
    """Decode the strict JSON body of one of Quorate's own requests. An empty body counts as {}. Raises BodyError."""
    if excess := excess_in(data, REQUEST_BUDGET):
        raise BodyError(f"invalid request body: {excess}")
    try:
        decode_strict(data or b"{}")  # a typed decoder cannot count floats
        return msgspec.json.decode(data or b"{}", type=kind)
    except DECODE_ERRORS as error:
        raise BodyError(f"invalid request body: {error}") from error


def to_plain(value: Any) -> Any:
    """Convert structs recursively to dicts with sorted keys, omitting fields that are None."""
    if type(value) in (str, int):
        return value
    if isinstance(value, MessageQueue):
        return queue_object(value)
    if isinstance(value, msgspec.Struct):
        members = {
            wire: getattr(value, name)
            for name, wire in zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True)
        }
        return {name: to_plain(member) for name, member in sorted(members.items()) if member is not None}
    if isinstance(value, Mapping):
        return {key: to_plain(member) for key, member in value.items() if member is not None}
    if isinstance(value, list | tuple):
        return [to_plain(item) for item in value]
    if isinstance(value, set | frozenset):
        return sorted(to_plain(item) for item in value)
    return value


def encode_body(value: Any, *, raw_keys: bool = True, ascii_only: bool = False) -> bytes:
    """Encode a struct of this module, or plain values, as JSON in the same way as RocketMQ's Java code.

    With `raw_keys`, map keys that are numbers or queues are left unquoted. `ascii_only` escapes non-ASCII characters.
    """
    if (
        isinstance(
            value, str | TopicList | TopicConfig | SubscriptionGroupConfig | LockBatchResponseBody | SubscriptionData
        )
        and not ascii_only
    ):
        # Fast path for large listings and their rows.
        text = msgspec.json.encode(value, order="sorted")
        return _NULL_MEMBER.sub(b"", text) if b":null" in text else text
    return dumps(to_plain(value), raw_keys=raw_keys, ascii_only=ascii_only)


# -------------------------------------------------------------------------------------------------- clients and groups


class SubscriptionData(Body):
    """A consumer's subscription to one topic. `code_set` holds the Java hash codes of the tags."""

    topic: str
    sub_string: str = "*"
    tags_set: list[str] = []
    code_set: list[Int] = []
    sub_version: int = 0
    expression_type: str = "TAG"
    class_filter_mode: bool = False


def tag_subscription(topic: str, expression: str, sub_version: int) -> SubscriptionData:
    """Build the subscription for a tag expression: "*" or empty for all messages, or tags joined with "||".

    Raises ValueError if the expression has separators but no tag.
    """
    text = expression.strip()
    if text in ("", "*"):
        return SubscriptionData(topic=topic, sub_string="*", sub_version=sub_version)
    tags = sorted({part.strip() for part in text.split("||") if part.strip()})
    if not tags:
        raise ValueError(f"no tag in the filter {expression!r}")
    codes = [code for code, _equal in groupby(sorted(map(java_hash, tags)))]  # in a set, they could be made to collide
    return SubscriptionData(topic=topic, sub_string=text, tags_set=tags, code_set=codes, sub_version=sub_version)


class ConsumerData(Body):
    group_name: str
    consume_type: ConsumeType = "CONSUME_PASSIVELY"
    message_model: MessageModel = "CLUSTERING"
    consume_from_where: ConsumeFromWhere = "CONSUME_FROM_LAST_OFFSET"
    subscription_data_set: list[SubscriptionData] = []
    unit_mode: bool = False


class ProducerData(Body):
    group_name: str


class HeartbeatData(Body):
    """Body of HEART_BEAT. A client sets `without_sub` to omit subscriptions that it has already sent."""

    client_id: str = msgspec.field(name="clientID")
    producer_data_set: list[ProducerData] = []
    consumer_data_set: list[ConsumerData] = []
    heartbeat_fingerprint: int = 0
    without_sub: bool = False


class ConnectionInfo(Body):
    client_id: str
    client_addr: str
    language: Language = "JAVA"
    version: int = 0


class ConsumerConnection(Body):
    connection_set: list[ConnectionInfo] = []
    subscription_table: dict[str, SubscriptionData] = {}
    consume_type: ConsumeType = "CONSUME_PASSIVELY"
    message_model: MessageModel = "CLUSTERING"
    consume_from_where: ConsumeFromWhere = "CONSUME_FROM_LAST_OFFSET"


class ProducerConnection(Body):
    connection_set: list[ConnectionInfo] = []


class ProducerInfo(Body):
    client_id: str
    remote_ip: str = msgspec.field(name="remoteIP")
    language: Language = "JAVA"
    version: int = 0
    last_update_timestamp: int = 0


class ProducerTableInfo(Body):
    data: dict[str, list[ProducerInfo]] = {}


class ConsumerIdList(Body):
    """Response body of GET_CONSUMER_LIST_BY_GROUP."""

    consumer_id_list: list[str] = []


class ExponentialRetryPolicy(Body):
    """Exponential backoff between redeliveries. Times are in milliseconds."""

    initial: int = 5_000
    max: int = 7_200_000
    multiplier: int = 2


RETRY_STEPS_MS = tuple(
    1_000 * seconds
    for seconds in (1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1_200, 1_800, 3_600, 7_200)
)


class CustomizedRetryPolicy(Body):
    """An explicit list of the delays before each redelivery, in milliseconds."""

    next: list[int] = msgspec.field(default_factory=lambda: list(RETRY_STEPS_MS))


class GroupRetryPolicy(Body, gc=False):
    """A consumer group's retry policy: exponential backoff or an explicit list of delays, depending on `type`.

    The field that holds the selected policy's settings may be None.
    """

    type: RetryPolicyType = "CUSTOMIZED"
    exponential_retry_policy: ExponentialRetryPolicy | None = None
    customized_retry_policy: CustomizedRetryPolicy | None = None


class SimpleSubscriptionData(Body):
    """A subscription that is stored in a consumer group's settings."""

    topic: str
    expression_type: str | None = None
    expression: str | None = None
    version: int = 0


class SubscriptionGroupConfig(Body, gc=False):
    """Settings of a consumer group."""

    group_name: str
    consume_enable: bool = True
    consume_from_min_enable: bool = True
    consume_broadcast_enable: bool = True
    consume_message_orderly: bool = False
    retry_queue_nums: Int = 1
    retry_max_times: Int = 16
    broker_id: int = 0
    which_broker_when_consume_slowly: int = 1
    notify_consumer_ids_changed_enable: bool = True
    group_sys_flag: Int = 0
    consume_timeout_minute: Int = 15
    group_retry_policy: GroupRetryPolicy = msgspec.field(default_factory=GroupRetryPolicy)
    subscription_data_set: list[SimpleSubscriptionData] | None = None
    attributes: dict[str, str] = {}


# -------------------------------------------------------------------------------------------------------------- routes


class DataVersion(msgspec.Struct, kw_only=True, frozen=True, rename="camel"):
    """Version of a broker's configuration table. Two versions are equal if all three fields are."""

    counter: int = 0
    state_version: int = 0
    timestamp: int = 0

    def next(self, wall_ms: int, state_version: int | None = None) -> DataVersion:
        version = self.state_version if state_version is None else state_version
        return DataVersion(counter=self.counter + 1, state_version=version, timestamp=wall_ms)


class SubscriptionGroupWrapper(Body):
    subscription_group_table: dict[str, SubscriptionGroupConfig] = {}
    data_version: DataVersion = DataVersion()
    forbidden_table: dict[str, dict[str, int]] | None = None


class TopicConfig(Body, gc=False):
    """Settings of a topic in one Raft group."""

    topic_name: str
    read_queue_nums: Int = 16
    write_queue_nums: Int = 16
    perm: Int = 6
    topic_filter_type: TopicFilterType = "SINGLE_TAG"
    topic_sys_flag: Int = 0
    order: bool = False
    attributes: dict[str, str] = {}

    @property
    def has_writable_queue(self) -> bool:
        return bool(self.perm & PERM_WRITE) and self.write_queue_nums > 0

    def to_text(self) -> str:
        """Return the text form that a broker uses for this topic in a compressed REGISTER_BROKER request.

        It omits `order` and `topic_sys_flag`.
        """
        attributes = dumps(self.attributes, raw_keys=False).decode()
        return (
            f"{self.topic_name} {self.read_queue_nums} {self.write_queue_nums} {self.perm}"
            f" {self.topic_filter_type} {attributes}"
        )

    @classmethod
    def from_text(cls, text: str) -> TopicConfig:
        """Parse the output of `to_text`. The topic's `attributes` may be missing from the text. Raises BodyError."""
        parts = text.split(" ", 5)
        if len(parts) < 5:
            raise BodyError(f"topic in text form has {len(parts)} parts: {text[:80]!r}")
        try:
            attributes = loads(parts[5], REQUEST_BUDGET) if len(parts) == 6 and parts[5] else {}
            return cls(
                topic_name=parts[0],
                read_queue_nums=int(parts[1]),
                write_queue_nums=int(parts[2]),
                perm=int(parts[3]),
                topic_filter_type=parts[4],
                attributes={str(name): str(value) for name, value in attributes.items()},
            )
        except (ValueError, AttributeError) as error:
            raise BodyError(f"topic in text form: {text[:80]!r}") from error


class TopicConfigSerializeWrapper(Body):
    """The settings of all topics of a broker.

    The fields with `mapping` in their names are for RocketMQ's static topics. Quorate leaves them empty.
    """

    topic_config_table: dict[str, TopicConfig] = {}
    data_version: DataVersion = DataVersion()
    mapping_data_version: DataVersion | None = None
    topic_queue_mapping_detail_map: dict[str, Any] | None = None
    topic_queue_mapping_info_map: dict[str, Any] | None = None


class RegisterBrokerBody(Body):
    topic_config_serialize_wrapper: TopicConfigSerializeWrapper = msgspec.field(
        default_factory=TopicConfigSerializeWrapper
    )
    filter_server_list: list[str] = []


WITH_DOWN_MEMBERS = "withDownMembers"
"""A header field of GET_ROUTEINFO_BY_TOPIC, with which a broker asks a Quorate name server for `down_addrs`."""
WITH_LEADERS = "withLeaders"
"""A header field of GET_ROUTEINFO_BY_TOPIC, which asks for each Raft group's leader as id 0, and not its group address.

Quorate's clients and brokers set it, because they switch to another member by themselves.
"""
DOWN_QUEUES_OF = "downQueuesOf"
"""A header field of GET_ROUTEINFO_BY_TOPIC: the topic for which to set `TopicRouteData.down_queues`."""
GROUP_ADDRESS = "groupAddress"
"""A header field of REGISTER_BROKER: the address of the load balancer in front of the broker's Raft group."""


class BrokerData(Body):
    """The addresses of the brokers in one Raft group, by broker id.

    Id 0 is the leader. In a stock client's route, it is the group address if the Raft group has one.
    """

    broker_name: str
    cluster: str = ""
    broker_addrs: dict[int, str] = {}
    enable_acting_master: bool = False
    zone_name: str | None = None
    down_addrs: list[str] | None = None
    """The members that were registered until recently. Set only if the request has the field WITH_DOWN_MEMBERS."""
    group_address: str | None = None
    """The address of the Raft group's load balancer, if any. Set only if the request has the field WITH_LEADERS."""

    def leader_address(self) -> str | None:
        return self.broker_addrs.get(0)


class QueueData(Body, gc=False):
    broker_name: str
    read_queue_nums: int = 0
    write_queue_nums: int = 0
    perm: int = 6
    topic_sys_flag: int = 0


class TopicRouteData(Body):
    broker_datas: list[BrokerData] = []
    queue_datas: list[QueueData] = []
    filter_server_table: dict[str, list[str]] = {}
    order_topic_conf: str | None = None
    topic_queue_mapping_by_broker: dict[str, Any] | None = None
    down_queues: dict[str, int] | None = None
    """For each Raft group that the name server knows, how many writable queues are missing because it is down."""


class ClusterInfo(Body):
    broker_addr_table: dict[str, BrokerData] = {}
    cluster_addr_table: dict[str, list[str]] = {}


class BrokerMemberGroup(Body):
    broker_addrs: dict[int, str] = {}
    broker_name: str = ""
    cluster: str = ""


class GetBrokerMemberGroupResponseBody(Body):
    broker_member_group: BrokerMemberGroup


def encode_topic_route(route: TopicRouteData, *, standard_json: bool) -> bytes:
    """Encode a topic route as JSON.

    With `standard_json`, all keys are quoted and the text is ASCII. Otherwise the text is in the dialect of Java's
    fastjson library, without whitespace. RocketMQ clients before 4.9.4 need the fastjson dialect.
    """
    if not standard_json:
        return encode_body(route, raw_keys=True)
    plain = to_plain(route)
    for broker in plain["brokerDatas"]:
        broker["brokerAddrs"] = dict(sorted(broker["brokerAddrs"].items(), key=lambda item: str(item[0])))
    return dumps(plain, raw_keys=False, ascii_only=True)


def decode_topic_route(data: bytes | memoryview) -> TopicRouteData:
    return decode_body(data, TopicRouteData)


def register_body_crc(data: bytes) -> int:
    return zlib.crc32(data) & 0x7FFFFFFF


def _all_topics(wrapper: TopicConfigSerializeWrapper) -> dict[str, Any]:
    """Return a shallow dict of the fields of `wrapper` that are not None.

    A recursive conversion would block the broker for half a second if there are thousands of topics.
    """
    names = zip(wrapper.__struct_encode_fields__, wrapper.__struct_fields__, strict=True)
    members = {wire: getattr(wrapper, name) for wire, name in names}
    return {wire: member for wire, member in members.items() if member is not None}


def encode_register_broker(body: RegisterBrokerBody, *, compressed: bool = False, version: int = VERSION) -> bytes:
    """Encode the body of REGISTER_BROKER, as plain JSON or zlib-compressed."""
    wrapper = body.topic_config_serialize_wrapper
    if not compressed:
        whole = {"filterServerList": body.filter_server_list, "topicConfigSerializeWrapper": _all_topics(wrapper)}
        return msgspec.json.encode(whole, order="sorted")
    parts: list[bytes] = []

    def put(text: bytes) -> None:
        parts.append(len(text).to_bytes(4))
        parts.append(text)

    put(encode_body(wrapper.data_version))
    parts.append(len(wrapper.topic_config_table).to_bytes(4))
    for config in wrapper.topic_config_table.values():
        put(config.to_text().encode())
    put(dumps(body.filter_server_list, raw_keys=False))
    if version >= VERSION_STATIC_TOPIC_TAIL:
        infos = wrapper.topic_queue_mapping_info_map or {}
        parts.append(len(infos).to_bytes(4))
        for info in infos.values():
            put(encode_body(info))
    return zlib.compress(b"".join(parts))


def _decode_plain_registration(raw: bytes) -> RegisterBrokerBody:
    """Decode an uncompressed REGISTER_BROKER body, with a fast path for the standard JSON that Quorate's brokers
    send."""
    if raw.count(b"{") > 2 * WHOLE_REGISTRATION_TOPICS or may_exceed(raw, _REGISTRATION_BUDGET):
        raise BodyError(_TOO_MANY_TOPICS)
    try:
        return msgspec.json.decode(raw, type=RegisterBrokerBody)
    except DECODE_ERRORS:
        return from_plain(loads(raw, _LIST_BUDGET), RegisterBrokerBody)


def decode_register_broker(data: bytes | memoryview, *, version: int = VERSION) -> RegisterBrokerBody:
    """Decode the body of REGISTER_BROKER. Raises BodyError.

    Compression is detected from the first byte, because RocketMQ 5.x brokers may mark a compressed body as
    uncompressed.
    """
    raw = bytes(data)
    if raw[:1] != b"\x78":
        return _decode_plain_registration(raw) if raw else RegisterBrokerBody()
    inflater = zlib.decompressobj()
    try:
        text = inflater.decompress(raw, INFLATED_LIMIT_BYTES)
    except zlib.error as error:
        raise BodyError(f"registration body: {error}") from error
    if inflater.unconsumed_tail:
        raise BodyError(f"registration body inflates to more than {INFLATED_LIMIT_BYTES} bytes")
    if may_exceed(text, _REGISTRATION_BUDGET):
        raise BodyError(_TOO_MANY_TOPICS)
    position = 0

    def number(limit: int = FRAME_BYTES) -> int:
        nonlocal position
        value = text[position : position + 4]
        if len(value) < 4:
            raise BodyError("registration body ends within a number")
        position += 4
        if int.from_bytes(value) > limit:
            raise BodyError(f"registration body: a count or length exceeds the limit of {limit}")
        return int.from_bytes(value)

    def block() -> bytes:
        nonlocal position
        length = number()
        value = text[position : position + length]
        if len(value) < length:
            raise BodyError("registration body ends within a text")
        position += length
        return value

    wrapper = TopicConfigSerializeWrapper(data_version=decode_request(block(), DataVersion), topic_config_table={})
    for _ in range(number(WHOLE_REGISTRATION_TOPICS)):
        try:
            config = TopicConfig.from_text(block().decode())
        except UnicodeDecodeError as error:
            raise BodyError("registration body: topic is not UTF-8") from error
        wrapper.topic_config_table[config.topic_name] = config
    filter_servers = loads(block(), REQUEST_BUDGET)
    if version >= VERSION_STATIC_TOPIC_TAIL and position < len(text):
        infos: dict[str, Any] = {}
        for _ in range(number(WHOLE_REGISTRATION_TOPICS)):
            info = loads(block(), REQUEST_BUDGET)
            if isinstance(info, dict):
                infos[str(info.get("topic", ""))] = info
        wrapper.topic_queue_mapping_info_map = infos
    servers = [str(server) for server in filter_servers] if isinstance(filter_servers, list) else []
    return RegisterBrokerBody(topic_config_serialize_wrapper=wrapper, filter_server_list=servers)


# --------------------------------------------------------------------------------------------- tables keyed by a queue


class OffsetWrapper(Body):
    broker_offset: int = 0
    consumer_offset: int = 0
    last_timestamp: int = 0
    pull_offset: int | None = None
    resume_offset: int | None = None
    """The committed offset, clamped to the range of retained messages. A Quorate extension, sent only if requested."""
    lag: int | None = None
    """Quorate extension, sent with `resume_offset`: the number of retained messages left to consume, if known."""
    lowest_offset: int | None = None
    """Quorate extension, sent with `resume_offset` for a work queue: how far back a reset can move the group."""
    message_state: str | None = None
    """Quorate extension: "waiting", "in_flight" or "consumed", for the message at the request's `messageOffset`."""
    message_client_id: str | None = None
    """Quorate extension: the client that has a lease on that message."""
    message_pop_ms: int | None = None
    """Quorate extension: the Unix time at which that client received it."""


class ConsumeStats(Body):
    consume_tps: float = 0.0
    offset_table: dict[MessageQueue, OffsetWrapper] = {}


class TopicOffset(Body):
    min_offset: int = 0
    max_offset: int = 0
    last_update_timestamp: int = 0


class TopicStatsTable(Body):
    offset_table: dict[MessageQueue, TopicOffset] = {}
    topic_put_tps: float = 0.0


class ResetOffsetBody(Body):
    offset_table: dict[MessageQueue, int] = {}


class GetConsumerStatusBody(Body):
    message_queue_table: dict[MessageQueue, int] = {}
    consumer_table: dict[str, dict[MessageQueue, int]] = {}


class ConsumeStatsList(Body):
    consume_stats_list: list[dict[str, list[ConsumeStats]]] = []
    broker_addr: str = ""
    total_diff: int = 0
    total_inflight_diff: int = 0


def _members(data: bytes | memoryview | str | Mapping[str, Any], budget: Budget | None = None) -> Mapping[str, Any]:
    return data if isinstance(data, Mapping) else _object(loads(data, budget))


def _object(plain: Any) -> Mapping[str, Any]:
    if not isinstance(plain, Mapping):
        raise BodyError("an object was expected")
    return plain


def _array(plain: Any) -> list[Any]:
    if not isinstance(plain, list):
        raise BodyError("an array was expected")
    return plain


def _queue_table(table: Any, kind: type[B]) -> dict[MessageQueue, B]:
    if table is None:
        return {}
    if isinstance(table, list):
        # The C++ form of ResetOffsetBody, and Go's [[queue, value], ...].
        pairs: Iterable[tuple[Any, Any]] = [
            (item[0], item[1]) if isinstance(item, list) and len(item) == 2 else (item, _offset_of(item))
            for item in table
        ]
    elif isinstance(table, Mapping):
        pairs = table.items()
    else:
        raise BodyError("a table of queues was expected")
    return {queue_of_key(key): from_plain(value, kind) for key, value in pairs}


def _offset_of(item: Any) -> Any:
    if isinstance(item, Mapping):
        return item.get("offset", 0)
    raise BodyError("a queue with its offset was expected")


def decode_consume_stats(data: bytes | memoryview | str | Mapping[str, Any]) -> ConsumeStats:
    members = _members(data)
    return ConsumeStats(
        consume_tps=from_plain(members.get("consumeTps") or 0.0, float),
        offset_table=_queue_table(members.get("offsetTable"), OffsetWrapper),
    )


def decode_topic_stats(data: bytes | memoryview | str) -> TopicStatsTable:
    members = _members(data)
    return TopicStatsTable(
        offset_table=_queue_table(members.get("offsetTable"), TopicOffset),
        topic_put_tps=from_plain(members.get("topicPutTps") or 0.0, float),
    )


def decode_reset_offset(data: bytes | memoryview | str) -> ResetOffsetBody:
    """Decode a ResetOffsetBody in any of its three wire formats.

    The offset table may be a map whose keys are JSON objects, a map whose keys are strings, or a list (as in the C++
    client).
    """
    return ResetOffsetBody(offset_table=_queue_table(_members(data).get("offsetTable"), int))


def encode_reset_offset(body: ResetOffsetBody, *, list_form: bool = False) -> bytes:
    if not list_form:
        return encode_body(body)
    rows = [
        {"brokerName": q.broker_name, "offset": o, "queueId": q.queue_id, "topic": q.topic}
        for q, o in body.offset_table.items()
    ]
    return dumps({"offsetTable": rows}, raw_keys=True)


def encode_topic_offsets(first: MessageQueue, offsets: Mapping[int, int]) -> bytes:
    """Like `encode_reset_offset`, but much faster, for offsets by queue id. `first` is the topic's queue 0."""
    row = encode_body(first).replace(b"%", b"%%").replace(b'"queueId":0', b'"queueId":%d') + b":%d"
    return b'{"offsetTable":{%b}}' % b",".join(map(row.__mod__, offsets.items()))


def decode_consumer_status(data: bytes | memoryview | str, budget: Budget | None = None) -> GetConsumerStatusBody:
    members = _members(data, budget)
    consumers = members.get("consumerTable") or {}
    if not isinstance(consumers, Mapping):
        raise BodyError("consumerTable: an object was expected")
    tables = members.get("messageQueueTable"), *consumers.values()  # a key that is a string can hide its values
    if budget is not None and sum(map(length_hint, tables)) > (limit := budget.values // 4):
        raise BodyError(f"more queues than the limit of {limit}")
    return GetConsumerStatusBody(
        message_queue_table=_queue_table(members.get("messageQueueTable"), int),
        consumer_table={str(client): _queue_table(table, int) for client, table in consumers.items()},
    )


def decode_consume_stats_list(data: bytes | memoryview | str) -> ConsumeStatsList:
    members = _members(data)
    rows = [
        {
            str(group): [decode_consume_stats(_object(item)) for item in _array(items)]
            for group, items in _object(row).items()
        }
        for row in _array(members.get("consumeStatsList") or [])
    ]
    return ConsumeStatsList(
        consume_stats_list=rows,
        broker_addr=str(members.get("brokerAddr") or ""),
        total_diff=from_plain(members.get("totalDiff") or 0, int),
        total_inflight_diff=from_plain(members.get("totalInflightDiff") or 0, int),
    )


class QueueTimeSpan(Body):
    message_queue: MessageQueue
    min_time_stamp: int = 0
    max_time_stamp: int = 0
    consume_time_stamp: int = 0
    delay_time: int = 0


class QueryConsumeTimeSpanBody(Body):
    consume_time_span_set: list[QueueTimeSpan] = []


class LockBatchRequestBody(Body):
    """Body of LOCK_BATCH_MQ and UNLOCK_BATCH_MQ."""

    consumer_group: str = ""
    client_id: str = ""
    only_this_broker: bool = False
    mq_set: list[MessageQueue] = []


class LockBatchResponseBody(Body):
    lock_ok_mq_set: list[MessageQueue] = msgspec.field(name="lockOKMQSet", default_factory=list)


class ConsumerOffsetTable(Body):
    """Body of GET_ALL_CONSUMER_OFFSET (RocketMQ's consumerOffset.json): offsets by "topic@group" and queue id."""

    offset_table: dict[str, dict[int, int]] = {}
    data_version: DataVersion | None = None


class DrainTopic(msgspec.Struct, kw_only=True):
    """The messages that one topic has in one Raft group, as part of a `DrainStatus`."""

    name: str
    internal: bool = False
    """Whether this is a system, retry or dead-letter topic, which every Raft group creates for itself."""
    writable: bool = False
    """Whether the topic's own settings let producers send to it."""
    ordered: bool = False
    """Whether the topic's settings, or those of one of its consumer groups, show that message order matters."""
    messages: int = 0
    """The number of retained messages, including those that have been consumed."""
    lag: dict[str, int] = {}
    """The number of unfinished messages of each consumer group that has offsets or a subscription here."""
    broadcast_groups: list[str] = []
    holds_dead_letters: bool = False
    """Whether the messages are dead letters that stay until they are resent or dismissed, whoever has read them."""
    unclaimed: int = 0
    """The number of messages that are held for a consumer group that has yet to come."""


class DrainStatus(msgspec.Struct, kw_only=True):
    """Body of RAFT_DRAIN_STATUS, a Quorate extension: everything that a Raft group has yet to deliver."""

    draining: bool = False
    closed_ms: int = 0
    """When the Raft group was closed to clients at the end of its drain (Unix ms), or 0 if it is open."""
    released: bool = False
    """Whether the drain has finished, so that the other Raft groups no longer expect this one."""
    quiet_ms: int = 0
    """The time since the Raft group last stored a message, or since its drain began or ended if that is shorter."""
    topics: list[DrainTopic] = []
    scheduled: int = 0
    """The number of delayed messages and retries that are not delivered to their topics yet."""
    last_due_ms: int | None = None
    transactions: int = 0
    """The number of open transactions."""


class ConnectedClient(msgspec.Struct, kw_only=True):
    """A producer or consumer process that sends heartbeats to a broker."""

    client_id: str = ""
    address: str = ""
    protocol: str = ""
    """Either "remoting" or "grpc"."""
    language: str = ""
    version: str = ""
    """The client's release, such as "V5_3_3", or "" if it is unknown."""
    user: str = ""
    """The user who signed the heartbeats. It is "" if there is none, or the caller is not an administrator."""
    last_heartbeat_ms: int = 0
    tls_connected_ms: int = 0
    """For how long a remoting client has been registered through its TLS connection. 0 for other clients."""
    producer_groups: list[str] = []
    consumer_groups: list[str] = []
    has_more_groups: bool = False
    """Whether the client is a member of more groups than are named here."""


class ClientList(msgspec.Struct, kw_only=True):
    """Body of LIST_CLIENTS, a Quorate extension: one page of a broker's clients, sorted by client id."""

    clients: list[ConnectedClient] = []
    has_more: bool = False


class PendingMessage(msgspec.Struct, kw_only=True):
    """A delayed message, or the half message of an open transaction, as part of a `PendingPage`."""

    due_ms: int = 0
    """The Unix time at which a delayed message is due. 0 for a transaction."""
    order: int
    """A number that orders messages with the same `due_ms`: the log position, or the id of the transaction."""
    topic: str
    """The topic that the message is on its way to."""
    sent_ms: int
    offset_message_id: str = ""
    """Empty, like `tag` and `keys`, if the requester may not read the topic."""
    tag: str = ""
    keys: str = ""
    is_cancelled: bool = False
    """Whether a delayed message will be dropped when it is due, because it was recalled or its topic was deleted."""
    producer_group: str = ""
    checks: int = 0
    """The number of check-backs that a transaction has had."""


class PendingPage(msgspec.Struct, kw_only=True):
    """Body of LIST_PENDING_MESSAGES, a Quorate extension."""

    messages: list[PendingMessage] = []
    total: int = 0
    """The number of messages on all pages."""
    has_more: bool = False


# ----------------------------------------------------------------------------------------------------- small responses


class KVTable(Body):
    table: dict[str, str] = {}


class TopicList(Body):
    topic_list: list[str] = []
    broker_addr: str | None = None


class GroupList(Body):
    group_list: list[str] = []


class TopicConfigList(Body):
    topic_config_list: list[TopicConfig] = []


class LogicQueueMappingItem(Body):
    """One offset range of a queue in a RocketMQ static topic, whose queues can move between brokers.

    Each move adds an item with a higher generation number, `gen`.
    """

    gen: int = 0
    logic_offset: int = 0


class TopicQueueMappingDetail(Body):
    """Lists which queues of a RocketMQ static topic one broker hosts. Only the fields that Quorate validates are
    decoded."""

    hosted_queues: dict[str, list[LogicQueueMappingItem]] = {}
    """The queue ids stay text, because a client could choose numbers whose hashes collide."""


class SubscriptionGroupList(Body):
    group_config_list: list[SubscriptionGroupConfig] = []


class StatsItem(Body):
    sum: int = 0
    tps: float = 0.0
    avgpt: float = 0.0


class BrokerStatsData(Body):
    stats_minute: StatsItem = msgspec.field(default_factory=StatsItem)
    stats_hour: StatsItem = msgspec.field(default_factory=StatsItem)
    stats_day: StatsItem = msgspec.field(default_factory=StatsItem)


class ConsumeQueueData(Body):
    physic_offset: int = 0
    physic_size: int = 0
    tags_code: int = 0
    eval: bool = False
    extend_data_json: str | None = None
    bit_map: str | None = None
    msg: str | None = None


class QueryConsumeQueueResponseBody(Body):
    queue_data: list[ConsumeQueueData] = []
    min_queue_index: int = 0
    max_queue_index: int = 0
    subscription_data: SubscriptionData | None = None
    filter_data: str | None = None


class QuerySubscriptionResponseBody(Body):
    group: str
    topic: str
    subscription_data: SubscriptionData | None = None


class CheckClientRequestBody(Body):
    client_id: str = ""
    group: str = ""
    subscription_data: SubscriptionData | None = None
    namespace: str | None = None


class QueryAssignmentRequestBody(Body):
    topic: str = ""
    consumer_group: str = ""
    client_id: str = ""
    strategy_name: str = "AVG"
    message_model: MessageModel = "CLUSTERING"


class MessageQueueAssignment(Body):
    message_queue: MessageQueue
    mode: RequestMode = "PULL"


class QueryAssignmentResponseBody(Body):
    """Response body of QUERY_ASSIGNMENT. If the list of assignments is None, the consumer keeps its current queues."""

    message_queue_assignments: list[MessageQueueAssignment] | None = []


class SetMessageRequestModeRequestBody(Body):
    topic: str = ""
    consumer_group: str = ""
    mode: RequestMode = "PULL"
    pop_share_queue_num: int = 0


class BatchAck(msgspec.Struct, kw_only=True):
    """An acknowledgement of several messages from one POP response. On the wire, the fields have abbreviated names."""

    consumer_group: str = msgspec.field(name="c")
    topic: str = msgspec.field(name="t")
    """The topic that the client subscribed to, even for messages from a retry topic."""
    retry: str = msgspec.field(name="r", default="0")
    """The kind of topic that stores the messages: `pop_info.NORMAL`, `RETRY` or `RETRY_V2`."""
    start_offset: int = msgspec.field(name="so")
    queue_id: Int = msgspec.field(name="q")
    revive_queue_id: Int = msgspec.field(name="rq", default=0)
    pop_time: int = msgspec.field(name="pt")
    invisible_time: int = msgspec.field(name="it", default=0)
    bit_set: str = msgspec.field(name="b")
    """Base64 of a little-endian bitmap in which bit N acknowledges the message at start_offset + N."""


class BatchAckMessageRequestBody(Body):
    broker_name: str = ""
    acks: list[BatchAck] = []


class HaConnectionInfo(Body):
    addr: str = ""
    slave_ack_offset: int = 0
    diff: int = 0
    in_sync: bool = False
    transferred_byte_in_second: int = 0
    transfer_from_where: int = 0


class HaClientInfo(Body):
    master_addr: str | None = None
    transferred_byte_in_second: int = 0
    max_offset: int = 0
    last_read_timestamp: int = 0
    last_write_timestamp: int = 0
    master_flush_offset: int = 0


class HARuntimeInfo(Body):
    master: bool = True
    master_commit_log_max_offset: int = 0
    in_sync_slave_nums: int = 0
    ha_connection_info: list[HaConnectionInfo] = []
    ha_client_runtime_info: HaClientInfo = msgspec.field(default_factory=HaClientInfo)


class ProcessQueueInfo(Body):
    """State of one queue inside a consumer, as reported by GET_CONSUMER_RUNNING_INFO."""

    commit_offset: int = 0
    cached_msg_min_offset: int = 0
    cached_msg_max_offset: int = 0
    cached_msg_count: int = 0
    cached_msg_size_in_mi_b: int = msgspec.field(name="cachedMsgSizeInMiB", default=0)
    transaction_msg_min_offset: int = 0
    transaction_msg_max_offset: int = 0
    transaction_msg_count: int = 0
    locked: bool = False
    try_unlock_times: int = 0
    last_lock_timestamp: int = 0
    droped: bool = False
    last_pull_timestamp: int = 0
    last_consume_timestamp: int = 0


class ConsumeStatus(Body):
    pull_rt: float = msgspec.field(name="pullRT", default=0.0)
    pull_tps: float = msgspec.field(name="pullTPS", default=0.0)
    consume_rt: float = msgspec.field(name="consumeRT", default=0.0)
    consume_ok_tps: float = msgspec.field(name="consumeOKTPS", default=0.0)
    consume_failed_tps: float = msgspec.field(name="consumeFailedTPS", default=0.0)
    consume_failed_msgs: int = 0


class ConsumerRunningInfo(Body):
    properties: dict[str, str] = {}
    subscription_set: list[SubscriptionData] = []
    mq_table: dict[MessageQueue, ProcessQueueInfo] = {}
    mq_pop_table: dict[MessageQueue, Any] = {}
    status_table: dict[str, ConsumeStatus] = {}
    user_consumer_info: dict[str, str] = {}
    jstack: str | None = None


def decode_held_queues(data: bytes | memoryview | str) -> list[MessageQueue]:
    """Return the queues that a client consumes, given its encoded ConsumerRunningInfo."""
    return list(_queue_table(_members(data).get("mqTable"), ProcessQueueInfo))


def encode_names(key: str, names: Sequence[str]) -> bytes:
    """Encode a JSON object that maps `key` to the list `names`. Many small responses have this shape."""
    return dumps({key: list(names)}, raw_keys=False)


# ----------------------------------------------------------------------------------------------------- properties text


def encode_properties_text(properties: Mapping[str, str]) -> bytes:
    """Encode `key=value` lines, the response format of GET_BROKER_CONFIG and GET_NAMESRV_CONFIG."""
    return "".join(f"{name}={value}\n" for name, value in properties.items()).encode()


def decode_settings_request(data: bytes | memoryview) -> dict[str, str]:
    """Like `decode_properties_text`, for servers. Raises BodyError if the text is too long."""
    if len(data) > SETTINGS_BYTES:
        raise BodyError(f"the settings have {len(data)} bytes, over the limit of {SETTINGS_BYTES}")
    return decode_properties_text(data)


def decode_properties_text(data: bytes | memoryview) -> dict[str, str]:
    """Parse the text of a Java .properties file into a dict.

    Comments, escapes and continuation lines are supported. The separator may be `=`, `:` or a space.
    """
    text = bytes(data).decode("utf-8", "replace")
    properties: dict[str, str] = {}
    logical = ""
    for raw_line in text.splitlines():
        line = raw_line.lstrip(" \t\f")
        if not logical and (not line or line[0] in "#!"):
            continue
        logical += line
        if (len(line) - len(line.rstrip("\\"))) % 2 == 1:
            logical = logical[:-1]
            continue
        name, value = _split_property(logical)
        logical = ""
        if name:
            properties[name] = value
    if logical:
        name, value = _split_property(logical)
        properties[name] = value
    return properties


_ESCAPES = {"n": "\n", "t": "\t", "r": "\r", "f": "\f"}


def _split_property(line: str) -> tuple[str, str]:
    position = 0
    while position < len(line) and line[position] not in "=: \t\f":
        position += 2 if line[position] == "\\" else 1
    name = line[:position]
    rest = line[position:].lstrip(" \t\f")
    if rest[:1] in ("=", ":"):
        rest = rest[1:].lstrip(" \t\f")
    return _unescape(name), _unescape(rest)


def _unescape(text: str) -> str:
    if "\\" not in text:
        return text
    out: list[str] = []
    position = 0
    while position < len(text):
        character = text[position]
        position += 1
        if character != "\\" or position >= len(text):
            out.append(character)
            continue
        character = text[position]
        position += 1
        if character == "u" and len(text) >= position + 4:
            try:
                out.append(chr(int(text[position : position + 4], 16)))
                position += 4
                continue
            except ValueError:
                pass
        out.append(_ESCAPES.get(character, character))
    return "".join(out)
