"""Administration of topics: listing, creation, deletion, settings and statistics."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from quorate._admin.requests import AdminRequests
from quorate.errors import InvalidArgument, NoRoute, RequestRefused
from quorate.remoting.bodies import (
    ClusterInfo,
    TopicConfig,
    TopicList,
    TopicStatsTable,
    decode_body,
    decode_topic_stats,
)
from quorate.remoting.codes import DRAINING_REMARK, PERM_READ, PERM_READ_WRITE, SYSTEM_TOPIC_TEMPLATE, RequestCode
from quorate.remoting.command import Command
from quorate.remoting.message_types import LITE, LITE_UNSUPPORTED, TOPIC_TYPES, TYPE_ATTRIBUTE
from quorate.remoting.paging import AFTER, NEXT

REGISTERED_WITHIN_S = 3.0


class TopicAdmin(AdminRequests):
    """The methods of `Admin` for topics."""

    async def topics(self) -> list[str]:
        """Return the names of all topics, sorted."""
        routes, code = self._client.routes, RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER

        def names_in(response: Command) -> list[str]:
            return decode_body(response.body, TopicList).topic_list

        names: set[str] = set()
        after: str | None = ""
        while after is not None:
            response = await routes.ask_name_servers(code, {AFTER: after}, is_known=lambda page: bool(names_in(page)))
            names.update(names_in(response))
            after = response.ext.get(NEXT)
        return sorted(names)

    async def create_topic(
        self,
        topic: str,
        *,
        queues: int = 4,
        perm: int = PERM_READ_WRITE,
        order: bool = False,
        message_type: str | None = None,
        cluster: str | None = None,
        raft_groups: Sequence[str] | None = None,
    ) -> None:
        """Create or update a topic on every Raft group, on those of `cluster`, or on those named in `raft_groups`.

        The topic is never removed from a Raft group. A draining Raft group takes no new topic: it is skipped, or raises
        RequestRefused if `raft_groups` names it.

        `message_type` is "mixed" (the default for a new topic), "normal", "fifo", "delay", "transaction" or "priority".
        gRPC producers may send only messages of that type. In a "priority" topic, each queue is one priority level. An
        existing topic keeps its type if `message_type` is omitted.

        Brokers register the route asynchronously, so this waits up to 3 s for it to reach a name server.
        """
        fields = {
            "topic": topic,
            "defaultTopic": SYSTEM_TOPIC_TEMPLATE,
            "readQueueNums": queues,
            "writeQueueNums": queues,
            "perm": perm,
            "topicFilterType": "SINGLE_TAG",
            "topicSysFlag": 0,
            "order": order,
        }
        if message_type is not None:
            fields["attributes"] = f"+{TYPE_ATTRIBUTE}={_type_of(message_type)}"
        registered = await self._leaders(cluster)
        names = list(registered) if raft_groups is None else _chosen(raft_groups, registered)
        errors = await self._try_each_group(names, RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
        names = [name for name in names if name not in errors]
        for error in errors.values():
            is_draining = isinstance(error, RequestRefused) and error.remark.startswith(DRAINING_REMARK)
            if not (is_draining and names and raft_groups is None):
                raise error
        clock = self._client.clock
        deadline = clock.monotonic() + REGISTERED_WITHIN_S
        while clock.monotonic() < deadline:
            try:
                route = await self.route(topic)
                known = route.readable if perm & PERM_READ else route.writable
                if all(sum(queue.broker_name == name for queue in known) == queues for name in names):
                    return
            except NoRoute as error:
                self._client.log.debug("not registered yet", topic=topic, reason=str(error))
            await clock.sleep(self._client.retry_pause())

    async def delete_topic(self, topic: str) -> None:
        """Delete a topic and its messages from all brokers, then remove it from all name servers."""
        await self._on_each_group(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic})
        await self._client.routes.call_every_name_server(RequestCode.DELETE_TOPIC_IN_NAMESRV, {"topic": topic})
        self._client.routes.forget(topic)

    async def topic_config(self, topic: str) -> TopicConfig:
        """Return a topic's settings from the first Raft group that hosts it."""
        route = await self.route(topic)
        name = min(route.members)
        response = await self._client.call_group(
            name, topic, RequestCode.GET_TOPIC_CONFIG, {"topic": topic, "lo": False}
        )
        return decode_body(response.body, TopicConfig)

    async def topic_stats(self, topic: str) -> TopicStatsTable:
        """Return the minimum and maximum offset of each of the topic's queues."""
        return await self._topic_stats(topic, None)

    async def _topic_stats(self, topic: str, unavailable: dict[str, str] | None) -> TopicStatsTable:
        async def ask(name: str) -> Command:
            return await self._client.call_group(name, topic, RequestCode.GET_TOPIC_STATS_INFO, {"topic": topic})

        route = await self.route(topic)
        merged = TopicStatsTable(offset_table={})
        for response in (await self._ask_each_group(ask, unavailable, route.members)).values():
            merged.offset_table |= decode_topic_stats(response.body).offset_table
        return merged


def cluster_topics(info: ClusterInfo) -> set[str]:
    """Return the system topics that are named after a cluster or a Raft group, which `is_system` cannot recognise."""
    replies = {f"{name}_REPLY_TOPIC" for name in info.cluster_addr_table}
    return {*info.cluster_addr_table, *info.broker_addr_table, *replies}


def _chosen(raft_groups: Sequence[str], registered: Collection[str]) -> list[str]:
    """Return the names in `raft_groups` without duplicates. Raises InvalidArgument unless all are `registered`."""
    if isinstance(raft_groups, str) or not raft_groups:
        raise InvalidArgument(f"raft_groups must be a list of one or more names, not {raft_groups!r}")
    for name in raft_groups:
        if name not in registered:
            raise InvalidArgument(f'no Raft group "{name}" is registered; there are {", ".join(registered)}')
    return list(dict.fromkeys(raft_groups))


def _type_of(message_type: str) -> str:
    """Return the value of a topic's type attribute for a type name in either case. Raises InvalidArgument."""
    name = str(message_type).upper()
    if name == LITE:
        raise InvalidArgument(LITE_UNSUPPORTED)
    if name not in TOPIC_TYPES:
        raise InvalidArgument(f"{message_type!r} is not a topic type: use one of {', '.join(TOPIC_TYPES).lower()}")
    return name
