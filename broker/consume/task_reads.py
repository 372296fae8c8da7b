"""Decides, on the leader, to which filter a commit in a work queue is credited, if to any.

The only evidence is what the broker has served. Without it, a commit is rejected if members will read the tasks again,
and otherwise its tasks are counted as skipped.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any, Final

from attrs import define

from broker.access.service import AccessService
from broker.consume.clients import ClientTable
from broker.consume.subscribers import Subscribers
from broker.peer_versions import TASK_READERS_SINCE
from broker.service import Caller, ErrorCode, Failure
from broker.shares import RecentRows, user_of
from broker.state.machine import BrokerState
from broker.state.pop_batches import QueueKey
from broker.state.task_readers import Filters, credit_size
from quorate.remoting.attributes import WORK_QUEUE
from quorate.remoting.bodies import TopicConfig
from quorate.runtime.collector import uncollected

QUEUES_MAX: Final = 50_000
READERS_MAX: Final = 4
"""How many connections are remembered for a group in one queue."""
FILTERS_MAX: Final = 256


@define
class _Read:
    """The range that a connection has been served since it last changed its filter."""

    filter_hash: int
    start: int
    end: int


class TaskReads:
    """Remembers the latest pulls from work queues. A full table drops a row of the user that has the most."""

    def __init__(
        self,
        state: BrokerState,
        clients: ClientTable,
        subscribers: Subscribers,
        flush_pops: Callable[[], None],
        access: AccessService,
    ) -> None:
        self._flush_pops = flush_pops
        self._access = access
        self._state = state
        self._clients = clients
        self._subscribers = subscribers
        self._reads: RecentRows[QueueKey, dict[str, _Read]] = RecentRows(QUEUES_MAX)
        """By queue and client address."""
        self._filters: RecentRows[int, Filters] = RecentRows(FILTERS_MAX)
        """By hash, because a filter may be too long to keep for each read."""
        self._served: RecentRows[tuple[QueueKey, str, int], tuple[int, int]] = RecentRows(QUEUES_MAX)
        """On a follower, the range of the latest pull by queue, client address and filter hash."""
        self._popped: RecentRows[tuple[str, str], None] = RecentRows(QUEUES_MAX)
        """Each (group, topic) whose latest read was a pop. Members that pop commit no offsets."""
        state.on_leading.append(self._reads.clear)  # another leader may have served those connections since

    def is_changing(self, key: QueueKey) -> bool:
        """Return whether commits need evidence. No pull may bypass the pull service then."""
        return self._state.holds.is_work_queue(key[1]) and self._subscribers.is_changing(*key)

    def _reached(self, key: QueueKey) -> int:
        offsets = self._state.offsets
        return max(offsets.uncommitted(*key) or offsets.query(*key) or 0, self._state.queues.min_offset(*key[1:]))

    def note_filter(self, group: str, topic: str, filters: Filters, user: str) -> None:
        """Log a group's filters if they are new, behind the pops that have skipped by the former ones."""
        if self._subscribers.is_new_filter(group, topic, filters):
            self._flush_pops()
            self._subscribers.note_filter(group, topic, filters, user)

    def note_pop(self, user: str, group: str, topic: str) -> None:
        self._popped.put(user, (group, topic), None)

    def note_pull(self, caller: Caller, key: QueueKey, offset: int, filters: Filters) -> int | None:
        """Record a pull. Return the offset to which it must go back, if it may be ahead because of a former filter."""
        self._popped.pop(key[:2])
        self.note_filter(*key[:2], filters, user := user_of(caller.principal))
        self._filters.put(user, used := hash(str(filters)), filters)
        self._reads.put(user, key, reads := self._reads.get(key) or {})
        read = reads.pop(caller.peer_text, None)
        # Except during a change, what the cache has served shows only in the offset of a later pull.
        has_gap = read is not None and offset > read.end and self.is_changing(key)
        if read is None or read.filter_hash != used or offset < read.start or has_gap:
            read = _Read(used, offset, offset)
        read.end = max(read.end, offset)
        reads[caller.peer_text] = read
        if len(reads) > READERS_MAX:
            del reads[next(iter(reads))]
        is_ahead = self.is_changing(key) and read.start > self._reached(key)
        return self._reached(key) if is_ahead and self._subscribers.is_deployed(*key[:2]) else None

    def note_served(self, caller: Caller, key: QueueKey, served: tuple[int, int], filters: Filters) -> None:
        """Record the (start, end) of a response. It extends only a range that it adjoins."""
        read, used = (self._reads.get(key) or {}).get(caller.peer_text), hash(str(filters))
        if not self._state.is_ready_leader:
            self._served.put(user_of(caller.principal), (key, caller.peer_text, used), served)
        elif read is not None and read.filter_hash == used and served[0] <= read.end:
            read.end = max(read.end, served[1])

    def last_served(self, caller: Caller, key: QueueKey, filters: Filters | None) -> tuple[int, int] | None:
        """Return what this follower reports to the leader with a connection's next pull."""
        return self._served.get((key, caller.peer_text, hash(str(filters))))

    def _converts(self, old: TopicConfig | None, new: TopicConfig) -> bool:
        before, after = (each is not None and WORK_QUEUE.of(each.attributes or {}) == "true" for each in (old, new))
        return after and not before and not self._state.raft.older_members(TASK_READERS_SINCE)

    def is_beginning(self, topic: str) -> bool:
        """Return whether a topic is about to become a work queue. Progress would enter its accounts unexamined."""
        topics = self._state.topics
        config = topics.get_pending(topic) if topics.is_pending(topic) and topics.get(topic) else None
        return config is not None and self._converts(topics.get(topic), config)

    @property
    def scanned_rows(self) -> int:
        """The rows of other topics that the conversion of a topic examines."""
        return len(self._reads) + self._state.offsets.uncommitted_count

    def beginning(self, config: TopicConfig) -> list[tuple[Any, ...]]:
        """Return the operations that start a topic's accounts, if `config` makes it a work queue."""
        state, topic = self._state, config.topic_name
        if not self._converts(state.topics.get_pending(topic), config):
            return []
        self._flush_pops()
        state.proposer.log_offsets()  # these were reached with unknown filters
        for key in [key for key, _reads in self._reads.items() if key[1] == topic]:
            self._reads.pop(key)  # no pull was recorded since it was a work queue
        # Anyone may have read the backlog, with any filter and on any node. So commits within it need evidence.
        queues = state.queues.pending.get(topic.encode(), {}).items()
        with uncollected():
            ends = [(at, each.next_offset) for at, each in queues if each.min_offset < each.next_offset]
        ops: list[tuple[Any, ...]] = [("tasks_begin", topic, ends)]
        for key in state.offsets.uncommitted_in(topic):
            if offset := state.offsets.unlogged(*key):  # it was held back or rejected, and follows the conversion
                ops.append(("tasks_read", *key, state.offsets.query(*key) or 0, offset, None))
        return ops

    def ending(self, config: TopicConfig) -> list[tuple[Any, ...]]:
        """Return the operations that close a work queue's accounts, if `config` makes it another kind of topic."""
        old = self._state.topics.get_pending(config.topic_name)
        if old is None or not self._converts(config, old):
            return []
        self._flush_pops()
        self._state.proposer.log_offsets()
        return [("tasks_end", config.topic_name)]

    def skipping(self, moves: Mapping[QueueKey, int], *, is_clone: bool = False) -> list[tuple[Any, ...]]:
        """Return the operations that record moves to these offsets over tasks which the group has not received.

        Only the last subscriber that has yet to pass a task can give it up, and a clone gives up nothing.
        """
        state, others = self._state, cache(self._slowest_other)
        ops: list[tuple[Any, ...]] = []
        for key, offset in () if state.raft.older_members(TASK_READERS_SINCE) else moves.items():
            if state.holds.is_work_queue(key[1]) and (start := self._reached(key)) < offset:
                start = start if is_clone else max(start, others(*key[:2])(key[2], offset))
                ops += [("tasks_read", *key, start, offset, None)] * (start < offset)
        return ops

    def _slowest_other(self, group: str, topic: str) -> Callable[[int, int], int]:
        """Return a function from a queue id and a default to the other subscribers' lowest offset in that queue.

        It does the work of `_reached`, which is too slow for all offsets of a topic.
        """
        offsets = self._state.offsets
        rows = [(each, offsets.row_of(each, topic)) for each in self._state.holds.subscribers(topic) if each != group]
        uncommitted: defaultdict[int, dict[str, int | None]] = defaultdict(dict)
        for key in offsets.uncommitted_in(topic):
            uncommitted[key[2]][key[0]] = offsets.uncommitted(*key)

        def slowest(queue_id: int, default: int) -> int:
            newer = uncommitted[queue_id].get
            return min([newer(each) or row.get(queue_id, 0) for each, row in rows], default=default)

        return slowest

    def advance(self, caller: Caller, key: QueueKey, offset: int, *, is_tool: bool = False) -> Failure | None:
        """Account for the tasks that a commit of `offset` passes, or return why it must not be stored."""
        (group, topic, _queue_id), is_changing = key, self.is_changing(key)
        connected = self._clients.consumer_group(group)
        is_member = connected is not None and caller in connected.members
        # On a new connection or at a new leader, a member may commit before its first heartbeat and its first pull.
        is_member |= not is_tool and self._subscribers.is_deployed(group, topic)
        reads = self._reads.get(key) or {}
        is_reader = (is_member and (group, topic) not in self._popped) or caller.peer_text in reads
        holds, log = self._state.holds, partial(self._log, caller, key)
        is_filtered = holds.is_work_queue(topic) and self._state.tables.task_readers.is_filtered(topic)
        if not (is_changing or is_reader):  # such as `mqadmin cloneGroupOffset`, whose source may have skipped tasks
            has_source = is_filtered and any(each != group for each in holds.subscribers(topic))
            return log(self.skipping({key: offset}, is_clone=has_source or bool(holds.departed(topic))))
        if not (is_changing or is_filtered) or offset <= (start := self._reached(key)):
            return None
        present = hash(str(self._subscribers.filter_of(group, topic)))
        served = {peer: each.filter_hash for peer, each in reads.items() if each.start <= start and offset <= each.end}
        own = served.get(caller.peer_text)
        if not is_changing and own in (None, present):  # an unfiltered pull may have outlasted the change
            return None
        if is_changing and self._subscribers.is_deployed(group, topic):
            reported = connected.reported_by(caller, topic) if connected else None
            # A client may commit on another connection than it pulls on.
            used = hash(str(reported.filters)) if own is None and reported else own
            if used == present and present in served.values():
                # Java's lite pull consumer repeats its former offset, while the new filter's tasks are only prefetched.
                member = connected.members.get(caller) if connected else None
                return log([] if member and member.is_pushed else [("tasks_read", *key, start, offset, None)])
            if used is not None or present not in served.values():
                self._clients.changes += 1  # a pull that was cached before a rewind would leave no evidence
                problem = f"group {group} now reads the work queue {topic} with another filter"
                return Failure(ErrorCode.SUBSCRIPTION_OUTDATED, f"{problem}: pull with that, then commit")
        return log([("tasks_read", *key, start, offset, None if own is None else self._filters.get(own))])

    def _log(self, caller: Caller, key: QueueKey, ops: list[tuple[Any, ...]]) -> Failure | None:
        """Log a commit's credit, if it has one. Without room, the last one is extended, with an unknown filter."""
        outcome: list[Failure | None] = []
        for *head, start, end, filters in ops:
            if self._access.check_credit(caller.principal, *key[:2], credit_size(filters), (key[2], start)) is not None:
                start, filters = self._state.tables.task_readers.adjoining(key, start), None
            self._state.proposer.propose_ops([(*head, start, end, filters)], outcome.append)
        return outcome[0] if outcome else None
