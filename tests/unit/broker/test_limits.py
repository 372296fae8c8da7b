"""Input beyond a limit is rejected with an error that names the limit, and nothing of it is kept."""

from __future__ import annotations

import json
import math
import tracemalloc
from typing import Any

import pytest

from broker.consume import subscriptions
from broker.storage.records import int_or_zero
from quorate import _limits
from quorate.remoting.bodies import SubscriptionGroupConfig, decode_strict_request, from_plain
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.errors import BodyError
from quorate.remoting.message import MessageQueue
from tests.support.broker.processor_rig import ProcessorRig, RigConnection

QUEUE = {"topic": "T", "brokerName": "broker-a", "queueId": 0}


def heartbeat(*subscribed: dict[str, str], client_id: str = "c", group: str = "G", **more: Any) -> dict[str, Any]:
    consumer = {"groupName": group, "subscriptionDataSet": [{"topic": "T", **each} for each in subscribed], **more}
    return {"clientID": client_id, "consumerDataSet": [consumer]}


def ask(rig: ProcessorRig, code: int, body: object, **more: Any) -> Command:
    return rig.ask(code, {}, json.dumps(body).encode(), **more)


def assert_rejected(response: Command, limit: int) -> None:
    assert response.code != ResponseCode.SUCCESS and f" {limit}" in str(response.remark), response.remark


def filters(chars: int, each: int, kind: str = "TAG") -> list[dict[str, str]]:
    """Return subscriptions whose distinct expressions have `chars` characters in all, and at most `each` in one."""
    sizes = [min(each, chars - start) for start in range(0, chars, each)]
    return [
        {"topic": f"T{number}", "subString": chr(97 + number) * size, "expressionType": kind}
        for number, size in enumerate(sizes)
    ]


HEARTBEATS = {
    "client id": (_limits.CLIENT_ID_CHARS, lambda size: heartbeat(client_id="x" * size)),
    "producer group": (
        _limits.NAME_CHARS,
        lambda size: {"clientID": "c", "producerDataSet": [{"groupName": "x" * size}]},
    ),
    "consume type": (_limits.NAME_CHARS, lambda size: heartbeat(consumeType="x" * size)),
    "topic": (_limits.NAME_CHARS, lambda size: heartbeat({"topic": "x" * size})),
    "filter type": (_limits.NAME_CHARS, lambda size: heartbeat({"expressionType": "x" * size})),
    "filter": (_limits.FILTER_CHARS, lambda size: heartbeat({"subString": "x" * size})),
    "filters": (_limits.GROUP_FILTER_CHARS, lambda size: heartbeat(*filters(size, _limits.FILTER_CHARS))),
    "SQL92": (_limits.HEARTBEAT_SQL92_CHARS, lambda size: heartbeat(*filters(size, _limits.SQL92_CHARS, "SQL92"))),
    "tags": (_limits.GROUP_TAGS, lambda size: heartbeat({"subString": "||".join("x" * size)})),
    "SQL92 filters": (
        _limits.HEARTBEAT_SQL92_FILTERS,
        lambda size: heartbeat(*({"subString": f"a={number}", "expressionType": "SQL92"} for number in range(size))),
    ),
    "subscriptions": (_limits.HEARTBEAT_SUBSCRIPTIONS, lambda size: heartbeat(*[{}] * size)),
    "groups": (
        _limits.CONNECTION_GROUPS,
        lambda size: {"clientID": "c", "producerDataSet": [{"groupName": str(number)} for number in range(size)]},
    ),
}


@pytest.mark.parametrize("field", HEARTBEATS)
async def test_a_heartbeat_is_accepted_up_to_each_limit(rig: ProcessorRig, field: str) -> None:
    limit, body_of = HEARTBEATS[field]
    assert_rejected(ask(rig, RequestCode.HEART_BEAT, body_of(limit + 1)), limit)
    assert rig.broker.clients.shares.total == 0 and rig.state.groups.get_pending("G") is None
    assert ask(rig, RequestCode.HEART_BEAT, body_of(limit)).code == ResponseCode.SUCCESS
    assert rig.broker.clients.shares.total > 0
    rig.broker.clients.disconnected(rig.conn)
    assert rig.broker.clients.shares.total == 0


async def test_client_ids_of_9_mib_do_not_break_the_group_details(rig: ProcessorRig) -> None:
    assert ask(rig, RequestCode.HEART_BEAT, heartbeat({})).code == ResponseCode.SUCCESS
    for letter in "xy":
        body = heartbeat({}, client_id=letter * (9 << 20))
        assert_rejected(ask(rig, RequestCode.HEART_BEAT, body, conn=RigConnection()), _limits.JSON_BYTES)
    rig.group.commit()
    (report,) = json.loads(bytes(rig.ask(RequestCode.GROUP_DETAILS, {"consumerGroup": "G"}).body))
    assert [member["client_id"] for member in report["members"]] == ["c"]


async def test_the_groups_of_a_connection_count_across_heartbeats(
    rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_limits, "CONNECTION_GROUPS", 2)
    codes = [ask(rig, RequestCode.HEART_BEAT, heartbeat(group=group)).code for group in "abca"]
    assert [code == ResponseCode.SUCCESS for code in codes] == [True, True, False, True]


async def test_a_full_client_table_keeps_its_members_and_takes_nothing_more(
    rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(40):  # the subscriptions of former client ids are dropped
        ask(rig, RequestCode.HEART_BEAT, heartbeat({"subString": "x" * 1_000}, client_id=f"c{number}"))
    assert 1_000 < rig.broker.clients.shares.total < 20 * 1_400
    monkeypatch.setattr(_limits, "CLIENT_TABLE_BYTES", 1_000)
    assert ask(rig, RequestCode.HEART_BEAT, heartbeat({}, client_id="c39")).code == ResponseCode.SUCCESS
    assert_rejected(ask(rig, RequestCode.HEART_BEAT, heartbeat({}, {"topic": "U"}, client_id="c39")), 1_000)
    assert_rejected(ask(rig, RequestCode.HEART_BEAT, heartbeat(), conn=RigConnection()), 1_000)
    rig.broker.clients.disconnected(rig.conn)
    assert rig.broker.clients.shares.total == 0


async def test_a_long_client_id_gets_no_lock_but_may_release_a_stored_one(rig: ProcessorRig) -> None:
    client_id = "x" * (_limits.CLIENT_ID_CHARS + 1)
    body = {"consumerGroup": "G", "clientId": client_id, "mqSet": [QUEUE]}
    assert_rejected(ask(rig, RequestCode.LOCK_BATCH_MQ, body), _limits.CLIENT_ID_CHARS)
    rig.state.locks.restore([["G", "T", 0, client_id]])
    assert ask(rig, RequestCode.UNLOCK_BATCH_MQ, body).code == ResponseCode.SUCCESS
    assert rig.state.locks.holder("G", MessageQueue("T", "broker-a", 0)) is None


async def test_pops_and_pulls_reject_long_attempt_ids_and_filters(rig: ProcessorRig) -> None:
    pop = {"consumerGroup": "G", "topic": "T", "queueId": 0, "maxMsgNums": 1, "invisibleTime": 10_000, "pollTime": 0}
    pop |= {"bornTime": 0, "initMode": 0, "order": "true"}
    attempt, tags = "x" * (_limits.ATTEMPT_ID_CHARS + 1), "x" * (_limits.FILTER_CHARS + 1)
    for code in (RequestCode.POP_MESSAGE, RequestCode.NOTIFICATION):
        assert_rejected(rig.ask(code, {**pop, "attemptId": attempt}), _limits.ATTEMPT_ID_CHARS)
    assert_rejected(rig.ask(RequestCode.POP_MESSAGE, {**pop, "exp": tags}), _limits.FILTER_CHARS)
    assert_rejected(rig.ask(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 0, subscription=tags)), _limits.FILTER_CHARS)


async def test_waiting_requests_with_long_filters_take_more_of_the_limit(
    rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("consume", "pop"):
        monkeypatch.setattr(f"broker.{module}.long_poll.WAITING_POLLS", 20)
    tags = "x" * 9 * _limits.WAITING_FILTER_CHARS
    pull = rig.pull_ext("T", 0, subscription=tags, sysFlag=6, suspendTimeoutMillis=5_000)
    pop = {"consumerGroup": "G", "topic": "T", "maxMsgNums": 1, "invisibleTime": 10_000, "pollTime": 5_000, "exp": tags}
    for _round in range(2):
        for _ in range(5):
            rig.tell(RequestCode.PULL_MESSAGE, pull, conn=RigConnection())
            rig.tell(RequestCode.POP_MESSAGE, pop)
            rig.group.commit()
        assert (len(rig.broker.long_poll), len(rig.broker.pop_waits)) == (2, 2)
        rig.broker.long_poll.sweep(math.inf)
        rig.broker.pop_waits.sweep(math.inf)


async def test_a_waiting_pop_does_not_keep_its_body(rig: ProcessorRig) -> None:
    pop = {"consumerGroup": "G", "topic": "T", "maxMsgNums": 1, "invisibleTime": 10_000, "pollTime": 5_000}
    tracemalloc.start()
    for code in (RequestCode.POP_MESSAGE, RequestCode.NOTIFICATION):
        rig.tell(code, pop, bytes(4 << 20))
        rig.group.commit()
    kept, _peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(rig.broker.pop_waits) == 2 and kept < 1 << 20


def test_the_cache_of_tag_hashes_is_bounded_by_length(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscriptions, "_CACHED_CHARS_MAX", 10_000)
    for number in range(100):
        subscriptions.tag_hashes(f"{number:1000}")
    assert sum(map(len, subscriptions._cache)) <= 11_000


async def test_attributes_cannot_grow_beyond_the_limit_but_stored_ones_may_stay(rig: ProcessorRig) -> None:
    topic = {"topic": "T", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
    for letter in "ab":  # each change is small, but attributes accumulate
        change = f"+{letter}={'x' * (_limits.TOPIC_CONFIG_BYTES // 2)}"
        response = rig.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, {**topic, "attributes": change})
    assert_rejected(response, _limits.TOPIC_CONFIG_BYTES)
    code, large = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {"a": "x" * _limits.GROUP_CONFIG_BYTES}
    assert_rejected(ask(rig, code, {"groupName": "G", "attributes": large}), _limits.GROUP_CONFIG_BYTES)
    stored = SubscriptionGroupConfig(group_name="G", attributes=large)
    rig.state.proposer.propose_op(("group_put", stored), lambda _failure: None)
    rig.group.commit()
    assert ask(rig, code, {"groupName": "G", "retryMaxTimes": 20}).code == ResponseCode.SUCCESS


JSON_REQUESTS = (
    RequestCode.HEART_BEAT,
    RequestCode.LOCK_BATCH_MQ,
    RequestCode.UNLOCK_BATCH_MQ,
    RequestCode.CHECK_CLIENT_CONFIG,
    RequestCode.QUERY_ASSIGNMENT,
    RequestCode.SET_MESSAGE_REQUEST_MODE,
    RequestCode.BATCH_ACK_MESSAGE,
    RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP,
    RequestCode.UPDATE_AND_CREATE_STATIC_TOPIC,
    RequestCode.GROUP_LAGS,
    RequestCode.RAFT_TRANSFER,
)


@pytest.mark.parametrize(
    ("code", "limit"),
    [
        *((code, _limits.BODY_VALUES) for code in JSON_REQUESTS),
        (RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, _limits.LIST_BODY_VALUES),
        (RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST, _limits.LIST_BODY_VALUES),
        (RequestCode.UPDATE_BROKER_CONFIG, _limits.SETTINGS_BYTES),
    ],
)
async def test_a_body_with_too_many_values_is_not_parsed(rig: ProcessorRig, code: int, limit: int) -> None:
    assert_rejected(rig.ask(code, {}, b'{"x":[' + b"0," * 300_000 + b"0]}"), limit)


@pytest.mark.parametrize("code", JSON_REQUESTS)
@pytest.mark.parametrize(
    ("value", "count", "limit"),
    [
        (b"\n -" + b"9" * 4_299, 100, _limits.JSON_LONG_NUMBERS),
        (b"8.98846567431158053656668e307", 2_000, _limits.JSON_FLOATS),
        (b'"' + b"\\n" * 1_000 + b'"', 1_001, _limits.JSON_ESCAPES),
        (b'"' + b"x" * 1_024 + b'"', 6_144, _limits.JSON_BYTES),
    ],
    ids=["integers", "floats", "escapes", "bytes"],
)
async def test_a_body_that_is_slow_to_parse_is_rejected(rig: ProcessorRig, code, value, count, limit) -> None:
    assert_rejected(rig.ask(code, {}, b'{"x":[' + b",".join([value] * count) + b"]}"), limit)


def test_the_most_owners_of_a_client_are_within_the_limit_on_floats() -> None:
    owners = {f"{number:032}": 1 / (number + 3) + 0.001 for number in range(_limits.CONNECTION_GROUPS)}
    assert len(decode_strict_request(json.dumps(owners).encode(), dict[str, float])) == len(owners)


async def test_names_of_many_digits_are_no_long_numbers(rig: ProcessorRig) -> None:
    queues = [{"topic": "7" * 127, "brokerName": "broker-a", "queueId": each} for each in range(1_000)]
    body = {"consumerGroup": "G", "clientId": "c", "mqSet": queues}
    assert ask(rig, RequestCode.UNLOCK_BATCH_MQ, body).code == ResponseCode.SUCCESS


def test_a_long_number_in_a_property_or_a_string_is_not_converted() -> None:
    assert int_or_zero(b"9" * 4_299) == 0
    with pytest.raises(BodyError, match="is not an integer"):
        from_plain("0" * 4_299, int)
