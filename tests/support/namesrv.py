"""A name server in the test's process, and peers that send requests to it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from namesrv.config import NamesrvConfig
from namesrv.server import NameServer
from quorate.remoting.bodies import (
    DataVersion,
    RegisterBrokerBody,
    TopicConfig,
    TopicConfigSerializeWrapper,
    encode_register_broker,
    register_body_crc,
)
from quorate.remoting.codes import RequestCode
from quorate.remoting.command import Command, encode_request
from quorate.remoting.frames import FrameReader, decode_frame
from quorate.remoting.signature import ACCESS_KEY, SIGNATURE, signature_of
from quorate.runtime.env import Env, Stream
from tests.support.env import test_env

VERSION = DataVersion(counter=1, state_version=1, timestamp=1)
NAME_SERVER_CODES = {
    RequestCode.PUT_KV_CONFIG,
    RequestCode.GET_KV_CONFIG,
    RequestCode.DELETE_KV_CONFIG,
    RequestCode.GET_ROUTEINFO_BY_TOPIC,
    RequestCode.GET_BROKER_CLUSTER_INFO,
    RequestCode.WIPE_WRITE_PERM_OF_BROKER,
    RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
    RequestCode.DELETE_TOPIC_IN_NAMESRV,
    RequestCode.GET_KVLIST_BY_NAMESPACE,
    RequestCode.GET_TOPICS_BY_CLUSTER,
    RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_NS,
    RequestCode.UPDATE_NAMESRV_CONFIG,
    RequestCode.GET_NAMESRV_CONFIG,
    RequestCode.QUERY_DATA_VERSION,
    RequestCode.ADD_WRITE_PERM_OF_BROKER,
    RequestCode.GET_BROKER_MEMBER_GROUP,
}
"""The requests of the recorded transcripts that went to a name server."""


class Peer:
    """A client of the name server that sends one request at a time. `signed_by` is (access key, secret key)."""

    def __init__(self, stream: Stream, signed_by: tuple[str, str] | None = None) -> None:
        self._signed_by = signed_by
        self.stream = stream
        self._reader = FrameReader()
        self._opaque = 0

    async def ask(self, code: int, body: bytes = b"", *, version: int = 479, **ext: object) -> Command:
        self._opaque += 1
        fields = {name: str(value) for name, value in ext.items()}
        if self._signed_by is not None:
            fields[ACCESS_KEY] = self._signed_by[0]
            fields[SIGNATURE] = signature_of(self._signed_by[1], fields, body)
        await self.stream.send_parts([encode_request(code, self._opaque, fields, body, version=version)])
        while True:
            data = await self.stream.receive_some()
            assert data, "the name server closed the connection"
            for frame in self._reader.parse(data):
                answer = decode_frame(frame)
                assert answer.opaque == self._opaque
                return answer

    async def register(
        self,
        topics: dict[str, TopicConfig] | None = None,
        *,
        version: DataVersion = VERSION,
        compressed: bool = False,
        **ext: object,
    ) -> Command:
        table = {"T": topic("T"), "U": topic("U")} if topics is None else topics
        wrapper = TopicConfigSerializeWrapper(topic_config_table=table, data_version=version)
        body = encode_register_broker(RegisterBrokerBody(topic_config_serialize_wrapper=wrapper), compressed=compressed)
        fields: dict[str, object] = {
            "brokerName": "broker-a",
            "brokerAddr": "127.0.0.1:39911",
            "clusterName": "DefaultCluster",
            "haServerAddr": "127.0.0.1:39912",
            "brokerId": 0,
            "bodyCrc32": register_body_crc(body),
            **ext,
        }
        return await self.ask(RequestCode.REGISTER_BROKER, body, **fields)


def topic(name: str, queues: int = 4, perm: int = 6) -> TopicConfig:
    return TopicConfig(topic_name=name, read_queue_nums=queues, write_queue_nums=queues, perm=perm)


class Running:
    def __init__(self, env: Env, server: NameServer) -> None:
        self.env = env
        self.server = server
        self.peers: list[Peer] = []

    async def connect(self) -> Peer:
        assert self.server.address is not None
        peer = Peer(await self.env.net.dial(*self.server.address))
        self.peers.append(peer)
        return peer


@asynccontextmanager
async def name_server(folder: Path, env: Env | None = None) -> AsyncIterator[Running]:
    env = env or test_env(folder)
    server = NameServer(env, NamesrvConfig(listen=("127.0.0.1", 0), data_dir=str(folder / "ns0")))
    async with trio.open_nursery() as nursery:
        await nursery.start(server.run)
        running = Running(env, server)
        try:
            yield running
        finally:
            for peer in running.peers:
                peer.stream.abort()
            nursery.cancel_scope.cancel()
