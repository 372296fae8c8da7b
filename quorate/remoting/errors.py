"""Exceptions of the remoting protocol. Their messages are suitable for showing to users."""

from __future__ import annotations

from quorate.remoting.codes import ResponseCode


class RemotingError(Exception):
    """Base class of this package's exceptions."""


class RemoteProtocolError(RemotingError):
    """The peer sent bytes that are not a valid RocketMQ frame, so the connection must be closed."""


class HeaderError(RemotingError):
    """A header field is missing or invalid. A server responds with SYSTEM_ERROR and the exception's text."""


class BodyError(RemotingError):
    """The body of a request or response cannot be decoded. A server responds with SYSTEM_ERROR and the exception's
    text."""


class ConnectFailed(RemotingError):
    """The connection could not be established, so the request was certainly not executed."""


class ConnectionLost(RemotingError):
    """The connection closed before the response arrived. The request may or may not have been executed."""


class RequestTimeout(RemotingError):
    """No response arrived in time. The request may or may not have been executed."""


class ResponseError(RemotingError):
    """The peer responded with an unexpected code."""

    def __init__(self, code: int, remark: str | None, address: str = "") -> None:
        self.code = code
        self.remark = remark or ""
        self.address = address
        try:
            name = ResponseCode(code).name
        except ValueError:
            name = "code"
        where = f" from {address}" if address else ""
        super().__init__(f"{name} ({code}){where}: {self.remark}" if self.remark else f"{name} ({code}){where}")
