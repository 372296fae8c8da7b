"""All machines lose power at the same moment. Unsynced data is gone on every one of them, and the boot ids have
changed.

With `flush = "sync"` no acknowledged message may be missing. With `flush = "async"` only a limited number may be
missing, only at the end, and the group returns by the rules for a recovering majority: all members must answer, and the
longest log wins.

The first test cuts the power during compactions, so the messages of earlier rounds are read from retained files.

QUORATE_POWER_LOSS_ROUNDS sets the number of rounds of the first test (2; `.ci/full` uses 20).
"""

from __future__ import annotations

import os
import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

import quorate
from quorate import MessageExt, MessageQueue
from quorate.runtime.env import Env
from quorate.runtime.real import real_env
from tests.support.cluster.faults import config, recovered
from tests.support.cluster.harness import BROKERS, STATUS_EVERY_S, Cluster, cluster
from tests.support.cluster.workload import (
    Receipts,
    TimedReceipts,
    check_stored,
    producing,
    read_all,
    same_logs,
    word_of,
)
from tests.support.env import HANG_S

ROUNDS = int(os.environ.get("QUORATE_POWER_LOSS_ROUNDS", "2"))
LOAD_S = 0.8
"""Longer than the flush interval of 0.5 s, so that some of it is synced and some is not."""
LOST_WITHIN_S = 2.0
"""With flush = "async" a sync follows a write within 0.5 s. The rest is for the sync itself on a busy machine."""
NO_LEADER_FOR_S = 5.0
"""More than twice the longest election timeout."""
LOG_BYTES = 40 << 20
"""Garbage fills the log to this limit. The held messages prevent a trim, so it is compacted."""
CUT_WITHIN_S = 2.0
"""About how long a compaction takes, including its wait for two checkpoints."""

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(180 + 30 * ROUNDS)]

LOSSY = {"lose_unsynced": True, "early_write_back": 0.3}


async def produce_until_power_cut(
    env: Env,
    client: quorate.Client,
    topic: str,
    running: Cluster,
    receipts: Receipts,
    load: Callable[[], Awaitable[None]],
) -> tuple[dict[str, int], float]:
    """Send messages until `load` returns, then cut the power. Returns the pids that died and the moment."""
    async with producing(client, topic, receipts):
        await receipts.wait_more(100)
        await load()
        pids = running.cut_power_of_all_brokers()
        cut_at = env.clock.monotonic()
    return pids, cut_at


def first_segments(running: Cluster) -> set[Path]:
    return {running.segments(name)[0] for name in BROKERS}


async def send_garbage_while_compacting(client: quorate.Client, running: Cluster) -> None:
    """Send garbage until every node has compacted a segment, and then for a random part of the next compaction."""
    body, before = os.urandom(500_000), first_segments(running)

    async def send() -> None:
        while True:
            with suppress(quorate.SendFailed):
                await client.send("garbage", body)
            await trio.sleep(0.05)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send)
        with trio.fail_after(HANG_S):
            while before & first_segments(running):  # noqa: ASYNC110 - the files of other processes
                await trio.sleep(STATUS_EVERY_S)
        await trio.sleep(random.uniform(0, CUT_WITHIN_S))
        nursery.cancel_scope.cancel()


async def test_nothing_acknowledged_is_lost_with_flush_sync(tmp_path: Path) -> None:
    env = real_env()
    everything: dict[str, Receipts] = {}
    with cluster(tmp_path / "data", config=config("sync", retention_bytes=LOG_BYTES), faults=LOSSY) as running:
        async with quorate.connect(running.namesrv) as client:
            await client.admin.create_topic("garbage", queues=1)
            for number in range(ROUNDS):
                topic = f"round{number}"
                await client.admin.create_topic(topic, queues=4, attributes={"hold.unread": True})
                receipts = everything[topic] = Receipts()
                load = partial(send_garbage_while_compacting, client, running)
                pids, _ = await produce_until_power_cut(env, client, topic, running, receipts, load)
                await env.run_in_thread(running.wait_all_restarted, pids)
                receipts.note("after-0", await client.send(topic, b"after-0 ", timeout=15))
                check_stored(await read_all(client, topic), receipts)
            for topic, receipts in everything.items():
                check_stored(await read_all(client, topic), receipts)
            await same_logs(env, running)
            status = await env.run_in_thread(running.status)
            assert [status[name]["first_position"] for name in BROKERS] == [0, 0, 0]
            assert all(running.retained_files(name) for name in BROKERS)
            for name in BROKERS:  # a peer's copy would hide the loss of a retained file
                said = (running.data / "logs" / f"{name}.log").read_text()
                assert "retained file" not in said, f"{name} has found a retained file damaged or unusable"
    total = sum(len(receipts.acknowledged) for receipts in everything.values())
    print(f"{ROUNDS} power cuts of all three while compacting: {total} acknowledged, 0 lost")


def check_tail_only(found: Mapping[MessageQueue, list[MessageExt]], receipts: Receipts) -> set[str]:
    """The acknowledged messages that are missing. They must be the end of each queue, and nothing else may have
    moved."""
    there = {word_of(message) for messages in found.values() for message in messages}
    lost = set(receipts.acknowledged) - there
    kept = Receipts({word: at for word, at in receipts.acknowledged.items() if word not in lost}, receipts.unknown)
    check_stored(found, kept)
    for queue in found:
        in_queue = [(at[2], word) for word, at in receipts.acknowledged.items() if at[:2] == queue_key(queue)]
        missing = [word in lost for _, word in sorted(in_queue)]
        assert missing == sorted(missing), f"{queue}: a hole in the middle"
    return lost


def queue_key(queue: MessageQueue) -> tuple[str, int]:
    return queue.broker_name, queue.queue_id


async def test_the_longest_log_leads_and_little_is_lost_with_flush_async(tmp_path: Path) -> None:
    env = real_env()
    receipts = TimedReceipts(clock=env.clock)
    topic = "ledger"
    with cluster(tmp_path / "data", "--no-restart", config=config("async"), faults=LOSSY) as running:
        async with quorate.connect(running.namesrv) as client:
            await client.admin.create_topic(topic, queues=4)
            _, cut_at = await produce_until_power_cut(
                env, client, topic, running, receipts, partial(trio.sleep, LOAD_S)
            )
            await env.run_in_thread(running.wait_down, *BROKERS)
            for name in BROKERS[:2]:
                await env.run_in_thread(running.restart, name)
                assert recovered(running, name)["recovering"] is True
            # This is a majority, but each of them may have forgotten what it promised. Only all members together may
            # elect.
            with trio.move_on_after(NO_LEADER_FOR_S):
                while True:
                    status = await env.run_in_thread(running.status)
                    assert [one["name"] for one in status.values() if one.get("role") == "leader"] == []
                    await trio.sleep(STATUS_EVERY_S)
            await env.run_in_thread(running.restart, BROKERS[2])
            leader = await env.run_in_thread(running.leader)
            ends = {name: recovered(running, name)["last_index"] for name in BROKERS}
            assert ends[leader] == max(ends.values()), f"{leader} leads, though the logs ended at {ends}"
            # Some unacknowledged ones may have been stored, before the new messages, where they were.
            lost = check_tail_only(await read_all(client, topic), receipts)
            late = {word: cut_at - receipts.at[word] for word in lost}
            assert all(age < LOST_WITHIN_S for age in late.values()), f"lost, though acknowledged long before: {late}"
            await client.send(topic, b"after-0 ", timeout=15)
            await same_logs(env, running)
    oldest = max(late.values(), default=0.0)
    print(
        f"{len(receipts.acknowledged)} acknowledged, {len(lost)} of the last {oldest:.2f} s lost; logs ended at {ends}"
    )
