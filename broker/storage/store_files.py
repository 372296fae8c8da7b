"""Detects an unclean shutdown with the `abort` marker file in the data directory."""

from __future__ import annotations

from broker.errors import DISK_FULL
from quorate.runtime.env import Env


class StoreFiles:
    """Maintains the `abort` file, which exists while the broker runs. Finding it on startup means the last exit was
    abnormal."""

    def __init__(self, env: Env, data_dir: str) -> None:
        self._files = env.files
        self._pid = env.ids.pid
        self._data_dir = data_dir
        self._path = f"{data_dir}/abort"
        self.abnormal_exit = False
        self._open = False

    def opened(self) -> None:
        """Create the `abort` file, and set `abnormal_exit` if the last run left one behind.

        Idempotent. Raises OSError.
        """
        if self._open:
            return
        self._open = True
        self._files.make_dirs(self._data_dir)
        self.abnormal_exit = self._files.exists(self._path)
        try:
            self._files.write_atomic(self._path, f"{self._pid}".encode())
        except OSError as error:
            if error.errno not in DISK_FULL:  # a node starts even on a full disk, because only then can it free space
                raise

    def closed(self) -> None:
        """Remove the `abort` file, to record a clean shutdown. Raises OSError."""
        self._open = False
        if self._files.exists(self._path):
            self._files.unlink(self._path)
