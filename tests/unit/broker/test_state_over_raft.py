"""The tables over a real raft group of one node: what was answered is there after a kill and after a clean stop."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from broker.storage.store_times import store_time_at
from tests.support.broker.state_kit import log_offset
from tests.support.broker.state_over_raft import running
from tests.support.env import wait_until


async def test_everything_answered_survives_kills_and_clean_stops(tmp_path: Path) -> None:
    expected: list[str] = []
    for life in range(5):
        changes = {"checkpoint_log_bytes": 1, "checkpoint_interval_ms": 1, "queue_flush_interval_ms": 20}
        async with running(tmp_path, clean=life % 2 == 1, **changes) as broker:
            assert broker.state.store_files.abnormal_exit == (life in (1, 3))
            state = broker.state
            assert state.queues.max_offset("T", 0) == len(expected)
            for offset, message_id in enumerate(expected):
                unit = state.queues.units("T", 0, offset, 1)
                assert f"{int.from_bytes(unit[:8]):016X}" == message_id[16:]
            answers = await broker.put_all([b"%d-%d" % (life, number) for number in range(300)], "KEYS\x01k\x02")
            assert [int(answer["queueOffset"]) for answer in answers] == list(range(life * 300, life * 300 + 300))
            expected += [answer["msgId"] for answer in answers]
            done: list[bool] = []
            log_offset(state, "g", life, lambda failure, done=done: done.append(failure is None))
            await wait_until(lambda done=done: done, what="the offset")
            assert state.offsets.query("g", "T", 0) == life
            newest = [int(message_id[16:], 16) for message_id in reversed(expected[-64:])]
            assert state.index.lookup("T", "k", 64, 0, 1 << 50) == newest


async def test_a_client_that_retries_after_a_restart_gets_the_first_result(tmp_path: Path) -> None:
    async with running(tmp_path) as broker:
        first = await broker.put_all([b"a", b"b"])
        await broker.state.checkpoint()
        assert broker.state.checkpoints.saved_index == broker.state.applied_index > 0
        first += await broker.put_all([b"c"])
    async with running(tmp_path) as broker:
        again = await broker.put_all([b"a", b"b", b"c"])
        assert again == first
        assert broker.state.queues.max_offset("T", 0) == 3


async def test_a_delayed_message_comes_about_a_second_later(tmp_path: Path) -> None:
    async with running(tmp_path) as broker:
        await broker.put_all([b"now"])
        await broker.put_all([b"later"], "DELAY\x011\x02")
        await wait_until(lambda: broker.state.queues.max_offset("T", 0) == 2, what="the delivery")
        stored, delivered = (
            store_time_at(broker.state.queues, topic, 0, offset)
            for topic, offset in (("SCHEDULE_TOPIC_XXXX", 0), ("T", 1))
        )
        print("delivered after", delivered - stored, "ms")
        assert 1_000 <= delivered - stored <= 1_500


async def test_a_trimmed_log_is_trimmed_in_its_queues_and_after_a_restart(tmp_path: Path) -> None:
    changes: dict[str, Any] = {"segment_bytes": 65_536, "queue_flush_interval_ms": 20, "queue_file_units": 50}
    async with running(tmp_path, **changes) as broker:
        for life in range(5):
            await broker.put_all([b"%d-%d-%s" % (life, number, b"x" * 500) for number in range(60)])
        state, group = broker.state, broker.raft
        position = group.trim_to(state.raft.committed_position)
        assert position > 65_536
        await wait_until(lambda: state.queues.min_offset("T", 0) > 0, what="the trim")
        low = state.queues.min_offset("T", 0)
        await state.checkpoint()
        await wait_until(lambda: group.first_position == position, what="the removal of the segments")
        assert len(list((tmp_path / "consumequeue" / "T" / "0").iterdir())) < 300 // 50
    async with running(tmp_path, **changes) as broker:
        queues = broker.state.queues
        assert broker.raft.first_position == position
        assert (queues.min_offset("T", 0), queues.max_offset("T", 0)) == (low, 300)
        first = int.from_bytes(queues.units("T", 0, low, 1)[:8])
        assert first >= position
        assert broker.state.reader.read_message(first) is not None or broker.state.reader.is_cold(first)
        assert (await broker.put_all([b"next"]))[0]["queueOffset"] == "300"
