"""A Celery application for tests with real workers. Each run of a task appends a line to a file."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from celery import Celery
from celery.exceptions import Reject
from kombu import Exchange, Queue
from kombu.common import Broadcast

from tests.support.trees import ROOT


def url_of(namesrv: str, namespace: str = "", *, keys: str = "", query: str = "") -> str:
    first, *others = namesrv.split(";")
    return ";".join([f"quorate://{keys}{first}/{namespace}{query}", *(f"quorate://{each}" for each in others)])


def make_app(url: str, folder: Path) -> Celery:
    app = Celery("tests", broker=url, backend=os.environ.get("TEST_BACKEND", f"file://{folder}"))
    app.conf.broker_transport = "quorate.celery:Transport"
    app.conf.task_acks_late = True
    app.conf.task_queues = [Queue("celery"), Queue("feeds", Exchange("news", "topic"), "feed.#"), Broadcast("all")]

    def note(line: object) -> None:
        with (folder / "runs").open("a") as file:
            file.write(f"{line}\n")

    @app.task(name="run", ignore_result=True, shared=False)
    def run(name, seconds=0.0):
        note(name)
        time.sleep(seconds)

    @app.task(name="add", shared=False)
    def add(a, b):
        return a + b

    @app.task(name="second_try", bind=True, shared=False)
    def second_try(self):
        if not self.request.retries:
            raise self.retry(countdown=0.1)
        return self.request.retries

    @app.task(name="requeued", bind=True, shared=False)
    def requeued(self):
        if not self.request.delivery_info["redelivered"]:
            raise Reject(requeue=True)
        return "redelivered"

    return app


def runs(folder: Path) -> Counter[str]:
    """Return how often the task `run` has started with each name."""
    path = folder / "runs"
    return Counter(path.read_text().split() if path.exists() else ())


def worker_command(name: str, *flags: str) -> list[str]:
    return [sys.executable, "-m", "celery", "-A", __name__, "worker", "-n", f"{name}@test", "-c", "2", *flags]


def worker_environment(url: str, folder: Path) -> dict[str, str]:
    return {**os.environ, "TEST_BROKER": url, "TEST_FOLDER": str(folder), "PYTHONPATH": str(ROOT)}


@contextmanager
def worker(url: str, folder: Path, name: str, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start a worker, and kill it with its children when the block ends."""
    command, environment = worker_command(name, *flags), worker_environment(url, folder)
    with subprocess.Popen(command, env=environment, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


if "TEST_FOLDER" in os.environ:
    app = make_app(os.environ["TEST_BROKER"], Path(os.environ["TEST_FOLDER"]))
