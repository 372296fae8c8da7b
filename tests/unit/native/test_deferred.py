"""The C extension holds and releases delayed and transactional messages exactly as Python does."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from broker.produce import reappend
from broker.produce.reappend import due_message, release
from broker.storage.records import RecordError, decode_record, find_property
from broker.transactions import service
from broker.transactions.resolve import Decision, TransactionResolver
from quorate import _native as native
from quorate.remoting.codes import RequestCode
from quorate.remoting.command import encode_request
from quorate.remoting.frames import Frame, FrameReader
from quorate.remoting.message_codec import encode_record
from tests.support.broker.processor_rig import ProcessorRig
from tests.support.broker.state_kit import make_node, send_fields, tables_of
from tests.support.broker.transactions import COMMIT, ROLL_BACK, UNKNOWN, end_ext, send_half, stored
from tests.support.env import needs_extension

pytestmark = needs_extension

IPV4, IPV6 = b"\x7f\0\0\x01\0\0\x2a\x9f", bytes(16) + b"\0\0\x2a\x9f"
HALF = "TRAN_MSG\x01true\x02PGROUP\x01PG"
REQUESTS = [HALF, "DELAY\x011", "DELAY\x012", "TIMER_DELAY_SEC\x017", "TIMER_DELAY_MS\x01250", "TIMER_DELIVER_MS\x01{}"]
ODD = [
    *REQUESTS,
    *(f"DELAY\x01{value}" for value in ("", "0", "01", "-1", "x", "4", "18", "19", "999")),
    *(f"TIMER_DELAY_SEC\x01{value}" for value in ("0", "007", "-1", "x", "3456000", "3456001", "9" * 15, "9" * 19)),
    *("TIMER_DELIVER_MS\x011", "TIMER_DEL_UNIQKEY\x015", "TIMER_OUT_MS\x015", "TIMER_ENQUEUE_MS\x015"),
    *("TRAN_MSG\x01TRUE", "TRAN_MSG\x01true", "TRAN_MSG\x01false", "PGROUP\x01", "__transactionId__\x01x"),
    *("REAL_TOPIC\x01T", "REAL_TOPIC\x01", "REAL_TOPIC\x01Gone", "REAL_TOPIC\x01%RETRY%g"),
    *("REAL_QID\x019", "REAL_QID\x01x", "POP_CK\x01x", "REPLY_TO_CLIENT\x01c", "note\x01TIMER_OUT_MS", "aDELAY\x011"),
    *("__CHOSEN_ID\x01true", "__CHOSEN_ID\x01"),
    *("UNIQ_KEY\x01", "UNIQ_KEY\x01é", "UNIQ_KEY\x01" + "K" * 255, "KEYS\x01", "TAGS\x01größer", "", "\x01", "a"),
    *("a\x01" + "x" * length for length in (32_300, 32_450, 32_550)),
    "\x02".join(f"p{number}\x01v" for number in range(58)),
]


def random_properties(rng: random.Random, pieces: list[str], wall_ms: int, odd: float = 0.4) -> str:
    pieces = [*pieces, f"UNIQ_KEY\x01{'K' * rng.randrange(1, 4)}{rng.randrange(99)}", "KEYS\x01a b", "TAGS\x01red"]
    if rng.random() < odd:
        pieces.insert(rng.randrange(len(pieces) + 1), rng.choice(ODD))
        pieces.pop(rng.randrange(len(pieces))) if rng.random() < 0.4 else None
    text = "\x02".join(pieces) + "\x02" * (rng.random() < 0.8)
    return text.replace("{}", str(wall_ms + rng.choice([-1, 0, 1, 5_000, 5_000, 5_000])))


def random_send(rng: random.Random, number: int, wall_ms: int) -> Frame:
    request = rng.choice(REQUESTS)
    ext = send_fields("T", queue_id=rng.randrange(4))
    ext["i"] = random_properties(rng, [request], wall_ms)
    ext["f"] = rng.choice(["0", "1", "4", "8"]) if rng.random() < 0.1 else "4" if request == HALF else "0"
    data = encode_request(RequestCode.SEND_MESSAGE_V2, number, ext, b"body", oneway=rng.random() < 0.1)
    return FrameReader().parse(data)[0]


@pytest.mark.parametrize(
    "settings", [{}, {"delay_levels": "1s 7s 10s"}, {"reject_transactions": True}, {"advertised": ("::1", 10911)}]
)
def test_held_sends_are_stored_and_answered_alike(tmp_path: Path, settings: dict[str, Any]) -> None:
    found, fast = [], 0
    for is_native in (False, True):
        rng = random.Random(len(str(settings)))
        node = make_node(tmp_path / str(is_native), **settings)
        for _ in range(2):
            node.send_now("T", b"first")
        for _read in range(5):
            frames, at = [random_send(rng, number, node.clock.wall_ms()) for number in range(30)], 0
            while at < len(frames):
                taken = at + node.send.store_fast(frames, at, node.conn).sends if is_native else at
                fast += taken - at
                if taken == at:
                    node.send.handle_send(frames[at], node.conn)
                at = max(taken, at + 1)
            node.settle()
            node.clock.advance(100)
        log = [bytes(entry.body) for entry in node.group.entries]
        found.append((log, sorted(FrameReader().parse(node.conn.take())), tables_of(node.state)))
    assert found[0] == found[1]
    assert fast > 50


def random_record(rng: random.Random, *, is_half: bool) -> bytes:
    request = HALF if is_half else rng.choice(REQUESTS[1:]) + rng.choice(["", "\x02TIMER_OUT_MS\x011700000000000"])
    properties = random_properties(rng, [request, "REAL_TOPIC\x01T", f"REAL_QID\x01{rng.randrange(5)}"], 5_000).encode()
    born, store = rng.choices([IPV4, IPV6], [4, 1], k=2)
    flags, prepared = rng.choice([0, 1, 4]), rng.choice([0, 0, 77])
    return encode_record(0, 3, 9, 4_096, flags, 1, born, 2, store, 1, prepared, b"body", b"DEFERRED", properties)


@pytest.mark.parametrize("is_commit", [False, True])
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_released_messages_are_alike(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_commit: bool, host: str
) -> None:
    node = make_node(tmp_path, advertised=(host, 10911))
    node.send_now("T", b"first")
    state, rng = node.state, random.Random(len(host))
    resolver = TransactionResolver(state, node.due_times)

    def released(record: bytes) -> object:
        def copy_of(_number: int) -> reappend.Reappend | None:
            return resolver._message(Decision.COMMIT, record) if is_commit else due_message(state, record)

        try:
            return release(state, [record], copy_of, is_commit=is_commit)
        except (RecordError, KeyError, ValueError) as error:
            return type(error)

    records = [random_record(rng, is_half=is_commit) for _ in range(200)]
    for record in [record for record in records if len(record) < 300][:150]:
        damaged = bytearray(record)
        damaged[rng.randrange(len(record))] = rng.choice([0, 1, 2, 0x30, 0x7F])
        records.append(bytes(damaged[: rng.randrange(len(record))] if rng.random() < 0.1 else damaged) or b"x")
    assert sum(map(bool, native.hot.release_deferred(records, is_commit, 1, IPV4))) > 150
    for record, claim in zip(records, native.hot.read_claims(records), strict=True):
        if claim is not None:
            half = decode_record(record)
            assert claim == (
                find_property(half.properties, b"PGROUP\x01"),
                half.prepared_offset or half.physical_offset,
                find_property(half.properties, b"REAL_TOPIC\x01") or b"",
            )
    in_c = [released(record) for record in records]
    monkeypatch.setattr(reappend, "hot", None)
    assert in_c == [released(record) for record in records]


async def test_one_way_decisions_take_effect_alike(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They include repeated, contradicting and invalid ones, and those for a topic that was deleted and recreated."""
    wrong: list[dict[str, Any]] = [{"producerGroup": "other"}, {"commitLogOffset": 1}, {"commitLogOffset": "x"}]
    wrong += [{"tranStateTableOffset": number} for number in (-1, 3, 2**70)]
    found = []
    for way in ("together", "without C", "one by one"):
        rig, rng = ProcessorRig(tmp_path / way), random.Random(1)
        monkeypatch.setattr(service, "hot", None if way == "without C" else native.hot)
        if way == "one by one":
            rig.router._runs.clear()
        for topic in ("T", "Again"):
            rig.create_topic(topic)
        halves = [send_half(rig, f"K{number}", "T" if number % 4 else "Again") for number in range(40)]
        rig.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "Again"})
        rig.create_topic("Again")
        halves.append(send_half(rig, "new", "Again"))
        for read in range(6):
            exts = [
                end_ext(
                    rng.choice(halves),
                    rng.choice([COMMIT] * 6 + [ROLL_BACK] * 2 + [UNKNOWN]),
                    **(rng.choice(wrong) if rng.random() < 0.1 else {}),
                )
                for _ in range(15)
            ]
            exts.append(end_ext(halves[-1], COMMIT))
            rig.router.on_frames(rig.conn, [rig.frame(RequestCode.END_TRANSACTION, ext, oneway=True) for ext in exts])
            if read % 2:
                rig.group.commit()
        for _ in range(3):
            rig.group.commit()
        assert not rig.conn.received()
        keys = [[message.properties["UNIQ_KEY"] for message in stored(rig, topic)] for topic in ("T", "Again")]
        found.append((keys, rig.state.transactions.ends, rig.broker.transactions.resolver.resolved))
    assert found[0] == found[1] == found[2]
    assert len(found[0][0][0]) > 10 and found[0][0][1] == ["new"]
