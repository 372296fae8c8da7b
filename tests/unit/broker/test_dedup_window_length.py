"""`dedup_keys` limits the deduplication window under load, and a metric reports the window's real length."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.broker.memory import MemoryConnection
from tests.support.broker.state_kit import make_node


@pytest.mark.parametrize(("keys", "is_recognised", "age_ms"), [(10, False, 1_000), (1_000, True, 60_000)])
def test_the_reported_age_tells_whether_a_retry_is_recognised(
    tmp_path: Path, keys: int, is_recognised: bool, age_ms: int
) -> None:
    node = make_node(tmp_path, dedup_keys=keys)
    first = node.send_now("T", b"m", "UNIQ_KEY\x01FIRST\x02")
    for number in range(29):
        node.clock.advance(200)
        node.send_now("T", b"m", f"UNIQ_KEY\x01K{number}\x02")
    assert node.state.dedup.age_ms(node.clock.wall_ms()) == age_ms
    node.clock.advance(200)
    node.conn = MemoryConnection(("127.0.0.1", 50999))
    again = node.send_now("T", b"m", "UNIQ_KEY\x01FIRST\x02")
    assert (again.ext["queueOffset"] == first.ext["queueOffset"]) is is_recognised
