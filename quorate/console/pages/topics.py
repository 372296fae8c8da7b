"""The topic list and the page of one topic, with its live tail and the forms that create, change and delete topics."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import msgspec
from attrs import frozen

from quorate._admin.requests import map_concurrently
from quorate._admin.times import format_time
from quorate._admin.topic_reports import TopicReader, TopicState
from quorate._admin.topics import cluster_topics
from quorate.console.history import Figures, Histories
from quorate.console.message_bodies import MessageRow, row_of
from quorate.console.page import PAGE_ROWS, Area, Data, Done, NotFound, Paged, Rejected, Visit, url
from quorate.console.queue_labels import queue_labels
from quorate.console.render import plural
from quorate.errors import AccessDenied
from quorate.remoting.attributes import TOPIC_ATTRIBUTES
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, PERM_READ, PERM_READ_WRITE, PERM_WRITE, RETRY_TOPIC_PREFIX
from quorate.remoting.message_types import TOPIC_TYPES, topic_type
from quorate.remoting.names import TOPIC_NAME_LIMIT, is_system, validate_topic
from quorate.remoting.topic_reports import TopicFigures

area = Area()

EVERY_S: Final = 2.0
MANY_NAMES: Final = 1_000
MANY_NAMES_EVERY_S: Final = 10.0
"""How often an open list fetches the names from a name server if there are more than `MANY_NAMES`."""
BUSIEST_EVERY_S: Final = 10.0
QUEUES_MAX: Final = 1024
TAIL_MESSAGES: Final = 50
KINDS: Final = {"application": "Application", "retry": "Retry", "dead": "Dead letters", "system": "System"}
PERMISSIONS: Final = {PERM_READ_WRITE: "Read and write", PERM_READ: "Read only", PERM_WRITE: "Write only"}
TYPES: Final = [name.lower() for name in TOPIC_TYPES]


@frozen
class TopicRow:
    """A topic in the list. Its other fields are None if no Raft group has reported it."""

    name: str
    type: str | None = None
    queues: int | None = None
    figures: TopicFigures | None = None


def _kind(name: str, reserved: set[str]) -> str:
    """Return a topic's key in `KINDS`. `reserved` is the result of `cluster_topics`."""
    if name.startswith((RETRY_TOPIC_PREFIX, DLQ_TOPIC_PREFIX)):
        return "retry" if name.startswith(RETRY_TOPIC_PREFIX) else "dead"
    return "system" if name in reserved or is_system(name) else "application"


def _reader(visit: Visit) -> TopicReader:
    return TopicReader(visit.admin, visit.unavailable)


# --- the list ---


@area.page("/topics", "topics/list.html", every_s=EVERY_S)
async def topics(visit: Visit) -> Data:
    names_age_s = MANY_NAMES_EVERY_S if visit.memory.get("topic count", 0) > MANY_NAMES else EVERY_S
    by_kind, raft_groups = await visit.shared("topics by kind", names_age_s, _names)
    visit.memory["topic count"] = sum(map(len, by_kind.values()))
    kind = kind if (kind := visit.query.get("kind", "")) in KINDS else "application"
    matching = by_kind
    if visit.query.get("q"):
        matching = {each: list(filter(visit.matches, names)) for each, names in by_kind.items()}
    names = matching[kind]
    if visit.query.get("sort") == "rate" and visit.may("/"):
        busiest = await visit.shared("busiest topics", BUSIEST_EVERY_S, lambda inner: _reader(inner).busiest(PAGE_ROWS))
        ranks = {name: rank for rank, name in enumerate(busiest)}
        names = sorted(names, key=lambda name: ranks.get(name, len(ranks)))
    page = visit.paginate(names)
    load = partial(_rows, page.rows, visit.unavailable)
    rows, outdated = await visit.shared(("topic rows", *page.rows), visit.reuse_s("rows", EVERY_S), load)
    visit.memory["rows"] = sum(row.figures.consumer_groups or 0 for row in rows if row.figures)
    return {
        **await queue_labels(visit, page.rows),
        "kind": kind,
        "counts": {each: len(found) for each, found in matching.items()},
        "topics": Paged(rows, page.total, page.number),
        "outdated": outdated,
        "_kinds": KINDS,
        "_types": TYPES,
        "_queues_max": QUEUES_MAX,
        "_raft_groups": raft_groups,
        "_attributes": TOPIC_ATTRIBUTES,
        "_patterns": [] if visit.may("/") else visit.rights.named("/topic")[1],
    }


async def _names(visit: Visit) -> tuple[dict[str, list[str]], list[str]]:
    """Return the names of all topics by kind, and the names of the Raft groups."""
    cluster = await visit.admin.cluster()
    reserved = cluster_topics(cluster)
    found: dict[str, list[str]] = {kind: [] for kind in KINDS}
    for name in await visit.admin.topics() if visit.may("/") else visit.rights.named("/topic")[0]:
        found[_kind(name, reserved)].append(name)
    return found, sorted(cluster.broker_addr_table)


async def _reserved(visit: Visit) -> set[str]:
    return cluster_topics(await visit.admin.cluster())


async def _rows(names: Sequence[str], down: dict[str, str], visit: Visit) -> tuple[list[TopicRow], list[str]]:
    """Return a row for each topic, and the Raft groups that are too old to report on topics.

    `down` holds the Raft groups that the page has already found unresponsive. They are not asked again.
    """
    visit.unavailable.update(down)
    reader = _reader(visit)
    if visit.may("/"):
        states = await reader.summaries(names)
    else:
        states = {each.name: each for each in await map_concurrently(reader.describe, names) if each is not None}
    return [_row(states[name]) if name in states else TopicRow(name) for name in names], sorted(reader.outdated)


def _row(state: TopicState) -> TopicRow:
    return TopicRow(state.name, topic_type(state.config.attributes).lower(), state.queues, state.figures())


# --- one topic ---


@area.page("/topic", "topics/topic.html", every_s=EVERY_S / 2, section="/topics")
async def topic(visit: Visit) -> Data:
    name = visit.parameter("name")
    state, outdated = await visit.shared(("topic", name), visit.reuse_s("topic", EVERY_S), partial(_describe, name))
    consumers = state.consumers()
    visit.memory["topic"] = len(consumers)
    queues = [
        {"raft_group": group, "messages": queue.messages, "is_removed": queue.queue_id >= report.queue_count}
        | msgspec.structs.asdict(queue)
        for group, report in state.reports.items()
        for queue in report.queues
    ]
    data: dict[str, Any] = {
        **await queue_labels(visit, [name]),
        "topic": _row(state),
        "kind": _kind(name, await visit.shared("reserved topics", EVERY_S, _reserved)),
        "raft_groups": {group: report.config for group, report in state.reports.items()},
        "consumers": visit.paginate(consumers, parameter="groups_page"),
        "queues": visit.paginate(queues, parameter="queues_page"),
        "outdated": outdated,
        "history": visit.viewer.state(Histories).of(visit, ("topic", name), _figures(state), partial(_sample, name)),
        "_config": state.config,
        "_attributes": TOPIC_ATTRIBUTES,
        "_quoted": shlex.quote(name),
        "_kinds": KINDS,
        "_types": TYPES,
        "_permissions": PERMISSIONS,
        "_permission_of": lambda config: config.perm & PERM_READ_WRITE,
        "_tail_messages": TAIL_MESSAGES,
        "_queues_max": QUEUES_MAX,
    }
    if visit.query.get("tab") == "tail":
        data["tail"] = await visit.shared(("topic tail", name), EVERY_S / 2, partial(_tail, name, visit.unavailable))
    return data


def _figures(state: TopicState) -> Figures:
    figures = state.figures()
    return figures.in_rate, figures.out_rate, figures.max_lag


async def _sample(name: str, visit: Visit) -> Figures:
    state, _outdated = await visit.shared(("topic", name), EVERY_S, partial(_describe, name))
    return _figures(state)


async def _describe(name: str, visit: Visit) -> tuple[TopicState, list[str]]:
    """Return the topic's state, and the Raft groups that could report only a part of it. Raises Rejected."""
    reader = _reader(visit)
    state = await reader.describe(name)
    if state is None and visit.unavailable:
        raise _incomplete(visit, "The topic was not found in the Raft groups that responded.")
    if state is None:
        raise NotFound(f"There is no topic “{name}”. The topic list shows the names that exist.")
    return state, sorted(reader.outdated)


def _incomplete(visit: Visit, text: str) -> Rejected:
    reasons = "; ".join(f"{group} ({reason})" for group, reason in sorted(visit.unavailable.items()))
    return Rejected(f"{text} No response from {reasons}.", status=503)


async def _tail(name: str, down: dict[str, str], visit: Visit) -> list[MessageRow] | None:
    """Return the topic's newest messages, or None if the viewer may see the topic but not read it.

    The Raft groups in `down` have just failed to respond, and are not asked again.
    """
    visit.unavailable.update(down)
    try:
        return [row_of(message) for message in await _reader(visit).tail(name, TAIL_MESSAGES)]
    except AccessDenied:
        return None


# --- forms ---


@area.action("/topics/create")
async def create(visit: Visit) -> Done:
    name, queues, kind = visit.field("name"), visit.integer("queues", 1, QUEUES_MAX), _type_field(visit)
    if validate_topic(name) is not None:
        raise Rejected(f"Use at most {TOPIC_NAME_LIMIT} letters, digits and the characters - _ % |.", "name")
    if _kind(name, await _reserved(visit)) != "application":
        raise Rejected("This name is reserved for the brokers' own topics. Choose another one.", "name")
    if await visit.client.routes.ask_name_server(name) is not None:
        raise Rejected("A topic with this name exists. Choose another name, or change it on its own page.", "name")
    chosen = visit.form.get("raft_group", "")
    attributes, groups = visit.attributes(TOPIC_ATTRIBUTES, {}), [chosen] if chosen else None
    await visit.admin.create_topic(
        name, queues=queues, message_type=kind, attributes=attributes, raft_groups=groups, require_all=True
    )
    return Done(f"Topic {name} was created.", to=url("/topic", name=name))


def _type_field(visit: Visit) -> str:
    if (kind := visit.field("type")) not in TYPES:
        raise Rejected(f"Choose one of {', '.join(TYPES)}.", "type")
    return kind


@area.action("/topic/change")
async def change(visit: Visit) -> Done:
    name, queues, kind = visit.field("name"), visit.integer("queues", 1, QUEUES_MAX), _type_field(visit)
    if (perm := visit.integer("permission", 0, PERM_READ_WRITE)) not in PERMISSIONS:
        raise Rejected("Choose whether the topic can be read, written or both.", "permission")
    state = await _complete_state(name, visit)
    changes = {
        group: visit.attributes(TOPIC_ATTRIBUTES, each.config.attributes) for group, each in state.reports.items()
    }
    changed = {attribute: text for each in changes.values() for attribute, text in each.items()}
    effects = [
        f"{each.name} will be {changed[each.name]}. {each.help_text}"
        for each in TOPIC_ATTRIBUTES
        if each.name in changed
    ]
    if effects := [*_effects(state, queues, kind, perm), *effects]:
        visit.confirm(f"Change topic {name}?", " ".join(effects), button="Change topic")
    await visit.admin.create_topic(
        name, message_type=kind, attributes={}, raft_groups=list(state.reports), require_all=True
    )
    for group, report in state.reports.items():
        new_perm = report.config.perm & ~PERM_READ_WRITE | perm
        await visit.admin.create_topic(
            name, queues=queues, perm=new_perm, attributes=changes[group], raft_groups=[group], require_all=True
        )
    return Done(f"Topic {name} was changed. Clients follow within 30 s, when they refresh its route.")


async def _complete_state(name: str, visit: Visit) -> TopicState:
    """Return the topic's current state. Raises Rejected unless every Raft group responds."""
    state, _outdated = await _describe(name, visit)
    if visit.unavailable:
        raise _incomplete(visit, "Nothing was changed, because every Raft group must take part.")
    return state


def _effects(state: TopicState, queues: int, kind: str, perm: int) -> list[str]:
    """Return a sentence for each way in which new settings can disrupt the topic's producers or consumers."""
    reports = state.reports.values()
    held = sum(queue.messages for report in reports for queue in report.queues[queues : report.config.read_queue_nums])
    effects = []
    if held:
        effects.append(
            f"The removed queues hold {plural(held, 'message')}, so they stay readable. Save these settings again "
            "once retention has deleted the messages, to remove the queues for consumers too."
        )
    if any(report.config.write_queue_nums != queues for report in reports):
        effects.append("Order keys will map to other queues, so their messages can be consumed out of order once.")
    if any(topic_type(report.config.attributes).lower() != kind for report in reports):
        effects.append(f"gRPC producers will be able to send only the message types that a {kind} topic accepts.")
    if not perm & PERM_WRITE and any(report.config.perm & PERM_WRITE for report in reports):
        effects.append("Producers will no longer be able to send to the topic.")
    if not perm & PERM_READ and any(report.config.perm & PERM_READ for report in reports):
        effects.append("Consumers will no longer be able to read the topic.")
    return effects


@area.action("/topic/purge")
async def purge(visit: Visit) -> Done:
    name, before_ms = visit.field("name"), visit.pinned_time("before")
    stored = plural((await _complete_state(name, visit)).figures().messages, "message")
    if before_ms is None:
        text = f"This hides its {stored} from every consumer, and drops its delayed messages and waiting retries."
    else:
        text = f"Of its {stored}, this hides those stored before {format_time(before_ms)} from every consumer."
    visit.confirm(f"Purge topic {name}?", f"{text} It cannot be undone.", button="Purge topic")
    hidden = await visit.admin.purge_topic(name, before=before_ms)
    return Done(f"Purged {plural(hidden, 'message')} from topic {name}.")


@area.action("/topic/delete")
async def delete(visit: Visit) -> Done:
    name = visit.field("name")
    figures = (await _complete_state(name, visit)).figures()
    count = figures.consumer_groups
    offsets = f" and the offsets of {plural(count, 'consumer group')}" if count else ""
    text = f"This deletes {plural(figures.messages, 'message')}{offsets}. It cannot be undone."
    visit.confirm(f"Delete topic {name}?", text, button="Delete topic")
    await visit.admin.delete_topic(name)
    return Done(f"Topic {name} was deleted.", to="/topics")


@area.action("/topic/send")
async def send(visit: Visit) -> Done:
    name, properties = visit.field("name"), {}
    # Browsers submit every line break as CR LF.
    if not (body := visit.form.get("body", "").replace("\r\n", "\n")):
        raise Rejected("Enter the text of the message.", "body")
    for line in filter(str.strip, visit.form.get("properties", "").splitlines()):
        key, _, value = (part.strip() for part in line.partition("="))
        if not key or not value:
            raise Rejected("Write each property on a line of its own, as name=value.", "properties")
        properties[key] = value
    await visit.admin.route(name)  # a send would create a topic that has just been deleted
    tag, keys = visit.form.get("tag", "").strip() or None, visit.form.get("keys", "").split()
    receipt = await visit.client.send(name, body, tag=tag, keys=keys, properties=properties)
    place = f"queue {receipt.queue_id} of {receipt.broker_name}, at offset {receipt.queue_offset:,}"
    return Done(f"Message {receipt.message_id} was stored in {place}.")
