"""A Raft group of three whole brokers with access control on, and users who send signed requests to it."""

from __future__ import annotations

import itertools
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import trio

from broker.context import BrokerContext
from quorate.access.config import AccessMode
from quorate.access.model import Resource, Rule, User, parse_actions
from quorate.access.table import AccessTable
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.connection import Connection
from quorate.remoting.pool import Client
from quorate.remoting.signature import sign
from tests.support.broker.node_rig import LOG, Cluster, cluster_of, send_ext
from tests.support.broker.processor_rig import position_of
from tests.support.env import wait_until
from tests.support.security import SECRETS, access_config

T, G = "orders", "billing"
"""The topic and the consumer group that most users have rights on."""
U, H = "payroll", "accounts"
"""The topic and the consumer group of the user `other`."""
REPLY_TOPIC = "DefaultCluster_REPLY_TOPIC"
WRONG_KEY, NO_KEY = "wrong-key", "no-key"
"""In place of a user's name, these send a request that is badly signed or unsigned."""
HOUR_MS = 3_600_000


def user(name: str, *rules: str, **settings: Any) -> User:
    """Build a user from rules such as "Pub,Sub Topic:orders"."""
    parsed = [Rule(Resource.parse(rule.split()[1]), parse_actions(rule.split()[0].split(","))) for rule in rules]
    return User(name, f"{name}-secret", **{"rules": tuple(parsed), **settings})


USERS = (
    user("root", is_super=True),
    user("producer", f"Pub Topic:{T}", f"Pub Topic:{REPLY_TOPIC}"),
    user("consumer", f"Sub Topic:{T}", f"Sub Group:{G}"),
    user("viewer", "Get *"),
    user("manager", "Create,Update,Delete *", f"Get Topic:{T}", f"Get Group:{G}-source"),
    user("topic-owner", f"All Topic:{T}*"),
    user("group-owner", f"All Group:{G}*"),
    user("other", f"All Topic:{U}", f"All Group:{H}"),
)


class Request(NamedTuple):
    """A request without its signature. A body that is not bytes is sent as JSON."""

    code: int
    ext: Mapping[str, object] = {}
    body: Any = b""


def heartbeat(client_id: str, groups: Mapping[str, list[str]], producer_group: str = "") -> Request:
    """Build a heartbeat. `groups` maps each consumer group to its topics."""
    consumers = [
        {"groupName": name, "subscriptionDataSet": [{"topic": topic, "subString": "*"} for topic in topics]}
        for name, topics in groups.items()
    ]
    producers = [{"groupName": producer_group}] if producer_group else []
    body = {"clientID": client_id, "consumerDataSet": consumers, "producerDataSet": producers}
    return Request(RequestCode.HEART_BEAT, body=body)


def send(topic: str = T, properties: str = "", body: bytes = b"payload", **changes: object) -> Request:
    return Request(RequestCode.SEND_MESSAGE_V2, {**send_ext(topic=topic), "i": properties, **changes}, body)


def pull(topic: str = T, group: str = G, **changes: object) -> Request:
    ext = {"consumerGroup": group, "topic": topic, "queueId": 0, "queueOffset": 0, "maxMsgNums": 32, "sysFlag": 4}
    return Request(RequestCode.PULL_MESSAGE, {**ext, **changes})


def pop(topic: str = T, group: str = G, **changes: object) -> Request:
    ext = {"consumerGroup": group, "topic": topic, "queueId": 0, "maxMsgNums": 1, "invisibleTime": HOUR_MS}
    return Request(RequestCode.POP_MESSAGE, {**ext, **changes})


def create_topic(name: str, perm: int = 6) -> Request:
    ext = {"topic": name, "readQueueNums": 1, "writeQueueNums": 1, "perm": perm}
    return Request(RequestCode.UPDATE_AND_CREATE_TOPIC, ext)


def create_group(name: str) -> Request:
    return Request(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body={"groupName": name})


def commit(topic: str = T, group: str = G, offset: int = 0) -> Request:
    ext = {"consumerGroup": group, "topic": topic, "queueId": 0, "commitOffset": offset}
    return Request(RequestCode.UPDATE_CONSUMER_OFFSET, ext)


def end_transaction(half: Command, **changes: object) -> Request:
    ext = {
        "producerGroup": "PG", "tranStateTableOffset": half.ext["queueOffset"], "commitLogOffset": position_of(half),
        "commitOrRollback": 8,
    }  # fmt: skip
    return Request(RequestCode.END_TRANSACTION, {**ext, **changes})


class Secured:
    """Sends requests as any user. All users share one connection to each node, unless a test opens more."""

    def __init__(self, cluster: Cluster, nursery: trio.Nursery) -> None:
        self.cluster = cluster
        self.nursery = nursery
        self.users = {each.name: each for each in USERS}
        self.leader = self.follower = ""
        self.pushed: list[tuple[str, Command]] = []
        """The requests that brokers have sent to clients, each with the name of the connection."""
        self._clients: dict[str, Client] = {}
        self._numbers = itertools.count(1)

    def number(self) -> int:
        """Return a number that this method has not returned before."""
        return next(self._numbers)

    def broker(self, node: str = "") -> BrokerContext:
        return self.cluster.nodes[node or self.leader].broker

    def set_users(self, *users: User, at: str = "") -> None:
        """Add or replace users on all nodes, or only on the node `at`."""
        self.users |= {each.name: each for each in users}
        table = AccessTable("id", self.number(), dict(self.users))
        for node in [at] if at else self.cluster.nodes:
            self.broker(node).access_control.set_table(table)

    async def client(self, via: str = "") -> Client:
        """Return the client that holds the connections named `via`."""

        def on_request(_connection: Connection, request: Command) -> bytes:
            self.pushed.append((via, request))
            return encode_response(request, ResponseCode.SUCCESS)

        if via not in self._clients:
            self._clients[via] = Client(self.cluster.env, log=LOG, on_request=on_request)
            await self.nursery.start(self._clients[via].run)
        return self._clients[via]

    def pushed_to(self, code: int) -> list[str]:
        """Return the names of the connections on which brokers have sent requests with this code."""
        return [via for via, request in self.pushed if request.code == code]

    async def signed(self, who: str, request: Request) -> Command:
        body = request.body if isinstance(request.body, bytes) else json.dumps(request.body).encode()
        command = (await self.client()).request(request.code, request.ext, body)
        if who == WRONG_KEY:
            sign(command, "root", "another-secret")
        elif who != NO_KEY:
            sign(command, who, f"{who}-secret")
        return command

    async def ask(self, who: str, request: Request, at: str = "", via: str = "") -> Command:
        """Send a request to the node `at`, by default the leader, and return the response."""
        address = self.cluster.address(at or self.leader)
        return await (await self.client(via)).invoke(address, await self.signed(who, request), 40)

    async def ok(self, who: str, request: Request, at: str = "", via: str = "") -> Command:
        response = await self.ask(who, request, at, via)
        assert response.code == ResponseCode.SUCCESS, (who, request, response.remark)
        return response

    async def rejected(self, who: str, request: Request, at: str = "", via: str = "") -> str:
        """Assert that a request gets NO_PERMISSION and has no effect. Return the remark."""
        await self.settle()
        await self.ask("root", Request(RequestCode.GET_BROKER_CONFIG), at, via)  # earlier notifications precede this
        before = self.effects()
        response = await self.ask(who, request, at, via)
        assert (response.code, response.body) == (ResponseCode.NO_PERMISSION, b""), (who, request, response.remark)
        assert self.effects() == before, (who, request)
        return response.remark or ""

    def in_background(self, who: str, request: Request, at: str = "", via: str = "") -> list[Command]:
        """Start a request, and return the list to which its response will be added."""
        responses: list[Command] = []

        async def ask() -> None:
            responses.append(await self.ask(who, request, at, via))

        self.nursery.start_soon(ask)
        return responses

    async def half(self, topic: str = T, who: str = "root") -> Command:
        return await self.ok(who, send(topic, "TRAN_MSG\x01true\x02", f=4))

    async def settle(self) -> None:
        """Wait until every running node has applied all of the leader's entries, and buffered offsets."""
        await wait_until(lambda: self.broker().state.offsets.are_logged)
        leader = self.broker().raft
        groups = [node.group for node in self.cluster.nodes.values()]
        await wait_until(lambda: all(group.committed_position == leader.end_position for group in groups))

    def effects(self) -> object:
        """Return a value that changes when a request stores, changes, registers, holds or pushes anything."""
        return len(self.pushed), [
            (
                broker.raft.end_position,
                broker.raft.leader_id,
                repr(list(broker.state.offsets.snapshot())),
                broker.clients.changes,
                broker.clients.producer_group_names(),
                dict(broker.settings.overrides),
                broker.access_control.version,
                len(broker.long_poll) + len(broker.pop_waits) + broker.forwarder.queued,
            )
            for broker in map(self.broker, self.cluster.nodes)
        ]

    async def find_leader(self) -> None:
        nodes = self.cluster.nodes
        await wait_until(lambda: len({node.group.leader_id for node in nodes.values()}) == 1)
        self.leader = await self.cluster.leader()
        self.follower = next(name for name in nodes if name != self.leader)


@asynccontextmanager
async def secured(folder: Path, mode: AccessMode = AccessMode.ENFORCE, **settings: Any) -> AsyncIterator[Secured]:
    """Run three brokers that have the `USERS`, the topics T and U with one message each, and a few groups."""
    settings = {
        "access": access_config(folder, mode),
        "secrets": SECRETS,
        "transaction_check_interval_ms": HOUR_MS,
        **settings,
    }
    async with cluster_of(3, folder, **settings) as (cluster, _client), trio.open_nursery() as nursery:
        rig = Secured(cluster, nursery)
        await rig.find_leader()
        rig.set_users()
        for request in (
            *map(create_topic, (T, U, REPLY_TOPIC)),
            *map(create_group, (G, H, f"{G}-source")),
            send(T),
            send(U),
        ):
            await rig.ok("root", request)
        await rig.settle()
        yield rig
        nursery.cancel_scope.cancel()
