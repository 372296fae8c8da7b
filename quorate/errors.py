"""The client's exceptions. Each one documents whether the failed operation may have taken effect."""

from __future__ import annotations

import re
from collections.abc import Sequence

from quorate.remoting.codes import ResponseCode


class QuorateError(Exception):
    """Base class of the client's exceptions."""


class InvalidArgument(QuorateError, ValueError):
    """An argument is invalid, such as a malformed address or a message that no broker accepts. Nothing was sent."""


class NoRoute(QuorateError):
    """No name server knows a broker for the topic, or no name server is reachable."""


class NoTopic(NoRoute):
    """The name servers do not know the topic."""


class NoGroup(QuorateError):
    """The brokers do not know the consumer group."""


class NoUser(QuorateError):
    """The cluster does not know the user."""


class Unavailable(QuorateError):
    """No member of the Raft group responded in time. If `maybe_done` is True, the request may have taken effect."""

    def __init__(self, text: str, *, maybe_done: bool) -> None:
        super().__init__(text)
        self.maybe_done = maybe_done


class RequestRefused(QuorateError):
    """A broker or name server rejected the request, which had no effect.

    `code` is the RocketMQ response code, `remark` is the reason, and `address` identifies the node.
    """

    def __init__(self, code: int, remark: str, address: str) -> None:
        try:
            name = ResponseCode(code).name
        except ValueError:
            name = "code"
        QuorateError.__init__(self, f"{name} ({code}) from {address}: {remark}")
        self.code = code
        self.remark = remark
        self.address = address


class SendRefused(RequestRefused):
    """The broker rejected the message permanently, for example because it is too large. It is not stored."""


class SendFailed(QuorateError):
    """The send was not acknowledged in time. If `maybe_stored` is False, the message was certainly not stored."""

    def __init__(self, topic: str, attempts: list[str], *, maybe_stored: bool, unique_key: str) -> None:
        shown = attempts if len(attempts) <= 6 else [*attempts[:3], f"... {len(attempts) - 5} more ...", *attempts[-2:]]
        outcome = "it may still have been stored" if maybe_stored else "it is not stored"
        super().__init__(
            f"message to {topic} was not acknowledged ({outcome}): {'; '.join(shown) or 'no route in time'}"
        )
        self.topic = topic
        self.attempts = attempts
        self.maybe_stored = maybe_stored
        self.unique_key = unique_key


class _NotSent(SendFailed):
    """A mixin that lets a general request error also be caught as `SendFailed`. It reports that nothing was stored."""

    topic = ""
    attempts: list[str] = []  # noqa: RUF012 - always empty
    maybe_stored = False
    unique_key = ""


class AccessDenied(SendRefused, _NotSent):
    """The cluster rejected the client's key, or the user lacks a permission. The request had no effect.

    The client does not retry. `remark` names the user and the resource. This class derives from RequestRefused,
    SendRefused and SendFailed, so handlers for those catch it too.
    """

    def __str__(self) -> str:
        hint = next((hint for text, hint in _ACCESS_HINTS.items() if text in self.remark), "")
        return f"access denied by {self.address}: {self.remark}{hint}"


_ACCESS_HINTS = {
    "username cannot be null": " The cluster requires a key: give a credentials file, or an access key and secret key.",
    "check signature failed": " The access key is unknown, or the secret key is wrong.",
    "no matched policies": " An administrator can allow this with `quorate acl grant`.",
}
_ACCESS_REMARK = re.compile(r"User:|username cannot be null|check signature failed")


def is_access_denied(code: int, remark: str | None) -> bool:
    """Return whether a response rejects the client's key or permissions.

    The code alone does not tell: NO_PERMISSION also reports a read-only topic, and RocketMQ 4 uses SYSTEM_ERROR.
    """
    if code == ResponseCode.NO_PERMISSION:
        return _ACCESS_REMARK.search(remark or "") is not None
    return code == ResponseCode.SYSTEM_ERROR and "AclException" in (remark or "")


def refusal(code: int, remark: str | None, address: str) -> RequestRefused:
    """Return the exception for an error response from the node at `address`."""
    return (AccessDenied if is_access_denied(code, remark) else RequestRefused)(code, remark or "", address)


class CertificateError(NoRoute, Unavailable, _NotSent):
    """TLS failed with every node that could serve the request, so nothing was sent.

    For example, the certificates have expired, are from another CA, or do not cover the host name. The client does not
    retry. This class derives from NoRoute, Unavailable and SendFailed, so handlers for those catch it too.
    """

    def __init__(self, text: str) -> None:
        QuorateError.__init__(self, text)
        self.maybe_done = False


class NoReply(QuorateError, TimeoutError):
    """Raised by `Client.request` if the message was stored but no consumer replied in time.

    A consumer may still have processed the message.
    """


class FlushFailed(QuorateError):
    """Raised by `flush` if buffered sends have failed and their receipts were not awaited.

    `errors` has one exception per failed message.
    """

    def __init__(self, errors: Sequence[Exception]) -> None:
        count = "a buffered message was" if len(errors) == 1 else f"{len(errors)} buffered messages were"
        super().__init__(f"{count} not acknowledged. {'The first' if len(errors) > 1 else 'It'}: {errors[0]}")
        self.errors = list(errors)


class PullFailed(QuorateError):
    """The broker's response to a pull or pop could not be decoded."""
