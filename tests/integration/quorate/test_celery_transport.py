"""The kombu transport against a real cluster, without workers."""

from __future__ import annotations

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery, group
from kombu import Connection, Consumer, Exchange, Producer, Queue, binding, pools
from kombu.common import Broadcast
from kombu.exceptions import OperationalError
from kombu.transport.virtual.base import UndeliverableWarning

import quorate.blocking
import quorate.producer
from quorate._admin.requests import AdminRequests
from quorate.celery import _receiver, _session
from quorate.celery._url import settings_of
from quorate.cluster.doctor import check_retention
from quorate.remoting.codes import RequestCode
from quorate.runtime.system.ports import take_ports
from tests.support.broker.native_rig import note_calls
from tests.support.celery_app import url_of
from tests.support.cluster.harness import wait_for
from tests.support.env import HANG_S

JOBS = Queue("jobs.1")


@pytest.fixture
def url(quorate_cluster, quorate_topic):
    return url_of(quorate_cluster.namesrv, "n" + quorate_topic[-16:].replace("-", "_"))


@pytest.fixture
def connection(url):
    with Connection(url) as opened:
        yield opened


@pytest.fixture
def mq(quorate_cluster):
    with quorate.blocking.connect(quorate_cluster.namesrv) as client:
        yield client


def topic_of(connection, queue=JOBS):
    return connection.transport.topic("queue", queue.name)


def put(connection, *bodies, queue=JOBS, **options):
    for body in bodies:
        Producer(connection).publish(body, routing_key=queue.name, declare=[queue], **options)


def size(connection, queue=JOBS):
    return queue(connection).queue_declare(passive=True).message_count


def get(connection, queue=JOBS):
    return wait_for(queue(connection).get, HANG_S, "a message")


def consume(connection, *queues, **options):
    """Start a consumer, and return a function that waits for its next message."""
    found = []
    Consumer(connection, list(queues), on_message=found.append, **options).consume()

    def receive():
        connection.drain_events(timeout=HANG_S)
        return found.pop()

    return receive


def test_a_queue_is_a_held_topic_that_delivers_by_priority_and_then_in_order(connection, mq):
    put(connection, "a", "b")
    put(connection, "urgent", priority=200)
    put(connection, "soon", priority=3)
    assert mq.admin.topic_config(topic_of(connection)).attributes["hold.unread"] == "true"
    assert size(connection) == 4
    assert [get(connection).payload for _ in range(4)] == ["urgent", "soon", "a", "b"]
    assert JOBS(connection).get() is None


def test_a_queue_that_no_worker_has_read_has_a_lag(connection, mq):
    put(connection, *range(12))
    (row,) = mq.admin.group_lags([topic_of(connection)])
    assert (row.lag, mq.admin.describe_group(row.group).lag) == (12, 12)
    assert ["nobody consumes its 12" in each.text for each in check_retention([row])] == [True]


def test_a_work_queue_that_an_operator_has_created_is_left_as_it_is(connection, mq):
    connection.connect()
    mq.admin.create_topic(topic := topic_of(connection), attributes={"work.queue": True})
    put(connection, "a")
    assert mq.admin.topic_config(topic).attributes == {"work.queue": "true"}


def test_finished_tasks_do_not_run_again_after_their_group_is_deleted(connection, url, mq):
    put(connection, *range(20))
    topic = topic_of(connection)
    with Connection(url) as worker:
        for _ in range(20):
            get(worker).ack()
    wait_for(lambda: mq.admin.describe_group(topic).lag == 0, HANG_S, "the acknowledgements")
    put(connection, "waiting")
    mq.admin.delete_group(topic)
    with Connection(url) as worker:
        assert get(worker).payload == "waiting"
        assert JOBS(worker).get() is None


def test_a_consumer_leaves_what_exceeds_its_prefetch_count_to_others(connection, url):
    put(connection, *range(5))
    receive = consume(connection, JOBS, prefetch_count=2)
    first, _ = receive(), receive()
    with Connection(url) as other:
        assert [get(other).payload for _ in range(2)] == [2, 3]
        first.ack()
        assert receive().payload == 4


def test_a_backlog_is_popped_in_batches_of_half_the_prefetch_count(connection, monkeypatch):
    monkeypatch.setattr(_receiver, "GATHER_S", 2 * HANG_S)
    monkeypatch.setattr(_receiver, "TURN_S", 2 * HANG_S)
    pops = note_calls(monkeypatch, _receiver.PopMember, "_take")
    put(connection, *range(16))
    receive = consume(connection, JOBS, prefetch_count=8)
    held = [receive() for _ in range(8)]
    for _ in range(2):
        for _ in range(4):
            held.pop(0).ack()
            size(connection)  # a round trip, in which the consumer could pop
        held += [receive() for _ in range(4)]
    assert [len(found) for _member, _poller, found in pops] == [8, 4, 4]


@pytest.mark.parametrize("value", [datetime(2030, 1, 2, tzinfo=UTC), float("inf"), 10**30, "\ud800"], ids=ascii)
def test_a_header_arrives_as_kombu_would_decode_it(connection, value):
    put(connection, "a", headers={"value": value})
    assert get(connection).headers["value"] == value


def test_queues_share_the_prefetch_count_in_turn(connection):
    other = Queue("other")
    put(connection, *"a" * 50)
    put(connection, "b", queue=other)
    receive = consume(connection, JOBS, other, prefetch_count=1)
    wait_for(
        lambda: all(feed.member.queues for feed in connection.default_channel._receiver.feeds.values()), HANG_S, ""
    )
    bodies = []
    while "b" not in bodies:
        (message := receive()).ack()
        bodies.append(message.payload)
    assert len(bodies) < 10


def test_a_message_that_reaches_a_full_consumer_goes_to_another(connection, url):
    other = Queue("other")
    receive = consume(connection, JOBS, other, prefetch_count=1)
    with pytest.raises(TimeoutError):
        connection.drain_events(timeout=0.2)
    put(connection, "long")
    receive()
    put(connection, "next", queue=other)
    with Connection(url) as second:
        assert get(second, other).payload == "next"


def test_requeues_and_closed_connections_cost_no_attempt(connection, url, mq):
    put(connection, "a")
    get(connection).requeue()
    with Connection(url) as other:
        assert get(other).delivery_info["redelivered"]
    topic = topic_of(connection)
    with mq.subscribe(topic, group=topic, pop=True, start="first") as inbox:
        assert inbox.receive(HANG_S).reconsume_times == 0


def test_rejected_and_foreign_messages_become_dead_letters(connection, mq):
    put(connection, "a")
    get(connection).reject()
    mq.send(topic_of(connection), "not an envelope", priority=0)
    put(connection, "b")
    assert get(connection).payload == "b"
    assert mq.admin.group_progress(topic_of(connection)).totals.dead_letters == 2


def test_a_callback_outside_a_worker_raises_its_own_error(connection):
    put(connection, "a")
    with Consumer(connection, [JOBS], on_message=lambda _: 1 / 0), pytest.raises(ZeroDivisionError):
        connection.drain_events(timeout=HANG_S)


def test_ignored_queue_arguments_cause_warnings(connection, caplog):
    put(connection, "a", queue=Queue("limited", message_ttl=5, max_priority=255))
    consume(connection, Queue("own", Exchange("events"), "own", durable=False, auto_delete=True, message_ttl=5))
    assert sorted(each.partition(":")[0] for each in caplog.messages if "ignores" in each) == [
        f"Quorate ignores the argument {name} of queue limited" for name in ("x-max-priority", "x-message-ttl")
    ]


def test_the_features_of_exchanges_that_only_rabbitmq_has_are_named(connection, caplog):
    exchange = Exchange("routed", arguments={"alternate-exchange": "others"})
    Queue("single", exchange, exclusive=True)(connection.default_channel).declare()
    assert "the argument alternate-exchange of exchange routed" in caplog.text
    assert "the argument exclusive of queue single" in caplog.text
    with pytest.raises(quorate.InvalidArgument, match="use direct, topic or fanout"):
        Exchange("matched", "headers")(connection.default_channel).declare()


def test_the_options_deadletter_queue_and_body_encoding_lose_nothing(url):
    options = {"deadletter_queue": JOBS.name, "body_encoding": "utf-8"}
    with Connection(url, transport_options=options) as connection:
        with pytest.warns(UndeliverableWarning):
            Producer(connection, Exchange("news", "topic")).publish(b"\xff", routing_key="a", headers={"task": "run"})
        assert get(connection).body == b"\xff"


def test_a_resent_dead_letter_is_delivered_again(connection, mq):
    put(connection, "a")
    get(connection).reject()
    assert mq.admin.resend_dead_letters(topic_of(connection)) == 1
    assert get(connection).payload == "a"


def test_the_broker_holds_a_task_until_its_eta_even_beyond_the_longest_delay(connection, monkeypatch):
    monkeypatch.setattr(_session, "NEAR_MS", 0)
    monkeypatch.setattr(_session, "FAR_MS", 300)
    receive = consume(connection, JOBS)
    eta = datetime.now(UTC) + timedelta(seconds=1)
    put(connection, "late", headers={"eta": eta.isoformat()})
    assert receive().payload == "late"
    assert time.time() >= eta.timestamp() - 0.001


def test_a_busy_consumer_does_not_deliver_what_was_purged_meanwhile(connection):
    put(connection, "purged")
    received = []
    with Consumer(connection, [JOBS], callbacks=[lambda body, _: received.append(body)]) as consumer:
        feed = consumer.channel._receiver.feeds[JOBS.name]
        ((message, _),) = wait_for(lambda: list(feed.waiting), HANG_S, "the prefetch")
        JOBS(connection).purge()
        wait_for(lambda: feed.member.lease_of(message) is None, HANG_S, "the confirmation")
        put(connection, "later")
        connection.drain_events(timeout=HANG_S)
    assert received == ["later"]


def test_a_purge_counts_only_waiting_messages(connection):
    assert JOBS(connection).purge() == 0
    put(connection, "done", "a", "b")
    get(connection).ack()
    assert JOBS(connection).purge() == 2
    put(connection, "new")
    assert get(connection).payload == "new"


def test_temporary_queues_of_other_connections_get_what_their_patterns_match(connection, url, mq):
    events = Exchange("events", "topic")
    with Connection(url) as first, Connection(url) as second:
        receivers = [
            consume(each, Queue("own", events, key, durable=False, auto_delete=True), no_ack=True)
            for each, key in ((first, "#"), (second, "task.done"))
        ]
        for key in ("worker.up", "task.begun", "task.done"):
            Producer(connection, events).publish(key, routing_key=key)
        assert [receivers[0]().payload for _ in range(3)] == ["worker.up", "task.begun", "task.done"]
        assert receivers[1]().payload == "task.done"
    attributes = mq.admin.topic_config(connection.transport.topic("exchange", "events")).attributes
    assert attributes["reserve.time"] == "1" and "hold.unread" not in attributes


@pytest.mark.parametrize("keys", [("task.done", "task.*"), ("#", "task.done"), ("task.done", "#"), ("#", "*.done")])
def test_a_temporary_queue_with_overlapping_bindings_gets_a_message_once(connection, keys):
    events = Exchange("events", "topic")
    own = Queue("own", bindings=[binding(events, routing_key=keys[0])], durable=False, auto_delete=True)
    receive = consume(connection, own, no_ack=True)
    own(connection).bind_to(events, keys[1])
    for number in range(5):
        Producer(connection, events).publish(number, routing_key="task.done")
        assert receive().payload == number


@pytest.mark.parametrize("body", ["%s", '["%s"]', '{"%s": 1}', '{"properties": "%s"}', '{"properties": {"%s": 1}}'])
def test_a_malformed_broadcast_is_counted_and_purged(connection, mq, body):
    own = Queue("own", Exchange("news", "fanout"), durable=False, auto_delete=True)(connection)
    own.declare()
    mq.send(connection.transport.topic("exchange", "news"), body % "quorate_stored_in")
    wait_for(lambda: size(connection, own) == 1, HANG_S, "the message")
    assert own.purge() == 1


def test_a_temporary_queue_delivers_by_priority(connection):
    own = Queue("own", Exchange("replies"), "own", durable=False, auto_delete=True)
    for body, priority in (("a", 0), ("urgent", 9), ("b", 0)):
        put(connection, body, queue=own, exchange=own.exchange, priority=priority)
    wait_for(lambda: size(connection, own) == 3, HANG_S, "three messages")
    assert [get(connection, own).payload for _ in range(3)] == ["urgent", "a", "b"]


def test_a_task_that_matches_no_queue_is_an_error(connection):
    with pytest.raises(quorate.InvalidArgument, match="no queue is bound to exchange news with routing key sport"):
        Producer(connection, Exchange("news", "topic")).publish("a", routing_key="sport", headers={"task": "run"})


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_connection_publishes_from_a_coroutine_and_from_a_forked_child(connection):
    async def view():
        put(connection, "async")

    asyncio.run(view())
    if not (pid := os.fork()):
        try:
            put(connection, "child")
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    assert [get(connection).payload for _ in range(2)] == ["async", "child"]


def test_a_send_from_the_calling_thread_stores_what_the_producer_would(connection, monkeypatch):
    put(connection, "first", priority=3)
    with monkeypatch.context() as patch:
        patch.delattr(quorate.producer.Producer, "send")
        put(connection, "second", priority=3)
    first, second = (connection.default_channel._held[get(connection).delivery_tag][1] for _ in range(2))
    assert first.queue == second.queue and first.priority == second.priority == 3
    assert first.message_id != second.message_id and len(first.message_id) == len(second.message_id)


def test_any_name_server_of_the_url_will_do(url):
    with take_ports() as unused:
        with pytest.raises(OperationalError, match=str(unused)), Connection(f"quorate://127.0.0.1:{unused}") as alone:
            alone.ensure_connection(max_retries=0)
        with Connection(f"quorate://127.0.0.1:{unused};{url}") as connection:
            assert connection.connect()
            assert f"//{connection.host}" in url


def test_a_connection_has_the_parts_of_its_url_before_its_first_use():
    connection = Connection("quorate://me:secret@a:1/shop;quorate://b:2")
    assert (connection.hostname, connection.port, connection.userid) == ("a", 1, "me")


def test_the_first_url_has_the_keys_the_namespace_and_tls():
    connection = Connection("quorate://me:s%2Fs@a:1/shop?ssl_ca_certs=ca.crt;quorate://[::1]")
    connection.maybe_switch_next()
    options = {"namesrv": ["a:1", "[::1]:9876"], "access_key": "me", "secret_key": "s/s", "tls": True, "ca": "ca.crt"}
    assert settings_of(connection) == ("shop", options)


@pytest.mark.parametrize(("rest", "problem"), [("a.b", "only letters"), ("?ssl_cert_reqs=none", "always verified")])
def test_an_invalid_url_is_explained(rest, problem):
    with pytest.raises(quorate.InvalidArgument, match=problem):
        settings_of(Connection(f"quorate://a:1/{rest}"))


@pytest.mark.parametrize("transport", ["quorate", "quorate.celery:Transport"])
def test_the_setting_broker_transport_accepts_only_urls_of_quorate(url, transport):
    with Connection(url.replace("//", "//me:secret@", 1), transport=transport) as connection:
        assert "secret" not in connection.as_uri() + connection.info()["hostname"]
        assert settings_of(connection.clone()) == settings_of(connection)
    with Connection(url, transport=transport) as connection:
        put(connection, "a")
        with connection.clone() as clone:
            assert get(clone).payload == "a"
    for other in (url.replace("quorate:", "memory:"), url.replace("quorate:", "redis:"), f"{url};amqp{url[7:]}"):
        app = Celery(broker=other, set_as_current=False)
        app.conf.broker_transport = transport
        with pytest.raises(quorate.InvalidArgument, match=r"begins with \w+://.*import quorate.celery"):
            app.connection_for_write().clone().connect()
        app.conf.broker_transport = None  # other tests run in this process


def application(url, *queues):
    app = Celery(broker=url, set_as_current=False)
    app.conf.task_queues = [Queue(name, Exchange("news", "topic"), "feed.#") for name in queues]
    return app


def test_a_hash_in_a_binding_matches_any_number_of_words(connection):
    keys = {"all": "#", "after": "order.#", "before": "#.order", "between": "order.#.eu", "one": "order.*"}
    expected = {
        "order": {"all", "after", "before"},
        "order.eu": {"all", "after", "between", "one"},
        "order.a.b.eu": {"all", "after", "between"},
        "new.order": {"all", "before"},
        "orders": {"all"},
        "reorder": {"all"},
    }
    news = Exchange("news", "topic")
    queues = [Queue(name, news, key)(connection) for name, key in keys.items()]
    for queue in queues:
        queue.declare()
    receive = consume(connection, Queue("own", news, "order.#", durable=False, auto_delete=True), no_ack=True)
    for key, names in expected.items():
        Producer(connection, news).publish(key, routing_key=key)
        assert {queue.name for queue in queues if queue.purge()} == names, key
    assert [receive().payload for _ in range(3)] == ["order", "order.eu", "order.a.b.eu"]


def test_a_task_from_another_thread_reaches_all_queues_that_its_application_binds(connection, url, quorate_cluster):
    elsewhere = url_of(quorate_cluster.namesrv, "elsewhere")
    with application(url, "a", "b") as app, application(elsewhere, "c") as other, ThreadPoolExecutor() as threads:
        assert "c" in other.amqp.queues
        threads.submit(app.send_task, "run", queue="a", routing_key="feed.1").result()
        app.send_task("run", queue="a", routing_key="feed.2")
        with other.connection_for_write(url) as borrowed:
            threads.submit(other.send_task, "run", exchange="news", routing_key="feed.3", connection=borrowed).result()
    pools.reset()
    assert [size(connection, Queue(name)) for name in "abc"] == [3, 3, 1]


@pytest.mark.parametrize("attributes", [{"hold.unread": False}, {"work.queue": False, "reserve.time": 2}, {}])
def test_declaring_keeps_the_settings_of_an_operator(connection, mq, attributes):
    connection.connect()
    topic = topic_of(connection)
    mq.admin.create_group(topic, consume_enable=False, max_reconsume_times=3, attributes={"consume.rate": 5})
    mq.admin.create_topic(topic, read_queues=3, write_queues=2, attributes=attributes)
    group, config = mq.admin.group_config(topic), mq.admin.topic_config(topic)
    put(connection, "a")
    consume(connection, JOBS)
    if not attributes:
        config.attributes = {"message.type": "PRIORITY", "hold.unread": "true", "work.queue": "true"}
    assert (mq.admin.group_config(topic), mq.admin.topic_config(topic)) == (group, config)


def test_declaring_keeps_what_an_operator_creates_at_the_same_time(connection, mq, monkeypatch):
    connection.connect()
    topic, call = topic_of(connection), AdminRequests._call_group

    async def operator_first(admin, name, code, ext=None, *arguments, **options):
        if ext and "ifAbsent" in ext and code == RequestCode.UPDATE_AND_CREATE_TOPIC:
            await admin.create_topic(topic, queues=2, attributes={"work.queue": False})
        elif ext and "ifAbsent" in ext:
            await admin.create_group(topic, consume_enable=False)
        return await call(admin, name, code, ext, *arguments, **options)

    monkeypatch.setattr(AdminRequests, "_call_group", operator_first)
    put(connection, "a")
    config = mq.admin.topic_config(topic)
    assert (config.write_queue_nums, config.attributes["work.queue"]) == (2, "false")
    assert not mq.admin.group_config(topic).consume_enable


def test_a_running_producer_creates_a_deleted_queue_again_as_a_work_queue(connection, mq):
    put(connection, "a")
    mq.admin.pause_group(topic := topic_of(connection))
    mq.admin.delete_topic(topic)
    put(connection, "b")
    assert mq.admin.topic_config(topic).attributes["work.queue"] == "true"
    assert size(connection) == 1 and not mq.admin.group_config(topic).consume_enable


@pytest.mark.parametrize("finish", ["ack", "reject"])
def test_a_queue_is_read_again_after_a_broadcast_has_filled_the_prefetch_count(connection, finish):
    news, found = Queue("news", Exchange("news", "fanout"), auto_delete=True), []
    Consumer(connection, [JOBS, news], on_message=found.append, prefetch_count=1).consume()

    def receive():
        connection.drain_events(timeout=HANG_S)
        return found.pop()

    put(connection, "first")
    receive().ack()
    Producer(connection, news.exchange).publish("broadcast")
    broadcast = receive()
    put(connection, "task")
    (feed,) = connection.default_channel._receiver.feeds.values()
    wait_for(lambda: feed.requeued_at > 0, HANG_S, "the release of the task, for which there is no room")
    getattr(broadcast, finish)()
    assert receive().payload == "task"


def test_a_task_for_a_fanout_exchange_waits_in_its_durable_queues(url, connection, mq):
    queues = [Queue(name, Exchange("orders", "fanout")) for name in ("billing", "mail")]
    with Celery(broker=url, set_as_current=False) as app:
        app.conf.update(task_queues=[Queue("celery"), *queues, Broadcast("orders", auto_delete=False)])
        app.send_task("run", queue="billing")
    pools.reset()
    assert [get(connection, each).headers["task"] for each in queues] == ["run", "run"]
    assert not [topic for topic in mq.admin.topics() if "bcast" in topic and url.rpartition("/")[2] in topic]


def test_a_durable_queue_of_a_fanout_exchange_gets_each_message_once_on_every_route(url, connection):
    news, topics = Exchange("news", "fanout"), Exchange("topics", "topic")
    queue = Queue("mixed", bindings=[binding(news), binding(topics, routing_key="a.*")])
    receive = consume(connection, queue, no_ack=True)
    Producer(connection, news).publish("known binding")
    Producer(connection, topics).publish("topic", routing_key="a.b")
    Producer(connection).publish("name", routing_key="mixed")
    with Connection(url) as stranger:
        Producer(stranger, news).publish("unknown binding")  # behind the copy that the listener must skip
    assert sorted(receive().payload for _ in range(4)) == ["known binding", "name", "topic", "unknown binding"]
    assert size(connection, queue) == 0


@pytest.mark.parametrize("condition", ["if_empty", "if_unused", "exchange"])
def test_a_conditional_deletion_keeps_a_queues_unfinished_tasks(connection, condition):
    queue = Queue("kept", exchange := Exchange("direct"), routing_key="kept")
    put(connection, "running", queue=queue)
    running = get(connection, queue)
    exchange(connection).delete() if condition == "exchange" else queue(connection).delete(**{condition: True})
    running.requeue()
    assert get(connection, queue).payload == "running"


def test_reading_a_result_of_the_rpc_backend_names_the_cause_and_creates_no_topic(url, mq):
    with Celery(broker=url, backend="rpc://", set_as_current=False) as app:
        for _ in range(2):
            result = app.send_task("add")
            with pytest.raises(quorate.InvalidArgument, match="does not support the result backend rpc://"):
                result.get(timeout=1)
            with pytest.raises(quorate.InvalidArgument, match="does not support the result backend rpc://"):
                result.ready()
        assert not [topic for topic in mq.admin.topics() if app.thread_oid in topic]
        app.backend.result_consumer.stop()
    pools.reset()


def test_a_group_whose_results_nobody_reads_is_sent_whole_with_the_rpc_backend(url, connection):
    with Celery(broker=url, backend="rpc://", set_as_current=False) as app:
        try:
            group([app.signature("add") for _ in range(5)], app=app).delay()
            assert size(connection, Queue("celery")) == 5
        finally:
            app.backend.result_consumer.stop()
            pools.reset()


@pytest.mark.parametrize("protocol", [1, 2])
def test_a_task_of_either_protocol_reaches_its_queue_through_an_exchange(url, connection, protocol):
    feeds = Queue("feeds", Exchange("jobs", "topic"), routing_key="feed.#")
    with Celery(broker=url, set_as_current=False) as app:
        app.conf.update(task_protocol=protocol, task_queues=[Queue("celery"), feeds])
        app.send_task("run", exchange="jobs", routing_key="feed.import")
    pools.reset()
    assert size(connection, feeds) == 1
