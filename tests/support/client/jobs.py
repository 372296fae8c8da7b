"""A topic of jobs for the tests of pop consumers."""

from __future__ import annotations

from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any

import pytest
import trio

import quorate
from broker.cluster.subscriptions import PAUSE_S
from broker.retention.expired import SCAN_INTERVAL_S
from quorate._consume.pop import pop
from quorate.pull import subscription_of
from quorate.remoting.codes import RequestCode
from quorate.remoting.command import encode_command
from quorate.remoting.message import PROPERTY_CHOSEN_ID
from tests.support.broker.node_rig import Cluster, send_ext
from tests.support.env import wait_until

HELD = {"hold.unread": True}
WORK = {"work.queue": True}
DISCARDING = {
    "purge": (RequestCode.PURGE_TOPIC, {"topic": "jobs"}),
    "delete": (RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "jobs"}),
    "reset": (
        RequestCode.INVOKE_BROKER_TO_RESET_OFFSET,
        {"topic": "jobs", "group": "g", "timestamp": -1, "isForce": True},
    ),
}
"""The requests by which an operator gives jobs up."""


def out(cluster: Cluster) -> int:
    """Return the number of unacknowledged messages."""
    return int(cluster.nodes["n0"].broker.state.tables.pop.in_flight)


async def fill(mq: quorate.Client, count: int, *, queues: int = 1) -> None:
    await mq.admin.create_topic("jobs", queues=queues)
    for number in range(count):
        await mq.send_soon("jobs", str(number), queue=quorate.MessageQueue("jobs", "broker-a", number % queues))
    await mq.flush()


async def declare(mq: quorate.Client, count: int, attributes: dict[str, bool], *groups: str, queues: int = 1) -> None:
    """Fill a topic, give it `attributes` and subscribers, and let its leader ask the other Raft groups for more."""
    if count and attributes.get("work.queue"):  # in a conversion's backlog, a commit without a pull finishes nothing
        await mq.admin.create_topic("jobs", queues=queues, attributes=attributes)
    await fill(mq, count, queues=queues)
    await mq.admin.create_topic("jobs", attributes=attributes)
    for group in groups:
        await mq.admin.create_group(group, topics=["jobs"])
    await mq.clock.sleep(2 * PAUSE_S)


async def receive(inbox: quorate.Inbox, *, within_s: float = 10) -> quorate.ReceivedMessage:
    """Return the next message, or fail."""
    message = await inbox.receive(timeout=within_s)
    assert message is not None, f"no message within {within_s} s"
    return message


async def abandon(
    mq: quorate.Client, group: str, count: int, invisible_ms: int = 100, attempt_id: str | None = None
) -> int:
    """Pop up to `count` jobs as a worker that then dies, and return their number."""
    client = mq._instance
    await client.routes.get("jobs")
    taken = await pop(
        client, client.routes.leader_addresses()[0], group, "jobs", "broker-a", subscription_of("jobs", "*", 0),
        max_messages=count, invisible_ms=invisible_ms, suspend_s=1, attempt_id=attempt_id,
    )  # fmt: skip
    return len(taken)


async def expire(mq: quorate.Client, cluster: Cluster, group: str, count: int) -> None:
    """Abandon jobs, and wait until the broker has taken them back."""
    assert await abandon(mq, group, count) == count
    await wait_until(lambda: out(cluster) == 0)


async def finish_all(mq: quorate.Client, group: str, topic: str = "jobs", **options: Any) -> list[bytes]:
    """Acknowledge messages until none arrives for a while, and return their bodies."""
    bodies = []
    async with mq.subscribe(topic, group=group, **options) as inbox:
        while (message := await inbox.receive(timeout=5)) is not None:
            bodies.append(message.body)
            await message.ack()
    return bodies


async def reject(mq: quorate.Client, group: str, count: int = 1) -> None:
    """Make the group's next jobs dead letters."""
    async with mq.subscribe("jobs", group=group, start="first", pop=True) as inbox:
        for _ in range(count):
            (await receive(inbox)).reject()


async def send_retry(mq, cluster, attempts=1, level=0, group="g", body=b"0", origin="jobs", queue_id=0):
    """Send a retry as a stock client does after a failed send-back. The fourth attempt makes it a dead letter."""
    send = {"a": "p", "b": f"%RETRY%{group}", "c": "TBW102", "d": 4, "e": queue_id, "f": 0, "g": 0, "h": 0, "l": 3}
    send |= {"i": f"RETRY_TOPIC\x01{origin}\x02" + f"DELAY\x01{level}\x02" * bool(level), "j": attempts}
    await mq.admin.call(cluster.address("n0"), RequestCode.SEND_MESSAGE_V2, send, body)


async def request_at_once(mq, cluster, *requests):
    """Let the leader read all (code, fields) before it commits any."""
    remoting = mq._instance.remoting
    connection = await remoting.connect(cluster.address(await cluster.leader()))
    connection.write(b"".join(encode_command(remoting.request(*each)) for each in requests))
    connection.flush()
    await trio.sleep(1)


@asynccontextmanager
async def uncommitted(mq, cluster, code, fields, body=b"", *, is_lost):
    """Yield the name of a leader whose followers have died just as it logs a request.

    Afterwards they return, and commit it. If it `is_lost`, they first elect another leader.
    """
    leader, logged = await cluster.leader(), trio.Event()
    followers, proposer = [name for name in cluster.nodes if name != leader], cluster.nodes[leader].state.proposer

    def propose_alone(*arguments):
        del proposer.propose_ops
        for name in followers:
            nursery.start_soon(cluster.kill, name)
        proposer.propose_ops(*arguments)
        logged.set()

    async def request():
        with suppress(*[quorate.QuorateError] * is_lost):
            await mq.admin.call(cluster.address(leader), code, fields, body)

    async with trio.open_nursery() as nursery:
        proposer.propose_ops = propose_alone
        nursery.start_soon(request)
        await logged.wait()
        yield leader
        if is_lost:
            await cluster.kill(leader)
        for name in followers:
            await cluster.start(name)
    await cluster.nodes[await cluster.leader()].registration.routed.wait()
    if is_lost:
        await cluster.start(leader)


@contextmanager
def isolated(cluster, name):
    """Cut a member off as a firewall does that refuses connections. The others then elect a leader at once."""

    def send_unless_cut(origin, send, peer, message):
        if name not in (origin, peer):
            send(peer, message)

    async def dial_unless_cut(dial, *address, **options):
        if address == cluster.configs[name].group.peers[name]:
            raise ConnectionRefusedError
        return await dial(*address, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster.env.net, "dial", partial(dial_unless_cut, cluster.env.net.dial))
        for origin, node in cluster.nodes.items():
            peers = node.group._driver.peers
            patch.setattr(peers, "send", partial(send_unless_cut, origin, peers.send))
            peers.disconnect(name, "partitioned")
        yield


async def successor_of(cluster, name):
    """Wait until another member leads, and return its name."""
    others = {each: node.group for each, node in cluster.nodes.items() if each != name}
    await wait_until(lambda: any(group.is_ready_leader for group in others.values()))
    return next(each for each, group in others.items() if group.is_ready_leader)


async def repeat_at_deposed_leader(mq, cluster, change, body):
    """Send a job with a chosen id, let a new leader discard it, and repeat it, first at the unaware former leader."""
    old, fields = await cluster.leader(), send_ext(topic="jobs")
    fields["i"] = f"UNIQ_KEY\x01{body}\x02{PROPERTY_CHOSEN_ID}\x01true\x02"
    send = RequestCode.SEND_MESSAGE_V2, fields, body.encode()
    await mq.admin.call(cluster.address(old), *send)
    with isolated(cluster, old):
        new = cluster.address(await successor_of(cluster, old))
        await mq.admin.call(new, *DISCARDING[change])
        assert cluster.nodes[old].group.is_ready_leader
        try:
            await mq.admin.call(cluster.address(old), *send)
        except quorate.QuorateError:
            await mq.admin.call(new, *send)
    await wait_until(lambda: not cluster.nodes[old].group.is_ready_leader)


async def expired(mq):
    await trio.sleep(3 * SCAN_INTERVAL_S)
    return {each.group: each.expired for each in await mq.admin.groups()}


async def send_tagged(mq, *tags):
    for tag in tags:
        await mq.send("jobs", tag, tag=tag, properties={"kind": tag})


async def work(mq, expression, kind, got):
    async with mq.subscribe("jobs", group="g", filter=expression, **kind) as inbox:
        async for message in inbox:
            got.append(message.body)
            await message.ack()
