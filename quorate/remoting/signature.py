"""RocketMQ's request signatures: HMAC-SHA1 over the header values (sorted by field name) followed by the body."""

from __future__ import annotations

import hmac
from base64 import b64encode
from collections.abc import Mapping
from typing import Final

from quorate.remoting.command import Command

ACCESS_KEY: Final = "AccessKey"
SIGNATURE: Final = "Signature"
SECURITY_TOKEN: Final = "SecurityToken"

_UNSIGNED_IN_OLD_JAVA: Final = "_UNIQUE_KEY_QUERY"
_OLD_JAVA_VERSION_MAX: Final = 399
"""Clients up to Java 4.9.3 send the field `_UNIQUE_KEY_QUERY` without signing it."""


def signature_of(secret: str, fields: Mapping[str, str], body: bytes | memoryview) -> str:
    """Compute the signature of a request. A `Signature` among the `fields` is ignored."""
    text = "".join([fields[name] for name in sorted(fields) if name != SIGNATURE])
    digest = hmac.new(secret.encode(), text.encode(errors="replace"), "sha1")
    digest.update(body)
    return b64encode(digest.digest()).decode()


def sign(request: Command, access_key: str, secret: str) -> None:
    """Add the access key and the signature to a request's header fields."""
    fields = request.ext = {**request.ext, ACCESS_KEY: access_key}
    fields[SIGNATURE] = signature_of(secret, fields, request.body)


def is_signed_by(request: Command, secret: str) -> bool:
    """Return whether the request's signature was made with `secret`. The comparison takes constant time."""
    fields = request.ext
    given = fields.get(SIGNATURE, "").encode(errors="replace")
    if hmac.compare_digest(given, signature_of(secret, fields, request.body).encode()):
        return True
    if request.version > _OLD_JAVA_VERSION_MAX or _UNSIGNED_IN_OLD_JAVA not in fields:
        return False
    signed = {name: value for name, value in fields.items() if name != _UNSIGNED_IN_OLD_JAVA}
    return hmac.compare_digest(given, signature_of(secret, signed, request.body).encode())
