"""RocketMQ's rebalance strategies, which divide queues among the members of a consumer group."""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections.abc import Callable, Sequence

from quorate.remoting.message import MessageQueue

Strategy = Callable[[str, Sequence[MessageQueue], Sequence[str]], list[MessageQueue]]
"""A rebalance strategy: a function that returns the queues that are assigned to this client.

Its arguments are this client's id, all queues and all client ids. The order within the two lists does not matter.
"""


def _position(client_id: str, client_ids: Sequence[str]) -> tuple[int, list[str]]:
    members = sorted(set(client_ids))
    return (members.index(client_id) if client_id in members else -1), members


def average(client_id: str, queues: Sequence[MessageQueue], client_ids: Sequence[str]) -> list[MessageQueue]:
    """RocketMQ's AVG strategy: give each member a contiguous block of queues.

    If the queues do not divide evenly, the first members get one extra queue each.
    """
    index, members = _position(client_id, client_ids)
    if index < 0 or not queues:
        return []
    ordered = sorted(queues)
    share, extra = divmod(len(ordered), len(members))
    start = index * share + min(index, extra)
    return ordered[start : start + share + (1 if index < extra else 0)]


def average_by_circle(client_id: str, queues: Sequence[MessageQueue], client_ids: Sequence[str]) -> list[MessageQueue]:
    """AVG_BY_CIRCLE strategy: assign round-robin, so member i of m gets queues i, i + m, i + 2m and so on."""
    index, members = _position(client_id, client_ids)
    return sorted(queues)[index :: len(members)] if index >= 0 else []


_VIRTUAL_NODES = 10


def _ring_position(text: str) -> int:
    # The first four bytes of the MD5 digest, as in the Java client.
    digest = hashlib.md5(text.encode(), usedforsecurity=False).digest()
    return int.from_bytes(digest[:4])


def consistent_hash(client_id: str, queues: Sequence[MessageQueue], client_ids: Sequence[str]) -> list[MessageQueue]:
    """RocketMQ's CONSISTENT_HASH strategy: assign queues by consistent hashing, with ten virtual nodes per member.

    A queue is hashed as the text that Java's `MessageQueue.toString` returns.
    """
    index, members = _position(client_id, client_ids)
    if index < 0:
        return []
    ring = sorted(
        (_ring_position(f"{member}-{number}"), member) for member in members for number in range(_VIRTUAL_NODES)
    )
    places = [place for place, _ in ring]
    mine: list[MessageQueue] = []
    for queue in sorted(queues):
        text = f"MessageQueue [topic={queue.topic}, brokerName={queue.broker_name}, queueId={queue.queue_id}]"
        found = bisect_left(places, _ring_position(text)) % len(ring)
        if ring[found][1] == client_id:
            mine.append(queue)
    return mine


STRATEGIES: dict[str, Strategy] = {
    "AVG": average,
    "AVG_BY_CIRCLE": average_by_circle,
    "CONSISTENT_HASH": consistent_hash,
}
