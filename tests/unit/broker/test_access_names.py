"""Requests that claim one topic or group and would touch another."""

from __future__ import annotations

import errno
import json
import zlib
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from broker.produce.retries import MESSAGE_GONE
from broker.service import LOG_UNAVAILABLE
from broker.state.topics import one_queue_topic
from broker.storage.key_index import index_key
from broker.storage.records import MAGIC_V1
from broker.turns import Turns
from dledger.group import RaftGroup
from dledger.store.verify import CHUNK_BYTES
from dledger.transport.wire import MESSAGE_BYTES_MAX
from quorate.access.config import AccessMode
from quorate.access.control import Principal
from quorate.remoting.codes import HALF_TOPIC, SCHEDULE_TOPIC, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.connection import Connection
from quorate.remoting.frames import FrameReader
from quorate.remoting.message import offset_msg_id
from quorate.remoting.message_codec import decode_stored_many, encode_batch_item, encode_record
from quorate.remoting.pop_info import PopInfo
from tests.support.broker.access_examples import long_names
from tests.support.broker.processor_rig import position_of
from tests.support.broker.secured import (
    HOUR_MS,
    NO_KEY,
    USERS,
    G,
    H,
    Request,
    Secured,
    T,
    U,
    commit,
    create_group,
    create_topic,
    end_transaction,
    heartbeat,
    pop,
    pull,
    secured,
    send,
    user,
)
from tests.support.broker.trims import SMALL, delete_all, log
from tests.support.env import wait_until
from tests.support.grpc.rig import grpc_rig, receive_request

Code = RequestCode


def stored(rig: Secured, topic: str) -> int:
    return rig.broker().state.queues.max_offset(topic, 0)


def view(position: int) -> Request:
    return Request(Code.VIEW_MESSAGE_BY_ID, {"offset": position, "topic": T})


def send_back(position: int) -> Request:
    return Request(Code.CONSUMER_SEND_MSG_BACK, {"group": G, "offset": position, "delayLevel": -1, "originTopic": T})


async def ask_edited(rig: Secured, who: str, request: Request, old: bytes, new: bytes) -> Command | None:
    """Sign a request, replace text in its header, and return the response, or None if the broker disconnects."""
    connection = await (await rig.client(new.decode())).connect(rig.cluster.address(rig.leader))
    write = connection.write

    def write_edited(_connection: Connection, data: bytes) -> None:
        ((_serialize, header, body),) = FrameReader().parse(data)
        assert old in header
        header = header.replace(old, new)
        write((4 + len(header) + len(body)).to_bytes(4) + len(header).to_bytes(4) + header + body)

    command = await rig.signed(who, request)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Connection, "write", write_edited)
        asked = connection.ask(command, trio.Event())
    await asked.event.wait()
    return asked.response


async def test_a_send_is_checked_under_the_name_that_stores_it(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        both = {**long_names(send(T)).ext, **send(U).ext}
        swapped = {**long_names(send(U)).ext, **send(T).ext}
        for node in (rig.leader, rig.follower):
            await rig.rejected("producer", Request(Code.SEND_MESSAGE_V2, both, b"x"), node)
            await rig.rejected("producer", Request(Code.SEND_MESSAGE, swapped, b"x"), node)
            await rig.rejected("producer", Request(Code.SEND_REPLY_MESSAGE, both, b"x"), node)
            await rig.rejected("producer", send(f"{T}-new"), node)
        twice = await ask_edited(rig, "producer", send(U), b'"b":', f'"b":"{T}","b":'.encode())
        assert twice is not None and twice.code == ResponseCode.NO_PERMISSION
        await ask_edited(rig, "producer", send(T), b'"b":', f'"b":"{U}","b":'.encode())
        assert stored(rig, U) == 1


async def test_a_refusal_for_a_position_names_no_topic(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        position = position_of(await rig.ok("root", send(U)))
        for request in (view(position), send_back(position)):
            response = await rig.ask("consumer", request)
            assert response.code == ResponseCode.NO_PERMISSION
            assert "User:consumer" in response.remark and U not in response.remark


async def test_a_header_with_two_codes_closes_the_connection(tmp_path: Path) -> None:
    """Otherwise a relayed request would reach the consumer under a code that was not checked."""
    async with secured(tmp_path) as rig:
        await rig.ok("consumer", heartbeat("c", {G: [T]}))
        request = Request(Code.GET_CONSUMER_RUNNING_INFO, {"consumerGroup": G, "clientId": "c"})
        assert await ask_edited(rig, "viewer", request, b'"flag":', b'"code":309,"flag":') is None
        assert rig.pushed_to(Code.CONSUME_MESSAGE_DIRECTLY) == []


async def test_properties_cannot_redirect_a_message(tmp_path: Path) -> None:
    redirect = f"REAL_TOPIC\x01{U}\x02REAL_QID\x010\x02RETRY_TOPIC\x01{U}\x02INNER_MULTI_DISPATCH\x01{U}\x02"
    async with secured(tmp_path) as rig:
        for properties in ("", "DELAY\x011\x02", "TIMER_DELAY_MS\x01100\x02"):
            await rig.ok("producer", send(T, redirect + properties))
        batch = send(body=encode_batch_item(0, b"inner", redirect.encode()))
        await rig.ok("producer", batch._replace(code=Code.SEND_BATCH_MESSAGE))
        half = await rig.ok("producer", send(T, f"{redirect}TRAN_MSG\x01true\x02", a=f"PG\x02{redirect}", f=4))
        await rig.ok("root", end_transaction(half))
        await wait_until(lambda: stored(rig, T) == 6)
        assert stored(rig, U) == 1


async def test_a_template_topic_needs_a_right(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        await rig.ok("root", create_topic(U, perm=7))
        await rig.rejected("topic-owner", send(f"{T}-new", c=U))
        await rig.ok("topic-owner", send(T, c=U))
        await rig.ok("topic-owner", send(f"{T}-new"))


async def test_every_user_may_send_traces_but_not_read_them(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        await rig.ok("consumer", send("RMQ_SYS_TRACE_TOPIC"))
        await rig.rejected(NO_KEY, send("RMQ_SYS_TRACE_TOPIC"))
        await rig.rejected("consumer", pull("RMQ_SYS_TRACE_TOPIC"))


async def test_a_prefix_rule_does_not_open_the_waiting_messages_of_all_topics(tmp_path: Path) -> None:
    ext = {"topic": SCHEDULE_TOPIC, "key": "key", "maxNum": 1, "beginTimestamp": 0, "endTimestamp": 2**62}
    async with secured(tmp_path) as rig:
        rig.set_users(user("prefix", "All *"), user("exact", "All *", f"Sub Topic:{SCHEDULE_TOPIC}"))
        await rig.ok("other", send(U, "DELAY\x0118\x02KEYS\x01key\x02"))
        for request in (pull(SCHEDULE_TOPIC, queueId=17), Request(Code.QUERY_MESSAGE, ext)):
            await rig.rejected("prefix", request)
            for who in ("exact", "root"):
                assert (await rig.ask(who, request)).code != ResponseCode.NO_PERMISSION


@pytest.mark.parametrize("is_cold", [False, True])
async def test_the_stored_topic_decides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_cold: bool) -> None:
    async with secured(tmp_path) as rig:
        await rig.ok("consumer", heartbeat("c", {G: [T]}))
        claim = f"REAL_TOPIC\x01{T}\x02"
        half = await rig.half(U)
        foreign = [half, *[await rig.ok("other", send(U, claim + more)) for more in ("", "DELAY\x0118\x02")]]
        own = await rig.ok("producer", send(T, "DELAY\x0118\x02"))
        if is_cold:
            reader = type(rig.broker().state.reader)
            monkeypatch.setattr(reader, "is_cold", lambda *_: True)
            monkeypatch.setattr(reader, "read_message", lambda *_, **_options: None)
        for sent in foreign:
            await rig.rejected("consumer", view(position_of(sent)))
            await rig.rejected("consumer", send_back(position_of(sent)), rig.follower)
            ext = {"consumerGroup": G, "clientId": "c", "msgId": sent.ext["msgId"], "topic": T}
            await rig.rejected("manager", Request(Code.CONSUME_MESSAGE_DIRECTLY, ext))
        await rig.rejected("producer", end_transaction(half, topic=T))
        await rig.rejected("topic-owner", Request(Code.RESUME_CHECK_HALF_MESSAGE, {"msgId": half.ext["msgId"]}))
        await rig.ok("consumer", view(position_of(own)))
        await rig.ok("consumer", send_back(position_of(own)))
        await rig.ok("other", end_transaction(half))
        await rig.rejected("consumer", pull(f"%DLQ%{G}"))


async def send_back_as_go(rig: Secured, position: int, at: str) -> int | None:
    """Return the response code, or None if the 3 s that the classic Go client waits pass without one."""
    command = await rig.signed("consumer", send_back(position))
    command.language = "GO"
    with trio.move_on_after(3):
        return (await (await rig.client()).invoke(rig.cluster.address(getattr(rig, at)), command, 40)).code
    return None


@pytest.mark.parametrize("at", ["leader", "follower"])
async def test_the_go_client_keeps_a_message_while_it_lacks_a_right(tmp_path: Path, at: str) -> None:
    """It takes any response to a send-back for success."""
    async with secured(tmp_path) as rig:
        position, consumer = position_of(await rig.ok("producer", send())), rig.users["consumer"]
        rig.set_users(user("consumer", f"Sub Topic:{T}"))
        assert await send_back_as_go(rig, position, at) is None
        rig.set_users(consumer)
        assert await send_back_as_go(rig, position, at) == ResponseCode.SUCCESS


@pytest.mark.parametrize("at", ["leader", "follower"])
async def test_the_go_client_gives_up_a_message_that_retention_has_removed(tmp_path: Path, at: str) -> None:
    async with secured(tmp_path) as rig:
        position = position_of(await rig.ok("root", send()))
        for _ in range(3):
            await rig.ok("root", send(body=bytes(600_000)))
        ext = {"topic": T, "readQueueNums": 1, "writeQueueNums": 1, "perm": 6, "attributes": "+reserve.bytes=1048576"}
        await rig.ok("root", Request(Code.UPDATE_AND_CREATE_TOPIC, ext))
        await wait_until(lambda: rig.broker().state.queues.min_offset(T, 0) > 1, limit=30, every=0.5)
        assert await send_back_as_go(rig, position, at) == ResponseCode.NO_PERMISSION


@pytest.mark.parametrize("is_hot", [True, False], ids=["hot", "cold"])
@pytest.mark.parametrize("bad_byte", [0, 50], ids=["size", "rest"])
async def test_a_disk_error_does_not_make_a_message_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_hot: bool, bad_byte: int
) -> None:
    async with secured(tmp_path) as rig:
        position, raft = position_of(await rig.ok("producer", send())), rig.broker().state.raft
        monkeypatch.setattr(raft, "is_hot", lambda _: is_hot)
        assert (await rig.ask("consumer", send_back(position + 1))).remark == f"{MESSAGE_GONE}, {position + 1}"
        driver = raft._driver
        file = driver.store._by_base[0].file
        pread = type(file).pread

        def failing(self: object, nbytes: int, offset: int) -> bytes:
            if self is file and offset <= position + bad_byte < offset + nbytes:
                raise OSError(errno.EIO, "Input/output error")
            return pread(self, nbytes, offset)

        async def failing_in_thread(self: object, nbytes: int, offset: int) -> bytes:
            await trio.lowlevel.checkpoint()
            return failing(self, nbytes, offset)

        monkeypatch.setattr(type(file), "pread", failing)
        monkeypatch.setattr(type(file), "pread_in_thread", failing_in_thread)
        monkeypatch.setattr(driver, "_transfer_leadership", trio.Event().wait)  # the node stays the leader
        assert (await rig.ask("consumer", send_back(position))).remark == LOG_UNAVAILABLE.message
        assert await send_back_as_go(rig, position, "leader") is None
        assert (await rig.ask("consumer", send_back(-1))).remark == f"{MESSAGE_GONE}, -1"


@pytest.mark.parametrize("action", ["send back", "view", "commit"])
async def test_a_large_message_with_unverified_checksums_is_not_gone(tmp_path: Path, action: str) -> None:
    """After a restart, the event loop can read the size of such a message, but only a thread can read all of it."""
    async with secured(tmp_path) as rig:
        body = bytes(3 * CHUNK_BYTES)
        half = send(T, "TRAN_MSG\x01true\x02PGROUP\x01PG\x02", body, a="PG", f=4)
        sent = await rig.ok("producer", half if action == "commit" else send(body=body))
        position, state = position_of(sent), rig.broker().state
        segment = state.raft._driver.store._by_base[0]
        segment.unverified = bytearray(b"\1") * -(-segment.nbytes // CHUNK_BYTES)
        assert state.reader.read_message(position) is None
        request = {"send back": send_back(position), "view": view(position)}.get(action) or end_transaction(sent)
        await rig.ok("root", request)


async def test_a_record_inside_a_body_is_not_a_message(tmp_path: Path) -> None:
    """Such a record could end in another user's message. Whether it is well-formed then shows that message's bytes."""

    def record(position: int, topic: str = T) -> bytes:
        return encode_record(0, 0, 0, position, 0, 0, bytes(8), 0, bytes(8), 0, 0, b"inner", topic.encode(), b"")

    async def responses(position: int) -> list[tuple[int, str]]:
        named = {"msgId": offset_msg_id(bytes(8), position), "consumerGroup": G, "topic": T, "clientId": "online"}
        codes = Code.CONSUME_MESSAGE_DIRECTLY, Code.RESUME_CHECK_HALF_MESSAGE
        requests = [view(position), send_back(position), *(Request(code, named) for code in codes)]
        got = [await rig.ask(who, request) for who in ("consumer", "manager") for request in requests]
        return [(each.code, each.remark.replace(str(position), "")) for each in got]

    async with secured(tmp_path) as rig:
        for topic in T, HALF_TOPIC:
            first, second = [position_of(await rig.ok("producer", send(body=record(0, topic)))) for _ in range(2)]
            position = 2 * second - first + (await rig.ok("root", view(first))).body.index(record(0, topic))
            await rig.ok("producer", send(body=record(position, topic)))
            assert rig.broker().state.reader.read_message(position) == record(position, topic)
            with patch("broker.state.reader.decode_record", side_effect=AssertionError("its duration shows them too")):
                assert await responses(position) == await responses(position + 1)


async def test_every_message_of_an_entry_is_found_by_its_position(tmp_path: Path) -> None:
    sizes = [1, 70_000, *[100] * 700, 200_000, 1]
    batch = b"".join(encode_batch_item(0, bytes(size), b"") for size in sizes)
    async with secured(tmp_path) as rig:
        sent = await rig.ok("producer", send(body=batch, m="true"))
        positions, reader = [int(each[-16:], 16) for each in sent.ext["msgId"].split(",")], rig.broker().state.reader
        assert all(reader.read_message(position, is_named=True) for position in positions)
        assert len(positions) == len(sizes)


async def test_a_record_inside_a_body_cannot_make_the_broker_read_the_whole_log(tmp_path: Path) -> None:
    head = (MESSAGE_BYTES_MAX + 1).to_bytes(4) + MAGIC_V1.to_bytes(4)
    async with secured(tmp_path) as rig:
        first = position_of(await rig.ok("producer", send(body=head)))
        position = first + (await rig.ok("root", view(first))).body.index(head)
        with patch.object(RaftGroup, "read_cold", side_effect=AssertionError):
            assert (await rig.ask("consumer", view(position))).remark.startswith("can not find message")


def colliding_key(topic: str, wanted: int) -> str:
    """Return a key of the letters `b` and `c` that has the hash `wanted` in the topic. CRC-32 is linear."""
    plain = b"b" * 64
    rows: list[tuple[int, int]] = []

    def reduce(value: int, flips: int) -> tuple[int, int]:
        for other, other_flips in rows:
            if value ^ other < value:
                value, flips = value ^ other, flips ^ other_flips
        return value, flips

    for at in range(64):
        rows.append(reduce(zlib.crc32(plain[:at] + b"c" + plain[at + 1 :]) ^ zlib.crc32(plain), 1 << at))
    flips = reduce(wanted ^ index_key(topic.encode(), plain), 0)[1]
    return "".join("bc"[flips >> at & 1] for at in range(64))


async def test_a_key_with_the_hash_of_another_topic_finds_nothing(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        await rig.ok("other", send(U, "KEYS\x01salary\x02"))
        key = colliding_key(T, index_key(U.encode(), b"salary"))
        assert rig.broker().state.index.lookup(T, key, 1, 0, 2**62)
        ext = {"topic": T, "key": key, "maxNum": 1, "beginTimestamp": 0, "endTimestamp": 2**62}
        assert (await rig.ask("consumer", Request(Code.QUERY_MESSAGE, ext))).code == ResponseCode.QUERY_NOT_FOUND


async def test_a_key_with_the_same_hash_in_another_topic_hides_no_message(tmp_path: Path) -> None:
    """Otherwise a user could keep others from finding their messages, and learn their keys from its own queries."""
    async with secured(tmp_path) as rig:
        key = colliding_key(T, index_key(U.encode(), b"salary"))
        await rig.ok("producer", send(T, f"KEYS\x01{key}\x02", b"mine"))
        await rig.ok("other", send(U, "KEYS\x01salary\x02"))
        ext = {"topic": T, "key": key, "maxNum": 1, "beginTimestamp": 0, "endTimestamp": 2**62}
        response = await rig.ok("consumer", Request(Code.QUERY_MESSAGE, ext))
        assert [each.body for each in decode_stored_many(response.body)] == [b"mine"]


async def test_a_message_with_many_keys_of_one_hash_is_one_result_of_the_index(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        position = position_of(await rig.ok("other", send(U, f"KEYS\x01{' '.join(['salary'] * 100)}\x02")))
        found = rig.broker().state.index.scan({index_key(U.encode(), b"salary")}, 2**62, 0, 2**62)
        assert [each for each, is_match in found if is_match] == [position]


async def test_a_search_in_all_topics_leaves_out_those_of_other_users(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        for name, topic in ("producer", T), ("other", U):
            await rig.ok(name, send(topic, "KEYS\x01salary\x02", name.encode()))
        index = rig.broker().state.index
        with patch.object(index, "scan", side_effect=index.scan) as scan:
            response = await rig.ok("other", Request(Code.FIND_MESSAGES, {"key": "salary", "maxNum": 9}))
        assert [each.body for each in decode_stored_many(response.body)] == [b"other"]
        assert index_key(T.encode(), b"salary") not in scan.call_args.args[0]


async def test_a_search_in_all_topics_includes_each_one_that_its_user_may_read(tmp_path: Path) -> None:
    names = [T, f"{T}-2", U, f"%DLQ%{G}", *(f"%RETRY%{each}" for each in (G, H, f"{G}-2", f"{G}+{T}", f"{G}_{T}"))]
    async with secured(tmp_path) as rig:
        for name in names:
            await log(rig.cluster.nodes[rig.leader], "topic_put", one_queue_topic(name))
        access = rig.broker().access
        for principal in (Principal(each.name, "") for each in USERS if not each.is_super):
            readable = {name for name in names if access.may_read_topic(principal, name)}
            assert readable <= set(access.candidates_to_read(principal)), principal
        assert set(access.candidates_to_read(Principal("consumer", ""))) == {T, f"%RETRY%{G}", f"%RETRY%{G}+{T}"}


async def test_every_name_in_a_request_is_checked(tmp_path: Path) -> None:
    def ack(group: str, topic: str, kind: str = "0") -> dict[str, object]:
        return {"consumerGroup": group, "topic": topic, "retry": kind, "so": 0, "q": 0, "pt": 1, "b": "AQ=="}

    def receipt(topic: str, kind: str) -> dict[str, object]:
        info = PopInfo(0, 1, HOUR_MS, 0, kind, "broker-a", 0, 0)
        return {"consumerGroup": G, "topic": topic, "queueId": 0, "offset": 0, "extraInfo": str(info)}

    queues = [{"topic": topic, "brokerName": "broker-a", "queueId": 0} for topic in (T, U)]
    topics = [{"topicName": name} for name in (f"{T}-new", U)]
    groups = [{"groupName": name} for name in (f"{G}-new", H)]
    claim = {"consumerGroup": G, "topic": T}
    requests = [
        ("topic-owner", send(T)._replace(code=Code.SEND_REPLY_MESSAGE_V2)),
        ("consumer", Request(Code.UNREGISTER_CLIENT, {"consumerGroup": H, "clientID": "unused"})),
        ("consumer", pull(U, sysFlag=5, commitOffset=1)),
        ("consumer", pull(T, "new-group", sysFlag=5, commitOffset=1)),
        ("consumer", Request(Code.BATCH_ACK_MESSAGE, claim, {"acks": [ack(G, T), ack(H, T)]})),
        ("consumer", Request(Code.BATCH_ACK_MESSAGE, claim, {"acks": [ack(G, T), ack(G, U, "2")]})),
        ("consumer", Request(Code.ACK_MESSAGE, receipt(U, "2"))),
        ("consumer", Request(Code.ACK_MESSAGE, receipt(f"%RETRY%{H}+{T}", "2"))),
        ("consumer", Request(Code.LOCK_BATCH_MQ, claim, {"consumerGroup": G, "clientId": "c", "mqSet": queues})),
        ("consumer", Request(Code.GET_CONSUME_STATS, {**claim, "topicList": f"{T};{U}"})),
        ("topic-owner", Request(Code.UPDATE_AND_CREATE_TOPIC_LIST, claim, {"topicConfigList": topics})),
        ("group-owner", Request(Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, claim, {"groupConfigList": groups})),
        ("manager", Request(Code.CLONE_GROUP_OFFSET, {"srcGroup": H, "destGroup": G, "topic": T})),
        ("manager", Request(Code.CLONE_GROUP_OFFSET, {"srcGroup": f"{G}-source", "destGroup": G})),
    ]
    async with secured(tmp_path) as rig:
        await rig.ok("root", commit(U, f"{G}-source", 1))
        for who, request in requests:
            await rig.rejected(who, request)
        handle = (await rig.ok("other", send(U, "TIMER_DELAY_SEC\x01600\x02"))).ext["recallHandle"]
        response = await rig.ask("producer", Request(Code.RECALL_MESSAGE, {"topic": T, "recallHandle": handle}))
        assert (response.code, rig.broker().state.timers.recalled_count) == (ResponseCode.ILLEGAL_OPERATION, 0)


async def test_a_refused_clone_names_no_topic_that_the_request_did_not(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        await rig.ok("root", commit(U, f"{G}-source", 1))
        code, groups = RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": f"{G}-source", "destGroup": G}
        assert U not in await rig.rejected("manager", Request(code, groups))
        assert U in await rig.rejected("manager", Request(code, {**groups, "topic": U}))


async def test_a_retry_topic_belongs_to_the_group_in_its_name(tmp_path: Path) -> None:
    async with secured(tmp_path) as rig:
        rig.set_users(user("all-topics", "All Topic:*", f"Sub Group:{H}"))
        await rig.ok("consumer", send(f"%RETRY%{G}", a="CLIENT_INNER_PRODUCER"))
        await rig.ok("consumer", pull(f"%RETRY%{G}"))
        await rig.ok("consumer", Request(Code.GET_MAX_OFFSET, {"topic": f"%RETRY%{G}", "queueId": 0}))
        await rig.rejected("all-topics", send(f"%RETRY%{G}", a=H))
        await rig.rejected("all-topics", pull(f"%RETRY%{G}", H))
        await rig.rejected("all-topics", pull(f"%RETRY%{G}+{T}", H))
        await rig.rejected("consumer", pull(f"%RETRY%{G}+{U}"))
        await rig.rejected("consumer", pull(f"%RETRY%{G}_{U}"))


async def test_a_pop_retry_topic_is_not_shared_with_a_group_of_the_same_name(tmp_path: Path) -> None:
    twin, name = f"{G}_{T}", f"%RETRY%{G}_{T}"
    async with secured(tmp_path) as rig:
        rig.set_users(user("twin", f"Sub Group:{twin}"))
        await rig.ok("root", send(name, body=b"retry"))
        await rig.ok("root", commit(name))  # as in a store that was imported from RocketMQ
        await rig.settle()
        await rig.ok("consumer", pull(name))
        await rig.rejected("twin", send(name))
        await rig.rejected("twin", pull(name, twin))
        await rig.ok("root", create_group(twin))
        await rig.rejected("consumer", pull(name))
        popped = await rig.ok("consumer", pop(maxMsgNums=32))
        assert [message.body for message in decode_stored_many(popped.body)] == [b"payload"]


@pytest.mark.parametrize("properties", [f"RETRY_TOPIC\x01{U}\x02", "", "1ST_POP_TIME\x011\x02"])
@pytest.mark.parametrize("history", ["group, send, delete", "group, delete, send", "topic, send"])
async def test_the_retry_topic_of_a_missing_group_is_no_pop_retry_topic_of_another(
    tmp_path: Path, history: str, properties: str
) -> None:
    twin, name = f"{G}_{T}", f"%RETRY%{G}_{T}"
    requests = {
        "group": create_group(twin),
        "topic": create_topic(name),
        "send": send(name, properties, b"secret"),
        "delete": Request(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": twin}),
    }
    async with secured(tmp_path) as rig:
        await rig.ask("consumer", commit(name))
        await rig.ok("consumer", commit())
        for step in history.split(", "):
            await rig.ok("root", requests[step])
        await rig.settle()
        assert await rig.broker().retry_migration._adopt(name)
        for request in (pull(name), commit(name), pop(name)):
            await rig.rejected("consumer", request)
        popped = await rig.ok("consumer", pop(maxMsgNums=32))
        assert [message.body for message in decode_stored_many(popped.body)] == [b"payload"]


async def test_a_request_that_waits_for_its_turn_gains_no_retry_topic_of_a_new_group(tmp_path: Path) -> None:
    name, waiting = f"%RETRY%{G}_{T}", []
    window = {"consumerGroup": G, "topic": name, "queueId": 0, "writer": "w", "clientID": "c", "startOffset": 0}
    async with secured(tmp_path) as rig:
        with patch.object(Turns, "take", lambda _turns, _principal, serve, _nbytes=0: waiting.append(serve)):
            responses = rig.in_background("consumer", Request(Code.OPEN_WINDOW, window))
            await wait_until(lambda: waiting)
        await rig.ok("root", heartbeat("twin", {f"{G}_{T}": [U]}))
        await wait_until(lambda: rig.broker().state.topics.get(name))
        waiting[0](None)
        await rig.settle()
        await wait_until(lambda: responses)
        assert responses[0].code == ResponseCode.NO_PERMISSION


async def test_a_receive_that_waits_for_a_retry_topic_takes_it_from_no_new_group(tmp_path: Path) -> None:
    name = f"%RETRY%{G}_{T}"
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(rig.call, "ReceiveMessage", receive_request(topic=name), "", "consumer")
            await wait_until(lambda: len(rig.broker().pop_waits))
            await rig.admin(Code.HEART_BEAT, {}, json.dumps(heartbeat("twin", {f"{G}_{T}": [U]}).body).encode())
            await rig.admin(Code.SEND_MESSAGE_V2, send(name).ext, b"retry")
        assert rig.broker().state.topics.get(name)
        assert not rig.broker().state.offsets.row_of(G, name)


async def test_a_retry_topic_stays_private_while_its_deletion_is_uncommitted(tmp_path: Path) -> None:
    name = f"%RETRY%{G}_{T}"
    async with secured(tmp_path) as rig:
        await rig.ok("root", send(name, body=b"secret"))
        rig.broker().state.topics.stage_change(name, None)
        assert (await rig.ask("consumer", pull(name))).code == ResponseCode.NO_PERMISSION
        rig.broker().state.topics.discard_change(name)


@pytest.mark.parametrize("is_own", [False, True])
async def test_a_java_consumer_registers_whoever_has_the_name_of_its_v1_retry_topic(
    tmp_path: Path, is_own: bool
) -> None:
    name = f"%RETRY%{G}_{T}"
    async with secured(tmp_path) as rig:
        await rig.ok("root", create_topic(name))
        await rig.ok("root", commit(name) if is_own else create_group(f"{G}_{T}"))
        await rig.settle()
        await rig.ok("consumer", heartbeat("c", {G: [T, name]}))
        assert set(rig.broker().clients.consumer_group(G).subscriptions) == ({T, name} if is_own else {T})


async def test_a_pop_in_audit_mode_gains_no_access_to_the_retry_topic_of_a_missing_group(tmp_path: Path) -> None:
    name = f"%RETRY%{G}_{T}"
    async with secured(tmp_path, AccessMode.AUDIT) as rig:
        await rig.ok("root", send(name, body=b"secret"))
        assert b"secret" not in bytes((await rig.ok("consumer", pop(maxMsgNums=32, queueId=-1))).body)
        await rig.settle()
        assert not rig.broker().state.offsets.readers_of(name)


STAYS_UNREAD = "retry topic stays unread"


@pytest.mark.parametrize("is_ambiguous", [False, True])
async def test_old_pop_retries_go_to_no_group_if_they_may_be_of_another_topic(
    tmp_path: Path, caplog, is_ambiguous: bool
) -> None:
    topic = f"eu_{U}" if is_ambiguous else "eu_missing"
    async with secured(tmp_path, AccessMode.OFF) as rig:
        for request in create_topic(topic), commit(topic), send(f"%RETRY%{G}_{topic}", "1ST_POP_TIME\x011\x02", e=0):
            await rig.ok("root", request)
        await rig.settle()
    async with secured(tmp_path) as rig:
        is_given = partial(rig.broker().state.offsets.has_offsets, G, f"%RETRY%{G}_{topic}")
        await wait_until(lambda: is_given() or STAYS_UNREAD in caplog.text)
        assert is_given() != is_ambiguous


@pytest.mark.parametrize("is_full", [False, True])
async def test_a_v1_retry_topic_is_read_if_a_message_must_be_a_pop_retry(tmp_path: Path, caplog, is_full: bool) -> None:
    """A pull retry with full properties lacks RETRY_TOPIC too, and a POP retry may have one from its producer."""
    name = f"%RETRY%{G}_{T}"
    async with secured(tmp_path, AccessMode.OFF) as rig:
        await rig.ok("root", commit())
        for more in ("RETRY_TOPIC\x01upstream\x02", f"padding\x01{'x' * 32_600}\x02" * is_full):
            await rig.ok("root", send(name, f"1ST_POP_TIME\x011\x02{more}", b"old", e=0))
        await rig.settle()
    async with secured(tmp_path) as rig:
        await wait_until(lambda: rig.broker().state.offsets.has_offsets(G, name) or STAYS_UNREAD in caplog.text)
        popped = await rig.ok("consumer", pop(maxMsgNums=32, queueId=-1))
        assert bytes(popped.body).count(b"old") == (0 if is_full else 2)


@pytest.mark.parametrize("outcome", [8, 12])
async def test_only_a_producer_of_the_topic_learns_how_a_transaction_has_ended(tmp_path: Path, outcome: int) -> None:
    async with secured(tmp_path, group=SMALL) as rig:
        half = await rig.half(U, "other")
        await rig.ok("other", end_transaction(half, commitOrRollback=outcome))
        for guess in (8, 12):
            await rig.rejected("producer", end_transaction(half, commitOrRollback=guess))
        await rig.ok("other", end_transaction(half, commitOrRollback=outcome))
        assert "before" in (await rig.ask("other", end_transaction(half, commitOrRollback=20 - outcome))).remark
        await delete_all(rig.cluster.nodes[rig.leader])
        for guess in (8, 12):
            assert "Find prepared" in (await rig.ask("other", end_transaction(half, commitOrRollback=guess))).remark
