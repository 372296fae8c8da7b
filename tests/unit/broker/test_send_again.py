"""The same key sent again: a client's own retry is stored once, everything else is a message of its own."""

from __future__ import annotations

import errno
import itertools
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import pytest
import trio
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from broker.cluster.forward_server import ForwardedConnection
from broker.state.maintenance import Maintenance
from broker.storage.dedup import DedupFiles, SavedGeneration
from quorate.remoting.codes import RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.frames import FrameReader, decode_frame
from quorate.remoting.message_codec import encode_batch_item
from tests.support.broker.memory import MemoryConnection
from tests.support.broker.state_kit import START_MS, ManualClock, Node, copy_entries, frame_of, make_node, send_fields

KEY = "UNIQ_KEY\x01OBJECT\x02WAIT\x01true\x02"
_ports = itertools.count(50_100)


@pytest.fixture
def node(tmp_path: Path) -> Node:
    node = make_node(tmp_path)
    node.send_now("T", b"warm", queue_id=1)
    return node


def connect(node: Node) -> MemoryConnection:
    node.conn = MemoryConnection(("10.0.0.5", next(_ports)))
    return node.conn


def offset(answer: Command) -> int:
    assert answer.code == ResponseCode.SUCCESS, answer.remark
    return int(answer.ext["queueOffset"])


def test_an_object_that_is_sent_five_times_is_five_messages(node: Node) -> None:
    answers = [node.send_now("T", b"m", KEY) for _ in range(5)]
    assert [offset(answer) for answer in answers] == [0, 1, 2, 3, 4]
    assert len({answer.ext["msgId"] for answer in answers}) == 5
    assert node.state.queues.max_offset("T", 0) == 5


def test_the_newest_message_is_what_a_retry_finds(node: Node) -> None:
    for _ in range(7):
        newest = node.send_now("T", b"m", KEY)
    connect(node)
    assert node.send_now("T", b"m", KEY).ext == newest.ext
    assert offset(node.send_now("T", b"m", KEY)) == 7, "its answer came: this is another message"


def test_a_response_that_is_not_there_yet(node: Node) -> None:
    first, second = node.put("T", b"m", KEY), node.put("T", b"m", KEY)
    node.settle()
    answers = node.answers()
    assert answers[first].ext == answers[second].ext
    assert offset(node.send_now("T", b"m", KEY)) == 1


def test_an_respond_laterr_than_clients_wait(node: Node) -> None:
    first = node.put("T", b"m", KEY)
    node.clock.advance(3_000)
    node.settle()
    between = node.send_now("T", b"other", "UNIQ_KEY\x01OTHER\x02")
    again = node.send_now("T", b"m", KEY)
    assert again.ext == node.answers().get(first, again).ext
    assert offset(again) == 0
    assert offset(between) == 1
    assert offset(node.send_now("T", b"other", "UNIQ_KEY\x01OTHER\x02")) == 2, "that one was answered in time"
    assert offset(node.send_now("T", b"m", KEY)) == 3, "the second answer was in time"


def test_a_response_of_unknown_outcome(node: Node) -> None:
    first = node.put("T", b"m", KEY)
    node.group.orphan_all()
    assert node.answers()[first].code == ResponseCode.SYSTEM_ERROR
    node.settle()
    assert offset(node.send_now("T", b"m", KEY)) == 0


def test_a_lost_connection(node: Node) -> None:
    node.send_now("T", b"m", KEY)
    connect(node)
    assert offset(node.send_now("T", b"m", KEY)) == 0
    assert offset(node.send_now("T", b"m", KEY)) == 1


def test_a_new_leader_and_one_that_leads_again(node: Node, tmp_path: Path) -> None:
    node.send_now("T", b"m", KEY)
    other = make_node(tmp_path / "other", leading=False)
    copy_entries(node.group, other.group)
    other.group.commit()
    other.group.lead(term=2)
    other.conn = node.conn
    assert [offset(other.send_now("T", b"m", KEY)) for _ in range(2)] == [0, 1]
    node.group.follow()
    node.group.lead(term=3)
    assert [offset(node.send_now("T", b"m", KEY)) for _ in range(2)] == [0, 1]


def test_one_way_sends_are_never_retries(node: Node) -> None:
    for _ in range(3):
        node.put("T", b"m", KEY, oneway=True)
    node.settle()
    assert node.state.queues.max_offset("T", 0) == 3
    assert offset(node.send_now("T", b"m", KEY)) == 3


@pytest.mark.parametrize("pending", [False, True])
def test_a_repeated_batch_is_deduplicated(node: Node, pending: bool) -> None:
    body = b"".join(encode_batch_item(0, b"%d" % row, f"UNIQ_KEY\x01B{row}\x02".encode()) for row in range(3))

    def send() -> int:
        return node.put("T", body, code=RequestCode.SEND_BATCH_MESSAGE, batch=True)

    first = send()
    if not pending:
        node.settle()
    second = send()
    node.settle()
    answers = node.answers()
    assert [offset(answers[opaque]) for opaque in (first, second)] == ([0, 0] if pending else [0, 3])
    connect(node)
    third = send()
    assert node.answers()[third].ext == answers[second].ext


@pytest.mark.parametrize("marks", ["", "MIN_OFFSET\x010\x02MAX_OFFSET\x011\x02", "__CHOSEN_ID\x01true\x02"])
def test_every_send_of_a_received_message_is_stored(node: Node, marks: str) -> None:
    """Two workers may requeue or forward the same message, each with one send that keeps its id."""
    node.send_now("T", b"m", KEY)
    got = KEY + node.send._service.completer.suffix.decode() + marks
    for expected in (1, 2, 3):
        connect(node)
        assert offset(node.send_now("T", b"m", got)) == expected
    connect(node)
    assert offset(node.send_now("T", b"m", KEY)) == 0, "the producer's retry is still recognized"


class JumpingClock(ManualClock):
    """Whose wall time somebody sets."""

    jump_ms = 0

    def wall_ms(self) -> int:
        return super().wall_ms() + self.jump_ms


@pytest.mark.parametrize("jump_ms", [-3_600_000, 3_600_000])
def test_how_late_a_response_is_does_not_depend_on_the_wall_clock(tmp_path: Path, jump_ms: int) -> None:
    clock = JumpingClock()
    node = make_node(tmp_path, clock=clock)
    node.send_now("T", b"warm", queue_id=1)
    clock.jump_ms = jump_ms
    node.put("T", b"m", KEY)
    clock.advance(3_000)
    node.settle()
    assert offset(node.send_now("T", b"m", KEY)) == 0, "the client had given up, and sent it again"
    node.put("T", b"other", "UNIQ_KEY\x01OTHER\x02")
    clock.jump_ms = max(0, -jump_ms)
    node.settle()
    assert offset(node.send_now("T", b"other", "UNIQ_KEY\x01OTHER\x02")) == 2, "answered at once"


async def test_the_clocks_of_the_hosts_do_not_make_a_retry_old(tmp_path: Path) -> None:
    clock = JumpingClock()
    node = make_node(tmp_path, clock=clock)

    async def pass_seconds(seconds: int) -> None:
        """The node's maintenance looks once a second."""
        for _ in range(seconds):
            node.clock.advance(1_000)
            for _ in range(10):
                await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        await nursery.start(Maintenance(node.state).run)
        await pass_seconds(2)
        node.send_now("T", b"m", KEY)
        await pass_seconds(1)
        for jump_ms in (3_600_000, -3_600_000):
            clock.jump_ms = jump_ms
            connect(node)
            assert offset(node.send_now("T", b"m", KEY)) == 0
        await pass_seconds(62)
        connect(node)
        assert offset(node.send_now("T", b"m", KEY)) == 1, "more than a window later"
        nursery.cancel_scope.cancel()


async def test_a_clock_jump_does_not_expire_keys_of_the_first_second(tmp_path: Path) -> None:
    """The next leader may have started just before, with another date than the last one."""
    clock = JumpingClock()
    node = make_node(tmp_path, clock=clock)
    async with trio.open_nursery() as nursery:
        await nursery.start(Maintenance(node.state).run)
        node.send_now("T", b"m", KEY)
        clock.jump_ms = 3_600_000
        connect(node)
        assert offset(node.send_now("T", b"m", KEY)) == 0
        nursery.cancel_scope.cancel()


# ------------------------------------------------------------------------------------------------- through a follower


class Follower:
    """Passes requests on to the leader, as `broker.remoting.forward` does, and gives what came back."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._answers: list[bytes] = []
        self._forwarder: Any = SimpleNamespace(
            send_response=lambda _peer, _id, data, _user: self._answers.append(bytes(data))
        )

    def send(self, born_ms: int, peer: tuple[str, int] = ("10.0.0.5", 50_001)) -> Command:
        """`born_ms`: by the client's clock, from the first send on."""
        node = self._node
        node.opaque += 1
        fields = {**send_fields("T", KEY), "g": str(START_MS + born_ms)}
        node.send.handle_send(
            frame_of(RequestCode.SEND_MESSAGE_V2, node.opaque, fields, b"m"),
            ForwardedConnection(self._forwarder, "n1", 1, peer),
        )
        node.settle()
        (answer,) = FrameReader().parse(b"".join(self._answers))
        self._answers.clear()
        return decode_frame(answer)


def test_through_a_follower_that_may_have_given_up(node: Node) -> None:
    follower = Follower(node)
    assert [offset(follower.send(born)) for born in (0, 3, 1_000)] == [0, 1, 2]
    assert offset(follower.send(3_600)) == 2, "the follower may have answered 1 meanwhile"
    assert offset(follower.send(3_601)) == 3
    assert offset(follower.send(3_602, ("10.0.0.5", 50_002))) == 3
    assert offset(follower.send(2)) == 3, "the client's clock was set back"
    assert offset(follower.send(2)) == 3, "the same request, passed on once more"


@pytest.mark.parametrize("is_direct", [False, True])
def test_tries_that_were_held_up_together(node: Node, is_direct: bool) -> None:
    """A message and its repetition on purpose got through on one connection; older tries come later on another."""
    follower = Follower(node)
    assert [offset(follower.send(born)) for born in (1_000, 1_050)] == [0, 1]
    connect(node)

    def send(born_ms: int) -> int:
        if not is_direct:
            return offset(follower.send(born_ms, ("10.0.0.5", 50_002)))
        opaque = node.request(
            RequestCode.SEND_MESSAGE_V2, {**send_fields("T", KEY), "g": str(START_MS + born_ms)}, b"m"
        )
        node.settle()
        return offset(node.answers()[opaque])

    assert [send(0), send(1_001)] == [1, 1]
    assert send(1_100) == 2, "the client has an answer now"


def test_a_try_that_arrives_with_a_held_up_one_is_not_stored(node: Node) -> None:
    assert offset(Follower(node).send(1_000)) == 0
    connect(node)
    fields = [{**send_fields("T", KEY), "g": str(START_MS + born_ms)} for born_ms in (970, 1_900)]
    opaques = [node.request(RequestCode.SEND_MESSAGE_V2, each, b"m") for each in fields]
    node.settle()
    answers = node.answers()
    assert [offset(answers[opaque]) for opaque in opaques] == [0, 0]


# ------------------------------------------------------------------------------------------------------------ property


@settings(max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    st.lists(
        st.tuples(
            st.integers(0, 2),
            st.sampled_from(["answered", "late", "lost", "unknown", "new leadership"]),
            st.integers(1, 3),
        ),
        max_size=14,
    )
)
def test_each_message_is_stored_once(tmp_path: Path, sends: list[tuple[int, str, int]]) -> None:
    """A client repeats until it has an answer, and then means another message: the log holds exactly what it meant.

    But for a key whose answer came before the connection or the leadership ended: nobody can tell, so it is not used.
    """
    node = make_node(tmp_path / str(next(_ports)))
    era = 0
    for meant, (which, fate, tries) in enumerate(sends, 1):
        properties = f"UNIQ_KEY\x01K{which}E{era}\x02"
        for _ in range(tries):
            # An attempt whose answer the client does not get.
            opaque = node.put("T", b"m", properties)
            if fate in ("late", "unknown") and opaque in node.answers():
                break  # a repeat is answered at once
            if fate == "unknown":
                node.group.orphan_all()
            elif fate == "late":
                node.clock.advance(3_100)
            node.settle()
            node.answers()
            if fate == "answered":
                break
            if fate == "lost":
                connect(node)
            elif fate == "new leadership":
                node.group.follow()
                node.group.lead()
        else:
            opaque = node.put("T", b"m", properties)
            node.settle()
            assert node.answers()[opaque].code == ResponseCode.SUCCESS
        if fate in ("lost", "new leadership"):
            era += 1
        assert node.state.queues.max_offset("T", 0) == meant


def test_a_file_of_the_window_that_cannot_be_read_is_a_missing_one(tmp_path: Path) -> None:
    """The log is read again then; a bad sector must not end every start."""

    def unreadable(path: str) -> NoReturn:
        raise OSError(errno.EIO, "Input/output error", path)

    files: Any = SimpleNamespace(open=unreadable)
    assert DedupFiles(files, str(tmp_path)).load([SavedGeneration(1, 0, 3)]) is None
