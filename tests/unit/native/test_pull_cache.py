"""Every connection may cache some pulls, and larger caches share one budget."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from broker.remoting import pull_native
from quorate.remoting.codes import RequestCode
from tests.support.broker.native_rig import mapped_rig
from tests.support.broker.processor_rig import ProcessorRig, RigConnection
from tests.support.env import needs_extension

pytestmark = needs_extension
QUEUES, OWN, SHARED = 12, 3, 10


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ProcessorRig:
    monkeypatch.setattr(pull_native, "CACHED_MAX", OWN)
    monkeypatch.setattr(pull_native, "LARGE_CACHES_MAX", SHARED)
    rig = mapped_rig(tmp_path)
    rig.create_topic("T", QUEUES)
    for queue in range(QUEUES):
        rig.send("T", b"m", queue=queue)
    rig.ask(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 0))  # creates the group
    rig.group.commit()
    return rig


def cached_after_pulls(rig: ProcessorRig, conn: RigConnection) -> list[int]:
    for queue in range(QUEUES):
        rig.ask(RequestCode.PULL_MESSAGE, rig.pull_ext("T", 0, queueId=queue), conn=conn)
    return [each.queue_key[2] for each in conn.attributes[pull_native.CACHE].values()]


async def test_a_full_cache_replaces_one_entry(rig: ProcessorRig) -> None:
    conn = RigConnection()
    for _ in range(2):
        assert cached_after_pulls(rig, conn) == [*range(SHARED - 1), QUEUES - 1]


async def test_a_connection_keeps_its_own_share_when_the_budget_is_used_up(rig: ProcessorRig) -> None:
    assert [len(cached_after_pulls(rig, RigConnection())) for _ in range(3)] == [SHARED, OWN, OWN]


@pytest.mark.parametrize("is_closed", [True, False], ids=["closed", "invalidated"])
async def test_an_unusable_cache_returns_its_memory_to_the_budget(rig: ProcessorRig, is_closed: bool) -> None:
    first = RigConnection()
    cached_after_pulls(rig, first)
    if is_closed:
        first.close("closed by peer")
    else:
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
