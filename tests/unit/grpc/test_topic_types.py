"""Topic types and priorities, as gRPC clients see them."""

from __future__ import annotations

from pathlib import Path

from quorate.grpc import messages as pb
from tests.support.broker.secured import T
from tests.support.grpc.rig import grpc_rig, send_request, status_in


async def test_a_priority_topic_takes_only_priorities_and_delivers_the_highest_first(tmp_path: Path) -> None:
    async with grpc_rig(tmp_path) as rig:
        await rig.create_topic("jobs", attributes="+message.type=PRIORITY")
        route = await rig.ok("QueryRoute", pb.QueryRouteRequest(topic=pb.Resource(name="jobs")))
        assert list(route.message_queues[0].accept_message_types) == [pb.MessageType.PRIORITY]
        for request, reason in (
            (send_request("jobs"), "accepts PRIORITY messages, not NORMAL"),
            (send_request(T, priority=1), "--type priority"),
            (send_request(T, lite_topic="session"), "no lite topics"),
        ):
            status = status_in(await rig.call("SendMessage", request))
            assert status.code == pb.Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE and reason in status.message
        for priority in (1, 0, 9, 2, 1, 0, 3, 2):
            await rig.ok("SendMessage", send_request("jobs", priority=priority))
        received = [message for _ in range(3) for message in await rig.receive(topic="jobs", batch_size=3)]
        assert [message.system_properties.priority for message in received] == [9, 3, 2, 2, 1, 1, 0, 0]
