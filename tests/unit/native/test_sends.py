"""Sends that the compiled part takes together, beside those that Python takes: the same log, tables and answers."""

from __future__ import annotations

import itertools
import json
import random
from collections import Counter
from pathlib import Path
from typing import Any, cast

import pytest

from broker.produce import plain
from broker.produce.plain import PlainSender
from quorate import _native as native
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command, encode_command, encode_request
from quorate.remoting.errors import RemoteProtocolError
from quorate.remoting.frames import Frame, FrameReader, encode_frames
from quorate.remoting.message import PROPERTY_PRIORITY
from quorate.remoting.message_codec import encode_batch_item
from quorate.remoting.message_types import PRIORITY, TYPE_ATTRIBUTE
from tests.support.broker.memory import MemoryConnection
from tests.support.broker.processor_rig import ProcessorRig
from tests.support.broker.state_kit import LONG_NAMES, Node, frame_of, make_node, send_fields, tables_of
from tests.support.env import needs_extension

pytestmark = needs_extension

PIECES = [
    "UNIQ_KEY\x01" + "K" * 300,
    "UNIQ_KEY\x01",
    "UNIQ_KEY\x01not plain, é",
    "UNIQ_KEY\x01SECOND",
    "X_UNIQ_KEY\x01x",
    "KEYS\x01one two  three",
    "KEYS\x01",
    "TAGS\x01red",
    "TAGS\x01größer",
    "TAGS\x01订单 \U0001f600",
    "UNIQ_KEY\x01with-a-dash",
    'UNIQ_KEY\x01with"quote',
    "controls\x01\b\f\n\r<>",
    'json\x01{"a": "b\\/c"}\t',
    "DELAY\x012",
    "TRAN_MSG\x01true",
    "TIMER_DELAY_SEC\x011",
    "note\x01TIMER_DELETED",
    "POP_CK\x01x",
    "REPLY_TO_CLIENT\x01c",
    "a\x01bDELAY\x01c",
    "aDELAY\x01",
    "a\x01" + "x" * 32_640,
    "a\x01" + "x" * 32_700,
    "",
    "\x01",
    "\0\x01\x7f",
]
ODD_FIELDS = {
    "b": ["Unknown", "%RETRY%g", "ü", ""],
    "e": ["3", "4", "-1", "x", " 1", "01", "-0", "99999999999", ""],
    "f": ["1", "2", "4", "16"],
    "g": ["-5", "9223372036854775807", "9223372036854775808", "1.0"],
    "h": ["-7", "+1", "2147483648"],
    "j": ["3", ""],
    "d": ["", "x"],
    "k": ["true", "no", "0", "1", ""],
    "l": ["16", "", "x"],
    "m": ["true", "FALSE", "0", "1", ""],
    "n": ["broker-b"],
}
USUAL_WAYS = ["usual", "binary", "blanks", "bare", "letters", "oneway", "long", "shuffled", "nulls"]
WAYS = [*USUAL_WAYS, "twice", "two headers", "version 1", "few", "both names"]
BATCHES = 0.4
"""The share of clients' batches among random sends."""
QUOTAS = {"client quota": (700, 60_000, 0, 0), "topic quota": (0, 0, 350, 35_000)}
SETTINGS: dict[str, dict[str, Any]] = {
    "usual": {},
    "IPv6": {"advertised": ("::1", 10911)},
    "IPv6 client": {},
    "IPv6 broker": {"advertised": ("::1", 10911)},
    "region": {"region_id": "nörth", "trace_on": False},
    **{name: {} for name in QUOTAS},
}


def random_message(rng: random.Random, number: int) -> tuple[list[str], bytes]:
    """Its properties and its body. Keys come again sometimes."""
    key = f"7F0000010B2C{number if rng.random() < 0.9 else rng.randrange(40):08X}"
    pieces = ["WAIT\x01true", f"UNIQ_KEY\x01{key}", rng.choice(["TAGS\x01TagA", "KEYS\x01k1 k2"])]
    if rng.random() < 0.1:
        del pieces[1]
    return pieces, rng.choice([b"body", b"body", b"another", rng.randbytes(rng.randrange(1, 300))])


def random_batch_body(rng: random.Random, number: int) -> bytes:
    """Few of them are damaged, or have one odd message."""
    items = []
    for item in range(rng.choice([1, 3, 10, 40])):
        pieces, body = random_message(rng, 1_000 * number + item)
        match rng.randrange(200):
            case 0:
                pieces.insert(rng.randrange(4), rng.choice(PIECES))
            case 1:
                body = b""
        properties = "\x02".join(pieces) + "\x02" * (rng.random() < 0.9)
        items.append(encode_batch_item(rng.choice([0, 0, -7]), body, properties.encode()[:32_767]))
    data = bytearray(b"".join(items))
    if rng.random() < 0.1:
        data[rng.randrange(len(data))] = rng.choice([0, 1, 0x7F, 0xFF])
    return bytes(data[: rng.randrange(len(data)) if rng.random() < 0.05 else len(data)])


def random_send(rng: random.Random, number: int) -> bytes:
    """One frame. Most are as stock clients write them, the others have something odd."""
    pieces, body = random_message(rng, number)
    ext = {**send_fields(rng.choice(["T", "T", "Multi"]), queue_id=rng.randrange(3)), "n": "broker-a"}
    way, code = rng.choice(USUAL_WAYS), RequestCode.SEND_MESSAGE_V2
    if rng.random() < BATCHES:
        pieces, body = rng.choice([[], ["WAIT\x01true"]]), random_batch_body(rng, number)
        code, ext["m"] = rng.choice(
            [
                (RequestCode.SEND_BATCH_MESSAGE, "true"),
                (RequestCode.SEND_BATCH_MESSAGE, "false"),
                (RequestCode.SEND_MESSAGE_V2, "true"),
            ]
        )
    match rng.randrange(12):
        case 0:
            name = rng.choice(list(ODD_FIELDS))
            ext[name] = rng.choice(ODD_FIELDS[name])
        case 1:
            pieces.insert(rng.randrange(4), rng.choice(PIECES))
        case 2:
            way = rng.choice(WAYS)
        case 3:
            body = b""
    ext["i"] = "\x02".join(pieces) + "\x02" * (rng.random() < 0.95)
    return encode(number, ext, way, body, code)


def encode(number: int, ext: dict[str, Any], way: str, body: bytes, code: int = RequestCode.SEND_MESSAGE_V2) -> bytes:
    """The frame of one send, as some client may write it."""
    if way == "binary":
        return encode_command(Command(code, number, 0, 479, "RUST", None, ext, body, 1))
    if way == "oneway":
        return encode_request(code, number, ext, body, oneway=True)
    if way == "few":
        ext.pop("h")
    if way == "bare":
        literals = {"true": True, "false": False}
        ext = {name: int(text) if text.isdecimal() else literals.get(text, text) for name, text in ext.items()}
    if way in ("long", "both names"):
        ext = {LONG_NAMES[name]: value for name, value in ext.items()} | (ext if way == "both names" else {})
    if way == "nulls":
        ext = {"l": None, "other": None} | ext
    members: dict[str, Any] = {"code": code, "extFields": ext, "flag": 0, "language": "JAVA", "opaque": number}
    if way == "version 1" or (way == "long" and code == RequestCode.SEND_MESSAGE_V2):
        members["code"] = RequestCode.SEND_MESSAGE
    if way == "shuffled":
        members = {"remark": None} | dict(reversed(members.items())) | {"extFields": dict(reversed(ext.items()))}
    if way == "blanks":
        text = json.dumps(members, indent="\t") + "\r\n"
    else:
        text = json.dumps(members, separators=(",", ":"), ensure_ascii=way != "letters")
    if way == "twice":
        text = text.replace('"extFields":{', '"extFields":{"e":"2","j":"1",')
    if way == "two headers":
        text = text.replace('"flag":', '"extFields":{"a":"1"},"flag":')
    header = text.encode()
    return (4 + len(header) + len(body)).to_bytes(4) + len(header).to_bytes(4) + header + body


def new_node(folder: Path, setting: str = "usual") -> Node:
    """It knows three topics, and the window of known keys is small."""
    node = make_node(folder, dedup_keys=60, **SETTINGS[setting])
    if "IPv6" in setting and "broker" not in setting:
        node.conn.peer = ("::1", 50001)
    node.group.batch_records = 25
    for topic in ("T", "Multi", "Urgent"):
        node.send_now(topic, b"first")
        if topic == "Urgent":
            node.state.topics.committed[topic].attributes = {TYPE_ATTRIBUTE: PRIORITY}
        node.state.topics.committed[topic].topic_filter_type = "MULTI_TAG" if topic == "Multi" else "SINGLE_TAG"
        node.state.topics.invalidate(topic)
        for queue_id in (0, 0, 1, 2):
            node.send_now(topic, b"second", queue_id=queue_id)
    node.send._service.completer.skip_keys(0xFFE0)  # the counter in generated keys will soon overflow
    if setting in QUOTAS:
        node.send._service.quotas.change(*QUOTAS[setting])
    return node


def handle(node: Node, frames: list[Frame], path: str) -> int:
    """Store sends like the router, on the path "python", "parsed" or "unparsed". Return how many the C code stored."""
    at = together = 0
    encoded = [encode_frames([frame]) for frame in frames]
    data, starts = memoryview(b"".join(encoded)), [0, *itertools.accumulate(map(len, encoded))]
    while at < len(frames):
        if path != "python":
            if path == "unparsed":
                stored, declined, _reason = node.send.store_reads([(node.conn, data, starts[at])])
                assert declined == ([(node.conn, data, starts[at + stored])] if at + stored < len(frames) else [])
            else:
                stored = node.send.store_fast(frames, at, node.conn).sends
            at += stored
            together += stored
            if stored:
                continue
        try:
            node.send.handle_send(frames[at], node.conn)
        except RemoteProtocolError:
            pass
        at += 1
    return together


@pytest.fixture(autouse=True)
def python_as_reference(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plain, "LARGE_BATCH_BYTES", 1 << 40)


def compare(folder: Path, reads: list[list[Frame]], outcomes: list[str], setting: str = "usual") -> int:
    """Store the same sends on each path, and compare all effects. Return how many sends each C path stored."""
    together: Counter[str] = Counter()
    found = []
    for path in ("python", "parsed", "unparsed"):
        node = new_node(folder / path, setting)
        staged: list[Any] = []
        for frames, outcome in zip(reads, outcomes, strict=True):
            together[path] += handle(node, frames, path)
            node.group.seal()
            for entry in node.group.entries[node.group.commit_index :]:
                rows = entry.staged
                staged.append((entry.count, rows.count, rows.hashes, rows.positions, [*rows.dedup_rows]))
            if outcome == "cut":
                node.group.cut()
            elif outcome == "unknown":
                node.group.orphan_all()
            if outcome != "waits":
                node.settle()
        node.settle()
        log = [(entry.position, bytes(entry.body)) for entry in node.group.entries]
        answers = sorted(FrameReader().parse(node.conn.take()))
        window = [sorted(keys.rows()) for keys in (node.state.dedup.current, node.state.dedup.previous)]
        found.append((staged, log, answers, tables_of(node.state), window, node.send._service.quotas.rejected))
    for in_python, parsed, unparsed in zip(*found, strict=True):
        assert in_python == parsed == unparsed
    assert together["parsed"] == together["unparsed"]
    return together["parsed"]


@pytest.mark.parametrize("seed", range(40))
def test_both_store_and_answer_the_same(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    frames = FrameReader().parse(b"".join(random_send(rng, number) for number in range(150)))
    reads: list[list[Frame]] = []
    while frames:
        count = rng.choice([1, 5, 20, 60])
        reads.append(frames[:count])
        frames = frames[count:]
    outcomes = rng.choices(["stored", "waits", "cut", "unknown"], [4, 4, 1, 1], k=len(reads))
    assert compare(tmp_path, reads, outcomes, list(SETTINGS)[seed % len(SETTINGS)]) > 40


@pytest.mark.parametrize("seed", range(14))
def test_the_reads_of_many_clients_are_stored_and_answered_as_in_python(seed: int, tmp_path: Path) -> None:
    rng, setting = random.Random(seed), list(SETTINGS)[seed % len(SETTINGS)]
    peers = [("::1" if number % 3 else "10.0.0.5", 50_000 + number) for number in range(12)]
    nodes = together, alone = new_node(tmp_path / "together", setting), new_node(tmp_path / "alone", setting)
    conns = {node is alone: {peer: MemoryConnection(peer) for peer in peers} for node in nodes}
    if setting == "client quota":
        for node in nodes:
            node.send._service.quotas.change(40, 4_000, 0, 0)
    numbers, stored = itertools.count(), 0

    def in_python(node: Node, peer: tuple[str, int], data: bytes) -> None:
        for frame in FrameReader().parse(data):
            node.send.handle_send(frame, conns[node is alone][peer])

    for _round in range(6):
        sent = {
            peer: b"".join(random_send(rng, next(numbers)) for _ in range(rng.choice([1, 1, 2, 8])))
            for peer in rng.sample(peers, rng.randrange(1, len(peers)))
        }
        reads = [(conns[False][peer], memoryview(data), 0) for peer, data in sent.items()]
        result = together.send.store_reads(reads)
        stored += result.sends
        stops = {conn.peer: start for conn, _data, start in result.declined}
        for peer, data in sent.items():
            in_python(alone, peer, data[: stops.get(peer)])
        is_cut = rng.random() < 0.2
        for node in nodes:
            for peer, start in stops.items():
                in_python(node, peer, sent[peer][start:])
            node.group.seal()
            if is_cut:
                node.group.cut()
            node.settle()
    found = [
        (
            [(entry.position, bytes(entry.body)) for entry in node.group.entries],
            [sorted(FrameReader().parse(conn.take())) for conn in conns[node is alone].values()],
            tables_of(node.state),
            node.send._service.quotas.rejected,
        )
        for node in nodes
    ]
    assert found[0] == found[1]
    assert stored > 15
    assert any(together.send._service.quotas.rejected.values()) is (setting in QUOTAS)


def test_sends_to_more_queues_than_one_call_tracks_stay_on_the_fast_path(tmp_path: Path) -> None:
    node, topics = new_node(tmp_path), [f"T{number}" for number in range(70)]
    for topic in topics * 2:
        node.send_now(topic, b"first")
    for queues in (1, 4):
        reads = []
        for topic in topics:
            sends = [encode(n, send_fields(topic, queue_id=n), "usual", b"body") for n in range(queues)]
            reads.append((MemoryConnection(), memoryview(b"".join(sends)), 0))
        assert node.send.store_reads(reads) == (70 * queues, [], "")
        node.settle()
        assert {len(FrameReader().parse(conn.take())) for conn, _, _ in reads} == {queues}


@pytest.mark.parametrize("path", ["parsed", "unparsed"])
@pytest.mark.usefixtures("contained")
def test_an_error_after_a_full_entry_does_not_store_that_entry_again(
    path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = itertools.count()

    class Failing:
        @staticmethod
        def encode_sends(*args: Any, **named: Any) -> Any:
            if next(calls) == 1:
                raise OSError("the disk has failed")
            return native.hot.encode_sends(*args, **named)

    monkeypatch.setattr("broker.produce.native.hot", Failing)
    node = new_node(tmp_path)
    before = node.state.queues.max_offset("T", 0)
    frames = [frame_of(RequestCode.SEND_MESSAGE_V2, n, send_fields("T", ""), bytes(100_000)) for n in range(20)]
    assert handle(node, frames, path) == 20
    node.settle()
    assert next(calls) > 2
    assert node.state.queues.max_offset("T", 0) == before + 20


def test_an_incomplete_or_malformed_frame_ends_the_unparsed_sends(tmp_path: Path) -> None:
    node = new_node(tmp_path)
    whole = encode_frames([frame_of(RequestCode.SEND_MESSAGE_V2, 7, send_fields("T", ""), b"body")])
    long_header = whole[:4] + (len(whole) - 7).to_bytes(4) + whole[8:]
    for rest in (*(whole[:size] for size in range(len(whole))), long_header, bytes(8), b"\xff" * 8):
        stored = node.send.store_reads([(node.conn, memoryview(whole + rest), 0)])
        assert (stored.sends, stored.declined) == (1, [(node.conn, whole + rest, len(whole))] if rest else [])


@pytest.mark.parametrize("seed", range(40))
def test_damaged_headers_are_validated_alike(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    frames: list[Frame] = []
    for kind, header, body in FrameReader().parse(b"".join(random_send(rng, number) for number in range(150))):
        damaged = bytearray(header)
        for _ in range(rng.choice([0, 0, 0, 1, 2])):
            damaged[rng.randrange(len(damaged))] = rng.choice([rng.randrange(256), *b'"\\,:{}0'])
        end = rng.randrange(len(header)) if rng.random() < 0.05 else len(header)
        frames.append((kind, bytes(damaged[:end]), body))
    assert compare(tmp_path, [frames], ["stored"]) > 20


def test_a_special_property_is_found_at_any_position(tmp_path: Path) -> None:
    names = ["DELAY\x01", "TRAN_MSG\x01", "POP_CK\x01", "REPLY_TO_CLIENT\x01", "TIMER_DEL"]
    texts = ["x" * before + name + "x" * after for name in names for before in range(34) for after in (0, 20)]
    node = new_node(tmp_path)
    for text in texts:
        frame = frame_of(RequestCode.SEND_BATCH_MESSAGE, 1, send_fields("T", text), batch_frame(1, 1)[2])
        assert node.send.store_fast([frame], 0, node.conn) == (0, [(node.conn, [frame], 0)], "special"), text


def test_oversized_sends_are_left_to_python(tmp_path: Path) -> None:
    sends = [
        *(("TAGS\x01a", bytes([number]) * 100_000) for number in range(6)),
        *(("a\x01" + "x" * length, b"body") for length in range(32_550, 32_750, 9)),
        *(("UNIQ_KEY\x01" + "K" * length, b"body") for length in (254, 255, 256, 10_000)),
        *(("TAGS\x01a", bytes([number]) * 100) for number in range(6)),
    ]
    frames = [
        frame_of(RequestCode.SEND_MESSAGE_V2, number, send_fields("T", f"UNIQ_KEY\x01K{number}\x02{piece}\x02"), body)
        for number, (piece, body) in enumerate(sends)
    ]
    assert 20 < compare(tmp_path, [frames], ["stored"]) < len(sends)


def batch_frame(number: int, items: int, body: bytes = b"body", tag: str = "a") -> Frame:
    data = b"".join(
        encode_batch_item(0, body, f"UNIQ_KEY\x01K{number}n{item}\x02TAGS\x01{tag}\x02".encode())
        for item in range(items)
    )
    return frame_of(RequestCode.SEND_BATCH_MESSAGE, number, send_fields("T", "WAIT\x01true\x02", batch=True), data)


def test_batches_of_all_sizes_are_stored_alike(tmp_path: Path) -> None:
    """Small ones share an entry, large ones have one of their own, and the last is larger than an entry may be."""
    sizes = [(1, 9), (30, 9), (3, 1_000), (2, 200_000), (1_500, 1), (300, 1_000), (5, 9), (25_000, 1), (4, 9)]
    frames = [batch_frame(number, items, b"b" * nbytes) for number, (items, nbytes) in enumerate(sizes)]
    assert compare(tmp_path, [frames], ["stored"]) == len(sizes) - 1


@pytest.mark.parametrize("seed", range(8))
def test_a_batch_that_python_hands_over_is_stored_alike(seed: int, tmp_path: Path, monkeypatch) -> None:
    rng, found, parsed, read = random.Random(seed), [], Counter(), PlainSender._read
    frames = FrameReader().parse(b"".join(random_send(rng, number) for number in range(150)))
    monkeypatch.setattr(PlainSender, "_read", lambda *args: parsed.update([plain.LARGE_BATCH_BYTES]) or read(*args))

    def send_batch(sender, *args, real=PlainSender.send_batch):
        # Python also generates keys for a batch that it does not store.
        keys = sender._completer._unique_keys
        start = keys._counter
        real(sender, *args)
        keys.skip(start + 100 - keys._counter)

    monkeypatch.setattr(PlainSender, "send_batch", send_batch)
    for limit in (1 << 40, 0):
        monkeypatch.setattr(plain, "LARGE_BATCH_BYTES", limit)
        node = new_node(tmp_path / str(limit), list(SETTINGS)[seed % len(SETTINGS)])
        node.send._service.completer.skip_keys(0x100)
        for at in range(0, len(frames), 10):
            handle(node, frames[at : at + 10] + frames[at : at + 3], "python")
            node.settle()
        log = [(entry.position, bytes(entry.body)) for entry in node.group.entries]
        found.append((log, node.conn.take(), tables_of(node.state), sorted(node.state.dedup.current.rows())))
    assert found[0] == found[1]
    assert parsed[0] < parsed[1 << 40] / 2


def test_no_byte_of_a_batch_makes_a_difference(tmp_path: Path) -> None:
    """One byte after the other, in the second of three messages."""
    frames = [batch_frame(number, 3) for number in range(1_000, 1_400)]
    third = len(frames[0][2]) // 3
    damaged = [
        (kind, header, body[: third + row // 4] + bytes([(0, 1, 0x7F, 0xFF)[row % 4]]) + body[third + row // 4 + 1 :])
        for row, (kind, header, body) in enumerate(frames[: 4 * third])
    ]
    assert third < compare(tmp_path / "bytes", [damaged], ["stored"]) < 3 * third
    cut = [(kind, header, body[:length]) for length, (kind, header, body) in enumerate(frames[: 3 * third])]
    assert compare(tmp_path / "lengths", [cut], ["stored"]) == 2


@pytest.mark.parametrize(
    ("way", "setting"),
    [*((way, "usual") for way in [*USUAL_WAYS, "batch"]), *(("long", setting) for setting in SETTINGS)],
)
def test_no_ordinary_send_reaches_python(tmp_path: Path, way: str, setting: str) -> None:
    node = new_node(tmp_path, setting)
    if way == "batch":
        frames = [batch_frame(number, 3) for number in range(100)]
    else:
        shapes = ["UNIQ_KEY\x01K{}\x02", "UNIQ_KEY\x01K-{}", "TAGS\x01订单\U0001f600\x02KEYS\x01{}", ""]
        sends = [send_fields("T", shapes[number % 4].format(number), queue_id=number % 4) for number in range(100)]
        frames = FrameReader().parse(b"".join(encode(number, ext, way, b"body") for number, ext in enumerate(sends)))
    assert handle(node, frames, "parsed") == 100
    node.settle()
    assert sorted(node.answers()) == ([] if way == "oneway" else list(range(100)))


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_single_send_is_read_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_batch: bool) -> None:
    """Though no entry is open yet that it could go into."""
    calls = []

    class Watched:
        @staticmethod
        def encode_sends(*args: Any, **named: Any) -> Any:
            calls.append(args)
            return native.hot.encode_sends(*args, **named)

    monkeypatch.setattr("broker.produce.native.hot", Watched)
    node = new_node(tmp_path)
    usual = frame_of(RequestCode.SEND_MESSAGE_V2, 7, send_fields("T", "UNIQ_KEY\x01K\x02"), b"body")
    assert handle(node, [batch_frame(7, 3) if is_batch else usual], "parsed") == 1
    assert len(calls) == 1
    node.settle()
    assert sorted(node.answers()) == [7]


def test_a_read_without_sends_does_not_advance_the_time_of_the_newest_message(tmp_path: Path) -> None:
    node = new_node(tmp_path)
    node.state.staging.last_store_ms = 1
    heartbeat = encode_command(Command(RequestCode.HEART_BEAT, 7))
    assert node.send.store_reads([(node.conn, memoryview(heartbeat), 0)]).sends == 0
    assert node.state.staging.last_store_ms == 1


@pytest.mark.parametrize(("sends", "is_early"), [(1, True), (2, False)])
def test_a_lone_send_is_acknowledged_after_its_commit_and_before_its_dispatch(
    tmp_path: Path, sends: int, is_early: bool
) -> None:
    node = new_node(tmp_path)
    node.answers()
    data = b"".join(encode(n, send_fields("T", f"UNIQ_KEY\x01K{n}\x02"), "binary", b"body") for n in range(sends))
    assert handle(node, FrameReader().parse(data), "parsed") == sends
    assert not node.conn.written
    seen: list[bool] = []
    node.state.on_dispatch.append(lambda *_dispatched: seen.append(bool(node.conn.written)))
    node.settle()
    assert seen == [is_early]
    assert sorted(node.answers()) == list(range(sends))


def test_lengths_in_a_binary_header_are_not_believed(tmp_path: Path) -> None:
    node = new_node(tmp_path)
    (frame,) = FrameReader().parse(encode(1, send_fields("T", "UNIQ_KEY\x01K\x02"), "binary", b"body"))
    assert node.send.store_fast([frame], 0, node.conn) == (1, [], "")
    header = frame[1]
    for at in range(len(header)):
        for damaged in (
            header[:at],
            header[:at] + b"\xff" + header[at + 1 :],
            header[:at] + b"\x7f" + header[at + 1 :],
        ):
            assert node.send.store_fast([(1, damaged, b"")], 0, node.conn)[0] == 0, "its body is empty"


async def test_each_slow_send_is_counted_with_its_reason(tmp_path: Path) -> None:
    rig = ProcessorRig(tmp_path)
    rig.create_topic("T")
    rig.send("T", b"first")
    rig.broker.quotas.change(0, 0, 0, 1_000)
    before = Counter(rig.broker.paths.sends)
    usual = send_fields("T", "UNIQ_KEY\x01K\x02")
    sends = [
        (usual, b"body"),
        (usual, b"body"),
        (usual | {"e": "x"}, b"body"),
        (usual | {"b": "Unknown"}, b"body"),
        (usual, b""),
        (usual | {"i": "DELAY\x011\x02"}, b"body"),
        (usual, b"b" * 1_000),
    ]
    rig.router.on_frames(rig.conn, [frame_of(RequestCode.SEND_MESSAGE_V2, 1, ext, body) for ext, body in sends])
    reasons = ["immediate", "duplicate", "header", "topic", "message", "special", "quota"]
    assert Counter(rig.broker.paths.sends) - before == Counter(reasons)


@pytest.mark.parametrize(
    "text",
    [
        *(rb"\ud83d\ude00", rb"\ud83d", rb"\ude00", rb"\ud83d\u0041", rb"\u00e9\u07ff\u0800\uFFFF", rb"\u12g4", rb"\x"),
        *(
            b"\xc0\x80",
            b"\xe0\x9f\xbf",
            b"\xed\xa0\x80",
            b"\xf4\x8f\xbf\xbf",
            b"\xf4\x90\x80\x80",
            b"\xe8\xae",
            b"\x80",
        ),
    ],
)
def test_text_at_the_limits_of_unicode_is_validated_alike(text: bytes, tmp_path: Path) -> None:
    """The text is a tag in a JSON header, in a binary header and in a batch."""
    blank = "?" * len(text)
    sends = [encode(1, send_fields("T", f"TAGS\x01{blank}"), way, b"body") for way in ("usual", "binary")]
    frames = [*FrameReader().parse(b"".join(sends)), batch_frame(2, 2, tag=blank)]
    filled = [(kind, *(part.replace(blank.encode(), text) for part in parts)) for kind, *parts in frames]
    compare(tmp_path, [cast("list[Frame]", filled)], ["stored"])


async def test_a_quota_and_other_requests_hold_within_one_read(tmp_path: Path) -> None:
    rig = ProcessorRig(tmp_path)
    rig.create_topic("T")
    rig.send("T", b"first")

    def read_of(*codes: int) -> list[Command]:
        """Sends and pulls of one read. Returns the answers."""
        frames = []
        for number, code in enumerate(codes):
            ext = rig.send_ext("T") if code == RequestCode.SEND_MESSAGE_V2 else rig.pull_ext("T", 0)
            ext["i"] = f"UNIQ_KEY\x01{len(rig.group.entries)}n{number}\x02"
            frames.append(rig.frame(code, ext, b"body" if code == RequestCode.SEND_MESSAGE_V2 else b""))
        assert rig.router.on_frames(rig.conn, frames) is None
        rig.group.commit()
        return rig.conn.received()

    send, pull = RequestCode.SEND_MESSAGE_V2, RequestCode.PULL_MESSAGE
    answers = read_of(send, send, send, pull, send, send, pull, send)
    assert len(answers) == 8
    assert [answer.ext["queueOffset"] for answer in answers if "queueOffset" in answer.ext] == list("123456")
    assert rig.ask(RequestCode.UPDATE_BROKER_CONFIG, {}, b"clientMessagesPerSecond=3\n").code == ResponseCode.SUCCESS
    assert sorted(answer.code for answer in read_of(*[send] * 5)) == [
        ResponseCode.SUCCESS,
        ResponseCode.SUCCESS,
        ResponseCode.SUCCESS,
        ResponseCode.SYSTEM_BUSY,
        ResponseCode.SYSTEM_BUSY,
    ]


async def test_the_router_passes_batches_to_the_extension(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rig = ProcessorRig(tmp_path)
    rig.create_topic("T")

    def send_batch(number: int) -> int:
        _kind, _header, body = batch_frame(number, 3)
        return rig.ask(RequestCode.SEND_BATCH_MESSAGE, rig.send_ext("T"), body).code

    assert [send_batch(number) for number in range(2)] == [0, 0]
    monkeypatch.setattr(PlainSender, "send_batch", None)
    assert send_batch(2) == 0


def test_a_priority_chooses_the_same_queue_as_in_python(tmp_path: Path) -> None:
    values = ["0", "2", "3", "9", "02", "9999999999", "00000000001", "", "-1", "1x", "٢"]
    priorities = [[], *([f"{PROPERTY_PRIORITY}\x01{value}"] for value in values)]
    others = ["", "__SHARDINGKEY\x01k", "__SHARDINGKEY\x01", f"{PROPERTY_PRIORITY}\x010", f"x{PROPERTY_PRIORITY}\x013"]
    others += [f"{PROPERTY_PRIORITY}\x01", "DELAY\x012", "TRAN_MSG\x01true"]
    sends = []
    for number, (priority, other) in enumerate(itertools.product(priorities, others)):
        properties = "\x02".join([f"UNIQ_KEY\x01K{number}", *priority, other])
        sends.append(encode(number, send_fields("Urgent", queue_id=1) | {"i": properties}, "usual", b"body"))
    batch = encode_batch_item(0, b"body", f"UNIQ_KEY\x01B\x02{PROPERTY_PRIORITY}\x012".encode())
    sends.append(encode(len(sends), send_fields("Urgent", queue_id=1), "usual", batch, RequestCode.SEND_BATCH_MESSAGE))
    stored_in_c = compare(tmp_path, [FrameReader().parse(b"".join(sends))], ["stored"])
    assert stored_in_c >= len(priorities) * (len(others) - 2)
