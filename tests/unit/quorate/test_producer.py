"""Sending against an in-memory cluster: choice of queues, retries, failover, refusals."""

from __future__ import annotations

from collections import Counter

import pytest
import trio
from attrs import define, evolve, field

import quorate
from quorate import producer
from quorate._session import hedging as attempts
from quorate.producer import by_key
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.message import Message, host_to_bytes, offset_msg_id, parse_offset_msg_id, string_to_properties
from quorate.runtime.env import Env, Listener, Net, Stream
from tests.support.client.fake_cluster import FakeCluster, fake_client, fake_cluster
from tests.support.env import wait_until


def sends(cluster: FakeCluster, group: str = "broker-a") -> list[dict[str, str]]:
    return [request.ext for _, request in cluster.groups[group].requests if request.code == RequestCode.SEND_MESSAGE_V2]


async def test_send_to_a_new_topic_creates_it_from_the_template() -> None:
    async with fake_client() as (cluster, mq):
        receipt = await mq.send(
            "orders", b"hello", tag="new", key="42", keys=["43"], properties={"p": "v"}, delay_level=3
        )
        assert (receipt.topic, receipt.broker_name, receipt.queue_offset) == ("orders", "broker-a", 0)
        assert (receipt.attempts, receipt.status, receipt.count) == (1, "SEND_OK", 1)
        assert 0 <= receipt.queue_id < 4, "the template has 8 queues but hands down 4"
        properties = string_to_properties(sends(cluster)[0]["i"])
        assert properties == {
            "TAGS": "new",
            "KEYS": "42 43",
            "p": "v",
            "DELAY": "3",
            "WAIT": "true",
            "UNIQ_KEY": receipt.message_id,
        }
        assert len(receipt.message_id) == 32
        assert receipt.message_id.startswith("7F000001"), "the address as the broker sees it"
        found = await mq.admin.view(receipt.message_id, topic="orders")
        assert found.body == b"hello"


async def test_a_message_is_viewed_by_its_id_when_the_node_that_stored_it_is_gone() -> None:
    """The fake brokers stamp records with an address where nobody listens; other members have the same offsets."""
    async with fake_client(groups=2) as (cluster, mq):
        cluster.topics["t"] = 4
        for number in range(8):
            receipt = await mq.send("t", b"%d" % number)
        found = await mq.admin.view(receipt.offset_message_id, topic="t")
        assert found.topic == "t" and found.offset_message_id == receipt.offset_message_id
        host, port, _ = parse_offset_msg_id(receipt.offset_message_id)
        nothing = offset_msg_id(host_to_bytes(host, port), 1 << 40)
        assert await mq.admin.view(nothing, topic="t") is None


async def test_round_robin_over_all_groups_and_queues() -> None:
    async with fake_client(groups=2) as (cluster, mq):
        cluster.topics["t"] = 4
        used = Counter([(await mq.send("t", b"x")).queue for _ in range(24)])
        assert set(used.values()) == {3}
        assert len(used) == 8


async def test_explicit_queue_and_selectors(env: Env) -> None:
    async with fake_cluster(env) as cluster, quorate.connect([cluster.namesrv], env=env) as mq:
        cluster.topics["t"] = 8
        queues = await mq.pull_consumer("g").queues("t")
        assert (await mq.send("t", b"x", queue=queues[5])).queue == queues[5]
        assert (await mq.send("t", b"x", selector=lambda found, message: found[-1])).queue == queues[7]
        places = {(await mq.send("t", b"x", selector=by_key("customer-7"))).queue for _ in range(5)}
        assert len(places) == 1
        assert string_to_properties(sends(cluster)[-1]["i"])["__SHARDINGKEY"] == "customer-7"
        await mq.send("t", b"resent", order_key="new", properties={"__SHARDINGKEY": "customer-7"})
        assert string_to_properties(sends(cluster)[-1]["i"])["__SHARDINGKEY"] == "new"


async def test_batch_is_one_request_and_one_queue() -> None:
    async with fake_client() as (cluster, mq):
        cluster.topics["t"] = 4
        messages = [Message(topic="t", body=f"{n}".encode(), properties={"TAGS": "x"}) for n in range(10)]
        receipt = await mq.send_batch("t", messages)
        assert (receipt.count, receipt.queue_offset) == (10, 0)
        assert cluster.groups["broker-a"].stored("t") == [f"{n}".encode() for n in range(10)]
        assert len({message.properties["UNIQ_KEY"] for message in messages}) == 10
        with pytest.raises(ValueError, match="empty"):
            await mq.send_batch("t", [])
        with pytest.raises(ValueError, match="one topic"):
            await mq.send_batch("t", [Message(topic="u", body=b"")])
        with pytest.raises(ValueError, match="delayed"):
            await mq.send_batch("t", [Message(topic="t", body=b"", properties={"DELAY": "1"})])


async def test_a_one_way_send_is_stored() -> None:
    async with fake_client() as (cluster, mq):
        await mq.send_oneway("t", b"x", tag="a", key="k")
        await wait_until(lambda: cluster.groups["broker-a"].stored("t") == [b"x"], what="the one-way message")
        assert [
            request.is_oneway
            for _, request in cluster.groups["broker-a"].requests
            if request.code == RequestCode.SEND_MESSAGE_V2
        ] == [True]


async def test_failover_within_one_group_costs_only_the_election() -> None:
    async with fake_client() as (cluster, mq):
        cluster.topics["t"] = 4
        state = cluster.groups["broker-a"]
        await mq.send("t", b"before")
        await cluster.kill(state.nodes[0])

        async def elect() -> None:
            await trio.sleep(0.1)
            state.nodes[2].lead()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(elect)
            receipt = await mq.send("t", b"during", timeout=5)
        assert receipt.attempts > 1
        assert receipt.elapsed_ms < 1000
        assert state.stored("t") == [b"before", b"during"]
        keys = {string_to_properties(ext["i"])["UNIQ_KEY"] for ext in sends(cluster)[1:]}
        assert keys == {receipt.message_id}, "all attempts carry the same id"
        leader = state.nodes[2].address
        await wait_until(lambda: (r := mq.routes.known("t")) and r.leader("broker-a") == leader, what="the new route")
        assert (await mq.send("t", b"after")).attempts == 1


async def test_a_response_lost_with_its_connection_does_not_store_twice() -> None:
    async with fake_client() as (cluster, mq):
        cluster.topics["t"] = 1
        state = cluster.groups["broker-a"]
        await mq.send("t", b"0")
        count = 0

        def store_but_do_not_answer(request: object) -> bool:
            nonlocal count
            if getattr(request, "code", None) == RequestCode.SEND_MESSAGE_V2:
                count += 1
                if count == 1:
                    ext = request.ext  # type: ignore[attr-defined]
                    made = state.append("t", 0, b"1", ext["i"])
                    state.seen["t", string_to_properties(ext["i"])["UNIQ_KEY"]] = made
                    for connection in list(state.nodes[0].connections):
                        connection.close("crash before the answer")
                    return True
            return False

        state.swallow = store_but_do_not_answer
        receipt = await mq.send("t", b"1", timeout=5)
        assert receipt.attempts == 2
        assert state.stored("t") == [b"0", b"1"]


async def test_a_failed_group_is_left_for_another_without_a_pause() -> None:
    async with fake_client(groups=2) as (cluster, mq):
        cluster.topics["t"] = 2
        cluster.groups["broker-a"].refuse = lambda request: (
            (ResponseCode.SERVICE_NOT_AVAILABLE, "no leader") if request.code == RequestCode.SEND_MESSAGE_V2 else None
        )
        receipts = [await mq.send("t", b"x") for _ in range(8)]
        assert {receipt.broker_name for receipt in receipts} == {"broker-b"}
        assert max(receipt.attempts for receipt in receipts) == 2
        await cluster.kill_group()
        assert (await mq.send("t", b"x")).broker_name == "broker-b"


async def test_a_silent_leader_is_given_up_before_the_timeout() -> None:
    async with fake_client() as (cluster, mq):
        cluster.topics["t"] = 1
        state = cluster.groups["broker-a"]
        frozen = state.nodes[0]
        frozen.is_frozen = True
        receipt = await mq.send("t", b"x", timeout=3)
        assert receipt.attempts == 2
        assert 900 < receipt.elapsed_ms < 2000
        frozen.is_frozen = False


async def test_a_frozen_leader_is_left_as_soon_as_another_one_leads() -> None:
    async with fake_client() as (cluster, mq):
        cluster.topics["t"] = 1
        state = cluster.groups["broker-a"]
        await mq.send("t", b"before")
        frozen = state.nodes[0]
        frozen.is_frozen = True

        async def elect() -> None:
            await trio.sleep(0.3)
            state.nodes[2].lead()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(elect)
            receipt = await mq.send("t", b"x", timeout=9)
        assert receipt.attempts == 2
        assert 300 <= receipt.elapsed_ms < 800, "a third of the time-out is 3 s"
        assert state.stored("t") == [b"before", b"x"]
        frozen.is_frozen = False


async def test_a_late_response_is_waited_for_while_the_leader_stays() -> None:
    async with fake_client() as (cluster, mq):
        cluster.topics["t"] = 1
        slow = cluster.groups["broker-a"].nodes[0]
        slow.is_frozen = True

        async def answer() -> None:
            await wait_until(lambda: bool(slow.unanswered), what="the send")
            await trio.sleep(0.5)
            slow.respond_later()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer)
            receipt = await mq.send("t", b"x", timeout=3)
        assert receipt.attempts == 1
        slow.is_frozen = False


@define
class CutOff:
    """A network that swallows all that goes to some addresses, as a partition does."""

    net: Net
    silent: set[str] = field(factory=set)

    async def dial(self, host: str, port: int, *, timeout: float = 3.0) -> Stream:
        with trio.fail_after(timeout):
            while f"{host}:{port}" in self.silent:  # noqa: ASYNC110 - TCP repeats its question, too
                await trio.sleep(0.01)
        return await self.net.dial(host, port, timeout=timeout)

    async def listen(self, host: str, port: int) -> Listener:
        return await self.net.listen(host, port)


async def test_a_node_that_cannot_be_dialled_is_left_for_the_next(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    net = CutOff(env.net)
    monkeypatch.setattr(producer, "NEXT_AFTER_S", 0.1)
    async with fake_cluster(env) as cluster, quorate.connect(cluster.namesrv, env=evolve(env, net=net)) as mq:
        cluster.topics["t"] = 1
        net.silent.add(cluster.groups["broker-a"].nodes[0].address)
        receipt = await mq.send("t", b"x", timeout=1.5)
        assert receipt.attempts == 2
        assert 500 <= receipt.elapsed_ms < 1_400, "a third of the time-out is 0.5 s"

        monkeypatch.setattr(attempts, "DIAL_AGAIN_S", 0.0)
        for _ in range(3):
            assert (await mq.send("t", b"y", timeout=30)).attempts == 1, "another node takes it at once"
        net.silent.clear()
        while cluster.groups["broker-a"].requests[-1][0] != 0:  # the leader gets them again
            await mq.send("t", b"z")


async def test_a_connected_node_that_says_nothing_is_left_for_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its link is cut, and nobody has been told."""
    monkeypatch.setattr(producer, "NEXT_AFTER_S", 0.1)
    monkeypatch.setattr(attempts, "NEXT_AFTER_S", 0.1)
    async with fake_client() as (cluster, mq):
        cluster.topics["t"] = 1
        group = cluster.groups["broker-a"]
        await mq.send("t", b"x")
        group.nodes[0].is_frozen = True
        assert (await mq.send("t", b"x", timeout=1.5)).attempts == 2
        for _ in range(3):
            assert (await mq.send("t", b"y", timeout=30)).attempts == 1, "another node takes it at once"
        group.nodes[0].is_frozen = False
        group.nodes[0].respond_later()
        with trio.fail_after(10):
            while group.requests[-1][0] != 0:  # the leader gets them again
                await mq.send("t", b"z")


@pytest.mark.parametrize(
    "code", [ResponseCode.MESSAGE_ILLEGAL, ResponseCode.INVALID_PARAMETER, ResponseCode.REQUEST_CODE_NOT_SUPPORTED]
)
async def test_refusals_for_good_are_raised_at_once(code: int) -> None:
    async with fake_client() as (cluster, mq):
        cluster.groups["broker-a"].refuse = lambda request: (
            (code, "the message is illegal") if request.code == RequestCode.SEND_MESSAGE_V2 else None
        )
        with pytest.raises(quorate.SendRefused, match="the message is illegal") as refused:
            await mq.send("t", b"x")
        assert refused.value.code == code
        assert len(sends(cluster)) == 1


async def test_failures_say_whether_the_message_may_be_stored() -> None:
    async with fake_client(nodes=1) as (cluster, mq):
        cluster.topics["t"] = 1
        state = cluster.groups["broker-a"]
        state.refuse = lambda request: (
            (ResponseCode.SERVICE_NOT_AVAILABLE, "no leader") if request.code == RequestCode.SEND_MESSAGE_V2 else None
        )
        with pytest.raises(quorate.SendFailed, match="is not stored") as failed:
            await mq.send("t", b"x", timeout=0.3)
        assert not failed.value.maybe_stored
        assert len(failed.value.attempts) >= 2, "one group: tried again until the timeout"
        state.refuse = lambda request: (
            (ResponseCode.SYSTEM_ERROR, "outcome unknown") if request.code == RequestCode.SEND_MESSAGE_V2 else None
        )
        with pytest.raises(quorate.SendFailed) as failed:
            await mq.send("t", b"x", timeout=0.2)
        assert failed.value.maybe_stored
        state.refuse = lambda request: None
        state.swallow = lambda request: request.code == RequestCode.SEND_MESSAGE_V2
        with pytest.raises(quorate.SendFailed) as failed:
            await mq.send("t", b"x", timeout=0.2)
        assert failed.value.maybe_stored
        address = state.nodes[0].address
        await cluster.kill(state.nodes[0])
        await wait_until(lambda: mq.remoting.connection(address) is None, what="the end of the connection")
        with pytest.raises(quorate.SendFailed) as failed:
            await mq.send("t", b"x", timeout=0.3)
        assert not failed.value.maybe_stored


async def test_without_a_leader_nothing_is_asked_whose_answer_would_come_too_late(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A node holds a send for a while before it says "not stored"; of one that is still held nobody knows the fate."""
    monkeypatch.setattr(producer, "HELD_S", 0.3)
    async with fake_client() as (cluster, mq):
        cluster.topics["t"] = 1
        state = cluster.groups["broker-a"]
        state.leader = None
        state.held_s = 0.15
        with pytest.raises(quorate.SendFailed, match="it is not stored") as failed:
            await mq.send("t", b"x", timeout=0.4)
        assert not failed.value.maybe_stored
        assert len(sends(cluster)) == 1

        async def elect() -> None:
            await wait_until(lambda: len(sends(cluster)) == 2, what="the second message to be held")
            await wait_until(lambda: not state.waiting_for_leader, what="its refusal")
            state.nodes[2].lead()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(elect)
            receipt = await mq.send("t", b"y", timeout=0.4)
        assert state.stored("t") == [b"y"]
        assert receipt.attempts == 2, "asked again as soon as there is a leader"


@pytest.mark.parametrize("is_stored", [False, True])
async def test_a_late_response_counts_while_others_are_tried(monkeypatch: pytest.MonkeyPatch, is_stored: bool) -> None:
    monkeypatch.setattr(producer, "NEXT_AFTER_S", 0.05)
    async with fake_client(nodes=2) as (cluster, mq):
        cluster.topics["t"] = 1
        state = cluster.groups["broker-a"]
        slow, other = state.nodes[0], state.nodes[1]
        slow.is_frozen = True
        state.refuse = lambda request: (
            (ResponseCode.SERVICE_NOT_AVAILABLE, "not leader") if state.requests[-1][0] == other.node_id else None
        )

        async def answer() -> None:
            await wait_until(lambda: bool(sends(cluster)), what="the other node to be tried")
            if not is_stored:
                state.refuse = lambda request: (ResponseCode.SERVICE_NOT_AVAILABLE, "not leader")
            slow.respond_later()
            if not is_stored:  # else nobody but the late answer can tell
                slow.is_frozen = False

        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer)
            if is_stored:
                receipt = await mq.send("t", b"x", timeout=0.3)
                assert (receipt.attempts >= 2, receipt.queue_offset, state.stored("t")) == (True, 0, [b"x"])
            else:
                with pytest.raises(quorate.SendFailed, match="it is not stored"):
                    await mq.send("t", b"x", timeout=0.3)


async def test_a_response_counts_that_came_while_routes_were_asked_until_the_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(producer, "NEXT_AFTER_S", 0.05)
    async with fake_client(nodes=1) as (cluster, mq):
        cluster.topics["t"] = 1
        slow = cluster.groups["broker-a"].nodes[0]
        slow.is_frozen = True

        async def answer() -> None:
            await wait_until(lambda: bool(slow.unanswered), what="the send")
            monkeypatch.setattr(FakeCluster, "route_response", lambda self, request: b"")
            asked = cluster.route_requests
            await wait_until(lambda: cluster.route_requests > asked, what="the silent name server to be asked")
            slow.respond_later()
            slow.is_frozen = False

        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer)
            receipt = await mq.send("t", b"x", timeout=0.3)
        assert (receipt.attempts, receipt.queue_offset) == (1, 0)


async def test_no_name_server_at_all(env: Env) -> None:
    listener = await env.net.listen("127.0.0.1", 0)
    port = listener.address[1]
    await listener.aclose()
    async with quorate.connect(f"127.0.0.1:{port}", env=env) as mq:
        with pytest.raises(quorate.SendFailed, match="no name server responds"):
            await mq.send("t", b"x", timeout=0.3)
        with pytest.raises(quorate.NoRoute):
            await mq.admin.cluster()
        with pytest.raises(quorate.NoRoute) as unknown:
            await mq.admin.route("t")
        assert not isinstance(unknown.value, quorate.NoTopic), "nobody said that there is no such topic"


async def test_a_dead_name_server_listed_first_does_not_matter(env: Env) -> None:
    async with fake_cluster(env) as cluster, quorate.connect(f"127.0.0.1:1;{cluster.namesrv}", env=env) as mq:
        assert (await mq.send("t", b"x")).attempts == 1


async def test_topic_without_template_waits_until_it_exists() -> None:
    async with fake_client() as (cluster, mq):
        cluster.template = False
        with pytest.raises(quorate.NoTopic):
            await mq.admin.route("t")
        with pytest.raises(quorate.SendFailed, match="no name server knows topic"):
            await mq.send("t", b"x", timeout=0.2)

        async def create() -> None:
            await trio.sleep(0.1)
            await mq.admin.create_topic("t", queues=2)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(create)
            assert (await mq.send("t", b"x", timeout=3)).broker_name == "broker-a"


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ({"key": "a b"}, "without spaces"),
        ({"tag": "a||b"}, "not a valid tag"),
        ({"properties": {"UNIQ_KEY": "x"}}, "is reserved by the protocol"),
        ({"properties": {"a": "x\x02"}}, "separates"),
        ({"properties": {"a": "x" * 40_000}}, "over the limit"),
        ({"delay_level": -1}, "1 to 18"),
    ],
)
async def test_an_invalid_message_is_rejected_by_the_client(arguments: dict[str, object], reason: str) -> None:
    async with fake_client() as (_, mq):
        with pytest.raises(ValueError, match=reason):
            await mq.send("t", b"x", **arguments)  # type: ignore[arg-type]


async def test_many_senders_share_one_connection_and_one_route_query() -> None:
    async with fake_client(nodes=1) as (cluster, mq):
        cluster.topics["t"] = 4
        async with trio.open_nursery() as nursery:
            for number in range(200):
                nursery.start_soon(mq.send, "t", f"{number}".encode())
        assert len(cluster.groups["broker-a"].stored("t")) == 200
        assert cluster.route_requests == 1
        assert len(cluster.groups["broker-a"].nodes[0].connections) == 1


async def test_errors_of_the_block_come_out_as_themselves(env: Env) -> None:
    async with fake_cluster(env) as cluster:
        with pytest.raises(KeyError):
            async with quorate.connect(cluster.namesrv, env=env):
                raise KeyError("mine")
        with pytest.raises(ValueError, match="host:port"):
            async with quorate.connect("nonsense", env=env):
                pass
        with pytest.raises(ValueError, match="at least one"):
            async with quorate.connect("", env=env):
                pass


async def test_producers_introduce_themselves_to_leaders_only() -> None:
    async with fake_client(producer_group="pg") as (cluster, mq):
        cluster.topics["t"] = 1
        await mq.send("t", b"x")
        nodes = cluster.groups["broker-a"].nodes
        mq.heartbeat_soon()
        await wait_until(lambda: nodes[0].heartbeats, what="a heartbeat")
        assert [data.group_name for data in nodes[0].heartbeats[-1].producer_data_set] == ["pg"]
        assert not nodes[1].heartbeats


@pytest.mark.parametrize(
    ("key", "index"),
    # The hash code of the second key is -2**31, and that of the last one is 1 ^ 2.
    [("a", 97 % 7), ("polygenelubricants", 2), (10, 3), (-10, 3), (2**32 + 2, 3)],
)
def test_a_java_selector_agrees_with_select_message_queue_by_hash(key: str | int, index: int) -> None:
    queues, message = [quorate.MessageQueue("t", "a", each) for each in range(7)], quorate.Message(topic="t", body=b"")
    assert quorate.by_key(key, java=True)(queues, message) == queues[index]
    assert message.properties == {"__SHARDINGKEY": str(key)}
    assert quorate.by_key("polygenelubricants")(queues, message) == queues[5]
