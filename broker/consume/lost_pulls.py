"""Makes push consumers of the classic Go client replace the pulls that they lost with the old leader.

That client does not fail the requests of a closed connection, so it repeats a lost pull only after 33 s. It does start
a new pull when it takes a queue in a rebalance, and it gives up a topic's queues when its request for the group's
members fails. After a leader change, each node therefore tells these consumers to rebalance. It refuses the first such
requests on a new connection, and then tells the consumer to rebalance again. The consumer continues from its committed
offsets, as after any rebalance.

This only helps behind a group address, where the client reaches another member without a new route.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

import trio

from broker.cluster.topics import RouteOf
from broker.consume.clients import ConsumerGroup
from broker.consume.groups import GroupService
from broker.service import Caller
from broker.steps import PART_ROWS
from quorate.remoting.codes import GO_LANGUAGE, RETRY_TOPIC_PREFIX
from quorate.remoting.errors import RemotingError

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from dledger.core.types import Role

WINDOW_S: Final = 10.0
"""For how long after a leader change requests are refused.

If the old leader's host is silent, the client stalls for 3 s on each topic that it gives up or takes. The limit keeps a
consumer of many topics from taking longer than it would have waited for its lost pulls.
"""
NOTIFY_EVERY_S: Final = 0.1
REFUSALS_PER_TOPIC: Final = 2
"""A rebalance sends one request per topic, without naming the topic. The first rebalance may have begun on the old
connection, so only two rebalances' worth of requests are certain to cover every topic."""


class LostPulls:
    """Decides which requests for a consumer group's members are refused, and tells the consumers to rebalance."""

    def __init__(self, state: BrokerState, groups: GroupService, route_of: RouteOf) -> None:
        self._state = state
        self._clock = state.env.clock
        self._groups = groups
        self._route_of = route_of
        self._term = 0
        self._has_new_leader = trio.Event()
        self._changed_at = 0.0
        self._refusals_max: dict[str, int] = {}
        """The number of requests to refuse on each new connection, by consumer group. Empty outside the window."""
        self._refusals: Counter[tuple[Caller, str]] = Counter()
        self._to_notify: dict[tuple[Caller, str], None] = {}
        if state.config.group_address is not None:
            state.on_role.append(self._role_changed)

    def _role_changed(self, _role: Role, term: int, leader_id: str | None, _ready: bool) -> None:
        if leader_id is not None and term != self._term:
            self._term = term
            self._has_new_leader.set()

    def refuse(self, caller: Caller, language: str, group: ConsumerGroup) -> bool:
        """Return whether to refuse this request for the group's members. If so, the caller is soon told to retry."""
        key = caller, group.name
        if language != GO_LANGUAGE or self._refusals[key] >= self._refusals_max.get(group.name, 0):
            return False
        member = group.members.get(caller)
        if member is not None and member.joined < self._changed_at - WINDOW_S:
            return False  # the connection has survived, and so have its pulls
        self._refusals[key] += 1
        self._to_notify[key] = None
        return True

    async def run(self) -> None:
        """Send the notifications that follow each leader change, until cancelled."""
        while True:
            await self._has_new_leader.wait()
            self._has_new_leader = trio.Event()
            self._changed_at = self._clock.monotonic()
            with self._clock.move_on_after(WINDOW_S):
                await self._select_groups()
                while self._refusals_max and not self._has_new_leader.is_set():
                    self._notify()
                    await self._clock.sleep(NOTIFY_EVERY_S)
            self._refusals_max.clear()
            self._refusals.clear()
            self._notify()

    def _notify(self) -> None:
        due, self._to_notify = self._to_notify, {}
        user_of = self._groups.clients.shares.user_of
        self._state.steps.for_each(list(due), lambda row: self._groups.notify(*row), lambda row: user_of(row[1]))

    async def _select_groups(self) -> None:
        """Find the groups of Go push consumers that can safely give up their queues, and queue their notifications."""
        pacer = self._state.steps.pacer(4 * PART_ROWS)
        is_local: dict[str, bool] = {}
        selected: list[tuple[ConsumerGroup, int]] = []
        for group in list(self._groups.clients.consumer_groups()):
            await pacer.add(len(group.members) + len(group.subscriptions))
            if not _go_members(group) or group.consume_type != "CONSUME_PASSIVELY":
                continue
            topics = [topic for topic in group.subscriptions if self._state.topics.get(topic) is not None]
            for topic in topics:
                if topic not in is_local:
                    is_local[topic] = await self._is_only_here(topic)
                    await pacer.add(1)
            for topic in topics:
                config = self._state.topics.get(topic)
                await pacer.add(1 if config is None else 1 + config.read_queue_nums)
                if not (is_local[topic] and self._can_resume(group, topic)):
                    break
            else:
                selected += [(group, len(topics))] if self._groups.may_notify(group) else []
        for group, topic_count in selected:
            await pacer.add(len(group.members))
            self._refusals_max[group.name] = REFUSALS_PER_TOPIC * topic_count
            self._to_notify.update(((caller, group.name), None) for caller in _go_members(group))

    async def _is_only_here(self, topic: str) -> bool:
        """Return whether the topic is known to have no queues in other Raft groups.

        The consumer would give up those queues too, and this node cannot tell whether they have committed offsets.
        """
        try:
            route = await self._route_of(topic)
        except RemotingError:
            return False
        return route is not None and all(q.broker_name == self._state.config.broker_name for q in route.queue_datas)

    def _can_resume(self, group: ConsumerGroup, topic: str) -> bool:
        """Return whether a consumer that takes the topic's queues again skips no message.

        In a queue without a committed offset, the consumer may start at the end.
        """
        state = self._state
        config = state.topics.get(topic)
        if config is None or not state.raft.is_serving:
            return False
        if topic.startswith(RETRY_TOPIC_PREFIX) and group.consume_from_where != "CONSUME_FROM_TIMESTAMP":
            return True  # the client reads a retry topic from its start
        offsets = (state.offsets.query(group.name, topic, queue_id) for queue_id in range(config.read_queue_nums))
        return all(offset is not None and offset >= 0 for offset in offsets)


def _go_members(group: ConsumerGroup) -> list[Caller]:
    return [member.conn for member in group.members.values() if member.language == GO_LANGUAGE and not member.is_grpc]
