"""The acknowledgement service: acknowledges popped messages, and changes their invisible time."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from broker.consume.pop_waits import PopWaits
from broker.peer_versions import WITHHELD_SINCE
from broker.pop.batcher import Closed, PopBatcher
from broker.service import Callback, Caller, Done, ErrorCode, Failure, failure_in, ignore_result
from broker.shares import Shares, user_of
from broker.state.deletions import pop_retry_topics_of
from broker.state.machine import BrokerState
from broker.state.pop_batches import NO_OFFSET, RELEASED_MS, Batch, BatchKey, QueueKey, bit_of, bits_of, offsets_of
from broker.state.pop_leases import Lease
from broker.steps import PART_ROWS, Steps, by_weight, in_parts
from quorate._limits import GROUP_NAME_CHARS

ORDERED_MAX: Final = 256
"""No client has more messages of one queue from an ordered pop."""
INVISIBLE_MAX_MS: Final = 43_200_000
"""The longest invisible time: 12 hours."""
EXPIRED: Final = Failure(
    ErrorCode.MESSAGE_NOT_FOUND,
    "the invisible time is over, so the message may be delivered again: acknowledge sooner or choose a longer time",
)


class Receipt(NamedTuple):
    """Identifies one delivery of a popped message."""

    key: BatchKey
    offset: int
    is_ordered: bool = False


class BatchReceipt(NamedTuple):
    """Identifies several messages of one pop. Bit N of `bits` stands for the pop's first queue offset plus N."""

    key: BatchKey
    bits: int
    is_ordered: bool = False


class Renewal(NamedTuple):
    """The result of changing a message's invisible time."""

    receipt: Receipt
    """The receipt that the consumer must use for this message from now on."""
    invisible_ms: int
    """How long the message stays invisible, counted from the pop time in the new receipt."""


class AckService:
    """Handles acknowledgements of popped messages on the leader. Acknowledgements are idempotent."""

    def __init__(self, state: BrokerState, batcher: PopBatcher, waits: PopWaits) -> None:
        self._state = state
        self._batcher = batcher
        self._waits = waits
        self._clock = state.env.clock
        self._uncommitted = Shares()
        """Each user's ordered messages in parts of batch acknowledgements. A few bytes may name hundreds."""
        self._waiting: dict[str, deque[Done]] = {}

    def allow_waiting(self, key: BatchKey) -> None:
        """Note that the client which has leased this batch does not await the responses to its acknowledgements."""
        if (lease := self._state.tables.pop_leases.of_batch(key)) is not None:
            lease.acks_may_wait = True

    def ack(self, caller: Caller, receipt: Receipt, done: Done, *, may_wait: bool = False) -> None:
        """Acknowledge one popped message."""
        key, offset, is_ordered = receipt
        failure = self.ack_all(caller, key, (offset,), done, is_ordered=is_ordered, may_wait=may_wait)
        if failure is not None:
            done(failure)

    def ack_all(
        self,
        caller: Caller,
        key: BatchKey,
        offsets: Sequence[int],
        done: Done,
        *,
        is_ordered: bool,
        may_wait: bool = False,
    ) -> Failure | None:
        """Acknowledge one or more messages of the popped batch `key`, and call `done` once for all of them.

        If any of the `offsets` is invalid, return the failure instead, without acknowledging a message or calling
        `done`. `may_wait` means that the client does not await the response.

        An entry is proposed even if this node has no record of the pop, because a newer leader may have
        served that pop without this node's knowledge.
        """
        failure = self._validate_ack(caller, key, min(offsets))
        if failure is None and len(offsets) > 1:
            failure = self._validate_ack(caller, key, max(offsets))
        if failure is not None:
            return failure
        if self._is_void(key, offsets, is_ordered):
            if len(offsets) > 1:
                return EXPIRED
            done = partial(report_expired, done)
        if is_ordered:
            ops = [("pop_ordered_ack", *key[:3], key.pop_ms, offset) for offset in dict.fromkeys(offsets)]
            self._log((), ops, [key[:3]], done)
        else:
            bits, lease = bits_of(key.start, offsets), self._state.tables.pop_leases.of_batch(key)
            if lease is not None and lease.acks_may_wait:
                # A client that started while its group was ordered awaits each acknowledgement before the next message.
                may_wait = not self._batcher.in_flight(key) & ~bits
            self._batcher.log((), [(key, bits)], done, may_wait=may_wait)
        return None

    def ack_batches(self, caller: Caller, receipts: Sequence[BatchReceipt], done: Done) -> None:
        """Acknowledge many messages, skipping invalid receipts. Fails if all are invalid, or if any is too late."""
        failures = [self._validate_batch(caller, receipt) for receipt in receipts]
        if valid := [receipt for receipt, failure in zip(receipts, failures, strict=True) if failure is None]:
            self._state.steps.start(caller, self._ack_in_parts(valid, user_of(caller.principal)), done, len(valid))
        else:
            done(failures[0] if failures else Failure(ErrorCode.MESSAGE_NOT_FOUND, "the request acknowledges nothing"))

    def _validate_batch(self, caller: Caller, receipt: BatchReceipt) -> Failure | None:
        key, bits, is_ordered = receipt
        if is_ordered and not 0 < bits.bit_count() <= ORDERED_MAX:
            return Failure(
                ErrorCode.MESSAGE_NOT_FOUND, f"an ordered pop has from 1 to {ORDERED_MAX} messages of a queue"
            )
        return self._validate_ack(caller, key, key.start + max(0, bits.bit_length() - 1))

    def _ack_in_parts(self, receipts: list[BatchReceipt], user: str = "") -> Steps[Failure | None]:
        is_void = False
        widest = max(bits.bit_count() if is_ordered else 1 for _key, bits, is_ordered in receipts)
        for part, pause in in_parts(receipts, PART_ROWS // widest):  # each ordered message is an operation
            yield from pause
            rows = sum(bits.bit_count() for _key, bits, is_ordered in part if is_ordered) if user else 0
            if rows and self._is_full(user):
                yield None  # which bounds the memory of the requests that wait
                if self._is_full(user):
                    yield self._waiting.setdefault(user, deque()).append
            self._uncommitted.add(user, rows)
            closed: list[Closed] = []
            ordered: list[tuple[Any, ...]] = []
            queues: dict[QueueKey, None] = {}
            for key, bits, is_ordered in part:
                if is_ordered:
                    is_void |= self._is_void(key, offsets := offsets_of(key.start, bits), is_ordered=True)
                    ordered += [("pop_ordered_ack", *key[:3], key.pop_ms, offset) for offset in offsets]
                    queues[key[:3]] = None
                else:
                    is_void |= bool(self._batcher.superseded(key) & bits)
                    closed.append((key, bits))
            failure: Failure | None = yield partial(self._log, closed, ordered, list(queues))
            self._uncommitted.add(user, -rows)
            if rows and user in self._waiting:
                self._state.steps.once((self, user), self._resume_waiting(user), user)
            if failure is not None:
                return failure
        return EXPIRED if is_void else None

    def _is_full(self, user: str) -> bool:
        return self._uncommitted.by_user.get(user, 0) >= PART_ROWS

    def _resume_waiting(self, user: str) -> Steps[None]:
        yield None
        while user in self._waiting and not self._is_full(user):
            resume = self._waiting[user].popleft()
            if not self._waiting[user]:
                del self._waiting[user]
            resume(None)
            yield None

    def finish_purged(self, caller: Caller, topic: str, done: Done) -> None:
        """Acknowledge the pops that a purge has hidden, so that they block no queue and count towards no limit."""
        self._state.steps.start(caller, self._finish_purged(topic), done, PART_ROWS)

    def _finish_purged(self, topic: str) -> Steps[Failure | None]:
        yield self._state.proposer.after_in_flight  # a pop may follow the purge in the log
        receipts: list[BatchReceipt] = []
        for hidden, pause in by_weight(self._hidden_pops(topic), lambda each: len(each) or 1):
            if pause and receipts:
                yield from self._ack_in_parts(receipts)
                receipts = []
            yield from pause
            receipts += hidden
        return (yield from self._ack_in_parts(receipts)) if receipts else None

    def _hidden_pops(self, topic: str) -> Iterator[list[BatchReceipt]]:
        """Yield the hidden messages in flight of a topic and its POP retry topics, for one pop at a time."""
        state, tables = self._state, self._state.tables
        for name in (topic, *pop_retry_topics_of(state, topic)):
            is_hidden = partial(state.queues.is_hidden, name)
            for group in list(state.offsets.readers_of(name)):  # each pop sets an offset
                for key, batch in (row for part, _pause in tables.pop.batches_in_steps(group, name) for row in part):
                    offsets = [at for at in offsets_of(key.start, batch.bits) if is_hidden(key.queue_id, at)]
                    yield [BatchReceipt(key, bits_of(key.start, offsets))] if offsets else []
                yield from (self._hidden_ordered((group, name, at)) for at in state.offsets.of_topic(group, name))

    def _hidden_ordered(self, queue: QueueKey) -> list[BatchReceipt]:
        """Return the hidden messages of an ordered pop. An owner gives up its own, once no handler has any of them."""
        tables, is_hidden = self._state.tables, partial(self._state.queues.is_hidden, *queue[1:])
        if (window := tables.pop_order.get(queue)) is None:
            return []
        key = window.batch_key(queue)
        if (lease := tables.pop_leases.of_batch(key)) is not None and lease.owner is not None:
            return []
        offsets = (each.offset for each in window.messages if not each.is_acknowledged)
        return [BatchReceipt(key._replace(start=at), 1, True) for at in offsets if is_hidden(at)]

    def _validate_ack(self, caller: Caller, key: BatchKey, offset: int) -> Failure | None:
        """Like `_validate`, but accept a message that is gone. The first acknowledgement may have removed it."""
        low = self._state.queues.min_offset(key.topic, key.queue_id)
        return self._validate(caller, key, low if 0 <= offset < low else offset)

    def _is_void(self, key: BatchKey, offsets: Sequence[int], is_ordered: bool) -> bool:
        """Return whether an acknowledgement comes too late for any of the messages. A repeated one does not."""
        if not is_ordered:
            superseded = self._batcher.superseded(key)
            return bool(superseded and superseded & bits_of(key.start, offsets))
        window, finished_to = self._state.tables.pop_order.get(key[:3]), self._state.offsets.query(*key[:3]) or 0
        is_current = window is not None and window.pop_ms == key.pop_ms and key[:3] not in self._batcher.busy_queues
        deliveries = (window and window.find(offset) for offset in offsets if offset >= finished_to)
        return not all(each and (is_current or each.is_acknowledged) for each in deliveries)

    def _log(
        self, closed: Sequence[Closed], ordered: list[tuple[Any, ...]], queues: list[QueueKey], done: Done
    ) -> None:
        """Write acknowledgements to the log, then wake the ordered POP requests that are waiting on `queues`.

        `closed` is for unordered POP: each item identifies a popped batch, and has a bitmap of its acknowledged
        messages. `ordered` is for ordered POP, and holds ready-made log operations.
        """

        def logged(failure: Failure | None) -> None:
            for queue in queues:
                _count_down(self._batcher.acknowledging, queue)
                self._waits.wake(*queue)
            done(failure)

        self._batcher.acknowledging.update(queues)
        self._batcher.log((), closed, logged, operations=ordered)

    def change_invisible_time(
        self, caller: Caller, receipt: Receipt, invisible_ms: int, done: Callback[Renewal], *, suspend: bool = False
    ) -> None:
        """Keep an unacknowledged message invisible for `invisible_ms` from now. `done` receives its new receipt.

        If `suspend` is set and `invisible_ms` is 0, the redelivery does not count against the message's retry limit.

        The caller must first confirm that this node is still the leader. A deposed leader could wrongly report that the
        message is not in flight.
        """
        key, offset, is_ordered = receipt
        logged_ms = RELEASED_MS if suspend and invisible_ms == 0 else invisible_ms
        failure = self._validate(caller, key, offset) or validate_invisible_time(invisible_ms)
        bit = bit_of(key, offset)
        is_in_flight = self.is_in_flight(receipt)
        # A client repeats the request if the response was late or lost.
        given_ms = None if is_in_flight or is_ordered else self._batcher.renewed_pop_ms(key, offset)
        given = self._state.tables.pop.get(key._replace(start=offset, pop_ms=given_ms)) if given_ms else None
        if failure is None and not is_in_flight and (given_ms is None or (given and given.invisible_ms != logged_ms)):
            message = f"the message at {offset} is not in flight: it was acknowledged, or its invisible time is over"
            failure = Failure(ErrorCode.MESSAGE_NOT_FOUND, message)
        if failure is not None:
            done(failure)
        elif is_ordered:
            leases = self._state.tables.pop_leases
            if invisible_ms and (lease := leases.of_batch(key)) is not None and not leases.is_confirmed(lease):
                self._batcher.log((), (), ignore_result, operations=[("pop_lease_confirmed", *key)])
            self._renew_ordered(receipt, logged_ms, done)
        else:
            own = key._replace(start=offset, pop_ms=given_ms or self._batcher.pop_ms([(key[:3], offset)]))
            self._batcher.log(
                [(own, Batch(logged_ms, 1), NO_OFFSET)] if given_ms is None else (),
                [(key, bit)],
                lambda failed: done(failed or Renewal(Receipt(own, offset), invisible_ms)),
            )

    def withhold(self, key: BatchKey, bits: int) -> None:
        """Log that a response omits these messages. Their end is then no evidence that the response has arrived."""
        is_leased = self._state.tables.pop_leases.of_batch(key) is not None
        if is_leased and not self._state.raft.older_members(WITHHELD_SINCE):
            self._batcher.log((), (), ignore_result, operations=[("pop_lease_withheld", *key, bits)])

    def release(self, key: BatchKey, bits: int, done: Done, *, is_ordered: bool) -> None:
        """Make those messages of a batch visible that are still in flight, without counting an attempt."""
        offsets = self.offsets_in_flight(key, bits, is_ordered=is_ordered)
        if is_ordered:
            for offset in offsets:
                self._renew_ordered(Receipt(key, offset, True), RELEASED_MS, lambda got: done(failure_in(got)))
        elif offsets:
            bits, own = bits_of(key.start, offsets), key._replace(pop_ms=self._batcher.pop_ms([(key[:3], key.start)]))
            self._batcher.log([(own, Batch(RELEASED_MS, bits), NO_OFFSET)], [(key, bits)], done)

    def expire(self, lease: Lease) -> None:
        """End the invisible time of a lease's messages now. That counts as an attempt.

        Only an owner's ordered messages need the log for that: another leader must not confirm them afterwards.
        """
        tables, now = self._state.tables, self._clock.monotonic()
        for key, bits in list(lease.batches.items()):
            if lease.is_ordered and lease.owner is not None:
                window = tables.pop_order.get(key[:3])
                hidden = {each.offset for each in window.messages if each.invisible_ms > 0} if window else set()
                self.end_ordered(key, [at for at in self.offsets_in_flight(key, bits, is_ordered=True) if at in hidden])
            elif lease.is_ordered:
                tables.pop_order.expire(key[:3])
                self._waits.wake(*key[:3])
            else:
                tables.pop.deadlines.add(key, now)

    def end_ordered(self, key: BatchKey, offsets: Sequence[int]) -> None:
        """Log the end of the invisible time of ordered messages, unless an earlier change is not committed yet."""
        for offset in () if self.is_changing(key[:3]) else offsets:
            self._renew_ordered(Receipt(key, offset, True), 0, ignore_result)

    def is_changing(self, queue: QueueKey) -> bool:
        return queue in self._batcher.renewing

    def _renew_ordered(self, receipt: Receipt, invisible_ms: int, done: Callback[Renewal]) -> None:
        """Change the invisible time of a message from an ordered pop.

        Until the change is committed, no pop takes messages from that queue.
        """
        key = receipt.key
        queue, renewing = key[:3], self._batcher.renewing
        # An ordered message keeps its pop time, so the new invisible time is counted from there.
        renewal = Renewal(receipt, self._clock.wall_ms() + max(0, invisible_ms) - key.pop_ms)

        def logged(failure: Failure | None) -> None:
            _count_down(renewing, queue)
            self._waits.wake(*queue)
            done(failure or renewal)

        renewing[queue] += 1
        later = ("pop_ordered_later", *queue, key.pop_ms, receipt.offset, invisible_ms)
        self._batcher.log((), (), logged, operations=[later])

    def bits_in_flight(self, key: BatchKey, *, is_ordered: bool) -> int:
        """Return a bitmap of the batch's messages that are not finished, released, or left from a former pop."""
        if not is_ordered:
            return self._batcher.in_flight(key)
        window = self._state.tables.pop_order.get(key[:3])
        offsets = (each.offset for each in window.messages if each.invisible_ms > 0) if window else ()
        return bits_of(key.start, (at for at in offsets if self.is_in_flight(Receipt(key, at, True))))

    def offsets_in_flight(self, key: BatchKey, bits: int, *, is_ordered: bool) -> list[int]:
        return [at for at in offsets_of(key.start, bits) if self.is_in_flight(Receipt(key, at, is_ordered))]

    def is_in_flight(self, receipt: Receipt) -> bool:
        """Return whether the message was neither acknowledged nor redelivered since the receipt was issued."""
        key, offset, is_ordered = receipt
        if not is_ordered:
            return bool(self._batcher.in_flight(key) & bit_of(key, offset))
        if key[:3] in self._batcher.busy_queues:
            return False  # its time has expired, and the next pop is about to get it
        window = self._state.tables.pop_order.get(key[:3])
        message = window.find(offset) if window is not None and window.pop_ms == key.pop_ms else None
        return message is not None and not message.is_acknowledged

    def _validate(self, caller: Caller, key: BatchKey, offset: int) -> Failure | None:
        """Return a failure if the topic or queue in `key` does not exist, or if `offset` is out of range.

        The checks run in the same order as in RocketMQ.
        """
        topic = self._state.topics.get_pending(key.topic)
        if topic is None or self._state.topics.is_being_deleted(key.topic):
            return Failure(ErrorCode.TOPIC_NOT_FOUND, f"topic[{key.topic}] not exist, apply first please!")
        if len(key.group) > GROUP_NAME_CHARS:  # it would go into an entry with the requests of others
            return Failure(ErrorCode.GROUP_NOT_FOUND, f"a group's name has a limit of {GROUP_NAME_CHARS} characters")
        low, high = self._state.queues.offsets_of(key.topic, key.queue_id)
        # A queue may be closed while its last messages are in flight.
        is_readable = 0 <= key.queue_id < topic.read_queue_nums or high > 0
        # An ordered message blocks its queue until it is finished, even if retention has deleted it meanwhile, and
        # even if the queue was removed, because it may be added again.
        is_stored = offset <= high and not self._state.queues.is_removed(key.topic, key.queue_id, offset)
        if (is_readable and is_stored) or self.is_in_flight(Receipt(key, offset, is_ordered=True)):
            return None
        if not is_readable:
            message = (
                f"queueId[{key.queue_id}] is illegal, topic:[{key.topic}] "
                f"topicConfig.readQueueNums:[{topic.read_queue_nums}] consumer:[{caller.peer_text}]"
            )
            return Failure(ErrorCode.INVALID_MESSAGE, message)
        message = f"offset is illegal, key:{key.topic}@{key.queue_id}, commit:{offset}, store:{low}~{high}"
        return Failure(ErrorCode.MESSAGE_NOT_FOUND, message)


def _count_down(counts: Counter[QueueKey], queue: QueueKey) -> None:
    counts[queue] -= 1
    if not counts[queue]:
        del counts[queue]


def report_expired(done: Done, failure: Failure | None) -> None:
    """Complete an acknowledgement that was logged, but came too late to finish its message."""
    done(failure or EXPIRED)


def validate_invisible_time(invisible_ms: int) -> Failure | None:
    if 0 <= invisible_ms <= INVISIBLE_MAX_MS:
        return None
    message = f"invisibleTime must be from 0 to {INVISIBLE_MAX_MS} ms, and not {invisible_ms}"
    return Failure(ErrorCode.INVALID_ARGUMENT, message)
