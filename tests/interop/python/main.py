"""What a user of the stock Python client (PyPI `rocketmq`, over the C++ library) does, one scenario beside the other.

Arguments: name server, a word that makes topics and groups unique, and the scenarios (all if none is named). Prints one
JSON line for each and exits with 1 when one failed. Its batches carry one empty body, whatever the broker, so there is
no scenario for them.

Scenarios that use `lasting` go on for as long as INTEROP_SECONDS says, so that leaders can be killed meanwhile. What
fails then is tried again, as an application would.
"""

import json
import os
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

from rocketmq.client import Message, Producer, PullConsumer, PushConsumer
from rocketmq.exceptions import RocketMQException

PATIENCE_S = 60
NAMESRV, SUFFIX, *CHOSEN = sys.argv[1:]
KILLS_S = int(os.environ.get("INTEROP_SECONDS", "0"))
LEFT_RUNNING = []


def topic_of(name):
    return f"Python_{name}_{SUFFIX}"


def until(condition, what):
    end = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < end, f"not within {PATIENCE_S} s: {what()}"
        time.sleep(0.02)


def lasting():
    """0, 1, 2...: 20 numbers at least, and until the time is up."""
    end = time.monotonic() + KILLS_S
    number = 0
    while number < 20 or time.monotonic() < end:
        yield number
        number += 1
        time.sleep(0.05)


def until_done(send, *arguments):
    """Repeat what fails while the cluster has no leader."""
    end = time.monotonic() + PATIENCE_S
    while True:
        try:
            return send(*arguments)
        except RocketMQException:
            if time.monotonic() > end:
                raise
            time.sleep(0.2)


def message(topic, body, tag="", key=""):
    made = Message(topic)
    made.set_body(body)
    made.set_tags(tag)
    made.set_keys(key)
    return made


def configure(client, variable):
    """Give a client the name server, and the keys in an environment variable of the form ACCESS_KEY:SECRET_KEY."""
    client.set_namesrv_addr(NAMESRV)
    if variable in os.environ:
        client.set_session_credentials(*os.environ[variable].split(":"), "ALIYUN")


def finish(client):
    """Shut a client down, except where leaders are killed: the library crashes if a route changes during a shutdown."""
    if KILLS_S:
        LEFT_RUNNING.append(client)  # its finalizer would shut it down
    else:
        client.shutdown()


class Producing:
    """A started producer, ended with the block."""

    def __init__(self, name):
        self.producer = Producer(f"P_python_{name}_{SUFFIX}", timeout=5000)
        configure(self.producer, "INTEROP_PRODUCER")

    def __enter__(self):
        self.producer.start()
        return self.producer

    def __exit__(self, *_):
        finish(self.producer)


class Consuming:
    """A started consumer that keeps what it got; `handle` may raise to have a message again."""

    def __init__(self, name, topic, expression="*", handle=lambda found: None, own_instance=False, **options):
        self.got = []
        self.stored = []
        """Body, store time and stored size."""
        self._lock = threading.Lock()
        self._handle = handle
        self.consumer = PushConsumer(f"C_python_{name}_{SUFFIX}", **options)
        configure(self.consumer, "INTEROP_CONSUMER")
        if own_instance:
            self.consumer.set_instance_name(name)
        self.consumer.set_thread_count(2)
        self.consumer.subscribe(topic, self._take, expression)

    def _take(self, received):
        found = (received.body.decode(), received.tags, received.keys, received.reconsume_times, received["colour"])
        with self._lock:
            self.got.append(found)
            self.stored.append((found[0], received.store_timestamp, received.store_size))
        self._handle(found)

    def bodies(self):
        with self._lock:
            return [found[0] for found in self.got]

    def wait_for(self, wanted):
        until(lambda: set(wanted) <= set(self.bodies()), lambda: sorted(set(wanted) - set(self.bodies()))[:5])

    def __enter__(self):
        self.consumer.start()
        return self

    def __exit__(self, *_):
        finish(self.consumer)


def sync():
    topic = topic_of("sync")
    wanted = [f"sync-{number}" for number in range(20)]
    with Producing("sync") as producer:
        for body in wanted:
            made = message(topic, body, "tag", f"k{body}")
            made.set_property("colour", "blue é")
            result = producer.send_sync(made)
            assert result.status == 0 and result.msg_id, result
    with Consuming("sync", topic) as inbox:
        inbox.wait_for(wanted)
        assert len(inbox.got) == 20, f"delivered {len(inbox.got)} times"
        for body, tags, keys, _, colour in inbox.got:
            assert (tags, keys, colour.decode()) == (b"tag", f"k{body}".encode(), "blue é"), inbox.got
    return "20 sent and consumed"


def asynchronous():
    topic = topic_of("async")
    wanted = [f"async-{number}" for number in range(100)]
    results = []
    with Producing("async") as producer:
        producer.send_sync(message(topic, "first"))
        for body in wanted:
            producer.send_async(message(topic, body), results.append, results.append)
        until(lambda: len(results) == 100, lambda: f"{len(results)} answers")
    assert all(getattr(result, "status", None) == 0 for result in results), results
    with Consuming("async", topic) as inbox:
        inbox.wait_for(wanted)
    return "100 at once, all consumed"


def oneway():
    topic = topic_of("oneway")
    wanted = [f"oneway-{number}" for number in range(50)]
    with Producing("oneway") as producer:
        producer.send_sync(message(topic, "first"))
        for body in wanted:
            producer.send_oneway(message(topic, body))
        with Consuming("oneway", topic) as inbox:
            inbox.wait_for(wanted)
    return "50 sent without an answer, all consumed"


def ordered():
    topic = topic_of("ordered")
    wanted = [f"{order}-{step}" for step in range(10) for order in range(5)]
    with Producing("ordered") as producer:
        for body in wanted:
            producer.send_orderly(message(topic, body), int(body[0]))
    with Consuming("ordered", topic, orderly=True) as inbox:
        inbox.wait_for(wanted)
        bodies = inbox.bodies()
    for order in range(5):
        mine = [body for body in bodies if body.startswith(f"{order}-")]
        assert mine == [f"{order}-{step}" for step in range(10)], mine
    return "5 orders, each in order"


def tag():
    topic = topic_of("tag")
    tags = ["new", "paid", "sent"]
    with Producing("tag") as producer:
        for number in range(24):
            producer.send_sync(message(topic, f"{tags[number % 3]}-{number}", tags[number % 3]))
    wanted = [f"{tags[number % 3]}-{number}" for number in range(24) if number % 3 < 2]
    with Consuming("tag", topic, "new || paid") as inbox:
        inbox.wait_for(wanted)
        assert sorted(inbox.bodies()) == sorted(wanted), inbox.bodies()
    return "16 of 24 by two tags"


def retry():
    """What raised comes again, and does not come a third time."""
    topic = topic_of("retry")

    def handle(found):
        if found[3] == 0:
            raise ValueError("not today")

    with Producing("retry") as producer:
        producer.send_sync(message(topic, "bad", "poison", "p"))
    with Consuming("retry", topic, handle=handle) as inbox:
        until(lambda: len(inbox.got) >= 2, lambda: inbox.got)
        assert [found[:4] for found in inbox.got] == [("bad", b"poison", b"p", 0), ("bad", b"poison", b"p", 1)]
    return "one retry"


def wait_unless_dropped(wanted, received):
    """Wait until `received()` has the wanted bodies, except for as many as the library has failed to send back.

    The library logs such a failure, which is normal during a failover, and drops the message.
    """

    def missing():
        return sorted(set(wanted) - set(received()))

    def dropped():
        logs = Path.home().glob(f"logs/rocketmq-cpp/{os.getpid()}_*")
        return sum(log.read_bytes().count(b"[sendMessageBack:") for log in logs)

    until(lambda: len(missing()) <= min(dropped(), len(wanted) // 2), lambda: missing()[:5])


def retries():
    """One group fails each message once. Another always fails, so that all of its messages become dead letters.

    The client has no setting for the number of retries, so the second group has to exist with a limit of one.
    """
    topic = topic_of("retries")
    sent, handled = [], set()

    def fail(_):
        raise ValueError("not today")

    def fail_once(found):
        if found[3] == 0:
            fail(found)
        handled.add(found[0])

    with Producing("retries") as producer:
        until_done(producer.send_sync, message(topic, "first"))
        # The second consumer of an instance takes its queues only after 10 s, when the first leader is killed. If its
        # offset query is lost with that leader, the library skips to the end of the queue.
        with (
            Consuming("retries", topic, handle=fail_once),
            Consuming("failing", topic, handle=fail, own_instance=True) as failing,
        ):
            for number in lasting():
                sent.append(f"fails-{number}")
                until_done(producer.send_sync, message(topic, sent[-1]))
            wait_unless_dropped(sent, handled.copy)
            until(lambda: any(found[3] for found in failing.got), lambda: "no message has failed twice")
            with Consuming("dead", f"%DLQ%C_python_failing_{SUFFIX}") as dead:
                wait_unless_dropped(sent, dead.bodies)
    return f"of {len(sent)}, {len(handled)} retried in one group and {len(dead.bodies())} dead letters in another"


def pull():
    topic = topic_of("pull")
    wanted = [f"pull-{number}" for number in range(20)]
    with Producing("pull") as producer:
        for body in wanted:
            producer.send_sync(message(topic, body))
    consumer = PullConsumer(f"C_python_pull_{SUFFIX}")
    configure(consumer, "INTEROP_CONSUMER")
    consumer.start()
    try:
        found = [received.body.decode() for received in consumer.pull(topic)]
    finally:
        consumer.shutdown()
    assert sorted(found) == sorted(wanted), found
    return "20 pulled by offset"


def offsets():
    """A second consumer of the group goes on where the first one ended."""
    topic = topic_of("offsets")
    with Producing("offsets") as producer:
        for number in range(10):
            producer.send_sync(message(topic, f"before-{number}"))
        with Consuming("offsets", topic) as inbox:
            inbox.wait_for([f"before-{number}" for number in range(10)])
        for number in range(10):
            producer.send_sync(message(topic, f"after-{number}"))
        with Consuming("offsets", topic) as inbox:
            inbox.wait_for([f"after-{number}" for number in range(10)])
            assert len(inbox.bodies()) == 10, inbox.bodies()
    return "what was consumed stays consumed"


def locks():
    """Numbered messages of four orders for an orderly consumer, which another one soon replaces."""
    topic = topic_of("locks")
    bodies = []
    sent = []
    with Producing("locks") as producer:
        until_done(producer.send_sync, message(topic, "first"))
        inbox = Consuming("locks", topic, orderly=True)
        inbox.__enter__()
        for number in lasting():
            if number == 10:
                inbox.wait_for(sent)
                inbox.consumer.shutdown()
                bodies += inbox.bodies()
                inbox = Consuming("locks", topic, orderly=True)
                inbox.__enter__()
            for order in range(4):
                until_done(producer.send_orderly, message(topic, f"{order}-{number}"), order)
                sent.append(f"{order}-{number}")
        inbox.wait_for(set(sent) - set(bodies))
        inbox.__exit__()
        bodies += inbox.bodies()
    following = dict.fromkeys("0123", 0)
    for order, step in (body.split("-") for body in bodies if "-" in body):
        assert int(step) <= following[order], f"order {order}: {step} where {following[order]} was due"
        following[order] = max(following[order], int(step) + 1)
    return f"4 orders of {len(sent) // 4} steps in order, through 2 consumers"


def delay():
    topic = topic_of("delay")
    sent = []
    with Producing("delay") as producer:
        for number in lasting():
            wait = (1000, 5000, 2000)[number % 3]
            sent.append(f"{number} {wait} {int(time.time() * 1000)}")
            made = message(topic, sent[-1])
            if number % 3 < 2:
                made.set_delay_time_level(number % 3 + 1)
            else:
                made.set_property("TIMER_DELAY_SEC", "3")  # Apache's broker rounds due times down to a second
            until_done(producer.send_sync, made)
    with Consuming("delay", topic) as inbox:
        inbox.wait_for(sent)
        for body, stored_at, _ in inbox.stored:
            _, wait, sent_at = map(int, body.split())
            assert stored_at >= sent_at + wait, f"{body} was there after {stored_at - sent_at} ms"
    return f"{len(sent)} came after 1, 3 or 5 s, none early"


def compressed():
    """Bodies above 4 KiB, which the client compresses."""
    topic = topic_of("compressed")
    sent = []
    with Producing("compressed") as producer:
        for number in lasting():
            sent.append(f"compressed-{number} " * 1000)
            until_done(producer.send_sync, message(topic, sent[-1]))
    with Consuming("compressed", topic) as inbox:
        inbox.wait_for(sent)
        for body, _, size in inbox.stored:
            assert size < len(body) / 10, f"{len(body)} bytes are stored as {size}"
    return f"{len(sent)} of 13 KB each, stored in a tenth of that"


def ordinary():
    """The README of the interop tests describes this scenario."""
    topic = topic_of("ordinary")
    sent = []
    # In a shared instance, the consumers would take their queues only after 10 s, and begin with a backlog.
    with (
        Producing("ordinary") as producer,
        Consuming("ordinary_all", topic, own_instance=True) as everything,
        Consuming("ordinary_ascii", topic, "TagA", own_instance=True) as in_ascii,
        Consuming("ordinary_chinese", topic, "订单", own_instance=True) as in_chinese,
    ):
        for _ in range(int(os.environ.get("INTEROP_ROUNDS", "3"))):
            for tag in ["TagA"] * 3 + ["订单"] * 3:
                sent.append(f"{tag}-{len(sent)}")
                until_done(producer.send_sync, message(topic, sent[-1], tag))
        everything.wait_for(sent)
        in_ascii.wait_for([body for body in sent if body.startswith("TagA")])
        in_chinese.wait_for([body for body in sent if body.startswith("订单")])
    return f"{len(sent)} messages reached 3 consumers"


SCENARIOS = {
    "retry": retry,
    "retries": retries,
    "sync": sync,
    "async": asynchronous,
    "oneway": oneway,
    "ordered": ordered,
    "tag": tag,
    "pull": pull,
    "offsets": offsets,
    "locks": locks,
    "delay": delay,
    "compressed": compressed,
    "ordinary": ordinary,
}


def run(name):
    begin = time.monotonic()
    try:
        ok, detail = True, SCENARIOS[name]()
    except Exception:
        ok, detail = False, traceback.format_exc()
    milliseconds = int((time.monotonic() - begin) * 1000)
    said = json.dumps({"scenario": name, "ok": ok, "ms": milliseconds, "detail": detail})
    print(f"{said}\n", end="", flush=True)  # one write: the others use the same pipe
    return ok


def run_beside(names):
    """Each in a process of its own: the library is not safe where several clients start and end at once."""
    processes = [subprocess.Popen([sys.executable, __file__, NAMESRV, SUFFIX, name]) for name in names]
    return [process.wait() for process in processes]


if len(CHOSEN) == 1:
    ok = run(CHOSEN[0])
    # The library's own threads would hold an ordinary exit up.
    os._exit(0 if ok else 1)
sys.exit(1 if any(run_beside(CHOSEN or SCENARIOS)) else 0)
