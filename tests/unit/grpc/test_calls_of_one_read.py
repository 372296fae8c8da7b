"""Calls that arrive in one socket read share work, with the same results as one by one."""

from __future__ import annotations

import random
from operator import attrgetter
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
import trio

from broker.grpc.incoming import read_send
from broker.service import NOT_LEADER
from dledger.errors import NotLeader
from quorate._native import hot
from quorate.access.config import AccessMode
from quorate.access.model import User
from quorate.grpc import messages as pb
from tests.support.broker.secured import WRONG_KEY, G, H, T, U
from tests.support.grpc.consumers import change_request, send_bodies
from tests.support.grpc.rig import GrpcRig, ack_request, grpc_rig, headers_of, send_request, status_in
from tests.support.grpc.sends import stored

OK, FORBIDDEN = pb.Code.OK, pb.Code.FORBIDDEN


async def in_one_read(rig: GrpcRig, calls: list[tuple[str, Any, str]]) -> list[Any]:
    """Make the calls, each (method, request, user), and return their responses. The network may split a write."""
    client, front, arrived = await rig.client(), await rig.front(), []
    on_calls = front.on_calls

    def gather(connection: Any, some: list[Any]) -> None:
        arrived.extend(some)
        if len(arrived) == len(calls):
            left = arrived
            while left:
                left = on_calls(connection, left)

    with patch.object(front, "on_calls", gather):
        streams = [
            client.start(name, request, headers=headers_of(who) if who else None) for name, request, who in calls
        ]
        return [await stream.responses() for stream in streams]


def codes_of(responses: list[Any]) -> list[int]:
    return [status_in(each).code for each in responses]


async def received(rig: GrpcRig, count: int, who: str = "") -> list[Any]:
    assert await rig.receive(who=who, wait_s=0) == []
    for number in range(count):
        await rig.ok("SendMessage", send_request(message_group=str(number % 2)), who=who)
    return await rig.receive(who=who)


async def test_each_batch_is_logged_once_and_each_call_is_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with grpc_rig(tmp_path) as rig:
        messages = sorted(await received(rig, 10), key=lambda each: each.system_properties.queue_offset)
        log = Mock(wraps=rig.broker().pop_batcher.log)
        monkeypatch.setattr(rig.broker().pop_batcher, "log", log)
        responses = await in_one_read(rig, [("AckMessage", ack_request(each), "") for each in messages])
        assert [bits.bit_count() for call in log.call_args_list for _key, bits in call.args[1]] == [1, 5, 4]
        assert dict((await rig.front()).statistics().calls)["AckMessage"] == 10
        assert rig.broker().state.tables.pop.in_flight == 0
        assert responses == [await rig.call("AckMessage", ack_request(each)) for each in messages]


def mutated(request: Any, rng: random.Random) -> Any:
    entry = request.entries[0]
    parts = entry.receipt_handle.split(" ")
    match rng.randrange(12):
        case 0 | 1 | 2:
            parts[rng.choice([-1, rng.randrange(len(parts))])] = rng.choice(["", "0", "-1", "999", "9" * 19, "\u0661"])
            entry.receipt_handle = " ".join(parts)
        case 3:
            rng.choice([request.group, request.topic]).name = rng.choice(["", "other"])
        case 4:
            request.entries.add(message_id="second", receipt_handle="malformed")
        case 5:
            request.ClearField("entries")
    return request


@pytest.mark.parametrize("is_ordered", [False, True], ids=["unordered", "ordered"])
async def test_odd_acknowledgements_get_the_responses_that_they_get_alone(tmp_path: Path, is_ordered: bool) -> None:
    rng = random.Random(1)
    async with grpc_rig(tmp_path) as rig:
        await rig.create_group(consumeMessageOrderly=is_ordered)
        messages = await received(rig, 6)
        if not is_ordered:
            await rig.ok("ChangeInvisibleDuration", change_request(messages[2], 60))
        for message in messages:  # from now on, no result depends on the order of the calls
            await rig.call("AckMessage", ack_request(message))
        await trio.sleep(1)
        requests = [mutated(ack_request(rng.choice(messages)), rng) for _ in range(80)]
        together = await in_one_read(rig, [("AckMessage", each, "") for each in requests])
        assert together == [await rig.call("AckMessage", each) for each in requests]
        assert {OK, pb.Code.INVALID_RECEIPT_HANDLE, pb.Code.BAD_REQUEST} <= set(codes_of(together))


async def test_acknowledgements_do_not_overtake_another_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with grpc_rig(tmp_path) as rig:
        assert await rig.receive(wait_s=0) == []
        await send_bodies(rig, b"1", b"2", b"3")
        first, second, third = await rig.receive()
        served, broker = Mock(), rig.broker()
        served.ack.side_effect, served.change.side_effect = broker.acks.ack_all, broker.raft.read_index
        monkeypatch.setattr(broker.acks, "ack_all", served.ack)
        monkeypatch.setattr(broker.raft, "read_index", served.change)
        calls = [("AckMessage", ack_request(each), "") for each in (first, third)]
        calls.insert(1, ("ChangeInvisibleDuration", change_request(second, 60), ""))
        assert codes_of(await in_one_read(rig, calls)) == [OK] * 3
        assert [call[0] for call in served.mock_calls] == ["ack", "change", "ack"]


async def test_acknowledgements_that_a_transfer_rejects_are_forwarded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        messages, old = await received(rig, 4), rig.broker()
        monkeypatch.setattr(old.pop_batcher, "_flush", old.raft.transfer_leadership)
        old.state.on_role.append(lambda *_role: (monkeypatch.undo(), old.loop.defer(old.pop_batcher.flush)))
        assert (
            codes_of(await in_one_read(rig, [("AckMessage", ack_request(each), "") for each in messages])) == [OK] * 4
        )
        await rig.settle()
        assert not old.raft.is_ready_leader and old.state.tables.pop.in_flight == 0


async def test_each_acknowledgement_needs_its_own_rights(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        mine, other = await received(rig, 2, "root")
        allowed = "AckMessage", ack_request(mine), "consumer"
        for request, who, code in (
            (ack_request(other), "producer", FORBIDDEN),
            (ack_request(other), WRONG_KEY, pb.Code.UNAUTHORIZED),
            (ack_request(other, group=H), "consumer", FORBIDDEN),
            (ack_request(other, topic=U), "consumer", FORBIDDEN),
        ):
            denied = "AckMessage", request, who
            assert codes_of(await in_one_read(rig, [allowed, allowed, denied, denied])) == [OK, OK, code, code]
        assert rig.broker().state.tables.pop.shares.by_key[G] == 1


def random_send(rng: random.Random, group: str) -> Any:
    """Most are alike. Some repeat an id, and some are invalid."""
    odd = [{"tag": "other"}, {"keys": ["a b"]}, {"keys": ["\x01"]}, {"keys": ["k", "l"]}, {"message_id": "a b"}]
    system = {"message_id": f"id{rng.randrange(150)}", "keys": [f"key{rng.randrange(99)}"], "message_group": group}
    system |= {"born_timestamp": pb.Timestamp(seconds=rng.randrange(2**31)), **rng.choice([*odd, *[{}] * 40])}
    return send_request(T, rng.choice([b"", bytes(201), *[system["message_id"].encode()] * 40]), **system)


@pytest.mark.parametrize(("groups", "group"), [(1, ""), (2, ""), (1, "ordered")])
async def test_sends_are_stored_as_they_are_alone(tmp_path: Path, groups: int, group: str) -> None:
    rng, results = random.Random(1), []
    requests = [random_send(rng, group) for _ in range(100)]
    for is_together in (True, False):
        async with grpc_rig(tmp_path / str(is_together), groups=groups, max_message_bytes=200) as rig:
            for number in range(8):  # the fast path needs a topic that has had a send
                await rig.ok("SendMessage", send_request(message_id=f"first{number}"))
            with patch("broker.grpc.send.read_send", wraps=read_send) as converted:
                if is_together:
                    responses = await in_one_read(rig, [("SendMessage", each, "") for each in requests])
                    assert converted.call_count < 50 or groups > 1 or hot is None
                else:
                    responses = [await rig.call("SendMessage", each) for each in requests]
            fields = attrgetter("queue_id", "queue_offset", "born_timestamp", "properties", "body")
            results.append((responses, [list(map(fields, await stored(rig, name))) for name in rig.groups]))
    assert results[0] == results[1]


async def test_sends_that_a_transfer_rejects_are_forwarded_in_order(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, 3) as rig:
        calls = [("SendMessage", send_request(message_group="one"), "") for _ in range(6)]
        await rig.ok(*calls.pop()[:2])
        raft, sends = rig.broker().raft, (await rig.front()).handlers.sends
        with (
            patch.object(raft, "packed_capacity", side_effect=NotLeader(None)),
            patch.object(sends, "_service") as service,
        ):
            service.plain_topics = rig.broker().sends.plain_topics
            service.send.side_effect = lambda _rpc, _request, done: (raft.transfer_leadership(), done(NOT_LEADER))
            responses = await in_one_read(rig, calls)
        assert [each[0].entries[0].offset for each in responses] == [1, 2, 3, 4, 5]


async def test_each_send_needs_its_own_rights(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.ENFORCE) as rig:
        sends = (T, "producer"), (T, "producer"), (U, "producer"), (U, "producer"), (T, "producer"), (T, "consumer")
        responses = await in_one_read(rig, [("SendMessage", send_request(topic), who) for topic, who in sends])
        assert codes_of(responses) == [OK, OK, FORBIDDEN, FORBIDDEN, OK, FORBIDDEN]
        await rig.ok("SendMessage", send_request(), who="producer")
        rig.set_users(User("producer", "producer-secret"))
        assert status_in(await rig.call("SendMessage", send_request(), who="producer")).code == FORBIDDEN


async def test_audit_mode_records_each_call(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path, mode=AccessMode.AUDIT) as rig:
        calls = [("AckMessage", ack_request(each), "viewer") for each in await received(rig, 3, "root")]
        calls += [("SendMessage", send_request(), "viewer") for _ in range(3)]
        totals = rig.broker().access_control.audit.totals
        before = sum(totals.values())
        assert codes_of(await in_one_read(rig, calls)) == [OK] * 6
        assert sum(totals.values()) - before == 6
