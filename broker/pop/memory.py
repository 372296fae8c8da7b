"""Reserves the memory of a pop's response before the pop is logged, so that no invisible time runs while it waits."""

from __future__ import annotations

from typing import Final

from broker.consume.pop_waits import PopWaits, WaitKey
from broker.loop import NodeLoop
from broker.shares import Shares, user_of
from broker.state.machine import BrokerState
from dledger.wake_up import WakeUp
from quorate._limits import LARGE_POP_BYTES, UNSENT_BYTES, USER_POP_BYTES
from quorate.remoting.outbox import Backlog

STALLED_S: Final = 2.0
"""No pop waits for a client or follower that has read nothing for this long. A full pool evicts such a client."""
RETRY_S: Final = 0.01


class ResponseMemory:
    """Lets pops wait, oldest first, while too many of their user's responses are being built or read."""

    def __init__(self, state: BrokerState, loop: NodeLoop, waits: PopWaits) -> None:
        self._state = state
        self._loop = loop
        self._waits = waits
        self.unsent = Backlog(UNSENT_BYTES)
        """The pool of the node's server."""
        self.reserved = Shares()
        """The bytes of the selected messages that have yet to be read."""
        self._waiting: dict[tuple[str, bool], dict[WaitKey, None]] = {}
        """The waiting pops by their user, and by whether their response is large."""
        self._resumed: WaitKey | None = None
        self._has_waiting = WakeUp()

    def admits(self, user: str, key: WaitKey, nbytes: int) -> bool:
        """Return whether a response may be built. If not, the pops that wait for `key` are retried once it may."""
        kind = user, nbytes > LARGE_POP_BYTES
        if (kind not in self._waiting or key == self._resumed) and self._has_room(*kind):
            return True
        self._waiting.setdefault(kind, {})[key] = None
        self._has_waiting.notify()
        return False

    def _has_room(self, user: str, is_large: bool) -> bool:
        since = self._state.env.clock.monotonic() - STALLED_S
        own = self.reserved.by_user.get(user, 0) + self._state.raft.unsent_app_bytes(since)
        total = self.reserved.total
        if not is_large:
            return own < 2 * USER_POP_BYTES and total < UNSENT_BYTES
        reading = Shares()
        for connection, nbytes in self.unsent.reading_since(since):
            reading.add(user_of(connection.principal), nbytes)
        for reader, nbytes in reading.by_user.items():
            # Other responses do not wait, so one user can fill the pool with them.
            total += min(nbytes, 2 * USER_POP_BYTES)
            own += nbytes if reader in (user, "") else 0  # a node relays for any user
        return own < USER_POP_BYTES and total < UNSENT_BYTES - USER_POP_BYTES

    async def run(self) -> None:
        """Retry the pops that wait for memory. Runs until cancelled."""
        while True:
            if not self._waiting:
                await self._has_waiting.wait()
            await self._state.env.clock.sleep(RETRY_S)
            for kind, keys in list(self._waiting.items()):
                while keys and self._has_room(*kind):
                    self._resumed = next(iter(keys))
                    del keys[self._resumed]
                    self._waits.retry(self._resumed)
                    self._waiting[kind] = self._waiting.pop(kind)  # the other users come first next time
                if not keys:
                    del self._waiting[kind]
            self._resumed = None
            self._loop.flush_responses()
