"""Handles GRPC_CALL, with which a name server or a broker of another Raft group passes on a client's gRPC call."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from attrs import frozen
from msgspec.structs import replace

from broker.remoting.responses import Client, respond_later
from quorate.grpc.relay import TURN, RelayedCall, decode_call, encode_responses, relay_request
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command, encode_request, encode_response
from quorate.remoting.connection import Connection

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from broker.loop import NodeLoop


@frozen
class _Source:
    """Implements `broker.grpc_loader.RelaySource` for one request."""

    loop: NodeLoop
    request: Command
    connection: Client
    call: RelayedCall

    def respond(self, messages: Sequence[bytes]) -> None:
        response = encode_response(self.request, ResponseCode.SUCCESS, body=encode_responses(messages))
        respond_later(self.loop, self.request, self.connection, response)

    def push(self, message: bytes) -> None:
        pushed = relay_request(replace(self.call, body=message))
        self.connection.write(encode_request(pushed.code, 0, body=bytes(pushed.body), oneway=True))
        self.loop.flush_later(self.connection)


def serve_grpc_call(broker: BrokerContext, request: Command, conn: Client) -> bytes | None:
    """Pass the call to the gRPC front, and respond with the call's response messages."""
    if not broker.config.grpc:
        return encode_response(request, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark="gRPC is turned off")
    call = decode_call(bytes(request.body))
    if (user := request.ext.get(TURN)) and isinstance(conn, Connection):
        conn.authenticated_as(user)
    source = _Source(broker.loop, request, conn, call)
    if broker.grpc.when_loaded(lambda front: front.serve_relayed(call, source), len(request.body)):
        return None
    return encode_response(request, ResponseCode.SYSTEM_BUSY, remark="too many calls wait for the gRPC front to load")
