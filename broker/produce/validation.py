"""Validates sends. The checks run in RocketMQ's order, so that clients get the same error."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from broker.peer_versions import TRANSACTIONS_SINCE
from broker.produce.destinations import HALF, choose_queue, is_half
from broker.produce.due_times import timer_property
from broker.produce.policy import SendPolicy
from broker.produce.request import IncomingSend
from broker.service import ErrorCode, Failure
from broker.shares import Reserve, user_of
from broker.state.topics import HALF_TOPIC, is_forbidden_to_send, topic_config_text
from broker.storage.records import SYS_TRANSACTION_MASK, SYS_TRANSACTION_PREPARED, int_or_zero
from quorate.remoting.codes import PERM_WRITE, RETRY_TOPIC_PREFIX
from quorate.remoting.names import validate_topic

if TYPE_CHECKING:
    from broker.produce.due_times import DueTimes
    from broker.state.machine import BrokerState


class SendValidator:
    """Validates sends."""

    def __init__(self, state: BrokerState, due_times: DueTimes) -> None:
        self._state = state
        self._due_times = due_times
        self._config = state.config
        self._reserve = Reserve()
        self._rng = state.env.rng("broker.due")

    def validate_topic(self, name: str) -> Failure | None:
        """Check that this node is the leader and accepts writes, and that the topic name is valid.

        The topic need not exist.
        """
        state = self._state
        if not state.is_ready_leader:
            return Failure(ErrorCode.UNAVAILABLE, "this node is not the leader of its group")
        if (failure := state.check_open() or state.awaiting_commits.get(name)) is not None:
            return failure
        known = state.topics.get(name)
        if not state.broker_permission & PERM_WRITE and known is not None and known.order:
            return Failure(
                ErrorCode.FORBIDDEN, f"the broker[{self._config.advertised[0]}] sending message is forbidden"
            )
        remark = validate_topic(name)
        if remark is not None:
            return Failure(ErrorCode.INVALID_ARGUMENT, remark)
        if is_forbidden_to_send(name):
            return Failure(ErrorCode.FORBIDDEN, f"Sending message to topic[{name}] is forbidden.")
        return None

    def validate_message(self, send: IncomingSend, policy: SendPolicy) -> Failure | None:
        """Validate the message's type, queue id, size, transaction flags and delay against its topic's `policy`."""
        request, config = send.request, policy.config
        if (failure := policy.validate_type(request.message_type)) is not None:
            return failure
        if request.queue_id >= policy.queues or (request.queue_id < 0 and config.write_queue_nums <= 0):
            return Failure(
                ErrorCode.INVALID_ARGUMENT,
                f"request queueId[{request.queue_id}] is illegal, {topic_config_text(config)} "
                f"Producer: {send.caller.peer[0]}:{send.caller.peer[1]}",
            )
        if request.topic.startswith(RETRY_TOPIC_PREFIX):
            group = request.topic[len(RETRY_TOPIC_PREFIX) :]
            if self._state.groups.find(group) is None:
                return Failure(ErrorCode.GROUP_NOT_FOUND, f"subscription group not exist, {group}: create it first")
        pairs, user = send.pairs, user_of(send.caller.principal)
        level = int_or_zero(pairs.get(b"DELAY"))
        half, is_counted = is_half(send), self._config.user_due_per_second and (level > 0 or timer_property(pairs))
        if half:
            failure = self.validate_half(user)
            if failure is not None:
                return failure
            if is_counted:
                # It would be due after its commit, which the quota cannot reject.
                text = "a transactional message cannot be delayed while user_due_per_second is set: remove the delay"
                return Failure(ErrorCode.INVALID_MESSAGE, text)
        elif request.sys_flag & SYS_TRANSACTION_MASK == SYS_TRANSACTION_PREPARED and b"TRAN_MSG" not in pairs:
            return Failure(ErrorCode.INVALID_MESSAGE, "a transactional message needs the property TRAN_MSG=true")
        if (failure := policy.validate_size(request.body, request.properties)) is not None:
            return failure
        if request.is_batch and (half or level > 0 or request.topic.startswith(RETRY_TOPIC_PREFIX)):
            return Failure(
                ErrorCode.INVALID_MESSAGE,
                "batch messages cannot be transactional, delayed or sent to a retry topic",
            )
        queue = (request.topic, choose_queue(self._state, request, config, self._rng)) if is_counted else None
        return self._due_times.validate(pairs, user, len(request.body) + len(request.properties), queue)

    def validate_half(self, user: str = "") -> Failure | None:
        """Return a failure if the broker cannot accept a new transaction now, else None."""
        state = self._state
        if self._config.reject_transactions:
            return Failure(
                ErrorCode.FORBIDDEN,
                f"the broker[{self._config.advertised[0]}] sending transaction message is forbidden",
            )
        older = state.raft.older_members(TRANSACTIONS_SINCE)
        if older:
            return Failure(
                ErrorCode.UNAVAILABLE,
                f"{', '.join(older)} cannot keep transactions yet: upgrade all nodes of the raft group first",
            )
        count = state.transactions.count_open(state.queues.max_offset(HALF_TOPIC, 0))
        if count < self._config.max_transactions:
            return None
        transaction = state.queues.pending_queue(HALF, 0).next_offset
        is_open = partial(state.transactions.is_open, transaction)
        if not self._reserve.take(user, self._config.max_transactions, transaction, is_open, total=count):
            return Failure(
                ErrorCode.OVERLOADED,
                f"[OVERLOAD]{self._config.max_transactions} transactions are open: commit or roll back some first",
            )
        return None
