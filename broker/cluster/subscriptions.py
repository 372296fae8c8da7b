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

from collections.abc import Callable, Container, Iterable, Mapping
from functools import partial
from itertools import batched, filterfalse
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker.cluster.raft_groups import ExpectedRaftGroups, log_if_upgraded
from broker.cluster.subscription_list import (
    AFTER_ALL,
    NAMES_PER_REQUEST,
    Subscribed,
    SubscribedList,
    SubscriptionLister,
    retention_of,
)
from broker.peer_versions import GAINED_TOPICS_SINCE, LATEST_STARTS_SINCE, RAFT_GROUPS_SINCE, WORK_QUEUES_SINCE
from broker.service import Failure
from broker.state.proposer import is_committed
from broker.state.topics import has_hold, is_subscribable
from broker.steps import PART_ROWS
from dledger.wake_up import WakeUp
from quorate.remoting.attributes import HOLD_UNREAD, RESERVE_TIME, WORK_QUEUE
from quorate.remoting.bodies import BrokerData, TopicConfig, decode_body
from quorate.remoting.codes import MASTER_ID, VERSION, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import RemotingError, ResponseError
from quorate.remoting.paging import AFTER, NEXT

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
TOPICS_PER_ENTRY: Final = 1_000
_NAMES_PER_STEP: Final = 8 * PART_ROWS
_ROW_BYTES: Final = 128
"""This much of a group's settings costs as much as examining a known subscription."""
_OPERATION_ROWS: Final = 8
"""What a log entry or a new subscription costs, compared with examining a known subscription."""

_Configs = dict[str, TopicConfig | None]
"""Topics with their configurations at the start of a poll. What it learns is void for one that changes meanwhile."""


class _Changes:
    """Logs what a poll learns, and waits for the commit after each part of the work.

    A wait for each entry would let one user's many groups, or a busy event loop, prolong the poll for all.
    """

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._term = state.term
        self._rows = 0
        self._has_failed = False

    def propose(self, ops: list[tuple[Any, ...]]) -> None:
        if ops:
            self._rows += _OPERATION_ROWS
            self._state.proposer.propose_ops(ops, self._logged)

    def _logged(self, failure: Failure | None) -> None:
        self._has_failed |= failure is not None

    async def count(self, rows: int) -> None:
        self._rows += rows
        if self._rows >= PART_ROWS:
            await self.commit()

    async def commit(self) -> bool:
        """Wait for the changes and the buffered offsets. Return False if any change of this poll has failed."""
        self._rows, state = 0, self._state
        if not await is_committed(state.proposer.log_offsets) or state.term != self._term:
            self._has_failed = True
        return not self._has_failed


class SubscriptionExchange:
    """Learns the subscriptions of the other Raft groups. Its `lister` responds to their polls.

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
        self.lister = SubscriptionLister(state)
        self._versions: dict[str, str] = {}
        """The version of each other Raft group's last listing. Cleared when the whole listings are needed again."""
        self._deleted: dict[str, float] = {}
        self._deferred: set[str] = set()
        """The topics that this poll has deferred: those of just deleted groups, and those in `_full`."""
        self._full: dict[str, str] = {}
        """By topic, the first group for whose subscription this poll has found no room."""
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
        state.on_groups_changed.append(self._groups_changed)
        state.on_topics_changed.append(self._topics_changed)
        state.tables.claims.on_changed.append(lambda _group: self._wake_up.notify())
        state.on_role.append(lambda *_: self._poll_all())

    def _groups_changed(self, names: list[str]) -> None:
        for name in names:
            if self.lister.group_changed(name):
                self._versions = {}  # what the others have listed of it is not stored
            if self._state.groups.get(name) is None:
                self._deleted[name] = self._clock.monotonic()

    def was_just_deleted(self, group: str) -> bool:
        return group in self._deleted and self._clock.monotonic() < self._deleted[group] + JUST_DELETED_S

    def _topics_changed(self, names: list[str]) -> None:
        if deleted := {name for name in names if self._state.topics.get(name) is None}:
            self._new -= deleted
            self._versions = {}  # others may still hold them
        if names := [name for name in names if self._is_subscribable(name) and self._state.topics.get(name)]:
            self._new.update(filter(self._has_start, names) if self._state.is_ready_leader else ())
            self.lister.topics_changed(names)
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
        if retention_of(config) != ({} if old is None else retention_of(old)):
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
        state, others, term, tables = self._state, self.raft_groups, self._state.term, self._state.tables
        unknown = await self._configs_of(state.holds.topics, tables.known.topics)
        unknown |= await self._configs_of(tables.gained.topics, unknown)
        heirs = await self._configs_of(tables.inheriting.topics)
        unheld = set(self.lister.sample(await self._claimed_and_unheld()))
        agreed = {name: state.topics.get(name) for name in self.lister.sample(tables.unconfirmed.topics)}
        versions, new = self._versions, self._new.copy()
        position, stored = state.committed_position, tables.put_messages
        deferred = self._deferred = set()
        self._full = {}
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
        if is_complete or self._full:
            others.note_no_room(self._full)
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
        if is_complete and not state.raft.older_members(RAFT_GROUPS_SINCE):
            await self._log_unchanged("attributes_known", heirs, term)
            await self._log_unchanged("retention_confirmed", agreed, term)
        if is_complete and tables.inheriting.topics:
            self._wake_up.notify()
        return not unknown or (is_complete and await self._log_unchanged("subscribers_known", unknown, term, deferred))

    async def _configs_of(self, topics: Iterable[str], left_out: Container[str] = ()) -> _Configs:
        configs: _Configs = {}
        pacer = self._state.steps.pacer(_NAMES_PER_STEP)
        for part in batched(list(topics), PART_ROWS, strict=False):
            configs |= {name: self._state.topics.get(name) for name in filterfalse(left_out.__contains__, part)}
            await pacer.add(len(part))
        return configs

    async def _claimed_and_unheld(self) -> dict[str, None]:
        topics: dict[str, None] = {}
        pacer = self._state.steps.pacer(_NAMES_PER_STEP)
        for row in list(self._state.tables.claims.committed.values()):
            topics |= dict.fromkeys(self.lister.unheld(row))
            await pacer.add(1 + len(row))
        return topics

    async def _log_unchanged(self, op: str, topics: _Configs, term: int, left_out: Container[str] = ()) -> bool:
        """Log an operation for those of the topics that have not changed since. Return False if that fails."""
        state, changes = self._state, _Changes(self._state)
        for part in batched(topics, TOPICS_PER_ENTRY, strict=False):
            same = [name for name in part if state.topics.get_pending(name) is topics[name] and name not in left_out]
            changes.propose([(op, same)] if same and state.term == term else [])
            if state.term != term or not await changes.commit():
                return False
        return True

    async def _adopt_known(self, topics: _Configs) -> bool:
        """Subscribe the groups that earlier polls have shown to newly held topics. Return False if that fails."""
        state, changes, is_complete = self._state, _Changes(self._state), True
        for topic in filter(state.holds.__contains__, topics):
            await changes.count(1 + len(state.offsets.readers_of(topic)) // _OPERATION_ROWS)
            absent = (each for each in state.offsets.subscribed_to(topic) if not state.offsets.has_offsets(each, topic))
            for config in filter(None, map(state.groups.get, absent)):
                is_complete &= await self._learn(Subscribed(config=config, topics=[topic]), changes)
        return (not topics or await changes.commit()) and is_complete

    async def _end_claims(self, unheld: set[str], term: int) -> None:
        """End the claims on topics that no other Raft group holds, and those of groups that have left nothing."""
        state, claims, changes = self._state, self._state.tables.claims, _Changes(self._state)
        for group in list(claims.committed):
            await changes.count(_OPERATION_ROWS)
            row = claims.get(group) or {}
            ended = self.lister.unheld(filter(unheld.__contains__, row)) if state.holds.may_claim(group) else list(row)
            if ended and group not in claims.renewed and state.term == term:
                changes.propose([("claims_end", group, ended)])

    async def _learn_from(
        self,
        registration: Registration,
        broker: BrokerData,
        versions: dict[str, str],
        unheld: set[str],
        heirs: _Configs,
        agreed: _Configs,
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
        changes, asked = _Changes(state), [*agreed, *heirs]
        while after is not None:
            ext = {AFTER: after, "since": versions.get(name, ""), "claimed": " ".join(sorted(unheld))}
            ext["new"] = " ".join(asked[-NAMES_PER_REQUEST:])
            del asked[-NAMES_PER_REQUEST:]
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
            after = response.ext.get(NEXT, AFTER_ALL if asked else None)
            if listing.is_released:
                await self.raft_groups.note_released(name)
                return True
            await self.raft_groups.note_running(name)
            unheld.intersection_update(listing.unheld)
            for topic, attributes in listing.attributes.items() if stores_holds else ():
                if (config := state.topics.get(topic)) is not None and attributes != retention_of(config):
                    agreed.pop(topic, None)
                    if topic not in state.tables.unconfirmed.topics and not state.topics.is_pending(topic):
                        changes.propose([("retention_unconfirmed", topic)])
                if ops := self._inheritance(topic, attributes):
                    changes.propose(ops)
                    await changes.count(len(state.offsets.readers_of(topic)) * state.topics.width_of(topic))
            for each in listing.groups:
                if await self._learn(each, changes):
                    has_deferred |= not self._full.keys().isdisjoint(each.topics)
                    # The claim covers the copies from before the topics that only others hold were known here.
                    unheld_here = filterfalse(state.holds.__contains__, each.held)
                    changes.propose(state.holds.claim(each.config.group_name, unheld_here))
                elif each.config.group_name in self._deleted:
                    self._deferred.update(each.topics)
                    has_deferred = True
                else:
                    is_complete = False
        is_complete &= await changes.commit()
        if is_complete and not has_deferred:
            versions[name] = version if stores_holds else ""
            self.raft_groups.note_learned(name, closed_ms)
        return is_complete

    def _inheritance(self, topic: str, attributes: Mapping[str, str]) -> list[tuple[Any, ...]]:
        """Return the operations that give a new topic those of the attributes that it lacks."""
        state, config = self._state, self._state.topics.get_pending(topic)
        if config is None or topic not in state.tables.inheriting.topics or not state.holds.keeps_longer(attributes):
            return []
        names = _INHERITED if state.holds.is_long_lived(attributes) else _HOLDS
        gained = {name: text for name, text in attributes.items() if name in names}
        config = msgspec.structs.replace(config, attributes=gained | config.attributes)
        return self._topic_operations(config) if state.is_ready_leader else []

    async def _learn(self, subscribed: Subscribed, changes: _Changes) -> bool:
        """Store one group's subscriptions to the topics that this Raft group has. Return False if that fails."""
        state, group = self._state, subscribed.config.group_name
        await changes.count(state.groups.extra_bytes(subscribed.config) // _ROW_BYTES)
        for topic in subscribed.topics:
            await changes.count(1 + len(state.queues.pending.get(topic.encode(), ())) // _OPERATION_ROWS)
            if state.topics.get(topic) is None:
                continue
            if (state.groups.get(group) or state.groups.get_pending(group)) and state.offsets.has_offsets(group, topic):
                self._adopt(group, topic)  # a former leader may have stored only a part of its start
                continue
            if not self._may_learn(group, topic):
                self._full.setdefault(topic, group)
                self._deferred.add(topic)
                continue
            has_start = topic in self._new or topic in state.tables.gained.topics or self._has_start(topic)
            if has_start or not state.raft.older_members(LATEST_STARTS_SINCE):
                is_deleted = group in self._deleted or state.groups.is_being_deleted(group)
                if state.groups.get_pending(group) is None and not is_deleted:
                    changes.propose([("group_put", subscribed.config)])
                if state.groups.get_pending(group) is None or not state.is_ready_leader:
                    return False
                buffered = state.offsets.delta_size
                if has_start:
                    self._adopt(group, topic)
                else:
                    self._limit_start(group, topic, state.holds.polled_earlier.get(topic, self._polled_at))
                added = state.offsets.delta_size - buffered
                await changes.count(_OPERATION_ROWS * state.offsets.weight_of(topic) + added // 2)
        return True
