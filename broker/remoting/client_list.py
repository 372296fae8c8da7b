"""Handles LIST_CLIENTS, which returns one page of the producers and consumers that are registered with this node.

The request's header fields are `contains` (text to search for), `after` (the last client id of the previous page) and
`limit`. The response body is a `ClientList`.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nsmallest
from typing import TYPE_CHECKING, Final

from broker.remoting.incremental import LongResponses
from broker.remoting.responses import Client
from quorate.remoting.bodies import ClientList, ConnectedClient, encode_body
from quorate.remoting.codes import ResponseCode, version_name
from quorate.remoting.command import Command, encode_response
from quorate.remoting.connection import Connection
from quorate.remoting.headers import optional

if TYPE_CHECKING:
    from broker.consume.clients import ClientTable, Member
    from broker.context import BrokerContext

CLIENTS_MAX: Final = 500
GROUPS_NAMED: Final = 20
"""The maximum number of producer groups, and of consumer groups, that the response names for one client."""


def list_clients(broker: BrokerContext, long: LongResponses, request: Command, conn: Client) -> bytes | None:
    """Respond with the first matching clients in the order of their ids. Only an administrator sees their users."""
    contains = optional(request.ext, "contains", str, "").casefold()
    after = optional(request.ext, "after", str, "")
    limit = min(optional(request.ext, "limit", int, CLIENTS_MAX), CLIENTS_MAX)
    shows_users = conn.principal is not None and broker.access_control.is_super(conn.principal)
    body = ClientList()

    def steps() -> Iterator[None]:
        clients: dict[str, ConnectedClient] = {}
        matching: set[str] = set()
        for group, is_consumer, member in _memberships(broker.clients):
            if member.client_id > after:
                client = clients.get(member.client_id)
                if client is None:
                    client = clients[member.client_id] = _describe(member, shows_users, broker.env.clock.monotonic())
                _add_group(client, group, is_consumer)
                client.last_heartbeat_ms = max(client.last_heartbeat_ms, member.last_seen_ms)
                if any(contains in text.casefold() for text in (client.client_id, client.address, client.user, group)):
                    matching.add(member.client_id)
            yield
        body.clients = [clients[name] for name in nsmallest(limit, matching)]
        body.has_more = len(matching) > len(body.clients)

    def encode() -> bytes:
        return encode_response(request, ResponseCode.SUCCESS, body=encode_body(body))

    return long.respond(request, conn, steps(), encode)


def _memberships(table: ClientTable) -> Iterator[tuple[str, bool, Member]]:
    """Yield (group name, whether it is a consumer group, member). The table may change between two items."""
    for group in list(table.consumer_groups()):
        for member in list(group.members.values()):
            yield group.name, True, member
    for name in table.producer_group_names():
        for member in table.producers(name):
            yield name, False, member


def _describe(member: Member, shows_user: bool, now: float) -> ConnectedClient:
    has_tls = isinstance(member.conn, Connection) and member.conn.channel_binding
    return ConnectedClient(
        client_id=member.client_id,
        address=member.conn.peer_text,
        protocol="grpc" if member.is_grpc else "remoting",
        language=member.language,
        version="" if member.is_grpc else version_name(member.version),
        user=member.principal.user if shows_user and member.principal is not None else "",
        tls_connected_ms=round((now - member.joined) * 1000) if has_tls else 0,
    )


def _add_group(client: ConnectedClient, group: str, is_consumer: bool) -> None:
    named = client.consumer_groups if is_consumer else client.producer_groups
    if group in named:  # a client can be a member through several connections
        return
    if len(named) < GROUPS_NAMED:
        named.append(group)
    else:
        client.has_more_groups = True
