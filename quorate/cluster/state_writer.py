"""Writes the state files of `quorate up` (up.json and cluster.json), and retries while the disk is full.

Running nodes do not depend on these files.
"""

from __future__ import annotations

from collections.abc import Callable

from quorate.cluster.layout import ClusterIdentity, Layout, UpState, write_identity, write_up_state
from quorate.runtime.env import Env

TRY_AGAIN_S = 1.0


class StateWriter:
    """Writes each state file immediately, and retries in the background if the write fails.

    `notify` is called with a message when writes start to fail, and again when they recover.
    """

    def __init__(self, env: Env, layout: Layout, notify: Callable[[str], None]) -> None:
        self._env = env
        self._layout = layout
        self._notify = notify
        self._state: UpState | None = None
        self._identity: ClusterIdentity | None = None
        self._is_failing = False

    def put_state(self, state: UpState) -> None:
        """Write `state` to up.json in the cluster's data directory."""
        self._state = state
        self._write()

    def put_identity(self, identity: ClusterIdentity) -> None:
        """Write `identity` to cluster.json in the cluster's data directory."""
        self._identity = identity
        self._write()

    def remove_state(self) -> None:
        """Remove DATA/up.json at shutdown.

        Errors are ignored. A leftover file is harmless, because readers check whether the supervisor that it names is
        alive.
        """
        self._state = None
        try:
            if self._env.files.exists(self._layout.up_file):
                self._env.files.unlink(self._layout.up_file)
        except OSError as error:
            self._notify(f"cannot remove {self._layout.up_file} ({error.strerror})")

    async def run(self) -> None:
        """Periodically retry writing any state file whose last write failed. Runs until cancelled."""
        while True:
            await self._env.clock.sleep(TRY_AGAIN_S)
            self._write()

    def _write(self) -> None:
        reason = self._try_state() or self._try_identity()
        if reason is not None and not self._is_failing:
            self._notify(f"cannot write the state files in {self._layout.data} ({reason}); retrying")
        elif reason is None and self._is_failing:
            self._notify(f"the state files in {self._layout.data} are writable again")
        self._is_failing = reason is not None

    def _try_state(self) -> str | None:
        if self._state is not None:
            try:
                write_up_state(self._env.files, self._layout, self._state)
            except OSError as error:
                return error.strerror or str(error)
            self._state = None
        return None

    def _try_identity(self) -> str | None:
        if self._identity is not None:
            try:
                write_identity(self._env.files, self._layout, self._identity)
            except OSError as error:
                return error.strerror or str(error)
            self._identity = None
        return None
