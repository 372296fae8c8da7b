"""Celery with real workers on a real cluster."""

from __future__ import annotations

import subprocess
import time
import tomllib

import pytest
import trio
from celery import chain
from kombu import Exchange, Queue, pools

from quorate import AccessDenied, CertificateError
from quorate.blocking import connect
from quorate.remoting.message import PROPERTY_PRIORITY
from tests.support.celery_app import make_app, runs, url_of, worker, worker_command, worker_environment
from tests.support.cluster.harness import cluster, quorate, wait_for
from tests.support.cluster.workload import delayed_messages
from tests.support.released import celery_sample

pytestmark = pytest.mark.cluster
WAIT_S = 120


@pytest.fixture(autouse=True)
def fresh_connections():
    """kombu pools connections by URL for the whole process, and a later cluster may get the same ports."""
    yield
    pools.reset()


@pytest.fixture
def running(tmp_path):
    with cluster(tmp_path / "data") as found:
        yield found


def wait_for_workers(app, count):
    wait_for(lambda: len(app.control.ping(timeout=0.5, limit=count)) == count, WAIT_S, f"{count} workers")


def result_of(signature, **options):
    return signature.apply_async(**options).get(WAIT_S, interval=0.05)


@pytest.mark.parametrize("pool", [pytest.param("prefork", marks=pytest.mark.smoke), "threads", "solo", "gevent"])
def test_a_worker_runs_tasks_obeys_commands_and_sends_events(running, tmp_path, pool):
    url = url_of(running.namesrv)
    with make_app(url, tmp_path) as app, worker(url, tmp_path, "a", "-E", "-P", pool, "--without-mingle") as process:
        add, run = app.tasks["add"], app.tasks["run"]
        assert result_of(chain(add.s(1, 2), add.s(3))) == 6
        assert result_of(app.tasks["second_try"].s()) == 1
        assert result_of(app.tasks["requeued"].s()) == "redelivered"
        assert result_of(add.s(2, 2), exchange="news", routing_key="feed.import") == 4
        assert app.control.ping(timeout=WAIT_S, limit=1) == [{"a@test": {"ok": "pong"}}]

        events = []
        with app.connection() as connection:
            receiver = app.events.Receiver(connection, {"*": events.append}, routing_key="task.#")
            receiver.on_consume_ready = lambda *_, **__: run.apply_async(["watched"], task_id="watched")
            for _ in receiver.itercapture(timeout=WAIT_S):
                if any((event["type"], event["uuid"]) == ("task-succeeded", "watched") for event in events):
                    break

        app.control.shutdown()
        assert process.wait(WAIT_S) == 0
        with app.connection() as connection:
            assert connection.default_channel.queue_declare("celery", passive=True).message_count == 0
    assert runs(tmp_path) == {"watched": 1}


def sender_of(mq, sample):
    """Create the topics of a sample, and return a function that sends its messages by name."""

    def send(*names):
        for each in map(sample["messages"].get, names):
            properties = dict(each["properties"])
            tag, priority = properties.pop("TAGS", None), properties.pop(PROPERTY_PRIORITY, None)
            options = {"tag": tag, "key": properties.pop("KEYS", None), "priority": priority and int(priority)}
            mq.send(each["topic"], each["body"], properties=properties, **options)

    for topic, config in sample["topics"].items():
        mq.admin.create_group(topic)
        mq.admin.create_topic(topic, **config)
    return send


@pytest.mark.parametrize("release", ["v5", "v6", "v7", "v8"])
def test_a_worker_runs_the_tasks_that_an_earlier_release_sent(running, tmp_path, release):
    url, sample = url_of(running.namesrv), celery_sample(release)
    with connect(running.namesrv) as mq, make_app(url, tmp_path) as app:
        send = sender_of(mq, sample)
        delayed_before = len(trio.run(delayed_messages, running.namesrv))
        send("plain", "eta", "far-eta", "retry", "priority")
        with worker(url, tmp_path, "a", "-P", "solo"):
            wait_for_workers(app, 1)
            assert app.AsyncResult("retry").get(WAIT_S, interval=0.05) == 1
            send("exchange", "broadcast", "revoke")
            wait_for(lambda: len(runs(tmp_path)) == 5, WAIT_S, "the tasks")
            wait_for(
                lambda: app.control.inspect(limit=1).revoked() == {"a@test": ["revoked"]}, WAIT_S, "the revocation"
            )
            assert app.control.inspect(limit=1, timeout=WAIT_S).scheduled() == {"a@test": []}
        delayed = trio.run(delayed_messages, running.namesrv)
        assert [each.topic for each in delayed[delayed_before:]] == ["celery-queue-celery"]
    assert next(iter(runs(tmp_path))) == "priority"
    assert runs(tmp_path) == dict.fromkeys(["priority", "plain", "eta", "exchange", "broadcast"], 1)


def test_a_durable_fanout_queue_gets_one_of_the_two_copies_that_release_0_7_sent(running, tmp_path):
    received, sample = [], celery_sample("v8")
    copy = sample["messages"]["fanout-copy"]
    # This copy is stored in another queue's topic, so it is delivered. It shows that the first one has been read.
    body = copy["body"].replace('"fanout"', '"later"').replace('["feeds"]', '["other"]')
    sample["messages"]["later"] = {**copy, "body": body}

    def note(_body, message):
        received.append(message.headers["id"])
        message.ack()

    with connect(running.namesrv) as mq, make_app(url_of(running.namesrv), tmp_path) as app:
        send, queue = sender_of(mq, sample), Queue("feeds", Exchange("everyone", "fanout"))
        with app.connection() as connection, connection.Consumer(queue, callbacks=[note]):
            send("fanout", "fanout-copy", "later")
            while not {"fanout", "later"} <= set(received):
                connection.drain_events(timeout=WAIT_S)
    assert sorted(received) == ["fanout", "later"]


def test_a_new_worker_learns_which_tasks_are_revoked(running, tmp_path):
    url = url_of(running.namesrv)
    with make_app(url, tmp_path) as app, worker(url, tmp_path, "a", "-Q", "feeds"):
        wait_for_workers(app, 1)
        app.tasks["run"].delay("revoked").revoke(wait=True, timeout=1)
        app.tasks["run"].delay("kept")
        with worker(url, tmp_path, "b", "-Q", "celery", "-P", "solo"):
            assert wait_for(lambda: runs(tmp_path), WAIT_S, "a task") == {"kept": 1}


@pytest.mark.parametrize(
    ("flags", "backend", "reason"),
    [
        (["-P", "eventlet"], "disabled", "does not support the eventlet pool"),
        ([], "rpc://", "does not support the result backend rpc://"),
    ],
)
def test_a_worker_with_unsupported_settings_exits_with_the_reason(running, tmp_path, flags, backend, reason):
    environment = worker_environment(url_of(running.namesrv), tmp_path) | {"TEST_BACKEND": backend}
    ran = subprocess.run(worker_command("a", *flags), env=environment, capture_output=True, text=True, timeout=WAIT_S)
    assert ran.returncode == 1 and reason in ran.stderr and "Traceback" not in ran.stderr, ran.stderr


def test_a_worker_with_an_invalid_transport_option_exits_with_the_reason(running, tmp_path):
    environment = worker_environment(url_of(running.namesrv), tmp_path) | {"TEST_TRANSPORT_OPTIONS": '{"max_pause": 0}'}
    ran = subprocess.run(worker_command("a"), env=environment, capture_output=True, text=True, timeout=WAIT_S)
    assert ran.returncode == 1 and "max_pause must be 1 to" in ran.stderr and "Traceback" not in ran.stderr, ran.stderr


def test_the_child_of_a_task_on_the_gevent_pool_runs_and_takes_no_tasks(running, tmp_path):
    url = url_of(running.namesrv)
    with make_app(url, tmp_path) as app, worker(url, tmp_path, "a", "-P", "gevent"):
        forked = app.tasks["fork"].delay()
        wait_for(lambda: runs(tmp_path), WAIT_S, "the fork")
        for number in range(6):
            app.tasks["run"].delay(number)
        assert forked.get(WAIT_S, interval=0.05) == 0
        wait_for(lambda: len(runs(tmp_path)) == 7, WAIT_S, "the other tasks")
        assert set(runs(tmp_path).values()) == {1}


def test_users_with_the_rights_of_the_guide_work_over_tls(tmp_path):
    with cluster(tmp_path / "data", secure=True) as running:

        def url_for(user, *rules):
            admin, path = ("--data", str(running.data)), tmp_path / f"{user}.toml"
            quorate("user", "create", user, "--out", str(path), *admin)
            for rule in rules:
                quorate("acl", "grant", user, *rule.split(), *admin)
            keys = f"{user}:{tomllib.loads(path.read_text())['secret_key']}@"
            return url_of(running.namesrv, "shop", keys=keys, query=f"?ssl_ca_certs={running.ca}")

        web = url_for("web", "Topic:shop-queue-* Pub")
        full = url_for("tasks", "Topic:shop-* Pub Sub Create Delete", "Group:shop-* Sub Create")
        with make_app(web, tmp_path) as app, pytest.raises(AccessDenied, match=r"shop-queue-celery.*Create on both"):
            app.tasks["run"].delay("denied")
        with make_app(web.replace("web:", "web:x"), tmp_path) as app, pytest.raises(AccessDenied) as wrong_key:
            app.tasks["run"].delay("denied")
        assert "secret key is wrong" in str(wrong_key.value) and "Create" not in str(wrong_key.value)
        untrusting = web.replace(f"ssl_ca_certs={running.ca}", "ssl_cert_reqs=required")
        with make_app(untrusting.replace("/shop", "/other"), tmp_path) as app, pytest.raises(CertificateError):
            app.tasks["run"].delay("untrusted")
        with make_app(full, tmp_path) as app, worker(full, tmp_path, "a"):
            assert result_of(app.tasks["requeued"].s()) == "redelivered"
            wait_for_workers(app, 1)
            assert full.split(":")[2].split("@")[0] not in str(app.control.inspect(limit=1).stats())
            with make_app(web, tmp_path) as producer:
                assert result_of(producer.tasks["add"].s(1, 2)) == 3
            assert app.control.purge() == 0


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_10_000_tasks_all_run_while_leaders_and_workers_are_killed(running, tmp_path):
    url, names = url_of(running.namesrv), [str(number) for number in range(10_000)]
    with make_app(url, tmp_path) as app, worker(url, tmp_path, "steady"):
        for part in range(5):
            with worker(url, tmp_path, f"killed{part}"):
                wait_for_workers(app, 2)
                leader = running.leader()
                pid = running.pid(leader)
                for number, name in enumerate(names[part::5]):
                    app.tasks["run"].apply_async([name, 0.02], countdown=8 if number % 10 == 0 else None)
                    if number == 1_000:
                        running.kill(leader)
            running.wait_restarted(leader, pid)
        wait_for(lambda: len(runs(tmp_path)) == len(names), 300, "every task", every_s=1)
    assert set(runs(tmp_path)) == set(names)
    print(f"{runs(tmp_path).total() - len(names)} repeated runs")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_task_of_10_minutes_and_a_countdown_of_10_minutes_each_run_once(running, tmp_path):
    url = url_of(running.namesrv)
    with make_app(url, tmp_path) as app, worker(url, tmp_path, "a"), worker(url, tmp_path, "b"):
        wait_for_workers(app, 2)
        sent_at = time.time()
        app.tasks["run"].delay("long", 600)
        app.tasks["run"].apply_async(["late"], countdown=600)
        wait_for(lambda: runs(tmp_path)["long"], WAIT_S, "the long task")
        assert app.control.inspect(limit=2, timeout=WAIT_S).scheduled() == {"a@test": [], "b@test": []}
        running.kill("leader")
        wait_for(lambda: runs(tmp_path)["late"], 600 + WAIT_S, "the countdown", every_s=0.2)
        assert time.time() >= sent_at + 600
        # Without lag, no message is left that could be delivered again.
        wait_for(lambda: running.run_json("group", "describe", "celery-queue-celery")["lag"] == 0, WAIT_S, "no lag", 1)
    assert runs(tmp_path) == {"long": 1, "late": 1}
