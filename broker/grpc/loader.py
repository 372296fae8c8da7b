"""Builds the gRPC front when it is first needed, so that a node without gRPC clients never loads its libraries."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

from broker.cluster.peer_messages import GRPC_KINDS

if TYPE_CHECKING:
    from broker.cluster.registration import Registration
    from broker.context import BrokerContext
    from broker.grpc.front import Front

WAITING_BYTES_MAX: Final = 64 * 1024 * 1024
"""The most memory for requests from other nodes that arrive while the front is loading."""
_OVERHEAD_BYTES: Final = 1_024


def _import_front() -> type[Front]:
    from broker.grpc.front import Front

    return Front


class GrpcLoader:
    """Holds a node's gRPC front, and the counters that exist before the front does."""

    def __init__(self, broker: BrokerContext) -> None:
        self._broker = broker
        self.front: Front | None = None
        self.calls: Counter[str] = Counter()
        """The calls of this node's own clients, by RPC."""
        self._is_wanted = trio.Event()
        self._is_loaded = trio.Event()
        self._waiting: list[Callable[[Front], None]] = []
        self._waiting_bytes = 0
        broker.state.peer_messages.subscribe(self._received_early, *GRPC_KINDS)

    async def load(self) -> Front:
        """Return the front, building it first if necessary. Cancel-safe."""
        self._is_wanted.set()
        await self._is_loaded.wait()
        assert self.front is not None
        return self.front

    def when_loaded(self, action: Callable[[Front], None], nbytes: int = 0) -> bool:
        """Call `action` with the front, now or once it has been built. Actions run in the order of these calls.

        `nbytes` is the memory that `action` holds. Returns False, and drops `action`, if too much is already waiting.
        """
        if self.front is not None:
            action(self.front)
            return True
        if self._waiting_bytes + nbytes > WAITING_BYTES_MAX:
            return False
        self._waiting_bytes += nbytes + _OVERHEAD_BYTES
        self._waiting.append(action)
        self._is_wanted.set()
        return True

    def _received_early(self, peer_id: str, payload: bytes) -> None:
        """Keep another node's message until the front has subscribed its own handler for that kind of message."""
        if self.front is None:
            messages = self._broker.state.peer_messages
            self.when_loaded(lambda _front: messages.received(peer_id, payload), len(payload))

    async def run(self, registration: Registration) -> None:
        """Wait until the front is needed, and then build and run it until cancelled."""
        await self._is_wanted.wait()
        front_class = await self._broker.env.run_in_thread(_import_front)
        async with trio.open_nursery() as nursery:
            front = front_class(self._broker, registration, nursery)
            self.front = front
            self._is_loaded.set()
            waiting, self._waiting = self._waiting, []
            for action in waiting:
                action(front)
            self._broker.state.flush_responses()
            await trio.sleep_forever()
