"""Flow control for the one-way sends that a follower forwards to the leader.

One-way sends have no responses, so the follower cannot tell how far behind the leader is. To find out, the follower
periodically sends a marker message, called a barrier. The leader echoes the barrier once all earlier sends are
committed, which confirms those sends. While too many sends are unconfirmed, the follower accepts no more.
Other one-way requests are kept here too, so that the next leader gets those that a transfer returns.
"""

from __future__ import annotations

from typing import Final, Generic, TypeVar

SENDS_MAX: Final = 768
"""Maximum number of one-way sends that a follower may have forwarded without the leader's confirmation.

The limit is low enough that the leader's receive queue can hold this many sends from each of four followers.
"""
BYTES_MAX: Final = 8 * 1024 * 1024
BARRIERS_PER_WINDOW: Final = 3
BARRIER_AGAIN_S: Final = 0.5
"""While the limit of unconfirmed sends is reached, the follower asks the leader for confirmation again at this
interval, in case a message was lost."""

_Send = TypeVar("_Send")


class OnewayWindow(Generic[_Send]):
    """Keeps the one-way sends that this follower has forwarded until the leader confirms or returns them."""

    def __init__(self) -> None:
        self._sends: dict[int, tuple[_Send, int]] = {}
        self._bytes = 0
        self._new_sends = 0
        """The number of sends forwarded since the leader was last asked for confirmation."""
        self._new_bytes = 0
        self._barrier_s = 0.0

    def __len__(self) -> int:
        return len(self._sends)

    @property
    def is_full(self) -> bool:
        return len(self._sends) >= SENDS_MAX or self._bytes >= BYTES_MAX

    def add(self, request_id: int, send: _Send, nbytes: int) -> None:
        self._sends[request_id] = send, nbytes
        self._bytes += nbytes
        self._new_sends += 1
        self._new_bytes += nbytes

    def take_barrier(self, now_s: float) -> bool:
        """Return whether it is time to ask the leader to confirm the sends forwarded so far.

        After a result of True, the caller must send that request (a barrier message).
        """
        if (
            self._new_sends < SENDS_MAX // BARRIERS_PER_WINDOW
            and self._new_bytes < BYTES_MAX // BARRIERS_PER_WINDOW
            and not (self.is_full and now_s >= self._barrier_s + BARRIER_AGAIN_S)
        ):
            return False
        self._new_sends = self._new_bytes = 0
        self._barrier_s = now_s
        return True

    def confirm_before(self, request_id: int) -> None:
        """Stop tracking all sends with an id below `request_id`, because the leader has confirmed them."""
        self._sends = {sent: each for sent, each in self._sends.items() if sent >= request_id}
        self._bytes = sum(nbytes for _send, nbytes in self._sends.values())

    def remove(self, request_id: int) -> _Send | None:
        """Stop tracking one send, and return it if it was being tracked."""
        send, nbytes = self._sends.pop(request_id, (None, 0))
        self._bytes -= nbytes
        return send
