"""Authenticates and authorizes each request before the broker handles it. Used only if access control is on."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, cast

from broker.cluster.forward_server import ForwardedConnection
from broker.remoting.native_access import NativeAccess
from broker.remoting.permissions import Attempt, Permission
from broker.remoting.responses import Client
from broker.service import OUTCOME_UNKNOWN, ErrorCode, Failure
from quorate._native import hot
from quorate.access.authentication import authenticate, identify
from quorate.access.nodes import node_principal
from quorate.remoting.codes import FLAG_ONEWAY, RETRY_TOPIC_PREFIX, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.connection import Connection
from quorate.remoting.errors import BodyError, HeaderError, RemoteProtocolError
from quorate.remoting.fast_headers import decode_send
from quorate.remoting.frames import Frame, FrameReader, decode_frame
from quorate.remoting.signature import ACCESS_KEY

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from quorate.access.control import Principal
    from quorate.runtime.env import Buffer


_UNKNOWN: Final = "outcome unknown", OUTCOME_UNKNOWN.message
"""How the remarks of requests with an unknown outcome begin. The rest of a remark may quote the client."""


class Gate:
    """Authenticates and authorizes requests. `permissions` maps each request code to the permission it requires."""

    def __init__(self, broker: BrokerContext, permissions: dict[int, Permission]) -> None:
        self._broker = broker
        self._control = broker.access_control
        self._access = broker.access
        self._permissions = permissions
        self._native = None if hot is None else NativeAccess(broker.access)

    def admit(self, code: int, request: Command, frame: Frame, conn: Client) -> Failure | bool:
        """Authenticate and authorize a request, and set `conn.principal` to its sender.

        Returns True to serve the request, a Failure to reject it, and False if it must get no response. Raises
        HeaderError or BodyError if the request is malformed, and RemoteProtocolError if `code` differs from
        `request.code`.
        """
        if request.code != code:
            raise RemoteProtocolError("the header has two different request codes")
        permission = self._permissions[code]
        forwarded = conn.forwarded_principal if isinstance(conn, ForwardedConnection) else None
        conn.principal = None
        if permission.is_open:
            return True
        principal = forwarded or (node_principal(conn) if permission.is_for_nodes else None)
        if principal is None or not principal.is_node:
            if self._lacks_table(request.ext.get(ACCESS_KEY, "") if principal is None else principal.user):
                _turn_away(conn)
                return False
            found = principal or authenticate(self._control, request, conn.peer[0])
            if isinstance(found, str):
                return Failure(ErrorCode.FORBIDDEN, found)
            principal = found
            if not conn.is_forwarded:
                cast(Connection, conn).authenticated_as(principal.user)
        conn.principal = principal
        return self._check(permission, Attempt(self._broker, principal, request, frame)) or True

    def identify(self, frame: Frame, conn: Connection) -> Principal | None:
        """Return the sender of a request with a valid signature, and make it `conn.principal`. This logs nothing."""
        principal = identify(self._control, decode_frame(frame), conn.peer[0])
        if isinstance(principal, str):
            return None
        conn.principal = principal
        conn.authenticated_as(principal.user)
        return principal

    def count_signed(self, code: int, frames: list[Frame], conn: Client, *, are_sends: bool) -> int:
        """Return how many of the first frames have this code and one sender, and set `conn.principal` to that sender.

        Sends count only while they go to the first one's topic, which the sender may use. For other requests the caller
        must check the rights. This logs nothing: what it does not count needs `admit`.
        """
        if self._native is None or conn.is_forwarded or len(frames) < 2:
            return 0
        principal, topic = self.identify(frames[0], cast(Connection, conn)), None
        if principal is None:
            return 0
        if are_sends:
            topic = decode_send(frames[0]).topic
            if self._broker.state.topics.get(topic) is None or not self._access.can_cache_send(principal, topic):
                return 0
        key = self._native.key_of(principal)
        return hot.count_signed(frames, code, principal.user.encode(), key, None if topic is None else topic.encode())

    def _check(self, permission: Permission, attempt: Attempt) -> Failure | None:
        is_node = attempt.principal.is_node and permission.is_for_nodes
        # A forwarded or waiting request was authenticated with another version of the table.
        return (None if is_node else self._access.check_user(attempt.principal)) or permission.check(attempt)

    def may_turn_away(self, conn: ForwardedConnection) -> bool:
        """Return whether `admit` might return a request on `conn` to the follower, for lack of the user table."""
        return self._lacks_table("" if conn.forwarded_principal is None else conn.forwarded_principal.user)

    def _lacks_table(self, user: str) -> bool:
        """Return whether this node must receive the name servers' user table before it can authorize `user`."""
        return self._access.is_enforcing and self._control.table is None and user not in self._control.local.users

    def recheck(self, request: Command, frame: Frame, conn: Client) -> Callable[[], Failure | None] | None:
        """Return a function that authorizes an admitted request again, in case permissions change while it waits.

        That function returns a Failure if the request is no longer allowed. `recheck` returns None if the request needs
        no permission, or access control is not enforced.
        """
        principal, control = conn.principal, self._control
        if principal is None or not self._access.is_enforcing:
            return None
        attempt, version = Attempt(self._broker, principal, request, frame), control.version
        # The rights on a retry topic also depend on which group has created it.
        is_settled = not request.ext.get("topic", "").startswith(RETRY_TOPIC_PREFIX)

        def withdrawn() -> Failure | None:
            nonlocal version
            if version == control.version and is_settled:
                return None
            try:
                failure = self._check(self._permissions[request.code], attempt)
            except (HeaderError, BodyError) as error:  # the earlier rights may have spared the check this field
                failure = Failure(ErrorCode.FORBIDDEN, str(error))
            if failure is None:
                version = control.version
            return failure

        return withdrawn

    def audited(self, request: Command, frame: Frame, conn: Client) -> Client:
        """Return the connection that the request's handler must respond on.

        For an administrative change, this is a wrapper of `conn` that writes the outcome to the audit log. For any
        other request, it is `conn` itself.
        """
        change, principal = self._permissions[request.code].change, conn.principal
        if change is None or principal is None:
            return conn

        def record(prefix: str, details: str) -> None:
            text = f"{prefix}{RequestCode(request.code).name} {details}".strip()
            self._control.audit.record("changed", principal.user, principal.host, text)

        observed = _Observed(conn, request.is_oneway, record, change(Attempt(self._broker, principal, request, frame)))
        request.flag &= ~FLAG_ONEWAY  # the outcome is known only from the response
        return cast(Client, observed)


class _Observed:
    """Wraps a connection to audit the response to an administrative request.

    Calls `record` with a prefix and the details if the request has succeeded, or may have. The response to a one-way
    request is then dropped.
    """

    def __init__(self, conn: Client, is_oneway: bool, record: Callable[[str, str], None], details: str | None) -> None:
        self._conn = conn
        self._is_oneway = is_oneway
        self._record = record
        self.details = details

    def __getattr__(self, name: str) -> Any:
        return getattr(self._conn, name)

    def write(self, data: Buffer) -> None:
        for response in map(decode_frame, FrameReader().parse(data)):
            if self.details is None:
                break
            if response.code == ResponseCode.SUCCESS:
                self._record("", self.details)
            elif response.code == ResponseCode.SYSTEM_ERROR and (response.remark or "").startswith(_UNKNOWN):
                self._record("outcome unknown: ", self.details)
        if not self._is_oneway:
            self._conn.write(data)


def describe_change(conn: Client, details: str) -> None:
    """Give the audit log the details of a request whose handler has checked the rights."""
    if isinstance(conn, _Observed):
        conn.details = details


def _turn_away(conn: Client) -> None:
    """Make the client retry: close its connection, or return a forwarded request to the follower that sent it.

    An error response would not do, because consumers would mistake it for "no offset is stored".
    """
    if isinstance(conn, ForwardedConnection):
        conn.bounce()
    else:
        cast(Connection, conn).close("this broker has not received the access table yet")
