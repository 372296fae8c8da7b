"""A flipped bit in a ConsumeQueue entry must not make retention delete messages."""

from pathlib import Path

import pytest
import trio

from broker.storage.records import UNIT
from tests.support.broker.compaction import NO_WINDOW, read_all
from tests.support.broker.trims import SEGMENT_BYTES, SMALL, log, store
from tests.support.client.jobs import HELD, declare
from tests.support.client.whole_cluster import whole_cluster

POSITION, SIZE = 0, 1


def flip(node, topic, offset, field, bit):
    node.state.queues.flush()
    (path,) = Path(node.config.data_dir, "consumequeue", topic, "0").iterdir()
    units = [list(unit) for unit in UNIT.iter_unpack(path.read_bytes())]
    units[offset][field] ^= bit
    path.write_bytes(b"".join(UNIT.pack(*unit) for unit in units))


@pytest.mark.parametrize("attributes", [HELD, {}], ids=["held", "ordinary"])
@pytest.mark.parametrize("bit", [4 * SEGMENT_BYTES, 1 << 30], ids=["still in order", "beyond the log"])
async def test_a_wrong_position_releases_no_segment(tmp_path, attributes, bit):
    async with whole_cluster(tmp_path, group=SMALL, **NO_WINDOW) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 1, attributes, "g")
        await mq.admin.create_topic("garbage", queues=1)
        for _ in range(8):
            await store(node, "garbage", 1, nbytes=SEGMENT_BYTES * 3 // 4)
        await store(node, "jobs", 1)
        flip(node, "jobs", 0, POSITION, bit)
        await mq.admin.purge_topic("garbage")
        await trio.sleep(40)
        assert await read_all(mq, "jobs") == [b"0", bytes(1)] and not node.group.statistics().trimmed_position


async def test_a_wrong_size_does_not_make_a_topic_exceed_its_limit(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await mq.admin.create_topic("clicks", queues=1, attributes={"reserve.bytes": 100_000})
        await store(node, "clicks", 20, nbytes=1_000)
        flip(node, "clicks", 19, SIZE, 1 << 17)
        await trio.sleep(40)
        assert len(await read_all(mq, "clicks")) == 20


async def test_a_wrong_position_does_not_mislead_the_search_for_the_minimum_offset(tmp_path):
    async with whole_cluster(tmp_path, group=SMALL) as (mq, _, cluster):
        node = cluster.nodes["n0"]
        await declare(mq, 0, HELD, "g")
        for _ in range(20):
            await store(node, "jobs", 10, nbytes=SEGMENT_BYTES // 11)
        await log(node, "offsets", [["g", "jobs", 0, 70]])
        node.group.trim_to(7 * SEGMENT_BYTES)
        node.state.holds.floor = lambda: 7 * SEGMENT_BYTES  # or that search would find the damage, and cancel the trim
        flip(node, "jobs", 126, POSITION, 8 * SEGMENT_BYTES)
        await trio.sleep(40)
        assert node.state.queues.offsets_of("jobs", 0) == (70, 200)
