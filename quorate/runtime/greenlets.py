"""Lets the client's trio thread run in a process that gevent has monkey-patched.

That thread is a real one, and uses only unpatched sockets and locks. The program's greenlets wait for it through
gevent's hub, and it passes the program's own code, such as log handlers, to that hub. Each function checks for the
patches when it is called, because a program may apply them after it has imported Quorate.
"""

from __future__ import annotations

import _socket
import _thread
import select
import socket
import sys
import threading
from _queue import Empty, SimpleQueue  # gevent replaces those in `queue` with ones that other threads cannot wake
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Protocol


def is_patched(module: str) -> bool:
    """Return whether gevent has patched a module of the standard library."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched(module)


def original(module: str, name: str) -> Any:
    """Return an attribute of a module of the standard library, as it was before gevent patched that module."""
    if is_patched(module):
        return sys.modules["gevent.monkey"].get_original(module, name)
    return getattr(import_module(module), name)


ThreadLock: Callable[[], _thread.LockType] = original("_thread", "allocate_lock")
ThreadRLock: Callable[[], threading.RLock] = _thread.RLock
_this_thread = original("_thread", "_local")()
"""In a thread that a greenlet has started, `hub` is that greenlet's hub."""


def real_socketpair() -> tuple[socket.socket, socket.socket]:
    """Return two connected, unpatched sockets."""
    pair = getattr(_socket, "socketpair", socket.socketpair)()  # on Windows, it is written in Python
    first, second = (original("socket", "socket")(fileno=each.detach()) for each in pair)
    return first, second


# ------------------------------------------------------------------------------------------------------------ threads


class RealThread:
    """A daemon thread of the operating system. It has as much of `threading.Thread` as trio's thread cache uses."""

    ident = None

    def __init__(self, target: Callable[[], object], name: str, **_: object) -> None:
        self._target = target
        self.name = name

    def start(self) -> None:
        if not is_patched("threading"):
            threading.Thread(target=self._target, name=self.name, daemon=True).start()
            return
        hub = getattr(_this_thread, "hub", None) or sys.modules["gevent"].get_hub()
        original("_thread", "start_new_thread")(self._run, (hub,))

    def _run(self, hub: Any) -> None:
        _this_thread.hub = hub
        self._target()


def has_hub() -> bool:
    """Return whether a greenlet has started this thread, which must then run the program's code with `spawn`."""
    return hasattr(_this_thread, "hub")


def spawn(function: Callable[..., object], *args: object) -> None:
    """Run `function(*args)` in a new greenlet of the hub that has started this thread. Never blocks."""
    _this_thread.hub.loop.run_callback_threadsafe(sys.modules["gevent"].spawn, function, *args)


def prepare_trio() -> None:
    """Import trio now if gevent has removed `select.kqueue`, without which trio cannot be imported on macOS and BSD."""
    if is_patched("select") and "trio" not in sys.modules:
        saved = sys.modules["gevent.monkey"].saved["select"]
        if removed := {name: saved[name] for name in ("kqueue", "kevent") if name in saved}:
            vars(select).update(removed)
            try:
                import_module("trio")
            finally:
                for name in removed:
                    delattr(select, name)


def run_trio(main: Callable[[], Any]) -> None:
    """Like `trio.run`, but also in a patched process. Call it in a `RealThread`.

    trio has no public way to take other primitives, so this replaces them in its private modules.
    """
    import trio

    if "gevent.monkey" not in sys.modules:
        trio.run(main)
        return
    core: Any = trio._core
    saved = sys.modules["gevent.monkey"].saved.get("select", {})
    io_module: Any = sys.modules[core._run.TheIOManager.__module__]
    io_module.select = SimpleNamespace(**vars(select) | saved)
    core._wakeup_socketpair.socket = SimpleNamespace(**vars(socket) | {"socketpair": real_socketpair})
    core._thread_cache.Lock, core._thread_cache.Thread = ThreadLock, RealThread

    class RealLock(trio.abc.Instrument):
        def before_run(self) -> None:
            trio.lowlevel.current_trio_token()._reentry_queue.lock = ThreadRLock()
            trio.lowlevel.remove_instrument(self)

    trio.run(main, instruments=[RealLock()])


# ------------------------------------------------------------------------------------------------------------ waiting


class Wakeup(Protocol):
    """Lets one thread or greenlet wait until any thread wakes it."""

    def set(self) -> None: ...

    def wait(self, timeout: float) -> bool:
        """Return whether `set` was called within `timeout` seconds."""


class _ThreadWakeup:
    __slots__ = ("_queue",)

    def __init__(self) -> None:
        self._queue: SimpleQueue[bool] = SimpleQueue()

    def set(self) -> None:
        self._queue.put(True)

    def wait(self, timeout: float) -> bool:
        with suppress(Empty):
            return self._queue.get(timeout=timeout)
        return False


class _GreenletWakeup:
    __slots__ = ("_event", "_loop")

    def __init__(self) -> None:
        self._event = import_module("gevent.event").Event()
        self._loop = sys.modules["gevent"].get_hub().loop

    def set(self) -> None:
        self._loop.run_callback_threadsafe(self._event.set)

    def wait(self, timeout: float) -> bool:
        return bool(self._event.wait(timeout))  # the timer also keeps the hub from reporting a deadlock


def new_wakeup() -> Wakeup:
    """Return a `Wakeup` for the caller. Under gevent, other greenlets run while it waits."""
    return _GreenletWakeup() if is_patched("socket") else _ThreadWakeup()


def wait_readable(descriptor: int, timeout: float | None) -> bool:
    """Block until a socket is readable, or return False on timeout. Under gevent, other greenlets run meanwhile."""
    if is_patched("socket"):
        with suppress(TimeoutError):
            sys.modules["gevent.socket"].wait_read(descriptor, timeout)
            return True
        return False
    if not hasattr(select, "poll"):  # on Windows, where `select` has no limit on the descriptor's number
        return bool(select.select([descriptor], [], [], timeout)[0])
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(None if timeout is None else timeout * 1000))
