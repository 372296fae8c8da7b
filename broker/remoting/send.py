"""Handles SEND_MESSAGE, SEND_MESSAGE_V2 and SEND_BATCH_MESSAGE.

A send is "plain" if it only needs to be appended to an existing topic. Each send takes one of three paths:

- The native fast path (`take_native`): the C extension stores consecutive plain sends and client batches from one
  socket read. The Python work does not grow with the number of sends. With access control, it also checks each
  signature (see `broker.remoting.native_access`).
- The Python fast path (`broker.produce.plain`): stores one plain send. The native path must behave like this one.
- The slow path (`broker.produce.service`): handles everything else, such as new topics, delays, transactions, retries
  and invalid messages.

The send service decides whether a topic accepts plain sends, and the fast paths only cache that decision. All paths
append to the log entry that the leader is currently filling. Callbacks write the responses when that entry is applied.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING

from broker.produce.plain import SLOW_PATH_SYS_FLAGS, SendTopic
from broker.produce.request import IncomingSend, SendRequest, SendResult
from broker.remoting.native_access import NativeAccess
from broker.remoting.responses import RESPONSE_CODES, Client
from broker.service import Failure
from broker.storage.dedup import KeyTable
from broker.storage.records import (
    are_ordinary,
)
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate._native import hot
from quorate.access.config import AccessMode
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

_connection_of = itemgetter(0)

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


class SendProcessor:
    """Handles send requests. Simple appends take a fast path, and all other sends go to the send service."""

    def __init__(self, state: BrokerState, service: SendService, access: AccessService | None = None) -> None:
        """Create the handler for send requests.

        On a node with access control, the C extension's fast path is available only if `access` is given.
        """
        self._state = state
        self._access = NativeAccess(access) if hot is not None and access is not None and access.is_on else None
        self._service = service
        self._max_body = state.config.max_message_bytes
        self._max_properties = service.max_properties
        self.completer = service.completer
        self._suffix = self.completer.suffix
        self.responses = SendResponses(state)
        self._plain = service.plain
        self.topics = service.plain.topics
        """The topics whose sends may take a fast path."""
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
        body = frame[2]
        topic = self.topics.get(header.topic)
        if topic is None:
            self._plain.remember(header.topic)
            self._service.process(self._begin(header, body, conn))
            return
        if self._access is not None:
            self._access.remember_send(conn, header.topic)
        if header.batch:
            self._send_batch(topic, header, body, conn)
            return
        queue_id = header.queue_id
        is_oneway = header.flag & FLAG_ONEWAY != 0
        stored = self._plain.append_plain(
            topic,
            queue_id,
            header.message_flag,
            header.sys_flag,
            header.born_timestamp,
            host_to_bytes(*conn.peer),
            header.reconsume_times,
            body,
            header.properties.encode(),
            is_oneway,
            lambda: self._begin(header, body, conn),
        )
        # The response is written when the entry is applied.
        if stored is not None and not is_oneway:
            staged, physical, queue_offset, unique = stored
            if staged is not self._batch:
                self._await_batch(staged)
            self._waiters.append((conn, header.opaque, physical, queue_id, queue_offset, unique.decode()))

    def _send_batch(self, topic: SendTopic, header: SendHeader, body: bytes, conn: Client) -> None:
        """Store a client batch. A plain one skips the send service's validation."""
        send = self._begin(header, body, conn)
        queue_id, properties = header.queue_id, send.request.properties
        # Bypass the `facts` cache: these properties may hold a unique key, which would fill it.
        if (
            0 <= queue_id < topic.limit
            and 0 < len(body) <= self._max_body
            and not header.sys_flag & SLOW_PATH_SYS_FLAGS
            and len(host_to_bytes(*conn.peer)) == 8
            and len(properties) <= self._max_properties
            and are_ordinary(properties)
        ):
            self._service.batches.send(send, topic.config)
            # The C path reads the queue from this cache.
            topic.queues[queue_id] = self._state.queues.pending.get(topic.name, {}).get(queue_id)
        else:
            self._service.process(send)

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
        if hot is None or not self.responses.has_default_fields or not self._plain.is_available:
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
