"""Message and queue types, property strings, message ids and Java's string hash. See docs/internals/formats.md."""

from __future__ import annotations

import struct
from collections.abc import Mapping
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

import msgspec

from quorate._limits import PROPERTIES_BYTES
from quorate._native import hot
from quorate.remoting.errors import BodyError

# sysFlag bits of a message.
SYSFLAG_COMPRESSED: Final = 1
SYSFLAG_BORN_HOST_V6: Final = 16
SYSFLAG_STORE_HOST_V6: Final = 32
SYSFLAG_COMPRESSION_MASK: Final = 0x700
SYSFLAG_LZ4: Final = 0x100
SYSFLAG_ZSTD: Final = 0x200

PROPERTY_KEYS: Final = "KEYS"
PROPERTY_TAGS: Final = "TAGS"
PROPERTY_WAIT: Final = "WAIT"
PROPERTY_UNIQ_KEY: Final = "UNIQ_KEY"
PROPERTY_CHOSEN_ID: Final = "__CHOSEN_ID"
"""Marks a UNIQ_KEY that the application chose, and a batch that contains one. A repeat of it is never new."""
PROPERTY_DELAY: Final = "DELAY"
PROPERTY_TIMER_DELAY_MS: Final = "TIMER_DELAY_MS"
PROPERTY_TIMER_DELIVER_MS: Final = "TIMER_DELIVER_MS"
PROPERTY_RETRY_TOPIC: Final = "RETRY_TOPIC"
PROPERTY_ORIGIN_MESSAGE_ID: Final = "ORIGIN_MESSAGE_ID"
PROPERTY_REAL_TOPIC: Final = "REAL_TOPIC"
PROPERTY_REAL_QID: Final = "REAL_QID"
PROPERTY_TRAN_MSG: Final = "TRAN_MSG"
PROPERTY_PGROUP: Final = "PGROUP"
PROPERTY_RECONSUME_TIME: Final = "RECONSUME_TIME"
PROPERTY_MAX_RECONSUME_TIMES: Final = "MAX_RECONSUME_TIMES"
PROPERTY_CLUSTER: Final = "CLUSTER"
PROPERTY_MSG_REGION: Final = "MSG_REGION"
PROPERTY_TRACE_ON: Final = "TRACE_ON"
PROPERTY_MIN_OFFSET: Final = "MIN_OFFSET"
PROPERTY_MAX_OFFSET: Final = "MAX_OFFSET"
PROPERTY_RESENT: Final = "RESENT_DEAD_LETTERS"
"""In a resent dead letter, the id that the dead letter was first stored under. Each further resend appends its own."""
PROPERTY_ERROR_TYPE: Final = "DLQ_ORIGIN_ERROR_TYPE"
PROPERTY_ERROR_TEXT: Final = "DLQ_ORIGIN_ERROR_TEXT"
"""In a dead letter, the consumer's last exception. Every release drops properties with this prefix in a resend."""
PROPERTY_CONSUME_START_TIME: Final = "CONSUME_START_TIME"
PROPERTY_SHARDING_KEY: Final = "__SHARDINGKEY"
PROPERTY_PRIORITY: Final = "_SYS_MSG_PRIORITY_"
PROPERTY_MSG_TYPE: Final = "MSG_TYPE"
PROPERTY_CORRELATION_ID: Final = "CORRELATION_ID"
PROPERTY_REPLY_TO_CLIENT: Final = "REPLY_TO_CLIENT"
PROPERTY_RETURNS_TO: Final = "RETRY_RETURNS_TO"
PROPERTY_TTL: Final = "TTL"
PROPERTY_POP_CK: Final = "POP_CK"

RESERVED_PROPERTIES: Final = frozenset(
    {
        PROPERTY_KEYS,
        PROPERTY_TAGS,
        PROPERTY_WAIT,
        PROPERTY_DELAY,
        PROPERTY_RETRY_TOPIC,
        PROPERTY_REAL_TOPIC,
        PROPERTY_REAL_QID,
        PROPERTY_TRAN_MSG,
        PROPERTY_PGROUP,
        PROPERTY_MIN_OFFSET,
        PROPERTY_MAX_OFFSET,
        "BUYER_ID",
        PROPERTY_ORIGIN_MESSAGE_ID,
        "TRANSFER_FLAG",
        "CORRECTION_FLAG",
        "MQ2_FLAG",
        PROPERTY_RECONSUME_TIME,
        PROPERTY_MSG_REGION,
        PROPERTY_TRACE_ON,
        PROPERTY_UNIQ_KEY,
        PROPERTY_CHOSEN_ID,
        "EXTEND_UNIQ_INFO",
        PROPERTY_MAX_RECONSUME_TIMES,
        PROPERTY_CONSUME_START_TIME,
        PROPERTY_POP_CK,
        "POP_CK_OFFSET",
        "1ST_POP_TIME",
        "TRAN_PREPARED_QUEUE_OFFSET",
        "DUP_INFO",
        "INSTANCE_ID",
        PROPERTY_CORRELATION_ID,
        PROPERTY_REPLY_TO_CLIENT,
        PROPERTY_TTL,
        "ARRIVE_TIME",
        "PUSH_REPLY_TIME",
        PROPERTY_CLUSTER,
        PROPERTY_MSG_TYPE,
    }
)
"""Property names that an application must not set."""

WAITING_PROPERTIES: Final = frozenset(
    {PROPERTY_DELAY, "TIMER_DELAY_SEC", PROPERTY_TIMER_DELAY_MS, PROPERTY_TIMER_DELIVER_MS}
)
"""Properties that delay a message's delivery. A message with one of them cannot be part of a batch."""

SYSTEM_PROPERTIES: Final = (
    RESERVED_PROPERTIES
    | WAITING_PROPERTIES
    | {PROPERTY_SHARDING_KEY, PROPERTY_PRIORITY, "__BORNHOST", "BORN_TIMESTAMP", "TRACE_CONTEXT"}
    | {"TIMER_OUT_MS", "TIMER_ENQUEUE_MS", "CHECK_IMMUNITY_TIME_IN_SECONDS", "TRANSACTION_CHECK_TIMES"}
)
"""The stored properties that gRPC clients do not see among a message's user properties, and that are not forwarded."""
ADDED_PREFIXES: Final = (
    "TIMER_",
    "DLQ_ORIGIN_",
    PROPERTY_RESENT,
    PROPERTY_RETURNS_TO,
    "ORIGIN_BORN_TIMESTAMP",
    "__transactionId",
)

NAME_VALUE_SEPARATOR: Final = "\x01"
PROPERTY_SEPARATOR: Final = "\x02"
PROPERTIES_LIMIT_BYTES: Final = PROPERTIES_BYTES


class MessageQueue(msgspec.Struct, frozen=True, order=True, rename="camel"):
    """One queue of a topic. Queues sort by topic, broker name and queue id, as rebalancing requires."""

    topic: str
    broker_name: str
    queue_id: int

    def __str__(self) -> str:
        return f"{self.topic}/{self.broker_name}/{self.queue_id}"


class Message(msgspec.Struct, kw_only=True):
    """A message as a producer sends it. Tags and keys are stored in `properties`."""

    topic: str
    body: bytes
    flag: int = 0
    properties: dict[str, str] = {}

    @property
    def tags(self) -> str:
        return self.properties.get(PROPERTY_TAGS, "")

    @property
    def keys(self) -> str:
        return self.properties.get(PROPERTY_KEYS, "")

    @property
    def unique_key(self) -> str:
        return self.properties.get(PROPERTY_UNIQ_KEY, "")


class MessageExt(Message, kw_only=True):
    """A stored message. Times are milliseconds since the epoch, and hosts are "address:port"."""

    queue_id: int = 0
    queue_offset: int = 0
    physical_offset: int = 0
    store_size: int = 0
    sys_flag: int = 0
    body_crc: int = 0
    born_timestamp: int = 0
    born_host: str = ""
    store_timestamp: int = 0
    store_host: str = ""
    reconsume_times: int = 0
    prepared_transaction_offset: int = 0
    offset_message_id: str = ""
    broker_name: str = ""

    @property
    def message_id(self) -> str:
        """The producer-assigned message id if there is one, otherwise the broker-assigned id."""
        return self.properties.get(PROPERTY_UNIQ_KEY) or self.offset_message_id


# ------------------------------------------------------------------------------------------------------ properties


def own_properties(properties: Mapping[str, str], system: frozenset[str] = RESERVED_PROPERTIES) -> dict[str, str]:
    """Return the producer's properties, without the `system` ones and those that deliveries add."""
    return {key: value for key, value in properties.items() if key not in system and not key.startswith(ADDED_PREFIXES)}


def properties_to_string(properties: Mapping[str, str]) -> str:
    """Encode message properties in RocketMQ's wire format, omitting those with an empty name or value.

    As in RocketMQ 5.x, the last property is also followed by a separator.
    """
    return "".join([f"{name}\x01{value}\x02" for name, value in properties.items() if name and value])


def string_to_properties(text: str) -> dict[str, str]:
    """Decode a property string. Pairs without a name or value are dropped, and the last duplicate wins."""
    properties: dict[str, str] = {}
    for piece in text.split(PROPERTY_SEPARATOR):
        name, _, value = piece.partition(NAME_VALUE_SEPARATOR)
        if name and value:
            properties[name] = value
    return properties


# ---------------------------------------------------------------------------------------------------------- hashes


def java_hash(text: str) -> int:
    """Return Java's `String.hashCode()`: a signed 32-bit hash over UTF-16 code units."""
    if hot is not None and (code := hot.hash_text(text.encode(errors="surrogatepass"))) is not None:
        return code
    value = 0
    if text.isascii():
        for byte in text.encode():
            value = (value * 31 + byte) & 0xFFFFFFFF
    else:
        encoded = text.encode("utf-16-be", "surrogatepass")
        for (unit,) in struct.iter_unpack(">H", encoded):
            value = (value * 31 + unit) & 0xFFFFFFFF
    return value - 0x1_0000_0000 if value & 0x8000_0000 else value


@lru_cache(maxsize=4096)
def tags_code(tag: str | None) -> int:
    """Return the hash of a message's tag, as stored in its ConsumeQueue entry for filtering.

    This is Java's string hash of the whole TAGS property, or 0 if there is no tag.
    """
    return java_hash(tag) if tag else 0


# ------------------------------------------------------------------------------------------------------------- ids


@lru_cache(maxsize=1024)
def host_to_bytes(host: str, port: int) -> bytes:
    """Pack an IP address (4 or 16 bytes) and an int32 port. Raises ValueError if `host` is not an IP address."""
    return ip_address(host.partition("%")[0]).packed + port.to_bytes(4)


@lru_cache(maxsize=1024)
def bytes_to_host(packed: bytes) -> str:
    """Unpack 8 or 20 bytes to "address:port", with IPv6 addresses in brackets. Raises BodyError."""
    port = int.from_bytes(packed[-4:])
    if len(packed) == 8:
        return f"{packed[0]}.{packed[1]}.{packed[2]}.{packed[3]}:{port}"
    if len(packed) == 20:
        return f"[{ip_address(packed[:16])}]:{port}"
    raise BodyError(f"a host has 8 or 20 bytes, not {len(packed)}")


def offset_msg_id(host_port_bytes: bytes, physical_offset: int) -> str:
    """Return the broker-assigned message id, which encodes the broker's address and the position in the log."""
    return (host_port_bytes + physical_offset.to_bytes(8)).hex().upper()


def parse_offset_msg_id(text: str) -> tuple[str, int, int]:
    """Return (host, port, physical offset) from a broker-assigned message id. Raises ValueError."""
    raw = bytes.fromhex(text)
    if len(raw) not in (16, 28) or len(text) != 2 * len(raw):
        raise ValueError(f"not a message id: {text!r}")
    host = str(ip_address(raw[:-12]))
    port = int.from_bytes(raw[-12:-8])
    if port > 65_535:
        raise ValueError(f"not a broker-assigned message id: {text!r}")
    return host, port, int.from_bytes(raw[-8:])


_UNIQ_TAIL: Final = struct.Struct(">iH")


class UniqKeyGenerator:
    """Generates the ids that a producer gives its messages (the UNIQ_KEY property).

    An id consists of the IP address, the pid, a salt, the milliseconds since the start of the month, and a 16-bit
    counter. The salt distinguishes clients within one process. (The Java client's salt is its class loader's hash.)

    If more than 65,536 ids are requested within a millisecond, the timestamp is advanced to keep them unique.
    """

    __slots__ = ("_counter", "_head", "_last_ms", "_month_start_ms", "_next_month_ms", "_wrapped_ms")

    def __init__(self, address: bytes, pid: int, salt: bytes) -> None:
        """Create a generator of message ids, each of which starts with `address`, `pid` and `salt`.

        `address` is a packed IP address (4 or 16 bytes). `salt` is 4 bytes that distinguish clients in one process.
        """
        if len(address) not in (4, 16) or len(salt) != 4:
            raise ValueError("address has 4 or 16 bytes, salt has 4")
        self._head = (address + (pid & 0xFFFF).to_bytes(2) + salt).hex().upper()
        self._counter = 0
        self._last_ms = 0
        self._wrapped_ms = -1
        self._month_start_ms = 0
        self._next_month_ms = -1

    def next(self, wall_ms: int) -> str:
        """Return a new id. `wall_ms` is the wall clock in milliseconds since the epoch."""
        counter = self._counter
        self._counter = (counter + 1) & 0xFFFF
        now = max(wall_ms, self._last_ms)
        if counter == 0:
            if now <= self._wrapped_ms:
                now = self._wrapped_ms + 1
            self._wrapped_ms = now
        self._last_ms = now
        if now >= self._next_month_ms or now < self._month_start_ms:
            self._month_start_ms, self._next_month_ms = month_bounds_ms(now)
        elapsed = now - self._month_start_ms
        return f"{self._head}{elapsed:08X}{counter:04X}"

    def skip(self, count: int) -> None:
        """Skip `count` ids, which the caller has derived from the last one by incrementing its counter up to FFFF."""
        self._counter = (self._counter + count) & 0xFFFF

    def next_many(self, wall_ms: int, count: int) -> list[str]:
        """Return `count` new ids, faster than repeated calls to `next`. `wall_ms` is the time in epoch milliseconds."""
        ids: list[str] = []
        while len(ids) < count:
            first = self.next(wall_ms)
            ids.append(first)
            counter = self._counter
            if counter:  # after an overflow, the next id needs another time
                beginning = first[:-4]
                following = min(count - len(ids), 0x10000 - counter)
                self._counter = (counter + following) & 0xFFFF
                digits = struct.pack(f">{following}H", *range(counter, counter + following)).hex().upper()
                ids += [beginning + digits[at : at + 4] for at in range(0, len(digits), 4)]
        return ids


def month_bounds_ms(wall_ms: int) -> tuple[int, int]:
    """Return the start of the UTC month that contains `wall_ms` and the start of the next month, in milliseconds."""
    # Days to civil date, with years that begin in March: exact for all dates, without the datetime module.
    days = wall_ms // 86_400_000 + 719_468
    era_day = days % 146_097
    year_of_era = (era_day - era_day // 1_460 + era_day // 36_524 - era_day // 146_096) // 365
    day_of_year = era_day - (365 * year_of_era + year_of_era // 4 - year_of_era // 100)
    month_index = (5 * day_of_year + 2) // 153
    day_of_month = day_of_year - (153 * month_index + 2) // 5
    leap = (year_of_era + 1) % 4 == 0 and ((year_of_era + 1) % 100 != 0 or (year_of_era + 1) % 400 == 0)
    lengths = (31, 30, 31, 30, 31, 31, 30, 31, 30, 31, 31, 29 if leap else 28)
    start = (wall_ms // 86_400_000 - day_of_month) * 86_400_000
    return start, start + lengths[month_index] * 86_400_000


def unique_key_time_ms(unique_key: str, wall_ms: int) -> int | None:
    """Return the creation time encoded in a message id, or None if the id is not in the Java client's format.

    The id holds only the time within a month, so the month is inferred from `wall_ms`, the current time. The result is
    correct only for ids less than a month old.
    """
    try:
        raw = bytes.fromhex(unique_key)
    except ValueError:
        return None
    if len(raw) not in (16, 28):
        return None
    elapsed: int = _UNIQ_TAIL.unpack(raw[-6:])[0]
    start, _ = month_bounds_ms(wall_ms)
    made = start + elapsed
    if made >= wall_ms + 86_400_000:
        made = month_bounds_ms(start - 1)[0] + elapsed
    return made
