"""The cached pulls of all connections share one budget."""

from __future__ import annotations

import math
from pathlib import Path
from unittest.mock import Mock

import pytest

from broker.remoting import pull_native
from quorate.remoting.codes import RequestCode
from tests.support.broker.native_rig import mapped_rig
from tests.support.broker.processor_rig import ProcessorRig, RigConnection
from tests.support.env import needs_extension

pytestmark = needs_extension
QUEUES, SHARED = 12, 10


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ProcessorRig:
    monkeypatch.setattr(pull_native, "CACHED_MAX", SHARED)
    rig = mapped_rig(tmp_path)
    rig.create_topic("T", QUEUES)
    for queue in range(QUEUES):
        rig.send("T", b"m", queue=queue)
    rig.ask(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 0))  # creates the group
    rig.group.commit()
    return rig


def cached_after_pulls(rig: ProcessorRig, conn: RigConnection, **ext: object) -> list[int]:
    for queue in range(QUEUES):
        rig.ask(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 0, queueId=queue, **ext), conn=conn)
    return [each.queue_key[2] for each in conn.attributes.get(pull_native.CACHE, {}).values()]


async def test_full_caches_take_no_further_pull_until_they_are_reset(rig: ProcessorRig) -> None:
    now, first, second = 0.0, RigConnection(), RigConnection()
    rig.pull._native._now = lambda: now
    rig.pull._native._reset_at = pull_native.RESET_EVERY_S
    assert (cached_after_pulls(rig, first), cached_after_pulls(rig, second)) == (list(range(SHARED)), [])
    now += 2 * pull_native.RESET_EVERY_S
    assert cached_after_pulls(rig, second) == list(range(SHARED))
    assert cached_after_pulls(rig, first) == []


async def test_a_pull_with_a_long_filter_counts_as_several(rig: ProcessorRig) -> None:
    rig.pull._native._reset_at = math.inf
    tags = "||".join(f"tag-{number:04}" for number in range(60))
    assert len(cached_after_pulls(rig, RigConnection(), subscription=tags)) == 2


async def test_an_outdated_cache_returns_its_memory_to_the_budget(rig: ProcessorRig) -> None:
    first = RigConnection()
    cached_after_pulls(rig, first)
    rig.create_topic("U")
    assert len(cached_after_pulls(rig, RigConnection())) == SHARED
    assert not first.attributes[pull_native.CACHE]


@pytest.mark.parametrize("offset", [0, 1, 2], ids=["found", "at the end", "invalid"])
async def test_a_cached_pull_that_python_reads_is_not_validated_again(
    rig: ProcessorRig, monkeypatch: pytest.MonkeyPatch, offset: int
) -> None:
    def pull(conn: RigConnection, at: int, commit_offset: int) -> tuple[object, ...]:
        ext = rig.pull_ext("T", at, sysFlag=5, commitOffset=commit_offset)
        response = rig.ask(RequestCode.PULL_MESSAGE, ext, conn=conn)
        return response.code, response.ext, response.body

    conn, expected = RigConnection(), pull(RigConnection(), offset, 0)
    pull(conn, 0, 0)
    monkeypatch.setattr(rig.pull, "_fetch", fetch := Mock(wraps=rig.broker.pulls.fetch))
    assert pull(conn, offset, 1) == expected
    assert fetch.called == (offset == 2)
    assert offset == 2 or rig.state.offsets.uncommitted("CG", "T", 0) == 1
