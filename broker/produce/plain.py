"""Stores messages that go straight to their own queue: plain sends, and the messages of a client batch.

`send_if_plain` is a shortcut for `SendService.process`, which is its reference. It nearly doubles the rate of sends
without the C extension.
"""

from __future__ import annotations

import struct
import zlib
from array import array
from collections.abc import Callable, Iterator
from itertools import pairwise, starmap
from operator import eq, itemgetter
from typing import TYPE_CHECKING, Final

from broker.produce.policy import SendPolicy, priority_queue
from broker.produce.request import IncomingSend, SendResult
from broker.produce.spent_properties import pairs_of_send
from broker.service import ErrorCode, Failure, failure_of
from broker.shares import user_of
from broker.state.table import PENDING_CHANGE
from broker.storage.dedup import dedup_key
from broker.storage.records import (
    SYS_TRANSACTION_MASK,
    UNIT,
    Facts,
    are_ordinary,
    int_or_zero,
)
from dledger.core.types import COUNT_MAX
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate._limits import BATCH_VALUES, SLOW_BATCH_MESSAGES, SLOW_BATCH_VALUES
from quorate._native import crc32
from quorate.remoting.errors import BodyError
from quorate.remoting.message import host_to_bytes
from quorate.remoting.message_codec import RecordTemplate, iter_batch, record_size

if TYPE_CHECKING:
    from broker.produce.duplicates import Duplicates
    from broker.produce.properties import PropertyCompleter
    from broker.state.machine import BrokerState
    from broker.state.staging import Staged
    from broker.storage.queue_state import QueueState

_pack_unit = UNIT.pack
_pack_length = struct.Struct(">H").pack
_PLAIN_SYS_FLAGS: Final = 0x703
"""The sysFlag bits that a plain send may have: those for compression and multiple tags."""
LARGE_BATCH_BYTES: Final = 32 * 1024
"""A larger batch may have thousands of messages, so the C extension encodes it if it can."""

StoreBatch = Callable[[IncomingSend, SendPolicy, int], bool]
"""See `FastSends.store_batch`."""
_Message = tuple[int, bytes, bytes, bytes, int, Facts]
"""A parsed message: (flag, body, properties, UNIQ_KEY, body CRC, `Facts`).

The properties always include the UNIQ_KEY. `Facts` holds values derived from them, such as the tag hash.
"""
_identity_of: Final = itemgetter(3, 4)


class PlainSender:
    """Appends plain sends and client batches."""

    def __init__(
        self,
        state: BrokerState,
        completer: PropertyCompleter,
        duplicates: Duplicates,
        store_natively: StoreBatch | None,
    ) -> None:
        self._store_natively = store_natively
        self._state = state
        self._raft = state.raft
        self._dedup = state.dedup
        self._config = state.config
        self._store_host = state.store_host
        self._completer = completer
        self._suffix = completer.suffix
        self._fixed_bytes = record_size(0, 0, len(self._suffix), store_v6=len(self._store_host) != 8) - 8
        """The size of a record without its producer's address, its topic, its body and the client's properties."""
        self._duplicates = duplicates
        self._rng = state.env.rng("broker.send_batch")

    def send_if_plain(self, send: IncomingSend, topic: SendPolicy) -> bool:
        """Append a single message if it is valid and needs no special handling. Otherwise return False."""
        request = send.request
        body, properties = request.body, request.properties
        if (
            request.is_batch
            or topic.priorities
            or request.reconsume_times
            or request.sys_flag & ~_PLAIN_SYS_FLAGS
            or not 0 <= request.queue_id < topic.queues
            or topic.validate_size(body, properties) is not None
            or topic.validate_type(request.message_type) is not None
            or not are_ordinary(properties)
        ):
            return False
        properties, unique, facts = self._completer.keyed(properties)
        if not unique:
            return False
        born_host = host_to_bytes(*send.caller.peer)
        message = request.flag, body, properties, unique, crc32(body) & 0x7FFFFFFF, facts
        overhead_bytes = self._fixed_bytes + len(born_host) + len(topic.name)
        total_bytes = overhead_bytes + len(body) + len(properties)
        self._store(send, topic, request.queue_id, born_host, [message], overhead_bytes, total_bytes)
        return True

    def send_batch(self, send: IncomingSend, topic: SendPolicy) -> None:
        """Append a client batch atomically. The caller has validated the topic and the queue id."""
        request = send.request
        born_host = host_to_bytes(*send.caller.peer)
        overhead_bytes = self._fixed_bytes + len(born_host) + len(topic.name)
        try:
            if user_of(send.caller.principal) and send.batch.values > BATCH_VALUES:
                raise BodyError(f"it has over {BATCH_VALUES} properties and keys: send it in parts")
            by_priority = priority_queue(topic.config, (item[2] for item in iter_batch(request.body)))
            queue_id = request.queue_id if by_priority is None else by_priority
            if queue_id < 0:
                queue_id = self._state.topics.queue_to_write(request.topic, self._rng.randrange(1 << 31)) or 0
            if self._store_natively is not None and len(request.body) > LARGE_BATCH_BYTES:
                identities = iter(send.batch.identities)
                if self._is_repeat(send, topic, identities) or self._store_natively(send, topic, queue_id):
                    return
                self._check_slow_batch(send)
            messages, total_bytes = self._read(send, overhead_bytes)
        except BodyError as error:
            send.done(Failure(ErrorCode.INVALID_MESSAGE, f"the batch is illegal: {error}"))
            return
        except (NotLeader, Overloaded, TooLarge) as error:
            send.done(failure_of(error))
            return
        self._store(send, topic, queue_id, born_host, messages, overhead_bytes, total_bytes)

    def _check_slow_batch(self, send: IncomingSend) -> None:
        """Before a large batch falls back to Python, raise if the log is full or reading it would delay other users."""
        if not user_of(send.caller.principal):
            return
        self._raft.packed_capacity(0)  # raises if the log has no room
        if len(send.batch.identities) > SLOW_BATCH_MESSAGES or send.batch.values > SLOW_BATCH_VALUES:
            raise BodyError(
                f"it is too large, has an invalid message, or has unusual properties and over {SLOW_BATCH_MESSAGES} "
                f"messages or {SLOW_BATCH_VALUES} properties and keys: send it in parts"
            )

    def _store(
        self,
        send: IncomingSend,
        topic: SendPolicy,
        queue_id: int,
        born_host: bytes,
        messages: list[_Message],
        overhead_bytes: int,
        total_bytes: int,
    ) -> None:
        """Append the messages as part of a single log entry, unless the send is a retry of stored messages."""
        state, request, dedup = self._state, send.request, self._dedup
        may_repeat = dedup.enabled and not request.is_oneway
        if self._is_repeat(send, topic, map(_identity_of, messages)):
            return
        try:
            physical = self._raft.reserve(total_bytes)
        except (NotLeader, Overloaded, TooLarge) as error:
            send.done(failure_of(error))
            return
        staged = state.proposer.open_staged(physical)
        template = RecordTemplate(
            request.sys_flag & ~SYS_TRANSACTION_MASK | topic.sys_flag,
            request.born_timestamp,
            born_host,
            staged.store_ms,
            self._store_host,
            request.reconsume_times,
            topic.name,
        )
        queue = state.queues.pending_queue(topic.name, queue_id)
        first_offset = queue.next_offset
        with PENDING_CHANGE:
            positions, dedup_rows = self._append(staged, queue, physical, overhead_bytes, template, messages)
            if may_repeat and not request.reconsume_times:
                staged.dedup_rows += dedup.enter(dedup_rows)
        unique = "" if request.is_batch else messages[0][3].decode()
        result = SendResult(self._store_host, positions, queue_id, first_offset, unique)
        send.complete_on_commit(staged.callbacks, result)

    def _is_repeat(self, send: IncomingSend, topic: SendPolicy, identities: Iterator[tuple[bytes, int]]) -> bool:
        """Complete a send that repeats stored messages, given each UNIQ_KEY and body CRC. Return False if it is new."""
        dedup, request, seed = self._dedup, send.request, topic.index_seed
        if not dedup.enabled or request.is_oneway:
            return False
        first = next(identities)
        earlier = dedup.find(key := dedup_key(seed, *first)) if first[0] else None
        if earlier is not None and self._duplicates.complete_retry(send, topic.name, first, key, earlier):
            return True
        if not (request.is_batch and request.has_chosen_id) or not (others := list(identities)):
            return False
        # A set would be as fast, unless the sender chose keys whose hashes collide.
        keys = sorted([dedup_key(seed, unique, body_crc) for unique, body_crc in (first, *others) if unique])
        if not any(starmap(eq, pairwise(keys))) and all(dedup.find(each) is None for each in keys):
            return False
        send.done(Failure(ErrorCode.INVALID_MESSAGE, "the batch repeats a message id: send it in parts"))
        return True

    def _append(
        self,
        staged: Staged,
        queue: QueueState,
        physical: int,
        overhead_bytes: int,
        template: RecordTemplate,
        messages: list[_Message],
    ) -> tuple[array[int], array[int]]:
        """Append the messages to the log, starting at log position `physical`.

        Updates to the ConsumeQueue and the key index are kept in `staged` until the entry is committed. Returns two
        arrays: the messages' log positions, and their (deduplication key, log position) pairs, flattened.
        """
        suffix = self._suffix
        pack_head, magic, fixed, topic_part = template.pack_head, template.magic, template.fixed, template.topic
        queue_id = queue.queue_id
        queue_offset = queue.next_offset
        seed = queue.index_seed
        units = staged.by_queue.setdefault(queue, [])
        hashes = staged.hashes
        rows = staged.positions
        records: list[bytes] = []
        positions = array("Q")
        dedup_rows = array("Q")
        for flag, content, properties, unique, body_crc, (tags_code, words, _is_ordinary) in messages:
            body_bytes = len(content)
            properties_bytes = len(properties)
            size = overhead_bytes + body_bytes + properties_bytes
            records.append(
                b"".join(
                    (
                        pack_head(size, magic, body_crc, queue_id, flag, queue_offset, physical, fixed, body_bytes),
                        content,
                        topic_part,
                        _pack_length(properties_bytes + len(suffix)),
                        properties,
                        suffix,
                    )
                )
            )
            queue_offset += 1
            units.append(_pack_unit(physical, size, tags_code))
            key_hash = zlib.crc32(unique, seed)
            hashes.append(key_hash)
            rows.append(physical)
            for word in words:
                hashes.append(zlib.crc32(word, seed))
                rows.append(physical)
            dedup_rows.extend((key_hash << 31 | body_crc, physical))  # dedup_key, inlined
            positions.append(physical)
            physical += size
        queue.next_offset = queue_offset
        staged.count += len(records)
        self._raft.add_records(records)
        return positions, dedup_rows

    def _read(self, send: IncomingSend, overhead_bytes: int) -> tuple[list[_Message], int]:
        """Parse the body of a client batch. Return its messages and the total size that they will take in the log.

        Each message takes `overhead_bytes` in addition to its body and properties. Raises BodyError if the batch is
        malformed. Raises TooLarge as soon as the messages exceed the size limit of a log entry, so that the rest of an
        oversized batch is not parsed.
        """
        limit_bytes = self._config.batch_bytes_max
        total_bytes = 0
        limit = self._config.max_properties_bytes - len(self._suffix)
        keyed = self._completer.keyed
        messages: list[_Message] = []
        for flag, content, given in iter_batch(send.request.body):
            properties, unique, facts = keyed(given)
            if not facts[2]:
                user = user_of(send.caller.principal)
                properties = self._completer.with_requester(send.request.topic, properties, user)
            if not content or not unique or len(properties) > limit:
                raise BodyError("a message of the batch is empty, or its properties are too long or broken")
            if not facts[2] and _is_delayed(pairs_of_send(properties)):
                raise BodyError("messages of a batch cannot be delayed")
            total_bytes += overhead_bytes + len(content) + len(properties)
            if total_bytes > limit_bytes or len(messages) == COUNT_MAX:
                raise TooLarge("the stored form of the batch is larger than an entry may be")
            messages.append((flag, content, properties, unique, crc32(content) & 0x7FFFFFFF, facts))
        return messages, total_bytes


def _is_delayed(pairs: dict[bytes, bytes]) -> bool:
    return int_or_zero(pairs.get(b"DELAY")) > 0 or any(name.startswith(b"TIMER_DEL") for name in pairs)
