"""Due times: never early, delivered once, whatever clocks, leaders and the log's retention do."""

from __future__ import annotations

import base64
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import pairwise, product
from pathlib import Path

import pytest
import trio
from attrs import evolve

from broker.cluster.group_clock import GroupClock
from broker.produce.recall import RecallService
from broker.service import ignore_result
from broker.state.table import materialized
from broker.state.timers import TimerTable, recall_key
from broker.storage.records import UNIT, decode_record
from broker.timers.delay_service import DelayService
from broker.timers.service import TimerService
from broker.timers.wheel import NEVER_MS, SPLIT_MAX, TimerWheel
from quorate.remoting.codes import TIMER_TOPIC, RequestCode, ResponseCode
from quorate.remoting.command import Command
from quorate.remoting.message import Message, properties_to_string, string_to_properties
from quorate.remoting.message_codec import encode_batch
from tests.support.broker.clocks import HOUR_MS, HostClock, node_of, seconds_until
from tests.support.broker.node_rig import cluster_of
from tests.support.broker.passes import slow_clock
from tests.support.broker.processor_rig import ProcessorRig, RigConnection, position_of
from tests.support.broker.state_kit import START_MS, Node, copy_entries, frame_of, make_node, send_fields
from tests.support.broker.trims import SEGMENT_BYTES
from tests.support.env import needs_extension, wait_until

PROPERTIES = (
    "TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS", "TIMER_OUT_MS", "DELAY", "REAL_TOPIC", "REAL_QID",
)  # fmt: skip
REMINDER = "TIMER_DELAY_SEC\x01%d\x02UNIQ_KEY\x01K\x02"
FIVE_SECONDS = "TIMER_DELAY_MS\x015000\x02UNIQ_KEY\x01%s\x02"


@asynccontextmanager
async def running(*nodes: Node) -> AsyncIterator[None]:
    """Run the nodes' timer services. The leader's proposals are committed 5 ms later, and copied to the others."""
    proposed = trio.Event()

    def noticed(check: Callable[[int], None], nbytes: int) -> None:
        check(nbytes)
        proposed.set()

    async def commit() -> None:
        nonlocal proposed
        while True:
            await trio.sleep(0.005)
            proposed = trio.Event()
            leader = next(node for node in nodes if node.group.is_ready_leader)
            leader.group.commit()
            for node in nodes:
                if node is not leader:
                    copy_entries(leader.group, node.group)
                    node.group.commit()
            await proposed.wait()

    async with trio.open_nursery() as nursery:
        for node in nodes:
            # Every proposal passes this check.
            node.group._check = partial(noticed, node.group._check)  # type: ignore[method-assign]
            await nursery.start(TimerService(node.state, node.due_times).run)
        nursery.start_soon(commit)
        yield
        nursery.cancel_scope.cancel()


def deliver_bulk(node: Node, nbytes: int = SEGMENT_BYTES) -> None:
    """Put a large message that is due at once into the timer queue, of a node that then assumes small segments."""
    config = node.state.config
    node.state.config = evolve(config, group=evolve(config.group, segment_bytes=SEGMENT_BYTES))
    assert node.send_now("bulk", bytes(nbytes), "TIMER_DELAY_MS\x01100\x02").code == ResponseCode.SUCCESS


def bodies(node: Node, topic: str = "T") -> list[bytes]:
    units = node.state.queues.units(topic, 0, node.state.queues.min_offset(topic, 0), 100_000)
    found = [node.state.reader.read_message(position) for position, _size, _code in UNIT.iter_unpack(units)]
    return [decode_record(data).body for data in found if data is not None]


# ------------------------------------------------------------------------------------------------------ on the leader


@pytest.mark.parametrize(
    ("properties", "seconds"),
    [
        ("TIMER_DELAY_SEC\x013\x02", 3.0),
        ("TIMER_DELAY_MS\x01250\x02", 0.25),
        (f"TIMER_DELIVER_MS\x01{START_MS + 2_000}\x02", 2.0),
        ("TIMER_DELAY_SEC\x0120\x02DELAY\x01-1\x02", 20.0),
    ],
)
async def test_a_message_comes_when_it_is_due(tmp_path: Path, properties: str, seconds: float) -> None:
    node = node_of(tmp_path, HostClock())
    async with running(node):
        answer = node.send_now("T", b"later", properties)
        assert answer.code == ResponseCode.SUCCESS and answer.ext["recallHandle"]
        await trio.sleep(seconds - 0.01)
        assert not bodies(node)
        assert await seconds_until(node, 1) <= 0.15


@pytest.mark.parametrize("span_ms", [1, 1_000])
def test_any_number_of_messages_can_be_due_in_one_second(span_ms: int) -> None:
    units = [(position, 1, 5_000 + position % span_ms) for position in range(SPLIT_MAX + 10_000)]
    units.append((len(units), 1, 7_000))
    wheel, taken = TimerWheel(len(units)), []
    wheel.add(b"".join(UNIT.pack(*unit) for unit in units), (0, -1))
    for now_ms in range(0, 8_000, 500):
        while wheel.prepare(now_ms, 4_096):
            pass
        taken += wheel.take(now_ms, len(units))
    assert len(taken) == len(units)
    assert taken == sorted(units, key=lambda unit: unit[2])


def test_forty_days_ahead(node: Node) -> None:
    assert node.send_now("T", b"later", f"TIMER_DELAY_SEC\x01{40 * 86_400}\x02").code == ResponseCode.SUCCESS
    due_ms = UNIT.unpack(node.state.queues.units(TIMER_TOPIC, 0, 0, 1))[2]
    wheel = TimerWheel(10)
    wheel.add(node.state.queues.units(TIMER_TOPIC, 0, 0, 1), (0, -1))
    for now_ms in (START_MS, START_MS + 40 * 86_400_000):
        assert not wheel.take(now_ms, 1)
        while wheel.prepare(now_ms, 10):
            pass
    assert not wheel.take(due_ms - 1, 1)
    assert [unit[2] for unit in wheel.take(due_ms, 1)] == [due_ms]


async def test_due_times_that_have_passed_do_not_wait(tmp_path: Path) -> None:
    node = node_of(tmp_path, HostClock())
    answer = node.send_now("T", b"now", f"TIMER_DELIVER_MS\x01{START_MS - HOUR_MS}\x02")
    assert "recallHandle" not in answer.ext
    assert bodies(node) == [b"now"]


@pytest.mark.parametrize(
    "properties",
    [
        "TIMER_DELAY_SEC\x01soon\x02",
        f"TIMER_DELAY_SEC\x01{40 * 86_400 + 1}\x02",
        f"TIMER_DELIVER_MS\x01{'9' * 40}\x02",
        "TIMER_DEL_UNIQKEY\x01K\x02TIMER_DELAY_SEC\x015\x02",
    ],
)
async def test_due_times_that_are_none_are_refused(tmp_path: Path, properties: str) -> None:
    node = node_of(tmp_path, HostClock())
    assert node.send_now("T", b"x", properties).code == ResponseCode.MESSAGE_ILLEGAL
    assert not node.state.queues.max_offset(TIMER_TOPIC, 0)


def test_only_the_broker_writes_where_messages_wait(node: Node) -> None:
    for _ in range(2):
        assert node.send_now(TIMER_TOPIC, b"x", "TAGS\x01t\x02").code == ResponseCode.NO_PERMISSION
    assert not node.state.queues.max_offset(TIMER_TOPIC, 0)


async def test_many_come_once_and_in_order(tmp_path: Path) -> None:
    node = node_of(tmp_path, HostClock())
    rng = random.Random(5)
    begun = trio.current_time()
    due: dict[bytes, float] = {}
    async with running(node):
        for number in range(3_000):
            body, delay_ms = b"%d" % number, rng.choice((1, 40, 700, 1_000, 5_000))
            due[body] = trio.current_time() - begun + delay_ms / 1000
            node.put("T", body, f"TIMER_DELAY_MS\x01{delay_ms}\x02")
            if not number % 50:
                await trio.sleep(0.02)
        await trio.sleep(7)
    found = bodies(node)
    assert len(found) == len(set(found)) == 3_000
    times = [due[body] for body in found]
    assert all(later >= earlier - 0.03 for earlier, later in pairwise(times))


# ------------------------------------------------------------------------------------------------------------- clocks


@pytest.mark.parametrize("jump_ms", [-HOUR_MS, HOUR_MS])
async def test_a_clock_that_is_set_while_a_message_waits(tmp_path: Path, jump_ms: int) -> None:
    clock = HostClock()
    node = node_of(tmp_path, clock)
    async with running(node):
        node.send_now("T", b"later", FIVE_SECONDS % "a")
        await trio.sleep(2)
        clock.ahead_ms += jump_ms
        node.send_now("U", b"later", FIVE_SECONDS % "b")
        assert 2.99 <= await seconds_until(node, 1) <= 3.15
        await trio.sleep(1.8)
        assert not bodies(node, "U")
        await trio.sleep(0.5)
        assert bodies(node, "U")


@pytest.mark.parametrize("ahead_ms", [-HOUR_MS, HOUR_MS])
async def test_a_new_leader_with_a_wrong_clock_counts_on(tmp_path: Path, ahead_ms: int) -> None:
    right, wrong = HostClock(), HostClock()
    wrong.ahead_ms = ahead_ms
    old, new = node_of(tmp_path / "a", right), node_of(tmp_path / "b", wrong, leading=False)
    new.group.leader_id = "n0"
    old.group.connect("n1", new.group)
    async with running(old, new):
        old.send_now("T", b"later", FIVE_SECONDS % "a")
        await trio.sleep(2)
        old.group.follow()
        new.group.lead(term=2)
        assert 2.9 <= await seconds_until(new, 1) <= 3.15
        await trio.sleep(1)
        assert bodies(old) == bodies(new) == [b"later"]


async def test_a_restart_with_a_clock_that_was_set_back_waits_no_longer(tmp_path: Path) -> None:
    clock = HostClock()
    clock.ahead_ms = HOUR_MS
    node = node_of(tmp_path, clock)
    async with running(node):
        node.send_now("T", b"later", FIVE_SECONDS % "a")
        await trio.sleep(1)
    clock.ahead_ms = 0
    node.due_times.clock.__init__(clock)  # type: ignore[misc]
    async with running(node):
        assert 3.9 <= await seconds_until(node, 1) <= 5.15


async def test_a_body_does_not_set_the_clock_at_a_restart(tmp_path: Path) -> None:
    node = node_of(tmp_path, clock := HostClock())
    async with running(node):
        body = b"\x02TIMER_ENQUEUE_MS\x01%d\x02" % (START_MS + HOUR_MS)
        node.send_now("T", body, "TIMER_ENQUEUE_MS\x011\x02" + FIVE_SECONDS % "a")
        await trio.sleep(1)
    node.due_times.clock.__init__(clock)  # type: ignore[misc]
    async with running(node):
        assert 3.9 <= await seconds_until(node, 1) <= 4.15


@pytest.mark.parametrize("lag_ms", [300, HOUR_MS])
async def test_a_restart_of_all_nodes_is_not_early_if_the_group_clock_lags(tmp_path: Path, lag_ms: int) -> None:
    clock = HostClock()
    node = node_of(tmp_path, clock)
    async with running(node):
        await trio.sleep(1)
        clock.ahead_ms = lag_ms
        node.send_now("T", b"later", FIVE_SECONDS % "a")
        await trio.sleep(1)
    node.state.timers.restore(node.state.timers.snapshot())
    node.due_times.clock.__init__(clock)  # type: ignore[misc]
    await trio.sleep(1)
    async with running(node):
        assert 3.0 <= await seconds_until(node, 1) <= 3.15


async def test_none_is_skipped_if_a_follower_sets_a_restarted_leaders_clock_back(tmp_path: Path) -> None:
    clock, follower = HostClock(), GroupClock(HostClock())
    node = node_of(tmp_path, clock)
    for number in range(4):  # each delivery takes an entry of its own
        node.send_now("T", bytes(600_000), f"TIMER_DELAY_SEC\x01{number + 2}\x02")
    clock.ahead_ms = 10_000
    node.due_times.clock.__init__(clock)  # type: ignore[misc]
    async with running(node):
        await wait_until(lambda: node.state.timers.delivering[0], every=0.001)
        node.due_times.clock.from_follower(follower.encode())
        assert node.send_now("T", b"later", REMINDER % 3).code == ResponseCode.SUCCESS
        await wait_until(lambda: node.state.queues.max_offset("T", 0) == 5, limit=20)


async def test_the_clock_is_not_logged_during_a_rolling_upgrade(tmp_path: Path) -> None:
    clock = HostClock()
    node = node_of(tmp_path, clock)
    node.group.protocols["n1"] = 3
    async with running(node):
        node.send_now("T", b"later", FIVE_SECONDS % "a")
        clock.ahead_ms = 300
        assert await seconds_until(node, 1) <= 5.15
    assert "clock" not in node.state.timers.snapshot()["progress"]


# -------------------------------------------------------------------------------------------------------------- order


async def test_messages_with_one_due_time_keep_their_order(tmp_path: Path) -> None:
    """The wall clock and the group's clock tick at different moments, and some sends arrive at the due time."""
    node = node_of(tmp_path, HostClock())
    async with running(node):
        await trio.sleep(0.9)
        for number in range(400):
            node.send_now("T", b"%d" % number, f"TIMER_DELIVER_MS\x01{START_MS + 1_000}\x02")
            await trio.sleep(0.0003)
        await trio.sleep(1)
    assert bodies(node) == [b"%d" % number for number in range(400)]


async def test_one_due_time_keeps_its_order_under_a_leader_with_another_wall_clock(tmp_path: Path) -> None:
    clocks = HostClock(), HostClock()
    clocks[1].ahead_ms = -12
    nodes = [node_of(tmp_path / str(number), clock, leading=not number) for number, clock in enumerate(clocks)]
    for node, other in (nodes, nodes[::-1]):
        node.group.leader_id = "n0"
        node.group.connect("n1", other.group)
    async with running(*nodes):
        for term in range(2, 6):
            leader, follower = nodes[term % 2], nodes[1 - term % 2]
            leader.send_now("T", b"%d" % term, f"TIMER_DELIVER_MS\x01{START_MS + 9_000}\x02")
            await trio.sleep(1.05)
            leader.group.follow("n0")
            follower.group.lead(term=term)
        await trio.sleep(6)
    assert bodies(nodes[0]) == [b"2", b"3", b"4", b"5"]


async def test_one_due_time_keeps_its_order_through_a_rotation(tmp_path: Path) -> None:
    node = node_of(tmp_path, HostClock())
    async with running(node):
        for body in (b"first", b"second"):
            node.send_now("T", body, f"TIMER_DELIVER_MS\x01{START_MS + 5_000}\x02")
        deliver_bulk(node)
        await trio.sleep(6)
    assert node.state.queues.max_offset(TIMER_TOPIC, 0) == 5
    assert bodies(node) == [b"first", b"second"]


@pytest.mark.parametrize("ahead_ms", [20_000, 400_000])
async def test_rotations_do_not_multiply_the_entries_in_the_wheel(tmp_path, nursery, monkeypatch, ahead_ms) -> None:
    monkeypatch.setattr("broker.timers.service._CHUNK_UNITS", 8)
    node, dues = node_of(tmp_path, HostClock()), [number * 7 % 10 * 700 for number in range(50)]
    for number, due_ms in enumerate(dues):
        node.send_now("T", b"%d" % number, f"TIMER_DELIVER_MS\x01{START_MS + ahead_ms + due_ms}\x02")
    service = TimerService(node.state, node.due_times)
    await nursery.start(service.run)
    for end in range(50, 300, 50):
        service.rotate(end)
        await wait_until(lambda end=end: node.group.commit() or node.state.timers.begin[0] == end, limit=3)
    await wait_until(lambda: service.waiting == 50, limit=3)
    await wait_until(lambda: node.group.commit() or len(bodies(node)) >= 50, limit=ahead_ms / 1000 + 10)
    assert bodies(node) == [b"%d" % number for number in sorted(range(50), key=dues.__getitem__)]


@pytest.mark.parametrize("seed", range(10))
def test_a_wheel_forgets_only_the_messages_below_a_position(seed: int) -> None:
    rng, wheel = random.Random(seed), TimerWheel(10_000)
    units = [(position, 1, rng.randrange(1, 700_000)) for position in range(2_000)]
    wheel.add(b"".join(UNIT.pack(*unit) for unit in units), (0, 0))
    for _ in range(rng.randrange(300)):
        wheel.prepare(290_000, 7)
    while wheel.forget_replaced(1_000, 30):
        pass
    assert len(wheel) == 1_000
    while wheel.prepare(800_000, 100):
        pass
    assert wheel.take(800_000, 2_000) == sorted(units[1_000:], key=lambda unit: (unit[2], unit[0]))


# ------------------------------------------------------------------------------------------------------------ resends


def received(node: Node, topic: str = "T") -> dict[str, str]:
    """The properties of the newest message."""
    unit = node.state.queues.units(topic, 0, node.state.queues.max_offset(topic, 0) - 1, 1)
    return string_to_properties(node.state.reader.read_outline(UNIT.unpack(unit)[0]).properties.decode())


FIRST_DELAYS = [{"TIMER_DELAY_SEC": "1"}, {"TIMER_DELAY_MS": "5000"}, {"TIMER_DELIVER_MS": str(START_MS + 900)}]
NEW_DELAYS = [{"TIMER_DELAY_SEC": "5"}, {"TIMER_DELAY_MS": "5000"}, {"TIMER_DELIVER_MS": str(START_MS + 11_000)}]


@pytest.mark.parametrize(
    ("first", "new"),
    [
        *product([*FIRST_DELAYS, {"DELAY": "1"}], [*NEW_DELAYS, {"DELAY": "2"}]),
        *product(FIRST_DELAYS, [{}]),
    ],
    ids=lambda properties: "".join(properties) or "none",
)
async def test_only_the_new_delay_of_a_resent_message_counts(
    tmp_path: Path, first: dict[str, str], new: dict[str, str]
) -> None:
    node = node_of(tmp_path, HostClock())
    async with running(node), trio.open_nursery() as nursery:
        await nursery.start(DelayService(node.state).run)
        node.send_now("T", b"x", properties_to_string(first))
        await trio.sleep(6)
        properties = received(node)
        assert all(int(properties[name]) == int(value) for name, value in first.items())
        assert node.send_now("T", b"x", properties_to_string(properties | new)).code == ResponseCode.SUCCESS
        assert await seconds_until(node, 2) == (pytest.approx(5.07, abs=0.08) if new else 0)
        nursery.cancel_scope.cancel()


async def test_a_resent_retry_has_neither_its_delay_nor_its_topic(tmp_path: Path) -> None:
    rig = ProcessorRig(tmp_path)
    node = Node(rig.state, rig.loop, rig.broker.due_times, rig.group, None, None, None, None)

    def fail(sent: Command) -> None:
        ext = {"offset": position_of(sent), "group": "CG", "delayLevel": 1}
        assert rig.ask(RequestCode.CONSUMER_SEND_MSG_BACK, ext).code == ResponseCode.SUCCESS

    async with running(node), trio.open_nursery() as nursery:
        await nursery.start(DelayService(rig.state).run)
        fail(rig.send("T", b"x"))
        await trio.sleep(2)
        retry = received(node, "%RETRY%CG")
        assert (retry["RETRY_TOPIC"], int(retry["DELAY"])) == ("T", 1)
        resent = rig.ask(RequestCode.SEND_MESSAGE_V2, send_fields("U", properties_to_string(retry)), b"x")
        assert bodies(node, "U") == [b"x"]
        fail(resent)
        await trio.sleep(2)
        assert received(node, "%RETRY%CG")["RETRY_TOPIC"] == "U"
        nursery.cancel_scope.cancel()


async def test_a_received_timer_message_can_be_resent_in_a_batch(tmp_path: Path) -> None:
    async with rig_running(tmp_path) as rig:
        node = Node(rig.state, rig.loop, rig.broker.due_times, rig.group, None, None, None, None)
        rig.ask(RequestCode.SEND_MESSAGE_V2, send_fields("T", REMINDER % 1), b"x")
        await trio.sleep(2)
        rig.group.commit()
        body = encode_batch([Message(topic="T", body=b"y", properties=received(node))])
        response = rig.ask(RequestCode.SEND_BATCH_MESSAGE, {**send_fields("T", ""), "m": "true"}, body)
        assert response.code == ResponseCode.SUCCESS and bodies(node) == [b"x", b"y"]


# ------------------------------------------------------------------------------------------------- recalls and levels


@asynccontextmanager
async def rig_running(folder: Path) -> AsyncIterator[ProcessorRig]:
    rig = ProcessorRig(folder)
    rig.group.lead()
    async with trio.open_nursery() as nursery:
        await nursery.start(rig.broker.timers.run)
        yield rig
        nursery.cancel_scope.cancel()


async def test_a_recalled_message_never_comes(tmp_path: Path) -> None:
    async with rig_running(tmp_path) as rig:
        handles = {}
        for name, delay_s in (("recalled", 30), ("kept", 31)):
            properties = f"TIMER_DELAY_SEC\x01{delay_s}\x02UNIQ_KEY\x01{name}\x02"
            answer = rig.ask(RequestCode.SEND_MESSAGE_V2, send_fields("T", properties), name.encode())
            handles[name] = answer.ext["recallHandle"]

        def recall(**changes: str) -> Command:
            return rig.ask(RequestCode.RECALL_MESSAGE, {"topic": "T", "recallHandle": handles["recalled"], **changes})

        assert recall(recallHandle="x").code == ResponseCode.ILLEGAL_OPERATION
        assert recall(topic="U").code == ResponseCode.TOPIC_NOT_EXIST
        answer = recall()
        assert (answer.code, answer.ext["msgId"]) == (ResponseCode.SUCCESS, "recalled")
        restored = TimerTable()
        restored.restore(materialized(rig.state.timers.snapshot()))
        assert restored.recalled_count == 1
        with trio.fail_after(32):
            while not rig.state.queues.max_offset("T", 0):
                await trio.sleep(0.01)
                rig.group.commit()
        ((position, _size, _code),) = UNIT.iter_unpack(rig.state.queues.units("T", 0, 0, 9))
        assert rig.state.reader.read_outline(position).body == b"kept"
        assert recall().code == ResponseCode.ILLEGAL_OPERATION
        assert materialized(rig.state.timers.snapshot())["recalled"] == []


@pytest.mark.parametrize("delay_s", [20, 200])
async def test_a_recalled_message_can_be_sent_again_with_another_time(tmp_path: Path, delay_s: int) -> None:
    """Clients keep the UNIQ_KEY of a message object that they send twice."""
    async with rig_running(tmp_path) as rig:
        first = rig.ask(RequestCode.SEND_MESSAGE_V2, send_fields("T", REMINDER % 120), b"reminder")
        recall = {"topic": "T", "recallHandle": first.ext["recallHandle"]}
        assert rig.ask(RequestCode.RECALL_MESSAGE, recall).code == ResponseCode.SUCCESS
        rig.ask(RequestCode.SEND_MESSAGE_V2, send_fields("T", REMINDER % delay_s), b"reminder")
        with trio.fail_after(delay_s + 1):
            while not rig.state.queues.max_offset("T", 0):
                await trio.sleep(0.1)
                rig.group.commit()


@pytest.mark.parametrize("is_fast", [False, pytest.param(True, marks=needs_extension)])
async def test_a_recalled_message_can_be_corrected_and_sent_for_the_same_time(tmp_path: Path, is_fast: bool) -> None:
    node = node_of(tmp_path, HostClock())
    fields = send_fields("T", f"TIMER_DELIVER_MS\x01{START_MS + 5_000}\x02UNIQ_KEY\x01K\x02")
    recalls, recalled = RecallService(node.state, node.due_times), []
    for _ in range(2):  # the fast path takes only topics that it knows
        node.send_now("T", b"plain")
    for body in (b"wrong", b"wrong again", b"right"):
        frame = frame_of(RequestCode.SEND_MESSAGE_V2, 1, fields, body)
        if not (is_fast and node.send.store_fast([frame], 0, node.conn).sends):
            assert recalled or not is_fast
            node.send.handle_send(frame, node.conn)
        node.settle()
        (answer,) = node.answers().values()
        assert answer.code == ResponseCode.SUCCESS
        if body != b"right":
            recalls.recall(node.conn, "T", answer.ext["recallHandle"], recalled.append)
            node.settle()
    assert recalled == ["K", "K"]
    async with running(node):
        await wait_until(lambda: node.state.timers.oldest_position(node.state.queues) is None, limit=6)
    assert bodies(node)[2:] == [b"right"]


async def test_a_send_passes_few_recalls_of_its_id_and_is_delivered(tmp_path: Path) -> None:
    node = node_of(tmp_path, HostClock())
    async with running(node):
        for due_ms in range(START_MS + 1_000, START_MS + 3_000):
            node.state.proposer.propose_op(("timer_recalled", due_ms, recall_key("T", due_ms, "K")), ignore_result)
        node.send_now("T", b"again", f"TIMER_DELIVER_MS\x01{START_MS + 1_000}\x02UNIQ_KEY\x01K\x02")
        assert 1.0 <= await seconds_until(node, 1) <= 1.25


async def test_passed_recalls_are_forgotten_in_parts_and_leave_room(tmp_path: Path) -> None:
    node = node_of(tmp_path, HostClock())
    node.state.config = evolve(node.state.config, max_recalled=1)
    timers, recalls, recalled = node.state.timers, RecallService(node.state, node.due_times), []
    async with running(node):
        for number in range(1_000):
            node.state.proposer.propose_op(("timer_recalled", START_MS + 1, str(number)), ignore_result)
        node.send_now("T", b"later", FIVE_SECONDS % "a")
        await seconds_until(node, 1)
        assert timers.recalled_count == 1_000 - 2 * 256  # at their due time, and with the delivery
        recalls.recall(
            node.conn, "T", node.send_now("T", b"x", FIVE_SECONDS % "b").ext["recallHandle"], recalled.append
        )
        await wait_until(lambda: recalled)
    assert recalled == ["b"] and timers.recalled_count == 1_000 - 2 * 256 - 1


async def test_a_recall_ends_at_its_due_time_although_no_message_is_due(tmp_path: Path) -> None:
    node = node_of(tmp_path, HostClock())
    async with running(node):
        node.send_now("T", b"later", FIVE_SECONDS % "a")
        node.state.proposer.propose_op(("timer_recalled", START_MS + 1_000, "dropped by a rotation"), ignore_result)
        await wait_until(lambda: node.state.timers.recalled_count == 1)
        await wait_until(lambda: node.state.timers.recalled_count == 0, limit=2)
        assert node.state.timers.delivered[0] > START_MS + 1_000 and not bodies(node)
        await seconds_until(node, 1)
    assert bodies(node) == [b"later"]


async def test_a_send_repeated_after_a_lost_response_can_be_recalled(tmp_path: Path) -> None:
    rig = ProcessorRig(tmp_path)
    conns = [RigConnection(("127.0.0.1", port)) for port in (50_001, 50_002)]
    fields = send_fields("T", REMINDER % 120)
    first, again = (rig.ask(RequestCode.SEND_MESSAGE_V2, fields, b"reminder", conn=conn) for conn in conns)
    assert again.ext == first.ext and first.ext["recallHandle"]


@pytest.mark.parametrize(("delay_s", "stored"), [(120, 1), (20, 2)])
async def test_only_a_send_for_the_same_time_is_a_retry_of_a_recalled_one(
    tmp_path: Path, delay_s: int, stored: int
) -> None:
    rig = ProcessorRig(tmp_path)
    first = rig.ask(RequestCode.SEND_MESSAGE_V2, send_fields("T", REMINDER % 120), b"reminder")
    recall = {"topic": "T", "recallHandle": first.ext["recallHandle"]}
    assert rig.ask(RequestCode.RECALL_MESSAGE, recall).code == ResponseCode.SUCCESS
    for port in (50_002, 50_003):  # the second is a retry of the first
        fields, conn = send_fields("T", REMINDER % delay_s), RigConnection(("127.0.0.1", port))
        assert rig.ask(RequestCode.SEND_MESSAGE_V2, fields, b"reminder", conn=conn).code == ResponseCode.SUCCESS
    assert rig.state.queues.max_offset(TIMER_TOPIC, 0) == stored


async def test_delay_levels_can_be_changed(tmp_path: Path) -> None:
    """What waits keeps its time."""
    node = node_of(tmp_path, HostClock(), delay_levels="1s 2s 1h")
    async with running(node):
        node.send_now("T", b"second", "DELAY\x012\x02")
        node.send_now("T", b"highest", "DELAY\x0199\x02")
        node.due_times.levels = (7_000, 7_000)
        assert 2.0 <= await seconds_until(node, 1) <= 2.15
        node.send_now("T", b"changed", "DELAY\x012\x02")
        assert 7.0 <= await seconds_until(node, 2) <= 7.15
        assert bodies(node) == [b"second", b"changed"]


def test_delay_levels_that_are_none_are_refused(tmp_path: Path) -> None:
    rig = ProcessorRig(tmp_path)

    def change(text: str) -> Command:
        return rig.ask(RequestCode.UPDATE_BROKER_CONFIG, {}, f"messageDelayLevel={text}\n".encode())

    for text in ("soon", "5", "0s", "41d", "1s " * 101):
        assert change(text).code == ResponseCode.INVALID_PARAMETER
    assert change("3s 5m").code == ResponseCode.SUCCESS
    assert rig.broker.due_times.levels == (3_000, 300_000)
    assert b"messageDelayLevel=3s 5m" in rig.ask(RequestCode.GET_BROKER_CONFIG).body


def test_due_times_wait_until_all_members_are_upgraded(tmp_path: Path) -> None:
    node = make_node(tmp_path, delay_levels="3s")
    node.group.protocols["n1"] = 2
    answer = node.send_now("T", b"x", "TIMER_DELAY_SEC\x015\x02")
    assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE and "upgrade all nodes" in answer.remark
    assert node.send_now("T", b"x", "DELAY\x011\x02").code == ResponseCode.SUCCESS
    assert not node.state.queues.max_offset(TIMER_TOPIC, 0)


async def test_odd_requests_get_a_response_and_change_nothing(tmp_path: Path) -> None:
    """A follower reads whatever was stored, and has the same tables and units."""
    rng = random.Random(13)
    rig = ProcessorRig(tmp_path / "leader")
    rig.group.lead()
    sent = rig.ask(RequestCode.SEND_MESSAGE_V2, send_fields("T", "TIMER_DELAY_SEC\x019\x02UNIQ_KEY\x01K\x02"), b"x")
    good = sent.ext["recallHandle"]
    values = ("", " ", "-1", "0", "9" * 30, "1.5", "\u00e4", "x" * 20_000, "null", "v1 T", good[:-9], good.upper())
    before = materialized(rig.state.timers.snapshot())
    for _ in range(300):
        fields = {name: rng.choice(values) for name in ("topic", "recallHandle", "producerGroup") if rng.random() < 0.9}
        if rng.random() < 0.5:
            fields["topic"] = "T"
        if rng.random() < 0.3:
            plain = " ".join(rng.choice(("v1", "T", "broker-a", *values)) for _ in range(rng.randrange(7)))
            fields["recallHandle"] = base64.urlsafe_b64encode(plain.encode()).decode()
        answer = rig.ask(RequestCode.RECALL_MESSAGE, fields, rng.randbytes(rng.randrange(9)))
        assert answer.code != ResponseCode.SUCCESS and answer.remark and "Traceback" not in answer.remark
    assert materialized(rig.state.timers.snapshot()) == before
    for _ in range(300):
        pairs = [(name, rng.choice((*values[1:7], "5"))) for name in rng.sample(PROPERTIES, 3)]
        properties = "".join(f"{name}\x01{value}\x02" for name, value in pairs)
        answer = rig.ask(RequestCode.SEND_MESSAGE_V2, send_fields("T", properties), b"x")
        assert answer.code in (ResponseCode.SUCCESS, ResponseCode.MESSAGE_ILLEGAL), (properties, answer)
    follower = make_node(tmp_path / "follower", leading=False)
    copy_entries(rig.group, follower.group)
    follower.group.commit()
    for topic in ("T", TIMER_TOPIC):
        units = [state.queues.units(topic, 0, 0, 1_000) for state in (rig.state, follower.state)]
        assert units[0] == units[1] != b""


# ------------------------------------------------------------------------------------- leaders, restarts, retention


async def test_none_is_lost_or_doubled_while_leaders_change(tmp_path: Path) -> None:
    """Each leader loses what it has not committed."""
    clocks = [HostClock(), HostClock()]
    clocks[1].ahead_ms = 7_000
    nodes = [node_of(tmp_path / str(number), clock, leading=not number) for number, clock in enumerate(clocks)]
    nodes[0].group.connect("n1", nodes[1].group)
    nodes[1].group.connect("n1", nodes[0].group)
    for node in nodes:
        node.group.leader_id = "n0"
    rng = random.Random(11)
    acknowledged: dict[bytes, float] = {}
    async with running(*nodes):
        for term in range(2, 14):
            leader, follower = sorted(nodes, key=lambda node: not node.group.is_ready_leader)
            for number in range(60):
                body, delay_ms = b"%d-%d" % (term, number), rng.choice((1, 30, 400, 2_000, 9_000))
                if leader.send_now("T", body, f"TIMER_DELAY_MS\x01{delay_ms}\x02").code == ResponseCode.SUCCESS:
                    acknowledged[body] = trio.current_time() + delay_ms / 1000
                await trio.sleep(rng.choice((0, 0.003, 0.02)))
            copy_entries(leader.group, follower.group)
            follower.group.commit(leader.group.commit_index - follower.group.commit_index)
            follower.group.cut()
            leader.group.cut()
            leader.group.follow("n0")
            follower.group.lead(term=term)
        await trio.sleep(15)
    found = bodies(nodes[0])
    assert sorted(found) == sorted(acknowledged) and len(found) == 720
    assert bodies(nodes[1]) == found


async def test_a_restart_delivers_what_is_left(tmp_path: Path) -> None:
    clock = HostClock()
    node = node_of(tmp_path, clock)
    async with running(node):
        for number in range(20):
            node.send_now("T", b"%d" % number, f"TIMER_DELAY_SEC\x01{number + 1}\x02")
        await trio.sleep(10.5)
        await node.state.checkpoint()
        await trio.sleep(3)
        assert 13 <= len(bodies(node)) < 20
    node.settle()
    (_index, checkpoint) = node.group.checkpoints[-1]
    entries = node.group.entries
    node.group.follow()
    replay_from = node.state.restore(checkpoint)
    for entry in entries[replay_from:]:
        entry.staged = node.state.stage(entry)  # type: ignore[arg-type]
        node.state.apply(entry.index, entry.term, entry.staged)
    node.group.lead(term=2)
    async with running(node):
        await trio.sleep(10)
    assert bodies(node) == [b"%d" % number for number in range(20)]


async def test_the_log_need_not_wait_for_what_is_due_late(tmp_path: Path) -> None:
    node = node_of(tmp_path, HostClock())
    state = node.state
    async with running(node):
        for number in range(1_500):
            delay_s = (3, 60, 90)[number % 3]
            node.put("T", b"%d" % number, f"TIMER_DELAY_SEC\x01{delay_s}\x02UNIQ_KEY\x01K{number}\x02")
            if not number % 100:
                await trio.sleep(0.01)
        node.settle()
        end = node.group.end_position
        handle = node.send_now("T", b"recalled", "TIMER_DELAY_SEC\x0160\x02UNIQ_KEY\x01R\x02").ext["recallHandle"]
        assert handle and state.trim_floor() < end
        deliver_bulk(node, 8 * SEGMENT_BYTES)
        await trio.sleep(10)
        assert state.trim_floor() >= end
        assert len(bodies(node)) == 500
        node.group.first_position = end
        state.trim(end)
        await trio.sleep(100)
    assert sorted(bodies(node)) == sorted([b"recalled", *(b"%d" % number for number in range(1_500))])
    assert state.trim_floor() > node.group.committed_position


async def test_waiting_messages_are_copied_only_once_most_of_their_queue_is_delivered(tmp_path: Path) -> None:
    node = node_of(tmp_path, HostClock())

    async def copies_after(nbytes: int) -> int:
        before = node.state.queues.max_offset(TIMER_TOPIC, 0)
        deliver_bulk(node, nbytes)
        for _ in range(5):
            node.send_now("T", bytes(SEGMENT_BYTES), "")
            await trio.sleep(1)
        return node.state.queues.max_offset(TIMER_TOPIC, 0) - before - 1

    async with running(node):
        node.send_now("T", b"small", "TIMER_DELAY_SEC\x0186400\x02")
        assert await copies_after(SEGMENT_BYTES // 4) == 0, "less than half a segment is delivered"
        assert await copies_after(SEGMENT_BYTES // 4) == 1
        for _ in range(20):
            node.send_now("T", bytes(SEGMENT_BYTES // 10), "TIMER_DELAY_SEC\x0186400\x02")
        assert await copies_after(SEGMENT_BYTES * 3 // 2) == 0, "more is waiting than delivered"
        assert await copies_after(SEGMENT_BYTES) == 21
        end = node.group.end_position
        await trio.sleep(30)
        assert node.group.end_position == end


@pytest.mark.chaos
async def test_a_group_whose_waiting_messages_exceed_retention_comes_to_rest(tmp_path: Path) -> None:
    group = {"segment_bytes": 4 << 20, "retention_bytes": 20 << 20}
    async with cluster_of(1, tmp_path, group=group, timer_poll_ms=1_000) as (cluster, client):
        node = cluster.nodes[await cluster.leader()]

        async def send(properties: str) -> Command:
            request = Command(RequestCode.SEND_MESSAGE_V2, 0, ext=send_fields("T", properties), body=bytes(1 << 20))
            return await client.invoke(cluster.address("n0"), request, 3.0)

        for _ in range(21):
            assert (await send("TIMER_DELAY_SEC\x0160\x02")).code == ResponseCode.SUCCESS
        await trio.sleep(25)
        end = node.group.end_position
        await trio.sleep(15)
        assert node.group.end_position == end
        rejected = await send("TIMER_DELAY_SEC\x0160\x02")
        assert rejected.code == ResponseCode.SYSTEM_BUSY and "retention_bytes" in (rejected.remark or "")
        assert (await send("")).code == ResponseCode.SUCCESS
        await trio.sleep(30)
        assert node.state.queues.max_offset("T", 0) == 22
        assert (await send("TIMER_DELAY_SEC\x0160\x02")).code == ResponseCode.SUCCESS


async def test_timers_that_a_full_disk_removed_do_not_block_later_ones(tmp_path: Path) -> None:
    """Some messages are gone before the service has looked at them."""
    node = node_of(tmp_path, HostClock())
    state = node.state
    async with running(node):
        await trio.sleep(1)
        for number in range(20):
            node.put("T", b"%d" % number, "TIMER_DELAY_SEC\x015\x02")
        node.settle()
        node.group.first_position = UNIT.unpack(state.queues.units(TIMER_TOPIC, 0, 10, 1))[0]
        state.trim(node.group.first_position)
        await trio.sleep(6)
    assert bodies(node) == [b"%d" % number for number in range(10, 20)]


async def test_a_full_disk_may_take_what_is_just_being_stored_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = node_of(tmp_path, HostClock())
    state, end = node.state, 0

    read = node.group.read_cached

    async def trimmed_meanwhile(_position: int, _nbytes: int) -> bytes | None:
        node.group.first_position = end
        state.trim(end)
        await trio.lowlevel.checkpoint()
        return None

    async with running(node):
        node.send_now("T", b"taken", "TIMER_DELAY_SEC\x0160\x02UNIQ_KEY\x01K\x02")
        end = node.group.end_position
        with monkeypatch.context() as patch:
            patch.setattr(node.group, "read_cached", lambda at, nbytes: read(at, nbytes) if at >= end else None)
            patch.setattr(node.group, "read_cold", trimmed_meanwhile)
            deliver_bulk(node)
            await trio.sleep(1)
        assert node.group.first_position == end
        node.send_now("T", b"next", "TIMER_DELAY_SEC\x013\x02UNIQ_KEY\x01L\x02")
        await trio.sleep(4)
    assert bodies(node) == [b"next"]


async def test_the_next_message_comes_after_all_delivered_ones_were_trimmed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Many have come since the beginning of the queue was logged, and the log no longer has the last of them."""
    monkeypatch.setattr("broker.timers.service._BEGIN_UNITS", 10)
    node = node_of(tmp_path, HostClock())
    state = node.state
    async with running(node):
        for number in range(20):
            node.put("T", b"%d" % number, "TIMER_DELAY_SEC\x011\x02")
        await trio.sleep(2)
        end = node.group.end_position
        assert state.trim_floor() >= end
        node.group.first_position = end
        state.trim(end)
        for _ in range(2):
            node.put("T", b"next", "TIMER_DELAY_SEC\x011\x02")
            await trio.sleep(2)
    assert bodies(node) == [b"next"] * 2
    assert state.timers.begin[0] == 21


# ---------------------------------------------------------------------------------------------------------- the wheel


def test_due_messages_do_not_wait_for_the_next_five_minutes_to_be_split() -> None:
    wheel, now_ms = TimerWheel(10_000), 250_000
    wheel.add(b"".join(UNIT.pack(at, 1, 300_000 + at if at else now_ms) for at in range(5_000)), (0, -1))
    assert len(list(iter(lambda: wheel.prepare(now_ms, 64, is_urgent=True), False))) == 2
    assert wheel.take(now_ms, 10) == [(0, 1, now_ms)]


@pytest.mark.parametrize("is_urgent", [False, True])
def test_a_wheel_gives_everything_back_in_order(is_urgent: bool) -> None:
    """Also what was left out for lack of room, and read again."""
    rng = random.Random(3)
    units = [(position, 100, START_MS + rng.randrange(3_000_000)) for position in range(5_000)]
    log = b"".join(UNIT.pack(*unit) for unit in units)
    wheel = TimerWheel(1_000)
    for at in range(0, len(log), 2_000):
        wheel.add(log[at : at + 2_000], (0, -1))
    assert len(wheel) <= 1_000 and wheel.complete_to < NEVER_MS
    taken: list[tuple[int, int, int]] = []
    for now_ms in range(START_MS, START_MS + 3_000_001, 500):
        if wheel.complete_to < now_ms + 100_000:
            wheel.begin_reload()
            for at in range(0, len(log), 2_000):
                wheel.add(log[at : at + 2_000], (now_ms, 0), is_reload=True)
            wheel.end_reload()
        while wheel.prepare(now_ms, 64, is_urgent=is_urgent):
            pass
        wheel.prepare(now_ms, 2)
        few = wheel.take(now_ms, 7)
        wheel.put_back(few)
        while few := wheel.take(now_ms, 7):
            taken += few
    assert taken == sorted(units, key=lambda unit: (unit[2], unit[0]))
    assert not len(wheel)


BOTH_SERVICES = pytest.mark.parametrize(
    ("service", "delay"),
    [
        (lambda node: TimerService(node.state, node.due_times), "TIMER_DELAY_SEC"),
        (lambda node: DelayService(node.state), "DELAY"),
    ],
    ids=["timers", "levels"],
)


def is_pending(node: Node) -> bool:
    return node.state.timers.is_pending or node.state.delay.is_pending(1)


@BOTH_SERVICES
@pytest.mark.parametrize(("count", "nbytes", "rounds"), [(12, 530_000, [8, 4]), (5_000, 8, [4_096, 904])])
async def test_one_commit_delivers_a_window_of_due_messages(tmp_path, nursery, service, delay, count, nbytes, rounds):
    node, sent = node_of(tmp_path, HostClock()), [b"%0*d" % (nbytes, number) for number in range(count)]
    node.send_now("T", b"first")
    for body in sent:
        node.put("T", body, f"{delay}\x011\x02")
    node.settle()
    await nursery.start(service(node).run)
    delivered = [1]
    for _ in rounds:
        await wait_until(lambda: is_pending(node), limit=10)
        await trio.sleep(1)  # nothing further may be proposed
        node.group.commit()
        delivered.append(node.state.queues.max_offset("T", 0))
    assert [after - before for before, after in pairwise(delivered)] == rounds
    assert bodies(node)[1:] == sent


@BOTH_SERVICES
async def test_one_entry_delivers_many_messages_from_the_disk(tmp_path, nursery, service, delay) -> None:
    node, sent, counts = node_of(tmp_path, HostClock()), [b"%d" % number for number in range(300)], []
    for body in sent:
        node.send_now("T", body, f"{delay}\x011\x02")
    node.group.read_cached = lambda *_: None
    propose = node.state.proposer.propose_drafts
    node.state.proposer.propose_drafts = lambda drafts, *rest: counts.append(len(drafts)) or propose(drafts, *rest)
    await nursery.start(service(node).run)
    await wait_until(lambda: node.group.commit() or len(bodies(node)) >= 300, limit=10)
    assert bodies(node) == sent and counts == [128, 128, 44]


@BOTH_SERVICES
async def test_no_delivery_follows_one_that_was_discarded_while_its_messages_were_read(
    tmp_path, nursery, service, delay
) -> None:
    async def read_and_discard(units, is_gone):
        if units and is_pending(node) and not discarded:
            discarded.append(node.group.cut())
        return await read(units, is_gone)

    node, sent, discarded = node_of(tmp_path, HostClock()), [bytes([number]) * 530_000 for number in range(3)], []
    for body in sent:
        node.send_now("T", body, f"{delay}\x011\x02")
    read, node.state.reader.read_many = node.state.reader.read_many, read_and_discard
    await nursery.start(service(node).run)
    await wait_until(lambda: discarded and is_pending(node), limit=10)
    node.group.commit()
    assert bodies(node) == sent


async def test_no_further_window_of_delayed_messages_follows_one_whose_commit_is_overdue(tmp_path, nursery) -> None:
    node = node_of(tmp_path, HostClock())
    for _ in range(20):
        node.send_now("T", bytes(530_000), "DELAY\x011\x02")
    await nursery.start(DelayService(node.state).run)
    for _ in range(2):
        await trio.sleep(2.5)
        assert node.state.delay.next_offset(1) == 8
        node.group.orphan_all()


@pytest.mark.parametrize("case", ["timers", "rotated timers", "levels"])
async def test_messages_whose_entries_take_long_to_verify_are_delivered_in_steps(tmp_path, nursery, case) -> None:
    node, sent, verified = node_of(tmp_path, HostClock()), [b"%d" % number for number in range(100)], []
    for number, body in enumerate(sent):
        node.send_now(
            "T", body, "DELAY\x012\x02" if case == "levels" else f"TIMER_DELAY_MS\x01{5_000 + number // 50}\x02"
        )
    node.state.reader._monotonic = slow_clock().monotonic
    node.group.is_intact = lambda positions: verified.append(len(list(positions))) or True
    service = DelayService(node.state) if case == "levels" else TimerService(node.state, node.due_times)
    if case == "rotated timers":
        service._must_rotate = lambda: service.rotate(100) or service._begin < 100
    await nursery.start(service.run)
    await wait_until(lambda: node.group.commit() or len(bodies(node)) >= 100, limit=10)
    assert bodies(node) == sent and max(verified) == 16
    assert node.state.queues.max_offset(TIMER_TOPIC, 0) == {"timers": 100, "rotated timers": 200, "levels": 0}[case]
