"""Identifies the client that made a gRPC call, by the call's headers.

RocketMQ's gRPC clients sign only the text of their date header, with HMAC-SHA1. As in Apache's proxy, the age of that
date is not checked, because most clients send their local time without a time zone.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from quorate._limits import CLIENT_ID_CHARS
from quorate.access.authentication import NO_KEY
from quorate.access.control import BAD_SIGNATURE, AccessControl, Principal

CLIENT_ID: Final = b"x-mq-client-id"
LANGUAGE: Final = b"x-mq-language"
NAMESPACE: Final = b"x-mq-namespace"
DATE: Final = b"x-mq-date-time"
AUTHORIZATION: Final = b"authorization"
SCHEME: Final = b":scheme"
SENDER_HEADERS: Final = CLIENT_ID, LANGUAGE, AUTHORIZATION, DATE, NAMESPACE, SCHEME
"""The headers that say who has made a call. Several clients in one process may share a connection."""
_HEADER_BYTES: Final = 1024
"""Stock clients' headers are far shorter. The rest is ignored, because it would be passed on with each call."""


def sender_headers(values: Iterable[bytes | None]) -> dict[bytes, bytes]:
    """Return the `SENDER_HEADERS` with these values, cut to what is read of them, because each call keeps them."""
    return {
        name: each[: 4 * (CLIENT_ID_CHARS + 1) if name == CLIENT_ID else _HEADER_BYTES]
        for name, each in zip(SENDER_HEADERS, values, strict=True)
        if each is not None
    }


_FIELDS_MAX: Final = 8
"""Stock clients send three fields in the authorization header."""


class Signature(NamedTuple):
    """The two headers with which a client proves that it has a key. A missing header is empty."""

    authorization: bytes
    date: bytes

    @classmethod
    def of(cls, headers: Mapping[bytes, bytes]) -> Signature:
        return cls(headers.get(AUTHORIZATION, b"")[:_HEADER_BYTES], headers.get(DATE, b"")[:_HEADER_BYTES])

    def field(self, name: bytes) -> bytes:
        """Return the value of `name=value` in the authorization header, or b"" if there is no such field."""
        for part in self.authorization.partition(b" ")[2].split(b",", _FIELDS_MAX):
            key, _, value = part.strip().partition(b"=")
            if key == name:
                return value
        return b""

    @property
    def user(self) -> str:
        """The access key that the client claims to have. Go and C++ append "/region/service", which is removed."""
        return self.field(b"Credential").partition(b"/")[0].decode(errors="replace")


def sign(access_key: str, secret: str, date: bytes) -> Signature:
    """Return the signature that a stock client with this key sends."""
    text = b"MQv2-HMAC-SHA1 Credential=%b, SignedHeaders=%b, Signature=%b"
    return Signature(text % (access_key.encode(), DATE, _digest(secret, date).upper()), date)


def _digest(secret: str, date: bytes) -> bytes:
    return hmac.digest(secret.encode(), date, "sha1").hex().encode()


def identify(access: AccessControl, signature: Signature, host: str) -> Principal | str:
    """Return the user who signed a call from `host`, or an error message. Does not write to the audit log."""
    name = signature.user
    if not name:
        return NO_KEY
    user = access.user(name)
    # The signature is computed for unknown users too, so that the response time does not reveal them.
    expected = _digest("" if user is None else user.secret, signature.date)
    if not hmac.compare_digest(signature.field(b"Signature").lower(), expected) or user is None or not signature.date:
        return BAD_SIGNATURE
    return Principal(name, host, False, user.key_id) if access.is_active(user) else f"User:{name} is disabled."


def authenticate(access: AccessControl, signature: Signature, host: str, method: str = "") -> Principal | str:
    """Return the principal who made a call of `method`, or an error message if authentication fails.

    Failures are written to the audit log. Audit mode only logs failures, so in that mode an anonymous principal is
    returned instead of the error.
    """
    found = identify(access, signature, host)
    if isinstance(found, Principal):
        return found
    return access.reject_unidentified(signature.user, host, found, method)
