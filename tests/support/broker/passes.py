"""Counts the work of each pass of the event loop."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import trio

from broker.steps import SLICE_S


@contextmanager
def at_most_per_pass(limit: int, owner: Any, method: str) -> Iterator[None]:
    """Require that the method is called, but at most `limit` times in one pass of the event loop."""
    calls, real = [0], getattr(owner, method)

    def counted(*arguments: Any, **options: Any) -> Any:
        calls[-1] += 1
        return real(*arguments, **options)

    class Passes(trio.abc.Instrument):
        def before_io_wait(self, timeout: float) -> None:
            calls.append(0)

    trio.lowlevel.add_instrument(passes := Passes())
    with patch.object(owner, method, counted):
        yield
    trio.lowlevel.remove_instrument(passes)
    assert 0 < max(calls) <= limit, (method, max(calls))


@contextmanager
def lines_per_pass() -> Iterator[list[int]]:
    """Count the executed lines of the product in each pass of the event loop."""
    lines, outer = [0], sys.gettrace()

    def on_line(*_event: Any) -> Any:
        lines[-1] += 1
        return on_line

    def on_call(frame: Any, *_event: Any) -> Any:
        return on_line if frame.f_globals.get("__name__", "").startswith(("broker.", "quorate.")) else None

    class Passes(trio.abc.Instrument):
        def before_io_wait(self, timeout: float) -> None:
            lines.append(0)

    trio.lowlevel.add_instrument(passes := Passes())
    sys.settrace(on_call)
    try:
        yield lines
    finally:
        sys.settrace(outer)
        trio.lowlevel.remove_instrument(passes)


def slow_clock() -> Any:
    """Return a clock on which each step takes a whole time slice."""
    return SimpleNamespace(monotonic=count(0, 0.6 * SLICE_S).__next__)


def set_step_clock(broker, monotonic):
    broker.loop.steps._monotonic = broker.loop.steps._paused._monotonic = monotonic
