"""Fuzzes the gRPC server on real sockets, where one task reads all connections."""

from __future__ import annotations

from tests.support.env import test_env
from tests.support.grpc.fuzz import fuzz_server


async def test_damaged_input_ends_at_most_its_connection() -> None:
    await fuzz_server(test_env(), range(1000, 1400))
