"""Counts the work of each pass of the event loop."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import trio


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
    assert 0 < max(calls) <= limit
