"""Closes the client library's descriptors in a forked child, without affecting the parent.

A connection stays open as long as any process holds it. If a child kept the connection, the broker would not notice
that the parent has died, and the parent would remain a member of its consumer group.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Protocol
from weakref import WeakSet

import trio


class Closable(Protocol):
    def close(self) -> None: ...


_inherited: WeakSet[Closable] = WeakSet()


def close_in_children(resource: Closable) -> None:
    """Register `resource` to be closed in the child whenever this process forks."""
    _inherited.add(resource)


class LoopDescriptors:
    """Wraps the epoll descriptor and wakeup sockets of the running trio loop, so that a forked child can close them.

    The descriptors are found through trio's private attributes. Any that cannot be found are left open.
    """

    def __init__(self) -> None:
        runner: Any = getattr(trio.lowlevel.current_task(), "_runner", None)
        io_manager, entry_queue = getattr(runner, "io_manager", None), getattr(runner, "entry_queue", None)
        # A child does not inherit a kqueue, so only epoll needs closing.
        found = [
            getattr(io_manager, "_epoll", None),
            getattr(io_manager, "_force_wakeup", None),
            getattr(entry_queue, "wakeup", None),
        ]
        self._closers: list[Callable[[], None]] = [each.close for each in found if each is not None]

    def close(self) -> None:
        for close in self._closers:
            close()


def _close_all() -> None:
    for resource in list(_inherited):
        resource.close()
    _inherited.clear()


os.register_at_fork(after_in_child=_close_all)
