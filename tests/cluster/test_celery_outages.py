"""Celery while Raft groups are unavailable."""

from __future__ import annotations

import signal

import pytest
from kombu import pools

from quorate import QuorateError
from quorate.blocking import connect
from quorate.remoting.bodies import TopicConfig, decode_body
from quorate.remoting.codes import RequestCode
from tests.support.celery_app import heartbeats, make_app, runs, url_of, worker
from tests.support.cluster.harness import cluster, wait_for

pytestmark = pytest.mark.cluster
WAIT_S = 90


@pytest.fixture(autouse=True)
def fresh_connections():
    yield
    pools.reset()


def attributes_in(mq, address, topic):
    try:
        response = mq.admin.call(address, RequestCode.GET_TOPIC_CONFIG, {"topic": topic})
    except QuorateError:
        return {}
    return decode_body(response.body, TopicConfig).attributes


@pytest.mark.parametrize(
    ("outage", "lost"),
    [("no quorum", "broker-a"), ("no quorum", "broker-b"), ("down", "broker-b"), ("frozen", "broker-a")],
)
def test_a_new_worker_uses_the_reachable_raft_group_and_the_other_when_it_returns(tmp_path, outage, lost):
    with cluster(tmp_path / "data", "--no-restart", "--groups", "2") as running, connect(running.namesrv) as mq:
        url = url_of(running.namesrv)
        nodes = running.brokers()[:3] if lost == "broker-a" else running.brokers()[3:]
        address = "{}:{}".format(*running.address(nodes[0]))
        mq.admin.create_topic("celery-queue-away", raft_groups=[lost], attributes={"hold.unread": True})
        with make_app(url, tmp_path) as app:
            app.tasks["run"].apply_async(["away"], queue="away")
            app.tasks["run"].apply_async(["before"], queue="old")
        pools.reset()

        failed = nodes[1:] if outage == "no quorum" else nodes
        for name in failed:
            running.signal(name, signal.SIGSTOP) if outage == "frozen" else running.stop(name)
        with make_app(url, tmp_path) as app, worker(url, tmp_path, "a", "-P", "solo", "-Q", "away,old,new"):
            try:
                for queue in ("old", "new"):
                    app.tasks["run"].apply_async([queue], queue=queue)
                wait_for(lambda: {"old", "new"} <= runs(tmp_path).keys(), WAIT_S, "the reachable tasks")
                for _ in range(4):
                    assert app.control.ping(timeout=WAIT_S, limit=1) == [{"a@test": {"ok": "pong"}}]
            finally:
                for name in failed:
                    running.signal(name, signal.SIGCONT) if outage == "frozen" else running.restart(name)
            wait_for(lambda: {"away", "before"} <= runs(tmp_path).keys(), WAIT_S, "the tasks of the other group")
            kept = wait_for(lambda: attributes_in(mq, address, "celery-queue-new"), WAIT_S, "the new topic", 0.5)
            assert kept == {"message.type": "PRIORITY", "hold.unread": "true", "work.queue": "true"}
            wait_for(lambda: lost in mq.admin.route("celery-queue-new").members, WAIT_S, "its route")
            with make_app(url, tmp_path) as later:
                pools.reset()
                for number in range(20):
                    later.tasks["run"].apply_async([f"later{number}"], queue="new")
                assert later.control.ping(timeout=WAIT_S, limit=1) == [{"a@test": {"ok": "pong"}}]
            wait_for(lambda: len(runs(tmp_path)) == 24, WAIT_S, "all tasks")
            if outage != "down":  # the name server forgets the topics of a Raft group without a running node
                assert list(mq.admin.route("celery-queue-away").members) == [lost]


@pytest.mark.parametrize("stopped", [2, 3])
def test_a_worker_backs_off_while_no_raft_group_has_a_leader(tmp_path, stopped):
    with cluster(tmp_path / "data", "--no-restart") as running:
        url, log, nodes = url_of(running.namesrv), tmp_path / "log", running.brokers()[:stopped]
        for name in nodes:
            running.stop(name)
        log.touch()
        with make_app(url, tmp_path) as app, worker(url, tmp_path, "a", "-P", "solo", "--logfile", str(log)):
            wait_for(lambda: "again in 4.00 seconds" in (text := log.read_text()) or "Traceback" in text, WAIT_S, "it")
            for name in nodes:
                running.restart(name)
            assert "Traceback" not in log.read_text()
            running.leader()
            app.tasks["run"].delay("back")
            wait_for(lambda: runs(tmp_path), WAIT_S, "the task")
        assert "Traceback" not in log.read_text()


def test_a_worker_that_sends_events_obeys_sigterm_without_a_quorum(tmp_path):
    with (
        cluster(tmp_path / "data", "--no-restart") as running,
        make_app(url := url_of(running.namesrv), tmp_path) as app,
        worker(url, tmp_path, "a", "-E", "--heartbeat-interval", "1") as process,
    ):
        wait_for(lambda: app.control.ping(timeout=0.5, limit=1), WAIT_S, "the worker")
        for name in running.brokers():
            running.stop(name)
        before = heartbeats(tmp_path)
        wait_for(lambda: heartbeats(tmp_path) >= before + 2, WAIT_S, "the heartbeat after one that was not stored")
        process.terminate()
        assert process.wait(WAIT_S) == 0


def test_tasks_with_a_time_limit_run_on_the_gevent_pool_without_a_quorum(tmp_path):
    names = [str(number) for number in range(6)]
    with (
        cluster(tmp_path / "data", "--no-restart") as running,
        make_app(url := url_of(running.namesrv), tmp_path) as app,
    ):
        for name in names:
            app.tasks["run_early"].delay(name)
        with worker(url, tmp_path, "a", "-P", "gevent", "--time-limit", "5"):
            wait_for(lambda: runs(tmp_path), WAIT_S, "the first task")
            for name in running.brokers():
                running.signal(name, signal.SIGSTOP)
            try:
                wait_for(lambda: sorted(runs(tmp_path)) == names, WAIT_S, "the prefetched tasks")
            finally:
                for name in running.brokers():
                    running.signal(name, signal.SIGCONT)
