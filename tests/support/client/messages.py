"""Puts messages into a fake cluster, consumes them, and reads what the cluster has recorded."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import trio

import quorate
from quorate._session.instance import ClientInstance
from quorate.remoting.codes import RequestCode
from quorate.remoting.command import Command
from quorate.remoting.message_codec import decode_stored, iter_batch
from tests.support.client.fake_cluster import FakeCluster, GroupState


def fill(cluster: FakeCluster, count: int, *, queues: int = 4, tag: str = "", group: str = "broker-a") -> None:
    cluster.topics["t"] = queues
    for number in range(count):
        properties = (f"TAGS\x01{tag}\x02" if tag else "") + f"UNIQ_KEY\x01id{number}\x02"
        cluster.groups[group].append("t", number % queues, f"{number}".encode(), properties)


def offsets(cluster: FakeCluster, name: str = "g") -> dict[int, int]:
    return {
        queue: offset
        for (group, topic, queue), offset in cluster.groups["broker-a"].offsets.items()
        if group == name and topic == "t"
    }


async def take(inbox: quorate.Inbox, count: int) -> list[bytes]:
    bodies: list[bytes] = []
    with trio.fail_after(10):
        async for message in inbox:
            bodies.append(message.body)
            if len(bodies) == count:
                break
    return bodies


@contextmanager
def without_leader(name: str) -> Iterator[None]:
    """Hold all requests that need this Raft group's leader until the end of the block."""
    there, is_over = ClientInstance.call_group, trio.Event()

    async def call_group(client: Any, broker_name: str, topic: str, code: int, *rest: Any, **options: Any) -> Command:
        if broker_name == name and code != RequestCode.GET_CONSUMER_LIST_BY_GROUP:
            await is_over.wait()
        return await there(client, broker_name, topic, code, *rest, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClientInstance, "call_group", call_group)
        yield
    is_over.set()


def sizes(cluster: FakeCluster, group: str = "broker-a") -> list[int]:
    """Return the number of messages in each send request, in order."""
    found = []
    for _, request in cluster.groups[group].requests:
        if request.code == RequestCode.SEND_MESSAGE_V2:
            found.append(1)
        elif request.code == RequestCode.SEND_BATCH_MESSAGE:
            found.append(len(list(iter_batch(request.body))))
    return found


def in_queue(state: GroupState, topic: str, queue_id: int) -> list[bytes]:
    return [decode_stored(record).body for record in state.queues[topic, queue_id]]
