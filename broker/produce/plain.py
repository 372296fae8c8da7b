"""The fast path for plain sends, which only need to be appended to an existing topic. All protocols share it.

The send service decides which topics accept plain sends, and this module caches that decision. It passes every other
send to the service's slow path. The C extension's send handler must behave like this code.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from broker.service import failure_of
from broker.storage.key_index import topic_seed
from broker.storage.records import HEAD, MAGIC_V1, MAX_V1_TOPIC_BYTES, SYS_MULTI_TAGS, UNIT, V1_OVERHEAD_BYTES
from dledger.errors import NotLeader, Overloaded, TooLarge
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.message_types import accepted_types

if TYPE_CHECKING:
    from broker.produce.duplicates import Duplicates
    from broker.produce.properties import PropertyCompleter
    from broker.produce.request import IncomingSend, RestartSend
    from broker.state.machine import BrokerState
    from broker.state.staging import Staged
    from broker.storage.queue_state import QueueState

_pack_head = HEAD.pack
_pack_unit = UNIT.pack
_pack_length = struct.Struct(">H").pack
_crc32 = zlib.crc32
SLOW_PATH_SYS_FLAGS: Final = ~0x703
"""The sysFlag bits that need the slow path: all except those for compression and multiple tags."""


class SendTopic:
    """Precomputed values that speed up sends to one topic. The C extension reads these attributes too."""

    __slots__ = ("base_bytes", "config", "index_seed", "limit", "name", "prefix", "queues", "sys_flag", "types")

    def __init__(self, config: TopicConfig, index_seed: int) -> None:
        self.config = config
        self.name = config.topic_name.encode()
        self.prefix = bytes((len(self.name),)) + self.name
        self.base_bytes = V1_OVERHEAD_BYTES + len(self.name)
        self.limit = max(config.write_queue_nums, config.read_queue_nums)
        self.queues: list[QueueState | None] = [None] * self.limit
        self.sys_flag = SYS_MULTI_TAGS if config.topic_filter_type == "MULTI_TAG" else 0
        self.index_seed = index_seed
        self.types = accepted_types(config.attributes)


class PlainSender:
    """Appends plain sends to the log entry that the leader is filling.

    `cacheable_topic(name)` returns the configuration of a topic that accepts plain sends. `slow_path` takes all others.
    """

    def __init__(
        self,
        state: BrokerState,
        completer: PropertyCompleter,
        duplicates: Duplicates,
        cacheable_topic: Callable[[str], TopicConfig | None],
        slow_path: RestartSend,
    ) -> None:
        self._state = state
        self._group = state.group
        self._dedup = state.dedup
        self._facts = state.facts
        self._store_host = state.store_host
        self._max_body = state.config.max_message_bytes
        self._completer = completer
        self._suffix = completer.suffix
        self._duplicates = duplicates
        self._cacheable_topic = cacheable_topic
        self._slow_path = slow_path
        self.is_available = len(state.store_host) == 8
        """Whether sends may take a fast path. False on a node with an IPv6 address, whose record layout differs."""
        self.topics: dict[str, SendTopic] = {}
        """The topics whose sends may take a fast path."""
        state.on_topic_outdated.append(self._forget)

    def remember(self, name: str) -> None:
        """Enable the send fast paths for a topic, if the topic is eligible.

        A topic is not eligible if its name is too long for RocketMQ's V1 record format.
        """
        config = self._cacheable_topic(name) if self.is_available else None
        if config is not None and len(name.encode()) <= MAX_V1_TOPIC_BYTES:
            self.topics[name] = SendTopic(config, topic_seed(name.encode()))

    def _forget(self, name: str) -> None:
        self.topics.pop(name, None)

    def append_plain(
        self,
        topic: SendTopic,
        queue_id: int,
        flag: int,
        sys_flag: int,
        born_ms: int,
        born_host: bytes,
        reconsumed: int,
        body: bytes,
        properties: bytes,
        is_oneway: bool,
        begin: Callable[[], IncomingSend],
    ) -> tuple[Staged, int, int, bytes] | None:
        """Append one message, and return (its entry's `Staged`, its log position, its queue offset, its UNIQ_KEY).

        The caller responds when that entry commits. Returns None if the send is not plain, is a retry or was rejected.
        Such a send is completed through the `IncomingSend` that `begin()` creates.
        """
        body_bytes = len(body)
        if (
            not 0 <= queue_id < topic.limit
            or not 0 < body_bytes <= self._max_body
            or sys_flag & SLOW_PATH_SYS_FLAGS
            or len(born_host) != 8
        ):
            self._slow_path(begin())
            return None
        # Consecutive sends usually differ only in their unique key, so the last parsed properties can be reused.
        before_key, key_start, after_key, key_end, facts = self._facts.shape
        unique = properties[key_start:key_end]
        if properties[:key_start] != before_key or properties[key_end:] != after_key or not unique.isalnum():
            properties, unique, facts = self._completer.keyed(properties)
        tags_code, words, is_ordinary = facts
        suffix = self._suffix
        properties_bytes = len(properties) + len(suffix)
        if not is_ordinary or properties_bytes > 32_767 or not unique:
            self._slow_path(begin())
            return None

        # Deduplicate.
        body_crc = _crc32(body) & 0x7FFFFFFF
        key_hash = _crc32(unique, topic.index_seed)
        dedup = self._dedup
        key = 0
        if dedup.enabled and not reconsumed and not is_oneway:
            key = key_hash << 31 | body_crc  # dedup_key, inlined
            earlier = dedup.current.get(key)
            if earlier is None:
                earlier = dedup.previous.get(key)
            if earlier is not None:
                if self._duplicates.complete_retry(begin(), topic.name, [(unique, body_crc)], key, earlier):
                    return None
                key = dedup.free_key(key)

        # Append to the open batch.
        group = self._group
        size = topic.base_bytes + body_bytes + properties_bytes
        try:
            physical = group.reserve(size)
        except (NotLeader, Overloaded, TooLarge) as error:
            begin().done(failure_of(error))
            return None
        staged = group.staged_of_open_batch() or self._state.proposer.open_staged(physical)
        queue = topic.queues[queue_id]
        if queue is None:
            queue = topic.queues[queue_id] = self._state.queues.pending_queue(topic.name, queue_id)
        queue_offset = queue.next_offset
        queue.next_offset = queue_offset + 1
        head = _pack_head(
            size,
            MAGIC_V1,
            body_crc,
            queue_id,
            flag,
            queue_offset,
            physical,
            sys_flag | topic.sys_flag,
            born_ms,
            born_host,
            staged.store_ms,
            self._store_host,
            reconsumed,
            0,
            body_bytes,
        )
        group.add_record(b"".join((head, body, topic.prefix, _pack_length(properties_bytes), properties, suffix)))

        units = staged.by_queue.get(queue)
        if units is None:
            units = staged.by_queue[queue] = []
        units.append(_pack_unit(physical, size, tags_code))
        staged.count += 1
        staged.hashes.append(key_hash)
        staged.positions.append(physical)
        for word in words:
            staged.hashes.append(_crc32(word, topic.index_seed))
            staged.positions.append(physical)
        if key:
            dedup.current[key] = physical
            staged.dedup_rows.extend((key, physical))
        return staged, physical, queue_offset, unique
