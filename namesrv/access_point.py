"""Lets gRPC clients use a name server as their access point, the address in their configuration.

A name server knows neither a topic's type nor a consumer group's settings, so it relays each call to a broker. The
broker also checks the call's signature and the user's rights.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final, TypeAlias

import trio
from google.protobuf.message import DecodeError

from namesrv.access import NamesrvAccess
from namesrv.config import NamesrvConfig
from namesrv.route_manager import RouteManager
from quorate.access.config import AccessMode
from quorate.access.control import Principal
from quorate.access.model import Action, Kind
from quorate.grpc import messages as pb
from quorate.grpc.http2 import GrpcCode
from quorate.grpc.namespaces import qualified_name
from quorate.grpc.relay import RelayedCall, Sender, decode_responses, relay_request
from quorate.grpc.server import Call, GrpcConnection
from quorate.grpc.signature import Signature, identify
from quorate.grpc.status import status_response, stream_error
from quorate.remoting.codes import ResponseCode
from quorate.remoting.connection import Connection
from quorate.remoting.errors import RemotingError
from quorate.remoting.pool import Client
from quorate.runtime.boundaries import Boundaries
from quorate.runtime.env import Env
from quorate.runtime.logs import Logger

CALLS_MAX: Final = 1_000
"""Maximum number of calls that wait for a broker. Clients without a valid signature may use half of them."""
REQUEST_BYTES_MAX: Final = 64 * 1024
TIMEOUT_S: Final = 5.0
"""The longest time that a call waits for brokers, even if its deadline is later."""
ATTEMPTS: Final = 3

_TELEMETRY: Final = "Telemetry"
_WITH_TOPIC: Final = {
    "QueryRoute": pb.QueryRouteRequest,
    "QueryAssignment": pb.QueryAssignmentRequest,
    "RecallMessage": pb.RecallMessageRequest,
}
_UNARY: Final = frozenset({*_WITH_TOPIC, "Heartbeat", "NotifyClientTermination"})
"""The RPCs besides Telemetry that clients send to their access point. All of them are safe to repeat."""


_Admitted: TypeAlias = tuple[Principal, list[tuple[Action, Kind, str]]]
"""The user of a Telemetry stream, and those of the user's rights that the stream's settings rely on."""


class AccessPoint:
    """The name server's implementation of `quorate.grpc.server.CallHandler`. Start `run` before use."""

    streaming_methods = frozenset({_TELEMETRY})

    def __init__(
        self,
        env: Env,
        config: NamesrvConfig,
        routes: RouteManager,
        access: NamesrvAccess,
        log: Logger,
        failures: Boundaries,
    ) -> None:
        self._clock = env.clock
        self._failures = failures
        self._routes = routes
        self._has_namespaces = config.grpc_namespaces
        self._access = access
        self._is_enforcing = config.access.mode is AccessMode.ENFORCE
        self._client = Client(env, log=log, on_connect=self._prove if config.secrets.accepted else None)
        self._nursery: trio.Nursery
        self._waiting = 0
        self._streams: dict[Call, _Admitted] = {}
        """The open Telemetry streams of users, if access control is enforced."""
        access.control.on_changed.append(self._rights_changed)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the connections to brokers, and run the relayed calls, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await self._nursery.start(self._client.run)
            task_status.started()

    async def _prove(self, _address: str, connection: Connection) -> None:
        await self._access.proofs.prove(connection, "broker")

    def on_open(self, connection: GrpcConnection) -> None:
        connection.is_authenticated = not self._is_enforcing

    def on_calls(self, connection: GrpcConnection, calls: list[Call]) -> None:
        for call in calls:
            if self._is_enforcing and (call.method == _TELEMETRY or not connection.is_authenticated):
                found = identify(self._access.control, Signature.of(call.headers), connection.peer[0])
                connection.is_authenticated |= isinstance(found, Principal)
                if isinstance(found, Principal) and call.method == _TELEMETRY:
                    self._streams[call] = found, []
                    call.on_cancel = partial(self._forget, call)
            if call.method == _TELEMETRY:
                call.on_message = partial(self._start, call)
            elif call.method in _UNARY:
                self._start(call, call.body)
            else:
                call.finish(GrpcCode.UNIMPLEMENTED, f"a name server does not serve {call.method}")

    def on_read_done(self) -> None:
        """Do nothing: a name server does not batch calls."""

    def on_close(self, connection: GrpcConnection) -> None:
        """Do nothing: the connection's streams have been cancelled."""

    def _forget(self, call: Call) -> None:
        self._streams.pop(call, None)

    def _name_of(self, sender: Sender, resource: Any) -> str:
        return qualified_name(resource, sender.namespace, self._has_namespaces)

    def _note_rights(self, call: Call, settings: Any) -> None:
        """Remember which rules allow what a stream's settings announce. The broker decides whether they suffice."""
        if call not in self._streams:
            return
        principal, subscription = self._streams[call][0], settings.subscription
        name_of = partial(self._name_of, Sender.of(call.connection.peer, call.headers))
        rights = [(Action.SUB, Kind.GROUP, name_of(subscription.group))]
        rights += [(Action.SUB, Kind.TOPIC, name_of(entry.topic)) for entry in subscription.subscriptions]
        rights += [(Action.PUB, Kind.TOPIC, name_of(topic)) for topic in settings.publishing.topics]
        denial = self._access.control.denial
        self._streams[call] = principal, [right for right in dict.fromkeys(rights) if not denial(principal, *right)]

    def _rights_changed(self) -> None:
        """End the streams whose user is gone or has a new key, or has lost a right that they rely on."""
        control = self._access.control
        for call, (principal, rights) in list(self._streams.items()):
            denials = (control.denial(principal, *right) for right in rights)
            if reason := control.revocation(principal) or next(filter(None, denials), None):
                control.reject(principal, reason, action=_TELEMETRY)
                call.cancel(stream_error(pb.Code.FORBIDDEN), reason)
                call.connection.flush()

    def _start(self, call: Call, body: bytes) -> None:
        """Begin to relay a request, or one message of a Telemetry stream."""
        if len(body) > REQUEST_BYTES_MAX:
            text = f"a request to a name server may have at most {REQUEST_BYTES_MAX} bytes"
            _respond(call, [status_response(pb.Code.BAD_REQUEST, text)])
        elif self._waiting >= (CALLS_MAX if call.connection.is_authenticated else CALLS_MAX // 2):
            text = "too many calls wait for a broker: try again later"
            _respond(call, [status_response(pb.Code.TOO_MANY_REQUESTS, text)])
        elif call.method != _TELEMETRY or _parse(pb.TelemetryCommand, body).HasField("settings"):
            if call.method == _TELEMETRY:
                self._note_rights(call, _parse(pb.TelemetryCommand, body).settings)
            self._waiting += 1
            self._nursery.start_soon(self._relay, call, body)

    async def _relay(self, call: Call, body: bytes) -> None:
        def fail(description: str) -> None:
            _respond(call, [status_response(pb.Code.INTERNAL_SERVER_ERROR, description)])

        with self._failures.request(call.method, call.connection.peer_text, fail):
            try:
                responses = await self._ask_brokers(call, body)
            finally:
                self._waiting -= 1
            _respond(call, responses)
        call.connection.flush()

    async def _ask_brokers(self, call: Call, body: bytes) -> list[bytes]:
        """Return the response messages of the first broker that serves the call, or a response with an error."""
        now = self._clock.monotonic()
        deadline = now + TIMEOUT_S if call.deadline is None else min(call.deadline, now + TIMEOUT_S)
        sender = Sender.of(call.connection.peer, call.headers)
        topic = (
            self._name_of(sender, _parse(_WITH_TOPIC[call.method], body).topic) if call.method in _WITH_TOPIC else ""
        )
        addresses = self._brokers_for(topic)[:ATTEMPTS]
        problem = "no broker has registered with this name server"
        for address in addresses:
            left_s = deadline - self._clock.monotonic()
            if call.is_done or left_s <= 0:
                break
            # A broker that has gone silent must leave time to ask another one.
            timeout_s = left_s if address == addresses[-1] else left_s * 2 / 3
            request = relay_request(RelayedCall(call.method, sender, body, timeout_s, is_final=False))
            try:
                response = await self._client.invoke(address, request, timeout_s)
                if response.code == ResponseCode.SUCCESS:
                    return decode_responses(bytes(response.body))
            except RemotingError as error:
                problem = f"the broker at {address} did not respond: {error}"
                continue
            if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                problem = f"the broker at {address} does not serve gRPC clients: upgrade it to Quorate 0.3.0 or newer"
            else:
                problem = f"the broker at {address} rejected the call: {response.remark}"
        return [status_response(pb.Code.HA_NOT_AVAILABLE, f"{problem}. Check the cluster with `quorate status`.")]

    def _brokers_for(self, topic: str) -> list[str]:
        """Return the addresses of the brokers that have the topic, or else of all brokers. Leaders come first."""
        route = self._routes.route(topic)
        groups = route.broker_datas if route is not None else self._routes.cluster_info().broker_addr_table.values()
        return [address for _id, address in sorted(item for group in groups for item in group.broker_addrs.items())]


def _parse(message_class: Any, data: bytes) -> Any:
    """Decode a message, or return an empty one if it is malformed. Rejecting a request is left to the broker."""
    try:
        return message_class.FromString(data)
    except DecodeError:
        return message_class()


def _respond(call: Call, responses: list[bytes]) -> None:
    """Pass responses to the client. A Telemetry stream stays open after settings, and ends after an error."""
    if call.method != _TELEMETRY:
        call.respond(*responses)
        return
    for response in responses:
        command = _parse(pb.TelemetryCommand, response)
        if command.HasField("settings"):
            call.write(response)
        else:
            call.cancel(stream_error(command.status.code), command.status.message)
