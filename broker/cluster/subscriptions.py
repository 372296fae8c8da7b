"""Makes a subscription count in every Raft group: each leader polls the others for their subscriptions.

Until all of them have responded once for a held topic, that topic keeps all of its messages
(`Holds.are_subscribers_known`). It then keeps those that were stored since the last poll (`Holds.polled_to`).
In an ordinary topic with a history, the members choose the start, and a poll limits it (`OffsetTable.latest_start`).

A send, a dead letter or a stock tool can create a topic that another Raft group holds. So a topic that is created
without a hold inherits one, and is held until a poll is complete. Later changes are not passed on, but a
poll confirms that the others have them too.

A subscription that cannot be stored yet *defers* its topic, for which alone that poll does not count.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from heapq import nsmallest
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from broker.cluster.raft_groups import ExpectedRaftGroups, log_if_upgraded
from broker.peer_versions import GAINED_TOPICS_SINCE, LATEST_STARTS_SINCE, RAFT_GROUPS_SINCE, WORK_QUEUES_SINCE
from broker.state.claims import ANY_TOPIC
from broker.state.offsets import ROWS_PER_ENTRY
from broker.state.proposer import is_committed
from broker.state.topics import has_hold, is_subscribable
from dledger.wake_up import WakeUp
from quorate.remoting.attributes import HOLD_UNREAD, RESERVE_BYTES, RESERVE_TIME, WORK_QUEUE
from quorate.remoting.bodies import Body, BrokerData, SubscriptionGroupConfig, TopicConfig, decode_body
from quorate.remoting.codes import MASTER_ID, VERSION, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import RemotingError, ResponseError
from quorate.remoting.paging import AFTER, NEXT, Page

if TYPE_CHECKING:
    from broker.cluster.registration import Registration
    from broker.state.machine import BrokerState

REQUEST_TIMEOUT_S: Final = 3.0
POLL_S: Final = 10.0
PAUSE_S: Final = 1.0
PAUSE_PER_POLL: Final = 20
"""Changes cause further polls, after `PAUSE_S` or this many times the duration of the last one."""
JUST_DELETED_S: Final = 60.0
"""For this long, a deleted group is not learned again, because it is deleted from each Raft group in turn."""
_HOLDS: Final = WORK_QUEUE.name, HOLD_UNREAD.name
_INHERITED: Final = *_HOLDS, RESERVE_TIME.name
"""A new topic inherits only what makes it keep more. An inherited limit could delete its messages."""
RETENTION_ATTRIBUTES: Final = *_INHERITED, RESERVE_BYTES.name
TOPICS_PER_ENTRY: Final = 1_000
CLAIMS_PER_POLL: Final = 100
"""The number of claimed topics, and of new ones, that one poll asks about."""
_NO_ROOM: Final = (
    "no room for subscriptions from another Raft group (TOPIC_OFFSETS, GROUP_TOPICS or CATALOG_BYTES), so these topics "
    "keep their held messages and a drain waits: delete unused consumer groups, or subscribe them as an administrator"
)


class Subscribed(Body):
    """A consumer group, and the topics to which it subscribes."""

    config: SubscriptionGroupConfig
    topics: list[str]
    held: Sequence[str] = ()
    """Those of the topics that are held."""


class SubscribedList(Body):
    """The response to LIST_SUBSCRIPTIONS."""

    version: str = ""
    """With this as `since`, the next listing has only the groups whose subscriptions have changed."""
    groups: Sequence[Subscribed] = ()
    closed_ms: int = 0
    """When this Raft group was closed to clients, or 0. It has gained no subscription since."""
    is_released: bool = False
    """Whether this Raft group's drain has finished. It may have missed changes since, so its listing does not count."""
    unheld: Sequence[str] = ()
    """Those of the request's `claimed` topics that are missing or not held."""
    attributes: dict[str, dict[str, str]] = msgspec.field(default_factory=dict)
    """The `RETENTION_ATTRIBUTES` of the request's `new` topics that exist, and of some unconfirmed ones."""


def _retention_of(config: TopicConfig) -> dict[str, str]:
    return {name: config.attributes[name] for name in RETENTION_ATTRIBUTES if name in config.attributes}


class SubscriptionExchange:
    """Lists this Raft group's subscriptions, and learns those of the others.

    `may_learn(group, topic)` returns whether the tables have room for another one's subscriber. `has_start(topic)`
    returns whether this Raft group can tell where it starts, and `adopt(group, topic)` buffers the offsets of that
    start. Otherwise, `limit_start(group, topic, position)` buffers a limit to it. `topic_operations(config)` returns
    what stores a topic.
    """

    def __init__(
        self,
        state: BrokerState,
        may_learn: Callable[[str, str], bool],
        has_start: Callable[[str], bool],
        adopt: Callable[[str, str], None],
        limit_start: Callable[[str, str, int], None],
        topic_operations: Callable[[TopicConfig], list[tuple[Any, ...]]],
    ) -> None:
        self._topic_operations = topic_operations
        self._state = state
        self._may_learn = may_learn
        self._has_start = has_start
        self._adopt = adopt
        self._limit_start = limit_start
        self._is_subscribable = partial(is_subscribable, state.config)
        self._clock = state.env.clock
        self._started_ms = self._clock.wall_ms()
        """Part of the `version`, because a Raft group repeats its terms after a restore."""
        self._serial = 0
        self._serials: dict[str, int] = {}
        """The value of `_serial` at each group's latest new subscription."""
        self._versions: dict[str, str] = {}
        """The version of each other Raft group's last listing. Cleared when the whole listings are needed again."""
        self._deleted: dict[str, float] = {}
        self._deferred: set[str] = set()
        """The topics that this poll has deferred: those of just deleted groups, and those in `_full`."""
        self._full: set[str] = set()
        """The topics in which this poll has found no room for a subscription."""
        self._rng = state.env.rng("broker.subscriptions")
        self._new: set[str] = set()
        """The topics that have been new since the last complete poll, which any subscriber reads from their start."""
        self._polled_at = 0
        """The committed position at the start of the last complete poll, or without others, of this term.

        Any unknown subscription is newer. A later listing of one Raft group proves nothing, because it relays others.
        """
        self._leading_since_s = 0.0
        self._stored_at_poll = -1
        """How many messages this node had applied when the last logged poll began."""
        self._wake_up = WakeUp()
        self.raft_groups = ExpectedRaftGroups(state, self._wake_up.notify)
        state.on_leading.append(self._began_leading)
        state.proposer.after_topic = self._gaining
        state.offsets.on_moving.append(self._offset_moving)
        state.offsets.on_begun_elsewhere.append(self._list_again)
        state.on_groups_changed.append(self._groups_changed)
        state.on_topics_changed.append(self._topics_changed)
        state.tables.claims.on_changed.append(lambda _group: self._wake_up.notify())
        state.on_role.append(lambda *_: self._poll_all())

    # --------------------------------------------------------------------------------------------------------- listing

    def _offset_moving(self, group: str, _topic: str, _queue_id: int, distance: int, _by_pop: bool) -> None:
        if not distance:
            self._list_again(group)

    def _list_again(self, group: str) -> None:
        self._serial = self._serials[group] = self._serial + 1

    def _groups_changed(self, names: list[str]) -> None:
        for name in names:
            if name not in self._serials or self._state.groups.get(name) is None:
                self._versions = {}  # what the others have listed of it is not stored
            self._list_again(name)
            if self._state.groups.get(name) is None:
                del self._serials[name]
                self._deleted[name] = self._clock.monotonic()

    def was_just_deleted(self, group: str) -> bool:
        return group in self._deleted and self._clock.monotonic() < self._deleted[group] + JUST_DELETED_S

    @property
    def version(self) -> str:
        return f"{self._state.raft.group_uuid} {self._state.term} {self._started_ms} {self._serial}"

    def unheld(self, topics: Iterable[str]) -> list[str]:
        holds = self._state.holds
        return [each for each in topics if not (holds.topics if each == ANY_TOPIC else holds.may_hold(each))]

    def listing(self, claimed: str | None, new: str | None) -> SubscribedList:
        """Return a listing without its groups. The arguments are the names of the topics that the poller asks about."""
        limit, state = 2 * CLAIMS_PER_POLL, self._state
        claims, names = ((each or "").split(maxsplit=limit)[:limit] for each in (claimed, new))
        configs = map(state.topics.get_pending, [*names, *self._some_unconfirmed()])
        return SubscribedList(
            version=self.version,
            unheld=self.unheld(claims),
            closed_ms=state.topics.closed_ms,
            is_released=state.topics.is_released,
            attributes={each.topic_name: _retention_of(each) for each in configs if each is not None},
        )

    def add_changed(self, page: Page, since: str, add: Callable[[Subscribed], None]) -> Iterator[None]:
        """Pass the groups of `page` that may have changed after the version `since` to `add`, in steps."""
        state, (leader, _, serial) = self._state, since[:200].rpartition(" ")
        known = int(serial) if leader == self.version.rpartition(" ")[0] and serial.isdecimal() else -1
        for group in page.take(state.groups.names.after(page.after)) if known != self._serial else ():
            config = state.groups.get(group) if self._serials.get(group, 0) > known else None
            topics = (
                [] if config is None else list(filter(self._is_subscribable, state.offsets.subscriptions_of(group)))
            )
            if config is not None and topics:
                add(Subscribed(config=config, topics=topics, held=[each for each in topics if each in state.holds]))
            yield

    # -------------------------------------------------------------------------------------------------------- learning

    def _topics_changed(self, names: list[str]) -> None:
        if deleted := {name for name in names if self._state.topics.get(name) is None}:
            self._new -= deleted
            self._versions = {}  # others may still hold them
        if names := [name for name in names if self._is_subscribable(name) and self._state.topics.get(name)]:
            self._new.update(filter(self._has_start, names) if self._state.is_ready_leader else ())
            self._serial += 1  # their hold may have changed
            self._serials |= {group: self._serial for name in names for group in self._state.holds.subscribers(name)}
            self._poll_all()

    def _gaining(self, config: TopicConfig) -> list[tuple[Any, ...]]:
        """Return the operations that tell later leaders of an empty topic, if other Raft groups may have it."""
        state, queues = self._state, self._state.queues
        may_have_others = state.holds.has_other_raft_groups or state.holds.are_others_listed is None
        if not (state.config.namesrv and may_have_others) or state.raft.older_members(GAINED_TOPICS_SINCE):
            return []
        topic = config.topic_name
        if not self._is_subscribable(topic):
            return []
        is_used = any(state.holds.pending_end(topic, each) for each in queues.queues_of(topic))
        ops: list[tuple[Any, ...]] = [] if is_used else [("topic_gained", topic)]
        may_inherit = topic in state.tables.inheriting.topics or state.topics.is_pending(topic)
        if (old := state.topics.get_pending(topic)) is None and not has_hold(config.attributes):
            ops.append(("topic_inherits", topic))
        elif old and may_inherit and not (old.attributes.keys() - config.attributes.keys()).isdisjoint(_HOLDS):
            ops.append(("attributes_known", [topic]))  # or it would inherit the removed one
        if _retention_of(config) != ({} if old is None else _retention_of(old)):
            ops.append(("retention_unconfirmed", topic))
        return ops

    def _began_leading(self) -> None:
        state = self._state
        has_others, self._leading_since_s = state.holds.has_other_raft_groups, self._clock.monotonic()
        self._polled_at = state.tables.raft_groups.polled_at if has_others else state.committed_position
        state.holds.unpolled_from = self._polled_at if state.config.namesrv else None

    def _poll_all(self) -> None:
        self._versions = {}
        self._wake_up.notify()

    async def run(self, registration: Registration) -> None:
        """Poll the other Raft groups while this node leads, until cancelled."""
        state, clock = self._state, self._clock
        while state.config.namesrv:
            with clock.move_on_after(POLL_S):
                await self._wake_up.wait()
            begun_s = clock.monotonic()
            self._deleted = {name: at for name, at in self._deleted.items() if at > begun_s - JUST_DELETED_S}
            state.tables.claims.renewed.clear()
            if not state.is_ready_leader:
                self._new.clear()
            elif not state.raft.older_members(WORK_QUEUES_SINCE):
                if not await self._poll(registration):
                    self._wake_up.notify()
                await clock.sleep(min(POLL_S, max(PAUSE_S, PAUSE_PER_POLL * (clock.monotonic() - begun_s))))

    async def _poll(self, registration: Registration) -> bool:
        """Learn the subscriptions of all other Raft groups. Return False if a topic is still waiting for some."""
        state, others, versions, term = self._state, self.raft_groups, self._versions, self._state.term
        waiting = (state.holds.topics.keys() - state.tables.known.topics) | state.tables.gained.topics
        unknown = {name: state.topics.get(name) for name in sorted(waiting)}
        new, position, stored = self._new.copy(), state.committed_position, state.tables.put_messages
        claimed = self.unheld(sorted({topic for row in state.tables.claims.committed.values() for topic in row}))
        unheld = set(self._rng.sample(claimed, min(len(claimed), CLAIMS_PER_POLL)))
        heirs = {name: state.topics.get(name) for name in nsmallest(CLAIMS_PER_POLL, state.tables.inheriting.topics)}
        agreed = {name: state.topics.get(name) for name in self._some_unconfirmed()}
        deferred = self._deferred = set()
        reported, self._full = self._full, set()
        try:
            brokers = dict((await registration.cluster()).broker_addr_table)
        except RemotingError:
            state.holds.is_poll_failing = True
            return not unknown
        # A name server that lacks this Raft group has just started, and may lack others too.
        is_complete = brokers.pop(state.config.broker_name, None) is not None
        up = {name for name, each in brokers.items() if each.cluster == state.config.cluster and each.broker_addrs}
        if not await others.note_listed(up):
            return False
        for name in sorted(up):
            try:
                is_complete &= await self._learn_from(registration, brokers[name], versions, unheld, heirs, agreed)
            except RemotingError as error:
                state.log.debug("cannot list another Raft group's subscriptions", group=name, reason=str(error))
                is_complete = False
                await others.note_silent(name)
        is_complete &= await self._adopt_known(unknown)
        is_complete &= state.is_ready_leader and state.term == term  # or its buffered offsets may be gone
        # A name server that has just started lacks Raft groups that are up.
        has_heard = not others.missing or self._clock.monotonic() > self._leading_since_s + POLL_S
        if is_complete and has_heard:
            state.holds.unpolled_from = None  # an outage may last for days, which a new group should not replay
        is_complete &= not others.missing
        state.holds.is_poll_failing = not is_complete
        if unreported := self._full - reported:
            state.log.warning(_NO_ROOM, topics=nsmallest(10, unreported))
        earlier = {name: state.holds.polled_position(name) for name in deferred}
        state.holds.polled_earlier = earlier if is_complete else state.holds.polled_earlier | earlier
        if is_complete:
            state.holds.polled_at = self._polled_at = position
            self._new -= new - deferred
            # The log has one position for all topics, and the next leader does not know the deferred ones.
            is_useful = state.holds.has_other_raft_groups and stored != self._stored_at_poll and not deferred
            if is_useful and await log_if_upgraded(state, [("raft_groups_polled", position)]):
                self._stored_at_poll = stored
        await self._end_claims(unheld - deferred if is_complete else set(), term)
        for op, asked in (("attributes_known", heirs), ("retention_confirmed", agreed)) if is_complete else ():
            if same := [name for name, old in asked.items() if state.topics.get_pending(name) is old]:
                await log_if_upgraded(state, [(op, same)])
        if is_complete and state.tables.inheriting.topics:
            self._wake_up.notify()
        names = [name for name in unknown if name not in deferred]
        for at in range(0, len(names), TOPICS_PER_ENTRY):
            same = [
                name for name in names[at : at + TOPICS_PER_ENTRY] if state.topics.get_pending(name) is unknown[name]
            ]
            if not is_complete or state.term != term:
                return False
            is_complete = await is_committed(partial(state.proposer.propose_op, ("subscribers_known", same)))
        return is_complete or not unknown

    async def _adopt_known(self, topics: Iterable[str]) -> bool:
        """Subscribe the groups that earlier polls have shown to newly held topics. Return False if that fails."""
        state, is_complete = self._state, True
        for topic in filter(state.holds.__contains__, topics):
            absent = (each for each in state.offsets.subscribed_to(topic) if not state.offsets.has_offsets(each, topic))
            for config in filter(None, map(state.groups.get, absent)):
                is_complete &= await self._learn(Subscribed(config=config, topics=[topic]))
                is_complete &= await is_committed(state.proposer.log_offsets)
        return is_complete

    def _some_unconfirmed(self) -> list[str]:
        """Choose topics to compare. Those that are meant to differ stay unconfirmed, and must not displace others."""
        topics = self._state.tables.unconfirmed.topics
        return self._rng.sample(sorted(topics), min(len(topics), CLAIMS_PER_POLL))

    async def _end_claims(self, unheld: set[str], term: int) -> None:
        """End the claims on topics that no other Raft group holds, and those of groups that have left nothing."""
        state, claims = self._state, self._state.tables.claims
        for group, row in list(claims.committed.items()):
            await trio.lowlevel.checkpoint()
            ended = self.unheld(filter(unheld.__contains__, row)) if state.holds.may_claim(group) else list(row)
            if ended and group not in claims.renewed and state.term == term:
                await is_committed(partial(state.proposer.propose_op, ("claims_end", group, ended)))

    async def _learn_from(
        self,
        registration: Registration,
        broker: BrokerData,
        versions: dict[str, str],
        unheld: set[str],
        heirs: Collection[str],
        agreed: dict[str, TopicConfig | None],
    ) -> bool:
        """Store one Raft group's subscriptions, and its attributes of `heirs`.

        Removes the topics that it may hold from `unheld`, and those that it keeps differently from `agreed`.
        Returns False if some subscriptions are missing. Raises RemotingError.
        """
        state, name = self._state, broker.broker_name
        address = broker.broker_addrs.get(MASTER_ID) or next(iter(broker.broker_addrs.values()))
        after: str | None = ""
        version, is_complete, has_deferred, closed_ms = "", True, False, 0
        stores_holds = not state.raft.older_members(RAFT_GROUPS_SINCE)
        while after is not None:
            ext = {AFTER: after, "since": versions.get(name, ""), "claimed": " ".join(sorted(unheld))}
            ext["new"] = "" if after else " ".join([*heirs, *agreed])
            ext["poller"] = "" if state.topics.is_released else state.config.broker_name
            command = Command(code=RequestCode.LIST_SUBSCRIPTIONS, opaque=0, version=VERSION, ext=ext)
            response = await registration.invoke(address, command, REQUEST_TIMEOUT_S)
            if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                unheld.clear()
                return True  # it is asked again after its upgrade
            if response.code != ResponseCode.SUCCESS:
                raise ResponseError(response.code, response.remark, address)
            listing = decode_body(response.body, SubscribedList)
            if not version:
                version, closed_ms = listing.version, listing.closed_ms
            after = response.ext.get(NEXT)
            if listing.is_released:
                await self.raft_groups.note_released(name)
                return True
            await self.raft_groups.note_running(name)
            unheld.intersection_update(listing.unheld)
            for topic, attributes in listing.attributes.items():
                if (config := state.topics.get(topic)) is not None and attributes != _retention_of(config):
                    agreed.pop(topic, None)
                    if topic not in state.tables.unconfirmed.topics and not state.topics.is_pending(topic):
                        await log_if_upgraded(state, [("retention_unconfirmed", topic)])
                is_complete &= await self._inherit(topic, attributes)
            for each in listing.groups:
                if await self._learn(each):
                    has_deferred |= not self._full.isdisjoint(each.topics)
                    is_complete &= await self._claim(each)
                elif each.config.group_name in self._deleted:
                    self._deferred.update(each.topics)
                    has_deferred = True
                else:
                    is_complete = False
        is_complete = is_complete and await is_committed(state.proposer.log_offsets)
        if is_complete and not has_deferred:
            versions[name] = version if stores_holds else ""
            if len(heirs) < CLAIMS_PER_POLL:
                self.raft_groups.note_learned(name, closed_ms)
        return is_complete

    async def _inherit(self, topic: str, attributes: dict[str, str]) -> bool:
        """Give a new topic those of the attributes that it lacks. Return False if that fails."""
        state, config = self._state, self._state.topics.get_pending(topic)
        if config is None or topic not in state.tables.inheriting.topics or not state.holds.keeps_longer(attributes):
            return True
        names = _INHERITED if state.holds.is_long_lived(attributes) else _HOLDS
        gained = {name: text for name, text in attributes.items() if name in names}
        config = msgspec.structs.replace(config, attributes=gained | config.attributes)
        return state.is_ready_leader and await log_if_upgraded(state, self._topic_operations(config))

    async def _claim(self, subscribed: Subscribed) -> bool:
        """Claim a group's topics that only others hold, for the copies from before that. Return False if that fails."""
        holds = self._state.holds
        ops = holds.claim(subscribed.config.group_name, [each for each in subscribed.held if each not in holds])
        return not ops or await is_committed(partial(self._state.proposer.propose_ops, ops))

    async def _learn(self, subscribed: Subscribed) -> bool:
        """Store one group's subscriptions to the topics that this Raft group has. Return False if that fails."""
        state, group = self._state, subscribed.config.group_name
        for topic in subscribed.topics:
            await trio.lowlevel.checkpoint()
            if state.topics.get(topic) is None:
                continue
            if state.groups.get(group) and state.offsets.has_offsets(group, topic):
                self._adopt(group, topic)  # a former leader may have stored only a part of its start
                continue
            if topic in self._full or not self._may_learn(group, topic):
                self._full.add(topic)
                self._deferred.add(topic)
                continue
            has_start = topic in self._new or topic in state.tables.gained.topics or self._has_start(topic)
            if has_start or not state.raft.older_members(LATEST_STARTS_SINCE):
                if state.groups.get_pending(group) is None:
                    create = partial(state.proposer.propose_op, ("group_put", subscribed.config))
                    if group in self._deleted or state.groups.is_being_deleted(group) or not await is_committed(create):
                        return False
                if not state.is_ready_leader:
                    return False
                if has_start:
                    self._adopt(group, topic)
                else:
                    self._limit_start(group, topic, state.holds.polled_earlier.get(topic, self._polled_at))
                if state.offsets.delta_size >= ROWS_PER_ENTRY and not await is_committed(state.proposer.log_offsets):
                    return False
        return True
