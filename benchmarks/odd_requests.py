"""Sends unusual but valid requests to two clusters and compares their responses.

``python -m benchmarks.odd_requests OURS APACHES`` takes the addresses of two name servers, and prints each difference
that docs/reference/divergence.md does not explain. The topics that it creates are not deleted.
"""

from __future__ import annotations

import argparse
import base64
import json
import random
import time
from collections.abc import Callable, Mapping
from typing import Any

from attrs import define, field, frozen

from benchmarks.harness import wire

SEND_MESSAGE_V2 = wire.SEND_MESSAGE_V2
PULL_MESSAGE = wire.PULL_MESSAGE
QUERY_CONSUMER_OFFSET, UPDATE_CONSUMER_OFFSET = 14, 15
SEND_MSG_BACK, END_TRANSACTION, CONSUMER_LIST = 36, 37, 38
LOCK_BATCH_MQ, UNLOCK_BATCH_MQ, CHECK_CLIENT_CONFIG = 41, 42, 46
UPDATE_GROUP, DELETE_GROUP, CONSUME_STATS, DELETE_TOPIC = 200, 207, 208, 215
RESUME_CHECK, SEND_REPLY_V2, RECALL_MESSAGE = 323, 325, 370
QUERY_ASSIGNMENT, SET_REQUEST_MODE = 400, 401
POP, ACK, CHANGE_INVISIBLE, NOTIFICATION, POLLING_INFO, BATCH_ACK = 200050, 200051, 200053, 200054, 200055, 200151

TIMEOUT_S = 8.0
SYSTEM_BUSY = 2
NO_RESPONSE = -1
"""Placeholder response code for a request that got no response."""
VARYING = frozenset(
    (
        "msgId",
        "transactionId",
        "queueOffset",  # A half message, for example, goes into a shared queue.
        "recallHandle",
        "popTime",
        "reviveQid",
        "startOffsetInfo",
        "msgOffsetInfo",
        "orderCountInfo",
    )
)
"""Response fields whose values vary between runs. They are compared only for being present and non-empty."""


EXPLAINED = frozenset(
    """
    send: delay level x
    send: due in -5 s
    send: due in 5 days
    send: half message that has a due time
    send: cancellation sent by hand
    send: batch of nothing
    send: batch that is none
    end transaction: as unknown
    end transaction: as unknown after a check
    end transaction: after the immunity time
    resume check: of an ordinary message
    offset: of an empty queue
    pop: no group
    pop: queue -2
    pop: no message in the queue, born long ago
    batch ack: an unknown topic
    pull with filter: wrong
    pull with filter: a text that is compared
    pull with filter: of an unknown kind
    assignment: an unknown client
    assignment: an unknown strategy
    assignment: no strategy
    assignment: no model
    assignment: in POP mode, broadcasting
    reply: in an unknown topic
    reply: empty
    create topic: an unknown attribute
    create topic: a known attribute with a bad value
    create topic: an attribute without a sign
    create topic: an attribute that is not there
    create topic: no filter type
    create group: a bad name
    """.strip().split("\n    ")
)
"""The differences between Quorate and Apache RocketMQ 5.3.3 that docs/reference/divergence.md explains."""


@frozen
class NormalizedResponse:
    """A response with its cluster-specific values replaced by placeholders."""

    code: int
    fields: Mapping[str, str]
    body: str
    remark: str
    """The error text. It is displayed, but not compared."""

    def matches(self, other: NormalizedResponse) -> bool:
        """Return whether the two responses have the same code, fields and body."""
        return (self.code, self.fields, self.body) == (other.code, other.fields, other.body)


@define
class Broker:
    """Sends requests to the leader of one cluster and records the responses."""

    namesrv: str
    suffix: str
    """Random suffix that makes topic and group names unique to this run."""
    recorded: dict[str, NormalizedResponse] = field(factory=dict)
    address: str = ""
    name: str = ""
    _wire: wire.Connection | None = None

    def __attrs_post_init__(self) -> None:
        route = wire.query_route(self.namesrv, wire.TEMPLATE_TOPIC)
        if route is None or not route.leaders:
            raise SystemExit(f"name server {self.namesrv} has no route to a leader")
        self.name, self.address = next(iter(sorted(route.leaders.items())))

    def topic(self, name: str, queues: int = 4) -> str:
        """Create a topic with a unique name and return that name."""
        topic = f"{name}_{self.suffix}"
        wire.wait_until(lambda: self._create(topic, queues), 30.0, f"topic {topic}")
        wire.wait_until(lambda: wire.query_route(self.namesrv, topic), 30.0, f"route of {topic}")
        return topic

    def _create(self, topic: str, queues: int) -> bool:
        wire.create_topic(self.address, topic, queues)
        return True

    def group(self, name: str) -> str:
        return f"G_{name}_{self.suffix}"

    def request(self, code: int, ext: Mapping[str, Any] | None = None, body: object = b"") -> wire.Response | None:
        """Send a request, retrying on SYSTEM_BUSY. Return the response, or None after a timeout or disconnect."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        response = self._request(code, ext or {}, data)
        end = time.monotonic() + 30
        while response is not None and response.code == SYSTEM_BUSY and time.monotonic() < end:
            time.sleep(0.1)
            response = self._request(code, ext or {}, data)
        return response

    def _request(self, code: int, ext: Mapping[str, Any], data: bytes) -> wire.Response | None:
        if self._wire is None:
            self._wire = wire.Connection(self.address, TIMEOUT_S)
        try:
            return self._wire.request(code, {name: str(value) for name, value in ext.items()}, data)
        except wire.WireError:
            self.close()
            return None

    def close(self) -> None:
        if self._wire is not None:
            self._wire.close()
            self._wire = None

    def record(self, what: str, code: int, ext: Mapping[str, Any] | None = None, body: object = b"") -> wire.Response:
        """Send a request and record its response under the label ``what``."""
        assert what not in self.recorded, what
        response = self.request(code, ext, body) or wire.Response(NO_RESPONSE, "", {}, b"")
        fields = {name: "some" if value and name in VARYING else value for name, value in response.ext.items()}
        fields.pop("resetId", None)  # an extension for the Python client, which stock clients ignore
        self.recorded[what] = NormalizedResponse(response.code, fields, self._body(response.body), response.remark)
        return response

    def record_each(
        self, about: str, code: int, usual: Mapping[str, Any], changes: Mapping[str, Mapping[str, Any]]
    ) -> None:
        """Send and record one request for each entry of ``changes``, which overrides the header fields in ``usual``."""
        for what, change in changes.items():
            self.record(f"{about}: {what}", code, {**usual, **change})

    def record_each_body(
        self, about: str, code: int, usual: Mapping[str, Any], changes: Mapping[str, Mapping[str, Any]]
    ) -> None:
        """Send and record one request for each entry of ``changes``, which overrides the JSON body in ``usual``."""
        for what, change in changes.items():
            self.record(f"{about}: {what}", code, {}, {**usual, **change})

    def send(self, topic: str, body: str, queue_id: int = 0, **properties: object) -> wire.Response | None:
        return self.request(SEND_MESSAGE_V2, self.send_fields(topic, queue_id, **properties), body.encode())

    def fill(self, topic: str, count: int, **properties: Callable[[int], object]) -> None:
        """Send ``count`` messages to queue 0 of a new topic, and wait until consumers can see them."""
        for number in range(count):
            self.send(topic, f"m{number}", 0, **{name: value(number) for name, value in properties.items()})
        with wire.Connection(self.address) as own:
            wire.wait_until(lambda: wire.queue_bounds(own, topic, 0)[1] >= count or None, 10.0, "the messages")

    def send_fields(self, topic: str, queue_id: int = 0, **properties: object) -> dict[str, str]:
        text = "".join(f"{name}\x01{value}\x02" for name, value in properties.items())
        return wire.send_fields(topic, queue_id, text, self.name)

    def _body(self, body: bytes) -> str:
        if body[:1] in (b"{", b"["):
            text = body.decode()
            for own, common in ((self.name, "BROKER"), (self.address, "ADDRESS"), (self.suffix, "WORD")):
                text = text.replace(own, common)
            return json.dumps(_in_order(json.loads(text)), sort_keys=True)
        return " ".join(message.decode(errors="replace") for message in wire.stored_bodies(body))


def _in_order(value: Any) -> Any:
    """Sort all lists in a JSON value recursively, because Java serializes sets in arbitrary order."""
    if isinstance(value, dict):
        return {key: _in_order(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return sorted((_in_order(inner) for inner in value), key=lambda inner: json.dumps(inner, sort_keys=True))
    return value


def without(fields: Mapping[str, Any], name: str) -> dict[str, Any]:
    return {key: value for key, value in fields.items() if key != name}


def now_ms() -> int:
    return int(time.time() * 1000)


def sends(broker: Broker) -> None:
    """Send messages with unusual delay levels, delivery times and transaction properties."""
    topic = broker.topic("Odd_sends")
    odd: dict[str, dict[str, object]] = {
        "delay level 0": {"DELAY": 0},
        "delay level -1": {"DELAY": -1},
        "delay level 99": {"DELAY": 99},
        "delay level x": {"DELAY": "x"},
        "due in 0 s": {"TIMER_DELAY_SEC": 0},
        "due in -5 s": {"TIMER_DELAY_SEC": -5},
        "due in x s": {"TIMER_DELAY_SEC": "x"},
        "due in 1.5 s": {"TIMER_DELAY_SEC": "1.5"},
        "due in 2 days": {"TIMER_DELAY_SEC": 172_800},
        "due in 5 days": {"TIMER_DELAY_SEC": 432_000},
        "due in 50 days": {"TIMER_DELAY_SEC": 4_320_000},
        "due in 200 ms": {"TIMER_DELAY_MS": 200},
        "due in 1970": {"TIMER_DELIVER_MS": 1},
        "due in two ways": {"TIMER_DELAY_SEC": 60, "TIMER_DELAY_MS": "x"},
        "due time and delay level": {"TIMER_DELAY_SEC": 60, "DELAY": 3},
        "half message that is delayed": {"TRAN_MSG": "true", "PGROUP": "P", "DELAY": 3},
        "half message that has a due time": {"TRAN_MSG": "true", "PGROUP": "P", "TIMER_DELAY_SEC": 60},
        "half message without a group": {"TRAN_MSG": "true"},
        "TRAN_MSG=false": {"TRAN_MSG": "false"},
        "cancellation sent by hand": {"TIMER_DELAY_SEC": 60, "TIMER_DEL_UNIQKEY": "nobody"},
    }
    for what, properties in odd.items():
        broker.record(f"send: {what}", SEND_MESSAGE_V2, broker.send_fields(topic, 0, **properties), b"x")
    # Skip rmq_sys_wheel_timer: Apache's broker accepts such a message and then stops delivering timed messages.
    for name in ("SCHEDULE_TOPIC_XXXX", "RMQ_SYS_TRANS_HALF_TOPIC", "RMQ_SYS_TRACE_TOPIC"):
        broker.record(f"send: to {name}", SEND_MESSAGE_V2, broker.send_fields(name), b"x")
    batch = broker.send_fields(topic) | {"m": "true"}
    broker.record("send: batch of nothing", wire.SEND_BATCH_MESSAGE, batch)
    broker.record("send: batch that is none", wire.SEND_BATCH_MESSAGE, batch, b"xyz")


def transactions(broker: Broker) -> None:
    """Send END_TRANSACTION requests for existing and nonexistent half messages."""
    topic, group = broker.topic("Odd_halves"), broker.group("producer")

    def half(body: str, **more: object) -> dict[str, Any]:
        key = f"7F00000100002A9F{random.randrange(16**16):016X}"
        fields = broker.send_fields(topic, 1, TRAN_MSG="true", PGROUP=group, UNIQ_KEY=key, **more) | {"f": "4"}
        response = broker.request(SEND_MESSAGE_V2, fields, body.encode())
        assert response is not None and response.code == wire.SUCCESS, response
        return {
            "producerGroup": group,
            "tranStateTableOffset": response.ext["queueOffset"],
            "commitLogOffset": int(response.ext["msgId"][-16:], 16),
            "commitOrRollback": 8,
            "fromTransactionCheck": "false",
            "msgId": key,
            "transactionId": key,
        }

    first = half("first")
    broker.record_each(
        "end transaction",
        END_TRANSACTION,
        first,
        {
            "of an unknown message": {"commitLogOffset": 999_999_999_999},
            "before the log": {"commitLogOffset": -1},
            "between two messages": {"commitLogOffset": int(str(first["commitLogOffset"])) + 1},
            "with another queue offset": {"tranStateTableOffset": 999_999},
            "by another group": {"producerGroup": "nobody"},
            "as unknown": {"commitOrRollback": 0},
            "as unknown after a check": {"commitOrRollback": 0, "fromTransactionCheck": "true"},
            "as 5": {"commitOrRollback": 5},
            "with another message id": {"msgId": "nobody", "transactionId": "nobody"},
        },
    )
    for name in ("producerGroup", "commitLogOffset", "commitOrRollback", "msgId"):
        broker.record(f"end transaction: without {name}", END_TRANSACTION, without(half(name), name))
    second = half("second")
    broker.record("end transaction: rollback", END_TRANSACTION, second | {"commitOrRollback": 12})
    broker.record("end transaction: rollback again", END_TRANSACTION, second | {"commitOrRollback": 12})
    late = half("late", CHECK_IMMUNITY_TIME_IN_SECONDS=1)
    time.sleep(1.2)  # Wait for the check immunity time to expire.
    broker.record("end transaction: after the immunity time", END_TRANSACTION, late)
    plain = broker.send(topic, "plain")
    assert plain is not None
    fields = first | {"tranStateTableOffset": 0, "commitLogOffset": int(plain.ext["msgId"][-16:], 16)}
    broker.record("end transaction: of an ordinary message", END_TRANSACTION, fields)
    broker.record("resume check: of an ordinary message", RESUME_CHECK, {"msgId": plain.ext["msgId"], "topic": topic})
    broker.record("resume check: of nothing", RESUME_CHECK, {"msgId": "xyz", "topic": topic})
    broker.record("resume check: without an id", RESUME_CHECK, {"topic": topic})


def recalls(broker: Broker) -> None:
    """Send RECALL_MESSAGE requests with invalid or mismatched handles."""
    topic, group = broker.topic("Odd_recalls"), broker.group("producer")

    fields = {"producerGroup": group, "topic": topic}
    response = broker.send(topic, "waits", TIMER_DELAY_SEC=60)
    assert response is not None
    # A handle has a time of the broker's clock, which does not follow a step of the wall clock.
    due_ms = int(base64.urlsafe_b64decode(response.ext["recallHandle"]).split()[3])

    def handle(version: str = "v1", name: str = "", at_ms: object = due_ms, key: str = "7F00000100002A9F") -> str:
        return base64.urlsafe_b64encode(f"{version} {topic} {name or broker.name} {at_ms} {key}".encode()).decode()

    waits = fields | {"recallHandle": response.ext["recallHandle"]}
    broker.record("recall: for another topic", RECALL_MESSAGE, waits | {"topic": broker.topic("Odd_other")})
    broker.record("recall: for an unknown topic", RECALL_MESSAGE, waits | {"topic": "nobody"})
    broker.record("recall: without a group", RECALL_MESSAGE, without(waits, "producerGroup"))
    broker.record("recall: twice", RECALL_MESSAGE, waits)
    for what, text in {
        "with no handle": "",
        "with a broken handle": "%%%",
        "with a handle of another version": handle("v9"),
        "at another broker": handle(name="nobody"),
        "of a message that is due": handle(at_ms=due_ms - 65_000),
        "with a time that is none": handle(at_ms="x"),
        "of a message of next year": handle(at_ms=due_ms + 31_536_000_000),
        "of an unknown message": handle(),
    }.items():
        broker.record(f"recall: {what}", RECALL_MESSAGE, fields | {"recallHandle": text})
    broker.record("recall: without a handle", RECALL_MESSAGE, fields)


def pops(broker: Broker) -> None:
    """Send edge cases of POP, acknowledgement, invisibility change and notification requests."""
    topic, group = broker.topic("Odd_pops", 1), broker.group("pop")
    empty = broker.topic("Odd_empty", 1)
    broker.fill(topic, 6, TAGS=lambda number: ("even", "odd")[number % 2], n=lambda number: number)

    def fields(**changes: object) -> dict[str, Any]:
        usual = {"consumerGroup": group, "topic": topic, "queueId": 0, "maxMsgNums": 1, "invisibleTime": 30_000}
        return usual | {"pollTime": 0, "bornTime": now_ms(), "initMode": 0, "expType": "TAG", "exp": "*"} | changes

    for name in ("consumerGroup", "topic", "queueId", "maxMsgNums", "bornTime", "initMode"):
        broker.record(f"pop: without {name}", POP, without(fields(), name))
    odd: dict[str, dict[str, object]] = {
        "no group": {"consumerGroup": ""},
        "a group with a bad name": {"consumerGroup": "a b"},
        "no topic": {"topic": ""},
        "an unknown topic": {"topic": "nobody"},
        "queue 99": {"queueId": 99},
        "queue -2": {"queueId": -2},
        "33 messages": {"maxMsgNums": 33},
        "a wrong SQL92 expression": {"expType": "SQL92", "exp": "n >"},
        "an empty SQL92 expression": {"consumerGroup": f"{group}_0", "expType": "SQL92", "exp": ""},
        "an unknown kind of filter": {"expType": "XPATH", "exp": "n"},
        "no message in the queue": {"topic": empty},
        "no message in the queue, some patience": {"topic": empty, "pollTime": 300},
        "no message in the queue, born long ago": {"topic": empty, "pollTime": 300, "bornTime": 1},
        "tags that nothing has": {"exp": "nobody", "consumerGroup": f"{group}_tags"},
        "one message": {"consumerGroup": f"{group}_1"},
        "any queue": {"consumerGroup": f"{group}_2", "queueId": -1},
        "a tag": {"consumerGroup": f"{group}_3", "exp": "odd", "maxMsgNums": 2},
        "an SQL92 expression": {"consumerGroup": f"{group}_4", "expType": "SQL92", "exp": "n > 3", "maxMsgNums": 2},
        "from the end": {"consumerGroup": f"{group}_5", "initMode": 1, "maxMsgNums": 9},
        "0 messages": {"consumerGroup": f"{group}_6", "maxMsgNums": 0},
        "in order": {"consumerGroup": f"{group}_7", "order": "true", "maxMsgNums": 2, "attemptId": "a"},
        "in order, while another has it": {"consumerGroup": f"{group}_7", "order": "true", "attemptId": "b"},
        "in order, the same attempt": {"consumerGroup": f"{group}_7", "order": "true", "attemptId": "a"},
        "with an initMode of 7": {"consumerGroup": f"{group}_8", "initMode": 7},
    }
    for what, changes in odd.items():
        broker.record(f"pop: {what}", POP, fields(**changes))

    def popped(name: str) -> dict[str, Any]:
        """Pop one message and return the header fields that acknowledge it."""
        response = broker.request(POP, fields(consumerGroup=f"{group}_{name}"))
        assert response is not None and response.code == wire.SUCCESS, response
        start, ext = response.ext["startOffsetInfo"].split()[2], response.ext
        info = f"{start} {ext['popTime']} {ext['invisibleTime']} {ext['reviveQid']} 0 {broker.name} 0 {start}"
        return {"consumerGroup": f"{group}_{name}", "topic": topic, "queueId": 0, "extraInfo": info, "offset": start}

    out = popped("ack")
    broker.record_each(
        "ack",
        ACK,
        out,
        {
            "offset 999": {"offset": 999},
            "queue 99": {"queueId": 99},
            "an unknown topic": {"topic": "nobody"},
            "no extraInfo": {"extraInfo": ""},
            "a broken extraInfo": {"extraInfo": "a b"},
            "another group": {"consumerGroup": "nobody"},
            "right": {},
            "again": {},
        },
    )
    broker.record("ack: without extraInfo", ACK, without(out, "extraInfo"))
    out = popped("change") | {"invisibleTime": 20_000}
    broker.record_each(
        "change invisible time",
        CHANGE_INVISIBLE,
        out,
        {
            "offset 999": {"offset": 999},
            "queue 99": {"queueId": 99},
            "an unknown topic": {"topic": "nobody"},
            "a broken extraInfo": {"extraInfo": "a b"},
            "right": {},
            "again with the old extraInfo": {},
        },
    )
    broker.record("change invisible time: without a time", CHANGE_INVISIBLE, without(out, "invisibleTime"))
    broker.record("batch ack: no body", BATCH_ACK)
    broker.record("batch ack: no acks", BATCH_ACK, {}, {"brokerName": broker.name, "acks": []})
    broker.record("batch ack: broken", BATCH_ACK, {}, b"{")
    unknown = {"c": group, "t": "nobody", "so": 0, "rq": 0, "q": 0, "pt": now_ms(), "it": 9_000, "b": "AQ==", "r": "0"}
    broker.record("batch ack: an unknown topic", BATCH_ACK, {}, {"brokerName": broker.name, "acks": [unknown]})
    query = {"consumerGroup": group, "topic": topic, "queueId": 0, "pollTime": 0, "bornTime": now_ms()}
    cases: dict[str, dict[str, Any]] = {
        "messages": {},
        "no messages": {"topic": empty},
        "queue 99": {"queueId": 99},
        "an unknown topic": {"topic": "nobody"},
        "an unknown group": {"consumerGroup": "Nobody_asks"},
    }
    broker.record_each("notification", NOTIFICATION, query, cases)
    broker.record_each("polling info", POLLING_INFO, query, cases)


def filters(broker: Broker) -> None:
    """Check valid and invalid filter expressions, and pull with them."""
    topic, group = broker.topic("Odd_filters", 1), broker.group("filter")
    broker.fill(topic, 4, n=lambda number: number)
    for what, kind, text in (
        ("right", "SQL92", "n > 1"),
        ("wrong", "SQL92", "n >"),
        ("a text that is compared", "SQL92", "n > 'a'"),
        ("empty", "SQL92", ""),
        ("of an unknown kind", "XPATH", "n"),
        ("tags", "TAG", "a || b"),
        ("of no kind", None, "a"),
    ):
        data = {"topic": topic, "subString": text, "expressionType": kind}
        body = {"clientId": "c", "group": group, "subscriptionData": data}
        broker.record(f"check filter: {what}", CHECK_CLIENT_CONFIG, {}, body)
        pull = wire.pull_fields(topic, group, 0, 0, 9) | {"subscription": text, "expressionType": kind or ""}
        broker.record(f"pull with filter: {what}", PULL_MESSAGE, pull)
    broker.record("check filter: of nothing", CHECK_CLIENT_CONFIG, {}, {"clientId": "c", "group": group})
    for what, text in (("right", "n > 1"), ("wrong", "n >")):
        online = f"{group}_{what}"
        broker.request(wire.HEART_BEAT, {}, heartbeat(online, topic, text))
        pull = wire.pull_fields(topic, online, 0, 0, 9) | {"sysFlag": "0", "expressionType": "SQL92"}
        broker.record(f"pull of a group whose filter is {what}", PULL_MESSAGE, pull)


def heartbeat(group: str, topic: str, expression: str = "*", client_id: str = "127.0.0.1@odd") -> dict[str, Any]:
    """Return the heartbeat body of a client that is both a producer and a consumer."""
    kind = "TAG" if expression == "*" else "SQL92"
    subscription = {"topic": topic, "subString": expression, "subVersion": 1, "expressionType": kind}
    consumer = {
        "groupName": group,
        "consumeType": "CONSUME_PASSIVELY",
        "messageModel": "CLUSTERING",
        "consumeFromWhere": "CONSUME_FROM_FIRST_OFFSET",
        "subscriptionDataSet": [subscription],
    }
    return {"clientID": client_id, "producerDataSet": [{"groupName": "odd"}], "consumerDataSet": [consumer]}


def assignments(broker: Broker) -> None:
    """Send edge cases of broker-side queue assignment requests."""
    topic, group = broker.topic("Odd_shares"), broker.group("share")
    me = "127.0.0.1@odd"
    broker.request(wire.HEART_BEAT, {}, heartbeat(group, topic))
    query = {
        "topic": topic,
        "consumerGroup": group,
        "clientId": me,
        "strategyName": "AVG",
        "messageModel": "CLUSTERING",
    }
    broker.record_each_body(
        "assignment",
        QUERY_ASSIGNMENT,
        query,
        {
            "right": {},
            "broadcasting": {"messageModel": "BROADCASTING"},
            "an unknown topic": {"topic": "nobody"},
            "an unknown group": {"consumerGroup": "nobody"},
            "an unknown client": {"clientId": "nobody"},
            "an unknown strategy": {"strategyName": "nobody"},
            "no strategy": {"strategyName": None},
            "no client": {"clientId": None},
            "no model": {"messageModel": None},
            "the retry topic": {"topic": f"%RETRY%{group}"},
        },
    )
    sets = {"topic": topic, "consumerGroup": group, "mode": "POP", "popShareQueueNum": 0}
    broker.record_each_body(
        "request mode",
        SET_REQUEST_MODE,
        sets,
        {
            "the retry topic": {"topic": f"%RETRY%{group}"},
            "an unknown topic": {"topic": "nobody"},
            "an unknown mode": {"mode": "PUSH"},
            "POP": {},
        },
    )
    broker.record("assignment: in POP mode", QUERY_ASSIGNMENT, {}, query)
    broker.record("assignment: in POP mode, an unknown client", QUERY_ASSIGNMENT, {}, query | {"clientId": "nobody"})
    broker.record(
        "assignment: in POP mode, broadcasting", QUERY_ASSIGNMENT, {}, query | {"messageModel": "BROADCASTING"}
    )
    broker.record("request mode: back to PULL", SET_REQUEST_MODE, {}, sets | {"mode": "PULL"})


def replies(broker: Broker) -> None:
    """Send reply messages for which no requester is waiting."""
    topic = broker.topic("Odd_replies", 1)
    usual = {"MSG_TYPE": "reply", "CORRELATION_ID": "c", "REPLY_TO_CLIENT": "nobody", "TTL": 3000}
    for what, name, properties in (
        ("to nobody", topic, usual),
        ("without a requester", topic, without(usual, "REPLY_TO_CLIENT")),
        ("without properties", topic, {}),
        ("in an unknown topic", "nobody_replies", usual),
    ):
        broker.record(f"reply: {what}", SEND_REPLY_V2, broker.send_fields(name, 0, **properties), b"x")
    broker.record("reply: to queue 99", SEND_REPLY_V2, broker.send_fields(topic, 99, **usual), b"x")
    broker.record("reply: to queue -1", SEND_REPLY_V2, broker.send_fields(topic, -1, **usual), b"x")
    broker.record("reply: empty", SEND_REPLY_V2, broker.send_fields(topic, 0, **usual))


def groups(broker: Broker) -> None:
    """Send offset, send-back and lock requests, including ones for unknown groups and queues."""
    topic, group = broker.topic("Odd_groups"), broker.group("new")
    broker.fill(topic, 1)
    sent = broker.send(topic, "m1", 1)
    assert sent is not None
    where = {"consumerGroup": group, "topic": topic, "queueId": 0}
    broker.record("offset: of a new group", QUERY_CONSUMER_OFFSET, where)
    broker.record("offset: of an empty queue", QUERY_CONSUMER_OFFSET, where | {"queueId": 2})
    broker.record("offset: no zero instead", QUERY_CONSUMER_OFFSET, where | {"setZeroIfNotFound": "false"})
    broker.record("offset: of an unknown topic", QUERY_CONSUMER_OFFSET, where | {"topic": "nobody"})
    broker.record("offset: stored for an unknown group", UPDATE_CONSUMER_OFFSET, where | {"commitOffset": 1})
    broker.record("members: of an unknown group", CONSUMER_LIST, {"consumerGroup": "nobody"})
    broker.request(wire.HEART_BEAT, {}, heartbeat(group, topic))
    stored = where | {"commitOffset": 1}
    broker.record("offset: stored for an unknown topic", UPDATE_CONSUMER_OFFSET, stored | {"topic": "nobody"})
    broker.record("offset: above the end", UPDATE_CONSUMER_OFFSET, stored | {"commitOffset": 99})
    broker.record("offset: below zero", UPDATE_CONSUMER_OFFSET, stored | {"commitOffset": -5})
    back = {"offset": int(sent.ext["msgId"][-16:], 16), "group": group, "delayLevel": 0, "originTopic": topic}
    back |= {"originMsgId": sent.ext["msgId"], "unitMode": "false", "maxReconsumeTimes": 16}
    broker.record_each(
        "send back",
        SEND_MSG_BACK,
        back,
        {
            "unknown group": {"group": "nobody"},
            "unknown message": {"offset": 999_999_999_999},
            "delay level 99": {"delayLevel": 99},
            "right": {},
            "as dead letter": {"delayLevel": -1},
        },
    )
    queue = {"topic": topic, "brokerName": broker.name, "queueId": 0}
    locks = {"consumerGroup": group, "clientId": "a", "mqSet": [queue]}
    broker.record("lock: free", LOCK_BATCH_MQ, {}, locks)
    broker.record("lock: taken", LOCK_BATCH_MQ, {}, locks | {"clientId": "b"})
    broker.record("lock: nothing", LOCK_BATCH_MQ, {}, locks | {"mqSet": []})
    broker.record("unlock: another's", UNLOCK_BATCH_MQ, {}, locks | {"clientId": "b"})
    broker.record("lock: still taken", LOCK_BATCH_MQ, {}, locks | {"clientId": "b"})


def topics(broker: Broker) -> None:
    """Create and delete topics and consumer groups with unusual parameters."""
    topic = broker.topic("Odd_topics")
    usual = {"topic": topic, "defaultTopic": wire.TEMPLATE_TOPIC, "readQueueNums": 4, "writeQueueNums": 4, "perm": 6}
    usual |= {"topicFilterType": "SINGLE_TAG", "topicSysFlag": 0, "order": "false"}
    broker.record_each(
        "create topic",
        wire.UPDATE_AND_CREATE_TOPIC,
        usual,
        {
            "again": {},
            "a bad name": {"topic": "a b"},
            "no name": {"topic": ""},
            "a system topic": {"topic": wire.TEMPLATE_TOPIC},
            "an unknown attribute": {"attributes": "+nobody=1"},
            "a known attribute with a bad value": {"attributes": "+message.type=LOUD"},
            "an attribute without a sign": {"attributes": "message.type=FIFO"},
            "an attribute that is not there": {"attributes": "-message.type"},
            "a message type": {"attributes": "+message.type=FIFO"},
            "another message type": {"attributes": "+message.type=NORMAL"},
            "no filter type": {"topicFilterType": ""},
            "fewer queues": {"writeQueueNums": 2},
            "read only": {"perm": 4},
        },
    )
    broker.record("send: to a topic that is read only", SEND_MESSAGE_V2, broker.send_fields(topic), b"x")
    broker.record("create topic: write only", wire.UPDATE_AND_CREATE_TOPIC, usual | {"perm": 2})
    broker.record("pull: from a topic that is write only", PULL_MESSAGE, wire.pull_fields(topic, "odd", 0, 0, 1))
    group = broker.group("made")
    broker.record_each_body(
        "create group",
        UPDATE_GROUP,
        {"groupName": group},
        {
            "right": {},
            "a bad name": {"groupName": "a b"},
            "no name": {"groupName": None},
            "no retry queues": {"retryQueueNums": 0},
            "closed": {"consumeEnable": False},
        },
    )
    broker.record(
        "pull: by a group that is closed", PULL_MESSAGE, wire.pull_fields(broker.topic("Odd_open"), group, 0, 0, 1)
    )
    for name in ("nobody", ""):
        broker.record(f"delete topic: {name!r}", DELETE_TOPIC, {"topic": name})
        broker.record(f"delete group: {name!r}", DELETE_GROUP, {"groupName": name})
        broker.record(f"consume stats: {name!r}", CONSUME_STATS, {"consumerGroup": name})


SUITES: tuple[Callable[[Broker], None], ...] = (
    sends,
    transactions,
    recalls,
    pops,
    filters,
    assignments,
    replies,
    groups,
    topics,
)


def collect_responses(namesrv: str) -> dict[str, NormalizedResponse]:
    """Send all requests of this module to a cluster's leader, and return the responses by label."""
    broker = Broker(namesrv, f"{random.randrange(16**6):06x}")
    try:
        for suite in SUITES:
            suite(broker)
    finally:
        broker.close()
    return broker.recorded


def differing(
    ours: Mapping[str, NormalizedResponse], theirs: Mapping[str, NormalizedResponse]
) -> dict[str, tuple[NormalizedResponse, NormalizedResponse]]:
    """Return both responses for each request that the two clusters handled differently."""
    return {what: (recorded, theirs[what]) for what, recorded in ours.items() if not recorded.matches(theirs[what])}


def _text(recorded: NormalizedResponse) -> str:
    return f"{recorded.code} {dict(sorted(recorded.fields.items()))} {recorded.body} ({recorded.remark[:150]})"


def main() -> None:
    parser = argparse.ArgumentParser(description="Send unusual requests to two clusters and compare the responses")
    parser.add_argument("ours", help="address of Quorate's name server")
    parser.add_argument("apaches", help="address of Apache RocketMQ's name server")
    parser.add_argument(
        "--all", action="store_true", help="also print the differences that docs/reference/divergence.md explains"
    )
    arguments = parser.parse_args()
    ours, theirs = collect_responses(arguments.ours), collect_responses(arguments.apaches)
    different = differing(ours, theirs)
    for what, (one, other) in different.items():
        if arguments.all or what not in EXPLAINED:
            print(f"{what}\n  ours     {_text(one)}\n  Apache's {_text(other)}")
    explained = len(EXPLAINED & different.keys())
    print(f"{len(ours)} requests, {len(different)} with different responses, {explained} of them explained")


if __name__ == "__main__":
    main()
