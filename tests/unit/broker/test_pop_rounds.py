"""A waiting pop is logged directly behind the send of its message, so that both take one round of replication."""

from __future__ import annotations

import random
from collections import Counter
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trio

from broker.pop.service import PopService
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from tests.support.broker.node_rig import cluster_of, send_ext
from tests.support.broker.pop_client import PopClient, ack_ext, pop_ext, popped
from tests.support.broker.processor_rig import RigConnection
from tests.support.env import wait_until

TO_END = {"topic": "T", "group": "G", "timestamp": -1, "isForce": "true"}


class Consumers(PopClient):
    """A node on which the group has begun, and whose later entries are committed only by the test."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        assert self.take() == []
        self.settle()

    def waiting(self, **changes: Any) -> RigConnection:
        conn = RigConnection()
        assert self.rig.tell(RequestCode.POP_MESSAGE, pop_ext(pollTime=20_000, **changes), conn=conn) == []
        return conn

    def propose(self, body: bytes, tag: str = "") -> None:
        assert self.rig.tell(RequestCode.SEND_MESSAGE_V2, self.rig.send_ext("T", tag=tag), body) == []


def deliveries(conn: RigConnection) -> list[tuple[bytes, int]]:
    """Return the body and the redelivery count of each message that has arrived."""
    responses = [each for each in conn.received() if each.code == ResponseCode.SUCCESS]
    return [(message.body, message.reconsume_times) for each in responses for message, _info in popped(each)]


def asker(cluster: Any, client: Any, name: str) -> Any:
    async def ask(code: int, ext: dict[str, Any], body: bytes = b"") -> Command:
        fields = {key: str(value) for key, value in ext.items()}
        return await client.invoke(cluster.address(name), Command(code, 0, 0, 479, "JAVA", None, fields, body), 10)

    return ask


@pytest.mark.parametrize("order", ["false", "true"])
async def test_a_waiting_pop_is_committed_with_the_send_and_responds_only_then(tmp_path: Path, order: str) -> None:
    node = Consumers(tmp_path)
    first, second = node.waiting(order=order), node.waiting(order=order)
    node.propose(b"a")
    node.rig.group.turn()
    assert first.received() == []
    node.rig.group.commit()
    assert deliveries(first) == [(b"a", 0)]
    node.settle()
    assert second.received() == []


async def test_a_delivery_makes_the_leader_read_the_next_pop_without_delay(tmp_path: Path) -> None:
    node = Consumers(tmp_path)
    node.rig.group.expect_request = expect_request = Mock()
    assert node.bodies() == [] and expect_request.call_count == 0
    node.rig.send("T", b"a")
    assert node.bodies() == ["a"] and expect_request.call_count == 1


async def test_a_pop_reads_and_verifies_the_messages_of_all_queues_together(tmp_path: Path) -> None:
    client = PopClient(tmp_path, queues=8)
    for number in range(16):
        client.rig.send("T", b"%d" % number, queue=number % 8)
    group = client.rig.group
    group.is_intact, group.read_parts = Mock(wraps=group.is_intact), Mock(wraps=group.read_parts)
    found = {int(message.body): (info.queue_id, info.offset) for message, info in client.take()}
    assert found == {number: (number % 8, number // 8) for number in range(16)}
    (read,) = group.read_parts.call_args_list
    positions = [position for position, _size in read.args[0]]
    assert len(positions) == 16 and positions == sorted(positions)
    assert [call.args[0] for call in group.is_intact.call_args_list] == [positions] * 2, "before and after the commit"


async def test_two_pops_take_different_uncommitted_messages(tmp_path: Path) -> None:
    node = Consumers(tmp_path)
    node.propose(b"a")
    node.propose(b"b")
    conns = [node.waiting(maxMsgNums=1) for _ in range(3)]
    node.rig.group.commit()
    assert [deliveries(conn) for conn in conns] == [[(b"a", 0)], [(b"b", 0)], []]


async def test_one_pop_takes_committed_and_uncommitted_messages(tmp_path: Path) -> None:
    node = Consumers(tmp_path)
    node.rig.send("T", b"a")
    node.propose(b"b")
    conn = node.waiting()
    node.rig.group.commit()
    assert deliveries(conn) == [(b"a", 0), (b"b", 0)]


@pytest.mark.parametrize(("truncated", "left"), [(1, [b"a", b"b"]), (2, [b"b"])])
async def test_a_truncated_pop_delivers_nothing_and_costs_no_attempt(
    tmp_path: Path, truncated: int, left: list[bytes]
) -> None:
    node = Consumers(tmp_path)
    conn = node.waiting()
    node.propose(b"a")
    node.rig.group.cut(truncated)
    node.settle()
    assert [response.body for response in conn.received()] == [b""]
    node.rig.conn.received()
    node.rig.send("T", b"b")
    assert [(message.body, message.reconsume_times) for message, _ in node.take()] == [(body, 0) for body in left]


async def test_a_filter_skips_uncommitted_messages_only_in_the_entry_of_a_pop(tmp_path: Path) -> None:
    node = Consumers(tmp_path)
    conn = node.waiting(exp="X")
    node.propose(b"truncated", "Y")
    node.rig.group.cut()
    node.rig.conn.received()
    node.propose(b"a", "X")
    node.rig.group.commit()
    assert deliveries(conn) == [(b"a", 0)]


async def test_a_filter_does_not_move_the_group_back_behind_an_uncommitted_pop(tmp_path: Path) -> None:
    node = Consumers(tmp_path)
    first, second = node.waiting(exp="X"), node.waiting(exp="X")
    node.propose(b"a", "X")
    node.propose(b"b", "Y")
    node.rig.state.proposer.log_offsets()
    node.settle()
    assert (deliveries(first), deliveries(second)) == ([(b"a", 0)], [])


async def test_an_sql92_filter_gets_a_message_after_its_commit(tmp_path: Path) -> None:
    node = Consumers(tmp_path)
    conn = node.waiting(expType="SQL92", exp="TAGS = 'X'")
    node.propose(b"a", "Y")
    node.propose(b"b", "X")
    node.settle()
    assert deliveries(conn) == [(b"b", 0)]


async def test_a_message_behind_an_uncommitted_pause_is_not_delivered(tmp_path: Path) -> None:
    node = Consumers(tmp_path)
    conn = node.waiting()
    node.rig.tell(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G","consumeEnable":false}')
    node.propose(b"a")
    node.settle()
    assert [response.code for response in conn.received()] == [ResponseCode.POLLING_TIMEOUT]


async def test_a_pop_whose_caller_has_gone_takes_nothing(tmp_path: Path) -> None:
    node = Consumers(tmp_path)
    gone, present = node.waiting(), node.waiting()
    gone.close("the client has exited")
    node.propose(b"a")
    node.rig.group.commit()
    assert deliveries(present) == [(b"a", 0)]


async def test_an_acknowledgement_shares_the_entry_of_the_next_pop_and_waits_for_its_commit(tmp_path: Path) -> None:
    node = Consumers(tmp_path)
    rig = node.rig
    rig.send("T", b"a")
    rig.send("T", b"b")
    ((_message, info),) = node.take(maxMsgNums=1)
    before = len(rig.group.entries)
    frames = [rig.frame(RequestCode.ACK_MESSAGE, ack_ext(info)), rig.frame(RequestCode.POP_MESSAGE, pop_ext())]
    rig.router.on_frames(rig.conn, frames)
    rig.router.on_read_done()
    assert (len(rig.group.entries), rig.conn.received()) == (before + 1, [])
    rig.group.commit()
    assert [response.code for response in rig.conn.received()] == [ResponseCode.SUCCESS] * 2


async def test_a_real_leader_applies_a_send_and_its_pop_in_one_step(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path) as (cluster, client):
        name = await cluster.leader()
        broker, in_flight = cluster.nodes[name].broker, []
        ask = asker(cluster, client, name)

        async def send_when_awaited() -> None:
            await wait_until(lambda: len(broker.pop_waits) > 0)
            await ask(RequestCode.SEND_MESSAGE_V2, send_ext(), b"new")
            in_flight.append(broker.state.tables.pop.in_flight)

        await ask(RequestCode.SEND_MESSAGE_V2, send_ext(), b"old")
        assert len(popped(await ask(RequestCode.POP_MESSAGE, pop_ext()))) == 1
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_when_awaited)
            ((message, _info),) = popped(await ask(RequestCode.POP_MESSAGE, pop_ext(pollTime=5_000)))
        assert (message.body, in_flight, broker.pops.early_pops) == (b"new", [2], 1)


@pytest.mark.parametrize("second", ["pop", "send"])
async def test_a_reset_takes_effect_while_the_group_is_popping(tmp_path: Path, second: str) -> None:
    node = Consumers(tmp_path)
    for number in range(10):
        node.rig.send("T", b"%d" % number)
    node.waiting(maxMsgNums=1)
    reset = node.begin(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, TO_END)
    node.waiting(maxMsgNums=1)
    if second == "pop":
        node.waiting(maxMsgNums=1)
    else:
        node.begin(RequestCode.SEND_MESSAGE_V2, node.rig.send_ext("T"), b"new")
    node.settle()
    assert [each.code for each in reset.received()] == [ResponseCode.SUCCESS]
    assert node.bodies() == []


async def test_cloned_offsets_take_effect_while_the_group_is_popping(tmp_path: Path) -> None:
    node = Consumers(tmp_path)
    for number in range(10):
        node.rig.send("T", b"%d" % number)
    node.rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"H"}')
    node.rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, TO_END | {"group": "H", "offset": 8})
    node.waiting(maxMsgNums=1)
    node.begin(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "H", "destGroup": "G", "topic": "T"})
    second = node.waiting(maxMsgNums=1)
    node.settle()
    assert (deliveries(second), node.bodies()) == ([(b"8", 0)], ["9"])


@pytest.mark.parametrize("init_mode", [0, 1])
async def test_the_first_pop_of_a_group_begins_at_offsets_that_are_being_cloned(tmp_path: Path, init_mode: int) -> None:
    node = Consumers(tmp_path)
    for number in range(10):
        node.rig.send("T", b"%d" % number)
    node.rig.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, TO_END | {"offset": 8})
    node.rig.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"H"}')
    node.begin(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "G", "destGroup": "H", "topic": "T"})
    first = node.waiting(consumerGroup="H", initMode=init_mode)
    node.settle()
    assert deliveries(first) == [(b"8", 0), (b"9", 0)]


@pytest.mark.parametrize("order", ["false", "true"])
@pytest.mark.parametrize("to", [{}, {"timestamp": 1 << 50}, {"offset": 1}], ids=["end", "time", "offset"])
async def test_a_reset_past_the_message_of_an_early_pop_does_not_repeat_it(
    tmp_path: Path, order: str, to: dict[str, int]
) -> None:
    node = Consumers(tmp_path)
    first = node.waiting(order=order)
    node.begin(RequestCode.SEND_MESSAGE_V2, node.rig.send_ext("T"), b"a")
    reset = node.begin(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, TO_END | to)
    node.settle()
    assert [each.code for each in reset.received()] == [ResponseCode.SUCCESS]
    assert (deliveries(first), node.bodies(order=order)) == ([(b"a", 0)], [])


@pytest.mark.parametrize("is_one_read", [False, True])
async def test_a_reset_behind_an_uncommitted_pop_repeats_no_finished_task(tmp_path: Path, is_one_read: bool) -> None:
    node = Consumers(tmp_path)
    rig, conn = node.rig, RigConnection()
    rig.create_topic("T", 1, attributes="+work.queue=true")
    rig.send("T", b"a")
    rig.router.on_frames(conn, [rig.frame(RequestCode.POP_MESSAGE, pop_ext())])
    if not is_one_read:
        rig.router.on_read_done()
    reset = node.begin(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, TO_END | {"offset": 0})
    node.settle()
    ((_message, info),) = popped(conn.received()[0])
    assert (reset.received()[0].ext["workQueue"], node.ack(info)) == ("true", ResponseCode.SUCCESS)
    assert node.bodies() == []


@pytest.mark.parametrize("order", ["false", "true"])
@pytest.mark.parametrize("outcome", ["stored", "rejected", "exception"])
async def test_waiting_pops_continue_after_the_reset_of_another_queue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest, order: str, outcome: str
) -> None:
    node = Consumers(tmp_path)
    node.rig.create_topic("T", 2)
    if outcome == "exception":
        request.getfixturevalue("contained")
        monkeypatch.setattr("broker.consume.offsets.OffsetService._store_reset", None)
    node.begin(RequestCode.SEND_MESSAGE_V2, node.rig.send_ext("T"), b"a")
    reset = node.begin(
        RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, TO_END | {"queueId": 9 if outcome == "rejected" else 1}
    )
    conn = node.waiting(order=order, queueId=0)
    node.settle()
    assert [each.code == ResponseCode.SUCCESS for each in reset.received()] == [outcome == "stored"]
    assert deliveries(conn) == [(b"a", 0)]


async def test_a_pop_behind_a_purge_gets_no_purged_message(tmp_path: Path) -> None:
    node = Consumers(tmp_path)
    node.begin(RequestCode.SEND_MESSAGE_V2, node.rig.send_ext("T"), b"a")
    purge = node.begin(RequestCode.PURGE_TOPIC, {"topic": "T"})
    conn = node.waiting()
    node.settle()
    assert (purge.received()[0].ext["messages"], deliveries(conn)) == ("1", [])


@pytest.mark.parametrize("closed", ["topic", "broker"])
async def test_a_waiting_pop_gets_nothing_once_reading_is_forbidden(tmp_path: Path, closed: str) -> None:
    node = Consumers(tmp_path)
    conn = node.waiting()
    if closed == "topic":
        node.rig.create_topic("T", 1, perm=2)
    else:
        assert node.rig.ask(RequestCode.UPDATE_BROKER_CONFIG, {}, b"brokerPermission=2").code == ResponseCode.SUCCESS
    assert node.pop().code == ResponseCode.NO_PERMISSION
    node.rig.send("T", b"a")
    node.settle()
    assert deliveries(conn) == []


async def test_a_send_that_fills_the_log_fails_no_waiting_pop(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path, group={"uncommitted_bytes_max": 1 << 20}) as (cluster, client):
        name = await cluster.leader()
        ask, codes = asker(cluster, client, name), []

        async def pop() -> None:
            codes.append((await ask(RequestCode.POP_MESSAGE, pop_ext(pollTime=2_000))).code)

        await ask(RequestCode.SEND_MESSAGE_V2, send_ext(), b"old")
        await ask(RequestCode.POP_MESSAGE, pop_ext())
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(pop)
            await wait_until(lambda: len(cluster.nodes[name].broker.pop_waits) == 3)
            assert (await ask(RequestCode.SEND_MESSAGE_V2, send_ext(), bytes(1 << 20))).code == ResponseCode.SUCCESS
        assert codes == [ResponseCode.SUCCESS, ResponseCode.POLLING_TIMEOUT, ResponseCode.POLLING_TIMEOUT]


async def test_an_exception_in_the_response_of_a_waiting_pop_does_not_stop_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, contained: list[str]
) -> None:
    receive = PopService.receive

    def unencodable(_result: object) -> None:
        raise ValueError("the response cannot be encoded")

    async with cluster_of(3, tmp_path, max_popped_per_group=2) as (cluster, client):
        name = await cluster.leader()
        ask, waits = asker(cluster, client, name), cluster.nodes[name].broker.pop_waits
        await ask(RequestCode.SEND_MESSAGE_V2, send_ext(), b"old")
        await ask(RequestCode.POP_MESSAGE, pop_ext())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, RequestCode.POP_MESSAGE, pop_ext(pollTime=5_000))
            await wait_until(lambda: len(waits) == 1)
            monkeypatch.setattr(PopService, "receive", lambda self, who, pop, _: receive(self, who, pop, unencodable))
            nursery.start_soon(ask, RequestCode.POP_MESSAGE, pop_ext(pollTime=5_000))
            await wait_until(lambda: len(waits) == 2)
            # The first pop takes the group to its limit, so the second is rejected while the messages are offered.
            assert (await ask(RequestCode.SEND_MESSAGE_V2, send_ext(), b"new")).code == ResponseCode.SUCCESS
            assert cluster.nodes[name].group.is_ready_leader
            nursery.cancel_scope.cancel()


async def test_transfers_lose_no_response_of_a_pop(tmp_path: Path) -> None:
    async with cluster_of(3, tmp_path) as (cluster, client):
        await cluster.leader()
        rng, got, sent, codes = random.Random(1), Counter(), [], Counter()

        async def ask(code: int, ext: dict[str, Any], body: bytes = b"") -> Command:
            response = await asker(cluster, client, f"n{rng.randrange(3)}")(code, ext, body)
            codes[response.remark] += 1
            return response

        async def consume() -> None:
            while True:
                response = await ask(RequestCode.POP_MESSAGE, pop_ext(pollTime=1_000))
                for message, info in popped(response) if response.code == ResponseCode.SUCCESS else ():
                    got[message.body[:4], message.reconsume_times] += 1
                    await ask(RequestCode.ACK_MESSAGE, ack_ext(info))

        async def send(number: int) -> None:
            sent.append(b"%04d" % number)
            body = sent[-1] + bytes(rng.choice([0, 100]))
            assert (
                await ask(RequestCode.SEND_MESSAGE_V2, send_ext(key=f"K{number}"), body)
            ).code == ResponseCode.SUCCESS

        await send(0)
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(consume)
            for number in range(1, 150):
                nursery.start_soon(send, number)
                await trio.sleep(rng.choice([0, 0.0005, 0.003, 0.02]))
                if number % 8 == 0:
                    nursery.start_soon(cluster.nodes[await cluster.leader()].group.transfer_and_wait)
            await trio.sleep(3)
            nursery.cancel_scope.cancel()
        assert got == {(each, 0): 1 for each in sent}, codes
        assert sum(node.broker.pops.early_pops for node in cluster.nodes.values()) > 20
