"""Dead letters through the blocking client."""

from __future__ import annotations

from pathlib import Path

from quorate import blocking
from tests.support.client.programs import run_in_thread
from tests.support.client.whole_cluster import whole_cluster


async def test_a_blocking_client_lists_dead_letters(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await mq.admin.create_group("billing")

        def script() -> list[blocking.DeadLetter]:
            with blocking.connect(namesrv) as there:
                return there.admin.dead_letters("billing")

        assert await run_in_thread(script) == []
