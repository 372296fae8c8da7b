"""The pages of consumer groups: the list, one group with the causes of its lag, and the offset reset."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from quorate._admin.group_progress import GroupLag, GroupProgress
from quorate._admin.groups import OffsetReset, ResetTo
from quorate._admin.requests import map_concurrently
from quorate.console.group_totals import GroupTotals, Totals, pairs_of
from quorate.console.history import Figures, Histories
from quorate.console.page import (
    PAGE_ROWS,
    RESPONDS_WITHIN_S,
    Area,
    Data,
    Done,
    Fields,
    Paged,
    Rejected,
    Visit,
    url,
)
from quorate.console.pages.group_diagnosis import (
    BEHIND_MS,
    MANY_RETRIES,
    STALLED_MS,
    diagnose,
    mismatched_topics,
    stalled_queues,
)
from quorate.console.queue_labels import queue_labels
from quorate.console.render import number, plural
from quorate.errors import NoGroup
from quorate.remoting.attributes import GROUP_ATTRIBUTES
from quorate.remoting.codes import RETRY_TOPIC_PREFIX
from quorate.remoting.message import MessageQueue

area = Area()

EVERY_S: Final = 2.0
AGES_COST: Final = 4
"""How much more work a query with ages is than one without."""
OFFSET_MAX: Final = 2**63 - 1
SORT_KEYS: Final[dict[str, Callable[[GroupLag], float | None]]] = {
    "lag": lambda row: row.lag,
    "name": lambda _row: 0,
    "members": lambda row: row.members,
    "consumed": lambda row: row.consumed_rate,
    "retries": lambda row: row.retries,
    "dead": lambda row: row.dead_letters,
}
"""The list is sorted by one of these figures in descending order, and then by name."""
_LIST_CONSTANTS: Final[Data] = {"_behind_ms": BEHIND_MS, "_many_retries": MANY_RETRIES, "_attributes": GROUP_ATTRIBUTES}


@area.page("/groups", "groups/list.html", every_s=EVERY_S)
async def groups(visit: Visit) -> Data:
    data = {"groups": None, "summary": None, "has_older_brokers": False, "_patterns": [], **_LIST_CONSTANTS}
    if not visit.may("/"):
        return {**data, **await _own_groups(visit)}
    totals = await visit.console.state(GroupTotals).get(visit)
    if totals is None:
        return data
    figure = SORT_KEYS.get(visit.query.get("sort", ""), SORT_KEYS["lag"])
    key = "group list", totals.as_of_ms, *(visit.query.get(name) for name in ("sort", "q", "page"))
    paged, summary = await visit.shared(key, totals.reuse_s, partial(_page_of, totals, figure))
    # Only the groups of this page get an age, because the brokers must read a message for each that lags. Their
    # figures are thus current even if the totals are minutes old.
    names = tuple(sorted(row.group for row in paged.rows if row.lag or totals.reuse_s > EVERY_S))
    load = partial(_aged, names, dict(visit.unavailable))
    aged = await visit.shared(("group ages", names), visit.reuse_s("aged", EVERY_S), load) if names else {}
    rows = sorted((aged.get(row.group, row) for row in paged.rows), key=lambda row: -(figure(row) or 0))
    visit.memory["aged"] = AGES_COST * pairs_of(list(aged.values()))
    return {
        **data,
        **await queue_labels(visit, (row.group for row in rows)),
        "groups": Paged(rows, paged.total, paged.number),
        "summary": summary,
        "has_older_brokers": any(row.members is None for row in totals.rows),
    }


async def _own_groups(visit: Visit) -> Data:
    """List the groups that the viewer's rules name, for a viewer who may not list all."""
    names, patterns = visit.rights.named("/group")
    paged = visit.paginate(list(filter(visit.matches, names)))

    async def totals_of(name: str) -> GroupLag | None:
        try:
            return (await visit.shared(("group", name), EVERY_S, partial(_progress, name))).totals
        except NoGroup:
            return None

    rows = [row for row in await map_concurrently(totals_of, paged.rows) if row is not None]
    return {
        "groups": Paged(rows, paged.total, paged.number),
        "_patterns": patterns,
        **await queue_labels(visit, paged.rows),
    }


async def _page_of(
    totals: Totals, figure: Callable[[GroupLag], float | None], visit: Visit
) -> tuple[Paged[GroupLag], dict[str, int]]:
    """Return the requested page of the list, and the summary of all groups."""
    matching = [row for row in totals.rows if visit.matches(row.group, *row.topics)]
    return visit.paginate(sorted(matching, key=lambda row: -(figure(row) or 0))), {
        "groups": len(totals.rows),
        "online": sum(bool(row.members) for row in totals.rows),
        "lagging": sum(bool(row.lag) for row in totals.rows),
        "lag": sum(row.lag or 0 for row in totals.rows),
        "abandoned": sum(bool(row.lag) and row.members == 0 for row in totals.rows),
        "dead_letters": sum(row.dead_letters or 0 for row in totals.rows),
    }


async def _aged(names: Sequence[str], down: dict[str, str], visit: Visit) -> dict[str, GroupLag]:
    """Return the totals of the named groups with their ages, without asking the Raft groups in `down`."""
    unavailable = dict(down)
    rows = await visit.admin.group_lags(names, with_ages=True, unavailable=unavailable, timeout=RESPONDS_WITHIN_S)
    visit.unavailable.update(unavailable.items() - down.items())
    return {row.group: row for row in rows}


@area.page("/group", "groups/group.html", every_s=EVERY_S, section="/groups")
async def group(visit: Visit) -> Data:
    name = visit.parameter("name")
    found = await visit.shared(("group", name), visit.reuse_s("group", EVERY_S), partial(_progress, name))
    visit.memory["group"] = len(found.queues) + AGES_COST * len(found.members)
    # Every group has a retry topic, which is of no interest until a message fails.
    queues = [queue for queue in found.queues if queue.end or not queue.topic.startswith(RETRY_TOPIC_PREFIX)]
    shown = {queue.topic for queue in queues}
    topics = sorted((topic for topic in found.topics if topic.topic in shown), key=lambda topic: -(topic.lag or 0))
    if len(queues) > PAGE_ROWS:
        queues.sort(key=lambda queue: -(queue.lag or 0))
    owned: Counter[str] = Counter()
    owned_lag: Counter[str] = Counter()
    for queue in queues:
        for owner in queue.owners:
            owned[owner] += 1
            owned_lag[owner] += queue.lag or 0
    return {
        **await queue_labels(visit, [name, *(topic for topic in shown if name in topic)]),
        "group": found.totals,
        "findings": diagnose(found),
        "topics": visit.paginate(topics, 10, "topics_page"),
        "members": visit.paginate(found.members, 20, "members_page"),
        "queues": visit.paginate(queues),
        "delayed_keys": visit.paginate(found.delayed_keys, 10, "delayed_page"),
        "history": visit.viewer.state(Histories).of(visit, ("group", name), _figures(found), partial(_sample, name)),
        "_owned": owned,
        "_owned_lag": owned_lag,
        "_stalled": stalled_queues(found),
        "_mismatched": mismatched_topics(found),
        "_are_owners_known": all(member.queues is not None for member in found.members) and bool(owned),
        "_behind_ms": BEHIND_MS,
        "_stalled_ms": STALLED_MS,
    }


async def _progress(name: str, visit: Visit) -> GroupProgress:
    visit.unavailable.update(await visit.unregistered())
    return await visit.admin.group_progress(name, unavailable=visit.unavailable, timeout=RESPONDS_WITHIN_S)


def _figures(progress: GroupProgress) -> Figures:
    return progress.totals.produced_rate, progress.totals.consumed_rate, progress.totals.lag


async def _sample(name: str, visit: Visit) -> Figures:
    return _figures(await visit.shared(("group", name), EVERY_S, partial(_progress, name)))


# -------------------------------------------------------------------------------------------------------- offset resets


@area.page("/group/reset", "groups/reset.html", section="/groups")
async def reset_form(visit: Visit) -> Data:
    name, topic = visit.parameter("name"), visit.parameter("topic")
    return {"group": name, "topic": topic, "queues": list(await _queues_of(visit, topic))}


@area.action("/group/reset")
async def reset(visit: Visit) -> Done:
    """Preview a reset, and after confirmation apply exactly the offsets that the preview showed."""
    name, topic = visit.parameter("name"), visit.parameter("topic")
    queues = await _queues_of(visit, topic)
    if "_confirmed" not in visit.form:
        planned = await _plan(visit, name, topic, queues)
        plan = " ".join(f"{_label(each)}={each.to_offset}" for each in planned)
        visit.form = Fields([("plan", plan)])
        visit.confirm(
            f"Reset the offsets of {name}?",
            f"Nothing has changed yet. In topic {topic}, the group will {_effect(planned)}.",
            button="Apply reset",
            template="groups/preview.html",
            resets=planned,
        )
    offsets: dict[MessageQueue, int] = {}
    for label, _, offset in (item.rpartition("=") for item in visit.field("plan").split()):
        if label not in queues or not offset.isdecimal() or len(offset) > len(str(OFFSET_MAX)):
            raise Rejected("The topic's queues have changed since the preview, so nothing was reset. Preview it again.")
        offsets[queues[label]] = int(offset)
    applied = await visit.admin.reset_offsets(name, topic, offsets)
    lines = [
        f"{_label(each)}: {'no offset' if each.from_offset is None else number(each.from_offset)} → "
        f"{number(each.to_offset)}, {number(each.skipped)} skipped, {number(each.repeated)} repeated"
        for each in applied
    ]
    text = f"The offsets were reset. In topic {topic}, the group will {_effect(applied)}."
    if down := ", ".join(sorted(await visit.unregistered())):
        text += f" Raft group {down} is down, so any queues there were not reset."
    return Done(text, to=url("/group", name=name), kind="warn" if down else "ok", details=lines)


async def _queues_of(visit: Visit, topic: str) -> dict[str, MessageQueue]:
    """Return the topic's readable queues by labels such as "broker-a/0"."""
    return {_label(queue): queue for queue in sorted((await visit.admin.route(topic)).readable)}


async def _plan(visit: Visit, name: str, topic: str, queues: dict[str, MessageQueue]) -> list[OffsetReset]:
    """Return the effect of the posted reset form on each queue that it selects, without changing anything."""
    label, kind = visit.form.get("queue", ""), visit.form.get("to", "")
    if not queues:
        raise Rejected(f"Topic {topic} has no readable queue. Restore its read permission first.")
    if label and label not in queues:
        raise Rejected("Choose one of the topic's queues.", "queue")
    to: ResetTo
    if kind in ("latest", "earliest"):
        to = "latest" if kind == "latest" else "earliest"
        # A value that would be ignored suggests that the user forgot to change the position.
        if unused := next((field for field in ("time", "offset") if visit.form.get(field, "").strip()), None):
            raise Rejected(f"To use this {unused}, choose it as the position. Otherwise, clear it.", unused)
    elif kind == "time":
        to = visit.time("time")
    elif kind == "offset":
        offset = visit.integer("offset", 0, OFFSET_MAX)
        if not label and len(queues) > 1:
            raise Rejected("Choose one queue, because each queue has its own offsets.", "queue")
        to = {queues[label or next(iter(queues))]: offset}
    else:
        raise Rejected("Choose a position.", "to")
    planned = await visit.admin.reset_offsets(name, topic, to, preview=True)
    return [each for each in planned if label in ("", _label(each))]


def _label(queue: MessageQueue | OffsetReset) -> str:
    return f"{queue.broker_name}/{queue.queue_id}"


def _effect(resets: Sequence[OffsetReset]) -> str:
    """Describe what `resets` make a group do, as the end of a sentence that begins with "The group will"."""
    skipped, repeated = sum(each.skipped for each in resets), sum(each.repeated for each in resets)
    parts = [f"skip {plural(skipped, 'message')}"] if skipped else []
    parts += [f"consume {plural(repeated, 'message')} again"] if repeated else []
    in_flight = sum(each.in_flight for each in resets)
    rest = f", but still get {plural(in_flight, 'popped message')} again unless acknowledged" if in_flight else ""
    return (" and ".join(parts) or "neither skip nor repeat a message") + rest
