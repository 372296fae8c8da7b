"""Decides whether a send with a recently seen UNIQ_KEY is a client's retry or a new message.

A retry is not stored again, and gets the result of the first send. A repeated UNIQ_KEY alone does not prove a retry,
because clients also reuse it when an application deliberately sends the same message object twice.

A send with a repeated UNIQ_KEY counts as a new message in these cases:

- The client has certainly received the first response (see `AcknowledgedSends`), so it had no reason to retry.
- A consumer is resending a message that it received. Such a message has properties that are added on delivery.
- The first message was recalled, and the send asks for another time.
- The send is one-way. Clients never retry one-way sends.
- The application chose the id or resends a dead letter, and the first message has been discarded, as by a purge.

For a send that a follower forwarded, the first case applies only within 2 s of the first send. After 2.5 s the follower
may have reported a timeout to the client, which then retries. It never applies to gRPC clients, which create a new id
for every send, or to an id that the application chose in order to have its repeats deduplicated.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from broker.produce.batch_retries import has_identity, positions_of_batch
from broker.produce.due_times import recall_handle_of, timer_property
from broker.produce.quotas import count_messages
from broker.produce.request import IncomingSend, RestartSend, SendResult
from broker.service import Failure
from broker.state.topics import HALF_TOPIC
from broker.storage.dedup import WAITING, destination_of
from broker.storage.records import Record, find_property, int_or_zero, properties_dict
from quorate.remoting.codes import TIMER_TOPIC
from quorate.remoting.message import PROPERTY_RESENT, host_to_bytes
from quorate.remoting.message_codec import iter_batch

if TYPE_CHECKING:
    from broker.loop import NodeLoop
    from broker.state.machine import BrokerState

_TIMER: Final = TIMER_TOPIC.encode()
_HALF: Final = HALF_TOPIC.encode()
_RESENT: Final = PROPERTY_RESENT.encode()
_BY_BROKER: Final = b"CLUSTER\x01"
"""The start of the CLUSTER property, which is the first property that the broker appends to a message."""
_MARKS: Final = (_BY_BROKER, b"MIN_OFFSET\x01", b"MAX_OFFSET\x01", _RESENT + b"\x01")
"""The properties that a message has only after it was delivered to a consumer."""
FORWARDED_MS: Final = 2_000
"""If a client sends the same message twice through a follower within this time, the second send is not a retry.

The follower cannot have reported a timeout for the first send yet.
"""
REPEATED_MAX: Final = 10_000
CLIENT_RETRY_MS: Final = 3_000
"""How long a client keeps retrying one send, across connections."""


class AcknowledgedSends:
    """Determines whether a client has certainly received the response to an earlier send.

    This is assumed if the current leader responded before the client could time out, and the client still uses the same
    connection. The stored message contains the client's address, which identifies that connection.
    """

    def __init__(self, state: BrokerState) -> None:
        self._state = state
        self._leads_from = 0
        self._was_ready = False
        self._repeated: dict[int, tuple[bytes, int]] = {}
        """Remembers the latest retry of each message that was retried.

        Maps the original's log position to (the retrying client's address, the retry's born timestamp).
        """
        state.on_role.append(self._role_changed)

    def note_repeated(self, original: Record, client: bytes, born_ms: int) -> None:
        """Record that the broker responded with success to a retried send of the stored message `original`.

        `client` is the sender's encoded address. `born_ms` is the time of the retry on the sender's clock.
        """
        repeated = self._repeated
        repeated.pop(original.physical_offset, None)
        if len(repeated) >= REPEATED_MAX:
            del repeated[next(iter(repeated))]
        repeated[original.physical_offset] = client, born_ms

    def last_born_ms(self, original: Record, client: bytes, born_ms: int) -> int | None:
        """Return when `client` last sent the stored message `original` successfully, on the client's clock.

        Returns None if the client may not have received the response to that send. `client` is an encoded address.
        `born_ms` is the client's timestamp of the new send that is being checked for duplication.
        """
        position = original.physical_offset
        repeated = self._repeated.get(position)
        if repeated is not None and repeated[0] == client:
            # Several attempts can be stuck on one connection while another connection gets through. They are older than
            # the stored message, and the client sent the second before it had a response to the first.
            is_held_up = 0 < original.born_timestamp - born_ms <= CLIENT_RETRY_MS
            return None if is_held_up else repeated[1]
        if original.born_host == client and position >= self._leads_from and not self._state.dedup.was_late(position):
            return original.born_timestamp
        return None

    def _role_changed(self, _role: Any, _term: int, _leader_id: str | None, ready: bool) -> None:
        if ready and not self._was_ready:
            # Messages that are here already were sent to another leader, or to this one in an earlier term.
            self._leads_from = self._state.raft.end_position
            self._state.dedup.late_before = 0
            self._repeated.clear()
        self._was_ready = ready


class Duplicates:
    """Detects retried sends, and responds to them with the result of the first attempt.

    A retry may have to wait until the first attempt is committed. It is then passed to the `send` callback, to be
    processed again.
    """

    def __init__(self, state: BrokerState, loop: NodeLoop, send: RestartSend) -> None:
        self._state = state
        self._loop = loop
        self._dedup = state.dedup
        self._acknowledged = AcknowledgedSends(state)
        self._send = send

    def complete_retry(
        self,
        send: IncomingSend,
        topic: bytes,
        identity: tuple[bytes, int],
        key: int,
        earlier: int,
    ) -> bool:
        """If `send` is a retry, give it the result of the first attempt once that attempt is committed.

        Return False if `send` is a new message, which the caller must store. Raises BodyError for a malformed batch.

        - `identity` is the UNIQ_KEY and the body CRC of the send's first message.
        - `key` is the send's deduplication hash.
        - `earlier` is the log position of a recent message with the same hash.
        """
        candidates = sorted({earlier, *self._dedup.others(key, earlier)}, reverse=True)
        for position in candidates:
            if position > send.newest:
                continue
            if position >= self._state.committed_position:
                if self._wait_for_original(send, topic, position):
                    return True
                continue
            first = self._original(topic, identity, position)
            if first is None or not self._has_same_sender(send, first) or not self._has_same_topic(send, first):
                continue
            request = send.request
            is_new = (
                ((request.has_chosen_id or _RESENT in send.pairs) and self._is_discarded(first))
                or self._is_rescheduled(send, first)
                or (position < send.committed and self._was_acknowledged(send, first))
            )
            if is_new and position == candidates[-1]:
                return False  # whether the rest of a batch matches or not
            positions = (
                positions_of_batch(self._state, first, send.batch.identities) if request.is_batch else [position]
            )
            if positions is not None:  # only the newest matching message matters
                if not is_new:
                    self._repeat_result(send, first, positions, identity[0])
                return not is_new
        return False

    def _original(self, topic: bytes, identity: tuple[bytes, int], position: int) -> Record | None:
        """Return the message at log `position` if it is in `topic`, has this identity and is within the window."""
        state = self._state
        first = state.reader.read_outline(position)
        if first is None or not has_identity(first, topic, *identity):
            return None
        if not self._dedup.is_young(position, state.staging.next_store_ms() - first.store_timestamp):
            return None
        if state.is_hidden(first) and not state.tables.fences.is_fenced(first.topic, position):
            return first  # a late retry must not bring back a purged message
        if not state.queues.points_to(first.topic.decode(), first.queue_id, first.queue_offset, position):
            return None  # the topic was deleted and created again since
        return first

    @staticmethod
    def _has_same_sender(send: IncomingSend, original: Record) -> bool:
        """Return whether `send` comes from the producer of `original`, and not from a consumer that resends it.

        A consumer's resend is recognized by the properties that are added to a message on delivery. Stock clients keep
        its id, and nothing tells two such sends from one and its retry, so each is stored.
        """
        request, before = send.request, original.properties[: original.properties.rfind(_BY_BROKER)]
        properties = next(iter_batch(request.body))[2] if request.is_batch else request.properties
        if find_property(properties, _BY_BROKER) is not None and not request.never_reuses_ids:
            return False
        return all(find_property(properties, mark) == find_property(before, mark) for mark in _MARKS)

    @staticmethod
    def _has_same_topic(send: IncomingSend, original: Record) -> bool:
        """Return False if `original` waits in a system topic for another topic than that of `send`."""
        return destination_of(original.topic, original.properties) in (b"", send.request.topic.encode())

    def _is_rescheduled(self, send: IncomingSend, original: Record) -> bool:
        """Return whether `original` was recalled, and `send` asks for another time, as a late retry would not."""
        asked = timer_property(properties_dict(original.properties)) if original.topic == _TIMER else None
        is_changed = asked is not None and asked != timer_property(send.pairs)
        return is_changed and self._state.timers.is_recalled(send.request.topic.encode(), original.properties)

    def _is_discarded(self, original: Record) -> bool:
        """Return whether a rollback, recall, purge, limit or deletion may have kept `original` from consumers."""
        state, position = self._state, original.physical_offset
        topic = destination_of(original.topic, original.properties) or original.topic
        if state.tables.fences.is_fenced(topic, position) or self._may_be_rolled_back(original):
            return True
        if original.topic == _TIMER and state.timers.is_recalled(topic, original.properties):
            return True
        if original.topic == _HALF and state.transactions.is_open(original.queue_offset):
            return False  # a purge spares it
        is_purged = state.tables.purged_before.is_fenced(topic, original.store_timestamp)
        if original.topic == _HALF and is_purged:
            return True  # the time of its commit is unknown
        # A work queue also hides the tasks that are finished, and a system topic the messages that are delivered.
        may_be_finished = topic != original.topic or (state.holds.is_work_queue(topic.decode()) and not is_purged)
        is_removed = state.is_hidden(original) and not may_be_finished
        return is_removed or state.tables.purges.is_fenced(topic, position)

    def _may_be_rolled_back(self, original: Record) -> bool:
        """Return whether `original` began a transaction that has ended without a commit that is still remembered."""
        table, transaction = self._state.transactions, original.queue_offset
        return original.topic == _HALF and not table.is_open(transaction) and not table.ends.get(transaction)

    def _was_acknowledged(self, send: IncomingSend, original: Record) -> bool:
        """Return whether the client knew that the message `original` was stored. If so, `send` is not a retry."""
        if send.request.never_reuses_ids or send.request.has_chosen_id:
            return False
        client = host_to_bytes(*send.caller.peer)
        born_ms = self._acknowledged.last_born_ms(original, client, send.request.born_timestamp)
        if born_ms is None:
            return False
        # A follower may forward the very same request again.
        return not send.caller.is_forwarded or 0 < send.request.born_timestamp - born_ms < FORWARDED_MS

    def _repeat_result(self, send: IncomingSend, first: Record, positions: list[int], unique_key: bytes) -> None:
        request = send.request
        self._state.dedup_hits += 1
        client = host_to_bytes(*send.caller.peer)
        note = partial(self._acknowledged.note_repeated, first, client, request.born_timestamp)
        if request.born_timestamp < first.born_timestamp:
            # This attempt was held up. One that arrives together with it was sent without its response.
            self._loop.defer(note)
            self._state.raft.schedule_iteration()
        else:
            note()
        queue_id = first.queue_id
        if first.topic in WAITING:
            queue_id = int_or_zero(find_property(first.properties, b"REAL_QID\x01"))
        unique = unique_key.decode() if not request.is_batch else ""
        handle = self._recall_handle_of(first)
        result = SendResult(first.store_host, positions, queue_id, first.queue_offset, unique, handle)

        def confirmed(failure: Failure | None) -> None:
            if failure is None and self._may_be_rolled_back(first):
                self._restart_after_iteration(send)
            else:
                send.done(failure or result)

        if request.has_chosen_id:  # a newer leader, or an uncommitted rollback, may have discarded the first message
            self._state.proposer.confirm(confirmed)
        else:
            send.done(result)

    def _recall_handle_of(self, original: Record) -> str:
        """Rebuild the handle with which the producer can recall (cancel) the stored timer message `original`.

        Returns "" if `original` is not a timer message.
        """
        if original.topic != _TIMER:
            return ""
        return recall_handle_of(properties_dict(original.properties), self._state.config.broker_name)

    def _wait_for_original(self, send: IncomingSend, topic: bytes, position: int) -> bool:
        """Make `send` wait until the message at log `position`, which it may duplicate, is committed.

        `send` is then processed again. Return False, without waiting, if `send` cannot be a retry of that message.
        """
        state = self._state
        if not state.in_flight.holds(position):
            # The message was applied in this driver iteration, and is readable at its end.
            self._restart_after_iteration(send)
            return True
        found = state.in_flight.find(position, count_messages(send.request.body) if send.request.is_batch else 1)
        if found is None or found[1].topic_bytes != topic:
            return False

        def settled(failure: Failure | None) -> None:
            if failure is None:
                send.newest = position
                self._restart_after_iteration(send)
            else:
                send.done(failure)

        found[0].wait(settled)
        return True

    def _restart_after_iteration(self, send: IncomingSend) -> None:
        self._loop.defer(lambda: self._send(send))
