"""Under gevent's or eventlet's monkey patching, the client either works or says what to do."""

from __future__ import annotations

import sys

import pytest
import trio

from tests.support.client.fake_cluster import fake_cluster
from tests.support.env import HANG_S
from tests.support.env import test_env as make_env

GEVENT = "import gevent.monkey; gevent.monkey.patch_all"
EVENTLET = "import quorate.blocking, eventlet; eventlet.monkey_patch"
PROGRAM = """
import sys, quorate.blocking
with quorate.blocking.connect(sys.argv[1]) as mq, mq.subscribe("t", group="g", start="first") as inbox:
    mq.send("t", "hello")
    print(inbox.receive().body.decode())
"""


async def run_after(patch: str) -> tuple[str, str]:
    """Return the program's output, and the last line of its errors."""
    async with fake_cluster(make_env(), nodes=1) as cluster:
        cluster.topics["t"] = 1
        with trio.fail_after(HANG_S):
            command = [sys.executable, "-W", "ignore", "-c", patch + PROGRAM, cluster.namesrv]
            done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    return done.stdout.decode(), done.stderr.decode().strip().rpartition("\n")[2]


@pytest.mark.parametrize(
    ("patch", "library"),
    [
        (f"{GEVENT}()", "gevent"),
        (f"import quorate.blocking; {GEVENT}(aggressive=False)", "gevent"),
        (f"{GEVENT}(thread=False)", "gevent"),
        (f"{EVENTLET}()", "eventlet"),
        (f"{EVENTLET}(select=False)", "eventlet"),
    ],
)
async def test_the_error_names_the_library_and_the_remedy(patch: str, library: str) -> None:
    _, error = await run_after(patch)
    assert error.startswith(f"RuntimeError: {library} has monkey-patched")
    assert "(thread=False, select=False)" in error


@pytest.mark.parametrize("patch", [GEVENT, EVENTLET])
async def test_the_suggested_remedy_works(patch: str) -> None:
    assert await run_after(f"{patch}(thread=False, select=False)") == ("hello\n", "")
