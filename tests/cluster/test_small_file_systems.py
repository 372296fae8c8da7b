"""A held backlog survives outages and full disks, with real processes that each have a small real file system."""

import errno
import os
import random
import shutil
import subprocess
from collections import Counter
from contextlib import ExitStack, contextmanager

import pytest

import quorate
from dledger.limits import DRAIN_SEGMENTS
from quorate import blocking
from tests.support.cluster.harness import BROKERS, cluster, config_with, wait_for
from tests.support.cluster.harness import quorate as command

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a file system"),
]

SEGMENT_BYTES = 5 << 20
DISK_BYTES = 150 << 20
MESSAGE_BYTES = 100 << 10
WAIT_S = 180
FILLING = random.Random(0).randbytes(MESSAGE_BYTES)


@contextmanager
def small_cluster(tmp_path, **settings):
    data, config = tmp_path / "data", config_with(segment_bytes=SEGMENT_BYTES, **settings)
    with ExitStack() as stack:
        for name in BROKERS:
            (data / name).mkdir(parents=True)
            subprocess.run(
                ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES},mode=700", "tmpfs", data / name], check=True
            )
            stack.callback(subprocess.run, ["umount", "--lazy", data / name], check=True)
        running = stack.enter_context(cluster(data, "--no-restart", "--no-console", config=config))
        mq = stack.enter_context(blocking.connect(running.namesrv))
        for topic in ("held", "tasks"):
            mq.admin.create_topic(topic, queues=2, attributes={"work.queue": True})
            mq.admin.create_group(topic, topics=[topic])
        mq.admin.create_topic("events", queues=2)
        yield running, mq


def send(mq, topic, number):
    mq.send(topic, b"%d:" % number + FILLING)


def consume(mq, topic, count):
    """Finish messages until `count` different ones have arrived, and return their numbers."""
    numbers = set()
    with mq.subscribe(topic, group=topic) as inbox:
        while len(numbers) < count:
            message = inbox.receive(timeout=WAIT_S)
            assert message is not None, f"only {len(numbers)} of {count} messages of {topic} arrived"
            numbers.add(int(message.body.partition(b":")[0]))
            message.ack()
    return numbers


def pass_traffic(mq, sent, nbytes, held_share=0):
    """Send events and tasks, and finish the tasks. `sent` counts the messages of each topic."""
    rng = random.Random(sent.total())
    for _ in range(nbytes // MESSAGE_BYTES // 50):
        before = sent["tasks"]
        for topic in rng.choices(("held", "events", "tasks"), (held_share, 0.2, 0.8 - held_share), k=50):
            wait_for(lambda topic=topic: is_accepted(mq, topic, sent), WAIT_S, "an accepted send", 0.5)
        consume(mq, "tasks", sent["tasks"] - before)


def is_accepted(mq, topic, sent):
    try:
        send(mq, topic, sent[topic])
    except quorate.SendFailed as error:
        sent.error = str(error)
        return False
    sent[topic] += 1
    return True


class Sent(Counter):
    error = ""


def wait_caught_up(running):
    def is_level():
        brokers = [running.status()[name] for name in BROKERS]
        return all(each.get("log_state") == "serving" and each.get("lag_entries") == 0 for each in brokers)

    wait_for(is_level, WAIT_S, "all members have caught up", 1)


def fill_completely(folder):
    with (folder / "foreign").open("wb", buffering=0) as file, pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        for _ in range(DISK_BYTES // 4096):
            file.write(bytes(4096))


@pytest.mark.parametrize("deletes", [True, "auto"])
def test_a_backlog_of_a_third_of_the_disk_survives_traffic_a_long_outage_and_a_wipe(tmp_path, deletes):
    with small_cluster(tmp_path, delete_when_full=deletes) as (running, mq):
        sent = Sent()
        while sent["held"] * MESSAGE_BYTES < DISK_BYTES // 3:
            pass_traffic(mq, sent, SEGMENT_BYTES, held_share=0.5)
        away = next(name for name in BROKERS if name != running.leader())
        for is_wiped in (False, True):
            running.stop(away)
            pass_traffic(mq, sent, DISK_BYTES)
            for path in (running.data / away).iterdir() if is_wiped else ():
                shutil.rmtree(path) if path.is_dir() else path.unlink()
            running.restart(away)
            pass_traffic(mq, sent, DISK_BYTES // 4)
            wait_caught_up(running)
        running.run_json("raft", "transfer-leadership", "--to", away)
        assert consume(mq, "held", sent["held"]) == set(range(sent["held"]))


def test_by_default_a_full_disk_rejects_sends_loses_nothing_and_accepts_them_once_it_is_drained(tmp_path):
    with small_cluster(tmp_path) as (running, mq):
        sent = Sent()
        while is_accepted(mq, "held", sent):
            assert sent["held"] * MESSAGE_BYTES < DISK_BYTES
        wait_for(
            lambda: not is_accepted(mq, "held", sent) and "let the consumers catch up" in sent.error,
            WAIT_S,
            "the remedy",
        )
        for tool in ("status", "doctor"):
            said = command(tool, "--data", str(running.data), check=False).stdout
            assert "let the consumers catch up" in said and "consumer group held" in said, said
        # A disk this small keeps space for consuming, beside the last segment and what compaction needs.
        assert sent["held"] * MESSAGE_BYTES > DISK_BYTES - (DRAIN_SEGMENTS + 4) * SEGMENT_BYTES
        assert consume(mq, "held", sent["held"]) == set(range(sent["held"]))
        wait_for(lambda: is_accepted(mq, "held", sent), WAIT_S, "an accepted send", 0.5)


@pytest.mark.parametrize("full", ["follower", "leader", "all"])
def test_nodes_whose_disks_other_files_fill_completely_recover_by_themselves(tmp_path, full):
    with small_cluster(tmp_path) as (running, mq):
        sent, leader = Sent(), running.leader()
        while sent["held"] * MESSAGE_BYTES < DISK_BYTES // 2:
            assert is_accepted(mq, "held", sent), sent.error
        wait_caught_up(running)
        names = {"leader": [leader], "follower": [name for name in BROKERS if name != leader][:1], "all": BROKERS}[full]
        for name in names:
            fill_completely(running.data / name)
        while is_accepted(mq, "held", sent):
            assert sent["held"] * MESSAGE_BYTES < DISK_BYTES
        assert consume(mq, "held", sent["held"]) >= set(range(sent["held"] - 1))
        pass_traffic(mq, sent, 4 * SEGMENT_BYTES)
        wait_caught_up(running)
        folders = [running.data / name for name in names]
        wait_for(
            lambda: all(shutil.disk_usage(each).free > 0.15 * DISK_BYTES for each in folders), WAIT_S, "free space"
        )
