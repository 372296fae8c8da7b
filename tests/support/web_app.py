"""A WSGI application that sends a task and a message for each request, and also while it loads.

A request for /NAME runs the task `run` with that name. The response has the process id and the message's id.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import quorate.blocking
from tests.support.celery_app import app

mq = quorate.blocking.connect(os.environ["TEST_NAMESRV"])


def send(name: str) -> str:
    app.tasks["run"].apply_async([name], countdown=0.01)
    return mq.send("web", name, timeout=60).message_id


def application(environ, start_response):
    name = environ["PATH_INFO"].strip("/")
    if name.startswith("held"):
        Path(os.environ["TEST_FOLDER"], name).touch()
    message_id = "-" if name == "ping" else send(name)
    start_response("200 OK", [])
    return [f"{os.getpid()} {message_id}".encode()]


def send_after_fork() -> None:
    send("loaded")
    Path(os.environ["TEST_FOLDER"], f"forked-{os.getpid()}").touch()


if "uwsgi" in sys.modules:
    sys.modules["uwsgi"].post_fork_hook = send_after_fork
for _ in range(3):  # the later sends open and use the calling thread's own connections
    send("loaded")
mq.transaction_producer("web", bool)  # this starts no call, but wakes the client's thread
