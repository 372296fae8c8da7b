"""Dispatches the broker's own messages between the nodes of a Raft group. The first byte of a message is its kind."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from dledger.group import RaftGroup
    from quorate.runtime.boundaries import Boundaries
    from quorate.runtime.env import Ids

REQUEST: Final = 1
RESPONSE: Final = 2
BOUNCED: Final = 3
BARRIER: Final = 5
BARRIER_PASSED: Final = 6
FORWARDING: Final = (REQUEST, RESPONSE, BOUNCED, BARRIER, BARRIER_PASSED)
"""The message kinds for forwarding client requests to the leader (`broker.cluster.forwarding`)."""
TIME: Final = 4
"""Message kind that synchronizes the clock that a Raft group uses for timers (`broker.cluster.group_clock`)."""
CHECK_BACKS: Final = 16
"""Message kind: the leader asks a follower to query its connected producers about open transactions
(`broker.transactions.checkback_sender`)."""
CHECK_BACKS_SENT: Final = 19
"""Message kind: a follower tells the leader which transaction check-backs it has sent to producers."""
PUSH_REPLY: Final = 17
PUSH_OUTCOME: Final = 18
"""Message kinds for request-reply messaging. PUSH_REPLY asks another node to deliver a consumer's reply to the
requester. PUSH_OUTCOME reports whether the reply was delivered."""
CLIENT_REPORT: Final = 32
"""Message kind: a node tells the other nodes about one of its gRPC clients (`broker.consume.sessions`)."""
OWNERS_ATTACHED: Final = 33
OWNERS_DETACHED: Final = 34
"""Message kinds: a node tells the other nodes about its POP consumers (`broker.pop.owners`)."""
GRPC_CALLS: Final = 48
GRPC_RESULTS: Final = 49
"""Message kinds for forwarding gRPC calls to the leader (`broker.grpc.forward`)."""
GRPC_KINDS: Final = range(48, 64)
"""The message kinds that are reserved for the gRPC front. A node that receives one loads that front."""
HEALTH_QUERY: Final = 64
HEALTH_REPORT: Final = 65
"""Message kinds with which a node asks its peers whether they are ready or stopping (`broker.cluster.health`)."""
DELIVERED: Final = 80
"""Message kind: how many messages a node has delivered to consumer groups with a rate (`broker.consume.rates`)."""


def first_request_id(ids: Ids) -> int:
    """Return a random number from which a node starts numbering its requests to other nodes.

    The start is random so that a late response to a request from before a restart cannot match a new request.
    """
    return int.from_bytes(ids.salt(7))


def broadcast(raft: RaftGroup, payload: bytes) -> None:
    """Send a message to all other members. It may be lost."""
    for peer in raft.members.all if raft.is_serving else ():
        if peer != raft.node_id:
            raft.send_app(peer, payload)


Handler = Callable[[str, bytes], None]
"""A handler gets the id of the sending node and the payload."""


class PeerMessages:
    """Maps message kinds to their handlers. Messages of unknown kinds come from a newer version, and are ignored."""

    def __init__(self, failures: Boundaries) -> None:
        self._boundary = failures.request("peer message")
        self._handlers: dict[int, Handler] = {}

    def subscribe(self, handler: Handler, *kinds: int) -> None:
        self._handlers |= dict.fromkeys(kinds, handler)

    def received(self, peer_id: str, payload: bytes) -> None:
        handler = self._handlers.get(payload[0]) if payload else None
        if handler is not None:
            with self._boundary:
                handler(peer_id, payload)
