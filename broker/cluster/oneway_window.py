"""Flow control for the one-way sends that a follower forwards to the leader.

One-way sends have no responses, so the follower cannot tell how far behind the leader is. To find out, the follower
periodically sends a marker message, called a barrier. The leader echoes the barrier once all earlier sends are
committed, which confirms those sends. While too many sends are unconfirmed, the follower accepts no more.
A barrier may name a user after its head. It then covers only that user's sends, and waits for no others. A release
before 0.7.0 ignores the name, and echoes a barrier for all.
Other one-way requests are kept here too, so that the next leader gets those that a transfer returns. With access
control, they are slowed down like sends. So are small requests and long polls, which the leader must read before it
can read those of other users.
"""

from __future__ import annotations

from typing import Final

from quorate.access.windows import is_full
from quorate.runtime.shares import Shares

SENDS_MAX: Final = 768
"""Maximum number of one user's requests that a follower may have forwarded without the leader's confirmation."""
FULL_USERS_MAX: Final = 8
"""Beyond this many users' worth of requests, each user has only a share."""
BYTES_MAX: Final = 8 * 1024 * 1024
BARRIERS_PER_WINDOW: Final = 3
BARRIER_AGAIN_S: Final = 0.5
"""While the limit of unconfirmed sends is reached, the follower asks the leader for confirmation again at this
interval, in case a message was lost."""


class OnewayWindow[S]:
    """Keeps the one-way sends that this follower has forwarded until the leader confirms or returns them."""

    def __init__(self) -> None:
        self._sends: dict[int, tuple[S, str, int]] = {}
        self._count, self._bytes = Shares(), Shares()
        self._new_sends = 0
        """The number of sends forwarded since the leader was last asked for confirmation."""
        self._new_bytes = 0
        self._barrier_s = 0.0
        self._unasked: set[str] = set()
        """The users with unconfirmed sends that no barrier in their name follows."""

    def __len__(self) -> int:
        return len(self._sends)

    def is_full(self, user: str) -> bool:
        limits = (self._count, SENDS_MAX), (self._bytes, BYTES_MAX)
        has_room = all(
            used.by_user.get(user, 0) < most and used.room(user, FULL_USERS_MAX * most) for used, most in limits
        )
        is_new = bool(user) and user not in self._count.by_user  # no barrier in its name would make room
        return not (has_room or is_new) or is_full(self._bytes, user)

    def add(self, request_id: int, send: S, user: str, nbytes: int) -> None:
        self._sends[request_id] = send, user, nbytes
        self._count.add(user, 1)
        self._bytes.add(user, nbytes)
        self._unasked.add(user)
        self._new_sends += 1
        self._new_bytes += nbytes

    def take_barrier(self, user: str, now_s: float) -> str | None:
        """Return the name for a barrier that the caller must send now, or None. "" stands for all users."""
        is_blocked = self.is_full(user)
        if is_blocked and user in self._unasked:
            self._unasked.remove(user)
            return user
        if (
            self._new_sends < SENDS_MAX // BARRIERS_PER_WINDOW
            and self._new_bytes < BYTES_MAX // BARRIERS_PER_WINDOW
            and not (is_blocked and now_s >= self._barrier_s + BARRIER_AGAIN_S)
        ):
            return None
        self._new_sends = self._new_bytes = 0
        self._barrier_s = now_s
        return ""

    def confirm_before(self, request_id: int, user: str) -> None:
        """Stop tracking the sends that the leader has confirmed with the echo of a barrier."""
        for sent in [at for at, each in self._sends.items() if at < request_id and user in ("", each[1])]:
            self.remove(sent)

    def remove(self, request_id: int) -> S | None:
        """Stop tracking one send, and return it if it was being tracked."""
        if request_id not in self._sends:
            return None
        send, user, nbytes = self._sends.pop(request_id)
        self._count.add(user, -1)
        self._bytes.add(user, -nbytes)
        if user not in self._count.by_user:
            self._unasked.discard(user)
        return send
