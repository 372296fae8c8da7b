"""Pulls, filters and heartbeats that no client should send: each gets an answer, and a refused one changes nothing."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest
import trio

from quorate.remoting.codes import RequestCode, ResponseCode
from tests.support.broker.processor_rig import ProcessorRig

HUGE = "A" * 70_000
ODD_VALUES = ["", "x", "-1", "1.5", "null", "1" * 40, str(2**63 - 1), str(-(2**63)), "é\x01\x02", HUGE]
ODD_EXPRESSIONS = [
    "a >", "a > 'x'", "(" * 5_000, "NOT " * 5_000 + "a", "a" + " = a" * 3_000, "'", "/*", "\x00",
    "a IN ('" + HUGE + "')", "TAGS > 1", "a = 1 OR a = " + "9" * 5_000, "TAGS IS NOT NULL",
]  # fmt: skip
ODD_MEMBERS = [None, [], {}, "", -1, 1 << 70, "x", HUGE, [[]], [None], 1.5, True]


def odd_body(rng: random.Random) -> bytes:
    """Of a heartbeat or a check: no JSON, or with one member of the wrong kind."""
    subscription: dict[str, Any] = {"topic": "T", "subString": rng.choice(ODD_EXPRESSIONS), "expressionType": "SQL92"}
    group: dict[str, Any] = {
        "groupName": "CG", "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING",
        "consumeFromWhere": "CONSUME_FROM_LAST_OFFSET", "subscriptionDataSet": [subscription],
    }  # fmt: skip
    whole = {
        "clientID": "c",
        "clientId": "c",
        "group": "CG",
        "consumerDataSet": [group],
        "subscriptionData": subscription,
    }
    part = rng.choice([subscription, group, whole])
    if rng.random() < 0.7:
        part[rng.choice(list(part))] = rng.choice(ODD_MEMBERS)
    return json.dumps(whole).encode() if rng.random() < 0.9 else rng.randbytes(rng.choice([0, 5, 5_000]))


@pytest.mark.parametrize("seed", range(4))
async def test_odd_requests_are_answered_and_change_nothing(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    rig = ProcessorRig(tmp_path)
    rig.create_topic("T")
    for number in range(4):
        rig.send("T", b"%d" % number, tag="A")
    refused = 0
    for _ in range(200):
        code = rng.choice(
            [
                RequestCode.PULL_MESSAGE,
                RequestCode.LITE_PULL_MESSAGE,
                RequestCode.CHECK_CLIENT_CONFIG,
                RequestCode.HEART_BEAT,
            ]
        )
        ext, body = {}, b""
        if code in (RequestCode.CHECK_CLIENT_CONFIG, RequestCode.HEART_BEAT):
            body = odd_body(rng)
        else:
            flags = rng.choice([0, 2, 4, 6])
            ext = rig.pull_ext("T", rng.randrange(6), sysFlag=flags, suspendTimeoutMillis=1_000, expressionType="SQL92")
            ext["subscription"] = rng.choice(ODD_EXPRESSIONS)
            name = rng.choice(list(ext))
            del ext[name]
            if rng.random() < 0.7:
                ext[name] = rng.choice(ODD_VALUES)
        before = rig.state.tables.snapshot()
        answers = rig.tell(code, ext, body)
        rig.group.commit()
        rig.broker.long_poll.sweep(trio.current_time() + 60)
        (answer,) = answers + rig.conn.received()
        if answer.code not in (
            ResponseCode.SUCCESS,
            ResponseCode.PULL_NOT_FOUND,
            ResponseCode.PULL_RETRY_IMMEDIATELY,
            ResponseCode.PULL_OFFSET_MOVED,
        ):
            refused += 1
            assert answer.remark, (code, ext, body)
            after = rig.state.tables.snapshot()
            changed = [name for name in before if before[name] != after[name] and name not in ("groups", "offsets")]
            assert not changed, (code, ext, body, answer)
    assert refused > 50 and rig.broker.failures.count == 0
