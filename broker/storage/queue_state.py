"""In-memory state of one ConsumeQueue: its offset range, and the index entries not yet written to its files."""

from __future__ import annotations

from broker.delay_levels import due_ms
from broker.storage.key_index import topic_seed
from quorate.remoting.codes import SCHEDULE_TOPIC, TIMER_TOPIC


class QueueState:
    """The in-memory state of one ConsumeQueue.

    `max_offset` is the offset after the last committed message. `next_offset` is the offset that the next message will
    get, so it also counts uncommitted messages.
    """

    __slots__ = (
        "block_bytes",
        "checked_offsets",
        "checksums",
        "checksums_from",
        "delay_ms",
        "dirty",
        "gap",
        "gone",
        "index_seed",
        "is_unread",
        "last_position",
        "max_offset",
        "mean_bytes",
        "min_offset",
        "next_offset",
        "queue_id",
        "sampled_at",
        "settled_to",
        "start_position",
        "tail",
        "tail_offset",
        "topic",
        "topic_bytes",
        "visible",
    )

    def __init__(self, topic: str, queue_id: int, sibling: QueueState | None = None) -> None:
        """Create an empty queue.

        `sibling` is another queue of the same topic. Its topic name objects are reused to save memory.
        """
        self.topic: str = topic if sibling is None else sibling.topic
        self.topic_bytes: bytes = topic.encode() if sibling is None else sibling.topic_bytes
        self.queue_id = queue_id
        self.index_seed: int = topic_seed(self.topic_bytes) if sibling is None else sibling.index_seed
        self.delay_ms = due_ms(queue_id + 1, 0) if topic == SCHEDULE_TOPIC else 0 if topic == TIMER_TOPIC else None
        """The delay of a delay level's queue, 0 for the timer queue, and None for any other queue.

        The index entries of a queue with delayed messages store due times in place of tag hashes.
        """
        self.min_offset = 0
        self.max_offset = 0
        self.next_offset = 0
        self.settled_to = 0
        """The log position at which the log began when `min_offset` was last updated.

        If retention has trimmed the log further since then, `min_offset` is out of date.
        """
        self.start_position = 0
        """A log position before all of the queue's messages, and after those of a deleted topic of the same name."""
        self.checked_offsets: tuple[int, ...] = ()
        """The entries that retention last compared with their messages."""
        self.gap = 0, 0, 0
        """Two positions between which compaction has found no message, and `max_offset` at that time."""
        self.block_bytes: dict[int, int] = {}
        """The exact size of each whole block of messages that retention has measured, by block number."""
        self.mean_bytes = 0.0
        self.sampled_at = 0
        """The sum of the minimum and maximum offset when the mean size of a message was last measured."""
        self.last_position = -1
        """Physical offset of the last message in the queue's files, or -1 if there is none."""
        self.tail = b""
        self.tail_offset = 0
        """Queue offset of the first index entry that is only in memory. All earlier entries are in files."""
        self.checksums = bytearray()
        self.checksums_from = 0
        """The checksums cover the entries from this offset up to `tail_offset` (`broker.storage.queue_checksums`)."""
        self.is_unread = False
        """True if the queue's files have not been verified since startup."""
        self.visible = False
        self.dirty = False
        self.gone = False

    def __repr__(self) -> str:
        return f"QueueState({self.topic!r}, {self.queue_id}, [{self.min_offset}, {self.max_offset}))"
