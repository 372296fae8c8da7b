"""Sends check-backs, which ask any member of a producer group for the outcome of a transaction.

If no such producer is connected to the leader, the leader asks the followers to send the check-back. Each follower
reads the half message from its own log, and tells the leader if it reached a producer. A check-back that reached no
producer does not count towards the limit of check-backs.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio
import trio.lowlevel

from broker.consume.clients import Session
from broker.peer_messages import CHECK_BACKS, CHECK_BACKS_SENT
from broker.service import Caller
from broker.shares import RecentRows
from broker.steps import PART_ROWS
from broker.storage.records import Record, find_property
from broker.transactions.backlog import Publishers
from quorate.remoting.message import SYSFLAG_COMPRESSED

if TYPE_CHECKING:
    from broker.access.service import AccessService
    from broker.consume.clients import ClientTable
    from broker.grpc_loader import GrpcLoader
    from broker.loop import NodeLoop
    from broker.state.machine import BrokerState
    from broker.transactions.resolve import TransactionResolver
    from quorate.access.control import Principal

CheckBack = tuple[int, int]
"""One check-back, as (transaction id, number of check-backs for that transaction including this one)."""
_CHECK_BACK: Final = struct.Struct("<QI")
PushCheckBack = Callable[[Caller, str, int, int, Record], bool]
"""A function that sends a check-back in the producer's wire protocol, and returns False if it cannot be sent.

Its arguments are the producer, the broker name, the transaction id, the check-back count and the half message.
"""
RELAYED_MAX: Final = 10_000
"""Maximum number of check-backs that a follower queues to send on the leader's behalf.

Beyond it, the oldest of the largest share are dropped. The leader requests them again in its next periodic check.
"""
REPORTED_AT_ONCE: Final = 256
_SMALL_HALF_BYTES: Final = 4_096


def may_be_large(half: Record) -> bool:
    """Return whether the check-back of a half message could close the connection of a producer that is far behind."""
    return half.size > _SMALL_HALF_BYTES or bool(half.sys_flag & SYSFLAG_COMPRESSED)  # the gRPC front expands it


class CheckBackSender:
    """Sends transaction check-backs to producers, either directly or through the node that they are connected to."""

    def __init__(
        self,
        state: BrokerState,
        loop: NodeLoop,
        resolver: TransactionResolver,
        clients: ClientTable,
        access: AccessService,
        push: PushCheckBack,
        grpc: GrpcLoader,
    ) -> None:
        self._push = push
        self._state = state
        self._resolver = resolver
        self._clients = clients
        self._access = access
        self.publishers = Publishers(access.control)
        self._grpc = grpc
        self._relayed: deque[CheckBack] = deque(maxlen=RELAYED_MAX)
        self._queued: RecentRows[int, int] = RecentRows(RELAYED_MAX)
        """The relayed check-backs whose topic has been looked up. They take the same turns as at the leader."""
        self._reported: dict[int, int] = {}
        """Check-backs that followers have sent and that are not in the log yet, as {transaction id: count}."""
        self._arrived = trio.Event()
        loop.peer_messages.subscribe(self.receive, CHECK_BACKS)
        loop.peer_messages.subscribe(self._receive_report, CHECK_BACKS_SENT)

    def send(self, transaction: int, times: int, half: Record) -> bool:
        """Send a check-back to a producer connected to this node. Return False if no suitable producer is connected.

        `transaction` is the transaction's id, and `half` is its half message. `times` is the number of check-backs for
        the transaction, including this one.
        """
        group = find_property(half.properties, b"PGROUP\x01") or b""
        denied: set[Principal | None] = set()  # any user can join any producer group
        for member in self._clients.producers_in_turn(group.decode()):
            producer, principal = member.conn, member.principal
            if principal in denied or (
                self._access.is_enforcing and not self._access.may_receive_check_back(principal, half)
            ):
                denied.add(principal)
                continue
            if isinstance(producer, Session):
                if self._grpc.front is not None and self._grpc.front.push_check_back(
                    producer.client_id, transaction, half
                ):
                    return True
            elif self._push(producer, self._state.config.broker_name, transaction, times, half):
                return True
        return False

    # ----------------------------------------------------------------------------------------------- peer messages

    def relay(self, checks: list[CheckBack]) -> None:
        """Ask the other nodes to send these check-backs, because no suitable producer is connected to this leader."""
        raft = self._state.raft
        payload = _encode(CHECK_BACKS, checks)
        for peer in raft.members.all:
            if peer != raft.node_id:
                raft.send_app(peer, payload)

    def receive(self, _peer: str, payload: bytes | memoryview) -> None:
        """Queue the check-backs that the leader has asked this node to send to its producers."""
        self._relayed.extend(_decode(payload))
        self._arrived.set()

    def _receive_report(self, _peer: str, payload: bytes | memoryview) -> None:
        if self._state.raft.is_ready_leader:
            table = self._state.transactions
            self._reported.update(check for check in _decode(payload) if table.is_open(check[0]))

    def take_reported(self) -> list[CheckBack]:
        """Return and clear the list of check-backs that followers have sent to producers on the leader's behalf."""
        reported, self._reported = self._reported, {}
        return list(reported.items())

    async def _queue_relayed(self) -> None:
        pacer = self._state.steps.pacer(PART_ROWS)
        for _ in range(len(self._relayed)):
            transaction, times = self._relayed.popleft()
            self._queued.put(self.publishers.of(await self._resolver.topic_of(transaction)), transaction, times)
            await pacer.add()

    async def run(self) -> None:
        """Send the check-backs that the leader has delegated to this node, and tell the leader which ones were sent.

        Runs until cancelled.
        """
        raft = self._state.raft
        while True:
            await self._arrived.wait()
            self._arrived = trio.Event()
            sent: list[CheckBack] = []
            while self._relayed or self._queued:
                await trio.lowlevel.checkpoint()
                await self._queue_relayed()
                # The leader relays many in each pass. One per pass would let a backlog push the others out.
                for _ in self._state.steps.one_step(range(len(self._queued))):
                    transaction, times = self._queued.pop_in_turn()
                    half = await self._resolver.read(transaction)
                    leader = raft.leader_id
                    with self._state.failures.item("check-back", transaction):
                        if half is not None and self.send(transaction, times, half) and leader is not None:
                            sent.append((transaction, times))
                    if sent and leader is not None and (len(sent) >= REPORTED_AT_ONCE or not self._queued):
                        raft.send_app(leader, _encode(CHECK_BACKS_SENT, sent))
                        sent = []


def _encode(kind: int, checks: list[CheckBack]) -> bytes:
    return bytes((kind,)) + b"".join([_CHECK_BACK.pack(*check) for check in checks])


def _decode(payload: bytes | memoryview) -> list[CheckBack]:
    return list(_CHECK_BACK.iter_unpack(payload[1:])) if len(payload) % _CHECK_BACK.size == 1 else []
