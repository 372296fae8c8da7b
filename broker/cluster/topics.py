"""Announces auto-created topics to the other Raft groups of the cluster, so that those groups create them too.

A topic is auto-created in the group that receives its first send. Without the announcement, clients would use only that
group. They could neither spread their load nor switch groups when its leader fails.

Announcements go to every group that hosts the template topic TBW102, and are retried for an hour. Auto-created topics
are recorded in the log (`TopicTable.first_sends`), so a new leader continues to announce them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import trio
from attrs import Factory, define

from broker.state.topics import FIRST_SENDS_KEPT_MS
from quorate.remoting.bodies import BrokerData, TopicConfigList, TopicRouteData, encode_body
from quorate.remoting.codes import MASTER_ID, RETRY_LATER, SYSTEM_TOPIC_TEMPLATE, VERSION, RequestCode
from quorate.remoting.command import Command
from quorate.remoting.errors import RemotingError

if TYPE_CHECKING:
    from broker.state.machine import BrokerState
    from dledger.core.types import Role

TOPICS_PER_REQUEST_MAX: Final = 1_000
ANNOUNCE_FOR_S: Final = FIRST_SENDS_KEPT_MS / 1000
"""How long after its creation a topic is still announced to groups that were unreachable."""
POLL_S: Final = 30.0
RETRY_S: Final = 1.0
REQUEST_TIMEOUT_S: Final = 3.0
JUST_DELETED_S: Final = 10.0
"""For this many seconds after a topic is deleted, another Raft group's request to create it is ignored."""
DELETED_MAX: Final = 10_000
AGES: Final = "ages"
"""Header field of a topic announcement: the time since each topic was created, in milliseconds.

The receiving group does not create a topic that it has deleted within that time.
"""


_DIGITS_MAX: Final = 15

RouteOf = Callable[[str], Awaitable[TopicRouteData | None]]
Invoke = Callable[[str, Command, float], Awaitable[Command]]


def ages_in(request: Command, count: int) -> list[int]:
    """Return the age in milliseconds of each of the `count` topics that `request` announces.

    Returns zeros if the request's `ages` field is missing or invalid.
    """
    ages = request.ext.get(AGES, "").split()
    if len(ages) != count or not all(age.isdecimal() and len(age) <= _DIGITS_MAX for age in ages):
        return [0] * count
    return [int(age) for age in ages]


@define(eq=False)
class _Created:
    until: float
    notified: set[str] = Factory(set)
    """Names of the Raft groups that have received the announcement."""


class ClusterTopics:
    """Announces auto-created topics to the other Raft groups while this node is the leader.

    Also remembers recently deleted topics, so that a late announcement does not recreate them.
    """

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._clock = state.env.clock
        self._created: dict[str, _Created] = {}
        """The auto-created topics to announce. Filled only on the leader."""
        self._deleted: dict[str, float] = {}
        """Monotonic deletion times of the topics deleted here in the last hour, oldest first."""
        self._work = trio.Event()
        state.on_topics_changed.append(self._topics_changed)
        state.on_role.append(self._role_changed)

    def _role_changed(self, _role: Role, _term: int, _leader_id: str | None, is_ready: bool) -> None:
        if is_ready:
            self._work.set()

    def _topics_changed(self, names: list[str]) -> None:
        now = self._clock.monotonic()
        for name in names:
            if self._state.topics.get(name) is None:
                self._created.pop(name, None)
                self._deleted.pop(name, None)
                self._deleted[name] = now
            elif name in self._state.topics.first_sends:
                self._work.set()
        while self._deleted:
            oldest = next(iter(self._deleted))
            if len(self._deleted) <= DELETED_MAX and self._deleted[oldest] > now - ANNOUNCE_FOR_S:
                break
            del self._deleted[oldest]

    def is_outdated(self, name: str, age_ms: int) -> bool:
        """Return whether to ignore another Raft group's request to create the topic `name`.

        The other group created the topic `age_ms` ago. The request is outdated if this group has deleted the topic
        since then. A deletion in the last few seconds also counts, because an operator may be deleting the topic from
        each group in turn.
        """
        deleted_s = self._deleted.get(name)
        return deleted_s is not None and deleted_s > self._clock.monotonic() - max(JUST_DELETED_S, age_ms / 1000)

    async def run(self, route_of: RouteOf, invoke: Invoke) -> None:
        """Announce auto-created topics to the other Raft groups until cancelled. Cancel-safe.

        `route_of` fetches a route from the name servers. `invoke` sends a request to another broker.
        """
        pause_s = POLL_S
        while True:
            if self._unexpired():
                with self._clock.move_on_after(pause_s):
                    await self._work.wait()
            else:
                await self._work.wait()
            self._work = trio.Event()
            pause_s = POLL_S if await self._announce(route_of, invoke) else RETRY_S

    def _refresh(self) -> None:
        """Rebuild the table of auto-created topics that this leader announces to other Raft groups.

        Each topic is announced only for a limited time. A topic that is already in the table keeps its expiry time.
        """
        state = self._state
        now, wall_ms = self._clock.monotonic(), self._clock.wall_ms()
        self._created = {
            name: self._created.get(name) or _Created(now + ANNOUNCE_FOR_S - max(0, wall_ms - created_ms) / 1000)
            for name, created_ms in (state.topics.first_sends.items() if state.is_ready_leader else ())
        }

    def _unexpired(self) -> dict[str, _Created]:
        now = self._clock.monotonic()
        return {name: created for name, created in self._created.items() if created.until > now}

    async def _announce(self, route_of: RouteOf, invoke: Invoke) -> bool:
        """Announce recently auto-created topics to the other Raft groups. Return False if a retry is needed."""
        self._refresh()
        if not self._unexpired():
            return True
        try:
            route = await route_of(SYSTEM_TOPIC_TEMPLATE)
        except RemotingError:
            return False
        config = self._state.config
        others = [
            broker
            for broker in (route.broker_datas if route is not None else ())
            if broker.cluster == config.cluster and broker.broker_name != config.broker_name and broker.broker_addrs
        ]
        async with trio.open_nursery() as nursery:
            for broker in others:
                nursery.start_soon(self._announce_to, broker, invoke)
        return all(
            broker.broker_name in created.notified for created in self._unexpired().values() for broker in others
        )

    async def _announce_to(self, broker: BrokerData, invoke: Invoke) -> None:
        group = broker.broker_name
        topics = self._state.topics
        names = [name for name, created in self._unexpired().items() if group not in created.notified][
            :TOPICS_PER_REQUEST_MAX
        ]
        configs = [config for name in names if (config := topics.get(name)) is not None]
        if not configs:
            return
        body = encode_body(TopicConfigList(topic_config_list=configs))
        now_ms = self._clock.wall_ms()
        ages = [max(0, now_ms - topics.first_sends.get(config.topic_name, now_ms)) for config in configs]
        ext = {AGES: " ".join(map(str, ages))}
        command = Command(code=RequestCode.CREATE_CLUSTER_TOPICS, opaque=0, version=VERSION, ext=ext, body=body)
        address = broker.broker_addrs.get(MASTER_ID) or next(iter(broker.broker_addrs.values()))
        try:
            response = await invoke(address, command, REQUEST_TIMEOUT_S)
        except RemotingError as error:
            self._state.log.info("cannot announce new topics to another group", group=group, reason=str(error))
            return
        if response.code in RETRY_LATER:
            self._state.log.info("another group rejected new topics", group=group, reason=response.remark)
            return
        for name in names:
            if name in self._created:
                self._created[name].notified.add(group)
