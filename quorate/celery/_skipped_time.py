"""Makes Celery's countdowns follow the clock of the fixture `quorate_memory_cluster`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from unittest.mock import patch

from celery import Celery
from celery.worker import state, strategy
from kombu.asynchronous import set_event_loop

from quorate.celery import _session


@contextmanager
def following_skips(skipped_s: Callable[[], float]) -> Iterator[Callable[[], set[object]]]:
    """Patch Celery's clock. Yield a function that returns the running tasks, which may be acknowledged already."""
    now, to_timestamp = Celery.now, strategy.to_timestamp
    with (
        patch.object(Celery, "now", lambda app: now(app) + timedelta(seconds=skipped_s())),
        patch.object(strategy, "to_timestamp", lambda *args: to_timestamp(*args) - skipped_s()),
        patch.object(_session, "NEAR_MS", 0),  # a skip cannot shorten a wait in the worker's own timer
    ):
        yield lambda: set(state.requests.copy())
    set_event_loop(None)  # before kombu 5.6.1, the next worker would reuse this loop, and never run a task with an ETA
