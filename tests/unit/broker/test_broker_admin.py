"""Administration: requests get the right answers and have the right effect."""

from __future__ import annotations

import errno
import json
from collections.abc import ItemsView, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import trio

from broker.errors import StartupError
from broker.remoting.admin import merge_attributes
from broker.remoting.incremental import STEPS_AT_ONCE
from broker.remoting.permissions import OPEN
from broker.remoting.routes import Effect, Lead, Log, Route, ServedBy
from broker.service import ignore_result
from broker.stats import BrokerStats
from broker.storage.store_times import search_by_time
from quorate.remoting.bodies import (
    ConsumerConnection,
    HARuntimeInfo,
    KVTable,
    SubscriptionGroupConfig,
    SubscriptionGroupWrapper,
    TopicConfig,
    TopicConfigSerializeWrapper,
    TopicList,
    decode_body,
    decode_consume_stats,
    decode_consume_stats_list,
    decode_properties_text,
    decode_reset_offset,
    decode_topic_stats,
)
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import ConnectionLost, RequestTimeout
from quorate.remoting.fastjson import loads
from quorate.remoting.pop_info import RETRY, RETRY_V2, pop_retry_topic
from tests.support.broker.processor_rig import ProcessorRig, RigConnection
from tests.support.trees import TESTS

TRANSCRIPTS = TESTS / "vectors" / "transcripts.json"


@pytest.fixture
async def rig(tmp_path: Path) -> ProcessorRig:
    rig = ProcessorRig(tmp_path)
    rig.create_topic("T", queues=2)
    return rig


def body_of(answer: Command) -> Any:
    assert answer.code == ResponseCode.SUCCESS, answer.remark
    return loads(bytes(answer.body))


def heartbeat(client: str = "c1", group: str = "CG", topic: str = "T", without_sub: bool = False) -> bytes:
    subscriptions = [] if without_sub else [{"topic": topic, "subString": "A || B", "subVersion": 1}]
    return json.dumps(
        {
            "clientID": client,
            "heartbeatFingerprint": 7 if without_sub else 0,
            "withoutSub": without_sub,
            "producerDataSet": [{"groupName": "PG"}],
            "consumerDataSet": [
                {
                    "groupName": group,
                    "consumeType": "CONSUME_PASSIVELY",
                    "messageModel": "CLUSTERING",
                    "consumeFromWhere": "CONSUME_FROM_LAST_OFFSET",
                    "subscriptionDataSet": subscriptions,
                }
            ],
        }
    ).encode()


# ------------------------------------------------------------------------------------------------------------- topics


async def test_attributes_without_effect_may_stay(rig: ProcessorRig) -> None:
    """A topic may have them since a release that did not refuse them."""
    old = TopicConfig(topic_name="Old", attributes={"reserve.time": "0"})
    rig.state.proposer.propose_op(("topic_put", old), lambda *_: None)
    rig.group.commit()
    ext = {
        "topic": "Old", "defaultTopic": "TBW102", "readQueueNums": 4, "writeQueueNums": 4, "perm": 6,
        "topicFilterType": "SINGLE_TAG", "order": "false", "attributes": "+cleanup.policy=DELETE,+reserve.time=0",
    }  # fmt: skip
    assert rig.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, ext).code == ResponseCode.SUCCESS
    answer = rig.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, {**ext, "attributes": "+reserve.time=-2"})
    assert answer.code == ResponseCode.INVALID_PARAMETER and "hours above 0" in (answer.remark or "")


async def test_a_topic_is_replaced_and_its_attributes_are_merged(rig: ProcessorRig) -> None:
    ext = {
        "topic": "N", "defaultTopic": "TBW102", "readQueueNums": 2, "writeQueueNums": 3, "perm": 4,
        "topicFilterType": "SINGLE_TAG", "order": "true", "topicSysFlag": 1, "attributes": "+message.type=FIFO",
    }  # fmt: skip
    assert rig.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, ext).code == ResponseCode.SUCCESS
    ext |= {"readQueueNums": 5, "attributes": "+a=b,-message.type"}
    assert rig.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, ext).code == ResponseCode.SUCCESS
    config = decode_body(rig.ask(RequestCode.GET_TOPIC_CONFIG, {"topic": "N"}).body, TopicConfig)
    assert (config.read_queue_nums, config.write_queue_nums, config.perm, config.order) == (5, 3, 4, True)
    assert config.attributes == {"a": "b"}
    entries = len(rig.group.entries)
    assert rig.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, {**ext, "attributes": ""}).code == ResponseCode.SUCCESS
    assert len(rig.group.entries) == entries, "nothing changed, nothing is logged"


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"topic": "bad name!"}, ResponseCode.INVALID_PARAMETER),
        ({"topic": "TBW102"}, ResponseCode.INVALID_PARAMETER),
        ({"topic": "DefaultCluster"}, ResponseCode.INVALID_PARAMETER),
        ({"perm": 99}, ResponseCode.INVALID_PARAMETER),
        ({"writeQueueNums": -1}, ResponseCode.INVALID_PARAMETER),
        ({"readQueueNums": 10**9}, ResponseCode.INVALID_PARAMETER),
        ({"attributes": "no sign"}, ResponseCode.INVALID_PARAMETER),
        ({"attributes": "+reserve.time=0"}, ResponseCode.INVALID_PARAMETER),
        ({"attributes": "+cleanup.policy=COMPACTION"}, ResponseCode.INVALID_PARAMETER),
        ({"perm": "x"}, ResponseCode.SYSTEM_ERROR),
    ],
)
async def test_an_invalid_topic_is_not_created(rig: ProcessorRig, changes: dict[str, Any], code: int) -> None:
    ext = {"topic": "N", "readQueueNums": 2, "writeQueueNums": 2, "perm": 6, "topicFilterType": "SINGLE_TAG"}
    assert rig.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, {**ext, **changes}).code == code
    assert rig.state.topics.get("N") is None


async def test_topics_by_the_list_are_one_entry(rig: ProcessorRig) -> None:
    entries = len(rig.group.entries)
    body = b'{"topicConfigList":[{"topicName":"L1","attributes":{"+k":"v"}},{"topicName":"L2","readQueueNums":3}]}'
    assert rig.ask(RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, {}, body).code == ResponseCode.SUCCESS
    assert len(rig.group.entries) == entries + 1
    wrapper = decode_body(rig.ask(RequestCode.GET_ALL_TOPIC_CONFIG).body, TopicConfigSerializeWrapper)
    assert wrapper.topic_config_table["L1"].attributes == {"k": "v"}
    assert wrapper.topic_config_table["L2"].read_queue_nums == 3
    assert wrapper.data_version.counter > 0
    bad = b'{"topicConfigList":[{"topicName":"L3"},{"topicName":"bad!"}]}'
    assert rig.ask(RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, {}, bad).code == ResponseCode.INVALID_PARAMETER
    assert rig.state.topics.get("L3") is None


async def test_a_deleted_topic_takes_its_queues_and_offsets_along(rig: ProcessorRig) -> None:
    rig.send("T", b"x")
    rig.ask(RequestCode.HEART_BEAT, {}, heartbeat())
    rig.group.commit()
    offset = {"consumerGroup": "CG", "topic": "T", "queueId": 0, "commitOffset": 1}
    assert rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, offset).code == ResponseCode.SUCCESS
    assert rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}).code == ResponseCode.SUCCESS
    assert rig.state.offsets.query("CG", "T", 0) is None
    assert rig.ask(RequestCode.GET_TOPIC_CONFIG, {"topic": "T"}).code == ResponseCode.TOPIC_NOT_EXIST
    assert rig.ask(RequestCode.GET_TOPIC_STATS_INFO, {"topic": "T"}).code == ResponseCode.TOPIC_NOT_EXIST
    assert rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}).code == ResponseCode.SUCCESS
    assert rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "TBW102"}).code == ResponseCode.INVALID_PARAMETER


async def test_topic_statistics_show_every_queue(rig: ProcessorRig) -> None:
    rig.send("T", b"x", queue=1)
    table = decode_topic_stats(bytes(rig.ask(RequestCode.GET_TOPIC_STATS_INFO, {"topic": "T"}).body)).offset_table
    assert {(queue.queue_id, row.max_offset) for queue, row in table.items()} == {(0, 0), (1, 1)}
    assert max(row.last_update_timestamp for row in table.values()) > 1_700_000_000_000


async def test_system_topics_are_those_of_apache(rig: ProcessorRig) -> None:
    pairs = json.loads(TRANSCRIPTS.read_text())["default_broker"]
    theirs = next(pair for pair in pairs if pair["name"] == "system topics")["response"]["body"]
    ours = decode_body(rig.ask(RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_BROKER).body, TopicList).topic_list
    assert sorted(ours) == sorted(json.loads(theirs)["topicList"])


async def test_a_change_that_is_cut_is_refused_with_14(rig: ProcessorRig) -> None:
    ext = {"topic": "N", "readQueueNums": 2, "writeQueueNums": 2, "perm": 6, "topicFilterType": "SINGLE_TAG"}
    assert rig.tell(RequestCode.UPDATE_AND_CREATE_TOPIC, ext) == []
    rig.group.cut()
    assert [answer.code for answer in rig.conn.received()] == [ResponseCode.SERVICE_NOT_AVAILABLE]
    assert rig.tell(RequestCode.UPDATE_AND_CREATE_TOPIC, ext) == []
    rig.group.orphan_all()
    (answer,) = rig.conn.received()
    assert answer.code == ResponseCode.SYSTEM_ERROR and "outcome unknown" in (answer.remark or "")


GROUP_LIST = b'{"groupConfigList":[{"groupName":"G","retryMaxTimes":3}]}'
REPEATED: list[tuple[int, dict[str, Any], bytes]] = [
    (RequestCode.UPDATE_AND_CREATE_TOPIC, {"topic": "N", "readQueueNums": 2, "writeQueueNums": 2, "perm": 6}, b""),
    (RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, {}, b'{"topicConfigList":[{"topicName":"N","readQueueNums":3}]}'),
    (RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}, b""),
    (RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G","retryMaxTimes":3}'),
    (RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, {}, GROUP_LIST),
    (RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "TOOLS_CONSUMER"}, b""),
    (
        RequestCode.UNLOCK_BATCH_MQ,
        {},
        b'{"consumerGroup":"CG","clientId":"c1","mqSet":[{"topic":"T","brokerName":"broker-a","queueId":0}]}',
    ),
]


@pytest.mark.parametrize(("code", "ext", "body"), REPEATED)
async def test_a_repeated_change_waits_for_the_first(
    rig: ProcessorRig, code: int, ext: dict[str, Any], body: bytes
) -> None:
    if code == RequestCode.UNLOCK_BATCH_MQ:
        assert rig.ask(RequestCode.LOCK_BATCH_MQ, {}, body).code == ResponseCode.SUCCESS
    assert rig.tell(code, ext, body) == []
    assert rig.tell(code, ext, body) == [], "nothing is committed yet"
    rig.group.cut()
    refusals = rig.conn.received()
    assert len(refusals) == 2 and all(answer.code for answer in refusals)
    assert rig.tell(code, ext, body) == rig.tell(code, ext, body) == []
    rig.group.commit()
    assert [answer.code for answer in rig.conn.received()] == [ResponseCode.SUCCESS, ResponseCode.SUCCESS]
    assert [answer.code for answer in rig.tell(code, ext, body)] == [ResponseCode.SUCCESS], (
        "nothing is left to wait for"
    )


@pytest.mark.parametrize(("code", "ext", "body"), REPEATED[:-1])
async def test_a_leader_that_may_be_replaced_does_not_say_that_a_change_is_there(
    rig: ProcessorRig, code: int, ext: dict[str, Any], body: bytes
) -> None:
    """Its successor may have changed the tables since."""
    assert rig.ask(code, ext, body).code == ResponseCode.SUCCESS
    rig.group.holds_reads = True
    assert rig.tell(code, ext, body) == []
    rig.group.settle_reads()
    assert [answer.code for answer in rig.conn.received()] == [ResponseCode.SUCCESS]


def test_attribute_changes_are_merged_and_malformed_ones_rejected() -> None:
    assert merge_attributes({"a": "1", "b": "2"}, "+c=3,-a, +b=4") == {"b": "4", "c": "3"}
    for wrong in ("a=1", "+a", "-", "+=1"):
        with pytest.raises(ValueError, match="attribute change"):
            merge_attributes({}, wrong)


# ------------------------------------------------------------------------------------------------------------- groups


async def test_a_group_lives_and_dies(rig: ProcessorRig) -> None:
    body = b'{"groupName":"G","retryMaxTimes":3,"attributes":{"+k":"v"}}'
    assert rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, body).code == ResponseCode.SUCCESS
    config = decode_body(
        rig.ask(RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG, {"group": "G"}).body, SubscriptionGroupConfig
    )
    assert (config.retry_max_times, config.attributes) == (3, {"k": "v"})
    many = b'{"groupConfigList":[{"groupName":"G1"},{"groupName":"G2","consumeEnable":false}]}'
    assert rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, {}, many).code == ResponseCode.SUCCESS
    wrapper = decode_body(rig.ask(RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG).body, SubscriptionGroupWrapper)
    assert wrapper.subscription_group_table["G2"].consume_enable is False
    rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, {"consumerGroup": "G", "topic": "T", "queueId": 0, "commitOffset": 5})
    assert rig.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "G"}).code == ResponseCode.SUCCESS
    assert rig.state.groups.get("G") is None and rig.state.offsets.query("G", "T", 0) == 5
    assert (
        rig.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "G", "removeOffset": "true"}).code
        == ResponseCode.SUCCESS
    )
    assert rig.state.offsets.query("G", "T", 0) is None
    bad = rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"no good"}')
    assert bad.code == ResponseCode.INVALID_PARAMETER


async def test_reports_of_a_group_during_its_deletion_do_not_outlive_it(rig: ProcessorRig) -> None:
    assert (
        rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}').code == ResponseCode.SUCCESS
    )
    offset = {"consumerGroup": "G", "topic": "T", "queueId": 0, "commitOffset": 5}
    rig.tell(RequestCode.UPDATE_CONSUMER_OFFSET, offset, oneway=True)
    assert rig.tell(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "G", "removeOffset": "true"}) == []
    rig.state.proposer.log_offsets()
    rig.group.commit()
    assert rig.state.offsets.query("G", "T", 0) is None and rig.state.offsets.are_logged


async def test_a_query_about_a_group_does_not_create_it(rig: ProcessorRig) -> None:
    entries = len(rig.group.entries)
    answer = rig.ask(RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG, {"group": "G"})
    assert decode_body(answer.body, SubscriptionGroupConfig) == SubscriptionGroupConfig(group_name="G")
    assert len(rig.group.entries) == entries


async def test_connections_of_consumers_and_producers(rig: ProcessorRig) -> None:
    rig.ask(RequestCode.HEART_BEAT, {}, heartbeat())
    found = decode_body(
        rig.ask(RequestCode.GET_CONSUMER_CONNECTION_LIST, {"consumerGroup": "CG"}).body, ConsumerConnection
    )
    assert [connection.client_id for connection in found.connection_set] == ["c1"]
    assert found.subscription_table["T"].tags_set == ["A", "B"] and len(found.subscription_table["T"].code_set) == 2
    offline = rig.ask(RequestCode.GET_CONSUMER_CONNECTION_LIST, {"consumerGroup": "none"})
    assert offline.code == ResponseCode.CONSUMER_NOT_ONLINE
    assert body_of(rig.ask(RequestCode.GET_PRODUCER_CONNECTION_LIST, {"producerGroup": "PG"}))["connectionSet"]
    assert (
        rig.ask(RequestCode.GET_PRODUCER_CONNECTION_LIST, {"producerGroup": "none"}).code == ResponseCode.SYSTEM_ERROR
    )
    assert body_of(rig.ask(RequestCode.GET_ALL_PRODUCER_INFO))["data"]["PG"][0]["clientId"] == "c1"
    assert body_of(rig.ask(RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": "T"})) == {"groupList": ["CG"]}
    subscription = body_of(rig.ask(RequestCode.QUERY_SUBSCRIPTION_BY_CONSUMER, {"group": "CG", "topic": "T"}))
    assert subscription["subscriptionData"]["subString"] == "A || B"


# ----------------------------------------------------------------------------------------------------------- progress


async def test_consume_stats_and_time_spans(rig: ProcessorRig) -> None:
    for _ in range(3):
        rig.send("T", b"x")
    rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}')
    rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, {"consumerGroup": "G", "topic": "T", "queueId": 0, "commitOffset": 1})
    stats = decode_consume_stats(bytes(rig.ask(RequestCode.GET_CONSUME_STATS, {"consumerGroup": "G"}).body))
    rows = {queue.queue_id: row for queue, row in stats.offset_table.items()}
    assert (rows[0].broker_offset, rows[0].consumer_offset, rows[1].broker_offset) == (3, 1, 0)
    assert rows[0].last_timestamp > 1_700_000_000_000
    listed = decode_consume_stats_list(bytes(rig.ask(RequestCode.GET_BROKER_CONSUME_STATS, {"isOrder": "false"}).body))
    assert (listed.total_diff, listed.broker_addr) == (2, "127.0.0.1:10911")
    ordered = decode_consume_stats_list(bytes(rig.ask(RequestCode.GET_BROKER_CONSUME_STATS, {"isOrder": "true"}).body))
    assert ordered.total_diff == 0
    spans = body_of(rig.ask(RequestCode.QUERY_CONSUME_TIME_SPAN, {"topic": "T", "group": "G"}))["consumeTimeSpanSet"]
    assert len(spans) == 2 and spans[0]["minTimeStamp"] > 0 and spans[1]["maxTimeStamp"] == -1
    assert body_of(rig.ask(RequestCode.GET_ALL_CONSUMER_OFFSET))["offsetTable"] == {"T@G": {0: 1}}
    assert body_of(rig.ask(RequestCode.QUERY_TOPICS_BY_CONSUMER, {"group": "G"}))["topicList"] == ["T"]


class CountedLooks(dict[Any, Any]):
    """Counts how often somebody goes through all of it."""

    looks = 0

    def __iter__(self) -> Iterator[Any]:
        self.looks += 1
        return super().__iter__()

    def items(self) -> ItemsView[Any, Any]:
        self.looks += 1
        return super().items()


async def test_statistics_of_many_groups_never_scan_the_offset_table(rig: ProcessorRig) -> None:
    rig.send("T", b"x")
    offsets = rig.state.offsets
    for number in range(50):
        offsets.move(f"G{number}", "T", 0, 0)
    offsets._committed = counted = CountedLooks(offsets._committed)
    listed = decode_consume_stats_list(bytes(rig.ask(RequestCode.GET_BROKER_CONSUME_STATS, {"isOrder": "false"}).body))
    assert (listed.total_diff, len(listed.consume_stats_list), counted.looks) == (50, 50, 0)


@pytest.mark.parametrize(
    ("code", "ext", "table"),
    [
        (RequestCode.GET_BROKER_CONSUME_STATS, {"isOrder": "false"}, "consumeStatsList"),
        (RequestCode.GET_CONSUME_STATS, {"consumerGroup": "G0"}, "offsetTable"),
        (RequestCode.QUERY_CONSUME_TIME_SPAN, {"topic": "Wide", "group": "G0"}, "consumeTimeSpanSet"),
        (RequestCode.GET_TOPIC_STATS_INFO, {"topic": "Wide"}, "offsetTable"),
        (RequestCode.GET_ALL_CONSUMER_OFFSET, {}, "offsetTable"),
        (RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, {}, "subscriptionGroupTable"),
    ],
)
async def test_long_answers_leave_others_their_turn(
    rig: ProcessorRig, code: int, ext: dict[str, str], table: str
) -> None:
    count = 3 * STEPS_AT_ONCE
    rig.create_topic("Wide", queues=count)
    rig.state.offsets.move("G0", "Wide", 0, 0)
    for number in range(count):
        rig.state.offsets.move(f"G{number}", "T", 0, 0)
        rig.state.groups.committed[f"G{number}"] = SubscriptionGroupConfig(group_name=f"G{number}")
        rig.state.groups.names.add(f"G{number}")
    turns = 0
    async with trio.open_nursery() as nursery:
        rig.broker.jobs.attach(nursery)
        assert rig.tell(code, ext) == []
        while not (answers := rig.conn.received()):
            await trio.lowlevel.checkpoint()
            turns += 1
    assert len(body_of(answers[0])[table]) >= count
    assert turns >= 3


async def test_an_offset_reset_is_logged_and_answered(rig: ProcessorRig) -> None:
    for _ in range(3):
        rig.send("T", b"x")
    rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}')
    ext = {"topic": "T", "group": "G", "timestamp": -1, "isForce": "true"}
    table = decode_reset_offset(bytes(rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, ext).body)).offset_table
    assert {queue.queue_id: offset for queue, offset in table.items()} == {0: 3, 1: 0}
    assert rig.state.offsets.query("G", "T", 0) == 3
    moved = rig.ask(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 0, consumerGroup="G"))
    assert (moved.code, moved.ext["nextBeginOffset"]) == (ResponseCode.PULL_OFFSET_MOVED, "3")
    one = rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {**ext, "queueId": 0, "offset": 1})
    assert len(decode_reset_offset(bytes(one.body)).offset_table) == 1
    assert rig.state.offsets.query("G", "T", 0) == 1
    kept = {**ext, "isForce": "false"}
    rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, kept)
    assert rig.state.offsets.query("G", "T", 0) == 1, "not forced: never forward"
    assert (
        rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {**ext, "group": "None"}).code
        == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
    )
    assert (
        rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {**ext, "queueId": 9}).code == ResponseCode.INVALID_PARAMETER
    )


@pytest.mark.parametrize("is_committed", [True, False])
async def test_the_progress_has_what_consumers_have_just_reported(rig: ProcessorRig, *, is_committed: bool) -> None:
    """They report it one-way as they stop, and it is logged up to 200 ms later. If it is not, the last one counts."""
    rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}')
    report = {"consumerGroup": "G", "topic": "T", "queueId": 0, "commitOffset": 1}
    rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, report)
    rig.tell(RequestCode.UPDATE_CONSUMER_OFFSET, {**report, "commitOffset": 2}, oneway=True)
    assert rig.tell(RequestCode.GET_CONSUME_STATS, {"consumerGroup": "G"}) == []
    if is_committed:
        rig.group.commit()
    else:
        rig.group.cut()
    (answer,) = rig.conn.received()
    stats = decode_consume_stats(bytes(answer.body))
    assert max(row.consumer_offset for row in stats.offset_table.values()) == (2 if is_committed else 1)


async def test_a_reset_to_a_time_on_the_disk_searches_each_queue_once(
    rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not all of them again after each read."""
    queues = 32
    rig.create_topic("Wide", queues=queues)
    for queue in range(queues):
        rig.send("Wide", b"x", queue=queue)
    rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}')
    searches = 0

    def counted(*args: Any) -> int:
        nonlocal searches
        searches += 1
        return search_by_time(*args)

    monkeypatch.setattr("broker.consume.offsets.search_by_time", counted)
    read = rig.group.read

    async def from_disk(position: int, nbytes: int) -> bytes | None:
        await trio.lowlevel.checkpoint()
        return bytes(read(position, nbytes) or b"")

    monkeypatch.setattr(rig.group, "read", lambda _position, _nbytes: None)
    monkeypatch.setattr(rig.group, "read_cold", from_disk)
    async with trio.open_nursery() as nursery:
        rig.broker.jobs.attach(nursery)
        ext = {"topic": "Wide", "group": "G", "timestamp": 1, "isForce": "true"}
        assert rig.tell(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, ext) == []
    rig.group.commit()
    assert [answer.code for answer in rig.conn.received()] == [ResponseCode.SUCCESS]
    assert searches <= 2 * queues


async def test_no_report_of_a_member_follows_a_reset(rig: ProcessorRig) -> None:
    rig.send("T", b"x")
    rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}')
    report = {"consumerGroup": "G", "topic": "T", "queueId": 0, "commitOffset": 1}
    reset = {"topic": "T", "group": "G", "timestamp": -1, "offset": 0, "isForce": "true"}
    rig.tell(RequestCode.UPDATE_CONSUMER_OFFSET, report, oneway=True)
    assert rig.tell(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset) == []
    rig.tell(RequestCode.UPDATE_CONSUMER_OFFSET, report, oneway=True)
    rig.group.commit()
    rig.tell(RequestCode.UPDATE_CONSUMER_OFFSET, report, oneway=True)
    rig.group.commit()
    assert [answer.code for answer in rig.conn.received()] == [ResponseCode.SUCCESS]
    rig.state.proposer.log_offsets()
    rig.group.commit()
    assert rig.state.offsets.query("G", "T", 0) == 0


async def test_members_report_again_after_a_reset_that_was_not_logged(rig: ProcessorRig) -> None:
    rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}')
    assert rig.tell(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {"topic": "T", "group": "G", "timestamp": -1}) == []
    rig.group.cut()
    (refused,) = rig.conn.received()
    assert refused.code == ResponseCode.SERVICE_NOT_AVAILABLE
    report = {"consumerGroup": "G", "topic": "T", "queueId": 0, "commitOffset": 1}
    assert rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, report).remark is None


@pytest.mark.parametrize("deleted", ["topic", "group"])
async def test_a_reset_does_not_outlive_its_topic_or_group(rig: ProcessorRig, deleted: str) -> None:
    """Nobody has pulled since, so the next one of that name would be sent past its first messages."""
    rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}')
    reset = {"topic": "T", "group": "G", "timestamp": -1, "isForce": "true"}
    rig.send("T", b"x")
    assert rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset).code == ResponseCode.SUCCESS
    if deleted == "topic":
        assert rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"}).code == ResponseCode.SUCCESS
        rig.create_topic("T")
        rig.send("T", b"y")
    else:
        ext = {"groupName": "G", "cleanOffset": "true"}
        assert rig.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, ext).code == ResponseCode.SUCCESS
        rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}')
    assert rig.ask(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 0, consumerGroup="G")).code == ResponseCode.SUCCESS


async def test_cloned_offsets_count_after_an_earlier_reset(rig: ProcessorRig) -> None:
    for group in ("G", "H"):
        rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"%s"}' % group.encode())
    for _ in range(2):
        rig.send("T", b"x")
    rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, {"consumerGroup": "G", "topic": "T", "queueId": 0, "commitOffset": 1})
    rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {"topic": "T", "group": "H", "offset": 0, "isForce": "true"})
    assert (
        rig.ask(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "G", "destGroup": "H", "topic": "T"}).code
        == ResponseCode.SUCCESS
    )
    assert rig.ask(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 1, consumerGroup="H")).code == ResponseCode.SUCCESS


async def test_every_node_forgets_the_statistics_of_what_is_deleted(rig: ProcessorRig) -> None:
    """Not only the one that was asked to delete it. Otherwise its table is full one day, and new topics have none."""
    rig.group.lead()
    rig.send("T", b"x")
    rig.broker.stats.count_get("U", "G", 1, 1)
    assert rig.broker.stats.view("TOPIC_PUT_NUMS", "T") and rig.broker.stats.view("GROUP_GET_NUMS", "U@G")
    for op in (("topic_del", "T"), ("group_del", "G", False)):
        rig.state.proposer.propose_op(op, ignore_result)
    rig.group.commit()
    assert rig.broker.stats.view("TOPIC_PUT_NUMS", "T") is None
    assert rig.broker.stats.view("GROUP_GET_NUMS", "U@G") is None


async def test_offsets_can_be_cloned(rig: ProcessorRig) -> None:
    rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}')
    rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, {"consumerGroup": "G", "topic": "T", "queueId": 1, "commitOffset": 4})
    assert (
        rig.ask(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "G", "destGroup": "H", "topic": "T"}).code
        == ResponseCode.SUCCESS
    )
    assert rig.state.offsets.query("H", "T", 1) == 4
    assert (
        rig.ask(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "unknown", "destGroup": "H"}).code == ResponseCode.SUCCESS
    )


# ------------------------------------------------------------------------------------------------------- configuration


async def test_a_setting_is_changed_kept_and_shown(rig: ProcessorRig, tmp_path: Path) -> None:
    assert (
        rig.ask(RequestCode.UPDATE_BROKER_CONFIG, {}, b"brokerPermission=2\nnoSuchKey=1\nevent=x").code
        == ResponseCode.SUCCESS
    )
    assert rig.state.broker_permission == 2
    answer = rig.ask(RequestCode.GET_BROKER_CONFIG)
    shown = decode_properties_text(answer.body)
    assert shown["brokerPermission"] == "2" and shown["brokerName"] == "broker-a" and "noSuchKey" not in shown
    assert json.loads(answer.ext["version"])["counter"] == 1
    again = ProcessorRig(tmp_path)
    assert again.broker.settings.broker_permission == 2 and again.state.broker_permission == 2


async def test_an_order_topic_takes_nothing_while_the_broker_is_read_only(rig: ProcessorRig) -> None:
    """Also where it was sent to before, so that its checks are made already."""
    rig.create_topic("Ordered", order="true")
    for permission, code in (
        (6, ResponseCode.SUCCESS),
        (6, ResponseCode.SUCCESS),
        (4, ResponseCode.NO_PERMISSION),
        (6, ResponseCode.SUCCESS),
    ):
        assert (
            rig.ask(RequestCode.UPDATE_BROKER_CONFIG, {}, b"brokerPermission=%d" % permission).code
            == ResponseCode.SUCCESS
        )
        assert rig.send("Ordered", b"x").code == code


async def test_a_setting_that_cannot_be_kept_holds_until_the_next_start(rig: ProcessorRig, tmp_path: Path) -> None:
    with mock.patch.object(type(rig.broker.env.files), "write_atomic", side_effect=OSError(errno.ENOSPC, "full")):
        answer = rig.ask(RequestCode.UPDATE_BROKER_CONFIG, {}, b"brokerPermission=4")
    assert (answer.code, "only until the next start" in str(answer.remark)) == (ResponseCode.SYSTEM_ERROR, True)
    assert rig.broker.settings.broker_permission == rig.state.broker_permission == 4
    assert ProcessorRig(tmp_path).state.broker_permission == 6


@pytest.mark.parametrize(("quota", "kept"), [("-1", {"topicBytesPerSecond": "-1"}), ("many", {})])
async def test_a_node_starts_with_any_saved_setting(rig: ProcessorRig, tmp_path: Path, quota: str, kept: dict) -> None:
    saved = json.dumps({"topicBytesPerSecond": quota}).encode()
    rig.broker.env.files.write_atomic(f"{rig.broker.config.data_dir}/broker_properties.json", saved)
    settings = ProcessorRig(tmp_path).broker.settings
    assert (settings.overrides, settings.topic_bytes_per_second) == (kept, 0)


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (b"brokerConfigPath=/x", ResponseCode.NO_PERMISSION),
        (b"maxMessageSize=1", ResponseCode.SYSTEM_ERROR),
        (b"maxMessageSize=4194304", ResponseCode.SUCCESS),
        (b"brokerPermission=many", ResponseCode.INVALID_PARAMETER),
        (b"litePullMessageEnable=false\nlistenPort=1", ResponseCode.SYSTEM_ERROR),
    ],
)
async def test_a_setting_that_cannot_be_changed_is_rejected(rig: ProcessorRig, body: bytes, code: int) -> None:
    assert rig.ask(RequestCode.UPDATE_BROKER_CONFIG, {}, body).code == code
    assert rig.broker.settings.lite_pull_enable and rig.broker.settings.overrides == {}


async def test_runtime_information_has_every_key_of_apache_and_the_rafts(rig: ProcessorRig) -> None:
    rig.send("T", b"12345")
    pairs = json.loads(TRANSCRIPTS.read_text())["default_broker"]
    theirs = json.loads(next(p for p in pairs if p["name"] == "runtime info")["response"]["body"])["table"]
    table = decode_body(rig.ask(RequestCode.GET_BROKER_RUNTIME_INFO).body, KVTable).table
    missing = [
        key
        for key in theirs
        if key not in table and not key.startswith(("scheduleMessageOffset_", "commitLogDiskRatio_"))
    ]
    assert not missing
    for key in ("commitLogDiskRatio", "putMessageAverageSize", "msgPutTotalTodayNow", "msgGetTotalYesterdayMorning"):
        float(table[key])
    assert [float(part) for part in table["putTps"].split(" ")] == [0.0, 0.0, 0.0]
    assert (table["raftRole"], table["raftLeader"], table["raftFlush"]) == ("leader", "n0", "async")
    assert table["raftCommittedIndex"] == table["raftAppliedIndex"] == str(rig.group.commit_index)
    peer = json.loads(table["raftPeers"])["n2"]
    assert (peer["match"], peer["lag"], peer["connected"]) == (len(rig.group.entries), 0, True)
    assert (table["raftState"], table["raftMembers"], table["raftLearners"]) == ("serving", "n0;n1;n2", "n3")
    assert json.loads(table["raftPeers"])["n3"]["learner"]
    assert int(table["earliestMessageTimeStamp"]) > 1_700_000_000_000


async def test_runtime_information_does_not_look_for_the_new_beginning_of_trimmed_queues(rig: ProcessorRig) -> None:
    def earliest() -> int:
        table = decode_body(rig.ask(RequestCode.GET_BROKER_RUNTIME_INFO).body, KVTable).table
        return int(table["earliestMessageTimeStamp"])

    rig.send("T", b"12345")
    before, queues = earliest(), rig.state.queues
    rig.state.trim(1 << 40)
    assert earliest() == before > 0
    assert all(queue.settled_to == 0 for queue in queues._topics["T"].values())
    await queues.settle(rig.state.env.run_in_thread)
    assert earliest() == -1


async def test_followers_stand_for_slaves(rig: ProcessorRig) -> None:
    body = decode_body(rig.ask(RequestCode.GET_BROKER_HA_STATUS).body, HARuntimeInfo)
    assert body.master and body.in_sync_slave_nums == 2
    assert [connection.addr for connection in body.ha_connection_info] == ["127.0.0.1:40921", "127.0.0.1:40931"]
    rig.group.follow()
    rig.broker.registration.master_address = "127.0.0.1:10921"
    body = decode_body(rig.ask(RequestCode.GET_BROKER_HA_STATUS).body, HARuntimeInfo)
    assert not body.master and body.ha_client_runtime_info.master_addr == "127.0.0.1:10921"
    assert rig.ask(RequestCode.GET_BROKER_EPOCH_CACHE).code == ResponseCode.SYSTEM_ERROR


async def test_cleanup_requests_succeed(rig: ProcessorRig) -> None:
    assert rig.ask(RequestCode.CLEAN_EXPIRED_CONSUMEQUEUE).code == ResponseCode.SUCCESS
    assert rig.ask(RequestCode.CLEAN_UNUSED_TOPIC).code == ResponseCode.SUCCESS
    assert rig.ask(RequestCode.DELETE_EXPIRED_COMMITLOG).code == ResponseCode.SUCCESS
    assert rig.group.asked == [("delete expired",)]


def test_rates_and_items_over_time() -> None:
    stats = BrokerStats("C", 0)
    for second in range(0, 71):
        stats.sample(float(second), 86_400_000 + second * 1000)
        stats.count_put("T", 10, 1000)
    assert stats.put.rate(10) == pytest.approx(10.0) and stats.put.rate(60) == pytest.approx(10.0)
    assert stats.put.rate(600) == 0.0
    minute, hour, day = stats.view("TOPIC_PUT_NUMS", "T") or pytest.fail("nothing was counted")
    assert (minute.sum, minute.avgpt) == (600, 10.0) and minute.tps == pytest.approx(10.0)
    assert hour.sum == 700 and day.sum == 700
    assert stats.view("TOPIC_PUT_NUMS", "unknown") is None and stats.view("NO_SUCH", "T") is None
    stats.sample(80.0, 2 * 86_400_000)
    assert (stats.put_this_morning, stats.put_yesterday_morning) == (710, 0)
    stats.sample(81.0, 3 * 86_400_000)
    assert stats.put_yesterday_morning == 710
    stats.forget_topic("T")
    assert stats.view("TOPIC_PUT_NUMS", "T") is None


# ----------------------------------------------------------------------------------------------------- calls to clients


class _StartAtOnce:
    """Jobs that a test runs itself."""

    def __init__(self) -> None:
        self.jobs: list[Any] = []
        self.full = False

    def start(self, job: Any, *_rest: Any, user: str) -> bool:
        if not self.full:
            self.jobs.append(job)
        return not self.full


async def call_client(rig: ProcessorRig, code: int, ext: dict[str, Any], reply: Command | Exception) -> Command:
    """Ask for something that a connected client has to answer."""
    jobs: Any = _StartAtOnce()
    rig.broker.jobs = jobs
    client = RigConnection(("127.0.0.1", 50002))
    client.answers_to_broker = {code: reply, RequestCode.GET_CONSUMER_STATUS_FROM_CLIENT: reply}
    rig.tell(RequestCode.HEART_BEAT, {}, heartbeat("cA"), conn=client)
    rig.group.commit()
    answers = rig.tell(code, ext)
    for job in jobs.jobs:
        await job()
    answers += rig.conn.received()
    assert len(answers) == 1
    return answers[0]


async def test_running_info_passes_through_untouched(rig: ProcessorRig) -> None:
    ext = {"consumerGroup": "CG", "clientId": "cA", "jstackEnable": "false"}
    reply = Command(code=ResponseCode.SUCCESS, opaque=0, body=b'{"properties":{"any":"thing"} }')
    answer = await call_client(rig, RequestCode.GET_CONSUMER_RUNNING_INFO, ext, reply)
    assert (answer.code, bytes(answer.body)) == (ResponseCode.SUCCESS, b'{"properties":{"any":"thing"} }')


@pytest.mark.parametrize(
    ("error", "code"),
    [(RequestTimeout("late"), ResponseCode.CONSUME_MSG_TIMEOUT), (ConnectionLost("gone"), ResponseCode.SYSTEM_ERROR)],
)
async def test_a_client_that_does_not_answer(rig: ProcessorRig, error: Exception, code: int) -> None:
    ext = {"consumerGroup": "CG", "clientId": "cA"}
    assert (await call_client(rig, RequestCode.GET_CONSUMER_RUNNING_INFO, ext, error)).code == code


async def test_a_message_is_handed_to_a_client_directly(rig: ProcessorRig) -> None:
    message_id = rig.send("T", b"take this").ext["msgId"]
    ext = {"consumerGroup": "CG", "clientId": "cA", "msgId": message_id}
    reply = Command(code=ResponseCode.SUCCESS, opaque=0, body=b'{"consumeResult":"CR_SUCCESS"}')
    answer = await call_client(rig, RequestCode.CONSUME_MESSAGE_DIRECTLY, ext, reply)
    assert bytes(answer.body) == b'{"consumeResult":"CR_SUCCESS"}'
    assert rig.ask(RequestCode.CONSUME_MESSAGE_DIRECTLY, {**ext, "clientId": "cB"}).code == ResponseCode.SYSTEM_ERROR
    assert rig.ask(RequestCode.CONSUME_MESSAGE_DIRECTLY, {**ext, "msgId": "zz"}).code == ResponseCode.INVALID_PARAMETER


async def test_a_message_that_is_not_in_memory_is_handed_to_a_client(
    rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    message_id = rig.send("T", b"take this").ext["msgId"]
    ext = {"consumerGroup": "CG", "clientId": "cA", "msgId": message_id}
    reply = Command(code=ResponseCode.SUCCESS, opaque=0, body=b'{"consumeResult":"CR_SUCCESS"}')
    in_memory = rig.group.read

    async def from_disk(physical_offset: int, nbytes: int) -> bytes | None:
        await trio.lowlevel.checkpoint()
        data = in_memory(physical_offset, nbytes)
        return None if data is None else bytes(data)

    monkeypatch.setattr(rig.group, "read", lambda physical_offset, nbytes: None)
    monkeypatch.setattr(rig.group, "read_cold", from_disk)
    answer = await call_client(rig, RequestCode.CONSUME_MESSAGE_DIRECTLY, ext, reply)
    assert bytes(answer.body) == b'{"consumeResult":"CR_SUCCESS"}'


async def test_status_of_a_group_is_collected(rig: ProcessorRig) -> None:
    body = b'{"messageQueueTable":{{"brokerName":"broker-a","queueId":0,"topic":"T"}:3}}'
    ext = {"topic": "T", "group": "CG"}
    code = RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS
    answer = await call_client(rig, code, ext, Command(code=ResponseCode.SUCCESS, opaque=0, body=body))
    assert b'"cA":{{"brokerName":"broker-a","queueId":0,"topic":"T"}:3}' in bytes(answer.body)


async def test_members_are_asked_for_their_status_together(rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch) -> None:
    """One after the other, a few that do not answer would take longer than a tool waits."""
    asked = 0
    all_asked = trio.Event()

    async def request(_conn: RigConnection, _command: Command, _timeout: float) -> Command:
        nonlocal asked
        asked += 1
        if asked == 2:
            all_asked.set()
        await all_asked.wait()
        return Command(code=ResponseCode.SUCCESS, opaque=0, body=b'{"messageQueueTable":{}}')

    monkeypatch.setattr(RigConnection, "request", request)
    for number in range(2):
        rig.tell(RequestCode.HEART_BEAT, {}, heartbeat(f"c{number}"), conn=RigConnection(("127.0.0.1", 50002 + number)))
    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            rig.broker.jobs.attach(nursery)
            ext = {"topic": "T", "group": "CG"}
            assert rig.tell(RequestCode.INVOKE_BROKER_TO_GET_CONSUMER_STATUS, ext) == []
    (answer,) = rig.conn.received()
    assert body_of(answer)["consumerTable"].keys() == {"c0", "c1"}


async def test_large_messages_beyond_a_response_are_not_read(
    rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(8):
        rig.send("T", b"%d" % number * 1_000, key="k")
    read = rig.state.reader.read_message_cold
    positions: list[int] = []

    async def counted(position: int, **_options: bool) -> bytes | None:
        positions.append(position)
        return await read(position)

    monkeypatch.setattr(rig.state.reader, "read_message_cold", counted)
    monkeypatch.setattr("broker.remoting.query.QUERY_BODY_BYTES_MAX", 3_000)
    rig.group.hot = False
    async with trio.open_nursery() as nursery:
        rig.broker.jobs.attach(nursery)
        ext = {"topic": "T", "key": "k", "maxNum": 32, "beginTimestamp": 0, "endTimestamp": 1 << 60}
        assert rig.tell(RequestCode.QUERY_MESSAGE, ext) == []
    (answer,) = rig.conn.received()
    assert b"7" * 1_000 in bytes(answer.body) and b"6" * 1_000 in bytes(answer.body)
    assert len(positions) == 3


async def test_resets_by_the_clients_themselves(rig: ProcessorRig, monkeypatch) -> None:
    rig.broker.settings.server_side_reset = False
    client = RigConnection(("127.0.0.1", 50002))
    rig.tell(RequestCode.HEART_BEAT, {}, heartbeat("cA"), conn=client)
    rig.group.commit()
    client.received()
    rig.send("T", b"x")
    offset = {"consumerGroup": "CG", "topic": "T", "queueId": 0, "commitOffset": 0}
    assert rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, offset).code == ResponseCode.SUCCESS
    ext = {"topic": "T", "group": "CG", "timestamp": -1, "isForce": "true"}
    for language, form in (("JAVA", b'{"offsetTable":{{"brokerName"'), ("CPP", b'{"offsetTable":[{"brokerName"')):
        client.pushed.clear()
        answer = rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, ext, language=language)
        assert bytes(answer.body).startswith(b'{"offsetTable":{{"brokerName"')
        (command,) = client.pushed
        assert command.code == RequestCode.RESET_CONSUMER_CLIENT_OFFSET
        assert bytes(command.body).startswith(form) and b":1" in bytes(command.body)
    monkeypatch.setattr("broker.remoting.progress.UNSENT_BYTES", 10)
    assert "too many members" in rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, ext).remark
    assert len(client.pushed) == 1


async def test_too_many_calls_are_answered_busy(rig: ProcessorRig) -> None:
    jobs: Any = _StartAtOnce()
    jobs.full = True
    rig.broker.jobs = jobs
    rig.tell(RequestCode.HEART_BEAT, {}, heartbeat("cA"))
    rig.conn.received()
    answer = rig.ask(RequestCode.GET_CONSUMER_RUNNING_INFO, {"consumerGroup": "CG", "clientId": "cA"})
    assert answer.code == ResponseCode.SYSTEM_BUSY


# -------------------------------------------------------------------------------------------------------------- router


@pytest.mark.usefixtures("contained")
async def test_a_bug_in_a_handler_is_logged_once_and_answered(
    rig: ProcessorRig, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(request: Command, conn: Any) -> bytes:
        raise AttributeError("a bug")

    rig.router._routes[RequestCode.GET_MIN_OFFSET] = Route(
        broken, ServedBy.ANY, Lead.ASSUMED, Log.NEEDED, Effect.IDEMPOTENT, OPEN
    )
    for _ in range(3):
        answer = rig.ask(RequestCode.GET_MIN_OFFSET, {"topic": "T", "queueId": 0})
        assert answer.code == ResponseCode.SYSTEM_ERROR and "AttributeError: a bug" in (answer.remark or "")
    logged = [record for record in caplog.records if "request failed unexpectedly" in record.getMessage()]
    assert len(logged) == 1 and logged[0].exc_info


async def test_one_way_requests_are_never_answered(rig: ProcessorRig) -> None:
    for code, ext in ((9999, {}), (RequestCode.GET_MIN_OFFSET, {}), (RequestCode.PULL_MESSAGE, rig.pull_ext("T", 0))):
        assert rig.tell(code, ext, oneway=True) == []


QUEUES = b'{"consumerGroup":"CG","clientId":"c1","mqSet":[{"topic":"T","brokerName":"broker-a","queueId":0}]}'
LATE_ANSWERS: list[tuple[int, dict[str, Any], bytes]] = [
    *REPEATED,
    (RequestCode.LOCK_BATCH_MQ, {}, QUEUES),
    (RequestCode.UPDATE_CONSUMER_OFFSET, {"consumerGroup": "CG", "topic": "T", "queueId": 0, "commitOffset": 1}, b""),
    (RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, {"topic": "T", "group": "CG"}, b""),
    (RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "CG", "destGroup": "DG", "topic": "T"}, b""),
]


@pytest.mark.parametrize(("code", "ext", "body"), LATE_ANSWERS)
async def test_a_one_way_request_gets_no_late_response_either(
    rig: ProcessorRig, code: int, ext: dict[str, Any], body: bytes
) -> None:
    rig.tell(RequestCode.HEART_BEAT, {}, heartbeat())
    rig.group.commit()
    offset = {"consumerGroup": "CG", "topic": "T", "queueId": 0, "commitOffset": 0}
    assert rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, offset).code == ResponseCode.SUCCESS
    entries = len(rig.group.entries)
    for _ in range(2):
        assert rig.tell(code, ext, body, oneway=True) == []
        rig.state.proposer.log_offsets()
        rig.group.commit()
        assert rig.conn.received() == []
    assert len(rig.group.entries) > entries or code == RequestCode.UNLOCK_BATCH_MQ


def test_a_startup_error_prints_as_its_message() -> None:
    assert str(StartupError("no, because")) == "no, because"


@pytest.mark.parametrize(
    ("code", "ext"),
    [
        (RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "service"}),
        (RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "order", "cleanOffset": "true"}),
    ],
)
async def test_a_deletion_spares_the_retry_topic_of_another_group(
    rig: ProcessorRig, code: int, ext: dict[str, str]
) -> None:
    """What comes back to `order` from `service` has a topic of that name too."""
    rig.create_topic("service")
    for group in ("order", "order_service"):
        rig.tell(RequestCode.HEART_BEAT, {}, heartbeat(group=group, topic="service"))
    rig.group.commit()
    rig.conn.received()
    offset = {"consumerGroup": "order", "topic": "service", "queueId": 0, "commitOffset": 1}
    assert rig.ask(RequestCode.UPDATE_CONSUMER_OFFSET, offset).code == ResponseCode.SUCCESS
    assert rig.ask(code, ext).code == ResponseCode.SUCCESS
    assert rig.state.topics.get("%RETRY%order_service") is not None


@pytest.mark.parametrize(("clean", "left"), [("true", 0), ("false", 1)])
async def test_a_group_that_is_made_again_gets_nothing_that_the_old_one_sent_back(
    rig: ProcessorRig, clean: str, left: int
) -> None:
    """Consumers read a retry topic from its start if their group has no offset there."""
    rig.tell(RequestCode.HEART_BEAT, {}, heartbeat())
    rig.group.commit()
    rig.conn.received()
    assert rig.send("%RETRY%CG", b"again").code == ResponseCode.SUCCESS
    assert (
        rig.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "CG", "cleanOffset": clean}).code
        == ResponseCode.SUCCESS
    )
    rig.tell(RequestCode.HEART_BEAT, {}, heartbeat())
    rig.group.commit()
    assert rig.state.topics.get("%RETRY%CG") is not None
    assert rig.state.queues.max_offset("%RETRY%CG", 0) == left


async def test_a_deleted_topic_takes_its_pop_retries_along(rig: ProcessorRig) -> None:
    """Otherwise the next topic of this name would hand out what came back from the old one."""
    rig.create_topic("Popped")
    names = [pop_retry_topic("G", "Popped", kind) for kind in (RETRY, RETRY_V2)]
    rig.state.proposer.propose_ops([("topic_put", TopicConfig(topic_name=name)) for name in names], lambda *_: None)
    rig.state.offsets.update("G", "Popped", 0, 1)
    rig.state.proposer.log_offsets()
    rig.group.commit()
    assert rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "Popped"}).code == ResponseCode.SUCCESS
    assert [rig.state.topics.get(name) for name in ("Popped", *names)] == [None, None, None]


async def test_a_static_topic_is_created_as_an_ordinary_one(rig: ProcessorRig) -> None:
    def create(queues: int, gen: int) -> Command:
        ext = {"topic": "Static", "readQueueNums": queues, "writeQueueNums": queues, "perm": 6, "force": "false"}
        body = b'{"bname":"broker-a","hostedQueues":{5:[{"gen":%d,"logicOffset":0,"queueId":0}]},"totalQueues":8}' % gen
        return rig.ask(RequestCode.UPDATE_AND_CREATE_STATIC_TOPIC, ext, body)

    assert create(1, gen=0).code == ResponseCode.SUCCESS
    remapped = create(2, gen=1)
    assert remapped.code == ResponseCode.INVALID_PARAMETER and "cannot be remapped" in (remapped.remark or "")
    assert rig.state.topics.committed["Static"].write_queue_nums == 1
