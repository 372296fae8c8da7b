"""The client works under gevent's monkey patching, and says what to do under eventlet's."""

from __future__ import annotations

import sys

import pytest
import trio

from tests.support.client.fake_cluster import Node, fake_cluster
from tests.support.env import HANG_S
from tests.support.env import test_env as make_env

GEVENT = "import gevent.monkey; gevent.monkey.patch_all"
EVENTLET = "import quorate.blocking, eventlet; eventlet.monkey_patch"
CONNECT = """
import sys, quorate.blocking
mq = quorate.blocking.connect(sys.argv[1].replace("127.0.0.1", "localhost"))
"""
ROUND_TRIP = """
with mq, mq.subscribe("t", group="g", start="first") as inbox:
    mq.send("t", "hello")
    print(inbox.receive().body.decode())
"""
COOPERATION = """
import gevent, quorate._bridge.first_attempt
quorate._bridge.first_attempt.LATE_AFTER_S = 1_000  # or the client's thread would end a wait that blocks the hub
with mq, mq.subscribe("t", group="g", start="first") as inbox:
    receiver = gevent.spawn(inbox.receive)
    gevent.sleep()  # it now waits for a message that only another greenlet can send
    mq.send_soon("t", "hello").result()
    print(receiver.get().body.decode())
    for _ in range(10):
        other = gevent.spawn(mq.send, "t", "pair", timeout=2_000)
        mq.send("t", "pair", timeout=2_000)
        other.get()
    gevent.joinall([gevent.spawn(mq.send, "t", "x") for _ in range(20)], raise_error=True)
"""
PROGRAM_CODE = """
import gevent, logging
hub, hubs = gevent.get_hub(), []

class Handler(logging.Handler):
    def emit(self, record):
        hubs.append(gevent.get_hub())

class Faulty(quorate.Hooks):
    def sending(self, sending):
        raise ValueError("the client logs this in its thread")

def handle(message):
    hubs.append(gevent.get_hub())
    inbox.stop()

logging.getLogger("quorate").addHandler(Handler())
with quorate.blocking.connect(sys.argv[1], hooks=[Faulty()]) as mq:
    mq.send_batch("t", ["hello"])
    with mq.subscribe("t", group="g", start="first") as inbox:
        inbox.run_handler(handle)
print([each is hub for each in hubs])
"""


def respond_in_pairs(node: Node) -> None:
    """Withhold the response to a message with the body "pair" until a second one arrives."""
    handle, held = node.handle, []

    def handle_in_pairs(connection, frame):
        if frame[2] != b"pair":
            handle(connection, frame)
        elif not held:
            held.append((connection, frame))
        else:
            for each in (held.pop(), (connection, frame)):
                handle(*each)
                each[0].flush()

    node.handle = handle_in_pairs


async def run(program: str) -> tuple[str, str]:
    """Return the program's output, and the last line of its errors."""
    async with fake_cluster(make_env(), nodes=1) as cluster:
        cluster.topics["t"] = 1
        (group,) = cluster.groups.values()
        respond_in_pairs(group.nodes[0])
        with trio.fail_after(HANG_S):
            command = [sys.executable, "-W", "ignore", "-c", program, cluster.namesrv]
            done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    return done.stdout.decode(), done.stderr.decode().strip().rpartition("\n")[2]


@pytest.mark.parametrize(
    "patch",
    [
        f"{GEVENT}()",
        f"import quorate.blocking; {GEVENT}()",
        f"{GEVENT}(); import quorate.celery",
        f"{GEVENT}(thread=False)",
    ],
)
async def test_other_greenlets_run_while_a_call_waits(patch: str) -> None:
    assert await run(patch + CONNECT + COOPERATION) == ("hello\n", "")


@pytest.mark.parametrize(
    "patch",
    [
        f"{GEVENT}()",
        f"{GEVENT}(); import quorate.hooks, quorate.celery",
        f"import quorate; {GEVENT}()",
        f"import quorate; {GEVENT}(); quorate.SendReceipt",
        f"import quorate.blocking; {GEVENT}()",
    ],
)
async def test_gevent_works_on_macos_although_it_removes_kqueue(patch: str) -> None:
    check = """
import select, trio
assert not hasattr(select, "kqueue") and "kqueue" in trio._core._run.TheIOManager.__module__
"""
    assert await run("import tests.support.client.macos; " + patch + CONNECT + ROUND_TRIP + check) == ("hello\n", "")


async def test_handlers_of_messages_and_of_logs_run_in_the_hub_of_the_program() -> None:
    assert await run(f"{GEVENT}()" + CONNECT + PROGRAM_CODE) == ("[True, True]\n", "")


@pytest.mark.parametrize(
    "program",
    [f"{EVENTLET}()" + CONNECT, f"{EVENTLET}(select=False)" + CONNECT, f"{EVENTLET}(); import quorate.celery"],
    ids=["connect", "threads", "celery"],
)
async def test_eventlet_is_refused_before_the_first_send(program: str) -> None:
    _, error = await run(program)
    assert error.startswith("RuntimeError: eventlet has monkey-patched")
    assert "(thread=False, select=False)" in error


@pytest.mark.parametrize("patch", [GEVENT, EVENTLET])
async def test_patching_without_threads_and_select_works(patch: str) -> None:
    assert await run(f"{patch}(thread=False, select=False)" + CONNECT + ROUND_TRIP) == ("hello\n", "")


TWO_WORKERS = """
import gevent

def take():
    messages = (each for each in inbox)
    return next(messages)

def work():
    message = take()
    print(gevent.spawn(inbox.receive, 0.3).get())

with mq, mq.subscribe("t", group="g", start="first", orderly=True) as inbox:
    mq.send("t", "hello")
    gevent.spawn(work).get()
    print(inbox.receive(timeout=20).body.decode())
"""


@pytest.mark.parametrize("patch", [f"{GEVENT}()", f"{GEVENT}(thread=False)"])
async def test_an_ordered_message_stays_with_its_greenlet_until_that_ends(patch: str) -> None:
    assert await run(patch + CONNECT + TWO_WORKERS) == ("None\nhello\n", "")


WATCHED_GREENLETS = """
import gevent, gevent.event

seen, is_busy, is_over = [], gevent.event.Event(), gevent.event.Event()

def handle_one(is_slow):
    messages = enumerate(inbox)
    for _, message in messages:
        seen.append(message.body)
        message.ack()
        if is_slow:
            is_busy.set()
            is_over.wait()
        break

def work():
    messages = enumerate(inbox)
    for _ in range(2):
        try:
            for _, message in messages:
                seen.append(message.body)
                if len(seen) == 1:
                    gevent.spawn(handle_one, False).get()  # another worker leaves its loop
                    raise OSError
                if len(seen) == 5:
                    break
        except OSError:
            other = gevent.spawn(handle_one, True)  # and begins one during this one's back-off
            is_busy.wait()
    is_over.set()
    other.get()

with mq, mq.subscribe("t", group="g", start="first") as inbox:
    for body in "abcd":
        mq.send("t", body)
    gevent.spawn(work).get()
print(seen.count(seen[0]))
"""


@pytest.mark.parametrize("patch", [f"{GEVENT}(thread=False)", f"{GEVENT}()"], ids=["control", "all"])
async def test_a_greenlet_that_leaves_its_loop_does_not_end_the_watch_of_another(patch):
    assert (await run(patch + CONNECT + WATCHED_GREENLETS))[0] == "2\n"
