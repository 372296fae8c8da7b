"""Real Celery workers: malformed messages, `worker_disable_prefetch`, and their names."""

from __future__ import annotations

import json
from base64 import b64encode

import pytest
from kombu import pools

import quorate.blocking
from quorate._celery_format import DUE_MS, topic_name
from tests.support.celery_app import make_app, runs, url_of, worker
from tests.support.cluster.harness import wait_for
from tests.support.env import HANG_S


@pytest.fixture
def namespace(quorate_topic):
    return "n" + quorate_topic[-16:].replace("-", "_")


@pytest.fixture
def url(quorate_cluster, namespace):
    return url_of(quorate_cluster.namesrv, namespace)


@pytest.fixture
def topic(namespace):
    return topic_name(namespace, "queue", "celery")


@pytest.fixture
def app(url, tmp_path):
    with make_app(url, tmp_path) as made:
        yield made
    pools.reset()


@pytest.fixture
def mq(quorate_cluster):
    with quorate.blocking.connect(quorate_cluster.namesrv) as client:
        yield client


def envelope(payload='[["bad"], {}, {}]', *, outer=None, properties=None, route=("", "celery"), **headers):
    """Return the task `run` as the transport stores it, with some parts replaced."""
    delivery = {"exchange": route[0], "routing_key": route[1]}
    return json.dumps(
        {
            "body": b64encode(payload.encode()).decode(),
            "content-type": "application/json",
            "content-encoding": "utf-8",
            "headers": {"task": "run", "id": "1", **headers},
            "properties": {"body_encoding": "base64", "delivery_info": delivery, **(properties or {})},
            **(outer or {}),
        }
    )


def nested(depth):
    return "[" * depth + "]" * depth


MALFORMED = {
    "nesting": envelope(extra="NESTED").replace('"NESTED"', nested(100_000)),
    "nested-arguments": envelope(f"[{nested(100_000)}, {{}}, {{}}]"),
    "decimal": envelope(price={"__type__": "decimal", "__value__": "12,50"}),
    "uuid": envelope(user={"__type__": "uuid", "__value__": {"hex": 1}}),
    "not-base64": envelope(outer={"body": "abcde"}),
    "not-ascii": envelope(outer={"body": "é"}),
    "not-json": envelope("{"),
    "body-encoding": envelope(properties={"body_encoding": "rot13"}),
    "content-type": envelope(outer={"content-type": ["a"]}),
    "compression": envelope(compression="application/x-gzip"),
    "headers": envelope(outer={"headers": ["a"]}),
    "no-id": envelope(outer={"headers": {"task": "run"}}),
    "name": envelope(task=["run"]),
    "shadow": envelope(shadow=["run"]),
    "id": envelope(id=["1"]),
    "unknown-without-id": envelope(outer={"headers": {"task": "unknown"}}),
    "two-parts": envelope("[[], {}]"),
    "number": envelope("1"),
    "one-time-limit": envelope(timelimit=[1]),
    "text-time-limit": envelope(timelimit=["a", "b"]),
    "negative-time-limit": envelope(timelimit=[-1, -1]),
    "delayed-time-limit": envelope(timelimit=7, eta="2020-01-01T00:00:00+00:00"),
}
FAILING_IN_POOL = {
    "prefork": envelope('[["bad", 0, {"__type__": "unpicklable", "__value__": 0}], {}, {}]'),
    "gevent": envelope('[["bad"], {}, 7]'),
}


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_malformed_messages_become_dead_letters_and_the_worker_goes_on(app, url, mq, topic, namespace, tmp_path, pool):
    """The first two tasks fill the pool, so that some of the others start long after their delivery."""
    malformed = MALFORMED | {"in-pool": FAILING_IN_POOL[pool]}
    for name in ("first", "second"):
        app.tasks["run"].delay(name, 0.5)
    for key, body in malformed.items():
        mq.send(topic, body, key=key, priority=0)
    mq.send(topic, envelope('[["odd"], {}, {}]'), priority=0, properties={DUE_MS: "soon"})

    with worker(url, tmp_path, "a", "-P", pool, "--prefetch-multiplier", "20") as process:

        def is_done(name):
            assert process.poll() is None
            totals = mq.admin.group_progress(topic).totals
            return runs(tmp_path)[name] and (totals.lag, totals.dead_letters) == (0, len(malformed))

        wait_for(lambda: is_done("odd"), HANG_S, "the dead letters", 0.1)
        for exchange, key in (("celeryev", "worker.heartbeat"), ("celeryev", "worker.elect"), ("celery.pidbox", "")):
            for payload in ("{}", "1", "{"):
                body = envelope(payload, route=(exchange, key))
                mq.send(topic_name(namespace, "exchange", exchange), body, tag="key-worker")
        wait_for(lambda: app.control.ping(timeout=1, limit=1), HANG_S, "a reply")
        app.tasks["run"].delay("last")
        wait_for(lambda: is_done("last"), HANG_S, "the last task", 0.1)
        assert runs(tmp_path) == {"first": 1, "second": 1, "odd": 1, "last": 1}
        process.terminate()
        assert process.wait(HANG_S) == 0


@pytest.mark.parametrize(("pool", "task"), [("prefork", "wait_early"), ("threads", "wait_late")])
def test_without_prefetch_a_busy_worker_leaves_tasks_to_others(app, url, mq, topic, tmp_path, monkeypatch, pool, task):
    monkeypatch.setenv("TEST_SETTINGS", '{"worker_disable_prefetch": true}')
    for name in ("one", "two", "short", "next"):
        app.tasks[task].delay(name)
    with (tmp_path / "log").open("wb") as log, worker(url, tmp_path, "a", "-P", pool, stderr=log):
        wait_for(lambda: len(runs(tmp_path)) == 2, HANG_S, "a full pool")
        with app.connection_for_read() as other:
            message = wait_for(app.amqp.queues["celery"](other).get, HANG_S, "the short task")
            assert (message.payload[0], message.delivery_info["redelivered"]) == (["short"], False)
            message.ack()
        (tmp_path / "one").touch()
        wait_for(lambda: runs(tmp_path)["next"], HANG_S, "the next task")
    assert "disable_prefetch" not in (tmp_path / "log").read_text()


def test_a_worker_has_its_celery_name_and_warns_about_a_key_prefix(app, url, mq, topic, tmp_path, monkeypatch):
    monkeypatch.setenv("TEST_TRANSPORT_OPTIONS", '{"global_keyprefix": "staging", "deadletter_queue": "lost"}')
    app.tasks["run"].delay("stored without a prefix")
    with (tmp_path / "log").open("wb") as log, worker(url, tmp_path, "mail", "-P", "solo", stderr=log):
        wait_for(lambda: runs(tmp_path), HANG_S, "the task")
        (member,) = wait_for(lambda: mq.admin.describe_group(topic).members, HANG_S, "the member")
        assert member.client_id.startswith("mail@test#")
        wait_for(lambda: app.control.ping(timeout=1, limit=1), HANG_S, "a reply in spite of deadletter_queue")
    assert (tmp_path / "log").read_text().count("Quorate ignores the broker option global_keyprefix") == 1


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_dead_letter_has_the_reason_of_its_reject(app, url, mq, topic, tmp_path, pool):
    app.tasks["rejected_once"].delay("one")
    with worker(url, tmp_path, "a", "-P", pool):
        (letter,) = wait_for(lambda: mq.admin.dead_letters(topic), HANG_S, "the dead letter", 0.1)
    assert (letter.error_type, letter.error_text) == ("celery.exceptions.Reject", "no such customer")
