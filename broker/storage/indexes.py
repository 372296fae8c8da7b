"""Bundles a node's three indexes over the log: the ConsumeQueues, the key index and the deduplication keys.

All three can be rebuilt from the log. A checkpoint records how much of each index has been written to files.
"""

from __future__ import annotations

from attrs import frozen

from broker.storage.consume_queue import QueueTable
from broker.storage.dedup import DedupFiles, DedupWindow
from broker.storage.key_index import KeyIndex


@frozen(eq=False)
class Indexes:
    queues: QueueTable
    keys: KeyIndex
    dedup: DedupWindow
    dedup_files: DedupFiles

    def forget(self) -> None:
        """Drop the ConsumeQueues and the deduplication keys from memory, without deleting their files."""
        self.dedup.clear()
        self.queues.forget_all()

    def remove_all(self) -> None:
        """Empty all indexes and delete their files."""
        self.queues.remove_all()
        self.keys.restore(None)
        self.dedup_files.remove_all()

    def trim(self, first_position: int) -> None:
        """Treat the messages before log position `first_position` as deleted, in the queues and the key index."""
        self.queues.trim(first_position)
        self.keys.trim(first_position)
