"""Real threads claim tickets while the trio thread voids them. The exhaustive search takes a claim for one step.

`.ci/full pythons` also runs this file as a program on free-threaded Python.
"""

import random
import sys
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from types import SimpleNamespace

from quorate._consume.assigned_queue import AssignedQueue
from quorate._consume.core import Dispatcher

THREADS = 4


def race(messages):
    """Deliver each queue to a thread of its own. Return the offsets that each has started, and the refusals."""
    dispatcher, rng, reports = Dispatcher(int, print, is_ordered=False), random.Random(0), SimpleQueue()
    buffers = {AssignedQueue(dispatcher, None, 0, None, by_key=False): SimpleQueue() for _ in range(THREADS)}
    for source in buffers:
        source.fetched([SimpleNamespace(queue_offset=at, body=b"") for at in range(messages)], messages)

    def work(buffer):
        started = []
        for ticket in iter(buffer.get, None):
            is_claimed = ticket.claim(0.0)
            started += [ticket.raw.queue_offset] * is_claimed
            reports.put((ticket, is_claimed))
        return started

    pending = refusals = 0
    with ThreadPoolExecutor(THREADS) as pool:
        results = pool.map(work, buffers.values())
        try:
            while any(source.progress.messages for source in buffers):
                while pending < 200 and (ticket := dispatcher.reserve(0.0)):
                    buffers[ticket.source].put(ticket)
                    pending += 1
                if rng.random() < 0.02:
                    (source := rng.choice(list(buffers))).unassign()
                    source.assign()
                ticket, is_claimed = reports.get(timeout=30)
                (ticket.source.finish if is_claimed else ticket.source.give_back)(ticket)
                pending, refusals = pending - 1, refusals + (not is_claimed)
        finally:
            for buffer in buffers.values():
                buffer.put(None)
    return list(results), refusals


def test_each_message_starts_once_and_in_order_although_its_tickets_are_voided(messages=5_000):
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        started, refusals = race(messages)
    finally:
        sys.setswitchinterval(interval)
    assert started == [list(range(messages))] * THREADS and refusals


if __name__ == "__main__":
    assert not sys._is_gil_enabled()
    test_each_message_starts_once_and_in_order_although_its_tickets_are_voided(100_000)
    print("1 passed, 0 failed")
