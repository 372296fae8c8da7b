"""Checks the features of a stock gRPC client against any cluster. Each check runs unchanged with every language.

`python -m tests.support.interop.grpc_features CLIENT NAMESRV [FEATURE ...]` prints one JSON result per feature.
"""

from __future__ import annotations

import argparse
import json
import secrets
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from attrs import asdict, evolve, field, frozen

import quorate.blocking
from quorate.remoting.bodies import SubscriptionGroupConfig
from tests.support.cluster.harness import wait_for
from tests.support.env import HANG_S
from tests.support.interop.grpc_drivers import (
    CLIENTS,
    OLD_JAVA,
    RUST,
    Callback,
    ClientError,
    Driver,
    Message,
    StockClient,
    start_driver,
)
from tests.support.interop.programs import Outcome
from tests.support.interop.target import Target

AWAIT_S = 5
"""The polling time of simple consumers, which Java and Go have no default for."""
SLOW_LISTENER_S = 100


@frozen
class Session:
    """A stock client, a cluster, and the topic and consumer group of one check."""

    driver: Driver
    mq: quorate.blocking.Client
    endpoint: str
    word: str
    """Makes the names of the topic and the group unique."""
    keys: Mapping[str, str] = field(factory=dict)
    """The users' keys, as `create_users` returns them."""
    namespace: str = ""

    def qualified(self, name: str) -> str:
        """Return the name under which the cluster stores a topic or group of this session's clients."""
        return f"{self.namespace}%{name}" if self.namespace else name

    @property
    def topic(self) -> str:
        return f"{self.driver.client.partition('-')[0].title()}_{self.word}"

    @property
    def group(self) -> str:
        return f"C_{self.topic.lower()}"

    def create(self, message_type: str = "NORMAL", **group_settings: Any) -> None:
        """Create the topic and the consumer group. The group of a FIFO topic is ordered."""
        self.mq.admin.create_topic(self.qualified(self.topic), message_type=message_type.lower())
        is_ordered = message_type == "FIFO"
        settings = {"group_name": self.qualified(self.group), "consume_message_orderly": is_ordered, **group_settings}
        self.mq.admin.create_group(SubscriptionGroupConfig(**settings))

    def producer(self, checker: Callback = lambda message: "ROLLBACK", topic: str | None = None) -> StockClient:
        keys = self.keys.get("INTEROP_PRODUCER")
        fields = {"endpoint": self.endpoint, "namespace": self.namespace, "topic": topic or self.topic}
        return self.driver.start("producer", keys, checker, **fields)

    def simple(self, **fields: Any) -> StockClient:
        return self.consumer("simple", None, seconds=AWAIT_S, **fields)

    def push(self, listener: Callback = lambda message: "SUCCESS", **fields: Any) -> list[Message]:
        """Start a push consumer. Return the list to which each delivery is appended before `listener` runs."""
        delivered: list[Message] = []

        def record(message: Message) -> str:
            delivered.append(message | {"at": time.monotonic()})
            return listener(message)

        self.consumer("push", record, **fields)
        return delivered

    def stored(self) -> int:
        """Return the number of messages in the topic."""
        queues = self.mq.admin.topic_stats(self.qualified(self.topic)).offset_table
        return sum(queue.max_offset for queue in queues.values())

    def wait_for_no_lag(self) -> None:
        wait_for(lambda: self.mq.admin.describe_group(self.qualified(self.group)).lag == 0, HANG_S, "no lag", 0.5)

    def consumer(self, kind: str, listener: Callback | None, **fields: Any) -> StockClient:
        defaults = {"endpoint": self.endpoint, "topic": self.topic, "group": self.group, "filter": "*", "sql": False}
        fields = defaults | fields
        return self.driver.start(kind, self.keys.get("INTEROP_CONSUMER"), listener, namespace=self.namespace, **fields)


@contextmanager
def open_session(target: Target, client: str, home: Path) -> Iterator[Session]:
    """Start a client's driver, with the name server of `target` as its access point."""
    with start_driver(client, home) as driver, target.connect() as mq:
        yield Session(driver, mq, target.namesrv, secrets.token_hex(3))


def bodies(messages: Iterable[Message]) -> list[str]:
    return [message["body"] for message in messages]


def expect(actual: object, expected: object) -> None:
    assert actual == expected, f"{actual!r:.500} instead of {expected!r:.500}"


def wait_for_count(delivered: list[Message], count: int) -> list[Message]:
    """Wait until a push consumer has had `count` deliveries, and return them."""
    try:
        wait_for(lambda: len(delivered) >= count, HANG_S, f"{count} deliveries", 0.1)
    except AssertionError as error:
        raise AssertionError(f"{error}, only {bodies(delivered)!r:.500}") from None
    return delivered


def take(consumer: StockClient, count: int, *, ack: bool = True, invisible_s: int = 60) -> list[Message]:
    """Receive with a simple consumer until at least `count` messages have arrived."""
    taken: list[Message] = []

    def has_enough() -> bool:
        for message in consumer.receive(invisible_s):
            taken.append(message)
            if ack:
                consumer.ack(message)
        return len(taken) >= count

    wait_for(has_enough, HANG_S, f"{count} messages")
    return taken


def by_message_group(messages: Iterable[Message]) -> dict[str, list[str]]:
    """Return the bodies of each message group in the order of delivery."""
    groups: dict[str, list[str]] = {}
    for message in messages:
        groups.setdefault(message["message_group"], []).append(message["body"])
    return groups


def normal(s: Session) -> None:
    """Every field reaches a simple consumer, and the acknowledgement removes the lag."""
    s.create()
    sent = {"body": "drei Äpfel 苹果", "tag": "new", "keys": ["k1", "k2"], "properties": {"shop": "Süd", "n": "1"}}
    receipt = s.producer().send(**sent)
    [message] = take(s.simple(), 1)
    message["keys"].sort()
    expected = sent | {"message_id": receipt["message_id"], "topic": s.topic, "attempt": 1}
    expect({name: message[name] for name in expected}, expected)
    s.wait_for_no_lag()


def push(s: Session) -> None:
    """Concurrent asynchronous sends reach a push consumer once each."""
    s.create()
    delivered, producer, sent = s.push(), s.producer(), [f"{number:02}" for number in range(40)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda body: producer.send(body, mode="async"), sent))
    wait_for_count(delivered, len(sent))
    s.wait_for_no_lag()
    expect(sorted(bodies(delivered)), sent)


def large(s: Session) -> None:
    """A body of nearly 4 MiB, which is many times the initial flow control window, arrives intact."""
    s.create()
    body = secrets.token_hex(2_000_000)
    s.producer().send(body)
    expect([one == body for one in bodies(take(s.simple(), 1))], [True])


def _filtered(s: Session, **subscription: Any) -> None:
    s.create()
    delivered, producer = s.push(**subscription), s.producer()
    for number in range(9):
        producer.send(str(number), tag="abc"[number % 3], properties={"rest": str(number % 3)})
    expect(sorted(bodies(wait_for_count(delivered, 6))), list("124578"))


def tag_filter(s: Session) -> None:
    """A consumer receives only the subscribed tags."""
    _filtered(s, filter="b||c")


def sql_filter(s: Session) -> None:
    """A consumer receives only the messages that match its SQL92 expression."""
    _filtered(s, filter="rest > 0", sql=True)


def _send_in_order(s: Session) -> dict[str, list[str]]:
    producer, sent = s.producer(), {group: [f"{group}{step}" for step in range(6)] for group in "abc"}
    for step in range(6):
        for group in sent:
            producer.send(sent[group][step], message_group=group)
    return sent


def fifo(s: Session) -> None:
    """A push consumer receives each message group in order, and a failed message holds back its successors."""
    s.create("FIFO")
    failures = {"b2": "FAILURE"}
    sent = _send_in_order(s)
    # The consumer starts last, so that the successors can be in the same batch as the failed message.
    delivered = s.push(lambda message: failures.pop(message["body"], "SUCCESS"))
    sent["b"].insert(2, "b2")
    expect(by_message_group(wait_for_count(delivered, 19)), sent)


def fifo_simple(s: Session) -> None:
    """A simple consumer receives each message group in order."""
    s.create("FIFO")
    sent = _send_in_order(s)
    expect(by_message_group(take(s.simple(), 18)), sent)


def delay(s: Session) -> None:
    """A delayed message arrives no earlier than its due time."""
    s.create("DELAY")
    consumer, producer, due = s.simple(), s.producer(), int(time.time()) + 5
    producer.send("later", due_ms=due * 1000)
    expect(bodies(take(consumer, 1)), ["later"])
    assert time.time() >= due, f"{due - time.time():.2f} s early"


def recall(s: Session) -> None:
    """A recalled message is never delivered."""
    s.create("DELAY")
    consumer, producer, due = s.simple(), s.producer(), int(time.time()) + 10
    producer.call("recall", handle=producer.send("recalled", due_ms=due * 1000)["handle"])
    producer.send("kept", due_ms=(due + 2) * 1000)
    expect(bodies(take(consumer, 1)), ["kept"])
    expect(s.stored(), 1)


def transaction(s: Session) -> None:
    """Only a committed message becomes visible."""
    s.create("TRANSACTION")
    producer = s.producer()
    producer.call("rollback", ref=producer.send("rolled back", mode="transaction")["ref"])
    receipt = producer.send("committed", mode="transaction")
    expect(s.stored(), 0)
    producer.call("commit", ref=receipt["ref"])
    [message] = take(s.simple(), 1)
    expect((message["body"], message["message_id"], s.stored()), ("committed", receipt["message_id"], 1))


def check_back(s: Session) -> None:
    """The producer's checker resolves the transactions that were left open."""
    s.create("TRANSACTION")
    asked: list[Message] = []

    def check(message: Message) -> str:
        asked.append(message)
        return message["body"]

    producer = s.producer(check)
    sent = {producer.send(body, mode="transaction")["message_id"]: body for body in ("ROLLBACK", "COMMIT")}
    wait_for(lambda: len(set(bodies(asked))) == 2, HANG_S, "both check-backs", 0.1)
    expect({message["message_id"]: message["body"] for message in asked}, sent)
    expect((bodies(take(s.simple(), 1)), s.stored()), (["COMMIT"], 1))


def invisible_time(s: Session) -> None:
    """After the invisible time, only the unacknowledged message is redelivered."""
    s.create()
    producer, consumer = s.producer(), s.simple()
    producer.send("acknowledged")
    take(consumer, 1, invisible_s=10)
    producer.send("forgotten")
    began = time.monotonic()
    take(consumer, 1, ack=False, invisible_s=10)
    expect([(message["body"], message["attempt"]) for message in take(consumer, 1)], [("forgotten", 2)])
    assert time.monotonic() - began > 9


def change_invisible_time(s: Session) -> None:
    """A shortened invisible time redelivers a message, and a message can be acknowledged after an extension."""
    s.create()
    consumer = s.simple()
    s.producer().send("again")
    [first] = take(consumer, 1, ack=False, invisible_s=600)
    consumer.call("change", ref=first["ref"], seconds=1)
    [second] = take(consumer, 1, ack=False)
    expect((second["message_id"], second["topic"], second["attempt"]), (first["message_id"], s.topic, 2))
    consumer.call("change", ref=second["ref"], seconds=600)
    consumer.ack(second)
    s.wait_for_no_lag()


def _dead_letter(s: Session, message_type: str, **fields: Any) -> list[Message]:
    s.create(message_type, retry_max_times=1)
    delivered = s.push(lambda message: "FAILURE")
    receipt = s.producer().send("poison", **fields)
    wait_for_count(delivered, 2)
    topic, reader = f"%DLQ%{s.group}", f"{s.group}_reader"
    wait_for(lambda: f"%DLQ%{s.qualified(s.group)}" in s.mq.admin.topics(), HANG_S, "the dead letter topic", 0.5)
    s.mq.admin.create_group(s.qualified(reader))
    [letter] = take(s.simple(topic=topic, group=reader), 1)
    expect((letter["body"], letter["message_id"]), ("poison", receipt["message_id"]))
    return delivered


def dead_letter(s: Session) -> None:
    """A message that a push consumer keeps failing is retried, and then becomes a dead letter."""
    expect([message["attempt"] for message in _dead_letter(s, "NORMAL")], [1, 2])


def fifo_dead_letter(s: Session) -> None:
    """A FIFO push consumer forwards a message to the dead letters after its last attempt."""
    expect(len(_dead_letter(s, "FIFO", message_group="a")), 2)


def priority(s: Session) -> None:
    """Waiting messages are delivered in descending order of priority."""
    s.create("PRIORITY")
    producer = s.producer()
    for level in (2, 1, 3):  # Node rejects priority 0
        producer.send(str(level), priority=level)
    expect(bodies(take(s.simple(), 3)), list("321"))


def wrong_type(s: Session) -> None:
    """A message of another type than its topic's is rejected."""
    s.create("FIFO")
    producer = s.producer()
    with pytest.raises(ClientError, match=r"(?i)type"):
        producer.send("no message group")
    expect(s.stored(), 0)


def remoting(s: Session) -> None:
    """Messages cross between the protocols in both directions, including one that remoting compresses."""
    s.create()
    sent = {"compressible " * 1000: "remoting", "short": "grpc"}
    s.mq.send(s.topic, "compressible " * 1000, tag="remoting")
    s.producer().send("short", tag="grpc")
    expect({message["body"]: message["tag"] for message in take(s.simple(), 2)}, sent)
    s.mq.admin.create_group(f"{s.group}_remoting")
    with s.mq.subscribe(s.topic, group=f"{s.group}_remoting", start="earliest") as inbox:
        pulled = [inbox.receive(timeout=HANG_S) for _ in sent]
        expect({message.body.decode(): message.tag for message in pulled}, sent)


def shutdown(s: Session) -> None:
    """A consumer is listed as a member of its group until it is closed."""
    s.create()
    consumer = s.simple()
    wait_for(lambda: s.mq.admin.consumer_connections(s.group), HANG_S, "a member", 0.5)
    consumer.call("close")
    wait_for(lambda: not s.mq.admin.consumer_connections(s.group), HANG_S, "no member", 0.5)


def start_slow_listener(s: Session) -> Callable[[], None]:
    """Give a message to a slow listener, and start a second consumer. Return a function that checks the outcome."""
    s.create()
    done = threading.Event()

    def work(message: Message) -> str:
        time.sleep(SLOW_LISTENER_S)
        done.set()
        return "SUCCESS"

    delivered = s.push(work)
    s.producer().send("slow")
    wait_for_count(delivered, 1)
    other = s.push()

    def finish() -> None:
        assert done.wait(SLOW_LISTENER_S + HANG_S)
        s.wait_for_no_lag()
        expect(bodies(delivered + other), ["slow"])

    return finish


def slow_listener(s: Session) -> None:
    """A listener that takes 100 s gets its message once, although another consumer of the group is waiting."""
    start_slow_listener(s)()


FEATURES: Mapping[str, Callable[[Session], None]] = {
    check.__name__: check
    for check in (
        *(slow_listener, check_back, dead_letter, fifo_dead_letter, invisible_time, change_invisible_time),
        *(recall, delay, normal, push, large, tag_filter, sql_filter, fifo, fifo_simple, transaction, priority),
        *(wrong_type, remoting, shutdown),
    )
}
"""The checks by name. Those that mostly wait come first, so that the others run meanwhile."""


def features_of(client: str) -> list[str]:
    """Return the features that a client has."""
    if client == RUST:
        return [
            *("check_back", "invisible_time", "delay", "normal", "large", "fifo_simple", "transaction"),
            *("wrong_type", "remoting", "shutdown"),
        ]
    return [name for name in FEATURES if client != OLD_JAVA or name not in ("recall", "priority")]


def run_features(session: Session, names: Sequence[str]) -> dict[str, Outcome]:
    """Run checks concurrently, each with its own topic and consumer group."""

    def run(name: str) -> Outcome:
        began, detail = time.monotonic(), ""
        try:
            FEATURES[name](evolve(session, word=f"{name}_{session.word}"))
        except (Exception, pytest.fail.Exception) as error:
            lines = [frame.line for frame in traceback.extract_tb(error.__traceback__) if frame.name == name]
            detail = f"{type(error).__name__}: {error}; in {lines}"
        return Outcome(not detail, detail, round((time.monotonic() - began) * 1000))

    with ThreadPoolExecutor(8) as pool:
        return dict(zip(names, pool.map(run, names), strict=True))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("client", choices=(*CLIENTS, RUST))
    parser.add_argument("namesrv", help="the name server, through which topics and groups are created")
    parser.add_argument("features", nargs="*", help=f"default: all of {', '.join(FEATURES)}")
    parser.add_argument("--endpoint", help="the gRPC access point, if it is not the name server")
    parser.add_argument("--skip", action="append", default=[], metavar="FEATURE")
    parser.add_argument("--logs", type=Path, help="keep the client's logs in this directory")
    given = parser.parse_args()
    names = [name for name in given.features or features_of(given.client) if name not in given.skip]
    with (
        tempfile.TemporaryDirectory() as home,
        open_session(Target(given.namesrv, 1), given.client, given.logs or Path(home)) as session,
    ):
        outcomes = run_features(evolve(session, endpoint=given.endpoint or given.namesrv), names)
    for name, outcome in outcomes.items():
        print(json.dumps({"feature": name, **asdict(outcome)}))
    return 0 if all(outcome.ok for outcome in outcomes.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
