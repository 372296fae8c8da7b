"""The recall service: cancels the delivery of a timer message that is not yet due."""

from __future__ import annotations

from typing import TYPE_CHECKING

from broker.service import Callback, Caller, ErrorCode, Failure
from broker.shares import Reserve, text_bytes, user_of
from broker.state.timers import TOKEN_START, recall_key
from quorate._limits import NAME_CHARS
from quorate.remoting.codes import PERM_WRITE
from quorate.remoting.recall_handle import read_recall_handle

if TYPE_CHECKING:
    from broker.produce.due_times import DueTimes
    from broker.state.machine import BrokerState


class RecallService:
    """Cancels timer messages: validates the producer's recall handle, and records the cancellation in the log."""

    def __init__(self, state: BrokerState, due_times: DueTimes) -> None:
        self._config = state.config
        self._state = state
        self._due_times = due_times
        self._reserve = Reserve()

    def recall(self, caller: Caller, topic: str, handle: str, done: Callback[str]) -> None:
        """Cancel the timer message that `handle` identifies. `done` receives the message's UNIQ_KEY.

        As in RocketMQ, success does not prove that such a message exists.
        """
        found = self._validate(user_of(caller.principal), topic, handle)
        if isinstance(found, Failure):
            done(found)
            return
        due_ms, unique = found
        op = ("timer_recalled", due_ms, recall_key(topic, due_ms, unique))
        self._state.proposer.propose_op(op, lambda failure: done(failure or unique.partition(TOKEN_START)[0]))

    def _validate(self, user: str, topic: str, handle: str) -> tuple[int, str] | Failure:
        """Return the (due time, UNIQ_KEY) of the timer message that `handle` identifies, or a Failure."""
        state = self._state
        if not state.broker_permission & PERM_WRITE:
            return _failed(ErrorCode.UNAVAILABLE, "broker service not available")
        if state.topics.get(topic) is None:
            return _failed(ErrorCode.TOPIC_NOT_FOUND, f"the topic[{topic}] not exist")
        try:
            of_topic, broker_name, due_ms, unique = read_recall_handle(handle)
        except ValueError:
            return Failure(ErrorCode.INVALID_OPERATION, "recall handle is invalid")
        if not unique:
            return _failed(ErrorCode.INVALID_OPERATION, "a message that was sent with a message_id cannot be recalled")
        if (text_bytes(unique) if user else len(unique)) > NAME_CHARS:
            text = f"the message's id is longer than {NAME_CHARS} characters, or a quarter of that if it is not ASCII"
            return _failed(ErrorCode.INVALID_OPERATION, text)
        if of_topic != topic:
            return _failed(ErrorCode.INVALID_OPERATION, "topic not match")
        if broker_name != self._config.broker_name:
            return _failed(ErrorCode.INVALID_OPERATION, "broker service not available")
        left_ms = due_ms - self._due_times.now_ms()
        if not 0 < left_ms <= self._config.timer_max_delay_s * 1000 + 1 or due_ms <= state.timers.delivering[0]:
            return _failed(ErrorCode.INVALID_OPERATION, "timestamp invalid: nothing waits for it")
        unsupported = self._due_times.check_upgraded()
        if unsupported is not None:
            return unsupported
        count, limit = state.timers.recalled_count, self._config.max_recalled
        is_full = count >= limit and not state.timers.has_passed_recalls
        if is_full and not self._reserve.take(
            user, limit, (topic, due_ms, unique), lambda: due_ms >= state.timers.delivered[0], total=count
        ):
            return _failed(ErrorCode.OVERLOADED, f"{limit} recalled messages have yet to be due")
        return due_ms, unique


def _failed(code: ErrorCode, reason: str) -> Failure:
    return Failure(code, f"recall failed, {reason}")
