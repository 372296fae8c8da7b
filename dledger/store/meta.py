"""The metadata file, which holds a node's term, vote, last synced index and flags.

The file has two pairs of 64-byte slots. Each slot has its own page, so a torn write cannot damage two. A save writes
the same data to both slots of one pair and syncs once; the next save uses the other pair. At startup, the valid slot
with the highest sequence number is used. The last completed save therefore survives a torn save or one damaged slot.

If no slot is valid, the node does not start, because a forgotten vote can elect two leaders in one term. It also does
not start if one slot of a pair gives an I/O error and the other is invalid, because that pair may hold the last
completed save.

Slot, little endian: magic u32 | crc u32 | version u8 | flags u8 | vote length u16 | sequence u64 | term u64 | durable
index u64 | identity 8 bytes | boot 4 bytes | vote 16 bytes. The checksum covers everything after it.

Version 1 had single slots on the first two pages. Such a file is still read, and saves convert it slot by slot.
"""

from __future__ import annotations

import errno
import hashlib
import struct
from collections.abc import Awaitable, Callable
from zlib import crc32

import trio
from attrs import evolve, frozen

from dledger.errors import MetaDamaged, NoSpace, StoreFailed
from dledger.store.format import META_FILE, Format
from dledger.store.rows import DISK_FULL
from quorate.runtime.env import File, Files

META_MAGIC = 0x51524D54
META_VERSION = 2
SLOT_BYTES = 64
SLOT_DISTANCE = 4096
SLOTS = 4
FLAG_CLEAN = 1
FLAG_RECOVERING = 2
FLAG_ASYNC = 4
FLAG_NEW = 8

_FORGOT = (
    "without term and vote this node must not start; move its directory away and start it with --join: it "
    "copies the log from its peers"
)

_SLOT = struct.Struct("<IIBBHQQQ8s4s16s")
assert _SLOT.size == SLOT_BYTES


@frozen(kw_only=True)
class Meta:
    """A node's persistent metadata: its term, vote, last synced index and flags."""

    sequence: int = 0
    term: int = 0
    vote: str | None = None
    durable_index: int = 0
    """An index up to which all entries were synced. If one of them is unreadable, recovery must report damage instead
    of discarding it as an incomplete write."""
    clean: bool = False
    """Whether the node shut down cleanly, after a final sync."""
    boot: bytes = bytes(4)
    """A short hash of the machine's boot id when the slot was written."""
    recovering: bool = False
    """Whether the log may lack entries that this node acknowledged. If so, the node's vote helps to elect a candidate
    only if all voters vote for that candidate."""
    is_async: bool = False
    """Whether the process that last wrote the log ran with flush = "async", so that acknowledged entries may have been
    unsynced. Older versions do not set this flag."""
    is_new: bool = False
    """Whether the directory is newly formatted, and the node has neither heard from a leader nor been elected. Older
    versions ignore this flag."""

    def is_of_boot(self, boot_id: str) -> bool:
        """Return whether this metadata was saved since the machine last booted. `boot_id` identifies the current
        boot."""
        return self.boot == boot_tag(boot_id)


def identity_of(identity: Format) -> bytes:
    """Return an 8-byte hash of the cluster, group and node ids, used to detect another node's metadata file."""
    text = "\0".join((identity.cluster_uuid, identity.group_uuid, identity.node_id))
    return hashlib.sha256(text.encode()).digest()[:8]


def boot_tag(boot_id: str) -> bytes:
    return hashlib.sha256(boot_id.encode()).digest()[:4]


def pack_slot(meta: Meta, identity: bytes) -> bytes:
    vote = b"" if meta.vote is None else meta.vote.encode()
    slot = _SLOT.pack(
        META_MAGIC,
        0,
        META_VERSION,
        (FLAG_CLEAN if meta.clean else 0)
        | (FLAG_RECOVERING if meta.recovering else 0)
        | (FLAG_ASYNC if meta.is_async else 0)
        | (FLAG_NEW if meta.is_new else 0),
        len(vote),
        meta.sequence,
        meta.term,
        meta.durable_index,
        identity,
        meta.boot,
        vote,
    )
    return slot[:4] + crc32(slot[8:]).to_bytes(4, "little") + slot[8:]


def unpack_slot(slot: bytes) -> tuple[Meta, bytes, int] | None:
    """Decode `slot`, one of the redundant copies of the metadata in the metadata file.

    Returns (metadata, hash of the owning node's identity, format version), or None if the copy is torn, damaged or was
    never written.
    """
    if len(slot) != SLOT_BYTES:
        return None
    magic, crc, version, flags, vote_len, sequence, term, durable, identity, boot, vote = _SLOT.unpack(slot)
    if magic != META_MAGIC or crc != crc32(slot[8:]):
        return None
    return (
        Meta(
            sequence=sequence,
            term=term,
            vote=vote[:vote_len].decode() if vote_len else None,
            durable_index=durable,
            clean=bool(flags & FLAG_CLEAN),
            boot=boot,
            recovering=bool(flags & FLAG_RECOVERING),
            is_async=bool(flags & FLAG_ASYNC),
            is_new=bool(flags & FLAG_NEW),
        ),
        identity,
        version,
    )


def _pair(sequence: int) -> tuple[int, int]:
    """Return the two file offsets at which to write copies of the metadata. `sequence` counts the saves.

    Consecutive saves alternate between two pairs of offsets, so a torn write cannot damage the previous save.
    """
    first = (sequence % 2) * SLOT_DISTANCE
    return first, first + 2 * SLOT_DISTANCE


def _read_slot(file: File, number: int) -> bytes | None:
    """Read copy `number` of the metadata from the metadata file, or return None if its disk sector is unreadable."""
    try:
        return file.pread(SLOT_BYTES, number * SLOT_DISTANCE)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return None


def format_meta(files: Files, folder: str, identity: Format, *, recovering: bool = False) -> None:
    """Create and sync the metadata file of a new node. Blocks."""
    file = files.open(f"{folder}/{META_FILE}", create=True)
    try:
        own = identity_of(identity)
        file.allocate(SLOTS * SLOT_DISTANCE)
        for sequence in (0, 1):
            slot = pack_slot(Meta(sequence=sequence, clean=True, recovering=recovering), own)
            for offset in _pair(sequence):
                file.pwrite(slot, offset)
        file.sync_now()
    finally:
        file.close()


class MetaFile:
    """The open metadata file, which holds a node's term, vote, durable index and flags. Saves run one at a time and are
    synced."""

    def __init__(
        self, file: File, identity: bytes, meta: Meta, in_thread: Callable[..., Awaitable[None]] | None
    ) -> None:
        self._file = file
        self._in_thread = in_thread
        self._identity = identity
        self._wanted = meta
        self._saved = meta
        # What was read may only be in the page cache: written by a process that died before its sync, or whose sync
        # failed (and a second sync of clean pages writes nothing). So the first save always writes, and so does the
        # save after one that was not completed.
        self._is_synced = False
        self._lock = trio.Lock()

    @classmethod
    def open(
        cls, files: Files, folder: str, identity: Format, in_thread: Callable[..., Awaitable[None]] | None = None
    ) -> MetaFile:
        """Open and read the metadata file. Raises MetaDamaged if it is missing, unreadable, too new or another
        node's. With `in_thread`, such as `Env.wait_in_thread`, saves do not block the event loop."""
        path = f"{folder}/{META_FILE}"
        try:
            file = files.open(path)
        except FileNotFoundError:
            raise MetaDamaged(f"{path} is missing: {_FORGOT}") from None
        own = identity_of(identity)
        found = []
        slots = [_read_slot(file, number) for number in range(SLOTS)]
        for content, twin in zip(slots, (*slots[2:], *slots[:2]), strict=True):
            slot = unpack_slot(content or b"")
            if slot is None:
                if content is None and unpack_slot(twin or b"") is None:
                    file.close()
                    raise MetaDamaged(f"the disk cannot read what may be the newest part of {path}: {_FORGOT}")
                continue
            if slot[2] > META_VERSION:
                file.close()
                raise MetaDamaged(f"{path} has version {slot[2]}, newer than this program knows ({META_VERSION})")
            if slot[1] != own:
                file.close()
                raise MetaDamaged(f"{path} was written by another node; refusing to vote with its term")
            found.append(slot[0])
        if not found:
            file.close()
            raise MetaDamaged(f"all slots of {path} are unreadable: {_FORGOT}")
        return cls(file, own, max(found, key=lambda meta: meta.sequence), in_thread)

    @property
    def saved(self) -> Meta:
        """The most recently saved metadata."""
        return self._saved

    @property
    def durable_mark(self) -> int:
        """The index up to which the metadata file says that the log is synced. While a save is in progress, this is the
        higher of the old and the new value."""
        return max(self._saved.durable_index, self._wanted.durable_index)

    async def save_hard_state(self, term: int, vote: str | None) -> None:
        """Save term and vote, and return once they are on stable storage. Raises StoreFailed (fatal)."""
        self._wanted = evolve(self._wanted, term=term, vote=vote)
        await self._save()

    async def save_mark(self, durable_index: int, *, clean: bool = False) -> None:
        """Record that the log is synced up to `durable_index`, and whether the node is shutting down cleanly. Raises
        StoreFailed.

        `durable_index` may decrease from one call to the next, if the log is about to be truncated.
        """
        self._wanted = evolve(self._wanted, durable_index=durable_index, clean=clean)
        await self._save()

    async def save_started(
        self, boot: bytes, *, recovering: bool | None = None, is_async: bool = False, is_new: bool = False
    ) -> None:
        """Record that this process now writes to the log, and clear the clean-shutdown flag.

        The arguments set the `Meta` fields of the same names; `recovering=None` keeps the saved value.

        Sync the log before calling this. Afterwards, the metadata no longer shows whether the previous process may have
        left unsynced entries.
        """
        if recovering is None:
            recovering = self._wanted.recovering
        self._wanted = evolve(
            self._wanted, clean=False, boot=boot, recovering=recovering, is_async=is_async, is_new=is_new
        )
        await self._save()

    async def save_recovering(self, recovering: bool) -> None:
        self._wanted = evolve(self._wanted, recovering=recovering, is_new=False)
        await self._save()

    async def _save(self) -> None:
        async with self._lock:
            latest = evolve(self._wanted, sequence=self._saved.sequence)
            if latest == self._saved and self._is_synced:
                return  # the task that held the lock before us has saved our values too
            latest = evolve(latest, sequence=latest.sequence + 1)
            # If the sync is not reached (no space, or cancelled), a slot may hold values that are already obsolete.
            # Then the next save has to write even if nothing has changed.
            self._is_synced = False
            try:
                # Write the whole page. For a part of it, the rest would have to be read first, and a bad sector does
                # not allow that.
                slot = pack_slot(latest, self._identity).ljust(SLOT_DISTANCE, b"\0")
                for offset in _pair(latest.sequence):
                    if self._in_thread is None:
                        self._file.pwrite(slot, offset)
                    else:
                        await self._in_thread(self._file.pwrite, slot, offset)
            except OSError as error:
                # Copy-on-write file systems need free space even for an overwrite. A retry uses the same pair of slots.
                kind = NoSpace if error.errno in DISK_FULL else StoreFailed
                raise kind(f"writing term and vote to {self._file.path} failed: {error}") from error
            try:
                await self._file.sync()
            except OSError as error:
                raise StoreFailed(f"sync of term and vote in {self._file.path} failed: {error}") from error
            self._saved = latest
            self._is_synced = True

    def close(self) -> None:
        self._file.close()
