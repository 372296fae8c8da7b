"""Converts an Apache broker's store into a backup, in one pass over its commit log.

Messages keep their queue offsets, but get new log positions. Unfinished work is appended at the end of the log in the
form that Quorate's own services use. Topics, consumer groups and offsets go into the backup's checkpoint, and each node
builds its queues and key index from the log at its first start.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import cbor2
import msgspec
from attrs import Factory, define, frozen

from broker.importing.apache_store import ApacheStore, ConsumeQueue, ImportRefused, StoreDamaged, open_store
from broker.importing.log_writer import LogWriter
from broker.importing.pending import PendingWork, is_internal
from broker.state.checkpoints import TABLES_VERSION
from broker.state.groups import DEFAULT_GROUPS, STORED_TOPIC_LIMIT
from broker.state.topics import HALF_TOPIC, is_system_topic, one_queue_topic
from broker.storage.records import (
    SYS_TRANSACTION_MASK,
    SYS_TRANSACTION_PREPARED,
    Record,
    join_properties,
    properties_dict,
)
from dledger.errors import LogDamaged
from dledger.store.checkpoint import write_checkpoint
from dledger.store.manifest import Manifest
from dledger.tools.backup import BACKUP_FILE, Backup, finish_backup
from quorate.remoting.attributes import RESERVE_TIME, TOPIC_ATTRIBUTES, validate_attributes
from quorate.remoting.bodies import DataVersion, SetMessageRequestModeRequestBody, SubscriptionGroupConfig, TopicConfig
from quorate.remoting.codes import PERM_INHERIT, RETRY_TOPIC_PREFIX, SCHEDULE_TOPIC, TIMER_TOPIC
from quorate.remoting.message import PROPERTIES_LIMIT_BYTES
from quorate.remoting.names import validate_group
from quorate.remoting.pop_info import RETRY_V2, pop_retry_topic
from quorate.runtime.env import Env, Files
from quorate.runtime.files import Locked
from quorate.runtime.group_settings import DEFAULT_MESSAGE_BYTES, SEGMENT_SPARE_BYTES
from quorate.runtime.system.read_only import is_inside

UNFINISHED_FILE: Final = "import-unfinished"
"""Marks a target directory whose files belong to an import that is running or was killed."""
_MEMBER_PREFIX: Final = "rmq_sys_SYNC_BROKER_MEMBER_"
"""The prefix of a system topic of Apache 5. The broker's name follows."""
_PROGRESS_EVERY: Final = 4_096
_COPY_SHARE: Final = 0.75
"""The part of an import's time that the copy takes. Verification takes the rest."""


@frozen(kw_only=True)
class Destination:
    """The backup directory to write, and the settings of the Raft group that will be restored from it."""

    folder: str
    cluster: str
    group: str
    segment_bytes: int
    retention_hours: float
    store_host: bytes
    """The packed address of one member. Clients derive a message's `offsetMsgId` from it."""


@define
class Report:
    """The counts of what was imported, and a warning for everything that was left out or needs attention."""

    kind: str
    topics: int = 0
    consumer_groups: int = 0
    consumer_offsets: int = 0
    messages: int = 0
    delayed_messages: int = 0
    open_transactions: int = 0
    unacknowledged_pops: int = 0
    lost_messages: int = 0
    warnings: list[str] = Factory(list)


@define
class _Queue:
    """The progress of copying one queue. The offsets from `first` up to `end` have been copied."""

    topic: str
    first: int = 0
    end: int = 0
    from_position: int = 0
    """Earlier messages in Apache's log belong to a deleted topic of the same name."""
    source: ConsumeQueue | None = None


def import_store(
    env: Env,
    folder: str,
    destination: Destination,
    *,
    log_folders: Sequence[str] = (),
    accept_loss: bool = False,
    progress: Callable[[float], None] = lambda _share: None,
) -> Report:
    """Write the Apache store in `folder` as a backup. Blocks, and raises ImportRefused or OSError.

    `log_folders` are the directories of the commit log, if it is not in its default place. With `accept_loss`, a
    damaged log is imported up to the damage. `progress` is called with the finished share of the work, from 0 to 1.
    """
    body_bytes_max = max(DEFAULT_MESSAGE_BYTES, destination.segment_bytes - SEGMENT_SPARE_BYTES)
    with open_store(env.files, folder, log_folders, body_bytes_max) as store:
        if any(is_inside(destination.folder, source) for source in (folder, *store.log_folders)):
            raise ImportRefused(f"{destination.folder} is inside the source; choose another directory with --to")
        with _claimed(env.files, destination.folder):
            return _Conversion(env, store, destination, progress).run(accept_loss=accept_loss)


@contextmanager
def _claimed(files: Files, folder: str) -> Iterator[None]:
    """Reserve the target directory for one import, and empty it again if the import fails."""
    mark = f"{folder}/{UNFINISHED_FILE}"
    if files.listdir(folder) and not files.exists(mark):
        what = "already holds a backup" if files.exists(f"{folder}/{BACKUP_FILE}") else "is not empty"
        raise ImportRefused(f"{folder} {what}; choose a new directory with --to")
    files.make_dirs(folder)
    try:
        lock = files.lock(mark)
    except Locked:
        raise ImportRefused(f"another import is writing to {folder}; wait for it to end") from None
    with lock:
        _remove_backup(files, folder)
        is_complete = False
        try:
            yield
            is_complete = True
        finally:
            if not is_complete:
                _remove_backup(files, folder)
            files.unlink(mark)


def _remove_backup(files: Files, folder: str) -> None:
    for name in (BACKUP_FILE, "manifest", "checkpoint"):
        if files.exists(f"{folder}/{name}"):
            files.unlink(f"{folder}/{name}")
    files.remove_tree(f"{folder}/log")


class _Conversion:
    """The state of one import. Call `run` once."""

    def __init__(
        self, env: Env, store: ApacheStore, destination: Destination, progress: Callable[[float], None]
    ) -> None:
        self._env = env
        self._store = store
        self._destination = destination
        self._progress = progress
        self._report = Report("dledger" if store.is_dledger else "plain")
        self._warn = self._report.warnings.append
        self._topics = store.table("topics.json", "topicConfigTable", TopicConfig)
        self._offsets = store.table("consumerOffset.json", "offsetTable", dict[int, int])
        self._pending = PendingWork(store, self._offsets)
        self._queues: dict[tuple[bytes, int], _Queue] = {}
        self._left_out: Counter[str] = Counter()
        """The number of things that were not imported, by their description."""
        self._writer = LogWriter(env.files, destination.folder, destination.segment_bytes, destination.store_host)

    def run(self, *, accept_loss: bool) -> Report:
        self._check_features()
        self._find_queues()
        self._copy_messages()
        self._check_source(accept_loss=accept_loss)
        self._queues = {key: queue for key, queue in self._queues.items() if not is_internal(queue.topic)}
        self._report.messages = sum(queue.end - queue.first for queue in self._queues.values())
        self._choose_topics()
        self._append_delayed()
        self._append_transactions()
        self._append_unacknowledged()
        manifest = self._writer.finish()
        self._verify()
        self._finish(manifest)
        for name in sorted(self._store.replaced_tables):
            self._warn(f"config/{name} is damaged, so its previous version {name}.bak was used, as Apache does")
        for what, count in self._left_out.items():
            self._warn(f"not imported: {what}: {count:,}")
        return self._report

    # ------------------------------------------------------------------------------------------------------ messages

    def _check_features(self) -> None:
        """Refuse a store whose messages cannot be found, and warn of state that is not imported."""
        store = self._store
        if store.has_files_in("batchconsumequeue"):
            raise ImportRefused(
                f"{store.folder} has topics with queue.type=BatchCQ, which Quorate does not support; consume and "
                "delete the topics in its directory batchconsumequeue first"
            )
        for name in self._topics:
            # Retry topics may be as long as group names, and may contain a plus sign. Broker names may have dots.
            if validate_group(name.replace("+", "_").replace(".", "_")) is not None:
                raise ImportRefused(f"{store.folder} has the invalid topic name {name!r}; delete the topic first")
            if name.startswith(_MEMBER_PREFIX) and name != _MEMBER_PREFIX + self._destination.group:
                self._warn(
                    f"the broker was called {name.removeprefix(_MEMBER_PREFIX)}, and the Raft group is called "
                    f"{self._destination.group}; offsets that clients store themselves, as in broadcasting, "
                    "apply only under the same name"
                )
        if store.has_crashed:
            self._warn("the broker did not shut down cleanly, so the last deliveries before its end may be repeated")
        if not store.has("config/consumerOffset.json") and not self._offsets:
            self._warn("config/consumerOffset.json is missing, so no consumer group has an offset")
        if store.has_files_in("kvStore"):
            self._warn("not imported: unacknowledged POP messages that the broker kept in RocksDB (kvStore)")
        if store.has_files_in("consumequeue/RMQ_SYS_ROCKSDB_TRANS_HALF_TOPIC"):
            self._warn("not imported: open transactions that the broker kept in RocksDB (transRocksDBEnable)")
        for file, key, what in (
            ("subscriptionGroup.json", "forbiddenTable", "bans of a consumer group from single topics"),
            ("topicQueueMapping.json", "topicQueueMappingInfoMap", "queue mappings of static topics"),
            ("lmqConsumerOffset.json", "lmqOffsetTable", "offsets of light message queues"),
        ):
            if rows := store.table(file, key, dict[str, Any]):
                self._left_out[what] = len(rows)

    def _find_queues(self) -> None:
        # Apache omits some of its own topics from topics.json, and which ones depends on its version.
        for topic in {*self._topics, *filter(is_internal, self._store.topics_with_queues())}:
            for queue_id, source in self._store.queues_of(topic).items():
                first = source.offset_from(self._store.log.first_position)
                position = source.position_of(first) if first < source.end_offset else 0
                self._queues[topic.encode(), queue_id] = _Queue(topic, first, first, position, source)

    def _copy_messages(self) -> None:
        log, queues, append = self._store.log, self._queues, self._writer.append
        sources = [queue.source for queue in queues.values() if queue.source is not None and queue.source.end_offset]
        last = max((source.position_of(source.end_offset - 1) for source in sources), default=0)
        oldest_ms = 0
        for count, (position, record) in enumerate(log.records()):
            if not count % _PROGRESS_EVERY:
                done = (position - log.first_position) / max(1, last - log.first_position)
                self._progress(_COPY_SHARE * min(1.0, done))
            self._pending.see_delivery(record)
            queue = queues.get((record.topic, record.queue_id)) or self._unlisted_queue(record)
            if (
                queue is None
                or position < queue.from_position
                or record.queue_offset != queue.end
                or record.sys_flag & SYS_TRANSACTION_PREPARED  # this bit is set for a rollback too
            ):
                self._leave_out(record)
                continue
            queue.end += 1
            if is_internal(queue.topic):
                self._pending.see(queue.topic, position, record)
            else:
                append(record, record.queue_offset)
                oldest_ms = oldest_ms or record.store_timestamp
            if record.sys_flag & SYS_TRANSACTION_MASK:
                self._pending.see_commit(record)
        hours = self._destination.retention_hours
        if 0 < oldest_ms < self._env.clock.wall_ms() - hours * 3_600_000:
            self._warn(f"some messages are older than retention_hours = {hours:g}; raise it if they must be kept")

    def _leave_out(self, record: Record) -> None:
        topic = record.topic.decode(errors="replace")
        if topic in self._topics:
            what = f"messages that the ConsumeQueues of {topic} do not list, as after the topic was created again"
        else:
            what = "messages of deleted topics"
        self._left_out[what] += 1

    def _unlisted_queue(self, record: Record) -> _Queue | None:
        """Return a new queue for a message that has no ConsumeQueue, or None if its topic was deleted.

        A ConsumeQueue may lag behind the log after a crash, and with DLedger, which indexes only committed entries.
        """
        store, topic = self._store, record.topic.decode(errors="replace")
        if topic not in self._topics and not is_internal(topic):
            return None
        if not self._queues and not store.has_files_in("consumequeue"):
            raise ImportRefused(
                f"{store.folder}/consumequeue is missing or empty; copy the whole store, or start and stop Apache's "
                "broker once with storeType=default, which rebuilds it"
            )
        if not (store.has_crashed or store.is_dledger):
            return None
        queue = self._queues[record.topic, record.queue_id] = _Queue(topic, record.queue_offset, record.queue_offset)
        return queue

    def _check_source(self, *, accept_loss: bool) -> None:
        """Compare the messages that were found in the log with those that Apache's ConsumeQueues list."""
        store, log = self._store, self._store.log
        for (_topic, queue_id), queue in self._queues.items():
            if queue.source is None:
                continue
            if queue.end < (expected := queue.source.offset_from(log.end_position)):
                raise StoreDamaged(
                    f"queue {queue_id} of {queue.topic} lists {expected - queue.first:,} messages, but the commit log "
                    f"lacks the one at offset {queue.end}; copy the whole store again while the broker is stopped"
                )
            self._report.lost_messages += max(0, queue.source.end_offset - queue.end)
        lost = self._report.lost_messages
        if lost or log.has_unread_files():
            count = f"{lost:,}" if lost else "an unknown number of"
            damage = f"the commit log cannot be read from {log.place} on, which loses {count} messages"
            if not accept_loss:
                raise StoreDamaged(f"{damage}; import another replica or copy, or pass --accept-loss")
            self._warn(damage)
        elif log.is_torn:
            self._warn(f"not imported: the incomplete message at the end of the commit log, at {log.place}")
        if not store.has("config/delayOffset.json") and any(key[0] == SCHEDULE_TOPIC.encode() for key in self._queues):
            self._warn("config/delayOffset.json is missing, so delayed messages may be delivered again")

    # ----------------------------------------------------------------------------------------------- unfinished work

    def _append_delayed(self) -> None:
        """Append each delayed message as a timer message, which keeps its due time whatever the delay levels are."""
        for position, due_ms in self._pending.delayed():
            record = self._record_at(position)
            pairs = properties_dict(record.properties)
            pairs[b"TIMER_OUT_MS"] = b"%d" % due_ms
            pairs[b"TIMER_ENQUEUE_MS"] = b"%d" % record.store_timestamp
            if self._is_deliverable(pairs) and self._append(record, TIMER_TOPIC, pairs):
                self._report.delayed_messages += 1
            else:
                self._left_out["delayed messages whose topic was deleted or whose properties are invalid"] += 1

    def _append_transactions(self) -> None:
        for position in self._pending.open_transactions():
            record = self._record_at(position)
            pairs = properties_dict(record.properties)
            is_valid = self._is_deliverable(pairs) and b"UNIQ_KEY" in pairs and b"PGROUP" in pairs
            if is_valid and self._append(record, HALF_TOPIC, pairs):
                self._report.open_transactions += 1
            else:
                self._left_out["open transactions whose topic was deleted or whose properties are invalid"] += 1

    def _append_unacknowledged(self) -> None:
        """Append each unacknowledged POP message to its group's retry topic, as if its invisible time had ended."""
        for popped in self._pending.unacknowledged():
            queue = self._queues.get((popped.topic.encode(), popped.queue_id))
            record = None
            if queue is not None and queue.source is not None and queue.first <= popped.offset < queue.end:
                record = self._store.log.record_at(queue.source.position_of(popped.offset))
            is_retry = popped.topic.startswith(RETRY_TOPIC_PREFIX)
            topic = popped.topic if is_retry else pop_retry_topic(popped.group, popped.topic, RETRY_V2)
            if record is not None and len(topic) <= STORED_TOPIC_LIMIT:
                pairs = {b"1ST_POP_TIME": b"%d" % popped.pop_ms, **properties_dict(record.properties)}
                if self._append(record, topic, pairs):
                    self._topics.setdefault(topic, one_queue_topic(topic))
                    self._offsets.setdefault(f"{topic}@{popped.group}", {}).setdefault(0, 0)
                    self._report.unacknowledged_pops += 1
                    continue
            self._left_out["unacknowledged POP messages that were deleted or cannot be stored in a retry topic"] += 1

    def _record_at(self, position: int) -> Record:
        record = self._store.log.record_at(position)
        if record is None:
            raise StoreDamaged(f"{self._store.folder} changed during the import; stop what writes to it, and try again")
        return record

    def _is_deliverable(self, pairs: dict[bytes, bytes]) -> bool:
        topic = pairs.get(b"REAL_TOPIC", b"").decode(errors="replace")
        return topic in self._topics and pairs.get(b"REAL_QID", b"").removeprefix(b"-").isdigit()

    def _append(self, record: Record, topic: str, pairs: dict[bytes, bytes]) -> bool:
        """Append a copy of `record` to queue 0 of `topic`, unless its new properties `pairs` are too long."""
        if pairs.get(b"REAL_QID", b"").startswith(b"-"):  # the producer left the choice of the queue to the broker
            pairs[b"REAL_QID"] = b"0"
        properties = join_properties(pairs)
        if len(properties) > PROPERTIES_LIMIT_BYTES:
            return False
        queue = self._queues.setdefault((topic.encode(), 0), _Queue(topic))
        sys_flag = record.sys_flag & ~SYS_TRANSACTION_MASK
        copy = record._replace(topic=topic.encode(), queue_id=0, sys_flag=sys_flag, properties=properties)
        self._writer.append(copy, queue.end)
        queue.end += 1
        return True

    # -------------------------------------------------------------------------------------------------------- tables

    def _choose_topics(self) -> None:
        """Drop Apache's unused built-in topics, since a Raft group has its own, and the unsupported attributes."""
        used = {queue.topic for queue in self._queues.values()}
        own = {self._destination.group}  # Apache 4.9 has no topic with _MEMBER_PREFIX that tells the broker's name.
        for name, config in self._topics.items():
            if name.startswith(_MEMBER_PREFIX):
                own.add(name.removeprefix(_MEMBER_PREFIX))
            elif config.perm & PERM_INHERIT and f"{name}_REPLY_TOPIC" in self._topics:  # the cluster's name
                own |= {name, f"{name}_REPLY_TOPIC"}
        for name, config in list(self._topics.items()):
            if name not in used and (is_system_topic(name) or name in own):
                del self._topics[name]
                continue
            for key, value in list(config.attributes.items()):
                reason = validate_attributes(TOPIC_ATTRIBUTES, {key: value}, {})
                hours = RESERVE_TIME.of({key: value})
                if hours >= self._destination.retention_hours:
                    self._warn(f"topic {name} keeps messages for {hours:g} hours, all on the brokers' disks ({key})")
                elif hours > 0:
                    reason = f"{key} would hide messages that Apache's local store keeps; set it after the import"
                if reason is not None:
                    del config.attributes[key]
                    self._warn(f"not imported: an attribute of topic {name}: {reason}")
        self._report.topics = len(self._topics)

    def _offset_rows(self) -> list[list[Any]]:
        """Return the consumer offsets as a checkpoint stores them. None lies beyond the end of its queue."""
        rows: list[list[Any]] = []
        for key, offsets in self._offsets.items():
            topic, _, group = key.partition("@")
            if topic in self._topics:
                ends = {each: self._queues.get((topic.encode(), each), _Queue(topic)).end for each in offsets}
                kept = [(each, min(offset, ends[each])) for each, offset in offsets.items() if offset >= 0]
                rows.append([group, topic, sorted(kept)])
                self._report.consumer_offsets += len(kept)
            elif not is_system_topic(topic):
                self._left_out["consumer offsets in deleted topics"] += len(offsets)
        return sorted(rows)

    def _tables(self) -> dict[str, Any]:
        store = self._store
        groups = store.table("subscriptionGroup.json", "subscriptionGroupTable", SubscriptionGroupConfig)
        self._report.consumer_groups = len(groups.keys() - DEFAULT_GROUPS)
        modes = store.table(
            "messageRequestMode.json", "messageRequestModeMap", dict[str, SetMessageRequestModeRequestBody]
        )
        version = msgspec.to_builtins(DataVersion().next(self._env.clock.wall_ms()))
        return {
            "topics": {"version": version, "configs": msgspec.to_builtins(list(self._topics.values()))},
            "groups": {"version": version, "configs": msgspec.to_builtins(list(groups.values()))},
            "offsets": self._offset_rows(),
            "request_modes": [
                [topic, group, mode.pop_share_queue_num]
                for topic, by_group in modes.items()
                for group, mode in by_group.items()
                if mode.mode == "POP" and topic in self._topics
            ],
        }

    # ---------------------------------------------------------------------------------------------------- the backup

    def _verify(self) -> None:
        """Read the new log back, and check that every queue has all of its offsets, in order."""
        found = {key: queue.first for key, queue in self._queues.items()}
        total = sum(queue.end - queue.first for queue in self._queues.values())
        try:
            for count, record in enumerate(self._writer.read_back()):
                if not count % _PROGRESS_EVERY:
                    self._progress(_COPY_SHARE + (1 - _COPY_SHARE) * count / total)
                if found.get((record.topic, record.queue_id)) != record.queue_offset:
                    raise LogDamaged(f"the message at position {record.physical_offset} is out of order")
                found[record.topic, record.queue_id] += 1
            if found != {key: queue.end for key, queue in self._queues.items()}:
                raise LogDamaged("messages are missing")
        except LogDamaged as error:
            raise StoreDamaged(
                f"the copy in {self._destination.folder} is faulty ({error}); check that disk, and try again"
            ) from None

    def _finish(self, manifest: Manifest) -> None:
        files, destination = self._env.files, self._destination
        first_position, last = manifest.segments[0].base, manifest.segments[-1]
        contents = {
            "version": TABLES_VERSION,
            "index": last.last_index,
            "position": last.end_position,
            **self._tables(),
            # The files of these queues do not exist, which makes each node build them from the log.
            "queues": [[queue.topic, key[1], queue.first, queue.end, -1] for key, queue in self._queues.items()],
            "keep_needed": True,
            "key_index": None,
            "dedup": [],
            "last_store_ms": self._writer.last_store_ms,
        }
        blob = cbor2.dumps(contents)
        write_checkpoint(files, destination.folder, last.last_index, blob, trimmed_position=first_position)
        backup = Backup(
            cluster=destination.cluster,
            group=destination.group,
            group_uuid="",
            node_id="apache",
            made_ms=self._env.clock.wall_ms(),
            last_index=last.last_index,
            first_position=first_position,
            end_position=last.end_position,
            checkpoint_index=last.last_index,
        )
        finish_backup(files, destination.folder, backup, manifest)
        self._progress(1.0)
