"""Forwarding to the leader: one hop, FIFO holding, budgets, and what may be forwarded twice."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from attrs import evolve

from broker.cluster import forwarding
from broker.cluster.forward_wire import LEADER_WAIT_S
from broker.cluster.forwarding import BUDGET_S, QUEUED_REQUESTS_MAX
from broker.consume.leader_checks import LeaderChecks, Position
from broker.monitoring.metrics import metrics_page
from broker.peer_messages import BARRIER
from quorate._native import hot
from quorate.remoting.codes import SERIALIZE_ROCKETMQ, RequestCode, ResponseCode
from quorate.remoting.command import encode_command
from quorate.remoting.frames import Frame, FrameReader, decode_frame
from tests.support.broker.processor_rig import ProcessorRig, RigConnection, position_of

TIMEOUTS = {"election_timeout_ms_min": 1000, "election_timeout_ms_max": 2000}
KEYED = "UNIQ_KEY\x010A0000051F901B6D7A4F0B1B2C3D0001\x02"


def send_ext(properties: str = KEYED, queue: int = 0) -> dict[str, Any]:
    return {
        "a": "PG", "b": "T", "c": "TBW102", "d": 4, "e": queue, "f": 0, "g": 1, "h": 0, "i": properties, "j": 0,
        "k": "false", "m": "false",
    }  # fmt: skip


class Two:
    """A leader n0 and a follower n1, their peer streams carried by hand."""

    def __init__(self, folder: Path) -> None:
        self.leader = ProcessorRig(folder, node=0)
        self.follower = ProcessorRig(folder, node=1, leading=False)
        self.follower.group.leader_id = "n0"
        self.leader.create_topic("T")

    def carry(self) -> None:
        """Deliver what the nodes have sent each other."""
        for rig, name, other in ((self.follower, "n1", self.leader), (self.leader, "n0", self.follower)):
            sent, rig.group.sent = rig.group.sent, []
            for peer, payload in sent:
                assert peer == other.group.node_id
                other.state.app_message(name, payload)
                other.group.turn()


@pytest.fixture
async def two(tmp_path: Path) -> Two:
    return Two(tmp_path)


async def test_a_send_to_a_follower_is_stored_by_the_leader(two: Two) -> None:
    producer = RigConnection(("10.1.2.3", 4567))
    assert two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"hello", conn=producer) == []
    two.carry()
    two.leader.group.commit()
    two.carry()
    (answer,) = producer.received()
    assert answer.code == ResponseCode.SUCCESS and answer.ext["queueOffset"] == "0"
    assert answer.ext["transactionId"] == "0A0000051F901B6D7A4F0B1B2C3D0001"
    stored = two.leader.state.reader.read_message(position_of(answer))
    assert stored is not None and bytes(stored[48:56]) == bytes([10, 1, 2, 3]) + (4567).to_bytes(4)
    assert two.follower.forwarder.in_flight == 0


async def test_administration_and_offsets_go_to_the_leader(two: Two) -> None:
    ext = {
        "topic": "New", "defaultTopic": "TBW102", "readQueueNums": 2, "writeQueueNums": 2, "perm": 6,
        "topicFilterType": "SINGLE_TAG", "order": "false",
    }  # fmt: skip
    assert two.follower.tell(RequestCode.UPDATE_AND_CREATE_TOPIC, ext) == []
    two.carry()
    two.leader.group.commit()
    two.carry()
    assert [answer.code for answer in two.follower.conn.received()] == [ResponseCode.SUCCESS]
    assert two.leader.state.topics.get("New") is not None
    two.follower.tell(RequestCode.GET_MAX_OFFSET, {"topic": "T", "queueId": 0})
    two.carry()
    assert [answer.ext["offset"] for answer in two.follower.conn.received()] == ["0"]


async def test_a_node_that_starts_again_takes_no_response_to_an_earlier_request(two: Two, tmp_path: Path) -> None:
    """The leader may have kept the request until it was ready."""
    two.leader.send("T", b"one")
    two.follower.tell(RequestCode.GET_MAX_OFFSET, {"topic": "T", "queueId": 1})
    ((_, request),) = two.follower.group.sent
    two.follower = ProcessorRig(tmp_path / "again", node=1, leading=False)
    two.follower.group.leader_id = "n0"
    two.follower.tell(RequestCode.GET_MAX_OFFSET, {"topic": "T", "queueId": 0})
    two.leader.state.app_message("n1", request)
    two.leader.group.turn()
    two.carry()
    assert [answer.ext["offset"] for answer in two.follower.conn.received()] == ["1"]


async def test_requests_that_any_node_can_serve_are_not_forwarded(two: Two) -> None:
    assert two.follower.tell(RequestCode.GET_MIN_OFFSET, {"topic": "T", "queueId": 0})[0].code == ResponseCode.SUCCESS
    assert two.follower.tell(RequestCode.GET_BROKER_RUNTIME_INFO)[0].code == ResponseCode.SUCCESS
    assert two.follower.group.sent == []


async def test_one_hop_only(two: Two) -> None:
    """Whom we take for the leader no longer leads: it says so, and the request waits here for the next leader."""
    two.leader.group.follow("n2")
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"hello")
    two.carry()
    assert two.leader.group.sent == [] and two.follower.forwarder.queued == 1
    assert two.follower.conn.received() == []


async def test_held_while_no_leader_is_known_then_first_in_first_out(two: Two) -> None:
    two.follower.group.leader_id = None
    for number in range(3):
        assert (
            two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(f"UNIQ_KEY\x01{number:032d}\x02"), b"%d" % number)
            == []
        )
    assert two.follower.forwarder.queued == 3
    two.follower.group.follow("n0")
    two.carry()
    two.leader.group.commit()
    two.carry()
    answers = two.follower.conn.received()
    assert [answer.ext["queueOffset"] for answer in answers] == ["0", "1", "2"]
    assert [int(answer.ext["transactionId"]) for answer in answers] == [0, 1, 2]


async def test_held_requests_are_executed_here_when_this_node_leads(two: Two) -> None:
    two.follower.group.leader_id = None
    two.follower.tell(RequestCode.GET_MAX_OFFSET, {"topic": "T", "queueId": 0})
    two.follower.group.lead()
    assert [answer.ext for answer in two.follower.conn.received()] == [{"offset": "0"}]


async def test_without_a_leader_the_wait_ends_with_14(two: Two) -> None:
    two.follower.group.leader_id = None
    two.follower.broker.registration.master_address = "127.0.0.1:10911"
    producer = RigConnection()
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x", conn=producer)
    reader = RigConnection()
    two.follower.tell(RequestCode.GET_MAX_OFFSET, {"topic": "T", "queueId": 0}, conn=reader)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two.follower.forwarder.run)
        await trio.sleep(LEADER_WAIT_S - 0.1)
        assert producer.received() == []
        await trio.sleep(0.2)
        nursery.cancel_scope.cancel()
    assert producer.flushes, "the answer waits for somebody else's request"
    (answer,) = producer.received()
    assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE
    assert answer.remark == "not leader; leader=127.0.0.1:10911 term=1"
    assert answer.ext["TRACE_ON"] == "true"
    # An old maximum would be an answer too, but nobody knows how old.
    assert [answer.code for answer in reader.received()] == [ResponseCode.SERVICE_NOT_AVAILABLE]


async def test_sends_pause_while_many_wait_for_a_leader(two: Two) -> None:
    follower = two.follower
    follower.group.leader_id = None
    frames = [follower.frame(RequestCode.SEND_MESSAGE_V2, send_ext(""), b"x") for _ in range(QUEUED_REQUESTS_MAX + 24)]
    rest = follower.router.on_frames(follower.conn, frames)
    assert rest == frames[forwarding.CONGESTED_AT :] and follower.conn.pauses == 1
    assert follower.conn.received() == []


def sends_until_paused(rig: ProcessorRig, frames: list[Frame]) -> list[Frame]:
    pauses = rig.conn.pauses
    while frames and rig.conn.pauses == pauses:
        frames = rig.router.on_frames(rig.conn, frames)
    return frames


def hand_over_to_n2(follower: ProcessorRig, monkeypatch: pytest.MonkeyPatch, silent_s: float = 0.0) -> None:
    """Change the leader. The former one stays connected, and says nothing more."""
    heard_at = follower.env.clock.monotonic() - silent_s
    monkeypatch.setattr(follower.group, "config", evolve(follower.group.config, **TIMEOUTS))
    monkeypatch.setattr(follower.group, "connections_to", lambda _peer: "connected")
    monkeypatch.setattr(follower.group, "heard_at", lambda _peer: heard_at, raising=False)
    follower.group.term += 1
    follower.group.follow("n2")


async def test_paused_one_way_sends_resume_if_the_former_leader_never_confirms_them(two, monkeypatch) -> None:
    follower = two.follower
    frame = follower.frame(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x", oneway=True)
    rest = sends_until_paused(follower, [frame] * 1000)
    hand_over_to_n2(follower, monkeypatch)
    follower.forwarder.pump()
    assert rest and sends_until_paused(follower, rest) == rest
    await trio.sleep(1)
    assert not sends_until_paused(follower, rest)


async def test_an_expired_leader_check_does_not_end_backpressure(two, monkeypatch) -> None:
    follower = two.follower
    follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(""), b"first")
    hand_over_to_n2(follower, monkeypatch)
    checks = LeaderChecks(follower.state, follower.forwarder, lambda *_: None)
    assert checks.start_if_due(RigConnection(), Position("g", "T", 0, 0), lambda _move: None)
    follower.forwarder.pump()
    assert sends_until_paused(follower, [follower.frame(RequestCode.SEND_MESSAGE_V2, send_ext(""), b"x")] * 2000)
    assert follower.conn.received() == []


async def test_forwarded_long_polls_pause_no_send(two, monkeypatch) -> None:
    monkeypatch.setattr(forwarding, "IN_FLIGHT_MAX", 10)
    follower = two.follower
    pop = {"consumerGroup": "g", "topic": "T", "queueId": -1, "maxMsgNums": 32, "invisibleTime": 60000}
    for _ in range(6):
        follower.tell(RequestCode.POP_MESSAGE, {**pop, "pollTime": 15000, "bornTime": 0}, conn=RigConnection())
    assert follower.forwarder.in_flight == 6
    assert not sends_until_paused(follower, [follower.frame(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")])


async def test_in_an_outage_no_more_than_a_thousand_are_held(two: Two) -> None:
    two.follower.group.leader_id = None
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x", conn=RigConnection())
    await trio.sleep(LEADER_WAIT_S)
    two.follower.forwarder.pump()
    for _ in range(QUEUED_REQUESTS_MAX):
        two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
    (answer,) = two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"one too many")
    assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE
    assert two.follower.forwarder.queued == QUEUED_REQUESTS_MAX


@pytest.mark.parametrize("silent_s", [0.0, 0.75, 1.0])
async def test_a_former_leader_is_awaited_until_it_has_been_silent_for_an_election_timeout(
    two: Two, monkeypatch: pytest.MonkeyPatch, silent_s: float
) -> None:
    follower = two.follower
    follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"first")
    await trio.sleep(silent_s)
    hand_over_to_n2(follower, monkeypatch, silent_s)
    follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"second")
    if silent_s < 1.0:
        assert all(peer == "n0" for peer, _payload in follower.group.sent)
        await trio.sleep(1.0 - silent_s)
        follower.forwarder.pump()
    assert [b"first" in payload for peer, payload in follower.group.sent if peer == "n2"] == [True, False]


async def test_a_lost_response_of_a_send_is_asked_for_again(two: Two) -> None:
    """The leader stored it and died before its answer came back; the window of the next one knows it."""
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"hello")
    two.carry()
    two.leader.group.commit()
    two.leader.group.sent.clear()
    two.follower.group.term += 1
    two.follower.group.follow("n0")
    two.carry()
    two.leader.group.commit()
    two.carry()
    (answer,) = two.follower.conn.received()
    assert (answer.code, answer.ext["queueOffset"]) == (ResponseCode.SUCCESS, "0")
    assert two.leader.state.queues.max_offset("T", 0) == 1


async def test_a_full_disk_is_not_asked_again(two: Two) -> None:
    """Unlike a leader that is none any more, it has no better answer a moment later."""
    two.leader.group.disk_full = True
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"hello")
    two.carry()
    two.carry()
    (answer,) = two.follower.conn.received()
    assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE and "disk" in (answer.remark or "")
    assert two.follower.forwarder.queued == 0


@pytest.mark.parametrize(
    ("code", "ext"),
    [
        (RequestCode.SEND_MESSAGE_V2, send_ext("TAGS\x01a\x02")),
        (
            RequestCode.UPDATE_CONSUMER_OFFSET,
            {"consumerGroup": "TOOLS_CONSUMER", "topic": "T", "queueId": 0, "commitOffset": 1},
        ),
    ],
)
async def test_everything_else_is_not_forwarded_twice(two: Two, code: int, ext: dict[str, Any]) -> None:
    two.follower.tell(code, ext, b"body")
    two.carry()
    two.follower.group.term += 1
    two.follower.group.follow("n2")
    (answer,) = two.follower.conn.received()
    assert answer.code == ResponseCode.SYSTEM_ERROR
    assert "outcome unknown" in (answer.remark or "")
    assert two.follower.group.sent == []


@pytest.mark.parametrize("language", ["GO", "JAVA"])
@pytest.mark.parametrize("node", ["leader", "follower"])
@pytest.mark.parametrize("outcome", ["stored", "gone", "rejected", "new leader"])
async def test_the_go_client_gets_no_error_for_a_send_back_that_it_can_repeat(
    two: Two, outcome: str, node: str, language: str
) -> None:
    """It takes any response for success."""
    position = position_of(two.leader.send("T", b"failed"))
    two.leader.ask(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, b'{"groupName":"G"}')
    if outcome == "rejected":
        two.leader.ask(RequestCode.UPDATE_BROKER_CONFIG, {}, b"brokerPermission=4\n")
    rig, ext = getattr(two, node), {"group": "G", "offset": position + (outcome == "gone"), "delayLevel": 1}
    responses = rig.tell(RequestCode.CONSUMER_SEND_MSG_BACK, ext, language=language)
    two.carry()
    if outcome == "new leader":
        rig.group.term += 1
        rig.group.follow("n2")
    for _ in range(3):
        two.leader.group.commit()
    two.carry()
    is_silent = language == "GO" and outcome in ("rejected", "new leader")
    successes = [each.code == ResponseCode.SUCCESS for each in responses + rig.conn.received()]
    assert successes == ([] if is_silent else [outcome == "stored"])


async def test_a_response_that_never_comes_is_unknown(two: Two) -> None:
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two.follower.forwarder.run)
        await trio.sleep(BUDGET_S + 0.1)
        nursery.cancel_scope.cancel()
    (answer,) = two.follower.conn.received()
    assert answer.code == ResponseCode.SYSTEM_ERROR and "outcome unknown" in (answer.remark or "")
    assert two.follower.forwarder.in_flight == 0


async def test_a_request_that_was_certainly_not_stored_waits_for_the_next_leader(two: Two) -> None:
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
    two.carry()
    two.leader.group.cut()
    two.carry()
    assert two.follower.conn.received() == [] and two.follower.forwarder.queued == 1
    two.follower.group.follow("n0")
    two.carry()
    two.leader.group.commit()
    two.carry()
    assert [answer.code for answer in two.follower.conn.received()] == [ResponseCode.SUCCESS]


async def test_a_leader_whose_no_op_is_in_flight_lets_them_wait(two: Two) -> None:
    two.leader.group.is_ready_leader = False
    two.leader.group.leader_id = "n0"
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
    two.carry()
    assert two.leader.forwarder.queued == 1 and two.follower.conn.received() == []
    own = RigConnection()
    assert two.leader.tell(RequestCode.SEND_MESSAGE_V2, send_ext("UNIQ_KEY\x01other\x02"), b"y", conn=own) == []
    two.leader.group.lead()
    two.leader.group.commit()
    two.carry()
    assert [answer.ext["queueOffset"] for answer in two.follower.conn.received()] == ["0"]
    assert [answer.ext["queueOffset"] for answer in own.received()] == ["1"]


async def test_one_way_requests_are_forwarded_without_waiting(two: Two) -> None:
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x", oneway=True)
    assert two.follower.forwarder.in_flight == 0
    two.carry()
    two.leader.group.commit()
    assert two.leader.state.queues.max_offset("T", 0) == 1
    two.carry()
    assert two.follower.conn.received() == []


def dropped(rig: ProcessorRig) -> dict[str, int]:
    """The counts of dropped one-way sends on the metrics page, by reason."""
    lines = re.findall(r'dropped_oneway_sends_total{.*reason="(\w+)"} (\d+)', metrics_page(rig.broker).decode())
    return {reason: int(count) for reason, count in lines if int(count)}


async def test_dropped_one_way_sends_are_counted(two: Two) -> None:
    def send(body: bytes = b"x") -> None:
        two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), body, oneway=True)
        two.carry()

    send(b"")
    two.leader.broker.send_counters.last_busy_at = two.leader.env.clock.monotonic()
    send()
    assert dropped(two.leader) == {"rejected": 1} and two.leader.forwarder.queued == 1  # it waits for the log
    two.leader.group.follow()
    send()
    assert not dropped(two.follower) and two.follower.forwarder.queued == 2
    two.follower.group.leader_id = None
    send()
    await trio.sleep(LEADER_WAIT_S)
    two.follower.forwarder.pump()
    assert dropped(two.follower) == {"no_leader": 3}


async def test_an_older_leader_is_sent_no_barriers(two: Two) -> None:
    two.follower.group.protocols["n0"] = 3
    for _ in range(1_000):
        two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x", oneway=True)
    assert len(two.follower.group.sent) == 1_000


async def test_one_way_sends_wait_until_the_leader_has_committed_the_earlier_ones(two: Two) -> None:
    follower = two.follower
    frames = [follower.frame(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x", oneway=True)] * 1_000
    waiting = follower.router.on_frames(follower.conn, frames)
    assert waiting is not None and len(waiting) == 232 and follower.conn.pauses == 1
    follower.group.sent = [(peer, payload) for peer, payload in follower.group.sent if payload[0] != BARRIER]
    two.carry()
    await trio.sleep(1)
    assert follower.router.on_frames(follower.conn, waiting) == waiting, "this repeats the lost barrier"
    two.carry()
    assert follower.router.on_frames(follower.conn, waiting) == waiting
    two.leader.group.commit()
    two.carry()
    assert follower.router.on_frames(follower.conn, waiting) is None


async def test_a_closed_clients_held_requests_are_dropped(two: Two) -> None:
    two.follower.group.leader_id = None
    producer = RigConnection()
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x", conn=producer)
    producer.close("gone")
    two.follower.router.on_close(producer)
    assert two.follower.forwarder.queued == 0


async def test_an_unreachable_leader_is_like_none(two: Two) -> None:
    two.follower.group.connected = False
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
    assert two.follower.forwarder.queued == 1
    two.follower.group.connected = True
    two.follower.forwarder.pump()
    assert two.follower.forwarder.queued == 0 and two.follower.forwarder.in_flight == 1


@pytest.mark.parametrize("payload", [b"", b"\x01", bytes(10), b"\x01\x01" + bytes(8), b"\x01\x02" + bytes(30)])
async def test_garbage_from_a_peer_is_ignored(two: Two, payload: bytes, capfd: pytest.CaptureFixture[str]) -> None:
    two.leader.forwarder.receive("n1", payload)
    assert two.leader.forwarder.server.served_total == 0 and two.leader.group.sent == []


async def test_view_message_of_what_is_not_committed_here_asks_the_leader(two: Two) -> None:
    stored = two.leader.send("T", b"fresh")
    offset = position_of(stored)
    assert two.follower.tell(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": offset}) == []
    two.carry()
    (answer,) = two.follower.conn.received()
    assert answer.code == ResponseCode.SUCCESS and b"fresh" in bytes(answer.body)


async def test_requests_a_leader_refused_keep_their_order(two: Two) -> None:
    """Pipelined by one client: the second must not overtake the first because both came back."""
    for number in range(3):
        two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(f"UNIQ_KEY\x01{number:032d}\x02"), b"%d" % number)
    two.carry()
    two.leader.group.cut()
    two.carry()
    assert two.follower.forwarder.queued == 3
    two.follower.group.follow("n0")
    two.carry()
    two.leader.group.commit()
    two.carry()
    answers = two.follower.conn.received()
    assert [(int(answer.ext["transactionId"]), answer.ext["queueOffset"]) for answer in answers] == [
        (0, "0"),
        (1, "1"),
        (2, "2"),
    ]


async def test_requests_asked_again_stay_ahead_of_later_ones(two: Two) -> None:
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext("UNIQ_KEY\x01first\x02"), b"1")
    two.leader.group.sent.clear()
    two.follower.group.sent.clear()
    two.follower.group.connected = False
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext("UNIQ_KEY\x01second\x02"), b"2")
    two.follower.group.connected = True
    two.follower.group.term += 1
    two.follower.group.follow("n0")
    two.carry()
    two.leader.group.commit()
    two.carry()
    assert [answer.ext["transactionId"] for answer in two.follower.conn.received()] == ["first", "second"]


async def test_a_send_that_a_former_leader_may_have_stored_is_never_called_not_stored(two: Two) -> None:
    two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), b"x")
    two.carry()
    two.leader.group.commit()
    assert two.leader.state.queues.max_offset("T", 0) == 1
    two.leader.group.sent.clear()  # it died with the answer
    two.follower.group.connected = False
    two.follower.group.term += 1
    two.follower.group.follow("n2")
    assert two.follower.forwarder.queued == 1
    async with trio.open_nursery() as nursery:
        nursery.start_soon(two.follower.forwarder.run)
        await trio.sleep(LEADER_WAIT_S + 0.1)
        nursery.cancel_scope.cancel()
    (answer,) = two.follower.conn.received()
    assert answer.code == ResponseCode.SYSTEM_ERROR and "outcome unknown" in (answer.remark or "")
    assert answer.ext["TRACE_ON"] == "true"


async def test_bytes_in_flight_are_bounded(two: Two, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarding, "IN_FLIGHT_BYTES_MAX", 5_000)
    assert two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), bytes(4_000)) == []
    (answer,) = two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext(), bytes(4_000))
    assert answer.code == ResponseCode.SYSTEM_BUSY
    two.carry()
    two.leader.group.commit()
    two.carry()
    assert (
        two.follower.tell(RequestCode.SEND_MESSAGE_V2, send_ext("UNIQ_KEY\x01next\x02"), bytes(4_000))[0].code
        == ResponseCode.SUCCESS
    )


async def test_view_message_waits_while_a_leader_is_elected(two: Two) -> None:
    """Acknowledged by a leader that died at once: whether it is committed only the next leader knows."""
    stored = two.leader.send("T", b"fresh")
    offset = position_of(stored)
    two.follower.group.leader_id = None
    assert two.follower.tell(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": offset}) == []
    two.follower.group.follow("n0")
    two.carry()
    (answer,) = two.follower.conn.received()
    assert answer.code == ResponseCode.SUCCESS and b"fresh" in bytes(answer.body)


# ------------------------------------------------------------------------------------------------------------ batches


def keyed(two: Two, *keys: str, **kinds: Any) -> list[Frame]:
    """Return a send for each UNIQ_KEY."""
    code = RequestCode.SEND_MESSAGE_V2
    return [two.follower.frame(code, send_ext(f"UNIQ_KEY\x01{key}\x02"), b"x", **kinds) for key in keys]


def read(two: Two, frames: list[Frame]) -> None:
    """Give the follower one socket read."""
    assert two.follower.router.on_frames(two.follower.conn, frames) is None
    two.follower.router.on_read_done()


def stored(two: Two) -> dict[str, int]:
    """Let the leader commit, and return the queue offset of each UNIQ_KEY in the client's new responses."""
    two.carry()
    two.leader.group.commit()
    two.carry()
    responses = two.follower.conn.received()
    offsets = {response.ext["transactionId"]: int(response.ext["queueOffset"]) for response in responses}
    assert len(offsets) == len(responses)
    return offsets


async def test_the_sends_of_one_read_travel_in_one_message_each_way(two: Two, monkeypatch: pytest.MonkeyPatch) -> None:
    for _ in range(2):  # the leader caches the topic
        two.leader.send("T", b"x")
    if hot is not None:
        monkeypatch.delattr(type(two.leader.broker.sends), "send")  # the slow path
    read(two, keyed(two, "a", "b", "c"))
    assert len(two.follower.group.sent) == 1 and two.follower.forwarder.in_flight == 3
    two.carry()
    two.leader.group.commit()
    assert len(two.leader.group.sent) == 1
    assert stored(two) == {"a": 2, "b": 3, "c": 4} and two.follower.forwarder.in_flight == 0


async def test_an_older_leader_gets_each_send_alone(two: Two) -> None:
    two.follower.group.protocols["n0"] = 3
    frames = keyed(two, "a", "b")
    read(two, frames)
    for (_peer, message), (serialize, header, body) in zip(two.follower.group.sent, frames, strict=True):
        assert message[10] == serialize and message.endswith(b"127.0.0.1" + header + body)
    assert stored(two) == {"a": 0, "b": 1}


async def test_sends_that_end_a_batch_keep_their_place(two: Two, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("broker.remoting.router.BUNDLE_BYTES", 2 * len(keyed(two, "a")[0][1]) + 10)
    frames = keyed(two, "a", "b", "c") + keyed(two, "d", oneway=True) + keyed(two, "e")
    same_id = decode_frame(frames[-1])
    same_id.ext, same_id.serialize = same_id.ext | {"i": "UNIQ_KEY\x01f\x02"}, SERIALIZE_ROCKETMQ
    read(two, frames + FrameReader().parse(encode_command(same_id)))
    assert len(two.follower.group.sent) == 5
    assert stored(two) == {"a": 0, "b": 1, "c": 2, "e": 4, "f": 5}


@pytest.mark.parametrize("is_refused", [False, True], ids=["lost", "refused"])
async def test_only_the_unanswered_sends_of_a_batch_are_retried(two: Two, is_refused: bool) -> None:
    empty = two.follower.frame(RequestCode.SEND_MESSAGE_V2, send_ext(), b"")
    keyless = two.follower.frame(RequestCode.SEND_MESSAGE_V2, send_ext("TAGS\x01t\x02"), b"x")
    read(two, [*keyed(two, "a"), empty, *keyed(two, "b"), keyless])
    read(two, keyed(two, "c"))
    two.carry()
    assert [response.code for response in two.follower.conn.received()] == [ResponseCode.MESSAGE_ILLEGAL]
    two.leader.group.cut()
    if is_refused:
        two.leader.group.sent.reverse()
        two.carry()
        assert (two.follower.forwarder.queued, two.follower.forwarder.in_flight) == (4, 0)
    two.leader.group.sent.clear()
    two.follower.group.term += 1
    two.follower.group.follow("n0")
    unknown = [(each.opaque, "outcome unknown" in (each.remark or "")) for each in two.follower.conn.received()]
    assert unknown == ([] if is_refused else [(decode_frame(keyless).opaque, True)])
    offsets = stored(two)
    assert (offsets["a"], offsets["b"], offsets["c"]) == (0, 1, 3 if is_refused else 2)
    assert len(offsets) == 3 + is_refused and two.follower.forwarder.in_flight == 0


async def test_an_error_is_passed_on_while_the_rest_of_its_message_is_retried(two: Two) -> None:
    empty = two.follower.frame(RequestCode.SEND_MESSAGE_V2, send_ext(), b"")
    read(two, [*keyed(two, "a"), empty])
    ((_, request),) = two.follower.group.sent
    two.leader.state.app_message("n1", request)
    two.leader.group.cut()
    ((_, responses),) = two.leader.group.sent
    two.follower.state.app_message("n0", responses)
    assert [response.code for response in two.follower.conn.received()] == [ResponseCode.MESSAGE_ILLEGAL]
    assert (two.follower.forwarder.queued, two.follower.forwarder.in_flight) == (1, 0)


async def test_an_unreadable_send_in_a_batch_closes_the_clients_connection(two: Two) -> None:
    read(two, [*keyed(two, "a"), (0, b'{"code":310,"opaque":1,"extFields":[1]}', b"x"), *keyed(two, "b")])
    two.carry()
    assert two.follower.conn.closed_reason is not None and two.follower.forwarder.in_flight == 0
