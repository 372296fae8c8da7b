"""The gRPC load generator counts only successful calls, and detects acks that had no effect."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections import deque
from types import SimpleNamespace

import h2.config
import h2.connection
import h2.events
import pytest

from benchmarks.harness import grpc_generator
from quorate.grpc import messages as pb
from tests.support.env import HANG_S

OK = pb.Status(code=pb.Code.OK)


class Server:
    """A scripted server for one connection. Each call advances the generator's clock by a millisecond."""

    def __init__(self) -> None:
        self.now = 0.0
        self.headers = []
        self.sent = []
        self.fresh = deque()
        self.unacknowledged = set()
        self.ignores_acks_of = set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.thread = threading.Thread(target=self._serve, daemon=True)
        self.thread.start()

    def _serve(self):
        with self._listener:
            connection, _ = self._listener.accept()
        http2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="ascii"))
        http2.initiate_connection()
        methods = {}
        with connection, contextlib.suppress(ConnectionError):
            while data := connection.recv(1 << 16):
                for event in http2.receive_data(data):
                    if isinstance(event, h2.events.RequestReceived):
                        self.headers.append(dict(event.headers))
                        methods[event.stream_id] = self.headers[-1][":path"].rpartition("/")[2]
                    elif isinstance(event, h2.events.DataReceived):
                        http2.acknowledge_received_data(len(event.data), event.stream_id)
                        self._respond(http2, event.stream_id, methods.pop(event.stream_id), event.data[5:])
                connection.sendall(http2.data_to_send())

    def _respond(self, http2, stream, method, request):
        self.now += 0.001
        responses, grpc_status = getattr(self, method)(request)
        http2.send_headers(stream, [(":status", "200")])
        for response in responses:
            encoded = response.SerializeToString()
            http2.send_data(stream, len(encoded).to_bytes(5, "big") + encoded)
        if grpc_status is not None:
            http2.send_headers(stream, [("grpc-status", grpc_status)], end_stream=True)

    def Telemetry(self, _request):
        return [pb.TelemetryCommand(status=OK)], None

    def SendMessage(self, request):
        """Accept half of the sends, reject a quarter as busy, and fail a quarter after an OK response."""
        self.sent += pb.SendMessageRequest.FromString(request).messages
        status = pb.Status(code=pb.Code.TOO_MANY_REQUESTS, message="busy") if len(self.sent) % 4 == 0 else OK
        return [pb.SendMessageResponse(status=status)], "13" if len(self.sent) % 4 == 1 else "0"

    def ReceiveMessage(self, request):
        """Deliver new messages. Once all have been delivered and the acks have had their time, redeliver the rest."""
        count = pb.ReceiveMessageRequest.FromString(request).batch_size
        ids = [self.fresh.popleft() for _ in range(min(count, len(self.fresh)))]
        self.unacknowledged.update(ids)
        if not ids and len(self.unacknowledged) <= grpc_generator.WITHHELD + len(self.ignores_acks_of):
            ids = [self.unacknowledged.pop() for _ in range(min(count, len(self.unacknowledged)))]
        properties = [pb.SystemProperties(message_id=name, receipt_handle=f"handle {name}") for name in ids]
        messages = [pb.ReceiveMessageResponse(message=pb.Message(system_properties=each)) for each in properties]
        return [
            pb.ReceiveMessageResponse(status=OK if ids else pb.Status(code=pb.Code.MESSAGE_NOT_FOUND)),
            *messages,
        ], "0"

    def AckMessage(self, request):
        (entry,) = pb.AckMessageRequest.FromString(request).entries
        if entry.receipt_handle == f"handle {entry.message_id}" and entry.message_id not in self.ignores_acks_of:
            self.unacknowledged.discard(entry.message_id)
        return [pb.AckMessageResponse(status=OK)], "0"


@pytest.fixture
def server(monkeypatch):
    server = Server()
    clock = SimpleNamespace(**{**vars(time), "monotonic": lambda: server.now, "sleep": lambda _seconds: None})
    monkeypatch.setattr(grpc_generator, "time", clock)
    yield server
    server.thread.join(HANG_S)


def test_sends_count_only_if_both_statuses_are_ok(server):
    result = grpc_generator.run_sends(server.address, "orders", connections=1, warm=0.0, seconds=1.2)

    busy, failed = result.errors["SendMessage: 42900 busy"], result.errors["SendMessage: gRPC status '13' ''"]
    assert len(result.errors) == 2
    assert abs(busy - failed) <= 1
    assert abs(result.messages - busy - failed) <= 2
    # There are more calls than precomputed header blocks, so the cycle of blocks has started again.
    assert len({message.system_properties.message_id for message in server.sent}) == len(server.sent) > 1024
    assert {(m.topic.name, len(m.body), len(m.system_properties.message_id)) for m in server.sent} == {
        ("orders", 1024, 34)
    }
    assert len({(headers["x-mq-client-id"], headers["x-mq-language"], len(headers)) for headers in server.headers}) == 1


@pytest.mark.parametrize("lost_acks", [set(), {"3", "40"}])
def test_verifying_reports_the_acks_that_had_no_effect(server, monkeypatch, lost_acks):
    server.fresh.extend(str(number) for number in range(600))
    server.ignores_acks_of = lost_acks
    monkeypatch.setattr(grpc_generator, "_new_group", lambda *_: ("group", 600))

    result, check = grpc_generator.run_receive(
        server.address, "orders", broker=server.address, broker_name="broker-a", connections=1, verify=True
    )

    assert result.errors == {}
    assert 0 < result.messages <= 600 - grpc_generator.WITHHELD
    assert check.withheld == check.withheld_redelivered == grpc_generator.WITHHELD
    assert check.others_redelivered == len(lost_acks)
