"""Encodes a client's gRPC call so that a broker of any Raft group can serve it.

A name server, or a broker of another Raft group, sends the call in the remoting request GRPC_CALL, which only nodes of
the cluster may use. The response's body holds the call's encoded response messages.

A name server gives a long poll or a Telemetry stream an id. The broker ends that call when it gets `CANCEL` with the
same id, or loses the connection. It sends a stream's later messages back in one-way GRPC_CALL requests with that id.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from quorate.access.windows import LARGE_BYTES
from quorate.grpc.arrivals import RECEIVE
from quorate.grpc.signature import CLIENT_ID, LANGUAGE, NAMESPACE, SCHEME, Signature
from quorate.remoting.codes import VERSION, RequestCode
from quorate.remoting.command import Command
from quorate.remoting.errors import BodyError
from quorate.remoting.fastjson import DECODE_ERRORS

TELEMETRY: Final = "Telemetry"
CANCEL: Final = "Cancel"
"""In place of a method's name: the client no longer waits for the call with this id."""
RENEW_S: Final = 10.0
"""The interval at which a name server repeats a stream's settings. A broker ends the stream if two renewals fail."""
_NAMESPACE_BYTES: Final = 256
"""Every name in a namespace of this length is too long, so the rest of the header need not be kept."""


class Sender(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Describes the client that made a call, for a node that does not have the client's connection."""

    host: str
    port: int
    client_id: str
    language: str
    user: str = ""
    """The user whom the client's node has authenticated, or "" if that node has not authenticated the client."""
    authorization: bytes = b""
    """The call's signature, which is passed on only if `user` is empty. The serving node then verifies it."""
    date: bytes = b""
    namespace: str = ""
    """Applies to topics and groups that name no namespace. Node's consumers send theirs only in this header."""
    is_proxied: bool = False
    """Whether the client relies on the name server that has relayed the call, instead of connecting to brokers."""
    uses_tls: bool = False

    @classmethod
    def of(cls, peer: tuple[str, int], headers: Mapping[bytes, bytes], user: str = "") -> Sender:
        """Describe the client at the address `peer` by the headers of its call."""
        client_id, language = (headers.get(name, b"").decode(errors="replace") for name in (CLIENT_ID, LANGUAGE))
        namespace = headers.get(NAMESPACE, b"")[:_NAMESPACE_BYTES].decode(errors="replace")
        signature = Signature(b"", b"") if user else Signature.of(headers)
        return cls(*peer, client_id, language, user, *signature, namespace, False, headers.get(SCHEME) == b"https")


class RelayedCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A client's call on its way to a broker of the Raft group that must serve it."""

    method: str
    sender: Sender
    body: bytes
    timeout_s: float
    is_final: bool
    """Whether a broker has chosen the Raft group. If so, the call is not passed to yet another group."""
    via: str = ""
    """Changes for a client's later calls if a node on the way may have lost a response."""
    call_id: int = 0
    """Identifies a long poll or a stream among those of one name server. It is 0 for any other call."""


_CALL: Final = msgspec.msgpack.Decoder(RelayedCall)
_RESPONSES: Final = msgspec.msgpack.Decoder(list[bytes])


def relay_request(call: RelayedCall) -> Command:
    """Build the GRPC_CALL request that carries `call`."""
    return Command(code=RequestCode.GRPC_CALL, opaque=0, version=VERSION, body=msgspec.msgpack.encode(call))


def decode_call(body: bytes) -> RelayedCall:
    """Parse the body of a GRPC_CALL request. Raises BodyError."""
    try:
        return _CALL.decode(body)
    except DECODE_ERRORS as error:
        raise BodyError(f"the relayed gRPC call is malformed: {error}") from None


def encode_responses(messages: Sequence[bytes]) -> bytes:
    """Build the body of a successful response to GRPC_CALL from the call's encoded response messages."""
    return msgspec.msgpack.encode(messages)


def decode_responses(body: bytes) -> list[bytes]:
    """Return the encoded response messages in the body of a successful response to GRPC_CALL. Raises BodyError."""
    try:
        return _RESPONSES.decode(body)
    except DECODE_ERRORS as error:
        raise BodyError(f"the response to a relayed gRPC call is malformed: {error}") from None


def needs_window(method: str, body: bytes) -> bool:
    """Return whether a call counts toward its user's window. A long poll has `LargeRequests` instead."""
    return method == "SendMessage" or (len(body) > LARGE_BYTES and method != RECEIVE)
