"""Listing commands show what is known while one of two Raft groups is down, and name that group."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

import quorate
from broker.remoting.router import Router
from quorate.access.config import AccessMode
from quorate.cli import group
from quorate.cli.exits import NOBODY_REACHED, Failure
from tests.support.broker.node_rig import cluster_of
from tests.support.cli import invoke_async
from tests.support.client.jobs import fill, receive
from tests.support.client.whole_cluster import whole_cluster
from tests.support.control_plane import control_plane
from tests.support.env import wait_until


async def prepare(mq: quorate.Client) -> None:
    """Leave group g with a lag of 2 and one dead letter in broker-a."""
    await fill(mq, 3)
    async with mq.subscribe("jobs", group="g", start="first") as inbox:
        await inbox.send_back(await receive(inbox), -1)


@asynccontextmanager
async def with_frozen_group(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """Yield the name server of a cluster whose broker-b is registered but does not respond."""
    frozen: list[Router] = []
    on_frames = Router.on_frames

    def unless_frozen(self: Router, *arguments: Any) -> Any:
        return None if self in frozen else on_frames(self, *arguments)

    monkeypatch.setattr(Router, "on_frames", unless_frozen)
    async with whole_cluster(folder) as (mq, namesrv, _):
        await prepare(mq)
        async with cluster_of(1, folder / "b", (namesrv,), broker_name="broker-b") as (other, _):
            node = other.nodes[await other.leader()]
            registered = []
            node.registration.when_registered(lambda: registered.append(True))
            await wait_until(lambda: bool(registered))
            await mq.admin.create_topic("%DLQ%g", queues=1)
            frozen.append(node.router)
            yield namesrv


async def test_group_list_shows_lower_bounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with with_frozen_group(tmp_path, monkeypatch) as namesrv:
        capsys.readouterr()
        with pytest.raises(Failure, match="Raft group broker-b is down") as raised:
            await invoke_async("group", "list", "-n", namesrv, "--json")
    assert (raised.value.exit_code, raised.value.fields) == (NOBODY_REACHED, {"unavailable": ["broker-b"]})
    known = {"lag": 2, "retries": 0, "dead_letters": 1, "expired": 0}
    assert json.loads(capsys.readouterr().out) == [
        {
            "group": "g",
            "members": 0,
            **dict.fromkeys(known),
            "at_least": known,
            "expired_since_ms": ANY,
            "paused": False,
        }
    ]


async def test_group_describe_shows_the_queues_that_respond(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with with_frozen_group(tmp_path, monkeypatch) as namesrv:
        with pytest.raises(Failure, match="Raft group broker-b is down"):
            await invoke_async("group", "describe", "g", "-n", namesrv)
    assert "lag at least 2\n" in capsys.readouterr().out


async def test_dlq_list_shows_the_dead_letters_of_the_other_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with with_frozen_group(tmp_path, monkeypatch) as namesrv:
        capsys.readouterr()
        with pytest.raises(Failure, match="Raft group broker-b is down"):
            await invoke_async("dlq", "list", "g", "-n", namesrv, "--json")
    assert [letter["body"] for letter in json.loads(capsys.readouterr().out)] == ["0"]


async def test_a_group_that_the_name_servers_have_forgotten_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with whole_cluster(tmp_path) as (mq, namesrv, _):
        await prepare(mq)
        config = tmp_path / "cluster.toml"
        groups = (
            f'[[group]]\nname = "broker-{name}"\n[[group.node]]\nname = "n0"\n'
            f'listen = "127.0.0.1:{port}"\npeer = "127.0.0.1:{port + 5}"\n'
            for name, port in (("a", 1000), ("b", 2000))
        )
        config.write_text(f'[[namesrv]]\nname = "ns0"\nlisten = "{namesrv}"\n' + "".join(groups))
        with pytest.raises(Failure, match=r"Raft group broker-b is down \(none of its nodes"):
            await invoke_async("group", "list", "--config", str(config))
        assert "at least 2" in capsys.readouterr().out
        await invoke_async("topic", "list", "--config", str(config))
    printed = capsys.readouterr()
    assert printed.out == "jobs\n" and "Raft group broker-b is down" in printed.err


async def test_a_name_server_that_lacks_a_raft_group_is_passed_over(tmp_path: Path) -> None:
    async with control_plane(tmp_path, AccessMode.OFF) as plane:
        servers = [await plane.name_server(name) for name in ("ns0", "ns1")]
        await plane.broker("a", ("ns0", "ns1"))
        await plane.broker("b", ("ns1",))
        await wait_until(lambda: [len(each.routes.cluster_info().broker_addr_table) for each in servers] == [1, 2])
        async with quorate.connect([await plane.address(name) for name in ("ns0", "ns1")], env=plane.env) as mq:
            await mq.admin.cluster(expected=["broker-b"])
            assert sorted((await mq.admin.cluster()).broker_addr_table) == ["broker-a", "broker-b"]


async def test_a_search_is_incomplete_and_a_deletion_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with with_frozen_group(tmp_path, monkeypatch) as namesrv:
        with pytest.raises(Failure, match="Raft group broker-b is down"):
            await invoke_async("message", "find", "k", "-n", namesrv)
        with pytest.raises(Failure, match="would keep group g"):
            await group._loss("g", (namesrv, None, None))
