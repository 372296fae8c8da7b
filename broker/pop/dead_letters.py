"""Moves a popped message to its group's dead-letter topic, when its consumer has given up on it."""

from __future__ import annotations

from broker.pop.ack import AckService, Receipt
from broker.produce.retries import SendBack, SendBackService
from broker.service import NOT_LEADER, Caller, Done, ErrorCode, Failure
from broker.state.machine import BrokerState
from broker.storage.records import UNIT_RANGE
from quorate.remoting.pop_info import normal_topic


class DeadLetterService:
    """Copies an in-flight message to the dead-letter topic, and then acknowledges the original."""

    def __init__(self, state: BrokerState, acks: AckService, send_backs: SendBackService) -> None:
        self._state = state
        self._acks = acks
        self._send_backs = send_backs

    def move(self, caller: Caller, receipt: Receipt, done: Done) -> None:
        """Make a popped message a dead letter. Nothing is copied unless the message is in flight under this receipt.

        A repeated request succeeds, because clients retry until it does.
        """
        key, offset, _is_ordered = receipt
        queues = self._state.queues

        def copied(failure: Failure | None) -> None:
            if failure is None:
                self._acks.ack(caller, receipt, acknowledged)
            else:
                done(failure if self._state.is_ready_leader else NOT_LEADER)

        def acknowledged(failure: Failure | None) -> None:
            is_removed = failure is not None and failure.code is ErrorCode.MESSAGE_NOT_FOUND
            done(None if is_removed else failure)

        if not self._acks.is_in_flight(receipt):
            done(None)
        elif queues.is_removed(key.topic, key.queue_id, offset):
            copied(None)  # retention has deleted the message
        else:
            # The position comes from the queue, so that no receipt can name a message of another topic.
            position, _size = UNIT_RANGE.unpack(queues.units(key.topic, key.queue_id, offset, 1))
            origin = normal_topic(key.group, key.topic)
            request = SendBack(key.group, position, delay_level=-1, origin_topic=origin, is_named=False)
            self._send_backs.send_back(caller, request, copied)
