"""Encodes a client's gRPC call so that a broker of any Raft group can serve it.

A name server, or a broker of another Raft group, sends the call in the remoting request GRPC_CALL, which only nodes of
the cluster may use. The response's body holds the call's encoded response messages.

A connection that carries only one user's calls names that user. The broker then treats the connection as the user's, so
its requests and responses delay nobody else.

A relaying node gives a long poll or a Telemetry stream an id. The broker ends that call when it gets `CANCEL` with the
same id, or loses the connection. It sends a stream's later messages back in one-way GRPC_CALL requests with that id.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from quorate._limits import CLIENT_ID_CHARS
from quorate.grpc.signature import CLIENT_ID, LANGUAGE, NAMESPACE, SCHEME, Signature
from quorate.remoting.codes import VERSION, RequestCode
from quorate.remoting.command import Command
from quorate.remoting.errors import BodyError
from quorate.remoting.fastjson import DECODE_ERRORS

TELEMETRY: Final = "Telemetry"
CANCEL: Final = "Cancel"
"""In place of a method's name: the client no longer waits for the call with this id."""
TURN: Final = "turn"
"""The header field of GRPC_CALL that names the user whose calls the connection carries."""
RENEW_S: Final = 10.0
"""The interval at which a name server repeats a stream's settings. A broker ends the stream if two renewals fail."""
_HEADER_BYTES: Final = 512
"""A language or a namespace of this length is invalid, so the rest of it need not be kept."""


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
        client_id = headers.get(CLIENT_ID, b"").decode(errors="replace")[: CLIENT_ID_CHARS + 1]
        language = headers.get(LANGUAGE, b"")[:_HEADER_BYTES].decode(errors="replace")
        namespace = headers.get(NAMESPACE, b"")[:_HEADER_BYTES].decode(errors="replace")
        signature = Signature(b"", b"") if user else Signature.of(headers)
        return cls(*peer, client_id, language, user, *signature, namespace, False, headers.get(SCHEME) == b"https")

    @property
    def nbytes(self) -> int:
        """The size of the headers that go with each of the client's calls to another node."""
        return len(f"{self.client_id}{self.language}{self.namespace}".encode() + self.authorization + self.date)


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
    """Identifies a long poll or a stream among those of one connection. It is 0 for any other call."""

    @property
    def nbytes(self) -> int:
        return len(self.body) + self.sender.nbytes


_CALL: Final = msgspec.msgpack.Decoder(RelayedCall)
_RESPONSES: Final = msgspec.msgpack.Decoder(list[bytes])


def relay_request(call: RelayedCall, user: str = "") -> Command:
    """Build the GRPC_CALL request that carries `call`, for the connection of `user`."""
    ext = {TURN: user} if user else {}
    return Command(code=RequestCode.GRPC_CALL, opaque=0, version=VERSION, ext=ext, body=msgspec.msgpack.encode(call))


def cancel_request(call_id: int) -> Command:
    """Build the one-way request that ends a long poll or a stream of the same connection."""
    return relay_request(RelayedCall(CANCEL, Sender("", 0, "", ""), b"", 0.0, False, call_id=call_id))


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
