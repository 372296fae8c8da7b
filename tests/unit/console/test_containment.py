"""An exception in any page, action or background task of the console ends nothing else, and is counted."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, NoReturn
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from attrs import evolve

import quorate.console
from chaos.live.doctor import Examination
from quorate.admin import Admin
from quorate.console import chaos_runs, sessions
from quorate.console.demo_traffic import DemoTraffic
from quorate.console.page import Area
from quorate.console.pages import all_areas, topics
from quorate.console.raft_monitor import RaftMonitor
from quorate.console.viewers import Viewer
from quorate.runtime.boundaries import observe_contained
from tests.support.client.whole_cluster import secured_cluster, whole_cluster
from tests.support.console.web import Web, console_of
from tests.support.env import wait_until

TASKS: dict[str, tuple[object, str]] = {
    "Raft monitor": (RaftMonitor, "_poll"),
    "cluster client": (Viewer, "_wait_until_idle"),
    "key check": (sessions.Sessions, "_check_key"),
    "demo traffic": (DemoTraffic, "_keep_checking"),
    "group totals": (Admin, "group_lags"),
    "history": (topics, "_sample"),
    "chaos run": (chaos_runs.ChaosRuns, "_follow"),
}
"""A method that each background task calls."""


async def fail(*_: object) -> NoReturn:
    raise KeyError("injected")


async def counter(web: Web, scope: str) -> float:
    metrics = (await Web(web.app).get("/metrics")).html
    return float(re.findall(f'quorate_contained_exceptions_total{{scope="{scope}"}} (.+)', metrics)[0])


async def test_an_exception_in_any_page_or_action_ends_only_that_request(tmp_path: Path) -> None:
    pages = {path: evolve(page, load=fail) for area in all_areas() for path, page in area.pages.items()}
    actions = {path: evolve(action, run=fail) for area in all_areas() for path, action in area.actions.items()}
    working = Area({"/working": next(area.pages["/about"] for area in all_areas() if "/about" in area.pages)})
    requests = [(Web.get, path) for path in pages] + [(Web.post, path) for path in actions]
    requests += [(Web.get, f"/events?page={path}") for path, page in pages.items() if page.every_s]
    assert len(requests) > 40
    async with (
        whole_cluster(tmp_path) as (mq, namesrv, _),
        console_of(mq.env, namesrv, [Area(pages, actions), working]) as web,
    ):
        for count, (request, path) in enumerate(requests, 1):
            with observe_contained():
                reply = await request(web, path)
            assert path.startswith("/events") or (reply.status, "Its log has the details" in reply.text) == (500, True)
            assert "injected" not in reply.html
            assert await counter(web, "request") == count, path
            assert (await Web(web.app).json("/working"))["is_super"]


async def test_a_browser_may_leave_a_live_page_during_a_concurrent_query(tmp_path: Path) -> None:
    area, is_querying = Area(), trio.Event()

    @area.page("/slow", every_s=1)
    async def slow(_visit):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            is_querying.set()
            await trio.sleep_forever()

    async def receive():
        await is_querying.wait()
        return {"type": "http.disconnect"}

    async with whole_cluster(tmp_path) as (mq, namesrv, _), console_of(mq.env, namesrv, [area]) as web:
        scope = {"type": "http", "method": "GET", "path": "/events", "query_string": b"page=/slow"}
        scope |= {"headers": [(b"host", b"localhost")], "client": ("127.0.0.1", 1)}
        escaped = None
        try:
            await web.app(scope, receive, AsyncMock())
        except BaseException as error:  # a cancellation that escapes would end the server's listener
            escaped = error
        assert is_querying.is_set() and escaped is None


def test_the_list_of_background_tasks_is_complete() -> None:
    source = "".join(path.read_text() for path in Path(quorate.console.__file__).parent.rglob("*.py"))
    assert set(re.findall(r'\.(?:run_once|keep_running|task)\("(.+?)"', source)) == set(TASKS)


@pytest.mark.parametrize("name", TASKS)
async def test_an_exception_in_a_background_task_ends_only_that_run(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, method = TASKS[name]

    async def fail_once(*arguments: object, **options: object) -> object:
        if "timeout" in options:  # a page's own query of the consumer groups
            return await original(*arguments, **options)
        monkeypatch.setattr(owner, method, original)
        await trio.sleep(0.001)
        return await fail()

    async def examine(*_: object) -> Examination:
        return Examination(())

    original: Any = getattr(owner, method)
    monkeypatch.setattr("quorate.console.history.SAMPLE_EVERY_S", 1 if name == "history" else 10)
    monkeypatch.setattr(chaos_runs, "examine", examine)
    monkeypatch.setattr(chaos_runs, "start_program", lambda *_: Mock(is_running=False, exit_code=0))
    monkeypatch.setattr("quorate.console.pages.home._local_state", lambda *_: None)
    async with (
        secured_cluster(tmp_path) as (mq, namesrv, _),
        console_of(mq.env, namesrv, chaos_out=str(tmp_path / "out")) as web,
    ):
        await web.log_in("admin", "admin-secret")
        await trio.sleep(20 if name == "cluster client" else 0)  # so that the next request opens a client
        monkeypatch.setattr(owner, method, fail_once)
        with observe_contained() as contained:
            await web.post("/cluster/traffic/start")
            await web.post("/chaos/start", {"scenario": "calm"})
            await web.get("/groups")
            await web.get("/topic?name=console-demo")
            await wait_until(lambda: contained)
        assert await counter(web, "task") == 1
        await trio.sleep(2)
        assert (await web.json("/groups"))["summary"]
        assert (await web.json("/"))["raft_groups"]["total"] == 1
