"""Builds the messages and requests of gRPC producers."""

from __future__ import annotations

from typing import Any

from quorate.grpc import messages as pb
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.message import MessageExt
from quorate.remoting.message_codec import decode_stored_many
from tests.support.broker.secured import T
from tests.support.grpc.rig import GrpcRig


def message(
    message_id: str, body: bytes = b"body", *, topic: str = "T", user: dict[str, str] | None = None, **system: Any
) -> Any:
    """Return a `pb.Message` with the given user properties and `pb.SystemProperties` fields."""
    properties = pb.SystemProperties(message_id=message_id, **system)
    return pb.Message(topic=pb.Resource(name=topic), body=body, user_properties=user, system_properties=properties)


def timestamp(wall_ms: int) -> Any:
    return pb.Timestamp(seconds=wall_ms // 1000, nanos=wall_ms % 1000 * 1_000_000)


async def remote(rig: GrpcRig, code: int, ext: dict[str, Any], body: bytes = b"", group: str = "broker-a") -> Any:
    cluster = rig.groups[group]
    return await rig.remoting.invoke(cluster.address(await cluster.leader()), rig.remoting.request(code, ext, body), 10)


async def stored(rig: GrpcRig, group: str = "broker-a", tag: str = "*") -> list[MessageExt]:
    """Pull the topic's messages from one Raft group as a remoting consumer, queue by queue."""
    found: list[MessageExt] = []
    for queue_id in range(4):
        ext = {
            "consumerGroup": "reader", "topic": T, "queueId": queue_id, "queueOffset": 0, "maxMsgNums": 32,
            "sysFlag": 4, "commitOffset": 0, "suspendTimeoutMillis": 0, "subscription": tag, "subVersion": 0,
            "expressionType": "TAG",
        }  # fmt: skip
        response = await remote(rig, RequestCode.PULL_MESSAGE, ext, group=group)
        if response.code == ResponseCode.SUCCESS:
            found += decode_stored_many(response.body)
    return found
