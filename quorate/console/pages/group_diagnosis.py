"""Explains in plain sentences why a consumer group lags. A cause is stated only if the group's figures show it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from attrs import frozen

from quorate._admin.group_progress import GroupProgress, QueueProgress
from quorate._admin.units import duration
from quorate.console.render import plural
from quorate.remoting.codes import RETRY_TOPIC_PREFIX

STALLED_MS: Final = 30_000
"""A queue with waiting messages counts as stalled if its offset has not changed for this long.

This is longer than the clients' intervals between offset commits (5 s) and between rebalances (20 s).
"""
BEHIND_MS: Final = 15_000
"""A lag that is younger than this is normal, because clients commit their offsets only every few seconds."""
SLOWER: Final = 0.8
"""Consumption counts as slower than production below this ratio. The margin absorbs the error of both rates."""
MANY_RETRIES: Final = 0.2
"""Retries count as many from this share of the consumed messages, or of the lag."""
NAMED_MAX: Final = 3
"""The maximum number of queues, members or topics that one sentence or one kind of finding names."""


@frozen
class Finding:
    """One cause of a consumer group's lag."""

    kind: str
    title: str
    evidence: str
    advice: str


def diagnose(group: GroupProgress) -> list[Finding]:
    """Return the causes of lag that the group's figures show, the most fundamental first, and then its losses."""
    return [*_causes(group), *_expiry(group)]


def _expiry(group: GroupProgress) -> Iterator[Finding]:
    totals = group.totals
    if totals.expiring_topics:
        evidence = f"The oldest unfinished message of {_names(totals.expiring_topics)} is near the retention limit."
        advice = "Let the group catch up, or raise the retention of the topic or its Raft group."
        yield Finding("expiring", "Retention will soon delete unread messages.", evidence, advice)
    if totals.expired_by_topic:
        parts = [f"{plural(count, 'message')} of {topic}" for topic, count in totals.expired_by_topic]
        evidence = f"The group had not finished {_names(parts)}. Losses before a leader's last start may be missing."
        advice = "Send them again from their source if they are needed."
        yield Finding("expired", "Retention has deleted unread messages.", evidence, advice)


def _causes(group: GroupProgress) -> list[Finding]:
    totals = group.totals
    if not totals.is_enabled:
        evidence = "The brokers deliver nothing to it. RocketMQ's tools show this as consumeEnable=false."
        advice = "Resume it to continue where it stopped."
        return [Finding("disabled", "The group is paused.", evidence, advice)]
    if not group.members:
        return [*_offline(group), *_unreadable(group)]
    stalled = stalled_queues(group)
    return [
        *_unreadable(group),
        *_mismatched(group),
        *_delayed(group),
        *(_holding(group, stalled) or _stalls(group, stalled)),
        *(_limited(group) or _slow(group, stalled)),
        *_retries(group),
    ]


def stalled_queues(group: GroupProgress) -> dict[QueueProgress, int]:
    """Return the readable queues in which messages wait although members are online, with the stall's milliseconds."""
    connected = {member.client_id: member.connected_ms or 0 for member in group.members}
    longest = max(connected.values(), default=0)
    delayed = {(one.topic, one.broker_name, one.queue_id) for one in group.delayed_keys}
    found = {}
    for queue in group.queues:
        # A delayed key keeps the offset where it is, while the queue's owner goes on with other keys.
        is_delayed = queue.owners and (queue.topic, queue.broker_name, queue.queue_id) in delayed
        if queue.lag and queue.is_readable and not is_delayed:
            # A member that has just taken over a queue has had no time to advance it.
            owned_ms = max((connected[owner] for owner in queue.owners), default=longest)
            stalled_ms = min(queue.idle_ms or 0, queue.age_ms or queue.idle_ms or 0, owned_ms)
            if stalled_ms >= STALLED_MS:
                found[queue] = stalled_ms
    return found


def mismatched_topics(group: GroupProgress) -> dict[str, dict[str | None, list[str]]]:
    """Return each topic on which the members disagree, with the ids of the members that use each filter.

    The filter None stands for no subscription. Members whose subscriptions are unknown are left out.
    """
    members = [member for member in group.members if member.subscriptions]
    found = {}
    for topic in sorted({topic for member in members for topic in member.subscriptions}):
        by_filter: dict[str | None, list[str]] = {}
        for member in members:
            by_filter.setdefault(member.subscriptions.get(topic), []).append(member.client_id)
        if len(by_filter) > 1:
            found[topic] = by_filter
    return found


def _offline(group: GroupProgress) -> Iterator[Finding]:
    totals = group.totals
    if not totals.lag:
        return
    evidence = f"No consumer of this group is connected, and {_waiting(group.queues)}."
    if totals.consumed_rate:
        evidence += " Its offsets moved in the last minute, through a reset, a former member or a pull consumer."
    advice = "Start the application that consumes as this group. If it is running, check its log and its group name."
    yield Finding("offline", "No member is online.", evidence, advice)


def _unreadable(group: GroupProgress) -> Iterator[Finding]:
    queues = [queue for queue in group.queues if queue.lag and not queue.is_readable]
    if queues:
        evidence = f"The settings of the topic or the broker forbid reading, and {_waiting(queues)} there."
        advice = "Restore the read permission, or raise the topic's number of queues again."
        yield Finding("unreadable", f"Consumers may not read {_queue_names(queues)}.", evidence, advice)


def _mismatched(group: GroupProgress) -> Iterator[Finding]:
    parts = []
    for topic, by_filter in list(mismatched_topics(group).items())[:NAMED_MAX]:
        for expression, ids in list(by_filter.items())[:NAMED_MAX]:
            if expression is None:
                parts.append(f"{_names(ids)} {'does' if len(ids) == 1 else 'do'} not subscribe to {topic}.")
            elif len(by_filter.keys() - {None}) > 1:
                parts.append(f"{_names(ids)} {'filters' if len(ids) == 1 else 'filter'} {topic} by “{expression}”.")
    if parts:
        advice = (
            "Give all members the same topics and filters, or put them in separate groups. Until then, queues can be "
            "left without an owner, and messages can be skipped."
        )
        yield Finding("mismatched", "The members have mismatched subscriptions.", " ".join(parts), advice)


def _delayed(group: GroupProgress) -> Iterator[Finding]:
    if keys := [f"“{one.key}”" for one in group.delayed_keys]:
        evidence = f"Later messages of {_names(keys)} wait. Other keys go on until their queue's window is full."
        advice = "Fix the cause shown below. A message that keeps failing becomes a dead letter, which frees its key."
        yield Finding("delayed", "Some keys are delayed by a failing or slow message.", evidence, advice)


def _holding(group: GroupProgress, stalled: dict[QueueProgress, int]) -> list[Finding]:
    """Explain a stall of POP consumers by the messages that they have kept for long."""
    held = [one for _, one in group.unfinished if (one.held_ms or 0) >= STALLED_MS]
    if not (stalled and held and group.in_flight and all(queue.is_pop for queue in stalled)):
        return []
    waiting = max(0, (group.totals.lag or 0) - group.in_flight)
    evidence = (
        f"{held[0].client_id or 'A member'} has had a message for {duration(held[0].held_ms or 0)}. "
        f"Members have {plural(group.in_flight, 'message')}, and {plural(waiting, 'more is', 'more are')} waiting."
    )
    advice = "Check whether its handler is blocked; ending its process frees its messages. If not, add members."
    return [Finding("holding", "Members keep messages for long without acknowledging them.", evidence, advice)]


def _stalls(group: GroupProgress, stalled: dict[QueueProgress, int]) -> Iterator[Finding]:
    by_owner: dict[str | None, list[QueueProgress]] = {}
    for queue in stalled:
        by_owner.setdefault(queue.owners[0] if queue.owners else None, []).append(queue)
    unclaimed = by_owner.pop(None, [])
    silent = [member.client_id for member in group.members if member.is_silent]

    def evidence_of(queues: Sequence[QueueProgress]) -> str:
        stalled_ms = min(stalled[queue] for queue in queues)
        return f"The group has not advanced there for at least {duration(stalled_ms)}, and {_waiting(queues)}."

    # Members that report no queue at all may be POP consumers, or clients that do not report their queues.
    are_claims_known = all(m.queues is not None for m in group.members) and any(m.queues for m in group.members)
    if unclaimed and silent:
        advice = "Check whether its process is paused, overloaded or cut off. Stopping it frees its queues."
        evidence = f"No responding member claims {_queue_names(unclaimed)}. {evidence_of(unclaimed)}"
        yield Finding("silent", f"Member {_names(silent)} does not respond.", evidence, advice)
    elif unclaimed and are_claims_known and not any(queue.is_pop for queue in unclaimed):
        advice = "Check that all members have the same subscriptions and rebalance strategy, and distinct client ids."
        yield Finding("unowned", f"No member owns {_queue_names(unclaimed)}.", evidence_of(unclaimed), advice)
    elif unclaimed:
        advice = "Check that the members still ask for messages, and that they acknowledge them."
        yield Finding("stalled", f"Nothing advances in {_queue_names(unclaimed)}.", evidence_of(unclaimed), advice)
    for owner, queues in list(by_owner.items())[:NAMED_MAX]:
        advice = (
            "Its handler may be blocked, or may keep failing on one message. Check that member's log and the next "
            "message of the queue. To skip the message, reset the queue's offset."
        )
        title = f"Member {owner} does not advance in {_queue_names(queues)}."
        yield Finding("stalled", title, evidence_of(queues), advice)


def _limited(group: GroupProgress) -> list[Finding]:
    totals = group.totals
    delivered = (totals.consumed_rate or 0) + (totals.retry_rate or 0)
    if not totals.rate_limit or delivered < SLOWER * totals.rate_limit or (totals.age_ms or 0) < BEHIND_MS:
        return []
    evidence = f"Each Raft group delivers at most {plural(totals.rate_limit, 'message')} a second to it."
    return [Finding("limited", "The group has a rate limit.", evidence, "Raise consume.rate in its settings.")]


def _slow(group: GroupProgress, stalled: dict[QueueProgress, int]) -> Iterator[Finding]:
    if max(member.connected_ms or 0 for member in group.members) < STALLED_MS:
        return
    # A queue that is not consumed lowers the topic's rate too, and has a better explanation once it counts as stalled.
    halted = {q.topic for q in group.queues if q.lag and (q in stalled or (q.idle_ms or 0) >= BEHIND_MS)}
    slow = [
        (topic.topic, topic.produced_rate, topic.consumed_rate)
        for topic in group.topics
        if topic.topic not in halted and not topic.topic.startswith(RETRY_TOPIC_PREFIX)
        if (topic.age_ms or 0) >= BEHIND_MS and topic.produced_rate and topic.consumed_rate
        if topic.consumed_rate < SLOWER * topic.produced_rate
    ]
    for name, produced, consumed in slow[:NAMED_MAX]:
        queues = [queue for queue in group.queues if queue.topic == name]
        evidence = f"In the last minute, {name} received {produced:,.1f} messages per second, and the group finished "
        evidence += f"{consumed:,.1f}."
        behind = {owner for queue in queues if (queue.age_ms or 0) >= BEHIND_MS for owner in queue.owners}
        if behind and behind != {owner for queue in queues for owner in queue.owners}:
            evidence += f" Only the queues of {_names(sorted(behind))} are behind."
        if len(group.members) < len(queues) or queues[0].is_pop:
            advice = "Add members, or make the handler faster."
        else:
            advice = "Make the handler faster, or add both queues and members: a queue has only one owner."
        yield Finding("slow", "Consumption is slower than production.", evidence, advice)


def _retries(group: GroupProgress) -> Iterator[Finding]:
    totals = group.totals
    rate, waiting = totals.retry_rate, totals.retries
    if rate and totals.consumed_rate is not None and rate >= MANY_RETRIES * totals.consumed_rate:
        evidence = f"In the last minute, {rate:,.1f} messages per second were redelivered, and the group finished "
        evidence += f"{totals.consumed_rate:,.1f} new ones."
    elif waiting and waiting >= MANY_RETRIES * (totals.lag or 0) and (totals.age_ms or 0) >= BEHIND_MS:
        evidence = f"Retries are {waiting:,} of the {totals.lag:,} waiting messages."
    else:
        return
    advice = "Look for the handler's errors or timeouts in the members' logs, and at the group's dead letters."
    yield Finding("retries", "Many messages fail and are retried.", evidence, advice)


def _waiting(queues: Sequence[QueueProgress]) -> str:
    count = sum(queue.lag or 0 for queue in queues)
    return f"{plural(count, 'message is', 'messages are')} waiting"


def _names(names: Sequence[str]) -> str:
    """Join names as in "a and b", or as in "a, b, c and 5 more"."""
    shown = [*names[:NAMED_MAX], f"{len(names) - NAMED_MAX:,} more"] if len(names) > NAMED_MAX + 1 else names
    return f"{', '.join(shown[:-1])} and {shown[-1]}" if len(shown) > 1 else shown[0]


def _queue_names(queues: Sequence[QueueProgress]) -> str:
    topics = list(dict.fromkeys(queue.topic for queue in queues))
    if len(topics) > 1:
        return f"{len(queues):,} queues of {_names(topics)}"
    names = _names([f"{queue.broker_name}/{queue.queue_id}" for queue in queues])
    return f"{'queue' if len(queues) == 1 else 'queues'} {names} of {topics[0]}"
