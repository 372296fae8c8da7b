"""A checkpoint of large tables does its work in short steps, so that sends continue meanwhile."""

from __future__ import annotations

import sys
import tracemalloc
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import patch

import cbor2
import pytest
import trio

from broker.retention.hiding import PINS_PER_TOPIC_MAX, Hider
from broker.state.checkpoints import VALUES_PER_PART, decode_checkpoint, encode_in_parts, parts_of
from broker.state.pop_leases import PARTITION_LEASES
from broker.state.staging import Staged
from broker.state.table import LazyRows
from broker.state.topics import HALF_TOPIC
from broker.state.transactions import PARTITION_IDS, TransactionTable
from broker.storage.queue_state import QueueState
from dledger.store.checkpoint import read_checkpoint, write_checkpoint
from quorate.runtime.real import real_env
from tests.support.broker.state_kit import make_node


async def test_offsets_of_many_groups_are_encoded_in_short_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = make_node(tmp_path)
    node.send_now("T", b"x")
    offsets = node.state.offsets
    saved = [[f"G{group:04}", "T", [[queue, 100_000] for queue in range(32)]] for group in range(2_000)]
    offsets.restore(saved)
    step_bytes = [0]
    encode = cbor2.dumps

    def counted(value: Any) -> bytes:
        data = encode(value)
        step_bytes[-1] += len(data)
        return data

    class Steps(trio.abc.Instrument):
        def after_task_step(self, _task: trio.lowlevel.Task) -> None:
            if step_bytes[-1]:
                step_bytes.append(0)
                rows = [["G1999", "T", 0, 7]]
                offsets.stage(rows)
                offsets.apply(rows)

    monkeypatch.setattr(cbor2, "dumps", counted)
    trio.lowlevel.add_instrument(Steps())
    await node.state.checkpoint()
    assert max(step_bytes) < 32 * 1024 < sum(step_bytes)
    assert offsets.query("G1999", "T", 0) == 7
    assert list(decode_checkpoint(node.group.checkpoints[-1][1])["offsets"]) == saved, (
        "later changes are not part of it"
    )


ROWS = 2_000
RECEIVER = "billing", "orders", 0, "client" * 8
OWNER = "token" * 6, 1_000, 30_000, "user", "127.0.0.1"
FILLS: dict[str, Any] = {
    "pop_leases": lambda n: [
        ["pop_lease", *RECEIVER, False, True, "", "", [["billing", "orders", 0, n, 1 << 40, 1]], *OWNER],
        ["pop", [["billing", "orders", 0, n + 1, n, 1 << 40, 1 << 41, 1]]],
    ],
    "pop_order": lambda n: [["pop_ordered", "G", "T", n, 0, 1, "", [[0, 0, 9, False], [1, 0, 9, False]]]],
    "windows": lambda n: [["window", "G", "U", n, "writer", 1, {"end": 9, "unfinished": [1, 2]}]],
    "locks": lambda n: [["locks", [["G", "T", n, "client"]]]],
    "request_modes": lambda n: [["request_mode", "T", f"G{n}", 0]],
    "transactions": lambda n: [["half_checked", [[20 * n, 1]]]],
    "open_starts": lambda n: [["start_open", ["G", "T", n], [""]]],
    "unseen_resets": lambda n: [["resets_unseen", [["G", "T", n]], 1]],
    "floors_and_pins": lambda n: [["compaction"], ["topic_floor", f"T{n // 20}", [[n, 5]], True, [[n, 1, bytes(20)]]]],
}


def apply(tables: Any, operations: list[list[Any]]) -> None:
    staged = Staged(0)
    tables.stage(staged, cbor2.loads(cbor2.dumps(operations)))
    tables.apply(staged, 1, 1)


def allocated_by(call: Any) -> int:
    tracemalloc.start()
    try:
        call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("table", FILLS)
async def test_the_first_step_of_a_checkpoint_builds_no_rows(tmp_path: Path, table: str) -> None:
    tables = make_node(tmp_path).state.tables
    apply(tables, [op for n in range(ROWS) for op in FILLS[table](n)])
    assert allocated_by(tables.lazy_snapshot) < 70 * ROWS


@pytest.mark.parametrize("table", ["pop_leases", "pop_order", "windows", "locks"])
async def test_a_snapshot_frees_the_rows_of_deleted_topics_as_it_is_read(tmp_path: Path, table: str) -> None:
    tables = make_node(tmp_path).state.tables
    apply(tables, [op for n in range(ROWS) for op in FILLS[table](n)])
    rows = iter(getattr(tables, table).snapshot())
    tables.restore({})
    blocks = [sys.getallocatedblocks(), *(sys.getallocatedblocks() for _row in rows), sys.getallocatedblocks()]
    assert blocks[0] - blocks[-1] > ROWS
    assert max(before - after for before, after in pairwise(blocks)) < ROWS // 10


async def test_a_deleted_queue_is_released_in_a_later_step_and_not_written_meanwhile(tmp_path: Path) -> None:
    node, later = make_node(tmp_path), []
    node.send_now("T", b"x")
    queues, queue = node.state.queues, node.state.queues.get("T", 0)
    node.state.tables.cleanup.for_each = lambda items, call: later.extend(partial(call, each) for each in items)
    apply(node.state.tables, [["topic_del", "T", 0]])
    with patch.object(queues.files, "plan_writes", side_effect=AssertionError):
        queues.flush()
    assert queue in queues._dirty
    for step in later:
        step()
    assert queue not in queues._dirty


@pytest.mark.parametrize(("fill", "table"), [("pop_leases", "pop"), ("request_modes", "request_modes")])
async def test_pops_and_modes_are_saved_and_deleted_without_a_copy(tmp_path: Path, fill: str, table: str) -> None:
    tables, rows = make_node(tmp_path).state.tables, 3 * ROWS  # a deletion takes up to 4 KB whatever the size
    apply(tables, [op for n in range(rows) for op in FILLS[fill](n)])
    saved = getattr(tables, table)
    before, begun = list(saved.snapshot()), []
    tables.cleanup.for_each = lambda *_: None
    assert allocated_by(lambda: begun.append(saved.snapshot())) < rows
    delete, run = saved.operations()["topic_del"], [(topic, 0) for topic in ("other", "orders", "T")]
    assert allocated_by(lambda: (delete.apply_run(1, run), [delete.apply(1, *each) for each in run])) < 2 * rows
    assert not saved.shares.total and not list(saved.snapshot()) and list(begun[0]) == before


@pytest.mark.parametrize(
    ("fill", "change"),
    [
        ([["half_checked", [[30 * PARTITION_IDS, 0]]]], [["half_settled", [5], []], ["half_checked", [[9, 1]]]]),
        ([op for n in range(5 * PARTITION_LEASES) for op in FILLS["pop_leases"](n)[:1]], FILLS["pop_leases"](0)[:1]),
    ],
    ids=["transactions", "leases"],
)
async def test_a_snapshot_and_the_next_change_copy_only_a_partition(tmp_path: Path, fill: list, change: list) -> None:
    tables = make_node(tmp_path).state.tables
    apply(tables, fill)
    before, begun = cbor2.dumps(tables.snapshot()), []
    assert allocated_by(lambda: begun.append(tables.lazy_snapshot())) < 50_000
    assert allocated_by(lambda: apply(tables, change)) < 500_000
    assert b"".join(parts_of(begun[0])) == before != cbor2.dumps(tables.snapshot())


def test_open_transactions_are_listed_across_partitions() -> None:
    table, size = TransactionTable(), PARTITION_IDS
    settled = [*range(size, 2 * size), 7, 3 * size + 1]
    table.operations()["half_settled"].apply(1, settled, [])
    table.check_invariants()
    for end in 0, 8, size, 2 * size + 1, 3 * size + 1, 4 * size:
        expected = sorted(set(range(end)).difference(settled))
        assert list(table.open_before(end)) == expected
        for start in 0, 7, size - 1, 2 * size + 1, 3 * size + 5:
            assert list(table.open_between(start, end)) == [each for each in expected if each >= start]
    assert table.count_open(4 * size) == len(expected)


async def test_retention_examines_only_the_open_transactions_that_it_could_pin(tmp_path: Path) -> None:
    state = make_node(tmp_path).state
    apply(state.tables, [["compaction"], ["half_checked", [[10 * PINS_PER_TOPIC_MAX, 0]]]])
    hider, queue = Hider(state), QueueState(HALF_TOPIC, 0)
    floor = hider._first_undelivered(queue, {})
    assert PINS_PER_TOPIC_MAX <= floor <= 2 * PINS_PER_TOPIC_MAX
    with patch.object(TransactionTable, "copy_of", side_effect=int) as copy_of, pytest.raises(StopIteration) as end:
        next(hider._in_flight(HALF_TOPIC, {0: floor}))
    assert end.value.value == {0: set(range(floor))} and copy_of.call_count == floor


async def test_a_single_pop_with_an_owner_takes_little_memory(tmp_path: Path) -> None:
    tables = make_node(tmp_path).state.tables
    assert allocated_by(lambda: [apply(tables, FILLS["pop_leases"](n)) for n in range(10_000)]) < 1_250 * 10_000


async def test_changes_between_the_steps_are_not_part_of_a_checkpoint(tmp_path: Path) -> None:
    tables = make_node(tmp_path).state.tables
    apply(tables, [op for fill in FILLS.values() for n in range(3) for op in fill(n)])
    keys = [["G", "V", queue_id, 0, 1] for queue_id in range(2)]
    apply(tables, [["pop_lease", "G", "V", 0, "client", False, True, "path", "", [[*key, 1] for key in keys]]])
    apply(tables, [["pop", [[*key[:3], 1, *key[3:], 9, 1] for key in keys]]])
    for operation in (
        ["pop_lease_resent", *keys[0], "another path", "attempt"],
        ["pop_lease_confirmed", *keys[0]],
        *(["pop_done", [[*key, 1]]] for key in keys),
        ["pop_ordered_ack", "G", "T", 0, 1, 1],
        ["pop_ordered_later", "G", "T", 1, 1, 0, 77],
        ["topic_floor", "T0", [[0, 9]], True],
        ["half_settled", [1], []],
        ["half_checked", [[2, 1]]],
        ["half_moved", [[3, 4]]],
        *(op for fill in FILLS.values() for op in fill(3) if op != ["compaction"]),
    ):
        before, begun = cbor2.dumps(tables.snapshot()), tables.lazy_snapshot()
        apply(tables, [operation])
        assert b"".join(parts_of(begun)) == before != cbor2.dumps(tables.snapshot()), operation


async def test_a_checkpoint_is_written_in_chunks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.state.checkpoints.CHUNK_BYTES", 1)
    tables, files = {"rows": [bytes(100)] * 10_000}, real_env().files
    chunks = await encode_in_parts(tables)
    write_checkpoint(files, str(tmp_path), 1, chunks)
    assert max(map(len, chunks)) < 200_000
    assert cbor2.loads(read_checkpoint(files, str(tmp_path)).blob)["rows"] == tables["rows"]


@pytest.mark.parametrize("shape", ["maps in a list", "long rows", "long row in a tuple", "long lazy row"])
def test_a_table_of_any_shape_is_encoded_in_small_parts(shape: str) -> None:
    credits = {f"g{group}": {at: [[0, 1, None, []]] for at in range(256)} for group in range(64)}
    table = {
        "maps in a list": [{"T": credits}, {}],
        "long rows": [["g", list(range(200))] for _ in range(500)],
        "long row in a tuple": ("g", [0] * 100_000),
        "long lazy row": [["g", "T", [(at, 0) for at in range(65_535)]]],
    }[shape]
    parts = list(parts_of(LazyRows(1, iter(table)) if shape == "long lazy row" else table))
    assert b"".join(parts) == cbor2.dumps(table) and max(map(len, parts)) < 3 * VALUES_PER_PART
