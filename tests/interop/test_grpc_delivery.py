"""Stock gRPC clients get every message in namespaces, from several Raft groups, and past frozen nodes."""

from __future__ import annotations

import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from attrs import evolve

from broker.pop.lease_service import EVIDENCE_WAIT_S
from tests.support.cluster.harness import BROKERS, cluster, wait_for
from tests.support.env import HANG_S
from tests.support.interop.grpc_drivers import GO, JAVA, NODE, PYTHON
from tests.support.interop.grpc_features import bodies, open_session, run_features, take, wait_for_count
from tests.support.interop.grpc_streams import Stream, wait_for_progress
from tests.support.interop.target import Target

pytestmark = [pytest.mark.interop, pytest.mark.timeout(600)]

CACHE_MESSAGES = {JAVA: 4_096, GO: 1_024, PYTHON: 1_024, NODE: 1_024}
FROZEN_S = 30
CATCH_UP_S = 60
SEND_EVERY_S = 0.05
"""Limits the backlog of a freeze to 600 messages, because Go's ordered consumer needs a round trip for each."""
WITH_NAMES = ("check_back", "dead_letter", "change_invisible_time", "recall", "normal", "push", "fifo", "transaction")
"""These features together make every call that names a topic or a group."""


@pytest.mark.parametrize("client", [JAVA, GO, PYTHON, NODE])
def test_clients_in_namespaces(two_groups, tmp_path, client):
    with open_session(two_groups, client, tmp_path) as session:
        outcomes = run_features(evolve(session, namespace="live"), WITH_NAMES)
        assert {name: outcome.detail for name, outcome in outcomes.items() if not outcome.ok} == {}
        sessions = [evolve(session, namespace=name) for name in ("live", "test")]
        for each in sessions:
            each.create()
            each.producer().send(each.namespace)
        assert [(bodies(take(each.simple(), 1)), each.stored()) for each in sessions] == [(["live"], 1), (["test"], 1)]


@pytest.mark.parametrize("client", [JAVA, GO, NODE])
def test_a_simple_consumer_polls_all_raft_groups_of_a_quiet_topic(two_groups, tmp_path, client):
    """Python is left out, because it chooses a queue at random for each call."""
    with open_session(two_groups, client, tmp_path) as session:
        session.create()
        producer, consumer, polls = session.producer(), session.simple(), []
        for number in range(12):
            producer.send(str(number))
            polls.append(1)
            while not (messages := consumer.receive()):
                polls[-1] += 1
            consumer.ack(*messages)
        assert max(polls) <= 2


@pytest.mark.parametrize("client", [JAVA, GO, PYTHON, NODE])
def test_clean_shutdowns_of_a_push_consumer_cost_no_attempt(target, tmp_path, client):
    """The listener is slow, so that each consumer shuts down with messages that it has fetched but not consumed."""
    delivered = []

    def listen(message):
        delivered.append(message)
        time.sleep(0.5)
        return "SUCCESS"

    with open_session(target, client, tmp_path) as session:
        session.create(retry_max_times=2)
        sent = []
        for _ in range(3):
            for _ in range(100):
                sent.append(str(len(sent)))
                session.mq.send(session.topic, sent[-1])
            count = len(delivered)
            consumer = session.consumer("push", listen)
            wait_for_count(delivered, count + 1)
            consumer.call("close")
        last = session.push()
        session.wait_for_no_lag()
        assert f"%DLQ%{session.group}" not in session.mq.admin.topics()
        assert {(one["body"], one["attempt"]) for one in delivered + last} == {(body, 1) for body in sent}


@pytest.mark.parametrize("client", CACHE_MESSAGES)
def test_a_push_consumer_whose_cache_is_full_gets_each_message_once(target, tmp_path, client):
    """The listeners block for longer than a receive's deadline, and than the broker's wait for the next receive."""
    resume, sent = threading.Event(), [f"{number:04}" for number in range(CACHE_MESSAGES[client] + 50)]
    with open_session(target, client, tmp_path) as session, ExitStack() as stack:
        stack.callback(resume.set)
        session.create()
        delivered = session.push(lambda _message: "SUCCESS" if resume.wait() else "FAILURE")
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda body: session.mq.send(session.topic, body), sent))
        time.sleep(EVIDENCE_WAIT_S + 5)
        resume.set()
        session.wait_for_no_lag()
        assert sorted(bodies(delivered)) == sent


def test_push_consumers_catch_up_after_each_node_was_frozen(tmp_path):
    stop = threading.Event()
    with cluster(tmp_path / "data") as running, ThreadPoolExecutor(4) as pool, ExitStack() as stack:
        sessions = [stack.enter_context(open_session(Target(running.namesrv, 1), one, tmp_path)) for one in (JAVA, GO)]
        kinds = [(session, kind) for session in sessions for kind in ("NORMAL", "FIFO")]
        streams = [Stream(evolve(session, word=kind), kind, "push") for session, kind in kinds]
        stack.callback(stop.set)
        senders = [pool.submit(stream.send, stop, SEND_EVERY_S) for stream in streams]
        seconds = {}
        for name in BROKERS:
            wait_for_progress(streams)
            running.signal(name, signal.SIGSTOP)
            time.sleep(FROZEN_S)
            running.signal(name, signal.SIGCONT)
            resumed = time.monotonic()
            for stream, count in [(stream, len(stream.acknowledged)) for stream in streams]:
                what = f"{stream.session.topic} after {name} was frozen"
                wait_for(lambda stream=stream, count=count: stream.is_complete(count), CATCH_UP_S, what, 0.5)
                seconds[what] = round(time.monotonic() - resumed, 1)
        stop.set()
        for sender in senders:
            sender.result()
        wait_for(lambda: all(stream.is_complete() for stream in streams), HANG_S, "every message", 0.5)
    print(json.dumps({"catch_up_s": seconds, "messages": [len(stream.acknowledged) for stream in streams]}))
    assert max(seconds.values()) <= CATCH_UP_S
    for stream in streams[1::2]:
        first_deliveries = list(dict.fromkeys(map(int, bodies(stream.delivered))))
        assert first_deliveries == sorted(first_deliveries)
