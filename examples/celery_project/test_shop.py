"""Tests with an embedded worker. The fixture `quorate_memory_cluster` comes with Quorate."""

import queue
from collections.abc import Iterator
from pathlib import Path

import pytest
import shop
from celery.contrib.testing.worker import start_worker
from celery.signals import task_postrun


@pytest.fixture
def outcomes(quorate_memory_cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[queue.Queue[str]]:
    """Run a worker, and yield the state in which each run of `write_receipt` ends."""
    states: queue.Queue[str] = queue.Queue()

    def record(sender, state: str, **_: object) -> None:
        if sender.name == shop.write_receipt.name:
            states.put(state)

    monkeypatch.chdir(tmp_path)
    shop.app.conf.broker_url = f"quorate://{quorate_memory_cluster.namesrv}/shop"
    task_postrun.connect(record)
    with start_worker(shop.app, perform_ping_check=False):
        yield states
    task_postrun.disconnect(record)


def place_order() -> None:
    (shop.add_up.s([1250, 399]) | shop.write_receipt.s("1001")).delay()


def test_an_order_gets_its_receipt_when_the_leader_is_killed(quorate_memory_cluster, outcomes) -> None:
    place_order()
    quorate_memory_cluster.kill("leader")
    assert outcomes.get(timeout=60) == "SUCCESS"
    assert (shop.RECEIPTS / "1001.txt").read_text() == "Order 1001: 16.49\n"


def test_a_receipt_that_cannot_be_written_is_retried_after_a_minute(quorate_memory_cluster, outcomes) -> None:
    shop.RECEIPTS.touch()  # a file is in the way of the directory
    place_order()
    assert outcomes.get(timeout=60) == "RETRY"
    shop.RECEIPTS.unlink()
    quorate_memory_cluster.skip(30)
    assert outcomes.empty()
    quorate_memory_cluster.skip(30)
    assert outcomes.get(timeout=20) == "SUCCESS"
    assert (shop.RECEIPTS / "1001.txt").exists()
