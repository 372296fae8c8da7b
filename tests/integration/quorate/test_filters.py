"""Property filters in the asyncio and blocking clients."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

import quorate
from quorate import aio, blocking
from tests.support.client.programs import run_in_thread
from tests.support.client.whole_cluster import whole_cluster


async def test_a_wrong_expression_is_refused_under_asyncio_and_in_threads(tmp_path: Path) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, cluster):
        await mq.send("orders", "x")
        arguments: dict[str, Any] = {"group": "g", "filter": quorate.Sql("amount > 'x'")}

        async def in_asyncio() -> None:
            async with aio.connect(namesrv) as other, other.subscribe("orders", **arguments):
                pass

        def without_loop() -> None:
            with blocking.connect(namesrv) as other, other.subscribe("orders", **arguments):
                pass

        for program in (lambda: asyncio.run(in_asyncio()), without_loop):
            with pytest.raises(quorate.InvalidArgument, match="wrong at character 10: > compares numbers only"):
                await run_in_thread(program)
        assert cluster.nodes["n0"].broker.clients.consumer_group("g") is None
