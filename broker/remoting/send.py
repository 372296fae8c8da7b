"""Handles SEND_MESSAGE, SEND_MESSAGE_V2 and SEND_BATCH_MESSAGE.

A send is "plain" if it only needs to be appended to an existing topic. Each send takes one of three paths:

- The fast path (`store_reads`, `store_fast`): the C extension stores consecutive plain sends, client batches, delayed
  messages and half messages. The Python work does not grow with the number of sends or of connections. With access
  control, it also checks each signature (see `broker.remoting.native_access`).
- Without the extension, or if it declines, `broker.produce.plain` appends a plain send.
- The slow path (`broker.produce.service`): handles everything else, such as new topics, retries and invalid messages.
  It is the reference for the other two.

The send service decides whether a topic accepts plain sends and what the quotas allow. All paths append to the log
entry that the leader is currently filling. Callbacks write the responses when that entry is applied.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from broker.produce.native import FastSends, Read, Responses, StoredSends
from broker.produce.request import SendRequest, SendResult
from broker.remoting.native_access import NativeAccess
from broker.remoting.responses import RESPONSE_CODES, Client
from broker.service import Failure
from quorate._native import hot
from quorate.access.config import AccessMode
from quorate.remoting.codes import FLAG_ONEWAY, VERSION_MAX_RECONSUME_IN_REQUEST, ResponseCode
from quorate.remoting.command import encode_response
from quorate.remoting.errors import HeaderError
from quorate.remoting.fast_headers import SendHeader, decode_send
from quorate.remoting.fast_responses import format_send_response, send_response_end
from quorate.remoting.frames import Frame, decode_frame

if TYPE_CHECKING:
    from broker.access.service import AccessService
    from broker.loop import NodeLoop
    from broker.produce.service import SendService
    from broker.state.machine import BrokerState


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

    def __init__(self, state: BrokerState, loop: NodeLoop) -> None:
        config = state.config
        self._flush_later = loop.flush_later
        self._unsent: Responses = []
        self.fields = {"MSG_REGION": config.region_id, "TRACE_ON": "true" if config.trace_on else "false"}
        self.end = send_response_end(config.region_id, config.trace_on)
        """The constant end of a success response's header."""

    def stored(
        self, opaque: int, message_id: str, queue_id: int, queue_offset: int, unique_key: str, recall_handle: str = ""
    ) -> bytes:
        """Encode the success response to a send. `opaque` is the request's id. `unique_key` is "" for a batch."""
        end = f'"recallHandle":"{recall_handle}",{self.end}' if recall_handle else self.end
        return format_send_response(opaque, message_id, queue_id, queue_offset, unique_key, end)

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

    def write_native(self, responses: Responses, failure: Failure | None) -> None:
        """Respond to sends that the C extension stored: with the encoded responses, or else with the failure."""
        for conn, data, opaques in responses:
            self._flush_later(conn)
            if failure is None:
                conn.write(data)
            else:
                for opaque in memoryview(opaques).cast("i"):
                    conn.write(self.failed(opaque, failure))

    def send_native(self, responses: Responses, failure: Failure | None) -> None:
        """Like `write_native` for clients of this node, whose successful responses bypass their outboxes."""
        if failure is None:
            self._unsent += responses
            self._flush_later(self)
        else:
            self.write_native(responses, failure)

    def flush(self) -> None:
        """Send the responses of `send_native`. What a socket cannot take now goes to the end of its outbox."""
        unsent, self._unsent = self._unsent, []
        for conn, rest in hot.send_responses(unsent):
            conn.write(rest)
            conn.flush()


class SendProcessor:
    """Handles send requests. Simple appends take the fast path, and all other sends go to the send service."""

    def __init__(
        self, state: BrokerState, loop: NodeLoop, service: SendService, access: AccessService | None = None
    ) -> None:
        """Create the handler for send requests.

        On a node with access control, the C extension's fast path is available only if `access` is given.
        """
        self._loop = loop
        self._access = NativeAccess(access) if hot is not None and access is not None and access.is_on else None
        self._service = service
        self.responses = SendResponses(state, loop)
        is_checked = self._access is not None or state.config.access.mode is AccessMode.OFF
        end = self.responses.end.encode()
        grants_of = None if self._access is None else self._access.send_grants
        self._fast = FastSends(state, loop, service, end, grants_of) if hot is not None and is_checked else None

    def store_reads(self, reads: list[Read]) -> StoredSends:
        """Store the leading sends of this node's clients on the fast path, which checks access itself."""
        if self._fast is None:
            return StoredSends(0, reads, "no_extension")
        return self._fast.store(reads, self.responses.send_native)

    def store_fast(self, frames: list[Frame], first: int, conn: Client) -> StoredSends:
        """Like `store_reads` for the frames of any client, from index `first`. The next send needs `handle_send`."""
        reads = [(conn, frames, first)]
        if self._fast is None:
            return StoredSends(0, reads, "no_extension")
        return self._fast.store(reads, self.responses.write_native)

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
        self._service.send(conn, request_of(header, frame[2]), partial(self._respond, header, conn))
        if self._access is not None and header.topic in self._service.plain_topics:
            self._access.remember_send(conn, header.topic)

    def _respond(self, header: SendHeader, conn: Client, result: SendResult | Failure) -> None:
        is_oneway = header.flag & FLAG_ONEWAY != 0
        if isinstance(result, Failure):
            self._service.counters.count(result, is_oneway)
            if not is_oneway:
                conn.write(self.responses.failed(header.opaque, result))
        elif not is_oneway:
            conn.write(self.responses.of_result(header.opaque, result))
        self._loop.flush_later(conn)

    def _reject_unreadable(self, frame: Frame, conn: Client, remark: str) -> None:
        command = decode_frame(frame)
        if not command.is_oneway:
            conn.write(encode_response(command, ResponseCode.SYSTEM_ERROR, {}, remark=remark))
