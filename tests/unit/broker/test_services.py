"""Drives the services as a second front would: with callers and plain values, and without a single frame."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from attrs import Factory, define

from broker.cluster.forward_server import ForwardedConnection
from broker.cluster.forward_wire import LEADER_WAIT_S, Payload
from broker.cluster.forwarding import BUDGET_S, Retry
from broker.context import BrokerContext
from broker.pop.ack import Receipt
from broker.pop.service import PopRequest
from broker.produce.request import SendRequest
from broker.produce.retries import SendBack
from broker.service import TRUNCATED, Caller, ErrorCode, Failure
from broker.storage.records import SYS_TRANSACTION_PREPARED, decode_record
from broker.transactions.resolve import Decision
from quorate.remoting.codes import SCHEDULE_TOPIC
from quorate.runtime.logs import get_logger
from tests.support import env as envs
from tests.support.broker.processor_rig import RigGroup, broker_config


@define(eq=False)
class PlainCaller:
    """A caller that has no connection, and so cannot be written to."""

    peer: tuple[str, int] = ("10.0.0.5", 50_001)
    peer_text: str = "10.0.0.5:50001"
    is_closed: bool = False
    is_forwarded: bool = False
    principal: Any = None
    attributes: dict[str, Any] = Factory(dict)


def unused(_argument: object) -> Any:
    raise AssertionError("these tests have neither replies nor check-backs")


class Services:
    """The services of one node, over a Raft group in memory."""

    def __init__(self, directory: Path, node: int = 0) -> None:
        env, config, log = envs.test_env(directory), broker_config(directory, node=node), get_logger("test")
        env.files.make_dirs(config.data_dir)
        self.broker = BrokerContext(
            env, config, log, lambda state, _failures: RigGroup(state, config, leading=node == 0), unused, unused
        )
        self.state, self.group = self.broker.state, self.broker.raft
        self.caller = PlainCaller()

    def call(self, method: Callable[..., None], *arguments: Any) -> Any:
        """Call a service, commit what it logs, and return its only result."""
        results: list[Any] = []
        method(self.caller, *arguments, results.append)
        for _ in range(4):
            self.group.commit()
        (result,) = results
        return result

    def send(self, body: bytes, properties: bytes = b"", **fields: Any) -> Any:
        return self.call(self.broker.sends.send, request_of(body, properties, **fields))

    def pop(self) -> dict[bytes, Receipt]:
        popped = self.call(self.broker.pops.receive, PopRequest("G", "T", messages_max=32, invisible_ms=30_000))
        return {
            bytes(decode_record(record).body): Receipt(batch.key, offset)
            for batch in popped.batches
            for offset, record in batch.messages.items()
        }

    def begin(self, body: bytes) -> tuple[str, int, int]:
        """Send a half message, and return the values that identify its transaction."""
        half = self.send(body, b"TRAN_MSG\x01true\x02", sys_flag=SYS_TRANSACTION_PREPARED, producer_group="P")
        return "P", half.queue_offset, half.positions[0]


def request_of(body: bytes, properties: bytes = b"", **fields: Any) -> SendRequest:
    return SendRequest("T", body, properties, queue_id=0, template="TBW102", template_queues=1, **fields)


@pytest.fixture
async def services(tmp_path: Path) -> Services:
    return Services(tmp_path)


async def test_send_pop_and_ack(services: Services) -> None:
    assert [services.send(body).queue_offset for body in (b"first", b"second")] == [0, 1]
    receipts = services.pop()
    assert list(receipts) == [b"first", b"second"] and services.pop() == {}
    floor = services.state.trim_floor()
    for receipt in receipts.values():
        assert services.call(services.broker.acks.ack, receipt) is None
    assert services.state.trim_floor() > floor, "no message is in flight any more"


async def test_only_a_committed_transaction_is_delivered(services: Services) -> None:
    end = services.broker.transactions.end_transaction
    kept, dropped = services.begin(b"kept"), services.begin(b"dropped")
    assert services.pop() == {}
    assert services.call(end, *kept, Decision.COMMIT) is None
    assert services.call(end, *dropped, Decision.ROLL_BACK) is None
    assert services.call(end, *dropped, Decision.COMMIT).code is ErrorCode.INVALID_TRANSACTION
    assert list(services.pop()) == [b"kept"]


async def test_a_send_completes_with_the_outcome_of_its_entry(services: Services) -> None:
    services.send(b"creates the topic")
    results: list[Any] = []
    services.broker.sends.send(services.caller, request_of(b"lost"), results.append)
    assert results == []
    services.group.cut()
    assert results == [TRUNCATED]


async def test_validation_and_quotas_apply_to_every_front(services: Services) -> None:
    assert services.send(b"").code is ErrorCode.INVALID_MESSAGE
    services.broker.quotas.change(1, 0, 0, 0)
    assert services.send(b"within").queue_offset == 0
    assert services.send(b"beyond").code is ErrorCode.OVERLOADED


async def test_send_back_and_recall(services: Services) -> None:
    position = services.send(b"failed").positions[0]
    assert services.call(services.broker.send_backs.send_back, SendBack("G", position, delay_level=1)) is None
    assert services.state.queues.max_offset(SCHEDULE_TOPIC, 0) == 1
    timer = services.send(b"later", b"TIMER_DELAY_SEC\x01600\x02")
    assert services.call(services.broker.recalls.recall, "T", timer.recall_handle) == timer.unique_key


ENCODING = 200


@define
class Echo:
    """An operation of a front with an encoding of its own."""

    caller: Caller
    payload: Payload = (ENCODING, b"", b"ping")
    is_long_poll: bool = False
    is_oneway: bool = False
    is_send: bool = False
    is_ordered: bool = False
    retry: Retry = Retry.NEVER
    time_limits_s: tuple[float, float] = (LEADER_WAIT_S, BUDGET_S)
    results: list[bytes | Failure] = Factory(list)

    @property
    def principal(self) -> None:
        return None

    def withdrawn(self) -> None:
        return None

    def is_retryable(self, response: bytes) -> bool:
        return False

    def respond(self, response: bytes) -> None:
        self.results.append(response)

    def fail(self, failure: Failure, last_response: bytes | None = None) -> None:
        self.results.append(failure)


async def test_an_operation_of_any_front_is_held_and_forwarded(services: Services, tmp_path: Path) -> None:
    def execute(caller: ForwardedConnection, payload: Payload) -> None:
        caller.write(payload[2] + b" from " + caller.peer_text.encode())

    services.broker.forwarder.register(execute, ENCODING)
    follower = Services(tmp_path, node=1)
    operation = Echo(follower.caller)
    follower.broker.forwarder.submit(operation)
    assert follower.broker.forwarder.queued == 1
    follower.group.follow("n0")
    follower.broker.forwarder.pump()
    services.state.app_message("n1", follower.group.sent.pop()[1])
    follower.state.app_message("n0", services.group.sent.pop()[1])
    assert operation.results == [b"ping from 10.0.0.5:50001"]
