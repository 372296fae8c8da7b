"""Finds the asyncio task that gets the result of another task or of a future, which no public API tells."""

from __future__ import annotations

import gc
from collections.abc import Callable
from types import CoroutineType, FrameType
from typing import Any

from quorate._consume.core import has_returned


def is_own(frame: FrameType) -> bool:
    name: str = frame.f_globals.get("__name__", "")
    return name.startswith(("quorate._consume.", "quorate._bridge.", "quorate.blocking"))


def is_asyncio(frame: FrameType) -> bool:
    name: str = frame.f_globals.get("__name__", "")
    return name.startswith("asyncio.")


def suspended_frames(awaited: Any) -> list[FrameType]:
    """Return the stack of a suspended coroutine, innermost first, without the client's own frames."""
    for kind, link in ("cr", "cr_await"), ("ag", "ag_await"), ("gi", "gi_yieldfrom"):
        if frame := getattr(awaited, f"{kind}_frame", None):
            inner = getattr(awaited, link) or (_driven(awaited) if kind == "gi" else None)
            return suspended_frames(inner) + [frame] * (not is_own(frame))
    if type(awaited).__name__.startswith(("async_generator_", "anext_awaitable", "coroutine_wrapper")):
        return suspended_frames(gc.get_referents(awaited)[0])  # no attribute shows what it runs
    return suspended_frames(_driven(awaited)) if hasattr(awaited, "send") else []


def _driven(driver: object) -> object:
    """Return the coroutine that a generator or a wrapper object runs by calling its `send`, if any."""
    held = gc.get_referents(driver)
    held += gc.get_referents(*(each for each in held if type(each) is dict))
    return next((each for each in held if isinstance(each, CoroutineType) and each.cr_suspended), None)


def waiter_of(future: Any, /) -> Any:
    """Follow the callbacks of a future to the first task that runs code other than asyncio's own, if any.

    For a pool's job that nobody waits for any more, return the cancelled future that was to get its result.
    """
    futures = [future]
    for each in futures:
        frame = getattr(each.get_coro(), "cr_frame", None) if hasattr(each, "get_coro") else None
        if each is not future and frame and not is_asyncio(frame):
            return each
        for call, *_ in getattr(each, "_callbacks", None) or zip(getattr(each, "_done_callbacks", ())):
            cells = gc.get_referents(*getattr(call, "__closure__", None) or ())
            linked = getattr(call, "__self__", None), *getattr(call, "args", ()), *cells
            futures += [
                other for other in linked if hasattr(other, "_asyncio_future_blocking") and other not in futures
            ]
    return next((each for each in futures[1:] if each.cancelled() and hasattr(future, "_done_callbacks")), None)


def failure_check(task: Any) -> Callable[[], bool]:
    """Return a test of whether an exception has ended one of the functions that are now awaiting an asyncio task."""
    frames = suspended_frames(coroutine := (waiter := waiter_of(task)) and waiter.get_coro())
    return lambda: not all(has_returned(each) or each in suspended_frames(coroutine) for each in frames)


def is_same(*tasks: Any) -> bool:
    """Return whether two tasks or threads are the same, or one is the thread that runs the other."""
    threads = [getattr(getattr(each, "_loop", None), "_thread_id", -1) for each in tasks]
    return tasks[0] is tasks[1] or any(getattr(each, "ident", 0) in threads for each in tasks)
