"""The dispatch table of the gRPC front: the handler of each RPC, and the conditions under which it runs.

There are no defaults, so that no condition can be forgotten. An RPC without a row gets the gRPC status UNIMPLEMENTED.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from broker.cluster.forwarding import Retry
from broker.grpc import permissions as needs
from broker.grpc.ack import AckHandlers
from broker.grpc.receive import ReceiveHandler
from broker.grpc.routes import RouteCache, RouteHandlers
from broker.grpc.rpc import Rpc
from broker.grpc.send import SendHandler
from broker.grpc.sessions import SessionHandlers
from broker.grpc.transactions import TransactionHandler
from quorate.grpc import messages as pb
from quorate.grpc.arrivals import CONFIRM

if TYPE_CHECKING:
    from broker.context import BrokerContext


class ServedBy(Enum):
    """Says which nodes may serve a call. Other nodes forward the call to the leader."""

    ANY = auto()
    LEADER = auto()
    CONFIRMED = auto()
    """The leader, once a quorum has confirmed it. A call needs this if it can succeed without being logged."""


ANY: Final = ServedBy.ANY
LEADER: Final = ServedBy.LEADER
CONFIRMED: Final = ServedBy.CONFIRMED


class Method(NamedTuple):
    """The handler of one RPC, and the conditions under which it runs."""

    request: Any
    """The protobuf class of the request."""
    handler: Callable[[Rpc, Any], None]
    """Called as `handler(rpc, request)`. For Telemetry, it is called with each message of the stream."""
    node: ServedBy
    retry: Retry
    """Whether a forwarded call is forwarded again if the leader changes before responding."""
    permission: needs.Permission


class Handlers:
    """Builds the handlers of all RPCs, and lists the callbacks and tasks that they need from the front."""

    def __init__(self, broker: BrokerContext) -> None:
        self.methods: dict[str, Method] = {}
        self.tasks: list[Callable[[], Awaitable[None]]] = []
        """Background tasks, which run as long as the node does."""
        self.on_call: list[Callable[[Rpc], None]] = []
        """Called on the client's node before a call that access control has admitted is served on its own."""
        self.on_stop: list[Callable[[], None]] = []
        """Called when a stopping node tells its clients to go elsewhere."""
        self.routes = RouteCache(broker)
        routes = RouteHandlers(broker, self.routes)
        self.sessions = sessions = SessionHandlers(broker)
        self.on_call.append(sessions.note_call)
        self.methods |= {
            "Telemetry": Method(pb.TelemetryCommand, sessions.telemetry, ANY, Retry.IDEMPOTENT, needs.telemetry),
            "Heartbeat": Method(pb.HeartbeatRequest, sessions.heartbeat, ANY, Retry.IDEMPOTENT, needs.membership),
            "NotifyClientTermination": Method(
                pb.NotifyClientTerminationRequest, sessions.terminate, ANY, Retry.IDEMPOTENT, needs.membership
            ),
            "QueryRoute": Method(pb.QueryRouteRequest, routes.query_route, ANY, Retry.IDEMPOTENT, needs.route),
            "QueryAssignment": Method(
                pb.QueryAssignmentRequest, routes.query_assignment, ANY, Retry.IDEMPOTENT, needs.consume
            ),
        }
        self.sends = sends = SendHandler(broker, self.routes)
        ends = TransactionHandler(broker)
        resend = Retry.DEDUPLICATED if broker.state.dedup.enabled else Retry.NEVER
        self.methods |= {
            "SendMessage": Method(pb.SendMessageRequest, sends.handle, LEADER, resend, needs.send),
            "EndTransaction": Method(pb.EndTransactionRequest, ends.end, LEADER, Retry.IDEMPOTENT, needs.publish),
            "RecallMessage": Method(pb.RecallMessageRequest, ends.recall, LEADER, Retry.IDEMPOTENT, needs.publish),
        }
        receives, acks = ReceiveHandler(broker, self.routes), AckHandlers(broker)
        self.methods |= {
            "ReceiveMessage": Method(
                pb.ReceiveMessageRequest, receives.receive, LEADER, Retry.IDEMPOTENT, needs.receive
            ),
            CONFIRM: Method(pb.ReceiveMessageRequest, receives.confirm, LEADER, Retry.IDEMPOTENT, needs.receive),
            "AckMessage": Method(pb.AckMessageRequest, acks.ack, LEADER, Retry.IDEMPOTENT, needs.consume),
            "ChangeInvisibleDuration": Method(
                pb.ChangeInvisibleDurationRequest,
                acks.change_invisible_duration,
                CONFIRMED,
                Retry.IDEMPOTENT,
                needs.consume,
            ),
            "ForwardMessageToDeadLetterQueue": Method(
                pb.ForwardMessageToDeadLetterQueueRequest,
                acks.forward_to_dead_letter_queue,
                CONFIRMED,
                Retry.IDEMPOTENT,
                needs.consume,
            ),
        }
