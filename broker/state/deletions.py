"""Deletes topics and consumer groups together with the retry topics that depend on them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final

from broker.peer_versions import (
    DEPARTURES_SINCE,
    FENCES_SINCE,
    FLOORS_SINCE,
    POP_USERS_SINCE,
    TASK_READERS_SINCE,
    UNSEEN_RESETS_SINCE,
)
from broker.service import Done, Failure, failure_of, ignore_result
from broker.state.floors import FLOORS_PER_ENTRY, floor_operation
from broker.state.offsets import ROWS_PER_ENTRY, OffsetRow
from broker.state.pop_batches import lower_to_first
from broker.state.retry_topics import holds_pull_retries, is_shared, pop_readers_of
from broker.state.topics import dlq_topic, has_hold, owner_of, retry_topic
from broker.steps import Steps, in_parts
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX
from quorate.remoting.pop_info import RETRY, RETRY_V2, pop_retry_topic

if TYPE_CHECKING:
    from broker.state.holds import PendingNeeds
    from broker.state.machine import BrokerState
    from broker.storage.queue_state import QueueState
    from quorate.remoting.bodies import TopicConfig

TOPICS_PER_ENTRY: Final = 64
"""Each deleted topic costs every member file operations and scans of some tables."""
PURGED_ROWS_PER_ENTRY: Final = 8_192
_ROWS_PER_TOPIC: Final = 7
"""What the purge of a topic costs besides one row for each of its queues."""


def delete_topic(state: BrokerState, name: str, done: Done, *, has_returned: bool = False, user: str = "") -> None:
    """Propose the deletion of a topic, along with the retry topics that POP consumers use for it.

    It stays if `why_kept` has a reason. With `has_returned`, its group counts as deleted even if it exists.
    Work in several parts takes the turn of `user`.
    """
    topics = [] if why_kept(state, name, has_returned=has_returned) else [name, *pop_retry_topics_of(state, name)]
    if (group := owner_of(name)) is not None and state.groups.get_pending(group) is None:
        # `mqadmin deleteSubGroup` deletes the group and then its retry topic, but knows no POP retry topics.
        others = _pop_retry_topics(state, group) if name == retry_topic(group) else []
        kept = {*_kept_topics(group, _work_queues_left(state, group)), *state.holds.claimed(group)}
        topics += [topic for topic in others if topic not in kept]
    again = partial(delete_topic, state, name, done, has_returned=has_returned, user=user)
    ops = partial(remaining_holds, state, name, None) if name in topics else list
    _delete(state, user, ops, topics, done, again)


def remaining_holds(state: BrokerState, topic: str, successor: TopicConfig | None) -> list[tuple[Any, ...]]:
    """Return the operations that keep a topic's retries and dead letters if its hold ends, perhaps only here.

    `successor` is its next configuration, or None if it is deleted.
    """
    if topic not in state.holds or (successor is not None and has_hold(successor.attributes)):
        return []
    groups = (*state.holds.subscribers(topic), *state.holds.departed(topic))
    return [op for group in groups for op in state.holds.claim(group, [topic])]


def group_of(topic: str) -> str:
    """Return the consumer group of a retry or dead-letter topic. Any other name is returned as it is."""
    return owner_of(topic) or topic.removeprefix(DLQ_TOPIC_PREFIX)


def why_kept(state: BrokerState, topic: str, *, has_returned: bool = False) -> str | None:
    """Return why a deleted group's retry or dead-letter topic cannot be deleted yet, if so."""
    group = group_of(topic)
    if group == topic or (state.groups.get_pending(group) is not None and not has_returned):
        return None
    for queue in _work_queues_left(state, group):
        if topic in _kept_topics(group, [queue]):
            return f"{topic} returns a deleted group's tasks to the work queue {queue}: it stays while that exists"
    if _has_pop_retries(state, topic):
        return f"{topic} holds unfinished POP retries of an earlier release: purge it first"
    is_held = topic in state.holds or topic in state.holds.claimed(group) or state.holds.owner_of_letters(topic)
    may_have_more = _may_have_retries(state, group, topic) and (state.tables.purges.get_pending(topic) or 0) <= 0
    if (is_held or topic in state.holds.pending_needs().topics) and (may_have_more or _has_messages(state, topic)):
        return f"{topic} holds a deleted group's unfinished messages: purge it first"
    return None


def _has_pop_retries(state: BrokerState, topic: str) -> bool:
    """Return whether one group's retry topic is also the V1 retry topic of another, which has yet to finish it."""
    low, high = state.queues.offsets_of(topic, 0)
    return low < high and any(
        (state.offsets.query(group, topic, 0) or 0) < high or any(state.tables.pop.of_topic(group, topic))
        for group in pop_readers_of(state.tables, topic)
    )


def _may_have_retries(state: BrokerState, group: str, topic: str) -> bool:
    """Return whether a group's topic may look empty, although retries or pops of its readers would go with it."""
    return topic == retry_topic(group) or (topic in state.holds and any(state.offsets.groups_of(topic)))


def unpurged(state: BrokerState, topic: str) -> Iterator[QueueState]:
    """Yield the queues that may have visible or uncommitted messages. This reads no file, and so may miss a trim."""
    floor, pins = state.queues.floors.get(topic, {}).get, state.queues.pins.get(topic, {})
    for at, queue in state.queues.pending.get(topic.encode(), {}).items():
        if queue.min_offset < queue.next_offset > floor(at, 0) or at in pins:
            yield queue


def _has_messages(state: BrokerState, topic: str) -> bool:
    """Return whether a topic has visible messages, or uncommitted ones."""
    return any(
        queue.next_offset > state.queues.min_offset(topic, queue.queue_id) or state.queues.pinned(topic, queue.queue_id)
        for queue in unpurged(state, topic)
    )


def delete_group(
    state: BrokerState, name: str, done: Done, *, clean: bool, user: str = "", has_floors: bool = False
) -> None:
    """Propose the deletion of a consumer group. Repeating it changes nothing more.

    If `clean` is true, the group's offsets and retry topics are deleted too, except for those that record the
    unfinished messages of a work queue (`broker.state.departures`) or that it claims (`broker.state.claims`). Its
    dead-letter topic is always kept. Those messages return in the turn of the group's user, or else of `user`.
    `has_floors` means that `_last_floors` has just been logged in parts.
    """
    work_queues = _work_queues_left(state, name)
    again = partial(delete_group, state, name, done, clean=clean, user=user, has_floors=has_floors)
    held = list(filter(state.holds.keeps_finished, work_queues)) if clean else []
    if len(rewinds := list(islice(_rewinds(state, name, held), ROWS_PER_ENTRY + 1))) > ROWS_PER_ENTRY:
        due = (row for row in _rewinds(state, name, held) if (state.offsets.query(*row[:3]) or 0) > row[3])
        if len(rewinds := list(islice(due, ROWS_PER_ENTRY))) == ROWS_PER_ENTRY:
            _log_in_parts(state, user, [[("offsets", rewinds)]], done, again)
            return
    if not has_floors and sum(_floor_rows(state, name, each) for each in work_queues) > ROWS_PER_ENTRY:
        parts = _last_floors(state, name, work_queues, state.holds.pending_needs)
        _log_in_parts(state, user, parts, done, partial(again, has_floors=True))
        return
    floors = _last_floors(state, name, [] if has_floors else work_queues, cache(state.holds.pending_needs))
    kept = {*_kept_topics(name, work_queues), *state.holds.claimed(name)}
    ops: list[tuple[Any, ...]] = [*chain.from_iterable(floors), ("group_del", name, clean and not kept)]
    if kept and not state.raft.older_members(DEPARTURES_SINCE):
        ops.append(("group_left", name, work_queues, sorted(kept) if clean else None))
    ops[:0] = [("offsets", rewinds)] if rewinds else []
    if not state.raft.older_members(TASK_READERS_SINCE):
        upgraded = filter(state.holds.is_work_queue, work_queues)
        ops[:0] = [("tasks_begin", each) for each in upgraded if not state.tables.task_readers.has_begun(each)]
    for topic in (retry_topic(name), dlq_topic(name)) if state.groups.get_pending(name) else ():
        is_held = topic in state.holds.claimed(name) or topic in state.holds
        purged_at = state.tables.purges.get_pending(topic) or 0
        if is_held and _may_have_retries(state, name, topic) and purged_at > 0:
            ops.insert(0, ("topic_purge", topic, -purged_at))  # only a later purge gives the retries up
    if (shared := retry_topic(name)) not in kept and _has_pop_retries(state, shared):
        kept.add(shared)
        if holds_pull_retries(state.tables, shared) and (clean or not state.offsets.has_any_of(name)):
            # An offset marks the topic as shared, so that the other group does not pop this one's retries.
            ends = {each: state.holds.pending_end(shared, each) for each in state.queues.queues_of(shared)}
            ops.append(("offsets", [[name, shared, each, end if clean else 0] for each, end in ends.items()]))
    topics = [retry_topic(name), *_pop_retry_topics(state, name)] if clean else []
    topics = [topic for topic in topics if topic not in kept and not state.holds.may_hold(topic)]
    owner = state.tables.pop_users.get_pending(name) or user
    if work_queues and owner and not state.raft.older_members(POP_USERS_SINCE):
        ops.append(("pop_user", name, owner))
    _delete(state, user, ops.copy, topics, done, again)


def _rewinds(state: BrokerState, group: str, topics: list[str]) -> Iterator[OffsetRow]:
    """Yield the offsets with which a group of the same name starts at the first message, as if it had none."""
    for topic in topics:
        row, used = state.offsets.row_of(group, topic), state.queues.pending.get(topic.encode(), {})
        for at in [at for at, offset in row.items() if offset > 0 or (not offset and at in used)]:
            yield [group, topic, at, state.queues.min_offset(topic, at)]


def _work_queues_left(state: BrokerState, group: str) -> list[str]:
    """Return the work queues that keep a deleted group's unfinished messages."""
    if state.raft.older_members(DEPARTURES_SINCE) and not state.holds.keeps_progress(group):
        return []  # an older member keeps all offsets of a group, or none
    read = state.offsets.topics_of(group) + [topic for each, topic in state.holds.starting() if each == group]
    topics = (topic for topic in read if not state.topics.is_being_deleted(topic))
    # A deleted group may return for a moment, as a forgotten worker. What it had left still belongs to the queue.
    left, leaves_tasks = state.tables.departures, state.holds.leaving_tasks(group)
    return [each for each in topics if leaves_tasks(each) or left.has(group, each)]


def _kept_topics(group: str, work_queues: list[str]) -> set[str]:
    retries = (pop_retry_topic(group, topic, form) for topic in work_queues for form in (RETRY, RETRY_V2))
    return {*work_queues, *retries, retry_topic(group)} if work_queues else set()


def _last_floors(
    state: BrokerState, group: str, work_queues: list[str], pending_needs: Callable[[], PendingNeeds]
) -> Iterator[list[tuple[Any, ...]]]:
    """Yield the operations that hide what a group has finished in the work queues that it is the last to leave.

    The floor stops at a task in flight, so groups that were deleted earlier also skip ahead, in case they return.
    Each part is valid only in the step in which it is yielded.
    """
    for topic in work_queues:
        for queue_ids, _pause in in_parts(list(state.offsets.row_of(group, topic)), FLOORS_PER_ENTRY):
            yield from _last_floors_in(state, group, topic, queue_ids, pending_needs)


def _last_floors_in(
    state: BrokerState, group: str, topic: str, queue_ids: Sequence[int], pending_needs: Callable[[], PendingNeeds]
) -> Iterator[list[tuple[Any, ...]]]:
    holds, offsets = state.holds, state.offsets
    if not (finished := _finished_by_last(state, group, topic, queue_ids)):
        yield []
        return
    first: dict[int, int] = {}
    for each in (group, *(departed := holds.departed(topic))):
        lower_to_first(first, state.tables.pop.of_topic(each, topic))
    floors = {at: min(first.get(at, to), to, state.queues.max_offset(topic, at)) for at, to in finished.items()}
    needs = pending_needs()
    yield [] if topic in needs.topics or topic in needs.offsets else [floor_operation(topic, floors, is_purge=True)]
    for part, _pause in in_parts(departed, max(1, ROWS_PER_ENTRY // len(finished))) if departed else ():
        finished = _finished_by_last(state, group, topic, queue_ids)
        skipped = [
            [each, topic, queue_id, offset]
            for each in part
            if holds.has_left(each, topic)
            for queue_id, offset in finished.items()
            if (offsets.query(each, topic, queue_id) or 0) < offset
        ]
        yield [("offsets", skipped)] if skipped else []


def _floor_rows(state: BrokerState, group: str, topic: str) -> int:
    """Return the most rows that `_last_floors` examines for a topic."""
    groups = 1 + len(state.tables.departures.groups.get(topic, ()))
    return groups * max(_ROWS_PER_TOPIC, len(state.offsets.row_of(group, topic)))


def _finished_by_last(state: BrokerState, group: str, topic: str, queue_ids: Iterable[int]) -> dict[int, int]:
    """Return a group's offsets in a work queue if it is the last subscriber, and they show what is finished.

    Where filters may have skipped tasks, they do not. Only committed offsets and deletions count, because only their
    filters and moves are known.
    """
    holds = state.holds
    if (
        state.groups.get_pending(group) is None
        or state.topics.is_being_deleted(topic)
        or state.tables.task_readers.is_filtered(topic)
        or not (holds.is_work_queue(topic) and holds.are_subscribers_known(topic))
        or any(each != group for each in holds.subscribers(topic))
    ):
        return {}
    row = state.offsets.row_of(group, topic)
    return {at: min(to, holds.polled_to(topic, at)) for at in queue_ids if (to := row.get(at, 0)) > 0}


def pop_retry_topics_of(state: BrokerState, topic: str) -> list[str]:
    """Return the retry topics that POP consumers of any group use for `topic` alone."""
    v2 = [name for name in state.topics.starting_with(RETRY_TOPIC_PREFIX) if name.endswith(f"+{topic}")]
    return v2 + _own_v1_topics(state, ((group, topic) for group in state.offsets.groups_of(topic)))


def _pop_retry_topics(state: BrokerState, group: str) -> list[str]:
    v2 = state.topics.starting_with(pop_retry_topic(group, "", RETRY_V2))
    return v2 + _own_v1_topics(state, ((group, topic) for topic in state.offsets.topics_of(group)))


def _own_v1_topics(state: BrokerState, consumed: Iterable[tuple[str, str]]) -> list[str]:
    """Return the POP retry topics of the (group, topic) pairs in `consumed`, as named in RocketMQ's old V1 scheme.

    That scheme can give different groups the same retry topic. Such shared topics are left out.
    """
    names = ((group, pop_retry_topic(group, topic, RETRY)) for group, topic in consumed)
    return [
        name for group, name in names if state.topics.get_pending(name) and not is_shared(state.tables, group, name)
    ]


def _delete(
    state: BrokerState,
    user: str,
    ops: Callable[[], list[tuple[Any, ...]]],
    topics: list[str],
    done: Done,
    again: Callable[[], None],
) -> None:
    """Log `ops()` and the deletion of `topics`. If those are many, the entry only purges the last, which go later.

    If even the purges are too many for one entry, it has only some of them. `again` then repeats the whole request.
    """
    count = len(topics) if state.raft.older_members(FLOORS_SINCE) else TOPICS_PER_ENTRY
    later = [topic for topic in topics[count:] if not state.topics.is_being_deleted(topic)]

    def logged(failure: Failure | None) -> None:
        if later and failure is None:
            state.steps.start_for(user, _delete_if_empty(state, later), ignore_result)
        done(failure)

    if (purges := purge_in_parts(state, user, later, done, again)) is not None:
        _propose(state, ops() + purges, topics[:count], logged)


def purge_in_parts(
    state: BrokerState, user: str, topics: list[str], failed: Callable[[Failure], None], again: Callable[[], None]
) -> list[tuple[Any, ...]] | None:
    """Return the purges of `topics` if they fit into one entry. Otherwise log some, and call `again` afterwards."""
    purges: list[tuple[Any, ...]] = []
    rows = 0
    for topic in filter(partial(_has_messages, state), topics):
        queues, room = unpurged(state, topic), max(0, PURGED_ROWS_PER_ENTRY - rows)
        if ends := {queue.queue_id: queue.next_offset for queue in islice(queues, room)}:
            purges.append(floor_operation(topic, ends, is_purge=True))
            rows += _ROWS_PER_TOPIC + len(ends)
        if next(queues, None) is not None:
            _log_in_parts(state, user, [purges], failed, again)
            return None
    return purges


def _log_in_parts(
    state: BrokerState,
    user: str,
    parts: Iterable[list[tuple[Any, ...]]],
    failed: Callable[[Failure], None],
    again: Callable[[], None],
) -> None:
    """Log the parts in entries that each wait for the commit of the previous one, and then call `again`."""

    def steps() -> Steps[Failure | None]:
        rest = iter(parts)
        while (ops := _next_entry(state.steps.one_step(rest))) is not None:
            failure: Failure | None = (yield partial(state.proposer.propose_ops, ops)) if ops else None
            yield None
            if failure is not None:
                return failure
        return None

    state.steps.start_for(user, steps(), lambda failure: again() if failure is None else failed(failure))


def _next_entry(parts: Iterator[list[tuple[Any, ...]]]) -> list[tuple[Any, ...]] | None:
    """Join small parts of floors, because each entry waits for a turn and a commit. Return None if there is no part."""
    ops, rows = None, 0
    for part in parts:
        ops = ops or []
        ops += part
        rows += sum(ROWS_PER_ENTRY if op[0] == "offsets" else _ROWS_PER_TOPIC + len(op[2]) for op in part)
        if rows >= ROWS_PER_ENTRY:
            break
    return ops


def _delete_if_empty(state: BrokerState, topics: list[str]) -> Steps[None]:
    """Delete purged topics a few at a time, unless they are in use again. A change of leader leaves the rest empty."""
    for part, _pause in in_parts(topics, TOPICS_PER_ENTRY // 4):
        yield None
        while state.is_ready_leader and any(map(state.topics.is_being_deleted, state.topics.pending_keys())):
            yield state.proposer.after_in_flight
            yield None
        empty = [topic for topic in part if state.topics.get_pending(topic) and not _has_messages(state, topic)]
        if empty and (yield partial(_propose, state, [], empty)) is not None:
            return


def _propose(state: BrokerState, ops: list[tuple[Any, ...]], topics: list[str], done: Done) -> None:
    existing = [topic for topic in dict.fromkeys(topics) if state.topics.get_pending(topic) is not None]
    if not state.raft.older_members(UNSEEN_RESETS_SINCE):
        ops += [("topic_reset", topic) for topic in existing]
    ops += [("topic_del", topic) for topic in existing]
    if existing and not state.raft.older_members(FENCES_SINCE):
        try:
            position = state.raft.position_for(0)
        except (NotLeader, Overloaded, TooLarge) as error:
            done(failure_of(error))
            return
        ops += [("topic_fence", topic, position) for topic in existing]
        ops += state.proposer.after_deletions(set(existing))
    state.proposer.propose_ops(ops, done)
