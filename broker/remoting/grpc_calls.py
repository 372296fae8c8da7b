"""Handles GRPC_CALL, with which a name server or a broker of another Raft group passes on a client's gRPC call."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from broker.remoting.responses import Client, respond_later
from quorate.grpc.relay import decode_call, encode_responses
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command, encode_response

if TYPE_CHECKING:
    from broker.context import BrokerContext


def serve_grpc_call(broker: BrokerContext, request: Command, conn: Client) -> bytes | None:
    """Pass the call to the gRPC front, and respond with the call's response messages."""
    if not broker.config.grpc:
        return encode_response(request, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark="gRPC is turned off")
    call = decode_call(bytes(request.body))

    def deliver(messages: Sequence[bytes]) -> None:
        response = encode_response(request, ResponseCode.SUCCESS, body=encode_responses(messages))
        respond_later(broker.state, request, conn, response)

    if broker.grpc.when_loaded(lambda front: front.serve_relayed(call, deliver), len(request.body)):
        return None
    return encode_response(request, ResponseCode.SYSTEM_BUSY, remark="too many calls wait for the gRPC front to load")
