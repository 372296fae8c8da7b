"""Quotas on sends: what is within them passes, the rest is answered with SYSTEM_BUSY and not stored."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from broker.produce.quotas import count_messages
from broker.token_buckets import Rate
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.message_codec import encode_batch_item
from tests.support.broker.processor_rig import ProcessorRig, RigConnection
from tests.support.env import wait_until


def send_ext(topic: str, *, batch: bool = False) -> dict[str, Any]:
    return {
        "a": "PG", "b": topic, "c": "TBW102", "d": 4, "e": 0, "f": 0, "g": 1_700_000_000_000, "h": 0,
        "i": "WAIT\x01true\x02", "j": 0, "k": "false", "m": "true" if batch else "false",
    }  # fmt: skip


def make_rig(folder: Path, **quotas: int) -> ProcessorRig:
    rig = ProcessorRig(folder, **quotas)
    for topic in ("A", "B"):
        rig.create_topic(topic)
    return rig


def codes(rig: ProcessorRig, topic: str, count: int, *, size: int = 10, conn: Any = None) -> list[int]:
    kinds = {"conn": conn} if conn is not None else {}
    return [
        rig.ask(RequestCode.SEND_MESSAGE_V2, send_ext(topic), bytes([number]) * size, **kinds).code
        for number in range(count)
    ]


OK, BUSY = ResponseCode.SUCCESS, ResponseCode.SYSTEM_BUSY


async def test_each_client_has_a_quota_of_its_own(tmp_path: Path) -> None:
    rig = make_rig(tmp_path, client_messages_per_second=3)
    assert codes(rig, "A", 5) == [OK, OK, OK, BUSY, BUSY]
    assert codes(rig, "B", 1, conn=RigConnection(("127.0.0.1", 50002))) == [OK]
    assert rig.state.queues.max_offset("A", 0) == 3, "what is refused is not stored"
    assert rig.broker.quotas.rejected == {"client": 2, "topic": 0}


async def test_each_topic_has_a_quota_of_its_own_in_bytes(tmp_path: Path) -> None:
    rig = make_rig(tmp_path, topic_bytes_per_second=1_000)
    assert codes(rig, "A", 3, size=400) == [OK, OK, BUSY]
    assert codes(rig, "A", 1, size=400, conn=RigConnection(("127.0.0.1", 50002))) == [BUSY]
    assert codes(rig, "B", 1, size=5_000) == [OK], "a message above the quota passes if nothing is owed"
    assert codes(rig, "B", 1, size=1) == [BUSY]


async def test_a_batch_counts_with_all_its_messages(tmp_path: Path) -> None:
    rig = make_rig(tmp_path, topic_messages_per_second=10)
    body = b"".join(encode_batch_item(0, b"x", f"UNIQ_KEY\x01{number:032X}\x02".encode()) for number in range(9))
    assert rig.ask(RequestCode.SEND_BATCH_MESSAGE, send_ext("A", batch=True), body).code == OK
    assert codes(rig, "A", 2) == [OK, BUSY]


async def test_quotas_change_while_the_broker_runs(tmp_path: Path) -> None:
    rig = make_rig(tmp_path)
    assert codes(rig, "A", 20) == [OK] * 20
    change = b"clientMessagesPerSecond=1\n"
    assert rig.ask(RequestCode.UPDATE_BROKER_CONFIG, {}, change).code == OK
    assert codes(rig, "A", 2) == [OK, BUSY]
    assert b"clientMessagesPerSecond=1" in bytes(rig.ask(RequestCode.GET_BROKER_CONFIG).body)
    assert rig.ask(RequestCode.UPDATE_BROKER_CONFIG, {}, b"clientMessagesPerSecond=0\n").code == OK
    assert codes(rig, "A", 20) == [OK] * 20


def test_a_rate_limit_passes_an_even_stream_and_evicts_idle_keys() -> None:
    rate = Rate()
    rate.per_second = 10
    passed = 0
    for tick in range(1_000):  # 100 a second for 10 s
        now = 5.0 + tick / 100
        if rate.allows("a", 1, now):
            rate.take("a", 1, now)
            passed += 1
    assert 100 <= passed <= 110
    rate.evict(15.5)
    assert len(rate) == 1
    rate.evict(17.0)
    assert len(rate) == 0


@pytest.mark.parametrize("body", [b"", b"\0", b"\0\0\0\0" * 9, b"\xff" * 9, b"\0\0\0\x05" + b"x"])
def test_a_broken_batch_counts_as_one_message(body: bytes) -> None:
    assert count_messages(body) == 1


async def test_while_the_log_takes_no_more_sends_are_refused_unread(tmp_path: Path) -> None:
    rig = make_rig(tmp_path)
    rig.group.full = True
    first = rig.ask(RequestCode.SEND_MESSAGE_V2, send_ext("A"), b"1")
    second = rig.ask(RequestCode.SEND_MESSAGE_V2, {"not": "readable"}, b"2")
    assert (first.code, first.remark, first.ext) == (second.code, second.remark, second.ext)
    assert first.code == BUSY
    assert rig.tell(RequestCode.SEND_MESSAGE_V2, send_ext("A"), b"3", oneway=True) == []
    assert rig.ask(RequestCode.GET_MAX_OFFSET, {"topic": "A", "queueId": 0}).ext["offset"] == "0"
    assert (rig.broker.sends.counters.busy, rig.conn.pauses) == (2, 1), "the one-way send waits"
    rig.group.full = False
    await wait_until(lambda: codes(rig, "A", 1) == [OK], what="the end of the overload")
    assert codes(rig, "A", 3) == [OK] * 3
