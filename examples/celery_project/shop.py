"""A Celery application that writes a receipt for each order."""

import os
from pathlib import Path

from celery import Celery

import quorate.celery  # noqa: F401 (makes quorate:// URLs known)

RECEIPTS = Path("receipts")

app = Celery("shop", broker=os.environ.get("BROKER_URL", "quorate://127.0.0.1:9876/shop"))
app.conf.task_acks_late = True  # the running tasks of a killed worker run again
app.conf.worker_disable_prefetch = True  # no task waits in a busy worker while another is idle


@app.task
def add_up(prices_in_cents: list[int]) -> int:
    return sum(prices_in_cents)


@app.task(autoretry_for=[OSError], retry_backoff=60, retry_jitter=False)
def write_receipt(cents: int, order: str) -> None:
    """Delivery is at least once, so a second run must change nothing: it writes the same file."""
    RECEIPTS.mkdir(exist_ok=True)
    (RECEIPTS / f"{order}.txt").write_text(f"Order {order}: {cents / 100:.2f}\n")
