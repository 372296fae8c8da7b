"""Reads the name servers' replicated state for a backup."""

from __future__ import annotations

from typing import Final

from attrs import frozen

from quorate._admin.requests import AdminRequests, ClusterReader, map_concurrently
from quorate.access.audit import AuditLog
from quorate.access.nodes import NodeProofs, session_of
from quorate.errors import AccessDenied, RequestRefused, Unavailable
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import RemotingError
from quorate.runtime.cluster_secrets import ClusterSecrets
from quorate.runtime.env import Env

TIMEOUT_S: Final = 5.0


@frozen
class ControlCopy:
    """The result of reading the control plane."""

    snapshot: bytes | None
    """The encoded state, or None if no name server supplied it."""
    warnings: tuple[str, ...]
    """Describes what the snapshot lacks, if anything."""


class ControlPlaneReader(ClusterReader):
    """Fetches the most recent control-plane state that any name server has."""

    def __init__(self, admin: AdminRequests, env: Env) -> None:
        super().__init__(admin, None)
        self._env = env

    async def read(self, secrets: ClusterSecrets | str) -> ControlCopy:
        """Return the state. Raises AccessDenied unless the caller is an administrator.

        Name servers release users only to a caller that proves the cluster secret, and encrypt them. `secrets` is that
        secret, or the reason why it is not available.
        """
        addresses = self._client.routes.name_servers
        results = await map_concurrently(self._ask, addresses)
        responses = {
            address: each for address, each in zip(addresses, results, strict=True) if not isinstance(each, str)
        }
        if not responses:
            reasons = "; ".join(each for each in results if isinstance(each, str))
            return ControlCopy(None, (f"the backup has no users, rules or name server settings: {reasons}",))
        address = max(responses, key=lambda each: int(responses[each].ext["version"]))
        snapshot, warnings = bytes(responses[address].body), []
        if all(each.ext["isStale"] == "true" for each in responses.values()):
            warnings.append("the name servers had no quorum, so the backup may lack their latest changes")
        if responses[address].ext["hasUsers"] == "true":
            complete = secrets if isinstance(secrets, str) else await self._ask_as_node(address, secrets)
            if isinstance(complete, str):
                warnings.append(f"the backup has no users or rules, because they need the cluster secret: {complete}")
            else:
                snapshot = complete
        return ControlCopy(snapshot, tuple(warnings))

    async def _ask(self, address: str) -> Command | str:
        """Return one name server's state without its users, or the reason why it gave none."""
        try:
            return await self.call(address, RequestCode.CONTROL_BACKUP, timeout=TIMEOUT_S)
        except AccessDenied:
            raise
        except (Unavailable, RequestRefused) as error:
            if isinstance(error, RequestRefused) and error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                return f"the name server at {address} is not Quorate 0.3.0 or newer"
            return str(error)

    async def _ask_as_node(self, address: str, secrets: ClusterSecrets) -> bytes | str:
        """Return one name server's state with its users, or the reason why it gave none."""
        proofs = NodeProofs(self._env, "broker", secrets, None, AuditLog(self._env.clock, self._client.log))
        try:
            connection = await self._client.remoting.connect(address, timeout=TIMEOUT_S)
            await proofs.prove(connection, "namesrv")
            session = session_of(connection)
            if session is None:
                return f"the name server at {address} does not check it"
            return await session.call(connection, RequestCode.CONTROL_BACKUP, b"", TIMEOUT_S)
        except RemotingError as error:
            return str(error)
