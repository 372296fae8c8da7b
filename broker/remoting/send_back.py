"""Handles CONSUMER_SEND_MSG_BACK, with which a consumer asks for the later redelivery of a message."""

from __future__ import annotations

from typing import TYPE_CHECKING

from broker.access.service import USE_UNQUEUED
from broker.produce.retries import MESSAGE_GONE, SendBack, SendBackService
from broker.remoting.responses import Client, failure_response, respond_later
from broker.service import ErrorCode, Failure
from quorate.remoting.codes import GO_LANGUAGE, VERSION_MAX_RECONSUME_IN_REQUEST, RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.errors import HeaderError
from quorate.remoting.frames import FrameReader, peek_code
from quorate.remoting.headers import optional, require

if TYPE_CHECKING:
    from broker.loop import NodeLoop
    from broker.state.machine import BrokerState


class SendBackProcessor:
    def __init__(self, state: BrokerState, loop: NodeLoop, service: SendBackService) -> None:
        self._state = state
        self._loop = loop
        self._service = service

    def handle(self, request: Command, conn: Client) -> bytes | None:
        try:
            send_back = _decode(request)
        except HeaderError as error:
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=str(error))

        def respond_with_position() -> None:
            stored = {"epoch": self._state.tables.reset_ids.epoch, "position": self._state.committed_position}
            respond_later(self._loop, request, conn, encode_response(request, ResponseCode.SUCCESS, stored))

        def done(failure: Failure | None) -> None:
            if failure is None and "withPosition" in request.ext:
                self._loop.defer(respond_with_position)  # the position advances at the end of the driver iteration
                self._state.raft.schedule_iteration()
                return
            if failure is None:
                response = encode_response(request, ResponseCode.SUCCESS)
            else:
                response = failure_response(request, failure, {} if failure.code is ErrorCode.INTERNAL else None)
            if not is_withheld(request, conn, response):
                respond_later(self._loop, request, conn, response)

        self._service.send_back(conn, send_back, done)
        return None


def is_withheld(request: Command, conn: Client, response: bytes) -> bool:
    """Return whether a response is an error that the client must not get, because it would drop its message.

    The classic Go client takes any response to a send-back for success. Without one, it retries the message locally.
    That would never end for a message that the broker no longer has. A follower gets every error, because it may retry.
    """
    if request.code != RequestCode.CONSUMER_SEND_MSG_BACK or request.language != GO_LANGUAGE or conn.is_forwarded:
        return False
    has_failed = any(peek_code(frame) != ResponseCode.SUCCESS for frame in FrameReader().parse(response))
    return has_failed and not any(text.encode() in response for text in (MESSAGE_GONE, USE_UNQUEUED))


def _decode(request: Command) -> SendBack:
    ext = request.ext
    position = require(ext, "offset", int)
    group = require(ext, "group", str)
    delay_ms = optional(ext, "delayMs", int, None)
    delay_level = require(ext, "delayLevel", int) if delay_ms is None else optional(ext, "delayLevel", int, 0)
    limit = optional(ext, "maxReconsumeTimes", int, None)
    return SendBack(
        group,
        position,
        delay_level,
        max_reconsume_times=limit if request.version >= VERSION_MAX_RECONSUME_IN_REQUEST else None,
        unit_mode=optional(ext, "unitMode", bool, False),
        delay_ms=delay_ms,
        failed_ms=optional(ext, "failedMs", int, None),
        origin_topic=ext.get("originTopic") or "",
        client_version=request.version,
        local_retries=optional(ext, "reconsumeTimes", int, 0),
        error_type=ext.get("errorType") or "",
        error_text=ext.get("errorText") or "",
    )
