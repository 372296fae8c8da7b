"""Handles SEND_MESSAGE, SEND_MESSAGE_V2 and SEND_BATCH_MESSAGE.

A send is "plain" if it only needs to be appended to an existing topic. Each send takes one of three paths:

- The native fast path (`take_native`): the C extension stores consecutive plain sends and client batches from one
  socket read. The Python work does not grow with the number of sends. With access control, it also checks each
  signature (see `broker.remoting.native_access`).
- The Python fast path (`handle_send`): stores one plain send. The native path must behave like this one.
- The slow path (`broker.produce.service`): handles everything else, such as new topics, delays, transactions, retries
  and invalid messages.

The send service decides whether a topic accepts plain sends, and the fast paths only cache that decision. All paths
append to the log entry that the leader is currently filling. Callbacks write the responses when that entry is applied.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from broker.produce.request import IncomingSend, SendRequest, SendResult
from broker.remoting.native_access import NativeAccess
from broker.remoting.responses import RESPONSE_CODES, Client
from broker.service import Failure, failure_of
from broker.storage.dedup import KeyTable
from broker.storage.key_index import topic_seed
from broker.storage.records import (
    HEAD,
    MAGIC_V1,
    MAX_V1_TOPIC_BYTES,
    SYS_MULTI_TAGS,
    UNIT,
    V1_OVERHEAD_BYTES,
    are_ordinary,
)
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate._native import hot
from quorate.access.config import AccessMode
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import (
    DEFAULT_REGION,
    FLAG_ONEWAY,
    VERSION_MAX_RECONSUME_IN_REQUEST,
    RequestCode,
    ResponseCode,
)
from quorate.remoting.command import encode_response
from quorate.remoting.errors import HeaderError
from quorate.remoting.fast_headers import SendHeader, decode_send
from quorate.remoting.fast_responses import SEND_RESPONSE_END, format_send_response
from quorate.remoting.frames import Frame, decode_frame
from quorate.remoting.message import host_to_bytes

if TYPE_CHECKING:
    from broker.access.service import AccessService
    from broker.produce.service import SendService
    from broker.state.machine import BrokerState
    from broker.state.staging import Staged
    from broker.storage.queue_state import QueueState

_pack_head = HEAD.pack
_pack_unit = UNIT.pack
_pack_length = struct.Struct(">H").pack
_crc32 = zlib.crc32
_connection_of = itemgetter(0)
_SLOW_PATH_SYS_FLAGS: Final = ~0x703
"""The sysFlag bits that need the slow path: all except those for compression and multiple tags."""

NativeSends = Callable[[list[Frame], int, Client], int]
"""The C extension's send handler, called as `handler(frames, at, conn)`.

It stores consecutive sends starting at `frames[at]`, and returns the index of the first frame that it did not handle.
"""
_Waiter = tuple[Client, int, int, int, int, str]
"""A fast-path send that awaits its commit: (connection, opaque, position, queue id, queue offset, UNIQ_KEY)."""


def request_of(header: SendHeader, body: bytes) -> SendRequest:
    """Build a protocol-independent `SendRequest` from a send's header and body."""
    return SendRequest(
        header.topic,
        body,
        header.properties.encode(),
        header.queue_id,
        header.message_flag,
        header.sys_flag,
        header.born_timestamp,
        header.reconsume_times,
        header.max_reconsume_times if header.version >= VERSION_MAX_RECONSUME_IN_REQUEST else None,
        header.producer_group,
        header.default_topic,
        header.default_topic_queue_nums,
        header.unit_mode,
        header.batch,
        header.flag & FLAG_ONEWAY != 0,
    )


class SendResponses:
    """Encodes the responses to sends. Each includes the broker's region id and whether message tracing is on."""

    def __init__(self, state: BrokerState) -> None:
        config = state.config
        self._flush_later = state.flush_later
        self._id_prefix = state.store_host.hex().upper()
        self.fields = {"MSG_REGION": config.region_id, "TRACE_ON": "true" if config.trace_on else "false"}
        self.has_default_fields = config.region_id == DEFAULT_REGION and config.trace_on
        """Whether the region id is the default. Only then can the preformatted send response be used."""

    def stored(
        self, opaque: int, message_id: str, queue_id: int, queue_offset: int, unique_key: str, recall_handle: str = ""
    ) -> bytes:
        """Encode the success response to a send. `opaque` is the request's id. `unique_key` is "" for a batch."""
        if self.has_default_fields and not recall_handle:
            return format_send_response(opaque, message_id, queue_id, queue_offset, unique_key)
        fields: dict[str, object] = {"msgId": message_id, "queueId": queue_id, "queueOffset": queue_offset}
        if unique_key:
            fields["transactionId"] = unique_key
        if recall_handle:
            fields["recallHandle"] = recall_handle
        return encode_response(opaque, ResponseCode.SUCCESS, {**fields, **self.fields})

    def of_result(self, opaque: int, result: SendResult) -> bytes:
        """Encode the success response to a send from its `SendResult`. A batch's message ids are joined by commas."""
        host = result.store_host
        ids = (host + host.join([position.to_bytes(8) for position in result.positions])).hex(",", len(host) + 8)
        return self.stored(
            opaque, ids.upper(), result.queue_id, result.queue_offset, result.unique_key, result.recall_handle
        )

    def failed(self, opaque: int, failure: Failure) -> bytes:
        """Encode the response to a failed send. It includes the `extFields` header, which the Java client requires."""
        return encode_response(opaque, RESPONSE_CODES[failure.code], self.fields, remark=failure.message)

    def write_all(self, waiters: list[_Waiter], failure: Failure | None) -> None:
        """Respond to the sends in `waiters` after their log entry has committed (`failure` is None) or failed.

        Consecutive responses to the same connection are combined into one write.
        """
        prefix = self._id_prefix
        stored = format_send_response if self.has_default_fields else self.stored
        for conn, sends in groupby(waiters, _connection_of):
            if failure is None:
                parts = [
                    stored(opaque, f"{prefix}{position:016X}", queue_id, queue_offset, unique_key)
                    for _conn, opaque, position, queue_id, queue_offset, unique_key in sends
                ]
            else:
                parts = [self.failed(waiter[1], failure) for waiter in sends]
            conn.write(b"".join(parts))
            self._flush_later(conn)

    def write_native(self, conn: Client, responses: bytes, opaques: bytes, failure: Failure | None) -> None:
        """Respond to sends that the C extension stored.

        On success, write the already encoded `responses`. On failure, write an error response for each request id in
        `opaques`, which holds packed 32-bit integers.
        """
        self._flush_later(conn)
        if failure is None:
            conn.write(responses)
        else:
            for opaque in memoryview(opaques).cast("i"):
                conn.write(self.failed(opaque, failure))


class SendTopic:
    """Precomputed values that speed up sends to one topic. The C extension reads these attributes too."""

    __slots__ = ("base_bytes", "config", "index_seed", "limit", "name", "prefix", "queues", "sys_flag")

    def __init__(self, config: TopicConfig, index_seed: int) -> None:
        self.config = config
        self.name = config.topic_name.encode()
        self.prefix = bytes((len(self.name),)) + self.name
        self.base_bytes = V1_OVERHEAD_BYTES + len(self.name)
        self.limit = max(config.write_queue_nums, config.read_queue_nums)
        self.queues: list[QueueState | None] = [None] * self.limit
        self.sys_flag = SYS_MULTI_TAGS if config.topic_filter_type == "MULTI_TAG" else 0
        self.index_seed = index_seed


class SendProcessor:
    """Handles send requests. Simple appends take a fast path, and all other sends go to the send service."""

    def __init__(self, state: BrokerState, service: SendService, access: AccessService | None = None) -> None:
        """Create the handler for send requests.

        On a node with access control, the C extension's fast path is available only if `access` is given.
        """
        self._state = state
        self._access = NativeAccess(access) if hot is not None and access is not None and access.is_on else None
        self._service = service
        self._group = state.group
        self._dedup = state.dedup
        self._facts = state.facts
        self._store_host = state.store_host
        self._max_body = state.config.max_message_bytes
        self._max_properties = service.max_properties
        self.completer = service.completer
        self._suffix = self.completer.suffix
        self.responses = SendResponses(state)
        self.has_fast_path = len(state.store_host) == 8
        """Whether sends may take a fast path. False on a node with an IPv6 address, whose record layout differs."""
        self.topics: dict[str, SendTopic] = {}
        """The topics whose sends may take a fast path."""
        state.on_topic_outdated.append(self._forget_topic)
        self._batch: Staged | None = None
        """The uncommitted log entry that holds the sends in `_waiters`."""
        self._waiters: list[_Waiter] = []
        self.take_native = self._native_path()
        """The C extension's send handler, if available. Sends that it skips go to `handle_send`."""

    def handle_send(self, frame: Frame, conn: Client) -> None:
        """Handle one send request, which comes from a client or was forwarded by another node.

        The response is written when the send fails, or when its log entry has been committed and applied. Raises
        RemoteProtocolError if the header cannot be parsed at all.
        """
        try:
            header = decode_send(frame)
        except HeaderError as error:
            self._reject_unreadable(frame, conn, str(error))
            return
        # Validate. Anything but a plain message goes to the service.
        body = frame[2]
        topic = self.topics.get(header.topic)
        if topic is None:
            self._remember_topic(header.topic)
            self._service.process(self._begin(header, body, conn))
            return
        if self._access is not None:
            self._access.remember_send(conn, header.topic)
        queue_id = header.queue_id
        properties = header.properties.encode()
        body_bytes = len(body)
        sys_flag = header.sys_flag
        born_host = host_to_bytes(*conn.peer)
        if (
            not 0 <= queue_id < topic.limit
            or not 0 < body_bytes <= self._max_body
            or sys_flag & _SLOW_PATH_SYS_FLAGS
            or len(born_host) != 8
        ):
            self._service.process(self._begin(header, body, conn))
            return
        if header.batch:
            # Bypass the `facts` cache: these properties may hold a unique key, which would fill it.
            if len(properties) <= self._max_properties and are_ordinary(properties):
                self._service.batches.send(self._begin(header, body, conn), topic.config)
                # The C path reads the queue from this cache.
                topic.queues[queue_id] = self._state.queues.pending.get(topic.name, {}).get(queue_id)
            else:
                self._service.process(self._begin(header, body, conn))
            return

        state = self._state
        group = self._group
        # Consecutive sends usually differ only in their unique key, so the last parsed properties can be reused.
        before_key, key_start, after_key, key_end, facts = self._facts.shape
        unique = properties[key_start:key_end]
        if properties[:key_start] != before_key or properties[key_end:] != after_key or not unique.isalnum():
            properties, unique, facts = self.completer.keyed(properties)
        tags_code, words, is_ordinary = facts
        suffix = self._suffix
        properties_bytes = len(properties) + len(suffix)
        if not is_ordinary or properties_bytes > 32_767 or not unique:
            self._service.process(self._begin(header, body, conn))
            return

        # Deduplicate.
        body_crc = _crc32(body) & 0x7FFFFFFF
        reconsumed = header.reconsume_times
        key_hash = _crc32(unique, topic.index_seed)
        dedup = self._dedup
        key = 0
        is_oneway = header.flag & FLAG_ONEWAY
        if dedup.enabled and not reconsumed and not is_oneway:
            key = key_hash << 31 | body_crc  # dedup_key, inlined
            earlier = dedup.current.get(key)
            if earlier is None:
                earlier = dedup.previous.get(key)
            if earlier is not None:
                keys = [(unique, body_crc)]
                send = self._begin(header, body, conn)
                if self._service.duplicates.complete_retry(send, topic.name, keys, key, earlier):
                    return
                key = dedup.free_key(key)

        # Append to the open batch.
        size = topic.base_bytes + body_bytes + properties_bytes
        try:
            physical = group.reserve(size)
        except (NotLeader, Overloaded, TooLarge) as error:
            self._respond(header, conn, failure_of(error))
            return
        staged = group.staged_of_open_batch() or state.proposer.open_staged(physical)
        queue = topic.queues[queue_id]
        if queue is None:
            queue = topic.queues[queue_id] = state.queues.pending_queue(topic.name, queue_id)
        queue_offset = queue.next_offset
        queue.next_offset = queue_offset + 1
        store_ms = staged.store_ms
        group.add_record(
            b"".join(
                (
                    _pack_head(
                        size,
                        MAGIC_V1,
                        body_crc,
                        queue_id,
                        header.message_flag,
                        queue_offset,
                        physical,
                        sys_flag | topic.sys_flag,
                        header.born_timestamp,
                        born_host,
                        store_ms,
                        self._store_host,
                        reconsumed,
                        0,
                        body_bytes,
                    ),
                    body,
                    topic.prefix,
                    _pack_length(properties_bytes),
                    properties,
                    suffix,
                )
            )
        )

        units = staged.by_queue.get(queue)
        if units is None:
            units = staged.by_queue[queue] = []
        units.append(_pack_unit(physical, size, tags_code))
        staged.count += 1
        staged.hashes.append(key_hash)
        staged.positions.append(physical)
        for word in words:
            staged.hashes.append(_crc32(word, topic.index_seed))
            staged.positions.append(physical)
        if key:
            dedup.current[key] = physical
            staged.dedup_rows.extend((key, physical))
        # The response is written when the entry is applied.
        if not is_oneway:
            if staged is not self._batch:
                self._await_batch(staged)
            self._waiters.append((conn, header.opaque, physical, queue_id, queue_offset, unique.decode()))

    def _await_batch(self, staged: Staged) -> None:
        """Reset `_waiters` to an empty list, which collects the sends that are stored in the log entry `staged`.

        When that entry commits or fails, a single callback responds to all of those sends.
        """
        waiters: list[_Waiter] = []

        def done(failure: Failure | None) -> None:
            if self._batch is staged:
                self._batch, self._waiters = None, []
            self.responses.write_all(waiters, failure)

        self._batch, self._waiters = staged, waiters
        staged.callbacks.append(done)

    def _native_path(self) -> NativeSends | None:
        """Build the C extension's send handler, or return None if the extension is missing or cannot be used.

        The extension requires an IPv4 address, and the default settings for the region id and message tracing.
        """
        if hot is None or not self.responses.has_default_fields or not self.has_fast_path:
            return None
        state, respond, access = self._state, self.responses.write_native, self._access
        if access is None and state.config.access.mode is not AccessMode.OFF:
            return None
        take_sends = hot.take_sends
        group = state.group
        dedup = state.dedup
        config = state.config
        next_store_ms = state.staging.next_store_ms
        fixed = (
            self.topics,
            config.max_message_bytes,
            config.group.entry_bytes_max,
            state.store_host,
            self._suffix,
            SEND_RESPONSE_END.encode(),
        )

        def take(frames: list[Frame], at: int, conn: Client) -> int:
            born_host = host_to_bytes(*conn.peer)
            grants = None if access is None else access.send_grants(conn)
            if len(born_host) != 8 or (grants is not None and not grants):
                return at
            needed = 0
            while True:
                try:
                    capacity = group.packed_capacity(needed)
                except (NotLeader, Overloaded, TooLarge):
                    return at
                staged: Staged | None = group.staged_of_open_batch()
                store_ms = next_store_ms() if staged is None else staged.store_ms
                generations = (dedup.current, dedup.previous) if dedup.enabled else (KeyTable(), KeyTable())
                taken, count, needed, by_queue, columns = take_sends(
                    frames, at, fixed, born_host, capacity, store_ms, *generations, grants
                )
                if taken:
                    at += taken
                    records, responses, opaques, hashes, positions, dedup_rows = columns
                    if staged is None:
                        staged = state.proposer.open_staged(capacity[0])
                        staged.store_ms = store_ms
                    group.add_packed(records, count)
                    staged.count += count
                    staged.add_rows(by_queue, hashes, positions)
                    if dedup.enabled:
                        staged.dedup_rows.frombytes(dedup_rows)
                    staged.callbacks.append(partial(respond, conn, responses, opaques))
                if not needed:
                    return at

        return take

    def _remember_topic(self, name: str) -> None:
        """Enable the send fast paths for a topic, if the topic is eligible.

        A topic is not eligible if its name is too long for RocketMQ's V1 record format.
        """
        config = self._service.cacheable_topic(name) if self.has_fast_path else None
        if config is not None and len(name.encode()) <= MAX_V1_TOPIC_BYTES:
            self.topics[name] = SendTopic(config, topic_seed(name.encode()))

    def _forget_topic(self, name: str) -> None:
        self.topics.pop(name, None)

    def handle_with_quotas(self, frame: Frame, conn: Client) -> None:
        """Count a send against the quotas, and then handle it, or reject it if a quota is exceeded.

        This replaces `handle_send` as the request handler while any quota is configured.
        """
        try:
            header = decode_send(frame)
        except HeaderError as error:
            self._reject_unreadable(frame, conn, str(error))
            return
        is_batch = header.batch or header.code == RequestCode.SEND_BATCH_MESSAGE
        failure = self._service.quotas.charge(conn, header.topic, frame[2], is_batch=is_batch)
        if failure is None:
            self.handle_send(frame, conn)
        else:
            self._respond(header, conn, failure)

    def _begin(self, header: SendHeader, body: bytes, conn: Client) -> IncomingSend:
        return self._service.begin(conn, request_of(header, body), partial(self._respond, header, conn))

    def _respond(self, header: SendHeader, conn: Client, result: SendResult | Failure) -> None:
        is_oneway = header.flag & FLAG_ONEWAY != 0
        if isinstance(result, Failure):
            self._service.counters.count(result, is_oneway)
            if not is_oneway:
                conn.write(self.responses.failed(header.opaque, result))
        elif not is_oneway:
            conn.write(self.responses.of_result(header.opaque, result))
        self._state.flush_later(conn)

    def _reject_unreadable(self, frame: Frame, conn: Client, remark: str) -> None:
        command = decode_frame(frame)
        if not command.is_oneway:
            conn.write(encode_response(command, ResponseCode.SYSTEM_ERROR, {}, remark=remark))
