"""The admin API: topics, consumer groups, dead letters, message lookups and node status.

`Admin` combines four independent parts, which are in `quorate._admin`.
"""

from __future__ import annotations

from quorate._admin.access import AccessAdmin
from quorate._admin.dead_letters import DeadLetterAdmin
from quorate._admin.groups import GroupAdmin
from quorate._admin.lookup import MessageLookup
from quorate._admin.raft import RaftAdmin
from quorate._admin.topics import TopicAdmin
from quorate.remoting.bodies import ClientList, SubscriptionGroupConfig, decode_body
from quorate.remoting.codes import RequestCode, ResponseCode


class Admin(TopicAdmin, GroupAdmin, MessageLookup, DeadLetterAdmin):
    """Manages topics and consumer groups, and inspects messages and nodes. Get it from `Client.admin`.

    Every method may raise NoRoute, Unavailable or RequestRefused, and is cancel-safe. A cancelled or failed change may
    have been applied on some brokers only. All changes are idempotent, so you can repeat the call. A second
    `purge_topic`, or `reset_offsets` to the end, also covers the messages that have arrived since the first.
    """

    @property
    def raft(self) -> RaftAdmin:
        """The admin API for Raft groups: membership, leadership and backups."""
        return RaftAdmin(self)

    @property
    def access(self) -> AccessAdmin:
        """The admin API for users and their permissions."""
        return AccessAdmin(self, self._client)

    async def broker_config(self, address: str) -> bytes:
        """Return the settings of the broker at `address`, in Java properties format."""
        return bytes((await self.call(address, RequestCode.GET_BROKER_CONFIG)).body)

    async def clients(self, address: str, *, contains: str = "", after: str = "", limit: int = 50) -> ClientList | None:
        """Return one page of the producers and consumers of the broker at `address`, sorted by client id.

        `contains` selects clients by a part of their id, address, user or a group's name. For the next page, pass the
        last client id as `after`. A page has at most 500 clients. Returns None if the broker is older than 0.3.0.
        """
        accepted = (ResponseCode.SUCCESS, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
        fields = {"contains": contains, "after": after, "limit": limit}
        response = await self.call(address, RequestCode.LIST_CLIENTS, fields, accept=accepted)
        return decode_body(response.body, ClientList) if response.code == ResponseCode.SUCCESS else None


__all__ = ["Admin", "SubscriptionGroupConfig"]
