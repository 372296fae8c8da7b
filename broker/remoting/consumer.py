"""Handles heartbeats, group membership, offset commits and queue locks by calling the group and offset services."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from broker.consume.groups import Locks
from broker.consume.heartbeats import ClientInfo, ConsumerInfo
from broker.consume.subscriptions import Subscription, is_tag_type
from broker.remoting.client_calls import push
from broker.remoting.responses import (
    Client,
    body_in_steps,
    body_of,
    failure_response,
    respond_in_steps,
    respond_with,
)
from broker.service import Caller, Failure
from broker.state.locks import Fence, Holder
from broker.state.pop_batches import QueueKey
from broker.steps import PART_CALLS, PART_ROWS, Steps, in_parts
from quorate.remoting.bodies import (
    CheckClientRequestBody,
    ConsumerData,
    HeartbeatData,
    LockBatchRequestBody,
    LockBatchResponseBody,
    decode_strict_request,
    encode_body,
    encode_names,
)
from quorate.remoting.codes import LanguageCode, RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_response
from quorate.remoting.headers import optional, require
from quorate.remoting.windows import Window

if TYPE_CHECKING:
    from broker.context import BrokerContext

PROBLEMS_REPORTED_MAX: Final = 8


class ConsumerProcessor:
    def __init__(self, broker: BrokerContext) -> None:
        self._loop = broker.loop
        self._groups = broker.consumers
        self._offsets = broker.offsets
        self._windows = broker.windows
        self._reset_ids = broker.state.tables.reset_ids
        self._lost_pulls = broker.lost_pulls
        broker.consumers.on_rebalance.append(_notify_rebalance)

    # --------------------------------------------------------------------------------------------------- membership

    def heartbeat(self, request: Command, conn: Client) -> None:
        """Handle HEART_BEAT: register this connection in the groups that it names."""

        def register() -> Steps[bool | Failure]:
            with self._groups.tracking(conn) as left:
                if isinstance(data := (yield from body_in_steps(request, HeartbeatData)), Failure):
                    return data
                client = ClientInfo(data.client_id, request.language, request.version)
                producers = [each.group_name for each in data.producer_data_set]
                consumers = []
                many = [None] * (sum(len(each.subscription_data_set) for each in data.consumer_data_set) > PART_ROWS)
                for part, pause in in_parts(data.consumer_data_set, PART_CALLS):
                    yield from pause or many
                    consumers += [_consumer_of(each, data) for each in part]
                yield from many
                return (yield from self._groups.heartbeat_in_steps(conn, client, consumers, producers, left))

        def encode(changed: bool) -> bytes:
            ext = {"IS_SUPPORT_HEART_BEAT_V2": True, "IS_SUB_CHANGE": changed}
            return encode_response(request, ResponseCode.SUCCESS, ext)

        respond_in_steps(self._loop, request, conn, register(), encode)

    def unregister(self, request: Command, conn: Client) -> bytes:
        ext = request.ext
        client_id = require(ext, "clientID", str)
        self._groups.unregister(
            conn, client_id, ext.get("producerGroup") or "", ext.get("consumerGroup") or "", _fence_of(request)
        )
        return encode_response(request, ResponseCode.SUCCESS, {})

    def consumer_list(self, request: Command, conn: Client) -> bytes:
        name = require(request.ext, "consumerGroup", str)
        group = self._groups.clients.consumer_group(name)
        if group is None:
            return encode_response(request, ResponseCode.SYSTEM_ERROR, {}, remark=f"no consumer for this group, {name}")
        if self._lost_pulls.refuse(conn, request.language, group):
            remark = f"the leader has changed: give up the queues of {name}, and rebalance again"
            return encode_response(request, ResponseCode.SYSTEM_ERROR, {}, remark=remark)
        body = encode_names("consumerIdList", group.rebalancing_ids())
        return encode_response(request, ResponseCode.SUCCESS, {}, body=body)

    def check_client_config(self, request: Command, conn: Client) -> bytes:
        """Handle CHECK_CLIENT_CONFIG, with which a client asks whether its SQL92 filter is valid."""
        subscription = body_of(request, CheckClientRequestBody).subscription_data
        if subscription is None or is_tag_type(subscription.expression_type):
            return encode_response(request, ResponseCode.SUCCESS)
        compiled = self._groups.compile_filter(subscription.expression_type, subscription.sub_string)
        if isinstance(compiled, Failure):
            return failure_response(request, compiled)
        ext = {"ignoredFrom": compiled.ignored_from} if compiled.ignored_from is not None else None
        return encode_response(request, ResponseCode.SUCCESS, ext)

    # ------------------------------------------------------------------------------------------------------ offsets

    def update_offset(self, request: Command, conn: Client) -> None:
        """Handle UPDATE_CONSUMER_OFFSET. One-way updates are batched; others are written to the log at once."""
        ext = request.ext
        queue, offset = _queue_of(request), require(ext, "commitOffset", int)
        reset_id, is_first = self._reset_id_of(request), optional(ext, "isFirst", bool, False)

        def encode(is_stored: bool) -> bytes:
            remark = None if is_stored else "Offset has been previously reset"
            return encode_response(request, ResponseCode.SUCCESS, {}, remark=remark)

        done = None if request.is_oneway else respond_with(self._loop, request, conn, encode, {})
        lock = (require(ext, "clientID", str), _fence_of(request)) if "lockSession" in ext else None
        # Java's consumers commit one-way, and `mqadmin cloneGroupOffset` does not.
        may_be_tool = request.language == LanguageCode.JAVA.name and not request.is_oneway
        self._offsets.commit(
            conn, *queue, offset, done, reset_id=reset_id, is_first=is_first, may_be_tool=may_be_tool, lock=lock
        )

    def _reset_id_of(self, commit: Command) -> int | None:
        reset_id, sent_back_at = optional(commit.ext, "resetId", int, None), optional(commit.ext, "sentBackAt", int, 0)
        return self._offsets.checked_id(reset_id, sent_back_at) if sent_back_at else reset_id

    def open_window(self, request: Command, conn: Client) -> None:
        """Handle OPEN_WINDOW. The response body is the window."""
        ext = request.ext
        writer = require(ext, "writer", str)
        if optional(ext, "isPrefix", bool, False):
            writer = self._windows.complete_writer(_queue_of(request), writer)
        opening = require(ext, "clientID", str), writer, require(ext, "startOffset", int)
        fence = {"writer": writer, "resetId": self._reset_ids.latest(_queue_of(request))}

        def encode(window: Window) -> bytes:
            return encode_response(request, ResponseCode.SUCCESS, fence, msgspec.json.encode(window))

        reset_id, done = optional(ext, "resetId", int, None), respond_with(self._loop, request, conn, encode, {})
        self._windows.open(conn, _queue_of(request), *opening, done, reset_id)

    def commit_window(self, request: Command, conn: Client) -> None:
        """Handle COMMIT_WINDOW."""
        ext = request.ext
        commit = require(ext, "writer", str), require(ext, "serial", int), decode_strict_request(request.body, Window)

        def encode(outcome: str) -> bytes:
            return encode_response(request, ResponseCode.SUCCESS, {"outcome": outcome})

        reset_id, done = self._reset_id_of(request), respond_with(self._loop, request, conn, encode, {})
        self._windows.commit(conn, _queue_of(request), *commit, done, reset_id)

    # -------------------------------------------------------------------------------------------------------- locks

    def lock(self, request: Command, conn: Client) -> None:
        """Handle LOCK_BATCH_MQ. The response lists the queues that the client now holds."""
        data, ext = body_of(request, LockBatchRequestBody), request.ext
        holder = Holder(data.client_id, ext.get("owner") or "", optional(ext, "invisibleTime", int, 0, bits=32))

        def encode(locks: Locks) -> bytes:
            body = encode_body(LockBatchResponseBody(lock_ok_mq_set=locks.granted))
            remark = "; ".join(locks.problems[:PROBLEMS_REPORTED_MAX]) or None
            fields = {"lockedSince": locks.since} if locks.since else {}
            fields |= {"hasOmitted": True} if locks.has_omitted else {}
            return encode_response(request, ResponseCode.SUCCESS, fields, body=body, remark=remark)

        steps = self._groups.lock(conn, data.consumer_group, holder, data.mq_set, _fence_of(request))
        respond_in_steps(self._loop, request, conn, steps, encode)

    def unlock(self, request: Command, conn: Client) -> None:
        """Handle UNLOCK_BATCH_MQ, which is often one-way."""
        data = body_of(request, LockBatchRequestBody)
        steps = self._groups.unlock(data.consumer_group, data.client_id, data.mq_set, _fence_of(request))
        respond_in_steps(self._loop, request, conn, steps, lambda _: encode_response(request, ResponseCode.SUCCESS))


def _consumer_of(consumer: ConsumerData, data: HeartbeatData) -> ConsumerInfo:
    subscriptions = None
    if not data.without_sub:
        subscriptions = [
            Subscription.of(s.topic, s.sub_string, s.sub_version, s.expression_type, s.class_filter_mode)
            for s in consumer.subscription_data_set
        ]
    settings = (consumer.consume_type, consumer.message_model, consumer.consume_from_where)
    return ConsumerInfo(consumer.group_name, settings, subscriptions)


def _fence_of(request: Command) -> Fence:
    epoch, is_renewal = optional(request.ext, "lockEpoch", int, 0), optional(request.ext, "isRenewal", bool, False)
    return Fence(
        request.ext.get("lockSession") or "", epoch, is_renewal, optional(request.ext, "lockedSince", int, None)
    )


def _queue_of(request: Command) -> QueueKey:
    ext = request.ext
    return require(ext, "consumerGroup", str), require(ext, "topic", str), require(ext, "queueId", int, bits=32)


def _notify_rebalance(member: Caller, group: str) -> None:
    push(member, Command(code=RequestCode.NOTIFY_CONSUMER_IDS_CHANGED, opaque=0, ext={"consumerGroup": group}))
