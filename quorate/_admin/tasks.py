"""Finds Celery's queues and tasks for the CLI and the console, and determines each task's state."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Final, Literal

import trio
from attrs import evolve, frozen

from quorate._admin.consumption import Consumption, ConsumptionReader
from quorate._admin.requests import map_concurrently
from quorate._admin.search import (
    DEFERRED_TOPICS,
    FILTER_WITHIN_S,
    PAGE_MESSAGES,
    Cursors,
    MessageQuery,
    MessageSearch,
    newest_of_each,
    origin_of,
)
from quorate._admin.stored_bodies import task_of
from quorate._celery_format import DUE_MS, Task, label_of, queue_name
from quorate._limits import FRAME_BYTES
from quorate.admin import Admin
from quorate.errors import AccessDenied, NoTopic, QuorateError
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX, TIMER_TOPIC
from quorate.remoting.message import PROPERTY_TIMER_DELIVER_MS, MessageExt
from quorate.remoting.message_types import PRIORITY, topic_type
from quorate.remoting.pop_info import RETRY_V2, pop_retry_topic

NAMES_WITHIN_S: Final = 1.0
"""How long to wait for the names of queues. Without them, topics appear under their own names."""
DELIVERED_WITHIN_MS: Final = 2_000
"""A task still counts as scheduled for this long after its due time, while the broker copies it to its queue."""
COUNTED_PAGES: Final = 20
"""Brokers have no index of delayed messages by topic, so a count reads at most this many pages of all topics."""
COUNTED_PER_PAGE: Final = 100
COUNT_WITHIN_S: Final = 0.5

TaskState = Literal["waiting", "scheduled", "in_flight", "retry", "absent", "dead", "unknown"]
"""A task is absent if it was acknowledged or dismissed, or is overdue in the broker. Its records look the same then."""
STATE_WORDS: Final[dict[TaskState, str]] = {
    "waiting": "waiting",
    "scheduled": "scheduled",
    "in_flight": "running or reserved",
    "retry": "awaiting a retry",
    "absent": "not in its queue",
    "dead": "dead",
    "unknown": "unknown",
}


@frozen
class TaskStatus:
    """Where a task is. `Consumption` describes the last three fields."""

    state: TaskState
    reconsume_times: int = 0
    client_id: str | None = None
    since_ms: int | None = None


async def queue_names(admin: Admin, topics: Iterable[str], down: Collection[str] = ()) -> dict[str, str | None]:
    """Return the Celery queue of each topic that is named like one, or None if it is not one.

    A topic is left out if its settings cannot be read in time. The Raft groups in `down` are not asked.
    """
    names: dict[str, str | None] = {}

    async def ask(topic: str) -> None:
        with suppress(QuorateError):
            host = min((name for name in (await admin.route(topic)).members if name not in down), default=None)
            if host is not None and (config := await admin._config_in(host, topic, None)) is not None:
                is_queue = topic_type(config.attributes) == PRIORITY
                names[topic] = queue_name(topic, config.attributes) if is_queue else None

    with admin._client.clock.move_on_after(NAMES_WITHIN_S):
        await map_concurrently(ask, sorted({topic for topic in topics if queue_name(topic) is not None}))
    return names


class TaskReader(ConsumptionReader):
    """Reads tasks and their states."""

    async def status(self, message: MessageExt, task: Task) -> TaskStatus | None:
        """Return the state of the task in `message`, which may be any copy. None if no queue has it, as a broadcast."""
        topic, now_ms = origin_of(message), self._client.clock.wall_ms()
        if queue_name(topic) is None:
            return None
        is_retry = (task.attempt or 1) > 1
        due = message.properties.get(PROPERTY_TIMER_DELIVER_MS, "")
        if message.topic in DEFERRED_TOPICS and (not _is_time(due) or int(due) + DELIVERED_WITHIN_MS > now_ms):
            return TaskStatus("retry" if is_retry else "scheduled")
        try:
            found = await self._progress_of(await self._search.as_delivered(message), topic)
        except AccessDenied:
            return TaskStatus("unknown")
        state: TaskState
        if found.state == "consumed":  # a worker acknowledges a task that it has sent again for the rest of its delay
            state = "scheduled" if DUE_MS in message.properties and (task.eta_ms or 0) > now_ms else "absent"
        elif found.state == "waiting":
            state = "retry" if is_retry else "waiting"
        else:
            state = "dead" if found.state == "dead_letter" else "unknown" if found.state == "filtered" else found.state
        return TaskStatus(state, found.reconsume_times, found.client_id, found.since_ms)

    async def _progress_of(self, message: MessageExt, topic: str) -> Consumption:
        """Ask about a message's own place first, because it has no copies while it is unfinished there."""
        if message.topic == topic and (found := await self._state_in_queue(topic, message)).state != "consumed":
            return found
        return (await self.states(message, [topic], ()))[0]


async def count_scheduled(search: MessageSearch, topic: str) -> tuple[int | None, bool]:
    """Return how many tasks the brokers defer for a queue, or None if that is unknown, and whether that is all."""
    clock, count, after = search.clock, 0, None
    deadline = clock.monotonic() + COUNT_WITHIN_S
    with suppress(AccessDenied):
        for _ in range(COUNTED_PAGES):
            listing = await search.pending(transactions=False, limit=COUNTED_PER_PAGE, after=after)
            count += sum(each.topic == topic and not each.is_cancelled for _, each in listing.messages)
            if (after := listing.after) is None and listing.total is not None:
                return count, True
            if after is None or clock.monotonic() > deadline:
                break
    return count or None, False


async def tasks_by_id(search: MessageSearch, query: MessageQuery, topics: Sequence[str]) -> list[MessageExt] | None:
    """Find the tasks in `topics` with the id `query.key` but another key, or none because release 0.4.0 sent them.

    Returns the newest first, or None if nothing was found in the time for reading the queues and messages are left.
    """
    if (key := label_of(query.key)) != query.key:
        keyed, _ = await search.newest(evolve(query, key=key), topics, PAGE_MESSAGES)
        if keyed:
            return keyed[::-1]
    queues = {topic for topic in topics if queue_name(topic) is not None}
    places = [
        place
        for topic in sorted(queues)
        for place in (
            topic,
            DLQ_TOPIC_PREFIX + topic,
            RETRY_TOPIC_PREFIX + topic,
            pop_retry_topic(topic, topic, RETRY_V2),
        )
    ]
    found: list[MessageExt] = []

    async def read(place: str) -> None:
        cursors: Cursors | None = dict.fromkeys(await search.raft_groups()) if place == TIMER_TOPIC else None
        with suppress(NoTopic, AccessDenied):
            while cursors != {} and not (cursors and cursors.keys() <= (search.unavailable or {}).keys()):
                page = await search.page(evolve(query, topic=place, key=""), PAGE_MESSAGES, cursors)
                for each in page.messages:
                    task = task_of(each, FRAME_BYTES) if not each.keys and origin_of(each) in queues else None
                    if task is not None and task.id == query.key:
                        found.append(each)
                    await trio.lowlevel.checkpoint()  # a body may take milliseconds to decompress
                cursors = page.cursors

    with search.clock.move_on_after(FILTER_WITHIN_S) as scope:
        await map_concurrently(read, [TIMER_TOPIC, *places] if queues else [])
    return None if scope.cancelled_caught and not found else newest_of_each(found)


def why_missing(unkeyed: Sequence[MessageExt] | None) -> str:
    """Return the possible reasons why a search by key has found nothing, given the result of `tasks_by_id`."""
    text = "If it was sent, it has been finished in a work queue such as Celery's, purged, or deleted by retention"
    unread = ", or it is a task of release 0.4.0, which has no key, in a backlog that is too long to be read"
    return f"{text}{unread if unkeyed is None else ''}."


def _is_time(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < 20
