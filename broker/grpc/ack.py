"""Handles the calls that take a receipt handle: AckMessage, ChangeInvisibleDuration and the move to dead letters."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from google.protobuf.message import DecodeError

from broker.grpc.calls import ClientRpc
from broker.grpc.handles import Handle, handle_prefix, parse_handle, split_handle
from broker.grpc.rpc import Rpc, status_of
from broker.pop.ack import Receipt, Renewal, report_expired, validate_invisible_time
from broker.service import ErrorCode, Failure
from quorate._limits import GRPC_ACKS
from quorate.access.windows import LARGE_BYTES
from quorate.grpc import messages as pb
from quorate.grpc.status import OK_RESPONSE
from quorate.grpc.wire import field

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from quorate.grpc.server import Call

_OK: Final = pb.Status(code=pb.Code.OK, message="OK")
_ENTRY_OK: Final = pb.AckMessageResultEntry(status=_OK).SerializeToString()
_MALFORMED: Final = Failure(
    ErrorCode.INVALID_MESSAGE,
    "the receipt handle, topic or consumer group is malformed: send them as they were when the message was received",
)
_OTHER_BROKER: Final = Failure(
    ErrorCode.INVALID_MESSAGE, "the receipt handle is from another broker: acknowledge its message in a separate call"
)
_HANDLE_FAULTS: Final = (ErrorCode.INVALID_MESSAGE, ErrorCode.MESSAGE_NOT_FOUND, ErrorCode.TOPIC_NOT_FOUND)
"""These failures are reported as an invalid handle, the only error after which push consumers stop retrying."""
_NOT_COMMITTED: Final = (ErrorCode.NOT_LEADER, ErrorCode.OUTCOME_UNKNOWN)


def duration_ms(duration: pb.Duration) -> int:
    """Convert a protobuf Duration to milliseconds."""
    milliseconds: int = duration.seconds * 1000 + duration.nanos // 1_000_000
    return milliseconds


class _Batch(NamedTuple):
    """The AckMessage calls of one socket read for the messages of one popped batch."""

    receipt: Receipt
    offsets: list[int]
    calls: list[tuple[Call, pb.AckMessageEntry]]


class AckHandlers:
    """Serves the calls that finish or postpone a received message, on the leader."""

    def __init__(self, broker: BrokerContext) -> None:
        self._acks = broker.acks
        self._flush_later = broker.loop.flush_later
        self._dead_letters = broker.dead_letters
        self._broker_name = broker.config.broker_name
        self._wall_ms = broker.env.clock.wall_ms

    def ack(self, rpc: Rpc, request: pb.AckMessageRequest) -> None:
        """Handle AckMessage. Each entry gets its own status, and repeating an acknowledgement is not an error."""
        entries, group, topic = request.entries, rpc.name_of(request.group), rpc.name_of(request.topic)
        if not 0 < len(entries) <= GRPC_ACKS:
            rpc.reject(pb.Code.BAD_REQUEST, f"acknowledge 1 to {GRPC_ACKS} messages per call, not {len(entries)}")
            return
        # Stock clients send one entry per call, which needs no bookkeeping.
        results: dict[int, Failure | None] | None = {} if len(entries) > 1 else None
        for number in range(len(entries)):
            entry = entries[number]
            handle = parse_handle(group, topic, entry.receipt_handle)
            done = (
                partial(_ack_one, rpc, entry) if results is None else partial(_ack_each, rpc, entries, results, number)
            )
            if handle is None:
                done(_MALFORMED)
            elif handle.broker_name == self._broker_name:
                # The service knows only the redeliveries of this node. After an election, the time tells.
                is_late = handle.visible_ms < self._wall_ms() and not self._acks.is_in_flight(handle.receipt)
                self._acks.ack(rpc, handle.receipt, partial(report_expired, done) if is_late else done)
            elif number == 0 and not rpc.is_final:
                rpc.forward_to_group(handle.broker_name)
                return
            else:
                done(_OTHER_BROKER)
        if type(rpc) is ClientRpc and rpc.unhandled:
            for _ in range(self._ack_followers(rpc, request)):
                rpc.unhandled.popleft()

    def _ack_followers(self, rpc: ClientRpc, first: pb.AckMessageRequest) -> int:
        """Serve the typical calls that directly follow `rpc`, with one validation for each batch. Return their number.

        A typical call names the same group and topic, and has one entry, with an unexpired handle of this Raft group.
        It is also small, because no time limit applies here.
        """
        group, topic, parse = first.group, first.topic, pb.AckMessageRequest.FromString
        batches: dict[str, _Batch] = {}
        for call in rpc.followers():
            try:
                request = parse(call.body) if len(call.body) <= LARGE_BYTES else None
            except DecodeError:
                break
            if request is None or request.group != group or request.topic != topic:
                break
            entries = request.entries
            if len(entries) != 1 or (parts := split_handle((entry := entries[0]).receipt_handle)) is None:
                break
            if (batch := batches.get(parts[0])) is None:
                handle = parse_handle(rpc.name_of(group), rpc.name_of(topic), entry.receipt_handle)
                if handle is None or handle.broker_name != self._broker_name or handle.visible_ms < self._wall_ms():
                    break
                batch = batches[parts[0]] = _Batch(handle.receipt, [], [])
            batch.offsets.append(parts[1])
            batch.calls.append((call, entry))
        for (key, _offset, is_ordered), offsets, calls in batches.values():
            done = partial(self._respond_to_all, rpc, calls)
            if self._acks.ack_all(rpc, key, offsets, done, is_ordered=is_ordered) is not None:
                # An invalid offset must not fail the other calls.
                for offset, each in zip(offsets, calls, strict=True):
                    self._acks.ack(rpc, Receipt(key, offset, is_ordered), partial(self._respond_to_all, rpc, [each]))
        return sum(len(batch.calls) for batch in batches.values())

    def _respond_to_all(
        self, rpc: ClientRpc, followers: list[tuple[Call, pb.AckMessageEntry]], failure: Failure | None
    ) -> None:
        for call, entry in followers:
            if failure is None:
                call.respond(_acknowledged(entry))
            else:
                _ack_one(rpc.rpc_of(call), entry, failure)
        self._flush_later(rpc.call.connection)

    def change_invisible_duration(self, rpc: Rpc, request: pb.ChangeInvisibleDurationRequest) -> None:
        """Handle ChangeInvisibleDuration, whose response has the handle to use from now on."""
        invisible_ms = duration_ms(request.invisible_duration)
        if (invalid := validate_invisible_time(invisible_ms)) is not None:
            rpc.reject(pb.Code.ILLEGAL_INVISIBLE_TIME, invalid.message)
            return
        handle = self._own_handle(rpc, request)
        if handle is None:
            return
        topic, text = rpc.name_of(request.topic), request.receipt_handle

        def done(result: Renewal | Failure) -> None:
            if not isinstance(result, Failure):
                key, offset, is_ordered = result.receipt
                prefix = handle_prefix(key, topic, result.invisible_ms, self._broker_name, is_ordered=is_ordered)
                rpc.reply(pb.ChangeInvisibleDurationResponse(status=_OK, receipt_handle=f"{prefix}{offset}"))
            elif result.code in _NOT_COMMITTED:
                rpc.fail(result)
            else:
                # Some clients replace their handle with the response's even after an error.
                rpc.reply(pb.ChangeInvisibleDurationResponse(status=_status_of(result), receipt_handle=text))

        self._acks.change_invisible_time(rpc, handle.receipt, invisible_ms, done, suspend=request.suspend)

    def forward_to_dead_letter_queue(self, rpc: Rpc, request: pb.ForwardMessageToDeadLetterQueueRequest) -> None:
        """Handle ForwardMessageToDeadLetterQueue."""
        handle = self._own_handle(rpc, request)
        if handle is not None:
            self._dead_letters.move(
                rpc, handle.receipt, lambda failure: rpc.fail(failure) if failure else rpc.reply(OK_RESPONSE)
            )

    def _own_handle(
        self, rpc: Rpc, request: pb.ChangeInvisibleDurationRequest | pb.ForwardMessageToDeadLetterQueueRequest
    ) -> Handle | None:
        """Return the request's handle if this Raft group issued it. Otherwise reject or forward the call."""
        handle = parse_handle(rpc.name_of(request.group), rpc.name_of(request.topic), request.receipt_handle)
        if handle is None:
            rpc.reject(pb.Code.INVALID_RECEIPT_HANDLE, _MALFORMED.message)
        elif handle.broker_name != self._broker_name:
            rpc.forward_to_group(handle.broker_name)
            return None
        return handle


def _ack_one(rpc: Rpc, entry: pb.AckMessageEntry, failure: Failure | None) -> None:
    """Respond to an AckMessage call that has a single entry."""
    if failure is not None:
        _ack_each(rpc, [entry], {}, 0, failure)
    else:
        rpc.reply_encoded(_acknowledged(entry))


def _acknowledged(entry: pb.AckMessageEntry) -> bytes:
    """Encode the `pb.AckMessageResponse` for a single entry that has succeeded."""
    result = field(1, entry.message_id.encode()) + field(2, entry.receipt_handle.encode()) + _ENTRY_OK
    return OK_RESPONSE + field(2, result)


def _ack_each(
    rpc: Rpc,
    entries: Sequence[pb.AckMessageEntry],
    results: dict[int, Failure | None],
    number: int,
    failure: Failure | None,
) -> None:
    """Add the result of one entry of an AckMessage call to `results`, and respond once every entry has a result."""
    results[number] = failure
    if len(results) < len(entries):
        return
    response = pb.AckMessageResponse()
    codes = set()
    for at, entry in enumerate(entries):
        result = results[at]
        if result is not None and result.code in _NOT_COMMITTED:
            rpc.fail(result)
            return
        status = _OK if result is None else _status_of(result)
        response.entries.add(message_id=entry.message_id, receipt_handle=entry.receipt_handle, status=status)
        codes.add(status.code)
    response.status.CopyFrom(status if len(codes) == 1 else pb.Status(code=pb.Code.MULTIPLE_RESULTS))
    rpc.reply(response)


def _status_of(failure: Failure) -> pb.Status:
    status = status_of(failure)
    if failure.code in _HANDLE_FAULTS:
        status.code = pb.Code.INVALID_RECEIPT_HANDLE
    return status
