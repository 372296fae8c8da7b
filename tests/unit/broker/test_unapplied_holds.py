"""A trim spares the messages that an entry makes needed, although the node that decides has yet to apply it."""

import pytest
import trio
from attrs import evolve

from dledger.recovery.install import Installer
from tests.support.broker.compaction import KEPT, NO_WINDOW, after_scans
from tests.support.broker.node_rig import roles
from tests.support.broker.small_disks import fill_to, interleave, leave_behind, small_disks
from tests.support.broker.trims import SMALL, log
from tests.support.client.jobs import HELD, abandon, declare
from tests.support.client.whole_cluster import whole_cluster

CHANGES = {
    "hold": lambda mq: mq.admin.create_topic("jobs", attributes=HELD),
    "longer retention": lambda mq: mq.admin.create_topic("jobs", attributes=KEPT),
    "reset": lambda mq: mq.admin.reset_offsets("g", "jobs", "earliest"),
    "subscriber": lambda mq: mq.admin.create_group("new", topics=["jobs"]),
    "former subscriber": lambda mq: mq.admin.create_group("former"),
    "pop": lambda mq: abandon(mq, "g", 5, invisible_ms=3_600_000),
    "ordered pop": lambda mq: abandon(mq, "g", 5, invisible_ms=3_600_000, attempt_id="a"),
}


async def store_unneeded_jobs(mq, leader, change):
    is_held = change in ("reset", "subscriber", "former subscriber")
    await declare(mq, 0, HELD if is_held else {}, "g")
    await interleave(leader, 1, jobs=5)
    if is_held:
        await log(leader, "offsets", [["g", "jobs", 0, 5]])
    if change == "former subscriber":
        await mq.admin.create_group("former", topics=["jobs"])
        await log(leader, "group_del", "former", False)


async def restart_only(cluster, *names):
    """Kill all members and start some, which do not know that their last entry is committed."""
    for name in list(cluster.nodes):
        await cluster.kill(name)
    for name in names:
        await cluster.start(name)


async def visible_jobs(cluster):
    await after_scans(lambda: any(each.group.is_ready_leader for each in cluster.nodes.values()), limit=300)
    await trio.sleep(3)
    queues = cluster.nodes[await cluster.leader()].state.queues
    return sum(not queues.is_removed("jobs", 0, offset) for offset in range(5))


@pytest.mark.parametrize("change", CHANGES)
async def test_a_new_leader_that_waits_for_an_install_spares_them(tmp_path, monkeypatch, change):
    small_disks(monkeypatch)
    settings = {**SMALL, "delete_hour": -1}
    put = Installer._put

    async def put_slowly(*arguments):
        await trio.sleep(10)  # as if the log were large
        await put(*arguments)

    monkeypatch.setattr(Installer, "_put", put_slowly)
    async with whole_cluster(tmp_path, 3, group=settings, **NO_WINDOW) as (mq, _, cluster):
        first, current, lagging = await roles(cluster)
        await store_unneeded_jobs(mq, cluster.nodes[first], change)
        await leave_behind(mq, cluster, lagging)
        await interleave(cluster.nodes[first], 12, events=10)
        await CHANGES[change](mq)
        for name, config in cluster.configs.items():
            cluster.configs[name] = evolve(config, group=evolve(config.group, retention_hours=20 / 3600))
        await restart_only(cluster, current, lagging)
        assert await visible_jobs(cluster) == 5


@pytest.mark.parametrize("change", CHANGES)
async def test_full_followers_that_have_lost_their_leader_spare_them(tmp_path, monkeypatch, change):
    foreign = small_disks(monkeypatch)
    async with whole_cluster(tmp_path, 3, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        first, *others = await roles(cluster)
        await store_unneeded_jobs(mq, cluster.nodes[first], change)
        await interleave(cluster.nodes[first], 12, events=10)
        await CHANGES[change](mq)
        await restart_only(cluster, *others)
        for node in cluster.nodes.values():
            fill_to(foreign, node, 1)
            node.group._driver.disk.uses_last_segment = node.group._driver.disk.is_full = True
        await trio.sleep(35)
        assert 0 in {cluster.nodes[name].state.queues.min_offset("jobs", 0) for name in others}
