"""Node proofs: two nodes show each other that they know the cluster secret, once per connection.

1. NODE_CHALLENGE: the caller and the server exchange nonces. Neither message depends on a secret.
2. NODE_PROOF: the caller sends one HMAC for each secret that it knows. The server responds with an HMAC of its own only
   if one of them is right, so a stranger obtains nothing with which to test guesses.

Each HMAC covers both nonces, the kind of server, and the server's TLS certificate if there is one. Each purpose and
direction has its own derived key. The proof also yields the keys of a `Session`, which encrypts users and rules.

Without TLS, someone who can intercept a connection can take it over after the proof, but cannot use its `Session`.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from typing import Any, Final, Literal, Protocol

import trio

from quorate.access.audit import AuditLog
from quorate.access.control import Principal
from quorate.remoting.codes import SYSTEM_TOPIC_TEMPLATE, VERSION, RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.connection import Connection
from quorate.remoting.errors import BodyError, ConnectionLost, ResponseError
from quorate.runtime.cluster_secrets import ClusterSecrets
from quorate.runtime.env import Buffer, Env
from quorate.runtime.tls.config import NodeTls, TlsMode

ServerKind = Literal["broker", "namesrv"]

NONCE_BYTES: Final = 32
TIMEOUT_S: Final = 3.0
SILENCE_S: Final = 0.5
"""How long a caller waits for the response to its challenge before it checks whether the server ignores the code."""

_MAC_BYTES: Final = 32
_COUNTER_BYTES: Final = 12
_NONCES: Final = "node_nonces"
_SESSION: Final = "node_session"


class NodeConnection(Protocol):
    """The connection attributes needed to tell whether the other end is an authenticated cluster node."""

    @property
    def peer(self) -> tuple[str, int]: ...

    @property
    def attributes(self) -> Mapping[str, Any]: ...


def _derive(secret: bytes, purpose: str, transcript: bytes) -> bytes:
    """Return the HMAC of `transcript` under a key that is derived from `secret` for one purpose."""
    return hmac.digest(hmac.digest(secret, f"quorate node v1: {purpose}".encode(), "sha256"), transcript, "sha256")


def _transcript(nonces: bytes, kind: ServerKind, connection: Connection) -> bytes:
    return nonces + kind.encode() + b"\0" + connection.channel_binding


class Session:
    """Encrypts and authenticates request and response bodies on a connection between two nodes, with AES-256-GCM.

    Requests are numbered. The server accepts each number once, and a response is valid only for its own request.
    """

    def __init__(self, secret: bytes, transcript: bytes) -> None:
        self._request_key = _derive(secret, "request key", transcript)
        self._response_key = _derive(secret, "response key", transcript)
        self._last_number = 0

    async def call(self, connection: Connection, code: int, body: bytes, timeout: float) -> bytes:
        """Send an encrypted request, and return the decrypted body of its response. Raises RemotingError."""
        self._last_number += 1
        number = self._last_number.to_bytes(_COUNTER_BYTES, "big")
        sealed = number + _encrypt(self._request_key, number, body, code)
        response = await connection.request(_request(code, sealed), timeout)
        if response.code != ResponseCode.SUCCESS:
            raise ResponseError(response.code, response.remark, connection.peer_text)
        return _decrypt(self._response_key, number, response.body, code)

    def open(self, request: Command) -> bytes:
        """Return the decrypted body of a request. Raises BodyError if the request is forged or replayed."""
        number = bytes(request.body[:_COUNTER_BYTES])
        if len(number) != _COUNTER_BYTES or int.from_bytes(number, "big") <= self._last_number:
            raise BodyError("the request has no new sequence number")
        body = _decrypt(self._request_key, number, request.body[_COUNTER_BYTES:], request.code)
        self._last_number = int.from_bytes(number, "big")
        return body

    def respond(self, request: Command, body: bytes) -> bytes:
        """Encode the encrypted response to a request that `open` has accepted. Call this at most once per request."""
        sealed = _encrypt(self._response_key, bytes(request.body[:_COUNTER_BYTES]), body, request.code)
        return encode_response(request, ResponseCode.SUCCESS, body=sealed)


def _encrypt(key: bytes, number: bytes, body: bytes, code: int) -> bytes:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    return AESGCM(key).encrypt(number, body, b"%d" % code)


def _decrypt(key: bytes, number: bytes, sealed: Buffer, code: int) -> bytes:
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    try:
        return AESGCM(key).decrypt(number, bytes(sealed), b"%d" % code)
    except InvalidTag:
        raise BodyError("the body was not encrypted with this connection's key") from None


def _request(code: int, body: bytes = b"", **ext: str) -> Command:
    return Command(code=code, opaque=0, version=VERSION, ext=ext, body=body)


def session_of(connection: NodeConnection) -> Session | None:
    """Return the connection's encrypted session, or None if the other end has not authenticated as a node."""
    return connection.attributes.get(_SESSION)


def node_principal(connection: NodeConnection) -> Principal | None:
    """Return the principal of the other end, or None if that end has not authenticated as a cluster node."""
    return None if session_of(connection) is None else Principal("", connection.peer[0], is_node=True)


class NodeProofs:
    """Authenticates nodes to each other: each side of a connection proves that it knows the cluster secret.

    `kind` says whether this node is a broker or a name server.
    """

    def __init__(
        self, env: Env, kind: ServerKind, secrets: ClusterSecrets, tls: NodeTls | None, audit: AuditLog
    ) -> None:
        self._env = env
        self._kind: ServerKind = kind
        self._secrets = secrets.accepted
        self._needs_tls = tls is not None and tls.between_nodes is TlsMode.ENFORCING
        self._audit = audit
        self._own_nonces: set[bytes] = set()
        """The nonces of this node's unfinished proofs, which another server must not send back to this node."""

    # --------------------------------------------------------------------------------------------------- as the server

    def challenge(self, request: Command, connection: Connection) -> bytes:
        """Handle NODE_CHALLENGE, the first step of authentication between nodes, by exchanging nonces."""
        theirs = bytes(request.body)
        if not self._secrets:
            return self._reject(request, connection, "this node has no cluster secret")
        if self._needs_tls and not connection.channel_binding:
            return self._reject(request, connection, "this node requires TLS between nodes")
        if len(theirs) != NONCE_BYTES or theirs in self._own_nonces:
            return self._reject(request, connection, "the nonce is invalid")
        ours = self._env.ids.salt(NONCE_BYTES)
        connection.attributes[_NONCES] = theirs + ours
        return encode_response(request, ResponseCode.SUCCESS, body=ours)

    def verify(self, request: Command, connection: Connection) -> bytes:
        """Handle NODE_PROOF: verify that the caller knows the cluster secret. Each attempt needs a new
        NODE_CHALLENGE."""
        nonces = connection.attributes.pop(_NONCES, None)
        if nonces is None:
            return self._reject(request, connection, "there was no challenge")
        transcript = _transcript(nonces, self._kind, connection)
        proofs = bytes(request.body[:_MAC_BYTES]), bytes(request.body[_MAC_BYTES:])
        for secret in self._secrets:
            expected = _derive(secret, "caller proof", transcript)
            if any(hmac.compare_digest(proof, expected) for proof in proofs):
                connection.attributes[_SESSION] = Session(secret, transcript)
                connection.is_authenticated = True
                if connection.release_address is not None:  # a node has a connection for each user
                    connection.release_address()
                return encode_response(request, ResponseCode.SUCCESS, body=_derive(secret, "server proof", transcript))
        return self._reject(request, connection, "the cluster secrets differ, or a proxy terminates TLS in between")

    def _reject(self, request: Command, connection: Connection, why: str) -> bytes:
        reason = f"node proof failed: {why}"
        self._audit.record("rejected", "", connection.peer[0], reason)
        return encode_response(request, ResponseCode.NO_PERMISSION, remark=reason)

    # --------------------------------------------------------------------------------------------------- as the caller

    async def prove(self, connection: Connection, kind: ServerKind) -> bool:
        """Authenticate a new connection: this node and the server each prove that they know the cluster secret.

        Returns False if the server does not support this exchange. Raises ResponseError if either proof is rejected,
        and other RemotingErrors if the connection fails.
        """
        if self._needs_tls and not connection.channel_binding:
            raise ResponseError(ResponseCode.NO_PERMISSION, "TLS is required between nodes", connection.peer_text)
        ours = self._env.ids.salt(NONCE_BYTES)
        self._own_nonces.add(ours)
        try:
            response = await self._send_challenge(connection, ours)
            if response is None or response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                return False
            if response.code != ResponseCode.SUCCESS or len(response.body) != NONCE_BYTES:
                raise ResponseError(response.code, response.remark or "invalid challenge", connection.peer_text)
            transcript = _transcript(ours + bytes(response.body), kind, connection)
            proofs = b"".join(_derive(secret, "caller proof", transcript) for secret in self._secrets)
            response = await connection.request(_request(RequestCode.NODE_PROOF, proofs), TIMEOUT_S)
        finally:
            self._own_nonces.discard(ours)
        if response.code != ResponseCode.SUCCESS:
            raise ResponseError(response.code, response.remark, connection.peer_text)
        for secret in self._secrets:
            if hmac.compare_digest(bytes(response.body), _derive(secret, "server proof", transcript)):
                connection.attributes[_SESSION] = Session(secret, transcript)
                return True
        raise ResponseError(ResponseCode.NO_PERMISSION, "the server's node proof is wrong", connection.peer_text)

    async def _send_challenge(self, connection: Connection, nonce: bytes) -> Command | None:
        """Send NODE_CHALLENGE and return the response, or None if the server ignores the request.

        Some servers never respond to an unknown request code. After a short silence, this therefore sends a route query
        too. If only that query gets a response, the server has ignored the challenge.
        """
        asked = connection.ask(_request(RequestCode.NODE_CHALLENGE, nonce), trio.Event())
        try:
            with self._env.clock.move_on_after(SILENCE_S):
                await asked.event.wait()
            if not asked.event.is_set():
                probe = _request(RequestCode.GET_ROUTEINFO_BY_TOPIC, topic=SYSTEM_TOPIC_TEMPLATE)
                await connection.request(probe, TIMEOUT_S)
        finally:
            asked.drop()
        if asked.response is None and asked.lost is not None:
            raise ConnectionLost(asked.lost)
        return asked.response
