"""The control plane's state machine, and its unreplicated implementation for a single name server.

The control plane stores the settings that name servers cannot relearn from brokers:

- Key-value configuration, including that of ordered topics.
- The names of brokers whose write permission is revoked ("wiped").
- The access table, which holds the users and their access rules.

Expect tens of writes per hour and a few kilobytes in total. The state machine is deterministic, so PySyncObj can
replicate it (`registry_pysyncobj`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, Protocol

import cbor2
import trio
from attrs import field, frozen

from namesrv.mirror import Mirror
from quorate._limits import CONTROL_COMMAND_BYTES, CONTROL_STATE_BYTES
from quorate.access.changes import CHANGE_BYTES_MAX, Proposal
from quorate.access.table import TABLE_BYTES_MAX, AccessTable
from quorate.remoting.codes import ResponseCode
from quorate.runtime.env import Env

Command = tuple[str, ...]
"""A control-plane command: ("kv_put", namespace, key, value), ("kv_delete", namespace, key), ("wipe", broker),
("unwipe", broker) or ("access", encoded `Proposal`, id for a new table)."""

ACCESS_COMMAND = "access"
ACCESS_COMMAND_LIMIT_BYTES = CHANGE_BYTES_MAX + 4096
_REQUESTS_REMEMBERED = 1_000
_ARITY = {"kv_put": 4, "kv_delete": 3, "wipe": 2, "unwipe": 2, ACCESS_COMMAND: 3}


class RegistryUnavailable(Exception):
    """The command failed because there is no quorum or the disk is full, and will never take effect."""


class OutcomeUnknown(RegistryUnavailable):
    """The command may or may not take effect, because the quorum was lost while the command was being replicated."""


class CommandRejected(Exception):
    """The command is unknown, invalid, too large, or would make the state too large. Nothing was changed."""


@frozen
class Outcome:
    """The result of applying a command to the `ControlState`."""

    version: int
    """The version of the state after the command."""
    changed: bool


@frozen
class Change:
    """A client's request to change the `ControlState`. The client gets a response once the change is replicated.

    `respond` builds that response after `command` has been applied.
    """

    command: Command = field(repr=False)
    respond: Callable[[], bytes]
    rejection_code: ResponseCode = ResponseCode.SYSTEM_ERROR
    """The response code if the state machine rejects the command."""


@lru_cache(maxsize=1)
def _decoded_table(encoded: bytes) -> AccessTable:
    """Decode the table of users and access rules. Cached, because slow decoding would delay Raft heartbeats."""
    return AccessTable.decode(encoded)


class ControlState:
    """The deterministic state machine that name servers replicate.

    It holds the key-value configuration, the brokers whose write permission is revoked, and the users with their access
    rules.
    """

    def __init__(self) -> None:
        self.version = 0
        self.kv: dict[str, dict[str, str]] = {}
        self.wiped: dict[str, bool] = {}
        self.access = b""
        """The encoded access table, or b"" if there has never been a user. Encoded, so that snapshots stay cheap."""
        self._requests: dict[bytes, tuple[int, bool]] = {}

    def access_table(self) -> AccessTable:
        return _decoded_table(self.access) if self.access else AccessTable()

    def apply(self, request_id: bytes, command: Command) -> Outcome:
        """Apply a command idempotently: a repeated request id changes nothing and returns the first outcome.

        Raises CommandRejected, in which case nothing has changed.
        """
        known = self._requests.get(request_id)
        if known is not None:
            return Outcome(*known)
        changed = self._change(command)
        if changed:
            self.version += 1
        self._requests[request_id] = (self.version, changed)
        if len(self._requests) > _REQUESTS_REMEMBERED:
            del self._requests[next(iter(self._requests))]
        return Outcome(self.version, changed)

    def _change(self, command: Command) -> bool:
        match command:
            case ("kv_put", namespace, key, value):
                table = self.kv.setdefault(namespace, {})
                changed = table.get(key) != value
                table[key] = value
                return changed
            case ("kv_delete", namespace, key):
                table = self.kv.get(namespace, {})
                if table.pop(key, None) is None:
                    return False
                if not table:
                    del self.kv[namespace]
                return True
            case ("wipe", broker):
                changed = broker not in self.wiped
                self.wiped[broker] = True
                return changed
            case ("unwipe", broker):
                return self.wiped.pop(broker, None) is not None
            case ("access", proposal, new_id):
                return self._change_access(proposal, new_id)
            case _:
                return False  # a command from a newer release, which all name servers of this release skip

    def _change_access(self, proposal: str, new_id: str) -> bool:
        before = self.access_table()
        try:
            after = Proposal.decode(proposal).applied_to(before, new_id)
        except ValueError as error:
            raise CommandRejected(str(error)) from None
        if after is before:
            return False
        encoded = after.encode()
        if len(encoded) > TABLE_BYTES_MAX:
            raise CommandRejected(f"the users and rules would take more than {TABLE_BYTES_MAX} bytes; use prefixes")
        self.access = encoded
        return True

    def snapshot(self) -> bytes:
        return cbor2.dumps(
            {
                "version": self.version,
                "kv": self.kv,
                "wiped": sorted(self.wiped),
                "requests": [[request, *outcome] for request, outcome in self._requests.items()],
                **({"access": self.access} if self.access else {}),
            },
            canonical=True,
        )

    @classmethod
    def restore(cls, snapshot: bytes) -> ControlState:
        """Deserialize a state from `snapshot`. Raises ValueError if the bytes are not a valid snapshot."""
        state = cls()
        try:
            document: dict[str, Any] = cbor2.loads(snapshot)
            state.version = int(document["version"])
            state.kv = {
                str(namespace): {str(key): str(value) for key, value in table.items()}
                for namespace, table in document["kv"].items()
            }
            state.wiped = {str(name): True for name in document["wiped"]}
            state.access = bytes(memoryview(document.get("access", b"")))
            state._requests = {
                bytes(request): (int(version), bool(changed)) for request, version, changed in document["requests"]
            }
        except (cbor2.CBORDecodeError, KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"not a control-plane snapshot: {error}") from error
        return state


async def decode_in_thread(env: Env, state: ControlState) -> None:
    """Fill the cache of `state.access_table()` in a thread, so that later calls do not block the event loop."""
    if state.access:
        await env.run_in_thread(state.access_table)


def check(command: Command) -> None:
    """Check a command's name, argument count and size before it is appended to the Raft log. Raises CommandRejected."""
    if len(command) != _ARITY.get(command[0]):
        raise CommandRejected(f"unknown control-plane command {command[0]}")
    size = sum(len(part.encode()) for part in command)
    limit = ACCESS_COMMAND_LIMIT_BYTES if command[0] == ACCESS_COMMAND else CONTROL_COMMAND_BYTES
    if size > limit:
        raise CommandRejected(f"{size} bytes are over the control plane's limit of {limit}")


Listener = Callable[[ControlState], None]


class Registry(Protocol):
    """Interface for storing a name server's `ControlState`, either locally or with replication."""

    @property
    def state(self) -> ControlState:
        """The latest state known to this name server. Callers must not modify it."""

    @property
    def stale(self) -> bool:
        """Whether `state` may be out of date because this name server cannot reach a quorum."""

    @property
    def is_leader(self) -> bool:
        """Whether this name server orders the changes of the `ControlState`."""

    def connected_peers(self) -> dict[str, bool]:
        """Return whether each connected name server is stopping, by name."""

    def announce_stop(self) -> None:
        """Tell the other name servers that this one is stopping."""

    def older_peers(self) -> list[str]:
        """Return the names of the other name servers that may run a release too old to store users."""

    def listen(self, listener: Listener) -> None:
        """Call `listener` with the `ControlState` immediately, and again from the event loop after each change."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load the `ControlState` from disk, call `task_status.started`, and run until cancelled."""

    async def propose(self, command: Command) -> Outcome:
        """Replicate and apply one command. Raises RegistryUnavailable or CommandRejected."""


class LocalRegistry:
    """Stores the `ControlState` in a file, without replication. Used by a single name server and in simulations."""

    def __init__(self, env: Env, mirror: Mirror) -> None:
        self._env = env
        self._mirror = mirror
        self._lock = trio.Lock()
        self._listeners: list[Listener] = []
        self._state = ControlState()

    @property
    def state(self) -> ControlState:
        return self._state

    @property
    def stale(self) -> bool:
        return False

    @property
    def is_leader(self) -> bool:
        return True

    def connected_peers(self) -> dict[str, bool]:
        return {}

    def announce_stop(self) -> None:
        """Do nothing, because there are no other name servers."""

    def older_peers(self) -> list[str]:
        return []

    def listen(self, listener: Listener) -> None:
        """Call `listener` with the `ControlState` immediately, and again after each change."""
        self._listeners.append(listener)
        listener(self._state)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load the `ControlState` from its file, then wait until cancelled.

        Raises MirrorDamaged or ValueError if the file is corrupt.
        """
        snapshot = self._mirror.load()
        if snapshot is not None:
            self._adopt(ControlState.restore(snapshot))
        task_status.started()
        await trio.sleep_forever()

    async def propose(self, command: Command) -> Outcome:
        """Apply a command to the `ControlState` and save the result. Cancellation does not interrupt the disk write."""
        check(command)
        async with self._lock:
            state = ControlState.restore(self._state.snapshot())
            apply = partial(state.apply, self._env.ids.salt(16), command)
            outcome = await self._env.run_in_thread(apply) if command[0] == ACCESS_COMMAND else apply()
            await decode_in_thread(self._env, state)
            snapshot = state.snapshot()
            if len(snapshot) > CONTROL_STATE_BYTES:
                raise CommandRejected(f"the control plane would hold more than {CONTROL_STATE_BYTES} bytes")
            try:
                await self._env.run_in_thread(self._mirror.save, snapshot)
            except OSError as error:
                raise RegistryUnavailable(f"cannot write {self._mirror.path}: {error.strerror}") from error
            self._adopt(state)
            return outcome

    def _adopt(self, state: ControlState) -> None:
        self._state = state
        for listener in self._listeners:
            listener(state)
