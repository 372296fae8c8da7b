"""Send processor: each check with its response code, and what is stored for what was sent."""

from __future__ import annotations

import json
import zlib
from array import array
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from broker.service import DISK_FULL, Failure, ignore_result
from broker.state.staging import Staged
from broker.storage.key_index import index_key
from broker.storage.records import decode_record
from quorate.remoting.bodies import SubscriptionGroupConfig, TopicConfig
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.frames import FrameReader, decode_frame
from quorate.remoting.message import tags_code
from quorate.remoting.message_codec import decode_stored, encode_batch_item
from tests.support.broker.memory import MemoryConnection
from tests.support.broker.processor_rig import position_of
from tests.support.broker.state_kit import (
    START_MS,
    Node,
    copy_entries,
    frame_of,
    make_node,
    send_backs_of,
    send_fields,
    tables_of,
)
from tests.support.trees import TESTS

VECTORS = TESTS / "vectors" / "transcripts.json"


def with_topic(node: Node, name: str, *, queues: int = 4, **fields: Any) -> None:
    config = TopicConfig(topic_name=name, read_queue_nums=queues, write_queue_nums=queues, **fields)
    node.state.proposer.propose_op(("topic_put", config), ignore_result)
    node.settle()


def stored(node: Node, topic: str, queue_id: int, offset: int) -> Any:
    """The stored message at a queue offset, decoded by the independent codec."""
    units = node.state.queues.units(topic, queue_id, offset, 1)
    data = node.state.reader.read_message(int.from_bytes(units[:8]))
    assert data is not None
    return decode_stored(data, check_crc=True)


def test_a_send_is_answered_after_commit_and_stored_with_all_fields(node: Node) -> None:
    with_topic(node, "T")
    properties = "UNIQ_KEY\x01ABC\x02TAGS\x01TagA\x02KEYS\x01k1 k2\x02x\x01ä\x02"
    opaque = node.put("T", b"body", properties, queue_id=2, flag=7)
    node.group.seal()
    assert node.answers() == {}
    assert node.state.queues.max_offset("T", 2) == 0
    node.group.commit()
    answer = node.answers()[opaque]
    message = stored(node, "T", 2, 0)
    assert answer.code == ResponseCode.SUCCESS
    assert answer.ext == {
        "msgId": f"0A00000100002A9F{message.physical_offset:016X}",
        "queueId": "2",
        "queueOffset": "0",
        "transactionId": "ABC",
        "MSG_REGION": "DefaultRegion",
        "TRACE_ON": "true",
    }
    assert (message.topic, message.queue_id, message.body, message.flag) == ("T", 2, b"body", 7)
    assert message.properties == {
        "UNIQ_KEY": "ABC",
        "TAGS": "TagA",
        "KEYS": "k1 k2",
        "x": "ä",
        "CLUSTER": "DefaultCluster",
        "MSG_REGION": "DefaultRegion",
        "TRACE_ON": "true",
    }
    assert message.born_timestamp == START_MS - 5
    assert message.store_timestamp == START_MS
    unit = node.state.queues.units("T", 2, 0, 1)
    assert int.from_bytes(unit[12:], signed=True) == tags_code("TagA")
    for key in ("ABC", "k1", "k2"):
        assert node.state.index.lookup("T", key, 10, 0, 1 << 50) == [message.physical_offset]
    assert node.conn.flushes == 1


def rows_of(staged: Staged) -> tuple[Any, ...]:
    """Everything that an entry of messages does to the tables."""
    units = [(queue.topic, queue.queue_id, parts) for queue, parts in staged.by_queue.items()]
    return units, staged.count, staged.store_ms, staged.hashes, staged.positions, staged.dedup_rows


def test_all_three_places_that_stage_a_message_give_the_same_bytes_and_rows(tmp_path: Path) -> None:
    """They are written out one by one for speed: plain sends and batches, all others, and followers."""
    body, properties = b"body" * 300, "TAGS\x01TagB\x02KEYS\x01k1 k2\x02UNIQ_KEY\x01K1\x02WAIT\x01true\x02"
    found = {}
    for way in ("ordinary", "slow", "batch"):
        node = make_node(tmp_path / way)
        with_topic(node, "T")
        node.send_now("T", b"warm", "UNIQ_KEY\x01w\x02")
        if way == "slow":
            node.send._service.plain_topics.clear()
        if way == "batch":
            node.put(
                "T",
                batch_body((body, properties)),
                code=RequestCode.SEND_BATCH_MESSAGE,
                batch=True,
                queue_id=1,
                sys_flag=1,
            )
        else:
            node.put("T", body, properties, queue_id=1, sys_flag=1)
        node.group.seal()
        entry = node.group.entries[-1]
        found[way] = bytes(entry.body), rows_of(entry.staged)
    follower = make_node(tmp_path / "follower", leading=False)
    for entry in node.group.entries:
        follower.group.receive(entry)
    entry = follower.group.entries[-1]
    found["follower"] = bytes(entry.body), rows_of(entry.staged)
    assert found["ordinary"][1][1] == 1
    for way, result in found.items():
        assert result == found["ordinary"], way


@pytest.mark.parametrize(
    ("properties", "expected"),
    [
        ("", {}),
        ("a\x011", {"a": "1"}),
        ("MYTAGS\x01x\x02a\x011\x02", {"MYTAGS": "x", "a": "1"}),
        ("X_UNIQ_KEY\x01x\x02", {"X_UNIQ_KEY": "x"}),
        ("TAGS\x01first\x02TAGS\x01second\x02", {"TAGS": "second"}),
    ],
)
def test_missing_unique_key_is_made_and_odd_properties_are_read_whole(
    node: Node, properties: str, expected: dict[str, str]
) -> None:
    with_topic(node, "T")
    node.send_now("T", b"warm", "UNIQ_KEY\x01w\x02")
    answer = node.send_now("T", b"b", properties)
    message = stored(node, "T", 0, 1)
    unique = message.properties.pop("UNIQ_KEY")
    assert answer.ext["transactionId"] == unique
    assert len(unique) == 32
    for name in ("CLUSTER", "MSG_REGION", "TRACE_ON"):
        message.properties.pop(name)
    assert message.properties == expected
    code = int.from_bytes(node.state.queues.units("T", 0, 1, 1)[12:], signed=True)
    assert code == tags_code(expected.get("TAGS"))


REFUSALS = [
    (
        "queue too large",
        {"topic": "T", "queue_id": 99},
        ResponseCode.INVALID_PARAMETER,
        "request queueId[99] is illegal, TopicConfig [topicName=T, ",
    ),
    (
        "forbidden",
        {"topic": "SCHEDULE_TOPIC_XXXX"},
        ResponseCode.NO_PERMISSION,
        "Sending message to topic[SCHEDULE_TOPIC_XXXX] is forbidden.",
    ),
    ("half topic", {"topic": "RMQ_SYS_TRANS_HALF_TOPIC"}, ResponseCode.NO_PERMISSION, "Sending message to topic"),
    (
        "illegal name",
        {"topic": "bad topic!"},
        ResponseCode.INVALID_PARAMETER,
        "The specified topic contains illegal characters, allowing only",
    ),
    ("blank name", {"topic": " "}, ResponseCode.INVALID_PARAMETER, "The specified topic is blank."),
    (
        "long name",
        {"topic": "T" * 128},
        ResponseCode.INVALID_PARAMETER,
        "The specified topic is longer than topic max length.",
    ),
    ("empty body", {"topic": "T", "body": b""}, ResponseCode.MESSAGE_ILLEGAL, "the message is illegal"),
    (
        "large body",
        {"topic": "T", "body": bytes(4 * 1024 * 1024 + 1)},
        ResponseCode.MESSAGE_ILLEGAL,
        "the message is illegal",
    ),
    (
        "properties",
        {"topic": "T", "properties": "a\x01" + "x" * 32_767 + "\x02"},
        ResponseCode.MESSAGE_ILLEGAL,
        "the message is illegal",
    ),
    (
        "prepared flag",
        {"topic": "T", "sys_flag": 4},
        ResponseCode.MESSAGE_ILLEGAL,
        "a transactional message needs the property TRAN_MSG=true",
    ),
    (
        "half batch",
        {"topic": "T", "batch": True, "properties": "TRAN_MSG\x01true\x02"},
        ResponseCode.MESSAGE_ILLEGAL,
        "transactional",
    ),
    (
        "timer",
        {"topic": "T", "properties": "TIMER_DELAY_SEC\x01x\x02"},
        ResponseCode.MESSAGE_ILLEGAL,
        "timer message illegal",
    ),
    (
        "no template",
        {"topic": "U", "template": "Nope"},
        ResponseCode.TOPIC_NOT_EXIST,
        "topic[U] not exist, apply first please!",
    ),
    ("batch to retry", {"topic": "%RETRY%g", "batch": True}, ResponseCode.MESSAGE_ILLEGAL, "retry topic"),
    (
        "delayed batch",
        {"topic": "T", "batch": True, "properties": "DELAY\x011\x02"},
        ResponseCode.MESSAGE_ILLEGAL,
        "delayed",
    ),
    (
        "broken batch",
        {"topic": "T", "batch": True, "body": b"\0\0\0\x50abc"},
        ResponseCode.MESSAGE_ILLEGAL,
        "the batch is illegal",
    ),
]


@pytest.mark.parametrize(
    ("fields", "code", "remark"), [case[1:] for case in REFUSALS], ids=[case[0] for case in REFUSALS]
)
def test_an_invalid_send_is_rejected_and_changes_nothing(
    node: Node, fields: dict[str, Any], code: int, remark: str
) -> None:
    with_topic(node, "T")
    node.send_now("T", b"warm")
    before = tables_of(node.state)
    answer = node.send_now(**fields)
    assert (answer.code, answer.ext) == (code, {"MSG_REGION": "DefaultRegion", "TRACE_ON": "true"})
    assert answer.remark is not None
    assert remark in answer.remark
    if "%RETRY%" not in fields["topic"]:
        assert tables_of(node.state)["bounds"] == before["bounds"]


def test_remark_of_a_wrong_queue_id_is_rocketmqs(node: Node) -> None:
    with_topic(node, "TopicTest")
    answer = node.send_now("TopicTest", queue_id=99)
    assert answer.remark == (
        "request queueId[99] is illegal, TopicConfig [topicName=TopicTest, readQueueNums=4, writeQueueNums=4, "
        "perm=RW-, topicFilterType=SINGLE_TAG, topicSysFlag=0, order=false, attributes={}] Producer: 10.0.0.5:50001"
    )


def test_a_missing_field_is_answered_with_1(node: Node) -> None:
    opaque = node.request(RequestCode.SEND_MESSAGE_V2, {"a": "PG", "b": "T"}, b"x")
    assert node.answers()[opaque].code == ResponseCode.SYSTEM_ERROR


def test_one_way_sends_are_stored_and_never_answered(node: Node) -> None:
    with_topic(node, "T")
    node.put("T", b"1", oneway=True)
    node.put("T", b"2", oneway=True)
    node.put("bad topic!", b"3", oneway=True)
    node.settle()
    assert node.answers() == {}
    assert node.state.queues.max_offset("T", 0) == 2


def test_unknown_topic_is_created_in_the_log_before_the_send(node: Node) -> None:
    first = node.put("Auto", b"1", template_queues=4, queue_id=3)
    second = node.put("Auto", b"2", queue_id=3)
    node.group.seal()
    assert [entry.count for entry in node.group.entries] == [0]
    assert node.state.topics.get("Auto") is None
    node.group.commit()
    assert node.state.topics.get("Auto") == TopicConfig(topic_name="Auto", read_queue_nums=4, write_queue_nums=4)
    node.settle()
    answers = node.answers()
    assert [answers[opaque].ext["queueOffset"] for opaque in (first, second)] == ["0", "1"]
    assert stored(node, "Auto", 3, 0).body == b"1"


def test_created_queues_are_bounded_by_the_template(node: Node) -> None:
    node.send_now("Few", template_queues=2)
    node.send_now("Many", template_queues=64)
    assert [node.state.topics.committed[name].write_queue_nums for name in ("Few", "Many")] == [2, 8]


def test_creation_switched_off(tmp_path: Path) -> None:
    node = make_node(tmp_path, auto_create_topic=False)
    answer = node.send_now("TopicNew")
    assert answer.code == ResponseCode.TOPIC_NOT_EXIST
    assert answer.remark.startswith("topic[TopicNew] not exist, apply first please!\n")
    assert "TBW102" not in node.state.topics.committed
    assert node.send_now("%RETRY%group").code == ResponseCode.SUCCESS


def test_parked_sends_are_answered_14_when_the_creation_is_cut(node: Node) -> None:
    opaque = node.put("Auto", b"1")
    node.group.cut()
    assert node.answers()[opaque].code == ResponseCode.SERVICE_NOT_AVAILABLE
    assert node.send_now("Auto", b"1").code == ResponseCode.SUCCESS


def test_parked_sends_are_bounded(tmp_path: Path) -> None:
    node = make_node(tmp_path, max_parked_sends=2)
    opaques = [node.put("Auto", bytes([65 + number])) for number in range(3)]
    assert node.answers()[opaques[2]].code == ResponseCode.SYSTEM_BUSY
    node.settle()
    answers = node.answers()
    assert [answers[opaque].code for opaque in opaques[:2]] == [ResponseCode.SUCCESS, ResponseCode.SUCCESS]


def test_a_change_of_the_topic_holds_its_sends_and_keeps_their_order(node: Node) -> None:
    with_topic(node, "T", queues=4)
    node.send_now("T", b"0", queue_id=3)
    fewer = TopicConfig(topic_name="T", read_queue_nums=2, write_queue_nums=2)
    node.state.proposer.propose_op(("topic_put", fewer), ignore_result)
    refused = node.put("T", b"1", queue_id=3)
    first = node.put("T", b"2", queue_id=1)
    second = node.put("T", b"3", queue_id=1)
    assert node.answers() == {}
    node.settle()
    answers = node.answers()
    assert answers[refused].code == ResponseCode.INVALID_PARAMETER
    assert [answers[opaque].ext["queueOffset"] for opaque in (first, second)] == ["0", "1"]


def test_a_deleted_topic_starts_again_at_0(node: Node) -> None:
    node.send_now("T", b"old")
    assert node.state.queues.max_offset("T", 0) == 1
    node.state.proposer.propose_op(("topic_del", "T"), ignore_result)
    opaque = node.put("T", b"new")
    node.settle()
    assert node.answers()[opaque].ext["queueOffset"] == "0"
    assert stored(node, "T", 0, 0).body == b"new"


def test_negative_queue_id_takes_a_random_write_queue(node: Node) -> None:
    with_topic(node, "T")
    seen = {node.send_now("T", b"%d" % number, queue_id=-1).ext["queueId"] for number in range(40)}
    assert seen == {"0", "1", "2", "3"}


def test_long_header_names_and_small_differences(node: Node) -> None:
    with_topic(node, "T")
    ext = {
        "producerGroup": "PG",
        "topic": "T",
        "defaultTopic": "TBW102",
        "defaultTopicQueueNums": "4",
        "queueId": "2",
        "sysFlag": "0",
        "bornTimestamp": "1700000000000",
        "flag": "0",
        "properties": "",
        "batch": "false",
    }
    opaque = node.request(RequestCode.SEND_MESSAGE, ext, b"v1")
    node.settle()
    assert node.answers()[opaque].ext["queueId"] == "2"


# ------------------------------------------------------------------------------------------------------------- batches


def batch_body(*items: tuple[bytes, str]) -> bytes:
    return b"".join(encode_batch_item(0, body, properties.encode()) for body, properties in items)


def test_a_batch_is_stored_as_ordinary_messages(node: Node) -> None:
    with_topic(node, "T")
    node.send_now("T", b"before", queue_id=1)
    body = batch_body((b"one", "KEYS\x01a\x02UNIQ_KEY\x01U1\x02"), (b"two", "TAGS\x01TagA"), (b"three", ""))
    answer = node.send_now("T", body, code=RequestCode.SEND_BATCH_MESSAGE, queue_id=1, batch=True)
    messages = [stored(node, "T", 1, offset) for offset in (1, 2, 3)]
    assert answer.ext["queueOffset"] == "1"
    assert "transactionId" not in answer.ext
    assert answer.ext["msgId"] == ",".join(f"0A00000100002A9F{message.physical_offset:016X}" for message in messages)
    assert [message.body for message in messages] == [b"one", b"two", b"three"]
    assert messages[0].properties["UNIQ_KEY"] == "U1"
    assert all(message.properties["CLUSTER"] == "DefaultCluster" for message in messages)
    assert messages[1].properties["TAGS"] == "TagA"
    assert len({message.properties["UNIQ_KEY"] for message in messages}) == 3


@pytest.mark.parametrize("batched", [False, True])
def test_nothing_is_taken_from_the_properties_of_the_message_before(node: Node, tmp_path: Path, batched: bool) -> None:
    """What the last property string means is remembered around its UNIQ_KEY, by leader and follower."""
    with_topic(node, "T")
    usual = "WAIT\x01true\x02UNIQ_KEY\x01{}\x02TAGS\x01x\x02"
    layouts = [
        (usual, [], "x"),
        (usual, [], "x"),
        ("WAIT\x01true\x02UNIQ_KEY\x01{}\x02KEYS\x01k1\x02TAGS\x01x\x02", ["k1"], "x"),
        (usual, [], "x"),
        ("KEYS\x01kkkk\x02UNIQ_KEY\x01{}\x02TAGS\x01x\x02", ["kkkk"], "x"),
        (usual, [], "x"),
        ("WAIT\x01true\x02UNIQ_KEY\x01{}\x02TAGS\x01y\x02", [], "y"),
    ]
    sent = [(b"body", layout.format(f"U{number}")) for number, (layout, _words, _tag) in enumerate(layouts)]
    if batched:
        node.send_now("T", batch_body(*sent), code=RequestCode.SEND_BATCH_MESSAGE, batch=True)
    else:
        for body, properties in sent:
            node.put("T", body, properties)
            node.settle()
    other = make_node(tmp_path / "other", leading=False)
    copy_entries(node.group, other.group)
    other.group.commit()
    words = [word for number, (_, keys, _tag) in enumerate(layouts) for word in (f"U{number}", *keys)]
    for each in (node, other):
        hashes = array("I", each.state.index.snapshot()["hashes"])
        assert hashes.tolist() == [index_key(b"T", word.encode()) for word in words]
        units = each.state.queues.units("T", 0, 0, len(layouts))
        codes = [int.from_bytes(units[at + 12 : at + 20], signed=True) for at in range(0, len(units), 20)]
        assert codes == [tags_code(tag) for _, _, tag in layouts]


def test_a_batch_leaves_nothing_of_its_own_properties_behind(node: Node) -> None:
    """They may hold a key, so no two are the same; and they are looked at where the topic is known, too."""
    with_topic(node, "T")
    node.send_now("T", batch_body((b"one", "UNIQ_KEY\x01U1\x02")), code=RequestCode.SEND_BATCH_MESSAGE, batch=True)
    known = dict(node.state.facts.known)
    properties = "UNIQ_KEY\x01U2\x02WAIT\x01true\x02"
    answer = node.send_now(
        "T", batch_body((b"two", "UNIQ_KEY\x01U2\x02")), properties, code=RequestCode.SEND_BATCH_MESSAGE, batch=True
    )
    assert (answer.code, node.state.facts.known) == (ResponseCode.SUCCESS, known)
    delayed = node.send_now(
        "T", batch_body((b"three", "")), properties + "DELAY\x013\x02", code=RequestCode.SEND_BATCH_MESSAGE, batch=True
    )
    assert delayed.code == ResponseCode.MESSAGE_ILLEGAL


def test_a_batch_that_does_not_fit_the_open_entry_begins_another(node: Node) -> None:
    with_topic(node, "T")
    before = len(node.group.entries)
    node.put("T", b"x" * 150_000)
    node.put("T", batch_body((b"y" * 75_000, ""), (b"z" * 75_000, "")), code=RequestCode.SEND_BATCH_MESSAGE, batch=True)
    node.group.seal()
    assert [entry.count for entry in node.group.entries[before:]] == [1, 2]


def test_a_batch_is_in_one_entry_and_goes_or_stays_as_a_whole(node: Node) -> None:
    with_topic(node, "T")
    node.put("T", b"single")
    before = len(node.group.entries)
    items = [(bytes([65 + n]) * 100, "") for n in range(50)]
    opaque = node.put("T", batch_body(*items), code=RequestCode.SEND_BATCH_MESSAGE, batch=True)
    node.group.seal()
    assert [entry.count for entry in node.group.entries[before:]] == [51], "small batches share an entry with others"
    node.group.cut(1)
    assert node.answers()[opaque].code == ResponseCode.SERVICE_NOT_AVAILABLE
    assert node.state.queues.pending_queue(b"T", 0).next_offset == 0


def test_a_batch_of_too_many_small_messages_is_refused_without_reading_all_of_it(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """4 MiB of the smallest messages are 180,000: reading them would hold the loop for seconds."""
    with_topic(node, "T")
    body = batch_body((b"x", "")) * (4 * 1024 * 1024 // 23)
    read = 0
    made = node.send._service.completer._unique_keys.next

    def counting(wall_ms: int) -> str:
        nonlocal read
        read += 1
        return made(wall_ms)

    monkeypatch.setattr(node.send._service.completer, "_unique_keys", SimpleNamespace(next=counting))
    opaque = node.put("T", body, code=RequestCode.SEND_BATCH_MESSAGE, batch=True)
    assert node.answers()[opaque].code == ResponseCode.MESSAGE_ILLEGAL
    assert 10_000 < read < 30_000
    assert node.state.queues.pending_queue(b"T", 0).next_offset == 0


def test_a_key_made_here_does_not_fill_the_memory_of_property_strings(node: Node) -> None:
    with_topic(node, "T")
    known = node.state.facts.known
    for _ in range(2):  # the first one of a topic takes the slow path
        node.send_now("T", b"m", "TAGS\x01TagA\x02")
    before = len(known)
    for _ in range(3):
        node.send_now("T", b"m", "TAGS\x01TagA\x02")
    node.send_now(
        "T",
        batch_body((b"one", "TAGS\x01TagA\x02"), (b"two", "TAGS\x01TagA\x02")),
        code=RequestCode.SEND_BATCH_MESSAGE,
        batch=True,
    )
    assert len(known) == before


# ------------------------------------------------------------------------------------------------------- delays, retry


def test_a_delay_level_is_redirected(node: Node) -> None:
    with_topic(node, "T")
    answer = node.send_now("T", b"later", "DELAY\x013\x02TAGS\x01TagA\x02UNIQ_KEY\x01D1\x02", queue_id=3)
    assert (answer.ext["queueId"], answer.ext["queueOffset"], answer.ext["transactionId"]) == ("3", "0", "D1")
    message = stored(node, "SCHEDULE_TOPIC_XXXX", 2, 0)
    assert message.properties["REAL_TOPIC"] == "T"
    assert message.properties["REAL_QID"] == "3"
    assert message.properties["DELAY"] == "3"
    unit = node.state.queues.units("SCHEDULE_TOPIC_XXXX", 2, 0, 1)
    assert int.from_bytes(unit[12:]) == message.store_timestamp + 10_000
    assert node.state.queues.max_offset("T", 3) == 0


def test_a_level_above_18_counts_as_18_and_beats_a_timer(node: Node) -> None:
    with_topic(node, "T")
    node.send_now("T", b"later", "DELAY\x0199\x02TIMER_DELAY_SEC\x015\x02")
    message = stored(node, "SCHEDULE_TOPIC_XXXX", 17, 0)
    assert message.properties["DELAY"] == "18"
    assert "TIMER_DELAY_SEC" not in message.properties


def test_pop_check_is_removed(node: Node) -> None:
    with_topic(node, "T")
    node.send_now("T", b"x", "POP_CK\x010 1\x02a\x011\x02")
    assert "POP_CK" not in stored(node, "T", 0, 0).properties


def test_a_retry_over_the_limit_goes_to_the_dead_letters(node: Node) -> None:
    ok = node.send_now("%RETRY%g", b"m", "DELAY\x013\x02", reconsume=3, max_reconsume=3, version=479)
    dead = node.send_now("%RETRY%g", b"m", "DELAY\x013\x02", reconsume=4, max_reconsume=3, version=479)
    assert (ok.code, dead.code) == (ResponseCode.SUCCESS, ResponseCode.SUCCESS)
    assert node.state.queues.max_offset("SCHEDULE_TOPIC_XXXX", 2) == 1
    message = stored(node, "%DLQ%g", 0, 0)
    assert message.properties["DELAY"] == "0"
    assert message.reconsume_times == 4
    assert node.state.topics.committed["%DLQ%g"].perm == 6


def test_the_groups_limit_counts_for_old_clients(node: Node) -> None:
    group = SubscriptionGroupConfig(group_name="g", retry_max_times=1)
    node.state.proposer.propose_op(("group_put", group), ignore_result)
    node.settle()
    node.send_now("%RETRY%g", b"m", reconsume=2, max_reconsume=9, version=100)
    assert node.state.queues.max_offset("%DLQ%g", 0) == 1


def test_unknown_retry_group_without_auto_creation(tmp_path: Path) -> None:
    node = make_node(tmp_path, auto_create_group=False)
    assert node.send_now("%RETRY%nobody", b"m").code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST


# ---------------------------------------------------------------------------------------------------------- duplicates


def connect_again(node: Node) -> None:
    """The client lost its connection, and perhaps an answer with it."""
    node.conn = MemoryConnection(("10.0.0.5", node.conn.peer[1] + 1))


def test_a_duplicate_of_a_committed_send_gets_the_first_result(node: Node) -> None:
    with_topic(node, "T")
    first = node.send_now("T", b"m", "UNIQ_KEY\x01D\x02", queue_id=1)
    connect_again(node)
    again = node.send_now("T", b"m", "UNIQ_KEY\x01D\x02", queue_id=2)
    assert again.ext == first.ext
    assert node.state.queues.max_offset("T", 1) == 1
    assert node.state.queues.max_offset("T", 2) == 0
    assert node.state.dedup_hits == 1


def test_a_duplicate_of_a_pending_send_waits_for_its_commit(node: Node) -> None:
    with_topic(node, "T")
    node.send_now("T", b"warm", queue_id=1)
    first = node.put("T", b"m", "UNIQ_KEY\x01D\x02", queue_id=1)
    node.group.seal()
    node.put("T", b"other", queue_id=1)
    second = node.put("T", b"m", "UNIQ_KEY\x01D\x02", queue_id=1)
    assert node.answers() == {}
    node.settle()
    answers = node.answers()
    assert answers[first].ext == answers[second].ext
    assert answers[first].ext["queueOffset"] == "1"
    assert node.state.queues.max_offset("T", 1) == 3


def test_a_parked_duplicate_of_a_send_applied_in_the_same_iteration(node: Node) -> None:
    with_topic(node, "T")
    node.send_now("T", b"warm")
    first = node.put("T", b"m", "UNIQ_KEY\x01D\x02")
    node.state.proposer.propose_op(("topic_put", TopicConfig(topic_name="T")), ignore_result)
    second = node.put("T", b"m", "UNIQ_KEY\x01D\x02")
    node.group.commit()
    answers = node.answers()
    assert answers[first].ext == answers[second].ext
    node.settle()
    assert node.state.queues.max_offset("T", 0) == 2


def test_a_duplicate_of_a_cut_send_is_refused_with_it_and_can_be_sent_again(node: Node) -> None:
    with_topic(node, "T")
    opaques = [node.put("T", b"m", "UNIQ_KEY\x01D\x02") for _ in range(2)]
    node.group.cut()
    answers = node.answers()
    assert [answers[opaque].code for opaque in opaques] == [
        ResponseCode.SERVICE_NOT_AVAILABLE,
        ResponseCode.SERVICE_NOT_AVAILABLE,
    ]
    assert node.send_now("T", b"m", "UNIQ_KEY\x01D\x02").ext["queueOffset"] == "0"


@pytest.mark.parametrize(
    ("body", "properties", "fields", "ms"),
    [
        (b"other", "UNIQ_KEY\x01D\x02", {}, 0),
        (b"m", "UNIQ_KEY\x01E\x02", {}, 0),
        (b"m", "UNIQ_KEY\x01D\x02", {"reconsume": 1}, 0),
        (b"m", "UNIQ_KEY\x01D\x02", {}, 60_001),
    ],
    ids=["body", "key", "retry", "age"],
)
def test_a_send_that_differs_or_comes_late_is_no_duplicate(
    node: Node, body: bytes, properties: str, fields: dict[str, Any], ms: int
) -> None:
    with_topic(node, "T")
    node.send_now("T", b"m", "UNIQ_KEY\x01D\x02")
    node.clock.advance(ms)
    assert node.send_now("T", body, properties, **fields).ext["queueOffset"] == "1"


def test_the_window_can_be_switched_off(tmp_path: Path) -> None:
    node = make_node(tmp_path, dedup_window_ms=0)
    with_topic(node, "T")
    node.send_now("T", b"m", "UNIQ_KEY\x01D\x02")
    assert node.send_now("T", b"m", "UNIQ_KEY\x01D\x02").ext["queueOffset"] == "1"


def test_a_key_of_a_deleted_topic_is_no_duplicate_in_the_new_one(node: Node) -> None:
    """What was acknowledged must be there: the first message went with its topic."""
    with_topic(node, "T")
    properties = "UNIQ_KEY\x01KEY\x02"
    node.send_now("T", b"m", properties)
    node.state.proposer.propose_op(("topic_del", "T"), ignore_result)
    node.settle()
    with_topic(node, "T")
    node.send_now("T", b"other", "UNIQ_KEY\x01OTHER\x02")
    answer = node.send_now("T", b"m", properties)
    assert answer.ext["queueOffset"] == "1"
    assert stored(node, "T", 0, 1).body == b"m"
    connect_again(node)
    assert node.send_now("T", b"m", properties).ext == answer.ext


@pytest.mark.parametrize("pending", [False, True])
def test_a_batch_is_a_duplicate_by_its_first_key_and_count(node: Node, pending: bool) -> None:
    with_topic(node, "T")
    items = [(b"m%d" % number, f"UNIQ_KEY\x01B{number}\x02") for number in range(3)]
    first = node.put("T", batch_body(*items), code=RequestCode.SEND_BATCH_MESSAGE, batch=True)
    answers = {}
    if not pending:
        node.settle()
        answers = node.answers()
        connect_again(node)
    again = node.put("T", batch_body(*items), code=RequestCode.SEND_BATCH_MESSAGE, batch=True)
    longer = node.put(
        "T", batch_body(*items, (b"m3", "UNIQ_KEY\x01B3\x02")), code=RequestCode.SEND_BATCH_MESSAGE, batch=True
    )
    node.settle()
    answers |= node.answers()
    assert answers[again].ext == answers[first].ext
    assert answers[longer].ext["queueOffset"] == "3"
    assert node.state.queues.max_offset("T", 0) == 7


def test_a_duplicate_of_a_delayed_send(node: Node) -> None:
    with_topic(node, "T")
    first = node.send_now("T", b"m", "UNIQ_KEY\x01D\x02DELAY\x015\x02", queue_id=3)
    connect_again(node)
    again = node.send_now("T", b"m", "UNIQ_KEY\x01D\x02DELAY\x015\x02", queue_id=3)
    assert again.ext == first.ext
    assert node.state.queues.max_offset("SCHEDULE_TOPIC_XXXX", 4) == 1


def test_a_new_leader_knows_the_window_from_the_log(node: Node, tmp_path: Path) -> None:
    with_topic(node, "T")
    first = node.send_now("T", b"m", "UNIQ_KEY\x01D\x02")
    other = make_node(tmp_path / "other", leading=False)
    copy_entries(node.group, other.group)
    other.group.commit()
    other.group.lead(term=2)
    assert other.send_now("T", b"m", "UNIQ_KEY\x01D\x02").ext == first.ext


# --------------------------------------------------------------------------------------------- leadership and overload


def test_not_leader_14_overloaded_2(node: Node) -> None:
    with_topic(node, "T")
    node.send_now("T", b"warm")
    node.group.full = True
    assert node.send_now("T", b"m").code == ResponseCode.SYSTEM_BUSY
    node.group.full = False
    node.group.disk_full = True
    answer = node.send_now("T", b"m")
    assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE and "disk" in (answer.remark or "")
    reasons: list[Failure | None] = []
    node.state.proposer.propose_op(("topic_put", TopicConfig(topic_name="N")), reasons.append)
    assert reasons == [DISK_FULL]
    node.group.disk_full = False
    node.group.follow()
    assert node.send_now("T", b"m").code == ResponseCode.SERVICE_NOT_AVAILABLE
    assert node.send_now("Unknown", b"m").code == ResponseCode.SERVICE_NOT_AVAILABLE


def test_orphaned_sends_are_answered_1_and_may_still_commit(node: Node) -> None:
    with_topic(node, "T")
    opaque = node.put("T", b"m", "UNIQ_KEY\x01D\x02")
    node.group.orphan_all()
    answer = node.answers()[opaque]
    assert answer.code == ResponseCode.SYSTEM_ERROR
    assert answer.remark is not None
    assert "outcome unknown" in answer.remark
    node.group.commit()
    assert node.answers() == {}
    assert node.send_now("T", b"m", "UNIQ_KEY\x01D\x02").ext["queueOffset"] == "0"


def test_a_duplicate_of_an_orphaned_send_is_answered_at_once(node: Node) -> None:
    """Whoever asks again about what is given up gets the same answer, not silence until it is committed or cut."""
    with_topic(node, "T")
    node.put("T", b"m", "UNIQ_KEY\x01K\x02")
    node.group.seal()
    node.group.orphan_all()
    node.answers()
    again = node.put("T", b"m", "UNIQ_KEY\x01K\x02")
    node.group.seal()
    assert node.answers()[again].code == ResponseCode.SYSTEM_ERROR
    node.settle()
    assert node.state.queues.max_offset("T", 0) == 1


def test_read_only_broker_refuses_order_topics_only(node: Node) -> None:
    with_topic(node, "Ordered", order=True)
    with_topic(node, "Plain")
    assert node.send_now("Ordered").code == ResponseCode.SUCCESS
    node.state.change_permission(4)
    assert node.send_now("Ordered").code == ResponseCode.NO_PERMISSION
    assert node.send_now("Plain").code == ResponseCode.SUCCESS


def test_many_connections_one_flush_each(node: Node) -> None:
    with_topic(node, "T")
    node.send_now("T", b"warm")
    connections = [MemoryConnection(("10.0.0.9", 1000 + number)) for number in range(3)]
    for number in range(30):
        frame = frame_of(RequestCode.SEND_MESSAGE_V2, number, send_fields("T", f"UNIQ_KEY\x01{number}\x02"), b"m")
        node.send.handle_send(frame, connections[number // 10])
    node.group.commit()
    for number, connection in enumerate(connections):
        assert connection.flushes == 1
        answers = [decode_frame(frame) for frame in FrameReader().parse(connection.take())]
        assert [answer.opaque for answer in answers] == list(range(number * 10, number * 10 + 10))


def test_the_address_of_an_ipv6_producer_is_stored(node: Node, tmp_path: Path) -> None:
    with_topic(node, "T")
    node.send_now("T", b"warm")
    node.conn.peer = ("2001:db8::5", 50001)
    node.send_now("T", b"six", "UNIQ_KEY\x01V6\x02KEYS\x01k\x02")
    message = stored(node, "T", 0, 1)
    assert message.body == b"six"
    assert message.sys_flag & 16
    other = make_node(tmp_path / "other", leading=False)
    copy_entries(node.group, other.group)
    other.group.commit()
    assert tables_of(other.state) == tables_of(node.state)


# ----------------------------------------------------------------------------------------------------------- send-back


def send_back(node: Node, offset: int, level: int = 0, **ext: str) -> Command:
    fields = {"offset": str(offset), "group": "CG", "delayLevel": str(level), "originTopic": "T", **ext}
    request = Command(code=RequestCode.CONSUMER_SEND_MSG_BACK, opaque=900, version=479, ext=fields)
    answer = send_backs_of(node).handle(request, node.conn)
    if answer is not None:
        return decode_frame(FrameReader().parse(answer)[0])
    node.settle()
    return node.answers()[900]


def sent(node: Node, **fields: Any) -> int:
    """Send to T; returns the physical offset."""
    with_topic(node, "T")
    answer = node.send_now("T", b"m", "TAGS\x01TagA\x02UNIQ_KEY\x01S1\x02KEYS\x01k\x02", **fields)
    return position_of(answer)


def test_send_back_delays_to_the_retry_topic(node: Node) -> None:
    offset = sent(node)
    assert send_back(node, offset, 1).code == ResponseCode.SUCCESS
    message = stored(node, "SCHEDULE_TOPIC_XXXX", 0, 0)
    wanted = {
        "RETRY_TOPIC": "T",
        "ORIGIN_MESSAGE_ID": f"0A00000100002A9F{offset:016X}",
        "WAIT": "false",
        "DELAY": "1",
        "REAL_TOPIC": "%RETRY%CG",
        "REAL_QID": "0",
        "UNIQ_KEY": "S1",
        "TAGS": "TagA",
    }
    assert {name: message.properties.get(name) for name in wanted} == wanted
    assert (message.body, message.reconsume_times, message.born_timestamp) == (b"m", 1, START_MS - 5)
    assert node.state.topics.committed["%RETRY%CG"].write_queue_nums == 1


def test_send_back_level_0_means_3_plus_times(node: Node) -> None:
    offset = sent(node)
    send_back(node, offset, 0)
    assert node.state.queues.max_offset("SCHEDULE_TOPIC_XXXX", 2) == 1
    unit = node.state.queues.units("SCHEDULE_TOPIC_XXXX", 2, 0, 1)
    send_back(node, int.from_bytes(unit[:8]), 0)
    again = stored(node, "SCHEDULE_TOPIC_XXXX", 3, 0)
    assert again.reconsume_times == 2
    assert again.properties["ORIGIN_MESSAGE_ID"] == f"0A00000100002A9F{offset:016X}"


@pytest.mark.parametrize(("level", "limit"), [(-1, "16"), (0, "0")])
def test_send_back_to_the_dead_letters(node: Node, level: int, limit: str) -> None:
    offset = sent(node)
    assert send_back(node, offset, level, maxReconsumeTimes=limit).code == ResponseCode.SUCCESS
    message = stored(node, "%DLQ%CG", 0, 0)
    assert message.properties["DELAY"] == "0"
    assert message.reconsume_times == 1


def test_send_back_refusals(node: Node, tmp_path: Path) -> None:
    bad = send_back(node, 99_999_999)
    assert (bad.code, bad.remark) == (ResponseCode.SYSTEM_ERROR, "look message by offset failed, 99999999")
    offset = sent(node)
    assert send_back(node, offset + 1).code == ResponseCode.SYSTEM_ERROR
    request = Command(code=RequestCode.CONSUMER_SEND_MSG_BACK, opaque=1, ext={"group": "g"})
    missing = send_backs_of(node).handle(request, node.conn)
    assert missing is not None
    assert decode_frame(FrameReader().parse(missing)[0]).code == ResponseCode.SYSTEM_ERROR
    no_retry = SubscriptionGroupConfig(group_name="CG", retry_queue_nums=0)
    node.state.proposer.propose_op(("group_put", no_retry), ignore_result)
    node.settle()
    assert send_back(node, offset).code == ResponseCode.SUCCESS
    assert not node.state.queues.exists("SCHEDULE_TOPIC_XXXX", 2)
    assert node.state.queues.max_offset("%DLQ%CG", 0) == 1
    closed = make_node(tmp_path / "closed", auto_create_group=False)
    assert send_back(closed, 64).code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
    node.group.follow()
    assert send_back(node, offset).code == ResponseCode.SERVICE_NOT_AVAILABLE


# --------------------------------------------------------------------------------------------------- recorded exchanges


def transcripts(part: str) -> list[dict[str, Any]]:
    loaded = json.loads(VECTORS.read_text())
    return [
        entry
        for entry in loaded[part]
        if entry.get("request", {}).get("code")
        in (RequestCode.SEND_MESSAGE, RequestCode.SEND_MESSAGE_V2, RequestCode.SEND_BATCH_MESSAGE)
    ]


UNLIKE = {
    # RocketMQ 5.3.3 answers 1 with the text of a null pointer error; 13 tells the client what is wrong.
    "send, empty body": 13,
}


@pytest.mark.parametrize("entry", transcripts("default_broker"), ids=lambda entry: entry["name"])
def test_recorded_sends_get_the_recorded_responses(node: Node, entry: dict[str, Any]) -> None:
    with_topic(node, "TopicTest")
    request, response = entry["request"], entry["response"]
    body = bytes.fromhex(request["body_hex"]) if "body_hex" in request else request["body"].encode()
    opaque = node.request(request["code"], request["extFields"], body, version=request["version"])
    node.settle()
    answer = node.answers()[opaque]
    assert answer.code == UNLIKE.get(entry["name"], response["code"])
    if answer.code == response["code"] == ResponseCode.SUCCESS:
        assert set(answer.ext) == set(response["extFields"])
        assert len(answer.ext["msgId"].split(",")) == len(response["extFields"]["msgId"].split(","))
        if request["extFields"].get("e") != "-1":
            assert answer.ext["queueId"] == response["extFields"]["queueId"]
    elif answer.code == response["code"] and response["code"] != ResponseCode.SYSTEM_ERROR:
        expected = response["remark"].replace("127.0.0.1:60496", "10.0.0.5:50001")
        expected = expected.replace("max delay 259200000ms", "max delay 3456000000ms")  # three days, and forty
        assert answer.remark == expected
        assert answer.ext == response["extFields"]


def test_records_are_what_the_stored_vectors_say(node: Node) -> None:
    """CRC, sizes and positions by an independent decoder, over both layouts of the topic."""
    with_topic(node, "T")
    long_group = "g" * 140
    node.send_now("%RETRY%" + long_group[:100], b"x" * 50)
    for entry in node.group.entries:
        at = 0
        for _ in range(entry.count):
            record = decode_record(entry.body, at)
            message = decode_stored(entry.body, at, check_crc=True)
            assert record.size == message.store_size
            assert record.physical_offset == entry.body_position + at
            assert record.body_crc == zlib.crc32(record.body) & 0x7FFFFFFF
            at += record.size
