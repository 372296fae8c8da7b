"""Drives the delivery core in the trio thread: waits for messages, runs its timers, and sends failed messages back."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

import trio

from quorate._consume.core import Dispatcher, Lane, Ticket, has_returned
from quorate._consume.keyed_member import KeyedMember
from quorate._consume.message import DEAD_LETTER, Settled
from quorate._consume.pop_member import PopMember
from quorate._consume.rebalancing import MEMBER_S, PullMember
from quorate._session.arguments import INVISIBLE_S, concurrency_of, level_of

if TYPE_CHECKING:
    from quorate._consume.redelivery import Redelivery
    from quorate._session.instance import ClientInstance

REDELIVER_S = 5.0
GIVE_BACK_S = 1.5
LOOK_S = 0.001
"""Minimum timeout of `receive`, so that even `timeout=0` has time to return a buffered message or start a fetch."""
INTERRUPTED = 1
"""RocketMQ's shortest delay level. Used to redeliver a message whose handling was interrupted by shutdown."""
INTERRUPTED_S = 1.0
LOOP_CHECK_S = 0.1
STUCK_S = 30.0
"""A warning names a message that user code has had for this long, if other messages have to wait for it."""


class Subscription:
    """One client's part in a consumer group. `Inbox` is its public face."""

    def __init__(
        self,
        client: ClientInstance,
        new_member: Callable[[Dispatcher, trio.lowlevel.ParkingLot], PullMember | PopMember],
        redelivery: Redelivery,
        backoff: Sequence[float],
        *,
        is_ordered: bool,
        broadcast: bool,
    ) -> None:
        self.client = client
        self._clock = client.clock
        self._now = client.clock.monotonic
        self._redelivery = redelivery
        self._backoff = backoff
        self.is_ordered = is_ordered
        self.broadcast = broadcast
        self._receivers = trio.lowlevel.ParkingLot()
        self.dispatcher = Dispatcher(self._wake_receiver, self._wake_later, is_ordered=is_ordered)
        self.member = new_member(self.dispatcher, self._receivers)
        self.group = self.member.group
        self._may_wake = False
        """False if no task waits for a message, or one is about to wake. This is cheaper than asking `_receivers`."""
        self._slice_ms = 0
        """The wall-clock time in ms at which message delivery last yielded to other tasks. See `_begin_slice`."""
        self._nursery: trio.Nursery | None = None
        self.is_stopped = self.is_leaving = False
        self.abandoned: list[Ticket] = []
        """The messages whose loop or handler has failed or was cancelled. Any thread may append to this."""
        self._doubted: deque[object] = deque(maxlen=16)
        """The latest messages whose loops may have failed. That costs an attempt only the second time."""
        self.runs: set[object] = set()
        self.is_unattended = False
        """Whether the last of the `runs` of a handler has ended, and nothing has asked for a message since."""
        self._workers: dict[trio.CancelScope, trio.Event] = {}
        self.loops: dict[object, Any] = {}
        """Each running `iteration.Loop` of an ordered subscription. Any thread may add to this."""
        self._exiting = trio.lowlevel.ParkingLot()
        self.exit_at = math.inf
        self._serving, self._ended = trio.CancelScope(), trio.Event()
        self._errors: list[Exception] = []
        self._has_failed = trio.Event()
        self.kept: dict[Ticket, tuple[object, Callable[[Any], bool]]] = {}
        """The messages to redeliver that a task may be using after an ordered loop, with it and a test of its end."""
        self.failed = 0

    # --------------------------------------------------------------------------------------------------------- delivery

    async def next(self, timeout: float | None, admit: Callable[[Ticket], bool] | None) -> Ticket | None:
        """Wait for the next ticket for which `admit(ticket)` is true. Return None on timeout or after `stop`."""
        if timeout is not None:
            with self._clock.move_on_after(max(timeout, LOOK_S)):
                return await self.next(None, admit)
            self._begin_slice()
            if (ticket := self._take(admit)) is None:  # other tasks may have used up the whole timeout
                self.member.on_receive_timeout()
            return ticket
        if self._clock.wall_ms() == self._slice_ms:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await trio.lowlevel.checkpoint()
            self._begin_slice()
        if self.abandoned:
            self.settle_abandoned()
        while (ticket := self._take(admit)) is None and not self.is_stopped:
            self.member.on_receive_waiting()
            self._may_wake = True
            await self._receivers.park()
            self._may_wake = True
            self._begin_slice()
        return ticket

    def _take(self, admit: Callable[[Ticket], bool] | None) -> Ticket | None:
        while (ticket := self.dispatcher.reserve(self._now())) is not None:
            if admit is None or admit(ticket):
                break
        if self._may_wake and ticket is not None and self.dispatcher.ready:
            self._wake_receiver()
        return ticket

    def more(self, limit: int) -> list[Ticket]:
        return self.dispatcher.reserve_many(self._now(), limit)

    async def extend(self, batch: list[Ticket], max_messages: int) -> bool:
        """Append the messages that wait behind those of `batch` in their ordered lanes, which only it can get.

        Returns False if no message can arrive before the batch is finished.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        for last in {ticket.lane: ticket for ticket in batch}.values():
            while len(batch) < max_messages and (ticket := last.source.reserve_behind(last)) is not None:
                batch.append(ticket)
        if isinstance(self.member, PopMember):  # an ordered pop blocks its queue
            self.member.demand.per_receiver = max_messages
            return False
        return True

    def _begin_slice(self) -> None:
        """Start a time slice of up to 1 ms, in which messages are delivered without letting other tasks run."""
        self.member.detect_pause()
        self._slice_ms = self._clock.wall_ms()

    def _wake_receiver(self) -> None:
        """Wake one task that waits for a message. That task wakes the next one if more messages are ready."""
        if self._may_wake:
            self._may_wake = False
            self._receivers.unpark()

    def _wake_later(self, lane: Lane, until: float) -> None:
        async def wake() -> None:
            await self._clock.sleep_until(until)
            self.dispatcher.wake(lane, until)

        if self._nursery is not None and not self.is_leaving:
            self._nursery.start_soon(wake)

    def keep_keys_apart(self, is_function: bool) -> None:
        """Keep other members from handling a key at the same time as this one, for `run_handler(order_by=...)`."""
        if isinstance(self.member, KeyedMember) and is_function:
            text = 'subscribe(order_by="key") keeps no order between order keys: use orderly=True for that'
            self.client.log.warning(text, group=self.group)
        if self.is_ordered or self.broadcast:
            return
        if isinstance(self.member, PopMember):
            text = 'with pop=True, order_by keeps no order between members: use subscribe(order_by="key") instead'
            self.client.log.warning(text, group=self.group)
        else:
            self.member.lock_queues(INVISIBLE_S, MEMBER_S)
            self._redelivery.has_locks = True

    def _running(self) -> list[Ticket]:
        """Return the messages that user code has, oldest first."""
        return [each for each in self.dispatcher.tickets if each.started_at is not None and each.returned is None]

    async def _watch_running(self) -> None:
        """Name the oldest message of each queue or key that has been holding it up for `STUCK_S`, once."""
        named: set[Ticket] = set()
        while True:
            await self._clock.sleep(STUCK_S / 6)
            self._sweep_loops()
            may_be_in_use = any(each.how_left == "unknown" for each in self.abandoned)
            if not self.is_stopped and (not may_be_in_use or (self.is_ordered and self._receivers)):
                self.settle_abandoned()
            now, oldest = self._now(), {ticket.lane: ticket for ticket in reversed(self._running())}
            named.intersection_update(oldest.values())
            for ticket in oldest.values():
                queue, seconds = ticket.source.queue, now - (ticket.started_at or 0.0)
                is_full = isinstance(self.member, PullMember) and self.member.is_full(queue)
                if (
                    seconds >= STUCK_S
                    and ticket not in named
                    and (self.is_ordered or is_full or ticket.key is not None)
                ):
                    named.add(ticket)
                    self.client.log.warning(
                        "a message is taking long, and later ones wait for it: consider a timeout for the handler",
                        group=self.group,
                        message_id=ticket.raw.message_id,
                        queue=str(queue),
                        offset=ticket.raw.queue_offset,
                        seconds=round(seconds),
                    )

    # -------------------------------------------------------------------------------------------------------- finishing

    def acknowledge(self, ticket: Ticket) -> None:
        if ticket.close():
            ticket.source.last_consumed_at = self._slice_ms
            ticket.source.finish(ticket)

    def give_back(self, tickets: Sequence[Ticket]) -> None:
        self.member.detect_pause()  # which may be why they were refused
        for ticket in filter(Ticket.close, reversed(tickets)):
            ticket.source.give_back(ticket)

    def void(self) -> None:
        for source in dict.fromkeys(ticket.source for ticket in self.dispatcher.tickets):
            source.void()

    def settle_abandoned(self) -> None:
        """Send back each abandoned message that has failed or is marked for a retry, and requeue the others."""
        while self.abandoned:
            ticket = self.abandoned.pop()
            is_repeat = ticket.how_left == "unknown" and any(each is ticket.raw for each in self._doubted)
            self._doubted.extend([ticket.raw] * (ticket.how_left == "unknown"))
            if ticket.how_left == "failed" or is_repeat or ticket.level is not None:
                self.return_soon(ticket)
            else:
                self.give_back([ticket])

    def return_failed(self) -> None:
        for ticket in self._running():
            if ticket.how_left == "failed":
                self.return_soon(ticket)

    def return_soon(self, ticket: Ticket, delay_s: float | None = None) -> None:
        """Send a message back in the background. Once the member has left, it is redelivered anyway."""
        if self._nursery is not None and ticket.close():
            ticket.returned = Settled()
            self._nursery.start_soon(self._return, ticket, ticket.returned, delay_s)

    async def wait_returned(self, ticket: Ticket) -> None:
        if ticket.returned is not None:
            await ticket.returned

    async def _return(self, ticket: Ticket, returned: Settled, delay_s: float | None) -> None:
        """Send a message back to the broker for redelivery. If that fails until it is due, redeliver it locally.

        A consumer that keeps an order instead pauses the message's queue or key, and then redelivers the message
        itself.
        """
        self.failed += 1
        raw, source, level = ticket.raw, ticket.source, ticket.level or 0
        if delay_s is None and self._backoff and (self.is_ordered or not level):
            delay_s = self._backoff[min(raw.reconsume_times, len(self._backoff) - 1)]
            level = level or level_of(delay_s)
        due_at = self._now() + (delay_s or 0.0)
        try:
            is_done = await self._send_back(ticket, level, delay_s)
        finally:
            returned.set()
        resume_at = self._now() + ((delay_s or 0.0) if self.is_ordered else REDELIVER_S)
        while not is_done and not self.is_leaving and resume_at < due_at:
            await self._clock.sleep(min(REDELIVER_S, max(0.0, due_at - self._now())))
            if (delay_s := due_at - self._now()) <= 0:
                break
            is_done = await self._redelivery.send_back(raw, source, level_of(delay_s), delay_s)
        if is_done:
            source.finish(ticket)
            self.member.expect_retry()
        else:
            source.retry(ticket, resume_at)

    async def _send_back(self, ticket: Ticket, level: int, delay_s: float | None) -> bool:
        """Return whether this member is rid of a failed message. A broadcast has no retry topic or dead letters."""
        raw, redelivery = ticket.raw, self._redelivery
        if self.is_ordered and not self.broadcast and level != DEAD_LETTER:
            await redelivery.refresh_limit(ticket.source.queue)
        is_spared = self.is_ordered and ticket.failed_in_batch and level != DEAD_LETTER
        stays = is_spared or redelivery.stays(raw, level)
        if self.broadcast and not stays:
            self.client.log.warning(
                "failed message of a broadcast skipped", group=self.group, message_id=raw.message_id
            )
            return True
        if self.client.hooks is not None:
            is_dead_letter = not stays and redelivery.becomes_dead_letter(raw, level)
            self.client.hooks.sent_back(self.group, raw, is_dead_letter=is_dead_letter)
        return not stays and await redelivery.send_back(raw, ticket.source, level, delay_s, ticket.error)

    # ---------------------------------------------------------------------------------------------- joining and leaving

    async def run(self, task_status: Any) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._watch_running)
            task_status.started()
            try:
                await self.member.run()
            finally:
                self._nursery = None

    async def run_until_left(self, on_end: Callable[[], object], task_status: Any) -> None:
        """Like `run`, but end once the member has left, and leave an error to `wait_failed` or `wait_ended`."""
        self.member.on_error = self._fail
        try:
            with self._serving:
                await self.run(task_status)
        except Exception as error:
            self._fail(error)
        finally:
            on_end()
            self._ended.set()

    def _fail(self, error: Exception) -> None:
        self._errors.append(error)
        self._has_failed.set()

    async def wait_failed(self) -> None:
        await self._has_failed.wait()
        if self._errors:
            raise self._errors.pop()

    async def wait_ended(self) -> None:
        await self._ended.wait()
        if self._errors:
            raise self._errors.pop()

    async def work(self, worker: Callable[[], Awaitable[object]], concurrency: int) -> None:
        """Run concurrent calls of `worker`. The member does not leave its group until they have ended."""
        count, scope = concurrency_of(concurrency), trio.CancelScope()
        self._workers[scope] = trio.Event()
        try:
            with scope:
                async with trio.open_nursery() as nursery:
                    for _ in range(count):
                        nursery.start_soon(worker)
        finally:
            self._workers.pop(scope).set()

    async def end_workers(self, *, cancels: bool) -> None:
        for scope in self._workers if cancels else ():
            scope.cancel()
        with trio.CancelScope(shield=cancels):
            for ended in list(self._workers.values()):
                await ended.wait()

    def loop_ended(self, token: object) -> None:
        self.loops.pop(token, None)
        self._exiting.unpark_all()

    def abandon_kept(self, asking: object = None) -> None:
        """Abandon the `kept` messages of the task `asking`, and of tasks that have ended. Any thread may call this."""
        for ticket, (task, has_ended) in self.kept.copy().items():
            if (task is asking or has_ended(task)) and self.kept.pop(ticket, False) and not ticket.is_decided:
                self.abandoned.append(ticket)

    def _sweep_loops(self) -> bool:
        """Clean up after tasks that have ended. Return whether any still has an ordered loop, or its last message."""
        self.abandon_kept()
        for loop in self.loops.copy().values():
            if loop.adapter.has_ended(loop.task):
                loop.leave()
        # The loops come first, because another thread records its last message before it ends its loop.
        is_in_use = bool(self.loops) or any(not each.is_decided for each in self.kept.copy())
        for ticket in self._running():
            if ticket.how_left == "done" and ticket.has_left and (frames := ticket.left_in):
                if not ticket.has_left(frames[-1]):
                    is_in_use |= self.is_ordered
                elif not has_returned(frames[-1]):
                    ticket.how_left = "unknown"
                    self.abandoned.append(ticket)
        return is_in_use

    async def _wait_for_loops(self) -> None:
        while self._sweep_loops():
            self.stop()
            with self._clock.move_on_after(LOOP_CHECK_S):
                await self._exiting.park()

    async def outlast_loops(self) -> None:
        """Wait until the client can disconnect without giving away the queue of a running loop."""
        if not self.broadcast:
            await self._wait_for_loops()
            if self.exit_at < math.inf:
                await self._ended.wait()

    async def end_loops(self) -> None:
        """Wait for the loops of other tasks. One of them may be waiting for the block's exit, hence the limit."""
        self.exit_at = min(self.exit_at, self._now() + STUCK_S)
        with self._clock.move_on_at(self.exit_at):
            await self._wait_for_loops()

    async def exit(self, failure: BaseException | None) -> None:
        """Leave the group after the last call and the last loop, in the background if a loop takes too long."""

        async def leave() -> None:
            try:
                if self._nursery is not None:
                    await self._wait_for_loops()
                await self.leave(failure)
            finally:
                self._serving.cancel()

        with trio.CancelScope(shield=True):
            try:
                await self._cancel_calls()
                await self.end_loops()
            finally:  # also after Ctrl-C
                if self._sweep_loops() and self._nursery is not None:
                    text = "a loop is still running, and keeps its queues and the connections until it ends"
                    self.client.log.warning(text, group=self.group)
                    self._nursery.start_soon(leave)
                else:
                    await leave()
                    await self.wait_ended()

    async def _cancel_calls(self) -> None:
        self.stop()
        self.dispatcher.stop(-math.inf)
        await self.end_workers(cancels=True)

    def stop(self) -> None:
        if not self.is_stopped:
            self.is_stopped = True
            self.dispatcher.stop(self._now())
            self.member.stop_pulling()
            self._receivers.unpark_all()

    async def finish_loops(self) -> None:
        """See `Inbox.finish_open_messages`."""
        await trio.lowlevel.checkpoint()
        for ticket in self._running():
            if ticket.level is not None or ticket.how_left == "failed":
                self.return_soon(ticket)
                await self.wait_returned(ticket)
            elif ticket.is_handled:
                self.acknowledge(ticket)

    async def leave(self, failure: BaseException | None) -> None:
        """See `Inbox.leave`."""
        await self._cancel_calls()
        self.is_leaving = True
        shutdown = self.client.shutdown
        with trio.CancelScope(shield=True), shutdown.step():
            # The offsets have to be stored in any case.
            with self._clock.move_on_after(min(GIVE_BACK_S, shutdown.timeout / 4)):
                for ticket in list(self.dispatcher.tickets):
                    await self.wait_returned(ticket)
                async with trio.open_nursery() as nursery:
                    for ticket in () if self.member.orderly else self._running():
                        nursery.start_soon(self._return_unfinished, ticket, failure is not None)
            self._nursery = None
            await self.member.leave()
        for ticket in self._running():
            if ticket.handling is not None:
                ticket.handling.end()

    async def _return_unfinished(self, ticket: Ticket, has_failed: bool) -> None:
        """Send back a message that has failed, or that holds back the offset and would not become a dead letter."""
        raw, source, has_retries = ticket.raw, ticket.source, self.member.wants(self.member.retry_topic)
        if has_failed:
            self.return_soon(ticket)
        elif (
            has_retries
            and source.is_passed(raw.queue_offset)
            and await self._redelivery.may_interrupt(raw, source.queue)
        ):
            ticket.level = INTERRUPTED
            self.return_soon(ticket, INTERRUPTED_S)
        await self.wait_returned(ticket)
