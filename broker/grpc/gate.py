"""Authenticates and authorizes gRPC calls. The front uses it only if access control is on."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from broker.grpc import permissions
from broker.grpc.methods import Method
from broker.grpc.rpc import Rpc
from broker.service import Failure
from quorate.access.control import Principal
from quorate.grpc import messages as pb
from quorate.grpc.signature import Signature, authenticate, identify

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from quorate.grpc.server import Call

_NO_TABLE: Final = "this broker has not received the access table from the name servers yet; try again shortly"


class Gate:
    """Decides whether a call may be served. `methods` maps each RPC to its row in the dispatch table."""

    def __init__(self, broker: BrokerContext, methods: Mapping[str, Method]) -> None:
        self._control = broker.access_control
        self._access = broker.access
        self._methods = methods
        self._has_open_routes = broker.config.access.open_routes
        self._allowed_send: tuple[object, ...] = ()
        """The principal, client id and topic of the last allowed send in the current socket read."""

    def is_open(self, method: Method) -> bool:
        """Return whether the RPC is served without a signature."""
        return self._has_open_routes and method.permission is permissions.route

    def identify(self, call: Call) -> bool:
        """Authenticate the call's connection, if the call has a valid signature. This logs nothing."""
        found = identify(self._control, Signature.of(call.headers), call.connection.peer[0])
        if isinstance(found, Principal):
            call.connection.connection.authenticated_as(found.user)
        return isinstance(found, Principal)

    def recognize(self, rpc: Rpc) -> None:
        """Set the principal of an open call if its signature is valid, so that it gets that user's shares."""
        sender = rpc.sender
        signature, host = Signature(sender.authorization, sender.date), sender.host
        found = Principal(sender.user, host) if sender.user else identify(self._control, signature, host)
        if isinstance(found, Principal):
            rpc.principal = found

    def authenticate(self, rpc: Rpc) -> bool:
        """Set `rpc.principal`. Return False, after rejecting the call, if its sender cannot be authenticated."""
        sender, control = rpc.sender, self._control
        signature = Signature(sender.authorization, sender.date)
        name = sender.user or signature.user
        if self._access.is_enforcing and control.table is None and name and name not in control.local.users:
            rpc.reject(pb.Code.HA_NOT_AVAILABLE, _NO_TABLE)
            return False
        host = sender.host
        found = Principal(sender.user, host) if sender.user else authenticate(control, signature, host, rpc.method)
        if isinstance(found, str):
            rpc.reject(pb.Code.UNAUTHORIZED, found)
            return False
        rpc.principal = found
        return True

    def authorize(self, rpc: Rpc, method: Method, request: Any) -> bool:
        """Return whether the call's principal has the rights that `request` needs. If not, reject the call."""
        principal, access = rpc.principal, self._access
        assert principal is not None
        # A cached or forwarded principal was authenticated with another version of the table.
        if (failure := access.check_user(principal)) is not None:
            rpc.interrupt(pb.Code.UNAUTHORIZED, failure.message)
            return False
        failure = method.permission(access, principal, request, rpc.name_of)
        failure = failure or access.claim_client_id(principal, rpc.client_id)
        if failure is not None:
            rpc.interrupt(pb.Code.FORBIDDEN, failure.message)
        return failure is None

    def begin_read(self) -> None:
        """Forget the last decision. Users and rules can change only between socket reads."""
        self._allowed_send = ()

    def authorize_send(self, rpc: Rpc, method: Method, request: pb.SendMessageRequest) -> bool:
        """Like `authorize` for a call of the current socket read, but check consecutive sends to one topic once."""
        messages = request.messages
        if len(messages) != 1 or not self._access.is_enforcing:  # audit mode logs each call that lacks a right
            return self.authorize(rpc, method, request)
        send = rpc.principal, rpc.client_id, rpc.name_of(messages[0].topic)
        if send != self._allowed_send and not self.authorize(rpc, method, request):
            return False
        self._allowed_send = send
        return True

    def withdrawn(self, rpc: Rpc) -> Failure | None:
        """Return a failure if a call that was admitted earlier is no longer allowed."""
        principal, method = rpc.principal, self._methods[rpc.method]
        if principal is None or not self._access.is_enforcing:
            return None
        request = method.request.FromString(rpc.body)
        return self._access.check_user(principal) or method.permission(self._access, principal, request, rpc.name_of)
