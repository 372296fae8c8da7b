"""Decides whether a node that runs with `quorate serve --auto` may help to begin its Raft group's log.

Such a node always formats an empty directory as *recovering*, so a leader needs the votes of all members, and any
surviving log wins. One case remains: if every member's directory is empty, the members cannot tell a first start from
the loss of all their volumes. The name servers settle this:

1. Each Raft directory gets a random id.
2. A node stores that id on the name servers, unless they already have one for the node.
3. A node votes for an empty log only if the stored id is that of its present directory.

The id is stored before the node's first vote, so every later directory of that node finds a different one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from broker.state.machine import BrokerState
from quorate.remoting.codes import VOLUMES_NAMESPACE, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import RemotingError, ResponseError

VOLUME_FILE: Final = "volume"
REQUEST_S: Final = 6.0
"""Longer than a name server waits for its quorum, so that its reason for a failure arrives."""
POLL_S: Final = 1.0
REPEAT_S: Final = 60.0
"""The interval at which a waiting node repeats its reason, and at which a node with a log checks its stored id."""
_ID_BYTES: Final = 16


class FirstStart:
    """Keeps the id of this node's first directory on the name servers, and permits or forbids a new log accordingly."""

    def __init__(self, state: BrokerState, invoke: Callable[[str, Command, float], Awaitable[Command]]) -> None:
        """`invoke` sends a request to an address with a timeout, and returns the response."""
        self._state = state
        self._invoke = invoke
        config = state.config
        self._node = f"{config.broker_name}/{config.node_id}"
        self._key = {"namespace": VOLUMES_NAMESPACE, "key": f"{config.cluster}/{self._node}"}

    async def run(self) -> None:
        """Run until cancelled. Start this after the Raft directory has been formatted."""
        state, clock = self._state, self._state.env.clock
        logged, logged_at = "", 0.0
        while True:
            may_begin, reason = await self._decide()
            state.raft.set_new_log_rule(may_begin=may_begin, waits_for=reason)
            if not state.raft.waits_for_log:
                # The check is repeated, because the name servers may lose their data too.
                await clock.sleep(REPEAT_S)
                continue
            if reason != logged or clock.monotonic() - logged_at >= REPEAT_S:
                logged, logged_at = reason, clock.monotonic()
                state.log.warning("this node has no log yet", waits_for=reason)
            await clock.sleep(POLL_S)

    async def _decide(self) -> tuple[bool, str]:
        """Return whether this node may vote for an empty log, and what it waits for while it has no log."""
        try:
            own = await self._state.env.run_in_thread(self._volume_id)
        except OSError as error:
            return False, f"a writable disk, because it cannot use {self._path}: {error.strerror}"
        try:
            is_first = await self._is_first_volume(own)
        except RemotingError as error:
            return False, (
                "a leader that has the log, or for all name servers to confirm that this is the node's first "
                f"start ({error})"
            )
        if is_first:
            return True, "a leader; a new log begins once all members of the Raft group are up for the first time"
        return False, (
            f"a leader that has the log, because {self._node} has run on another volume before; start the other "
            "members and check that their volumes are mounted. If all copies are lost, restore a backup, or begin an "
            "empty log by running `quorate raft recover NODE --accept-loss` for a majority of the nodes; then restart "
            "the name servers"
        )

    @property
    def _path(self) -> str:
        return f"{self._state.config.group.data_dir}/{VOLUME_FILE}"

    def _volume_id(self) -> str:
        """Return the id of the Raft directory, and create it if there is none. Blocks. Raises OSError."""
        env = self._state.env
        if not env.files.exists(self._path):
            env.files.write_atomic(self._path, env.ids.salt(_ID_BYTES).hex().encode())
        return env.files.read_bytes(self._path).decode(errors="replace")

    async def _is_first_volume(self, own: str) -> bool:
        """Return whether the name servers store `own` as this node's first id, and store it if they have none.

        Raises RemotingError if that cannot be known. All name servers must deny having an id, because any one of them
        may be behind, or on an empty volume itself.
        """
        lacking = []
        for address in self._state.config.namesrv:
            response = await self._ask(address, RequestCode.GET_KV_CONFIG, self._key)
            if response.code == ResponseCode.QUERY_NOT_FOUND:
                lacking.append(address)
            elif response.ext.get("value") != own:
                return False
        for address in lacking:  # Apache's name servers do not replicate
            await self._ask(address, RequestCode.PUT_KV_CONFIG, {**self._key, "value": own})
        return True

    async def _ask(self, address: str, code: int, fields: dict[str, str]) -> Command:
        response = await self._invoke(address, Command(code=code, opaque=0, ext=dict(fields)), REQUEST_S)
        if response.code not in (ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND):
            raise ResponseError(response.code, response.remark, address)
        return response
