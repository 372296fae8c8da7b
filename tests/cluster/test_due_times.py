"""Messages with due times, on real processes: while leaders are killed, none comes early, twice or never."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
import trio

import quorate
from quorate import SendFailed
from quorate.runtime.real import real_env
from tests.support.cluster.faults import kill_leader_and_wait
from tests.support.cluster.harness import cluster, config_with
from tests.support.cluster.workload import SEND_WITHIN_S, fill, queues_of, read_all, word_of

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]

TOPIC = "reminders"
KILLS = 4
SOME = 500
"""Messages between two kills."""
DELAYS_MS = (1, 50, 900, 4_000, 12_000)


async def test_none_comes_early_twice_or_never_while_leaders_are_killed(tmp_path: Path) -> None:
    env = real_env()
    due: dict[str, int] = {}
    """Acknowledged messages, and the earliest time at which they may come."""
    unknown: set[str] = set()
    stop = trio.Event()
    with cluster(tmp_path / "data") as running:
        async with quorate.connect(running.namesrv) as client:
            await client.admin.create_topic(TOPIC, queues=4)
            await queues_of(client, TOPIC)

            async def produce(name: str) -> None:
                rng = random.Random(name)
                number = 0
                while not stop.is_set():
                    word, delay_ms = f"{name}-{number}", rng.choice(DELAYS_MS)
                    begun_ms = env.clock.wall_ms()
                    properties = {"TIMER_DELAY_MS": str(delay_ms)}
                    try:
                        await client.send(TOPIC, word, properties=properties, timeout=SEND_WITHIN_S)
                    except SendFailed:
                        unknown.add(word)
                    else:
                        due[word] = begun_ms + delay_ms
                    number += 1
                    await trio.sleep(0.002)

            async with trio.open_nursery() as nursery:
                for number in range(4):
                    nursery.start_soon(produce, f"p{number}")
                for kill in range(KILLS + 1):
                    wanted = len(due) + SOME
                    with trio.fail_after(60):
                        while len(due) < wanted:  # noqa: ASYNC110 - whatever the producers come to
                            await trio.sleep(0.01)
                    if kill < KILLS:
                        await kill_leader_and_wait(env, running)
                stop.set()
            seen: dict[str, int] = {}
            with trio.fail_after(60):
                while not seen.keys() >= due.keys():
                    await trio.sleep(0.5)
                    found = [message for messages in (await read_all(client, TOPIC)).values() for message in messages]
                    seen = {word_of(message): message.store_timestamp for message in found}
                    assert len(seen) == len(found), "a message came twice"
            assert seen.keys() <= due.keys() | unknown
            early = {word: due[word] - at_ms for word, at_ms in seen.items() if word in due and at_ms < due[word]}
            assert not early
    print(f"{len(due)} acknowledged, {len(unknown)} unknown, {len(seen)} delivered")


@pytest.mark.slow
async def test_the_log_is_trimmed_past_messages_that_wait(tmp_path: Path) -> None:
    """They are stored again at its end, and come once."""
    count, segment_bytes = 2_000, 5 << 20
    config = config_with(segment_bytes=segment_bytes, retention_bytes=4 * segment_bytes)
    with cluster(tmp_path / "data", config=config) as running:
        async with quorate.connect(running.namesrv) as client:
            await client.admin.create_topic(TOPIC, queues=4)
            await queues_of(client, TOPIC)
            properties = {"TIMER_DELAY_SEC": "60"}
            async with trio.open_nursery() as nursery:
                for first in range(0, count, 500):
                    nursery.start_soon(_send_all, client, range(first, first + 500), properties)
            leader = running.leader()
            end = max(int(path.name) for path in running.segments(leader)) + segment_bytes
            with trio.fail_after(50):
                while int(running.segments(leader)[0].name) < end:
                    await fill(client, "filler", segment_bytes)
            assert not sum(map(len, (await read_all(client, TOPIC)).values())), "it took too long to trim the log"
            found: list[str] = []
            with trio.fail_after(90):
                while len(found) < count:
                    await trio.sleep(0.5)
                    found = [word_of(one) for messages in (await read_all(client, TOPIC)).values() for one in messages]
            assert sorted(found) == sorted(map(str, range(count)))


async def _send_all(client: quorate.Client, numbers: range, properties: dict[str, str]) -> None:
    for number in numbers:
        await client.send(TOPIC, str(number), properties=properties)
