"""The deduplication window: the set of recently sent messages, which makes sends idempotent.

A retried send that is found in the window gets the result of the original send. The window maps a hash of (topic,
UNIQ_KEY, body CRC) to the message's log position. Only hashes are stored, so each match is verified by reading the
message and checking its age. Collisions are resolved by probing.

The window consists of two hash tables ("generations"), and the older one is dropped periodically. The store timestamps
in the log decide when, so the replicas drop it within the same second of the log.

A key is added before its message commits, and the response to a duplicate waits until the original commits. Only
messages from clients are tracked, because redeliveries, delayed deliveries and dead letters reuse their key on purpose.

Each checkpoint appends the new keys to one file per generation. Startup loads these files instead of reading the last
minute of the log (`docs/decisions/0007-replay-from-checkpoint.md`).
"""

from __future__ import annotations

import sys
from array import array
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

import trio
from attrs import frozen

from broker.errors import InvariantBroken
from broker.storage.records import find_property
from quorate._native import hot
from quorate.remoting.codes import HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC
from quorate.runtime.env import Files
from quorate.runtime.fd_cache import UNREADABLE
from quorate.runtime.files import sync_dirs

ROW_BYTES: Final = 16
IN_TIME_S: Final = 2.5
"""A send response that takes longer than this may miss the client's 3 s timeout, and counts as late."""
LATE_CHANGES_MAX: Final = 1_000

_BODY_BITS: Final = 31
PROBES: Final = 4
"""Maximum number of alternative hash keys tried for one message, if the earlier ones collide.

Even with 1,000,000 keys stored, a second attempt is rarely needed.
"""
_KEY_MASK: Final = (1 << 63) - 1
WAITING: Final = frozenset(topic.encode() for topic in (SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC))
"""The system topics that hold delayed and half messages until delivery."""


def next_key(key: int) -> int:
    """Return the next key to probe after a collision."""
    return (key * 6364136223846793005 + 1442695040888963407) & _KEY_MASK


class KeyDict(dict[int, int]):
    """A hash table that maps the 63-bit deduplication keys of messages to their log positions.

    This is the pure Python fallback for the C extension's `KeyTable`, which is faster and needs a quarter of the
    memory.
    """

    def take(self, key: int) -> int | None:
        """Remove a key and return its position, or None if it is absent."""
        return self.pop(key, None)

    def enter(self, rows: array[int]) -> None:
        """Insert keys and their log positions. `rows` is a flat array: key, position, key, position, ...

        If a key collides with an existing one, probing finds a free key to use instead. `rows` is updated in place to
        hold the keys actually used.
        """
        if len(rows) == 2 and rows[0] not in self:  # a single send
            self[rows[0]] = rows[1]
            return
        new = dict(zip(rows[::2], rows[1::2], strict=True))
        if 2 * len(new) == len(rows) and self.keys().isdisjoint(new):
            self.update(new)
            return
        for at in range(0, len(rows), 2):
            rows[at] = free_key(self, rows[at])
            self[rows[at]] = rows[at + 1]

    def rows(self, since: int = 0) -> list[tuple[int, int]]:
        """Return the (key, log position) pairs whose position is at least `since`, newest first.

        Assumes that the keys were inserted in log order.
        """
        found: list[tuple[int, int]] = []
        for row in reversed(self.items()):
            if row[1] < since:
                break
            found.append(row)
        return found


if TYPE_CHECKING:
    from quorate._native._hot import KeyTable as KeyTable
else:
    KeyTable = KeyDict if hot is None else hot.KeyTable


def free_key(keys: KeyTable | KeyDict, key: int) -> int:
    """Return the first free key in the probe sequence of `key`, or the last one if every probe collides."""
    for _ in range(PROBES - 1):
        if key not in keys:
            break
        key = next_key(key)
    return key


def dedup_key(topic_seed: int, unique_key: bytes, body_crc: int, destination: bytes = b"") -> int:
    """Return the 63-bit deduplication key of a message. The result is the same in every process.

    The upper 32 bits are a hash of the topic and `unique_key`. The index for looking up messages by key uses that hash
    too, so hot paths compute it only once. For `destination`, see `destination_of`.
    """
    return crc32(unique_key, topic_seed) << _BODY_BITS | (body_crc ^ crc32(destination)) & 0x7FFFFFFF


def destination_of(topic: bytes, properties: bytes) -> bytes:
    """Return the topic for which a delayed or half message waits in the system topic `topic`, or else b"".

    It is part of the key, because one event may wait for more topics than there are probes.
    """
    return (find_property(properties, b"REAL_TOPIC\x01") or b"") if topic in WAITING else b""


@frozen
class SavedGeneration:
    """A checkpoint's description of one file of deduplication keys.

    `rows` is the number of keys in the file, and `start_index` is the index of the first log entry that the file
    covers.
    """

    start_index: int
    start_ms: int
    rows: int

    def plain(self) -> list[int]:
        return [self.start_index, self.start_ms, self.rows]


@frozen
class UnsavedKeys:
    """Deduplication keys that have yet to be appended to a file.

    `start_index` is the first log index that the file covers. `from_row` is the number of keys that precede these in
    the file.
    """

    start_index: int
    from_row: int
    rows: array[int]


class DedupWindow:
    """Remembers a hash (the deduplication key) of each recent message, to detect retried sends.

    New keys go into the newer of two hash tables ("generations"). When that table is full or `window_ms` old, the older
    table is dropped and an empty one is started. `max_keys` limits the total number of keys.
    """

    __slots__ = (
        "_is_late",
        "_keys_per_generation",
        "_late",
        "_newest_ms",
        "_newest_since_s",
        "_noted",
        "_rows",
        "_unsaved",
        "current",
        "current_start_index",
        "current_start_ms",
        "enabled",
        "late_before",
        "now_s",
        "previous",
        "previous_start_index",
        "previous_start_ms",
        "window_ms",
    )

    def __init__(self, window_ms: int, max_keys: int, now_s: Callable[[], float]) -> None:
        self.enabled = window_ms > 0 and max_keys > 1
        self.window_ms = window_ms
        self._keys_per_generation = max(1, max_keys // 2)
        self._newest_ms = -1
        self._newest_since_s = 0.0
        self.now_s = now_s
        """Returns the monotonic time in seconds. Used to detect responses so slow that the producer may retry."""
        self._noted: deque[tuple[float, int]] = deque()
        """Recent samples of (monotonic seconds, committed log position), used to estimate the age of a message.

        `clear` keeps the samples, because they remain valid when the node reopens its log.
        """
        self.clear()

    def clear(self) -> None:
        self.current = KeyTable()
        self.previous = KeyTable()
        self.current_start_ms = self.previous_start_ms = 0
        self.current_start_index = self.previous_start_index = 0
        self._rows = [0, 0]
        """Number of deduplication keys saved to disk, as [older hash table's file, newer hash table's file]."""
        self._unsaved = [array("Q"), array("Q")]
        self.late_before = 0
        """The producers of sends before this log position may have missed their response.

        Those sends were either delayed, or failed with "outcome unknown".
        """
        self._is_late = False
        self._late: deque[tuple[int, bool]] = deque(maxlen=LATE_CHANGES_MAX)
        """Records which parts of the log hold sends whose response took longer than IN_TIME_S.

        Each item is (log position, whether responses were that slow from this position on).
        """

    def note_time(self, now_s: float, committed_position: int) -> None:
        """Record how far the log is committed at monotonic time `now_s`. These samples give the ages of messages.

        Call this on startup and then once a second.
        """
        noted = self._noted
        noted.append((now_s, committed_position))
        while len(noted) > 1 and (now_s - noted[1][0]) * 1000 >= self.window_ms:
            noted.popleft()

    def first_young_position(self, committed_position: int) -> int:
        """Return the log position from which messages may be within the window."""
        return self._noted[0][1] if self.enabled and self._noted else committed_position

    def is_young(self, position: int, age_ms: int) -> bool:
        """Return whether the committed message at log `position` is recent enough for its retries to be deduplicated.

        The age is normally measured on the monotonic clock, because wall clocks can jump. `age_ms`, the age by the wall
        clock, is used only for messages that were committed before this node started.
        """
        if not self._noted:
            return age_ms <= self.window_ms
        noted_s, passed = self._noted[0]
        if position >= passed:
            return True
        return age_ms <= self.window_ms and (self._noted[-1][0] - noted_s) * 1000 < self.window_ms

    def age_ms(self, now_ms: int) -> int:
        """Return how old a send may be for a retry to be recognised now. This is `window_ms`, or less under load."""
        if not self.enabled:
            return 0
        if not self.previous_start_index:
            return self.window_ms
        return min(self.window_ms, max(0, now_ms - self.previous_start_ms))

    def note_waited(self, since_s: float, positions: Sequence[int]) -> None:
        """Mark the messages just appended at the log `positions` as late, if they have waited over 2.5 s since the
        monotonic time `since_s`.

        The producer of a late message may have timed out (see `was_late`).
        """
        if positions and self.now_s() - since_s > IN_TIME_S:
            self.late_before = positions[-1] + 1

    def was_late(self, position: int) -> bool:
        """Return whether the producer of the message at log `position` may not know that its send succeeded.

        That is the case if the response took over 2.5 s (clients time out after 3 s), or was "outcome unknown".
        """
        for start, is_late in reversed(self._late):
            if start <= position:
                return is_late
        return False

    def find(self, key: int) -> int | None:
        """Return the physical offset of the newest message with this key, or None."""
        position = self.current.get(key)
        return position if position is not None else self.previous.get(key)

    def others(self, key: int, found: int) -> Iterator[int]:
        """Yield the other log positions at which the message with this `key` may be stored.

        Call this when `found`, the result of `find`, turned out to be a different message with the same hash.
        """
        for probe in range(PROBES):
            for position in (self.current.get(key), self.previous.get(key)):
                if position is not None and (probe or position != found):
                    yield position
            key = next_key(key)

    def free_key(self, key: int) -> int:
        """Return an unused deduplication key to use instead of `key` after a hash collision."""
        return free_key(self.current, key)

    def enter(self, rows: array[int]) -> array[int]:
        """Add the deduplication keys of uncommitted messages. `rows` is a flat array: key, log position, key, ...

        After a hash collision, a message is stored under a different key. Returns `rows`, updated in place to hold the
        keys actually used.
        """
        self.current.enter(rows)
        return rows

    def forget(self, key: int, start: int) -> None:
        """Remove `key` if its message was lost when the log was truncated at position `start`."""
        for generation in (self.current, self.previous):
            position = generation.get(key)
            if position is not None and position >= start:
                generation.take(key)
                break

    def entry_applied(
        self, index: int, last_store_ms: int, rows: Sequence[int], start: int, begun_s: float = 0.0
    ) -> None:
        """Record the deduplication keys of a committed log entry, and expire old keys.

        `rows` alternates keys and log positions. `start` is the entry's log position. `begun_s` is the monotonic time
        at which this node began to build the entry, or 0 if another node built it.
        """
        if not self.enabled:
            return
        is_late = start < self.late_before or self.now_s() - begun_s > IN_TIME_S
        if is_late is not self._is_late:
            self._is_late = is_late
            self._late.append((start, is_late))
        if rows and rows[-2] not in self.current:
            # These keys were staged before the last rotation. Move them to the generation of their entry.
            for key in rows[::2]:
                position = self.previous.take(key)
                if position is not None:
                    self.current[key] = position
        self._unsaved[1].extend(rows)
        if not self.current_start_index:
            self.current_start_index = index
            self.current_start_ms = last_store_ms
            return
        if last_store_ms - self.current_start_ms >= self.window_ms or len(self.current) >= self._keys_per_generation:
            # Keys that are staged but not applied must not be dropped with the generation in which they were staged.
            staged = self.previous.rows(start + 1)
            self.previous, self.current = self.current, self.previous
            for key, position in reversed(staged):
                self.previous[key] = position
            self.current.clear()
            self.previous_start_index, self.previous_start_ms = self.current_start_index, self.current_start_ms
            self.current_start_index = index + 1
            self.current_start_ms = last_store_ms
            self._rows = [self._rows[1], 0]
            self._unsaved = [self._unsaved[1], array("Q")]

    def forget_old(self, now_ms: int, now_s: float, last_store_ms: int) -> None:
        """Drop all deduplication keys if even the newest message is too old to be deduplicated.

        Call this only when no log entry is waiting to be applied. The wall clock (`now_ms`) can jump ahead, so the
        monotonic clock (`now_s`) must confirm the message's age.
        """
        if last_store_ms != self._newest_ms:
            self._newest_ms, self._newest_since_s = last_store_ms, now_s
        quiet_ms = min(now_ms - last_store_ms, (now_s - self._newest_since_s) * 1000)
        if (self.current or self.previous) and quiet_ms > self.window_ms:
            self.clear()

    def collect(self) -> tuple[list[SavedGeneration], list[UnsavedKeys]]:
        """Return what a checkpoint must save: a description of each file of deduplication keys, and the keys not yet
        written to those files."""
        saved: list[SavedGeneration] = []
        unsaved: list[UnsavedKeys] = []
        starts = (self.previous_start_index, self.previous_start_ms), (self.current_start_index, self.current_start_ms)
        for which, (start_index, start_ms) in enumerate(starts):
            if not start_index:
                continue
            rows, self._unsaved[which] = self._unsaved[which], array("Q")
            if rows:
                unsaved.append(UnsavedKeys(start_index, self._rows[which], rows))
            self._rows[which] += len(rows) // 2
            saved.append(SavedGeneration(start_index, start_ms, self._rows[which]))
        return saved, unsaved

    def requeue(self, unsaved: list[UnsavedKeys]) -> None:
        """Make the next checkpoint write the keys in `unsaved`, except those that have expired.

        Call this with the keys that `collect` returned if a checkpoint fails.
        """
        starts = self.previous_start_index, self.current_start_index
        for part in unsaved:
            if part.start_index in starts:
                which = starts.index(part.start_index)
                self._rows[which] = part.from_row
                self._unsaved[which] = part.rows + self._unsaved[which]

    def take_up(self, generations: list[tuple[SavedGeneration, KeyTable]]) -> None:
        """Replace all deduplication keys with the hash tables `generations`, which come from a checkpoint and are
        ordered oldest first."""
        self.clear()
        for saved, keys in generations:
            self.previous, self.current = self.current, keys
            self.previous_start_index, self.previous_start_ms = self.current_start_index, self.current_start_ms
            self.current_start_index, self.current_start_ms = saved.start_index, saved.start_ms
            self._rows = [self._rows[1], saved.rows]

    def __len__(self) -> int:
        return len(self.current) + len(self.previous)


class DedupFiles:
    """Stores the keys of recent sends on disk, so that deduplication survives a restart.

    Each file holds the keys of a range of log entries, and is named `<data_dir>/dedup/<index of the first entry>`.
    """

    def __init__(self, files: Files, data_dir: str) -> None:
        if sys.byteorder != "little" or array("Q").itemsize != 8:
            raise InvariantBroken("the dedup window's files are laid out for little-endian machines")
        self._files = files
        self._data_dir = data_dir
        self.folder = f"{data_dir}/dedup"

    def _path(self, start_index: int) -> str:
        return f"{self.folder}/{start_index:020d}"

    async def append(self, unsaved: list[UnsavedKeys], run_in_thread: Callable[..., Awaitable[Any]]) -> None:
        """Append unsaved deduplication keys to their files, and fsync the files. Raises OSError."""
        await trio.lowlevel.checkpoint()
        for part in unsaved:
            self._files.make_dirs(self.folder)
            file = self._files.open(self._path(part.start_index), create=True)
            try:
                await run_in_thread(file.pwrite, part.rows.tobytes(), ROW_BYTES * part.from_row)
                await file.sync()
            finally:
                file.close()
        if unsaved:
            await run_in_thread(sync_dirs, self._files, [self.folder, self._data_dir])

    def load(self, saved: list[SavedGeneration]) -> list[tuple[SavedGeneration, KeyTable]] | None:
        """Load the deduplication hash tables from the files that a checkpoint lists in `saved`.

        Returns None if a file is too short or unreadable. Raises OSError.
        """
        generations: list[tuple[SavedGeneration, KeyTable]] = []
        for one in saved:
            keys = KeyTable()
            if one.rows:
                try:
                    data = self._read(one)
                except OSError as error:
                    if error.errno not in UNREADABLE:
                        raise
                    return None
                if len(data) != ROW_BYTES * one.rows:
                    return None
                rows = array("Q")
                rows.frombytes(data)
                for key, position in zip(rows[0::2], rows[1::2], strict=True):
                    keys[key] = position
            generations.append((one, keys))
        return generations

    def _read(self, one: SavedGeneration) -> bytes:
        file = self._files.open(self._path(one.start_index))
        try:
            return file.pread(ROW_BYTES * one.rows, 0)
        finally:
            file.close()

    def unused(self, saved: list[SavedGeneration]) -> list[str]:
        """Return the paths of obsolete deduplication files. `saved` lists the files that are still needed."""
        wanted = {f"{one.start_index:020d}" for one in saved}
        return [f"{self.folder}/{name}" for name in self._files.listdir(self.folder) if name not in wanted]

    def remove_all(self) -> None:
        """Delete all files of deduplication keys. Raises OSError."""
        if self._files.exists(self.folder):
            self._files.remove_tree(self.folder)
