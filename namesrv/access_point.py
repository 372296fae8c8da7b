"""Lets gRPC clients use a name server as their access point, the address in their configuration.

A name server relays every call to a broker, which also checks the call's signature and the user's rights. Most clients
ask only for routes, and then connect to the brokers. Rust is *proxied*: it consumes and ends transactions through its
access point. The name server therefore keeps such a client registered in every Raft group, and passes on check-backs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final
from weakref import WeakValueDictionary

import trio
from attrs import define, field
from google.protobuf.message import DecodeError
from msgspec.structs import replace

from namesrv.access import NamesrvAccess
from namesrv.config import NamesrvConfig
from namesrv.relay import Place, Relay
from namesrv.route_manager import RouteManager
from namesrv.wakeups import Wakeup, Wakeups
from quorate._limits import (
    GRPC_CLIENT_TOPICS,
    GRPC_METADATA_BYTES,
    GRPC_RELAYED_BYTES,
    GRPC_RELAYED_CALLS,
    GRPC_RELAYED_REQUEST_BYTES,
    GRPC_RELAYED_SEND_BYTES,
    GRPC_RELAYED_WAITS,
    GRPC_SESSIONS_BYTES,
    NAME_CHARS,
)
from quorate.access.config import AccessMode
from quorate.access.control import Principal
from quorate.access.model import Action, Kind, User
from quorate.grpc import messages as pb
from quorate.grpc.arrivals import CONFIRM, RECEIVE
from quorate.grpc.clients import traits_of
from quorate.grpc.http2 import GrpcCode
from quorate.grpc.namespaces import qualified_name
from quorate.grpc.relay import RENEW_S, TELEMETRY, RelayedCall, Sender, decode_call
from quorate.grpc.server import Call, GrpcConnection
from quorate.grpc.signature import Signature, identify
from quorate.grpc.status import status_response, stream_error
from quorate.grpc.wire import exceeds_metadata_limit
from quorate.remoting.command import Command
from quorate.remoting.connection import Connection, Limits
from quorate.remoting.errors import BodyError
from quorate.remoting.pool import RemotingClient
from quorate.remoting.time_slices import SOFT_LIMIT_S, USER_WAKEUPS_MAX, TimeSlices
from quorate.runtime.boundaries import Boundaries
from quorate.runtime.env import Env
from quorate.runtime.logs import Logger
from quorate.runtime.shares import Shares

TIMEOUT_S: Final = 5.0
"""The longest time that a call waits for brokers, even if its deadline is later."""
POLL_TIMEOUT_S: Final = 33.0
"""The same for a long poll. The first broker gets two thirds of it, which covers the longest wait."""
RIGHTS_PER_STEP: Final = 10_000
STREAMS_PER_STEP: Final = 250

_READ_BYTES: Final = 128 * 1024
"""The most that is read from a broker in one step, in which all of those responses and check-backs are decoded."""
_RIGHT_BYTES: Final = 128
"""The memory for one of a stream's rights, apart from its name."""
_TOO_MANY: Final = "too many calls wait for a broker: try again later"
_SEND: Final = "SendMessage"
_SESSION: Final = (TELEMETRY, "Heartbeat", "NotifyClientTermination")
_LOOKUPS: Final = ("QueryRoute", "QueryAssignment", *_SESSION)
_MESSAGES: Final = (
    *(_SEND, "EndTransaction", "RecallMessage"),
    *(CONFIRM, "AckMessage", "ChangeInvisibleDuration", "ForwardMessageToDeadLetterQueue"),
)

type _Brokers = Callable[[], list[str]]
"""Returns the addresses of the brokers that can serve a call."""


@define
class _Budget:
    """Counts the calls of one kind that wait for a broker. Clients without a valid signature may use half of it."""

    calls_max: int
    calls: Shares = field(factory=Shares)
    nbytes: Shares = field(factory=Shares)

    def take(self, user: str, nbytes: int, *, is_authenticated: bool) -> bool:
        parts = 1 if is_authenticated else 2
        calls_max, bytes_max = self.calls_max // parts, GRPC_RELAYED_BYTES // parts
        if not self.calls.room(user, calls_max) or nbytes > self.nbytes.room(user, bytes_max):
            return False
        self.calls.add(user, 1)
        self.nbytes.add(user, nbytes)
        return True

    def release(self, user: str, nbytes: int) -> None:
        self.calls.add(user, -1)
        self.nbytes.add(user, -nbytes)


@define
class _Stream:
    """A client's open Telemetry stream."""

    call: Call
    principal: Principal | None
    """The stream's user, if access control is enforced and the signature is valid."""
    rights: list[tuple[Action, Kind, str]] = field(factory=list)
    """Those of the user's rights that the stream's settings rely on."""
    rights_bytes: int = 0
    user: User | None = None
    """The user's entry when `rights` were last checked."""
    outdate: Callable[[], None] = lambda: None
    """Ends the renewals of the stream's latest settings."""


class AccessPoint:
    """The name server's implementation of `quorate.grpc.server.CallHandler`. Start `run` before use."""

    streaming_methods = frozenset({TELEMETRY})

    def __init__(
        self,
        env: Env,
        config: NamesrvConfig,
        routes: RouteManager,
        access: NamesrvAccess,
        log: Logger,
        failures: Boundaries,
        slices: TimeSlices,
    ) -> None:
        self._clock = env.clock
        self._failures = failures
        self._slices = slices
        self._starting = Shares()
        """The calls whose tasks have yet to begin."""
        self._has_namespaces = config.grpc_namespaces
        self._access = access
        self._is_enforcing = config.access.mode is AccessMode.ENFORCE
        prove = self._prove if config.secrets.accepted else None
        limits = Limits(read_bytes=_READ_BYTES)
        self._client = RemotingClient(env, log=log, on_connect=prove, on_request=self._pushed, limits=limits)
        self._wakeups = Wakeups(env.clock, slices)
        self._relay = Relay(env, routes, self._client, self._wakeups)
        self._nursery: trio.Nursery
        # Separate budgets keep routes available however many clients send or wait for messages.
        self._waits = _Budget(GRPC_RELAYED_WAITS)
        self._budgets = {
            RECEIVE: self._waits,
            **dict.fromkeys(_LOOKUPS, _Budget(GRPC_RELAYED_CALLS)),
            **dict.fromkeys(_MESSAGES, _Budget(GRPC_RELAYED_CALLS)),
        }
        self._last_sends: dict[Hashable, Place] = {}
        """The place of the last unfinished send of each connection, topic and message group."""
        self._call_ids = count(1)
        self._streams: dict[int, _Stream] = {}
        """The open Telemetry streams, by call id."""
        self._noting: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        self._rights_bytes, self._must_recheck = Shares(), trio.Event()
        access.control.on_changed.append(lambda: self._must_recheck.set())

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the connections to brokers, and run the relayed calls, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            await self._nursery.start(self._client.run)
            task_status.started()
            while True:
                await self._must_recheck.wait()
                self._must_recheck = trio.Event()
                await self._recheck_rights()

    async def _prove(self, _address: str, connection: Connection) -> None:
        await self._access.proofs.prove(connection, "broker")

    def on_open(self, connection: GrpcConnection) -> None:
        connection.is_authenticated = not self._is_enforcing

    def on_calls(self, connection: GrpcConnection, calls: list[Call]) -> list[Call]:
        nbytes, until = 0, self._clock.monotonic() + SOFT_LIMIT_S
        for at, call in enumerate(calls):
            # One read can complete many large requests, which are slow to parse, or repeat costly headers.
            if nbytes >= GRPC_METADATA_BYTES or (at and self._clock.monotonic() > until):
                return calls[at:]
            nbytes += len(call.body)
            principal = None
            if self._is_enforcing and (call.method == TELEMETRY or not connection.is_authenticated):
                found = identify(self._access.control, Signature.of(call.headers), connection.peer[0])
                if isinstance(found, Principal):
                    principal = found
                    connection.connection.authenticated_as(found.user)
            if call.method == TELEMETRY:
                call_id = next(self._call_ids)
                self._streams[call_id] = _Stream(call, principal)
                call.on_message = partial(self._streamed, call, call_id)
                call.on_cancel = partial(self._forget, call_id)
            elif call.method not in self._budgets:
                call.finish(GrpcCode.UNIMPLEMENTED, f"the RPC {call.method} is not supported")
            elif _has_allowed_size(call, call.body):
                self._start_call(call)
        return []

    def on_read_done(self) -> None:
        """Do nothing: a name server does not batch calls."""

    def on_close(self, connection: GrpcConnection) -> None:
        """Do nothing: the connection's calls have been cancelled."""

    # ---------------------------------------------------------------------------------------------------------- calls

    def _describe(self, call: Call, body: bytes, call_id: int = 0) -> RelayedCall:
        """Return the form in which a request, or one message of a stream, is passed to a broker."""
        sender = Sender.of(call.connection.peer, call.headers)
        timeout_s = POLL_TIMEOUT_S if call.method == RECEIVE else TIMEOUT_S
        if call.deadline is not None:
            timeout_s = min(timeout_s, call.deadline - self._clock.monotonic())
        sender = replace(sender, is_proxied=traits_of(sender.language).needs_relay)
        return RelayedCall(call.method, sender, body, timeout_s, False, _via(call), call_id)

    def _start_call(self, call: Call) -> None:
        relayed = self._describe(call, call.body, next(self._call_ids) if call.method == RECEIVE else 0)
        budget, (name, broker_name, group) = self._budgets[call.method], _destination(relayed, self._has_namespaces)
        brokers = partial(self._relay.brokers_for, name, broker_name)
        if not group:
            self._start(call, relayed, budget, partial(self._poll if call.method == RECEIVE else self._ask, brokers))
        else:
            place = Place(self._last_sends.get(key := (call.connection, name, group)))
            if self._start(call, relayed, budget, partial(self._ask_in_order, key, place, brokers)):
                self._last_sends[key] = place

    async def _ask_in_order(
        self, key: Hashable, place: Place, brokers: _Brokers, call: Call, relayed: RelayedCall
    ) -> None:
        try:
            await self._ask(brokers, call, relayed, place)
            call.connection.flush()
        finally:
            await place.leave()
            if self._last_sends[key] is place:
                del self._last_sends[key]

    def _start(
        self, call: Call, relayed: RelayedCall, budget: _Budget, serve: Callable[[Call, RelayedCall], Awaitable[None]]
    ) -> bool:
        """Run `serve` in a task of its own, within the call's failure boundary. Return False if `budget` is full."""
        user, turn = call.connection.connection.user, _user_of(call)
        is_burst = bool(turn) and self._starting.by_user.get(turn, 0) >= USER_WAKEUPS_MAX

        async def run() -> None:
            try:
                if is_burst:  # a task's work is outside the time slice in which its call was read
                    await self._slices.wait(turn)
                self._starting.add(turn, -1)
                await self._contained(call, partial(serve, call, relayed))
            finally:
                budget.release(user, nbytes)

        nbytes = relayed.nbytes + call.header_bytes
        if has_room := budget.take(user, nbytes, is_authenticated=call.connection.is_authenticated):
            self._starting.add(turn, 1)
            self._nursery.start_soon(run)
        else:
            _reject(call, pb.Code.TOO_MANY_REQUESTS, _TOO_MANY)
        return has_room

    async def _contained(self, call: Call, step: Callable[[], Awaitable[None]]) -> None:
        fail = partial(_reject, call, pb.Code.INTERNAL_SERVER_ERROR)
        with self._failures.request(call.method, call.connection.peer_text, fail):
            await step()
        call.connection.flush()

    async def _ask(self, brokers: _Brokers, call: Call, relayed: RelayedCall, place: Place | None = None) -> None:
        """Relay a call, and pass the response to the client."""
        if relayed.sender.is_proxied and call.method in _SESSION:
            await self._ask_all_groups(call, relayed, partial(_respond, call))
            return
        _respond(call, await self._ask_brokers(call, relayed, brokers(), place))

    async def _ask_brokers(
        self, call: Call, relayed: RelayedCall, addresses: list[str], place: Place | None = None
    ) -> list[bytes]:
        """Relay a call after those that must precede it, and return the response messages."""
        user, deadline = _user_of(call), self._clock.monotonic() + relayed.timeout_s
        with self._clock.move_on_at(deadline) as waiting:
            if place is not None:
                await place.wait(addresses[:1], user)
        if waiting.cancelled_caught or (call.is_done and call.method == _SEND):
            return [status_response(pb.Code.TOO_MANY_REQUESTS, _TOO_MANY)]
        relayed = replace(relayed, timeout_s=deadline - self._clock.monotonic())
        return await self._relay.ask(addresses, relayed, user, partial(_note_loss, call), place)

    async def _ask_all_groups(self, call: Call, relayed: RelayedCall, respond: Callable[[list[bytes]], None]) -> None:
        """Relay a call to every Raft group. Pass the first success to `respond`, or else the last error."""
        groups = self._relay.brokers_by_group() or [[]]
        awaited = len(groups)

        async def ask(addresses: list[str]) -> None:
            nonlocal awaited
            responses = await self._ask_brokers(call, relayed, addresses)
            awaited -= 1
            # The status is field 1 of every response type.
            is_success = all(_parse(pb.HeartbeatResponse, each).status.code == pb.Code.OK for each in responses)
            if awaited == 0 or (is_success and awaited > 0):
                awaited = 0
                respond(responses)

        async with trio.open_nursery() as nursery:
            for addresses in groups:
                nursery.start_soon(self._contained, call, partial(ask, addresses))

    async def _poll(self, brokers: _Brokers, call: Call, relayed: RelayedCall) -> None:
        """Relay a long poll, and end it at the broker if the client stops waiting, so that it takes no message."""
        if call.is_done:
            return

        def cancel() -> None:
            _note_loss(call)  # the client's next receive may arrive before this task resumes
            self._wakeups.call(_user_of(call), scope.cancel, is_urgent=True)  # it can still take a message

        with trio.CancelScope() as scope:
            call.on_cancel = cancel
            await self._ask(brokers, call, relayed)
        if scope.cancelled_caught:
            self._relay.cancel(relayed, _user_of(call))

    # ---------------------------------------------------------------------------------------------- Telemetry streams

    def _streamed(self, call: Call, call_id: int, body: bytes) -> None:
        """Relay a client's settings. Its other commands are replies to requests that brokers never make."""
        if not _has_allowed_size(call, body) or not _parse(pb.TelemetryCommand, body).HasField("settings"):
            return
        stream, relayed = self._streams[call_id], self._describe(call, body)
        serve: Callable[[Call, RelayedCall], Awaitable[None]] = partial(self._ask, partial(self._relay.brokers_for, ""))
        budget = self._budgets[TELEMETRY]
        if relayed.sender.is_proxied:
            stream.outdate()
            outdated = Wakeup(self._wakeups, _user_of(call))
            stream.outdate = outdated.set
            relayed = replace(relayed, call_id=call_id)
            serve, budget = partial(self._renew, outdated), self._waits

        async def note_and_serve(call: Call, relayed: RelayedCall) -> None:
            # One message of each user in each pass of the event loop. A parsed one is too large to keep.
            async with self._noting.setdefault(call.connection.connection.user, trio.Lock()):
                has_room = self._note_rights(stream, relayed.sender, _parse(pb.TelemetryCommand, body).settings)
            if has_room:
                await serve(call, relayed)
            else:
                _reject(call, pb.Code.TOO_MANY_REQUESTS, "the clients of this name server use too many topics")

        self._start(call, relayed, budget, note_and_serve)

    async def _renew(self, outdated: Wakeup, call: Call, relayed: RelayedCall) -> None:
        """Open a stream at the leader of every Raft group, and repeat that, which also reaches new leaders."""
        await self._ask_all_groups(call, relayed, partial(_respond, call))
        while not await outdated.wait(RENEW_S):
            await self._ask_all_groups(call, relayed, lambda _responses: None)
        if call.is_done:
            self._relay.cancel(relayed, _user_of(call))

    def _pushed(self, connection: Connection, request: Command) -> None:
        """Pass a broker's message, which is a check-back, to the stream that it names."""
        with self._failures.request(TELEMETRY, connection.peer_text), suppress(BodyError):
            pushed = decode_call(bytes(request.body))
            if (stream := self._streams.get(pushed.call_id)) is not None:
                stream.call.write(pushed.body)
                stream.call.connection.flush()

    def _forget(self, call_id: int) -> None:
        stream = self._streams.pop(call_id)
        stream.outdate()
        if stream.principal is not None:
            self._rights_bytes.add(stream.principal.user, -stream.rights_bytes)

    def _note_rights(self, stream: _Stream, sender: Sender, settings: Any) -> bool:
        """Remember the rights that a stream's settings use, if they fit. The broker decides whether they suffice."""
        if (principal := stream.principal) is None or stream.call.is_done:
            return True
        subscription = settings.subscription
        name_of = partial(qualified_name, default_namespace=sender.namespace, has_namespaces=self._has_namespaces)
        rights = [(Action.SUB, Kind.GROUP, name_of(subscription.group))]
        rights += [
            (Action.SUB, Kind.TOPIC, name_of(entry.topic)) for entry in subscription.subscriptions[:GRPC_CLIENT_TOPICS]
        ]
        rights += [
            (Action.PUB, Kind.TOPIC, name_of(topic)) for topic in settings.publishing.topics[:GRPC_CLIENT_TOPICS]
        ]
        denial, stream.user = self._access.control.denial, self._access.control.user(principal.user)
        rights = [right for right in dict.fromkeys(rights) if not denial(principal, *right)]
        growth = sum(_RIGHT_BYTES + len(name) for _action, _kind, name in rights) - stream.rights_bytes
        if has_room := growth <= self._rights_bytes.room(principal.user, GRPC_SESSIONS_BYTES):
            self._rights_bytes.add(principal.user, growth)
            stream.rights, stream.rights_bytes = rights, stream.rights_bytes + growth
        return has_room

    async def _recheck_rights(self) -> None:
        """End the streams whose user is gone, has a new key, or has lost a right that they rely on, in steps."""
        control, checked = self._access.control, 0
        for stream in list(self._streams.values()):
            if (principal := stream.principal) is None or stream.call.is_done:
                continue
            former, stream.user = stream.user, control.user(principal.user)
            rights = stream.rights if former != stream.user else ()
            with self._failures.request(TELEMETRY, stream.call.connection.peer_text):
                denials = filter(None, (control.denial(principal, *right) for right in rights))
                if reason := control.revocation(principal) or next(denials, None):
                    self._revoke(stream.call, principal, reason)
            if (checked := checked + max(len(rights), RIGHTS_PER_STEP // STREAMS_PER_STEP)) >= RIGHTS_PER_STEP:
                checked = 0
                await trio.lowlevel.checkpoint()

    def _revoke(self, call: Call, principal: Principal, reason: str) -> None:
        self._access.control.reject(principal, reason, action=TELEMETRY)
        call.cancel(stream_error(pb.Code.FORBIDDEN), reason)
        call.connection.flush()


def _has_allowed_size(call: Call, body: bytes) -> bool:
    """Return whether a request is small enough to be parsed and relayed. If not, reject the call."""
    if len(body) <= GRPC_RELAYED_REQUEST_BYTES:
        return True
    limit = f"may have at most {GRPC_RELAYED_REQUEST_BYTES} bytes"
    if call.method != _SEND:
        _reject(call, pb.Code.BAD_REQUEST, f"a request to a name server {limit}")
    elif not call.connection.is_authenticated:
        _reject(call, pb.Code.UNAUTHORIZED, f"a send without a valid signature {limit}: check the client's keys")
    elif len(body) > GRPC_RELAYED_SEND_BYTES or exceeds_metadata_limit(_SEND, body):
        text = f"the send is too large for a name server, whose limit is {GRPC_RELAYED_SEND_BYTES} bytes: send less"
        _reject(call, pb.Code.MESSAGE_BODY_TOO_LARGE, text)
    else:
        return True
    return False


def _destination(call: RelayedCall, has_namespaces: bool) -> list[str]:
    """Return the topic that a call names, its Raft group, and the message group of a send. Each may be empty.

    A parsed request can take 40 times its size, so a call that waits keeps only these, and only of a valid length.
    """
    topic, broker_name, group = pb.Resource(), "", ""
    if call.method in (RECEIVE, CONFIRM):
        queue = _parse(pb.ReceiveMessageRequest, call.body).message_queue
        topic, broker_name = queue.topic, queue.broker.name
    elif call.method == _SEND:
        for first in _parse(pb.SendMessageRequest, call.body).messages[:1]:
            topic, group = first.topic, first.system_properties.message_group
    elif call.method not in _SESSION:
        topic = _parse(getattr(pb, f"{call.method}Request"), call.body).topic
    name = qualified_name(topic, call.sender.namespace, has_namespaces)
    return [each[:NAME_CHARS] for each in (name, broker_name, group)]


def _user_of(call: Call) -> str:
    """Return whose turns a call takes. Under access control, clients without a valid signature share theirs.

    A connection keeps its first user, so that a cancellation takes the same way as its call.
    """
    connection = call.connection
    if not connection.is_authenticated:
        return " unsigned"
    user: str = connection.attributes.setdefault("user", connection.connection.user)
    return user


def _via(call: Call) -> str:
    return f"/ns{call.connection.lost_responses}"


def _note_loss(call: Call) -> str:
    """Keep the client's next receive from counting as the receipt of a lost response. Return the new `via`."""
    call.connection.lost_responses += call.method == RECEIVE
    return _via(call)


def _parse(message_class: Any, data: bytes) -> Any:
    """Decode a message, or return an empty one if it is malformed. Rejecting a request is left to the broker."""
    try:
        return message_class.FromString(data)
    except DecodeError:
        return message_class()


def _reject(call: Call, code: int, text: str) -> None:
    _respond(call, [status_response(code, text)])


def _respond(call: Call, responses: list[bytes]) -> None:
    """Pass responses to the client. A Telemetry stream stays open after settings, and ends after an error."""
    if call.method != TELEMETRY:
        call.respond(*responses)
        return
    for response in responses:
        command = _parse(pb.TelemetryCommand, response)
        if command.HasField("settings"):
            call.write(response)
        else:
            call.cancel(stream_error(command.status.code), command.status.message)
