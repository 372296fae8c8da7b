"""Demo traffic for the home page: sends messages at a steady rate, and checks that none is lost.

A message is lost if a broker acknowledged it, and it cannot be read afterwards at the offset in its receipt. Every
acknowledged message is read back once. All of them are read again after each election and at the end of the run,
because a faulty failover would lose messages that had been readable.
"""

from __future__ import annotations

from typing import Final

import trio
from attrs import define

import quorate
from quorate.console.raft_monitor import RaftMonitor
from quorate.console.viewers import Viewer
from quorate.remoting.message import MessageQueue
from quorate.runtime.env import Env

TOPIC: Final = "console-demo"
GROUP: Final = "console-demo"
BATCH_MESSAGES: Final = 20
BATCH_EVERY_S: Final = 0.05
MESSAGES_PER_S: Final = round(BATCH_MESSAGES / BATCH_EVERY_S)
RUN_MAX_S: Final = 600
"""The longest run. It bounds the memory for receipts, and the disk space that a forgotten browser tab can fill."""
UNWATCHED_S: Final = 30.0
"""A run ends once its viewer has not loaded or watched any page of the console for this long."""
IN_FLIGHT_MAX: Final = 40
"""The maximum number of unacknowledged batches. Sending pauses at this limit."""
SEND_WITHIN_S: Final = 10.0
READ_WITHIN_S: Final = 1.0
READ_PAUSE_S: Final = 0.1
LAST_CHECK_WITHIN_S: Final = 30.0


async def prepare_topic(client: quorate.Client) -> None:
    """Create the topic and the consumer group for demo traffic, because the brokers may not do so automatically."""
    await client.admin.create_group(GROUP)
    try:
        await client.admin.route(TOPIC)
    except quorate.NoTopic:
        await client.admin.create_topic(TOPIC)


@define
class _Batch:
    """An acknowledged batch: its sequence number, where it is stored, and how many of its messages are lost."""

    number: int
    queue: MessageQueue
    offset: int
    lost: int = 0
    was_read: bool = False


class DemoTraffic:
    """One run of demo traffic with a viewer's key, and its counters. `monitor` tells it about elections."""

    _client: quorate.Client

    def __init__(self, env: Env, viewer: Viewer, monitor: RaftMonitor) -> None:
        self.state = "running"
        """running, checking (no longer sending, but still reading) or stopped."""
        self.ending: str | None = None
        """A sentence that says why the run ended, unless the user stopped it."""
        self.error: str | None = None
        """The reason why the latest send failed, until another one succeeds."""
        self.checked = 0
        """The number of acknowledged messages that have been looked for at least once."""
        self.in_flight = self.failed = self.lost = 0
        self._env = env
        self._viewer = viewer
        self._monitor = monitor
        self._run_id = env.ids.salt(4).hex()
        self._batches: list[_Batch] = []
        self._unread: list[_Batch] = []
        """The batches that have not been read since the last election. The newest is last, and is read first."""
        self._reading = 0

    @property
    def acknowledged(self) -> int:
        return len(self._batches) * BATCH_MESSAGES

    @property
    def unchecked(self) -> int:
        """The number of acknowledged messages that have not been looked for since the last election."""
        return (len(self._unread) + self._reading) * BATCH_MESSAGES

    @property
    def rereading(self) -> int:
        """The number of checked messages that have yet to be read again, after an election or at the end."""
        return self.unchecked - (self.acknowledged - self.checked)

    def stop(self, ending: str | None = None) -> None:
        """Stop sending. The run ends after a last check of all messages."""
        if self.state == "running":
            self.state, self.ending = "checking", ending

    async def run(self) -> None:
        """Send until the run is stopped, and then check all messages a last time."""
        try:
            async with self._viewer.connected() as self._client:
                await self._send_and_check()
        finally:
            self.stop("It stopped because of an error. The console's log has the details.")
            self.state = "stopped"

    async def _send_and_check(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_checking)
            await self._keep_sending()
            nursery.cancel_scope.cancel()
        self._unread = list(self._batches)
        with self._env.clock.move_on_after(LAST_CHECK_WITHIN_S):
            while self._unread:
                await self._check_next()

    async def _keep_sending(self) -> None:
        clock = self._env.clock
        due = clock.monotonic()
        end, number = due + RUN_MAX_S, 0
        async with trio.open_nursery() as nursery:
            while self.state == "running":
                self._monitor.keep_polling()
                if due >= self._viewer.visited_at + UNWATCHED_S:
                    self.stop("It stopped because nobody was watching.")
                elif due >= end:
                    self.stop(f"It stopped after {RUN_MAX_S // 60} minutes.")
                elif self.in_flight < IN_FLIGHT_MAX * BATCH_MESSAGES:
                    self.in_flight += BATCH_MESSAGES
                    nursery.start_soon(self._send, number)
                    number += 1
                due = max(due + BATCH_EVERY_S, clock.monotonic())
                await clock.sleep_until(due)

    def _bodies(self, number: int) -> list[bytes]:
        first = number * BATCH_MESSAGES
        return [f'{{"run": "{self._run_id}", "number": {first + k}}}'.encode() for k in range(BATCH_MESSAGES)]

    async def _send(self, number: int) -> None:
        try:
            receipt = await self._client.send_batch(TOPIC, self._bodies(number), timeout=SEND_WITHIN_S)
        except quorate.QuorateError as error:
            self.failed += BATCH_MESSAGES
            self.error = str(error)
        else:
            batch = _Batch(number, receipt.queue, receipt.queue_offset)
            self._batches.append(batch)
            self._unread.append(batch)
            self.error = None
        self.in_flight -= BATCH_MESSAGES

    async def _keep_checking(self) -> None:
        terms: list[int | None] = []
        while True:
            if (current := [group.term for group in self._monitor.groups if group.leader is not None]) != terms:
                terms, self._unread = current, list(self._batches)
            if self._unread:
                await self._check_next()
            else:
                await self._env.clock.sleep(READ_PAUSE_S)

    async def _check_next(self) -> None:
        """Read the newest unread batch. If that gives no verdict, the batch goes to the end of the line."""
        batch, lost = self._unread.pop(), None
        self._reading = 1
        try:
            lost = await self._count_lost(batch)
        except quorate.QuorateError as error:
            self._client.log.debug("demo messages cannot be read yet", reason=str(error))
        finally:
            self._reading = 0
            if lost is None:
                self._unread.insert(0, batch)
        if lost is None:
            await self._env.clock.sleep(READ_PAUSE_S)
            return
        self.lost += max(0, lost - batch.lost)
        self.checked += 0 if batch.was_read else BATCH_MESSAGES
        batch.lost, batch.was_read = max(batch.lost, lost), True

    async def _count_lost(self, batch: _Batch) -> int | None:
        """Return how many messages of the batch are missing or different, or None if that is not certain yet."""
        consumer = self._client.pull_consumer(GROUP)
        expected = dict(enumerate(self._bodies(batch.number), batch.offset))
        offset, end = batch.offset, batch.offset + BATCH_MESSAGES
        while offset < end:
            result = await consumer.pull(batch.queue, offset, max_messages=end - offset, timeout=READ_WITHIN_S)
            if result.min_offset > offset:  # deleted by retention, which is no loss if the batch could be read before
                return batch.lost if batch.was_read else len(expected)
            if not result.messages:
                # A lagging node also returns nothing. Only a confirmed leader reports where the queue really ends.
                queue_end = await consumer.max_offset(batch.queue, timeout=READ_WITHIN_S)
                return len(expected) if queue_end <= offset else None
            for message in result.messages:
                if expected.get(message.queue_offset) == message.body:
                    del expected[message.queue_offset]
            offset = result.next_offset
        return len(expected)
