"""Importing this module makes the process look like macOS to trio and gevent: `select` has kqueue instead of epoll."""

from __future__ import annotations

import asyncio  # noqa: F401 - these must find the real system
import ctypes.util  # noqa: F401
import select
import ssl  # noqa: F401
import sys
import sysconfig
import uuid  # noqa: F401
from typing import Any

import gevent.monkey  # noqa: F401

_select = select.select
_CONSTANTS = {"KQ_FILTER_READ": -1, "KQ_FILTER_WRITE": -2, "KQ_EV_ADD": 1, "KQ_EV_DELETE": 2, "KQ_EV_ONESHOT": 16}
_READ, _WRITE, _ADD, _, _ONESHOT = _CONSTANTS.values()


class _Event:
    def __init__(self, ident: Any, filter: int, flags: int) -> None:
        self.ident = ident if isinstance(ident, int) else ident.fileno()
        self.filter, self.flags = filter, flags


class _Queue:
    """Implements as much of `select.kqueue` as trio uses for sockets."""

    def __init__(self) -> None:
        self._events: dict[tuple[int, int], _Event] = {}

    def control(self, changes: list[_Event], max_events: int, timeout: float | None = None) -> list[_Event]:
        for event in changes:
            self._events.pop((event.ident, event.filter), None)
            if event.flags & _ADD:
                self._events[event.ident, event.filter] = event
        if not max_events:
            return []
        wanted = ([ident for ident, each in self._events if each == kind] for kind in (_READ, _WRITE))
        readable, writable, _ = _select(*wanted, [], timeout)
        keys = [*((ident, _READ) for ident in readable), *((ident, _WRITE) for ident in writable)][:max_events]
        return [self._events.pop(key) if self._events[key].flags & _ONESHOT else self._events[key] for key in keys]

    def close(self) -> None:
        self._events.clear()


sysconfig.get_config_vars()
vars(select).update(_CONSTANTS, kqueue=_Queue, kevent=_Event)
del select.epoll
sys.platform = "darwin"
