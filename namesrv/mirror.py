"""The mirror file: a local snapshot of the state that name servers replicate, such as users and key-value
configuration.

A name server loads this file after a restart, so that it can serve reads even without a quorum.
"""

from __future__ import annotations

import zlib

from quorate.runtime.env import Files

_MAGIC = b"QNS1"


class MirrorDamaged(Exception):
    """The name server's snapshot file or Raft journal is corrupt."""


def pack(snapshot: bytes) -> bytes:
    """Return the file content for a snapshot: magic number, CRC, snapshot."""
    return _MAGIC + zlib.crc32(snapshot).to_bytes(4, "big") + snapshot


def unpack(data: bytes, path: str) -> bytes:
    """Verify `data`, the content of a snapshot file, and return the snapshot. Raises MirrorDamaged."""
    if len(data) < 8 or data[:4] != _MAGIC or zlib.crc32(data[8:]) != int.from_bytes(data[4:8], "big"):
        raise MirrorDamaged(
            f"{path} is damaged: restore it from another name server, or move it aside to start without its settings"
        )
    return data[8:]


class Mirror:
    """A checksummed snapshot file that is replaced atomically."""

    def __init__(self, files: Files, path: str) -> None:
        self._files = files
        self.path = path

    def load(self) -> bytes | None:
        """Return the last saved snapshot, or None if the file does not exist. Raises MirrorDamaged."""
        if not self._files.exists(self.path):
            return None
        return unpack(self._files.read_bytes(self.path), self.path)

    def save(self, snapshot: bytes) -> None:
        """Replace the snapshot durably. On OSError the file keeps its old content."""
        self._files.write_atomic(self.path, pack(snapshot))
