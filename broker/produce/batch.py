"""Stores the messages of a client batch in one log entry."""

from __future__ import annotations

import struct
import zlib
from array import array
from typing import TYPE_CHECKING

from broker.produce.message_types import priority_queue
from broker.produce.request import IncomingSend, SendResult
from broker.produce.spent_properties import pairs_of_send
from broker.service import ErrorCode, Failure, failure_of
from broker.storage.dedup import dedup_key
from broker.storage.key_index import topic_seed
from broker.storage.records import (
    SYS_MULTI_TAGS,
    SYS_TRANSACTION_MASK,
    UNIT,
    Facts,
    int_or_zero,
)
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate.remoting.bodies import TopicConfig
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
_crc32 = zlib.crc32

_Message = tuple[int, bytes, bytes, bytes, int, Facts]
"""A parsed message of a batch: (flag, body, properties, UNIQ_KEY, body CRC, `Facts`).

The properties always include the UNIQ_KEY. `Facts` holds values derived from them, such as the tag hash.
"""


class BatchSender:
    """Parses and appends client batches. The caller has validated the topic and the queue id."""

    def __init__(self, state: BrokerState, completer: PropertyCompleter, duplicates: Duplicates) -> None:
        self._state = state
        self._group = state.group
        self._dedup = state.dedup
        self._config = state.config
        self._facts = state.facts
        self._store_host = state.store_host
        self._completer = completer
        self._suffix = completer.suffix
        self._duplicates = duplicates
        self._rng = state.env.rng("broker.send_batch")

    def send(self, send: IncomingSend, config: TopicConfig) -> None:
        """Append a client batch to the log as part of a single entry, so that it is stored atomically."""
        state = self._state
        request = send.request
        topic = config.topic_name.encode()
        born_host = host_to_bytes(*send.caller.peer)
        overhead_bytes = record_size(
            0, len(topic), len(self._suffix), born_v6=len(born_host) != 8, store_v6=len(self._store_host) != 8
        )
        try:
            messages, total_bytes = self._read(send.request.body, overhead_bytes)
        except BodyError as error:
            send.done(Failure(ErrorCode.INVALID_MESSAGE, f"the batch is illegal: {error}"))
            return
        except TooLarge as error:
            send.done(failure_of(error))
            return
        by_priority = priority_queue(config, (message[2] for message in messages))
        queue_id = request.queue_id if by_priority is None else by_priority
        if queue_id < 0:
            queue_id = state.topics.queue_to_write(request.topic, self._rng.randrange(1 << 31)) or 0
        dedup = self._dedup
        may_repeat = dedup.enabled and not request.is_oneway
        if may_repeat:
            key = dedup_key(topic_seed(topic), messages[0][3], messages[0][4])
            earlier = dedup.find(key)
            if earlier is not None:
                keys = [(message[3], message[4]) for message in messages]
                if self._duplicates.complete_retry(send, topic, keys, key, earlier):
                    return
        try:
            physical = self._group.reserve(total_bytes)
        except (NotLeader, Overloaded, TooLarge) as error:
            send.done(failure_of(error))
            return
        staged = state.proposer.open_staged(physical)
        sys_flag = request.sys_flag & ~SYS_TRANSACTION_MASK
        if config.topic_filter_type == "MULTI_TAG":
            sys_flag |= SYS_MULTI_TAGS
        template = RecordTemplate(
            sys_flag,
            request.born_timestamp,
            born_host,
            staged.store_ms,
            self._store_host,
            request.reconsume_times,
            topic,
        )
        queue = state.queues.pending_queue(topic, queue_id)
        first_offset = queue.next_offset
        positions, dedup_rows = self._append(staged, queue, physical, overhead_bytes, template, messages)
        if may_repeat and not request.reconsume_times:
            staged.dedup_rows += dedup.enter(dedup_rows)

        send.complete_on_commit(staged.callbacks, SendResult(self._store_host, positions, queue_id, first_offset))

    def _append(
        self,
        staged: Staged,
        queue: QueueState,
        physical: int,
        overhead_bytes: int,
        template: RecordTemplate,
        messages: list[_Message],
    ) -> tuple[array[int], array[int]]:
        """Append a client batch's messages to the log, starting at log position `physical`.

        Updates to the ConsumeQueue and the key index are kept in `staged` until the batch is committed. Returns two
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
            key_hash = _crc32(unique, seed)
            hashes.append(key_hash)
            rows.append(physical)
            for word in words:
                hashes.append(_crc32(word, seed))
                rows.append(physical)
            dedup_rows.extend((key_hash << 31 | body_crc, physical))  # dedup_key, inlined
            positions.append(physical)
            physical += size
        queue.next_offset = queue_offset
        staged.count += len(records)
        self._group.add_records(records)
        return positions, dedup_rows

    def _read(self, body: bytes, overhead_bytes: int) -> tuple[list[_Message], int]:
        """Parse the body of a client batch. Return its messages and the total size that they will take in the log.

        Each message takes `overhead_bytes` in addition to its body and properties. Raises BodyError if the batch is
        malformed. Raises TooLarge as soon as the messages exceed the size limit of a log entry, so that the rest of an
        oversized batch is not parsed.
        """
        limit_bytes = self._config.group.entry_bytes_max
        total_bytes = 0
        limit = self._config.max_properties_bytes - len(self._suffix)
        before, key_start, behind, key_end, shape_facts = self._facts.shape
        messages: list[_Message] = []
        for flag, content, properties in iter_batch(body):
            unique = properties[key_start:key_end]
            if properties[:key_start] == before and properties[key_end:] == behind and unique.isalnum():
                facts = shape_facts
            else:
                properties, unique, facts = self._completer.keyed(properties)
                before, key_start, behind, key_end, shape_facts = self._facts.shape
            if not content or not unique or len(properties) > limit:
                raise BodyError("a message of the batch is empty, or its properties are too long or broken")
            if not facts[2] and _is_delayed(pairs_of_send(properties)):
                raise BodyError("messages of a batch cannot be delayed")
            total_bytes += overhead_bytes + len(content) + len(properties)
            if total_bytes > limit_bytes:
                raise TooLarge("the stored form of the batch is larger than an entry may be")
            messages.append((flag, content, properties, unique, _crc32(content) & 0x7FFFFFFF, facts))
        return messages, total_bytes


def _is_delayed(pairs: dict[bytes, bytes]) -> bool:
    return int_or_zero(pairs.get(b"DELAY")) > 0 or any(name.startswith(b"TIMER_DEL") for name in pairs)
