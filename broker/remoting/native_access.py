"""Gives the C extension what it needs to check signatures and rights on the fast paths.

The C extension makes no access decision. Once Python has verified a request's signature and found that the rules allow
the request, the decision is cached on the connection. The C extension then serves further requests with the same user,
topic and consumer group, and checks the signature of each. All other requests go to Python, which does all rejecting
and auditing. A change of `AccessControl.version` invalidates every cached decision.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from quorate._native import hot
from quorate.remoting.signature import SIGNATURE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from broker.access.service import AccessService
    from broker.remoting.responses import Client
    from quorate._native._hot import SigningKey
    from quorate.access.control import Principal

GRANTS_MAX: Final = 1_024
"""Maximum number of cached send permissions per connection."""
GRANTS: Final = "send grants"
"""Key of the `SendGrants` in a connection's attributes."""


class SendGrants(dict[tuple[bytes, bytes], "SigningKey"]):
    """One connection's cached send permissions, as {(user name, topic): the user's signing key}."""

    __slots__ = ("version",)

    def __init__(self, version: int) -> None:
        self.version = version


class SignatureCheck(NamedTuple):
    """The data with which the C extension verifies the signature of a repeated pull request.

    It holds the user's signing key and the constant parts of the signed text. Only the header fields `commitOffset` and
    `queueOffset` vary. Do not reorder the attributes: the C extension reads them by index.
    """

    key: SigningKey
    before_commit_offset: bytes
    between_offsets: bytes
    after_queue_offset: bytes


class NativeAccess:
    """Caches access decisions and the users' signing keys for the C extension. Requires that extension."""

    def __init__(self, access: AccessService) -> None:
        self._access = access
        self._control = access.control
        self._keys: dict[str, SigningKey] = {}
        self._keys_version = self._control.version
        self._forwarded: dict[str, SendGrants] = {}
        """The permissions of forwarded sends, by the client's host. Each forwarded batch has a new connection."""

    def key_of(self, principal: Principal) -> SigningKey:
        """Return the cached key for verifying a user's request signatures. The user must exist."""
        if self._keys_version != self._control.version:
            self._keys, self._keys_version = {}, self._control.version
        key = self._keys.get(principal.user)
        if key is None:
            user = self._control.user(principal.user)
            assert user is not None
            key = self._keys[principal.user] = hot.SigningKey(user.secret.encode())
        return key

    def send_grants(self, conn: Client) -> SendGrants:
        """Return the connection's cached send permissions that are still valid."""
        cache, key = (self._forwarded, conn.peer[0]) if conn.is_forwarded else (conn.attributes, GRANTS)
        grants: SendGrants | None = cache.get(key)
        if grants is None or grants.version != self._control.version:
            if len(self._forwarded) >= GRANTS_MAX:
                self._forwarded.clear()
            grants = cache[key] = SendGrants(self._control.version)
        return grants

    def remember_send(self, conn: Client, topic: str) -> None:
        """If the connection's user may send to `topic`, cache that permission. The topic must exist."""
        principal = conn.principal
        if principal is None:
            return
        grants, names = self.send_grants(conn), (principal.user.encode(), topic.encode())
        if names not in grants and self._access.can_cache_send(principal, topic):
            if len(grants) >= GRANTS_MAX:
                grants.clear()
            grants[names] = self.key_of(principal)

    def pull_check(
        self, principal: Principal | None, group: str, topic: str, fields: Mapping[str, str]
    ) -> SignatureCheck | None:
        """Return the data that the C extension needs to verify the signatures of later pulls like this one.

        `fields` are this pull's header fields, and must include `commitOffset` and `queueOffset`. Later pulls may
        differ only in those two values. Returns None if the access decision cannot be cached.
        """
        if principal is None or not self._access.can_cache_consume(principal, group, topic):
            return None
        names = sorted(fields.keys() - {SIGNATURE})
        values = [fields[name].encode(errors="replace") for name in names]
        first, second = names.index("commitOffset"), names.index("queueOffset")
        texts = values[:first], values[first + 1 : second], values[second + 1 :]
        return SignatureCheck(self.key_of(principal), *map(b"".join, texts))
