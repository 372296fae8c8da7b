"""Reserves the memory of a pop's response before the pop is logged, so that no invisible time runs while it waits.

The size of a compressed message is unknown until then. Its response may wait briefly after the pop, or is given up.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import Enum, auto
from typing import Final

from broker.consume.pop_waits import PopWaits, WaitKey
from broker.loop import NodeLoop
from broker.shares import Shares
from broker.state.machine import BrokerState
from dledger.wake_up import WakeUp
from quorate._limits import LARGE_POP_BYTES, UNSENT_BYTES, USER_POP_BYTES
from quorate.remoting.outbox import Backlog

STALLED_S: Final = 2.0
"""No pop waits for a client or follower that has read nothing for this long. A full pool evicts such a client."""
RETRY_S: Final = 0.01

Respond = Callable[[bool], int]
"""Sends a response and returns its size. If called with False, it gives the messages back instead."""


class _Kind(Enum):
    """The kinds of response. Each waits for different memory."""

    SMALL = auto()
    FORWARDED = auto()
    """A small one for a follower. Unchecked, these could keep its connection too full for any large one."""
    LARGE = auto()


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
        self._waiting: dict[tuple[str, _Kind], dict[WaitKey, None]] = {}
        """The waiting pops by their user, and by the kind of their response."""
        self._compressed: dict[str, dict[Respond, tuple[int, float]]] = {}
        """Each user's responses that wait for decompression, with their stored size and their deadline."""
        self._inflated = Shares()
        """The bytes that were decompressed so recently that `unsent` may not show them."""
        self.inflating = Shares()
        """The largest possible size of the responses that are being decompressed in steps."""
        self._resumed: WaitKey | None = None
        self._has_waiting = WakeUp()

    def admits(self, user: str, key: WaitKey, nbytes: int, through_follower: bool = False) -> bool:
        """Return whether a response may be built. If not, the pops that wait for `key` are retried once it may."""
        small = _Kind.FORWARDED if through_follower else _Kind.SMALL
        kind = user, _Kind.LARGE if nbytes > LARGE_POP_BYTES else small
        if (kind not in self._waiting or key == self._resumed) and self._has_room(*kind, self.reserved):
            return True
        self._waiting.setdefault(kind, {})[key] = None
        self._has_waiting.notify()
        return False

    def inflate(self, user: str, nbytes: int, is_large: Callable[[], bool], until: float, respond: Respond) -> None:
        """Respond once there is room to decompress `nbytes` of messages, or give them back at the time `until`."""
        if (user not in self._compressed and self._may_inflate(user)) or not is_large():
            self._inflated.add(user, respond(True))
        else:
            self._compressed.setdefault(user, {})[respond] = nbytes, until
            self.reserved.add(user, nbytes)
        self._has_waiting.notify()

    def _may_inflate(self, user: str) -> bool:
        is_inflating = self.inflating.by_user.get(user, 0) >= USER_POP_BYTES
        return not is_inflating and self._has_room(user, _Kind.LARGE, self._inflated)

    def _has_room(self, user: str, kind: _Kind, building: Shares) -> bool:
        since = self._state.env.clock.monotonic() - STALLED_S
        own, total = building.by_user.get(user, 0), building.total
        forwarded = 0 if kind is _Kind.SMALL else self._state.raft.unsent_app_bytes(since)
        if forwarded:  # the queues to the followers have room for the responses of two busy users
            forwarded = max(self._state.raft.unsent_app_bytes(since, user), forwarded - USER_POP_BYTES)
        if kind is not _Kind.LARGE:
            return own + forwarded < 2 * USER_POP_BYTES and forwarded < USER_POP_BYTES and total < UNSENT_BYTES
        own += forwarded
        reading = Shares()
        for connection, nbytes in self.unsent.reading_since(since):
            if not connection.turn.startswith(" "):  # no pop waits for a client that has not authenticated
                reading.add(connection.turn, nbytes)
        for reader, nbytes in reading.by_user.items():
            # Other responses do not wait, so one user can fill the pool with them.
            total += min(nbytes, 2 * USER_POP_BYTES)
            own += nbytes if reader in (user, "") else 0  # a node of an earlier release relays for any user
        return own < USER_POP_BYTES and total < UNSENT_BYTES - USER_POP_BYTES

    async def run(self) -> None:
        """Retry the pops that wait for memory. Runs until cancelled."""
        while True:
            if not (self._waiting or self._compressed or self._inflated.total):
                await self._has_waiting.wait()
            await self._state.env.clock.sleep(RETRY_S)
            list(self._loop.steps.one_step(self._retry_responses()))
            list(self._loop.steps.one_step(self._retry_pops()))
            self._loop.flush_responses()
            self._inflated = Shares()

    def _retry_responses(self) -> Iterator[None]:
        now = self._state.env.clock.monotonic()
        for user, responses in list(self._compressed.items()):
            has_room = True
            for respond, (nbytes, until) in list(responses.items()):
                if (has_room := has_room and self._may_inflate(user)) or until <= now:
                    del responses[respond], self._compressed[user]
                    if responses:
                        self._compressed[user] = responses
                    self.reserved.add(user, -nbytes)
                    with self._loop.callback_boundary:
                        self._inflated.add(user, respond(has_room))
                    yield

    def _retry_pops(self) -> Iterator[None]:
        for kind, keys in list(self._waiting.items()):
            while keys and self._has_room(*kind, self.reserved):
                self._resumed = next(iter(keys))
                del keys[self._resumed]
                self._waits.retry(self._resumed)
                self._resumed = None
                del self._waiting[kind]
                if keys:
                    self._waiting[kind] = keys  # the other users come first next time
                yield
