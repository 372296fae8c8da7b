"""Consumer group membership for order by key: a pull member that commits windows in place of offsets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, cast

import msgspec
import trio

from quorate._consume.keyed_queue import SLOW_S, KeyedQueue
from quorate._consume.process_queue import ProcessQueue
from quorate._consume.queue_puller import QueuePuller
from quorate._consume.rebalancing import PullMember
from quorate.errors import RequestRefused, Unavailable
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.fastjson import DECODE_ERRORS
from quorate.remoting.message import MessageQueue
from quorate.remoting.windows import Window

COMMIT_S: Final = 0.2
"""How often a changed window is committed."""
COMMITS_PER_S: Final = 100
"""A member with many queues commits each less often, to stay within this rate."""
_ACCEPTED: Final = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)


class KeyedMember(PullMember):
    """A member that has its queues to itself, and delivers each key in order. See `broker.consume.windows`."""

    _has_warned = False

    async def _new_state(self, queue: MessageQueue) -> ProcessQueue:
        state = KeyedQueue(queue, await self._start_offset(queue), self._clock.monotonic)
        if (window := await self._open(state, 5.0)) is not None:
            state.restore(window)
        return state

    def _take(self, state: ProcessQueue) -> QueuePuller:
        assignment = super()._take(state)
        cast(KeyedQueue, state).on_finished = assignment.resume
        assert self._nursery is not None
        self._nursery.start_soon(self._commit_regularly, assignment)
        return assignment

    def _offer_queue(self, assignment: QueuePuller) -> None:
        for source in cast(KeyedQueue, assignment.state).keys.values():
            if not source.queued and not source.in_flight:
                self._offer(source)

    def _is_worked_on(self, queue: MessageQueue) -> bool:
        """Also keep a queue until its window is committed, so that the next member repeats nothing."""
        state = self._assignments[queue].state
        state.is_withheld = True
        return bool(state.in_flight) or (state.dirty and not state.is_doubtful)

    # ---------------------------------------------------------------------------------------------------------- windows

    def _offset_to_commit(self, state: ProcessQueue) -> None:
        return None

    async def _commit_regularly(self, assignment: QueuePuller) -> None:
        state, clock = cast(KeyedQueue, assignment.state), self._clock
        refresh_at = 0.0
        while not state.dropped:
            await clock.sleep(max(COMMIT_S, len(self._assignments) / COMMITS_PER_S))
            if state.cached and clock.monotonic() >= refresh_at:  # to name slow keys, and to learn of a reset
                state.is_changed, refresh_at = True, clock.monotonic() + SLOW_S
            if state.dirty and not state.is_doubtful and not state.dropped:
                await self._persist(assignment, 3.0)
                if state.is_withheld and not state.in_flight:
                    self.rebalance_soon()

    async def _persist(self, assignment: QueuePuller, timeout: float) -> bool:
        state = cast(KeyedQueue, assignment.state)
        if state.writer is None:
            state.window()
            return await super()._persist(assignment, timeout)
        await trio.lowlevel.checkpoint()
        try:
            if not state.dirty or await self._commit(state, timeout):
                return True
        except (RequestRefused, Unavailable) as error:
            self._log_commit_failure(state.queue, error)
            if isinstance(error, Unavailable):
                return False
        self._withhold(state)
        return False

    async def _check_stored_offset(self, assignment: QueuePuller, timeout: float) -> None:
        """Continue from the stored window, unless it is still this member's. Raises RequestRefused or Unavailable."""
        state, pauses = cast(KeyedQueue, assignment.state), self._pauses
        if state.writer is None:
            state.window()
            await super()._check_stored_offset(assignment, timeout)
            return
        if not await self._commit(state, timeout):
            state.is_withheld = True
            state.restore(await self._open(state, timeout) or Window(state.committed))
            assignment.restart()
            self._client.log.info("continuing from the stored window", queue=str(state.queue), offset=state.committed)
        state.is_doubtful = self._pauses != pauses

    async def _open(self, state: KeyedQueue, timeout: float) -> Window | None:
        """Open a queue's window. Return None if the brokers keep none. Raises RequestRefused or Unavailable."""
        writer = self._client.env.ids.salt(12).hex()
        fields = {"writer": writer, "clientID": self._client.client_id, "startOffset": state.committed}
        response = await self._call(RequestCode.OPEN_WINDOW, state.queue, fields, b"", timeout)
        if response.code != ResponseCode.SUCCESS:
            self._warn_offsets_only(state.queue, "they are Apache's, or older than Quorate 0.6.0")
            state.writer = None
            return None
        try:
            window = msgspec.json.decode(response.body, type=Window)
        except DECODE_ERRORS as error:
            raise RequestRefused(response.code, f"unreadable window: {error}", state.queue.broker_name) from error
        state.writer = writer
        return window

    async def _commit(self, state: KeyedQueue, timeout: float) -> bool:
        """Commit a queue's window. Return False if it must be opened again. Raises RequestRefused or Unavailable."""
        window, writer = state.window(), state.writer
        serial = state.serial = state.serial + 1
        state.persisted = None  # the queue stays dirty until its latest commit has succeeded
        fields, body = {"writer": writer, "serial": serial}, msgspec.json.encode(window)
        response = await self._call(RequestCode.COMMIT_WINDOW, state.queue, fields, body, timeout)
        outcome = response.ext.get("outcome", "ignored")
        if outcome == "ignored":
            return writer != state.writer
        if outcome == "offset only":
            self._warn_offsets_only(state.queue, "their table of windows is full")
        if serial == state.serial:
            state.persisted = state.committed
        self._is_refused = False
        return True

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
