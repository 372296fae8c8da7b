"""Every request code of a name server, from every kind of sender: the response, and the effect."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from attrs import evolve

from namesrv.processors import Processors
from namesrv.server import NameServer
from quorate.access.bodies import Export, UserInfo, encode_export
from quorate.access.changes import Import, Proposal, PutUser
from quorate.access.config import AccessMode
from quorate.access.nodes import session_of
from quorate.remoting.bodies import DataVersion, encode_body
from quorate.remoting.codes import RequestCode as Code
from quorate.remoting.codes import ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.connection import Connection
from quorate.remoting.errors import ResponseError
from quorate.remoting.signature import sign
from tests.support.control_plane import Plane, access_command, control_plane, rule
from tests.support.namesrv import Peer
from tests.support.security import secret_of
from tests.support.trees import ROOT

USERS = {
    "producer": [rule("Topic:T", "Pub")],
    "consumer": [rule("Topic:T", "Sub"), rule("Group:G", "Sub")],
    "other": [rule("Topic:U", "All"), rule("Cluster:Another", "All")],
    "viewer": [rule("Cluster:DefaultCluster", "Get")],
    "operator": [rule("Cluster:DefaultCluster", "Update")],
    "owner": [rule("Topic:T", "Delete")],
}
VALID = {*USERS, "node", "admin"}
EVERYONE = {*VALID, "wrong key", "unknown user", "no key"}
VIEWERS, OPERATORS, NODES = {"viewer", "admin"}, {"operator", "admin"}, {"node", "admin"}
BROKER = {"clusterName": "DefaultCluster", "brokerName": "broker-a", "brokerAddr": "127.0.0.1:39911", "brokerId": 0}
KEY = {"namespace": "n", "key": "k"}

REQUESTS: dict[Code, tuple[set[str], bool, dict[str, object], bytes]] = {
    # code: who may send it, whether it changes something, header fields, body
    Code.PUT_KV_CONFIG: (OPERATORS, True, {**KEY, "value": "new"}, b""),
    Code.DELETE_KV_CONFIG: (OPERATORS, True, KEY, b""),
    Code.WIPE_WRITE_PERM_OF_BROKER: (OPERATORS, True, BROKER, b""),
    Code.ADD_WRITE_PERM_OF_BROKER: (OPERATORS, True, {"brokerName": "wiped"}, b""),
    Code.UPDATE_NAMESRV_CONFIG: (OPERATORS, True, {}, b"orderMessageEnable=true"),
    Code.DELETE_TOPIC_IN_NAMESRV: ({"owner", "admin"}, True, {"topic": "T"}, b""),
    Code.REGISTER_BROKER: (NODES, True, {**BROKER, "brokerName": "b", "brokerAddr": "127.0.0.1:1"}, b""),
    Code.UNREGISTER_BROKER: (NODES, True, BROKER, b""),
    Code.QUERY_DATA_VERSION: (NODES, False, BROKER, encode_body(DataVersion())),
    Code.BROKER_HEARTBEAT: (NODES, False, BROKER, b""),
    Code.GET_ROUTEINFO_BY_TOPIC: (EVERYONE, False, {"topic": "T"}, b""),
    Code.GET_BROKER_CLUSTER_INFO: (EVERYONE, False, {}, b""),
    Code.GET_KV_CONFIG: (VIEWERS, False, KEY, b""),
    Code.GET_KVLIST_BY_NAMESPACE: (VIEWERS, False, KEY, b""),
    Code.GET_BROKER_MEMBER_GROUP: (VIEWERS, False, BROKER, b""),
    Code.GET_ALL_TOPIC_LIST_FROM_NAMESERVER: (VIEWERS, False, {}, b""),
    Code.GET_TOPICS_BY_CLUSTER: (VIEWERS, False, {"cluster": "DefaultCluster"}, b""),
    Code.GET_SYSTEM_TOPIC_LIST_FROM_NS: (VIEWERS, False, {}, b""),
    Code.GET_UNIT_TOPIC_LIST: (VIEWERS, False, {}, b""),
    Code.GET_HAS_UNIT_SUB_TOPIC_LIST: (VIEWERS, False, {}, b""),
    Code.GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST: (VIEWERS, False, {}, b""),
    Code.GET_NAMESRV_CONFIG: (VIEWERS, False, {}, b""),
    Code.NODE_HEALTH: (VIEWERS, False, {}, b""),
    Code.NODE_CHALLENGE: (EVERYONE, False, {}, bytes(32)),
    Code.NODE_PROOF: (set(), False, {}, bytes(32)),
    Code.ACCESS_FETCH_TABLE: ({"node"}, False, {}, b""),
    Code.ACCESS_CHANGE_TABLE: (
        {"node"},
        True,
        {},
        Proposal(PutUser("new", True, secret_of("new"), True, None), "admin", "", "", 0).encode(),
    ),
    Code.CONTROL_BACKUP: (NODES, False, {}, b""),
    Code.ACCESS_DESCRIBE: ({"admin"}, False, {}, b""),
}
SEALED = (Code.ACCESS_FETCH_TABLE, Code.ACCESS_CHANGE_TABLE)


async def populated(plane: Plane, name: str = "ns0", *, open_routes: bool = True) -> NameServer:
    server = await plane.name_server(name, access=evolve(plane.access, open_routes=open_routes))
    users = tuple(UserInfo(user, secret_of(user), rules=tuple(rules)) for user, rules in USERS.items())
    assert server.registry is not None
    assert server.address is not None
    await server.registry.propose(access_command(Import(encode_export(Export(users)).decode())))
    await server.registry.propose(("kv_put", "n", "k", "old"))
    await server.registry.propose(("wipe", "wiped"))
    broker = Peer(await plane.env.net.dial(*server.address), signed_by=("admin", secret_of("admin")))
    assert (await broker.register()).code == ResponseCode.SUCCESS
    return server


async def send(plane: Plane, name: str, sender: str, code: Code) -> Command:
    _, _, ext, body = REQUESTS[code]
    connection: Connection = await (plane.connect_as_node(name) if sender == "node" else plane.connect(name))
    session = session_of(connection)
    if session is not None and code in SEALED:
        await session.call(connection, code, body, 5)
        return Command(code=ResponseCode.SUCCESS, opaque=0)
    request = plane.client.request(code, ext, body)
    if sender == "wrong key":
        sign(request, "admin", "not the secret")
    elif sender not in ("no key", "node"):
        sign(request, sender.replace(" ", "-"), secret_of(sender))
    return await connection.request(request, 5)


def state_of(server: NameServer, folder: Path) -> object:
    assert server.registry is not None
    routes = encode_body(server.routes.cluster_info()), server.routes.topics()
    return routes, server.registry.state.snapshot(), (folder / "namesrv.properties").exists()


def test_every_code_is_covered() -> None:
    served = re.findall(r"^\s+RequestCode\.(\w+): ", (ROOT / "namesrv/processors.py").read_text(), re.MULTILINE)
    assert sorted(served) == sorted(code.name for code in REQUESTS)


@pytest.mark.parametrize("code", REQUESTS, ids=lambda code: code.name)
async def test_only_permitted_senders_are_served(tmp_path: Path, code: Code) -> None:
    allowed, changes, _, _ = REQUESTS[code]
    async with control_plane(tmp_path) as plane:
        name, server = "ns0", await populated(plane)
        for number, sender in enumerate(sorted(EVERYONE), 1):
            before = state_of(server, tmp_path / name)
            response = await send(plane, name, sender, code)
            assert b"-secret" not in bytes(response.body)
            if sender in allowed:
                assert response.code == ResponseCode.SUCCESS, (sender, response.remark)
            else:
                assert (response.code, response.ext, response.body) == (ResponseCode.NO_PERMISSION, {}, b""), sender
            has_changed = state_of(server, tmp_path / name) != before
            assert has_changed == (changes and sender in allowed), sender
            authors = [event.user for event in server.access.control.audit.recent if event.outcome == "changed"]
            if allowed != NODES:  # registrations are routine, and are not audited
                assert authors == [sender.replace("node", "admin")] * has_changed
            if has_changed:
                name, server = f"ns{number}", await populated(plane, f"ns{number}")


async def test_closed_routes_need_a_valid_user_or_a_node(tmp_path: Path) -> None:
    async with control_plane(tmp_path) as plane:
        await populated(plane, open_routes=False)
        for code in (Code.GET_ROUTEINFO_BY_TOPIC, Code.GET_BROKER_CLUSTER_INFO):
            served = {one for one in EVERYONE if (await send(plane, "ns0", one, code)).code == ResponseCode.SUCCESS}
            assert served == VALID


@pytest.mark.parametrize("code", [Code.GET_ROUTEINFO_BY_TOPIC, Code.GET_KV_CONFIG], ids=lambda code: code.name)
async def test_only_nodes_are_exempt_from_turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: Code) -> None:
    """The user also decides which connections are evicted first."""
    handle, seen = Processors.handle, []

    def noting(self: Processors, request: Command, connection: Connection) -> object:
        response = handle(self, request, connection)
        seen.append((connection.turn, connection.user))
        return response

    async with control_plane(tmp_path) as plane:
        await populated(plane)
        monkeypatch.setattr(Processors, "handle", noting)
        for sender, expected in {"producer": ("producer",) * 2, "wrong key": (" ", ""), "node": ("", "")}.items():
            await send(plane, "ns0", sender, code)
            assert seen[-1] == expected


async def test_audit_mode_serves_and_counts_but_protects_the_users(tmp_path: Path) -> None:
    async with control_plane(tmp_path, AccessMode.AUDIT) as plane:
        audit = (await populated(plane)).access.control.audit
        for sender in ("no key", "producer"):
            for code in (Code.PUT_KV_CONFIG, Code.BROKER_HEARTBEAT):
                assert (await send(plane, "ns0", sender, code)).code == ResponseCode.SUCCESS
            for code in (*SEALED, Code.ACCESS_DESCRIBE):
                assert (await send(plane, "ns0", sender, code)).code == ResponseCode.NO_PERMISSION
        assert audit.totals["would_reject"] >= 4
        assert {user for user, _host in audit.by_client} == {"", "producer"}


async def test_only_nodes_reach_the_table_while_access_control_is_off(tmp_path: Path) -> None:
    async with control_plane(tmp_path, AccessMode.OFF) as plane:
        await populated(plane)
        for code in SEALED:
            assert (await send(plane, "ns0", "no key", code)).code == ResponseCode.NO_PERMISSION
            assert (await send(plane, "ns0", "node", code)).code == ResponseCode.SUCCESS


@pytest.mark.parametrize("obstacle", ["admin", "older", "stale"])
async def test_a_name_server_protects_its_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, obstacle: str) -> None:
    """It lets nobody shadow its administrator, waits for older peers, and does not pass off a new disk as no users."""
    monkeypatch.setattr("namesrv.registry.LocalRegistry.older_peers", lambda _: ["ns9"] * (obstacle == "older"))
    monkeypatch.setattr("namesrv.registry.LocalRegistry.stale", obstacle == "stale")
    async with control_plane(tmp_path) as plane:
        server = await plane.name_server()
        connection = await plane.connect_as_node()
        session = session_of(connection)
        assert session is not None
        change = PutUser("admin" if obstacle == "admin" else "bob", True, "a-secret", None, None)
        code = Code.ACCESS_FETCH_TABLE if obstacle == "stale" else Code.ACCESS_CHANGE_TABLE
        with pytest.raises(ResponseError, match={"admin": "admin file", "older": "ns9", "stale": "quorum"}[obstacle]):
            await session.call(connection, code, Proposal(change, "admin", "", "", 0).encode(), 5)
        assert server.registry is not None
        assert not server.registry.state.access
