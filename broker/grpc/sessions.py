"""Handles Telemetry, Heartbeat and NotifyClientTermination, and sends check-backs to gRPC producers.

No call depends on a Telemetry stream, because some clients take minutes to reopen the stream after a failover.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from google.protobuf.message import DecodeError
from msgspec.structs import replace

from broker.access.service import real_topic
from broker.consume.groups import group_not_found
from broker.consume.sessions import Event, Report
from broker.consume.subscriptions import for_grpc
from broker.grpc.outgoing import message_of
from broker.grpc.rpc import Rpc
from broker.grpc.transactions import transaction_id
from broker.service import NOT_LEADER, Failure
from broker.shares import Shares, user_of
from broker.storage.records import Record
from broker.transactions.checkback_sender import may_be_large
from quorate._limits import GRPC_CLIENT_TOPICS, GRPC_SESSIONS_BYTES, HEARTBEAT_SUBSCRIPTIONS
from quorate.grpc import messages as pb
from quorate.grpc.clients import traits_of
from quorate.grpc.settings import consumer_settings, producer_settings
from quorate.grpc.status import OK_RESPONSE
from quorate.remoting.bodies import SubscriptionGroupConfig
from quorate.remoting.codes import SQL92, TAG
from quorate.remoting.message_types import LITE_UNSUPPORTED
from quorate.remoting.names import local_name, validate_group, validate_size, validate_subscription, validate_topic

if TYPE_CHECKING:
    from broker.context import BrokerContext

LEADER_WAIT_S: Final = 1.0
"""How long a follower waits for the leader's settings. A starting client gives up after 3 s."""
CLIENT_STREAMS_MAX: Final = 32
"""The most streams of one client of a user. Heartbeats and check-backs search them all."""


class _Settings(NamedTuple):
    """The last settings that a client has sent on one Telemetry stream."""

    report: Report
    nbytes: int
    namespace: str
    """The namespace in which a producer knows the topics of its transactions."""


class SessionHandlers:
    """Registers the gRPC clients that are connected to this node, and holds their Telemetry streams."""

    def __init__(self, broker: BrokerContext) -> None:
        self._broker = broker
        self._sessions = broker.sessions
        self._streams: dict[str, dict[Rpc, _Settings]] = {}
        """Maps a client id to the client's open streams, oldest first."""
        self._nbytes = Shares()
        """The size of the settings in `_streams`, of which one client may have many."""

    def telemetry(self, rpc: Rpc, command: pb.TelemetryCommand) -> None:
        """Respond to a client's settings. Other commands are replies to requests that this server never makes."""
        if command.WhichOneof("command") != "settings":
            return
        settings = command.settings
        count = len(settings.subscription.subscriptions) + len(settings.publishing.topics)
        if (problem := validate_size("the client", count, HEARTBEAT_SUBSCRIPTIONS, "topics")) is not None:
            rpc.interrupt(pb.Code.BAD_REQUEST, problem)
            return
        if _user_of(rpc) and (problem := _validate_cost(settings, count)) is not None:
            rpc.interrupt(pb.Code.BAD_REQUEST, problem)
            return
        report, old = _report_of(rpc, settings), self._streams.get(rpc.client_id, {}).get(rpc)
        names = (*report.topics, *(each[0] for each in report.subscriptions))  # each has the namespace
        nbytes = max(len(rpc.body), sum(map(len, names)))
        growth = nbytes - (0 if old is None else old.nbytes)
        if (problem := _validate(settings, report)) is not None:
            rpc.interrupt(pb.Code.BAD_REQUEST, problem)
        elif not _is_served_here(rpc):
            self._respond(rpc, command, report, rpc.reply)
        elif growth > self._nbytes.room(user_of(rpc.principal), GRPC_SESSIONS_BYTES):
            text = f"the settings of this node's clients are at the limit of {GRPC_SESSIONS_BYTES} bytes"
            rpc.interrupt(pb.Code.TOO_MANY_REQUESTS, text)
        elif (failure := self._register(rpc, report)) is not None:
            rpc.interrupt(pb.Code.TOO_MANY_REQUESTS, failure.message)
        else:
            namespace = next(map(rpc.namespace_of, settings.publishing.topics), "")
            self._streams.setdefault(rpc.client_id, {})[rpc] = _Settings(report, nbytes, namespace)
            self._nbytes.add(user_of(rpc.principal), growth)
            self._warn_of_old_topics(rpc, settings)
            rpc.on_cancel = partial(self._forget, rpc)
            if report.user:
                # The oldest are ended, as a client may have left them behind on dead connections.
                own = [each for each in self._streams[rpc.client_id] if _user_of(each) == report.user]
                for oldest in own[:-CLIENT_STREAMS_MAX]:
                    oldest.interrupt(pb.Code.TOO_MANY_REQUESTS, f"the client has over {CLIENT_STREAMS_MAX} streams")
            self._respond(rpc, command, report, rpc.write)

    def _warn_of_old_topics(self, rpc: Rpc, settings: pb.Settings) -> None:
        """Log if a client probably expects its namespace to be ignored, as it was before Quorate 0.4.0."""
        topics = self._broker.state.topics
        for topic in (*settings.publishing.topics, *(entry.topic for entry in settings.subscription.subscriptions)):
            if topics.get(topic.name) is not None and topics.get(name := rpc.name_of(topic)) is None:
                advice = f"to use {topic.name}, remove the namespace, or set grpc_namespaces = false in [cluster]"
                self._broker.log.warning("a gRPC client's namespace selects a new topic", topic=name, advice=advice)
                return

    def _respond(
        self, rpc: Rpc, command: pb.TelemetryCommand, report: Report, send: Callable[[pb.TelemetryCommand], None]
    ) -> None:
        """Pass the server's settings to `send`. A consumer gets the leader's, unless those do not arrive in time.

        A follower may not have the consumer group yet, and a client decides only once whether it consumes in order.
        """

        def answered(messages: Sequence[bytes]) -> None:
            send(_settings_in(messages) or self._response(pb.Settings.FromString(encoded), report))

        if report.group and not self._broker.state.is_ready_leader:
            encoded = command.settings.SerializeToString()  # which is much smaller than the parsed command
            rpc.ask_leader(command, LEADER_WAIT_S, lambda messages: rpc.in_turn(partial(answered, messages)))
        elif not rpc.is_closed:
            send(self._response(command.settings, report))

    def _response(self, settings: pb.Settings, report: Report) -> pb.TelemetryCommand:
        if not report.group:
            return producer_settings(settings, self._broker.config.max_message_bytes)
        # Some clients wait for settings forever, so a missing group is reported by their next call instead.
        group = self._broker.state.groups.find(report.group) or SubscriptionGroupConfig(group_name=report.group)
        return consumer_settings(settings, group, traits_of(report.language))

    def _forget(self, rpc: Rpc) -> None:
        """Drop a Telemetry stream that has ended."""
        streams = self._streams[rpc.client_id]
        self._nbytes.add(user_of(rpc.principal), -streams.pop(rpc).nbytes)
        if not streams:
            del self._streams[rpc.client_id]
            self._sessions.leave(rpc.client_id, Event.DISCONNECTED)

    def heartbeat(self, rpc: Rpc, request: pb.HeartbeatRequest) -> None:
        """Keep the client registered, whether or not this node has seen its settings."""
        group = rpc.name_of(request.group)
        if group and (problem := validate_group(group)) is not None:
            rpc.reject(pb.Code.ILLEGAL_CONSUMER_GROUP, problem)
        elif group and self._broker.state.groups.find(group) is None:
            rpc.fail(group_not_found(group))
        elif _is_served_here(rpc) and (failure := self._keep_alive(rpc, group)) is not None:
            rpc.fail(failure)
        else:
            rpc.reply(OK_RESPONSE)

    def note_call(self, rpc: Rpc) -> None:
        """Count a receive as a sign of life of a consumer that has not sent a heartbeat yet."""
        if rpc.method == "ReceiveMessage" and not self._sessions.is_alive(rpc.client_id):
            self._keep_alive(rpc, "")

    def _keep_alive(self, rpc: Rpc, group: str) -> Failure | None:
        """Register the client again, with its last known settings if they fit the caller and the consumer `group`."""
        user = _user_of(rpc)
        streams = self._streams.get(rpc.client_id, {}).values()
        known = [self._sessions.report_of(rpc.client_id), *(settings.report for settings in streams)]
        fitting = [each for each in known if each is not None and each.user == user and group in ("", each.group)]
        # A node that has just started reports the client without settings, which a stream here may still have.
        last = next((each for each in fitting if each.topics or each.subscriptions), fitting[0] if fitting else None)
        report = replace(last, peer=rpc.peer) if last else Report(rpc.client_id, rpc.language, rpc.peer, user, group)
        return self._register(rpc, report)

    def _register(self, rpc: Rpc, report: Report) -> Failure | None:
        # The end of a relayed call says nothing about the client's connection.
        return self._sessions.heartbeat(report, rpc.principal, None if rpc.sender.is_proxied else rpc.caller)

    def terminate(self, rpc: Rpc, request: pb.NotifyClientTerminationRequest) -> None:
        """Remove a client that is shutting down from its groups. The leader must learn this about a consumer."""
        if request.group.name and self._sessions.report_of(rpc.client_id) is None:
            self._keep_alive(rpc, "")  # it may hold leases, although this node has missed its heartbeats
        self._sessions.leave(rpc.client_id, Event.TERMINATED)
        if request.group.name and not self._broker.state.is_ready_leader:
            rpc.fail(NOT_LEADER)  # forwards the call
        else:
            rpc.reply(OK_RESPONSE)

    def push_check_back(self, client_id: str, transaction: int, half: Record) -> bool:
        """Ask a producer for a transaction's outcome. Return False if it has no suitable stream to this node."""
        topic = real_topic(half)
        for rpc, (report, _nbytes, namespace) in reversed(self._streams.get(client_id, {}).items()):
            # The front ends a stream as soon as its user may no longer send to one of these topics.
            if rpc.is_closed or topic not in report.topics or (may_be_large(half) and rpc.is_half_full()):
                continue
            position = half.prepared_offset or half.physical_offset
            command = pb.RecoverOrphanedTransactionCommand(
                message=message_of(half, local_name(topic, namespace), namespace),
                transaction_id=transaction_id(self._broker.config.broker_name, transaction, position),
            )
            rpc.write(pb.TelemetryCommand(recover_orphaned_transaction_command=command))
            self._broker.loop.flush_responses()
            return True
        return False


def _is_served_here(rpc: Rpc) -> bool:
    """Return False for the relayed settings and heartbeats of a client that also sends them to the brokers itself."""
    return rpc.caller is not rpc or rpc.sender.is_proxied


def _settings_in(messages: Sequence[bytes]) -> pb.TelemetryCommand | None:
    """Return the leader's response to a client's settings, or None if it is an error."""
    try:
        command = pb.TelemetryCommand.FromString(b"".join(messages))
    except DecodeError:
        return None
    return command if command.HasField("settings") else None


def _user_of(rpc: Rpc) -> str:
    return "" if rpc.principal is None else rpc.principal.user


def _report_of(rpc: Rpc, settings: pb.Settings) -> Report:
    """Describe the client that has sent these settings."""
    subscriptions = tuple(
        (rpc.name_of(entry.topic), for_grpc(kind, entry.expression.expression), kind)
        for entry in settings.subscription.subscriptions
        for kind in [SQL92 if entry.expression.type == pb.FilterType.SQL else TAG]
    )
    topics = tuple(sorted({rpc.name_of(topic) for topic in settings.publishing.topics}))
    group = rpc.name_of(settings.subscription.group)
    return Report(rpc.client_id, rpc.language, rpc.peer, _user_of(rpc), group, subscriptions, topics)


def _validate_cost(settings: pb.Settings, topics: int) -> str | None:
    """Every member registers a client's topics, and compiles its filters, in one step."""
    filters = (entry.expression for entry in settings.subscription.subscriptions[:GRPC_CLIENT_TOPICS])
    count = topics + sum(len(each.expression) for each in filters if each.type == pb.FilterType.SQL) // 8
    return validate_size("the client", count, GRPC_CLIENT_TOPICS, "topics, counting SQL92 filters by their length")


def _validate(settings: pb.Settings, report: Report) -> str | None:
    """Return an error message if a client's settings are invalid, and otherwise None."""
    if settings.client_type in (pb.ClientType.LITE_PUSH_CONSUMER, pb.ClientType.LITE_SIMPLE_CONSUMER):
        return LITE_UNSUPPORTED
    if settings.HasField("subscription"):
        if (problem := validate_group(report.group)) is not None:
            return problem
        problems = ((topic, validate_subscription(report.group, topic)) for topic, _text, _kind in report.subscriptions)
    elif settings.HasField("publishing"):
        problems = ((topic, validate_topic(topic)) for topic in report.topics)
    else:
        return "the settings describe neither a producer nor a consumer"
    return next((f"topic {topic!r}: {problem}" for topic, problem in problems if problem is not None), None)
