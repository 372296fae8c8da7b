"""Moves a group's waiting retries to where its current consumers read them.

Pull consumers read `%RETRY%<group>`, and pops read `%RETRY%<group>+<topic>`. A group may change between the two at any
time, and `quorate dlq resend` always writes to the first. Without this task, those messages would wait for ever. So
would the retries of a work queue's deleted group, which return to that queue.

This runs on the leader. One log entry stores the copies and advances the group's offset past the originals, so a crash
neither loses nor duplicates a message.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

import trio
from attrs import define, field
from msgspec.structs import replace

from broker.pop.service import POPPING_S, PopService
from broker.produce.policy import priority_queue
from broker.produce.reappend import Reappend, as_sent, propose_reappends
from broker.produce.spent_properties import NOWHERE, RETURNS_TO
from broker.service import ignore_result
from broker.shares import user_of
from broker.state.groups import STORED_TOPIC_LIMIT
from broker.state.origins import first_position
from broker.state.pop_batches import QueueKey
from broker.state.retry_topics import holds_pull_retries, pop_readers_of, retry_topics_of, split_names
from broker.state.topics import dlq_topic, one_queue_topic, retry_topic
from broker.steps import PART_ROWS, by_weight
from broker.storage.records import Record, decode_record, join_properties, properties_dict
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate.access.config import AccessMode
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import RETRY_TOPIC_PREFIX
from quorate.remoting.names import possible_origins
from quorate.remoting.pop_info import PROPERTIES_MAX, RETRY, RETRY_V2, kind_of, normal_topic, pop_retry_topic
from quorate.runtime.clock import next_tick

if TYPE_CHECKING:
    from broker.consume.clients import ClientTable, ConsumerGroup
    from broker.pop.batcher import PopBatcher
    from broker.state.machine import BrokerState

SCAN_INTERVAL_S: Final = 2.0
STALLED_S: Final = 2.0
"""If nobody pops a group's waiting retries for this long, they are moved to the retry topic for pull consumers."""
STALLED_IN_POP_MODE_S: Final = 60.0
"""How long a group in POP mode may leave its retries unread before they are moved to its pull retry topic.

This is longer than STALLED_S because RocketMQ clients may need 30 s to find a new leader.
"""
MESSAGES_PER_ENTRY: Final = 256
BYTES_PER_ENTRY: Final = 256 * 1024
ENTRIES_PER_SCAN: Final = 16
"""Maximum number of log entries that one scan of `RetryMigration` writes to move the retries of one queue."""
_ROWS_AT_ONCE: Final = 16
"""A scan may pause after this many topics or queues."""


def bytes_per_entry(state: BrokerState) -> int:
    """Return how many bytes of messages to copy in one log entry. A copy can be longer than its original."""
    return min(BYTES_PER_ENTRY, state.config.group.entry_bytes_max // 2)


class _Unread(NamedTuple):
    """A retry queue with messages that no consumer may be reading."""

    queue: QueueKey
    stalled_s: float = 0.0
    """How long the group's offset must stay unchanged before the messages move."""
    is_left: bool = False
    """Whether the group has been deleted."""


@define
class _Stall:
    """A group's offset in a retry queue, and the time since which no consumer has moved it."""

    offset: int
    since: float


@define
class _Groups:
    """The consumer groups that one user's scan examines."""

    connected: list[ConsumerGroup] = field(factory=list)
    popping: list[str] = field(factory=list)
    deleted: list[str] = field(factory=list)


class RetryMigration:
    """Moves unread retries between a group's pull retry topic and its POP retry topics.

    The directions exclude each other: retries move to `%RETRY%<group>` only while a member subscribes to that topic,
    and out of it only while none does.
    """

    def __init__(self, state: BrokerState, batcher: PopBatcher, pops: PopService, clients: ClientTable) -> None:
        self._state = state
        self._batcher = batcher
        self._pops = pops
        self._clients = clients
        self._stalled: dict[str, dict[QueueKey, _Stall]] = {}
        """By user, the queues that its last scan has found."""
        self._scanning: set[str] = set()
        self._busy: set[str] = set()
        """The users whose queues from an earlier scan are still being moved."""
        self._moving = trio.Lock()
        """Lets the users take turns, with one log entry each."""

    async def run(self) -> None:
        """Periodically move the retries that no consumer reads where they are. Runs until cancelled."""
        clock = self._state.env.clock
        self._scanning.clear()  # an exception may have ended the last run
        async with trio.open_nursery() as nursery:
            if self._state.config.access.mode is not AccessMode.OFF:
                nursery.start_soon(self._adopt_v1_topics)
            nursery.start_soon(self._forget_unused)
            while True:
                await clock.sleep_until(next_tick(clock, SCAN_INTERVAL_S))
                by_user = await self._groups_by_user() if self._state.is_ready_leader else {}
                self._stalled = {user: self._stalled.get(user, {}) for user in by_user}
                for user, groups in by_user.items():
                    if user not in self._scanning:
                        self._scanning.add(user)
                        nursery.start_soon(self._scan, user, groups, nursery)
                        await trio.lowlevel.checkpoint()

    async def _groups_by_user(self) -> dict[str, _Groups]:
        """Each user has its own scan, because that takes seconds for one with very many subscriptions or queues."""
        state, by_user = self._state, defaultdict[str, _Groups](_Groups)
        pacer = state.steps.pacer(8 * PART_ROWS)
        for group in list(self._clients.consumer_groups()):
            if retry_topic(group.name) in group.subscriptions and group.members:
                # The user must stay the same while retries wait for a pop, although the members change.
                user = state.tables.pop_users.get(group.name) or user_of(next(iter(group.members.values())).principal)
                by_user[user].connected.append(group)
            await pacer.add()
        since = state.env.clock.monotonic() - POPPING_S
        for name, (at, user) in self._pops.popped_at.copy().items():
            if at >= since:
                by_user[user].popping.append(name)
            await pacer.add()
        deleted: dict[str, None] = {}  # each once, although it may have left thousands of work queues
        for topic in list(state.tables.departures.groups):
            deleted.update(left := state.tables.departures.groups.get(topic, {}) if topic in state.holds else {})
            await pacer.add(1 + len(left) // _ROWS_AT_ONCE)
        for name in deleted:
            by_user[state.tables.pop_users.get(name) or ""].deleted.append(name)
            await pacer.add()
        return by_user

    async def _forget_unused(self) -> None:
        """Periodically remove what is kept about groups that no longer pop."""
        state, clock = self._state, self._state.env.clock
        while True:
            await clock.sleep_until(next_tick(clock, SCAN_INTERVAL_S))
            steps = chain(self._pops.forget_before(clock.monotonic() - POPPING_S), self._forget_users())
            while state.is_ready_leader and list(state.steps.one_step(steps)):
                await trio.lowlevel.checkpoint()

    async def _adopt_v1_topics(self) -> None:
        """Give a group an offset in each V1 retry topic that 0.2.0 has created for it, and that it has never read.

        With access control, it cannot read the topic otherwise. No new such topic arises, so one pass is enough.
        """
        state, clock = self._state, self._state.env.clock
        unchecked: list[str] | None = None
        while unchecked != []:
            await clock.sleep_until(next_tick(clock, SCAN_INTERVAL_S))
            if state.is_ready_leader:
                names, unchecked = unchecked or state.topics.starting_with(RETRY_TOPIC_PREFIX), []
                for name in names:
                    await trio.lowlevel.checkpoint()
                    with state.failures.item("move of retries", name):
                        unchecked += [] if await self._adopt(name) else [name]

    async def _adopt(self, name: str) -> bool:
        """Log those offsets for one topic, if it has a message that only a pop can have left. Return True once done."""
        state, config, (low, high) = self._state, self._state.topics.get(name), self._state.queues.offsets_of(name, 0)
        if kind_of(name) != RETRY or holds_pull_retries(state.tables, name) or pop_readers_of(state.tables, name):
            return True
        fitting = [(group, origin) for group, origin in split_names(name) if state.topics.get(origin) is not None]
        groups = [group for group, origin in fitting if state.offsets.has_offsets(group, origin)]
        # A retry does not name its topic, so it may be that of a deleted group if the name fits several.
        for offset in range(low, high) if groups and len(groups) == len(fitting) else ():
            if (data := await state.reader.read_queued(state.queues, name, 0, offset)) is None:
                return False
            properties = decode_record(data).properties if data else b""
            # A pull retry lacks the last two only if they did not fit.
            pairs = properties_dict(properties) if len(properties) < PROPERTIES_MAX // 2 else {}
            if b"1ST_POP_TIME" in pairs and b"RETRY_TOPIC" not in pairs and RETURNS_TO not in pairs:
                if state.topics.get_pending(name) is config and not pop_readers_of(state.tables, name):
                    state.proposer.propose_op(("offsets", [[group, name, 0, low] for group in groups]), ignore_result)
                return False
        if groups and low < high:
            text = "a missing group's retry topic stays unread; if it has POP retries, give their group an offset in it"
            state.log.warning(text, topic=name, consumer_groups=groups)
        return True

    async def _scan(self, user: str, groups: _Groups, nursery: trio.Nursery) -> None:
        """Begin to move the retries of a user's queues that have stalled for long enough."""
        state, now = self._state, self._state.env.clock.monotonic()
        before, stalled = self._stalled.get(user, {}), dict[QueueKey, _Stall]()
        found = chain(
            self._unread_by_pull_consumers(groups.connected),
            self._unread_by_pops(groups.popping),
            self._left(groups.deleted),
        )
        due: dict[str, list[tuple[_Unread, _Stall]]] = {}
        while state.is_ready_leader and (part := list(state.steps.one_step(found))):
            for unread in filter(None, part):
                queue, offset = unread.queue, self._next_offset(unread.queue)
                stall = stalled.get(queue) or before.get(queue)
                stall = stalled[queue] = stall if stall and stall.offset == offset else _Stall(offset, now)
                if now >= stall.since + unread.stalled_s:
                    due.setdefault(user or queue[0], []).append((unread, stall))
            await trio.lowlevel.checkpoint()
        self._stalled[user] = stalled
        for turn, queues in due.items():
            if turn not in self._busy:
                self._busy.add(turn)
                nursery.start_soon(self._move_all, turn, queues)
                await trio.lowlevel.checkpoint()
        self._scanning.remove(user)

    async def _move_all(self, user: str, due: list[tuple[_Unread, _Stall]]) -> None:
        """Move the retries of one user's queues, unless a queue or its group has changed since the scan."""
        state = self._state
        try:
            for (queue, _stalled_s, is_left), stall in due:
                await trio.lowlevel.checkpoint()
                if not state.is_ready_leader:
                    return
                group = state.groups.get_pending(queue[0]) if is_left else state.groups.get(queue[0])
                if is_left != (group is None) or self._next_offset(queue) != stall.offset:
                    continue
                with state.failures.item("move of retries", queue):
                    for _ in range(ENTRIES_PER_SCAN):
                        async with self._moving:
                            if not await self._move(queue):
                                break
                        stall.offset = self._next_offset(queue)
        finally:
            self._busy.remove(user)

    def _unread_by_pull_consumers(self, groups: Iterable[ConsumerGroup]) -> Iterator[_Unread | None]:
        """Yield each POP retry queue whose messages a pull consumer could take, and how long to wait for a pop.

        Yields None wherever the scan may pause.
        """
        state = self._state
        for group in groups:
            yield None
            for topic, pause in by_weight(list(group.subscriptions), lambda _topic: 1, _ROWS_AT_ONCE):
                yield from pause
                # Java consumers subscribe to the V1 topic themselves when the broker assigns them pull queues.
                names = [
                    name for name in retry_topics_of(state.tables, group.name, topic) if name not in group.subscriptions
                ]
                queues: list[QueueKey] = []
                for name in names:
                    queues += yield from self._backlogs(group.name, name)
                if queues and group.has_subscriber(topic, retry_topic(group.name)):
                    is_pop_mode = state.tables.request_modes.get(topic, group.name) is not None
                    wait_s = STALLED_IN_POP_MODE_S if is_pop_mode else STALLED_S
                    yield from (_Unread(queue, wait_s) for queue in queues)
                elif queues:
                    yield None  # every member has been examined

    def _unread_by_pops(self, popping: Iterable[str]) -> Iterator[_Unread | None]:
        """Yield each pull retry queue with messages whose group only pops."""
        for name in popping:
            yield None
            group = self._clients.consumer_group(name)
            if group is not None and retry_topic(name) in group.subscriptions:
                continue
            # A remoting consumer that does not subscribe to its retry topic has chosen to get none, unless it is held.
            has_grpc = group is None or any(member.is_grpc for member in group.members.values())
            queues = yield from self._backlogs(name, retry_topic(name))
            if queues and (has_grpc or self._state.holds.is_holder(name)):
                yield from map(_Unread, queues)

    def _left(self, groups: Iterable[str]) -> Iterator[_Unread | None]:
        """Yield each retry queue with messages that a deleted group has left to a work queue."""
        state, holds = self._state, self._state.holds
        for group in groups:
            yield None
            prefixes = (pop_retry_topic(group, "", form) for form in (RETRY, RETRY_V2))
            names = [retry_topic(group), *chain.from_iterable(map(state.topics.starting_with, prefixes))]
            for name, pause in by_weight(names, lambda _name: 1, _ROWS_AT_ONCE):
                yield from pause
                is_own = name == names[0] or name in holds.left_retries(group, normal_topic(group, name))
                if is_own and state.groups.get(group) is None and state.groups.get_pending(group) is None:
                    queues = yield from self._backlogs(group, name)
                    yield from (_Unread(queue, is_left=True) for queue in queues)

    def _forget_users(self) -> Iterator[None]:
        """Remove the users of deleted groups whose work queues are gone too."""
        state, users = self._state, self._state.tables.pop_users
        for group, pause in by_weight(list(users.committed), lambda _group: 1, _ROWS_AT_ONCE):
            yield from pause
            if not (state.groups.get(group) or state.groups.is_pending(group) or users.is_pending(group)):
                if not state.offsets.has_any_of(group, partial(state.tables.departures.has, group)):
                    state.proposer.propose_op(("pop_user", group, None), ignore_result)
                yield

    def _backlogs(self, group: str, topic: str) -> Generator[None, None, list[QueueKey]]:
        queues, found = self._state.queues, []
        for queue_id, pause in by_weight(queues.queues_of(topic), lambda _queue_id: 1, _ROWS_AT_ONCE):
            yield from pause
            if self._next_offset(key := (group, topic, queue_id)) < queues.max_offset(topic, queue_id):
                found.append(key)
        return found

    def _next_offset(self, queue: QueueKey) -> int:
        return max(self._batcher.next_offset(*queue) or 0, self._state.queues.min_offset(*queue[1:]))

    async def _move(self, queue: QueueKey) -> bool:
        """Move some messages out of a retry queue. Return False if no message can be moved now."""
        state = self._state
        group, topic, queue_id = queue
        config = state.topics.get(topic)
        settings = state.groups.get_pending(group)
        start = offset = self._next_offset(queue)
        end = min(state.queues.max_offset(topic, queue_id), start + MESSAGES_PER_ENTRY)
        records: list[bytes] = []
        nbytes = 0
        while offset < end:
            data = await state.reader.read_queued(state.queues, topic, queue_id, offset)
            if data is None or (records and nbytes + len(data) > bytes_per_entry(state)):
                break
            records += [data] if data else []
            nbytes += len(data)
            offset += 1
        lacks_retry_topic = state.topics.get_pending(retry_topic(group)) is None
        window = state.tables.pop_order.get(queue)
        # A pop, a reset or a deletion may have run while messages were read from the disk.
        if (
            offset == start
            or not state.is_ready_leader
            or self._next_offset(queue) != start
            or self._batcher.has_unproposed(queue)  # that pop would move the offset back, or be rejected and skipped
            or self._batcher.is_blocked(queue)
            or (window is not None and window.visible_at > state.env.clock.monotonic())  # an ordered pop has them
            or state.topics.get_pending(topic) is not config
            or state.groups.get_pending(group) is not settings
            or (lacks_retry_topic and settings is not None and settings.retry_queue_nums > 0)
            or state.groups.is_being_deleted(group)
            or state.topics.is_being_deleted(normal_topic(group, topic))
        ):
            return False
        needed: dict[str, TopicConfig] = {}
        if lacks_retry_topic and settings is not None:  # a group without retry queues gets none when a member joins
            needed[retry_topic(group)] = one_queue_topic(retry_topic(group))
        copy_of = self._for_pops if topic == retry_topic(group) else self._for_pull_consumers
        copy_of = self._for_next_group if settings is None else copy_of
        records = [data for data in records if not state.tables.is_purged(topic.encode(), decode_record(data))]
        messages = [message for data in records if (message := copy_of(group, topic, data, needed)) is not None]
        # A pop without messages only advances the offset, and later pops see it before it is committed.
        advance = ("pop", [[*queue, offset, start, 0, 0, 0]])
        with suppress(NotLeader, Overloaded, TooLarge):  # the next scan tries again
            ops = [*(("topic_put", each) for each in needed.values()), advance]
            propose_reappends(state, messages, ops, ignore_result)
        if self._next_offset(queue) == start:
            return False
        state.offsets.drop_unlogged(*queue)
        return True

    def _for_pull_consumers(
        self, group: str, topic: str, data: bytes, _needed: dict[str, TopicConfig]
    ) -> Reappend | None:
        """Return a copy of a message of the POP retry topic `topic`, addressed to `%RETRY%<group>`.

        Returns None if the message belongs to another group, which is possible because retry topic names can collide.
        """
        record = decode_record(data)
        pairs = properties_dict(record.properties)
        if b"RETRY_TOPIC" in pairs and holds_pull_retries(self._state.tables, topic):
            return None
        if not self._may_enter(group, origin := normal_topic(group, topic), pairs):
            pairs[RETURNS_TO] = NOWHERE
        pairs[b"RETRY_TOPIC"] = origin.encode()
        properties = join_properties(pairs)
        message = as_sent(record, retry_topic(group).encode(), 0)
        return message._replace(properties=properties) if len(properties) <= PROPERTIES_MAX else message

    def _for_pops(self, group: str, topic: str, data: bytes, needed: dict[str, TopicConfig]) -> Reappend | None:
        """Return a copy of a message of `%RETRY%<group>`, addressed to the POP retry topic of its original topic.

        If no pop could read it there, it becomes a dead letter. Topics that must be created are added to `needed`.
        Returns None for the POP retry of another group, whose V1 retry topic has the same name.
        """
        state, record = self._state, decode_record(data)
        origin = properties_dict(record.properties).get(b"RETRY_TOPIC")
        if origin is None and pop_readers_of(state.tables, topic):
            return None
        source = state.tables.origin_of(group, (origin or b"").decode(errors="replace"))
        target = pop_retry_queue(state, group, source, record.properties, needed)
        if target is None:
            return self._dead_letter(group, record, needed)
        return as_sent(record, target[0].encode(), target[1])

    def _dead_letter(self, group: str, record: Record, needed: dict[str, TopicConfig]) -> Reappend:
        if self._state.topics.get_pending(name := dlq_topic(group)) is None:
            needed[name] = one_queue_topic(name)
        return as_sent(record, name.encode(), 0)

    def _may_enter(self, group: str, topic: str, pairs: dict[bytes, bytes]) -> bool:
        """Return whether access control lets a retry with these properties into `topic`.

        A consumer can name any topic in a retry that it sends, and a V1 retry topic may have another group's retries.
        """
        if self._state.config.access.mode is not AccessMode.ENFORCE:
            return True
        named, allowed = (pairs.get(name, topic.encode()) for name in (b"RETRY_TOPIC", RETURNS_TO))
        return topic in possible_origins(group, named.decode(errors="replace")) and topic.encode() in allowed.split()

    def _for_next_group(self, group: str, topic: str, data: bytes, needed: dict[str, TopicConfig]) -> Reappend | None:
        """Return a copy of a deleted group's retry, addressed to its held topic, or None if the retry is dropped."""
        state, record, origin = self._state, decode_record(data), normal_topic(group, topic)
        pairs = properties_dict(record.properties)
        if topic == retry_topic(group):
            named = pairs.get(b"RETRY_TOPIC")
            if named is None:  # it may not have fitted, so this may be a task
                return self._for_pops(group, topic, data, needed)
            origin = state.tables.origin_of(group, named.decode(errors="replace"))
        config, is_task = state.topics.get_pending(origin), state.holds.is_work_queue(origin)
        # A topic that was deleted only in this Raft group may still need its retry, but a recreated one starts empty.
        is_outdated = state.tables.is_origin_deleted(group, origin, first_position(record))
        if config is not None and (is_outdated or not self._may_enter(group, origin, pairs)):
            return self._dead_letter(group, record, needed)
        # Earlier releases have not recorded the rights of a consumer that has sent a retry.
        is_trusted = state.config.access.mode is not AccessMode.ENFORCE or state.offsets.is_subscribed(group, origin)
        if config is None or not ((is_task and is_trusted) or state.holds.has_left(group, origin)):
            if is_task or state.tables.claims.covers(group, origin):  # its work queue may be in another Raft group
                return self._dead_letter(group, record, needed)
            # It waits for a group of the same name, if the offsets do.
            is_kept = config is not None and state.offsets.has_offsets(group, origin)
            target = pop_retry_queue(state, group, origin, record.properties, needed) if is_kept else None
            return target and as_sent(record, target[0].encode(), target[1])
        wanted = priority_queue(config, [record.properties])
        queue_id = state.topics.queue_to_write(origin, record.queue_offset if wanted is None else wanted)
        return as_sent(record, origin.encode(), queue_id or 0)


def pop_retry_queue(
    state: BrokerState, group: str, topic: str, properties: bytes, needed: dict[str, TopicConfig]
) -> tuple[str, int] | None:
    """Return the topic and queue through which a message of `topic` is redelivered to pops, or None if there is none.

    A retry keeps its priority, so the retry topic may need more queues. Its configuration then goes into `needed`.
    """
    origin, name = state.topics.get_pending(topic), pop_retry_topic(group, topic, RETRY_V2)
    if origin is None or topic.startswith(RETRY_TOPIC_PREFIX) or len(name) > STORED_TOPIC_LIMIT:
        return None
    queue_id = priority_queue(origin, [properties]) or 0
    config = needed.get(name) or state.topics.get_pending(name)
    if config is None or config.read_queue_nums <= queue_id:
        count = queue_id + 1
        needed[name] = replace(config or one_queue_topic(name), read_queue_nums=count, write_queue_nums=count)
    return name, queue_id
