"""Stock gRPC clients keep working when the leader of the only Raft group is killed and stays down."""

from __future__ import annotations

import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from attrs import evolve

from tests.support.cluster.harness import cluster, config_with, wait_for
from tests.support.env import HANG_S
from tests.support.interop.grpc_drivers import CLIENTS
from tests.support.interop.grpc_features import bodies, open_session, start_slow_listener, take
from tests.support.interop.grpc_streams import Stream, longest_gap, make_leader, wait_for_progress
from tests.support.interop.target import Target

pytestmark = [pytest.mark.interop, pytest.mark.timeout(600)]

FIRST = "n0"
"""Routes list this node first, so its death also breaks the clients' connections."""
SEND_GAP_S = 2
RECEIVE_GAP_S = 3


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("leader", [FIRST, "n2"])
def test_the_leader_is_killed_for_good(tmp_path, client, leader):
    stop_sending, stop_receiving = threading.Event(), threading.Event()
    with (
        cluster(tmp_path / "data", "--no-restart") as running,
        ThreadPoolExecutor(6) as pool,
        open_session(Target(running.namesrv, 1), client, tmp_path) as session,
    ):
        make_leader(running, leader)
        kinds = [("NORMAL", "push"), ("FIFO", "push"), ("NORMAL", "simple")]
        streams = [Stream(evolve(session, word="_".join(kind)), *kind) for kind in kinds]
        senders = [pool.submit(stream.send, stop_sending) for stream in streams]
        for stream in streams:
            pool.submit(stream.receive, stop_receiving)
        try:
            wait_for_progress(streams)
            killed_at = time.monotonic()
            running.signal(leader, signal.SIGKILL)
            wait_for_progress(streams)
            stop_sending.set()
            for sender in senders:
                sender.result()
            # A message whose response died with the leader returns after its invisible time, which is up to 60 s.
            wait_for(lambda: all(stream.is_complete() for stream in streams), 2 * HANG_S, "every message", 0.1)
        finally:
            stop_sending.set()
            stop_receiving.set()
        assert running.pid(leader) is None
        stored = {stream.name: stream.session.stored() for stream in streams}

    send_gaps = {stream.name: longest_gap(stream.acknowledged, killed_at) for stream in streams}
    receive_gaps = {
        stream.name: longest_gap(
            [one["at"] for one in stream.delivered if one["at"] < stream.acknowledged[-1]], killed_at
        )
        for stream in streams
    }
    print(json.dumps({"client": client, "send_gap_s": send_gaps, "receive_gap_s": receive_gaps}))
    assert [error for stream in streams for error in stream.errors] == []
    assert stored == {stream.name: len(stream.acknowledged) for stream in streams}
    # Delivery is at least once, so only the first delivery of each message has to be in order.
    ordered = list(dict.fromkeys(map(int, bodies(streams[1].delivered))))
    assert ordered == sorted(ordered)
    assert max(send_gaps.values()) <= SEND_GAP_S
    assert max(receive_gaps.values()) <= RECEIVE_GAP_S


def leave_work_open(session):
    """Open a transaction and receive a message. Return a function that commits the one and acknowledges the other."""
    session.create("MIXED")
    producer, consumer = session.producer(), session.simple()
    producer.send("received")
    [message] = take(consumer, 1, ack=False, invisible_s=600)
    receipt = producer.send("committed", mode="transaction")

    def finish():
        producer.call("commit", ref=receipt["ref"])
        consumer.ack(message)
        assert bodies(take(consumer, 1)) == ["committed"]
        session.wait_for_no_lag()

    return finish


def test_handles_transactions_and_slow_listeners_survive_the_leader(tmp_path):
    """The clients run concurrently, because each waits for 100 s."""
    no_check_backs = config_with(transaction_timeout_ms=600_000)
    with cluster(tmp_path / "data", "--no-restart", config=no_check_backs) as running, ExitStack() as stack:
        make_leader(running, FIRST)
        pool = stack.enter_context(ThreadPoolExecutor(len(CLIENTS)))
        sessions = [stack.enter_context(open_session(Target(running.namesrv, 1), one, tmp_path)) for one in CLIENTS]
        finishers = [leave_work_open(session) for session in sessions]
        listeners = [start_slow_listener(evolve(session, word=f"slow_{session.word}")) for session in sessions]
        running.stop(FIRST)
        running.leader(other_than=FIRST)
        list(pool.map(lambda finish: finish(), finishers))
        list(pool.map(lambda finish: finish(), listeners))
