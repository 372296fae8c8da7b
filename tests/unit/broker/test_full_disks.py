"""A full disk rejects sends instead of deleting needed messages, and its node recovers without an operator."""

import errno
import random
from contextlib import suppress
from itertools import permutations, product
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from attrs import evolve

import quorate
from broker.state.proposer import Proposer
from broker.storage.records import UNIT_BYTES
from dledger.disk_health import Usage
from dledger.driver.leader import Leadership
from dledger.errors import Overloaded
from dledger.install_space import InstallSpace
from dledger.store.base import write_base
from dledger.store.checkpoint import CHECKPOINT_FILES, drop_older_checkpoint, read_checkpoint, write_checkpoint
from quorate.runtime.files import RealFiles
from tests.support.broker.compaction import NO_WINDOW, after_scans
from tests.support.broker.small_disks import (
    DELETING,
    DISK_BYTES,
    PART,
    fill_to,
    folder_of,
    interleave,
    leader_and_follower,
    small_disks,
)
from tests.support.broker.trims import SEGMENT_BYTES, SMALL, store
from tests.support.client.jobs import HELD, WORK, declare, finish_all, receive
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until


@pytest.fixture
def foreign(monkeypatch):
    return small_disks(monkeypatch)


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_by_default_a_full_disk_rejects_sends_until_the_backlog_is_consumed(tmp_path, foreign, role):
    async with whole_cluster(tmp_path, 1 if role == "leader" else 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        leader = cluster.nodes[await cluster.leader()]
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("events", queues=1)
        await interleave(leader, 1, events=10)
        await interleave(leader, 18, jobs=10)
        fill_to(foreign, next(each for each in cluster.nodes.values() if (each is leader) == (role == "leader")), 0.95)
        await trio.sleep(40)
        with pytest.raises(quorate.SendFailed, match=r"not finished yet: let the consumers catch up.*quorate doctor"):
            await mq.send("jobs", "new")
        assert leader.state.queues.min_offset("events", 0) > 0, "ordinary messages still make room"
        assert len(await finish_all(mq, "g")) == 180
        await trio.sleep(40)
        assert (await mq.send("jobs", "new")).queue_offset == 180


async def test_a_group_whose_disks_have_no_room_for_a_segment_still_elects_a_leader_and_is_drained(tmp_path, foreign):
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        leader = cluster.nodes[await cluster.leader()]
        await declare(mq, 0, WORK, "g")
        await interleave(leader, 20, jobs=10)
        for node in cluster.nodes.values():
            fill_to(foreign, node, 1)
        await store(leader, "jobs", 1, nbytes=SEGMENT_BYTES // 2)
        await after_scans(lambda: not any(node.group.is_ready_leader for node in cluster.nodes.values()))
        await after_scans(lambda: any(node.group.is_ready_leader for node in cluster.nodes.values()))
        assert len(await finish_all(mq, "g")) == 201
        await trio.sleep(40)
        assert (await mq.send("jobs", "new")).queue_offset == 201


async def test_a_follower_with_a_full_disk_adopts_the_leaders_smaller_log(tmp_path, foreign):
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        node = cluster.nodes[name]
        await declare(mq, 1, HELD, "g")
        await mq.admin.create_topic("garbage", queues=1, attributes=HELD)
        await interleave(leader, 20, garbage=10)
        fill_to(foreign, node, 1)
        for _ in range(2):
            await store(leader, "garbage", 1, nbytes=SEGMENT_BYTES * 3 // 4)
        await mq.admin.purge_topic("garbage")
        await after_scans(lambda: node.group.is_serving and node.group.statistics().disk_usage < 0.75)
        await after_scans(lambda: node.state.applied_index == leader.state.applied_index)
        assert node.state.queues.offsets_of("jobs", 0) == (0, 1)
        await trio.sleep(10)
        await mq.send("jobs", "new")


def adopts(folder, peers, *, name="n2", last=34, free=0, is_trimmed_alone=False):
    """Return whether a full follower with 20 old segments gives up its log. Sizes and positions are in segments.

    `peers` maps each name to the size of its log and the base of its last segment, or to None after a lone trim.
    """
    give_up_log, driver = Mock(), Mock()

    def offer(size, base):
        segments = [Mock(base=base * SEGMENT_BYTES, end_position=(base + 1) * SEGMENT_BYTES - 1)]
        return Mock(
            nbytes=int(size * SEGMENT_BYTES), segment_bytes=SEGMENT_BYTES, retained_range=(0, 0), segments=segments
        )

    own = Mock(retained=Mock(nbytes=19 * SEGMENT_BYTES), closed_segments=lambda: ["old", "kept"], begin_position=0)
    own.position_end = driver.applier.committed_position = last * SEGMENT_BYTES + 1
    driver.roster.members.voters = [*peers, name]
    driver.retention = Mock(follow_trim=lambda _start: False, lacks_messages=is_trimmed_alone)
    driver.disk = Mock(is_under_pressure=True, usage=Usage(int(free * SEGMENT_BYTES), DISK_BYTES))
    config = Mock(node_id=name, disk_watermarks=(0.75, 0.85, 0.9), data_dir=str(folder))
    space = InstallSpace(Mock(files=RealFiles()), config, own, SEGMENT_BYTES, Mock(), give_up_log)
    space.adopt(driver, {peer: each and offer(*each) for peer, each in peers.items()})
    return give_up_log.called


@pytest.mark.parametrize(
    ("smallest", "other", "free", "checkpoint", "expected"),
    [
        pytest.param(15, 15, 0, 0, True, id="much smaller"),
        pytest.param(19.7, 19.7, 1.25, 0, True, id="the free space is the margin"),
        pytest.param(19.7, 19.7, 0, 0, False, id="no margin"),
        pytest.param(20.3, 20.3, 1.25, 0, False, id="hardly smaller"),
        pytest.param(19.7, 22, 1.25, 0, False, id="the other follower may adopt it too"),
        pytest.param(15, 15, 0, 3, True, id="room for a large checkpoint"),
        pytest.param(17, 17, 0, 3, False, id="no room for a large checkpoint"),
    ],
)
def test_a_full_follower_adopts_a_log_that_fits_while_a_majority_keeps_theirs(
    tmp_path, smallest, other, free, checkpoint, expected
):
    for name in CHECKPOINT_FILES:
        (tmp_path / name).write_bytes(bytes(checkpoint * SEGMENT_BYTES))
    assert adopts(tmp_path, {"n0": (smallest, 34), "n1": (other, 34)}, free=free) == expected


@pytest.mark.parametrize("lasts", list(product((33, 34), repeat=2)))
@pytest.mark.parametrize("trimmed_alone", [None, "n1", "n2"])
def test_of_two_full_followers_one_adopts_a_log_and_it_is_the_one_that_lacks_a_segment(tmp_path, lasts, trimmed_alone):
    last = dict(zip(("n1", "n2"), lasts, strict=True))
    adopting = []
    for name, other in permutations(last):
        peers = {"n0": (9, 34), other: None if other == trimmed_alone else (22, last[other])}
        adopting += [name] * adopts(tmp_path, peers, name=name, last=last[name], is_trimmed_alone=name == trimmed_alone)
    assert len(adopting) <= 1
    assert trimmed_alone or adopting == [min(last, key=last.get)]


def test_a_lagging_members_short_log_is_no_reason_to_give_up_a_log(tmp_path):
    peers = {"n0": (4, 5), "n2": (22, 34), "n3": (22, 34), "n4": (22, 34)}
    assert not adopts(tmp_path, peers, name="n1")


async def test_a_full_follower_that_can_store_no_base_record_deletes_its_older_checkpoint(
    tmp_path, foreign, monkeypatch
):
    def write_base_if_it_fits(files, folder, base):
        if foreign[folder] and all(Path(folder, name).exists() for name in CHECKPOINT_FILES):
            raise OSError(errno.ENOSPC, "No space left on device")
        write_base(files, folder, base)

    monkeypatch.setattr("dledger.store.log_store.write_base", write_base_if_it_fits)
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        node = cluster.nodes[name]
        await declare(mq, 1, HELD, "g")
        await mq.admin.create_topic("garbage", queues=1, attributes=HELD)
        await interleave(leader, 20, garbage=10)
        fill_to(foreign, node, 1)
        foreign[folder_of(node)] += 2 * SEGMENT_BYTES
        await mq.admin.purge_topic("garbage")
        await after_scans(lambda: node.group.counters["installs"] and node.group.is_serving, limit=120)


@pytest.mark.parametrize("newest", [b"intact", b"damaged", None])
def test_the_only_readable_checkpoint_is_not_deleted_for_space(tmp_path, newest):
    files, folder, path = RealFiles(), str(tmp_path), tmp_path / CHECKPOINT_FILES[0]
    for index in (1, 2):
        write_checkpoint(files, folder, index, b"intact")
    if newest is None:
        path.unlink()
    else:
        path.write_bytes(path.read_bytes().replace(b"intact", newest))
    drop_older_checkpoint(files, folder)
    assert (read_checkpoint(files, folder, up_to=1) is None) == (newest == b"intact")


async def test_a_member_with_too_small_a_disk_for_the_install_makes_ordinary_messages_expire(tmp_path, foreign):
    group = {**SMALL, "segments_behind_bytes": 2 * SEGMENT_BYTES}
    async with whole_cluster(tmp_path, 3, group=group, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        await declare(mq, 1, HELD, "g")
        await mq.admin.create_topic("events", queues=1)
        foreign[folder_of(cluster.nodes[name])] = DISK_BYTES * 6 // 10
        await cluster.kill(name)
        await interleave(leader, 18, events=10)
        node = await cluster.start(name)
        await after_scans(lambda: node.state.queues.max_offset("events", 0) == 180, limit=120)
        assert node.state.queues.min_offset("jobs", 0) == 0 and 0 < node.state.queues.min_offset("events", 0) < 140


@pytest.mark.parametrize("deletes", ["auto", False])
async def test_sends_are_rejected_for_a_full_follower_that_waits_for_an_install(tmp_path, foreign, deletes):
    group = {**SMALL, "segments_behind_bytes": 2 * SEGMENT_BYTES, "delete_when_full": deletes}
    async with whole_cluster(tmp_path, 3, group=group, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        await declare(mq, 0, WORK, "g")
        await interleave(leader, 5, jobs=10)
        fill_to(foreign, cluster.nodes[name], 0.93)
        await cluster.kill(name)
        await interleave(leader, 15, jobs=10)
        await cluster.start(name)
        await after_scans(lambda: leader.group.statistics().disk_rejection)
        with pytest.raises(quorate.SendFailed, match=f"the disk of {name} is nearly full"):
            await mq.send("jobs", "new")


def burst(node, topic):
    """Append three segments at once, which uses up the preallocated ones before any node can react."""
    with suppress(Overloaded):
        for _ in range(30):
            node.state.proposer.append(topic.encode(), 0, 0, 0, 0, bytes(8), 0, bytes(PART), b"")


async def test_two_followers_that_can_store_no_decision_free_space_on_their_own(tmp_path, foreign):
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        leader = cluster.nodes[await cluster.leader()]
        await mq.admin.create_topic("events", queues=1)
        await interleave(leader, 20, events=10)
        for node in [each for each in cluster.nodes.values() if each is not leader]:
            fill_to(foreign, node, 1)
        burst(leader, "events")
        await after_scans(lambda: leader.state.queues.max_offset("events", 0) == 230, limit=120)
        await after_scans(lambda: all(node.group.statistics().disk_ok for node in cluster.nodes.values()))
        await mq.send("events", "new")


async def test_a_node_that_trims_alone_counts_the_delayed_messages(tmp_path, foreign):
    async with whole_cluster(tmp_path, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("events", queues=1, attributes=HELD)
        for number in range(5):
            await mq.send("jobs", str(number), delay=86_400)
        await interleave(node, 20, events=10)
        fill_to(foreign, node, 1)
        burst(node, "events")
        await after_scans(lambda: node.group.statistics().counters["trimmed_alone"])
        await after_scans(lambda: node.broker.expired.of("g", "jobs") == 5)


async def test_two_full_followers_replace_their_logs_one_after_the_other(tmp_path, foreign):
    group = {**SMALL, "fetch_bytes_per_second": SEGMENT_BYTES}
    async with whole_cluster(tmp_path, 3, group=group, **NO_WINDOW) as (mq, _, cluster):
        leader = cluster.nodes[await cluster.leader()]
        followers = [node for node in cluster.nodes.values() if node is not leader]
        await declare(mq, 1, HELD, "g")
        await mq.admin.create_topic("garbage", queues=1, attributes=HELD)
        await interleave(leader, 20, garbage=10)
        for node in followers:
            fill_to(foreign, node, 1)
            foreign[folder_of(node)] += 2 * SEGMENT_BYTES  # so that no retained file fits either
        await mq.admin.purge_topic("garbage")

        def are_replaced():
            assert any(node.group.is_serving for node in followers), "only the leader has the held message"
            return all(node.group.counters["installs"] and node.group.is_serving for node in followers)

        await after_scans(are_replaced, limit=120)


async def test_delayed_messages_that_come_due_leave_room_to_consume_them(tmp_path, foreign):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node, rng = cluster.nodes["n0"], random.Random(0)
        await declare(mq, 0, WORK, "g")
        await interleave(node, 5, jobs=10)
        await mq.send("jobs", "later", delay=86_400)  # so that the delivered ones stay behind it
        for _ in range(20):
            await mq.send("jobs", rng.randbytes(SEGMENT_BYTES * 4 // 10), delay=31)
        await trio.sleep(15)
        fill_to(foreign, node, 0.89)
        await trio.sleep(60)
        async with mq.subscribe("jobs", group="g") as inbox:
            for _ in range(70):
                await (await receive(inbox, within_s=120)).ack()


@pytest.mark.parametrize("is_one_down", [False, True])
async def test_a_leader_with_a_larger_disk_appends_only_what_a_majority_can_store(tmp_path, foreign, is_one_down):
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        await declare(mq, 0, WORK, "g")
        await interleave(leader, 12, jobs=10)
        if is_one_down:
            await cluster.kill(name)
        followers = [node for node in cluster.nodes.values() if node is not leader]
        for node in followers:
            fill_to(foreign, node, 0.84)
        await after_scans(lambda: leader.group._driver.disk.space_end < 24 * SEGMENT_BYTES)
        for _ in range(4):
            burst(leader, "jobs")
        accepted = leader.state.queues.get("jobs", 0).next_offset
        await after_scans(lambda: leader.state.queues.max_offset("jobs", 0) == accepted)
        assert 120 < len(await finish_all(mq, "g")) == accepted < 240
        await after_scans(lambda: all(node.group.statistics().disk_usage < 0.8 for node in followers))
        await after_scans(lambda: not leader.group.statistics().disk_rejection)
        assert (await mq.send("jobs", "new")).queue_offset == accepted


@pytest.mark.parametrize("is_new_leader", [False, True])
async def test_a_missing_report_of_space_does_not_count_as_space(tmp_path, foreign, monkeypatch, is_new_leader):
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        name = await cluster.leader()
        leader, followers = cluster.nodes[name], [each for each in cluster.nodes if each != name]
        await declare(mq, 0, WORK, "g")
        await interleave(leader, 12, jobs=10)
        for each in followers:
            fill_to(foreign, cluster.nodes[each], 0.84)
        await after_scans(lambda: leader.group._driver.disk.space_end < 24 * SEGMENT_BYTES)
        for each in followers:
            await cluster.kill(each)
        await wait_until(lambda: not leader.group._driver.peers.space_ends(followers))
        if is_new_leader:
            leader.state.proposer.append(b"jobs", 0, 0, 0, 0, bytes(8), 0, b"only this node can be elected", b"")
            await trio.sleep(0.1)
            await cluster.kill(name)
            monkeypatch.setattr("dledger.transport.peers.PING_AFTER_SECONDS", 3600)  # the election comes first
            await cluster.start(followers[0])
            leader = await cluster.start(name)
            await wait_until(lambda: leader.group.is_ready_leader)
        else:
            leader.group._driver.leadership.update_space()
        for _ in range(4):
            burst(leader, "jobs")
        assert 130 < leader.state.queues.get("jobs", 0).next_offset < 240


async def test_a_full_node_measures_its_messages_again_only_after_a_change(tmp_path, foreign, monkeypatch):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, "g")
        await interleave(node, 8, jobs=10)
        fill_to(foreign, node, 0.91)
        await trio.sleep(10)
        retention, measure = node.group._driver.retention, AsyncMock(wraps=node.state.live.live_bytes)
        before = await retention._situation({})
        monkeypatch.setattr(node.state.live, "live_bytes", measure)
        assert (await retention._situation({})).visible == before.visible and before.visible_bytes
        measure.assert_not_called()
        await mq.admin.purge_topic("jobs")
        assert (await retention._situation({})).visible_bytes == 0


async def test_a_new_group_keeps_needed_messages_although_its_first_proposal_was_rejected(tmp_path, monkeypatch):
    rejections = [Overloaded("busy")]
    monkeypatch.setattr(Leadership, "check_capacity", lambda _: rejections.pop() if rejections else None)
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        await declare(mq, 1, WORK, "g")
        await after_scans(lambda: cluster.nodes["n0"].state.tables.keep_needed.is_set)
        assert not rejections


async def test_a_new_group_keeps_needed_messages_although_crashes_leave_only_its_first_entry(tmp_path, monkeypatch):
    def propose_while_alive(self, ops, done):
        if surviving:
            surviving.pop()
            propose(self, ops, done)

    propose, surviving = Proposer.propose_ops, []
    monkeypatch.setattr(Proposer, "propose_ops", propose_while_alive)
    async with whole_cluster(tmp_path, group=SMALL) as (_, _, cluster):
        await cluster.kill("n0")
        surviving.append(True)
        await cluster.start("n0")
        await wait_until(lambda: not surviving and not cluster.nodes["n0"].state.in_flight)
        assert cluster.nodes["n0"].state.tables.keep_needed.is_set


@pytest.mark.parametrize("deletes", ["auto", False])
async def test_a_small_disk_that_sends_have_filled_has_space_for_the_copies_of_due_messages(tmp_path, foreign, deletes):
    async with whole_cluster(tmp_path, group={**SMALL, "delete_when_full": deletes}, **NO_WINDOW) as (mq, _, _cluster):
        await declare(mq, 0, WORK, "g")
        rng, sent = random.Random(0), 0
        with suppress(quorate.SendFailed):
            while True:
                await mq.send("jobs", rng.randbytes(PART), delay=rng.uniform(32, 57))
                sent += 1
        assert sent * PART > DISK_BYTES / 2
        async with mq.subscribe("jobs", group="g") as inbox:
            for _ in range(sent):
                await (await receive(inbox, within_s=120)).ack()


@pytest.mark.parametrize("orderly", [False, True])
async def test_no_trim_may_pass_a_pop_that_is_not_committed_yet(tmp_path, orderly):
    async with whole_cluster(tmp_path, 3, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes[await cluster.leader()]
        await declare(mq, 0, {}, "g")
        await interleave(node, 1, jobs=1)
        floors, propose = [], node.group._driver.leadership._propose_batch

        def note_floor(proposals, now):
            if any(b"pop" in bytes(each.entry.body) for each in proposals):
                floors.append(node.state.trim_floor())
            propose(proposals, now)

        node.group._driver.leadership._propose_batch = note_floor
        async with mq.subscribe("jobs", group="g", pop=True, orderly=orderly) as inbox:
            await receive(inbox)
            assert floors[0] == node.state.queues.first_position("jobs", 0, 0)
        assert not node.state.holds.popping


async def test_the_log_leaves_space_for_the_indexes_that_are_only_in_memory(tmp_path, foreign):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, WORK, "g")
        await store(node, "jobs", 300, nbytes=1)
        kept_free = node.group._driver.store.kept_free
        before = kept_free()
        await node.state.checkpoints.save()
        assert before - kept_free() >= 300 * UNIT_BYTES


@pytest.mark.parametrize("delay", [5, 7])  # a delay level, and a due time
async def test_due_messages_are_delivered_although_the_configured_segments_are_larger(tmp_path, delay):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        await declare(mq, 0, WORK, "g")
        for _ in range(20):
            await mq.send("jobs", random.Random(0).randbytes(PART), delay=delay)
        await cluster.kill("n0")
        config = cluster.configs["n0"]
        cluster.configs["n0"] = evolve(config, group=evolve(config.group, segment_bytes=16 << 20))
        await trio.sleep(delay)
        node = await cluster.start("n0")
        await after_scans(lambda: node.state.queues.max_offset("jobs", 0) == 20)
