"""A node that has deleted old segments on its own makes no consumer skip messages unnoticed."""

import shutil
from functools import partialmethod
from pathlib import Path

import pytest
import trio
from attrs import evolve

import quorate
from broker.state.topics import HALF_TOPIC
from dledger.install_space import InstallSpace
from dledger.recovery.fetch import LogSource
from dledger.recovery.install import FetchedLog, SegmentCatchUp
from dledger.store.log_store import LogStore
from tests.support.broker.compaction import (
    KEPT,
    NO_WINDOW,
    after_scans,
    flip_byte,
)
from tests.support.broker.node_rig import roles
from tests.support.broker.small_disks import DELETING, fill_to, interleave, leader_and_follower, small_disks
from tests.support.broker.trims import SEGMENT_BYTES, SMALL, delete_all, log, store
from tests.support.client.jobs import HELD, WORK, declare, finish_all
from tests.support.client.whole_cluster import whole_cluster
from tests.support.env import wait_until
from tests.support.virtual import VirtualMachine


async def trim_alone(foreign, *nodes, start=lambda node: node.group.first_position):
    """Fill the disks of nodes without a leader, as if their last segments were used up too, until they trim."""
    disks = [node.group._driver.disk for node in nodes]
    before = [start(node) for node in nodes]
    for node, disk in zip(nodes, disks, strict=True):
        fill_to(foreign, node, 1)
        disk.uses_last_segment = disk.is_full = True
    await after_scans(lambda: all(start(node) > at for node, at in zip(nodes, before, strict=True)))
    for disk in disks:
        disk.uses_last_segment = disk.is_full = False


async def restart(cluster, foreign, names, delete_when_full):
    """Stop all members, and start those in `names` with free disks and another setting."""
    for each in list(cluster.nodes):
        await cluster.kill(each)
    foreign.clear()
    for each in names:
        config = cluster.configs[each]
        cluster.configs[each] = evolve(config, group=evolve(config.group, delete_when_full=delete_when_full))
        await cluster.start(each)


async def test_it_moves_no_consumer_and_fetches_the_messages_again_once_it_has_room(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        node, others = cluster.nodes[name], [each for each in cluster.nodes if each != name]
        await declare(mq, 0, {}, "g")
        await interleave(leader, 20, jobs=10)
        for other in others:
            await cluster.kill(other)
        await trim_alone(foreign, node)
        with pytest.raises(quorate.QuorateError):
            await mq.pull_consumer("g").pull(quorate.MessageQueue("jobs", "broker-a", 0), 0)
        foreign.clear()
        for other in others:
            await cluster.start(other)
        await after_scans(lambda: node.group.is_serving and node.state.queues.offsets_of("jobs", 0) == (0, 200))
        await after_scans(lambda: node.group.statistics().disk_ok)


@pytest.mark.parametrize("missed", [1, 120], ids=["replication", "install"])
async def test_tasks_are_delivered_or_counted_if_it_is_elected(tmp_path, monkeypatch, missed):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        name, lagging = (each for each in cluster.nodes if each != first)
        await declare(mq, 0, WORK, "g")
        await interleave(cluster.nodes[first], 12 - missed // 10, jobs=10)
        await cluster.kill(lagging)
        await interleave(cluster.nodes[first], missed // 10, jobs=10)
        await interleave(cluster.nodes[first], 1, jobs=1)
        await cluster.kill(first)
        await trim_alone(foreign, cluster.nodes[name])
        await trio.sleep(32)
        await cluster.start(lagging)
        await after_scans(lambda: any(node.group.is_ready_leader for node in cluster.nodes.values()), every=0.01)
        finished = len(await finish_all(mq, "g", pop=True))
        await trio.sleep(12)
        assert finished + cluster.nodes[await cluster.leader()].broker.expired.of("g", "jobs") >= 121


async def test_a_copy_of_its_log_that_ends_with_an_ordinary_trim_does_not_drop_tasks(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        name, other = (each for each in cluster.nodes if each != first)
        node, leader = cluster.nodes[name], cluster.nodes[first]
        await declare(mq, 0, WORK, "g")
        await mq.admin.create_topic("events", queues=1)
        await cluster.kill(other)
        await interleave(leader, 2, events=10)
        await interleave(leader, 12, jobs=10)
        await trio.sleep(12)
        leader.group.trim_to(SEGMENT_BYTES, is_forced=False)
        await after_scans(lambda: node.group.first_position)
        await cluster.kill(first)
        await trim_alone(foreign, node)
        await trio.sleep(32)
        copy = await cluster.start(other)
        await after_scans(lambda: copy.group.is_ready_leader or node.group.is_ready_leader, limit=40)
        await cluster.start(first)
        await trio.sleep(15)
        finished = len(await finish_all(mq, "g", pop=True))
        await trio.sleep(12)
        assert finished + max(each.broker.expired.of("g", "jobs") for each in cluster.nodes.values()) >= 120


async def test_two_followers_fetch_what_they_trimmed_once_they_have_room(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        followers = [node for name, node in cluster.nodes.items() if name != first]
        await declare(mq, 0, WORK, "g")
        await interleave(cluster.nodes[first], 12, jobs=10)
        await trio.sleep(12)
        for node in followers:
            node.group._driver.disk.is_full = True
        await trio.sleep(1)
        await cluster.kill(first)
        await trim_alone(foreign, *followers)
        foreign.clear()
        await cluster.start(first)
        await after_scans(
            lambda: all(
                each.group.is_serving and each.state.queues.offsets_of("jobs", 0) == (0, 120) for each in followers
            ),
            limit=120,
        )


async def test_a_member_that_follows_its_trim_does_not_take_it_for_the_groups(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    slow_installs = {**DELETING, "fetch_bytes_per_second": 16384}
    async with whole_cluster(tmp_path, 3, group=slow_installs, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        name, other = (each for each in cluster.nodes if each != first)
        await declare(mq, 0, WORK, "g")
        await interleave(cluster.nodes[first], 5, jobs=10)
        fill_to(foreign, cluster.nodes[other], 0.80)  # below the second watermark, but no room for a second log
        await cluster.kill(other)
        await interleave(cluster.nodes[first], 15, jobs=10)
        await trio.sleep(12)
        await cluster.kill(first)
        await trim_alone(foreign, cluster.nodes[name])
        await trio.sleep(32)
        lagging = await cluster.start(other)
        await wait_until(lambda: lagging.state.queues.trimmed_to, limit=30, every=0.02)
        await cluster.kill(name)
        foreign.clear()
        await cluster.start(first)
        await trio.sleep(10)
        await cluster.start(name)
        await trio.sleep(120)
        if not lagging.group.is_ready_leader:
            await cluster.nodes[await cluster.leader()].group.transfer_and_wait(other)
        await trio.sleep(35)
        assert len(await finish_all(mq, "g", pop=True)) == 200


async def test_two_full_followers_elect_a_leader_when_the_leaders_host_stops_responding(tmp_path, monkeypatch):
    foreign, dial = small_disks(monkeypatch), VirtualMachine.dial
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        leader, followers = cluster.nodes[first], [node for name, node in cluster.nodes.items() if name != first]

        async def time_out(self, host, port, *, timeout=3.0):
            if port == leader.config.group.peers[first][1]:
                await trio.sleep(timeout)
                raise TimeoutError("timed out")
            return await dial(self, host, port, timeout=timeout)

        await declare(mq, 0, WORK, "g")
        await interleave(leader, 8, jobs=10)
        for node in followers:
            fill_to(foreign, node, 1)
        await store(leader, "jobs", 1, nbytes=SEGMENT_BYTES // 2)
        await after_scans(lambda: all(node.group._driver.disk.is_full for node in followers))
        await trio.sleep(2)
        monkeypatch.setattr(VirtualMachine, "dial", time_out)
        await cluster.kill(first)
        await after_scans(lambda: any(node.group.is_ready_leader for node in followers), limit=120)


async def test_it_remembers_its_trim_if_it_is_killed_before_the_files_are_deleted(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        leader, name = await leader_and_follower(cluster)
        node, others = cluster.nodes[name], [each for each in cluster.nodes if each != name]
        await declare(mq, 0, WORK, "g")
        await interleave(leader, 20, jobs=10)
        for other in others:
            await cluster.kill(other)
        with monkeypatch.context() as stalled:
            stalled.setattr(LogStore, "trim", lambda *_: trio.Event().wait())
            await trim_alone(foreign, node, start=lambda node: node.state.queues.trimmed_to)
            await node.state.checkpoints.save()
            await cluster.kill(name)
        foreign.clear()
        node = await cluster.start(name)
        for other in others:
            await cluster.start(other)
        await after_scans(lambda: node.group.is_serving and node.state.queues.offsets_of("jobs", 0) == (0, 200))


@pytest.mark.parametrize("is_held", [False, True])
async def test_the_group_follows_its_trim_unless_the_messages_are_held_by_then(tmp_path, monkeypatch, is_held):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        name, other = (each for each in cluster.nodes if each != first)
        node = cluster.nodes[name]
        await declare(mq, 0, {}, "g")
        await cluster.kill(other)
        await interleave(cluster.nodes[first], 20, jobs=10)
        await cluster.kill(first)
        await trim_alone(foreign, node)
        foreign.clear()
        complete = await cluster.start(first)
        await after_scans(lambda: complete.group.is_ready_leader)
        await mq.admin.create_topic("jobs", attributes=HELD if is_held else {})
        await cluster.kill(first)
        await cluster.start(other)
        await trio.sleep(90)  # longer than the group waits for a complete member
        assert any(each.group.is_ready_leader for each in cluster.nodes.values()) != is_held
        await cluster.start(first)
        await after_scans(lambda: any(each.group.is_ready_leader for each in cluster.nodes.values()))
        assert (cluster.nodes[await cluster.leader()].state.queues.min_offset("jobs", 0) == 0) == is_held


async def test_an_old_trim_of_the_group_does_not_block_a_lone_trim(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        name, other = (each for each in cluster.nodes if each != first)
        node, leader = cluster.nodes[name], cluster.nodes[first]
        await declare(mq, 0, {}, "g")
        await mq.admin.create_topic("audit", queues=1)
        await cluster.kill(other)
        await interleave(leader, 1, audit=3)
        await interleave(leader, 5, jobs=10)
        leader.group.trim_to(SEGMENT_BYTES, is_forced=False)  # as retention_hours does
        await after_scans(lambda: node.group.first_position)
        await mq.admin.create_topic("audit", attributes=KEPT)
        await trio.sleep(12)
        await interleave(leader, 16, jobs=10)
        await cluster.kill(first)
        await trim_alone(foreign, node)
        foreign.clear()
        await cluster.start(other)
        await after_scans(lambda: any(each.group.is_ready_leader for each in cluster.nodes.values()), limit=200)


async def test_a_member_that_trimmed_less_keeps_the_held_messages(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        names = [each for each in cluster.nodes if each != first]
        await declare(mq, 0, {}, "g")
        await mq.admin.create_topic("events", queues=1)
        await interleave(cluster.nodes[first], 2, events=10)
        await interleave(cluster.nodes[first], 18, jobs=10)
        await trio.sleep(12)
        for name in names:
            cluster.nodes[name].group._driver.disk.is_full = True
        await trio.sleep(1)
        await cluster.kill(first)
        await trim_alone(foreign, *(cluster.nodes[name] for name in names))
        foreign.clear()
        node = await cluster.start(first)
        await after_scans(lambda: node.group.is_ready_leader)
        await mq.admin.create_topic("jobs", attributes=HELD)
        for name in names:
            await cluster.kill(name)
        await trio.sleep(5)
        await trim_alone(foreign, node)
        assert node.state.queues.offsets_of("jobs", 0) == (0, 180)
        await cluster.kill(first)
        foreign.clear()
        for name in names:
            await cluster.start(name)
        await trio.sleep(60)
        node = await cluster.start(first)
        await after_scans(lambda: any(each.group.is_ready_leader for each in cluster.nodes.values()), limit=400)
        assert node.state.queues.offsets_of("jobs", 0) == (0, 180), node.broker.expired.of("g", "jobs")


async def test_a_full_follower_keeps_the_held_messages_that_its_leader_has_trimmed_alone(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        name, other = (each for each in cluster.nodes if each != first)
        node = cluster.nodes[name]
        await declare(mq, 0, {}, "g")
        await interleave(cluster.nodes[first], 20, jobs=10)
        for each in (other, first):
            await cluster.kill(each)
        await trim_alone(foreign, node)
        fill_to(foreign, node, 0.8)  # no room to fetch them again
        complete = [await cluster.start(each) for each in (first, other)]
        leader = cluster.nodes[await cluster.leader()]
        await mq.admin.create_topic("jobs", attributes=HELD)
        assert leader.state.queues.min_offset("jobs", 0) == 0
        for each in complete:
            fill_to(foreign, each, 1)
            each.group._driver.disk.uses_last_segment = each.group._driver.disk.is_full = True
        await after_scans(lambda: node.group._driver.core.is_leader, limit=120)
        await trio.sleep(30)  # longer than a follower waits before it compares its log
        foreign.clear()
        for each in complete:
            each.group._driver.disk.uses_last_segment = each.group._driver.disk.is_full = False
        await after_scans(lambda: any(each.group.is_ready_leader for each in cluster.nodes.values()), limit=120)
        assert len(await finish_all(mq, "g")) == 200


@pytest.mark.parametrize("kind", ["timer", "level", "half", "delivered"])
async def test_it_waits_for_undelivered_messages_once_the_setting_keeps_them(tmp_path, monkeypatch, kind):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        name, other = (each for each in cluster.nodes if each != first)
        await declare(mq, 0, {}, "g")
        if kind == "half":
            await store(cluster.nodes[first], HALF_TOPIC, 1)
        else:
            delays = {"timer": {"delay": 3600}, "level": {"delay_level": 17}, "delivered": {"delay": 1}}
            await mq.send("jobs", "later", **delays[kind])
            assert await finish_all(mq, "g") == [b"later"] * (kind == "delivered")
        await cluster.kill(other)
        await interleave(cluster.nodes[first], 20, events=10)
        await wait_until(lambda: kind != "delivered" or cluster.nodes[name].state.timers.begin[0])
        await cluster.kill(first)
        await trim_alone(foreign, cluster.nodes[name])
        await cluster.kill(name)
        foreign.clear()
        for each, config in cluster.configs.items():
            cluster.configs[each] = evolve(config, group=evolve(config.group, delete_when_full="unneeded"))
        for each in (name, other):
            await cluster.start(each)
        await trio.sleep(90)  # longer than the group waits for a complete member
        assert any(each.group.is_ready_leader for each in cluster.nodes.values()) == (kind == "delivered")
        await cluster.start(first)
        await after_scans(lambda: any(each.group.is_ready_leader for each in cluster.nodes.values()))
        assert bool(cluster.nodes[await cluster.leader()].group.first_position) == (kind == "delivered")


@pytest.mark.parametrize("way_out", ["complete member", "setting"])
async def test_a_lagging_member_keeps_the_held_messages_that_its_leader_lacks(tmp_path, monkeypatch, way_out):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        first, is_last_copy = await cluster.leader(), way_out == "setting"
        name, lagging = (each for each in cluster.nodes if each != first)
        await declare(mq, 0, HELD, "g")
        await interleave(cluster.nodes[first], 1, jobs=5)
        await cluster.nodes[lagging].state.checkpoints.save()
        await cluster.kill(lagging)
        await interleave(cluster.nodes[first], 20, events=10)
        await cluster.kill(first)
        await trim_alone(foreign, cluster.nodes[name])
        if is_last_copy:
            await restart(cluster, foreign, [first], True)
            await trim_alone(foreign, cluster.nodes[first])
        await restart(cluster, foreign, [name, lagging] + [first] * is_last_copy, "unneeded")
        await trio.sleep(90)  # longer than the group waits for a complete member
        kept = {each: node.state.queues.offsets_of("jobs", 0) for each, node in cluster.nodes.items()}
        assert kept[lagging] == (0, 5), kept
        await restart(cluster, foreign, [name, lagging, first], is_last_copy or "unneeded")
        await after_scans(lambda: any(each.group.is_ready_leader for each in cluster.nodes.values()), limit=200)
        assert len(await finish_all(mq, "g")) == (0 if is_last_copy else 5)


async def test_a_member_far_behind_restores_the_held_messages_if_the_logs_meet(tmp_path, monkeypatch):
    foreign, settings = small_disks(monkeypatch), {**DELETING, "segments_behind_bytes": 2 * SEGMENT_BYTES}
    async with whole_cluster(tmp_path, 3, group=settings, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        name, lagging = (each for each in cluster.nodes if each != first)
        await declare(mq, 0, HELD, "g")
        await interleave(cluster.nodes[first], 10, jobs=10)
        end = cluster.nodes[lagging].group.end_position
        await cluster.kill(lagging)
        await interleave(cluster.nodes[first], 12, jobs=10)
        await cluster.kill(first)
        await trim_alone(foreign, cluster.nodes[name])
        await restart(cluster, foreign, [first], True)
        await trim_alone(foreign, cluster.nodes[first])
        await restart(cluster, foreign, [name, lagging, first], "unneeded")
        assert all(each.group.first_position < end for each in cluster.nodes.values())
        await after_scans(lambda: any(each.group.is_ready_leader for each in cluster.nodes.values()), limit=200)
        assert len(await finish_all(mq, "g")) == 220


async def test_a_damaged_member_keeps_the_held_messages_that_its_leader_lacks(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        name, damaged = (each for each in cluster.nodes if each != first)
        await declare(mq, 0, HELD, "g")
        await interleave(cluster.nodes[first], 20, jobs=10)
        position = cluster.nodes[first].state.queues.first_position("jobs", 0, 0)
        for each in (name, first):
            await restart(cluster, foreign, [each], True)
            await trim_alone(foreign, cluster.nodes[each])
        await restart(cluster, foreign, [name, first, damaged], "unneeded")
        flip_byte(path := Path(cluster.configs[damaged].group.data_dir, "log", f"{0:020d}"), position)
        assert not cluster.nodes[damaged].group.is_intact([position])
        await trio.sleep(90)  # longer than the group waits for a complete member
        assert cluster.env.files.exists(str(path))


async def test_a_lagging_member_keeps_its_messages_if_its_leader_has_yet_to_apply_their_hold(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        name, lagging = (each for each in cluster.nodes if each != first)
        await declare(mq, 0, {}, "g")
        await interleave(cluster.nodes[first], 1, jobs=5)
        await cluster.nodes[lagging].state.checkpoints.save()
        await cluster.kill(lagging)
        await interleave(cluster.nodes[first], 20, events=10)
        await cluster.kill(first)
        await trim_alone(foreign, cluster.nodes[name])
        foreign.clear()
        complete = await cluster.start(first)
        await after_scans(lambda: complete.group.is_ready_leader)
        await mq.admin.create_topic("jobs", attributes=HELD)
        await restart(cluster, foreign, [name, lagging], "unneeded")
        assert "jobs" not in cluster.nodes[name].state.holds
        await trio.sleep(90)  # longer than the group waits for a complete member
        assert cluster.nodes[lagging].state.queues.offsets_of("jobs", 0) == (0, 5)
        await cluster.start(first)
        await after_scans(lambda: any(each.group.is_ready_leader for each in cluster.nodes.values()), limit=200)
        assert len(await finish_all(mq, "g")) == 5


async def test_it_does_not_exchange_its_log_for_a_shorter_one(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    slow_installs = {**SMALL, "segments_behind_bytes": SEGMENT_BYTES, "fetch_bytes_per_second": 28_000}
    async with whole_cluster(tmp_path, 3, group=slow_installs, **NO_WINDOW) as (mq, _, cluster):
        name, lagging, first = sorted(cluster.nodes)  # the lowest name replaces its log first
        if await cluster.leader() != first:
            await cluster.nodes[await cluster.leader()].group.transfer_and_wait(first)
        node, config = cluster.nodes[name], cluster.configs[first]
        await declare(mq, 0, HELD, "g")
        await interleave(cluster.nodes[first], 6, events=10)
        for each in (lagging, first):
            await cluster.kill(each)
        await trim_alone(foreign, node)
        foreign.clear()
        leader = await cluster.start(first)
        await after_scans(lambda: leader.group.is_ready_leader)
        await after_scans(lambda: node.group._driver.disk.rejection is None)
        await trio.sleep(10)  # until it compares its log with its peers'
        await interleave(leader, 12, jobs=10)
        behind = await cluster.start(lagging)
        with trio.move_on_after(11):  # one comparison
            await after_scans(lambda: not node.group.is_serving, every=0.001)
        assert behind.state.queues.max_offset("jobs", 0) == 0
        await cluster.kill(first)
        shutil.rmtree(config.data_dir)
        cluster.configs[first] = evolve(config, group=evolve(config.group, join=True, format_if_empty=False))
        await cluster.start(first)
        await after_scans(lambda: any(each.group.is_ready_leader for each in cluster.nodes.values()), limit=300)
        assert len(await finish_all(mq, "g")) == 120


async def test_it_keeps_entries_that_no_current_leader_has_compared(tmp_path, monkeypatch):
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        name, lagging = (each for each in cluster.nodes if each != first)
        await declare(mq, 0, HELD, "g")
        await cluster.kill(lagging)
        await interleave(cluster.nodes[first], 1, jobs=5)
        await restart(cluster, {}, [lagging, name], "unneeded")  # like a change of term, this resets `verified_index`
        monkeypatch.setattr(InstallSpace, "adopt", lambda space, driver, _: space._give_up_log(driver, "full", True))
        cluster.nodes[name].group._driver.retention._catch_up._adopt({})
        await after_scans(lambda: any(each.group.is_ready_leader for each in cluster.nodes.values()))
        assert len(await finish_all(mq, "g")) == 5


@pytest.mark.parametrize("install", ["repair", "resumed"])
async def test_a_member_far_behind_does_not_justify_replacing_the_last_copy(tmp_path, monkeypatch, install):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=DELETING, **NO_WINDOW) as (mq, _, cluster):
        first = await cluster.leader()
        keeper, behind = (each for each in cluster.nodes if each != first)
        await declare(mq, 0, HELD, "g")
        await cluster.kill(behind)
        await interleave(cluster.nodes[first], 20, jobs=10)
        await trio.sleep(12)
        position = cluster.nodes[first].state.queues.first_position("jobs", 0, 0)
        await restart(cluster, foreign, [first], True)
        await trim_alone(foreign, cluster.nodes[first])
        short = cluster.nodes[first].group._driver.store.manifest()
        monkeypatch.setattr(SegmentCatchUp, "need", lambda *_: None)
        await restart(cluster, foreign, [first, behind, keeper], "unneeded")
        node, path = cluster.nodes[keeper], Path(cluster.configs[keeper].group.data_dir, "log", f"{0:020d}")
        if install == "repair":
            flip_byte(path, position)
            assert not node.group.is_intact([position])
            await trio.sleep(90)  # longer than the group waits for a complete member
            assert cluster.env.files.exists(str(path.with_name(f"{2 * SEGMENT_BYTES:020d}")))
        else:
            installer = node.group._driver.retention._catch_up._make_installer()
            monkeypatch.setattr(installer, "_begun", lambda: FetchedLog(short, None))
            monkeypatch.setattr(LogSource, "_manifest", partialmethod(offer_up_to, LogSource._manifest, 2))
            with trio.move_on_after(20):
                assert await installer.pull(lambda: short.base.index, lambda: True) is None


async def offer_up_to(source, offer, index):
    """Offer a log as a member does that lags."""
    source._committed = lambda: index
    return await offer(source)


@pytest.mark.parametrize("evidence", ["commit hint", "memory", "checkpoint"])
async def test_a_damaged_leader_keeps_the_intact_entry_that_it_has_acknowledged(tmp_path, monkeypatch, evidence):
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        first, other, behind = await roles(cluster)
        node = cluster.nodes[first]
        await declare(mq, 0, HELD, "g")
        await store(node, "filler", 1)
        position = node.state.queues.first_position("filler", 0, 0)
        node.group.keep_files_from(0)  # as a backup does; members also compact at different times
        await delete_all(node)
        await after_scans(lambda: cluster.nodes[behind].group.first_position)
        await trio.sleep(25)
        await cluster.kill(behind)
        await mq.send("jobs", b"precious")
        await store(node, "filler", int(evidence == "commit hint"))
        if evidence == "checkpoint":
            node.state.checkpoint_soon()
            await trio.sleep(2)
        await cluster.kill(other)  # its disk is lost, so the leader has the last copy
        folder = Path(node.config.group.data_dir, "log")
        flip_byte(folder / f"{0:020d}", position)
        assert not node.group.is_intact([position])
        await after_scans(lambda: node.group.state == "repairing")
        if evidence == "checkpoint":
            monkeypatch.setattr(node.group._life, "_commit_index", 0)  # as after a restart
        await cluster.start(behind)
        await trio.sleep(30)
        assert any(b"precious" in (folder / name).read_bytes() for name in cluster.env.files.listdir(str(folder)))


async def test_a_lone_trim_over_tasks_that_are_held_for_a_poll_is_noticed(tmp_path, monkeypatch):
    foreign = small_disks(monkeypatch)
    settings = {"group": DELETING, "other_groups": frozenset({"broker-b"}), **NO_WINDOW}
    async with whole_cluster(tmp_path, 3, **settings) as (mq, _, cluster):
        await mq.admin.create_topic("jobs", queues=1, attributes=WORK, raft_groups=["broker-a"])
        await mq.admin.create_group("live", topics=["jobs"])
        await trio.sleep(2)
        leader = await cluster.leader()
        await log(cluster.nodes[leader], "subscribers_known", ["jobs"])  # as before the other one went down
        await interleave(cluster.nodes[leader], 1, jobs=5)
        assert len(await finish_all(mq, "live")) == 5
        await interleave(cluster.nodes[leader], 20, events=10)
        await trio.sleep(1)
        alone, other = (each for each in cluster.nodes if each != leader)
        for name in (other, leader):
            await cluster.kill(name)
        await trim_alone(foreign, cluster.nodes[alone])
        assert await cluster.nodes[alone].state.holds.needs_trimmed()
