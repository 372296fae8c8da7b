"""Administration of Raft groups, using Quorate's own request codes."""

from __future__ import annotations

from typing import Any

import msgspec

from quorate._admin.requests import AdminRequests
from quorate.remoting.codes import RequestCode
from quorate.remoting.command import Command

CHANGE_WITHIN_S = 10.0
TRANSFER_WITHIN_S = 5.0


Caller = AdminRequests  # a released name


class RaftAdmin:
    """Manages the membership, leadership and backups of Raft groups. Get it from `Admin.raft`.

    `address` is the client address of any node in the group; changes are forwarded to the leader. Every method may
    raise Unavailable or RequestRefused, and is cancel-safe. A change of members or of the leader that has been made
    already succeeds, and changes nothing.
    """

    def __init__(self, admin: AdminRequests) -> None:
        self._admin = admin

    async def describe(self, address: str, *, timeout: float = 3.0, brief: bool = False) -> dict[str, Any]:
        """Return one node's view of its Raft group: role, term, members, log positions, peers, counters, latencies.

        With `brief`, the node may leave out `counters`, `histograms` and `settings`, which makes polling cheaper.
        """
        fields = {"brief": True} if brief else None
        return _json(await self._admin.call(address, RequestCode.RAFT_DESCRIBE, fields, timeout=timeout))

    async def transfer_leadership(self, address: str, target: str | None = None) -> str | None:
        """Transfer leadership to the node id `target`, or to the most up-to-date node. Returns the new leader's id."""
        response = await self._ask(address, RequestCode.RAFT_TRANSFER, {"target": target}, TRANSFER_WITHIN_S)
        leader = response["leader"]
        return None if leader is None else str(leader)

    async def add_learner(self, address: str, node: str, peer_address: str) -> dict[str, Any]:
        """Add a learner (a non-voting member), and return the group's voters and learners.

        `node` is the new member's id, and `peer_address` is the address at which the other members reach it.
        """
        return await self._change(address, "add_learner", node, peer_address)

    async def promote(self, address: str, node: str) -> dict[str, Any]:
        """Make the learner `node` a voter. It must have caught up with the leader. Returns the voters and learners."""
        return await self._change(address, "promote", node, "")

    async def remove(self, address: str, node: str) -> dict[str, Any]:
        """Remove a voter or learner from the group. Returns the remaining voters and learners.

        To remove the leader, use its own address. Another member may disconnect from it before the response arrives,
        and then reports "outcome unknown".
        """
        return await self._change(address, "remove", node, "")

    async def accept_loss(self, address: str) -> dict[str, Any]:
        """Tell a node to rejoin its Raft group although it may have lost data.

        If the node's log has damaged entries that no peer can supply, the log is truncated before the first of them.
        Entries that the node had acknowledged may be lost permanently.
        """
        return await self._ask(address, RequestCode.RAFT_ACCEPT_LOSS, {}, CHANGE_WITHIN_S)

    async def delete_expired(self, address: str, position: int | None = None) -> dict[str, Any]:
        """Delete expired log data now instead of at the scheduled time.

        If a log `position` is given, delete all data before that position.
        """
        return await self._ask(address, RequestCode.RAFT_DELETE_EXPIRED, {"position": position}, CHANGE_WITHIN_S)

    async def backup_manifest(self, address: str, *, with_retained: bool = False) -> dict[str, Any]:
        """Return a manifest that lists what a backup of this node's Raft group would contain now.

        Pass `with_retained` if you also copy the files under `retained`. Otherwise a node that has any refuses.
        """
        body = {"with_retained": with_retained}
        return await self._ask(address, RequestCode.RAFT_BACKUP_MANIFEST, body, CHANGE_WITHIN_S)

    async def backup_chunk(self, address: str, **where: int) -> tuple[bytes, int]:
        """Return one chunk of a backup, and its CRC-32 as reported by the node.

        To read from the log, pass `position` and `nbytes`. To read from the checkpoint (the snapshot of the broker's
        state), pass `checkpoint_index`, `offset` and `nbytes`. For a retained file, pass its `id` as `retained_id`
        instead of `checkpoint_index`.
        """
        body = msgspec.json.encode(where)
        response = await self._admin.call(address, RequestCode.RAFT_BACKUP_CHUNK, body=body, timeout=CHANGE_WITHIN_S)
        return bytes(response.body), int(response.ext["crc32"])

    async def _change(self, address: str, action: str, node: str, peer_address: str) -> dict[str, Any]:
        body = {"action": action, "node": node, "address": peer_address}
        return await self._ask(address, RequestCode.RAFT_CHANGE_MEMBERS, body, CHANGE_WITHIN_S)

    async def _ask(self, address: str, code: RequestCode, body: dict[str, Any], timeout: float) -> dict[str, Any]:
        return _json(await self._admin.call(address, code, body=msgspec.json.encode(body), timeout=timeout))


def _json(response: Command) -> dict[str, Any]:
    document = msgspec.json.decode(response.body)
    assert isinstance(document, dict)
    return document
