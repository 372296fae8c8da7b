"""Tests of the service against real brokers. The fixtures whose names begin with `quorate_` come with Quorate."""

import asyncio
import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import outbox
import pytest
import shipping
import uvicorn
from app import Settings, create_app
from database import Database
from events import EVENT, OrderPlaced

import quorate.aio
import quorate.blocking
from quorate.testing import Cluster

Call = Callable[..., tuple[int, Any]]


@pytest.fixture
def settings(quorate_cluster: Cluster, quorate_topic: str, tmp_path: Path) -> Settings:
    with quorate.blocking.connect(quorate_cluster.namesrv) as mq:
        mq.admin.create_topic(quorate_topic, queues=1)
        mq.admin.create_group(quorate_topic, topics=[quorate_topic])
    database = str(tmp_path / "orders.db")
    return Settings(quorate_cluster.namesrv, database, topic=quorate_topic, group=quorate_topic, backoff=(0.05, 0.05))


@contextmanager
def serving(settings: Settings) -> Iterator[Call]:
    """Run the service, and yield a function that sends it a request and returns the status and the JSON body."""

    def call(method: str, path: str, **body: object) -> tuple[int, Any]:
        with closing(HTTPConnection(*address, timeout=60)) as connection:
            connection.request(method, path, json.dumps(body) if body else None, {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, json.loads(response.read() or "null")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        server = uvicorn.Server(uvicorn.Config(create_app(settings), ws="none", lifespan="on", log_config=None))
        thread = threading.Thread(target=server.run, args=[[listener]])
        thread.start()
        try:
            yield call
        finally:
            server.should_exit = True
            thread.join()


def eventually(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + 60
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.02)
    return value


def wait_for_shipment(call: Call, order: int, state: str) -> None:
    eventually(lambda: call("GET", f"/shipments/{order}")[1].get("state") == state)


def test_a_failing_order_delays_only_its_own_events(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    handle, is_repaired = shipping.handle, threading.Event()

    async def fail_for_pears(database: Database, message: quorate.aio.ReceivedMessage) -> None:
        event = EVENT.validate_json(message.body)
        if isinstance(event, OrderPlaced) and event.item == "pears" and not is_repaired.is_set():
            raise ConnectionError("the warehouse does not respond")
        await handle(database, message)

    monkeypatch.setattr(shipping, "handle", fail_for_pears)
    with serving(replace(settings, backoff=(0.2,) * 300)) as call:
        pears = call("POST", "/orders", item="pears")[1]["order"]
        assert [call("DELETE", f"/orders/{pears}")[0] for _ in range(2)] == [204, 404]
        apples = call("POST", "/orders", item="apples")[1]["order"]
        wait_for_shipment(call, apples, "planned")
        assert call("GET", f"/shipments/{pears}")[0] == 404
        is_repaired.set()
        wait_for_shipment(call, pears, "cancelled")


def test_an_order_that_is_placed_during_an_outage_is_shipped_after_it(settings: Settings) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with serving(replace(settings, namesrv=f"127.0.0.1:{closed.getsockname()[1]}")) as call:
            assert call("GET", "/ready")[0] == 503
            order = call("POST", "/orders", item="apples")[1]["order"]
    with serving(settings) as call:
        eventually(lambda: call("GET", "/ready")[0] == 204)
        wait_for_shipment(call, order, "planned")


def test_an_event_that_the_relay_sends_twice_is_stored_once(settings: Settings) -> None:
    database, event = Database(settings.database), OrderPlaced(order=1, item="apples")

    async def run_relay() -> int:
        async with quorate.aio.connect(settings.namesrv) as mq:
            return await outbox.publish(database, mq, settings.topic)

    for _ in range(2):  # as if the first relay had crashed before it deleted the row
        with database.transaction() as connection:
            outbox.add(connection, event)
        assert asyncio.run(run_relay()) == 1
    with quorate.blocking.connect(settings.namesrv) as mq:
        assert mq.admin.describe_group(settings.group).lag == 1


def test_an_invalid_event_becomes_a_dead_letter_with_its_exception(settings: Settings) -> None:
    with quorate.blocking.connect(settings.namesrv) as mq, serving(settings):
        mq.send(settings.topic, '{"kind": "placed", "order": 7}', order_key="order-7")
        (letter,) = eventually(lambda: mq.admin.dead_letters(settings.group))
    assert "ValidationError" in letter.error_type
    assert "placed.item" in letter.error_text


def test_a_failed_event_is_retried_after_a_failover_and_its_back_off(
    quorate_memory_cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = Settings(quorate_memory_cluster.namesrv, str(tmp_path / "orders.db"), backoff=(3600,))
    with quorate.blocking.connect(settings.namesrv) as mq:
        mq.admin.create_topic(settings.topic)
    handle, has_failed = shipping.handle, threading.Event()

    async def fail_once(database: Database, message: quorate.aio.ReceivedMessage) -> None:
        if not has_failed.is_set():
            has_failed.set()
            raise ConnectionError("the warehouse does not respond")
        await handle(database, message)

    monkeypatch.setattr(shipping, "handle", fail_once)
    with serving(settings) as call:
        quorate_memory_cluster.kill("leader")
        order = call("POST", "/orders", item="pears")[1]["order"]
        eventually(has_failed.is_set)
        quorate_memory_cluster.skip(3000)
        assert call("GET", f"/shipments/{order}")[0] == 404
        quorate_memory_cluster.skip(600)
        wait_for_shipment(call, order, "planned")
