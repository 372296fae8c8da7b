"""Consumer group membership in broadcast mode, in which every member receives every message."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING

import trio

from quorate._consume.member import MemberOptions
from quorate._consume.process_queue import ProcessQueue
from quorate._consume.queue_puller import QueuePuller
from quorate._consume.rebalancing import PullMember
from quorate._session.routes import TopicRoute
from quorate.remoting.bodies import ConsumerData
from quorate.remoting.message import MessageQueue

if TYPE_CHECKING:
    from quorate._consume.source import MessageSource
    from quorate._session.instance import ClientInstance


class BroadcastMember(PullMember):
    """A member that pulls every queue. It keeps its offsets in memory, and needs no locks."""

    def __init__(
        self, client: ClientInstance, options: MemberOptions, *, offer: Callable[[MessageSource], None]
    ) -> None:
        super().__init__(client, options, strategy=lambda _client_id, queues, _members: list(queues), offer=offer)
        self._offsets: dict[MessageQueue, int] = {}
        """Where to continue in a queue that returns to the route, as it does after an outage of its Raft group."""
        self._has_begun = trio.Event()

    async def wait_ready(self) -> None:
        """Wait until no message that is sent from now on can be missed."""
        await self._has_begun.wait()

    async def _rebalance(self) -> bool:
        is_complete = await super()._rebalance()
        # Any queue whose end is still unknown is later read from the time of joining.
        self._queues_at_joining.clear()
        self._has_begun.set()
        return is_complete

    async def _members(self, route: TopicRoute) -> list[str]:
        return [self._client.client_id]

    async def _start_offset(self, queue: MessageQueue) -> int:
        return self._offsets[queue] if queue in self._offsets else await self._first_offset(queue)

    async def _persist(self, assignment: QueuePuller, timeout: float) -> None:
        state = assignment.state
        state.persisted = self._offsets[state.queue] = state.committed

    def _offset_to_commit(self, state: ProcessQueue) -> None:
        return None

    async def _lock(self, queues: list[MessageQueue]) -> dict[MessageQueue, float]:
        return dict.fromkeys(queues, math.inf)

    async def _unlock(self, queues: list[MessageQueue]) -> None:
        """Do nothing, because the brokers hold no locks for this member."""

    def detect_pause(self) -> None:
        """Do nothing, because no other member can take over a queue."""

    def connection_lost(self, address: str) -> None:
        """Do nothing, because no other member can take over a queue."""

    def heartbeat_data(self) -> ConsumerData:
        data = super().heartbeat_data()
        data.message_model = "BROADCASTING"
        return data
