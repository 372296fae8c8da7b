"""The send service: validates a message and appends it to the log.

A send passes these steps in order:

1. It is counted against the quotas (`quotas`) and validated (`validation`).
2. It waits if its topic is being created or changed (`pending_topics`).
3. Its destination is chosen: its own topic, a delay queue, or the half-message or dead-letter topic (`destinations`).
4. It is checked for being a retry of an earlier send (`duplicates`).
5. It is added to the next log entry (`Proposer.append`), and completes when that entry is applied.

A plain send, which only needs to be appended to one of the `plain_topics`, skips the validation and steps 2 and 3
(`plain`). The C extension stores plain sends without calling this service at all (see `broker.produce.native`).
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Final

from broker.counters import SendCounters
from broker.produce.deferral import Deferral
from broker.produce.destinations import HALF, HALF_RESERVE_BYTES, Destinations
from broker.produce.duplicates import Duplicates
from broker.produce.native import FastSends
from broker.produce.pending_topics import CheckWidth, ParkedSends, size_of
from broker.produce.plain import PlainSender
from broker.produce.policy import SendPolicy, invalid_size
from broker.produce.properties import PropertyCompleter
from broker.produce.quotas import Quotas, count_messages
from broker.produce.request import IncomingSend, SendRequest, SendResult
from broker.produce.spent_properties import NOWHERE, RETURNS_TO
from broker.produce.target import Target
from broker.produce.validation import SendValidator
from broker.service import Callback, Caller, Failure, failure_before_logging, failure_of
from broker.shares import user_of
from broker.state.deletions import group_of
from broker.state.topics import one_queue_topic
from broker.storage.dedup import dedup_key, destination_of
from broker.storage.key_index import topic_seed
from broker.storage.records import SYS_TRANSACTION_MASK, find_property
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate._native import hot
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import DLQ_TOPIC_PREFIX, RETRY_TOPIC_PREFIX
from quorate.remoting.message import host_to_bytes
from quorate.remoting.names import possible_origins, validate_topic

if TYPE_CHECKING:
    from broker.loop import NodeLoop
    from broker.produce.due_times import DueTimes
    from broker.state.machine import BrokerState
    from quorate.access.control import Principal

KEY_RESERVE_BYTES: Final = 64
"""Property bytes that are reserved for a UNIQ_KEY that the broker generates."""
_COPY_PREFIXES: Final = (RETRY_TOPIC_PREFIX, DLQ_TOPIC_PREFIX)
"""The topics to which consumers and tools send copies of stored messages."""


def _with_returns_to(request: SendRequest, may_send: Callable[[str], bool]) -> bytes:
    """Return a retry's properties with RETURNS_TO. It comes last, so it replaces any value of the client's."""
    named = (find_property(request.properties, b"RETRY_TOPIC\x01") or b"").decode(errors="replace")
    origins = possible_origins(group_of(request.topic), named)
    allowed = " ".join(each for each in origins if validate_topic(each) is None and may_send(each))
    mark = RETURNS_TO + b"\x01" + (allowed.encode() or NOWHERE) + b"\x02"
    return request.properties.removesuffix(b"\x02") + b"\x02" + mark if request.properties else mark


class SendService:
    """Stores producers' messages.

    Calls `on_send(caller, topic, properties)` for each send that it receives, and `on_dead_letter(topic, properties)`
    for each message that it has stored in a dead-letter topic because its retries are exhausted.
    `may_send(principal, topic)` is given if access control is enforced. `check_width` validates a new topic.
    """

    def __init__(
        self,
        state: BrokerState,
        loop: NodeLoop,
        due_times: DueTimes,
        counters: SendCounters,
        on_send: Callable[[Caller, str, bytes], None] | None = None,
        on_dead_letter: Callable[[bytes, bytes], None] | None = None,
        may_send: Callable[[Principal | None, str], bool] | None = None,
        check_width: CheckWidth | None = None,
    ) -> None:
        self._state = state
        self._config = state.config
        self._dedup = state.dedup
        self._on_send = on_send
        self._on_dead_letter = on_dead_letter
        self._may_send = may_send
        self.counters = counters
        self.acknowledged_copies = 0
        """The number of successful sends of retries and dead letters, with which a backup validates its cut."""
        self.quotas = Quotas(state.env.clock.monotonic)
        self.completer = PropertyCompleter(state)
        self._suffix = self.completer.suffix
        self.max_properties = state.config.max_properties_bytes - len(self._suffix) - KEY_RESERVE_BYTES
        """The size limit for a client's own properties."""
        self._validator = SendValidator(state, due_times)
        self.deferral = Deferral(state, due_times, self._validator, self.max_properties)
        self.parked = ParkedSends(state, self.process, check_width)
        self._destinations = Destinations(state, due_times, self.completer)
        self.duplicates = Duplicates(state, loop, self.process)
        self.plain_topics: dict[str, SendPolicy] = {}
        """The topics that accept plain sends. A topic is added by its first send."""
        store_natively = None if hot is None else FastSends(state, loop, self).store_batch
        self._plain = PlainSender(state, self.completer, self.duplicates, store_natively)
        state.on_topic_outdated.append(self._forget)

    def send(self, caller: Caller, request: SendRequest, done: Callback[SendResult]) -> None:
        """Store a message or a client batch. `done` is called once its log entry commits or the send fails."""
        failure = self.quotas.charge(caller, request.topic, request.body, is_batch=request.is_batch)
        if failure is not None:
            done(failure)
            return
        send = IncomingSend(caller, request, done, self._state.raft.committed_position)
        topic = self.plain_topics.get(request.topic)
        if topic is None:
            self._remember(request.topic)
        elif not request.is_batch:
            with self._share_of(send):
                if self._plain.send_if_plain(send, topic):
                    return
        if self._on_send is not None:
            self._on_send(caller, request.topic, request.properties)
        request.properties = self.completer.with_requester(request.topic, request.properties, user_of(caller.principal))
        if request.topic.startswith(_COPY_PREFIXES):
            send.done = partial(self._complete_copy, done)
        if self._may_send is not None and request.topic.startswith(RETRY_TOPIC_PREFIX):
            request.properties = _with_returns_to(request, partial(self._may_send, caller.principal))
        self.process(send)

    def _share_of(self, send: IncomingSend) -> AbstractContextManager[None]:
        request = send.request
        nbytes = len(request.body) + len(request.properties)
        count = partial(count_messages, request.body if request.is_batch else b"")
        return self._state.log_reserve.share(send.caller.principal, nbytes, count)

    def _complete_copy(self, done: Callback[SendResult], result: SendResult | Failure) -> None:
        if not isinstance(result, Failure):
            self.acknowledged_copies += 1
        done(result)

    def policy_of(self, config: TopicConfig) -> SendPolicy:
        return SendPolicy(config, self._config, self.max_properties)

    def _remember(self, name: str) -> None:
        """Add the topic to `plain_topics` if ordinary sends to it need no decision of this service."""
        topics = self._state.topics
        # Sends to these topics depend on the consumer group and its redelivery limit.
        if name.startswith(_COPY_PREFIXES) or name in self.parked or topics.is_pending(name):
            return
        config = topics.get(name)
        if config is None or self._validator.validate_topic(name) is not None:
            return
        if (policy := self.policy_of(config)).allows_fast_path:
            self.plain_topics[name] = policy

    def _forget(self, name: str) -> None:
        self.plain_topics.pop(name, None)

    def process(self, send: IncomingSend) -> None:
        """Validate, deduplicate and append a send.

        If the send has to wait, for example until its topic is created, this method is called again afterwards.
        """
        request = send.request
        failure = self._validator.validate_topic(request.topic)
        if failure is not None:
            send.done(failure)
            return
        if self.parked.park(send):
            return
        policy = self.policy_of(self._state.topics.committed[request.topic])
        failure = self._validator.validate_message(send, policy)
        if failure is not None:
            send.done(failure)
        elif request.is_batch:
            with self._share_of(send):
                self._plain.send_batch(send, policy)
        elif claims := self._claims_of(send):
            self._state.proposer.propose_ops(
                claims,
                lambda failed: send.done(failure_before_logging(failed)) if failed else self.process(send),
            )
        elif self._destinations.is_dead_letter(send):
            self._store_dead_letter(send, self._destinations.dead_letters(send))
        else:
            self._store(send, self._destinations.of(send, policy.config), policy)

    def _claims_of(self, send: IncomingSend) -> list[tuple[object, ...]]:
        """Return the operations that must precede a retry or a dead letter, which may be from any Raft group."""
        topic = send.request.topic
        if not topic.startswith(_COPY_PREFIXES) or not (origin := send.pairs.get(b"RETRY_TOPIC")):
            return []
        group = group_of(topic)
        return self._state.holds.claim(group, possible_origins(group, origin.decode(errors="replace")))

    def _store_dead_letter(self, send: IncomingSend, target: Target) -> None:
        """Store the message in its group's dead-letter topic, which may have to be created first."""
        name, done = target.topic.decode(), send.done

        def stored(result: SendResult | Failure) -> None:
            if self._on_dead_letter is not None and not isinstance(result, Failure):
                self._on_dead_letter(target.topic, target.properties)
            done(result)

        user, retry = user_of(send.caller.principal), partial(self._store_dead_letter, send, target)
        if not self.parked.park_copy(user, one_queue_topic(name), size_of(send), retry, done):
            send.done = stored
            self._store(send, target, self.policy_of(self._state.topics.committed[name]))

    def _store(self, send: IncomingSend, target: Target, policy: SendPolicy) -> None:
        """Append the message to `target`, unless the send is a retry of a message that is already stored.

        `policy` is that of the topic that the producer sent to, even if `target` is an internal topic.
        """
        state = self._state
        request = send.request
        unique = target.unique
        body_crc = zlib.crc32(request.body) & 0x7FFFFFFF
        may_repeat = unique and self._dedup.enabled and not request.reconsume_times and not request.is_oneway
        if may_repeat:
            seed, destination = topic_seed(target.topic), destination_of(target.topic, target.properties)
            key, identity = dedup_key(seed, unique, body_crc, destination), (unique, body_crc)
            # The files of 0.6.0 have keys without the destination.
            for known in (key, dedup_key(seed, unique, body_crc)) if destination else (key,):
                earlier = self._dedup.find(known)
                if earlier is not None and self.duplicates.complete_retry(send, target.topic, identity, known, earlier):
                    return
        sys_flag = request.sys_flag & ~SYS_TRANSACTION_MASK | policy.sys_flag
        properties = target.properties + self._suffix
        limit = self._config.max_properties_bytes
        if target.topic == HALF:
            limit -= HALF_RESERVE_BYTES
        if len(properties) > limit:
            send.done(invalid_size(self._config, policy.body_max))
            return
        try:
            with self._share_of(send):
                staged, physical, queue_offset = state.proposer.append(
                    target.topic,
                    target.queue_id,
                    request.flag,
                    sys_flag,
                    request.born_timestamp,
                    host_to_bytes(*send.caller.peer),
                    request.reconsume_times,
                    request.body,
                    properties,
                    is_copy=request.topic.startswith(_COPY_PREFIXES),
                )
        except (NotLeader, Overloaded, TooLarge) as error:
            send.done(failure_of(error))
            return
        if may_repeat:
            state.staging.stage_dedup(staged, key, physical)
        result = SendResult(
            state.store_host, (physical,), target.real_queue_id, queue_offset, unique.decode(), target.recall_handle
        )
        send.complete_on_commit(staged.callbacks, result)
