"""Builds large admin responses in steps, and lets other tasks run between the steps.

A response can cover thousands of queues or groups. Building it in one go could block the event loop for seconds, and
the Raft group would then elect another leader.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakValueDictionary

import trio

from broker.remoting.responses import Client, start_job
from broker.shares import Shares, user_of
from broker.steps import SLICE_S
from quorate._limits import LONG_RESPONSES
from quorate.remoting.bodies import encode_body
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.paging import AFTER, ListingTooLarge, Page

if TYPE_CHECKING:
    from broker.context import BrokerContext
    from broker.monitoring.ages import MessageAges

STEPS_AT_ONCE: Final = 500
"""Number of queues or groups to process before yielding to other tasks."""
BEGUN_MAX: Final = 8
"""With this many unfinished responses, a user's next one begins only in its turn. A begun one may keep megabytes."""
COLD_READS_S: Final = 0.3
"""How long one request may spend reading the store times of old messages from the disk."""


class Rows:
    """A JSON `body` in which one list or map, with the JSON name `member`, may have any number of rows.

    Each row is encoded when it is added, so it takes no more memory than its bytes. The member itself must stay empty.
    The other members of `body` may change until `encode` is called.
    """

    def __init__(self, body: Any, member: str) -> None:
        self._body = body
        self._member = f'"{member}":'.encode()
        self._encoded = bytearray()

    def __bool__(self) -> bool:
        return bool(self._encoded)

    def append(self, item: Any) -> int:
        """Add an item to the list, and return its size."""
        return self._add(encode_body(item))

    def put(self, key: Any, value: Any) -> int:
        """Add an entry to the map, and return its size."""
        if isinstance(key, str):
            return self._add(b"%b:%b" % (encode_body(key), encode_body(value)))
        return self._add(encode_body({key: value})[1:-1])

    def _add(self, row: bytes) -> int:
        self._encoded += b"," + row if self._encoded else row
        return len(row) + 1

    def encode(self, frame: bytes = b"") -> bytes:
        """Return the body with its rows. `frame` is the result of another `Rows` of this body, for a later member."""
        frame = frame or encode_body(self._body)
        inside = frame.index(self._member) + len(self._member) + 1
        return b"".join((frame[:inside], self._encoded, frame[inside:]))


class Listing(Page):
    """The page that `request` asks for, with its `Rows`. Adding a row raises ListingTooLarge at the frame limit."""

    def __init__(self, request: Command, body: Any, member: str) -> None:
        super().__init__(request.ext.get(AFTER))
        self.rows = Rows(body, member)

    def append(self, item: Any) -> None:
        self.count(self.rows.append(item))

    def put(self, key: Any, value: Any) -> None:
        self.count(self.rows.put(key, value))


class Builders:
    """Lets only a few jobs build their responses at a time, which bounds their memory and their work in each pass."""

    def __init__(self, count: int = LONG_RESPONSES) -> None:
        self._count = count
        self._all = trio.CapacityLimiter(count)
        self._of_user: WeakValueDictionary[str, trio.CapacityLimiter] = WeakValueDictionary()
        """Lets each user have or await only a part of the builders, so that users take turns."""

    @asynccontextmanager
    async def turn_of(self, user: str) -> AsyncIterator[None]:
        own = self._of_user.setdefault(user, trio.CapacityLimiter(max(1, self._count // 4) if user else self._count))
        async with own, self._all:
            yield


class LongResponses:
    """Finishes the responses that take many steps in background jobs."""

    def __init__(self, broker: BrokerContext) -> None:
        self._broker = broker
        self._builders = Builders()
        self._unfinished = Shares()

    def respond_with(self, request: Command, conn: Client, listing: Listing, steps: Iterator[None]) -> bytes | None:
        """Respond with `listing`, to which the generator `steps` adds the rows."""

        def encode() -> bytes:
            return encode_response(request, ResponseCode.SUCCESS, listing.fields, listing.rows.encode())

        return self.respond(request, conn, steps, encode)

    def respond(
        self,
        request: Command,
        conn: Client,
        steps: Iterator[None],
        encode: Callable[[], bytes],
        ages: MessageAges | None = None,
    ) -> bytes | None:
        """Exhaust the generator `steps`, and respond with the frame that `encode` then returns.

        If the generator finishes within a few iterations, return the response. Otherwise return None: a background job
        then sends it. The job also reads those store times of `ages` that are not in the page cache.
        """
        user, monotonic = user_of(conn.principal), self._broker.env.clock.monotonic

        async def finish(_request: Command, _conn: Client) -> bytes:
            try:
                async with self._builders.turn_of(user):
                    while not _take_steps(steps, monotonic):
                        await trio.lowlevel.checkpoint()
                    if ages is not None:
                        await ages.read_cold(COLD_READS_S)
                    return encode()
            except ListingTooLarge as error:
                return encode_response(request, ResponseCode.SYSTEM_ERROR, remark=str(error))
            finally:
                self._unfinished.add(user, -1)

        may_begin = not user or self._unfinished.by_user.get(user, 0) < BEGUN_MAX
        if may_begin and _take_steps(steps, monotonic) and not (ages is not None and ages.has_cold):
            return encode()
        if start_job(self._broker.jobs, finish, request, conn):
            self._unfinished.add(user, 1)
            return None
        return encode_response(request, ResponseCode.SYSTEM_BUSY, remark="[OVERLOAD]too many queries are running")


def _take_steps(steps: Iterator[None], monotonic: Callable[[], float]) -> bool:
    """Advance the generator `steps` by as many iterations as may run without a pause. Return whether it has ended."""
    until = monotonic() + SLICE_S  # steps differ widely in length
    return not any(taken >= STEPS_AT_ONCE or monotonic() >= until for taken, _step in enumerate(steps, 1))
