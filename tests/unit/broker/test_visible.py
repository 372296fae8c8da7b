"""The visible messages are listed exactly and measured closely, also while floors rise and pin some of them."""

import random

import pytest

from broker.retention import hiding, visible
from broker.retention.hiding import Hider
from broker.service import ignore_result
from broker.storage.records import UNIT
from tests.support.broker.state_kit import make_node


@pytest.fixture(autouse=True)
def small_samples(monkeypatch):
    monkeypatch.setattr(visible, "SAMPLE_UNITS", 4)
    monkeypatch.setattr(visible, "LISTED_RANGES", 3)


def log(node, *ops):
    node.state.proposer.propose_ops(ops, ignore_result)
    node.settle()


def filled(folder, **sizes):
    """Return a node whose topics have messages of the given sizes in turns, and the (position, size) of each."""
    node = make_node(folder)
    log(node, ("compaction",))
    for row in zip(*sizes.values(), strict=True):
        for topic, size in zip(sizes, row, strict=True):
            node.send_now(topic, bytes(size))
    units = {topic: node.state.queues.units(topic, 0, 0, 10_000) for topic in sizes}
    return node, {topic: [unit[:2] for unit in UNIT.iter_unpack(found)] for topic, found in units.items()}


def hide(node, topic, floor, *pinned):
    pins = [[0, offset, node.state.queues.units(topic, 0, offset, 1)] for offset in pinned]
    log(node, ("topic_floor", topic, [[0, floor]], False, pins))


async def listed(node, start, end, meanwhile=lambda: None):
    found = []

    async def take(ranges):
        if not found:
            meanwhile()
        found.extend(ranges)

    await visible.list_ranges(node.state.queues, start, end, take)
    return found


def size_of(ranges):
    return sum(size for _position, size in ranges)


async def test_listings_and_short_measurements_have_exactly_the_visible_messages(tmp_path):
    rng = random.Random(0)
    node, ranges = filled(tmp_path, **{topic: rng.choices(range(1, 900), k=30) for topic in "ABCD"})
    hide(node, "A", 20, 3, 11)
    hide(node, "B", 30, 29)
    log(node, ("topic_del", "D"))
    kept = sorted([ranges["A"][3], ranges["A"][11], *ranges["A"][20:], ranges["B"][29], *ranges["C"]])
    edges = [position + more for position, _size in kept for more in (0, 1)]
    for _ in range(30):
        bounds = sorted(rng.sample([0, *edges, node.group.end_position], 4))
        parts = [[each for each in kept if bounds[at] <= each[0] < bounds[at + 1]] for at in range(3)]
        assert await listed(node, bounds[1], bounds[2]) == parts[1]
        assert await visible.live_bytes(node.state.queues, bounds) == list(map(size_of, parts))


async def test_a_message_that_is_pinned_during_a_listing_is_listed_once(tmp_path):
    node, ranges = filled(tmp_path, A=[1] * 30, B=[1] * 30)
    hide(node, "A", 2, 0)
    found = await listed(node, 0, node.group.end_position, lambda: hide(node, "A", 25, 0, 3, 17))
    still_visible = {*(ranges["A"][offset] for offset in (0, 3, 17)), *ranges["A"][25:], *ranges["B"]}
    assert found == sorted(set(found)) and still_visible <= set(found)
    assert set(found).isdisjoint(ranges["A"][10:17])


async def test_a_floor_that_rises_while_a_listing_reads_the_log_leaves_later_messages_in_later_listings(
    tmp_path, monkeypatch
):
    node, ranges = filled(tmp_path, A=[1] * 4, B=[1] * 4)

    async def rise(_queues, queue, _offset):
        if queue.topic == "A" and not queue.min_offset:
            hide(node, "A", 2)

    monkeypatch.setattr(visible, "_check_entry", rise)
    await listed(node, ranges["B"][0][0], ranges["A"][1][0])
    assert set(ranges["A"][2:]) <= set(await listed(node, ranges["A"][1][0], node.group.end_position))


async def test_a_topic_that_is_deleted_during_a_listing_does_not_end_it(tmp_path):
    node, ranges = filled(tmp_path, A=[1] * 30, B=[1] * 30)
    found = await listed(node, 0, node.group.end_position, lambda: log(node, ("topic_del", "A")))
    assert [each for each in found if each not in ranges["A"][:4]] == ranges["B"]


def test_a_long_queue_is_measured_by_a_sample_that_spans_it(tmp_path):
    node, ranges = filled(tmp_path, A=range(10, 3_010, 10))
    queues, queue = node.state.queues, node.state.queues.get("A", 0)
    sample = [unit[:2] for unit in UNIT.iter_unpack(visible.sample(queues, queue, 0, 300))]
    assert (len(sample), sample[0], sample[-1]) == (visible.SAMPLES * 4, ranges["A"][0], ranges["A"][-1])
    assert visible.queue_bytes(queues, queue) == pytest.approx(size_of(ranges["A"]), rel=0.01)
    hide(node, "A", 290, 100)
    assert visible.queue_bytes(queues, queue) == size_of([ranges["A"][100], *ranges["A"][290:]])


@pytest.mark.parametrize(
    ("limits", "wanted", "floors"),
    [((20, 20), (5, 5), (5, 5)), ((20, 20), (6, 5), (6, 5)), ((2, 20), (2, 9), (2, 9)), ((3, 4), (20, 20), (3, 4))],
)
async def test_the_oldest_bytes_are_taken_in_log_order_up_to_each_queues_limit(tmp_path, limits, wanted, floors):
    node, ranges = filled(tmp_path, A=[100] * 20, B=[900] * 20)
    queues = [node.state.queues.get(topic, 0) for topic in "AB"]

    def size_before(offsets):
        return size_of(ranges["A"][: offsets[0]] + ranges["B"][: offsets[1]])

    limits = dict(zip(queues, limits, strict=True))
    found = await visible.oldest(node.state.queues, limits, size_before(wanted), node.group.end_position)
    assert found == dict(zip(queues, floors, strict=True))


# Pins.


def pop(node, topic, *offsets):
    """Pop a topic's eight messages, and leave those at `offsets` unacknowledged."""
    log(node, ("pop", [["g", topic, 0, 8, 0, 1, 60_000, sum(1 << offset for offset in offsets)]]))


async def hiding_all(node, topic):
    return await Hider(node.state).operations(topic, {node.state.queues.get(topic, 0): 8}, is_finished=True)


def floor_and_pins(node, topic):
    return node.state.queues.min_offset(topic, 0), list(node.state.queues.pinned(topic, 0))


@pytest.mark.parametrize(("limit", "of_other"), [("PINS_PER_TOPIC_MAX", (8, [1])), ("PINS_MAX", (1, []))])
async def test_a_floor_waits_while_there_are_too_many_pins(tmp_path, monkeypatch, limit, of_other):
    monkeypatch.setattr(hiding, limit, 2)
    node, _ranges = filled(tmp_path, A=[1] * 8, B=[1] * 8)
    pop(node, "A", 0, 2, 5)
    pop(node, "B", 1)
    for topic in "AB":
        log(node, *await hiding_all(node, topic))
    assert (floor_and_pins(node, "A"), floor_and_pins(node, "B")) == ((5, [0, 2]), of_other)
    assert await hiding_all(node, "A") == []
    log(node, ("pop_done", [["g", "A", 0, 0, 1, 0b1]]))
    for expected in ((5, [2]), (8, [2, 5])):
        log(node, *await hiding_all(node, "A"))
        assert floor_and_pins(node, "A") == expected


@pytest.mark.parametrize(("purged_to", "pinned"), [(0, [0, 2, 5]), (4, [5]), (8, [])])
async def test_a_purge_between_the_choice_of_pins_and_their_entry_stays_in_effect(tmp_path, purged_to, pinned):
    node, _ranges = filled(tmp_path, A=[1] * 8)
    pop(node, "A", 0, 2, 5)
    hide(node, "A", 1, 0)
    chosen = await hiding_all(node, "A")
    log(node, ("topic_floor", "A", [[0, purged_to]], True))
    log(node, *chosen)
    assert floor_and_pins(node, "A") == (8, pinned) and node.state.tables.pins.count == len(pinned)
