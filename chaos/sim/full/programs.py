"""The built-in clients of a simulated cluster: producers on one machine, and consumers on another.

These two machines may be partitioned from the brokers. They are never killed, because the checks need every response
that the clients received.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Final

import trio
from attrs import evolve

import quorate
from chaos.sim.full.oracle import Names, Oracle, Sent, number_in
from chaos.sim.full.world import World
from chaos.sim.machines.process import Process
from chaos.workloads.offsets import commit
from quorate._session.hedging import LATE_AFTER_S
from quorate.client import Client, background_nursery
from quorate.consumer import ReceivedMessage
from quorate.errors import NoRoute, PullFailed, RequestRefused, SendFailed, SendRefused, Unavailable
from quorate.producer import SendReceipt
from quorate.pull import PullConsumer

PROGRAMS: Final = ("p0", "c0")
"""The names of the two client machines: the first runs the producers, and the second the consumers."""
MARKS: Final = "marks"
SENDERS: Final = 6
QUEUES_MAX: Final = 4
"""The maximum number of queues of a topic."""
SEND_SECONDS: Final = 3.0
POSITION_DIGITS: Final = 16
"""The number of hex digits at the end of RocketMQ's `offsetMsgId` that hold the message's log position."""
DELAYED_SHARE: Final = 0.04
BATCH_SHARE: Final = 0.05
REMADE_SHARE: Final = 0.15
"""The share of sends that go to the topic that the test deletes and recreates."""
AGAIN_SHARE: Final = 0.05
"""The fraction of acknowledged messages that are deliberately sent again, to test that both copies are stored."""
SENT_ON_SHARE: Final = 0.03
"""The share of received messages that a consumer republishes to the same topic."""
RETRIED_SHARE: Final = 0.02
REJECTED_SHARE: Final = 0.005
LEVELS: Final = (1, 1, 1, 2)


@asynccontextmanager
async def connect(world: World, process: Process, namesrv: str, name: str = "") -> AsyncIterator[Client]:
    """Connect like `quorate.connect`, but write the client's log messages to the simulation's trace.

    Clients with different values of `name` get independent random number generators.
    """
    log = world.logger(process.machine.name)
    env = process.env
    if name:
        env = evolve(env, rng=lambda stream: process.env.rng(f"{name}/{stream}"))
    # No compression, so that messages have the size in the log that the plan specifies.
    client = Client(
        env, [namesrv], client_id=None, producer_group="sim", log=log, compress=False, credentials=world.credentials
    )
    async with background_nursery() as nursery:
        await nursery.start(client.run)
        yield client


class Sending:
    """Sends messages, and records the outcomes."""

    def __init__(self, world: World, oracle: Oracle, names: Names, leader_address: Callable[[], str | None]) -> None:
        self._world = world
        self._oracle = oracle
        self._names = names
        self._leader_address = leader_address
        self.open = 0
        """The number of sends in flight."""

    async def send(self, client: Client, message: quorate.Message, sent: Sent) -> None:
        """Send one message, which may have been sent before, and record the outcome in `sent`."""
        before = self._leader_connection(client)
        receipt = await self._outcome([sent], client.producer.send(message, timeout=SEND_SECONDS))
        if receipt is None:
            return
        sent.attempts = receipt.attempts
        position = int(receipt.offset_message_id[-POSITION_DIGITS:], 16)
        self._oracle.acknowledged(sent, (receipt.queue_id, receipt.queue_offset), position)
        if (
            receipt.attempts == 1
            and receipt.elapsed_ms < LATE_AFTER_S * 1000
            and before == self._leader_connection(client)
        ):
            sent.connection = before

    async def send_batch(self, client: Client, batch: list[quorate.Message], sends: list[Sent]) -> None:
        receipt = await self._outcome(sends, client.send_batch(self._names.topic, batch, timeout=SEND_SECONDS))
        if receipt is not None:
            for number, sent in enumerate(sends):
                self._oracle.acknowledged(sent, (receipt.queue_id, receipt.queue_offset + number), -1)

    async def send_again(self, client: Client, message: quorate.Message, first: Sent, sender: Client) -> None:
        """Deliberately resend an acknowledged message, and check that the broker does not drop it as a duplicate.

        `first` is the record of the first send, and `sender` is the client that made that send.
        """
        copies = self._oracle.copies[first.message]
        is_certain = first.connection is not None and first.connection == self._leader_connection(sender)
        # The broker takes a send for a retry of the newest copy if that copy came over a connection that was replaced.
        current = first.connection, self._leader_connection(client)
        is_certain = is_certain and all(copy.connection is not None and copy.connection in current for copy in copies)
        count = len(copies)
        sent = self._oracle.begin(Sent(len(self._oracle.sent), message=first.message))
        if client is sender:
            await self.send(client, message, sent)
        else:
            await self._send_on(client, message, sent)
        # If two sends are in flight at once, the broker may take one for a retry of the other.
        is_certain = is_certain and len(copies) == count + 1
        if is_certain and sent.connection is not None and first.connection == self._leader_connection(sender):
            self._world.counts["again"] += 1
            self._oracle.must_be_another(sent)

    async def _send_on(self, client: Client, message: quorate.Message, sent: Sent) -> None:
        """Send a received message with its id. Its number of attempts, and so of copies, is known only at the end."""
        sent.copies_max, leaders = math.inf, self._oracle.leader_count
        await self.send(client, message, sent)
        # A follower forwards an attempt again after it has lost the leader, and to each new leader.
        forwards = 2 + self._oracle.leader_count - leaders if sent.connection is None else 1
        sent.copies_max = max(1, sent.attempts) * forwards

    async def _outcome(self, sends: list[Sent], sending: Awaitable[SendReceipt]) -> SendReceipt | None:
        self.open += 1
        try:
            return await sending
        except SendRefused as error:
            self._world.note("p0", f"refused: {error}")
            outcome = "refused"
        except SendFailed as error:
            outcome = "unknown" if error.maybe_stored else "refused"
            sends[0].attempts = len(error.attempts)
        finally:
            self.open -= 1
        for sent in sends:
            sent.outcome = outcome
        return None

    def _leader_connection(self, client: Client) -> object:
        """Return the current Raft term and the client's connection to the leader.

        Returns None if the client does not hear from the leader, or if its cached route does not name that leader.
        """
        address = self._leader_address()
        route = client.routes.known(self._names.topic)
        if address is None or route is None or address not in [route.leader(name) for name in route.members]:
            return None
        if not client.attempts.is_responsive(address):
            return None  # the client sends through a follower
        return max(self._oracle.leaders), client.remoting.connection(address)


class Senders:
    """The producer tasks, which send messages while `is_busy` is true.

    They use two topics: one that is never deleted, and one that the test repeatedly deletes and recreates.
    """

    def __init__(self, world: World, oracle: Oracle, names: Names, sending: Sending) -> None:
        self._world = world
        self._plan = world.plan
        self._oracle = oracle
        self._names = names
        self._sending = sending
        self.client: Client | None = None
        self.is_busy = False
        self.is_refused = False
        """True while `send_last` is retrying a send that failed after all faults had ended."""

    async def run(self, process: Process, namesrv: str) -> None:
        async with connect(self._world, process, namesrv) as client, trio.open_nursery() as nursery:
            self.client = client
            for number in range(SENDERS):
                nursery.start_soon(self._send_forever, process, client, process.env.rng(f"sender{number}"))

    async def _send_forever(self, process: Process, client: Client, rng: Random) -> None:
        clock = process.env.clock
        while True:
            await clock.sleep(rng.expovariate(self._plan.rate / SENDERS))
            if not self.is_busy:
                continue
            kind = rng.choices(
                ("plain", "batch", "delayed"), (1 - BATCH_SHARE - DELAYED_SHARE, BATCH_SHARE, DELAYED_SHARE)
            )[0]
            if kind == "batch":
                sends = [self._begin("batch") for _ in range(rng.randrange(2, 6))]
                bodies = [self._body(rng, sent) for sent in sends]
                batch = [quorate.Message(topic=self._names.topic, body=body) for body in bodies]
                await self._sending.send_batch(client, batch, sends)
            elif kind == "delayed":
                sent = self._begin("delayed", level=rng.choice(LEVELS))
                await self._sending.send(client, self._message(client, self._body(rng, sent), sent), sent)
            else:
                await self._send_plainly(client, rng)

    async def _send_plainly(self, client: Client, rng: Random) -> None:
        sent = self._begin("plain", is_remade=rng.random() < REMADE_SHARE)
        message = self._message(client, self._body(rng, sent), sent, key=rng.random() < 0.3)
        await self._sending.send(client, message, sent)
        while sent.outcome == "acknowledged" and not sent.is_remade and rng.random() < AGAIN_SHARE:
            await self._sending.send_again(client, message, sent, client)

    async def send_last(self) -> None:
        """After the faults have ended, send a few more messages to each test topic, retrying until they are
        acknowledged."""
        while self.client is None:  # noqa: ASYNC110 - the program is still starting
            await trio.sleep(0.1)
        rng = self._world.rng
        for is_remade in (False, True):
            for _ in range(QUEUES_MAX):
                self.is_refused = True
                while self.is_refused:
                    sent = self._begin("plain", is_remade=is_remade)
                    message = self._message(self.client, self._body(rng, sent), sent)
                    await self._sending.send(self.client, message, sent)
                    self.is_refused = sent.outcome != "acknowledged"

    def _begin(self, kind: str, *, level: int = 0, is_remade: bool = False) -> Sent:
        return self._oracle.begin(Sent(len(self._oracle.sent), kind, level, is_remade=is_remade))

    def _body(self, rng: Random, sent: Sent) -> bytes:
        return b"%012d" % sent.message + b"." * rng.randrange(self._plan.record_bytes_max)

    def _message(self, client: Client, body: bytes, sent: Sent, *, key: bool = False) -> quorate.Message:
        topic = self._names.remade if sent.is_remade else self._names.topic
        text = str(sent.message) if key else None
        return client.producer.message(topic, body, None, text, (), None, sent.level, 0)


class Readers:
    """Runs the simulation's two consumers. One subscribes to messages, and the other commits offsets manually."""

    def __init__(self, world: World, oracle: Oracle, names: Names, sending: Sending, sender: Senders) -> None:
        self._world = world
        self._oracle = oracle
        self._names = names
        self._sending = sending
        self._sender = sender
        self._marks: dict[quorate.MessageQueue, int] = {}
        self.client: Client | None = None
        """The consumers' client, which is also used for admin requests."""

    async def run(self, process: Process, namesrv: str) -> None:
        names = self._names
        async with connect(self._world, process, namesrv) as client, trio.open_nursery() as nursery:
            self.client = client
            rng = process.env.rng("readers")
            nursery.start_soon(self._mark_forever, process, client.pull_consumer(MARKS), process.env.rng("marks"))
            topics = {names.topic: "*", names.remade: "*"}
            async with client.subscribe(topics, group=names.group, start="first", rebalance_interval=5.0) as inbox:
                async for message in inbox:
                    if self._is_consumed(message, rng):
                        number = number_in(message.body)
                        self._oracle.delivered[number] = self._oracle.delivered.get(number, 0) + 1
                        is_first = message.topic == names.topic and not message.reconsume_times
                        if is_first and self._sender.is_busy and rng.random() < SENT_ON_SHARE:
                            nursery.start_soon(self._send_on, client, message.body, dict(message.properties))

    def _is_consumed(self, message: ReceivedMessage, rng: Random) -> bool:
        """Handle a delivered message as a test consumer, and return whether it counts as consumed.

        A random share of the messages is retried or rejected instead, to test retries and dead letters.
        """
        oracle, number = self._oracle, number_in(message.body)
        if message.reconsume_times:
            return True
        place = message.queue.queue_id, message.queue_offset
        if message.topic == self._names.topic:
            oracle.got(place, message.body)
            oracle.consumed[place] = None
        elif message.topic == self._names.remade:
            oracle.got_remade(place, message.raw.physical_offset)
        if not self._sender.is_busy:
            return True
        chance = rng.random()
        if chance < RETRIED_SHARE:
            level = rng.choice(LEVELS)
            oracle.handed_back(number, level)
            message.retry(level)
        elif chance < RETRIED_SHARE + REJECTED_SHARE:
            oracle.rejected[number] = None
            message.reject()
        else:
            return True
        return False

    async def _send_on(self, client: Client, body: bytes, properties: dict[str, str]) -> None:
        """Republish a received message with all its properties, as some applications do."""
        first = self._oracle.copies[number_in(body)][0]
        sender = self._sender.client
        if first.kind == "plain" and first.outcome == "acknowledged" and sender is not None:
            message = quorate.Message(topic=self._names.topic, body=body, properties=properties)
            await self._sending.send_again(client, message, first, sender)

    async def _mark_forever(self, process: Process, marks: PullConsumer, rng: Random) -> None:
        """Commit and query consumer offsets at random, until cancelled.

        Checks that the broker keeps each committed offset, and that a queue's maximum offset covers every successful
        send to that queue.
        """
        clock = process.env.clock
        kept = self._marks
        tried: dict[quorate.MessageQueue, int] = {}
        late: dict[quorate.MessageQueue, list[int]] = {}
        """Offset commits that were retried or got no response. They may still take effect, even after later commits."""
        while True:
            await clock.sleep(rng.expovariate(min(4.0, 2 * self._world.plan.rate)))
            try:
                queue = rng.choice(await marks.queues(self._names.topic))
                if rng.random() < 0.5:
                    offset = tried[queue] = tried.get(queue, 0) + 1
                    late.setdefault(queue, []).append(offset)
                    self._world.note("c0", f"committing offset {offset} of queue {queue.queue_id}")
                    is_retried = await commit(marks, queue, offset)
                    if not is_retried:
                        late[queue].remove(offset)
                    self._world.note("c0", f"offset {offset} of queue {queue.queue_id} is committed")
                    kept[queue] = max(kept.get(queue, 0), offset)
                    continue
                least = kept.get(queue, 0)
                found = await marks.query(queue)
                if (found or 0) != least and found not in late.get(queue, ()):
                    self._world.fail(
                        f"the offset of queue {queue.queue_id} is {found}; acknowledged was {least}, "
                        f"without a response are {late.get(queue)}"
                    )
                stored = self._oracle.offsets_in(queue.queue_id)
                end = await marks.max_offset(queue)
                if stored and end <= max(stored):
                    self._world.fail(f"queue {queue.queue_id} is said to end at {end}, {max(stored)} was acknowledged")
                offset = rng.choice(stored) if stored else 0
                for message in (await marks.pull(queue, offset, max_messages=4)).messages:
                    self._oracle.got((queue.queue_id, message.queue_offset), message.body)
            except (NoRoute, Unavailable, RequestRefused, PullFailed) as error:
                self._world.note("c0", f"request failed: {error}")
