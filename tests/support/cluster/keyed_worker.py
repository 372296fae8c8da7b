"""A worker that handles events in order by key, and fails one call in a hundred.

    python -m tests.support.cluster.keyed_worker NAMESRV JOURNAL NUMBER

All workers append to one journal, which thus orders their calls without a clock. A line is `WORKER WORD KEY SEQUENCE`.
Workers with an even number use asyncio, and the others use threads.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import quorate.aio
import quorate.blocking

TOPIC = "events"
GROUP = "ledger"
HANDLER_S = 0.02
OPTIONS = {"group": GROUP, "start": "earliest", "order_by": "key", "backoff": [0.05, 0.5], "stop_on_signals": True}


def main(namesrv: str, path: str, number: str) -> None:
    journal = os.open(path, os.O_WRONLY | os.O_APPEND)

    def note(word: str, event: str) -> None:
        os.write(journal, f"{number} {word} {event}\n".encode())

    @contextmanager
    def recorded(body: bytes) -> Iterator[None]:
        note("began", body.decode())
        yield
        has_failed = random.random() < 0.01
        note("failed" if has_failed else "handled", body.decode())
        if has_failed:
            raise ConnectionError("the database is busy")

    async def handle(message: quorate.aio.ReceivedMessage) -> None:
        with recorded(message.body):
            await asyncio.sleep(HANDLER_S)

    def handle_in_thread(message: quorate.blocking.ReceivedMessage) -> None:
        with recorded(message.body):
            time.sleep(HANDLER_S)

    async def run() -> None:
        async with quorate.aio.connect(namesrv) as mq, mq.subscribe(TOPIC, **OPTIONS) as inbox:
            note("joined", "0 0")
            await inbox.run_handler(handle)

    if int(number) % 2 == 0:
        asyncio.run(run())
    else:
        with quorate.blocking.connect(namesrv) as mq, mq.subscribe(TOPIC, **OPTIONS) as inbox:
            note("joined", "0 0")
            inbox.run_handler(handle_in_thread, concurrency=16)


if __name__ == "__main__":
    main(*sys.argv[1:])
