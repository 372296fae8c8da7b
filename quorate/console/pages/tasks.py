"""The tasks of one Celery queue: those that workers hold, those that are next, and why the queue is stuck."""

from __future__ import annotations

from quorate._admin.group_progress import GroupReader
from quorate._admin.requests import map_concurrently
from quorate._admin.tasks import TaskReader, count_scheduled
from quorate._celery_format import queue_name
from quorate.console.message_bodies import MessageRow
from quorate.console.page import RESPONDS_WITHIN_S, Area, Data, NotFound, Visit
from quorate.console.pages.group_diagnosis import diagnose
from quorate.console.pages.messages import open_tracer, row_with_status
from quorate.console.queue_labels import queue_labels
from quorate.errors import AccessDenied
from quorate.remoting.group_reports import UNFINISHED_MAX, UnfinishedMessage

area = Area()


@area.page("/tasks", "messages/tasks.html", section="/groups")
async def tasks(visit: Visit) -> Data:
    if queue_name(name := visit.parameter("name")) is None:
        raise NotFound(f"“{name[:200]}” is not the topic of a Celery queue.")
    tracer = await open_tracer(visit)
    progress = await GroupReader(visit.admin, visit.unavailable, RESPONDS_WITHIN_S, UNFINISHED_MAX).progress(name)
    reader = TaskReader(tracer)

    async def row_at(place: tuple[str, UnfinishedMessage]) -> MessageRow | None:
        message = await tracer.at_position(place[0], place[1].position)
        return None if message is None else await row_with_status(reader, message)

    async def rows(*, is_in_flight: bool) -> list[MessageRow] | None:
        places = [each for each in progress.unfinished if (each[1].held_ms is not None) == is_in_flight]
        try:
            return list(filter(None, await map_concurrently(row_at, places[:UNFINISHED_MAX])))
        except AccessDenied:
            return None

    scheduled, is_exact = await count_scheduled(tracer, name)
    return {
        **await queue_labels(visit, [name]),
        "group": progress.totals,
        "findings": diagnose(progress),
        "in_flight": progress.in_flight,
        "scheduled": scheduled,
        "is_scheduled_exact": is_exact,
        "held": await rows(is_in_flight=True),
        "waiting": await rows(is_in_flight=False),
    }
