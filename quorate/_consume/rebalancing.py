"""Consumer group membership in pull mode: queue assignment, offset commits and queue locks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING

import trio

from quorate._consume.assigned_queue import NO_ORDER_KEY, AssignedQueue, OpenWindow, Request
from quorate._consume.member import LOCK_VALID_S, Member, MemberOptions, by_raft_group
from quorate._consume.process_queue import CACHE_BYTES
from quorate._consume.queue_puller import QueuePuller
from quorate._session.routes import TopicRoute
from quorate.errors import NoRoute, RequestRefused, Unavailable
from quorate.pull import query_offset, update_offset
from quorate.rebalance import Strategy
from quorate.remoting.bodies import (
    ConsumerIdList,
    GetConsumerStatusBody,
    ProcessQueueInfo,
    decode_body,
    encode_body,
)
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.errors import BodyError
from quorate.remoting.message import PROPERTY_SHARDING_KEY, MessageExt, MessageQueue
from quorate.remoting.pop_owners import OWNED_LOCK_S
from quorate.remoting.windows import Window

if TYPE_CHECKING:
    from quorate._consume.core import Dispatcher
    from quorate._session.instance import ClientInstance

PERSIST_S = 5.0
ELECTION_S = 3.5
"""How long a closing consumer waits for its final offset commit. Allows for a leader election."""
LOCK_RENEW_S = 20.0
OWNED_RENEW_S = 1.0
OWNED_VALID_S = OWNED_LOCK_S - 2.0
"""How long the client relies on a lock with an owner. It may notice the end only `PAUSE_CHECK_S` later."""
MEMBER_S = 90.0
"""How long this process can be suspended without being dropped from its consumer group.

Brokers drop a member 120 s after its last heartbeat, and that heartbeat may already be 30 s old when the pause begins.
"""
PAUSE_CHECK_S = 1.0
OPENING_MAX = 128
"""How many queues of one Raft group a member opens at once."""


class PullMember(Member):
    """A consumer group member in pull mode, which pulls the queues that are assigned to it."""

    _puller_type: type[QueuePuller] = QueuePuller
    _by_key = False

    def __init__(
        self, client: ClientInstance, options: MemberOptions, dispatcher: Dispatcher, strategy: Strategy
    ) -> None:
        super().__init__(client, options)
        self._batch_size = options.batch_size
        self._strategy = strategy
        self._dispatcher = dispatcher
        self._assignments: dict[MessageQueue, QueuePuller] = {}
        self._unlocking: set[MessageQueue] = set()
        self._nursery: trio.Nursery | None = None
        self._is_refused = False
        """Whether a warning about a rejected offset commit has been logged. Reset by the next successful commit."""
        self._awake_at = (self._clock.monotonic(), self._clock.wall_ms())
        """When this process last ran, as (monotonic, wall-clock) time. The monotonic clock stops during suspend."""
        self._pauses = 0
        dispatcher.has_slept = self._has_slept
        self._is_stopped = self._is_leaving = False
        self._is_listed = False
        """Whether a broker has listed this member in its group."""
        self._max_buffered_bytes = options.max_buffered_bytes or CACHE_BYTES
        self._owner: dict[str, object] = {}
        """The header fields that tie this member's locks to its process. Empty until `lock_queues` is called."""
        self._owner_times = 0.0, 0.0
        self._taking: set[MessageQueue] = set()
        """The queues that are being locked and opened."""
        self._renewers: dict[str, trio.CancelScope] = {}
        """The tasks that renew locks, by Raft group."""

    @property
    def queues(self) -> list[MessageQueue]:
        """The queues currently assigned to this member, sorted. Includes the queues of the retry topic."""
        return sorted(queue for queue, each in self._assignments.copy().items() if not each.state.is_idle)  # any thread

    @property
    def buffered_bytes(self) -> int:
        return sum(
            assignment.state.progress.bytes_cached for assignment in list(self._assignments.values())
        )  # any thread

    def _free_bytes(self, state: AssignedQueue) -> int:
        """Return how many more bytes a queue may cache. Each has an equal share, so that none can starve another."""
        share = self._max_buffered_bytes // max(1, len(self._assignments))
        free = share - state.progress.bytes_cached
        if free >= share // 4:
            free = min(free, self._max_buffered_bytes - self.buffered_bytes)
        # Less space is not worth a pull. An empty queue takes a message of any size.
        return max(1, free) if not state.progress.bytes_cached else free if free >= share // 4 else 0

    def is_full(self, queue: MessageQueue) -> bool:
        return queue in self._assignments and self._assignments[queue].is_full

    def _inspect(self, messages: list[MessageExt]) -> None:
        for message in messages if self.expects_order_keys else ():
            if PROPERTY_SHARDING_KEY not in message.properties:
                self.expects_order_keys = False
                self._client.log.warning(NO_ORDER_KEY, group=self.group, message_id=message.message_id)
                break

    def on_receive_waiting(self) -> None:
        """Do nothing. Only POP mode needs to know that a task is waiting for a message."""

    def on_receive_timeout(self) -> None:
        """Do nothing. Only POP mode needs to know that a wait for a message timed out."""

    async def run(self) -> None:
        """Rebalance, commit offsets and renew locks until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._persist_offsets)
                nursery.start_soon(self._watch_for_pauses)
                await self._rebalance_forever()
        finally:
            self._client.attachments.detach(str(self._owner.get("owner")))

    # --------------------------------------------------------------------------------------------------- process pauses

    async def _watch_for_pauses(self) -> None:
        while True:
            await self._clock.sleep(PAUSE_CHECK_S)
            self.detect_pause()
            now = self._clock.monotonic()
            for assignment in self._assignments.values():
                assignment.resume()  # other queues may have freed the space that it waits for
                if now >= assignment.state.locked_until:
                    assignment.state.suspend()
                if assignment.state.is_suspended:
                    self.rebalance_soon()

    def _long_pause_s(self) -> float:
        return OWNED_VALID_S if self._owner else LOCK_VALID_S if self.orderly else MEMBER_S

    def _has_slept(self) -> bool:
        """Return whether `detect_pause` is about to find a suspension. Any thread may call this."""
        return (self._clock.wall_ms() - self._awake_at[1]) / 1000 > self._long_pause_s()

    def detect_pause(self) -> None:
        """Mark all queues as possibly reassigned if this process has just resumed from a long suspension.

        A suspension is long if the group membership or the queue locks may have expired during it. Call this before
        delivering a message or committing an offset, because the periodic background check may not have run yet.
        """
        monotonic, wall_ms = self._awake_at
        now = (self._clock.monotonic(), self._clock.wall_ms())
        away_s = max(now[0] - monotonic, (now[1] - wall_ms) / 1000)
        if away_s <= self._long_pause_s():
            self._awake_at = now
            return
        self._client.log.warning(
            "process was paused, other members may own its queues", group=self.group, seconds=away_s
        )
        self._pauses += 1
        for assignment in self._assignments.values():
            assignment.state.suspend()
        self._awake_at = now  # not earlier, or another thread could start a message in between
        self._register()
        self.rebalance_soon()

    def connection_lost(self, address: str) -> None:
        """Handle a closed connection to the broker at `address`, by marking that broker's queues as possibly
        reassigned.

        A broker removes a consumer from its consumer group when the connection closes. A lock with an owner stays.
        """
        for queue, assignment in self._assignments.items() if not self._owner else ():
            route = self._client.routes.known(queue.topic)
            if route is None or route.leader(queue.broker_name) in (None, address):
                assignment.state.doubt()

    # -------------------------------------------------------------------------------------------------------- rebalance

    async def _rebalance(self) -> bool:
        """Acquire and release queues to match the current members. Return False if the rebalance is incomplete."""
        outcomes: list[bool] = []

        async def rebalance_topic(topic: str, pauses: int) -> None:
            outcomes.append(await self._rebalance_topic(topic, pauses))

        # Run concurrently, so that a Raft group without a leader does not delay the other topics.
        async with trio.open_nursery() as nursery:
            for topic in sorted(self._subscriptions):
                nursery.start_soon(rebalance_topic, topic, self._pauses)
        if self._is_listed:
            self.joined.set()
        return all(outcomes)

    async def _rebalance_topic(self, topic: str, pauses: int) -> bool:
        """Rebalance the queues of one topic. Return False if this has to be retried.

        `pauses` is how often this process had been suspended (by SIGSTOP, for example) when the rebalance began.
        Another suspension aborts the rebalance, because the computed assignment may be stale.
        """
        try:
            route = await self._client.routes.get(topic)
            self._missing_topics.pop(topic, None)
        except (NoRoute, RequestRefused) as error:
            self._report_missing_route(topic, error)
            return topic == self.retry_topic
        members = await self._members(route)
        if members is None or self._client.client_id not in members:
            # The broker does not know this member yet: acquire no queues, but keep the current ones.
            if members is not None:
                self._register()
            return False
        self._is_listed = True
        mine = self._strategy(self._client.client_id, route.readable, members)
        self.detect_pause()
        if self._pauses != pauses:
            return False  # the assignment was computed before a pause, and may be stale
        is_applied = await self._apply(topic, mine)
        if is_applied and self._start != "first" and topic != self.retry_topic and not self.assigned.is_set():
            return await self._store_starts(sorted(set(route.readable).difference(mine)))
        return is_applied

    async def _store_starts(self, queues: list[MessageQueue]) -> bool:
        """Keep slower members from starting their `queues` after what is sent from now on. Return False on failure."""
        unknown, limiter = set(queues), trio.CapacityLimiter(OPENING_MAX)

        async def store(queue: MessageQueue) -> None:
            try:
                async with limiter:
                    if await query_offset(self._client, self.group, queue, is_held=True) is None:
                        await self._first_offset(queue)  # before the next query, because older brokers overwrite
                        await self._start_offset(queue)
                unknown.remove(queue)
            except (RequestRefused, Unavailable) as error:
                self._client.log.debug("offset unknown", group=self.group, queue=str(queue), reason=str(error))

        async with trio.open_nursery() as nursery:
            for queue in queues:
                nursery.start_soon(store, queue)
        return not unknown

    async def _members(self, route: TopicRoute) -> list[str] | None:
        """Return the client ids of the group's members, or None if no broker responded."""
        for name in sorted(route.members):
            try:
                response = await self._client.call_group(
                    name,
                    route.topic,
                    RequestCode.GET_CONSUMER_LIST_BY_GROUP,
                    {"consumerGroup": self.group},
                    accept=(ResponseCode.SUCCESS, ResponseCode.SYSTEM_ERROR),
                    timeout=2.0,
                )
                if response.code != ResponseCode.SUCCESS:
                    return []
                return decode_body(response.body, ConsumerIdList).consumer_id_list
            except (RequestRefused, Unavailable, BodyError) as error:
                self._client.log.debug("members unknown", group=self.group, broker=name, reason=str(error))
        return None

    async def _apply(self, topic: str, mine: list[MessageQueue]) -> bool:
        """Acquire and release queues of `topic`, so that this member consumes exactly the queues in `mine`.

        Returns False if some queue could not be acquired or released yet.
        """
        wanted, pauses = set(mine), self._pauses
        leaving = [queue for queue in self._assignments if queue.topic == topic and queue not in wanted]
        new = [queue for queue in mine if not self._is_surely_held(queue)]
        for queue in leaving:
            self._assignments[queue].state.unassign()
        # Run concurrently, so that a Raft group without a leader does not delay the others.
        async with trio.open_nursery() as nursery:
            for queues in by_raft_group(leaving).values():
                nursery.start_soon(self._release, queues)
        self._taking.update(new)
        try:
            async with trio.open_nursery() as nursery:
                for queues in by_raft_group(new).values():
                    nursery.start_soon(self._hold, queues, pauses)
        finally:
            self._taking.difference_update(new)
        is_released = self._assignments.keys().isdisjoint(leaving)
        return self._pauses == pauses and is_released and all(map(self._is_surely_held, new))

    async def _hold(self, queues: list[MessageQueue], pauses: int) -> None:
        """Start or resume consuming `queues`, which are all in one Raft group.

        A queue is skipped if its offset cannot be fetched. `pauses` is how often this process had been suspended (by
        SIGSTOP, for example) before the call. After another suspension, the queues may have been reassigned.
        """
        log = self._client.log.bind(group=self.group, topic=queues[0].topic)
        was_exclusive, limiter = self._is_exclusive, trio.CapacityLimiter(OPENING_MAX)
        granted_until = await self._lock(queues) if was_exclusive else dict.fromkeys(queues)
        opened: dict[MessageQueue, QueuePuller] = {}

        def is_valid() -> bool:
            self.detect_pause()
            return self._pauses == pauses and self._is_exclusive == was_exclusive

        async def hold(queue: MessageQueue) -> None:
            try:
                async with limiter:
                    if (puller := self._assignments.get(queue)) is None:
                        start, reset_id = await self._start_offset(queue)
                        state = AssignedQueue(self._dispatcher, queue, start, granted_until[queue], by_key=self._by_key)
                        state.reset_id = reset_id
                        puller = opened[queue] = self._new_puller(state)
                    await self._synchronize(puller, 5.0, is_commit_due=False)
            except (RequestRefused, Unavailable) as error:
                log.debug("offset unknown", queue=str(queue), reason=str(error))

        async with trio.open_nursery() as nursery:
            for queue in filter(granted_until.__contains__, queues if is_valid() else ()):
                if queue in self._assignments:
                    self._assignments[queue].state.assign()
                    self._assignments[queue].resume()
                nursery.start_soon(hold, queue)
        if is_valid() and (taken := sorted(queue for queue, each in opened.items() if each.state.is_sure)):
            # All at once, so that a consumer that leaves after its first message commits where each queue starts.
            for queue in taken:
                self._take(opened[queue])
            log.info("queues taken", queues=list(map(str, taken)))

    def _is_surely_held(self, queue: MessageQueue) -> bool:
        state = self._assignments[queue].state if queue in self._assignments else None
        return state is not None and state.is_sure and not state.is_suspended and not state.is_draining

    def _new_puller(self, state: AssignedQueue) -> QueuePuller:
        state.on_idle = self.rebalance_soon
        return self._puller_type(
            self._client,
            self.group,
            state,
            self._subscriptions[state.queue.topic],
            self._batch_size,
            self._inspect,
            self._register,
            self._offset_to_commit,
            self._report_pause,
            self._free_bytes,
        )

    def _take(self, assignment: QueuePuller) -> None:
        self._assignments[assignment.state.queue] = assignment
        if self._nursery is not None and not self._is_stopped:
            self._nursery.start_soon(assignment.run)

    async def _release(self, queues: list[MessageQueue]) -> None:
        """Commit and unlock those of the draining `queues` whose calls have ended."""
        async with trio.open_nursery() as nursery:
            for queue in queues:
                nursery.start_soon(partial(self._synchronize, self._assignments[queue], 2.0, is_commit_due=False))
        if not (queues := [queue for queue in queues if self._assignments[queue].state.is_drained]):
            return
        names = list(map(str, queues))
        self._client.log.info("queues go to other members", group=self.group, topic=queues[0].topic, queues=names)
        self._warn_uncommitted(self._assignments[queue] for queue in queues)
        for queue in queues:
            self._assignments.pop(queue).stop()
        if self._is_exclusive:
            self._unlocking.update(queues)
            await self._unlock(queues)
            self._unlocking.difference_update(queues)

    # ---------------------------------------------------------------------------------------------------------- offsets

    async def _persist_offsets(self) -> None:
        while True:
            await self._clock.sleep(PERSIST_S)
            await self.persist_now()

    async def persist_now(self, *, timeout: float = 3.0) -> bool:
        """Commit the offsets of all assigned queues. Return False if any commit fails. Cancel-safe."""
        outcomes: list[bool] = []

        async def persist(assignment: QueuePuller) -> None:
            outcomes.append(await self._synchronize(assignment, timeout, is_commit_due=True))

        async with trio.open_nursery() as nursery:
            for assignment in self._assignments.values():
                if assignment.state.dirty:
                    nursery.start_soon(persist, assignment)
        return all(outcomes)

    def _offset_to_commit(self, state: AssignedQueue) -> int | None:
        """Return the consumer offset to commit with the next pull request.

        Returns None if the offset is unchanged, or if the queue may have been reassigned to another member.
        """
        self.detect_pause()
        if state.is_exclusive:  # a pull does not name its lock
            return None
        return state.offset_to_send() if state.dirty and state.is_sure else None

    async def _synchronize(self, assignment: QueuePuller, timeout: float, *, is_commit_due: bool) -> bool:
        """Send the requests that a queue asks for. Return whether its progress up to this call is stored."""
        state, now = assignment.state, self._clock.monotonic
        deadline, is_stored = now() + timeout, None
        with self._clock.move_on_at(deadline) as waiting:
            await assignment.requests.acquire()
        if waiting.cancelled_caught:
            return False
        try:
            self.detect_pause()
            while now() < deadline:
                if (request := state.next_request(now(), is_commit_due=is_commit_due and is_stored is None)) is None:
                    break
                try:
                    outcome = await self._send(assignment, request, deadline - now())
                except (RequestRefused, Unavailable) as error:
                    self._log_commit_failure(state.queue, error)
                    if not state.failed(is_refused=isinstance(error, RequestRefused)):
                        break
                except BaseException:
                    state.failed(is_refused=False)
                    raise
                else:
                    is_stored = outcome if is_stored is None else is_stored
        finally:
            assignment.requests.release()
        return not state.dirty if is_stored is None else is_stored

    async def _send(self, assignment: QueuePuller, request: Request, timeout: float) -> bool | None:
        """Send a request, and return whether it was stored if it is a commit. Raises RequestRefused or Unavailable."""
        state, epoch, is_stored = assignment.state, assignment.state.epoch, None
        if isinstance(request, Window):
            is_stored = await self._commit(state, request, timeout)
            self._is_refused = False
            self.detect_pause()
            state.committed(self._clock.monotonic(), is_stored=is_stored)
        else:
            stored = await self._open(state, timeout)
            self.detect_pause()
            state.opened(stored, self._clock.monotonic())
        if state.epoch != epoch and state.queue in self._assignments:
            assignment.restart()
            offset = state.progress.committed
            self._client.log.info("continuing from the stored progress", queue=str(state.queue), offset=offset)
        return is_stored

    async def _open(self, state: AssignedQueue, timeout: float) -> OpenWindow | int | None:
        return await query_offset(self._client, self.group, state.queue, timeout=timeout, is_held=True)

    async def _commit(self, state: AssignedQueue, window: Window, timeout: float) -> bool:
        def is_unsure() -> bool:  # without a lock, a repeated request could overwrite another member's
            self.detect_pause()
            return not state.is_sure

        client = self._client
        fence, was_locked = client.lock_fence(is_release=False), state.is_exclusive and state.locked_until > 0
        since = self._locked_since.get(state.queue.broker_name)
        is_stored = await update_offset(
            client,
            self.group,
            state.queue,
            window.offset,
            timeout=timeout,
            unless=is_unsure,
            reset_id=state.reset_id,
            sent_back_at=state.sent_back_at,
            lock={"clientID": client.client_id, "lockedSince": since, **fence} if was_locked else None,
        )
        if was_locked and not is_stored and fence != client.lock_fence(is_release=False):
            state.doubt()  # so that even the last commit of a queue is repeated
            raise Unavailable("a renewal of the lock may have overtaken the commit", maybe_done=True)
        return is_stored

    def _log_commit_failure(self, queue: MessageQueue, error: Exception) -> None:
        """Log a failed offset commit.

        The first rejection by a broker is logged as a warning, and later ones at debug level. An unreachable broker is
        also logged at debug level, because `OutageMonitor` already warns about it.
        """
        log = self._client.log.bind(group=self.group, queue=str(queue), reason=str(error))
        if isinstance(error, RequestRefused) and not self._is_refused:
            self._is_refused = True
            log.warning("offsets are refused, still trying")
        else:
            log.debug("offset not stored")

    def _warn_uncommitted(self, assignments: Iterable[QueuePuller]) -> None:
        """Warn about queues whose final offset commit failed. Queues from which nothing was consumed are left out."""
        states = [assignment.state for assignment in assignments]
        queues = [str(state.queue) for state in states if state.dirty and state.last_consumed_at]
        if queues:
            self._client.log.warning(
                "offsets not stored, messages will be redelivered", group=self.group, queues=queues
            )

    def reset_offsets(self, offsets: Mapping[MessageQueue, int]) -> None:
        """Drop the cached messages and continue at the offsets that an operator has set."""
        for queue, offset in offsets.items():
            assignment = self._assignments.get(queue)
            if assignment is not None:
                assignment.jump(offset)

    # ------------------------------------------------------------------------------------------------------------ locks

    @property
    def _is_exclusive(self) -> bool:
        """Whether this member consumes a queue only while it has the queue's lock."""
        return self.orderly or bool(self._owner)

    def lock_queues(self, invisible_s: float, max_pause_s: float) -> None:
        """From now on, consume queues only under locks that last for as long as this process lives. Idempotent."""
        if not self._is_exclusive:
            self._owner = {"owner": self._client.env.ids.salt(12).hex(), "invisibleTime": int(invisible_s * 1000)}
            self._owner_times = invisible_s, max_pause_s
            for assignment in self._assignments.values():
                assignment.state.require_lock()
                self.rebalance_soon()

    async def _lock(self, queues: list[MessageQueue]) -> dict[MessageQueue, float]:
        if self._is_leaving or self._nursery is None:
            return {}
        if self._owner:
            self._client.attachments.attach(str(self._owner["owner"]), *self._owner_times)
        name = queues[0].broker_name
        if name not in self._renewers:
            self._renewers[name] = trio.CancelScope()
            self._nursery.start_soon(self._renew_locks, queues[0])
        return await self._lock_with_held(queues[0], queues)

    async def _lock_with_held(self, via: MessageQueue, queues: list[MessageQueue]) -> dict[MessageQueue, float]:
        """Lock `queues`, and renew this member's other locks in the Raft group of the queue `via`."""
        if not await self._find_lost_locks(via.broker_name):
            return {}
        held = {queue: each.state for queue, each in self._assignments.items() if queue.broker_name == via.broker_name}
        valid_s = OWNED_VALID_S if self._owner else LOCK_VALID_S
        is_renewal = not queues and all(self._clock.monotonic() < state.locked_until for state in held.values())
        fields = {**self._owner, "isRenewal": is_renewal or None}
        granted = await self._request_locks(next(iter(held), via), list({*queues, *held}), fields, valid_s) or {}
        self.detect_pause()
        for queue, state in held.items():
            if queue in granted:
                state.renewed(self._clock.monotonic(), granted[queue])
        # A release may have overtaken the request, which has then taken the lock again.
        if not is_renewal and (released := (held.keys() & granted) - self._assignments.keys() - self._taking):
            await self._unlock(sorted(released))
        return granted

    async def _request_locks(
        self, via: MessageQueue, queues: list[MessageQueue], fields: Mapping[str, object], valid_s: float
    ) -> dict[MessageQueue, float] | None:
        """Also list the queues that an owner is taking, because a late request can release those that it omits."""
        taking = [queue for queue in self._taking if self._owner and queue.broker_name == via.broker_name]
        return await super()._request_locks(via, sorted({*queues, *taking}), fields, valid_s)

    async def _find_lost_locks(self, name: str) -> bool:
        """Learn which locks in a Raft group are lost, which taking them again would hide. Return False on failure."""
        self.detect_pause()
        now = self._clock.monotonic
        held = {queue: each for queue, each in self._assignments.items() if queue.broker_name == name}
        if not any(each.state.may_have_lost_lock(now()) for each in held.values()):
            return True
        since = self._locked_since.get(name, 0)
        kept = await self._request_locks(next(iter(held)), list(held), {**self._owner, "isRenewal": True}, 0.0)
        if kept is None:
            return False
        is_retaken = self._locked_since.get(name, 0) > since  # by a late request
        for queue, each in held.items():
            if (is_retaken or queue not in kept) and each.state.may_have_lost_lock(now()):
                self._client.lock_fence(is_release=True)  # or the next lock would validate this one's late commits
                each.state.lose_lock()
                each.restart()
        return True

    async def _renew_locks(self, via: MessageQueue) -> None:
        """Renew the locks in one Raft group. A request without queues releases those whose grant got lost."""
        name, interval_s = via.broker_name, OWNED_RENEW_S if self._owner else LOCK_RENEW_S
        renew_at = self._clock.monotonic() + interval_s
        with self._renewers[name]:
            while self._client.routes.members_of(name) or name in by_raft_group(self._assignments):
                await self._clock.sleep_until(renew_at)
                asked_at = self._clock.monotonic()
                is_renewed = await self._lock_with_held(via, []) or name not in by_raft_group(self._assignments)
                # After a change of leader, a lock does not last for two intervals.
                renew_at = asked_at + (interval_s if is_renewed else min(interval_s, OWNED_RENEW_S))
        del self._renewers[name]

    # ---------------------------------------------------------------------------------------------------------- leaving

    def stop_pulling(self) -> None:
        """Stop pulling, but keep the queues assigned, so that no other member gets messages that are still being
        handled."""
        self._is_stopped = True
        for assignment in self._assignments.values():
            assignment.stop()

    async def leave(self) -> None:
        """Commit the offsets, release the locks and unregister."""
        try:
            await self.persist_now(timeout=self._client.shutdown.commit_s(ELECTION_S))
        finally:  # the caller's deadline may have passed
            self._warn_uncommitted(self._assignments.values())
        self._is_leaving = True
        for renewer in self._renewers.values():
            renewer.cancel()
        if self._is_exclusive:
            await self._unlock([*self._assignments, *sorted(self._unlocking)])
        await self._unregister()

    # ----------------------------------------------------------------------------------------------- reports to brokers

    def offsets_body(self) -> bytes:
        table = {queue: assignment.state.progress.committed for queue, assignment in sorted(self._assignments.items())}
        return encode_body(GetConsumerStatusBody(message_queue_table=table))

    def running_info_body(self, failed: int) -> bytes:
        """Return the body of a GET_CONSUMER_RUNNING_INFO response.

        `failed` is the number of messages that this consumer has sent back to the broker for redelivery.
        """
        now = self._clock.monotonic()
        queues = {
            queue: _queue_info(assignment, locked=self._is_exclusive and now < assignment.state.locked_until)
            for queue, assignment in sorted(self._assignments.items())
        }
        return self._running_info(failed, queues)


def _queue_info(assignment: QueuePuller, *, locked: bool) -> ProcessQueueInfo:
    state = assignment.state
    return ProcessQueueInfo(
        commit_offset=state.progress.committed,
        cached_msg_min_offset=state.progress.committed if state.progress.cached else 0,
        cached_msg_max_offset=state.progress.next_pull - 1 if state.progress.cached else 0,
        cached_msg_count=state.progress.cached,
        cached_msg_size_in_mi_b=state.progress.bytes_cached // (1024 * 1024),
        locked=locked,
        droped=state.is_draining,
        last_pull_timestamp=assignment.last_pulled_at,
        last_consume_timestamp=state.last_consumed_at,
    )
