"""Gives stopped name servers a control-plane state to start from: one from a backup, or that of their predecessors."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

import cbor2

from namesrv.empty_start import MARK_FILE
from namesrv.mirror import Mirror
from namesrv.registry import ControlState
from quorate.runtime.env import Files

_MIRROR_FILE: Final = "control.cbor"
_DUMP_FILE: Final = "control.dump"
_RAFT_FILES: Final = ("control.log", "control.journal", _DUMP_FILE, MARK_FILE)
_NO_OP: Final = b"\x01"
"""PySyncObj's empty log entry."""
_DUMPED_ENTRIES: Final = ([_NO_OP, 3, 0], [_NO_OP, 2, 0])
"""The last two entries that a seeded dump covers, as [command, index, term].

An empty name server has entry 1. A log that begins after it makes the leader send that name server the whole dump.
"""


def has_state(files: Files, folder: str) -> bool:
    """Return whether the name server with this data directory has stored settings or taken part in replication."""
    return any(files.exists(f"{folder}/{name}") for name in (_MIRROR_FILE, *_RAFT_FILES))


def newest_state(files: Files, folders: Iterable[str]) -> ControlState:
    """Return the most recent state in the data directories of stopped name servers. Raises MirrorDamaged."""
    snapshots = (Mirror(files, f"{folder}/{_MIRROR_FILE}").load() for folder in folders)
    states = [ControlState.restore(snapshot) for snapshot in snapshots if snapshot is not None]
    return max(states, key=lambda state: state.version, default=ControlState())


def seed(
    files: Files, folders: Sequence[str], state: ControlState, *, is_replicated: bool, is_recovering: bool = False
) -> None:
    """Replace the state and the Raft log in the data directories of stopped name servers. Raises OSError.

    All name servers of a cluster must get the same state before any of them starts, unless they are `is_recovering`
    (see `namesrv.empty_start`).
    """
    snapshot = state.snapshot()
    for folder in folders:
        files.make_dirs(folder)
        Mirror(files, f"{folder}/{_MIRROR_FILE}").save(snapshot)
        for path in filter(files.exists, (f"{folder}/{name}" for name in _RAFT_FILES)):
            files.unlink(path)
        if is_replicated and is_recovering:
            files.write_atomic(f"{folder}/{MARK_FILE}", b"")
        if is_replicated:
            Mirror(files, f"{folder}/{_DUMP_FILE}").save(cbor2.dumps([snapshot, *_DUMPED_ENTRIES]))
        files.sync_dir(folder)
