"""Requests about pops that no client should send: each gets an answer, and a refused one changes nothing."""

from __future__ import annotations

import base64
import json
import random
from pathlib import Path
from typing import Any

import pytest
import trio
from attrs import evolve

from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.broker.pop_client import PopClient, ack_ext, pop_ext

ODD_VALUES = [
    "",
    "x",
    "-1",
    "1.5",
    "null",
    "1" * 40,
    "9223372036854775807",
    "-9223372036854775808",
    "é\x01\x02",
    "7 8 9",
]
HUGE = "A" * 70_000
NOTHING: dict[str, Any] = {}


def batch(**changes: Any) -> dict[str, Any]:
    ack = {
        "c": "G",
        "t": "T",
        "r": "0",
        "so": 0,
        "q": 0,
        "rq": 0,
        "pt": 1,
        "it": 1,
        "b": base64.b64encode(b"\1").decode(),
    }
    return {**ack, **changes}


@pytest.mark.parametrize("seed", range(6))
async def test_odd_requests_are_answered_and_change_nothing(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    client = PopClient(tmp_path)
    rig = client.rig
    for number in range(4):
        rig.send("T", b"%d" % number)
    (_, info), (_, ordered) = client.take(maxMsgNums=1) + client.take(order="true", consumerGroup="H", maxMsgNums=1)
    of_queue = {"consumerGroup": "G", "topic": "T", "queueId": 0}
    requests = [
        (RequestCode.POP_MESSAGE, pop_ext()),
        (RequestCode.POP_MESSAGE, pop_ext(order="true", attemptId="a")),
        (RequestCode.ACK_MESSAGE, ack_ext(info)),
        (RequestCode.ACK_MESSAGE, ack_ext(ordered, consumerGroup="H")),
        (RequestCode.CHANGE_MESSAGE_INVISIBLETIME, ack_ext(info, invisibleTime=9)),
        (RequestCode.CHANGE_MESSAGE_INVISIBLETIME, ack_ext(ordered, consumerGroup="H", invisibleTime=9)),
        (RequestCode.NOTIFICATION, {**of_queue, "pollTime": 0, "bornTime": 0}),
        (RequestCode.POLLING_INFO, of_queue),
        (RequestCode.BATCH_ACK_MESSAGE, NOTHING),
        (RequestCode.SET_MESSAGE_REQUEST_MODE, NOTHING),
    ]
    refused = 0
    async with trio.open_nursery() as nursery:
        rig.broker.jobs.attach(nursery)
        for _ in range(150):
            code, ext = rng.choice(requests)
            odd = dict(ext)
            if odd:
                name = rng.choice(list(odd))
                del odd[name]
                if rng.random() < 0.8:
                    odd[name] = rng.choice([*ODD_VALUES, HUGE])
            body = b"" if ext else odd_body(rng)
            before = rig.state.tables.snapshot()
            answers = rig.tell(code, odd, body)
            client.settle()
            rig.broker.pop_waits.sweep(client.now + 60)
            (answer,) = answers + rig.conn.received()
            if answer.code:
                refused += 1
                assert answer.remark, (code, odd)
                after = rig.state.tables.snapshot()
                changed = [name for name in before if before[name] != after[name] and name not in ("groups", "offsets")]
                assert not changed, (code, odd, answer)
    assert refused > 50 and rig.broker.failures.count == 0


def odd_body(rng: random.Random) -> bytes:
    """One that is none, or has one member of the wrong kind."""
    member = rng.choice(["c", "t", "r", "so", "q", "pt", "b", "topic", "mode"])
    value = rng.choice([None, [], {}, "", -1, 1 << 70, "x", HUGE, [[]], 1.5])
    choices = [
        rng.randbytes(rng.choice([0, 5, 5_000])),
        json.dumps({"acks": value}).encode(),
        json.dumps({"acks": [batch(**{member: value})]}).encode(),
        json.dumps({"acks": [batch(b=base64.b64encode(bytes(rng.choice([1, 600]))).decode(), so=1 << 62)]}).encode(),
        json.dumps({"topic": "T", "consumerGroup": "G", "mode": "NONE", member: value}).encode(),
    ]
    return rng.choice(choices)


async def test_the_receipt_of_an_unknown_pop_awaits_a_commit_but_enters_no_table(tmp_path: Path) -> None:
    client = PopClient(tmp_path)
    client.rig.send("T", b"x")
    ((_message, info),) = client.take()
    client.settle()
    connection = client.begin(RequestCode.ACK_MESSAGE, ack_ext(evolve(info, pop_ms=info.pop_ms + 1)))
    assert len(client.rig.group.entries) > client.rig.group.commit_index and not connection.received()
    assert not client.rig.state.tables.pop._closing
    client.settle()
    assert [each.code for each in connection.received()] == [ResponseCode.SUCCESS]
