"""Decides whether a Raft group may be drained, and whether a draining group can be removed without losing messages.

The group's leader counts what it still holds. Only the other Raft groups know whether they can take its topics over,
and which consumer groups read those topics, so this module asks them too.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

import msgspec
from attrs import frozen

from quorate._admin.requests import AdminRequests
from quorate.errors import NoTopic, QuorateError
from quorate.remoting.bodies import (
    ConsumerOffsetTable,
    DrainStatus,
    DrainTopic,
    KVTable,
    SubscriptionGroupWrapper,
    TopicConfig,
    TopicConfigSerializeWrapper,
    decode_body,
)
from quorate.remoting.codes import (
    CHECK_MAX_TIME_TOPIC,
    DLQ_TOPIC_PREFIX,
    ORDER_NAMESPACE,
    RETRY_TOPIC_PREFIX,
    RequestCode,
    ResponseCode,
)

QUIET_MS: Final = 35_000
"""How long a draining group must store no message before it can go. Clients refresh their routes every 30 s."""
FORGET_TIMEOUT_S: Final = 30.0
"""How long each other Raft group may take for its last poll of a drained one."""

LAG: Final = "lag"
RETRIES: Final = "retries"
SCHEDULED: Final = "scheduled"
TRANSACTIONS: Final = "transactions"
DEAD_LETTERS: Final = "dead-letters"
UNREAD: Final = "unread"
ABANDONABLE: Final = (DEAD_LETTERS, UNREAD)
"""The kinds of remaining messages that no amount of waiting removes, so the operator has to decide about them."""


@frozen
class Remaining:
    """Messages of one kind that would be lost if the Raft group were removed now."""

    kind: str
    topic: str | None
    consumer_group: str | None
    messages: int | None
    """None for a broadcasting consumer group, whose progress the brokers do not know."""


@frozen
class DrainReport:
    """The state of a Raft group's drain, and the obstacles to it."""

    status: DrainStatus
    remaining: tuple[Remaining, ...]
    successors: tuple[str, ...]
    """The other Raft groups that take sends."""
    only_here: tuple[str, ...]
    """The topics that none of the `successors` can take over."""
    pinned: tuple[str, ...]
    """The topics whose order configuration (`mqadmin updateOrderConf`) names the Raft group."""

    @property
    def ordered(self) -> list[str]:
        """The topics whose message order is at risk when the Raft group stops or resumes taking sends."""
        return [topic.name for topic in self.status.topics if topic.ordered and topic.writable and not topic.internal]

    @property
    def strands_producers(self) -> bool:
        """Whether some producers have no other Raft group to send to."""
        return not self.successors or bool(self.only_here or self.pinned)

    @property
    def is_finished(self) -> bool:
        """Whether producers have moved away, and nothing is left that consumers, timers or producers will finish."""
        is_quiet = self.status.draining and self.status.quiet_ms >= QUIET_MS
        return is_quiet and all(each.kind in ABANDONABLE for each in self.remaining)


class DrainAdmin(AdminRequests):
    """Sends the requests of `quorate raft drain`. Its methods wait for an election, and raise QuorateError."""

    async def change(self, group: str, is_draining: bool, *, may_reorder: bool = False) -> DrainReport:
        """Start or end a drain, unless producers would fail or lose their order. The report shows what holds now."""
        report = await self.report(group)
        is_refused = (is_draining and report.strands_producers) or (report.ordered and not may_reorder)
        if is_refused or report.status.draining == is_draining:
            return report
        await self.set_draining(group, is_draining)
        report = await self.report(group)
        if is_draining and report.strands_producers:  # another operator has just drained a topic's other Raft group
            await self.set_draining(group, False)
            report.status.draining = False
        return report

    async def set_draining(self, group: str, is_draining: bool) -> None:
        """Start or end the drain of a Raft group, whatever that does to its producers. Either opens a closed one."""
        status = await self._status(group)
        if is_draining and status.released:
            return
        others = [] if is_draining else await self._others(group)
        for name in others:  # a finished drain has made them forget it
            await self._forget(name, group, undo=True)
        if status.released and (current := [name for name in others if not (await self._status(name)).released]):
            await self._check_current(group, current, {each.name for each in status.topics if not each.internal})
        fields, body = {"raftGroups": "\n".join(others)}, msgspec.json.encode({"draining": is_draining})
        await self._call_group(group, RequestCode.RAFT_DRAIN, fields, body)

    async def _check_current(self, group: str, others: list[str], names: set[str]) -> None:
        """Raise QuorateError if a Raft group has missed a change, as it can while the others do not expect it."""
        problem = f"Raft group {group} differs from the others, as if it had missed a change since its drain"
        (own_topics, own_groups), *rest = [await self._tables_of(name) for name in (group, *others)]
        for topic, config in sorted(own_topics.items()):
            if any(topic in topics and topics[topic].attributes != config.attributes for topics, _groups in rest):
                raise QuorateError(f"{problem}: give topic {topic} the same attributes with `quorate topic create`")
        if deleted := names.difference(*(topics for topics, _groups in rest)):
            raise QuorateError(f"{problem}: delete topic {min(deleted)}, or create it in another Raft group")
        if deleted := own_groups.difference(*(groups for _topics, groups in rest)):
            raise QuorateError(f"{problem}: delete or create consumer group {min(deleted)} in all of them")

    async def _tables_of(self, group: str) -> tuple[dict[str, TopicConfig], set[str]]:
        """Return a Raft group's topics, and the names of its consumer groups."""
        decode_topics = partial(decode_body, kind=TopicConfigSerializeWrapper)
        decode_groups = partial(decode_body, kind=SubscriptionGroupWrapper)
        topics = await self._read_pages(group, RequestCode.GET_ALL_TOPIC_CONFIG, None, decode_topics)
        groups = await self._read_pages(group, RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, None, decode_groups)
        configs = {name: config for page in topics for name, config in page.topic_config_table.items()}
        return configs, {name for page in groups for name in page.subscription_group_table}

    async def close(self, group: str) -> DrainReport:
        """Make a draining Raft group reject new messages and subscriptions. Return a report of what it has then."""
        await self._forget(group, group, close=True, raftGroups="\n".join(await self._others(group)))
        return await self.report(group)

    async def release(self, group: str, report: DrainReport) -> None:
        """End the drain of a Raft group that has stayed closed since `report`. The others stop waiting for it."""
        others, closed_ms = await self._others(group), report.status.closed_ms
        for name in others if closed_ms and not report.status.released else ():
            await self._forget(name, group, closedMs=closed_ms)
        is_released = await self._forget(group, group, closedMs=closed_ms)
        for name in others:
            await self._forget(name, group, released=is_released)

    async def forget(self, group: str) -> None:
        """Make the other Raft groups stop waiting for one that is gone for good."""
        if group in await self._leaders():
            raise QuorateError(f"Raft group {group} is running: remove it with `quorate raft drain {group}` instead")
        for name in await self._others(group):
            await self._forget(name, group)

    async def _forget(self, asked: str, group: str, **fields: object) -> bool:
        """Send RAFT_FORGET_GROUP. Return False if `asked` runs an earlier release, which waits for no Raft group."""
        code, known = RequestCode.RAFT_FORGET_GROUP, (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
        response = await self._call_group(
            asked, code, {"name": group, **fields}, accept=known, timeout=FORGET_TIMEOUT_S
        )
        return response.code == ResponseCode.SUCCESS

    async def _others(self, group: str) -> list[str]:
        return sorted((await self._leaders()).keys() - {group})

    async def report(self, group: str) -> DrainReport:
        """Collect the report for a Raft group from all Raft groups of its cluster."""
        status = await self._status(group)
        clusters = (await self.cluster()).cluster_addr_table.values()
        successors: list[str] = []
        is_writable: dict[str, bool] = {}
        readers: dict[str, set[str]] = defaultdict(set)
        here = {topic.name for topic in status.topics}
        existing: set[str] = set()

        def add_groups(body: bytes | memoryview) -> None:
            existing.update(decode_body(body, SubscriptionGroupWrapper).subscription_group_table)

        def add_readers(body: bytes | memoryview) -> None:
            for key in decode_body(body, ConsumerOffsetTable).offset_table:
                topic, _, reader = key.partition("@")
                if topic in here and reader in existing:  # a deleted group may have left offsets
                    readers[topic].add(reader)

        def add_topics(body: bytes | memoryview) -> None:
            for topic, config in decode_body(body, TopicConfigSerializeWrapper).topic_config_table.items():
                is_writable[topic] = is_writable.get(topic, False) or config.has_writable_queue

        for name in sorted(name for names in clusters if group in names for name in names if name != group):
            await self._read_pages(name, RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, None, add_groups)
            await self._read_pages(name, RequestCode.GET_ALL_CONSUMER_OFFSET, None, add_readers)
            self._client.routes.forget(name)  # even a very recent route may predate another operator's drain
            if await takes_sends(self, name):
                successors.append(name)
                await self._read_pages(name, RequestCode.GET_ALL_TOPIC_CONFIG, None, add_topics)
        own = [topic for topic in status.topics if not topic.internal]
        orders = await self._order_configurations()
        return DrainReport(
            status=status,
            remaining=tuple(_remaining(status, readers)),
            successors=tuple(successors),
            only_here=tuple(
                each.name
                for each in own
                if each.name not in is_writable or (each.writable and not is_writable[each.name])
            ),
            pinned=tuple(each.name for each in own if f";{group}:" in f";{orders.get(each.name, '')}"),
        )

    async def _status(self, group: str) -> DrainStatus:
        read, absent = partial(decode_body, kind=DrainStatus), (ResponseCode.REQUEST_CODE_NOT_SUPPORTED,)
        pages = await self._read_pages(group, RequestCode.RAFT_DRAIN_STATUS, None, read, absent=absent)
        if not pages:
            raise QuorateError(f"{group} cannot drain yet: upgrade all nodes of the Raft group first")
        return msgspec.structs.replace(pages[-1], topics=[topic for page in pages for topic in page.topics])

    async def _order_configurations(self) -> Mapping[str, str]:
        """Return each topic's order configuration, such as "broker-a:8;broker-b:8"."""
        response = await self._client.routes.call_name_server(
            RequestCode.GET_KVLIST_BY_NAMESPACE,
            {"namespace": ORDER_NAMESPACE},
            accept=(ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND),
        )
        return decode_body(response.body, KVTable).table if response.code == ResponseCode.SUCCESS else {}


async def takes_sends(admin: AdminRequests, group: str) -> bool:
    """Return whether the routes let producers send to a Raft group. They do not if it is draining, wiped or down."""
    try:
        # Every Raft group has a topic of its own name, which loses its write permission together with all others.
        return bool((await admin.route(group)).writable)
    except NoTopic:
        return False


def _remaining(status: DrainStatus, readers: Mapping[str, set[str]]) -> Iterator[Remaining]:
    """Yield the unfinished messages. `readers` has each topic's consumer groups in the other Raft groups."""
    for topic in status.topics:
        if topic.messages:
            yield from _remaining_in(topic, readers.get(topic.name, set()))
    if status.scheduled:
        yield Remaining(SCHEDULED, None, None, status.scheduled)
    if status.transactions:
        yield Remaining(TRANSACTIONS, None, None, status.transactions)


def _remaining_in(topic: DrainTopic, readers_elsewhere: set[str]) -> Iterator[Remaining]:
    name = topic.name
    kind = RETRIES if name.startswith(RETRY_TOPIC_PREFIX) else LAG
    # A consumer group that has been offline since the topic came to this Raft group has no offset here.
    lags = dict.fromkeys(readers_elsewhere.difference(topic.broadcast_groups), topic.messages) | topic.lag
    yield from (Remaining(kind, name, group, lag) for group, lag in sorted(lags.items()) if lag)
    yield from (Remaining(UNREAD, name, group, None) for group in topic.broadcast_groups)
    is_unread = topic.holds_dead_letters or not (lags or topic.broadcast_groups)
    if count := topic.messages if is_unread else topic.unclaimed:
        is_dead = name.startswith(DLQ_TOPIC_PREFIX) or name == CHECK_MAX_TIME_TOPIC
        yield Remaining(DEAD_LETTERS if is_dead else RETRIES if kind == RETRIES else UNREAD, name, None, count)
