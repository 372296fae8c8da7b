"""Chooses where a message is stored: its own topic, a delay queue, the half-message topic or a dead-letter topic."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from broker.produce.policy import priority_queue
from broker.produce.spent_properties import begins_transaction, spend_transaction, without_error
from broker.produce.target import Target
from broker.state.topics import HALF_TOPIC, dlq_topic
from broker.storage.records import Record, are_ordinary, int_or_zero, join_properties, properties_dict
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import RETRY_TOPIC_PREFIX

if TYPE_CHECKING:
    from random import Random

    from broker.produce.due_times import DueTimes
    from broker.produce.properties import PropertyCompleter
    from broker.produce.request import IncomingSend, SendRequest
    from broker.state.machine import BrokerState

HALF: Final = HALF_TOPIC.encode()
HALF_RESERVE_BYTES: Final = 128
"""Bytes of the property size limit that a transactional message must leave free for the broker's properties."""


def is_half(send: IncomingSend) -> bool:
    """Return whether the send is a half message, which begins a transaction.

    A transactional message that a consumer sends back for a retry is not a half message.
    """
    pairs = send.pairs
    if not begins_transaction(pairs):
        return False
    return not (send.request.reconsume_times > 0 and int_or_zero(pairs.get(b"DELAY")) > 0)


def _half(topic: bytes, queue_id: int, group: str, pairs: dict[bytes, bytes]) -> Target:
    """Return where to store a half message. Any requested delay starts when the transaction commits."""
    unique = pairs[b"UNIQ_KEY"]
    pairs.pop(b"POP_CK", None)
    # A separator in the group's name would add properties, such as another REAL_TOPIC.
    pairs.setdefault(b"PGROUP", group.encode().partition(b"\x02")[0])
    pairs[b"__transactionId__"] = unique
    pairs[b"REAL_TOPIC"] = topic
    pairs[b"REAL_QID"] = b"%d" % queue_id
    return Target(HALF, 0, join_properties(pairs), queue_id, unique)


def committed(state: BrokerState, due_times: DueTimes, half: Record) -> Target | None:
    """Return where to store the message of a committed transaction, given its half message `half`.

    Returns None if the message's topic has been deleted.
    """
    pairs = properties_dict(half.properties)
    topic = pairs[b"REAL_TOPIC"]
    queue_id = state.topics.queue_to_write(topic.decode(), int(pairs[b"REAL_QID"]))
    position = half.prepared_offset or half.physical_offset
    if queue_id is None or state.tables.is_deleted(topic, half.properties, position):
        return None
    unique = pairs[b"UNIQ_KEY"]
    spend_transaction(pairs)
    return due_times.target_of(topic, queue_id, pairs) or Target(
        topic, queue_id, join_properties(pairs), queue_id, unique
    )


def choose_queue(state: BrokerState, request: SendRequest, config: TopicConfig, rng: Random) -> int:
    """Return the queue of a message's priority, or else the one that its producer chose, or else a random one."""
    by_priority = priority_queue(config, (request.properties,))
    queue_id = request.queue_id if by_priority is None else by_priority
    return queue_id if queue_id >= 0 else state.topics.queue_to_write(request.topic, rng.randrange(1 << 31)) or 0


class Destinations:
    """Chooses the topic and queue that store a single (non-batch) message."""

    def __init__(self, state: BrokerState, due_times: DueTimes, completer: PropertyCompleter) -> None:
        self._state = state
        self._due_times = due_times
        self._completer = completer
        self._rng = state.env.rng("broker.send")

    def of(self, send: IncomingSend, config: TopicConfig) -> Target:
        """Return where to store the message: in the half-message topic, in a delay queue, or in its own topic."""
        request = send.request
        topic = request.topic.encode()
        properties, unique, _rest = self._completer.complete(send.request.properties)
        queue_id = choose_queue(self._state, request, config, self._rng)
        if not are_ordinary(properties):
            pairs = {**send.pairs, b"UNIQ_KEY": unique}
            if is_half(send):
                return _half(topic, queue_id, request.producer_group, pairs)
            pairs.pop(b"POP_CK", None)
            waiting = self._due_times.target_of(topic, queue_id, pairs)
            if waiting is not None:
                return waiting
            properties = join_properties(pairs)
        return Target(topic, queue_id, properties, queue_id, unique)

    def is_dead_letter(self, send: IncomingSend) -> bool:
        """Return whether a message sent to a retry topic has exceeded its consumer group's redelivery limit."""
        request = send.request
        if not request.topic.startswith(RETRY_TOPIC_PREFIX):
            return False
        group_name = request.topic[len(RETRY_TOPIC_PREFIX) :]
        group = self._state.groups.find(group_name)
        limit = group.retry_max_times if group is not None else 16
        if request.max_reconsume_times is not None:
            limit = request.max_reconsume_times
        if request.reconsume_times == limit:
            # An orderly consumer gives up at the limit. Other consumers also count the next attempt.
            return self._state.locks.is_ordered(group_name)
        return request.reconsume_times > limit

    def dead_letters(self, send: IncomingSend) -> Target:
        """Return where to store the message as a dead letter. The dead-letter topic may not exist yet."""
        topic = dlq_topic(send.request.topic[len(RETRY_TOPIC_PREFIX) :])
        _properties, unique, _rest = self._completer.complete(send.request.properties)
        pairs = {**without_error(send.pairs), b"UNIQ_KEY": unique, b"DELAY": b"0"}
        pairs.pop(b"POP_CK", None)
        return Target(topic.encode(), 0, join_properties(pairs), 0, unique)
