"""Pulls the messages of one queue that is assigned to a consumer."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import trio

from quorate._consume.assigned_queue import AssignedQueue
from quorate._consume.process_queue import CACHE_BYTES, CACHE_MESSAGES
from quorate._session.compression import inflate_if_whole
from quorate._session.hedging import LeaderChanged
from quorate.errors import AccessDenied, NoRoute, NoTopic, PullFailed, RequestRefused
from quorate.pull import pull_from
from quorate.remoting.bodies import SubscriptionData
from quorate.remoting.codes import MASTER_ID, ResponseCode
from quorate.remoting.errors import ConnectFailed, ConnectionLost, RequestTimeout
from quorate.remoting.message import SYSFLAG_COMPRESSED

if TYPE_CHECKING:
    from quorate._session.instance import ClientInstance
    from quorate.remoting.message import MessageExt

SUSPEND_S = 15.0
PROBE_S = 12.0
FLOW_CONTROL_S = 0.02
REFUSED_PULL_S = 1.0
GROWS_TO = 8
"""While there is a backlog, pull requests grow up to this multiple of the configured batch size."""
WARN_AFTER = 5
"""A warning is logged after this many consecutive rejected pulls. A few rejections are normal after the consumer joins
or a broker restarts."""
UNKNOWN_MEMBER = frozenset(
    {
        ResponseCode.SUBSCRIPTION_NOT_EXIST,
        ResponseCode.SUBSCRIPTION_NOT_LATEST,
        ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
    }
)


def is_group_paused(error: Exception) -> bool:
    """Return whether a pull or pop was rejected because the consumer group is paused. Only the remark tells."""
    return isinstance(error, RequestRefused) and error.remark.startswith("subscription group no permission")


class QueuePuller:
    """Long-polls one assigned queue in the background, and buffers its messages in an `AssignedQueue`."""

    def __init__(
        self,
        client: ClientInstance,
        group: str,
        state: AssignedQueue,
        subscription: SubscriptionData,
        batch_size: int,
        inspect: Callable[[list[MessageExt]], None],
        register: Callable[[], None],
        commit: Callable[[AssignedQueue], int | None],
        report_pause: Callable[[bool], None],
        free_bytes: Callable[[AssignedQueue], int] = lambda _state: CACHE_BYTES,
    ) -> None:
        """Prepare to pull the queue whose messages and offsets `state` tracks.

        - `inspect` is called with the messages of each pull.
        - `register` is called when a broker does not know this consumer.
        - `commit` returns the consumer offset to commit with the next pull request, or None.
        - `report_pause` is called with True while the consumer group is paused, and then once with False.
        - `free_bytes` returns how many more bytes of bodies the queue may cache.
        """
        self.state = state
        self.requests = trio.Lock()
        """Held by the task that opens or commits the queue."""
        self.last_pulled_at = 0
        self._client = client
        self._group = group
        self._subscription = subscription
        self._batch_size = self._wanted = batch_size
        self._inspect = inspect
        self._register = register
        self._commit = commit
        self._report_pause = report_pause
        self._free_bytes = free_bytes
        self._is_paused = False
        self._scope = trio.CancelScope()
        self._pull_scope: trio.CancelScope | None = None
        self._capacity_freed = trio.Event()
        self.is_full = False
        self._suggested_id = MASTER_ID
        self._rejections = 0
        """Consecutive pulls that were rejected or had an unreadable response."""

    def resume(self) -> None:
        """Resume pulling if the prefetch buffer was full, and has space again."""
        if self.is_full and self._has_room:
            self.is_full, self.state.on_finished = False, None
            self._capacity_freed.set()

    @property
    def _has_room(self) -> bool:
        return self.state.progress.has_room and not self.state.is_draining and self._free_bytes(self.state) > 0

    def jump(self, offset: int) -> None:
        """Drop the cached messages and continue pulling at `offset`."""
        self.state.jump(offset, is_reset=True)
        self.restart()

    def restart(self) -> None:
        """Abandon the current pull, because the offset to pull has changed."""
        self._capacity_freed.set()
        if self._pull_scope is not None:
            self._pull_scope.cancel()

    def stop(self) -> None:
        self._scope.cancel()

    async def run(self) -> None:
        """Keep pulling messages until stopped. Pause while the queue's prefetch buffer is full."""
        with self._scope:
            while True:
                with trio.CancelScope() as self._pull_scope:
                    await self._pull()

    async def _pull(self) -> None:
        if not self._has_room:
            # Only a pull reveals a pause or a reset, so a full queue sends one now and then, and ignores its message.
            with self._client.clock.move_on_after(PROBE_S):
                while not self._has_room:
                    self._capacity_freed = trio.Event()
                    self.is_full, self.state.on_finished = True, self.resume
                    await self._capacity_freed.wait()
        self.is_full = not self._has_room
        client, topic = self._client, self.state.queue.topic
        address = self._address()
        pause = client.retry_pause() if address is None else await self._pull_from(address)
        if pause is None:
            return
        try:
            await client.routes.refresh(topic)
        except (NoRoute, RequestRefused) as error:
            client.log.debug("route refresh failed", topic=topic, reason=str(error))
            if isinstance(error, NoTopic):  # the topic was deleted, perhaps permanently
                pause = REFUSED_PULL_S
        await client.clock.sleep(pause)

    def _address(self) -> str | None:
        """Return the node to pull from: the leader, unless a broker suggested another or the last pull failed."""
        queue = self.state.queue
        route = self._client.routes.known(queue.topic)
        members = route.members.get(queue.broker_name, {}) if route is not None else {}
        if self._suggested_id in members:
            return members[self._suggested_id]
        ordered = [members[broker_id] for broker_id in sorted(members)]
        return ordered[self._suggested_id % len(ordered)] if ordered else None

    async def _pull_from(self, address: str) -> float | None:
        """Send one pull request to `address`.

        Returns None if the caller should pull again at once. Otherwise, returns a backoff in seconds, and the caller
        also refreshes the topic's route.
        """
        client, state, is_probe = self._client, self.state, self.is_full
        queue, offset, reset_id = state.queue, state.progress.next_pull, state.reset_id
        try:
            result = await pull_from(
                client,
                address,
                self._group,
                queue,
                offset,
                self._subscription,
                max_messages=1 if is_probe else min(self._wanted, CACHE_MESSAGES),
                suspend_s=0.0 if is_probe else SUSPEND_S,
                commit_offset=self._commit(state),
                reset_id=state.reset_id,
                inflates=False,
            )
        except LeaderChanged as error:
            client.log.debug("pull abandoned after a leader change", queue=str(queue), reason=str(error))
            self._suggested_id = MASTER_ID
            return None
        except (ConnectFailed, ConnectionLost, RequestTimeout) as error:
            client.log.debug("pull failed", queue=str(queue), reason=str(error))
            self._suggested_id += 1  # try the next member until a broker suggests one
            return client.retry_pause()
        except RequestRefused as error:
            client.log.debug("pull refused", queue=str(queue), reason=str(error))
            return await self._pause_after(error)
        except PullFailed as error:
            self._rejections += 1
            if self._rejections == 1:
                client.log.warning("pulls cannot be read, still trying", queue=str(queue), reason=str(error))
            return REFUSED_PULL_S
        if self._is_paused:
            self._is_paused = False
            self._report_pause(False)
        self._rejections = 0
        self._suggested_id = result.suggested_broker_id
        if state.progress.next_pull != offset:
            return None  # the response arrived together with a jump
        self.last_pulled_at = client.clock.wall_ms()
        if result.epoch_end is not None:
            if state.reset_id == reset_id:  # otherwise a window has been opened meanwhile
                has_lost_retries = state.sent_back_at > result.epoch_position
                self._leave_epoch(0 if has_lost_retries else result.epoch_end, result.next_offset)
                state.set_reset_id(result.reset_id)
        elif result.status == "OFFSET_ILLEGAL":
            if result.next_offset != offset:
                client.log.warning("offset moved", queue=str(queue), old=offset, new=result.next_offset)
            state.jump(result.next_offset, is_reset=offset >= result.min_offset)
            if result.reset_id != reset_id:  # as after a deletion of the topic, which also ends its locks
                state.doubt_lock()
            state.set_reset_id(result.reset_id)
        elif not is_probe:
            # Larger pulls are cheaper per message while there is a backlog. RocketMQ's brokers return at most 32.
            # A response may be short despite a backlog, because brokers also limit its size in bytes.
            has_backlog = len(result.messages) >= self._wanted or result.next_offset < result.max_offset
            self._wanted = min(2 * self._wanted, GROWS_TO * self._batch_size) if has_backlog else self._batch_size
            self._add(result.messages, result.next_offset)
        return None

    def _leave_epoch(self, end: int, stored: int) -> None:
        """Go back if this member has pulled messages that a new leader lacks, because others reuse their offsets."""
        state, progress = self.state, self.state.progress
        if max(progress.next_pull, progress.end) > end:
            offset = max(stored, min(progress.committed, end))
            if offset < progress.next_pull:
                self._client.log.warning(
                    "queue was set back", queue=str(state.queue), old=progress.next_pull, new=offset
                )
            state.jump(offset, is_reset=True)

    def _add(self, messages: list[MessageExt], next_offset: int) -> None:
        """Cache the messages that fit, and at least one. Decompress them in turn, as a small response can be large."""
        free, count = self._free_bytes(self.state), 0
        for message in messages:
            if message.sys_flag & SYSFLAG_COMPRESSED:
                inflate_if_whole(message, self._client.log)
            free -= len(message.body)
            if free < 0 and count:
                break
            count += 1
        if count < len(messages):
            self._wanted, next_offset = count, messages[count].queue_offset
        self.state.fetched(messages[:count], next_offset)
        self._inspect(messages)

    async def _pause_after(self, error: RequestRefused) -> float | None:
        if error.code == ResponseCode.FLOW_CONTROL:
            await self._client.clock.sleep(FLOW_CONTROL_S)
            return None
        if is_group_paused(error):
            self._is_paused = True
            self._report_pause(True)
            self.state.rewind()  # prefetched messages would otherwise keep the program busy
            self._suggested_id = MASTER_ID
            await self._client.clock.sleep(REFUSED_PULL_S)
            return None
        if error.code == ResponseCode.SERVICE_NOT_AVAILABLE:
            self._suggested_id = MASTER_ID
            return self._client.retry_pause()
        if error.code in UNKNOWN_MEMBER:
            self._register()
        # Unlike other rejections, a denial is never a normal part of joining, so it is reported at once.
        self._rejections = max(self._rejections + 1, WARN_AFTER if isinstance(error, AccessDenied) else 0)
        if self._rejections == WARN_AFTER:
            queue = str(self.state.queue)
            self._client.log.warning("pulls are refused, still trying", queue=queue, reason=str(error))
        return REFUSED_PULL_S
