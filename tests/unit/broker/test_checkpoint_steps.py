"""A checkpoint of large tables does its work in short steps, so that sends continue meanwhile."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import cbor2
import pytest
import trio

from broker.state.checkpoints import decode_checkpoint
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
