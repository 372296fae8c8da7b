"""The broker's copy of the access table (users and their rules), saved in a file and updated from the name servers.

The broker checks requests against its copy, however old, so checks continue while the name servers are down. Only a
later version of the table can replace the copy (`AccessTable.includes`). A name server that is behind or has lost its
data can therefore neither restore a deleted user nor remove an existing one.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Final

import cbor2
import trio

from broker.service import ErrorCode, Failure
from quorate.access.changes import Change, Proposal, lost_table_message
from quorate.access.control import AccessControl, Principal
from quorate.access.nodes import NodeProofs, session_of
from quorate.access.table import COPY_FILE, FETCH_HOLD_S, AccessTable, read_copy, write_copy
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.errors import BodyError, RemotingError, RequestTimeout, ResponseError
from quorate.remoting.pool import Client

if TYPE_CHECKING:
    from broker.config import BrokerConfig
    from quorate.remoting.connection import Connection
    from quorate.runtime.env import Env
    from quorate.runtime.logs import Logger

FETCH_TIMEOUT_S: Final = FETCH_HOLD_S + 2.0
CHANGE_TIMEOUT_S: Final = 7.0
"""Longer than a name server waits for a quorum, so that the administrator learns why a change failed."""
RETRY_S: Final = 0.5
NO_CONTROL_PLANE: Final = "it cannot store users; upgrade it, or with Apache name servers list them in the admin file"


class _Unsupported(RemotingError):
    """The name server is Apache's, or from a release without access control."""


class AccessMirror:
    """Keeps a broker's access table up to date, and forwards requests to change the table to the name servers."""

    def __init__(self, env: Env, config: BrokerConfig, access: AccessControl, proofs: NodeProofs, log: Logger) -> None:
        self._env = env
        self._access = access
        self._proofs = proofs
        self._log = log
        self._addresses = tuple(config.namesrv)
        self._path = f"{config.data_dir}/{COPY_FILE}"
        # A stalled fetch closes its connection, which must not be the one that keeps this broker registered.
        self._client = Client(env, log=log, on_connect=self._prove, backoff_max_s=RETRY_S)
        self._lock = trio.Lock()
        self._unsaved: AccessTable | None = None
        self._seen: dict[str, AccessTable] = {}
        """The id and version of each reachable name server's table, without the users."""
        self._unsupported: set[str] = set()
        self._failures: dict[str, str] = {}
        """The last logged failure of each name server, and of the file."""

    def load(self) -> None:
        """Load the access table from this broker's disk. A missing or damaged table is fetched later, by `run`."""
        import_module("cryptography.hazmat.primitives.ciphers.aead")  # later, the import would delay Raft's heartbeats
        if self._env.files.exists(self._path):
            try:
                self._access.set_table(read_copy(self._env.files, self._path))
            except ValueError as error:
                self._log.error("the users must be fetched from the name servers again", reason=str(error))
        self._use_admin_file_if_alone()

    def _use_admin_file_if_alone(self) -> None:
        """Use an empty access table if none has been loaded and no name server supports access control.

        The only users are then those in the admin file, a local file of user credentials.
        """
        if self._access.table is None and self._unsupported.issuperset(self._addresses):
            self._log.warning("no name server stores users, so only those in the admin file exist")
            self._access.set_table(AccessTable())

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Long-poll every name server for updates to the access table, until cancelled."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._client.run)
            for address in self._addresses:
                nursery.start_soon(self._follow, address)
            task_status.started()

    async def _prove(self, address: str, connection: Connection) -> None:
        if await self._proofs.prove(connection, "namesrv"):
            self._unsupported.discard(address)
        else:
            self._unsupported.add(address)
            self._use_admin_file_if_alone()

    async def _call(self, address: str, code: int, body: bytes, timeout: float) -> bytes:
        """Send an encrypted request to a name server, and return the body of the response. Raises RemotingError."""
        connection = await self._client.connect(address)
        session = session_of(connection)
        if session is None:
            raise _Unsupported(f"{address}: {NO_CONTROL_PLANE}")
        try:
            return await session.call(connection, code, body, timeout)
        except (RequestTimeout, BodyError) as error:
            connection.close(str(error))
            raise

    async def _follow(self, address: str) -> None:
        while True:
            seen = self._seen.get(address)
            request = b"" if seen is None else cbor2.dumps([seen.id, seen.version])
            try:
                body = await self._call(address, RequestCode.ACCESS_FETCH_TABLE, request, FETCH_TIMEOUT_S)
                await self._take(address, body)
                self._failures.pop(address, None)
            except RemotingError as error:
                self._seen.pop(address, None)
                self._warn_once(address, "cannot fetch the users from a name server", str(error))
                await self._env.clock.sleep(RETRY_S)
            self._update_problem()

    def _warn_once(self, subject: str, event: str, reason: str) -> None:
        if self._failures.get(subject) != reason:
            self._failures[subject] = reason
            self._log.warning(event, source=subject, reason=reason)

    async def _take(self, address: str, body: bytes) -> None:
        """Adopt the access table in a name server's response, if it is a later version of this broker's table.

        An empty `body` means that the name server's table has not changed.
        """
        async with self._lock:
            if body:
                try:
                    table_id, version, encoded = cbor2.loads(body)
                    own = self._access.table
                    if own is None or not own.includes(table_id, version):
                        self._adopt(await self._env.run_in_thread(AccessTable.decode, encoded))
                except (cbor2.CBORDecodeError, TypeError, ValueError) as error:
                    raise BodyError(f"the name server sent an invalid table: {error}") from None
                self._seen[address] = AccessTable(table_id, version)
            if self._unsaved is not None:
                await self._save(self._unsaved)

    def _adopt(self, table: AccessTable) -> None:
        own = self._access.table
        if own is None or table.includes(own.id, own.version):
            # The table is in force before it is saved, so that a full disk cannot delay a revocation.
            self._access.set_table(table)
            self._unsaved = table
            self._log.info("users updated", table=table.id, version=table.version, users=len(table.users))

    async def _save(self, table: AccessTable) -> None:
        try:
            await self._env.run_in_thread(write_copy, self._env.files, self._path, table)
        except OSError as error:
            self._warn_once(self._path, "cannot save the users; retrying", str(error.strerror))
        else:
            self._unsaved = None
            self._failures.pop(self._path, None)

    def _update_problem(self) -> None:
        """Log an error if the name servers seem to have lost this broker's access table.

        That is the case if one of them has a table with a different history, or if all reachable ones have older
        versions.
        """
        own, problem = self._access.table, None
        if own is not None:
            others = [table for table in self._seen.values() if (table.id, table.version) != (own.id, own.version)]
            if len(others) < len(self._seen):
                others = [table for table in others if not own.includes(table.id, table.version)]
            if others:
                problem = lost_table_message(others[0], own.id, own.version)
        if problem is not None and problem != self._access.table_problem:
            self._log.error("keeping this broker's copy of the users", reason=problem)
        self._access.table_problem = problem

    async def change(self, change: Change, by: Principal) -> Failure | None:
        """Ask a name server to apply `change` to the access table, on behalf of the user `by`.

        Returns None once this broker has the updated table, or a Failure if no name server confirms the change.
        """
        own = self._access.table or AccessTable()
        body = Proposal(change, by.user, by.host, own.id, own.version).encode()
        reasons = []
        # Changes are idempotent, so the next name server can be tried after any failure.
        for address in sorted(self._addresses, key=lambda address: address not in self._seen):
            try:
                await self._take(
                    address, await self._call(address, RequestCode.ACCESS_CHANGE_TABLE, body, CHANGE_TIMEOUT_S)
                )
            except ResponseError as error:
                if error.code == ResponseCode.NO_PERMISSION:
                    return Failure(ErrorCode.FORBIDDEN, error.remark)
                reasons.append(f"{address}: {error.remark}")
            except RemotingError as error:
                reasons.append(str(error))
            else:
                self._update_problem()
                self._access.audit.record("changed", by.user, by.host, change.describe())
                return None
        why = "; ".join(reasons) or "no name server is configured"
        return Failure(ErrorCode.FAILED, f"no name server confirmed the change, which is safe to repeat: {why}")
