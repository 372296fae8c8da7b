"""ConsumeQueue files, key index segments, dedup generations, checkpoints and restarts; records against the vectors."""

from __future__ import annotations

import errno
import json
import random
import struct
from array import array
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cbor2
import pytest
import trio
import trio.lowlevel
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.errors import NodeStopped
from broker.service import ignore_result
from broker.state.checkpoints import CheckpointUnusable, decode_checkpoint
from broker.state.maintenance import Maintenance
from broker.storage.consume_queue import AHEAD_QUEUES, FLUSHED_AT_ONCE, QueueTable
from broker.storage.dedup import DedupFiles, DedupWindow
from broker.storage.key_index import SEALED_IN_MEMORY_LIMIT, SEGMENT_KEYS_MAX, KeyIndex, KeysLost, index_key, rows_of
from broker.storage.queue_files import QueueFilesShort
from broker.storage.queue_repair import UnitsLost
from broker.storage.queue_state import QueueState
from broker.storage.records import (
    UNIT,
    RecordError,
    TagCodes,
    bytes_of_messages,
    decode_record,
    find_property,
    join_properties,
    properties_dict,
    store_timestamp_of,
)
from broker.storage.store_times import earliest_store_time, search_by_time, store_time_at
from quorate.remoting.bodies import TopicConfig
from quorate.remoting.codes import SCHEDULE_TOPIC, ResponseCode
from quorate.remoting.message import string_to_properties
from quorate.runtime.env import File
from quorate.runtime.files import RealFile, RealFiles
from tests.support.broker.compaction import flip_byte
from tests.support.broker.queue_files import SMALL, busy, snapshot_of
from tests.support.broker.state_kit import (
    ManualClock,
    Node,
    copy_entries,
    encode_checkpoint,
    known_keys,
    make_config,
    make_node,
    open_node,
    tables_of,
)
from tests.support.dledger.crash_files import CrashFiles
from tests.support.env import run_inline
from tests.support.trees import TESTS

VECTORS = TESTS / "vectors"
STORE = json.loads((VECTORS / "store.json").read_text())
HASHES = json.loads((VECTORS / "hashes.json").read_text())


# ------------------------------------------------------------------------------------------------------------- records


@pytest.mark.parametrize("vector", STORE["stored_messages"], ids=lambda vector: vector["name"])
def test_records_decode_as_the_vectors_say(vector: dict[str, Any]) -> None:
    data = bytes.fromhex(vector["stored_hex"])
    record = decode_record(b"junk" + data, 4)
    assert record.size == vector["totalSize"] == len(data)
    assert record.topic.decode() == vector["topic"]
    assert record.body.hex() == vector["body_hex"]
    assert record.body_crc == vector["bodyCRC"]
    assert (record.queue_id, record.queue_offset) == (vector["queueId"], vector["queueOffset"])
    assert record.physical_offset == vector["physicalOffset"]
    assert record.sys_flag == vector["sysFlag_stored"]
    assert record.store_timestamp == vector["storeTimestamp"] == store_timestamp_of(data[:76])
    assert record.reconsume_times == vector["reconsumeTimes"]
    assert record.properties.decode() == (vector["properties"] or "")


def test_a_unit_is_what_the_vector_says() -> None:
    vector = STORE["consume_queue_unit"]
    code = TagCodes().of(vector["tag"].encode())
    assert UNIT.pack(vector["physicalOffset"], vector["size"], code).hex() == vector["hex"]


def test_the_sizes_of_messages_are_added_up_from_their_units() -> None:
    units = b"".join(UNIT.pack(1 << 40, size, -1) for size in (300, 1 << 22, 91))
    assert bytes_of_messages(units) == 300 + (1 << 22) + 91
    assert bytes_of_messages(b"") == 0


def test_tag_codes_are_javas() -> None:
    codes = TagCodes()
    for vector in HASHES["tag_hash"]:
        if vector["tag"]:
            assert codes.of(vector["tag"].encode()) == vector["tagsCode"]


@pytest.mark.parametrize("cut", [0, 3, 60, 90, 150, 199])
def test_cut_records_are_refused(cut: int) -> None:
    data = bytes.fromhex(STORE["stored_messages"][0]["stored_hex"])
    with pytest.raises(RecordError):
        decode_record(data[:cut])


@given(
    st.lists(
        st.tuples(st.sampled_from(("TAGS", "XTAGS", "KEYS", "a")), st.text("ab\x03é", max_size=3)),
        max_size=6,
    ),
    st.booleans(),
)
def test_a_property_is_found_as_the_full_reading_finds_it(pairs: list[tuple[str, str]], closed: bool) -> None:
    text = "".join(f"{name}\x01{value}\x02" for name, value in pairs)
    if not closed:
        text = text.removesuffix("\x02")
    data = text.encode()
    full = string_to_properties(text)
    found = find_property(b"#\x02" + data, b"TAGS\x01", 2)
    if pairs and any(name == "TAGS" and not value for name, value in pairs):
        return  # an empty last value: nothing or an earlier one, clients cannot write it
    assert (found.decode() if found is not None else None) == full.get("TAGS")
    assert {name.decode(): value.decode() for name, value in properties_dict(data).items()} == full
    assert properties_dict(join_properties(properties_dict(data))) == properties_dict(data)


# ------------------------------------------------------------------------------------------------------- ConsumeQueues


class TimedLog:
    """A log where the message of unit n lies at n * 100 and was stored at `times[n]`."""

    def __init__(self, times: list[int]) -> None:
        self.times = times
        self.first_position = 0

    def read(self, physical_offset: int, nbytes: int) -> memoryview | None:
        if physical_offset < self.first_position:
            return None
        head = bytearray(76)
        struct.pack_into(">q", head, 56, self.times[physical_offset // 100])
        return memoryview(bytes(head))[:nbytes]

    def is_intact(self, _positions: list[int]) -> bool:
        return True


def filled(tmp_path: Path, count: int, *, file_units: int = 10, flush_bytes: int = 80) -> tuple[QueueTable, QueueState]:
    table = QueueTable(RealFiles(), str(tmp_path), file_units=file_units, flush_bytes=flush_bytes, open_files=2)
    queue = table.pending_queue(b"T", 1)
    for number in range(count):
        table.append(queue, UNIT.pack(number * 100, 100, number))
    return table, queue


@settings(max_examples=60)
@given(count=st.integers(0, 47), start=st.integers(0, 50), length=st.integers(0, 50), flush=st.booleans())
def test_units_come_back_from_memory_and_files(
    tmp_path_factory: pytest.TempPathFactory, count: int, start: int, length: int, flush: bool
) -> None:
    table, _queue = filled(tmp_path_factory.mktemp("q"), count)
    if flush:
        table.flush()
    wanted = b"".join(UNIT.pack(number * 100, 100, number) for number in range(start, min(start + length, count)))
    assert table.units("T", 1, start, length) == wanted
    table.close()


def units_from(start: int, count: int) -> bytes:
    return b"".join(UNIT.pack(number * 100, 100, number) for number in range(start, start + count))


class CountedReads(RealFile):
    """Counts the reads of all files."""

    count = 0

    def pread(self, nbytes: int, offset: int) -> bytes:
        CountedReads.count += 1
        return super().pread(nbytes, offset)


def test_a_queue_that_is_read_in_order_takes_few_reads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.runtime.files.RealFile", CountedReads)
    monkeypatch.setattr(CountedReads, "count", 0)
    table, queue = filled(tmp_path, 20_000, file_units=30_000)
    table.flush()
    for start in range(0, 20_000, 20):
        assert table.units("T", 1, start, 20) == units_from(start, 20)
    assert CountedReads.count == 3  # 409 x 20 units fit into what one read brings
    table.append(queue, units_from(20_000, 30))
    table.flush()
    assert table.units("T", 1, 19_990, 50) == units_from(19_990, 40)  # more than was there at the last read
    assert table.units("T", 1, 5, 20) == units_from(5, 20)  # another consumer, far behind


def test_units_before_a_lost_file_can_still_be_read(tmp_path: Path) -> None:
    table, _queue = filled(tmp_path, 30)
    table.flush()
    (tmp_path / "consumequeue" / "T" / "1" / f"{200:020d}").unlink()
    table.close()
    assert table.units("T", 1, 4, 6) == units_from(4, 6)
    with pytest.raises(UnitsLost):
        table.units("T", 1, 4, 7)


def test_a_topic_made_again_has_none_of_the_old_units(tmp_path: Path) -> None:
    table, _queue = filled(tmp_path, 8)
    table.flush()
    assert table.units("T", 1, 0, 4) == units_from(0, 4)
    table.stage_delete(b"T")
    table.apply_delete("T")
    assert table.units("T", 1, 0, 4) == b""
    table.append(table.pending_queue(b"T", 1), units_from(50, 8))
    table.flush()
    assert table.units("T", 1, 0, 4) == units_from(50, 4)


def test_units_are_kept_for_few_queues(tmp_path: Path) -> None:
    table, _queue = filled(tmp_path, 0)
    for queue_id in range(AHEAD_QUEUES + 9):
        table.append(table.pending_queue(b"T", queue_id), units_from(queue_id, 4))
        table.flush()
        assert table.units("T", queue_id, 1, 2) == units_from(queue_id + 1, 2)
    assert len(table.ahead) == AHEAD_QUEUES
    assert table.units("T", 0, 1, 2) == units_from(1, 2)


def test_files_are_named_by_their_first_byte_and_bounded(tmp_path: Path) -> None:
    table, _queue = filled(tmp_path, 25)
    table.flush()
    folder = tmp_path / "consumequeue" / "T" / "1"
    sizes = {path.name: path.stat().st_size for path in sorted(folder.iterdir())}
    assert sizes == {f"{0:020d}": 200, f"{200:020d}": 200, f"{400:020d}": 100}


def test_unknown_queues_are_empty(tmp_path: Path) -> None:
    table, _queue = filled(tmp_path, 0)
    assert (table.min_offset("X", 0), table.max_offset("X", 0), table.units("X", 0, 0, 9)) == (0, 0, b"")
    assert not table.exists("T", 1)
    assert search_by_time(table, "X", 0, 5) == 0
    assert store_time_at(table, "X", 0, 0) == -1


TIMES = [10, 20, 20, 20, 40, 50]


@pytest.mark.parametrize(
    ("timestamp", "lower", "upper"),
    [(5, 0, 0), (10, 0, 0), (15, 1, 0), (20, 1, 3), (30, 4, 3), (50, 5, 5), (60, 6, 5)],
)
def test_search_by_time(tmp_path: Path, timestamp: int, lower: int, upper: int) -> None:
    table, _queue = filled(tmp_path, len(TIMES), flush_bytes=60)
    table.log = TimedLog(TIMES)
    assert search_by_time(table, "T", 1, timestamp) == lower
    assert search_by_time(table, "T", 1, timestamp, "UPPER") == upper


async def test_trimming_raises_the_minimum_at_once_and_drops_files_when_told(tmp_path: Path) -> None:
    table, _queue = filled(tmp_path, 47)
    table.flush()
    log = TimedLog([number * 10 for number in range(47)])
    table.log = log
    log.first_position = 2_350
    table.trim(2_350)
    assert table.min_offset("T", 1) == 24
    folder = tmp_path / "consumequeue" / "T" / "1"
    assert len(list(folder.iterdir())) == 5
    shrunk = snapshot_of(table).shrunk
    await table.drop_files(shrunk)
    names = [path.name for path in sorted(folder.iterdir())]
    assert names == [f"{number:020d}" for number in (400, 600, 800)]
    thrown_away = [path for path in (tmp_path / "trash").rglob("*") if path.is_file()]
    assert len(thrown_away) == 2, "a thread deletes them, since a busy disk takes long"
    assert snapshot_of(table).shrunk == []
    assert table.units("T", 1, 23, 2) == b""
    assert search_by_time(table, "T", 1, 0) == 24
    assert earliest_store_time(table, "T", 1) == 240


async def test_after_a_trim_a_thread_reads_the_files_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    table, _queue = filled(tmp_path, 4_700, file_units=1_000)
    table.flush()
    on_loop: set[tuple[str, int]] = set()
    in_thread: set[tuple[str, int]] = set()
    reads = on_loop
    there = RealFile.pread

    def pread(file: RealFile, nbytes: int, offset: int) -> bytes:
        reads.add((file.path, offset))
        return there(file, nbytes, offset)

    async def run_in_thread(function: Callable[..., Any], *args: Any) -> Any:
        nonlocal reads
        await trio.lowlevel.checkpoint()
        reads = in_thread
        result = function(*args)
        reads = on_loop
        return result

    monkeypatch.setattr(RealFile, "pread", pread)
    table.trim(235_000)
    await table.settle(run_in_thread)
    assert on_loop and on_loop <= in_thread
    assert table.min_offset("T", 1) == 2_350


def test_restoring_cuts_to_the_checkpoint(tmp_path: Path) -> None:
    table, _queue = filled(tmp_path, 47)
    table.pending_queue(b"Gone", 0)
    table.append(table.pending[b"Gone"][0], UNIT.pack(9, 9, 9))
    table.flush()
    bounds = [["T", 1, 3, 22, 2_100]]
    table.close()
    again = QueueTable(RealFiles(), str(tmp_path), file_units=10)
    again.restore(bounds)
    assert (again.min_offset("T", 1), again.max_offset("T", 1)) == (3, 22)
    assert again.pending_queue(b"T", 1).next_offset == 22
    assert not (tmp_path / "consumequeue" / "Gone").exists()
    again.append(again.pending_queue(b"T", 1), UNIT.pack(7, 7, 7))
    assert UNIT.unpack(again.units("T", 1, 22, 5)) == (7, 7, 7)
    again.flush()
    assert UNIT.unpack(again.units("T", 1, 22, 5)) == (7, 7, 7)


def test_files_shorter_than_the_checkpoint_are_reported(tmp_path: Path) -> None:
    table, _queue = filled(tmp_path, 12)
    table.flush()
    again = QueueTable(RealFiles(), str(tmp_path), file_units=10)
    with pytest.raises(QueueFilesShort):
        again.restore([["T", 1, 0, 13, 1_200]])


async def test_synced_queues_and_keys_outlast_a_power_cut() -> None:
    """Their names, too."""
    files = CrashFiles()
    files.make_dirs("/n0")
    files.sync_dir("/")
    table, keys = QueueTable(files, "/n0", file_units=10, flush_bytes=80), KeyIndex(files, "/n0", segment_keys=16)
    for number in range(47):
        table.append(table.pending_queue(b"T", 1), UNIT.pack(number * 100, 100, number))
        keys.extend([number], [number * 100], 1_000)
    table.flush()
    await keys.persist(run_inline)
    await table.files.sync(run_inline)
    await keys.sync(run_inline)
    files.lose_power(False)
    again = QueueTable(files, "/n0", file_units=10)
    again.restore([list(row) for row in snapshot_of(table).bounds])
    assert again.units("T", 1, 0, 50) == units_from(0, 47)
    assert KeyIndex(files, "/n0", segment_keys=16).restore(keys.snapshot())


async def test_no_checkpoint_relies_on_files_after_a_failed_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pages that could not be written count as clean: another sync would succeed without them."""

    async def full(file: RealFile) -> None:
        raise OSError(errno.ENOSPC, "No space left on device", file.path)

    table, keys = QueueTable(RealFiles(), str(tmp_path)), KeyIndex(RealFiles(), str(tmp_path), segment_keys=16)
    table.append(table.pending_queue(b"T", 1), UNIT.pack(100, 100, 0))
    table.flush()
    keys.extend(range(16), range(16), 1_000)
    await keys.persist(run_inline)
    monkeypatch.setattr(RealFile, "sync", full)
    for files in (table.files, keys):
        with pytest.raises(NodeStopped, match="No space left"):
            await files.sync(run_inline)


async def test_keys_that_could_not_be_synced_are_synced_with_the_next_checkpoint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def none_left(path: str, *, create: bool = False) -> File:
        raise OSError(errno.EMFILE, "Too many open files", path)

    files = CrashFiles()
    files.make_dirs("/n0")
    files.sync_dir("/")
    keys = KeyIndex(files, "/n0", segment_keys=16)
    for number in range(47):
        keys.extend([number], [number * 100], 1_000)
    await keys.persist(run_inline)
    with monkeypatch.context() as patch, pytest.raises(OSError, match="Too many"):
        patch.setattr(files, "open", none_left)
        await keys.sync(run_inline)
    await keys.sync(run_inline)
    files.lose_power(False)
    assert KeyIndex(files, "/n0", segment_keys=16).restore(keys.snapshot())


# ----------------------------------------------------------------------------------------------------------- key index


@pytest.mark.parametrize("byte", [64, 64 + 4 * 16, 64 + 12 * 16 + 3], ids=["hash", "position", "second"])
async def test_a_flipped_bit_in_the_key_index_is_noticed(tmp_path: Path, byte: int) -> None:
    keys = KeyIndex(RealFiles(), str(tmp_path), segment_keys=16)
    keys.extend([index_key(b"T", b"k%d" % number) for number in range(16)], range(16), 1_000)
    await keys.persist(run_inline)
    assert keys.lookup("T", "k0", 1, 0, 2_000) == [0]
    flip_byte(*(tmp_path / "index").iterdir(), byte, mask=1)
    with pytest.raises(KeysLost):
        keys.lookup("T", "k0", 1, 0, 2_000)


def test_an_entry_with_several_segments_of_keys_leaves_less_than_one_unsealed() -> None:
    keys, count = KeyIndex(CrashFiles(), "/n0"), 3 * SEGMENT_KEYS_MAX + 5
    keys.extend(range(count), range(count), 1_000)
    assert [len(rows.hashes) for rows in (*keys._sealed, keys._active)] == [SEGMENT_KEYS_MAX] * 3 + [5]
    assert [each for rows in (*keys._sealed, keys._active) for each in rows.positions] == list(range(count))


@pytest.mark.parametrize("sealed", ["memory", "sealed", "files"])
async def test_lookup_newest_first_by_time(tmp_path: Path, sealed: str) -> None:
    index = KeyIndex(RealFiles(), str(tmp_path), segment_keys=1_000_000 if sealed == "memory" else 16)
    rng = random.Random(7)
    model: dict[str, list[tuple[int, int]]] = {}
    for number in range(300):
        key = f"k{rng.randrange(20)}"
        index.extend([index_key(b"T", key.encode())], [number * 64], number * 1000)
        model.setdefault(key, []).append((number * 64, number))
    if sealed == "files":
        await index.persist(run_inline)
        assert not index.has_sealed
        assert len(list((tmp_path / "index").iterdir())) == 18
    for key, rows in model.items():
        newest = [position for position, _second in reversed(rows)]
        assert index.lookup("T", key, 64, 0, 1 << 50) == newest[:64]
        assert index.lookup("T", key, 3, 0, 1 << 50) == newest[:3]
        middle = [position for position, second in reversed(rows) if 100 <= second <= 200]
        assert index.lookup("T", key, 64, 100_000, 200_000) == middle[:64]
    assert index.lookup("U", "k1", 64, 0, 1 << 50) == []
    assert index.is_long is (sealed == "files")
    for key in model:
        found = [at for at, is_match in index.scan({index_key(b"T", key.encode())}, 1 << 62, 0, 200_000) if is_match]
        assert found[:64] == index.lookup("T", key, 64, 0, 200_000)


def test_a_hash_lying_across_two_rows_is_no_row() -> None:
    column = struct.pack("<5I", 7, 0x01010100, 0x00000001, 0x01010101, 7)
    assert list(rows_of(column, 0x01010101)) == [3]
    assert list(rows_of(column, 7)) == [4, 0]
    assert list(rows_of(struct.pack("<3I", 0, 0, 0), 0)) == [2, 1, 0]


async def test_index_restart_keeps_what_the_checkpoint_covers(tmp_path: Path) -> None:
    index = KeyIndex(RealFiles(), str(tmp_path), segment_keys=16)
    for number in range(40):
        index.extend([5], [number], number * 1000)
    await index.persist(run_inline)
    snapshot = index.snapshot()
    for number in range(40, 70):
        index.extend([5], [number], number * 1000)
    await index.persist(run_inline)
    await index.sync(run_inline)
    again = KeyIndex(RealFiles(), str(tmp_path), segment_keys=16)
    assert again.restore(snapshot)
    assert len(list((tmp_path / "index").iterdir())) == 2
    assert len(again.snapshot()["positions"]) == 8 * 8
    assert again.last_physical_offset == 39
    again.trim(16)
    assert len(again.snapshot()["segments"]) == 1
    for path in again.collect_dropped():
        RealFiles().unlink(path)
    assert len(list((tmp_path / "index").iterdir())) == 1
    (tmp_path / "index" / snapshot["segments"][1][0]).unlink()
    assert not KeyIndex(RealFiles(), str(tmp_path)).restore(snapshot)


async def test_more_sealed_segments_than_may_wait_are_written_at_once(tmp_path: Path) -> None:
    index = KeyIndex(RealFiles(), str(tmp_path), segment_keys=16)
    for number in range(16 * (SEALED_IN_MEMORY_LIMIT + 6)):
        index.extend([number], [number], 1000)
    assert len(list((tmp_path / "index").iterdir())) == 6
    assert index.lookup("x", "nothing", 9, 0, 9) == []


async def test_an_entry_with_more_keys_than_a_segment(tmp_path: Path) -> None:
    index = KeyIndex(RealFiles(), str(tmp_path))
    index.extend([9] * 70_000, [64] * 70_000, 1000)
    index.extend([9] * 70_000, [64] * 70_000, 1000)
    await index.persist(run_inline)
    assert len(list((tmp_path / "index").iterdir())) == 2


# --------------------------------------------------------------------------------------------------------------- dedup


def test_generations_rotate_by_time_and_by_number() -> None:
    window = DedupWindow(1_000, 8, lambda: 0.0)
    window.entry_applied(1, 0, [], 0)
    window.current[1] = 10
    window.entry_applied(2, 999, [1, 10], 1)
    assert window.find(1) == 10
    window.entry_applied(3, 1_000, [], 12)
    assert (window.find(1), len(window.current)) == (10, 0)
    assert [one.plain() for one in window.collect()[0]] == [[1, 0, 1], [4, 1_000, 0]]
    for number in range(4):
        window.current[100 + number] = number
    window.entry_applied(4, 1_001, [100, 0, 101, 1, 102, 2, 103, 3], 12)
    assert window.find(1) is None
    assert window.find(103) == 3
    assert [one.plain() for one in window.collect()[0]] == [[4, 1_000, 4], [5, 1_001, 0]]
    window.forget(103, 3)
    window.forget(102, 3)
    assert (window.find(103), window.find(102)) == (None, 2)


def test_a_key_staged_two_generations_before_it_is_applied_is_kept() -> None:
    window = DedupWindow(1_000, 100, lambda: 0.0)
    window.entry_applied(1, 0, [], 0)
    window.current.enter(array("Q", [1, 10, 2, 20, 3, 30]))
    window.entry_applied(2, 1_000, [1, 10], 9)
    window.entry_applied(3, 2_000, [2, 20], 19)
    assert (window.find(1), window.find(2), window.find(3)) == (None, 20, 30)
    window.entry_applied(4, 3_000, [3, 30], 29)
    assert (window.find(2), window.find(3)) == (None, 30)
    assert [one.plain() for one in window.collect()[0]] == [[4, 2_000, 1], [5, 3_000, 0]]


def test_memory_of_the_window_is_bounded(tmp_path: Path) -> None:
    node = make_node(tmp_path, dedup_keys=100)
    for number in range(500):
        node.put("T", b"m", f"UNIQ_KEY\x01N{number}\x02")
        if number % 20 == 0:
            node.settle()
    node.settle()
    assert 50 <= len(node.state.dedup) <= 140


# --------------------------------------------------------------------------------------------- checkpoints and restarts


def restart(node: Node, folder: Path, *, checkpoint: bytes | None, clock: ManualClock) -> Node:
    """The node again, over the same folder and log, replayed as the raft group does it."""
    again = make_again(folder, clock)
    replay_from = again.state.restore(checkpoint)
    for entry in node.group.entries[: node.group.commit_index]:
        if entry.index <= replay_from:
            again.group._log += bytes(64) + bytes(entry.body)
            again.group.entries.append(entry)
            again.group.commit_index += 1
            again.group.committed_position = len(again.group._log)
        else:
            again.group.receive(entry)
    again.group.commit()
    return again


def make_again(folder: Path, clock: ManualClock) -> Node:
    return open_node(make_config(str(folder), **SMALL), clock)


@pytest.mark.parametrize("covered", [0, 1, 60, 100])
@pytest.mark.parametrize("lost", ["nothing", "memory"])
@pytest.mark.parametrize("queues", ["few", "many"])
async def test_a_restart_ends_where_the_node_was(
    tmp_path: Path, covered: int, lost: str, queues: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if queues == "many":  # for this node
        monkeypatch.setattr("broker.storage.consume_queue.FLUSHED_AT_ONCE", 1)
        monkeypatch.setattr("broker.storage.consume_queue.LONG_TAIL_BYTES", 60)
    node = make_node(tmp_path / "a", **SMALL)
    busy(node, covered)
    if covered:
        await node.state.checkpoint()
    busy(node, 100 - covered, covered)
    if lost == "nothing":
        node.state.queues.flush()
        await node.state.index.persist(run_inline)
    wanted = tables_of(node.state)
    found_by_key = [node.state.index.lookup("T", f"k{number}", 64, 0, 1 << 50) for number in range(5)]
    assert all(found_by_key)
    checkpoint = node.group.checkpoints[-1][1] if node.group.checkpoints else None
    again = restart(node, tmp_path / "a", checkpoint=checkpoint, clock=node.clock)
    assert again.state.store_files.abnormal_exit
    found = tables_of(again.state)
    for name, value in wanted.items():
        if name not in ("dedup", "index"):
            assert found[name] == value, name
    recent = {key for key, _position in node.state.dedup.current.rows(1)}
    assert recent <= known_keys(again.state).keys()
    for number in range(5):
        assert again.state.index.lookup("T", f"k{number}", 64, 0, 1 << 50) == found_by_key[number]
    again.group.lead(term=2)
    answer = again.send_now("T", b"98", "UNIQ_KEY\x01N98\x02KEYS\x01k3\x02TAGS\x01t\x02", queue_id=2)
    assert again.state.dedup_hits == 1
    assert answer.code == ResponseCode.SUCCESS
    answer = again.send_now("T", b"new", "UNIQ_KEY\x01new\x02", queue_id=1)
    assert (
        int(answer.ext["queueOffset"])
        == {(topic, queue): high for topic, queue, _low, high in wanted["bounds"]}["T", 1]
    )


async def test_short_tails_of_many_queues_need_no_files(tmp_path: Path) -> None:
    node = make_node(tmp_path / "a", **SMALL)
    topics = [f"T{number}" for number in range(FLUSHED_AT_ONCE // 4 + 1)]
    for topic in topics:
        for queue_id in range(4):
            node.put(topic, b"m", queue_id=queue_id)
        node.settle()
    for _ in range(80):
        node.put("T0", b"m")
    node.settle()
    await node.state.checkpoint()
    folder = tmp_path / "a" / "consumequeue"
    assert {str(path.parent.relative_to(folder)) for path in folder.rglob("*") if path.is_file()} == {"T0/0"}
    checkpoint = node.group.checkpoints[-1][1]
    again = restart(node, tmp_path / "a", checkpoint=checkpoint, clock=node.clock)
    assert not [line for line, _ in again.log.lines if "made again" in line]
    assert tables_of(again.state)["units"] == tables_of(node.state)["units"]
    again.group.lead(term=2)
    assert again.send_now("T7", b"next", queue_id=3).ext["queueOffset"] == "1"
    await again.state.checkpoint()
    assert {topic for topic, _queue, _units in decode_checkpoint(again.group.checkpoints[-1][1])["queue_tails"]} == {
        *topics
    }


@pytest.mark.parametrize("where", ["window", "blob"])
async def test_a_checkpoint_undone_for_lack_of_space_leaves_nothing_out_of_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    node = make_node(tmp_path / "a", **SMALL)
    busy(node, 10)
    await node.state.checkpoint()
    busy(node, 8, 10)
    node.state.queues.trim(node.group.committed_position // 2)

    def fail(*arguments: Any) -> Any:
        raise OSError(errno.ENOSPC, "full")

    async def fail_later(*arguments: Any) -> Any:
        fail()

    with monkeypatch.context() as full:
        full.setattr(
            *((DedupFiles, "append", fail_later) if where == "window" else (node.group, "save_checkpoint", fail))
        )
        await node.state.checkpoint()
    assert len(node.group.checkpoints) == 1
    node.state.checkpoints.soon()
    node.clock.advance(3000)
    assert not node.state.checkpoints.is_due, "not at once, and not each second"
    node.clock.advance(3000)
    assert node.state.checkpoints.is_due
    busy(node, 8, 18)
    await node.state.checkpoint()
    assert len(node.group.checkpoints) == 2
    again = restart(node, tmp_path / "a", checkpoint=node.group.checkpoints[-1][1], clock=node.clock)
    assert not [line for line, _ in again.log.lines if "made again" in line]
    wanted = known_keys(node.state)
    assert known_keys(again.state) == wanted and len(wanted) > 20
    assert tables_of(again.state)["bounds"] == tables_of(node.state)["bounds"]


async def test_a_clean_stop_leaves_no_abort_mark_and_a_checkpoint_of_everything(tmp_path: Path) -> None:
    node = make_node(tmp_path / "a", **SMALL)
    assert (tmp_path / "a" / "abort").read_text() == "77"
    assert not node.state.store_files.abnormal_exit
    busy(node, 30)
    await node.state.checkpoint()
    await node.state.close()
    assert not (tmp_path / "a" / "abort").exists()
    index, blob = node.group.checkpoints[-1]
    assert index == node.state.applied_index
    again = restart(node, tmp_path / "a", checkpoint=blob, clock=node.clock)
    assert not again.state.store_files.abnormal_exit
    assert tables_of(again.state)["bounds"] == tables_of(node.state)["bounds"]


async def test_an_unusable_checkpoint_means_reading_the_whole_log(tmp_path: Path) -> None:
    node = make_node(tmp_path / "a", **SMALL)
    busy(node, 40)
    await node.state.checkpoint()
    wanted = tables_of(node.state)
    _index, blob = node.group.checkpoints[-1]
    victim = next((tmp_path / "a" / "consumequeue" / "T" / "1").iterdir())
    victim.write_bytes(b"")
    again = restart(node, tmp_path / "a", checkpoint=blob, clock=node.clock)
    assert [event for event, _fields in again.log.lines] == [
        "rebuilding queues and indexes from the log",
        "queues, key index and dedup window rebuilt from the log",
    ]
    assert tables_of(again.state)["units"] == wanted["units"]
    broken = restart(node, tmp_path / "a", checkpoint=b"\xff", clock=node.clock)
    assert tables_of(broken.state)["units"] == wanted["units"]


def test_restore_may_be_asked_twice(node: Node) -> None:
    node.send_now("T", b"m")
    assert node.state.restore(None) == 0
    assert node.state.queues.topics() == []
    assert node.state.topics.get("T") is None
    assert node.state.topics.get("TBW102") is not None


def test_checkpoints_of_other_versions_are_refused() -> None:
    assert decode_checkpoint(encode_checkpoint({"index": 4}))["index"] == 4
    for rows in (0, 23, 24, 255, 256, 501, 65_536, 70_000):  # written in parts, like any other encoder writes it
        tables = {
            "version": 2,
            "many": list(range(rows)),
            "deep": {"configs": [{"a": [number]} for number in range(rows)]},
        }
        assert encode_checkpoint(tables) == cbor2.dumps(tables)
    for blob in (b"", b"\x80", encode_checkpoint({"version": 99})):
        with pytest.raises(CheckpointUnusable):
            decode_checkpoint(blob)


async def test_the_service_flushes_logs_offsets_and_checkpoints(tmp_path: Path) -> None:
    clock = ManualClock()
    node = make_node(tmp_path, clock=clock, checkpoint_log_bytes=1, checkpoint_interval_ms=5_000)
    node.state.proposer.propose_op(("topic_put", TopicConfig(topic_name="T")), ignore_result)
    node.settle()
    node.send_now("T", b"m")
    node.state.offsets.update("g", "T", 0, 1)
    async with trio.open_nursery() as nursery:
        await nursery.start(Maintenance(node.state).run)
        path = tmp_path / "consumequeue" / "T" / "0" / f"{0:020d}"
        for condition in (
            lambda: node.state.offsets.query("g", "T", 0) == 1,
            path.exists,
            lambda: node.group.checkpoints,
        ):
            with trio.fail_after(5):
                while not condition():
                    clock.advance(50)
                    await trio.sleep(0.001)
                    node.group.commit()
        nursery.cancel_scope.cancel()


def test_a_follower_that_takes_over_continues_every_queue(tmp_path: Path) -> None:
    node = make_node(tmp_path / "a", **SMALL)
    other = make_node(tmp_path / "b", leading=False, clock=node.clock, **SMALL)
    busy(node, 50)
    node.put("T", b"uncommitted", "UNIQ_KEY\x01X\x02", queue_id=1)
    copy_entries(node.group, other.group)
    other.group.lead(term=2)
    answer = other.put("T", b"next", "UNIQ_KEY\x01Y\x02", queue_id=1)
    other.settle()
    high = node.state.queues.max_offset("T", 1)
    assert other.answers()[answer].ext["queueOffset"] == str(high + 1)
    assert other.state.queues.max_offset(SCHEDULE_TOPIC, 1) == node.state.queues.max_offset(SCHEDULE_TOPIC, 1)
