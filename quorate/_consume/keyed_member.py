"""Consumer group membership for order by key: a pull member that commits windows in place of offsets."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Final

import msgspec

from quorate._consume.assigned_queue import SLOW_S, AssignedQueue, OpenWindow
from quorate._consume.core import Dispatcher
from quorate._consume.member import MemberOptions
from quorate._consume.queue_puller import QueuePuller
from quorate._consume.rebalancing import PullMember
from quorate._session.instance import ClientInstance
from quorate.errors import RequestRefused
from quorate.rebalance import Strategy
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.fastjson import DECODE_ERRORS
from quorate.remoting.headers import optional
from quorate.remoting.message import MessageQueue
from quorate.remoting.windows import TEXT_CHARS, Window

COMMIT_S: Final = 0.2
"""How often a changed window is committed."""
COMMITS_PER_S: Final = 100
"""A member with many queues commits each less often, to stay within this rate."""
_ACCEPTED: Final = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)


class KeyedMember(PullMember):
    """A member that has its queues to itself, and delivers each key in order. See `broker.consume.windows`."""

    _by_key = True

    def __init__(
        self, client: ClientInstance, options: MemberOptions, dispatcher: Dispatcher, strategy: Strategy, *times: float
    ) -> None:
        """`times` are the arguments of `lock_queues`."""
        super().__init__(client, options, dispatcher, strategy)
        self.expects_order_keys = True
        self._has_warned = False
        self._serial = 0
        self.lock_queues(*times)

    def _take(self, assignment: QueuePuller) -> None:
        super()._take(assignment)
        assert self._nursery is not None
        self._nursery.start_soon(self._commit_regularly, assignment)

    def _offset_to_commit(self, state: AssignedQueue) -> None:
        return None

    async def _commit_regularly(self, assignment: QueuePuller) -> None:
        state, clock = assignment.state, self._clock
        refresh_at, largest = 0.0, None
        while True:
            await clock.sleep(max(COMMIT_S, len(self._assignments) / COMMITS_PER_S))
            if self._assignments.get(state.queue) is not assignment:
                return
            if state.progress.cached and clock.monotonic() >= refresh_at and not self._is_stopped:
                refresh_at, largest = clock.monotonic() + SLOW_S, self._find_busy_key(assignment, largest)
                state.refresh()
            if state.dirty and state.is_confirmed:
                await self._synchronize(assignment, 3.0, is_commit_due=True)

    def _find_busy_key(self, assignment: QueuePuller, before: Hashable) -> Hashable:
        """Return the key that has most of a full buffer, if any. Name it if it also had that `before`."""
        state = assignment.state
        lanes = state.lanes.values() if assignment.is_full or state.busy_key is not None else ()
        large = (each for each in lanes if 2 * (len(each.waiting) + each.in_flight) > state.progress.cached + 1)
        key = next((each.key for each in large), None)
        if key is not None and key == before != state.busy_key:
            text = "one key fills the buffer of its queue, so other keys wait: use more specific keys, or more queues"
            self._client.log.warning(text, group=self.group, queue=str(state.queue), key=str(key)[:TEXT_CHARS])
        state.busy_key = key if key == before else None
        return key

    async def _open(self, state: AssignedQueue, timeout: float) -> OpenWindow | int | None:
        writer = self._client.env.ids.salt(12).hex()
        fields = {"writer": writer, "clientID": self._client.client_id, "startOffset": state.progress.committed}
        fields |= {"isPrefix": True, "resetId": state.reset_id}
        response = await self._call(RequestCode.OPEN_WINDOW, state.queue, fields, b"", timeout)
        if response.code != ResponseCode.SUCCESS:
            self._warn_offsets_only(state.queue, "they are Apache's, older than 0.6.0, or have too many windows")
            return await super()._open(state, timeout)
        state.set_reset_id(optional(response.ext, "resetId", int, None))
        try:
            return OpenWindow(msgspec.json.decode(response.body, type=Window), response.ext.get("writer") or writer)
        except DECODE_ERRORS as error:
            raise RequestRefused(response.code, f"unreadable window: {error}", state.queue.broker_name) from error

    async def _commit(self, state: AssignedQueue, window: Window, timeout: float) -> bool:
        if state.writer is None:
            return await super()._commit(state, window, timeout)
        self._serial += 1
        fields = {"writer": state.writer, "serial": self._serial, "resetId": state.reset_id}
        fields["sentBackAt"] = state.sent_back_at or None
        response = await self._call(
            RequestCode.COMMIT_WINDOW, state.queue, fields, msgspec.json.encode(window), timeout
        )
        outcome = response.ext.get("outcome", "ignored")
        if outcome == "offset only":
            self._warn_offsets_only(state.queue, "their table of windows is full")
        return outcome != "ignored"

    async def _call(
        self, code: RequestCode, queue: MessageQueue, own: Mapping[str, object], body: bytes, timeout: float
    ) -> Command:
        fields = {"consumerGroup": self.group, "topic": queue.topic, "queueId": queue.queue_id, **own}
        client = self._client
        return await client.call_group(
            queue.broker_name, queue.topic, code, fields, body, accept=_ACCEPTED, timeout=timeout
        )

    def _warn_offsets_only(self, queue: MessageQueue, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            text = "the brokers store only offsets: keys stay in order, but a stop may repeat messages and attempts"
            self._client.log.warning(text, group=self.group, broker=queue.broker_name, reason=reason)
