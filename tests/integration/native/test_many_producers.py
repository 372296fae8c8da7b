"""The leader reads many producers in one call, and answers them in another, on real sockets with and without TLS."""

from __future__ import annotations

import itertools
import os
import select
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from attrs import evolve

from broker.remoting.router import Router
from broker.remoting.send import SendProcessor
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_command
from quorate.remoting.connection import Connection
from quorate.remoting.frames import FrameReader, decode_frame
from quorate.remoting.message_codec import decode_stored_many
from quorate.remoting.signature import sign
from quorate.runtime.boundaries import observe_contained
from quorate.runtime.tls.net import client_net
from tests.support.broker.native_rig import ALICE, note_calls, secured, table_of, user_with
from tests.support.broker.node_rig import Cluster, cluster_of, send_ext
from tests.support.certificates import Certificates
from tests.support.env import HANG_S, needs_extension, wait_until

pytestmark = [needs_extension, pytest.mark.parametrize("has_tls", [False, True])]
BOB = user_with("bob-key", "bob-secret", "Topic:T", "Group:CG")
OK = ResponseCode.SUCCESS
_numbers = itertools.count()


class Producer:
    """A connection that signs its requests as `user`."""

    def __init__(self, stream: Any) -> None:
        self.stream, self.user, self._reader = stream, ALICE, FrameReader()
        self.conn: Any = None
        """The broker's side of the connection."""

    def request(self, code: int, fields: dict[str, Any], body: bytes = b"", flag: int = 0) -> bytes:
        request = Command(code, next(_numbers), flag, 479, "JAVA", None, {k: str(v) for k, v in fields.items()}, body)
        sign(request, self.user.name, self.user.secret)
        return encode_command(request)

    def send(self, flag: int = 0) -> bytes:
        fields = send_ext(key=f"K{next(_numbers)}") | {"k": "false", "m": "false"}
        return self.request(RequestCode.SEND_MESSAGE_V2, fields, b"body", flag)

    def pull(self, offset: int) -> bytes:
        fields = {"consumerGroup": "CG", "topic": "T", "queueId": 0, "maxMsgNums": 32, "sysFlag": 6, "commitOffset": 0}
        rest = {"queueOffset": offset, "subscription": "*", "subVersion": 0, "suspendTimeoutMillis": 60_000}
        return self.request(RequestCode.PULL_MESSAGE, fields | rest)

    def put(self, data: bytes) -> None:
        """Send `data`, and block the event loop until it has reached the broker's socket."""
        assert self.stream.send_nowait([data]) == len(data)
        poll = select.poll()
        poll.register(self.conn._stream.descriptor, select.POLLIN)
        assert poll.poll(HANG_S * 1000)

    async def responses(self, count: int = 1) -> list[Command]:
        found: list[Command] = []
        with trio.fail_after(HANG_S):
            while len(found) < count:
                data = await self.stream.receive_some()
                assert data, "the broker has closed the connection"
                found += map(decode_frame, self._reader.parse(data))
        return found


class Group:
    """A Raft group with access control, and producers whose connections its leader's C extension reads."""

    def __init__(self, cluster: Cluster, leader: str, net: Any, opened: list[Any]) -> None:
        self.cluster, self.leader, self._net, self._opened = cluster, leader, net, opened
        self.node = cluster.nodes[leader]
        self.producers: list[Producer] = []

    def set_users(self, *users: Any) -> None:
        for node in self.cluster.nodes.values():
            node.broker.access_control.set_table(table_of(*users))

    async def connect(self) -> Producer:
        producer = Producer(await self._net.dial(*self.node.config.listen, timeout=HANG_S))
        await producer.stream.send_parts([producer.send()])
        assert (await producer.responses())[0].code == OK
        producer.conn = next(conn for _, conn in self._opened if conn.peer == producer.stream.local)
        self.producers.append(producer)
        return producer

    async def send_from_all(self) -> list[Command]:
        for producer in self.producers:
            producer.put(producer.send())
        return [(await producer.responses())[0] for producer in self.producers]

    async def warm_up(self) -> None:
        for _ in range(3):  # the permissions are cached, and then the connections become known
            assert {response.code for response in await self.send_from_all()} == {OK}

    @property
    def pending_offset(self) -> int:
        return self.node.broker.state.queues.pending_queue(b"T", 0).next_offset

    @contextmanager
    def without_commits(self, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
        """Keep the leader from applying entries."""
        driver = self.node.group._driver
        with monkeypatch.context() as patch:
            patch.setattr(type(driver), "_apply", skipping(type(driver)._apply, driver))
            yield


def skipping(method: Callable[..., Any], skipped: object) -> Callable[..., Any]:
    return lambda self, *args, **named: None if self is skipped else method(self, *args, **named)


@asynccontextmanager
async def group_of(nodes: int, producers: int, folder: Path, has_tls: bool) -> AsyncIterator[Group]:
    certificates = Certificates(folder / "certs")
    with pytest.MonkeyPatch.context() as monkeypatch:
        opened = note_calls(monkeypatch, Router, "on_open")
        async with cluster_of(nodes, folder, **secured(folder, certificates if has_tls else None)) as (cluster, _):
            net = client_net(cluster.env.net, certificates.client()) if has_tls else cluster.env.net
            group = Group(cluster, await cluster.leader(), net, opened)
            group.set_users(ALICE, BOB)
            for _ in range(producers):
                await group.connect()
            await group.warm_up()
            yield group
            for producer in group.producers:
                producer.stream.abort()


async def test_all_ready_producers_share_one_call_and_keep_their_addresses(
    has_tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with group_of(3, 20, tmp_path, has_tls) as group:
        first, counted = group.pending_offset, group.node.broker.paths.sends["immediate"]
        parsed, flushed = note_calls(monkeypatch, Router, "on_frames"), note_calls(monkeypatch, Connection, "flush")
        stored, began = note_calls(monkeypatch, SendProcessor, "store_reads"), group.node.env.clock.monotonic()
        offsets = [int(response.ext["queueOffset"]) for response in await group.send_from_all()]
        assert ([len(reads) for _, reads in stored], parsed, flushed) == ([20], [], [])
        assert group.node.broker.paths.sends["immediate"] == counted + 20
        assert all(producer.conn.last_activity >= began for producer in group.producers)
        group.producers[0].put(group.producers[0].pull(first))
        messages = decode_stored_many((await group.producers[0].responses())[0].body)
        assert {message.queue_offset: message.born_host for message in messages} == {
            offset: producer.conn.peer_text for offset, producer in zip(offsets, group.producers, strict=True)
        }


async def test_each_connection_needs_its_own_signature_and_right(has_tls: bool, tmp_path: Path) -> None:
    async with group_of(1, 4, tmp_path, has_tls) as group:
        group.producers[3].user = BOB
        await group.warm_up()
        group.producers[1].user = evolve(ALICE, secret="wrong-secret")
        assert [response.code == OK for response in await group.send_from_all()] == [True, False, True, True]
        group.set_users(evolve(ALICE, rules=()), BOB)
        assert [response.code == OK for response in await group.send_from_all()] == [False, False, False, True]


@pytest.mark.parametrize(("quotas", "allowed"), [((2, 0, 0, 0), 8), ((0, 0, 5, 0), 5)], ids=["client", "topic"])
async def test_quotas_hold_across_the_connections_of_one_call(
    quotas: tuple[int, int, int, int], allowed: int, has_tls: bool, tmp_path: Path
) -> None:
    async with group_of(1, 4, tmp_path, has_tls) as group:
        group.node.broker.quotas._monotonic = lambda: 0.0
        group.node.broker.quotas.change(*quotas)
        for producer in group.producers:
            producer.put(b"".join(producer.send() for _ in range(3)))
        codes = [response.code for producer in group.producers for response in await producer.responses(3)]
        assert (codes.count(OK), codes.count(ResponseCode.SYSTEM_BUSY)) == (allowed, 12 - allowed)


async def test_partial_frames_oneway_sends_and_pulls_keep_their_order(has_tls: bool, tmp_path: Path) -> None:
    async with group_of(1, 2, tmp_path, has_tls) as group:
        producer, consumer = group.producers
        for cut in (1, 7, 60, -1) * 2:
            first, split = group.pending_offset, producer.send()
            consumer.put(consumer.pull(first - 1) + consumer.send())
            assert [response.code for response in await consumer.responses(2)] == [OK, OK]
            consumer.put(consumer.pull(first + 1))
            producer.put(producer.send(flag=2) + producer.send() + split[:cut])
            responses = await producer.responses()
            producer.put(split[cut:] + producer.send())
            responses += await producer.responses(2)
            assert [int(response.ext["queueOffset"]) - first for response in responses] == [2, 3, 4]
            assert decode_stored_many((await consumer.responses())[0].body)[0].queue_offset == first + 1


async def test_a_client_that_does_not_read_gets_whole_responses_in_order(has_tls: bool, tmp_path: Path) -> None:
    async with group_of(1, 2, tmp_path, has_tls) as group:
        slow, other = group.producers
        slow.conn._stream._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        first, count = group.pending_offset, 0
        while not slow.conn.outbox_bytes:
            await slow.stream.send_parts([b"".join(slow.send() for _ in range(20))])
            count += 20
            await wait_until(lambda count=count: group.node.broker.state.queues.max_offset("T", 0) == first + count)
        other.put(other.send())
        assert (await other.responses())[0].code == OK
        slow.put(slow.send())
        offsets = [int(response.ext["queueOffset"]) for response in await slow.responses(count + 1)]
        assert offsets == [*range(first, first + count), first + count + 1]


async def test_the_response_for_a_closed_connection_does_not_reach_its_descriptor(
    has_tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with group_of(3, 2, tmp_path, has_tls) as group:
        (gone, other), first = group.producers, group.pending_offset
        descriptor, (ours, theirs) = gone.conn._stream.descriptor, socket.socketpair()
        with group.without_commits(monkeypatch):
            gone.put(gone.send())
            await wait_until(lambda: group.pending_offset > first)
            gone.conn.close("test")
            reused = socket.socket(fileno=os.dup2(theirs.fileno(), descriptor))
        with ours, theirs, reused:
            other.put(other.send())
            assert int((await other.responses())[0].ext["queueOffset"]) == first + 1
            assert not select.select([ours], [], [], 0)[0]


async def test_pending_sends_fail_when_the_leader_steps_down(has_tls: bool, tmp_path: Path) -> None:
    async with group_of(3, 3, tmp_path, has_tls) as group:
        for name in set(group.cluster.nodes) - {group.leader}:
            await group.cluster.kill(name)
        assert {response.code for response in await group.send_from_all()} <= {
            ResponseCode.SYSTEM_ERROR,
            ResponseCode.SERVICE_NOT_AVAILABLE,
        }


async def test_a_former_leader_forwards_the_sends_of_its_known_producers(has_tls: bool, tmp_path: Path) -> None:
    async with group_of(3, 3, tmp_path, has_tls) as group:
        first, successor = group.pending_offset, min(set(group.cluster.nodes) - {group.leader})
        group.node.group.transfer_leadership(successor)
        await wait_until(lambda: group.cluster.nodes[successor].group.is_ready_leader)
        offsets = sorted(int(response.ext["queueOffset"]) for response in await group.send_from_all())
        assert offsets == [first, first + 1, first + 2]


async def test_an_exception_while_storing_closes_only_the_connections_that_were_read(
    has_tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with group_of(1, 2, tmp_path, has_tls) as group:
        with monkeypatch.context() as patch, observe_contained() as contained:
            patch.setattr(SendProcessor, "store_reads", lambda *_: 1 / 0)
            group.producers[0].put(group.producers[0].send())
            await wait_until(lambda: group.producers[0].conn.is_closed)
        assert len(contained) == 1 and not group.producers[1].conn.is_closed
        await group.connect()


async def test_an_exception_for_one_producer_does_not_make_the_sends_of_others_duplicates(
    has_tls: bool, tmp_path: Path
) -> None:
    async with group_of(3, 3, tmp_path, has_tls) as group:
        *healthy, broken = group.producers
        with observe_contained() as contained:
            broken.conn.peer = None
            for producer in group.producers:
                producer.put(producer.send())
            assert [(await producer.responses())[0].code for producer in healthy] == [OK, OK]
        assert contained


async def test_sends_that_were_read_behind_a_pull_are_stored_although_its_response_fails(
    has_tls: bool, tmp_path: Path
) -> None:
    async with group_of(1, 1, tmp_path, has_tls) as group:
        [producer] = group.producers
        for _ in range(4):
            producer.put(producer.pull(0))
            await producer.responses()
        first = group.pending_offset
        producer.put(producer.pull(0) + b"".join(producer.send(flag=2) for _ in range(5)))
        producer.stream.reset_on_close()
        producer.stream.abort()
        reset = select.poll()
        reset.register(producer.conn._stream.descriptor, select.POLLHUP)
        assert reset.poll(HANG_S * 1000)
        await wait_until(lambda: producer.conn.is_closed)
        assert group.pending_offset == first + 5
