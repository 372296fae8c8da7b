"""Numbered messages, what was promised about each of them, and the checks that every promise was kept.

Each producer sends its numbers one after another to one topic, spread over the queues. Acknowledged messages are noted
with queue and offset. Afterwards every acknowledged number must be in the topic exactly once.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import pairwise

import trio
from attrs import Factory, define, field

import quorate
from quorate import Client, MessageExt, MessageQueue, SendFailed
from quorate._admin.search import MessageSearch
from quorate.remoting.bodies import PendingMessage
from quorate.runtime.env import Clock, Env
from tests.support.cluster.harness import BROKERS, STATUS_EVERY_S, Cluster, differing, wait_for
from tests.support.env import HANG_S

SEND_WITHIN_S = 8.0
SAME_LOGS_WITHIN_S = 60.0


@define
class Receipts:
    """Records which sends the cluster acknowledged."""

    acknowledged: dict[str, tuple[str, int, int]] = Factory(dict)
    """body -> (broker name, queue id, queue offset)"""
    unknown: set[str] = Factory(set)
    """Sent but not acknowledged. They may or may not be stored."""
    failures: list[str] = Factory(list)

    def note(self, body: str, receipt: quorate.SendReceipt) -> None:
        self.acknowledged[body] = (receipt.broker_name, receipt.queue_id, receipt.queue_offset)

    async def wait_more(self, count: int, within_s: float = 60.0) -> None:
        """Wait until this many more are acknowledged. Raises trio.TooSlowError."""
        wanted = len(self.acknowledged) + count
        with trio.fail_after(within_s):
            while len(self.acknowledged) < wanted:  # noqa: ASYNC110 - whatever the producers come to
                await trio.sleep(0.01)


@define
class TimedReceipts(Receipts):
    """Records which sends the cluster acknowledged, and when."""

    clock: Clock = field(kw_only=True)
    at: dict[str, float] = Factory(dict)
    """The time at which each body was acknowledged, in seconds of the clock, in order."""

    def note(self, body: str, receipt: quorate.SendReceipt) -> None:
        super().note(body, receipt)
        self.at[body] = self.clock.monotonic()

    def longest_gap(self, start: float, end: float) -> float:
        """The longest time without an acknowledgement, in seconds."""
        moments = [start, *(at for at in self.at.values() if start < at < end), end]
        return max(after - before for before, after in pairwise(moments))


async def queues_of(client: Client, topic: str) -> Sequence[MessageQueue]:
    """Return a topic's queues, retrying because a name server learns of a new topic shortly after its creation."""
    with trio.fail_after(HANG_S):
        while True:
            try:
                return await client.pull_consumer("TOOLS_CONSUMER").queues(topic)
            except quorate.NoRoute:
                await trio.sleep(0.02)


async def produce_numbers(
    client: Client,
    topic: str,
    name: str,
    receipts: Receipts,
    stop: trio.Event,
    *,
    pause_s: float = 0.002,
    padding: int = 200,
) -> None:
    """Send `name-0`, `name-1`, ... until told to stop. The key of each message is the first word of its body."""
    queues = await queues_of(client, topic)
    number = 0
    while not stop.is_set():
        word = f"{name}-{number}"
        body = f"{word} ".ljust(padding, ".")
        try:
            queue = queues[number % len(queues)]
            receipt = await client.send(topic, body.encode(), key=word, queue=queue, timeout=SEND_WITHIN_S)
        except SendFailed as error:
            receipts.unknown.add(word)
            receipts.failures.append(str(error))
        else:
            assert word not in receipts.acknowledged
            receipts.note(word, receipt)
        number += 1
        await trio.sleep(pause_s)


@asynccontextmanager
async def producing(
    client: Client, topic: str, receipts: Receipts, *, producers: int = 4, pause_s: float = 0.002, padding: int = 200
) -> AsyncIterator[None]:
    """Send numbered messages to a topic during the block."""
    stop = trio.Event()
    produce = partial(produce_numbers, client, topic, receipts=receipts, stop=stop, pause_s=pause_s, padding=padding)
    async with trio.open_nursery() as nursery:
        for number in range(producers):
            nursery.start_soon(partial(produce, f"p{number}"))
        yield
        stop.set()


async def fill(client: Client, topic: str, nbytes: int) -> None:
    """Fill a topic with this many bytes of messages that nobody needs."""
    await client.admin.create_topic(topic, queues=4)
    await queues_of(client, topic)
    body = bytes(500_000)

    async def send(count: int) -> None:
        for _ in range(count):
            await client.send(topic, body, timeout=30)

    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(send, nbytes // len(body) // 4 + 1)


async def trim(env: Env, client: Client, running: Cluster, position: int) -> None:
    """Delete the beginning of every log up to `position`."""
    leader = await env.run_in_thread(running.leader)
    await client.admin.raft.delete_expired("{}:{}".format(*running.address(leader)), position)

    def is_trimmed() -> bool:
        status = running.status()
        return all(status[name]["first_position"] == position for name in BROKERS)

    await env.run_in_thread(wait_for, is_trimmed, 60, "the head of every log is deleted", STATUS_EVERY_S)


async def read_all(client: Client, topic: str) -> dict[MessageQueue, list[MessageExt]]:
    """Every message of a topic, queue by queue, from the lowest to the highest offset."""
    found: dict[MessageQueue, list[MessageExt]] = {}
    consumer = client.pull_consumer("READER")
    for queue in await queues_of(client, topic):
        offset, end = await consumer.min_offset(queue), await consumer.max_offset(queue)
        messages: list[MessageExt] = []
        while offset < end:
            result = await consumer.pull(queue, offset, max_messages=32)
            messages += result.messages
            assert result.next_offset > offset, f"{queue}: a pull at {offset} of {end} does not move on"
            offset = result.next_offset
        found[queue] = messages
    return found


def word_of(message: MessageExt) -> str:
    return bytes(message.body).decode().split(" ", 1)[0]


def check_stored(found: Mapping[MessageQueue, Sequence[MessageExt]], receipts: Receipts) -> None:
    """Assert that every acknowledged message is stored once, at its offset and in order, and no offset is reused."""
    place: dict[str, tuple[str, int, int]] = {}
    twice: list[str] = []
    for queue, messages in found.items():
        offsets = [message.queue_offset for message in messages]
        assert offsets == list(range(offsets[0], offsets[0] + len(offsets))) if offsets else True, f"{queue}: {offsets}"
        last: dict[str, int] = {}
        for message in messages:
            word = word_of(message)
            if word in place:
                twice.append(word)
            place[word] = (queue.broker_name, queue.queue_id, message.queue_offset)
            producer, _, number = word.partition("-")
            assert last.get(producer, -1) < int(number), f"{queue}: {word} after {producer}-{last[producer]}"
            last[producer] = int(number)
    assert not twice, f"stored twice: {twice[:10]} and {max(0, len(twice) - 10)} more"
    missing = [word for word in receipts.acknowledged if word not in place]
    assert not missing, f"acknowledged but not there: {missing[:10]} and {max(0, len(missing) - 10)} more"
    moved = {word: (at, place[word]) for word, at in receipts.acknowledged.items() if place[word] != at}
    assert not moved, f"not where the acknowledgement said: {dict(list(moved.items())[:5])}"
    strangers = [word for word in place if word not in receipts.acknowledged and word not in receipts.unknown]
    assert not strangers, f"nobody sent these: {strangers[:10]}"
    used = sorted(receipts.acknowledged.values())
    assert all(a != b for a, b in pairwise(used)), "two acknowledgements with the same queue offset"


async def delayed_messages(namesrv: str) -> list[PendingMessage]:
    """Return the first hundred messages that the brokers hold until their due time."""
    async with quorate.connect(namesrv) as client:
        listing = await MessageSearch(client.admin, {}).pending(transactions=False, limit=100)
    return [message for _, message in listing.messages]


async def same_logs(env: Env, running: Cluster, *, within_s: float = SAME_LOGS_WITHIN_S) -> None:
    """Check that the three logs are byte-identical from the highest start of their segments to the commit position."""
    deadline = env.clock.monotonic() + within_s
    while True:
        status = [one for one in (await env.run_in_thread(running.status)).values() if one["kind"] == "broker"]
        if all(one["state"] == "up" and one["first_position"] is not None for one in status):
            start = max(max(one["first_position"], int(running.segments(one["name"])[0].name)) for one in status)
            end = max(one["committed_position"] for one in status)
            logs = [running.log_bytes(one["name"], start, end) for one in status]
            at = differing(logs)
            if at is None and end > start and len(logs[0]) == end - start:
                print(f"logs of {[one['name'] for one in status]} are the same from {start} to {end}")
                return
            problem = f"they differ at position {None if at is None else start + at} of {start}..{end}"
        else:
            problem = f"not all up: {[(one['name'], one['reason']) for one in status if one['state'] != 'up']}"
        assert env.clock.monotonic() < deadline, f"logs not the same within {within_s:g} s: {problem}"
        await trio.sleep(STATUS_EVERY_S)
