"""The name server's access control: checks each request, and serves the access table to brokers."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Final

import cbor2

from namesrv.config import NamesrvConfig
from namesrv.registry import ACCESS_COMMAND, Change, ControlState, Registry
from quorate.access.audit import AuditLog
from quorate.access.authentication import authenticate, identify
from quorate.access.changes import Proposal
from quorate.access.control import AccessControl, Principal
from quorate.access.describe import describe_access
from quorate.access.model import Action, Kind
from quorate.access.nodes import NodeProofs, Session, node_principal, session_of
from quorate.access.table import FETCH_HOLD_S, AccessTable
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.connection import Connection
from quorate.remoting.errors import BodyError
from quorate.remoting.signature import ACCESS_KEY
from quorate.runtime.env import Env
from quorate.runtime.logs import Logger

if TYPE_CHECKING:
    from quorate.runtime.tls.net import NodeSecurity

_TABLE_ID_BYTES: Final = 8


class Permission(Enum):
    """The permission that a name server requires for a request.

    A superuser has every permission except NODE, which only the cluster's own nodes have.
    """

    ANYONE = auto()
    ROUTES = auto()
    """Anyone if `open_routes` is set, and otherwise any node or valid user."""
    GET_CLUSTER = auto()
    UPDATE_CLUSTER = auto()
    DELETE_TOPIC = auto()
    NODE_OR_SUPER = auto()
    SUPER = auto()
    """A Super user, in audit mode too."""
    NODE = auto()
    """A node that has proved the cluster secret, even if access control is off."""


class NamesrvAccess:
    """Enforces access control on a name server, and lets brokers fetch and change the access table."""

    def __init__(self, env: Env, config: NamesrvConfig, log: Logger, tls: NodeSecurity | None = None) -> None:
        self._env = env
        self._tls = tls
        self._config = config
        self.control = AccessControl(config.access.mode, AuditLog(env.clock, log))
        self.proofs = NodeProofs(env, "namesrv", config.secrets, config.tls, self.control.audit)
        self._registry: Registry | None = None
        self._encoded = b""
        self._table = AccessTable()
        self._held: dict[Connection, Command] = {}
        """The fetch that each broker has waiting for a change."""

    def follow(self, registry: Registry) -> None:
        """Take the access table from `registry`, now and after each change."""
        self._registry = registry
        self.control.set_table(self._table)
        registry.listen(self._state_changed)

    def _state_changed(self, state: ControlState) -> None:
        if state.access != self._encoded:
            self._encoded, self._table = state.access, state.access_table()
            self.control.set_table(self._table)
            self._release(self._table_body())

    # ---------------------------------------------------------------------------------------------------------- checks

    def check(self, permission: Permission, request: Command, connection: Connection) -> str | None:
        """Return the reason for rejecting a request, or None if the request may be served."""
        control = self.control
        if permission is Permission.NODE:
            if node_principal(connection) is not None:
                return None
            reason = f"only a node of the cluster may send request {request.code}"
            control.audit.record("rejected", request.ext.get(ACCESS_KEY, ""), connection.peer[0], reason)
            return reason
        if not control.is_on or permission is Permission.ANYONE:
            return None
        if permission is Permission.ROUTES and self._config.access.open_routes:
            # A client that signs gets its user's turns, which a flood of unsigned requests from its host cannot take.
            found = None if connection.is_authenticated else identify(control, request, connection.peer[0])
            if isinstance(found, Principal):
                connection.authenticated_as(found.user)
            return None
        if permission in (Permission.ROUTES, Permission.NODE_OR_SUPER) and node_principal(connection) is not None:
            return None
        principal = authenticate(control, request, connection.peer[0])
        if isinstance(principal, str):
            return principal
        connection.authenticated_as(principal.user)
        connection.principal = principal
        match permission:
            case Permission.ROUTES:
                return None
            case Permission.GET_CLUSTER:
                return control.check(principal, Action.GET, Kind.CLUSTER, self._config.cluster)
            case Permission.UPDATE_CLUSTER:
                return control.check(principal, Action.UPDATE, Kind.CLUSTER, self._config.cluster)
            case Permission.DELETE_TOPIC:
                return control.check(principal, Action.DELETE, Kind.TOPIC, request.ext.get("topic", ""))
            case Permission.NODE_OR_SUPER:
                return control.check_super(principal, "act as a broker")
            case Permission.SUPER:
                return control.check_super(principal, "read the audit log", also_in_audit=True)

    def auditor(self, connection: Connection, detail: str) -> Callable[[], None]:
        """Return a callback that writes the change `detail` to the audit log.

        The change is attributed to the user who sent the current request on `connection`.
        """
        principal = connection.principal
        if principal is None:  # access control is off
            return lambda: None
        return partial(self.control.audit.record, "changed", principal.user, principal.host, detail)

    def describe(self, request: Command, connection: Connection) -> bytes:
        """Handle ACCESS_DESCRIBE: return this name server's access control status and recent audit events."""
        return encode_response(request, ResponseCode.SUCCESS, body=describe_access(self.control, self._tls))

    def backup(self, request: Command, connection: Connection) -> bytes:
        """Handle CONTROL_BACKUP: return the control plane's state.

        Secret keys never go to a client, so the state includes the users only if the request is encrypted with the
        session of a node proof.
        """
        assert self._registry is not None
        state, session = self._registry.state, session_of(connection)
        if session is not None and request.body:
            session.open(request)
            return session.respond(request, state.snapshot())
        without_users = copy(state)
        without_users.access = b""
        ext = {"version": state.version, "isStale": self._registry.stale, "hasUsers": bool(state.access)}
        texts = {name: str(value).lower() for name, value in ext.items()}
        return encode_response(request, ResponseCode.SUCCESS, texts, body=without_users.snapshot())

    # ------------------------------------------------------------------------------------------------------- the table

    def fetch_table(self, request: Command, connection: Connection) -> bytes | None:
        """Handle ACCESS_FETCH_TABLE, a broker's long poll for the access table.

        The request names the table version that the broker last got from this name server. If that version is still
        current, the response is deferred and this method returns None.
        """
        session = _session(connection)
        seen = session.open(request)
        if not self._table.id and (self._registry is None or self._registry.stale):
            # A name server with a new disk must not tell a new broker that there are no users.
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark="no quorum of name servers")
        if seen != cbor2.dumps([self._table.id, self._table.version]):
            return session.respond(request, self._table_body())
        self._held[connection] = request
        return None

    def _table_body(self) -> bytes:
        return cbor2.dumps([self._table.id, self._table.version, self._encoded or self._table.encode()])

    def _release(self, body: bytes) -> None:
        held, self._held = self._held, {}
        for connection, request in held.items():
            connection.write(_session(connection).respond(request, body))
            connection.flush()

    async def run(self) -> None:
        """Periodically end the brokers' long polls with empty responses, so that brokers detect dead connections."""
        while True:
            await self._env.clock.sleep(FETCH_HOLD_S)
            self._release(b"")

    def change_table(self, request: Command, connection: Connection) -> bytes | Change:
        """Handle ACCESS_CHANGE_TABLE: change the access table, and respond with the new table.

        The broker that sends this request has already checked that the user may make the change.
        """
        session = _session(connection)
        try:
            proposal = Proposal.decode(session.open(request))
            self.control.local.validate_change(proposal.change.names())
            detail = f"{proposal.change.describe()} (through the broker at {connection.peer[0]})"
        except ValueError as error:
            return encode_response(request, ResponseCode.NO_PERMISSION, remark=str(error))
        older = [] if self._registry is None else self._registry.older_peers()
        if older:
            remark = f"start or upgrade these name servers before changing users: {', '.join(older)}"
            return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=remark)

        def respond() -> bytes:
            self.control.audit.record("changed", proposal.user, proposal.host, detail)
            return session.respond(request, self._table_body())

        command = ACCESS_COMMAND, proposal.encode().decode(), self._env.ids.salt(_TABLE_ID_BYTES).hex()
        return Change(command, respond, rejection_code=ResponseCode.NO_PERMISSION)


def _session(connection: Connection) -> Session:
    session = session_of(connection)
    if session is None:
        raise BodyError("the connection has no node session")
    return session
