"""`quorate raft drain` and `quorate topic create --group`, against a cluster of two Raft groups in this process."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import quorate
from broker.cluster.subscriptions import POLL_S
from quorate._admin.drain import QUIET_MS, DrainAdmin
from quorate.cli import drain, topic
from quorate.cli.exits import CHECK_FAILED, DONE, GAVE_UP_WAITING, USAGE, Failure
from quorate.grpc import messages as pb
from quorate.remoting.codes import ORDER_NAMESPACE, RequestCode
from tests.support.broker.node_rig import send_ext
from tests.support.broker.secured import G, T
from tests.support.cli import invoke_async
from tests.support.env import wait_until
from tests.support.grpc.rig import GrpcRig, ack_request, grpc_rig, send_request

A, B = "broker-a", "broker-b"
OF_A = quorate.MessageQueue(T, A, 0)


class Operator:
    """Runs the commands against the cluster of `rig`."""

    def __init__(self, rig: GrpcRig, mq: quorate.Client, capsys: pytest.CaptureFixture[str]) -> None:
        self.rig, self.mq, self._capsys = rig, mq, capsys
        self.namesrv = mq.routes.name_servers[0]
        self.error = ""

    async def drain(self, group: str = A, **given: Any) -> tuple[int, Any]:
        """Return the exit code and the JSON document, or the text if `as_json` is False."""
        defaults = {"is_preview": False, "is_undo": False, "accepts_reordering": False, "abandoned": (), "wait_s": 0}
        options = {"group": group, "as_json": True, **defaults, **given}
        self._capsys.readouterr()
        code, self.error = DONE, ""
        try:
            await drain.drain.callback.__wrapped__((self.namesrv, None, None), **options)
        except Failure as failure:
            code, self.error = failure.exit_code, failure.message
        output = self._capsys.readouterr().out
        return code, json.loads(output) if output and options["as_json"] else output

    async def create(self, name: str, *groups: str, queues: int | None = None, kind: str | None = None) -> None:
        flags = [("--queues", queues), ("--type", kind), *(("--group", group) for group in groups)]
        given = [f"{flag}={value}" for flag, value in flags if value]
        await invoke_async("topic", "create", name, *given, "-n", self.namesrv, "--json")

    async def groups_of(self, name: str) -> tuple[set[str], set[str]]:
        """Return the Raft groups in which the topic is readable, and those in which it is writable."""
        await trio.sleep(0.1)  # the client reuses a route for a moment
        route = await self.mq.admin.route(name)
        return {queue.broker_name for queue in route.readable}, {queue.broker_name for queue in route.writable}

    def stored(self, group: str) -> int:
        return sum(next(iter(self.rig.groups[group].nodes.values())).state.queues.max_offset(T, k) for k in range(4))


@pytest.fixture
async def operator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> AsyncIterator[Operator]:
    async with grpc_rig(tmp_path, groups=2, timer_poll_ms=1_000) as rig:
        assert rig.name_server.address is not None
        async with quorate.connect("{}:{}".format(*rig.name_server.address), env=rig.env) as mq:

            @asynccontextmanager
            async def connected(_target: object) -> AsyncIterator[quorate.Client]:
                async with quorate.connect(mq.routes.name_servers[0], env=rig.env) as fresh:
                    yield fresh

            for module in (drain, topic):
                monkeypatch.setattr(module, "connected", connected)
            yield Operator(rig, mq, capsys)


def remaining(document: Any) -> set[tuple[Any, ...]]:
    return {tuple(each.values()) for each in document["remaining"]}


async def test_sends_move_away_without_failing_and_come_back(operator: Operator) -> None:
    mq, rig = operator.mq, operator.rig
    await mq.send(T, b"before", queue=OF_A)
    await rig.ok("SendMessage", send_request())
    assert (await operator.drain(is_preview=True))[1]["draining"] is False
    for _ in range(2):
        assert (await operator.drain())[0] == GAVE_UP_WAITING

    # The client and the gRPC front still have the old route.
    before = operator.stored(A)
    for _ in range(8):
        await mq.send(T, b"stale")
    assert operator.stored(A) == before + 4
    await trio.sleep(3)
    await rig.ok("SendMessage", send_request(message_group="a"))
    assert await operator.groups_of(T) == ({A, B}, {B})
    before = operator.stored(A)
    for key in "abcdefgh":
        await mq.send(T, b"fresh")
        await rig.ok("SendMessage", send_request(message_group=key))
        await rig.ok("SendMessage", send_request())
    assert operator.stored(A) == before

    for _ in range(2):
        assert await operator.drain(is_undo=True) == (DONE, {"group": A, "draining": False})
    assert await operator.groups_of(T) == ({A, B}, {A, B})


@pytest.mark.slow
@pytest.mark.parametrize("has_checkpoint", [False, True])
async def test_a_drain_survives_a_restart_and_keeps_new_topics_away(operator: Operator, has_checkpoint: bool) -> None:
    mq, cluster = operator.mq, operator.rig.cluster
    await operator.drain()
    if has_checkpoint:
        await cluster.nodes["n0"].state.checkpoint()
    await cluster.kill("n0")
    node = await cluster.start("n0")
    await wait_until(lambda: 0 in node.registration.registered_as.values())
    assert await operator.groups_of(T) == ({A, B}, {B})

    await mq.send("by-remoting", b"m")
    await operator.rig.ok("SendMessage", send_request("by-grpc"))
    await operator.create("by-hand")
    with pytest.raises(quorate.RequestRefused, match="broker-a is draining and takes no new topic"):
        await operator.create("placed", A)
    for name in ("by-remoting", "by-grpc", "by-hand"):
        assert await operator.groups_of(name) == ({B}, {B})
    await operator.create(T, queues=5)
    assert await operator.groups_of(T) == ({A, B}, {B})


async def test_pending_work_continues_and_keeps_the_group_from_going(operator: Operator) -> None:
    mq, rig = operator.mq, operator.rig
    await operator.create("nobody")
    await mq.send("nobody", b"m", queue=quorate.MessageQueue("nobody", A, 0))
    await mq.send(T, b"in flight", queue=OF_A)
    await mq.send(T, b"level", queue=OF_A, delay_level=2)
    await mq.send(T, b"timer", queue=OF_A, delay=7.5)
    half = await rig.ok("SendMessage", send_request(message_group="a", message_type=pb.MessageType.TRANSACTION))
    (popped,) = await rig.receive()

    code, document = await operator.drain()
    assert code == GAVE_UP_WAITING and "lag 1, scheduled 2, transactions 1" in operator.error
    assert document["last_due_ms"] - mq.clock.wall_ms() in range(7_000, 7_600)
    assert remaining(document) == {
        ("lag", T, G, 1),
        ("unread", "nobody", None, 1),
        ("scheduled", None, None, 2),
        ("transactions", None, None, 1),
    }

    resource, entry = pb.Resource(name=T), half.entries[0]
    ended = {"message_id": entry.message_id, "transaction_id": entry.transaction_id}
    await rig.ok("EndTransaction", pb.EndTransactionRequest(topic=resource, resolution="COMMIT", **ended))
    handle = popped.system_properties.receipt_handle
    dead = pb.ForwardMessageToDeadLetterQueueRequest(group=pb.Resource(name=G), topic=resource, receipt_handle=handle)
    await rig.ok("ForwardMessageToDeadLetterQueue", dead)
    await trio.sleep(9)
    received = await rig.receive()
    assert {message.body for message in received} == {b"level", b"timer", b"payload"}
    for message in received:
        await rig.ok("AckMessage", ack_request(message))
    assert (await operator.drain())[0] == GAVE_UP_WAITING and "no message stored for" in operator.error
    assert "(35 s are required)" in operator.error

    await trio.sleep(QUIET_MS / 1000 - 4)
    code, text = await operator.drain(wait_s=600, as_json=False, abandoned=("unread",))
    assert code == CHECK_FAILED and "--abandon unread --abandon dead-letters" in operator.error
    assert ["dead-letters", f"%DLQ%{G}", "-", "1"] in [line.split() for line in text.splitlines()]
    assert await mq.admin.resend_dead_letters(G) == 1
    assert ("retries", f"%RETRY%{G}", G, 1) in remaining((await operator.drain())[1])


@pytest.mark.slow
async def test_a_group_with_only_abandoned_messages_can_go_once_routes_have_expired(operator: Operator) -> None:
    await operator.mq.send(T, b"m", queue=OF_A)
    await trio.sleep(5)
    began = trio.current_time()
    code, document = await operator.drain(wait_s=600, abandoned=("unread",))
    assert (code, document["can_remove"]) == (DONE, True) and trio.current_time() - began >= QUIET_MS / 1000


@pytest.mark.slow
async def test_a_consumer_group_that_has_only_read_elsewhere_counts(operator: Operator) -> None:
    await operator.mq.send(T, b"m", queue=OF_A)
    await operator.mq.send(T, b"m", queue=quorate.MessageQueue(T, B, 0))
    await operator.rig.receive(broker=B)
    assert remaining((await operator.drain(is_preview=True))[1]) == {("lag", T, G, 1)}


async def test_placing_a_topic_names_the_raft_groups_that_keep_it(
    operator: Operator, capsys: pytest.CaptureFixture[str]
) -> None:
    capsys.readouterr()
    for group in (A, B):
        await invoke_async("topic", "create", "ledger", "--queues=2", "--group", group, "-n", operator.namesrv)
    assert capsys.readouterr().out.splitlines() == [
        "topic ledger, 2 queues per Raft group, in broker-a",
        "topic ledger, 2 queues per Raft group, in broker-b; it stays in broker-a too",
    ]


async def test_a_drain_that_would_fail_or_reorder_sends_is_refused(operator: Operator) -> None:
    mq = operator.mq
    assert (await operator.drain("broker-x"))[0] == USAGE and "there are broker-a, broker-b" in operator.error
    await operator.create("ledger", A, queues=2, kind="fifo")
    assert (await operator.drain())[0] == CHECK_FAILED
    assert "last Raft group of topic ledger" in operator.error and "create ledger --group broker-b" in operator.error
    await operator.create("ledger", B)

    order = {"namespace": ORDER_NAMESPACE, "key": "ledger", "value": "broker-a:2;broker-b:2"}
    await mq.routes.call_name_server(RequestCode.PUT_KV_CONFIG, order)
    assert (await operator.drain())[0] == CHECK_FAILED and "updateOrderConf" in operator.error
    await mq.routes.call_name_server(RequestCode.PUT_KV_CONFIG, {**order, "value": "broker-b:2"})

    await mq.admin.create_group(G, orderly=True)
    await mq.send(T, b"m", queue=OF_A)
    await operator.rig.receive()
    assert (await operator.drain())[0] == USAGE and f"topics ledger, {T} would select other queues" in operator.error
    assert await operator.groups_of(T) == ({A, B}, {A, B})

    assert (await operator.drain(accepts_reordering=True))[0] == GAVE_UP_WAITING
    assert (await operator.drain(is_undo=True))[0] == USAGE
    assert (await operator.drain(B, accepts_reordering=True))[0] == CHECK_FAILED
    assert "broker-b is the last Raft group that takes sends" in operator.error


@pytest.mark.slow
async def test_two_drains_at_once_leave_a_group_that_takes_sends(operator: Operator) -> None:
    async with trio.open_nursery() as nursery:
        for group in (A, B):
            nursery.start_soon(partial(operator.drain, group, as_json=False))
    assert (await operator.groups_of(T))[1]


@pytest.mark.slow
async def test_a_group_with_an_older_member_is_not_drained(operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(operator.rig.broker().raft), "older_members", lambda _group, _version: ["n2"])
    with pytest.raises(quorate.RequestRefused, match="n2 cannot drain yet: upgrade"):
        await operator.drain()


async def test_a_topic_stays_in_the_groups_that_were_chosen(operator: Operator) -> None:
    mq = operator.mq
    with pytest.raises(quorate.InvalidArgument, match='no Raft group "b" is registered; there are broker-a, broker-b'):
        await operator.create("audit", A, "b")
    assert "audit" not in await mq.admin.topics()

    await operator.create("audit", B, queues=3)
    await operator.create("audit")
    await operator.create("audit", kind="delay")
    await mq.send("audit", b"m")
    assert await operator.groups_of("audit") == ({B}, {B})

    with pytest.raises(quorate.InvalidArgument, match="has the type delay in broker-b"):
        await operator.create("audit", A, kind="fifo")
    await operator.create("audit", A)
    first, second = (operator.rig.broker(f"{group}/n0").state.topics.get("audit") for group in (A, B))
    assert first == second and first is not None and first.write_queue_nums == 3


@pytest.mark.parametrize("is_finished", [True, False], ids=["finished", "forgotten"])
async def test_the_others_wait_for_a_draining_raft_group_until_it_can_go(operator: Operator, is_finished: bool) -> None:
    known = operator.rig.cluster.nodes["n0"].state.tables.raft_groups
    await wait_until(lambda: known.names, limit=2 * POLL_S, every=1)
    assert (await operator.drain(B, wait_s=2 * POLL_S))[0] == GAVE_UP_WAITING
    assert known.names == {B}
    if is_finished:
        assert (await operator.drain(B, wait_s=60))[0] == DONE
    else:
        with pytest.raises(quorate.QuorateError, match="broker-b is running"):
            await invoke_async("raft", "forget", B, "-n", operator.namesrv)
    assert known.names == (set() if is_finished else {B})


@pytest.mark.parametrize("attributes", [{}, {"work.queue": "true"}])
async def test_what_a_deleted_group_has_left_counts_as_unread(operator, attributes):
    mq = operator.mq
    await mq.admin.create_topic("jobs", queues=1, attributes=attributes)
    await mq.admin.create_group("old", topics=["jobs"])
    await mq.send("jobs", "0", queue=quorate.MessageQueue("jobs", B, 0))
    await mq.admin.delete_group("old", clean_offsets=False)
    code, document = await operator.drain(B, wait_s=60)
    assert code and remaining(document) == {("unread", "jobs", None, 1)}
    _, text = await operator.drain(B, is_preview=True, as_json=False, abandoned=("unread",))
    assert "repeat the command without --preview" in text


async def test_a_raft_group_that_can_be_removed_rejects_sends_until_the_drain_is_undone(operator: Operator) -> None:
    mq, cluster = operator.mq, operator.rig.cluster

    async def send_with_old_route() -> None:
        await mq.admin.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, send_ext(topic=T), b"m")

    for _ in range(2):  # the second one takes the fast path
        await send_with_old_route()
    assert (await operator.drain(wait_s=600, abandoned=("unread",)))[0] == DONE
    for is_restarted in (False, True):
        if is_restarted:
            await cluster.kill("n0")
            await cluster.start("n0")
            await cluster.leader()
        with pytest.raises(quorate.RequestRefused, match="broker-a is drained"):
            await send_with_old_route()
        assert await operator.groups_of(T) == ({B}, {B})
    assert operator.stored(A) == 2
    await operator.drain(is_undo=True)
    await send_with_old_route()
    assert operator.stored(A) == 3 and await operator.groups_of(T) == ({A, B}, {A, B})


async def test_a_send_just_after_the_last_report_keeps_a_raft_group_from_being_removed(operator, monkeypatch) -> None:
    close = DrainAdmin.close

    async def send_first(admin: DrainAdmin, group: str):
        await operator.mq.send(T, b"late", queue=OF_A)
        return await close(admin, group)

    monkeypatch.setattr(DrainAdmin, "close", send_first)
    code, document = await operator.drain(wait_s=600)
    assert (code, remaining(document)) == (GAVE_UP_WAITING, {("unread", T, None, 1)})
    assert await operator.groups_of(T) == ({A, B}, {B}), "consumers can finish it"
