"""RocketMQ's rebalance strategies, which divide queues among the members of a consumer group."""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence

from quorate.remoting.message import MessageQueue

Strategy = Callable[[str, Sequence[MessageQueue], Sequence[str]], list[MessageQueue]]
"""A rebalance strategy: a function that returns the queues that are assigned to this client.

Its arguments are this client's id, all queues and all client ids. The order within the two lists does not matter.
"""


Owners = Callable[[Iterable[MessageQueue], int, Sequence[str]], Iterator[int | None]]
"""Yields the index of each queue's member, given the sorted queues, their number, and the sorted members.

It yields None while it prepares, so that a broker can pause.
"""


def _allocate(
    owners: Owners, client_id: str, queues: Sequence[MessageQueue], client_ids: Sequence[str]
) -> list[MessageQueue]:
    members, ordered = sorted(set(client_ids)), sorted(queues)
    if client_id not in members:
        return []
    index, found = (
        members.index(client_id),
        (each for each in owners(ordered, len(ordered), members) if each is not None),
    )
    return [queue for queue, owner in zip(ordered, found, strict=True) if owner == index]


def _in_blocks(_queues: Iterable[MessageQueue], count: int, members: Sequence[str]) -> Iterator[int]:
    share, extra = divmod(count, len(members))
    return (index for index in range(len(members)) for _ in range(share + (index < extra)))


def _in_turns(_queues: Iterable[MessageQueue], count: int, members: Sequence[str]) -> Iterator[int]:
    return (number % len(members) for number in range(count))


def average(client_id: str, queues: Sequence[MessageQueue], client_ids: Sequence[str]) -> list[MessageQueue]:
    """RocketMQ's AVG strategy: give each member a contiguous block of queues.

    If the queues do not divide evenly, the first members get one extra queue each.
    """
    return _allocate(_in_blocks, client_id, queues, client_ids)


def average_by_circle(client_id: str, queues: Sequence[MessageQueue], client_ids: Sequence[str]) -> list[MessageQueue]:
    """AVG_BY_CIRCLE strategy: assign round-robin, so member i of m gets queues i, i + m, i + 2m and so on."""
    return _allocate(_in_turns, client_id, queues, client_ids)


_VIRTUAL_NODES = 10


def _ring_position(text: str) -> int:
    # The first four bytes of the MD5 digest, as in the Java client.
    digest = hashlib.md5(text.encode(), usedforsecurity=False).digest()
    return int.from_bytes(digest[:4])


def _on_ring(queues: Iterable[MessageQueue], _count: int, members: Sequence[str]) -> Iterator[int | None]:
    ring: list[int] = []
    for index, member in enumerate(members):
        ring += (_ring_position(f"{member}-{number}") << 32 | index for number in range(_VIRTUAL_NODES))
        yield None
    ring.sort()
    for queue in queues:
        text = f"MessageQueue [topic={queue.topic}, brokerName={queue.broker_name}, queueId={queue.queue_id}]"
        yield ring[bisect_left(ring, _ring_position(text) << 32) % len(ring)] & 0xFFFFFFFF


def consistent_hash(client_id: str, queues: Sequence[MessageQueue], client_ids: Sequence[str]) -> list[MessageQueue]:
    """RocketMQ's CONSISTENT_HASH strategy: assign queues by consistent hashing, with ten virtual nodes per member.

    A queue is hashed as the text that Java's `MessageQueue.toString` returns.
    """
    return _allocate(_on_ring, client_id, queues, client_ids)


STRATEGIES: dict[str, Strategy] = {
    "AVG": average,
    "AVG_BY_CIRCLE": average_by_circle,
    "CONSISTENT_HASH": consistent_hash,
}
OWNERS: dict[str, Owners] = {"AVG": _in_blocks, "AVG_BY_CIRCLE": _in_turns, "CONSISTENT_HASH": _on_ring}
