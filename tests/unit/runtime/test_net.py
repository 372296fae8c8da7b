"""How `TcpNet` divides the time for a dial among the addresses of a host."""

from __future__ import annotations

import socket

import pytest
import trio

from quorate.runtime.net import TcpNet


async def test_an_address_that_never_answers_leaves_time_for_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    async def resolve(host: str, port: int) -> list[tuple[int, tuple[str, int]]]:
        return [(socket.AF_INET, (address, port)) for address in ("silent", "silent too", "listening")]

    async def connect(self: object, family: int, address: tuple[str, int]) -> tuple[str, int]:
        if address[0] != "listening":
            await trio.sleep_forever()
        await trio.sleep(0.01)
        return address

    monkeypatch.setattr("quorate.runtime.net._resolve", resolve)
    monkeypatch.setattr(TcpNet, "_connect", connect)
    with trio.fail_after(1.0):
        assert await TcpNet().dial("several.test", 9876, timeout=1.0) == ("listening", 9876)
