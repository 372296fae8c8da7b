"""Defines the rights that each RPC needs, by the topics and consumer groups that its request names.

A receipt handle, recall handle or transaction id grants nothing. The handler must make sure that the message to which
it refers belongs to the topic and group in the request, or check the rights on the stored message.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import groupby, islice
from typing import Any

from broker.access.service import AccessService
from broker.service import Failure
from quorate._limits import GRPC_SEND_MESSAGES
from quorate.access.control import Principal
from quorate.access.model import Action
from quorate.grpc import messages as pb
from quorate.grpc.namespaces import NameOf

Permission = Callable[[AccessService, Principal, Any, NameOf], Failure | None]
"""A function `(access, principal, request, name_of)` that returns why the request must be rejected, or None."""


def route(_access: AccessService, _principal: Principal, _request: pb.QueryRouteRequest, _name_of: NameOf) -> None:
    """Allow every active user. With the setting `open_routes`, the front needs no signature for this permission."""


def send(
    access: AccessService, principal: Principal, request: pb.SendMessageRequest, name_of: NameOf
) -> Failure | None:
    """Require Pub on the messages' topic. Two are enough to check, because the handler rejects a call with several."""
    topics = groupby(name_of(message.topic) for message in request.messages[:GRPC_SEND_MESSAGES])
    return access.check_sends(principal, [topic for topic, _same in islice(topics, 2)])


def publish(
    access: AccessService,
    principal: Principal,
    request: pb.EndTransactionRequest | pb.RecallMessageRequest,
    name_of: NameOf,
) -> Failure | None:
    """Require Pub on the request's topic."""
    return access.check(principal, access.topic_rights(Action.PUB, name_of(request.topic)))


def consume(access: AccessService, principal: Principal, request: Any, name_of: NameOf) -> Failure | None:
    """Require Sub on the request's consumer group and topic."""
    return access.check_consume(principal, name_of(request.group), [name_of(request.topic)])


def receive(
    access: AccessService, principal: Principal, request: pb.ReceiveMessageRequest, name_of: NameOf
) -> Failure | None:
    """Require Sub on the request's consumer group, and on the topic of its queue."""
    return access.check_consume(principal, name_of(request.group), [name_of(request.message_queue.topic)])


def membership(
    access: AccessService,
    principal: Principal,
    request: pb.HeartbeatRequest | pb.NotifyClientTerminationRequest,
    name_of: NameOf,
) -> Failure | None:
    """Require Sub on the request's consumer group, if it names one. Producers name none."""
    return access.check_consume(principal, name_of(request.group)) if request.group.name else None


def telemetry(
    access: AccessService, principal: Principal, command: pb.TelemetryCommand, name_of: NameOf
) -> Failure | None:
    """Require the rights to send or consume what a client's settings announce."""
    settings = command.settings
    if settings.HasField("subscription"):
        topics = (name_of(entry.topic) for entry in settings.subscription.subscriptions)
        return access.check_consume(principal, name_of(settings.subscription.group), topics)
    return access.check_sends(principal, map(name_of, settings.publishing.topics))
