"""Fills a real cluster with many topics and consumer groups.

By hand: `uv run python -m tests.support.cluster.large LEADER_ADDRESS GROUPS TOPICS`.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice

from benchmarks.harness import wire
from benchmarks.many_topics import QUEUES, create_topics
from quorate.remoting.codes import RETRY_TOPIC_PREFIX, RequestCode
from quorate.remoting.command import encode_request
from tests.support.env import HANG_S

AT_ONCE = 500


def group_name(number: int) -> str:
    return f"group-{number:06}"


def topic_name(number: int) -> str:
    return f"topic-{number:05}"


def fill(leader: str, groups: int, topics: int) -> None:
    """Leave the state of `groups` consumer groups that once consumed: a retry topic, and an offset in every queue.

    Each topic gets one message in each queue. Group N consumes topic N modulo `topics`, and has a lag of 1 there.
    """
    create_topics(leader, [topic_name(number) for number in range(topics)])
    sends = (
        wire.send_fields(topic_name(number), queue, wire.send_properties(f"{number:030X}{queue:02}"), "broker-a")
        for number in range(topics)
        for queue in range(QUEUES)
    )
    _pipeline(leader, RequestCode.SEND_MESSAGE_V2, sends, b"body")
    with wire.Connection(leader, HANG_S) as connection:
        for first in range(0, groups, AT_ONCE):
            names = [group_name(number) for number in range(first, min(groups, first + AT_ONCE))]
            retries = [
                {"topicName": RETRY_TOPIC_PREFIX + name, "readQueueNums": 1, "writeQueueNums": 1} for name in names
            ]
            for code, body in (
                (
                    RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST,
                    {"groupConfigList": [{"groupName": name} for name in names]},
                ),
                (RequestCode.UPDATE_AND_CREATE_TOPIC_LIST, {"topicConfigList": retries}),
            ):
                if (response := connection.request(code, {}, json.dumps(body).encode())).code != wire.SUCCESS:
                    raise wire.Rejected("creating groups", response)
    _pipeline(leader, RequestCode.UPDATE_CONSUMER_OFFSET, _commits(groups, topics))


def _commits(groups: int, topics: int) -> Iterator[dict[str, str]]:
    for number in range(groups):
        group = group_name(number)
        places = [(topic_name(number % topics), queue, min(queue, 1)) for queue in range(QUEUES)]
        for topic, queue, offset in (*places, (RETRY_TOPIC_PREFIX + group, 0, 0)):
            yield {"consumerGroup": group, "topic": topic, "queueId": str(queue), "commitOffset": str(offset)}


def _pipeline(address: str, code: int, headers: Iterable[Mapping[str, str]], body: bytes = b"") -> None:
    """Send a request with each of the `headers`. All are one-way, except the last of each batch."""
    remaining = iter(headers)
    with wire.connect(address, HANG_S) as sock, sock.makefile("rb") as responses:
        while batch := list(islice(remaining, AT_ONCE)):
            oneway = (encode_request(code, 0, ext, body, oneway=True) for ext in batch[:-1])
            sock.sendall(b"".join(oneway) + encode_request(code, 1, batch[-1], body))
            _opaque, response = wire.decode_response(responses.read(int.from_bytes(responses.read(4))))
            if response.code != wire.SUCCESS:
                raise wire.Rejected(f"request {code}", response)


if __name__ == "__main__":
    fill(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
