"""A Celery application for tests with real workers. Each run of a task appends a line to a file.

As a program, it is a producer that sends large tasks steadily.
"""

from __future__ import annotations

import base64
import ctypes
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from types import FunctionType

from celery import Celery
from celery.exceptions import Reject
from celery.signals import heartbeat_sent
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.utils.json import register_type

import quorate.celery  # noqa: F401
from tests.support.trees import TESTS

TASK_BYTES = 256 << 10
"""The size of the argument of each task that `send_steadily` sends."""
TASKS_PER_SECOND = 20
BACKLOG_MAX = 40
"""`send_steadily` pauses while this many tasks have not started, so that slow workers do not fill a small disk."""


def url_of(namesrv: str, namespace: str = "", *, keys: str = "", query: str = "") -> str:
    first, *others = namesrv.split(";")
    return ";".join([f"quorate://{keys}{first}/{namespace}{query}", *(f"quorate://{each}" for each in others)])


def make_app(url: str, folder: Path) -> Celery:
    app = Celery("tests", broker=url, backend=os.environ.get("TEST_BACKEND", f"file://{folder}"))
    app.conf.broker_transport_options = json.loads(os.environ.get("TEST_TRANSPORT_OPTIONS", "{}"))
    app.conf.update(json.loads(os.environ.get("TEST_SETTINGS", "{}")), task_acks_late=True)
    app.conf.task_queues = [Queue("celery"), Queue("feeds", Exchange("news", "topic"), "feed.#"), Broadcast("all")]

    register_type(FunctionType, "unpicklable", lambda _function: 0, lambda _value: lambda: None)

    def note(line: object) -> None:
        with (folder / "runs").open("a") as file:
            file.write(f"{line}\n")

    @app.task(name="run", ignore_result=True, shared=False)
    def run(name, seconds=0.0, padding=""):
        note(name)
        time.sleep(seconds)

    def hold_gil(name, seconds):
        note(name)
        ctypes.PyDLL(None).sleep(seconds)
        note(f"{name}-ended")

    app.task(hold_gil, name="hold_gil_late", ignore_result=True, shared=False)
    app.task(hold_gil, name="hold_gil_early", ignore_result=True, shared=False, acks_late=False)

    def wait_for_file(name):
        note(name)
        while not (folder / name).exists():
            time.sleep(0.02)

    app.task(wait_for_file, name="wait_late", ignore_result=True, shared=False)
    app.task(wait_for_file, name="wait_early", ignore_result=True, shared=False, acks_late=False)

    @app.task(name="kill_worker", ignore_result=True, shared=False, acks_late=False)
    def kill_worker():
        ctypes.PyDLL(None).kill(os.getpid(), signal.SIGKILL)

    @app.task(name="run_early", ignore_result=True, shared=False, acks_late=False)
    def run_early(name):
        run(name, 1)

    @app.task(name="fork", shared=False)
    def fork():
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[3])
        child.start()
        note("forked")
        child.join()
        return child.exitcode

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

    @app.task(name="rejected_once", ignore_result=True, shared=False)
    def rejected_once(name):
        note(name)
        if runs(folder)[name] == 1:
            raise Reject("no such customer", requeue=False)

    return app


def runs(folder: Path) -> Counter[str]:
    """Return how often the task `run` has started with each name."""
    path = folder / "runs"
    return Counter(path.read_text().split() if path.exists() else ())


def heartbeats(folder: Path) -> int:
    """Return how many heartbeats the workers have begun to send."""
    path = folder / "heartbeats"
    return path.stat().st_size if path.exists() else 0


def _count_heartbeat(**_details: object) -> None:
    with Path(os.environ["TEST_FOLDER"], "heartbeats").open("ab") as file:
        file.write(b".")


def send_steadily(app: Celery, folder: Path) -> None:
    """Send the tasks 0, 1, ... until the file `stop` exists, and add a byte to the file `sent` for each.

    The file `slow` cuts the rate to a fifth, and `half` to a half. Celery does not retry these sends, so the first one
    that fails raises.
    """
    padding = base64.b64encode(os.urandom(TASK_BYTES * 3 // 4)).decode()  # compression must not shrink it much
    with (folder / "sent").open("ab", buffering=0) as sent:
        while not (folder / "stop").exists():
            factor = 5 if (folder / "slow").exists() else 2 if (folder / "half").exists() else 1
            next_at = time.monotonic() + factor / TASKS_PER_SECOND
            if sent.tell() - sum(map(str.isdigit, runs(folder))) < BACKLOG_MAX:
                app.tasks["run"].apply_async([str(sent.tell())], {"padding": padding}, retry=False)
                sent.write(b".")
            time.sleep(max(0.0, next_at - time.monotonic()))


def worker_command(name: str, *flags: str, python: str = sys.executable) -> list[str]:
    return [python, "-m", "celery", "-A", __name__, "worker", "-n", f"{name}@test", "-c", "2", *flags]


def worker_environment(url: str, folder: Path) -> dict[str, str]:
    """Only `tests` is added to the path, so that the interpreter of an earlier release imports its own Quorate."""
    path = folder / "path"
    if not path.exists():
        path.mkdir()
        (path / "tests").symlink_to(TESTS)
    return {**os.environ, "TEST_BROKER": url, "TEST_FOLDER": str(folder), "PYTHONPATH": str(path)}


@contextmanager
def program(url: str, folder: Path, command: list[str], **options) -> Iterator[subprocess.Popen[bytes]]:
    """Start a process of this application, and kill it with its children when the block ends."""
    environment = worker_environment(url, folder)
    with subprocess.Popen(command, env=environment, cwd=folder, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def worker(
    url: str, folder: Path, name: str, *flags: str, python: str = sys.executable, **options
) -> AbstractContextManager[subprocess.Popen[bytes]]:
    return program(url, folder, worker_command(name, *flags, python=python), **options)


if "TEST_FOLDER" in os.environ:
    app = make_app(os.environ["TEST_BROKER"], Path(os.environ["TEST_FOLDER"]))
    heartbeat_sent.connect(_count_heartbeat)
    if __name__ == "__main__":
        send_steadily(app, Path(os.environ["TEST_FOLDER"]))
