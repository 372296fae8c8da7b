"""Handlers for admin requests about topics, consumer groups and the broker itself.

Requests that change a replicated table are routed to the leader, which responds after the change is committed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from heapq import merge
from itertools import chain, groupby, islice, repeat
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker.access.service import Right, weight_of
from broker.cluster.subscription_list import RETENTION_ATTRIBUTES
from broker.cluster.topics import ages_in
from broker.monitoring.runtime_info import runtime_info
from broker.peer_versions import COMPACTION_SINCE, upgrade_problem
from broker.remoting.gate import describe_change
from broker.remoting.incremental import Listing, LongResponses
from broker.remoting.responses import (
    Client,
    body_in_steps,
    body_of,
    failure_response,
    respond_in_steps,
    respond_when_logged,
    respond_with,
)
from broker.service import OUTCOME_UNKNOWN, ErrorCode, Failure
from broker.shares import user_of
from broker.state.deletions import delete_group, delete_topic, group_of, why_kept
from broker.state.groups import check_upgraded
from broker.state.table import ConfigTable, validate_growth
from broker.state.topics import FirstSendConfig, is_system_topic, open_queues, retry_topic
from broker.steps import PART_CALLS, PART_ROWS, Steps, in_parts, lazy_parts
from broker.storage.store_times import store_time_at
from quorate._limits import GROUP_CONFIG_BYTES, REQUEST_CHANGES, TOPIC_CONFIG_BYTES, TOPIC_QUEUES
from quorate.access.control import Principal
from quorate.access.describe import describe_access
from quorate.access.model import Action, Kind
from quorate.remoting.attributes import (
    GROUP_ATTRIBUTES,
    RESERVE_TIME,
    TOPIC_ATTRIBUTES,
    Declared,
    validate_attributes,
)
from quorate.remoting.bodies import (
    BrokerStatsData,
    ConnectionInfo,
    ConsumerConnection,
    GroupList,
    HaClientInfo,
    HaConnectionInfo,
    HARuntimeInfo,
    KVTable,
    ProducerConnection,
    ProducerInfo,
    ProducerTableInfo,
    QuerySubscriptionResponseBody,
    StatsItem,
    SubscriptionData,
    SubscriptionGroupConfig,
    SubscriptionGroupList,
    SubscriptionGroupWrapper,
    TopicConfig,
    TopicConfigList,
    TopicConfigSerializeWrapper,
    TopicList,
    TopicOffset,
    TopicQueueMappingDetail,
    TopicStatsTable,
    decode_request,
    decode_settings_request,
    encode_body,
    encode_properties_text,
)
from quorate.remoting.codes import (
    DRAINING_REMARK,
    IF_ABSENT,
    PERM_INHERIT,
    SYSTEM_TOPIC_TEMPLATE,
    ResponseCode,
)
from quorate.remoting.command import Command, encode_response
from quorate.remoting.headers import optional, require
from quorate.remoting.message import MessageQueue, java_hash
from quorate.remoting.names import validate_group, validate_topic
from quorate.remoting.paging import AFTER

if TYPE_CHECKING:
    from broker.consume.clients import Member
    from broker.consume.subscriptions import Subscription
    from broker.context import BrokerContext

_Config = TopicConfig | SubscriptionGroupConfig
_TopicChanges = list[tuple[TopicConfig | None, TopicConfig]]
type _Update[C: (TopicConfig, SubscriptionGroupConfig)] = Callable[[C, C | None], C | None]
"""Turns a requested configuration and the stored one into the one to store, or into None to skip it."""

IN_SYNC_LAG_BYTES: Final = 256 * 1024 * 1024
"""A follower that lags by more than this is reported as out of sync, like RocketMQ's haMaxGapNotInSync."""

_CALL_BYTES: Final = 256
"""This much of a configuration's JSON costs about as much as a small request."""


class AdminProcessor:
    def __init__(self, broker: BrokerContext, long: LongResponses) -> None:
        self._long = long
        self._broker = broker
        self._state = broker.state
        self._queues = broker.state.queues
        self._clock = broker.env.clock

    # ------------------------------------------------------------------------------------------------------ responding

    def _respond_unchanged(self, request: Command, conn: Client) -> bytes | None:
        """Respond once the current state is committed."""
        self._state.proposer.after_in_flight(respond_when_logged(self._broker.loop, request, conn))
        return None

    def _respond_after(self, request: Command, conn: Client, steps: Steps[Failure | None]) -> None:
        response = encode_response(request, ResponseCode.SUCCESS)
        respond_in_steps(self._broker.loop, request, conn, steps, lambda _: response)

    def _admit_list(
        self, conn: Client, what: str, names: list[str], rights: Callable[[str], Iterable[Right]]
    ) -> Steps[Failure | None]:
        """Check a list's length, and the sender's rights on its names. In the gate, that would be one long step."""
        if len(names) > REQUEST_CHANGES:
            return _invalid(f"more than {REQUEST_CHANGES} {what} in one request")
        for part, pause in in_parts(names, weight=weight_of):
            yield from pause
            if failure := self._broker.access.check(conn.principal, chain.from_iterable(map(rights, part))):
                return failure
        describe_change(conn, f"{what}={','.join(names)}")
        return None

    def _put_in_parts[C: (TopicConfig, SubscriptionGroupConfig)](
        self,
        table: ConfigTable[C],
        configs: Mapping[str, C],
        validate: Callable[[Sequence[C]], object],
        put: Callable[[Sequence[C]], Steps[bool | Failure]],
        weight: Callable[[C], int],
    ) -> Steps[Failure | None]:
        """Validate all configurations, and then log them in parts. End once the last part is committed.

        `put` validates its part again, and returns whether the response must wait until the name servers know of it.
        """

        def rows(name: str) -> int:
            """A change keeps the stored attributes, which other requests may change between two parts."""
            nbytes = table.extra_bytes(configs[name]) + table.extra_bytes(table.get_pending(name))
            return (1 + nbytes // _CALL_BYTES + weight(configs[name])) * PART_ROWS // PART_CALLS

        def parts() -> Iterator[list[C]]:
            return ([configs[name] for name in part] for part in lazy_parts(configs, rows))

        state, term = self._state, self._state.term
        pause = [None] * (len(next(parts())) < len(configs))
        for part in parts() if pause else ():
            yield from pause
            if isinstance(failure := validate(part), Failure):
                return failure
        is_routed = False
        for number, part in enumerate(parts()):
            yield from pause
            if pause and not (state.is_ready_leader and state.term == term):
                return OUTCOME_UNKNOWN
            if isinstance(result := (yield from put(part)), Failure):
                remark = f"outcome unknown, because a part of the list is stored; repeat it: {result.message}"
                return Failure(ErrorCode.OUTCOME_UNKNOWN, remark) if number else result
            is_routed |= result
        if is_routed:
            yield lambda done: self._broker.registration.when_registered(partial(done, None), needs_all=bool(pause))
        return None

    def _log(self, ops: list[tuple[Any, ...]]) -> Steps[Failure | None]:
        """Commit `ops` as one log entry. Without any, the current state may not be committed yet."""
        proposer = self._state.proposer
        failure: Failure | None = yield partial(proposer.propose_ops, ops) if ops else proposer.after_in_flight
        return failure

    @staticmethod
    def _reject(request: Command, code: int, remark: str) -> bytes:
        return encode_response(request, code, remark=remark)

    def _list_names(self, request: Command, conn: Client, body: Any, member: str, names: Iterable[str]) -> bytes | None:
        """Respond with `body`, whose list `member` gets the ascending `names`."""
        listing = Listing(request, body, member)
        return self._long.respond_with(request, conn, listing, map(listing.append, listing.take(names)))

    def _list_configs(
        self, request: Command, conn: Client, table: ConfigTable[Any], listing: Listing, kind: str
    ) -> bytes | None:
        """Respond with the configurations in `table`, whose `kind` is "Topic" or "Group".

        Besides Quorate's pages, this serves the numbered pages of RocketMQ 5.5, whose clients start again if the
        table's version changes. The header field `name` selects a single configuration.
        """
        ext, fields = request.ext, {}
        count = optional(ext, f"max{kind}Num", int, 0, bits=32)
        if "name" in ext:
            names: Iterable[str] = [ext["name"]]
        elif count > 0:
            start = max(0, optional(ext, f"{kind.lower()}Seq", int, 0, bits=32))
            total = fields[f"total{kind}Num"] = len(table.committed)
            # The Java client does not ask for a last page that would have only one row.
            names = table.names.at(start, total if start + count == total - 1 else start + count)
        else:
            names = listing.take(table.names.after(listing.after))

        def encode() -> bytes:
            return encode_response(request, ResponseCode.SUCCESS, fields or listing.fields, listing.rows.encode())

        def steps() -> Iterator[None]:
            for name, config in table.configs(names):
                listing.put(name, config)
                yield from repeat(None, 1 + table.extra_bytes(config) // _CALL_BYTES)

        return self._long.respond(request, conn, steps(), encode)

    # ---------------------------------------------------------------------------------------------------------- topics

    def create_topic(self, request: Command, conn: Client) -> bytes | None:
        """Handle UPDATE_AND_CREATE_TOPIC, which replaces a topic's configuration but merges its attributes."""
        ext = request.ext
        name = require(ext, "topic", str)
        if (problem := self._name_problem(name)) is not None:
            return self._reject(request, ResponseCode.INVALID_PARAMETER, problem)
        changes = ext.get("attributes") or ""
        if len(changes) > 4 * TOPIC_CONFIG_BYTES:  # it may also remove some
            problem = f"the attributes have {len(changes)} characters, far over the limit of {TOPIC_CONFIG_BYTES} bytes"
            return self._reject(request, ResponseCode.INVALID_PARAMETER, problem)
        try:
            attributes = merge_attributes({}, changes)
        except ValueError as error:
            return self._reject(request, ResponseCode.INVALID_PARAMETER, str(error))
        config = TopicConfig(
            topic_name=name,
            read_queue_nums=require(ext, "readQueueNums", int, bits=32),
            write_queue_nums=require(ext, "writeQueueNums", int, bits=32),
            perm=require(ext, "perm", int, bits=32),
            topic_filter_type=ext.get("topicFilterType") or "SINGLE_TAG",
            topic_sys_flag=optional(ext, "topicSysFlag", int, 0, bits=32),
            order=optional(ext, "order", bool, False),
            attributes=attributes,
        )
        if optional(ext, IF_ABSENT, bool, False):
            return self._put_topics(request, conn, [config], _if_absent)

        def update(new: TopicConfig, old: TopicConfig | None) -> TopicConfig:
            return msgspec.structs.replace(new, attributes=merge_attributes(old.attributes, changes)) if old else new

        state, old = self._state, self._state.topics.get_pending(name)
        is_change = old is not None and update(config, old).attributes != old.attributes
        # The absent Raft group may keep the topic differently, as after a call that has failed there.
        is_unconfirmed = old is None or state.topics.is_pending(name) or name in state.tables.unconfirmed.topics
        named = {each.strip()[1:].partition("=")[0] for each in changes.split(",")}.intersection(RETENTION_ATTRIBUTES)
        is_change |= any(is_unconfirmed or each not in attributes for each in named)
        is_everywhere = is_change and "raftGroups" in ext
        if is_everywhere and (remark := self._outage_problem(request, f"keep the former attributes of {name}")):
            return self._reject(request, ResponseCode.SYSTEM_ERROR, remark)
        return self._put_topics(request, conn, [config], update)

    def create_static_topic(self, request: Command, conn: Client) -> bytes | None:
        """Handle UPDATE_AND_CREATE_STATIC_TOPIC by creating an ordinary topic. Remapping queues is not supported."""
        hosted = body_of(request, TopicQueueMappingDetail).hosted_queues
        if any(item.gen or item.logic_offset for items in hosted.values() for item in items):
            remark = "queues of a static topic cannot be remapped: create a new topic on the groups that should host it"
            return self._reject(request, ResponseCode.INVALID_PARAMETER, remark)
        return self.create_topic(request, conn)

    def create_topics(self, request: Command, conn: Client) -> None:
        """Handle UPDATE_AND_CREATE_TOPIC_LIST, which creates or updates several topics."""

        def steps() -> Steps[Failure | None]:
            if isinstance(body := (yield from body_in_steps(request, TopicConfigList)), Failure):
                return body
            if not (names := [each.topic_name for each in body.topic_config_list]):
                return _invalid("The topic list is empty.")
            rights = partial(self._broker.access.topic_rights, Action.CREATE)
            failure = yield from self._admit_list(conn, "topics", names, rights)
            return failure or (yield from self._store_topics(conn.principal, body.topic_config_list, _patched))

        self._respond_after(request, conn, steps())

    def create_cluster_topics(self, request: Command, conn: Client) -> bytes | None:
        """Handle CREATE_CLUSTER_TOPICS, with which another Raft group announces the topics that it has auto-created.

        The topics are created in this group too, unless they already exist.
        """
        topics = self._state.topics
        template = topics.get(SYSTEM_TOPIC_TEMPLATE)
        if template is None or not template.perm & PERM_INHERIT:
            return self._reject(request, ResponseCode.NO_PERMISSION, "this broker does not auto-create topics")
        configs = decode_request(request.body, TopicConfigList).topic_config_list
        if len(configs) > REQUEST_CHANGES:
            remark = f"more than {REQUEST_CHANGES} topics in one request"
            return self._reject(request, ResponseCode.INVALID_PARAMETER, remark)
        ages = dict(zip((each.topic_name for each in configs), ages_in(request, len(configs)), strict=True))

        def update(config: TopicConfig, old: TopicConfig | None) -> TopicConfig | None:
            name, age_ms = config.topic_name, ages[config.topic_name]
            is_known = topics.get(name) is not None or old is not None
            if not is_known and not self._broker.cluster_topics.is_outdated(name, age_ms):
                return config
            return None

        return self._put_topics(request, conn, configs, update)

    def _outage_problem(self, request: Command, consequence: str) -> str | None:
        return self._broker.subscriptions.raft_groups.outage_problem(request.ext.get("raftGroups"), consequence)

    def _name_problem(self, name: str) -> str | None:
        problem = validate_topic(name)
        if problem is None and is_system_topic(name, self._broker.config):
            problem = f"The topic[{name}] is conflict with system topic."
        return problem

    def _put_topics(
        self, request: Command, conn: Client, configs: list[TopicConfig], update: _Update[TopicConfig]
    ) -> bytes | None:
        self._respond_after(request, conn, self._store_topics(conn.principal, configs, update))
        return None

    def _store_topics(
        self, principal: Principal | None, configs: list[TopicConfig], update: _Update[TopicConfig]
    ) -> Steps[Failure | None]:
        widths: dict[str, int] = {}

        def weight(config: TopicConfig) -> int:
            """A change of size examines each subscriber's offset in each queue, and a new attribute much more."""
            old = self._state.topics.get_pending(name := config.topic_name) or config
            counts = config.read_queue_nums, config.write_queue_nums, old.read_queue_nums, old.write_queue_nums
            widths[name] = max(widths.get(name, 0), *counts)
            groups = len(self._state.offsets.readers_of(name))
            of_attributes = groups + self._broker.offsets.tasks.scanned_rows // PART_CALLS if config.attributes else 0
            return widths[name] * groups // PART_CALLS + of_attributes

        validate = partial(self._topic_changes, principal, update)
        by_name = {each.topic_name: each for each in configs}
        return self._put_in_parts(self._state.topics, by_name, validate, partial(self._log_topics, validate), weight)

    def _topic_changes(
        self, principal: Principal | None, update: _Update[TopicConfig], configs: Sequence[TopicConfig]
    ) -> _TopicChanges | Failure:
        """Return the old and new configuration of each topic, or why one is invalid."""
        changes = []
        for wanted in configs:
            if (problem := self._name_problem(wanted.topic_name)) is not None:
                return _invalid(problem)
            if (config := update(wanted, old := self._state.topics.get_pending(wanted.topic_name))) is None:
                continue
            for queues in (config.read_queue_nums, config.write_queue_nums):
                if not 0 <= queues <= TOPIC_QUEUES:
                    return _invalid(f"a topic has 0 to {TOPIC_QUEUES} queues, not {queues}")
                if (denied := self._broker.access.check_width(principal, config.topic_name, queues)) is not None:
                    return denied
            if not 0 <= config.perm <= 15:
                return _invalid(f"perm is a sum of 4 (read), 2 (write), 1 (inherit), not {config.perm}")
            if old is None and self._state.topics.is_draining:
                remark = (
                    f"{DRAINING_REMARK}Raft group {self._broker.config.broker_name} is draining and takes no new "
                    f"topic; create {config.topic_name} on another one"
                )
                return Failure(ErrorCode.FORBIDDEN, remark)
            problem = validate_growth(old, config, TOPIC_CONFIG_BYTES)
            if (problem := problem or self._attribute_problem(TOPIC_ATTRIBUTES, config, old)) is not None:
                return _invalid(problem)
            if denied := self._broker.access.check_growth(principal, self._state.topics, config.topic_name, config):
                return denied
            if config != old and (denied := self._broker.access.check_change(principal, config.topic_name)):
                return denied
            changes.append((old, config))
        return changes

    def _log_topics(
        self, validate: Callable[[Sequence[TopicConfig]], _TopicChanges | Failure], configs: Sequence[TopicConfig]
    ) -> Steps[bool | Failure]:
        """Log the subscribers' offsets in parts, and then the topics, in the step that finds no offset missing."""
        state = self._state
        while True:
            if isinstance(changes := validate(configs), Failure):
                return changes
            is_ready = self._broker.subscribers.resize((old, new) for old, new in changes if old is not None)
            if isinstance(is_ready, Failure):
                return is_ready
            if is_ready and all(self._broker.task_audit.prepare_hold(new) for _old, new in changes):
                break
            failure: Failure | None = yield state.proposer.log_offsets
            if failure is not None:
                return failure
            yield None
            if not state.is_ready_leader:
                return OUTCOME_UNKNOWN
        ops = [op for _old, config in changes for op in self._broker.topic_operations(config)]
        is_new = any(state.topics.is_pending(config.topic_name) for _old, config in changes)
        return (yield from self._log(ops)) or bool(ops) or is_new

    def _attribute_problem(self, declared: Declared, config: _Config, old: _Config | None) -> str | None:
        """Return an error message if a changed attribute is invalid, or would have no effect in this Raft group."""
        before = {} if old is None else old.attributes
        if (problem := validate_attributes(declared, config.attributes, before)) is not None:
            return problem
        for each in declared:
            if each.of(config.attributes) in (each.default, each.of(before)):
                continue
            is_long = each is RESERVE_TIME and each.of(config.attributes) > self._broker.config.group.retention_hours
            since = COMPACTION_SINCE if is_long else each.since
            problem = problem or upgrade_problem(self._broker.raft, since, f"honour {each.name}")
        return problem

    def purge_topic(self, request: Command, conn: Client) -> bytes | None:
        """Handle PURGE_TOPIC: hide a topic's messages, or those stored before `beforeMs`, and return their number.

        The response has the log's `position`. A request that passes it on does nothing if a whole purge has followed.
        """
        name, position = require(request.ext, "topic", str), optional(request.ext, "position", int, None)
        if is_system_topic(name, self._broker.config):
            remark = f"The topic[{name}] is conflict with system topic."
            return self._reject(request, ResponseCode.INVALID_PARAMETER, remark)

        def response(messages: int) -> bytes:
            return encode_response(
                request, ResponseCode.SUCCESS, {"messages": messages, "position": self._state.committed_position}
            )

        respond = respond_with(self._broker.loop, request, conn, response)

        def done(result: int | Failure) -> None:
            if isinstance(result, Failure):
                respond(result)
            else:  # the purge has taken effect, even if its pops are left to their invisible time
                self._broker.acks.finish_purged(conn, name, lambda _failure: respond(result))

        purged_at = self._state.tables.purges.get_pending(name)
        if position is not None and purged_at is not None and purged_at >= position:
            self._state.proposer.after_in_flight(lambda failure: done(failure or 0))
        elif denied := self._broker.access.check_change(conn.principal, name):
            respond(denied)
        else:
            self._broker.topic_retention.purge(conn, name, optional(request.ext, "beforeMs", int, None), done)
        return None

    def delete_topic(self, request: Command, conn: Client) -> bytes | None:
        """Handle DELETE_TOPIC_IN_BROKER. Deleting an unknown topic succeeds.

        Stock tools delete a group's topics right after the group, which a running consumer may have created again. The
        dashboard would skip the other Raft groups after an error, so only a `strict` request fails if the topic stays.
        """
        name = require(request.ext, "topic", str)
        if not name.strip():
            return self._reject(request, ResponseCode.INVALID_PARAMETER, "The specified topic is blank.")
        if is_system_topic(name, self._broker.config):
            remark = f"The topic[{name}] is conflict with system topic."
            return self._reject(request, ResponseCode.INVALID_PARAMETER, remark)
        if "raftGroups" in request.ext and (down := self._outage_problem(request, f"bring back topic {name}")):
            return self._reject(request, ResponseCode.SYSTEM_ERROR, down)
        if self._state.topics.get_pending(name) is None:
            return self._respond_unchanged(request, conn)

        is_strict = optional(request.ext, "strict", bool, False)
        if is_strict and (problem := why_kept(self._state, name)) is not None:
            return self._reject(request, ResponseCode.INVALID_PARAMETER, problem)
        has_returned = not is_strict and self._broker.subscriptions.was_just_deleted(group_of(name))
        done = respond_when_logged(self._broker.loop, request, conn)
        if denied := self._broker.access.check_change(conn.principal, name):
            done(denied)
        else:
            delete_topic(self._state, name, done, has_returned=has_returned, user=user_of(conn.principal))
        return None

    def all_topic_configs(self, request: Command, conn: Client) -> bytes | None:
        topics = self._state.topics
        listing = Listing(request, TopicConfigSerializeWrapper(data_version=topics.data_version), "topicConfigTable")
        return self._list_configs(request, conn, topics, listing, "Topic")

    def topic_config(self, request: Command, conn: Client) -> bytes:
        name = require(request.ext, "topic", str)
        config = self._state.topics.get(name)
        if config is None:
            remark = f"No topic in this broker. topic: {name}"
            return self._reject(request, ResponseCode.TOPIC_NOT_EXIST, remark)
        return encode_response(request, ResponseCode.SUCCESS, body=encode_body(config))

    def topic_stats(self, request: Command, conn: Client) -> bytes | None:
        """Handle GET_TOPIC_STATS_INFO: return each queue's offset range and last store time."""
        name = require(request.ext, "topic", str)
        config = self._state.topics.get(name)
        if config is None:
            return self._reject(request, ResponseCode.TOPIC_NOT_EXIST, f"topic[{name}] not exist")
        body = TopicStatsTable(topic_put_tps=self._broker.stats.minute_rate("TOPIC_PUT_NUMS", name))
        listing = Listing(request, body, "offsetTable")
        return self._long.respond_with(request, conn, listing, self._add_queues(listing, config))

    def _add_queues(self, listing: Listing, config: TopicConfig) -> Iterator[None]:
        name = config.topic_name
        for queue_id in range(open_queues(config)):
            high = self._queues.max_offset(name, queue_id)
            last_ms = store_time_at(self._queues, name, queue_id, high - 1) if high else 0
            queue = MessageQueue(topic=name, broker_name=self._broker.config.broker_name, queue_id=queue_id)
            offsets = TopicOffset(
                min_offset=self._queues.min_offset(name, queue_id),
                max_offset=high,
                last_update_timestamp=max(0, last_ms),
            )
            listing.put(queue, offsets)
            yield

    def system_topics(self, request: Command, conn: Client) -> bytes:
        config = self._broker.config
        names = [name for name in self._state.topics.names.at() if is_system_topic(name, config)]
        names += [
            name
            for name in ("TRANS_CHECK_MAX_TIME_TOPIC", "RMQ_SYS_TRACE_TOPIC", "CHECKPOINT_TOPIC")
            if name not in names
        ]
        reply_topic = f"{config.cluster}_REPLY_TOPIC"
        if reply_topic not in names:
            names.append(reply_topic)
        return encode_response(request, ResponseCode.SUCCESS, body=encode_body(TopicList(topic_list=names)))

    def who_consumes(self, request: Command, conn: Client) -> bytes | None:
        """Handle QUERY_TOPIC_CONSUME_BY_WHO: list the groups that subscribe to the topic or have offsets in it."""
        name = require(request.ext, "topic", str)
        listing = Listing(request, GroupList(), "groupList")

        def steps() -> Iterator[None]:
            groups = chain(self._broker.clients.groups_of_topic(name), self._state.offsets.subscribed_to(name))
            runs = []
            while run := sorted(islice(groups, PART_ROWS)):
                runs.append(run)
                yield from repeat(None, len(run) // 4)
            yield from map(listing.append, listing.take(group for group, _same in groupby(merge(*runs))))

        return self._long.respond_with(request, conn, listing, steps())

    # ---------------------------------------------------------------------------------------------------------- groups

    def create_group(self, request: Command, conn: Client) -> None:
        """Handle UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, which creates or updates one consumer group."""
        config = body_of(request, SubscriptionGroupConfig)
        is_kept = optional(request.ext, IF_ABSENT, bool, False) and self._state.groups.get_pending(config.group_name)
        self._respond_after(request, conn, self._store_groups(conn.principal, [] if is_kept else [config]))

    def create_groups(self, request: Command, conn: Client) -> None:
        """Handle UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, which creates or updates several groups."""

        def steps() -> Steps[Failure | None]:
            if isinstance(body := (yield from body_in_steps(request, SubscriptionGroupList)), Failure):
                return body
            names = [each.group_name for each in body.group_config_list]
            failure = yield from self._admit_list(
                conn, "groups", names, lambda name: [(Action.CREATE, Kind.GROUP, name)]
            )
            return failure or (yield from self._store_groups(conn.principal, body.group_config_list))

        self._respond_after(request, conn, steps())

    def _store_groups(
        self, principal: Principal | None, configs: list[SubscriptionGroupConfig]
    ) -> Steps[Failure | None]:
        def put(part: Sequence[SubscriptionGroupConfig]) -> Steps[bool | Failure]:
            ops = self._group_changes(principal, part)
            return ops if isinstance(ops, Failure) else (yield from self._log(ops)) or False

        def weight(config: SubscriptionGroupConfig) -> int:
            """Retention examines each topic in which a changed group has offsets."""
            return self._state.offsets.count_topics(config.group_name) // 8

        by_name = {each.group_name: each for each in configs}
        return self._put_in_parts(self._state.groups, by_name, partial(self._group_changes, principal), put, weight)

    def _group_changes(
        self, principal: Principal | None, configs: Sequence[SubscriptionGroupConfig]
    ) -> list[tuple[Any, ...]] | Failure:
        """Return the operations that store the groups, or why one is invalid."""
        ops: list[tuple[Any, ...]] = []
        for wanted in configs:
            problem = validate_group(wanted.group_name)
            if problem is None and not 0 <= wanted.retry_queue_nums <= TOPIC_QUEUES:
                problem = f"a group has 0 to {TOPIC_QUEUES} retry queues, not {wanted.retry_queue_nums}"
            config = _patched(wanted, old := self._state.groups.get_pending(wanted.group_name))
            problem = problem or validate_growth(old, config, GROUP_CONFIG_BYTES)
            if (problem := problem or self._attribute_problem(GROUP_ATTRIBUTES, config, old)) is not None:
                return _invalid(problem)
            if config != old:
                retries = retry_topic(config.group_name)
                if (denied := self._broker.access.check_width(principal, retries, config.retry_queue_nums)) is not None:
                    return denied
                if denied := self._broker.access.check_growth(principal, self._state.groups, config.group_name, config):
                    return denied
                if (problem := check_upgraded(config, self._broker.raft)) is not None:
                    return Failure(ErrorCode.FAILED, problem)
                ops.append(("group_put", config))
        return ops

    def delete_group(self, request: Command, conn: Client) -> bytes | None:
        """Handle DELETE_SUBSCRIPTIONGROUP. Deleting an unknown group succeeds.

        A Raft group that is down would bring the group back when it returns. Quorate's client names the Raft groups
        that it deletes from. For other clients, the last poll shows which are down.
        """
        ext = request.ext
        name = require(ext, "groupName", str)
        clean = optional(ext, "cleanOffset", bool, False) or optional(ext, "removeOffset", bool, False)
        if remark := self._outage_problem(request, f"bring back group {name}"):
            return self._reject(request, ResponseCode.SYSTEM_ERROR, remark)
        topics = self._state.offsets.topics_of(name) if clean else []
        if self._state.groups.get_pending(name) is None and not topics:
            return self._respond_unchanged(request, conn)

        done = respond_when_logged(self._broker.loop, request, conn)
        delete_group(self._state, name, done, clean=clean, user=user_of(conn.principal))
        return None

    def all_group_configs(self, request: Command, conn: Client) -> bytes | None:
        groups = self._state.groups
        body = SubscriptionGroupWrapper(data_version=groups.data_version, forbidden_table={})
        return self._list_configs(request, conn, groups, Listing(request, body, "subscriptionGroupTable"), "Group")

    def group_config(self, request: Command, conn: Client) -> bytes:
        name = require(request.ext, "group", str)
        config = self._state.groups.find(name)
        if config is None:
            remark = f"No group in this broker. group: {name}"
            return self._reject(request, ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST, remark)
        return encode_response(request, ResponseCode.SUCCESS, body=encode_body(config))

    def consumer_connections(self, request: Command, conn: Client) -> bytes | None:
        """Handle GET_CONSUMER_CONNECTION_LIST: list a consumer group's connected clients and subscriptions."""
        name = require(request.ext, "consumerGroup", str)
        group = self._broker.clients.consumer_group(name)
        if group is None:
            remark = f"the consumer group[{name}] not online"
            return self._reject(request, ResponseCode.CONSUMER_NOT_ONLINE, remark)
        body = ConsumerConnection(
            consume_type=group.consume_type,
            message_model=group.message_model,
            consume_from_where=group.consume_from_where,
        )
        listing, table = Listing(request, body, "connectionSet"), Listing(request, body, "subscriptionTable")
        members = group.oldest_members()
        # Without paging, the members stay in the order of their arrival.
        ids = listing.take(sorted(members)) if AFTER in request.ext else members

        def steps() -> Iterator[None]:
            yield from map(listing.append, (_connection_info(members[client_id]) for client_id in ids))
            for subscription in list(group.subscriptions.values()):
                table.put(subscription.topic, _subscription_data(subscription))
                yield from repeat(None, 1 + len(subscription.expression) // 32)

        def encode() -> bytes:
            return encode_response(
                request, ResponseCode.SUCCESS, listing.fields, listing.rows.encode(table.rows.encode())
            )

        return self._long.respond(request, conn, steps(), encode)

    def producer_connections(self, request: Command, conn: Client) -> bytes | None:
        """Handle GET_PRODUCER_CONNECTION_LIST: list a producer group's connected clients."""
        name = require(request.ext, "producerGroup", str)
        members = self._broker.clients.producers(name)
        if not members:
            return self._reject(request, ResponseCode.SYSTEM_ERROR, f"the producer group[{name}] not exist")
        listing = Listing(request, ProducerConnection(), "connectionSet")
        return self._long.respond_with(request, conn, listing, map(listing.append, map(_connection_info, members)))

    def all_producers(self, request: Command, conn: Client) -> bytes | None:
        """Handle GET_ALL_PRODUCER_INFO: list the connected clients of all producer groups."""
        listing, clients = Listing(request, ProducerTableInfo(), "data"), self._broker.clients

        def steps() -> Iterator[None]:
            for name in clients.producer_group_names():
                if members := clients.producers(name):
                    listing.put(name, [_producer_info(member) for member in members])
                yield from repeat(None, len(members))

        return self._long.respond_with(request, conn, listing, steps())

    def topics_of_group(self, request: Command, conn: Client) -> bytes | None:
        """Handle QUERY_TOPICS_BY_CONSUMER: list the topics in which the group has offsets."""
        name = require(request.ext, "group", str)
        body = TopicList(broker_addr=self._broker.address)
        return self._list_names(request, conn, body, "topicList", self._state.offsets.topics_of(name))

    def subscription_of_group(self, request: Command, conn: Client) -> bytes:
        """Handle QUERY_SUBSCRIPTION_BY_CONSUMER: return a connected group's subscription to one topic."""
        name = require(request.ext, "group", str)
        topic = request.ext.get("topic") or ""
        group = self._broker.clients.consumer_group(name)
        subscription = group.subscriptions.get(topic) if group is not None else None
        body = QuerySubscriptionResponseBody(
            group=name,
            topic=topic,
            subscription_data=_subscription_data(subscription) if subscription is not None else None,
        )
        return encode_response(request, ResponseCode.SUCCESS, body=encode_body(body))

    # --------------------------------------------------------------------------------------------------- configuration

    def update_config(self, request: Command, conn: Client) -> bytes:
        """Handle UPDATE_BROKER_CONFIG: change this node's settings and persist them."""
        wanted = decode_settings_request(request.body)
        broker = self._broker
        changed = broker.settings.change(wanted, self._clock.wall_ms())
        if isinstance(changed, Failure):
            return failure_response(request, changed)
        if changed:
            broker.settings_changed()
            try:
                broker.save_overrides()
            except OSError as error:
                remark = f"changed only until the next start, because the settings cannot be saved: {error}"
                return self._reject(request, ResponseCode.SYSTEM_ERROR, remark)
            overrides = broker.settings.overrides
            broker.log.info("settings changed", **{key: wanted[key] for key in sorted(wanted) if key in overrides})
        return encode_response(request, ResponseCode.SUCCESS)

    def get_config(self, request: Command, conn: Client) -> bytes:
        settings = self._broker.settings
        ext = {"version": msgspec.json.encode(settings.version).decode()}
        body = encode_properties_text(settings.properties())
        return encode_response(request, ResponseCode.SUCCESS, ext, body=body)

    def get_runtime_info(self, request: Command, conn: Client) -> bytes:
        body = encode_body(KVTable(table=runtime_info(self._broker)), raw_keys=False)
        return encode_response(request, ResponseCode.SUCCESS, body=body)

    def identify(self, request: Command, conn: Client) -> bytes:
        """Handle ACCESS_IDENTIFY: return whether access control is on, and which user signed the request."""
        access, principal = self._broker.access_control, conn.principal
        identity = {
            "is_secured": access.is_on,
            "user": None if principal is None else principal.user or None,
            "is_super": principal is not None and access.is_super(principal),
            "cluster": self._broker.state.config.cluster,
            "rules": None if principal is None else access.own_rules(principal),
        }
        return encode_response(request, ResponseCode.SUCCESS, body=msgspec.json.encode(identity))

    def describe_access(self, request: Command, conn: Client) -> bytes:
        """Handle ACCESS_DESCRIBE: return the access mode, and the counters and recent events of the audit log."""
        return encode_response(
            request, ResponseCode.SUCCESS, body=describe_access(self._broker.access_control, self._broker.tls)
        )

    def view_stats(self, request: Command, conn: Client) -> bytes:
        """Handle VIEW_BROKER_STATS_DATA: return the minute, hour and day values of one statistic."""
        name = require(request.ext, "statsName", str)
        key = require(request.ext, "statsKey", str)
        found = self._broker.stats.view(name, key)
        if found is None:
            return self._reject(request, ResponseCode.SYSTEM_ERROR, f"The stats <{name}> <{key}> not exist")
        minute, hour, day = (StatsItem(sum=s.sum, tps=s.tps, avgpt=s.avgpt) for s in found)
        body = BrokerStatsData(stats_minute=minute, stats_hour=hour, stats_day=day)
        return encode_response(request, ResponseCode.SUCCESS, body=encode_body(body))

    def clean_consume_queues(self, request: Command, conn: Client) -> bytes:
        """Handle CLEAN_EXPIRED_CONSUMEQUEUE by requesting a checkpoint, which deletes obsolete queue files."""
        self._state.checkpoint_soon()
        return encode_response(request, ResponseCode.SUCCESS)

    def clean_unused_topics(self, request: Command, conn: Client) -> bytes:
        """Handle CLEAN_UNUSED_TOPIC as a no-op, because deleting a topic already deletes its queues."""
        return encode_response(request, ResponseCode.SUCCESS)

    # ------------------------------------------------------------------------------------------------------------ raft

    def ha_status(self, request: Command, conn: Client) -> bytes:
        """Handle GET_BROKER_HA_STATUS, reporting Raft followers as RocketMQ slaves."""
        broker = self._broker
        raft = broker.raft
        statistics = raft.statistics()
        leads = raft.leader_id == raft.node_id
        body = HARuntimeInfo(master=leads, master_commit_log_max_offset=statistics.end_position)
        if leads:
            addresses = {**broker.config.group.peers, **statistics.addresses}
            for peer, lag in sorted(statistics.lag_bytes.items()):
                host, port = addresses[peer]
                in_sync = bool(statistics.connected.get(peer)) and lag <= IN_SYNC_LAG_BYTES
                body.ha_connection_info.append(
                    HaConnectionInfo(
                        addr=f"{host}:{port}",
                        slave_ack_offset=statistics.end_position - lag,
                        diff=lag,
                        in_sync=in_sync,
                    )
                )
                body.in_sync_slave_nums += in_sync
        else:
            body.ha_client_runtime_info = HaClientInfo(
                master_addr=broker.registration.master_address or None, max_offset=statistics.end_position
            )
        return encode_response(request, ResponseCode.SUCCESS, body=encode_body(body))

    def epoch_cache(self, request: Command, conn: Client) -> bytes:
        """Reject GET_BROKER_EPOCH_CACHE, which applies only to RocketMQ's controller mode.

        Quorate's equivalent of the epoch is the Raft term, which GET_BROKER_RUNTIME_INFO reports.
        """
        return self._reject(request, ResponseCode.SYSTEM_ERROR, "this request only for controllerMode ")


def _invalid(problem: str) -> Failure:
    return Failure(ErrorCode.INVALID_ARGUMENT, problem)


def _patched[C: (TopicConfig, SubscriptionGroupConfig)](new: C, old: C | None) -> C:
    return msgspec.structs.replace(new, attributes=attributes_after(old.attributes if old else {}, new.attributes))


def _if_absent(new: TopicConfig, old: TopicConfig | None) -> TopicConfig:
    if old is None:  # the other Raft groups get it too, as they get a topic that a send has created
        return FirstSendConfig(**msgspec.structs.asdict(new))
    return msgspec.structs.replace(old, attributes=new.attributes | old.attributes)


def attributes_after(old: dict[str, str], wanted: dict[str, str]) -> dict[str, str]:
    """Return the attributes that result from applying the update `wanted` to the attributes `old`.

    If any key in `wanted` has a prefix, the update is a patch: `+key` sets an attribute and `-key` removes one.
    Otherwise `wanted` replaces all attributes, unless it is empty.
    """
    if wanted and not any(key[:1] in ("+", "-") for key in wanted):
        return wanted
    attributes = dict(old)
    for key, value in wanted.items():
        if key[:1] == "-":
            attributes.pop(key[1:], None)
        else:
            attributes[key.removeprefix("+")] = value
    return attributes


def merge_attributes(old: dict[str, str], changes: str) -> dict[str, str]:
    """Apply `+key=value,-key` to a topic's attributes. Raises ValueError."""
    attributes = dict(old)
    for part in filter(None, (piece.strip() for piece in changes.split(","))):
        sign, rest = part[0], part[1:]
        key, equals, value = rest.partition("=")
        if sign == "+" and equals and key:
            attributes[key] = value
        elif sign == "-" and key:
            attributes.pop(key, None)
        else:
            raise ValueError(f"an attribute change is +key=value or -key, not {part!r}")
    return attributes


def _connection_info(member: Member) -> ConnectionInfo:
    return ConnectionInfo(
        client_id=member.client_id,
        client_addr=member.conn.peer_text,
        language=member.language,
        version=member.version,
    )


def _producer_info(member: Member) -> ProducerInfo:
    return ProducerInfo(
        client_id=member.client_id,
        remote_ip=member.conn.peer_text,
        language=member.language,
        version=member.version,
        last_update_timestamp=member.last_seen_ms,
    )


def _subscription_data(subscription: Subscription) -> SubscriptionData:
    tags = subscription.tags
    return SubscriptionData(
        topic=subscription.topic,
        sub_string=subscription.expression,
        tags_set=tags,
        code_set=[java_hash(tag) for tag in tags],
        sub_version=subscription.version,
        expression_type=subscription.expression_type,
        class_filter_mode=subscription.class_filter,
    )
