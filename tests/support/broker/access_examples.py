"""An example of every request that a broker serves, with the users who may send it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from quorate.access.bodies import Export, encode_export
from quorate.grpc.relay import RelayedCall, Sender, relay_request
from quorate.remoting.codes import RequestCode as Code
from quorate.remoting.codes import ResponseCode
from quorate.remoting.message_codec import encode_batch_item
from quorate.remoting.pop_info import PopInfo
from tests.support.broker.processor_rig import position_of
from tests.support.broker.secured import (
    HOUR_MS,
    NO_KEY,
    REPLY_TOPIC,
    USERS,
    WRONG_KEY,
    G,
    Request,
    Secured,
    T,
    commit,
    create_group,
    create_topic,
    end_transaction,
    heartbeat,
    pop,
    pull,
    send,
)

Build = Callable[[Secured, str, str], Awaitable[Request]]
"""Prepares the brokers for a request of a user to a node, and returns that request. Called as (rig, user, node)."""
_HEARTBEAT_CALL = relay_request(RelayedCall("Heartbeat", Sender("10.0.0.1", 1, "id", "GO", "root"), b"", 3, False)).body
_CONFIRMATION = {"owner": "o", "messages": [], "next_pop": 0, "pending_pops": [], "unreadable_pops": []}


class Example(NamedTuple):
    """A request, and what it does if it is allowed."""

    allowed: str
    """The users who may send the request, besides `root`."""
    build: Build
    has_effect: bool = False
    response: int = ResponseCode.SUCCESS


def fixed(ext: Any = None, body: Any = b"") -> Build:
    return fresh(lambda _number: Request(0, ext or {}, body))


def fresh(request: Callable[[int], Request]) -> Build:
    """Build each request from a new number, so that repeating the example has an effect again."""

    async def build(rig: Secured, _who: str, _node: str) -> Request:
        return request(rig.number())

    return build


def after(prepare: Callable[[int], Request], request: Callable[[int, Any], Request]) -> Build:
    """Let `root` send a first request, and build the example from the same number and the response."""

    async def build(rig: Secured, _who: str, _node: str) -> Request:
        number = rig.number()
        return request(number, await rig.ok("root", prepare(number)))

    return build


def online(build: Build) -> Build:
    """Register the client `online` as a consumer and a producer at the node, before building the example."""

    async def register(rig: Secured, who: str, node: str) -> Request:
        await rig.ok("root", heartbeat("online", {G: [T]}, "PG"), node)
        return await build(rig, who, node)

    return register


def long_names(request: Request) -> Request:
    names = "producerGroup topic defaultTopic defaultTopicQueueNums queueId sysFlag bornTimestamp flag properties"
    return request._replace(ext=dict(zip(names.split(), request.ext.values(), strict=False)))


async def popped(rig: Secured) -> PopInfo:
    await rig.ok("root", send())
    ext = (await rig.ok("root", pop())).ext
    start = int(ext["startOffsetInfo"].split()[2])
    return PopInfo(start, int(ext["popTime"]), HOUR_MS, 0, "0", "broker-a", 0, start)


async def _ack(rig: Secured, _who: str, _node: str) -> Request:
    info = await popped(rig)
    return Request(0, {**QUEUE, "extraInfo": str(info), "offset": info.offset, "invisibleTime": HOUR_MS})


async def _ack_batch(rig: Secured, _who: str, _node: str) -> Request:
    info = await popped(rig)
    return Request(0, body={"acks": [{"c": G, "t": T, "so": info.start, "q": 0, "pt": info.pop_ms, "b": "AQ=="}]})


async def _unregister(rig: Secured, who: str, node: str) -> Request:
    client_id = f"client-{rig.number()}"
    await rig.ok("root" if who not in ("consumer", "group-owner") else who, heartbeat(client_id, {G: []}), node)
    return Request(0, {"clientID": client_id, "consumerGroup": G})


async def _lock(rig: Secured, _who: str, _node: str) -> Request:
    """Lock or unlock a queue. Deleting the group first releases the lock of the previous example."""
    await rig.ok("root", Request(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": G}))
    await rig.ok("root", create_group(G))
    queues = [{"topic": T, "brokerName": "broker-a", "queueId": 0}]
    return Request(Code.LOCK_BATCH_MQ, body={"consumerGroup": G, "clientId": f"c{rig.number()}", "mqSet": queues})


async def _open_window(rig: Secured, who: str, node: str) -> Request:
    lock = await _lock(rig, who, node)
    await rig.ok("root", lock)
    return Request(Code.OPEN_WINDOW, {**QUEUE, "clientID": lock.body["clientId"], "writer": "w", "startOffset": 0})


async def _commit_window(rig: Secured, who: str, node: str) -> Request:
    await rig.ok("root", await _open_window(rig, who, node))
    return Request(0, {**QUEUE, "writer": "w", "serial": 1}, body={"end": 0})


async def _unlock(rig: Secured, who: str, node: str) -> Request:
    request = await _lock(rig, who, node)
    await rig.ok(who if who == "consumer" else "root", request)
    return request


def _half(_number: int) -> Request:
    return send(T, "TRAN_MSG\x01true\x02", f=4)


def _send(_number: int) -> Request:
    return send(T, "KEYS\x01key\x02")


def _reply(_number: int) -> Request:
    return send(REPLY_TOPIC, "REPLY_TO_CLIENT\x01online\x02")


def _topics(number: int) -> Request:
    topic = {"topicName": f"{T}-{number}", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
    return Request(0, body={"topicConfigList": [topic]})


QUEUE = {"consumerGroup": G, "topic": T, "queueId": 0, "timestamp": 0}
PAIR = {"group": G, "topic": T}
SENDERS = "producer topic-owner"
READERS = "consumer viewer manager topic-owner"
INSPECTORS = f"producer {READERS}"
GROUP_READERS = "consumer viewer group-owner"
FAILS = ResponseCode.SYSTEM_ERROR

SENDING = {
    Code.SEND_MESSAGE: Example(SENDERS, fresh(lambda _: long_names(send())), True),
    Code.SEND_MESSAGE_V2: Example(SENDERS, fresh(_send), True),
    Code.SEND_BATCH_MESSAGE: Example(SENDERS, fresh(lambda _: send(body=encode_batch_item(0, b"one", b""))), True),
    Code.SEND_REPLY_MESSAGE: Example("producer", online(fresh(lambda n: long_names(_reply(n)))), True),
    Code.SEND_REPLY_MESSAGE_V2: Example("producer", online(fresh(_reply)), True),
    Code.END_TRANSACTION: Example(SENDERS, after(_half, lambda _, half: end_transaction(half)), True),
    Code.RESUME_CHECK_HALF_MESSAGE: Example(
        "manager topic-owner", after(_half, lambda _, half: Request(0, {"msgId": half.ext["msgId"]})), True
    ),
    Code.RECALL_MESSAGE: Example(
        SENDERS,
        after(
            lambda _: send(T, "TIMER_DELAY_SEC\x013600\x02"),
            lambda _, sent: Request(0, {"topic": T, "recallHandle": sent.ext["recallHandle"]}),
        ),
        True,
    ),
}
CONSUMING = {
    Code.PULL_MESSAGE: Example("consumer", fresh(lambda _: pull(sysFlag=5, commitOffset=1))),
    Code.LITE_PULL_MESSAGE: Example("consumer", fresh(lambda _: pull())),
    Code.CONSUMER_SEND_MSG_BACK: Example(
        "consumer",
        after(_send, lambda _, sent: Request(0, {"group": G, "offset": position_of(sent), "delayLevel": 18})),
        True,
    ),
    Code.QUERY_CONSUMER_OFFSET: Example("consumer viewer", fixed(QUEUE)),
    Code.UPDATE_CONSUMER_OFFSET: Example("consumer manager", fresh(lambda number: commit(offset=number)), True),
    Code.OPEN_WINDOW: Example("consumer", _open_window, True),
    Code.COMMIT_WINDOW: Example("consumer", _commit_window, True),
    Code.LOCK_BATCH_MQ: Example("consumer", _lock, True),
    Code.UNLOCK_BATCH_MQ: Example("consumer", _unlock, True),
}
POPPING = {
    Code.POP_MESSAGE: Example("consumer", after(_send, lambda _, _sent: pop()), True),
    Code.ACK_MESSAGE: Example("consumer", _ack, True),
    Code.BATCH_ACK_MESSAGE: Example("consumer", _ack_batch, True),
    Code.CHANGE_MESSAGE_INVISIBLETIME: Example("consumer", _ack, True),
    Code.NOTIFICATION: Example("consumer", fixed(QUEUE)),
    Code.POLLING_INFO: Example("consumer", fixed(QUEUE)),
    Code.ATTACH_OWNERS: Example("consumer group-owner other", fixed(body={"owners": {}, "unreachable_s": 30})),
    Code.CONFIRM_OWNED: Example("consumer group-owner", fixed({"consumerGroup": G}, _CONFIRMATION)),
}
CLIENTS = {
    Code.HEART_BEAT: Example("consumer", fresh(lambda n: heartbeat(f"c{n}", {G: [T, f"%RETRY%{G}"]})), True),
    Code.UNREGISTER_CLIENT: Example("consumer group-owner", _unregister, True),
    Code.GET_CONSUMER_LIST_BY_GROUP: Example(GROUP_READERS, online(fixed(QUEUE))),
    Code.CHECK_CLIENT_CONFIG: Example("consumer", fixed(body={"group": G, "subscriptionData": {"topic": T}})),
    # These brokers have no name server to ask for the topic's queues.
    Code.QUERY_ASSIGNMENT: Example("consumer", fixed(body={"consumerGroup": G, "topic": T}), response=FAILS),
    Code.GET_CONSUMER_RUNNING_INFO: Example(
        "viewer group-owner", online(fixed({"consumerGroup": G, "clientId": "online"})), True
    ),
    Code.CONSUME_MESSAGE_DIRECTLY: Example(
        "manager",
        online(after(_send, lambda _, sent: Request(0, {**QUEUE, "clientId": "online", "msgId": sent.ext["msgId"]}))),
        True,
    ),
    Code.INVOKE_BROKER_TO_GET_CONSUMER_STATUS: Example("viewer", online(fixed(PAIR)), True),
    Code.GET_CONSUMER_CONNECTION_LIST: Example(GROUP_READERS, online(fixed(QUEUE))),
    Code.GET_PRODUCER_CONNECTION_LIST: Example("viewer", online(fixed({"producerGroup": "PG"}))),
}
QUERIES = {
    Code.QUERY_MESSAGE: Example(
        READERS,
        after(
            _send,
            lambda *_: Request(0, {**PAIR, "key": "key", "maxNum": 1, "beginTimestamp": 0, "endTimestamp": 2**62}),
        ),
    ),
    Code.VIEW_MESSAGE_BY_ID: Example(READERS, after(_send, lambda _, sent: Request(0, {"offset": position_of(sent)}))),
    Code.FIND_MESSAGES: Example(READERS, fixed({"topic": T, "maxNum": 1})),
    Code.LIST_PENDING_MESSAGES: Example("viewer", fixed({"maxNum": 1})),
    Code.QUERY_CONSUME_QUEUE: Example("consumer viewer", fixed(QUEUE)),
    Code.SEARCH_OFFSET_BY_TIMESTAMP: Example(INSPECTORS, fixed(QUEUE)),
    Code.GET_MAX_OFFSET: Example(INSPECTORS, fixed(QUEUE)),
    Code.GET_MIN_OFFSET: Example(INSPECTORS, fixed(QUEUE)),
    Code.GET_EARLIEST_MSG_STORETIME: Example(INSPECTORS, fixed(QUEUE)),
    Code.GET_TOPIC_CONFIG: Example(INSPECTORS, fixed(PAIR)),
    Code.GET_TOPIC_STATS_INFO: Example(INSPECTORS, fixed(PAIR)),
    Code.TOPIC_SUMMARIES: Example("viewer", fixed({"topicList": T})),
    Code.TOPIC_DESCRIBE: Example(INSPECTORS, fixed(PAIR)),
    Code.TOPIC_TAIL: Example(READERS, fixed({**PAIR, "maxNum": 1})),
    Code.QUERY_TOPIC_CONSUME_BY_WHO: Example("viewer manager topic-owner", fixed(PAIR)),
    Code.GET_SUBSCRIPTIONGROUP_CONFIG: Example(GROUP_READERS, fixed(PAIR)),
    Code.QUERY_TOPICS_BY_CONSUMER: Example("viewer group-owner", fixed(PAIR)),
    Code.QUERY_SUBSCRIPTION_BY_CONSUMER: Example("viewer", fixed(PAIR)),
    Code.QUERY_CONSUME_TIME_SPAN: Example("viewer", fixed(PAIR)),
    Code.GET_CONSUME_STATS: Example("consumer viewer", fixed(QUEUE)),
    Code.GROUP_DETAILS: Example("consumer viewer", fixed({"consumerGroup": G, "topicList": T})),
}
CHANGES = {
    Code.UPDATE_AND_CREATE_TOPIC: Example("manager topic-owner", fresh(lambda n: create_topic(f"{T}-{n}")), True),
    Code.UPDATE_AND_CREATE_STATIC_TOPIC: Example(
        "manager topic-owner", fresh(lambda n: create_topic(f"{T}-{n}")._replace(body={})), True
    ),
    Code.UPDATE_AND_CREATE_TOPIC_LIST: Example("manager topic-owner", fresh(_topics), True),
    Code.CREATE_CLUSTER_TOPICS: Example("", fresh(_topics), True),
    Code.LIST_SUBSCRIPTIONS: Example("", fixed()),
    Code.GRPC_CALL: Example("", fixed(body=_HEARTBEAT_CALL)),
    Code.DELETE_TOPIC_IN_BROKER: Example(
        "manager topic-owner",
        after(lambda n: create_topic(f"{T}-{n}"), lambda n, _: Request(0, {"topic": f"{T}-{n}"})),
        True,
    ),
    Code.PURGE_TOPIC: Example(
        "manager topic-owner",
        after(lambda n: create_topic(f"{T}-{n}"), lambda n, _: Request(0, {"topic": f"{T}-{n}"})),
        True,
    ),
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: Example(
        "manager group-owner", fresh(lambda n: create_group(f"{G}-{n}")), True
    ),
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST: Example(
        "manager group-owner", fresh(lambda n: Request(0, body={"groupConfigList": [{"groupName": f"{G}-{n}"}]})), True
    ),
    Code.DELETE_SUBSCRIPTIONGROUP: Example(
        "manager group-owner",
        after(lambda n: create_group(f"{G}-{n}"), lambda n, _: Request(0, {"groupName": f"{G}-{n}"})),
        True,
    ),
    Code.INVOKE_BROKER_TO_RESET_OFFSET: Example(
        "manager", after(lambda _: commit(offset=1), lambda *_: Request(0, {**PAIR, "queueId": 0, "offset": 0})), True
    ),
    Code.SUBSCRIBE_GROUP: Example(
        "consumer manager", after(lambda _: commit(offset=1), lambda *_: Request(0, {"consumerGroup": G, "topic": T}))
    ),
    Code.CLONE_GROUP_OFFSET: Example(
        "manager",
        after(
            lambda n: commit(T, f"{G}-source", n), lambda *_: Request(0, {"srcGroup": f"{G}-source", "destGroup": G})
        ),
        True,
    ),
    Code.SET_MESSAGE_REQUEST_MODE: Example(
        "manager", fixed(body={"consumerGroup": G, "topic": T, "mode": "POP"}), True
    ),
    Code.UPDATE_BROKER_CONFIG: Example(
        "manager", fresh(lambda n: Request(0, body=b"topicBytesPerSecond=%d" % (10**9 + n))), True
    ),
}
CLUSTER = {
    **dict.fromkeys(
        (
            Code.GET_ALL_TOPIC_CONFIG, Code.GET_SYSTEM_TOPIC_LIST_FROM_BROKER, Code.GET_ALL_SUBSCRIPTIONGROUP_CONFIG,
            Code.GET_ALL_PRODUCER_INFO, Code.GET_BROKER_CONFIG, Code.GET_BROKER_RUNTIME_INFO, Code.GET_BROKER_HA_STATUS,
            Code.GET_BROKER_CONSUME_STATS, Code.GET_ALL_CONSUMER_OFFSET, Code.GET_ALL_DELAY_OFFSET, Code.RAFT_DESCRIBE,
            Code.NODE_HEALTH, Code.LIST_CLIENTS,
        ),
        Example("viewer", fixed()),
    ),
    Code.VIEW_BROKER_STATS_DATA: Example("viewer", fixed({"statsName": "none", "statsKey": T}), response=FAILS),
    Code.GET_BROKER_EPOCH_CACHE: Example("viewer", fixed(), response=FAILS),
    Code.CLEAN_EXPIRED_CONSUMEQUEUE: Example("manager", fixed()),
    Code.CLEAN_UNUSED_TOPIC: Example("manager", fixed()),
    Code.DELETE_EXPIRED_COMMITLOG: Example("manager", fixed()),
    Code.RAFT_CHANGE_MEMBERS: Example(
        "", fresh(lambda n: Request(0, body={"action": "promote", "node": f"n{n}0"})), response=FAILS
    ),
    Code.RAFT_ACCEPT_LOSS: Example("", fixed(), response=FAILS),
    Code.RAFT_FORGET_GROUP: Example("", fixed({"name": "broker-b"})),
    Code.RAFT_DRAIN: Example("", fixed(body={"draining": False})),
    Code.GROUP_LAGS: Example("viewer", fixed()),
    Code.RAFT_DRAIN_STATUS: Example("viewer", fixed()),
    Code.RAFT_DELETE_EXPIRED: Example("", fixed()),
    Code.RAFT_BACKUP_MANIFEST: Example("", fixed()),
    Code.RAFT_BACKUP_CHUNK: Example("", fixed(body={"position": 0, "nbytes": 64})),
    Code.RAFT_TRANSFER: Example("manager", fixed(body={"target": "n9"}), response=ResponseCode.INVALID_PARAMETER),
    Code.ACCESS_IDENTIFY: Example(" ".join(user.name for user in USERS[1:]), fixed()),
    Code.ACCESS_DESCRIBE: Example("", fixed()),
}  # fmt: skip

NEW_USER = {"username": "new", "password": "new-secret", "userType": "Super"}
NEW_RULE = {
    "subject": "User:other",
    "policies": [{"entries": [{"resource": "*", "actions": ["All"], "decision": "Allow"}]}],
}
NO_NAME_SERVER = ResponseCode.SYSTEM_ERROR
"""The response to an allowed change of users, which these brokers cannot pass on."""
EVERYONE = " ".join([NO_KEY, WRONG_KEY, *(user.name for user in USERS)])
USER_MANAGEMENT = {
    Code.AUTH_CREATE_USER: Example("", fixed(body=NEW_USER), response=NO_NAME_SERVER),
    Code.AUTH_UPDATE_USER: Example("", fixed(body=NEW_USER), response=NO_NAME_SERVER),
    Code.AUTH_DELETE_USER: Example("", fixed({"username": "other"}), response=NO_NAME_SERVER),
    Code.AUTH_GET_USER: Example("", fixed({"username": "other"})),
    Code.AUTH_LIST_USER: Example("", fixed()),
    Code.AUTH_CREATE_ACL: Example("", fixed(body=NEW_RULE), response=NO_NAME_SERVER),
    Code.AUTH_UPDATE_ACL: Example("", fixed(body=NEW_RULE), response=NO_NAME_SERVER),
    Code.AUTH_DELETE_ACL: Example("", fixed({"subject": "User:other"}), response=NO_NAME_SERVER),
    Code.AUTH_GET_ACL: Example("", fixed({"subject": "User:other"})),
    Code.AUTH_LIST_ACL: Example("", fixed()),
    Code.UPDATE_AND_CREATE_ACL_CONFIG: Example(
        "", fixed({"accessKey": "new", "secretKey": "new-secret"}), response=NO_NAME_SERVER
    ),
    Code.DELETE_ACL_CONFIG: Example("", fixed({"accessKey": "other"}), response=NO_NAME_SERVER),
    Code.GET_BROKER_CLUSTER_ACL_INFO: Example("", fixed()),
    Code.UPDATE_GLOBAL_WHITE_ADDRS_CONFIG: Example("", fixed(), response=ResponseCode.NO_PERMISSION),
    Code.GET_BROKER_CLUSTER_ACL_CONFIG: Example("", fixed(), response=ResponseCode.NO_PERMISSION),
    Code.ACCESS_EXPORT: Example("", fixed()),
    Code.ACCESS_IMPORT: Example("", fixed(body=encode_export(Export(()))), response=NO_NAME_SERVER),
    Code.NODE_CHALLENGE: Example(EVERYONE, fixed(body=bytes(32))),
    Code.NODE_PROOF: Example(EVERYONE, fixed(body=bytes(32)), response=ResponseCode.NO_PERMISSION),
}

EXAMPLES: dict[str, dict[Code, Example]] = {
    "sending": SENDING,
    "consuming": CONSUMING,
    "popping": POPPING,
    "clients": CLIENTS,
    "queries": QUERIES,
    "changes": CHANGES,
    "cluster": CLUSTER,
    "users": USER_MANAGEMENT,
}
