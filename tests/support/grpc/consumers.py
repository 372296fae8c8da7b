"""Builds the requests with which gRPC consumers postpone or give up a message, and gives them messages to receive."""

from __future__ import annotations

from typing import Any

from quorate.grpc import messages as pb
from quorate.grpc.clients import JAVA
from tests.support.broker.secured import G
from tests.support.grpc.client import GrpcClient
from tests.support.grpc.rig import GrpcRig, messages_in, receive_request, send_request

HEARTBEAT = pb.HeartbeatRequest(group=pb.Resource(name=G), client_type=pb.ClientType.PUSH_CONSUMER)


async def consumer(rig: GrpcRig, name: str, at: str = "", language: str = JAVA) -> GrpcClient:
    return await rig.connect(at, {"x-mq-client-id": name, "x-mq-language": language})


async def push_receive(client: GrpcClient, wait_s: int = 0, **fields: Any) -> list[Any]:
    request = receive_request(wait_s=wait_s, auto_renew=True, invisible_duration=None, **fields)
    return messages_in(await client.call("ReceiveMessage", request, timeout=wait_s + 3))


async def send_bodies(rig: GrpcRig, *texts: bytes) -> None:
    """Send one message for each body, all to the same queue."""
    for text in texts:
        await rig.ok("SendMessage", send_request(body=text, message_group="one"))


def bodies(messages: list[Any]) -> list[bytes]:
    return [message.body for message in messages]


def change_request(message: Any, seconds: int, group: str = G, topic: str = "") -> Any:
    duration = pb.Duration(seconds=seconds)
    return pb.ChangeInvisibleDurationRequest(invisible_duration=duration, **_naming(message, group, topic))


def dead_letter_request(message: Any, group: str = G, topic: str = "") -> Any:
    return pb.ForwardMessageToDeadLetterQueueRequest(**_naming(message, group, topic))


def _naming(message: Any, group: str, topic: str) -> dict[str, Any]:
    return {
        "group": pb.Resource(name=group),
        "topic": pb.Resource(name=topic or message.topic.name),
        "receipt_handle": message.system_properties.receipt_handle,
        "message_id": message.system_properties.message_id,
    }
