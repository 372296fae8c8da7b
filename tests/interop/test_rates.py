"""Stock consumers keep their group's `consume.rate`, and see no error."""

import subprocess
import time
from contextlib import ExitStack
from itertools import islice

import pytest

from tests.support.interop.grpc_drivers import GO, JAVA
from tests.support.interop.grpc_features import open_session, wait_for_count
from tests.support.interop.programs import java_command

pytestmark = [pytest.mark.interop, pytest.mark.timeout(600)]

RATE = 100
WARM_UP, MEASURED = 500, 2_000


def prepare(mq, topic, group):
    mq.admin.create_topic(topic)
    mq.admin.create_group(group, attributes={"consume.rate": RATE})
    for number in range(2 * (WARM_UP + MEASURED)):
        mq.send_soon(topic, str(number))
    mq.flush()


def check(times, home, *failures):
    rate = MEASURED / (times[WARM_UP + MEASURED - 1] - times[WARM_UP - 1])
    print(f"{rate:.1f} messages a second")
    assert rate == pytest.approx(RATE, rel=0.1)
    lines = [line for path in home.rglob("*.log") for line in path.read_text().splitlines()]
    assert lines and [line for line in lines if any(each in line for each in failures)] == []


@pytest.mark.parametrize("version", ["4.9.8", "5.3.3"])
def test_a_java_push_consumer(target, tmp_path, suffix, version):
    topic = f"Rate_{suffix}_{version[0]}"
    with target.connect() as mq, ExitStack() as stack:
        prepare(mq, topic, topic)
        command = [*java_command(version, "Counting", tmp_path), target.namesrv, topic, topic]
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(process.kill)
        lines = (line for line in process.stdout if line.startswith("queue "))
        queues, times = zip(*((line, time.monotonic()) for line in islice(lines, WARM_UP + MEASURED)), strict=True)
    assert len(set(queues[WARM_UP:])) == 4
    check(times, tmp_path, "pull request exception", "pullKernelImpl exception", "offset illegal")


@pytest.mark.parametrize("client", [JAVA, GO])
def test_two_grpc_push_consumers(target, tmp_path, client):
    with open_session(target, client, tmp_path) as session:
        prepare(session.mq, session.topic, session.group)
        times = []
        for _ in range(2):
            delivered = session.push(lambda _message: times.append(time.monotonic()) or "SUCCESS")
        wait_for_count(times, WARM_UP + MEASURED)
        assert delivered and {message["attempt"] for message in delivered} == {1}
    check(times, tmp_path, "Exception raised during message reception", "exception raised during message reception")
