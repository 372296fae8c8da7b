"""SendMessage, EndTransaction and RecallMessage on whole nodes, and what remoting clients then read."""

from __future__ import annotations

import gzip
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import trio

from broker.grpc import incoming
from broker.grpc.incoming import read_send
from broker.steps import PART_CALLS, PART_ROWS, SLICE_S
from quorate.access.config import AccessMode
from quorate.grpc import messages as pb
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.message import java_hash
from quorate.remoting.message_codec import decode_stored_many
from tests.support.broker.node_rig import send_ext
from tests.support.broker.passes import at_most_per_pass
from tests.support.broker.secured import T
from tests.support.env import wait_until
from tests.support.grpc.rig import NAME_SERVER, GrpcRig, grpc_rig, headers_of, send_request, status_in
from tests.support.grpc.sends import remote, stored, timestamp

COMMIT, ROLLBACK = pb.TransactionResolution.COMMIT, pb.TransactionResolution.ROLLBACK
TRANSACTION = pb.MessageType.TRANSACTION
LARGE = PART_ROWS + 1


async def send(rig: GrpcRig, request: Any, at: str = "") -> Any:
    return (await rig.ok("SendMessage", request, at)).entries[0]


async def code_of(rig: GrpcRig, method: str, request: Any, at: str = "", timeout: float = 30) -> Any:
    return status_in(await rig.call(method, request, at, timeout=timeout)).code


def end(transaction_id: str, resolution: int = COMMIT, topic: str = T) -> Any:
    return pb.EndTransactionRequest(topic=pb.Resource(name=topic), transaction_id=transaction_id, resolution=resolution)


def recall(handle: str, topic: str = T) -> Any:
    return pb.RecallMessageRequest(topic=pb.Resource(name=topic), recall_handle=handle)


def due_in(rig: GrpcRig, seconds: int, body: bytes = b"delayed", **system: Any) -> Any:
    return send_request(body=body, delivery_timestamp=timestamp(rig.env.clock.wall_ms() + seconds * 1000), **system)


async def test_remoting_clients_read_and_find_what_grpc_stores(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await send(rig, send_request(tag="other"))
        request = send_request(tag="größe", keys=["k1", "k2"], born_timestamp=timestamp(1_234))
        request.messages[0].user_properties.update({"region": "eu", "MY_UNIQ_KEY": "mine"})
        entry = await send(rig, request)
        (message,) = await stored(rig, tag="größe")
        assert (message.message_id, message.queue_offset) == (entry.message_id, entry.offset)
        assert (message.body, message.keys, message.born_timestamp) == (b"payload", "k1 k2", 1_234)
        assert message.properties["region"] == "eu"
        for key, is_id in (("k2", False), (entry.message_id, True)):
            ext = {"topic": T, "key": key, "maxNum": 8, "beginTimestamp": 0, "endTimestamp": 2**62}
            response = await remote(rig, RequestCode.QUERY_MESSAGE, {**ext, "_UNIQUE_KEY_QUERY": is_id})
            assert [found.message_id for found in decode_stored_many(response.body)] == [entry.message_id]
        assert rig.broker().stats.put.total == 2


async def test_a_batch_is_stored_once_in_one_queue(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        batch = pb.SendMessageRequest(messages=[send_request(message_group="g").messages[0] for _ in range(130)])
        batch.messages[1].system_properties.message_id = "é" * 128
        first = await rig.ok("SendMessage", batch)
        assert await rig.ok("SendMessage", batch) == first
        assert [entry.offset for entry in first.entries] == list(range(130))
        assert [(each.message_id, each.queue_offset, each.queue_id) for each in await stored(rig)] == [
            (entry.message_id, entry.offset, java_hash("g") % 4) for entry in first.entries[:32]
        ]


async def test_a_rejected_send_stores_nothing(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, auto_create_topic=False) as rig:
        await rig.create_topic("closed", perm=4)
        await rig.create_topic("fifo", attributes="+message.type=FIFO")
        await rig.ok("SendMessage", send_request("fifo", message_group="g"))
        for request, code in (
            (send_request("missing"), pb.Code.TOPIC_NOT_FOUND),
            (send_request("a b"), pb.Code.ILLEGAL_TOPIC),
            (send_request("SCHEDULE_TOPIC_XXXX"), pb.Code.ILLEGAL_TOPIC),
            (send_request("closed"), pb.Code.FORBIDDEN),
            (send_request("fifo"), pb.Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE),
            (send_request(lite_topic="lite"), pb.Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE),
            (send_request(body=b""), pb.Code.MESSAGE_BODY_EMPTY),
            (due_in(rig, 10**9), pb.Code.ILLEGAL_DELIVERY_TIME),
        ):
            assert await code_of(rig, "SendMessage", request) == code, request
        rig.broker().quotas.change(0, 0, 1, 0)
        codes = [await code_of(rig, "SendMessage", send_request()) for _ in range(2)]
        assert codes == [pb.Code.OK, pb.Code.TOO_MANY_REQUESTS]
        assert rig.broker().stats.put.total == 2


async def test_retries_ids_and_handles_work_on_every_node_and_after_an_election(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        requests = [
            send_request(body=b"normal"),
            send_request(body=b"committed", message_type=TRANSACTION),
            send_request(body=b"rolled back", message_type=TRANSACTION),
            due_in(rig, 6),
            due_in(rig, 6, b"recalled"),
        ]
        entries = [await send(rig, request) for request in requests]
        for request in requests:
            request.messages[0].system_properties.born_timestamp.nanos += 10**6  # clients stamp every attempt
        for node in rig.cluster.nodes:
            assert [await send(rig, request, node) for request in requests] == entries
        await rig.cluster.kill(rig.leader)
        assert [await send(rig, request, rig.follower) for request in requests] == entries
        await rig.find_leader()
        await rig.ok("EndTransaction", end(entries[1].transaction_id, 0), rig.follower)
        assert [each.body for each in await stored(rig)] == [b"normal"]
        for node in rig.cluster.nodes:
            await rig.ok("EndTransaction", end(entries[1].transaction_id), node)
            await rig.ok("EndTransaction", end(entries[2].transaction_id, ROLLBACK), node)
        assert await code_of(rig, "EndTransaction", end(entries[2].transaction_id)) == pb.Code.INVALID_TRANSACTION_ID
        recalled = await rig.ok("RecallMessage", recall(entries[4].recall_handle), NAME_SERVER)
        assert recalled.message_id == entries[4].message_id
        await trio.sleep(7)
        assert sorted(each.body for each in await stored(rig)) == [b"committed", b"delayed", b"normal"]


async def test_an_id_or_handle_works_only_for_its_own_topic(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_topic("mine")
        own = (await send(rig, send_request(message_type=TRANSACTION))).transaction_id
        # A remoting producer's group can have the name of another topic.
        ext = {**send_ext(topic=T), "a": "mine", "f": 4, "i": "TRAN_MSG\x01true\x02PGROUP\x01mine\x02"}
        half = (await remote(rig, RequestCode.SEND_MESSAGE_V2, ext, b"half")).ext
        remoting_id = f"{half['queueOffset']}-{int(half['msgId'][16:], 16)}-broker-a"
        forged = [end(own, topic="mine"), end(remoting_id, topic="mine"), end(remoting_id)]
        forged += [end(text) for text in ("", "0-1-broker-a", "9-0-broker-a", f"{'9' * 30}-0-broker-a", "x")]
        for request in forged:
            assert await code_of(rig, "EndTransaction", request) == pb.Code.INVALID_TRANSACTION_ID, request
        assert await code_of(rig, "EndTransaction", end("0-0-nowhere")) == pb.Code.NOT_FOUND
        handle = (await send(rig, due_in(rig, 1))).recall_handle
        for request in (recall(handle, "mine"), recall(""), recall("é")):
            assert await code_of(rig, "RecallMessage", request) == pb.Code.BAD_REQUEST
        await trio.sleep(2)
        assert [each.body for each in await stored(rig)] == [b"delayed"]


async def test_every_node_of_two_raft_groups_chooses_the_same_queue(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 2, groups=2) as rig:
        nodes = ["n0", "broker-b/n0", "n1", "broker-b/n1"]
        groups = "abcdefgh"
        for turn, node in enumerate(nodes):
            client = await rig.client(node)
            requests = [send_request(body=b"%d" % (2 * turn + k), message_group=g) for k in (0, 1) for g in groups]
            for stream in [client.start("SendMessage", request) for request in requests]:
                assert status_in(await stream.responses()).code == pb.Code.OK
        queues = [(name, queue_id) for name in rig.groups for queue_id in range(4)]
        found = [(name, each) for name in rig.groups for each in await stored(rig, name)]
        for group in groups:
            assert [
                (name, each.queue_id, each.body) for name, each in found if each.properties["__SHARDINGKEY"] == group
            ] == [(*queues[java_hash(group) % 8], b"%d" % number) for number in range(8)]

        for request in [send_request(message_id=f"M{number}") for number in range(8)]:
            assert len({(await send(rig, request, node)).offset for node in nodes}) == 1
        # The message group "d" belongs to broker-b.
        half = await send(rig, send_request(message_group="d", message_type=TRANSACTION), "n0")
        assert half.transaction_id.endswith("broker-b")
        await rig.ok("EndTransaction", end(half.transaction_id), "n1")
        await rig.ok("RecallMessage", recall((await send(rig, due_in(rig, 9, message_group="d"))).recall_handle), "n1")
        assert sum([len(await stored(rig, name)) for name in rig.groups]) == len(found) + 8 + 1


async def test_only_message_groups_depend_on_an_unavailable_raft_group(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 2, groups=2) as rig:
        other, in_broker_b = rig.groups["broker-b"], send_request(message_group="d")  # by the hash of "d"
        victim = await other.leader()
        await other.kill(victim)
        for _ in range(2):
            assert await code_of(rig, "SendMessage", in_broker_b, timeout=3) != pb.Code.OK
            for number in range(8):
                await send(rig, send_request(message_id=f"M{number}"))
        assert len(await stored(rig)) == 8
        await other.start(victim)
        await send(rig, in_broker_b)
        assert len(await stored(rig, "broker-b")) == 1
        for number in range(8):
            await send(rig, send_request(message_id=f"N{number}"))
        assert len(await stored(rig, "broker-b")) > 1


async def test_an_order_configuration_keeps_message_groups_on_their_queues(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, groups=2) as rig:
        assert rig.name_server.address is not None
        host, port = rig.name_server.address
        conf = {"namespace": "ORDER_TOPIC_CONFIG", "key": T, "value": "broker-b:4;junk;broker-a:4"}
        for request in (
            rig.remoting.request(RequestCode.UPDATE_NAMESRV_CONFIG, {}, b"orderMessageEnable=true"),
            rig.remoting.request(RequestCode.PUT_KV_CONFIG, conf),
        ):
            assert (await rig.remoting.invoke(f"{host}:{port}", request, 10)).code == ResponseCode.SUCCESS
        await rig.groups["broker-b"].kill("n0")
        assert await code_of(rig, "SendMessage", send_request(message_group="d"), timeout=1) != pb.Code.OK
        await send(rig, send_request(message_group="a"))
        assert [each.queue_id for each in await stored(rig)] == [java_hash("a") % 8]


async def test_sends_that_wait_for_their_route_keep_their_order_in_a_transfer(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        client, old, front = await rig.client(), rig.broker(), await rig.front()
        route = old.registration.route

        async def slowly(topic: str) -> Any:
            await trio.sleep(3)
            return await route(topic)

        old.registration.route = slowly
        calls = [client.start("SendMessage", send_request(message_group="g")) for _ in range(2)]
        await wait_until(lambda: len(front.handlers.sends._waiting) == 2)
        with patch.object(type(old.raft), "takes_requests", False):
            calls += [client.start("SendMessage", send_request(message_group="g")) for _ in range(2)]
            await wait_until(lambda: front.statistics().held_calls == 2)
            assert await old.raft.transfer_and_wait(rig.follower) is None
        assert [(await each.responses())[0].entries[0].offset for each in calls] == [0, 1, 2, 3]


async def test_sends_that_wait_for_their_route_count_with_their_size_and_are_not_parsed(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        client, registration, release = await rig.client(), rig.broker().registration, trio.Event()
        route = registration.route

        async def blocked(topic: str) -> Any:
            await release.wait()
            return await route(topic)

        registration.route, requests = blocked, [send_request(message_group="g") for _ in range(3)]
        for request in requests:
            request.messages[0].body = bytes(20_000)
        with (
            patch("broker.grpc.routes.WAITING_BYTES_MAX", 50_000),
            patch("broker.grpc.send.read_send", wraps=read_send) as read,
        ):
            *waiting, rejected = [client.start("SendMessage", request) for request in requests]
            assert (await rejected.responses())[0].status.code != pb.Code.OK
            assert read.call_count == 1  # for the rejected send
            waiting.append(client.start("SendMessage", send_request(message_group="g")))
            await trio.sleep(0.1)
            release.set()
            assert [(await each.responses())[0].entries[0].offset for each in waiting] == [0, 1, 2]


async def test_compressed_sends_that_have_waited_for_their_route_do_not_count_as_a_burst(tmp_path: Path) -> None:
    with patch("broker.grpc.send.GRPC_DECOMPRESSED_BYTES", 100_000):
        async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
            client, registration = await rig.connect(headers=headers_of("producer")), rig.broker().registration
            route, calls = registration.route, []

            async def slowly(topic: str) -> Any:
                await trio.sleep(3)
                return await route(topic)

            registration.route = slowly
            for _ in range(20):
                request = send_request(body=gzip.compress(bytes(5_000)), body_encoding=pb.Encoding.GZIP)
                calls.append(client.start("SendMessage", request))
                await trio.sleep(0.1)
            assert {status_in(await each.responses()).code for each in calls} == {pb.Code.OK}


def large_batch() -> Any:
    return pb.SendMessageRequest(messages=[send_request(message_group="g").messages[0] for _ in range(LARGE)])


@contextmanager
def slow_conversion(slices: float = 1.1) -> Iterator[list[str]]:
    """Make each step of a batch's conversion take time slices, and list the topics of the converted messages."""
    topics, read = [], incoming._read_message

    def slowly(message: Any, *rest: Any) -> Any:
        topics.append(message.topic.name)
        trio.lowlevel.current_clock().jump(slices * SLICE_S / PART_CALLS)
        return read(message, *rest)

    with patch.object(incoming, "_read_message", slowly):
        yield topics


@pytest.mark.parametrize("mode", [AccessMode.OFF, AccessMode.ENFORCE])
@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_a_large_batch_is_converted_in_steps_ahead_of_its_clients_later_sends(
    tmp_path: Path, mode: AccessMode, is_forwarded: bool
) -> None:
    async with grpc_rig(tmp_path, 3, mode=mode) as rig:
        client, headers = await rig.client(rig.follower if is_forwarded else rig.leader), headers_of("producer")
        invalid = large_batch()
        invalid.messages[-1].body = b""
        requests = [
            large_batch(),
            send_request(message_group="g"),
            invalid,
            large_batch(),
            send_request(message_group="g"),
        ]
        with slow_conversion(), at_most_per_pass(2 * PART_CALLS + 2, incoming, "_read_message"):
            calls = [client.start("SendMessage", request, headers=headers) for request in requests]
            responses = [(await each.responses())[0] for each in calls]
        assert responses.pop(2).status.code == pb.Code.MESSAGE_BODY_EMPTY
        assert [entry.offset for each in responses for entry in each.entries] == list(range(2 * LARGE + 2))
        assert not rig.broker().loop.turns.sequences and not (await rig.front()).handlers.sends._waiting


async def test_other_clients_do_not_wait_for_a_large_batch(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        await rig.create_topic("other")
        for topic in T, "other":  # the routes are then known
            await rig.ok("SendMessage", send_request(topic), who="root")
        client = await rig.client()
        with slow_conversion() as topics:
            batch = client.start("SendMessage", large_batch(), headers=headers_of("producer"))
            other = client.start("SendMessage", send_request("other"), headers=headers_of("root"))
            assert {status_in(await each.responses()).code for each in (batch, other)} == {pb.Code.OK}
        assert topics.index("other") < LARGE


async def test_a_batch_that_is_being_converted_keeps_its_order_in_a_transfer(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        client, old, front, read = await rig.client(), rig.broker(), await rig.front(), incoming.read_send_in_steps
        resume: list[Any] = []

        def held(*arguments: Any) -> Any:
            if not resume:
                yield resume.append
            return (yield from read(*arguments))

        with patch("broker.grpc.send.read_send_in_steps", held):
            calls = [client.start("SendMessage", each) for each in (large_batch(), send_request(message_group="g"))]
            await wait_until(lambda: resume and len(front.handlers.sends._waiting) == 2)
            assert await old.raft.transfer_and_wait(rig.follower) is None
            calls.append(client.start("SendMessage", send_request(message_group="g")))
            offsets = [entry.offset for each in calls for entry in (await each.responses())[0].entries]
            resume[0](None)
        await wait_until(lambda: not old.loop.turns.sequences)
        assert offsets == list(range(LARGE + 2))
        assert (await send(rig, send_request(message_group="g"))).offset == LARGE + 2


async def test_large_batches_keep_their_order_in_an_abandoned_transfer(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        client, front, dead = await rig.client(), await rig.front(), rig.follower
        await send(rig, send_request(message_group="g"))
        await rig.cluster.kill(dead)
        with slow_conversion(3.8):
            calls = [client.start("SendMessage", large_batch()) for _ in range(8)]
            await wait_until(lambda: len(front.handlers.sends._waiting) > 6)
            assert await rig.broker().raft.transfer_and_wait(dead) is not None
            offsets = [entry.offset for each in calls for entry in (await each.responses())[0].entries]
        assert offsets == list(range(1, 8 * LARGE + 1))


async def test_the_first_sends_create_a_topic_and_keep_their_order(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        client = await rig.client()
        streams = [client.start("SendMessage", send_request("new", message_group="g")) for _ in range(5)]
        assert [(await stream.responses())[0].entries[0].offset for stream in streams] == list(range(5))
        assert (await send(rig, send_request("new", message_group="g"))).offset == 5
