"""Malformed and extreme requests end their own call with a status, and never raise an exception on a node."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from broker.peer_messages import GRPC_CALLS, GRPC_RESULTS
from chaos.sim.full.tenant.requests import TEXTS, scramble
from quorate.access.config import AccessMode
from quorate.grpc import messages as pb
from tests.support.broker.secured import G, T
from tests.support.grpc.client import GrpcError
from tests.support.grpc.rig import (
    GrpcRig,
    ack_request,
    consumer_settings,
    grpc_rig,
    headers_of,
    producer_settings,
    receive_request,
    send_request,
)


def corrupted(request: Any, rng: random.Random) -> bytes:
    copy = type(request).FromString(request.SerializeToString())
    for _ in range(rng.randint(1, 4)):
        scramble(copy, rng, (T, G, *TEXTS))
    data = bytearray(copy.SerializeToString())
    if data and rng.random() < 0.25:
        at = rng.randrange(len(data))
        data[at : at + rng.choice((0, 1, len(data)))] = rng.randbytes(rng.randrange(3))
    return bytes(data)


async def valid_requests(rig: GrpcRig) -> list[tuple[str, Any]]:
    due = pb.Timestamp(seconds=rig.env.clock.wall_ms() // 1000 + 3600)
    sends = [
        send_request(tag="a", keys=["k"], message_group="g"),
        send_request(delivery_timestamp=due),
        send_request(message_type=pb.MessageType.TRANSACTION),
    ]
    _, delayed, half = [(await rig.ok("SendMessage", request, who="root")).entries[0] for request in sends]
    (message,) = await rig.receive(who="root")
    topic, group = {"topic": pb.Resource(name=T)}, {"group": pb.Resource(name=G)}
    handle = {**topic, **group, "receipt_handle": message.system_properties.receipt_handle}
    return [
        *(("SendMessage", request) for request in sends),
        ("QueryRoute", pb.QueryRouteRequest(**topic)),
        ("QueryAssignment", pb.QueryAssignmentRequest(**topic, **group)),
        ("Telemetry", producer_settings()),
        ("Telemetry", consumer_settings()),
        ("Heartbeat", pb.HeartbeatRequest(**group)),
        ("NotifyClientTermination", pb.NotifyClientTerminationRequest(**group)),
        ("EndTransaction", pb.EndTransactionRequest(**topic, transaction_id=half.transaction_id, resolution=1)),
        ("RecallMessage", pb.RecallMessageRequest(**topic, recall_handle=delayed.recall_handle)),
        ("ReceiveMessage", receive_request(wait_s=0)),
        ("ConfirmReceive", receive_request(attempt_id=handle["receipt_handle"])),
        ("AckMessage", ack_request(message)),
        ("ChangeInvisibleDuration", pb.ChangeInvisibleDurationRequest(**handle)),
        ("ForwardMessageToDeadLetterQueue", pb.ForwardMessageToDeadLetterQueueRequest(**handle)),
    ]


@pytest.mark.parametrize(
    ("nodes", "mode", "rounds"),
    [
        (1, AccessMode.ENFORCE, 12),
        pytest.param(1, AccessMode.AUDIT, 150, marks=pytest.mark.chaos),
        pytest.param(3, AccessMode.OFF, 150, marks=pytest.mark.chaos),
    ],
)
async def test_every_request_gets_a_status(tmp_path: Path, nodes: int, mode: AccessMode, rounds: int) -> None:
    rng = random.Random(f"{nodes} {mode}")
    async with grpc_rig(tmp_path, nodes, mode=mode) as rig:
        client, requests = await rig.connect(rig.follower, headers_of("root")), await valid_requests(rig)
        assert {method for method, _ in requests} == set((await rig.front()).handlers.methods)
        for method, request in requests:
            bodies = [corrupted(request, rng) for _ in range(rounds)]
            for body, stream in [(body, client.start(method, body, timeout=3)) for body in bodies]:
                try:
                    responses = await stream.responses()
                except GrpcError as error:
                    assert method == "Telemetry", (method, body, error)
                    continue
                assert responses or method == "Telemetry", (method, body)
                for response in responses[:1]:
                    status = pb.HeartbeatResponse.FromString(response).status
                    assert status.code not in (pb.Code.CODE_UNSPECIFIED, pb.Code.INTERNAL_SERVER_ERROR), (
                        method,
                        body[:300],
                        status,
                    )
        await rig.ok("SendMessage", send_request(), rig.follower, "root")
        assert [broker.failures.count for broker in rig.brokers()] == [0] * nodes


async def test_malformed_peer_messages_are_ignored(tmp_path: Path) -> None:
    rng = random.Random(1)
    async with grpc_rig(tmp_path) as rig:
        await rig.front()
        for kind in (GRPC_CALLS, GRPC_RESULTS):
            for size in range(100):
                rig.broker().loop.peer_messages.received("n9", bytes([kind, 0x92]) + rng.randbytes(size % 10))
        await rig.ok("SendMessage", send_request())
