"""`quorate topic create` for a topic that is there already."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

import quorate
from quorate.cli.main import cli


class Admin:
    """Knows one topic with eight queues in each of two groups."""

    def __init__(self) -> None:
        self.created: dict[str, int] = {}
        self.groups = ["a", "b"]

    async def cluster(self) -> Any:
        return SimpleNamespace(broker_addr_table=dict.fromkeys(self.groups))

    async def route(self, name: str) -> Any:
        if name not in ("orders", *self.groups):
            raise quorate.NoTopic(name)
        queues = [quorate.MessageQueue(name, broker, number) for broker in ("a", "b") for number in range(8)]
        return SimpleNamespace(writable=queues, readable=queues, provisional=False)

    async def create_topic(self, name: str, *, queues: int) -> None:
        self.created[name] = queues


def test_its_queues_change_only_on_demand(monkeypatch: pytest.MonkeyPatch) -> None:
    admin = Admin()

    @asynccontextmanager
    async def connect(namesrv: str, **options: Any) -> AsyncIterator[Any]:
        yield SimpleNamespace(admin=admin)

    monkeypatch.setattr(quorate, "connect", connect)

    def create(*arguments: str) -> str:
        result = CliRunner().invoke(cli, ["topic", "create", *arguments, "-n", "127.0.0.1:1"])
        assert result.exit_code == 0, result.output
        return result.output

    assert create("orders") == "topic orders already exists, 8 queues per Raft group\n"
    assert admin.created == {}
    assert create("audit") == "topic audit, 4 queues per Raft group\n"
    create("orders", "--queues", "9")
    assert admin.created == {"audit": 4, "orders": 9}
    admin.groups.append("c")
    assert "not in c yet; `quorate topic create orders --queues 8 --namesrv 127.0.0.1:1` creates" in create("orders")
